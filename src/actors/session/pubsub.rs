//! The pub/sub and `CLIENT TRACKING` commands of a Session.

use super::next::Next;
use super::{Session, State, killed};
use crate::actors::messages::bucket::FlushRedirected;
use crate::actors::worker::WorkerState;
use futures::future::join_all;

use quorate_commands::argv::{Argv, ArgvBuf};
use quorate_commands::pubsub::{self, PubSubCall};
use quorate_commands::reply::Reply;
use quorate_commands::spec::{self, Spec};
use quorate_commands::tracking::{read_mode, visit_keys_read, writes_one_key};
use quorate_commands::transaction::Queue;
use quorate_pubsub::{CHANNEL_BYTES_MAX, TopicKind, TrackingMode};
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout};

/// The number of topics that a client subscribes to or unsubscribes from before yielding.
const TOPICS_AT_ONCE: usize = 1_000;

/// How long a tracking client waits for other threads and nodes. It then invalidates all keys
/// instead.
const ACK_TIMEOUT: Duration = Duration::from_secs(1);

/// How long `SUBSCRIBE` waits for a node that answers pings, but does not acknowledge the
/// subscription. One of its threads may be running a long command, while the others publish without
/// knowing the subscriber.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(10);

/// The keys that a client with `CLIENT TRACKING` is about to read or write in the gathered
/// requests. They are registered before the requests run, so that no invalidation is missed.
#[derive(Default)]
pub(super) struct Reads {
    /// Whether the client accesses any key.
    any: bool,
    /// The keys to track.
    keys: ArgvBuf,
    /// The keys that a `NOLOOP` client is about to write. `writing` is set while these writes are
    /// in flight.
    writes: ArgvBuf,
    pub writing: bool,
    /// Whether any gathered request may write.
    pub may_write: bool,
}

impl Reads {
    /// Returns whether a `NOLOOP` client's next script must report the keys that it changes.
    pub(super) fn expects_writes(&self) -> bool {
        self.writing || !self.writes.argv().is_empty()
    }
}

/// Records the keys that a tracking client's command accesses.
pub(super) fn note_reads(spec: &Spec, argv: Argv<'_>, state: &mut State) {
    let State { client, queue, reads, .. } = state;
    reads.may_write |= spec.may_write() || spec.is_exec();
    // A `CLIENT CACHING` inside a transaction applies to the whole transaction.
    let sets_caching = spec.is_exec() && queue.as_ref().is_some_and(Queue::has_client_caching);
    let notes = client.tracking.tracks_reads() || sets_caching && !client.tracking.is_broadcast;
    let mut note = |key: &[u8]| {
        reads.any = true;
        if notes {
            reads.keys.push(key);
        }
    };
    match queue {
        Some(queue) if spec.is_exec() => queue.visit_keys_read(client.table, &mut note),
        Some(_) => return,
        None if client.tracking.no_loop && writes_one_key(spec, argv) => {
            reads.any = true;
            reads.writes.push(argv.get(1));
        }
        None if client.tracking.no_loop && spec.callee().is_some() => {
            visit_keys_read(spec, argv, client.table, &mut |key| {
                note(key);
                reads.writes.push(key);
            });
        }
        None => visit_keys_read(spec, argv, client.table, &mut note),
    }
    if !spec.has(spec::KEEPS_CACHING) {
        client.tracking.caching = None;
    }
}

/// Publishes a client's message.
pub(super) fn publish(
    kind: TopicKind,
    argv: Argv<'_>,
    worker: &WorkerState,
    reply: &mut Reply<'_>,
) {
    let (channel, payload) = (argv.get(1), argv.get(2));
    if channel.len() > CHANNEL_BYTES_MAX {
        let text = format!("ERR channel name is longer than {CHANNEL_BYTES_MAX} bytes");
        return reply.error(&text);
    }
    reply.int(worker.pubsub.publish(kind, channel, payload).cast_signed());
}

/// Removes all of a client's subscriptions and disables tracking. If there are many topics,
/// [`leave_topics`] removes the rest in the background.
pub(super) fn forget_topics(state: &mut State, worker: &Rc<WorkerState>) {
    let (client, mut topics) = (state.client.id, state.entry.topics.borrow_mut().clear());
    topics.by_ref().take(TOPICS_AT_ONCE).for_each(|(kind, name)| {
        worker.pubsub.unsubscribe(kind, &name, client);
    });
    if topics.len() > 0 {
        actix_rt::spawn(leave_topics(topics.collect(), client, worker.clone()));
    }
    state.client.topics = state.entry.topics.borrow().counts();
    worker.tracking().untrack(client);
    state.set_tracking(TrackingMode::default());
    state.reads = Reads::default();
}

/// Unsubscribes from topics in chunks, and yields between chunks.
async fn leave_topics(topics: Vec<(TopicKind, Box<[u8]>)>, client: u64, worker: Rc<WorkerState>) {
    for some in topics.chunks(TOPICS_AT_ONCE) {
        yield_now().await;
        some.iter().for_each(|(kind, name)| worker.pubsub.unsubscribe(*kind, name, client));
    }
}

impl State {
    fn set_tracking(&mut self, mode: TrackingMode) {
        self.has_modes = mode.is_on || self.client.is_cluster_mode;
        self.client.tracking = mode;
    }
}

impl Session {
    /// Removes all subscriptions, and sends the messages already published ahead of the next reply.
    pub(super) async fn leave_topics(&mut self) {
        let topics: Vec<_> = self.entry.topics.borrow_mut().clear().collect();
        leave_topics(topics, self.state.client.id, self.worker.clone()).await;
        self.count_topics();
        self.output.send_messages();
    }

    /// Waits for the subscriptions that this thread may have missed. Call this before publishing.
    pub(super) async fn catch_up(&self) -> io::Result<()> {
        let Some(number) = self.worker.pubsub.catch_up() else { return Ok(()) };
        self.wait(|context| self.worker.pubsub.poll_caught_up(number, context)).await
    }

    /// Executes a pub/sub command. All earlier commands must have been answered.
    pub(super) async fn serve_call(
        &mut self,
        call: PubSubCall,
        argv: Argv<'_>,
        out: &mut Vec<u8>,
    ) -> io::Result<()> {
        self.catch_up().await?;
        let resp3 = self.state.client.resp3;
        let mut reply = Reply::new(out, resp3);
        match call {
            PubSubCall::Publish(kind) => publish(kind, argv, &self.worker, &mut reply),
            PubSubCall::Query(query) => {
                self.worker.pubsub.with_subscriptions(|all| {
                    pubsub::write_query_reply(
                        query,
                        all,
                        self.state.client.is_cluster_mode,
                        argv,
                        &mut reply,
                    )
                });
            }
            PubSubCall::Subscribe(kind) => {
                let patterns = self.worker.pubsub.with_subscriptions(|all| all.patterns_cost());
                let threads = self.worker.router.buckets.len() * self.worker.router.node_count();
                let of_user = || {
                    self.worker
                        .clients
                        .sum_of_user(&self.entry, |one| one.topics.borrow().patterns_cost())
                };
                let admitted = self.entry.topics.borrow().admit(
                    kind,
                    argv.from(1),
                    (patterns, threads),
                    of_user,
                );
                if let Err(error) = admitted {
                    reply.error(error.as_bytes());
                    // The check may have visited every client.
                    tokio::task::yield_now().await;
                    return Ok(());
                }
                self.output.hold_messages();
                self.output.subscribe(true);
                let deadline = Instant::now() + SUBSCRIBE_TIMEOUT;
                for first in (1..argv.len()).step_by(TOPICS_AT_ONCE) {
                    for name in argv.from(first).take(TOPICS_AT_ONCE) {
                        if self.entry.topics.borrow_mut().add(kind, name) {
                            let client = self.state.client.id;
                            self.worker.pubsub.subscribe(kind, name, client, &self.output);
                        }
                        let left = self.entry.topics.borrow().counts().reply_count(kind);
                        pubsub::confirm(call, Some(name), left, &mut reply);
                    }
                    self.count_topics();
                    self.charge(argv.memory() + reply.bytes())?;
                    // Any message published after the confirmation must reach the client.
                    let left = deadline.saturating_duration_since(Instant::now());
                    self.await_ack(self.worker.pubsub.next_announcement(), left).await?;
                }
                if self.entry.login.has_changed.get() {
                    self.entry.review();
                }
                self.output.release_messages();
            }
            PubSubCall::Track => return self.track(argv, out).await,
            PubSubCall::Unsubscribe(kind) => {
                // Send the messages published so far ahead of the confirmation.
                self.output.send_messages();
                let named: Vec<Box<[u8]>> = argv.from(1).map(Box::from).collect();
                let names =
                    if named.is_empty() { self.entry.topics.borrow().names(kind) } else { named };
                for (place, name) in names.iter().enumerate() {
                    if place > 0 && place.is_multiple_of(TOPICS_AT_ONCE) {
                        yield_now().await;
                    }
                    if self.entry.topics.borrow_mut().remove(kind, name) {
                        self.worker.pubsub.unsubscribe(kind, name, self.state.client.id);
                    }
                    let left = self.entry.topics.borrow().counts().reply_count(kind);
                    pubsub::confirm(call, Some(name), left, &mut reply);
                }
                if names.is_empty() {
                    let left = self.entry.topics.borrow().counts().reply_count(kind);
                    pubsub::confirm(call, None, left, &mut reply);
                }
                // Messages that arrived in the meantime must also precede the confirmation.
                self.output.send_messages();
                self.count_topics();
            }
        }
        Ok(())
    }

    /// Executes `CLIENT TRACKING`.
    async fn track(&mut self, argv: Argv<'_>, out: &mut Vec<u8>) -> io::Result<()> {
        let mode = match read_mode(&self.state.client, argv) {
            Ok(TrackingMode { redirect: Some(target), .. })
                if !self.worker.tracking().redirect_invalidation(target, Some(&[])).await =>
            {
                Err("ERR The client ID you want redirect to does not exist".into())
            }
            mode => mode,
        };
        let mut reply = Reply::new(out, self.state.client.resp3);
        let mode = match mode {
            Ok(mode) => mode,
            Err(error) => {
                reply.error(&error);
                return Ok(());
            }
        };
        let client = self.state.client.id;
        if mode.is_on {
            self.worker.tracking().track(client, &self.output, mode.clone());
            if let Some(target) = mode.redirect {
                // The target may have dropped its mark before this client was registered.
                self.worker.tracking().redirect_invalidation(target, Some(&[])).await;
            }
            // No change made after the confirmation may be missed.
            self.await_ack(self.worker.pubsub.next_announcement(), ACK_TIMEOUT).await?;
        } else {
            self.worker.tracking().untrack(client);
        }
        self.state.set_tracking(mode);
        self.state.info_changed = true;
        reply.ok();
        Ok(())
    }

    /// Sends the invalidations for all writes that have been acknowledged anywhere in the cluster.
    /// Invalidates all keys instead if a node or thread does not respond.
    pub(super) async fn sync_invalidations(&mut self) -> io::Result<()> {
        let client = self.state.client.id;
        let is_acknowledged =
            self.await_ack(self.worker.pubsub.request_sync(), ACK_TIMEOUT).await?;
        let is_complete = is_acknowledged && !self.worker.tracking().may_miss_changes();
        if is_complete {
            self.worker.tracking().await_gathered(&[client]).await;
        }
        if !is_complete {
            self.worker.tracking().invalidate(client, None);
        }
        if let Some(target) = self.state.client.tracking.redirect {
            // The target repeats this step for its own requests, so a timeout can be ignored.
            self.flush_redirected(target).await;
        }
        if self.output.is_redirect_target() {
            // Unmark first, so that a redirect that begins during the flush is not missed.
            // A delivery, even of no keys, restores the mark.
            self.output.unmark_redirect_target(self.state.client.tracking.is_on);
            match self.flush_redirected(client).await {
                Some(false) => {}
                Some(true) if is_complete => {
                    _ = self.worker.tracking().deliver_redirected(client, Some(&[]))
                }
                _ => _ = self.worker.tracking().deliver_redirected(client, None),
            }
        }
        self.output.send_messages();
        Ok(())
    }

    /// Makes all threads of this node flush the invalidations that are redirected to `target`.
    /// Returns whether any client redirects to it, or `None` on a timeout.
    async fn flush_redirected(&self, target: u64) -> Option<bool> {
        let flush = async {
            let buckets = self.worker.router.buckets.iter();
            let found = join_all(buckets.map(|bucket| bucket.send(FlushRedirected(target)))).await;
            // The invalidations that the threads have just forwarded precede this message.
            let _ = self.worker.bucket.send(FlushRedirected(target)).await;
            found.into_iter().any(|has_sources| has_sources.unwrap_or(true))
        };
        timeout(ACK_TIMEOUT, flush).await.ok()
    }

    /// Prepares the gathered requests of a client that expects invalidations: sends those of all
    /// earlier changes, then tracks the keys about to be read. Returns whether there are such keys.
    /// If so, later invalidations are held until [`Session::end_reads`].
    pub(super) async fn begin_round(&mut self, next: &Next) -> io::Result<bool> {
        if self.executor.round.is_empty() && matches!(next, Next::Read) {
            return Ok(false);
        }
        self.sync_invalidations().await?;
        let reads = std::mem::take(&mut self.state.reads);
        if !reads.any {
            return Ok(false);
        }
        self.output.hold_messages();
        let client = self.state.client.id;
        self.worker.tracking().expect_reads(client);
        reads.keys.argv().from(0).for_each(|key| self.worker.tracking().note_read(client, key));
        reads
            .writes
            .argv()
            .from(0)
            .for_each(|key| self.worker.tracking().expect_write(client, key));
        self.state.reads.writing = !reads.writes.argv().is_empty();
        Ok(true)
    }

    /// Finishes the writes of a `NOLOOP` client: waits for their change notifications, then
    /// invalidates the written keys that other clients may also have changed. Invalidates the
    /// client's whole cache if the wait times out.
    pub(super) async fn end_writes(&mut self) -> io::Result<()> {
        let is_acknowledged =
            self.await_ack(self.worker.pubsub.request_sync(), ACK_TIMEOUT).await?;
        self.worker.tracking().finish_writes(self.state.client.id);
        if !is_acknowledged {
            self.worker.tracking().invalidate(self.state.client.id, None);
        }
        self.state.reads.writing = false;
        Ok(())
    }

    /// Releases the invalidations that were held behind a tracking client's replies. Also
    /// invalidates its whole cache if an unreachable node may change keys without notice.
    pub(super) fn end_reads(&self) {
        self.output.free_messages();
        if self.worker.tracking().may_miss_changes() {
            self.worker.tracking().invalidate(self.state.client.id, None);
        }
    }

    /// Updates the client's subscription counts.
    fn count_topics(&mut self) {
        self.state.client.topics = self.entry.topics.borrow().counts();
        self.output.subscribe(self.state.client.topics.any());
        self.state.info_changed = true;
        self.update_info();
    }

    /// Applies pub/sub backpressure: waits until enough published messages have been acknowledged
    /// that no node's send window is full.
    pub(super) async fn wait_for_window(&mut self) -> io::Result<()> {
        let worker = self.worker.clone();
        self.wait(|context| worker.pubsub.poll_window(context)).await
    }

    /// Waits until a subscription update has been acknowledged, and returns false on a timeout.
    pub(super) async fn await_ack(&self, update: u64, limit: Duration) -> io::Result<bool> {
        let worker = self.worker.clone();
        let acked = self.wait(|context| worker.pubsub.poll_acknowledged(update, context));
        timeout(limit, acked).await.map_or(Ok(false), |acked| acked.map(|()| true))
    }

    /// Waits for `ready`, or returns an error if the Session is killed.
    pub(super) async fn wait(&self, ready: impl Fn(&Context<'_>) -> Poll<()>) -> io::Result<()> {
        poll_fn(|context| match self.entry.signal.poll_kill(context) {
            true => Poll::Ready(Err(killed())),
            false => ready(context).map(Ok),
        })
        .await
    }
}
