//! Blocking commands such as `BLPOP`. The Session joins a queue at the leader of each key, and runs
//! the command when a leader wakes it.
//!
//! [`BlockedCall`] makes the decisions; this module provides timers, the socket and messaging.
//! Later commands of the client wait. The Session keeps reading the socket, so that it detects a
//! disconnect.

use super::executor::ReplyLimit;
use super::guard::surely_passes;
use super::input::Input;
use super::outcome::{into_replies, stopping};
use super::request::UNCHARGED_BYTES_MAX;
use super::retry::{execute_on_leader, send};
use super::{Session, place};
use crate::actors::messages::coordinator::{BlockingAttempt, Start};
use crate::actors::worker::{ClientEntry, LeaderTenure, WakeReason, WorkerState};
use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use quorate_base::ids::{PartitionId, Term};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::Replies;
use quorate_batch::retry::{BlockedBackoff, RetryBudget};
use quorate_cluster::presence::Period;
use quorate_commands::argv::Argv;
use quorate_commands::blocked::{BlockedCall, Pop, QueuedKey, is_failure, is_nil};
use quorate_commands::is_replaced;
use quorate_commands::pop_run::{PopRun, final_replies};
use quorate_commands::reply::Reply;
use quorate_commands::spec::{self, WRITE};
use quorate_scripting::attempts::write_result;
use quorate_transport::stream::HALF_CLOSE_GRACE;
use quorate_txn::protocol::{TxnRequest, TxnResult};
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep, sleep, sleep_until, timeout};

/// How long after its timeout a client still waits for its turn on a non-empty key. This is longer
/// than a leader needs to skip the clients of an unresponsive node.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

const UNBLOCKED: &[u8] = b"-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n";

/// A leader that has not answered for this long counts as unavailable: see [`BlockedCall::stall`].
/// That does not apply to a new leader, because a handover must not change the order of clients.
const STALL: Duration = Duration::from_millis(250);

/// How long a consumer sleeps before it checks in: see [`BlockedCall::check_in`]. A consumer that
/// is served sooner saves that write.
const CHECK_IN_DELAY: Duration = Duration::from_millis(100);

/// A leader's pending answer to a blocked client's request to join the wait queues of its keys.
type PendingJoin = Pin<Box<dyn Future<Output = io::Result<(PartitionId, Replies)>>>>;

/// An event that a blocked Session reacts to.
enum Event {
    /// The client has disconnected, or the Session must close.
    Gone,
    Woken(Vec<WakeReason>),
    Joined((PartitionId, Replies)),
    /// A leader is slow to respond.
    Stalled,
    /// A retry delay or a `CLIENT PAUSE` has ended.
    Resume,
    /// A consumer has slept for [`CHECK_IN_DELAY`].
    CheckIn,
    /// A pending stream entry may have become idle enough to claim.
    Recheck,
    /// The command's timeout has expired.
    TimedOut,
}

/// The timers and pending requests of a blocked client.
#[derive(Default)]
struct Wait {
    hangup: Hangup,
    late: Option<Pin<Box<Sleep>>>,
    joins: FuturesUnordered<PendingJoin>,
    /// The timer after which a leader that has not answered a join request counts as unavailable.
    /// It runs only for a command with several keys.
    stall: Option<Pin<Box<Sleep>>>,
    /// The retry delay. No request is sent to a leader until it has elapsed.
    pause: Option<Pin<Box<Sleep>>>,
    check_in: Option<Pin<Box<Sleep>>>,
    recheck: Option<Pin<Box<Sleep>>>,
    /// Whether a `CLIENT PAUSE` is delaying the command.
    is_paused: bool,
    /// Whether leaders may have changed, so that the client may have to rejoin their queues.
    leaders_changed: bool,
    /// The partitions whose new leaders have yet to answer the client's request to rejoin.
    handovers: Vec<PartitionId>,
    backoff: BlockedBackoff,
    /// The wait of an attempt for a leader. The attempts after the command's timeout share it.
    budget: RetryBudget,
    /// The leader of each partition at the time when the client joined its queues.
    leaders: Vec<(PartitionId, LeaderTenure)>,
}

/// Detects that a blocked client has gone.
#[derive(Default)]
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
    pub(super) async fn block(&mut self, mut call: BlockedCall, ms: u64) -> io::Result<()> {
        if !self.input.is_empty() && self.pop_without_waiting(&call).await? {
            self.entry.login.ongoing.take();
            return self.write_out().await;
        }
        let now = Instant::now();
        let hangup = Hangup { patient_until: Some(now + HALF_CLOSE_GRACE), timer: None };
        let until = now.checked_add(Duration::from_millis(ms)).filter(|_| ms > 0);
        let late = until.map(|until| Box::pin(sleep_until(until)));
        call.set_waiter(self.worker.blocked.new_waiter(&self.entry.waker, self.state.client.id));
        let reply = self.wait_for_turn(&mut call, Wait { hangup, late, ..Wait::default() }).await;
        self.entry.waker.unset();
        self.entry.login.ongoing.take();
        self.mark_blocked(false);
        let leaves = self.leave_queues(&mut call);
        if reply.is_err() {
            // Large requests stay charged to the client until the leaders have them.
            let _ = timeout(self.worker.node.limits().lock_wait, join_all(leaves)).await;
        }
        let reply = reply?;
        if call.owes_check_in() && is_nil(&reply) {
            // The client's next command should see its consumer, unless a leader is slow.
            let _ = timeout(STALL, self.check_in(&mut call)).await;
        }
        self.out.extend_from_slice(&reply);
        self.write_out().await
    }

    /// Tries a pop together with the pops that follow it in the input, as a [`PopRun`]. Returns
    /// whether the first has been answered. The answered ones are then no longer in the input.
    async fn pop_without_waiting(&mut self, first: &BlockedCall) -> io::Result<bool> {
        if self.mute || self.state.has_modes || !self.is_login_current() {
            return Ok(false);
        }
        let Session { input, state, worker, executor, out, .. } = self;
        let (mut run, place) = (PopRun::default(), place(&state.client, worker));
        let mut add = |argv: Argv<'_>| {
            spec::find(argv).is_some_and(|spec| {
                surely_passes(spec, argv, state, worker) && run.push(spec, argv, &place)
            })
        };
        if add(first.argv()) {
            input.peek(add);
        }
        let Some((partition, batch)) = run.into_request() else { return Ok(false) };
        let (router, period) = (&worker.router, executor.period());
        let outcome =
            router.execute_for(period, router.route(partition), batch, Replies::default());
        let (_, replies) = into_replies(outcome.await)?;
        let mut replies = final_replies(&replies);
        let Some(reply) = replies.next() else { return Ok(false) };
        out.extend_from_slice(reply);
        for reply in replies {
            let Some(spec) = input.next().ok().flatten().and_then(spec::find) else { break };
            worker.statistics.count_call(spec);
            worker.statistics.note_reply(Some(spec), reply);
            state.client.usage.commands += 1;
            out.extend_from_slice(reply);
        }
        input.consume();
        Ok(true)
    }

    /// Sends a consumer's check-in, unless the client may not write now. The future completes when
    /// the leaders have answered. A lost request leaves only the consumer's idle time too high.
    fn check_in(&self, call: &mut BlockedCall) -> impl Future + use<> {
        let may_write = self.worker.logins.are_users_confirmed()
            && !self.worker.pauses.applies_to(call.spec(), None);
        let requests = call.check_in().into_iter().filter(|_| may_write);
        join_all(
            requests
                .map(|(partition, batch)| send(&self.worker, partition, batch))
                .collect::<Vec<_>>(),
        )
    }

    /// Removes the client from the leaders' queues, and returns the pending replies to the large
    /// requests. If a request is lost, the leader drops the client after a roll call.
    fn leave_queues(&self, call: &mut BlockedCall) -> Vec<impl Future + use<>> {
        let sent = call
            .leave()
            .into_iter()
            .map(|(partition, batch)| (batch.bytes(), send(&self.worker, partition, batch)));
        sent.filter_map(|(bytes, reply)| (bytes > UNCHARGED_BYTES_MAX).then_some(reply)).collect()
    }

    /// Sets whether the client is reported as blocked. That happens only after it has joined all
    /// queues, so any client that sees it blocked and then blocks is behind it in every queue.
    fn mark_blocked(&mut self, blocked: bool) {
        if self.state.client.blocked != blocked {
            self.worker.blocked.count_waiting(blocked);
            self.state.client.blocked = blocked;
            self.update_info();
        }
    }

    /// Waits until the command has a reply.
    ///
    /// # Errors
    /// When the client has disconnected or the node is stopping.
    async fn wait_for_turn(
        &mut self,
        call: &mut BlockedCall,
        mut wait: Wait,
    ) -> io::Result<Vec<u8>> {
        loop {
            call.follow_partitions(&self.worker.setup.slot_map);
            if call.has_slept() {
                self.mark_blocked(true);
                wait.hangup.patient_until = None;
                if call.owes_check_in() {
                    wait.check_in.get_or_insert_with(|| Box::pin(sleep(CHECK_IN_DELAY)));
                }
            }
            if let Some(ms) = call.take_recheck_ms() {
                let due = Instant::now() + Duration::from_millis(ms.min(u32::MAX.into()));
                if wait.recheck.as_ref().is_none_or(|timer| due < timer.deadline()) {
                    wait.recheck = Some(Box::pin(sleep_until(due)));
                }
            }
            if wait.leaders_changed {
                wait.leaders_changed = !wait.joins.is_empty();
                call.on_queues_lost(|partition| !wait.is_same_leader(partition, &self.worker));
            }
            if call.is_timed_out() {
                return Ok(self.timeout_reply());
            }
            if call.is_due() && !wait.is_paused && wait.pause.is_none() {
                self.entry.waker.set_queued(wait.queued_keys(call));
                match self.take_turn(call, &mut wait).await? {
                    Some(reply) => return Ok(reply),
                    None => continue,
                }
            }
            for (partition, batch) in call.release() {
                send(&self.worker, partition, batch);
            }
            if wait.pause.is_none() && !wait.is_paused {
                wait.join_queues(call, &self.worker);
            }
            self.entry.waker.set_queued(wait.queued_keys(call));
            let event = poll_fn(|context| self.poll_event(&mut wait, context)).await?;
            self.executor.renew_period();
            match event {
                Event::Gone => return Err(io::Error::other("the client disconnected")),
                Event::TimedOut if call.skips_queues() => {
                    call.stop_retrying();
                    wait.late = None;
                }
                Event::TimedOut if call.is_expired() => {
                    call.skip_queues();
                    let left = self.worker.node.limits().failover_wait.saturating_sub(GRACE_PERIOD);
                    wait.late = Some(Box::pin(sleep(left)));
                }
                Event::TimedOut => {
                    call.expire();
                    wait.late = Some(Box::pin(sleep(GRACE_PERIOD)));
                }
                Event::Resume => {}
                Event::CheckIn => drop(self.check_in(call)),
                Event::Recheck => call.on_queues_lost(|_| true),
                Event::Stalled if wait.awaits_handover(&self.worker) => {
                    wait.stall = Some(Box::pin(sleep(STALL)));
                }
                Event::Stalled => {
                    wait.handovers.clear();
                    call.stall();
                }
                Event::Joined((partition, replies)) => {
                    wait.handovers.retain(|other| *other != partition);
                    let Err(error) = call.on_join_replies(partition, &replies) else { continue };
                    if !call.has_waited() {
                        return Ok(error);
                    }
                    call.stall();
                    wait.pause = Some(Box::pin(sleep(BlockedBackoff::DELAY)));
                }
                Event::Woken(wakeups) => {
                    for one in wakeups {
                        match one {
                            WakeReason::Turn(waiter) => call.wake(&waiter),
                            WakeReason::LeaderChanged
                                if !enabled(Rule::BlockedClientsFollowLeaders) => {}
                            WakeReason::LeaderChanged => wait.leaders_changed = true,
                            WakeReason::Unblocked { by_error: false } => {
                                return Ok(self.timeout_reply());
                            }
                            WakeReason::Unblocked { by_error: true } => return Ok(UNBLOCKED.into()),
                        }
                    }
                }
            }
        }
    }

    /// Returns the reply for a timeout.
    fn timeout_reply(&self) -> Vec<u8> {
        let mut reply = Vec::new();
        Reply::new(&mut reply, self.state.client.resp3).nil_array();
        reply
    }

    /// Makes one attempt of the blocking command, and returns the reply if the command has
    /// finished. During a `CLIENT PAUSE`, the client leaves its queues instead.
    async fn take_turn(
        &mut self,
        call: &mut BlockedCall,
        wait: &mut Wait,
    ) -> io::Result<Option<Vec<u8>>> {
        if !call.only_confirms() && self.worker.pauses.applies_to(call.spec(), None) {
            // Let other clients go first during the pause. This client keeps its position for when
            // it rejoins.
            wait.is_paused = true;
            self.leave_queues(call);
            return Ok(None);
        }
        if !call.is_expired() {
            wait.budget = RetryBudget::default();
        }
        let begun = Instant::now();
        let (mut reply, left) = self.run_once(call, wait).await?;
        if is_replaced(&reply) {
            // An attempt without a reply was never started, and is repeated without a delay.
            reply.clear();
        }
        self.note_last(begun);
        if call.on_attempt_reply(&reply, left) {
            return Ok(Some(if is_nil(&reply) { self.timeout_reply() } else { reply }));
        }
        if is_failure(&reply) {
            call.stall();
        }
        if let Some(delay) = wait.backoff.on_miss(is_failure(&reply), call.awaits_destination()) {
            wait.pause = Some(Box::pin(sleep(delay)));
        }
        Ok(None)
    }

    /// Runs the command once. Returns the reply, and the partition whose queues the client left in
    /// the same batch, if any.
    async fn run_once(
        &mut self,
        call: &mut BlockedCall,
        Wait { budget, hangup, .. }: &mut Wait,
    ) -> io::Result<(Vec<u8>, Option<PartitionId>)> {
        // The client's user may have been deleted while this node was stalled.
        if !self.worker.logins.are_users_confirmed() {
            self.worker.logins.await_users().await;
            if self.entry.signal.is_killed() {
                return Err(super::killed());
            }
        }
        let Session { executor, input, worker, entry, state, .. } = self;
        // One write can wake any number of `XREAD` clients. The other commands are never deferred.
        let reads = call.spec().flags & WRITE == 0;
        let mut out = Vec::new();
        let mut reply = Reply::new(&mut out, state.client.resp3);
        match call.pop(&place(&state.client, worker)) {
            Pop::One(partition, batch) => {
                let limit = if reads { ReplyLimit::Each } else { ReplyLimit::None };
                let count = batch.len();
                executor.is_partial = true;
                let replies = executor.execute(partition, batch, limit, budget).await?;
                executor.is_partial = false;
                let (out, has_left) = BlockedCall::parse_replies(&replies, count);
                return Ok((out, has_left.then_some(partition)));
            }
            Pop::Transaction(work, layout) => {
                let work = TxnRequest {
                    allowance: if reads { executor.allowance.reply } else { 0 },
                    ..work
                };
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

    fn poll_event(
        &mut self,
        wait: &mut Wait,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<Event>> {
        if wait.hangup.is_gone(&mut self.input, &self.entry, &self.worker, context)? {
            return Poll::Ready(Ok(Event::Gone));
        }
        if let Poll::Ready(wakeups) = self.entry.waker.poll(context) {
            return Poll::Ready(Ok(Event::Woken(wakeups)));
        }
        if let Poll::Ready(Some(answer)) = wait.joins.poll_next_unpin(context) {
            wait.stall.take_if(|_| wait.joins.is_empty());
            return Poll::Ready(answer.map(Event::Joined));
        }
        if wait.stall.take_if(|stall| stall.as_mut().poll(context).is_ready()).is_some() {
            return Poll::Ready(Ok(Event::Stalled));
        }
        if let Some(pause) = &mut wait.pause
            && pause.as_mut().poll(context).is_ready()
        {
            wait.pause = None;
            return Poll::Ready(Ok(Event::Resume));
        }
        if wait.is_paused && !self.worker.pauses.poll(context) {
            wait.is_paused = false;
            return Poll::Ready(Ok(Event::Resume));
        }
        if wait.check_in.take_if(|timer| timer.as_mut().poll(context).is_ready()).is_some() {
            return Poll::Ready(Ok(Event::CheckIn));
        }
        if wait.recheck.take_if(|timer| timer.as_mut().poll(context).is_ready()).is_some() {
            return Poll::Ready(Ok(Event::Recheck));
        }
        match &mut wait.late {
            Some(late) => late.as_mut().poll(context).map(|()| Ok(Event::TimedOut)),
            None => Poll::Pending,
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

impl Wait {
    /// Joins the queues of the leaders that do not have the client yet.
    fn join_queues(&mut self, call: &mut BlockedCall, worker: &Rc<WorkerState>) {
        for (partition, batch) in call.join_requests() {
            let tenure = worker.blocked.leader_tenure(partition);
            if !self.is_same_leader(partition, worker) {
                // The new entry in `leaders` would hide that the partition's other keys must rejoin.
                call.on_queues_lost(|other| other == partition);
                // A node that has only reconnected may have restarted, and lead nothing.
                let is_relinked = (self.leaders.iter())
                    .any(|(id, known)| *id == partition && known.has_same_leader(tenure));
                if call.has_slept() && !is_relinked && enabled(Rule::HandoversAreNoStalls) {
                    self.handovers.push(partition);
                }
            }
            self.leaders.retain(|(known, _)| *known != partition);
            self.leaders.push((partition, tenure));
            let joined = execute_on_leader(worker, partition, batch, RetryBudget::default());
            self.joins.push(Box::pin(async move { Ok((partition, joined.await?.1)) }));
            if call.has_several_keys() {
                self.stall.get_or_insert_with(|| Box::pin(sleep(STALL)));
            }
        }
    }

    /// Returns whether the client waits for new leaders, none of which has failed.
    fn awaits_handover(&self, worker: &WorkerState) -> bool {
        !self.handovers.is_empty()
            && !self.handovers.iter().any(|id| worker.blocked.has_leader_failed(*id))
    }

    /// Returns the keys for which later clients must wait for this one, each with the term of the
    /// leader that the client has joined. A paused client has none.
    fn queued_keys(&self, call: &BlockedCall) -> impl Iterator<Item = (QueuedKey, Term)> {
        call.queued_keys().filter(|_| !self.is_paused).map(|key| {
            let joined = self.leaders.iter().find(|(id, _)| Some(*id) == key.joined);
            let is_due = key.is_due || !self.handovers.is_empty();
            (QueuedKey { is_due, ..key }, joined.map_or(Term(0), |(_, tenure)| tenure.term))
        })
    }

    /// Returns whether the partition's leader is still the one whose queues the client joined.
    fn is_same_leader(&self, partition: PartitionId, worker: &WorkerState) -> bool {
        self.leaders.iter().any(|(id, tenure)| {
            *id == partition && *tenure == worker.blocked.leader_tenure(partition)
        })
    }
}
