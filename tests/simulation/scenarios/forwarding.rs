//! Requests that another node executes: their replies, their waits, and their fate on a lost link.

use crate::scripted::{Client, Condition, IN_MEMORY, LinkKind, Rule, Setup, ms, seconds};
use std::time::Duration;

#[track_caller]
fn expect_error(client: &mut Client, code: &str, limit: Duration) {
    let reply = client.reply_within(limit).unwrap_or_else(|| "no reply".into());
    assert!(reply.starts_with(code), "expected {code} within {limit:?}: {reply}");
}

/// With one worker, both requests share a connection.
#[test]
fn read_overtakes_a_slow_write_on_the_same_link() {
    Setup::new().with("threads: 1").detects(Rule::RepliesMatchRequestIds).run(|cluster| {
        let keys = cluster.keys_on(1, "key", 2);
        let (mut writer, mut reader) = (cluster.connect(2), cluster.connect(2));
        assert_eq!(reader.call(&format!("SET {} value", keys[1])), "OK");
        assert_eq!(reader.call(&format!("GET {}", keys[1])), "\"value\"");
        (1..=3).for_each(|id| cluster.impose(id, Condition::HungDisk));
        writer.send(&format!("INCR {}", keys[0]));
        cluster.advance(ms(10));
        reader.send(&format!("GET {}", keys[1]));
        cluster.advance(ms(20));
        (1..=3).for_each(|id| cluster.lift(id, Condition::HungDisk));
        assert_eq!([writer.reply(), reader.reply()], ["1", "\"value\""]);
    });
}

#[test]
fn write_whose_reply_is_lost_is_answered_and_applied_once() {
    Setup::new().detects(Rule::LostRequestsAreAnswered).detects(Rule::LostWritesAreNotResent).run(
        |cluster| {
            let key = cluster.key_on(1, "counter");
            let mut client = cluster.connect(2);
            cluster.stall(1, 2, LinkKind::Data);
            client.send(&format!("INCR {key}"));
            cluster.advance(ms(50));
            cluster.reset(1, 2);
            assert_eq!(client.reply_within(ms(700)).as_deref(), Some("1"));
            assert_eq!(client.call(&format!("GET {key}")), "\"1\"");
        },
    );
}

/// Node 2 has long had no pong, so the requests become final at the first tick after the link is
/// lost. The pause makes that tick due at once, while the Peers are still disconnecting.
#[test]
fn write_is_answered_if_a_suspected_link_breaks_during_a_pause() {
    let setup = Setup::new().with("partitions: 3").class(IN_MEMORY);
    setup.detects(Rule::FinalFollowsDisconnect).run(|cluster| {
        let key = cluster.key_on(1, "counter");
        // The order of node 2's threads varies.
        for _ in 0..6 {
            let mut client = cluster.connect(2);
            cluster.cut_one_way(1, 2);
            client.send(&format!("INCR {key}"));
            cluster.advance(ms(700));
            cluster.pause(2);
            cluster.reset(1, 2);
            cluster.advance(ms(100));
            cluster.resume(2);
            expect_error(&mut client, "-UNKNOWN", ms(100));
            cluster.heal();
            cluster.wait_ready(2);
        }
    });
}

/// Node 1 resumes with the write in its socket. It has the only replica, so no newer term stops it.
#[test]
fn write_does_not_run_after_its_serving_lease() {
    Setup::new().class(IN_MEMORY).detects(Rule::ExpiredRequestsAreRejected).run(|cluster| {
        let key = cluster.key_on(1, "key");
        let mut client = cluster.connect(2);
        cluster.pause(1);
        client.send(&format!("SET {key} late"));
        expect_error(&mut client, "-UNKNOWN", seconds(3));
        cluster.resume(1);
        cluster.advance(ms(100));
        assert_eq!(cluster.call(1, &format!("GET {key}")), "nil");
    });
}

/// The write arrives when its node leads again, and when later pings have renewed the serving
/// lease. Only its epoch shows that the sender has abandoned it.
#[test]
fn delayed_write_does_not_run_after_its_retry() {
    let setup = Setup::new().nodes(4).with("partitions: 4");
    setup.detects(Rule::RevokedRequestsAreRejected).run(|cluster| {
        let key = cluster.key_on(1, "key");
        let partition = cluster.partition_of(&key);
        let has_replica = |id| cluster.replicas(id).iter().any(|one| one["id"] == partition);
        let sender = (2..=4).find(|id| !has_replica(*id)).unwrap();
        let mut client = cluster.connect(sender);
        cluster.stall(sender, 1, LinkKind::Data);
        client.send(&format!("SET {key} late"));
        cluster.pause(1);
        assert_eq!(client.reply_within(seconds(1)).as_deref(), Some("OK"));
        assert_eq!(client.call(&format!("DEL {key}")), "1");

        cluster.resume(1);
        cluster.advance(ms(400));
        cluster.admin(&format!("transfer-leader {partition} 1"));
        assert_eq!(cluster.call(1, &format!("GET {key}")), "nil");
        assert!(!cluster.log(sender).contains("lost node 1"), "the write is still on its way");
        cluster.heal();
        cluster.advance(ms(100));
        assert_eq!(cluster.call(1, &format!("GET {key}")), "nil");
    });
}

#[test]
fn command_waits_five_seconds_for_a_leader() {
    Setup::new().with("partitions: 3").detects(Rule::LeaderWaitsTimeOut).run(|cluster| {
        let key = cluster.key_on(2, "key");
        let mut client = cluster.connect(1);
        cluster.kill_all(&[2, 3]);
        cluster.advance(ms(10));
        client.send(&format!("SET {key} value"));
        assert_eq!(client.reply_within(ms(4_900)), None);
        expect_error(&mut client, "-CLUSTERDOWN", ms(300));
    });
}

#[test]
fn write_runs_when_a_transaction_releases_its_key() {
    Setup::new().detects(Rule::GrantsResumeRequests).run(|cluster| {
        let keys = cluster.keys_everywhere("key");
        let (mut owner, mut waiter) = (cluster.connect(3), cluster.connect(3));
        cluster.pause(2);
        owner.send(&format!("MSET {} 10 {} 10", keys[0], keys[1]));
        cluster.advance(ms(50));
        waiter.send(&format!("INCR {}", keys[0]));
        assert_eq!(waiter.reply_within(ms(100)), None);
        cluster.resume(2);
        assert_eq!(owner.reply(), "OK");
        assert_eq!(waiter.reply_within(ms(100)).as_deref(), Some("11"));
    });
}

/// The second worker numbers its transactions above all those of the first. Its low watermark must
/// not make a participant reject the first worker's prepares.
#[test]
fn workers_of_one_node_take_turns_with_transactions() {
    Setup::new().detects(Rule::WatermarksArePerCoordinator).run(|cluster| {
        let keys = cluster.keys_everywhere("key");
        let mut clients: Vec<Client> = (0..8).map(|_| cluster.connect(1)).collect();
        for round in 0..3 {
            for client in &mut clients {
                let write = format!("MSET {} {round} {} {round}", keys[1], keys[2]);
                assert_eq!(client.call(&write), "OK");
            }
        }
    });
}
