//! Runs the top-level code of a `FUNCTION LOAD` library, and implements `redis.register_function`.
//!
//! A function can modify its library's local variables. Redis preserves such changes, but here they
//! would differ between threads and between retries of a call. The top-level code therefore runs
//! again before each call, so every call sees the variables as `FUNCTION LOAD` left them.

use super::stack::{Fallible, LuaType, Stack};
use super::{FunctionInfo, Host, ScriptFlags, Stop, redis};
use crate::conversion::raise_error_reply;
use crate::registry::{RegistrySlot, select_globals};
use crate::settings::Registration;
use smallvec::SmallVec;
use std::collections::BTreeSet;

pub(super) const BAD_NAME: &str = "Library names can only contain letters, numbers, or \
    underscores(_) and must be at least one character long";

/// The maximum number of polls while `FUNCTION LOAD` runs a library's top-level code, after which
/// the load times out: about 50 ms, or less if the code creates large values.
pub(super) const LOAD_POLLS_MAX: usize = 2000;

/// The host used during a load. It limits the number of polls, so a load has the same outcome on
/// fast and slow machines. A few instructions take far longer than their estimated cost, so it also
/// checks the caller's deadline.
pub(super) struct LoadingHost<'a> {
    pub polls_left: usize,
    pub is_late: &'a dyn Fn() -> bool,
}

impl Host for LoadingHost<'_> {
    fn call(&mut self, _: &[&[u8]], _: bool, _: &mut Vec<u8>) -> Result<(), Stop> {
        Err(Stop)
    }

    fn permits(&mut self, _: &[&[u8]]) -> Option<bool> {
        None
    }

    fn log(&mut self, _: u8, _: &[u8]) {}

    fn elapsed(&self) -> std::time::Duration {
        std::time::Duration::ZERO
    }

    fn poll(&mut self) -> Result<(), Stop> {
        self.polls_left = self.polls_left.checked_sub(1).ok_or(Stop)?;
        if (self.is_late)() { Err(Stop) } else { Ok(()) }
    }
}

pub(super) fn install(lua: &mut Stack<'_>) {
    redis::install_common(lua);
    lua.define(&[("register_function", register_function)]);
}

pub(super) fn is_name(name: &[u8]) -> bool {
    !name.is_empty() && name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_')
}

/// Runs the library chunk on top of the stack and returns the functions that it registers.
pub(super) fn list(lua: &mut Stack<'_>) -> Fallible<Vec<FunctionInfo>> {
    match run_top_level(lua, Registration::Listing(Vec::new(), BTreeSet::new()))? {
        Registration::Listing(functions, _) => Ok(functions),
        _ => Ok(Vec::new()),
    }
}

/// Runs the library chunk on top of the stack and replaces it with the function called `name`.
pub(super) fn push_function(lua: &mut Stack<'_>, name: &[u8]) -> Fallible {
    lua.push_bool(false);
    lua.store_in_registry(RegistrySlot::Callback);
    run_top_level(lua, Registration::Seeking(SmallVec::from(name)))?;
    lua.push_from_registry(RegistrySlot::Callback);
    if !lua.is_true(-1) {
        return Err(raise_error_reply(lua, "Function not found"));
    }
    select_globals(lua, RegistrySlot::FunctionGlobals)
}

fn run_top_level(lua: &mut Stack<'_>, registration: Registration) -> Fallible<Registration> {
    select_globals(lua, RegistrySlot::LibraryGlobals)?;
    lua.settings().registration.replace(registration);
    let result = lua.call(0, 0);
    let registration = lua.settings().registration.take();
    result.map(|()| registration)
}

fn register_function(lua: &mut Stack<'_>) -> Fallible<i32> {
    // No script code runs inside this function, so there is no other borrow.
    let mut registration = lua.settings().registration.borrow_mut();
    match &mut *registration {
        Registration::Closed => {
            let reason = "redis.register_function can only be called on FUNCTION LOAD command";
            return Err(raise_error_reply(lua, reason));
        }
        Registration::Seeking(sought) => {
            push_declaration(lua)?;
            if lua.bytes(-3).is_some_and(|name| name.eq_ignore_ascii_case(sought)) {
                lua.store_in_registry(RegistrySlot::Callback);
            }
        }
        Registration::Listing(functions, names) => {
            let flags = push_declaration(lua)?;
            let name = lua.bytes(-3).unwrap_or_default().to_vec();
            let description = lua.bytes(-2).map(<[u8]>::to_vec);
            if !is_name(&name) {
                return Err(raise_error_reply(lua, BAD_NAME));
            }
            if !names.insert(name.to_ascii_lowercase()) {
                return Err(raise_error_reply(lua, "Function already exists in the library"));
            }
            let bytes = 256 + 2 * name.len() + description.as_ref().map_or(0, Vec::len);
            lua.reserve(bytes)?;
            lua.budget().hold(bytes);
            lua.spend(4 * bytes)?;
            functions.push(FunctionInfo { name, description, flags });
        }
    }
    Ok(0)
}

/// Validates the arguments of `redis.register_function`, and pushes the name, the description or
/// nil, and the callback. Returns the flags.
fn push_declaration(lua: &mut Stack<'_>) -> Fallible<ScriptFlags> {
    let reason = match lua.arguments() {
        1 if lua.kind(1) == LuaType::Table => return push_named_declaration(lua),
        1 => {
            "calling redis.register_function with a single argument is only applicable to Lua \
             table (representing named arguments)."
        }
        2 if lua.pinned(1).is_none() => {
            "first argument to redis.register_function must be a string"
        }
        2 if lua.kind(2) != LuaType::Function => {
            "second argument to redis.register_function must be a function"
        }
        2 => {
            lua.push_copy(1);
            lua.push_nil();
            lua.push_copy(2);
            return Ok(ScriptFlags::DECLARED);
        }
        _ => "wrong number of arguments to redis.register_function",
    };
    Err(raise_error_reply(lua, reason))
}

fn push_named_declaration(lua: &mut Stack<'_>) -> Fallible<ScriptFlags> {
    /// The named arguments, in the order of their stack slots above the table.
    const NAMES: [&str; 4] = ["flags", "function_name", "description", "callback"];
    let mut flags = ScriptFlags::DECLARED;
    NAMES.iter().for_each(|_| lua.push_nil());
    lua.push_nil();
    while lua.advance(1)? {
        // This converts a numeric key to a string. That is safe: the key is unknown, so the
        // traversal stops here.
        let Some(key) = lua.bytes(-2) else {
            return Err(raise_error_reply(
                lua,
                "named argument key given to redis.register_function is not a string",
            ));
        };
        let known = (2..).zip(NAMES).find(|(_, name)| key.eq_ignore_ascii_case(name.as_bytes()));
        let Some((slot, name)) = known else {
            return Err(raise_error_reply(
                lua,
                "unknown argument given to redis.register_function",
            ));
        };
        let (fits, wanted) = match name {
            "flags" => {
                flags = read_flags(lua)?;
                (true, "table")
            }
            "callback" => (lua.kind(-1) == LuaType::Function, "function"),
            _ => (lua.bytes(-1).is_some(), "string"),
        };
        if !fits {
            let reason =
                format!("{name} argument given to redis.register_function must be a {wanted}");
            return Err(raise_error_reply(lua, &reason));
        }
        lua.replace(slot);
    }
    for (slot, name) in [(-3, "function name"), (-1, "callback")] {
        if !lua.is_true(slot) {
            return Err(raise_error_reply(
                lua,
                &format!("redis.register_function must get a {name} argument"),
            ));
        }
    }
    Ok(flags)
}

fn read_flags(lua: &mut Stack<'_>) -> Fallible<ScriptFlags> {
    if lua.kind(-1) != LuaType::Table {
        let reason = "flags argument to redis.register_function must be a table representing \
            function flags";
        return Err(raise_error_reply(lua, reason));
    }
    let mut flags = ScriptFlags::DECLARED;
    for index in 1.. {
        lua.push_element(-1, index);
        if lua.kind(-1) == LuaType::Nil {
            break;
        }
        let more = lua.bytes(-1).and_then(|name| flags.with(&name.to_ascii_lowercase()));
        flags = more.ok_or_else(|| raise_error_reply(lua, "unknown flag given"))?;
        lua.pop(1);
        lua.spend(64)?;
    }
    lua.pop(1);
    Ok(flags)
}
