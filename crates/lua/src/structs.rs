//! The `struct` library, which packs values into C structures and unpacks them. It uses the layout
//! of a little-endian 64-bit machine.

use super::buffer::Metered;
use super::number;
use super::stack::{Fallible, Stack, before_nul};

const INTEGER_BYTES_MAX: usize = 32;

/// A parser for a format string.
struct StructFormat<'a> {
    rest: &'a [u8],
    big_endian: bool,
    alignment: usize,
}

/// One member of a structure.
struct StructMember {
    letter: u8,
    /// The size in bytes, or 0 if it depends on the value.
    size: usize,
    /// The number of alignment bytes before the member.
    padding: usize,
}

pub(super) fn install(lua: &mut Stack<'_>) {
    lua.define(&[("pack", |lua| lua.push_built(pack)), ("unpack", unpack), ("size", size)]);
}

impl<'a> StructFormat<'a> {
    fn from_argument(lua: &mut Stack<'a>) -> Fallible<StructFormat<'a>> {
        Ok(StructFormat { rest: before_nul(lua.check_bytes(1)?), big_endian: false, alignment: 1 })
    }

    /// Parses the next member, given that `offset` bytes precede it.
    fn member(&mut self, lua: &mut Stack<'_>, offset: usize) -> Fallible<Option<StructMember>> {
        while let Some(&letter) = self.rest.split_off_first() {
            lua.spend(16)?;
            let size = match letter {
                b's' => 0,
                b'b' | b'B' | b'x' => 1,
                b'h' | b'H' => 2,
                b'f' => 4,
                b'l' | b'L' | b'T' | b'd' => 8,
                b'c' => self.count(lua, 1)?,
                b'i' | b'I' => self.count(lua, 4)?,
                _ => {
                    self.option(lua, letter)?;
                    continue;
                }
            };
            if letter != b'c' && size > INTEGER_BYTES_MAX {
                return Err(lua.fail(format!(
                    "integral size {size} is larger than limit of {INTEGER_BYTES_MAX}"
                )));
            }
            let mask = if letter == b'c' { 0 } else { size.clamp(1, self.alignment) - 1 };
            return Ok(Some(StructMember {
                letter,
                size,
                padding: (mask + 1 - (offset & mask)) & mask,
            }));
        }
        Ok(None)
    }

    fn option(&mut self, lua: &mut Stack<'_>, letter: u8) -> Fallible {
        match letter {
            b' ' => {}
            b'<' | b'>' => self.big_endian = letter == b'>',
            b'!' => match self.count(lua, 8)? {
                count if count.is_power_of_two() => self.alignment = count,
                count => return Err(lua.fail(format!("alignment {count} is not a power of 2"))),
            },
            _ => {
                let reason = format!("invalid format option '{}'", char::from(letter));
                return Err(lua.bad_argument(1, &reason));
            }
        }
        Ok(())
    }

    fn count(&mut self, lua: &mut Stack<'_>, default: usize) -> Fallible<usize> {
        let mut count = None;
        while let [digit @ b'0'..=b'9', rest @ ..] = self.rest {
            lua.spend(4)?;
            let more = count.unwrap_or(0) * 10 + u64::from(digit - b'0');
            if more > i32::MAX as u64 {
                return Err(lua.fail("integral size overflow"));
            }
            (count, self.rest) = (Some(more), rest);
        }
        Ok(count.map_or(default, |count| count as usize))
    }
}

fn pack(lua: &mut Stack<'_>, out: &mut Metered<'_>) -> Fallible {
    let mut format = StructFormat::from_argument(lua)?;
    let mut at = 1;
    while let Some(StructMember { letter, size, padding }) =
        format.member(lua, out.written().len())?
    {
        let mut bytes = [0; INTEGER_BYTES_MAX];
        out.put(lua, &bytes[..padding])?;
        at += i32::from(letter != b'x');
        if at > lua.arguments() {
            let wanted = if matches!(letter, b'c' | b's') { "string" } else { "number" };
            return Err(lua.bad_argument(at, &format!("{wanted} expected, got nil")));
        }
        let bits = match letter {
            b'c' | b's' => {
                let text = lua.check_bytes(at)?;
                lua.require(text.len() >= size, at + 1, "string too short")?;
                out.put(lua, if size == 0 { text } else { &text[..size] })?;
                out.put(lua, if letter == b's' { b"\0" } else { b"" })?;
                continue;
            }
            b'x' => 0,
            b'f' => (lua.check_number(at)? as f32).to_bits().into(),
            b'd' => lua.check_number(at)?.to_bits(),
            _ => match lua.check_number(at)? {
                value if value >= u64::MAX as f64 => 0,
                value if value >= 0.0 => value as u64,
                value => number::truncate(value) as u64,
            },
        };
        bytes[..8].copy_from_slice(&bits.to_le_bytes());
        if format.big_endian {
            bytes[..size].reverse();
        }
        out.put(lua, &bytes[..size])?;
    }
    Ok(())
}

fn unpack(lua: &mut Stack<'_>) -> Fallible<i32> {
    const SHORT: &str = "data string too short";
    let mut format = StructFormat::from_argument(lua)?;
    let data = lua.check_bytes(2)?;
    let start = lua.integer_or(3, 1)?;
    lua.require(start != 0, 3, "offset must be 1 or greater")?;
    let mut offset = (start as usize).wrapping_sub(1);
    while let Some(StructMember { letter, mut size, padding }) = format.member(lua, offset)? {
        offset = offset.saturating_add(padding);
        let rest = data.get(offset..).ok_or_else(|| lua.bad_argument(2, SHORT))?;
        if !lua.check_stack(2) {
            return Err(lua.fail("stack overflow (too many results)"));
        }
        if letter == b's' {
            size =
                1 + memchr::memchr(0, rest).ok_or_else(|| lua.fail("unfinished string in data"))?;
        } else if letter == b'c' && size == 0 {
            if lua.top() == lua.arguments() || !lua.is_numeric(-1) {
                return Err(lua.fail("format 'c0' needs a previous size"));
            }
            size = number::truncate(lua.number(-1)) as usize;
            lua.pop(1);
        }
        let bytes = rest.get(..size).ok_or_else(|| lua.bad_argument(2, SHORT))?;
        match letter {
            b'x' => {}
            b'c' => lua.push_bytes(bytes)?,
            b's' => lua.push_bytes(&bytes[..size - 1])?,
            _ => lua.push_number(read_number(letter, bytes, format.big_endian)),
        }
        offset += size;
    }
    lua.push_number(offset.wrapping_add(1) as i64 as f64);
    Ok(lua.top() - lua.arguments())
}

fn read_number(letter: u8, bytes: &[u8], big_endian: bool) -> f64 {
    let append = |bits: u64, byte: &u8| bits << 8 | u64::from(*byte);
    let bits =
        if big_endian { bytes.iter().fold(0, append) } else { bytes.iter().rfold(0, append) };
    let unused = 64 - 8 * bytes.len().clamp(1, 8);
    match letter {
        b'f' => f32::from_bits(bits as u32).into(),
        b'd' => f64::from_bits(bits),
        b'A'..=b'Z' => bits as f64,
        _ => ((bits << unused) as i64 >> unused) as f64,
    }
}

fn size(lua: &mut Stack<'_>) -> Fallible<i32> {
    let mut format = StructFormat::from_argument(lua)?;
    let mut total = 0;
    while let Some(StructMember { letter, size, padding }) = format.member(lua, total)? {
        lua.require(letter != b's', 1, "option 's' has no fixed size")?;
        lua.require(letter != b'c' || size > 0, 1, "option 'c0' has no fixed size")?;
        total = total.saturating_add(padding + size);
    }
    lua.push_number(total as f64);
    Ok(1)
}
