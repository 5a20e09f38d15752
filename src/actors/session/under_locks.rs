//! Runs the requests that no single leader can run: as one request of the commit protocol if their
//! keys are known, and otherwise under locks that grow.

use super::outcome::{stopping, write_failed_exec, write_result};
use super::script_batch;
use crate::actors::messages::coordinator::{Begin, Start};
use crate::actors::worker::{ClientEntry, WorkerState};
use quorate_base::ids::{PartitionId, TableIndex, TableSet};
use quorate_batch::refusal::Refusal;
use quorate_batch::retry::RetryBudget;
use quorate_batch::{Batch, Replies};
use quorate_cluster::presence::Period;
use quorate_commands::argv::ArgvBuf;
use quorate_commands::commit_plan::ReplyLayouts;
use quorate_commands::plan::{self, Plan, ReplyLayout};
use quorate_commands::refusal_text;
use quorate_commands::reply::Reply;
use quorate_commands::spec::Spec;
use quorate_scripting::batching::{TXN_BATCH_CALLS_MAX, declares_key_in};
use quorate_scripting::call::{CallList, Sources};
use quorate_scripting::job::CallResults;
use quorate_scripting::transaction::{self, Commit, Transaction};
use quorate_txn::protocol::{TxnRequest, TxnResult};
use std::cell::Cell;
use std::io;
use std::rc::Rc;
use tokio::sync::oneshot;
use tokio::time::Instant;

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
    /// that follow it may commit with it, and are then answered too.
    ///
    /// # Errors
    /// When the node is stopping.
    pub(super) async fn run(
        &self,
        programs: Batch,
        allowance: u32,
        period: Period,
        worker: &Rc<WorkerState>,
    ) -> io::Result<Replies> {
        if !transaction::is_transaction(&programs.op(0)) {
            return Ok(self
                .run_scripts(CallList::of(programs, &self.sources), period, worker)
                .await);
        }
        let Some(transaction) = Transaction::decode(&programs.op(0), &self.sources) else {
            unreachable!("this Session has encoded the transaction")
        };
        drop(programs);
        if transaction.names_keys() {
            return Keyed::Transaction(transaction).run(allowance, period, worker).await;
        }
        let (Transaction { calls, watched }, mut budget) = (transaction, self.budget);
        let (turns, mut replies) = (self.client.login.runner_turns(), Replies::default());
        let watched = Some(watched);
        match script_batch::run(worker, calls, watched, true, &mut budget, &turns, period).await {
            Ok(results) => transaction::write_executed(&self.note(results), &mut replies.bytes),
            Err(ended) => write_failed_exec(ended, &mut replies.bytes),
        }
        replies.end();
        Ok(replies)
    }

    /// Runs script calls in one transaction, or only the first if that is refused.
    async fn run_scripts(
        &self,
        calls: CallList,
        period: Period,
        worker: &Rc<WorkerState>,
    ) -> Replies {
        loop {
            let alone = self.alone.replace(self.alone.get().saturating_sub(1));
            let count = if alone > 0 { 1 } else { calls.ops().len().min(TXN_BATCH_CALLS_MAX) };
            let mut group = CallList::default();
            group.extend(&calls, 0..count);
            let is_needed =
                |id: &_| declares_key_in(&calls.ops().op(0), *id, &worker.setup.slot_map);
            let turns = self.client.login.runner_turns();
            let result = match self.leaderless.get().filter(is_needed) {
                Some(partition) => Err(TxnResult::Refused(Refusal::NoLeader(partition))),
                None => script_batch::join(worker, group, self.budget, turns, period).await,
            };
            match result {
                Ok(results) => return self.note(results),
                Err(TxnResult::Refused(_)) if count > 1 => self.alone.set(count),
                Err(ended) => {
                    if let TxnResult::Refused(Refusal::NoLeader(partition)) = ended {
                        self.leaderless.set(Some(partition));
                    }
                    let (mut failure, mut replies) = (Vec::new(), Replies::default());
                    write_result(ended, &mut Reply::new(&mut failure, false), |_, _| {});
                    (0..count).for_each(|_| replies.push(&failure));
                    return replies;
                }
            }
        }
    }

    /// Records the written tables for `WAIT`, and returns the answers.
    fn note(&self, results: CallResults) -> Replies {
        let tables = self.other_tables.get().iter().chain(results.other_tables.iter());
        self.other_tables.set(tables.collect());
        results.answers
    }
}
