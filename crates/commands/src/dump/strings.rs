//! A list of byte strings that share one buffer.

use super::RESTORED_BYTES_MAX;

/// A list of byte strings stored contiguously. The total size, including 4 bytes of overhead per
/// string, is limited to [`RESTORED_BYTES_MAX`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Strings {
    bytes: Vec<u8>,
    ends: Vec<u32>,
}

impl Strings {
    /// Returns the number of strings.
    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns whether the list is empty.
    pub(crate) fn is_empty(&self) -> bool {
        self.ends.is_empty()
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

    /// Copies the raw bytes of `string`, without any encoding, into a new last element of the list.
    /// Returns `None` if the list then exceeds [`RESTORED_BYTES_MAX`].
    pub(super) fn push(&mut self, string: &[u8]) -> Option<()> {
        self.append(|bytes| {
            bytes.extend_from_slice(string);
            Some(())
        })
    }

    pub(super) fn push_integer(&mut self, integer: i64) -> Option<()> {
        self.push(itoa::Buffer::new().format(integer).as_bytes())
    }

    /// Appends a string that `write` adds directly to the buffer. Returns `None` if `write` fails
    /// or the size limit is exceeded.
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
