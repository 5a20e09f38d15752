//! Tests of the order and the grouping of invalidations for client-side caching.

use crate::harness::{Client, Cluster, Protocol, TIMEOUT, eventually};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

fn resp3(cluster: &Cluster, node: u16) -> Client {
    Client::connect(cluster.ports(node).client, Protocol::Resp3).expect("the client connects")
}

/// Sends `PING`, and returns the push messages that precede its reply.
fn pushed(client: &mut Client) -> Vec<String> {
    client.send(&["PING"]);
    until_pong(client)
}

fn until_pong(client: &mut Client) -> Vec<String> {
    let next = || client.next(TIMEOUT).expect("PING is answered");
    std::iter::repeat_with(next).take_while(|text| !text.contains("PONG")).collect()
}

/// A client that caches the numbers that it reads, until their keys are invalidated.
struct Cache {
    client: Client,
    /// The connection to which the invalidations are redirected, if any.
    target: Option<Client>,
    values: BTreeMap<String, u64>,
}

impl Cache {
    fn new(cluster: &Cluster, node: u16, options: &str) -> Cache {
        let mut client = resp3(cluster, node);
        let mut target = options.ends_with("REDIRECT").then(|| resp3(cluster, node));
        let id = target.as_mut().map(|target| target.call("CLIENT ID")).unwrap_or_default();
        assert_eq!(client.call(&format!("CLIENT TRACKING ON {options} {id}")), "OK");
        Cache { client, target, values: BTreeMap::new() }
    }

    fn call(client: &mut Client, values: &mut BTreeMap<String, u64>, words: &[&str]) -> String {
        client.call_tracking(words, &mut |key| match key {
            Some(key) => drop(values.remove(key)),
            None => values.clear(),
        })
    }

    fn read(&mut self, key: &str) {
        let reply = Cache::call(&mut self.client, &mut self.values, &["GET", key]);
        self.values.insert(key.to_owned(), reply.parse().unwrap_or(0));
    }

    /// Sends a command without keys on the connection that receives the invalidations.
    fn poll(&mut self, command: &str) {
        Cache::call(self.target.as_mut().unwrap_or(&mut self.client), &mut self.values, &[command]);
    }
}

/// Each thread writes its own keys through one node, and caches them and its neighbour's keys
/// through another. After the reply to any command, no cached value may be older than a write that
/// was acknowledged before the command was sent.
#[test]
fn invalidations_precede_the_reply_to_any_later_command() {
    const MODES: [&str; 4] = ["", "BCAST", "REDIRECT", "BCAST REDIRECT"];
    const SCRIPT: &str = "for _, key in ipairs(KEYS) do redis.call('set', key, ARGV[1]) end";
    let cluster = Cluster::start();
    let keys = [0, 1, 2, 3].map(|own| cluster.keys_everywhere(&format!("own{own}"), 1));
    let written = MODES.map(|_| AtomicU64::new(0));
    let caches: Vec<Cache> =
        (0..).zip(MODES).map(|(own, options)| Cache::new(&cluster, 1 + own % 3, options)).collect();
    thread::scope(|scope| {
        for (own, mut cache) in caches.into_iter().enumerate() {
            let mut writers = [1, 2, 3].map(|node| cluster.connect(node));
            let (keys, written) = (&keys, &written);
            scope.spawn(move || {
                let (next, [a, b, c]) = ((own + 1) % MODES.len(), &keys[own][..]) else { return };
                for n in 1..=60 {
                    keys[own].iter().chain(&keys[next]).for_each(|key| cache.read(key));
                    let writer = &mut writers[n as usize % 3];
                    let sets = [a, b, c].map(|key| format!("SET {key} {n}"));
                    let replies = match n % 4 {
                        0 => writer.pipeline(&sets),
                        1 => vec![writer.call(&format!("MSET {a} {n} {b} {n} {c} {n}"))],
                        2 => writer
                            .pipeline(&[&["MULTI".into()], &sets[..], &["EXEC".into()]].concat()),
                        _ => {
                            let words = ["EVAL", SCRIPT, "3", a, b, c, &n.to_string()];
                            vec![crate::harness::show(&writer.query(&words))]
                        }
                    };
                    if replies.iter().any(|reply| reply.starts_with('-')) {
                        // A busy machine can cause an election.
                        continue;
                    }
                    written[own].store(n, Ordering::SeqCst);
                    let least = [(own, n), (next, written[next].load(Ordering::SeqCst))];
                    cache.poll(["PING", "TIME", "NONSENSE", "DBSIZE", "PING"][n as usize % 5]);
                    for (owner, least) in least {
                        for key in &keys[owner] {
                            let cached = cache.values.get(key).copied().unwrap_or(least);
                            assert!(cached >= least, "{:?}: {key} is {cached}", MODES[own]);
                        }
                    }
                }
            });
        }
    });
    assert!(written.iter().all(|last| last.load(Ordering::SeqCst) > 40), "{written:?}");
}

#[test]
fn tracking_messages_and_statistics_match_redis() {
    let mut cluster = Cluster::start();
    let (mut client, mut writer) = (resp3(&cluster, 1), cluster.connect(2));
    let mut observer = cluster.connect(1);
    let mut statistics = || {
        let info: String = redis::from_redis_value(observer.query(&["INFO"]).unwrap()).unwrap();
        ["clients", "total_keys", "total_items", "total_prefixes"].map(|name| {
            let prefix = format!("tracking_{name}:");
            info.lines().find_map(|line| line.strip_prefix(&prefix)?.parse::<u64>().ok()).unwrap()
        })
    };

    // The keys of one MSET have three leaders, and arrive in one message per prefix.
    assert_eq!(client.call("CLIENT TRACKING ON BCAST PREFIX a PREFIX b"), "OK");
    assert_eq!(statistics(), [1, 0, 0, 2]);
    let keys = ["a", "b", "c"].map(|prefix| cluster.keys_everywhere(prefix, 1));
    let mset = format!("MSET {} 1", keys.concat().join(" 1 "));
    let (mut rounds, mut exact) = (0, 0);
    while exact < 20 {
        assert_eq!(writer.call(&mset), "OK");
        // Alternate between waiting for the first message and asking at once.
        let mut messages = Vec::from_iter((rounds % 2 == 0).then(|| client.next(TIMEOUT).unwrap()));
        messages.extend(pushed(&mut client));
        let is_whole =
            |(text, keys): (&String, &Vec<String>)| keys.iter().all(|key| text.contains(key));
        exact += usize::from(messages.len() == 2 && messages.iter().zip(&keys).all(is_whole));
        rounds += 1;
        // Allow for an election or a timeout on a busy machine.
        assert!(rounds < exact + 3, "round {rounds}: {messages:?}");
    }

    // A PING that is pipelined behind the client's own write follows the invalidation.
    client.send_all(&[format!("SET {} 2", keys[0][2]), "PING".into()]);
    assert!(until_pong(&mut client).iter().any(|text| text.contains(&keys[0][2])));

    assert_eq!(client.call("CLIENT TRACKING OFF"), "OK");
    assert_eq!(client.call("CLIENT TRACKING ON"), "OK");
    eventually("nine keys are tracked", TIMEOUT, || {
        client.call_tracking(&["PING"], &mut |_| {});
        keys.concat().iter().for_each(|key| drop(client.call_tracking(&["GET", key], &mut |_| {})));
        (statistics() == [1, 9, 9, 0]).then_some(())
    });
    assert_eq!(cluster.connect(1).call("CONFIG SET tracking-table-max-keys 2"), "OK");
    assert_eq!(pushed(&mut client).len(), 7);
    assert_eq!(statistics(), [1, 2, 2, 0]);

    // The former target of a redirect gets no invalidations, even if a node stops responding.
    let mut target = resp3(&cluster, 1);
    let mut source = resp3(&cluster, 1);
    let id = target.call("CLIENT ID");
    assert_eq!(source.call(&format!("CLIENT TRACKING ON REDIRECT {id}")), "OK");
    assert_eq!(source.call("CLIENT TRACKING OFF"), "OK");
    pushed(&mut target);
    cluster.pause(3);
    assert_eq!(pushed(&mut target), Vec::<String>::new());
    cluster.resume(3);
}

/// Six writers and a polling client keep syncs and transactions interleaved. Each `MSET` has its
/// own keys, which have three leaders.
#[test]
fn concurrent_transactions_are_not_split_for_broadcast_clients() {
    const WRITES: usize = 40;
    let cluster = Cluster::start();
    let tags = cluster.keys_everywhere("tag", 1);
    let mut client = resp3(&cluster, 1);
    assert_eq!(client.call("CLIENT TRACKING ON BCAST"), "OK");
    let mut messages = Vec::new();
    thread::scope(|scope| {
        let writers = [1, 2, 3, 4, 5, 6].map(|writer: u16| {
            let (mut connection, tags) = (cluster.connect(1 + writer % 3), &tags);
            scope.spawn(move || {
                for n in 0..WRITES {
                    let keys: Vec<_> =
                        tags.iter().map(|tag| format!("{{{tag}}}<{writer}.{n}>")).collect();
                    connection.call(&format!("MSET {} 1", keys.join(" 1 ")));
                }
            })
        });
        while !writers.iter().all(|writer| writer.is_finished()) {
            messages.extend(pushed(&mut client));
        }
    });
    messages.extend(pushed(&mut client));
    let names = (1..=6).flat_map(|writer| (0..WRITES).map(move |n| format!("<{writer}.{n}>")));
    let is_whole = |name: &String| messages.iter().any(|text| text.matches(name).count() == 3);
    let split: Vec<String> = names.filter(|name| !is_whole(name)).collect();
    // Allow for an election or a timeout on a busy machine, which affects one write per writer.
    assert!(split.len() <= 12, "{} were split: {split:?}", split.len());
}
