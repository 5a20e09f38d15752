//! The Lua state and its stack. This is the only module that uses Lua's C API.
//!
//! Lua raises errors with `longjmp`, which must not cross a Rust frame that has a destructor. Four
//! rules ensure this:
//!
//! 1. Rust calls into Lua only in protected mode: [`Stack::call`] and [`Stack::compile`].
//! 2. No metamethod runs outside such a call. A script cannot create userdata, so the collector
//!    runs no finalisers.
//! 3. No allocation fails while Rust code runs. An allocation that exceeds the memory limit
//!    succeeds, and the script aborts at its next check.
//! 4. A [`Native`], a Lua function written in Rust, returns its error. The `extern` functions at
//!    the end of this file then raise it, and they own nothing that needs dropping.
//!
//! A borrowed string stays on the stack, because removing a value requires `&mut self`. Strings
//! among a function's arguments and upvalues are *pinned*: they are never removed, except by
//! [`Stack::call_arguments`].
//!
//! Callers in this crate must follow the rules of the Lua manual, which Lua asserts in debug
//! builds. An index must refer to a value of the right type, and a function that pushes more than
//! 20 values must call [`Stack::check_stack`] first.

use std::alloc::{self, Layout};
use std::cell::Cell;
use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::hash::Hasher;
use std::ptr::{self, NonNull};
use std::rc::Rc;
use std::{mem, slice};

use foldhash::SharedSeed;
use foldhash::quality::FoldHasher;
use mlua_sys::{self as ffi, lua_State};

use super::budget::Budget;
use super::settings::RunSettings;
use super::{Host, Interrupted};

/// The pseudo-index of the registry, a table that scripts cannot access.
pub(super) const REGISTRY: i32 = ffi::LUA_REGISTRYINDEX;
/// The pseudo-index of the globals table.
pub(super) const GLOBALS: i32 = ffi::LUA_GLOBALSINDEX;
/// The result count that requests all results of a call.
pub(super) const ALL: i32 = ffi::LUA_MULTRET;

/// The smallest allocation that may fail when a run exceeds its memory limit. Smaller ones always
/// succeed, because Lua allocates some error messages outside protected mode.
const FAILABLE_BYTES_MIN: usize = 4096;
/// The maximum number of bytes of the thread's stack that recursive Rust code may use.
const THREAD_STACK_BYTES_MAX: usize = 1 << 20;
/// The number of source bytes that the parser reads between two polls.
const SOURCE_CHUNK_BYTES: usize = 256;

/// A failure marker: either an error value is on top of the stack, or the run was interrupted.
#[derive(Clone, Copy, Debug)]
pub(super) struct Thrown;

pub(super) type Fallible<T = ()> = Result<T, Thrown>;

/// A Lua library function implemented in Rust. It returns the number of results that it pushed.
pub(super) type Native = fn(&mut Stack<'_>) -> Fallible<i32>;

/// The value that a [`Native`] returns to forward its arguments to the C function in its first
/// upvalue.
pub(super) const DELEGATE: i32 = -1;

/// The type of a Lua value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LuaType {
    Absent,
    Nil,
    Boolean,
    /// The only userdata: `cjson.null`.
    Null,
    Number,
    String,
    Table,
    Function,
    Thread,
}

/// The debug information of a function on Lua's call stack.
pub(super) struct Activation {
    pub name: Option<Vec<u8>>,
    pub is_method: bool,
    pub is_native: bool,
    pub source: Vec<u8>,
    pub line: i32,
}

/// A Lua state.
#[derive(Debug)]
pub(super) struct LuaState {
    main: *mut lua_State,
    /// Stored in an `Rc` because Lua also holds a pointer to it, which would violate the aliasing
    /// rules of `Box`.
    shared: Rc<SharedLuaState>,
}

/// The state shared by the allocator, the instruction hook and the libraries.
#[derive(Debug)]
struct SharedLuaState {
    /// The secret key of [`quorate_lua_hash`], which keeps clients from crafting colliding table
    /// keys.
    hash_key: (u64, SharedSeed),
    budget: Budget,
    settings: RunSettings,
    host: Cell<Option<NonNull<dyn Host>>>,
    /// The running coroutine. Null outside a run.
    running: Cell<*mut lua_State>,
    /// Whether Lua's C code is running, in which case `longjmp` is allowed and an allocation may
    /// therefore fail.
    may_jump: Cell<bool>,
    /// The position of the thread's stack at the start of the run, from which `can_recurse`
    /// measures stack use.
    entered_at: Cell<usize>,
}

/// The Lua stack frame of one call: its arguments, followed by the values that it has pushed.
pub(super) struct Stack<'a> {
    state: *mut lua_State,
    shared: &'a SharedLuaState,
    arguments: i32,
}

impl LuaState {
    pub(crate) fn new(hash_seed: u64) -> LuaState {
        let shared = Rc::new(SharedLuaState {
            hash_key: (hash_seed, SharedSeed::from_u64(hash_seed)),
            budget: Budget::default(),
            settings: RunSettings::default(),
            host: Cell::default(),
            running: Cell::default(),
            may_jump: Cell::default(),
            entered_at: Cell::default(),
        });
        // SAFETY: `shared` outlives the state. No allocation fails, so the state is not null.
        let main = unsafe { ffi::lua_newstate(allocate, Rc::as_ptr(&shared).cast_mut().cast()) };
        LuaState { main, shared }
    }

    pub(crate) fn budget(&self) -> &Budget {
        &self.shared.budget
    }

    /// Runs `body` on an empty stack with a new budget.
    pub(crate) fn enter<T>(
        &mut self,
        host: Option<&mut dyn Host>,
        memory_max: usize,
        body: impl FnOnce(&mut Stack<'_>) -> T,
    ) -> T {
        let shared = &*self.shared;
        // SAFETY: only the lifetime changes, and the pointer is cleared before this function
        // returns.
        shared.host.set(host.map(|host| unsafe {
            mem::transmute::<NonNull<dyn Host + '_>, NonNull<dyn Host>>(NonNull::from(host))
        }));
        shared.budget.begin(memory_max);
        shared.entered_at.set(thread_stack_position());
        shared.running.set(self.main);
        shared.hook_after(shared.budget.stride());
        let mut stack = Stack { state: self.main, shared, arguments: 0 };
        let result = body(&mut stack);
        stack.truncate(0);
        shared.running.set(ptr::null_mut());
        shared.host.set(None);
        result
    }
}

impl Drop for LuaState {
    fn drop(&mut self) {
        self.shared.running.set(ptr::null_mut());
        // SAFETY: no `Stack` outlives `enter`, so this is the last use of the state.
        unsafe { ffi::lua_close(self.main) }
    }
}

impl SharedLuaState {
    fn hook_after(&self, instructions: usize) {
        let running = self.running.get();
        if !running.is_null() {
            // SAFETY: a running coroutine is alive, and Lua allows `lua_sethook` at any time.
            unsafe { ffi::lua_sethook(running, Some(hook), ffi::LUA_MASKCOUNT, instructions as _) };
        }
    }

    fn with_host<T>(&self, callback: impl FnOnce(&mut dyn Host) -> T) -> Option<T> {
        let mut host = self.host.take()?;
        // SAFETY: `enter` holds the borrow. The pointer is taken out of its cell while in use, so
        // it is not aliased.
        let answer = callback(unsafe { host.as_mut() });
        self.host.set(Some(host));
        Some(answer)
    }

    fn check_interrupted(&self) -> Fallible {
        self.budget.interrupted().map_or(Ok(()), |_| Err(Thrown))
    }

    fn poll(&self) -> Fallible {
        self.check_interrupted()?;
        if let Some(Err(_)) = self.with_host(|host| host.poll()) {
            self.budget.interrupt(Interrupted::Stopped);
        }
        self.check_interrupted()
    }
}

/// Access to the current run's host and budget.
impl<'a> Stack<'a> {
    pub(crate) fn budget(&self) -> &'a Budget {
        &self.shared.budget
    }

    pub(crate) fn settings(&self) -> &'a RunSettings {
        &self.shared.settings
    }

    /// Calls the host. Fails without calling it if the run has been interrupted.
    pub(crate) fn host<T>(&self, callback: impl FnOnce(&mut dyn Host) -> T) -> Fallible<T> {
        self.check_interrupted()?;
        self.shared.with_host(callback).ok_or_else(|| self.interrupt(Interrupted::Stopped))
    }

    /// Fails if the run has been interrupted. Every function that catches Lua errors must call this
    /// afterwards.
    pub(crate) fn check_interrupted(&self) -> Fallible {
        self.shared.check_interrupted()
    }

    pub(crate) fn interrupt(&self, reason: Interrupted) -> Thrown {
        self.budget().interrupt(reason);
        Thrown
    }

    /// Adds `units` of work, and polls the host if a poll is due.
    #[inline]
    pub(crate) fn spend(&self, units: usize) -> Fallible {
        if self.budget().spend(units) { self.pause() } else { Ok(()) }
    }

    /// Adds the cost of one instruction to the run's work.
    pub(crate) fn step(&self) -> Fallible {
        self.spend(self.budget().instruction_cost())
    }

    /// Records that the script can reach an allocation of this size, which may make polls more
    /// frequent.
    pub(crate) fn record_block_size(&self, bytes: usize) {
        if self.budget().record_block_size(bytes) {
            self.shared.hook_after(1);
        }
    }

    /// Ensures that `bytes` fit in the memory budget, collecting garbage if necessary. Interrupts
    /// the run if they do not fit.
    pub(crate) fn reserve(&self, bytes: usize) -> Fallible {
        let fits = || bytes <= self.budget().free();
        if !fits() && bytes <= self.budget().allowance() {
            self.collect()?;
        }
        if fits() { Ok(()) } else { Err(self.interrupt(Interrupted::OutOfMemory)) }
    }

    /// Collects all garbage incrementally. Runs two cycles, because the cycle already in progress
    /// may miss some.
    #[cold]
    pub(crate) fn collect(&self) -> Fallible {
        let mut cycles = 0;
        while cycles < 2 {
            // SAFETY: there are no finalisers, and every borrowed string is on a stack.
            cycles += unsafe { ffi::lua_gc(self.state, ffi::LUA_GCSTEP, 8) };
            self.shared.poll()?;
        }
        self.budget().schedule_collection();
        Ok(())
    }

    #[cold]
    fn pause(&self) -> Fallible {
        self.shared.poll()?;
        if self.budget().wants_collection() { self.collect() } else { Ok(()) }
    }

    /// Grows Lua's stack by `slots` values. Returns false if that would exceed Lua's limit.
    pub(crate) fn check_stack(&self, slots: usize) -> bool {
        // SAFETY: the state is alive, and this call cannot jump.
        i32::try_from(slots)
            .is_ok_and(|slots| unsafe { ffi::lua_checkstack(self.state, slots) != 0 })
    }

    /// Returns whether both Lua's stack and the thread's stack have space for another level of
    /// recursion.
    pub(crate) fn can_recurse(&self) -> bool {
        self.shared.entered_at.get().abs_diff(thread_stack_position()) < THREAD_STACK_BYTES_MAX
            && self.check_stack(8)
    }
}

/// Reading values.
impl<'a> Stack<'a> {
    /// Returns the number of arguments.
    pub(crate) fn arguments(&self) -> i32 {
        self.arguments
    }

    pub(crate) fn top(&self) -> i32 {
        // SAFETY: the state is alive, and this call cannot jump.
        unsafe { ffi::lua_gettop(self.state) }
    }

    pub(crate) fn kind(&self, at: i32) -> LuaType {
        // SAFETY: the state is alive, and this call cannot jump.
        match unsafe { ffi::lua_type(self.state, at) } {
            ffi::LUA_TNONE => LuaType::Absent,
            ffi::LUA_TNIL => LuaType::Nil,
            ffi::LUA_TBOOLEAN => LuaType::Boolean,
            ffi::LUA_TNUMBER => LuaType::Number,
            ffi::LUA_TSTRING => LuaType::String,
            ffi::LUA_TTABLE => LuaType::Table,
            ffi::LUA_TFUNCTION => LuaType::Function,
            ffi::LUA_TTHREAD => LuaType::Thread,
            _ => LuaType::Null,
        }
    }

    pub(crate) fn is_true(&self, at: i32) -> bool {
        // SAFETY: the state is alive, and this call cannot jump.
        unsafe { ffi::lua_toboolean(self.state, at) != 0 }
    }

    pub(crate) fn is_native(&self, at: i32) -> bool {
        // SAFETY: the state is alive, and this call cannot jump.
        unsafe { ffi::lua_iscfunction(self.state, at) != 0 }
    }

    /// Returns whether a value is a number or a string convertible to one.
    pub(crate) fn is_numeric(&self, at: i32) -> bool {
        // SAFETY: the state is alive, and this call cannot jump.
        unsafe { ffi::lua_isnumber(self.state, at) != 0 }
    }

    /// Returns a value as a number, or 0 if it is not convertible.
    pub(crate) fn number(&self, at: i32) -> f64 {
        // SAFETY: the state is alive, and this call cannot jump.
        unsafe { ffi::lua_tonumber(self.state, at) }
    }

    /// Returns the length of a string or a table.
    pub(crate) fn length(&self, at: i32) -> usize {
        // SAFETY: the state is alive, and this call cannot jump.
        unsafe { ffi::lua_objlen(self.state, at) }
    }

    /// Returns the bytes of a string. A number is first converted to a string in place.
    pub(crate) fn bytes(&self, at: i32) -> Option<&[u8]> {
        let mut length = 0;
        // SAFETY: Lua never moves a string, and removing it from the stack requires `&mut self`.
        unsafe {
            let start = ffi::lua_tolstring(self.state, at, &mut length);
            (!start.is_null()).then(|| slice::from_raw_parts(start.cast(), length))
        }
    }

    /// Like [`Stack::bytes`], but only for an argument or an upvalue. The slice is valid for the
    /// whole call.
    pub(crate) fn pinned(&self, at: i32) -> Option<&'a [u8]> {
        let bytes = self.is_pinned(at).then(|| self.bytes(at))??;
        // SAFETY: `truncate` and `replace` never remove a pinned string.
        Some(unsafe { &*ptr::from_ref(bytes) })
    }

    fn is_pinned(&self, at: i32) -> bool {
        at < GLOBALS || (1..=self.arguments).contains(&at)
    }

    /// Returns the function at `level` of the call stack, where 0 is the current function.
    pub(crate) fn activation(&self, level: i32) -> Option<Activation> {
        // SAFETY: an all-zero record is valid. Lua fills it with C strings that stay alive while
        // the function runs.
        unsafe {
            let mut record: ffi::lua_Debug = mem::zeroed();
            if ffi::lua_getstack(self.state, level, &mut record) == 0 {
                return None;
            }
            ffi::lua_getinfo(self.state, c"nSl".as_ptr(), &mut record);
            let text =
                |text: *const c_char| (!text.is_null()).then(|| CStr::from_ptr(text).to_bytes());
            Some(Activation {
                name: text(record.name).map(<[u8]>::to_vec),
                is_method: text(record.namewhat) == Some(b"method"),
                is_native: text(record.what) == Some(b"C"),
                source: text(record.source).unwrap_or_default().to_vec(),
                line: record.currentline,
            })
        }
    }
}

/// Pushing and removing values.
impl Stack<'_> {
    /// Removes the values above `top`, but never an argument.
    pub(crate) fn truncate(&mut self, top: i32) {
        // SAFETY: the state is alive, and this call cannot jump.
        unsafe { ffi::lua_settop(self.state, top.max(self.arguments)) }
    }

    pub(crate) fn pop(&mut self, count: i32) {
        self.truncate(self.top() - count);
    }

    /// Pops the top value and stores it at index `at`.
    pub(crate) fn replace(&mut self, at: i32) {
        assert!(
            !self.is_pinned(at) || self.kind(at) != LuaType::String,
            "a pinned string is never collected"
        );
        // SAFETY: the state is alive, and this call cannot jump.
        unsafe { ffi::lua_replace(self.state, at) }
    }

    pub(crate) fn push_copy(&self, at: i32) {
        // SAFETY: there is a free slot, and no allocation fails while Rust runs.
        unsafe { ffi::lua_pushvalue(self.state, at) }
    }

    pub(crate) fn push_nil(&self) {
        // SAFETY: there is a free slot, and no allocation fails while Rust runs.
        unsafe { ffi::lua_pushnil(self.state) }
    }

    pub(crate) fn push_null(&self) {
        // SAFETY: there is a free slot, and no allocation fails while Rust runs.
        unsafe { ffi::lua_pushlightuserdata(self.state, ptr::null_mut()) }
    }

    pub(crate) fn push_bool(&self, value: bool) {
        // SAFETY: there is a free slot, and no allocation fails while Rust runs.
        unsafe { ffi::lua_pushboolean(self.state, value.into()) }
    }

    pub(crate) fn push_number(&self, value: f64) {
        // SAFETY: there is a free slot, and no allocation fails while Rust runs.
        unsafe { ffi::lua_pushnumber(self.state, value) }
    }

    /// Pushes a short internal string, without checking the budget.
    pub(crate) fn push_name(&self, name: &str) {
        // SAFETY: there is a free slot, and no allocation fails while Rust runs.
        unsafe { ffi::lua_pushlstring_(self.state, name.as_ptr().cast(), name.len()) }
    }

    pub(crate) fn push_bytes(&self, bytes: &[u8]) -> Fallible {
        self.reserve(bytes.len())?;
        self.record_block_size(bytes.len());
        // SAFETY: there is a free slot, and no allocation fails while Rust runs.
        unsafe { ffi::lua_pushlstring(self.state, bytes.as_ptr().cast(), bytes.len()) };
        self.spend(self.budget().instruction_cost() + bytes.len() / 4)
    }

    /// Pushes a new table with a capacity hint of `elements` array entries.
    pub(crate) fn push_table(&self, elements: usize) {
        // SAFETY: there is a free slot, and no allocation fails while Rust runs.
        unsafe { ffi::lua_createtable(self.state, elements.min(1024) as c_int, 0) }
    }

    /// Pushes the caller's source location as an error prefix, such as `user_script:1: `.
    pub(crate) fn push_location(&self) {
        // SAFETY: there is a free slot, and no allocation fails while Rust runs.
        unsafe { ffi::luaL_where(self.state, 1) }
    }

    /// Pops `upvalues` values and pushes a closure that has them as its upvalues.
    pub(crate) fn push_native(&mut self, native: Native, upvalues: i32) {
        // SAFETY: there is a free slot, and no allocation fails while Rust runs.
        unsafe {
            ffi::lua_pushlightuserdata(self.state, native as *mut c_void);
            ffi::lua_insert(self.state, -upvalues - 1);
            ffi::lua_pushcclosure(self.state, dispatch, upvalues + 1);
        }
    }

    /// Pushes a C function that evaluates `a < b`.
    pub(crate) fn push_less_than(&self) {
        // SAFETY: there is a free slot, and no allocation fails while Rust runs.
        unsafe { ffi::lua_pushcfunction(self.state, less_than) }
    }
}

/// Table access. All of it is raw, except [`Stack::look_up`].
impl Stack<'_> {
    /// Replaces the key on top of the stack with its value in `table`.
    pub(crate) fn get(&mut self, table: i32) -> LuaType {
        // SAFETY: the state is alive, and this call cannot jump.
        unsafe { ffi::lua_rawget_(self.state, table) };
        self.kind(-1)
    }

    /// Like [`Stack::get`], but honours `__index`. `table` must be an absolute index.
    pub(crate) fn look_up(&mut self, table: i32) -> Fallible {
        // SAFETY: there is a free slot, and no allocation fails while Rust runs.
        unsafe { ffi::lua_pushcfunction(self.state, index) };
        self.push_copy(table);
        self.push_copy(-3);
        self.call(2, 1)?;
        self.replace(-2);
        Ok(())
    }

    pub(crate) fn push_element(&self, table: i32, index: i32) {
        // SAFETY: there is a free slot, and no allocation fails while Rust runs.
        unsafe { ffi::lua_rawgeti_(self.state, table, index) }
    }

    pub(crate) fn push_field(&mut self, table: i32, name: &str) -> LuaType {
        self.push_name(name);
        self.get(after_push(table))
    }

    /// Pops a key and a value (on top), and stores them in `table`.
    pub(crate) fn set(&mut self, table: i32) -> Fallible {
        match self.kind(-2) {
            LuaType::Nil => return Err(self.raise(b"table index is nil")),
            LuaType::Number if self.number(-2).is_nan() => {
                return Err(self.raise(b"table index is NaN"));
            }
            // SAFETY: the key is valid, and the memory limit keeps the table from overflowing.
            _ => unsafe { ffi::lua_rawset(self.state, table) },
        }
        self.step()
    }

    /// Pops a value and stores it in `table` at `index`.
    pub(crate) fn set_element(&mut self, table: i32, index: i32) {
        // SAFETY: the key is valid, and the memory limit keeps the table from overflowing.
        unsafe { ffi::lua_rawseti_(self.state, table, index) }
    }

    /// Pops a value and stores it in `table` under `name`.
    pub(crate) fn set_field(&mut self, table: i32, name: &str) {
        self.push_name(name);
        // SAFETY: the key is valid, and the memory limit keeps the table from overflowing.
        unsafe {
            ffi::lua_insert(self.state, -2);
            ffi::lua_rawset(self.state, after_push(table));
        }
    }

    /// Replaces the key on top of the stack with the next key and its value. After the last entry,
    /// pops the key and returns false.
    ///
    /// No script may run during a traversal, and the key must not be converted to a string.
    pub(crate) fn advance(&mut self, table: i32) -> Fallible<bool> {
        self.step()?;
        // SAFETY: the table has not changed since it returned this key, so Lua finds the key.
        Ok(unsafe { ffi::lua_next(self.state, table) != 0 })
    }

    /// Pushes a value's metatable and returns true, or pushes nothing if it has none.
    pub(crate) fn push_metatable(&self, at: i32) -> bool {
        // SAFETY: there is a free slot, and no allocation fails while Rust runs.
        unsafe { ffi::lua_getmetatable(self.state, at) != 0 }
    }

    /// Pops a table and sets it as the metatable of the value at `at`.
    pub(crate) fn set_metatable(&mut self, at: i32) {
        // SAFETY: the state is alive, and this call cannot jump.
        unsafe { ffi::lua_setmetatable(self.state, at) };
    }
}

/// Calls into Lua.
impl Stack<'_> {
    /// Calls a function in protected mode. The function and then its arguments must be on top of
    /// the stack.
    pub(crate) fn call(&mut self, arguments: i32, results: i32) -> Fallible {
        self.call_handled(arguments, results, 0)
    }

    /// Like [`Stack::call`], with the error handler at stack index `handler`.
    pub(crate) fn call_handled(&mut self, arguments: i32, results: i32, handler: i32) -> Fallible {
        self.step()?;
        self.shared.may_jump.set(true);
        // SAFETY: `lua_pcall` catches every `longjmp`.
        let status = unsafe { ffi::lua_pcall(self.state, arguments, results, handler) };
        self.shared.may_jump.set(false);
        if status == 0 { self.check_interrupted() } else { Err(Thrown) }
    }

    /// Calls the first argument with the remaining arguments. The caller must have pushed exactly
    /// one value, which ends up below the results.
    ///
    /// The call consumes the arguments, so the caller must not hold any of them as a pinned string.
    /// Copying them instead would halve the number of arguments that `pcall` accepts.
    pub(crate) fn call_arguments(&mut self) -> Fallible {
        let count = mem::take(&mut self.arguments);
        // SAFETY: the state is alive, and this call cannot jump.
        unsafe { ffi::lua_insert(self.state, 1) };
        self.call(count - 1, ALL)
    }

    /// Like [`Stack::call`], for a function that resumes a coroutine. Moves the instruction hook to
    /// the coroutine, so that it can be interrupted too. `coroutine` is the index of the argument
    /// or upvalue that holds it.
    pub(crate) fn call_resuming(&mut self, coroutine: i32, arguments: i32) -> Fallible {
        // Poll here, because each coroutine has its own instruction counter and every switch resets
        // it.
        self.pause()?;
        // SAFETY: the coroutine stays in its slot, and therefore alive, until `running` is restored
        // below.
        self.shared.running.set(unsafe { ffi::lua_tothread(self.state, coroutine) });
        self.shared.hook_after(self.budget().stride());
        let result = self.call(arguments, ALL);
        self.shared.running.set(self.state);
        self.shared.hook_after(1);
        result
    }

    /// Compiles source text and pushes the resulting function, or the error message on failure.
    /// `name` is the source's name in error messages.
    pub(crate) fn compile(&mut self, source: &[u8], name: &[u8]) -> Fallible {
        self.push_bytes(before_nul(name))?;
        let mut feed = SourceReader { shared: self.shared, rest: source };
        // SAFETY: a Lua string is NUL-terminated, `feed` outlives the call, and `lua_load` catches
        // every `longjmp`.
        let status = unsafe {
            let name = ffi::lua_tostring(self.state, -1);
            ffi::lua_load(self.state, read_source, (&raw mut feed).cast(), name)
        };
        self.replace(-2);
        if status == 0 { self.check_interrupted() } else { Err(Thrown) }
    }

    /// Opens the base, table, string and math libraries.
    pub(crate) fn open_libraries(&mut self) -> Fallible {
        for open in [ffi::luaopen_base, ffi::luaopen_table, ffi::luaopen_string, ffi::luaopen_math]
        {
            // SAFETY: there is a free slot, and no allocation fails while Rust runs.
            unsafe { ffi::lua_pushcfunction(self.state, open) };
            self.call(0, 0)?;
        }
        Ok(())
    }
}

/// Returns the pseudo-index of an upvalue of a [`Native`]. Upvalues are numbered from 1.
pub(super) const fn upvalue(number: i32) -> i32 {
    ffi::lua_upvalueindex(number + 1)
}

/// Returns the bytes before the first NUL, which is all that C code would see.
pub(super) fn before_nul(bytes: &[u8]) -> &[u8] {
    &bytes[..memchr::memchr(0, bytes).unwrap_or(bytes.len())]
}

fn after_push(at: i32) -> i32 {
    if at < 0 && at > REGISTRY { at - 1 } else { at }
}

fn thread_stack_position() -> usize {
    let marker = 0_u8;
    (&raw const marker).addr()
}

/// Runs a Rust function for Lua, and raises its error, if any, as a Lua error.
///
/// # Safety
/// Lua must be calling with `state`, and the calling frame must own nothing that needs dropping.
unsafe fn run_native(state: *mut lua_State, native: Native) -> c_int {
    // SAFETY: the allocator's user data is the state's `SharedLuaState`. `native` returns before
    // the `longjmp`, and `Stack` has no destructor.
    unsafe {
        let mut shared = ptr::null_mut();
        ffi::lua_getallocf(state, &mut shared);
        let shared = &*shared.cast::<SharedLuaState>();
        let mut stack = Stack { state, shared, arguments: ffi::lua_gettop(state) };
        let could_jump = shared.may_jump.replace(false);
        let result = native(&mut stack);
        shared.may_jump.set(could_jump);
        if let Ok(results) = result {
            return results;
        }
        if shared.check_interrupted().is_err() {
            stack.truncate(0);
            stack.push_nil();
        }
        ffi::lua_error(state)
    }
}

unsafe extern "C-unwind" fn dispatch(state: *mut lua_State) -> c_int {
    // SAFETY: `push_native` put a `Native` into the first upvalue. This frame owns nothing.
    unsafe {
        let native = ffi::lua_touserdata(state, ffi::lua_upvalueindex(1));
        match run_native(state, mem::transmute::<*mut c_void, Native>(native)) {
            DELEGATE => ffi::lua_tocfunction(state, upvalue(1)).map_or(0, |stock| stock(state)),
            results => results,
        }
    }
}

unsafe extern "C-unwind" fn hook(state: *mut lua_State, _: *mut ffi::lua_Debug) {
    let pause: Native = |lua| {
        lua.pause()?;
        lua.shared.hook_after(lua.budget().stride());
        Ok(0)
    };
    // SAFETY: a hook may raise an error. This frame owns nothing.
    unsafe { run_native(state, pause) };
}

unsafe extern "C-unwind" fn less_than(state: *mut lua_State) -> c_int {
    // SAFETY: Lua is calling, and this frame owns nothing.
    unsafe {
        run_native(state, |lua| lua.step().map(|()| 0));
        ffi::lua_pushboolean(state, ffi::lua_lessthan(state, 1, 2));
    }
    1
}

unsafe extern "C-unwind" fn index(state: *mut lua_State) -> c_int {
    // SAFETY: `look_up` passes a table and a key. This frame owns nothing.
    unsafe { ffi::lua_gettable_(state, 1) };
    1
}

/// The source text that the parser has not yet read.
struct SourceReader<'a> {
    shared: &'a SharedLuaState,
    rest: &'a [u8],
}

unsafe extern "C-unwind" fn read_source(
    _: *mut lua_State,
    feed: *mut c_void,
    size: *mut usize,
) -> *const c_char {
    // SAFETY: `compile` passes a `SourceReader`, and Lua passes a valid pointer for the size.
    let (feed, size) = unsafe { (&mut *feed.cast::<SourceReader<'_>>(), &mut *size) };
    let mut piece: &[u8] = &[];
    if feed.shared.poll().is_ok() {
        (piece, feed.rest) = feed.rest.split_at(feed.rest.len().min(SOURCE_CHUNK_BYTES));
    }
    *size = piece.len();
    piece.as_ptr().cast()
}

/// Hashes a string or a number for the patched interpreter (see `build.rs`).
///
/// # Safety
/// `shared` must be the allocator's user data, and `bytes` must point to `length` readable bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn quorate_lua_hash(
    shared: *mut c_void,
    bytes: *const c_void,
    length: usize,
) -> c_uint {
    // SAFETY: guaranteed by the caller. Lua never passes a null pointer, even for an empty string.
    let (shared, bytes) =
        unsafe { (&*shared.cast::<SharedLuaState>(), slice::from_raw_parts(bytes.cast(), length)) };
    let mut hasher = FoldHasher::with_seed(shared.hash_key.0, &shared.hash_key.1);
    hasher.write(bytes);
    hasher.finish() as c_uint
}

unsafe extern "C" fn allocate(
    shared: *mut c_void,
    block: *mut c_void,
    old: usize,
    new: usize,
) -> *mut c_void {
    // SAFETY: `LuaState::new` passed this pointer, and the `SharedLuaState` outlives the state.
    let shared = unsafe { &*shared.cast::<SharedLuaState>() };
    let budget = &shared.budget;
    if new > old {
        // A reallocated block is an array, not a string. It is read a word at a time, so it costs
        // an eighth as much.
        let weight = if old == 0 { new } else { new / 8 };
        if new - old > budget.free() {
            budget.interrupt(Interrupted::OutOfMemory);
            shared.hook_after(1);
            if shared.may_jump.get() && new >= FAILABLE_BYTES_MIN {
                return ptr::null_mut();
            }
        } else if budget.record_block_size(weight) || budget.wants_collection() {
            shared.hook_after(1);
        }
    }
    budget.resized(old, new);
    // SAFETY: Lua passes either a block from this allocator with its size, or null with size 0. Any
    // size that reaches this point is at most a small multiple of the limit. Lua's objects hold
    // pointers and doubles, so 8-byte alignment is enough.
    unsafe {
        let layout = |size| Layout::from_size_align_unchecked(size, 8);
        if new == 0 {
            if !block.is_null() {
                alloc::dealloc(block.cast(), layout(old));
            }
            return ptr::null_mut();
        }
        let block = if block.is_null() {
            alloc::alloc(layout(new))
        } else {
            alloc::realloc(block.cast(), layout(old), new)
        };
        if block.is_null() {
            alloc::handle_alloc_error(layout(new));
        }
        block.cast()
    }
}
