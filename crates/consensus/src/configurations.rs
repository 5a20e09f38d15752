//! A replica's committed membership configurations, from the applied one to the latest.
//!
//! Quorums use the latest configuration, but a snapshot must record the one at its own index. For
//! example, entry 9 adds a learner, and is committed but not applied. A snapshot at entry 8 must
//! omit the learner, because recovery applies entry 9 on top of that snapshot.

use crate::members::Members;
use std::collections::VecDeque;

pub(crate) struct Configurations {
    applied: Members,
    /// The configurations committed since, with their indexes.
    ahead: VecDeque<(u64, Members)>,
    /// Whether the latest change altered the voters, and so must be followed by a no-op change.
    needs_noop: bool,
}

impl Configurations {
    pub(crate) fn new(applied: Members) -> Configurations {
        Configurations { applied, ahead: VecDeque::new(), needs_noop: false }
    }

    pub(crate) fn applied(&self) -> &Members {
        &self.applied
    }

    pub(crate) fn latest(&self) -> &Members {
        self.ahead.back().map_or(&self.applied, |(_, members)| members)
    }

    pub(crate) fn needs_noop(&self) -> bool {
        self.needs_noop
    }

    /// Returns whether no further entry is needed to complete the latest change.
    pub(crate) fn is_stable(&self) -> bool {
        !self.needs_noop && !self.latest().is_joint()
    }

    /// Returns whether the replica knows no voters, and so must start from a snapshot.
    pub(crate) fn is_unknown(&self) -> bool {
        self.latest().voters.is_empty()
    }

    /// Records the result of a committed change. Returns false if it was a no-op.
    pub(crate) fn commit(&mut self, index: u64, members: &Members) -> bool {
        self.needs_noop = !members.has_same_voters(self.latest()) && !members.is_joint();
        let has_changed = members != self.latest();
        self.ahead.extend(has_changed.then(|| (index, members.clone())));
        has_changed
    }

    /// Records the configuration of a snapshot that is being installed.
    pub(crate) fn restore(&mut self, index: u64, members: Members) {
        self.needs_noop = false;
        self.ahead.push_back((index, members));
    }

    pub(crate) fn apply_up_to(&mut self, index: u64) {
        while let Some((_, members)) = self.ahead.pop_front_if(|(at, _)| *at <= index) {
            self.applied = members;
        }
    }
}
