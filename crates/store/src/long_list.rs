//! A list in its large form: a deque of blocks, which clones share.
//!
//! ```text
//!       head                        body                          tail
//!   | room | a | b |  -  | c | d |  ..  | x | y |  -  | z | room |
//! ```
//!
//! Elements lie one after another in *blocks* of up to 8 KiB ([`block`]), an element longer than that
//! in one of its own. The first and the last block are at hand; those between are in a counted tree
//! ([`tree`]), by which any element is found by its index.
//!
//! - **Little memory**: an element of 16 bytes takes 18.2, which is two marks and its part of the
//!   block's overhead ([`LongList::bytes`]).
//! - **Queues are fast**: what is pushed and popped at the ends meets the tree once a block.
//! - **Clones are cheap**: a clone is three counts of references, whatever the length. A block is
//!   copied when it is changed while a clone has it too, and with it the nodes above.
//! - **No pause**: a change in the middle moves a part of a block, or splits it. Nothing whose
//!   length is that of the list is ever copied. What [`LongList::remove`] takes out is a list itself,
//!   to be freed in steps ([`LongList::shrink`]).

mod block;
mod tree;

use crate::SMALL_BLOCKS;
use crate::list::ListEnd;
use crate::packed::{Element, EntryRun, Iter};
use block::ListBlock;
use std::iter::FusedIterator;
use std::ops::Range;
use tree::BlockTree;

/// The most bytes of entries in a block that has more than one: what there is room for in an
/// allocation of 8 KiB.
const BLOCK_BYTES: usize = if SMALL_BLOCKS { 240 } else { 8184 };

/// Below so many bytes a block is small.
const SMALL_BYTES: usize = BLOCK_BYTES / 4;

/// Blocks that are freed in a step.
const BLOCKS_FREED: usize = 64;

/// A list of any length.
#[derive(Clone, Debug, Default)]
pub struct LongList {
    /// The first elements; there may be others though it is empty.
    head: ListBlock,
    /// Blocks between, none of them empty.
    body: Option<BlockTree>,
    /// The last elements; there may be others though it is empty.
    tail: ListBlock,
}

impl LongList {
    /// A list without elements.
    pub fn new() -> LongList {
        LongList::default()
    }

    /// How many elements there are.
    #[inline]
    pub fn len(&self) -> usize {
        self.head.len() + self.body_len() + self.tail.len()
    }

    /// Whether there are none.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The memory held. What clones share is counted for each.
    #[inline]
    pub fn bytes(&self) -> usize {
        let body = self.body.as_ref().map_or(0, BlockTree::heap);
        size_of::<LongList>() + self.head.heap() + body + self.tail.heap()
    }

    #[inline]
    fn body_len(&self) -> usize {
        self.body.as_ref().map_or(0, BlockTree::len)
    }

    /// The block that has the element at `index`, and the element's index in it.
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

    /// The element at `index`.
    #[inline]
    pub fn get(&self, index: usize) -> Option<Element<'_>> {
        let (block, at) = self.find(index)?;
        block.entries().range(at..at + 1).next()
    }

    /// The elements at these indexes, as far as there are any, from both ends.
    pub fn range(&self, indexes: Range<usize>) -> ListElements<'_> {
        let end = indexes.end.min(self.len());
        let indexes = indexes.start.min(end)..end;
        let none = EntryRun::default().iter();
        ListElements { list: self, indexes, front: none.clone(), back: none }
    }

    /// All elements.
    pub fn iter(&self) -> ListElements<'_> {
        self.range(0..self.len())
    }

    /// Adds an element before the first.
    #[inline]
    pub fn push_front(&mut self, element: Element<'_>) {
        if !self.head.takes_front(element.entry_bytes()) {
            let head = std::mem::take(&mut self.head).trimmed();
            self.body = BlockTree::joined(Some(BlockTree::Block(head)), self.body.take());
        }
        self.head.push_front(element);
    }

    /// Adds an element after the last.
    #[inline]
    pub fn push_back(&mut self, element: Element<'_>) {
        if !self.tail.takes_back(element.entry_bytes()) {
            self.push_tail();
        }
        self.tail.push_back(element);
    }

    /// Makes the tail the last block of the body.
    fn push_tail(&mut self) {
        let tail = std::mem::take(&mut self.tail);
        if !tail.is_empty() {
            let tail = BlockTree::Block(tail.trimmed());
            self.body = BlockTree::joined(self.body.take(), Some(tail));
        }
    }

    /// Takes the first element out.
    pub fn pop_front(&mut self) -> Option<Vec<u8>> {
        self.pop(ListEnd::Front, |element| element.to_vec())
    }

    /// Takes the last element out.
    #[cfg(test)]
    pub(crate) fn pop_back(&mut self) -> Option<Vec<u8>> {
        self.pop(ListEnd::Back, |element| element.to_vec())
    }

    /// Takes the element at an end out, and returns what `look` makes of it.
    #[inline]
    pub fn pop<R>(&mut self, end: ListEnd, look: impl FnOnce(Element<'_>) -> R) -> Option<R> {
        self.at_hand(end).pop(end, look)
    }

    /// The block that has the first or the last element, if there is any: head or tail.
    #[inline]
    fn at_hand(&mut self, end: ListEnd) -> &mut ListBlock {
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

    /// Changes the block that has the element at `index`, which is there. It must not become empty.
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
            self.mend(first);
        }
    }

    /// Sees to the block that begins at this index of the body and has become small. It gives back
    /// what room it has, and becomes one with its neighbours if they have room.
    ///
    /// This is done each time that a block has halved: the neighbours may have no room.
    #[cold]
    fn mend(&mut self, index: usize) {
        let Some(body) = self.body.take() else { return };
        let end = index + body.find(index).0.len();
        let (before, behind) = body.split(end);
        self.body = BlockTree::rejoined(before, behind);
    }

    /// Puts an element in the place of the one at `index`.
    ///
    /// # Panics
    /// When there is none.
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

    /// Adds an element before the one at `index`, or after the last.
    ///
    /// # Panics
    /// When the index is greater than the length.
    pub fn insert(&mut self, index: usize, element: Element<'_>) {
        match self.find(index) {
            Some((block, _)) if block.takes(element.entry_bytes()) => {
                self.edit(index, |block, at| block.replace(at..at, element));
            }
            _ => {
                let rest = self.split_off(index);
                self.push_back(element);
                self.append(rest);
            }
        }
    }

    /// Removes the elements at these indexes. Many are better freed in steps: see
    /// [`LongList::cut`].
    ///
    /// # Panics
    /// When the range ends after the last element or before it begins.
    pub fn remove(&mut self, indexes: Range<usize>) {
        let len = self.len();
        assert!(
            indexes.start <= indexes.end && indexes.end <= len,
            "elements {indexes:?} of {len}"
        );
        if indexes.is_empty() {
            return;
        }
        // What is removed at an end is removed from a block at hand.
        if indexes.start == 0 {
            self.at_hand(ListEnd::Front);
        } else if indexes.end == len {
            self.at_hand(ListEnd::Back);
        }
        let number = indexes.len();
        match self.find(indexes.start) {
            Some((block, at)) if at + number <= block.len() && number < block.len() => {
                self.edit(indexes.start, |block, at| block.remove(at..at + number));
            }
            _ => drop(self.cut(indexes)),
        }
    }

    /// Takes the elements at these indexes out, as a list. It takes as long for many as for few.
    ///
    /// # Panics
    /// When the range ends after the last element or before it begins.
    pub fn cut(&mut self, indexes: Range<usize>) -> LongList {
        let rest = self.split_off(indexes.end);
        let cut = self.split_off(indexes.start);
        self.append(rest);
        cut
    }

    /// Takes the elements from `index` on out.
    ///
    /// # Panics
    /// When the index is greater than the length.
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

    /// Adds the elements of another list after the last.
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

    /// Appends some elements from the one at `at` on to `out`: about `budget` bytes of them, at
    /// least one. Returns where to go on, or nothing at the end.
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

    /// Adds the elements of a piece after the last. Bytes that no [`LongList::piece`] would have
    /// made are refused.
    pub fn take(&mut self, piece: &[u8]) -> Result<(), &'static str> {
        let mut entries = EntryRun::checked(piece)?;
        while !entries.is_empty() {
            let room = BLOCK_BYTES.saturating_sub(self.tail.used());
            let (some, rest) = entries.split_bytes(room);
            if self.tail.takes(some.as_bytes().len()) {
                self.tail.append(some);
                entries = rest;
            } else {
                self.push_tail();
            }
        }
        Ok(())
    }

    /// Frees a part of a list that was deleted, in some tens of microseconds. Returns whether there
    /// is more.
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

/// The elements of a range of indexes.
#[derive(Clone, Debug)]
pub struct ListElements<'a> {
    list: &'a LongList,
    /// What is left.
    indexes: Range<usize>,
    /// What is left of the block at either end, once it was looked for.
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

    /// Block by block: what is done with all elements costs half as much so.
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

#[cfg(test)]
mod tests;
