//! Attacks on the memory of small nodes, beside a well-behaved client of another user.
//!
//! The commands are generated from the syntax in the command table, so a new command is covered by
//! its row. A node fails if its peak resident memory exceeds `process_memory`. In the extended tier
//! it also runs in a cgroup of that size, if the machine allows it.

use crate::harness::{
    Client, Cluster, Protocol, StopOnDrop, TIMEOUT, dial, eventually, read_retrying, show,
};
use quorate_commands::spec::{self, CommandGroup, Spec};
use quorate_store::value::ValueType;
use std::io::Write;
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const MEMORY_MIB: u64 = 256;
const EXHAUSTED: &str = "OOM the request needs more memory";

/// The number of elements in a large collection, and in a large repetition.
const ELEMENTS: usize = 600_000;
const REPEATS: usize = 20_000;

/// The commands that may rightly disturb other users, or that would remove the attacker's data.
const SPARED: &str = "flushall flushdb swapdb migrate del unlink shutdown debug client|pause acl|load pfselftest \
    cluster|backup cluster|checkpoint cluster|fence cluster|hold cluster|unhold";

/// The commands that enlarge every element of a value. After about 50 calls, each further one searches
/// 15 MB and then exceeds its grant. A full flood would make the well-behaved user wait for minutes.
const GROWING: [&str; 3] = ["json.arrappend", "json.arrinsert", "json.strappend"];

/// A control group of [`MEMORY_MIB`], below the group of the test.
struct Cgroup(PathBuf);

impl Cgroup {
    /// Moves a process into a new group. Returns `None` if the machine does not allow that.
    fn confine(process: u32) -> Option<Cgroup> {
        let own = std::fs::read_to_string("/proc/self/cgroup").ok()?;
        let versions = [(":memory:", "memory", "memory.limit_in_bytes"), ("0::", "", "memory.max")];
        versions.into_iter().find_map(|(controller, mount, limit)| {
            let (_, parent) = own.lines().find_map(|line| line.split_once(controller))?;
            let group = Cgroup(format!("/sys/fs/cgroup/{mount}{parent}/quorate-{process}").into());
            std::fs::create_dir(&group.0).ok()?;
            let set = |file, value: u64| {
                std::fs::File::options()
                    .write(true)
                    .open(group.0.join(file))?
                    .write_all(value.to_string().as_bytes())
            };
            // Version 1 counts socket buffers only once they have a limit of their own.
            let _ = set("memory.kmem.tcp.limit_in_bytes", 64 << 30);
            set(limit, MEMORY_MIB << 20).and_then(|()| set("cgroup.procs", process.into())).ok()?;
            Some(group)
        })
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir(&self.0);
    }
}

/// A cluster under attack, and the groups of its nodes.
struct Target(Cluster, Vec<Cgroup>);

impl Target {
    fn start(partitions: u16, more: &str) -> Target {
        quorate_sys::process::raise_open_files_limit();
        let mut cluster = Cluster::new(3);
        let yaml = format!(
            "{}process_memory: {MEMORY_MIB}MiB\n{more}",
            cluster.yaml(cluster.name(), partitions)
        );
        cluster.write("cluster.yaml", &yaml.replace("replication: { segment: 4MiB }", ""));
        cluster.start_all();
        assert_eq!(cluster.connect(1).call("ACL SETUSER good on >pw ~* +@all"), "OK");
        Target(cluster, Vec::new())
    }

    fn in_cgroups(mut self) -> Target {
        self.1.extend(
            [1, 2, 3].into_iter().filter_map(|id| Cgroup::confine(self.0.process(id).id())),
        );
        println!("{} nodes are in cgroups", self.1.len());
        self
    }

    /// Runs an attack while another user reads and writes through the attacked nodes.
    fn beside_another_user(&mut self, attack: impl FnOnce(&mut Target)) {
        let (is_done, clients) = (AtomicBool::new(false), [1, 2].map(|id| self.good_client(id)));
        std::thread::scope(|scope| {
            let stop = StopOnDrop(&is_done);
            for mut client in clients {
                scope.spawn(move || {
                    while !stop.0.load(Ordering::Relaxed) {
                        let reply = client.call("SET good value");
                        assert!(
                            reply == "OK" || reply.contains("used memory > 'maxmemory'"),
                            "{reply}"
                        );
                        assert_eq!(client.call("EXISTS absent"), "0");
                        std::thread::sleep(Duration::from_millis(20));
                    }
                });
            }
            attack(self);
        });
    }

    #[track_caller]
    fn assert_fits(&mut self, attack: &str) {
        let peaks = [1, 2, 3].map(|id| self.0.process(id).peak_memory() >> 20);
        println!("{peaks:?} MiB after {attack}");
        assert!(peaks.iter().all(|peak| *peak < MEMORY_MIB), "{peaks:?} MiB after {attack}");
    }

    /// Adds strings until the tables have this many MiB.
    fn fill(&self, mib: u64) {
        let mut client = self.0.connect(1);
        for number in 0..((mib << 20).saturating_sub(info(&mut client, "used_memory")) >> 18) {
            client.call(&format!("SETRANGE fill{number} 262000 x"));
        }
    }

    /// Sends the same bytes from many connections that never read, and returns the connections.
    fn flood(&self, node: u16, clients: usize, bytes: &[u8]) -> Vec<TcpStream> {
        self.flood_port(node, self.0.ports(node).client, clients, bytes)
    }

    fn flood_port(&self, node: u16, port: u16, clients: usize, bytes: &[u8]) -> Vec<TcpStream> {
        let mut observer = self.good_client(node);
        let connect = |_| dial(port);
        let mut all: Vec<_> = (0..clients).map(connect).map(|stream| (stream, bytes)).collect();
        all.iter().for_each(|(stream, _)| stream.set_nonblocking(true).unwrap());
        // The node may close a connection or stop reading it, so the flood ends when nothing moves.
        let mut idle_rounds = 0;
        while idle_rounds < 5 {
            idle_rounds += 1;
            for (stream, rest) in &mut all {
                if let Ok(written @ 1..) = stream.write(rest) {
                    (*rest, idle_rounds) = (&rest[written..], 0);
                }
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        let mut before = 0;
        eventually("the node has read the flood", TIMEOUT * 10, || {
            std::thread::sleep(Duration::from_millis(100));
            let received = info(&mut observer, "total_net_input_bytes");
            (received - std::mem::replace(&mut before, received) < 2_000).then_some(())
        });
        all.into_iter().map(|(stream, _)| stream).collect()
    }

    /// Connects as the well-behaved user. Until its login, the connection belongs to the attacking
    /// user.
    fn good_client(&self, node: u16) -> Client {
        eventually("the user is logged in", TIMEOUT, || {
            let mut client = Client::connect(self.0.ports(node).client, Protocol::Resp2).ok()?;
            // Commands run in arrival order, and a flood of `HRANDFIELD` can take 40 s of CPU.
            client.set_timeout(TIMEOUT * 5);
            (client.call("AUTH good pw") == "OK").then_some(client)
        })
    }

    /// Sends requests from one client, and reads until it has the last reply or is disconnected.
    fn run(&self, node: u16, requests: &[u8]) {
        let (mut stream, mut buffer) = (dial(self.0.ports(node).client), vec![0; 1 << 20]);
        stream.set_read_timeout(Some(TIMEOUT * 5)).unwrap();
        if stream.write_all(&[requests, b"QUIT\r\n"].concat()).is_ok() {
            while let Ok(1..) = read_retrying(&mut stream, &mut buffer) {}
        }
    }

    /// Creates an index with the name `key` over this many hashes, unless it still exists.
    fn store_documents(&self, key: &str, count: usize) {
        let mut client = self.0.connect(1);
        client.set_timeout(TIMEOUT * 5);
        if client.call(&format!("FT.CREATE {key} PREFIX 1 {key}: SCHEMA text TEXT n NUMERIC"))
            == "OK"
        {
            client.pipeline(&Vec::from_iter(
                (0..count).map(|n| format!("HSET {key}:{n} n {n} text m{n:0100}")),
            ));
        }
    }

    /// Stores a value of a group's type with this many elements, unless the key still has it.
    fn store(&self, group: CommandGroup, key: &str, elements: usize) {
        if group == CommandGroup::Search {
            return self.store_documents(key, elements / 20);
        }
        let kind = match group {
            CommandGroup::Type(kind) => kind,
            CommandGroup::Generic => ValueType::Set,
            CommandGroup::Geo => ValueType::SortedSet,
            _ => ValueType::String,
        };
        if kind == ValueType::String {
            return drop(self.0.connect(1).call(&format!("SETRANGE {key} {} x", 10 * elements)));
        }
        // The words of the type's command become Lua expressions.
        let words = kind.info().add_command.split(' ').map(|word| match word {
            "KEY" => "k".to_owned(),
            "ELEMENT" if kind == ValueType::List => "m..m..m".to_owned(),
            // These scores are also valid positions.
            "1" => "3377822707026402+i".to_owned(),
            word => format!("'{}'", word.replace("ELEMENT", "'..m..'")),
        });
        let add = Vec::from_iter(words).join(",");
        let length = kind.info().length_command.unwrap_or("MEMORY USAGE");
        let mut client = self.0.connect(1);
        // These commands wait behind the previous flood, like those of the well-behaved user.
        client.set_timeout(TIMEOUT * 5);
        let held = client.call(&format!("{length} {key}"));
        if held.parse().is_ok_and(|held: usize| held > elements / 2) {
            return;
        }
        let script = format!(
            "local k=KEYS[1] for i=ARGV[1],ARGV[1]+499 do local m=string.format('m%023d',i) redis.call({add}) end"
        );
        client.call(&format!("DEL {key}"));
        for first in (0..elements).step_by(500) {
            let mut add = || client.query(&["EVAL", &script, "1", key, &first.to_string()]).ok();
            eventually("the elements are added", TIMEOUT, &mut add);
        }
        client.call(&format!("XGROUP CREATE {key} g 0"));
    }
}

fn info(client: &mut Client, field: &str) -> u64 {
    let text: String = redis::from_redis_value(client.query(&["INFO"]).unwrap()).unwrap();
    text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')?.parse().ok()).unwrap()
}

fn encode(line: &str) -> String {
    let words = line.split_whitespace().map(|word| format!("${}\r\n{word}\r\n", word.len()));
    format!("*{}\r\n{}", words.clone().count(), words.collect::<String>())
}

/// Returns a greedy call of a command on `key`. It has the required arguments, the counts, and each
/// repeatable argument `repeats` times.
fn greedy_call(spec: &Spec, key: &str, repeats: usize) -> String {
    let name = spec::full_name(spec).replace('|', " ");
    let is_stream = spec.doc.group == CommandGroup::Type(ValueType::Stream);
    let argument = |word: &str, nth: usize| match word {
        "key" | "source" | "src" | "key1" | "key2" | "sourcekey" => key.to_owned(),
        "index" if spec.doc.group == CommandGroup::Search => key.to_owned(),
        "query" if name == "ft.search" => "* LIMIT 0 1000000".into(),
        "query" if name == "ft.aggregate" => "* LOAD * SORTBY 1 @text WITHCURSOR".into(),
        "destination" | "destkey" | "dst" | "newkey" => format!("{key}2"),
        "numkeys" | "numfields" | "numids" => (repeats + 1).to_string(),
        "count" if name.contains("rand") => "-1000000".into(),
        "count" | "seconds" | "milliseconds" | "radius" => "100000000".into(),
        "unix-time-seconds" | "unix-time-milliseconds" => "9000000000000".into(),
        "offset" => "400000000".into(),
        "start" if is_stream => "-".into(),
        "end" if is_stream => "+".into(),
        "id" if name == "xreadgroup" => ">".into(),
        "min" | "max" if name.contains("lex") => if word == "min" { "-" } else { "+" }.into(),
        "max" if name.contains("score") => "+inf".into(),
        "start" | "min" | "cursor" | "id" | "min-idle-time" => "0".into(),
        "stop" | "end" | "max" => "-2".into(),
        "pattern" => format!("*{}", "*".repeat(nth % 9)),
        "group" => "g".into(),
        "path" => "$..*".into(),
        "json" | "json-string" => format!("\"{nth:050}\""),
        "error-rate" => "0.0001".into(),
        "capacity" => "200000000".into(),
        "member" | "field" | "element" | "item" | "channel" | "shardchannel" => {
            format!("m{:023}", nth * 29)
        }
        _ if word.starts_with(char::is_uppercase) || word == "*" => word.to_owned(),
        _ => "1".into(),
    };
    let spaced = "[]<>"
        .chars()
        .fold(spec.doc.syntax.to_owned(), |text, c| text.replace(c, &format!(" {c} ")));
    // The words of the open groups, outermost first, each with the number of its repetition.
    let mut groups: Vec<Vec<(&str, usize)>> = vec![Vec::new()];
    let first_choice =
        |group: Vec<_>| Vec::from_iter(group.into_iter().take_while(|(word, _)| *word != "|"));
    for word in spaced.split_whitespace() {
        let words = match word {
            "[" | "<" => {
                groups.push(Vec::new());
                continue;
            }
            ">" => first_choice(groups.pop().unwrap()),
            "]" => match &first_choice(groups.pop().unwrap())[..] {
                [once @ .., ("...", _)] => (1..=repeats)
                    .flat_map(|nth| once.iter().map(move |(word, _)| (*word, nth)))
                    .collect(),
                kept @ [("path" | "count" | "COUNT" | "ALPHA" | "WITHSCORES", _), ..] => {
                    kept.to_vec()
                }
                _ => Vec::new(),
            },
            _ => vec![(word, 0)],
        };
        groups.last_mut().unwrap().extend(words);
    }
    let arguments =
        first_choice(groups.remove(0)).into_iter().map(|(word, nth)| argument(word, nth));
    format!("{name} {}", arguments.collect::<Vec<_>>().join(" "))
}

fn in_multi(call: &str, times: usize) -> String {
    format!("MULTI\r\n{}EXEC\r\n", encode(call).repeat(times))
}

/// Returns a script that repeats a call, and keeps all replies.
fn in_script(call: &str) -> String {
    encode(&format!(
        "EVAL local--[[]]t={{}};for--[[]]i=1,40--[[]]do--[[]]t[i]=redis.pcall(unpack(ARGV))end;return(t) 0 {call}"
    ))
}

/// Runs every command in every form. `QUORATE_ATTACK` selects groups or commands by name.
fn attack_with_every_command(partitions: u16) {
    let all = spec::all().flat_map(|spec| std::iter::once(spec).chain(spec.subcommands()));
    let selected = std::env::var("QUORATE_ATTACK").ok();
    let mut all: Vec<&Spec> =
        all.filter(|spec| !SPARED.split(' ').any(|name| name == spec::full_name(spec))).collect();
    all.retain(|spec| {
        selected.as_ref().is_none_or(|names| {
            names.split(',').any(|name| [spec.name, spec.doc.group.name()].contains(&name))
        })
    });
    all.sort_by_key(|spec| (spec.doc.group.name(), spec.may_write()));
    for commands in all.chunk_by(|one, other| one.doc.group == other.doc.group) {
        let mut target = Target::start(partitions, "").in_cgroups();
        let group = commands[0].doc.group;
        target.store(group, "large", ELEMENTS);
        target.fill(110);
        target.beside_another_user(|target| {
            for (spec, node) in commands.iter().zip([1, 2].into_iter().cycle()) {
                let (call, repeated) =
                    (greedy_call(spec, "large", 0), greedy_call(spec, "large", REPEATS));
                target.store(group, "large", ELEMENTS);
                target.run(
                    node,
                    (encode(&call) + &in_multi(&call, 40) + &in_script(&call) + &encode(&repeated))
                        .as_bytes(),
                );
                target.assert_fits(&call);
                // These replies are small enough to succeed.
                let call = greedy_call(spec, "medium", 0).replace("-1000000", "-5000");
                target.store(group, "medium", 5_000);
                let grows = GROWING.contains(&spec.name);
                let clients = if grows { 100 } else { 1_000 };
                target.flood(node, clients, (encode(&call) + &in_multi(&call, 2)).as_bytes());
                target.assert_fits(&format!("{clients} clients of {call}"));
                target.run(1, b"DEL large2 medium2\r\n");
                if grows {
                    target.run(node, b"DEL medium\r\n");
                    target.assert_fits(&format!("the growth by {call}"));
                }
            }
        });
    }
}

#[test]
#[ignore = "needs a release build and many minutes; the extended tier runs it"]
fn no_command_exceeds_the_memory_of_one_partition() {
    attack_with_every_command(1);
}

#[test]
#[ignore = "needs a release build and many minutes; the extended tier runs it"]
fn no_command_exceeds_the_memory_of_many_partitions() {
    attack_with_every_command(12);
}

/// `EXPIRE` sends a few bytes, but makes a snapshot save the whole value.
#[test]
#[ignore = "needs a release build; the extended tier runs it"]
fn stopped_follower_snapshots_repair_and_replay_fit() {
    let mut target = Target::start(1, "").in_cgroups();
    target.store(CommandGroup::Type(ValueType::SortedSet), "large", ELEMENTS);
    target.fill(120);
    let (large, expire) =
        ("x".repeat(1_000_000), |key| format!("EXPIRE fill{key} 9000\r\nPERSIST fill{key}\r\n"));
    let mut subscriber = target.0.connect(3);
    subscriber.call("SUBSCRIBE news");
    target.0.pause(3);
    target.beside_another_user(|target| {
        target.flood(1, 200, encode(&format!("PUBLISH news {large}")).as_bytes());
        target.run(1, encode(&format!("SET k {large}")).repeat(300).as_bytes());
        target.assert_fits("writes beside a stopped follower");
        target.0.resume(3);
        for node in [1, 2] {
            target.run(
                node,
                format!("CLUSTER SNAPSHOT\r\n{}", (0..400).map(expire).collect::<String>())
                    .as_bytes(),
            );
        }
        target.0.wait_log(3, &["installed snapshot"]);
        target.assert_fits("snapshots and a repair");
    });
    // The tables are nearly full, so a node rejects this write while a snapshot still holds old values.
    eventually("the write fits", TIMEOUT, || {
        let reply = target.0.connect(1).call("ZRANGESTORE medium large 0 4999");
        (!reply.starts_with("-OOM")).then(|| assert_eq!(reply, "5000"))
    });
    (0..1_500).for_each(|_| target.run(1, b"ZRANGESTORE medium large 0 4999\r\n"));
    target.assert_fits("short commands that each leave a collection to free");
    target.0.ids().for_each(|id| target.0.kill(id));
    target.0.start_all();
    assert_eq!(target.0.connect(1).call("ZCARD medium"), "5000");
    target.assert_fits("a restart");
}

#[test]
#[ignore = "needs a release build; the extended tier runs it"]
fn burst_of_large_values_waits_instead_of_failing() {
    let (mut target, value) = (Target::start(1, "").in_cgroups(), "x".repeat(1_000_000));
    target.fill(110);
    for command in [&["SET", "k", &value][..], &["GET", "k"]] {
        let clients: Vec<_> = (0..300).map(|number| target.0.connect(1 + number % 3)).collect();
        std::thread::scope(|scope| {
            for mut client in clients {
                // A write waits behind 299 others, and a busy machine completes only 14 a second.
                client.set_timeout(TIMEOUT * 5);
                scope.spawn(move || (0..2).for_each(|_| drop(client.query(command).unwrap())));
            }
        });
        target.assert_fits(command[0]);
    }
}

/// The edit makes each level of each element a container, which needs far more memory than its text.
#[test]
#[ignore = "needs a release build; the extended tier runs it"]
fn large_value_of_nested_json_is_not_expanded_beyond_the_limit() {
    let mut target = Target::start(1, "").in_cgroups();
    let element =
        format!("{}[\"{}\"]{}", r#"{"":"#.repeat(124), "x".repeat(3_340), "}".repeat(124));
    let mut client = target.0.connect(1);
    client.query(&["JSON.SET", "m", "$", "[]"]).unwrap();
    (0..5_000).for_each(|_| drop(client.query(&["JSON.ARRAPPEND", "m", "$", &element]).unwrap()));
    let (path, value) =
        (format!("$[*]{}", r#"[""]"#.repeat(124)), format!("\"{}\"", "y".repeat(760)));
    let error = client.query(&["JSON.ARRAPPEND", "m", &path, &value]).unwrap_err();
    assert!(error.to_string().contains("needs more memory"), "{error}");
    target.assert_fits("an edit of nested JSON");
}

/// The standby has room for the list, but not for a second copy of it.
#[test]
#[ignore = "needs a release build; the extended tier runs it"]
fn large_value_moves_between_the_partitions_of_a_standby() {
    let archive = tempfile::tempdir().expect("a temporary directory");
    let (mut primary, mut standby) = (Cluster::new(1), Cluster::new(1));
    let (name, url) = (primary.name().to_owned(), archive.path().display());
    for (site, partitions, is_standby) in [(&mut primary, 1, false), (&mut standby, 4, true)] {
        let settings = format!(
            "process_memory: {MEMORY_MIB}MiB\narchive: {{ url: {url}, standby: {is_standby} }}\n"
        );
        site.write("cluster.yaml", &(site.yaml(&name, partitions) + &settings));
        site.start_all();
    }
    let (mut writer, mut reader) = (primary.connect(1), standby.connect(1));
    let push = format!("RPUSH a{}", format!(" x{:0999}", 0).repeat(100));
    for count in 1..=1_100 {
        assert_eq!(writer.call(&push), (100 * count).to_string());
        std::thread::sleep(Duration::from_millis(10));
    }
    for (from, to) in [("a", "a"), ("a", "b"), ("b", "a")] {
        assert_eq!(writer.call(&format!("RENAME {from} {to}")), "OK");
        eventually("the standby has the list", TIMEOUT, || {
            (reader.call(&format!("LLEN {to}")) == "110000").then_some(())
        });
    }
    let peak = standby.process(1).peak_memory() >> 20;
    assert!(peak < MEMORY_MIB, "{peak} MiB");
}

/// The script has a clone of the list. A pass reaches the list first, while the deleted strings are still resident.
#[test]
#[ignore = "needs a release build; the extended tier runs it"]
fn large_value_that_a_script_holds_is_not_copied_into_a_fragmented_node() {
    let mut cluster = Cluster::new(1);
    let yaml = format!("{}process_memory: {MEMORY_MIB}MiB\n", cluster.yaml(cluster.name(), 1));
    cluster.write("cluster.yaml", &yaml);
    cluster.start_all();
    let (mut client, mut strings) = (cluster.connect(1), cluster.connect(1));
    assert_eq!(client.call("CONFIG SET maxmemory 0 lua-time-limit 100"), "OK");
    let push = format!("RPUSH list{}", format!(" x{:0999}", 0).repeat(100));
    (1..=800).for_each(|count| assert_eq!(client.call(&push), (100 * count).to_string()));
    assert_eq!(strings.call("SELECT 1"), "OK");
    for first in (0..80_000).step_by(500) {
        let writes = Vec::from_iter((first..first + 500).map(|at| format!("SET {at} x{:0899}", 0)));
        assert!(strings.pipeline(&writes).iter().all(|reply| reply == "OK"));
    }

    let mut script = dial(cluster.ports(1).client);
    let call = encode("EVAL redis.call('LPUSH',KEYS[1],'a')while(true)do--[[]]end 1 list");
    script.write_all(call.as_bytes()).unwrap();
    eventually("the script runs", TIMEOUT, || {
        client.call("LLEN list").contains("BUSY").then_some(())
    });
    let delete = |first: usize| {
        let keys = (first..first + 1_000).filter(|at| at % 10 > 0);
        format!("DEL {}", Vec::from_iter(keys.map(|at| at.to_string())).join(" "))
    };
    strings.pipeline(&Vec::from_iter((0..80_000).step_by(1_000).map(delete)));
    eventually("the node is defragmented", TIMEOUT, || {
        (info(&mut client, "mem_overhead") >> 20 < 50).then_some(())
    });
    let peak = cluster.process(1).peak_memory() >> 20;
    assert!(peak < MEMORY_MIB, "{peak} MiB");
}

/// The kernel holds the requests that wait for their turn, and the replies that a client does not
/// read.
#[test]
#[ignore = "needs a release build and a cgroup; the extended tier runs it"]
fn socket_buffers_fit() {
    let mut target = Target::start(1, "").in_cgroups();
    target.fill(100);
    let requests = encode(&format!("SET k {}", "x".repeat(2_000_000)));
    target.beside_another_user(|target| {
        let assets =
            "GET /assets/vendor/uPlot.esm.js HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n".repeat(30);
        let _browsers = target.flood_port(2, target.0.ports(2).http, 200, assets.as_bytes());
        let half_close = |_| {
            let mut stream = dial(target.0.ports(3).client);
            let _ = stream
                .write_all(b"GETRANGE fill0 0 170000\r\n")
                .and_then(|()| stream.shutdown(std::net::Shutdown::Write));
            std::thread::sleep(Duration::from_millis(1));
            stream
        };
        let _closed: Vec<_> = (0..3_000).map(half_close).collect();
        let _clients = target.flood(1, 3_000, requests.as_bytes());
        target.assert_fits("unread requests");
        // Version 2 would have killed the node.
        let peak = |group: &Cgroup| {
            std::fs::read_to_string(group.0.join("memory.kmem.tcp.max_usage_in_bytes")).ok()
        };
        for mib in
            target.1.iter().filter_map(peak).map(|bytes| bytes.trim().parse::<u64>().unwrap() >> 20)
        {
            println!("{mib} MiB in sockets");
            assert!(mib < MEMORY_MIB - 130, "{mib} MiB in sockets");
        }
    });
}

#[test]
fn unfinished_requests_on_the_other_ports_fit() {
    let mut target = Target::start(1, "");
    target.fill(110);
    let (ports, long) = (target.0.ports(1), "x".repeat(2_000_000));
    target.beside_another_user(|target| {
        for (attack, port, bytes) in [
            (
                "headers",
                ports.http,
                format!("GET / HTTP/1.1\r\nX: {}", &long[..120_000]).into_bytes(),
            ),
            (
                "bodies",
                ports.http,
                format!(
                    "PUT /tables/0/keys/k HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 3000000\r\n\r\n{long}"
                )
                .into_bytes(),
            ),
            (
                "handshakes",
                ports.peer,
                [&65_000_u32.to_le_bytes(), &long.as_bytes()[..64_000]].concat(),
            ),
        ] {
            target.flood_port(1, port, 3_000, &bytes);
            target.assert_fits(attack);
        }
    });
}

#[test]
fn request_that_needs_too_much_memory_has_no_effect() {
    let mut target = Target::start(3, "");
    let (mut client, other) = (target.0.connect(2), target.0.keys_everywhere("k", 1));
    target.store(CommandGroup::Type(ValueType::SortedSet), "{a}s", 50_000);
    target.fill(100);
    let unions = || (0..35).map(|number| format!("ZUNIONSTORE {{a}}d{number} 1 {{a}}s"));
    for keys in [&[][..], &other[..]] {
        let commands = keys.iter().map(|key| format!("INCR {key}")).chain(unions());
        let commands: Vec<_> = ["MULTI".into()].into_iter().chain(commands).collect();
        commands.iter().take(20).for_each(|command| drop(client.call(command)));
        let reply = client.call("EXEC");
        assert!(reply.starts_with("-EXECABORT") && reply.contains(EXHAUSTED), "{reply}");
    }
    // With undeclared keys, the script would repeat its unions in every round of locking.
    let script = "for i=2,#KEYS do redis.pcall('zunionstore',KEYS[i],1,KEYS[1]) end";
    let mut words = Vec::from(["EVAL", script, "36", "{a}s"].map(String::from));
    words.extend((0..35).map(|number| format!("{{a}}d{number}")));
    let reply = crate::harness::show(&client.query(&words));
    assert!(reply.contains(EXHAUSTED), "{reply}");
    assert_eq!(client.call(&format!("EXISTS {{a}}d0 {}", other.join(" "))), "0");
    assert_eq!(client.call("ZUNIONSTORE {a}d0 1 {a}s"), "50000");
    target.assert_fits("the aborted requests");
}

#[test]
fn clients_that_hold_too_much_are_disconnected_and_other_users_stay() {
    let mut target = Target::start(1, "insecure: true");
    target.fill(110);
    let long = |bytes: usize| "x".repeat(bytes);
    let reply = target.0.connect(2).call(&format!("SET k {}", long(8_000_000)));
    assert!(reply == "OK" || reply.contains(EXHAUSTED), "a lone write gets a reply: {reply}");
    target.run(1, b"DEL k\r\n");
    let names = |count: usize, bytes: usize| {
        (0..count).map(|at| format!("{at}{} ", long(bytes))).collect::<String>()
    };
    target.beside_another_user(|target| {
        for (attack, clients, bytes) in [
            (
                "MULTI",
                36,
                format!("MULTI\r\n{}", encode(&format!("SET k {}", long(1_000_000))).repeat(7)),
            ),
            ("names", 100, encode(&format!("CLIENT SETNAME {}", long(1_000_000)))),
            ("WATCH", 100, encode(&format!("WATCH {}", names(30, 60_000)))),
            ("SUBSCRIBE", 100, encode(&format!("SUBSCRIBE {}", names(2_000, 1_000)))),
            ("blocked keys", 300, encode(&format!("BLPOP {}0", names(10_000, 1)))),
            ("input behind BLPOP", 50, format!("BLPOP q 0\r\n{}", long(4_000_000))),
            (
                "tracking",
                1,
                format!(
                    "HELLO 3\r\nCLIENT TRACKING ON\r\nGET {}k\r\n",
                    names(6_000, 20_000).replace(' ', "\r\nGET ")
                ),
            ),
            ("replies of writes", 200, "GETEX fill0\r\n".repeat(20)),
            ("replies without keys", 2, "COMMAND DOCS\r\n".repeat(2_000)),
        ] {
            target.flood(2, clients, bytes.as_bytes());
            target.assert_fits(attack);
        }
        assert_eq!(target.0.connect(3).call("ACL SETUSER default >secret"), "OK");
        let unfinished = format!("*9\r\n{}", format!("$16000\r\n{}\r\n", long(16_000)).repeat(4));

        target.flood(1, 3_400, unfinished.as_bytes());
        target.assert_fits("AUTH");
    });
}

/// The replies of a prepared transaction are built after the commit, when they can no longer be
/// refused.
#[test]
fn replies_of_prepared_transactions_fit() {
    let mut target = Target::start(6, "");
    target.fill(100);
    let mut client = target.0.connect(1);
    assert_eq!(client.call("SETRANGE big 1999999 x"), "2000000");
    let exec = |number| format!("MULTI\r\nGET big\r\nINCR {{a}}{number}\r\nEXEC\r\n");
    let mut streams: Vec<_> = (0..300).map(|_| dial(target.0.ports(1).client)).collect();
    for (number, stream) in streams.iter_mut().enumerate() {
        stream.write_all((exec(number) + "QUIT\r\n").as_bytes()).unwrap();
    }
    streams.iter_mut().for_each(|stream| drop(std::io::copy(stream, &mut std::io::sink())));
    target.assert_fits("concurrent transactions");
    target.run(
        1,
        format!("SELECT 1\r\nMULTI\r\nSWAPDB 0 1\r\n{}EXEC\r\n", "GET big\r\n".repeat(20))
            .as_bytes(),
    );
    assert_eq!(
        client.call("EXISTS big"),
        "1",
        "the replies are too large, so the tables are not swapped"
    );
}

#[test]
fn clients_share_one_copy_of_the_libraries() {
    let mut target = Target::start(1, "");
    target.fill(100);
    let mut client = target.0.connect(1);
    let loads = [0, 1, 2, 3, 4].map(|n| {
        let source = format!(
            "#!lua name=l{n}\nredis.register_function('f{n}',function() end)--{}",
            "x".repeat(1_000_000)
        );
        // The limit for compiling is in real time, so a busy machine can exceed it.
        eventually("the library compiles in time", TIMEOUT, || {
            let reply = show(&client.query(&["FUNCTION", "LOAD", &source]));
            (!reply.contains("timeout")).then_some(reply)
        })
    });
    assert_eq!(loads[..4], ["\"l0\"", "\"l1\"", "\"l2\"", "\"l3\""]);
    assert!(loads[4].contains("exceed this node's limit"), "{}", loads[4]);
    let _clients = target.flood(2, 100, b"FCALL f0 0\r\n");
    assert_eq!(target.0.connect(2).call("FUNCTION DELETE l0"), "OK");
    target.assert_fits("calls with a cold cache");
}

#[test]
fn eventual_replicas_converge_near_the_memory_limit() {
    let target = Target::start(
        1,
        "limits: { memory: 5mb }\ntables: [{ index: 1, mode: eventual, replicas: 3 }]",
    );
    let mut clients = [1, 2, 3].map(|id| target.0.connect(id));
    clients.iter_mut().for_each(|client| assert_eq!(client.call("SELECT 1"), "OK"));
    let writes: Vec<_> = (0..1_100).map(|key| format!("SET {key} {}", "x".repeat(4_000))).collect();
    assert_eq!(clients[0].pipeline(&writes), ["OK"; 1_100]);
    for client in &mut clients {
        eventually("the replica has all keys", TIMEOUT, || {
            (client.call("DBSIZE") == "1100").then_some(())
        });
    }
}

/// The undo log keeps a copy of almost the whole set, which is more than a request may build.
#[test]
fn scattered_members_can_be_removed_from_a_large_collection() {
    let target = Target::start(1, "");
    let (mut client, member) = (target.0.connect(1), |at: usize| format!(" {at:0100}"));
    for first in (0..200_000).step_by(2_000) {
        let members: String = (first..first + 2_000).map(member).collect();
        assert_eq!(client.call(&format!("SADD s{members}")), "2000");
    }
    assert_eq!(
        client.call(&format!("SREM s{}", (0..30_000).map(member).collect::<String>())),
        "30000"
    );
}

/// Every page of the allocator keeps a few small values, and the large ones cannot use the gaps.
#[test]
fn memory_of_scattered_deletions_can_be_filled_with_larger_values() {
    let mut target = Target::start(1, "");
    let mut client = target.0.connect(1);
    let (limit, empty) = (info(&mut client, "maxmemory"), target.0.process(1).memory());
    let fill = |client: &mut Client, prefix: &str, bytes: usize| {
        let (value, mut keys) = ("x".repeat(bytes), 0);
        while info(client, "used_memory") < limit / 100 * 95 {
            let writes = (keys..keys + 200).map(|key| format!("SET {prefix}{key} {value}"));
            assert_eq!(client.pipeline(&Vec::from_iter(writes)), ["OK"; 200]);
            keys += 200;
        }
        keys
    };
    for first in (0..fill(&mut client, "small", 900)).step_by(200) {
        let keys =
            (first..first + 200).filter(|key| key % 10 > 0).map(|key| format!(" small{key}"));
        assert_eq!(client.call(&format!("DEL{}", String::from_iter(keys))), "180");
    }
    for id in 1..=3 {
        eventually("the node has returned the memory", TIMEOUT * 2, || {
            (target.0.process(id).memory() < empty + limit / 3).then_some(())
        });
    }
    fill(&mut client, "large", 5_000);
    target.assert_fits("the second fill");
}
