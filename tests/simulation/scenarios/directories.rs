//! Data directories that are damaged, incomplete, out of date or somebody else's.

use crate::scripted::{Cluster, Setup, TIMEOUT, ms};
use quorate_wal::Disk;
use std::path::{Path, PathBuf};

const KEYS: usize = 20;

/// The file in which node 3 records the position of its last sync.
const SYNCED: &str = "/data/node-3/synced";

fn setup() -> Setup {
    Setup::new().with("partitions: 6")
}

#[track_caller]
fn write(cluster: &Cluster, id: u16, value: &str) {
    let pairs: String = (0..KEYS).map(|key| format!(" key:{key} {value}")).collect();
    assert_eq!(cluster.call(id, &format!("MSET{pairs}")), "OK");
}

/// Asserts that all keys have the value `last`, through each of the given nodes.
#[track_caller]
fn check(cluster: &Cluster, nodes: &[u16]) {
    let gets: Vec<String> = (0..KEYS).map(|key| format!("GET key:{key}")).collect();
    for id in nodes {
        cluster.wait_ready(*id);
        assert_eq!(cluster.connect(*id).pipeline(&gets), ["\"last\""; KEYS]);
    }
}

#[track_caller]
fn restart_and_check(cluster: &Cluster) {
    cluster.start_all();
    check(cluster, &[1, 2, 3]);
}

fn write_and_kill_all(cluster: &Cluster) {
    (0..10).for_each(|round| write(cluster, 1, &format!("{round:0200}")));
    write(cluster, 1, "last");
    cluster.kill_all(&[1, 2, 3]);
}

/// Starts a node, which must exit with a message that contains all of `words`.
#[track_caller]
fn assert_refuses_to_start(cluster: &Cluster, id: u16, words: &[&str]) -> String {
    cluster.launch(id);
    let reason = cluster.wait_for_exit(id);
    assert!(words.iter().all(|word| reason.contains(word)), "{words:?} in {reason}");
    reason
}

/// Removes files of node 3, checks that the node refuses to start, and puts the files back.
#[track_caller]
fn assert_loss_is_noticed(cluster: &Cluster, lost: &[PathBuf], words: &[&str]) {
    let (disk, backup) = (cluster.disk(3), cluster.disk(3).copy(0));
    disk.clear_failures();
    lost.iter().for_each(|path| disk.remove(path).unwrap());
    assert_refuses_to_start(cluster, 3, words);
    lost.iter().for_each(|path| disk.put(path, &backup.bytes_of(path).unwrap()));
}

/// Returns the length of a segment without its preallocated space.
fn written_length(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1
}

#[test]
fn directory_of_another_cluster_or_node_is_refused() {
    setup().run(|cluster| {
        write_and_kill_all(cluster);
        cluster.set_yaml_of(1, &cluster.yaml().replace("scenario", "someone-elses"));
        assert_refuses_to_start(cluster, 1, &["/data/node-1", "scenario", "someone-elses"]);
        cluster.set_yaml_of(1, &cluster.yaml());

        let (own, other, swapped) = (cluster.disk(1), cluster.disk(2), cluster.disk(1).copy(0));
        for path in other.files() {
            let moved = path.to_string_lossy().replace("node-2", "node-1");
            swapped.put(Path::new(&moved), &other.bytes_of(&path).unwrap());
        }
        cluster.machine(1).replace_disk(swapped);
        assert_refuses_to_start(cluster, 1, &["belongs to node 2", "node 1"]);
        cluster.machine(1).replace_disk(own);
        restart_and_check(cluster);
    });
}

#[test]
fn directory_of_a_cluster_with_the_same_name_is_refused() {
    setup().unstarted().run(|cluster| {
        let cluster_id =
            |id| cluster.status(id).unwrap()["cluster_id"].as_str().unwrap().to_owned();
        // The clocks of the other cluster are ahead, so it has seen newer incarnations.
        (1..=3).for_each(|id| cluster.shift_clock(id, 3_600_000));
        cluster.start_all();
        write(cluster, 1, "foreign");
        let (foreign, foreign_disk) = (cluster_id(3), cluster.disk(3).copy(0));
        for id in 1..=3 {
            cluster.lose_disk(id);
            cluster.shift_clock(id, -3_600_000);
        }
        cluster.start_all();
        write(cluster, 1, "last");
        let own = cluster_id(1);
        let logged = [1, 2].map(|id| cluster.log(id).matches(&foreign).count());

        cluster.kill(3);
        cluster.machine(3).replace_disk(foreign_disk);
        let words = ["belongs to another cluster", &own, &foreign, "delete none"];
        assert_refuses_to_start(cluster, 3, &words);
        for (id, before) in (1..).zip(logged) {
            cluster.wait_for_log(id, &["refused node 3", &own, &foreign]);
            assert_eq!(cluster.log(id).matches(&foreign).count(), before + 1);
        }

        // An empty directory takes the id of its peers, which have kept running.
        cluster.lose_disk(3);
        restart_and_check(cluster);
        assert_eq!(cluster_id(3), own);
    });
}

/// An old copy lacks the writes that were acknowledged after it was made.
#[test]
fn earlier_copy_of_a_directory_is_refused() {
    setup().run(|cluster| {
        let earlier = cluster.disk(3).copy(0);
        cluster.kill(3);
        cluster.start(3);
        cluster.kill(3);
        cluster.machine(3).replace_disk(earlier);
        assert_refuses_to_start(cluster, 3, &["is a stale copy", "move it away"]);

        // The refusal outlasts a restart, even without the peers.
        cluster.kill_all(&[1, 2]);
        assert_refuses_to_start(cluster, 3, &["is a stale copy", "`stale`"]);
        cluster.lose_disk(3);
    });
}

/// With another number of partitions, keys would be looked up in the wrong place.
#[test]
fn changed_layout_with_existing_data_is_refused() {
    setup().run(|cluster| {
        write_and_kill_all(cluster);
        let yaml = cluster.yaml();
        cluster.set_yaml(&yaml.replace("partitions: 6", "partitions: 3"));
        for id in 1..=3 {
            assert_refuses_to_start(cluster, id, &["partitions was 6, but is now 3"]);
        }
        cluster.set_yaml(&yaml);
        restart_and_check(cluster);
    });
}

#[test]
fn flipped_bit_within_a_log_is_refused_and_the_file_named() {
    setup().run(|cluster| {
        write_and_kill_all(cluster);
        let (disk, path) = (cluster.disk(2), cluster.files(2, ".log").remove(0));
        let place = written_length(&disk.bytes_of(&path).unwrap()) as u64 / 2;
        disk.flip(&path, 8 * place);
        let reason = assert_refuses_to_start(cluster, 2, &[path.to_str().unwrap()]);
        let mut numbers = reason.split(|c: char| !c.is_ascii_digit()).flat_map(str::parse::<u64>);
        assert!(numbers.any(|offset| (offset..offset + 10_000).contains(&place)), "{place}");

        [1, 3].into_iter().for_each(|id| cluster.launch(id));
        check(cluster, &[1, 3]);
        // Once the bit is repaired, node 2 starts with its existing data.
        disk.flip(&path, 8 * place);
        restart_and_check(cluster);
    });
}

#[test]
fn torn_log_tail_is_reported_and_truncated() {
    setup().run(|cluster| {
        write_and_kill_all(cluster);
        // The power failed during the last write, before it was synced.
        let (disk, path) = (cluster.disk(3), cluster.files(3, ".log").pop().unwrap());
        let mut bytes = disk.bytes_of(&path).unwrap();
        let end = written_length(&bytes);
        bytes[end - 3..end].fill(0);
        disk.put(&path, &bytes);
        disk.put(Path::new(SYNCED), &[0; 24]);
        restart_and_check(cluster);
        cluster.wait_for_log(3, &["log tail torn at byte", path.to_str().unwrap(), "truncated"]);

        write(cluster, 3, "last");
        cluster.kill_all(&[1, 2, 3]);
        restart_and_check(cluster);
    });
}

/// Without the position of the last sync, a truncated log looks like a torn write.
#[test]
fn log_without_its_synced_file_is_refused() {
    setup().run(|cluster| {
        write_and_kill_all(cluster);
        assert_loss_is_noticed(cluster, &[SYNCED.into()], &[SYNCED, "the file is missing"]);
        restart_and_check(cluster);
    });
}

/// The last write was synced and acknowledged, but no later log record proves this.
#[test]
fn damage_to_the_last_synced_write_is_refused() {
    setup().run(|cluster| {
        write_and_kill_all(cluster);
        let (disk, path) = (cluster.disk(3), cluster.files(3, ".log").pop().unwrap());
        let marker = disk.bytes_of(Path::new(SYNCED)).unwrap();
        let end = u64::from_le_bytes(marker[12..20].try_into().unwrap());
        disk.put(&path, &disk.bytes_of(&path).unwrap()[..end as usize]);
        disk.flip(&path, 8 * (end - 1));
        let words = ["damaged at byte", "incomplete batch in synced data"];
        assert_refuses_to_start(cluster, 3, &words);
        cluster.lose_disk(3);
    });
}

/// A missing file must not be mistaken for data that was never written.
#[test]
fn lost_log_or_snapshot_is_noticed() {
    setup().run(|cluster| {
        cluster.kill(2);
        cluster.advance(ms(10));
        // The log gets a second segment.
        for _ in 0..2 {
            assert_eq!(cluster.call(1, &format!("SET filler {}", "x".repeat(600_000))), "OK");
        }
        write(cluster, 1, "last");
        cluster.call(3, "CLUSTER SNAPSHOT");
        cluster.advance(ms(500));
        cluster.kill_all(&[1, 3]);
        let (log, snapshots) = (cluster.files(3, ".log"), cluster.files(3, ".snapshot"));
        for lost in [&log[..], &log[log.len() - 1..], &snapshots] {
            assert_loss_is_noticed(cluster, lost, &["missing"]);
        }

        // The failed starts have changed nothing. Node 2 has none of the data.
        [2, 3].into_iter().for_each(|id| cluster.launch(id));
        check(cluster, &[2, 3]);
    });
}

/// A snapshot that was received from another node cannot be restored.
#[test]
fn unreadable_snapshot_falls_back_to_the_previous_one() {
    setup().run(|cluster| {
        write(cluster, 1, "last");
        cluster.call(3, "CLUSTER SNAPSHOT");
        cluster.wait_for("each partition has a snapshot", TIMEOUT, || {
            (cluster.files(3, ".snapshot").len() == 6).then_some(())
        });
        cluster.kill(3);
        let later = PathBuf::from("/data/node-3/snapshots/00000-00000000000000999999.snapshot");
        cluster.disk(3).put(&later, b"came from elsewhere");
        restart_and_check(cluster);
        cluster.wait_for_log(3, &["falling back to the previous snapshot"]);
        assert!(!cluster.files(3, ".snapshot").contains(&later));
    });
}
