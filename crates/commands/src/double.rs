//! Parsing and formatting of `f64` values, such as sorted set scores, compatible with Redis 7.0.
//! Parsing follows C's `strtod`, and formatting follows `printf` with `%.17g`.

use super::float::Float;

/// The number of significant digits that identifies any `f64` uniquely.
const DIGITS: i32 = 17;
/// Integers of smaller magnitude are formatted without an exponent.
const WHOLE_MAX: f64 = 1e17;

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

/// Formats a number as `%.17g` does.
pub(crate) fn format(number: f64) -> String {
    if number.is_nan() {
        return "nan".into();
    }
    if number.is_infinite() {
        return if number > 0.0 { "inf" } else { "-inf" }.into();
    }
    if number == 0.0 {
        return if number.is_sign_negative() { "-0" } else { "0" }.into();
    }
    if number.abs() < WHOLE_MAX && number.fract() == 0.0 {
        return itoa::Buffer::new().format(number as i64).into();
    }
    // Scientific notation with one digit before the point and sixteen after it.
    let scientific = format!("{number:.*e}", DIGITS as usize - 1);
    let (digits, power) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let (sign, digits) = digits.strip_prefix('-').map_or(("", digits), |digits| ("-", digits));
    let power: i32 = power.parse().unwrap_or(0);
    let digits = digits.replace('.', "");
    let digits = digits.trim_end_matches('0');
    let pointed = |whole: &str, fraction: &str| match fraction {
        "" => whole.to_owned(),
        _ => format!("{whole}.{fraction}"),
    };
    match power {
        -4..0 => format!("{sign}0.{}{digits}", "0".repeat((-power - 1) as usize)),
        0..DIGITS => {
            let whole = power as usize + 1;
            let digits = format!("{digits:0<whole$}");
            format!("{sign}{}", pointed(&digits[..whole], &digits[whole..]))
        }
        _ => {
            let mantissa = pointed(&digits[..1], &digits[1..]);
            let minus = if power < 0 { '-' } else { '+' };
            format!("{sign}{mantissa}e{minus}{:02}", power.abs())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected strings are the output of `printf "%.17g"`.
    #[test]
    fn numbers_are_written_as_c_writes_them() {
        let cases = [
            (0.1, "0.10000000000000001"),
            (-2.5, "-2.5"),
            (3.0, "3"),
            (-0.0, "-0"),
            (0.0001, "0.0001"),
            (0.00001, "1.0000000000000001e-05"),
            (1e16, "10000000000000000"),
            (1e17, "1e+17"),
            (4611686018427387904.0, "4.6116860184273879e+18"),
            (123456.789, "123456.789"),
            (1e-7, "9.9999999999999995e-08"),
            (1.5e300, "1.5000000000000001e+300"),
            (2f64.powi(-25), "2.9802322387695312e-08"),
            (f64::MIN_POSITIVE, "2.2250738585072014e-308"),
            (f64::NEG_INFINITY, "-inf"),
        ];
        for (number, text) in cases {
            assert_eq!(format(number), text);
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
