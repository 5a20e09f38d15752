//! An ordered copy-on-write map.

use crate::SMALL_BLOCKS;
use crate::memory::class;
use crate::relocation::{Relocate, Walk};
use crate::shared_tree::{Probe, SharedTree, TreeBlock};

/// The row count at which a block splits.
const ROWS: usize = if SMALL_BLOCKS { 8 } else { 64 };

/// An ordered map whose clones share blocks. [`SharedMap::bytes`] excludes heap memory owned by the
/// keys and values.
#[derive(Clone)]
pub(crate) struct SharedMap<K: Ord + Clone, V: Clone> {
    tree: SharedTree<MapRows<K, V>>,
    len: usize,
}

/// A block of key-value rows, sorted by key.
#[derive(Clone)]
struct MapRows<K, V> {
    rows: Vec<(K, V)>,
    /// The index of the most recently inserted row. `in_order` is set if it directly followed the
    /// row inserted before it.
    added: u16,
    in_order: bool,
}

impl<K: Ord + Clone, V: Clone> Default for SharedMap<K, V> {
    fn default() -> Self {
        SharedMap { tree: SharedTree::default(), len: 0 }
    }
}

impl<K: Ord + Clone, V: Clone> SharedMap<K, V> {
    /// Returns the number of rows.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the memory usage in bytes.
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.tree.bytes()
    }

    /// Returns the value for `key`.
    #[inline]
    pub(crate) fn get(&self, key: &impl Probe<K>) -> Option<&V> {
        self.row(key).map(|(_, value)| value)
    }

    /// Returns the stored key and value for `key`.
    #[inline]
    pub(crate) fn row(&self, key: &impl Probe<K>) -> Option<&(K, V)> {
        let block = self.tree.find(key)?;
        block.find(key).ok().and_then(|at| block.rows.get(at))
    }

    /// Returns the row with the largest key.
    pub(crate) fn last(&self) -> Option<&(K, V)> {
        self.tree.last()?.rows.last()
    }

    /// Returns the last row whose key is less than `key`.
    pub(crate) fn before(&self, key: &impl Probe<K>) -> Option<&(K, V)> {
        let block = self.tree.find(key)?;
        let (Ok(at) | Err(at)) = block.find(key);
        match at.checked_sub(1) {
            Some(at) => block.rows.get(at),
            None => self.tree.before(key)?.rows.last(),
        }
    }

    /// Returns the rows whose key is at least `key`, in order.
    pub(crate) fn from<'a>(&'a self, key: &impl Probe<K>) -> MapRowsFrom<'a, K, V> {
        let block = self.tree.find(key);
        let rows = block.map_or(&[][..], |block| {
            let (Ok(at) | Err(at)) = block.find(key);
            &block.rows[at..]
        });
        MapRowsFrom { tree: &self.tree, last: block.and_then(|block| block.rows.last()), rows }
    }

    /// Returns all rows in key order.
    pub(crate) fn iter(&self) -> MapRowsFrom<'_, K, V> {
        let rows = self.tree.first().map_or(&[][..], |block| &block.rows);
        MapRowsFrom { tree: &self.tree, last: rows.last(), rows }
    }

    /// Returns the position and rows of the first block at or after the tree position `place`.
    pub(crate) fn rows_from(&self, place: u64) -> Option<(u64, &[(K, V)])> {
        let (place, block) = self.tree.block_from(place)?;
        Some((place, &block.rows))
    }

    /// Sets the value for `key` and returns the previous value.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        if self.len == 0 {
            self.tree.push(MapRows { rows: vec![(key, value)], added: 0, in_order: false });
            self.len = 1;
            return None;
        }
        let old = self.tree.edit(&key.clone(), |block| block.insert(key, value))?;
        self.len += usize::from(old.is_none());
        old
    }

    /// Applies `change` to the value for `key`, if the key exists.
    pub(crate) fn edit<R>(
        &mut self,
        key: &impl Probe<K>,
        change: impl FnOnce(&mut V) -> R,
    ) -> Option<R> {
        // Look the key up first, to avoid copying shared nodes when it is absent.
        self.get(key)?;
        self.tree.edit(key, |block| {
            let at = block.find(key).ok()?;
            block.rows.get_mut(at).map(|(_, value)| change(value))
        })?
    }

    /// Removes `key` and returns its value.
    pub(crate) fn remove(&mut self, key: &impl Probe<K>) -> Option<V> {
        self.get(key)?;
        let (_, value) = self.tree.edit(key, |block| {
            let at = block.find(key).ok()?;
            let row = block.rows.remove(at);
            block.in_order = false;
            block.fit();
            Some(row)
        })??;
        self.len -= 1;
        Some(value)
    }

    /// Removes consecutive rows starting at `from`, as long as their keys satisfy `inside`. Returns
    /// the number removed.
    pub(crate) fn remove_run(
        &mut self,
        from: &impl Probe<K>,
        inside: impl Fn(&K) -> bool,
    ) -> usize {
        let before = self.len;
        while let Some((key, _)) = self.from(from).next().filter(|(key, _)| inside(key)) {
            let key = key.clone();
            let removed = self.tree.edit(&key, |block| {
                let (Ok(start) | Err(start)) = block.find(&key);
                let run = block.rows[start..].iter().take_while(|(key, _)| inside(key)).count();
                block.rows.drain(start..start + run);
                block.in_order = false;
                block.fit();
                run
            });
            self.len -= removed.unwrap_or(0);
        }
        before - self.len
    }

    /// Frees at most `blocks` blocks and deducts them from that budget. Returns whether any remain.
    pub(crate) fn shrink(&mut self, blocks: &mut usize) -> bool {
        self.tree.shrink(blocks)
    }

    /// Asserts the map's invariants.
    #[cfg(test)]
    pub(crate) fn check(&self) {
        let blocks = self.tree.check();
        let rows: Vec<_> = blocks.iter().flat_map(|block| &block.rows).collect();
        assert_eq!(rows.len(), self.len);
        assert!(rows.is_sorted_by(|(key, _), (next, _)| key < next));
    }
}

impl<K: Ord, V> MapRows<K, V> {
    #[inline]
    fn find(&self, key: &impl Probe<K>) -> Result<usize, usize> {
        self.rows.binary_search_by(|(theirs, _)| key.order(theirs).reverse())
    }

    fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.find(&key) {
            Ok(at) => Some(std::mem::replace(&mut self.rows[at].1, value)),
            Err(at) => {
                self.rows.insert(at, (key, value));
                self.in_order = at == usize::from(self.added) + 1;
                self.added = at as u16;
                None
            }
        }
    }

    /// Releases excess capacity if the block is at most half full.
    fn fit(&mut self) {
        let len = self.rows.len();
        if len > 0 && len <= self.rows.capacity() / 2 {
            self.rows.shrink_to(len + len / 4);
        }
    }
}

impl<K: Ord + Clone, V: Clone> TreeBlock for MapRows<K, V> {
    type Key = K;

    #[inline]
    fn first(&self) -> &K {
        &self.rows[0].0
    }

    #[inline]
    fn len(&self) -> usize {
        self.rows.len()
    }

    #[inline]
    fn bytes(&self) -> usize {
        class(self.rows.capacity() * size_of::<(K, V)>())
    }

    /// Splits a full block in the middle, or at the insertion point if rows are arriving in order,
    /// so that sequential inserts leave full blocks.
    fn split(&mut self) -> Option<Self> {
        if self.rows.len() < ROWS {
            return None;
        }
        let added = usize::from(self.added);
        let at = match self.in_order {
            true if added + 1 == self.rows.len() => added,
            true => added + 1,
            false => self.rows.len() / 2,
        };
        let rows = self.rows.split_off(at);
        let added = added.saturating_sub(at) as u16;
        Some(MapRows { rows, added, in_order: false })
    }

    fn should_join(&self, next: &Self) -> bool {
        self.rows.len() + next.rows.len() <= ROWS / 2
    }

    fn join(&mut self, next: &Self) {
        self.rows.extend_from_slice(&next.rows);
        self.in_order = false;
    }
}

/// An iterator over a map's rows in key order.
pub(crate) struct MapRowsFrom<'a, K: Ord + Clone, V: Clone> {
    tree: &'a SharedTree<MapRows<K, V>>,
    /// The remaining rows of the current block. `last` is that block's last row, whose key is used
    /// to find the next block.
    rows: &'a [(K, V)],
    last: Option<&'a (K, V)>,
}

impl<'a, K: Ord + Clone, V: Clone> Iterator for MapRowsFrom<'a, K, V> {
    type Item = &'a (K, V);

    #[inline]
    fn next(&mut self) -> Option<&'a (K, V)> {
        if self.rows.is_empty() {
            let (key, _) = self.last?;
            let Some(next) = self.tree.after(key) else {
                self.last = None;
                return None;
            };
            self.rows = &next.rows;
            self.last = self.rows.last();
        }
        let (row, rest) = self.rows.split_first()?;
        self.rows = rest;
        Some(row)
    }
}

impl<K: Ord + Clone, V: Clone + Relocate> Relocate for SharedMap<K, V> {
    fn relocate(&mut self, walk: &mut Walk) {
        self.tree.relocate(walk);
    }
}

impl<K, V: Relocate> Relocate for MapRows<K, V> {
    fn relocate(&mut self, walk: &mut Walk) {
        // The only blocks of a key are names, which several maps share.
        if std::mem::needs_drop::<V>() {
            walk.children(&mut self.rows, |(_, value), walk| value.relocate(walk));
        }
        walk.move_buffer(&mut self.rows);
    }
}
