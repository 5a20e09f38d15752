//! A point-in-time digest of a range of slots, computed while writes continue.
//!
//! Replicas that have applied the same log must have equal contents. To check this, every replica
//! starts a point-in-time copy at the same log position, and consumes it in small steps. The copy's
//! bytes form a [backup image](crate::image), which a replica saves if the digests have differed.

use super::{Keyspace, Tables};
use crate::digest::PartialDigest;
use crate::image::put_image_prefix;
use crate::pages::put_end;
use crate::table::CopyPurpose::Verification;
use quorate_base::ids::TableIndex;
use quorate_base::slots::SlotRange;

/// The number of bytes that one step copies and hashes.
const STEP_BYTES: usize = 32 << 10;

/// The digest in progress, if any.
#[derive(Debug, Default)]
pub struct Verifier(Option<RunningDigest>);

#[derive(Debug, Default)]
struct RunningDigest {
    digest: PartialDigest,
    has_prefix: bool,
    is_copied: bool,
}

/// The result of [`Verifier::step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DigestStep {
    /// The digest has advanced by about this many bytes.
    Advanced(usize),
    /// The digest is complete, and has this value.
    Done(u64),
    /// No digest is in progress, or memory ran out for the old values of changed keys.
    Lost,
}

impl Tables {
    /// Starts a digest of the committed items in `slots`, other than the `omitted` keys. Abandons
    /// any digest in progress.
    pub fn begin_digest(&mut self, slots: SlotRange, omitted: &[(TableIndex, &[u8])]) {
        self.as_committed(|keyspace| keyspace.begin_verification(slots, omitted));
        self.verifier = Verifier(Some(RunningDigest::default()));
    }
}

impl Verifier {
    /// Advances the digest by one step, and appends the next bytes of its image to `image`.
    pub fn step(&mut self, keyspace: &mut Keyspace, image: &mut Vec<u8>) -> DigestStep {
        if keyspace.is_copy_lost(Verification) {
            self.abandon(keyspace);
        }
        let Some(running) = &mut self.0 else { return DigestStep::Lost };
        if !std::mem::replace(&mut running.has_prefix, true) {
            put_image_prefix(image);
        }
        if let Some(work) = running.digest.step() {
            return DigestStep::Advanced(work);
        }
        if !running.is_copied {
            let start = image.len();
            running.is_copied =
                !keyspace.copy_and_digest(Verification, image, STEP_BYTES, &mut running.digest);
            return DigestStep::Advanced(image.len() - start);
        }
        let (digest, items) = std::mem::take(&mut running.digest).finish();
        self.0 = None;
        put_end(image, items);
        DigestStep::Done(digest)
    }

    /// Returns the bytes of old values that wait to be hashed, or `None` if the digest keeps no memory
    /// in use. The number omits a cleared table and the clone of a collection, whose cost is unknown.
    pub fn retained_bytes(&self, keyspace: &Keyspace) -> Option<usize> {
        keyspace.copy_retains_memory(Verification).then(|| keyspace.copy_backlog(Verification))
    }

    /// Abandons the digest in progress, if any.
    pub fn abandon(&mut self, keyspace: &mut Keyspace) {
        if self.0.take().is_some() {
            keyspace.abandon_copy(Verification);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::ImageStream;
    use crate::key::KeyHasher;
    use crate::tables::{Access, Expires, KeyRef};
    use quorate_base::ids::Millis;
    use quorate_base::slots::slot_of;

    const TABLE: TableIndex = TableIndex::CATALOG;

    /// Returns the digest, the number of items in the image, and the work of the longest step.
    fn finish(tables: &mut Tables, mut meanwhile: impl FnMut(&mut Tables)) -> (u64, u64, usize) {
        let (mut image, mut longest) = (Vec::new(), 0);
        loop {
            match tables.verifier.step(&mut tables.keyspace, &mut image) {
                DigestStep::Advanced(work) => longest = longest.max(work),
                DigestStep::Lost => panic!("the digest is lost"),
                DigestStep::Done(digest) => {
                    let (mut stream, mut items) = (ImageStream::default(), 0);
                    stream.push(&image);
                    stream.decode(usize::MAX, &mut |_| items += 1).unwrap();
                    assert!(stream.is_complete());
                    return (digest, items, longest);
                }
            }
            meanwhile(tables);
        }
    }

    fn digest(tables: &mut Tables, slots: SlotRange, omitted: &[(TableIndex, &[u8])]) -> u64 {
        tables.begin_digest(slots, omitted);
        finish(tables, |_| {}).0
    }

    fn put(tables: &mut Tables, name: &str, value: &[u8]) {
        tables.begin(Millis(1), Access::Write);
        tables.put(
            TABLE,
            tables.hasher().hash(name.as_bytes()),
            name.as_bytes(),
            value,
            Expires::Never,
        );
    }

    fn collections(keys: u32, order: impl Iterator<Item = u32>) -> Tables {
        let mut tables = Tables::new(KeyHasher::new(3));
        tables.begin(Millis(1), Access::Write);
        for number in order {
            let name = format!("key:{}", number % keys);
            let hash = tables.hasher().hash(name.as_bytes());
            let key = KeyRef { table: TABLE, hash, name: name.as_bytes() };
            let member = number.to_string().into_bytes();
            match number % 2 {
                0 => drop(tables.edit_set(key, |set| set.insert(&member))),
                _ => drop(tables.edit_hash(key, |hash| hash.set(&member, &member))),
            }
        }
        tables
    }

    fn strings(count: u32) -> Tables {
        let mut tables = Tables::new(KeyHasher::new(3));
        (0..count).for_each(|number| put(&mut tables, &format!("key:{number}"), b"value"));
        tables
    }

    #[test]
    fn digest_ignores_insertion_order_and_concurrent_writes() {
        let (mut one, mut other) = (collections(20, 0..20_000), collections(20, (0..20_000).rev()));
        let (expected, mut number) = (digest(&mut one, SlotRange::ALL, &[]), 0);
        other.begin_digest(SlotRange::ALL, &[]);
        let (changed, items, _) = finish(&mut other, |tables| {
            number += 1;
            put(tables, &format!("key:{}", number % 20), b"other");
        });
        assert!(number > 20, "it takes some steps");
        assert_eq!((changed, items), (expected, 20));
        assert_ne!(digest(&mut other, SlotRange::ALL, &[]), expected);
    }

    #[test]
    fn huge_collection_is_hashed_in_short_steps() {
        let mut tables = collections(2, 0..200_000);
        tables.begin_digest(SlotRange::ALL, &[]);
        let (_, _, longest) = finish(&mut tables, |_| {});
        assert!(longest < 2 * crate::pages::PAGE_BYTES, "a step handles {longest} bytes");
    }

    /// The second table has other segments, because it once had many more keys.
    #[test]
    fn ranges_cover_each_key_once_whatever_the_segments() {
        let (mut one, mut other) = (strings(5_000), strings(40_000));
        for name in (5_000..40_000).map(|number| format!("key:{number}")) {
            other.remove(TABLE, other.hasher().hash(name.as_bytes()), name.as_bytes());
        }
        let (mut sum, mut ranges) = (0_u64, SlotRange::ALL.cut([1, 777, 778, 9_000]));
        for slots in &ranges {
            let part = digest(&mut one, *slots, &[]);
            assert_eq!(part, digest(&mut other, *slots, &[]), "{slots:?}");
            sum = sum.wrapping_add(part);
        }
        assert_eq!(sum, digest(&mut one, SlotRange::ALL, &[]));
        put(&mut other, "key:7", b"valuE");
        ranges.retain(|slots| digest(&mut one, *slots, &[]) != digest(&mut other, *slots, &[]));
        assert!(matches!(ranges[..], [only] if only.contains(slot_of(b"key:7").0)), "{ranges:?}");
    }

    #[test]
    fn omitted_key_may_differ_or_be_absent() {
        let (mut one, mut other) = (strings(100), strings(101));
        put(&mut other, "key:7", b"other");
        let omitted = [(TABLE, &b"key:7"[..]), (TABLE, b"key:100")];
        let [one, other] = [&mut one, &mut other].map(|all| digest(all, SlotRange::ALL, &omitted));
        assert_eq!(one, other);
    }

    #[test]
    fn swapped_values_change_the_digest() {
        let digests = [[b"1", b"2"], [b"2", b"1"]].map(|[a, b]| {
            let mut tables = strings(0);
            put(&mut tables, "a", a);
            put(&mut tables, "b", b);
            digest(&mut tables, SlotRange::ALL, &[])
        });
        assert_ne!(digests[0], digests[1]);
    }
}
