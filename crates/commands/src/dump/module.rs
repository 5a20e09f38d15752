//! The values of module types, and arrays.
//!
//! A module's value consists of the id of its type and a sequence of tagged fields. The
//! [descriptor](quorate_store::value::descriptor) of a built-in type reads and writes those fields. Thanks to the
//! tags, the value of any other module can be skipped.

use super::code;
use super::input::PayloadReader;
use super::payload::PayloadWriter;
use quorate_store::tables::KeyHasher;
use quorate_store::value::descriptor::{ModuleCodec, ModuleError, ModuleReader, ModuleWriter};
use quorate_store::value::{Value, ValueBuf, ValueType};

/// The characters of a module type's name. Its id holds nine of them, in six bits each, and then a version.
const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
const VERSION_BITS: u32 = 10;

/// The tags of the fields that a module writes.
const END: u64 = 0;
const SIGNED: u64 = 1;
const UNSIGNED: u64 = 2;
const FLOAT: u64 = 3;
const DOUBLE: u64 = 4;
const STRING: u64 = 5;

/// The tags of the elements of an array.
const ARRAY_STRING: u64 = 0;
const ARRAY_INTEGER: u64 = 1;
const ARRAY_DOUBLE: u64 = 2;
const ARRAY_SHORT_STRING: u64 = 3;

/// Appends the value of a module type.
pub(super) fn write_value(out: &mut PayloadWriter, value: Value<'_>, codec: &ModuleCodec) -> u8 {
    let name = value.encoding().value_type().name().bytes();
    let id =
        name.fold(0, |id, letter| id << 6 | memchr::memchr(letter, ALPHABET).unwrap_or(0) as u64);
    out.length(id << VERSION_BITS | u64::from(codec.version));
    (codec.write)(value, out);
    out.length(END);
    code::MODULE
}

/// Reads a module's value. Returns `None` if it is malformed. A value that Quorate cannot store is skipped,
/// and the error describes it.
pub(super) fn read_value(
    input: &mut PayloadReader<'_>,
    hasher: KeyHasher,
) -> Option<Result<ValueBuf, String>> {
    let (name, version) = read_type(input)?;
    let description = match ValueType::named(&name).and_then(ValueType::module) {
        None => format!("a value of module type {name}"),
        Some(codec) => match (codec.read)(version, input, hasher) {
            Ok(value) => return (input.length()? == END).then_some(Ok(value)),
            Err(ModuleError::Malformed) => return None,
            Err(ModuleError::Unsupported(detail)) => {
                format!("a value of module type {name} {detail}")
            }
        },
    };
    skip_fields(input).map(|_| Err(description))
}

/// Reads the id of a module's type, and returns the type's name and version.
pub(super) fn read_type(input: &mut PayloadReader<'_>) -> Option<(String, u16)> {
    let id = input.length()?;
    let name = (0..9).map(|at| char::from(ALPHABET[(id >> (58 - 6 * at)) as usize & 63]));
    Some((name.collect(), id as u16 & ((1 << VERSION_BITS) - 1)))
}

/// Skips the tagged fields that a module has written, and their terminator. Returns the total length of their
/// strings.
pub(super) fn skip_fields(input: &mut PayloadReader<'_>) -> Option<usize> {
    let mut bytes = 0_usize;
    loop {
        match input.length()? {
            END => return Some(bytes),
            SIGNED | UNSIGNED => input.skip_lengths(1)?,
            FLOAT => input.skip(4)?,
            DOUBLE => input.skip(8)?,
            STRING => bytes = bytes.saturating_add(input.skip_string()?),
            _ => return None,
        }
    }
}

impl ModuleWriter for PayloadWriter {
    fn unsigned(&mut self, number: u64) {
        self.length(UNSIGNED);
        self.length(number);
    }

    fn double(&mut self, number: f64) {
        self.length(DOUBLE);
        self.raw(&number.to_le_bytes());
    }

    fn string(&mut self, bytes: &[u8]) {
        self.length(STRING);
        PayloadWriter::string(self, bytes);
    }
}

impl ModuleReader for PayloadReader<'_> {
    fn unsigned(&mut self) -> Result<u64, ModuleError> {
        read_field(self, UNSIGNED, PayloadReader::length)
    }

    fn double(&mut self) -> Result<f64, ModuleError> {
        read_field(self, DOUBLE, PayloadReader::array).map(f64::from_le_bytes)
    }

    fn string(&mut self, bytes_max: usize) -> Result<Vec<u8>, ModuleError> {
        let (head, mut string) =
            (read_field(self, STRING, PayloadReader::string_head)?, Vec::new());
        if head.len() > bytes_max {
            self.skip_body(head).ok_or(ModuleError::Malformed)?;
            return Err(ModuleError::Unsupported(format!(
                "that is too large ({} bytes)",
                head.len()
            )));
        }
        self.append_body(head, &mut string).map(|()| string).ok_or(ModuleError::Malformed)
    }
}

fn read_field<'a, T>(
    input: &mut PayloadReader<'a>,
    tag: u64,
    read: fn(&mut PayloadReader<'a>) -> Option<T>,
) -> Result<T, ModuleError> {
    input
        .length()
        .filter(|found| *found == tag)
        .and_then(|_| read(input))
        .ok_or(ModuleError::Malformed)
}

/// Skips an array: its length, an optional insert position, and an index and a tagged value for
/// each element.
pub(super) fn skip_array(input: &mut PayloadReader<'_>) -> Option<()> {
    let elements = input.length()?;
    if input.length()? != 0 {
        input.skip_lengths(1)?;
    }
    for _ in 0..elements {
        input.skip_lengths(1)?;
        match input.length()? {
            ARRAY_STRING | ARRAY_SHORT_STRING => input.skip_string().map(drop)?,
            ARRAY_INTEGER | ARRAY_DOUBLE => input.skip(8)?,
            _ => return None,
        }
    }
    Some(())
}
