//! Nodes that are drained or stopped in order, for maintenance.

use super::membership::{held, wait_healthy};
use super::moves::fill_with_large_values;
use super::traffic::Traffic;
use crate::scripted::{Client, Cluster, Setup, seconds, show};

/// Pauses the writes on node 1, and sends `requests`, of which the last must be a write. Returns
/// the client that waits for them, and another client of that node.
pub fn pause_with(cluster: &Cluster, requests: &[&str]) -> (Client, Client) {
    let (mut paused, mut other) = (cluster.connect(1), cluster.connect(1));
    paused.send_all(&[&["CLIENT PAUSE 600000 WRITE"], requests].concat());
    assert_eq!(paused.reply(), "OK");
    cluster.wait_for("the write is paused", seconds(1), || {
        other.call("INFO clients").contains("blocked_clients:1").then_some(())
    });
    (paused, other)
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn drain_moves_leaders_and_clients_but_protects_the_quorum() {
    Setup::new().run(|cluster| {
        let mut client = cluster.connect(1);
        assert_eq!(client.call("PING"), "PONG");
        // Node 1 must also give up a partition that it leads only on request.
        let partition = cluster.partition_of(&cluster.key_on(2, "key"));
        cluster.admin(&format!("transfer-leader {partition} 1"));
        cluster.admin("drain 1");
        assert!(cluster.replicas(1).iter().all(|one| one["role"] == "follower"));
        assert_eq!(cluster.status(1).unwrap()["health"], "drained");
        assert_eq!(held(cluster, 1).len(), 60);
        assert_eq!(cluster.http(1, "/readyz").unwrap().0, 503);
        assert_eq!(client.reply(), "(disconnected)");

        let reason = "stopping node 2 would leave 1 of the 3 replicas of partition 0";
        cluster.admin_fails("drain 2", reason);
        let reason = "needs 3 nodes, but only 2 would be available: add or replace";
        cluster.admin_fails("decommission 2", reason);

        cluster.admin("undrain 1");
        cluster.admin("moves wait");
        let status = cluster.status(1).unwrap();
        assert_eq!(status["nodes"][0]["partitions_led"].as_array().unwrap().len(), 20);
        assert_eq!(cluster.http(1, "/readyz").unwrap().0, 200);
    });
}

#[test]
fn drain_answers_a_paused_client_when_the_pause_ends() {
    Setup::new().with("partitions: 3").run(|cluster| {
        let (mut paused, mut idle) = pause_with(cluster, &["INCR n"]);
        cluster.admin("drain 1");
        assert_eq!(idle.reply(), "(disconnected)");
        assert_eq!(cluster.call(2, "EXISTS n"), "0");
        assert!(cluster.call(1, "INFO clients").contains("blocked_clients:1"));
        assert_eq!(cluster.call(1, "CLIENT UNPAUSE"), "OK");
        assert_eq!([paused.reply(), paused.reply()], ["1", "(disconnected)"]);
        cluster.admin("undrain 1");
    });
}

#[test]
fn drain_is_refused_while_another_replica_is_being_rebuilt() {
    Setup::new().with("partitions: 3").with("moves: { rate: 64KiB }").run(|cluster| {
        fill_with_large_values(cluster);
        cluster.lose_disk(3);
        cluster.launch(3);
        cluster.wait_for_log(3, &["receiving partition"]);
        cluster.admin_fails("drain 2", "still being rebuilt on node 3");
        cluster.admin("moves rate 64MiB");
    });
}

#[test]
fn graceful_restarts_cause_no_errors_in_an_eventual_table() {
    let tables = "tables: [{ index: 1, mode: eventual, replicas: 2 }]";
    Setup::new().with("partitions: 3").with(tables).run(|cluster| {
        let traffic = Traffic::new(cluster);
        // The client rarely pauses, so that writes are in flight when a node stops.
        traffic.repeat(1, 1, async |client, _| {
            for _ in 0..10 {
                (0..10).for_each(|key| client.queue(&["SET", &format!("key:{key}"), "1"]));
                for _ in 0..10 {
                    assert_eq!(show(&client.reply().await.unwrap()), "OK");
                }
            }
        });
        for id in [2, 3, 2] {
            wait_healthy(cluster);
            cluster.stop(id);
            cluster.launch(id);
        }
        traffic.stop();
    });
}
