//! The effect of `CLIENT PAUSE` on the data: as in Redis, no key is removed by expiry or eviction.
//!
//! A pause holds only the clients of one node. Those clients see all partitions, however, so every
//! leader honours the pauses of all nodes that it can reach. Unlike a hold, a pause is not logged
//! and changes no command's result: expired keys still read as absent.
//!
//! The clients of other nodes may go on writing. Expiry therefore resumes near a memory limit, where
//! the expired keys would make their writes fail.

use super::Bucket;
use quorate_base::ids::{NodeId, Now};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;

impl<M: StateMachine> Bucket<M> {
    /// Records that a node's clients are paused for another `ms` milliseconds. 0 ends its pause.
    pub fn set_pause(&mut self, node: NodeId, ms: u64, now: Now) {
        if enabled(Rule::PausesStopRemovals) {
            self.pauses.insert(node, now.mono.saturating_add(ms));
            self.expire_pauses(now);
        }
    }

    /// Discards the pauses that have ended, and stops or resumes the removals.
    pub(super) fn expire_pauses(&mut self, now: Now) {
        if self.pauses.is_empty() {
            return;
        }
        self.pauses.retain(|_, until| now.mono < *until);
        let is_paused = !self.pauses.is_empty();
        self.memory.is_paused = is_paused;
        let may_write =
            |node| !self.pauses.contains_key(node) && !self.liveness.is_unavailable(*node);
        let has_writers = self.liveness.incarnations.keys().chain([&self.node]).any(may_write);
        let keeps_expired = is_paused && !(has_writers && self.memory.is_near_limit());
        self.partitions.iter_mut().for_each(|one| one.local.keeps_expired = keeps_expired);
    }
}
