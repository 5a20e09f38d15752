//! Hand-written *schedules*: orders of messages and faults. Each tests a case of the commit
//! protocol that random schedules rarely produce.
//!
//! They deliver messages in rounds of one millisecond, like [`steps`](super::steps). A schedule can
//! *hold* the messages from one actor to another, and release them later.

pub(super) mod interactive;
pub(super) mod voting;

use super::clients::Outcome;
use super::network::{Actor, Message};
use super::steps::{BYSTANDER, COORDINATOR, QUIESCE_MS, Run};
use super::world::{DATA, PARTITIONS, WorldKind, node_id};
use quorate_base::ids::PartitionId;
use quorate_batch::OpCode;
use quorate_partition::{Partition, RESOLVE_AFTER_MS};
use quorate_testkit::lists::{APPEND, APPEND_EXCLUSIVE, batch};
use quorate_txn::protocol::{ToPartition, TxnStatus};
use std::collections::VecDeque;

/// One key in each of the three partitions.
const ALL: [usize; 3] = [0, 1, 2];

/// Enough time for any step that does not wait for a timeout, in ms.
const SOON_MS: u64 = 1_000;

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

/// Two pipelined operations wait for the same key. The first is granted during a leadership
/// transfer. The transfer fails, and the second is granted under the same leader. It must be
/// rejected too, or it would overtake the retry of the first.
pub(super) fn pipeline_waits_through_failed_leader_transfer() -> Result<(), String> {
    let (id, leader) = (PartitionId(1), Actor::Bucket(1, 0));
    let grants = (Actor::Locks(1), leader);
    let mut run = Run::indirect()?;
    run.submit(&BOTH, APPEND, COORDINATOR);
    run.until(SOON_MS, |run| run.is_locked(1, id))?;
    run.hold(Actor::Coordinator(COORDINATOR), leader);
    // No client of the world owns this batch, so its reply stays in the queue.
    let (client, mut pipeline) = (usize::MAX, batch(APPEND, id, &[1], 100));
    pipeline.push_op(&batch(APPEND, id, &[1], 101).op(0));
    let replies = (leader, Actor::Client(client));
    run.hold(replies.0, replies.1);
    run.world.deliver(leader, Message::Execute(client, pipeline));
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
    run.world.slow.retain(|pair, _| *pair == replies);
    run.until(SOON_MS, |run| run.world.queues.contains_key(&replies))?;
    match run.world.queues.remove(&replies).and_then(|mut queue| queue.pop_front()) {
        Some(Message::Replied(_, both)) if both.not_leader == [0, 1] => run.finish_and_check(),
        reply => Err(format!("the second operation overtook the first: {reply:?}")),
    }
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

/// The primary and the Coordinator crash, leaving three unreplicated participants. Two share a
/// node. The third knows of the commit, notifies one of the two, and crashes. The other must query
/// its neighbour again, although the neighbour reported earlier that it knew no outcome.
pub(super) fn commit_reaches_one_of_two_participants() -> Result<(), String> {
    let (requester, informed) = (PartitionId(1), PartitionId(4));
    let mut run = Run::placed(WorldKind::Lossy, PARTITIONS as u32)?;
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
