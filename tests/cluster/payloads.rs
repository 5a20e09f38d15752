//! Tests that `DUMP` and `RESTORE` move values of every type to and from a real redis-server.

use crate::harness::Cluster;
use crate::sources::{REDIS_7, Source};
use redis::{Connection, Value, cmd};
use std::fmt::Write as _;

fn connect(port: u16) -> Connection {
    let client = redis::Client::open(format!("redis://127.0.0.1:{port}/")).unwrap();
    client.get_connection().unwrap()
}

fn query(connection: &mut Connection, line: &str) -> Value {
    let mut words = line.split(' ');
    let mut command = cmd(words.next().unwrap());
    for word in words {
        command.arg(word);
    }
    command.query(connection).unwrap_or_else(|error| panic!("{line:.100}: {error}"))
}

/// Returns `count` strings of varied lengths and forms, including integers.
fn words(count: usize, longest: usize) -> Vec<String> {
    let word = |at: usize| match at % 4 {
        0 => (at as i64 * 7_919 - 300).pow(1 + at as u32 % 4).to_string(),
        1 => format!("word{at}"),
        2 => format!("{at}-{}", "ab".repeat(at * 37 % longest.max(2) / 2)),
        _ => format!("{at}{}", "x".repeat(at * 31 % longest)),
    };
    (0..count).map(word).collect()
}

/// Returns `command` with `arguments` appended, separated by spaces.
fn many(command: &str, arguments: impl IntoIterator<Item = String>) -> String {
    arguments.into_iter().fold(command.to_owned(), |mut line, argument| {
        let _ = write!(line, " {argument}");
        line
    })
}

/// Reads a key's value and returns it in a canonical form for comparison.
fn show(connection: &mut Connection, kind: &str, key: &str) -> Vec<String> {
    let lines: &[&str] = match kind {
        "string" => &["GET KEY"],
        "list" => &["LRANGE KEY 0 -1"],
        "set" => &["SMEMBERS KEY"],
        "hash" => &["HGETALL KEY"],
        "zset" => &["ZRANGE KEY 0 -1 WITHSCORES"],
        _ => &["XRANGE KEY - +", "XPENDING KEY group", "XPENDING KEY group - + 100 bob"],
    };
    let mut shown = vec![format!("{:?}", query(connection, &format!("TYPE {key}")))];
    for line in lines {
        match query(connection, &line.replace("KEY", key)) {
            Value::Array(elements) if kind == "hash" => {
                shown.extend(elements.chunks(2).map(|pair| format!("{pair:?}")));
            }
            Value::Array(elements) if !line.starts_with("XPENDING") => {
                shown.extend(elements.iter().map(|element| format!("{element:?}")));
            }
            // Compare only the number of rows, because the idle time (the third field) differs
            // between servers.
            Value::Array(rows) if line.ends_with("bob") => {
                shown.push(rows.len().to_string());
            }
            other => shown.push(format!("{other:?}")),
        }
    }
    if matches!(kind, "set" | "hash") {
        shown.sort_unstable();
    }
    shown
}

/// A test value, defined by the commands that create it. If `ordered` is true, its elements have a
/// fixed order, so both servers must produce the same payload.
struct TestValue {
    name: &'static str,
    kind: &'static str,
    lines: Vec<String>,
    ordered: bool,
}

fn values() -> Vec<TestValue> {
    let pairs = |words: Vec<String>| words.into_iter().flat_map(|word| [word.clone(), word]);
    let scored = |words: Vec<String>| {
        words.into_iter().enumerate().flat_map(|(at, word)| [(at as f64 / 8.0).to_string(), word])
    };
    let integers = |step: i64| (0..300).map(move |at| (at * step - 70).to_string());
    let entries = |count: usize| {
        let entry = |(at, word): (usize, String)| {
            format!("XADD KEY {}-{} field {word} n {at}", 5 + at / 3, at % 3)
        };
        words(count, 60).into_iter().enumerate().map(entry).collect::<Vec<_>>()
    };
    let made = |name, kind, lines, ordered| TestValue { name, kind, lines, ordered };
    let one = |line| vec![line];
    let mut grouped = entries(30);
    grouped.extend(
        [
            "XGROUP CREATE KEY group 0",
            "XREADGROUP GROUP group bob COUNT 7 STREAMS KEY >",
            "XREADGROUP GROUP group eve COUNT 2 STREAMS KEY >",
            "XACK KEY group 5-0",
            "XDEL KEY 5-1 9-0",
        ]
        .map(str::to_owned),
    );
    vec![
        made("string", "string", one("SET KEY hello-hello-hello-hello-hello".into()), true),
        made("list", "list", one(many("RPUSH KEY", words(50, 60))), true),
        made("long list", "list", one(many("RPUSH KEY", words(4_000, 300))), true),
        made("integers", "set", one(many("SADD KEY", integers(3))), true),
        made("wide integers", "set", one(many("SADD KEY", integers(1 << 40))), true),
        made("set", "set", one(many("SADD KEY", words(90, 40))), false),
        made("large set", "set", one(many("SADD KEY", words(2_000, 90))), false),
        made("hash", "hash", one(many("HSET KEY", pairs(words(200, 60)))), true),
        made("large hash", "hash", one(many("HSET KEY", pairs(words(2_000, 90)))), false),
        made("sorted set", "zset", one(many("ZADD KEY", scored(words(100, 50)))), true),
        made("large sorted set", "zset", one(many("ZADD KEY", scored(words(2_000, 90)))), true),
        made(
            "stream",
            "stream",
            [entries(500), one("XGROUP CREATE KEY group 0".into())].concat(),
            true,
        ),
        made("grouped stream", "stream", grouped, false),
    ]
}

#[test]
#[ignore = "needs redis-server: run .ci/run processes"]
fn dump_payloads_round_trip_through_redis() {
    let redis = Source::start(REDIS_7);
    let cluster = Cluster::start();
    let mut theirs = connect(redis.port);
    for (at, TestValue { name, kind, lines, ordered }) in values().into_iter().enumerate() {
        let mut ours = connect(cluster.ports(1 + at as u16 % 3).client);
        for line in &lines {
            for side in [&mut ours, &mut theirs] {
                query(side, &line.replace("KEY", "made"));
            }
        }
        let expected = show(&mut theirs, kind, "made");
        assert_eq!(show(&mut ours, kind, "made"), expected, "{name}");
        let payloads = [&mut ours, &mut theirs].map(|side| {
            cmd("DUMP").arg("made").query::<Vec<u8>>(side).expect("a value has a payload")
        });
        assert!(!ordered || payloads[0] == payloads[1], "{name}: the payloads differ");
        for (side, payload) in [&mut ours, &mut theirs].into_iter().zip(payloads.iter().rev()) {
            cmd("RESTORE").arg("brought").arg(0).arg(payload).exec(side).expect(name);
            assert_eq!(show(side, kind, "brought"), expected, "{name}");
            query(side, "DEL made brought");
        }
    }
}
