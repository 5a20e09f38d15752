//! A point-in-time digest of a range of slots, computed while writes continue.
//!
//! Replicas that have applied the same log must have equal contents. To check this, every replica
//! starts a point-in-time copy at the same log position, and consumes it in small steps. The copy's
//! bytes form a [backup image](crate::image), which a replica saves if the digests have differed.
//!
//! A key that a prepared transaction writes is an exception, because one replica may have applied
//! that write at the position while another still waits for the outcome. The digest takes such a
//! key as the transaction leaves it. The key is locked until then, so that state is the same on all
//! replicas.

use super::{KeyRef, Keyspace, Tables};
use crate::digest::PartialDigest;
use crate::image::put_image_prefix;
use crate::item::Item;
use crate::key::slot_in;
use crate::pages::put_end;
use crate::table::CopyPurpose::Verification;
use crate::value::ValueBuf;
use quorate_base::ids::{TableIndex, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_base::slots::SlotRange;
use std::collections::BTreeMap;

/// The number of bytes that one step copies and hashes.
const STEP_BYTES: usize = 32 << 10;

/// The digest in progress, if any.
#[derive(Default)]
pub struct Verifier(Option<Box<RunningDigest>>);

struct RunningDigest {
    digest: PartialDigest,
    stage: DigestStage,
    /// The keys of each transaction that has yet to end on this replica.
    awaited: BTreeMap<TxnId, Vec<(TableIndex, Vec<u8>)>>,
    /// Copies of the keys that were awaited. A commit replaces those of its transaction.
    late: Keyspace,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum DigestStage {
    Prefix,
    Keys,
    Transactions,
    LateKeys,
    End,
}

/// A key that a prepared transaction has locked for writing, and has not written yet.
type UnwrittenKey<'a> = (TxnId, TableIndex, &'a [u8]);

/// The result of [`Verifier::step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DigestStep {
    /// The digest has advanced by about this many bytes.
    Advanced(usize),
    /// The digest waits for the outcome of a transaction.
    Waiting,
    /// The digest is complete, and has this value.
    Done(u64),
    /// No digest is in progress, or memory ran out for the old values of changed keys.
    Lost,
}

impl Tables {
    /// Starts a digest of the committed items in `slots`, and abandons any digest in progress. The
    /// digest waits for a call of [`Tables::settle_digest`] for each transaction in `unwritten`.
    pub fn begin_digest(&mut self, slots: SlotRange, unwritten: &[UnwrittenKey<'_>]) {
        let omitted = Vec::from_iter(unwritten.iter().map(|(_, table, key)| (*table, *key)));
        let (mut awaited, mut late) = (BTreeMap::<_, Vec<_>>::new(), Keyspace::new(self.hasher()));
        self.as_committed(|keyspace| {
            keyspace.begin_verification(slots, &omitted);
            for &(txn, table, key) in unwritten {
                if (slots.first..=slots.last).contains(&slot_in(keyspace.hasher.hash(key)))
                    && keyspace.is_copied(Verification, table)
                    && enabled(Rule::DigestsCoverLockedKeys)
                {
                    copy_key(keyspace, &mut late, table, key);
                    awaited.entry(txn).or_default().push((table, key.to_vec()));
                }
            }
        });
        let (digest, stage) = (PartialDigest::default(), DigestStage::Prefix);
        self.verifier = Verifier(Some(Box::new(RunningDigest { digest, stage, awaited, late })));
    }

    /// Passes the keys of a transaction to the digest in progress, if that waits for them. Must
    /// directly follow the writes of a commit. After an abort, the digest uses its own copies,
    /// because a leader may have written the keys again.
    #[inline]
    pub fn settle_digest(&mut self, txn: TxnId, has_written: bool) {
        if let Some(running) = &mut self.verifier.0
            && let Some(keys) = running.awaited.remove(&txn).filter(|_| has_written)
        {
            for (table, key) in keys {
                copy_key(&self.keyspace, &mut running.late, table, &key);
            }
        }
    }
}

/// Gives a key the same state in `to` as in `from`, even if it is absent or has expired.
fn copy_key(from: &Keyspace, to: &mut Keyspace, table: TableIndex, name: &[u8]) {
    let hash = from.hasher.hash(name);
    to.take(KeyRef { table, hash, name });
    if let Some(item) = from.item(table, hash, name) {
        let value = ValueBuf::from(item.value()).unpacked(from.hasher);
        to.insert(table, hash, Item::of(name, value, item.expires()));
    }
}

impl Verifier {
    /// Advances the digest by one step, and appends the next bytes of its image to `image`.
    pub fn step(&mut self, keyspace: &mut Keyspace, image: &mut Vec<u8>) -> DigestStep {
        if keyspace.is_copy_lost(Verification) {
            self.abandon(keyspace);
        }
        let Some(running) = &mut self.0 else { return DigestStep::Lost };
        let (RunningDigest { digest, stage, awaited, late }, start) = (&mut **running, image.len());
        if let Some(work) = digest.step() {
            return DigestStep::Advanced(work);
        }
        let mut has_more =
            |keys: &mut Keyspace| keys.copy_and_digest(Verification, image, STEP_BYTES, digest);
        *stage = match *stage {
            DigestStage::Prefix => {
                put_image_prefix(image);
                DigestStage::Keys
            }
            DigestStage::Keys if has_more(keyspace) => DigestStage::Keys,
            DigestStage::Keys => DigestStage::Transactions,
            DigestStage::Transactions if !awaited.is_empty() => return DigestStep::Waiting,
            DigestStage::Transactions => {
                late.begin_copy(Verification);
                DigestStage::LateKeys
            }
            DigestStage::LateKeys if has_more(late) => DigestStage::LateKeys,
            DigestStage::LateKeys => DigestStage::End,
            DigestStage::End => {
                let (digest, items) = std::mem::take(digest).finish();
                self.0 = None;
                put_end(image, items);
                return DigestStep::Done(digest);
            }
        };
        DigestStep::Advanced(image.len() - start)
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
    use quorate_base::ids::{Incarnation, Millis, NodeId};
    use quorate_base::slots::slot_of;

    const TABLE: TableIndex = TableIndex::CATALOG;

    /// Returns the digest, the number of items in the image, and the work of the longest step.
    fn finish(tables: &mut Tables, mut meanwhile: impl FnMut(&mut Tables)) -> (u64, u64, usize) {
        let (mut image, mut longest) = (Vec::new(), 0);
        loop {
            match tables.verifier.step(&mut tables.keyspace, &mut image) {
                DigestStep::Advanced(work) => longest = longest.max(work),
                DigestStep::Waiting => {}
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

    fn digest(tables: &mut Tables, slots: SlotRange) -> u64 {
        tables.begin_digest(slots, &[]);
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
        let (expected, mut number) = (digest(&mut one, SlotRange::ALL), 0);
        other.begin_digest(SlotRange::ALL, &[]);
        let (changed, items, _) = finish(&mut other, |tables| {
            number += 1;
            put(tables, &format!("key:{}", number % 20), b"other");
        });
        assert!(number > 20, "it takes some steps");
        assert_eq!((changed, items), (expected, 20));
        assert_ne!(digest(&mut other, SlotRange::ALL), expected);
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
            let part = digest(&mut one, *slots);
            assert_eq!(part, digest(&mut other, *slots), "{slots:?}");
            sum = sum.wrapping_add(part);
        }
        assert_eq!(sum, digest(&mut one, SlotRange::ALL));
        put(&mut other, "key:7", b"valuE");
        ranges.retain(|slots| digest(&mut one, *slots) != digest(&mut other, *slots));
        assert!(matches!(ranges[..], [only] if only.contains(slot_of(b"key:7").0)), "{ranges:?}");
    }

    #[test]
    fn locked_key_counts_as_its_transaction_leaves_it() {
        let (node, incarnation) = (NodeId(1), Incarnation(1));
        let txn = TxnId { node, incarnation, sequence: 1, attempt: 0 };
        for is_committed in [true, false] {
            let write = |tables: &mut Tables| {
                let keys = ["key:7", "new"].into_iter().filter(|_| is_committed);
                keys.for_each(|key| put(tables, key, b"written"));
            };
            let (mut early, mut late) = (strings(100), strings(100));
            write(&mut early);
            late.begin_digest(SlotRange::ALL, &[(txn, TABLE, b"key:7"), (txn, TABLE, b"new")]);
            let mut steps = 0;
            let (found, items, _) = finish(&mut late, |tables| {
                steps += 1;
                if steps == 50 {
                    write(tables);
                    tables.settle_digest(txn, is_committed);
                    put(tables, "key:7", b"later");
                }
            });
            assert_eq!(found, digest(&mut early, SlotRange::ALL));
            assert_eq!(items, 100 + u64::from(is_committed));
        }
    }

    /// Counters, bitmaps and the positions of list elements are short, and begin with zeros.
    #[test]
    fn every_byte_of_a_short_value_changes_the_digest() {
        let of = |value: &[u8]| {
            let mut tables = strings(0);
            put(&mut tables, "key", value);
            (digest(&mut tables, SlotRange::ALL), KeyHasher::unseeded().digest(value))
        };
        for (length, at) in (1..=32).flat_map(|length| (0..length).map(move |at| (length, at))) {
            let mut value = vec![0; length];
            let before = of(&value);
            value[at] = 1;
            assert!(of(&value).0 != before.0 && of(&value).1 != before.1, "{value:?}");
        }
    }

    #[test]
    fn swapped_values_change_the_digest() {
        let digests = [[b"1", b"2"], [b"2", b"1"]].map(|[a, b]| {
            let mut tables = strings(0);
            put(&mut tables, "a", a);
            put(&mut tables, "b", b);
            digest(&mut tables, SlotRange::ALL)
        });
        assert_ne!(digests[0], digests[1]);
    }
}
