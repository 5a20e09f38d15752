//! Hashing of passwords and tokens. Only digests are stored, and they are compared in constant
//! time.

use aws_lc_rs::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use std::fmt;
use subtle::ConstantTimeEq;

/// The SHA-256 digest of a password, as used in the rule `#<hash>`.
#[derive(Clone, Copy, Eq)]
pub struct PasswordHash([u8; SHA256_OUTPUT_LEN]);

impl PasswordHash {
    /// Hashes a password.
    pub fn of(password: &[u8]) -> PasswordHash {
        let mut hash = [0; SHA256_OUTPUT_LEN];
        hash.copy_from_slice(digest(&SHA256, password).as_ref());
        PasswordHash(hash)
    }

    /// Parses 64 lower-case hexadecimal digits.
    pub fn parse(hex: &[u8]) -> Option<PasswordHash> {
        let digit = |digit: u8| match digit {
            b'0'..=b'9' => Some(digit - b'0'),
            b'a'..=b'f' => Some(digit - b'a' + 10),
            _ => None,
        };
        let (pairs, []) = hex.as_chunks::<2>() else { return None };
        let bytes = pairs.iter().map(|&[high, low]| Some(digit(high)? << 4 | digit(low)?));
        bytes.collect::<Option<Vec<u8>>>()?.try_into().ok().map(PasswordHash)
    }

    /// Returns the digest as 64 lower-case hexadecimal digits.
    pub fn hex(&self) -> String {
        super::hex(&self.0)
    }
}

impl PartialEq for PasswordHash {
    fn eq(&self, other: &PasswordHash) -> bool {
        self.0.ct_eq(&other.0).into()
    }
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(redacted)")
    }
}

/// Returns a 64-bit fingerprint of `text`: the first eight bytes of its SHA-256 digest.
pub(super) fn fingerprint(text: &[u8]) -> u64 {
    PasswordHash::of(text).0.first_chunk().copied().map_or(0, u64::from_be_bytes)
}
