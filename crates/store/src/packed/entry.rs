//! The encoding of a single element of a packed collection.
//!
//! The [parent module](super) describes the format. This module implements the markers, the field
//! widths, and the measuring of an entry from either end.

use crate::number::parse_int;
use std::cmp::Ordering;
use std::ops::Deref;

/// The maximum element size in bytes, equal to the Redis limit for strings.
pub(crate) const ELEMENT_BYTES_MAX: usize = 512 << 20;
/// The maximum length of an `i64` in decimal, including the sign.
pub const DIGITS_MAX: usize = 20;

/// The maximum length in bytes of a string whose marker byte holds its length. Longer strings have
/// a separate length field.
const SHORT_MAX: usize = 0x7f;
/// The marker for the integer 0. The integers up to `SMALL_MAX` use the following markers and need
/// no other bytes.
const SMALL: u8 = 0x80;
/// The largest integer that is encoded in the marker itself.
const SMALL_MAX: i64 = 99;
/// The marker for `SMALL_MAX`, the largest integer that is encoded in the marker itself.
const SMALL_LAST: u8 = SMALL + SMALL_MAX as u8;
/// The marker for a string with a one-byte length field. The markers up to `LONG_LAST` stand for
/// wider length fields.
const LONG: u8 = 0xf0;
/// The marker for a string with a four-byte length field.
const LONG_LAST: u8 = 0xf3;
/// The marker for a one-byte integer. The markers up to `INTEGER_LAST` stand for wider integers.
const INTEGER: u8 = 0xf4;
/// The marker for an eight-byte integer.
const INTEGER_LAST: u8 = 0xfb;
/// The marker for a score that cannot be stored as an integer, and is stored as the eight bytes of
/// its `f64`.
const FLOAT: u8 = 0xfc;

/// The largest magnitude of a score that is stored as an integer. An `f64` represents every integer
/// up to this limit exactly, so each score has a single encoding.
const INTEGER_SCORE_MAX: u64 = 1 << f64::MANTISSA_DIGITS;

/// An element of a packed collection, in its stored representation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Element<'a>(pub(super) EntryForm<'a>);

/// A buffer into which [`Element::bytes`] formats an integer.
pub type Digits = [u8; DIGITS_MAX];

/// The stored representation of an element. The derived order is arbitrary and is only meant for
/// sorting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum EntryForm<'a> {
    /// A string that does not parse as an integer.
    Bytes(&'a [u8]),
    Integer(i64),
    /// The bits of an `f64` score that cannot be stored as an integer.
    Float(u64),
}

impl<'a> Element<'a> {
    /// Creates an element from a string, representing it as an integer if possible.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Element<'a> {
        match parse_int(bytes) {
            Some(integer) => Element(EntryForm::Integer(integer)),
            None => Element(EntryForm::Bytes(bytes)),
        }
    }

    /// Creates the element that equals the decimal string of `integer`.
    #[inline]
    pub(crate) fn from_integer(integer: i64) -> Element<'static> {
        Element(EntryForm::Integer(integer))
    }

    /// Creates the score element of a sorted set pair.
    ///
    /// # Panics
    /// If `score` is NaN.
    pub(crate) fn from_score(score: f64) -> Element<'static> {
        assert!(!score.is_nan(), "a score is never NaN");
        let integer = score as i64;
        let whole = integer.unsigned_abs() <= INTEGER_SCORE_MAX
            && (integer as f64).to_bits() == score.to_bits();
        Element(if whole { EntryForm::Integer(integer) } else { EntryForm::Float(score.to_bits()) })
    }

    /// Returns the element's value if it is an integer.
    #[inline]
    pub fn integer(self) -> Option<i64> {
        match self.0 {
            EntryForm::Integer(integer) => Some(integer),
            EntryForm::Bytes(_) | EntryForm::Float(_) => None,
        }
    }

    /// Returns the element as a score, or `None` if it is stored as a string.
    #[inline]
    pub fn score(self) -> Option<f64> {
        match self.0 {
            EntryForm::Integer(integer) => Some(integer as f64),
            EntryForm::Float(bits) => Some(f64::from_bits(bits)),
            EntryForm::Bytes(_) => None,
        }
    }

    /// Returns the element as a string. An integer is formatted into `digits`. A non-integer score
    /// yields an empty string.
    #[inline]
    pub fn bytes<'b>(self, digits: &'b mut Digits) -> &'b [u8]
    where
        'a: 'b,
    {
        match self.0 {
            EntryForm::Bytes(bytes) => bytes,
            EntryForm::Integer(integer) => format_int(integer, digits),
            EntryForm::Float(_) => &[],
        }
    }

    /// Returns the element as a string, without needing a buffer from the caller.
    #[inline]
    pub fn text(self) -> Text<'a> {
        match self.0 {
            EntryForm::Bytes(bytes) => Text::Bytes(bytes),
            EntryForm::Integer(integer) => {
                let mut digits = [0; DIGITS_MAX];
                let from = DIGITS_MAX - format_int(integer, &mut digits).len();
                Text::Digits(digits, from as u8)
            }
            EntryForm::Float(_) => Text::Bytes(&[]),
        }
    }

    /// Returns the length in bytes of the element as a string.
    #[inline]
    pub fn byte_len(self) -> usize {
        self.bytes(&mut [0; DIGITS_MAX]).len()
    }

    /// Appends the element to `out` as a string.
    pub fn append_to(self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.bytes(&mut [0; DIGITS_MAX]));
    }

    /// Returns the element as an owned string.
    pub fn to_vec(self) -> Vec<u8> {
        self.bytes(&mut [0; DIGITS_MAX]).to_vec()
    }

    /// Compares two elements bytewise as strings. Integers are formatted first, so 10 sorts before
    /// 9.
    pub(crate) fn cmp_bytes(self, other: Element<'_>) -> Ordering {
        let (mut ours, mut theirs) = ([0; DIGITS_MAX], [0; DIGITS_MAX]);
        self.bytes(&mut ours).cmp(other.bytes(&mut theirs))
    }
}

/// An element as a string: either borrowed bytes or the formatted digits of an integer.
#[derive(Clone, Copy, Debug)]
pub enum Text<'a> {
    /// Bytes borrowed from the collection.
    Bytes(&'a [u8]),
    /// A buffer with the digits right-aligned, and the offset at which they start.
    Digits(Digits, u8),
}

impl Deref for Text<'_> {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Text::Bytes(bytes) => bytes,
            Text::Digits(digits, from) => &digits[usize::from(*from)..],
        }
    }
}

impl<'a> From<&'a [u8]> for Element<'a> {
    fn from(bytes: &'a [u8]) -> Element<'a> {
        Element::new(bytes)
    }
}

impl EntryForm<'_> {
    /// Returns the marker byte that is written at both ends of the entry.
    #[inline]
    pub(super) fn marker(self) -> u8 {
        match self {
            EntryForm::Bytes(bytes) => match length_width(bytes.len()) {
                0 => bytes.len() as u8,
                width => LONG + (width - 1) as u8,
            },
            EntryForm::Integer(integer) => match integer_width(integer) {
                0 => SMALL + integer as u8,
                width => INTEGER + (width - 1) as u8,
            },
            EntryForm::Float(_) => FLOAT,
        }
    }

    /// Returns the encoded size of the entry in bytes.
    #[inline]
    pub(super) fn size(self) -> usize {
        match self {
            EntryForm::Bytes([]) => 1,
            EntryForm::Bytes(bytes) => 2 + 2 * length_width(bytes.len()) + bytes.len(),
            EntryForm::Integer(integer) => match integer_width(integer) {
                0 => 1,
                width => 2 + width,
            },
            EntryForm::Float(_) => 2 + size_of::<u64>(),
        }
    }

    /// Encodes the entry into `out`, which must be exactly the entry's size.
    pub(super) fn write(self, out: &mut [u8]) {
        assert!(out.len() == self.size(), "the buffer must match the entry's size");
        let (mark, last) = (self.marker(), out.len() - 1);
        out[0] = mark;
        out[last] = mark;
        match self {
            EntryForm::Bytes(bytes) => {
                let width = length_width(bytes.len());
                let length = (bytes.len() as u64).to_le_bytes();
                out[1..1 + width].copy_from_slice(&length[..width]);
                out[1 + width..][..bytes.len()].copy_from_slice(bytes);
                if width > 0 {
                    out[last - width..last].copy_from_slice(&length[..width]);
                }
            }
            EntryForm::Integer(integer) => {
                let width = integer_width(integer);
                out[1..1 + width].copy_from_slice(&integer.to_le_bytes()[..width]);
            }
            EntryForm::Float(bits) => out[1..last].copy_from_slice(&bits.to_le_bytes()),
        }
    }
}

/// Returns the size in bytes of the length field, or 0 if the length fits in the marker.
#[inline]
fn length_width(len: usize) -> usize {
    if len <= SHORT_MAX { 0 } else { (usize::BITS - len.leading_zeros()).div_ceil(8) as usize }
}

/// Returns the size in bytes of the integer field, or 0 if the integer fits in the marker.
#[inline]
fn integer_width(integer: i64) -> usize {
    if (0..=SMALL_MAX).contains(&integer) {
        return 0;
    }
    // The sign needs one bit in addition to the magnitude.
    let magnitude = integer ^ (integer >> 63);
    (i64::BITS + 1 - magnitude.leading_zeros()).div_ceil(8) as usize
}

/// Decodes a little-endian length of at most eight bytes.
#[inline]
fn read_length(field: &[u8]) -> usize {
    field.iter().rev().fold(0, |length, &byte| length << 8 | usize::from(byte))
}

/// Decodes and sign-extends a little-endian integer of at most eight bytes.
#[inline]
pub(super) fn read_integer(field: &[u8]) -> i64 {
    let sign = field.last().map_or(0, |&last| i64::from(last as i8 >> 7));
    field.iter().rev().fold(sign, |integer, &byte| integer << 8 | i64::from(byte))
}

/// Formats `integer` in decimal at the end of `digits` and returns the used part.
fn format_int(integer: i64, digits: &mut Digits) -> &[u8] {
    let mut magnitude = integer.unsigned_abs();
    let mut at = DIGITS_MAX;
    loop {
        at -= 1;
        digits[at] = b'0' + (magnitude % 10) as u8;
        magnitude /= 10;
        if magnitude == 0 {
            break;
        }
    }
    if integer < 0 {
        at -= 1;
        digits[at] = b'-';
    }
    &digits[at..]
}

const TRUNCATED: &str = "truncated entry";

/// Returns the distance from an entry's first byte to its last. `length` reads the length field,
/// given its width in bytes.
#[inline(always)]
fn span(mark: u8, length: impl FnOnce(usize) -> Option<usize>) -> Result<usize, &'static str> {
    // Most entries are short strings, so one comparison finds them.
    if (1..SMALL).contains(&mark) {
        return Ok(1 + usize::from(mark));
    }
    Ok(match mark {
        0 | SMALL..=SMALL_LAST => 0,
        LONG..=LONG_LAST => {
            let width = usize::from(mark - LONG) + 1;
            length(width).and_then(|len| len.checked_add(1 + 2 * width)).ok_or(TRUNCATED)?
        }
        INTEGER..=INTEGER_LAST => 1 + usize::from(mark - INTEGER) + 1,
        FLOAT => 1 + size_of::<u64>(),
        _ => return Err("unknown entry tag"),
    })
}

/// Returns the end offset of the entry that starts at `at`. Does not check the trailing marker or
/// length.
///
/// Every search calls this for each entry. An error that owns its text would prevent inlining.
#[inline]
pub(super) fn entry_end(bytes: &[u8], at: usize) -> Result<usize, &'static str> {
    let &mark = bytes.get(at).ok_or("fewer entries than the entry count")?;
    let span = span(mark, |width| bytes.get(at + 1..at + 1 + width).map(read_length))?;
    if span < bytes.len() - at { Ok(at + span + 1) } else { Err(TRUNCATED) }
}

/// Returns the start offset of the entry that ends at `end`, or `None` if its leading and trailing
/// markers or lengths differ.
#[inline]
pub(super) fn entry_start(bytes: &[u8], end: usize) -> Option<usize> {
    let last = end.checked_sub(1)?;
    let &mark = bytes.get(last)?;
    let length = |width| bytes.get(last.checked_sub(width)?..last).map(read_length);
    let at = last.checked_sub(span(mark, length).ok()?)?;
    (bytes[at] == mark && entry_end(bytes, at) == Ok(end)).then_some(at)
}

/// Returns whether the entry at `at..end` equals `form`. The caller must have checked that their
/// markers match.
///
/// Field names of equal length often differ only in the last byte, so checking that byte first
/// avoids most full comparisons.
#[inline]
pub(super) fn entry_equals(bytes: &[u8], at: usize, end: usize, form: EntryForm<'_>) -> bool {
    match form {
        EntryForm::Bytes([.., last]) if bytes[at] < SMALL && bytes[end - 2] != *last => false,
        _ => entry(bytes, at, end) == form,
    }
}

/// Decodes the entry at `at..end`, where `end` is the result of [`entry_end`].
#[inline]
pub(super) fn entry(bytes: &[u8], at: usize, end: usize) -> EntryForm<'_> {
    // A one-byte entry has no payload.
    let inner = bytes.get(at + 1..end - 1).unwrap_or_default();
    match bytes[at] {
        0..SMALL => EntryForm::Bytes(inner),
        mark @ SMALL..=SMALL_LAST => EntryForm::Integer(i64::from(mark - SMALL)),
        mark @ LONG..=LONG_LAST => {
            let width = usize::from(mark - LONG) + 1;
            EntryForm::Bytes(&inner[width..inner.len() - width])
        }
        INTEGER..=INTEGER_LAST => EntryForm::Integer(read_integer(inner)),
        _ => EntryForm::Float(read_integer(inner) as u64),
    }
}
