//! Online changes of the *schema*: the settings and partitions of the tables (Redis databases).
//!
//! A table that has keys keeps its partitions, and only their settings change. An empty table can
//! move to other partitions, for example to get another kind of replication.
//!
//! Nodes adopt a new map at different times. If node 1 already used the table's new partitions
//! while node 2 wrote a key to the old ones, that key would be lost. So the table is *closed*
//! first, and rejects all commands until the change ends:
//!
//! 1. `Closing`: every node closes the moving tables, finishes its earlier requests, and syncs its
//!    log. From now on, it also syncs writes to disk wherever the new schema requires that.
//! 2. `Verifying`: all leaders check that the closed tables are empty. A key cancels the change.
//! 3. `Opening`: every node adopts the new schema, and creates its partitions. The tables open when
//!    these partitions have leaders and all their replicas.
//!
//! The first two phases need all members, and are abandoned after a timeout. A new partition starts
//! with all its voters, so the last phase survives the loss of a minority. After its timeout the
//! tables open anyway, and a partition without a leader affects only its own keys.

use super::reports::PollReport;
use super::{ClusterMap, planner, policies};
use crate::placement::Assignment;
use quorate_base::error::Declined;

use quorate_base::ids::{NodeId, PartitionId, ReplicaId, TableIndex};
use quorate_base::schema::{Schema, Stage};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The time in ms after which a phase that needs all members is abandoned.
const PHASE_MS_MAX: u64 = 15_000;

/// The time in ms after which the tables open, even if some of their partitions are not ready.
const OPENING_MS_MAX: u64 = 30_000;

/// A change of the tables that is in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableChange {
    /// The schema after the change.
    pub next: Schema,
    /// The tables that move to other partitions.
    pub closed: Vec<TableIndex>,
    /// The current step.
    pub phase: TablePhase,
    /// The revision that began the phase.
    pub revision: u64,
}

/// A step of a [`TableChange`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TablePhase {
    /// The nodes stop using the tables.
    Closing,
    /// The leaders check that the tables are empty.
    Verifying,
    /// The nodes create the new partitions.
    Opening,
}

impl TableChange {
    pub(super) fn is_valid(&self, map: &ClusterMap) -> bool {
        let is_client_table = |table: &TableIndex| *table != TableIndex::CATALOG;
        self.next.is_valid()
            && self.next.clone().with_partitions_of(&map.schema).extends(&map.schema)
            && self.closed.iter().all(is_client_table)
    }
}

/// Starts the change to the schema `next`, unless the map has it or is changing to it.
pub(super) fn begin(
    map: &mut ClusterMap,
    next: &Schema,
    reachable: &BTreeSet<NodeId>,
) -> Result<(), Declined> {
    if !next.is_valid() && next.has_room() {
        return Err("the tables are invalid".into());
    }
    let current = |schema: &Schema| {
        if schema.has_room() {
            schema.clone().with_partitions_of(&map.schema)
        } else {
            schema.clone()
        }
    };
    let next = &current(next);
    match &map.table_change {
        Some(change) if current(&change.next) == *next => return Ok(()),
        Some(_) => return Err("the tables are still changing: wait, and try again".into()),
        // Until the map defines the tables, another node's file may have different ones.
        None if map.schema == *next && map.defines_tables => return Ok(()),
        None => {}
    }
    if !next.has_room() {
        return Err("the cluster would have too many partitions: set `partitions` lower".into());
    }
    if !next.is_valid() || !next.extends(&map.schema) {
        return Err("the tables have changed since the plan was made: try again".into());
    }
    let has_moved = |table: &_| next.class_of_table(*table) != map.schema.class_of_table(*table);
    let closed: Vec<TableIndex> = TableIndex::all().filter(has_moved).collect();
    if closed.contains(&TableIndex::default()) {
        return Err("table 0 cannot change its storage class".into());
    }
    // A node whose file has no durable table would not open its log, or read this map.
    if !TableIndex::all().any(|table| next.definition(table).0.is_logged()) {
        return Err(
            "the cluster keeps its map in a log: keep one durable table, even if empty".into()
        );
    }
    if let Some(node) = map.members.keys().find(|node| !reachable.contains(node)) {
        return Err(Declined(format!(
            "node {node} is unreachable: start or decommission it first"
        )));
    }
    check_holders(map, next)?;
    let (phase, revision) = (TablePhase::Closing, map.revision + 1);
    map.table_change = Some(TableChange { next: next.clone(), closed, phase, revision });
    (map.defines_tables, map.table_failure) = (true, None);
    Ok(())
}

fn holders(map: &ClusterMap) -> Vec<NodeId> {
    map.members.values().filter(|member| member.may_hold()).map(|one| one.node.id).collect()
}

fn check_holders(map: &ClusterMap, next: &Schema) -> Result<(), Declined> {
    let nodes = holders(map).len();
    let mut replicas = TableIndex::all().map(|table| (table, next.definition(table).0.replicas));
    replicas.find(|(_, count)| usize::from(*count) > nodes).map_or(Ok(()), |(table, count)| {
        Err(Declined(format!(
            "table {table} needs {count} nodes, but {nodes} can hold it: add nodes first"
        )))
    })
}

/// Takes the change to its next phase if the reports allow it. `waited_ms` is the age of the phase.
pub(super) fn advance(
    map: &mut ClusterMap,
    reports: &BTreeMap<NodeId, PollReport>,
    waited_ms: u64,
) {
    let Some(change) = map.table_change.take() else { return };
    let current = || reports.iter().filter(|(_, report)| report.revision >= change.revision);
    let details = || current().map(|(node, one)| (*node, &one.details));
    let timed_out =
        |problem: String| if waited_ms < PHASE_MS_MAX { Ok(None) } else { Err(problem) };
    let outcome = match change.phase {
        TablePhase::Closing => {
            let drained: BTreeSet<NodeId> =
                details().filter(|(_, one)| one.is_drained).map(|(node, _)| node).collect();
            match map.members.keys().find(|node| !drained.contains(node)) {
                Some(node) => timed_out(format!(
                    "node {node} is down, or its log names a client that keeps it busy"
                )),
                None => Ok(Some(TablePhase::Verifying)),
            }
        }
        TablePhase::Verifying => {
            let empty: BTreeSet<&PartitionId> = details().flat_map(|(_, one)| &one.empty).collect();
            let mut stored =
                map.placement.iter().filter(|(id, _)| !map.schema.is_in(*id, Stage::Sealed));
            let unchecked = stored.find(|(id, _)| !empty.contains(id) && !change.closed.is_empty());
            let unchecked = unchecked.map(|(id, _)| id);
            drop(stored);
            let generations: BTreeMap<NodeId, u32> =
                details().map(|(node, one)| (node, one.generation)).collect();
            let silent = map.members.keys().copied().find(|node| !generations.contains_key(node));
            match (details().find_map(|(_, one)| one.occupied), unchecked, silent) {
                (Some(table), ..) => Err(format!("table {table} has keys")),
                (None, Some(id), _) => timed_out(format!("partition {id} is unavailable")),
                (None, None, Some(node)) => timed_out(format!("node {node} is down")),
                (None, None, None) => {
                    with_schema(map, &change.next, &generations).map_err(String::from).map(|next| {
                        *map = next;
                        Some(TablePhase::Opening)
                    })
                }
            }
        }
        TablePhase::Opening => {
            let led = current().flat_map(|(_, report)| &report.led).map(|led| led.partition);
            let is_known = current().count() == reports.len();
            if is_known && are_ready(map, &change, &led.collect()) || waited_ms >= OPENING_MS_MAX {
                return;
            }
            Ok(None)
        }
    };
    match outcome {
        Ok(None) => map.table_change = Some(change),
        Ok(Some(phase)) => {
            map.table_change = Some(TableChange { phase, revision: map.revision, ..change });
        }
        Err(problem) => map.table_failure = Some(problem),
    }
}

/// Returns the map with the new schema in force, and with replicas for its new partitions.
/// `generations` has the generation of each member's data directory.
fn with_schema(
    map: &ClusterMap,
    next: &Schema,
    generations: &BTreeMap<NodeId, u32>,
) -> Result<ClusterMap, Declined> {
    check_holders(map, next)?;
    let next = &next.clone().with_partitions_of(&map.schema);
    if !next.has_room() {
        return Err("the cluster would have too many partitions".into());
    }
    let (nodes, first_new, mut map) = (holders(map), map.placement.len(), map.clone());
    for (range, _) in next.classes().filter(|(range, _)| *range >= map.classes.len()) {
        // The replicas of an eventual class have consecutive ranges, and so get different nodes.
        for (index, id) in next.ids_of(range).enumerate() {
            let replicas = vec![nodes[(range + index) % nodes.len()]];
            map.placement.assignments.insert(id, Assignment { replicas, ..Assignment::default() });
        }
    }
    (map.classes, map.schema) = (policies(next), next.clone());
    // The planner adds the other replicas, within the zone rule.
    for (id, planned) in planner::complete(&map).placement.iter().skip(first_new) {
        let replicas = planned.replicas.clone();
        if replicas.len() < map.class_of(id).replicas.into() {
            return Err(Declined(format!(
                "too few nodes can take a replica of partition {id} within their memory, their disks \
                 and the zone rule"
            )));
        }
        let since = replicas.iter().map(|node| (*node, map.revision)).collect();
        let founder = |node: &NodeId| ReplicaId::new(*node, generations[node]);
        let founders = replicas.iter().filter(|_| replicas.len() > 1).map(founder).collect();
        map.placement
            .assignments
            .insert(id, Assignment { replicas, since, founders, ..Assignment::default() });
    }
    Ok(map)
}

/// Returns whether all partitions of the closed tables have a leader and enough replicas.
fn are_ready(map: &ClusterMap, change: &TableChange, led: &BTreeSet<PartitionId>) -> bool {
    let schema = &map.schema;
    let firsts =
        change.closed.iter().flat_map(|table| schema.ids_of(schema.class_of_table(*table)));
    firsts.flat_map(|id| schema.copies_of(id)).all(|id| {
        led.contains(&id) && map.placement.replicas(id).len() >= map.class_of(id).replicas.into()
    })
}
