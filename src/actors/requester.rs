//! The client on whose behalf a command runs.
//!
//! Most commands that wait need no socket and no buffers. They need the client's identity, and they
//! must stop waiting when the client is killed. A [`Requester`] gives them that much of a Session.

use super::tags::{CatalogCaller, RoundTag};
use super::worker::{ClientEntry, WorkerState};
use futures::future::try_join_all;
use quorate_acl::guard::Guard;
use quorate_cluster::presence::Period;
use quorate_commands::client::Client;
use quorate_proxy::effect::CommandEffect;
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// A read-only view of the client that has sent a command.
#[derive(Clone, Copy)]
pub(super) struct Requester<'a> {
    pub worker: &'a Rc<WorkerState>,
    pub client: &'a Client,
    /// The permissions under which the command was authorised.
    pub guard: &'a Guard,
    /// The client's entry in the thread's registry.
    pub entry: &'a ClientEntry,
    /// The period in which the client sent the command.
    pub period: Period,
    /// The identity of the command, if it comes through a proxy.
    pub tag: Option<&'a RoundTag>,
}

impl Requester<'_> {
    /// Returns the client as the author of a change to the catalog.
    pub(super) fn caller(self) -> CatalogCaller {
        // Within a `MULTI`, the last command is `EXEC`, whose receipt has been logged already.
        let needs_receipt = self.client.last.map(CommandEffect::of) == Some(CommandEffect::Catalog);
        CatalogCaller { period: self.period, tag: self.tag.copied(), needs_receipt }
    }

    /// Waits until the command may start. Returns false if it is from before an absence of this node.
    pub(super) async fn pass_gate(self) -> bool {
        self.worker.router.gate.pass(self.period).await
    }

    /// Waits for `ready`, or returns an error if the client is killed.
    pub(super) async fn wait(self, ready: impl Fn(&Context<'_>) -> Poll<()>) -> io::Result<()> {
        poll_fn(|context| match self.entry.signal.poll_kill(context) {
            true => Poll::Ready(Err(killed())),
            false => ready(context).map(Ok),
        })
        .await
    }

    /// Waits for the subscriptions that this thread may have missed. Call this before publishing.
    pub(super) async fn catch_up(self) -> io::Result<()> {
        let Some(number) = self.worker.pubsub.catch_up() else { return Ok(()) };
        self.wait(|context| self.worker.pubsub.poll_caught_up(number, context)).await
    }

    /// Applies pub/sub backpressure: waits until enough published messages have been acknowledged
    /// that no node's send window is full.
    pub(super) async fn wait_for_window(self) -> io::Result<()> {
        self.wait(|context| self.worker.pubsub.poll_window(context)).await
    }

    /// Waits until a subscription update has been acknowledged, and returns false on a timeout.
    pub(super) async fn await_ack(self, update: u64, limit: Duration) -> io::Result<bool> {
        let acked = self.wait(|context| self.worker.pubsub.poll_acknowledged(update, context));
        timeout(limit, acked).await.map_or(Ok(false), |acked| acked.map(|()| true))
    }

    /// Waits until audit records are committed, for at most the failover timeout. Returns whether
    /// they are.
    pub(super) async fn await_records(self, records: Vec<oneshot::Receiver<()>>) -> bool {
        let limit = self.worker.node.limits().failover_wait;
        records.is_empty() || matches!(timeout(limit, try_join_all(records)).await, Ok(Ok(_)))
    }
}

/// Returns the error that ends the Session of a killed client.
pub(super) fn killed() -> io::Error {
    io::Error::other("connection was killed or timed out")
}
