//! Tests of `MIGRATE`. A scripted target decides when the command may proceed, which makes its
//! races deterministic.

use crate::harness::{Client, Cluster, TIMEOUT, expect, free_port, show};
use crate::sources::{PROGRAMS, REDIS_7, Source, fill};
use quorate_resp::Value;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

/// The length of a string whose listpack entry depends on the server's version.
const DISPUTED_BYTES: usize = 16_378;

/// The target's side of a `MIGRATE`.
struct Target {
    stream: TcpStream,
}

impl Target {
    /// Sends `MIGRATE` for `key`, and accepts its connection.
    fn accept(client: &mut Client, key: &str) -> Target {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port().to_string();
        client.send(&["MIGRATE", "127.0.0.1", &port, key, "3", "60000"]);
        let (mut stream, _) = listener.accept().unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        expect(&mut stream, "*2\r\n$6\r\nSELECT\r\n$1\r\n3\r\n");
        stream.write_all(b"+OK\r\n").unwrap();
        expect(&mut stream, "*2\r\n$4\r\nINFO\r\n$6\r\nserver\r\n");
        stream.write_all(b"-NOPERM\r\n").unwrap();
        Target { stream }
    }

    /// Reads a request, and returns its arguments on one line.
    fn request(&mut self) -> String {
        let (mut input, mut byte) = (Vec::new(), [0]);
        loop {
            self.stream.read_exact(&mut byte).unwrap();
            input.push(byte[0]);
            if let Some((Value::Array(args), _)) = Value::parse(&input).unwrap() {
                let show = |arg: &Value| match arg {
                    Value::Bulk(bytes) => bytes.escape_ascii().to_string(),
                    other => panic!("{other:?}"),
                };
                return args.iter().map(show).collect::<Vec<_>>().join(" ");
            }
        }
    }

    fn reply(&mut self, line: &str) {
        self.stream.write_all(format!("{line}\r\n").as_bytes()).unwrap();
    }
}

#[test]
fn migrate_loses_no_racing_write_and_blocks_no_client() {
    let cluster = Cluster::start();
    let (mut mover, mut writer) = (cluster.connect(1), cluster.connect(2));

    // A write while the target works is sent in a second attempt.
    assert_eq!(writer.call("SET key old"), "OK");
    let mut target = Target::accept(&mut mover, "key");
    let first = target.request();
    assert!(
        first.starts_with(r"RESTORE key 0 \x00\x03old") && !first.ends_with("REPLACE"),
        "{first}"
    );
    assert_eq!(writer.call("SET key new"), "OK");
    target.reply("+OK");
    let second = target.request();
    assert!(second.contains("new") && second.ends_with(" REPLACE"), "{second}");
    target.reply("+OK");
    assert_eq!(mover.next(TIMEOUT).unwrap(), "OK");
    assert_eq!(writer.call("EXISTS key"), "0");

    // A key that vanishes may have been moved by another MIGRATE, so the target keeps its copy.
    assert_eq!(writer.call("SET key old"), "OK");
    let mut targets = [&mut mover, &mut writer].map(|client| Target::accept(client, "key"));
    for target in &mut targets {
        target.request();
    }
    targets[0].reply("+OK");
    assert_eq!(mover.next(TIMEOUT).unwrap(), "OK");
    targets[1].reply("+OK");
    assert_eq!(targets[1].stream.read(&mut [0]).unwrap(), 0, "nothing more is sent");
    assert!(writer.next(TIMEOUT).unwrap().contains("deleted or moved by another client"));

    // A key that keeps changing stays here.
    assert_eq!(writer.call("INCR hot"), "1");
    let mut target = Target::accept(&mut mover, "hot");
    for _ in 0..16 {
        target.request();
        writer.call("INCR hot");
        target.reply("+OK");
    }
    assert!(mover.next(TIMEOUT).unwrap().contains("changed during 16 attempts"));
    assert_eq!(writer.call("GET hot"), "\"17\"");

    // So does a key that the target has not clearly accepted.
    for (reply, error) in [("-BUSYKEY exists", "error: BUSYKEY"), ("HTTP/1.1 400", "IOERR")] {
        let mut target = Target::accept(&mut mover, "hot");
        target.request();
        target.reply(reply);
        assert!(mover.next(TIMEOUT).unwrap().contains(error), "{reply}");
    }
    // Without the target's version, a stream that could crash it is not sent.
    writer.call(&format!("XADD disputed 1-1 field {}", "x".repeat(DISPUTED_BYTES)));
    let mut target = Target::accept(&mut mover, "disputed");
    assert_eq!(target.stream.read(&mut [0]).unwrap(), 0, "nothing is sent");
    assert!(mover.next(TIMEOUT).unwrap().contains("depends on the target's version"));
    assert_eq!(writer.call("XLEN disputed"), "1");
    writer.call("XADD plain 1-1 field value");
    let mut target = Target::accept(&mut mover, "plain");
    target.request();
    target.reply("+OK");
    assert_eq!(mover.next(TIMEOUT).unwrap(), "OK");

    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    for port in [silent.local_addr().unwrap().port(), free_port()] {
        assert!(mover.call(&format!("MIGRATE 127.0.0.1 {port} hot 0 50")).starts_with("-IOERR"));
    }
    assert_eq!(mover.call("MIGRATE 127.0.0.1 1 missing 0 50"), "NOKEY");
    assert_eq!(writer.call("GET hot"), "\"17\"");

    // Permissions cover the keys after KEYS, and monitors do not see passwords.
    assert_eq!(writer.call("ACL SETUSER app on >secret ~app:* +@all"), "OK");
    assert_eq!(writer.call("ACL SETUSER safe on >secret ~* +@all -@dangerous"), "OK");
    assert_eq!(mover.call("MONITOR"), "OK");
    let mut client = cluster.connect(1);
    assert_eq!(client.call("MIGRATE 127.0.0.1 1 missing 0 50 AUTH hunter2"), "NOKEY");
    let seen = std::iter::from_fn(|| mover.next(TIMEOUT)).find(|line| line.contains("MIGRATE"));
    assert!(!seen.unwrap().contains("hunter2"));
    for (user, key, reply) in
        [("app", "app:2", "NOKEY"), ("app", "hot", "-NOPERM"), ("safe", "x", "-NOPERM")]
    {
        assert_eq!(client.call(&format!("AUTH {user} secret")), "OK");
        let request = ["MIGRATE", "127.0.0.1", "1", "", "0", "50", "KEYS", "app:1", key];
        assert!(show(&client.query(&request)).starts_with(reply), "{user} {key}");
    }
}

#[test]
#[ignore = "needs Redis and Valkey: run .ci/run processes"]
fn migrate_moves_every_type_to_real_servers() {
    let cluster = Cluster::start();
    let mut client = cluster.connect(1);
    fill(&mut client, false);
    client.call(&format!("XADD disputed 1-1 field {}", "x".repeat(DISPUTED_BYTES)));
    client.call("XADD disputed 2-1 field last");
    let reads = ["XRANGE disputed - +", "XREVRANGE disputed + -", "XRANGE stream:groups - +"];
    let expected = reads.map(|read| client.call(read));
    let keys: Vec<String> = redis::from_redis_value(client.query(&["KEYS", "*"]).unwrap()).unwrap();
    for program in PROGRAMS.into_iter().rev() {
        let target = Source::start_with(program, &["--requirepass", "secret"]);
        let port = target.port.to_string();
        let mut migrate = |options: &[&str]| {
            let mut request = vec!["MIGRATE", "127.0.0.1", &port, "", "2", "20000"];
            request.extend(options.iter().copied().chain(["KEYS", "missing"]));
            request.extend(keys.iter().map(String::as_str));
            show(&client.query(&request))
        };
        assert!(migrate(&["AUTH", "wrong"]).contains("replied with error: WRONGPASS"));
        let mut other = target.connect();
        other.pipeline(&["AUTH secret".into(), "SELECT 2".into()]);
        if program == REDIS_7 {
            assert_eq!(migrate(&["AUTH", "secret"]), "OK");
            assert_eq!(client.call("DBSIZE"), "0");
        } else {
            assert_eq!(migrate(&["COPY", "AUTH", "secret"]), "OK");
            assert!(migrate(&["AUTH", "secret"]).contains("BUSYKEY"));
            assert_eq!(migrate(&["COPY", "REPLACE", "AUTH2", "default", "secret"]), "OK");
        }
        assert_eq!(other.call("DBSIZE"), keys.len().to_string());
        assert!(reads.map(|read| other.call(read)) == expected, "{program}");
        assert_eq!(other.call("LLEN list:quicklist"), "3000");
        assert!(other.call("TTL string:expiring").parse::<i64>().unwrap() > 0);

        // Field expiry is never dropped: a server without it rejects the hash, which stays here.
        client.call("HSET fields a 1 b 2");
        client.call("HPEXPIREAT fields 4000000000000 FIELDS 1 a");
        let reply = client.call(&format!("MIGRATE 127.0.0.1 {port} fields 2 20000 AUTH secret"));
        assert_eq!(reply == "OK", program != REDIS_7, "{program}: {reply}");
        let owner = if program == REDIS_7 { &mut client } else { &mut other };
        assert_eq!(owner.call("HPEXPIRETIME fields FIELDS 2 a b"), "[4000000000000 -1]");
    }
}
