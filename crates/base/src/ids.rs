//! Identifiers of nodes, tables, slots, partitions and transactions, and types for clock readings.
//!
//! Each has its own type, so that a partition cannot be passed where a slot is expected.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A node's id in `cluster.yaml`, starting at 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub u16);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A random number that identifies a cluster, and is shown as 16 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterId(pub u64);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A node's cluster id, and whether it is final.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterIdState {
    /// The node has no id, and links with no other node.
    #[default]
    Unknown,
    /// The node has not served under this id yet, and may still change it.
    Proposed(ClusterId),
    /// The node has formed or joined the cluster with this id.
    Settled(ClusterId),
}

impl ClusterIdState {
    /// Returns the id, whether it is proposed or settled.
    pub fn id(self) -> Option<ClusterId> {
        match self {
            ClusterIdState::Unknown => None,
            ClusterIdState::Proposed(id) | ClusterIdState::Settled(id) => Some(id),
        }
    }

    /// Returns the id if it is settled.
    pub fn settled(self) -> Option<ClusterId> {
        match self {
            ClusterIdState::Settled(id) => Some(id),
            ClusterIdState::Unknown | ClusterIdState::Proposed(_) => None,
        }
    }

    /// Makes a proposed id final.
    pub fn settle(&mut self) {
        *self = self.id().map_or(ClusterIdState::Unknown, ClusterIdState::Settled);
    }

    /// Returns whether a change to `next` abandons a proposal. The node must then forget its
    /// readiness and the incarnations that it has seen, which may belong to another cluster.
    pub fn is_abandoned_by(self, next: ClusterIdState) -> bool {
        matches!(self, ClusterIdState::Proposed(id) if next.id() != Some(id))
    }
}

/// The number of tables in a cluster. `SELECT` accepts `0..TABLES`.
pub const TABLES: usize = 16;

/// The number of tables including [`TableIndex::CATALOG`].
pub const STORED_TABLES: usize = TABLES + 1;

/// A table's index in `0..TABLES`, as given to `SELECT`.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(try_from = "u8", into = "u8")]
pub struct TableIndex(u8);

impl TableIndex {
    /// The internal table that stores scripts and functions. Clients cannot select it, and
    /// [`TableIndex::all`] omits it.
    pub const CATALOG: TableIndex = TableIndex(TABLES as u8);

    /// Returns all tables that a partition stores: the client tables and the catalog.
    pub fn stored() -> impl Iterator<Item = TableIndex> {
        (0..STORED_TABLES as u8).map(TableIndex)
    }

    /// Returns the client table with this index, or `None` if the index is not in `0..TABLES`. It
    /// never returns the catalog.
    pub fn new(index: u8) -> Option<TableIndex> {
        (usize::from(index) < TABLES).then_some(TableIndex(index))
    }

    /// Like [`TableIndex::new`], but also returns the catalog, whose keys a transaction may lock.
    #[inline]
    pub fn new_stored(index: u8) -> Option<TableIndex> {
        (usize::from(index) < STORED_TABLES).then_some(TableIndex(index))
    }

    /// Deserialises a client table or the catalog. The derived implementation rejects the catalog.
    pub fn deserialize_stored<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        TableIndex::new_stored(u8::deserialize(from)?)
            .ok_or_else(|| serde::de::Error::custom("invalid table: must be 0 to 16"))
    }

    /// Returns the index as a `usize`, for arrays of length [`TABLES`].
    #[inline]
    pub fn index(self) -> usize {
        usize::from(self.0)
    }

    /// Returns all client tables in ascending order.
    pub fn all() -> impl Iterator<Item = TableIndex> {
        (0..TABLES as u8).map(TableIndex)
    }
}

/// A set of tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableSet(u32);

impl FromIterator<TableIndex> for TableSet {
    fn from_iter<I: IntoIterator<Item = TableIndex>>(tables: I) -> TableSet {
        TableSet(tables.into_iter().fold(0, |bits, table| bits | 1 << table.0))
    }
}

impl TableSet {
    /// Adds a table.
    #[inline]
    pub fn insert(&mut self, table: TableIndex) {
        self.0 |= 1 << table.0;
    }

    /// Returns whether the table is in the set.
    #[inline]
    pub fn contains(self, table: TableIndex) -> bool {
        self.0 & (1 << table.0) != 0
    }

    /// Returns whether the set is empty.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns the tables that are in either set.
    pub fn union(self, other: TableSet) -> TableSet {
        TableSet(self.0 | other.0)
    }

    /// Returns the tables that are in both sets.
    pub fn intersection(self, other: TableSet) -> TableSet {
        TableSet(self.0 & other.0)
    }

    /// Returns whether all tables of this set are in `other`.
    pub fn is_subset(self, other: TableSet) -> bool {
        self.intersection(other) == self
    }

    /// Returns the client tables in the set, in ascending order. The catalog is omitted.
    pub fn iter(self) -> impl Iterator<Item = TableIndex> {
        TableIndex::all().filter(move |table| self.contains(*table))
    }
}

/// A table number that is out of range.
#[derive(Clone, Copy, Debug)]
pub struct InvalidTable(u8);

impl fmt::Display for InvalidTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "invalid table {}: must be 0 to 15", self.0)
    }
}

impl TryFrom<u8> for TableIndex {
    type Error = InvalidTable;
    fn try_from(index: u8) -> Result<Self, InvalidTable> {
        TableIndex::new(index).ok_or(InvalidTable(index))
    }
}

impl From<TableIndex> for u8 {
    fn from(table: TableIndex) -> u8 {
        table.0
    }
}

impl fmt::Display for TableIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// One of the 16384 hash slots of Redis Cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Slot(pub u16);

/// A raft term, which identifies one period of leadership of a partition. An unlogged lock is valid
/// only in the term that granted it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Term(pub u64);

/// The id of a partition: a range of slots that is replicated as a unit. A split or merge creates
/// new partitions, and ids are never reused, so an id always stands for the same slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PartitionId(pub u32);

impl PartitionId {
    /// An id that no partition has. While a table changes its storage class, its requests are
    /// addressed to this id, and are rejected.
    pub const CLOSED: PartitionId = PartitionId(u32::MAX);

    /// The number of [indexes](PartitionId::index), and so the most partitions that can exist at
    /// once.
    pub const INDEXES: usize = 1 << 14;

    /// Returns whether the id stands for a table that is changing its storage class.
    pub fn is_closed(self) -> bool {
        self == PartitionId::CLOSED
    }

    /// Returns an array index that no other existing partition has. Unlike ids, indexes are reused.
    #[inline]
    pub fn index(self) -> usize {
        self.0 as usize % PartitionId::INDEXES
    }
}

impl fmt::Display for PartitionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Wall-clock time in milliseconds since the Unix epoch.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Millis(pub u64);

impl Millis {
    /// The latest time that can be reported to clients, which use signed 64-bit integers.
    pub const LATEST: Millis = Millis(i64::MAX as u64);

    /// Returns this time plus `ms` milliseconds, or `None` on overflow.
    pub fn checked_add(self, ms: u64) -> Option<Millis> {
        self.0.checked_add(ms).map(Millis)
    }
}

/// A conservative measure of elapsed time, in milliseconds.
///
/// Each reading adds the advance of the wall clock or of the monotonic clock, whichever is larger.
/// Use it where overestimating is safer than underestimating.
#[derive(Clone, Copy, Debug)]
pub struct Elapsed {
    last: Now,
    ms: u64,
}

impl Elapsed {
    /// Starts measuring at `now`.
    pub fn since(now: Now) -> Elapsed {
        Elapsed { last: now, ms: 0 }
    }

    /// Advances to `now` and returns the total elapsed milliseconds.
    pub fn at(&mut self, now: Now) -> u64 {
        let mono = now.mono.saturating_sub(self.last.mono);
        let wall = now.wall.0.saturating_sub(self.last.wall.0);
        self.ms = self.ms.saturating_add(mono.max(wall));
        self.last = Now { wall: now.wall, mono: now.mono.max(self.last.mono) };
        self.ms
    }
}

/// A reading of a node's wall clock and monotonic clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// The wall-clock time, towards which log timestamps converge. It may be wrong, and may jump
    /// forwards or backwards.
    pub wall: Millis,
    /// The monotonic clock, in milliseconds from an arbitrary origin. All durations are measured
    /// with it. It advances at a constant rate, even while the process is stopped or the machine is
    /// suspended. Readings are not comparable across processes or nodes.
    pub mono: u64,
}

impl Now {
    /// Returns this reading with both clocks advanced by `ms` milliseconds.
    pub fn plus(self, ms: u64) -> Now {
        Now { wall: Millis(self.wall.0.saturating_add(ms)), mono: self.mono.saturating_add(ms) }
    }

    /// Returns whether either clock has reached `deadline`.
    ///
    /// Both clocks are checked because only the wall clock detects a paused virtual machine. As a
    /// consequence, a forward jump of the wall clock makes deadlines pass early.
    pub fn may_be_past(self, deadline: Now) -> bool {
        self.mono >= deadline.mono || self.wall >= deadline.wall
    }

    /// Returns how far the wall clock has moved relative to the monotonic clock since `earlier`, in
    /// milliseconds and in either direction.
    ///
    /// The clocks drift when the wall clock is adjusted. They also drift when a virtual machine is
    /// paused: the monotonic clock misses the pause, while the wall clock is corrected afterwards.
    pub fn drift_since(self, earlier: Now) -> u64 {
        let skew = |now: Now| i128::from(now.wall.0) - i128::from(now.mono);
        u64::try_from(skew(self).abs_diff(skew(earlier))).unwrap_or(u64::MAX)
    }
}

/// A number that identifies one run of a node's process and increases at every start.
///
/// It is the previous incarnation plus one, or the wall-clock time in milliseconds if that is
/// larger. It is persisted in the data directory before use.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Incarnation(pub u64);

impl Incarnation {
    /// The last incarnation of a node that has been removed from the cluster. No process has it.
    pub const REMOVED: Incarnation = Incarnation(u64::MAX - 1);

    /// A sentinel for replicated state, which survives node restarts and so belongs to no
    /// incarnation.
    pub const REPLICATED: Incarnation = Incarnation(0);

    /// Returns the next incarnation, for a process that starts at wall-clock time `wall`.
    #[must_use]
    pub fn next(self, wall: Millis) -> Incarnation {
        Incarnation(self.0.saturating_add(1).max(wall.0))
    }
}

/// The highest incarnation and replica generation observed for a node. The node's next process and
/// its new replicas must use higher values.
///
/// A node records both values in its data directory. If the directory is lost, the node relies on
/// the values that its peers remember. The wall clock is no substitute, because it may be behind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastSeen {
    /// The node's highest known incarnation.
    pub incarnation: Incarnation,
    /// The highest known generation of any of the node's replicas.
    pub generation: u32,
}

impl LastSeen {
    /// Merges two observations by taking the maximum of each field.
    #[must_use]
    pub fn merge(self, other: LastSeen) -> LastSeen {
        LastSeen {
            incarnation: self.incarnation.max(other.incarnation),
            generation: self.generation.max(other.generation),
        }
    }
}

/// The id of one attempt of a transaction. A retry keeps `sequence` and increments `attempt`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TxnId {
    /// The node whose Coordinator runs the transaction.
    pub node: NodeId,
    /// The incarnation of that node. A Coordinator's transactions do not survive a restart.
    pub incarnation: Incarnation,
    /// The sequence number that the Coordinator assigned. It also identifies the Coordinator's
    /// worker thread ([`CoordinatorId`]).
    pub sequence: u64,
    /// The attempt number, starting at 1.
    pub attempt: u32,
}

impl TxnId {
    /// Returns the Coordinator that runs the transaction.
    #[inline]
    pub fn coordinator(self) -> CoordinatorId {
        CoordinatorId::of(self.node, self.sequence)
    }
}

/// The id of a Coordinator. Each worker thread of a node has one.
///
/// Each Coordinator takes its sequence numbers from its own range: bits 55 to 62 hold the worker's
/// index. The top bit stays free for the tie-breakers of single operations ([`Age::tie`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CoordinatorId {
    /// The Coordinator's node.
    pub node: NodeId,
    /// The index of its worker thread.
    pub worker: u8,
}

impl CoordinatorId {
    const WORKER_SHIFT: u32 = 55;

    /// Returns the Coordinator of a node's first worker thread.
    pub fn first(node: NodeId) -> CoordinatorId {
        CoordinatorId { node, worker: 0 }
    }

    /// Returns the Coordinator on `node` whose range contains `sequence`.
    #[inline]
    pub fn of(node: NodeId, sequence: u64) -> CoordinatorId {
        CoordinatorId { node, worker: (sequence >> Self::WORKER_SHIFT) as u8 }
    }

    /// Returns the start of this Coordinator's range. Its first transaction has the next number.
    pub fn sequence_base(self) -> u64 {
        u64::from(self.worker) << Self::WORKER_SHIFT
    }
}

impl fmt::Display for TxnId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TxnId { node, incarnation, sequence, attempt } = self;
        let coordinator = self.coordinator();
        write!(f, "{node}.{}.", incarnation.0)?;
        if coordinator.worker > 0 {
            write!(f, "{}:", coordinator.worker)?;
        }
        write!(f, "{}.{attempt}", sequence - coordinator.sequence_base())
    }
}

/// The age of a request. A smaller value is older, and the older request wins a lock conflict.
///
/// `time` is a Lamport time (Lamport 1978) that is assigned at the first attempt and retained
/// across retries. `node` and `tie` only break ties, so that no two requests have the same age.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Age {
    /// Lamport time of the first attempt.
    pub time: u64,
    /// The node that assigned the time.
    pub node: NodeId,
    /// A tie-breaker between requests with the same node and time.
    pub tie: u64,
}

impl fmt::Display for Age {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}.{}", self.time, self.node, self.tie)
    }
}

/// The id of a replica in its raft group: a node id and a generation.
///
/// A replica that may have lost acknowledged writes must not rejoin under its old id. It rejoins as
/// a learner with a higher generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ReplicaId(pub u64);

/// A node's announcement of its current replica of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnnouncedReplica {
    /// The partition.
    pub partition: PartitionId,
    /// The revision of the cluster map that assigned the partition to the node, or 0 if the node
    /// has held it since the cluster was formed.
    pub since: u64,
    /// The replica's generation. The node's earlier generations no longer exist.
    pub generation: u32,
}

impl AnnouncedReplica {
    /// The value of `since` that announces the number of a writer id instead of a replica. Other
    /// nodes only record that the number is used.
    pub const WRITER: u64 = u64::MAX;
}

impl ReplicaId {
    /// Returns the id of the replica on `node` with the given generation.
    pub fn new(node: NodeId, generation: u32) -> ReplicaId {
        ReplicaId(u64::from(node.0) << 32 | u64::from(generation))
    }

    /// Returns the node that hosts the replica.
    pub fn node(self) -> NodeId {
        NodeId((self.0 >> 32) as u16)
    }

    /// Returns the generation, which increases whenever the node's replica restarts with empty
    /// state.
    pub fn generation(self) -> u32 {
        self.0 as u32
    }
}

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.generation() {
            0 => self.node().fmt(f),
            generation => write!(f, "{}.{generation}", self.node()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(wall: u64, mono: u64) -> Now {
        Now { wall: Millis(wall), mono }
    }

    #[test]
    fn elapsed_follows_the_faster_clock() {
        let mut elapsed = Elapsed::since(at(1_000, 10));
        assert_eq!(elapsed.at(at(1_005, 15)), 5);
        // A virtual machine was paused, and its wall clock has since been corrected.
        assert_eq!(elapsed.at(at(4_005, 16)), 3_005);
        // Time still elapses when the wall clock jumps backwards.
        assert_eq!(elapsed.at(at(5, 20)), 3_009);
        assert_eq!(elapsed.at(at(9, 20)), 3_013);
    }

    #[test]
    fn deadline_passes_on_either_clock() {
        let deadline = at(1_000, 10).plus(100);
        assert!(!at(1_099, 109).may_be_past(deadline));
        assert!(at(1_100, 50).may_be_past(deadline));
        assert!(at(0, 110).may_be_past(deadline));
    }
}
