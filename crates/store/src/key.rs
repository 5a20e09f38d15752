//! Keys, and the hash function that locates them.

use foldhash::SharedSeed;
use foldhash::quality::FoldHasher;
use quorate_base::ids::TableIndex;
use quorate_base::slots::{SLOTS, slot_of};
use std::hash::Hasher;
use std::sync::OnceLock;

/// The seeded foldhash function that locates a key within its table.
///
/// All nodes use the same seed, because an operation carries its key's hash and a scan cursor is a
/// position in hash order.
#[derive(Clone, Copy, Debug)]
pub struct KeyHasher {
    seed: u64,
    /// Also derived from the seed. With foldhash's fixed constants, a client could craft keys that
    /// collide under every seed.
    shared: &'static SharedSeed,
}

impl KeyHasher {
    /// Creates the hasher for `seed`. Each call leaks a few words, so create the hasher once and
    /// copy it.
    pub fn new(seed: u64) -> KeyHasher {
        KeyHasher { seed, shared: Box::leak(Box::new(SharedSeed::from_u64(seed))) }
    }

    /// Returns a hasher with a fixed seed, for digests and checks in which clients cannot exploit
    /// collisions.
    pub fn unseeded() -> KeyHasher {
        static UNSEEDED: OnceLock<KeyHasher> = OnceLock::new();
        // With the seed 0, all short inputs that begin with zeros would collide.
        *UNSEEDED.get_or_init(|| KeyHasher::new(0x9e37_79b9_7f4a_7c15))
    }

    /// Returns the hash of a key. It contains the key's slot, by which a table orders its segments.
    #[inline(always)]
    pub fn hash(&self, key: &[u8]) -> u64 {
        with_slot(self.digest(key), slot_of(key).0)
    }

    /// Returns the hash of anything other than a key, such as a field. All of its bits are uniform.
    #[inline]
    pub fn digest(&self, bytes: &[u8]) -> u64 {
        let mut hasher = FoldHasher::with_seed(self.seed, self.shared);
        hasher.write(bytes);
        hasher.finish()
    }
}

/// The position of the slot in a key's hash. Keys with one hash tag still differ in the highest and
/// the lowest bits, which other hash tables use.
const SLOT_SHIFT: u32 = 32;

/// Returns the slot of the key with this [hash](KeyHasher::hash).
#[inline]
pub fn slot_in(hash: u64) -> u16 {
    (hash >> SLOT_SHIFT) as u16 % SLOTS
}

/// Returns a hash with another slot.
#[inline]
pub(crate) fn with_slot(hash: u64, slot: u16) -> u64 {
    hash & !(u64::from(SLOTS - 1) << SLOT_SHIFT) | u64::from(slot) << SLOT_SHIFT
}

/// A borrowed key with its table and hash.
#[derive(Clone, Copy, Debug)]
pub struct KeyRef<'k> {
    /// The table.
    pub table: TableIndex,
    /// The key's hash, from [`KeyHasher::hash`].
    pub hash: u64,
    /// The key.
    pub name: &'k [u8],
}
