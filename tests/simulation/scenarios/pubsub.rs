//! Pub/sub and keyspace notifications across nodes, under faults.

use crate::machine::Exit;
use crate::plan::CLIENT_PORT;
use crate::scripted::{Client, Cluster, IN_MEMORY, LinkKind, Rule, Setup, ms, seconds};
use std::collections::BTreeSet;

#[track_caller]
fn subscriber(cluster: &Cluster, id: u16, line: &str) -> Client {
    let mut client = cluster.connect(id);
    assert!(client.call(line).contains("subscribe"));
    client
}

/// Publishes the next 20 numbers through each of the nodes, without waiting for replies. Returns
/// the messages as pairs of a node and a number.
fn publish(publishers: &mut [Client], next: &mut u32) -> Vec<(usize, u32)> {
    let numbers = *next..*next + 20;
    *next = numbers.end;
    let messages = numbers.flat_map(|n| (0..3).map(move |node| (node, n))).collect::<Vec<_>>();
    messages
        .iter()
        .for_each(|(node, n)| publishers[*node].send(&format!("PUBLISH news {node}:{n}")));
    messages
}

/// Every node publishes numbered messages to subscribers on nodes 1 and 2, during each fault and
/// after its repair. Only the messages during a fault may be lost.
#[test]
fn messages_are_ordered_and_not_duplicated_under_faults() {
    Setup::new().with("partitions: 3").run(|cluster| {
        let listeners = [1, 2].map(|id| subscriber(cluster, id, "SUBSCRIBE news"));
        let (mut publishers, mut next) = ([1, 2, 3].map(|id| cluster.connect(id)), 0);
        let mut due = publish(&mut publishers, &mut next);
        for fault in ["cut", "pause", "kill"] {
            cluster.advance(ms(50));
            match fault {
                "cut" => cluster.cut(1, 2),
                "pause" => cluster.pause(3),
                // The node dies in the middle of the next messages.
                _ => cluster.after(ms(30), |cluster| cluster.machine(3).kill(Exit::Crash)),
            }
            for _ in 0..if fault == "cut" { 6 } else { 2 } {
                publish(&mut publishers, &mut next);
                cluster.advance(seconds(1));
            }
            for id in [1, 2] {
                assert_ne!(cluster.connect(id).info("pubsub_messages_lost"), "0");
            }
            cluster.heal();
            cluster.resume(3);
            cluster.start_all();
            cluster.advance(seconds(2));
            if fault != "cut" {
                publishers[2] = cluster.connect(3);
            }
            due.extend(publish(&mut publishers, &mut next));
        }
        // Connections go to the worker threads in turn, and every thread knows both subscribers.
        let counts = [1, 1, 2, 2, 3, 3].map(|id| cluster.call(id, "PUBSUB NUMSUB news"));
        assert_eq!(counts, ["[\"news\" 2]"; 6]);
        assert_eq!(cluster.call(1, "PUBLISH news end"), "2");
        listeners.into_iter().for_each(|listener| check_deliveries(listener, &due));
    });
}

/// Reads up to the message `end`. Checks each publisher's order, and that all of `due` has arrived.
#[track_caller]
fn check_deliveries(mut listener: Client, due: &[(usize, u32)]) {
    let mut delivered = [const { Vec::new() }; 3];
    while let Some((node, n)) = listener.reply().split('"').nth(5).unwrap().split_once(':') {
        delivered[node.parse::<usize>().unwrap()].push(n.parse::<u32>().unwrap());
    }
    for numbers in &delivered {
        assert!(numbers.is_sorted_by(|one, next| one < next), "repeated or reordered: {numbers:?}");
    }
    assert_eq!(due.iter().find(|(node, n)| !delivered[*node].contains(n)), None, "a lost message");
}

#[test]
fn keyspace_events_reach_subscribers_on_other_nodes() {
    Setup::new().run(|cluster| {
        assert_eq!(cluster.call(1, "CONFIG SET notify-keyspace-events KEA"), "OK");
        let is_set = |id| cluster.call(id, "CONFIG GET notify-keyspace-events").contains("AKE");
        assert!(cluster.ids().into_iter().all(is_set));

        let [a, b, c] = &cluster.keys_everywhere("key")[..] else { unreachable!() };
        let mut listener = subscriber(cluster, 2, "PSUBSCRIBE __keyspace@0__:*");
        for (line, events) in [
            (format!("MSET {a} 1 {b} 2 {c} 3"), &[(a, "set"), (b, "set"), (c, "set")][..]),
            (format!("RENAME {a} {b}"), &[(a, "rename_from"), (b, "rename_to")]),
            (format!("DEL {a} {b} {c}"), &[(b, "del"), (c, "del")]),
            (format!("LPUSH {a} x"), &[(a, "lpush")]),
            (format!("LMOVE {a} {c} LEFT LEFT"), &[(c, "lpush"), (a, "lpop"), (a, "del")]),
            (format!("SET {b} 1 PX 200"), &[(b, "set"), (b, "expire"), (b, "expired")]),
        ] {
            cluster.call(3, &line);
            let message = |(key, event): &(&String, &str)| {
                Some(format!(r#"["pmessage" "__keyspace@0__:*" "__keyspace@0__:{key}" "{event}"]"#))
            };
            // An expiry is reported within about 1 s.
            let received =
                BTreeSet::from_iter(events.iter().map(|_| listener.reply_within(ms(1_200))));
            assert_eq!(received, events.iter().map(message).collect(), "{line}");
        }

        cluster.kill(3);
        cluster.start(3);
        assert!(is_set(3), "the setting survives a restart");
    });
}

#[test]
fn write_to_an_eventual_table_emits_one_event() {
    let table = "tables: [{ index: 2, mode: eventual, replicas: 3, write: 3 }]";
    Setup::new().with("partitions: 3").with(table).run(|cluster| {
        let mut client = cluster.connect_to_table(1, 2);
        assert_eq!(client.call("CONFIG SET notify-keyspace-events EA"), "OK");
        let mut listener = subscriber(cluster, 2, "PSUBSCRIBE __keyevent@2__:*");
        // The second `SET` overwrites a tombstone.
        for (line, event) in [("SET key 1", "set"), ("DEL key", "del"), ("SET key 2", "set")] {
            client.call(line);
            assert!(listener.reply().ends_with(&format!(":{event}\" \"key\"]")), "{line}");
        }
        assert_eq!(listener.reply_within(seconds(2)), None);
    });
}

#[test]
fn joining_node_publishes_to_all_subscribers_or_rejects_the_message() {
    Setup::new().with("partitions: 4").run(|cluster| {
        let _subscribers = [1, 2, 3].map(|id| subscriber(cluster, id, "SUBSCRIBE news"));
        cluster.cut(3, cluster.machine(4).id);
        cluster.launch_joining(4, 1);
        let connect = || cluster.try_connect(4, CLIENT_PORT).ok();
        let mut publisher = cluster.wait_for("node 4 listens", seconds(1), connect);
        cluster.after(ms(200), Cluster::heal);
        let mut replies = std::iter::repeat_with(|| publisher.call("PUBLISH news hello"));
        assert!(replies.next().unwrap().starts_with("-LOADING"));
        assert_eq!(replies.find(|reply| !reply.starts_with("-LOADING")).unwrap(), "3");
    });
}

/// Node 2 serves as soon as it has reached node 1.
#[test]
fn restarted_node_does_not_publish_before_a_slow_peer_has_sent_its_subscriptions() {
    Setup::new().detects(Rule::NewNodesAwaitSubscriptions).run(|cluster| {
        let _subscriber = subscriber(cluster, 3, "SUBSCRIBE news");
        cluster.kill(2);
        cluster.pause(3);
        cluster.launch(2);
        let connect = || cluster.try_connect(2, CLIENT_PORT).ok();
        let mut publisher = cluster.wait_for("node 2 listens", seconds(1), connect);
        while publisher.call("PING").starts_with("-LOADING") {}
        cluster.after(ms(50), |cluster| cluster.resume(3));
        assert_eq!(publisher.call("PUBLISH news hello"), "1");
    });
}

/// The map on node 2's disk does not list node 4.
#[test]
fn restarted_node_publishes_to_a_node_that_has_joined_in_the_meantime() {
    Setup::new().with("partitions: 4").run(|cluster| {
        cluster.kill(2);
        cluster.join(1);
        let _subscribers = [1, 3, 4].map(|id| subscriber(cluster, id, "SUBSCRIBE news"));
        cluster.pause(4);
        cluster.launch(2);
        let connect = || cluster.try_connect(2, CLIENT_PORT).ok();
        let mut publisher = cluster.wait_for("node 2 listens", seconds(1), connect);
        while publisher.call("PING").starts_with("-LOADING") {}
        cluster.after(ms(50), |cluster| cluster.resume(4));
        assert_eq!(publisher.call("PUBLISH news hello"), "3");
    });
}

/// Node 3 confirms the subscription without node 2, which then reads the write before the update.
#[test]
fn paused_node_holds_keyspace_events_until_it_has_caught_up() {
    Setup::new().class(IN_MEMORY).detects(Rule::EventsWaitForTheCatchUp).ignoring_absences().run(
        |cluster| {
            assert_eq!(cluster.call(2, "CONFIG SET notify-keyspace-events E$"), "OK");
            let (key, mut writer) = (cluster.key_on(2, "key"), cluster.connect(2));
            cluster.pause(2);
            cluster.stall(3, 2, LinkKind::Data);
            let mut listener = subscriber(cluster, 3, "SUBSCRIBE __keyevent@0__:set");
            writer.send(&format!("SET {key} 1"));
            cluster.resume(2);
            cluster.after(ms(100), Cluster::heal);
            assert_eq!(writer.reply(), "OK");
            assert!(listener.reply_within(seconds(1)).is_some_and(|event| event.contains(&key)));
        },
    );
}

/// Each thread of node 3 has a subscriber. The second thread answers node 2's probe while the
/// update of the first is still on its way.
#[test]
fn paused_node_waits_for_the_subscriptions_of_every_thread() {
    Setup::new().class(IN_MEMORY).detects(Rule::EveryThreadAnswersAProbe).ignoring_absences().run(
        |cluster| {
            let mut publishers = [2, 2].map(|id| cluster.connect(id));
            assert!(publishers.iter_mut().all(|publisher| publisher.call("PING") == "PONG"));
            cluster.pause(2);
            cluster.stall(3, 2, LinkKind::DataOf(0));
            let _subscribers = [3, 3].map(|id| subscriber(cluster, id, "SUBSCRIBE news"));
            publishers.iter_mut().for_each(|publisher| publisher.send("PUBLISH news hello"));
            cluster.resume(2);
            cluster.after(ms(100), Cluster::heal);
            assert_eq!(publishers.map(|mut publisher| publisher.reply()), ["2"; 2]);
        },
    );
}

/// Node 2 runs and answers pings, so it has no reason to catch up before it publishes.
#[test]
fn subscription_is_not_confirmed_while_a_responsive_node_lacks_it() {
    Setup::new().run(|cluster| {
        let mut listener = cluster.connect(3);
        cluster.stall(3, 2, LinkKind::Data);
        listener.send("SUBSCRIBE news");
        assert_eq!(listener.reply_within(ms(1_200)), None);
        cluster.heal();
        assert!(listener.reply().contains("subscribe"));
    });
}

#[test]
fn reply_to_publish_precedes_the_clients_own_message() {
    Setup::new().run(|cluster| {
        let mut client = cluster.connect(1);
        client.pipeline(&["HELLO 3", "SUBSCRIBE news"]);
        let message = r#"["message" "news" "hello"]"#;
        assert_eq!(client.call("PUBLISH news hello"), "1");
        assert!(client.reply().ends_with(message));
        assert_eq!(client.exec(&["PING", "PUBLISH news hello"]), "[PONG 1]");
        assert!(client.reply().ends_with(message));
    });
}

#[test]
fn hash_fields_that_expire_emit_the_events_of_redis() {
    Setup::new().run(|cluster| {
        assert_eq!(cluster.call(1, "CONFIG SET notify-keyspace-events KA"), "OK");
        let mut listener = subscriber(cluster, 2, "SUBSCRIBE __keyspace@0__:h");
        for (line, expected) in [
            ("HSETEX h FIELDS 2 ex 1 f v", &["hset"][..]),
            ("HEXPIRE h 0 FIELDS 1 ex", &["hdel"]),
            ("HGETEX h FIELDS 1 f EX 60", &["hexpire"]),
            ("HGETEX h PERSIST FIELDS 1 f", &["hpersist"]),
            ("HGETEX h PXAT 1 FIELDS 1 f", &["hdel", "del"]),
            ("HSETEX h FIELDS 1 f v PX 50", &["hset", "hexpire", "hexpired", "del"]),
            ("HSETEX h FIELDS 2 f v g w", &["hset"]),
            ("HSETEX h EX 0 FIELDS 1 f v", &["hset", "hdel"]),
        ] {
            assert!(!cluster.call(1, line).starts_with('-'), "{line}");
            let messages = std::iter::from_fn(|| listener.reply_within(ms(500)));
            let events = messages.map(|message| message.rsplit('"').nth(1).unwrap().to_owned());
            assert_eq!(events.collect::<Vec<_>>(), expected, "{line}");
        }
    });
}
