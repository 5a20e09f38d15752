//! One connection between two nodes stalls, and requests arrive after their sender has abandoned
//! them.

use crate::scripted::{Condition, FAILOVER, LinkKind, Setup, is_failover_error, ms, mset, seconds};
use std::time::Duration;

#[test]
fn write_that_arrives_after_its_retry_is_not_executed() {
    Setup::new().run(|cluster| {
        let key = cluster.key_on(2, "late");
        let (mut one, mut three) = (cluster.connect(1), cluster.connect(3));
        cluster.stall(1, 2, LinkKind::Data);
        one.send(&format!("SET {key} old"));
        cluster.pause(2);
        assert_eq!(one.reply(), "OK");
        assert_eq!(three.call(&format!("SET {key} new")), "OK");
        cluster.resume(2);

        // Node 1 cannot replicate to node 2, so the leadership returns by way of node 3.
        let partition = cluster.partition_of(&key);
        cluster.wait_for("node 2 leads again", seconds(3), || {
            one.call(&format!("CLUSTER TRANSFER {partition} 3"));
            three.call(&format!("CLUSTER TRANSFER {partition} 2"));
            cluster.leader_of(&key, 1).filter(|leader| *leader == 2)
        });
        // Two pings renew the serving lease.
        cluster.advance(ms(400));
        assert!(!cluster.log(2).contains("lost node 1"), "the stalled write was discarded");
        cluster.heal();
        // This write follows the stalled one, on the connection and in the partition's log.
        let (deadline, after) = (cluster.now() + FAILOVER, format!("SET {{{key}}}:after x"));
        assert_eq!(cluster.retry_until(deadline, &mut one, &after), "OK");
        assert_eq!(three.call(&format!("GET {key}")), "\"new\"");
    });
}

#[test]
fn write_that_waits_for_a_lock_runs_only_as_its_retry() {
    Setup::new().nodes(5).with("partitions: 5").run(|cluster| {
        // The transaction holds its lock on node 1 while the replicas of its other key, on nodes 3
        // to 5, cannot log a vote.
        let keys = [1, 3].map(|id| cluster.key_on(id, "locked"));
        let (mut holder, mut writer) = (cluster.connect(1), cluster.connect(2));
        [4, 5].into_iter().for_each(|id| cluster.impose(id, Condition::HungDisk));
        holder.send(&mset(&keys, "held"));
        cluster.advance(ms(50));
        writer.send(&format!("APPEND {} +late", keys[0]));
        cluster.advance(ms(50));
        assert_eq!(cluster.metric(1, "lock_waiters"), 1);

        cluster.reset(1, 2);
        cluster.advance(ms(700));
        [4, 5].into_iter().for_each(|id| cluster.lift(id, Condition::HungDisk));
        assert_eq!([holder.reply(), writer.reply()], ["OK", "9"]);
        cluster.wait_idle();
        assert_eq!(cluster.call(1, &format!("GET {}", keys[0])), "\"held+late\"");
    });
}

/// Stalls one direction of one connection between nodes 1 and 2 for good, and asserts that the
/// nodes replace it in time. TCP gets 2.8 s to recover on a new link, but a link that has been
/// healthy for 10 s is closed as soon as its peer is suspected.
fn assert_replaced(from: u16, to: u16, kind: LinkKind, limit_when_healthy: Duration) {
    Setup::new().with("partitions: 3").run(|cluster| {
        let keys = [2, 3].map(|id| cluster.key_on(id, "stalled"));
        let mut client = cluster.connect(1);
        let (lost, name) = (format!("lost node {from}: "), format!("{kind:?} connection"));
        let losses = || {
            let words = [&lost, &name.to_lowercase(), "was silent"];
            let is_loss = |line: &&str| words.iter().all(|word| line.contains(word));
            cluster.log(to).lines().filter(is_loss).count()
        };
        for (age, limit) in [(ms(0), seconds(3)), (seconds(11), limit_when_healthy)] {
            cluster.advance(age);
            cluster.stall(from, to, kind);
            let (deadline, before) = (cluster.now() + limit, losses());
            client.send(&mset(&keys, "1"));
            cluster.step_until("the link is closed", || losses() > before);
            let reply = client.reply();
            assert!(reply == "OK" || is_failover_error(&reply), "{reply}");
            assert_eq!(cluster.retry_until(deadline, &mut client, &mset(&keys, "2")), "OK");
            cluster.wait_idle();
        }
    });
}

#[test]
fn stalled_data_connection_is_replaced() {
    assert_replaced(1, 2, LinkKind::Data, FAILOVER);
}

#[test]
fn stalled_control_connection_is_replaced() {
    assert_replaced(2, 1, LinkKind::Control, FAILOVER);
}

/// This stall delays no command and leads to no suspicion, so it always lasts 2.8 s.
#[test]
fn stalled_snapshot_connection_is_replaced() {
    assert_replaced(1, 2, LinkKind::Snapshot, seconds(3));
}
