//! Tests of server and connection commands, and of the limits on clients and peers.

use crate::harness::{
    Client, Cluster, Protocol, TIMEOUT, dial, eventually, expect, read_retrying, read_to_end, show,
};
use quorate::net::frame;
use quorate_base::ids::{Incarnation, NodeId};
use quorate_cluster::barrier::Hello;
use quorate_cluster::version::NEWEST;
use quorate_wire::Packet;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

/// Extra configuration for tests that need two worker threads per node, so that commands about all
/// clients must cover both. It is empty because the harness already configures two.
const TWO_THREADS: &str = "";

/// Sends `CLIENT PAUSE WRITE` and then `requests` to node 1, and waits until the node holds one of
/// them. Returns the paused client, which has read the reply to the pause, and a second client.
pub fn pause_with(cluster: &Cluster, requests: &[&str]) -> (Client, Client) {
    let (mut paused, mut other) = (cluster.connect(1), cluster.connect(1));
    let lines = ["CLIENT PAUSE 600000 WRITE"].iter().chain(requests);
    paused.send_all(&lines.map(|line| line.to_string()).collect::<Vec<_>>());
    assert_eq!(paused.next(TIMEOUT).unwrap(), "OK");
    eventually("the write is paused", TIMEOUT, || {
        (info_number(&mut other, "blocked_clients") == Some(1)).then_some(())
    });
    (paused, other)
}

/// Returns a numeric field of `INFO`.
pub fn info_number(client: &mut Client, field: &str) -> Option<u64> {
    let info = client.call("INFO all");
    let begin = info.find(&format!("\\n{field}:"))? + field.len() + 3;
    let rest: String = info[begin..].chars().take_while(char::is_ascii_digit).collect();
    rest.parse().ok()
}

/// Returns a field from one line of `CLIENT LIST`.
fn field<'l>(line: &'l str, name: &str) -> &'l str {
    let found = line.split(' ').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
    found.unwrap_or_else(|| panic!("no {name} in {line}"))
}

/// Returns the lines of `CLIENT LIST`.
fn clients(client: &mut Client) -> Vec<String> {
    let list = client.call("CLIENT LIST");
    list.trim_matches('"').split("\\n").filter(|l| !l.is_empty()).map(str::to_owned).collect()
}

#[test]
fn clients_on_all_threads_are_listed_named_and_killed() {
    let cluster = Cluster::start_with(TWO_THREADS);
    let mut all: Vec<Client> = (0..6).map(|_| cluster.connect(1)).collect();
    for (n, client) in all.iter_mut().enumerate() {
        assert_eq!(client.call(&format!("CLIENT SETNAME c{n}")), "OK");
    }
    all[3].call("SELECT 5");
    all[3].call("GET x");
    let lines = clients(&mut all[0]);
    assert_eq!(lines.len(), 6, "{lines:?}");
    let of = |name: &str| lines.iter().find(|line| field(line, "name") == name).unwrap().clone();
    assert_eq!((field(&of("c3"), "db"), field(&of("c3"), "cmd")), ("5", "get"));
    assert_eq!(field(&of("c0"), "cmd"), "client|list");
    assert_eq!(field(&of("c1"), "flags"), "N");
    let ids: Vec<u64> = lines.iter().map(|line| field(line, "id").parse().unwrap()).collect();
    assert!(ids.is_sorted() && ids.windows(2).all(|pair| pair[0] < pair[1]), "{ids:?}");

    // Test the old syntax, the filter syntax, and a client that kills itself.
    let victim = of("c1");
    assert_eq!(all[0].call(&format!("CLIENT KILL {}", field(&victim, "addr"))), "OK");
    assert_eq!(
        all[0].call(&format!("CLIENT KILL {}", field(&victim, "addr"))),
        "-ERR No such client"
    );
    assert_eq!(all[0].call(&format!("CLIENT KILL ID {}", field(&of("c2"), "id"))), "1");
    assert!(all[1].query(&["PING"]).is_err() && all[2].query(&["PING"]).is_err());
    assert_eq!(clients(&mut all[0]).len(), 4, "killed clients leave the list immediately");
    eventually("their connections are closed", TIMEOUT, || {
        (info_number(&mut all[0], "connected_clients") == Some(4)).then_some(())
    });
    assert_eq!(all[0].call("CLIENT KILL TYPE pubsub"), "0");
    assert_eq!(all[0].call("CLIENT KILL TYPE normal"), "3");
    assert_eq!(all[0].call("PING"), "PONG");
    assert_eq!(all[0].call("CLIENT KILL TYPE normal SKIPME no"), "1");
    assert!(all[0].query(&["PING"]).is_err());
}

#[test]
fn client_list_shows_buffer_sizes() {
    let cluster = Cluster::start();
    let mut watcher = cluster.connect(1);
    let mut half = dial(cluster.ports(1).client);
    half.write_all(b"*2\r\n$3\r\nGET\r\n$100\r\nabc").unwrap();
    eventually("the partial request is buffered", TIMEOUT, || {
        clients(&mut watcher).iter().any(|line| field(line, "qbuf") == "22").then_some(())
    });
    // A client that does not read has buffered replies.
    let key = cluster.key_on(1, "big");
    watcher.call(&format!("SET {key} {}", "x".repeat(1 << 20)));
    let request = format!("GET {key}\r\n").repeat(40);
    half.write_all(&[&[b'k'; 97][..], b"\r\n", request.as_bytes()].concat()).unwrap();
    eventually("replies are buffered", TIMEOUT, || {
        let waits = |line: &String| field(line, "omem").parse::<u64>().unwrap() > 0;
        clients(&mut watcher).iter().any(waits).then_some(())
    });
}

#[test]
fn a_pause_of_writes_holds_messages_and_lets_read_only_scripts_run() {
    let cluster = Cluster::start_in_memory();
    let (mut admin, mut reader) = (cluster.connect(1), cluster.connect(1));
    // Another node loads them, so the paused node has not seen their flags.
    let mut loader = cluster.connect(2);
    let script = "#!lua flags=no-writes\nreturn 1";
    let sha = show(&loader.query(&["SCRIPT", "LOAD", script]));
    let library = "#!lua name=lib\nredis.register_function('write', function() return 1 end) \
        redis.register_function{function_name='read', callback=function() return 1 end, \
        flags={'no-writes'}}";
    loader.query(&["FUNCTION", "LOAD", library]).unwrap();
    assert_eq!(admin.call("CLIENT PAUSE 600000 WRITE"), "OK");
    let writes = ["PUBLISH c m", "SPUBLISH c m", "PFCOUNT h", "FCALL write 0", "EVAL return(1) 0"];
    let mut writers = writes.map(|line| {
        let mut writer = cluster.connect(1);
        writer.send(&line.split(' ').collect::<Vec<_>>());
        writer
    });
    assert_eq!(reader.call(&format!("EVALSHA {} 0", sha.trim_matches('"'))), "1");
    assert_eq!(show(&reader.query(&["EVAL", &format!("{script} + 1"), "0"])), "2");
    let transaction = ["FCALL read 0", "MULTI", "FCALL read 0", "EXEC"].map(String::from);
    assert_eq!(reader.pipeline(&transaction), ["1", "OK", "QUEUED", "[1]"]);
    eventually("all writes are paused", TIMEOUT, || {
        (info_number(&mut admin, "blocked_clients") == Some(writes.len() as u64)).then_some(())
    });
    assert_eq!(admin.call("CLIENT UNPAUSE"), "OK");
    let replies = writers.each_mut().map(|writer| writer.next(TIMEOUT).unwrap());
    assert_eq!(replies, ["0", "0", "0", "1", "1"]);
}

#[test]
fn a_pause_holds_commands_back_and_ends() {
    let cluster = Cluster::start_with(TWO_THREADS);
    let key = cluster.key_on(2, "pause");
    let (mut one, mut two, mut three) =
        (cluster.connect(1), cluster.connect(1), cluster.connect(1));
    assert_eq!(one.call("CLIENT PAUSE 60000 WRITE"), "OK");
    assert_eq!(two.call(&format!("GET {key}")), "nil");
    let writer = std::thread::spawn({
        let key = key.clone();
        move || (three.call(&format!("SET {key} 1")), three)
    });
    for _ in 0..20 {
        assert_eq!(two.call(&format!("GET {key}")), "nil", "the write is paused");
    }
    assert_eq!(one.call("CLIENT UNPAUSE"), "OK");
    let (reply, mut three) = writer.join().unwrap();
    assert_eq!(reply, "OK");
    let begun = Instant::now();
    assert_eq!(one.call("CLIENT PAUSE 300"), "OK");
    assert_eq!(three.call("PING"), "PONG");
    assert!(begun.elapsed() >= Duration::from_millis(250), "{:?}", begun.elapsed());
    assert_eq!(one.call("CLIENT PAUSE x"), "-ERR timeout is not an integer or out of range");
    assert_eq!(one.call("CLIENT PAUSE -1"), "-ERR timeout is negative");
}

#[test]
fn client_reply_suppresses_replies() {
    let cluster = Cluster::start();
    let [a, b, c] = [1, 2, 3].map(|id| cluster.key_on(id, "reply"));
    let mut stream = dial(cluster.ports(1).client);
    let request = format!(
        "CLIENT REPLY SKIP\r\nRESET\r\nCLIENT REPLY SKIP\r\nSET {a} 1\r\nGET {a}\r\nCLIENT REPLY OFF\r\nSET {b} 2\r\nnosuch\r\n\
         MSET {a} 3 {b} 4 {c} 5\r\nPING\r\nCLIENT REPLY ON\r\nMGET {a} {b} {c}\r\n"
    );
    stream.write_all(request.as_bytes()).unwrap();
    expect(&mut stream, "$1\r\n1\r\n+OK\r\n*3\r\n$1\r\n3\r\n$1\r\n4\r\n$1\r\n5\r\n");
    for last in ["QUIT\r\n", "*1\r\n$x\r\n"] {
        let mut stream = dial(cluster.ports(1).client);
        stream.write_all(format!("PING\r\nCLIENT REPLY OFF\r\nPING\r\n{last}").as_bytes()).unwrap();
        assert_eq!(read_to_end(&mut stream), "+PONG\r\n", "{last:?}");
    }
}

#[test]
fn monitor_sees_the_commands_of_all_clients() {
    let cluster = Cluster::start_with(TWO_THREADS);
    let mut monitor = dial(cluster.ports(1).client);
    monitor.write_all(b"MONITOR\r\n").unwrap();
    expect(&mut monitor, "+OK\r\n");
    let mut all: Vec<Client> = (0..4).map(|_| cluster.connect(1)).collect();
    for (n, client) in all.iter_mut().enumerate() {
        client.query(&["SET", &format!("seen:{n}"), "a \"b\"\n\u{1}"]).unwrap();
    }
    let mut seen = String::new();
    let mut piece = [0; 4096];
    while !(0..4).all(|n| seen.contains(&format!("seen:{n}"))) {
        let n = read_retrying(&mut monitor, &mut piece).expect("the monitor receives the command");
        assert!(n > 0, "closed after {seen}");
        seen.push_str(&String::from_utf8_lossy(&piece[..n]));
    }
    assert!(seen.contains(r#"] "SET" "seen:2" "a \"b\"\n\x01""#), "{seen}");
    let line = clients(&mut all[0]).into_iter().find(|line| field(line, "flags") == "O");
    assert_eq!(field(&line.expect("a monitor"), "cmd"), "monitor");
    monitor.write_all(b"GET seen:1\r\n").unwrap();
    seen.clear();
    while !seen.contains("-ERR Replica can't interact with the keyspace\r\n") {
        let n = read_retrying(&mut monitor, &mut piece).expect("a monitor is refused");
        assert!(n > 0, "closed after {seen}");
        seen.push_str(&String::from_utf8_lossy(&piece[..n]));
    }
    assert!(!seen.contains("GET"), "{seen}");
    // `RESET` turns the monitor back into a normal client.
    monitor.write_all(b"RESET\r\n").unwrap();
    eventually("the client has left monitor mode", TIMEOUT, || {
        clients(&mut all[0]).iter().all(|line| field(line, "flags") == "N").then_some(())
    });
}

#[test]
fn config_set_applies_to_all_threads() {
    let cluster = Cluster::start_with(TWO_THREADS);
    let mut all: Vec<Client> = (0..4).map(|_| cluster.connect(1)).collect();
    assert_eq!(all[0].call("CONFIG GET maxclients"), r#"["maxclients" "10000"]"#);
    assert_eq!(all[0].call("CONFIG SET maxclients 5 hash-max-listpack-entries 7"), "OK");
    for client in &mut all {
        assert_eq!(client.call("CONFIG GET maxclients"), r#"["maxclients" "5"]"#);
    }
    assert_eq!(cluster.connect(2).call("CONFIG GET maxclients"), r#"["maxclients" "5"]"#);
    all.push(cluster.connect(1));
    let mut late = dial(cluster.ports(1).client);
    assert_eq!(read_to_end(&mut late), "-ERR max number of clients reached\r\n");
    assert!(info_number(&mut all[1], "rejected_connections") >= Some(1));
    assert_eq!(all[0].call("CONFIG SET appendonly yes appendfsync always"), "OK");
    assert_eq!(
        all[0].call("CONFIG SET appendonly no"),
        "-ERR CONFIG SET failed (possibly related to argument 'appendonly') - persistence is set \
         per table by `durability` in cluster.yaml"
    );
    let port = cluster.ports(1).client;
    assert_eq!(all[0].call("CONFIG GET port"), format!(r#"["port" "{port}"]"#));
    // An argument that exceeds the new limit is rejected.
    assert_eq!(all[0].call("CONFIG SET proto-max-bulk-len 1048576"), "OK");
    let long = "x".repeat((1 << 20) + 1);
    assert!(
        all[3].query(&["SET", "long", &long]).is_err(),
        "CONFIG SET has the same effect as the file"
    );
}

#[test]
fn info_counts_client_activity_until_resetstat() {
    let cluster = Cluster::start_with(TWO_THREADS);
    let mut client = cluster.connect(1);
    let mut other = cluster.connect(1);
    let (here, there) = (cluster.key_on(1, "info"), cluster.key_on(2, "info"));
    let before = |client: &mut Client, name: &str| info_number(client, name).unwrap_or_default();
    let commands = before(&mut client, "total_commands_processed");
    let (bytes_in, bytes_out) = (
        before(&mut client, "total_net_input_bytes"),
        before(&mut client, "total_net_output_bytes"),
    );
    let errors = before(&mut client, "total_error_replies");
    let memory = before(&mut client, "used_memory");
    for _ in 0..10 {
        assert_eq!(other.call(&format!("SET {here} {}", "v".repeat(1000))), "OK");
        assert_eq!(client.call(&format!("SET {there} {}", "v".repeat(1000))), "OK");
    }
    other.call("nosuchcommand");
    assert!(before(&mut client, "total_commands_processed") >= commands + 20);
    assert!(before(&mut client, "total_net_input_bytes") >= bytes_in + 20_000);
    assert!(before(&mut client, "total_net_output_bytes") >= bytes_out + 20 * 5);
    assert!(before(&mut client, "total_error_replies") > errors);
    assert!(before(&mut client, "used_memory") >= memory + 1000);
    assert!(before(&mut client, "used_memory_peak") >= memory + 1000);
    let info = client.call("INFO commandstats");
    assert!(info.contains("cmdstat_set:calls=20,usec="), "{info}");
    // The count includes the keys that the node leads and the keys that it replicates.
    eventually("the replica has the value", TIMEOUT, || {
        client.call("INFO keyspace").contains("db0:keys=2,expires=0").then_some(())
    });
    other.call(&format!("DEL {here} {there}"));
    // The tables themselves still use some memory.
    eventually("both values are gone", TIMEOUT, || {
        (before(&mut client, "used_memory") < memory + 2000).then_some(())
    });
    assert!(before(&mut client, "used_memory_peak") >= memory + 1000);

    assert_eq!(client.call("CONFIG RESETSTAT"), "OK");
    assert!(before(&mut client, "total_commands_processed") < 5);
    assert_eq!(before(&mut client, "total_error_replies"), 0);
    assert!(!client.call("INFO commandstats").contains("cmdstat_set"));
}

/// Returns the text that follows `name` in `INFO`, up to the end of the line.
fn line(client: &mut Client, name: &str) -> String {
    let info = client.call("INFO all");
    let begin = info.find(name).unwrap_or_else(|| panic!("no {name} in {info}")) + name.len();
    info[begin..].split("\\r").next().unwrap_or_default().to_owned()
}

#[test]
fn info_reports_hits_errors_and_command_durations() {
    let cluster = Cluster::start_with(TWO_THREADS);
    let (mut client, mut other) = (cluster.connect(1), cluster.connect(1));
    let keys = cluster.keys_on(1, "figures", 4);
    assert_eq!(client.call("CONFIG RESETSTAT"), "OK");
    client.call(&format!("SET {} x", keys[0]));
    client.call(&format!("SET {} x PX 1", keys[1]));
    for client in [&mut client, &mut other] {
        client.call(&format!("GET {}", keys[0]));
        client.call(&format!("GET {}", keys[2]));
    }
    other.call(&format!("MGET {} {} {}", keys[0], keys[2], keys[3]));
    assert_eq!(info_number(&mut client, "keyspace_hits"), Some(3));
    assert_eq!(info_number(&mut client, "keyspace_misses"), Some(4));
    assert_eq!(info_number(&mut client, "evicted_keys"), Some(0));
    eventually("the key expires", TIMEOUT, || {
        (info_number(&mut client, "expired_keys") == Some(1)).then_some(())
    });

    other.call(&format!("INCR {}", keys[0]));
    other.call("GET");
    other.call("nosuchcommand");
    other.call("CONFIG SET nonsense 1");
    other.call("EXEC");
    let incr = line(&mut client, "cmdstat_incr:");
    assert!(incr.starts_with("calls=1,usec="), "{incr}");
    assert!(incr.ends_with(",rejected_calls=0,failed_calls=1"), "{incr}");
    let get = line(&mut client, "cmdstat_get:");
    assert!(get.starts_with("calls=4,usec=") && get.contains(",rejected_calls=1,"), "{get}");
    assert_eq!(line(&mut client, "errorstat_ERR:"), "count=5");
    assert_eq!(info_number(&mut client, "total_error_replies"), Some(5));

    // Execution time is measured, so slow commands report a long duration.
    client.call(&format!("SETRANGE {} 40000000 x", keys[3]));
    let usec = |client: &mut Client, name: &str| -> u64 {
        let all = line(client, &format!("cmdstat_{name}:"));
        let usec = all.split(',').find_map(|pair| pair.strip_prefix("usec=")).unwrap();
        usec.parse().unwrap()
    };
    other.call(&format!("BITCOUNT {}", keys[3]));
    assert!(usec(&mut client, "bitcount") >= 500, "{}", usec(&mut client, "bitcount"));
    assert_eq!(client.call("DEBUG SLEEP 0.02"), "OK");
    assert!((20_000..10_000_000).contains(&usec(&mut client, "debug")));

    // Process statistics: the RSS includes the 40 MB value, and CPU time grows.
    assert!(info_number(&mut client, "used_memory_rss") >= Some(40_000_000));
    let cpu = |client: &mut Client| line(client, "used_cpu_user:").parse::<f64>().unwrap();
    let before = cpu(&mut client);
    eventually("the CPU time increases", TIMEOUT, || {
        other.call(&format!("BITCOUNT {}", keys[3]));
        (cpu(&mut client) > before).then_some(())
    });
    eventually("the command rate is reported", TIMEOUT, || {
        other.call("PING");
        (info_number(&mut client, "instantaneous_ops_per_sec") > Some(0)).then_some(())
    });

    // A paused client counts as blocked.
    assert_eq!(info_number(&mut client, "blocked_clients"), Some(0));
    assert_eq!(client.call("CLIENT PAUSE 60000 WRITE"), "OK");
    let writer = std::thread::spawn({
        let key = keys[0].clone();
        move || other.call(&format!("SET {key} 1"))
    });
    eventually("the writer is blocked", TIMEOUT, || {
        (info_number(&mut client, "blocked_clients") == Some(1)).then_some(())
    });
    assert_eq!(client.call("CLIENT UNPAUSE"), "OK");
    assert_eq!(writer.join().unwrap(), "OK");
    assert_eq!(info_number(&mut client, "blocked_clients"), Some(0));

    assert_eq!(client.call("CONFIG RESETSTAT"), "OK");
    for name in ["keyspace_hits", "keyspace_misses", "expired_keys", "total_error_replies"] {
        assert_eq!(info_number(&mut client, name), Some(0), "{name}");
    }
    assert!(!client.call("INFO errorstats").contains("errorstat_"));
}

#[test]
fn time_is_monotonic_with_microsecond_resolution() {
    let cluster = Cluster::start();
    let mut client = cluster.connect(1);
    let mut micros = || -> u64 {
        let time = client.call("TIME");
        let mut parts = time.split('"').filter_map(|part| part.parse::<u64>().ok());
        let (seconds, micros) = (parts.next().unwrap(), parts.next().unwrap());
        assert!(micros < 1_000_000, "{time}");
        seconds * 1_000_000 + micros
    };
    let since = |epoch: std::time::SystemTime| epoch.elapsed().unwrap().as_micros() as u64;
    let before = since(std::time::UNIX_EPOCH);
    let times: Vec<u64> = (0..50).map(|_| micros()).collect();
    let after = since(std::time::UNIX_EPOCH);
    assert!(times.is_sorted(), "{times:?}");
    // Allow 3 ms, because the node aligns its microsecond counter with a millisecond clock.
    assert!(times[0] + 3_000 >= before && times[49] <= after + 3_000, "{before} {times:?} {after}");
    assert!(times.iter().any(|time| time % 1000 != times[0] % 1000), "{times:?}");
}

#[test]
fn slowlog_covers_all_worker_threads() {
    let cluster = Cluster::start_with(TWO_THREADS);
    let mut all: Vec<Client> = (0..4).map(|_| cluster.connect(1)).collect();
    assert_eq!(
        all[0].call("CONFIG SET slowlog-log-slower-than 400000 latency-monitor-threshold 400"),
        "OK"
    );
    // The change waits for the disks, so it may be in the log itself.
    assert_eq!(all[0].call("SLOWLOG RESET"), "OK");
    all[1].call("CLIENT SETNAME sleeper");
    for client in &mut all[1..3] {
        assert_eq!(client.call("DEBUG SLEEP 0.5"), "OK");
    }
    assert_eq!(all[0].call("SLOWLOG LEN"), "2");
    let entries = all[3].call("SLOWLOG GET -1");
    assert_eq!(entries.matches(r#"["DEBUG" "SLEEP" "0.5"]"#).count(), 2, "{entries}");
    assert!(entries.contains(r#""sleeper""#), "{entries}");
    assert_eq!(all[0].call("SLOWLOG GET 1").matches("DEBUG").count(), 1);
    let latest = all[0].call("LATENCY LATEST");
    let words: Vec<&str> = latest.trim_matches(['[', ']']).split(' ').collect();
    assert_eq!(words[0], r#""command""#, "{latest}");
    assert!(words[2].parse::<u64>().unwrap() >= 500, "{latest}");
    assert!(all[0].call("LATENCY HISTORY command").len() > 4);
    assert!(all[0].call("LATENCY DOCTOR").contains("command: "));
    assert!(all[0].call("LATENCY GRAPH command").contains("ms"));
    assert_eq!(all[0].call("LATENCY GRAPH x"), "-ERR No samples available for event 'x'");
    assert_eq!(all[2].call("SLOWLOG RESET"), "OK");
    assert_eq!(all[1].call("SLOWLOG LEN"), "0");
    assert_ne!(all[1].call("LATENCY RESET"), "0");
    assert_eq!(all[1].call("LATENCY LATEST"), "[]");
    // With a threshold of 0, every command is logged. Commands on keys that were batched together
    // share one entry.
    assert_eq!(all[0].call("CONFIG SET slowlog-log-slower-than 0"), "OK");
    all[2].pipeline(&["SET slow 1".into(), "GET slow".into(), "GET slow".into()]);
    let entries = all[0].call("SLOWLOG GET");
    assert!(
        entries.contains(r#"["SET" "slow" "1" "... (and 2 more commands in the batch)"]"#),
        "{entries}"
    );
    let lines =
        ["PiNg", "gEt slow", "Multi", "Discard", "Watch slow", "Publish c m", "BLpop list 0.01"];
    for line in lines {
        all[2].call(line);
        let entries = all[0].call("SLOWLOG GET 3");
        let words = format!("[\"{}\"]", line.replace(' ', "\" \""));
        assert!(entries.contains(&words), "{line}: {entries}");
    }
}

#[test]
fn memory_usage_reflects_the_value_size() {
    let cluster = Cluster::start();
    let mut client = cluster.connect(1);
    for id in [1, 2, 3] {
        let key = cluster.key_on(id, "memory");
        assert_eq!(client.call(&format!("MEMORY USAGE {key}")), "nil");
        client.call(&format!("SET {key} x"));
        let small: u64 = client.call(&format!("MEMORY USAGE {key}")).parse().unwrap();
        client.call(&format!("SET {key} {}", "x".repeat(10_000)));
        let large: u64 = client.call(&format!("MEMORY USAGE {key} SAMPLES 0")).parse().unwrap();
        assert!(small < 100 && large >= small + 9_000, "{small} {large}");
    }
    // The statistics cover the keys that the node leads and the keys that it replicates.
    eventually("the replicas have the values", TIMEOUT, || {
        client.call("MEMORY STATS").contains(r#""keys.count" 3"#).then_some(())
    });
    assert!(client.call("MEMORY DOCTOR").contains("3 keys use"));
}

#[test]
fn small_commands_answer_as_redis_does() {
    let cluster = Cluster::start();
    let mut client = cluster.connect(1);
    for (line, reply) in [
        (
            "AUTH secret",
            "-ERR AUTH <password> called without any password configured for the default user. Are \
             you sure your configuration is correct?",
        ),
        ("AUTH default secret", "OK"),
        ("AUTH other x", "-WRONGPASS invalid username-password pair or user is disabled."),
        ("CLIENT NO-EVICT on", "OK"),
        ("CLIENT NO-TOUCH maybe", "-ERR syntax error"),
        ("CLIENT GETREDIR", "-1"),
        ("CLIENT TRACKINGINFO", r#"["flags" ["off"] "redirect" -1 "prefixes" []]"#),
        ("CLIENT KILL ID 0", "-ERR client-id should be greater than 0"),
        ("CLIENT KILL USER nobody", "-ERR No such user 'nobody'"),
        // Every acknowledged write is on at least one of the two followers.
        ("WAIT 0 0", "1"),
        ("WAIT 1 -1", "-ERR timeout is negative"),
        ("FUNCTION FLUSH", "OK"),
        ("SCRIPT FLUSH SYNC", "OK"),
        ("SCRIPT FLUSH x", "-ERR SCRIPT FLUSH only support SYNC|ASYNC option"),
        ("SLOWLOG GET -2", "-ERR count should be greater than or equal to -1"),
        (
            "DEBUG SEGFAULT",
            "-ERR unknown subcommand or wrong number of arguments for 'SEGFAULT'. Try DEBUG HELP.",
        ),
        ("DEBUG SET-ACTIVE-EXPIRE 1", "OK"),
        ("MEMORY PURGE", "OK"),
        ("COMMAND GETKEYSANDFLAGS SET k v", r#"[["k" [OW update]]]"#),
        ("COMMAND GETKEYS MEMORY USAGE k", r#"["k"]"#),
    ] {
        assert_eq!(client.call(line), reply, "{line}");
    }
    let time = client.call("TIME");
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs();
    let reported: u64 = time.trim_start_matches("[\"").split('"').next().unwrap().parse().unwrap();
    assert!(now.abs_diff(reported) <= 2, "{time}");
    assert!(client.call("LASTSAVE").parse::<u64>().unwrap() <= now + 1);
    let mut three = Client::connect(cluster.ports(1).client, Protocol::Resp3).unwrap();
    assert!(three.call("CONFIG GET databases").contains("\"databases\": \"16\""));
}

/// Sends raw bytes, and asserts that the node replies with `error` and closes the connection.
fn refused(port: u16, request: &[u8], error: &str) {
    let mut stream = dial(port);
    // The node may close the connection before the write completes.
    let _ = stream.write_all(request);
    assert_eq!(read_to_end(&mut stream), error);
}

#[test]
fn request_limits_are_enforced_and_reported() {
    let cluster = Cluster::start_with(
        "limits: { key: 16, value: 1024, arguments: 8, inline: 64, query_buffer: 2KiB, \
         transaction: 1KiB, pipeline: 3 }\n",
    );
    let port = cluster.ports(1).client;
    let mut client = cluster.connect(1);
    let key = "k".repeat(17);
    assert_eq!(
        client.call(&format!("SET {key} 1")),
        "-ERR key is longer than 16 bytes: shorten it, or raise limits.key"
    );
    assert_eq!(
        client.call(&format!("MSET a 1 {key} 1")),
        "-ERR key is longer than 16 bytes: shorten it, or raise limits.key"
    );
    assert_eq!(client.call(&format!("SET {} 1", &key[1..])), "OK");
    let protocol = |error: &str| format!("-ERR Protocol error: {error}\r\n");
    refused(port, b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1025\r\n", &protocol("invalid bulk length"));
    refused(port, b"*9\r\n", &protocol("invalid multibulk length"));
    refused(port, &[b'x'; 100], &protocol("too big inline request"));
    let mut many = b"*8\r\n$3\r\nDEL\r\n".to_vec();
    (0..3).for_each(|_| many.extend([b"$900\r\n".as_slice(), &[b'v'; 900], b"\r\n"].concat()));
    refused(port, &many, &protocol("too big request"));
    // An oversized transaction is rejected and has no effect.
    let [a, b, c] = [1, 2, 3].map(|id| cluster.key_on(id, "t"));
    let value = "v".repeat(400);
    assert_eq!(client.call(&format!("MSET {a} {value} {b} {value}")), "OK");
    let reply = client.call(&format!("MSET {a} x{value} {b} x{value} {c} {value}"));
    assert!(reply.starts_with("-ERR the transaction has 1"), "{reply}");
    assert_eq!(client.call(&format!("GET {c}")), "nil");
    // A pipeline deeper than the `pipeline` limit is still served completely and in order.
    let lines: Vec<String> = (0..500).map(|_| "INCR n".to_owned()).collect();
    let replies: Vec<String> = (1..=500).map(|n: u32| n.to_string()).collect();
    assert_eq!(client.pipeline(&lines), replies);
}

/// Overlapping pauses use the later deadline and the stricter mode. A pause also delays an `EXEC`
/// with queued writes.
#[test]
fn a_shorter_pause_does_not_end_a_longer_one() {
    const LONG: Duration = Duration::from_millis(600);
    let cluster = Cluster::start_in_memory_with(TWO_THREADS);
    let key = cluster.key_on(2, "pause");
    let (mut one, mut other) = (cluster.connect(1), cluster.connect(1));
    let mut held = |pauses: &[&str], last: &str| {
        let begun = Instant::now();
        for pause in pauses {
            assert_eq!(one.call(pause), "OK");
        }
        let reply = other.call(last);
        assert!(!reply.starts_with('-'), "{reply}");
        assert!(begun.elapsed() >= LONG - Duration::from_millis(2), "{pauses:?}, {last}");
    };
    held(&["CLIENT PAUSE 600 WRITE", "CLIENT PAUSE 1 ALL"], &format!("GET {key}"));
    held(&["CLIENT PAUSE 600 WRITE", "CLIENT PAUSE 1 WRITE"], &format!("SET {key} 1"));
    held(&["CLIENT PAUSE 1 WRITE", "CLIENT PAUSE 600 ALL"], "PING");
    assert_eq!(other.call("MULTI"), "OK");
    assert_eq!(other.call(&format!("SET {key} 2")), "QUEUED");
    let begun = Instant::now();
    assert_eq!(one.call("CLIENT PAUSE 600 WRITE"), "OK");
    assert_eq!(other.call("EXEC"), "[OK]");
    assert!(begun.elapsed() >= LONG - Duration::from_millis(2));
}

#[test]
fn idle_and_non_reading_clients_are_closed() {
    let cluster = Cluster::start_with("limits: { idle: 700ms, output_timeout: 700ms }\n");
    let key = cluster.key_on(1, "unread");
    let mut client = cluster.connect(1);
    assert_eq!(client.call(&format!("SET {key} {}", "x".repeat(1 << 20))), "OK");
    let mut quiet = dial(cluster.ports(1).client);
    assert_eq!(read_to_end(&mut quiet), "");
    let mut unresponsive = dial(cluster.ports(1).client);
    unresponsive.write_all(format!("GET {key}\r\n").repeat(100).as_bytes()).unwrap();
    cluster.wait_log(1, &["closing client", "it has left replies unread for 700 ms"]);
    eventually("only one client remains", TIMEOUT, || {
        // This client is active, so the node does not close it.
        let mut client = cluster.connect(1);
        (clients(&mut client).len() == 1).then_some(())
    });
}

#[test]
fn writes_are_refused_while_memory_is_at_its_limit() {
    const OOM: &str = "-OOM command not allowed when used memory > 'maxmemory'.";
    let cluster = Cluster::start_in_memory_with("limits: { memory: 4MiB }\n");
    let mut clients: Vec<Client> = cluster.ids().map(|id| cluster.connect(id)).collect();
    // Fill node 2 by writing through node 1.
    let keys = cluster.keys_on(2, "fill", 600);
    let value = "x".repeat(20_000);
    let refused = eventually("node 2 is full", TIMEOUT, || {
        let full = |key: &&String| clients[0].call(&format!("SET {key} {value}")) == OOM;
        keys.iter().find(full).cloned()
    });
    for client in &mut clients {
        assert_eq!(client.call(&format!("SET {refused} {value}")), OOM);
        assert_eq!(client.call(&format!("APPEND {refused} x")), OOM);
        assert_eq!(client.call(&format!("EXISTS {}", keys[0])), "1");
    }
    // Other nodes still have free memory and accept writes.
    assert_eq!(clients[1].call(&format!("SET {} x", cluster.key_on(1, "free"))), "OK");
    let held: u64 = info_number(&mut clients[1], "used_memory").unwrap();
    assert!((4 << 20..16 << 20).contains(&held), "{held}");
    assert_eq!(clients[1].call(&format!("MSET {} x {} y", keys[0], cluster.key_on(1, "m"))), OOM);
    // The node that holds the data rejects the write, through any coordinator, and the whole
    // transaction aborts.
    let (near, far) = (cluster.key_on(1, "near"), &keys[0]);
    let absent = cluster.key_on(2, "absent");
    for client in &mut clients {
        assert_eq!(client.call(&format!("MSET {near} x {far} y")), OOM);
        assert_eq!(client.call(&format!("MSETNX {near} x {absent} y")), OOM);
        assert_eq!(client.call(&format!("COPY {far} {absent}")), OOM);
        assert_eq!(client.call(&format!("EXISTS {near} {absent}")), "0");
        // Commands that free memory are still allowed.
        assert_eq!(client.call(&format!("DEL {near} {absent}")), "0");
        assert_eq!(client.call(&format!("MSET {near} x {} y", cluster.key_on(3, "near"))), "OK");
        assert_eq!(client.call(&format!("DEL {near}")), "1");
    }
    let exec = |client: &mut Client| {
        assert_eq!(client.call("MULTI"), "OK");
        let queued = client.call(&format!("SET {near} x"));
        assert_eq!(queued, "QUEUED", "node 1 has free memory");
        let queued = client.call(&format!("SET {far} y"));
        (queued, client.call("EXEC"))
    };
    const ABORTED: &str = "-EXECABORT Transaction discarded because of";
    for (index, client) in clients.iter_mut().enumerate() {
        let (queued, ended) = exec(client);
        match index {
            // Node 2 rejects the command when it is queued. Other nodes get the error from node 2
            // at `EXEC`.
            1 => {
                assert_eq!(queued, OOM);
                assert_eq!(ended, format!("{ABORTED} previous errors."));
            }
            _ => {
                assert_eq!(queued, "QUEUED");
                assert_eq!(ended, format!("{ABORTED}: {}", &OOM[1..]));
            }
        }
        assert_eq!(client.call(&format!("EXISTS {near}")), "0");
    }
    keys.iter().for_each(|key| drop(clients[0].call(&format!("DEL {key}"))));
    eventually("the node has capacity again", TIMEOUT, || {
        (clients[0].call(&format!("SET {refused} x")) == "OK").then_some(())
    });
    // The limit can be changed at run time.
    assert_eq!(clients[1].call("CONFIG SET maxmemory 1"), "OK");
    assert_eq!(clients[0].call(&format!("SET {refused} y")), OOM);
    assert_eq!(clients[1].call("CONFIG SET maxmemory 0"), "OK");
    assert_eq!(clients[0].call(&format!("SET {refused} y")), "OK");
}

#[test]
fn unusual_clients_are_served_or_disconnected() {
    let cluster = Cluster::start();
    let port = cluster.ports(1).client;
    let mut bystander = cluster.connect(1);
    // Keys and values can be binary or empty.
    let mut stream = dial(port);
    stream
        .write_all(
            b"*3\r\n$3\r\nSET\r\n$0\r\n\r\n$4\r\n\0\r\n\xff\r\n*2\r\n$3\r\nGET\r\n$0\r\n\r\n",
        )
        .unwrap();
    let mut got = [0; 15];
    stream.read_exact(&mut got).unwrap();
    assert_eq!(&got, b"+OK\r\n$4\r\n\0\r\n\xff\r\n");
    // A request can arrive one byte at a time.
    for byte in b"*2\r\n$4\r\nECHO\r\n$5\r\nhello\r\n" {
        stream.write_all(&[*byte]).unwrap();
    }
    expect(&mut stream, "$5\r\nhello\r\n");
    // A client that half-closes its connection still receives all replies.
    stream.write_all(b"PING\r\nGET nothing\r\n").unwrap();
    stream.shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!(read_to_end(&mut stream), "+PONG\r\n$-1\r\n");
    // A client that disconnects in the middle of an argument is cleaned up.
    let mut stream = dial(port);
    stream.write_all(b"*2\r\n$3\r\nGET\r\n$500000000\r\nabc").unwrap();
    drop(stream);
    // A nested array is not a valid request.
    refused(port, b"*1\r\n*1\r\n$4\r\nPING\r\n", "-ERR Protocol error: expected '$', got '*'\r\n");
    eventually("the clients have disconnected", TIMEOUT, || {
        (clients(&mut bystander).len() == 1).then_some(())
    });
}

/// Prefixes `bytes` with their length, as in a frame between nodes.
fn frame(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_le_bytes(), bytes].concat()
}

fn peer(cluster: &Cluster, bytes: &[u8]) -> TcpStream {
    let mut stream = dial(cluster.ports(1).peer);
    let _ = stream.write_all(bytes);
    stream
}

/// A peer that completes the handshake and then sends invalid data is also disconnected.
#[test]
fn invalid_frame_after_the_handshake_closes_the_link() {
    let mut cluster = Cluster::new(2);
    let listener = std::net::TcpListener::bind(("127.0.0.1", cluster.ports(2).peer)).unwrap();
    cluster.spawn(1);
    for (nonsense, reason) in [
        (frame(b"garbage"), "lost node 2: malformed packet"),
        (u32::MAX.to_le_bytes().to_vec(), "lost node 2: frame of 4294967295 bytes"),
    ] {
        // The test impersonates node 2. Node 1 dials it, and so supplies a valid `Hello` to copy.
        let (hello, mut dialled) = crate::peers::accept_proposal(&listener);
        assert_eq!(hello.node, NodeId(1), "the hello is from node 1");
        let nonce = hello.nonce;
        let own = Hello { node: NodeId(2), ..hello };
        dialled.write_all(&framed(&Packet::Hello(own.clone()))).unwrap();
        let mut stream = peer(&cluster, &framed(&Packet::Hello(own)));
        let Packet::Hello(answer) = read_packet(&mut stream) else { panic!("a hello") };
        assert!(answer.settings.is_empty(), "an unverified dialler receives no settings");
        // Echoing the nonce, which was sent only to node 2's address, proves the identity of node
        // 2.
        stream.write_all(&framed(&Packet::VerifyNonce(nonce))).unwrap();
        let links = |log: &str| log.matches("connected to node 2").count();
        let losses = |log: &str| log.matches("lost node 2").count();
        eventually("the nodes are linked", TIMEOUT, || {
            let log = cluster.log(1);
            (links(&log) > losses(&log)).then_some(())
        });
        stream.write_all(&nonsense).unwrap();
        read_to_end(&mut stream);
        cluster.wait_log(1, &[reason]);
    }
    assert!(cluster.process(1).exit_status().is_none(), "node 1 keeps running");
}

fn framed(packet: &Packet) -> Vec<u8> {
    let mut out = Vec::new();
    frame::push(packet, &mut out).expect("a packet");
    out
}

fn read_packet(stream: &mut TcpStream) -> Packet {
    let mut length = [0; 4];
    stream.read_exact(&mut length).unwrap();
    let mut bytes = vec![0; u32::from_le_bytes(length) as usize];
    stream.read_exact(&mut bytes).unwrap();
    quorate_wire::decode(&bytes).expect("a packet")
}

fn hello(version: u32, cluster: &str, node: u16) -> Vec<u8> {
    framed(&Packet::Hello(Hello {
        version,
        newest_version: version,
        cluster: cluster.into(),
        node: NodeId(node),
        incarnation: Incarnation(9),
        digest: 7,
        formed: false,
        unverified: Vec::new(),
        seen: Default::default(),
        nonce: 0,
        settings: Vec::new(),
        cluster_id: Default::default(),
        workers: 1,
        founding_digest: 0,
    }))
}

#[test]
fn invalid_handshake_is_rejected_with_a_reason() {
    let cluster = Cluster::start();
    let mut client = cluster.connect(1);
    for (bytes, reason) in [
        (frame(b"garbage"), "malformed packet"),
        (u32::MAX.to_le_bytes().to_vec(), "handshake is too long"),
        ((100_000u32).to_le_bytes().to_vec(), "handshake is too long"),
        (hello(99, cluster.name(), 2), "uses protocol version 99"),
        (hello(0, cluster.name(), 2), "uses protocol version 0,"),
        (hello(NEWEST, "elsewhere", 2), "cluster"),
        (hello(NEWEST, cluster.name(), 9), "node 9 is not in the cluster of"),
        (frame(b"\xa5Ready"), "peer sent no handshake"),
        (b"GET / HTTP/1.1\r\n\r\n".to_vec(), "handshake is too long"),
    ] {
        let lines = |log: &str| log.lines().filter(|line| line.contains("refused")).count();
        let before = lines(&cluster.log(1));
        let mut stream = peer(&cluster, &bytes);
        read_to_end(&mut stream);
        let log = eventually(&format!("a reason is logged: {reason}"), TIMEOUT, || {
            let log = cluster.log(1);
            (lines(&log) > before).then_some(log)
        });
        let last = log.lines().rfind(|line| line.contains("refused")).unwrap();
        assert!(last.contains(reason), "{last}");
    }
    // A peer that sends nothing is disconnected too.
    let mut silent = peer(&cluster, b"");
    assert_eq!(read_to_end(&mut silent), "");
    cluster.wait_log(1, &["refused", "handshake timed out"]);
    let keys = cluster.keys_everywhere("after", 1);
    client.mset_all(&keys, "1").unwrap();
    assert_eq!(client.mget(&keys).unwrap().len(), 3);
}

#[test]
fn shutdown_answers_paused_clients_and_ignores_later_pauses() {
    let mut cluster = Cluster::start();
    let (mut paused, _) = pause_with(&cluster, &["INCR n", "CLIENT PAUSE 600000 WRITE", "INCR n"]);
    cluster.process(1).signal("TERM");
    assert_eq!([(); 3].map(|()| paused.next(TIMEOUT).unwrap()), ["1", "OK", "2"]);
    assert!(cluster.process(1).wait().success());
}
