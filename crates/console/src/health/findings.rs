//! Judges each range of keys by the reports of its replicas, and combines the results by table.

use crate::layout::{ReplicaPlace, ReplicationKind, TableLayout};
use crate::status::{NodeCondition, NodeStatus, ReplicaStatus};
use quorate_base::archive::ArchiveStatus;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// The time in ms by which an up-to-date replica of an eventual table may lag.
const LAG_MS_MAX: u64 = 5_000;

/// A node's report about itself. The default describes a node that has not responded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeObservation {
    /// The node's id.
    pub id: u16,
    /// The node's condition.
    pub condition: NodeCondition,
    /// The other nodes to which the node has no working link.
    pub unreachable: Vec<u16>,
    /// The node's replicas.
    pub replicas: Vec<ReplicaStatus>,
    /// The node's report on the archive, if it is configured with one.
    pub archive: Option<ArchiveStatus>,
}

impl NodeObservation {
    /// Extracts the facts from a node's status, which is `None` if the node has not responded.
    pub fn of(id: u16, status: Option<&NodeStatus>) -> NodeObservation {
        let Some(status) = status else { return NodeObservation { id, ..Default::default() } };
        NodeObservation {
            id,
            condition: status.condition(),
            unreachable: status.lost_peers(),
            replicas: status.replicas.clone(),
            archive: status.archive.clone(),
        }
    }
}

/// The cluster's health in one word, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum HealthLevel {
    /// All nodes are up, and all replicas are up to date.
    Healthy,
    /// All keys are served, but a node, a link, a replica or the archive has a problem.
    Degraded,
    /// Some keys cannot be served.
    Unavailable,
    /// No node serves clients yet.
    Forming,
}

/// A reason why data is at risk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DataRisk {
    /// The only copy was in the memory of a missing node.
    MemoryMissing,
    /// The only copy is on the disk of a missing node.
    DiskMissing,
    /// The missing nodes are enough to have acknowledged a write by themselves.
    RecentWrites,
    /// Too many replicas are catching up.
    FewCopies,
    /// The replicas differ, so a failover may change the data.
    Diverged,
}

/// A reason why a cluster does not protect its data, or does not serve it, as its role requires.
pub(super) struct ArchiveFinding {
    /// The best level that the cluster can have.
    pub(super) level: HealthLevel,
    pub(super) problem: String,
    /// The reason why data is at risk, if it is.
    pub(super) risk: Option<&'static str>,
}

/// The state of one range of keys.
pub(super) struct RangeHealth {
    is_available: bool,
    /// The nodes with an up-to-date replica.
    current: BTreeSet<u16>,
    pub(super) may_fail: usize,
    risk: Option<DataRisk>,
}

/// The states of all ranges, combined.
#[derive(Default)]
pub(super) struct Findings {
    pub(super) unavailable: BTreeSet<u32>,
    pub(super) under_replicated: BTreeSet<u32>,
    pub(super) unavailable_tables: BTreeSet<u8>,
    pub(super) diverged: BTreeSet<u32>,
    /// The nodes that lack an up-to-date replica of an available range.
    pub(super) behind: BTreeSet<u16>,
    /// The tables that each risk concerns.
    pub(super) risks: BTreeMap<DataRisk, BTreeSet<u8>>,
    /// The number of nodes that may fail, by table.
    pub(super) may_fail: BTreeMap<u8, usize>,
    pub(super) archive: Option<ArchiveFinding>,
}

/// The reports of all nodes, indexed.
pub(super) struct Observations<'a> {
    pub(super) nodes: BTreeMap<u16, &'a NodeObservation>,
    pub(super) replicas: BTreeMap<ReplicaPlace, &'a ReplicaStatus>,
}

impl Findings {
    pub(super) fn archive_risk(&self) -> Option<&'static str> {
        self.archive.as_ref()?.risk
    }

    pub(super) fn has_risks(&self) -> bool {
        !self.risks.is_empty() || self.archive_risk().is_some()
    }

    pub(super) fn add(
        &mut self,
        layout: &TableLayout,
        range: &[ReplicaPlace],
        health: RangeHealth,
    ) {
        let partitions = range.iter().map(|place| place.partition);
        let has_diverged = health.risk == Some(DataRisk::Diverged);
        self.diverged.extend(partitions.clone().filter(|_| has_diverged));
        if !health.is_available {
            self.unavailable.extend(partitions);
            self.unavailable_tables.extend(&layout.tables);
        } else if health.current.len() < range.len() && !has_diverged {
            self.under_replicated.extend(partitions);
            let nodes = range.iter().map(|place| place.node);
            self.behind.extend(nodes.filter(|node| !health.current.contains(node)));
        }
        // A cache is expected to lose its keys.
        if let Some(risk) = health.risk.filter(|_| layout.kind != ReplicationKind::Failover) {
            self.risks.entry(risk).or_default().extend(&layout.tables);
        }
        let may_fail = match layout.kind {
            _ if !health.is_available => 0,
            ReplicationKind::Eventual { .. } => health.may_fail,
            // Surplus voters may be removed at any moment.
            _ => health.may_fail.min(usize::from(layout.replicas.saturating_sub(1) / 2)),
        };
        for table in &layout.tables {
            let least = self.may_fail.entry(*table).or_insert(may_fail);
            *least = may_fail.min(*least);
        }
    }
}

impl<'a> Observations<'a> {
    pub(super) fn new(nodes: &'a [NodeObservation]) -> Observations<'a> {
        let replicas = nodes.iter().flat_map(|node| {
            let place = |partition| ReplicaPlace { partition, node: node.id };
            node.replicas.iter().map(move |replica| (place(replica.id), replica))
        });
        let nodes = nodes.iter().map(|node| (node.id, node)).collect();
        Observations { nodes, replicas: replicas.collect() }
    }

    pub(super) fn condition(&self, node: u16) -> NodeCondition {
        self.nodes.get(&node).map_or(NodeCondition::Missing, |node| node.condition)
    }

    pub(super) fn is_missing(&self, node: u16) -> bool {
        self.condition(node) == NodeCondition::Missing
    }

    pub(super) fn responding(&self) -> impl Iterator<Item = u16> {
        self.nodes.keys().copied().filter(|node| !self.is_missing(*node))
    }

    /// Returns whether the node's replicas can be relied on to survive another node's failure.
    pub(super) fn is_sound(&self, node: u16) -> bool {
        use NodeCondition::{CertificateExpired, DiskLow, OutOfMemory, Up};
        matches!(self.condition(node), Up | OutOfMemory | DiskLow | CertificateExpired)
    }

    /// Returns whether neither node reports that the link between them is broken.
    pub(super) fn are_linked(&self, one: u16, other: u16) -> bool {
        let lacks = |from, to| self.nodes.get(&from).is_some_and(|n| n.unreachable.contains(&to));
        !lacks(one, other) && !lacks(other, one)
    }

    /// Returns whether a node has responded, or is linked to a node that has. A node can run
    /// although its report is missing, for example if a firewall blocks its HTTP port.
    pub(super) fn is_running(&self, node: u16) -> bool {
        self.responding().any(|other| self.are_linked(node, other))
    }

    /// Returns, for each of `nodes`, the number of them that it can reach, including itself.
    fn reach<'b>(&'b self, nodes: &'b BTreeSet<u16>) -> impl Iterator<Item = usize> + 'b {
        nodes.iter().map(|from| nodes.iter().filter(|to| self.are_linked(*from, **to)).count())
    }

    /// Returns how many of `nodes` may fail such that each survivor still reaches a quorum.
    fn margin(&self, nodes: &BTreeSet<u16>, quorum: usize) -> usize {
        self.reach(nodes).min().unwrap_or(0).saturating_sub(quorum)
    }

    pub(super) fn judge(&self, layout: &TableLayout, range: &[ReplicaPlace]) -> RangeHealth {
        match (range, layout.kind) {
            ([only], _) => self.judge_single(only, layout.is_on_disk),
            (_, ReplicationKind::Eventual { read, write }) => {
                self.judge_eventual(range, read.into(), write.into())
            }
            _ => self.judge_group(range),
        }
    }

    /// Returns whether a partition's only replica has begun to hand over, and no node serves it.
    fn is_between_nodes(&self, place: &ReplicaPlace) -> bool {
        let is_leaving = |one: &&ReplicaStatus| one.voters.iter().any(|at| *at != place.node);
        self.replicas.get(place).is_some_and(is_leaving) && !self.is_served(place.partition)
    }

    /// Returns whether a node has yet to create the only replica of a partition.
    fn is_absent(&self, place: &ReplicaPlace) -> bool {
        !self.is_missing(place.node)
            && !self.replicas.contains_key(place)
            && !self.is_served(place.partition)
    }

    fn is_served(&self, partition: u32) -> bool {
        let at = |node| self.replicas.get(&ReplicaPlace { partition, node });
        self.nodes.keys().copied().filter_map(at).any(|one| one.serving)
    }

    fn judge_single(&self, place: &ReplicaPlace, is_on_disk: bool) -> RangeHealth {
        let (node, is_running) = (place.node, self.is_running(place.node));
        let is_stalled = is_on_disk && self.condition(node) == NodeCondition::DiskStalled;
        let risk = if is_on_disk { DataRisk::DiskMissing } else { DataRisk::MemoryMissing };
        RangeHealth {
            is_available: is_running && !is_stalled && !self.is_between_nodes(place),
            current: BTreeSet::from_iter(self.is_sound(node).then_some(node)),
            may_fail: 0,
            risk: (!is_running).then_some(risk),
        }
    }

    fn judge_eventual(&self, range: &[ReplicaPlace], read: usize, write: usize) -> RangeHealth {
        let nodes = || range.iter().filter(|at| !self.is_between_nodes(at)).map(|place| place.node);
        let reports = range.iter().filter_map(|place| self.replicas.get(place));
        let peers = reports.flat_map(|replica| &replica.peer_replicas);
        let absent: BTreeSet<u16> =
            range.iter().filter(|at| self.is_absent(at)).map(|at| at.node).collect();
        let is_empty = |at: &&ReplicaPlace| self.replicas.get(at).is_some_and(|one| one.rebuilding);
        let empty = &absent | &range.iter().filter(is_empty).map(|at| at.node).collect();
        let behind = peers.filter(|peer| peer.lag_ms > LAG_MS_MAX).filter_map(|peer| peer.node);
        let lagging: BTreeSet<u16> = behind.chain(empty.iter().copied()).collect();
        let sound = || nodes().filter(|node| self.is_sound(*node) && !empty.contains(node));
        let current: BTreeSet<u16> = sound().filter(|node| !lagging.contains(node)).collect();
        let running: BTreeSet<u16> = nodes().filter(|node| self.is_running(*node)).collect();
        let lacking = range.len() - running.difference(&empty).count();
        let risk = if running.len() < range.len() && lacking >= write {
            Some(DataRisk::RecentWrites)
        } else {
            (write == 1 && !lagging.is_empty() && current.len() < 2).then_some(DataRisk::FewCopies)
        };
        let quorum = read.max(write);
        let may_fail = self.margin(&sound().collect(), quorum);
        let is_available = self.reach(&(&running - &absent)).any(|count| count >= quorum);
        RangeHealth { is_available, current, may_fail, risk }
    }

    fn judge_group(&self, range: &[ReplicaPlace]) -> RangeHealth {
        let reports = || range.iter().filter_map(|at| Some((at.node, *self.replicas.get(at)?)));
        let serving = reports().filter(|(_, replica)| replica.serving);
        let leader = serving.max_by_key(|(_, replica)| replica.term);
        // The members differ from the configured replicas while a replica is being replaced.
        let quorum = leader.map_or(range.len(), |(_, leader)| leader.voters.len()) / 2 + 1;
        let is_rebuilding = |node: u16| reports().any(|(at, one)| at == node && one.rebuilding);
        let sound = reports().map(|(node, _)| node);
        let sound = sound.filter(|node| self.is_sound(*node) && !is_rebuilding(*node));
        let (is_available, current): (bool, BTreeSet<u16>) = match leader {
            Some((from, leader)) => {
                let can_vote = |node: u16| {
                    self.are_linked(from, node)
                        && self.condition(node) != NodeCondition::DiskStalled
                };
                let votes = leader.voters.iter().filter(|node| can_vote(**node)).count();
                let current = sound.filter(|node| can_vote(*node) && leader.is_up_to_date(*node));
                (votes >= quorum, current.collect())
            }
            None => {
                // The leader may be running although its report is missing.
                let follows_missing_node = |(node, replica): &(u16, &ReplicaStatus)| {
                    replica
                        .leader
                        .is_some_and(|to| self.is_missing(to) && self.are_linked(*node, to))
                };
                (reports().filter(follows_missing_node).count() + 1 >= quorum, sound.collect())
            }
        };
        let running = || range.iter().map(|place| place.node).filter(|node| self.is_running(*node));
        // A lagging voter has all writes that it has acknowledged, but a new replica has none.
        let has_copy = |node: &u16| {
            !is_rebuilding(*node) && leader.is_none_or(|(_, leader)| leader.has_copy(*node))
        };
        let (missing, copies) =
            (range.len() - running().count(), running().filter(has_copy).count());
        // A leader has all acknowledged writes. Without one, any majority may have had the latest.
        let suspects = if leader.is_some() { missing } else { range.len() - copies };
        let risk = if missing > 0 && suspects > range.len() / 2 {
            Some(DataRisk::RecentWrites)
        } else {
            (copies <= range.len() / 2).then_some(DataRisk::FewCopies)
        };
        // A replica that lags may report a divergence that has ended.
        let newest = reports().max_by_key(|(_, replica)| replica.applied);
        if newest.is_some_and(|(_, replica)| replica.divergence().is_some()) {
            return RangeHealth {
                is_available,
                may_fail: 0,
                current,
                risk: Some(DataRisk::Diverged),
            };
        }
        RangeHealth { is_available, may_fail: self.margin(&current, quorum), current, risk }
    }
}
