//! Variable-length integers (LEB128): seven bits per byte, least significant bits first.

/// The maximum encoded size of a `u64`, in bytes.
const BYTES_MAX: usize = 10;

/// Returns the encoded size of `number` in bytes.
#[inline]
pub(crate) fn varint_len(number: u64) -> usize {
    (u64::BITS - (number | 1).leading_zeros()).div_ceil(7) as usize
}

/// Appends `number` as a varint.
#[inline]
pub fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Consumes a varint from the front of `bytes`. Returns `None` if it is truncated, overlong or too
/// large for a `u64`.
#[inline]
pub fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let (&first, rest) = bytes.split_first()?;
    if first < 0x80 {
        *bytes = rest;
        return Some(u64::from(first));
    }
    take_long(bytes)
}

fn take_long(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for (at, &byte) in bytes.iter().enumerate().take(BYTES_MAX) {
        let bits = u64::from(byte & 0x7f);
        if at == BYTES_MAX - 1 && bits > 1 {
            return None;
        }
        number |= bits << (7 * at);
        if byte < 0x80 {
            *bytes = &bytes[at + 1..];
            return (byte != 0).then_some(number);
        }
    }
    None
}

/// Appends `bytes`, prefixed with their length.
pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Consumes a length-prefixed byte string from the front of `bytes`.
#[inline]
pub fn take_bytes<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(take_varint(bytes)?).ok()?;
    let (taken, rest) = bytes.split_at_checked(len)?;
    *bytes = rest;
    Some(taken)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_varints_decode() {
        for number in [0, 1, 127, 128, 16_383, 16_384, u64::from(u32::MAX), u64::MAX - 1, u64::MAX]
        {
            let mut bytes = Vec::new();
            put_varint(&mut bytes, number);
            assert_eq!(bytes.len(), varint_len(number));
            assert_eq!(take_varint(&mut &bytes[..]), Some(number));
            assert_eq!(take_varint(&mut &bytes[..bytes.len() - 1]), None, "truncated");
        }
        assert_eq!(take_varint(&mut &[0x80, 0x00][..]), None, "longer than needed");
        let mut large = [0xff; 10];
        large[9] = 0x02;
        assert_eq!(take_varint(&mut &large[..]), None, "too large");
        assert_eq!(take_varint(&mut &[0xff; 11][..]), None, "endless");
    }

    #[test]
    fn length_prefixed_bytes_round_trip() {
        let mut out = Vec::new();
        put_bytes(&mut out, b"abc");
        assert_eq!(take_bytes(&mut &out[..]), Some(&b"abc"[..]));
        assert_eq!(take_bytes(&mut &out[..3]), None);
    }
}
