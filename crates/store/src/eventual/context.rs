//! Dots and the contexts that contain them.

use super::record::STAMP_SHIFT;
use crate::varint::{put_varint, take_varint};
use quorate_base::ids::{Millis, NodeId, ReplicaId};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use smallvec::SmallVec;
use std::fmt;

/// One write of a key: the replica that took it, and a number.
///
/// No dot is given twice. A replica that may have lost writes comes back under a new id, and as its numbers
/// go on with the stamps of its log, a key that was forgotten does not begin anew.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dot {
    /// Who took the write.
    pub replica: ReplicaId,
    /// Its number there: greater than those of all writes of the key that were seen there before.
    pub number: u64,
}

impl Dot {
    /// Returns the greatest dot below all writes that `replica` takes at `stamp` or later.
    pub fn before(replica: ReplicaId, stamp: Millis) -> Dot {
        let number = stamp.0.saturating_mul(1 << STAMP_SHIFT).clamp(2, NUMBER_MAX - 1) - 1;
        Dot { replica, number }
    }

    /// Returns a dot at or above all writes of `replica`.
    pub fn last_possible(replica: ReplicaId) -> Dot {
        Dot { replica, number: NUMBER_MAX - 1 }
    }
}

/// Numbers of dots are times in ms, or follow them: none comes so far, and none can be driven to the end.
const NUMBER_MAX: u64 = 1 << 56;

/// Replicas that a client's context may name: those that a table has and those that have lost their disks.
const REPLICAS_MAX: usize = 4096;

/// Which writes of one key were seen: for each replica, the last of its writes.
///
/// A replica shows a write only together with all that it had taken of the key before. So whoever has seen
/// a write of a replica has seen its earlier ones, and one number for each replica is enough.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "ByteBuf", into = "ByteBuf")]
pub struct Context(SmallVec<[Dot; 3]>);

impl Context {
    /// Whether the write was seen.
    pub fn sees(&self, dot: Dot) -> bool {
        self.last(dot.replica) >= dot.number
    }

    /// The last write of the replica that was seen; 0 if none was.
    pub fn last(&self, replica: ReplicaId) -> u64 {
        self.place(replica).map_or(0, |at| self.0[at].number)
    }

    /// Adds a write, and with it all earlier ones of its replica.
    pub fn add(&mut self, dot: Dot) {
        match self.place(dot.replica) {
            Ok(at) => self.0[at].number = self.0[at].number.max(dot.number),
            Err(at) => self.0.insert(at, dot),
        }
    }

    /// Adds all that the other has seen.
    pub fn join(&mut self, other: &Context) {
        other.dots().for_each(|dot| self.add(dot));
    }

    /// Whether it has seen all that the other has.
    pub fn covers(&self, other: &Context) -> bool {
        other.dots().all(|dot| self.sees(dot))
    }

    /// The last write of each replica, in the order of their ids.
    pub(crate) fn dots(&self) -> impl Iterator<Item = Dot> {
        self.0.iter().copied()
    }

    /// Returns the replicas that have an entry.
    pub fn writers(&self) -> impl Iterator<Item = ReplicaId> {
        self.dots().map(|dot| dot.replica)
    }

    /// Whether it may come from a client: more replicas than a table ever has, or numbers near their end, would
    /// be kept for ever.
    pub fn is_sound(&self) -> bool {
        self.len() <= REPLICAS_MAX && self.dots().all(|dot| dot.number < NUMBER_MAX / 2)
    }

    /// How many replicas it names.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether nothing was seen.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Appends it as bytes: about four for each replica.
    pub fn write(&self, out: &mut Vec<u8>) {
        put_varint(out, self.0.len() as u64);
        for dot in &self.0 {
            put_varint(out, u64::from(dot.replica.node().0));
            put_varint(out, u64::from(dot.replica.generation()));
            put_varint(out, dot.number);
        }
    }

    /// Takes one from the front, unless it is damaged.
    pub fn read(bytes: &mut &[u8]) -> Option<Context> {
        let len = take_varint(bytes)?;
        let mut dots: SmallVec<[Dot; 3]> = SmallVec::new();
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
    type Error = &'static str;

    fn try_from(bytes: ByteBuf) -> Result<Context, &'static str> {
        Context::read(&mut &bytes[..]).ok_or("invalid version vector")
    }
}

impl fmt::Display for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.replica, self.number)
    }
}
