//! Whether "ready" and "healthy" are true: after a lost disk, after lost writes, and on a full
//! disk.

use super::membership::{few_partitions, file, held, wait_healthy};
use super::moves::{fill_with_large_values, stored_keys};
use super::traffic::{KEYS, assert_filled, fill};
use crate::scripted::{Cluster, Setup, TIMEOUT, ms, seconds};

/// Starts a node, and returns as soon as `/readyz` succeeds.
#[track_caller]
fn start_like_kubernetes(cluster: &Cluster, id: u16) {
    let deadline = cluster.now() + TIMEOUT;
    cluster.launch(id);
    while cluster.http(id, "/readyz").is_none_or(|(code, _)| code != 200) {
        assert!(cluster.now() < deadline, "node {id} does not become ready");
        cluster.advance(ms(5));
    }
}

#[test]
fn disks_can_be_replaced_in_turn_as_each_node_becomes_ready() {
    few_partitions().run(|cluster| {
        fill(cluster, 1, 0);
        fill_with_large_values(cluster);
        for id in [3, 2, 1] {
            cluster.lose_disk(id);
            start_like_kubernetes(cluster, id);
        }
        wait_healthy(cluster);
        assert_filled(cluster, 1, 0);
    });
}

#[test]
fn rolling_restart_keeps_an_eventual_table_in_memory() {
    let tables = "tables: [{ index: 1, mode: eventual, durability: none, write: 3 }]";
    let setup = few_partitions().timing(|timing| timing.latency = ms(30));
    setup.with(tables).run(|cluster| {
        fill(cluster, 1, 1);
        for id in [3, 2, 1] {
            cluster.stop(id);
            start_like_kubernetes(cluster, id);
            assert_eq!(stored_keys(cluster, &[id], true), KEYS, "node {id} is ready too early");
        }
        wait_healthy(cluster);
        assert_filled(cluster, 1, 1);
    });
}

#[test]
fn nodes_stay_ready_while_their_replicas_leave() {
    Setup::new().with("partitions: 3").run(|cluster| {
        cluster.set_yaml(&file(cluster, &[1, 2, 3], "defaults: { replicas: 1 }"));
        cluster.admin("apply --force");
        while (1..=3).any(|id| held(cluster, id).len() > 1) {
            for id in 1..=3 {
                assert_eq!(cluster.http(id, "/readyz/replicas").unwrap().0, 200);
            }
            assert!(cluster.now() < TIMEOUT, "the replicas do not leave");
        }
    });
}

/// Node 1 does not know the leader, which has replaced a replica since node 1 was cut off.
#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn diverged_replica_is_rebuilt_by_a_leader_that_it_does_not_know() {
    let setup = Setup::new().nodes(5).class("{ replicas: 5, durability: interval }");
    setup.with("partitions: 5").run(|cluster| {
        cluster.advance(seconds(1));
        let earlier = [2, 3, 4].map(|id| (id, cluster.disk(id).copy(0)));
        (0..3).for_each(|_| fill(cluster, 1, 0));
        cluster.advance(seconds(1));
        cluster.isolate(&[1]);
        cluster.cut_power(&[2, 3, 4]);
        cluster.lose_disk(5);
        earlier.into_iter().for_each(|(id, disk)| cluster.machine(id).replace_disk(disk));
        (2..=5).for_each(|id| cluster.launch(id));
        cluster.key_on(5, "key");
        cluster.heal();
        wait_healthy(cluster);
        cluster.admin("status --verify");
    });
}

/// Nodes 2 and 3 lose writes that node 1 has applied, and that it no longer has in its log's cache.
#[test]
fn replica_that_has_applied_lost_writes_is_rebuilt() {
    let setup = Setup::new().class("{ durability: interval }");
    setup.with("partitions: 1\nreplication: { segment: 1MiB, retain: 0 }").run(|cluster| {
        assert_eq!(cluster.call(1, "SET k first"), "OK");
        cluster.advance(seconds(1));
        let earlier = [2, 3].map(|id| (id, cluster.disk(id).copy(0)));
        for _ in 0..20 {
            assert_eq!(cluster.call(1, &format!("SET k {}", "x".repeat(16 << 10))), "OK");
        }
        cluster.advance(seconds(1));
        cluster.isolate(&[1]);
        cluster.cut_power(&[2, 3]);
        for (id, disk) in earlier {
            cluster.machine(id).replace_disk(disk);
            cluster.launch(id);
        }
        cluster.wait_for("nodes 2 and 3 continue", TIMEOUT, || {
            (cluster.try_connect(2, crate::plan::CLIENT_PORT).ok()?.call("SET k new") == "OK")
                .then_some(())
        });
        cluster.heal();

        let copy = "redis.call('SET', KEYS[2], redis.call('GET', KEYS[1])) return 1";
        cluster.wait_for("the script runs", TIMEOUT, || {
            (cluster.connect(1).call_words(&["EVAL", copy, "2", "k", "copy"]) == "1").then_some(())
        });
        assert_eq!(cluster.call(2, "GET copy"), "\"new\"");
        wait_healthy(cluster);
        cluster.admin("status --verify");
        cluster.kill(3);
        cluster.assert_writable(cluster.now() + seconds(2), &[1, 2], &["k".into()]);
    });
}

#[test]
fn nearly_full_disks_reject_growth_but_not_reads_or_deletions() {
    few_partitions().run(|cluster| {
        fill(cluster, 1, 0);
        (1..=3).for_each(|id| cluster.set_free_space(id, 30 << 20));
        cluster.wait_for_log(1, &["the disk has only", "MiB free"]);
        assert!(cluster.admin_fails("status", "running out of disk space").contains("FREE_DISK"));

        // The others can continue without one node.
        cluster.set_free_space(3, 0);
        cluster.advance(seconds(2));
        assert_eq!(cluster.call(3, "SET a 1"), "OK");

        (1..=2).for_each(|id| cluster.set_free_space(id, 0));
        cluster.advance(seconds(1));
        for id in 1..=3 {
            assert!(cluster.call(id, "SET b 1").contains("disk alarm"));
            assert_filled(cluster, id, 0);
        }
        assert_eq!(cluster.call(1, "DEL a"), "1");

        (1..=3).for_each(|id| cluster.set_free_space(id, 1 << 30));
        cluster.wait_for_log(1, &["the disk alarm has ended"]);
        wait_healthy(cluster);
        fill(cluster, 2, 0);
    });
}

/// The only partition has no snapshot yet, and its first one needs more than the alarm's usual
/// margin.
#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn deleting_keys_ends_a_disk_alarm() {
    Setup::elastic().nodes(1).with("partitions: 1").run(|cluster| {
        cluster.set_free_space(1, 70 << 20);
        let (mut client, value) = (cluster.connect(1), "x".repeat(200_000));
        let is_rejected = |key: &usize| {
            cluster.advance(ms(50));
            client.call(&format!("SET {key} {value}")).contains("disk alarm")
        };
        let count = (0..350).find(is_rejected).expect("an alarm");
        (0..count / 2).for_each(|key| assert_eq!(client.call(&format!("DEL {key}")), "1"));
        cluster.advance(seconds(10));
        assert_eq!(client.call(&format!("SET again {value}")), "OK");
    });
}

/// The disk has room for the next snapshot and for a short log, but not for a log as large as the
/// data.
#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn overwrites_of_a_large_partition_raise_no_disk_alarm() {
    Setup::elastic().nodes(1).with("partitions: 1\nreplication: { segment: 1MiB }").run(
        |cluster| {
            cluster.set_free_space(1, 42 << 20);
            let (mut client, value) = (cluster.connect(1), "x".repeat(100_000));
            for number in 0..400 {
                cluster.advance(ms(100));
                assert_eq!(client.call(&format!("SET {} {value}", number % 100)), "OK");
            }
        },
    );
}
