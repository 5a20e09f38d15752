//! Hand-written schedules for interactive transactions, which add locks step by step and may read
//! from a follower.

use super::{BOTH, MOMENT_MS, SOON_MS};
use crate::network::{Actor, Message};
use crate::steps::{BYSTANDER, COORDINATOR, Run};
use crate::world::PARTITIONS;
use quorate_base::ids::PartitionId;
use quorate_testkit::lists::{APPEND, APPEND_STEPWISE};

const ID: PartitionId = PartitionId(1);
const LEADER: Actor = Actor::Bucket(1, 0);

/// Returns a run in which key 1 is large enough that the leader delegates its read to a follower.
fn with_a_long_list() -> Result<Run, String> {
    let mut run = Run::indirect()?;
    for _ in 0..3 {
        run.submit_and_wait(&[1], APPEND, 1, 1)?;
    }
    Ok(run)
}

/// The leader loses and regains its leadership between two lock requests of a transaction. Another
/// client writes the first key meanwhile.
pub(crate) fn locks_are_lost_before_extension() -> Result<(), String> {
    let (mut run, coordinator) = (Run::new()?, Actor::Coordinator(COORDINATOR));
    run.submit(&[1, 1 + PARTITIONS], APPEND_STEPWISE, COORDINATOR);
    run.until(SOON_MS, |run| run.is_locked(1, ID))?;
    run.hold(coordinator, LEADER);
    run.hold_announcements(COORDINATOR);
    run.pass_time(MOMENT_MS);
    run.elect(2, ID)?;
    run.elect(1, ID)?;
    run.submit_and_wait(&[1], APPEND, 1, 1)?;
    run.world.slow.remove(&(coordinator, LEADER));
    run.pass_time(MOMENT_MS);
    run.finish_and_check()
}

/// The log entry of the latest write is lost on its way to the follower that must serve the read.
pub(crate) fn follower_read_reaches_lagging_replica() -> Result<(), String> {
    let (mut run, link) = (with_a_long_list()?, (LEADER, Actor::Bucket(2, 0)));
    run.hold(link.0, link.1);
    run.submit_and_wait(&[1], APPEND, 1, 1)?;
    run.submit(&[1], APPEND_STEPWISE, 2);
    let is_follower_read = |message: &Message| matches!(message, Message::Partition(..));
    run.until(SOON_MS, |run| {
        run.world.queues.get(&link).into_iter().flatten().any(is_follower_read)
    })?;
    run.world.queues.entry(link).or_default().retain(is_follower_read);
    run.finish_and_check()
}

/// A commit releases a key and a follower read is granted at once, before the commit marker is in
/// the log.
pub(crate) fn follower_read_immediately_follows_commit() -> Result<(), String> {
    let mut run = with_a_long_list()?;
    run.hold(LEADER, Actor::Coordinator(BYSTANDER));
    run.submit(&BOTH, APPEND, BYSTANDER);
    run.pass_time(MOMENT_MS);
    run.submit(&[1], APPEND_STEPWISE, 2);
    run.pass_time(MOMENT_MS);
    run.finish_and_check()
}
