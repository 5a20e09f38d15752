//! The values in the rows of a result.

use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::cmp::Ordering;

/// A loaded or computed value. Values of different kinds sort in the order of the variants.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub enum RowValue {
    /// A number.
    Number(f64),
    /// A string of bytes.
    Text(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Several values, as `TOLIST` produces.
    List(Vec<RowValue>),
    /// No value.
    #[default]
    Null,
}

/// The significant digits of a number that is not an integer, as in Redis.
const DIGITS: usize = 12;

impl RowValue {
    /// Returns the value as a reply shows it. A list and a missing value are empty.
    pub fn text(&self) -> Cow<'_, [u8]> {
        match self {
            RowValue::Number(number) => format_number(*number).into_bytes().into(),
            RowValue::Text(text) => text.into(),
            RowValue::List(_) | RowValue::Null => Cow::Borrowed(&[]),
        }
    }

    /// Returns whether there is no value.
    pub fn is_null(&self) -> bool {
        matches!(self, RowValue::Null)
    }

    /// Returns the number that the value is or spells.
    pub(crate) fn number(&self) -> Option<f64> {
        match self {
            RowValue::Number(number) => Some(*number),
            RowValue::Text(text) => parse_number(text),
            RowValue::List(_) | RowValue::Null => None,
        }
    }

    /// Returns whether the value passes a `FILTER`.
    pub(crate) fn is_true(&self) -> bool {
        match self {
            RowValue::Number(number) => *number != 0.0,
            RowValue::Text(text) => !text.is_empty(),
            RowValue::List(values) => !values.is_empty(),
            RowValue::Null => false,
        }
    }

    /// Returns the approximate memory usage in bytes.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<RowValue>()
            + match self {
                RowValue::Text(text) => text.len(),
                RowValue::List(values) => values.iter().map(RowValue::bytes).sum(),
                RowValue::Number(_) | RowValue::Null => 0,
            }
    }

    /// Compares two sort keys. A missing value comes last in both directions.
    pub(crate) fn compare(&self, other: &RowValue, is_descending: bool) -> Ordering {
        if is_descending && !self.is_null() && !other.is_null() {
            other.cmp(self)
        } else {
            self.cmp(other)
        }
    }

    fn rank(&self) -> u8 {
        match self {
            RowValue::Number(_) => 0,
            RowValue::Text(_) => 1,
            RowValue::List(_) => 2,
            RowValue::Null => 3,
        }
    }
}

impl Ord for RowValue {
    fn cmp(&self, other: &RowValue) -> Ordering {
        match (self, other) {
            // Adding 0 turns -0 into 0.
            (RowValue::Number(one), RowValue::Number(other)) => {
                (one + 0.0).total_cmp(&(other + 0.0))
            }
            (RowValue::Text(one), RowValue::Text(other)) => one.cmp(other),
            (RowValue::List(one), RowValue::List(other)) => one.cmp(other),
            _ => self.rank().cmp(&other.rank()),
        }
    }
}

impl PartialOrd for RowValue {
    fn partial_cmp(&self, other: &RowValue) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for RowValue {
    fn eq(&self, other: &RowValue) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for RowValue {}

impl From<bool> for RowValue {
    fn from(is_true: bool) -> RowValue {
        RowValue::Number(u8::from(is_true).into())
    }
}

impl From<&[u8]> for RowValue {
    fn from(text: &[u8]) -> RowValue {
        RowValue::Text(text.to_vec())
    }
}

/// Parses a decimal number or an infinity.
pub(crate) fn parse_number(text: &[u8]) -> Option<f64> {
    // No number that a client means is longer, and the parser's time grows with the length.
    let text = str::from_utf8(Some(text).filter(|text| text.len() <= 512)?).ok()?;
    text.trim_ascii().parse().ok().filter(|number: &f64| !number.is_nan())
}

/// Formats an integer in full, and any other number like `%.12g` in C.
fn format_number(number: f64) -> String {
    if number.fract() == 0.0 && number.abs() < i64::MAX as f64 {
        return (number as i64).to_string();
    }
    let scientific = format!("{number:.*e}", DIGITS - 1);
    let Some((digits, Ok(exponent))) =
        scientific.split_once('e').map(|(digits, exponent)| (digits, exponent.parse::<i32>()))
    else {
        return scientific.to_ascii_lowercase();
    };
    let trim = |digits: &str| match digits.contains('.') {
        true => digits.trim_end_matches('0').trim_end_matches('.').to_owned(),
        false => digits.to_owned(),
    };
    match (-4..DIGITS as i32).contains(&exponent) {
        true => trim(&format!("{number:.*}", (DIGITS as i32 - 1 - exponent) as usize)),
        false => format!("{}e{exponent:+03}", trim(digits)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_formatted_like_in_redis() {
        for (number, text) in [
            (21.0, "21"),
            (13.0_f64.sqrt(), "3.60555127546"),
            (f64::from(f32::EPSILON), "1.19209289551e-07"),
            (6_373_878_785_249_699_840.0, "6373878785249699840"),
            (100_000_000_000.25, "100000000000"),
            (1e30, "1e+30"),
            (f64::NEG_INFINITY, "-inf"),
            (f64::NAN, "nan"),
        ] {
            assert_eq!(format_number(number), text);
        }
    }
}
