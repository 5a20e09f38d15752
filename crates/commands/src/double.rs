//! Parsing and formatting of `f64` values, such as sorted set scores, compatible with Redis.
//! Parsing follows C's `strtod`.

use super::float::Float;
pub(crate) use quorate_lua::format_double as format;

/// Parses all of `text` as a number. Returns `None` for invalid text, NaN, overflow, and underflow
/// to zero.
pub(crate) fn parse(text: &[u8]) -> Option<f64> {
    let number = read(text)?;
    let in_range = match number {
        0.0 => !has_nonzero_digit(text),
        _ if number.is_infinite() => !text.iter().any(u8::is_ascii_digit),
        _ => true,
    };
    in_range.then_some(number)
}

/// Parses a bound of a score range. Redis is more lenient here: leading whitespace is skipped, a
/// NUL byte ends the number, empty text is zero, and overflow yields infinity.
pub(crate) fn parse_bound(text: &[u8]) -> Option<f64> {
    let text = text.split(|&byte| byte == 0).next().unwrap_or_default();
    if text.is_empty() {
        return Some(0.0);
    }
    let is_blank = |byte: &u8| byte.is_ascii_whitespace() || *byte == 0x0b;
    let blanks = text.iter().take_while(|byte| is_blank(byte)).count();
    read(&text[blanks..])
}

fn read(text: &[u8]) -> Option<f64> {
    let unsigned = text.strip_prefix(b"-").or(text.strip_prefix(b"+")).unwrap_or(text);
    let number = match unsigned {
        [b'0', b'x' | b'X', ..] => Float::parse(text)?.to_f64(),
        _ => str::from_utf8(text).ok()?.parse().ok()?,
    };
    (!f64::is_nan(number)).then_some(number)
}

/// Returns whether the significand has a non-zero digit, which distinguishes underflow from a true
/// zero.
fn has_nonzero_digit(text: &[u8]) -> bool {
    let before_power = text.iter().take_while(|byte| !matches!(byte, b'e' | b'E' | b'p' | b'P'));
    before_power.into_iter().any(|byte| (b'1'..=b'9').contains(byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_written_as_redis_writes_them() {
        let cases = [
            (0.1, "0.1"),
            (-2.5, "-2.5"),
            (3.0, "3"),
            (-0.0, "-0"),
            (0.000001, "0.000001"),
            (1e-7, "1e-7"),
            (0.00123456789, "0.00123456789"),
            (0.000123456789, "1.23456789e-4"),
            (12345.1234567, "1.23451234567e+4"),
            (4611686018427387904.0, "4611686018427387904"),
            (2f64.powi(63), "9223372036854776000"),
            (1e19, "1e+19"),
            (123456.789, "123456.789"),
            (-1.5e300, "-1.5e+300"),
            (f64::MIN_POSITIVE, "2.2250738585072014e-308"),
            (f64::NEG_INFINITY, "-inf"),
        ];
        for (number, text) in cases {
            assert_eq!(String::from_utf8_lossy(&format(number)), text);
        }
    }

    #[test]
    fn numbers_are_read_as_c_reads_them() {
        for (text, number) in [
            ("1.", 1.0),
            (".5", 0.5),
            ("+1e2", 100.0),
            ("-inf", f64::NEG_INFINITY),
            ("Infinity", f64::INFINITY),
            ("0x10", 16.0),
            ("-0x1.8p1", -3.0),
            ("5e-324", 5e-324),
            ("0e99999", 0.0),
        ] {
            assert_eq!(parse(text.as_bytes()), Some(number), "{text}");
        }
        for text in
            ["", ".", "e5", "1e", " 1", "1 ", "nan", "1e999", "-1e999", "1e-999", "0x", "1_0"]
        {
            assert_eq!(parse(text.as_bytes()), None, "{text}");
        }
        for (text, number) in [("", 0.0), (" 1", 1.0), ("1e999", f64::INFINITY), ("2\0x", 2.0)] {
            assert_eq!(parse_bound(text.as_bytes()), Some(number), "{text}");
        }
        for text in [" ", "1 ", "nan", "a"] {
            assert_eq!(parse_bound(text.as_bytes()), None, "{text}");
        }
    }
}
