//! How a new cluster forms, and which nodes it rejects.

use super::membership::wait_healthy;
use crate::plan::CLIENT_PORT;
use crate::scripted::{Cluster, Condition, Point, Setup, TIMEOUT, ms, seconds};
use serde_json::{Value as Json, json};

/// Waits until `/health` names the nodes for which a node waits. The node must not serve meanwhile.
#[track_caller]
fn wait_until_waiting_for(cluster: &Cluster, id: u16, missing: &[u16]) {
    cluster.wait_for("the node names the missing nodes", TIMEOUT, || {
        let (code, body) = cluster.http(id, "/health")?;
        assert_eq!(code, 503, "{body}");
        let body: Json = serde_json::from_str(&body).unwrap();
        (body["waiting_for"] == json!(missing)).then_some(())
    });
}

#[track_caller]
fn assert_forms_within_a_second(cluster: &Cluster) {
    cluster.wait_for("all nodes are ready", seconds(1), || {
        let is_ready = |id| cluster.http(id, "/health").is_some_and(|(code, _)| code == 200);
        cluster.ids().into_iter().all(is_ready).then_some(())
    });
    for id in cluster.ids() {
        assert_eq!(cluster.call(id, "MSET a 1 b 2 c 3"), "OK");
    }
}

#[test]
fn no_node_serves_until_all_nodes_have_joined() {
    Setup::new().unstarted().run(|cluster| {
        cluster.launch(1);
        wait_until_waiting_for(cluster, 1, &[2, 3]);
        let mut early = cluster.try_connect(1, CLIENT_PORT).unwrap();
        assert_eq!(early.call("GET x"), "-LOADING waiting for nodes 2, 3");
        cluster.wait_for_log(1, &["waiting for nodes 2, 3"]);

        cluster.launch(2);
        [1, 2].into_iter().for_each(|id| wait_until_waiting_for(cluster, id, &[3]));
        assert!(early.call("MSET a 1 b 2 c 3").starts_with("-LOADING waiting for node"));

        cluster.launch(3);
        assert_forms_within_a_second(cluster);
        assert_eq!(cluster.call(1, "GET b"), "\"2\"");
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn cluster_forms_promptly_after_the_last_node_starts() {
    for order in [[3, 2, 1], [2, 3, 1], [1, 3, 2]] {
        Setup::new().unstarted().run(|cluster| {
            for id in order {
                cluster.advance(ms(300));
                cluster.launch(id);
            }
            assert_forms_within_a_second(cluster);
        });
    }
}

#[test]
fn single_node_cluster_forms_immediately() {
    Setup::new().nodes(1).unstarted().run(|cluster| {
        cluster.launch(1);
        assert_forms_within_a_second(cluster);
        assert_eq!(cluster.call(1, "MGET a b c"), r#"["1" "2" "3"]"#);
    });
}

/// The power fails before the nodes with slow disks have recorded that the cluster is formed. They
/// have announced readiness but have made no promises as replicas, so they keep their replicas.
#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn power_failure_during_formation_is_not_treated_as_disk_loss() {
    for (fast, slow, is_recorded) in [(1, &[2, 3][..], true), (2, &[1], true), (1, &[2, 3], false)]
    {
        Setup::new().with("partitions: 6").unstarted().run(|cluster| {
            slow.iter().for_each(|id| cluster.impose(*id, Condition::SlowDisk));
            (1..=3).for_each(|id| cluster.launch(id));
            let disk = cluster.disk(fast);
            let path = format!("/data/node-{fast}/identity");
            let mut identities = Vec::new();
            cluster.step_until("the first node serves", || {
                identities.push(disk.bytes_of(path.as_ref()));
                identities.dedup();
                cluster.machine(fast).is_serving()
            });
            cluster.cut_power(&[1, 2, 3]);
            if !is_recorded {
                // The power failed slightly earlier, when no node had recorded the formation.
                disk.put(path.as_ref(), identities[identities.len() - 2].as_ref().unwrap());
            }

            slow.iter().for_each(|id| cluster.lift(*id, Condition::SlowDisk));
            cluster.start_all();
            for id in 1..=3 {
                assert_eq!(cluster.call(id, "MSET a 1 b 2 c 3"), "OK");
                assert!(!cluster.log(id).contains("rejoining"), "node {id} rejoins");
            }
        });
    }
}

/// Starts node 3 with `setting` replaced by `other`, and checks that both sides log `words`.
fn assert_mismatched_node_is_rejected(setting: &str, other: &str, words: &[&str]) {
    Setup::new().with("partitions: 12").unstarted().run(|cluster| {
        cluster.set_yaml_of(3, &cluster.yaml().replace(setting, other));
        (1..=3).for_each(|id| cluster.launch(id));
        cluster.wait_for_log(1, words);
        cluster.wait_for_log(3, words);
        [1, 2].into_iter().for_each(|id| wait_until_waiting_for(cluster, id, &[3]));

        // With the right configuration, node 3 is admitted without a restart of the other nodes.
        cluster.kill(3);
        cluster.lose_disk(3);
        cluster.set_yaml_of(3, &cluster.yaml());
        cluster.start_all();
        assert_eq!(cluster.call(1, "MSET a 1 b 2 c 3"), "OK");
    });
}

#[test]
fn node_of_another_cluster_is_rejected_and_both_sides_log_why() {
    assert_mismatched_node_is_rejected("scenario", "someone-elses", &["refuse", "someone-elses"]);
}

#[test]
fn partition_count_mismatch_is_rejected_and_both_sides_log_why() {
    let words = ["refuse", "cluster.yaml differs in partitions", "'24' on node 3", "'12' on node"];
    assert_mismatched_node_is_rejected("partitions: 12", "partitions: 24", &words);
}

/// A replica of an eventual table is refilled once it has completed a round with each other
/// replica. It must recognise the rounds of a node that has restarted before it stored its first
/// cluster map.
#[test]
fn eventual_replica_is_refilled_by_a_node_that_crashed_during_formation() {
    for point in [Point::FormPending, Point::FormPersisted] {
        let tables = "tables: [{ index: 1, mode: eventual, durability: interval }]";
        Setup::new().with("partitions: 2").with(tables).unstarted().run(|cluster| {
            cluster.kill_at(1, point, 0);
            (1..=3).for_each(|id| cluster.launch(id));
            cluster.wait_stopped(1);
            cluster.start_all();
            assert_eq!(cluster.connect_to_table(1, 1).call("SET a 1"), "OK");
            cluster.cut_power(&[2]);
            cluster.start(2);
            wait_healthy(cluster);
        });
    }
}
