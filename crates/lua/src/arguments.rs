//! Argument checks for library functions, with the same error messages as Lua's own libraries.

use super::stack::{Fallible, LuaType, Stack, Thrown};
use super::{Interrupted, number};

impl LuaType {
    pub(crate) fn name(self) -> &'static str {
        match self {
            LuaType::Absent => "no value",
            LuaType::Nil => "nil",
            LuaType::Boolean => "boolean",
            LuaType::Null => "userdata",
            LuaType::Number => "number",
            LuaType::String => "string",
            LuaType::Table => "table",
            LuaType::Function => "function",
            LuaType::Thread => "thread",
        }
    }
}

impl<'a> Stack<'a> {
    /// Raises `message` as an error, without a location prefix.
    #[cold]
    pub(crate) fn raise(&mut self, message: &[u8]) -> Thrown {
        self.truncate(0);
        // If the message exceeds the memory budget, the run is interrupted and that takes
        // precedence.
        self.push_bytes(message).err().unwrap_or(Thrown)
    }

    /// Raises `message` as an error, prefixed with the caller's source location.
    #[cold]
    pub(crate) fn fail(&mut self, message: impl AsRef<[u8]>) -> Thrown {
        self.truncate(0);
        self.push_location();
        let message = [self.bytes(-1).unwrap_or_default(), message.as_ref()].concat();
        self.raise(&message)
    }

    #[cold]
    pub(crate) fn bad_argument(&mut self, at: i32, reason: &str) -> Thrown {
        let this = self.activation(0);
        let is_method = this.as_ref().is_some_and(|this| this.is_method);
        let name = this.and_then(|this| this.name);
        let name = String::from_utf8_lossy(name.as_deref().unwrap_or(b"?"));
        match at - i32::from(is_method) {
            0 if is_method => self.fail(format!("calling '{name}' on bad self ({reason})")),
            at => self.fail(format!("bad argument #{at} to '{name}' ({reason})")),
        }
    }

    /// Raises "bad argument" unless the condition holds.
    pub(crate) fn require(&mut self, holds: bool, at: i32, reason: &str) -> Fallible {
        if holds { Ok(()) } else { Err(self.bad_argument(at, reason)) }
    }

    /// Returns the type of an argument, or `Absent` if it was not passed.
    pub(crate) fn argument_type(&self, at: i32) -> LuaType {
        if at > self.arguments() { LuaType::Absent } else { self.kind(at) }
    }

    pub(crate) fn is_omitted(&self, at: i32) -> bool {
        matches!(self.argument_type(at), LuaType::Absent | LuaType::Nil)
    }

    pub(crate) fn check_any(&mut self, at: i32) -> Fallible {
        self.require(at <= self.arguments(), at, "value expected")
    }

    pub(crate) fn check_type(&mut self, at: i32, kind: LuaType) -> Fallible {
        if self.argument_type(at) == kind { Ok(()) } else { Err(self.bad_type(at, kind)) }
    }

    pub(crate) fn check_bytes(&mut self, at: i32) -> Fallible<&'a [u8]> {
        self.pinned(at).ok_or_else(|| self.bad_type(at, LuaType::String))
    }

    pub(crate) fn bytes_or(&mut self, at: i32, default: &'a [u8]) -> Fallible<&'a [u8]> {
        if self.is_omitted(at) { Ok(default) } else { self.check_bytes(at) }
    }

    pub(crate) fn check_number(&mut self, at: i32) -> Fallible<f64> {
        match self.argument_type(at) {
            LuaType::Number => {}
            LuaType::String if self.is_numeric(at) => self.spend(50 + self.length(at))?,
            _ => return Err(self.bad_type(at, LuaType::Number)),
        }
        Ok(self.number(at))
    }

    pub(crate) fn check_integer(&mut self, at: i32) -> Fallible<i64> {
        self.check_number(at).map(number::truncate)
    }

    pub(crate) fn integer_or(&mut self, at: i32, default: i64) -> Fallible<i64> {
        if self.is_omitted(at) { Ok(default) } else { self.check_integer(at) }
    }

    /// Pushes a copy of each argument from `first` onwards. Returns the number of values pushed.
    pub(crate) fn push_arguments(&mut self, first: i32) -> Fallible<i32> {
        let count = (self.arguments() - first + 1).max(0);
        if !self.check_stack(count as usize + 2) {
            return Err(self.fail("stack overflow (too many arguments)"));
        }
        (first..=self.arguments()).for_each(|at| self.push_copy(at));
        Ok(count)
    }

    /// Charges for the total size of a call's string arguments, and interrupts the run if that
    /// exceeds the memory limit. A script can pass the same large string thousands of times.
    pub(crate) fn charge_argument_bytes(&self, bytes: usize) -> Fallible {
        if bytes > self.budget().allowance() {
            return Err(self.interrupt(Interrupted::OutOfMemory));
        }
        self.spend(bytes)
    }

    fn bad_type(&mut self, at: i32, kind: LuaType) -> Thrown {
        self.bad_argument(
            at,
            &format!("{} expected, got {}", kind.name(), self.argument_type(at).name()),
        )
    }
}
