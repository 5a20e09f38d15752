//! Receipts: the logged replies from which a node learns the result of a request whose leader was
//! lost.
//!
//! A write that is sent again could run twice, and one that is not loses its reply. The leader
//! therefore logs the replies to another node's request in the same entry as its writes. The sender,
//! the request's *origin*, then asks the next leader:
//!
//! ```text
//! node 2                     node 1, the leader          node 3
//! request 40: RPOP q  ─────▶ logs RPOP q, and
//!                            the receipt (40, "job") ──▶ stores the receipt
//!                            dies                        becomes the leader
//! query 40  ───────────────────────────────────────────▶
//! "job"     ◀───────────────────────────────────────────
//! ```
//!
//! An operation without a receipt has had no effect, and is sent again as a new request. That is
//! safe because the origin queries only once the old request can no longer start. FoundationDB's
//! automatic idempotency works in the same way. Unlike Raft's client sessions, it needs no lookup
//! for each write.
//!
//! The origin *releases* the receipts of finished requests, a few hundred at a time.

use crate::machine::{Scope, StateMachine};
use crate::refusal::Refusal;
use crate::{Batch, Op, OpHead, OpResult, Replies};
use quorate_base::ids::{Incarnation, NodeId, PartitionId, TxnId};
use quorate_base::rules::{Rule, enabled, limit};
use quorate_store::tables::Access;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

pub use crate::replies::RECEIPT_REPLY_BYTES_MAX;

/// The memory in bytes that a stored receipt needs in addition to its replies.
pub const RECEIPT_OVERHEAD_BYTES: usize = 48;

/// The size in bytes of the position and the length that precede each reply in a receipt.
const REPLY_HEADER_BYTES: usize = 8;

/// The bytes for which a rejected operation counts in a [`ReceiptLedger`]. A leader rejects writes
/// while it holds too many receipts, so a series of rejections must lead to a release.
const REJECTION_BYTES: usize = 1 << 10;

/// Returns the size in bytes of an origin's receipts in one partition at which it releases them.
/// Less than this may stay behind when the origin stops writing.
pub fn release_threshold() -> usize {
    limit(16 << 10, 1 << 10)
}

/// A sender that numbers its requests: a Peer or a Coordinator, in one incarnation of its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RequestOrigin {
    /// The sender's node.
    pub node: NodeId,
    /// That node's incarnation.
    pub incarnation: Incarnation,
    /// The index of the sender's worker thread.
    pub worker: u16,
    /// The node to which a Peer sends, or `None` for a Coordinator.
    pub target: Option<NodeId>,
}

/// The cluster-wide identity of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestId {
    /// The sender.
    pub origin: RequestOrigin,
    /// The request's number, which the sender never reuses.
    pub number: u64,
}

impl From<TxnId> for RequestId {
    /// Identifies a transaction. Its attempts share the id, because at most one of them commits.
    fn from(txn: TxnId) -> RequestId {
        let (TxnId { node, incarnation, sequence, .. }, worker) = (txn, txn.coordinator().worker);
        let origin = RequestOrigin { node, incarnation, worker: worker.into(), target: None };
        RequestId { origin, number: sequence }
    }
}

impl RequestId {
    /// The size of an encoded id in bytes.
    pub const BYTES: usize = 22;

    /// Appends the node, incarnation, worker, target and number, each little-endian. A Coordinator
    /// has the target 0, which is no node's id.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let RequestOrigin { node, incarnation, worker, target } = self.origin;
        out.extend_from_slice(&node.0.to_le_bytes());
        out.extend_from_slice(&incarnation.0.to_le_bytes());
        out.extend_from_slice(&worker.to_le_bytes());
        out.extend_from_slice(&target.map_or(0, |target| target.0).to_le_bytes());
        out.extend_from_slice(&self.number.to_le_bytes());
    }

    /// Decodes an id, and returns it with the remaining bytes.
    pub fn decode(bytes: &[u8]) -> Option<(RequestId, &[u8])> {
        let (node, rest) = bytes.split_first_chunk()?;
        let (incarnation, rest) = rest.split_first_chunk()?;
        let (worker, rest) = rest.split_first_chunk()?;
        let (target, rest) = rest.split_first_chunk()?;
        let (number, rest) = rest.split_first_chunk()?;
        let origin = RequestOrigin {
            node: NodeId(u16::from_le_bytes(*node)),
            incarnation: Incarnation(u64::from_le_bytes(*incarnation)),
            worker: u16::from_le_bytes(*worker),
            target: Some(NodeId(u16::from_le_bytes(*target))).filter(|target| target.0 != 0),
        };
        Some((RequestId { origin, number: u64::from_le_bytes(*number) }, rest))
    }
}

/// An origin's statement that it will never query some of its requests.
///
/// A watermark alone would stop at one slow request, such as a long script. The receipts of all later
/// requests would then pile up, until the leader had to reject the origin's other clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReceiptRelease {
    /// The sender of the requests.
    pub origin: RequestOrigin,
    /// A range of request numbers. Every request in it has finished, unless `open` lists it.
    pub numbers: Range<u64>,
    /// The numbers in that range whose requests have not finished.
    pub open: BTreeSet<u64>,
}

impl ReceiptRelease {
    /// Returns whether the release applies to the request with this number.
    pub fn covers(&self, number: u64) -> bool {
        self.numbers.contains(&number) && !self.open.contains(&number)
    }

    /// Appends the id of the first request, the end of the range, and the open numbers.
    pub fn encode(&self, out: &mut Vec<u8>) {
        RequestId { origin: self.origin, number: self.numbers.start }.encode(out);
        for number in [&self.numbers.end].into_iter().chain(&self.open) {
            out.extend_from_slice(&number.to_le_bytes());
        }
    }

    /// Decodes a release, or returns `None` if it is malformed.
    pub fn decode(bytes: &[u8]) -> Option<ReceiptRelease> {
        let (first, rest) = RequestId::decode(bytes)?;
        let ([end, open @ ..], []) = rest.as_chunks() else { return None };
        Some(ReceiptRelease {
            origin: first.origin,
            numbers: first.number..u64::from_le_bytes(*end),
            open: open.iter().map(|number| u64::from_le_bytes(*number)).collect(),
        })
    }
}

/// Appends a reply to a receipt. `position` counts only the request's operations on the receipt's
/// partition, so it stays the same if the leader divides the batch among its threads.
pub fn put_reply(receipt: &mut Vec<u8>, position: usize, reply: &[u8]) {
    receipt.extend_from_slice(&(position as u32).to_le_bytes());
    receipt.extend_from_slice(&(reply.len() as u32).to_le_bytes());
    receipt.extend_from_slice(reply);
}

/// Returns a receipt's replies by position, or `None` if it is malformed.
pub fn read_replies(mut receipt: &[u8]) -> Option<BTreeMap<usize, &[u8]>> {
    let mut replies = BTreeMap::new();
    while !receipt.is_empty() {
        let (position, rest) = receipt.split_first_chunk()?;
        let (length, rest) = rest.split_first_chunk()?;
        let (reply, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        replies.insert(u32::from_le_bytes(*position) as usize, reply);
        receipt = rest;
    }
    Some(replies)
}

/// Returns the receipt of a transaction's part. It is empty if the replies are too large.
pub fn receipt_of(replies: &Replies) -> Vec<u8> {
    let mut receipt = Vec::new();
    if replies.bytes.len() <= RECEIPT_REPLY_BYTES_MAX {
        receipt.reserve_exact(replies.bytes.len() + replies.len() * REPLY_HEADER_BYTES);
        (0..replies.len()).for_each(|index| put_reply(&mut receipt, index, replies.get(index)));
    }
    receipt
}

/// The keys that a batch may write, or `None` if they are not all named. A read of other keys needs no
/// receipt, because commands on different keys may overlap anyway.
#[derive(Debug)]
pub struct BatchWrites(Option<BTreeSet<Vec<u8>>>);

impl BatchWrites {
    /// Collects the keys of the batch's writes.
    pub fn of<M: StateMachine>(batch: &Batch) -> BatchWrites {
        let mut written = BTreeSet::new();
        for op in (0..batch.len()).map(|index| batch.op(index)).filter(|op| is_write::<M>(op.head))
        {
            if !names_all_keys::<M>(&op) {
                return BatchWrites(None);
            }
            M::keys(&op, &mut |_, key| written.extend([key.to_vec()]));
        }
        BatchWrites(Some(written))
    }

    /// Returns whether these writes could change the reply to a read.
    pub fn may_affect<M: StateMachine>(&self, read: &Op<'_>) -> bool {
        let Some(written) = self.0.as_ref().filter(|_| names_all_keys::<M>(read)) else {
            return true;
        };
        let mut is_written = false;
        M::keys(read, &mut |_, key| is_written |= written.contains(key));
        is_written
    }
}

fn names_all_keys<M: StateMachine>(op: &Op<'_>) -> bool {
    let mut has_keys = false;
    M::keys(op, &mut |_, _| has_keys = true);
    has_keys && M::scope(op.head.code) == Scope::Keys && !M::has_dynamic_keys(op)
}

/// The first byte of the reply to a query. The receipt follows, and is empty if the request has had
/// no effect in the partition. Any other reply is an error, and proves nothing.
pub const RECEIPT_FOLLOWS: u8 = b'R';

/// A batch of which some operations are *in doubt*: they may or may not have run.
#[derive(Debug)]
pub struct DoubtfulBatch {
    batch: Batch,
    /// The leader's replies, if it has answered.
    answered: Option<Replies>,
    /// The ascending indices of the operations that are in doubt.
    doubtful: Vec<usize>,
    /// The reply of each resolved operation, or `None` for one that may be sent again.
    resolved: BTreeMap<usize, Option<Vec<u8>>>,
}

impl DoubtfulBatch {
    /// Describes a batch whose leader has not answered.
    pub fn unanswered(batch: Batch) -> DoubtfulBatch {
        let doubtful = (0..batch.len()).collect();
        DoubtfulBatch { batch, answered: None, doubtful, resolved: BTreeMap::new() }
    }

    /// Describes a batch for which [`has_doubts`] holds.
    pub fn answered<M: StateMachine>(batch: Batch, replies: Replies) -> DoubtfulBatch {
        let is_doubtful = |index: &usize| is_doubt::<M>(batch.head(*index), replies.get(*index));
        let doubtful = (0..replies.len()).filter(is_doubtful).collect();
        DoubtfulBatch { batch, answered: Some(replies), doubtful, resolved: BTreeMap::new() }
    }

    /// Returns the partitions that have a write in doubt, and must therefore be queried.
    pub fn partitions<M: StateMachine>(&self) -> BTreeSet<PartitionId> {
        let heads = self.doubtful.iter().map(|index| self.batch.head(*index));
        let is_suspect = |head: &OpHead| self.answered.is_some() || is_write::<M>(*head);
        heads.filter(is_suspect).map(|head| head.partition).collect()
    }

    /// Resolves a partition's operations with its leader's reply to the query. Returns false if that
    /// reply is an error.
    pub fn resolve(&mut self, partition: PartitionId, reply: &[u8]) -> bool {
        let Some(replies) = reply.strip_prefix(&[RECEIPT_FOLLOWS]).and_then(read_replies) else {
            return false;
        };
        let own = (0..self.batch.len()).filter(|at| self.batch.head(*at).partition == partition);
        for (position, index) in own.enumerate() {
            if self.doubtful.binary_search(&index).is_ok() {
                self.resolved.insert(index, replies.get(&position).map(|reply| reply.to_vec()));
            }
        }
        true
    }

    /// Returns the batch and its replies. The operations that have not run are marked as having
    /// reached a non-leader, so that the caller sends them again.
    ///
    /// A write that is still in doubt gets an error that says so. A read that precedes it fails too,
    /// because a second attempt could see that write.
    pub fn finish<M: StateMachine>(self) -> (Batch, Replies) {
        let DoubtfulBatch { batch, answered, doubtful, mut resolved } = self;
        let mut precedes_write = false;
        for index in doubtful.into_iter().rev() {
            resolved.entry(index).or_insert_with(|| {
                let (head, mut reply) = (batch.head(index), Vec::new());
                precedes_write |= is_write::<M>(head);
                match enabled(Rule::LostWritesAreReportedUnknown) {
                    true => M::refuse(&doubt::<M>(head), &mut reply),
                    false => M::refuse(&Refusal::LeadershipLost(head.partition), &mut reply),
                }
                precedes_write.then_some(reply)
            });
        }
        let answered = answered.unwrap_or_default();
        let results = (0..batch.len()).map(|index| match resolved.get(&index) {
            Some(Some(reply)) => OpResult::Answered(reply),
            Some(None) => OpResult::NotLeader,
            None => answered.result(index),
        });
        let refuse =
            |index, reply: &mut _| crate::round::refuse_long::<M>(batch.head(index), reply);
        let replies = Replies { needed: answered.needed, ..Replies::gather(results, refuse) };
        (batch, replies)
    }
}

/// Returns whether a leader has answered that it does not know the outcome of some operations. A
/// deposed leader does so if it is cut off from its successor, which the origin may still reach.
#[inline]
pub fn has_doubts<M: StateMachine>(batch: &Batch, replies: &Replies) -> bool {
    (0..replies.len()).any(|index| is_doubt::<M>(batch.head(index), replies.get(index)))
}

#[inline]
fn is_doubt<M: StateMachine>(head: OpHead, reply: &[u8]) -> bool {
    M::has_failed(reply) && {
        let mut expected = Vec::new();
        M::refuse(&doubt::<M>(head), &mut expected);
        reply == expected
    }
}

/// Returns the error for an operation whose outcome is unknown.
pub fn doubt<M: StateMachine>(head: OpHead) -> Refusal {
    match is_write::<M>(head) {
        true => Refusal::Unknown(head.partition),
        false => Refusal::LeadershipLost(head.partition),
    }
}

fn is_write<M: StateMachine>(head: OpHead) -> bool {
    M::access(head.code) == Access::Write
}

/// An origin's estimate of its unreleased receipts, in bytes by partition. For a counted
/// request, the estimate is an upper bound.
#[derive(Debug, Default)]
pub struct ReceiptLedger {
    bytes: BTreeMap<PartitionId, usize>,
    /// The highest number of a counted request.
    last: u64,
}

impl ReceiptLedger {
    /// Counts a finished request, and returns the partitions whose receipts are due for a release.
    #[inline]
    pub fn count<M: StateMachine>(
        &mut self,
        number: u64,
        batch: &Batch,
        replies: &Replies,
    ) -> Vec<PartitionId> {
        let mut due = Vec::new();
        if !batch.heads().any(is_write::<M>) {
            return due;
        }
        self.last = self.last.max(number);
        let rejected = if replies.not_leader.is_empty() { 0 } else { REJECTION_BYTES };
        let mut first = 0;
        while first < replies.len() {
            let partition = batch.head(first).partition;
            let is_other = |index: &usize| batch.head(*index).partition != partition;
            let end = (first + 1..replies.len()).find(is_other).unwrap_or(replies.len());
            let bytes = self.bytes.entry(partition).or_default();
            *bytes += replies.start(end) - replies.start(first)
                + (end - first) * REPLY_HEADER_BYTES
                + RECEIPT_OVERHEAD_BYTES
                + rejected;
            if *bytes >= release_threshold() {
                self.bytes.remove(&partition);
                due.push(partition);
            }
            first = end;
        }
        due
    }

    /// Returns the release of all counted requests and all earlier ones, except the `open` ones.
    pub fn release(
        &self,
        origin: RequestOrigin,
        open: impl Iterator<Item = u64>,
    ) -> ReceiptRelease {
        let is_spared =
            |number: &u64| *number <= self.last && enabled(Rule::ReleasesSpareOpenRequests);
        let open = open.filter(is_spared).collect();
        ReceiptRelease { origin, numbers: 0..self.last + 1, open }
    }

    /// Drops the counts of the partitions that no longer exist.
    pub fn retain(&mut self, exists: impl Fn(PartitionId) -> bool) {
        self.bytes.retain(|partition, _| exists(*partition));
    }
}
