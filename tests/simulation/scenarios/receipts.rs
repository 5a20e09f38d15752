//! Requests whose leader fails. Each runs once and gets its true reply, because that reply is in the
//! log.
//!
//! In most stories node 1 leads, and the client is on node 2.

use super::long_scripts::eval;
use super::split_faults::begin;
use super::splits::{HIGH, LOW, partitions};
use crate::scripted::{
    Client, Cluster, Condition, FAILOVER, IN_MEMORY, LinkKind, Rule, Setup, TIMEOUT, ms, seconds,
};
use quorate_base::rules::use_small_limits;

fn setup() -> Setup {
    Setup::new().with("partitions: 1")
}

/// Sends commands through node 2, and lets nodes 1 and 3 commit them. The replies do not arrive.
fn send_unanswered(cluster: &Cluster, lines: &[impl AsRef<str>]) -> Client {
    let mut client = cluster.connect(2);
    // A script needs the catalog's leader for its first call.
    assert_eq!(client.call("EVAL return(1) 0"), "1");
    cluster.stall(1, 2, LinkKind::Data);
    client.send_all(lines);
    assert_eq!(client.reply_within(ms(60)), None);
    client
}

/// Kills node 1. Its last packets to node 2 never arrive, because the stall is not repaired.
fn kill_leader(cluster: &Cluster) {
    cluster.kill(1);
}

fn replies(client: &mut Client, count: usize) -> String {
    Vec::from_iter((0..count).map(|_| client.reply())).join(" ")
}

#[test]
fn committed_writes_return_their_replies_after_any_failure_of_the_leader() {
    let failures: [fn(&Cluster); 4] = [
        kill_leader,
        |cluster| cluster.pause(1),
        |cluster| cluster.isolate(&[1]),
        |cluster| cluster.reset(1, 2),
    ];
    for fail in failures {
        let setup = setup().detects(Rule::ForwardedWritesHaveReceipts);
        setup.detects(Rule::ReceiptsIncludeReads).run(|cluster| {
            assert_eq!(cluster.call(2, "RPUSH jobs a b c"), "3");
            let lines = ["GET n", "INCR n", "LPOP jobs", "GET n", "INCR n", "LLEN jobs"];
            let mut client = send_unanswered(cluster, &lines);
            let failed_at = cluster.now();
            fail(cluster);
            assert_eq!(replies(&mut client, 6), r#"nil 1 "a" "1" 2 2"#);
            assert!(cluster.now() - failed_at < FAILOVER + ms(300));
            assert_eq!(client.pipeline(&["GET n", "LLEN jobs"]), ["\"2\"", "2"]);
            let (_, metrics) = cluster.http(2, "/metrics").unwrap();
            assert!(metrics.contains("\nquorate_recovered_batches_total 1\n"), "{metrics}");
        });
    }
}

#[test]
fn write_that_never_reached_the_leader_runs_at_its_successor() {
    setup().run(|cluster| {
        let mut client = cluster.connect(2);
        cluster.pause(1);
        client.send_all(&["GET n", "INCR n"]);
        assert_eq!(replies(&mut client, 2), "nil 1");
        cluster.resume(1);
        cluster.advance(seconds(7));
        assert_eq!(client.call("GET n"), "\"1\"");
    });
}

#[test]
fn transaction_script_and_blocking_pop_run_once() {
    let script = "EVAL redis.call('PUBLISH','news','x')return(redis.call('INCR','n')) 1 n";
    let cases: [(&[&str], &str); 3] = [
        (&["MULTI", "INCR n", "LPOP jobs", "EXEC"], r#"OK QUEUED QUEUED [1 "a"]"#),
        (&[script, "LPOP jobs"], r#"1 "a""#),
        (&["BLPOP jobs 0", "BLPOP other 0", "INCR n"], r#"["jobs" "a"] ["other" "z"] 1"#),
    ];
    for (lines, expected) in cases {
        setup().detects(Rule::ForwardedWritesHaveReceipts).run(|cluster| {
            let (mut client, mut subscriber) = (cluster.connect(2), cluster.connect(2));
            assert_eq!(client.pipeline(&["RPUSH jobs a b", "RPUSH other z"]), ["2", "1"]);
            assert_eq!(client.call(&script.replace("1 n", "1 n warm")), "1");
            assert_eq!(client.call("DEL n"), "1");
            subscriber.call("SUBSCRIBE news");
            cluster.stall(1, 2, LinkKind::Data);
            client.send_all(lines);
            cluster.advance(ms(60));
            kill_leader(cluster);
            assert_eq!(replies(&mut client, lines.len()), expected);
            assert_eq!(client.pipeline(&["GET n", "LLEN jobs"]), ["\"1\"", "1"]);
            let messages = std::iter::from_fn(|| subscriber.reply_within(ms(100))).count();
            assert_eq!(messages, usize::from(lines[0] == script));
        });
    }
}

#[test]
fn blocked_client_gets_the_element_that_the_lost_leader_popped_for_it() {
    setup().detects(Rule::ForwardedWritesHaveReceipts).run(|cluster| {
        let (mut worker, mut producer) = (cluster.connect(2), cluster.connect(1));
        worker.send("BRPOP jobs 0");
        cluster.advance(ms(50));
        // The wake-up and the pop pass, but the pop cannot commit yet.
        [2, 3].into_iter().for_each(|id| cluster.impose(id, Condition::HungDisk));
        producer.send("LPUSH jobs a b");
        cluster.advance(ms(40));
        cluster.stall(1, 2, LinkKind::Data);
        [2, 3].into_iter().for_each(|id| cluster.lift(id, Condition::HungDisk));
        assert_eq!(producer.reply(), "2");
        assert_eq!(producer.call("LLEN jobs"), "1");
        kill_leader(cluster);
        assert_eq!(worker.reply(), r#"["jobs" "a"]"#);
    });
}

#[test]
fn writes_that_have_waited_for_a_long_script_run_once_and_so_does_the_script() {
    let setup = setup().detects(Rule::LockWaitersHaveReceipts);
    setup.detects(Rule::LongScriptsHaveReceipts).run(|cluster| {
        let (mut script, mut waiter) = (cluster.connect(2), cluster.connect(2));
        script.send_words(&eval("r('INCR', 'n') work(150) return r('INCR', 'n')", &["n"]));
        cluster.advance(ms(60));
        waiter.send_all(&["INCR other", "INCR n"]);
        cluster.advance(ms(20));
        cluster.stall(1, 2, LinkKind::Data);
        cluster.wait_for("both commit", ms(550), || {
            (cluster.call(1, "GET n") == "\"3\"").then_some(())
        });
        kill_leader(cluster);
        assert_eq!(script.reply(), "2");
        assert_eq!(replies(&mut waiter, 2), "1 3");
        assert_eq!(waiter.call("MGET n other"), r#"["3" "1"]"#);
    });
}

/// Only the link fails. The query reaches the same leader, whose entry is still uncommitted.
#[test]
fn query_waits_for_the_entry_of_its_request() {
    setup().detects(Rule::ReceiptQueriesWaitForTheLog).run(|cluster| {
        let mut client = cluster.connect(2);
        [2, 3].into_iter().for_each(|id| cluster.impose(id, Condition::HungDisk));
        client.send("INCR n");
        cluster.advance(ms(20));
        cluster.reset(1, 2);
        cluster.advance(ms(800));
        [2, 3].into_iter().for_each(|id| cluster.lift(id, Condition::HungDisk));
        assert_eq!(client.reply(), "1");
        assert_eq!(client.call("GET n"), "\"1\"");
    });
}

#[test]
fn receipt_survives_a_snapshot_and_a_restart_of_the_next_leader() {
    setup().detects(Rule::SnapshotsKeepReceipts).run(|cluster| {
        let mut client = send_unanswered(cluster, &["INCR n"]);
        assert_eq!(cluster.call(3, "CLUSTER SNAPSHOT"), "1");
        cluster.wait_for_log(3, &["snapshot of partition 0"]);
        cluster.kill(3);
        kill_leader(cluster);
        cluster.launch(3);
        assert_eq!(client.reply(), "1");
        assert_eq!(client.call("GET n"), "\"1\"");
    });
}

#[test]
fn sealed_parent_answers_for_a_write_from_before_its_split() {
    Setup::elastic().detects(Rule::ForwardedWritesHaveReceipts).run(|cluster| {
        let lines = [format!("INCR {LOW}"), format!("INCR {HIGH}")];
        let mut client = send_unanswered(cluster, &lines);
        // The query waits until the lease on the lost link's requests has ended.
        cluster.reset(1, 2);
        cluster.heal();
        cluster.advance(ms(60));
        begin(cluster);
        cluster.wait_for("the split", TIMEOUT, || (partitions(cluster).len() == 2).then_some(()));
        assert_eq!(client.reply_within(ms(1)), None);
        assert_eq!(replies(&mut client, 2), "1 1");
        assert_eq!(client.call(&format!("MGET {LOW} {HIGH}")), r#"["1" "1"]"#);
    });
}

/// Node 3 leads the other key's partition, and learns of the commit from node 1's vote.
#[test]
fn transaction_across_partitions_returns_the_replies_of_a_lost_participant() {
    Setup::new().with("partitions: 3").detects(Rule::CommitsHaveReceipts).run(|cluster| {
        let [near, far] = [1, 3].map(|id| cluster.key_on(id, "key"));
        let lines = ["MULTI", &format!("INCRBY {near} 5"), &format!("INCR {far}"), "EXEC"];
        let mut client = cluster.connect(2);
        cluster.stall(1, 2, LinkKind::Data);
        client.send_all(&lines);
        // The commit's marker gets an entry within 50 ms.
        cluster.advance(ms(150));
        kill_leader(cluster);
        assert_eq!(replies(&mut client, 4), "OK QUEUED QUEUED [5 1]");
    });
}

/// With five participants, the votes go only to the Coordinator. The primary commits without it.
#[test]
fn transaction_that_its_primary_has_resolved_returns_its_replies() {
    Setup::new().with("partitions: 15").detects(Rule::CommitsHaveReceipts).run(|cluster| {
        let mut keys = cluster.keys_on(1, "key", 40);
        keys.sort_by_cached_key(|key| cluster.partition_of(key));
        keys.dedup_by_key(|key| cluster.partition_of(key));
        assert_eq!(keys.len(), 5);
        assert_eq!(cluster.call(2, &format!("SET {} x", keys[4])), "OK");
        let mut client = cluster.connect(2);
        cluster.stall(1, 2, LinkKind::Data);
        client.send(&format!("DEL {}", keys.join(" ")));
        cluster.advance(ms(60));
        // Node 3 would relay the votes.
        cluster.isolate(&[2]);
        assert_eq!(cluster.call(1, &format!("GET {}", keys[4])), "nil");
        cluster.advance(ms(150));
        [1, 3].into_iter().for_each(|id| cluster.reset(id, 2));
        kill_leader(cluster);
        cluster.heal();
        assert_eq!(client.reply(), "1");
    });
}

/// The other nodes elect a leader without the write. Node 1 misses no heartbeat for long enough to be
/// given up.
#[test]
fn client_of_a_deposed_leader_sees_no_error() {
    setup().detects(Rule::ReplacedOperationsAreRetried).run(|cluster| {
        let mut client = cluster.connect(1);
        cluster.impose(1, Condition::HungDisk);
        [2, 3].into_iter().for_each(|id| cluster.stall(1, id, LinkKind::Data));
        client.send_all(&["GET n", "INCR n"]);
        cluster
            .wait_for("a new leader", TIMEOUT, || cluster.leader_of("n", 2).filter(|id| *id != 1));
        cluster.lift(1, Condition::HungDisk);
        cluster.heal();
        let reply = replies(&mut client, 2);
        assert!(!reply.contains("UNKNOWN"), "{reply}");
    });
}

/// Node 1 keeps its quorum, so no election replaces it. Its reply to the first write is lost.
#[test]
fn broken_link_to_the_leader_is_only_a_delay() {
    Setup::new().with("partitions: 3").detects(Rule::LeadersAvoidBrokenLinks).run(|cluster| {
        let (keys, mut client) = (cluster.keys_everywhere("key"), cluster.connect(2));
        cluster.cut_one_way(1, 2);
        let cut_at = cluster.now();
        client.send(&format!("INCR {}", keys[0]));
        cluster.advance(ms(20));
        cluster.cut(1, 2);
        assert_eq!(client.reply(), "1");
        assert!(cluster.now() - cut_at < seconds(3));
        // The preferred leaders must not take their partitions back.
        let increments = Vec::from_iter(keys.iter().map(|key| format!("INCR {key}")));
        for round in 1..=30 {
            let sent_at = cluster.now();
            let reply = cluster.connect(round % 2 + 1).exec(&increments);
            assert_eq!(reply, format!("[{} {round} {round}]", round + 1));
            assert!(round == 1 || cluster.now() - sent_at < ms(200));
            cluster.advance(ms(700));
        }
        cluster.heal();
        cluster.wait_for("the leaders return", seconds(40), || {
            (1..=3)
                .all(|id| cluster.leader_of(&keys[usize::from(id) - 1], 3) == Some(id))
                .then_some(())
        });
    });
}

/// The drain prefers nodes 1 and 2 for some partitions, but they must not lead.
#[test]
fn node_is_drained_despite_a_broken_link() {
    Setup::new().nodes(5).with("partitions: 10").class("{ replicas: 5, durability: sync }").run(
        |cluster| {
            let keys = cluster.keys_everywhere("key");
            cluster.cut(1, 2);
            cluster.advance(seconds(3));
            let drain = r#"CLUSTER RECONFIGURE [{"drain":{"node":3,"force":true}}]"#;
            assert!(!cluster.call(4, drain).starts_with('-'));
            cluster.advance(seconds(8));
            assert!(keys.iter().all(|key| matches!(cluster.leader_of(key, 4), Some(4 | 5))));
            cluster.heal();
            cluster.admin("undrain 3");
        },
    );
}

/// Node 1 has accepted the write, but cannot learn its fate. Node 2 can.
#[test]
fn origin_resolves_a_write_that_a_deposed_leader_reports_as_unknown() {
    Setup::new().nodes(4).with("partitions: 4").run(|cluster| {
        let key = cluster.key_on(1, "key");
        let partition = cluster.partition_of(&key);
        let has_replica = |id| cluster.replicas(id).iter().any(|one| one["id"] == partition);
        let origin = (2..=4).find(|id| !has_replica(*id)).unwrap();
        let mut client = cluster.connect(origin);
        (2..=4).filter(|id| *id != origin).for_each(|id| cluster.cut(1, id));
        client.send_all(&[format!("GET {key}"), format!("INCR {key}")]);
        assert_eq!(replies(&mut client, 2), "nil 1");
    });
}

#[test]
fn release_spares_the_receipt_of_an_older_request_that_is_still_open() {
    setup().with("threads: 1").detects(Rule::ReleasesSpareOpenRequests).run(|cluster| {
        use_small_limits();
        let (mut script, mut waiter) = (cluster.connect(3), cluster.connect(2));
        script.send_words(&eval("work(400) return 0", &["locked"]));
        cluster.advance(ms(60));
        waiter.send_all(&["INCR n", "INCR locked"]);
        cluster.advance(ms(10));
        let mut other = cluster.connect(2);
        (1..=25).for_each(|n| assert_eq!(other.call("INCR other"), n.to_string()));
        cluster.advance(ms(20));
        assert_eq!(waiter.reply_within(ms(1)), None);
        kill_leader(cluster);
        assert_eq!(replies(&mut waiter, 2), "1 1");
    });
}

#[test]
fn receipts_do_not_accumulate() {
    Setup::new().with("partitions: 3").with("threads: 1").run(|cluster| {
        let ([near, far], value) =
            ([1, 3].map(|id| cluster.key_on(id, "key")), "x".repeat(100_000));
        let (swap, count) = (format!("GETSET {near} {value}"), format!("INCR {far}"));
        let mut client = cluster.connect(2);
        let mut assert_released = |lines: &[&str], rounds| {
            (0..rounds).for_each(|_| drop(client.pipeline(lines)));
            cluster.advance(ms(300));
            (1..=3).for_each(|id| assert!(cluster.metric(id, "receipt_bytes") < 2 * (16 << 10)));
        };
        assert_released(&[count.as_str(); 10], 300);
        assert_released(&[&swap], 3);
        assert_released(&["MULTI", &swap, &count, "EXEC"], 3);
    });
}

#[test]
fn slow_transaction_does_not_hold_up_the_receipts_of_later_ones() {
    let setup = Setup::new().with("partitions: 3").with("threads: 1");
    setup.detects(Rule::ReleasesOvertakeSlowTransactions).run(|cluster| {
        use_small_limits();
        let [[slow, near], [other, far]] =
            [1, 3].map(|id| [cluster.key_on(id, "slow"), cluster.key_on(id, "key")]);
        let (mut script, mut client) = (cluster.connect(2), cluster.connect(2));
        let body = "r('INCR', KEYS[1]) r('INCR', KEYS[2]) work(3000) return 0";
        script.send_words(&eval(body, &[&slow, &other]));
        cluster.advance(ms(60));
        let lines = [format!("GETSET {near} {}", "x".repeat(200)), format!("INCR {far}")];
        (0..100).for_each(|_| drop(client.exec(&lines)));
        assert_eq!(script.reply_within(ms(1)), None);
        assert_eq!(client.call(&format!("GET {far}")), "\"100\"");
        assert_eq!(script.reply(), "0");
    });
}

#[test]
fn long_reply_of_a_read_is_logged_only_if_its_batch_writes_the_key() {
    setup().detects(Rule::ReceiptsIncludeReads).run(|cluster| {
        let value = "x".repeat(5_000);
        assert_eq!(cluster.call(1, &format!("MSET kept {value} changed {value}")), "OK");
        let lines = ["GET kept", "GET changed", "DEL changed"];
        let mut client = send_unanswered(cluster, &lines);
        assert!((5_000..10_000).contains(&cluster.metric(1, "receipt_bytes")));
        kill_leader(cluster);
        assert_eq!(replies(&mut client, 3), format!("\"{value}\" \"{value}\" 1"));
    });
}

/// The replies cannot reach node 2, so it releases nothing.
#[test]
fn leader_holds_up_an_origin_that_has_too_many_receipts() {
    setup().with("threads: 1").detects(Rule::ReceiptsAreBounded).run(|cluster| {
        use_small_limits();
        let value = "x".repeat(10_000);
        assert_eq!(cluster.call(1, &format!("RPUSH jobs{}", format!(" {value}").repeat(8))), "8");
        let mut clients = [2; 8].map(|id| cluster.connect(id));
        cluster.stall(1, 2, LinkKind::Data);
        for client in &mut clients {
            client.send("LPOP jobs");
            cluster.advance(ms(25));
        }
        assert_eq!(cluster.call(1, "LLEN jobs"), "6");
        cluster.heal();
        clients.iter_mut().for_each(|client| assert_eq!(client.reply(), format!("\"{value}\"")));
        assert_eq!(cluster.call(1, "LLEN jobs"), "0");
    });
}

#[test]
fn origin_that_stays_away_for_a_minute_gets_an_unknown_outcome() {
    let setup = setup().detects(Rule::ExpiredReceiptsProveNothing);
    setup.detects(Rule::LostWritesAreReportedUnknown).run(|cluster| {
        let mut client = send_unanswered(cluster, &["INCR n"]);
        cluster.pause(2);
        cluster.reset(1, 2);
        cluster.heal();
        cluster.advance(seconds(61));
        assert_eq!(cluster.call(1, "INCR n"), "2");
        assert_eq!(cluster.metric(1, "receipt_bytes"), 0);
        cluster.resume(2);
        assert!(client.reply().starts_with("-UNKNOWN"));
        assert_eq!(cluster.call(1, "GET n"), "\"2\"");
    });
}

#[test]
fn reply_above_one_mebibyte_is_unknown_and_its_write_runs_once() {
    setup().run(|cluster| {
        let value = "x".repeat(1 << 20);
        assert_eq!(cluster.call(1, &format!("RPUSH jobs {value} small")), "2");
        let mut client = send_unanswered(cluster, &["INCR n", "LPOP jobs"]);
        kill_leader(cluster);
        assert_eq!(client.reply(), "1");
        assert!(client.reply().starts_with("-UNKNOWN"));
        assert_eq!(client.call("LLEN jobs"), "1");
    });
}

#[test]
fn write_to_a_table_without_a_log_is_not_repeated() {
    let cache = "tables: [{ index: 0, replicas: 1, durability: none, failover: true }]";
    for setup in [setup().class(IN_MEMORY), setup().with(cache)] {
        setup.detects(Rule::OnlyLoggedTablesHaveReceipts).run(|cluster| {
            let mut client = send_unanswered(cluster, &["INCR n"]);
            cluster.reset(1, 2);
            assert!(client.reply().starts_with("-UNKNOWN"));
            assert_eq!(client.call("GET n"), "\"1\"");
        });
    }
}

/// Each node fails in turn, under writers on the two others.
#[test]
fn clients_of_the_surviving_nodes_see_no_error() {
    let failures: [fn(&Cluster, u16); 4] =
        [Cluster::kill, Cluster::stop, Cluster::pause, |cluster, id| cluster.isolate(&[id])];
    for fail in failures {
        Setup::new().with("partitions: 6").run(|cluster| {
            for id in 1..=3 {
                let writers = cluster.start_writers(&[id % 3 + 1, (id + 1) % 3 + 1]);
                writers.wait_for_acks(10);
                fail(cluster, id);
                cluster.advance(seconds(2));
                writers.wait_for_acks(10);
                cluster.heal();
                cluster.resume(id);
                if !cluster.is_running(id) {
                    cluster.start(id);
                }
                cluster.advance(seconds(7));
                assert_eq!(writers.audit(), [""; 0]);
            }
        });
    }
}
