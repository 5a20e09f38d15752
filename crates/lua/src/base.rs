//! The functions of Lua's base library that the sandbox replaces or guards.
//!
//! Those that catch errors let the end of a run pass. Those with raw access respect seals.

use super::buffer::Metered;
use super::number;
use super::sandbox::Fixture;
use super::stack::{ALL, DELEGATE, Fallible, LuaType, Stack, Thrown, before_nul, upvalue};

pub(super) fn install(lua: &mut Stack<'_>) {
    lua.push_field(-1, "next");
    lua.push_copy(-1);
    lua.push_native(read_raw, 1);
    lua.push_native(pairs, 2);
    lua.set_field(-2, "pairs");
    lua.define(&[
        ("next", read_raw),
        ("rawget", read_raw),
        ("rawset", write_raw),
        ("setmetatable", write_raw),
        ("getmetatable", getmetatable),
        ("pcall", pcall),
        ("xpcall", xpcall),
        ("loadstring", loadstring),
        ("load", load),
        ("unpack", unpack),
        ("tostring", tostring),
        ("collectgarbage", collectgarbage),
    ]);
}

pub(super) fn install_coroutines(lua: &mut Stack<'_>) {
    lua.push_field(-1, "resume");
    lua.push_field(-2, "create");
    lua.push_native(wrap, 2);
    lua.set_field(-2, "wrap");
    lua.define(&[("resume", resume)]);
}

/// Guards a C function that reads each of any number of strings.
pub(super) fn weighed(lua: &mut Stack<'_>) -> Fallible<i32> {
    let weight = |at| if lua.kind(at) == LuaType::String { lua.length(at) } else { 0 };
    lua.weigh((1..=lua.arguments()).map(weight).fold(0, usize::saturating_add))?;
    lua.spend(100 * lua.arguments() as usize).map(|()| DELEGATE)
}

fn read_raw(lua: &mut Stack<'_>) -> Fallible<i32> {
    lua.unseal(1);
    Ok(DELEGATE)
}

fn write_raw(lua: &mut Stack<'_>) -> Fallible<i32> {
    lua.need_writable(1).map(|()| DELEGATE)
}

fn pairs(lua: &mut Stack<'_>) -> Fallible<i32> {
    lua.need(1, LuaType::Table)?;
    let next = if lua.is_sealed(1) { 2 } else { 1 };
    lua.push_copy(upvalue(next));
    lua.push_copy(1);
    lua.push_nil();
    Ok(3)
}

fn getmetatable(lua: &mut Stack<'_>) -> Fallible<i32> {
    if !lua.is_sealed(1) {
        return Ok(DELEGATE);
    }
    lua.push_metatable(1);
    lua.push_field(-1, "__metatable");
    Ok(1)
}

/// As in Redis, an error table is caught as its text.
fn pcall(lua: &mut Stack<'_>) -> Fallible<i32> {
    lua.need_any(1)?;
    lua.push_bool(true);
    if lua.call_arguments().is_ok() {
        return Ok(lua.top());
    }
    lua.alive()?;
    if lua.kind(-1) == LuaType::Table
        && !matches!(lua.push_field(-1, "err"), LuaType::String | LuaType::Number)
    {
        lua.pop(1);
    }
    lua.push_bool(false);
    lua.push_copy(-2);
    Ok(2)
}

fn xpcall(lua: &mut Stack<'_>) -> Fallible<i32> {
    lua.need_any(2)?;
    lua.push_copy(2);
    if lua.kind(2) == LuaType::Function {
        lua.push_native(handle, 1);
    }
    let handler = lua.top();
    lua.push_bool(true);
    lua.push_copy(1);
    if lua.call_handled(0, ALL, handler).is_err() {
        lua.alive()?;
        lua.push_bool(false);
        lua.replace(handler + 1);
    }
    Ok(lua.top() - handler)
}

/// Calls a script's error handler, but not at the end of a run: Lua has no hook in the handler of
/// an error that the hook raised, so a loop there could never be stopped.
fn handle(lua: &mut Stack<'_>) -> Fallible<i32> {
    lua.push_copy(upvalue(1));
    lua.push_copy(1);
    if lua.call(1, 1).is_err() {
        lua.push_name("error in error handling");
    }
    Ok(1)
}

fn loadstring(lua: &mut Stack<'_>) -> Fallible<i32> {
    let source = lua.need_bytes(1)?;
    let name = lua.bytes_or(2, source)?;
    let compiled = lua.compile(source, name);
    function_or_message(lua, compiled)
}

/// Reads all pieces first, so that no script runs while the parser is at work.
fn load(lua: &mut Stack<'_>) -> Fallible<i32> {
    let name = lua.bytes_or(2, b"=(load)")?;
    lua.need(1, LuaType::Function)?;
    let mut bytes = Vec::new();
    let mut source = Metered::new(lua.budget(), &mut bytes);
    let compiled = loop {
        lua.push_copy(1);
        if lua.call(0, 1).is_err() {
            break Err(Thrown);
        }
        match lua.bytes(-1) {
            Some(piece) if !piece.is_empty() => source.put(lua, piece)?,
            None if lua.kind(-1) != LuaType::Nil => {
                break Err(lua.fail("reader function must return a string"));
            }
            _ => break lua.compile(source.written(), name),
        }
        lua.pop(1);
    };
    function_or_message(lua, compiled)
}

fn function_or_message(lua: &mut Stack<'_>, compiled: Fallible) -> Fallible<i32> {
    lua.alive()?;
    if compiled.is_ok() {
        return Ok(1);
    }
    lua.push_nil();
    lua.push_copy(-2);
    Ok(2)
}

/// Replaces Lua's `unpack` with one that counts its work.
fn unpack(lua: &mut Stack<'_>) -> Fallible<i32> {
    lua.need(1, LuaType::Table)?;
    let first = lua.integer_or(2, 1)? as i32;
    let last = lua.integer_or(3, lua.length(1) as i64)? as i32;
    let count = (i64::from(last) - i64::from(first) + 1).max(0) as usize;
    if !lua.has_room(count) {
        return Err(lua.fail("too many results to unpack"));
    }
    lua.spend(8 * count)?;
    (first..=last).for_each(|index| lua.push_element(1, index));
    Ok(count as i32)
}

/// Shows an object with a serial number. Its address would differ from run to run.
fn tostring(lua: &mut Stack<'_>) -> Fallible<i32> {
    let kind = lua.given(1);
    if kind == LuaType::Number {
        return lua.push_bytes(&number::print(lua.number(1), 14)).map(|()| 1);
    }
    if !matches!(kind, LuaType::Table | LuaType::Function | LuaType::Thread)
        || lua.push_metatable(1) && lua.push_field(-1, "__tostring") != LuaType::Nil
    {
        return Ok(DELEGATE);
    }
    let numbered = &lua.settings().numbered;
    if numbered.get() == 0 {
        lua.push_table(0);
        lua.push_table(0);
        lua.define_text("__mode", "k");
        lua.set_metatable(-2);
        lua.keep(Fixture::Numbered);
    }
    lua.push_fixture(Fixture::Numbered);
    let numbers = lua.top();
    lua.push_copy(1);
    if lua.get(numbers) == LuaType::Nil {
        numbered.set(numbered.get() + 1);
        lua.push_number(numbered.get() as f64);
        lua.push_copy(1);
        lua.push_copy(-2);
        lua.set(numbers)?;
    }
    lua.push_name(&format!("{}: 0x{:012x}", kind.name(), lua.number(-1) as u64));
    Ok(1)
}

/// A script may ask for a collection, but it cannot stop or tune the collector.
fn collectgarbage(lua: &mut Stack<'_>) -> Fallible<i32> {
    match before_nul(lua.bytes_or(1, b"collect")?) {
        b"collect" => lua.collect().map(|()| lua.push_number(0.0))?,
        b"step" => lua.collect().map(|()| lua.push_bool(true))?,
        b"stop" | b"restart" => lua.push_number(0.0),
        b"setpause" | b"setstepmul" => lua.push_number(200.0),
        _ => return Ok(DELEGATE),
    }
    Ok(1)
}

fn resume(lua: &mut Stack<'_>) -> Fallible<i32> {
    lua.require(lua.given(1) == LuaType::Thread, 1, "coroutine expected")?;
    lua.push_copy(upvalue(1));
    let count = lua.push_arguments(1)?;
    lua.call_resuming(1, count)?;
    Ok(lua.top() - lua.arguments())
}

fn wrap(lua: &mut Stack<'_>) -> Fallible<i32> {
    lua.require(
        lua.given(1) == LuaType::Function && !lua.is_native(1),
        1,
        "Lua function expected",
    )?;
    lua.push_copy(upvalue(1));
    lua.push_copy(upvalue(2));
    lua.push_copy(1);
    lua.call(1, 1)?;
    lua.push_native(resume_wrapped, 2);
    Ok(1)
}

/// Its upvalues are Lua's `resume` and the coroutine.
fn resume_wrapped(lua: &mut Stack<'_>) -> Fallible<i32> {
    lua.push_copy(upvalue(1));
    lua.push_copy(upvalue(2));
    let count = lua.push_arguments(1)?;
    lua.call_resuming(upvalue(2), count + 1)?;
    if lua.is_true(count + 1) {
        return Ok(lua.top() - count - 1);
    }
    Err(lua.bytes(-1).map(<[u8]>::to_vec).map_or(Thrown, |message| lua.fail(message)))
}
