//! Disks that are lost or full.

use crate::scripted::{Cluster, Condition, Setup, TIMEOUT, ms, seconds};
use std::collections::BTreeSet;

const DAY_MS: i64 = 24 * 3600 * 1000;

/// Returns the number at the end of each line of a node's log that contains `words`.
fn logged_numbers(cluster: &Cluster, id: u16, words: &str) -> Vec<u64> {
    let log = cluster.log(id);
    let lines = log.lines().filter(|line| line.contains(words));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse().unwrap()).collect()
}

/// Returns the replica generations with which node 3 has rejoined so far.
fn generations(cluster: &Cluster) -> Vec<u64> {
    logged_numbers(cluster, 3, "rejoining with replicas of generation")
}

/// Restarts node 3 with an empty disk. Returns its new generation as soon as it has chosen one.
fn replace_disk(cluster: &Cluster) -> u64 {
    let before = generations(cluster).len();
    cluster.kill(3);
    cluster.lose_disk(3);
    cluster.launch(3);
    cluster.step_until("node 3 rejoins", || generations(cluster).len() > before);
    generations(cluster)[before]
}

/// Waits until every node has made this generation of node 3 a voter of every partition. A node
/// that had not would request votes from the lost replica.
#[track_caller]
fn wait_replaced(cluster: &Cluster, generation: u64) {
    let voters = format!(": replicas 1.1, 2.1, 3.{generation} are now voters");
    for id in 1..=3 {
        cluster.wait_for("every group has replaced the replica", TIMEOUT, || {
            let log = cluster.log(id);
            let groups: BTreeSet<&str> =
                log.lines().filter_map(|line| Some(line.split_once(&voters)?.0)).collect();
            (groups.len() == usize::from(cluster.partitions())).then_some(())
        });
    }
}

#[track_caller]
fn write(cluster: &Cluster, id: u16, value: &str) {
    let pairs: String = (0..30).map(|key| format!(" key:{key} {value}")).collect();
    assert_eq!(cluster.call(id, &format!("MSET{pairs}")), "OK");
}

#[track_caller]
fn check(cluster: &Cluster, id: u16, value: &str) {
    let gets: Vec<String> = (0..30).map(|key| format!("GET key:{key}")).collect();
    assert_eq!(cluster.connect(id).pipeline(&gets), vec![format!("\"{value}\""); 30]);
}

#[test]
fn node_that_lost_its_disk_rejoins_with_a_new_generation() {
    Setup::new().with("partitions: 6").run(|cluster| {
        // Only node 1 has snapshots on its disk.
        write(cluster, 1, "first");
        cluster.call(1, "CLUSTER SNAPSHOT");
        cluster.wait_for_log(1, &["snapshot of partition"]);
        cluster.kill(3);
        cluster.advance(ms(10));
        write(cluster, 1, "missed");
        wait_replaced(cluster, replace_disk(cluster));

        // The new replica forms a majority with either other node, before and after a restart.
        cluster.kill(1);
        check(cluster, 3, "missed");
        write(cluster, 3, "later");
        cluster.kill_all(&[2, 3]);
        cluster.start_all();
        check(cluster, 2, "later");
        cluster.kill(2);
        check(cluster, 3, "later");
        write(cluster, 1, "last");
        assert_eq!(cluster.log(3).matches("rejoining").count(), 1);
    });
}

/// Two replicas stay intact throughout. They form a majority at every stage of the third replica's
/// replacement.
#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn partitions_stay_available_through_repeated_disk_loss() {
    Setup::new().with("partitions: 6").run(|cluster| {
        let writers = cluster.start_writers(&[1, 2, 3]);
        writers.wait_for_acks(30);
        // The second loss comes before the replacement starts, while the replica is a learner, and
        // once it votes.
        for stage in [None, Some("added as a learner"), Some("are now voters")] {
            let generation = replace_disk(cluster);
            if let Some(words) = stage.map(|stage| format!("3.{generation} {stage}")) {
                cluster.step_until(&words, || (1..=3).any(|id| cluster.log(id).contains(&words)));
            }
            replace_disk(cluster);
            writers.wait_for_acks(30);
        }
        wait_replaced(cluster, generations(cluster).pop().unwrap());

        cluster.kill(1);
        writers.wait_for_acks(30);
        cluster.kill_all(&[2, 3]);
        cluster.start_all();
        writers.wait_for_acks(30);
        writers.audit();
    });
}

/// The node creates a new data directory, and is killed before it contacts any peer.
#[test]
fn lost_disk_is_remembered_until_the_node_has_rejoined() {
    Setup::new().with("partitions: 6").run(|cluster| {
        write(cluster, 1, "old");
        cluster.kill_all(&[1, 2, 3]);
        cluster.lose_disk(3);
        cluster.launch(3);
        cluster.wait_for_log(3, &["waiting for nodes 1, 2"]);
        cluster.kill(3);
        cluster.start_all();
        cluster.wait_for_log(3, &["rejoining with replicas of generation"]);
        (1..=3).for_each(|id| check(cluster, id, "old"));
    });
}

/// Incarnations and generations usually come from the clock. Here the node must learn its earlier
/// ones from the disks of its peers.
#[test]
fn lost_disk_with_a_clock_behind_gets_a_new_incarnation_and_generation() {
    Setup::new().with("partitions: 6").run(|cluster| {
        write(cluster, 1, "old");
        cluster.kill(3);
        cluster.shift_clock(3, DAY_MS);
        let ahead = cluster.machine(3).now().wall.0;
        let generation = replace_disk(cluster);
        wait_replaced(cluster, generation);

        cluster.kill_all(&[1, 2, 3]);
        cluster.shift_clock(3, -DAY_MS);
        cluster.lose_disk(3);
        cluster.start_all();
        assert!(logged_numbers(cluster, 3, "continuing as incarnation")[0] > ahead);
        cluster.wait_for_log(3, &["rejoining", &format!("generation {}", generation + 1)]);
        (1..=3).for_each(|id| check(cluster, id, "old"));
        write(cluster, 3, "new");
    });
}

/// Leaves no free space on a node's disk, and writes through node 3 until the node has exited.
#[track_caller]
fn fill_disk(cluster: &Cluster, id: u16) {
    cluster.lift(id, Condition::FullDisk);
    cluster.impose(id, Condition::FullDisk);
    let set = format!("SET filler {}", "x".repeat(100_000));
    cluster.wait_for("the node exits", TIMEOUT, || {
        let reply = cluster.call(3, &set);
        assert!(reply == "OK" || reply.starts_with('-'), "{reply}");
        (!cluster.is_running(id)).then_some(())
    });
    let reason = cluster.wait_for_exit(id);
    assert!(reason.contains("not enough disk space"), "{reason}");
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn full_disk_stops_a_node_and_loses_nothing() {
    Setup::new().with("partitions: 6").run(|cluster| {
        let writers = cluster.start_writers(&[1, 2, 3]);
        writers.wait_for_acks(30);
        fill_disk(cluster, 1);
        writers.wait_for_acks(30);
        fill_disk(cluster, 2);

        [1, 2].into_iter().for_each(|id| cluster.lift(id, Condition::FullDisk));
        cluster.start_all();
        writers.wait_for_acks(30);
        cluster.kill_all(&[1, 2, 3]);
        cluster.start_all();
        writers.audit();
    });
}

#[test]
fn node_starts_on_a_full_disk_or_waits_for_space() {
    Setup::new().with("partitions: 6").run(|cluster| {
        cluster.kill(1);
        cluster.impose(1, Condition::FullDisk);
        cluster.start(1);
        cluster
            .wait_for_log(1, &["not enough disk space", "starting with the reserved disk space"]);

        fill_disk(cluster, 1);
        cluster.launch(1);
        cluster.wait_for_log(1, &["not enough disk space", "waiting for free disk space"]);
        cluster.lift(1, Condition::FullDisk);
        cluster.wait_ready(1);
        assert_eq!(cluster.call(1, "STRLEN filler"), "100000");
    });
}

/// The log has preallocated space, so only the write of the map notices the full disk.
#[test]
fn node_stores_the_map_in_the_reserved_space_or_exits() {
    Setup::new().with("partitions: 6").run(|cluster| {
        cluster.wait_for("the map is stored", TIMEOUT, || cluster.files(3, "/map").pop());
        cluster.wait_quiescent();
        cluster.impose(3, Condition::FullDisk);
        cluster.admin("moves pause");
        cluster.wait_for("node 3 has the new map", TIMEOUT, || {
            (cluster.status(3)?["map"]["moves"]["is_paused"] == true).then_some(())
        });

        // Something else fills the released space.
        cluster.lift(3, Condition::FullDisk);
        cluster.impose(3, Condition::FullDisk);
        let _ = cluster.try_admin("moves resume");
        assert!(cluster.wait_for_exit(3).contains("not enough disk space"));
    });
}

/// The new node has no replica, so its log never notices the disk.
#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn node_stores_the_users_in_the_reserved_space_or_exits() {
    Setup::elastic().run(|cluster| {
        let id = cluster.join(1);
        cluster.advance(seconds(10));
        cluster.impose(id, Condition::FullDisk);
        assert_eq!(cluster.call(1, "ACL SETUSER first on >pw"), "OK");
        cluster.wait_for_log(id, &["using the reserved disk space"]);

        // Something else fills the released space.
        cluster.lift(id, Condition::FullDisk);
        cluster.impose(id, Condition::FullDisk);
        assert_eq!(cluster.call(1, "ACL SETUSER second on >pw"), "OK");
        cluster.advance(seconds(50));
        let reason = cluster.wait_for_exit(id);
        assert!(reason.contains("could not be stored"), "{reason}");
        cluster.lift(id, Condition::FullDisk);
        cluster.start(id);
    });
}
