//! The course of a blocked client's wait: its timers, and the leaders whose queues it has joined.
//!
//! [`BlockedCall`] decides which queues to join and which attempt to make. [`BlockedWait`] decides
//! when. Its caller repeats [`BlockedWait::next`], performs the step, and reports what happens. Times
//! are durations since the call began.
//!
//! A client's timeout does not end the wait at once, because nil would claim that its keys are
//! empty. For `BLPOP q 1` while `q` has data and its leader is slow:
//!
//! | Time | The client |
//! | --- | --- |
//! | Until 1 s | Waits for its turn. |
//! | Until 3 s | Keeps its place, but returns nil if it finds `q` empty. |
//! | Until 6 s, with a `failover_wait` of 5 s | Pops without waiting for its turn, and retries after errors. |
//! | Then | Makes one last attempt, whose error is its reply. |

use super::{BlockedCall, QueuedKey, is_failure};
use crate::command::Spec;
use crate::error::is_replaced;
use quorate_base::ids::{NodeId, PartitionId, Term};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::retry::BlockedBackoff;
use quorate_batch::{Batch, Replies};
use quorate_cluster::slots::SlotMap;
use std::time::Duration;

/// How long after its timeout a client still waits for its turn on a non-empty key. This is longer
/// than a leader needs to skip the clients of an unresponsive node.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

/// A leader that has not answered for this long counts as unavailable: see [`BlockedCall::stall`].
/// A new leader does so only once it has failed, because a handover must not change the order of clients.
pub const STALL: Duration = Duration::from_millis(250);

/// How long a consumer sleeps before it checks in: see [`BlockedCall::check_in`]. A consumer that
/// is served sooner saves that write.
const CHECK_IN_DELAY: Duration = Duration::from_millis(100);

/// Returns a timeout of `ms` that begins at the time `now_ms`, extended by at most a sixteenth and at most 64 ms.
///
/// The extended timeouts of many idle workers end together, so they wake their thread once. Redis has the same effect,
/// because an idle server checks its timeouts only ten times a second.
pub fn align_timeout(ms: u64, now_ms: u64) -> u64 {
    let step = 1 << (ms / 16).clamp(1, 64).ilog2();
    ms + (step - now_ms.wrapping_add(ms) % step) % step
}

/// A partition's leader, its term, and the link to it. If any of these changes, the leader no
/// longer has this node's clients in its queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderTenure {
    /// The leader's node.
    pub leader: NodeId,
    /// The leader's term.
    pub term: Term,
    /// A number that changes whenever the link to that node does.
    pub link: u64,
}

/// The state of the client's node that a wait depends on.
pub trait NodeView {
    /// Returns the current partitions.
    fn slot_map(&self) -> &SlotMap;
    /// Returns a partition's current leader.
    fn tenure(&self, partition: PartitionId) -> LeaderTenure;
    /// Returns whether the failure detector has given up a partition's leader.
    fn has_leader_failed(&self, partition: PartitionId) -> bool;
    /// Returns whether a `CLIENT PAUSE` applies to a command.
    fn is_paused(&self, spec: &'static Spec) -> bool;
}

/// The next step of a wait.
#[derive(Debug)]
pub enum WaitStep {
    /// Reply with nil.
    TimedOut,
    /// Run [`BlockedCall::pop`], and pass its reply to [`BlockedWait::on_attempt_reply`].
    Attempt,
    /// Send these requests to leave the queues, because a `CLIENT PAUSE` has begun. Other clients go
    /// first meanwhile, and this one keeps its place for when it rejoins.
    Pause(Vec<(PartitionId, Batch)>),
    /// Send these requests, and then sleep until an event or [`BlockedWait::next_timer`].
    Sleep {
        /// Requests whose replies do not matter.
        leaves: Vec<(PartitionId, Batch)>,
        /// Requests whose replies go to [`BlockedWait::on_join_replies`].
        joins: Vec<(PartitionId, Batch)>,
    },
}

/// A timer of a wait. If several are due, they fire in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Timer {
    /// A leader is slow to answer a request to join. Only a command with several keys needs it.
    Stall,
    /// A retry delay ends. The client neither joins a queue nor pops meanwhile.
    Retry,
    /// A consumer has slept for [`CHECK_IN_DELAY`].
    CheckIn,
    /// A pending stream entry may have become idle enough to claim.
    Recheck,
    /// The command's timeout, or the next stage after it, has passed.
    Deadline,
}

const TIMERS: [Timer; 5] =
    [Timer::Stall, Timer::Retry, Timer::CheckIn, Timer::Recheck, Timer::Deadline];

/// A blocked command with its timers.
#[derive(Debug)]
pub struct BlockedWait {
    /// The command.
    pub call: BlockedCall,
    /// The time at which each [`Timer`] is due.
    timers: [Option<Duration>; TIMERS.len()],
    /// The number of unanswered requests to join queues.
    joins: usize,
    /// Whether a `CLIENT PAUSE` is delaying the command.
    is_paused: bool,
    /// Whether leaders may have changed, so that the client may have to rejoin their queues.
    leaders_changed: bool,
    /// The leader of each partition at the time when the client joined its queues.
    leaders: Vec<(PartitionId, LeaderTenure)>,
    /// The partitions whose new leaders have yet to answer the client's request to rejoin.
    handovers: Vec<PartitionId>,
    backoff: BlockedBackoff,
}

impl BlockedWait {
    /// Starts the wait of a call with a timeout of `ms` milliseconds, or with none if that is 0.
    pub fn new(call: BlockedCall, ms: u64) -> BlockedWait {
        let (timers, joins, is_paused, leaders_changed, leaders, handovers, backoff) =
            Default::default();
        let mut wait = BlockedWait {
            call,
            timers,
            joins,
            is_paused,
            leaders_changed,
            leaders,
            handovers,
            backoff,
        };
        *wait.timer(Timer::Deadline) = (ms > 0).then(|| Duration::from_millis(ms));
        wait
    }

    /// Returns the step to take at the time `now`.
    pub fn next(&mut self, now: Duration, node: &impl NodeView) -> WaitStep {
        self.call.follow_partitions(node.slot_map());
        if self.call.has_slept() && self.call.owes_check_in() {
            self.timer(Timer::CheckIn).get_or_insert(now + CHECK_IN_DELAY);
        }
        if let Some(ms) = self.call.take_recheck_ms() {
            let (due, timer) =
                (now + Duration::from_millis(ms.min(u32::MAX.into())), self.timer(Timer::Recheck));
            *timer = Some(timer.map_or(due, |earlier| earlier.min(due)));
        }
        if self.leaders_changed {
            // Keys with a request in flight are skipped, so the check is repeated after its reply.
            self.leaders_changed = self.joins > 0;
            self.call.on_queues_lost(|id| !self.leaders.contains(&(id, node.tenure(id))));
        }
        if self.call.is_timed_out() {
            return WaitStep::TimedOut;
        }
        if self.may_send() && self.call.is_due() {
            self.is_paused = !self.call.only_confirms() && node.is_paused(self.call.spec());
            return if self.is_paused {
                WaitStep::Pause(self.call.leave())
            } else {
                WaitStep::Attempt
            };
        }
        let leaves = self.call.release();
        let joins = if self.may_send() { self.join_queues(now, node) } else { Vec::new() };
        WaitStep::Sleep { leaves, joins }
    }

    /// Returns the keys for which later clients must wait for this one, each with the term of the
    /// leader that the client has joined. A paused client has none.
    pub fn queued_keys(&self) -> impl Iterator<Item = (QueuedKey, Term)> {
        self.call.queued_keys().filter(|_| !self.is_paused).map(|key| {
            let joined = self.leaders.iter().find(|(id, _)| Some(*id) == key.joined);
            let is_due = key.is_due || !self.handovers.is_empty();
            (QueuedKey { is_due, ..key }, joined.map_or(Term(0), |(_, tenure)| tenure.term))
        })
    }

    /// Returns the time at which [`BlockedWait::on_timer`] must be called.
    pub fn next_timer(&self) -> Option<Duration> {
        self.timers.iter().flatten().min().copied()
    }

    /// Returns whether the wait needs [`BlockedWait::on_pause_ended`].
    pub fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// Handles the end of a `CLIENT PAUSE`.
    pub fn on_pause_ended(&mut self) {
        self.is_paused = false;
    }

    /// Handles the news that a leader may have changed, or may have dropped the client.
    pub fn on_leader_changed(&mut self) {
        self.leaders_changed |= enabled(Rule::BlockedClientsFollowLeaders);
    }

    /// Fires one timer that is due. Returns whether the consumer must now
    /// [check in](BlockedCall::check_in). `failover_wait` limits the retries after the timeout.
    pub fn on_timer(
        &mut self,
        now: Duration,
        failover_wait: Duration,
        node: &impl NodeView,
    ) -> bool {
        let is_due = |timer: &Timer| self.timers[*timer as usize].is_some_and(|due| due <= now);
        let Some(timer) = TIMERS.into_iter().find(is_due) else { return false };
        let again = match timer {
            Timer::Stall if self.awaits_handover(node) => Some(STALL),
            Timer::Stall => {
                self.handovers.clear();
                self.call.stall();
                None
            }
            Timer::Retry | Timer::CheckIn => None,
            Timer::Recheck => {
                self.call.on_queues_lost(|_| true);
                None
            }
            Timer::Deadline if self.call.skips_queues() => {
                self.call.stop_retrying();
                None
            }
            Timer::Deadline if self.call.is_expired() => {
                self.call.skip_queues();
                Some(failover_wait.saturating_sub(GRACE_PERIOD))
            }
            Timer::Deadline => {
                self.call.expire();
                Some(GRACE_PERIOD)
            }
        };
        *self.timer(timer) = again.map(|delay| now.saturating_add(delay));
        timer == Timer::CheckIn
    }

    /// Handles a partition's replies to the requests to join its queues.
    ///
    /// # Errors
    /// Returns the client's reply if the command has failed before it got a place in any queue.
    pub fn on_join_replies(
        &mut self,
        partition: PartitionId,
        replies: &Replies,
        now: Duration,
    ) -> Result<(), Vec<u8>> {
        self.joins -= 1;
        if self.joins == 0 {
            *self.timer(Timer::Stall) = None;
        }
        self.handovers.retain(|other| *other != partition);
        match self.call.on_join_replies(partition, replies) {
            Err(_) if self.call.has_waited() => {
                self.call.stall();
                *self.timer(Timer::Retry) = Some(now + BlockedBackoff::DELAY);
                Ok(())
            }
            result => result,
        }
    }

    /// Handles the reply to an attempt, as [`BlockedCall::on_attempt_reply`] does. Returns whether it
    /// ends the wait.
    pub fn on_attempt_reply(
        &mut self,
        reply: &[u8],
        left: Option<PartitionId>,
        now: Duration,
    ) -> bool {
        // An attempt that a split or merge has rejected was never started, and needs no delay.
        let reply = if is_replaced(reply) { b"" } else { reply };
        if self.call.on_attempt_reply(reply, left) {
            return true;
        }
        if is_failure(reply) {
            self.call.stall();
        }
        let delay = self.backoff.on_miss(is_failure(reply), self.call.awaits_destination());
        *self.timer(Timer::Retry) = delay.map(|delay| now + delay);
        false
    }

    fn timer(&mut self, timer: Timer) -> &mut Option<Duration> {
        &mut self.timers[timer as usize]
    }

    fn may_send(&self) -> bool {
        !self.is_paused && self.timers[Timer::Retry as usize].is_none()
    }

    /// Returns the requests to the leaders that do not have the client in their queues yet.
    fn join_queues(&mut self, now: Duration, node: &impl NodeView) -> Vec<(PartitionId, Batch)> {
        let requests = self.call.join_requests();
        for &(partition, _) in &requests {
            let tenure = node.tenure(partition);
            let earlier = self.leaders.extract_if(.., |(id, _)| *id == partition).next();
            if earlier != Some((partition, tenure)) {
                // The new entry in `leaders` would hide that the partition's other keys must rejoin.
                self.call.on_queues_lost(|other| other == partition);
                // A node that has only reconnected may have restarted, and lead nothing.
                let is_relinked = earlier.is_some_and(|(_, known)| {
                    LeaderTenure { link: tenure.link, ..known } == tenure
                });
                if self.call.has_slept() && !is_relinked && enabled(Rule::HandoversAreNoStalls) {
                    self.handovers.push(partition);
                }
            }
            self.leaders.push((partition, tenure));
            self.joins += 1;
            if self.call.has_several_keys() {
                self.timer(Timer::Stall).get_or_insert(now + STALL);
            }
        }
        requests
    }

    /// Returns whether the client waits for new leaders, none of which has failed.
    fn awaits_handover(&self, node: &impl NodeView) -> bool {
        !self.handovers.is_empty() && !self.handovers.iter().any(|id| node.has_leader_failed(*id))
    }
}

#[cfg(test)]
mod tests;
