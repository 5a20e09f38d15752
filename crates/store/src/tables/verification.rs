//! A digest of what a partition's tables hold, as of one operation, made while they go on changing.
//!
//! Replicas of a partition that have applied the same log hold equal contents. An operation that is
//! logged like any other has each of them begin a copy at the same place of the log; the copy is read as
//! it is made, a bounded piece at a time, and adds up to a number by the contents alone. Equal replicas
//! have equal numbers, whatever forms and order their values have.

use super::Tables;
use crate::pages::{BLOCK_BYTES, BlockKind, PagedItem, PagesReader};
use crate::table::Purpose;
use crate::tables::KeyHasher;

/// Bytes that are copied and read in one step.
const STEP_BYTES: usize = 64 << 10;

/// A digest that is being made.
#[derive(Debug)]
pub(super) struct Verification {
    token: u64,
    reader: PagesReader,
    digest: u64,
}

/// A digest that is complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verified {
    /// By whom it was asked for: the same on all replicas.
    pub token: u64,
    /// The digest.
    pub digest: u64,
}

/// What equal items have alike.
fn digest_of(item: &PagedItem<'_>, hasher: KeyHasher) -> u64 {
    let mut line = vec![item.table.into()];
    line.extend_from_slice(&item.expires.map_or(u64::MAX, |at| at.0).to_le_bytes());
    line.extend_from_slice(&(item.key.len() as u32).to_le_bytes());
    line.extend_from_slice(item.key);
    item.value.describe(hasher, &mut line);
    hasher.hash(&line)
}

impl Tables {
    /// Begins a digest of all tables as they are now. One that is under way is given up.
    pub fn begin_verification(&mut self, token: u64) {
        self.begin_copy(Purpose::Verification);
        let reader = PagesReader::of_version(false, self.hasher);
        self.verification = Some(Verification { token, reader, digest: 0 });
    }

    /// Goes on with the digest; false if none is being made.
    pub fn verify_some(&mut self) -> bool {
        let Some(mut verification) = self.verification.take() else { return false };
        let mut blocks = Vec::new();
        let more = self.copy_some(Purpose::Verification, &mut blocks, STEP_BYTES);
        let Verification { reader, digest, token } = &mut verification;
        let hasher = self.hasher;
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
            assert!(read.is_ok(), "what was just copied can be read: {read:?}");
            for unreadable in reader.take_unreadable() {
                *digest = digest.wrapping_add(hasher.hash(&unreadable.key));
            }
            rest = behind;
        }
        if more {
            self.verification = Some(verification);
        } else {
            self.verified = Some(Verified { token: *token, digest: *digest });
        }
        true
    }

    /// The latest digest.
    pub fn verified(&self) -> Option<Verified> {
        self.verified
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::{Access, Expires, KeyRef};
    use quorate_base::ids::{Millis, TableIndex};

    fn digest(tables: &mut Tables, token: u64, mut meanwhile: impl FnMut(&mut Tables)) -> u64 {
        tables.begin_verification(token);
        while tables.verify_some() {
            meanwhile(tables);
        }
        let Verified { token: done, digest } = tables.verified().unwrap();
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
    fn equal_contents_have_equal_digests_whatever_happens_meanwhile() {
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
