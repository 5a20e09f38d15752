//! Hand-written schedules for interactive transactions, which add locks step by step.

use super::{MOMENT_MS, SOON_MS};
use crate::network::Actor;
use crate::steps::{COORDINATOR, Run};
use crate::world::PARTITIONS;
use quorate_base::ids::PartitionId;
use quorate_testkit::lists::{APPEND, APPEND_STEPWISE};

const ID: PartitionId = PartitionId(1);
const LEADER: Actor = Actor::Bucket(1, 0);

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
