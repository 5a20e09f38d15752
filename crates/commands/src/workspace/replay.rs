//! Limits the time needed to replay a script's *effects*, the write commands that it logs.
//!
//! Every replica replays the effects without yielding its worker thread. If that would take too
//! long, the final states of the written keys are logged instead, where that is possible and
//! cheaper. A script fails if the remaining effects would take over 3 s, not counting the slowest
//! command.

use super::Workspace;
use crate::codes;
use crate::routing::RoutingContext;
use crate::spec::effects;
use quorate_batch::OpHead;
use quorate_store::tables::{Access, KeyRef};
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
        let size = |key: KeyRef<'_>| {
            key.name.len() + self.overlay.tables.keyspace.value_bytes(key.table, key.hash, key.name)
        };
        let bytes: usize = written.iter().map(|at| size(self.overlay.key(*at))).sum();
        let states_cost_more = bytes as u128 * STATE_NANOS_PER_BYTE > took.as_nanos();
        let has_states = !self.is_direct && !self.emptied.contains(&true);
        if !has_states || states_cost_more || bytes > self.bytes_max / 2 {
            return took <= REPLAY_MAX;
        }
        self.replaced = std::mem::take(&mut self.effects);
        self.changed = None;
        let kind = self.kind.unwrap_or(codes::EFFECT);
        for at in written {
            let KeyRef { table, hash, name } = self.overlay.key(at);
            let partition = place.slot_map.partition_of_key(table, name);
            let head = OpHead { table, hash, ..OpHead::without_keys(kind, partition) };
            let state = self.overlay.state(at, Access::Read);
            effects::push_state(
                &mut self.effects,
                kind,
                (head, self.overlay.timestamp(at)),
                &state,
            );
        }
        self.replay = ReplayTime::default();
        true
    }
}
