//! Subscription updates, which a worker thread sends to all others, and their acknowledgements.

use super::{MessageRule, TopicKind};
use quorate_base::ids::NodeId;
use quorate_base::rules::enabled;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// An update of one worker thread's subscriber counts for some topics.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscriptionUpdate {
    /// The index of the sending worker thread on its node.
    pub worker: u16,
    /// The sequence number that acknowledgements refer to. It is 0 in all but the last message of a
    /// multi-part update.
    pub number: u64,
    /// Whether this is the first message of a full sync, which is sent on a new link.
    pub begins: bool,
    /// Whether this is the last message of a full sync. Topics that the sync omitted have no
    /// subscribers at the sender.
    pub ends: bool,
    /// Whether the receiver must send its pending key invalidations before it acknowledges this
    /// update.
    pub flushes_invalidations: bool,
    /// The topics and their new subscriber counts.
    pub subscriber_counts: Vec<SubscriberCount>,
}

/// The number of subscribers to one topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscriberCount {
    /// The kind of topic.
    pub kind: TopicKind,
    /// The channel name or the pattern.
    pub name: serde_bytes::ByteBuf,
    /// The number of subscribed clients.
    pub clients: u32,
}

/// A recipient of a worker thread's subscription updates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum UpdateRecipient {
    /// Another worker thread of the same node.
    Worker(u16),
    /// All worker threads of another node.
    Node(NodeId),
}

/// Tracks which of one worker thread's subscription updates each recipient has acknowledged, so
/// that `SUBSCRIBE` is confirmed only once they all know of it.
#[derive(Debug, Default)]
pub struct UpdateAcks {
    /// The sequence number of the latest update.
    number: u64,
    recipients: BTreeMap<UpdateRecipient, RecipientState>,
}

#[derive(Debug)]
struct RecipientState {
    /// The highest sequence number that the recipient has acknowledged.
    acknowledged: u64,
    /// Whether the recipient is responsive, which means not suspected.
    is_responsive: bool,
}

impl UpdateAcks {
    /// Allocates the sequence number for a new update.
    pub fn next_number(&mut self) -> u64 {
        self.number += 1;
        self.number
    }

    /// Returns the sequence number of the latest update.
    pub fn last(&self) -> u64 {
        self.number
    }

    /// Adds a recipient, which has acknowledged nothing yet.
    pub fn join(&mut self, recipient: UpdateRecipient) {
        self.recipients.insert(recipient, RecipientState { acknowledged: 0, is_responsive: true });
    }

    /// Removes a recipient that has become unreachable.
    pub fn leave(&mut self, recipient: UpdateRecipient) {
        self.recipients.remove(&recipient);
    }

    /// Sets whether a recipient is suspected. No confirmation waits for a suspected recipient.
    pub fn suspect(&mut self, recipient: UpdateRecipient, suspected: bool) {
        if let Some(state) = self.recipients.get_mut(&recipient) {
            state.is_responsive = !suspected;
        }
    }

    /// Records that a recipient has acknowledged all updates up to `number`.
    pub fn acknowledge(&mut self, recipient: UpdateRecipient, number: u64) {
        if let Some(state) = self.recipients.get_mut(&recipient) {
            state.acknowledged = state.acknowledged.max(number);
        }
    }

    /// Returns whether all responsive recipients have acknowledged an update.
    pub fn is_acknowledged(&self, number: u64) -> bool {
        if !enabled(MessageRule::SubscriptionsAreAcknowledged) {
            return true;
        }
        number <= self.number
            && self
                .recipients
                .values()
                .all(|state| state.acknowledged >= number || !state.is_responsive)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn update_is_confirmed_once_all_responsive_recipients_acknowledge() {
        let (near, far) = (UpdateRecipient::Worker(1), UpdateRecipient::Node(NodeId(2)));
        let mut announcements = UpdateAcks::default();
        let alone = announcements.next_number();
        assert!(announcements.is_acknowledged(alone), "there are no peers to notify");
        announcements.join(near);
        announcements.join(far);
        let number = announcements.next_number();
        announcements.acknowledge(near, number);
        assert!(!announcements.is_acknowledged(number));
        announcements.suspect(far, true);
        assert!(announcements.is_acknowledged(number), "a stalled node must not block subscribers");
        announcements.suspect(far, false);
        assert!(!announcements.is_acknowledged(number));
        announcements.acknowledge(far, number - 1);
        assert!(!announcements.is_acknowledged(number));
        announcements.leave(far);
        assert!(announcements.is_acknowledged(number));
        // A recipient that reconnects starts without acknowledgements.
        announcements.join(far);
        assert!(!announcements.is_acknowledged(number));
        announcements.acknowledge(far, number);
        assert!(announcements.is_acknowledged(number));
    }
}
