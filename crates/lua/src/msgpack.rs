//! The `cmsgpack` library: MessagePack without its binary and extension types, as in Redis.

use super::buffer::Metered;
use super::number;
use super::stack::{Fallible, LuaType, Stack};

/// The maximum nesting depth when packing. A table nested deeper is packed as nil, which also
/// terminates cycles.
const PACK_DEPTH_MAX: usize = 16;
const UNPACK_DEPTH_MAX: usize = 1000;

pub(super) fn install(lua: &mut Stack<'_>) {
    lua.define(&[
        ("pack", pack),
        ("unpack", |lua| unpack(lua, 0, 0)),
        ("unpack_one", unpack_one),
        ("unpack_limit", unpack_limit),
    ]);
    lua.define_text("_NAME", "cmsgpack");
    lua.define_text("_VERSION", "lua-cmsgpack 0.4.0");
}

fn pack(lua: &mut Stack<'_>) -> Fallible<i32> {
    lua.require(lua.arguments() > 0, 0, "MessagePack pack needs input.")?;
    lua.require(
        lua.check_stack(lua.arguments() as usize),
        0,
        "Too many arguments for MessagePack pack.",
    )?;
    lua.push_built(|lua, out| {
        (1..=lua.arguments()).try_for_each(|at| {
            lua.push_copy(at);
            write_value(lua, out, 0)
        })
    })
}

/// Pops the top value and writes it.
fn write_value(lua: &mut Stack<'_>, out: &mut Metered<'_>, depth: usize) -> Fallible {
    match lua.kind(-1) {
        LuaType::Boolean => out.put(lua, &[0xc2 + u8::from(lua.is_true(-1))])?,
        LuaType::Number => write_number(lua, out, lua.number(-1))?,
        LuaType::String => {
            let bytes = lua.bytes(-1).unwrap_or_default();
            let (marker, width) = match bytes.len() {
                length @ 0..32 => (0xa0 + length as u8, 0),
                32..0x100 => (0xd9, 1),
                0x100..0x1_0000 => (0xda, 2),
                _ => (0xdb, 4),
            };
            write_head(lua, out, marker, bytes.len() as u64, width)?;
            out.put(lua, bytes)?;
        }
        LuaType::Table if depth < PACK_DEPTH_MAX => write_table(lua, out, depth + 1)?,
        _ => out.put(lua, &[0xc0])?,
    }
    lua.pop(1);
    lua.spend(16)
}

fn write_table(lua: &mut Stack<'_>, out: &mut Metered<'_>, depth: usize) -> Fallible {
    if !lua.can_recurse() {
        return Err(lua.fail("stack overflow"));
    }
    let table = lua.top();
    lua.unseal(table);
    let (count, values_each, short, long) = match lua.indices(table)? {
        Some((count, highest)) if count == highest => (count, 1, 0x90, 0xdc),
        _ => (lua.flatten()?, 2, 0x80, 0xde),
    };
    let (marker, width) = match count {
        0..16 => (short + count as u8, 0),
        16..0x1_0000 => (long, 2),
        _ => (long + 1, 4),
    };
    write_head(lua, out, marker, count as u64, width)?;
    (1..=count * values_each).try_for_each(|index| {
        lua.push_element(table, index);
        write_value(lua, out, depth)
    })
}

fn write_number(lua: &Stack<'_>, out: &mut Metered<'_>, value: f64) -> Fallible {
    let whole = number::truncate(value);
    if whole as f64 != value {
        if f64::from(value as f32) == value {
            return write_head(lua, out, 0xca, (value as f32).to_bits().into(), 4);
        }
        return write_head(lua, out, 0xcb, value.to_bits(), 8);
    }
    let (marker, width) = match whole {
        -32..0x80 => (whole as u8, 0),
        0x80..0x100 => (0xcc, 1),
        0x100..0x1_0000 => (0xcd, 2),
        0x1_0000..0x1_0000_0000 => (0xce, 4),
        0x1_0000_0000.. => (0xcf, 8),
        -0x80..-32 => (0xd0, 1),
        -0x8000..-0x80 => (0xd1, 2),
        -0x8000_0000..-0x8000 => (0xd2, 4),
        _ => (0xd3, 8),
    };
    write_head(lua, out, marker, whole as u64, width)
}

fn write_head(
    lua: &Stack<'_>,
    out: &mut Metered<'_>,
    marker: u8,
    bits: u64,
    width: usize,
) -> Fallible {
    out.put(lua, &[marker])?;
    out.put(lua, &bits.to_be_bytes()[8 - width..])
}

fn unpack_one(lua: &mut Stack<'_>) -> Fallible<i32> {
    let offset = lua.integer_or(2, 0)?;
    unpack(lua, 1, offset as i32)
}

fn unpack_limit(lua: &mut Stack<'_>) -> Fallible<i32> {
    let (limit, offset) = (lua.check_integer(2)?, lua.integer_or(3, 0)?);
    unpack(lua, limit as i32, offset as i32)
}

/// Decodes up to `limit` MessagePack values from byte `offset` of the first argument, or all values
/// if both are 0. If either is non-zero, the first result is the next offset, or -1 at the end of
/// the input.
fn unpack(lua: &mut Stack<'_>, limit: i32, offset: i32) -> Fallible<i32> {
    let bytes = lua.check_bytes(1)?;
    let length = bytes.len();
    if limit < 0 || offset < 0 {
        // Redis prints the input length in place of the limit, and this message matches it.
        return Err(lua.fail(format!(
            "Invalid request to unpack with offset of {offset} and limit of {length}."
        )));
    }
    let Some(mut input) = bytes.get(offset as usize..) else {
        return Err(lua.fail(format!("Start offset {offset} greater than input length {length}.")));
    };
    let takes_all = limit == 0 && offset == 0;
    lua.push_nil();
    let mut count = 0;
    while !input.is_empty() && (takes_all || count < limit) {
        read_value(lua, &mut input, 0)?;
        count += 1;
    }
    lua.push_number(if input.is_empty() { -1.0 } else { (length - input.len()) as f64 });
    lua.replace(lua.arguments() + 1);
    Ok(count + i32::from(!takes_all))
}

fn read_value(lua: &mut Stack<'_>, input: &mut &[u8], depth: usize) -> Fallible {
    if depth > UNPACK_DEPTH_MAX || !lua.can_recurse() {
        return Err(lua.fail(
            "stack overflow (too many return values at once; use unpack_one or unpack_limit \
             instead.)",
        ));
    }
    lua.spend(40)?;
    let (marker, bits) = read_head(lua, input)?;
    let is_map = match marker {
        0x80..=0x8f | 0xde | 0xdf => true,
        0x90..=0x9f | 0xdc | 0xdd => false,
        _ => return read_scalar(lua, input, marker, bits),
    };
    lua.push_table(0);
    for index in 1..=bits {
        read_value(lua, input, depth + 1)?;
        if is_map {
            read_value(lua, input, depth + 1)?;
            lua.set(-3)?;
        } else {
            lua.set_element(-2, index as i32);
        }
    }
    Ok(())
}

/// Reads a value's format byte, and its numeric payload or length.
fn read_head(lua: &mut Stack<'_>, input: &mut &[u8]) -> Fallible<(u8, u64)> {
    let marker = take(lua, input, 1)?[0];
    let width = match marker {
        0x80..=0x9f => return Ok((marker, u64::from(marker & 15))),
        0xa0..=0xbf => return Ok((marker, u64::from(marker & 31))),
        0xcc | 0xd0 | 0xd9 => 1,
        0xcd | 0xd1 | 0xda | 0xdc | 0xde => 2,
        0xca | 0xce | 0xd2 | 0xdb | 0xdd | 0xdf => 4,
        0xcb | 0xcf | 0xd3 => 8,
        _ => 0,
    };
    Ok((marker, take(lua, input, width)?.iter().fold(0, |bits, byte| bits << 8 | u64::from(*byte))))
}

fn read_scalar(lua: &mut Stack<'_>, input: &mut &[u8], marker: u8, bits: u64) -> Fallible {
    match marker {
        0..=0x7f | 0xe0.. => lua.push_number((marker as i8).into()),
        0xc0 => lua.push_nil(),
        0xc2 | 0xc3 => lua.push_bool(marker == 0xc3),
        0xca => lua.push_number(f32::from_bits(bits as u32).into()),
        0xcb => lua.push_number(f64::from_bits(bits)),
        // Redis reads an unsigned 64-bit integer as a signed one.
        0xcc..=0xcf | 0xd3 => lua.push_number(bits as i64 as f64),
        0xd0 => lua.push_number((bits as i8).into()),
        0xd1 => lua.push_number((bits as i16).into()),
        0xd2 => lua.push_number((bits as i32).into()),
        0xa0..=0xbf | 0xd9..=0xdb => {
            let bytes = take(lua, input, bits as usize)?;
            lua.push_bytes(bytes)?;
        }
        _ => return Err(lua.fail("Bad data format in input.")),
    }
    Ok(())
}

fn take<'a>(lua: &mut Stack<'_>, input: &mut &'a [u8], count: usize) -> Fallible<&'a [u8]> {
    input.split_off(..count).ok_or_else(|| lua.fail("Missing bytes in input."))
}
