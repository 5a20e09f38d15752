//! Tests of `MULTI`, `EXEC` and `WATCH` with keys on all nodes.

use crate::harness::{Client, Cluster, StopOnDrop, TIMEOUT, dial, eventually, expect};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

fn multi(client: &mut Client, commands: &[String]) -> String {
    assert_eq!(client.call("MULTI"), "OK");
    for command in commands {
        assert_eq!(client.call(command), "QUEUED", "{command}");
    }
    client.call("EXEC")
}

#[test]
fn exec_spans_nodes_and_answers_in_order() {
    let cluster = Cluster::start();
    let keys = cluster.keys_everywhere("exec", 1);
    let [a, b, c] = &keys[..] else { panic!("one key per node") };
    for node in cluster.ids() {
        let mut client = cluster.connect(node);
        client.call(&format!("DEL {a} {b} {c}"));
        let commands = [
            format!("SET {a} 1"),
            format!("INCR {b}"),
            "PING".into(),
            format!("APPEND {c} xyz"),
            format!("STRLEN {c}"),
            format!("MGET {c} {b} {a} nosuch"),
        ];
        let reply = multi(&mut client, &commands);
        let expected = ["OK", "1", "PONG", "3", "3", "xyz", "1", "1", "nil"];
        let mut rest = reply.as_str();
        for word in expected {
            let at = rest.find(word).unwrap_or_else(|| panic!("{word} in {reply}"));
            rest = &rest[at + word.len()..];
        }
        assert_eq!(cluster.connect(node % 3 + 1).call(&format!("GET {a}")), "\"1\"");
    }
}

#[test]
fn failed_command_does_not_abort_exec() {
    let cluster = Cluster::start();
    let keys = cluster.keys_everywhere("alone", 1);
    let mut stream = dial(cluster.ports(1).client);
    let [a, b, c] = &keys[..] else { panic!("one key per node") };
    let lines = format!("MULTI\r\nSET {a} x\r\nINCR {a}\r\nSET {b} 2\r\nINCR {c}\r\nEXEC\r\n");
    std::io::Write::write_all(&mut stream, lines.as_bytes()).unwrap();
    let queued = "+QUEUED\r\n".repeat(4);
    let replies = "+OK\r\n-ERR value is not an integer or out of range\r\n+OK\r\n:1\r\n";
    expect(&mut stream, &format!("+OK\r\n{queued}*4\r\n{replies}"));
}

#[test]
fn cross_node_msetnx_is_ordered_within_exec() {
    let cluster = Cluster::start();
    let keys = cluster.keys_everywhere("gather", 1);
    let mut client = cluster.connect(1);
    let all = keys.iter().map(|key| format!("{key} 1")).collect::<Vec<_>>().join(" ");
    let commands = [format!("MSETNX {all}"), format!("INCR {}", keys[0]), format!("MSETNX {all}")];
    let first = multi(&mut client, &commands);
    assert!(first.contains('1') && first.contains('2') && first.contains('0'), "{first}");
    let values = cluster.connect(2).mget(&keys).unwrap();
    let values: Vec<&str> = values.iter().map(|value| value.as_deref().unwrap()).collect();
    assert_eq!(values, ["2", "1", "1"]);
}

#[test]
fn any_change_to_a_watched_key_aborts_exec() {
    let cluster = Cluster::start();
    let key = cluster.key_on(3, "watched");
    let other = cluster.key_on(2, "other");
    let changes: &[(&str, &[&str])] = &[
        ("set", &["SET K 2"]),
        ("set to the same value", &["SET K 1"]),
        ("deleted", &["DEL K"]),
        ("deleted and made again", &["DEL K", "SET K 1"]),
        ("given an expiry", &["EXPIRE K 100"]),
        ("appended to", &["APPEND K x"]),
        ("flushed", &["FLUSHALL"]),
        ("written with others", &["MSET K 5 O 5"]),
        ("written with others to the same value", &["MSET K 1 O 1"]),
        ("swapped for another table's", &["SWAPDB 0 1"]),
    ];
    for (how, commands) in changes {
        let (mut watcher, mut writer) = (cluster.connect(1), cluster.connect(2));
        writer.mset_all(&[&key, &other], "1").unwrap();
        assert_eq!(watcher.call(&format!("WATCH {other} {key}")), "OK");
        for command in *commands {
            let command = command.replace('K', &key).replace('O', &other);
            let command = if *how == "flushed" { "FLUSHALL".to_owned() } else { command };
            writer.call(&command);
        }
        let reply = multi(&mut watcher, &[format!("SET {other} executed")]);
        assert_eq!(reply, "nil", "{how}");
        assert_ne!(writer.call(&format!("GET {other}")), "executed", "{how}");
        // The failed `EXEC` cleared the watched keys.
        let reply = multi(&mut watcher, &[format!("SET {other} executed")]);
        assert!(reply.contains("OK"), "{how}: {reply}");
    }
}

#[test]
fn unchanged_watched_key_does_not_abort_exec() {
    let cluster = Cluster::start();
    let key = cluster.key_on(3, "watched");
    let mut writer = cluster.connect(2);
    writer.call(&format!("SET {key} 1"));
    for (how, command) in [
        ("read", format!("GET {key}")),
        ("a missing key deleted", "DEL nosuch".into()),
        ("a write that failed", format!("SETNX {key} 2")),
    ] {
        let mut watcher = cluster.connect(1);
        watcher.call(&format!("WATCH {key} nosuch"));
        writer.call(&command);
        let reply = multi(&mut watcher, &[format!("GET {key}")]);
        assert!(reply.contains('1'), "{how}: {reply}");
    }
    let mut watcher = cluster.connect(1);
    watcher.call(&format!("WATCH {key}"));
    watcher.call("UNWATCH");
    writer.call(&format!("SET {key} 7"));
    let reply = multi(&mut watcher, &[format!("GET {key}")]);
    assert!(reply.contains('7'), "{reply}");
}

#[test]
fn a_watched_key_that_expires_has_changed() {
    let cluster = Cluster::start();
    let key = cluster.key_on(2, "brief");
    let (mut watcher, mut reader) = (cluster.connect(1), cluster.connect(3));
    reader.call(&format!("SET {key} 1 PX 60"));
    assert_eq!(watcher.call(&format!("WATCH {key}")), "OK");
    eventually("the key expires", TIMEOUT, || {
        (reader.call(&format!("EXISTS {key}")) == "0").then_some(())
    });
    assert_eq!(multi(&mut watcher, &["PING".into()]), "nil");
}

/// No command touches the watched key and so removes it. The test polls a second key with the same
/// TTL instead.
#[test]
fn watched_key_that_expires_without_access_aborts_exec() {
    for cluster in [Cluster::start(), Cluster::start_in_memory()] {
        let keys = cluster.keys_on(2, "brief", 3);
        let [key, clock, done] = &keys[..] else { panic!("three keys") };
        let other = cluster.key_on(3, "done");
        let (mut watcher, mut reader) = (cluster.connect(1), cluster.connect(2));
        let queues = [
            vec![format!("GET {key}")],
            vec![format!("GET {key}"), format!("SET {done} x")],
            vec![format!("SET {done} x"), format!("SET {other} x")],
            vec![format!("RENAME {clock} {other}")],
        ];
        for queue in &queues {
            reader.pipeline(&[format!("SET {key} 1 PX 80"), format!("SET {clock} 1 PX 80")]);
            assert_eq!(watcher.call(&format!("WATCH {key}")), "OK");
            eventually("the key has expired", TIMEOUT, || {
                (reader.call(&format!("EXISTS {clock}")) == "0").then_some(())
            });
            assert_eq!(multi(&mut watcher, queue), "nil", "{queue:?}");
        }
        assert_eq!(reader.call(&format!("EXISTS {done} {other}")), "0");
    }
}

#[test]
fn key_that_expired_before_watch_does_not_abort_exec() {
    let cluster = Cluster::start();
    let key = cluster.key_on(2, "past");
    let (mut watcher, mut writer) = (cluster.connect(1), cluster.connect(3));
    for _ in 0..4 {
        writer.call(&format!("SET {key} 1 PX 1"));
        eventually("the key expires", TIMEOUT, || {
            watcher.call(&format!("WATCH {key}"));
            let seen = multi(&mut watcher, &[format!("GET {key}")]);
            assert!(["[nil]", "nil", "[\"1\"]"].contains(&seen.as_str()), "{seen}");
            (seen == "[nil]").then_some(())
        });
    }
    // A `SET` with an expiry in the past counts as a change, even if the key did not exist.
    writer.call(&format!("DEL {key}"));
    watcher.call(&format!("WATCH {key}"));
    writer.call(&format!("SET {key} 1 PXAT 1000"));
    assert_eq!(multi(&mut watcher, &[format!("GET {key}")]), "nil");
}

/// Watched keys use bounded memory that is accounted for and released. A client that hits the limit
/// does not affect other watchers.
#[test]
fn watched_keys_are_counted_bounded_and_released() {
    let cluster = Cluster::start_in_memory();
    let watched = |cluster: &Cluster| -> u64 {
        let of = |node| {
            let info = cluster.connect(node).call("INFO clients");
            let (_, figure) = info.split_once("total_watched_keys:").expect("the field");
            figure.split("\\r").next().unwrap().parse::<u64>().unwrap()
        };
        cluster.ids().map(of).sum()
    };
    let used = |cluster: &Cluster| -> u64 {
        let of = |node| {
            let info = cluster.connect(node).call("INFO memory");
            let (_, figure) = info.split_once("used_memory:").expect("the field");
            figure.split("\\r").next().unwrap().parse::<u64>().unwrap()
        };
        cluster.ids().map(of).sum()
    };
    let mut patient = cluster.connect(3);
    assert_eq!(patient.call("WATCH mine"), "OK");
    let ends = ["UNWATCH", "EXEC", "DISCARD", "EXEC now", "RESET", "close"];
    for end in ends {
        let mut client = cluster.connect(1);
        for number in 0..40 {
            let long = "k".repeat(2000);
            client.call(&format!("WATCH {long}{number} again again {number}"));
        }
        assert_eq!(watched(&cluster), 1 + 40 * 2 + 1, "{end}");
        assert!(used(&cluster) > 40 * 2 * 16, "{end}: watched keys use memory");
        if matches!(end, "EXEC" | "DISCARD") {
            client.call("MULTI");
        }
        match end {
            "close" => drop(client),
            end => drop(client.call(end)),
        }
        let forgotten = || (watched(&cluster) == 1).then_some(());
        eventually(end, TIMEOUT, forgotten);
    }
    let mut greedy = cluster.connect(1);
    let mut refused = String::new();
    for turn in 0..40 {
        let keys: Vec<String> = (0..1000).map(|number| format!("{turn}:{number}")).collect();
        refused = greedy.call(&format!("WATCH {}", keys.join(" ")));
        if refused != "OK" {
            break;
        }
    }
    assert!(refused.starts_with("-ERR a client can watch"), "{refused}");
    let reply = multi(&mut patient, &["SET mine x".into()]);
    assert_eq!(reply, "[OK]");
}

#[test]
fn errors_while_queueing_are_remembered() {
    let cluster = Cluster::start();
    let mut client = cluster.connect(1);
    assert!(client.call("EXEC").contains("EXEC without MULTI"));
    assert!(client.call("DISCARD").contains("DISCARD without MULTI"));
    client.call("MULTI");
    assert!(client.call("MULTI").contains("MULTI calls can not be nested"));
    assert!(client.call("WATCH x").contains("WATCH inside MULTI is not allowed"));
    assert_eq!(client.call("SET spoilt 1"), "QUEUED");
    assert!(client.call("NOSUCH").contains("unknown command"));
    assert!(client.call("EXEC").contains("EXECABORT"));
    assert_eq!(client.call("EXISTS spoilt"), "0");
    client.call("MULTI");
    assert_eq!(client.call("SET spoilt 1"), "QUEUED");
    assert_eq!(client.call("DISCARD"), "OK");
    assert_eq!(client.call("EXISTS spoilt"), "0");
    client.call("MULTI");
    assert!(client.call("EXEC now").contains("EXECABORT"));
    assert!(client.call("EXEC").contains("EXEC without MULTI"));
}

/// `DBSIZE` inside a transaction sees the transaction's earlier writes. Node-level commands and
/// `KEYS` reply at their position in the queue.
#[test]
fn dbsize_and_node_commands_in_exec_see_earlier_commands() {
    let cluster = Cluster::start();
    let keys = cluster.keys_everywhere("count", 1);
    let [a, b, c] = &keys[..] else { panic!("one key per node") };
    let mut client = cluster.connect(1);
    client.call(&format!("SET {a} 0"));
    let mut stream = dial(cluster.ports(2).client);
    let lines = format!(
        "MULTI\r\nDBSIZE\r\nMSET {a} 1 {b} 2\r\nDBSIZE\r\nFLUSHDB\r\nDBSIZE\r\n\
         SET {c} 3\r\nDBSIZE\r\nCONFIG SET timeout 99\r\nCONFIG GET timeout\r\nKEYS *\r\nEXEC\r\n"
    );
    std::io::Write::write_all(&mut stream, lines.as_bytes()).unwrap();
    let queued = "+QUEUED\r\n".repeat(10);
    let counts = ":1\r\n+OK\r\n:2\r\n+OK\r\n:0\r\n+OK\r\n:1\r\n";
    let rest = "+OK\r\n*2\r\n$7\r\ntimeout\r\n$2\r\n99\r\n";
    let all = format!("*1\r\n${}\r\n{c}\r\n", c.len());
    expect(&mut stream, &format!("+OK\r\n{queued}*10\r\n{counts}{rest}{all}"));

    // Each `DBSIZE` reflects all earlier commands on the selected table.
    let size = "DBSIZE".to_owned();
    let mut commands = Vec::new();
    let mut expected = Vec::new();
    let mut expect_reply = |command: String, reply: &str| {
        commands.push(command);
        expected.push(reply.to_owned());
    };
    for (command, reply, count) in [
        (format!("SET {c} 4"), "OK", 1),
        (format!("DEL {c} {c}"), "1", 0),
        (format!("MSET {a} 1 {b} 1"), "OK", 2),
        ("SELECT 3".into(), "OK", 0),
        (format!("SET {a} 1"), "OK", 1),
        ("SELECT 0".into(), "OK", 2),
        (format!("SETNX {a} 1"), "0", 2),
        ("FLUSHALL".into(), "OK", 0),
        (format!("APPEND {a} x"), "1", 1),
        ("SELECT 3".into(), "OK", 0),
        (format!("APPEND {b} x"), "1", 1),
        (format!("DEL {b} {a}"), "1", 0),
        (format!("INCR {b}"), "1", 1),
        ("SELECT 0".into(), "OK", 1),
    ] {
        expect_reply(command, reply);
        expect_reply(size.clone(), &count.to_string());
        expect_reply(size.clone(), &count.to_string());
    }
    assert_eq!(multi(&mut client, &commands), format!("[{}]", expected.join(" ")));
    assert_eq!(client.call("DBSIZE"), "1");
}

/// Mixes whole-table commands with cross-node read-modify-write commands. Each command sees the
/// effects of the earlier ones, and keys that no command names are flushed or swapped with their
/// table.
#[test]
fn exec_flushes_and_swaps_tables_between_cross_node_commands() {
    let cluster = Cluster::start();
    let keys = cluster.keys_everywhere("whole", 2);
    let [a, b, c, d, ..] = &keys[..] else { panic!("keys of all nodes") };
    let mut client = cluster.connect(2);
    let set_up = |client: &mut Client| {
        client.call("FLUSHALL");
        client.call("SELECT 2");
        client.mset_all(&[b, d], "two").unwrap();
        client.call("SELECT 0");
        client.mset_all(&[a, c], "zero").unwrap();
        client.mset_all(&["bystander:1", "bystander:2", "bystander:3"], "here").unwrap();
    };
    set_up(&mut client);
    let renamed = format!("RENAME {a} {b}");
    let after = [
        renamed.clone(),
        "FLUSHDB".into(),
        format!("EXISTS {b} {c}"),
        format!("SET {c} fresh"),
        format!("COPY {c} {d}"),
    ];
    assert_eq!(multi(&mut client, &after), "[OK OK 0 OK 1]");
    assert_eq!(client.call("DBSIZE"), "2");
    assert_eq!(client.call(&format!("GET {d}")), "\"fresh\"");
    client.call("SELECT 2");
    assert_eq!(client.call(&format!("GET {d}")), "\"two\"", "FLUSHDB empties one table");
    client.call("SELECT 0");

    set_up(&mut client);
    let swapped = [
        renamed.clone(),
        "SWAPDB 0 2".into(),
        format!("GET {b}"),
        format!("RENAME {d} {a}"),
        "SWAPDB 2 5".into(),
        format!("SET {c} last"),
    ];
    assert_eq!(multi(&mut client, &swapped), "[OK OK \"two\" OK OK OK]");
    let mut held = |table: u8| {
        client.call(&format!("SELECT {table}"));
        let count = client.call("DBSIZE");
        let [a, b, c, d] = [a, b, c, d].map(|key| client.call(&format!("GET {key}")));
        format!("{count}: {a} {b} {c} {d}")
    };
    assert_eq!(held(0), "3: \"two\" \"two\" \"last\" nil");
    assert_eq!(held(2), "0: nil nil nil nil");
    assert_eq!(held(5), "5: nil \"zero\" \"zero\" nil");

    set_up(&mut client);
    let reply = multi(&mut client, &["FLUSHALL".into(), renamed, format!("SET {a} 1")]);
    assert!(reply.contains("no such key"), "{reply}");
    for node in cluster.ids() {
        assert_eq!(cluster.connect(node).call("DBSIZE"), "1");
    }
    // A watched key that a transaction only named is unchanged, but a key that it flushed has
    // changed.
    let (mut watcher, mut other) = (cluster.connect(1), cluster.connect(3));
    for (key, seen) in [(b, "[nil]"), (a, "nil")] {
        watcher.call(&format!("WATCH {key}"));
        let named = multi(&mut other, &["FLUSHDB".into(), format!("RENAMENX {b} {c}")]);
        assert!(named.contains("no such key"), "{named}");
        assert_eq!(multi(&mut watcher, &[format!("GET {b}")]), seen);
        other.call(&format!("SET {a} 1"));
    }
}

/// Clients on all nodes transfer money with `WATCH`, `MULTI` and `EXEC`, and retry on conflicts.
/// Every reader must see the same total.
#[test]
fn money_moved_under_watch_is_never_made_or_lost() {
    const EACH: u64 = 40;
    let cluster = Cluster::start();
    let accounts = cluster.keys_everywhere("money", 1);
    cluster.connect(1).mset_all(&accounts, "100").unwrap();
    let (done, checks, retries) = (AtomicBool::new(false), AtomicU64::new(0), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let at_end = StopOnDrop(&done);
        let movers: Vec<_> = cluster
            .ids()
            .map(|node| {
                let mut client = cluster.connect(node);
                let (accounts, retries) = (&accounts, &retries);
                scope.spawn(move || {
                    for turn in 0..EACH {
                        let from = &accounts[(turn as usize + usize::from(node)) % 3];
                        let to = &accounts[(turn as usize + usize::from(node) + 1) % 3];
                        loop {
                            client.call(&format!("WATCH {from} {to}"));
                            let read = client.mget(&[from, to]).unwrap();
                            let amount = |at: usize| -> i64 {
                                read[at].as_deref().unwrap().parse().unwrap()
                            };
                            let commands = [
                                format!("SET {from} {}", amount(0) - 1),
                                format!("SET {to} {}", amount(1) + 1),
                            ];
                            if multi(&mut client, &commands) != "nil" {
                                break;
                            }
                            retries.fetch_add(1, Ordering::Relaxed);
                        }
                    }
                })
            })
            .collect();
        for node in cluster.ids() {
            let mut client = cluster.connect(node);
            let (accounts, done, checks) = (&accounts, &done, &checks);
            scope.spawn(move || {
                while !done.load(Ordering::Relaxed) {
                    let seen = client.mget(accounts).unwrap();
                    let sum: i64 =
                        seen.iter().map(|v| v.as_deref().unwrap().parse::<i64>().unwrap()).sum();
                    assert_eq!(sum, 300, "{seen:?}");
                    checks.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let moved: Vec<_> = movers.into_iter().map(std::thread::ScopedJoinHandle::join).collect();
        drop(at_end);
        assert!(moved.into_iter().all(|mover| mover.is_ok()), "every transfer committed");
    });
    assert!(checks.load(Ordering::Relaxed) > 10, "the sum was checked");
}

/// Evaluating too many keys in one step would stall the node's links. Smaller commands still
/// succeed.
#[test]
fn read_modify_write_on_too_many_keys_is_rejected() {
    let cluster = Cluster::start();
    let mut client = cluster.connect(1);
    let pairs = |count: usize| (0..count).map(|key| format!(" g{key} 1")).collect::<String>();
    let refused = client.call(&format!("MSETNX{}", pairs(32_769)));
    assert_eq!(refused, "-ERR the command gathers 32769 keys on one node, but the limit is 32768");
    assert_eq!(client.call(&format!("MSETNX{}", pairs(4_096))), "1");
    assert_eq!(client.call(&format!("MSET{}", pairs(32_769))), "OK");
}

/// A request of a few kilobytes must not produce gigabytes of reply in one step.
#[test]
fn mget_with_an_oversized_reply_is_rejected() {
    let cluster = Cluster::start();
    let mut client = cluster.connect(1);
    assert_eq!(client.call(&format!("SET big {}", "x".repeat(1 << 20))), "OK");
    assert_eq!(client.call("SET other 1"), "OK");
    let together = client.call(&format!("MGET other{}", " big".repeat(130)));
    assert!(together.starts_with("-ERR the transaction is too large"), "{together}");
    let alone = client.call(&format!("MGET{}", " big".repeat(129)));
    assert!(alone.starts_with("-ERR the request or its reply is too large"), "{alone}");
    assert_eq!(client.call("GET other"), "\"1\"");
}

/// Returns the `DBSIZE` reply. Retries on `TRYAGAIN`, because large writes can stall a small
/// machine and cause leader changes.
fn size(client: &mut Client) -> String {
    eventually("every partition counts its keys", TIMEOUT, || {
        let size = client.call("DBSIZE");
        (!size.starts_with("-TRYAGAIN")).then_some(size)
    })
}

/// The size of the values that a request reads and creates is estimated before execution, on any
/// node. If it exceeds 128 MiB, excluding the largest value, the request is rejected immediately
/// and has no effect.
#[test]
fn exec_cost_is_bounded() {
    const LENGTH: usize = 4 << 20;
    const MANY: usize = 40;
    let cluster = Cluster::start();
    let mut client = cluster.connect(1);
    let value = "v".repeat(LENGTH);
    let chain: Vec<String> = (0..MANY).map(|n| format!("COPY {{x}}{n} {{x}}{}", n + 1)).collect();
    let apart: Vec<String> = (1..=MANY).map(|n| format!("COPY {{x}}0 apart{n}")).collect();
    let over: Vec<String> = (0..MANY).map(|_| "BITOP NOT {x}over {x}0".to_owned()).collect();
    // A value set by the transaction itself counts like an existing value.
    let first = format!("SET {{x}}0 {value}");
    let set: Vec<String> = std::iter::once(first.clone()).chain(chain.iter().cloned()).collect();
    assert_eq!(multi(&mut client, &set), cost_limit_error());
    assert_eq!(size(&mut client), "0");

    assert_eq!(client.call(&first), "OK");
    for commands in [&apart, &over] {
        assert_eq!(multi(&mut client, commands), cost_limit_error());
        assert_eq!(size(&mut client), "1");
    }
    // A quarter of the commands is within the limit, both in one partition and across several.
    let few = |commands: &[String]| commands[..MANY / 4].to_vec();
    for commands in [few(&chain), few(&apart)] {
        assert_eq!(multi(&mut client, &commands), format!("[{}]", ["1"; MANY / 4].join(" ")));
    }
    assert_eq!(size(&mut client), (1 + MANY / 2).to_string());
    assert_eq!(client.call(&format!("STRLEN {{x}}{}", MANY / 4)), LENGTH.to_string());

    // The values that a single command collects from several partitions count too.
    let mut sum = vec!["BITOP".to_owned(), "OR".into(), "sum".into()];
    for n in 0..MANY {
        assert_eq!(client.call(&format!("SET {{y}}{n} {value}")), "OK");
        sum.push(format!("{{y}}{n}"));
    }
    let refused = client.call(&sum.join(" "));
    assert!(refused.starts_with("-ERR the transaction is too large"), "{refused}");
    assert_eq!(client.call("EXISTS sum"), "0");
}

/// A large collection is renamed to a key on another node, and arrives intact.
#[test]
fn a_collection_of_many_elements_may_be_renamed() {
    const FIELDS: usize = 50_000;
    const TOGETHER: usize = 10_000;
    let cluster = Cluster::start();
    let mut client = cluster.connect(1);
    let (from, to) = (cluster.key_on(2, "from"), cluster.key_on(3, "to"));
    for first in (0..FIELDS).step_by(TOGETHER) {
        let fields: Vec<String> = (first..first + TOGETHER).map(|n| format!("{n} v")).collect();
        assert_eq!(client.call(&format!("HSET {from} {}", fields.join(" "))), TOGETHER.to_string());
    }
    assert_eq!(client.call(&format!("RENAME {from} {to}")), "OK");
    assert_eq!(client.call(&format!("EXISTS {from}")), "0");
    assert_eq!(client.call(&format!("HLEN {to}")), FIELDS.to_string());
    assert_eq!(client.call(&format!("HGET {to} {}", FIELDS - 1)), "\"v\"");
}

/// A small transaction requests 2 GiB of replies. The nodes build only a bounded part of them,
/// other clients are still served, and the transaction has no effect.
#[test]
fn exec_reply_size_is_bounded() {
    const LENGTH: usize = 1 << 20;
    const READS: usize = 140;
    const GROWTH_MAX: u64 = 512 << 20;
    let mut cluster = Cluster::start();
    let mut client = cluster.connect(1);
    let value = "v".repeat(LENGTH);
    let keys = cluster.keys_everywhere("answer", 5);
    for key in &keys {
        assert_eq!(client.call(&format!("SET {key} {value}")), "OK");
    }
    let gets = || keys.iter().flat_map(|key| (0..READS).map(move |_| format!("GET {key}")));
    let reads: Vec<String> = gets().collect();
    let writes: Vec<String> = std::iter::once("INCR counter".to_owned()).chain(gets()).collect();
    let ids = cluster.ids();
    let before: Vec<u64> = ids.clone().map(|id| cluster.process(id).peak_memory()).collect();
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let at_end = StopOnDrop(&done);
        let mut other = cluster.connect(2);
        let (done, own) = (&done, &keys[0]);
        scope.spawn(move || {
            while !done.load(Ordering::Relaxed) {
                assert_eq!(other.call(&format!("STRLEN {own}")), LENGTH.to_string());
            }
        });
        for commands in [&reads, &writes] {
            assert_eq!(multi(&mut client, commands), cost_limit_error());
        }
        drop(at_end);
    });
    assert_eq!(client.call("EXISTS counter"), "0");
    for (id, before) in ids.zip(before) {
        let grown = cluster.process(id).peak_memory().saturating_sub(before);
        assert!(grown < GROWTH_MAX, "node {id} has grown by {grown} bytes");
    }
    let few: Vec<String> = keys.iter().map(|key| format!("GET {key}")).collect();
    let given = vec![format!("\"{value}\""); few.len()];
    assert!(
        multi(&mut client, &few) == format!("[{}]", given.join(" ")),
        "small replies are still returned"
    );
}

/// Returns the error for an `EXEC` that exceeds the cost limit.
fn cost_limit_error() -> String {
    format!(
        "-EXECABORT Transaction discarded because of: ERR the transaction is too large: it \
         processes or returns more than {} bytes of values, or gathers more than {} elements on \
         one node: nothing was executed",
        128 << 20,
        1 << 24
    )
}
