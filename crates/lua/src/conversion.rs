//! Conversion between RESP replies and Lua values, following the Redis Lua API reference.

use super::buffer::Metered;
use super::number;
use super::stack::{Fallible, LuaType, Stack, before_nul};
use crate::stack::Thrown;

/// The maximum nesting depth of a script's result. A table nested deeper is replaced with an error.
const DEPTH_MAX: usize = 1000;

/// Consumes one reply from `input` and pushes it as a Lua value.
pub(super) fn push_reply(lua: &mut Stack<'_>, input: &mut &[u8]) -> Fallible {
    let Some((type_byte, body)) = take_item(input) else {
        return Err(raise_error_reply(lua, "The command's reply is malformed"));
    };
    match (type_byte, body) {
        (_, None) => lua.push_bool(false),
        (b':', Some(body)) => lua.push_number(integer(body) as f64),
        (b'$', Some(body)) => lua.push_bytes(body)?,
        (b'+', Some(body)) => push_tagged(lua, "ok", body)?,
        (b'(', Some(body)) => push_tagged(lua, "big_number", body)?,
        (b'#', Some(body)) => lua.push_bool(body == b"t"),
        (b'-', Some(body)) => {
            push_error(lua, body)?;
            lua.push_bool(true);
            lua.set_field(-2, "ignore_error_stats_update");
        }
        (b',', Some(body)) => {
            lua.push_table(0);
            lua.push_number(String::from_utf8_lossy(body).parse().unwrap_or(0.0));
            lua.set_field(-2, "double");
        }
        (b'=', Some(body)) => {
            lua.push_table(0);
            push_tagged(lua, "string", body.get(4..).unwrap_or_default())?;
            lua.push_bytes(body.get(..3).unwrap_or_default())?;
            lua.set_field(-2, "format");
            lua.set_field(-2, "verbatim_string");
        }
        (b'*' | b'>' | b'%' | b'~' | b'|', Some(body)) => {
            push_aggregate(lua, type_byte, integer(body) as i32, input)?
        }
        _ => lua.push_nil(),
    }
    lua.spend(16)
}

/// Pushes `{tag = text}`.
pub(super) fn push_tagged(lua: &mut Stack<'_>, tag: &str, text: &[u8]) -> Fallible {
    lua.push_table(0);
    lua.push_bytes(text)?;
    lua.set_field(-2, tag);
    Ok(())
}

/// Pushes `{err = text}`. A single-word text has no error code, so it is prefixed with `ERR`.
pub(super) fn push_error(lua: &mut Stack<'_>, text: &[u8]) -> Fallible {
    let (code, message) =
        memchr::memchr(b' ', text).map_or((&b"ERR "[..], text), |at| text.split_at(at + 1));
    let start = message.iter().take_while(|byte| is_break(byte)).count();
    push_tagged(lua, "err", &[code, without_final_breaks(&message[start..])].concat())
}

/// Sanitises `text` for an error reply: cuts it at the first NUL and makes it a single line.
pub(super) fn error_line(text: &[u8]) -> Vec<u8> {
    one_line(without_final_breaks(before_nul(text)))
}

fn push_aggregate(lua: &mut Stack<'_>, type_byte: u8, count: i32, input: &mut &[u8]) -> Fallible {
    if !lua.can_recurse() {
        return Err(raise_error_reply(lua, "reached lua stack limit"));
    }
    if matches!(type_byte, b'*' | b'>') {
        lua.push_table(count as usize);
        for index in 1..=count {
            push_reply(lua, input)?;
            lua.set_element(-2, index);
        }
        return Ok(());
    }
    lua.push_table(0);
    lua.push_table(0);
    for _ in 0..count {
        push_reply(lua, input)?;
        match type_byte {
            b'~' => lua.push_bool(true),
            _ => push_reply(lua, input)?,
        }
        lua.set(-3)?;
    }
    lua.set_field(-2, if type_byte == b'~' { "set" } else { "map" });
    if type_byte == b'|' {
        // RESP3 attributes are hidden from scripts.
        lua.pop(1);
        return push_reply(lua, input);
    }
    Ok(())
}

/// Consumes a RESP type byte and its line or bulk string. The body is `None` for a RESP2 null.
///
/// The input is a complete reply that this node has encoded. The parsers of the `resp` crate are
/// for other servers' replies, and that crate is in a higher layer than this one.
fn take_item<'a>(input: &mut &'a [u8]) -> Option<(u8, Option<&'a [u8]>)> {
    let type_byte = *input.split_off_first()?;
    let mut body = input.split_off(..input.iter().position(|byte| *byte == b'\r')?)?;
    input.split_off(..2)?;
    if matches!(type_byte, b'$' | b'*') && body == b"-1" {
        return Some((type_byte, None));
    }
    if matches!(type_byte, b'$' | b'=') {
        body = input.split_off(..integer(body) as usize)?;
        input.split_off(..2)?;
    }
    Some((type_byte, Some(body)))
}

fn integer(text: &[u8]) -> i64 {
    let (sign, digits) = text.strip_prefix(b"-").map_or((1, text), |digits| (-1, digits));
    let append = |sum: i64, digit: &u8| sum.wrapping_mul(10).wrapping_add(i64::from(digit & 15));
    digits.iter().fold(0, append).wrapping_mul(sign)
}

fn is_break(byte: &u8) -> bool {
    matches!(byte, b'\r' | b'\n')
}

fn without_final_breaks(text: &[u8]) -> &[u8] {
    &text[..text.iter().rposition(|byte| !is_break(byte)).map_or(0, |at| at + 1)]
}

fn one_line(text: &[u8]) -> Vec<u8> {
    text.iter().map(|byte| if is_break(byte) { b' ' } else { *byte }).collect()
}

/// An encoder of a script's result as a RESP reply. It uses raw table access, so no script code
/// runs during encoding.
pub(super) struct ResultWriter<'a> {
    pub out: Metered<'a>,
    /// Whether the client uses RESP3.
    pub resp3: bool,
}

impl ResultWriter<'_> {
    /// Pops the top value and writes it.
    pub(crate) fn value(&mut self, lua: &mut Stack<'_>, depth: usize) -> Fallible {
        let at = lua.top();
        let result = match lua.kind(at) {
            LuaType::Table if depth < DEPTH_MAX && lua.can_recurse() => {
                self.table(lua, at, depth + 1)
            }
            kind => self.scalar(lua, kind),
        };
        lua.truncate(at - 1);
        result
    }

    pub(crate) fn line(&mut self, lua: &Stack<'_>, type_byte: u8, text: &[u8]) -> Fallible {
        self.out.put(lua, &[type_byte])?;
        self.out.put(lua, text)?;
        self.out.put(lua, b"\r\n")
    }

    fn scalar(&mut self, lua: &Stack<'_>, kind: LuaType) -> Fallible {
        let has_booleans = lua.settings().resp3.get();
        match kind {
            LuaType::String => self.bulk(lua, b'$', lua.bytes(-1).unwrap_or_default()),
            LuaType::Number => self.count(lua, b':', number::truncate(lua.number(-1))),
            LuaType::Boolean if has_booleans && self.resp3 => {
                self.line(lua, b'#', if lua.is_true(-1) { b"t" } else { b"f" })
            }
            LuaType::Boolean if has_booleans || lua.is_true(-1) => {
                self.count(lua, b':', lua.is_true(-1).into())
            }
            LuaType::Table => self.line(lua, b'-', b"ERR reached lua stack limit"),
            _ => self.out.put(lua, if self.resp3 { b"_\r\n" } else { b"$-1\r\n" }),
        }
    }

    fn table(&mut self, lua: &mut Stack<'_>, at: i32, depth: usize) -> Fallible {
        lua.spend(200)?;
        if self.tagged(lua, at)? {
            return Ok(());
        }
        let is_map = has_field(lua, at, "map", LuaType::Table);
        if is_map || has_field(lua, at, "set", LuaType::Table) {
            return self.entries(lua, is_map, depth);
        }
        let length = leading_elements(lua, at)?;
        self.count(lua, b'*', length.into())?;
        for index in 1..=length {
            lua.push_element(at, index);
            self.value(lua, depth)?;
        }
        Ok(())
    }

    /// Writes a table that represents a single value, such as `{ok = ...}`. Returns false for any
    /// other table.
    fn tagged(&mut self, lua: &mut Stack<'_>, at: i32) -> Fallible<bool> {
        if has_field(lua, at, "err", LuaType::String) {
            self.line(lua, b'-', &error_line(lua.bytes(-1).unwrap_or_default()))?;
        } else if has_field(lua, at, "ok", LuaType::String) {
            self.line(lua, b'+', &one_line(before_nul(lua.bytes(-1).unwrap_or_default())))?;
        } else if has_field(lua, at, "double", LuaType::Number) {
            self.line_or_bulk(lua, b',', &number::format_double(lua.number(-1)))?;
        } else if has_field(lua, at, "big_number", LuaType::String) {
            self.line_or_bulk(lua, b'(', &one_line(lua.bytes(-1).unwrap_or_default()))?;
        } else if has_field(lua, at, "verbatim_string", LuaType::Table)
            && has_field(lua, at + 1, "format", LuaType::String)
            && has_field(lua, at + 1, "string", LuaType::String)
        {
            let [format, text] = [-2, -1].map(|at| lua.bytes(at).unwrap_or_default());
            if self.resp3 {
                let format = before_nul(&format[..format.len().min(3)]);
                self.bulk(lua, b'=', &[format, &b"   :"[format.len()..], text].concat())?;
            } else {
                self.bulk(lua, b'$', text)?;
            }
        } else {
            lua.truncate(at);
            return Ok(false);
        }
        lua.step().map(|()| true)
    }

    /// Writes the table on top of the stack as a map or a set.
    fn entries(&mut self, lua: &mut Stack<'_>, is_map: bool, depth: usize) -> Fallible {
        let pairs = lua.flatten()?;
        match (self.resp3, is_map) {
            (true, _) => self.count(lua, if is_map { b'%' } else { b'~' }, pairs.into()),
            (false, _) => self.count(lua, b'*', i64::from(pairs) << u8::from(is_map)),
        }?;
        for index in (1..=2 * pairs).step_by(if is_map { 1 } else { 2 }) {
            lua.push_element(-1, index);
            self.value(lua, depth)?;
        }
        Ok(())
    }

    fn count(&mut self, lua: &Stack<'_>, type_byte: u8, count: i64) -> Fallible {
        self.line(lua, type_byte, itoa::Buffer::new().format(count).as_bytes())
    }

    fn bulk(&mut self, lua: &Stack<'_>, type_byte: u8, bytes: &[u8]) -> Fallible {
        self.count(lua, type_byte, bytes.len() as i64)?;
        self.out.put(lua, bytes)?;
        self.out.put(lua, b"\r\n")
    }

    fn line_or_bulk(&mut self, lua: &Stack<'_>, type_byte: u8, text: &[u8]) -> Fallible {
        if self.resp3 { self.line(lua, type_byte, text) } else { self.bulk(lua, b'$', text) }
    }
}

/// Pushes a field and returns true if the field has type `kind`. Otherwise pushes nothing.
fn has_field(lua: &mut Stack<'_>, table: i32, name: &str, kind: LuaType) -> bool {
    let found = lua.push_field(table, name) == kind;
    if !found {
        lua.pop(1);
    }
    found
}

/// Returns the number of elements before the first nil in the table on top of the stack.
fn leading_elements(lua: &mut Stack<'_>, table: i32) -> Fallible<i32> {
    let mut count = 0;
    loop {
        lua.push_element(table, count + 1);
        let kind = lua.kind(-1);
        lua.truncate(table);
        if kind == LuaType::Nil {
            return Ok(count);
        }
        lua.spend(16)?;
        count += 1;
    }
}

/// Raises `{err = "ERR message"}`.
#[cold]
pub(super) fn raise_error_reply(lua: &mut Stack<'_>, message: &str) -> Thrown {
    lua.truncate(0);
    lua.push_table(0);
    lua.define_text("err", &format!("ERR {message}"));
    Thrown
}
