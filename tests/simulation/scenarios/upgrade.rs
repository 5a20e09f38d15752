//! Rolling upgrades and rollbacks. One build plays both releases, which differ only in the newest
//! cluster version that they support.

use super::membership::{few_partitions, map, wait_balanced, wait_healthy};
use super::traffic::{Traffic, assert_filled, fill};
use crate::scripted::{Cluster, TIMEOUT};
use quorate_cluster::version::NEWEST;

/// The newest versions of the release with which the cluster forms, and of the next release.
const OLD: u32 = NEWEST;
const NEW: u32 = NEWEST + 1;

const EVENTUAL_TABLE: &str = "tables: [{ index: 1, mode: eventual, write: 2, read: 2 }]";

/// Runs a story on three nodes of the old release, with keys in a strong and an eventual table.
fn on_old_release(story: impl FnOnce(&Cluster) + Send) {
    few_partitions().with(EVENTUAL_TABLE).unstarted().run(|cluster| {
        (1..=3).for_each(|id| cluster.machine(id).set_release(OLD));
        cluster.start_all();
        (0..=1).for_each(|table| fill(cluster, 1, table));
        wait_healthy(cluster);
        story(cluster);
    });
}

/// Stops a node in order, and starts it with another release.
fn restart(cluster: &Cluster, id: u16, release: u32) {
    cluster.stop(id);
    cluster.machine(id).set_release(release);
    cluster.launch(id);
}

/// Maintains a node while a client of the next node works without errors.
fn under_load(cluster: &Cluster, id: u16, maintain: impl FnOnce()) {
    let traffic = Traffic::new(cluster);
    traffic.add_mixed(id % 3 + 1, 0);
    maintain();
    wait_healthy(cluster);
    traffic.stop();
    // This write and its tombstone are in the log that the other release replays next.
    let mut client = cluster.connect_to_table(id, 1);
    assert_eq!([client.call("SET deleted 1"), client.call("DEL deleted")], ["OK", "1"]);
}

#[track_caller]
fn assert_intact(cluster: &Cluster, version: u32) {
    for id in cluster.ids() {
        assert_eq!(map(cluster, id)["version"], version);
        (0..=1).for_each(|table| assert_filled(cluster, id, table));
        assert_eq!(cluster.connect_to_table(id, 1).call("GET deleted"), "nil");
    }
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn drained_nodes_upgrade_one_by_one_without_errors() {
    on_old_release(|cluster| {
        for id in 1..=3 {
            under_load(cluster, id, || {
                cluster.admin(&format!("drain {id}"));
                restart(cluster, id, NEW);
                cluster.wait_for("the node is back, and still drained", TIMEOUT, || {
                    (cluster.status(id)?["health"] == "drained").then_some(())
                });
                cluster.admin(&format!("undrain {id}"));
            });
        }
        let status = cluster.admin("upgrade status");
        assert!(status.contains(&format!("The active version is {OLD}.")));
        assert!(status.contains(&format!("All nodes support version {NEW}")));

        let writers = cluster.start_writers(&[1, 2, 3]);
        writers.wait_for_acks(10);
        cluster.admin("upgrade finalize");
        writers.wait_for_acks(30);
        assert_eq!(writers.audit(), [""; 0]);
        assert_intact(cluster, NEW);
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn nodes_roll_back_until_the_upgrade_is_finalized() {
    on_old_release(|cluster| {
        (1..=3).for_each(|id| under_load(cluster, id, || restart(cluster, id, NEW)));
        cluster.admin("snapshot");
        (1..=3).for_each(|id| under_load(cluster, id, || restart(cluster, id, OLD)));
        assert!(cluster.admin("upgrade finalize").contains("no node supports a newer one"));
        assert_intact(cluster, OLD);
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn finalize_is_refused_while_a_node_is_old() {
    on_old_release(|cluster| {
        (1..=2).for_each(|id| under_load(cluster, id, || restart(cluster, id, NEW)));
        assert!(cluster.admin("status").contains("waits for node 3"));
        // A node of the new release can join through an old one.
        cluster.machine(4).set_release(NEW);
        cluster.launch_joining(4, 3);
        cluster.wait_ready(4);
        cluster.admin("moves wait");
        cluster.admin_fails("upgrade finalize", "node 3 does not support");
        assert_intact(cluster, OLD);

        under_load(cluster, 3, || restart(cluster, 3, NEW));
        cluster.admin("upgrade finalize");
        wait_balanced(cluster, &[1, 2, 3, 4], 3 + 3);
        assert_intact(cluster, NEW);
    });
}

/// Runs a story on a cluster that has finalized its upgrade.
fn after_finalizing(story: impl FnOnce(&Cluster) + Send) {
    on_old_release(|cluster| {
        for id in 1..=3 {
            restart(cluster, id, NEW);
            wait_healthy(cluster);
        }
        cluster.admin("upgrade finalize");
        story(cluster);
    });
}

#[test]
fn old_release_refuses_the_data_of_a_finalized_upgrade() {
    after_finalizing(|cluster| {
        restart(cluster, 1, OLD);
        assert!(cluster.wait_for_exit(1).contains("has been finalized"));
        cluster.machine(1).set_release(NEW);
        cluster.start(1);
        assert_intact(cluster, NEW);
    });
}

#[test]
fn finalized_cluster_refuses_an_old_release_with_an_empty_disk() {
    after_finalizing(|cluster| {
        cluster.lose_disk(1);
        cluster.machine(1).set_release(OLD);
        cluster.launch(1);
        cluster.wait_for_log(1, &[&format!("uses protocol version {NEW}")]);
        assert_eq!(cluster.status(1).unwrap()["formed"], false);
        restart(cluster, 1, NEW);
        wait_healthy(cluster);
        assert_intact(cluster, NEW);
    });
}

#[test]
fn search_waits_for_the_upgrade_to_be_finalized() {
    few_partitions().unstarted().run(|cluster| {
        (1..=3)
            .for_each(|id| cluster.machine(id).set_release(quorate_cluster::version::SEARCH - 1));
        cluster.start_all();
        for id in 1..=3 {
            restart(cluster, id, NEWEST);
            wait_healthy(cluster);
        }
        let create = "FT.CREATE books SCHEMA year NUMERIC";
        for reply in [cluster.call(1, create), cluster.connect(2).exec(&[create])] {
            assert!(reply.contains("admin upgrade finalize"), "{reply}");
        }
        cluster.admin("upgrade finalize");
        cluster.wait_for("the index is created", TIMEOUT, || {
            (cluster.call(1, create) == "OK").then_some(())
        });
    });
}
