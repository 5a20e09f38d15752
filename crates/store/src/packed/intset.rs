//! A set of integers, stored as a sorted array of fixed-width values.
//!
//! ```text
//! 0       1
//! | width | integer | integer |  ..  | integer |
//! ```
//!
//! The width is 2, 4 or 8 bytes, and the integers are little-endian. The count is derived from the
//! total length.
//!
//! Lookups use binary search. A set starts at the smallest width, and inserting an integer that
//! does not fit widens the whole array. The array never narrows again, because a client that
//! repeatedly adds and removes one large integer would force a rewrite each time. This is the Redis
//! intset with a one-byte header instead of an eight-byte one.

use super::entry::read_integer;
use super::resize_range;
use quorate_base::error::Damaged;
use std::cmp::Ordering;
use std::ops::Range;

/// The size of the header in bytes.
const HEADER: usize = 1;
/// The smallest size in bytes of each stored integer. A new set starts at this width.
const WIDTH_MIN: usize = size_of::<i16>();

/// Returns the smallest supported width (2, 4 or 8 bytes) that can store `integer`.
fn width_of(integer: i64) -> usize {
    if i16::try_from(integer).is_ok() {
        size_of::<i16>()
    } else if i32::try_from(integer).is_ok() {
        size_of::<i32>()
    } else {
        size_of::<i64>()
    }
}

/// A borrowed set of integers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IntSet<'a> {
    /// The size of each integer in bytes: 2, 4 or 8.
    width: usize,
    /// The encoded integers. The length is a multiple of `width`.
    integers: &'a [u8],
}

impl<'a> IntSet<'a> {
    /// Wraps encoded bytes. An empty slice, or one with an invalid width, is read as an empty set.
    pub fn new(bytes: &'a [u8]) -> IntSet<'a> {
        match bytes {
            [width @ (2 | 4 | 8), integers @ ..] => {
                let width = usize::from(*width);
                let whole = integers.len() - integers.len() % width;
                IntSet { width, integers: &integers[..whole] }
            }
            _ => IntSet { width: WIDTH_MIN, integers: &[] },
        }
    }

    /// Returns the number of integers.
    #[inline]
    pub fn len(self) -> usize {
        self.integers.len() / self.width
    }

    /// Returns whether the set is empty.
    #[inline]
    pub fn is_empty(self) -> bool {
        self.integers.is_empty()
    }

    /// Returns the size of each integer in bytes.
    #[inline]
    pub fn width(self) -> usize {
        self.width
    }

    /// Returns the integer at `index` in ascending order.
    #[inline]
    pub fn get(self, index: usize) -> Option<i64> {
        (index < self.len())
            .then(|| read_integer(&self.integers[index * self.width..][..self.width]))
    }

    /// Returns the integers in ascending order.
    pub fn iter(self) -> impl DoubleEndedIterator<Item = i64> + ExactSizeIterator + 'a {
        self.integers.chunks_exact(self.width).map(read_integer)
    }

    /// Returns `Ok` with the index of `integer`, or `Err` with its insertion point.
    pub fn find(self, integer: i64) -> Result<usize, usize> {
        let Range { mut start, mut end } = 0..self.len();
        while start < end {
            let middle = start + (end - start) / 2;
            let Some(found) = self.get(middle) else { break };
            match found.cmp(&integer) {
                Ordering::Less => start = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => end = middle,
            }
        }
        Err(start)
    }

    /// Returns whether the set contains `integer`.
    #[inline]
    pub fn contains(self, integer: i64) -> bool {
        self.find(integer).is_ok()
    }
}

/// A set of integers that is edited in place. Each edit shifts the following bytes once.
#[derive(Debug)]
pub struct IntSetMut<'a> {
    bytes: &'a mut Vec<u8>,
}

impl<'a> IntSetMut<'a> {
    /// Wraps encoded bytes for editing. An empty vector, or one with an invalid width, is reset to
    /// an empty set.
    pub fn new(bytes: &'a mut Vec<u8>) -> IntSetMut<'a> {
        let set = IntSet::new(bytes);
        let (width, len) = (set.width, HEADER + set.integers.len());
        bytes.resize(len, 0);
        bytes[0] = width as u8;
        IntSetMut { bytes }
    }

    /// Returns a read-only view of the set.
    #[inline]
    pub fn as_ref(&self) -> IntSet<'_> {
        IntSet::new(self.bytes)
    }

    /// Adds an integer. Returns whether it is new.
    pub fn insert(&mut self, integer: i64) -> bool {
        let set = self.as_ref();
        let (width, needed) = (set.width, width_of(integer));
        if needed > width {
            self.widen(needed, integer);
            return true;
        }
        let Err(index) = set.find(integer) else { return false };
        let at = HEADER + index * width;
        let room = resize_range(self.bytes, at..at, width);
        room.copy_from_slice(&integer.to_le_bytes()[..width]);
        true
    }

    /// Removes an integer. Returns whether it was present.
    pub fn remove(&mut self, integer: i64) -> bool {
        let Ok(index) = self.as_ref().find(integer) else { return false };
        self.remove_range(index..index + 1);
        true
    }

    /// Removes the integers at `indexes`.
    ///
    /// # Panics
    /// If the range is out of bounds or its start is greater than its end.
    pub fn remove_range(&mut self, indexes: Range<usize>) {
        let set = self.as_ref();
        let (width, len) = (set.width, set.len());
        assert!(
            indexes.start <= indexes.end && indexes.end <= len,
            "integers {indexes:?} of {len}"
        );
        resize_range(self.bytes, HEADER + indexes.start * width..HEADER + indexes.end * width, 0);
    }

    /// Re-encodes the set at `width` and inserts `integer`. Because `integer` did not fit the old
    /// width, it is the new minimum or maximum.
    fn widen(&mut self, width: usize, integer: i64) {
        let (old, len) = (self.as_ref().width, self.as_ref().len());
        let first = usize::from(integer < 0);
        self.bytes.resize(HEADER + (len + 1) * width, 0);
        let write = |index: usize, integer: i64, bytes: &mut [u8]| {
            bytes[HEADER + index * width..][..width]
                .copy_from_slice(&integer.to_le_bytes()[..width]);
        };
        // Go backwards so that each integer is read before it is overwritten.
        for index in (0..len).rev() {
            let moved = read_integer(&self.bytes[HEADER + index * old..][..old]);
            write(index + first, moved, self.bytes);
        }
        write(if integer < 0 { 0 } else { len }, integer, self.bytes);
        self.bytes[0] = width as u8;
    }
}

/// Validates that `bytes` is an encoded integer set. The width may be larger than necessary.
pub fn check(bytes: &[u8]) -> Result<(), Damaged> {
    let [width, integers @ ..] = bytes else { return Err("missing integer width".into()) };
    if !matches!(width, 2 | 4 | 8) {
        return Err("invalid integer width".into());
    }
    if !integers.len().is_multiple_of(usize::from(*width)) {
        return Err("truncated integer".into());
    }
    let set = IntSet::new(bytes);
    if set.iter().zip(set.iter().skip(1)).all(|(integer, next)| integer < next) {
        Ok(())
    } else {
        Err("integers out of order".into())
    }
}
