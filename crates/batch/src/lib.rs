//! Batches of operations and their replies: the unit of work between a client connection and a
//! Bucket, the actor that runs a group of partitions.
//!
//! A client may pipeline hundreds of commands in one socket read. A message and an allocation per
//! command would cost more than executing it, so the operations for one destination travel together
//! as a [`Batch`] and return as [`Replies`]. Both use contiguous buffers that are recycled between
//! requests. A transaction's work on one partition is also a batch, and log entries use the same
//! layout, so an operation has nearly the same form in memory, on the wire and in the log.
//!
//! # Example
//!
//! An *operation* is an [`OpHead`] (op code, partition, table and key hash) plus its arguments.
//! `SET a 12` followed by `GET bc` is stored as:
//!
//! ```text
//! data   a12bc                all arguments, concatenated
//! ends   1, 3, 5              end offset of each argument in `data`
//! ops    (SET, 2), (GET, 3)   each head, and the end of its arguments in `ends`
//! ```
//!
//! Its replies are the bytes `+OK\r\n$-1\r\n` with the end offsets 5 and 10.
//!
//! # Guarantees
//!
//! A destination may execute only some of a batch. Each operation has one of three results (see
//! [`OpResult`]):
//!
//! - *Answered*: the operation was executed or permanently rejected. It is never sent again.
//! - *Not leader*: another node leads the partition, and the operation is redirected there.
//! - *Deferred*: the operation had no effect, because the earlier replies were already large, or it
//!   is a read whose own reply is too large. It is sent again.
//!
//! Commands from one connection that share a key take effect in the order sent, and the client
//! receives all replies in that order.
//!
//! # Modules
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`machine`] | The trait that gives operations their meaning, and the cost limits of a transaction |
//! | [`in_flight`] | A connection's in-flight commands: dispatch, retry and reply order |
//! | [`admission`] | The memory that a connection may use for requests and replies |
//! | `pipeline` | The dependencies between pipelined commands |
//! | [`round`] | Splitting a batch across Buckets or leaders, and merging the replies |
//! | [`retry`] | How long a command waits for a leader, and when it is resent |
//! | [`receipt`] | Learning the replies to a batch whose leader was lost |
//! | [`encoded_ops`] | Decoding the operations in a log entry |
//! | [`source`] | The interface through which a Lua script reads keys |
//! | [`refusal`] | The reasons for which a request can fail |

#![forbid(unsafe_code)]

pub mod admission;
pub mod encoded_ops;
pub mod in_flight;
pub mod machine;
mod pipeline;
pub mod receipt;
pub mod refusal;
mod replies;
pub mod retry;
pub mod round;
pub mod source;
pub mod tag;

pub use crate::replies::{OpResult, Replies};

use crate::tag::RequestTag;
use quorate_base::error::Damaged;
use quorate_base::ids::{PartitionId, TableIndex};
use serde::ser::SerializeTuple;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// The index of an operation in its state machine's operation table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct OpCode(pub u16);

/// The metadata of an operation: everything except its arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpHead {
    /// The operation to execute.
    pub code: OpCode,
    /// The partition that holds all of the operation's keys.
    pub partition: PartitionId,
    /// The table that the operation accesses.
    pub table: TableIndex,
    /// Whether the reply is encoded in RESP3.
    pub resp3: bool,
    /// The hash of the first key ([`quorate_store::tables::KeyHasher::hash`]), or 0 if the
    /// operation has no key.
    pub hash: u64,
}

impl OpHead {
    /// Returns the head of an operation that applies to a partition rather than to a key or table.
    pub fn without_keys(code: OpCode, partition: PartitionId) -> OpHead {
        OpHead { code, partition, table: TableIndex::default(), resp3: false, hash: 0 }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct OpEntry {
    head: OpHead,
    /// The end of this operation's arguments in `Batch::ends`. They start at the previous
    /// operation's `args_end`.
    args_end: u32,
}

/// A sequence of operations with their arguments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    data: Vec<u8>,
    /// The end offset of each argument in `data`.
    ends: Vec<u32>,
    ops: Vec<OpEntry>,
    /// The identity of the requests, if they come from a proxy. It is not logged with the operations,
    /// and copying an operation does not copy it.
    pub tag: Option<Box<RequestTag>>,
}

/// A borrowed view of one operation in a batch.
#[derive(Clone, Copy, Debug)]
pub struct Op<'a> {
    /// The operation's metadata.
    pub head: OpHead,
    /// The arguments, excluding the command name.
    pub args: Args<'a>,
}

/// A borrowed view of an operation's arguments, excluding the command name.
#[derive(Clone, Copy, Debug)]
pub struct Args<'a> {
    data: &'a [u8],
    /// The offset of the first argument in `data`.
    start: u32,
    ends: &'a [u32],
}

impl<'a> Args<'a> {
    /// Returns the number of arguments.
    #[inline]
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns whether there are no arguments.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Returns the argument at the zero-based `index`, or an empty slice if `index` is out of
    /// range.
    #[inline]
    pub fn get(&self, index: usize) -> &'a [u8] {
        let Some(&end) = self.ends.get(index) else { return &[] };
        let start = match index {
            0 => self.start,
            _ => self.ends[index - 1],
        };
        &self.data[start as usize..end as usize]
    }

    /// Returns the arguments from index `first` onwards.
    #[inline]
    pub fn tail(&self, first: usize) -> Args<'a> {
        let (before, ends) = self.ends.split_at(first.min(self.len()));
        Args { data: self.data, start: before.last().copied().unwrap_or(self.start), ends }
    }

    /// Iterates over the arguments in order.
    pub fn iter(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let args = *self;
        (0..args.len()).map(move |index| args.get(index))
    }

    /// Returns all arguments, concatenated.
    #[inline]
    pub fn bytes(&self) -> &'a [u8] {
        let end = self.ends.last().copied().unwrap_or(self.start);
        &self.data[self.start as usize..end as usize]
    }

    /// Returns the end offset of each argument in [`Args::bytes`].
    #[inline]
    pub fn ends(&self) -> impl Iterator<Item = u32> + use<'a> {
        let start = self.start;
        self.ends.iter().map(move |end| end - start)
    }
}

impl Batch {
    /// Creates an empty batch.
    pub fn new() -> Batch {
        Batch::default()
    }

    /// Returns an empty batch with space for a few operations and `bytes` bytes of arguments.
    #[inline]
    pub fn with_capacity(bytes: usize) -> Batch {
        let data = Vec::with_capacity(bytes);
        Batch { data, ends: Vec::with_capacity(4), ops: Vec::with_capacity(2), tag: None }
    }

    /// Concatenates `batches` into a new batch.
    pub fn concat<'a>(batches: impl Iterator<Item = &'a Batch> + Clone) -> Batch {
        let sum = |length: fn(&Batch) -> usize| batches.clone().map(length).sum();
        let mut all = Batch {
            data: Vec::with_capacity(sum(Batch::bytes)),
            ends: Vec::with_capacity(sum(|batch| batch.ends.len())),
            ops: Vec::with_capacity(sum(Batch::len)),
            tag: None,
        };
        batches.flat_map(Batch::iter).for_each(|op| all.push_op(&op));
        all
    }

    /// Returns the number of operations.
    #[inline]
    pub fn len(&self) -> usize {
        self.ops.len()
    }

    /// Returns whether the batch has no operations.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    /// Returns the total size of the arguments in bytes.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.data.len()
    }

    /// Returns the encoded size of the operations in the log, in bytes, excluding the two counts
    /// that precede them.
    pub fn encoded_len(&self) -> usize {
        self.data.len() + self.ends.len() * END_BYTES + self.ops.len() * HEAD_BYTES
    }

    /// Returns the capacity of the argument buffer in bytes.
    pub fn capacity(&self) -> usize {
        self.data.capacity()
    }

    /// Removes all operations and retains the buffers.
    pub fn clear(&mut self) {
        self.data.clear();
        self.ends.clear();
        self.ops.clear();
        self.tag = None;
    }

    /// Gives this batch the tag of `whole`, of which it holds the operations at `indices`.
    #[inline]
    pub fn inherit_tag(&mut self, whole: &Batch, indices: impl IntoIterator<Item = usize>) {
        self.tag = whole.tag.as_ref().map(|tag| Box::new(tag.select(indices.into_iter())));
    }

    /// Appends an argument for the next operation to be pushed. It precedes the arguments given to
    /// [`Batch::push`].
    #[inline]
    pub fn push_arg(&mut self, arg: &[u8]) {
        self.data.extend_from_slice(arg);
        self.ends.push(self.data.len() as u32);
    }

    /// Appends an operation.
    #[inline]
    pub fn push<'b>(&mut self, head: OpHead, args: impl IntoIterator<Item = &'b [u8]>) {
        for arg in args {
            self.push_arg(arg);
        }
        self.ops.push(OpEntry { head, args_end: self.ends.len() as u32 });
    }

    /// Appends a copy of another batch's operation.
    pub fn push_op(&mut self, op: &Op<'_>) {
        let start = self.data.len() as u32;
        self.data.extend_from_slice(op.args.bytes());
        self.ends.extend(op.args.ends().map(|end| start + end));
        self.ops.push(OpEntry { head: op.head, args_end: self.ends.len() as u32 });
    }

    /// Removes and returns the operations from index `first` on.
    pub(crate) fn split_off(&mut self, first: usize) -> Batch {
        let mut rest = Batch::new();
        (first..self.len()).for_each(|index| rest.push_op(&self.op(index)));
        self.ops.truncate(first);
        self.ends.truncate(self.ends.len() - rest.ends.len());
        self.data.truncate(self.data.len() - rest.data.len());
        rest
    }

    /// Decodes a batch from the argument bytes, end offsets and heads that [`Batch::encode`]
    /// writes.
    ///
    /// # Errors
    /// Returns a short description if the input is malformed, so that a decoded batch is always
    /// safe to index.
    pub fn read(data: &[u8], ends: &[u8], heads: &[u8]) -> Result<Batch, Damaged> {
        let mut batch = Batch { data: data.to_vec(), ..Batch::default() };
        read_ends(ends, batch.data.len(), &mut batch.ends)?;
        read_heads(heads, batch.ends.len(), &mut batch.ops)?;
        Ok(batch)
    }

    /// Appends the batch in the log entry format: the argument count, the operation count, the end
    /// offsets, the heads and the argument bytes.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let (ends, heads) = (self.ends.len() * END_BYTES, self.ops.len() * HEAD_BYTES);
        out.reserve(8 + ends + heads + self.data.len());
        out.extend_from_slice(&(self.ends.len() as u32).to_le_bytes());
        out.extend_from_slice(&(self.ops.len() as u32).to_le_bytes());
        self.ends.iter().for_each(|end| put_end(out, *end));
        self.ops.iter().for_each(|op| put_head(out, op.head, op.args_end));
        out.extend_from_slice(&self.data);
    }

    /// Returns a borrowed view of the operations.
    #[inline]
    pub fn as_batch_ref(&self) -> BatchRef<'_> {
        BatchRef { data: &self.data, ends: &self.ends, ops: &self.ops }
    }

    /// Returns the head of the operation at `index`.
    #[inline]
    pub fn head(&self, index: usize) -> OpHead {
        self.ops[index].head
    }

    /// Iterates over the heads in order.
    #[inline]
    pub fn heads(&self) -> impl Iterator<Item = OpHead> + '_ {
        self.ops.iter().map(|op| op.head)
    }

    /// Returns the operation at `index`.
    #[inline]
    pub fn op(&self, index: usize) -> Op<'_> {
        self.as_batch_ref().op(index)
    }

    /// Iterates over the operations in order.
    pub fn iter(&self) -> impl Iterator<Item = Op<'_>> {
        (0..self.len()).map(|index| self.op(index))
    }
}

/// A borrowed [`Batch`]: operations whose arguments are in a buffer owned elsewhere.
#[derive(Clone, Copy, Debug)]
pub struct BatchRef<'a> {
    data: &'a [u8],
    ends: &'a [u32],
    ops: &'a [OpEntry],
}

impl<'a> BatchRef<'a> {
    /// Returns the number of operations.
    #[inline]
    pub fn len(&self) -> usize {
        self.ops.len()
    }

    /// Returns whether there are no operations.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    /// Iterates over the heads of the operations in `from..to`.
    #[inline]
    pub fn heads(&self, from: usize, to: usize) -> impl Iterator<Item = OpHead> + use<'a> {
        self.ops[from..to].iter().map(|op| op.head)
    }

    /// Iterates over the operations in order.
    pub fn iter(&self) -> impl Iterator<Item = Op<'a>> + use<'a> {
        let layout = *self;
        (0..layout.len()).map(move |index| layout.op(index))
    }

    /// Returns the operation at `index`.
    #[inline]
    pub fn op(&self, index: usize) -> Op<'a> {
        let op = &self.ops[index];
        let first = match index {
            0 => 0,
            _ => self.ops[index - 1].args_end as usize,
        };
        let start = match first {
            0 => 0,
            _ => self.ends[first - 1],
        };
        let ends = &self.ends[first..op.args_end as usize];
        Op { head: op.head, args: Args { data: self.data, start, ends } }
    }
}

/// Reusable buffers for decoded end offsets and heads. Decoding into them does not copy the
/// argument bytes.
#[derive(Clone, Debug, Default)]
pub struct Layout {
    ends: Vec<u32>,
    ops: Vec<OpEntry>,
}

impl Layout {
    /// Decodes the `ends` and `heads` that [`put_end`] and [`put_head`] wrote for the argument
    /// bytes `data`. Returns a short error description for any input that [`BatchRef::op`] could
    /// not index safely.
    pub fn read<'a>(
        &'a mut self,
        data: &'a [u8],
        ends: &[u8],
        heads: &[u8],
    ) -> Result<BatchRef<'a>, Damaged> {
        self.ends.clear();
        self.ops.clear();
        read_ends(ends, data.len(), &mut self.ends)?;
        read_heads(heads, self.ends.len(), &mut self.ops)?;
        Ok(BatchRef { data, ends: &self.ends, ops: &self.ops })
    }
}

/// The encoded size of an argument's end offset, in bytes. The encoding is little-endian.
pub const END_BYTES: usize = 4;
/// The encoded size of an operation's head, in bytes.
pub const HEAD_BYTES: usize = 20;

/// Appends an argument's end offset.
#[inline]
pub fn put_end(out: &mut Vec<u8>, end: u32) {
    out.extend_from_slice(&end.to_le_bytes());
}

/// Appends an operation's head. `args_end` is the index just past the operation's last argument.
#[inline]
pub fn put_head(out: &mut Vec<u8>, head: OpHead, args_end: u32) {
    let mut bytes = [0; HEAD_BYTES];
    bytes[0..2].copy_from_slice(&head.code.0.to_le_bytes());
    bytes[2..6].copy_from_slice(&head.partition.0.to_le_bytes());
    bytes[6] = u8::from(head.table);
    bytes[7] = u8::from(head.resp3);
    bytes[8..16].copy_from_slice(&head.hash.to_le_bytes());
    bytes[16..20].copy_from_slice(&args_end.to_le_bytes());
    out.extend_from_slice(&bytes);
}

fn read_ends(bytes: &[u8], data: usize, ends: &mut Vec<u32>) -> Result<(), Damaged> {
    let (bytes, rest) = bytes.as_chunks::<END_BYTES>();
    if !rest.is_empty() {
        return Err("truncated argument offsets".into());
    }
    ends.reserve_exact(bytes.len());
    ends.extend(bytes.iter().map(|end| u32::from_le_bytes(*end)));
    if !ends.is_sorted() || ends.last().map_or(0, |end| *end as usize) != data {
        return Err("argument offsets do not match the data".into());
    }
    Ok(())
}

fn read_heads(bytes: &[u8], ends: usize, ops: &mut Vec<OpEntry>) -> Result<(), Damaged> {
    let (bytes, rest) = bytes.as_chunks::<HEAD_BYTES>();
    if !rest.is_empty() {
        return Err("truncated operation headers".into());
    }
    ops.reserve(bytes.len());
    let mut last = 0;
    for &[c0, c1, p0, p1, p2, p3, table, resp3, h0, h1, h2, h3, h4, h5, h6, h7, a0, a1, a2, a3] in
        bytes
    {
        let args_end = u32::from_le_bytes([a0, a1, a2, a3]);
        let table = TableIndex::new(table).ok_or("invalid table index")?;
        if args_end < last {
            return Err("operation headers do not match the arguments".into());
        }
        last = args_end;
        let head = OpHead {
            code: OpCode(u16::from_le_bytes([c0, c1])),
            partition: PartitionId(u32::from_le_bytes([p0, p1, p2, p3])),
            table,
            resp3: resp3 != 0,
            hash: u64::from_le_bytes([h0, h1, h2, h3, h4, h5, h6, h7]),
        };
        ops.push(OpEntry { head, args_end });
    }
    // `args_end` never decreases, so checking the last value bounds all of them.
    if last as usize != ends {
        return Err("operation headers do not match the arguments".into());
    }
    Ok(())
}

/// Serialises a batch as three byte strings (the argument bytes, the end offsets and the heads) and
/// its tag. MessagePack then handles four values instead of one per number.
impl Serialize for Batch {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut ends = Vec::with_capacity(self.ends.len() * END_BYTES);
        self.ends.iter().for_each(|end| put_end(&mut ends, *end));
        let mut heads = Vec::with_capacity(self.ops.len() * HEAD_BYTES);
        self.ops.iter().for_each(|op| put_head(&mut heads, op.head, op.args_end));
        let mut tuple = serializer.serialize_tuple(4)?;
        tuple.serialize_element(serde_bytes::Bytes::new(&self.data))?;
        tuple.serialize_element(serde_bytes::Bytes::new(&ends))?;
        tuple.serialize_element(serde_bytes::Bytes::new(&heads))?;
        tuple.serialize_element(&self.tag)?;
        tuple.end()
    }
}

impl<'de> Deserialize<'de> for Batch {
    /// Rejects any input that [`Batch::op`] could not index safely.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (data, ends, heads, tag): (
            &serde_bytes::Bytes,
            &serde_bytes::Bytes,
            &serde_bytes::Bytes,
            _,
        ) = Deserialize::deserialize(deserializer)?;
        Batch::read(data, ends, heads)
            .map(|batch| Batch { tag, ..batch })
            .map_err(|problem| de::Error::custom(format!("batch: {problem}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(code: u16, hash: u64) -> OpHead {
        let table = TableIndex::new(3).unwrap();
        OpHead { code: OpCode(code), partition: PartitionId(7), table, resp3: true, hash }
    }

    fn sample() -> Batch {
        let mut batch = Batch::new();
        batch.push(head(1, 9), [b"key".as_slice(), b"", b"value"]);
        batch.push(head(2, 0), []);
        batch.push(head(3, u64::MAX), [b"x".as_slice()]);
        batch
    }

    #[test]
    fn batch_returns_pushed_operations() {
        let batch = sample();
        let args = |index: usize| batch.op(index).args.iter().map(<[u8]>::to_vec).collect();
        let all: Vec<Vec<Vec<u8>>> = (0..3).map(args).collect();
        assert_eq!(all[0], [b"key".to_vec(), b"".to_vec(), b"value".to_vec()]);
        assert!(all[1].is_empty());
        assert_eq!(all[2], [b"x".to_vec()]);
        assert_eq!(batch.op(2).head, head(3, u64::MAX));
    }

    #[test]
    fn batch_and_replies_round_trip() {
        let batch = sample();
        let bytes = rmp_serde::to_vec(&batch).unwrap();
        assert_eq!(rmp_serde::from_slice::<Batch>(&bytes).unwrap(), batch);
        let mut replies = Replies::default();
        replies.push(b"+OK\r\n");
        replies.push(b"");
        replies.push(b"");
        (replies.not_leader, replies.deferred) = (vec![1], vec![2]);
        let bytes = rmp_serde::to_vec(&replies).unwrap();
        assert_eq!(rmp_serde::from_slice::<Replies>(&bytes).unwrap(), replies);
    }

    #[test]
    fn corrupt_batches_are_rejected_or_safe_to_iterate() {
        let bytes = rmp_serde::to_vec(&sample()).unwrap();
        for at in 0..bytes.len() {
            for flip in [0x01, 0x80, 0xff] {
                let mut damaged = bytes.clone();
                damaged[at] ^= flip;
                if let Ok(batch) = rmp_serde::from_slice::<Batch>(&damaged) {
                    assert!(batch.iter().all(|op| op.args.iter().count() == op.args.len()));
                }
            }
        }
    }

    #[test]
    fn gather_preserves_each_operation_result() {
        use OpResult::{Answered, Deferred, NotLeader};
        let parts =
            [Deferred, Answered(b"one"), NotLeader, Deferred, Answered(b""), Deferred, Deferred];
        let replies = Replies::gather(parts, |_, _| {});
        assert_eq!((replies.len(), &replies.deferred[..]), (5, &[0, 3][..]));
        let results: Vec<OpResult<'_>> =
            (0..parts.len()).map(|index| replies.result(index)).collect();
        assert_eq!(results, parts, "trailing deferred operations have no reply");
        assert_eq!(Replies::gather([Deferred, Deferred], |_, _| {}), Replies::default());
    }
}
