//! Tests of pub/sub, keyspace notifications and client-side caching across nodes.

use crate::harness::{Client, Cluster, Protocol, TIMEOUT, eventually};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// A short delay, long enough for a pending message to be delivered.
const SHORT_DELAY: Duration = Duration::from_millis(300);

fn subscriber(cluster: &Cluster, node: u16, topics: &str) -> Client {
    let mut client = cluster.connect(node);
    let reply = client.call(topics);
    assert!(reply.contains("subscribe"), "{reply}");
    client
}

/// Waits for the next message and returns it as text.
#[track_caller]
fn next(client: &mut Client) -> String {
    client.next(TIMEOUT).expect("a message arrives")
}

#[test]
fn a_message_reaches_subscribers_on_every_node() {
    let cluster = Cluster::start_in_memory();
    let mut named = subscriber(&cluster, 1, "SUBSCRIBE news");
    let mut all = subscriber(&cluster, 2, "PSUBSCRIBE n*");
    let mut shard = subscriber(&cluster, 3, "SSUBSCRIBE news");
    for node in cluster.ids() {
        let mut client = cluster.connect(node);
        assert_eq!(client.call(&format!("PUBLISH news from:{node}")), "2");
        assert_eq!(next(&mut named), format!("[\"message\" \"news\" \"from:{node}\"]"));
        let by_pattern = format!("[\"pmessage\" \"n*\" \"news\" \"from:{node}\"]");
        assert_eq!(next(&mut all), by_pattern);
        assert_eq!(client.call("SPUBLISH news shard"), "1");
        assert_eq!(next(&mut shard), "[\"smessage\" \"news\" \"shard\"]");
        assert_eq!(client.call("PUBSUB NUMSUB news other"), "[\"news\" 1 \"other\" 0]");
        assert_eq!((client.call("PUBSUB NUMPAT"), client.call("PUBLISH other x")), same("1", "0"));
        assert_eq!(client.call("PUBSUB CHANNELS"), "[\"news\"]");
    }
    // RESP2 cannot distinguish replies from messages, so a subscriber may not run ordinary
    // commands.
    assert!(named.call("GET a").contains("only (P|S)SUBSCRIBE"));
    assert_eq!(named.call("PING"), "[\"pong\" \"\"]");
    assert_eq!(named.call("UNSUBSCRIBE"), "[\"unsubscribe\" \"news\" 0]");
    assert_eq!(named.call("GET a"), "nil");

    // A message is published after the commands before it take effect. Inside `EXEC`, it is
    // published at commit.
    let mut client = cluster.connect(3);
    let key = cluster.key_on(1, "key");
    let lines = [format!("SET {key} 1"), "PUBLISH news set".into()];
    assert_eq!(client.pipeline(&lines), ["OK", "1"]);
    assert!(next(&mut all).contains("set"));
    let lines = ["MULTI".into(), format!("INCR {key}"), "PUBLISH news done".into(), "EXEC".into()];
    assert_eq!(client.pipeline(&lines)[3], "[2 1]");
    assert!(next(&mut all).contains("done"));

    // A disconnected subscriber is no longer counted.
    drop(all);
    eventually("no subscribers remain", TIMEOUT, || {
        (client.call("PUBLISH news x") == "0").then_some(())
    });
}

fn same(one: &str, other: &str) -> (String, String) {
    (one.to_owned(), other.to_owned())
}

/// Every node publishes numbered messages to subscribers on two nodes, while a link is cut and a
/// node is paused and then killed.
#[test]
fn messages_are_ordered_and_not_duplicated_under_faults() {
    let mut cluster = Cluster::start_networked();
    let (stop, stable_period) = (AtomicBool::new(false), AtomicU64::new(0));
    let ports: Vec<u16> = cluster.ids().map(|id| cluster.ports(id).client).collect();
    // The latest message number of each publisher, as sent and as received by each of the two
    // listeners.
    let sent: [AtomicU64; 3] = Default::default();
    let received: [[AtomicU64; 3]; 2] = Default::default();
    thread::scope(|scope| {
        let _stops = crate::harness::StopOnDrop(&stop);
        let listeners: Vec<_> = [(ports[0], &received[0]), (ports[1], &received[1])]
            .map(|(port, received)| {
                let mut client =
                    Client::connect(port, Protocol::Resp2).expect("the client connects");
                assert!(client.call("SUBSCRIBE news").contains("subscribe"));
                scope.spawn(move || {
                    let mut delivered: Vec<(usize, u64)> = Vec::new();
                    while let Some(message) = client.next(TIMEOUT) {
                        let words: Vec<&str> = message.split('"').collect();
                        if words[5] == "end" {
                            break;
                        }
                        let (from, number) = words[5].split_once(':').expect("a sequence number");
                        let from: usize = from.parse().expect("a publisher");
                        let number = number.parse().expect("a number");
                        delivered.push((from, number));
                        received[from].store(number, Ordering::SeqCst);
                    }
                    delivered
                })
            })
            .into();
        let publishers: Vec<_> = (ports.iter().enumerate())
            .map(|(node, &port)| {
                let (stop, stable_period, sent) = (&stop, &stable_period, &sent[node]);
                scope.spawn(move || {
                    // `due` holds the numbers published during a fault-free period, all of which
                    // must be delivered.
                    let (mut number, mut client, mut due) = (0, None, BTreeSet::new());
                    while !stop.load(Ordering::Relaxed) {
                        let phase = stable_period.load(Ordering::SeqCst);
                        let connected = client
                            .get_or_insert_with(|| Client::connect(port, Protocol::Resp2).ok());
                        let Some(connection) = connected else {
                            client = None;
                            thread::sleep(Duration::from_millis(20));
                            continue;
                        };
                        number += 1;
                        sent.store(number, Ordering::SeqCst);
                        let words = ["PUBLISH", "news", &format!("{node}:{number}")];
                        if connection.query(&words).is_err() {
                            client = None;
                        } else if phase % 2 == 1 && stable_period.load(Ordering::SeqCst) == phase {
                            due.insert(number);
                        }
                        thread::sleep(Duration::from_millis(1));
                    }
                    due
                })
            })
            .collect();

        // Waits until both listeners have received the `count`-th next message of every publisher,
        // or a later one.
        let wait_for_messages = |count: u64| {
            let wanted = sent.each_ref().map(|sent| sent.load(Ordering::SeqCst) + count);
            eventually("new messages reach both listeners", TIMEOUT, || {
                let mut pairs = received.iter().flat_map(|received| received.iter().zip(wanted));
                pairs.all(|(last, wanted)| last.load(Ordering::SeqCst) >= wanted).then_some(())
            });
        };
        let wait_subscribed = |cluster: &Cluster| {
            // Every worker thread knows both subscribers. Connections go to the threads in turn.
            eventually("the subscription tables are complete", TIMEOUT, || {
                let nodes = cluster.ids().flat_map(|id| [id; 4]);
                let mut counts = nodes.map(|id| cluster.connect(id).call("PUBSUB NUMSUB news"));
                counts.all(|count| count == "[\"news\" 2]").then_some(())
            });
            // NUMSUB also counts the subscribers of an unreachable node. Only a delivery proves
            // that a link is up again.
            wait_for_messages(1);
            stable_period.fetch_add(1, Ordering::SeqCst);
            // The checked period lasts 500 ms, and longer if a slow machine has published little.
            thread::sleep(Duration::from_millis(500));
            wait_for_messages(50);
            stable_period.fetch_add(1, Ordering::SeqCst);
            // Messages arrive in order, so none of this period is in flight at the next fault.
            wait_for_messages(1);
        };
        wait_subscribed(&cluster);
        cluster.network().cut(1, 2, true);
        cluster.network().cut(2, 1, true);
        let lost = |id| {
            let stats = cluster.connect(id).call("INFO stats");
            let (_, rest) =
                stats.split_once("pubsub_messages_lost:").expect("the message is counted");
            rest.split('\\').next().and_then(|count| count.parse::<u64>().ok()).expect("a number")
        };
        eventually("both nodes drop the link and count its messages as lost", TIMEOUT, || {
            (lost(1) > 0 && lost(2) > 0).then_some(())
        });
        cluster.network().heal();
        wait_subscribed(&cluster);
        cluster.pause(3);
        thread::sleep(Duration::from_secs(2));
        cluster.resume(3);
        wait_subscribed(&cluster);
        cluster.kill(3);
        thread::sleep(Duration::from_millis(500));
        cluster.spawn(3);
        cluster.wait_ready(3);
        wait_subscribed(&cluster);
        stop.store(true, Ordering::Relaxed);

        let due: Vec<BTreeSet<u64>> =
            publishers.into_iter().map(|one| one.join().expect("the publisher finishes")).collect();
        assert_eq!(cluster.connect(1).call("PUBLISH news end"), "2");
        assert!(
            due.iter().all(|due| due.len() > 100),
            "too few messages were published between faults"
        );
        for listener in listeners {
            let mut by_node: BTreeMap<usize, Vec<u64>> = BTreeMap::new();
            for (from, number) in listener.join().expect("the listener finishes") {
                by_node.entry(from).or_default().push(number);
            }
            for (node, due) in due.iter().enumerate() {
                let delivered = &by_node[&node];
                assert!(
                    delivered.is_sorted_by(|one, next| one < next),
                    "duplicated or out of order"
                );
                let delivered: BTreeSet<u64> = delivered.iter().copied().collect();
                let missing: Vec<_> = due.difference(&delivered).collect();
                assert!(missing.is_empty(), "of node {node}: {missing:?}");
            }
        }
    });
}

#[test]
fn keyspace_events_reach_subscribers_on_other_nodes() {
    let mut cluster = Cluster::start();
    assert_eq!(cluster.connect(1).call("CONFIG SET notify-keyspace-events KEA"), "OK");
    let setting =
        |cluster: &Cluster, id| cluster.connect(id).call("CONFIG GET notify-keyspace-events");
    assert!(cluster.ids().all(|id| setting(&cluster, id).contains("AKE")));

    let keys = cluster.keys_everywhere("key", 1);
    let mut listener = subscriber(&cluster, 2, "PSUBSCRIBE __keyspace@0__:*");
    let mut client = cluster.connect(3);
    let mut expect = |line: &str, events: &[(usize, &str)]| {
        client.call(line);
        let mut missing: Vec<String> = events
            .iter()
            .map(|(key, event)| format!("\"__keyspace@0__:{}\" \"{event}\"]", keys[*key]))
            .collect();
        while !missing.is_empty() {
            let received = next(&mut listener);
            let place = missing.iter().position(|event| received.ends_with(event));
            missing.remove(place.unwrap_or_else(|| panic!("{line}: {received}, not {missing:?}")));
        }
    };
    let [a, b, c] = [&keys[0], &keys[1], &keys[2]];
    expect(&format!("MSET {a} 1 {b} 2 {c} 3"), &[(0, "set"), (1, "set"), (2, "set")]);
    expect(&format!("RENAME {a} {b}"), &[(0, "rename_from"), (1, "rename_to")]);
    expect(&format!("DEL {a} {b} {c}"), &[(1, "del"), (2, "del")]);
    expect(&format!("LPUSH {a} x"), &[(0, "lpush")]);
    expect(&format!("LMOVE {a} {c} LEFT LEFT"), &[(2, "lpush"), (0, "lpop"), (0, "del")]);
    expect(&format!("SET {b} 1 PX 200"), &[(1, "set"), (1, "expire"), (1, "expired")]);

    // A restarted node receives the setting from its peers.
    cluster.kill(3);
    cluster.spawn(3);
    cluster.wait_ready(3);
    eventually("a notification arrives", TIMEOUT, || {
        setting(&cluster, 3).contains("AKE").then_some(())
    });
}

#[test]
fn write_to_an_eventual_table_emits_one_event() {
    let cluster =
        Cluster::start_with("tables: [{ index: 2, mode: eventual, replicas: 3, write: 3 }]\n");
    let mut client = cluster.connect(1);
    assert_eq!(client.call("CONFIG SET notify-keyspace-events EA"), "OK");
    let mut listener = subscriber(&cluster, 2, "PSUBSCRIBE __keyevent@2__:*");
    assert_eq!(client.call("SELECT 2"), "OK");
    // The second `SET` overwrites a tombstone.
    for (line, event) in [("SET key 1", "set"), ("DEL key", "del"), ("SET key 2", "set")] {
        client.call(line);
        let received = next(&mut listener);
        assert!(received.ends_with(&format!(":{event}\" \"key\"]")), "{line}: {received}");
    }
    assert_eq!(listener.next(SHORT_DELAY), None);
}

/// A client caches each value that it reads until the key is invalidated. When a read returns, no
/// cached value may be older than a write that was acknowledged before the read began.
#[test]
fn client_caches_are_never_stale() {
    const KEYS: usize = 16;
    let mut cluster = Cluster::start_networked();
    let written: Vec<AtomicU64> = (0..KEYS).map(|_| AtomicU64::new(0)).collect();
    let stop = AtomicBool::new(false);
    let ports: Vec<u16> = cluster.ids().map(|id| cluster.ports(id).client).collect();
    thread::scope(|scope| {
        let _stops = crate::harness::StopOnDrop(&stop);
        for writer in 0..2 {
            let (stop, written, port) = (&stop, &written, ports[writer + 1]);
            scope.spawn(move || {
                let mut client = None;
                for number in 1_u64.. {
                    let key = (number as usize * 7) % (KEYS / 2) * 2 + writer;
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }
                    let connected =
                        client.get_or_insert_with(|| Client::connect(port, Protocol::Resp2).ok());
                    let reply = connected
                        .as_mut()
                        .map(|client| client.call(&format!("SET copy:{key} {number}")));
                    match reply.as_deref() {
                        Some("OK") => written[key].store(number, Ordering::SeqCst),
                        _ => client = None,
                    }
                    thread::sleep(Duration::from_millis(10));
                }
            });
        }
        let (stop_reader, written, port) = (&stop, &written, ports[0]);
        let reader = scope.spawn(move || {
            let mut client = Client::connect(port, Protocol::Resp3).expect("the client connects");
            assert_eq!(client.call("CLIENT TRACKING ON"), "OK");
            let mut copies: BTreeMap<String, u64> = BTreeMap::new();
            let (mut max_cached, mut checks) = (0, 0);
            for turn in 0_usize.. {
                if stop_reader.load(Ordering::Relaxed) {
                    return (max_cached, checks);
                }
                let before: Vec<u64> =
                    written.iter().map(|number| number.load(Ordering::SeqCst)).collect();
                let key = turn * 5 % KEYS;
                let reply =
                    client.call_tracking(&["GET", &format!("copy:{key}")], &mut |old| match old {
                        Some(key) => drop(copies.remove(key)),
                        None => copies.clear(),
                    });
                let Ok(value) = reply.parse::<u64>() else { continue };
                for (copy, value) in &copies {
                    let copy: usize = copy["copy:".len()..].parse().expect("a key of this test");
                    assert!(*value >= before[copy], "{copy} is {value}, and was {}", before[copy]);
                    checks += 1;
                }
                // Invalidations that follow this reply are processed during the next read.
                copies.insert(format!("copy:{key}"), value);
                max_cached = max_cached.max(copies.len());
            }
            (max_cached, checks)
        });
        thread::sleep(Duration::from_secs(2));
        for _ in 0..2 {
            cluster.pause(1);
            thread::sleep(Duration::from_millis(1_500));
            cluster.resume(1);
            thread::sleep(Duration::from_secs(1));
        }
        cluster.network().cut(1, 2, true);
        cluster.network().cut(2, 1, true);
        thread::sleep(Duration::from_secs(4));
        cluster.network().heal();
        thread::sleep(Duration::from_secs(2));
        cluster.kill(2);
        thread::sleep(Duration::from_secs(2));
        cluster.spawn(2);
        cluster.wait_ready(2);
        thread::sleep(Duration::from_secs(1));
        stop.store(true, Ordering::Relaxed);
        let (max_cached, checks) = reader.join().expect("no cached value is stale");
        assert!(
            max_cached > KEYS / 4 && checks > 200,
            "at most {max_cached} cached values, {checks} checks"
        );
    });
}

/// Each node has two worker threads, and messages between them pass through mailboxes that can fill
/// up.
#[test]
fn messages_keep_their_order_across_worker_threads() {
    const MESSAGES: usize = 5_000;
    let cluster = Cluster::start_in_memory();
    // Connections are assigned to the worker threads in turn.
    let topics = "SUBSCRIBE news";
    let mut listeners: Vec<Client> =
        (0..8).map(|n| subscriber(&cluster, 1 + n % 2, topics)).collect();
    let lines: Vec<String> = (0..MESSAGES).map(|n| format!("PUBLISH news {n}")).collect();
    let mut publisher = cluster.connect(1);
    let counts: BTreeSet<String> =
        lines.chunks(50).flat_map(|some| publisher.pipeline(some)).collect();
    assert_eq!(counts, BTreeSet::from(["8".to_owned()]));
    for listener in &mut listeners {
        for number in 0..MESSAGES {
            assert_eq!(next(listener), format!("[\"message\" \"news\" \"{number}\"]"));
        }
    }
    drop(listeners);
    let mut clients: Vec<Client> = (0..8).map(|n| cluster.connect(1 + n % 3)).collect();
    eventually("every worker has removed the subscribers", TIMEOUT, || {
        let mut replies = clients.iter_mut().map(|client| client.call("PUBSUB NUMSUB news"));
        replies.all(|count| count == "[\"news\" 0]").then_some(())
    });
}

/// A transaction replies as soon as it is decided, and applies some writes later. Cached values of
/// these keys must be invalidated anyway.
#[test]
fn cached_keys_are_invalidated_once_a_transaction_replies() {
    let cluster = Cluster::start();
    let keys = cluster.keys_everywhere("copy", 2);
    let mut reader =
        Client::connect(cluster.ports(1).client, Protocol::Resp3).expect("the client connects");
    assert_eq!(reader.call("CLIENT TRACKING ON"), "OK");
    let mut writer = cluster.connect(2);
    let mget = format!("MGET {}", keys.join(" "));
    for round in 0..200 {
        let mut copies: BTreeSet<String> = keys.iter().cloned().collect();
        let mut old = |copies: &mut BTreeSet<String>, line: &str| {
            let words: Vec<&str> = line.split(' ').collect();
            reader.call_tracking(&words, &mut |old| match old {
                Some(key) => drop(copies.remove(key)),
                None => copies.clear(),
            });
        };
        old(&mut BTreeSet::new(), &mget);
        // Late invalidations from the previous transaction refer to the values just read.
        old(&mut copies, "GET other");
        let pairs: Vec<String> = keys.iter().map(|key| format!("{key} {round}")).collect();
        assert_eq!(writer.call(&format!("MSET {}", pairs.join(" "))), "OK");
        old(&mut copies, "GET other");
        assert!(copies.is_empty(), "round {round}: {copies:?} are still cached");
    }
}

/// Every published message is matched against every pattern, so the number of patterns per client
/// is limited.
#[test]
fn a_million_patterns_are_refused() {
    let cluster = Cluster::start_in_memory();
    let mut hostile = cluster.connect(1);
    let mut requests = 0;
    let refused = loop {
        let patterns: Vec<String> = (0..100).map(|n| format!("*a*{:04}", requests + n)).collect();
        requests += patterns.len();
        let words: Vec<&str> =
            std::iter::once("PSUBSCRIBE").chain(patterns.iter().map(String::as_str)).collect();
        match hostile.query(&words) {
            Ok(_) => (1..words.len() - 1).for_each(|_| drop(next(&mut hostile))),
            Err(error) => break error.to_string(),
        }
        assert!(requests < 1_000_000, "the subscriber is never disconnected");
    };
    assert!(refused.contains("too many patterns"), "{refused}");
    // A pattern that is expensive to match at each position of a channel name counts more towards
    // the limit.
    let explodes = format!("PSUBSCRIBE *{}b", "[a-z]".repeat(200));
    assert!(cluster.connect(2).call(&explodes).contains("psubscribe"));
    assert!(
        cluster.connect(2).call(&format!("{explodes} {}", "x".repeat(1_025))).starts_with("-ERR")
    );
    // Other clients can still subscribe to patterns.
    let mut other = subscriber(&cluster, 2, "PSUBSCRIBE n*");
    let mut client = cluster.connect(3);
    assert_eq!(client.call("PUBLISH news fine"), "1");
    assert!(next(&mut other).contains("fine"));
    drop(hostile);
    eventually("the subscriptions are removed with their client", TIMEOUT, || {
        (client.call("PUBSUB NUMPAT") == "1").then_some(())
    });
}

#[test]
fn a_subscriber_that_does_not_read_is_closed_and_harms_no_other() {
    let cluster = Cluster::start_in_memory();
    let mut client = cluster.connect(2);
    let limit = ["CONFIG", "SET", "client-output-buffer-limit", "pubsub 1mb 0 0"];
    assert!(client.query(&limit).is_ok());
    let mut unresponsive = cluster.connect(2);
    assert!(unresponsive.call("SUBSCRIBE flood").contains("subscribe"));
    let mut other = subscriber(&cluster, 2, "SUBSCRIBE calm");
    let payload = "x".repeat(100_000);
    let begun = Instant::now();
    let mut publisher = cluster.connect(1);
    // Socket buffers hold some data in addition to the limit.
    while publisher.call(&format!("PUBLISH flood {payload}")) == "1" {
        assert!(begun.elapsed() < TIMEOUT, "the connection is never closed");
    }
    assert_eq!(publisher.call("PUBLISH calm fine"), "1");
    assert!(next(&mut other).contains("fine"));
}

/// The reply that ends a subscription follows its last message, and a later subscription starts
/// afresh.
#[test]
fn no_message_follows_the_end_of_a_subscription() {
    let cluster = Cluster::start();
    let port = cluster.ports(1).client;
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stops = crate::harness::StopOnDrop(&stop);
        scope.spawn(|| {
            let mut publisher = cluster.connect(1);
            while !stop.load(Ordering::Relaxed) {
                publisher.call("PUBLISH many:2999 x");
            }
        });
        let names: Vec<String> = (0..3_000).map(|number| format!("many:{number}")).collect();
        let mut subscribe = vec!["SUBSCRIBE"];
        subscribe.extend(names.iter().map(String::as_str));
        for round in 0..30 {
            let mut client = Client::connect(port, Protocol::Resp2).expect("the client connects");
            let ends = ["RESET", "UNSUBSCRIBE"][round % 2];
            client.send(&subscribe);
            // Skip the confirmations and any messages between them.
            while !next(&mut client).ends_with(" 3000]") {}
            client.send(&[ends]);
            let is_last = |reply: &str| match ends {
                "RESET" => reply.contains("RESET"),
                _ => reply.contains("unsubscribe") && reply.ends_with(" 0]"),
            };
            while !is_last(&next(&mut client)) {}
            assert_eq!(client.call("GET nothing"), "nil", "after {ends}");
            assert!(client.call("SUBSCRIBE many:2999").contains("subscribe"));
            assert!(client.next(TIMEOUT).is_some_and(|push| push.contains("message")), "{ends}");
        }
    });
}

/// A tracking client that reads large replies slowly stays connected and misses no invalidation.
#[test]
fn tracking_works_with_large_replies() {
    let cluster = Cluster::start();
    let mut writer = cluster.connect(2);
    let mut client =
        Client::connect(cluster.ports(1).client, Protocol::Resp3).expect("the client connects");
    // `BCAST` without a prefix extends tracking to all keys.
    assert_eq!(client.call("CLIENT TRACKING ON BCAST PREFIX a"), "OK");
    assert_eq!(client.call("CLIENT TRACKING ON BCAST"), "OK");
    assert!(client.call("CLIENT TRACKING ON BCAST PREFIX b").contains("overlaps"));
    assert_eq!(writer.call("SET b 1"), "OK");
    assert!(client.next(TIMEOUT).is_some_and(|push| push.contains("Invalidate")));
    assert_eq!(
        (client.call("CLIENT TRACKING OFF"), client.call("CLIENT TRACKING ON")),
        same("OK", "OK")
    );
    let value = "v".repeat(9 << 20);
    let keys = ["large:1", "large:2", "large:3", "large:4", "large:5"];
    for key in keys {
        assert!(writer.query(&["SET", key, &value]).is_ok());
    }
    assert_eq!(client.call("GET b"), "\"1\"");
    client.send(&[&["MGET"], &keys[..]].concat());
    thread::sleep(SHORT_DELAY);
    assert_eq!(writer.call("SET b 2"), "OK");
    thread::sleep(SHORT_DELAY);
    let mut replies = Vec::new();
    while replies.len() < 2 {
        replies.push(client.next(TIMEOUT).expect("the connection stays open").len() > 1_000);
    }
    assert_eq!(replies, [true, false], "replies must precede notifications");
}

#[test]
fn noloop_client_is_not_notified_of_its_own_writes() {
    let cluster = Cluster::start();
    let mut client = Client::connect(cluster.ports(1).client, Protocol::Resp3).unwrap();
    let (a, b) = (cluster.key_on(2, "a"), cluster.key_on(3, "b"));
    assert_eq!(client.call("CLIENT TRACKING ON NOLOOP"), "OK");
    let mut notified = |words: &[&str]| {
        let mut keys = Vec::new();
        // A read waits for the notifications of all earlier writes.
        for words in [words, &["MGET", &a, &b]] {
            let reply = client.call_tracking(words, &mut |key| keys.extend(key.map(str::to_owned)));
            assert!(!reply.starts_with('-'), "{reply}");
        }
        keys
    };
    let script = "for _, key in ipairs(KEYS) do redis.call('del', key) redis.call('del', key) \
        redis.call('set', key, 1) redis.call('incr', key) end";
    let writes: [&[&str]; 6] = [
        &["SET", &a, "1"],
        &["EVAL", script, "1", &a],
        &["EVAL", &format!("for i = 1, 1e7 do end {script}"), "1", &b],
        &["GETSET", &a, "2"],
        &["DEL", &a],
        &["ZADD", &a, "1", "member"],
    ];
    for words in writes {
        assert_eq!(notified(words), [""; 0], "{words:?}");
    }
    assert_eq!(cluster.connect(2).call(&format!("SET {b} other")), "OK");
    assert_eq!(notified(&["EVAL", script, "1", &b]), [b.as_str()]);
}
