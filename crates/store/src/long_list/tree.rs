//! A copy-on-write tree of a large list's *blocks*, which are runs of consecutive elements. Each
//! node counts the elements below it, for lookup by index.
//!
//! ```text
//!                  | 96,310 elements | 98,002 | 45,131 |
//!                    |                 |        |
//!     | 1,530 | 1,498 |  ..  | 1,502 |  ..
//!       |       |              |
//!     block   block          block
//! ```
//!
//! The main structural operations are: **split** a tree before an element, and **join** two trees.
//! Each follows one path through the tree. There is no minimum occupancy. Instead, a join merges
//! two nodes at the seam if their children fit in one, and two blocks if the result is at most 3/4
//! full.

use super::block::ListBlock;
use super::{BLOCK_BYTES, ListEnd};
use crate::SMALL_BLOCKS;
use crate::relocation::{Relocate, Walk};
use std::cmp::Ordering;
use std::sync::Arc;

/// The maximum number of children per node.
const FANOUT: usize = if SMALL_BLOCKS { 4 } else { 64 };

/// The allocation overhead of a node in bytes, excluding its children.
const NODE_BYTES: usize = 48;

/// A tree of one or more blocks.
#[derive(Clone, Debug)]
pub(super) enum BlockTree {
    Block(ListBlock),
    Node(BlockNode),
}

/// An inner node. All its children have the same height.
#[derive(Clone, Debug)]
pub(super) struct BlockNode {
    children: Arc<Vec<BlockTree>>,
    /// The number of elements in the subtree.
    len: usize,
    /// The heap usage of the subtree in bytes.
    heap: usize,
    /// The number of nodes on a path from this node to a block, including this node.
    height: u32,
}

impl BlockNode {
    fn new(children: Vec<BlockTree>) -> BlockNode {
        let own = NODE_BYTES + children.capacity() * size_of::<BlockTree>();
        BlockNode {
            len: children.iter().map(BlockTree::len).sum(),
            heap: own + children.iter().map(BlockTree::heap).sum::<usize>(),
            height: 1 + children.first().map_or(0, BlockTree::height),
            children: Arc::new(children),
        }
    }

    /// Returns the index of the child that contains the element at `index`, and the element's index
    /// within that child. `index` must be in bounds.
    #[inline]
    fn child(&self, mut index: usize) -> (usize, usize) {
        let mut child = 0;
        while index >= self.children[child].len() {
            index -= self.children[child].len();
            child += 1;
        }
        (child, index)
    }
}

impl BlockTree {
    fn node(children: Vec<BlockTree>) -> BlockTree {
        BlockTree::Node(BlockNode::new(children))
    }

    /// Builds a tree from subtrees of equal height. Returns `None` if `children` is empty.
    fn of(mut children: Vec<BlockTree>) -> Option<BlockTree> {
        if children.len() > 1 { Some(BlockTree::node(children)) } else { children.pop() }
    }

    /// Returns the number of elements.
    #[inline]
    pub(super) fn len(&self) -> usize {
        match self {
            BlockTree::Block(block) => block.len(),
            BlockTree::Node(node) => node.len,
        }
    }

    /// Returns the heap usage in bytes, excluding the `BlockTree` value itself.
    #[inline]
    pub(super) fn heap(&self) -> usize {
        match self {
            BlockTree::Block(block) => block.heap(),
            BlockTree::Node(node) => node.heap,
        }
    }

    fn height(&self) -> u32 {
        match self {
            BlockTree::Block(_) => 0,
            BlockTree::Node(node) => node.height,
        }
    }

    /// Returns the root's children, or the block itself if the tree is a single block.
    fn into_children(self) -> Vec<BlockTree> {
        match self {
            BlockTree::Block(_) => vec![self],
            BlockTree::Node(node) => Arc::unwrap_or_clone(node.children),
        }
    }

    /// Returns the block that contains the element at `index`, and the element's index within that
    /// block. `index` must be in bounds.
    #[inline]
    pub(super) fn find(&self, mut index: usize) -> (&ListBlock, usize) {
        let mut tree = self;
        loop {
            match tree {
                BlockTree::Block(block) => return (block, index),
                BlockTree::Node(node) => {
                    let child;
                    (child, index) = node.child(index);
                    tree = &node.children[child];
                }
            }
        }
    }

    /// Applies `change` to the block that contains the element at `index`, which must be in bounds.
    pub(super) fn edit(&mut self, index: usize, change: &mut dyn FnMut(&mut ListBlock, usize)) {
        match self {
            BlockTree::Block(block) => change(block, index),
            BlockTree::Node(node) => {
                let (child, index) = node.child(index);
                let child = &mut Arc::make_mut(&mut node.children)[child];
                let (len, heap) = (child.len(), child.heap());
                child.edit(index, change);
                node.len = node.len - len + child.len();
                node.heap = node.heap - heap + child.heap();
            }
        }
    }

    /// Concatenates two trees.
    pub(super) fn joined(first: Option<BlockTree>, second: Option<BlockTree>) -> Option<BlockTree> {
        match (first, second) {
            (Some(first), Some(second)) => Some(match first.join(second) {
                (tree, None) => tree,
                (first, Some(second)) => BlockTree::node(vec![first, second]),
            }),
            (first, second) => first.or(second),
        }
    }

    /// Concatenates two trees and compacts the seam. The two blocks at the seam are merged with
    /// each other and with the preceding block if they fit.
    pub(super) fn rejoined(
        mut before: Option<BlockTree>,
        mut behind: Option<BlockTree>,
    ) -> Option<BlockTree> {
        let last = BlockTree::pop(&mut before, ListEnd::Back);
        let first = BlockTree::pop(&mut behind, ListEnd::Front);
        for block in [last, first].into_iter().flatten() {
            before = BlockTree::joined(before, Some(BlockTree::Block(block.trimmed())));
        }
        BlockTree::joined(before, behind)
    }

    /// Concatenates two trees into one or two trees, each as high as the taller input.
    fn join(self, other: BlockTree) -> (BlockTree, Option<BlockTree>) {
        match self.height().cmp(&other.height()) {
            Ordering::Greater => self.join_below(ListEnd::Back, other),
            Ordering::Less => other.join_below(ListEnd::Front, self),
            Ordering::Equal => match (self, other) {
                (BlockTree::Block(mut first), BlockTree::Block(second))
                    if first.used() + second.used() <= BLOCK_BYTES / 4 * 3 =>
                {
                    first.append(second.entries());
                    (BlockTree::Block(first), None)
                }
                (BlockTree::Node(first), BlockTree::Node(second))
                    if first.children.len() + second.children.len() <= FANOUT =>
                {
                    let mut children = BlockTree::Node(first).into_children();
                    children.append(&mut BlockTree::Node(second).into_children());
                    (BlockTree::node(children), None)
                }
                (first, second) => (first, Some(second)),
            },
        }
    }

    /// Joins the shorter tree `other` to the first or last child.
    fn join_below(self, end: ListEnd, other: BlockTree) -> (BlockTree, Option<BlockTree>) {
        let mut children = self.into_children();
        let (at, (first, second)) = match end {
            ListEnd::Front => (0, other.join(children.remove(0))),
            ListEnd::Back => {
                let at = children.len() - 1;
                (at, children.remove(at).join(other))
            }
        };
        children.insert(at, first);
        let Some(second) = second else { return (BlockTree::node(children), None) };
        if children.len() < FANOUT {
            children.insert(at + 1, second);
            return (BlockTree::node(children), None);
        }
        // Give the outermost child its own node, so that a tree that grows at one end keeps its
        // nodes full.
        match end {
            ListEnd::Front => {
                let first = std::mem::replace(&mut children[0], second);
                (BlockTree::node(vec![first]), Some(BlockTree::node(children)))
            }
            ListEnd::Back => (BlockTree::node(children), Some(BlockTree::node(vec![second]))),
        }
    }

    /// Splits the tree before the element at `index`.
    pub(super) fn split(self, index: usize) -> (Option<BlockTree>, Option<BlockTree>) {
        if index == 0 {
            return (None, Some(self));
        }
        if index >= self.len() {
            return (Some(self), None);
        }
        match self {
            BlockTree::Block(mut block) => {
                let behind = block.split_off(index);
                (Some(BlockTree::Block(block)), Some(BlockTree::Block(behind)))
            }
            BlockTree::Node(node) => {
                let (child, index) = node.child(index);
                let mut before = BlockTree::Node(node).into_children();
                let behind = before.split_off(child + 1);
                let (first, second) = match before.pop() {
                    Some(child) => child.split(index),
                    None => (None, None),
                };
                let before = BlockTree::joined(BlockTree::of(before), first);
                (before, BlockTree::joined(second, BlockTree::of(behind)))
            }
        }
    }

    /// Removes and returns the block at the given end, or `None` if there is no tree.
    pub(super) fn pop(tree: &mut Option<BlockTree>, end: ListEnd) -> Option<ListBlock> {
        let root = tree.as_mut()?;
        let block = root.pop_below(end);
        if root.len() == 0 {
            *tree = None;
        } else if let BlockTree::Node(node) = root
            && node.children.len() == 1
        {
            *tree = tree.take().and_then(|root| BlockTree::of(root.into_children()));
        }
        Some(block)
    }

    /// Removes and returns the block at the given end. Removing the only block leaves a subtree
    /// with no elements.
    fn pop_below(&mut self, end: ListEnd) -> ListBlock {
        match self {
            BlockTree::Block(block) => std::mem::take(block),
            BlockTree::Node(node) => {
                let children = Arc::make_mut(&mut node.children);
                let at = if end == ListEnd::Front { 0 } else { children.len() - 1 };
                let heap = children[at].heap();
                let block = children[at].pop_below(end);
                node.len -= block.len();
                node.heap -= heap - children[at].heap();
                if children[at].len() == 0 {
                    node.heap -= children[at].heap();
                    children.remove(at);
                }
                block
            }
        }
    }
}

impl Relocate for BlockTree {
    fn relocate(&mut self, walk: &mut Walk) {
        match self {
            BlockTree::Block(block) => block.relocate(walk),
            BlockTree::Node(node) => node.children.relocate(walk),
        }
    }
}

#[cfg(test)]
impl BlockTree {
    /// Asserts the tree's invariants.
    pub(super) fn check(&self) {
        match self {
            BlockTree::Block(block) => assert_eq!(block.entries().iter().count(), block.len()),
            BlockTree::Node(node) => {
                assert!(!node.children.is_empty() && node.children.len() <= FANOUT);
                assert_eq!(node.children.iter().map(BlockTree::len).sum::<usize>(), node.len);
                let below: usize = node.children.iter().map(BlockTree::heap).sum();
                assert!(node.heap > below && node.heap < below + 2 * NODE_BYTES + FANOUT * 80);
                for child in node.children.iter() {
                    assert!(child.len() > 0 && child.height() + 1 == node.height);
                    child.check();
                }
            }
        }
    }
}
