//! The values that the sandbox keeps in Lua's registry, out of reach of scripts.

use crate::stack::{Fallible, GLOBALS, LuaType, Native, REGISTRY, Stack};

pub(crate) const READ_ONLY: &str = "Attempt to modify a readonly table";

/// The registry slots that hold the sandbox's own values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RegistrySlot {
    ScriptGlobals = 1,
    FunctionGlobals,
    /// The globals visible to a library's top-level code.
    LibraryGlobals,
    ErrorHandler,
    KeysName,
    ArgvName,
    /// The table of compiled scripts and libraries.
    Chunks,
    /// The library function that the current run will call.
    Callback,
    /// The serial numbers that `tostring` has assigned to objects in the current run.
    Numbered,
}

/// Makes the read-only `_G` a proxy for the globals of scripts, of functions or of a library's
/// top-level code.
pub(super) fn select_globals(lua: &mut Stack<'_>, globals: RegistrySlot) -> Fallible {
    lua.push_metatable(GLOBALS);
    lua.push_from_registry(globals);
    lua.set_field(-2, "__index");
    lua.pop(1);
    lua.push_copy(GLOBALS);
    lua.push_from_registry(globals);
    lua.set(REGISTRY)
}

impl Stack<'_> {
    pub(crate) fn push_from_registry(&self, slot: RegistrySlot) {
        self.push_element(REGISTRY, slot as i32);
    }

    /// Pops the top value and stores it in a registry slot.
    pub(crate) fn store_in_registry(&mut self, slot: RegistrySlot) {
        self.set_element(REGISTRY, slot as i32);
    }

    /// Adds functions to the table on top of the stack. Each gets the function that it replaces as
    /// its upvalue.
    pub(crate) fn define(&mut self, functions: &[(&str, Native)]) {
        for &(name, native) in functions {
            self.push_field(-1, name);
            self.push_native(native, 1);
            self.set_field(-2, name);
        }
    }

    /// Adds a string field to the table on top of the stack.
    pub(crate) fn define_text(&mut self, name: &str, text: &str) {
        self.push_name(text);
        self.set_field(-2, name);
    }

    /// Returns whether a value is a read-only proxy. `at` must be an absolute index.
    pub(crate) fn is_sealed(&mut self, at: i32) -> bool {
        if self.kind(at) != LuaType::Table || !self.push_metatable(at) {
            return false;
        }
        self.push_copy(at);
        let sealed = self.get(REGISTRY) == LuaType::Table;
        self.pop(2);
        sealed
    }

    /// Replaces a proxy with its underlying table. The caller must not expose that table to the
    /// script.
    pub(crate) fn unseal(&mut self, at: i32) {
        if self.is_sealed(at) {
            self.push_copy(at);
            self.get(REGISTRY);
            self.replace(at);
        }
    }

    pub(crate) fn check_writable(&mut self, at: i32) -> Fallible {
        if self.is_sealed(at) { Err(self.raise(READ_ONLY.as_bytes())) } else { Ok(()) }
    }
}
