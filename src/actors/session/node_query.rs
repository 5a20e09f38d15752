//! The node-wide commands that take over a connection: `SHUTDOWN`, `MONITOR` and `CLIENT PAUSE`.
//! [`admin`] has the others.

use super::Session;
use super::export::RdbExport;
use crate::actors::messages::bucket::AddMonitor;
use crate::actors::messages::execute::stopping;
use crate::actors::requester::killed;
use crate::actors::worker::MONITOR_QUEUE;
use crate::actors::{admin, script_catalog};
use quorate_commands::node_query::{NodeQuery, ShutdownMode};
use quorate_commands::reply::Reply;
use quorate_commands::spec;
use std::future::poll_fn;
use std::io;
use std::task::Poll;
use tokio::sync::mpsc;

/// The maximum number of lines sent to a monitor in one write.
const LINES_MAX: usize = 256;

impl Session {
    /// Executes a node-wide command and appends its reply.
    pub(super) async fn execute_query(
        &mut self,
        query: NodeQuery,
        out: &mut Vec<u8>,
    ) -> io::Result<()> {
        self.update_info();
        match query {
            NodeQuery::SendRdb if self.state.proxied.is_some() => {
                Reply::new(out, false)
                    .error("ERR SYNC does not work through a proxy: connect to a node");
                Ok(())
            }
            NodeQuery::SendRdb => Box::pin(RdbExport::send(self, out)).await,
            NodeQuery::Shutdown(mode) => self.shut_down(mode).await,
            query => admin::execute(self.requester(), query, out).await,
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
        Err(stopping())
    }

    /// Makes the client a monitor, and appends the reply.
    pub(super) async fn monitor(&mut self, out: &mut Vec<u8>) -> io::Result<()> {
        let (feed, lines) = mpsc::channel(MONITOR_QUEUE);
        for bucket in &self.worker.router.buckets {
            let watch = AddMonitor { client: self.state.client.id, feed: feed.clone() };
            bucket.send(watch).await.map_err(|_| stopping())?;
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
            if !script_catalog::is_read_only(&self.worker, callee, argv).await {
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
            self.report_progress()?;
        }
        Ok(())
    }
}
