//! Defragmentation: a walk that moves every block of the stored data to a new allocation.
//!
//! The allocator keeps blocks of one size together in a page, and can return only empty pages to the
//! kernel. If nine of ten keys are deleted, almost every page still holds a key. The allocator fills one
//! page after another, so moving all blocks fills a tenth of the pages and empties the rest:
//!
//! ```text
//!   before   |a . . .|. . b .|. c . .|. . . d|
//!   after    |a b c d|       |       |       |
//! ```
//!
//! A move changes no value and no recorded size, so each replica defragments on its own.
//!
//! A block that two keys share after a `COPY` is moved for each of them, because both are charged for it
//! anyway. Nothing is charged for the clone that a running snapshot holds, so shared blocks stay meanwhile.
//! Transactions, the undo log and a standby hold clones too, but a block does not know its other owners.
//! Shared blocks therefore also stay if the heap is too large for their copies.
//!
//! A [`Walk`] runs in steps, and the data may change between them. Its position is a path of child
//! indexes, such as table 0, segment 7, cell 512, block 3. After a change, that path may lead to
//! another block. The walk then misses some blocks or moves them twice, but it always ends.

use std::sync::Arc;

/// The size in bytes above which a block is not moved. The allocator gives it pages of its own.
const BLOCK_BYTES_MAX: usize = 512 << 10;

/// The work of a move apart from its copying, in bytes that could be copied in the same time.
const MOVE_BYTES: usize = 256;

/// The work of visiting a child, in the same unit.
const VISIT_BYTES: usize = 8;

/// The position of a walk, and the work that is left of its current step.
#[derive(Debug, Default)]
pub struct Walk {
    /// The index of the current child at each level.
    path: Vec<usize>,
    /// The number of levels that the step has entered.
    depth: usize,
    budget: usize,
    is_paused: bool,
    moved: usize,
    /// Whether a snapshot, backup or digest of the current partition is running.
    pub(crate) is_copying: bool,
    /// Whether the heap is too large for copies of shared blocks. The caller sets this before each step.
    pub is_heap_full: bool,
    has_skipped: bool,
}

/// A structure that can move its heap blocks.
pub(crate) trait Relocate {
    /// Moves the blocks from the walk's position on, until the step ends. An implementation may enter
    /// only one level, so it lists several fields with [`Walk::parts`].
    fn relocate(&mut self, walk: &mut Walk);
}

impl Walk {
    /// Allows the next step as much work as copying `bytes` bytes. The step exceeds that by at most one
    /// block.
    pub fn resume(&mut self, bytes: usize) {
        (self.budget, self.is_paused) = (bytes.max(1), false);
    }

    /// Returns whether the step has ended before the walk.
    pub fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// Returns the total size of the moved blocks in bytes.
    pub fn moved(&self) -> usize {
        self.moved
    }

    /// Returns whether the walk has left out shared blocks that it could move after a running snapshot.
    /// A full heap does not count, because it may stay full.
    pub fn has_skipped(&self) -> bool {
        self.has_skipped
    }

    /// Returns whether the caller must leave out a block and its children.
    pub(crate) fn skips(&mut self, is_shared: bool) -> bool {
        self.has_skipped |= is_shared && self.is_copying;
        is_shared && (self.is_copying || self.is_heap_full)
    }

    /// Enters a level, and visits its children from the saved position until the step ends.
    pub fn children<T>(&mut self, children: &mut [T], mut visit: impl FnMut(&mut T, &mut Walk)) {
        let level = self.depth;
        if self.path.len() == level {
            self.path.push(0);
        }
        self.depth += 1;
        while let Some(child) = children.get_mut(self.path[level]) {
            self.is_paused = self.budget == 0;
            if !self.is_paused {
                visit(child, self);
            }
            if self.is_paused {
                break;
            }
            self.budget = self.budget.saturating_sub(VISIT_BYTES);
            self.path.truncate(level + 1);
            self.path[level] += 1;
        }
        self.depth = level;
        if !self.is_paused {
            self.path.truncate(level);
        }
    }

    /// Visits the fields of a structure.
    pub(crate) fn parts(&mut self, parts: &mut [&mut dyn Relocate]) {
        self.children(parts, |part, walk| part.relocate(walk));
    }

    /// Returns whether the caller must now move a block of `bytes` bytes, and counts that work. A block
    /// moves after its children, so that a paused walk does not move it again in each step.
    pub(crate) fn claim(&mut self, bytes: usize) -> bool {
        let moves = !self.is_paused && (1..=BLOCK_BYTES_MAX).contains(&bytes);
        if moves {
            self.budget = self.budget.saturating_sub(bytes + MOVE_BYTES);
            self.moved += bytes;
        }
        moves
    }

    /// Moves a vector's buffer, but no block of its elements. The capacity stays, because the recorded
    /// sizes include it.
    pub(crate) fn move_buffer<T>(&mut self, vector: &mut Vec<T>) {
        if self.claim(vector.capacity() * size_of::<T>()) {
            let mut moved = Vec::with_capacity(vector.capacity());
            moved.append(vector);
            *vector = moved;
        }
    }
}

/// Implements [`Relocate`] for types that own no block, or only shared ones.
macro_rules! without_blocks {
    ($($name:ty),*) => {
        $(impl Relocate for $name {
            fn relocate(&mut self, _: &mut Walk) {}
        })*
    };
}

pub(crate) use without_blocks;

without_blocks!((), u8, u32, u64, usize);

impl<T: Relocate> Relocate for [T] {
    fn relocate(&mut self, walk: &mut Walk) {
        // A type without a destructor owns no block.
        if std::mem::needs_drop::<T>() {
            walk.children(self, T::relocate);
        }
    }
}

impl<T: Relocate> Relocate for Vec<T> {
    fn relocate(&mut self, walk: &mut Walk) {
        self[..].relocate(walk);
        walk.move_buffer(self);
    }
}

impl<T: Relocate> Relocate for Option<T> {
    fn relocate(&mut self, walk: &mut Walk) {
        if let Some(content) = self {
            content.relocate(walk);
        }
    }
}

/// The content's clone must be shallow.
impl<T: Relocate + Clone> Relocate for Box<T> {
    fn relocate(&mut self, walk: &mut Walk) {
        T::relocate(self, walk);
        if walk.claim(size_of::<T>()) {
            *self = self.clone();
        }
    }
}

impl<T: Relocate + Clone + Default> Relocate for Arc<T> {
    fn relocate(&mut self, walk: &mut Walk) {
        if walk.skips(Arc::strong_count(self) > 1) {
            return;
        }
        let content = Arc::make_mut(self);
        content.relocate(walk);
        if walk.claim(size_of::<T>()) {
            *self = Arc::new(std::mem::take(content));
        }
    }
}

impl Relocate for Arc<[u8]> {
    fn relocate(&mut self, walk: &mut Walk) {
        if !walk.skips(Arc::strong_count(self) > 1) && walk.claim(self.len()) {
            *self = Arc::from(&self[..]);
        }
    }
}

#[cfg(test)]
mod tests;
