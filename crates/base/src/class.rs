//! Storage classes: the consistency and durability guarantees of tables.

use crate::error::Declined;
use crate::rules::{Rule, enabled};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The valid replica counts of a strong table. They are odd, because an even count tolerates no
/// more failures than the odd count below it.
pub const REPLICAS: [u8; 4] = [1, 3, 5, 7];

/// The maximum number of replicas of an eventual table.
pub const EVENTUAL_REPLICAS_MAX: u8 = 7;

/// A storage class. Tables of the same class and placement share partitions.
///
/// Classes are ordered by mode, then by replica count, and then by durability.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Class {
    /// The consistency mode.
    pub mode: TableMode,
    /// The number of nodes that hold each key. For a strong table, this is one of [`REPLICAS`].
    pub replicas: u8,
    /// The failures that an acknowledged write survives.
    pub durability: Durability,
}

/// The rule that decides which of several concurrently written values `GET` returns from an
/// eventual table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Conflict {
    /// No value wins. `V.GET` returns all siblings.
    Siblings,
    /// The greatest value in byte order wins.
    Order,
    /// The last write wins.
    LastWrite,
    /// Counters, sets and hashes are merged as CRDTs.
    Merge,
}

impl Conflict {
    /// All conflict rules.
    pub const ALL: [Conflict; 4] =
        [Conflict::Siblings, Conflict::Order, Conflict::LastWrite, Conflict::Merge];

    /// Returns the rule's name in `cluster.yaml`.
    pub fn name(self) -> &'static str {
        match self {
            Conflict::Siblings => "siblings",
            Conflict::Order => "order",
            Conflict::LastWrite => "last-write",
            Conflict::Merge => "merge",
        }
    }
}

/// A table's consistency mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TableMode {
    /// Strict serialisability.
    Strong,
    /// Eventual consistency: every replica accepts writes and propagates them asynchronously. Each
    /// replica has its own single-node partitions, and so its own class.
    Eventual {
        /// The 0-based index of the replica.
        copy: u8,
    },
    /// Strong consistency for keys that exist only in the leader's memory: the mode of a table with
    /// `failover`. The class's replicas and durability describe the group that elects the leader.
    LeaderOnly,
}

/// The failures that an acknowledged write survives, ordered from weakest to strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Durability {
    /// Survives no failure. The write is in the memory of one node.
    None,
    /// Survives process crashes, but not a power loss on a majority. The write is in the memory of
    /// a majority, and reaches their disks within a second.
    Interval,
    /// Survives power loss. The write is on the disks of a majority.
    Sync,
}

impl TableMode {
    /// Returns the mode's name in `cluster.yaml`.
    pub fn name(self) -> &'static str {
        match self {
            TableMode::Strong => "strong",
            TableMode::Eventual { .. } => "eventual",
            TableMode::LeaderOnly => "failover",
        }
    }
}

impl Durability {
    /// All durability levels, weakest first.
    pub const ALL: [Durability; 3] = [Durability::None, Durability::Interval, Durability::Sync];

    /// Returns the level's name in `cluster.yaml`.
    pub fn name(self) -> &'static str {
        match self {
            Durability::None => "none",
            Durability::Interval => "interval",
            Durability::Sync => "sync",
        }
    }

    /// Returns the level with this name, if any.
    pub fn named(name: &str) -> Option<Durability> {
        Durability::ALL.into_iter().find(|durability| durability.name() == name)
    }
}

impl Class {
    /// The class of a table with one replica and no durability.
    pub const IN_MEMORY: Class =
        Class { mode: TableMode::Strong, replicas: 1, durability: Durability::None };

    /// The class of such a table with `failover`. Its log is synced although its keys are
    /// disposable: a group that loses acknowledged entries may need an operator to recover.
    pub const LEADER_ONLY: Class =
        Class { mode: TableMode::LeaderOnly, replicas: 3, durability: Durability::Sync };

    /// Returns the default class for a cluster of `nodes` nodes: strong and synced, with three
    /// replicas if there are enough nodes and one otherwise.
    pub fn default_for(nodes: usize) -> Class {
        let replicas = if nodes < 3 { 1 } else { 3 };
        Class { mode: TableMode::Strong, replicas, durability: Durability::Sync }
    }

    /// Validates the replica count of a strong table in a cluster of `nodes` nodes.
    pub fn check_replicas(replicas: i128, nodes: usize) -> Result<u8, Declined> {
        let possible = REPLICAS.into_iter().filter(|replicas| usize::from(*replicas) <= nodes);
        if let Some(replicas) = possible.clone().find(|one| i128::from(*one) == replicas) {
            return Ok(replicas);
        }
        let mut names: Vec<String> = possible.map(|replicas| replicas.to_string()).collect();
        let last = names.pop().unwrap_or_default();
        let right = match names.is_empty() {
            true => last,
            false => format!("{} or {last}", names.join(", ")),
        };
        let plural = if nodes == 1 { "" } else { "s" };
        Err(Declined(format!(
            "{replicas} is out of range; in a cluster of {nodes} node{plural} it must be {right}"
        )))
    }

    /// Rejects a strong class that has several replicas and durability `none`, because replication
    /// needs a log.
    pub fn check(self) -> Result<Class, Declined> {
        // Without a log, a follower that loses acknowledged entries could elect a leader that never
        // had them.
        if self.mode == TableMode::Strong
            && self.replicas > 1
            && self.durability == Durability::None
        {
            return Err(Declined(
                "replicated strong tables need a log, which durability none disables; use \
                     sync or interval, or 1 replica"
                    .to_owned(),
            ));
        }
        Ok(self)
    }

    /// Returns whether the class is eventually consistent.
    pub fn is_eventual(self) -> bool {
        matches!(self.mode, TableMode::Eventual { .. })
    }

    /// Returns whether the class's partitions have a log even while they do not move.
    pub fn is_logged(self) -> bool {
        self.durability != Durability::None
    }

    /// Returns whether Raft replicates the class's partitions, so that their number of replicas can
    /// change.
    pub fn uses_raft(self) -> bool {
        !self.is_eventual() && self.is_logged()
    }

    /// Returns whether every write is logged, and can have a receipt. A table with `failover` uses Raft
    /// only to elect its leader.
    pub fn has_receipts(self) -> bool {
        self.of_keys().uses_raft() || !enabled(Rule::OnlyLoggedTablesHaveReceipts)
    }

    /// Returns whether the class's partitions split and merge, as those of strong, durable tables
    /// do. A split needs a log, in which it seals the parents.
    pub fn is_elastic(self) -> bool {
        self.mode == TableMode::Strong && self.is_logged()
    }

    /// Returns whether partitions of this class can become `next` and keep their keys.
    pub fn can_become(self, next: Class) -> bool {
        (self.mode, self.is_logged()) == (next.mode, next.is_logged())
            && (self.uses_raft() || self.replicas == next.replicas)
    }

    /// Returns the class that describes the keys themselves, which clients and operators see.
    pub fn of_keys(self) -> Class {
        if self.mode == TableMode::LeaderOnly { Class::IN_MEMORY } else { self }
    }

    /// Returns one class per replica for an eventual class, or only the class itself for a strong
    /// one.
    pub fn replica_classes(self) -> impl Iterator<Item = Class> {
        (0..if self.is_eventual() { self.replicas } else { 1 }).map(move |copy| match self.mode {
            TableMode::Strong | TableMode::LeaderOnly => self,
            TableMode::Eventual { .. } => Class { mode: TableMode::Eventual { copy }, ..self },
        })
    }
}

impl fmt::Display for Class {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Class { mode, replicas, durability } = self;
        write!(f, "{},{replicas},{}", mode.name(), durability.name())
    }
}
