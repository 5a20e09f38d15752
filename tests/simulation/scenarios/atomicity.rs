//! Commands on keys of several nodes are atomic, and take effect in the order of their connection.

use crate::connection::Connection;
use crate::plan::CLIENT_PORT;
use crate::scripted::{Setup, mget, mset, show};
use futures::future::join_all;
use quorate_transport::socket::blocking::block_on;

/// Runs one client for each pair of a node and commands, all at once. A client waits for each reply
/// before it sends its next command. Returns each client's replies.
fn race(clients: impl IntoIterator<Item = (u16, Vec<String>)>) -> Vec<Vec<String>> {
    block_on(join_all(clients.into_iter().map(async |(node, lines)| {
        let mut connection = Connection::open(node, CLIENT_PORT).await.unwrap();
        let mut replies = Vec::new();
        for line in lines {
            let reply = show(&connection.call(&line).await.unwrap());
            trace!("racer", "node {node}: {line} returns {reply}");
            replies.push(reply);
        }
        replies
    })))
}

/// Returns the numbers in a reply such as `["1" "2"]`.
fn numbers(reply: &str) -> Vec<i64> {
    reply.split(' ').map(|word| word.trim_matches(['[', ']', '"']).parse().expect(reply)).collect()
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn mset_is_never_partially_visible() {
    Setup::new().run(|cluster| {
        let keys = [1, 2, 3].map(|id| cluster.keys_on(id, "whole", 2)).concat();
        let load = cluster.start_load(&keys, &keys);
        load.wait_for_progress(80, 80);
        assert_eq!(load.finish(), [""; 0]);
    });
}

/// Each writer moves money between its own two accounts, which are on different nodes.
#[test]
fn sum_of_two_accounts_never_changes() {
    Setup::new().run(|cluster| {
        let accounts = ["a", "b", "c"].map(|prefix| cluster.keys_everywhere(prefix)).concat();
        let accounts = &accounts[..8];
        assert_eq!(cluster.call(1, &mset(accounts, "100")), "OK");
        let writers = (0..).zip(accounts.chunks(2)).map(|(number, pair)| {
            let transfer =
                |sum| format!("MSET {} {} {} {}", pair[0], 100 - sum, pair[1], 100 + sum);
            (number % 3 + 1, (1..=30).map(transfer).collect())
        });
        let readers = (1..=3).map(|node| (node, vec![mget(accounts); 25]));
        let replies = race(writers.chain(readers));
        assert!(replies[..4].concat().iter().all(|reply| reply == "OK"));
        for reply in replies[4..].concat() {
            assert!(numbers(&reply).chunks(2).all(|pair| pair[0] + pair[1] == 200), "{reply}");
        }
    });
}

#[test]
fn exactly_one_concurrent_msetnx_succeeds() {
    Setup::new().run(|cluster| {
        let tags = ["a", "b"].map(|prefix| cluster.keys_everywhere(prefix)).concat();
        for round in 0..15 {
            let keys: Vec<String> = tags.iter().map(|tag| format!("{{{tag}}}{round}")).collect();
            // Each client writes four of the six keys, so any two clients overlap.
            let racers = (0..6).map(|number| {
                let own = keys.iter().cycle().skip(number).take(4);
                let pairs: String = own.map(|key| format!(" {key} {number}")).collect();
                (number as u16 % 3 + 1, vec![format!("MSETNX{pairs}")])
            });
            let replies = race(racers).concat();
            assert_eq!(replies.iter().filter(|reply| *reply == "0").count(), 5, "{replies:?}");
            let winner = replies.iter().position(|reply| reply == "1").expect("a winner");
            let values = cluster.call(2, &mget(&keys));
            let counts =
                [&format!("\"{winner}\""), "nil"].map(|value| values.matches(value).count());
            assert_eq!(counts, [4, 2], "{values}");
        }
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn pipeline_takes_effect_and_is_answered_in_order() {
    Setup::new().run(|cluster| {
        let [a, b, c] = [1, 2, 3].map(|id| cluster.key_on(id, "order"));
        let arity_error = "-ERR wrong number of arguments for 'lpushx' command";
        for node in 1..=3 {
            let round = |n| {
                [
                    (format!("SET {a} {n}"), "OK".into()),
                    (format!("INCR {b}:{node}:counter"), format!("{}", 2 * n + 1)),
                    (format!("MSET {a} {n}! {b} {n}! {c} {n}!"), "OK".into()),
                    (format!("GET {a}"), format!("\"{n}!\"")),
                    (format!("GET {c}"), format!("\"{n}!\"")),
                    (format!("SET {c} {n}?"), "OK".into()),
                    (format!("MGET {c} {b} {a}"), format!("[\"{n}?\" \"{n}!\" \"{n}!\"]")),
                    (format!("DEL {a} {b}"), "2".into()),
                    (format!("EXISTS {a} {b} {c}"), "1".into()),
                    (format!("ECHO {n}"), format!("\"{n}\"")),
                    (format!("INCR {b}:{node}:counter"), format!("{}", 2 * n + 2)),
                    ("LPUSHX a".into(), arity_error.into()),
                ]
            };
            let (lines, expected): (Vec<String>, Vec<String>) = (0..15).flat_map(round).unzip();
            assert_eq!(cluster.connect(node).pipeline(&lines), expected);
        }
    });
}

#[test]
fn pipelined_increments_through_all_nodes_add_up() {
    Setup::new().run(|cluster| {
        let counters = cluster.keys_everywhere("counter");
        let lines: Vec<_> =
            counters.iter().cycle().take(21).map(|key| format!("INCR {key}")).collect();
        let mut clients = [1, 2, 3].map(|id| cluster.connect(id));
        for _ in 0..5 {
            clients.iter_mut().for_each(|client| client.send_all(&lines));
            for client in &mut clients {
                lines.iter().for_each(|_| assert!(client.reply().parse::<u64>().is_ok()));
            }
        }
        assert_eq!(numbers(&cluster.call(3, &mget(&counters))), [3 * 5 * 7; 3]);
    });
}

/// No increment may be lost or applied twice while other transactions keep locking its key.
#[test]
fn increments_survive_transactions_on_their_key() {
    Setup::new().run(|cluster| {
        let keys = cluster.keys_everywhere("busy");
        let counter = &keys[0];
        assert_eq!(cluster.call(1, &format!("SET {counter} 0")), "OK");
        // `MSETNX` with an existing key locks all of its keys and changes none.
        let lock = format!("MSETNX {counter} no {} no {} no", keys[1], keys[2]);
        let lockers = [(2, vec![mget(&keys); 40]), (3, vec![lock; 40])];
        let writers = (1..=3).map(|node| (node, vec![format!("INCR {counter}"); 40]));
        let replies = race(lockers.into_iter().chain(writers));

        let read = replies[0].iter().map(|reply| numbers(reply.trim_end_matches(" nil nil]")));
        assert!(read.is_sorted(), "the counter has decreased");
        assert!(replies[1].iter().all(|reply| reply == "0"));
        assert!(replies[2..].concat().iter().all(|reply| reply.parse::<u64>().is_ok()));
        assert_eq!(cluster.call(2, &format!("GET {counter}")), "\"120\"");
    });
}

/// Small transactions share a commit. One with a reply of 150 MB, which exceeds the limit of a
/// single command, must not fail the others.
#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn batched_transactions_have_separate_reply_limits() {
    Setup::new().run(|cluster| {
        let (mut client, value) = (cluster.connect(1), "v".repeat(300_000));
        assert_eq!(client.call(&format!("HSET {{a}}hash f {value}")), "1");
        assert_eq!(client.call(&format!("SADD {{a}}set {value}")), "1");
        let fields = format!("HMGET {{a}}hash{}", " f".repeat(250));
        for greedy in [&fields, "SRANDMEMBER {a}set -250"] {
            let modest = (0..3).flat_map(|number| {
                let increment = |tag| format!("INCR {{{tag}}}{}{number}", &greedy[..5]);
                ["MULTI".into(), increment("a"), increment("b"), "EXEC".into()]
            });
            let last = ["MULTI", "SET {b}k 1", greedy, greedy, "EXEC"].map(String::from);
            let replies = client.values(&modest.chain(last).collect::<Vec<_>>());
            assert_eq!([3, 7, 11].map(|index| show(&replies[index])), ["[1 1]"; 3]);
        }
    });
}
