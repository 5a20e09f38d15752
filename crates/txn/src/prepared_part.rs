//! The binary encoding of a *prepared part*: the locks and operations of a transaction on one
//! partition, as logged by its prepare.
//!
//! Every replica of the partition decodes the part, so the format is hand-written and decoding does
//! not allocate. The locks are stored consecutively, followed by the operations in the format of
//! [`EncodedOps`]. [`PreparedPart::read`] validates the framing and the locks. Each operation is
//! validated when it is decoded.
//!
//! The numbers below are field sizes in bytes. `checked` is the timestamp at which the part runs,
//! and the Coordinator has finished all its transactions numbered below `done below`.
//! [`PrepareHead`] explains the other fields.
//!
//! ```text
//! | txn, 22 | age, 18 | primary, 4 | primary's incarnation, 8 | done below, 8 | flags, 1 |
//! | checked, 8, if flagged | voters, 2 |
//! | participant count, 2 | 4 each .. | length of locks, 4 | locks .. | operations .. |
//!
//!   lock: | access, 1 | table or whole partition, 1 | key length, 4 | key |
//! ```

use crate::protocol::{LockKey, LockRequest, Prepare};
use quorate_base::ids::{Age, Incarnation, Millis, NodeId, PartitionId, TableIndex, TxnId};
use quorate_batch::Batch;
use quorate_batch::encoded_ops::EncodedOps;
use quorate_store::tables::Access;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use smallvec::SmallVec;

/// The size of an encoded transaction id, in bytes.
pub const TXN_BYTES: usize = 22;

/// The table number that marks a lock on the whole partition.
const WHOLE: u8 = u8::MAX;

/// The size of an encoded lock without its key, in bytes.
const LOCK_HEADER_BYTES: usize = 6;

/// The flag bit for [`PrepareHead::synced`]. The next bits are, in order: [`PrepareHead::replies`],
/// whether a timestamp follows, [`PrepareHead::is_direct`] and
/// [`PrepareHead::is_move`].
const SYNCED: u8 = 1;
const REPLIES: u8 = 2;
const CHECKED: u8 = 4;
const DIRECT: u8 = 8;
const MOVE: u8 = 16;

/// The fixed-size header of a prepare.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PrepareHead {
    /// The attempt to which the part belongs.
    pub txn: TxnId,
    /// The transaction's age, which is its priority in wound-wait.
    pub age: Age,
    /// The participant that determines the outcome if the Coordinator fails.
    pub primary: PartitionId,
    /// The incarnation of the primary's node when the transaction prepared.
    pub primary_incarnation: Incarnation,
    /// The Coordinator's low watermark: all its transactions with smaller sequence numbers have
    /// finished.
    pub done_below: u64,
    /// Whether some participant's writes must survive a power loss. If so, this partition must sync
    /// the transaction's records too.
    pub synced: bool,
    /// Whether the Coordinator needs this part's replies. False if it computed the client's replies
    /// itself, under the locks.
    pub replies: bool,
    /// The number of participants whose logged prepares commit the attempt. See
    /// [`Prepare::voters`].
    pub voters: u16,
    /// The timestamp at which the part runs, or `None` to use that of its log entry. See
    /// [`Prepare::checked`].
    pub checked: Option<Millis>,
    /// Whether the voters' leaders exchange their votes directly. See [`Prepare::is_direct`].
    pub is_direct: bool,
    /// See [`Prepare::is_move`].
    pub is_move: bool,
}

impl From<&Prepare> for PrepareHead {
    fn from(prepare: &Prepare) -> PrepareHead {
        let &Prepare { txn, age, primary, primary_incarnation, done_below, synced, .. } = prepare;
        let (replies, voters, checked) = (prepare.term.is_none(), prepare.voters, prepare.checked);
        PrepareHead {
            txn,
            age,
            primary,
            primary_incarnation,
            done_below,
            synced,
            replies,
            voters,
            checked,
            is_direct: prepare.is_direct,
            is_move: prepare.is_move,
        }
    }
}

/// A prepared part, borrowed from its log entry.
#[derive(Clone, Copy, Debug)]
pub struct PreparedPart<'a> {
    /// The fixed-size header, which identifies the attempt and its primary.
    pub head: PrepareHead,
    participants: &'a [u8],
    /// The locks that the intent holds.
    pub locks: LockRequests<'a>,
    /// The operations to apply if the attempt commits.
    pub ops: EncodedOps<'a>,
    /// The operations in encoded form.
    pub ops_bytes: &'a [u8],
}

impl<'a> PreparedPart<'a> {
    /// Returns all participants, the voters first.
    pub fn participants(&self) -> impl Iterator<Item = PartitionId> + use<'a> {
        let (ids, _) = self.participants.as_chunks::<4>();
        ids.iter().map(|id| PartitionId(u32::from_le_bytes(*id)))
    }

    /// Decodes a part that begins at offset `at` of its entry, or returns `None` if it is
    /// malformed. The individual operations are validated later, when they are decoded.
    pub fn read(content: &'a [u8], at: usize) -> Option<PreparedPart<'a>> {
        let (txn, rest) = read_txn(content)?;
        let (time, rest) = rest.split_first_chunk()?;
        let (node, rest) = rest.split_first_chunk()?;
        let (tie, rest) = rest.split_first_chunk()?;
        let (primary, rest) = rest.split_first_chunk()?;
        let (incarnation, rest) = rest.split_first_chunk()?;
        let (below, rest) = rest.split_first_chunk()?;
        let (&[flags], rest) = rest.split_first_chunk()?;
        let (checked, rest) = rest.split_at_checked(if flags & CHECKED == 0 { 0 } else { 8 })?;
        let (voters, rest) = rest.split_first_chunk()?;
        let (participants, rest) = rest.split_first_chunk()?;
        let participants = usize::from(u16::from_le_bytes(*participants)) * 4;
        let (participants, rest) = rest.split_at_checked(participants)?;
        let (locks, rest) = rest.split_first_chunk()?;
        let (locks, ops) = rest.split_at_checked(u32::from_le_bytes(*locks) as usize)?;
        let head = PrepareHead {
            txn,
            age: Age {
                time: u64::from_le_bytes(*time),
                node: NodeId(u16::from_le_bytes(*node)),
                tie: u64::from_le_bytes(*tie),
            },
            primary: PartitionId(u32::from_le_bytes(*primary)),
            primary_incarnation: Incarnation(u64::from_le_bytes(*incarnation)),
            done_below: u64::from_le_bytes(*below),
            synced: flags & SYNCED != 0,
            replies: flags & REPLIES != 0,
            is_direct: flags & DIRECT != 0,
            is_move: flags & MOVE != 0,
            voters: u16::from_le_bytes(*voters),
            checked: checked.first_chunk().map(|timestamp| Millis(u64::from_le_bytes(*timestamp))),
        };
        let runs = EncodedOps::read(ops, at)?;
        let locks = LockRequests::read(locks)?;
        Some(PreparedPart { head, participants, locks, ops: runs, ops_bytes: ops })
    }
}

/// Encodes a prepare of operations in the format that [`PreparedPart::read`] decodes.
pub fn put(out: &mut Vec<u8>, prepare: &Prepare, batch: &Batch, lock_requests: &[LockRequest]) {
    let head = PrepareHead::from(prepare);
    put_txn(out, head.txn);
    out.extend_from_slice(&head.age.time.to_le_bytes());
    out.extend_from_slice(&head.age.node.0.to_le_bytes());
    out.extend_from_slice(&head.age.tie.to_le_bytes());
    out.extend_from_slice(&head.primary.0.to_le_bytes());
    out.extend_from_slice(&head.primary_incarnation.0.to_le_bytes());
    out.extend_from_slice(&head.done_below.to_le_bytes());
    let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
    out.push(
        flag(head.synced, SYNCED)
            | flag(head.replies, REPLIES)
            | flag(head.is_direct, DIRECT)
            | flag(head.is_move, MOVE)
            | flag(head.checked.is_some(), CHECKED),
    );
    if let Some(timestamp) = head.checked {
        out.extend_from_slice(&timestamp.0.to_le_bytes());
    }
    out.extend_from_slice(&head.voters.to_le_bytes());
    out.extend_from_slice(&(prepare.participants.len() as u16).to_le_bytes());
    for participant in &prepare.participants {
        out.extend_from_slice(&participant.0.to_le_bytes());
    }
    let at = out.len();
    out.extend_from_slice(&[0; 4]);
    put_locks(out, lock_requests);
    let bytes = (out.len() - at - 4) as u32;
    out[at..at + 4].copy_from_slice(&bytes.to_le_bytes());
    batch.encode(out);
}

fn put_locks(out: &mut Vec<u8>, lock_requests: &[LockRequest]) {
    for lock_request in lock_requests {
        let (table, key) = match &lock_request.key {
            LockKey::Whole => (WHOLE, &[][..]),
            LockKey::Key(table, key) => (u8::from(*table), key.as_slice()),
        };
        out.extend_from_slice(&[u8::from(lock_request.access == Access::Write), table]);
        out.extend_from_slice(&(key.len() as u32).to_le_bytes());
        out.extend_from_slice(key);
    }
}

/// A validated list of encoded lock requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockRequests<'a>(&'a [u8]);

/// A lock request borrowed from its encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockRequestRef<'a> {
    /// Whether the lock is for reading or for writing.
    pub access: Access,
    /// The table and the key, or `None` for the whole partition.
    pub key: Option<(TableIndex, &'a [u8])>,
}

impl<'a> LockRequests<'a> {
    fn read(bytes: &'a [u8]) -> Option<LockRequests<'a>> {
        let mut rest = bytes;
        while !rest.is_empty() {
            (_, rest) = LockRequestRef::read(rest)?;
        }
        Some(LockRequests(bytes))
    }

    /// Returns the lock requests in order.
    pub fn iter(&self) -> impl Iterator<Item = LockRequestRef<'a>> + use<'a> {
        let mut rest = self.0;
        std::iter::from_fn(move || {
            let (lock_request, behind) = LockRequestRef::read(rest)?;
            rest = behind;
            Some(lock_request)
        })
    }
}

impl<'a> LockRequestRef<'a> {
    fn read(bytes: &'a [u8]) -> Option<(LockRequestRef<'a>, &'a [u8])> {
        let (&[access, table, ref len @ ..], rest) =
            bytes.split_first_chunk::<LOCK_HEADER_BYTES>()?;
        let (key, rest) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
        let access = if access == 0 { Access::Read } else { Access::Write };
        let key = match table {
            WHOLE => None,
            table => Some((TableIndex::new_stored(table)?, key)),
        };
        Some((LockRequestRef { access, key }, rest))
    }
}

impl From<LockRequestRef<'_>> for LockRequest {
    fn from(lock_request: LockRequestRef<'_>) -> LockRequest {
        let lock_key = match lock_request.key {
            None => LockKey::Whole,
            Some((table, key)) => LockKey::Key(table, key.to_vec()),
        };
        LockRequest { key: lock_key, access: lock_request.access }
    }
}

/// An owned list of encoded lock requests. A list with one short key needs no allocation.
#[derive(PartialEq, Eq)]
pub struct PackedLockRequests(SmallVec<u8, 40>);

impl PackedLockRequests {
    /// Encodes the lock requests.
    pub fn of(lock_requests: &[LockRequest]) -> PackedLockRequests {
        let mut bytes = Vec::new();
        put_locks(&mut bytes, lock_requests);
        PackedLockRequests(bytes.into())
    }

    /// Returns a borrowed view of the list.
    pub fn borrow(&self) -> LockRequests<'_> {
        LockRequests(&self.0)
    }
}

impl From<LockRequests<'_>> for PackedLockRequests {
    fn from(lock_requests: LockRequests<'_>) -> PackedLockRequests {
        PackedLockRequests(SmallVec::from(lock_requests.0))
    }
}

impl std::fmt::Debug for PackedLockRequests {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.borrow().iter().map(LockRequest::from)).finish()
    }
}

impl Serialize for PackedLockRequests {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for PackedLockRequests {
    /// Rejects bytes that [`LockRequests::iter`] could not decode completely.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes: &serde_bytes::Bytes = Deserialize::deserialize(deserializer)?;
        let lock_requests = LockRequests::read(bytes)
            .ok_or_else(|| de::Error::custom("truncated lock requests"))?;
        Ok(PackedLockRequests::from(lock_requests))
    }
}

/// Encodes a transaction id in the format that [`read_txn`] decodes.
pub fn put_txn(out: &mut Vec<u8>, txn: TxnId) {
    let TxnId { node, incarnation, sequence, attempt } = txn;
    out.extend_from_slice(&node.0.to_le_bytes());
    out.extend_from_slice(&incarnation.0.to_le_bytes());
    out.extend_from_slice(&sequence.to_le_bytes());
    out.extend_from_slice(&attempt.to_le_bytes());
}

/// Decodes a transaction id, and returns it with the remaining bytes.
pub fn read_txn(bytes: &[u8]) -> Option<(TxnId, &[u8])> {
    let (node, rest) = bytes.split_first_chunk()?;
    let (incarnation, rest) = rest.split_first_chunk()?;
    let (sequence, rest) = rest.split_first_chunk()?;
    let (attempt, rest) = rest.split_first_chunk()?;
    let txn = TxnId {
        node: NodeId(u16::from_le_bytes(*node)),
        incarnation: Incarnation(u64::from_le_bytes(*incarnation)),
        sequence: u64::from_le_bytes(*sequence),
        attempt: u32::from_le_bytes(*attempt),
    };
    Some((txn, rest))
}
