//! Splits and merges in a healthy cluster: when they happen, and what clients see meanwhile.

use crate::client::{elements, text};
use crate::connection::Connection;
use crate::plan::{CLIENT_PORT, CLUSTER_PORT, SENTINEL_PORT};
use crate::scripted::{Cluster, Rule, Setup, TIMEOUT, mget, ms, mset, seconds};
use quorate_base::ids::PartitionId;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;

/// Keys in the lower and in the upper half of the slots.
pub(super) const LOW: &str = "b";
pub(super) const HIGH: &str = "a";

/// Returns the partitions of table 0 according to node 1, in order of slot.
pub(super) fn partitions(cluster: &Cluster) -> Vec<PartitionId> {
    cluster.map(1).schema.ids_of(0).collect()
}

/// Waits until a node knows of no split or merge.
#[track_caller]
pub(super) fn settle(cluster: &Cluster, node: u16) {
    cluster.wait_for("all splits and merges end", TIMEOUT, || {
        cluster.map(node).repartitions.is_empty().then_some(())
    });
}

/// Splits the first partition of table 0.
pub(super) fn split(cluster: &Cluster) {
    cluster.admin(&format!("partitions split {}", partitions(cluster)[0]));
    settle(cluster, 1);
}

/// Merges all partitions of table 0.
pub(super) fn merge(cluster: &Cluster) {
    let ids: Vec<String> = partitions(cluster).iter().map(ToString::to_string).collect();
    cluster.admin(&format!("partitions merge {}", ids.join(" ")));
    settle(cluster, 1);
}

/// Writes `count` keys with values of `bytes` bytes, and returns them.
pub(super) fn fill(cluster: &Cluster, count: usize, bytes: usize) -> Vec<String> {
    let keys: Vec<String> = (0..count).map(|number| format!("key:{number}")).collect();
    let writes: Vec<String> =
        keys.iter().map(|key| format!("SET {key} {}", "v".repeat(bytes))).collect();
    assert!(cluster.connect(1).values(&writes).iter().all(|reply| !reply.is_error()));
    keys
}

/// Sends `rate` numbered commands per second to a node until the result is set. None of them may
/// fail.
fn start_traffic(
    cluster: &Cluster,
    node: u16,
    rate: usize,
    command: fn(usize) -> String,
) -> Rc<Cell<bool>> {
    let is_stopped = Rc::new(Cell::new(false));
    let stop = is_stopped.clone();
    cluster.spawn(async move {
        let mut connection = Connection::open(node, CLIENT_PORT).await.unwrap();
        for first in (0..).step_by(rate / 10).take_while(|_| !is_stopped.get()) {
            let lines = (first..first + rate / 10).map(command);
            lines.clone().for_each(|line| connection.queue(&line.split(' ').collect::<Vec<_>>()));
            for line in lines {
                let reply = connection.reply().await.unwrap();
                assert!(!reply.is_error(), "{line}: {reply:?}");
            }
            tokio::time::sleep(ms(100)).await;
        }
    });
    stop
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn clients_get_no_error_during_splits_and_merges() {
    Setup::elastic().nodes(4).detects(Rule::SealedPartitionsReject).run(|cluster| {
        let keys: Vec<String> = (0..6).map(|number| format!("pair:{number}")).collect();
        let (writers, load) = (cluster.start_writers(&[1, 2, 4]), cluster.start_load(&keys, &keys));
        for change in [split, split, merge, split, merge] {
            change(cluster);
            writers.wait_for_acks(20);
        }
        assert_eq!([load.finish(), writers.audit()].concat(), [""; 0]);
        // Only the catalog's partition remains beside the last child.
        cluster.wait_for("the parents are deleted", TIMEOUT, || {
            (cluster.map(1).placement.partitions().count() == 2).then_some(())
        });
        cluster.advance(seconds(2));
        assert!(cluster.files(1, ".snapshot").len() <= 2, "{:?}", cluster.files(1, ".snapshot"));
    });
}

#[test]
fn blocked_clients_expiry_tracking_and_scripts_outlast_a_split_and_a_merge() {
    Setup::elastic().run(|cluster| {
        for change in [split, merge] {
            let [mut waiter, mut cache, mut watcher, mut client] =
                [2, 3, 3, 1].map(|id| cluster.connect(id));
            waiter.send(&format!("BLPOP {LOW} {HIGH} 0"));
            cache.pipeline(&["HELLO 3", "CLIENT TRACKING ON", "GET cached"]);
            assert_eq!(watcher.call("WATCH cached"), "OK");
            assert_eq!(client.call("SET brief v PX 4000"), "OK");
            let sha = text(&client.query(&[
                "SCRIPT",
                "LOAD",
                "return redis.call('rpush', KEYS[2], 'job')",
            ]));
            change(cluster);
            assert_eq!(client.call(&format!("EVALSHA {sha} 2 {LOW} {HIGH}")), "1");
            assert_eq!(waiter.reply(), format!(r#"["{HIGH}" "job"]"#));
            assert_eq!(client.call("SET cached v"), "OK");
            assert!(cache.reply().contains("invalidate"));
            assert_eq!(watcher.exec(&["DEL cached"]), "nil");
            assert_eq!(client.call("DBSIZE"), "2");
            cluster.advance(seconds(5));
            assert_eq!(client.call("DBSIZE"), "1");
        }
    });
}

#[test]
fn scan_returns_every_key_across_splits_and_merges() {
    Setup::elastic().run(|cluster| {
        let (keys, mut found, mut cursor) =
            (fill(cluster, 3_000, 1), BTreeSet::new(), "0".to_owned());
        let mut changes = [split, split, merge, split, merge, split].into_iter();
        while found.is_empty() || cursor != "0" {
            let reply = cluster.connect(2).query(&["SCAN", &cursor, "COUNT", "300"]);
            cursor = text(&elements(&reply)[0]);
            found.extend(elements(&elements(&reply)[1]).iter().map(text));
            changes.next().into_iter().for_each(|change| change(cluster));
        }
        assert_eq!((found, changes.len()), (keys.into_iter().collect(), 0));
    });
}

#[test]
fn cluster_clients_are_redirected_to_the_leaders_of_the_children() {
    Setup::elastic().run(|cluster| {
        split(cluster);
        cluster.advance(seconds(1));
        for (id, (node, key)) in partitions(cluster).into_iter().zip([(2, LOW), (3, HIGH)]) {
            cluster.admin(&format!("transfer-leader {id} {node}"));
            cluster.advance(seconds(1));
            let read =
                |id| cluster.try_connect(id, CLUSTER_PORT).unwrap().call(&format!("GET {key}"));
            assert!(read(1).ends_with(&format!("node{node}:{CLUSTER_PORT}")));
            assert_eq!(read(node), "nil");
        }
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn apply_changes_a_fixed_count_online() {
    Setup::elastic().nodes(5).run(|cluster| {
        let (keys, writers) = (fill(cluster, 200, 1), cluster.start_writers(&[5]));
        for count in [5, 3, 1] {
            cluster.set_yaml(&cluster.yaml_of(&cluster.ids(), &format!("partitions: {count}")));
            cluster.admin("apply");
            cluster.admin("moves wait");
            assert_eq!(partitions(cluster).len(), count);
        }
        assert_eq!(writers.audit(), [""; 0]);
        cluster.admin_fails(
            &format!("partitions split {}", partitions(cluster)[0]),
            "fixes the count at 1",
        );
        cluster.cut_power(&cluster.ids());
        cluster.start_all();
        assert!(!cluster.call(4, &mget(&keys)).contains("nil"));
        assert!(cluster.admin("apply").contains("the cluster matches the file"));
    });
}

#[test]
fn invalid_requests_change_nothing() {
    Setup::elastic()
        .with("tables: [{ index: 1, mode: eventual, placement: e, partitions: 2 }]")
        .run(|cluster| {
            cluster.admin_fails("partitions split 99", "has no slots");
            cluster.admin_fails("partitions split 1", "only strong, durable tables");
            cluster.admin_fails("partitions split 0 --at 0", "does not divide");
            cluster.admin_fails("partitions split 0 --at 16384", "does not divide");
            cluster.admin_fails("partitions merge 0 0", "adjacent");
            assert_eq!(cluster.map(1).decisions, []);
        });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn import_splits_a_table_and_transactions_merge_it_again() {
    Setup::elastic().with("splits: { cpu_percent: 6, merge_after: 10s }").run(|cluster| {
        cluster.admin("partitions pause");
        let import = start_traffic(cluster, 1, 5_000, |number| format!("GET key:{number}"));
        cluster.advance(seconds(25));
        assert_eq!(partitions(cluster).len(), 1);
        cluster.admin("partitions resume");
        cluster.wait_for_log(
            1,
            &["Started the split of partition 0", "a split would share that work"],
        );
        import.set(true);
        settle(cluster, 1);
        let queue = start_traffic(cluster, 1, 100, |_| mset(&[LOW.into(), HIGH.into()], "v"));
        cluster.wait_for("the table merges", TIMEOUT, || {
            (partitions(cluster).len() == 1).then_some(())
        });
        assert!(cluster.admin("partitions").contains("of the requests span partitions"));
        queue.set(true);
    });
}

/// If a slowdown looked like a lack of load, merges would slow the cluster down further.
#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn lull_merges_nothing() {
    Setup::elastic().with("splits: { merge_after: 1s }").run(|cluster| {
        split(cluster);
        cluster.advance(seconds(60));
        assert_eq!(partitions(cluster).len(), 2);
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn large_table_spreads_over_new_nodes_while_a_placement_stays_whole() {
    let settings = "splits: { spread_above: 1MiB }\ntables: [{ index: 1, placement: queue }]";
    Setup::elastic().with(settings).run(|cluster| {
        let keys = fill(cluster, 10_000, 300);
        assert_eq!(cluster.connect_to_table(1, 1).call("RPUSH jobs one"), "1");
        cluster.advance(seconds(15));
        assert_eq!(partitions(cluster).len(), 1, "every node already has all keys");
        (4..=9).for_each(|_| _ = cluster.join(1));
        cluster.wait_for("the table splits", TIMEOUT, || {
            (partitions(cluster).len() > 1).then_some(())
        });
        let held =
            |id| cluster.replicas(id).iter().flat_map(|one| one["items"].as_u64()).sum::<u64>();
        let mean = keys.len() as u64 * 3 / 9;
        cluster.wait_for("each node is within 10% of the mean", 4 * TIMEOUT, || {
            (1..=9).all(|id| held(id).abs_diff(mean) <= mean / 10).then_some(())
        });
        assert_eq!(cluster.map(1).schema.ids_of(1).len(), 1);
        assert_eq!(cluster.call(9, "DBSIZE"), "10000");
        assert!(cluster.call(9, "SWAPDB 0 1").starts_with("-ERR"));
        assert_eq!(cluster.call(9, "SWAPDB 0 2"), "OK");
    });
}

#[test]
fn leader_follows_its_clients_and_sentinel_follows_the_leader() {
    Setup::elastic().run(|cluster| {
        let masters = || {
            [1, 2, 3].map(|id| {
                cluster
                    .try_connect(id, SENTINEL_PORT)
                    .unwrap()
                    .call("SENTINEL get-master-addr-by-name mymaster")
            })
        };
        cluster.advance(seconds(2));
        assert!(masters().iter().all(|master| master.contains("node1")));
        let traffic = start_traffic(cluster, 3, 100, |_| "INCR count".into());
        cluster.advance(seconds(8));
        assert_eq!(cluster.leader_of("count", 1), Some(1), "a burst moves nothing");
        cluster.wait_for("node 3 leads", TIMEOUT, || {
            cluster.leader_of("count", 1).filter(|id| *id == 3)
        });
        traffic.set(true);
        cluster.advance(seconds(3));
        assert!(masters().iter().all(|master| master.contains("node3")));
    });
}

#[test]
fn unequal_partitions_share_a_cache_by_their_writes() {
    Setup::elastic().with("tables: [{ index: 0, eviction: allkeys-lru, memory: 1MiB }]").run(
        |cluster| {
            cluster.admin("partitions split 0 --at 2048");
            cluster.advance(seconds(2));
            let writes: Vec<_> = (0..10_000).map(|key| format!("SETRANGE {key} 500 v")).collect();
            for some in writes.chunks(100) {
                cluster.connect(1).pipeline(some);
                cluster.advance(ms(100));
            }
            cluster.advance(seconds(2));
            let [small, large] =
                [1, 2].map(|at| cluster.replicas(1)[at]["items"].as_u64().unwrap());
            assert!(large > 4 * small && small + large < 3_000, "{small} and {large} keys");
        },
    );
}

#[test]
fn merge_needs_disk_space_for_all_its_parents() {
    Setup::elastic().run(|cluster| {
        split(cluster);
        fill(cluster, 200, 10_000);
        cluster.set_free_space(3, 3 << 20);
        cluster.advance(seconds(2));
        cluster.admin_fails("partitions merge 1 2", "MiB of free disk space");
        cluster.set_free_space(3, 1 << 30);
        cluster.advance(seconds(2));
        merge(cluster);
    });
}

/// A seal between the client's turn and its pop makes it join the queue again.
#[test]
fn blocking_pop_reports_a_wrong_type_during_a_split() {
    Setup::elastic().run(|cluster| {
        cluster.call(1, "SET k v");
        let mut clients = [2, 3, 2, 3].map(|id| cluster.connect(id));
        for change in [split, merge, split, merge] {
            clients.iter_mut().for_each(|client| client.send_all(&["BLPOP k 1"; 200]));
            change(cluster);
            for client in &mut clients {
                (0..200).for_each(|_| assert!(client.reply().starts_with("-WRONGTYPE")));
            }
        }
    });
}
