//! The payload checksum: CRC-64 with the Jones polynomial, least significant bit first.

/// Lookup tables for slicing-by-8. Table `n` holds the remainder of each byte followed by `n` zero
/// bytes.
static CRC64: [[u64; 256]; 8] = {
    let mut tables = [[0; 256]; 8];
    let mut byte = 0;
    while byte < 256 {
        let mut rest = byte as u64;
        let mut bit = 0;
        while bit < 8 {
            rest = if rest & 1 == 1 { rest >> 1 ^ 0x95ac_9329_ac4b_c9b5 } else { rest >> 1 };
            bit += 1;
        }
        tables[0][byte] = rest;
        byte += 1;
    }
    let mut behind = 1;
    while behind < 8 {
        let mut byte = 0;
        while byte < 256 {
            let rest = tables[behind - 1][byte];
            tables[behind][byte] = rest >> 8 ^ tables[0][(rest & 0xff) as usize];
            byte += 1;
        }
        behind += 1;
    }
    tables
};

/// Returns the checksum of `bytes`.
pub(super) fn crc64(bytes: &[u8]) -> u64 {
    extend(0, bytes)
}

/// Continues a checksum eight bytes at a time, like the CRC16 of slots (`cluster/slots.rs`).
pub(super) fn extend(crc: u64, bytes: &[u8]) -> u64 {
    let (chunks, rest) = bytes.as_chunks::<8>();
    let crc = chunks.iter().fold(crc, |crc: u64, chunk| {
        let mixed = (crc ^ u64::from_le_bytes(*chunk)).to_le_bytes();
        let behind = CRC64.iter().rev().zip(mixed);
        behind.fold(0, |crc, (table, byte)| crc ^ table[usize::from(byte)])
    });
    rest.iter().fold(crc, |crc, byte| CRC64[0][usize::from(crc as u8 ^ byte)] ^ crc >> 8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_is_the_one_redis_uses() {
        assert_eq!(crc64(b"123456789"), 0xe9c6_d914_c4b8_d9ca);
        let by_byte = |bytes: &[u8]| {
            let step = |crc, byte: &u8| CRC64[0][usize::from(crc as u8 ^ byte)] ^ crc >> 8;
            bytes.iter().fold(0u64, step)
        };
        let bytes: Vec<u8> = (0..100u8).map(|n| n.wrapping_mul(151)).collect();
        (0..100).for_each(|end| assert_eq!(crc64(&bytes[..end]), by_byte(&bytes[..end])));
    }
}
