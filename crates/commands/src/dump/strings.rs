//! A list of byte strings that share one buffer.

/// The number of bytes that each string adds to the size of a part, besides its content. It bounds
/// the number of elements that a node inserts in one step.
pub(super) const STRING_COST: usize = 16;

/// A list of byte strings stored contiguously, in at most 4 GiB.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Strings {
    bytes: Vec<u8>,
    ends: Vec<u32>,
}

impl Strings {
    /// Creates an empty list with room for a small collection.
    pub(super) fn preallocated() -> Strings {
        Strings { bytes: Vec::with_capacity(256), ends: Vec::with_capacity(16) }
    }

    /// Returns the number of strings.
    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns the memory that the list would use after a string of `length` bytes is added.
    pub(super) fn bytes_with(&self, length: usize) -> usize {
        (self.bytes.len() + size_of::<u32>() * (self.ends.len() + 1)).saturating_add(length)
    }

    /// Returns the number of bytes that the strings add to the size of a part.
    pub(super) fn cost(&self) -> usize {
        self.bytes.len() + STRING_COST * self.ends.len()
    }

    /// Returns the string at `index`.
    pub(crate) fn get(&self, index: usize) -> Option<&[u8]> {
        let end = *self.ends.get(index)? as usize;
        let start = index.checked_sub(1).map_or(0, |before| self.ends[before] as usize);
        self.bytes.get(start..end)
    }

    /// Iterates over the strings in order.
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &[u8]> + Clone {
        (0..self.ends.len()).map(|index| self.get(index).unwrap_or_default())
    }

    /// Iterates over consecutive pairs of strings.
    pub(crate) fn pairs(&self) -> impl ExactSizeIterator<Item = (&[u8], &[u8])> + Clone {
        let at = |index| self.get(index).unwrap_or_default();
        (0..self.ends.len() / 2).map(move |pair| (at(2 * pair), at(2 * pair + 1)))
    }

    /// Appends a copy of `string`. Returns `None` if the list is full.
    pub(super) fn push(&mut self, string: &[u8]) -> Option<()> {
        self.append(|bytes| {
            bytes.extend_from_slice(string);
            Some(())
        })
    }

    /// Appends a string that `write` adds directly to the buffer. Returns `None` if `write` fails
    /// or the list is full.
    pub(super) fn append(&mut self, write: impl FnOnce(&mut Vec<u8>) -> Option<()>) -> Option<()> {
        write(&mut self.bytes)?;
        self.ends.push(u32::try_from(self.bytes.len()).ok()?);
        Some(())
    }
}
