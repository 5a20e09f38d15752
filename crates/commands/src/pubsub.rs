//! The specs and replies of `SUBSCRIBE`, `PUBLISH`, `PUBSUB` and related commands.
//!
//! A client's session runs these commands against its worker thread's subscription table, which
//! covers the subscribers of the whole cluster.

use super::argv::Argv;
use super::command::{
    DENYOOM, ENDS_STATE, FAST, Flags, LOADING, MANY_REPLIES, MAY_REPLICATE, NAMES_KEYS, NOSCRIPT,
    PLAIN, PROBES, PUBSUB, Run, SENTINEL, STALE, Spec, doc_of_group, help,
};
pub use super::command::{PubSubCall, SubscriptionQuery};
use super::error::wrong_subcommand;
use super::key_spec::{KEY, KEYS, NO_KEYS};
use super::reply::Reply;
use TopicKind::{Channel, Pattern, Shard};
use quorate_pubsub::{SubscriptionTable, TopicKind};
use quorate_store::glob;

doc_of_group!(PubSub);

const FLAGS: Flags = PUBSUB | LOADING | STALE;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "psubscribe", arity: -2, flags: FLAGS | DENYOOM | NOSCRIPT | SENTINEL | MANY_REPLIES, keys: NO_KEYS, run: Run::PubSub(PubSubCall::Subscribe(Pattern)),
        doc: doc("2.0.0", "O(N), where N is the number of patterns to subscribe to", "Subscribes to channels by pattern.", "pattern [pattern ...]"), ..PLAIN },
    Spec { name: "publish", arity: 3, flags: FLAGS | FAST | MAY_REPLICATE, keys: NO_KEYS, run: Run::PubSub(PubSubCall::Publish(Channel)),
        doc: doc("2.0.0", "O(N+M), where N is the number of subscribers to the channel and M the number of patterns in the cluster that share its prefix", "Sends a message to a channel's subscribers on all nodes.", "channel message"), ..PLAIN },
    Spec { name: "pubsub", arity: -2, flags: 0, keys: NO_KEYS, run: Run::Container { subcommands: SUBCOMMANDS, bare: None },
        doc: doc("2.8.0", "Depends on subcommand.", "Groups the subcommands for inspecting subscriptions.", ""), ..PLAIN },
    Spec { name: "punsubscribe", arity: -1, flags: FLAGS | NOSCRIPT | SENTINEL | MANY_REPLIES, keys: NO_KEYS, run: Run::PubSub(PubSubCall::Unsubscribe(Pattern)),
        doc: doc("2.0.0", "O(N), where N is the number of patterns to unsubscribe", "Unsubscribes from channel patterns.", "[pattern [pattern ...]]"), ..PLAIN },
    Spec { name: "spublish", arity: 3, flags: FLAGS | FAST | MAY_REPLICATE, keys: KEY, run: Run::PubSub(PubSubCall::Publish(Shard)),
        doc: doc("7.0.0", "O(N) where N is the number of clients subscribed to the receiving shard channel.", "Sends a message to a shard channel's subscribers on all nodes.", "shardchannel message"), ..PLAIN },
    Spec { name: "ssubscribe", arity: -2, flags: FLAGS | DENYOOM | NOSCRIPT | MANY_REPLIES, keys: KEYS, run: Run::PubSub(PubSubCall::Subscribe(Shard)),
        doc: doc("7.0.0", "O(N) where N is the number of shard channels to subscribe to.", "Subscribes to shard channels.", "shardchannel [shardchannel ...]"), ..PLAIN },
    Spec { name: "subscribe", arity: -2, flags: FLAGS | DENYOOM | NOSCRIPT | SENTINEL | MANY_REPLIES, keys: NO_KEYS, run: Run::PubSub(PubSubCall::Subscribe(Channel)),
        doc: doc("2.0.0", "O(N) where N is the number of channels to subscribe to.", "Subscribes to channels.", "channel [channel ...]"), ..PLAIN },
    Spec { name: "sunsubscribe", arity: -1, flags: FLAGS | NOSCRIPT | MANY_REPLIES, keys: KEYS, run: Run::PubSub(PubSubCall::Unsubscribe(Shard)),
        doc: doc("7.0.0", "O(N), where N is the number of shard channels to unsubscribe", "Unsubscribes from shard channels.", "[shardchannel [shardchannel ...]]"), ..PLAIN },
    Spec { name: "unsubscribe", arity: -1, flags: FLAGS | NOSCRIPT | SENTINEL | MANY_REPLIES, keys: NO_KEYS, run: Run::PubSub(PubSubCall::Unsubscribe(Channel)),
        doc: doc("2.0.0", "O(N), where N is the number of channels to unsubscribe", "Unsubscribes from channels.", "[channel [channel ...]]"), ..PLAIN },
];

const COUNTS: &str = "O(N), where N is the number of requested channels";
const LISTS: &str = "O(N), where N is the number of active channels";

#[rustfmt::skip]
const SUBCOMMANDS: &[Spec] = &[
    Spec { name: "channels", arity: -2, flags: FLAGS | NAMES_KEYS, keys: NO_KEYS, run: Run::PubSub(PubSubCall::Query(SubscriptionQuery::Channels(Channel))),
        doc: doc("2.8.0", LISTS, "Lists the channels of the cluster that have subscribers.", "[pattern]"), ..PLAIN },
    Spec { name: "help", arity: 2, flags: LOADING | STALE, keys: NO_KEYS, run: Run::Session(help),
        doc: doc("6.2.0", "O(1)", "Lists the subcommands.", ""), ..PLAIN },
    Spec { name: "numpat", arity: 2, flags: FLAGS, keys: NO_KEYS, run: Run::PubSub(PubSubCall::Query(SubscriptionQuery::Patterns)),
        doc: doc("2.8.0", "O(1)", "Counts the patterns that clients of the cluster subscribe to.", ""), ..PLAIN },
    Spec { name: "numsub", arity: -2, flags: FLAGS, keys: NO_KEYS, run: Run::PubSub(PubSubCall::Query(SubscriptionQuery::Subscribers(Channel))),
        doc: doc("2.8.0", COUNTS, "Counts the subscribers of channels, on all nodes.", "[channel [channel ...]]"), ..PLAIN },
    Spec { name: "shardchannels", arity: -2, flags: FLAGS, keys: NO_KEYS, run: Run::PubSub(PubSubCall::Query(SubscriptionQuery::Channels(Shard))),
        doc: doc("7.0.0", LISTS, "Lists the shard channels of the cluster that have subscribers.", "[pattern]"), ..PLAIN },
    Spec { name: "shardnumsub", arity: -2, flags: FLAGS, keys: NO_KEYS, run: Run::PubSub(PubSubCall::Query(SubscriptionQuery::Subscribers(Shard))),
        doc: doc("7.0.0", COUNTS, "Counts the subscribers of shard channels, on all nodes.", "[shardchannel [shardchannel ...]]"), ..PLAIN },
];

/// Writes the reply to a `PUBSUB` query. With `only_node`, it covers only this node's clients, as
/// in Redis Cluster, whose clients add up the replies of all nodes.
pub fn write_query_reply<L>(
    query: SubscriptionQuery,
    exchange: &SubscriptionTable<L>,
    only_node: bool,
    argv: Argv<'_>,
    reply: &mut Reply<'_>,
) {
    let clients_of = |kind, channel: &[u8]| match only_node {
        true => exchange.node_clients_of(kind, channel),
        false => exchange.clients_of(kind, channel),
    };
    match query {
        SubscriptionQuery::Channels(_) if argv.len() > 3 => {
            reply.error(&wrong_subcommand("pubsub", argv.get(1)));
        }
        SubscriptionQuery::Channels(_) if argv.get(2).len() > glob::PATTERN_BYTES_MAX => {
            reply.error(glob::LONG_PATTERN);
        }
        SubscriptionQuery::Channels(kind) => {
            let pattern = (argv.len() > 2).then(|| argv.get(2));
            let matches =
                |name: &&[u8]| pattern.is_none_or(|pattern| glob::matches(pattern, name, false));
            let channels: Vec<&[u8]> = exchange
                .channels(kind)
                .filter(matches)
                .filter(|name| clients_of(kind, name) > 0)
                .collect();
            reply.array(channels.len());
            channels.iter().for_each(|name| reply.bulk(name));
        }
        SubscriptionQuery::Subscribers(kind) => {
            reply.array((argv.len() - 2) * 2);
            for channel in argv.from(2) {
                reply.bulk(channel);
                reply.int(clients_of(kind, channel).cast_signed());
            }
        }
        SubscriptionQuery::Patterns if only_node => reply.count(exchange.node_pattern_count()),
        SubscriptionQuery::Patterns => reply.count(exchange.pattern_count()),
    }
}

/// Writes the confirmation of a subscribe or unsubscribe. `topic` is `None` if the client
/// unsubscribed from all topics of a kind but had none. `left` is the client's current number of
/// subscriptions.
pub fn confirm(call: PubSubCall, topic: Option<&[u8]>, left: usize, reply: &mut Reply<'_>) {
    let arg: &[u8] = match call {
        PubSubCall::Subscribe(Channel) => b"subscribe",
        PubSubCall::Subscribe(Pattern) => b"psubscribe",
        PubSubCall::Subscribe(Shard) => b"ssubscribe",
        PubSubCall::Unsubscribe(Pattern) => b"punsubscribe",
        PubSubCall::Unsubscribe(Shard) => b"sunsubscribe",
        _ => b"unsubscribe",
    };
    reply.push(3);
    reply.bulk(arg);
    reply.bulk_or_nil(topic);
    reply.count(left);
}

/// Writes a published message for a subscriber. `pattern` is the matching pattern, if the client
/// subscribed by pattern.
pub fn message(
    kind: TopicKind,
    pattern: Option<&[u8]>,
    channel: &[u8],
    payload: &[u8],
    reply: &mut Reply<'_>,
) {
    message_head(kind, pattern, channel, reply);
    reply.bulk(payload);
}

/// Writes a [`message`] up to its payload, which is the same bulk string for every subscriber.
pub fn message_head(
    kind: TopicKind,
    pattern: Option<&[u8]>,
    channel: &[u8],
    reply: &mut Reply<'_>,
) {
    match pattern {
        Some(pattern) => {
            reply.push(4);
            reply.bulk(b"pmessage");
            reply.bulk(pattern);
        }
        None => {
            reply.push(3);
            reply.bulk(if kind == Shard { b"smessage" } else { b"message" });
        }
    }
    reply.bulk(channel);
}

/// Returns whether a RESP2 client may run the command while it has subscriptions. The replies of
/// other commands would be indistinguishable from messages.
pub(super) fn is_allowed_while_subscribed(spec: &Spec) -> bool {
    let control = PubSubCall::Subscribe(Channel);
    let subscribes = |call: PubSubCall| {
        std::mem::discriminant(&call) == std::mem::discriminant(&control)
            || matches!(call, PubSubCall::Unsubscribe(_))
    };
    match spec.run {
        Run::PubSub(call) => subscribes(call),
        _ => spec.has(PROBES | ENDS_STATE),
    }
}
