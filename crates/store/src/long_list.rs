//! The large encoding of a list: a deque of copy-on-write blocks.
//!
//! ```text
//!       head                        body                          tail
//!   | free | a | b |  -  | c | d |  ..  | x | y |  -  | z | free |
//! ```
//!
//! Elements are stored consecutively in *blocks* of up to 8 KiB ([`block`]). A longer element gets
//! its own block. The list stores its first and last blocks directly. The blocks between them are
//! in a [`tree`] whose nodes count their elements, for lookup by index.
//!
//! - **Memory**: a 16-byte element in a full block uses about 18.2 bytes, including two length
//!   bytes and its share of the block overhead ([`LongList::bytes`]).
//! - **Fast queue operations**: pushes and pops at the ends touch the tree only when an end block
//!   is full or empty.
//! - **Cheap clones**: a clone increments at most three reference counts, regardless of length.
//!   Modifying a shared block copies the block and its ancestor nodes.
//! - **No long pauses**: an edit in the middle shifts part of one block or splits it. No edit
//!   copies data proportional to the list's length. [`LongList::cut`] returns the removed range as
//!   a list, which can be freed incrementally ([`LongList::shrink`]).

mod block;
mod tree;

use crate::SMALL_BLOCKS;
use crate::packed::{Element, EntryRun, Iter};
use crate::relocation::{Relocate, Walk};
use block::ListBlock;
use quorate_base::error::Damaged;
use std::iter::FusedIterator;
use std::ops::Range;
use tree::BlockTree;

/// An end of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListEnd {
    /// The front (left) end.
    Front,
    /// The back (right) end.
    Back,
}

impl ListEnd {
    /// Returns the opposite end.
    pub fn other(self) -> ListEnd {
        match self {
            ListEnd::Front => ListEnd::Back,
            ListEnd::Back => ListEnd::Front,
        }
    }
}

/// The maximum size in bytes of the entries in a block, unless it has only one entry. A full block
/// fills an 8 KiB allocation.
const BLOCK_BYTES: usize = if SMALL_BLOCKS { 240 } else { 8184 };

/// The size in bytes below which a block is a candidate for merging.
const SMALL_BYTES: usize = BLOCK_BYTES / 4;

/// The number of blocks released per lazy-free step.
const BLOCKS_FREED: usize = 64;

/// A list of any length.
#[derive(Clone, Debug, Default)]
pub struct LongList {
    /// The first block. It may be empty even if the list is not.
    head: ListBlock,
    /// The blocks between the head and the tail, all non-empty.
    body: Option<BlockTree>,
    /// The last block. It may be empty even if the list is not.
    tail: ListBlock,
}

impl LongList {
    /// Creates an empty list.
    pub fn new() -> LongList {
        LongList::default()
    }

    /// Returns the number of elements.
    #[inline]
    pub fn len(&self) -> usize {
        self.head.len() + self.body_len() + self.tail.len()
    }

    /// Returns whether the list is empty.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the memory usage in bytes. Shared memory is counted in full for every clone.
    #[inline]
    pub fn bytes(&self) -> usize {
        let body = self.body.as_ref().map_or(0, BlockTree::heap);
        size_of::<LongList>() + self.head.heap() + body + self.tail.heap()
    }

    #[inline]
    fn body_len(&self) -> usize {
        self.body.as_ref().map_or(0, BlockTree::len)
    }

    /// Returns the block that contains the element at `index`, and the element's index within that
    /// block.
    #[inline]
    fn find(&self, mut index: usize) -> Option<(&ListBlock, usize)> {
        if index < self.head.len() {
            return Some((&self.head, index));
        }
        index -= self.head.len();
        if let Some(body) = &self.body {
            if index < body.len() {
                return Some(body.find(index));
            }
            index -= body.len();
        }
        (index < self.tail.len()).then_some((&self.tail, index))
    }

    /// Returns the element at `index`.
    #[inline]
    pub fn get(&self, index: usize) -> Option<Element<'_>> {
        let (block, at) = self.find(index)?;
        block.entries().range(at..at + 1).next()
    }

    /// Returns a double-ended iterator over the elements at `indexes`, clamped to the length of the
    /// list.
    pub fn range(&self, indexes: Range<usize>) -> ListElements<'_> {
        let end = indexes.end.min(self.len());
        let indexes = indexes.start.min(end)..end;
        let none = EntryRun::default().iter();
        ListElements { list: self, indexes, front: none.clone(), back: none }
    }

    /// Returns an iterator over all elements.
    pub fn iter(&self) -> ListElements<'_> {
        self.range(0..self.len())
    }

    /// Prepends an element.
    #[inline]
    pub fn push_front(&mut self, element: Element<'_>) {
        if !self.head.fits_front(element.entry_bytes()) {
            let head = std::mem::take(&mut self.head).trimmed();
            self.body = BlockTree::joined(Some(BlockTree::Block(head)), self.body.take());
        }
        self.head.push_front(element);
    }

    /// Appends an element.
    #[inline]
    pub fn push_back(&mut self, element: Element<'_>) {
        if !self.tail.fits_back(element.entry_bytes()) {
            self.push_tail();
        }
        self.tail.push_back(element);
    }

    /// Moves the tail block to the end of the body, leaving an empty tail.
    fn push_tail(&mut self) {
        let tail = std::mem::take(&mut self.tail);
        if !tail.is_empty() {
            let tail = BlockTree::Block(tail.trimmed());
            self.body = BlockTree::joined(self.body.take(), Some(tail));
        }
    }

    /// Removes and returns the first element.
    pub fn pop_front(&mut self) -> Option<Vec<u8>> {
        self.pop(ListEnd::Front, |element| element.to_vec())
    }

    /// Removes and returns the last element.
    #[cfg(test)]
    pub(crate) fn pop_back(&mut self) -> Option<Vec<u8>> {
        self.pop(ListEnd::Back, |element| element.to_vec())
    }

    /// Removes the element at the given end, and returns the result of calling `read` on it.
    #[inline]
    pub fn pop<R>(&mut self, end: ListEnd, read: impl FnOnce(Element<'_>) -> R) -> Option<R> {
        self.end_block(end).pop(end, read)
    }

    /// Returns the head or tail block, whichever contains the element at the given end. Refills an
    /// empty end block from the body first, or returns the opposite block if the body is empty too.
    #[inline]
    fn end_block(&mut self, end: ListEnd) -> &mut ListBlock {
        let (near, far) = match end {
            ListEnd::Front => (&mut self.head, &mut self.tail),
            ListEnd::Back => (&mut self.tail, &mut self.head),
        };
        if near.is_empty() {
            match BlockTree::pop(&mut self.body, end) {
                Some(block) => *near = block,
                None => return far,
            }
        }
        near
    }

    /// Applies `change` to the block that contains the element at `index`. The index must be in
    /// bounds, and the block must not become empty.
    fn edit(&mut self, index: usize, mut change: impl FnMut(&mut ListBlock, usize)) {
        let (head, body) = (self.head.len(), self.body_len());
        if index < head {
            return change(&mut self.head, index);
        }
        let Some(tree) = self.body.as_mut().filter(|_| index - head < body) else {
            return change(&mut self.tail, index - head - body);
        };
        let (mut first, mut old, mut new) = (index - head, 0, 0);
        tree.edit(index - head, &mut |block, at| {
            first -= at;
            old = block.used();
            change(block, at);
            new = block.used();
        });
        if new < SMALL_BYTES && new.ilog2() < old.ilog2() {
            self.compact_block(first);
        }
    }

    /// Compacts the small block that starts at element `index` of the body: releases its spare
    /// capacity and merges it with its neighbours if they have space.
    ///
    /// The neighbours may be too full, so this runs again each time the block's size halves.
    #[cold]
    fn compact_block(&mut self, index: usize) {
        let Some(body) = self.body.take() else { return };
        let end = index + body.find(index).0.len();
        let (before, behind) = body.split(end);
        self.body = BlockTree::rejoined(before, behind);
    }

    /// Replaces the element at `index`.
    ///
    /// # Panics
    /// If `index` is out of bounds.
    pub fn set(&mut self, index: usize, element: Element<'_>) {
        let len = self.len();
        assert!(index < len, "element {index} of {len}");
        let Some((block, at)) = self.find(index) else { return };
        let old = block.entries().offsets(at..at + 1).len();
        if block.len() == 1 || block.used() - old + element.entry_bytes() <= BLOCK_BYTES {
            return self.edit(index, |block, at| block.replace(at..at + 1, element));
        }
        let mut rest = self.split_off(index);
        rest.remove(0..1);
        self.push_back(element);
        self.append(rest);
    }

    /// Inserts an element at `index`, which may equal the length.
    ///
    /// # Panics
    /// If `index` is greater than the length.
    pub fn insert(&mut self, index: usize, element: Element<'_>) {
        match self.find(index) {
            Some((block, _)) if block.fits_bytes(element.entry_bytes()) => {
                self.edit(index, |block, at| block.replace(at..at, element));
            }
            _ => {
                let rest = self.split_off(index);
                self.push_back(element);
                self.append(rest);
            }
        }
    }

    /// Removes and immediately frees the elements at `indexes`. For a large range, use
    /// [`LongList::cut`] and free the result incrementally.
    ///
    /// # Panics
    /// If the range is out of bounds or its start is greater than its end.
    pub fn remove(&mut self, indexes: Range<usize>) {
        let len = self.len();
        assert!(
            indexes.start <= indexes.end && indexes.end <= len,
            "elements {indexes:?} of {len}"
        );
        if indexes.is_empty() {
            return;
        }
        // For a removal at either end, first move the end block out of the tree.
        if indexes.start == 0 {
            self.end_block(ListEnd::Front);
        } else if indexes.end == len {
            self.end_block(ListEnd::Back);
        }
        let number = indexes.len();
        match self.find(indexes.start) {
            Some((block, at)) if at + number <= block.len() && number < block.len() => {
                self.edit(indexes.start, |block, at| block.remove(at..at + number));
            }
            _ => drop(self.cut(indexes)),
        }
    }

    /// Removes the elements at `indexes` and returns them as a list. The running time does not
    /// depend on the size of the range.
    ///
    /// # Panics
    /// If the range is out of bounds or its start is greater than its end.
    pub fn cut(&mut self, indexes: Range<usize>) -> LongList {
        let rest = self.split_off(indexes.end);
        let cut = self.split_off(indexes.start);
        self.append(rest);
        cut
    }

    /// Removes the elements from `index` onwards and returns them as a list.
    ///
    /// # Panics
    /// If `index` is greater than the length.
    pub fn split_off(&mut self, index: usize) -> LongList {
        let len = self.len();
        assert!(index <= len, "element {index} of {len}");
        let mut rest = LongList::new();
        let (head, body) = (self.head.len(), self.body_len());
        if index >= head + body {
            rest.tail = self.tail.split_off(index - head - body);
            return rest;
        }
        rest.tail = std::mem::take(&mut self.tail);
        if index < head {
            rest.head = self.head.split_off(index);
            rest.body = self.body.take();
        } else if let Some(body) = self.body.take() {
            (self.body, rest.body) = body.split(index - head);
        }
        rest
    }

    /// Appends the elements of `other`.
    pub fn append(&mut self, mut other: LongList) {
        if other.is_empty() {
            return;
        }
        self.push_tail();
        self.tail = std::mem::take(&mut other.head);
        self.push_tail();
        self.body = BlockTree::rejoined(self.body.take(), other.body);
        self.tail = other.tail;
    }

    /// Serialises a piece of the list: appends about `budget` bytes of elements, and at least one
    /// element, to `out`, starting at index `at`. Returns the next index, or `None` at the end.
    pub fn piece(&self, at: u64, budget: usize, out: &mut Vec<u8>) -> Option<u64> {
        let start = out.len();
        let mut index = usize::try_from(at).ok()?;
        while let Some((block, at)) = self.find(index) {
            let written = out.len() - start;
            let (some, _) =
                block.entries().split_at(at).1.split_bytes(budget.saturating_sub(written));
            if written > 0 && written + some.as_bytes().len() > budget {
                return Some(index as u64);
            }
            out.extend_from_slice(some.as_bytes());
            index += some.len();
        }
        None
    }

    /// Appends the elements of a serialised piece. Rejects bytes that [`LongList::piece`] could not
    /// have produced.
    pub fn take(&mut self, piece: &[u8]) -> Result<(), Damaged> {
        let mut entries = EntryRun::checked(piece)?;
        while !entries.is_empty() {
            let room = BLOCK_BYTES.saturating_sub(self.tail.used());
            let (some, rest) = entries.split_bytes(room);
            if self.tail.fits_bytes(some.as_bytes().len()) {
                self.tail.append(some);
                entries = rest;
            } else {
                self.push_tail();
            }
        }
        Ok(())
    }

    /// Performs one step of lazily freeing a deleted list, which takes tens of microseconds.
    /// Returns whether more remains.
    pub fn shrink(&mut self) -> bool {
        for _ in 0..BLOCKS_FREED {
            if BlockTree::pop(&mut self.body, ListEnd::Back).is_none() {
                *self = LongList::new();
                return false;
            }
        }
        true
    }
}

/// A double-ended iterator over a range of a large list.
#[derive(Clone, Debug)]
pub struct ListElements<'a> {
    list: &'a LongList,
    /// The indexes of the remaining elements.
    indexes: Range<usize>,
    /// The remaining elements of the current front block. Like `back`, it is loaded on demand.
    front: Iter<'a>,
    back: Iter<'a>,
}

impl<'a> Iterator for ListElements<'a> {
    type Item = Element<'a>;

    #[inline]
    fn next(&mut self) -> Option<Element<'a>> {
        if self.indexes.is_empty() {
            return None;
        }
        if self.front.is_empty() {
            let (block, at) = self.list.find(self.indexes.start)?;
            self.front = block.entries().range(at..block.len());
        }
        self.indexes.start += 1;
        self.front.next()
    }

    #[inline]
    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.indexes.len(), Some(self.indexes.len()))
    }

    /// Iterates block by block, which takes half the time of repeated `next` calls.
    fn fold<B, F: FnMut(B, Element<'a>) -> B>(mut self, init: B, mut fold: F) -> B {
        let mut folded = init;
        while let Some((block, at)) = self.list.find(self.indexes.start)
            && !self.indexes.is_empty()
        {
            let end = block.len().min(at + self.indexes.len());
            folded = block.entries().range(at..end).fold(folded, &mut fold);
            self.indexes.start += end - at;
        }
        folded
    }
}

impl DoubleEndedIterator for ListElements<'_> {
    #[inline]
    fn next_back(&mut self) -> Option<Self::Item> {
        if self.indexes.is_empty() {
            return None;
        }
        if self.back.is_empty() {
            let (block, at) = self.list.find(self.indexes.end - 1)?;
            self.back = block.entries().range(0..at + 1);
        }
        self.indexes.end -= 1;
        self.back.next_back()
    }
}

impl ExactSizeIterator for ListElements<'_> {}
impl FusedIterator for ListElements<'_> {}

impl Relocate for LongList {
    fn relocate(&mut self, walk: &mut Walk) {
        walk.parts(&mut [&mut self.head, &mut self.body, &mut self.tail]);
    }
}

#[cfg(test)]
mod tests;
