//! Number formatting and truncation that match C.

use smallvec::SmallVec;

/// A formatted number.
pub(super) type Numeral = SmallVec<[u8; 24]>;

/// Truncates like a C cast on x86-64: an out-of-range number becomes `i64::MIN`.
pub(super) fn truncate(number: f64) -> i64 {
    if number < i64::MAX as f64 { number as i64 } else { i64::MIN }
}

/// Formats like C's `%.*g`, for a precision from 1 to 17.
pub(super) fn print(number: f64, precision: usize) -> Numeral {
    let mut text = Numeral::new();
    if number.is_sign_negative() {
        text.push(b'-');
    }
    let size = number.abs();
    let whole = size as u64;
    if whole as f64 == size && whole < 10_u64.pow(precision as u32) {
        text.extend_from_slice(itoa::Buffer::new().format(whole).as_bytes());
    } else if size.is_finite() {
        text.extend_from_slice(rounded(size, precision).as_bytes());
    } else {
        text.extend_from_slice(if size.is_nan() { b"nan" } else { b"inf" });
    }
    text
}

fn rounded(size: f64, precision: usize) -> String {
    let scientific = format!("{size:.*e}", precision - 1);
    let (digits, exponent) = scientific.split_once('e').unwrap_or_default();
    let exponent: i32 = exponent.parse().unwrap_or_default();
    if (-4..precision as i32).contains(&exponent) {
        trimmed(&format!("{size:.*}", (precision as i32 - 1 - exponent) as usize)).to_owned()
    } else {
        format!("{}e{exponent:+03}", trimmed(digits))
    }
}

fn trimmed(digits: &str) -> &str {
    if digits.contains('.') { digits.trim_end_matches('0').trim_end_matches('.') } else { digits }
}
