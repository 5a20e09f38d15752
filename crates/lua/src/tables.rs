//! An interruptible version of the `table` library. Even small tables need this: a sparse table
//! with 30 elements can have a length of a billion.

use super::stack::{DELEGATE, Fallible, LuaType, Stack, upvalue};

pub(super) fn install(lua: &mut Stack<'_>) {
    lua.define(&[
        ("insert", insert),
        ("remove", remove),
        ("concat", concat),
        ("sort", sort),
        ("maxn", maxn),
        ("foreach", foreach),
        ("foreachi", foreach),
    ]);
}

/// Table traversals shared by the encoders.
impl Stack<'_> {
    /// Replaces the table on top of the stack with a flat list of its keys and values. Returns the
    /// number of pairs.
    ///
    /// A weak table could lose entries between counting and writing them, but the list cannot.
    pub(crate) fn flatten(&mut self) -> Fallible<i32> {
        let table = self.top();
        self.unseal(table);
        self.push_table(16);
        self.push_nil();
        let mut pairs = 0;
        while self.advance(table)? {
            pairs += 1;
            self.push_copy(-2);
            self.set_element(table + 1, 2 * pairs - 1);
            self.set_element(table + 1, 2 * pairs);
        }
        self.replace(table);
        Ok(pairs)
    }

    /// Returns a table's key count and highest key, or `None` unless all keys are positive
    /// integers. The encoders use this to decide whether a table is an array.
    pub(crate) fn indices(&mut self, table: i32) -> Fallible<Option<(i32, i32)>> {
        let (mut count, mut highest) = (0, 0);
        self.push_nil();
        while self.advance(table)? {
            let key = if self.kind(-2) == LuaType::Number { self.number(-2) } else { 0.0 };
            if key < 1.0 || f64::from(key as i32) != key {
                self.pop(2);
                return Ok(None);
            }
            (count, highest) = (count + 1, highest.max(key as i32));
            self.pop(1);
        }
        Ok(Some((count, highest)))
    }
}

/// Returns the length of the table in the first argument. The length is limited so that the sum of
/// two indices fits in an `i32`.
fn check_length(lua: &mut Stack<'_>) -> Fallible<i32> {
    lua.check_type(1, LuaType::Table)?;
    let length = lua.length(1);
    lua.require(length < 1 << 30, 1, "array too big")?;
    Ok(length as i32)
}

fn shift(lua: &mut Stack<'_>, from: i32, to: i32) -> Fallible {
    lua.push_element(1, from);
    lua.set_element(1, to);
    lua.step()
}

fn insert(lua: &mut Stack<'_>) -> Fallible<i32> {
    let end = check_length(lua)? + 1;
    let place = match lua.arguments() {
        2 => end,
        3 => lua.check_integer(2)? as i32,
        _ => return Err(lua.fail("wrong number of arguments to 'insert'")),
    };
    lua.check_writable(1)?;
    (place..end).rev().try_for_each(|index| shift(lua, index, index + 1))?;
    lua.push_copy(lua.arguments());
    lua.set_element(1, place);
    Ok(0)
}

fn remove(lua: &mut Stack<'_>) -> Fallible<i32> {
    let last = check_length(lua)?;
    let place = lua.integer_or(2, last.into())? as i32;
    if !(1..=last).contains(&place) {
        return Ok(0);
    }
    lua.push_element(1, place);
    (place..last).try_for_each(|index| shift(lua, index + 1, index))?;
    lua.push_nil();
    lua.set_element(1, last);
    Ok(1)
}

fn concat(lua: &mut Stack<'_>) -> Fallible<i32> {
    let separator = lua.bytes_or(2, b"")?;
    let length = check_length(lua)?;
    let first = lua.integer_or(3, 1)? as i32;
    let last = lua.integer_or(4, length.into())? as i32;
    lua.push_built(|lua, out| {
        for index in first..=last {
            lua.push_element(1, index);
            let Some(element) = lua.bytes(-1) else {
                let kind = lua.kind(-1).name();
                return Err(lua.fail(format!(
                    "invalid value ({kind}) at index {index} in table for 'concat'"
                )));
            };
            out.put(lua, element)?;
            out.put(lua, if index < last { separator } else { b"" })?;
            lua.pop(1);
            lua.spend(40)?;
        }
        Ok(())
    })
}

fn maxn(lua: &mut Stack<'_>) -> Fallible<i32> {
    lua.check_type(1, LuaType::Table)?;
    let mut highest = 0.0;
    lua.push_nil();
    while lua.advance(1)? {
        lua.pop(1);
        if lua.kind(-1) == LuaType::Number && lua.number(-1) > highest {
            highest = lua.number(-1);
        }
    }
    lua.push_number(highest);
    Ok(1)
}

/// Implements `table.sort`, charging each comparison as work so that it can be interrupted.
/// Delegates to Lua's own sort, so that equal elements end up in the same order as in Redis.
fn sort(lua: &mut Stack<'_>) -> Fallible<i32> {
    check_length(lua)?;
    if lua.is_omitted(2) {
        lua.push_less_than();
        if lua.top() > 2 {
            lua.replace(2);
        }
    } else {
        meter_callback(lua);
    }
    Ok(DELEGATE)
}

fn foreach(lua: &mut Stack<'_>) -> Fallible<i32> {
    lua.unseal(1);
    meter_callback(lua);
    Ok(DELEGATE)
}

/// Wraps a C callback so that its calls are charged as work. The instruction hook does not fire
/// when one C function calls another.
fn meter_callback(lua: &mut Stack<'_>) {
    if lua.is_native(2) {
        lua.push_copy(2);
        lua.push_native(call_metered, 1);
        lua.replace(2);
    }
}

fn call_metered(lua: &mut Stack<'_>) -> Fallible<i32> {
    lua.push_copy(upvalue(1));
    let count = lua.push_arguments(1)?;
    lua.call(count, 1).map(|()| 1)
}
