//! A test of the memory that a peer can occupy by not reading, and helpers that impersonate a peer.

use crate::harness::{Client, Cluster, Protocol, TIMEOUT, dial, eventually, read_retrying};
use quorate::net::frame;
use quorate_base::ids::NodeId;
use quorate_cluster::barrier::Hello;
use quorate_wire::Packet;
use std::io::Write;
use std::net::{TcpListener, TcpStream};

fn framed(packet: &Packet) -> Vec<u8> {
    let mut out = Vec::new();
    frame::push(packet, &mut out).expect("a packet");
    out
}

/// Reads the first packet from `stream`. Returns `None` if the stream ends before that.
fn try_first(stream: &mut TcpStream) -> Option<Packet> {
    let mut buffer = Vec::new();
    loop {
        if let Some(packet) = frame::first(&mut buffer).expect("a packet") {
            return Some(packet);
        }
        let mut piece = [0; 1024];
        let read = read_retrying(stream, &mut piece).expect("the rest of the frame");
        if read == 0 {
            return None;
        }
        buffer.extend_from_slice(&piece[..read]);
    }
}

/// Accepts a connection on `listener`, which impersonates a peer. Returns the dialling node's
/// `Hello` and the stream.
fn accept_hello(listener: &TcpListener) -> (Hello, TcpStream) {
    loop {
        let (mut stream, _) = listener.accept().expect("the node dials");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        match try_first(&mut stream) {
            Some(Packet::Hello(hello)) => return (hello, stream),
            // A data connection of an earlier link, whose dial may have been cancelled.
            Some(Packet::Attach(_)) | None => {}
            Some(other) => panic!("expected a hello, got {other:?}"),
        }
    }
}

/// Responds to the dials of node 1 as a new node 2, until node 1 has proposed a cluster id. Returns
/// the first `Hello` with that id, and its stream.
pub fn accept_proposal(listener: &TcpListener) -> (Hello, TcpStream) {
    loop {
        let (hello, mut stream) = accept_hello(listener);
        if hello.cluster_id.id().is_some() {
            return (hello, stream);
        }
        // This dial may have timed out.
        let _ = stream.write_all(&framed(&Packet::Hello(Hello { node: NodeId(2), ..hello })));
    }
}

#[test]
fn a_node_that_does_not_read_is_cut_off_and_memory_stays_bounded() {
    const VALUE: usize = 1 << 20;
    const AT_ONCE: usize = 64;
    // The bound covers the clients' requests, their copies queued for the peer, and the kernel's
    // buffers.
    const GROWTH_MAX: u64 = 320 << 20;
    let mut cluster = Cluster::start_in_memory_with(
        "limits: { peer_queue: 16MiB, value: 4MiB, transaction: 8MiB }\n",
    );
    let key = cluster.key_on(2, "unread");
    let port = cluster.ports(1).client;
    assert_eq!(cluster.connect(1).call(&format!("SET {key} 1")), "OK");
    let before = cluster.process(1).memory();
    cluster.pause(2);
    // Fill the queue well before the link times out.
    let value = "v".repeat(VALUE);
    let request = format!("*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n${VALUE}\r\n{value}\r\n", key.len());
    let mut streams: Vec<TcpStream> = (0..AT_ONCE).map(|_| dial(port)).collect();
    for stream in &mut streams {
        stream.write_all(request.as_bytes()).expect("the node reads");
    }
    let line = cluster.wait_log(1, &["lost node 2", "send queue is full", "limits.peer_queue"]);
    let waited: usize = line
        .split("send queue is full: ")
        .nth(1)
        .and_then(|rest| rest.split(' ').next()?.parse().ok())
        .unwrap_or_else(|| panic!("no number in {line:?}"));
    // Each of the two workers can add a request to a queue that is just below the limit.
    assert!((16 << 20..(16 << 20) + 3 * VALUE).contains(&waited), "{line}");
    // From now on, requests fail immediately instead of being queued.
    let mut client = Client::connect(port, Protocol::Resp2).expect("a connection to the node");
    for _ in 0..200 {
        let refused = client.call(&format!("SET {key} {value}"));
        assert!(refused.contains("CLUSTERDOWN"), "{refused}");
    }
    let held = cluster.process(1).memory();
    assert!(held < before + GROWTH_MAX, "from {before} to {held} bytes");
    cluster.resume(2);
    eventually("the nodes are linked again", TIMEOUT, || {
        (client.call(&format!("SET {key} 2")) == "OK").then_some(())
    });
}
