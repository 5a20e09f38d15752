//! Conversion between JSON text and stored values. `serde_json` parses the text and formats its strings and
//! numbers, so its error messages and number formats are those of Redis, which uses it too.

use super::limits::{DOCUMENT_BYTES_MAX, JsonError, WorkBudget, make_room, reserve};
use super::node::JsonNode;
use super::packed::{self, JsonNumber, PackedChildren, PackedJson};
use crate::varint::{put_bytes, take_bytes};
use serde::de::{self, DeserializeSeed, MapAccess, SeqAccess, Visitor};
use std::collections::BTreeMap;
use std::fmt;

/// A binary floating-point format, to which `JSON.SET .. FPHA` rounds each array of numbers.
#[derive(Clone, Copy, Debug)]
pub struct FloatFormat {
    /// The name in error messages.
    name: &'static str,
    fraction_bits: i32,
    exponent_max: i32,
}

impl FloatFormat {
    /// Parses `FP16`, `BF16`, `FP32` or `FP64`.
    pub fn named(name: &[u8]) -> Option<FloatFormat> {
        let (name, fraction_bits, exponent_max) = match &name.to_ascii_uppercase()[..] {
            b"FP16" => ("F16", 10, 15),
            b"BF16" => ("BF16", 7, 127),
            b"FP32" => ("F32", 23, 127),
            b"FP64" => ("F64", 52, 1023),
            _ => return None,
        };
        Some(FloatFormat { name, fraction_bits, exponent_max })
    }

    /// Returns the nearest number of the format, or `None` if that is infinite.
    fn round(self, number: f64) -> Option<f64> {
        let unit = libm::ilogb(number).max(1 - self.exponent_max) - self.fraction_bits;
        let rounded = libm::scalbn(libm::scalbn(number, -unit).round_ties_even(), unit);
        (libm::ilogb(rounded) <= self.exponent_max).then_some(rounded)
    }

    /// Returns the shortest decimal that has the same nearest number. In FP32, that is `0.1` for `0.1` instead
    /// of `0.10000000149011612`.
    fn shorten(self, number: f64) -> Option<f64> {
        let rounded = self.round(number)?;
        let digits = if self.fraction_bits < 52 { 0..9 } else { 0..0 };
        let mut decimals = digits.filter_map(|digits| format!("{rounded:.digits$e}").parse().ok());
        Some(decimals.find(|decimal| self.round(*decimal) == Some(rounded)).unwrap_or(rounded))
    }
}

impl PackedJson {
    /// Parses JSON text. If an object repeats a name, the last value takes the place of the first.
    ///
    /// # Errors
    /// Fails if the text is invalid, too deeply nested or too large.
    pub fn parse(text: &[u8], floats: Option<FloatFormat>) -> Result<PackedJson, JsonError> {
        // A float takes 9 bytes, and its text as few as 4.
        reserve(2 * text.len())?;
        let mut packer =
            Packer { out: Vec::with_capacity(text.len() + 16), members: Vec::new(), floats };
        let mut parser = serde_json::Deserializer::from_slice(text);
        let parsed = packer.deserialize(&mut parser).and_then(|()| parser.end());
        parsed.map_err(|error| JsonError::Invalid(error.to_string()))?;
        if packer.out.len() > DOCUMENT_BYTES_MAX {
            Err(JsonError::TooLarge)
        } else {
            Ok(PackedJson(packer.out))
        }
    }
}

/// The receiver of the parser's events, which appends packed values.
struct Packer {
    out: Vec<u8>,
    /// The offsets of the members of all open objects.
    members: Vec<u32>,
    floats: Option<FloatFormat>,
}

impl Packer {
    /// Removes repeated names from the object at the offset `start`, whose members begin at index `first`.
    fn deduplicate(&mut self, start: usize, first: usize) {
        let name = |at: &u32| take_bytes(&mut &self.out[*at as usize..]);
        let members = &mut self.members[first..];
        members.sort_unstable_by_key(name);
        let has_repetition = members.windows(2).any(|pair| name(&pair[0]) == name(&pair[1]));
        self.members.truncate(first);
        if has_repetition {
            let old = self.out.split_off(start + packed::HEAD_BYTES);
            let members = PackedChildren { rest: &old, has_names: true };
            let mut latest = BTreeMap::new();
            members.for_each(|(name, value)| _ = latest.insert(name, value));
            for (name, value) in members.filter_map(|(name, _)| latest.remove_entry(name)) {
                packed::put_member(&mut self.out, name, value);
            }
        }
    }

    /// Rounds the elements of the array at the offset `start`, if all of them are numbers.
    fn round<E: de::Error>(&mut self, start: usize, format: FloatFormat) -> Result<(), E> {
        let elements =
            PackedChildren { rest: &self.out[start + packed::HEAD_BYTES..], has_names: false };
        let numbers: Option<Vec<_>> = elements.map(|(_, value)| JsonNumber::read(value)).collect();
        let Some(numbers) = numbers else { return Ok(()) };
        self.out.truncate(start + packed::HEAD_BYTES);
        for number in numbers {
            let rounded = format.shorten(number.to_float());
            let rounded = rounded
                .ok_or_else(|| E::custom(format!("value out of range for {}", format.name)))?;
            JsonNumber::Float(rounded).put(&mut self.out);
        }
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for &mut Packer {
    type Value = ();

    fn deserialize<D: de::Deserializer<'de>>(self, parser: D) -> Result<(), D::Error> {
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut Packer {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        self.out.push(packed::NULL);
        Ok(())
    }

    fn visit_bool<E>(self, value: bool) -> Result<(), E> {
        self.out.push(if value { packed::TRUE } else { packed::FALSE });
        Ok(())
    }

    fn visit_i64<E>(self, value: i64) -> Result<(), E> {
        JsonNumber::Integer(value).put(&mut self.out);
        Ok(())
    }

    fn visit_u64<E>(self, value: u64) -> Result<(), E> {
        i64::try_from(value)
            .map_or(JsonNumber::Unsigned(value), JsonNumber::Integer)
            .put(&mut self.out);
        Ok(())
    }

    fn visit_f64<E>(self, value: f64) -> Result<(), E> {
        JsonNumber::Float(value).put(&mut self.out);
        Ok(())
    }

    fn visit_str<E>(self, value: &str) -> Result<(), E> {
        self.out.push(packed::STRING);
        put_bytes(&mut self.out, value.as_bytes());
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<(), A::Error> {
        let start = packed::begin(&mut self.out, packed::ARRAY);
        while elements.next_element_seed(&mut *self)?.is_some() {}
        if let Some(format) = self.floats {
            self.round(start, format)?;
        }
        packed::end(&mut self.out, start);
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        let (start, first) = (packed::begin(&mut self.out, packed::OBJECT), self.members.len());
        let mut at = self.out.len();
        while members.next_key_seed(&mut *self)?.is_some() {
            // A name is packed like a string, but has no tag.
            self.out.remove(at);
            self.members.push(at as u32);
            members.next_value_seed(&mut *self)?;
            at = self.out.len();
        }
        self.deduplicate(start, first);
        packed::end(&mut self.out, start);
        Ok(())
    }
}

/// The white space in JSON text, as the options of `JSON.GET` define it.
#[derive(Clone, Copy, Debug)]
pub struct TextLayout<'a> {
    /// The bytes before a child, once for each level.
    pub indent: &'a [u8],
    /// The bytes that end a line.
    pub newline: &'a [u8],
    /// The bytes between a member's name and its value.
    pub space: &'a [u8],
}

impl TextLayout<'_> {
    /// The layout without white space.
    pub const COMPACT: TextLayout<'static> = TextLayout { indent: b"", newline: b"", space: b"" };

    /// Appends the text of a value that is nested `level` levels deep.
    ///
    /// # Errors
    /// Fails if the budget is used up, or the request may not use the memory.
    pub fn write(
        &self,
        value: JsonNode<'_>,
        level: usize,
        budget: &mut WorkBudget,
        out: &mut Vec<u8>,
    ) -> Result<(), JsonError> {
        make_room(out, 32)?;
        match value {
            JsonNode::Null => put(&(), out),
            JsonNode::Boolean(value) => put(&value, out),
            JsonNode::Number(number) => number.write(out),
            JsonNode::String(string) => write_string(string, budget, out)?,
            JsonNode::Array(container) | JsonNode::Object(container) => {
                let (is_object, mut written) = (matches!(value, JsonNode::Object(_)), 0);
                out.push(if is_object { b'{' } else { b'[' });
                for child in container.children(budget)? {
                    self.begin_child(
                        written,
                        is_object.then_some(child.name),
                        level + 1,
                        budget,
                        out,
                    )?;
                    self.write(child.value, level + 1, budget, out)?;
                    written += 1;
                }
                self.close(if is_object { b'}' } else { b']' }, written, level, budget, out)?;
            }
        }
        Ok(())
    }

    /// Appends the text that precedes the value of the child with this index.
    pub fn begin_child(
        &self,
        index: usize,
        name: Option<&[u8]>,
        level: usize,
        budget: &mut WorkBudget,
        out: &mut Vec<u8>,
    ) -> Result<(), JsonError> {
        out.extend((index > 0).then_some(b','));
        self.begin_line(level, budget, out)?;
        if let Some(name) = name {
            write_string(name, budget, out)?;
            out.push(b':');
            out.extend_from_slice(self.space);
        }
        Ok(())
    }

    /// Appends the closing bracket of an array or object that has `children` children.
    pub fn close(
        &self,
        bracket: u8,
        children: usize,
        level: usize,
        budget: &mut WorkBudget,
        out: &mut Vec<u8>,
    ) -> Result<(), JsonError> {
        if children > 0 {
            self.begin_line(level, budget, out)?;
        }
        out.push(bracket);
        Ok(())
    }

    fn begin_line(
        &self,
        level: usize,
        budget: &mut WorkBudget,
        out: &mut Vec<u8>,
    ) -> Result<(), JsonError> {
        let bytes = self.newline.len() + level * self.indent.len() + self.space.len();
        if bytes > 0 {
            budget.spend_bytes(4 * bytes)?;
            make_room(out, bytes)?;
            out.extend_from_slice(self.newline);
            (0..level).for_each(|_| out.extend_from_slice(self.indent));
        }
        Ok(())
    }
}

fn write_string(
    string: &[u8],
    budget: &mut WorkBudget,
    out: &mut Vec<u8>,
) -> Result<(), JsonError> {
    budget.spend(string.len() / 8)?;
    // A control character takes six bytes.
    make_room(out, 2 + string.len() + 5 * string.iter().filter(|byte| **byte < b' ').count())?;
    put(&String::from_utf8_lossy(string), out);
    Ok(())
}

impl JsonNumber {
    /// Appends the number's text. A float always has a decimal point or an exponent.
    pub fn write(self, out: &mut Vec<u8>) {
        match self {
            JsonNumber::Integer(number) => put(&number, out),
            JsonNumber::Unsigned(number) => put(&number, out),
            JsonNumber::Float(number) => put(&number, out),
        }
    }
}

fn put(scalar: &impl serde::Serialize, out: &mut Vec<u8>) {
    let written = serde_json::to_writer(out, scalar);
    assert!(written.is_ok(), "serialising to memory cannot fail");
}
