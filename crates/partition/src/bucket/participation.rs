//! Decides which of a worker thread's replicas take part in raft.
//!
//! A replica that has lost data could vote twice in a term, or help to elect a leader that lacks a
//! committed entry. Suppose that nodes 1 and 2 commit entry 9, and node 2 then loses it. If node 2
//! voted for node 3, which never had the entry, an acknowledged write would vanish.
//!
//! A replica that may have lost data is therefore a *suspect*. It ignores raft until its node has
//! decided whether it needs a new replica id. A node with an empty disk may be new or wiped, and
//! learns which only from the other nodes. Until then it pauses all its groups.

use super::{Outbox, PartitionSet};
use crate::Partition;
use crate::proposals::ProposalPipeline;
use bytes::Bytes;
use quorate_base::error::{Damaged, InvalidMessage};
use quorate_base::ids::{Now, PartitionId};
use quorate_batch::machine::StateMachine;
use quorate_consensus::GroupConfig;
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of raft messages buffered while the raft groups are paused.
const PAUSED_MESSAGES_MAX: usize = 4096;

/// How long a new partition's raft messages wait for its keys, in ms, and how many may wait. A
/// replica that answers without its keys is sent a snapshot, although the keys are usually only a
/// millisecond away.
const KEYS_WAIT_MS: u64 = 2_000;
const WAITING_MESSAGES_MAX: usize = 256;

/// The replicas of a Bucket that are held back from raft, or do not count as voters yet.
#[derive(Debug, Default)]
pub struct Participation {
    suspects: BTreeSet<PartitionId>,
    /// The suspects, and the replicas that are not voters yet.
    unverified: BTreeSet<PartitionId>,
    /// The suspects for the next [`Outbox::diverged`].
    diverged: Vec<PartitionId>,
    /// The raft messages buffered while the groups are paused. `None` while they are running.
    paused_messages: Option<Vec<(PartitionId, Bytes)>>,
    /// The messages of the replicas that wait for their keys, each with its time of arrival in ms.
    waiting: BTreeMap<PartitionId, Vec<(u64, Bytes)>>,
}

impl Participation {
    /// Records a replica that the Bucket has gained.
    pub(super) fn add<M: StateMachine>(&mut self, partition: &Partition<M>) {
        if !is_voter(partition) {
            self.unverified.insert(partition.id());
        }
    }

    /// Discards the state of a replica that has been deleted.
    pub(super) fn forget(&mut self, id: PartitionId) {
        self.suspects.remove(&id);
        self.unverified.remove(&id);
        self.waiting.remove(&id);
    }

    /// Makes a replica a suspect until [`Participation::resolve_unverified`], because it may have
    /// lost acknowledged data.
    pub fn mark_unverified(&mut self, id: PartitionId) {
        self.suspects.insert(id);
        self.unverified.insert(id);
    }

    /// Takes a replica out of raft, and has the node replace it with an empty one.
    pub(super) fn discard(&mut self, id: PartitionId) {
        if !self.is_suspect(id) {
            self.mark_unverified(id);
            self.diverged.push(id);
        }
    }

    pub(super) fn is_suspect(&self, id: PartitionId) -> bool {
        self.suspects.contains(&id)
    }

    /// Returns the partitions whose local replica is unverified: it may have lost data or is still
    /// a learner. [`Outbox::verified`] reports when they become verified.
    pub fn unverified(&self) -> impl Iterator<Item = PartitionId> {
        self.unverified.iter().copied()
    }

    /// Lets a suspect participate in raft again. It takes the new identity in `setup`, or keeps its
    /// own if `setup` is `None`.
    ///
    /// # Errors
    /// Returns a description if the replica cannot take the new identity.
    pub fn resolve_unverified<M: StateMachine>(
        &mut self,
        partitions: &mut PartitionSet<M>,
        id: PartitionId,
        setup: Option<&GroupConfig>,
    ) -> Result<(), Damaged> {
        let Some(pipeline) = partitions.get_mut(id).and_then(Partition::pipeline_mut) else {
            return Ok(());
        };
        if let Some(setup) = setup.filter(|_| self.is_suspect(id)) {
            pipeline.group_mut().rename(setup)?;
        }
        self.suspects.remove(&id);
        partitions.mark_dirty(id);
        Ok(())
    }

    /// Pauses the raft groups until [`Bucket::form`](super::Bucket::form).
    pub fn pause(&mut self) {
        self.paused_messages = Some(Vec::new());
    }

    pub(super) fn is_paused(&self) -> bool {
        self.paused_messages.is_some()
    }

    /// Ends a pause, and delivers the messages that have arrived during it.
    pub(super) fn resume<M: StateMachine>(&mut self, partitions: &mut PartitionSet<M>, now: Now) {
        for (partition, message) in self.paused_messages.take().into_iter().flatten() {
            // Ignore errors: a recreated replica may receive messages meant for its predecessor.
            let _ = self.deliver(partitions, partition, &message, now);
        }
    }

    /// Holds a replica's raft messages back for a while, because a split or merge is about to
    /// supply its keys.
    pub(super) fn wait_for_keys(&mut self, id: PartitionId) {
        self.waiting.insert(id, Vec::new());
    }

    /// Delivers the messages of the replica that `has_keys` now, and of any that has waited too
    /// long.
    pub(super) fn end_waits<M: StateMachine>(
        &mut self,
        partitions: &mut PartitionSet<M>,
        has_keys: Option<PartitionId>,
        now: Now,
    ) {
        let ended = self.waiting.extract_if(.., |id, messages| {
            has_keys == Some(*id)
                || messages.first().is_some_and(|(at, _)| at + KEYS_WAIT_MS <= now.mono)
        });
        for (id, messages) in ended.collect::<Vec<_>>() {
            // Ignore errors: a faulty sender is reported when its next message arrives.
            messages.iter().for_each(|(_, message)| _ = self.deliver(partitions, id, message, now));
        }
    }

    /// Passes a raft message to its replica, if that takes part in raft.
    #[inline]
    pub(super) fn deliver<M: StateMachine>(
        &mut self,
        partitions: &mut PartitionSet<M>,
        to: PartitionId,
        message: &Bytes,
        now: Now,
    ) -> Result<(), InvalidMessage> {
        if let Some(buffered) = &mut self.paused_messages {
            // Raft resends any message that is dropped here.
            if buffered.len() < PAUSED_MESSAGES_MAX {
                buffered.push((to, message.clone()));
            }
            return Ok(());
        }
        if let Some(waiting) = self.waiting.get_mut(&to) {
            waiting.extend(
                (waiting.len() < WAITING_MESSAGES_MAX).then(|| (now.mono, message.clone())),
            );
            return Ok(());
        }
        if self.suspects.contains(&to) {
            return Ok(());
        }
        // The sender may not know yet that this replica was deleted, or has closed its log.
        let Some(partition) = partitions.get_mut(to) else { return Ok(()) };
        let Some(pipeline) = partition.pipeline_mut() else { return Ok(()) };
        if let Err(reason) = pipeline.group_mut().step(message, now) {
            if !pipeline.group().has_diverged() {
                return Err(reason);
            }
            log::error!(
                target: "raft",
                "partition {to}: {reason}; rebuilding this replica, because a majority has lost writes"
            );
            self.discard(to);
            return Ok(());
        }
        // Most heartbeat responses only update the leader's record of the follower, and need no
        // ready cycle.
        if partition.can_make_progress() {
            partitions.mark_dirty(to);
        } else {
            partitions.activate(to);
        }
        Ok(())
    }

    /// Reports the unverified replicas that have become voters and are no longer suspects, and the
    /// replicas that have diverged.
    pub(super) fn verify<M: StateMachine>(
        &mut self,
        partitions: &PartitionSet<M>,
        out: &mut Outbox,
    ) {
        out.diverged.append(&mut self.diverged);
        let verified = |id: &PartitionId| {
            !self.suspects.contains(id) && partitions.get(*id).is_some_and(is_voter)
        };
        out.verified.extend(self.unverified.extract_if(.., verified));
    }
}

/// Returns whether the local replica is a raft voter. An in-memory partition always counts as one.
fn is_voter<M: StateMachine>(partition: &Partition<M>) -> bool {
    let group = partition.pipeline().map(ProposalPipeline::group);
    group.is_none_or(|group| group.members().votes(group.id()))
}
