//! The read-only globals that are visible to a script.
//!
//! Redis patches Lua to support read-only tables. This module *seals* a table instead: the script
//! gets an empty proxy whose metatable forwards reads to the table and rejects writes. Lua's
//! registry, which scripts cannot access, maps each proxy to its table. Raw readers such as `next`
//! resolve the proxy, and raw writers such as `rawset` reject it. A script never holds a reference
//! to the underlying table.

use super::stack::{Fallible, GLOBALS, LuaType, REGISTRY, Stack, before_nul};
use super::{base, bit, json, library, msgpack, random, redis, strings, structs, tables};
use crate::registry::{READ_ONLY, RegistrySlot, select_globals};

/// The globals from Lua's base library that scripts may use.
const ALLOWED_GLOBALS: &str = "_VERSION assert collectgarbage error gcinfo getmetatable ipairs load \
    loadstring next pairs pcall rawequal rawget rawset select setmetatable tonumber tostring type \
    unpack xpcall";

/// A function that adds a library's members to the table on top of the stack.
type Installer = fn(&mut Stack<'_>);

const LIBRARIES: [(&str, Installer); 9] = [
    ("coroutine", base::install_coroutines),
    ("string", strings::install),
    ("table", tables::install),
    ("math", random::install),
    ("cjson", json::install),
    ("cmsgpack", msgpack::install),
    ("struct", structs::install),
    ("bit", bit::install),
    ("os", redis::install_os),
];

/// Builds the sandbox in a new state.
pub(super) fn build(lua: &mut Stack<'_>) -> Fallible {
    const STOCK: i32 = 1;
    const PROXY: i32 = 2;
    lua.open_libraries()?;
    lua.push_copy(GLOBALS);
    base::install(lua);
    for (name, install) in LIBRARIES {
        if lua.push_field(STOCK, name) == LuaType::Nil {
            lua.pop(1);
            lua.push_table(0);
        }
        install(lua);
        seal(lua)?;
        lua.set_field(STOCK, name);
    }
    lua.push_name("");
    lua.push_field(STOCK, "string");
    hide_metatable(lua)?;
    lua.pop(1);

    lua.push_table(0);
    seal(lua)?;
    lua.push_native(missing_global, 0);
    hide_metatable(lua)?;
    for globals in [RegistrySlot::ScriptGlobals, RegistrySlot::FunctionGlobals] {
        push_strict_table(lua);
        for name in ALLOWED_GLOBALS.split(' ').chain(LIBRARIES.map(|(name, _)| name)) {
            lua.push_field(STOCK, name);
            lua.set_field(-2, name);
        }
        lua.push_copy(PROXY);
        lua.set_field(-2, "_G");
        lua.push_table(0);
        redis::install(lua, globals == RegistrySlot::ScriptGlobals);
        define_redis(lua)?;
        lua.store_in_registry(globals);
    }
    lua.replace(GLOBALS);

    push_strict_table(lua);
    push_strict_table(lua);
    library::install(lua);
    define_redis(lua)?;
    lua.store_in_registry(RegistrySlot::LibraryGlobals);

    lua.push_native(redis::locate_error, 0);
    lua.store_in_registry(RegistrySlot::ErrorHandler);
    lua.push_name("KEYS");
    lua.store_in_registry(RegistrySlot::KeysName);
    lua.push_name("ARGV");
    lua.store_in_registry(RegistrySlot::ArgvName);
    lua.push_table(0);
    lua.store_in_registry(RegistrySlot::Chunks);
    select_globals(lua, RegistrySlot::ScriptGlobals)
}

/// Pops the `redis` library, seals it, and adds it to the globals below it. Valkey calls it
/// `server`.
fn define_redis(lua: &mut Stack<'_>) -> Fallible {
    seal(lua)?;
    lua.push_copy(-1);
    lua.set_field(-3, "server");
    lua.set_field(-2, "redis");
    Ok(())
}

/// Replaces the table on top of the stack with a read-only proxy.
fn seal(lua: &mut Stack<'_>) -> Fallible {
    let table = lua.top();
    lua.push_table(0);
    lua.push_table(0);
    lua.push_copy(table);
    lua.set_field(-2, "__index");
    lua.define(&[("__newindex", |lua| Err(lua.fail(READ_ONLY)))]);
    lua.set_metatable(-2);
    lua.push_copy(-1);
    lua.push_copy(table);
    lua.set(REGISTRY)?;
    lua.replace(table);
    Ok(())
}

/// Pops a value `v`, and hides the metatable of the value below it. `getmetatable` then returns a
/// sealed `{__index = v}` instead.
fn hide_metatable(lua: &mut Stack<'_>) -> Fallible {
    lua.push_metatable(-2);
    lua.push_table(0);
    lua.push_copy(-3);
    lua.set_field(-2, "__index");
    seal(lua)?;
    lua.set_field(-2, "__metatable");
    lua.pop(2);
    Ok(())
}

/// Pushes a table that raises an error when a missing key is read.
fn push_strict_table(lua: &mut Stack<'_>) {
    lua.push_table(0);
    lua.push_table(0);
    lua.define(&[("__index", missing_global)]);
    lua.set_metatable(-2);
}

fn missing_global(lua: &mut Stack<'_>) -> Fallible<i32> {
    let Some(name) = lua.pinned(2).map(before_nul) else {
        return Err(
            lua.fail("Second argument to luaProtectedTableError must be a string or number")
        );
    };
    Err(lua
        .fail([b"Script attempted to access nonexistent global variable '", name, b"'"].concat()))
}
