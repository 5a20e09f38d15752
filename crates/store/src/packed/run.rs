//! A sequence of packed entries without a count header. Large lists use this format for their
//! blocks and for their serialised pieces.

use super::entry::{entry_end, entry_start};
use super::{Element, Iter, check_element, check_entry};
use quorate_base::error::Damaged;
use std::ops::Range;

/// A borrowed sequence of entries whose count is stored by the owner of the bytes.
///
/// The bytes should pass [`EntryRun::checked`]. Reading invalid bytes returns garbage but does not
/// panic.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct EntryRun<'a> {
    bytes: &'a [u8],
    len: usize,
}

impl<'a> EntryRun<'a> {
    /// Wraps `bytes`, which contains `len` entries.
    #[inline]
    pub(crate) fn new(bytes: &'a [u8], len: usize) -> EntryRun<'a> {
        EntryRun { bytes, len }
    }

    /// Validates and wraps untrusted bytes. Fails unless every entry is canonically encoded.
    pub(crate) fn checked(bytes: &'a [u8]) -> Result<EntryRun<'a>, Damaged> {
        let (mut at, mut len) = (0, 0);
        while at < bytes.len() {
            let (form, end) = check_entry(bytes, at)?;
            check_element(form)?;
            (at, len) = (end, len + 1);
        }
        Ok(EntryRun { bytes, len })
    }

    /// Returns the encoded bytes.
    #[inline]
    pub(crate) fn as_bytes(self) -> &'a [u8] {
        self.bytes
    }

    /// Returns the number of entries.
    #[inline]
    pub(crate) fn len(self) -> usize {
        self.len
    }

    /// Returns whether the run is empty.
    #[inline]
    pub(crate) fn is_empty(self) -> bool {
        self.len == 0
    }

    /// Returns an iterator over the elements.
    #[inline]
    pub(crate) fn iter(self) -> Iter<'a> {
        Iter { bytes: self.bytes, front: 0, back: self.bytes.len(), left: self.len }
    }

    /// Returns the offset of the entry at `index`, or the end offset if `index` equals the length.
    /// Scans from the nearer end.
    pub(crate) fn offset(self, index: usize) -> usize {
        let end = self.bytes.len();
        let behind = self.len.saturating_sub(index);
        let offset = if index <= behind {
            (0..index).try_fold(0, |at, _| entry_end(self.bytes, at).ok())
        } else {
            (0..behind).try_fold(end, |end, _| entry_start(self.bytes, end))
        };
        offset.unwrap_or(end)
    }

    /// Returns the byte range of the entries at `indexes`, which must be in bounds.
    pub(crate) fn offsets(self, indexes: Range<usize>) -> Range<usize> {
        let start = self.offset(indexes.start);
        let end = match indexes.len() {
            0 => start,
            1 => entry_end(self.bytes, start).unwrap_or(self.bytes.len()),
            _ => self.offset(indexes.end),
        };
        start..end.max(start)
    }

    /// Returns the elements at `indexes`, which must be in bounds.
    #[inline]
    pub(crate) fn range(self, indexes: Range<usize>) -> Iter<'a> {
        let Range { start, end } = self.offsets(indexes.clone());
        Iter { bytes: self.bytes, front: start, back: end, left: indexes.len() }
    }

    /// Splits the run before the entry at `index`.
    pub(crate) fn split_at(self, index: usize) -> (EntryRun<'a>, EntryRun<'a>) {
        self.split(self.offset(index), index)
    }

    /// Splits the run after the longest prefix that fits in `most` bytes. The prefix always
    /// includes the first entry.
    pub(crate) fn split_bytes(self, most: usize) -> (EntryRun<'a>, EntryRun<'a>) {
        let (mut at, mut len) = (0, 0);
        while len < self.len
            && let Ok(end) = entry_end(self.bytes, at)
            && (end <= most || len == 0)
        {
            (at, len) = (end, len + 1);
        }
        self.split(at, len)
    }

    /// Splits the run at byte offset `at`, which is the end of the first `len` entries.
    fn split(self, at: usize, len: usize) -> (EntryRun<'a>, EntryRun<'a>) {
        let (first, rest) = self.bytes.split_at(at);
        (EntryRun::new(first, len), EntryRun::new(rest, self.len.saturating_sub(len)))
    }
}

impl Element<'_> {
    /// Returns the encoded size of the element's entry in bytes.
    #[inline]
    pub(crate) fn entry_bytes(self) -> usize {
        self.0.size()
    }

    /// Encodes the element's entry into `out`, which must be exactly the entry's size.
    #[inline]
    pub(crate) fn write_entry(self, out: &mut [u8]) {
        self.0.write(out);
    }
}
