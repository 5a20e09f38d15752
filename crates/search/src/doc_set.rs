//! A set of the documents of one segment.

/// The position of a document in its segment.
pub(crate) type DocId = u16;

/// A bit set. It has at most 2 KiB, because segments are small.
#[derive(Clone, Debug, Default)]
pub(crate) struct DocSet(Vec<u64>);

impl DocSet {
    /// Returns an empty set with room for the documents of this one.
    pub(crate) fn cleared(&self) -> DocSet {
        DocSet(vec![0; self.0.len()])
    }

    /// Returns the steps of an operation on the whole set.
    pub(crate) fn steps(&self) -> usize {
        4 + self.0.len() / 16
    }

    #[inline]
    pub(crate) fn contains(&self, doc: DocId) -> bool {
        self.0.get(usize::from(doc / 64)).is_some_and(|word| word >> (doc % 64) & 1 == 1)
    }

    #[inline]
    pub(crate) fn insert(&mut self, doc: DocId) {
        let at = usize::from(doc / 64);
        if at >= self.0.len() {
            self.0.resize(at + 1, 0);
        }
        self.0[at] |= 1 << (doc % 64);
    }

    #[inline]
    pub(crate) fn remove(&mut self, doc: DocId) {
        if let Some(word) = self.0.get_mut(usize::from(doc / 64)) {
            *word &= !(1 << (doc % 64));
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }

    /// Returns the number of documents that are in both sets.
    pub(crate) fn count_shared(&self, other: &DocSet) -> usize {
        self.0.iter().zip(&other.0).map(|(own, other)| (own & other).count_ones() as usize).sum()
    }

    /// Removes the documents of another set.
    pub(crate) fn subtract(&mut self, other: &DocSet) {
        self.0.iter_mut().zip(&other.0).for_each(|(own, other)| *own &= !other);
    }

    /// Returns the documents in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = DocId> {
        self.0.iter().enumerate().flat_map(|(at, word)| {
            let rests =
                std::iter::successors(Some(*word), |rest| Some(rest & rest.wrapping_sub(1)));
            rests
                .take_while(|rest| *rest != 0)
                .map(move |rest| (at * 64) as DocId + rest.trailing_zeros() as DocId)
        })
    }

    /// Returns the intersection of this set and `docs`.
    #[inline]
    pub(crate) fn select(&self, docs: impl IntoIterator<Item = DocId>) -> DocSet {
        let mut selected = self.cleared();
        docs.into_iter().filter(|doc| self.contains(*doc)).for_each(|doc| selected.insert(doc));
        selected
    }
}
