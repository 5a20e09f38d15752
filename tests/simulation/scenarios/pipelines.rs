//! Pipelined transactions run concurrently, but give the same results as sequential execution.

use crate::connection::Connection;
use crate::plan::CLIENT_PORT;
use crate::scripted::{IN_MEMORY, Setup, ms, show};
use fastrand::Rng;
use std::cell::Cell;
use std::rc::Rc;

/// Returns a random command or transaction on five keys, which are placeholders such as `@1`.
fn random_commands(rng: &mut Rng) -> Vec<String> {
    let (n, [a, b, c]) = (rng.u32(..1000), [(); 3].map(|()| format!("@{}", rng.u32(..5))));
    let lines = match n % 18 {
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
        16 => format!("MULTI;INCR {a};MGET {b} {c};EXEC"),
        _ => format!("WATCH {a};APPEND {b} 0;MULTI;SET {c} {n};GET {a};EXEC"),
    };
    lines.split(';').map(str::to_owned).collect()
}

/// Compares pipelines on all nodes with the same commands, sent one at a time on separate keys.
#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn pipelined_transactions_match_sequential_execution() {
    Setup::new().run(|cluster| {
        let running = Rc::new(());
        for client in 0..12 {
            let running = running.clone();
            cluster.spawn(async move {
                let mut piped = Connection::open(1 + client % 3, CLIENT_PORT).await.unwrap();
                let mut stepwise = Connection::open(3 - client % 3, CLIENT_PORT).await.unwrap();
                let mut rng = Rng::with_seed(client.into());
                for _ in 0..3 {
                    let lines: Vec<_> = (0..30).flat_map(|_| random_commands(&mut rng)).collect();
                    let on = |way, line: &str| line.replace('@', &format!("{way}:{client}:"));
                    for line in &lines {
                        piped.queue(&on("piped", line).split(' ').collect::<Vec<_>>());
                    }
                    for (place, line) in lines.iter().enumerate() {
                        let reply = show(&piped.reply().await.unwrap());
                        let expected = show(&stepwise.call(&on("stepwise", line)).await.unwrap());
                        assert_eq!(reply, expected, "the last of {:?}", &lines[..=place]);
                    }
                }
                drop(running);
            });
        }
        cluster.step_until("all clients finish", || Rc::strong_count(&running) == 1);
    });
}

#[test]
fn waiting_transaction_delays_only_commands_on_its_keys() {
    Setup::new().class(IN_MEMORY).run(|cluster| {
        let (here, there) = (cluster.keys_on(1, "here", 3), cluster.keys_on(2, "there", 3));
        let (stopped, mut client) = (cluster.key_on(3, "stopped"), cluster.connect(1));
        cluster.pause(3);
        client.send_all(&[
            format!("MSET {stopped} 1 {} 1", here[0]),
            format!("MSET {} 1 {} 1", here[1], there[0]),
            format!("SET {} 1", there[1]),
            format!("MSET {} 2 {} 2", here[0], there[2]),
            format!("SET {} 1", here[2]),
        ]);
        cluster.advance(ms(300));
        let get = |key: &String| cluster.call(2, &format!("GET {key}"));
        assert_eq!([&there[0], &there[1], &here[2]].map(get), ["\"1\""; 3]);
        assert_eq!(get(&there[2]), "nil", "the command shares a key with the first one");
        cluster.resume(3);
        assert_eq!([(); 5].map(|()| client.reply()), ["OK"; 5]);
        assert_eq!([&here[0], &there[2]].map(get), ["\"2\""; 2]);
    });
}

/// `SORT` reads keys whose names depend on the sorted elements. It must see earlier writes in the
/// same pipeline, and no later ones.
#[test]
fn sort_keeps_its_place_in_a_pipeline() {
    Setup::new().class(IN_MEMORY).run(|cluster| {
        let mut client = cluster.connect(1);
        client.call("RPUSH list 1 2 3");
        for round in 0..10 {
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
    });
}

/// `SORT` learns the keys of its pattern from the list, and must keep the list locked until it has
/// read them. Otherwise every push would restart it.
#[test]
fn sort_with_a_pattern_is_not_restarted_by_pushes() {
    Setup::new().class(IN_MEMORY).run(|cluster| {
        let (mut client, is_done) = (cluster.connect(1), Rc::new(Cell::new(false)));
        client.call("LPUSH list 0");
        for id in cluster.ids() {
            let is_done = is_done.clone();
            cluster.spawn(async move {
                let mut pusher = Connection::open(id, CLIENT_PORT).await.unwrap();
                for n in (0..).take_while(|_| !is_done.get()) {
                    pusher.call(&format!("LPUSH list {id}{n}")).await.unwrap();
                    pusher.call("LTRIM list 0 19").await.unwrap();
                }
            });
        }
        (0..30).for_each(|_| assert!(client.call("SORT list GET by:*").starts_with("[nil")));
        is_done.set(true);
        let aborts = client.info("quorate_transaction_attempts_aborted");
        let wounds = client.info("quorate_transaction_attempts_wounded");
        assert_eq!(aborts, wounds, "only wounds restart an attempt");
    });
}
