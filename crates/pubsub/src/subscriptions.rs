//! One client's subscriptions, and the limits on them.

use super::{
    CHANNEL_BYTES_MAX, CLIENT_BYTES_MAX, CLIENT_PATTERNS_MAX, PATTERNS_MAX, TOPIC_BYTES, TopicKind,
    pattern_cost,
};
use quorate_base::error::OverLimit;
use quorate_base::governor::SharedSlots;
use std::collections::BTreeSet;

/// See [`Subscriptions::stay_few`].
const FEW_BYTES_MAX: usize = 4 << 10;

/// The topics to which one client subscribes.
#[derive(Debug, Default)]
pub struct Subscriptions {
    topics: BTreeSet<(TopicKind, Box<[u8]>)>,
    /// The total size of the topics in bytes, including overhead. `patterns` is the total cost of
    /// the patterns.
    bytes: usize,
    patterns: usize,
    counts: TopicCounts,
}

/// The number of one client's subscriptions of each kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TopicCounts {
    /// Channels.
    pub channels: usize,
    /// Patterns.
    pub patterns: usize,
    /// Shard channels.
    pub shards: usize,
}

impl TopicCounts {
    /// Returns whether the client has any subscription.
    #[inline]
    pub fn any(&self) -> bool {
        self.channels + self.patterns + self.shards > 0
    }

    /// Returns the count to include in a subscribe or unsubscribe confirmation. Shard channels are
    /// counted separately.
    pub fn reply_count(&self, kind: TopicKind) -> usize {
        match kind {
            TopicKind::Shard => self.shards,
            _ => self.channels + self.patterns,
        }
    }

    fn of(&mut self, kind: TopicKind) -> &mut usize {
        match kind {
            TopicKind::Channel | TopicKind::Change => &mut self.channels,
            TopicKind::Pattern => &mut self.patterns,
            TopicKind::Shard => &mut self.shards,
        }
    }
}

impl Subscriptions {
    /// Returns the number of subscriptions of each kind.
    #[inline]
    pub fn counts(&self) -> TopicCounts {
        self.counts
    }

    /// Checks that the client may add these topics. `all_patterns` is the cost of the patterns on
    /// all `threads` of the cluster, and `of_user` returns that of the user's patterns on this
    /// thread.
    ///
    /// # Errors
    /// Returns the error reply for the client if a limit would be exceeded.
    pub fn admit<'n>(
        &self,
        kind: TopicKind,
        names: impl Iterator<Item = &'n [u8]>,
        (all_patterns, threads): (usize, usize),
        of_user: impl FnOnce() -> usize,
    ) -> Result<(), OverLimit> {
        let (mut bytes, mut patterns) = (self.bytes, 0);
        for name in names {
            if name.len() > CHANNEL_BYTES_MAX {
                return Err(OverLimit(format!(
                    "ERR channel name is longer than {CHANNEL_BYTES_MAX} bytes"
                )));
            }
            if !self.topics.contains(&(kind, name.into())) {
                bytes += name.len() + TOPIC_BYTES;
                patterns += pattern_cost(name);
            }
        }
        if bytes > CLIENT_BYTES_MAX {
            return Err(OverLimit(format!(
                "ERR subscriptions exceed the limit of {CLIENT_BYTES_MAX} bytes per client (each \
                 counts as its name plus {TOPIC_BYTES} bytes)"
            )));
        }
        if kind != TopicKind::Pattern {
            return Ok(());
        }
        if self.patterns + patterns > CLIENT_PATTERNS_MAX {
            return Err(
                "ERR too many patterns for this client: use fewer or shorter patterns".into()
            );
        }
        let slots = SharedSlots { used: all_patterns + patterns, max: PATTERNS_MAX, threads };
        if !slots.admit(|| of_user() + patterns) {
            return Err(
                "ERR too many patterns in the cluster: use fewer or shorter patterns".into()
            );
        }
        Ok(())
    }

    /// Returns whether the client's topics stay below 4 KiB with these added. So few topics need
    /// less memory than the connection itself.
    pub fn stay_few<'n>(&self, names: impl Iterator<Item = &'n [u8]>) -> bool {
        self.bytes + names.map(|name| name.len() + TOPIC_BYTES).sum::<usize>() <= FEW_BYTES_MAX
    }

    /// Returns the memory of one copy of the topics, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the cost of matching a message against the patterns.
    pub fn patterns_cost(&self) -> usize {
        self.patterns
    }

    /// Adds a topic. Returns false if it was already present.
    pub fn add(&mut self, kind: TopicKind, name: &[u8]) -> bool {
        if !self.topics.insert((kind, name.into())) {
            return false;
        }
        *self.counts.of(kind) += 1;
        self.bytes += name.len() + TOPIC_BYTES;
        self.patterns += if kind == TopicKind::Pattern { pattern_cost(name) } else { 0 };
        true
    }

    /// Removes a topic. Returns false if it was not present.
    pub fn remove(&mut self, kind: TopicKind, name: &[u8]) -> bool {
        if !self.topics.remove(&(kind, name.into())) {
            return false;
        }
        *self.counts.of(kind) -= 1;
        self.bytes -= name.len() + TOPIC_BYTES;
        self.patterns -= if kind == TopicKind::Pattern { pattern_cost(name) } else { 0 };
        true
    }

    /// Returns the names of all topics of one kind.
    pub fn names(&self, kind: TopicKind) -> Vec<Box<[u8]>> {
        let all = self.topics.iter().filter(|(other, _)| *other == kind);
        all.map(|(_, name)| name.clone()).collect()
    }

    /// Removes and returns all topics.
    pub fn clear(&mut self) -> impl ExactSizeIterator<Item = (TopicKind, Box<[u8]>)> + use<> {
        std::mem::take(self).topics.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use TopicKind::{Channel, Pattern, Shard};

    #[test]
    fn topics_of_each_kind_are_counted_once() {
        let mut own = Subscriptions::default();
        assert!(own.add(Channel, b"a") && own.add(Pattern, b"a") && own.add(Shard, b"a"));
        assert!(!own.add(Channel, b"a"));
        assert_eq!((own.counts().reply_count(Channel), own.counts().reply_count(Shard)), (2, 1));
        assert!(own.remove(Channel, b"a") && !own.remove(Channel, b"a"));
        assert_eq!(own.names(Pattern), [Box::from(&b"a"[..])]);
        assert_eq!(own.clear().count(), 2);
        assert!(!own.counts().any() && own.bytes == 0 && own.patterns == 0);
    }

    #[test]
    fn subscriptions_over_limit_are_rejected() {
        let mut own = Subscriptions::default();
        let most = CLIENT_PATTERNS_MAX / pattern_cost(&[b'*'; 63]);
        let all: Vec<Vec<u8>> =
            (0..most + 2).map(|number| format!("*{number:0>62}").into_bytes()).collect();
        let (half, other) = all.split_at(most / 2 + 1);
        let names = || half.iter().map(Vec::as_slice);
        assert!(own.admit(Pattern, names(), (0, 1), || 0).is_ok());
        assert!(
            own.admit(Pattern, names(), (PATTERNS_MAX - CLIENT_PATTERNS_MAX / 4, 1), || 0).is_err()
        );
        names().for_each(|name| assert!(own.add(Pattern, name)));
        // Existing subscriptions add no cost.
        assert!(own.admit(Pattern, names(), (0, 1), || 0).is_ok());
        let others = || other.iter().map(Vec::as_slice);
        assert!(own.admit(Pattern, others(), (0, 1), || 0).is_err());
        assert!(own.admit(Channel, others(), (0, 1), || 0).is_ok());
        let long = vec![0; CHANNEL_BYTES_MAX + 1];
        assert!(own.admit(Channel, std::iter::once(&long[..]), (0, 1), || 0).is_err());
    }
}
