//! A counted B+tree of sorted set entries.
//!
//! Inner nodes store the number of entries below each child. Leaves are limited by size in bytes,
//! and inner nodes by child count. A leaf or node that a removal leaves under 1/4 full merges with
//! an adjacent sibling, but only if the result is at most 3/4 full.
//!
//! Adjacent children are divided by a *separator*: a score and a member prefix. It is greater than
//! every entry on its left and at most the smallest entry on its right. New separators are as short
//! as possible (Bayer and Unterauer 1977), so they include member bytes only between entries with
//! equal scores. A separator need not match an existing entry, so removals do not have to update
//! it.

use super::TreeShape;
use super::index::{Index, fingerprint};
use super::leaf::{Leaf, LeafSlab, NONE, OrderBoundary, ScoredMember, Tie};
use super::slab::Slab;
use crate::relocation::{Relocate, Walk};
use crate::shared::SharedSlice;
use smallvec::SmallVec;
use std::ops::Range;

/// A path from the root to a leaf: each inner node, with the index of the child taken.
type Path = SmallVec<TreeStep, 8>;

#[derive(Clone, Copy)]
pub(super) struct TreeStep {
    node: u32,
    child: usize,
}

/// The position of an entry: a leaf id and an index in that leaf. Any change to the tree
/// invalidates it.
#[derive(Clone, Copy)]
pub(super) struct LeafPosition {
    pub(super) leaf: u32,
    pub(super) at: usize,
}

/// The divisor for the minimum redistribution size. A leaf moves at least
/// `leaf_bytes / REDISTRIBUTE_DIVISOR` bytes to a sibling, which keeps redistribution infrequent.
const REDISTRIBUTE_DIVISOR: usize = 64;

const INNERS_PER_CHUNK: usize = 4;

/// A counted B+tree of entries, ordered by score and then by member.
#[derive(Clone)]
pub(super) struct Tree {
    pub(super) leaves: LeafSlab,
    inners: Slab<Inner, INNERS_PER_CHUNK>,
    /// The id of the root: a leaf if the height is 0, otherwise an inner node.
    root: u32,
    height: u32,
    len: usize,
    /// The total heap usage of the leaves and inner nodes in bytes.
    heap: usize,
    shape: TreeShape,
}

impl Tree {
    pub(super) fn new(shape: TreeShape) -> Tree {
        let mut leaves = Slab::default();
        let root = leaves.insert(Leaf::default());
        let inners = Slab::default();
        Tree { leaves, inners, root, height: 0, len: 0, heap: 0, shape }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the memory usage in bytes.
    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.leaves.bytes() + self.inners.bytes() + self.heap
    }

    /// Returns the leaf that covers the boundary `cut`, and the number of entries before that leaf.
    ///
    /// For an existing entry's boundary, this leaf contains the entry. For a new entry, it is the
    /// leaf to insert into.
    fn leaf_of(&self, cut: &OrderBoundary<'_>) -> (u32, usize) {
        let (mut node, mut before) = (self.root, 0);
        for _ in 0..self.height {
            let inner = &self.inners[node];
            let child = inner.child(cut);
            before += inner.counts[..child].iter().sum::<usize>();
            node = inner.nodes[child];
        }
        (node, before)
    }

    /// Returns the number of entries before the boundary `cut`.
    pub(super) fn rank(&self, cut: &OrderBoundary<'_>) -> usize {
        let (leaf, before) = self.leaf_of(cut);
        before + self.leaves[leaf].count_before(cut)
    }

    /// Returns the rank of an existing entry, given its position.
    pub(super) fn rank_at(&self, spot: LeafPosition, entry: &ScoredMember<'_>) -> usize {
        let (leaf, before) = self.leaf_of(&OrderBoundary::at(entry.score, entry.member));
        debug_assert_eq!(leaf, spot.leaf);
        before + spot.at
    }

    /// Returns the path to the leaf that covers the boundary `cut`, and that leaf's id.
    fn path_to(&self, cut: &OrderBoundary<'_>) -> (Path, u32) {
        let (mut path, mut node) = (Path::new(), self.root);
        for _ in 0..self.height {
            let inner = &self.inners[node];
            let child = inner.child(cut);
            path.push(TreeStep { node, child });
            node = inner.nodes[child];
        }
        (path, node)
    }

    /// Returns the path to the entry at `rank`, and its position. `rank` must be less than the
    /// length.
    fn path_to_rank(&self, rank: usize) -> (Path, LeafPosition) {
        let (mut path, mut node, mut at) = (Path::new(), self.root, rank);
        for _ in 0..self.height {
            let inner = &self.inners[node];
            let mut child = 0;
            while at >= inner.counts[child] {
                at -= inner.counts[child];
                child += 1;
            }
            path.push(TreeStep { node, child });
            node = inner.nodes[child];
        }
        (path, LeafPosition { leaf: node, at })
    }

    /// Returns the position of the entry at `rank`.
    pub(super) fn select(&self, rank: usize) -> Option<LeafPosition> {
        (rank < self.len).then(|| self.path_to_rank(rank).1)
    }

    /// Returns the entry at `spot`.
    #[inline]
    pub(super) fn entry(&self, spot: LeafPosition) -> ScoredMember<'_> {
        self.leaves[spot.leaf].entry(spot.at)
    }

    /// Updates an entry's score in place if its position would not change. Returns `false` if it
    /// might, in which case the caller must remove and reinsert the entry.
    pub(super) fn set_score(&mut self, spot: LeafPosition, entry: ScoredMember<'_>) -> bool {
        let leaf = &self.leaves[spot.leaf];
        let stays =
            |other: usize, wanted: std::cmp::Ordering| leaf.entry(other).order(&entry) == wanted;
        let old = leaf.score(spot.at);
        // The first and last entries of a leaf may only move inwards, because moving outwards could
        // cross a separator.
        let left = if spot.at == 0 {
            entry.score >= old
        } else {
            stays(spot.at - 1, std::cmp::Ordering::Less)
        };
        let right = if spot.at + 1 == leaf.len() {
            entry.score <= old
        } else {
            stays(spot.at + 1, std::cmp::Ordering::Greater)
        };
        if left && right {
            self.leaves[spot.leaf].set_score(spot.at, entry.score);
        }
        left && right
    }

    /// Inserts an entry whose member is not yet present. Returns the id of its leaf.
    pub(super) fn insert(&mut self, entry: ScoredMember<'_>, hash: u64, index: &mut Index) -> u32 {
        let cut = OrderBoundary::at(entry.score, entry.member);
        let (mut path, mut leaf) = self.path_to(&cut);
        if self.redistribute(&path, leaf, &entry, index) {
            (path, leaf) = self.path_to(&cut);
        }
        // The target leaf may still be full after a split. Repeated splits end at a leaf's edge,
        // which creates an empty leaf, and an empty leaf accepts any entry.
        while self.leaves[leaf].len() > 0
            && self.leaves[leaf].size() + Leaf::entry_bytes(entry.member) > self.shape.leaf_bytes
        {
            self.split(path, leaf, &entry, index);
            (path, leaf) = self.path_to(&cut);
        }
        for step in path {
            self.inners[step.node].counts[step.child] += 1;
        }
        self.len += 1;
        let at = self.leaves[leaf].count_before(&cut);
        self.heap -= self.leaves[leaf].heap();
        self.leaves[leaf].insert(at, entry, fingerprint(hash));
        self.heap += self.leaves[leaf].heap();
        leaf
    }

    /// Moves entries to a sibling with free space if the leaf would otherwise have to reallocate
    /// for the entry `incoming`. Returns whether any entries were moved.
    ///
    /// Unused capacity is most of the per-member overhead beyond the columns, so copying some bytes
    /// to use it is preferable to allocating more. Sequential inserts skip this step, because they
    /// end up filling their leaves anyway.
    fn redistribute(
        &mut self,
        path: &Path,
        leaf: u32,
        incoming: &ScoredMember<'_>,
        index: &mut Index,
    ) -> bool {
        let source = &self.leaves[leaf];
        let wanted = Leaf::entry_bytes(incoming.member);
        let (Some(&TreeStep { node, child }), true) = (path.last(), source.free_bytes() < wanted)
        else {
            return false;
        };
        let inner = &self.inners[node];
        let room = |at: Option<usize>| {
            let target = inner.nodes.get(at?)?;
            Some(self.leaves[*target].free_bytes())
        };
        let (before, behind) = (room(child.checked_sub(1)), room(Some(child + 1)));
        let from_end = behind >= before;
        let Some(room) = before.max(behind) else { return false };
        let (count, bytes) = source.entries_to_move(from_end, room);
        if bytes < wanted + self.shape.leaf_bytes / REDISTRIBUTE_DIVISOR
            || source.is_sequential_insert(
                source.count_before(&OrderBoundary::at(incoming.score, incoming.member)),
            )
        {
            return false;
        }
        let left = if from_end { child } else { child - 1 };
        let [first, second] = [inner.nodes[left], inner.nodes[left + 1]];
        self.heap -= inner.heap() + self.leaves[first].heap() + self.leaves[second].heap();
        let len = source.len();
        if from_end {
            index.moved(source.entries(len - count..len), first, second);
            let mut moving = self.leaves[first].split_off(len - count);
            let target = &self.leaves[second];
            moving.append(target);
            self.leaves[second] = moving.linked(target.prev, target.next);
        } else {
            index.moved(source.entries(0..count), second, first);
            let retained = self.leaves[second].split_off(count);
            let moving = std::mem::replace(&mut self.leaves[second], retained);
            self.leaves[first].append(&moving);
            let retained = std::mem::take(&mut self.leaves[second]);
            self.leaves[second] = retained.linked(moving.prev, moving.next);
        }
        let [below, above] = [&self.leaves[first], &self.leaves[second]];
        let inner = &mut self.inners[node];
        let edge = below.entry(below.len() - 1);
        inner.separators[left + 1] = Separator::between(&edge, &above.entry(0));
        inner.counts[left] = below.len();
        inner.counts[left + 1] = above.len();
        self.heap += inner.heap() + below.heap() + above.heap();
        true
    }

    /// Splits a leaf that has no space for the entry `incoming`.
    fn split(&mut self, path: Path, leaf: u32, incoming: &ScoredMember<'_>, index: &mut Index) {
        let old = &self.leaves[leaf];
        let len = old.len();
        let at =
            old.split_point(old.count_before(&OrderBoundary::at(incoming.score, incoming.member)));
        let (first, last) = (at == 0, at == len);
        if first || last {
            // A split at the edge moves no entries. It adds an empty leaf for the new entry.
            let edge = old.entry(if last { len - 1 } else { 0 });
            let separator = if last {
                Separator::between(&edge, incoming)
            } else {
                Separator::between(incoming, &edge)
            };
            let (prev, next) = if last { (leaf, old.next) } else { (old.prev, leaf) };
            let new = self.leaves.insert(Leaf::default().linked(prev, next));
            self.link(new);
            if last {
                self.insert_split(path, (leaf, len), separator, (new, 0));
            } else {
                self.insert_split(path, (new, 0), separator, (leaf, len));
            }
            return;
        }
        self.heap -= old.heap();
        let right = self.leaves[leaf].split_off(at);
        self.heap += self.leaves[leaf].heap() + right.heap();
        let next = self.leaves[leaf].next;
        let new = self.leaves.insert(right.linked(leaf, next));
        self.link(new);
        let right = &self.leaves[new];
        index.moved(right.entries(0..right.len()), leaf, new);
        let edge = self.leaves[leaf].entry(at - 1);
        let separator = Separator::between(&edge, &right.entry(0));
        self.insert_split(path, (leaf, at), separator, (new, len - at));
    }

    /// Points the sibling links of a leaf's neighbours at that leaf.
    fn link(&mut self, leaf: u32) {
        let Leaf { prev, next, .. } = self.leaves[leaf];
        if prev != NONE {
            self.leaves[prev].next = leaf;
        }
        if next != NONE {
            self.leaves[next].prev = leaf;
        }
    }

    /// Replaces the child at the end of `path` with `left` and `right`, each given as (id, entry
    /// count). Splits overfull ancestors, up to the root.
    fn insert_split(
        &mut self,
        mut path: Path,
        mut left: (u32, usize),
        mut separator: Separator,
        mut right: (u32, usize),
    ) {
        while let Some(TreeStep { node, child }) = path.pop() {
            let inner = &mut self.inners[node];
            self.heap -= inner.heap();
            (inner.nodes[child], inner.counts[child]) = left;
            inner.insert(child + 1, separator, right);
            if inner.nodes.len() <= self.shape.fanout {
                self.heap += inner.heap();
                return;
            }
            // When children are appended at the end, keep the left node nearly full.
            let len = inner.nodes.len();
            let at = if child + 2 == len { len - len / 8 - 1 } else { len / 2 };
            let mut part = inner.split_off(at);
            separator = std::mem::take(&mut part.separators[0]);
            self.heap += inner.heap() + part.heap();
            left = (node, inner.counts.iter().sum());
            let below = part.counts.iter().sum();
            right = (self.inners.insert(part), below);
        }
        let mut root = Inner::default();
        root.insert(0, Separator::default(), left);
        root.insert(1, separator, right);
        self.heap += root.heap();
        self.root = self.inners.insert(root);
        self.height += 1;
    }

    /// Removes the entry at `spot`.
    pub(super) fn remove(&mut self, spot: LeafPosition, index: &mut Index) {
        let entry = self.entry(spot);
        let (path, leaf) = self.path_to(&OrderBoundary::at(entry.score, entry.member));
        debug_assert_eq!(leaf, spot.leaf);
        self.remove_run(path, leaf, spot.at..spot.at + 1, index);
    }

    /// Removes at most `most` entries starting at `rank`, stopping at the end of that entry's leaf.
    /// Returns the number removed.
    pub(super) fn remove_at(
        &mut self,
        rank: usize,
        most: usize,
        index: &mut Index,
        visit: &mut dyn FnMut(ScoredMember<'_>),
    ) -> usize {
        if rank >= self.len || most == 0 {
            return 0;
        }
        let (path, LeafPosition { leaf, at }) = self.path_to_rank(rank);
        let range = at..self.leaves[leaf].len().min(at + most);
        for entry in self.leaves[leaf].entries(range.clone()) {
            visit(entry);
        }
        let removed = range.len();
        self.remove_run(path, leaf, range, index);
        removed
    }

    fn remove_run(&mut self, path: Path, leaf: u32, range: Range<usize>, index: &mut Index) {
        index.removed(self.leaves[leaf].entries(range.clone()), leaf);
        for step in &path {
            self.inners[step.node].counts[step.child] -= range.len();
        }
        self.len -= range.len();
        self.heap -= self.leaves[leaf].heap();
        self.leaves[leaf].remove(range);
        self.heap += self.leaves[leaf].heap();
        self.rebalance(path, leaf, index);
    }

    /// Rebalances after a removal: drops the leaf if it is empty or merges it if it is underfull,
    /// and then rebalances its ancestors.
    fn rebalance(&mut self, mut path: Path, leaf: u32, index: &mut Index) {
        let Some(TreeStep { node, child }) = path.pop() else { return };
        let size = self.leaves[leaf].size();
        if size == 0 {
            self.unlink(leaf);
        } else if size * 4 < self.shape.leaf_bytes {
            let Some(left) = self.find_merge_pair(
                node,
                child,
                |tree, node| tree.leaves[node].size(),
                self.shape.leaf_bytes,
            ) else {
                return;
            };
            self.merge_leaves(node, left, index);
        } else {
            return;
        }
        if size == 0 {
            self.drop_child(node, child);
        }
        self.rebalance_inner(path, node);
    }

    /// Merges or drops an inner node that has lost a child, and repeats this for its ancestors.
    fn rebalance_inner(&mut self, mut path: Path, mut node: u32) {
        while let Some(TreeStep { node: parent, child }) = path.pop() {
            let len = self.inners[node].nodes.len();
            if len == 0 {
                let gone = self.inners.remove(node);
                self.heap -= gone.heap();
                self.drop_child(parent, child);
            } else if len * 4 < self.shape.fanout {
                let children = |tree: &Tree, node| tree.inners[node].nodes.len();
                let Some(left) = self.find_merge_pair(parent, child, children, self.shape.fanout)
                else {
                    return;
                };
                self.merge_inners(parent, left);
            } else {
                return;
            }
            node = parent;
        }
        // Collapse the root while it has at most one child.
        while self.height > 0 && self.inners[self.root].nodes.len() <= 1 {
            let root = self.inners.remove(self.root);
            self.heap -= root.heap();
            self.height -= 1;
            self.root = match root.nodes.first() {
                Some(&child) => child,
                None => {
                    self.height = 0;
                    self.leaves.insert(Leaf::default())
                }
            };
        }
    }

    /// Finds a sibling to merge with `child`, such that their combined size is at most 3/4 of
    /// `limit`. Returns the index of the left one of the pair.
    fn find_merge_pair(
        &self,
        node: u32,
        child: usize,
        size: impl Fn(&Tree, u32) -> usize,
        limit: usize,
    ) -> Option<usize> {
        let nodes = &self.inners[node].nodes;
        let fits = |left: usize| {
            let pair = nodes.get(left..left + 2)?;
            let both = size(self, pair[0]) + size(self, pair[1]);
            (both * 4 <= limit * 3).then_some(left)
        };
        fits(child).or_else(|| fits(child.checked_sub(1)?))
    }

    /// Merges the leaves at child indexes `left` and `left + 1`. The leaf with more entries keeps
    /// its id, so only the other's entries are reindexed.
    fn merge_leaves(&mut self, node: u32, left: usize, index: &mut Index) {
        let [first, second] = [self.inners[node].nodes[left], self.inners[node].nodes[left + 1]];
        let (retained, lost) = if self.leaves[first].len() >= self.leaves[second].len() {
            (first, second)
        } else {
            (second, first)
        };
        let moving = &self.leaves[lost];
        index.moved(moving.entries(0..moving.len()), lost, retained);
        let (prev, next) = (self.leaves[first].prev, self.leaves[second].next);
        let mut both = std::mem::take(&mut self.leaves[first]);
        let other = std::mem::take(&mut self.leaves[second]);
        self.heap -= both.heap() + other.heap();
        both.append(&other);
        self.heap += both.heap();
        self.leaves[retained] = both.linked(prev, next);
        self.leaves.remove(lost);
        self.link(retained);
        let inner = &mut self.inners[node];
        inner.nodes[left] = retained;
        inner.counts[left] += inner.counts[left + 1];
        self.drop_child(node, left + 1);
    }

    /// Merges the inner nodes at child indexes `left` and `left + 1`.
    fn merge_inners(&mut self, parent: u32, left: usize) {
        let [first, second] =
            [self.inners[parent].nodes[left], self.inners[parent].nodes[left + 1]];
        let mut other = self.inners.remove(second);
        let above = &mut self.inners[parent];
        self.heap -= above.heap() + other.heap();
        other.separators[0] = std::mem::take(&mut above.separators[left + 1]);
        above.counts[left] += above.counts[left + 1];
        self.heap += above.heap();
        let inner = &mut self.inners[first];
        self.heap -= inner.heap();
        inner.separators.append(&mut other.separators);
        inner.counts.append(&mut other.counts);
        inner.nodes.append(&mut other.nodes);
        self.heap += inner.heap();
        self.drop_child(parent, left + 1);
    }

    /// Removes a child from an inner node. The child's entries must already be deleted or moved.
    fn drop_child(&mut self, node: u32, child: usize) {
        let inner = &mut self.inners[node];
        self.heap -= inner.heap();
        inner.remove(child);
        self.heap += inner.heap();
    }

    /// Removes an empty leaf from the sibling chain and frees its id.
    fn unlink(&mut self, leaf: u32) {
        let gone = self.leaves.remove(leaf);
        self.heap -= gone.heap();
        if gone.prev != NONE {
            self.leaves[gone.prev].next = gone.next;
        }
        if gone.next != NONE {
            self.leaves[gone.next].prev = gone.prev;
        }
    }

    /// Performs one step of lazy freeing: drops one leaf or inner node, or a whole shared chunk of
    /// them. Returns the approximate number of allocations freed, or `None` if nothing was left.
    /// After the first call, the tree must not be used for anything else.
    pub(super) fn free_step(&mut self) -> Option<usize> {
        let Tree { leaves, inners, heap, .. } = self;
        let mut freed = 1;
        let more = leaves.free_step(|leaf| {
            freed += leaf.longs();
            *heap -= leaf.heap();
        }) || inners.free_step(|inner| {
            freed += inner.nodes.len();
            *heap -= inner.heap();
        });
        self.len = 0;
        more.then_some(freed)
    }

    /// Asserts the tree's invariants.
    #[cfg(test)]
    pub(super) fn check(&self, index: &Index) {
        let mut seen = tests::Seen::default();
        self.check_below(self.root, self.height, None, None, index, &mut seen);
        assert_eq!(seen.entries, self.len);
        assert_eq!(seen.heap, self.heap);
        assert_eq!(seen.leaves.len(), self.leaves.used());
        assert_eq!(seen.inners, self.inners.used());
        let mut prev = NONE;
        for (at, &leaf) in seen.leaves.iter().enumerate() {
            assert_eq!(self.leaves[leaf].prev, prev);
            assert_eq!(self.leaves[leaf].next, *seen.leaves.get(at + 1).unwrap_or(&NONE));
            assert!(self.leaves[leaf].len() > 0 || self.height == 0);
            prev = leaf;
        }
        assert!(self.height == 0 || self.inners[self.root].nodes.len() > 1);
    }

    #[cfg(test)]
    fn check_below(
        &self,
        node: u32,
        height: u32,
        low: Option<&Separator>,
        high: Option<&Separator>,
        index: &Index,
        seen: &mut tests::Seen,
    ) -> usize {
        if height == 0 {
            let leaf = &self.leaves[node];
            leaf.check(|member| fingerprint(index.hash(member)));
            for entry in leaf.entries(0..leaf.len()) {
                assert!(low.is_none_or(|low| low.entry().order(&entry).is_le()));
                assert!(high.is_none_or(|high| high.entry().order(&entry).is_gt()));
                let hash = index.hash(entry.member);
                let find = |leaf| {
                    let at = self.leaves[leaf].find(entry.member, fingerprint(hash))?;
                    Some((leaf, at))
                };
                let found = index.find(hash, find).unwrap();
                assert_eq!(found.0, node);
                assert_eq!(leaf.member(found.1), entry.member);
            }
            seen.entries += leaf.len();
            seen.heap += leaf.heap();
            seen.leaves.push(node);
            return leaf.len();
        }
        let inner = &self.inners[node];
        seen.inners += 1;
        seen.heap += inner.heap();
        assert!(!inner.nodes.is_empty() && inner.nodes.len() <= self.shape.fanout);
        assert_eq!(inner.nodes.len(), inner.counts.len());
        assert_eq!(inner.nodes.len(), inner.separators.len());
        assert!(inner.separators[0].member.is_empty());
        let mut sum = 0;
        for child in 0..inner.nodes.len() {
            let low = if child == 0 { low } else { inner.separators.get(child) };
            let high = inner.separators.get(child + 1).or(high);
            let below = self.check_below(inner.nodes[child], height - 1, low, high, index, seen);
            assert_eq!(below, inner.counts[child]);
            sum += below;
        }
        sum
    }
}

/// The key that divides two adjacent children.
#[derive(Clone, Default)]
struct Separator {
    score: f64,
    member: SharedSlice<u8>,
}

impl Separator {
    /// Returns the shortest separator that is greater than `below` and at most `above`.
    fn between(below: &ScoredMember<'_>, above: &ScoredMember<'_>) -> Separator {
        let member = if below.score < above.score {
            &[][..]
        } else {
            let pairs = below.member.iter().zip(above.member);
            let common = pairs.take_while(|(a, b)| a == b).count();
            &above.member[..above.member.len().min(common + 1)]
        };
        Separator { score: above.score, member: member.into() }
    }

    /// Returns whether the boundary `cut` is to the right of the separator, so that all entries
    /// left of the separator precede it.
    #[inline]
    fn is_before(&self, cut: &OrderBoundary<'_>) -> bool {
        if self.score != cut.score {
            return self.score < cut.score;
        }
        match cut.tie {
            Tie::None => false,
            Tie::All => true,
            Tie::Below(member) | Tie::UpTo(member) => &*self.member <= member,
        }
    }

    #[cfg(test)]
    fn entry(&self) -> ScoredMember<'_> {
        ScoredMember { member: &self.member, score: self.score }
    }
}

/// An inner node, whose children are leaves or other inner nodes.
#[derive(Default)]
struct Inner {
    /// The separator to the left of each child. The first one is unused.
    separators: Vec<Separator>,
    /// The number of entries below each child.
    counts: Vec<usize>,
    nodes: Vec<u32>,
}

impl Clone for Inner {
    /// Preserves the vectors' capacities, so that copy-on-write does not invalidate the tree's
    /// cached heap usage.
    fn clone(&self) -> Inner {
        fn copy<T: Clone>(from: &Vec<T>) -> Vec<T> {
            let mut to = Vec::with_capacity(from.capacity());
            to.extend_from_slice(from);
            to
        }
        Inner {
            separators: copy(&self.separators),
            counts: copy(&self.counts),
            nodes: copy(&self.nodes),
        }
    }
}

impl Inner {
    /// Returns the index of the child that covers the boundary `cut`.
    #[inline]
    fn child(&self, cut: &OrderBoundary<'_>) -> usize {
        match self.separators.get(1..) {
            Some(separators) => separators.partition_point(|separator| separator.is_before(cut)),
            None => 0,
        }
    }

    /// Returns the node's heap usage in bytes.
    fn heap(&self) -> usize {
        let members: usize = self.separators.iter().map(|separator| separator.member.heap()).sum();
        members
            + self.separators.capacity() * size_of::<Separator>()
            + self.counts.capacity() * size_of::<usize>()
            + self.nodes.capacity() * size_of::<u32>()
    }

    fn insert(&mut self, at: usize, separator: Separator, child: (u32, usize)) {
        self.separators.insert(at, separator);
        self.counts.insert(at, child.1);
        self.nodes.insert(at, child.0);
    }

    fn remove(&mut self, at: usize) {
        self.separators.remove(at);
        self.counts.remove(at);
        self.nodes.remove(at);
        // The first separator is unused, so release its memory.
        if let Some(first) = self.separators.first_mut() {
            *first = Separator::default();
        }
    }

    fn split_off(&mut self, at: usize) -> Inner {
        Inner {
            separators: self.separators.split_off(at),
            counts: self.counts.split_off(at),
            nodes: self.nodes.split_off(at),
        }
    }
}

impl Relocate for Tree {
    fn relocate(&mut self, walk: &mut Walk) {
        walk.parts(&mut [&mut self.leaves, &mut self.inners]);
    }
}

impl Relocate for Inner {
    fn relocate(&mut self, walk: &mut Walk) {
        walk.parts(&mut [&mut self.separators, &mut self.counts, &mut self.nodes]);
    }
}

impl Relocate for Separator {
    fn relocate(&mut self, walk: &mut Walk) {
        self.member.relocate(walk);
    }
}

#[cfg(test)]
mod tests {
    /// The totals collected by a traversal of the tree.
    #[derive(Default)]
    pub(super) struct Seen {
        pub(super) entries: usize,
        pub(super) heap: usize,
        pub(super) leaves: Vec<u32>,
        pub(super) inners: usize,
    }
}
