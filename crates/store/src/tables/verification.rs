//! A point-in-time digest of a partition's tables, computed while writes continue.
//!
//! Replicas that have applied the same log must have equal contents. To check this, a logged
//! operation makes every replica start a point-in-time copy at the same log position. The copy is
//! consumed in small steps, and the hashes of its items are summed. The digest depends only on the
//! contents, not on the order of the items or on a collection's encoding.

use super::Keyspace;
use crate::key::KeyHasher;
use crate::pages::{BLOCK_BYTES, BlockKind, PagedItem, PagesReader};
use crate::table::CopyPurpose;

/// The number of bytes that one step copies and hashes.
const STEP_BYTES: usize = 64 << 10;

/// The digest in progress, if any, and the last completed digest.
#[derive(Debug, Default)]
pub struct Verifier {
    running: Option<Verification>,
    completed: Option<ContentDigest>,
}

/// A digest in progress.
#[derive(Debug)]
struct Verification {
    token: u64,
    reader: PagesReader,
    digest: u64,
}

/// The completed digest of a partition's contents. Replicas that report different digests for the
/// same token have diverged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ContentDigest {
    /// The token of the request that started the digest. It is the same on all replicas.
    pub token: u64,
    /// The sum of the digests of all items.
    pub digest: u64,
}

/// Returns a hash of the item's table, expiry, key and value.
fn digest_of(item: &PagedItem<'_>, hasher: KeyHasher) -> u64 {
    let mut line = vec![item.table.into()];
    line.extend_from_slice(&item.expires.map_or(u64::MAX, |at| at.0).to_le_bytes());
    line.extend_from_slice(&(item.key.len() as u32).to_le_bytes());
    line.extend_from_slice(item.key);
    item.value.describe(hasher, &mut line);
    hasher.digest(&line)
}

impl Verifier {
    /// Starts a digest of the current contents, abandoning any digest in progress.
    pub fn begin(&mut self, keyspace: &mut Keyspace, token: u64) {
        keyspace.begin_copy(CopyPurpose::Verification);
        let reader = PagesReader::new(keyspace.hasher);
        self.running = Some(Verification { token, reader, digest: 0 });
    }

    /// Advances the digest by one step. Returns `false` if no digest is in progress.
    pub fn step(&mut self, keyspace: &mut Keyspace) -> bool {
        let Some(mut verification) = self.running.take() else { return false };
        if keyspace.is_copy_lost(CopyPurpose::Verification) {
            keyspace.abandon_copy(CopyPurpose::Verification);
            return false;
        }
        let mut blocks = Vec::new();
        let more = keyspace.copy_some(CopyPurpose::Verification, &mut blocks, STEP_BYTES);
        let Verification { reader, digest, token } = &mut verification;
        let hasher = keyspace.hasher;
        let mut rest = &blocks[..];
        while let Some((&[kind, b0, b1, b2, b3, ..], behind)) =
            rest.split_first_chunk::<BLOCK_BYTES>()
        {
            let (content, behind) = behind.split_at(u32::from_le_bytes([b0, b1, b2, b3]) as usize);
            let add = |item: PagedItem<'_>| {
                *digest = digest.wrapping_add(digest_of(&item, hasher));
                Ok(())
            };
            let read = match BlockKind::read(kind) {
                Some(BlockKind::Page) => reader.page(content, add),
                _ => reader.items(content, add),
            };
            assert!(read.is_ok(), "a fresh copy must be readable: {read:?}");
            for unreadable in reader.take_unreadable() {
                *digest = digest.wrapping_add(hasher.digest(&unreadable.key));
            }
            rest = behind;
        }
        if more {
            self.running = Some(verification);
        } else {
            self.completed = Some(ContentDigest { token: *token, digest: *digest });
        }
        true
    }

    /// Returns the last completed digest.
    pub fn completed(&self) -> Option<ContentDigest> {
        self.completed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::{Access, Expires, KeyRef, Tables};
    use quorate_base::ids::{Millis, TableIndex};

    fn digest(tables: &mut Tables, token: u64, mut meanwhile: impl FnMut(&mut Tables)) -> u64 {
        tables.verifier.begin(&mut tables.keyspace, token);
        while tables.verifier.step(&mut tables.keyspace) {
            meanwhile(tables);
        }
        let ContentDigest { token: done, digest } = tables.verifier.completed().unwrap();
        assert_eq!(done, token);
        digest
    }

    fn filled(order: impl Iterator<Item = u32>) -> Tables {
        let mut tables = Tables::new(KeyHasher::new(3));
        tables.begin(Millis(1), Access::Write);
        for number in order {
            let name = format!("key:{}", number % 50);
            let hash = tables.hasher().hash(name.as_bytes());
            let key = KeyRef { table: TableIndex::default(), hash, name: name.as_bytes() };
            let member = number.to_string().into_bytes();
            match number % 2 {
                0 => drop(tables.edit_set(key, |set| set.insert(&member))),
                _ => drop(tables.edit_hash(key, |hash| hash.set(&member, &member))),
            }
        }
        tables
    }

    #[test]
    fn digest_ignores_insertion_order_and_concurrent_writes() {
        let (mut one, mut other) = (filled(0..20_000), filled((0..20_000).rev()));
        let expected = digest(&mut one, 7, |_| {});
        let mut number = 0;
        let changed = digest(&mut other, 8, |tables| {
            number += 1;
            tables.begin(Millis(1), Access::Write);
            let name = format!("key:{}", number % 50);
            let hash = tables.hasher().hash(name.as_bytes());
            tables.put(TableIndex::default(), hash, name.as_bytes(), b"other", Expires::Never);
        });
        assert!(number > 1, "it takes some steps");
        assert_eq!(changed, expected);
        assert_ne!(digest(&mut other, 9, |_| {}), expected);
    }
}
