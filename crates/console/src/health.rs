//! The cluster's health in one sentence, for the console and for `admin status`.
//!
//! [`assess`] compares the configured replicas with the reports of the nodes that have responded:
//!
//! ```text
//! Degraded: node 3 is down; no data is at risk; no more nodes may fail.
//! ```
//!
//! Each range of keys is judged separately, and the worst range decides for its tables:
//!
//! | Tables | A range is available if | Nodes that may fail |
//! | --- | --- | --- |
//! | Strong, or a cache with `failover` | its leader serves, and reaches a majority | up-to-date replicas, less a majority |
//! | Eventual | a replica reaches its read and write quorums | replicas that are up, less the larger quorum |
//!
//! If links are broken, only the replicas that the worst connected replica can reach are counted.
//!
//! Doubt counts against the cluster: a node that sends no report contributes no replica.

mod sentence;
#[cfg(test)]
mod tests;

pub use self::sentence::numbered;

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The number of log entries by which an up-to-date follower may lag.
const LAG_ENTRIES_MAX: u64 = 1_000;

/// The same limit for a follower that is marked as inactive. It is not 0, because Raft clears the
/// mark of every follower once per election timeout, until the follower's next response.
const INACTIVE_LAG_ENTRIES_MAX: u64 = 16;

/// The time in ms by which an up-to-date replica of an eventual table may lag.
const LAG_MS_MAX: u64 = 5_000;

/// The configured replicas of tables that survive the same failures.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableLayout {
    /// The indexes of the tables.
    pub tables: Vec<u8>,
    /// The way in which the tables are replicated.
    pub kind: ReplicationKind,
    /// Whether a replica keeps its keys across a restart.
    pub is_on_disk: bool,
    /// The replicas of each range of keys.
    pub ranges: Vec<Vec<ReplicaPlace>>,
}

/// A way of replicating a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicationKind {
    /// A Raft group, or a single replica.
    Strong,
    /// A cache whose keys exist only on the leader. The other replicas only elect the leader.
    Failover,
    /// Independent replicas, each of which is a partition of its own.
    Eventual {
        /// The number of replicas that a read needs.
        read: u8,
        /// The number of replicas that a write needs.
        write: u8,
    },
}

/// The location of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReplicaPlace {
    /// The replica's partition.
    pub partition: u32,
    /// The node that holds the replica.
    pub node: u16,
}

/// A node's report about itself. The default describes a node that has not responded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeObservation {
    /// The node's id.
    pub id: u16,
    /// The node's condition.
    pub condition: NodeCondition,
    /// The other nodes to which the node has no working link.
    pub unreachable: Vec<u16>,
    /// The node's replicas.
    pub replicas: Vec<ReplicaObservation>,
}

/// The condition of a node, apart from its replicas and links.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeCondition {
    /// The node has sent no report.
    #[default]
    Missing,
    /// The node has no problem.
    Up,
    /// The node does not serve clients yet.
    Starting,
    /// The node is shutting down.
    Stopping,
    /// The node's log is waiting for the disk.
    DiskStalled,
    /// The node rejects writes because its tables are full, or because of a memory alarm.
    OutOfMemory,
    /// The node's disk is running out of space.
    DiskLow,
    /// The node's certificate has expired, so new connections fail.
    CertificateExpired,
}

/// A replica's report. The fields are named as in `/status`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicaObservation {
    /// The partition.
    pub id: u32,
    /// Whether the replica is the leader and serves requests.
    pub serving: bool,
    /// The leader's node, as known to the replica.
    pub leader: Option<u16>,
    /// Whether the replica is not a voter in its own configuration, because it replaces a replica
    /// that has lost data. `voters` cannot show this, because it lists nodes. A replica of an
    /// eventual table is rebuilding until it has been refilled.
    pub rebuilding: bool,
    /// The Raft term.
    pub term: u64,
    /// The nodes of the voting replicas.
    pub voters: Vec<u16>,
    /// The nodes of the replicas that do not vote yet.
    pub learners: Vec<u16>,
    /// The progress of the followers, if the replica is the leader.
    pub followers: Vec<FollowerObservation>,
    /// The progress of the other replicas, for an eventual table.
    pub peer_replicas: Vec<PeerObservation>,
}

/// A follower's progress, as known to its leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowerObservation {
    /// The follower's node.
    pub node: u16,
    /// The number of log entries that the follower has not acknowledged.
    pub lag: u64,
    /// Whether the follower has responded in the current election timeout.
    pub active: bool,
    /// Whether the follower is waiting for a snapshot.
    pub awaits_snapshot: bool,
    /// Whether the follower has acknowledged no entry to this leader, so that their logs may differ.
    pub is_unmatched: bool,
}

/// The progress of another replica of an eventual table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerObservation {
    /// The other replica's node.
    pub node: Option<u16>,
    /// The time in ms for which the other replica has lacked a write.
    pub lag_ms: u64,
}

/// The result of [`assess`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ClusterHealth {
    /// The summary in one word.
    pub level: HealthLevel,
    /// The level, the problems, the risk to data, and the number of nodes that may fail.
    pub sentence: String,
    /// Whether a failure has left acknowledged writes out of reach, or on too few replicas. A table
    /// that is configured with one replica counts only while one of its nodes is missing.
    pub data_at_risk: bool,
    /// The number of further nodes that may fail, whichever they are, without an outage of any
    /// table.
    pub may_fail: usize,
    /// The partitions that cannot be served.
    pub unavailable: Vec<u32>,
    /// The partitions that are served, but lack an up-to-date replica.
    pub under_replicated: Vec<u32>,
}

/// The cluster's health in one word.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum HealthLevel {
    /// All nodes are up, and all replicas are up to date.
    Healthy,
    /// All keys are served, but a node, a link or a replica has a problem.
    Degraded,
    /// Some keys cannot be served.
    Unavailable,
    /// No node serves clients yet.
    Forming,
}

/// A reason why data is at risk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum DataRisk {
    /// The only copy was in the memory of a missing node.
    MemoryMissing,
    /// The only copy is on the disk of a missing node.
    DiskMissing,
    /// The missing nodes are enough to have acknowledged a write by themselves.
    RecentWrites,
    /// Too many replicas are catching up.
    FewCopies,
}

/// The state of one range of keys.
struct RangeHealth {
    is_available: bool,
    /// The nodes with an up-to-date replica.
    current: BTreeSet<u16>,
    may_fail: usize,
    risk: Option<DataRisk>,
}

/// The states of all ranges, combined.
#[derive(Default)]
struct Findings {
    unavailable: BTreeSet<u32>,
    under_replicated: BTreeSet<u32>,
    unavailable_tables: BTreeSet<u8>,
    /// The nodes that lack an up-to-date replica of an available range.
    behind: BTreeSet<u16>,
    /// The tables that each risk concerns.
    risks: BTreeMap<DataRisk, BTreeSet<u8>>,
    /// The number of nodes that may fail, by table.
    may_fail: BTreeMap<u8, usize>,
}

/// The reports of all nodes, indexed.
struct Observations<'a> {
    nodes: BTreeMap<u16, &'a NodeObservation>,
    replicas: BTreeMap<ReplicaPlace, &'a ReplicaObservation>,
}

/// Returns the cluster's health. `nodes` must list every configured node.
pub fn assess(layout: &[TableLayout], nodes: &[NodeObservation]) -> ClusterHealth {
    let seen = Observations::new(nodes);
    let mut findings = Findings::default();
    for tables in layout {
        for range in &tables.ranges {
            findings.add(tables, range, seen.judge(tables, range));
        }
    }
    let is_starting = |id| seen.condition(id) == NodeCondition::Starting;
    // A node whose map is out of date may still try to reach a removed node.
    let is_member = |id| seen.nodes.contains_key(id);
    let level = if seen.responding().count() > 0 && seen.responding().all(is_starting) {
        HealthLevel::Forming
    } else if !findings.unavailable.is_empty() {
        HealthLevel::Unavailable
    } else if nodes.iter().all(|node| node.condition == NodeCondition::Up)
        && !nodes.iter().flat_map(|node| &node.unreachable).any(is_member)
        && findings.under_replicated.is_empty()
    {
        HealthLevel::Healthy
    } else {
        HealthLevel::Degraded
    };
    // Tables with different quorums can share a partition.
    let under_replicated = findings.under_replicated.difference(&findings.unavailable);
    ClusterHealth {
        level,
        sentence: sentence::compose(level, layout, &seen, &findings),
        data_at_risk: level != HealthLevel::Forming && !findings.risks.is_empty(),
        may_fail: findings.may_fail.values().copied().min().unwrap_or(0),
        unavailable: findings.unavailable.iter().copied().collect(),
        under_replicated: under_replicated.copied().collect(),
    }
}

impl Findings {
    fn add(&mut self, layout: &TableLayout, range: &[ReplicaPlace], health: RangeHealth) {
        let partitions = range.iter().map(|place| place.partition);
        if !health.is_available {
            self.unavailable.extend(partitions);
            self.unavailable_tables.extend(&layout.tables);
        } else if health.current.len() < range.len() {
            self.under_replicated.extend(partitions);
            let nodes = range.iter().map(|place| place.node);
            self.behind.extend(nodes.filter(|node| !health.current.contains(node)));
        }
        // A cache is expected to lose its keys.
        if let Some(risk) = health.risk.filter(|_| layout.kind != ReplicationKind::Failover) {
            self.risks.entry(risk).or_default().extend(&layout.tables);
        }
        let may_fail = if health.is_available { health.may_fail } else { 0 };
        for table in &layout.tables {
            let least = self.may_fail.entry(*table).or_insert(may_fail);
            *least = may_fail.min(*least);
        }
    }
}

impl<'a> Observations<'a> {
    fn new(nodes: &'a [NodeObservation]) -> Observations<'a> {
        let replicas = nodes.iter().flat_map(|node| {
            let place = |partition| ReplicaPlace { partition, node: node.id };
            node.replicas.iter().map(move |replica| (place(replica.id), replica))
        });
        let nodes = nodes.iter().map(|node| (node.id, node)).collect();
        Observations { nodes, replicas: replicas.collect() }
    }

    fn condition(&self, node: u16) -> NodeCondition {
        self.nodes.get(&node).map_or(NodeCondition::Missing, |node| node.condition)
    }

    fn is_missing(&self, node: u16) -> bool {
        self.condition(node) == NodeCondition::Missing
    }

    fn responding(&self) -> impl Iterator<Item = u16> {
        self.nodes.keys().copied().filter(|node| !self.is_missing(*node))
    }

    /// Returns whether the node's replicas can be relied on to survive another node's failure.
    fn is_sound(&self, node: u16) -> bool {
        use NodeCondition::{CertificateExpired, DiskLow, OutOfMemory, Up};
        matches!(self.condition(node), Up | OutOfMemory | DiskLow | CertificateExpired)
    }

    /// Returns whether neither node reports that the link between them is broken.
    fn are_linked(&self, one: u16, other: u16) -> bool {
        let lacks = |from, to| self.nodes.get(&from).is_some_and(|n| n.unreachable.contains(&to));
        !lacks(one, other) && !lacks(other, one)
    }

    /// Returns whether a node has responded, or is linked to a node that has. A node can run
    /// although its report is missing, for example if a firewall blocks its HTTP port.
    fn is_running(&self, node: u16) -> bool {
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

    fn judge(&self, layout: &TableLayout, range: &[ReplicaPlace]) -> RangeHealth {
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
        let is_leaving = |one: &&ReplicaObservation| one.voters.iter().any(|at| *at != place.node);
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
                let follows_missing_node = |(node, replica): &(u16, &ReplicaObservation)| {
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
        RangeHealth { is_available, may_fail: self.margin(&current, quorum), current, risk }
    }
}

impl ReplicaObservation {
    /// Returns whether a node has a complete, voting replica, according to this leader.
    fn has_copy(&self, node: u16) -> bool {
        self.voters.contains(&node)
            && !self.learners.contains(&node)
            && !self.followers.iter().any(|one| one.node == node && one.awaits_snapshot)
    }

    /// Returns whether a node's replica is complete and keeps up with this leader.
    pub fn is_up_to_date(&self, node: u16) -> bool {
        let keeps_up = |one: &FollowerObservation| {
            let lag_max = if one.active { LAG_ENTRIES_MAX } else { INACTIVE_LAG_ENTRIES_MAX };
            !one.is_unmatched && one.lag <= lag_max
        };
        self.has_copy(node) && self.followers.iter().filter(|one| one.node == node).all(keeps_up)
    }
}
