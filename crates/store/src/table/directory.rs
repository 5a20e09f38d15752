//! The directory of an extendible hash table.

/// An array that the leading bits of a number index. A segment that is shallower than the directory
/// has several consecutive entries. For example, `[0, 0, 1, 2]` sends the prefix 0 to segment 0,
/// and the prefixes 10 and 11 to segments 1 and 2.
pub(super) struct Directory {
    pub(super) entries: Vec<u32>,
    /// The number of bits of an index.
    pub(super) depth: u32,
}

impl Directory {
    /// Creates a directory with one entry.
    pub(super) fn new(entry: u32) -> Directory {
        Directory { entries: vec![entry], depth: 0 }
    }

    #[inline]
    fn index(&self, bits: u32) -> usize {
        (u64::from(bits) << self.depth >> u32::BITS) as usize
    }

    /// Returns the entry for the leading bits of `bits`.
    #[inline]
    pub(super) fn get(&self, bits: u32) -> u32 {
        self.entries[self.index(bits)]
    }

    /// Sets the entries of all numbers that share their first `depth` bits with `bits`.
    pub(super) fn set(&mut self, bits: u32, depth: u32, entry: u32) {
        while self.depth < depth {
            self.entries = self.entries.iter().flat_map(|&entry| [entry; 2]).collect();
            self.depth += 1;
        }
        let count = 1 << (self.depth - depth);
        let first = self.index(bits) & !(count - 1);
        self.entries[first..first + count].fill(entry);
    }
}
