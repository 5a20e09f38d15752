//! One connection between two nodes stalls, and requests arrive after their sender has abandoned
//! them.

use crate::harness::network::Connection;
use crate::harness::{Cluster, TIMEOUT, eventually, partition_of};
use std::time::Duration;

/// The time in which a node sends at least two pings, which renews its serving lease.
const LEASE_RENEWAL: Duration = Duration::from_millis(400);

#[test]
fn a_write_that_arrives_after_its_unknown_reply_is_not_executed() {
    let mut cluster = Cluster::start_networked();
    let key = cluster.key_led_by(2, "late");
    let (mut one, mut three) = (cluster.connect(1), cluster.connect(3));
    cluster.network().stall(1, 2, Connection::Data, true);
    one.send(&["SET", &key, "old"]);
    cluster.pause(2);
    let reply = one.next(TIMEOUT).expect("a reply");
    eventually("the next leader accepts a write", TIMEOUT, || {
        (three.call(&format!("SET {key} new")) == "OK").then_some(())
    });
    cluster.resume(2);

    // Node 1 cannot replicate to node 2, so the leadership returns by way of node 3.
    eventually("node 2 leads again", TIMEOUT, || {
        one.call(&format!("CLUSTER TRANSFER {} 3", partition_of(&key)));
        three.call(&format!("CLUSTER TRANSFER {} 2", partition_of(&key)));
        (cluster.current_leader(&key, 1) == Some(2)).then_some(())
    });
    std::thread::sleep(LEASE_RENEWAL);
    cluster.network().heal();
    // This write follows the stalled one, on the connection and in the partition's log.
    eventually("node 1 reaches node 2", TIMEOUT, || {
        (one.call(&format!("SET {{{key}}}:after x")) == "OK").then_some(())
    });
    assert_eq!(three.call(&format!("GET {key}")), "\"new\"", "the first reply was {reply}");
}

#[test]
fn a_write_that_waits_for_a_lock_is_not_executed_after_its_unknown_reply() {
    let cluster = Cluster::start_networked();
    let key = cluster.key_led_by(2, "locked");
    let [mut script, mut reader, mut admin] = [2; 3].map(|id| cluster.connect(id));
    script.send(&["EVAL", "redis.call('set', KEYS[1], 'x') while true do end", "1", &key]);
    eventually("the script holds the key", TIMEOUT, || {
        reader.send(&["GET", &key]);
        reader.next(Duration::from_millis(300)).is_none().then_some(())
    });
    let mut writer = cluster.connect(1);
    let reply = std::thread::scope(|scope| {
        let reply = scope.spawn(|| writer.call(&format!("SET {key} late")));
        eventually("the write waits for the lock", TIMEOUT, || {
            let waiting = cluster.status(2)?["metrics"]["lock_waiters"].as_u64()?;
            (waiting >= 2 || reply.is_finished()).then_some(())
        });
        cluster.network().reset();
        reply.join().expect("a reply")
    });
    assert!(reply.starts_with('-'), "{reply}");
    admin.call("SCRIPT KILL");
    let value = eventually("the key is free", TIMEOUT, || {
        let value = admin.call(&format!("GETDEL {key}"));
        (!value.starts_with('-')).then_some(value)
    });
    assert_eq!(value, "nil", "the write's reply was {reply}");
}

/// Stalls one direction of one connection between nodes 1 and 2, and never ends the stall.
fn a_stalled_connection_is_replaced(from: u16, to: u16, connection: Connection) {
    let cluster = Cluster::start_networked();
    let keys = [2, 3].map(|id| cluster.key_led_by(id, "stalled"));
    let mut client = cluster.connect(1);
    cluster.network().stall(from, to, connection, true);
    let reply = client.call(&format!("MSET {} 1 {} 1", keys[0], keys[1]));
    assert!(reply == "OK" || reply.starts_with('-'), "no reply: {reply}");
    let name = format!("{connection:?} connection").to_lowercase();
    cluster.wait_log(to, &[&format!("lost node {from}: "), &name, "was silent"]);
    eventually("both keys are writable", TIMEOUT, || client.mset_all(&keys, "2").ok());
    cluster.wait_idle();
}

#[test]
fn a_stalled_data_connection_is_replaced() {
    a_stalled_connection_is_replaced(1, 2, Connection::Data);
}

#[test]
fn a_stalled_control_connection_is_replaced() {
    a_stalled_connection_is_replaced(2, 1, Connection::Control);
}

#[test]
fn a_stalled_snapshot_connection_is_replaced() {
    a_stalled_connection_is_replaced(1, 2, Connection::Snapshot);
}
