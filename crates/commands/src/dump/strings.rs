//! Many strings in one allocation.

use super::RESTORED_BYTES_MAX;

/// Strings, one after another. They never take more than [`RESTORED_BYTES_MAX`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Strings {
    bytes: Vec<u8>,
    ends: Vec<u32>,
}

impl Strings {
    /// How many there are.
    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    /// Whether there are none.
    pub(crate) fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// The string at `index`.
    pub(crate) fn get(&self, index: usize) -> Option<&[u8]> {
        let end = *self.ends.get(index)? as usize;
        let start = index.checked_sub(1).map_or(0, |before| self.ends[before] as usize);
        self.bytes.get(start..end)
    }

    /// All of them, in order.
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &[u8]> + Clone {
        (0..self.ends.len()).map(|index| self.get(index).unwrap_or_default())
    }

    /// All of them, two at a time.
    pub(crate) fn pairs(&self) -> impl ExactSizeIterator<Item = (&[u8], &[u8])> + Clone {
        let at = |index| self.get(index).unwrap_or_default();
        (0..self.ends.len() / 2).map(move |pair| (at(2 * pair), at(2 * pair + 1)))
    }

    /// Adds a string; nothing if there is no room for it.
    pub(super) fn push(&mut self, string: &[u8]) -> Option<()> {
        self.append(|bytes| {
            bytes.extend_from_slice(string);
            Some(())
        })
    }

    pub(super) fn push_integer(&mut self, integer: i64) -> Option<()> {
        self.push(itoa::Buffer::new().format(integer).as_bytes())
    }

    /// Adds what is appended to the bytes that are there.
    pub(super) fn append(&mut self, write: impl FnOnce(&mut Vec<u8>) -> Option<()>) -> Option<()> {
        write(&mut self.bytes)?;
        let taken = self.bytes.len() + size_of::<u32>() * (self.ends.len() + 1);
        if taken > RESTORED_BYTES_MAX {
            return None;
        }
        self.ends.push(self.bytes.len() as u32);
        Some(())
    }
}
