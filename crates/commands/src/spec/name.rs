//! Case-insensitive matching of command names, a machine word at a time.

use super::{NAME_SLOTS, Spec};

/// A name's length and its first and last eight bytes, with the ASCII lower-case bit set in each
/// byte.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct FoldedName {
    head: u64,
    tail: u64,
    len: usize,
}

impl FoldedName {
    #[inline(always)]
    pub(super) const fn of(name: &[u8]) -> FoldedName {
        const LOWER_CASE: u64 = 0x2020_2020_2020_2020;
        let (head, tail) = match *name {
            [a, b, c, d, e, f, g, h, ..] => {
                let head = u64::from_le_bytes([a, b, c, d, e, f, g, h]);
                let [.., a, b, c, d, e, f, g, h] = *name else { unreachable!() };
                (head, u64::from_le_bytes([a, b, c, d, e, f, g, h]))
            }
            [a, b, c, d, ..] => {
                let head = u32::from_le_bytes([a, b, c, d]) as u64;
                let [.., a, b, c, d] = *name else { unreachable!() };
                (head, u32::from_le_bytes([a, b, c, d]) as u64)
            }
            [a, b, c] => (u32::from_le_bytes([a, b, c, 0]) as u64, 0),
            [a, b] => (u32::from_le_bytes([a, b, 0, 0]) as u64, 0),
            [a] => (a as u64, 0),
            [] => (0, 0),
        };
        FoldedName { head: head | LOWER_CASE, tail: tail | LOWER_CASE, len: name.len() }
    }

    /// Returns the first slot to probe in the name index.
    #[inline(always)]
    pub(super) const fn slot(self) -> usize {
        let mixed = self.head ^ self.tail.rotate_left(29) ^ ((self.len as u64) << 58);
        // Fibonacci hashing (Knuth, volume 3, section 6.4): the upper bits of the product are the
        // best mixed.
        (mixed.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (64 - NAME_SLOTS.trailing_zeros())) as usize
    }
}

/// A command and its folded name.
#[derive(Clone, Copy)]
pub(super) struct NameRow {
    pub spec: &'static Spec,
    pub folded: FoldedName,
    /// Whether only the spellings of this name fold to `folded`. That holds for up to 16 letters.
    /// Other bytes are ambiguous: 0x0e folds to a full stop.
    pub is_exact: bool,
}

impl NameRow {
    pub(super) const fn of(spec: &'static Spec) -> NameRow {
        let name = spec.name.as_bytes();
        let mut letters = 0;
        while letters < name.len() && name[letters].is_ascii_lowercase() {
            letters += 1;
        }
        NameRow {
            spec,
            folded: FoldedName::of(name),
            is_exact: letters == name.len() && letters <= 16,
        }
    }

    /// Compares the whole name, ignoring case.
    #[inline(never)]
    pub(super) fn matches(&self, name: &[u8]) -> bool {
        self.spec.name.as_bytes().eq_ignore_ascii_case(name)
    }
}
