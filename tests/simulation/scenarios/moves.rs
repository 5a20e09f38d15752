//! Replicas that move between nodes or are refilled, in each kind of storage class.

use super::membership::{
    decommission, few_partitions, held, map, parse_map, wait_balanced, wait_healthy,
};
use super::traffic::{KEYS, Traffic, assert_filled, expect, fill};
use crate::client::{elements, text};
use crate::scripted::{Cluster, Setup, TIMEOUT, ms, seconds};
use quorate_base::ids::PartitionId;
use serde_json::Value as Json;
use std::collections::BTreeSet;

/// An in-memory table, two eventual tables whose writes reach all replicas, and an unreplicated
/// one. Together with table 0, their storage classes have 9 replicas.
pub const MIXED_TABLES: &str = "tables:
  - { index: 1, replicas: 1, durability: none }
  - { index: 2, mode: eventual, replicas: 2, write: 2, conflict: merge }
  - { index: 3, replicas: 1 }
  - { index: 4, mode: eventual, replicas: 2, write: 2, conflict: merge, durability: none }
";

const IN_MEMORY_TABLE: &str = "tables: [{ index: 1, replicas: 1, durability: none }]";

/// Returns the number of keys, including tombstones, that nodes store in their eventual tables or
/// in their strong tables.
pub fn stored_keys(cluster: &Cluster, nodes: &[u16], is_eventual: bool) -> usize {
    let schema = parse_map(&map(cluster, nodes[0])).schema;
    let is_selected = |replica: &Json| {
        let class = schema.class_of(PartitionId(replica["id"].as_u64().unwrap() as u32));
        class.unwrap().is_eventual() == is_eventual
    };
    let replicas = nodes.iter().flat_map(|id| cluster.replicas(*id)).filter(is_selected);
    replicas.map(|one| one["items"].as_u64().unwrap() as usize).sum()
}

/// Waits until the eventual tables of [`MIXED_TABLES`] store two records per key, and no tombstone.
#[track_caller]
fn wait_for_tombstones(cluster: &Cluster, nodes: &[u16], keys: usize) {
    cluster.wait_for("the tombstones are collected", TIMEOUT, || {
        (stored_keys(cluster, nodes, true) == 2 * keys).then_some(())
    });
}

/// Stores 8 MB in table 0, so that a copy at the lowest rate of 64 KiB/s takes many seconds.
pub fn fill_with_large_values(cluster: &Cluster) {
    let writes: Vec<String> = (0..80).map(|key| format!("SETRANGE large:{key} 99999 x")).collect();
    assert_eq!(cluster.connect(1).pipeline(&writes), ["100000"; 80]);
}

#[test]
fn rebalance_during_a_scan_misses_no_key_and_leaves_no_moved_key() {
    few_partitions().run(|cluster| {
        fill(cluster, 1, 0);
        let (mut client, mut found) = (cluster.connect(1), BTreeSet::new());
        let mut next_page = |cursor: &str| {
            let reply = client.query(&["SCAN", cursor, "COUNT", "5"]);
            found.extend(elements(&elements(&reply)[1]).iter().map(text));
            text(&elements(&reply)[0])
        };
        let mut cursor = (0..4).fold("0".to_owned(), |cursor, _| next_page(&cursor));
        assert_ne!(cursor, "0");
        cluster.join(1);
        wait_balanced(cluster, &[1, 2, 3, 4], 3);
        while cursor != "0" {
            cursor = next_page(&cursor);
        }
        assert_eq!(found.len(), KEYS);
        cluster.wait_for("each key is stored three times", TIMEOUT, || {
            (stored_keys(cluster, &[1, 2, 3, 4], false) == 3 * KEYS).then_some(())
        });
    });
}

#[test]
fn moved_partition_does_not_return_from_the_shared_log() {
    few_partitions().run(|cluster| {
        fill(cluster, 1, 0);
        cluster.admin("snapshot");
        fill(cluster, 1, 0);
        cluster.join(1);
        wait_balanced(cluster, &[1, 2, 3, 4], 3);
        let before = held(cluster, 1);
        cluster.wait_for("the snapshots of moved partitions are deleted", TIMEOUT, || {
            let (files, dir) = (cluster.disk(1).files(), "/data/node-1/snapshots");
            let names = files.iter().filter_map(|file| file.strip_prefix(dir).ok());
            let partitions = names.map(|name| name.to_string_lossy()[..5].parse().unwrap());
            (partitions.collect::<BTreeSet<u16>>() == before).then_some(())
        });
        cluster.kill(1);
        cluster.wait_for_log(2, &["lost node 1"]);
        assert_eq!(cluster.call(2, "FLUSHALL"), "OK");
        cluster.start(1);
        assert_eq!(held(cluster, 1), before);

        // Node 1 receives the partitions again, and must not mix them with its old records.
        decommission(cluster, &[4]);
        cluster.kill(1);
        cluster.start(1);
        wait_balanced(cluster, &[1, 2, 3], 3);
        cluster.wait_for("node 1 holds no key", TIMEOUT, || {
            (stored_keys(cluster, &[1], false) == 0).then_some(())
        });
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn moves_can_be_paused_cancelled_and_resumed() {
    few_partitions().run(|cluster| {
        fill_with_large_values(cluster);
        cluster.admin("moves pause");
        cluster.admin("moves rate 64KiB");
        cluster.join(1);
        cluster.wait_for("the plan is shown", TIMEOUT, || {
            let output = cluster.try_admin("status").unwrap_or_else(|output| output);
            (output.contains("Moves left: 3") && output.contains("Moves are paused")).then_some(())
        });
        cluster.advance(seconds(2));
        assert!(held(cluster, 4).is_empty());
        cluster.admin("moves resume");
        cluster.wait_for_log(4, &["receiving partition"]);
        cluster.admin("moves cancel");
        let is_empty = || held(cluster, 4).is_empty().then_some(());
        cluster.wait_for("the copies are deleted", TIMEOUT, is_empty);

        cluster.admin("moves rate 64MiB");
        cluster.admin("moves resume");
        wait_balanced(cluster, &[1, 2, 3, 4], 3);
    });
}

#[test]
fn moves_finish_under_heavy_writes() {
    few_partitions().with("moves: { rate: 64MiB }").run(|cluster| {
        fill_with_large_values(cluster);
        let (traffic, value) = (Traffic::new(cluster), "y".repeat(20_000));
        traffic.repeat(1, 0, async move |client, round| {
            let pairs = (0..10).map(|key| format!(" large:{} {value}", round % 8 * 10 + key));
            expect(client, &format!("MSET{}", pairs.collect::<String>()), "OK").await;
        });
        cluster.join(1);
        wait_balanced(cluster, &[1, 2, 3, 4], 3);
        traffic.stop();
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn eventual_and_in_memory_tables_move_without_errors() {
    few_partitions().with(MIXED_TABLES).run(|cluster| {
        (1..=4).for_each(|table| fill(cluster, 1, table));
        let traffic = Traffic::new(cluster);
        traffic.add_mixed(3, 1);
        traffic.add_counters(3, 2);
        traffic.add_counters(3, 4);
        cluster.join(1);
        wait_balanced(cluster, &[1, 2, 3, 4], 9);
        cluster.join(1);
        decommission(cluster, &[1, 2]);
        wait_balanced(cluster, &[3, 4, 5], 9);
        traffic.stop();
        (1..=4).for_each(|table| assert_filled(cluster, 5, table));
        wait_for_tombstones(cluster, &[3, 4, 5], 2 * (KEYS + 8));
        wait_healthy(cluster);
        cluster.admin("status --verify");

        // The logs of the moves are gone, so a restart loses the node's share of table 1.
        let size = || cluster.connect_to_table(3, 1).call("DBSIZE").parse::<usize>().ok();
        let before = size().unwrap();
        cluster.kill(4);
        cluster.start(4);
        assert!((1..before).contains(&cluster.wait_for("node 4 serves again", TIMEOUT, size)));
        assert_filled(cluster, 3, 2);
    });
}

#[test]
fn restarted_node_commits_in_partitions_that_moved_in_memory() {
    few_partitions().with(IN_MEMORY_TABLE).run(|cluster| {
        cluster.join(1);
        wait_balanced(cluster, &[1, 2, 3, 4], 4);
        cluster.kill(2);
        cluster.start(2);
        assert_eq!(cluster.call(2, "FLUSHALL"), "OK");
    });
}

#[test]
fn move_of_an_idle_partition_does_not_extend_the_time_to_live() {
    few_partitions().with(IN_MEMORY_TABLE).run(|cluster| {
        cluster.join(1);
        wait_balanced(cluster, &[1, 2, 3, 4], 4);
        let for_keys = |line: fn(usize) -> String| (0..KEYS).map(line).collect::<Vec<_>>();
        let mut clients = [0, 1].map(|table| cluster.connect_to_table(1, table));
        for client in &mut clients {
            client.pipeline(&for_keys(|key| format!("SET key:{key} 1 PX 1000000")));
        }
        let written = cluster.now();
        // The partitions' last timestamps must be old when they move.
        cluster.advance(seconds(5));
        decommission(cluster, &[4]);
        let longest = seconds(1_000) - (cluster.now() - written);
        for client in &mut clients {
            for ttl in client.pipeline(&for_keys(|key| format!("PTTL key:{key}"))) {
                assert!(ms(ttl.parse().unwrap()) <= longest, "{ttl} ms exceed {longest:?}");
            }
        }
    });
}

#[test]
fn leaders_stay_in_place_until_a_backup_ends() {
    let tables = "tables: [{ index: 1, replicas: 1 }, { index: 2, replicas: 1, durability: none }]";
    few_partitions().with(tables).run(|cluster| {
        (0..=2).for_each(|table| fill(cluster, 1, table));
        let mut client = cluster.connect(1);
        assert!(!client.call("CLUSTER BACKUP 0123456789abcdef").starts_with('-'));
        cluster.join(1);
        // A handover would follow the first copies at once, and a transfer 5 s after the join.
        cluster.wait_for_log(4, &["installed snapshot"]);
        for _ in 0..35 {
            assert!(cluster.replicas(4).iter().all(|one| one["serving"] == false));
            cluster.advance(ms(200));
        }
        assert!(!client.call("CLUSTER RELEASE 0123456789abcdef").starts_with('-'));
        wait_balanced(cluster, &[1, 2, 3, 4], 5);
    });
}

#[test]
fn dead_node_with_sole_replicas_is_decommissioned_only_if_the_loss_is_accepted() {
    few_partitions().with(MIXED_TABLES).run(|cluster| {
        (0..=4).for_each(|table| fill(cluster, 1, table));
        cluster.join(1);
        wait_balanced(cluster, &[1, 2, 3, 4], 9);
        cluster.kill(1);
        (2..=4).for_each(|id| _ = cluster.wait_for_log(id, &["lost node 1"]));
        cluster.admin_fails("decommission 1 --force", "with --accept-loss to discard");
        cluster.admin("decommission 1 --accept-loss");
        wait_balanced(cluster, &[2, 3, 4], 9);
        for table in [1, 3] {
            let size = cluster.connect_to_table(2, table).call("DBSIZE");
            assert!((1..KEYS).contains(&size.parse().unwrap()));
            fill(cluster, 2, table);
        }
        wait_healthy(cluster);
        assert_eq!(stored_keys(cluster, &[2, 3, 4], true), 4 * KEYS);
        let deletions: Vec<String> = (0..KEYS).map(|key| format!("DEL key:{key}")).collect();
        for table in [2, 4] {
            assert_eq!(cluster.connect_to_table(2, table).pipeline(&deletions), ["1"; KEYS]);
        }
        wait_for_tombstones(cluster, &[2, 3, 4], 0);
    });
}

#[test]
fn node_with_an_empty_disk_and_an_old_map_does_not_found_a_moved_partition_again() {
    // With fewer partitions, node 1 would have no sole replica to spare.
    Setup::new().with("partitions: 12").with("tables: [{ index: 1, replicas: 1 }]").run(
        |cluster| {
            fill(cluster, 1, 1);
            let before = held(cluster, 1);
            cluster.kill(3);
            cluster.launch_joining(4, 1);
            let moved = cluster.wait_for("a sole replica leaves node 1", TIMEOUT, || {
                before.difference(&held(cluster, 1)).copied().find(|id| *id >= cluster.partitions())
            });
            cluster.kill_all(&[1, 2, 4]);
            cluster.lose_disk(1);
            [1, 3].into_iter().for_each(|id| cluster.launch(id));
            cluster.wait_for("node 1 has its new replicas", TIMEOUT, || {
                (cluster.status(1)?["formed"] == true).then_some(())
            });
            assert!(!held(cluster, 1).contains(&moved));
            [2, 4].into_iter().for_each(|id| cluster.launch(id));
            cluster.wait_ready(2);
            let size = || cluster.connect_to_table(2, 1).call("DBSIZE").parse::<usize>().ok();
            assert!(cluster.wait_for("all partitions serve again", TIMEOUT, size) > 0);
        },
    );
}

/// Restarts each group of nodes in turn, with or without their disks, and checks that the cluster
/// is healthy only once these nodes have all keys of an eventual table again.
fn check_refills(durability: &str, restarts: &[(&[u16], bool)]) {
    let tables = format!("tables: [{{ index: 1, mode: eventual, durability: {durability} }}]");
    Setup::new().with("partitions: 2").with(&tables).run(|cluster| {
        let is_filled = |id: &u16| stored_keys(cluster, &[*id], true) >= KEYS;
        fill(cluster, 1, 1);
        let are_filled = || [1, 2, 3].iter().all(is_filled).then_some(());
        cluster.wait_for("all nodes have the keys", TIMEOUT, are_filled);
        // Writes postpone the repairs, which would otherwise finish before the first status.
        let traffic = Traffic::new(cluster);
        traffic.repeat(1, 1, async |client, _| {
            for key in 0..10 {
                client.call(&format!("SET key:{key} {key}")).await.unwrap();
            }
        });
        for &(nodes, loses_disk) in restarts {
            cluster.kill_all(nodes);
            nodes.iter().filter(|_| loses_disk).for_each(|id| cluster.lose_disk(*id));
            nodes.iter().for_each(|id| cluster.launch(*id));
            wait_healthy(cluster);
            nodes.iter().for_each(|id| assert!(is_filled(id), "node {id} lacks keys"));
        }
        traffic.stop();
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn status_waits_for_the_refill_of_an_eventual_table_in_memory() {
    check_refills("none", &[(&[2, 3], false), (&[2], true)]);
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn status_waits_for_the_refill_of_a_durable_eventual_table() {
    check_refills("sync", &[(&[2], true), (&[3], true)]);
}
