//! `MULTI`, `EXEC` and `WATCH`, and the conversion of transaction results to replies.

use super::next::Barrier;
use super::outcome::write_result;
use super::retry::{begin, may_plan_again, send};
use super::{Session, State, node_query, place};
use crate::actors::worker::WorkerState;
use quorate_batch::Replies;
use quorate_batch::refusal::Refusal;
use quorate_commands::argv::Argv;
use quorate_commands::refusal_text;
use quorate_commands::reply::Reply;
use quorate_commands::spec::{Control, NO_MULTI, Spec};
use quorate_commands::transaction::{Counts, Exec, ExecReplyPlan, Queue, Step};
use quorate_txn::protocol::{TxnRequest, TxnResult};
use std::io;
use tokio::time::Instant;

impl Session {
    /// Runs a transaction on the Coordinator.
    pub(super) async fn coordinate(&mut self, mut work: TxnRequest) -> io::Result<TxnResult> {
        self.worker.hot_keys.sample_transaction(&work);
        work.allowance = self.executor.allowance.reply_per_part(work.parts.len());
        let period = self.executor.period();
        self.executor.transact(work, async |work| begin(&self.worker, work, period).await).await
    }

    /// Runs an `EXEC` and appends its reply.
    pub(super) async fn exec(
        &mut self,
        mut work: TxnRequest,
        mut script: ExecReplyPlan,
        out: &mut Vec<u8>,
    ) -> io::Result<()> {
        self.state.info_changed = true;
        let begun = Instant::now();
        let ended = loop {
            let ended = if work.parts.is_empty() {
                TxnResult::Done(Vec::new())
            } else {
                self.coordinate(work).await?
            };
            if ended != TxnResult::Refused(Refusal::Replaced)
                || !may_plan_again(begun, &self.worker)
            {
                break ended;
            }
            let State { client, watching, .. } = &self.state;
            if watching.watched().any(|(id, _)| self.worker.setup.slot_map.is_replaced(id)) {
                break TxnResult::Changed;
            }
            match std::mem::take(&mut script.queue).plan(
                client,
                &self.worker.node.stats(),
                watching,
                &place(client, &self.worker),
            ) {
                Exec::Run(again, plan) => (work, script) = (again, plan),
                Exec::Rejected(_) => break ended,
            }
        };
        forget_watched(&mut self.state, &self.worker);
        if let TxnResult::Done(replies) = ended {
            Reply::new(out, self.state.client.resp3).array(script.steps.len());
            let mut counts = Counts::default();
            for step in &script.steps {
                let (resp3, start) = (self.state.client.resp3, out.len());
                step.merge(&replies, &mut counts, &mut Reply::new(out, resp3));
                if let Step::Deferred(spec, argv_buf) = step {
                    self.serve_later(spec, argv_buf.argv(), out).await?;
                    // Check after each step, because a single reply may list every key.
                    self.charge(2 * out.capacity())?;
                }
                self.state.audited.note_step(&out[start..]);
            }
        } else {
            write_exec_result(ended, &mut Reply::new(out, self.state.client.resp3), |_, _| {});
        }
        Ok(())
    }
}

/// Clears a client's watched keys, locally and at their partitions. If a request is lost, the
/// partition expires the watch later.
pub(super) fn forget_watched(state: &mut State, worker: &WorkerState) {
    if state.watching.is_empty() {
        return;
    }
    state.client.usage.watched = 0;
    for (partition, batch) in state.watching.clear(worker.setup.hasher) {
        send(worker, partition, batch);
    }
}

/// Queues a command, or replies with an error and marks the transaction as aborted.
pub(super) fn enqueue(
    spec: &'static Spec,
    argv: Argv<'_>,
    state: &mut State,
    worker: &WorkerState,
    reply: &mut Reply<'_>,
) {
    let Some(queue) = &mut state.queue else { return };
    let table = queue.selected().unwrap_or(state.client.table);
    let key_max = worker.setup.limits.key;
    let mut keys = spec.keys.positions(argv.len()).map(|at| argv.get(at).len());
    let queued = if spec.flags & NO_MULTI != 0 {
        Err("ERR Command not allowed inside a transaction".into())
    } else if node_query::grows_when_full(spec, argv, table, worker) {
        Err(refusal_text(&Refusal::OutOfMemory).into())
    } else if keys.any(|length| length > key_max) {
        Err(format!("ERR key is longer than {key_max} bytes: shorten it, or raise limits.key")
            .into())
    } else {
        let sized = worker.node.with_block_size(spec, argv);
        let argv = sized.as_ref().map_or(argv, |sized| sized.argv());
        queue.push(spec, argv, worker.setup.limits.transaction)
    };
    match queued {
        Ok(()) => reply.simple("QUEUED"),
        Err(error) => {
            queue.mark_aborted();
            reply.error(&error);
        }
    }
}

/// Handles `MULTI`, `EXEC`, `DISCARD` and `UNWATCH`, and a `WATCH` inside `MULTI`. Returns a
/// barrier if the command must wait for earlier replies, and otherwise writes its reply.
pub(super) fn control_transaction(
    control: Control,
    state: &mut State,
    worker: &WorkerState,
    reply: &mut Reply<'_>,
) -> Option<Barrier> {
    let place = place(&state.client, worker);
    match control {
        Control::Multi if state.queue.is_some() => reply.error("ERR MULTI calls can not be nested"),
        Control::Multi => {
            state.queue = Some(Queue::default());
            state.multi_round = state.client.usage.rounds;
            reply.ok();
        }
        Control::Discard if state.queue.is_none() => reply.error("ERR DISCARD without MULTI"),
        Control::Discard => {
            state.queue = None;
            forget_watched(state, worker);
            reply.ok();
        }
        Control::Unwatch(_) => {
            forget_watched(state, worker);
            reply.ok();
        }
        Control::Watch(_) => reply.error("ERR WATCH inside MULTI is not allowed"),
        Control::Exec => {
            let Some(queue) = state.queue.take() else {
                reply.error("ERR EXEC without MULTI");
                return None;
            };
            state.client.micros = worker.clock.micros(Instant::now());
            queue.record_writes(&mut state.client);
            state.watching.invalidate_closed(&*worker.closed_at.borrow());
            queue.audit(state.client.table, &mut state.audited.actions);
            if queue.calls_scripts() {
                return Some(Barrier::ScriptedExec(queue));
            }
            match queue.plan(&state.client, &worker.node.stats(), &state.watching, &place) {
                // The watched keys are cleared after execution.
                Exec::Run(work, script) => return Some(Barrier::Exec(work, script)),
                Exec::Rejected(error) => {
                    state.audited.actions.clear();
                    forget_watched(state, worker);
                    reply.error(&error);
                }
            }
        }
    }
    None
}

/// Writes the reply for the result of an `EXEC`. Memory and cost limits produce `EXECABORT`.
pub(super) fn write_exec_result(
    ended: TxnResult,
    reply: &mut Reply<'_>,
    done: impl FnOnce(Vec<Replies>, &mut Reply<'_>),
) {
    if let TxnResult::Refused(
        refusal @ (Refusal::OutOfMemory
        | Refusal::MemoryAlarm
        | Refusal::DiskAlarm
        | Refusal::ReadOnly
        | Refusal::Loading
        | Refusal::Exhausted
        | Refusal::CostLimit),
    ) = &ended
    {
        let reason = refusal_text(refusal);
        return reply.error(&format!("EXECABORT Transaction discarded because of: {reason}"));
    }
    write_result(ended, reply, done);
}
