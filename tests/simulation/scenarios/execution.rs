//! A leader executes writes before they are committed. Nobody may see them until then, and a leader
//! that loses them must undo them.

use crate::scripted::{Client, Cluster, Condition, IN_MEMORY, Rule, Setup, TIMEOUT, ms};

/// Returns the setup of one partition, which node 1 leads.
fn setup() -> Setup {
    Setup::new().with("partitions: 1")
}

/// Hangs the followers' disks, and lets node 1 execute writes that cannot commit. Its lease stays
/// valid.
fn write_without_commit(cluster: &Cluster, writes: &[&str]) -> Client {
    let mut writer = cluster.connect(1);
    [2, 3].into_iter().for_each(|id| cluster.impose(id, Condition::HungDisk));
    writer.send_all(writes);
    cluster.advance(ms(20));
    writer
}

fn allow_commit(cluster: &Cluster) {
    [2, 3].into_iter().for_each(|id| cluster.lift(id, Condition::HungDisk));
}

#[test]
fn replies_that_would_reveal_an_uncommitted_write_wait_for_it() {
    let setup = setup()
        .detects(Rule::RepliesWaitForEarlierWrites)
        .detects(Rule::ScansWaitForEarlierWrites)
        .detects(Rule::ScriptsWaitForEarlierWrites);
    setup.run(|cluster| {
        let script = "EVAL return(redis.call('GET',KEYS[1])) 1 a";
        assert_eq!(cluster.call(1, "MSET a old gone x other y"), "OK");
        let cases = [
            ("GET a", "\"new\""),
            ("EXISTS gone", "0"),
            ("SETNX list x", "0"),
            ("INCR list", "-WRONGTYPE"),
            ("DBSIZE", "3"),
            ("KEYS l*", "[\"list\"]"),
            (script, "\"new\""),
        ];
        let (mut clients, mut other) = (cases.map(|_| cluster.connect(1)), cluster.connect(1));
        // The client's thread caches the script.
        assert_eq!(clients[6].call(script), "\"old\"");
        let _writer = write_without_commit(cluster, &["SET a new", "DEL gone", "RPUSH list x"]);
        for (client, (line, _)) in clients.iter_mut().zip(cases) {
            client.send(line);
            assert_eq!(client.reply_within(ms(15)), None, "{line} is answered");
        }
        assert_eq!(other.pipeline(&["GET other", "SETNX other z"]), ["\"y\"", "0"]);
        allow_commit(cluster);
        for (client, (line, expected)) in clients.iter_mut().zip(cases) {
            assert!(client.reply().starts_with(expected), "{line}");
        }
    });
}

/// The second `SCRIPT LOAD` changes nothing, so only the first has an entry to wait for.
#[test]
fn catalog_replies_wait_for_an_uncommitted_change() {
    setup().detects(Rule::CatalogWaitsForEarlierWrites).run(|cluster| {
        let (load, digest) = ("SCRIPT LOAD return(1)", "930269f31393d0be681588b6ab08dccee7d6bb67");
        let lines = [&format!("SCRIPT EXISTS {digest}"), &format!("EVALSHA {digest} 0"), load];
        let mut clients = [1, 2, 3].map(|id| cluster.connect(id));
        assert_eq!(cluster.call(1, "SET a 1"), "OK");
        let _writer = write_without_commit(cluster, &[load]);
        for (client, line) in clients.iter_mut().zip(lines) {
            client.send(line);
            assert_eq!(client.reply_within(ms(30)), None, "{line} is answered");
        }
        allow_commit(cluster);
        assert_eq!(clients.map(|mut client| client.reply()), ["[1]", "1", &format!("{digest:?}")]);
    });
}

#[test]
fn unchanged_library_is_reloaded_without_a_write() {
    setup().run(|cluster| {
        let source = "#!lua name=l\nredis.register_function('f', function() return 1 end)";
        let (mut client, load) = (cluster.connect(1), ["FUNCTION", "LOAD", "REPLACE", source]);
        let name = client.call_words(&load);
        let _writer = write_without_commit(cluster, &["SET a 1"]);
        client.send_words(&load);
        assert_eq!((name.as_str(), client.reply_within(ms(300))), ("\"l\"", Some(name.clone())));
        allow_commit(cluster);
    });
}

/// No other table has replicas, so the cache's partition stores the catalog.
#[test]
fn catalog_survives_the_failover_of_a_cache() {
    let cache = "tables: [{ index: 0, replicas: 1, durability: none, failover: true }]";
    setup().class(IN_MEMORY).with(cache).run(|cluster| {
        assert_eq!(cluster.call(1, "SET a 1"), "OK");
        let digest = cluster.call(1, "SCRIPT LOAD return(1)");
        let leader = cluster.leader_of("a", 1).unwrap();
        cluster.kill(leader);
        let line = format!("SCRIPT EXISTS {}", digest.trim_matches('"'));
        let mut client = cluster.connect(leader % 3 + 1);
        assert_eq!(cluster.retry_until(cluster.now() + TIMEOUT, &mut client, &line), "[1]");
        cluster.start(leader);
    });
}

#[test]
fn keyspace_events_wait_for_the_commit() {
    setup().detects(Rule::EventsWaitForTheCommit).run(|cluster| {
        assert_eq!(cluster.call(1, "CONFIG SET notify-keyspace-events K$"), "OK");
        let mut subscriber = cluster.connect(1);
        subscriber.call("SUBSCRIBE __keyspace@0__:a");
        let _writer = write_without_commit(cluster, &["SET a 1"]);
        assert_eq!(subscriber.reply_within(ms(100)), None);
        allow_commit(cluster);
        assert!(subscriber.reply().contains("\"set\""));
    });
}

/// After its restart, node 1 replays the entry on top of the snapshot.
#[test]
fn snapshot_leaves_out_uncommitted_writes() {
    setup().detects(Rule::SnapshotsAreCommitted).run(|cluster| {
        assert_eq!(cluster.connect(1).pipeline(&["SET a 1", "RPUSH list x"]), ["OK", "1"]);
        let mut writer = write_without_commit(cluster, &["INCR a", "RPUSH list y", "INCR new"]);
        assert_eq!(cluster.call(1, "CLUSTER SNAPSHOT"), "1");
        cluster.wait_for_log(1, &["snapshot of partition 0"]);
        allow_commit(cluster);
        assert_eq!([(); 3].map(|()| writer.reply()), ["2", "2", "1"]);
        cluster.kill(1);
        cluster.start(1);
    });
}

#[test]
fn deposed_leader_undoes_the_writes_that_it_has_lost() {
    setup().detects(Rule::DeposedLeadersUndo).run(|cluster| {
        let long = format!("RPUSH long{}", " element".repeat(2_000));
        let kept = ["MSET a 1 b text c x", "HSET hash f 1", "XADD stream 1-1 f v", &long];
        let mut client = cluster.connect(1);
        client.pipeline(&kept);
        cluster.isolate(&[1]);
        let lost = [
            "SET c y",
            "INCR a",
            "APPEND b more",
            "SETBIT b 999 1",
            "PEXPIRE b 1",
            "DEL c",
            "SET new 1",
            "HSET hash f 2",
            "XADD stream 2-1 f v",
            "LPOP long",
            "LTRIM long 0 9",
        ];
        client.send_all(&lost);
        let mut others = [(); 3].map(|()| cluster.connect(1));
        others[0].send_all(&["MULTI", "INCR a", "RENAME hash moved", "EXEC"]);
        others[1].send("EVAL return(redis.call('INCR',KEYS[1])) 1 a");
        cluster.advance(ms(20));
        others[2].send("FLUSHDB");
        cluster.wait_for("another node leads", TIMEOUT, || {
            cluster.leader_of("a", 2).filter(|leader| *leader != 1)
        });
        // The clients' retries would hide a missing undo.
        cluster.wait_for("the writes fail", TIMEOUT, || client.reply_within(ms(100)));
        cluster.advance(ms(6_000));
        cluster.heal();
        assert_eq!(cluster.call(2, "MGET a b c new"), r#"["1" "text" "x" nil]"#);
    });
}

/// Raft rejects proposals while the leader waits for its successor to catch up.
#[test]
fn write_that_is_retried_during_a_transfer_takes_effect_once() {
    setup().detects(Rule::RejectedEntriesAreUndone).run(|cluster| {
        let mut client = cluster.connect(1);
        cluster.impose(2, Condition::HungDisk);
        assert_eq!(client.call("INCR a"), "1");
        assert_eq!(client.call("CLUSTER TRANSFER 0 2"), "1");
        assert_eq!(client.call("INCR a"), "2");
        cluster.lift(2, Condition::HungDisk);
    });
}

#[test]
fn script_and_transaction_behind_uncommitted_writes_take_no_lock_and_no_further_round() {
    setup().timing(|timing| timing.disk_ms = 0).run(|cluster| {
        let pop = "EVAL return(redis.call('SET',redis.call('LPOP',KEYS[1]),1)) 1 jobs";
        let mut clients = [(); 3].map(|()| cluster.connect(1));
        assert_eq!(clients[0].pipeline(&["RPUSH jobs first", pop]), ["1", "OK"]);
        let _writer = write_without_commit(cluster, &["RPUSH jobs second"]);
        clients[0].send(pop);
        cluster.advance(ms(20));
        clients[1].send_all(&["MULTI", "INCR second", "RPUSH jobs third", "EXEC"]);
        cluster.advance(ms(20));
        clients[2].send("INCR second");
        cluster.advance(ms(20));
        // Each request has built on the one before it, although nothing has committed.
        assert_eq!(cluster.metric(1, "lock_waiters"), 0);
        allow_commit(cluster);
        assert_eq!(clients[0].reply(), "OK");
        assert_eq!([(); 4].map(|()| clients[1].reply())[3], "[2 1]");
        assert_eq!(clients[2].reply(), "3");
    });
}

#[test]
fn pipeline_of_scripts_and_commands_needs_one_round() {
    for node in [1, 2] {
        setup().timing(|timing| timing.disk_ms = 0).run(|cluster| {
            let incr = "EVAL return(redis.call('INCR',KEYS[1])) 1 a";
            let (mut client, mut other) = (cluster.connect(node), cluster.connect(1));
            assert_eq!(client.call(incr), "1");
            let _writer = write_without_commit(cluster, &["SET b 1"]);
            client.send_all(&["SET a 10", incr, "MGET a b", "LPOP a", "INCR a", incr, "GET a"]);
            cluster.advance(ms(20));
            // All of the pipeline has run before this, although nothing has committed.
            other.send("INCR a");
            cluster.advance(ms(20));
            allow_commit(cluster);
            for expected in ["OK", "11", r#"["11" "1"]"#, "-WRONGTYPE", "12", "13", "\"13\""] {
                assert!(client.reply().starts_with(expected), "{expected}");
            }
            assert_eq!(other.reply(), "14");
        });
    }
}

#[test]
fn pipeline_of_transactions_on_one_key_needs_one_round() {
    for node in [1, 2] {
        setup().timing(|timing| timing.disk_ms = 0).run(|cluster| {
            let (mut client, mut other) = (cluster.connect(node), cluster.connect(1));
            assert_eq!(client.call("SET n 0"), "OK");
            let _writer = write_without_commit(cluster, &["SET b 1"]);
            client.send_all(&["MULTI", "INCR n", "EXPIRE n 60", "EXEC"].repeat(100));
            cluster.advance(ms(20));
            // All of the pipeline has run before this, although nothing has committed.
            other.send("INCR n");
            cluster.advance(ms(20));
            allow_commit(cluster);
            for count in 1..=100 {
                assert_eq!([(); 4].map(|()| client.reply())[3], format!("[{count} 1]"));
            }
            assert_eq!(other.reply(), "101");
        });
    }
}

#[test]
fn pipeline_of_blocking_pops_on_full_lists_needs_one_round() {
    for node in [1, 2] {
        setup().timing(|timing| timing.disk_ms = 0).run(|cluster| {
            let (mut client, mut other) = (cluster.connect(node), cluster.connect(1));
            let jobs: Vec<String> = (1..=101).map(|number| number.to_string()).collect();
            assert_eq!(client.call(&format!("RPUSH jobs {}", jobs.join(" "))), "101");
            let _writer = write_without_commit(cluster, &["SET b 1"]);
            client.send_all(&["BLPOP urgent jobs 0"; 100]);
            cluster.advance(ms(20));
            // All of the pipeline has run before this, although nothing has committed.
            other.send("LPOP jobs");
            cluster.advance(ms(20));
            allow_commit(cluster);
            for job in 1..=100 {
                assert_eq!(client.reply(), format!(r#"["jobs" "{job}"]"#));
            }
            assert_eq!(other.reply(), "\"101\"");
        });
    }
}

#[test]
fn pipelined_pops_wait_behind_an_empty_list_and_behind_blocked_clients() {
    setup().detects(Rule::PopRunsRespectQueues).run(|cluster| {
        let (mut client, mut blocked) = (cluster.connect(1), cluster.connect(2));
        assert_eq!(client.pipeline(&["RPUSH a 1", "RPUSH b 1"]), ["1", "1"]);
        client.send_all(&["BLPOP a 0", "BLPOP a 0", "BLPOP b 0"]);
        assert_eq!(client.reply(), r#"["a" "1"]"#);
        cluster.advance(ms(50));
        assert_eq!(cluster.connect(3).pipeline(&["LLEN b", "RPUSH a 2"]), ["1", "1"]);
        assert_eq!([client.reply(), client.reply()], [r#"["a" "2"]"#, r#"["b" "1"]"#]);

        blocked.send("BLPOP a 0");
        cluster.advance(ms(50));
        // The blocked client cannot use its turn yet.
        cluster.pause(2);
        client.send_all(&["RPUSH a first second", "BLPOP a 0", "BLPOP a 0.1"]);
        cluster.advance(ms(50));
        cluster.resume(2);
        assert_eq!(blocked.reply(), r#"["a" "first"]"#);
        assert_eq!([(); 3].map(|()| client.reply()), ["2", r#"["a" "second"]"#, "nil"]);
    });
}

#[test]
fn table_reads_in_a_transaction_see_its_earlier_writes() {
    for partitions in [1, 3] {
        Setup::new().with(&format!("partitions: {partitions}")).run(|cluster| {
            let reads = ["KEYS *", "DBSIZE", "RANDOMKEY"];
            let lines = [&["MULTI", "SET a 1"][..], &reads, &["DEL a"], &reads, &["EXEC"]].concat();
            let replies = cluster.connect(2).pipeline(&lines);
            assert_eq!(replies[9], r#"[OK ["a"] 1 "a" 1 [] 0 nil]"#);
        });
    }
}

/// If the script ran while the `APPEND` before it waits, it would run again when that is
/// redirected.
#[test]
fn script_behind_a_command_that_waits_for_a_lock_takes_effect_once() {
    Setup::new().with("partitions: 3").run(|cluster| {
        let (keys, remote) = (cluster.keys_on(1, "key", 2), cluster.key_on(2, "key"));
        let [counter, locked] = [&keys[0], &keys[1]];
        let incr = format!("EVAL return(redis.call('INCR',KEYS[1])) 1 {counter}");
        let transfer = format!("CLUSTER TRANSFER {} 3", cluster.partition_of(locked));
        let (mut client, mut holder) = (cluster.connect(1), cluster.connect(1));
        assert_eq!(client.call(&incr), "1");
        cluster.cut(1, 2);
        holder.send(&format!("MSET {locked} a {remote} a"));
        cluster.advance(ms(20));
        client.send_all(&[&incr, &format!("APPEND {locked} b"), &incr, &format!("GET {counter}")]);
        cluster.advance(ms(30));
        assert_eq!(cluster.call(1, &transfer), "1");
        cluster.advance(ms(50));
        cluster.heal();
        let [first, _, second, last] = [(); 4].map(|()| client.reply());
        assert_eq!([first, second, last], ["2", "3", "\"3\""]);
    });
}

#[test]
fn mixed_pipeline_takes_effect_once_and_in_order_during_transfers() {
    setup().run(|cluster| {
        let incr = "EVAL return(redis.call('INCR',KEYS[1])) 1 a";
        let mut client = cluster.connect(1);
        for round in 0..12 {
            let leader = cluster.wait_for("a node leads", TIMEOUT, || cluster.leader_of("a", 1));
            let mut admin = cluster.connect(leader);
            admin.send(&format!("CLUSTER TRANSFER 0 {}", leader % 3 + 1));
            cluster.advance(ms(round % 6));
            let expected: Vec<String> = (1..=4).map(|n| (4 * round + n).to_string()).collect();
            assert_eq!(client.pipeline(&["INCR a", incr, "INCR a", incr]), expected);
            assert_eq!(admin.reply(), "1");
            cluster.advance(ms(300));
        }
    });
}

/// The second transaction is guarded by `WATCH`, and so runs on copies. An error keeps the earlier
/// writes.
#[test]
fn transaction_with_scripts_takes_no_lock_and_no_further_round() {
    for node in [1, 2] {
        setup().timing(|timing| timing.disk_ms = 0).run(|cluster| {
            let incr = "EVAL return(redis.call('INCR',KEYS[1])) 1 a";
            let [mut client, mut watcher, mut loser] = [(); 3].map(|()| cluster.connect(node));
            let mut other = cluster.connect(1);
            assert_eq!(
                [&mut client, &mut watcher, &mut loser].map(|one| one.call(incr)),
                ["1", "2", "3"]
            );
            assert_eq!([watcher.call("WATCH w"), loser.call("WATCH a")], ["OK"; 2]);
            let _writer = write_without_commit(cluster, &["SET a 10"]);
            for one in [&mut client, &mut watcher, &mut loser] {
                one.send_all(&["MULTI", incr, "LPOP a", "INCR a", incr, "EXEC"]);
                cluster.advance(ms(15));
            }
            other.send("INCR a");
            cluster.advance(ms(10));
            assert_eq!(cluster.metric(1, "lock_waiters"), 0);
            // The failed `WATCH` would reveal the uncommitted writes.
            assert_eq!(loser.reply_within(ms(5)), None);
            allow_commit(cluster);
            let results = [client, watcher].map(|mut one| [(); 6].map(|()| one.reply())[5].clone());
            let error = "-WRONGTYPE Operation against a key holding the wrong kind of value";
            assert_eq!(results, [format!("[11 {error} 12 13]"), format!("[14 {error} 15 16]")]);
            assert_eq!([(); 6].map(|()| loser.reply())[5], "nil");
            assert_eq!(other.reply(), "17");
        });
    }
}

/// The last script meets a key of another partition, so the transaction runs again under locks.
#[test]
fn abandoned_transaction_takes_effect_once_and_passes_its_own_watch() {
    Setup::new().with("partitions: 3").detects(Rule::AbandonedScriptsAreUndone).run(|cluster| {
        let (own, others) = (cluster.key_on(1, "key"), cluster.keys_on(2, "key", 2));
        let mut client = cluster.connect(1);
        for (round, other) in (1..).zip(others) {
            // The scripts differ, so that the node cannot predict the other key.
            let script = format!("EVAL return(redis.call('INCR',ARGV[1])*{round}) 1 {own} {other}");
            assert_eq!(client.exec(&[format!("INCR {own}"), script]), format!("[{round} {round}]"));
            assert_eq!(client.call(&format!("WATCH {own}")), "OK");
        }
    });
}

#[test]
fn push_and_the_pop_of_a_client_on_the_same_thread_share_one_entry() {
    setup().with("threads: 1").run(|cluster| {
        let (mut worker, mut producer) = (cluster.connect(1), cluster.connect(1));
        let applied = || cluster.replicas(1)[0]["applied"].as_u64().unwrap();
        worker.send("BLPOP empty jobs 0");
        cluster.advance(ms(500));
        let before = applied();
        assert_eq!(
            [producer.call("RPUSH jobs first"), worker.reply()],
            ["1", r#"["jobs" "first"]"#]
        );
        assert_eq!(applied(), before + 1);
    });
}

#[test]
fn blocked_client_pops_before_the_push_has_committed() {
    setup().run(|cluster| {
        let (mut worker, mut producer) = (cluster.connect(2), cluster.connect(1));
        worker.send("BLPOP jobs 0");
        cluster.advance(ms(500));
        let _writer = write_without_commit(cluster, &["RPUSH jobs first"]);
        producer.send("RPUSH jobs second");
        assert_eq!(worker.reply_within(ms(20)), None);
        allow_commit(cluster);
        assert_eq!([worker.reply(), producer.reply()], [r#"["jobs" "first"]"#, "1"]);
    });
}

/// This is the usual state of a Sidekiq worker with several queues.
#[test]
fn pop_behind_an_empty_key_and_an_uncommitted_push_takes_no_lock() {
    setup().run(|cluster| {
        let (mut worker, mut producer) = (cluster.connect(1), cluster.connect(1));
        // A new leader first lets earlier waiters return. The read then makes it acquire a lease.
        cluster.advance(ms(500));
        assert_eq!(worker.call("LLEN full"), "0");
        let _writer = write_without_commit(cluster, &["RPUSH full first"]);
        worker.send("BLPOP empty full 0");
        cluster.advance(ms(20));
        producer.send("RPUSH full second");
        cluster.advance(ms(20));
        assert_eq!(cluster.metric(1, "lock_waiters"), 0);
        allow_commit(cluster);
        // The pop has run between the pushes.
        assert_eq!([worker.reply(), producer.reply()], [r#"["full" "first"]"#, "1"]);
    });
}

/// The script runs again under locks, after it has met the key of another partition.
#[test]
fn abandoned_script_leaves_no_write_and_no_event() {
    Setup::new().with("partitions: 3").detects(Rule::AbandonedScriptsAreUndone).run(|cluster| {
        let [own, other] = [1, 2].map(|id| cluster.key_on(id, "key"));
        assert_eq!(cluster.call(1, "CONFIG SET notify-keyspace-events K$"), "OK");
        let mut subscriber = cluster.connect(1);
        subscriber.call(&format!("SUBSCRIBE __keyspace@0__:{own}"));
        let script = "return {redis.call('INCR', KEYS[1]), redis.call('INCR', ARGV[1])}";
        assert_eq!(cluster.connect(1).call_words(&["EVAL", script, "1", &own, &other]), "[1 1]");
        assert!(subscriber.reply().contains("incrby"));
        assert_eq!(subscriber.reply_within(ms(100)), None);
    });
}

#[test]
fn write_that_changes_nothing_is_not_logged() {
    setup().run(|cluster| {
        let mut client = cluster.connect(1);
        assert_eq!(client.pipeline(&["SET lock mine", "GET lock"]), ["OK", "\"mine\""]);
        assert_eq!(client.call("XGROUP CREATE jobs workers 0 MKSTREAM"), "OK");
        assert_eq!(client.call("GET lock"), "\"mine\"");
        let syncs = cluster.metric(1, "log_syncs");
        assert_eq!(client.call("XACKDEL jobs workers IDS 1 1-1"), "[-1]");
        assert_eq!(
            client.pipeline(&["SET lock yours NX", "LPOP empty", "DEL absent"]),
            ["nil", "nil", "0"]
        );
        assert_eq!(cluster.metric(1, "log_syncs"), syncs);
    });
}

#[test]
fn transaction_with_scripts_and_select_takes_no_lock() {
    setup().run(|cluster| {
        let incr = "EVAL return(redis.call('INCR',KEYS[1])) 1 a";
        let (mut client, mut other) = (cluster.connect(1), cluster.connect(1));
        assert_eq!(client.call(incr), "1");
        let _writer = write_without_commit(cluster, &["SET a 10"]);
        client.send_all(&["MULTI", incr, "SELECT 1", incr, "EXEC"]);
        cluster.advance(ms(20));
        other.send("INCR a");
        cluster.advance(ms(20));
        assert_eq!(cluster.metric(1, "lock_waiters"), 0);
        allow_commit(cluster);
        assert_eq!([(); 5].map(|()| client.reply())[4], "[11 OK 1]");
        assert_eq!([other.reply(), client.call("GET a")], ["12", "\"1\""]);
    });
}

/// The reply to `WATCH` is held behind an uncommitted write, but the read does not wait for that
/// reply.
#[test]
fn read_of_the_watched_keys_travels_with_its_watch() {
    setup().run(|cluster| {
        let mut client = cluster.connect(2);
        let mut other = cluster.connect(1);
        let _writer = write_without_commit(cluster, &["SET a 1"]);
        client.send_all(&["WATCH b a", "MGET a b", "MULTI", "SET b 1", "EXEC"]);
        cluster.advance(ms(20));
        other.send("SET a 2");
        cluster.advance(ms(20));
        allow_commit(cluster);
        assert_eq!([(); 5].map(|()| client.reply()), ["OK", r#"["1" nil]"#, "OK", "QUEUED", "nil"]);
    });
}

/// An application may guard several keys with one version key.
#[test]
fn read_of_another_key_does_not_overtake_a_watch() {
    Setup::new().with("partitions: 3").run(|cluster| {
        let (version, data) = (cluster.key_on(2, "version"), cluster.key_on(1, "data"));
        let mut client = cluster.connect(1);
        cluster.pause(2);
        client.send_all(&[format!("WATCH {version}"), format!("GET {data}")]);
        cluster.advance(ms(20));
        assert_eq!(cluster.call(1, &format!("SET {data} new")), "OK");
        cluster.resume(2);
        assert_eq!([client.reply(), client.reply()], ["OK", "\"new\""]);
    });
}

/// Each follower hangs in turn, so the leader has to fall back on the spare one. Heartbeats would
/// take 100 ms.
#[test]
fn write_hardly_waits_when_the_follower_in_the_quorum_hangs() {
    let setup = setup().timing(|timing| (timing.latency, timing.disk_ms) = (ms(1), 0));
    setup.run(|cluster| {
        let mut clients = [(); 8].map(|()| cluster.connect(1));
        for id in [2, 3, 2, 3] {
            for (count, client) in clients.iter_mut().enumerate() {
                if count == 6 {
                    cluster.impose(id, Condition::HungDisk);
                }
                client.send("INCR a");
                cluster.advance(ms(1));
            }
            assert!(clients.iter_mut().all(|client| client.reply_within(ms(15)).is_some()));
            cluster.lift(id, Condition::HungDisk);
            cluster.advance(ms(20));
        }
    });
}

/// The transactions before the `WATCH` leave little room for its reply. A repeated `WATCH` would
/// count twice.
#[test]
fn watch_with_a_large_reply_is_released_by_one_unwatch() {
    Setup::new().nodes(1).with("partitions: 3").with("process_memory: 128MiB").run(|cluster| {
        let mut client = cluster.connect(1);
        let keys: String = (0..6_000).map(|number| format!(" {{t}}{number}")).collect();
        let mut lines = vec!["MGET a b c d".to_owned(); 120];
        lines.push(format!("WATCH a b{keys}"));
        // The blocking command lets the whole pipeline arrive before it is parsed.
        lines.insert(0, "BLPOP absent 0.1".to_owned());
        assert_eq!(client.pipeline(&lines)[121], "OK");
        assert_eq!(client.info("total_watched_keys"), "6002");
        assert_eq!(client.call("UNWATCH"), "OK");
        cluster.wait_for("no key is watched", TIMEOUT, || {
            (client.info("total_watched_keys") == "0").then_some(())
        });
    });
}
