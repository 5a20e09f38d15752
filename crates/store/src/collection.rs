//! Mutable access to a collection, whether it is *packed* (one byte string, stored with its key in
//! an item) or *large* (a separate structure).
//!
//! An operation that changes a collection receives a [`Draft`] from
//! [`Tables::edit`](super::tables::Tables::edit). A packed collection is copied out of its item,
//! and copied back if it changed. A large collection is edited in place. A packed collection that
//! outgrows its size limit (for most types, the [`Thresholds`]) becomes large during the edit. The
//! per-type modules, such as [`hash`](super::hash), operate on drafts.

use crate::journal::EditJournal;
use crate::key::KeyHasher;
use crate::stream::BlockSize;
use crate::value::Large;
use crate::value::{Encoding, Value, ValueType, WrongType};
use quorate_base::ids::Millis;

/// The size limits for packed collections. They correspond to Redis settings and have the same
/// defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Thresholds {
    /// `hash-max-listpack-entries`: the maximum number of fields.
    pub hash_entries: usize,
    /// `hash-max-listpack-value`: the maximum size of a field name or value, in bytes.
    pub hash_value: usize,
    /// `list-max-listpack-size`: the maximum number of elements per list node in a `DUMP` payload.
    /// A negative value selects a limit in bytes. It does not affect how lists are stored in
    /// memory.
    pub list_size: i64,
    /// `set-max-intset-entries`: the maximum number of integers.
    pub set_integers: usize,
    /// `zset-max-listpack-entries`: the maximum number of members.
    pub sorted_set_entries: usize,
    /// `zset-max-listpack-value`: the maximum size of a member, in bytes.
    pub sorted_set_value: usize,
    /// `stream-node-max-bytes`: the maximum size of a stream block in bytes, or 0 for no limit.
    pub stream_block_bytes: usize,
    /// `stream-node-max-entries`: the maximum number of entries in a stream block, or 0 for no
    /// limit.
    pub stream_block_entries: usize,
}

impl Thresholds {
    /// Returns the entry and byte limits at which a stream block is full, so that the next entry
    /// starts a new block.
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

/// The maximum number of members in a packed set of non-integers.
pub const SET_ENTRIES: usize = 128;
/// The maximum size of a member in a packed set, in bytes.
pub(crate) const SET_VALUE: usize = 64;

/// The representation of a collection that is being edited.
#[derive(Debug)]
pub enum Form<'e> {
    /// A packed collection: its encoding and bytes. The bytes are empty for an empty collection.
    Packed(Encoding, &'e mut Vec<u8>),
    /// A large collection, borrowed from its item.
    Large(&'e mut Large),
    /// A large collection that this edit created, from a packed one or as a new stream. It is not
    /// stored in an item yet.
    Grown(Box<Large>),
}

/// A collection that is being edited.
#[derive(Debug)]
pub struct Draft<'e> {
    /// The current representation.
    pub form: Form<'e>,
    /// Whether the collection was changed. Code that modifies `form` must set this, or a packed
    /// collection is not written back and watchers are not notified.
    pub changed: bool,
    /// The limits above which a packed collection becomes large.
    pub thresholds: Thresholds,
    /// The hasher for large collections.
    pub hasher: KeyHasher,
    /// The timestamp of the operation.
    pub now: Millis,
    /// Parts that were removed from a large collection in bulk and must be freed incrementally.
    pub garbage: Vec<Box<Large>>,
    /// The earlier state of a large collection, if the edit may be undone.
    pub(crate) journal: Option<&'e mut EditJournal>,
}

impl Draft<'_> {
    /// Returns the large form, in order to change one member of it, or any if `member` is `None`.
    #[inline]
    pub(crate) fn large_for(&mut self, member: Option<&[u8]>) -> Option<&mut Large> {
        match &mut self.form {
            Form::Packed(..) => None,
            Form::Grown(large) => Some(large),
            Form::Large(large) => {
                self.journal.iter_mut().for_each(|journal| journal.before_change(large, member));
                Some(large)
            }
        }
    }

    /// Returns whether the collection is empty, in which case its key is removed.
    #[inline]
    pub fn is_empty(&self) -> bool {
        match &self.form {
            Form::Packed(encoding, bytes) => {
                bytes.is_empty() || Value::Encoded(*encoding, bytes).is_empty_collection()
            }
            Form::Large(large) => Value::Large(large).is_empty_collection(),
            Form::Grown(_) => false,
        }
    }
}

/// Returns an error unless `encoding` belongs to the type `wanted`.
pub(super) fn expect(encoding: Encoding, wanted: ValueType) -> Result<(), WrongType> {
    if encoding.value_type() == wanted { Ok(()) } else { Err(WrongType) }
}
