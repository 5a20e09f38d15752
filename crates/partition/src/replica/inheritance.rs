//! The state that a new partition inherits in a split or merge: its keys, the timestamp that
//! decides which keys have expired, and the receipts and fences of proxies.
//!
//! No transaction state is inherited. The write that *sealed* the old partition (froze its keys)
//! has waited for all prepared transactions, and the old partition still answers queries about
//! their outcomes.

use super::{ProxyReceipts, Replica};
use quorate_base::ids::{Millis, PartitionId};
use quorate_base::rules::{Rule, enabled};
use quorate_base::slots::SlotRange;
use quorate_batch::machine::StateMachine;
use quorate_cluster::comparison::Comparison;
use quorate_store::tables::{KeyHasher, SlotKeys};

/// The part of one sealed replica that goes to one child.
#[derive(Debug)]
pub struct Inheritance {
    /// The partition that gets the keys.
    pub child: PartitionId,
    parent: PartitionId,
    keys: SlotKeys,
    sealed_at: Millis,
    proxied: ProxyReceipts,
    /// The parent's current time, if its replica knows it. Unlike the other fields, it differs
    /// between nodes.
    pub(crate) clock: Option<Millis>,
}

impl Inheritance {
    pub(crate) fn slots(&self) -> SlotRange {
        self.keys.slots
    }

    /// Returns whether parts from different parents cover a child's `slots`.
    pub fn is_complete(parts: &[Inheritance], slots: SlotRange) -> bool {
        parts.iter().map(|part| part.slots().count()).sum::<u16>() == slots.count()
    }
}

impl<M: StateMachine> Replica<M> {
    /// Creates the state of a child before its first entry. Its time starts at the latest of its
    /// parents' seals, so that no key reappears after a client has seen it expire.
    pub fn inherit(id: PartitionId, hasher: KeyHasher, parts: Vec<Inheritance>) -> Replica<M> {
        let timestamp = parts
            .iter()
            .map(|part| part.sealed_at)
            .max()
            .filter(|_| enabled(Rule::ChildrenInheritClocks));
        let mut replica = Replica {
            timestamp: timestamp.unwrap_or_default(),
            parents: parts.iter().map(|part| part.parent).collect(),
            comparison: Box::new(Comparison::inherited()),
            ..Replica::new(id, hasher)
        };
        // The parents may arrive in any order.
        let mut parents = Vec::from_iter(&parts);
        parents.sort_by_key(|part| part.parent);
        for part in parents.iter().filter(|_| enabled(Rule::ChildrenInheritFences)) {
            replica.proxied.inherit(&part.proxied);
        }
        replica
            .engine
            .tables
            .adopt_keys(parts.into_iter().map(|part| part.keys).collect(), replica.timestamp);
        replica
    }

    /// Returns whether the replica began with its parents' keys, so that its log alone cannot
    /// rebuild it.
    pub(crate) fn is_inherited(&self) -> bool {
        !self.parents.is_empty()
    }

    /// Returns the partitions whose keys the replica began with. A replica that began with a
    /// snapshot has none.
    pub fn parents(&self) -> &[PartitionId] {
        &self.parents
    }

    /// Returns whether the replica has given up its keys.
    pub(crate) fn is_keyless(&self) -> bool {
        self.is_keyless
    }

    /// Returns whether the replica is sealed, and has yet to give up its keys.
    #[inline]
    pub fn has_sealed_keys(&self) -> bool {
        self.engine.tables.restrictions.seal().is_some() && !self.is_keyless
    }

    /// Divides a sealed replica's keys among `recipients`, which are in order of slot. Its blocked
    /// clients rejoin the queues there.
    pub fn give_up_keys(
        &mut self,
        recipients: &[(PartitionId, SlotRange)],
        clock: Option<Millis>,
    ) -> Vec<Inheritance> {
        let sealed_at =
            self.engine.tables.restrictions.seal().map_or(self.timestamp, |seal| seal.timestamp);
        (self.is_keyless, self.engine.tables.observers.waiters) = (true, Default::default());
        let all = self
            .engine
            .tables
            .take_keys(&Vec::from_iter(recipients.iter().map(|(_, slots)| *slots)));
        recipients
            .iter()
            .zip(all)
            .map(|(&(child, _), keys)| Inheritance {
                child,
                parent: self.id,
                keys,
                sealed_at,
                proxied: self.proxied.clone(),
                clock,
            })
            .collect()
    }
}
