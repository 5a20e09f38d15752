//! Limits the time needed to replay a script's *effects*, the write commands that it logs.
//!
//! Replicas replay the effects of most scripts without yielding their worker thread. If that would
//! take too long, the final states of the written keys are logged instead, where that is possible and
//! cheaper. A script fails if the remaining effects would take over 3 s, not counting the slowest
//! command.
//!
//! A long script at its leader has no such limit, because replicas apply its effects in steps. The
//! workspace records where a step must end.

use super::Workspace;
use crate::routing::RoutingContext;
use quorate_batch::Batch;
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

/// The estimated replay time after which a step of divided effects ends.
const STEP: Duration = Duration::from_millis(2);

/// The most keys, and bytes of their states, that replace divided effects. A state is built and
/// installed in one step.
const STEP_STATES_MAX: (usize, usize) = (1 << 10, 1 << 20);

/// The places at which effects are divided into steps.
#[derive(Debug, Default)]
pub(super) struct EffectSteps {
    /// The number of effects before each break.
    breaks: Vec<usize>,
    since_break: Duration,
}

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
        if let Some(steps) = &mut self.steps {
            steps.since_break += took;
            if steps.since_break >= STEP {
                steps.since_break = Duration::ZERO;
                steps.breaks.push(self.effects.len());
            }
        }
    }

    /// Declares that replicas will apply the effects in steps, until [`Workspace::clear`].
    pub fn divide_effects(&mut self) {
        self.steps = Some(Box::default());
    }

    /// Takes the effects, and the indices at which a step must end because its writes are slow.
    pub fn take_divided_effects(&mut self) -> (Batch, Vec<usize>) {
        (std::mem::take(&mut self.effects), self.steps.take().unwrap_or_default().breaks)
    }

    /// Returns the estimated replay time of the effects.
    pub fn replay(&self) -> ReplayTime {
        self.replay
    }

    /// Replaces slow effects with the final states of the written keys, if that is cheaper. Returns
    /// false if neither form can be committed.
    pub fn condense(&mut self, place: &RoutingContext<'_>) -> bool {
        let took = self.replay.excluding_longest();
        let is_divided = self.steps.is_some();
        if took <= REPLAY_SHORT || is_divided && self.overlay.copies().len() > STEP_STATES_MAX.0 {
            return true;
        }
        let written = self.overlay.written();
        let bytes = self.state_bytes(written.iter().copied());
        let states_cost_more = bytes as u128 * STATE_NANOS_PER_BYTE > took.as_nanos();
        let has_states = !self.is_direct && !self.emptied.contains(&true) && self.swaps.is_none();
        let bytes_max = if is_divided { STEP_STATES_MAX.1 } else { usize::MAX };
        if !has_states || states_cost_more || bytes > bytes_max.min(self.bytes_max / 2) {
            return is_divided || took <= REPLAY_MAX;
        }
        self.steps.iter_mut().for_each(|steps| steps.breaks.clear());
        let earlier = std::mem::replace(&mut self.replaced, std::mem::take(&mut self.effects));
        earlier.iter().for_each(|effect| self.replaced.push_op(&effect));
        self.changed = None;
        written.into_iter().for_each(|at| self.log_state(at, Vec::new(), place));
        self.replay = ReplayTime::default();
        true
    }
}
