//! Runs the requests that no leader can run within a batch: as one request of the commit protocol if
//! their keys are known, as a long program at their leader, or under locks that grow.

use super::outcome::{into_replies, stopping, write_failed_exec, write_result};
use super::script_batch::{self, Terms};
use crate::actors::long_scripts::QUEUE_GRACE;
use crate::actors::messages::coordinator::{Begin, Start};
use crate::actors::worker::{ClientEntry, ScriptTxnResult, Unanswered, WorkerState};
use quorate_base::ids::{PartitionId, TableIndex, TableSet};
use quorate_batch::machine::StateMachine;
use quorate_batch::refusal::Refusal;
use quorate_batch::retry::RetryBudget;
use quorate_batch::{Batch, Op, Replies};
use quorate_cluster::presence::Period;
use quorate_commands::argv::ArgvBuf;
use quorate_commands::commit_plan::ReplyLayouts;
use quorate_commands::plan::{self, Plan, ReplyLayout};
use quorate_commands::reply::Reply;
use quorate_commands::scripts::CALL;
use quorate_commands::spec::Spec;
use quorate_commands::{Redis, refusal_text};
use quorate_scripting::batching::{TXN_BATCH_CALLS_MAX, declares_key_in};
use quorate_scripting::call::{CallList, Sources};
use quorate_scripting::job::CallResults;
use quorate_scripting::long::{self, LongOutcome};
use quorate_scripting::transaction::{self, Commit, Transaction};
use quorate_txn::protocol::{TxnRequest, TxnResult};
use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

/// The number of times that a long program may lose its locks or its leader, before it stays under
/// locks.
const LONG_ATTEMPTS_MAX: usize = 8;

/// A request whose keys are known, in a form that can be planned again after a split or merge.
pub(super) enum Keyed {
    /// One command, with the table and the protocol version of its client.
    Command { spec: &'static Spec, args: ArgvBuf, table: TableIndex, resp3: bool },
    /// A `MULTI`.
    Transaction(Transaction),
}

/// The rule for combining the replies of a transaction's partitions.
pub(super) enum Merge {
    /// The result is one command's reply. The flag selects RESP3.
    Command(ReplyLayout, bool),
    /// The result is the answer of a `MULTI`.
    Transaction(ReplyLayouts),
}

impl Keyed {
    /// Plans the request for the current partitions.
    ///
    /// # Errors
    /// Returns the answer if no partition needs to be asked.
    pub(super) fn plan(&self, worker: &WorkerState) -> Result<(TxnRequest, Merge), Vec<u8>> {
        match self {
            Keyed::Command { spec, args, table, resp3 } => {
                let place = worker.setup.routing_context(*table, *resp3);
                let planned = match plan::plan(spec, args.argv(), &place) {
                    // A command that names its partition cannot follow it.
                    Plan::One(head) if place.slot_map.is_replaced(head.partition) => {
                        Err(refusal_text(&Refusal::Replaced).into())
                    }
                    plan => plan.into_transaction(spec, args.argv()),
                };
                let planned = planned.map(|(work, layout)| (work, Merge::Command(layout, *resp3)));
                planned.map_err(|error| {
                    let mut answer = Vec::new();
                    Reply::new(&mut answer, false).error(&error);
                    answer
                })
            }
            Keyed::Transaction(transaction) => {
                match transaction.plan(&worker.setup.routing_context(TableIndex::default(), false))
                {
                    Commit::Request(work, layouts) => Ok((work, Merge::Transaction(layouts))),
                    Commit::Answered(answer) => Err(answer),
                }
            }
        }
    }

    /// Runs the request, and returns its answer. A read whose replies exceed `allowance` bytes stays
    /// unanswered, with the size that it needs. An allowance of 0 sets no limit.
    ///
    /// # Errors
    /// When the node is stopping.
    pub(super) async fn run(
        &self,
        allowance: u32,
        period: Period,
        worker: &WorkerState,
    ) -> io::Result<Replies> {
        let (mut replies, begun) = (Replies::default(), Instant::now());
        loop {
            match self.plan(worker) {
                Err(answer) => replies.bytes = answer,
                Ok((work, merge)) => {
                    let (ended, result) = oneshot::channel();
                    let start = Start { work: TxnRequest { allowance, ..work }, ended, period };
                    worker.router.coordinator.do_send(Begin(vec![start]));
                    match result.await.map_err(|_| stopping())? {
                        ended if must_plan_again(&ended, begun, worker) => continue,
                        TxnResult::Deferred(_, needed) => return Ok(Replies { needed, ..replies }),
                        ended => merge.write(ended, &mut replies.bytes),
                    }
                }
            }
            replies.end();
            return Ok(replies);
        }
    }
}

/// Returns whether a transaction has met a split or merge, and has time left for another attempt.
pub(super) fn must_plan_again(ended: &TxnResult, begun: Instant, worker: &WorkerState) -> bool {
    matches!(ended, TxnResult::Refused(Refusal::Replaced)) && worker.may_plan_again(begun)
}

impl Merge {
    /// Appends the answer for a transaction's result.
    pub(super) fn write(&self, ended: TxnResult, out: &mut Vec<u8>) {
        match (self, ended) {
            (Merge::Command(layout, resp3), ended) => {
                let reply = &mut Reply::new(out, *resp3);
                write_result(ended, reply, |replies, reply| layout.merge(&replies, reply));
            }
            (Merge::Transaction(layouts), TxnResult::Done(replies)) => {
                transaction::write_merged(layouts, &replies, out)
            }
            (Merge::Transaction(_), ended) => write_failed_exec(ended, out),
        }
    }
}

/// The state that a round's programs share while they run under locks.
pub(super) struct Caller {
    client: Rc<ClientEntry>,
    sources: Sources,
    /// The time that the programs have waited for the catalog's leader.
    budget: RetryBudget,
    /// The tables that scripts have written to, besides those in which they were called.
    pub(super) other_tables: Cell<TableSet>,
    /// The number of calls that must still run one by one, because their group was refused.
    alone: Cell<usize>,
    /// A partition for which a call has timed out waiting for a leader. Later calls on it fail at
    /// once.
    leaderless: Cell<Option<PartitionId>>,
}

impl Caller {
    pub(super) fn new(client: Rc<ClientEntry>, sources: Sources, budget: RetryBudget) -> Caller {
        let (other_tables, alone, leaderless) = Default::default();
        Caller { client, sources, budget, other_tables, alone, leaderless }
    }

    /// Runs the first of these programs, and returns its answer. If it is a script call, the calls
    /// that follow it may commit with it, and are then answered too. `home` is the partition whose
    /// leader has found that the first program runs long, if one has.
    ///
    /// # Errors
    /// When the node is stopping.
    pub(super) async fn run(
        &self,
        programs: Batch,
        mut home: Option<PartitionId>,
        (allowance, period): (u32, Period),
        worker: &Rc<WorkerState>,
    ) -> io::Result<Replies> {
        let (first, mut replies) = (programs.op(0), Replies::default());
        if transaction::names_keys(&first) {
            let transaction = self.decode(&first);
            drop(programs);
            return Keyed::Transaction(transaction).run(allowance, period, worker).await;
        }
        let mut attempts = 0;
        loop {
            if let Some(home) = home {
                replies = self.run_long(&first, home, period, worker).await?;
                attempts = match LongOutcome::of(&replies) {
                    LongOutcome::Answered(_) => return Ok(replies),
                    LongOutcome::Aborted => attempts + 1,
                    LongOutcome::NeedsLocks | LongOutcome::NeedsTime => LONG_ATTEMPTS_MAX,
                };
                replies = Replies::default();
            }
            let (may_return, queue) =
                (attempts < LONG_ATTEMPTS_MAX, self.client.login.permit_queue());
            let terms = Terms { waits_together: true, may_return, queue: &queue, period };
            let (result, count) = match transaction::is_transaction(&first) {
                true => {
                    let Transaction { calls, watched } = self.decode(&first);
                    (
                        script_batch::run(worker, calls, Some(watched), terms, &mut {
                            self.budget
                        })
                        .await,
                        1,
                    )
                }
                false => self.run_scripts(&programs, terms, worker).await,
            };
            match (result, transaction::is_transaction(&first)) {
                (Err(Unanswered::Long(partition)), _) => {
                    home = Some(partition);
                    continue;
                }
                (Ok(results), false) => return Ok(self.note(results)),
                (Ok(results), true) => {
                    transaction::write_executed(&self.note(results), &mut replies.bytes)
                }
                (Err(Unanswered::Ended(ended)), true) => {
                    write_failed_exec(ended, &mut replies.bytes)
                }
                (Err(Unanswered::Ended(ended)), false) => {
                    write_result(ended, &mut Reply::new(&mut replies.bytes, false), |_, _| {})
                }
            }
            replies.end();
            let failure = replies.get(0).to_vec();
            (1..count).for_each(|_| replies.push(&failure));
            return Ok(replies);
        }
    }

    fn decode(&self, program: &Op<'_>) -> Transaction {
        let Some(transaction) = Transaction::decode(program, &self.sources) else {
            unreachable!("this Session has encoded the transaction")
        };
        transaction
    }

    /// Runs a long program at the leader of `home`, and returns the leader's replies.
    async fn run_long(
        &self,
        program: &Op<'_>,
        home: PartitionId,
        period: Period,
        worker: &WorkerState,
    ) -> io::Result<Replies> {
        let (queue, mut spent) = (self.client.login.permit_queue(), Duration::ZERO);
        // The leader does not report the tables that a script has selected.
        let is_stored = |table: &TableIndex| {
            worker.setup.slot_map.partitions_of(*table).iter().any(|id| id == home)
        };
        let tables = TableIndex::all().filter(is_stored).filter(|_| program.head.code == CALL);
        self.other_tables.set(self.other_tables.get().iter().chain(tables).collect());
        loop {
            let wait_max = worker.node.limits().script_time + QUEUE_GRACE;
            let permit = timeout(wait_max, worker.setup.long_scripts.permit(spent, &queue)).await;
            let Ok(Some(permit)) = permit else {
                let mut replies = Replies::default();
                Redis::refuse(&Refusal::Busy, &mut replies.bytes);
                replies.end();
                return Ok(replies);
            };
            let batch = long::request(program, &self.sources, home, permit.time_max);
            let lane = worker.router.route(home);
            let outcome = worker.router.execute_for(period, lane, batch, Replies::default());
            let (_, replies) = into_replies(outcome.await)?;
            if LongOutcome::of(&replies) != LongOutcome::NeedsTime {
                return Ok(replies);
            }
            spent = spent.saturating_add(permit.time_max).min(wait_max);
        }
    }

    /// Runs script calls in one transaction, or only the first if that is refused. Returns the
    /// result, and the number of calls that it concerns.
    async fn run_scripts(
        &self,
        programs: &Batch,
        terms: Terms<'_>,
        worker: &Rc<WorkerState>,
    ) -> (ScriptTxnResult, usize) {
        loop {
            let alone = self.alone.replace(self.alone.get().saturating_sub(1));
            let is_alone = alone > 0 || !terms.may_return;
            let count = if is_alone { 1 } else { programs.len().min(TXN_BATCH_CALLS_MAX) };
            let mut calls = Batch::new();
            programs.iter().take(count).for_each(|call| calls.push_op(&call));
            let calls = CallList::of(calls, &self.sources);
            let is_needed = |id: &_| declares_key_in(&programs.op(0), *id, &worker.setup.slot_map);
            let queue = self.client.login.permit_queue();
            let result = match self.leaderless.get().filter(is_needed) {
                Some(id) => Err(Unanswered::Ended(TxnResult::Refused(Refusal::NoLeader(id)))),
                None if terms.may_return => {
                    script_batch::join(worker, calls, self.budget, queue, terms.period).await
                }
                None => script_batch::run(worker, calls, None, terms, &mut { self.budget }).await,
            };
            match &result {
                Err(Unanswered::Ended(TxnResult::Refused(_))) if count > 1 => {
                    self.alone.set(count);
                    continue;
                }
                Err(Unanswered::Ended(TxnResult::Refused(Refusal::NoLeader(partition)))) => {
                    self.leaderless.set(Some(*partition));
                }
                _ => {}
            }
            return (result, count);
        }
    }

    /// Records the written tables for `WAIT`, and returns the answers.
    fn note(&self, results: CallResults) -> Replies {
        let tables = self.other_tables.get().iter().chain(results.other_tables.iter());
        self.other_tables.set(tables.collect());
        results.answers
    }
}
