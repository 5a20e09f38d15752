//! Skips the data that Quorate cannot store: the values and metadata of modules, and arrays.

use super::code;
use super::input::PayloadReader;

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

/// Skips a module's value or an array, and returns a description that names its type.
pub(super) fn skip_value(code: u8, input: &mut PayloadReader<'_>) -> Option<String> {
    if code == code::ARRAY {
        return skip_array(input).map(|()| "a value of type array".to_owned());
    }
    let name = read_module_name(input)?;
    skip_module_fields(input)?;
    Some(format!("a value of module type {name}"))
}

/// Reads the 64-bit id of a module's type, and returns the type's name. The id holds nine
/// characters of six bits each, followed by a 10-bit version.
pub(super) fn read_module_name(input: &mut PayloadReader<'_>) -> Option<String> {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let id = input.length()?;
    Some((0..9).map(|at| char::from(ALPHABET[(id >> (58 - 6 * at)) as usize & 63])).collect())
}

/// Skips the tagged fields that a module has written, and their terminator.
pub(super) fn skip_module_fields(input: &mut PayloadReader<'_>) -> Option<()> {
    loop {
        match input.length()? {
            END => return Some(()),
            SIGNED | UNSIGNED => input.skip_lengths(1)?,
            FLOAT => input.skip(4)?,
            DOUBLE => input.skip(8)?,
            STRING => input.skip_string().map(drop)?,
            _ => return None,
        }
    }
}

/// Skips an array: its length, an optional insert position, and an index and a tagged value for
/// each element.
fn skip_array(input: &mut PayloadReader<'_>) -> Option<()> {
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
