//! Encoded raft messages, which this crate does not interpret.

use bytes::Bytes;
use quorate_base::ids::PartitionId;
use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smallvec::SmallVec;

/// A size in bytes that suffices for a heartbeat or an acknowledgement.
const SHORT_BYTES: usize = 48;

/// Raft messages in the order sent, each with its partition.
pub type RaftMessages = SmallVec<(PartitionId, RaftMessage), 1>;

/// One raft message. Both variants are encoded as a byte string, and compare equal if their bytes
/// do.
#[derive(Clone, Debug, Eq)]
pub enum RaftMessage {
    /// A short message that was decoded without an allocation. Nearly all messages to a leader are
    /// short.
    Short(SmallVec<u8, SHORT_BYTES>),
    /// A message whose entries can stay in its buffer.
    Shared(Bytes),
}

impl std::ops::Deref for RaftMessage {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            RaftMessage::Short(bytes) => bytes,
            RaftMessage::Shared(bytes) => bytes,
        }
    }
}

impl From<&[u8]> for RaftMessage {
    fn from(bytes: &[u8]) -> RaftMessage {
        match bytes.len() {
            ..=SHORT_BYTES => RaftMessage::Short(SmallVec::from(bytes)),
            _ => RaftMessage::Shared(Bytes::copy_from_slice(bytes)),
        }
    }
}

impl PartialEq for RaftMessage {
    fn eq(&self, other: &RaftMessage) -> bool {
        self[..] == other[..]
    }
}

impl Serialize for RaftMessage {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self)
    }
}

impl<'de> Deserialize<'de> for RaftMessage {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<RaftMessage, D::Error> {
        <&[u8]>::deserialize(deserializer).map(RaftMessage::from)
    }
}

/// Decodes the messages of a packet. `SmallVec`'s own decoder would reserve as many as the sender
/// claims.
pub(super) fn deserialize_messages<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<RaftMessages, D::Error> {
    struct Messages;

    impl<'de> Visitor<'de> for Messages {
        type Value = RaftMessages;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("a list of raft messages")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<RaftMessages, A::Error> {
            let mut messages = RaftMessages::with_capacity(list.size_hint().unwrap_or(0).min(256));
            while let Some(message) = list.next_element()? {
                messages.push(message);
            }
            Ok(messages)
        }
    }

    deserializer.deserialize_seq(Messages)
}
