//! The functions of Lua's base library that the sandbox replaces or wraps.
//!
//! Functions such as `pcall` must not catch the error that aborts a killed or out-of-memory script.
//! Functions such as `rawset` bypass metatables, so they need their own check for read-only tables.

use super::buffer::Metered;
use super::number;
use super::stack::{ALL, DELEGATE, Fallible, LuaType, Stack, Thrown, before_nul, upvalue};
use crate::registry::RegistrySlot;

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

/// Charges for all string arguments, then delegates to the original C function. Used for variadic
/// functions that read every argument.
pub(super) fn charge_and_delegate(lua: &mut Stack<'_>) -> Fallible<i32> {
    let weight = |at| if lua.kind(at) == LuaType::String { lua.length(at) } else { 0 };
    lua.charge_argument_bytes((1..=lua.arguments()).map(weight).fold(0, usize::saturating_add))?;
    lua.spend(100 * lua.arguments() as usize).map(|()| DELEGATE)
}

fn read_raw(lua: &mut Stack<'_>) -> Fallible<i32> {
    lua.unseal(1);
    Ok(DELEGATE)
}

fn write_raw(lua: &mut Stack<'_>) -> Fallible<i32> {
    lua.check_writable(1).map(|()| DELEGATE)
}

fn pairs(lua: &mut Stack<'_>) -> Fallible<i32> {
    lua.check_type(1, LuaType::Table)?;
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

/// Implements `pcall`. As in Redis, a caught error table is returned as its `err` text.
fn pcall(lua: &mut Stack<'_>) -> Fallible<i32> {
    lua.check_any(1)?;
    lua.push_bool(true);
    if lua.call_arguments().is_ok() {
        return Ok(lua.top());
    }
    lua.check_interrupted()?;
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
    lua.check_any(2)?;
    lua.push_copy(2);
    if lua.kind(2) == LuaType::Function {
        lua.push_native(handle, 1);
    }
    let handler = lua.top();
    lua.push_bool(true);
    lua.push_copy(1);
    if lua.call_handled(0, ALL, handler).is_err() {
        lua.check_interrupted()?;
        lua.push_bool(false);
        lua.replace(handler + 1);
    }
    Ok(lua.top() - handler)
}

/// Calls a script's `xpcall` handler, unless the run has been interrupted. Lua disables the hook
/// while it handles an error raised by the hook, so a loop in the handler could never be stopped.
fn handle(lua: &mut Stack<'_>) -> Fallible<i32> {
    lua.push_copy(upvalue(1));
    lua.push_copy(1);
    if lua.call(1, 1).is_err() {
        lua.push_name("error in error handling");
    }
    Ok(1)
}

fn loadstring(lua: &mut Stack<'_>) -> Fallible<i32> {
    let source = lua.check_bytes(1)?;
    let name = lua.bytes_or(2, source)?;
    let compiled = lua.compile(source, name);
    function_or_message(lua, compiled)
}

/// Implements `load`. Reads the whole source first, so that no script code runs during parsing.
fn load(lua: &mut Stack<'_>) -> Fallible<i32> {
    let name = lua.bytes_or(2, b"=(load)")?;
    lua.check_type(1, LuaType::Function)?;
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
    lua.check_interrupted()?;
    if compiled.is_ok() {
        return Ok(1);
    }
    lua.push_nil();
    lua.push_copy(-2);
    Ok(2)
}

/// Replaces Lua's `unpack` with a version that charges for its work.
fn unpack(lua: &mut Stack<'_>) -> Fallible<i32> {
    lua.check_type(1, LuaType::Table)?;
    let first = lua.integer_or(2, 1)? as i32;
    let last = lua.integer_or(3, lua.length(1) as i64)? as i32;
    let count = (i64::from(last) - i64::from(first) + 1).max(0) as usize;
    if !lua.check_stack(count) {
        return Err(lua.fail("too many results to unpack"));
    }
    lua.spend(8 * count)?;
    (first..=last).for_each(|index| lua.push_element(1, index));
    Ok(count as i32)
}

/// Implements `tostring`. Objects are shown with a serial number, because addresses would differ
/// between runs.
fn tostring(lua: &mut Stack<'_>) -> Fallible<i32> {
    let kind = lua.argument_type(1);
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
        lua.store_in_registry(RegistrySlot::Numbered);
    }
    lua.push_from_registry(RegistrySlot::Numbered);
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

/// Implements `collectgarbage`. A script may request a collection, but cannot stop or tune the
/// collector.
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
    lua.require(lua.argument_type(1) == LuaType::Thread, 1, "coroutine expected")?;
    lua.push_copy(upvalue(1));
    let count = lua.push_arguments(1)?;
    lua.call_resuming(1, count)?;
    Ok(lua.top() - lua.arguments())
}

fn wrap(lua: &mut Stack<'_>) -> Fallible<i32> {
    lua.require(
        lua.argument_type(1) == LuaType::Function && !lua.is_native(1),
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

/// Implements the function that `coroutine.wrap` returns. Its upvalues are Lua's `resume` and the
/// coroutine.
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
