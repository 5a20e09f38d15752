//! An ordered copy-on-write tree whose leaves are *blocks*: runs of elements with ascending keys.
//!
//! A clone copies one pointer. A write copies the shared nodes on the path from the root to the
//! affected block: typically a few nodes of up to [`FANOUT`] children, and one block. The caller
//! defines the block type ([`TreeBlock`]) and the lookup key types ([`Probe`]).
//!
//! All blocks are at the same depth. Each child has a *separator*, a key that is at most the
//! smallest key in its subtree, and greater than all keys in earlier subtrees. The first child's
//! separator is ignored: every key less than the second separator belongs to the first child.

use crate::SMALL_BLOCKS;
use crate::memory::class;
use crate::relocation::{Relocate, Walk};
use std::cmp::Ordering;
use std::sync::Arc;

/// The maximum number of children per node. Tests use a small value to get tall trees from few
/// blocks.
const FANOUT: usize = 1 << POSITION_BITS;
/// The number of bits per tree level in a block position (see [`SharedTree::block_from`]).
const POSITION_BITS: u32 = if SMALL_BLOCKS { 2 } else { 6 };

/// The size in bytes of the two reference counts in an `Arc` allocation.
const ARC_COUNTERS: usize = 2 * size_of::<usize>();

/// A leaf of the tree: a sequence of elements with ascending keys.
pub(crate) trait TreeBlock: Clone {
    /// The key type that orders the elements.
    type Key: Ord + Clone;

    /// Returns the key of the first element. Never called on an empty block.
    fn first(&self) -> &Self::Key;

    /// Returns the number of elements. The tree removes empty blocks.
    fn len(&self) -> usize;

    /// Returns the block's heap usage in bytes.
    fn bytes(&self) -> usize;

    /// Splits off and returns the upper part of the block if it has grown too large.
    fn split(&mut self) -> Option<Self>;

    /// Returns whether this block and `next` are small enough to merge.
    fn should_join(&self, next: &Self) -> bool;

    /// Appends the elements of the next block.
    fn join(&mut self, next: &Self);
}

/// A lookup key: either a `K`, or another type that can be compared with one, such as its borrowed
/// form.
pub(crate) trait Probe<K> {
    /// Compares `self` with `key`.
    fn order(&self, key: &K) -> Ordering;
}

impl<K: Ord> Probe<K> for K {
    #[inline]
    fn order(&self, key: &K) -> Ordering {
        self.cmp(key)
    }
}

/// An ordered tree of blocks whose clones share nodes.
#[derive(Clone)]
pub(crate) struct SharedTree<B: TreeBlock> {
    root: Option<Arc<SharedNode<B>>>,
    bytes: usize,
}

#[derive(Clone)]
enum SharedNode<B: TreeBlock> {
    Block(B),
    Inner(Vec<Child<B>>),
}

#[derive(Clone)]
struct Child<B: TreeBlock> {
    separator: B::Key,
    node: Arc<SharedNode<B>>,
}

/// The effect of an edit on a node, which its parent must handle.
enum EditOutcome<B: TreeBlock> {
    /// The parent's list of children needs no update.
    Contained,
    /// The node became smaller and may be mergeable with a sibling.
    Shrunk,
    /// The node became empty and must be removed.
    Emptied,
    /// The node split, and the parent must insert this upper part.
    Split(Child<B>),
}

impl<B: TreeBlock> Default for SharedTree<B> {
    fn default() -> Self {
        SharedTree { root: None, bytes: 0 }
    }
}

impl<B: TreeBlock> Default for SharedNode<B> {
    fn default() -> Self {
        SharedNode::Inner(Vec::new())
    }
}

impl<B: TreeBlock> SharedTree<B> {
    /// Returns the memory usage in bytes. Shared memory is counted in full for every clone.
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the block whose key range covers `key`, or `None` if the tree is empty.
    #[inline]
    pub(crate) fn find(&self, key: &impl Probe<B::Key>) -> Option<&B> {
        let mut node = self.root.as_deref()?;
        loop {
            match node {
                SharedNode::Block(block) => return Some(block),
                SharedNode::Inner(children) => node = &children.get(child_of(children, key))?.node,
            }
        }
    }

    /// Returns the first block.
    pub(crate) fn first(&self) -> Option<&B> {
        self.root.as_deref()?.first()
    }

    /// Returns the last block.
    pub(crate) fn last(&self) -> Option<&B> {
        self.root.as_deref()?.last()
    }

    /// Returns the block after the one that [`SharedTree::find`] returns for `key`.
    pub(crate) fn after(&self, key: &impl Probe<B::Key>) -> Option<&B> {
        self.root.as_deref()?.after(key)
    }

    /// Returns the block before the one that [`SharedTree::find`] returns for `key`.
    pub(crate) fn before(&self, key: &impl Probe<B::Key>) -> Option<&B> {
        self.root.as_deref()?.before(key)
    }

    /// Returns the first block at or after position `place`, and that block's position.
    ///
    /// A position encodes the child indexes on the path to a block. Positions increase in block
    /// order and stay valid until the tree is modified.
    pub(crate) fn block_from(&self, place: u64) -> Option<(u64, &B)> {
        let root = self.root.as_deref()?;
        root.block_from(root.height(), place)
    }

    /// Applies `change` to the block whose key range covers `key`. Returns `None` if the tree is
    /// empty.
    ///
    /// Any element that `change` adds must be in that block's key range, as `key` is, because the
    /// existing separators are not adjusted.
    pub(crate) fn edit<R>(
        &mut self,
        key: &impl Probe<B::Key>,
        change: impl FnOnce(&mut B) -> R,
    ) -> Option<R> {
        let root = self.root.as_mut()?;
        let (result, changed) = edit(root, key, change, &mut self.bytes);
        match changed {
            EditOutcome::Contained => {}
            EditOutcome::Emptied => *self = SharedTree::default(),
            EditOutcome::Shrunk => self.collapse_root(),
            EditOutcome::Split(upper) => self.grow_root(upper),
        }
        Some(result)
    }

    /// Appends a block after all existing blocks.
    pub(crate) fn push(&mut self, block: B) {
        let separator = block.first().clone();
        let node = SharedNode::Block(block);
        self.bytes += node.bytes();
        let child = Child { separator, node: Arc::new(node) };
        match self.root.as_mut() {
            None => self.root = Some(child.node),
            Some(root) => {
                if let Some(rest) = push(root, child, &mut self.bytes) {
                    self.grow_root(rest);
                }
            }
        }
    }

    /// Removes the first block, without copying it if it is shared.
    pub(crate) fn pop_first(&mut self) {
        let Some(root) = self.root.as_mut() else { return };
        match pop_first(root, &mut self.bytes) {
            EditOutcome::Emptied => *self = SharedTree::default(),
            _ => self.collapse_root(),
        }
    }

    /// Frees at most `blocks` blocks and deducts them from that budget. Returns whether any remain.
    /// Subtrees shared with a clone stay allocated until that clone is freed.
    pub(crate) fn shrink(&mut self, blocks: &mut usize) -> bool {
        while *blocks > 0 {
            let Some(root) = self.root.take() else { break };
            *blocks -= 1;
            self.root = shrink(root);
        }
        if self.root.is_none() {
            self.bytes = 0;
        }
        self.root.is_some()
    }

    /// Adds a level: creates a new root whose children are the old root and `upper`.
    fn grow_root(&mut self, upper: Child<B>) {
        let Some(lower) = self.root.take() else { return };
        // The first separator is ignored, so any key works.
        let lower = Child { separator: upper.separator.clone(), node: lower };
        let node = SharedNode::Inner(vec![lower, upper]);
        self.bytes += node.bytes();
        self.root = Some(Arc::new(node));
    }

    /// Collapses the root while it has only one child.
    fn collapse_root(&mut self) {
        while let Some(SharedNode::Inner(children)) = self.root.as_deref()
            && let [only] = children.as_slice()
        {
            let only = only.node.clone();
            self.bytes -= self.root.as_deref().map_or(0, SharedNode::bytes);
            self.root = Some(only);
        }
    }

    /// Asserts the tree's invariants and returns the blocks in order.
    #[cfg(test)]
    pub(crate) fn check(&self) -> Vec<&B> {
        let mut blocks = Vec::new();
        let mut bytes = 0;
        if let Some(root) = self.root.as_deref() {
            root.check(root.height(), None, None, &mut blocks, &mut bytes);
        }
        assert_eq!(self.bytes, bytes);
        blocks
    }
}

impl<B: TreeBlock> SharedNode<B> {
    /// Returns the memory usage of the node in bytes, including its block's contents or its child
    /// array, but not its descendants.
    fn bytes(&self) -> usize {
        let unshare = class(ARC_COUNTERS + size_of::<SharedNode<B>>());
        unshare
            + match self {
                SharedNode::Block(block) => block.bytes(),
                SharedNode::Inner(children) => children_bytes(children),
            }
    }

    /// Returns the number of levels below this node, which is 0 for a block.
    fn height(&self) -> u32 {
        match self {
            SharedNode::Block(_) => 0,
            SharedNode::Inner(children) => {
                1 + children.first().map_or(0, |child| child.node.height())
            }
        }
    }

    fn first(&self) -> Option<&B> {
        match self {
            SharedNode::Block(block) => Some(block),
            SharedNode::Inner(children) => children.first()?.node.first(),
        }
    }

    fn last(&self) -> Option<&B> {
        match self {
            SharedNode::Block(block) => Some(block),
            SharedNode::Inner(children) => children.last()?.node.last(),
        }
    }

    fn after(&self, key: &impl Probe<B::Key>) -> Option<&B> {
        let SharedNode::Inner(children) = self else { return None };
        let at = child_of(children, key);
        let inside = children.get(at)?.node.after(key);
        inside.or_else(|| children.get(at + 1)?.node.first())
    }

    fn before(&self, key: &impl Probe<B::Key>) -> Option<&B> {
        let SharedNode::Inner(children) = self else { return None };
        let at = child_of(children, key);
        let inside = children.get(at)?.node.before(key);
        inside.or_else(|| children.get(at.checked_sub(1)?)?.node.last())
    }

    fn block_from(&self, height: u32, place: u64) -> Option<(u64, &B)> {
        let children = match self {
            SharedNode::Block(block) => return (place == 0).then_some((0, block)),
            SharedNode::Inner(children) => children,
        };
        let shift = POSITION_BITS * (height - 1);
        let first = usize::try_from(place.checked_shr(shift)?).ok()?;
        let mut below = place & !(u64::MAX << shift);
        for (at, child) in children.iter().enumerate().skip(first) {
            if let Some((inside, block)) = child.node.block_from(height - 1, below) {
                return Some(((at as u64) << shift | inside, block));
            }
            below = 0;
        }
        None
    }

    /// Returns whether this node and `next` are small enough to merge.
    fn should_join(&self, next: &SharedNode<B>) -> bool {
        match (self, next) {
            (SharedNode::Block(block), SharedNode::Block(next)) => block.should_join(next),
            (SharedNode::Inner(children), SharedNode::Inner(next)) => {
                children.len() + next.len() <= FANOUT / 2
            }
            _ => false,
        }
    }

    #[cfg(test)]
    fn check<'a>(
        &'a self,
        height: u32,
        least: Option<&B::Key>,
        end: Option<&B::Key>,
        blocks: &mut Vec<&'a B>,
        bytes: &mut usize,
    ) {
        *bytes += self.bytes();
        match self {
            SharedNode::Block(block) => {
                assert_eq!(height, 0, "all blocks are equally deep");
                assert!(block.len() > 0, "an empty block is removed");
                assert!(least.is_none_or(|least| least <= block.first()));
                assert!(end.is_none_or(|end| block.first() < end));
                blocks.push(block);
            }
            SharedNode::Inner(children) => {
                assert!((1..=FANOUT).contains(&children.len()));
                for (at, child) in children.iter().enumerate() {
                    let least = if at == 0 { least } else { Some(&child.separator) };
                    let end = children.get(at + 1).map(|next| &next.separator).or(end);
                    child.node.check(height - 1, least, end, blocks, bytes);
                }
            }
        }
    }
}

/// Returns the allocation size of a child array in bytes, excluding the subtrees.
#[inline]
fn children_bytes<B: TreeBlock>(children: &Vec<Child<B>>) -> usize {
    class(children.capacity() * size_of::<Child<B>>())
}

/// Returns the index of the child whose key range covers `key`.
#[inline]
fn child_of<B: TreeBlock>(children: &[Child<B>], key: &impl Probe<B::Key>) -> usize {
    // The first separator is not maintained, so it may be out of order.
    children
        .get(1..)
        .unwrap_or_default()
        .partition_point(|child| key.order(&child.separator).is_ge())
}

/// Returns mutable access to a node, copying it first if it is shared. Adjusts `bytes`, because the
/// copy's capacity may differ.
#[inline]
fn unshare<'a, B: TreeBlock>(
    node: &'a mut Arc<SharedNode<B>>,
    bytes: &mut usize,
) -> &'a mut SharedNode<B> {
    let shared = Arc::strong_count(node) > 1;
    if shared {
        *bytes -= node.bytes();
    }
    let node = Arc::make_mut(node);
    if shared {
        *bytes += node.bytes();
    }
    node
}

fn edit<B: TreeBlock, R>(
    node: &mut Arc<SharedNode<B>>,
    key: &impl Probe<B::Key>,
    change: impl FnOnce(&mut B) -> R,
    bytes: &mut usize,
) -> (R, EditOutcome<B>) {
    match unshare(node, bytes) {
        SharedNode::Block(block) => {
            let (len, held) = (block.len(), block.bytes());
            let result = change(block);
            let changed = match block.len() {
                0 => EditOutcome::Emptied,
                left if left < len => EditOutcome::Shrunk,
                _ => block.split().map_or(EditOutcome::Contained, |upper| {
                    let separator = upper.first().clone();
                    let node = SharedNode::Block(upper);
                    *bytes += node.bytes();
                    EditOutcome::Split(Child { separator, node: Arc::new(node) })
                }),
            };
            *bytes = *bytes + block.bytes() - held;
            (result, changed)
        }
        SharedNode::Inner(children) => {
            let at = child_of(children, key);
            let (result, changed) = edit(&mut children[at].node, key, change, bytes);
            (result, apply_child_outcome(children, at, changed, bytes))
        }
    }
}

/// Updates `children` after an edit of the child at `at`, and returns the resulting effect on this
/// node.
#[inline]
fn apply_child_outcome<B: TreeBlock>(
    children: &mut Vec<Child<B>>,
    at: usize,
    changed: EditOutcome<B>,
    bytes: &mut usize,
) -> EditOutcome<B> {
    if let EditOutcome::Contained = changed {
        return EditOutcome::Contained;
    }
    let held = children_bytes(children);
    let changed = rearrange(children, at, changed, bytes);
    *bytes = *bytes + children_bytes(children) - held;
    changed
}

fn rearrange<B: TreeBlock>(
    children: &mut Vec<Child<B>>,
    at: usize,
    changed: EditOutcome<B>,
    bytes: &mut usize,
) -> EditOutcome<B> {
    match changed {
        EditOutcome::Contained => return EditOutcome::Contained,
        EditOutcome::Split(upper) => {
            children.insert(at + 1, upper);
            if children.len() <= FANOUT {
                return EditOutcome::Contained;
            }
            let upper = children.split_off(children.len() / 2);
            let separator = upper[0].separator.clone();
            let node = SharedNode::Inner(upper);
            *bytes += node.bytes();
            return EditOutcome::Split(Child { separator, node: Arc::new(node) });
        }
        EditOutcome::Emptied => {
            *bytes -= children.remove(at).node.bytes();
        }
        EditOutcome::Shrunk => {
            let is_joined = join(children, at, bytes) || at > 0 && join(children, at - 1, bytes);
            if !is_joined {
                return EditOutcome::Contained;
            }
        }
    }
    if children.is_empty() { EditOutcome::Emptied } else { EditOutcome::Shrunk }
}

/// Merges the child at `at` with the next one if both are small. Returns whether they were merged.
fn join<B: TreeBlock>(children: &mut Vec<Child<B>>, at: usize, bytes: &mut usize) -> bool {
    let Some([left, right]) = children.get(at..at + 2) else { return false };
    if !left.node.should_join(&right.node) {
        return false;
    }
    let right = children.remove(at + 1);
    let left = &mut children[at].node;
    *bytes -= left.bytes() + right.node.bytes();
    match (Arc::make_mut(left), &*right.node) {
        (SharedNode::Block(block), SharedNode::Block(next)) => block.join(next),
        (SharedNode::Inner(children), SharedNode::Inner(next)) => {
            let joint = children.len();
            children.extend_from_slice(next);
            // This was a first child, so its own separator was ignored. Use the one from its old
            // parent.
            children[joint].separator = right.separator;
        }
        _ => {}
    }
    *bytes += left.bytes();
    true
}

/// Appends a block at the right edge of the subtree. If the subtree is full, returns a new sibling
/// for the parent to add.
fn push<B: TreeBlock>(
    node: &mut Arc<SharedNode<B>>,
    child: Child<B>,
    bytes: &mut usize,
) -> Option<Child<B>> {
    if let SharedNode::Block(_) = **node {
        return Some(child);
    }
    let SharedNode::Inner(children) = unshare(node, bytes) else { return Some(child) };
    let rest = match children.last_mut() {
        Some(last) => push(&mut last.node, child, bytes)?,
        None => child,
    };
    if children.len() == FANOUT {
        let separator = rest.separator.clone();
        let node = SharedNode::Inner(vec![rest]);
        *bytes += node.bytes();
        return Some(Child { separator, node: Arc::new(node) });
    }
    let held = children_bytes(children);
    children.push(rest);
    *bytes = *bytes + children_bytes(children) - held;
    None
}

fn pop_first<B: TreeBlock>(node: &mut Arc<SharedNode<B>>, bytes: &mut usize) -> EditOutcome<B> {
    if let SharedNode::Block(_) = **node {
        return EditOutcome::Emptied;
    }
    let SharedNode::Inner(children) = unshare(node, bytes) else { return EditOutcome::Emptied };
    let changed = pop_first(&mut children[0].node, bytes);
    apply_child_outcome(children, 0, changed, bytes)
}

/// Frees the last block below `node`, or drops one reference to a shared subtree. Returns the
/// remaining subtree.
fn shrink<B: TreeBlock>(node: Arc<SharedNode<B>>) -> Option<Arc<SharedNode<B>>> {
    let mut node = node;
    if let Some(SharedNode::Inner(children)) = Arc::get_mut(&mut node) {
        let last = children.pop()?;
        if let Some(left) = shrink(last.node) {
            children.push(Child { separator: last.separator, node: left });
        }
        return (!children.is_empty()).then_some(node);
    }
    // A clone may have been dropped concurrently, making this the last reference. In that case,
    // keep the children so that they are freed incrementally.
    match Arc::into_inner(node) {
        Some(SharedNode::Inner(children)) => Some(Arc::new(SharedNode::Inner(children))),
        _ => None,
    }
}

impl<B: TreeBlock + Relocate> Relocate for SharedTree<B> {
    fn relocate(&mut self, walk: &mut Walk) {
        self.root.relocate(walk);
    }
}

impl<B: TreeBlock + Relocate> Relocate for SharedNode<B> {
    fn relocate(&mut self, walk: &mut Walk) {
        match self {
            SharedNode::Block(block) => block.relocate(walk),
            SharedNode::Inner(children) => children.relocate(walk),
        }
    }
}

impl<B: TreeBlock + Relocate> Relocate for Child<B> {
    fn relocate(&mut self, walk: &mut Walk) {
        self.node.relocate(walk);
    }
}
