//! The encoding of a batch of published messages for one node. The receiving worker threads decode
//! it in place.
//!
//! Each message consists of:
//!
//! 1. Its kind, in one byte: 0 for a channel, 1 for a shard channel, 2 for a key invalidation.
//! 2. A bitmask of the destination worker threads, in eight bytes, little-endian. Threads whose
//!    indexes are equal modulo 64 share a bit.
//! 3. The channel and the payload, each as a varint length followed by the bytes.

use super::TopicKind;
use quorate_store::varint::{put_varint, take_varint};

/// A batch of encoded messages for one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PublishBatch {
    /// The concatenated messages.
    pub bytes: Vec<u8>,
    /// A bitmask of the destination worker threads of all messages.
    pub workers: u64,
    /// The number of messages.
    pub messages: u32,
}

/// One message of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublishedMessage<'a> {
    /// A bitmask of the destination worker threads.
    pub workers: u64,
    /// The kind of channel. Never [`TopicKind::Pattern`].
    pub kind: TopicKind,
    /// The channel to which the message was published.
    pub channel: &'a [u8],
    /// The body of the message.
    pub payload: &'a [u8],
}

/// Returns a worker thread's bit in a destination bitmask. Threads whose indexes are equal modulo
/// 64 share a bit.
pub fn worker_bit(worker: u16) -> u64 {
    1 << (worker % 64)
}

impl PublishBatch {
    /// Appends a message.
    pub fn push(&mut self, message: PublishedMessage<'_>) {
        self.bytes.push(match message.kind {
            TopicKind::Channel | TopicKind::Pattern => 0,
            TopicKind::Shard => 1,
            TopicKind::Change => 2,
        });
        self.bytes.extend_from_slice(&message.workers.to_le_bytes());
        for part in [message.channel, message.payload] {
            put_varint(&mut self.bytes, part.len() as u64);
            self.bytes.extend_from_slice(part);
        }
        self.workers |= message.workers;
        self.messages += 1;
    }
}

impl<'a> PublishedMessage<'a> {
    /// Decodes and consumes the first message in the bytes of a [`PublishBatch`]. Returns `None` if
    /// they are empty or malformed.
    pub fn take(bytes: &mut &'a [u8]) -> Option<PublishedMessage<'a>> {
        let (&kind, rest) = bytes.split_first()?;
        let (arbiters, mut rest) = rest.split_first_chunk()?;
        let kind = match kind {
            0 => TopicKind::Channel,
            1 => TopicKind::Shard,
            2 => TopicKind::Change,
            _ => return None,
        };
        let mut part = || {
            let length = usize::try_from(take_varint(&mut rest)?).ok()?;
            let (part, after) = rest.split_at_checked(length)?;
            rest = after;
            Some(part)
        };
        let (channel, payload) = (part()?, part()?);
        *bytes = rest;
        Some(PublishedMessage { workers: u64::from_le_bytes(*arbiters), kind, channel, payload })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_round_trip() {
        let long = vec![7; 300];
        let sent = [
            PublishedMessage {
                workers: 1,
                kind: TopicKind::Channel,
                channel: b"news",
                payload: b"",
            },
            PublishedMessage { workers: 6, kind: TopicKind::Shard, channel: b"", payload: &long },
        ];
        let mut batch = PublishBatch::default();
        sent.iter().for_each(|message| batch.push(*message));
        assert_eq!((batch.workers, batch.messages), (7, 2));
        let mut rest = batch.bytes.as_slice();
        let taken: Vec<_> = std::iter::from_fn(|| PublishedMessage::take(&mut rest)).collect();
        assert_eq!(taken, sent);
        assert!(rest.is_empty());
        // A truncated batch yields only complete messages.
        for end in 0..batch.bytes.len() {
            let mut rest = &batch.bytes[..end];
            while PublishedMessage::take(&mut rest).is_some() {}
            assert!(end == 0 || !rest.is_empty() || end == 15, "{end}");
        }
        assert_eq!(PublishedMessage::take(&mut &[3; 20][..]), None);
    }
}
