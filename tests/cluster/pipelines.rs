//! Tests that pipelined transactions run concurrently, but give the same results as sequential
//! execution.

use crate::harness::{Client, Cluster, TIMEOUT, dial, eventually, expect};
use crate::info::field;
use quorate_testkit::rng::SeededRng;
use std::io::{BufRead, BufReader, Write};
use std::sync::atomic::{AtomicBool, Ordering};

/// The number of pipelines per node. Each has `COMMANDS` commands on `KEYS` shared keys.
const ROUNDS: u64 = 25;
const COMMANDS: usize = 40;
const KEYS: u64 = 5;

/// Generates a random command or transaction. Keys are placeholders such as `@1`.
fn random_commands(rng: &mut SeededRng) -> Vec<String> {
    let n = rng.range(0..1000);
    let mut key = || format!("@{}", rng.range(0..KEYS));
    let [a, b, c] = [key(), key(), key()];
    let line = match n % 18 {
        0..3 => format!("MSET {a} {n} {b} {n}"),
        3..5 => format!("MSET {a} {n} {b} {n} {c} {n}"),
        5..7 => format!("INCR {a}"),
        7 => format!("GET {a}"),
        8 => format!("SET {a} {n}"),
        9 | 10 => format!("MGET {a} {b} {c}"),
        11 => format!("DEL {a} {b}"),
        12 => format!("MSETNX {a} {n} {b} {n}"),
        13 => format!("RENAME {a} {b}"),
        14 => format!("EXISTS {a} {b} {c}"),
        15 => format!("APPEND {a} {}", n % 10),
        16 => {
            let lines =
                ["MULTI".into(), format!("INCR {a}"), format!("MGET {b} {c}"), "EXEC".into()];
            return lines.into();
        }
        _ => {
            let lines = [
                format!("WATCH {a}"),
                format!("APPEND {b} 0"),
                "MULTI".into(),
                format!("SET {c} {n}"),
                format!("GET {a}"),
                "EXEC".into(),
            ];
            return lines.into();
        }
    };
    vec![line]
}

/// Compares each node's pipelines with the same commands sent one at a time on separate keys.
#[test]
fn pipelined_transactions_match_sequential_execution() {
    let cluster = Cluster::start();
    std::thread::scope(|scope| {
        for node in cluster.ids() {
            let cluster = &cluster;
            scope.spawn(move || {
                let mut piped = cluster.connect(node);
                let mut stepwise: Client = cluster.connect(node % 3 + 1);
                for round in 0..ROUNDS {
                    let mut rng = SeededRng::new((u64::from(node) << 32) + round);
                    let lines: Vec<String> = std::iter::repeat_with(|| random_commands(&mut rng))
                        .flatten()
                        .take(COMMANDS)
                        .collect();
                    // `take` may have truncated a transaction, so reset the connection's state for
                    // the next round.
                    let lines: Vec<String> =
                        lines.into_iter().chain(["DISCARD".into(), "UNWATCH".into()]).collect();
                    let on = |way: &str| -> Vec<String> {
                        let prefix = format!("{way}:{node}:{}:", round / 5);
                        lines.iter().map(|line| line.replace('@', &prefix)).collect()
                    };
                    let together = piped.pipeline(&on("together"));
                    let in_turn: Vec<String> =
                        on("in-turn").iter().map(|line| stepwise.call(line)).collect();
                    for (place, line) in lines.iter().enumerate() {
                        let (got, expected) = (&together[place], &in_turn[place]);
                        let before = || -> String {
                            let earlier = lines.iter().zip(together.iter().zip(&in_turn)).take(place);
                            earlier.map(|(line, (got, other))| format!("{line}: {got} / {other}\n"))
                                .collect()
                        };
                        assert!(
                            got == expected,
                            "{line} at {place} of node {node}, round {round}: {got} / {expected}, after\n{}",
                            before()
                        );
                    }
                }
            });
        }
    });
}

#[test]
fn waiting_transaction_delays_only_commands_on_its_keys() {
    let mut cluster = Cluster::start_in_memory();
    let [mine, other, fourth] = &cluster.keys_on(1, "here", 3)[..] else { panic!("three keys") };
    let there = &cluster.keys_on(2, "there", 3);
    let stopped = cluster.key_on(3, "stopped");
    let mut witness = cluster.connect(2);
    let mut stream = dial(cluster.ports(1).client);
    // Warm up all links before pausing a node.
    let warm = format!("MSET {stopped} 0 {mine} 0 {}\r\n", format_args!("{} 0", there[0]));
    stream.write_all(warm.as_bytes()).unwrap();
    expect(&mut stream, "+OK\r\n");
    cluster.pause(3);
    let lines = [
        format!("MSET {stopped} 1 {mine} 1"),
        format!("MSET {other} 1 {} 1", there[0]),
        format!("SET {} 1", there[1]),
        format!("MSET {mine} 2 {} 2", there[2]),
        format!("SET {fourth} 1"),
    ];
    stream.write_all((lines.join("\r\n") + "\r\n").as_bytes()).unwrap();
    for key in [&there[0], &there[1], fourth] {
        eventually(&format!("{key} is set"), TIMEOUT, || {
            (witness.call(&format!("GET {key}")) == "\"1\"").then_some(())
        });
    }
    assert_eq!(
        witness.call(&format!("GET {}", there[2])),
        "nil",
        "the command shares a key with the first one"
    );
    cluster.resume(3);
    let mut replies = BufReader::new(stream).lines().map(|line| line.unwrap());
    // If the pause was long, the node was declared dead and the first command failed.
    let first = replies.next().unwrap();
    assert!(first == "+OK" || first.starts_with('-'), "{first}");
    let rest: Vec<String> = replies.take(4).collect();
    assert_eq!(rest, ["+OK"; 4]);
    assert_eq!(witness.mget(&[mine, &there[2]]).unwrap(), [Some("2".into()), Some("2".into())]);
}

/// `SORT` reads keys whose names depend on the sorted elements. It must see earlier writes in the
/// same pipeline, and no later ones.
#[test]
fn a_sort_keeps_its_place_in_a_pipeline() {
    let cluster = Cluster::start_in_memory();
    let mut client = cluster.connect(1);
    client.pipeline(&["RPUSH list 1 2 3".to_owned()]);
    for round in 0..20 {
        let set = |value: String| (1..=3).map(move |n| format!("SET by:{n} {value}{n}"));
        let lines: Vec<String> = set(round.to_string())
            .chain(["SORT list GET by:*".to_owned()])
            .chain(set("later".to_owned()))
            .chain(["MULTI", "SORT list GET by:*", "EXEC"].map(str::to_owned))
            .chain(set("last".to_owned()))
            .collect();
        let replies = client.pipeline(&lines);
        assert_eq!(replies[3], format!("[\"{round}1\" \"{round}2\" \"{round}3\"]"));
        assert_eq!(replies[9], "[[\"later1\" \"later2\" \"later3\"]]");
    }
}

/// `SORT` learns the keys of its pattern from the list, and must keep the list locked until it has
/// read them. Otherwise every push would restart it.
#[test]
fn sort_with_a_pattern_is_not_restarted_by_pushes() {
    let cluster = Cluster::start_in_memory();
    let is_done = AtomicBool::new(false);
    let replies: Vec<String> = std::thread::scope(|scope| {
        for node in 1..=3 {
            let (mut client, is_done) = (cluster.connect(node), &is_done);
            scope.spawn(move || {
                for n in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                    client.pipeline(&[format!("LPUSH list {node}{n}"), "LTRIM list 0 19".into()]);
                }
            });
        }
        let mut client = cluster.connect(1);
        let replies = (0..200).flat_map(|_| client.pipeline(&["SORT list GET by:*".to_owned()]));
        let replies = replies.collect();
        is_done.store(true, Ordering::Relaxed);
        replies
    });
    assert!(replies.iter().all(|reply| reply.starts_with('[')), "{replies:?}");
    assert!(replies.iter().any(|reply| reply.contains("nil")), "{replies:?}");
    let mut client = cluster.connect(1);
    let aborts = field(&mut client, "quorate_transaction_attempts_aborted");
    let wounds = field(&mut client, "quorate_transaction_attempts_wounded");
    assert_eq!(aborts, wounds, "only wounds restart an attempt");
}
