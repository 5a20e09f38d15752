//! Measures the memory of a request at the leader, before anything is logged. A request is *heavy*
//! if it may need much memory, judging by its command and size.
//!
//! | Request | Runs | If it needs too much |
//! | --- | --- | --- |
//! | A read | On the tables | Its reply becomes an error. |
//! | A one-partition transaction; a heavy write | On the tables, with a savepoint | It is undone. |
//! | A heavy part of a multi-partition transaction | In a dry run | The prepare is rejected. |
//!
//! No replica can reject a committed entry, so an oversized one could exhaust the memory of them
//! all. Take a `MULTI` of 35 large `ZUNIONSTORE`s, with room for one result. The leader stops at
//! the second command and undoes the first, and nothing reaches the log.
//!
//! A savepoint makes a write copy the parts of a value that it changes. Light writes such as a
//! short `LPUSH` therefore run without one until memory is short.

use super::LocalReplica;
use crate::budget::MemoryBudget;
use quorate_base::rules::{Rule, enabled, limit};

use crate::replica::{Replica, replace_reply};
use quorate_base::ids::{Millis, TxnId};
use quorate_base::meter::{self, ReplyReservation, Work};
use quorate_batch::machine::{Scope, StateMachine, TXN_COST_MAX, covers_partition, value_bytes};
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, Op, Replies};
use quorate_store::tables::{Savepoint, TableSizes};
use quorate_txn::prepared_part::PrepareHead;
use quorate_txn::protocol::Prepare;

/// The most bytes that the operations of a prepare may touch without a dry run.
const LIGHT_PART_BYTES_MAX: usize = 32 << 10;

/// The time in ns from which a partition is [saturated](LocalReplica::is_saturated). It is much longer than a
/// Bucket's turn, because a refused prepare wastes the work of the other participants.
const SATURATED_NS: usize = 1_000_000_000;

/// Memory that is reserved for the growth and the reply of a write that runs only after its commit.
/// Without the reservation, later writes would be admitted into the same room.
#[derive(Debug)]
pub(super) struct Promise {
    /// The number of mutations that were proposed before the write.
    after: u64,
    txn: Option<TxnId>,
    growth: TableSizes,
    _reply: ReplyReservation,
}

/// The state of the tables before a request that may be undone alone.
#[derive(Debug)]
pub(crate) struct TentativeWrite {
    savepoint: Savepoint,
    pub(crate) first_event: Option<usize>,
    pub(crate) sizes: TableSizes,
}

impl<M: StateMachine> LocalReplica<M> {
    /// Returns whether a write may be aborted for lack of memory.
    pub(super) fn may_abort(&self, op: &Op<'_>) -> bool {
        M::is_metered(op.head.code)
            && M::scope(op.head.code) == Scope::Keys
            && self.replica.tables().eventual().is_none()
    }

    /// Like [`LocalReplica::write`], but undoes a write that needs too much memory.
    #[inline(never)]
    pub(super) fn write_measured(
        &mut self,
        op: &Op<'_>,
        timestamp: Millis,
        budget: &MemoryBudget,
        reply: &mut Vec<u8>,
    ) -> bool {
        let before = self.replica.tables().undo.changes();
        let has_effect = self.try_write(op, budget, reply, |replica, reply| {
            replica.engine.run(op, timestamp, reply)
        }) && self.replica.tables().undo.changes() != before;
        if has_effect {
            self.kind.logged().log(op, timestamp);
        }
        has_effect
    }

    /// Runs a write that is final at once, unless it needs too much memory. The undo log must be
    /// empty.
    #[inline(never)]
    pub(super) fn write_measured_unlogged(
        &mut self,
        op: &Op<'_>,
        timestamp: Millis,
        budget: &MemoryBudget,
        reply: &mut Vec<u8>,
    ) {
        self.try_write(op, budget, reply, |replica, reply| replica.run(op, timestamp, reply));
        let end = self.replica.tables_mut().undo.savepoint();
        self.replica.tables_mut().commit(end);
    }

    /// Runs a write. If it has to be undone, replaces its reply by an error and returns false.
    fn try_write(
        &mut self,
        op: &Op<'_>,
        budget: &MemoryBudget,
        reply: &mut Vec<u8>,
        run: impl FnOnce(&mut Replica<M>, &mut Vec<u8>),
    ) -> bool {
        let (start, sent) = (reply.len(), M::grows(op.head.code).then(|| op.args.bytes().len()));
        let builds = |sent| {
            sent > meter::limits().least || M::max_growth(op) > 0 || M::cost(op, &mut || 1) > 0
        };
        let work = if sent.is_some_and(builds) { Work::Write } else { Work::Edit };
        let result = self.attempt(budget, (work, sent), |replica| {
            run(replica, reply);
            Ok(reply.len() - start)
        });
        result.inspect_err(|refusal| replace_reply::<M>(reply, start, refusal)).is_ok()
    }

    /// Runs the operations of a transaction that has no other participant, and returns their
    /// replies.
    pub(super) fn run_part_measured(
        &mut self,
        prepare: &Prepare,
        timestamp: Millis,
    ) -> Result<Replies, Refusal> {
        let (budget, ops, mut replies) = (self.budget, &prepare.part.batch, Replies::default());
        // A script's effects may build values although they are exempt from `maxmemory`.
        let sent = added_bytes::<M>(prepare);
        let work = if sent.is_none() && prepare.term.is_none() { Work::Edit } else { Work::Write };
        self.attempt(&budget, (work, sent), |replica| {
            replies = replica
                .engine
                .run_ops_alone(PrepareHead::from(prepare), ops, timestamp)
                .map_err(|_| Refusal::CostLimit)?;
            Ok(replies.bytes.len())
        })?;
        Ok(replies)
    }

    /// Calls `write`, which returns the size of its reply, and undoes it unless it fits.
    fn attempt(
        &mut self,
        budget: &MemoryBudget,
        (work, sent): (Work, Option<usize>),
        write: impl FnOnce(&mut Replica<M>) -> Result<usize, Refusal>,
    ) -> Result<(), Refusal> {
        let attempt = self.begin_attempt();
        let result = match meter::run_as(Some(work), || write(&mut self.replica)) {
            Ok(Ok(reply_bytes)) if meter::can_keep(reply_bytes) => {
                budget.admit(&self.replica.tables().keyspace.sizes().since(&attempt.sizes), sent)
            }
            Ok(Err(refusal)) => Err(refusal),
            _ => Err(Refusal::Exhausted),
        };
        self.end_attempt(&attempt, result.is_ok());
        result
    }

    /// Takes a savepoint, and records how to undo the writes until [`LocalReplica::end_attempt`].
    #[inline]
    pub(crate) fn begin_attempt(&mut self) -> TentativeWrite {
        let (first_event, tables) = (self.event_count(), self.replica.tables_mut());
        tables.set_tentative(true);
        TentativeWrite {
            savepoint: tables.undo.nested_savepoint(),
            first_event,
            sizes: tables.keyspace.sizes(),
        }
    }

    /// Undoes the writes and the keyspace events of an attempt, unless it `is_kept`.
    #[inline]
    pub(crate) fn end_attempt(&mut self, attempt: &TentativeWrite, is_kept: bool) {
        let tables = self.replica.tables_mut();
        tables.set_tentative(false);
        if !is_kept {
            tables.abandon(attempt.savepoint);
            if let Some((events, first)) = tables.observers.events_mut().zip(attempt.first_event) {
                events.hold(first, &mut Vec::new());
            }
        }
        tables.release_nested();
    }

    /// Checks that the writes of a prepare will fit when they commit, because a vote cannot be
    /// retracted.
    ///
    /// Returns false if the replies of all participants together may be too large. The prepare must
    /// then not count as a vote: the Coordinator has to see the replies while it can still abort.
    pub(crate) fn admit_prepare(
        &mut self,
        prepare: &Prepare,
        timestamp: Millis,
    ) -> Result<bool, Refusal> {
        let ops = &prepare.part.batch;
        if !self.needs_dry_run(ops) {
            return Ok(true);
        }
        let since = prepare.checked.unwrap_or(timestamp);
        let measured = meter::run(|| self.replica.engine.measure(ops.as_batch_ref(), since))?;
        let (growth, reply_bytes) = measured.map_err(|_| Refusal::CostLimit)?;
        let reply = ReplyReservation::new(reply_bytes)?;
        if prepare.voters > 0
            && prepare.term.is_none()
            && reply_bytes * prepare.participants.len()
                > limit(TXN_COST_MAX, 64 << 10).min(meter::grant())
        {
            return Ok(false);
        }
        self.budget.admit(&growth, added_bytes::<M>(prepare))?;
        self.promise(Some(prepare.txn), growth, reply);
        Ok(true)
    }

    /// Returns the reason why a standby has no room for more changes. It ignores `maxmemory`, as a
    /// Redis replica does. Otherwise a standby that is as full as its primary could never reach the
    /// deletions that follow.
    pub(super) fn replay_refusal(&self) -> Option<Refusal> {
        let meter::RequestLimits { least, most, followers, .. } = meter::limits();
        let is_short = least < most && meter::grant().min(followers) < 2 * least;
        is_short
            .then_some(Refusal::Exhausted)
            .or((!self.budget.short_of_disk.is_empty()).then_some(Refusal::DiskAlarm))
    }

    /// Returns whether the writes and dry runs of the open entry have taken a second. The leader then returns
    /// further prepares, and writes that have waited for a lock, so that their senders retry.
    ///
    /// Unlike new batches, these requests are never deferred. Without this limit, fifty slow transactions that
    /// arrive together would commit together, and a restart before the next snapshot would have to replay them all.
    pub(crate) fn is_saturated(&self) -> bool {
        let earlier = self.kind.pipeline().map_or(0, |pipeline| pipeline.open_write_ns());
        earlier + self.replica.tables().timer.nanos() >= limit(SATURATED_NS, 50_000_000) as u64
            && enabled(Rule::TurnsAreBounded)
    }

    fn needs_dry_run(&self, ops: &Batch) -> bool {
        let tables = self.replica.tables();
        // `MSET` reads nothing. Other operations may return or copy the batch's earlier writes.
        let touched = |op: Op<'_>| match M::is_blind(&op) {
            true => 0,
            false => value_bytes::<M>(tables, &op) + ops.bytes(),
        };
        // After `SWAPDB`, for example, the names refer to other values.
        let is_heavy = |op: Op<'_>| {
            covers_partition::<M>(&op)
                || M::is_heavy(&op)
                || M::returns_values(&op) && touched(op) > meter::SMALL_REPLY_BYTES
        };
        tables.eventual().is_none()
            && ops
                .heads()
                .any(|head| M::is_metered(head.code) && M::scope(head.code) != Scope::Partition)
            && (self.budget.is_tight
                || ops.iter().any(is_heavy)
                || ops.iter().map(touched).sum::<usize>() > LIGHT_PART_BYTES_MAX)
    }

    /// Records the growth of the mutation that is proposed next.
    pub(crate) fn promise(
        &mut self,
        txn: Option<TxnId>,
        growth: TableSizes,
        reply: ReplyReservation,
    ) {
        let after = self.kind.pipeline().map_or(0, |pipeline| pipeline.proposed());
        if growth.total() > 0 || !reply.is_empty() {
            self.promises.push(Promise { after, txn, growth, _reply: reply });
        }
    }

    /// Returns the growth of the admitted writes that have not run yet.
    pub(crate) fn promised_growth(&mut self) -> TableSizes {
        let (log, intents) =
            (self.kind.pipeline().filter(|log| log.leads()), self.replica.txns.intents());
        self.promises.retain(|Promise { after, txn, .. }| {
            log.is_some_and(|log| *after < log.proposed() && !log.has_resolved(after + 1))
                || txn.and_then(|txn| intents.get(&txn)).is_some_and(|intent| !intent.is_applied())
        });
        TableSizes(std::array::from_fn(|at| {
            self.promises.iter().map(|one| one.growth.0[at].max(0)).sum()
        }))
    }
}

/// Returns the size of a prepare's operations in bytes, if they add data.
fn added_bytes<M: StateMachine>(prepare: &Prepare) -> Option<usize> {
    let ops = &prepare.part.batch;
    (!prepare.is_move && ops.heads().any(|head| M::grows(head.code))).then(|| ops.bytes())
}
