//! Clients of `quorate proxy`, whose node fails.
//!
//! In most stories node 1 leads, so the proxy sends its clients there.

use super::long_scripts::{eval, start};
use super::splits::{HIGH, LOW, merge, split};
use crate::connection::Connection;
use crate::plan::{CLIENT_PORT, CLIENTS};
use crate::scripted::{
    Client, Cluster, IN_MEMORY, LinkKind, Rule, Setup, TIMEOUT, ms, seconds, show,
};
use fastrand::Rng;
use quorate_base::ids::Millis;
use quorate_base::rules::use_small_limits;
use quorate_batch::tag::encode;
use quorate_proxy::protocol::{DoubtfulWindow, ToNode, WindowHeader, WindowId, WindowOutcome};
use quorate_scripting::call::{Notice, split_answer};
use std::cell::Cell;
use std::rc::Rc;

fn setup() -> Setup {
    Setup::new().with("partitions: 1")
}

/// Starts the proxy, and returns a client whose connection leads to node 1.
fn begin(cluster: &Cluster) -> Client {
    cluster.start_proxy(&[1]);
    client_at(cluster, 1)
}

fn client_at(cluster: &Cluster, node: u16) -> Client {
    cluster.wait_for("the proxy chooses the node", TIMEOUT, || {
        let mut client = cluster.connect_to_proxy();
        (node_of(&mut client) == node).then_some(client)
    })
}

fn node_of(client: &mut Client) -> u16 {
    client.info("quorate_node").parse().unwrap()
}

/// Sends commands, and lets node 1 execute them. The replies do not arrive.
fn send_unanswered(cluster: &Cluster, client: &mut Client, lines: &[impl AsRef<str>]) {
    cluster.hold_replies(1);
    client.send_all(lines);
    assert_eq!(client.reply_within(ms(200)), None);
}

fn send(client: &mut Client, message: ToNode) {
    client.send_words(&[&b"(proxy)"[..], &encode(&message)]);
}

/// Speaks the proxy's protocol to a node. Sends one request in a window that is always the same, and
/// then optionally fences that window.
fn converse(cluster: &Cluster, node: u16, request: &str, is_fenced: bool) {
    let (mut client, layout) = (cluster.connect(node), cluster.map(node).schema.layout());
    let id = WindowId { nonce: 7, epoch: 5, stamp: Millis(1), first: 1, end: 2, layout };
    send(&mut client, ToNode::Hello { client: None });
    send(&mut client, ToNode::Window(WindowHeader { id, ..WindowHeader::default() }));
    client.send(request);
    cluster.advance(ms(100));
    if is_fenced {
        send(&mut client, ToNode::Recover(DoubtfulWindow { id, ..DoubtfulWindow::default() }));
        cluster.advance(ms(100));
    }
}

fn replies(client: &mut Client, count: usize) -> String {
    Vec::from_iter((0..count).map(|_| client.reply())).join(" ")
}

#[test]
fn writes_return_their_replies_after_any_failure_of_their_node() {
    let failures: [fn(&Cluster); 5] = [
        |cluster| cluster.kill(1),
        |cluster| cluster.pause(1),
        |cluster| cluster.isolate(&[1]),
        |cluster| cluster.stop(1),
        // The node is healthy, and cut off only from the proxy.
        |_| {},
    ];
    for fail in failures {
        setup().detects(Rule::ProxiedWritesHaveReceipts).run(|cluster| {
            let mut client = begin(cluster);
            assert_eq!(client.call("RPUSH jobs a b c"), "3");
            send_unanswered(
                cluster,
                &mut client,
                &["INCR n", "LPOP jobs", "INCR n", "GET n", "LLEN jobs"],
            );
            let failed_at = cluster.now();
            fail(cluster);
            assert_eq!(replies(&mut client, 5), r#"1 "a" 2 "2" 2"#);
            assert!(cluster.now() - failed_at < seconds(2));
            assert_eq!(client.pipeline(&["GET n", "LLEN jobs"]), ["\"2\"", "2"]);
            assert_eq!(cluster.proxy_metric("recovered_writes_total"), 3);
        });
    }
}

#[test]
fn client_of_a_node_that_is_cut_off_moves_before_any_timeout_of_its_library() {
    setup().run(|cluster| {
        let mut client = begin(cluster);
        cluster.isolate(&[1]);
        let failed_at = cluster.now();
        assert_eq!(client.call("INCR n"), "1");
        assert!(cluster.now() - failed_at < seconds(2));
        cluster.heal();
        cluster.advance(seconds(3));
        assert_eq!(client.call("GET n"), "\"1\"");
    });
}

#[test]
fn transactions_scripts_and_blocking_pops_run_once() {
    let script = "EVAL redis.call('PUBLISH','news','x')return(redis.call('INCR','n')) 1 n";
    let cases: [(&[&str], &str, usize); 7] = [
        (&["MULTI", "INCR n", "LPOP jobs", "EXEC"], r#"OK QUEUED QUEUED [1 "a"]"#, 0),
        (&["MULTI", "INCR n", "PUBLISH news x", "EXEC"], "OK QUEUED QUEUED [1 0]", 1),
        (&["WATCH n", "MULTI", "INCR n", "EXEC"], "OK OK QUEUED [1]", 0),
        (&[script, "LPOP jobs"], r#"1 "a""#, 1),
        (&["EVAL return(redis.call('PUBLISH','news','x')) 0", "INCR n"], "1 1", 1),
        (&["BLPOP jobs 0", "INCR n"], r#"["jobs" "a"] 1"#, 0),
        (&["SELECT 1", "INCR n", "MOVE n 0", "SELECT 0"], "OK 1 1 OK", 0),
    ];
    for (lines, expected, messages) in cases {
        setup().run(|cluster| {
            let (mut client, mut subscriber) = (begin(cluster), cluster.connect(2));
            assert_eq!(client.call("RPUSH jobs a b"), "2");
            subscriber.call("SUBSCRIBE news");
            send_unanswered(cluster, &mut client, lines);
            cluster.kill(1);
            assert_eq!(replies(&mut client, lines.len()), expected);
            assert_eq!(client.call("GET n"), "\"1\"");
            assert_eq!(std::iter::from_fn(|| subscriber.reply_within(ms(100))).count(), messages);
        });
    }
}

/// A second execution would fail with `Index already exists`.
#[test]
fn index_is_created_once() {
    Setup::new().with("partitions: 3").run(|cluster| {
        let mut client = begin(cluster);
        send_unanswered(cluster, &mut client, &["FT.CREATE books SCHEMA year NUMERIC", "FT._LIST"]);
        cluster.kill(1);
        assert_eq!(replies(&mut client, 2), r#"OK ["books"]"#);
    });
}

#[test]
fn long_script_runs_once() {
    setup().detects(Rule::LongScriptsHaveReceipts).run(|cluster| {
        let mut client = begin(cluster);
        cluster.hold_replies(1);
        client.send_words(&eval("work(40) return r('INCR', 'n')", &["n"]));
        cluster.wait_for("the commit", ms(600), || {
            (cluster.call(2, "GET n") == "\"1\"").then_some(())
        });
        cluster.kill(1);
        assert_eq!(client.reply(), "1");
        assert_eq!(client.call("GET n"), "\"1\"");
    });
}

/// Table 1 has no log, table 2 is eventual, and table 3 has a partition of its own.
#[test]
fn programs_that_use_other_tables_run_once() {
    let tables = "tables: [{ index: 1, replicas: 1, durability: none }, { index: 2, mode: eventual }, \
        { index: 3, placement: jobs }]";
    let setup = || Setup::elastic().with(tables);
    for (table, setup) in [(1, setup()), (3, setup().detects(Rule::ProxyReceiptsStayInTheirTable))]
    {
        setup.run(|cluster| {
            let mut client = begin(cluster);
            let body = format!("r('SELECT', {table}) local n = r('INCR', 'n') work(40) return n");
            // The second call has a prediction of its keys.
            for expected in ["1", "2"] {
                cluster.lose_proxied_replies(node_of(&mut client));
                client.send_words(&eval(&body, &[]));
                assert_eq!(client.reply(), expected);
            }
        });
    }
    setup().run(|cluster| {
        let mut client = begin(cluster);
        assert_eq!(client.pipeline(&["SELECT 2", "EVAL return(1) 1 k", "SELECT 0"]).len(), 3);
        let lines = ["MULTI", "SELECT 1", "DBSIZE", "SELECT 0", "INCR n", "EXEC"];
        cluster.lose_proxied_replies(node_of(&mut client));
        assert!(client.pipeline(&lines)[5].starts_with("-UNKNOWN"));
        assert_eq!(client.call("GET n"), "\"1\"");
    });
}

#[test]
fn request_that_has_run_is_not_reported_as_rejected() {
    setup().run(|cluster| {
        assert_eq!(cluster.call(1, "ACL SETUSER ann on >secret ~* +@all"), "OK");
        let (mut client, mut queueing) = (begin(cluster), client_at(cluster, 1));
        assert_eq!(client.call("AUTH ann secret"), "OK");
        assert_eq!(queueing.pipeline(&["AUTH ann secret", "MULTI", "DEL n"])[2], "QUEUED");
        send_unanswered(cluster, &mut client, &["INCR n", "MULTI", "INCR n", "EXEC"]);
        assert_eq!(cluster.call(2, "ACL SETUSER ann -incr -multi"), "OK");
        cluster.kill(1);
        let replies = [(); 4].map(|()| client.reply());
        assert!([0, 3].iter().all(|at| replies[*at].starts_with("-UNKNOWN the write was applied")));
        // Without its `MULTI`, a queued command must not be sent again.
        assert!(queueing.call("DISCARD").starts_with("-ERR a node was lost"));
        assert_eq!(cluster.call(2, "GET n"), "\"2\"");
    });
}

#[test]
fn node_that_is_starting_does_not_reject_a_write_that_may_have_run() {
    setup().detects(Rule::RejectionsRespectDoubt).run(|cluster| {
        let mut client = begin(cluster);
        send_unanswered(cluster, &mut client, &["INCR n", "MULTI", "INCR n", "EXEC"]);
        cluster.kill_all(&[1, 3]);
        cluster.lose_disk(2);
        cluster.launch(2);
        let replies = [(); 4].map(|()| client.reply());
        assert!([0, 3].iter().all(|at| replies[*at].starts_with("-UNKNOWN")), "{replies:?}");
    });
}

#[test]
fn transaction_is_not_repeated_as_single_commands() {
    setup().detects(Rule::RejectionsRespectDoubt).run(|cluster| {
        assert_eq!(cluster.call(1, "ACL SETUSER ann on >secret ~* +@all"), "OK");
        let mut client = begin(cluster);
        assert_eq!(client.call("AUTH ann secret"), "OK");
        send_unanswered(cluster, &mut client, &["MULTI", "INCR n", "EXEC"]);
        assert_eq!(cluster.call(2, "ACL SETUSER ann -multi"), "OK");
        cluster.kill(1);
        replies(&mut client, 3);
        assert_eq!(client.call("GET n"), "\"1\"");
    });
}

#[test]
fn recovered_replies_may_exceed_the_limit_on_a_value() {
    setup().with("limits: { value: 1MiB }").run(|cluster| {
        let (mut client, job) = (begin(cluster), "x".repeat(400_000));
        assert_eq!(client.call(&format!("RPUSH jobs {job} {job} {job} last")), "4");
        send_unanswered(cluster, &mut client, &["LPOP jobs"; 3]);
        cluster.kill(1);
        assert!((0..3).all(|_| client.reply().len() == job.len() + 2));
        assert_eq!(client.call("LLEN jobs"), "1");
    });
}

#[test]
fn requests_across_partitions_run_once_even_if_their_partitions_are_merged_meanwhile() {
    let add =
        format!("EVAL redis.call('INCR',KEYS[1])return(redis.call('INCR',KEYS[2])) 2 {LOW} {HIGH}");
    let cases = [
        (
            format!("MULTI|INCR {LOW}|INCRBY {HIGH} 5|EXEC"),
            "OK QUEUED QUEUED [2 15]",
            r#"["2" "15"]"#,
        ),
        (format!("DEL {LOW} {HIGH} missing"), "2", "[nil nil]"),
        (format!("RENAME {LOW} {HIGH}"), "OK", r#"[nil "1"]"#),
        (format!("{add}|{add}"), "11 12", r#"["3" "12"]"#),
        (format!("MULTI|{add}|GET {LOW}|EXEC"), r#"OK QUEUED QUEUED [11 "2"]"#, r#"["2" "11"]"#),
    ];
    for (lines, expected, values) in &cases {
        Setup::elastic().detects(Rule::ProxiedTransactionsHaveReceipts).run(|cluster| {
            split(cluster);
            let (mut client, lines) = (begin(cluster), Vec::from_iter(lines.split('|')));
            assert_eq!(client.call(&format!("MSET {LOW} 1 {HIGH} 10")), "OK");
            cluster.lose_proxied_replies(1);
            client.send_all(&lines);
            assert_eq!(client.reply_within(ms(200)), None);
            cluster.pause_proxy(|| merge(cluster));
            assert_eq!(replies(&mut client, lines.len()), *expected);
            assert_eq!(client.call(&format!("MGET {LOW} {HIGH}")), *values);
        });
    }
}

/// The participants have logged their prepares, but their votes do not reach the Coordinator.
#[test]
fn fence_waits_for_the_outcome_of_a_prepared_transaction() {
    Setup::new().with("partitions: 15").detects(Rule::FencesWaitForIntents).run(|cluster| {
        let mut keys = cluster.keys_on(3, "key", 40);
        keys.sort_by_cached_key(|key| cluster.partition_of(key));
        keys.dedup_by_key(|key| cluster.partition_of(key));
        let increments = keys.iter().map(|key| format!("INCR {key}"));
        let lines =
            Vec::from_iter(["MULTI".into()].into_iter().chain(increments).chain(["EXEC".into()]));
        let mut client = begin(cluster);
        // Only node 2 will reach all partitions, so the proxy must choose it.
        cluster.hold_replies(3);
        cluster.advance(seconds(2));
        cluster.stall(3, 1, LinkKind::Data);
        client.send_all(&lines);
        cluster.advance(ms(20));
        cluster.reset_proxied(1);
        // The stall delays some commits, but must end before node 1 suspects node 3.
        cluster.advance(ms(430));
        cluster.heal();
        assert!(replies(&mut client, lines.len()).ends_with("QUEUED [1 1 1 1 1]"));
    });
}

#[test]
fn blocked_client_gets_the_element_that_its_lost_node_popped() {
    for (command, expected) in
        [("BRPOP jobs 0", r#"["jobs" "a"]"#), ("BLMOVE jobs other RIGHT LEFT 0", "\"a\"")]
    {
        Setup::new().with("partitions: 3").run(|cluster| {
            let mut worker = begin(cluster);
            worker.send(command);
            // Another client's receipts expire meanwhile.
            assert_eq!(cluster.connect_to_proxy().call("DEL jobs other"), "0");
            cluster.advance(seconds(2));
            assert_eq!(cluster.connect_to_proxy().pipeline(&["DEL jobs", "DEL other"]), ["0", "0"]);
            cluster.advance(seconds(63));
            cluster.hold_replies(1);
            assert_eq!(cluster.call(2, "LPUSH jobs a b"), "2");
            cluster.advance(ms(100));
            cluster.kill(1);
            assert_eq!(worker.reply(), expected);
            assert_eq!(worker.call("LLEN jobs"), "1");
        });
    }
}

#[test]
fn blocked_client_keeps_waiting_and_keeps_its_timeout() {
    setup().run(|cluster| {
        let (mut worker, mut timed) = (begin(cluster), client_at(cluster, 1));
        let sent_at = cluster.now();
        worker.send("BRPOP jobs 0");
        timed.send("BRPOP other 4");
        cluster.advance(seconds(2));
        cluster.kill(1);
        assert_eq!(timed.reply(), "nil");
        assert!((ms(3_990)..ms(4_200)).contains(&(cluster.now() - sent_at)));
        assert_eq!(cluster.call(2, "LPUSH jobs a"), "1");
        assert_eq!(worker.reply(), r#"["jobs" "a"]"#);
    });
}

#[track_caller]
fn assert_late_request_is_rejected(cluster: &Cluster, key: &str) {
    cluster.heal();
    cluster.advance(seconds(1));
    assert_eq!(cluster.call(1, &format!("GET {key}")), "\"1\"");
    assert!(!cluster.log(1).contains("lost node"));
}

#[test]
fn request_that_the_proxy_has_given_up_never_runs() {
    setup().detects(Rule::FencedWindowsAreRejected).run(|cluster| {
        let mut client = begin(cluster);
        cluster.hold_requests(1);
        assert_eq!(client.call("INCR n"), "1");
        assert_late_request_is_rejected(cluster, "n");
    });
    Setup::new().with("partitions: 3").detects(Rule::FencedWindowsAreRejected).run(|cluster| {
        let (mut client, keys) = (begin(cluster), cluster.keys_everywhere("key"));
        cluster.hold_requests(1);
        assert_eq!(
            client.exec(&Vec::from_iter(keys.iter().map(|key| format!("INCR {key}")))),
            "[1 1 1]"
        );
        assert_late_request_is_rejected(cluster, &keys[0]);
    });
}

/// The request reaches its node after the client has had its reply, and has sent a later write.
#[test]
fn request_that_cannot_be_fenced_never_starts_after_its_reply() {
    let cases =
        [("SET n stale", "-UNKNOWN", "GET n", "nil"), ("PUBLISH news x", "0", "PING", "PONG")];
    for (index, (request, reply, check, expected)) in [0, 2].into_iter().zip(cases) {
        let setup = || Setup::elastic().with("tables: [{ index: 2, mode: eventual }]");
        for (is_reset, setup) in [
            (false, setup().detects(Rule::WindowsHaveLeases)),
            (true, setup().detects(Rule::ProxiesOutwaitLeases)),
        ] {
            setup.run(|cluster| {
                let (mut client, mut subscriber) = (begin(cluster), cluster.connect(2));
                subscriber.call("SUBSCRIBE news");
                assert_eq!(client.call("SELECT 2"), "OK");
                // The node's status has different ages.
                cluster.advance(ms(900) * index);
                let node = node_of(&mut client);
                cluster.delay_proxied_requests(node);
                client.send(request);
                if is_reset {
                    cluster.advance(ms(20));
                    cluster.reset_proxied(node);
                }
                assert!(client.reply().starts_with(reply));
                cluster.heal();
                cluster.advance(ms(300));
                assert_eq!(client.call(check), expected);
                assert_eq!(subscriber.reply_within(ms(100)), None);
            });
        }
    }
}

/// The proxy reaches no node, so it cannot fence the write.
#[test]
fn write_never_starts_after_the_proxy_has_disconnected_its_client() {
    setup().detects(Rule::WindowsHaveLeases).run(|cluster| {
        let mut client = begin(cluster);
        (1..=3).for_each(|id| cluster.hold_requests(id));
        assert!(client.call("SET n stale").starts_with("-UNKNOWN"));
        cluster.pause_proxy(|| {
            cluster.heal();
            cluster.advance(seconds(1));
            assert_eq!(cluster.call(2, "GET n"), "nil");
        });
    });
}

/// Its leader survives, and has kept the write without logging it.
#[test]
fn write_to_a_cache_with_failover_is_not_repeated() {
    let table = "tables: [{ index: 1, replicas: 1, durability: none, failover: true }]";
    setup().with(table).detects(Rule::OnlyLoggedTablesHaveReceipts).run(|cluster| {
        let mut client = begin(cluster);
        assert_eq!(client.call("SELECT 1"), "OK");
        cluster.advance(seconds(2));
        client.call("PING");
        cluster.lose_proxied_replies(node_of(&mut client));
        assert!(client.call("INCR n").starts_with("-UNKNOWN"));
        assert_eq!(client.call("GET n"), "\"1\"");
    });
}

#[test]
fn watched_transaction_that_only_publishes_is_not_reported_as_aborted() {
    setup().run(|cluster| {
        let mut client = begin(cluster);
        assert_eq!(client.call("WATCH n"), "OK");
        send_unanswered(cluster, &mut client, &["MULTI", "PUBLISH news x", "EXEC"]);
        cluster.kill(1);
        assert!(replies(&mut client, 3).starts_with("OK QUEUED -UNKNOWN"));
    });
}

#[test]
fn unread_replies_of_a_closing_client_count_as_memory() {
    setup().run(|cluster| {
        let mut client = begin(cluster);
        assert_eq!(cluster.call(1, "SETRANGE big 7999999 x"), "8000000");
        client.send("GET big");
        client.half_close();
        cluster.advance(seconds(3));
        assert!(cluster.proxy_metric("buffer_bytes") > 4_000_000);
        assert!(client.reply().len() > 8_000_000);
    });
}

#[test]
fn lease_rejects_no_request_of_an_idle_or_paused_client() {
    setup().run(|cluster| {
        let (mut client, mut subscriber) = (begin(cluster), cluster.connect(2));
        subscriber.call("SUBSCRIBE news");
        assert_eq!(client.call("WATCH n"), "OK");
        cluster.advance(seconds(20));
        assert_eq!(client.exec(&["INCR n", "PUBLISH news x"]), "[1 1]");
        assert_eq!(cluster.proxy_metric("failovers_total"), 0);
        assert_eq!(cluster.call(1, "CLIENT PAUSE 2000 WRITE"), "OK");
        assert_eq!(client.pipeline(&["PING", "PUBLISH news y", "INCR n"]), ["PONG", "1", "2"]);
        assert_eq!(std::iter::from_fn(|| subscriber.reply_within(ms(100))).count(), 2);
        assert_eq!(cluster.proxy_metric("failovers_total"), 0);
    });
}

#[test]
fn wait_reports_on_the_writes_of_an_earlier_node() {
    setup().run(|cluster| {
        let mut client = begin(cluster);
        assert_eq!(client.call("INCR n"), "1");
        cluster.kill(1);
        assert_eq!(client.call("WAIT 2 300"), "1");
    });
}

#[test]
fn pause_of_the_proxy_is_no_failure_of_its_nodes() {
    setup().run(|cluster| {
        let (mut watcher, mut worker) = (begin(cluster), client_at(cluster, 1));
        assert_eq!(watcher.call("WATCH n"), "OK");
        worker.send("BRPOP jobs 0");
        cluster.advance(ms(50));
        cluster.pause_proxy(|| cluster.advance(seconds(5)));
        assert_eq!(watcher.exec(&["LPUSH jobs a"]), "[1]");
        assert_eq!(worker.reply(), r#"["jobs" "a"]"#);
        assert_eq!(cluster.proxy_metric("failovers_total"), 0);
    });
}

#[test]
fn request_of_a_client_that_has_disconnected_never_runs() {
    setup().detects(Rule::WritesOfClosedClientsAreFenced).run(|cluster| {
        let mut client = begin(cluster);
        cluster.delay_proxied_requests(1);
        client.send("SET n stale");
        cluster.advance(ms(100));
        drop(client);
        assert_eq!(cluster.connect_to_proxy().call("SET n 1"), "OK");
        cluster.advance(seconds(2));
        assert_late_request_is_rejected(cluster, "n");
    });
}

#[test]
fn fence_holds_after_a_split() {
    Setup::elastic().without(&[Rule::WindowsHaveLeases]).detects(Rule::ChildrenInheritFences).run(
        |cluster| {
            let mut client = begin(cluster);
            cluster.delay_proxied_requests(1);
            assert_eq!(client.call(&format!("INCR {LOW}")), "1");
            split(cluster);
            assert_late_request_is_rejected(cluster, LOW);
        },
    );
}

#[test]
fn fence_holds_after_it_has_expired_and_older_clients_continue() {
    setup().without(&[Rule::WindowsHaveLeases]).detects(Rule::ExpiredFencesRaiseTheFloor).run(
        |cluster| {
            use_small_limits();
            let mut older = begin(cluster);
            assert_eq!(older.call("INCR other"), "1");
            let mut client = client_at(cluster, 1);
            cluster.delay_proxied_requests(1);
            assert_eq!(client.call("INCR n"), "1");
            cluster.advance(seconds(68));
            cluster.wait_for("the fence expires", TIMEOUT, || {
                cluster.call(1, "INCR tick");
                (cluster.metric(1, "receipt_bytes") == 0).then_some(())
            });
            assert_late_request_is_rejected(cluster, "n");
            assert_eq!(older.call("INCR other"), "2");
        },
    );
}

#[test]
fn expired_fence_of_another_client_rejects_no_queued_change_of_the_catalog() {
    setup().run(|cluster| {
        use_small_limits();
        let mut older = begin(cluster);
        assert_eq!(older.call("PING"), "PONG");
        let (mut forger, layout) = (cluster.connect(1), cluster.map(1).schema.layout());
        let epoch =
            1000 * older.call("TIME").split('"').nth(1).unwrap().parse::<u64>().unwrap() + 2000;
        let id = WindowId { nonce: 8, epoch, stamp: Millis(1), first: 1, end: 2, layout };
        send(&mut forger, ToNode::Hello { client: None });
        send(
            &mut forger,
            ToNode::Recover(DoubtfulWindow {
                id,
                changes_catalog: true,
                ..DoubtfulWindow::default()
            }),
        );
        cluster.advance(seconds(68));
        cluster.wait_for("the fence expires", TIMEOUT, || {
            cluster.call(1, "INCR tick");
            (cluster.metric(1, "receipt_bytes") == 0).then_some(())
        });
        assert_eq!(older.pipeline(&["MULTI", "ACL SETUSER bob", "EXEC"])[2], "[OK]");
    });
}

#[test]
fn write_that_waits_for_a_lock_is_fenced_too() {
    setup().detects(Rule::LockWaitersCheckTheFence).run(|cluster| {
        let mut client = begin(cluster);
        let mut script = start(cluster, 2, "r('GET', 'n') work(1500) return 0", &["n"]);
        send_unanswered(cluster, &mut client, &["INCR n"]);
        assert_eq!(script.reply_within(ms(1_000)), None);
        assert_eq!(client.reply(), "1");
        assert_eq!(client.call("GET n"), "\"1\"");
    });
}

/// `CLIENT LIST` puts the commands around it into different log entries.
#[test]
fn repeated_command_does_not_see_a_later_write_of_its_pipeline() {
    let cases = [
        (
            ["GET n", "CLIENT LIST", "INCR n"],
            setup().detects(Rule::WindowsEndBeforeConflictingWrites),
        ),
        (["RPOP q", "CLIENT LIST", "LPUSH q x"], setup().detects(Rule::ProxiedNoOpsHaveReceipts)),
    ];
    for (lines, setup) in cases {
        setup.run(|cluster| {
            let mut client = begin(cluster);
            send_unanswered(cluster, &mut client, &lines);
            cluster.kill(1);
            assert_eq!(client.reply(), "nil");
            client.reply();
            assert_eq!(client.reply(), "1");
        });
    }
}

const LIBRARY: &str = "#!lua name=lib\nredis.register_function('f', function() return 1 end)";

#[test]
fn flushes_and_swaps_run_once_and_return_their_replies() {
    let script = "EVAL return(redis.call('flushdb')) 0";
    let requests: [(&[&str], &str); 5] = [
        (&["FLUSHDB"], "OK"),
        (&["FLUSHALL"], "OK"),
        (&["SWAPDB 0 1"], "OK"),
        (&[script], "OK"),
        (&["MULTI", script, "EXEC"], "OK QUEUED [OK]"),
    ];
    for partitions in ["partitions: 1", "partitions: 3"] {
        Setup::new().with(partitions).run(|cluster| {
            cluster.start_proxy(&[1]);
            let mut client = cluster.connect_to_proxy();
            for (lines, expected) in requests {
                assert_eq!(client.call("SET old 1"), "OK");
                let node = node_of(&mut client);
                cluster.hold_replies(node);
                client.send_all(lines);
                assert_eq!(client.reply_within(ms(300)), None);
                assert_eq!(cluster.call(node % 3 + 1, "SET later 1"), "OK");
                assert_eq!(replies(&mut client, lines.len()), expected);
                assert_eq!(client.call("MGET old later"), r#"[nil "1"]"#, "{lines:?}");
                cluster.heal();
            }
        });
    }
}

/// Node 1 is killed with the flush stored, but not its record.
#[test]
fn recovered_flush_has_an_audit_record() {
    for line in ["FLUSHDB", "EVAL return(redis.call('flushdb')) 0"] {
        setup().run(|cluster| {
            let mut client = begin(cluster);
            assert_eq!(client.call("SET old 1"), "OK");
            let records = || cluster.call(2, "CLUSTER AUDIT").matches("flushdb").count();
            send_unanswered(cluster, &mut client, &[line]);
            let before = records();
            cluster.kill(1);
            assert_eq!(client.reply(), "OK");
            assert_eq!(records(), before + 1);
        });
    }
}

/// Another client undoes each change before the failover, so a repetition would show.
#[test]
fn changes_of_the_catalog_run_once_and_return_their_replies() {
    let sha = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    // The change and its reply, the undoing, and a query with its reply.
    type Story<'a> = (&'a [&'a str], &'a str, &'a [&'a str], &'a str, &'a str);
    let stories: [Story<'_>; 5] = [
        (&["ACL", "SETUSER", "bob"], "OK", &["ACL", "DELUSER", "bob"], "ACL GETUSER bob", "nil"),
        (
            &["ACL", "DELUSER", "ann", "eve"],
            "1",
            &["ACL", "SETUSER", "ann"],
            "ACL DELUSER ann",
            "1",
        ),
        (
            &["CONFIG", "SET", "slowlog-max-len", "7"],
            "OK",
            &["CONFIG", "SET", "slowlog-max-len", "8"],
            "CONFIG GET slowlog-max-len",
            r#"["slowlog-max-len" "8"]"#,
        ),
        (&["FUNCTION", "LOAD", LIBRARY], "\"lib\"", &["FUNCTION", "FLUSH"], "FUNCTION LIST", "[]"),
        (
            &["SCRIPT", "FLUSH"],
            "OK",
            &["SCRIPT", "LOAD", "return 1"],
            &format!("EVALSHA {sha} 0"),
            "1",
        ),
    ];
    for (change, reply, undo, query, state) in stories {
        setup().run(|cluster| {
            let (mut client, mut other) = (begin(cluster), cluster.connect(2));
            assert_eq!(other.call("ACL SETUSER ann"), "OK");
            cluster.hold_replies(1);
            client.send_words(change);
            assert_eq!(client.reply_within(ms(200)), None);
            other.send_words(undo);
            assert!(!other.reply().starts_with('-'));
            cluster.kill(1);
            assert_eq!(client.reply(), reply);
            assert_eq!(client.call(query), state);
        });
    }
}

/// The deletion finds no user, so it leaves no receipt.
#[test]
fn empty_change_of_the_catalog_is_not_repeated_after_a_later_one() {
    setup().detects(Rule::AdministrativeWritesAreAlone).run(|cluster| {
        let mut client = begin(cluster);
        send_unanswered(cluster, &mut client, &["ACL DELUSER bob", "ACL SETUSER bob"]);
        cluster.kill(1);
        assert_eq!(replies(&mut client, 2), "0 OK");
        assert_ne!(client.call("ACL GETUSER bob"), "nil");
    });
}

/// Both commands leave a receipt only if they run. The flush must not be sent before the write has its reply,
/// because a refused write would be repeated after it.
#[test]
fn flush_is_not_sent_with_an_earlier_write() {
    setup().detects(Rule::AdministrativeWritesAreAlone).run(|cluster| {
        let mut client = begin(cluster);
        send_unanswered(cluster, &mut client, &["SET a 1", "FLUSHDB"]);
        assert_eq!(cluster.call(2, "GET a"), "\"1\"");
        cluster.kill(1);
        assert_eq!(replies(&mut client, 2), "OK OK");
        assert_eq!(client.call("GET a"), "nil");
    });
}

/// The function `get` pings as often as its argument says, and then reads its keys.
const READER: &str = "#!lua name=lib\nredis.register_function{function_name='get', flags={'no-writes'}, \
    callback=function(keys, args) for i = 1, args[1] do redis.call('ping') end \
    return redis.call('mget', unpack(keys)) end}";

/// Starts the proxy, and returns a client whose node has cached [`READER`].
fn begin_with_reader(cluster: &Cluster) -> Client {
    cluster.start_proxy(&[1]);
    let mut client = cluster.connect_to_proxy();
    assert_eq!(client.call_words(&["FUNCTION", "LOAD", READER]), "\"lib\"");
    assert_eq!(client.call("FCALL get 1 absent 0"), "[nil]");
    client
}

/// Sends commands, and kills the client's node before any reply has arrived.
fn lose_replies(cluster: &Cluster, client: &mut Client, lines: &[&str]) {
    let node = node_of(client);
    cluster.hold_replies(node);
    client.send_all(lines);
    assert_eq!(client.reply_within(ms(300)), None);
    cluster.kill(node);
}

#[test]
fn script_that_another_node_has_flushed_is_reported_as_missing() {
    Setup::new().with("partitions: 2").detects(Rule::NodesCutWindows).run(|cluster| {
        let mut client = begin_with_reader(cluster);
        let digest = client.call("SCRIPT LOAD return(1)").replace('"', "");
        let call = format!("EVALSHA {digest} 0");
        assert_eq!(client.call(&call), "1");
        assert_eq!(cluster.call(node_of(&mut client) % 3 + 1, "SCRIPT FLUSH"), "OK");
        lose_replies(cluster, &mut client, &[&call, &format!("INCR {LOW}")]);
        assert!(client.reply().starts_with("-NOSCRIPT"));
        assert_eq!(client.reply(), "1");
    });
}

#[test]
fn script_without_a_receipt_returns_its_reply_from_before_a_later_write() {
    let [in_place, long, under_locks, missing] = [
        format!("FCALL get 1 {LOW} 0"),
        format!("FCALL get 1 {LOW} 680"),
        format!("FCALL get 2 {LOW} {HIGH} 0"),
        format!("EVALSHA {:040} 0", 0),
    ];
    let requests: [(&[&str], &str); 5] = [
        (&[&in_place], "[nil]"),
        (&[&long], "[nil]"),
        (&[&under_locks], "[nil nil]"),
        (&["MULTI", &in_place, "EXEC"], "OK QUEUED [[nil]]"),
        (&[&missing], "-NOSCRIPT"),
    ];
    for (lines, expected) in requests {
        Setup::new().with("partitions: 2").detects(Rule::NodesCutWindows).run(|cluster| {
            let (mut client, write) = (begin_with_reader(cluster), format!("INCR {LOW}"));
            lose_replies(cluster, &mut client, &[lines, &[&write]].concat());
            let found = replies(&mut client, lines.len());
            assert!(found.starts_with(expected), "{found}");
            assert_eq!(client.reply(), "1");
        });
    }
}

#[test]
fn requests_behind_the_cut_of_a_window_run_once_and_in_order() {
    setup().run(|cluster| {
        let (mut client, read) = (begin_with_reader(cluster), "FCALL get 1 n 0");
        let large = format!("SET large {}", "x".repeat(100_000));
        let round = [read, "INCR n", read, "MULTI", "INCR n", "EXEC", read, &large];
        let found = client.pipeline(&round.repeat(3));
        for (first, found) in (0..).step_by(2).zip(found.chunks(round.len())) {
            let [one, two] = [first + 1, first + 2];
            let expected = format!("{one} [\"{one}\"] OK QUEUED [{two}] [\"{two}\"] OK");
            assert_eq!(found[1..].join(" "), expected);
        }
        client.send_all(&[read, "CLIENT REPLY SKIP", "INCR n", "INCR n"]);
        assert_eq!(replies(&mut client, 2), "[\"6\"] 8");
    });
}

#[test]
fn pipelined_scripts_that_declare_no_writes_log_nothing() {
    setup().run(|cluster| {
        let mut client = begin_with_reader(cluster);
        assert_eq!(client.call("SETRANGE large 20000 x"), "20001");
        let before = cluster.metric(1, "receipt_bytes");
        assert_eq!(client.pipeline(&["FCALL get 1 large 0"; 5]).len(), 5);
        cluster.advance(seconds(2));
        assert!(cluster.metric(1, "receipt_bytes") < before + 20_000);
    });
}

#[test]
fn transaction_whose_write_leaves_no_receipt_publishes_once() {
    let missing = format!("EVALSHA {:040} 0", 0);
    for write in ["FCALL get 1 n 0", "PFCOUNT n", "MSET a 1 b", &missing] {
        // `PFCOUNT` is known to be a read, so it needs no rule.
        let setup = match write {
            "PFCOUNT n" => setup(),
            _ => setup().detects(Rule::StepsNeedCertainReceipts),
        };
        setup.run(|cluster| {
            let mut client = begin_with_reader(cluster);
            let other = node_of(&mut client) % 3 + 1;
            let mut subscriber = cluster.connect(other);
            subscriber.call("SUBSCRIBE news");
            lose_replies(cluster, &mut client, &["MULTI", write, "PUBLISH news x", "EXEC"]);
            let found = replies(&mut client, 4);
            assert!(found.ends_with(" 0]"), "{found}");
            assert!(subscriber.reply().contains("\"x\""));
            assert_eq!(subscriber.reply_within(seconds(1)), None);
        });
    }
}

/// The node refuses the write while the key's only replica is down. The script waits for that replica.
#[test]
fn refused_write_is_not_repeated_after_a_script_that_does_not_name_its_key() {
    let scripts = [
        ("return(redis.call('set',ARGV[1],'new'))", "\"new\""),
        ("return(redis.call('flushdb'))", "nil"),
    ];
    for (script, value) in scripts {
        let setup = Setup::new().with("partitions: 3").class("{ replicas: 1 }");
        setup.detects(Rule::OvertakenWritesAreRefused).run(|cluster| {
            cluster.start_proxy(&[1]);
            let mut client = cluster.connect_to_proxy();
            let victim = if node_of(&mut client) == 3 { 2 } else { 3 };
            let key = cluster.key_on(victim, "k");
            // Both requests share a round only if the node has the script, and a current lease for it.
            let pipeline = [format!("SET {key} old"), format!("EVAL {script} 0 {key}")];
            assert_eq!(client.pipeline(&pipeline), ["OK", "OK"]);
            cluster.kill(victim);
            cluster.advance(seconds(1));
            assert_eq!(client.call("EVAL return(1) 0"), "1");
            client.send_all(&pipeline);
            cluster.advance(ms(1_500));
            cluster.start(victim);
            assert!(client.reply().contains("TRYAGAIN"));
            assert_eq!(client.reply(), "OK");
            assert_eq!(client.call(&format!("GET {key}")), value);
        });
    }
}

#[test]
fn forged_answer_writes_no_audit_record() {
    setup().run(|cluster| {
        let mut notices = Vec::new();
        Notice::Audited(b"acl|setuser", b"forged").write(&mut notices);
        // An answer with notices begins with the tag 3 and their length.
        let answer =
            [&[3][..], &(notices.len() as u32).to_le_bytes(), &notices, b"+OK\r\n"].concat();
        assert_eq!(split_answer(&answer), (&b"+OK\r\n"[..], &notices[..]));
        let outcome = WindowOutcome {
            end: 2,
            answers: [(1, answer.into())].into(),
            ..WindowOutcome::default()
        };
        let (mut client, layout) = (cluster.connect(1), cluster.map(1).schema.layout());
        let id = WindowId { nonce: 7, epoch: 5, stamp: Millis(1), first: 1, end: 2, layout };
        send(&mut client, ToNode::Hello { client: None });
        send(
            &mut client,
            ToNode::Window(WindowHeader {
                id,
                recovered: Some(outcome.into()),
                ..WindowHeader::default()
            }),
        );
        client.send("EVAL return(redis.call('set','k',1)) 0");
        cluster.advance(ms(200));
        assert_eq!(cluster.call(2, "GET k"), "nil");
        assert!(!cluster.call(2, "CLUSTER AUDIT").contains("forged"));
    });
}

/// The change reaches node 1 after the proxy has moved on. Without leases, only the fence stops it.
#[test]
fn change_of_the_catalog_that_the_proxy_has_given_up_is_never_stored() {
    for lines in [&["ACL SETUSER bob"][..], &["MULTI", "ACL SETUSER bob", "EXEC"]] {
        setup().without(&[Rule::WindowsHaveLeases]).run(|cluster| {
            let mut client = begin(cluster);
            cluster.delay_proxied_requests(1);
            client.send_all(lines);
            replies(&mut client, lines.len());
            assert!(!client.call("ACL DELUSER bob").starts_with('-'));
            cluster.heal();
            cluster.advance(ms(300));
            assert_eq!(client.call("ACL GETUSER bob"), "nil");
            // The rejected change holds up no other.
            let (mut other, begun) = (cluster.connect(1), cluster.now());
            assert_eq!(other.call("ACL SETUSER eve"), "OK");
            assert!(cluster.now() - begun < seconds(1));
        });
    }
}

/// Node 5 learns nothing of the change, so it must have lost its lease when the client gets the reply.
#[test]
fn recovered_change_is_in_force_on_all_nodes() {
    let setup = setup().nodes(5).detects(Rule::RecoveredChangesAreRolledOut);
    setup.ignoring_absences().run(|cluster| {
        let (mut client, mut admin) = (begin(cluster), cluster.connect(2));
        assert_eq!(admin.call("ACL SETUSER default -shutdown"), "OK");
        assert_eq!(admin.call("ACL SETUSER ann on >secret +echo"), "OK");
        let mut ann = cluster.connect(5);
        assert_eq!(ann.call("AUTH ann secret"), "OK");
        cluster.isolate(&[5]);
        client.send("ACL SETUSER ann -echo");
        assert_eq!(client.reply_within(ms(50)), None);
        cluster.kill(1);
        assert_eq!(client.reply(), "OK");
        ann.send("ECHO stale");
        assert_ne!(ann.reply_within(ms(10)).as_deref(), Some("\"stale\""));
        cluster.heal();
    });
}

/// Table 1 has no log, but the commands do not use it.
#[test]
fn copy_and_move_that_have_not_run_are_repeated() {
    Setup::elastic().with("tables: [{ index: 1, replicas: 1, durability: none }]").run(|cluster| {
        let mut client = begin(cluster);
        assert_eq!(client.call("SET a 1"), "OK");
        cluster.pause(1);
        client.send_all(&["COPY a b", "MOVE a 2"]);
        assert_eq!(client.reply_within(ms(50)), None);
        cluster.kill(1);
        cluster.resume(1);
        assert_eq!(replies(&mut client, 2), "1 1");
    });
}

#[test]
fn commands_without_receipts_are_not_repeated() {
    setup().detects(Rule::EffectsWithoutReceiptsAreNotRepeated).run(|cluster| {
        let (mut client, mut subscriber) = (begin(cluster), cluster.connect(2));
        subscriber.call("SUBSCRIBE news");
        send_unanswered(cluster, &mut client, &["PUBLISH news x", "CLIENT KILL ID 99999"]);
        cluster.kill(1);
        assert_eq!(client.reply(), "0");
        assert!(client.reply().starts_with("-UNKNOWN"));
        assert_eq!(std::iter::from_fn(|| subscriber.reply_within(ms(100))).count(), 1);
    });
}

#[test]
fn write_without_a_log_is_unknown_and_not_repeated() {
    Setup::new().with("partitions: 3").class(IN_MEMORY).run(|cluster| {
        let (mut client, key) = (begin(cluster), cluster.key_on(2, "key"));
        send_unanswered(cluster, &mut client, &[format!("INCR {key}")]);
        assert!(client.reply().starts_with("-UNKNOWN"));
        assert_eq!(cluster.call(2, &format!("GET {key}")), "\"1\"");
    });
}

#[test]
fn write_whose_receipt_was_displaced_is_unknown_and_not_repeated() {
    setup().detects(Rule::ExpiredReceiptsProveNothing).run(|cluster| {
        use_small_limits();
        let mut client = begin(cluster);
        assert_eq!(client.call(&format!("SET big {}", "x".repeat(300_000))), "OK");
        send_unanswered(cluster, &mut client, &["INCR n"]);
        cluster.pause_proxy(|| {
            cluster.advance(seconds(2));
            converse(cluster, 2, "GETDEL big", false);
            cluster.kill(1);
        });
        assert!(client.reply().starts_with("-UNKNOWN"));
        assert_eq!(client.call("GET n"), "\"1\"");
    });
}

#[test]
fn state_of_a_connection_is_restored() {
    setup().run(|cluster| {
        assert_eq!(cluster.call(1, "ACL SETUSER ann on >secret ~* &* +@all"), "OK");
        let (mut client, mut aborted, mut silent) =
            (begin(cluster), client_at(cluster, 1), client_at(cluster, 1));
        client.pipeline(&["HELLO 3 AUTH ann secret SETNAME worker", "SELECT 2", "MULTI", "INCR n"]);
        assert_eq!(client.call("INCR n"), "QUEUED");
        aborted.pipeline(&["MULTI", "INCR other", "NOSUCH"]);
        silent.send_all(&["CLIENT REPLY OFF", "INCR quiet"]);
        cluster.advance(ms(50));
        cluster.kill(1);
        assert_eq!(client.pipeline(&["INCR n", "EXEC"]), ["QUEUED", "[1 2 3]"]);
        let info = client.pipeline(&["HELLO", "HELLO 2", "CLIENT INFO"]).concat();
        ["name=worker", "db=2", "user=ann", r#""proto": 3"#]
            .iter()
            .for_each(|field| assert!(info.contains(field), "{info}"));
        assert!(aborted.call("EXEC").starts_with("-EXECABORT"));
        silent.send_all(&["INCR quiet", "CLIENT REPLY ON", "GET quiet"]);
        assert_eq!(replies(&mut silent, 2), r#"OK "2""#);
    });
}

#[test]
fn client_whose_password_has_changed_is_disconnected_at_a_failover() {
    setup().run(|cluster| {
        assert_eq!(cluster.call(1, "ACL SETUSER ann on >old ~* +@all"), "OK");
        let mut client = begin(cluster);
        assert_eq!(client.call("AUTH ann old"), "OK");
        assert_eq!(cluster.call(1, "ACL SETUSER ann <old >new"), "OK");
        cluster.kill(1);
        assert!(client.call("INCR n").starts_with("-ERR a node was lost"));
        assert_eq!(client.reply(), "(disconnected)");
        assert_eq!(cluster.call(2, "GET n"), "nil");
    });
}

#[test]
fn watch_is_aborted_by_a_failover() {
    setup().detects(Rule::LostWatchesAbort).run(|cluster| {
        let mut client = begin(cluster);
        assert_eq!(client.pipeline(&["WATCH n", "GET n"]), ["OK", "nil"]);
        cluster.kill(1);
        assert_eq!(cluster.call(2, "SET n 5"), "OK");
        assert_eq!(client.call("PING"), "PONG");
        assert_eq!(client.exec(&["SET n 1"]), "nil");
        assert_eq!(client.exec(&["INCR n"]), "[6]");
    });
}

#[test]
fn subscriptions_are_restored_and_caches_are_invalidated() {
    setup().run(|cluster| {
        let (mut subscriber, mut tracker) = (begin(cluster), client_at(cluster, 1));
        subscriber.send_all(&["SUBSCRIBE a b", "PSUBSCRIBE p*", "UNSUBSCRIBE b"]);
        replies(&mut subscriber, 4);
        tracker.pipeline(&["HELLO 3", "CLIENT TRACKING ON", "GET n"]);
        cluster.pause(1);
        assert_eq!(tracker.reply(), r#"["invalidate" nil]"#);
        cluster.kill(1);
        cluster.advance(seconds(2));
        let large = "x".repeat(100_000);
        let published =
            ["a", "b", "p1"].map(|channel| cluster.call(2, &format!("PUBLISH {channel} {large}")));
        assert_eq!(published, ["1", "0", "1"]);
        assert_eq!(subscriber.reply(), format!(r#"["message" "a" "{large}"]"#));
        assert!(subscriber.reply().starts_with(r#"["pmessage" "p*" "p1""#));
        assert_eq!(subscriber.call("PING"), r#"["pong" ""]"#);
    });
}

#[test]
fn clients_follow_the_leader() {
    setup().run(|cluster| {
        cluster.start_proxy(&[3]);
        let mut client = cluster.connect_to_proxy();
        assert_eq!(node_of(&mut client), 1);
        assert_eq!(cluster.call(1, "CLUSTER TRANSFER 0 2"), "1");
        cluster
            .wait_for("the client moves", seconds(2), || (node_of(&mut client) == 2).then_some(()));
        assert_eq!(cluster.proxy_metric("failovers_total"), 0);
    });
}

#[test]
fn client_gets_an_error_after_a_bounded_wait_without_a_quorum() {
    setup().run(|cluster| {
        let mut client = begin(cluster);
        cluster.kill_all(&[2, 3]);
        cluster.advance(seconds(1));
        assert!(cluster.proxy_page("/readyz").starts_with("HTTP/1.1 503"));
        let sent_at = cluster.now();
        assert!(client.call("INCR n").starts_with("-CLUSTERDOWN"));
        assert!((seconds(8)..seconds(17)).contains(&(cluster.now() - sent_at)));
        cluster.start(2);
        cluster.wait_for("the proxy is ready", TIMEOUT, || {
            cluster.proxy_page("/readyz").starts_with("HTTP/1.1 200").then_some(())
        });
        assert_eq!(client.call("INCR n"), "1");
        send_unanswered(cluster, &mut client, &["INCR n"]);
        cluster.kill_all(&[1, 2]);
        client.send("GET n");
        assert!(client.reply().starts_with("-UNKNOWN"));
        assert!(client.reply().starts_with("-CLUSTERDOWN the proxy reaches no node"));
        assert_eq!(client.reply(), "(disconnected)");
    });
}

#[test]
fn connection_ends_as_it_would_on_a_node() {
    setup().run(|cluster| {
        let (mut quitting, mut killed, mut malformed) =
            (begin(cluster), client_at(cluster, 1), client_at(cluster, 1));
        assert_eq!(quitting.pipeline(&["INCR n", "QUIT", "INCR n"]), ["1", "OK", "(disconnected)"]);
        assert_eq!(cluster.call(1, &format!("CLIENT KILL ID {}", killed.call("CLIENT ID"))), "1");
        assert_eq!(killed.reply(), "(disconnected)");
        assert!(
            malformed
                .call_words(&[&b"(proxy)"[..], &encode(&ToNode::Hello { client: None })])
                .starts_with("-ERR unknown")
        );
        malformed.send("INCR n");
        malformed.half_close();
        assert_eq!(replies(&mut malformed, 2), "2 (disconnected)");
        let mut blocked = client_at(cluster, 1);
        blocked.send("BRPOP jobs 0");
        cluster.advance(ms(50));
        drop(blocked);
        cluster.advance(seconds(1));
        assert_eq!(
            cluster.connect(2).pipeline(&["LPUSH jobs a", "WAIT 0 50", "LLEN jobs"])[2],
            "1"
        );
    });
}

#[test]
fn audit_log_names_the_client_and_the_proxy() {
    setup().run(|cluster| {
        assert_eq!(begin(cluster).call("FLUSHALL"), "OK");
        assert!(cluster.call(2, "CLUSTER AUDIT 10").contains(" via "));
    });
}

/// Both users speak the protocol themselves, and choose the same nonce.
#[test]
fn user_cannot_fence_the_requests_of_another() {
    setup().detects(Rule::ProxyReceiptsBelongToTheirUser).run(|cluster| {
        assert_eq!(cluster.call(1, "ACL SETUSER mallory on >secret ~* +@all"), "OK");
        converse(cluster, 1, "AUTH mallory secret", true);
        converse(cluster, 1, "INCR n", true);
        converse(cluster, 1, "INCR n", false);
        assert_eq!(cluster.call(1, "GET n"), "\"1\"");
    });
}

#[test]
fn forged_windows_harm_nobody() {
    setup().run(|cluster| {
        assert_eq!(cluster.call(1, "ACL SETUSER mallory on >secret ~* +@all"), "OK");
        let layout = cluster.map(1).schema.layout();
        let id = WindowId { nonce: 7, epoch: 5, stamp: Millis(1), first: 1, end: 3, layout };
        let forged = [
            (id, "AUTH mallory secret"),
            (WindowId { epoch: u64::MAX, ..id }, "PING"),
            (WindowId { stamp: Millis(u64::MAX), ..id }, "PING"),
        ];
        for (id, first) in forged {
            let mut client = cluster.connect(1);
            send(&mut client, ToNode::Hello { client: None });
            send(&mut client, ToNode::Window(WindowHeader { id, ..WindowHeader::default() }));
            client.send_all(&[first, "INCR n"]);
            cluster.advance(ms(100));
        }
        let (mut client, id) = (cluster.connect(1), forged[1].0);
        send(&mut client, ToNode::Hello { client: None });
        send(&mut client, ToNode::Recover(DoubtfulWindow { id, ..DoubtfulWindow::default() }));
        cluster.advance(seconds(1));
        assert_eq!(cluster.call(1, "GET n"), "nil");
        assert_eq!(cluster.metric(1, "receipt_bytes"), 0);
    });
}

#[test]
fn slow_subscriber_is_disconnected_and_disturbs_no_other_client() {
    setup().run(|cluster| {
        let (mut slow, mut watcher) = (begin(cluster), client_at(cluster, 1));
        let mut publisher = cluster.connect(1);
        let limit = ["CONFIG", "SET", "client-output-buffer-limit", "pubsub 1mb 0 0"];
        assert_eq!(publisher.call_words(&limit.map(str::as_bytes)), "OK");
        slow.call("SUBSCRIBE news");
        assert_eq!(watcher.call("WATCH n"), "OK");
        let line = format!("PUBLISH news {}", "x".repeat(100_000));
        assert!((0..200).any(|_| publisher.call(&line) == "0"));
        while slow.reply() != "(disconnected)" {}
        assert_eq!(watcher.exec(&["INCR n"]), "[1]");
    });
}

/// Starts a client that sends `lines` again and again. With `#` as the number of the round, their
/// replies must be `expected`. Returns the number of completed rounds.
pub(super) fn count(cluster: &Cluster, lines: &str, expected: &'static str) -> Rc<Cell<u64>> {
    let (lines, rounds) = (lines.to_owned(), Rc::new(Cell::new(0)));
    let completed = rounds.clone();
    cluster.spawn(async move {
        let mut connection = Connection::open(CLIENTS, CLIENT_PORT).await.unwrap();
        // The scenario has finished when it drops its counter.
        while Rc::strong_count(&rounds) > 1 {
            let (round, mut replies) = ((rounds.get() + 1).to_string(), Vec::new());
            for line in lines.replace('#', &round).split('|') {
                connection.queue(&Vec::from_iter(line.split(' ')));
            }
            for _ in lines.split('|') {
                replies.push(connection.reply().await.map(|reply| show(&reply)));
            }
            if Rc::strong_count(&rounds) > 1 {
                let replies = Vec::from_iter(replies.into_iter().map(Result::unwrap));
                assert_eq!(replies.join(" "), expected.replace('#', &round), "{lines}");
            }
            rounds.set(rounds.get() + 1);
            tokio::time::sleep(ms(8)).await;
        }
    });
    completed
}

#[track_caller]
pub(super) fn await_rounds(cluster: &Cluster, counters: &[Rc<Cell<u64>>]) {
    let before = Vec::from_iter(counters.iter().map(|rounds| rounds.get()));
    let have_advanced = || counters.iter().zip(&before).all(|(now, before)| now.get() > before + 2);
    cluster.wait_for("all clients continue", TIMEOUT, || have_advanced().then_some(()));
}

/// `QUORATE_SEED` chooses the faults too.
#[test]
fn busy_clients_see_no_failure_of_any_node() {
    for partitions in ["partitions: 1", "partitions: 6"] {
        Setup::new().with(partitions).run(|cluster| {
            let mut rng = Rng::with_seed(
                std::env::var("QUORATE_SEED").map_or(0, |seed| seed.parse().unwrap()),
            );
            cluster.start_proxy(&[1]);
            let counters = [
                ("INCR a", "#"),
                ("INCR b|INCR c|GET b|SET d #|GET d", r##"# # "#" OK "#""##),
                ("EVAL redis.call('LPUSH','q',ARGV[1])return(1) 1 q #", "1"),
                ("BRPOP idle q 0", r##"["q" "#"]"##),
                ("MULTI|INCR e|INCR f|INCR g|EXEC", "OK QUEUED QUEUED QUEUED [# # #]"),
                ("EVAL redis.call('INCR','h')return(redis.call('INCR','i')) 1 h", "#"),
                ("RPUSH from #|LMOVE from to LEFT RIGHT|RPOP from|LPOP to", r##"1 "#" nil "#""##),
            ];
            let counters = counters.map(|(lines, expected)| count(cluster, lines, expected));
            for _ in 0..8 {
                await_rounds(cluster, &counters);
                cluster.advance(ms(rng.u64(..20)));
                let node =
                    cluster.leader_of("a", 1).filter(|_| rng.bool()).unwrap_or(rng.u16(1..=3));
                match rng.u8(..6) {
                    0 => cluster.kill(node),
                    1 => cluster.stop(node),
                    2 => cluster.pause(node),
                    3 => cluster.isolate(&[node]),
                    4 => cluster.hold_replies(node),
                    _ => cluster.hold_requests(node),
                }
                cluster.advance(ms(50));
                await_rounds(cluster, &counters);
                cluster.heal();
                cluster.resume(node);
                cluster.start_all();
                cluster.advance(seconds(1));
            }
        });
    }
}
