//! Limits the time needed to replay a script's *effects*, the write commands that it logs.
//!
//! Every replica replays the effects without yielding its worker thread. If that would take too
//! long, the final states of the written keys are logged instead, where that is possible and
//! cheaper. A script fails if the remaining effects would take over 3 s, not counting the slowest
//! command.

use super::Workspace;
use crate::routing::RoutingContext;
use std::time::Duration;

/// The estimated replay time up to which a script's effects are always logged unchanged. Slower
/// effects may be replaced by the final states of the written keys.
pub const REPLAY_SHORT: Duration = Duration::from_millis(250);

/// The maximum estimated replay time of a script's effects, excluding the slowest command. Slower
/// effects are not committed unless key states can replace them.
pub const REPLAY_MAX: Duration = Duration::from_secs(3);

/// The approximate cost of encoding, logging and installing one byte of key state, in nanoseconds.
/// `condense` uses it to decide whether logging key states is cheaper than replaying commands.
const STATE_NANOS_PER_BYTE: u128 = 20;

/// The time that write commands took on the copies, which estimates their replay time.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplayTime {
    total: Duration,
    longest: Duration,
}

impl ReplayTime {
    /// Adds the time of other commands.
    pub fn join(&mut self, other: ReplayTime) {
        self.total += other.total;
        self.longest = self.longest.max(other.longest);
    }

    /// Returns whether the total is at least 1 ms, long enough to delay other work on the thread.
    pub fn is_noticeable(self) -> bool {
        self.total >= Duration::from_millis(1)
    }

    /// Returns the total without the slowest command, which a client could also have sent outside a
    /// script. The replay limits apply to this duration.
    pub fn excluding_longest(self) -> Duration {
        self.total - self.longest
    }
}

impl Workspace {
    /// Adds the duration of a write command to the run's estimated replay time.
    pub fn record_time(&mut self, took: Duration) {
        self.replay.join(ReplayTime { total: took, longest: took });
    }

    /// Returns the estimated replay time of the effects.
    pub fn replay(&self) -> ReplayTime {
        self.replay
    }

    /// Replaces slow effects with the final states of the written keys, if that is cheaper. Returns
    /// false if neither form can be committed.
    pub fn condense(&mut self, place: &RoutingContext<'_>) -> bool {
        let took = self.replay.excluding_longest();
        if took <= REPLAY_SHORT {
            return true;
        }
        let written = self.overlay.written();
        let bytes = self.state_bytes(written.iter().copied());
        let states_cost_more = bytes as u128 * STATE_NANOS_PER_BYTE > took.as_nanos();
        let has_states = !self.is_direct && !self.emptied.contains(&true) && self.swaps.is_none();
        if !has_states || states_cost_more || bytes > self.bytes_max / 2 {
            return took <= REPLAY_MAX;
        }
        let earlier = std::mem::replace(&mut self.replaced, std::mem::take(&mut self.effects));
        earlier.iter().for_each(|effect| self.replaced.push_op(&effect));
        self.changed = None;
        written.into_iter().for_each(|at| self.log_state(at, Vec::new(), place));
        self.replay = ReplayTime::default();
        true
    }
}
