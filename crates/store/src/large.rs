//! Large collections of any type, which an item (a stored key) references by pointer.
//!
//! A small collection is [packed](crate::packed) inside its item. Once it exceeds its size limit
//! (for most types, the [`Thresholds`](crate::collection::Thresholds)) it becomes large, and stays
//! large if it shrinks. A stream is always large.
//!
//! Large collections consist of copy-on-write blocks. A clone shares them, and a change copies only
//! the shared blocks that it touches. Snapshots, backups and transactions can therefore read a
//! point-in-time version while writes continue. A collection is serialised in *pieces* of roughly a
//! requested size. Only the pieces of lists and streams must be loaded in order.

use crate::encoding::Encoding;
use crate::fields::{Fields, MemberSet};
use crate::key::KeyHasher;
use crate::long_list::LongList;
use crate::relocation::{Relocate, Walk};
use crate::sorted::SortedSet;
use crate::stream::Stream;
use quorate_base::error::Damaged;

/// A large collection.
#[derive(Clone)]
pub enum Large {
    /// A hash.
    Hash(Fields),
    /// A list.
    List(LongList),
    /// A set.
    Set(MemberSet),
    /// A sorted set. It is boxed because it is larger than the other variants.
    SortedSet(Box<SortedSet>),
    /// A stream.
    Stream(Stream),
}

/// Even a small stream is stored as a `Large`, so the enum must stay compact.
const _: () = assert!(size_of::<Large>() <= 128);

/// Evaluates the same expression for every variant.
macro_rules! each {
    ($large:expr, $collection:ident => $done:expr) => {
        match $large {
            Large::Hash($collection) => $done,
            Large::List($collection) => $done,
            Large::Set($collection) => $done,
            Large::SortedSet($collection) => $done,
            Large::Stream($collection) => $done,
        }
    };
}

/// The approximate size in bytes of each piece that [`Large::write_whole`] writes.
const PIECE_BYTES: usize = 64 << 10;

impl Large {
    /// Creates an empty collection, or returns `None` if `encoding` is not a large encoding.
    pub fn new(encoding: Encoding, hasher: KeyHasher) -> Option<Large> {
        Some(match encoding {
            Encoding::Hash => Large::Hash(Fields::new(hasher)),
            Encoding::List => Large::List(LongList::new()),
            Encoding::Set => Large::Set(MemberSet::new(hasher)),
            Encoding::SortedSet => Large::SortedSet(Box::new(SortedSet::new(hasher))),
            Encoding::Stream => Large::Stream(Stream::new()),
            _ => return None,
        })
    }

    /// Returns the encoding, which also determines the type.
    pub fn encoding(&self) -> Encoding {
        match self {
            Large::Hash(_) => Encoding::Hash,
            Large::List(_) => Encoding::List,
            Large::Set(_) => Encoding::Set,
            Large::SortedSet(_) => Encoding::SortedSet,
            Large::Stream(_) => Encoding::Stream,
        }
    }

    /// Returns the number of elements.
    pub fn len(&self) -> usize {
        each!(self, collection => collection.len())
    }

    /// Returns whether the collection has no elements.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the memory usage in bytes.
    #[inline]
    pub fn bytes(&self) -> usize {
        size_of::<Large>() + each!(self, collection => collection.bytes())
    }

    /// Appends a piece of about `budget` bytes, starting at cursor `at` (0 for the first piece).
    /// Returns the next cursor, or `None` after the last piece. The collection must not change
    /// between calls.
    pub fn piece(&self, at: u64, budget: usize, out: &mut Vec<u8>) -> Option<u64> {
        each!(self, collection => collection.piece(at, budget, out))
    }

    /// Adds the elements of a serialised piece to a collection that is being rebuilt.
    ///
    /// # Errors
    /// Fails if `piece` is not valid output of [`Large::piece`], or repeats a field or member that
    /// is already present.
    pub fn take(&mut self, piece: &[u8]) -> Result<(), Damaged> {
        each!(self, collection => collection.take(piece))
    }

    /// Returns a counter that increases with each piece added to a list or stream, which is used to
    /// detect repeated or out-of-order pieces. Returns `None` for other types, whose pieces may be
    /// repeated or arrive in any order.
    pub fn progress(&self) -> Option<u64> {
        match self {
            Large::List(list) => Some(list.len() as u64),
            Large::Stream(stream) => Some(stream.progress()),
            Large::Hash(_) | Large::Set(_) | Large::SortedSet(_) => None,
        }
    }

    /// Returns the amount by which the piece between two cursors increases [`Large::progress`].
    pub fn progress_between(&self, at: u64, end: u64) -> u64 {
        match self {
            Large::List(_) => end - at,
            Large::Stream(stream) => stream.progress_between(at, end),
            Large::Hash(_) | Large::Set(_) | Large::SortedSet(_) => 0,
        }
    }

    /// Adds the elements of a piece to a hash, set or sorted set that may already contain some of
    /// them.
    ///
    /// # Errors
    /// Fails if `piece` is not valid output of [`Large::piece`], or if the collection is a list or
    /// stream. The collection is then unchanged.
    pub fn merge(&mut self, piece: &[u8], hasher: KeyHasher) -> Result<(), Damaged> {
        let mut part = Large::new(self.encoding(), hasher).ok_or("not a large collection")?;
        part.take(piece)?;
        match (self, &part) {
            (Large::Hash(fields), Large::Hash(part)) => part.iter().for_each(|field| {
                fields.insert(field.name, field.value, field.expires);
            }),
            (Large::Set(members), Large::Set(part)) => part.iter().for_each(|member| {
                members.insert(member);
            }),
            (Large::SortedSet(members), Large::SortedSet(part)) => part.iter().for_each(|entry| {
                members.insert(entry.member, entry.score);
            }),
            _ => return Err("unexpected positioned piece".into()),
        }
        Ok(())
    }

    /// Frees a bounded part of a discarded collection. Returns `false` once nothing is left to
    /// free.
    pub fn shrink(&mut self) -> bool {
        each!(self, collection => collection.shrink())
    }

    /// Appends the whole collection as a sequence of pieces, each prefixed with its 4-byte length.
    pub fn write_whole(&self, out: &mut Vec<u8>) {
        let mut at = 0;
        loop {
            let start = out.len();
            out.extend_from_slice(&[0; 4]);
            let next = self.piece(at, PIECE_BYTES, out);
            let bytes = (out.len() - start - 4) as u32;
            out[start..start + 4].copy_from_slice(&bytes.to_le_bytes());
            match next {
                Some(next) => at = next,
                None => return,
            }
        }
    }

    /// Decodes the output of [`Large::write_whole`].
    ///
    /// # Errors
    /// Fails if `content` is malformed.
    pub(crate) fn read_whole(
        encoding: Encoding,
        hasher: KeyHasher,
        mut content: &[u8],
    ) -> Result<Large, Damaged> {
        const CUT: &str = "truncated large collection";
        let mut large = Large::new(encoding, hasher).ok_or("not a large collection")?;
        while !content.is_empty() {
            let (bytes, behind) = content.split_first_chunk().ok_or(CUT)?;
            let bytes = u32::from_le_bytes(*bytes) as usize;
            let (piece, behind) = behind.split_at_checked(bytes).ok_or(CUT)?;
            large.take(piece)?;
            content = behind;
        }
        Ok(large)
    }
}

impl std::fmt::Debug for Large {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} of {}", self.encoding(), self.len())
    }
}

impl Relocate for Large {
    fn relocate(&mut self, walk: &mut Walk) {
        each!(self, collection => collection.relocate(walk));
    }
}
