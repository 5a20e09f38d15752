//! The packed form of a JSON value: a tag byte, followed by its content.
//!
//! ```text
//! null, false, true   | tag |
//! integer             | tag | zigzag varint |
//! float               | tag | 8 bytes |
//! string              | tag | varint length | UTF-8 |
//! array               | tag | length in bytes, 4 | value | value | ..
//! object              | tag | length in bytes, 4 | varint length | name | value | ..
//! ```
//!
//! The lengths let a lookup skip a value without decoding it. For example, `{"a":[1,2]}` takes 16 bytes.
//!
//! Bytes from outside are validated by [`check`]. The other functions never panic on invalid bytes, but their
//! result is then meaningless.

use super::limits::{JsonError, reserve};
use crate::varint::{put_bytes, put_varint, take_bytes, take_varint};
use quorate_base::error::Damaged;

// No tag is a digit or a minus sign, so a list never stores a packed value as an integer.
pub(super) const NULL: u8 = 1;
pub(super) const FALSE: u8 = 2;
pub(super) const TRUE: u8 = 3;
pub(super) const INTEGER: u8 = 4;
pub(super) const UNSIGNED: u8 = 5;
pub(super) const FLOAT: u8 = 6;
pub(super) const STRING: u8 = 7;
pub(super) const ARRAY: u8 = 8;
pub(super) const OBJECT: u8 = 9;
/// The tags of a reference to a [container](super::document), whose id follows in 4 bytes.
pub(super) const LARGE_ARRAY: u8 = 10;
pub(super) const LARGE_OBJECT: u8 = 11;

/// The size in bytes of the tag and the length of an array or object.
pub(super) const HEAD_BYTES: usize = 5;

/// A JSON number. Integers and floats stay distinct, so `1` never becomes `1.0`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum JsonNumber {
    /// An integer that fits in 64 bits with a sign.
    Integer(i64),
    /// An integer above `i64::MAX`.
    Unsigned(u64),
    /// Any other number. It is always finite.
    Float(f64),
}

impl JsonNumber {
    /// Returns the nearest float.
    pub fn to_float(self) -> f64 {
        match self {
            JsonNumber::Integer(integer) => integer as f64,
            JsonNumber::Unsigned(integer) => integer as f64,
            JsonNumber::Float(float) => float,
        }
    }

    pub(super) fn put(self, out: &mut Vec<u8>) {
        match self {
            JsonNumber::Integer(integer) => {
                out.push(INTEGER);
                put_varint(out, (integer << 1 ^ integer >> 63).cast_unsigned());
            }
            JsonNumber::Unsigned(integer) => {
                out.push(UNSIGNED);
                put_varint(out, integer);
            }
            JsonNumber::Float(float) => {
                out.push(FLOAT);
                out.extend_from_slice(&float.to_le_bytes());
            }
        }
    }

    /// Decodes a packed value, if it is a number.
    pub(super) fn read(value: &[u8]) -> Option<JsonNumber> {
        let (&tag, mut content) = value.split_first()?;
        Some(match tag {
            INTEGER => {
                let zigzag = take_varint(&mut content)?;
                JsonNumber::Integer((zigzag >> 1 ^ (zigzag & 1).wrapping_neg()).cast_signed())
            }
            UNSIGNED => JsonNumber::Unsigned(take_varint(&mut content)?),
            FLOAT => JsonNumber::Float(f64::from_le_bytes(*content.first_chunk()?)),
            _ => return None,
        })
    }
}

/// One valid packed value that belongs to no document yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PackedJson(pub(super) Vec<u8>);

impl PackedJson {
    /// Packs a number, which must be finite.
    pub fn number(number: JsonNumber) -> PackedJson {
        assert!(number.to_float().is_finite(), "JSON has only finite numbers");
        let mut bytes = Vec::with_capacity(16);
        number.put(&mut bytes);
        PackedJson(bytes)
    }

    /// Packs a boolean.
    pub fn boolean(value: bool) -> PackedJson {
        PackedJson(vec![if value { TRUE } else { FALSE }])
    }

    /// Packs the concatenation of strings, each of which must be UTF-8.
    ///
    /// # Errors
    /// Fails if the request may not use the memory.
    pub fn string(parts: &[&[u8]]) -> Result<PackedJson, JsonError> {
        let len: usize = parts.iter().map(|part| part.len()).sum();
        reserve(len)?;
        let mut bytes = Vec::with_capacity(len + 6);
        bytes.push(STRING);
        put_varint(&mut bytes, len as u64);
        parts.iter().for_each(|part| bytes.extend_from_slice(part));
        Ok(PackedJson(bytes))
    }

    /// Packs `{}` or `[]`.
    pub fn empty(is_object: bool) -> PackedJson {
        PackedJson(vec![if is_object { OBJECT } else { ARRAY }, 0, 0, 0, 0])
    }

    /// Returns the size in bytes.
    pub fn size(&self) -> usize {
        self.0.len()
    }
}

/// Starts an array or object. Returns its offset, for [`end`].
pub(super) fn begin(out: &mut Vec<u8>, tag: u8) -> usize {
    out.extend_from_slice(&[tag, 0, 0, 0, 0]);
    out.len() - HEAD_BYTES
}

/// Completes the array or object at the offset `start`, whose last child has been appended.
pub(super) fn end(out: &mut [u8], start: usize) {
    let len = (out.len() - start - HEAD_BYTES) as u32;
    out[start + 1..start + HEAD_BYTES].copy_from_slice(&len.to_le_bytes());
}

/// Appends a member of an object.
pub(super) fn put_member(out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    put_bytes(out, name);
    out.extend_from_slice(value);
}

/// Removes the first value from `bytes`, and returns it with its tag.
#[inline]
pub(super) fn take_value<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (&tag, mut rest) = bytes.split_first()?;
    let content = match tag {
        NULL | FALSE | TRUE => 0,
        INTEGER | UNSIGNED => take_varint(&mut rest).map(|_| 0)?,
        FLOAT => 8,
        STRING => usize::try_from(take_varint(&mut rest)?).ok()?,
        ARRAY | OBJECT => 4 + u32::from_le_bytes(*rest.first_chunk()?) as usize,
        LARGE_ARRAY | LARGE_OBJECT => 4,
        _ => return None,
    };
    bytes.split_off(..content.checked_add(bytes.len() - rest.len())?)
}

/// An iterator over the children of a packed array or object: each name and packed value. The names in an array
/// are empty.
#[derive(Clone, Copy)]
pub(super) struct PackedChildren<'a> {
    /// The children that have not been returned yet.
    pub rest: &'a [u8],
    pub has_names: bool,
}

impl<'a> PackedChildren<'a> {
    /// Returns the children of a value, or `None` unless it is a packed array or object.
    #[inline]
    pub(super) fn of(value: &'a [u8]) -> Option<PackedChildren<'a>> {
        match value {
            [tag @ (ARRAY | OBJECT), _, _, _, _, rest @ ..] => {
                Some(PackedChildren { rest, has_names: *tag == OBJECT })
            }
            _ => None,
        }
    }
}

impl<'a> Iterator for PackedChildren<'a> {
    type Item = (&'a [u8], &'a [u8]);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let mut rest = self.rest;
        let name = if self.has_names { take_bytes(&mut rest)? } else { &[] };
        let value = take_value(&mut rest)?;
        self.rest = rest;
        Some((name, value))
    }
}

/// Returns the number of nested arrays and objects in a value, including itself.
pub(super) fn depth(value: &[u8]) -> usize {
    PackedChildren::of(value)
        .map_or(0, |children| 1 + children.map(|(_, child)| depth(child)).max().unwrap_or(0))
}

/// Validates one packed value that has no references and at most `levels` levels.
pub(super) fn check(mut bytes: &[u8], levels: usize) -> Result<(), Damaged> {
    match take_value(&mut bytes) {
        Some(value) if bytes.is_empty() && is_valid(value, levels) => Ok(()),
        _ => Err("invalid JSON value".into()),
    }
}

fn is_valid(value: &[u8], levels: usize) -> bool {
    if let Some(mut children) = PackedChildren::of(value) {
        return levels > 0
            && children
                .all(|(name, child)| str::from_utf8(name).is_ok() && is_valid(child, levels - 1))
            && children.rest.is_empty();
    }
    match value {
        [STRING, content @ ..] => {
            take_bytes(&mut &*content).is_some_and(|text| str::from_utf8(text).is_ok())
        }
        [LARGE_ARRAY | LARGE_OBJECT, ..] => false,
        _ => JsonNumber::read(value).is_none_or(|number| number.to_float().is_finite()),
    }
}
