//! Tests of blocked clients whose other key answers `-BUSY`. That takes a script that exceeds
//! `lua-time-limit`.

use crate::harness::{Cluster, TIMEOUT, eventually};
use crate::scripts::hold;
use std::fmt::Display;
use std::sync::mpsc::{Receiver, channel};
use std::thread::spawn;

/// Sends a blocking command from a new client and waits until the client is blocked. Returns a
/// receiver for the reply.
fn start_blocked(cluster: &Cluster, node: u16, line: &str) -> Receiver<String> {
    let mut client = cluster.connect(node);
    let line = line.to_owned();
    let (sender, reply) = channel();
    let before = blocked(cluster, node);
    spawn(move || sender.send(client.call(&line)));
    eventually("the client is blocked", TIMEOUT, || {
        (blocked(cluster, node) > before).then_some(())
    });
    reply
}

/// Returns the number of blocked clients on a node.
fn blocked(cluster: &Cluster, node: u16) -> usize {
    cluster.connect(node).call("CLIENT LIST").matches(" flags=b ").count()
}

/// Returns the expected text of a `BLPOP` reply.
fn popped(key: &str, element: impl Display) -> String {
    format!("[\"{key}\" \"{element}\"]")
}

fn recv_reply(reply: &Receiver<String>) -> String {
    reply.recv_timeout(TIMEOUT).expect("a reply")
}

#[test]
fn clients_stuck_on_an_earlier_key_neither_fail_nor_hold_up_a_later_key() {
    let cluster = Cluster::start_with("limits: { script_time: 600s }\n");
    cluster.connect(1).call("CONFIG SET lua-time-limit 50");
    let (high, low) = (cluster.key_on(1, "high"), cluster.key_on(2, "low"));
    let line = format!("BLPOP {high} {low} 0");
    let stuck: Vec<_> = (0..30).map(|_| start_blocked(&cluster, 3, &line)).collect();
    let free = start_blocked(&cluster, 3, &format!("BLPOP {low} 0"));
    let _holder = hold(&cluster, 1, &high);
    let mut client = cluster.connect(1);
    client.call(&format!("RPUSH {low} 1 2"));
    // If the stuck clients took their turns one at a time, this would time out.
    assert_eq!(recv_reply(&free), popped(&low, 1));
    assert_eq!(client.call("FUNCTION KILL"), "OK");
    let reply = eventually("a stuck client is served", TIMEOUT, || {
        stuck.iter().find_map(|one| one.try_recv().ok())
    });
    assert_eq!(reply, popped(&low, 2));
    assert!(stuck.iter().all(|one| one.try_recv().is_err()));
}

#[test]
fn group_readers_stuck_on_one_stream_do_not_hold_up_another() {
    let cluster = Cluster::start_with("limits: { script_time: 600s }\n");
    cluster.connect(1).call("CONFIG SET lua-time-limit 50");
    let (locked, live) = (cluster.key_on(1, "locked"), cluster.key_on(2, "live"));
    let mut client = cluster.connect(1);
    for stream in [&locked, &live] {
        assert_eq!(client.call(&format!("XGROUP CREATE {stream} g $ MKSTREAM")), "OK");
    }
    let read = "XREADGROUP GROUP g c COUNT 1 BLOCK 0 STREAMS";
    let line = format!("{read} {locked} {live} > >");
    let stuck: Vec<_> = (0..40).map(|_| start_blocked(&cluster, 3, &line)).collect();
    let free = start_blocked(&cluster, 3, &format!("{read} {live} >"));
    let _holder = hold(&cluster, 1, &locked);
    client.call(&format!("XADD {live} 1-1 f v"));
    assert!(recv_reply(&free).contains("1-1"));
    assert_eq!(client.call("FUNCTION KILL"), "OK");
    client.call(&format!("XADD {live} 2-1 f v"));
    let reply = eventually("a stuck client is served", TIMEOUT, || {
        stuck.iter().find_map(|one| one.try_recv().ok())
    });
    assert!(reply.contains("2-1"), "{reply}");
}

#[test]
fn moves_to_an_unavailable_key_neither_fail_nor_hold_up_their_source() {
    let cluster = Cluster::start_with("limits: { script_time: 600s }\n");
    cluster.connect(1).call("CONFIG SET lua-time-limit 50");
    let (source, destination) = (cluster.key_on(2, "source"), cluster.key_on(1, "destination"));
    let line = format!("BLMOVE {source} {destination} LEFT LEFT 0");
    let stuck: Vec<_> = (0..60).map(|_| start_blocked(&cluster, 3, &line)).collect();
    let free = start_blocked(&cluster, 3, &format!("BLPOP {source} 0"));
    let _holder = hold(&cluster, 1, &destination);
    let mut client = cluster.connect(1);
    client.call(&format!("RPUSH {source} 1 2"));
    assert_eq!(recv_reply(&free), popped(&source, 1));
    assert_eq!(client.call("FUNCTION KILL"), "OK");
    let reply = eventually("a move completes", TIMEOUT, || {
        stuck.iter().find_map(|one| one.try_recv().ok())
    });
    assert_eq!(reply, "\"2\"");
    assert_eq!(client.call(&format!("LRANGE {destination} 0 -1")), "[\"2\"]");
}
