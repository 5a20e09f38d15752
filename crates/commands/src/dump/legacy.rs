//! Readers for ziplists and zipmaps, the formats of small collections before Redis 7. Quorate never
//! writes them. Sizes are in bytes.
//!
//! ```text
//! ziplist   | total bytes (4) | offset of last entry (4) | entry count (2) | entry | .. | ff |
//! entry     | length of previous entry (1, or fe and 4) | header | content |
//! zipmap    | pairs (1) | length (1, or fe and 4) | key | length | unused (1) | value | unused bytes | .. | ff |
//! ```

use super::listpack::{EntryVisitor, PackedEntry, little_endian};

const END: u8 = 0xff;
/// The marker that precedes a four-byte length.
const LONG: u8 = 0xfe;

const ZIPLIST_HEADER_BYTES: usize = 10;
/// The entry count that a ziplist stores if it has 65,535 entries or more.
const UNCOUNTED: usize = u16::MAX as usize;
/// The pair count that a zipmap stores if it has 254 pairs or more.
const UNCOUNTED_PAIRS: u8 = 0xfe;

/// Passes each entry of a ziplist to `visit`. Returns `None` if the ziplist is malformed.
pub(super) fn read_ziplist(ziplist: &[u8], visit: EntryVisitor<'_>) -> Option<()> {
    let (length, rest) = ziplist.split_first_chunk()?;
    let (last, rest) = rest.split_first_chunk()?;
    let (counted, rest) = rest.split_first_chunk()?;
    let (end, mut rest) = rest.split_last()?;
    if u32::from_le_bytes(*length) as usize != ziplist.len() || *end != END {
        return None;
    }
    let (mut entries, mut before, mut start) = (0, 0, ZIPLIST_HEADER_BYTES);
    while !rest.is_empty() {
        let (previous_len, behind) = read_length(rest)?;
        let (entry, behind) = read_entry(behind)?;
        if previous_len != before {
            return None;
        }
        visit(entry)?;
        before = rest.len() - behind.len();
        start = ziplist.len() - 1 - rest.len();
        rest = behind;
        entries += 1;
    }
    let counted = usize::from(u16::from_le_bytes(*counted));
    let is_valid =
        u32::from_le_bytes(*last) as usize == start && (counted == entries || counted == UNCOUNTED);
    is_valid.then_some(())
}

/// Reads a length, which is either one byte, or the `LONG` marker and four bytes.
fn read_length(bytes: &[u8]) -> Option<(usize, &[u8])> {
    match bytes.split_first()? {
        (&END, _) => None,
        (&LONG, rest) => {
            let (length, rest) = rest.split_first_chunk()?;
            Some((u32::from_le_bytes(*length) as usize, rest))
        }
        (&length, rest) => Some((length.into(), rest)),
    }
}

/// Reads a ziplist entry. `bytes` starts after the length of the previous entry.
fn read_entry(bytes: &[u8]) -> Option<(PackedEntry<'_>, &[u8])> {
    let (&head, rest) = bytes.split_first()?;
    let width = match head {
        0..0xc0 => {
            let (length, rest) = match head >> 6 {
                0 => (usize::from(head), rest),
                1 => {
                    let (low, rest) = rest.split_first()?;
                    (usize::from(head & 0x3f) << 8 | usize::from(*low), rest)
                }
                _ => {
                    let (length, rest) = rest.split_first_chunk()?;
                    (u32::from_be_bytes(*length) as usize, rest)
                }
            };
            let (string, rest) = rest.split_at_checked(length)?;
            return Some((PackedEntry::Bytes(string), rest));
        }
        0xf1..=0xfd => return Some((PackedEntry::Integer(i64::from(head & 0xf) - 1), rest)),
        0xfe => 1,
        0xc0 => 2,
        0xf0 => 3,
        0xd0 => 4,
        0xe0 => 8,
        _ => return None,
    };
    let (integer, rest) = rest.split_at_checked(width)?;
    Some((PackedEntry::Integer(little_endian(integer)), rest))
}

/// Passes each key and value of a zipmap to `visit`. Returns `None` if the zipmap is malformed.
pub(super) fn read_zipmap(zipmap: &[u8], visit: EntryVisitor<'_>) -> Option<()> {
    let (&counted, rest) = zipmap.split_first()?;
    let (&end, mut rest) = rest.split_last()?;
    let mut pairs = 0;
    while !rest.is_empty() {
        let (length, behind) = read_length(rest)?;
        let (key, behind) = behind.split_at_checked(length)?;
        let (length, behind) = read_length(behind)?;
        let (&unused, behind) = behind.split_first()?;
        let (value, behind) = behind.split_at_checked(length)?;
        visit(PackedEntry::Bytes(key))?;
        visit(PackedEntry::Bytes(value))?;
        rest = behind.get(usize::from(unused)..)?;
        pairs += 1;
    }
    let is_valid = end == END && (counted >= UNCOUNTED_PAIRS || usize::from(counted) == pairs);
    is_valid.then_some(())
}
