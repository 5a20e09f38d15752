//! Commands that wait for a locked key: their timestamps, and clients that leave meanwhile.

use super::blocking::{block, blocked};
use crate::scripted::{Client, Cluster, IN_MEMORY, Setup, ms};

fn setup() -> Setup {
    Setup::new().nodes(4).with("partitions: 4").with("limits: { lock_wait: 60s }")
}

/// Starts a transaction that locks a missing key, and then waits for node 4, which is paused.
#[track_caller]
fn lock(cluster: &Cluster, key: &str) -> Client {
    let (mut holder, other) = (cluster.connect(3), cluster.key_on(4, "other"));
    cluster.pause(4);
    holder.send_all(&["MULTI", &format!("DEL {key}"), &format!("SET {other} 1"), "EXEC"]);
    assert_eq!([(); 3].map(|()| holder.reply()), ["OK", "QUEUED", "QUEUED"]);
    assert_eq!(holder.reply_within(ms(30)), None);
    holder
}

/// Checks that a client waits for 300 ms, which is too short for a failover. Then releases the
/// lock, and returns the client's reply.
#[track_caller]
fn reply_after_release(cluster: &Cluster, client: &mut Client) -> String {
    assert_eq!(client.reply_within(ms(300)), None);
    cluster.resume(4);
    client.reply()
}

#[test]
fn ttls_count_from_one_timestamp_after_a_part_waited() {
    // An older transaction could abort a holder without a log. On one thread, the later is younger.
    for setup in [setup(), setup().class(IN_MEMORY).with("threads: 1")] {
        setup.run(|cluster| {
            let (a, b) = (cluster.key_on(1, "a"), cluster.key_on(2, "b"));
            let (_holder, mut client) = (lock(cluster, &b), cluster.connect(3));
            client.pipeline(&["MULTI", &format!("SET {a} 1 EX 600"), &format!("SET {b} 1 EX 600")]);
            client.send("EXEC");
            assert_eq!(reply_after_release(cluster, &mut client), "[OK OK]");

            let [one, other] = [&a, &b].map(|key| client.call(&format!("PEXPIRETIME {key}")));
            assert_eq!(one.parse::<u64>().unwrap().to_string(), other);
            let ttls = client.exec(&[&a, &b].map(|key| format!("PTTL {key}")));
            let (one, other) = ttls.trim_matches(['[', ']']).split_once(' ').unwrap();
            assert_eq!(one, other);
        });
    }
}

#[test]
fn keys_that_expire_while_a_part_waits_are_expired_for_all_parts() {
    setup().run(|cluster| {
        let (a, b) = (cluster.key_on(1, "a"), cluster.key_on(2, "b"));
        // This key shares the partition of `b`, so only the part that contains `b` waits.
        let held = format!("{{{b}}}held");
        let mut client = cluster.connect(3);
        let script = "return(redis.call('exists',KEYS[1],KEYS[2]))";
        for (request, expected) in [
            (format!("MGET {a} {b} {held}"), "[nil nil nil]"),
            (format!("DEL {a} {b} {held}"), "0"),
            (format!("EVAL {script} 3 {a} {b} {held}"), "0"),
            (format!("MSETNX {a} 2 {b} 2 {held} 2"), "1"),
        ] {
            let _holder = lock(cluster, &held);
            assert_eq!(client.exec(&[&a, &b].map(|key| format!("SET {key} 1 PX 200"))), "[OK OK]");
            client.send(&request);
            assert_eq!(reply_after_release(cluster, &mut client), expected, "{request}");
            cluster.wait_idle();
        }
    });
}

/// The pop from `low` is a transaction that also locks `high`. It must be cancelled with its
/// client.
#[test]
fn client_that_leaves_while_an_earlier_key_is_locked_pops_nothing() {
    // 2 s after its timeout, a client begins to skip the queues.
    for (timeout, delay, is_killed) in [(0, 300, false), (0, 300, true), (2, 4_500, false)] {
        // Without replicas, no failover releases the lock.
        setup().class("{ mode: strong, replicas: 1, durability: sync }").run(|cluster| {
            let (high, low) = (cluster.key_on(1, "high"), cluster.key_on(2, "low"));
            cluster.advance(ms(200));
            let mut leaver = block(cluster, 3, &format!("BLPOP {high} {low} {timeout}"));
            let _holder = lock(cluster, &high);
            cluster.call(1, &format!("RPUSH {low} job"));
            assert_eq!(leaver.reply_within(ms(delay)), None);
            if is_killed {
                let list = cluster.call(3, "CLIENT LIST");
                let line = list.split("\\n").find(|line| line.contains(" flags=b ")).unwrap();
                let id = line.split(['=', ' ']).nth(1).unwrap();
                assert_eq!(cluster.call(3, &format!("CLIENT KILL ID {id}")), "1");
                assert_eq!(leaver.reply(), "(disconnected)");
            }
            drop(leaver);
            cluster.advance(ms(10));
            assert_eq!(blocked(cluster, 3), 0);
            cluster.resume(4);
            cluster.wait_idle();
            assert_eq!(cluster.call(1, &format!("LLEN {low}")), "1");
        });
    }
}
