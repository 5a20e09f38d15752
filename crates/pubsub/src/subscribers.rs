//! The subscribers of one channel or pattern: local clients, and counts for the other worker
//! threads.

use crate::{MessageRule, WorkerId};
use quorate_base::rules::enabled;
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// The hasher for topic names. It is seeded, so that clients cannot choose colliding names.
pub(super) type NameHasher = foldhash::fast::SeedableRandomState;

/// The subscribers of one topic: this thread's clients, and counts for the other worker threads.
#[derive(Debug)]
pub(super) struct Subscribers<L> {
    /// The clients of this worker thread, by id.
    pub(super) local: BTreeMap<u64, L>,
    /// The subscriber counts of other worker threads.
    pub(crate) remote: SmallVec<RemoteCount, 1>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct RemoteCount {
    pub(crate) place: WorkerId,
    pub(crate) round: u32,
    pub(crate) clients: u32,
}

impl<L> Default for Subscribers<L> {
    fn default() -> Subscribers<L> {
        Subscribers { local: BTreeMap::new(), remote: SmallVec::new() }
    }
}

impl<L> Subscribers<L> {
    pub(super) fn is_empty(&self) -> bool {
        self.local.is_empty() && self.remote.is_empty()
    }

    pub(crate) fn clients(&self) -> u64 {
        let there: u64 = self.remote.iter().map(|there| u64::from(there.clients)).sum();
        self.local.len() as u64 + there
    }

    /// Returns the number of subscribers on the same node as the worker thread `own`.
    pub(crate) fn clients_on_node(&self, own: WorkerId) -> u64 {
        let near = self.remote.iter().filter(|there| there.place.node == own.node);
        self.local.len() as u64 + near.map(|there| u64::from(there.clients)).sum::<u64>()
    }

    pub(crate) fn set_remote_count(&mut self, place: WorkerId, round: u32, clients: u32) {
        self.remote
            .retain(|there| there.place != place || !enabled(MessageRule::CountsAreAbsolute));
        if clients > 0 {
            self.remote.push(RemoteCount { place, round, clients });
        }
    }
}
