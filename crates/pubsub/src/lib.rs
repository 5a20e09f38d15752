//! Cluster-wide pub/sub: subscribers on any node receive messages published on any other node.
//!
//! Broadcasting every message to every node would not scale, and `PUBLISH` must return the number
//! of receivers. Each worker thread therefore has a [`SubscriptionTable`], which holds its own
//! subscribers and the subscriber counts of all other worker threads in the cluster. A publisher
//! finds the destinations and computes its reply locally.
//!
//! # Guarantees
//!
//! - Delivery is at most once. Messages are never retransmitted, so a broken link between nodes
//!   loses the messages in flight.
//! - `SUBSCRIBE` is confirmed only after all responsive nodes have acknowledged it. A message
//!   published on any of them after the confirmation is routed to the client.
//!
//! # Example
//!
//! ```text
//!  client A       node 1                       node 2        client B
//!     │ SUBSCRIBE news ▶ ├── update: news = 1 ──▶ │
//!     │                  ◀──── acknowledgement ───┤
//!     ◀── confirmation ──┤                        ◀ PUBLISH news hi │
//!     ◀── "hi" ──────────◀──── publish batch ─────┼─── reply: 1 ────▶
//! ```
//!
//! Node 2 sends the message to node 1 once, however many clients or worker threads subscribe there.
//!
//! A **topic** is a channel, a pattern, a shard channel or the stream of key invalidations. A
//! **subscription update** carries a worker thread's new subscriber counts for some topics. The
//! counts are absolute and links preserve order, so the latest count wins. A new link starts with
//! all counts, which repairs any lost updates.
//!
//! # Modules
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `table` | One worker thread's table of local and remote subscribers. |
//! | `patterns` | The prefix index for pattern subscriptions. |
//! | `subscriptions` | One client's subscriptions and their limits. |
//! | [`updates`] | Subscription updates and their acknowledgements. |
//! | `catch_up` | The catch-up of a table that may lack subscriptions, after a stall or a start. |
//! | `batch` | The encoding of a batch of messages ([`PublishBatch`]). |
//! | `window` | Flow control for the batches to one node. |
//! | `tracking` | Client-side caching (`CLIENT TRACKING`). |
//! | `gathering` | The keys of one transaction, for tracking clients in broadcast mode. |

#![forbid(unsafe_code)]

mod batch;
mod catch_up;
mod gathering;
mod patterns;
mod subscribers;
mod subscriptions;
mod table;
#[cfg(test)]
mod tests;
mod tracking;
pub mod updates;
mod window;

pub use self::batch::{PublishBatch, PublishedMessage, worker_bit};
pub use self::catch_up::{CatchUps, HeldEvents};
pub use self::gathering::{BroadcastKeys, Gatherer};
pub(crate) use self::patterns::pattern_cost;
pub use self::subscriptions::{Subscriptions, TopicCounts};
pub use self::table::{Recipients, SubscriptionTable};
pub use self::tracking::{TrackedKeys, TrackingMode};
pub use self::window::SendWindow;

use quorate_base::ids::NodeId;
use serde::{Deserialize, Serialize};

/// A pub/sub rule that a test can disable on purpose, like the rules in [`quorate_base::rules`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MessageRule {
    /// A subscription is confirmed to the client only after all responsive nodes and worker threads
    /// have acknowledged its update.
    SubscriptionsAreAcknowledged,
    /// A new link starts with a full sync of all subscriber counts.
    LinksStartWithFullSync,
    /// A topic that a full sync omits has no subscribers at the sender.
    FullSyncRemovesOmittedTopics,
    /// A new subscriber count replaces the previous one.
    CountsAreAbsolute,
}

#[cfg(test)]
impl MessageRule {
    /// All rules.
    pub(crate) const ALL: [MessageRule; 4] = [
        MessageRule::SubscriptionsAreAcknowledged,
        MessageRule::LinksStartWithFullSync,
        MessageRule::FullSyncRemovesOmittedTopics,
        MessageRule::CountsAreAbsolute,
    ];
}

/// The kind of topic to which a client subscribes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TopicKind {
    /// A channel (`SUBSCRIBE`).
    Channel,
    /// All channels whose names match a pattern (`PSUBSCRIBE`).
    Pattern,
    /// A shard channel (`SSUBSCRIBE`), which Redis Cluster routes by slot. Shard channels have
    /// their own namespace.
    Shard,
    /// Key invalidations for client-side caching (`CLIENT TRACKING`). This topic has no name.
    Change,
}

/// The cluster-wide id of a worker thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WorkerId {
    /// The node.
    pub node: NodeId,
    /// The index of the worker thread on that node.
    pub worker: u16,
}

/// The maximum length of a channel name or a pattern, in bytes. It bounds the cost of one match.
pub const CHANNEL_BYTES_MAX: usize = 1 << 10;

/// The maximum total size of one client's subscriptions, in bytes, including their overhead.
pub(crate) const CLIENT_BYTES_MAX: usize = 16 << 20;

/// The overhead charged for each subscription in addition to its name, in bytes.
pub(crate) const TOPIC_BYTES: usize = 64;

/// The maximum total cost ([`pattern_cost`]) of one client's patterns. Every published message may
/// have to be matched against them.
pub(crate) const CLIENT_PATTERNS_MAX: usize = 128 << 10;
/// The maximum total cost of all patterns in the cluster. See [`CLIENT_PATTERNS_MAX`].
pub(crate) const PATTERNS_MAX: usize = 1 << 20;

/// The pub/sub statistics of one worker thread.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MessageCounts {
    /// Messages published by this thread's clients or on their behalf.
    pub published: u64,
    /// Messages delivered to this thread's clients.
    pub delivered: u64,
    /// Messages that may not have reached a node with subscribers, counted once per message and
    /// node.
    pub lost: u64,
    /// The number of channels with subscribers in the cluster.
    pub channels: usize,
    /// The number of subscribed patterns in the cluster.
    pub patterns: usize,
    /// The number of shard channels with subscribers in the cluster.
    pub shards: usize,
    /// The number of this thread's clients that use client-side caching.
    pub tracking: usize,
    /// The number of keys that these clients may have cached.
    pub tracked: usize,
    /// The number of pairs of a tracked key and a client that may have cached it.
    pub tracked_items: usize,
    /// The number of distinct prefixes of the clients in broadcast mode.
    pub tracked_prefixes: usize,
}

impl MessageCounts {
    /// Adds another worker thread's statistics. The cluster-wide counts are copied instead of
    /// summed.
    pub fn add(&mut self, other: &MessageCounts) {
        self.published += other.published;
        self.delivered += other.delivered;
        self.lost += other.lost;
        self.tracking += other.tracking;
        self.tracked += other.tracked;
        self.tracked_items += other.tracked_items;
        self.tracked_prefixes += other.tracked_prefixes;
        let MessageCounts { channels, patterns, shards, .. } = *other;
        (self.channels, self.patterns, self.shards) = (channels, patterns, shards);
    }
}
