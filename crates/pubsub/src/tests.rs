//! Tests of the updates between the subscription tables of two nodes.
//!
//! The whole-cluster simulator checks the order and the delivery of messages under faults.

use super::updates::{SubscriberCount, SubscriptionUpdate, UpdateAcks, UpdateRecipient};
use super::{MessageRule, SubscriptionTable, TopicKind, WorkerId, worker_bit};
use TopicKind::Channel;
use quorate_base::ids::NodeId;
use quorate_base::rules::broken;

type Table = SubscriptionTable<()>;

/// The node that has the subscribers.
const HOME: NodeId = NodeId(1);

fn table(node: NodeId) -> Table {
    Table::new(WorkerId { node, worker: 0 }, 7)
}

fn update(subscriber_counts: Vec<SubscriberCount>) -> SubscriptionUpdate {
    let (begins, ends, flushes_invalidations) = (false, false, false);
    SubscriptionUpdate {
        worker: 0,
        number: 0,
        begins,
        ends,
        flushes_invalidations,
        subscriber_counts,
    }
}

/// Returns the table of [`HOME`] with these subscriptions, and another node's up-to-date table.
fn linked(subscriptions: &[(u64, &str)]) -> (Table, Table) {
    let (mut home, mut other) = (table(HOME), table(NodeId(2)));
    for (client, channel) in subscriptions {
        home.subscribe(Channel, channel.as_bytes(), *client, ());
        other.apply_update(HOME, &update(home.take_changes()));
    }
    (home, other)
}

fn reconnect(home: &Table, other: &mut Table) {
    other.cut(HOME, false);
    let [counts] = home.full_sync().try_into().unwrap();
    other.apply_update(HOME, &SubscriptionUpdate { begins: true, ends: true, ..update(counts) });
}

/// Returns the reply of `PUBLISH`.
fn receivers(table: &Table, channel: &str) -> u64 {
    table.publish(Channel, channel.as_bytes(), |_, _| {}).clients
}

#[test]
fn message_after_confirmation_reaches_the_subscriber() {
    let ((mut home, mut other), mut acks) = (linked(&[]), UpdateAcks::default());
    let recipient = UpdateRecipient::Node(NodeId(2));
    acks.join(recipient);
    home.subscribe(Channel, b"news", 7, ());
    let number = acks.next_number();
    assert!(!acks.is_acknowledged(number), "the other node would not route a message yet");

    other.apply_update(HOME, &update(home.take_changes()));
    acks.acknowledge(recipient, number);
    assert!(acks.is_acknowledged(number));
    assert_eq!(other.publish(Channel, b"news", |_, _| {}).nodes[..], [(HOME, worker_bit(0))]);
    let mut clients = Vec::new();
    home.deliver(Channel, b"news", |_, local| clients.extend(local.keys().copied()));
    assert_eq!(clients, [7]);
}

#[test]
fn new_count_replaces_the_count_of_its_sender() {
    let (mut home, mut other) = linked(&[(1, "news"), (2, "news")]);
    let mut third = table(NodeId(3));
    third.subscribe(Channel, b"news", 3, ());
    other.apply_update(NodeId(3), &update(third.take_changes()));
    assert_eq!(receivers(&other, "news"), 3);

    (1..=2).for_each(|client| home.unsubscribe(Channel, b"news", client));
    other.apply_update(HOME, &update(home.take_changes()));
    assert_eq!(receivers(&other, "news"), 1);
    reconnect(&home, &mut other);
    assert_eq!(other.clients_of(Channel, b"news"), 1, "a full sync spares the third node's count");
}

#[test]
fn full_sync_repairs_lost_updates() {
    let (mut home, mut other) = linked(&[(1, "old"), (2, "kept")]);
    other.cut(HOME, true);
    let missed = other.publish(Channel, b"kept", |_, _| {});
    assert_eq!((missed.clients, missed.nodes.len(), missed.missed), (0, 0, 1));
    home.unsubscribe(Channel, b"old", 1);
    home.subscribe(Channel, b"new", 1, ());
    home.take_changes();

    reconnect(&home, &mut other);
    assert_eq!(["old", "kept", "new"].map(|channel| receivers(&other, channel)), [0, 1, 1]);
    assert_eq!(other.channel_count(Channel), 2);
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "a release build cannot break rules")]
fn every_broken_rule_is_detected() {
    for rule in MessageRule::ALL {
        let test = match rule {
            MessageRule::SubscriptionsAreAcknowledged => {
                message_after_confirmation_reaches_the_subscriber
            }
            MessageRule::CountsAreAbsolute => new_count_replaces_the_count_of_its_sender,
            MessageRule::LinksStartWithFullSync | MessageRule::FullSyncRemovesOmittedTopics => {
                full_sync_repairs_lost_updates
            }
        };
        let outcome = std::panic::catch_unwind(|| broken(rule, test));
        assert!(outcome.is_err(), "no test detected the disabled rule {rule:?}");
    }
}
