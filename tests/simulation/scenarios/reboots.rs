//! Machines that lose power. A node may then lack writes that it acknowledged without a sync, and
//! it must detect this.

use crate::scripted::{Cluster, Setup, TIMEOUT, ms, seconds};
use quorate_wal::faulty::FaultyDisk;

/// Returns a cluster whose table 0 syncs before it acknowledges, and whose table 2 syncs
/// afterwards.
fn with_interval_table() -> Setup {
    Setup::new().with("partitions: 6").with("tables: [{ index: 2, durability: interval }]")
}

#[track_caller]
fn write(cluster: &Cluster, id: u16, value: &str) {
    let sets: Vec<String> = (0..30).map(|key| format!("SET key:{key} {value}")).collect();
    assert_eq!(cluster.connect_to_table(id, 2).pipeline(&sets), ["OK"; 30]);
}

#[track_caller]
fn check(cluster: &Cluster, id: u16, value: &str) {
    let gets: Vec<String> = (0..30).map(|key| format!("GET key:{key}")).collect();
    assert_eq!(cluster.connect_to_table(id, 2).pipeline(&gets), vec![format!("\"{value}\""); 30]);
}

/// Kills a node, and lets its peers notice. A write that they sent to it would be in doubt.
fn kill(cluster: &Cluster, id: u16) {
    cluster.kill(id);
    cluster.advance(ms(10));
}

/// Cuts a machine's power, and loses all writes since the copy `earlier` of its disk.
fn lose_writes_since(cluster: &Cluster, id: u16, earlier: FaultyDisk) {
    cluster.cut_power(&[id]);
    cluster.machine(id).replace_disk(earlier);
}

#[test]
fn writes_lost_in_a_machine_crash_are_replicated_again() {
    with_interval_table().run(|cluster| {
        write(cluster, 2, "old");
        kill(cluster, 3);
        check(cluster, 2, "old");
        let earlier = cluster.disk(1).copy(0);
        write(cluster, 2, "new");
        cluster.kill_all(&[1, 2]);
        lose_writes_since(cluster, 1, earlier);

        // Nodes 1 and 3 are a majority for table 0, but not for table 2.
        [1, 3].into_iter().for_each(|id| cluster.launch(id));
        cluster.wait_for_log(1, &["the machine crashed or lost power", "6 partitions"]);
        cluster.step_until("node 3 serves", || cluster.machine(3).is_serving());
        assert_eq!(cluster.call(3, "SET synced 1"), "OK");
        assert!(cluster.connect_to_table(3, 2).call("GET key:1").starts_with("-CLUSTERDOWN"));

        cluster.start_all();
        cluster.wait_for_log(1, &["rejoining 6 partitions with new replicas"]);
        (1..=3).for_each(|id| check(cluster, id, "new"));
        let is_replacement =
            |line: &&str| line.contains(", 2.1, 3.1 are now voters") && !line.contains(" 1.1,");
        cluster.wait_for("every group has replaced the replica", TIMEOUT, || {
            let replaced = |id| cluster.log(id).lines().filter(is_replacement).count();
            (1..=3).all(|id| replaced(id) >= 6).then_some(())
        });

        // Node 1 now forms a majority with either other node, also after a restart.
        kill(cluster, 2);
        write(cluster, 3, "newer");
        cluster.kill_all(&[1, 3]);
        cluster.launch(1);
        cluster.start(2);
        check(cluster, 2, "newer");
    });
}

#[test]
fn cluster_recovers_after_all_machines_crash() {
    with_interval_table().run(|cluster| {
        write(cluster, 2, "old");
        // The manual promises that a write is on disk within 1 s.
        cluster.advance(seconds(1));
        cluster.cut_power(&[1, 2, 3]);
        cluster.start_all();
        (1..=3).for_each(|id| check(cluster, id, "old"));
        // A node that starts late finds a verified majority, and does not log this.
        let warning = "a majority of replicas on machines that crashed or lost power";
        assert!((1..=3).any(|id| cluster.log(id).contains(warning)));

        // That recovery is complete, so the next crash of one machine is a minority failure.
        kill(cluster, 2);
        cluster.cut_power(&[2]);
        write(cluster, 3, "new");
        cluster.start(2);
        cluster.wait_for_log(2, &["rejoining 6 partitions with new replicas"]);
        check(cluster, 2, "new");
    });
}

/// Every node's clock is behind the incarnation number in its data directory.
#[test]
fn nodes_whose_clocks_are_behind_serve() {
    const YEAR_MS: i64 = 365 * 24 * 3600 * 1000;
    Setup::new().with("partitions: 6").unstarted().run(|cluster| {
        (1..=3).for_each(|id| cluster.shift_clock(id, YEAR_MS));
        cluster.start_all();
        let keys = cluster.keys_everywhere("clock");
        let transaction = format!("MSET {} x", keys.join(" x "));
        cluster.kill_all(&[1, 2, 3]);
        (1..=3).for_each(|id| cluster.shift_clock(id, -YEAR_MS));
        for restarted in [&[1, 2, 3][..], &[1, 2, 3], &[3]] {
            cluster.kill_all(restarted);
            cluster.start_all();
            (1..=3).for_each(|id| assert_eq!(cluster.call(id, &transaction), "OK"));
        }
    });
}

/// A replica of an eventual table loses its last writes, which other replicas still hold.
#[test]
fn new_writes_do_not_supersede_writes_lost_in_a_crash() {
    let setup = Setup::new().class("{ mode: eventual, replicas: 3, durability: interval }");
    setup.with("partitions: 6").with("tables: [{ index: 1, conflict: merge }]").run(|cluster| {
        let call = |id, line: &str| cluster.connect_to_table(id, 1).call(line);
        let wait_for_counter = |value: &str| {
            cluster.wait_for("all replicas have the value", TIMEOUT, || {
                (1..=3).all(|id| call(id, "GET n") == format!("\"{value}\"")).then_some(())
            });
        };
        let order = |drink| cluster.connect(3).call_words(&["V.SET", "drink", "", drink]);
        assert_eq!(call(3, "INCRBY n 10"), "10");
        wait_for_counter("10");
        let earlier = cluster.disk(3).copy(0);
        assert_eq!(call(3, "INCRBY n 5"), "15");
        assert_eq!(order("milk"), "OK");
        wait_for_counter("15");
        lose_writes_since(cluster, 3, earlier);

        cluster.start(3);
        assert_eq!(order("tea"), "OK");
        cluster.connect_to_table(3, 1).pipeline(&["INCR n"; 7]);
        wait_for_counter("22");
        cluster.wait_for("all replicas have both values", TIMEOUT, || {
            let mut replies = (1..=3).map(|id| cluster.call(id, "V.GET drink"));
            replies.all(|reply| reply.contains("milk") && reply.contains("tea")).then_some(())
        });
    });
}
