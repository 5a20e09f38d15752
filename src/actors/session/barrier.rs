//! Executes *barriers*: commands that run alone, after the connection's earlier commands have been
//! answered.
//!
//! [`Session::execute`] runs any [`Plan`] and appends its reply. It also serves the backup requests
//! of `SYNC`, and queued commands such as `PUBLISH`, which `EXEC` runs after its commit.

use super::audit::{NOT_RECORDED, NOT_STARTED, record_pending};
use super::next::Barrier;
use super::{Session, cluster_mode, place};
use crate::actors::executor::ReplyLimit;
use crate::actors::requester::killed;
use crate::actors::script_catalog;
use quorate_base::rules::{Rule, enabled};
use quorate_batch::refusal::Refusal;
use quorate_commands::argv::Argv;
use quorate_commands::node_query::NodeQuery;
use quorate_commands::plan::{self, Plan};
use quorate_commands::pubsub::PubSubCall;
use quorate_commands::reply::Reply;
use quorate_commands::scan::ScanRun;
use quorate_commands::spec::{COUNTS_KEYS, Spec};
use quorate_commands::{refusal_text, session, spec};
use quorate_pubsub::TopicKind;
use quorate_scripting::attempts::{FanOut, KeyedRequest};
use std::io;
use tokio::time::Instant;

impl Session {
    /// Runs a barrier, writes its reply and records its duration.
    pub(super) async fn run_barrier(&mut self, barrier: Barrier) -> io::Result<()> {
        let (begun, start) = (Instant::now(), self.out.len());
        let (mut buffer, mut pages) = (std::mem::take(&mut self.out), Vec::new());
        let out = &mut buffer;
        self.state.audited.user = self.state.client.user.clone();
        let mut may_start = true;
        if let Barrier::Query(
            query @ (NodeQuery::Monitor
            | NodeQuery::SendRdb
            | NodeQuery::Migrate(_)
            | NodeQuery::Shutdown(_)),
        ) = &barrier
        {
            let records = record_pending(&mut self.state, &self.worker, b"+OK");
            // A node without a quorum must still be able to stop.
            may_start = self.requester().await_records(records).await
                || matches!(query, NodeQuery::Shutdown(_));
        }
        // A transaction without keys has not started while its `PUBLISH` waits.
        if matches!(barrier, Barrier::Plan(Plan::PubSub(_), _))
            || matches!(&barrier, Barrier::Exec(_, queue)
                if queue.commands().all(|(spec, _)| spec.data().is_none()))
        {
            self.requester().catch_up().await?;
        }
        // Either wait may have outlasted a stall.
        let is_current = self.executor.pass_gate().await;
        match barrier {
            // It starts nothing, so it must not be reported as not executed.
            Barrier::Recovered(spec, answer) => {
                Box::pin(self.finish_recovered(spec, &answer, out)).await
            }
            _ if !is_current => Reply::new(out, false).error(&*refusal_text(&Refusal::Absent)),
            _ if !may_start => Reply::new(out, false).error(NOT_STARTED),
            Barrier::Plan(plan, args) => {
                // Subscription confirmations are pushes, so `CLIENT REPLY` does not suppress them.
                self.mute &= !matches!(plan, Plan::PubSub(call) if call.is_pushed());
                if matches!(plan, Plan::FanOut { .. }) {
                    self.worker.statistics.counters.borrow_mut().transactions += 1;
                }
                self.execute(plan, args.argv(), out).await?;
            }
            Barrier::Query(NodeQuery::Monitor) => self.monitor(out).await?,
            Barrier::Query(query) => {
                Box::pin(self.execute_query(query, out)).await?;
                // After `CONFIG SET`, the next pipelined request must obey the new limits.
                self.update_info();
            }
            Barrier::Scan(scan) => pages = Box::pin(self.scan_in_pages(scan, out)).await?,
            Barrier::Exec(spec, queue) => Box::pin(self.exec(spec, queue, out)).await?,
            Barrier::Call(spec, callee, args) => {
                Box::pin(self.call((spec, callee), args.argv(), out)).await?
            }
            Barrier::Ping(spec, args) => {
                Box::pin(self.tracker().sync_invalidations()).await?;
                self.serve_later(spec, args.argv(), out).await?;
            }
        }
        let records = record_pending(&mut self.state, &self.worker, &buffer[start..]);
        if !self.requester().await_records(records).await {
            buffer.truncate(start);
            Reply::new(&mut buffer, false).error(NOT_RECORDED);
        }
        self.out = buffer;
        // A push message would become an element of the reply.
        let holds_messages = !pages.is_empty() && enabled(Rule::PushesWaitForPages);
        if holds_messages {
            self.output.hold_messages();
        }
        self.write_out_from(start).await?;
        for page in pages {
            self.write(&page).await?;
            // Yield, so that a fast reader does not monopolise the thread.
            tokio::task::yield_now().await;
        }
        if holds_messages {
            self.output.free_messages();
        }
        self.note_last(begun);
        if self.state.access.is_writing {
            Box::pin(self.tracker().end_writes()).await?;
        }
        Ok(())
    }

    /// Records the duration of the barrier or blocking attempt that has just finished.
    pub(super) fn note_last(&mut self, begun: Instant) {
        let args = std::mem::take(&mut self.slowlog_args);
        if let Some(spec) = self.state.client.last {
            self.state.recorder(true).command(&self.worker, spec, || args, begun);
        }
    }

    /// Executes a command's plan and appends its reply.
    pub(super) async fn execute(
        &mut self,
        plan: Plan,
        argv: Argv<'_>,
        out: &mut Vec<u8>,
    ) -> io::Result<()> {
        let client = &mut self.state.client;
        let mut reply = Reply::new(out, client.resp3);
        // Rare commands are boxed, to keep this future small.
        match plan {
            Plan::One(head) => {
                self.executor.run_one(head, argv.from(1), self.state.recorder(false), out).await?
            }
            Plan::MultiPartition { work, .. } => {
                let Some(spec) = spec::find(argv) else { unreachable!("the command was planned") };
                let (table, resp3, parts) = (client.table, client.resp3, work.parts.len());
                drop(work);
                if let Err(error) = Box::pin(self.check_definition(spec, argv)).await? {
                    reply.error(&error);
                    return Ok(());
                }
                self.worker.statistics.counters.borrow_mut().transactions += 1;
                let command =
                    KeyedRequest::Command { spec, args: argv.into(), table, resp3, layout: None };
                reply.raw(&self.executor.commit(command, parts).await?);
            }
            Plan::FanOut { batches, layout } => {
                let share = || cluster_mode::share(&self.worker);
                let is_restricted =
                    client.is_cluster_mode && client.last.is_some_and(|last| last.has(COUNTS_KEYS));
                let share = is_restricted.then_some(&share as _);
                let mut command =
                    FanOut { argv, table: client.table, resp3: client.resp3, share, layout };
                let (limit, recorder) = (ReplyLimit::Merged, self.state.recorder(false));
                let replies =
                    self.executor.run_divided(&mut command, batches, limit, recorder).await?;
                command.layout.merge(&replies, &mut reply);
            }
            Plan::Scan(scan) => {
                let mut run = ScanRun::new(scan);
                Box::pin(self.run_scans(&mut run)).await?;
                run.scans.remove(0).finish(&mut reply);
            }
            Plan::Search => Box::pin(self.search(argv, out)).await?,
            Plan::Session(run) => {
                session::run(run, client, &self.worker.node.stats(), argv, &mut reply);
                self.output.set_resp3(client.resp3);
            }
            Plan::Node(run) => {
                let query =
                    session::query(run, client, &self.worker.node.stats(), argv, &mut reply);
                if let Some(query) = query {
                    Box::pin(self.execute_query(query, out)).await?;
                }
            }
            Plan::PubSub(call) => Box::pin(self.serve_call(call, argv, out)).await?,
            Plan::Script(command) => {
                let is_repeatable = client.is_cluster_mode;
                let is_new = Box::pin(script_catalog::serve(
                    &self.worker,
                    command,
                    argv,
                    (self.state.client.user_name(), is_repeatable),
                    self.requester().caller(),
                    &mut reply,
                ))
                .await;
                // Some clients load their library on every connection.
                if !is_new {
                    self.state.audited.forget_unchanged();
                }
            }
            Plan::Acl(command) => Box::pin(self.serve_acl(command, argv, out)).await,
            Plan::Rejected(error) => reply.error(&error),
        }
        Ok(())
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
        let user = self.entry.login.user().ok_or_else(killed)?;
        if let Err(denial) = user.rights().check(spec, argv) {
            Reply::new(out, false).error(&denial.error(user.name()));
            worker.logins.deny(denial, "multi", &self.state.client);
            return Ok(());
        }
        let mut reply = Reply::new(out, self.state.client.resp3);
        if let Some(answer) = self.state.proxied.as_ref().and_then(|own| own.link.replay_step(spec))
        {
            reply.raw(answer);
            return Ok(());
        }
        match plan::plan(spec, argv, &place(&self.state.client, &worker)) {
            Plan::PubSub(PubSubCall::Subscribe(TopicKind::Shard)) => {
                reply.error("ERR SSUBSCRIBE isn't allowed for a DENY BLOCKING client");
            }
            // A cluster-mode client sends a transaction to one node, so no change is repeated.
            Plan::Script(command) => {
                Box::pin(script_catalog::serve(
                    &worker,
                    command,
                    argv,
                    (self.state.client.user_name(), false),
                    self.requester().caller(),
                    &mut reply,
                ))
                .await;
            }
            plan => self.execute(plan, argv, out).await?,
        }
        Ok(())
    }
}
