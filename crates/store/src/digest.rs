//! A digest of a set of items, which depends only on their contents.
//!
//! The digest is a sum with one term per item, so the order of the items does not matter. An item's
//! term is the hash of its table, key, expiry and type, multiplied by one plus the sum of its
//! elements' hashes. A collection with millions of elements can therefore be added in short steps,
//! and has the same term whether it is packed or large.
//!
//! The digest detects accidents, such as a flipped bit or a skipped write. It is not cryptographic.

use crate::item::ItemRef;
use crate::value::Large;
use crate::value::Value;
use crate::value::ValueType;
use quorate_base::ids::TableIndex;
use xxhash_rust::xxh3::xxh3_64;

/// The work of hashing an element apart from its bytes, as a number of bytes.
const ELEMENT_WORK: usize = 32;

/// A digest that is being computed.
#[derive(Debug, Default)]
pub(crate) struct PartialDigest {
    sum: u64,
    items: u64,
    /// The large collections whose elements have yet to be added.
    pending: Vec<PendingCollection>,
}

#[derive(Debug)]
struct PendingCollection {
    /// A clone, which later writes do not affect.
    large: Large,
    /// The hash of the item without its elements.
    factor: u64,
    /// The position of the next element.
    at: u64,
}

impl PartialDigest {
    /// Adds an item. The elements of a large collection are left for [`PartialDigest::step`].
    pub(crate) fn add(&mut self, table: TableIndex, item: &ItemRef<'_>) {
        let value = item.value();
        let kind = match value.encoding().value_type() {
            // `OBJECT ENCODING` reveals how a string was created.
            ValueType::String => u64::from(value.encoding().number()) << 8,
            collection => collection as u64,
        };
        let expires = item.expires().map_or(u64::MAX, |at| at.0);
        let head = [xxh3_64(item.key()), table.index() as u64, kind, expires];
        // Multiplying by an odd number loses no bits.
        let factor = xxh3_64(head.map(u64::to_le_bytes).as_flattened()) | 1;
        self.items += 1;
        self.sum = self.sum.wrapping_add(factor);
        match value {
            Value::Large(large) => {
                self.pending.push(PendingCollection { large: large.clone(), factor, at: 0 })
            }
            Value::Encoded(..) => _ = self.add_elements(value, factor, 0),
        }
    }

    /// Moves all items of `other` into this digest.
    pub(crate) fn absorb(&mut self, other: &mut PartialDigest) {
        self.sum = self.sum.wrapping_add(std::mem::take(&mut other.sum));
        self.items += std::mem::take(&mut other.items);
        self.pending.append(&mut other.pending);
    }

    /// Adds a few hundred elements of a large collection. Returns the work in bytes, or `None` if
    /// no element is left.
    pub(crate) fn step(&mut self) -> Option<usize> {
        let pending = self.pending.pop()?;
        let (work, next) =
            self.add_elements(Value::Large(&pending.large), pending.factor, pending.at);
        self.pending.extend(next.map(|at| PendingCollection { at, ..pending }));
        Some(work)
    }

    /// Returns the digest and the number of items. No step may be left.
    pub(crate) fn finish(self) -> (u64, u64) {
        assert!(self.pending.is_empty(), "all elements are added before the digest is used");
        (self.sum, self.items)
    }

    fn add_elements(&mut self, value: Value<'_>, factor: u64, at: u64) -> (usize, Option<u64>) {
        let mut work = ELEMENT_WORK;
        let next = value.visit_elements(at, &mut |element| {
            self.sum = self.sum.wrapping_add(factor.wrapping_mul(xxh3_64(element)));
            work += ELEMENT_WORK + element.len();
        });
        (work, next)
    }
}
