//! The replication state of one replica of eventually consistent tables: its watermark, its address
//! and the retired writers (the ids under which replicas wrote before they lost data).
//!
//! Replication messages can arrive arbitrarily late. Two rules keep them from restoring deleted
//! data:
//!
//! 1. **Watermark.** This is a version vector. Every write that it covers is either held by the
//!    replica, or was replaced or deleted. The replica therefore drops such a write if it does not
//!    hold it, and needs no tombstone to do so. This is the node clock of Gonçalves et al.,
//!    "DottedDB: Anti-Entropy without Merkle Trees, Deletes without Tombstones" (SRDS 2017), with
//!    one number per writer.
//!
//! 2. **Address.** This is the replica's writer id and flush count. Messages with another address
//!    are rejected. It changes when the replica is cleared, as by `FLUSHALL`, or may have lost
//!    data.
//!
//! `docs/internals/eventual.md` describes the whole protocol.

use super::context::{Context, Dot};
use super::record::SiblingRule;
use quorate_base::ids::{Millis, PartitionId, ReplicaId};
use quorate_base::rules::{Rule, enabled};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The identity of a replica between two flushes or losses of data. No address is used twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaAddress {
    /// The id under which the replica writes.
    pub writer: ReplicaId,
    /// The number of times that all of the replica's tables have been cleared. It makes the replica
    /// reject messages from before a flush.
    pub flushes: u64,
}

impl ReplicaAddress {
    /// A placeholder that matches no replica. The receiver rejects it and returns its real address.
    pub const UNKNOWN: ReplicaAddress = ReplicaAddress { writer: ReplicaId(0), flushes: 0 };

    /// Appends the address as 16 bytes.
    pub fn write(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.writer.0.to_le_bytes());
        out.extend_from_slice(&self.flushes.to_le_bytes());
    }

    /// Takes an address from the front of `bytes`.
    pub fn read(bytes: &mut &[u8]) -> Option<ReplicaAddress> {
        Some(ReplicaAddress { writer: ReplicaId(take_u64(bytes)?), flushes: take_u64(bytes)? })
    }
}

/// Takes a little-endian number from the front of `bytes`.
pub fn take_u64(bytes: &mut &[u8]) -> Option<u64> {
    let (number, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(u64::from_le_bytes(*number))
}

/// The sender and the receiver of a replication message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicationEnvelope {
    /// The sender's writer id.
    pub from: ReplicaId,
    /// The receiver's address, as the sender knows it.
    pub to: ReplicaAddress,
}

impl ReplicationEnvelope {
    /// Encodes the envelope as 24 bytes.
    pub fn to_bytes(self) -> Vec<u8> {
        let mut bytes = self.from.0.to_le_bytes().to_vec();
        self.to.write(&mut bytes);
        bytes
    }

    /// Decodes an envelope.
    pub fn read(mut bytes: &[u8]) -> Option<ReplicationEnvelope> {
        let from = ReplicaId(take_u64(&mut bytes)?);
        Some(ReplicationEnvelope { from, to: ReplicaAddress::read(&mut bytes)? })
    }
}

/// The outcome of a replication message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicationReply {
    /// The receiver applied the whole message.
    Applied,
    /// The receiver rejected the message and returned its current address.
    Misaddressed(ReplicaAddress),
    /// The outcome is unknown, or an error.
    Failed,
}

/// The last message of an anti-entropy round: the sender's state when the round began.
///
/// The receiver now has every write that the sender held then, so it can adopt the watermark.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoundSummary {
    /// The timestamp of the sender's last applied operation.
    pub timestamp: Millis,
    /// The sender's watermark.
    pub watermark: Context,
    /// The writers whose messages the sender rejects.
    pub retired: BTreeSet<ReplicaId>,
    /// The number of further retired writers, which an earlier summary has named.
    pub omitted: usize,
    /// The sender's partition, or `None` in a summary that a replica applies to itself.
    pub sender: Option<PartitionId>,
}

impl RoundSummary {
    /// Returns the part of this summary that is new to a replica that has applied `earlier`.
    ///
    /// Every crash of a node adds a writer for good. Whole summaries would therefore make the log
    /// of an old cluster grow faster than that of a new one.
    pub fn since(&self, earlier: &RoundSummary) -> RoundSummary {
        let mut watermark = Context::default();
        for dot in self.watermark.dots().filter(|dot| !earlier.watermark.contains(*dot)) {
            watermark.add(dot);
        }
        let retired = &self.retired - &earlier.retired;
        let omitted = self.omitted + self.retired.len() - retired.len();
        RoundSummary { watermark, retired, omitted, ..*self }
    }

    /// Encodes the summary.
    pub fn to_bytes(&self) -> Vec<u8> {
        // These types always serialise, and the receiver rejects an empty summary.
        rmp_serde::to_vec(self).unwrap_or_default()
    }

    /// Decodes a summary.
    pub fn read(bytes: &[u8]) -> Option<RoundSummary> {
        rmp_serde::from_slice(bytes).ok()
    }
}

/// A replica's record of the last anti-entropy round that a peer completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct CompletedRound {
    timestamp: Millis,
    /// The size of the sender's set of retired writers. That set is a subset of the receiver's, so
    /// equal sizes mean equal sets.
    retired: usize,
}

/// The replication state of a replica. Only logged operations change it, and snapshots contain it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationProgress {
    flushes: u64,
    /// The watermark, with an entry for every writer that this replica knows.
    watermark: Context,
    /// Writers that have a successor on their node, because the node lost data. Their messages are
    /// rejected.
    retired: BTreeSet<ReplicaId>,
    /// The writer id that the log named last.
    writer: Option<ReplicaId>,
    /// Earlier writers that handed the log to another node, and whose watermark is not final yet.
    predecessors: BTreeSet<ReplicaId>,
    /// The last round from each other replica.
    rounds: BTreeMap<PartitionId, CompletedRound>,
}

impl ReplicationProgress {
    /// Returns the watermark. Every write at or below it is held by this replica, or was replaced
    /// or deleted.
    pub fn watermark(&self) -> &Context {
        &self.watermark
    }

    /// Returns the address of this replica while it writes as `writer`.
    pub fn address(&self, writer: ReplicaId) -> ReplicaAddress {
        ReplicaAddress { writer, flushes: self.flushes }
    }

    /// Returns the summary for an anti-entropy round that begins now, to be sent as the round's
    /// last message.
    pub fn summary(&self, timestamp: Millis) -> RoundSummary {
        RoundSummary {
            timestamp,
            watermark: self.watermark.clone(),
            retired: self.retired.clone(),
            ..RoundSummary::default()
        }
    }

    /// Returns the writer id that the log named last, if it has named any.
    pub fn logged_writer(&self) -> Option<ReplicaId> {
        self.writer
    }

    /// Records that the log continues under `writer` instead of `previous`.
    pub(crate) fn set_writer(&mut self, previous: ReplicaId, writer: ReplicaId) {
        self.add_writer(writer);
        self.writer = Some(writer);
        self.predecessors.remove(&writer);
        if previous.node() != writer.node() {
            self.predecessors.insert(previous);
        } else if previous != writer {
            self.retired.insert(previous);
        }
    }

    /// Returns a dot above all writes of each writer that has handed this log over. The replica
    /// holds all these writes. The dots are final once the writers' nodes have left the Raft group.
    pub fn predecessors(&self) -> impl Iterator<Item = Dot> {
        self.predecessors.iter().copied().map(Dot::last_possible)
    }

    /// Returns whether messages from `writer` are rejected.
    pub fn is_retired(&self, writer: ReplicaId) -> bool {
        self.retired.contains(&writer)
    }

    /// Gives `writer` an entry in the watermark, so that it can be retired later. The entry has
    /// number 1, which covers no write.
    pub fn add_writer(&mut self, writer: ReplicaId) {
        self.watermark.add(Dot { replica: writer, number: 1 });
    }

    /// Raises the watermark of this replica's own writer to just below its writes at `now`.
    pub fn advance(&mut self, own: ReplicaId, now: Millis) {
        self.watermark.add(Dot::before(own, now));
    }

    /// Records that the summary's sender has completed an anti-entropy round to this replica, and
    /// merges the summary's watermark and retired writers into this replica's.
    pub fn complete_round(&mut self, summary: RoundSummary) {
        let RoundSummary { timestamp, watermark, retired, omitted, sender } = summary;
        if let Some(sender) = sender {
            let retired = retired.len().saturating_add(omitted);
            self.rounds.insert(sender, CompletedRound { timestamp, retired });
        }
        self.watermark.join(&watermark);
        self.retired.extend(retired);
        self.predecessors.retain(|one| !self.watermark.contains(Dot::last_possible(*one)));
    }

    /// Returns whether each of the `peers` other replicas has completed a round to this one. Until
    /// then, a replica that began empty may lack old writes.
    pub fn has_round_of_each(&self, peers: usize) -> bool {
        self.rounds.len() >= peers
    }

    /// Returns the earliest start time among the last rounds of the `peers` other replicas, or 0 if
    /// one of them has not completed a round. All of their writes before that timestamp have
    /// arrived at this replica.
    pub fn synced_until(&self, peers: usize) -> Millis {
        if !self.has_round_of_each(peers) {
            return Millis(0);
        }
        self.rounds.values().map(|round| round.timestamp).min().unwrap_or(Millis::LATEST)
    }

    /// Returns a dot above all writes of each retired writer whose watermark can now be made final.
    ///
    /// That is possible once all `peers` other replicas have completed an anti-entropy round to
    /// this one after they began to reject the writer. From then on, no unseen write of that writer
    /// can arrive at this replica.
    pub fn drained_writers(&self, peers: usize) -> impl Iterator<Item = Dot> {
        let agrees = |round: &&CompletedRound| round.retired == self.retired.len();
        let is_drained = self.rounds.values().filter(agrees).count() >= peers;
        let last = self.retired.iter().copied().map(Dot::last_possible);
        last.filter(move |dot| is_drained && !self.watermark.contains(*dot))
    }

    /// Records that all tables were cleared. This changes the address and makes the watermark cover
    /// all writes of retired writers, so that late messages cannot restore the keys.
    pub(crate) fn flush(&mut self) {
        self.flushes += u64::from(enabled(Rule::FlushesChangeTheAddress));
        self.retired.iter().for_each(|writer| self.watermark.add(Dot::last_possible(*writer)));
    }
}

/// The first block in the backup image of a replica. A restore needs it to merge the replicas of a
/// partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageWatermark {
    /// The lowest partition id among the replicas of the same keys.
    pub group: PartitionId,
    /// The replica's watermark.
    pub watermark: Context,
    /// The rule of each eventual table, by index, with which an export selects a key's value.
    pub rules: Vec<Option<SiblingRule>>,
}
