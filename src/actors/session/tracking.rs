//! Orders the invalidations of `CLIENT TRACKING` with a client's replies.
//!
//! A client must get the invalidation of every acknowledged write before its next reply, and an
//! invalidation must not overtake the read that it concerns.

use crate::actors::messages::bucket::FlushRedirected;
use crate::actors::requester::Requester;
use crate::actors::worker::OutputBuffer;
use futures::future::join_all;
use quorate_commands::CommandResult;
use quorate_commands::argv::Argv;
use quorate_commands::round_access::RoundAccess;
use quorate_commands::tracking::read_mode;
use quorate_pubsub::TrackingMode;
use std::io;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::timeout;

/// How long a tracking client waits for other threads and nodes. It then invalidates all keys
/// instead.
const ACK_TIMEOUT: Duration = Duration::from_secs(1);

/// The parts of a Session that its invalidations need.
pub(super) struct Tracker<'a> {
    pub requester: Requester<'a>,
    pub output: &'a Rc<OutputBuffer>,
    pub access: &'a mut RoundAccess,
}

impl Tracker<'_> {
    /// Executes `CLIENT TRACKING`, and returns the client's new mode or the error reply.
    pub(super) async fn track(&self, argv: Argv<'_>) -> io::Result<CommandResult<TrackingMode>> {
        let mode = match read_mode(self.requester.client, argv) {
            Ok(TrackingMode { redirect: Some(target), .. })
                if !self
                    .requester
                    .worker
                    .tracking()
                    .redirect_invalidation(target, Some(&[]))
                    .await =>
            {
                Err("ERR The client ID you want redirect to does not exist".into())
            }
            mode => mode,
        };
        let Ok(mode) = mode else { return Ok(mode) };
        let client = self.requester.client.id;
        if mode.is_on {
            self.requester.worker.tracking().track(client, self.output, mode.clone());
            if let Some(target) = mode.redirect {
                // The target may have dropped its mark before this client was registered.
                self.requester.worker.tracking().redirect_invalidation(target, Some(&[])).await;
            }
            // No change made after the confirmation may be missed.
            self.requester
                .await_ack(self.requester.worker.pubsub.next_announcement(), ACK_TIMEOUT)
                .await?;
        } else {
            self.requester.worker.tracking().untrack(client);
        }
        Ok(Ok(mode))
    }

    /// Sends the invalidations for all writes that have been acknowledged anywhere in the cluster.
    /// Invalidates all keys instead if a node or thread does not respond.
    pub(super) async fn sync_invalidations(&self) -> io::Result<()> {
        let client = self.requester.client.id;
        let is_acknowledged = self
            .requester
            .await_ack(self.requester.worker.pubsub.request_sync(), ACK_TIMEOUT)
            .await?;
        let is_complete = is_acknowledged && !self.requester.worker.tracking().may_miss_changes();
        if is_complete {
            self.requester.worker.tracking().await_gathered(&[client]).await;
        }
        if !is_complete {
            self.requester.worker.tracking().invalidate(client, None);
        }
        if let Some(target) = self.requester.client.tracking.redirect {
            // The target repeats this step for its own requests, so a timeout can be ignored.
            self.flush_redirected(target).await;
        }
        if self.output.is_redirect_target() {
            // Unmark first, so that a redirect that begins during the flush is not missed.
            // A delivery, even of no keys, restores the mark.
            self.output.unmark_redirect_target(self.requester.client.tracking.is_on);
            match self.flush_redirected(client).await {
                Some(false) => {}
                Some(true) if is_complete => {
                    _ = self.requester.worker.tracking().deliver_redirected(client, Some(&[]))
                }
                _ => _ = self.requester.worker.tracking().deliver_redirected(client, None),
            }
        }
        self.output.send_messages();
        Ok(())
    }

    /// Makes all threads of this node flush the invalidations that are redirected to `target`.
    /// Returns whether any client redirects to it, or `None` on a timeout.
    async fn flush_redirected(&self, target: u64) -> Option<bool> {
        let flush = async {
            let buckets = self.requester.worker.router.buckets.iter();
            let found = join_all(buckets.map(|bucket| bucket.send(FlushRedirected(target)))).await;
            // The invalidations that the threads have just forwarded precede this message.
            let _ = self.requester.worker.bucket.send(FlushRedirected(target)).await;
            found.into_iter().any(|has_sources| has_sources.unwrap_or(true))
        };
        timeout(ACK_TIMEOUT, flush).await.ok()
    }

    /// Prepares the gathered requests of a client that expects invalidations: sends those of all
    /// earlier changes, then tracks the keys about to be read. Returns whether there are such keys.
    /// If so, later invalidations are held until [`Tracker::end_reads`].
    pub(super) async fn begin_round(&mut self) -> io::Result<bool> {
        self.sync_invalidations().await?;
        let access = std::mem::take(self.access);
        if !access.any {
            return Ok(false);
        }
        self.output.hold_messages();
        let client = self.requester.client.id;
        self.requester.worker.tracking().expect_reads(client);
        access
            .reads
            .argv()
            .from(0)
            .for_each(|key| self.requester.worker.tracking().note_read(client, key));
        access
            .writes
            .argv()
            .from(0)
            .for_each(|key| self.requester.worker.tracking().expect_write(client, key));
        self.access.is_writing = !access.writes.argv().is_empty();
        Ok(true)
    }

    /// Finishes the writes of a `NOLOOP` client: waits for their change notifications, then
    /// invalidates the written keys that other clients may also have changed. Invalidates the
    /// client's whole cache if the wait times out.
    pub(super) async fn end_writes(&mut self) -> io::Result<()> {
        let is_acknowledged = self
            .requester
            .await_ack(self.requester.worker.pubsub.request_sync(), ACK_TIMEOUT)
            .await?;
        self.requester.worker.tracking().finish_writes(self.requester.client.id);
        if !is_acknowledged {
            self.requester.worker.tracking().invalidate(self.requester.client.id, None);
        }
        self.access.is_writing = false;
        Ok(())
    }

    /// Releases the invalidations that were held behind a tracking client's replies. Also
    /// invalidates its whole cache if an unreachable node may change keys without notice.
    pub(super) fn end_reads(&self) {
        self.output.free_messages();
        if self.requester.worker.tracking().may_miss_changes() {
            self.requester.worker.tracking().invalidate(self.requester.client.id, None);
        }
    }
}
