//! Tests of snapshots: log compaction, and how a node catches up after downtime.

use crate::harness::{Client, Cluster, PARTITIONS, TIMEOUT, eventually, partition_of};
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A timeout long enough to write and read many megabytes on a busy machine.
const LONG: Duration = Duration::from_secs(90);

/// The log size, in bytes, that triggers snapshots. It is the smallest that the configuration
/// allows.
const SNAPSHOT_AFTER: u64 = 3 << 20;

/// The length of each value, in bytes.
const VALUE: usize = 2_000;

/// Configures three nodes with three synced replicas per partition and frequent log compaction.
fn replicated() -> Cluster {
    replicated_with("segment: 1MiB, snapshot_after: 3MiB, retain: 1MiB")
}

/// Configures three nodes with three synced replicas per partition and the given `replication`
/// settings.
fn replicated_with(settings: &str) -> Cluster {
    let cluster = Cluster::new(3);
    let text = cluster.yaml(cluster.name(), PARTITIONS);
    let text: Vec<String> = text
        .lines()
        .filter(|line| !line.starts_with("replication:"))
        .map(|line| match line.starts_with("defaults:") {
            true => "defaults: { mode: strong, replicas: 3, durability: sync }".into(),
            false => line.to_owned(),
        })
        .collect();
    let text = text.join("\n") + &format!("\nreplication: {{ {settings} }}\n");
    cluster.write("cluster.yaml", &text);
    cluster
}

fn start(cluster: &mut Cluster, ids: impl IntoIterator<Item = u16>) {
    let ids: Vec<u16> = ids.into_iter().collect();
    ids.iter().for_each(|id| cluster.spawn(*id));
    ids.iter().for_each(|id| cluster.wait_ready(*id));
}

/// Returns the path of a node's data directory.
fn data(cluster: &Cluster, id: u16) -> PathBuf {
    // Write a file to learn the path of the harness's temporary directory.
    let probe = cluster.write("probe", "");
    let dir = probe.parent().expect("a directory").join("data");
    let entries = fs::read_dir(&dir).expect("the data directory");
    let mut all = entries.map(|entry| entry.expect("an entry").path());
    let own = |path: &PathBuf| {
        let identity = fs::read_to_string(path.join("identity")).unwrap_or_default();
        identity.lines().any(|line| line == format!("node: {id}"))
    };
    all.find(own).expect("a subdirectory of the data directory")
}

/// Returns the files in a directory with their sizes in bytes.
fn files(dir: &Path) -> Vec<(PathBuf, u64)> {
    let entries = fs::read_dir(dir).expect("a directory");
    // Skip files that are renamed during the listing.
    let lengths = entries.filter_map(|entry| {
        let entry = entry.ok()?;
        Some((entry.path(), entry.metadata().ok()?.len()))
    });
    lengths.collect()
}

fn log_bytes(cluster: &Cluster, id: u16) -> u64 {
    files(&data(cluster, id).join("log")).iter().map(|(_, length)| length).sum()
}

/// Returns the path of the log segment that a node is appending to.
fn newest_segment(cluster: &Cluster, id: u16) -> PathBuf {
    let all = files(&data(cluster, id).join("log")).into_iter().map(|(path, _)| path);
    all.filter(|path| path.extension() == Some("log".as_ref())).max().expect("a segment")
}

fn wait_dropped(segments: &[PathBuf]) {
    eventually("segments are dropped", LONG, || {
        segments.iter().all(|segment| !segment.exists()).then_some(())
    });
}

/// Returns the `/status` field `name` for each of a node's replicas.
fn replica_stats(cluster: &Cluster, id: u16, name: &str) -> Option<Vec<u64>> {
    let status = cluster.status(id)?;
    let replicas = status["replicas"].as_array().filter(|all| !all.is_empty())?;
    replicas.iter().map(|replica| replica[name].as_u64()).collect()
}

fn snapshots(cluster: &Cluster, id: u16) -> Vec<PathBuf> {
    let all = files(&data(cluster, id).join("snapshots")).into_iter();
    all.map(|(path, _)| path).filter(|path| path.extension() == Some("snapshot".as_ref())).collect()
}

fn value(number: usize, round: usize) -> String {
    format!("{number}:{round}:").repeat(VALUE / 4)[..VALUE].to_owned()
}

/// Writes the keys numbered `0..keys`, and returns when all writes are acknowledged.
fn write(client: &mut Client, keys: usize, round: usize) {
    write_these(client, &(0..keys).collect::<Vec<usize>>(), round);
}

/// Writes the keys with the given numbers, retrying until all writes are acknowledged.
fn write_these(client: &mut Client, numbers: &[usize], round: usize) {
    for numbers in numbers.chunks(50) {
        let set = |number: &usize| format!("SET key:{number} {}", value(*number, round));
        let mut waiting: Vec<String> = numbers.iter().map(set).collect();
        eventually("writes are acknowledged", LONG, || {
            let replies = client.pipeline(&waiting);
            let mut refused = replies.iter().map(|reply| reply != "OK");
            waiting.retain(|_| refused.next() == Some(true));
            waiting.is_empty().then_some(())
        });
    }
}

/// Asserts that every key, read through `client`, has the value of `round`.
fn check(client: &mut Client, keys: usize, round: usize) {
    let numbers: Vec<usize> = (0..keys).collect();
    for numbers in numbers.chunks(50) {
        let words: Vec<String> = numbers.iter().map(|number| format!("key:{number}")).collect();
        let values = eventually("reads are answered", LONG, || client.mget(&words).ok());
        for (number, found) in numbers.iter().zip(values) {
            assert!(found.as_deref() == Some(&value(*number, round)), "key:{number}: {found:?}");
        }
    }
}

#[test]
fn log_stays_short_under_sustained_writes_and_restart_loses_nothing() {
    const KEYS: usize = 600;
    const ROUNDS: usize = 25;
    let mut cluster = replicated();
    start(&mut cluster, 1..=3);
    let mut client = cluster.connect(1);
    for round in 0..ROUNDS {
        write(&mut client, KEYS, round);
    }
    let written = (KEYS * ROUNDS * VALUE) as u64;
    assert!(written > 8 * SNAPSHOT_AFTER);
    for id in cluster.ids() {
        eventually("the log is collected", LONG, || {
            (log_bytes(&cluster, id) < 3 * SNAPSHOT_AFTER).then_some(())
        });
        assert!(!snapshots(&cluster, id).is_empty());
        assert!(snapshots(&cluster, id).len() <= 2 * usize::from(PARTITIONS));
    }
    // Kill all nodes at once, at an arbitrary point in their work.
    cluster.ids().for_each(|id| cluster.kill(id));
    start(&mut cluster, 1..=3);
    for id in cluster.ids() {
        cluster.wait_log(id, &["read 12 partitions", "keys from snapshots"]);
        check(&mut cluster.connect(id), KEYS, ROUNDS - 1);
    }
}

#[test]
fn a_segment_that_idle_partitions_pin_is_freed_without_copying_them_all() {
    const KEYS: usize = 1_800;
    const BUSY: u16 = 0;
    const PINNING: u16 = 1;
    let of = |partition: u16| {
        (0..KEYS).filter(move |number| partition_of(&format!("key:{number}")) == partition)
    };
    let mut cluster = replicated();
    start(&mut cluster, 1..=3);
    let mut client = cluster.connect(1);
    write(&mut client, KEYS, 0);
    eventually("snapshots cover the whole log", LONG, || {
        client.query(&["CLUSTER", "SNAPSHOT"]).ok()?;
        let all = files(&data(&cluster, 1).join("snapshots")).into_iter();
        let whole = all.filter(|(path, _)| path.extension() == Some("snapshot".as_ref()));
        let lengths: Vec<u64> = whole.map(|(_, length)| length).collect();
        let is_all = lengths.iter().sum::<u64>() > (KEYS * VALUE) as u64;
        let since: u64 = replica_stats(&cluster, 1, "since_snapshot")?.iter().sum();
        (lengths.len() == usize::from(PARTITIONS) && is_all && since == 0).then_some(())
    });
    // Restart to cancel snapshots in progress, which would otherwise include the next writes.
    cluster.kill(1);
    start(&mut cluster, [1]);
    let (mut client, before) = (cluster.connect(1), snapshots(&cluster, 1));
    // One partition rewrites two thirds of its data and the others a tenth, so none is due for a
    // snapshot.
    for partition in PINNING..PARTITIONS {
        let count = if partition == PINNING { 100 } else { 15 };
        write_these(&mut client, &of(partition).take(count).collect::<Vec<usize>>(), 0);
    }
    let pinned = newest_segment(&cluster, 1);
    let busy: Vec<usize> = of(BUSY).collect();
    (0..40).for_each(|_| write_these(&mut client, &busy, 0));
    wait_dropped(&[pinned]);
    let partition = |path: &PathBuf| path.file_name()?.to_str()?.get(..5)?.parse::<u16>().ok();
    let mut copied: Vec<u16> =
        before.iter().filter(|path| !path.exists()).filter_map(partition).collect();
    copied.sort_unstable();
    assert_eq!(copied, [BUSY, PINNING]);
    cluster.ids().for_each(|id| cluster.kill(id));
    start(&mut cluster, 1..=3);
    check(&mut cluster.connect(1), KEYS, 0);
}

#[test]
fn node_behind_the_in_memory_log_catches_up_from_disk() {
    const KEYS: usize = 3_000;
    let mut cluster = replicated_with("segment: 1MiB, retain: 0");
    start(&mut cluster, 1..=3);
    write(&mut cluster.connect(1), 100, 0);
    cluster.kill(3);
    write(&mut cluster.connect(1), KEYS, 1);
    for id in [1, 2] {
        eventually("no log entries remain in memory", TIMEOUT, || {
            let logged: u64 = replica_stats(&cluster, id, "since_snapshot")?.iter().sum();
            let retained: u64 = replica_stats(&cluster, id, "log_bytes")?.iter().sum();
            (logged > (KEYS * VALUE) as u64 && retained == 0).then_some(())
        });
    }
    start(&mut cluster, [3]);
    eventually("the follower has caught up", LONG, || {
        (replica_stats(&cluster, 3, "applied")? == replica_stats(&cluster, 1, "last")?)
            .then_some(())
    });
    for id in cluster.ids() {
        assert!(snapshots(&cluster, id).is_empty(), "node {id}: {}", cluster.log(id));
    }
    // Node 3 serves the partitions that it leads from its own replicas.
    cluster.key_led_by(3, "key");
    cluster.kill(1);
    check(&mut cluster.connect(3), KEYS, 1);
}

#[test]
fn a_leader_that_cannot_read_an_old_entry_sends_a_snapshot() {
    const KEYS: usize = 600;
    let mut cluster = replicated_with("segment: 8MiB, retain: 0");
    start(&mut cluster, 1..=3);
    write(&mut cluster.connect(1), 100, 0);
    cluster.kill(3);
    write(&mut cluster.connect(1), KEYS, 1);
    let damaged = value(7, 1).into_bytes();
    for id in [1, 2] {
        eventually("no log entries remain in memory", TIMEOUT, || {
            replica_stats(&cluster, id, "log_bytes")?.iter().all(|bytes| *bytes == 0).then_some(())
        });
        let path = newest_segment(&cluster, id);
        let at = memchr::memmem::find(&fs::read(&path).unwrap(), &damaged).expect("the value");
        let file = fs::OpenOptions::new().write(true).open(path).unwrap();
        file.write_all_at(b"?", at as u64).and_then(|()| file.sync_all()).unwrap();
    }
    start(&mut cluster, [3]);
    cluster.wait_log(3, &["installed snapshot"]);
    cluster.ids().for_each(|id| check(&mut cluster.connect(id), KEYS, 1));
}

#[test]
fn node_catches_up_by_snapshot_after_long_downtime() {
    const KEYS: usize = 600;
    let mut cluster = replicated();
    start(&mut cluster, 1..=3);
    let mut client = cluster.connect(1);
    write(&mut client, KEYS, 0);
    cluster.kill(3);
    write(&mut client, KEYS, 1);
    let missed = [1, 2].map(|id| newest_segment(&cluster, id));
    for round in 2..12 {
        write(&mut client, KEYS, round);
    }
    wait_dropped(&missed);
    start(&mut cluster, [3]);
    cluster.wait_log(3, &["installed snapshot"]);
    check(&mut cluster.connect(3), KEYS, 11);
    // Once its snapshots are installed, node 3 can form a majority with either other node.
    eventually("the last write is replicated", TIMEOUT, || {
        let log = cluster.log(3);
        (log.matches("receiving partition").count() <= log.matches("installed snapshot").count())
            .then_some(())
    });
    cluster.kill(1);
    let mut client = cluster.connect(3);
    check(&mut client, KEYS, 11);
    write(&mut client, KEYS, 12);
    start(&mut cluster, [1]);
    cluster.kill(2);
    check(&mut cluster.connect(1), KEYS, 12);
}

#[test]
fn a_node_that_dies_while_it_makes_snapshots_loses_nothing() {
    const KEYS: usize = 400;
    const KILLS: usize = 4;
    let mut cluster = replicated();
    start(&mut cluster, 1..=3);
    let mut client = cluster.connect(1);
    let mut round = 0;
    for kill in 1..=KILLS {
        // Each snapshot is logged, so the node can be killed during or near the next one.
        let snapshot_count =
            |cluster: &Cluster| cluster.log(2).matches("snapshot of partition").count();
        let before = snapshot_count(&cluster);
        while snapshot_count(&cluster) < before + kill {
            write(&mut client, KEYS, round);
            round += 1;
        }
        cluster.kill(2);
        write(&mut client, KEYS, round);
        start(&mut cluster, [2]);
        check(&mut cluster.connect(2), KEYS, round);
        round += 1;
    }
    let unfinished = files(&data(&cluster, 2).join("snapshots")).into_iter();
    let unfinished = unfinished.filter(|(path, _)| path.extension() == Some("part".as_ref()));
    assert!(unfinished.count() <= 1, "the partial snapshot was removed");
    // Node 2's replicas are complete: with one other node, it must serve all keys.
    cluster.kill(1);
    check(&mut cluster.connect(2), KEYS, round - 1);
}

#[test]
fn a_node_that_dies_while_it_receives_snapshots_catches_up_later() {
    const KEYS: usize = 600;
    let mut cluster = replicated();
    start(&mut cluster, 1..=3);
    let mut client = cluster.connect(1);
    write(&mut client, KEYS, 0);
    let mut round = 0;
    for _ in 0..3 {
        cluster.kill(3);
        write(&mut client, KEYS, round);
        let missed = [1, 2].map(|id| newest_segment(&cluster, id));
        for _ in 0..8 {
            round += 1;
            write(&mut client, KEYS, round);
        }
        wait_dropped(&missed);
        let receiving = |cluster: &Cluster| cluster.log(3).matches("receiving partition").count();
        let before = receiving(&cluster);
        cluster.spawn(3);
        eventually("a snapshot transfer starts", LONG, || {
            (receiving(&cluster) > before).then_some(())
        });
    }
    cluster.kill(3);
    start(&mut cluster, [3]);
    cluster.kill(2);
    let mut client = cluster.connect(3);
    check(&mut client, KEYS, round);
    write(&mut client, KEYS, round + 1);
    check(&mut cluster.connect(1), KEYS, round + 1);
}

#[test]
fn node_that_lost_its_disk_rejoins_with_a_new_generation() {
    const KEYS: usize = 600;
    let mut cluster = replicated();
    start(&mut cluster, 1..=3);
    let mut client = cluster.connect(1);
    // Write enough that some partitions have compacted their logs and others have not.
    (0..4).for_each(|round| write(&mut client, KEYS, round));
    let disk = data(&cluster, 3);
    cluster.kill(3);
    write(&mut client, KEYS, 4);
    fs::remove_dir_all(&disk).expect("the data directory is removed");
    start(&mut cluster, [3]);
    let line = cluster.wait_log(3, &["rejoining with replicas of generation"]);
    let generation = line.rsplit(' ').next().expect("a number").to_owned();
    eventually("every group has replaced the replica", LONG, || {
        // Every node must apply the membership change, or it would request votes from the lost
        // replica.
        let vote = format!("replicas 1.1, 2.1, 3.{generation} are now voters");
        let replaced = |id| cluster.log(id).matches(&vote).count();
        cluster.ids().all(|id| replaced(id) >= usize::from(PARTITIONS)).then_some(())
    });
    // The new replica forms a majority with either other node, before and after a restart.
    cluster.kill(1);
    check(&mut cluster.connect(3), KEYS, 4);
    write(&mut cluster.connect(3), KEYS, 5);
    cluster.kill(2);
    cluster.kill(3);
    start(&mut cluster, 1..=3);
    check(&mut cluster.connect(2), KEYS, 5);
    cluster.kill(2);
    check(&mut cluster.connect(3), KEYS, 5);
    write(&mut cluster.connect(1), KEYS, 6);
    let rejoined = cluster.log(3).matches("rejoining").count();
    assert_eq!(rejoined, 1, "the replicas are replaced only once");
}
