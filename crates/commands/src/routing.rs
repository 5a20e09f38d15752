//! The addressing of operations to partitions, and the merging of their replies.

use super::argv::Argv;
use super::command::{Data, Merge, Spec};
use super::error::MALFORMED_REPLY;
use super::reply::{Reply, integer_reply};
use super::spec::Redis;
use quorate_base::ids::{PartitionId, Slot, TableIndex};
use quorate_batch::machine::StateMachine;
use quorate_batch::{Batch, OpHead, Replies};
use quorate_cluster::slots::{Partitions, SlotMap};
use quorate_store::tables::{KeyHasher, slot_in};
use smallvec::SmallVec;

/// The state needed to route a connection's commands to partitions.
#[derive(Clone, Copy)]
pub struct RoutingContext<'a> {
    /// The map from a table's keys to partitions.
    pub slot_map: &'a SlotMap,
    /// The hasher that locates a key within a partition.
    pub hasher: KeyHasher,
    /// The connection's selected table.
    pub table: TableIndex,
    /// Whether the connection uses RESP3.
    pub resp3: bool,
    /// The maximum key length in bytes.
    pub key_bytes_max: usize,
}

impl RoutingContext<'_> {
    #[inline(always)]
    pub(super) fn head(&self, data: &Data, key: &[u8]) -> OpHead {
        let hash = self.hasher.hash(key);
        let partition = self.slot_map.partition_of(self.table, Slot(slot_in(hash)));
        OpHead { code: data.code, partition, table: self.table, resp3: self.resp3, hash }
    }

    /// Returns the operation header for a command, addressed to the partition of its first key.
    /// Unlike `head`, this finds the key itself, even if its position depends on other arguments.
    pub(super) fn head_of(&self, spec: &Spec, data: &Data, argv: Argv<'_>) -> OpHead {
        if spec.keys.first > 0 {
            return self.head(data, argv.get(spec.keys.first as usize));
        }
        // The key positions depend on other arguments. If there are no keys, any partition can
        // report the error.
        let mut probe = Batch::new();
        probe.push(self.head(data, b""), argv.from(1));
        let mut first = None;
        Redis::keys(&probe.op(0), &mut |_, key| {
            first.get_or_insert_with(|| self.head(data, key));
        });
        first.unwrap_or_else(|| self.head(data, b""))
    }

    /// Returns the partition that holds a key of the selected table.
    #[inline]
    pub(super) fn partition_of(&self, key: &[u8]) -> PartitionId {
        self.slot_map.partition_of_key(self.table, key)
    }

    /// Returns the partitions of the selected table.
    pub(super) fn partitions(&self) -> Partitions {
        self.slot_map.partitions_of(self.table)
    }

    pub(super) fn head_without_keys(&self, data: &Data, partition: PartitionId) -> OpHead {
        OpHead { code: data.code, partition, table: self.table, resp3: self.resp3, hash: 0 }
    }
}

/// The location of each piece of a split command's reply, in key order, and the rule for merging
/// the pieces.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ReplyLayout {
    pub(super) merge: Merge,
    pub(super) pieces: Vec<ReplyPiece>,
}

/// The location of one operation's reply: the index of the transaction part, and the operation's
/// index within it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) struct ReplyPiece {
    pub(super) part: u32,
    pub(super) op: u32,
}

impl ReplyPiece {
    pub(super) fn reply<'r>(&self, replies: &'r [Replies]) -> Option<&'r [u8]> {
        let part = replies.get(self.part as usize)?;
        let op = self.op as usize;
        (op < part.len()).then(|| part.get(op))
    }
}

impl ReplyLayout {
    /// Merges the partitions' replies into one. `replies` must be in the order of
    /// the transaction's parts, or of the batches in a fan-out. If any piece is an error, the
    /// first error becomes the whole reply.
    pub fn merge(&self, replies: &[Replies], reply: &mut Reply<'_>) {
        let Some(pieces) = self.collect(replies) else {
            return reply.error(&MALFORMED_REPLY);
        };
        match pieces {
            Merged::Error(error) => reply.raw(error),
            Merged::First(first) => reply.raw(first),
            Merged::Sum(sum) => reply.int(sum),
            Merged::Elements(elements) => {
                reply.array(elements.len());
                elements.into_iter().for_each(|element| reply.raw(element));
            }
            Merged::Streams(streams) if streams.is_empty() => reply.nil_array(),
            Merged::Streams(streams) => {
                match reply.resp3() {
                    true => reply.map(streams.len()),
                    false => reply.array(streams.len()),
                }
                streams.into_iter().for_each(|stream| reply.raw(stream));
            }
        }
    }

    fn collect<'r>(&self, replies: &'r [Replies]) -> Option<Merged<'r>> {
        let mut encoded = SmallVec::<_, 8>::with_capacity(self.pieces.len());
        for piece in &self.pieces {
            encoded.push(piece.reply(replies)?);
        }
        if self.merge == Merge::AnySuccess {
            let success = encoded.iter().find(|reply| !reply.starts_with(b"-"));
            return match crate::search::error_of_change(&encoded) {
                Some(error) => Some(Merged::Error(error)),
                None => Some(Merged::First(success?)),
            };
        }
        if let Some(error) = encoded.iter().find(|reply| reply.first() == Some(&b'-')) {
            return Some(Merged::Error(error));
        }
        Some(match self.merge {
            Merge::Status | Merge::AnySuccess => Merged::First(encoded.first()?),
            Merge::Last => Merged::First(encoded.last()?),
            Merge::Sum => {
                let mut numbers = encoded.iter().map(|reply| integer_reply(reply));
                Merged::Sum(numbers.try_fold(0i64, |sum, number| sum.checked_add(number?))?)
            }
            Merge::Array => {
                let elements = encoded.iter().map(|reply| reply.strip_prefix(b"*1\r\n"));
                Merged::Elements(elements.collect::<Option<_>>()?)
            }
            Merge::Streams => {
                let is_nil = |reply: &[u8]| [&b"*-1\r\n"[..], b"_\r\n"].contains(&reply);
                let found = encoded.iter().filter(|reply| !is_nil(reply));
                let one = |reply: &&'r [u8]| {
                    reply.strip_prefix(b"*1\r\n").or_else(|| reply.strip_prefix(b"%1\r\n"))
                };
                Merged::Streams(found.map(one).collect::<Option<_>>()?)
            }
        })
    }
}

enum Merged<'r> {
    Error(&'r [u8]),
    First(&'r [u8]),
    Sum(i64),
    Elements(Vec<&'r [u8]>),
    Streams(Vec<&'r [u8]>),
}
