//! Blocking commands, through any node and across leader failures.

use crate::client::{elements, number};
use crate::connection::Connection;
use crate::plan::CLIENT_PORT;
use crate::scripted::{Client, Cluster, Setup, ms, seconds};
use std::cell::RefCell;
use std::fmt::Display;
use std::rc::Rc;

/// Sends a blocking command from a new client, and returns the client once it is blocked.
#[track_caller]
pub(super) fn block(cluster: &Cluster, id: u16, line: &str) -> Client {
    let (before, mut client) = (blocked(cluster, id), cluster.connect(id));
    client.send(line);
    assert_eq!(client.reply_within(ms(30)), None);
    assert_eq!(blocked(cluster, id), before + 1);
    client
}

/// Returns the number of blocked clients on a node.
pub(super) fn blocked(cluster: &Cluster, id: u16) -> usize {
    cluster.call(id, "CLIENT LIST").matches(" flags=b ").count()
}

/// Returns the expected reply of `BLPOP`.
fn popped(key: &str, element: impl Display) -> String {
    format!("[\"{key}\" \"{element}\"]")
}

#[test]
fn clients_are_served_in_order_across_nodes() {
    Setup::new().run(|cluster| {
        let mut pusher = cluster.connect(2);
        for key in cluster.keys_everywhere("jobs") {
            let line = format!("BLPOP {key} 0");
            let workers = [1, 2, 3, 1, 2, 3].map(|id| block(cluster, id, &line));
            for (place, mut worker) in workers.into_iter().enumerate() {
                pusher.call(&format!("RPUSH {key} {place}"));
                assert_eq!(worker.reply(), popped(&key, place));
            }
            assert_eq!(pusher.call(&format!("LLEN {key}")), "0");
        }
    });
}

#[test]
fn client_blocks_on_lists_of_several_nodes() {
    Setup::new().run(|cluster| {
        let keys = cluster.keys_everywhere("queue");
        let line = format!("BRPOP {} 0", keys.join(" "));
        for key in &keys {
            let mut worker = block(cluster, 1, &line);
            cluster.call(3, &format!("RPUSH {key} a"));
            assert_eq!(worker.reply(), popped(key, "a"));
        }
        // If several lists have elements, they are popped in key order.
        let mut client = cluster.connect(2);
        keys.iter().for_each(|key| drop(client.call(&format!("RPUSH {key} b"))));
        keys.iter().for_each(|key| assert_eq!(client.call(&line), popped(key, "b")));
    });
}

#[test]
fn timeout_returns_nil_only_for_an_empty_list() {
    Setup::new().run(|cluster| {
        let (keys, mut client) = (cluster.keys_everywhere("late"), cluster.connect(1));
        for key in &keys {
            let sent = cluster.now();
            assert_eq!(client.call(&format!("BLPOP {key} 0.1")), "nil");
            let waited = cluster.now() - sent;
            assert!((ms(100)..ms(150)).contains(&waited), "{waited:?}");
        }
        // Commands never block inside a transaction.
        assert_eq!(client.exec(&["BLPOP late 0"]), "[nil]");

        // A timeout of 1 ms passes before any leader can reply.
        for id in [1, 2, 3, 1, 2, 3] {
            for key in &keys {
                client.call(&format!("RPUSH {key} {id}"));
                assert_eq!(cluster.call(id, &format!("BLPOP {key} 0.001")), popped(key, id));
            }
        }
        client.call("SET string value");
        assert!(client.call("BLPOP string 0.001").starts_with("-WRONGTYPE"));
        assert_eq!(client.call("BLMOVE nothing other LIMIT LEFT 0"), "-ERR syntax error");
    });
}

#[test]
fn woken_pop_fails_if_an_earlier_key_has_changed_its_type() {
    Setup::new().run(|cluster| {
        let apart = [1, 2].map(|id| cluster.key_on(id, "type"));
        for [first, second] in [["{t}first".into(), "{t}second".into()], apart] {
            let (mut woken, mut timed) = (cluster.connect(3), cluster.connect(3));
            woken.send_all(&[&format!("BLPOP {first} {second} 0")]);
            timed.send_all(&[&format!("BLPOP {first} nothing 1")]);
            cluster.advance(ms(200));
            cluster.call(1, &format!("SET {first} string"));
            cluster.call(1, &format!("RPUSH {second} x"));
            assert!(woken.reply().starts_with("-WRONGTYPE"), "{first}");
            assert_eq!(timed.reply(), "nil");
            assert_eq!(cluster.call(1, &format!("LLEN {second}")), "1");
        }
    });
}

#[test]
fn competing_clients_always_pop_from_the_first_full_list() {
    Setup::new().run(|cluster| {
        let [high, low, empty] = [1, 2, 3].map(|id| cluster.key_on(id, "priority"));
        for key in [&high, &low] {
            cluster.call(1, &format!("RPUSH {key}{}", " x".repeat(100)));
        }
        let mut clients = Vec::new();
        for line in [
            format!("BLPOP {high} {low} 0"),
            format!("BLPOP {high} 0.001"),
            format!("BLPOP {empty} {high} {low} 0.001"),
        ] {
            clients.extend([1, 2, 3].map(|id| (cluster.connect(id), line.clone())));
        }
        clients.iter_mut().for_each(|(client, line)| client.send_all(&[&*line; 10]));
        for (client, line) in &mut clients {
            (0..10).for_each(|_| assert_eq!(client.reply(), popped(&high, "x"), "{line}"));
        }
    });
}

#[test]
fn pusher_does_not_overtake_a_waiting_client() {
    Setup::new().run(|cluster| {
        let [key, other] = [1, 2].map(|id| cluster.key_on(id, "fair"));
        let mut pusher = cluster.connect(1);
        for _ in 0..10 {
            pusher.call(&format!("RPUSH {other} y"));
            let mut waiter = block(cluster, 3, &format!("BLPOP {key} 0"));
            let lines = [format!("RPUSH {key} x"), format!("BLPOP {key} {other} 0")];
            assert_eq!(pusher.pipeline(&lines)[1], popped(&other, "y"));
            assert_eq!(waiter.reply(), popped(&key, "x"));
        }
    });
}

/// The waiter is first in the queue but never pops. The next client must neither return nil nor
/// move on to its second key.
#[test]
fn waiter_on_a_dead_or_paused_node_is_skipped() {
    Setup::new().run(|cluster| {
        let (high, low) = (cluster.key_on(1, "high"), cluster.key_on(2, "low"));
        let mut client = cluster.connect(2);
        client.call(&format!("RPUSH {low} y"));
        for fault in [Cluster::kill, Cluster::pause] {
            cluster.start_all();
            let _waiter = block(cluster, 3, &format!("BLPOP {high} 0"));
            fault(cluster, 3);
            client.call(&format!("RPUSH {high} x x"));
            let pushed = cluster.now();
            assert_eq!(client.call(&format!("BLPOP {high} 0.01")), popped(&high, "x"));
            assert_eq!(client.call(&format!("BLPOP {high} {low} 0.01")), popped(&high, "x"));
            assert!(cluster.now() - pushed < ms(1_100), "a notified client has 1 s to pop");
        }
    });
}

#[test]
fn order_of_waiters_survives_the_death_of_their_leader() {
    Setup::new().run(|cluster| {
        let (key, mut pusher) = (cluster.key_on(3, "jobs"), cluster.connect(1));
        let workers = [1, 2, 1].map(|id| block(cluster, id, &format!("BLPOP {key} 0")));
        cluster.kill(3);
        let killed = cluster.now();
        // A write that is sent before node 1 notices the failure has an unknown outcome.
        cluster.advance(ms(10));
        for (place, mut worker) in workers.into_iter().enumerate() {
            assert_eq!(pusher.call(&format!("RPUSH {key} {place}")), "1");
            assert_eq!(worker.reply(), popped(&key, place));
        }
        assert!(cluster.now() - killed < seconds(1));
        assert_eq!(pusher.call(&format!("LLEN {key}")), "0");
    });
}

#[test]
fn disconnected_client_pops_nothing() {
    Setup::new().run(|cluster| {
        for key in cluster.keys_everywhere("left") {
            drop(block(cluster, 1, &format!("BLPOP {key} 0")));
            cluster.advance(ms(10));
            assert_eq!(blocked(cluster, 1), 0);
            cluster.call(2, &format!("RPUSH {key} a"));
            cluster.advance(ms(300));
            assert_eq!(cluster.call(2, &format!("LLEN {key}")), "1");
        }
    });
}

#[test]
fn client_that_half_closes_is_served_until_it_has_to_wait() {
    Setup::new().run(|cluster| {
        for (from, to) in cluster.keys_everywhere("from").into_iter().zip(["a", "b", "c"]) {
            let mut client = cluster.connect(1);
            client.send_all(&[
                &format!("RPUSH {from} 1 2"),
                &format!("BLMOVE {from} {to} LEFT LEFT 0"),
                &format!("BLPOP none {from} 0"),
                &format!("BLPOP {from} 0"),
            ]);
            client.half_close();
            let popped = format!("[\"{from}\" \"2\"]");
            assert_eq!([(); 4].map(|()| client.reply()), ["2", "\"1\"", &popped, "(disconnected)"]);
        }
    });
}

#[test]
fn client_that_gives_up_during_an_outage_pops_nothing() {
    Setup::new().with("partitions: 1").run(|cluster| {
        cluster.call(1, "RPUSH jobs a");
        let leader = cluster.leader_of("jobs", 1).unwrap();
        let mut client = cluster.connect(leader % 3 + 1);
        cluster.isolate(&[leader]);
        client.send("BLPOP jobs 0");
        client.half_close();
        assert_eq!(client.reply(), "(disconnected)");
        cluster.advance(seconds(5));
        assert_eq!(cluster.call(leader % 3 + 1, "LLEN jobs"), "1");
    });
}

/// The end of the stream follows all pipelined bytes, so the node must read them to detect the
/// disconnect. The 8 MiB exceed the socket's buffer.
#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn disconnected_client_with_buffered_input_pops_nothing() {
    Setup::new().run(|cluster| {
        let mut client = block(cluster, 2, "BLPOP jobs 0");
        client.send_all(&vec![format!("ECHO {}", "x".repeat(8 << 10)); 1 << 10]);
        assert_eq!(blocked(cluster, 2), 1);
        drop(client);
        cluster
            .wait_for("the client is gone", ms(200), || (blocked(cluster, 2) == 0).then_some(()));
        assert_eq!(cluster.call(1, "RPUSH jobs one"), "1");
        assert_eq!(cluster.call(1, "LPOP jobs"), "\"one\"");
    });
}

#[test]
fn client_unblock_and_kill_end_the_wait() {
    Setup::new().run(|cluster| {
        let (mut worker, mut operator) = (cluster.connect(1), cluster.connect(1));
        let id = worker.call("CLIENT ID");
        let error = "-UNBLOCKED client unblocked via CLIENT UNBLOCK";
        for (reason, reply) in [("", "nil"), ("TIMEOUT", "nil"), ("ERROR", error)] {
            worker.send("BLPOP a b c d 0");
            assert_eq!(worker.reply_within(ms(250)), None);
            assert_eq!(operator.call(&format!("CLIENT UNBLOCK {id} {reason}")), "1");
            assert_eq!(worker.reply(), reply);
            assert_eq!(operator.call(&format!("CLIENT UNBLOCK {id}")), "0");
        }
        worker.send("BLPOP a 0");
        assert_eq!(worker.reply_within(ms(30)), None);
        assert_eq!(operator.call(&format!("CLIENT KILL ID {id}")), "1");
        assert_eq!(worker.reply(), "(disconnected)");
        assert_eq!(operator.info("blocked_clients"), "0");
    });
}

#[test]
fn blocked_command_delays_the_rest_of_its_pipeline() {
    Setup::new().run(|cluster| {
        let mut client = cluster.connect(1);
        client.send_all(&["SET x 1", "BLPOP behind 0", "GET x", "LLEN behind"]);
        assert_eq!(client.reply(), "OK");
        assert_eq!(client.reply_within(ms(300)), None);
        cluster.call(2, "RPUSH behind a");
        assert_eq!([(); 3].map(|()| client.reply()), [&popped("behind", "a"), "\"1\"", "0"]);
    });
}

#[test]
fn every_element_is_popped_once_by_many_workers() {
    const JOBS: i64 = 100;
    Setup::new().run(|cluster| {
        let (key, done) = (cluster.key_on(2, "busy"), Rc::new(RefCell::new(Vec::new())));
        for worker in 0..24 {
            let (line, done) = (format!("BLPOP {key} 1"), done.clone());
            cluster.spawn(async move {
                let mut connection = Connection::open(1 + worker % 3, CLIENT_PORT).await.unwrap();
                while let [_, job] = elements(&connection.call(&line).await.unwrap()) {
                    done.borrow_mut().push(number(job).unwrap());
                }
            });
        }
        let mut pusher = cluster.connect(1);
        (0..JOBS).for_each(|job| drop(pusher.call(&format!("RPUSH {key} {job}"))));
        cluster.step_until("all workers time out", || Rc::strong_count(&done) == 1);
        done.borrow_mut().sort_unstable();
        assert_eq!(done.take(), Vec::from_iter(0..JOBS));
    });
}

#[test]
fn waiting_for_the_last_entry_returns_only_that_entry() {
    Setup::new().run(|cluster| {
        let mut reader = block(cluster, 2, "XREAD BLOCK 0 STREAMS jobs +");
        cluster.connect(1).exec(&["XADD jobs 1-1 f v", "XADD jobs 2-2 f v"]);
        assert_eq!(reader.reply(), r#"[["jobs" [["2-2" ["f" "v"]]]]]"#);
    });
}

#[test]
fn waiting_consumer_is_visible_and_claims_an_entry_once_it_is_idle() {
    Setup::new().run(|cluster| {
        let mut client = cluster.connect(1);
        assert_eq!(client.call("XGROUP CREATE jobs g $ MKSTREAM"), "OK");
        let mut reader = block(cluster, 2, "XREAD BLOCK 0 STREAMS jobs +");
        let mut ann = block(cluster, 2, "XREADGROUP GROUP g ann BLOCK 0 STREAMS jobs >");
        // A consumer is recorded after it has waited for 100 ms.
        cluster.advance(ms(100));
        let consumers = client.call("XINFO CONSUMERS jobs g");
        assert!(consumers.contains("ann") && consumers.contains("\"inactive\" -1"), "{consumers}");
        client.call("XADD jobs 1-1 f v");
        assert!(ann.reply().contains("1-1") && reader.reply().contains("1-1"));

        // No write happens during this call, so only the passing of time can end it.
        let claimed = client.call("XREADGROUP GROUP g bob CLAIM 700 BLOCK 0 STREAMS jobs >");
        let words: Vec<&str> = claimed.trim_end_matches(']').rsplit(' ').collect();
        let (deliveries, idle_ms) = (words[0], words[1].parse::<u64>().unwrap());
        assert!(claimed.contains("1-1") && deliveries == "1", "{claimed}");
        assert!((700..800).contains(&idle_ms), "{claimed}");
        assert!(client.call("XPENDING jobs g").contains("bob"));
    });
}
