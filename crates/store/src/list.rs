//! The list type: a common interface to the packed and large encodings.

use crate::collection::{Draft, Form};
pub use crate::long_list::ListEnd;
use crate::long_list::{ListElements, LongList};
use crate::packed::{Element, Iter, Packed, PackedMut};
use crate::value::Large;
use crate::value::{Encoding, Value, WrongType};
use std::ops::Range;

/// A borrowed list.
#[derive(Clone, Copy)]
pub enum ListRef<'a> {
    /// The packed encoding.
    Packed(Packed<'a>),
    /// The large encoding.
    Large(&'a LongList),
}

impl<'a> ListRef<'a> {
    /// An empty list, which represents a missing key.
    pub const EMPTY: ListRef<'static> = ListRef::Packed(Packed::EMPTY);

    /// Interprets `value` as a list.
    ///
    /// # Errors
    /// If the value has another type.
    #[inline]
    pub fn of(value: Value<'a>) -> Result<ListRef<'a>, WrongType> {
        match value {
            Value::Encoded(Encoding::PackedList, bytes) => Ok(ListRef::Packed(Packed::new(bytes))),
            Value::Large(Large::List(list)) => Ok(ListRef::Large(list)),
            _ => Err(WrongType),
        }
    }

    /// Returns the number of elements.
    #[inline]
    pub fn len(self) -> usize {
        match self {
            ListRef::Packed(packed) => packed.len(),
            ListRef::Large(list) => list.len(),
        }
    }

    /// Returns whether the list is empty.
    #[inline]
    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// Returns the element at `index`.
    #[inline]
    pub fn get(self, index: usize) -> Option<Element<'a>> {
        match self {
            ListRef::Packed(packed) => packed.get(index),
            ListRef::Large(list) => list.get(index),
        }
    }

    /// Returns a double-ended iterator over the elements at `indexes`, clamped to the length of the
    /// list.
    #[inline]
    pub fn range(self, indexes: Range<usize>) -> ListIter<'a> {
        match self {
            ListRef::Packed(packed) => ListIter::Packed(packed.range(indexes)),
            ListRef::Large(list) => ListIter::Large(list.range(indexes)),
        }
    }

    /// Returns an iterator over all elements.
    #[inline]
    pub fn iter(self) -> ListIter<'a> {
        self.range(0..self.len())
    }
}

/// A double-ended iterator over the elements of a list.
#[derive(Clone, Debug)]
pub enum ListIter<'a> {
    /// An iterator over a packed list.
    Packed(Iter<'a>),
    /// An iterator over a large list.
    Large(ListElements<'a>),
}

impl<'a> ListIter<'a> {
    /// Returns an iterator that yields the elements forwards from the front or backwards from the
    /// back, according to `end`.
    pub fn from_end(mut self, end: ListEnd) -> impl Iterator<Item = Element<'a>> {
        std::iter::from_fn(move || match end {
            ListEnd::Front => self.next(),
            ListEnd::Back => self.next_back(),
        })
    }
}

impl<'a> Iterator for ListIter<'a> {
    type Item = Element<'a>;

    #[inline]
    fn next(&mut self) -> Option<Element<'a>> {
        match self {
            ListIter::Packed(elements) => elements.next(),
            ListIter::Large(elements) => elements.next(),
        }
    }

    #[inline]
    fn size_hint(&self) -> (usize, Option<usize>) {
        match self {
            ListIter::Packed(elements) => elements.size_hint(),
            ListIter::Large(elements) => elements.size_hint(),
        }
    }

    #[inline]
    fn fold<B, F: FnMut(B, Element<'a>) -> B>(self, init: B, fold: F) -> B {
        match self {
            ListIter::Packed(elements) => elements.fold(init, fold),
            ListIter::Large(elements) => elements.fold(init, fold),
        }
    }
}

impl DoubleEndedIterator for ListIter<'_> {
    #[inline]
    fn next_back(&mut self) -> Option<Self::Item> {
        match self {
            ListIter::Packed(elements) => elements.next_back(),
            ListIter::Large(elements) => elements.next_back(),
        }
    }
}

/// A mutable view of a list.
pub struct ListMut<'e>(Draft<'e>);

impl<'e> ListMut<'e> {
    /// Starts editing `draft`, which must contain a list.
    pub(super) fn new(draft: Draft<'e>) -> ListMut<'e> {
        ListMut(draft)
    }

    /// Finishes editing and returns the draft.
    pub(super) fn end(self) -> Draft<'e> {
        self.0
    }
}

/// The maximum size of a packed list in bytes. It is smaller than a Redis list node because every
/// change copies the whole packed list. Clients cannot observe the limit, because Redis reports
/// every list as a quicklist.
const PACKED_BYTES_MAX: usize = 2 << 10;

/// The maximum number of matches that `remove_equal` collects before removing them.
const MATCH_BATCH: usize = 256;

/// The maximum number of elements in a removed range for which it is freed immediately. Larger
/// ranges are freed lazily.
const LAZY_FREE_THRESHOLD: usize = 10_000;

impl ListMut<'_> {
    /// Returns a read-only view of the list.
    #[inline]
    pub fn as_ref(&self) -> ListRef<'_> {
        let large = match &self.0.form {
            Form::Packed(_, bytes) => return ListRef::Packed(Packed::new(bytes)),
            Form::Large(large) => &**large,
            Form::Grown(large) => &**large,
        };
        match large {
            Large::List(list) => ListRef::Large(list),
            _ => ListRef::EMPTY,
        }
    }

    /// Returns the number of elements.
    #[inline]
    pub fn len(&self) -> usize {
        self.as_ref().len()
    }

    /// Returns whether the list is empty.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds an element at the given end.
    pub fn push(&mut self, end: ListEnd, element: &[u8]) {
        let element = Element::new(element);
        if let Some(mut packed) = self.packed(element.entry_bytes()) {
            let pushed = match end {
                ListEnd::Front => packed.push_front(element),
                ListEnd::Back => packed.push_back(element),
            };
            if pushed.is_ok() {
                return;
            }
        }
        let Some(list) = self.large() else { return };
        match end {
            ListEnd::Front => list.push_front(element),
            ListEnd::Back => list.push_back(element),
        }
    }

    /// Removes and returns the element at the given end.
    pub fn pop(&mut self, end: ListEnd) -> Option<Vec<u8>> {
        self.pop_with(end, |element| element.to_vec())
    }

    /// Removes the element at the given end, and returns the result of calling `read` on it.
    #[inline]
    pub fn pop_with<R>(&mut self, end: ListEnd, read: impl FnOnce(Element<'_>) -> R) -> Option<R> {
        let Some(mut packed) = self.packed(0) else { return self.large()?.pop(end, read) };
        let index = match end {
            ListEnd::Front => 0,
            ListEnd::Back => packed.as_ref().len().checked_sub(1)?,
        };
        let looked = read(packed.as_ref().get(index)?);
        packed.remove(index);
        Some(looked)
    }

    /// Replaces the element at `index`.
    ///
    /// # Panics
    /// If `index` is out of bounds.
    pub fn set(&mut self, index: usize, element: &[u8]) {
        let element = Element::new(element);
        if let Some(mut packed) = self.packed(element.entry_bytes())
            && packed.replace(index, element).is_ok()
        {
            return;
        }
        if let Some(list) = self.large() {
            list.set(index, element);
        }
    }

    /// Inserts an element at `index`, which may equal the length.
    ///
    /// # Panics
    /// If `index` is greater than the length.
    pub fn insert(&mut self, index: usize, element: &[u8]) {
        let element = Element::new(element);
        if let Some(mut packed) = self.packed(element.entry_bytes())
            && packed.insert(index, element).is_ok()
        {
            return;
        }
        if let Some(list) = self.large() {
            list.insert(index, element);
        }
    }

    /// Removes the elements at `indexes`.
    ///
    /// # Panics
    /// If the range is out of bounds or its start is greater than its end.
    pub fn remove(&mut self, indexes: Range<usize>) {
        if let Some(mut packed) = self.packed(0) {
            return packed.remove_range(indexes);
        }
        let Some(list) = self.large() else { return };
        if indexes.len() <= LAZY_FREE_THRESHOLD {
            return list.remove(indexes);
        }
        let cut = list.cut(indexes);
        self.0.garbage.push(Box::new(Large::List(cut)));
    }

    /// Removes the first `most` elements equal to `element`, searching from the given end. Returns
    /// the number removed.
    pub fn remove_equal(&mut self, end: ListEnd, element: &[u8], most: usize) -> usize {
        let wanted = Element::new(element);
        let (mut removed, mut passed) = (0, 0);
        loop {
            let (list, len) = (self.as_ref(), self.len());
            let rest = match end {
                ListEnd::Front => list.range(passed..len),
                ListEnd::Back => list.range(0..len - passed),
            };
            let mut found = [0; MATCH_BATCH];
            let mut count = 0;
            let matches = (passed..).zip(rest.from_end(end)).filter(|(_, other)| *other == wanted);
            for (place, (at, _)) in found.iter_mut().zip(matches.take(most - removed)) {
                *place = at;
                count += 1;
            }
            // Remove the farthest match first, so that the other positions stay valid.
            for &at in found[..count].iter().rev() {
                let index = if end == ListEnd::Front { at } else { self.len() - 1 - at };
                self.remove(index..index + 1);
            }
            removed += count;
            if count < MATCH_BATCH || removed == most {
                return removed;
            }
            passed = found[count - 1] + 1 - count;
        }
    }

    /// Returns the packed encoding if the list uses it and can grow by `more` bytes without
    /// conversion. Always marks the list as changed.
    #[inline]
    fn packed(&mut self, more: usize) -> Option<PackedMut<'_>> {
        self.0.changed = true;
        match &mut self.0.form {
            Form::Packed(_, bytes) if more == 0 || bytes.len() + more <= PACKED_BYTES_MAX => {
                Some(PackedMut::new(bytes))
            }
            _ => None,
        }
    }

    /// Returns the large encoding, converting a packed list first.
    fn large(&mut self) -> Option<&mut LongList> {
        if let Form::Packed(_, bytes) = &mut self.0.form {
            let mut list = LongList::new();
            Packed::new(bytes).iter().for_each(|element| list.push_back(element));
            self.0.form = Form::Grown(Box::new(Large::List(list)));
        }
        let large = match &mut self.0.form {
            Form::Large(large) => &mut **large,
            Form::Grown(large) => &mut **large,
            Form::Packed(..) => return None,
        };
        match large {
            Large::List(list) => Some(list),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests;
