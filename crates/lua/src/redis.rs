//! The `redis` and `os` libraries, through which a script calls its host.

use crate::conversion::raise_error_reply;
use smallvec::SmallVec;

use super::buffer::Metered;
use super::stack::{Fallible, LuaType, Stack, Thrown, before_nul};
use super::{Interrupted, REDIS_VERSION, Sha, conversion, number};

/// The maximum capacity of a reply buffer that is reused for the next call.
const REUSED_REPLY_BYTES_MAX: usize = 1 << 16;
/// The work units charged for one call to the host.
const HOST_WORK: usize = 500;

type CallArguments<'a> = SmallVec<&'a [u8], 16>;

pub(super) fn install(lua: &mut Stack<'_>, for_scripts: bool) {
    install_common(lua);
    lua.define(&[
        ("call", |lua| call(lua).map(|()| 1)),
        ("pcall", |lua| call(lua).or_else(|_| lua.check_interrupted()).map(|()| 1)),
        ("error_reply", error_reply),
        ("status_reply", status_reply),
        ("sha1hex", sha1hex),
        ("setresp", setresp),
        ("set_repl", set_repl),
        ("acl_check_cmd", acl_check_cmd),
    ]);
    define_numbers(lua, &[("REPL_NONE", 0), ("REPL_AOF", 1), ("REPL_ALL", 3)]);
    define_numbers(lua, &[("REPL_SLAVE", 2), ("REPL_REPLICA", 2)]);
    if for_scripts {
        lua.define(&[
            ("replicate_commands", |lua| return_bool(lua, true)),
            ("breakpoint", |lua| return_bool(lua, false)),
            ("debug", |_| Ok(0)),
        ]);
    }
}

/// Installs the members that are also available to a library's top-level code.
pub(super) fn install_common(lua: &mut Stack<'_>) {
    lua.define(&[("log", log)]);
    define_numbers(lua, &[("LOG_DEBUG", 0), ("LOG_VERBOSE", 1)]);
    define_numbers(lua, &[("LOG_NOTICE", 2), ("LOG_WARNING", 3)]);
    define_numbers(lua, &[("REDIS_VERSION_NUM", 0x08_08_00)]);
    lua.define_text("REDIS_VERSION", REDIS_VERSION);
}

/// Installs the only member of `os` that a script may use.
pub(super) fn install_os(lua: &mut Stack<'_>) {
    lua.define(&[("clock", clock)]);
}

fn clock(lua: &mut Stack<'_>) -> Fallible<i32> {
    let elapsed = lua.host(|host| host.elapsed())?;
    lua.push_number(elapsed.as_secs_f64());
    Ok(1)
}

/// Lua's error handler for a run. Records the source name and line of an uncaught error for the
/// error reply, and returns the error unchanged.
pub(super) fn locate_error(lua: &mut Stack<'_>) -> Fallible<i32> {
    if lua.check_interrupted().is_ok() {
        let failed = lua.activation(1).filter(|one| !one.is_native).or_else(|| lua.activation(2));
        // The sandbox's `table.sort` compares in a helper function, so the script is one frame
        // further up.
        let failed = match failed {
            Some(one) if one.is_native && one.name.as_deref() == Some(b"sort") => lua.activation(3),
            failed => failed,
        };
        let place = failed.map(|one| [one.source, format!(":{}", one.line).into_bytes()].concat());
        lua.settings().failed_at.replace(place);
    }
    Ok(1)
}

fn define_numbers(lua: &mut Stack<'_>, numbers: &[(&str, i32)]) {
    for &(name, number) in numbers {
        lua.push_number(number.into());
        lua.set_field(-2, name);
    }
}

fn return_bool(lua: &Stack<'_>, value: bool) -> Fallible<i32> {
    lua.push_bool(value);
    Ok(1)
}

fn collect_arguments<'a>(lua: &mut Stack<'a>, args: &mut CallArguments<'a>) -> Fallible {
    if lua.arguments() == 0 {
        return Err(raise_error_reply(
            lua,
            "Please specify at least one argument for this redis lib call",
        ));
    }
    let mut bytes = 0_usize;
    for at in 1..=lua.arguments() {
        if lua.kind(at) == LuaType::Number {
            // Lua's own conversion keeps only 14 digits.
            lua.push_bytes(&number::argument(lua.number(at)))?;
            lua.replace(at);
        }
        let Some(arg) = lua.pinned(at) else {
            return Err(raise_error_reply(
                lua,
                "Lua redis lib command arguments must be strings or integers",
            ));
        };
        bytes = bytes.saturating_add(arg.len());
        args.push(arg);
    }
    lua.charge_argument_bytes(bytes)?;
    lua.spend(HOST_WORK + 32 * args.len())
}

/// Executes a command and pushes its reply. Raises the reply if it is an error.
fn call(lua: &mut Stack<'_>) -> Fallible {
    let mut args = CallArguments::new();
    collect_arguments(lua, &mut args)?;
    let settings = lua.settings();
    let mut reply = settings.reply.take();
    reply.clear();
    let pushed = match lua.host(|host| host.call(&args, settings.resp3.get(), &mut reply))? {
        Ok(()) => conversion::push_reply(lua, &mut &reply[..]),
        Err(_) => Err(lua.interrupt(Interrupted::Stopped)),
    };
    let result = if reply.starts_with(b"-") { Err(Thrown) } else { pushed };
    if reply.capacity() <= REUSED_REPLY_BYTES_MAX {
        settings.reply.replace(reply);
    }
    result
}

fn acl_check_cmd(lua: &mut Stack<'_>) -> Fallible<i32> {
    let mut args = CallArguments::new();
    collect_arguments(lua, &mut args)?;
    match lua.host(|host| host.permits(&args))? {
        Some(permitted) => return_bool(lua, permitted),
        None => Err(raise_error_reply(lua, "Invalid command passed to redis.acl_check_cmd()")),
    }
}

/// Returns the sole argument if it is a string. Otherwise pushes an error table and returns `None`.
fn only_string<'a>(lua: &mut Stack<'a>) -> Option<&'a [u8]> {
    if lua.arguments() != 1 || lua.kind(1) != LuaType::String {
        raise_error_reply(lua, "wrong number or type of arguments");
        return None;
    }
    lua.pinned(1)
}

fn error_reply(lua: &mut Stack<'_>) -> Fallible<i32> {
    if let Some(text) = only_string(lua) {
        conversion::push_error(lua, before_nul(text.strip_prefix(b"-").unwrap_or(text)))?;
    }
    Ok(1)
}

fn status_reply(lua: &mut Stack<'_>) -> Fallible<i32> {
    if let Some(text) = only_string(lua) {
        conversion::push_tagged(lua, "ok", text)?;
    }
    Ok(1)
}

fn sha1hex(lua: &mut Stack<'_>) -> Fallible<i32> {
    if lua.arguments() != 1 {
        return Err(raise_error_reply(lua, "wrong number of arguments"));
    }
    let mut digest = sha1_smol::Sha1::new();
    for piece in lua.pinned(1).unwrap_or_default().chunks(1 << 14) {
        digest.update(piece);
        lua.spend(200 + 2 * piece.len())?;
    }
    lua.push_bytes(&Sha(digest.digest().bytes()).hex()).map(|()| 1)
}

fn setresp(lua: &mut Stack<'_>) -> Fallible<i32> {
    if lua.arguments() != 1 {
        return Err(raise_error_reply(lua, "redis.setresp() requires one argument."));
    }
    match lua.number(1) as i32 {
        version @ (2 | 3) => lua.settings().resp3.set(version == 3),
        _ => return Err(raise_error_reply(lua, "RESP version must be 2 or 3.")),
    }
    Ok(0)
}

/// Accepts only `REPL_ALL`. Replicas must stay identical, so every write is logged and replicated.
fn set_repl(lua: &mut Stack<'_>) -> Fallible<i32> {
    if lua.arguments() != 1 {
        return Err(raise_error_reply(lua, "redis.set_repl() requires one argument."));
    }
    let reason = match number::truncate(lua.number(1)) {
        3 => return Ok(0),
        0..3 => {
            "Quorate does not support redis.set_repl() with flags other than REPL_ALL: remove the \
             call, or keep temporary values in Lua variables"
        }
        _ => "Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.",
    };
    Err(raise_error_reply(lua, reason))
}

fn log(lua: &mut Stack<'_>) -> Fallible<i32> {
    if lua.arguments() < 2 {
        return Err(raise_error_reply(lua, "redis.log() requires two arguments or more."));
    }
    if !lua.is_numeric(1) {
        return Err(raise_error_reply(lua, "First argument must be a number (log level)."));
    }
    let level @ 0..=3 = number::truncate(lua.number(1)) else {
        return Err(raise_error_reply(lua, "Invalid log level."));
    };
    let mut bytes = Vec::new();
    let mut line = Metered::new(lua.budget(), &mut bytes);
    for at in 2..=lua.arguments() {
        if let Some(arg) = lua.pinned(at) {
            line.put(lua, if at > 2 { b" " } else { b"" })?;
            line.put(lua, arg)?;
        }
    }
    // Skip logging from a library's top-level code, which runs again before every call.
    if lua.settings().registration.borrow().is_closed() {
        lua.host(|host| host.log(level as u8, line.written()))?;
    }
    lua.spend(HOST_WORK).map(|()| 0)
}
