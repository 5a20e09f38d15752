//! The peer port: invalid and forged handshakes, and peers with other numbers of workers.

use crate::plan::{PEER_PORT, host};
use crate::scripted::{Cluster, Setup, TIMEOUT, ms, seconds};
use quorate::net::frame;
use quorate_base::ids::{Incarnation, NodeId, PartitionId, Term};
use quorate_cluster::barrier::Hello;
use quorate_transport::socket::blocking::{self, TcpStream, block_on};
use quorate_transport::socket::{listen, network};
use quorate_wire::{Attach, Packet};
use std::io::{ErrorKind, Read, Write};
use tokio::io::AsyncWriteExt;

fn framed(packet: Packet) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame::push(&packet, &mut bytes).unwrap();
    bytes
}

/// Returns the `Hello` with which one node has dialled another, as an eavesdropper would see it.
fn captured_hello(cluster: &Cluster, from: u16, to: u16) -> Hello {
    let path = [from, to].map(|id| cluster.machine(id).address);
    network::with(|network| {
        let mut connections = network.connections_to(PEER_PORT).into_iter();
        connections.find_map(|(accepted, dialler, listener)| {
            match frame::first(&mut network.greeting(accepted.other()).to_vec()) {
                Ok(Some(Packet::Hello(hello))) if [dialler.ip(), listener.ip()] == path => {
                    Some(hello)
                }
                _ => None,
            }
        })
    })
    .unwrap()
}

/// Connects to a node's peer port, and sends `bytes`.
fn dial(id: u16, bytes: &[u8]) -> TcpStream {
    let mut stream = blocking::connect(&host(id), PEER_PORT, TIMEOUT).unwrap();
    stream.write_all(bytes).unwrap();
    stream
}

/// Returns the bytes that a node sends before it closes the connection.
#[track_caller]
fn read_until_closed(mut stream: TcpStream) -> Vec<u8> {
    let mut bytes = Vec::new();
    stream.set_read_timeout(Some(seconds(1))).unwrap();
    if let Err(error) = stream.read_to_end(&mut bytes) {
        assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    }
    bytes
}

#[test]
fn failed_handshakes_are_logged_with_their_reason() {
    Setup::new().nodes(2).with("partitions: 2").run(|cluster| {
        let hello = captured_hello(cluster, 2, 1);
        cluster.kill(2);
        let good = framed(Packet::Hello(hello.clone()));
        let newer = framed(Packet::Hello(Hello { version: hello.version + 2, ..hello.clone() }));
        let unknown = framed(Packet::Hello(Hello { node: NodeId(9), ..hello }));
        let (garbage, giant) = (&b"\x03\0\0\0abc"[..], &u32::MAX.to_le_bytes()[..]);
        let (refused, closed) = (&["refused"][..], &["closed connection", "to be node 2"][..]);
        for (bytes, action, reason) in [
            (garbage, refused, "malformed packet"),
            (b"GET / HTTP/1.1\r\n\r\n", refused, "handshake is too long"),
            (giant, refused, "handshake is too long"),
            (&framed(Packet::Ready), refused, "sent no handshake"),
            (&unknown, refused, "node 9 is not in the cluster of"),
            (&newer, &["refused node 2 at"], "uses protocol version"),
            (&[&good, garbage].concat(), closed, "malformed packet"),
            (&[&good, giant].concat(), closed, "frame of 4294967295 bytes"),
            (&good.repeat(2), closed, "second handshake"),
        ] {
            let mut stream = dial(1, b"");
            cluster.advance(ms(5));
            let from = network::with(|network| network.connections_to(PEER_PORT).pop().unwrap().1);
            stream.write_all(bytes).unwrap();
            read_until_closed(stream);
            // A node with another version reconnects from changing ports, so the log omits the
            // port.
            let from = if *bytes == newer { from.ip().to_string() } else { from.to_string() };
            cluster.wait_for_log(1, &[action, &[reason, &from]].concat());
        }

        cluster.start_all();
        assert_eq!(cluster.log(1).matches("connected to node 2").count(), 2);
    });
}

#[test]
fn node_logs_that_it_has_dialled_another_program() {
    Setup::new().nodes(2).unstarted().run(|cluster| {
        cluster.set_yaml_of(1, &cluster.yaml().replace(&host(2), "clients"));
        cluster.launch(1);
        block_on(async {
            let listener = listen("clients", PEER_PORT).await.unwrap();
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(b"\x05\0\0\0hello").await.unwrap();
            tokio::time::sleep(seconds(1)).await;
        });
        let address = format!("clients:{PEER_PORT}");
        cluster.wait_for_log(1, &["closed connection to node 2", &address, "malformed packet"]);
        cluster.skip_final_checks("node 1 has a wrong address of node 2");
    });
}

/// Returns the byte sequences that an attacker with a captured `Hello` might send to a peer port.
fn forgeries(known: &Hello) -> Vec<Vec<u8>> {
    let packets = [
        Packet::Leads(PartitionId(0), NodeId(u16::MAX), Term(1 << 40)),
        Packet::Leads(PartitionId(0), known.node, Term(u64::MAX >> 16)),
        Packet::Leads(PartitionId(u32::MAX), known.node, Term(1)),
        Packet::Raft(Default::default()),
        Packet::Verified(vec![PartitionId(u32::MAX)]),
        Packet::VerifyNonce(known.nonce),
        Packet::NonceVerified(known.nonce, true),
        Packet::Ping { number: u64::MAX, seen: u64::MAX, epoch: u64::MAX },
        Packet::Pong(u64::MAX),
        Packet::Ready,
        Packet::Refused,
    ];
    let (packets, mut all) = (packets.map(framed), Vec::new());
    for incarnation in [0, known.incarnation.0, known.incarnation.0 + 1, u64::MAX].map(Incarnation)
    {
        for nonce in [0, known.nonce] {
            let hello = framed(Packet::Hello(Hello { incarnation, nonce, ..known.clone() }));
            all.push([&hello[..], &packets.concat()].concat());
            all.push(hello[..hello.len() - 3].to_vec());
            all.extend(packets.iter().map(|one| [&hello[..], one].concat()));
            all.extend(packets.iter().map(|one| [&hello[..], &one[..one.len() - 1]].concat()));
        }
    }
    for (nonce, index) in [(0, 0), (known.nonce, 0), (known.nonce, u16::MAX)] {
        let attach = framed(Packet::Attach(Attach { node: known.node, nonce, index }));
        all.push([attach, packets.concat()].concat());
    }
    let mut rng = fastrand::Rng::with_seed(1);
    all.extend([1, 5, 64, 4_000].map(|length| (0..length).map(|_| rng.u8(..)).collect()));
    all
}

#[test]
fn unauthenticated_peer_breaks_no_link() {
    Setup::new().with("partitions: 6").run(|cluster| {
        // The attacker has captured the handshakes of earlier links with node 3.
        let [of_one, of_two] = [1, 2].map(|id| captured_hello(cluster, id, 3));
        cluster.kill(3);
        cluster.start_all();
        let losses = || [1, 2, 3].map(|id| cluster.log(id).matches("lost node").count());
        let (before, writers) = (losses(), cluster.start_writers(&[1]));
        for (id, known) in [(1, &of_two), (2, &of_one), (3, &of_one)] {
            let open: Vec<_> = forgeries(known).iter().map(|bytes| dial(id, bytes)).collect();
            writers.wait_for_acks(10);
            drop(open);
        }
        assert_eq!(writers.audit(), [""; 0]);
        assert_eq!(losses(), before);
    });
}

#[test]
fn unauthenticated_peer_learns_nothing_from_a_refusal() {
    Setup::new().with("partitions: 6").run(|cluster| {
        let known = captured_hello(cluster, 1, 3);
        for hello in [
            Hello { cluster: "other".into(), ..known.clone() },
            Hello { digest: known.digest + 1, ..known.clone() },
            Hello { version: known.version + 2, ..known.clone() },
            Hello { node: NodeId(9), ..known.clone() },
            Hello { node: NodeId(2), ..known.clone() },
        ] {
            let reply = read_until_closed(dial(2, &framed(Packet::Hello(hello.clone()))));
            assert_eq!(reply, framed(Packet::Refused), "{hello:?}");
        }
    });
}

#[test]
fn idle_unauthenticated_connections_do_not_block_peers() {
    Setup::new().with("partitions: 6").run(|cluster| {
        cluster.kill(3);
        let _silent: Vec<TcpStream> = [1, 2].repeat(200).iter().map(|id| dial(*id, b"")).collect();
        let began = cluster.now();
        cluster.start(3);
        assert!(cluster.now() - began < seconds(1));
    });
}

/// Every worker has its own data connections and its own Coordinator, whatever the other nodes
/// have.
#[test]
fn nodes_can_have_different_numbers_of_workers_and_change_them() {
    Setup::new().with("partitions: 12").unstarted().run(|cluster| {
        let keys: Vec<String> = (0..24).map(|n| format!("key:{n}")).collect();
        let mut latest = "nil".to_owned();
        for (round, workers) in [[1, 5, 3], [32, 1, 2]].into_iter().enumerate() {
            for (id, count) in (1..).zip(workers) {
                let yaml = cluster.yaml().replace("threads: 2", &format!("threads: {count}"));
                cluster.set_yaml_of(id, &yaml);
            }
            cluster.start_all();
            // Connections go to the workers in turn, so each of these has another Coordinator.
            for (id, turn) in (1..=3).flat_map(|id| (0..6).map(move |turn| (id, turn))) {
                let (mut client, value) = (cluster.connect(id), format!("{round}-{id}-{turn}"));
                let values = client.call(&format!("MGET {}", keys.join(" ")));
                assert_eq!(values, format!("[{}]", [&*latest; 24].join(" ")));
                let pairs: String = keys.iter().map(|key| format!(" {key} {value}")).collect();
                assert_eq!(client.call(&format!("MSET{pairs}")), "OK");
                latest = format!("\"{value}\"");
            }
            cluster.kill_all(&[1, 2, 3]);
        }
    });
}
