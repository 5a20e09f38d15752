//! Tests that pause, isolate or kill a node under load.
//!
//! If a minority of nodes fails, no reader sees a partial `MSET` and no key stays locked. With
//! replication, no acknowledged write is lost. Without replication, a dead node's keys are lost,
//! and the other nodes keep serving their own.

use crate::harness::{
    Client, Cluster, StopOnDrop, TIMEOUT, dial, eventually, expect, partition_of,
};
use crate::load::{Load, Progress, TOLERATED_ERRORS};
use std::io::Write;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// Asserts that every key can be written through each of `nodes`. Rejected writes are retried until
/// the timeout.
pub fn assert_all_writable(cluster: &Cluster, nodes: &[u16], keys: &[String]) {
    for node in nodes {
        let mut client = cluster.connect(*node);
        for key in keys {
            eventually(&format!("{key} is writable at node {node}"), TIMEOUT, || {
                written(&mut client, key).then_some(())
            });
        }
    }
}

/// Sends a `SET` and returns whether it succeeded. Panics on any error that a node failure does not
/// explain.
fn written(client: &mut Client, key: &str) -> bool {
    let reply = client.call(&format!("SET {key} x"));
    let code = reply.trim_start_matches('-').split(' ').next().unwrap_or_default();
    assert!(reply == "OK" || TOLERATED_ERRORS.contains(&code), "SET {key}: {reply}");
    reply == "OK"
}

/// Waits until the workload has completed `writes` more writes and `checks` more checks.
pub fn wait_for_progress(progress: &Progress, writes: u64, checks: u64) {
    let before = progress.count();
    eventually("the load makes progress", TIMEOUT, || {
        let now = progress.count();
        (now.0 >= before.0 + writes && now.1 >= before.1 + checks).then_some(())
    });
}

/// The default election timeout, which these clusters use.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(600);

#[test]
fn paused_node_breaks_no_atomicity_and_blocks_no_other_keys() {
    const PAUSE: Duration = Duration::from_secs(3);
    const SERVED: usize = 100;
    let mut cluster = Cluster::start();
    let keys = cluster.keys_everywhere("paused", 2);
    let elsewhere = [cluster.key_on(1, "elsewhere"), cluster.key_on(2, "elsewhere")];
    let progress = Progress::default();
    let load = Load { progress: &progress, written: &keys, read: &keys, victim: None };
    std::thread::scope(|scope| {
        let load = load.start(scope, &cluster);
        wait_for_progress(&progress, 50, 50);

        let mut clients = [cluster.connect(1), cluster.connect(2)];
        cluster.pause(3);
        let paused = Instant::now();
        // On a busy machine, a partition may change its leader meanwhile and reject some writes.
        let mut served = 0;
        while paused.elapsed() < PAUSE || served < SERVED {
            assert!(paused.elapsed() < TIMEOUT, "{served} commands served elsewhere");
            for client in &mut clients {
                served += elsewhere.iter().filter(|key| written(client, key)).count();
            }
        }
        cluster.resume(3);

        wait_for_progress(&progress, 50, 50);
        load.finish();
    });
    assert_all_writable(&cluster, &[1, 2, 3], &keys);
}

/// A command keeps every replica of its partition busy for several election timeouts. As in Redis,
/// it only delays other clients: no leader changes, and no write has an unknown outcome.
#[test]
fn long_command_delays_writes_without_a_leader_change() {
    const MEMBERS: usize = 20_000;
    let cluster = Cluster::start();
    let keys = cluster.keys_everywhere("beside", 2);
    let mut client = cluster.connect(1);
    let members: Vec<String> = (0..MEMBERS).map(|n| format!("{n} member:{n}")).collect();
    members.chunks(5_000).for_each(|some| {
        client.call(&format!("ZADD {{Z}} {}", some.join(" ")));
    });
    let terms = || {
        let status = cluster.status(1).expect("a status");
        let replicas = status["replicas"].as_array().expect("replicas");
        replicas.iter().map(|one| one["term"].as_u64().expect("a term")).collect::<Vec<_>>()
    };
    let before = terms();
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&is_over);
        let writers: Vec<_> = [1, 2, 3]
            .map(|node| {
                let (cluster, keys, is_over) = (&cluster, &keys, &is_over);
                scope.spawn(move || {
                    let mut client = cluster.connect(node);
                    let mut longest = Duration::ZERO;
                    while !is_over.load(Ordering::Relaxed) {
                        for key in keys {
                            let begun = Instant::now();
                            assert_eq!(client.call(&format!("SET {key} {node}")), "OK");
                            longest = longest.max(begun.elapsed());
                        }
                    }
                    longest
                })
            })
            .into();
        // Double the input until the command outlasts several election timeouts on this machine.
        let mut copies = 1;
        let took = loop {
            (copies / 2..copies).for_each(|n| drop(client.call(&format!("COPY {{Z}} {{Z}}{n}"))));
            let sources: String = (0..copies).map(|n| format!(" {{Z}}{n}").repeat(12)).collect();
            let begun = Instant::now();
            let united = format!("ZUNIONSTORE {{Z}}d {}{sources}", 12 * copies);
            assert_eq!(client.call(&united), MEMBERS.to_string());
            if begun.elapsed() > 4 * ELECTION_TIMEOUT {
                break begun.elapsed();
            }
            copies *= 2;
        };
        is_over.store(true, Ordering::Relaxed);
        let longest = writers.into_iter().map(|one| one.join().expect("every write is answered"));
        assert!(longest.max() > Some(took / 4), "writes to other partitions were not delayed");
    });
    assert_eq!(terms(), before, "a leader has changed");
}

/// The link between nodes 2 and 3 is cut, while node 1 can reach both. Their in-flight transactions
/// are resolved through node 1, so no key stays locked during the cut.
#[test]
fn broken_link_leaves_no_keys_locked_for_a_third_node() {
    const WRITERS: usize = 8;
    let cluster = Cluster::start_networked();
    for (round, both_ways) in [false, true].into_iter().enumerate() {
        let pairs: Vec<[String; 2]> = (0..WRITERS)
            .map(|n| [2, 3].map(|node| cluster.key_led_by(node, &format!("{round}:{n}:"))))
            .collect();
        let (stop, written) = (AtomicBool::new(false), AtomicUsize::new(0));
        std::thread::scope(|scope| {
            let _stop = StopOnDrop(&stop);
            for (n, pair) in pairs.iter().enumerate() {
                let mut client = cluster.connect(2 + (n % 2) as u16);
                let (stop, written) = (&stop, &written);
                scope.spawn(move || {
                    while !stop.load(Ordering::Relaxed) {
                        if client.mset_all(pair, "x").is_ok() {
                            written.fetch_add(1, Ordering::Relaxed);
                        }
                    }
                });
            }
            eventually("the writers make progress", TIMEOUT, || {
                (written.load(Ordering::Relaxed) > 20 * WRITERS).then_some(())
            });
            cluster.network().cut(2, 3, true);
            cluster.network().cut(3, 2, both_ways);
            let mut third = cluster.connect(1);
            for pair in &pairs {
                eventually(&format!("{pair:?} are written at node 1"), TIMEOUT, || {
                    third.mset_all(pair, "y").ok()
                });
            }
        });
        cluster.network().heal();
        let all = pairs.concat();
        eventually("all keys are readable at node 2", TIMEOUT, || {
            cluster.connect(2).mget(&all).ok()
        });
    }
    cluster.wait_idle();
}

/// Node 1 leads one participant. The other participant gets a new leader to which node 1 has no
/// link.
#[test]
fn votes_reach_a_leader_that_was_elected_behind_a_cut() {
    for old_leader_dies in [false, true] {
        let mut cluster =
            Cluster::start_networked_of(5, "{ mode: strong, replicas: 3, durability: sync }");
        let pair = [1, 3].map(|node| cluster.key_led_by(node, "k"));
        for far in [4, 5] {
            cluster.network().cut(1, far, true);
            cluster.network().cut(far, 1, true);
            cluster.wait_log(1, &[&format!("lost node {far}")]);
        }
        if old_leader_dies {
            cluster.kill(3);
        } else {
            let transfer = format!("CLUSTER TRANSFER {} 4", partition_of(&pair[1]));
            // Send the transfer to every replica, or one of them would move leadership back to the
            // preferred node.
            for replica in [5, 4, 3] {
                cluster.connect(replica).call(&transfer);
            }
        }
        eventually("there is a new leader", TIMEOUT, || {
            cluster.current_leader(&pair[1], 2).filter(|node| *node > 3)
        });
        let mut client = cluster.connect(2);
        eventually("both keys are written", TIMEOUT, || client.mset_all(&pair, "x").ok());
        assert_eq!(client.call(&format!("GET {}", pair[1])), "\"x\"");
    }
}

/// Other nodes soon lead the dead node's partitions, and no acknowledged write is missing.
#[test]
fn a_killed_node_leaves_no_lock_and_nothing_is_missing() {
    let mut cluster = Cluster::start();
    let keys = cluster.keys_everywhere("killed", 2);
    let existing = cluster.keys_everywhere("kept", 2);
    let mut one = cluster.connect(1);
    let mut two = cluster.connect(2);
    one.mset_all(&existing, "kept").unwrap();

    let progress = Progress::default();
    let load = Load { progress: &progress, written: &keys, read: &keys, victim: Some(3) };
    std::thread::scope(|scope| {
        let load = load.start(scope, &cluster);
        wait_for_progress(&progress, 50, 50);
        for round in 0..2 {
            cluster.kill(3);
            for client in [&mut one, &mut two] {
                let values = eventually("all keys are readable without node 3", TIMEOUT, || {
                    client.mget(&existing).ok()
                });
                assert!(values.iter().all(|v| v.as_deref() == Some("kept")), "{values:?}");
            }
            assert_all_writable(&cluster, &[1, 2], &existing);
            eventually("MSET", TIMEOUT, || one.mset_all(&existing, "kept").ok());
            wait_for_progress(&progress, 50, 50);
            cluster.spawn(3);
            cluster.wait_ready(3);
            wait_for_progress(&progress, 50, 50);
            println!("round {round}: {:?} writes and checks", progress.count());
        }
        load.finish();
    });
    assert_all_writable(&cluster, &[1, 2, 3], &keys);
    for node in cluster.ids() {
        cluster.connect(node).mset_all(&keys, &format!("again {node}")).unwrap();
        let values = cluster.connect(node % 3 + 1).mget(&keys).unwrap();
        assert!(values.iter().all(|value| value.as_ref() == Some(&format!("again {node}"))));
    }
    cluster.wait_idle();
}

#[test]
fn killed_unreplicated_node_leaves_no_lock_and_restarts_empty() {
    let mut cluster = Cluster::start_in_memory();
    let keys = cluster.keys_everywhere("killed", 2);
    let survivors: Vec<String> =
        [cluster.keys_on(1, "killed", 2), cluster.keys_on(2, "killed", 2)].concat();
    let lost = cluster.key_on(3, "lost");
    let existing = [cluster.key_on(1, "kept"), cluster.key_on(2, "kept")];
    let mut one = cluster.connect(1);
    let mut two = cluster.connect(2);
    assert_eq!(one.call(&format!("SET {lost} x")), "OK");
    one.mset_all(&existing, "kept").unwrap();

    let progress = Progress::default();
    let load = Load { progress: &progress, written: &keys, read: &survivors, victim: Some(3) };
    std::thread::scope(|scope| {
        let load = load.start(scope, &cluster);
        wait_for_progress(&progress, 50, 50);

        cluster.kill(3);
        for client in [&mut one, &mut two] {
            eventually("the dead node's keys are refused", TIMEOUT, || {
                client.call(&format!("GET {lost}")).starts_with("-CLUSTERDOWN").then_some(())
            });
            let reply = client.call(&format!("SET {lost} y"));
            assert!(reply.starts_with("-CLUSTERDOWN"), "{reply}");
            let reply = client.call(&format!("MSET {lost} y {} y", existing[0]));
            assert!(reply.starts_with("-CLUSTERDOWN"), "{reply}");
            // The rejected `MSET` had no effect.
            let values = client.mget(&existing).unwrap();
            assert!(values.iter().all(|value| value.as_deref() == Some("kept")), "{values:?}");
        }
        // Readers are not blocked by the dead node's locks or prepared transactions.
        wait_for_progress(&progress, 0, 50);
        load.finish();
    });
    assert_all_writable(&cluster, &[1, 2], &survivors);
    one.mset_all(&survivors, "without 3").unwrap();
    let values = two.mget(&survivors).unwrap();
    assert!(values.iter().all(|value| value.as_deref() == Some("without 3")), "{values:?}");

    let started = Instant::now();
    cluster.spawn(3);
    cluster.wait_ready(3);
    let took = started.elapsed();
    assert!(took < Duration::from_secs(3), "admitted after {took:?}");
    for client in [&mut one, &mut two, &mut cluster.connect(3)] {
        eventually("the restarted node 3 is reachable", TIMEOUT, || {
            (client.call(&format!("GET {lost}")) == "nil").then_some(())
        });
        let values = client.mget(&existing).unwrap();
        assert!(values.iter().all(|value| value.as_deref() == Some("kept")), "{values:?}");
    }
    assert_all_writable(&cluster, &[1, 2, 3], &keys);
    for node in cluster.ids() {
        cluster.connect(node).mset_all(&keys, &format!("again {node}")).unwrap();
        let values = cluster.connect(node % 3 + 1).mget(&keys).unwrap();
        assert!(values.iter().all(|value| value.as_ref() == Some(&format!("again {node}"))));
    }
}

/// The workload makes progress while the node is down and after it restarts.
#[test]
fn workload_continues_across_restarts() {
    let mut cluster = Cluster::start();
    let keys = cluster.keys_everywhere("restart", 2);
    let progress = Progress::default();
    let load = Load { progress: &progress, written: &keys, read: &keys, victim: Some(2) };
    std::thread::scope(|scope| {
        let load = load.start(scope, &cluster);
        for _ in 0..3 {
            wait_for_progress(&progress, 30, 30);
            cluster.kill(2);
            wait_for_progress(&progress, 30, 30);
            cluster.spawn(2);
            cluster.wait_ready(2);
        }
        wait_for_progress(&progress, 30, 30);
        load.finish();
    });
    assert_all_writable(&cluster, &[1, 2, 3], &keys);
    cluster.connect(2).mset_all(&keys, "the end").unwrap();
    let values = cluster.connect(1).mget(&keys).unwrap();
    assert!(values.iter().all(|value| value.as_deref() == Some("the end")), "{values:?}");
}

/// The pause is shorter than every timeout, so commands are delayed but not rejected.
#[test]
fn a_short_pause_is_only_a_delay() {
    let mut cluster = Cluster::start();
    let [a, b, c] = [1, 2, 3].map(|id| cluster.key_on(id, "delay"));
    let mut stream = dial(cluster.ports(1).client);
    for _ in 0..5 {
        cluster.pause(2);
        write!(stream, "MSET {a} 1 {b} 1 {c} 1\r\nINCR {b}\r\nGET {c}\r\n").unwrap();
        cluster.resume(2);
        expect(&mut stream, "+OK\r\n:2\r\n$1\r\n1\r\n");
    }
}

/// A paused coordinator's locks on healthy leaders are released as soon as the other nodes suspect
/// it, long before its links time out.
#[test]
fn locks_of_a_paused_coordinator_are_released_early() {
    const ROUNDS: usize = 4;
    const CLIENTS: usize = 8;
    let mut cluster = Cluster::start();
    let mut sooner = 0;
    for round in 0..ROUNDS {
        // The coordinator leads partitions too, but none of these keys.
        let keys = [1, 2].map(|id| cluster.key_led_by(id, &format!("frozen{round}")));
        let coordinators: Vec<Client> = (0..CLIENTS).map(|_| cluster.connect(3)).collect();
        let lost = |cluster: &Cluster| -> usize {
            [1, 2].iter().map(|id| cluster.log(*id).matches("lost node 3").count()).sum()
        };
        let before = lost(&cluster);
        let (stop, done) = (AtomicBool::new(false), AtomicUsize::new(0));
        std::thread::scope(|scope| {
            let at_end = StopOnDrop(&stop);
            for mut client in coordinators {
                let (keys, stop, done) = (&keys, &stop, &done);
                scope.spawn(move || {
                    while !stop.load(Ordering::Relaxed) && client.mset_all(keys, "x").is_ok() {
                        done.fetch_add(1, Ordering::Relaxed);
                    }
                });
            }
            eventually("MSETs are under way", TIMEOUT, || {
                (done.load(Ordering::Relaxed) > 20 * CLIENTS).then_some(())
            });
            cluster.pause(3);
            assert_all_writable(&cluster, &[1, 2], &keys);
            sooner += usize::from(lost(&cluster) == before);
            drop(at_end);
            cluster.resume(3);
        });
        cluster.wait_ready(3);
    }
    assert!(sooner > 0, "in {ROUNDS} rounds, keys were unlocked only after the link timed out");
}
