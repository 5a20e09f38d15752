//! The SHA-1 digest that identifies a script or library.

/// The SHA-1 digest of a script's or library's source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Sha(pub [u8; 20]);

const DIGITS: &[u8; 16] = b"0123456789abcdef";

/// The value of each byte as a hexadecimal digit, or 255 if the byte is not a digit.
const VALUES: [u8; 256] = {
    let mut values = [u8::MAX; 256];
    let mut value = 0;
    while value < DIGITS.len() {
        values[DIGITS[value] as usize] = value as u8;
        values[DIGITS[value].to_ascii_uppercase() as usize] = value as u8;
        value += 1;
    }
    values
};

impl Sha {
    /// Computes the digest of `source`.
    pub fn of(source: &[u8]) -> Sha {
        Sha(sha1_smol::Sha1::from(source).digest().bytes())
    }

    /// Parses 40 hexadecimal digits, ignoring case.
    pub fn parse(hex: &[u8]) -> Option<Sha> {
        let hex: &[u8; 40] = hex.try_into().ok()?;
        let mut seen = 0;
        let bytes = std::array::from_fn(|at| {
            let high = VALUES[usize::from(hex[2 * at])];
            let low = VALUES[usize::from(hex[2 * at + 1])];
            seen |= high | low;
            high << 4 | low
        });
        (seen < 16).then_some(Sha(bytes))
    }

    /// Returns the digest as 40 lower-case hexadecimal digits.
    pub fn hex(&self) -> [u8; 40] {
        std::array::from_fn(|at| {
            let byte = self.0[at / 2];
            DIGITS[usize::from(if at % 2 == 0 { byte >> 4 } else { byte & 15 })]
        })
    }
}
