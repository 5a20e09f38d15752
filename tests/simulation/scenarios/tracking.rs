//! The order and the grouping of invalidations for client-side caching.

use crate::client::{elements, number, text};
use crate::scripted::{Client, Cluster, Setup, ms, seconds};
use quorate_resp::Value;
use std::collections::BTreeMap;

/// Connects with RESP3.
fn resp3(cluster: &Cluster, id: u16) -> Client {
    let mut client = cluster.connect(id);
    client.call("HELLO 3");
    client
}

/// Returns the invalidations that precede the next reply, and that reply.
fn receive(client: &mut Client) -> (Vec<String>, String) {
    let mut pushes = Vec::new();
    loop {
        match client.reply() {
            push if push.starts_with("[\"invalidate\"") => pushes.push(push),
            reply => return (pushes, reply),
        }
    }
}

/// Sends a command, and returns the invalidations that precede its reply.
fn pushed(client: &mut Client, line: &str) -> Vec<String> {
    client.send(line);
    receive(client).0
}

/// A client that caches the numbers that it reads, until their keys are invalidated.
struct Cache {
    /// The client's connection, and then the target of its redirect, if any.
    clients: Vec<Client>,
    values: BTreeMap<String, i64>,
}

impl Cache {
    fn new(cluster: &Cluster, id: u16, options: &str) -> Cache {
        let (mut clients, mut line) = (vec![resp3(cluster, id)], options.to_owned());
        if options.ends_with("REDIRECT") {
            clients.push(resp3(cluster, id));
            line += &format!(" {}", clients[1].call("CLIENT ID"));
        }
        assert_eq!(clients[0].call(&format!("CLIENT TRACKING ON {line}")), "OK");
        Cache { clients, values: BTreeMap::new() }
    }

    /// Sends a command on one of the connections, and applies the invalidations before its reply.
    fn call(&mut self, connection: usize, line: &str) -> Value {
        self.clients[connection].send(line);
        loop {
            match self.clients[connection].value() {
                Value::Push(parts) if parts[1] == Value::Nil => self.values.clear(),
                Value::Push(parts) => {
                    elements(&parts[1]).iter().for_each(|key| _ = self.values.remove(&text(key)));
                }
                reply => return reply,
            }
        }
    }

    fn read(&mut self, key: &str) {
        let value = number(&self.call(0, &format!("GET {key}"))).unwrap();
        self.values.insert(key.to_owned(), value);
    }

    /// Sends a command on the connection that receives the invalidations.
    fn poll(&mut self, line: &str) {
        self.call(self.clients.len() - 1, line);
    }
}

/// A transaction replies as soon as it is decided, and applies some writes later. Its keys must be
/// invalidated anyway.
#[test]
fn invalidations_precede_the_reply_to_any_later_command() {
    const SCRIPT: &str = "for _, key in ipairs(KEYS) do redis.call('set', key, ARGV[1]) end";
    Setup::new().timing(|timing| timing.preempted_percent = 10).run(|cluster| {
        let keys = cluster.keys_everywhere("key");
        let [a, b, c] = &keys[..] else { unreachable!() };
        let modes = [(1, ""), (2, "BCAST"), (3, "REDIRECT"), (1, "BCAST REDIRECT")];
        let mut caches = modes.map(|(id, options)| Cache::new(cluster, id, options));
        let mut writers = [1, 2, 3].map(|id| cluster.connect(id));
        // The caches take turns, so that each polls right after the reply to a write.
        for n in 0..80 {
            let (cache, writer) = (&mut caches[n / 20], &mut writers[n % 3]);
            cache.poll("PING");
            keys.iter().for_each(|key| cache.read(key));
            let sets = [a, b, c].map(|key| format!("SET {key} {n}"));
            let reply = match n % 4 {
                0 => writer.pipeline(&sets).concat(),
                1 => writer.call(&format!("MSET {a} {n} {b} {n} {c} {n}")),
                2 => writer.exec(&sets),
                _ => writer.call_words(&["EVAL", SCRIPT, "3", a, b, c, &n.to_string()]),
            };
            assert!(!reply.contains('-'), "{reply}");
            cache.poll(["PING", "TIME", "NONSENSE", "DBSIZE", "GET other"][n % 5]);
            assert_eq!(cache.values, BTreeMap::new(), "mode {:?}", modes[n / 20]);
        }
    });
}

/// Node 1 is paused and then cut off from node 2, and node 2 is killed. Node 3 keeps writing.
#[test]
fn cache_is_never_stale_under_faults() {
    Setup::new().with("partitions: 3").ignoring_absences().run(|cluster| {
        let keys = cluster.keys_everywhere("copy");
        let (mut cache, mut writer) = (Cache::new(cluster, 1, ""), cluster.connect(3));
        let mut write_during = |fault: &dyn Fn(), repair: &dyn Fn()| {
            cache.poll("PING");
            keys.iter().for_each(|key| cache.read(key));
            fault();
            for key in &keys {
                cluster.wait_for("the key is writable", seconds(2), || {
                    writer.call(&format!("INCR {key}")).parse::<u64>().ok()
                });
            }
            repair();
            cache.poll("GET other");
            assert_eq!(cache.values, BTreeMap::new());
        };
        let settle = || cluster.advance(seconds(2));
        write_during(&|| (), &|| ());
        write_during(&|| cluster.pause(1), &|| cluster.resume(1));
        settle();
        write_during(&|| cluster.cut(1, 2), &|| ());
        cluster.heal();
        settle();
        write_during(&|| cluster.kill(2), &|| ());
        write_during(&|| cluster.start(2), &|| ());
        settle();

        // Without faults and writes, values stay in the cache.
        cache.poll("PING");
        keys.iter().for_each(|key| cache.read(key));
        cache.poll("PING");
        assert_eq!(cache.values.len(), keys.len());
    });
}

/// Returns the numbers of tracking clients, keys, items and prefixes on node 1.
fn statistics(cluster: &Cluster) -> [String; 4] {
    let names = ["clients", "total_keys", "total_items", "total_prefixes"];
    names.map(|name| cluster.connect(1).info(&format!("tracking_{name}")))
}

/// The keys of the `MSET` have three leaders.
#[test]
fn broadcast_client_receives_one_message_per_prefix() {
    Setup::new().run(|cluster| {
        let (mut client, mut writer) = (resp3(cluster, 1), cluster.connect(2));
        assert_eq!(client.call("CLIENT TRACKING ON BCAST PREFIX a PREFIX b"), "OK");
        assert_eq!(statistics(cluster), ["1", "0", "0", "2"]);
        let keys = ["a", "b", "c"].map(|prefix| cluster.keys_everywhere(prefix));
        for round in 0..20 {
            assert_eq!(writer.call(&format!("MSET {} 1", keys.concat().join(" 1 "))), "OK");
            // Alternate between waiting for the first message and asking at once.
            let mut messages = Vec::from_iter((round % 2 == 0).then(|| client.reply()));
            messages.extend(pushed(&mut client, "PING"));
            assert_eq!(messages.len(), 2, "{messages:?}");
            for (message, keys) in messages.iter().zip(&keys) {
                assert!(keys.iter().all(|key| message.contains(key)), "{messages:?}");
            }
        }
        // A `PING` that is pipelined behind the client's own write follows the invalidation.
        client.send_all(&[&format!("SET {} 2", keys[0][2]), "PING"]);
        let pushes = [receive(&mut client).0, receive(&mut client).0].concat();
        assert_eq!(pushes, [format!("[\"invalidate\" [\"{}\"]]", keys[0][2])]);
    });
}

#[test]
fn lowering_the_limit_of_tracked_keys_invalidates_the_excess() {
    Setup::new().run(|cluster| {
        let mut client = resp3(cluster, 1);
        for options in ["ON BCAST PREFIX a", "OFF", "ON"] {
            assert_eq!(client.call(&format!("CLIENT TRACKING {options}")), "OK");
        }
        (0..9).for_each(|key| assert_eq!(client.call(&format!("GET {key}")), "nil"));
        assert_eq!(statistics(cluster), ["1", "9", "9", "0"]);
        assert_eq!(cluster.call(1, "CONFIG SET tracking-table-max-keys 2"), "OK");
        assert_eq!(pushed(&mut client, "PING").len(), 7);
        assert_eq!(statistics(cluster), ["1", "2", "2", "0"]);
    });
}

/// A client that still received invalidations would be instructed to drop its cache.
#[test]
fn former_target_of_a_redirect_ignores_a_silent_node() {
    Setup::new().run(|cluster| {
        let [mut source, mut target, mut other] = [1; 3].map(|id| resp3(cluster, id));
        // Node 1 keeps fetching invalidations for another client.
        assert_eq!(other.call("CLIENT TRACKING ON"), "OK");
        let id = target.call("CLIENT ID");
        assert_eq!(source.call(&format!("CLIENT TRACKING ON REDIRECT {id}")), "OK");
        assert_eq!(source.call("CLIENT TRACKING OFF"), "OK");
        pushed(&mut target, "PING");
        cluster.pause(3);
        target.send("PING");
        assert_eq!(target.reply_within(ms(10)).as_deref(), Some("PONG"));
    });
}

/// Six writers and a polling client keep syncs and transactions interleaved. Each `MSET` has its
/// own keys, which have three leaders.
#[test]
fn concurrent_transactions_are_not_split_for_broadcast_clients() {
    Setup::new().run(|cluster| {
        let (tags, mut client) = (cluster.keys_everywhere("tag"), resp3(cluster, 1));
        assert_eq!(client.call("CLIENT TRACKING ON BCAST"), "OK");
        let mut writers = [1, 2, 3, 1, 2, 3].map(|id| cluster.connect(id));
        let names: Vec<String> = (0..120).map(|number| format!("<{number}>")).collect();
        let mut messages = Vec::new();
        for names in names.chunks(writers.len()) {
            for (writer, name) in writers.iter_mut().zip(names) {
                let keys: Vec<_> = tags.iter().map(|tag| format!("{{{tag}}}{name}")).collect();
                writer.send(&format!("MSET {} 1", keys.join(" 1 ")));
                client.send("PING");
            }
            for writer in &mut writers {
                messages.extend(receive(&mut client).0);
                assert_eq!(writer.reply(), "OK");
            }
        }
        messages.extend(pushed(&mut client, "PING"));
        for name in names {
            assert!(
                messages.iter().any(|text| text.matches(&name).count() == 3),
                "{name} is split"
            );
        }
    });
}

#[test]
fn client_that_switches_to_broadcast_mode_forgets_the_keys_that_it_has_read() {
    Setup::new().run(|cluster| {
        let mut client = cluster.connect(1);
        client.pipeline(&["HELLO 3", "CLIENT TRACKING ON", "GET old"]);
        client.pipeline(&["CLIENT TRACKING OFF", "CLIENT TRACKING ON BCAST PREFIX new"]);
        assert_eq!(cluster.connect(2).pipeline(&["SET old 1", "SET new 1"]), ["OK"; 2]);
        assert!(client.reply().ends_with(r#"["invalidate" ["new"]]"#));
        assert_eq!(client.reply_within(ms(100)), None);
    });
}
