//! Hand-written schedules for the one-round commit. Partition 0 is the primary in all of them.

use super::{ALL, BOTH, MOMENT_MS, SOON_MS};
use crate::clients::Outcome;
use crate::network::{Actor, Message};
use crate::steps::{BYSTANDER, COORDINATOR, QUIESCE_MS, Run};
use crate::world::{PARTITIONS, node_id};
use quorate_base::ids::{PartitionId, TxnId};
use quorate_testkit::lists::{APPEND, APPEND_IF_EVEN, APPEND_IN_TXN};
use quorate_txn::protocol::{ToCoordinator, ToPartition};
use std::collections::VecDeque;

const COORDINATOR_ACTOR: Actor = Actor::Coordinator(COORDINATOR);

fn bucket(node: usize) -> Actor {
    Actor::Bucket(node, 0)
}

impl Run {
    /// Returns the id of the first attempt of the Coordinator's first transaction.
    fn first_attempt(&self) -> TxnId {
        let incarnation = self.world.incarnations[COORDINATOR];
        TxnId { node: node_id(COORDINATOR), incarnation, sequence: 1, attempt: 1 }
    }

    /// Returns whether node `n` has an intent in partition `n`, which it leads initially.
    fn has_intent(&self, node: usize) -> bool {
        let partition = self.world.partition(node, PartitionId(node as u32));
        partition.is_some_and(|one| !one.replica().txns.intents().is_empty())
    }

    /// Makes the Coordinator suspect a node briefly, which triggers a poll.
    fn suspect_briefly(&mut self, node: usize) {
        self.world.suspect(COORDINATOR, node);
        self.world.trust(COORDINATOR, node);
    }

    fn wound(&mut self) {
        let wound = ToCoordinator::Wound { txn: self.first_attempt() };
        self.world.deliver(COORDINATOR_ACTOR, Message::Coordinator(wound));
    }

    /// Returns a run in which two voters have prepared and the second vote is held.
    fn with_a_vote_held() -> Result<(Run, usize), String> {
        let mut run = Run::indirect()?;
        run.hold(bucket(1), COORDINATOR_ACTOR);
        let writing = run.submit(&BOTH, APPEND, COORDINATOR);
        run.pass_time(MOMENT_MS);
        Ok((run, writing))
    }

    /// Returns a run in which the client has its reply, but the outcome is held from the leaders on
    /// `nodes`.
    fn with_outcomes_held(keys: &[usize], nodes: &[usize]) -> Result<Run, String> {
        let mut run = Run::indirect()?;
        let writing = run.submit(keys, APPEND, COORDINATOR);
        run.until(SOON_MS, |run| run.has_intent(0))?;
        nodes.iter().for_each(|node| run.hold(COORDINATOR_ACTOR, bucket(*node)));
        run.until(SOON_MS, |run| run.is_done(writing))?;
        Ok(run)
    }
}

/// The primary votes, polls the other voter, finds no prepare and aborts. The delayed prepare then
/// reaches that voter.
pub(crate) fn prepare_arrives_after_poll() -> Result<(), String> {
    let mut run = Run::indirect()?;
    run.hold(COORDINATOR_ACTOR, bucket(1));
    run.submit(&BOTH, APPEND, COORDINATOR);
    run.until(SOON_MS, |run| run.has_intent(0))?;
    run.until(QUIESCE_MS, |run| !run.has_intent(0))?;
    run.finish_and_check()
}

/// A vote is lost, and so is that of the voter's next leader, which commits the attempt. The
/// Coordinator knows of none of this, and polls the former leader.
pub(crate) fn a_former_leader_is_polled() -> Result<(), String> {
    let (mut run, _) = Run::with_a_vote_held()?;
    run.hold_announcements(COORDINATOR);
    run.hold(bucket(2), COORDINATOR_ACTOR);
    run.elect(2, PartitionId(1))?;
    run.until(SOON_MS, |run| !run.has_intent(0))?;
    run.pass_time(MOMENT_MS);
    for leader in [bucket(1), bucket(2)] {
        run.world.queues.remove(&(leader, COORDINATOR_ACTOR));
        run.world.slow.remove(&(leader, COORDINATOR_ACTOR));
    }
    run.suspect_briefly(1);
    run.pass_time(MOMENT_MS);
    run.finish_and_check()
}

/// A poll aborts an attempt whose only prepare is delayed. The prepare arrives after the second
/// attempt and the next transaction have both committed.
pub(crate) fn prepare_arrives_after_its_refusal_is_forgotten() -> Result<(), String> {
    let mut run = Run::new()?;
    run.hold(COORDINATOR_ACTOR, bucket(0));
    let writing = run.submit(&[0], APPEND_IN_TXN, COORDINATOR);
    run.pass_time(MOMENT_MS);
    let prepare =
        run.world.queues.get_mut(&(COORDINATOR_ACTOR, bucket(0))).and_then(VecDeque::pop_front);
    run.release_held();
    run.suspect_briefly(0);
    run.until(SOON_MS, |run| run.is_done(writing))?;
    run.submit_and_wait(&[0], APPEND_IN_TXN, COORDINATOR, 0)?;
    run.world.deliver(bucket(0), prepare.ok_or("no prepare was sent")?);
    run.finish_and_check()
}

fn is_direct_vote(message: &Message) -> bool {
    matches!(message, Message::Partition(_, ToPartition::Votes { .. }))
}

#[test]
fn locked_key_blocks_only_its_own_group_member() {
    let mut run = Run::indirect().unwrap();
    run.hold(bucket(1), Actor::Coordinator(BYSTANDER));
    run.submit(&BOTH, APPEND, BYSTANDER);
    run.pass_time(MOMENT_MS);
    let commands = [(BOTH.to_vec(), APPEND), (vec![PARTITIONS, PARTITIONS + 1], APPEND)];
    let first = run.world.submit_burst(COORDINATOR, &commands);
    run.until(SOON_MS, |run| run.is_done(first + 1)).unwrap();
    assert!(!run.is_done(first));
    assert_eq!(
        run.world.coordinators[COORDINATOR].counts().aborts,
        1,
        "they were committed as a group"
    );
    run.finish_and_check().unwrap();
}

#[test]
fn lost_votes_are_repeated_long_before_a_poll() {
    let mut run = Run::new().unwrap();
    run.world.loses = is_direct_vote;
    let writing = run.submit(&ALL, APPEND, COORDINATOR);
    run.pass_time(MOMENT_MS);
    assert!(!run.is_done(writing), "the replies come from applying");
    run.world.loses = |_| false;
    run.until(SOON_MS, |run| run.is_done(writing)).unwrap();
    run.finish_and_check().unwrap();
}

#[test]
fn commit_with_lost_direct_votes_survives_crashes() {
    for leaders in [&[][..], &[0, 1], &[1, 2], &ALL] {
        let mut run = Run::new().unwrap();
        run.world.loses = is_direct_vote;
        run.submit_and_wait(&ALL, APPEND_IF_EVEN, COORDINATOR, 0).unwrap();
        assert!(ALL.iter().all(|node| run.has_intent(*node)));
        run.world.crash(COORDINATOR, false, None);
        leaders.iter().for_each(|node| run.world.crash(*node, false, Some(0)));
        run.finish_and_check().unwrap();
    }
}

/// Returns the last log index of partition `n` on node `n`.
fn entries(run: &Run, node: usize) -> u64 {
    let partition = run.world.partition(node, PartitionId(node as u32)).unwrap();
    partition.pipeline().unwrap().group().last_index()
}

#[test]
fn transactions_that_follow_each_other_take_one_entry_of_each_log() {
    let mut run = Run::new().unwrap();
    let before = ALL.map(|node| entries(&run, node));
    for count in 1..=3 {
        run.submit_and_wait(&ALL, APPEND, COORDINATOR, 0).unwrap();
        assert_eq!(ALL.map(|node| entries(&run, node)), before.map(|before| before + count));
    }
    run.finish_and_check().unwrap();
}

#[test]
fn commit_known_only_to_client_survives_crashes() {
    for leaders in [&[][..], &[0, 1], &[1, 2], &ALL] {
        let mut run = Run::with_outcomes_held(&ALL, &ALL).unwrap();
        run.world.crash(COORDINATOR, false, None);
        leaders.iter().for_each(|node| run.world.crash(*node, false, Some(0)));
        run.finish_and_check().unwrap();
    }
}

#[test]
fn a_new_leader_finds_a_prepare_and_a_poll_at_once() {
    let (mut run, writing) = Run::with_a_vote_held().unwrap();
    run.world.crash(1, false, None);
    run.release_held();
    run.until(QUIESCE_MS, |run| run.is_done(writing)).unwrap();
    assert_eq!(run.world.coordinators[COORDINATOR].counts().aborts, 0);
    run.finish_and_check().unwrap();
}

#[test]
fn wound_aborts_attempt_proposed_at_one_voter_and_queued_at_another() {
    let mut run = Run::indirect().unwrap();
    run.hold(bucket(2), Actor::Coordinator(BYSTANDER));
    run.hold(Actor::Locks(1), Actor::Coordinator(BYSTANDER));
    run.submit(&[1, 2], APPEND, BYSTANDER);
    run.pass_time(MOMENT_MS);
    let writing = run.submit(&BOTH, APPEND, COORDINATOR);
    run.pass_time(MOMENT_MS);
    let before = entries(&run, 1);
    run.wound();
    run.pass_time(MOMENT_MS);
    assert_eq!(run.world.coordinators[COORDINATOR].counts().wounds, 1);
    assert_eq!(entries(&run, 1), before, "the refusal takes no entry");
    run.finish_and_check().unwrap();
    assert_eq!(run.world.requests[writing].outcome, Outcome::Done);
}
