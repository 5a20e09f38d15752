//! The cluster map: one versioned record of the members and of the placement of all partitions.
//!
//! `cluster.yaml` creates the first map. Later revisions are written with a compare-and-swap to the
//! *catalog*, the partition for cluster metadata. They then spread from node to node. Each node
//! persists a revision before it acts on it. Requests are routed with the node's own copy, so
//! routing continues while the catalog is unavailable.
//!
//! | Module | Decides |
//! | --- | --- |
//! | [`edit`] | Whether a request of an operator or of a joining node is safe |
//! | [`planner`] | Where the replicas and leaders should be |
//! | [`sizing`] | When partitions split and merge, and which leaders move to their clients' node |
//! | [`repartition`] | The steps of a split or merge |
//! | [`tables`] | The steps that reconfigure the tables (Redis databases) |
//! | [`controller`] | The next revision, from the plan and the nodes' [`reports`] |
//!
//! # Example: a fourth node
//!
//! | Revision | Change | Made by |
//! | --- | --- | --- |
//! | 2 | Node 4 is `joining`. | The node that received its request |
//! | 3 | Node 4 is `active`. | The controller, once node 4 has reported |
//! | 4 | Partition 0 starts to move from node 1 to node 4. | The controller, from the plan |
//! | 5 | Partition 0 switches its voters. | The controller, once the learner has caught up |
//! | 6 | Partition 0 is on nodes 4, 2 and 3. Node 1 deletes its replica. | The controller |

pub mod controller;
pub mod edit;
pub mod pending_split;
pub mod planner;
pub mod repartition;
pub mod reports;
pub mod sizing;
pub mod survey;
pub mod tables;
#[cfg(test)]
mod tests;

use self::pending_split::Repartition;
use self::reports::PollReport;
use self::tables::TableChange;
use crate::placement::{Assignment, Placement};
use crate::version;
use quorate_base::archive::RoleState;
use quorate_base::class::Class;
use quorate_base::ids::{NodeId, PartitionId, TableIndex, TableSet};
use quorate_base::node::{NODES_MAX, Node};
use quorate_base::schema::{Schema, SplitPolicy, Stage};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The exclusive upper bound on a revision, which leaves room to keep counting.
const REVISION_MAX: u64 = 1 << 56;

/// The number of decisions that the map retains.
const DECISIONS_MAX: usize = 32;

/// The members of a cluster, and the placement of its partitions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMap {
    /// A number that increases with every change. The first map has revision 1.
    pub revision: u64,
    /// The revision in which the [voters](ClusterMap::voters) last changed.
    pub voters_revision: u64,
    /// The nodes of the cluster.
    pub members: BTreeMap<NodeId, Member>,
    /// The ids of all removed nodes, which are never used again.
    pub removed: BTreeSet<NodeId>,
    /// The partition that stores the map, the users and the scripts.
    pub catalog: PartitionId,
    /// The policy for each range of the schema, up to the last stored one.
    pub classes: Vec<ClassPolicy>,
    /// The replicas of each partition.
    pub placement: Placement,
    /// The operator's settings for moves.
    pub moves: MovePolicy,
    /// The operator's settings for splits and merges.
    pub splits: SplitPolicy,
    /// Whether the operator has paused the automatic splits and merges.
    pub are_splits_paused: bool,
    /// The splits and merges in progress.
    pub repartitions: Vec<Repartition>,
    /// The partition that receives most of the requests, if one does. Sentinel sends new clients to
    /// its preferred leader.
    pub busiest: Option<PartitionId>,
    /// The latest decisions on splits, merges and leaders, oldest first. Each has the revision that
    /// made it, and a sentence with the reason.
    pub decisions: Vec<(u64, String)>,
    /// The active [version].
    pub version: u32,
    /// The tables and their partitions.
    pub schema: Schema,
    /// Whether the map defines the tables, as it does from their first change on. Until then, each
    /// node takes the schema from its own file ([`ClusterMap::with_configured`]).
    pub defines_tables: bool,
    /// The change of the tables that is in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub table_change: Option<TableChange>,
    /// The reason why the last change of the tables was abandoned, if it was.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub table_failure: Option<String>,
    /// The token of the last [claim](edit::MapEdit::Claim), if there was one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<u64>,
    /// How often tables have begun to change their storage class. The archiver thus notices a table
    /// that has moved and returned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub table_moves: Option<u64>,
    /// The cluster's role. `archive.standby` chooses that of the first map, and has no later effect.
    pub role: RoleState,
}

/// One node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The node's addresses and zone.
    pub node: Node,
    /// The node's stage of membership.
    pub state: MemberState,
    /// Whether the node has been unreachable for [`MovePolicy::rebuild_after_ms`].
    pub is_dead: bool,
    /// The size of the tables that the node's memory and disk can hold in bytes, or 0 if it is
    /// unknown or unlimited.
    pub capacity: u64,
    /// Whether the disk limits the capacity, and the cluster has a cache that uses the disk.
    pub is_disk_bound: bool,
    /// The newest version that the node supports, or 0 if it is unknown. Each node observes this
    /// and the following fields for itself.
    #[serde(skip)]
    pub newest_version: u32,
    /// Whether the node is unreachable now, so that the plan gives it no further replica.
    #[serde(skip)]
    pub is_unreachable: bool,
    /// The reachable members to which this reachable node has no link. The plan gives it no replica
    /// of their partitions.
    #[serde(skip)]
    pub unlinked: BTreeSet<NodeId>,
    /// Whether any member reports that it reaches this node.
    #[serde(skip)]
    pub is_reached_by_peer: bool,
    /// The free space on the node's disk in bytes, if it is known.
    #[serde(skip)]
    pub free_disk: Option<u64>,
}

/// A node's stage of membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberState {
    /// The node may connect and serve clients, but has no replicas and counts for no majority.
    Joining,
    /// The node has its share of the replicas and leaders.
    Active,
    /// The node keeps its replicas, but gives up its leaders and clients.
    Drained,
    /// The node gives up everything, and is then removed.
    Leaving,
}

/// The replication of one storage class.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClassPolicy {
    /// The number of replicas that each partition should have. It is 0 for a virtual range.
    pub replicas: u8,
}

/// The operator's settings for moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovePolicy {
    /// The maximum rate at which a node sends or receives snapshots, in bytes per second.
    pub rate: u64,
    /// The time in ms after which the replicas of an unreachable node are rebuilt elsewhere.
    pub rebuild_after_ms: u64,
    /// Whether no further moves may start.
    pub is_paused: bool,
}

/// The messages that nodes exchange about the map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MapMessage {
    /// The sender's latest revision, or 0 if it has only the map of its own `cluster.yaml`.
    Has(u64),
    /// A map, in the format of [`ClusterMap::text`].
    Map(String),
    /// A request for a report with a [survey](survey::Survey), and with the quantiles of these
    /// partitions.
    Survey(Vec<PartitionId>),
    /// A request for a report.
    Poll,
    /// The response to a poll.
    Report(Box<PollReport>),
    /// The sender's disk is nearly full.
    DiskNearlyFull,
}

impl Member {
    /// Creates a member without measurements.
    pub fn new(node: Node, state: MemberState) -> Member {
        Member {
            node,
            state,
            is_dead: false,
            capacity: 0,
            is_disk_bound: false,
            free_disk: None,
            newest_version: 0,
            is_unreachable: false,
            unlinked: BTreeSet::new(),
            is_reached_by_peer: false,
        }
    }

    /// Returns the node's capacity in bytes, which is unlimited if it is unknown.
    pub fn bytes_max(&self) -> u64 {
        if self.capacity == 0 { u64::MAX } else { self.capacity }
    }

    /// Returns the bytes of a replica that count towards the node's capacity. Eviction makes room
    /// in memory, but not on the disk.
    pub fn charge(&self, replica: &Assignment) -> u64 {
        replica.bytes.saturating_sub(if self.is_disk_bound { 0 } else { replica.evictable })
    }

    /// Returns whether the node should keep and receive replicas.
    pub fn may_hold(&self) -> bool {
        matches!(self.state, MemberState::Active | MemberState::Drained) && !self.is_dead
    }

    /// Returns whether the node gives up its leaders and clients.
    pub fn is_drained(&self) -> bool {
        matches!(self.state, MemberState::Drained | MemberState::Leaving)
    }
}

impl ClusterMap {
    /// Creates the first map of a cluster.
    pub fn new(
        nodes: &[Node],
        schema: Schema,
        catalog: PartitionId,
        placement: Placement,
        moves: MovePolicy,
        version: u32,
    ) -> ClusterMap {
        let member = |node: &Node| (node.id, Member::new(node.clone(), MemberState::Active));
        let mut first = schema.ids_of(schema.class_of_table(TableIndex::default()));
        ClusterMap {
            revision: 1,
            voters_revision: 1,
            members: nodes.iter().map(member).collect(),
            removed: BTreeSet::new(),
            catalog,
            classes: policies(&schema),
            placement,
            moves,
            splits: SplitPolicy::default(),
            are_splits_paused: false,
            repartitions: Vec::new(),
            busiest: first.next().filter(|_| first.len() == 0),
            decisions: Vec::new(),
            version,
            schema,
            defines_tables: false,
            table_change: None,
            table_failure: None,
            claim: None,
            table_moves: None,
            role: RoleState::default(),
        }
    }

    /// Returns the map with the schema of the node's own file, unless the map defines the tables.
    /// Returns `None` if that schema does not fit the map's partitions.
    ///
    /// The partitions, the Raft replica counts, the memory budgets and the eviction policies always
    /// come from the map. A leader with a policy of its own would delete keys from all replicas.
    pub fn with_configured(mut self, schema: &Schema) -> Option<ClusterMap> {
        if self.defines_tables {
            return Some(self);
        }
        let configured = schema.clone().with_partitions_of(&self.schema);
        let stored = std::mem::replace(&mut self.schema, configured);
        self.schema.copy_limits(&stored);
        self.schema.set_replicas(|range| self.classes.get(range).map_or(1, |one| one.replicas));
        self.fits_schema().then_some(self)
    }

    fn fits_schema(&self) -> bool {
        self.schema.is_valid()
            && self.classes == policies(&self.schema)
            && self.placement.partitions().eq(self.schema.stored_ids())
    }

    /// Returns the tables that reject all commands, because they are changing their storage class.
    pub fn closed_tables(&self) -> TableSet {
        self.table_change.iter().flat_map(|change| change.closed.iter().copied()).collect()
    }

    /// Returns whether a partition stores a table or the catalog.
    pub fn is_used(&self, partition: PartitionId) -> bool {
        let range = self.schema.range_of(partition);
        range == self.schema.range_of(self.catalog) || !self.schema.tables_of(range).is_empty()
    }

    /// Returns whether clients depend on a partition, because it serves its slots or holds the
    /// catalog.
    pub fn is_serving(&self, partition: PartitionId) -> bool {
        partition == self.catalog || self.schema.is_in(partition, Stage::Serving)
    }

    /// Returns the split or merge that replaces a partition.
    pub fn repartition_of(&self, parent: PartitionId) -> Option<&Repartition> {
        self.repartitions.iter().find(|one| one.parents.contains(&parent))
    }

    /// Returns the split or merge that creates a partition, until all of its first replicas have
    /// snapshots.
    pub fn origin_of(&self, child: PartitionId) -> Option<&Repartition> {
        self.repartitions.iter().find(|one| one.children.contains(&child))
    }

    /// Records a decision for the status, the console and the log.
    fn note(&mut self, revision: u64, sentence: String) {
        self.decisions.push((revision, sentence));
        self.decisions.drain(..self.decisions.len().saturating_sub(DECISIONS_MAX));
    }

    /// Returns whether a partition has a log. An in-memory partition has one while it moves.
    pub fn has_log(&self, partition: PartitionId) -> bool {
        self.schema.class_of(partition).is_some_and(Class::is_logged)
            || self.placement.assignment(partition).is_some_and(|one| one.moving.is_some())
    }

    /// Returns the map as one line of JSON, which is its format in the catalog and on disk.
    pub fn text(&self) -> String {
        // Serialisation fails only for map keys that are neither strings nor numbers.
        serde_json::to_string(self).unwrap_or_default() + "\n"
    }

    /// Parses the output of [`ClusterMap::text`]. Returns `None` if the map is malformed or
    /// inconsistent. A node must also check that it supports the map's version.
    pub fn parse(text: &[u8]) -> Option<ClusterMap> {
        serde_json::from_slice(text).ok().filter(ClusterMap::is_valid)
    }

    /// Returns whether the map's parts agree with each other. Check this for any map from outside.
    pub fn is_valid(&self) -> bool {
        let names_members = |(_, assignment): (PartitionId, &Assignment)| {
            let mut nodes = assignment.replicas.iter().chain(assignment.incoming());
            assignment.is_valid() && nodes.all(|node| self.members.contains_key(node))
        };
        let is_member = |(id, member): (&NodeId, &Member)| {
            member.node.id == *id && id.0 != 0 && !self.removed.contains(id)
        };
        let is_valid_change = |change: &TableChange| self.defines_tables && change.is_valid(self);
        (1..REVISION_MAX).contains(&self.revision)
            && self.version >= version::OLDEST
            && self.members.len() <= NODES_MAX
            && self.members.iter().all(is_member)
            && self.voters().next().is_some()
            && !self.placement.replicas(self.catalog).is_empty()
            && self.placement.iter().all(names_members)
            && self.fits_schema()
            && self.table_change.as_ref().is_none_or(is_valid_change)
            && self.moves.rate > 0
            && self.splits.is_valid()
            && self.repartitions.iter().all(|one| one.is_valid(self))
    }

    /// Returns whether a node that runs with `earlier` can switch to this map.
    pub fn extends(&self, earlier: &ClusterMap) -> bool {
        self.catalog == earlier.catalog && self.schema.extends(&earlier.schema)
    }

    /// Returns the nodes that count towards a majority of the cluster: all but the joining ones.
    pub fn voters(&self) -> impl Iterator<Item = NodeId> {
        let voters = self.members.values().filter(|member| member.state != MemberState::Joining);
        voters.map(|member| member.node.id)
    }

    /// Returns the members in one stage of membership.
    pub fn nodes_in(&self, state: MemberState) -> impl Iterator<Item = NodeId> {
        self.members.values().filter(move |one| one.state == state).map(|one| one.node.id)
    }

    /// Returns the policy of a partition's storage class.
    pub fn class_of(&self, partition: PartitionId) -> ClassPolicy {
        self.classes.get(self.schema.range_of(partition)).copied().unwrap_or_default()
    }

    /// Returns the number of replicas that the catalog should have: as many as the most replicated
    /// class. Returns `None` for any other partition, and if the catalog cannot change.
    pub fn catalog_replicas(&self, partition: PartitionId) -> Option<u8> {
        let class = self.schema.class_of(partition).filter(|_| partition == self.catalog)?;
        let is_used = |range| !self.schema.tables_of(range).is_empty();
        let others = self.schema.classes().filter(|(at, one)| one.uses_raft() && is_used(*at));
        let most = others.map(|(_, one)| one.replicas).fold(class.replicas, u8::max);
        class.uses_raft().then_some(most)
    }

    /// Returns the number of voters that every partition of a storage class currently has.
    pub fn current_replicas(&self, class: usize) -> u8 {
        self.schema
            .ids_of(class)
            .map(|id| self.placement.replicas(id).len() as u8)
            .min()
            .unwrap_or(1)
    }

    /// Returns whether a node is being decommissioned and has no replica left.
    pub fn is_vacated(&self, node: NodeId) -> bool {
        self.members.get(&node).is_some_and(|member| member.state == MemberState::Leaving)
            && self.placement.held_by(node).next().is_none()
    }
}

/// Returns the policies that a schema implies.
fn policies(schema: &Schema) -> Vec<ClassPolicy> {
    let policy = |class: Class| ClassPolicy {
        // Each replica of an eventual table has a range of its own.
        replicas: if class.is_eventual() { 1 } else { class.replicas },
    };
    (0..schema.stored_ranges()).map(|at| schema.class(at).map(policy).unwrap_or_default()).collect()
}
