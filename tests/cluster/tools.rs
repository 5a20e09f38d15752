//! Tests of the commands and statistics that monitoring and administration tools use.

use crate::harness::{Client, Cluster, TIMEOUT, dial, eventually, expect, read_some, read_to_end};
use std::collections::BTreeMap;
use std::io::Write;

fn text(client: &mut Client, words: &[&str]) -> String {
    redis::from_redis_value(client.query(words).unwrap()).unwrap()
}

/// Returns the value of an `INFO` field, if it is present.
fn info(client: &mut Client, name: &str) -> Option<String> {
    let all = text(client, &["INFO", "all"]);
    all.lines().find_map(|line| Some(line.strip_prefix(name)?.strip_prefix(':')?.to_owned()))
}

fn number(client: &mut Client, name: &str) -> f64 {
    info(client, name).unwrap_or_else(|| panic!("no {name}")).parse().unwrap()
}

/// Returns the numeric `name=value` pairs of an `INFO` field or a `CLIENT LIST` line.
fn figures(line: &str) -> BTreeMap<String, f64> {
    let pairs = line.split([' ', ',', '\n']).filter_map(|pair| pair.split_once('='));
    pairs.filter_map(|(name, value)| Some((name.to_owned(), value.parse().ok()?))).collect()
}

/// Returns the names and call counts in the reply to `LATENCY HISTOGRAM`.
fn histograms(client: &mut Client, names: &[&str]) -> Vec<(String, u64)> {
    type Entry = (String, u64, String, Vec<u64>);
    let reply = client.query(&[&["LATENCY", "HISTOGRAM"], names].concat()).unwrap();
    let entries: BTreeMap<String, Entry> = redis::from_redis_value(reply).unwrap();
    let calls = |(name, (_, calls, _, steps)): (String, Entry)| {
        assert_eq!(steps.last(), Some(&calls), "{name}: {steps:?}");
        (name, calls)
    };
    entries.into_iter().map(calls).collect()
}

#[test]
fn statistics_describe_commands_clients_and_keys() {
    let cluster = Cluster::start();
    let (mut client, mut other) = (cluster.connect(1), cluster.connect(1));

    // Each command is one sample, whether it is pipelined or runs on every partition.
    assert_eq!(client.call("CONFIG RESETSTAT"), "OK");
    let offset = number(&mut client, "master_repl_offset");
    let sets: Vec<String> =
        (0..40).map(|n| format!("SET k{n} v EX {}", 1000 + n % 2 * 2000)).collect();
    client.pipeline(&sets);
    for line in ["SET k0 v EX 1000", "DBSIZE", "DEBUG SLEEP 0.02", "CONFIG GET port", "SET plain v"]
    {
        other.call(line);
    }
    let expected = [("config|get", 1), ("config|resetstat", 1), ("dbsize", 1), ("set", 42)];
    assert_eq!(
        histograms(&mut client, &["SET", "set", "config", "dbsize", "lpush", "nosuch"]),
        expected.map(|(name, calls)| (name.to_owned(), calls))
    );
    let percentiles = |client: &mut Client| info(client, "latency_percentiles_usec_debug");
    let sleep = figures(&percentiles(&mut client).unwrap());
    assert!(sleep.keys().eq(["p50", "p99", "p99.9"]) && sleep["p50"] >= 20_000.0, "{sleep:?}");
    assert_eq!(client.call("CONFIG SET latency-tracking-info-percentiles 25.0"), "OK");
    assert!(figures(&percentiles(&mut client).unwrap()).keys().eq(["p25"]));
    assert_eq!(client.call("CONFIG SET latency-tracking no"), "OK");
    other.call("SET plain v");
    assert_eq!(histograms(&mut client, &["set"])[0].1, 42);
    assert_eq!(percentiles(&mut client), None);
    assert_eq!(client.call("CONFIG RESETSTAT"), "OK");
    assert_eq!(histograms(&mut client, &[]), []);

    let table = eventually("the node has all keys", TIMEOUT, || {
        Some(figures(&info(&mut client, "db0")?)).filter(|table| table["keys"] == 41.0)
    });
    assert!((1_700_000.0..=2_001_000.0).contains(&table["avg_ttl"]), "{table:?}");
    assert!(number(&mut client, "master_repl_offset") > offset);
    assert!(number(&mut client, "total_system_memory") > number(&mut client, "used_memory_rss"));
    assert!(number(&mut client, "mem_fragmentation_ratio") > 1.0);

    let mut watcher = dial(cluster.ports(1).client);
    let requests = "CLIENT SETNAME w\r\nWATCH a b\r\nMULTI\r\nSET a 12345\r\n";
    let replies = "+OK\r\n+OK\r\n+OK\r\n+QUEUED\r\n";
    watcher.write_all(requests.as_bytes()).unwrap();
    expect(&mut watcher, replies);
    let list = text(&mut client, &["CLIENT", "LIST"]);
    let line = figures(list.lines().find(|line| line.contains(" name=w ")).unwrap());
    let names = ["watch", "multi", "multi-mem", "tot-cmds", "tot-net-in", "tot-net-out"];
    let expected =
        [2, 1, 9 + 3 * quorate_base::size::ARGUMENT_BYTES, 4, requests.len(), replies.len()];
    assert_eq!(names.map(|name| line[name] as usize), expected, "{list}");
    assert!(line["fd"] > 2.0 && line["rbp"] >= 9.0 && line["read-events"] >= 1.0, "{list}");

    // `MAXAGE` spares the clients that are younger.
    assert_eq!(client.call("CLIENT KILL MAXAGE 100000"), "0");
    let id = line["id"];
    eventually("the client is old enough to be killed", TIMEOUT, || {
        (client.call(&format!("CLIENT KILL ID {id} MAXAGE 1")) == "1").then_some(())
    });
    assert_eq!(read_to_end(&mut watcher), "");
}

#[test]
fn script_commands_are_monitored_and_counted_once() {
    let cluster = Cluster::start();
    let mut client = cluster.connect(1);
    let keys = cluster.keys_everywhere("s", 1);
    let [here, there, third] = &keys[..] else { panic!("one key per node") };
    let mut monitor = dial(cluster.ports(1).client);
    monitor.write_all(b"MONITOR\r\n").unwrap();
    expect(&mut monitor, "+OK\r\n");

    // The first two calls run at their key's leader. The third runs again under locks after it has
    // discovered an undeclared key.
    let incr = "redis.call('incr', KEYS[1]) return redis.call('incr', ARGV[1])";
    for (declared, second, reply) in [(here, here, "2"), (there, there, "2"), (here, third, "1")] {
        assert_eq!(text(&mut client, &["EVAL", incr, "1", declared, second]), reply);
    }
    let errors = "redis.pcall('incr') redis.pcall('lpush', KEYS[1], 'a b') \
        redis.call('select', 3) return redis.call('echo', string.rep('x', 300000)):len()";
    client.call("MULTI");
    client.call(&format!("INCR {third}"));
    client.query(&["EVAL", errors, "1", here]).unwrap();
    assert_eq!(client.call("EXEC"), "[2 300000]");

    client.call("ECHO finished");
    let mut seen = String::new();
    while !seen.contains("finished") {
        seen += &read_some(&mut monitor);
    }
    let scripted = seen.lines().filter(|line| line.contains(" lua] "));
    let scripted: Vec<&str> = scripted.map(|line| line.split_once(' ').unwrap().1).collect();
    let increments = [here, here, there, there, here, third];
    let mut expected = increments.map(|key| format!(r#"[0 lua] "incr" "{key}""#)).to_vec();
    expected.push(format!(r#"[0 lua] "lpush" "{here}" "a b""#));
    expected.push(r#"[3 lua] "select" "3""#.into());
    expected.push(r#"[3 lua] "... (1 more commands)""#.into());
    assert_eq!(scripted, expected);

    let total = |command: &str, figure: &str| -> f64 {
        let lines = cluster.ids().filter_map(|id| info(&mut cluster.connect(id), command));
        lines.map(|line| figures(&line)[figure]).sum()
    };
    assert_eq!(total("cmdstat_incr", "calls"), 7.0);
    assert_eq!(total("cmdstat_incr", "rejected_calls"), 1.0);
    assert_eq!(total("cmdstat_lpush", "failed_calls"), 1.0);
}

#[test]
fn shutdown_stops_one_node_gracefully() {
    let mut cluster = Cluster::start();
    let key = cluster.key_led_by(1, "kept");
    let mut client = cluster.connect(1);
    assert_eq!(client.call("SHUTDOWN ABORT"), "-ERR No shutdown in progress.");
    assert_eq!(client.call("ACL SETUSER app on >pw ~* alldbs +@all -@dangerous"), "OK");
    assert_eq!(client.call("AUTH app pw"), "OK");
    assert!(client.call("SHUTDOWN").starts_with("-NOPERM"));

    // Earlier commands are answered, and later ones are not executed.
    let mut admin = dial(cluster.ports(1).client);
    admin.write_all(format!("SET {key} 1\r\nSHUTDOWN SAVE\r\nSET {key} 2\r\n").as_bytes()).unwrap();
    assert_eq!(read_to_end(&mut admin), "+OK\r\n");
    assert!(cluster.process(1).wait().success());
    cluster.wait_log(1, &["user default, requested a shutdown"]);
    cluster.wait_log(1, &["handed over"]);

    // With `NOW`, the other nodes take over as they do after a crash.
    cluster.kill(1);
    cluster.spawn(1);
    cluster.wait_ready(1);
    cluster.key_led_by(2, "led");
    let mut admin = dial(cluster.ports(2).client);
    admin.write_all(b"SHUTDOWN NOSAVE NOW\r\n").unwrap();
    assert_eq!(read_to_end(&mut admin), "");
    assert!(cluster.process(2).wait().success());
    assert!(!cluster.log(2).contains("handed over"));
    eventually("the acknowledged write is read", TIMEOUT, || {
        (cluster.connect(1).call(&format!("GET {key}")) == "\"1\"").then_some(())
    });
}
