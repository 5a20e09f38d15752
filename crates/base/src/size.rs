//! The syntax of sizes, which combines the units of Redis and Kubernetes.
//!
//! | Text | Meaning |
//! | --- | --- |
//! | `65536`, `65536b` | Bytes |
//! | `100k`, `100m`, `2g`, `1t` | Powers of 1,000 |
//! | `100kb`, `100mb`, `2gb`, `1tb` | Powers of 1,024, as in `redis.conf` |
//! | `64Ki`, `512MiB`, `1.5Gi`, `1TiB` | Powers of 1,024 |
//! | `80%` | A share of a total, which depends on the setting |
//!
//! Units are case-insensitive.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A node's available memory as a multiple of the largest record of an eventual table. A merge
/// copies the record about 16 times, also while the tables are full.
pub const MEMORY_PER_RECORD: usize = 64;

/// The memory in bytes that an argument of a request needs in addition to its own length.
pub const ARGUMENT_BYTES: usize = 48;

/// A number of bytes, or a share of a total that is known only later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Size {
    /// A number of bytes.
    Bytes(u64),
    /// A percentage from 1 to 100.
    Percent(u8),
}

impl Size {
    /// Parses a size such as `100mb`, `2Gi` or `80%`. Returns `None` if the text is malformed or
    /// the size exceeds 63 bits.
    pub fn parse(text: &str) -> Option<Size> {
        let number = text.trim_end_matches(|c: char| !c.is_ascii_digit());
        let unit = text[number.len()..].trim_start().to_ascii_lowercase();
        if unit == "%" {
            return number.parse().ok().filter(|n| (1..=100).contains(n)).map(Size::Percent);
        }
        let factor: u128 = match unit.as_bytes() {
            b"" | b"b" => 1,
            [prefix, suffix @ ..] => {
                let power = b"kmgt".iter().position(|known| known == prefix)? as u32 + 1;
                match suffix {
                    b"" => 1000_u128.pow(power),
                    b"b" | b"i" | b"ib" => 1024_u128.pow(power),
                    _ => return None,
                }
            }
        };
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if factor == 1 && !fraction.is_empty() {
            return None;
        }
        let digits: u128 = [whole, fraction].concat().parse().ok()?;
        let bytes = digits.checked_mul(factor)? / 10_u128.checked_pow(fraction.len() as u32)?;
        i64::try_from(bytes).ok().map(|bytes| Size::Bytes(bytes.unsigned_abs()))
    }

    /// Returns the size in bytes. A percentage is relative to `total`.
    pub fn bytes(self, total: u64) -> u64 {
        match self {
            Size::Bytes(bytes) => bytes,
            Size::Percent(percent) => (u128::from(total) * u128::from(percent) / 100) as u64,
        }
    }
}

/// Formats the size so that [`Size::parse`] reads it back.
impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Size::Bytes(bytes) => write!(f, "{bytes}"),
            Size::Percent(percent) => write!(f, "{percent}%"),
        }
    }
}

/// Returns the size in bytes that allows for a request with one value of `value` bytes.
pub fn request_bytes_for(value: usize) -> usize {
    value.saturating_add(1 << 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_of_redis_and_kubernetes_are_accepted() {
        for (text, bytes) in [
            ("0", 0),
            ("12B", 12),
            ("100m", 100_000_000),
            ("100M", 100_000_000),
            ("100mb", 100 << 20),
            ("64 KiB", 64 << 10),
            ("2Gi", 2 << 30),
            ("1.5GB", 3 << 29),
            ("1TiB", 1 << 40),
            ("80%", 800),
            ("100%", 1000),
        ] {
            assert_eq!(Size::parse(text).map(|size| size.bytes(1000)), Some(bytes), "{text}");
        }
    }

    #[test]
    fn malformed_sizes_are_rejected() {
        for text in
            ["", "mb", "-1", "1.5", "1.2.3k", "1x", "1mbit", "1é", "0%", "101%", "99999999999Ti"]
        {
            assert_eq!(Size::parse(text), None, "{text}");
        }
    }
}
