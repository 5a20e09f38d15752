//! Tests of raw client traffic: malformed or fragmented requests, and clients that do not read.

use crate::harness::{Cluster, dial, expect, read_to_end};
use std::io::Write;
use std::time::{Duration, Instant};

#[test]
fn malformed_request_closes_only_its_own_connection() {
    let cluster = Cluster::start();
    let port = cluster.ports(1).client;
    let mut bystander = cluster.connect(1);
    for (request, reply) in [
        ("*1\r\n$abc\r\n", "-ERR Protocol error: invalid bulk length\r\n"),
        ("*x\r\n", "-ERR Protocol error: invalid multibulk length\r\n"),
        ("*2\r\n:1\r\n", "-ERR Protocol error: expected '$', got ':'\r\n"),
        ("*1\r\n$-5\r\n", "-ERR Protocol error: invalid bulk length\r\n"),
        ("*9999999999\r\n", "-ERR Protocol error: invalid multibulk length\r\n"),
        ("GET \"open\r\n", "-ERR Protocol error: unbalanced quotes in request\r\n"),
    ] {
        let mut stream = dial(port);
        stream.write_all(request.as_bytes()).unwrap();
        assert_eq!(read_to_end(&mut stream), reply, "{request:?}");
        assert_eq!(bystander.call("PING"), "PONG", "after {request:?}");
    }
}

#[test]
fn commands_before_a_malformed_one_are_answered() {
    let cluster = Cluster::start();
    let [a, b, c] = [1, 2, 3].map(|id| cluster.key_on(id, "before"));
    let mut stream = dial(cluster.ports(2).client);
    let request = format!("MSET {a} 1 {b} 2 {c} 3\r\nMGET {a} {b} {c}\r\nPING\r\n*1\r\n$x\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    assert_eq!(
        read_to_end(&mut stream),
        "+OK\r\n*3\r\n$1\r\n1\r\n$1\r\n2\r\n$1\r\n3\r\n+PONG\r\n\
         -ERR Protocol error: invalid bulk length\r\n"
    );
}

#[test]
fn requests_can_be_split_at_any_byte() {
    let cluster = Cluster::start();
    let key = cluster.key_on(3, "pieces");
    let len = key.len();
    let request = format!(
        "*3\r\n$3\r\nSET\r\n${len}\r\n{key}\r\n$5\r\nhello\r\n*2\r\n$3\r\nGET\r\n${len}\r\n{key}\r\n"
    );
    for split in 1..request.len() {
        let mut stream = dial(cluster.ports(1).client);
        let (first, second) = request.as_bytes().split_at(split);
        stream.write_all(first).unwrap();
        stream.flush().unwrap();
        stream.write_all(second).unwrap();
        expect(&mut stream, "+OK\r\n$5\r\nhello\r\n");
    }
}

#[test]
fn inline_commands_and_empty_lines_are_understood() {
    let cluster = Cluster::start();
    let key = cluster.key_on(2, "inline");
    let mut stream = dial(cluster.ports(1).client);
    let request = format!("\r\nset {key} \"two words\"\r\n*0\r\nget {key}\r\nPING\n");
    stream.write_all(request.as_bytes()).unwrap();
    expect(&mut stream, "+OK\r\n$9\r\ntwo words\r\n+PONG\r\n");
}

#[test]
fn quit_answers_and_closes() {
    let cluster = Cluster::start();
    let mut stream = dial(cluster.ports(1).client);
    stream.write_all(b"PING\r\nQUIT\r\nPING\r\n").unwrap();
    assert_eq!(read_to_end(&mut stream), "+PONG\r\n+OK\r\n");
}

/// Replies to a client that keeps sending but never reads must not accumulate without bound.
#[test]
fn client_that_does_not_read_uses_bounded_memory() {
    const FOR: Duration = Duration::from_secs(2);
    const MEMORY_MAX: u64 = 400 << 20;
    let mut cluster = Cluster::start();
    assert_eq!(cluster.connect(1).call("CONFIG SET maxmemory-clients 64mb"), "OK");
    let key = cluster.key_on(2, "burden");
    let mut bystander = cluster.connect(1);
    assert_eq!(bystander.call(&format!("SET {key} {}", "x".repeat(100_000))), "OK");
    let mut stream = dial(cluster.ports(1).client);
    stream.set_write_timeout(Some(Duration::from_millis(500))).unwrap();
    // Request 1.6 GB of replies. The node closes the connection when its output buffer reaches the
    // limit.
    let request = format!("GET {key}\r\n").repeat(1_000);
    let _ = (0..16).try_for_each(|_| stream.write_all(request.as_bytes()));
    let begun = Instant::now();
    while begun.elapsed() < FOR {
        assert_eq!(bystander.call(&format!("STRLEN {key}")), "100000");
    }
    for id in [1, 2] {
        let held = cluster.process(id).memory();
        assert!(held < MEMORY_MAX, "node {id} holds {} MiB", held >> 20);
    }
    drop(stream);
    assert_eq!(bystander.call("PING"), "PONG");
}

/// A web page can make a browser send any body to any port. As in Redis, an HTTP line closes the
/// connection before any later command is executed.
#[test]
fn http_request_closes_the_connection_without_effect() {
    let cluster = Cluster::start_in_memory();
    for request in [
        "POST / HTTP/1.1\r\nSET web 1\r\n",
        "post\r\nSET web 1\r\n",
        "GET / HTTP/1.1\r\nHost: x\r\n\r\nSET web 1\r\n",
        "OPTIONS / HTTP/1.1\r\nHOST:\r\nSET web 1\r\n",
        "MULTI\r\nSET web 1\r\nhost: x\r\nEXEC\r\n",
        "*1\r\n$4\r\nPOST\r\nSET web 1\r\n",
        "CLIENT REPLY OFF\r\nPOST x\r\nSET web 1\r\n",
    ] {
        let mut stream = dial(cluster.ports(1).client);
        stream.write_all(request.as_bytes()).unwrap();
        let received = read_to_end(&mut stream);
        assert!(
            !received.to_lowercase().contains("post") && !received.contains("host"),
            "{received}"
        );
        assert_eq!(cluster.connect(2).call("EXISTS web"), "0", "{request:?}");
    }
    let log = cluster.wait_log(1, &["it sent an HTTP request"]);
    let warned = log.matches("it sent an HTTP request").count();
    assert!(warned <= 2, "expected one warning per worker per minute, got {warned}");
}

/// Many client libraries write a whole pipeline before they read the first reply.
#[test]
fn a_client_that_writes_everything_before_it_reads_is_served() {
    let cluster = Cluster::start_in_memory_with("limits: { output_timeout: 20s }\n");
    for node in [1, 3] {
        let key = cluster.key_on(1, "pipeline");
        let large = "x".repeat(8 << 20);
        let set = |value: &str| {
            format!("*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n${}\r\n{value}\r\n", key.len(), value.len())
        };
        let mut stream = dial(cluster.ports(node).client);
        stream.set_write_timeout(stream.read_timeout().unwrap()).unwrap();
        stream.write_all(set(&large).as_bytes()).unwrap();
        expect(&mut stream, "+OK\r\n");
        // Each reply is as long as the next request.
        let request = format!("GET {key}\r\n{}", set(&large));
        stream.write_all(request.repeat(4).as_bytes()).unwrap();
        let reply = format!("${}\r\n{large}\r\n+OK\r\n", large.len());
        expect(&mut stream, &reply.repeat(4));

        let value = "x".repeat(1000);
        let short = format!("SET {key} {value}\r\n");
        stream.write_all(short.as_bytes()).unwrap();
        expect(&mut stream, "+OK\r\n");
        stream.write_all(format!("GET {key}\r\n").repeat(60_000).as_bytes()).unwrap();
        let reply = format!("$1000\r\n{value}\r\n");
        for _ in 0..60 {
            expect(&mut stream, &reply.repeat(1000));
        }
        // All requests are answered even after the client half-closes the connection.
        stream.write_all(format!("GET {key}\r\n").repeat(20_000).as_bytes()).unwrap();
        stream.shutdown(std::net::Shutdown::Write).unwrap();
        assert_eq!(read_to_end(&mut stream).len(), reply.len() * 20_000);
    }
}

/// Unread replies are buffered only up to a limit, however many requests the client sends.
#[test]
fn a_client_that_never_reads_is_closed_at_its_limit() {
    let cluster = Cluster::start_in_memory();
    assert_eq!(cluster.connect(1).call("CONFIG SET maxmemory-clients 12mb"), "OK");
    let key = cluster.key_on(1, "deaf");
    let mut client = cluster.connect(1);
    client.call(&format!("SET {key} {}", "x".repeat(100_000)));
    let mut unresponsive = dial(cluster.ports(1).client);
    unresponsive.set_write_timeout(Some(crate::harness::TIMEOUT)).unwrap();
    let gets = format!("GET {key}\r\n").repeat(10_000);
    let written = (0..200).map(|_| unresponsive.write_all(gets.as_bytes())).find(Result::is_err);
    let error = written.expect("the connection is eventually closed").unwrap_err();
    assert_ne!(error.kind(), std::io::ErrorKind::WouldBlock, "{error}");
    cluster.wait_log(1, &["closing client", "short of memory for clients"]);
    assert_eq!(client.call("PING"), "PONG");
}
