//! Tests of blocking commands against real processes, through any node and across leader failures.

use crate::harness::{Cluster, TIMEOUT, dial, eventually};
use crate::scripts::hold;
use redis::Value;
use std::fmt::Display;
use std::io::Write;
use std::sync::mpsc::{Receiver, channel};
use std::thread::spawn;
use std::time::{Duration, Instant};

/// A delay long enough for an incorrect effect to appear.
const GRACE_PERIOD: Duration = Duration::from_millis(300);

/// Sends a blocking command from a new client and waits until the client is blocked. Returns a
/// receiver for the reply.
fn start_blocked(cluster: &Cluster, node: u16, line: &str) -> Receiver<String> {
    let mut client = cluster.connect(node);
    let line = line.to_owned();
    let (sender, reply) = channel();
    let before = blocked(cluster, node);
    spawn(move || sender.send(client.call(&line)));
    eventually("the client is blocked", TIMEOUT, || {
        (blocked(cluster, node) > before).then_some(())
    });
    reply
}

/// Returns the number of blocked clients on a node.
fn blocked(cluster: &Cluster, node: u16) -> usize {
    cluster.connect(node).call("CLIENT LIST").matches(" flags=b ").count()
}

/// Returns the expected text of a `BLPOP` reply.
fn popped(key: &str, element: impl Display) -> String {
    format!("[\"{key}\" \"{element}\"]")
}

fn recv_reply(reply: &Receiver<String>) -> String {
    reply.recv_timeout(TIMEOUT).expect("a reply")
}

#[test]
fn blocked_clients_are_served_in_order_across_nodes() {
    let cluster = Cluster::start();
    for key in cluster.keys_everywhere("jobs", 1) {
        let workers: Vec<_> = (0..9)
            .map(|at| start_blocked(&cluster, at % 3 + 1, &format!("BLPOP {key} 0")))
            .collect();
        let mut pusher = cluster.connect(2);
        for (at, worker) in workers.iter().enumerate() {
            pusher.call(&format!("RPUSH {key} {at}"));
            assert_eq!(recv_reply(worker), popped(&key, at));
        }
        assert_eq!(pusher.call(&format!("LLEN {key}")), "0");
    }
}

#[test]
fn client_blocks_on_lists_of_several_nodes() {
    let cluster = Cluster::start();
    let keys = cluster.keys_everywhere("queue", 1);
    let line = format!("BRPOP {} 0", keys.join(" "));
    for key in &keys {
        let worker = start_blocked(&cluster, 1, &line);
        cluster.connect(3).call(&format!("RPUSH {key} a"));
        assert_eq!(recv_reply(&worker), popped(key, "a"));
    }
    // If several lists have elements, they are popped in key order.
    let mut client = cluster.connect(2);
    keys.iter().for_each(|key| drop(client.call(&format!("RPUSH {key} b"))));
    for key in &keys {
        assert_eq!(client.call(&line), popped(key, "b"));
    }
}

#[test]
fn blocked_client_times_out() {
    let cluster = Cluster::start();
    let mut client = cluster.connect(1);
    for key in cluster.keys_everywhere("late", 1) {
        let begun = Instant::now();
        assert_eq!(client.call(&format!("BLPOP {key} 0.1")), "nil");
        assert!(begun.elapsed() >= Duration::from_millis(100));
    }
    // Commands never block inside a transaction.
    client.call("MULTI");
    client.call("BLPOP late 0");
    assert_eq!(client.call("EXEC"), "[nil]");
}

/// The 1 ms timeout expires before any leader can reply, but an available element must still be
/// returned.
#[test]
fn tiny_timeout_still_returns_an_available_element() {
    let cluster = Cluster::start();
    let mut pusher = cluster.connect(1);
    for round in 0..20 {
        for (key, node) in cluster.keys_everywhere("short", 1).iter().zip([1, 2, 3].iter().cycle())
        {
            pusher.call(&format!("RPUSH {key} {round}"));
            let line = format!("BLPOP {key} 0.001");
            assert_eq!(cluster.connect(*node).call(&line), popped(key, round));
        }
    }
    pusher.call("SET string value");
    assert!(pusher.call("BLPOP string 0.001").contains("WRONGTYPE"));
    assert!(pusher.call("BLMOVE nothing other LIMIT LEFT 0").contains("syntax error"));
}

#[test]
fn competing_clients_always_pop_from_the_first_full_list() {
    let cluster = Cluster::start();
    let keys = cluster.keys_everywhere("priority", 1);
    let (high, low) = (&keys[0], &keys[1]);
    for key in [high, low] {
        cluster.connect(1).call(&format!("RPUSH {key}{}", " x".repeat(1_000)));
    }
    let lines = [
        format!("BLPOP {high} {low} 0"),
        format!("BLPOP {high} 0.001"),
        format!("BLPOP {} {high} {low} 0.001", keys[2]),
    ];
    std::thread::scope(|scope| {
        for node in cluster.ids() {
            for line in &lines {
                let mut client = cluster.connect(node);
                scope.spawn(move || {
                    (0..20)
                        .for_each(|_| assert_eq!(client.call(line), popped(high, "x"), "{line}"));
                });
            }
        }
    });
}

#[test]
fn a_pusher_does_not_overtake_a_waiting_client() {
    let cluster = Cluster::start();
    let keys = cluster.keys_everywhere("fair", 1);
    let (key, other) = (&keys[0], &keys[1]);
    let mut pusher = cluster.connect(1);
    for _ in 0..10 {
        pusher.call(&format!("RPUSH {other} y"));
        let waiter = start_blocked(&cluster, 3, &format!("BLPOP {key} 0"));
        let replies =
            pusher.pipeline(&[format!("RPUSH {key} x"), format!("BLPOP {key} {other} 0")]);
        assert_eq!(replies[1], popped(other, "y"));
        assert_eq!(recv_reply(&waiter), popped(key, "x"));
    }
}

#[test]
fn a_waiter_on_a_paused_or_dead_node_causes_no_wrong_reply() {
    let mut cluster = Cluster::start();
    let (high, low) = (cluster.key_on(1, "high"), cluster.key_on(2, "low"));
    let mut client = cluster.connect(2);
    client.call(&format!("RPUSH {low} y"));
    for fault in [Cluster::kill, Cluster::pause] {
        cluster.start_all();
        let _waiter = start_blocked(&cluster, 3, &format!("BLPOP {high} 0"));
        fault(&mut cluster, 3);
        client.call(&format!("RPUSH {high} x x"));
        assert_eq!(client.call(&format!("BLPOP {high} 0.01")), popped(&high, "x"));
        assert_eq!(client.call(&format!("BLPOP {high} {low} 0.01")), popped(&high, "x"));
    }
}

#[test]
fn a_leader_is_killed_while_clients_wait() {
    let mut cluster = Cluster::start();
    let key = cluster.key_on(3, "jobs");
    let workers = [1, 2, 1].map(|node| start_blocked(&cluster, node, &format!("BLPOP {key} 0")));
    cluster.kill(3);
    let mut pusher = cluster.connect(1);
    eventually("another leader", TIMEOUT, || {
        (pusher.call(&format!("RPUSH {key} 0")) == "1").then_some(())
    });
    for (element, worker) in workers.iter().enumerate() {
        if element > 0 {
            pusher.call(&format!("RPUSH {key} {element}"));
        }
        assert_eq!(recv_reply(worker), popped(&key, element), "the old order");
    }
    assert_eq!(pusher.call(&format!("LLEN {key}")), "0");
}

#[test]
fn disconnected_client_pops_nothing() {
    let cluster = Cluster::start();
    for key in cluster.keys_everywhere("left", 1) {
        let mut stream = crate::harness::dial(cluster.ports(1).client);
        let (length, before) = (key.len(), blocked(&cluster, 1));
        let request = format!("*3\r\n$5\r\nBLPOP\r\n${length}\r\n{key}\r\n$1\r\n0\r\n");
        std::io::Write::write_all(&mut stream, request.as_bytes()).unwrap();
        eventually("the client is blocked", TIMEOUT, || {
            (blocked(&cluster, 1) > before).then_some(())
        });
        drop(stream);
        eventually("the blocked client is removed", TIMEOUT, || {
            (blocked(&cluster, 1) == before).then_some(())
        });
        let mut client = cluster.connect(2);
        client.call(&format!("RPUSH {key} a"));
        std::thread::sleep(GRACE_PERIOD);
        assert_eq!(client.call(&format!("LLEN {key}")), "1");
    }
}

#[test]
fn client_unblock_and_kill_end_the_wait() {
    let cluster = Cluster::start();
    let mut admin = cluster.connect(1);
    let id = |line: &str| {
        let of = line
            .split("\\n")
            .find(|line| line.contains(" flags=b "))
            .expect("the client is blocked");
        of.trim_start_matches(['"', 'i', 'd', '='])
            .split(' ')
            .next()
            .expect("the client ID")
            .to_owned()
    };
    for (reason, answer) in [
        ("", "nil"),
        (" TIMEOUT", "nil"),
        (" ERROR", "-UNBLOCKED client unblocked via CLIENT UNBLOCK"),
    ] {
        let worker = start_blocked(&cluster, 1, "BLPOP a b c d 0");
        let id = id(&admin.call("CLIENT LIST"));
        assert_eq!(admin.call(&format!("CLIENT UNBLOCK {id}{reason}")), "1");
        assert_eq!(recv_reply(&worker), answer);
        assert_eq!(admin.call(&format!("CLIENT UNBLOCK {id}")), "0");
    }
    let worker = start_blocked(&cluster, 1, "BLPOP a 0");
    let id = id(&admin.call("CLIENT LIST"));
    assert_eq!(admin.call(&format!("CLIENT KILL ID {id}")), "1");
    assert!(recv_reply(&worker).starts_with('('), "the client's connection is closed");
    assert!(admin.call("INFO clients").contains("blocked_clients:0"));
}

#[test]
fn blocked_command_delays_the_rest_of_its_pipeline() {
    let cluster = Cluster::start();
    let mut client = cluster.connect(1);
    let mut pusher = cluster.connect(2);
    let pushing = spawn(move || {
        std::thread::sleep(GRACE_PERIOD);
        pusher.call("RPUSH behind a")
    });
    let lines = ["SET x 1", "BLPOP behind 0", "GET x", "LLEN behind"].map(str::to_owned);
    assert_eq!(
        client.pipeline(&lines),
        ["OK".into(), popped("behind", "a"), "\"1\"".into(), "0".into()]
    );
    pushing.join().unwrap();
}

#[test]
fn every_element_is_popped_once_by_many_workers() {
    const JOBS: usize = 600;
    let cluster = Cluster::start();
    let key = cluster.key_on(2, "busy");
    let (sender, jobs) = channel();
    let workers: Vec<_> = (0..24)
        .map(|at| {
            let (mut client, sender, key) =
                (cluster.connect(at % 3 + 1), sender.clone(), key.clone());
            spawn(move || {
                while let Ok(Value::Array(popped)) = client.query(&["BLPOP", &key, "1"]) {
                    let job: String = redis::from_redis_value(popped[1].clone()).unwrap();
                    sender.send(job.parse::<usize>().unwrap()).unwrap();
                }
            })
        })
        .collect();
    let mut pusher = cluster.connect(1);
    for job in 0..JOBS {
        pusher.call(&format!("RPUSH {key} {job}"));
    }
    let mut done: Vec<usize> =
        (0..JOBS).map(|_| jobs.recv_timeout(TIMEOUT).expect("a job")).collect();
    done.sort_unstable();
    assert!(done.iter().copied().eq(0..JOBS));
    workers.into_iter().for_each(|worker| worker.join().unwrap());
    assert!(jobs.try_recv().is_err());
}

/// The end of the stream comes after all pipelined bytes, so the node must read them to detect the
/// disconnect.
#[test]
fn disconnected_client_with_buffered_input_pops_nothing() {
    let cluster = Cluster::start();
    let mut client = dial(cluster.ports(2).client);
    client.write_all(b"BLPOP jobs 0\r\n").expect("written");
    client.write_all(&b"PING\r\n".repeat(5 << 20)).expect("written");
    eventually("the client is blocked", TIMEOUT, || (blocked(&cluster, 2) == 1).then_some(()));
    drop(client);
    eventually("the blocked client is removed", TIMEOUT, || {
        (blocked(&cluster, 2) == 0).then_some(())
    });
    let mut pusher = cluster.connect(1);
    assert_eq!(pusher.call("RPUSH jobs one"), "1");
    assert_eq!(pusher.call("LPOP jobs"), "\"one\"");
}

#[test]
fn no_op_xack_does_not_trigger_watch() {
    let cluster = Cluster::start();
    let (mut one, mut other) = (cluster.connect(1), cluster.connect(2));
    one.call("XGROUP CREATE log readers $ MKSTREAM");
    assert_eq!(one.call("WATCH log"), "OK");
    assert_eq!(other.call("XACK log readers 1-1"), "0");
    assert_eq!(one.call("MULTI"), "OK");
    assert_eq!(one.call("SET done 1"), "QUEUED");
    assert_eq!(one.call("EXEC"), "[OK]");
}

#[test]
fn clients_stuck_on_an_earlier_key_neither_fail_nor_hold_up_a_later_key() {
    let cluster = Cluster::start_with("limits: { script_time: 600s }\n");
    cluster.connect(1).call("CONFIG SET lua-time-limit 50");
    let (high, low) = (cluster.key_on(1, "high"), cluster.key_on(2, "low"));
    let line = format!("BLPOP {high} {low} 0");
    let stuck: Vec<_> = (0..30).map(|_| start_blocked(&cluster, 3, &line)).collect();
    let free = start_blocked(&cluster, 3, &format!("BLPOP {low} 0"));
    let _holder = hold(&cluster, 1, &high);
    let mut client = cluster.connect(1);
    client.call(&format!("RPUSH {low} 1 2"));
    // If the stuck clients took their turns one at a time, this would time out.
    assert_eq!(recv_reply(&free), popped(&low, 1));
    assert_eq!(client.call("FUNCTION KILL"), "OK");
    let reply = eventually("a stuck client is served", TIMEOUT, || {
        stuck.iter().find_map(|one| one.try_recv().ok())
    });
    assert_eq!(reply, popped(&low, 2));
    assert!(stuck.iter().all(|one| one.try_recv().is_err()));
}

#[test]
fn waiting_for_the_last_entry_returns_only_that_entry() {
    let cluster = Cluster::start();
    let mut client = cluster.connect(1);
    let last = start_blocked(&cluster, 2, "XREAD BLOCK 0 STREAMS jobs +");
    for command in ["MULTI", "XADD jobs 1-1 f v", "XADD jobs 2-2 f v", "EXEC"] {
        client.call(command);
    }
    let reply = recv_reply(&last);
    assert!(reply.contains("2-2") && !reply.contains("1-1"), "{reply}");
}

#[test]
fn waiting_consumer_is_visible_and_claims_an_entry_once_it_is_idle() {
    let cluster = Cluster::start();
    let mut client = cluster.connect(1);
    assert_eq!(client.call("XGROUP CREATE jobs g $ MKSTREAM"), "OK");
    let last = start_blocked(&cluster, 2, "XREAD BLOCK 0 STREAMS jobs +");
    let first = start_blocked(&cluster, 2, "XREADGROUP GROUP g ann BLOCK 0 STREAMS jobs >");
    let consumers = eventually("the consumer has checked in", TIMEOUT, || {
        Some(client.call("XINFO CONSUMERS jobs g")).filter(|reply| reply.contains("ann"))
    });
    assert!(consumers.contains("\"inactive\" -1"), "{consumers}");
    client.call("XADD jobs 1-1 f v");
    assert!(recv_reply(&first).contains("1-1") && recv_reply(&last).contains("1-1"));

    // No write happens during this call, so only the passing of time can end it.
    let claimed = client.call("XREADGROUP GROUP g bob CLAIM 700 BLOCK 0 STREAMS jobs >");
    let words: Vec<&str> = claimed.trim_end_matches(']').rsplit(' ').collect();
    assert!(claimed.contains("1-1") && words[0] == "1", "{claimed}");
    assert!(words[1].parse::<u64>().unwrap() >= 700, "{claimed}");
    assert!(client.call("XPENDING jobs g").contains("bob"));
}

#[test]
fn group_readers_stuck_on_one_stream_do_not_hold_up_another() {
    let cluster = Cluster::start_with("limits: { script_time: 600s }\n");
    cluster.connect(1).call("CONFIG SET lua-time-limit 50");
    let (locked, live) = (cluster.key_on(1, "locked"), cluster.key_on(2, "live"));
    let mut client = cluster.connect(1);
    for stream in [&locked, &live] {
        assert_eq!(client.call(&format!("XGROUP CREATE {stream} g $ MKSTREAM")), "OK");
    }
    let read = "XREADGROUP GROUP g c COUNT 1 BLOCK 0 STREAMS";
    let line = format!("{read} {locked} {live} > >");
    let stuck: Vec<_> = (0..40).map(|_| start_blocked(&cluster, 3, &line)).collect();
    let free = start_blocked(&cluster, 3, &format!("{read} {live} >"));
    let _holder = hold(&cluster, 1, &locked);
    client.call(&format!("XADD {live} 1-1 f v"));
    assert!(recv_reply(&free).contains("1-1"));
    assert_eq!(client.call("FUNCTION KILL"), "OK");
    client.call(&format!("XADD {live} 2-1 f v"));
    let reply = eventually("a stuck client is served", TIMEOUT, || {
        stuck.iter().find_map(|one| one.try_recv().ok())
    });
    assert!(reply.contains("2-1"), "{reply}");
}

#[test]
fn moves_to_an_unavailable_key_neither_fail_nor_hold_up_their_source() {
    let cluster = Cluster::start_with("limits: { script_time: 600s }\n");
    cluster.connect(1).call("CONFIG SET lua-time-limit 50");
    let (source, destination) = (cluster.key_on(2, "source"), cluster.key_on(1, "destination"));
    let line = format!("BLMOVE {source} {destination} LEFT LEFT 0");
    let stuck: Vec<_> = (0..60).map(|_| start_blocked(&cluster, 3, &line)).collect();
    let free = start_blocked(&cluster, 3, &format!("BLPOP {source} 0"));
    let _holder = hold(&cluster, 1, &destination);
    let mut client = cluster.connect(1);
    client.call(&format!("RPUSH {source} 1 2"));
    assert_eq!(recv_reply(&free), popped(&source, 1));
    assert_eq!(client.call("FUNCTION KILL"), "OK");
    let reply = eventually("a move completes", TIMEOUT, || {
        stuck.iter().find_map(|one| one.try_recv().ok())
    });
    assert_eq!(reply, "\"2\"");
    assert_eq!(client.call(&format!("LRANGE {destination} 0 -1")), "[\"2\"]");
}

#[test]
fn a_client_that_leaves_while_an_earlier_key_is_locked_pops_nothing() {
    leave_while_earlier_key_is_locked(0, GRACE_PERIOD);
}

#[test]
fn a_client_that_leaves_after_its_timeout_pops_nothing() {
    // The client leaves when its command has begun to skip the queues.
    leave_while_earlier_key_is_locked(2, std::time::Duration::from_millis(4_500));
}

#[test]
fn a_client_that_is_killed_while_an_earlier_key_is_locked_pops_nothing() {
    let cluster = Cluster::start_with("limits: { script_time: 600s, lock_wait: 60s }\n");
    cluster.connect(1).call("CONFIG SET lua-time-limit 600000");
    let (high, low) = (cluster.key_on(1, "high"), cluster.key_on(2, "low"));
    let _victim = start_blocked(&cluster, 3, &format!("BLPOP {high} {low} 0"));
    let _holder = hold(&cluster, 1, &high);
    let mut client = cluster.connect(3);
    client.call(&format!("RPUSH {low} job"));
    std::thread::sleep(GRACE_PERIOD);
    client.call("CLIENT KILL TYPE normal SKIPME yes");
    eventually("the client is gone", TIMEOUT, || (blocked(&cluster, 3) == 0).then_some(()));
    assert_eq!(client.call("FUNCTION KILL"), "OK");
    assert_eq!(client.call(&format!("LLEN {low}")), "1");
}

fn leave_while_earlier_key_is_locked(timeout_s: u64, delay: std::time::Duration) {
    let cluster = Cluster::start_with("limits: { script_time: 600s, lock_wait: 60s }\n");
    cluster.connect(1).call("CONFIG SET lua-time-limit 0");
    let (high, low) = (cluster.key_on(1, "high"), cluster.key_on(2, "low"));
    let mut leaver = dial(cluster.ports(3).client);
    leaver.write_all(format!("BLPOP {high} {low} {timeout_s}\r\n").as_bytes()).unwrap();
    eventually("the client is blocked", TIMEOUT, || (blocked(&cluster, 3) == 1).then_some(()));
    let _holder = hold(&cluster, 1, &high);
    let mut client = cluster.connect(1);
    client.call(&format!("RPUSH {low} job"));
    std::thread::sleep(delay);
    drop(leaver);
    eventually("the client has disconnected", TIMEOUT, || {
        (blocked(&cluster, 3) == 0).then_some(())
    });
    assert_eq!(client.call("FUNCTION KILL"), "OK");
    assert_eq!(client.call(&format!("LLEN {low}")), "1");
}
