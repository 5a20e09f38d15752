//! Tests of pub/sub and client-side caching across nodes, with real threads and socket buffers.

use crate::harness::{Client, Cluster, Protocol, TIMEOUT, eventually};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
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
