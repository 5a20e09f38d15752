//! A collection while it is edited, small or large.
//!
//! An operation that changes a collection gets a [`Draft`] of it: the packed bytes of a small one, copied
//! out of its item and copied back if they have changed, or a large one where it lies. A small one that
//! outgrows the [`Thresholds`] becomes large on the way. The faces of the types ([`hash`](super::hash) and
//! its like) edit drafts; [`Tables::edit`](super::tables::Tables::edit) hands them out.

use crate::large::Large;
use crate::stream::BlockSize;
use crate::tables::KeyHasher;
use crate::value::{Encoding, ValueType, WrongType};
use quorate_base::ids::Millis;

/// Up to where collections are small: Redis's settings, by its names and with its defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Thresholds {
    /// `hash-max-listpack-entries`: fields.
    pub hash_entries: usize,
    /// `hash-max-listpack-value`: bytes of a field or value.
    pub hash_value: usize,
    /// `list-max-listpack-size`: elements, or if negative a number that stands for bytes.
    pub list_size: i64,
    /// `set-max-intset-entries`: integers.
    pub set_integers: usize,
    /// `zset-max-listpack-entries`: members.
    pub sorted_set_entries: usize,
    /// `zset-max-listpack-value`: bytes of a member.
    pub sorted_set_value: usize,
    /// `stream-node-max-bytes`: of a block in a stream; 0 is no limit.
    pub stream_block_bytes: usize,
    /// `stream-node-max-entries`: of a block in a stream; 0 is no limit.
    pub stream_block_entries: usize,
}

impl Thresholds {
    /// Returns the size of new blocks in streams.
    pub fn stream_block(&self) -> BlockSize {
        BlockSize::new(self.stream_block_entries, self.stream_block_bytes)
    }
}

impl Default for Thresholds {
    fn default() -> Thresholds {
        Thresholds {
            hash_entries: 512,
            hash_value: 64,
            list_size: -2,
            set_integers: 512,
            sorted_set_entries: 128,
            sorted_set_value: 64,
            stream_block_bytes: 4096,
            stream_block_entries: 100,
        }
    }
}

/// Members of a set that is packed although they are no integers. Redis 7.0 has no such sets.
pub const SET_ENTRIES: usize = 128;
/// Bytes of their longest member.
pub(crate) const SET_VALUE: usize = 64;

/// How a draft is held.
#[derive(Debug)]
pub enum Form<'e> {
    /// Small: its encoding and its bytes. An empty collection has none.
    Packed(Encoding, &'e mut Vec<u8>),
    /// Large, in its item.
    Large(&'e mut Large),
    /// It has just become large.
    Grown(Box<Large>),
}

/// A collection that is edited.
#[derive(Debug)]
pub struct Draft<'e> {
    /// How it is held.
    pub form: Form<'e>,
    /// Whether it was changed: to be set by whoever does.
    pub changed: bool,
    /// Up to where it is small.
    pub thresholds: Thresholds,
    /// The hash of large collections.
    pub hasher: KeyHasher,
    /// The moment of the operation.
    pub now: Millis,
    /// What was taken out of a large one in one go, to be freed in steps.
    pub remains: Vec<Box<Large>>,
}

impl<'e> Draft<'e> {
    /// Begins to edit a collection that is held so, under these thresholds, with this hash, now.
    pub(super) fn new(form: Form<'e>, frame: (Thresholds, KeyHasher, Millis)) -> Draft<'e> {
        let (thresholds, hasher, now) = frame;
        Draft { form, changed: false, thresholds, hasher, now, remains: Vec::new() }
    }

    /// Whether nothing is left: such a collection is removed.
    #[inline]
    pub fn is_empty(&self) -> bool {
        match &self.form {
            Form::Packed(Encoding::IntSet, bytes) => bytes.len() <= 1,
            Form::Packed(_, bytes) => matches!(bytes[..], [] | [0, 0, ..]),
            // A stream without entries has groups.
            Form::Large(Large::Stream(_)) | Form::Grown(_) => false,
            Form::Large(large) => large.is_empty(),
        }
    }
}

/// Whether a value of this encoding is of the type.
pub(super) fn expect(encoding: Encoding, wanted: ValueType) -> Result<(), WrongType> {
    if encoding.value_type() == wanted { Ok(()) } else { Err(WrongType) }
}
