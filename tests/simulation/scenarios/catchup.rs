//! Log compaction, and how a node catches up after downtime.

use crate::scripted::{Cluster, Point, Rule, Setup, TIMEOUT, ms, seconds};
use quorate_wal::disk::{Disk, File};
use std::path::PathBuf;

/// The number of keys, and the length of each value in bytes. One round of writes has 600 kB.
const KEYS: usize = 60;
const VALUE: usize = 10_000;

const FREQUENT_SNAPSHOTS: &str =
    "replication: { segment: 1MiB, snapshot_after: 3MiB, retain: 1MiB }";
const SNAPSHOT_AFTER: usize = 3 << 20;

fn compacting() -> Setup {
    Setup::new().with("partitions: 6").with(FREQUENT_SNAPSHOTS)
}

fn value(number: usize, round: usize) -> String {
    format!("{number}:{round}:").repeat(VALUE / 4)[..VALUE].to_owned()
}

#[track_caller]
fn write(cluster: &Cluster, id: u16, numbers: impl IntoIterator<Item = usize>, round: usize) {
    let set = |number| format!("SET key:{number} {}", value(number, round));
    let sets: Vec<String> = numbers.into_iter().map(set).collect();
    assert_eq!(cluster.connect(id).pipeline(&sets), vec!["OK"; sets.len()]);
}

#[track_caller]
fn check(cluster: &Cluster, id: u16, numbers: impl IntoIterator<Item = usize>, round: usize) {
    let numbers: Vec<usize> = numbers.into_iter().collect();
    let gets: Vec<String> = numbers.iter().map(|number| format!("GET key:{number}")).collect();
    for (number, found) in numbers.iter().zip(cluster.connect(id).pipeline(&gets)) {
        assert!(found == format!("\"{}\"", value(*number, round)), "key:{number} is {found:.80}");
    }
}

/// Kills a node, and lets its peers notice.
fn kill(cluster: &Cluster, id: u16) {
    cluster.kill(id);
    cluster.advance(ms(10));
}

fn newest_segment(cluster: &Cluster, id: u16) -> PathBuf {
    cluster.files(id, ".log").pop().unwrap()
}

/// Returns the sum of a field over a node's replicas.
fn total(cluster: &Cluster, id: u16, field: &str) -> usize {
    cluster.replicas(id).iter().map(|replica| replica[field].as_u64().unwrap() as usize).sum()
}

fn count_logged(cluster: &Cluster, id: u16, words: &str) -> usize {
    cluster.log(id).matches(words).count()
}

/// Kills node 3, and writes until its peers have deleted entries that it lacks.
fn leave_node_3_behind(cluster: &Cluster, round: usize) {
    kill(cluster, 3);
    write(cluster, 1, 0..KEYS, round);
    let missed = [1, 2].map(|id| (id, newest_segment(cluster, id)));
    cluster.wait_for("the segments are deleted", TIMEOUT, || {
        write(cluster, 1, 0..KEYS, round);
        missed.iter().all(|(id, path)| !cluster.files(*id, ".log").contains(path)).then_some(())
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn log_stays_short_under_sustained_writes_and_restart_loses_nothing() {
    const ROUNDS: usize = 8 * SNAPSHOT_AFTER / (KEYS * VALUE);
    compacting().run(|cluster| {
        (0..=ROUNDS).for_each(|round| write(cluster, 1, 0..KEYS, round));
        for id in 1..=3 {
            let length = |path: &PathBuf| cluster.disk(id).bytes_of(path).unwrap().len();
            cluster.wait_for("the log is collected", seconds(5), || {
                let bytes: usize = cluster.files(id, ".log").iter().map(length).sum();
                (bytes < 3 * SNAPSHOT_AFTER).then_some(())
            });
            assert!((1..=2 * 6).contains(&cluster.files(id, ".snapshot").len()));
        }
        cluster.kill_all(&[1, 2, 3]);
        cluster.start_all();
        for id in 1..=3 {
            cluster.wait_for_log(id, &["read 6 partitions", "keys from snapshots"]);
            check(cluster, id, 0..KEYS, ROUNDS);
        }
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn segment_that_idle_partitions_pin_is_freed_without_copying_them_all() {
    const BUSY: u16 = 0;
    const PINNING: u16 = 1;
    Setup::new().nodes(1).with("partitions: 12").with(FREQUENT_SNAPSHOTS).run(|cluster| {
        let partitions: Vec<u16> =
            (0..600).map(|number| cluster.partition_of(&format!("key:{number}"))).collect();
        let keys_of = |partition: u16, count: usize| -> Vec<usize> {
            (0..600).filter(|number| partitions[*number] == partition).take(count).collect()
        };
        (0..12).for_each(|partition| write(cluster, 1, keys_of(partition, 30), 0));
        cluster.admin("snapshot");
        cluster.advance(seconds(2));
        let before = cluster.files(1, ".snapshot");
        assert!(before.len() == 12 && total(cluster, 1, "since_snapshot") < VALUE);

        // One partition rewrites two thirds of its data and the others a tenth, so none is due for
        // a snapshot.
        for partition in PINNING..12 {
            write(cluster, 1, keys_of(partition, if partition == PINNING { 20 } else { 3 }), 0);
        }
        let pinned = newest_segment(cluster, 1);
        for _ in 0..40 {
            write(cluster, 1, keys_of(BUSY, 30), 0);
            cluster.advance(ms(50));
        }
        cluster.wait_for("the segment is deleted", TIMEOUT, || {
            (!cluster.files(1, ".log").contains(&pinned)).then_some(())
        });
        let after = cluster.files(1, ".snapshot");
        let copied = (0..12).filter(|partition| !after.contains(&before[usize::from(*partition)]));
        assert_eq!(copied.collect::<Vec<u16>>(), [BUSY, PINNING]);

        cluster.kill(1);
        cluster.start(1);
        (0..12).for_each(|partition| check(cluster, 1, keys_of(partition, 30), 0));
    });
}

/// Kills node 3, and writes entries that its peers keep only on their disks.
fn leave_node_3_behind_the_memory(cluster: &Cluster) {
    write(cluster, 1, 0..5, 0);
    kill(cluster, 3);
    write(cluster, 1, 0..KEYS, 1);
    for id in [1, 2] {
        cluster.wait_for("no log entries remain in memory", TIMEOUT, || {
            let is_logged = total(cluster, id, "since_snapshot") > KEYS * VALUE;
            (is_logged && total(cluster, id, "log_bytes") == 0).then_some(())
        });
    }
}

#[test]
fn node_behind_the_in_memory_log_catches_up_from_disk() {
    let setup =
        Setup::new().with("partitions: 3").with("replication: { segment: 1MiB, retain: 0 }");
    setup.run(|cluster| {
        leave_node_3_behind_the_memory(cluster);
        // The missing entries span several segments.
        (2..=5).for_each(|round| write(cluster, 1, 0..KEYS, round));
        cluster.start(3);
        cluster.wait_for("node 3 has caught up", TIMEOUT, || {
            (total(cluster, 3, "applied") == total(cluster, 1, "last")).then_some(())
        });
        assert!((1..=3).all(|id| cluster.files(id, ".snapshot").is_empty()));

        // Node 3 serves the partitions that it leads from its own replicas.
        cluster.key_on(3, "key");
        kill(cluster, 1);
        check(cluster, 3, 0..KEYS, 5);
    });
}

#[test]
fn leader_that_cannot_read_an_old_entry_sends_a_snapshot() {
    let setup =
        Setup::new().with("partitions: 3").with("replication: { segment: 2MiB, retain: 0 }");
    setup.run(|cluster| {
        leave_node_3_behind_the_memory(cluster);
        for id in [1, 2] {
            let (disk, path) = (cluster.disk(id), newest_segment(cluster, id));
            let at = memchr::memmem::find(&disk.bytes_of(&path).unwrap(), value(7, 1).as_bytes());
            disk.open(&path).unwrap().write_at(b"?", at.unwrap() as u64).unwrap();
        }
        cluster.start(3);
        cluster.wait_for_log(3, &["installed snapshot"]);
        (1..=3).for_each(|id| check(cluster, id, 0..KEYS, 1));
    });
}

#[test]
fn node_catches_up_by_snapshot_after_long_downtime() {
    compacting().run(|cluster| {
        write(cluster, 1, 0..KEYS, 0);
        leave_node_3_behind(cluster, 1);
        cluster.start(3);
        cluster.wait_for_log(3, &["installed snapshot"]);
        check(cluster, 3, 0..KEYS, 1);
        cluster.wait_for("all snapshots are installed", TIMEOUT, || {
            let installed = count_logged(cluster, 3, "installed snapshot");
            (count_logged(cluster, 3, "receiving partition") <= installed).then_some(())
        });

        // Node 3 forms a majority with either other node.
        kill(cluster, 1);
        check(cluster, 3, 0..KEYS, 1);
        write(cluster, 3, 0..KEYS, 2);
        cluster.start(1);
        kill(cluster, 2);
        check(cluster, 1, 0..KEYS, 2);
    });
}

#[test]
fn node_that_dies_while_it_makes_snapshots_loses_nothing() {
    compacting().run(|cluster| {
        for round in 0..4 {
            write(cluster, 1, 0..KEYS, 2 * round);
            let mut operator = cluster.connect(2);
            operator.send("CLUSTER SNAPSHOT");
            // Each round finishes one snapshot more before the crash.
            cluster.kill_at(2, Point::SnapshotWritten, round as u32);
            cluster.wait_stopped(2);
            kill(cluster, 2);
            let partial = cluster.files(2, ".part");
            write(cluster, 1, 0..KEYS, 2 * round + 1);
            cluster.start(2);
            check(cluster, 2, 0..KEYS, 2 * round + 1);
            assert!(cluster.files(2, ".part").iter().all(|path| !partial.contains(path)));
        }
        // Node 2's replicas are complete: with one other node, it serves all keys.
        kill(cluster, 1);
        check(cluster, 2, 0..KEYS, 7);
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn node_that_dies_while_it_receives_snapshots_catches_up_later() {
    compacting().run(|cluster| {
        write(cluster, 1, 0..KEYS, 0);
        for round in 1..=3 {
            leave_node_3_behind(cluster, round);
            let before = count_logged(cluster, 3, "receiving partition");
            cluster.launch(3);
            cluster.step_until("a snapshot transfer starts", || {
                count_logged(cluster, 3, "receiving partition") > before
            });
        }
        cluster.kill(3);
        cluster.start(3);
        kill(cluster, 2);
        check(cluster, 3, 0..KEYS, 3);
        write(cluster, 3, 0..KEYS, 4);
        check(cluster, 1, 0..KEYS, 4);
    });
}

#[test]
fn large_replica_is_freed_before_its_snapshot_is_loaded() {
    Setup::elastic().with(FREQUENT_SNAPSHOTS).run(|cluster| {
        quorate_base::rules::use_small_limits();
        write(cluster, 1, 0..KEYS, 0);
        cluster.call(3, "CLUSTER SNAPSHOT");
        cluster.advance(seconds(1));
        leave_node_3_behind(cluster, 1);
        cluster.start(3);
        cluster.wait_for_log(3, &["freed partition 0"]);
        cluster.admin("transfer-leader 0 3");
        check(cluster, 3, 0..KEYS, 1);
    });
}

/// Runs a write that logs 100 bytes, but seems to take 500 ms, once for each 500 ms of `time`.
pub(super) fn write_slowly(cluster: &Cluster, time: std::time::Duration) {
    cluster.call(1, "SADD {a}source member");
    cluster.set_write_time(ms(500));
    for _ in 0..time.as_millis() / 500 {
        assert_eq!(cluster.call(1, "SUNIONSTORE {a}copy {a}source"), "1");
    }
    cluster.wait_idle();
    cluster.set_write_time(ms(0));
}

#[test]
fn small_log_that_is_slow_to_replay_causes_a_snapshot() {
    Setup::new().with("partitions: 1").detects(Rule::SlowLogsCauseSnapshots).run(|cluster| {
        let snapshots = || [1, 2, 3].map(|id| cluster.files(id, ".snapshot").len());
        write_slowly(cluster, seconds(3));
        cluster.advance(seconds(1));
        assert_eq!(snapshots(), [0; 3]);
        write_slowly(cluster, seconds(2));
        cluster.advance(seconds(1));
        assert_eq!(snapshots(), [1; 3]);
        let first = cluster.files(1, ".snapshot");
        write_slowly(cluster, seconds(2));
        cluster.advance(seconds(1));
        assert_eq!(cluster.files(1, ".snapshot"), first, "the snapshot has reset the time");
    });
}

/// `DELEX` hashes its value, and `XADD` can scan a stream, but both look as light as `INCR`.
#[test]
fn every_kind_of_write_counts_towards_the_replay() {
    Setup::new().with("partitions: 1").detects(Rule::SlowLogsCauseSnapshots).run(|cluster| {
        cluster.set_write_time(seconds(5));
        assert_eq!(cluster.call(1, "INCR counter"), "1");
        cluster.wait_idle();
        cluster.set_write_time(ms(0));
        cluster.advance(seconds(1));
        assert_eq!([1, 2, 3].map(|id| cluster.files(id, ".snapshot").len()), [1; 3]);
    });
}

/// Sends nine slow commands to a node at once, and checks that no single entry holds them all.
fn slow_commands_are_logged_separately(node: u16, connections: usize) {
    Setup::new().with("partitions: 1").detects(Rule::TurnsAreBounded).run(move |cluster| {
        let mut clients = Vec::from_iter((0..connections).map(|_| cluster.connect(node)));
        clients.iter_mut().for_each(|client| drop(client.call("PING")));
        let entries = entries_during(cluster, "counter", || {
            cluster.set_write_time(ms(200));
            cluster.pause(1);
            let pipeline = vec!["INCR counter"; 9 / connections];
            clients.iter_mut().for_each(|client| client.send_all(&pipeline));
            cluster.advance(ms(50));
            cluster.resume(1);
            let replies =
                (0..9).filter_map(|turn| clients[turn % connections].reply_within(seconds(1)));
            assert_eq!(replies.count(), 9);
        });
        assert!(entries >= 5, "the commands share {entries} entries");
        assert_eq!(cluster.call(node, "INCR counter"), "10");
    });
}

#[test]
fn slow_commands_of_many_clients_are_logged_separately() {
    slow_commands_are_logged_separately(1, 9);
}

#[test]
fn slow_commands_from_another_node_are_logged_separately() {
    slow_commands_are_logged_separately(2, 9);
}

#[test]
fn slow_commands_of_one_pipeline_are_logged_separately() {
    slow_commands_are_logged_separately(1, 1);
}

/// Returns the number of entries that node 1 applies to the partition of `key` while `work` runs.
fn entries_during(cluster: &Cluster, key: &str, work: impl FnOnce()) -> u64 {
    let partition = cluster.partition_of(key);
    let applied = || {
        let replicas = cluster.replicas(1);
        let replica = replicas.iter().find(|replica| replica["id"] == partition);
        replica.unwrap()["applied"].as_u64().unwrap()
    };
    cluster.advance(ms(300));
    let before = applied();
    work();
    cluster.set_write_time(ms(0));
    cluster.advance(ms(300));
    applied() - before
}

#[test]
fn slow_transactions_across_partitions_are_logged_separately() {
    Setup::new().with("partitions: 3").detects(Rule::TurnsAreBounded).run(|cluster| {
        let (here, there) = (cluster.keys_on(1, "here", 9), cluster.keys_on(2, "there", 9));
        let mut clients = Vec::from_iter((0..9).map(|_| cluster.connect(1)));
        for ((client, here), there) in clients.iter_mut().zip(&here).zip(&there) {
            // The watch keeps the transactions out of one group commit, which the cost limit bounds.
            client.pipeline(&[format!("SADD {here} a"), format!("WATCH {here}")]);
            let copy = format!("SUNIONSTORE {{{here}}}copy {here}");
            client.pipeline(&["MULTI".into(), copy, format!("INCR {there}")]);
        }
        let entries = entries_during(cluster, &here[0], || {
            cluster.set_write_time(seconds(1));
            cluster.pause(1);
            clients.iter_mut().for_each(|client| client.send("EXEC"));
            cluster.advance(ms(50));
            cluster.resume(1);
            clients.iter_mut().for_each(|client| assert_eq!(client.reply(), "[1 1]"));
        });
        assert!(entries >= 5, "the transactions share {entries} entries");
    });
}

#[test]
fn slow_commands_that_have_waited_for_one_lock_are_logged_separately() {
    Setup::new().with("partitions: 3").detects(Rule::TurnsAreBounded).run(|cluster| {
        let (locked, other) = (cluster.key_on(1, "locked"), cluster.key_on(2, "other"));
        let mut clients = Vec::from_iter((0..9).map(|_| cluster.connect(1)));
        let mut holder = cluster.connect(1);
        let entries = entries_during(cluster, &locked, || {
            cluster.pause(2);
            holder.send(&format!("MSET {locked} 1 {other} 1"));
            cluster.advance(ms(30));
            for (number, client) in clients.iter_mut().enumerate() {
                client.send(&format!("COPY {locked} {{{locked}}}{number}"));
            }
            cluster.advance(ms(30));
            cluster.set_write_time(seconds(1));
            cluster.resume(2);
            clients.iter_mut().for_each(|client| assert_eq!(client.reply(), "1"));
        });
        assert!(entries >= 7, "the commands share {entries} entries");
    });
}

/// Each turn runs one command and then rests for at least 1 ms, so the backlog lasts over 150 ms.
#[test]
fn catalog_is_read_during_a_backlog_of_slow_commands() {
    Setup::new().with("partitions: 1").detects(Rule::ControlBatchesSkipTheQueue).run(|cluster| {
        let mut clients = Vec::from_iter((0..150).map(|_| cluster.connect(1)));
        let mut other = cluster.connect(2);
        clients.iter_mut().chain([&mut other]).for_each(|client| drop(client.call("PING")));
        cluster.pause(1);
        clients.iter_mut().for_each(|client| client.send("GET key"));
        cluster.advance(ms(20));
        cluster.set_write_time(ms(200));
        cluster.resume(1);
        cluster.advance(ms(20));
        other.send(&format!("SCRIPT EXISTS {}", "0".repeat(40)));
        assert!(other.reply_within(ms(50)).is_some(), "the catalog read waits for the backlog");
        cluster.set_write_time(ms(0));
    });
}

#[test]
fn follower_that_has_missed_a_slow_log_gets_a_snapshot_instead() {
    Setup::new().with("partitions: 1").detects(Rule::SlowLogsAreWithheld).run(|cluster| {
        for (time, installed) in [(seconds(1), 0), (seconds(6), 1)] {
            cluster.kill(3);
            cluster.advance(seconds(2));
            write_slowly(cluster, time);
            cluster.advance(seconds(1));
            cluster.start(3);
            cluster.advance(seconds(2));
            assert_eq!(count_logged(cluster, 3, "installed snapshot"), installed);
        }
    });
}

/// Code takes no simulated time, so a pause stands for node 3's work on the slow entry.
#[test]
fn one_follower_keeps_the_quorum_while_the_other_applies_a_slow_entry() {
    Setup::new().with("partitions: 1").detects(Rule::SlowEntriesAreAppliedInTurns).run(|cluster| {
        let applied = |id| cluster.replicas(id)[0]["applied"].as_u64().unwrap();
        cluster.call(1, "SADD source member");
        cluster.advance(ms(300));
        let before = applied(2);
        cluster.pause(3);
        cluster.set_write_time(ms(500));
        assert_eq!(cluster.call(1, "SUNIONSTORE copy source"), "1");
        cluster.set_write_time(ms(0));
        assert_eq!(cluster.call(1, "INCR counter"), "1");
        cluster.advance(ms(300));
        assert_eq!(applied(2), before);
        cluster.resume(3);
        cluster.wait_for("both followers apply the entries", ms(600), || {
            (applied(2).min(applied(3)) >= before + 2).then_some(())
        });
    });
}

#[test]
fn restarted_node_reports_the_progress_of_a_slow_replay() {
    for (nodes, id) in [(3, 3), (1, 1)] {
        Setup::new().nodes(nodes).with("partitions: 1").run(|cluster| {
            write_slowly(cluster, seconds(3));
            cluster.kill(id);
            cluster.set_write_time(ms(500));
            cluster.start(id);
            cluster.wait_for_log(id, &["replaying partition 0, at entry"]);
        });
    }
}
