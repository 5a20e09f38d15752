//! Interruptible versions of the potentially slow functions of the `string` library.

use std::ops::Range;

use super::base::charge_and_delegate;
use super::buffer::Metered;
use super::pattern::{Captured, LuaMatcher};
use super::stack::{Fallible, LuaType, Stack, before_nul, upvalue};

/// The number of bytes that `rep`, `upper`, `lower` and `reverse` produce per step. The run can be
/// interrupted between steps.
const BLOCK_BYTES: usize = 4096;

pub(super) fn install(lua: &mut Stack<'_>) {
    lua.define(&[
        ("find", find),
        ("match", first_match),
        ("gmatch", gmatch),
        ("gfind", gmatch),
        ("gsub", gsub),
        ("rep", rep),
        ("upper", |lua| change_case(lua, <[u8]>::to_ascii_uppercase)),
        ("lower", |lua| change_case(lua, <[u8]>::to_ascii_lowercase)),
        ("reverse", reverse),
        ("format", charge_and_delegate),
        ("char", charge_and_delegate),
    ]);
}

fn rep(lua: &mut Stack<'_>) -> Fallible<i32> {
    let text = lua.check_bytes(1)?;
    let times = (lua.check_integer(2)? as i32).max(0) as usize;
    let total = text.len().saturating_mul(times);
    lua.reserve(total)?;
    let several = text.repeat(times.min(BLOCK_BYTES / text.len().max(1)));
    let block = if several.is_empty() { text } else { &several };
    lua.push_built(|lua, out| {
        while out.written().len() < total {
            out.put(lua, &block[..block.len().min(total - out.written().len())])?;
        }
        Ok(())
    })
}

fn change_case(lua: &mut Stack<'_>, change: fn(&[u8]) -> Vec<u8>) -> Fallible<i32> {
    let mut blocks = lua.check_bytes(1)?.chunks(BLOCK_BYTES);
    lua.push_built(|lua, out| blocks.try_for_each(|block| out.put(lua, &change(block))))
}

fn reverse(lua: &mut Stack<'_>) -> Fallible<i32> {
    let mut blocks = lua.check_bytes(1)?.rchunks(BLOCK_BYTES);
    let reversed = |block: &[u8]| Vec::from_iter(block.iter().rev().copied());
    lua.push_built(|lua, out| blocks.try_for_each(|block| out.put(lua, &reversed(block))))
}

/// Validates and returns the arguments of a search: the text, the pattern and the start offset.
fn check_search_arguments<'a>(lua: &mut Stack<'a>) -> Fallible<(&'a [u8], &'a [u8], usize)> {
    let (text, pattern) = (lua.check_bytes(1)?, lua.check_bytes(2)?);
    lua.spend(4 * pattern.len())?;
    let (start, length) = (lua.integer_or(3, 1)?, text.len() as i64);
    let from = if start < 0 { start + length } else { start - 1 };
    Ok((text, pattern, from.clamp(0, length) as usize))
}

/// Returns a matcher, and whether its pattern is anchored.
fn prepare<'a>(text: &'a [u8], pattern: &'a [u8]) -> (LuaMatcher<'a>, bool) {
    let rest = pattern.strip_prefix(b"^");
    (LuaMatcher::new(text, rest.unwrap_or(pattern)), rest.is_some())
}

fn find(lua: &mut Stack<'_>) -> Fallible<i32> {
    let (text, pattern, from) = check_search_arguments(lua)?;
    let (mut matcher, anchored) = prepare(text, pattern);
    let is_special = |byte| b"^$*+?.([%-".contains(byte);
    let found = if lua.is_true(4) || !before_nul(pattern).iter().any(is_special) {
        let offset = memchr::memmem::find(&text[from..], pattern);
        offset.map(|offset| from + offset..from + offset + pattern.len())
    } else {
        matcher.search(lua, from, anchored)?
    };
    let Some(found) = found else {
        lua.push_nil();
        return Ok(1);
    };
    lua.push_number((found.start + 1) as f64);
    lua.push_number(found.end as f64);
    Ok(2 + push_captures(lua, &matcher, &found, matcher.captures())?)
}

fn first_match(lua: &mut Stack<'_>) -> Fallible<i32> {
    let (text, pattern, from) = check_search_arguments(lua)?;
    let (mut matcher, anchored) = prepare(text, pattern);
    let Some(found) = matcher.search(lua, from, anchored)? else {
        lua.push_nil();
        return Ok(1);
    };
    push_captures(lua, &matcher, &found, matcher.captures().max(1))
}

fn gmatch(lua: &mut Stack<'_>) -> Fallible<i32> {
    for at in [1, 2] {
        lua.check_bytes(at)?;
        lua.push_copy(at);
    }
    lua.push_number(0.0);
    lua.push_native(next_match, 3);
    Ok(1)
}

/// Implements the iterator that `gmatch` returns. Its upvalues are the text, the pattern and the
/// offset.
fn next_match(lua: &mut Stack<'_>) -> Fallible<i32> {
    let [text, pattern] = [1, 2].map(|number| lua.pinned(upvalue(number)).unwrap_or_default());
    let from = lua.number(upvalue(3)) as usize;
    let mut matcher = LuaMatcher::new(text, pattern);
    let Some(found) = matcher.search(lua, from, false)? else {
        return Ok(0);
    };
    lua.push_number(found.end.max(found.start + 1) as f64);
    lua.replace(upvalue(3));
    push_captures(lua, &matcher, &found, matcher.captures().max(1))
}

fn gsub(lua: &mut Stack<'_>) -> Fallible<i32> {
    let (text, pattern) = (lua.check_bytes(1)?, lua.check_bytes(2)?);
    let most = lua.integer_or(4, i32::MAX.into())? as i32;
    let template = lua.pinned(3);
    let is_computed = matches!(lua.argument_type(3), LuaType::Function | LuaType::Table);
    lua.require(template.is_some() || is_computed, 3, "string/function/table expected")?;
    let (mut matcher, anchored) = prepare(text, pattern);
    let most = if anchored { most.min(1) } else { most };
    let (mut count, mut from, mut copied) = (0, 0, 0);
    lua.push_built(|lua, out| {
        while count < most
            && let Some(found) = matcher.search(lua, from, anchored)?
        {
            out.put(lua, &text[copied..found.start])?;
            let whole = &text[found.clone()];
            if let Some(template) = template {
                expand(lua, out, template, whole, |lua, number| {
                    matcher.capture(lua, number, &found)
                })?;
            } else {
                push_replacement(lua, &matcher, &found)?;
                out.put(lua, lua.bytes(-1).unwrap_or(whole))?;
                lua.pop(1);
            }
            (count, from, copied) = (count + 1, found.end.max(found.start + 1), found.end);
        }
        out.put(lua, &text[copied..])
    })?;
    lua.push_number(count.into());
    Ok(2)
}

/// Writes a replacement template, substituting `%0` to `%9`.
fn expand<'a>(
    lua: &mut Stack<'_>,
    out: &mut Metered<'_>,
    mut template: &[u8],
    whole: &[u8],
    capture: impl Fn(&mut Stack<'_>, usize) -> Fallible<Captured<'a>>,
) -> Fallible {
    while let Some(at) = memchr::memchr(b'%', template) {
        lua.spend(16)?;
        out.put(lua, &template[..at])?;
        match template.get(at + 1).copied().unwrap_or(0) {
            b'0' => out.put(lua, whole)?,
            digit @ b'1'..=b'9' => match capture(lua, usize::from(digit - b'1'))? {
                Captured::Bytes(bytes) => out.put(lua, bytes)?,
                Captured::Position(at) => out.put(lua, at.to_string().as_bytes())?,
            },
            byte => out.put(lua, &[byte])?,
        }
        template = template.get(at + 2..).unwrap_or_default();
    }
    out.put(lua, template)
}

/// Pushes the replacement for a match by calling the function, or indexing the table, that was
/// passed to `gsub`.
fn push_replacement(
    lua: &mut Stack<'_>,
    matcher: &LuaMatcher<'_>,
    found: &Range<usize>,
) -> Fallible {
    if lua.kind(3) == LuaType::Table {
        push_captures(lua, matcher, found, 1)?;
        lua.look_up(3)?;
    } else {
        lua.push_copy(3);
        let count = push_captures(lua, matcher, found, matcher.captures().max(1))?;
        lua.call(count, 1)?;
    }
    if lua.is_true(-1) && lua.bytes(-1).is_none() {
        return Err(lua.fail(format!("invalid replacement value (a {})", lua.kind(-1).name())));
    }
    Ok(())
}

fn push_captures(
    lua: &mut Stack<'_>,
    matcher: &LuaMatcher<'_>,
    found: &Range<usize>,
    count: usize,
) -> Fallible<i32> {
    if !lua.check_stack(count) {
        return Err(lua.fail("stack overflow (too many captures)"));
    }
    for number in 0..count {
        match matcher.capture(lua, number, found)? {
            Captured::Bytes(bytes) => lua.push_bytes(bytes)?,
            Captured::Position(at) => lua.push_number(at as f64),
        }
    }
    Ok(count as i32)
}
