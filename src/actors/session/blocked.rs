//! Blocking commands such as `BLPOP`. The Session joins a queue at the leader of each key, and runs
//! the command when a leader wakes it.
//!
//! [`BlockedWait`] makes the decisions; this module provides the clock, the socket and messaging.
//! Later commands of the client wait. The Session keeps reading the socket, so that it detects a
//! disconnect.

use super::input::Input;
use super::request::UNCHARGED_BYTES_MAX;
use super::{Session, place};
use crate::actors::executor::{ReplyLimit, execute_on_leader, send};
use crate::actors::messages::coordinator::{BlockingAttempt, Start};
use crate::actors::messages::execute::stopping;
use crate::actors::requester::killed;
use crate::actors::worker::{ClientEntry, WakeReason, WorkerState};
use futures::future::{OptionFuture, join_all};
use futures::stream::{FuturesUnordered, StreamExt};
use quorate_base::ids::PartitionId;
use quorate_batch::retry::RetryBudget;
use quorate_batch::{Batch, Replies};
use quorate_cluster::presence::Period;
use quorate_cluster::slots::SlotMap;
use quorate_commands::blocked::wait::{
    BlockedWait, LeaderTenure, NodeView, STALL, WaitStep, align_timeout,
};
use quorate_commands::blocked::{BlockedCall, Pop, is_nil};
use quorate_commands::pop_run::{PopRun, final_replies};
use quorate_commands::reply::Reply;
use quorate_commands::spec::{Spec, WRITE};
use quorate_proxy::recovery::{MergeRule, tag_transaction};
use quorate_scripting::attempts::write_result;
use quorate_transport::stream::HALF_CLOSE_GRACE;
use quorate_txn::protocol::{TxnRequest, TxnResult};
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep, sleep_until, timeout};

const UNBLOCKED: &[u8] = b"-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n";

/// A leader's pending answer to a blocked client's request to join the wait queues of its keys.
type PendingJoin = Pin<Box<dyn Future<Output = io::Result<(PartitionId, Replies)>>>>;

/// An event that a blocked Session reacts to.
enum Event {
    /// The client has disconnected, or the Session must close.
    Gone,
    Woken(Vec<WakeReason>),
    Joined((PartitionId, Replies)),
    PauseEnded,
    Timer,
}

/// The I/O of a blocked client.
struct BlockedClient<'a> {
    session: &'a mut Session,
    wait: BlockedWait,
    begun: Instant,
    hangup: Hangup,
    joins: FuturesUnordered<PendingJoin>,
    /// The wait of an attempt for a leader. The attempts after the command's timeout share it.
    budget: RetryBudget,
}

impl NodeView for WorkerState {
    fn slot_map(&self) -> &SlotMap {
        &self.setup.slot_map
    }

    fn tenure(&self, partition: PartitionId) -> LeaderTenure {
        self.blocked.leader_tenure(partition)
    }

    fn has_leader_failed(&self, partition: PartitionId) -> bool {
        self.blocked.has_leader_failed(partition)
    }

    fn is_paused(&self, spec: &'static Spec) -> bool {
        self.pauses.applies_to(spec, None)
    }
}

/// Detects that a blocked client has gone.
struct Hangup {
    /// The time until which the end of the input does not count. It is cleared once the client
    /// waits for data, because Redis then drops a client that has closed its sending half.
    patient_until: Option<Instant>,
    timer: Option<Pin<Box<Sleep>>>,
}

impl Hangup {
    fn is_gone(
        &mut self,
        input: &mut Input,
        entry: &ClientEntry,
        worker: &WorkerState,
        context: &mut Context<'_>,
    ) -> io::Result<bool> {
        let has_ended = input.has_ended(worker, entry, context)?;
        Ok(entry.signal.poll(context)
            || has_ended
                && self.patient_until.is_none_or(|until| {
                    let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(until)));
                    timer.as_mut().poll(context).is_ready()
                }))
    }
}

impl Session {
    /// Serves a blocking command with a timeout of `ms` milliseconds, or no timeout if 0.
    pub(super) async fn block(&mut self, call: BlockedCall, mut ms: u64) -> io::Result<()> {
        if let Some(proxied) = self.state.proxied.as_ref().filter(|_| ms > 0) {
            ms = ms.saturating_sub(proxied.link.window().waited_ms).max(1);
        }
        if !self.input.is_empty() && self.pop_without_waiting(&call).await? {
            self.entry.login.ongoing.take();
            return self.write_out().await;
        }
        let reply = BlockedClient::new(self, call, ms).run().await?;
        self.out.extend_from_slice(&reply);
        self.write_out().await
    }

    /// Tries a pop together with the pops that follow it in the input, as a [`PopRun`]. Returns
    /// whether the first has been answered. The answered ones are then no longer in the input.
    async fn pop_without_waiting(&mut self, first: &BlockedCall) -> io::Result<bool> {
        let mut run = PopRun::default();
        self.peek_run(Some(first.argv()), |spec, argv, place| run.push(spec, argv, place));
        let Some((partition, batch)) = run.into_request() else { return Ok(false) };
        let (router, period) = (&self.worker.router, self.executor.period());
        let outcome =
            router.execute_for(period, router.route(partition), batch, Replies::default());
        let (_, replies) = outcome.await.map_err(|_| stopping())?;
        let mut replies = final_replies(&replies);
        let Some(reply) = replies.next() else { return Ok(false) };
        self.out.extend_from_slice(reply);
        for reply in replies {
            self.skip_answered(reply);
            self.out.extend_from_slice(reply);
        }
        self.input.consume();
        Ok(true)
    }
}

impl BlockedClient<'_> {
    fn new(session: &mut Session, mut call: BlockedCall, ms: u64) -> BlockedClient<'_> {
        let Session { worker, entry, state, .. } = &*session;
        call.set_waiter(worker.blocked.new_waiter(&entry.waker, state.client.id));
        let begun = Instant::now();
        let wait = BlockedWait::new(call, align_timeout(ms, worker.clock.micros(begun) / 1000));
        let hangup = Hangup { patient_until: Some(begun + HALF_CLOSE_GRACE), timer: None };
        let (joins, budget) = Default::default();
        BlockedClient { session, wait, begun, hangup, joins, budget }
    }

    /// Waits until the command has a reply, and leaves the queues.
    async fn run(&mut self) -> io::Result<Vec<u8>> {
        let reply = self.wait_for_turn().await;
        self.joins.clear();
        self.session.entry.waker.unset();
        self.session.entry.login.ongoing.take();
        self.mark_blocked(false);
        let leaves = self.wait.call.leave();
        let leaves = self.leave_queues(leaves);
        if reply.is_err() {
            // Large requests stay charged to the client until the leaders have them.
            let _ = timeout(self.session.worker.node.limits().lock_wait, join_all(leaves)).await;
        }
        let reply = reply?;
        if self.wait.call.owes_check_in() && is_nil(&reply) {
            // The client's next command should see its consumer, unless a leader is slow.
            let _ = timeout(STALL, self.check_in()).await;
        }
        Ok(reply)
    }

    /// Sends a consumer's check-in, unless the client may not write now. The future completes when
    /// the leaders have answered. A lost request leaves only the consumer's idle time too high.
    fn check_in(&mut self) -> impl Future + use<> {
        let may_write = self.session.worker.logins.are_users_confirmed()
            && !self.session.worker.pauses.applies_to(self.wait.call.spec(), None);
        let requests = self.wait.call.check_in().into_iter().filter(|_| may_write);
        join_all(
            requests
                .map(|(partition, batch)| send(&self.session.worker, partition, batch))
                .collect::<Vec<_>>(),
        )
    }

    /// Sends requests to leave the leaders' queues, and returns the pending replies to the large
    /// ones. If a request is lost, the leader drops the client after a roll call.
    fn leave_queues(&self, requests: Vec<(PartitionId, Batch)>) -> Vec<impl Future + use<>> {
        let sent = requests.into_iter().map(|(partition, batch)| {
            (batch.bytes(), send(&self.session.worker, partition, batch))
        });
        sent.filter_map(|(bytes, reply)| (bytes > UNCHARGED_BYTES_MAX).then_some(reply)).collect()
    }

    /// Sets whether the client is reported as blocked. That happens only after it has joined all
    /// queues, so any client that sees it blocked and then blocks is behind it in every queue.
    fn mark_blocked(&mut self, blocked: bool) {
        if self.session.state.client.blocked != blocked {
            self.session.worker.blocked.count_waiting(blocked);
            self.session.state.client.blocked = blocked;
            self.session.update_info();
        }
    }

    /// Waits until the command has a reply.
    ///
    /// # Errors
    /// When the client has disconnected or the node is stopping.
    async fn wait_for_turn(&mut self) -> io::Result<Vec<u8>> {
        let (worker, begun) = (self.session.worker.clone(), self.begun);
        loop {
            if self.wait.call.has_slept() {
                self.mark_blocked(true);
                self.hangup.patient_until = None;
            }
            let step = self.wait.next(begun.elapsed(), &*worker);
            self.session.entry.waker.set_queued(self.wait.queued_keys());
            let reply = match step {
                WaitStep::TimedOut => Some(self.timeout_reply()),
                WaitStep::Attempt => self.attempt().await?,
                WaitStep::Pause(leaves) => {
                    self.leave_queues(leaves);
                    None
                }
                WaitStep::Sleep { leaves, joins } => {
                    self.leave_queues(leaves);
                    for (id, batch) in joins {
                        let joined = execute_on_leader(&worker, id, batch, RetryBudget::default());
                        self.joins.push(Box::pin(async move { Ok((id, joined.await?.1)) }));
                    }
                    self.sleep().await?
                }
            };
            if let Some(reply) = reply {
                return Ok(reply);
            }
        }
    }

    /// Waits for an event, and passes it to the core. Returns the reply if it ends the command.
    async fn sleep(&mut self) -> io::Result<Option<Vec<u8>>> {
        let due = self.wait.next_timer().and_then(|due| self.begun.checked_add(due));
        self.session.set_waiting(true);
        let event = tokio::select! {
            biased;
            event = poll_fn(|context| self.poll_event(context)) => event?,
            Some(()) = OptionFuture::from(due.map(sleep_until)) => Event::Timer,
        };
        self.session.set_waiting(false);
        self.session.executor.renew_period();
        let now = self.begun.elapsed();
        match event {
            Event::Gone => return Err(io::Error::other("the client disconnected")),
            Event::Joined((id, replies)) => {
                return Ok(self.wait.on_join_replies(id, &replies, now).err());
            }
            Event::PauseEnded => self.wait.on_pause_ended(),
            Event::Timer => {
                if self.wait.on_timer(
                    now,
                    self.session.worker.node.limits().failover_wait,
                    &*self.session.worker,
                ) {
                    drop(self.check_in());
                }
            }
            Event::Woken(reasons) => {
                for reason in reasons {
                    match reason {
                        WakeReason::Turn(waiter) => self.wait.call.wake(&waiter),
                        WakeReason::LeaderChanged => self.wait.on_leader_changed(),
                        WakeReason::Unblocked { by_error: true } => {
                            return Ok(Some(UNBLOCKED.into()));
                        }
                        WakeReason::Unblocked { by_error: false } => {
                            return Ok(Some(self.timeout_reply()));
                        }
                    }
                }
            }
        }
        Ok(None)
    }

    /// Returns the reply for a timeout.
    fn timeout_reply(&self) -> Vec<u8> {
        let mut reply = Vec::new();
        Reply::new(&mut reply, self.session.state.client.resp3).nil_array();
        reply
    }

    /// Makes one attempt of the blocking command, and returns the reply if the command has finished.
    async fn attempt(&mut self) -> io::Result<Option<Vec<u8>>> {
        if !self.wait.call.is_expired() {
            self.budget = RetryBudget::default();
        }
        let begun = Instant::now();
        let (reply, left) = self.run_once().await?;
        self.session.note_last(begun);
        let has_ended = self.wait.on_attempt_reply(&reply, left, self.begun.elapsed());
        Ok(has_ended.then(|| if is_nil(&reply) { self.timeout_reply() } else { reply }))
    }

    /// Runs the command once. Returns the reply, and the partition whose queues the client left in
    /// the same batch, if any.
    async fn run_once(&mut self) -> io::Result<(Vec<u8>, Option<PartitionId>)> {
        // The client's user may have been deleted while this node was stalled.
        if !self.session.worker.logins.are_users_confirmed() {
            self.session.worker.logins.await_users().await;
            if self.session.entry.signal.is_killed() {
                return Err(killed());
            }
        }
        let BlockedClient { session, hangup, budget, .. } = self;
        let Session { executor, input, worker, entry, state, .. } = &mut **session;
        // One write can wake any number of `XREAD` clients. The other commands are never deferred.
        let reads = self.wait.call.spec().flags & WRITE == 0;
        let mut out = Vec::new();
        let mut reply = Reply::new(&mut out, state.client.resp3);
        match self.wait.call.pop(&place(&state.client, worker)) {
            Pop::One(partition, batch) => {
                let limit = if reads { ReplyLimit::Each } else { ReplyLimit::None };
                let count = batch.len();
                let replies = executor.attempt(partition, batch, limit, budget).await?;
                let (out, has_left) = BlockedCall::parse_replies(&replies, count);
                return Ok((out, has_left.then_some(partition)));
            }
            Pop::Transaction(work, layout) => {
                let mut work = TxnRequest {
                    allowance: if reads { executor.allowance.reply } else { 0 },
                    ..work
                };
                if let Some(tag) = &executor.tag {
                    let rule = MergeRule::Command(layout.clone(), state.client.resp3);
                    tag_transaction(&mut work, &rule, tag.window, tag.first);
                }
                let (id, period) = (state.client.id, executor.period());
                let begin = async |work| {
                    let is_gone =
                        poll_fn(|context| match hangup.is_gone(input, entry, worker, context) {
                            Ok(false) => Poll::Pending,
                            _ => Poll::Ready(()),
                        });
                    run_transaction(work, id, period, is_gone, worker).await
                };
                let ended = executor.transact(work, begin).await?;
                write_result(ended, &mut reply, |all, reply| layout.merge(&all, reply));
            }
            Pop::Rejected(error) => reply.error(&error),
        }
        Ok((out, None))
    }

    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Event>> {
        if self.hangup.is_gone(
            &mut self.session.input,
            &self.session.entry,
            &self.session.worker,
            context,
        )? {
            return Poll::Ready(Ok(Event::Gone));
        }
        if let Poll::Ready(wakeups) = self.session.entry.waker.poll(context) {
            return Poll::Ready(Ok(Event::Woken(wakeups)));
        }
        if let Poll::Ready(Some(answer)) = self.joins.poll_next_unpin(context) {
            return Poll::Ready(answer.map(Event::Joined));
        }
        match self.wait.is_paused() && !self.session.worker.pauses.poll(context) {
            true => Poll::Ready(Ok(Event::PauseEnded)),
            false => Poll::Pending,
        }
    }
}

/// Runs an attempt that spans partitions. If the client disconnects meanwhile, the attempt is
/// cancelled, because the element that it pops would be lost.
async fn run_transaction(
    work: TxnRequest,
    connection: u64,
    period: Period,
    is_gone: impl Future<Output = ()>,
    worker: &WorkerState,
) -> io::Result<TxnResult> {
    let (ended, mut result) = oneshot::channel();
    let start = Some(Start { work, ended, period });
    worker.router.coordinator.do_send(BlockingAttempt { connection, start });
    tokio::select! {
        biased;
        ended = &mut result => return ended.map_err(|_| stopping()),
        () = is_gone => {}
    }
    worker.router.coordinator.do_send(BlockingAttempt { connection, start: None });
    result.await.map_err(|_| stopping())
}
