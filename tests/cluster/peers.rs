//! Tests of the peer port: invalid and forged input, information leaks, and peers that stop
//! reading.

use crate::harness::ports::is_free;
use crate::harness::{
    Client, Cluster, Protocol, TIMEOUT, dial, eventually, read_retrying, read_to_end,
};
use quorate::net::frame;
use quorate_base::ids::Term;
use quorate_base::ids::{Incarnation, NodeId, PartitionId};
use quorate_cluster::barrier::Hello;
use quorate_testkit::rng::SeededRng;
use quorate_wire::{Attach, Packet};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};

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

/// Closes a listener and waits until its port is free. A child that another test is spawning keeps
/// a copy of the listener until it calls `exec`.
fn close(listener: TcpListener) {
    let port = listener.local_addr().expect("an address").port();
    drop(listener);
    eventually("the listener is closed", TIMEOUT, || is_free(port).then_some(()));
}

#[test]
fn failed_handshakes_are_logged_with_their_reason() {
    let mut cluster = Cluster::new(2);
    let port = cluster.ports(1).peer;
    let listener = TcpListener::bind(("127.0.0.1", cluster.ports(2).peer)).expect("a free port");
    cluster.spawn(1);
    let (own, mut dialled) = accept_proposal(&listener);
    // Node 1 has dialled a program that is not a node.
    let _ = dialled.write_all(b"\x05\0\0\0hello");
    let here = listener.local_addr().expect("an address").to_string();
    cluster.wait_log(1, &["closed connection to node 2", &here, "malformed packet"]);

    let hello = Hello { node: NodeId(2), incarnation: Incarnation(7), ..own };
    let good = framed(&Packet::Hello(hello.clone()));
    let newer = framed(&Packet::Hello(Hello { version: hello.version + 2, ..hello.clone() }));
    let unknown_node = framed(&Packet::Hello(Hello { node: NodeId(9), ..hello }));
    let giant = u32::MAX.to_le_bytes().to_vec();
    let cases: [(&str, Vec<u8>, &[&str]); 9] = [
        ("garbage", b"\x03\0\0\0abc".to_vec(), &["refused", "malformed packet"]),
        ("HTTP", b"GET / HTTP/1.1\r\n\r\n".to_vec(), &["refused", "handshake is too long"]),
        ("too much", giant.clone(), &["refused", "handshake is too long"]),
        ("no introduction", framed(&Packet::Ready), &["refused", "sent no handshake"]),
        ("an unknown node", unknown_node, &["refused", "node 9 is not in the cluster of"]),
        ("another version", newer, &["refused node 2 at 127.0.0.1", "uses protocol version"]),
        (
            "garbage later",
            [&good[..], b"\x03\0\0\0xyz"].concat(),
            &["closed connection", "to be node 2", "malformed packet"],
        ),
        (
            "too much later",
            [&good[..], &giant].concat(),
            &["closed connection", "to be node 2", "frame of 4294967295 bytes"],
        ),
        (
            "twice",
            [&good[..], &good].concat(),
            &["closed connection", "to be node 2", "second handshake"],
        ),
    ];
    for (case, bytes, expected_log) in cases {
        let mut stream = dial(port);
        let from = stream.local_addr().expect("an address").to_string();
        stream.write_all(&bytes).expect("the node accepts the connection");
        // The node closes the connection.
        read_to_end(&mut stream);
        // A node with another version reconnects repeatedly from different ports, so the log omits
        // the port.
        let from = if case == "another version" { "127.0.0.1" } else { &from };
        cluster.wait_log(1, &[expected_log, &[from]].concat());
    }
    // The invalid connections do not prevent node 1 from linking with the real node 2.
    close(listener);
    drop(dialled);
    cluster.spawn(2);
    cluster.wait_ready(1);
    cluster.wait_log(1, &["connected to node 2"]);
}

/// Captures the `Hello` packets of the other two nodes by killing node `away` and listening on its
/// peer port. Restarts the node afterwards.
fn capture_hellos(cluster: &mut Cluster, away: u16) -> Vec<Hello> {
    cluster.kill(away);
    let listener = TcpListener::bind(("127.0.0.1", cluster.ports(away).peer)).expect("a free port");
    let mut hellos: Vec<Hello> = Vec::new();
    while hellos.len() < 2 {
        let (hello, _stream) = accept_hello(&listener);
        if hellos.iter().all(|known| known.node != hello.node) {
            hellos.push(hello);
        }
    }
    close(listener);
    cluster.spawn(away);
    cluster.ids().for_each(|id| cluster.wait_ready(id));
    cluster.ids().for_each(|id| cluster.wait_for_leaders(id));
    hellos
}

/// Returns the byte sequences that an attacker with a captured `Hello` might send to a peer port
/// while posing as node `claimed`.
fn forgeries(known: &Hello, claimed: NodeId) -> Vec<Vec<u8>> {
    let mut all = Vec::new();
    let packets = [
        Packet::Leads(PartitionId(0), NodeId(u16::MAX), Term(1 << 40)),
        Packet::Leads(PartitionId(0), claimed, Term(u64::MAX >> 16)),
        Packet::Leads(PartitionId(u16::MAX), claimed, Term(1)),
        Packet::Raft(Vec::new()),
        Packet::Verified(vec![PartitionId(u16::MAX)]),
        Packet::VerifyNonce(known.nonce),
        Packet::NonceVerified(known.nonce, true),
        Packet::Ping { number: u64::MAX, seen: u64::MAX, epoch: u64::MAX },
        Packet::Pong(u64::MAX),
        Packet::Ready,
        Packet::Refused,
    ];
    let words: Vec<Vec<u8>> = packets.iter().map(framed).collect();
    for claimed_incarnation in [0, known.incarnation.0, known.incarnation.0 + 1, u64::MAX] {
        for nonce in [0, known.nonce] {
            let hello = Hello {
                node: claimed,
                incarnation: Incarnation(claimed_incarnation),
                nonce,
                ..known.clone()
            };
            let hello = framed(&Packet::Hello(hello));
            all.push([&hello[..], &words.concat()].concat());
            all.push(hello[..hello.len() - 3].to_vec());
            all.extend(words.iter().map(|word| [&hello[..], word].concat()));
            all.extend(words.iter().map(|word| [&hello[..], &word[..word.len() - 1]].concat()));
        }
    }
    for (nonce, index) in [(0, 0), (known.nonce, 0), (known.nonce, u16::MAX)] {
        let join = framed(&Packet::Attach(Attach { node: claimed, nonce, index }));
        all.push([join, words.concat()].concat());
    }
    let mut rng = SeededRng::new(1);
    for length in [1, 5, 64, 4_000] {
        all.push((0..length).map(|_| rng.u32() as u8).collect());
    }
    all
}

#[test]
fn unauthenticated_peer_breaks_no_link_and_learns_nothing() {
    let mut cluster = Cluster::start();
    let hellos = capture_hellos(&mut cluster, 3);
    let lost = |cluster: &Cluster| -> usize {
        cluster.ids().map(|id| cluster.log(id).matches("lost node").count()).sum()
    };
    let lost_before = lost(&cluster);
    let keys = cluster.keys_everywhere("forged", 1);
    let ports: Vec<u16> = cluster.ids().map(|id| cluster.ports(id).peer).collect();
    let sent_count = AtomicUsize::new(0);
    let all: usize = std::thread::scope(|scope| {
        let forger = scope.spawn(|| {
            let mut all = 0;
            for (id, port) in (1..).zip(&ports) {
                let Some(known) = hellos.iter().find(|hello| hello.node.0 != id) else { continue };
                let mut open = Vec::new();
                for bytes in forgeries(known, known.node) {
                    let mut stream = dial(*port);
                    // The node may close the connection before the write completes.
                    let _ = stream.write_all(&bytes);
                    open.push(stream);
                    all += 1;
                    sent_count.store(all, Ordering::Relaxed);
                }
            }
            all
        });
        let mut client = cluster.connect(1);
        let mut count = 0;
        while !forger.is_finished() || count < 50 {
            count += 1;
            for key in &keys {
                assert_eq!(client.call(&format!("INCR {key}")), count.to_string());
            }
        }
        forger.join().expect("the forger has sent all its packets")
    });
    assert_eq!(lost(&cluster), lost_before, "{all} forged handshakes dropped a link");
    for id in cluster.ids() {
        assert!(cluster.process(id).exit_status().is_none(), "node {id} is running");
    }
    // Every invalid `Hello` gets the same `Refused` packet, which reveals no details.
    let known = &hellos[0];
    let target = cluster.ports(hellos[1].node.0).peer;
    for hello in [
        Hello { cluster: "other".into(), ..known.clone() },
        Hello { digest: known.digest + 1, ..known.clone() },
        Hello { version: known.version + 1, ..known.clone() },
        Hello { node: NodeId(9), ..known.clone() },
        Hello { node: hellos[1].node, ..known.clone() },
    ] {
        let mut stream = dial(target);
        stream
            .write_all(&framed(&Packet::Hello(hello.clone())))
            .expect("the node accepts the connection");
        let mut received = Vec::new();
        stream.read_to_end(&mut received).expect("a reply");
        assert_eq!(received, framed(&Packet::Refused), "{hello:?}");
    }
}

/// Idle unauthenticated connections must not use up the capacity that real nodes need.
#[test]
fn idle_unauthenticated_connections_do_not_block_peers() {
    let mut cluster = Cluster::start();
    let ports: Vec<u16> = cluster.ids().map(|id| cluster.ports(id).peer).collect();
    cluster.kill(3);
    let silent: Vec<TcpStream> =
        (0..200).flat_map(|_| &ports[..2]).map(|port| dial(*port)).collect();
    cluster.spawn(3);
    cluster.wait_ready(3);
    drop(silent);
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

/// Every worker has its own data connections and its own Coordinator, whatever the other nodes have.
#[test]
fn nodes_can_have_different_numbers_of_workers_and_change_them() {
    let mut cluster = Cluster::new(3);
    let keys: Vec<String> = (0..24).map(|n| format!("key:{n}")).collect();
    let mut latest = None;
    for (round, workers) in [[1, 5, 3], [32, 1, 2]].into_iter().enumerate() {
        for (id, count) in (1..).zip(workers) {
            let yaml = cluster.yaml(cluster.name(), 12);
            let yaml = yaml.replace("threads: 2", &format!("threads: {count}"));
            let file = cluster.write(&format!("node-{id}.yaml"), &yaml);
            cluster.spawn_with(id, &file);
        }
        cluster.ids().for_each(|id| cluster.wait_ready(id));
        // Connections go to the workers in turn, so each of these has another Coordinator.
        for (id, turn) in cluster.ids().flat_map(|id| (0..6).map(move |turn| (id, turn))) {
            let mut client = cluster.connect(id);
            let read = eventually("the keys are readable", TIMEOUT, || client.mget(&keys).ok());
            assert_eq!(read, vec![latest.clone(); keys.len()], "node {id}, connection {turn}");
            let value = format!("{round}-{id}-{turn}");
            eventually("the keys are writable", TIMEOUT, || client.mset_all(&keys, &value).ok());
            latest = Some(value);
        }
        cluster.ids().for_each(|id| cluster.kill(id));
    }
}
