//! `MULTI`, `EXEC` and `WATCH` with keys on all nodes.

use crate::client::{elements, number};
use crate::connection::Connection;
use crate::plan::CLIENT_PORT;
use crate::scripted::{Client, Cluster, IN_MEMORY, Setup, ms, show};
use std::rc::Rc;

/// Returns one key on each node.
fn three_keys(cluster: &Cluster) -> [String; 3] {
    [1, 2, 3].map(|id| cluster.key_on(id, "key"))
}

/// Runs commands that are separated by semicolons as a transaction, and returns the reply of
/// `EXEC`.
#[track_caller]
fn multi(client: &mut Client, commands: &str) -> String {
    assert_eq!(client.call("MULTI"), "OK");
    commands.split(';').for_each(|command| assert_eq!(client.call(command), "QUEUED"));
    client.call("EXEC")
}

#[test]
fn exec_spans_nodes_and_answers_in_order() {
    Setup::new().run(|cluster| {
        let [a, b, c] = three_keys(cluster);
        let commands =
            format!("SET {a} 1; INCR {b}; PING; APPEND {c} xyz; STRLEN {c}; MGET {c} {b} {a} none");
        for id in cluster.ids() {
            let mut client = cluster.connect(id);
            client.call(&format!("DEL {a} {b} {c}"));
            assert_eq!(multi(&mut client, &commands), r#"[OK 1 PONG 3 3 ["xyz" "1" "1" nil]]"#);
            assert_eq!(cluster.call(id % 3 + 1, &format!("GET {a}")), "\"1\"");
        }

        // A gathering command keeps its place.
        let (mut client, msetnx) = (cluster.connect(1), format!("MSETNX {a} 1 {b} 1 {c} 1"));
        client.call(&format!("DEL {a} {b} {c}"));
        assert_eq!(multi(&mut client, &format!("{msetnx}; INCR {a}; {msetnx}")), "[1 2 0]");
        assert_eq!(cluster.call(2, &format!("MGET {a} {b} {c}")), r#"["2" "1" "1"]"#);
    });
}

#[test]
fn only_errors_while_queueing_abort_exec() {
    Setup::new().run(|cluster| {
        let ([a, b, c], mut client) = (three_keys(cluster), cluster.connect(1));
        let reply = multi(&mut client, &format!("SET {a} x; INCR {a}; SET {b} 2; INCR {c}"));
        assert_eq!(reply, "[OK -ERR value is not an integer or out of range OK 1]");
        for (line, reply) in [
            ("EXEC", "-ERR EXEC without MULTI"),
            ("DISCARD", "-ERR DISCARD without MULTI"),
            ("MULTI", "OK"),
            ("MULTI", "-ERR MULTI calls can not be nested"),
            ("WATCH x", "-ERR WATCH inside MULTI is not allowed"),
            ("SET spoilt 1", "QUEUED"),
            ("NOSUCH", "-ERR unknown command"),
            ("EXEC", "-EXECABORT"),
            ("EXISTS spoilt", "0"),
            ("MULTI", "OK"),
            ("SET spoilt 1", "QUEUED"),
            ("DISCARD", "OK"),
            ("EXISTS spoilt", "0"),
            ("MULTI", "OK"),
            ("EXEC now", "-EXECABORT"),
            ("EXEC", "-ERR EXEC without MULTI"),
        ] {
            assert!(client.call(line).starts_with(reply), "{line} does not return {reply}");
        }
    });
}

#[test]
fn any_change_to_a_watched_key_aborts_exec() {
    Setup::new().run(|cluster| {
        let (key, other) = (cluster.key_on(3, "watched"), cluster.key_on(2, "other"));
        let (mut watcher, mut writer) = (cluster.connect(1), cluster.connect(2));
        for change in [
            format!("SET {key} 2"),
            format!("SET {key} 1"),
            format!("DEL {key}"),
            format!("DEL {key}; SET {key} 1"),
            format!("EXPIRE {key} 100"),
            format!("APPEND {key} x"),
            format!("MSET {key} 5 {other} 5"),
            format!("MSET {key} 1 {other} 1"),
            "FLUSHALL".into(),
            "SWAPDB 0 1".into(),
        ] {
            assert_eq!(writer.call(&format!("MSET {key} 1 {other} 1")), "OK");
            assert_eq!(watcher.call(&format!("WATCH {other} {key}")), "OK");
            change.split(';').for_each(|line| drop(writer.call(line)));
            assert_eq!(multi(&mut watcher, &format!("SET {other} executed")), "nil", "{change}");
            assert_ne!(writer.call(&format!("GET {other}")), "\"executed\"", "{change}");
            // The failed `EXEC` has cleared the watched keys.
            assert_eq!(multi(&mut watcher, &format!("SET {other} executed")), "[OK]", "{change}");
        }
    });
}

#[test]
fn unchanged_watched_key_does_not_abort_exec() {
    Setup::new().run(|cluster| {
        let key = cluster.key_on(3, "watched");
        let (mut watcher, mut writer) = (cluster.connect(1), cluster.connect(2));
        writer.pipeline(&[&format!("SET {key} 1"), "XGROUP CREATE log readers $ MKSTREAM"]);
        let (get, setnx) = (format!("GET {key}"), format!("SETNX {key} 2"));
        for (line, reply) in
            [(&*get, "\"1\""), ("DEL nosuch", "0"), (&setnx, "0"), ("XACK log readers 1-1", "0")]
        {
            assert_eq!(watcher.call(&format!("WATCH {key} nosuch log")), "OK");
            assert_eq!(writer.call(line), reply);
            assert_eq!(multi(&mut watcher, &format!("{get}; SET done 1")), "[\"1\" OK]", "{line}");
        }
        watcher.pipeline(&[&format!("WATCH {key}"), "UNWATCH"]);
        writer.call(&format!("SET {key} 7"));
        assert_eq!(multi(&mut watcher, &get), "[\"7\"]");

        // The key has expired before `WATCH`.
        for _ in 0..4 {
            writer.call(&format!("SET {key} 1 PX 1"));
            cluster.advance(ms(2));
            watcher.call(&format!("WATCH {key}"));
            assert_eq!(multi(&mut watcher, &get), "[nil]");
        }
    });
}

#[test]
fn watched_hash_with_an_expired_field_notices_a_further_expiry() {
    for setup in [Setup::new(), Setup::new().class(IN_MEMORY)] {
        setup.with("partitions: 1").run(|cluster| {
            let mut client = cluster.connect(1);
            (1..=3).for_each(|id| assert_eq!(cluster.call(id, "DEBUG SET-ACTIVE-EXPIRE 0"), "OK"));
            for later in ["HPEXPIRE h 800 FIELDS 1 b", "PEXPIRE h 800"] {
                client.pipeline(&[
                    "DEL h",
                    "HSET h a 1 b 2 c 3",
                    "HPEXPIRE h 100 FIELDS 1 a",
                    later,
                ]);
                cluster.advance(ms(300));
                assert_eq!(client.call("WATCH h"), "OK");
                cluster.advance(ms(1_000));
                assert_eq!(multi(&mut client, "HEXISTS h b"), "nil", "{later}");
                assert_eq!(client.call("HEXISTS h b"), "0");
                cluster.advance(ms(300));
                assert_eq!(client.call("WATCH h"), "OK");
                assert_eq!(multi(&mut client, "HEXISTS h b"), "[0]", "{later}");
            }
        });
    }
}

/// `WATCH` counts at most 1,024 expired fields. If there are more, it removes that many.
#[test]
fn fields_that_expired_before_the_watch_cannot_starve_a_retry_loop() {
    Setup::new().run(|cluster| {
        let ([hash, other, _], mut client) = (three_keys(cluster), cluster.connect(1));
        (1..=3).for_each(|id| assert_eq!(cluster.call(id, "DEBUG SET-ACTIVE-EXPIRE 0"), "OK"));
        for (count, attempts) in [(1_000, 1), (3_000, 3)] {
            let fields: String = (0..count).map(|field| format!(" {field}")).collect();
            let pairs: String = (0..count).map(|field| format!(" {field} x")).collect();
            for watched in [hash.clone(), format!("{hash} {other}")] {
                client.values(&[
                    format!("HSET {hash} kept 1{pairs}"),
                    format!("HPEXPIRE {hash} 100 FIELDS {count}{fields}"),
                ]);
                cluster.advance(ms(300));
                let commits = (0..attempts).any(|_| {
                    assert_eq!(client.call(&format!("WATCH {watched}")), "OK");
                    multi(&mut client, &format!("HLEN {hash}")) == "[1]"
                });
                assert!(commits, "{count} fields, {watched}");
            }
        }
    });
}

#[test]
fn watched_key_that_expires_aborts_exec() {
    for setup in [Setup::new(), Setup::new().class(IN_MEMORY)] {
        setup.run(|cluster| {
            let [key, clock, done] = &cluster.keys_on(2, "brief", 3)[..] else { unreachable!() };
            let other = cluster.key_on(3, "done");
            let (mut watcher, mut reader) = (cluster.connect(1), cluster.connect(2));
            // Reading an expired key removes it. Except at first, the reader avoids the watched
            // key.
            for (read, commands) in [
                (key, "PING".into()),
                (clock, format!("GET {key}")),
                (clock, format!("GET {key}; SET {done} x")),
                (clock, format!("SET {done} x; SET {other} x")),
                (clock, format!("RENAME {clock} {other}")),
            ] {
                reader.pipeline(&[key, clock].map(|key| format!("SET {key} 1 PX 80")));
                assert_eq!(watcher.call(&format!("WATCH {key}")), "OK");
                cluster.advance(ms(80));
                assert_eq!(reader.call(&format!("EXISTS {read}")), "0");
                assert_eq!(multi(&mut watcher, &commands), "nil", "{commands}");
            }
            assert_eq!(reader.call(&format!("EXISTS {done} {other}")), "0");

            // A `SET` with an expiry in the past counts as a change, even if the key did not exist.
            reader.call(&format!("DEL {key}"));
            watcher.call(&format!("WATCH {key}"));
            reader.call(&format!("SET {key} 1 PXAT 1000"));
            assert_eq!(multi(&mut watcher, &format!("GET {key}")), "nil");
        });
    }
}

#[test]
fn watched_keys_are_counted_bounded_and_released() {
    Setup::new().class(IN_MEMORY).run(|cluster| {
        let total = |field| -> u64 {
            [1, 2, 3].map(|id| cluster.connect(id).info(field).parse().unwrap()).iter().sum::<u64>()
        };
        let mut patient = cluster.connect(3);
        assert_eq!(patient.call("WATCH mine"), "OK");
        let watches = (0..40).map(|n| format!("WATCH {}{n} again again {n}", "k".repeat(2000)));
        let watches: Vec<String> = watches.collect();
        for end in ["UNWATCH", "MULTI;EXEC", "MULTI;DISCARD", "EXEC now", "RESET", ""] {
            let mut client = cluster.connect(1);
            client.pipeline(&watches);
            assert_eq!(total("total_watched_keys"), 1 + 40 * 2 + 1, "{end}");
            assert!(total("used_memory") > 40 * 2 * 16, "{end}: watched keys use memory");
            match end {
                "" => drop(client),
                _ => drop(client.pipeline(&end.split(';').collect::<Vec<_>>())),
            }
            cluster.advance(ms(20));
            assert_eq!(total("total_watched_keys"), 1, "{end}");
        }

        // A client that reaches the limit does not affect other watchers.
        let mut greedy = cluster.connect(1);
        let keys: String = (0..16_384).map(|key| format!(" {key}")).collect();
        assert_eq!(greedy.call(&format!("WATCH{keys}")), "OK");
        assert!(greedy.call("WATCH more").starts_with("-ERR a client can watch"));
        assert_eq!(multi(&mut patient, "SET mine x"), "[OK]");
    });
}

#[test]
fn dbsize_and_node_commands_in_exec_see_earlier_commands() {
    Setup::new().run(|cluster| {
        let ([a, b, c], mut client) = (three_keys(cluster), cluster.connect(1));
        client.call(&format!("SET {a} 0"));
        let commands = format!(
            "DBSIZE; MSET {a} 1 {b} 2; DBSIZE; FLUSHDB; DBSIZE; SET {c} 3; DBSIZE; \
             CONFIG SET timeout 99; CONFIG GET timeout; KEYS *"
        );
        let replies = format!("[1 OK 2 OK 0 OK 1 OK [\"timeout\" \"99\"] [\"{c}\"]]");
        assert_eq!(multi(&mut cluster.connect(2), &commands), replies);

        // Each `DBSIZE` reflects all earlier commands on the selected table.
        let steps = [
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
        ];
        let commands = steps.each_ref().map(|(command, ..)| format!("{command}; DBSIZE; DBSIZE"));
        let replies = steps.map(|(_, reply, size)| format!("{reply} {size} {size}"));
        assert_eq!(multi(&mut client, &commands.join(";")), format!("[{}]", replies.join(" ")));
        assert_eq!(client.call("DBSIZE"), "1");
    });
}

/// Each command sees the effects of the earlier ones. Keys that no command names, here `x`, `y` and
/// `z`, are flushed or swapped with their table.
#[test]
fn exec_flushes_and_swaps_tables_between_cross_node_commands() {
    Setup::new().run(|cluster| {
        let ([a, b, c], d) = (three_keys(cluster), cluster.key_on(1, "fourth"));
        let (mut client, mut watcher) = (cluster.connect(2), cluster.connect(1));
        let mut run = |commands: String| {
            assert_eq!(cluster.call(2, "FLUSHALL"), "OK");
            cluster.connect_to_table(2, 2).call(&format!("MSET {b} two {d} two"));
            cluster.call(2, &format!("MSET {a} zero {c} zero x 1 y 1 z 1"));
            multi(&mut client, &commands)
        };
        let contents = |table| {
            let lines = ["DBSIZE", &format!("MGET {a} {b} {c} {d}")];
            cluster.connect_to_table(2, table).pipeline(&lines).join(" ").replace('"', "")
        };
        let flush = format!("RENAME {a} {b}; FLUSHDB; EXISTS {b} {c}; SET {c} new; COPY {c} {d}");
        assert_eq!(run(flush), "[OK OK 0 OK 1]");
        assert_eq!([0, 2].map(contents), ["2 [nil nil new new]", "2 [nil two nil two]"]);

        let swap =
            format!("RENAME {a} {b}; SWAPDB 0 2; GET {b}; RENAME {d} {a}; SWAPDB 2 5; SET {c} new");
        assert_eq!(run(swap), "[OK OK \"two\" OK OK OK]");
        let swapped = ["3 [two two new nil]", "0 [nil nil nil nil]", "5 [nil zero zero nil]"];
        assert_eq!([0, 2, 5].map(contents), swapped);

        assert_eq!(run(format!("FLUSHALL; RENAME {a} {b}; SET {a} 1")), "[OK -ERR no such key OK]");
        assert_eq!([1, 2, 3].map(|id| cluster.call(id, "DBSIZE")), ["1"; 3]);

        // A watched key that a transaction only names is unchanged, unlike a key that it flushes.
        for (key, reply) in [(&b, "[nil]"), (&a, "nil")] {
            watcher.call(&format!("WATCH {key}"));
            let commands = format!("FLUSHDB; RENAMENX {b} {c}");
            assert_eq!(multi(&mut cluster.connect(3), &commands), "[OK -ERR no such key]");
            assert_eq!(multi(&mut watcher, &format!("GET {b}")), reply);
            cluster.call(3, &format!("SET {a} 1"));
        }
    });
}

/// Moves one unit between two accounts with `WATCH`, and retries after a conflict.
async fn transfer(connection: &mut Connection, from: &str, to: &str) {
    let mut call = async |line: &str| connection.call(line).await.unwrap();
    loop {
        call(&format!("WATCH {from} {to}")).await;
        let balances = call(&format!("MGET {from} {to}")).await;
        let [had, has] = [0, 1].map(|at| number(&elements(&balances)[at]).unwrap());
        call("MULTI").await;
        call(&format!("SET {from} {}", had - 1)).await;
        call(&format!("SET {to} {}", has + 1)).await;
        match &*show(&call("EXEC").await) {
            "nil" => {}
            reply => return assert_eq!(reply, "[OK OK]"),
        }
    }
}

#[test]
fn money_moved_under_watch_is_never_made_or_lost() {
    Setup::new().run(|cluster| {
        let accounts = Rc::new(three_keys(cluster));
        let [a, b, c] = &*accounts;
        assert_eq!(cluster.call(1, &format!("MSET {a} 100 {b} 100 {c} 100")), "OK");
        for id in cluster.ids() {
            let accounts = accounts.clone();
            cluster.spawn(async move {
                let mut connection = Connection::open(id, CLIENT_PORT).await.unwrap();
                for turn in (0..10).map(|turn| turn + usize::from(id)) {
                    transfer(&mut connection, &accounts[turn % 3], &accounts[(turn + 1) % 3]).await;
                }
            });
        }
        let mut readers = [1, 2, 3].map(|id| cluster.connect(id));
        cluster.step_until("all transfers commit", || {
            for reader in &mut readers {
                let balances = reader.query(&["MGET", a, b, c]);
                let total: i64 = elements(&balances).iter().map(|one| number(one).unwrap()).sum();
                assert_eq!(total, 300);
            }
            Rc::strong_count(&accounts) == 1
        });
    });
}

/// Evaluating too many keys in one step would stall the node's links.
#[test]
fn read_modify_write_on_too_many_keys_is_rejected() {
    Setup::new().class(IN_MEMORY).run(|cluster| {
        let pairs = |count: usize| (0..count).map(|key| format!(" g{key} 1")).collect::<String>();
        let error = "-ERR the command gathers 32769 keys on one node, but the limit is 32768";
        assert_eq!(cluster.call(1, &format!("MSETNX{}", pairs(32_769))), error);
        assert_eq!(cluster.call(1, &format!("MSETNX{}", pairs(4_096))), "1");
        assert_eq!(cluster.call(1, &format!("MSET{}", pairs(32_769))), "OK");
    });
}

/// A request of a few kilobytes must not produce gigabytes of reply in one step.
#[test]
fn mget_with_an_oversized_reply_is_rejected() {
    Setup::new().run(|cluster| {
        let mut client = cluster.connect(1);
        assert_eq!(client.call(&format!("SET big {}", "x".repeat(1 << 20))), "OK");
        assert_eq!(client.call("SET other 1"), "OK");
        let together = client.call(&format!("MGET other{}", " big".repeat(130)));
        assert!(together.starts_with("-ERR the transaction is too large"), "{together:.80}");
        let alone = client.call(&format!("MGET{}", " big".repeat(129)));
        assert!(alone.starts_with("-ERR the request or its reply is too large"), "{alone:.80}");
        assert_eq!(client.call("GET other"), "\"1\"");
    });
}

#[test]
fn large_hash_is_renamed_to_another_node_intact() {
    Setup::new().run(|cluster| {
        let ([_, from, to], mut client) = (three_keys(cluster), cluster.connect(1));
        let fields: String = (0..50_000).map(|field| format!(" {field} v")).collect();
        assert_eq!(client.call(&format!("HSET {from}{fields}")), "50000");
        assert_eq!(client.call(&format!("RENAME {from} {to}")), "OK");
        assert_eq!(client.call(&format!("EXISTS {from}")), "0");
        assert_eq!(client.call(&format!("HLEN {to}")), "50000");
        assert_eq!(client.call(&format!("HGET {to} 49999")), "\"v\"");
    });
}

/// Each of these requests locks all partitions, and needs a commit of its own.
#[test]
fn flood_of_writes_to_the_whole_table_delays_a_key_only_briefly() {
    let requests: [(&[&str], &str); 3] = [
        (&["FLUSHDB"], "OK"),
        (&["MULTI", "FT.ALIASDEL library", "EXEC"], "[-Alias does not exist]"),
        (&["MULTI", "DEL other", "KEYS *", "EXEC"], "[0 []]"),
    ];
    Setup::new().run(|cluster| {
        let mut flood = Vec::from_iter((0..100).map(|at| cluster.connect(1 + at % 2)));
        let mut bystander = cluster.connect(3);
        for (lines, expected) in requests {
            flood.iter_mut().for_each(|client| client.send_all(lines));
            cluster.advance(ms(20));
            let begun = cluster.now();
            assert_eq!(bystander.call("EXISTS absent"), "0");
            let waited = cluster.now() - begun;
            for client in &mut flood {
                let replies = Vec::from_iter(lines.iter().map(|_| client.reply()));
                assert_eq!(replies.last().unwrap(), expected);
            }
            let total = cluster.now() - begun;
            assert!(waited < total / 4, "{lines:?}: {waited:?} of {total:?}");
        }
    });
}

/// The two tables' flushes end at different times, so one of the tables is always in use.
#[test]
fn flush_of_all_tables_is_not_overtaken_by_flushes_of_single_tables() {
    Setup::new().with("tables: [{ index: 1, placement: own, partitions: 2 }]").run(|cluster| {
        let mut clients = [0, 0, 0, 1, 1, 1].map(|table| cluster.connect_to_table(1, table));
        let mut all = cluster.connect(1);
        clients.iter_mut().for_each(|client| client.send_all(&["FLUSHDB"; 50]));
        cluster.advance(ms(20));
        let begun = cluster.now();
        assert_eq!(all.call("FLUSHALL"), "OK");
        let waited = cluster.now() - begun;
        clients
            .iter_mut()
            .for_each(|client| (0..50).for_each(|_| assert_eq!(client.reply(), "OK")));
        let total = cluster.now() - begun;
        assert!(waited < total / 4, "{waited:?} of {total:?}");
    });
}
