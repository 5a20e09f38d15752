//! The encoding of entries in the serialised pieces of a sorted set.

use super::leaf::ScoredMember;
use crate::memory::VALUE_BYTES_MAX;

/// The number of payload bits in each byte of a varint length.
const BITS: u32 = 7;
/// The varint continuation bit.
const MORE: u8 = 1 << BITS;

/// The maximum encoded size in bytes of an entry, excluding its member.
pub(super) const HEAD_MAX: usize =
    size_of::<f64>() + VALUE_BYTES_MAX.ilog2().div_ceil(BITS) as usize;

/// Appends an entry.
pub(super) fn put(entry: ScoredMember<'_>, out: &mut Vec<u8>) {
    out.extend_from_slice(&entry.score.to_le_bytes());
    let mut len = entry.member.len();
    while len >= MORE.into() {
        out.push(len as u8 | MORE);
        len >>= BITS;
    }
    out.push(len as u8);
    out.extend_from_slice(entry.member);
}

/// Decodes and consumes the first entry. Returns `None` if [`put`] could not have written the
/// bytes.
pub(super) fn get<'a>(piece: &mut &'a [u8]) -> Option<ScoredMember<'a>> {
    let (score, mut rest) = piece.split_first_chunk()?;
    let score = f64::from_le_bytes(*score);
    let (mut len, mut shift) = (0, 0);
    loop {
        let (&byte, behind) = rest.split_first()?;
        rest = behind;
        len |= usize::from(byte & !MORE) << shift;
        if byte & MORE == 0 {
            // A trailing zero byte makes the varint non-canonical.
            if byte == 0 && shift > 0 {
                return None;
            }
            break;
        }
        shift += BITS;
        if shift >= u32::BITS {
            return None;
        }
    }
    if score.is_nan() || len > VALUE_BYTES_MAX {
        return None;
    }
    let (member, rest) = rest.split_at_checked(len)?;
    *piece = rest;
    Some(ScoredMember { member, score })
}
