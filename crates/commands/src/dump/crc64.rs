//! The payload checksum: CRC-64 with the Jones polynomial, least significant bit first.

use crc::{CRC_64_REDIS, Crc, Table};

static CRC64: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);

/// Returns the checksum of `bytes`.
pub(super) fn crc64(bytes: &[u8]) -> u64 {
    extend(0, bytes)
}

/// Continues a checksum.
pub(super) fn extend(crc: u64, bytes: &[u8]) -> u64 {
    // The crate expects an initial value with the most significant bit first.
    let mut digest = CRC64.digest_with_initial(crc.reverse_bits());
    digest.update(bytes);
    digest.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_is_the_one_redis_uses() {
        assert_eq!(crc64(b"123456789"), 0xe9c6_d914_c4b8_d9ca);
        assert_eq!(extend(crc64(b"1234"), b"56789"), crc64(b"123456789"));
    }
}
