//! Keys, and the hash function that locates them.

use foldhash::SharedSeed;
use foldhash::quality::FoldHasher;
use quorate_base::ids::TableIndex;
use std::hash::Hasher;
use std::sync::OnceLock;

/// The seeded foldhash function that locates a key within its table.
///
/// It is independent of the hash that selects the partition, because the keys of one partition have
/// similar values of that hash. All nodes use the same seed, because an operation carries its key's
/// hash and a scan cursor is a position in hash order.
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
        *UNSEEDED.get_or_init(|| KeyHasher::new(0))
    }

    /// Returns the hash of `key`.
    #[inline]
    pub fn hash(&self, key: &[u8]) -> u64 {
        let mut hasher = FoldHasher::with_seed(self.seed, self.shared);
        hasher.write(key);
        hasher.finish()
    }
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
