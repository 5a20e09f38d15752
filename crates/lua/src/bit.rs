//! The `bit` library: operations on signed 32-bit integers, as Lua BitOp defines them.

use super::stack::{Fallible, Stack};

pub(super) fn install(lua: &mut Stack<'_>) {
    lua.define(&[
        ("tobit", |lua| unary(lua, |a| a)),
        ("bnot", |lua| unary(lua, |a| !a)),
        ("bswap", |lua| unary(lua, u32::swap_bytes)),
        ("band", |lua| fold(lua, lua.arguments(), |a, b| a & b)),
        ("bor", |lua| fold(lua, lua.arguments(), |a, b| a | b)),
        ("bxor", |lua| fold(lua, lua.arguments(), |a, b| a ^ b)),
        ("lshift", |lua| fold(lua, 2, u32::wrapping_shl)),
        ("rshift", |lua| fold(lua, 2, u32::wrapping_shr)),
        ("arshift", |lua| fold(lua, 2, |a, b| (a as i32).wrapping_shr(b) as u32)),
        ("rol", |lua| fold(lua, 2, u32::rotate_left)),
        ("ror", |lua| fold(lua, 2, u32::rotate_right)),
        ("tohex", tohex),
    ]);
}

/// Converts an argument to 32 bits. Adding 2^52 + 2^51 rounds the number and leaves it, modulo
/// 2^32, in the low bits of the double.
fn check_bits(lua: &mut Stack<'_>, at: i32) -> Fallible<u32> {
    Ok((lua.check_number(at)? + (3_u64 << 51) as f64).to_bits() as u32)
}

fn unary(lua: &mut Stack<'_>, apply: fn(u32) -> u32) -> Fallible<i32> {
    let bits = apply(check_bits(lua, 1)?);
    lua.push_number(f64::from(bits as i32));
    Ok(1)
}

fn fold(lua: &mut Stack<'_>, count: i32, apply: fn(u32, u32) -> u32) -> Fallible<i32> {
    let mut bits = check_bits(lua, 1)?;
    for at in (2..=count).rev() {
        bits = apply(bits, check_bits(lua, at)?);
    }
    lua.push_number(f64::from(bits as i32));
    Ok(1)
}

fn tohex(lua: &mut Stack<'_>) -> Fallible<i32> {
    let bits = check_bits(lua, 1)?;
    let width = if lua.arguments() < 2 { 8 } else { check_bits(lua, 2)? as i32 };
    let digits = if width < 0 { format!("{bits:08X}") } else { format!("{bits:08x}") };
    lua.push_name(&digits[8 - width.unsigned_abs().min(8) as usize..]);
    Ok(1)
}
