//! The pub/sub commands of a Session.

use super::{Session, State};
use crate::actors::worker::WorkerState;
use quorate_commands::argv::Argv;
use quorate_commands::pubsub::{self, PubSubCall};
use quorate_commands::reply::Reply;
use quorate_commands::round_access::RoundAccess;
use quorate_pubsub::{CHANNEL_BYTES_MAX, TopicKind, TrackingMode};
use std::io;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::yield_now;
use tokio::time::Instant;

/// The number of topics that a client subscribes to or unsubscribes from before yielding.
const TOPICS_AT_ONCE: usize = 1_000;

/// How long `SUBSCRIBE` waits for a node that answers pings, but does not acknowledge the
/// subscription. One of its threads may be running a long command, while the others publish without
/// knowing the subscriber.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(10);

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
    state.access = RoundAccess::default();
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
        self.has_modes = mode.is_on || self.client.is_cluster_mode || self.proxied.is_some();
        (self.client.tracking, self.info_changed) = (mode, true);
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

    /// Executes a pub/sub command. All earlier commands must have been answered.
    pub(super) async fn serve_call(
        &mut self,
        call: PubSubCall,
        argv: Argv<'_>,
        out: &mut Vec<u8>,
    ) -> io::Result<()> {
        self.requester().catch_up().await?;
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
                            self.state
                                .proxied
                                .iter_mut()
                                .for_each(|own| own.link.on_topic(kind, name, true));
                        }
                        let left = self.entry.topics.borrow().counts().reply_count(kind);
                        pubsub::confirm(call, Some(name), left, &mut reply);
                    }
                    self.count_topics();
                    self.charge(argv.memory() + reply.bytes())?;
                    // Any message published after the confirmation must reach the client.
                    let left = deadline.saturating_duration_since(Instant::now());
                    self.requester()
                        .await_ack(self.worker.pubsub.next_announcement(), left)
                        .await?;
                }
                if self.entry.login.has_changed.get() {
                    self.entry.review();
                }
                self.output.release_messages();
            }
            PubSubCall::Track => match self.tracker().track(argv).await? {
                Ok(mode) => {
                    self.state.set_tracking(mode);
                    reply.ok();
                }
                Err(error) => reply.error(&error),
            },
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
                        self.state
                            .proxied
                            .iter_mut()
                            .for_each(|own| own.link.on_topic(kind, name, false));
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

    /// Updates the client's subscription counts.
    fn count_topics(&mut self) {
        self.state.client.topics = self.entry.topics.borrow().counts();
        self.output.subscribe(self.state.client.topics.any());
        self.state.info_changed = true;
        self.update_info();
    }
}
