//! Maps for per-transaction state that a replica holds for a few milliseconds. A B-tree moves and
//! allocates too much for this purpose.

use hashbrown::HashMap;
use quorate_base::ids::TxnId;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::{BTreeMap, VecDeque};

/// The capacity, in elements, above which a mostly empty map shrinks.
const SHRINK_ABOVE_CAPACITY: usize = 1 << 10;

/// A hash map keyed by attempt. Iteration is sorted, so hash order cannot affect any message.
pub struct TxnMap<V>(HashMap<TxnId, V, foldhash::fast::FixedState>);

impl<V> Default for TxnMap<V> {
    fn default() -> TxnMap<V> {
        TxnMap(HashMap::default())
    }
}

impl<V: std::fmt::Debug> std::fmt::Debug for TxnMap<V> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<V> TxnMap<V> {
    /// Returns the number of attempts in the map.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether the map is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the map contains the attempt.
    pub fn contains_key(&self, txn: &TxnId) -> bool {
        self.0.contains_key(txn)
    }

    /// Returns an attempt's value.
    pub fn get(&self, txn: &TxnId) -> Option<&V> {
        self.0.get(txn)
    }

    /// Returns an attempt's value mutably.
    pub fn get_mut(&mut self, txn: &TxnId) -> Option<&mut V> {
        self.0.get_mut(txn)
    }

    /// Returns an attempt's value, inserting the result of `make` if there is none.
    pub fn get_or_insert_with(&mut self, txn: TxnId, make: impl FnOnce() -> V) -> &mut V {
        self.0.entry(txn).or_insert_with(make)
    }

    /// Sets an attempt's value and returns the previous one.
    pub fn insert(&mut self, txn: TxnId, value: V) -> Option<V> {
        self.0.insert(txn, value)
    }

    /// Removes an attempt and returns its value.
    pub fn remove(&mut self, txn: &TxnId) -> Option<V> {
        let value = self.0.remove(txn)?;
        self.shrink();
        Some(value)
    }

    /// Retains the entries for which `keeps` returns true. The entries are visited in arbitrary
    /// order.
    pub fn retain(&mut self, keeps: impl FnMut(&TxnId, &mut V) -> bool) {
        self.0.retain(keeps);
        self.shrink();
    }

    /// Returns all entries in attempt order. Each call sorts them.
    pub fn iter(&self) -> impl Iterator<Item = (&TxnId, &V)> {
        let mut all: Vec<_> = self.0.iter().collect();
        all.sort_unstable_by_key(|(txn, _)| **txn);
        all.into_iter()
    }

    /// Returns all entries in arbitrary order. The caller's result must not depend on the order.
    pub fn unordered(&self) -> impl Iterator<Item = (&TxnId, &V)> {
        self.0.iter()
    }

    fn shrink(&mut self) {
        if self.0.capacity() > SHRINK_ABOVE_CAPACITY.max(8 * self.0.len()) {
            self.0.shrink_to(2 * self.0.len());
        }
    }
}

/// A sorted map for keys that are inserted almost in order and removed from the front, like one
/// Coordinator's sequence numbers. Other changes take time proportional to their distance from the
/// nearer end.
#[derive(Debug)]
pub struct SortedQueue<K, V>(VecDeque<(K, V)>);

impl<K, V> Default for SortedQueue<K, V> {
    fn default() -> SortedQueue<K, V> {
        SortedQueue(VecDeque::new())
    }
}

impl<K: Ord + Copy, V: Copy> SortedQueue<K, V> {
    /// Returns the number of keys.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether the map is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns a key's value.
    pub fn get(&self, key: K) -> Option<V> {
        self.find(key).ok().map(|at| self.0[at].1)
    }

    /// Sets a key's value.
    pub fn insert(&mut self, key: K, value: V) {
        match self.find(key) {
            Ok(at) => self.0[at].1 = value,
            Err(at) => self.0.insert(at, (key, value)),
        }
    }

    /// Removes a key.
    pub fn remove(&mut self, key: K) {
        if let Ok(at) = self.find(key) {
            self.0.remove(at);
        }
    }

    /// Removes all keys less than `floor`.
    pub fn remove_below(&mut self, floor: K) {
        while self.0.pop_front_if(|(key, _)| *key < floor).is_some() {}
        if self.0.capacity() > SHRINK_ABOVE_CAPACITY.max(8 * self.0.len()) {
            self.0.shrink_to(2 * self.0.len());
        }
    }

    /// Returns all entries in key order.
    pub fn iter(&self) -> impl Iterator<Item = (K, V)> {
        self.0.iter().copied()
    }

    fn find(&self, key: K) -> Result<usize, usize> {
        match self.0.back() {
            Some((last, _)) if key <= *last => self.0.binary_search_by_key(&key, |(key, _)| *key),
            _ => Err(self.0.len()),
        }
    }
}

impl<K: Serialize, V: Serialize> Serialize for SortedQueue<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(key, value)| (key, value)))
    }
}

impl<'de, K: Ord + Deserialize<'de>, V: Deserialize<'de>> Deserialize<'de> for SortedQueue<K, V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(SortedQueue(BTreeMap::deserialize(deserializer)?.into_iter().collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn sorted_queue_matches_btree_map(
            steps in prop::collection::vec((0..8_u8, 0..40_u8), 0..200)
        ) {
            let (mut queue, mut tree) = (SortedQueue::default(), BTreeMap::new());
            for (step, key) in steps {
                prop_assert_eq!(queue.get(key), tree.get(&key).copied());
                match step {
                    0 => {
                        queue.remove_below(key);
                        tree = tree.split_off(&key);
                    }
                    1 => {
                        queue.remove(key);
                        tree.remove(&key);
                    }
                    value => {
                        queue.insert(key, value);
                        tree.insert(key, value);
                    }
                }
            }
            prop_assert_eq!(rmp_serde::to_vec(&queue).unwrap(), rmp_serde::to_vec(&tree).unwrap());
        }
    }
}
