//! The TTLs of a long script, measured in real time.

use crate::harness::{Client, Cluster, show};

/// Lua that runs for a few hundred milliseconds.
const SPIN: &str = "for i = 1, 2e7 do end";

/// A TTL, in milliseconds, that is too long to expire during a test.
const LONG_MS: u64 = 600_000;

fn number(client: &mut Client, line: &str) -> u64 {
    let reply = client.call(line);
    reply.trim_matches(['[', ']']).parse().unwrap_or_else(|_| panic!("{line}: {reply}"))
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
