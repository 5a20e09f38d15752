//! The Session's work besides key commands: node-wide commands, pauses and monitors.

use super::{Session, catalog};
use crate::actors::messages::bucket::{AddMonitor, BucketQuery};
use crate::actors::messages::map_store::{Edit, EditError};
use crate::actors::messages::metrics::{HttpQuery, Refresh, ResetStats};
use crate::actors::messages::snapshot_store::ReadSaved;
use crate::actors::worker::{MONITOR_QUEUE, WorkerState};
use crate::net::http::NodeRequest;
use quorate_archive::source::{ChunkRequest, Response};
use quorate_base::ids::{PartitionId, TableIndex};
use quorate_batch::refusal::Refusal;
use quorate_cluster::map::ClusterMap;
use quorate_cluster::map::edit::{MapEdit, parse_edits};
use quorate_commands::CommandError;
use quorate_commands::argv::{Argv, ArgvBuf};
use quorate_commands::node_query::{
    NodeQuery, NodeReplyFormat, ShutdownMode, StatsFn, WorkerRequest,
};
use quorate_commands::refusal_text;
use quorate_commands::reply::Reply;
use quorate_commands::spec::{self, Spec};
use quorate_commands::stats::NodeStats;
use quorate_commands::transaction::Queue;
use quorate_resp::Limits;
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// Returns the request size limits under the current settings.
pub(super) fn limits(worker: &WorkerState) -> Limits {
    let (limits, stats) = (worker.node.limits(), worker.node.stats());
    let arg_bytes = stats.settings.size("proto-max-bulk-len");
    let request_bytes = stats.settings.size("client-query-buffer-limit");
    Limits { arg_bytes, argv: limits.arguments, line_bytes: limits.inline, request_bytes }
}

/// Returns whether a command must be refused as out of memory: it may allocate, the table is at its
/// limit, and one of its keys has a replica here. Keys without a local replica are checked by their
/// leader.
pub(super) fn grows_when_full(
    spec: &Spec,
    argv: Argv<'_>,
    table: TableIndex,
    worker: &WorkerState,
) -> bool {
    let here = |at: usize| {
        let partition = worker.setup.slot_map.partition_of_key(table, argv.get(at));
        worker.router.holds(partition)
    };
    spec.adds_data()
        && worker.full_tables.get().contains(table)
        && spec.keys.positions(argv.len()).any(here)
}

impl Session {
    /// Reloads the client's limits if the settings have changed.
    #[inline]
    pub(super) fn refresh_limits(&mut self) {
        if self.settings != self.worker.node.changes() {
            self.settings = self.worker.node.changes();
            self.input.limits = self.state.guard.limits(&self.worker);
        }
    }

    /// Updates the client's `CLIENT LIST` entry and its limits.
    pub(super) fn update_info(&mut self) {
        self.refresh_limits();
        self.state.client.active_at = self.worker.clock.now();
        let (usage, queue) = (&mut self.state.client.usage, self.state.queue.as_ref());
        (usage.query_bytes, usage.query_free) = self.input.buffer_usage();
        usage.output_bytes = self.output.unsent();
        usage.sent = self.output.sent();
        usage.reply_capacity = self.out.capacity();
        usage.queued = queue.map(Queue::count);
        usage.queued_bytes = queue.map_or(0, Queue::bytes);
        let mut info = self.entry.info.borrow_mut();
        match std::mem::take(&mut self.state.info_changed) {
            true => *info = self.state.client.info(),
            false => info.refresh(&self.state.client),
        }
    }

    /// Executes a node-wide command and appends its reply.
    pub(super) async fn execute_query(
        &mut self,
        query: NodeQuery,
        out: &mut Vec<u8>,
    ) -> io::Result<()> {
        self.update_info();
        match query {
            NodeQuery::Broadcast(request, show) => match self.check_user_filter(&request) {
                Ok(()) => self.query_buckets(request, &show, out).await?,
                Err(error) => Reply::new(out, false).error(&error),
            },
            NodeQuery::Configure(change) => match self.configure(change).await {
                Ok(()) => Reply::new(out, false).ok(),
                Err(error) => Reply::new(out, false).error(&error),
            },
            NodeQuery::RecordBackup => match self.record_backup().await {
                Ok(()) => Reply::new(out, false).ok(),
                Err(error) => Reply::new(out, false).error(&error),
            },
            NodeQuery::EditMap { edits, is_dry_run } => {
                match self.edit_map(&edits, is_dry_run).await {
                    Ok(map) => Reply::new(out, false).bulk(map.text().as_bytes()),
                    Err(error) => Reply::new(out, false).error(&error),
                }
            }
            NodeQuery::Status => self.reply_with_status(out).await?,
            NodeQuery::Audit(count) => {
                let (_turn, reply) =
                    (self.wait_for_query_turn().await?, &mut Reply::new(out, false));
                if let Err(error) = self.list_audit_records(count, reply).await {
                    reply.error(&error);
                }
            }
            NodeQuery::ReadSaved { partition, round, offset } => {
                let _turn = self.wait_for_query_turn().await?;
                match self.read_saved(partition, ChunkRequest { index: round, offset }).await {
                    Ok(chunk) => Reply::new(out, false).bulk(&chunk),
                    Err(error) => Reply::new(out, false).error(&error),
                }
            }
            NodeQuery::Collect(show, argv) => self.reply_with_stats(show, &argv, out).await?,
            // `MONITOR` produces a stream of replies, so it cannot run in a transaction.
            NodeQuery::Monitor => {
                Reply::new(out, false).error("ERR MONITOR isn't allowed for DENY BLOCKING client")
            }
            NodeQuery::Sleep(ms) => {
                tokio::time::sleep(Duration::from_millis(ms)).await;
                Reply::new(out, self.state.client.resp3).ok();
            }
            NodeQuery::Save(status) => {
                self.save().await?;
                Reply::new(out, false).simple(status);
            }
            NodeQuery::SendRdb => Box::pin(self.send_rdb(out)).await?,
            NodeQuery::Migrate(migration) => Box::pin(self.migrate(&migration, out)).await?,
            NodeQuery::Shutdown(mode) => return self.shut_down(mode).await,
            NodeQuery::AbortShutdown => {
                Reply::new(out, false).error(match self.worker.setup.shutdown.is_closed() {
                    true => {
                        "ERR the shutdown cannot be aborted: start the node again after it exits"
                    }
                    false => "ERR No shutdown in progress.",
                });
            }
        }
        Ok(())
    }

    /// Returns a chunk of the data that a diverged replica has saved, or an error reply.
    async fn read_saved(
        &self,
        id: PartitionId,
        request: ChunkRequest,
    ) -> Result<Vec<u8>, CommandError> {
        let store =
            self.worker.router.snapshot_store.as_ref().ok_or("ERR this node has no disk")?;
        let (read, round) = (store.send(ReadSaved(id, request)).await, request.index);
        let problem = match read.map_err(|_| "ERR the node is stopping")? {
            Ok(Response::Chunk(_, chunk)) => return Ok(chunk),
            Ok(Response::Pending) => {
                format!("no data of partition {id} was saved in round {round}")
            }
            Ok(_) => "another client has read a saved file meanwhile: start again".to_owned(),
            Err(error) => error.to_string(),
        };
        Err(format!("ERR {problem}").into())
    }

    /// Applies a JSON list of edits to the cluster map. Returns the new map, or an error reply.
    async fn edit_map(
        &self,
        edits: &[u8],
        is_dry_run: bool,
    ) -> Result<Arc<ClusterMap>, CommandError> {
        let edits = parse_edits(edits).map_err(|problem| format!("ERR {problem}"))?;
        if edits
            .iter()
            .any(|edit| matches!(edit, MapEdit::SetRole(next) if !next.role.is_primary()))
        {
            self.worker
                .router
                .config()
                .check_roles()
                .map_err(|problem| format!("ERR {problem}"))?;
        }
        let (reply, outcome) = oneshot::channel();
        let period = self.executor.period();
        self.worker.router.map_store.do_send(Edit { edits, is_dry_run, period, reply });
        match outcome.await {
            Ok(Ok(map)) => Ok(map),
            Ok(Err(EditError::Refused(reason))) => Err(format!("ERR {reason}").into()),
            Ok(Err(EditError::Unavailable(error))) => Err(error.into()),
            Err(_) => Err("UNKNOWN the node is stopping".into()),
        }
    }

    /// Stops the process, and ends the Session without a reply. As in Redis, the connection closes
    /// only when the process exits, so the client can then restart the node.
    async fn shut_down(&mut self, mode: ShutdownMode) -> io::Result<()> {
        let client = &self.state.client;
        let (id, address, user) = (client.id, &client.address, client.user_name().escape_ascii());
        log::warn!(target: "node", "client {id} at {address}, user {user}, requested a shutdown");
        // The send fails only if the process is already stopping.
        let _ = self.worker.setup.shutdown.try_send(mode);
        self.worker.clients.keep_open(self.output.clone());
        self.finish().await?;
        // A lingering Session would end the stream.
        self.entry.signal.kill();
        Err(stopping(()))
    }

    /// Makes the client a monitor, and appends the reply.
    pub(super) async fn monitor(&mut self, out: &mut Vec<u8>) -> io::Result<()> {
        let (feed, lines) = mpsc::channel(MONITOR_QUEUE);
        for bucket in &self.worker.router.buckets {
            let watch = AddMonitor { client: self.state.client.id, feed: feed.clone() };
            bucket.send(watch).await.map_err(stopping)?;
        }
        self.feed = Some(lines);
        self.state.client.monitor = true;
        self.state.info_changed = true;
        self.update_info();
        // The user's rules may have changed during the registration.
        self.entry.review();
        Reply::new(out, self.state.client.resp3).ok();
        Ok(())
    }

    /// Waits until few other queries are running. A killed client stops waiting, so that its memory
    /// is freed.
    async fn wait_for_query_turn(&self) -> io::Result<tokio::sync::SemaphorePermit<'_>> {
        tokio::select! {
            biased;
            turn = self.worker.node_queries.acquire() => turn.map_err(|_| killed()),
            () = self.entry.signal.wait_for_kill() => Err(killed()),
        }
    }

    async fn query_buckets(
        &mut self,
        query: WorkerRequest,
        show: &NodeReplyFormat,
        out: &mut Vec<u8>,
    ) -> io::Result<()> {
        let _turn = self.wait_for_query_turn().await?;
        if !self.executor.pass_gate().await {
            Reply::new(out, false).error(&*refusal_text(&Refusal::Absent));
            return Ok(());
        }
        let forgets = matches!(query, WorkerRequest::ResetCounters);
        let mut answers = Vec::new();
        for bucket in &self.worker.router.buckets {
            answers.push(bucket.send(BucketQuery(query.clone())).await.map_err(stopping)?);
        }
        let metrics = self.worker.metrics.borrow().clone().filter(|_| forgets);
        if let Some(metrics) = metrics {
            metrics.send(ResetStats).await.map_err(stopping)?;
        }
        let now = self.worker.setup.steady();
        let slow_max = self.worker.node.stats().settings.size("slowlog-max-len");
        show.reply(
            answers,
            now,
            slow_max,
            spec::full_name,
            &mut Reply::new(out, self.state.client.resp3),
        );
        Ok(())
    }

    async fn reply_with_status(&self, out: &mut Vec<u8>) -> io::Result<()> {
        let _turn = self.wait_for_query_turn().await?;
        let (request, status) = oneshot::channel();
        if let Some(metrics) = &*self.worker.metrics.borrow() {
            metrics.do_send(HttpQuery(NodeRequest::Status(request)));
        } else {
            drop(request);
        }
        match status.await.ok().and_then(|page| serde_json::to_vec(&page).ok()) {
            Some(json) => Reply::new(out, false).bulk(&json),
            None => Reply::new(out, false).error("LOADING the node is starting or stopping"),
        }
        Ok(())
    }

    async fn reply_with_stats(
        &mut self,
        show: StatsFn,
        argv: &ArgvBuf,
        out: &mut Vec<u8>,
    ) -> io::Result<()> {
        let _turn = self.wait_for_query_turn().await?;
        let metrics = self.worker.metrics.borrow().clone();
        let fresh = match metrics {
            Some(metrics) => metrics.send(Refresh).await.map_err(stopping)?,
            None => None,
        };
        let stats = match fresh {
            Some(stats) => self.worker.node.with_settings(&stats),
            None => self.worker.node.stats().as_ref().clone(),
        };
        let stats = NodeStats { is_cluster_mode: self.state.client.is_cluster_mode, ..stats };
        show(&stats, argv.argv(), &mut Reply::new(out, self.state.client.resp3));
        Ok(())
    }

    /// Waits until the `CLIENT PAUSE` ends. Returns at once if only writes are paused and the held
    /// request calls only `no-writes` scripts.
    ///
    /// A Session that must close gracefully keeps waiting, because it owes the client a reply.
    ///
    /// # Errors
    /// The Session was killed.
    pub(super) async fn wait_for_pause(&mut self) -> io::Result<()> {
        if self.worker.pauses.is_for_writes_only() && self.holds_read_only_scripts().await {
            self.state.passes_pause = true;
            return Ok(());
        }
        self.worker.pauses.count_paused(true);
        self.entry.set_parked(true);
        let ended = poll_fn(|context| {
            if self.entry.signal.poll_kill(context) {
                return Poll::Ready(Err(killed()));
            }
            if self.worker.pauses.drops_abandoned()
                && self.input.has_ended(&self.worker, &self.entry, context)?
            {
                return Poll::Ready(Err(io::Error::other("the client disconnected")));
            }
            if self.worker.pauses.poll(context) { Poll::Pending } else { Poll::Ready(Ok(())) }
        })
        .await;
        self.entry.set_parked(false);
        self.worker.pauses.count_paused(false);
        ended
    }

    /// Returns whether the held request counts as a write only because it calls scripts, and all of
    /// them have the flag `no-writes`.
    async fn holds_read_only_scripts(&self) -> bool {
        let held = self.held.argv();
        let Some(spec) = spec::find(held) else { return false };
        let commands: Vec<_> = match &self.state.queue {
            Some(queue) if spec.is_exec() => queue.commands().collect(),
            _ => vec![(spec, held)],
        };
        for (spec, argv) in commands.into_iter().filter(|(spec, _)| spec.may_write()) {
            let Some(callee) = spec.callee() else { return false };
            if !catalog::is_read_only(&self.worker, callee, argv).await {
                return false;
            }
        }
        true
    }

    /// Writes monitored commands to the client, until the client sends a request.
    pub(super) async fn stream_monitor_feed(&mut self) -> io::Result<()> {
        while let Some(mut feed) = self.feed.take() {
            if !self.state.client.monitor {
                return Ok(());
            }
            let mut lines = Vec::new();
            let listen = poll_fn(|context| {
                if self.entry.signal.poll(context) {
                    return Poll::Ready(true);
                }
                if feed.poll_recv_many(context, &mut lines, LINES_MAX).is_ready() {
                    return Poll::Ready(lines.is_empty());
                }
                self.input.stream.poll_input(context).map(|_| true)
            });
            let other = listen.await;
            self.feed = Some(feed);
            if other {
                return Ok(());
            }
            self.write(&lines.concat()).await?;
        }
        Ok(())
    }
}

/// The maximum number of lines sent to a monitor in one write.
const LINES_MAX: usize = 256;

fn stopping<E>(_: E) -> io::Error {
    io::Error::other("the node is stopping")
}

pub(super) fn killed() -> io::Error {
    io::Error::other("connection was killed or timed out")
}
