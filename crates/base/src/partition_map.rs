//! A map from partition ids to values, for the lookups that every command makes.

use crate::ids::PartitionId;

/// An array by [`PartitionId::index`]. Each element records its id, so a late request for a deleted
/// partition never finds the partition that has taken over the index.
#[derive(Clone, Debug)]
pub struct PartitionMap<T>(Vec<Option<(PartitionId, T)>>);

impl<T> Default for PartitionMap<T> {
    fn default() -> PartitionMap<T> {
        PartitionMap(Vec::new())
    }
}

impl<T> PartitionMap<T> {
    /// Returns a partition's value.
    #[inline]
    pub fn get(&self, id: PartitionId) -> Option<&T> {
        let (owner, value) = self.0.get(id.index())?.as_ref()?;
        (*owner == id).then_some(value)
    }

    /// Returns a partition's value mutably.
    #[inline]
    pub fn get_mut(&mut self, id: PartitionId) -> Option<&mut T> {
        let (owner, value) = self.0.get_mut(id.index())?.as_mut()?;
        (*owner == id).then_some(value)
    }

    /// Sets a partition's value, in place of any value with the same index.
    pub fn insert(&mut self, id: PartitionId, value: T) {
        self.0.resize_with(self.0.len().max(id.index() + 1), || None);
        self.0[id.index()] = Some((id, value));
    }

    /// Removes and returns a partition's value.
    pub fn remove(&mut self, id: PartitionId) -> Option<T> {
        Some(self.0.get_mut(id.index())?.take_if(|(owner, _)| *owner == id)?.1)
    }
}

impl<T> FromIterator<(PartitionId, T)> for PartitionMap<T> {
    fn from_iter<I: IntoIterator<Item = (PartitionId, T)>>(values: I) -> PartitionMap<T> {
        let mut map = PartitionMap::default();
        values.into_iter().for_each(|(id, value)| map.insert(id, value));
        map
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deleted_partition_does_not_find_the_next_owner_of_its_index() {
        let (old, new) = (PartitionId(3), PartitionId(3 + PartitionId::INDEXES as u32));
        let mut map = PartitionMap::from_iter([(old, "old"), (new, "new")]);
        assert_eq!(map.remove(old), None);
        assert_eq!((map.get(old), map.get(new)), (None, Some(&"new")));
    }
}
