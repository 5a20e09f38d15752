//! The state of one replica of a partition of eventual tables, whose replicas all accept writes and
//! converge asynchronously.
//!
//! Anti-entropy compares replicas by the leaves of a Merkle tree (Merkle 1987; as in Dynamo,
//! DeCandia et al., SOSP 2007). Each leaf covers the keys with one hash prefix and holds the sum of
//! the digests of their versioned values. Each change of a key updates its leaf, so the leaves are
//! always current.

use super::{KeyHasher, Tables};
use crate::eventual::context::{Context, Dot};
use crate::eventual::delta::ReplicationDelta;
use crate::eventual::progress::{ReplicaAddress, ReplicationProgress};
use crate::eventual::record::{Record, RecordDigest, SiblingRule};
use quorate_base::ids::{Millis, PartitionId, ReplicaId, TABLES, TableIndex};
use quorate_base::rules::{Rule, enabled};
use std::borrow::Cow;

/// The number of leading bits of a key's hash that select its leaf.
pub const LEAF_BITS: u32 = 10;

/// The additional state of a partition that is a replica of eventual tables. Their keys hold
/// [`Record`]s encoded as strings.
#[derive(Debug)]
pub struct EventualReplica {
    /// The id under which the current log entries write.
    pub replica: ReplicaId,
    /// The id under which this node writes while it leads. It differs from `replica` during a move,
    /// and while the log of an earlier id is replayed.
    pub own: ReplicaId,
    /// Whether a power failure may have removed entries from the log, and no later term has begun.
    pub may_have_lost_writes: bool,
    /// The lowest partition id among the replicas of the same keys.
    pub group: PartitionId,
    /// The watermark and other durable replication state.
    pub progress: ReplicationProgress,
    /// An upper bound on the timestamp of the last local write, or `None` if there was none. It
    /// shows whether the replica's own watermark still has to advance.
    pub written_at: Option<Millis>,
    /// The conflict resolution rule of each eventual table.
    pub rules: [Option<SiblingRule>; TABLES],
    /// Scratch tables in which ordinary commands run against one of a key's values.
    pub scratch_tables: Box<Tables>,
    /// The number of records from other replicas that were concurrent with a value held here. It is
    /// reported as a statistic.
    pub conflicts: u64,
    /// The number of key changes on this replica. Anti-entropy watches it to detect recent
    /// activity.
    pub changes: u64,
    /// The local writes that have not been sent to the other replicas.
    pub delta: ReplicationDelta,
    /// The sum of the record digests in each leaf. Tombstones contribute zero, so a replica that
    /// has collected a tombstone still matches one that has not.
    leaves: Vec<u64>,
    /// The number of uncollected tombstones in each table.
    deleted: [usize; TABLES],
    hasher: KeyHasher,
    /// A scratch buffer for encoding records.
    pub scratch: Vec<u8>,
}

/// A node of the Merkle tree, which covers the leaves whose numbers have a given bit prefix. Nodes
/// are numbered as in a binary heap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TreeNode {
    /// The length of the prefix in bits, at least 1.
    pub depth: u32,
    /// The prefix.
    pub bits: u64,
}

impl TreeNode {
    /// Returns the ancestor of `leaf` at `depth`.
    pub fn above(leaf: u64, depth: u32) -> TreeNode {
        TreeNode { depth, bits: leaf >> (LEAF_BITS - depth) }
    }

    /// Returns the node's heap number.
    pub fn number(self) -> u64 {
        1 << self.depth | self.bits
    }

    /// Returns the node with this heap number, or `None` if the number is out of range.
    pub fn numbered(number: u64) -> Option<TreeNode> {
        let depth = number.checked_ilog2().filter(|depth| (1..=LEAF_BITS).contains(depth))?;
        Some(TreeNode { depth, bits: number ^ 1 << depth })
    }
}

impl EventualReplica {
    /// Creates the replica state and computes the Merkle leaves from the records in `tables`.
    pub fn new(
        (own, group): (ReplicaId, PartitionId),
        mut progress: ReplicationProgress,
        rules: [Option<SiblingRule>; TABLES],
        tables: &Tables,
    ) -> EventualReplica {
        let replica = progress.logged_writer().unwrap_or(own);
        progress.add_writer(replica);
        let hasher = tables.hasher();
        let scratch_tables = Box::new(Tables::new(hasher));
        let leaves = vec![0; 1 << LEAF_BITS];
        let (delta, deleted) = (ReplicationDelta::default(), [0; TABLES]);
        let mut copy = EventualReplica {
            replica,
            own,
            may_have_lost_writes: false,
            group,
            progress,
            written_at: None,
            rules,
            scratch_tables,
            conflicts: 0,
            changes: 0,
            delta,
            leaves,
            deleted,
            hasher,
            scratch: Vec::new(),
        };
        for table in TableIndex::all().filter(|table| rules[table.index()].is_some()) {
            tables.keyspace.for_each(table, &mut |item| {
                let hash = hasher.hash(item.key());
                copy.change((table, hash), &[], item.value().content());
            });
        }
        copy
    }

    /// Updates the Merkle leaf and the tombstone count when a key's record changes from `before` to
    /// `after`. An empty slice means that there is no record.
    pub fn change(&mut self, (table, hash): (TableIndex, u64), before: &[u8], after: &[u8]) {
        let leaf = leaf_of(hash);
        self.changes += 1;
        for (record, adds) in [(before, false), (after, true)] {
            let digest = self.digest((table, hash), record);
            self.leaves[leaf] = match adds {
                true => self.leaves[leaf].wrapping_add(digest),
                false => self.leaves[leaf].wrapping_sub(digest),
            };
            if digest == 0 && !record.is_empty() {
                let deleted = &mut self.deleted[table.index()];
                *deleted = if adds { *deleted + 1 } else { deleted.saturating_sub(1) };
            }
        }
    }

    /// Returns the digest of a record combined with its key's hash and table. Returns 0 for a
    /// tombstone or a missing record.
    pub fn digest(&self, (table, hash): (TableIndex, u64), record: &[u8]) -> u64 {
        let digest = RecordDigest::of(record, self.hasher);
        if digest.siblings == 0 {
            return 0;
        }
        // Multiplication by an odd constant is a bijection (Steele and Vigna 2021).
        let key = hash.wrapping_add(table.index() as u64).wrapping_mul(0xd134_2543_de82_ef95);
        (digest.sum ^ key).max(1)
    }

    /// Switches to the writer id that a log entry names.
    pub fn set_writer(&mut self, writer: ReplicaId) {
        let previous = std::mem::replace(&mut self.replica, writer);
        self.progress.set_writer(previous, writer);
    }

    /// Returns the table's conflict resolution rule, or `None` if the table is not eventual.
    #[inline]
    pub(super) fn rule(&self, table: TableIndex) -> Option<SiblingRule> {
        *self.rules.get(table.index())?
    }

    /// Returns the address that messages to this replica must carry.
    pub fn address(&self) -> ReplicaAddress {
        self.progress.address(self.replica)
    }

    /// Resets the Merkle leaves, tombstone counts and unsent delta after all tables were cleared,
    /// and changes the replica's address.
    pub(super) fn flush(&mut self) {
        self.leaves.fill(0);
        (self.deleted, self.delta) = ([0; TABLES], ReplicationDelta::default());
        self.changes += 1;
        self.progress.flush();
    }

    /// Whether `record` can be removed: the watermark covers it, and its values have expired by
    /// `horizon`.
    pub fn is_garbage(&self, table: TableIndex, record: &Record, horizon: Millis) -> bool {
        let has_expired = |expires: Option<Millis>| expires.is_some_and(|at| at <= horizon);
        let is_dead = match self.rules[table.index()] {
            Some(SiblingRule::Merged) => has_expired(record.merged_expiry()),
            _ => record.siblings().iter().all(|one| has_expired(one.expires)),
        };
        let is_covered = self.progress.watermark().covers(record.seen());
        is_dead && (is_covered || !enabled(Rule::TombstonesWaitForTheWatermark))
    }

    /// Returns the tombstone to send for a key without a record, which may have been collected.
    ///
    /// It deletes the writes below the watermark. Writers whose watermark is final, meaning that it
    /// covers all their possible writes, are left to anti-entropy, so that the tombstone does not
    /// grow with every past loss of data.
    fn implied_tombstone(&self) -> Vec<u8> {
        let mut seen = Context::default();
        let dots = self.progress.watermark().dots();
        dots.filter(|dot| *dot != Dot::last_possible(dot.replica)).for_each(|dot| seen.add(dot));
        let mut tombstone = Record::default();
        tombstone.delete(&seen);
        tombstone.to_bytes()
    }

    /// Returns the digest sum of every leaf.
    pub fn leaves(&self) -> &[u64] {
        &self.leaves
    }

    /// Returns the number of uncollected tombstones in `table`.
    pub fn deleted(&self, table: TableIndex) -> usize {
        self.deleted[table.index()]
    }
}

/// Returns the index of the leaf that covers `hash`.
fn leaf_of(hash: u64) -> usize {
    (hash >> (u64::BITS - LEAF_BITS)) as usize
}

impl Tables {
    /// Returns the eventual replica state, if any.
    pub fn eventual(&self) -> Option<&EventualReplica> {
        self.eventual.as_deref()
    }

    /// Returns the table's conflict resolution rule, or `None` if the table is not eventual.
    #[inline]
    pub fn rule(&self, table: TableIndex) -> Option<SiblingRule> {
        self.eventual.as_ref().and_then(|copy| copy.rule(table))
    }

    /// Returns whether a table has any key, not counting tombstones.
    pub fn has_keys(&self, table: TableIndex) -> bool {
        self.keyspace.len(table) > self.eventual().map_or(0, |copy| copy.deleted(table))
    }

    /// Returns the number of items in the eventual tables, including tombstones.
    pub fn eventual_len(&self) -> usize {
        TableIndex::all()
            .filter(|table| self.rule(*table).is_some())
            .map(|table| self.keyspace.len(table))
            .sum()
    }

    /// Returns the record of a key for another replica, or the implied tombstone if the key has no
    /// record.
    pub fn record_to_send(&self, table: TableIndex, name: &[u8]) -> Cow<'_, [u8]> {
        match (self.keyspace.content(self.key(table, name)), self.eventual()) {
            ([], Some(copy)) => copy.implied_tombstone().into(),
            (record, _) => record.into(),
        }
    }
}
