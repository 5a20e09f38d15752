//! Runs the requests that no leader can run within a batch: as one request of the commit protocol if
//! their keys are known, as a long program at their leader, or under locks that grow.
//! [`quorate_scripting::attempts`] makes the decisions.

use super::script_batch::{self, Terms};
use crate::actors::long_scripts::QUEUE_GRACE;
use crate::actors::messages::coordinator::{Begin, Start};
use crate::actors::messages::execute::stopping;
use crate::actors::tags::RoundTag;
use crate::actors::worker::{ClientEntry, ScriptTxnResult, WorkerState};
use quorate_base::ids::{PartitionId, TableIndex, TableSet};
use quorate_batch::machine::StateMachine;
use quorate_batch::refusal::Refusal;
use quorate_batch::retry::RetryBudget;
use quorate_batch::{Batch, Op, OpHead, Replies};
use quorate_cluster::presence::Period;
use quorate_commands::Redis;
use quorate_commands::scripts::CALL;
use quorate_scripting::attempts::{
    Attempts, KeyedRequest, KeyedStep, NextAttempt, Setbacks, Unanswered,
};
use quorate_scripting::batching::declares_key_in;
use quorate_scripting::call::{CallList, Sources};
use quorate_scripting::job::CallResults;
use quorate_scripting::long::{self, LongOutcome};
use quorate_scripting::transaction::{self, Transaction, is_transaction};
use quorate_txn::protocol::{TxnRequest, TxnResult};
use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

/// Runs a request whose keys are known, and returns its answer. A read whose replies exceed
/// `allowance` bytes stays unanswered, with the size that it needs. An allowance of 0 sets no limit.
///
/// # Errors
/// When the node is stopping.
pub(crate) async fn commit(
    request: &mut KeyedRequest,
    (allowance, period): (u32, Period),
    tag: Option<RoundTag>,
    worker: &WorkerState,
) -> io::Result<Replies> {
    let place = worker.setup.routing_context(TableIndex::default(), false);
    let (mut step, begun) = (request.plan(&place), Instant::now());
    loop {
        let mut work = match step {
            KeyedStep::Submit(work) => TxnRequest { allowance, ..work },
            KeyedStep::Resubmit(_, needed) => return Ok(Replies { needed, ..Replies::default() }),
            KeyedStep::Answered(bytes) => {
                let mut replies = Replies { bytes, ..Replies::default() };
                replies.end();
                return Ok(replies);
            }
        };
        tag.into_iter().for_each(|tag| tag.tag_work(&mut work, request));
        worker.hot_keys.sample_transaction(&work);
        let (ended, result) = oneshot::channel();
        worker.router.coordinator.do_send(Begin(vec![Start { work, ended, period }]));
        let ended = result.await.map_err(|_| stopping())?;
        step = request.on_result(ended, &place, || worker.may_plan_again(begun));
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
    setbacks: RefCell<Setbacks>,
}

impl Caller {
    pub(super) fn new(client: Rc<ClientEntry>, sources: Sources, budget: RetryBudget) -> Caller {
        let (other_tables, setbacks) = Default::default();
        Caller { client, sources, budget, other_tables, setbacks }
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
        home: Option<PartitionId>,
        (allowance, period): (u32, Period),
        worker: &Rc<WorkerState>,
    ) -> io::Result<Replies> {
        let first = programs.op(0);
        if transaction::names_keys(&first) {
            let mut request = KeyedRequest::Transaction(self.decode(&first), Vec::new());
            let tag = RoundTag::of(&programs, 0);
            drop(programs);
            return commit(&mut request, (allowance, period), tag, worker).await;
        }
        // The receipts of one transaction are logged in one table.
        let may_join = |head: &OpHead| programs.tag.is_none() || head.table == first.head.table;
        let scripts =
            (!is_transaction(&first)).then(|| programs.heads().take_while(may_join).count());
        let (mut attempts, mut begun) = (Attempts::new(scripts, home), Instant::now());
        loop {
            let declares = |id| declares_key_in(&first, id, &worker.setup.slot_map);
            let attempt = attempts.next(&mut self.setbacks.borrow_mut(), declares);
            let result = match attempt {
                NextAttempt::Long(home) => {
                    let replies = self.run_long(&programs, home, period, worker).await?;
                    if !attempts.on_long(LongOutcome::of(&replies)) {
                        return Ok(replies);
                    }
                    begun = Instant::now();
                    continue;
                }
                NextAttempt::Locks { count, may_return } => {
                    self.run_under_locks(&programs, count, (may_return, period), worker).await
                }
                NextAttempt::Leaderless(id) => {
                    Err(Unanswered::Ended(TxnResult::Refused(Refusal::NoLeader(id))))
                }
            };
            let unanswered = match result {
                Ok(results) => return Ok(self.note(results)),
                Err(unanswered) => unanswered,
            };
            let (setbacks, has_time) =
                (&mut self.setbacks.borrow_mut(), || worker.may_plan_again(begun));
            if let Some(errors) = attempts.on_unanswered(unanswered, setbacks, has_time) {
                return Ok(errors);
            }
        }
    }

    fn decode(&self, program: &Op<'_>) -> Transaction {
        let Some(transaction) = Transaction::decode(program, &self.sources) else {
            unreachable!("this Session has encoded the transaction")
        };
        transaction
    }

    /// Runs the first program as a long one at the leader of `home`, and returns the leader's replies.
    async fn run_long(
        &self,
        programs: &Batch,
        home: PartitionId,
        period: Period,
        worker: &WorkerState,
    ) -> io::Result<Replies> {
        let program = &programs.op(0);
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
            let mut batch = long::request(program, &self.sources, home, permit.time_max);
            batch.inherit_tag(programs, [0]);
            let lane = worker.router.route(home);
            let outcome = worker.router.execute_for(period, lane, batch, Replies::default());
            let (_, replies) = outcome.await.map_err(|_| stopping())?;
            if LongOutcome::of(&replies) != LongOutcome::NeedsTime {
                return Ok(replies);
            }
            spent = spent.saturating_add(permit.time_max).min(wait_max);
        }
    }

    /// Runs a `MULTI`, or the first `count` script calls, in one transaction.
    async fn run_under_locks(
        &self,
        programs: &Batch,
        count: usize,
        (may_return, period): (bool, Period),
        worker: &Rc<WorkerState>,
    ) -> ScriptTxnResult {
        let (queue, mut budget) = (self.client.login.permit_queue(), self.budget);
        let tag =
            programs.tag.as_deref().filter(|tag| (0..count).any(|at| tag.number(at).is_some()));
        let terms = Terms { waits_together: true, may_return, queue: &queue, period, tag };
        if is_transaction(&programs.op(0)) {
            let Transaction { calls, watched } = self.decode(&programs.op(0));
            let results =
                script_batch::run(worker, calls, Some(watched), terms, &mut budget).await?;
            let mut answers = Replies::default();
            transaction::write_executed(&results.answers, &mut answers.bytes);
            answers.end();
            return Ok(CallResults { answers, ..results });
        }
        let mut calls = Batch::new();
        programs.iter().take(count).for_each(|call| calls.push_op(&call));
        let calls = CallList::of(calls, &self.sources);
        match may_return && tag.is_none() {
            true => script_batch::join(worker, calls, budget, queue, period).await,
            false => script_batch::run(worker, calls, None, terms, &mut budget).await,
        }
    }

    /// Records the written tables for `WAIT`, and returns the answers.
    fn note(&self, results: CallResults) -> Replies {
        let tables = self.other_tables.get().iter().chain(results.other_tables.iter());
        self.other_tables.set(tables.collect());
        results.answers
    }
}
