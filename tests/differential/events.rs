//! Compares the keyspace events of a three-node cluster with those of redis-server.
//!
//! A seeded generator produces commands for all data types on a few keys, which are spread across
//! the nodes. Both sides receive the same commands. Subscribers must then see the same events for
//! each key, in the same order.

use crate::harness::{Client, Cluster, Protocol, TIMEOUT, eventually};
use crate::sides::start_redis;
use quorate_testkit::rng::SeededRng;
use std::collections::BTreeMap;
use std::time::Duration;

const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// Command templates. `K` stands for a key, `M` for one of three members and `N` for a digit.
const COMMANDS: &[&str] = &[
    "SET K N",
    "SET K N EX 100",
    "SET K N PXAT 1",
    "SET K N NX",
    "SET K N XX GET",
    "SETEX K 100 N",
    "MSET K N K N K N",
    "SET K N IFNE N",
    "MSETEX 2 K N K N KEEPTTL",
    "MSETEX 1 K N EX 100",
    "DELEX K IFNE N",
    "BITOP ONE K K K",
    "GETSET K N",
    "GETDEL K",
    "GETEX K EX 100",
    "GETEX K PERSIST",
    "APPEND K N",
    "INCR K",
    "INCRBYFLOAT K 1.5",
    "INCREX K UBOUND N EX 100",
    "INCREX K UBOUND N SATURATE EX 100 ENX",
    "INCREX K BYFLOAT 0.5 PERSIST",
    "INCREX K PXAT 1",
    "SETRANGE K 2 N",
    "SETBIT K 7 1",
    "BITFIELD K SET u8 0 N",
    "BITOP OR K K K",
    "PFADD K M",
    "PFMERGE K K",
    "DEL K K",
    "UNLINK K K K",
    "EXPIRE K 100",
    "EXPIRE K -1",
    "PERSIST K",
    "RENAME K K",
    "RENAMENX K K",
    "MOVE K 1",
    "COPY K K REPLACE",
    "SORT K ALPHA STORE K",
    "LPUSH K M M",
    "RPUSHX K M",
    "LPOP K",
    "RPOP K 2",
    "LINSERT K BEFORE M M",
    "LSET K 0 M",
    "LREM K 0 M",
    "LTRIM K 1 2",
    "LMOVE K K LEFT RIGHT",
    "LMPOP 2 K K RIGHT",
    "SADD K M M",
    "SREM K M M",
    "SMOVE K K M",
    "SINTERSTORE K K K",
    "SUNIONSTORE K K K",
    "HSET K M N",
    "HSETEX K EX 0 FIELDS 1 M N",
    "HEXPIRE K 0 FIELDS 1 M",
    "HDEL K M M",
    "HINCRBY K M 1",
    "ZADD K N M",
    "ZADD K INCR N M",
    "ZREM K M M",
    "ZPOPMIN K",
    "ZRANGESTORE K K 0 1",
    "ZUNIONSTORE K 2 K K",
    "ZREMRANGEBYRANK K 0 0",
    "GEOADD K 13.3 38.1 M",
    "XADD K 5-N M N",
    "XADD K MAXLEN 1 9-N M N",
    "XNACK K M FAIL IDS 1 5-N FORCE",
    "XCFGSET K IDMP-MAXSIZE N",
    "XTRIM K MAXLEN 1",
    "XDELEX K DELREF IDS 2 5-N 9-N",
    "XREADGROUP GROUP M M STREAMS K >",
    "XACKDEL K M ACKED IDS 2 5-N 9-N",
    "XGROUP CREATE K M 0 MKSTREAM",
    "XGROUP DESTROY K M",
    "GET K",
    "LRANGE K 0 -1",
];

fn random_command(rng: &mut SeededRng) -> String {
    let args = rng.pick(COMMANDS).split(' ').map(|arg| match arg {
        "K" => rng.pick(&KEYS).to_owned(),
        "M" => rng.pick(&["x", "y", "z"]).to_owned(),
        arg if arg.ends_with('N') && arg.len() < 4 => arg.replace('N', &rng.below(9).to_string()),
        arg => arg.to_owned(),
    });
    args.collect::<Vec<_>>().join(" ")
}

/// Collects a subscriber's events by key, until all end-marker keys have been seen and the
/// connection is idle.
fn received_events(listener: &mut Client) -> BTreeMap<String, Vec<String>> {
    let mut received_events: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut last = 0;
    // The end markers are written on several nodes, so earlier events from those nodes arrive
    // first.
    while last < KEYS.len() {
        let message = listener.next(TIMEOUT).expect("an event");
        let args: Vec<&str> = message.split('"').collect();
        let (key, event) = (args[5].to_owned(), args[7].to_owned());
        last += usize::from(key.contains(":end:"));
        received_events.entry(key).or_default().push(event);
    }
    while let Some(message) = listener.next(Duration::from_millis(500)) {
        let args: Vec<&str> = message.split('"').collect();
        received_events.entry(args[5].to_owned()).or_default().push(args[7].to_owned());
    }
    received_events
}

#[test]
fn keyspace_events_match_redis() {
    if !crate::sides::Sides::can_start() {
        eprintln!("SKIPPED: redis-server-8 is not installed");
        return;
    }
    let cluster = Cluster::start_in_memory();
    let (port, _redis) = start_redis();
    let ports = [cluster.ports(1).client, port];
    let connect = |port| Client::connect(port, Protocol::Resp2).expect("the client connects");
    let mut listeners = [cluster.ports(2).client, port].map(connect);
    let mut clients = ports.map(connect);
    for (client, listener) in clients.iter_mut().zip(&mut listeners) {
        assert_eq!(client.call("CONFIG SET notify-keyspace-events KA"), "OK");
        assert!(listener.call("PSUBSCRIBE __keyspace@*").contains("psubscribe"));
    }
    let mut rng = SeededRng::new(1);
    for _ in 0..crate::env_number("QUORATE_DIFFERENTIAL_EVENTS", 3_000) {
        let command = random_command(&mut rng);
        clients.iter_mut().for_each(|client| drop(client.call(&command)));
    }
    // A transaction's other participants apply it shortly after the client receives the reply.
    eventually("all commands are executed", TIMEOUT, || {
        clients[0].call("EXISTS a b c d e f").parse::<u64>().ok()
    });
    for client in &mut clients {
        KEYS.iter().for_each(|key| assert_eq!(client.call(&format!("SET :end:{key} 1")), "OK"));
    }
    let [ours, theirs] = &mut listeners;
    let (ours, theirs) = (received_events(ours), received_events(theirs));
    assert!(theirs.values().map(Vec::len).sum::<usize>() > 500, "too few events were received");
    for (key, expected) in &theirs {
        let had = ours.get(key).cloned().unwrap_or_default();
        let place = expected.iter().zip(&had).position(|(one, other)| one != other);
        let around = |events: &[String]| {
            let place = place.unwrap_or(events.len().min(expected.len()));
            events[place.saturating_sub(3)..events.len().min(place + 3)].to_vec()
        };
        assert!(had == *expected, "{key}: {:?}, not {:?}", around(&had), around(expected));
    }
    assert_eq!(ours.len(), theirs.len());
}
