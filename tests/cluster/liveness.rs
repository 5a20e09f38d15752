//! Tests that a busy node keeps its leaderships, regardless of the code it is running, and that a
//! hung node loses them.

use crate::harness::{Cluster, StopOnDrop, TIMEOUT, dial, eventually, expect, http};
use std::io::Write;
use std::net::TcpStream;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

/// The default election timeout, which these clusters use.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(600);

/// Starts three nodes with `liveness.c` preloaded.
fn start() -> Cluster {
    let mut cluster = Cluster::new(3);
    let source = cluster.write("liveness.c", include_str!("liveness.c"));
    let library = source.with_extension("so");
    let mut compiler = Command::new("cc");
    let built = compiler.args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status();
    assert!(built.expect("a C compiler").success());
    for id in cluster.ids() {
        cluster.spawn_customised(id, |command| {
            command.env("LD_PRELOAD", &library);
        });
    }
    cluster.start_all();
    cluster
}

/// Returns one connection to each of a node's two worker threads.
fn connect_to_each_worker(cluster: &Cluster, id: u16) -> [TcpStream; 2] {
    [(); 2].map(|()| {
        let mut stream = dial(cluster.ports(id).client);
        stream.write_all(b"PING\r\n").unwrap();
        expect(&mut stream, "+PONG\r\n");
        stream
    })
}

/// Writes to every partition, and then returns the partitions' terms.
fn terms(cluster: &Cluster) -> Vec<u64> {
    let keys = cluster.keys_everywhere("term", 20);
    eventually("all partitions accept writes", TIMEOUT, || {
        cluster.connect(1).mset_all(&keys, "x").ok()
    });
    let status = cluster.status(1).expect("a status");
    let replicas = status["replicas"].as_array().expect("replicas");
    replicas.iter().map(|one| one["term"].as_u64().expect("a term")).collect()
}

#[test]
fn a_long_computation_on_any_worker_deposes_no_leader() {
    let cluster = start();
    let before = terms(&cluster);
    for mut stream in connect_to_each_worker(&cluster, 2) {
        stream.write_all(b"ECHO spin\r\n").unwrap();
        expect(&mut stream, "$4\r\nspin\r\n");
    }
    assert_eq!(terms(&cluster), before);
}

#[test]
fn computing_node_stays_ready_until_it_loses_its_quorum() {
    let mut cluster = start();
    let port = cluster.ports(2).http;
    let is_ready = || http(port, "/readyz").expect("a reply").0 == 200;
    eventually("node 2 is ready", TIMEOUT, || is_ready().then_some(()));
    let [mut stream, _] = connect_to_each_worker(&cluster, 2);
    stream.write_all(b"ECHO loop\r\n").unwrap();
    // The worker never reports again, so all but the first few replies come from the last sample.
    assert!((0..100).all(|_| is_ready()));
    [1, 3].into_iter().for_each(|id| cluster.kill(id));
    eventually("node 2 reports its lost quorum", TIMEOUT, || (!is_ready()).then_some(()));
}

/// Sends `command` for keys led by node 2 through node 1, while both workers of node `busy` run the
/// computation named `echo` back to back.
fn forward_while_busy(busy: u16, echo: &str, command: impl Fn(&str) -> String, expected: &str) {
    let cluster = start();
    let keys = cluster.keys_on(2, "forwarded", 2);
    let mut client = cluster.connect(1);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        let (spun, spinning) = channel();
        for mut stream in connect_to_each_worker(&cluster, busy) {
            let (stop, spun) = (&stop, spun.clone());
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    stream.write_all(format!("ECHO {echo}\r\n").as_bytes()).unwrap();
                    expect(&mut stream, &format!("$4\r\n{echo}\r\n"));
                    let _ = spun.send(());
                }
            });
        }
        assert_eq!(spinning.iter().take(2).count(), 2);
        keys.iter().for_each(|key| assert_eq!(client.call(&command(key)), expected));
    });
}

#[test]
fn forwarded_commands_run_between_long_computations_of_the_leader() {
    forward_while_busy(2, "spin", |key| format!("GET {key}"), "nil");
}

#[test]
fn forwarded_commands_run_between_long_computations_of_the_sender() {
    forward_while_busy(1, "turn", |key| format!("SET {key} x"), "OK");
}

#[test]
fn a_large_value_on_slow_disks_deposes_no_leader() {
    let cluster = start();
    let before = terms(&cluster);
    let (key, value) = (cluster.key_led_by(2, "large"), "v".repeat(24 << 20));
    assert_eq!(cluster.connect(1).call(&format!("SET {key} {value}")), "OK");
    assert_eq!(terms(&cluster), before);
}

#[test]
fn a_node_whose_workers_hang_is_replaced() {
    let cluster = start();
    let key = cluster.key_led_by(2, "hung");
    let mut streams = connect_to_each_worker(&cluster, 2);
    streams.iter_mut().for_each(|stream| stream.write_all(b"ECHO hang\r\n").unwrap());
    cluster.wait_log(1, &["node 2 is not responding"]);
    let mut client = cluster.connect(1);
    eventually("another node accepts the write", TIMEOUT, || {
        (client.call(&format!("SET {key} x")) == "OK").then_some(())
    });
}

#[test]
fn a_node_exits_when_one_worker_stays_blocked() {
    let mut cluster = start();
    let [_, mut stream] = connect_to_each_worker(&cluster, 2);
    stream.write_all(b"ECHO hang\r\n").unwrap();
    let status = eventually("node 2 exits", 2 * TIMEOUT, || cluster.process(2).exit_status());
    assert!(!status.success());
    cluster.wait_log(2, &["worker thread", "has been blocked"]);
}

#[test]
fn sigterm_stops_a_node_that_runs_an_endless_command() {
    let mut cluster = start();
    let [mut stream, _] = connect_to_each_worker(&cluster, 2);
    stream.write_all(b"ECHO loop\r\n").unwrap();
    cluster.wait_log(2, &["it is running a long command"]);
    cluster.process(2).signal("TERM");
    eventually("node 2 exits", 3 * TIMEOUT, || cluster.process(2).exit_status());
    cluster.wait_log(2, &["has delayed the shutdown"]);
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

#[test]
fn background_threads_stop_when_the_test_panics() {
    let stop = AtomicBool::new(false);
    let outcome = std::panic::catch_unwind(|| {
        std::thread::scope(|scope| {
            let _at_end = StopOnDrop(&stop);
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    std::thread::yield_now();
                }
            });
            panic!("the planned outcome");
        })
    });
    assert!(outcome.is_err());
}
