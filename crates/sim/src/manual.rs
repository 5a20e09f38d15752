//! Hand-written schedules. Each exposes the absence of one rule, in a way that random schedules
//! rarely do.
//!
//! They run round by round, like [`steps`](super::steps). A schedule can *hold* the messages from
//! one actor to another, which delays them until it releases them.

pub(super) mod interactive;
pub(super) mod voting;

use super::clients::Outcome;
use super::network::{Actor, Message};
use super::steps::{BYSTANDER, COORDINATOR, QUIESCE_MS, Run};
use super::world::{DATA, PARTITIONS, WorldKind, node_id};
use quorate_base::ids::{Millis, PartitionId};
use quorate_batch::OpCode;
use quorate_partition::{Partition, RESOLVE_AFTER_MS};
use quorate_testkit::clock::MS;
use quorate_testkit::lists::{
    APPEND, APPEND_AS_ONE, APPEND_EXCLUSIVE, APPEND_IF_EVEN, EXPIRE, READ, READ_AND_APPEND, TTL_MS,
};
use quorate_txn::protocol::{ToCoordinator, ToPartition, TxnStatus};
use std::collections::VecDeque;

/// One key in each of the three partitions.
const ALL: [usize; 3] = [0, 1, 2];

/// Enough time for any step that does not wait for a timeout, in ms.
const SOON_MS: u64 = 1_000;

/// Enough time for a leader with a hung disk to step down and be replaced, in ms.
const HANG_MS: u64 = 3_000;

/// A delay too short for any participant to query an outcome, in ms.
const MOMENT_MS: u64 = 200;

/// The two keys that most schedules use. Key `n` is in partition `n`.
const BOTH: [usize; 2] = [0, 1];

impl Run {
    /// Runs steps until the condition is true. Fails after `limit_ms`.
    fn until(&mut self, limit_ms: u64, holds: impl Fn(&Run) -> bool) -> Result<(), String> {
        let until = self.world.now + limit_ms;
        while !holds(self) {
            if self.world.now > until {
                return Err(format!(
                    "timed out waiting for a condition: {}",
                    self.world.describe_pending()
                ));
            }
            self.step();
        }
        Ok(())
    }

    fn pass_time(&mut self, ms: u64) {
        let until = self.world.now + ms;
        while self.world.now < until {
            self.step();
        }
    }

    fn hold(&mut self, from: Actor, to: Actor) {
        self.world.slow.insert((from, to), u64::MAX);
    }

    /// Delays all leader announcements to a node until they are released, so that its view of the
    /// leaders goes stale.
    fn hold_announcements(&mut self, to: usize) {
        (0..DATA).for_each(|from| self.hold(Actor::Bucket(from, 0), Actor::Router(to)));
    }

    fn release_held(&mut self) {
        self.world.slow.clear();
    }

    /// Sends a client request to a node, and returns the request's index.
    fn submit(&mut self, keys: &[usize], code: OpCode, node: usize) -> usize {
        self.world.submit(keys, code, node, &[]);
        self.world.requests.len() - 1
    }

    fn is_done(&self, request: usize) -> bool {
        self.world.requests[request].outcome == Outcome::Done
    }

    /// Returns whether the replica on `node` has locks or other pending transaction state.
    fn is_locked(&self, node: usize, id: PartitionId) -> bool {
        self.world.partition(node, id).is_some_and(|one| !one.is_idle())
    }

    fn leads(&self, node: usize, id: PartitionId) -> bool {
        self.world.partition(node, id).is_some_and(Partition::is_led_here)
    }

    /// Transfers the leadership of a partition to `node`.
    fn elect(&mut self, node: usize, id: PartitionId) -> Result<(), String> {
        for other in 0..DATA {
            self.world.with_bucket(other, |bucket, _, _| {
                bucket.prefer(id, node_id(node));
            });
        }
        self.until(SOON_MS, |run| run.leads(node, id))
    }

    /// Releases all held messages, runs until the cluster is quiescent, and checks the result.
    fn finish_and_check(&mut self) -> Result<(), String> {
        self.release_held();
        self.quiesce(QUIESCE_MS)?;
        self.world.check()
    }
}

impl Run {
    /// Reads a key through `node` and returns the length of its list.
    fn length(&mut self, key: usize, node: usize) -> Result<usize, String> {
        self.submit_and_wait(&[key], READ, node, key)
    }

    /// Sends a request, waits for it to succeed, and returns the length of the list that it
    /// observed in `key`.
    fn submit_and_wait(
        &mut self,
        keys: &[usize],
        code: OpCode,
        node: usize,
        key: usize,
    ) -> Result<usize, String> {
        let request = self.submit(keys, code, node);
        self.until(SOON_MS, |run| run.is_done(request))?;
        Ok(self.world.requests[request].seen[&key].len())
    }

    /// Checks that a key whose TTL was set at time `since` expires on time. The tolerance covers
    /// the 10% by which timestamps may run fast or slow, and the duration of a leader change.
    fn check_expiry(&mut self, key: usize, since: u64, node: usize) -> Result<(), String> {
        let check_liveness =
            |length: usize, expected: bool, now: u64| match (length > 0) == expected {
                true => Ok(()),
                false => Err(format!("{} ms after EXPIRE its list is {length} long", now - since)),
            };
        let length = self.length(key, node)?;
        let early = self.world.now < since + TTL_MS * 8 / 10;
        if early {
            check_liveness(length, true, self.world.now)?;
        }
        while self.world.now < since + TTL_MS * 13 / 10 + MOMENT_MS {
            self.step();
        }
        let length = self.length(key, node)?;
        check_liveness(length, false, self.world.now)
    }
}

/// The leader's wall clock is 30 s ahead of its successors. A key that it gives a TTL of 500 ms
/// must still expire after 500 ms.
pub(super) fn ttl_is_set_by_leader_with_fast_clock() -> Result<(), String> {
    let mut run = Run::with_clocks([0, 30_000, 0, 0, 0])?;
    run.submit_and_wait(&[1], EXPIRE, 1, 1)?;
    let since = run.world.now;
    run.elect(2, PartitionId(1))?;
    run.check_expiry(1, since, 2)
}

/// The leader's wall clock jumps forward by a year, and then back by two. TTLs must be unaffected.
pub(super) fn a_clock_jumps_by_a_year() -> Result<(), String> {
    const YEAR_MS: i64 = 31_536_000_000;
    let mut run = Run::with_clocks([0; 5])?;
    for ahead in [YEAR_MS, -YEAR_MS] {
        run.submit_and_wait(&[1], APPEND, 1, 1)?;
        run.submit_and_wait(&[1], EXPIRE, 1, 1)?;
        let since = run.world.now;
        run.world.clocks[1].ahead_ms = ahead;
        run.check_expiry(1, since, 1)?;
    }
    Ok(())
}

/// Two of three replicas restart with wall clocks that are a year ahead, and may become leaders.
/// Timestamps must keep following the third replica, which kept running.
pub(super) fn two_of_three_restart_with_wrong_clocks() -> Result<(), String> {
    const YEAR_MS: i64 = 31_536_000_000;
    for right in 0..DATA {
        let mut run = Run::with_clocks([0; 5])?;
        for node in (0..DATA).filter(|node| *node != right) {
            run.world.clocks[node].ahead_ms += YEAR_MS;
            run.world.crash(node, false, None);
        }
        for id in (0..DATA as u16).map(PartitionId) {
            let leader = |run: &Run| (0..DATA).find(|node| run.leads(*node, id));
            run.until(QUIESCE_MS, |run| leader(run).is_some())?;
            let key = id.index();
            run.submit_and_wait(&[key], APPEND, BYSTANDER, key)?;
            let partition = leader(&run).and_then(|node| run.world.partition(node, id));
            let timestamp = partition.map_or(Millis(0), |one| one.replica().last_timestamp());
            let ahead = timestamp.0.saturating_sub(run.world.now(right).wall.0);
            if ahead > SOON_MS {
                return Err(format!("timestamps of partition {} are {ahead} ms ahead", id.0));
            }
        }
        run.finish_and_check()?;
    }
    Ok(())
}

/// The Coordinator's wall clock is 30 s ahead. It rewrites a key with a TTL of 500 ms, which must
/// not change the expiry.
pub(super) fn a_coordinator_is_ahead_of_the_leaders() -> Result<(), String> {
    let mut run = Run::with_clocks([0, 700, -700, 30_000, 30_000])?;
    run.submit_and_wait(&[1], EXPIRE, 1, 1)?;
    let since = run.world.now;
    let length = run.submit_and_wait(&BOTH, APPEND_IF_EVEN, COORDINATOR, 1)?;
    if length != 3 {
        return Err(format!("a list of two was {length} long once one was appended"));
    }
    run.check_expiry(1, since, COORDINATOR)
}

/// A participant prepares under a leader whose clock is 30 s ahead, and the Coordinator crashes.
/// The next leader must query the outcome after the usual delay.
pub(super) fn intent_is_prepared_by_leader_with_fast_clock() -> Result<(), String> {
    let id = PartitionId(1);
    let mut run = Run::with_clocks([0, 30_000, 0, 0, 0])?;
    run.hold(Actor::Bucket(0, 0), Actor::Coordinator(COORDINATOR));
    // Commit by a decision, because a primary that polls would announce the outcome without a
    // query.
    run.submit(&BOTH, APPEND_AS_ONE, COORDINATOR);
    run.until(SOON_MS, |run| run.is_locked(1, id))?;
    run.pass_time(MOMENT_MS);
    run.elect(2, id)?;
    run.world.crash(COORDINATOR, false, None);
    run.until(RESOLVE_AFTER_MS, |run| !run.is_locked(2, id))?;
    run.finish_and_check()
}

/// Two transactions deadlock. Wound-wait must resolve that before any timeout.
pub(super) fn older_transaction_wins_deadlock() -> Result<(), String> {
    let mut run = Run::new()?;
    run.hold(Actor::Coordinator(COORDINATOR), Actor::Bucket(1, 0));
    run.hold(Actor::Coordinator(BYSTANDER), Actor::Bucket(0, 0));
    let one = run.submit(&BOTH, APPEND, COORDINATOR);
    let other = run.submit(&BOTH, APPEND, BYSTANDER);
    run.until(SOON_MS, |run| run.is_locked(0, PartitionId(0)) && run.is_locked(1, PartitionId(1)))?;
    run.release_held();
    run.until(SOON_MS, |run| run.is_done(one) && run.is_done(other))?;
    run.finish_and_check()
}

/// A leader loses and regains its leadership, which drops a transaction's locks. The Coordinator
/// learns of neither change, and prepares under the lost locks.
pub(super) fn prepare_relies_on_locks_of_earlier_term() -> Result<(), String> {
    let id = PartitionId(1);
    let mut run = Run::new()?;
    let gathered = run.submit(&BOTH, APPEND_IF_EVEN, COORDINATOR);
    run.until(SOON_MS, |run| run.is_locked(0, PartitionId(0)) && run.is_locked(1, id))?;
    run.hold(Actor::Coordinator(COORDINATOR), Actor::Bucket(0, 0));
    run.hold(Actor::Coordinator(COORDINATOR), Actor::Bucket(1, 0));
    run.hold_announcements(COORDINATOR);
    run.pass_time(MOMENT_MS);
    run.elect(2, id)?;
    run.elect(1, id)?;
    let single = run.submit(&[1], APPEND, 1);
    run.until(SOON_MS, |run| run.is_done(single))?;
    run.world.slow.retain(|(from, _), _| *from != Actor::Coordinator(COORDINATOR));
    run.until(SOON_MS, |run| run.is_done(gathered)).ok();
    run.finish_and_check()
}

/// A transaction reads key 0 and writes key 1, but its prepare for key 1 is delayed. Another client
/// then writes key 0, and a third reads key 1. If the read lock were released early, the third
/// client would be ordered both before and after the transaction.
pub(super) fn a_key_read_changes_before_the_rest_is_written() -> Result<(), String> {
    let mut run = Run::indirect()?;
    run.hold(Actor::Coordinator(COORDINATOR), Actor::Bucket(1, 0));
    run.submit(&BOTH, READ_AND_APPEND, COORDINATOR);
    run.pass_time(MOMENT_MS);
    run.submit(&BOTH[..1], APPEND, 0);
    run.pass_time(MOMENT_MS);
    let reading = run.submit(&BOTH[1..], READ, 1);
    run.until(SOON_MS, |run| run.is_done(reading))?;
    run.finish_and_check()
}

/// A read holds locks in one partition, and its request to the second is delayed. The first
/// partition elects a new leader, which does not know the locks.
pub(super) fn read_spans_leader_change() -> Result<(), String> {
    let mut run = Run::new()?;
    run.hold(Actor::Coordinator(COORDINATOR), Actor::Bucket(1, 0));
    run.hold_announcements(COORDINATOR);
    run.submit(&BOTH, READ, COORDINATOR);
    run.pass_time(MOMENT_MS);
    run.elect(2, PartitionId(0))?;
    let writing = run.submit(&BOTH, APPEND, BYSTANDER);
    run.until(SOON_MS, |run| run.is_done(writing))?;
    run.world.slow.retain(|(from, _), _| *from != Actor::Coordinator(COORDINATOR));
    run.pass_time(MOMENT_MS);
    run.finish_and_check()
}

/// A lock request is delayed until its attempt has ended under another leader. It then reaches the
/// original node, which is the leader again.
pub(super) fn lock_request_arrives_after_attempt_ended() -> Result<(), String> {
    let id = PartitionId(0);
    let mut run = Run::new()?;
    run.hold(Actor::Coordinator(COORDINATOR), Actor::Bucket(0, 0));
    let reading = run.submit(&BOTH, READ, COORDINATOR);
    run.pass_time(MOMENT_MS);
    run.elect(1, id)?;
    run.until(SOON_MS, |run| run.is_done(reading))?;
    run.elect(0, id)?;
    run.finish_and_check()
}

/// A participant misses the commit, and queries the primary later. By then, the Coordinator's next
/// transaction has advanced the low watermark at the primary.
pub(super) fn participant_queries_outcome_after_next_transaction() -> Result<(), String> {
    let id = PartitionId(2);
    let mut run = Run::indirect()?;
    let writing = run.submit(&[0, 1, 2], APPEND, COORDINATOR);
    run.until(SOON_MS, |run| run.is_locked(2, id))?;
    run.hold(Actor::Coordinator(COORDINATOR), Actor::Bucket(2, 0));
    // Also hold the primary's messages, because it resends the decision until it forgets it.
    run.hold(Actor::Bucket(0, 0), Actor::Bucket(2, 0));
    run.until(SOON_MS, |run| run.is_done(writing))?;
    let next = run.submit(&BOTH, APPEND, COORDINATOR);
    run.until(SOON_MS, |run| run.is_done(next))?;
    run.world.slow.remove(&(Actor::Bucket(0, 0), Actor::Bucket(2, 0)));
    run.until(QUIESCE_MS, |run| !run.is_locked(2, id))?;
    run.finish_and_check()
}

/// A participant times out and queries the primary. The primary receives its own prepare only
/// afterwards.
pub(super) fn prepare_arrives_after_abort() -> Result<(), String> {
    let mut run = Run::indirect()?;
    run.hold(Actor::Coordinator(COORDINATOR), Actor::Bucket(0, 0));
    run.submit(&BOTH, APPEND, COORDINATOR);
    run.until(SOON_MS, |run| run.is_locked(1, PartitionId(1)))?;
    run.until(QUIESCE_MS, |run| !run.is_locked(1, PartitionId(1)))?;
    run.finish_and_check()
}

impl Run {
    /// Pauses the leader of partition 0 until a successor has committed a write. The paused leader
    /// then receives a read before any other message.
    fn read_at_paused_leader(mut self, freezes_clock: bool) -> Result<(), String> {
        let since = self.world.now;
        self.pause(0);
        self.until(QUIESCE_MS, |run| (1..DATA).any(|node| run.leads(node, PartitionId(0))))?;
        self.pass_time(MOMENT_MS);
        let writing = self.submit(&[0], APPEND, BYSTANDER);
        self.until(SOON_MS, |run| run.is_done(writing))?;
        if freezes_clock {
            self.world.clocks[0].freeze(since * MS, self.world.now * MS);
        }
        let reading = self.submit(&[0], READ, 0);
        let route = (Actor::Client(reading), Actor::Bucket(0, 0));
        let execute = self.world.queues.get_mut(&route).and_then(VecDeque::pop_front);
        execute.into_iter().for_each(|execute| self.world.deliver(Actor::Bucket(0, 0), execute));
        self.resume();
        self.finish_and_check()
    }
}

/// A read reaches a paused leader that does not yet know that it has been replaced.
pub(super) fn deposed_leader_receives_read() -> Result<(), String> {
    Run::new()?.read_at_paused_leader(false)
}

/// A leader's virtual machine is paused, which freezes its monotonic clock. After the pause, a read
/// arrives before the node learns of the new leader. Only the wall clock shows that its lease has
/// expired.
pub(super) fn leader_receives_read_after_vm_pause() -> Result<(), String> {
    let mut run = Run::new()?;
    // This read makes the leader acquire a lease.
    let before = run.submit(&[0], READ, 0);
    run.until(SOON_MS, |run| run.is_done(before))?;
    run.read_at_paused_leader(true)
}

/// A leader's disk hangs while the other disks work. Another node must take over.
pub(super) fn leader_disk_hangs() -> Result<(), String> {
    let mut run = Run::new()?;
    run.hung = Some(0);
    run.submit(&[0], APPEND, 0);
    run.until(HANG_MS, |run| (1..DATA).any(|node| run.leads(node, PartitionId(0))))?;
    run.pass_time(MOMENT_MS);
    let writing = run.submit(&[0], APPEND, BYSTANDER);
    run.until(SOON_MS, |run| run.is_done(writing))?;
    run.hung = None;
    run.finish_and_check()
}

/// The node with the Coordinator and the primary loses its link to the other participant just after
/// the commit. A third node must relay the outcome.
pub(super) fn commit_is_relayed_by_third_node() -> Result<(), String> {
    let mut run = Run::indirect()?;
    let writing = run.submit(&BOTH, APPEND, 0);
    run.until(SOON_MS, |run| run.is_locked(1, PartitionId(1)))?;
    run.hold(Actor::Coordinator(0), Actor::Bucket(1, 0));
    run.hold(Actor::Bucket(0, 0), Actor::Bucket(1, 0));
    run.until(SOON_MS, |run| run.is_done(writing))?;
    run.world.cut(0, 1);
    run.world.notice(0, 1);
    run.world.notice(1, 0);
    let reading = run.submit(&[1], READ, BYSTANDER);
    run.until(SOON_MS, |run| run.is_done(reading))?;
    run.world.heal(0, 1);
    run.finish_and_check()
}

/// Two pipelined operations wait for the same key. The first is granted during a leadership
/// transfer. The transfer fails, and the second is granted under the same leader. They must still
/// run in order.
pub(super) fn pipeline_waits_through_failed_leader_transfer() -> Result<(), String> {
    let (id, leader) = (PartitionId(1), Actor::Bucket(1, 0));
    let grants = (Actor::Locks(1), leader);
    let mut run = Run::indirect()?;
    run.submit(&BOTH, APPEND, COORDINATOR);
    run.until(SOON_MS, |run| run.is_locked(1, id))?;
    run.hold(Actor::Coordinator(COORDINATOR), leader);
    run.world.submit_pipeline(1, &[(vec![1], APPEND), (vec![1], APPEND)]);
    run.pass_time(MOMENT_MS);
    run.hold(grants.0, grants.1);
    run.world.slow.remove(&(Actor::Coordinator(COORDINATOR), leader));
    let granted = |run: &Run| run.world.queues.get(&grants).is_some_and(|all| !all.is_empty());
    run.until(SOON_MS, granted)?;
    // The transferee never receives the transfer request.
    run.hold(leader, Actor::Bucket(2, 0));
    run.world.with_bucket(1, |bucket, _, _| {
        bucket.prefer(id, node_id(2));
    });
    let transfers = |run: &Run| {
        let pipeline = run.world.partition(1, id).and_then(Partition::pipeline);
        pipeline.is_some_and(|pipeline| pipeline.group().is_transferring())
    };
    run.until(SOON_MS, transfers)?;
    run.world.with_bucket(1, |bucket, _, _| {
        bucket.prefer(id, node_id(1));
    });
    let first = run.world.queues.get_mut(&grants).and_then(VecDeque::pop_front);
    first.into_iter().for_each(|grant| run.world.deliver(leader, grant));
    run.until(QUIESCE_MS, |run| !transfers(run))?;
    run.finish_and_check()
}

/// A Coordinator crashes and restarts with a wall clock that is an hour behind. Its new
/// transactions must still succeed.
pub(super) fn coordinator_restarts_with_clock_an_hour_behind() -> Result<(), String> {
    let mut run = Run::new()?;
    let before = run.submit(&BOTH, APPEND, COORDINATOR);
    run.until(SOON_MS, |run| run.is_done(before))?;
    run.world.clocks[COORDINATOR].ahead_ms -= 3_600_000;
    run.world.crash(COORDINATOR, false, None);
    let writing = run.submit(&BOTH, APPEND, COORDINATOR);
    run.until(QUIESCE_MS, |run| run.is_done(writing))?;
    run.finish_and_check()
}

/// An unreplicated primary commits, but its reply is lost. The Coordinator repeats its request when
/// the primary no longer has the intent.
pub(super) fn decision_is_requested_twice() -> Result<(), String> {
    let mut run = Run::of(WorldKind::Single)?;
    run.world.loses =
        |message| matches!(message, Message::Coordinator(ToCoordinator::Decided { .. }));
    let writing = run.submit(&BOTH, APPEND, COORDINATOR);
    run.pass_time(MOMENT_MS);
    run.world.loses = |_| false;
    run.world.suspect(COORDINATOR, 0);
    run.world.trust(COORDINATOR, 0);
    run.until(QUIESCE_MS, |run| run.is_done(writing))?;
    run.finish_and_check()
}

/// With unreplicated partitions, a commit reaches only one of two non-primary participants. The
/// Coordinator runs another transaction, and then it and the primary crash.
pub(super) fn commit_is_queried_after_next_transaction() -> Result<(), String> {
    let mut run = Run::of(WorldKind::Lossy)?;
    let writing = run.submit(&ALL, APPEND, COORDINATOR);
    run.until(SOON_MS, |run| run.is_locked(1, PartitionId(1)) && run.is_locked(2, PartitionId(2)))?;
    run.hold(Actor::Coordinator(COORDINATOR), Actor::Bucket(1, 0));
    run.hold(Actor::Bucket(0, 0), Actor::Bucket(1, 0));
    run.until(SOON_MS, |run| run.is_done(writing) && !run.is_locked(2, PartitionId(2)))?;
    let next = run.submit(&[0, 2], APPEND, COORDINATOR);
    run.until(SOON_MS, |run| run.is_done(next))?;
    run.world.crash(0, false, None);
    run.world.crash(COORDINATOR, false, None);
    run.finish_and_check()
}

/// With unreplicated partitions, the primary crashes and two participants query each other without
/// learning the outcome. The Coordinator's commit then reaches only one of them.
pub(super) fn commit_arrives_after_status_query() -> Result<(), String> {
    let mut run = Run::of(WorldKind::Lossy)?;
    let writing = run.submit(&ALL, APPEND, COORDINATOR);
    run.until(SOON_MS, |run| run.is_locked(1, PartitionId(1)) && run.is_locked(2, PartitionId(2)))?;
    run.hold(Actor::Coordinator(COORDINATOR), Actor::Bucket(1, 0));
    run.hold(Actor::Coordinator(COORDINATOR), Actor::Bucket(2, 0));
    run.until(SOON_MS, |run| run.is_done(writing))?;
    run.world.crash(0, false, None);
    run.pass_time(2 * RESOLVE_AFTER_MS);
    // Only one participant receives the Coordinator's last messages.
    run.world.queues.remove(&(Actor::Coordinator(COORDINATOR), Actor::Bucket(1, 0)));
    run.world.crash(COORDINATOR, true, None);
    run.finish_and_check()
}

/// The primary and the Coordinator crash, leaving three unreplicated participants. Two share a
/// node. The third knows of the commit, notifies one of the two, and crashes. The other must query
/// its neighbour again, although the neighbour reported earlier that it knew no outcome.
pub(super) fn commit_reaches_one_of_two_participants() -> Result<(), String> {
    let (requester, informed) = (PartitionId(1), PartitionId(4));
    let mut run = Run::placed(WorldKind::Lossy, PARTITIONS as u16)?;
    let writing = run.submit(&[0, 1, 2, 4], APPEND, COORDINATOR);
    run.until(SOON_MS, |run| {
        [(1, requester), (1, informed), (2, PartitionId(2))]
            .iter()
            .all(|(at, id)| run.is_locked(*at, *id))
    })?;
    run.hold(Actor::Coordinator(COORDINATOR), Actor::Bucket(1, 0));
    run.hold(Actor::Bucket(0, 0), Actor::Bucket(1, 0));
    run.until(SOON_MS, |run| run.is_done(writing) && !run.is_locked(2, PartitionId(2)))?;
    let answers = (Actor::Bucket(2, 0), Actor::Bucket(1, 0));
    run.hold(answers.0, answers.1);
    run.world.crash(0, false, None);
    run.world.crash(COORDINATOR, false, None);
    let is_notification = |message: &Message| {
        let Message::Partition(to, ToPartition::Status { status, .. }) = message else {
            return false;
        };
        *to == informed && *status == TxnStatus::Committed
    };
    let sent = |run: &Run| {
        run.world.queues.get(&answers).is_some_and(|all| all.iter().any(is_notification))
    };
    run.until(QUIESCE_MS, sent)?;
    run.pass_time(2 * RESOLVE_AFTER_MS);
    let queue = run.world.queues.remove(&answers).unwrap_or_default();
    if let Some(message) = queue.into_iter().find(is_notification) {
        run.world.deliver(Actor::Bucket(1, 0), message);
    }
    run.world.crash(2, false, None);
    run.finish_and_check()
}

/// An operation arrives while a grant of the whole partition to a transaction is in flight.
#[test]
fn operation_waits_for_next_holder_of_partition_lock() {
    let (leader, grants) = (Actor::Bucket(0, 0), (Actor::Locks(0), Actor::Bucket(0, 0)));
    let mut run = Run::indirect().unwrap();
    run.hold(leader, Actor::Coordinator(COORDINATOR));
    let first = run.submit(&BOTH, APPEND_EXCLUSIVE, COORDINATOR);
    run.until(SOON_MS, |run| run.is_locked(0, PartitionId(0))).unwrap();
    let second = run.submit(&BOTH, APPEND_EXCLUSIVE, BYSTANDER);
    run.pass_time(MOMENT_MS);
    run.release_held();
    run.hold(grants.0, grants.1);
    run.hold(leader, Actor::Coordinator(BYSTANDER));
    run.until(SOON_MS, |run| run.is_done(first)).unwrap();
    let granted = |run: &Run| run.world.queues.get(&grants).is_some_and(|all| !all.is_empty());
    run.until(SOON_MS, granted).unwrap();
    // Neither transaction names this key.
    let single = run.submit(&[PARTITIONS], APPEND, 0);
    run.pass_time(MOMENT_MS);
    run.world.slow.remove(&grants);
    run.pass_time(MOMENT_MS);
    assert_eq!(run.world.requests[single].outcome, Outcome::Open);
    run.release_held();
    run.until(SOON_MS, |run| run.is_done(second) && run.is_done(single)).unwrap();
    run.finish_and_check().unwrap();
}

/// A leader hangs while it holds an intent. Its successor must resolve the intent without the usual
/// delay.
#[test]
fn new_leader_resolves_inherited_intents_promptly() {
    let id = PartitionId(1);
    let mut run = Run::new().unwrap();
    run.hold(Actor::Coordinator(COORDINATOR), Actor::Bucket(0, 0));
    let writing = run.submit(&BOTH, APPEND, COORDINATOR);
    run.until(SOON_MS, |run| run.is_locked(1, id)).unwrap();
    run.pass_time(MOMENT_MS);
    run.pause(1);
    run.until(QUIESCE_MS, |run| [0, 2].iter().any(|node| run.leads(*node, id))).unwrap();
    run.release_held();
    run.until(SOON_MS, |run| run.is_done(writing)).unwrap();
    run.resume();
    run.finish_and_check().unwrap();
}

#[test]
fn commit_is_resolved_after_several_restarts() {
    let mut run = Run::of(WorldKind::Lossy).unwrap();
    let writing = run.submit(&ALL, APPEND, 0);
    let locked = |run: &Run| run.is_locked(1, PartitionId(1)) && run.is_locked(2, PartitionId(2));
    run.until(SOON_MS, locked).unwrap();
    run.hold(Actor::Coordinator(0), Actor::Bucket(1, 0));
    run.hold(Actor::Bucket(0, 0), Actor::Bucket(1, 0));
    run.until(SOON_MS, |run| run.is_done(writing) && !run.is_locked(2, PartitionId(2))).unwrap();
    for _ in 0..3 {
        run.world.crash(0, false, None);
    }
    run.finish_and_check().unwrap();
}

#[test]
fn proposals_beyond_new_leaders_log_are_abandoned() {
    let id = PartitionId(0);
    let mut run = Run::new().unwrap();
    run.elect(2, id).unwrap();
    // Prevent both nodes from transferring the leadership back to the node whose log is too long.
    for node in 0..2 {
        run.world.with_bucket(node, |bucket, _, _| {
            bucket.prefer(id, node_id(node));
        });
    }
    (0..2).for_each(|node| run.hold(Actor::Bucket(2, 0), Actor::Bucket(node, 0)));
    for _ in 0..4 {
        run.submit(&[0], APPEND, 2);
        run.pass_time(MOMENT_MS / 4);
    }
    run.until(QUIESCE_MS, |run| (0..2).any(|node| run.leads(node, id))).unwrap();
    run.finish_and_check().unwrap();
}
