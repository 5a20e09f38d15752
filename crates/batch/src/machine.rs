//! The state machine that a partition runs, and the cost limits of a transaction.
//!
//! The cores order, lock, log and commit operations without interpreting them. A [`StateMachine`]
//! defines their meaning. The Redis commands are one implementation, and the registers used in
//! tests are another. An implementation must be deterministic: replicas that run the same
//! operations at the same timestamps must end up with the same tables.

use crate::refusal::Refusal;
use crate::{Batch, Op, OpCode, OpHead, Replies};
use quorate_base::ids::{Millis, TableIndex};
use quorate_store::tables::{Access, Tables};
use quorate_store::waiters::WaitTarget;
use std::collections::BTreeMap;

/// The part of a partition that an operation accesses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Only the keys named in the arguments.
    Keys,
    /// The whole partition. A write takes a partition-wide lock.
    Partition,
    /// The whole partition, read independently of other partitions. Each partition is read at a
    /// different moment, but every read reflects all acknowledged writes.
    PartitionRead,
}

/// The number of replicas of an eventual table that an operation must reach before the client gets
/// a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quorum {
    /// The number of replicas to read before executing the operation.
    pub read: u8,
    /// The number of replicas that must have the write.
    pub write: u8,
}

impl Default for Quorum {
    fn default() -> Quorum {
        Quorum { read: 1, write: 1 }
    }
}

/// A deterministic state machine, which defines the meaning of operations.
pub trait StateMachine: 'static {
    /// Returns whether `code` is a valid operation. Every operation from a peer is checked.
    fn knows(code: OpCode) -> bool;

    /// Returns whether all of `heads` have valid operation codes.
    fn knows_all(mut heads: impl Iterator<Item = OpHead>) -> bool {
        heads.all(|head| Self::knows(head.code))
    }

    /// Returns whether the operation reads or writes.
    fn access(code: OpCode) -> Access;

    /// Returns whether the operation may increase memory usage. Such operations are rejected at the
    /// memory limit.
    fn grows(_: OpCode) -> bool {
        false
    }

    /// Returns the table in which an operation that [grows](StateMachine::grows) adds data.
    fn destination(op: &Op<'_>) -> TableIndex {
        op.head.table
    }

    /// Returns whether the operation is a client's command, which may be aborted for lack of memory.
    fn is_metered(_: OpCode) -> bool {
        false
    }

    /// Returns whether the operation replaces its keys without reading them.
    fn is_blind(_: &Op<'_>) -> bool {
        false
    }

    /// Returns whether a write may need much memory. A leader then takes a savepoint, so that it can abort the write.
    fn is_heavy(_: &Op<'_>) -> bool {
        false
    }

    /// Returns whether the operation searches inside the values of its keys, which makes them worth
    /// prefetching into the CPU cache.
    fn scans_values(_: OpCode) -> bool {
        false
    }

    /// Returns the part of the partition that the operation accesses.
    fn scope(code: OpCode) -> Scope;

    /// Calls `visit` for each key that the operation names, in order and including duplicates. Each
    /// key comes with its table, because a few commands name keys in another table.
    fn keys(op: &Op<'_>, visit: &mut dyn FnMut(TableIndex, &[u8]));

    /// Returns whether the operation may return or store the same element more times than it has
    /// arguments, as `SRANDMEMBER` does with a negative count. Such an operation cannot join a
    /// group commit.
    fn repeats(_: OpCode) -> bool {
        false
    }

    /// Returns whether the operation sets an expiry or returns a TTL. All such operations of a
    /// transaction must run at the same timestamp.
    fn uses_clock(_: &Op<'_>) -> bool {
        false
    }

    /// Returns whether a read must not be repeated merely because its reply is large. That would bias the choice
    /// of `SRANDMEMBER`, and register a `WATCH` twice.
    fn must_run_once(_: OpCode) -> bool {
        false
    }

    /// Returns whether the operation may read keys that it does not name, as `SORT` with a pattern
    /// does.
    fn has_dynamic_keys(_: &Op<'_>) -> bool {
        false
    }

    /// Returns whether a read's reply is only a hint, which no client sees. It then need not wait for the
    /// uncommitted writes that it reflects.
    fn is_hint(_: &Op<'_>, _reply: &[u8]) -> bool {
        false
    }

    /// Returns whether an operation seals its partition for a split or merge.
    fn seals(_: OpCode) -> bool {
        false
    }

    /// Returns whether a sealed partition still runs an operation, because it needs no client's key.
    fn ignores_seal(_: OpCode) -> bool {
        false
    }

    /// Returns the two tables whose contents the operation exchanges, if it does so.
    fn swapped_tables(_: &Op<'_>) -> Option<[TableIndex; 2]> {
        None
    }

    /// Estimates the size of the reply in bytes, ignoring a small constant overhead. `values`
    /// returns the total size of the keys' values, and is not called if the reply is always short.
    fn reply_bytes(_: &Op<'_>, _values: &mut dyn FnMut() -> usize) -> usize {
        0
    }

    /// Estimates the bytes that the operation processes in addition to its arguments and reply.
    /// `values` returns the total size of the keys' values, and is not called for cheap operations.
    fn cost(_: &Op<'_>, _values: &mut dyn FnMut() -> usize) -> usize {
        0
    }

    /// Returns the maximum number of bytes by which the operation can extend a value, if that
    /// exceeds the size of its arguments. Returns [`usize::MAX`] if the amount depends on the
    /// stored data.
    fn max_growth(_: &Op<'_>) -> usize {
        0
    }

    /// Returns the number of bytes that the operation may add to its keys' values, beyond its own
    /// arguments. `values` returns the current total size of those values.
    ///
    /// Called only for single-partition operations for which [`StateMachine::max_growth`] is
    /// non-zero.
    fn growth(_: &Op<'_>, _values: &mut dyn FnMut() -> usize) -> usize {
        0
    }

    /// Returns the quorum for an operation on an eventual table. `usual` is the table's default.
    fn quorum(_: &Op<'_>, usual: Quorum) -> Quorum {
        usual
    }

    /// Returns whether a write on an eventual table carries a whole record, with the values that all
    /// replicas have written.
    fn merges_record(_: OpCode) -> bool {
        false
    }

    /// Estimates the size in bytes of the largest record that a write leaves in this replica of an
    /// eventual table, with its siblings. `held` is the record's present size.
    fn eventual_value_bytes(op: &Op<'_>, held: usize, _: &Tables) -> usize {
        held + op.args.bytes().len()
    }

    /// Returns whether a reply reports that its operation was not executed. In an all-or-nothing
    /// transaction, such a reply prevents the commit.
    fn has_failed(_reply: &[u8]) -> bool {
        false
    }

    /// Executes the operation at timestamp `now` and appends its reply.
    ///
    /// This never fails: an operation that cannot be executed changes nothing and replies with an
    /// error. Expired items count as absent ([`Tables::get`] hides them).
    fn run(op: &Op<'_>, tables: &mut Tables, now: Millis, reply: &mut Vec<u8>);

    /// Returns how many clients blocked on this key and condition could be served with one element
    /// each, or [`quorate_store::waiters::ALL`] if the value satisfies all of them. Called only on
    /// the leader.
    fn available(_: &mut Tables, _: WaitTarget<'_>) -> usize {
        0
    }

    /// Appends the operation's reply and returns `true` if the reply does not depend on the stored
    /// data. Otherwise appends nothing and returns `false`. A transaction can then reply without
    /// evaluating the operation.
    fn constant_reply(_: &Op<'_>, _: &mut Vec<u8>) -> bool {
        false
    }

    /// Completes a multi-partition operation from the partitions' replies to its queries. Appends
    /// the final reply, and passes any follow-up operations for the queried partitions to the
    /// callback.
    fn conclude(
        _: &Op<'_>,
        _answers: &[Answered<'_>],
        _reply: &mut Vec<u8>,
        _follows: &mut dyn FnMut(OpHead, &[&[u8]]),
    ) {
    }

    /// Appends the error reply for `refusal`.
    fn refuse(refusal: &Refusal, reply: &mut Vec<u8>);
}

/// A query that a conditional command such as `LMOVE` ran on a locked key, with its reply.
/// `StateMachine::conclude` derives the command's writes from these.
#[derive(Clone, Copy)]
pub struct Answered<'a> {
    /// The query.
    pub op: Op<'a>,
    /// The encoded reply.
    pub reply: &'a [u8],
}

/// The maximum number of value bytes that a transaction's operations may process and create,
/// excluding the most expensive operation. Each participating node does all of this work without
/// yielding.
pub const TXN_COST_MAX: usize = 128 << 20;

/// The maximum total number of elements in the collections that a partition sends to another node
/// in one transaction. The receiver inserts all elements without yielding, and every replica
/// repeats that work.
pub const TXN_ELEMENTS_MAX: usize = 1 << 24;

/// The accumulated cost of operations that run together, in value bytes processed and created. It
/// is checked against `TXN_COST_MAX`.
#[derive(Clone, Debug, Default)]
pub struct TxnCost {
    total: usize,
    greatest: usize,
}

impl TxnCost {
    /// Returns the total cost in bytes.
    pub fn total(&self) -> usize {
        self.total
    }

    /// Adds the cost of one operation, or of one value that the operations need.
    ///
    /// # Errors
    /// Fails if the total without the largest cost exceeds [`TXN_COST_MAX`].
    pub fn add(&mut self, bytes: usize) -> Result<(), CostLimit> {
        self.total = self.total.saturating_add(bytes);
        self.greatest = self.greatest.max(bytes);
        match self.total - self.greatest > TXN_COST_MAX {
            true => Err(CostLimit),
            false => Ok(()),
        }
    }
}

/// The error for a transaction whose cost exceeds [`TXN_COST_MAX`], or whose replies exceed
/// [`TXN_REPLY_BYTES_MAX`] or `LARGEST_REPLY_BYTES_MAX`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CostLimit;

/// Returns the number of value bytes that the operation processes and creates. `value` returns the
/// size of a key's value.
pub fn cost_of<M: StateMachine>(op: &Op<'_>, value: impl Fn(TableIndex, &[u8]) -> usize) -> usize {
    let mut held = || {
        let mut bytes = 0;
        M::keys(op, &mut |table, key| bytes += value(table, key));
        bytes
    };
    let grown = if M::max_growth(op) > 0 { M::growth(op, &mut held) } else { 0 };
    M::cost(op, &mut held).saturating_add(grown)
}

/// Checks the estimated cost of running the batch in order. `value` returns the current size of a
/// key's value.
///
/// A value that an earlier operation may have written is assumed to be as large as the largest
/// input of that operation.
///
/// # Errors
/// Fails if the estimate exceeds the cost limit.
pub fn check_estimated_cost<M: StateMachine>(
    batch: &Batch,
    value: impl Fn(TableIndex, &[u8]) -> usize,
) -> Result<(), CostLimit> {
    let is_costly = |op: Op<'_>| M::max_growth(&op) > 0 || M::cost(&op, &mut || 1) > 0;
    if !batch.iter().any(is_costly) {
        return Ok(());
    }
    let mut cost = TxnCost::default();
    let mut made: BTreeMap<(TableIndex, Vec<u8>), usize> = BTreeMap::new();
    for op in batch.iter() {
        let held = |table: TableIndex, key: &[u8]| {
            let made = made.get(&(table, key.to_vec())).copied().unwrap_or(0);
            made.max(value(table, key))
        };
        let bytes = cost_of::<M>(&op, held);
        cost.add(bytes)?;
        if M::access(op.head.code) == Access::Write {
            let mut longest = op.args.iter().map(<[u8]>::len).sum::<usize>();
            M::keys(&op, &mut |table, key| longest = longest.max(held(table, key)));
            if M::max_growth(&op) > 0 {
                longest = longest.max(M::growth(&op, &mut || 0));
            }
            let mut written = Vec::new();
            M::keys(&op, &mut |table, key| written.push((table, key.to_vec())));
            made.extend(written.into_iter().map(|key| (key, longest)));
        }
    }
    Ok(())
}

/// The maximum total size in bytes of a transaction's replies, excluding the largest. Each
/// participant builds its replies without yielding and sends them together, and one node collects
/// them all.
pub const TXN_REPLY_BYTES_MAX: usize = 128 << 20;

/// The maximum size in bytes of a transaction's largest reply. It allows for a maximum-size value
/// and fits in one frame.
pub const LARGEST_REPLY_BYTES_MAX: usize = (1 << 29) + (1 << 20);

/// Returns whether the replies may exceed a transaction's size limit. `value` returns the size of a
/// key's value.
///
/// The estimate may be too high, so on `true` the caller measures the real replies before accepting
/// them.
pub fn may_exceed_reply_limit<'a, M: StateMachine>(
    mut ops: impl Iterator<Item = Op<'a>>,
    value: impl Fn(TableIndex, &[u8]) -> usize,
) -> bool {
    let mut total: usize = 0;
    ops.any(|op| {
        let bytes = M::reply_bytes(&op, &mut || {
            let mut bytes = 0;
            M::keys(&op, &mut |table, key| bytes += value(table, key));
            bytes
        });
        total = total.saturating_add(bytes);
        total > TXN_REPLY_BYTES_MAX
    })
}

/// The running size of a transaction's replies, checked against the limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TxnReplyBytes {
    total: usize,
    longest: usize,
}

impl TxnReplyBytes {
    /// Finishes the reply at the end of `replies` and adds its size.
    ///
    /// # Errors
    /// Fails if the replies now exceed a limit. The transaction must not be executed.
    pub fn end(&mut self, replies: &mut Replies) -> Result<(), CostLimit> {
        let begun = replies.start(replies.len());
        replies.end();
        self.add(replies.bytes.len() - begun)
    }

    /// Adds the sizes of the replies from another part of the transaction.
    ///
    /// # Errors
    /// As for [`TxnReplyBytes::end`].
    pub fn join(&mut self, replies: &Replies) -> Result<(), CostLimit> {
        (0..replies.len()).try_for_each(|index| self.add(replies.get(index).len()))
    }

    /// Adds one reply of `bytes` bytes.
    ///
    /// # Errors
    /// As for [`TxnReplyBytes::end`].
    pub fn add(&mut self, bytes: usize) -> Result<(), CostLimit> {
        self.total = self.total.saturating_add(bytes);
        self.longest = self.longest.max(bytes);
        let fits = self.longest <= LARGEST_REPLY_BYTES_MAX
            && self.total - self.longest <= TXN_REPLY_BYTES_MAX;
        if fits && quorate_base::meter::has_room() { Ok(()) } else { Err(CostLimit) }
    }

    /// Returns the total size in bytes.
    pub fn total(&self) -> usize {
        self.total
    }
}

/// Returns the replies to `ops` if none of them depends on the stored data.
pub fn constant_replies<'a, M: StateMachine>(ops: impl Iterator<Item = Op<'a>>) -> Option<Replies> {
    let mut replies = Replies::with_capacity(ops.size_hint().0);
    for op in ops {
        M::constant_reply(&op, &mut replies.bytes).then(|| replies.end())?;
    }
    Some(replies)
}

/// Returns the error for an operation whose reply is too large. For a write, the error states that
/// the write was applied.
pub fn too_long<M: StateMachine>(head: OpHead) -> Refusal {
    match M::access(head.code) {
        Access::Read => Refusal::TooLong,
        Access::Write => Refusal::AppliedReplyTooLarge,
    }
}
