//! Tests of a node's process: its ports at startup, and its shutdown after a signal.

use crate::harness::ports::is_free;
use crate::harness::{Cluster, TIMEOUT, dial, eventually, expect, read_to_end};
use std::io::Write;
use std::net::TcpListener;

/// Waits until a port of a starting node accepts connections.
fn wait_listening(cluster: &mut Cluster, id: u16, port: u16) {
    eventually(&format!("node {id} listens on {port}"), TIMEOUT, || {
        let ended = cluster.process(id).exit_status();
        assert!(ended.is_none(), "node {id} exited: {ended:?}");
        (!is_free(port)).then_some(())
    });
}

#[test]
fn sigterm_drains_replies_and_exits_with_zero() {
    let mut cluster = Cluster::start_with("limits: { failover_wait: 300ms }\n");
    for (id, signal) in [(2, "TERM"), (1, "INT")] {
        let mut stream = dial(cluster.ports(id).client);
        let key = cluster.key_on(id, "last");
        let request = format!("INCR {key}\r\n").repeat(200);
        stream.write_all(request.as_bytes()).unwrap();
        expect(&mut stream, ":1\r\n");
        cluster.process(id).signal(signal);
        let replies = read_to_end(&mut stream);
        let expected: String = (2..=200).map(|n| format!(":{n}\r\n")).collect();
        assert_eq!(replies, expected, "replies of node {id} after SIG{signal}");
        let status = cluster.process(id).wait();
        assert_eq!(status.code(), Some(0), "node {id} after SIG{signal}: {status}");
    }
    // The one remaining node is not a majority.
    let mut third = cluster.connect(3);
    for key in [cluster.key_on(3, "near"), cluster.key_on(1, "far")] {
        eventually("a minority serves no requests", TIMEOUT, || {
            third.call(&format!("GET {key}")).starts_with("-CLUSTERDOWN").then_some(())
        });
        let reply = third.call(&format!("SET {key} x"));
        assert!(reply.starts_with("-CLUSTERDOWN"), "{reply}");
    }
}

#[test]
fn a_node_that_waits_can_be_stopped() {
    let mut cluster = Cluster::new(3);
    cluster.spawn(2);
    let client = cluster.ports(2).client;
    wait_listening(&mut cluster, 2, client);
    cluster.process(2).signal("TERM");
    let status = cluster.process(2).wait();
    assert_eq!(status.code(), Some(0), "{status}");
}

#[test]
fn port_conflict_error_names_the_port() {
    for which in 0..3 {
        let mut cluster = Cluster::new(3);
        let ports = cluster.ports(1);
        let port = [ports.client, ports.peer, ports.http][which];
        let _taken = TcpListener::bind(("127.0.0.1", port)).expect("a free port");
        cluster.spawn(1);
        let status = cluster.process(1).wait();
        let log = cluster.log(1);
        assert!(matches!(status.code(), Some(1..)), "{status}: {log}");
        // The startup lines also list the port, so look only at the error.
        let mut errors = log.lines().filter(|line| !line.contains("INFO"));
        assert!(errors.any(|line| line.contains(&port.to_string())), "port {port} in {log}");
    }
}

#[test]
fn directory_of_a_development_build_is_refused_and_left_unchanged() {
    let mut cluster = Cluster::new(1);
    let (dir, identity) = (cluster.data(1), "# Old.\nformat: 11\nnode: 1\n");
    let crc = crc32fast::hash(identity.as_bytes());
    std::fs::create_dir_all(&dir).unwrap();
    std::fs::write(dir.join("map"), "26 {}\n").unwrap();
    std::fs::write(dir.join("identity"), format!("{identity}crc: {crc:08x}\n")).unwrap();
    cluster.spawn(1);
    assert_eq!(cluster.process(1).wait().code(), Some(2));
    cluster.wait_log(1, &["format 11", "admin export", "admin import"]);
    assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 2);
}
