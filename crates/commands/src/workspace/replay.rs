//! Effects that are dear to apply. Every replica runs them again, in one turn of an arbiter. Where that would
//! take long, the states in which they leave their keys are logged in their place.

use super::Workspace;
use crate::effects::{self, EFFECT};
use crate::plan::Placing;
use quorate_batch::OpHead;
use quorate_store::tables::{Access, KeyRef};
use std::time::Duration;

/// Effects that take no longer are logged as they are.
pub const REPLAY_SHORT: Duration = Duration::from_millis(250);

/// Effects that take longer are not committed.
pub const REPLAY_MAX: Duration = Duration::from_secs(3);

/// About what a byte of a state costs to be written down, logged and installed.
const STATE_NANOS_PER_BYTE: u128 = 20;

/// How long commands have taken on the copies.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplayTime {
    total: Duration,
    longest: Duration,
}

impl ReplayTime {
    /// Adds that of other commands.
    pub fn join(&mut self, other: ReplayTime) {
        self.total += other.total;
        self.longest = self.longest.max(other.longest);
    }

    /// Whether it is a good part of a turn.
    pub fn is_noticeable(self) -> bool {
        self.total >= Duration::from_millis(1)
    }

    /// Without the longest command: a client could have asked for that one by itself.
    pub fn beside_longest(self) -> Duration {
        self.total - self.longest
    }
}

impl Workspace {
    /// A command that writes has taken so long.
    pub fn note_time(&mut self, took: Duration) {
        self.replay.join(ReplayTime { total: took, longest: took });
    }

    /// How long the effects take.
    pub fn replay(&self) -> ReplayTime {
        self.replay
    }

    /// Replaces the effects by states where those are cheaper. False if neither can be committed.
    pub fn condense(&mut self, place: &Placing<'_>) -> bool {
        let took = self.replay.beside_longest();
        if took <= REPLAY_SHORT {
            return true;
        }
        let written = || self.copies.iter().filter(|copy| copy.is_written);
        let size = |key: KeyRef<'_>| {
            key.name.len() + self.scratch.value_bytes(key.table, key.hash, key.name)
        };
        let bytes: usize = written().map(|copy| size(copy.key(&self.names))).sum();
        let is_dearer = bytes as u128 * STATE_NANOS_PER_BYTE > took.as_nanos();
        if is_dearer || bytes > self.bytes_max / 2 || self.emptied.contains(&true) {
            return took <= REPLAY_MAX;
        }
        self.replaced = std::mem::take(&mut self.effects);
        self.changed = None;
        for copy in written() {
            let (KeyRef { table, hash, name }, kind) =
                (copy.key(&self.names), self.kind.unwrap_or(EFFECT));
            let partition = place.atlas.partition_of_key(table, name);
            let head = OpHead { table, hash, ..OpHead::without_keys(kind, partition) };
            self.scratch.begin(copy.stamp, Access::Read);
            let state = self.scratch.image(table, name);
            effects::push_state(&mut self.effects, kind, (head, copy.stamp), &state);
        }
        self.replay = ReplayTime::default();
        true
    }
}
