//! Number formatting and truncation that match C and Redis.

use smallvec::SmallVec;

/// A formatted number.
pub type Numeral = SmallVec<u8, 24>;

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
        text.extend(itoa::Buffer::new().format(whole).as_bytes());
    } else if size.is_finite() {
        text.extend(rounded(size, precision).as_bytes());
    } else {
        text.extend(if size.is_nan() { b"nan" } else { b"inf" });
    }
    text
}

/// Formats a number as Redis does in replies: with the fewest digits that identify it, and with an
/// exponent only if it is very large or very small.
pub fn format_double(number: f64) -> Numeral {
    let whole = number as i64;
    if whole as f64 == number && whole != 0 && whole.unsigned_abs() <= 1 << 62 {
        return Numeral::from(itoa::Buffer::new().format(whole).as_bytes());
    }
    if number == 0.0 || !number.is_finite() {
        return print(if number.is_nan() { f64::NAN } else { number }, 1);
    }
    let scientific = format!("{number:e}");
    let (significand, exponent) = scientific.split_once('e').unwrap_or_default();
    let exponent: i32 = exponent.parse().unwrap_or_default();
    // The power of ten of the last digit.
    let last = exponent + 1 - significand.bytes().filter(u8::is_ascii_digit).count() as i32;
    let is_plain = (-6..8).contains(&last) || last < 0 && exponent.abs() < 4;
    let text = if is_plain { number.to_string() } else { format!("{significand}e{exponent:+}") };
    Numeral::from(text.as_bytes())
}

/// Formats a number that a script passes to a command. Unlike a reply, it has no negative zero.
#[inline]
pub(super) fn argument(number: f64) -> Numeral {
    if number.is_nan() { print(number, 1) } else { format_double(number + 0.0) }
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
