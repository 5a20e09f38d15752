//! A node's copy of eventual tables.
//!
//! Copies compare themselves by the leaves of a hash tree (Merkle 1987; as in Dynamo, DeCandia et al., SOSP
//! 2007): each leaf stands for the keys whose hashes begin alike, and is the sum of the digests of their
//! records. A write changes one leaf, so the leaves are always up to date.

use super::context::{Context, Dot};
use super::news::News;
use super::progress::{CopyAddress, CopyProgress};
use super::record::{Record, RecordDigest, SiblingRule};
use crate::tables::{KeyHasher, Tables};
use quorate_base::ids::{Millis, PartitionId, ReplicaId, TABLES, TableIndex, WriterName};
use quorate_base::rules::{Rule, kept};
use std::borrow::Cow;

/// Bits of a key's hash that name its leaf.
pub const LEAF_BITS: u32 = 10;

/// What a partition knows that is a copy of eventual tables. Their keys hold [`Record`]s as strings.
#[derive(Debug)]
pub struct EventualCopy {
    /// The replica that this copy is.
    pub replica: ReplicaId,
    /// The lowest partition id among the copies of the same keys.
    pub group: PartitionId,
    /// Its watermark and other durable replication state.
    pub progress: CopyProgress,
    /// An upper bound for the timestamp of its last own write, if there may be one.
    pub written_at: Option<Millis>,
    /// Under which other numbers it writes, and in which terms of its log; the earliest first.
    pub writers: Vec<WriterName>,
    /// How concurrent writes are shown, for each eventual table.
    pub rules: [Option<SiblingRule>; TABLES],
    /// Where ordinary commands are run on one of a key's values.
    pub desk: Box<Tables>,
    /// Writes of other copies that met some made here at the same time.
    pub conflicts: u64,
    /// How often a key has changed here.
    pub changes: u64,
    /// What was written here, and other copies have not been told.
    pub news: News,
    /// The sum of the digests of each leaf's records. Those of deleted keys count nothing, so that a copy
    /// which has forgotten one is no different.
    leaves: Vec<u64>,
    /// Keys of each table that were deleted, and are not forgotten yet.
    deleted: [usize; TABLES],
    hasher: KeyHasher,
    /// Where a record is put together.
    pub scratch: Vec<u8>,
}

/// A node of the hash tree: the leaves whose numbers begin with these bits. It goes by one number, as in a heap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TreeNode {
    /// How many bits: at least one.
    pub depth: u32,
    /// The bits.
    pub bits: u64,
}

impl TreeNode {
    /// The node above this leaf at a depth.
    pub fn above(leaf: u64, depth: u32) -> TreeNode {
        TreeNode { depth, bits: leaf >> (LEAF_BITS - depth) }
    }

    /// Its number.
    pub fn number(self) -> u64 {
        1 << self.depth | self.bits
    }

    /// The node with this number, if there is one.
    pub fn numbered(number: u64) -> Option<TreeNode> {
        let depth = number.checked_ilog2().filter(|depth| (1..=LEAF_BITS).contains(depth))?;
        Some(TreeNode { depth, bits: number ^ 1 << depth })
    }
}

impl EventualCopy {
    /// The copy that a replica is which holds these tables.
    pub fn new(
        (replica, group): (ReplicaId, PartitionId),
        mut progress: CopyProgress,
        rules: [Option<SiblingRule>; TABLES],
        tables: &Tables,
    ) -> EventualCopy {
        progress.add_writer(replica);
        let hasher = tables.hasher();
        let desk = Box::new(Tables::new(hasher));
        let leaves = vec![0; 1 << LEAF_BITS];
        let (news, deleted) = (News::default(), [0; TABLES]);
        let mut copy = EventualCopy {
            replica,
            group,
            progress,
            written_at: None,
            writers: Vec::new(),
            rules,
            desk,
            conflicts: 0,
            changes: 0,
            news,
            leaves,
            deleted,
            hasher,
            scratch: Vec::new(),
        };
        for table in TableIndex::all().filter(|table| rules[table.index()].is_some()) {
            tables.for_each(table, &mut |item| {
                let hash = hasher.hash(item.key());
                copy.change((table, hash), &[], item.value().content());
            });
        }
        copy
    }

    /// The record of a key with this hash was this, and is that; empty if there is none.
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

    /// A number that tells records of a key with this hash apart; 0 if it is deleted, or was never written.
    pub fn digest(&self, (table, hash): (TableIndex, u64), record: &[u8]) -> u64 {
        let digest = RecordDigest::of(record, self.hasher);
        if digest.siblings == 0 {
            return 0;
        }
        // Odd factors lose nothing (Steele and Vigna 2021).
        let key = hash.wrapping_add(table.index() as u64).wrapping_mul(0xd134_2543_de82_ef95);
        (digest.sum ^ key).max(1)
    }

    /// What follows is from this term of its log.
    pub fn begin_term(&mut self, term: u64) {
        if let Some(writer) = self.writers.iter().rfind(|writer| term > writer.after) {
            self.replica = ReplicaId::new(self.replica.node(), writer.number);
            self.progress.add_writer(self.replica);
        }
    }

    /// Returns the address that messages to this copy must carry.
    pub fn address(&self) -> CopyAddress {
        self.progress.address(self.replica)
    }

    /// Resets the state that describes the keys, after all tables were cleared.
    pub(crate) fn flush(&mut self) {
        self.leaves.fill(0);
        (self.deleted, self.news) = ([0; TABLES], News::default());
        self.changes += 1;
        self.progress.flush();
    }

    /// Whether `record` can be removed: the watermark covers it, and its values have expired by `horizon`.
    pub fn is_garbage(&self, table: TableIndex, record: &Record, horizon: Millis) -> bool {
        let has_expired = |expires: Option<Millis>| expires.is_some_and(|at| at <= horizon);
        let is_dead = match self.rules[table.index()] {
            Some(SiblingRule::Merged) => has_expired(record.merged_expiry()),
            _ => record.siblings().iter().all(|one| has_expired(one.expires)),
        };
        let is_covered = self.progress.watermark().covers(record.seen());
        is_dead && (is_covered || !kept(Rule::TombstonesWaitForTheWatermark))
    }

    /// Returns the tombstone to send for a key without a record, which may have been collected.
    ///
    /// It deletes the writes below the watermark. Writers with a final watermark are left to anti-entropy,
    /// so that the tombstone does not grow with every past loss of data.
    fn implied_tombstone(&self) -> Vec<u8> {
        let mut seen = Context::default();
        let dots = self.progress.watermark().dots();
        dots.filter(|dot| *dot != Dot::last_possible(dot.replica)).for_each(|dot| seen.add(dot));
        let mut tombstone = Record::default();
        tombstone.delete(&seen);
        tombstone.to_bytes()
    }

    /// The sums of all leaves.
    pub fn leaves(&self) -> &[u64] {
        &self.leaves
    }

    /// How many keys of the table are deleted, and not forgotten yet.
    pub fn deleted(&self, table: TableIndex) -> usize {
        self.deleted[table.index()]
    }
}

/// The leaf of a key with this hash.
pub(crate) fn leaf_of(hash: u64) -> usize {
    (hash >> (u64::BITS - LEAF_BITS)) as usize
}

impl Tables {
    /// Returns the record of a key for another copy, or the implied tombstone if the key has no record.
    pub fn record_to_send(&self, table: TableIndex, name: &[u8]) -> Cow<'_, [u8]> {
        match (self.content(self.key(table, name)), self.eventual()) {
            ([], Some(copy)) => copy.implied_tombstone().into(),
            (record, _) => record.into(),
        }
    }
}

impl Record {
    /// Takes a value written at `stamp` by a client that has seen `read`; none deletes.
    pub fn replace(
        &mut self,
        read: &Context,
        value: Option<(Vec<u8>, Option<Millis>)>,
        (replica, stamp): (ReplicaId, Millis),
    ) {
        match value {
            Some((value, expires)) => {
                let sibling = self.written(self.at(replica, stamp), expires, value);
                self.write(read, sibling);
            }
            None => self.delete(read),
        }
    }
}
