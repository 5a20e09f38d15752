//! The replies to a batch, in one contiguous buffer.

use serde::ser::SerializeTuple;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// The size in bytes of the largest reply that a receipt holds.
pub const RECEIPT_REPLY_BYTES_MAX: usize = 1 << 20;

/// The replies to a batch, in operation order and encoded for the client.
///
/// Each operation was answered, needs another leader, or was deferred (see [`OpResult`]).
/// Operations after the last reply count as deferred. An operation is never executed after an
/// earlier deferred operation that has the same partition and shares a key with it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replies {
    /// The encoded replies, concatenated.
    pub bytes: Vec<u8>,
    /// The end offset of each reply in `bytes`.
    pub ends: Vec<u32>,
    /// The ascending indices of the operations that were not executed because another node leads
    /// their partition. They may be sent to that node. Their replies are empty.
    pub not_leader: Vec<u32>,
    /// The ascending indices of the operations that were deferred although later ones were
    /// executed. Their replies are empty.
    pub deferred: Vec<u32>,
    /// The requester's limit on the size of the replies in bytes, or 0 for none. The batch stops
    /// when it exceeds the limit. A read that would exceed it by much is deferred.
    pub allowance: u32,
    /// If the batch stopped at its allowance, the size in bytes of the reply that exceeded it, or 1
    /// if that is unknown. Otherwise 0.
    pub needed: u32,
}

/// The maximum total size of merged replies, in bytes. It keeps the `u32` offsets from overflowing.
const GATHERED_BYTES_MAX: usize = 1 << 31;

/// The result of one operation in a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpResult<'a> {
    /// The operation was executed or permanently rejected, with this reply.
    Answered(&'a [u8]),
    /// The operation was not executed, because another node leads its partition.
    NotLeader,
    /// The operation was deferred, because the replies before it are large. It was not started and
    /// may be sent again.
    Deferred,
}

impl Replies {
    /// Returns no replies, with space for `count` short ones such as `+OK`.
    #[inline]
    pub fn with_capacity(count: usize) -> Replies {
        let (bytes, ends) = (Vec::with_capacity(count * 8), Vec::with_capacity(count));
        Replies { bytes, ends, ..Replies::default() }
    }

    /// Returns no replies, with this [`Replies::allowance`].
    pub fn within(allowance: u32) -> Replies {
        Replies { allowance, ..Replies::default() }
    }

    /// Returns the allowance in bytes, or a size that no replies reach if there is none.
    #[inline]
    pub fn bytes_max(&self) -> usize {
        if self.allowance == 0 { usize::MAX } else { self.allowance as usize }
    }

    /// Records that the batch stopped at its allowance, because of a reply of `bytes`.
    pub fn set_needed(&mut self, bytes: usize) {
        self.needed = u32::try_from(bytes.max(1)).unwrap_or(u32::MAX);
    }

    /// Builds the replies from the result of each operation, in order. Trailing deferred operations
    /// get no entry.
    ///
    /// If a reply would exceed the total size limit, `refuse` receives the operation's index and
    /// writes an error instead.
    pub fn gather<'a>(
        parts: impl IntoIterator<Item = OpResult<'a>>,
        refuse: impl Fn(usize, &mut Vec<u8>),
    ) -> Replies {
        let mut replies = Replies::default();
        for part in parts {
            let place = replies.len() as u32;
            match part {
                OpResult::Answered(reply)
                    if replies.bytes.len() + reply.len() > GATHERED_BYTES_MAX =>
                {
                    refuse(place as usize, &mut replies.bytes);
                }
                OpResult::Answered(reply) => replies.bytes.extend_from_slice(reply),
                OpResult::NotLeader => replies.not_leader.push(place),
                OpResult::Deferred => replies.deferred.push(place),
            }
            replies.end();
        }
        while let Some(last) = replies.deferred.last()
            && *last as usize + 1 == replies.len()
        {
            replies.deferred.pop();
            replies.ends.pop();
        }
        replies
    }

    /// Returns the result of the operation at `index`.
    #[inline]
    pub fn result(&self, index: usize) -> OpResult<'_> {
        let is_in =
            |places: &[u32]| !places.is_empty() && places.binary_search(&(index as u32)).is_ok();
        if index >= self.len() || is_in(&self.deferred) {
            OpResult::Deferred
        } else if is_in(&self.not_leader) {
            OpResult::NotLeader
        } else {
            OpResult::Answered(self.get(index))
        }
    }

    /// Returns the number of replies, including the empty ones of operations in `not_leader` and
    /// `deferred`.
    #[inline]
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns whether there are no replies.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Finishes the reply that the caller has appended to `bytes`, by recording its end offset.
    #[inline]
    pub fn end(&mut self) {
        self.ends.push(self.bytes.len() as u32);
    }

    /// Discards the bytes written since the last finished reply.
    pub fn discard_partial(&mut self) {
        self.bytes.truncate(self.ends.last().map_or(0, |end| *end as usize));
    }

    /// Appends a complete reply.
    pub fn push(&mut self, reply: &[u8]) {
        self.bytes.extend_from_slice(reply);
        self.end();
    }

    /// Returns the offset in `bytes` of the reply at `index`.
    #[inline]
    pub fn start(&self, index: usize) -> usize {
        match index {
            0 => 0,
            _ => self.ends[index - 1] as usize,
        }
    }

    /// Returns the reply at `index`.
    #[inline]
    pub fn get(&self, index: usize) -> &[u8] {
        &self.bytes[self.start(index)..self.ends[index] as usize]
    }

    /// Removes all replies and retains the buffers.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.ends.clear();
        self.not_leader.clear();
        self.deferred.clear();
        self.needed = 0;
    }
}

impl Serialize for Replies {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut ends = Vec::with_capacity(size_of_val(&self.ends[..]));
        self.ends.iter().for_each(|end| ends.extend_from_slice(&end.to_le_bytes()));
        let mut tuple = serializer.serialize_tuple(4)?;
        tuple.serialize_element(serde_bytes::Bytes::new(&self.bytes))?;
        tuple.serialize_element(serde_bytes::Bytes::new(&ends))?;
        tuple.serialize_element(&self.not_leader)?;
        tuple.serialize_element(&self.deferred)?;
        tuple.end()
    }
}

impl<'de> Deserialize<'de> for Replies {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        type Parts<'de> = (serde_bytes::ByteBuf, &'de serde_bytes::Bytes, Vec<u32>, Vec<u32>);
        let (bytes, ends, not_leader, deferred): Parts<'de> =
            Deserialize::deserialize(deserializer)?;
        let bytes = bytes.into_vec();
        let (ends, rest) = ends.as_chunks::<4>();
        let ends: Vec<u32> = ends.iter().map(|end| u32::from_le_bytes(*end)).collect();
        let fits = |places: &[u32]| {
            places.last().is_none_or(|last| (*last as usize) < ends.len())
                && places.is_sorted_by(|one, next| one < next)
        };
        if !fits(&not_leader) || !fits(&deferred) {
            return Err(de::Error::custom("replies: operation index out of range"));
        }
        let whole = ends.last().map_or(0, |end| *end as usize) == bytes.len();
        if !rest.is_empty() || !ends.is_sorted() || !whole {
            return Err(de::Error::custom("replies: offsets do not match the data"));
        }
        Ok(Replies { bytes, ends, not_leader, deferred, ..Replies::default() })
    }
}
