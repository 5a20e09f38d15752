//! Dots, which identify writes, and contexts, which are version vectors of dots.

use crate::varint::{put_varint, take_varint};
use quorate_base::error::Damaged;
use quorate_base::ids::{Millis, NodeId, ReplicaId};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use smallvec::SmallVec;
use std::fmt;

/// The identifier of one write to a key: the replica that accepted it and a sequence number.
///
/// No dot is issued twice. A replica that may have lost writes rejoins under a new id. Numbers
/// follow the timestamps of the replica's log, so they do not restart when a key's tombstone is
/// collected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dot {
    /// The replica that accepted the write.
    pub replica: ReplicaId,
    /// The sequence number. It exceeds the numbers of all earlier writes to the key by that
    /// replica.
    pub number: u64,
}

impl Dot {
    /// Returns the greatest dot below all writes that `replica` accepts at `timestamp` or later.
    pub fn before(replica: ReplicaId, timestamp: Millis) -> Dot {
        let number = timestamp.0.saturating_mul(1 << TIMESTAMP_SHIFT).clamp(2, NUMBER_MAX - 1) - 1;
        Dot { replica, number }
    }

    /// Returns a dot at or above all writes of `replica`, past or future. Adding it to a watermark
    /// makes that writer's entry final.
    pub fn last_possible(replica: ReplicaId) -> Dot {
        Dot { replica, number: NUMBER_MAX - 1 }
    }
}

/// The exclusive upper bound on dot numbers. Numbers derive from millisecond timestamps, so they
/// never reach it and cannot be driven to overflow.
const NUMBER_MAX: u64 = 1 << 56;

/// The maximum number of replicas in a client's context. It allows for a table's current replicas
/// and for those that have lost their disks.
const REPLICAS_MAX: usize = 4096;

/// A version vector for one key: the latest observed write of each replica.
///
/// A replica exposes a write only together with all of its earlier writes to the key. Seeing one
/// write therefore implies seeing the earlier ones, and one number per replica is sufficient.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "ByteBuf", into = "ByteBuf")]
pub struct Context(SmallVec<Dot, 3>);

impl Context {
    /// Returns whether the context includes `dot`.
    pub fn contains(&self, dot: Dot) -> bool {
        self.last(dot.replica) >= dot.number
    }

    /// Returns the number of the latest observed write of `replica`, or 0 if there is none.
    pub fn last(&self, replica: ReplicaId) -> u64 {
        self.place(replica).map_or(0, |at| self.0[at].number)
    }

    /// Adds a write, and implicitly all earlier writes of the same replica.
    pub fn add(&mut self, dot: Dot) {
        match self.place(dot.replica) {
            Ok(at) => self.0[at].number = self.0[at].number.max(dot.number),
            Err(at) => self.0.insert(at, dot),
        }
    }

    /// Adds all writes that `other` includes.
    pub fn join(&mut self, other: &Context) {
        other.dots().for_each(|dot| self.add(dot));
    }

    /// Returns whether this context includes every write in `other`.
    pub fn covers(&self, other: &Context) -> bool {
        other.dots().all(|dot| self.contains(dot))
    }

    /// Returns the latest write of each replica, ordered by replica id.
    pub(crate) fn dots(&self) -> impl Iterator<Item = Dot> {
        self.0.iter().copied()
    }

    /// Returns the replicas that have an entry.
    pub fn writers(&self) -> impl Iterator<Item = ReplicaId> {
        self.dots().map(|dot| dot.replica)
    }

    /// Returns whether the context is acceptable from a client. Contexts with too many replicas or
    /// with numbers near the limit are not, because their entries would be stored forever.
    pub fn is_valid(&self) -> bool {
        self.len() <= REPLICAS_MAX && self.dots().all(|dot| dot.number < NUMBER_MAX / 2)
    }

    /// Returns the number of replicas that have an entry.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether the context includes no writes.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Appends the encoded context: an entry count, then the node, generation and number of each
    /// entry as varints.
    pub fn write(&self, out: &mut Vec<u8>) {
        put_varint(out, self.0.len() as u64);
        for dot in &self.0 {
            put_varint(out, u64::from(dot.replica.node().0));
            put_varint(out, u64::from(dot.replica.generation()));
            put_varint(out, dot.number);
        }
    }

    /// Consumes a context from the front of `bytes`. Returns `None` if the encoding is invalid.
    pub fn read(bytes: &mut &[u8]) -> Option<Context> {
        let len = take_varint(bytes)?;
        let mut dots: SmallVec<Dot, 3> = SmallVec::new();
        for _ in 0..len {
            let node = NodeId(u16::try_from(take_varint(bytes)?).ok()?);
            let generation = u32::try_from(take_varint(bytes)?).ok()?;
            let dot =
                Dot { replica: ReplicaId::new(node, generation), number: take_varint(bytes)? };
            let in_order = dots.last().is_none_or(|last| last.replica < dot.replica);
            if !(1..NUMBER_MAX).contains(&dot.number) || !in_order {
                return None;
            }
            dots.push(dot);
        }
        Some(Context(dots))
    }

    fn place(&self, replica: ReplicaId) -> Result<usize, usize> {
        self.0.binary_search_by_key(&replica, |dot| dot.replica)
    }
}

impl From<Context> for ByteBuf {
    fn from(context: Context) -> ByteBuf {
        let mut bytes = Vec::new();
        context.write(&mut bytes);
        ByteBuf::from(bytes)
    }
}

impl TryFrom<ByteBuf> for Context {
    type Error = Damaged;

    fn try_from(bytes: ByteBuf) -> Result<Context, Damaged> {
        Context::read(&mut &bytes[..]).ok_or_else(|| "invalid version vector".into())
    }
}

impl fmt::Display for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.replica, self.number)
    }
}

/// The number of bits by which a timestamp is shifted in a dot's number. A replica can write a key
/// 4096 times per millisecond before the numbers run ahead of the clock.
pub(super) const TIMESTAMP_SHIFT: u32 = 12;
