//! A transaction evaluates expiry, and counts TTLs, at one timestamp on all of its partitions.

use crate::harness::{Client, Cluster, TIMEOUT, show};
use crate::scripts::hold;
use std::time::Instant;

/// Lua that runs for a few hundred milliseconds.
const SPIN: &str = "for i = 1, 2e7 do end";

/// A TTL, in milliseconds, that is too long to expire during a test.
const LONG_MS: u64 = 600_000;

fn exec(client: &mut Client, commands: &[String]) -> String {
    let lines = [&["MULTI".to_owned()], commands, &["EXEC".to_owned()]].concat();
    client.pipeline(&lines).pop().expect("EXEC has a reply")
}

fn number(client: &mut Client, line: &str) -> u64 {
    let reply = client.call(line);
    reply.trim_matches(['[', ']']).parse().unwrap_or_else(|_| panic!("{line}: {reply}"))
}

/// Lets `ms` pass on the nodes, and then kills the function that holds a key.
fn release_after(cluster: &Cluster, ms: u64) {
    let mut client = cluster.connect(3);
    assert_eq!(client.call(&format!("DEBUG SLEEP {}", ms as f64 / 1000.0)), "OK");
    assert_eq!(client.call("FUNCTION KILL"), "OK");
}

/// Reads two keys together until they have expired, and checks that they expire together.
fn expire_together(client: &mut Client, keys: [&str; 2]) {
    let [a, b] = keys;
    let script = "return {redis.call('exists', KEYS[1]), redis.call('exists', ARGV[1])}";
    let begun = Instant::now();
    for turn in 0.. {
        let (reply, alive, gone) = match turn % 4 {
            0 => (client.call(&format!("MGET {a} {b}")), "[\"1\" \"1\"]", "[nil nil]"),
            1 => (client.call(&format!("EXISTS {a} {b}")), "2", "0"),
            2 => (show(&client.query(&["EVAL", script, "1", a, b])), "[1 1]", "[0 0]"),
            _ => (
                exec(client, &keys.map(|key| format!("GETEX {key}"))),
                "[\"1\" \"1\"]",
                "[nil nil]",
            ),
        };
        if reply == gone {
            return;
        }
        assert_eq!(reply, alive, "turn {turn}");
        assert!(begun.elapsed() < TIMEOUT, "the keys do not expire");
    }
}

#[test]
fn ttls_count_from_one_timestamp_after_a_part_waited() {
    for cluster in [Cluster::start(), Cluster::start_in_memory()] {
        let (a, b) = (cluster.key_on(1, "a"), cluster.key_on(2, "b"));
        // A later transaction of the holder's node is younger, so it waits and does not wound.
        let mut client = cluster.connect(3);
        let _holder = hold(&cluster, 3, &b);
        std::thread::scope(|scope| {
            scope.spawn(|| release_after(&cluster, 500));
            let sets = [&a, &b].map(|key| format!("SET {key} 1 PX {LONG_MS}"));
            assert_eq!(exec(&mut client, &sets), "[OK OK]");
        });
        let [one, other] = [&a, &b].map(|key| number(&mut client, &format!("PEXPIRETIME {key}")));
        assert_eq!(one, other);
        let ttls = exec(&mut client, &[&a, &b].map(|key| format!("PTTL {key}")));
        let (one, other) = ttls.trim_matches(['[', ']']).split_once(' ').expect("two TTLs");
        assert_eq!(one, other);
    }
}

#[test]
fn keys_that_expire_while_a_part_waits_are_expired_for_all_parts() {
    let cluster = Cluster::start();
    let (a, b) = (cluster.key_on(1, "a"), cluster.key_on(2, "b"));
    // This key is in the partition of `b`, so the transaction part that contains `b` waits for its
    // lock.
    let held = format!("{{{b}}}held");
    let mut client = cluster.connect(3);
    let script = "return redis.call('exists', KEYS[1], KEYS[2])";
    let requests: [(&[&str], &str); 4] = [
        (&["MGET", &a, &b, &held], "[nil nil nil]"),
        (&["DEL", &a, &b, &held], "0"),
        (&["MSETNX", &a, "2", &b, "2", &held, "2"], "1"),
        (&["EVAL", script, "3", &a, &b, &held], "0"),
    ];
    for (request, expected) in requests {
        client.call(&format!("DEL {held}"));
        let _holder = hold(&cluster, 3, &held);
        assert_eq!(
            exec(&mut client, &[&a, &b].map(|key| format!("SET {key} 1 PX 400"))),
            "[OK OK]"
        );
        std::thread::scope(|scope| {
            scope.spawn(|| release_after(&cluster, 500));
            assert_eq!(show(&client.query(request)), expected, "{request:?}");
        });
    }
}

#[test]
fn keys_expire_together_despite_clock_skew() {
    for ahead in [[0, 20, 0], [0, 60_000, 0]] {
        let Some(cluster) = Cluster::start_with_clocks(ahead) else { return };
        let (a, b) = (cluster.key_on(1, "a"), cluster.key_on(2, "b"));
        let mut client = cluster.connect(3);
        for _ in 0..5 {
            let sets = [&a, &b].map(|key| format!("SET {key} 1 PX 300"));
            assert_eq!(exec(&mut client, &sets), "[OK OK]");
            expire_together(&mut client, [&a, &b]);
            assert_eq!([&a, &b].map(|key| client.call(&format!("GET {key}"))), ["nil", "nil"]);
        }
    }
}

#[test]
fn ttls_of_a_long_script_count_from_its_commit() {
    let cluster = Cluster::start();
    let [a, b, hash, old] = [(1, "a"), (2, "b"), (3, "hash"), (1, "old")]
        .map(|(node, name)| cluster.key_on(node, name));
    let mut client = cluster.connect(1);
    assert_eq!(client.call(&format!("SET {old} 1 PX {}", 2 * LONG_MS)), "OK");
    let old_expiry = number(&mut client, &format!("PEXPIRETIME {old}"));
    // The script returns the expiry that it sees, which counts from its start.
    let script = format!(
        "redis.call('set', KEYS[1], 1, 'px', {LONG_MS}) redis.call('incr', KEYS[4]) \
         redis.call('hsetex', KEYS[3], 'px', {LONG_MS}, 'fields', 1, 'f', 'v') {SPIN} \
         redis.call('psetex', 'temporary', {LONG_MS}, 1) redis.call('rename', 'temporary', KEYS[2]) \
         return redis.call('pexpiretime', KEYS[1])"
    );
    let seen = show(&client.query(&["EVAL", &script, "4", &a, &b, &hash, &old]));
    let expiry = number(&mut client, &format!("PEXPIRETIME {a}"));
    assert!(expiry > seen.parse().expect("a timestamp"), "{expiry} is not after {seen}");
    assert_eq!(number(&mut client, &format!("PEXPIRETIME {b}")), expiry);
    assert_eq!(number(&mut client, &format!("HPEXPIRETIME {hash} FIELDS 1 f")), expiry);
    assert_eq!(number(&mut client, &format!("PEXPIRETIME {old}")), old_expiry);
}

#[test]
fn keys_that_a_script_finds_late_share_its_timestamp() {
    let cluster = Cluster::start();
    let (a, b) = (cluster.key_on(1, "a"), cluster.key_on(2, "b"));
    let mut client = cluster.connect(3);
    for round in 0..20 {
        let b = format!("{b}{round}");
        let script = format!("return redis.call('set', ARGV[1], 1, 'px', {LONG_MS})");
        let mut queue = |words: &[&str]| show(&client.query(words));
        queue(&["MULTI"]);
        queue(&["SET", &a, "1", "PX", &LONG_MS.to_string()]);
        queue(&["EVAL", &script, "0", &b]);
        assert_eq!(queue(&["EXEC"]), "[OK OK]");
        let [one, other] = [&a, &b].map(|key| number(&mut client, &format!("PEXPIRETIME {key}")));
        assert_eq!(one, other);
    }
}
