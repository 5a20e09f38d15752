//! `SUBSCRIBE`, `PUBLISH` and `PUBSUB`: the rows, and their replies.
//!
//! A session carries them out with the exchange of its arbiter, which knows the subscribers of the whole
//! cluster.

use super::argv::Argv;
use super::client::{Client, Then};
use super::facts::Facts;
use super::reply::Reply;
use super::spec::{
    CommandGroup, Doc, FAST, KEY, KEYS, LOADING, NO_KEYS, NOSCRIPT, PUBSUB, Run, STALE, Spec,
};
use TopicKind::{Channel, Pattern, Shard};
use quorate_pubsub::{Exchange, TopicKind};
use quorate_store::glob;

const fn doc(
    since: &'static str,
    complexity: &'static str,
    summary: &'static str,
    syntax: &'static str,
) -> Doc {
    Doc { group: CommandGroup::PubSub, since, complexity, summary, syntax }
}

/// What a command does with messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PubSubCall {
    /// Subscribes to what its arguments name.
    Subscribe(TopicKind),
    /// Subscribes to it no more; without arguments, to none of this kind.
    Unsubscribe(TopicKind),
    /// Publishes a message.
    Publish(TopicKind),
    /// Tells of the cluster's subscribers.
    Tell(AudienceQuery),
    /// Has the client told of changes to keys that it may have copies of.
    Track,
}

impl PubSubCall {
    /// Whether it is confirmed by messages.
    pub fn is_pushed(self) -> bool {
        matches!(self, PubSubCall::Subscribe(_) | PubSubCall::Unsubscribe(_))
    }
}

/// What there is to know of subscribers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AudienceQuery {
    /// The channels that have any, or those of them that match a pattern.
    Channels(TopicKind),
    /// How many these channels have.
    Subscribers(TopicKind),
    /// How many patterns there are.
    Patterns,
}

const FLAGS: u32 = PUBSUB | LOADING | STALE;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "psubscribe", arity: -2, flags: FLAGS | NOSCRIPT, keys: NO_KEYS, run: Run::PubSub(PubSubCall::Subscribe(Pattern)),
        doc: doc("2.0.0", "O(N) where N is the number of patterns to subscribe to.", "Listens to all channels whose names match patterns.", "pattern [pattern ...]") },
    Spec { name: "publish", arity: 3, flags: FLAGS | FAST, keys: NO_KEYS, run: Run::PubSub(PubSubCall::Publish(Channel)),
        doc: doc("2.0.0", "O(N+M) where N is the number of clients subscribed to the receiving channel and M is the number of patterns of the cluster that begin as it does.", "Sends a message to those who listen to a channel, on all nodes.", "channel message") },
    Spec { name: "pubsub", arity: -2, flags: 0, keys: NO_KEYS, run: Run::Container { subcommands: SUBCOMMANDS, bare: None },
        doc: doc("2.8.0", "Depends on subcommand.", "Holds the commands that tell of subscribers.", "") },
    Spec { name: "punsubscribe", arity: -1, flags: FLAGS | NOSCRIPT, keys: NO_KEYS, run: Run::PubSub(PubSubCall::Unsubscribe(Pattern)),
        doc: doc("2.0.0", "O(N) where N is the number of patterns to unsubscribe.", "Listens no more to channels by patterns.", "[pattern [pattern ...]]") },
    Spec { name: "spublish", arity: 3, flags: FLAGS | FAST, keys: KEY, run: Run::PubSub(PubSubCall::Publish(Shard)),
        doc: doc("7.0.0", "O(N) where N is the number of clients subscribed to the receiving shard channel.", "Sends a message to those who listen to a shard channel, on all nodes.", "shardchannel message") },
    Spec { name: "ssubscribe", arity: -2, flags: FLAGS | NOSCRIPT, keys: KEYS, run: Run::PubSub(PubSubCall::Subscribe(Shard)),
        doc: doc("7.0.0", "O(N) where N is the number of shard channels to subscribe to.", "Listens to shard channels.", "shardchannel [shardchannel ...]") },
    Spec { name: "subscribe", arity: -2, flags: FLAGS | NOSCRIPT, keys: NO_KEYS, run: Run::PubSub(PubSubCall::Subscribe(Channel)),
        doc: doc("2.0.0", "O(N) where N is the number of channels to subscribe to.", "Listens to channels.", "channel [channel ...]") },
    Spec { name: "sunsubscribe", arity: -1, flags: FLAGS | NOSCRIPT, keys: KEYS, run: Run::PubSub(PubSubCall::Unsubscribe(Shard)),
        doc: doc("7.0.0", "O(N) where N is the number of shard channels to unsubscribe.", "Listens no more to shard channels.", "[shardchannel [shardchannel ...]]") },
    Spec { name: "unsubscribe", arity: -1, flags: FLAGS | NOSCRIPT, keys: NO_KEYS, run: Run::PubSub(PubSubCall::Unsubscribe(Channel)),
        doc: doc("2.0.0", "O(N) where N is the number of channels to unsubscribe.", "Listens no more to channels.", "[channel [channel ...]]") },
];

const COUNTS: &str = "O(N) where N is the number of requested channels.";
const LISTS: &str = "O(N) where N is the number of active channels.";

#[rustfmt::skip]
const SUBCOMMANDS: &[Spec] = &[
    Spec { name: "channels", arity: -2, flags: FLAGS, keys: NO_KEYS, run: Run::PubSub(PubSubCall::Tell(AudienceQuery::Channels(Channel))),
        doc: doc("2.8.0", LISTS, "Lists the channels of the cluster that have subscribers.", "[pattern]") },
    Spec { name: "help", arity: 2, flags: LOADING | STALE, keys: NO_KEYS, run: Run::Session(help),
        doc: doc("6.2.0", "O(1)", "Lists the subcommands.", "") },
    Spec { name: "numpat", arity: 2, flags: FLAGS, keys: NO_KEYS, run: Run::PubSub(PubSubCall::Tell(AudienceQuery::Patterns)),
        doc: doc("2.8.0", "O(1)", "Counts the patterns that clients of the cluster subscribe to.", "") },
    Spec { name: "numsub", arity: -2, flags: FLAGS, keys: NO_KEYS, run: Run::PubSub(PubSubCall::Tell(AudienceQuery::Subscribers(Channel))),
        doc: doc("2.8.0", COUNTS, "Counts the subscribers of channels, on all nodes.", "[channel [channel ...]]") },
    Spec { name: "shardchannels", arity: -2, flags: FLAGS, keys: NO_KEYS, run: Run::PubSub(PubSubCall::Tell(AudienceQuery::Channels(Shard))),
        doc: doc("7.0.0", LISTS, "Lists the shard channels of the cluster that have subscribers.", "[pattern]") },
    Spec { name: "shardnumsub", arity: -2, flags: FLAGS, keys: NO_KEYS, run: Run::PubSub(PubSubCall::Tell(AudienceQuery::Subscribers(Shard))),
        doc: doc("7.0.0", COUNTS, "Counts the subscribers of shard channels, on all nodes.", "[shardchannel [shardchannel ...]]") },
];

fn help(_: &mut Client, _: &Facts, _: Argv<'_>, reply: &mut Reply<'_>) -> Then {
    super::help("PUBSUB", SUBCOMMANDS, reply);
    Then::Continue
}

/// Answers what there is to know of subscribers.
pub fn tell<L>(
    query: AudienceQuery,
    exchange: &Exchange<L>,
    argv: Argv<'_>,
    reply: &mut Reply<'_>,
) {
    match query {
        AudienceQuery::Channels(_) if argv.len() > 3 => {
            super::wrong_subcommand("pubsub", argv.get(1), reply);
        }
        AudienceQuery::Channels(_) if argv.get(2).len() > glob::PATTERN_BYTES_MAX => {
            reply.error(glob::LONG_PATTERN);
        }
        AudienceQuery::Channels(kind) => {
            let pattern = (argv.len() > 2).then(|| argv.get(2));
            let matches =
                |name: &&[u8]| pattern.is_none_or(|pattern| glob::matches(pattern, name, false));
            let channels: Vec<&[u8]> = exchange.channels(kind).filter(matches).collect();
            reply.array(channels.len());
            channels.iter().for_each(|name| reply.bulk(name));
        }
        AudienceQuery::Subscribers(kind) => {
            reply.array((argv.len() - 2) * 2);
            for channel in argv.from(2) {
                reply.bulk(channel);
                reply.int(exchange.clients_of(kind, channel).cast_signed());
            }
        }
        AudienceQuery::Patterns => reply.count(exchange.pattern_count()),
    }
}

/// Confirms that a client subscribes, or does no more, to a topic. `topic` is none where it was to end all
/// subscriptions of a kind and there were none; `left` counts what the client subscribes to now.
pub fn confirm(call: PubSubCall, topic: Option<&[u8]>, left: usize, reply: &mut Reply<'_>) {
    let word: &[u8] = match call {
        PubSubCall::Subscribe(Channel) => b"subscribe",
        PubSubCall::Subscribe(Pattern) => b"psubscribe",
        PubSubCall::Subscribe(Shard) => b"ssubscribe",
        PubSubCall::Unsubscribe(Pattern) => b"punsubscribe",
        PubSubCall::Unsubscribe(Shard) => b"sunsubscribe",
        _ => b"unsubscribe",
    };
    reply.push(3);
    reply.bulk(word);
    reply.bulk_or_nil(topic);
    reply.count(left);
}

/// Writes a message as its subscriber reads it; with the pattern by which it was reached.
pub fn message(
    kind: TopicKind,
    pattern: Option<&[u8]>,
    channel: &[u8],
    payload: &[u8],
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
    reply.bulk(payload);
}

/// Whether a client that speaks RESP2 may ask this while it subscribes to anything: its replies could not be
/// told from messages.
pub fn is_admitted(spec: &Spec) -> bool {
    let control = PubSubCall::Subscribe(Channel);
    let subscribes = |call: PubSubCall| {
        std::mem::discriminant(&call) == std::mem::discriminant(&control)
            || matches!(call, PubSubCall::Unsubscribe(_))
    };
    match spec.run {
        Run::PubSub(call) => subscribes(call),
        Run::Session(_) => {
            spec.doc.group == CommandGroup::Connection
                && matches!(spec.name, "ping" | "quit" | "reset")
        }
        _ => false,
    }
}
