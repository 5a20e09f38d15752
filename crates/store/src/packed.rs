//! The *packed* encoding of a small collection: all elements stored consecutively in one byte
//! slice.
//!
//! ```text
//! 0            2
//! | number of  | entry | entry |  ..  | entry |
//! | entries    |
//! ```
//!
//! An entry stores one element. It starts and ends with the same **marker** byte, which encodes its
//! type and size:
//!
//! ```text
//! first byte      entry                                       element
//! 00              | 00 |                                      the empty string
//! 01 ..= 7f       | n  | n bytes | n |                        n bytes
//! 80 ..= e3       | 80 + i |                                  the integer i, from 0 to 99
//! f0 ..= f3       | m  | length | bytes | length | m |        128 bytes or more
//! f4 ..= fb       | m  | integer | m |                        any other integer
//! fc              | fc | eight bytes | fc |                   a score as an f64
//! ```
//!
//! The marker gives the width of the length (1 to 4 bytes) or of the sign-extended integer (1 to 8
//! bytes). Numbers are little-endian. Markers e4 to ef and fd to ff are unused. The overhead is two
//! bytes per collection plus at most two bytes per element shorter than 128 bytes.
//!
//! - **Canonical encoding**: a string that is a canonical `i64` (`7`, but not `007`) is stored as
//!   an integer, and every integer and length uses the fewest bytes possible. Equal elements
//!   therefore have equal entries, and a lookup compares encoded values without formatting
//!   integers.
//!
//! - **Reverse traversal**: lists are popped at both ends, and sorted sets are read backwards.
//!   Without the trailing marker, reaching the last element would require a scan of all entries,
//!   with each load depending on the previous one. The marker costs at most one byte per element
//!   below 128 bytes, like the trailing length in a Redis listpack. Unlike that length, it uses the
//!   same encoding in both directions, and a one-byte entry needs no second marker.
//!
//! - **Pairs**: a hash alternates keys and values. A sorted set alternates members and scores,
//!   ordered by score and then by member.
//!
//! - **Scores** are stored as integers if they are whole and within ±2^53 (except -0.0, which would
//!   lose its sign), and otherwise as the raw eight bytes of the `f64`. An order-preserving
//!   encoding would gain nothing, because scores are found by linear scan. It would also
//!   distinguish -0.0 from 0.0, which are equal scores.
//!
//! [`Packed`] reads a collection and [`PackedMut`] edits one. Both find positions by linear scan,
//! so they suit a few hundred elements, although they work slowly up to [`ENTRIES_MAX`]. Untrusted
//! bytes must first pass [`check`] or its equivalent for a set, hash or sorted set. Reading invalid
//! bytes returns garbage, but always terminates and never panics.
//!
//! Small sets of integers have their own encoding: [`intset`].

mod entry;
pub mod intset;
mod run;

use crate::number::parse_int;
pub(crate) use entry::ELEMENT_BYTES_MAX;
pub use entry::{DIGITS_MAX, Digits, Element, Text};
use entry::{EntryForm, entry, entry_end, entry_equals, entry_start};
use quorate_base::error::Damaged;
pub(crate) use run::EntryRun;
use std::fmt;
use std::ops::Range;

/// The maximum number of entries in a packed collection. A pair counts as two.
pub(crate) const ENTRIES_MAX: usize = u16::MAX as usize;
/// The size in bytes of the header, which stores the entry count.
const HEADER: usize = 2;

/// A borrowed packed collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Packed<'a> {
    bytes: &'a [u8],
}

impl Packed<'static> {
    /// An empty collection.
    pub const EMPTY: Packed<'static> = Packed { bytes: &[] };
}

impl<'a> Packed<'a> {
    /// Wraps encoded bytes. An empty slice is an empty collection.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Packed<'a> {
        Packed { bytes }
    }

    /// Returns the encoded bytes.
    #[inline]
    pub fn as_bytes(self) -> &'a [u8] {
        self.bytes
    }

    /// Returns the number of entries. A pair counts as two.
    #[inline]
    pub fn len(self) -> usize {
        self.bytes.first_chunk().map_or(0, |&number| usize::from(u16::from_le_bytes(number)))
    }

    /// Returns whether the collection is empty.
    #[inline]
    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// Returns the element at `index`, scanning from the nearer end.
    pub fn get(self, index: usize) -> Option<Element<'a>> {
        if index >= self.len() {
            return None;
        }
        self.element(self.offset(index)?)
    }

    /// Returns an iterator over the elements.
    #[inline]
    pub fn iter(self) -> Iter<'a> {
        Iter { bytes: self.bytes, front: HEADER, back: self.bytes.len(), left: self.len() }
    }

    /// Returns the elements at `indexes`, clamped to the length of the collection.
    pub fn range(self, indexes: Range<usize>) -> Iter<'a> {
        let end = indexes.end.min(self.len());
        let start = indexes.start.min(end);
        let left = end - start;
        let bytes = self.offsets(start..end).unwrap_or(HEADER..HEADER);
        Iter { bytes: self.bytes, front: bytes.start, back: bytes.end, left }
    }

    /// Returns the key-value pairs of a hash.
    #[inline]
    pub fn pairs(self) -> PackedPairs<'a> {
        self.iter().pairs()
    }

    /// Returns the members of a sorted set with their scores.
    #[inline]
    pub fn scores(self) -> Scores<'a> {
        self.iter().scores()
    }

    /// Returns the index of the first entry equal to `element`.
    pub fn find(self, element: Element<'_>) -> Option<usize> {
        self.search(element, 1).map(|(index, _)| index)
    }

    /// Looks up a hash key or a sorted set member. Returns its entry index and its value or score.
    pub(crate) fn find_pair(self, key: Element<'_>) -> Option<(usize, Element<'a>)> {
        let (index, end) = self.search(key, 2)?;
        Some((index, self.element(end)?))
    }

    /// Finds, in a single scan of a sorted set, both the existing entry for `member` and the
    /// insertion point for `(score, member)`.
    ///
    /// Scores are compared numerically. Members with equal scores are compared bytewise.
    fn locate(self, score: f64, member: Element<'_>) -> MemberPosition {
        let mark = member.0.marker();
        let (mut at, mut place, mut found) = (HEADER, None, None);
        for _ in 0..self.len() / 2 {
            let Ok(value) = entry_end(self.bytes, at) else { break };
            let Ok(end) = entry_end(self.bytes, value) else { break };
            let theirs = || Element(entry(self.bytes, value, end)).score().unwrap_or_default();
            if place.is_none() {
                let name = || Element(entry(self.bytes, at, value));
                let is_before = match theirs() {
                    theirs if theirs == score => name().cmp_bytes(member).is_lt(),
                    theirs => theirs < score,
                };
                place = (!is_before).then_some(at);
            }
            if found.is_none()
                && self.bytes[at] == mark
                && entry_equals(self.bytes, at, value, member.0)
            {
                found = Some(FoundPair { start: at, value, end, score: theirs() });
            }
            if found.is_some() && place.is_some() {
                break;
            }
            at = end;
        }
        MemberPosition { place: place.unwrap_or(at), found }
    }

    /// Returns the index and end offset of the first entry equal to `element`. Compares only
    /// entries whose index is a multiple of `stride`.
    #[inline]
    fn search(self, element: Element<'_>, stride: usize) -> Option<(usize, usize)> {
        let mark = element.0.marker();
        let mut at = HEADER;
        for group in 0..self.len() / stride {
            let end = entry_end(self.bytes, at).ok()?;
            if self.bytes[at] == mark && entry_equals(self.bytes, at, end, element.0) {
                return Some((group * stride, end));
            }
            at = self.skip(end, stride - 1)?;
        }
        None
    }

    /// Decodes the entry that starts at offset `at`.
    #[inline]
    fn element(self, at: usize) -> Option<Element<'a>> {
        let end = entry_end(self.bytes, at).ok()?;
        Some(Element(entry(self.bytes, at, end)))
    }

    /// Returns the offset that is `entries` entries after offset `at`.
    #[inline]
    fn skip(self, at: usize, entries: usize) -> Option<usize> {
        (0..entries).try_fold(at, |at, _| entry_end(self.bytes, at).ok())
    }

    /// Returns the offset that is `entries` entries before offset `end`.
    #[inline]
    fn skip_back(self, end: usize, entries: usize) -> Option<usize> {
        let at = (0..entries).try_fold(end, |end, _| entry_start(self.bytes, end))?;
        (at >= HEADER).then_some(at)
    }

    /// Returns the offset of the entry at `index`, or the end offset if `index` equals the length.
    /// May return `None` for bytes that [`check`] rejects.
    fn offset(self, index: usize) -> Option<usize> {
        let after = self.len().checked_sub(index)?;
        if index <= after {
            self.skip(HEADER, index)
        } else {
            self.skip_back(self.bytes.len(), after)
        }
    }

    /// Returns the byte range of the entries at `indexes`.
    fn offsets(self, indexes: Range<usize>) -> Option<Range<usize>> {
        let len = self.len();
        assert!(indexes.start <= indexes.end && indexes.end <= len, "entries {indexes:?} of {len}");
        let start = self.offset(indexes.start)?;
        let end = if indexes.len() <= len - indexes.end {
            self.skip(start, indexes.len())?
        } else {
            self.offset(indexes.end)?
        };
        (start <= end).then_some(start..end)
    }
}

impl<'a> IntoIterator for Packed<'a> {
    type Item = Element<'a>;
    type IntoIter = Iter<'a>;

    fn into_iter(self) -> Iter<'a> {
        self.iter()
    }
}

/// A double-ended iterator over the elements of a packed collection.
///
/// It does not implement `ExactSizeIterator`, because bytes that [`check`] rejects may contain
/// fewer entries than their header claims.
#[derive(Clone, Debug)]
pub struct Iter<'a> {
    bytes: &'a [u8],
    front: usize,
    back: usize,
    left: usize,
}

impl<'a> Iter<'a> {
    /// Returns whether the iterator is exhausted.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.left == 0
    }

    /// Groups the elements into the key-value pairs of a hash. The iterator must be positioned at a
    /// key.
    #[inline]
    pub fn pairs(self) -> PackedPairs<'a> {
        PackedPairs { elements: self }
    }

    /// Groups the elements into the members and scores of a sorted set. The iterator must be
    /// positioned at a member.
    #[inline]
    pub fn scores(self) -> Scores<'a> {
        Scores { pairs: self.pairs() }
    }
}

impl<'a> Iterator for Iter<'a> {
    type Item = Element<'a>;

    #[inline]
    fn next(&mut self) -> Option<Element<'a>> {
        self.left = self.left.checked_sub(1)?;
        let at = self.front;
        match entry_end(self.bytes, at) {
            Ok(end) if end <= self.back => {
                self.front = end;
                Some(Element(entry(self.bytes, at, end)))
            }
            _ => {
                self.left = 0;
                None
            }
        }
    }

    #[inline]
    fn size_hint(&self) -> (usize, Option<usize>) {
        (0, Some(self.left))
    }
}

impl<'a> DoubleEndedIterator for Iter<'a> {
    #[inline]
    fn next_back(&mut self) -> Option<Element<'a>> {
        self.left = self.left.checked_sub(1)?;
        let end = self.back;
        match entry_start(self.bytes, end) {
            Some(at) if at >= self.front => {
                self.back = at;
                Some(Element(entry(self.bytes, at, end)))
            }
            _ => {
                self.left = 0;
                None
            }
        }
    }
}

/// A double-ended iterator over the key-value pairs of a packed hash.
#[derive(Clone, Debug)]
pub struct PackedPairs<'a> {
    elements: Iter<'a>,
}

impl<'a> Iterator for PackedPairs<'a> {
    type Item = (Element<'a>, Element<'a>);

    #[inline]
    fn next(&mut self) -> Option<(Element<'a>, Element<'a>)> {
        let key = self.elements.next()?;
        Some((key, self.elements.next()?))
    }

    #[inline]
    fn size_hint(&self) -> (usize, Option<usize>) {
        (0, Some(self.elements.left / 2))
    }
}

impl<'a> DoubleEndedIterator for PackedPairs<'a> {
    #[inline]
    fn next_back(&mut self) -> Option<(Element<'a>, Element<'a>)> {
        let value = self.elements.next_back()?;
        Some((self.elements.next_back()?, value))
    }
}

/// A double-ended iterator over the members and scores of a packed sorted set.
#[derive(Clone, Debug)]
pub struct Scores<'a> {
    pairs: PackedPairs<'a>,
}

/// Converts a pair to a member and its score. A string in the score position, which
/// [`check_scores`] rejects, is read as 0.
fn scored<'a>((member, score): (Element<'a>, Element<'a>)) -> (Element<'a>, f64) {
    (member, score.score().unwrap_or_default())
}

impl<'a> Iterator for Scores<'a> {
    type Item = (Element<'a>, f64);

    #[inline]
    fn next(&mut self) -> Option<(Element<'a>, f64)> {
        self.pairs.next().map(scored)
    }

    #[inline]
    fn size_hint(&self) -> (usize, Option<usize>) {
        self.pairs.size_hint()
    }
}

impl<'a> DoubleEndedIterator for Scores<'a> {
    #[inline]
    fn next_back(&mut self) -> Option<(Element<'a>, f64)> {
        self.pairs.next_back().map(scored)
    }
}

/// The error returned when an edit would take the collection above [`ENTRIES_MAX`] entries or
/// [`ELEMENT_BYTES_MAX`] bytes in total. The collection is left unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Full;

impl fmt::Display for Full {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "a packed collection has at most {ENTRIES_MAX} entries of {ELEMENT_BYTES_MAX} bytes"
        )
    }
}

impl std::error::Error for Full {}

/// The insertion point of a sorted set member and its existing entry, if any, as byte offsets.
struct MemberPosition {
    place: usize,
    found: Option<FoundPair>,
}

/// The byte offsets and score of an existing sorted set member.
struct FoundPair {
    start: usize,
    /// The offset of the score entry.
    value: usize,
    end: usize,
    score: f64,
}

/// A packed collection that is edited in place. An edit shifts the following bytes.
///
/// The bytes should pass [`check`]. Editing invalid bytes produces garbage, but takes bounded time
/// and causes no additional panics.
#[derive(Debug)]
pub struct PackedMut<'a> {
    bytes: &'a mut Vec<u8>,
}

impl<'a> PackedMut<'a> {
    /// Wraps encoded bytes for editing. An empty vector is initialised as an empty collection.
    pub fn new(bytes: &'a mut Vec<u8>) -> PackedMut<'a> {
        if bytes.len() < HEADER {
            bytes.clear();
            bytes.resize(HEADER, 0);
        }
        PackedMut { bytes }
    }

    /// Returns a read-only view of the collection.
    #[inline]
    pub fn as_ref(&self) -> Packed<'_> {
        Packed::new(self.bytes)
    }

    /// Appends an element.
    pub fn push_back(&mut self, element: Element<'_>) -> Result<(), Full> {
        let end = self.bytes.len();
        self.splice(end..end, 0, &[element])
    }

    /// Prepends an element.
    pub fn push_front(&mut self, element: Element<'_>) -> Result<(), Full> {
        self.splice(HEADER..HEADER, 0, &[element])
    }

    /// Inserts an element at `index`, which may equal the length.
    ///
    /// # Panics
    /// If `index` is greater than the number of entries.
    pub fn insert(&mut self, index: usize, element: Element<'_>) -> Result<(), Full> {
        self.insert_all(index, &[element])
    }

    /// Like [`PackedMut::insert`], but inserts several elements, such as a hash or sorted set pair,
    /// with a single shift. Inserts all of them or none.
    ///
    /// # Panics
    /// If `index` is greater than the number of entries.
    pub(crate) fn insert_all(
        &mut self,
        index: usize,
        elements: &[Element<'_>],
    ) -> Result<(), Full> {
        match self.as_ref().offsets(index..index) {
            Some(bytes) => self.splice(bytes, 0, elements),
            None => Ok(()),
        }
    }

    /// Replaces the element at `index`.
    ///
    /// # Panics
    /// If `index` is out of bounds.
    pub fn replace(&mut self, index: usize, element: Element<'_>) -> Result<(), Full> {
        match self.as_ref().offsets(index..index + 1) {
            Some(bytes) => self.splice(bytes, 1, &[element]),
            None => Ok(()),
        }
    }

    /// Removes the element at `index`.
    ///
    /// # Panics
    /// If `index` is out of bounds.
    pub fn remove(&mut self, index: usize) {
        self.remove_range(index..index + 1);
    }

    /// Removes the elements at `indexes`.
    ///
    /// # Panics
    /// If the range is out of bounds or its start is greater than its end.
    pub fn remove_range(&mut self, indexes: Range<usize>) {
        let number = indexes.len();
        if let Some(bytes) = self.as_ref().offsets(indexes) {
            resize_range(self.bytes, bytes, 0);
            self.update_count(number, 0);
        }
    }

    /// Sets the value of a hash key. Returns whether the key is new.
    pub(crate) fn set_pair(&mut self, key: Element<'_>, value: Element<'_>) -> Result<bool, Full> {
        let found = self.as_ref().search(key, 2).map(|(_, old)| old);
        match found.and_then(|old| Some(old..entry_end(self.bytes, old).ok()?)) {
            // A counter or a timestamp usually replaces a value of the same size.
            Some(old) if old.len() == value.0.size() => {
                value.0.write(&mut self.bytes[old]);
                Ok(false)
            }
            Some(old) => self.splice(old, 1, &[value]).map(|()| false),
            None => {
                let end = self.bytes.len();
                self.splice(end..end, 0, &[key, value]).map(|()| true)
            }
        }
    }

    /// Removes a hash key or a sorted set member. Returns whether it was present.
    pub(crate) fn remove_pair(&mut self, key: Element<'_>) -> bool {
        let Some((index, _)) = self.as_ref().find_pair(key) else { return false };
        self.remove_range(index..index + 2);
        true
    }

    /// Sets the score of a sorted set member and returns the previous score.
    ///
    /// If the member's position changes, it is removed and reinserted, which shifts the bytes
    /// twice.
    ///
    /// # Panics
    /// If `score` is NaN.
    pub fn set_score(&mut self, member: Element<'_>, score: f64) -> Result<Option<f64>, Full> {
        let pair = [member, Element::from_score(score)];
        let MemberPosition { place, found } = self.as_ref().locate(score, member);
        let Some(FoundPair { start, value, end, score: old }) = found else {
            return self.splice(place..place, 0, &pair).map(|()| None);
        };
        if place == start || place == end {
            if old.to_bits() != score.to_bits() {
                self.splice(value..end, 1, &pair[1..])?;
            }
            return Ok(Some(old));
        }
        // Removing the pair shifts the following entries, so the insertion point may need
        // adjusting.
        resize_range(self.bytes, start..end, 0);
        self.update_count(2, 0);
        let place = if place > start { place - (end - start) } else { place };
        self.splice(place..place, 0, &pair)?;
        Ok(Some(old))
    }

    /// Replaces the byte range `range`, which contains `removed` entries, with `elements`.
    fn splice(
        &mut self,
        range: Range<usize>,
        removed: usize,
        elements: &[Element<'_>],
    ) -> Result<(), Full> {
        let len = self.as_ref().len();
        let room: usize = elements.iter().map(|element| element.0.size()).sum();
        // The whole collection has to fit in an item, whatever the encoding thresholds are.
        let is_too_long = self.bytes.len() + room > ELEMENT_BYTES_MAX;
        let added = elements.len();
        if len.saturating_sub(removed) + added > ENTRIES_MAX || is_too_long {
            return Err(Full);
        }
        let mut room = resize_range(self.bytes, range, room);
        for Element(form) in elements {
            let (entry, rest) = room.split_at_mut(form.size());
            form.write(entry);
            room = rest;
        }
        self.update_count(removed, added);
        Ok(())
    }

    /// Updates the entry count in the header.
    fn update_count(&mut self, removed: usize, added: usize) {
        let number = self.as_ref().len().saturating_sub(removed) + added;
        let number = u16::try_from(number).unwrap_or(u16::MAX);
        self.bytes[..HEADER].copy_from_slice(&number.to_le_bytes());
    }
}

/// Resizes the byte range `range` to `room` bytes, shifting the following bytes, and returns it for
/// writing.
fn resize_range(bytes: &mut Vec<u8>, range: Range<usize>, room: usize) -> &mut [u8] {
    let Range { start, end } = range;
    let (old, new) = (bytes.len(), bytes.len() - (end - start) + room);
    if new > old {
        bytes.resize(new, 0);
    }
    // A counter or a timestamp usually replaces a value of the same size.
    if new != old {
        bytes.copy_within(end..old, start + room);
        bytes.truncate(new);
    }
    &mut bytes[start..start + room]
}

/// Validates that `bytes` is a canonically encoded packed list.
pub fn check(bytes: &[u8]) -> Result<(), Damaged> {
    check_entries(bytes, |_, form| check_element(form))
}

/// Validates that `bytes` is a canonically encoded packed set without duplicate members.
pub(crate) fn check_set(bytes: &[u8]) -> Result<(), Damaged> {
    check(bytes)?;
    check_distinct(Packed::new(bytes).iter())
}

/// Validates that `bytes` is a canonically encoded packed hash: complete pairs with distinct keys.
pub(crate) fn check_pairs(bytes: &[u8]) -> Result<(), Damaged> {
    check(bytes)?;
    check_even(bytes)?;
    check_distinct(Packed::new(bytes).pairs().map(|(key, _)| key))
}

/// Validates that `bytes` is a correctly ordered packed sorted set.
pub fn check_scores(bytes: &[u8]) -> Result<(), Damaged> {
    check_entries(bytes, |index, form| {
        if index.is_multiple_of(2) { check_element(form) } else { check_score(form) }
    })?;
    check_even(bytes)?;
    let scores = Packed::new(bytes).scores();
    check_distinct(scores.clone().map(|(member, _)| member))?;
    for ((member, score), (next, above)) in scores.clone().zip(scores.skip(1)) {
        if score > above || (score == above && member.cmp_bytes(next).is_gt()) {
            return Err("members out of order".into());
        }
    }
    Ok(())
}

/// Validates the header and the framing of each entry. Calls `check` with each index and element to
/// validate the content.
fn check_entries<'a>(
    bytes: &'a [u8],
    check: impl Fn(usize, EntryForm<'a>) -> Result<(), Damaged>,
) -> Result<(), Damaged> {
    if bytes.len() < HEADER {
        return Err("missing entry count".into());
    }
    let mut at = HEADER;
    for index in 0..Packed::new(bytes).len() {
        let (form, end) = check_entry(bytes, at)?;
        check(index, form)?;
        at = end;
    }
    if at == bytes.len() { Ok(()) } else { Err("trailing bytes after the last entry".into()) }
}

/// Validates the framing of the entry at offset `at`, but not its content. Returns the element and
/// the entry's end offset.
fn check_entry(bytes: &[u8], at: usize) -> Result<(EntryForm<'_>, usize), Damaged> {
    let end = entry_end(bytes, at)?;
    let form = entry(bytes, at, end);
    if form.marker() != bytes[at] {
        return Err("overlong number encoding".into());
    }
    if entry_start(bytes, end) != Some(at) {
        return Err("entry header and trailer differ".into());
    }
    Ok((form, end))
}

fn check_even(bytes: &[u8]) -> Result<(), Damaged> {
    let even = Packed::new(bytes).len().is_multiple_of(2);
    if even { Ok(()) } else { Err("incomplete pair".into()) }
}

/// Validates that the elements are distinct by sorting them. With pairwise comparison, a peer's
/// input could force two billion comparisons.
fn check_distinct<'a>(elements: impl Iterator<Item = Element<'a>>) -> Result<(), Damaged> {
    let mut forms: Vec<EntryForm<'_>> = elements.map(|element| element.0).collect();
    forms.sort_unstable();
    let distinct = forms.windows(2).all(|two| two[0] != two[1]);
    if distinct { Ok(()) } else { Err("duplicate element".into()) }
}

fn check_element(form: EntryForm<'_>) -> Result<(), Damaged> {
    match form {
        EntryForm::Bytes(bytes) if bytes.len() > ELEMENT_BYTES_MAX => {
            Err("element too long".into())
        }
        EntryForm::Bytes(bytes) if parse_int(bytes).is_some() => {
            Err("integer encoded as text".into())
        }
        EntryForm::Float(_) => Err("score in place of an element".into()),
        EntryForm::Bytes(_) | EntryForm::Integer(_) => Ok(()),
    }
}

fn check_score(form: EntryForm<'_>) -> Result<(), Damaged> {
    match Element(form).score() {
        None => Err("bytes in place of a score".into()),
        Some(score) if score.is_nan() => Err("score is NaN".into()),
        Some(score) if Element::from_score(score).0 != form => {
            Err("non-canonical score encoding".into())
        }
        Some(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests;
