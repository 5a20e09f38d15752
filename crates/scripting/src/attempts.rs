//! Chooses the next attempt for a request that a leader cannot run within a batch. This is the one
//! place that plans a request again after a split or merge: [`current_head`] finds the new partition
//! of a single operation, [`KeyedRequest`] plans a transaction, and [`next_parts`] plans a command that
//! visits whole partitions.
//!
//! If the request's keys are known, it is a [`KeyedRequest`], and the commit protocol runs it. Any
//! other program moves between two paths until it has an answer, as [`Attempts`] directs:
//!
//! ```text
//!                  it runs long, and all its keys so far are in one partition
//!                 ┌──────────────────────────────────────────────────────────┐
//!                 │                                                          ▼
//!   ─▶ under locks that grow                                     long, at its leader ◀─
//!                 ▲                                                          │
//!                 └──────────────────────────────────────────────────────────┘
//!                  it has lost its locks, or needs another partition
//! ```
//!
//! An attempt that ends without an answer has had no effect, so each of these moves is safe. A
//! program stays under locks once it has needed another partition, or has lost its locks eight times.

use crate::batching::TXN_BATCH_CALLS_MAX;
use crate::call::is_call;
use crate::long::LongOutcome;
use crate::transaction::{self, Commit, Transaction};
use quorate_base::ids::{PartitionId, TableIndex};
use quorate_batch::machine::{Administration, StateMachine};
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, Op, OpHead, Replies};
use quorate_commands::argv::{Argv, ArgvBuf};
use quorate_commands::cluster_mode::NodeShare;
use quorate_commands::commit_plan::ReplyLayouts;
use quorate_commands::plan::{self, Plan, ReplyLayout, RoutingContext};
use quorate_commands::reply::Reply;
use quorate_commands::scan::ScanRun;
use quorate_commands::spec::{self, Spec};
use quorate_commands::transaction::discarded;
use quorate_commands::{Redis, is_replaced, refusal_text};
use quorate_txn::protocol::{TxnRequest, TxnResult};

/// The number of times that a long program may lose its locks or its leader, before it stays under
/// locks.
const LONG_ATTEMPTS_MAX: usize = 8;

/// The initial capacity of an answer. A status or an integer fits.
const SHORT_ANSWER_BYTES: usize = 32;

/// Returns the head with which a rejected operation must be sent again. That is its own, unless a
/// split or merge has replaced its partition.
///
/// Returns `None` if no single partition can run the operation now, as for `MGET a b` after a split
/// between `a` and `b`. An operation that `is_partial` is one of several for a command, and only that
/// whole command can be planned again.
pub fn current_head(op: &Op<'_>, is_partial: bool, place: &RoutingContext<'_>) -> Option<OpHead> {
    let is_replaced = |head: OpHead| {
        place.slot_map.is_replaced(head.partition)
            && !(Redis::ignores_seal(head.code) && place.slot_map.is_stored(head.partition))
    };
    // A script may not need the keys that it was routed by. Under locks it finds out.
    if is_call(op.head) && !transaction::names_keys(op) {
        return None;
    }
    if !is_replaced(op.head) {
        return Some(op.head);
    }
    let (spec, args) = command_of(op).filter(|_| !is_partial)?;
    match plan::plan(spec, args.argv(), place) {
        Plan::One(head) if !is_replaced(head) => Some(head),
        _ => None,
    }
}

/// Returns the client's command behind an operation, or `None` for an internal operation or a
/// program.
fn command_of(op: &Op<'_>) -> Option<(&'static Spec, ArgvBuf)> {
    let (spec, _) = spec::by_code(op.head.code)?;
    let args = std::iter::once(spec.name.as_bytes()).chain(op.args.iter());
    (!spec.is_internal()).then(|| (spec, args.collect()))
}

/// A request whose keys are known, in a form that can be planned again.
#[derive(Debug)]
pub enum KeyedRequest {
    /// One command.
    Command {
        /// The command's row in the command table.
        spec: &'static Spec,
        /// Its request, including its name.
        args: ArgvBuf,
        /// The client's table.
        table: TableIndex,
        /// Whether the client speaks RESP3.
        resp3: bool,
        /// The sources of its reply under the current plan.
        layout: Option<ReplyLayout>,
    },
    /// A `MULTI`, and the sources of its replies under the current plan.
    Transaction(Transaction, ReplyLayouts),
}

/// The next step of a [`KeyedRequest`] request.
#[derive(Debug, PartialEq, Eq)]
pub enum KeyedStep {
    /// Submit this transaction to the Coordinator.
    Submit(TxnRequest),
    /// Submit this read again, once there is room for a reply of this many bytes.
    Resubmit(TxnRequest, u32),
    /// The request has this answer.
    Answered(Vec<u8>),
}

impl KeyedRequest {
    /// Returns the client's command behind an operation, or `None` for an internal operation or a
    /// program.
    pub fn of_op(op: &Op<'_>) -> Option<KeyedRequest> {
        let (OpHead { table, resp3, .. }, (spec, args)) = (op.head, command_of(op)?);
        Some(KeyedRequest::Command { spec, args, table, resp3, layout: None })
    }

    /// Plans the request for the current partitions. `place` may name any table.
    pub fn plan(&mut self, place: &RoutingContext<'_>) -> KeyedStep {
        match self {
            KeyedRequest::Command { spec, args, table, resp3, layout } => {
                let place = RoutingContext { table: *table, resp3: *resp3, ..*place };
                let planned = match plan::plan(spec, args.argv(), &place) {
                    // A command that names its partition cannot follow it.
                    Plan::One(head) if place.slot_map.is_replaced(head.partition) => {
                        Err(refusal_text(&Refusal::Replaced).into())
                    }
                    plan => plan.into_transaction(spec, args.argv()),
                };
                match planned {
                    Ok((work, planned)) => {
                        *layout = Some(planned);
                        KeyedStep::Submit(work)
                    }
                    Err(error) => {
                        let mut answer = Vec::new();
                        Reply::new(&mut answer, false).error(&error);
                        KeyedStep::Answered(answer)
                    }
                }
            }
            KeyedRequest::Transaction(transaction, layouts) => match transaction.plan(place) {
                Commit::Request(work, planned) => {
                    *layouts = planned;
                    KeyedStep::Submit(work)
                }
                Commit::Answered(answer) => KeyedStep::Answered(answer),
            },
        }
    }

    /// Handles the result of the submitted transaction. If that has met a split or merge, and
    /// `has_time` returns true, plans the request again.
    pub fn on_result(
        &mut self,
        ended: TxnResult,
        place: &RoutingContext<'_>,
        has_time: impl FnOnce() -> bool,
    ) -> KeyedStep {
        if must_plan_again(&ended, has_time) {
            return self.plan(place);
        }
        let mut answer = Vec::with_capacity(SHORT_ANSWER_BYTES);
        match (&*self, ended) {
            (_, TxnResult::Deferred(work, needed)) => return KeyedStep::Resubmit(*work, needed),
            (KeyedRequest::Command { layout: Some(layout), resp3, .. }, ended) => {
                let reply = &mut Reply::new(&mut answer, *resp3);
                write_result(ended, reply, |replies, reply| layout.merge(&replies, reply));
            }
            (KeyedRequest::Command { layout: None, .. }, _) => {
                unreachable!("a result follows a plan")
            }
            (KeyedRequest::Transaction(_, layouts), TxnResult::Done(replies)) => {
                transaction::write_merged(layouts, &replies, &mut answer)
            }
            (KeyedRequest::Transaction(..), ended) => write_failed_exec(ended, &mut answer),
        }
        KeyedStep::Answered(answer)
    }
}

fn must_plan_again(ended: &TxnResult, has_time: impl FnOnce() -> bool) -> bool {
    matches!(ended, TxnResult::Refused(Refusal::Replaced)) && has_time()
}

/// A command that has one batch, or *part*, for each of some partitions.
pub trait Divided {
    /// Returns the parts for the current partitions. `place` may name any table. Returns `None` if the
    /// command cannot follow a split or merge.
    fn divide_again(&mut self, place: &RoutingContext<'_>) -> Option<Vec<(PartitionId, Batch)>>;
}

/// Returns the parts that must run next, if a split or merge has rejected one of the last ones and
/// `has_time` returns true. Otherwise the `replies` are final.
pub fn next_parts(
    command: &mut impl Divided,
    replies: &[Replies],
    place: &RoutingContext<'_>,
    has_time: impl FnOnce() -> bool,
) -> Option<Vec<(PartitionId, Batch)>> {
    let is_rejected = |part: &Replies| (0..part.len()).any(|index| is_replaced(part.get(index)));
    (replies.iter().any(is_rejected) && has_time()).then(|| command.divide_again(place))?
}

/// A command for all partitions of a table, such as `DBSIZE`.
pub struct FanOut<'a> {
    /// The request, including its name.
    pub argv: Argv<'a>,
    /// The client's table.
    pub table: TableIndex,
    /// Whether the client speaks RESP3.
    pub resp3: bool,
    /// For a cluster-mode client, returns the slots to which a count of keys is restricted.
    pub share: Option<&'a dyn Fn() -> NodeShare>,
    /// The sources of the reply under the current plan.
    pub layout: ReplyLayout,
}

impl std::fmt::Debug for FanOut<'_> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("FanOut").field("layout", &self.layout).finish_non_exhaustive()
    }
}

impl Divided for FanOut<'_> {
    fn divide_again(&mut self, place: &RoutingContext<'_>) -> Option<Vec<(PartitionId, Batch)>> {
        let place = RoutingContext { table: self.table, resp3: self.resp3, ..*place };
        let spec = spec::find(self.argv)?;
        let (parts, layout) = match self.share.and_then(|share| share().count_keys(spec, &place)) {
            Some(restricted) => restricted,
            None => plan::plan(spec, self.argv, &place).into_parts(self.argv)?,
        };
        self.layout = layout;
        Some(parts)
    }
}

impl Divided for ScanRun {
    /// Continues at each scan's cursor.
    fn divide_again(&mut self, place: &RoutingContext<'_>) -> Option<Vec<(PartitionId, Batch)>> {
        self.scans.iter_mut().for_each(|scan| scan.follow_partitions(place.slot_map));
        Some(self.parts())
    }
}

/// The reason why programs under locks have no replies.
#[derive(Clone, Debug)]
pub enum Unanswered {
    /// Their transaction has failed.
    Ended(TxnResult),
    /// They run long, and have used only this partition. They have had no effect.
    Long(PartitionId),
}

/// The next attempt of a connection's waiting programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextAttempt {
    /// Run the first program as a long one, at the leader of this partition.
    Long(PartitionId),
    /// Run the first `count` programs in one transaction under locks.
    Locks {
        /// The number of programs.
        count: usize,
        /// Whether the attempt may end with [`Unanswered::Long`], and may share its transaction
        /// with other clients.
        may_return: bool,
    },
    /// Report at once that this partition has no leader, as an earlier call has found.
    Leaderless(PartitionId),
}

/// The failures that affect the later programs of a pipeline.
#[derive(Clone, Copy, Debug, Default)]
pub struct Setbacks {
    /// The number of calls that must still run one by one, because their group was refused. Only
    /// the call that caused the refusal then fails.
    alone: usize,
    /// A partition for which a call has timed out waiting for a leader. Without it, 100 pipelined
    /// calls would wait 100 times.
    leaderless: Option<PartitionId>,
}

/// The attempts of the first of a connection's waiting programs.
#[derive(Debug)]
pub struct Attempts {
    /// The number of script calls that may commit together, or `None` for a `MULTI`.
    scripts: Option<usize>,
    /// The partition at whose leader the next attempt runs.
    home: Option<PartitionId>,
    /// The number of long attempts that have failed.
    failed: usize,
    /// The number of programs in the last attempt.
    count: usize,
}

impl Attempts {
    /// Begins with a `MULTI` if `scripts` is `None`, and otherwise with the first of `scripts` waiting
    /// calls. `home` is the partition whose leader has found that the program runs long, if any.
    pub fn new(scripts: Option<usize>, home: Option<PartitionId>) -> Attempts {
        Attempts { scripts, home, failed: 0, count: 1 }
    }

    /// Returns the next attempt. `declares` tells whether the first program declares a key in a
    /// partition.
    pub fn next(
        &mut self,
        setbacks: &mut Setbacks,
        declares: impl FnOnce(PartitionId) -> bool,
    ) -> NextAttempt {
        self.count = 1;
        if let Some(home) = self.home.take() {
            return NextAttempt::Long(home);
        }
        let may_return = self.failed < LONG_ATTEMPTS_MAX;
        let Some(scripts) = self.scripts else {
            return NextAttempt::Locks { count: 1, may_return };
        };
        if setbacks.alone == 0 && may_return {
            self.count = scripts.min(TXN_BATCH_CALLS_MAX);
        }
        setbacks.alone = setbacks.alone.saturating_sub(1);
        match setbacks.leaderless.filter(|id| declares(*id)) {
            Some(id) => NextAttempt::Leaderless(id),
            None => NextAttempt::Locks { count: self.count, may_return },
        }
    }

    /// Handles the outcome of a [`NextAttempt::Long`]. Returns whether another attempt follows.
    pub fn on_long(&mut self, outcome: LongOutcome<'_>) -> bool {
        self.failed = match outcome {
            LongOutcome::Answered(_) => return false,
            LongOutcome::Aborted => self.failed + 1,
            LongOutcome::NeedsLocks | LongOutcome::NeedsTime => LONG_ATTEMPTS_MAX,
        };
        true
    }

    /// Handles any other attempt that has given no replies. Returns `None` if another attempt
    /// follows, and otherwise the error answer of each program in the attempt.
    pub fn on_unanswered(
        &mut self,
        unanswered: Unanswered,
        setbacks: &mut Setbacks,
        has_time: impl FnOnce() -> bool,
    ) -> Option<Replies> {
        let ended = match unanswered {
            Unanswered::Long(home) => {
                self.home = Some(home);
                return None;
            }
            Unanswered::Ended(ended) if must_plan_again(&ended, has_time) => return None,
            Unanswered::Ended(TxnResult::Refused(_)) if self.count > 1 => {
                setbacks.alone = self.count;
                return None;
            }
            Unanswered::Ended(ended) => ended,
        };
        let (mut answer, mut answers) = (Vec::new(), Replies::default());
        if self.scripts.is_none() {
            write_failed_exec(ended, &mut answer);
        } else {
            if let TxnResult::Refused(Refusal::NoLeader(id)) = ended {
                setbacks.leaderless = Some(id);
            }
            write_result(ended, &mut Reply::new(&mut answer, false), |_, _| {});
        }
        (0..self.count).for_each(|_| answers.push(&answer));
        Some(answers)
    }
}

/// Appends the answer of a `MULTI` that has not committed. Memory and cost limits produce
/// `EXECABORT`.
fn write_failed_exec(ended: TxnResult, out: &mut Vec<u8>) {
    match ended {
        TxnResult::Changed => transaction::write_watch_failed(out),
        TxnResult::Refused(
            refusal @ (Refusal::OutOfMemory
            | Refusal::MemoryAlarm
            | Refusal::DiskAlarm
            | Refusal::ReadOnly
            | Refusal::Loading
            | Refusal::Exhausted
            | Refusal::CostLimit),
        ) => Reply::new(out, false).error(&discarded(&refusal_text(&refusal))),
        ended => write_result(ended, &mut Reply::new(out, false), |_, _| {}),
    }
}

/// Writes the reply for a transaction's result. `done` builds it on success.
pub fn write_result(
    ended: TxnResult,
    reply: &mut Reply<'_>,
    done: impl FnOnce(Vec<Replies>, &mut Reply<'_>),
) {
    match ended {
        TxnResult::Done(replies) => done(replies, reply),
        TxnResult::Changed => reply.nil_array(),
        // A caller that sets an allowance handles this result itself.
        TxnResult::Deferred(..) => reply.error(&refusal_text(&Refusal::ReplyBudgetExceeded)),
        TxnResult::Refused(refusal) => {
            let mut out = Vec::new();
            Redis::refuse(&refusal, &mut out);
            reply.raw(&out);
        }
        TxnResult::Unknown(_) => reply.raw(transaction::UNKNOWN),
    }
}

#[cfg(test)]
mod tests;
