//! `MULTI`, `EXEC` and `WATCH`, and the conversion of transaction results to replies.

use super::outcome::{stopping, unknown};
use super::{Next, Session, State, catalog, node_query, place};
use crate::actors::messages::coordinator::{Begin, Start};
use crate::actors::messages::execute::{Execute, ReplyTo};
use crate::actors::worker::WorkerState;
use quorate_batch::Replies;
use quorate_batch::machine::StateMachine;
use quorate_batch::refusal::Refusal;
use quorate_commands::argv::{Argv, ArgvBuf};
use quorate_commands::plan::{self, Plan, ReplyLayout};
use quorate_commands::pubsub::PubSubCall;
use quorate_commands::reply::Reply;
use quorate_commands::spec::{Control, NO_MULTI, Run, Spec};
use quorate_commands::transaction::{Counts, Exec, ExecReplyPlan, Queue, Step, read_versions};
use quorate_commands::{Redis, refusal_text, session};
use quorate_pubsub::TopicKind;
use quorate_txn::protocol::{TxnRequest, TxnResult};
use std::io;
use tokio::sync::oneshot;
use tokio::time::Instant;

impl Session {
    /// Runs a transaction on the Coordinator. A read with large replies waits for a share.
    pub(super) async fn coordinate(&mut self, mut work: TxnRequest) -> io::Result<TxnResult> {
        self.worker.statistics.counters.borrow_mut().transactions += 1;
        self.worker.hot_keys.sample_transaction(&work);
        work.allowance = self.allowance.reply_per_part(work.parts.len());
        loop {
            let (response, ended) = oneshot::channel();
            self.worker.router.coordinator.do_send(Begin(vec![Start { work, ended: response }]));
            match ended.await.map_err(|_| stopping())? {
                TxnResult::Deferred(again, needed) => {
                    let allowance = Box::pin(self.admit_reply(needed)).await?;
                    work = TxnRequest { allowance, ..*again };
                }
                ended => return Ok(ended),
            }
        }
    }

    /// Runs a multi-partition command and writes its reply.
    pub(super) async fn run_multi_partition(
        &mut self,
        work: TxnRequest,
        layout: ReplyLayout,
    ) -> io::Result<()> {
        let ended = self.coordinate(work).await?;
        let resp3 = self.state.client.resp3;
        write_result(ended, &mut Reply::new(&mut self.out, resp3), |replies, reply| {
            layout.merge(&replies, reply);
        });
        self.write_out().await
    }

    /// Runs an `EXEC` and writes its reply.
    pub(super) async fn exec(&mut self, work: TxnRequest, script: ExecReplyPlan) -> io::Result<()> {
        self.state.info_changed = true;
        let ended = match work.parts.is_empty() {
            true => TxnResult::Done(Vec::new()),
            false => self.coordinate(work).await?,
        };
        forget_watched(&mut self.state, &self.worker);
        let mut out = std::mem::take(&mut self.out);
        if let TxnResult::Done(replies) = ended {
            Reply::new(&mut out, self.state.client.resp3).array(script.steps.len());
            let mut counts = Counts::default();
            for step in &script.steps {
                let resp3 = self.state.client.resp3;
                step.merge(&replies, &mut counts, &mut Reply::new(&mut out, resp3));
                if let Step::Deferred(spec, argv_buf) = step {
                    self.serve_later(spec, argv_buf.argv(), &mut out).await?;
                    // Check after each step, because a single reply may list every key.
                    self.check_output_limit(out.len())?;
                }
            }
        } else {
            write_exec_result(ended, &mut Reply::new(&mut out, self.state.client.resp3), |_, _| {});
        }
        self.out = out;
        self.write_out().await
    }

    /// Runs a command queued in `MULTI` that is not part of the atomic work, such as a connection
    /// or pub/sub command, after the transaction has committed. Rechecks the user's permissions
    /// first.
    pub(super) async fn serve_later(
        &mut self,
        spec: &'static Spec,
        argv: Argv<'_>,
        out: &mut Vec<u8>,
    ) -> io::Result<()> {
        let worker = self.worker.clone();
        // An earlier step may have taken long, or have changed the user.
        self.state.reload_user();
        let user = self.entry.login.user().ok_or_else(super::killed)?;
        if let Err(denial) = user.rights().check(spec, argv) {
            Reply::new(out, false).error(&denial.error(user.name()));
            worker.logins.deny(denial, "multi", &self.state.client);
            return Ok(());
        }
        let client = &mut self.state.client;
        let place = place(client, &worker);
        let mut reply = Reply::new(out, client.resp3);
        match plan::plan(spec, argv, &place) {
            Plan::Session(run) => {
                session::run(run, client, &worker.node.stats(), argv, &mut reply);
                self.output.set_resp3(client.resp3);
            }
            Plan::PubSub(PubSubCall::Subscribe(TopicKind::Shard)) => {
                reply.error("ERR SSUBSCRIBE isn't allowed for a DENY BLOCKING client");
            }
            Plan::PubSub(call) => return Box::pin(self.serve_call(call, argv, out)).await,
            Plan::Script(command) => {
                Box::pin(catalog::serve(&worker, command, argv, false, &mut reply)).await
            }
            Plan::Acl(command) => Box::pin(self.serve_acl(command, argv, out)).await,
            Plan::Node(run) => {
                let order = session::query(run, client, &worker.node.stats(), argv, &mut reply);
                if let Some(order) = order {
                    return self.execute_query(order, out).await;
                }
            }
            Plan::One(head) => self.execute_one(head, argv.from(1), out).await?,
            Plan::FanOut { batches, layout } => {
                return self.fan_out_into(batches, layout, out).await;
            }
            Plan::Scan(scan) => return self.scan_into(scan, out).await,
            Plan::Rejected(error) => reply.error(&error),
            // Unreachable in practice: commands that need locks are part of the transaction's work.
            Plan::MultiPartition { .. } => reply.error("ERR syntax error"),
        }
        Ok(())
    }

    /// Executes `WATCH`: reads the versions of the keys, stores them for the next `EXEC` to
    /// compare, and writes the reply.
    pub(super) async fn watch(&mut self, argv_buf: ArgvBuf, plan: Plan) -> io::Result<()> {
        let keys = || argv_buf.argv().from(1);
        let mut response = Vec::new();
        match plan {
            Plan::One(head) => self.execute_one(head, keys(), &mut response).await?,
            Plan::MultiPartition { work, layout } => {
                let ended = self.coordinate(work).await?;
                write_result(ended, &mut Reply::new(&mut response, false), |replies, reply| {
                    layout.merge(&replies, reply);
                });
            }
            _ => {}
        }
        match read_versions(&response).filter(|versions| versions.len() == keys().count()) {
            Some(versions) => {
                let table = self.state.client.table;
                let slot_map = &self.worker.setup.slot_map;
                for (key, version) in keys().zip(versions) {
                    let partition = slot_map.partition_of_key(table, key);
                    self.state.watching.watch(table, key, partition, version);
                }
                self.state.client.usage.watched = self.state.watching.len();
                Reply::new(&mut self.out, false).ok();
            }
            None => self.out.append(&mut response),
        }
        self.write_out().await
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
        let (answer, _) = oneshot::channel();
        let (replies, answer) = (Replies::default(), ReplyTo::Session(answer));
        worker.router.execute(worker.router.route(partition), Execute { batch, replies, answer });
    }
}

/// Returns whether a command is queued after `MULTI`, rather than executed at once.
pub(super) fn waits_for_exec(spec: &Spec) -> bool {
    let now = matches!(spec.run, Run::Control(_)) && !spec.is_unwatch();
    !now && !spec.is_quit_or_reset()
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

/// Handles `MULTI`, `EXEC`, `DISCARD`, `WATCH` and `UNWATCH`. Returns an action if the command must
/// wait for earlier replies, and otherwise writes its reply.
pub(super) fn control_transaction(
    control: Control,
    spec: &Spec,
    argv: Argv<'_>,
    state: &mut State,
    worker: &WorkerState,
    reply: &mut Reply<'_>,
) -> Option<Next> {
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
        Control::Watch(_) if state.queue.is_some() => {
            reply.error("ERR WATCH inside MULTI is not allowed");
        }
        Control::Watch(_) => match state.watching.unwatched(argv, place.table) {
            Err(error) => reply.error(&error),
            Ok(argv_buf) if argv_buf.argv().len() == 1 => reply.ok(),
            Ok(argv_buf) => match plan::plan(spec, argv_buf.argv(), &place) {
                Plan::Rejected(error) => reply.error(&error),
                plan => return Some(Next::Watch(argv_buf, plan)),
            },
        },
        Control::Exec => {
            let Some(queue) = state.queue.take() else {
                reply.error("ERR EXEC without MULTI");
                return None;
            };
            state.client.micros = worker.clock.micros(Instant::now());
            queue.record_writes(&mut state.client);
            if queue.calls_scripts() {
                return Some(Next::ScriptedExec(queue));
            }
            match queue.plan(&state.client, &worker.node.stats(), &state.watching, &place) {
                // The watched keys are cleared after execution.
                Exec::Run(work, script) => return Some(Next::Exec(work, script)),
                Exec::Rejected(error) => {
                    forget_watched(state, worker);
                    reply.error(&error);
                }
            }
        }
    }
    None
}

/// Writes the reply for a transaction's result. `done` builds it on success.
pub(super) fn write_result(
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
        TxnResult::Unknown(_) => {
            let mut out = Vec::new();
            unknown(None, &mut out);
            reply.raw(&out);
        }
    }
}

/// Writes the reply for the result of an `EXEC`. Memory and cost limits produce `EXECABORT`.
pub(super) fn write_exec_result(
    ended: TxnResult,
    reply: &mut Reply<'_>,
    done: impl FnOnce(Vec<Replies>, &mut Reply<'_>),
) {
    if let TxnResult::Refused(
        refusal @ (Refusal::OutOfMemory | Refusal::MemoryAlarm | Refusal::CostLimit),
    ) = &ended
    {
        let reason = refusal_text(refusal);
        return reply.error(&format!("EXECABORT Transaction discarded because of: {reason}"));
    }
    write_result(ended, reply, done);
}
