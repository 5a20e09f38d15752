//! The state machine that a partition runs, and the cost limits of a transaction.
//!
//! The replication and transaction layers order, lock, log and commit operations without
//! interpreting them. A [`StateMachine`] defines their meaning. The Redis commands are one
//! implementation, and the registers used in tests are another. An implementation must be
//! deterministic: replicas that run the same operations at the same timestamps must end up with the
//! same data.

use crate::refusal::Refusal;
use crate::{Batch, Op, OpCode, OpHead, Replies};
use quorate_base::ids::{Millis, TableIndex};
use quorate_base::rules::{Rule, enabled};
use quorate_base::work;
use quorate_store::tables::{Access, Tables};
use quorate_store::waiters::WaitTarget;

/// The part of a partition that an operation accesses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Only the keys named in the arguments, unless the operation [reads others](reads_unnamed_keys).
    /// An operation without keys uses the catalog table. It waits for no lock, so it must not
    /// access a key that a transaction writes.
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

/// One committed change of a partition's keys.
#[derive(Clone, Copy, Debug)]
pub enum CommittedWrite<'a> {
    /// An operation has run.
    Run(Op<'a>),
    /// A key or some of its fields have been removed, if they had expired.
    Expire(TableIndex, &'a [u8]),
    /// A key has been evicted. If the flag is set, it stays unless it has an expiry.
    Evict(TableIndex, &'a [u8], bool),
}

/// A deterministic state machine, which defines the meaning of operations.
///
/// This trait executes operations. Each of its supertraits serves one other part of a node, and has
/// defaults for a machine without that feature.
pub trait StateMachine:
    Costs + Transactional + Blocking + Eventual + Administration + 'static
{
    /// Returns whether `code` is a valid operation. Every operation from a peer is checked.
    fn knows(code: OpCode) -> bool;

    /// Returns whether all of `heads` have valid operation codes.
    fn knows_all(mut heads: impl Iterator<Item = OpHead>) -> bool {
        heads.all(|head| Self::knows(head.code))
    }

    /// Returns whether the operation reads or writes.
    fn access(code: OpCode) -> Access;

    /// Returns the part of the partition that the operation accesses.
    fn scope(code: OpCode) -> Scope;

    /// Calls `visit` for each key that the operation names, in order and including duplicates. Each
    /// key comes with its table, because a few commands name keys in another table.
    fn keys(op: &Op<'_>, visit: &mut dyn FnMut(TableIndex, &[u8]));

    /// Returns whether the operation may read keys that it does not name, as `SORT` with a pattern
    /// does.
    fn has_dynamic_keys(_: &Op<'_>) -> bool {
        false
    }

    /// Executes the operation at timestamp `now` and appends its reply.
    ///
    /// This never fails: an operation that cannot be executed changes nothing and replies with an
    /// error. Expired items count as absent ([`Tables::get`] hides them).
    fn run(op: &Op<'_>, tables: &mut Tables, now: Millis, reply: &mut Vec<u8>);

    /// Appends the error reply for `refusal`.
    fn refuse(refusal: &Refusal, reply: &mut Vec<u8>);
}

/// The estimates with which a leader bounds the memory and the time of operations.
pub trait Costs {
    /// Returns whether the operation may increase memory usage. Such operations are rejected at the
    /// memory limit.
    fn grows(_: OpCode) -> bool {
        false
    }

    /// Returns the table in which an operation that [grows](Costs::grows) adds data.
    fn destination(op: &Op<'_>) -> TableIndex {
        op.head.table
    }

    /// Returns whether the operation is a client's command, which may be aborted for lack of
    /// memory.
    fn is_metered(_: OpCode) -> bool {
        false
    }

    /// Returns whether the operation replaces its keys without reading them.
    fn is_blind(_: &Op<'_>) -> bool {
        false
    }

    /// Returns whether a write may need much memory. A leader then takes a savepoint, so that it
    /// can abort the write.
    fn is_heavy(_: &Op<'_>) -> bool {
        false
    }

    /// Returns whether the operation searches inside the values of its keys, which makes them worth
    /// prefetching into the CPU cache.
    fn scans_values(_: OpCode) -> bool {
        false
    }

    /// Returns whether a read must not be repeated merely because its reply is large. That would
    /// bias the choice of `SRANDMEMBER`, and register a `WATCH` twice.
    fn must_run_once(_: OpCode) -> bool {
        false
    }

    /// Returns whether the reply may contain the values of the operation's keys.
    fn returns_values(_: &Op<'_>) -> bool {
        false
    }

    /// Estimates the bytes that the operation processes in addition to its arguments and reply.
    /// `values` returns the total size of the keys' values, and is not called for cheap operations.
    ///
    /// An operation that [counts its steps](work) returns more than 0 too.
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
    /// Called only for operations for which [`Costs::max_growth`] is non-zero.
    fn growth(_: &Op<'_>, _values: &mut dyn FnMut() -> usize) -> usize {
        0
    }
}

/// The operations with which the cluster seals partitions, archives them and feeds a standby.
pub trait Administration {
    /// Returns whether an operation seals its partition for a split or merge.
    fn seals(_: OpCode) -> bool {
        false
    }

    /// Returns whether a transaction's read asks for the end of the partition's log, instead of for
    /// any key.
    fn reads_log_end(_: OpCode) -> bool {
        false
    }

    /// Returns whether a sealed partition still runs an operation, because it needs no client's
    /// key.
    fn ignores_seal(_: OpCode) -> bool {
        false
    }

    /// Returns whether an operation also runs in a partition that is closed to clients.
    fn is_maintenance(_: OpCode) -> bool {
        false
    }

    /// Returns the number of changes of another cluster that the operation replays, or `None` for
    /// any other operation.
    fn replayed_changes(_: &Op<'_>) -> Option<usize> {
        None
    }

    /// Brings a table's search indexes up to date with its changed keys, at the monotonic time `now` in ms. If there
    /// `is_time`, also does a slice of their background work. Returns whether such work is left.
    fn maintain_indexes(_: &mut Tables, _: TableIndex, _now: u64, _is_time: bool) -> bool {
        false
    }

    /// Appends a change to `journal`, for a replica that has no clients' keys. It applies only the
    /// changes of its catalog.
    fn record(_: CommittedWrite<'_>, _: &mut Tables, _now: Millis, _journal: &mut Batch) {}
}

/// The rules for operations on eventually consistent tables.
pub trait Eventual {
    /// Returns the quorum for an operation on an eventual table. `usual` is the table's default.
    fn quorum(_: &Op<'_>, usual: Quorum) -> Quorum {
        usual
    }

    /// Returns whether a write on an eventual table carries a whole record, with the values that
    /// all replicas have written.
    fn merges_record(_: OpCode) -> bool {
        false
    }

    /// Estimates the size in bytes of the largest record that a write leaves in this replica of an
    /// eventual table, with its siblings. `held` is the record's present size.
    fn eventual_value_bytes(op: &Op<'_>, held: usize, _: &Tables) -> usize {
        held + op.args.bytes().len()
    }
}

/// The operations of clients that wait for data.
pub trait Blocking {
    /// Returns whether a read's reply is only a hint, which no client sees. It then need not wait
    /// for the uncommitted writes that it reflects.
    fn is_hint(_: &Op<'_>, _reply: &[u8]) -> bool {
        false
    }

    /// Returns whether an operation adds a blocked client to a key's queue, or removes it after a
    /// pop. Such an operation writes nothing, but a leadership transfer must reject it too.
    fn waits_for_transfer(_: &Op<'_>) -> bool {
        false
    }

    /// Returns how many clients blocked on this key and condition could be served with one element
    /// each, or [`quorate_store::waiters::ALL`] if the value satisfies all of them. Called only on
    /// the leader.
    fn available(_: &mut Tables, _: WaitTarget<'_>) -> usize {
        0
    }
}

/// The properties that the commit protocol needs of operations in several partitions.
pub trait Transactional {
    /// Returns whether the operation sets an expiry or returns a TTL. All such operations of a
    /// transaction must run at the same timestamp.
    fn uses_clock(_: &Op<'_>) -> bool {
        false
    }

    /// Returns whether a reply reports that its operation was not executed. In an all-or-nothing
    /// transaction, such a reply prevents the commit.
    fn has_failed(_reply: &[u8]) -> bool {
        false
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
}

/// A query that a conditional command such as `LMOVE` ran on a locked key, with its reply.
/// `Transactional::conclude` derives the command's writes from these.
#[derive(Clone, Copy)]
pub struct Answered<'a> {
    /// The query.
    pub op: Op<'a>,
    /// The encoded reply.
    pub reply: &'a [u8],
}

/// The most bytes that a transaction's operations may process, create and return, excluding the
/// largest item. It limits time, because each participant does this work without yielding.
pub const TXN_COST_MAX: usize = 128 << 20;

/// The maximum total number of elements in the collections that a partition sends to another node
/// in one transaction. The receiver inserts all elements without yielding, and every replica
/// repeats that work.
pub const TXN_ELEMENTS_MAX: usize = 1 << 24;

/// The bytes that a transaction has processed, created and returned so far.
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

    /// Finishes the reply at the end of `replies`, and adds its size.
    ///
    /// # Errors
    /// As for [`TxnCost::add`].
    pub fn end_reply(&mut self, replies: &mut Replies) -> Result<(), CostLimit> {
        replies.end();
        self.add(replies.get(replies.len() - 1).len())
    }

    /// Adds a participant's replies and the sizes of its `values`. A Coordinator keeps them until
    /// the last round, which a busy leader can delay for seconds.
    ///
    /// # Errors
    /// Fails at the limit, or if the node has no room for the total. Up to `allowance` bytes always
    /// fit.
    pub fn keep(
        &mut self,
        replies: &Replies,
        values: impl IntoIterator<Item = usize>,
        allowance: u32,
    ) -> Result<(), Refusal> {
        let mut sizes = (0..replies.len()).map(|index| replies.get(index).len()).chain(values);
        sizes.try_for_each(|bytes| self.add(bytes)).map_err(|_| Refusal::CostLimit)?;
        let fits = self.total <= allowance as usize || quorate_base::meter::can_keep(self.total);
        fits.then_some(()).ok_or(Refusal::Exhausted)
    }

    /// Runs an operation after [`Tables::begin`], and adds its work and its reply.
    ///
    /// # Errors
    /// Fails at the limit, or if the request has run out of memory. The caller must undo the
    /// transaction.
    pub fn run<M: StateMachine>(
        &mut self,
        op: &Op<'_>,
        tables: &mut Tables,
        replies: &mut Replies,
    ) -> Result<(), CostLimit> {
        if !quorate_base::meter::has_room() {
            return Err(CostLimit);
        }
        let held = &mut || value_bytes::<M>(tables, op);
        let grown = if M::max_growth(op) > 0 { M::growth(op, held) } else { 0 };
        self.add(M::cost(op, held).saturating_add(grown))?;
        let ((), spent) = work::measure(|| M::run(op, tables, tables.now(), &mut replies.bytes));
        self.add(spent)?;
        self.end_reply(replies)
    }
}

/// The error for a transaction whose cost exceeds [`TXN_COST_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CostLimit;

/// Calls `run`, which runs an operation. If that is a write, its time counts towards the tables'
/// [timer](quorate_store::tables::WriteTimer).
#[inline(always)]
pub fn timed<M: StateMachine, T>(
    op: &Op<'_>,
    tables: &mut Tables,
    run: impl FnOnce(&mut Tables) -> T,
) -> T {
    let is_timed = tables.timer.stopwatch.is_some() && M::access(op.head.code) == Access::Write;
    let mut lap = None;
    if is_timed && M::is_blind(op) {
        tables.timer.estimate(op.args.len(), op.args.bytes().len());
    } else if is_timed {
        lap = tables.timer.start();
    }
    let result = run(tables);
    tables.timer.stop(lap);
    result
}

/// Returns the total size in bytes of the values of an operation's keys.
pub fn value_bytes<M: StateMachine>(tables: &Tables, op: &Op<'_>) -> usize {
    let mut bytes = 0;
    M::keys(op, &mut |table, key| bytes += tables.keyspace.value_bytes_of(table, key));
    bytes
}

/// Returns whether an operation may read any key of its partition besides those that it names.
#[inline]
pub fn reads_unnamed_keys<M: StateMachine>(op: &Op<'_>) -> bool {
    M::has_dynamic_keys(op) && enabled(Rule::UnnamedKeysAreLocked)
}

/// Returns whether an operation may access any key of its partition, so that it must be locked and
/// ordered against all of them.
///
/// That holds for `FLUSHDB` and `KEYS`, and also for `SORT ids BY price_*`, whose keys are known
/// only once it runs.
#[inline]
pub fn covers_partition<M: StateMachine>(op: &Op<'_>) -> bool {
    M::scope(op.head.code) != Scope::Keys || reads_unnamed_keys::<M>(op)
}

/// Returns whether an operation only reads keys, so that a large reply may be dropped and requested
/// again.
pub fn is_repeatable<M: StateMachine>(head: OpHead) -> bool {
    M::access(head.code) == Access::Read
        && M::scope(head.code) == Scope::Keys
        && !M::must_run_once(head.code)
}

/// The maximum size of a reply in bytes. It allows for the largest value, and fits in one frame.
pub const LARGEST_REPLY_BYTES_MAX: usize = (1 << 29) + (1 << 20);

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
