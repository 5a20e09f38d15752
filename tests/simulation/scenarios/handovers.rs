//! Keyspace events, invalidations and the order of blocked clients, while a transfer, split or merge
//! changes the leader of their keys.

use super::blocking::block;
use super::split_faults::begin;
use super::splits::{HIGH, LOW, merge, partitions, settle, split};
use crate::connection::Connection;
use crate::plan::CLIENT_PORT;
use crate::scripted::{Client, Cluster, Condition, LinkKind, Point, Rule, Setup, ms, seconds};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// The setting with which a delay of 1.4 s does not make a node suspected.
const PATIENT: &str = "replication: { segment: 1MiB, election_timeout: 2s }";

/// Starts transferring a key's partition from its leader to another node.
#[track_caller]
fn transfer(cluster: &Cluster, key: &str, from: u16, to: u16) {
    let line = format!("CLUSTER TRANSFER {} {to}", cluster.partition_of(key));
    assert_eq!(cluster.call(from, &line), "1");
}

/// Like [`transfer`], on a leader that reaches no quorum. The reply would wait for the audit log.
fn transfer_without_reply(cluster: &Cluster, key: &str, from: u16, to: u16) {
    let mut client = cluster.connect(from);
    client.send(&format!("CLUSTER TRANSFER {} {to}", cluster.partition_of(key)));
    cluster.advance(ms(10));
}

/// Asserts that the workers receive the elements 0, 1, 2 and so on.
#[track_caller]
fn assert_served_in_order(key: &str, workers: impl IntoIterator<Item = Client>) {
    for (place, mut worker) in workers.into_iter().enumerate() {
        assert_eq!(worker.reply(), format!(r#"["{key}" "{place}"]"#));
    }
}

/// Enables all keyspace events, and subscribes to them.
fn subscribe(cluster: &Cluster, id: u16) -> Client {
    let mut client = cluster.connect(id);
    assert_eq!(client.call("CONFIG SET notify-keyspace-events KAm"), "OK");
    assert!(client.call("PSUBSCRIBE __keyspace@0__:*").contains("psubscribe"));
    client
}

/// Returns the events, such as `a set`, that arrive until none has arrived for 2 s.
fn events(subscriber: &mut Client) -> Vec<String> {
    let messages = std::iter::from_fn(|| subscriber.reply_within(seconds(2)));
    let event = |message: String| message.rsplit("__:").next().unwrap().replace(['"', ']'], "");
    messages.map(event).collect()
}

#[test]
fn new_leader_waits_for_the_clients_of_a_slow_node() {
    Setup::new().with(PATIENT).detects(Rule::NewLeadersCallTheRoll).run(|cluster| {
        let key = cluster.key_on(1, "jobs");
        let workers = [3, 2, 1].map(|id| block(cluster, id, &format!("BLPOP {key} 0")));
        cluster.stall(3, 2, LinkKind::Data);
        transfer(cluster, &key, 1, 2);
        cluster.advance(ms(100));
        let newcomer = block(cluster, 2, &format!("BLPOP {key} 0"));
        assert_eq!(cluster.call(2, &format!("RPUSH {key} 0 1 2 3")), "4");
        cluster.advance(ms(1_300));
        cluster.heal();
        assert_served_in_order(&key, workers.into_iter().chain([newcomer]));
    });
}

#[test]
fn new_leader_does_not_wait_for_the_clients_of_a_failed_node() {
    for fault in [Cluster::kill, Cluster::pause, |cluster: &Cluster, id| cluster.cut_power(&[id])] {
        Setup::new().run(|cluster| {
            let key = cluster.key_on(1, "jobs");
            let [_failed, worker] = [3, 2].map(|id| block(cluster, id, &format!("BLPOP {key} 0")));
            cluster.stall(3, 2, LinkKind::Data);
            transfer(cluster, &key, 1, 2);
            cluster.advance(ms(50));
            fault(cluster, 3);
            let failed = cluster.now();
            assert_eq!(cluster.call(2, &format!("RPUSH {key} 0")), "1");
            assert_served_in_order(&key, [worker]);
            assert!(cluster.now() - failed < seconds(1));
        });
    }
}

/// The slow node has no replica, and is paused from the seal on.
#[test]
fn children_of_a_split_or_merge_wait_for_the_clients_of_a_slow_node() {
    Setup::elastic().nodes(4).with(PATIENT).detects(Rule::NewLeadersCallTheRoll).run(|cluster| {
        // The balancer would otherwise give the slow node a replica of a child, during the merge.
        cluster.admin("moves pause");
        for _change in ["split", "merge"] {
            let (parents, map) = (partitions(cluster), cluster.map(1));
            let holds =
                |id: &u16| map.placement.replicas(parents[0]).iter().any(|one| one.0 == *id);
            let (replicas, others): (Vec<u16>, Vec<u16>) =
                cluster.ids().into_iter().partition(holds);
            let (fast, slow) = (replicas[0], others[0]);
            let queues = [LOW, HIGH].map(|key| {
                (key, [slow, fast].map(|id| block(cluster, id, &format!("BLPOP {key} 0"))))
            });
            begin(cluster);
            cluster.pause_at(fast, Point::Inheriting);
            cluster.pause(slow);
            cluster.resume(fast);
            for key in [LOW, HIGH] {
                assert_eq!(cluster.call(fast, &format!("RPUSH {key} 0 1")), "2");
            }
            cluster.advance(ms(1_200));
            cluster.resume(slow);
            queues.into_iter().for_each(|(key, workers)| assert_served_in_order(key, workers));
            settle(cluster, 1);
            // The pause may have outlasted the slow node's serving lease, which its next ping renews.
            cluster.advance(ms(600));
        }
    });
}

#[test]
fn client_keeps_its_turn_while_its_wake_up_is_delayed() {
    Setup::new().with(PATIENT).detects(Rule::TurnsOutlastDelays).run(|cluster| {
        let key = cluster.key_on(1, "jobs");
        let workers = [3, 2].map(|id| block(cluster, id, &format!("BLPOP {key} 0")));
        cluster.stall(1, 3, LinkKind::Data);
        assert_eq!(cluster.call(1, &format!("RPUSH {key} 0 1")), "2");
        cluster.advance(ms(1_400));
        cluster.heal();
        assert_served_in_order(&key, workers);
    });
}

/// The first worker's pop reaches the old leader during the transfer, and the new leader late.
#[test]
fn pop_that_a_transfer_rejects_keeps_its_turn() {
    Setup::new().with(PATIENT).detects(Rule::TransfersFreezeQueues).run(|cluster| {
        let key = cluster.key_on(1, "jobs");
        let workers = [3, 1].map(|id| block(cluster, id, &format!("BLPOP {key} 0")));
        cluster.cut_only(&[(1, 3)]);
        assert_eq!(cluster.call(1, &format!("RPUSH {key} 0 1")), "2");
        cluster.cut_only(&[(1, 3), (1, 2)]);
        transfer_without_reply(cluster, &key, 1, 2);
        cluster.cut_only(&[(1, 2)]);
        cluster.advance(ms(100));
        cluster.cut_only(&[(3, 2)]);
        cluster.advance(ms(500));
        cluster.heal();
        assert_served_in_order(&key, workers);
    });
}

/// Each client that stayed in the queue would keep its turn for a second.
#[test]
fn clients_that_time_out_during_a_failed_transfer_leave_their_queue() {
    Setup::new().with(PATIENT).run(|cluster| {
        let key = cluster.key_on(1, "jobs");
        let gone = [1, 2, 1, 2].map(|id| block(cluster, id, &format!("BLPOP {key} 1")));
        let mut worker = block(cluster, 2, &format!("BLPOP {key} 0"));
        cluster.pause(3);
        transfer(cluster, &key, 1, 3);
        assert_eq!(gone.map(|mut client| client.reply()), ["nil"; 4]);
        cluster.advance(seconds(2));
        assert_eq!(cluster.call(1, &format!("RPUSH {key} 0")), "1");
        assert_eq!(worker.reply_within(ms(100)), Some(format!(r#"["{key}" "0"]"#)));
    });
}

#[test]
fn client_keeps_its_turn_while_the_new_leader_of_another_key_is_slow() {
    Setup::new().with(PATIENT).detects(Rule::HandoversAreNoStalls).run(|cluster| {
        let [urgent, jobs] =
            [(1, "urgent"), (3, "jobs")].map(|(id, name)| cluster.key_on(id, name));
        let lines = [format!("BLPOP {urgent} {jobs} 0"), format!("BLPOP {jobs} 0")];
        let workers = lines.map(|line| block(cluster, 3, &line));
        cluster.stall(3, 2, LinkKind::Data);
        transfer(cluster, &urgent, 1, 2);
        cluster.advance(ms(100));
        assert_eq!(cluster.call(3, &format!("RPUSH {jobs} 0 1")), "2");
        cluster.advance(ms(1_300));
        cluster.heal();
        assert_served_in_order(&jobs, workers);
    });
}

/// The restarted node is the last known leader of `urgent`, but its partition has no quorum.
#[test]
fn new_link_to_a_former_leader_delays_no_other_queue() {
    Setup::new().nodes(5).with("partitions: 5").run(|cluster| {
        let [urgent, jobs] =
            [(1, "urgent"), (4, "jobs")].map(|(id, name)| cluster.key_on(id, name));
        let lines = [format!("BLPOP {urgent} {jobs} 0"), format!("BLPOP {jobs} 0")];
        let [_first, mut second] = lines.map(|line| block(cluster, 5, &line));
        (1..=3).for_each(|id| cluster.kill(id));
        cluster.launch(1);
        cluster.advance(ms(1_800));
        assert_eq!(cluster.call(5, &format!("RPUSH {jobs} 0 1")), "2");
        assert!(second.reply_within(ms(600)).is_some());
    });
}

/// The old leader's disk hangs, so it learns of the commit only as a follower. After 4 s, it has
/// even given up on the reply.
#[test]
fn old_leader_sends_the_events_of_writes_that_its_successor_commits() {
    for delay in [ms(300), seconds(4)] {
        Setup::new().with(PATIENT).detects(Rule::ProposersSendEvents).run(|cluster| {
            let (key, mut subscriber) = (cluster.key_on(1, "jobs"), subscribe(cluster, 2));
            let (mut cache, mut writer) = (cluster.connect(3), cluster.connect(1));
            cache.pipeline(&["HELLO 3", "CLIENT TRACKING ON", &format!("LLEN {key}")]);
            assert_eq!(subscriber.reply().matches("keymiss").count(), 1);
            cluster.impose(1, Condition::HungDisk);
            cluster.cut_one_way(1, 3);
            writer.send_all(&[format!("RPUSH {key} a"), format!("LPOP {key}")]);
            cluster.advance(ms(20));
            transfer(cluster, &key, 1, 2);
            cluster.advance(ms(100));
            cluster.heal();
            assert_eq!(cluster.leader_of(&key, 2), Some(2));
            assert!(cache.call("PING").contains("invalidate"));
            cluster.advance(delay);
            cluster.lift(1, Condition::HungDisk);
            let expected = ["rpush", "lpop", "del"].map(|event| format!("{key} {event}"));
            assert_eq!(events(&mut subscriber), expected);
        });
    }
}

/// The old leader learns of the commit during the transfer, too late to log it.
#[test]
fn transaction_that_both_leaders_apply_has_its_events_sent_once() {
    Setup::new().with(PATIENT).detects(Rule::EventsWaitForTheMarker).run(|cluster| {
        let [one, three] = [1, 3].map(|id| cluster.key_on(id, "key"));
        let (mut subscriber, mut writer) = (subscribe(cluster, 2), cluster.connect(1));
        cluster.cut_only(&[(3, 1)]);
        writer.send(&format!("MSET {one} x {three} y"));
        cluster.advance(ms(50));
        cluster.cut_only(&[(3, 1), (1, 2)]);
        transfer_without_reply(cluster, &one, 1, 2);
        cluster.cut_only(&[(1, 2)]);
        cluster.advance(ms(500));
        cluster.heal();
        assert_eq!(writer.reply(), "OK");
        let mut expected = [one, three].map(|key| format!("{key} set"));
        let mut received = events(&mut subscriber);
        expected.sort();
        received.sort();
        assert_eq!(received, expected);
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn busy_keys_keep_their_events_and_their_queues_through_many_handovers() {
    Setup::elastic().timing(|timing| timing.disk_ms = 10).run(|cluster| {
        let (mut subscriber, is_stopped) = (subscribe(cluster, 2), Rc::new(Cell::new(false)));
        let lines =
            ["INCR a".to_owned(), "INCR b".to_owned(), format!("MSET {{{LOW}}}m 1 {{{HIGH}}}m 1")];
        let counts = [1, 2, 3].map(|_| Rc::new(Cell::new(0)));
        for id in 1..=3 {
            for (line, count) in lines.iter().cloned().zip(counts.clone()) {
                let is_stopped = is_stopped.clone();
                cluster.spawn(async move {
                    let mut connection = Connection::open(id, CLIENT_PORT).await.unwrap();
                    while !is_stopped.get() {
                        let reply = connection.call(&line).await.unwrap();
                        assert!(!reply.is_error(), "{line}: {reply:?}");
                        count.set(count.get() + 1);
                    }
                });
            }
        }
        for round in 0..6 {
            let key = format!("{{{LOW}}}jobs");
            let line = format!("BLPOP {key} 0");
            let workers: Vec<Client> = (0..24).map(|n| block(cluster, 1 + n % 3, &line)).collect();
            if round % 2 == 0 {
                split(cluster)
            } else {
                merge(cluster)
            }
            for (step, to) in [2, 3, 1, 3, 2, 1].into_iter().enumerate() {
                let elements = [0, 1, 2, 3].map(|n| (4 * step + n).to_string()).join(" ");
                cluster.call(to, &format!("RPUSH {key} {elements}"));
                for id in partitions(cluster) {
                    (1..=3).for_each(|on| {
                        drop(cluster.call(on, &format!("CLUSTER TRANSFER {id} {to}")))
                    });
                }
                cluster.advance(ms(60));
            }
            assert_served_in_order(&key, workers);
        }
        is_stopped.set(true);
        cluster.step_until("the writers stop", || Rc::strong_count(&is_stopped) == 1);
        let mut received: BTreeMap<String, u32> = BTreeMap::new();
        events(&mut subscriber).into_iter().for_each(|one| *received.entry(one).or_default() += 1);
        let [a, b, both] = counts.map(|count| count.get());
        let names =
            ["a incrby", "b incrby", "{a}m set", "{b}m set", "{b}jobs rpush", "{b}jobs lpop"];
        assert_eq!(names.map(|name| received[name]), [a, b, both, both, 36, 144]);
    });
}
