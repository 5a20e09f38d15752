//! The Lua state and its stack: the only place that meets Lua's C interface.
//!
//! Lua raises an error with `longjmp`, which must not pass a Rust frame that has a destructor.
//! Four rules see to that.
//!
//! 1. Rust calls into Lua only in protected mode: [`Stack::call`] and [`Stack::compile`].
//! 2. Every other operation is raw, so it runs no metamethod. A script cannot make a userdata, so
//!    the collector runs no finaliser.
//! 3. No allocation fails while Rust runs. One that passes the limit is granted and ends the run.
//! 4. A [`Native`] returns its error. The `extern` functions at the end of this file raise it
//!    afterwards, and they own nothing.
//!
//! A borrowed string stays on the stack. Removing a value takes `&mut self`, and the strings among
//! a function's arguments and upvalues are never removed, except by [`Stack::call_arguments`].
//!
//! The callers in this room keep the discipline of Lua's manual, which Lua asserts in debug builds:
//! an index names a value of the right type, and a function that pushes more than twenty values
//! asks [`Stack::has_room`] first.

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

/// The index of the registry, a table that no script can reach.
pub(super) const REGISTRY: i32 = ffi::LUA_REGISTRYINDEX;
/// The index of the table of globals.
pub(super) const GLOBALS: i32 = ffi::LUA_GLOBALSINDEX;
/// Asks a call for all its results.
pub(super) const ALL: i32 = ffi::LUA_MULTRET;

/// Smaller blocks are never refused: Lua makes some error messages outside protected mode.
const REFUSED_BYTES_MIN: usize = 4096;
/// The part of the thread's stack that our recursions may use.
const THREAD_STACK_BYTES_MAX: usize = 1 << 20;
/// The parser reads this much source between two polls.
const SOURCE_PIECE_BYTES: usize = 256;

/// An error is on top of the stack, or the run has ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct Thrown;

pub(super) type Fallible<T = ()> = Result<T, Thrown>;

/// A library function. It returns the number of its results.
pub(super) type Native = fn(&mut Stack<'_>) -> Fallible<i32>;

/// The result of a [`Native`] that hands its arguments to the C function in its first upvalue.
pub(super) const DELEGATE: i32 = -1;

/// The type of a value.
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

/// A function that is running.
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
    /// Lua has a pointer to this too, which a `Box` would not allow.
    ambient: Rc<Ambient>,
}

/// What the allocator, the hook and the libraries share.
#[derive(Debug)]
struct Ambient {
    /// The key of [`quorate_lua_hash`].
    hash_key: (u64, SharedSeed),
    budget: Budget,
    settings: RunSettings,
    host: Cell<Option<NonNull<dyn Host>>>,
    /// The coroutine that runs. Null outside a run.
    running: Cell<*mut lua_State>,
    /// Whether Lua's own code runs, so that a jump is allowed.
    may_jump: Cell<bool>,
    /// Where the thread's stack stood when the run began.
    entered_at: Cell<usize>,
}

/// The values of one call: its arguments, and above them what it has pushed.
pub(super) struct Stack<'a> {
    state: *mut lua_State,
    ambient: &'a Ambient,
    arguments: i32,
}

impl LuaState {
    pub(crate) fn new(hash_seed: u64) -> LuaState {
        let ambient = Rc::new(Ambient {
            hash_key: (hash_seed, SharedSeed::from_u64(hash_seed)),
            budget: Budget::default(),
            settings: RunSettings::default(),
            host: Cell::default(),
            running: Cell::default(),
            may_jump: Cell::default(),
            entered_at: Cell::default(),
        });
        // SAFETY: `ambient` outlives the state. No allocation fails, so the state is not null.
        let main = unsafe { ffi::lua_newstate(allocate, Rc::as_ptr(&ambient).cast_mut().cast()) };
        LuaState { main, ambient }
    }

    pub(crate) fn budget(&self) -> &Budget {
        &self.ambient.budget
    }

    /// Runs `body` on an empty stack with a new budget.
    pub(crate) fn enter<T>(
        &mut self,
        host: Option<&mut dyn Host>,
        memory_max: usize,
        body: impl FnOnce(&mut Stack<'_>) -> T,
    ) -> T {
        let ambient = &*self.ambient;
        // SAFETY: only the lifetime changes, and the pointer is removed before this returns.
        ambient.host.set(host.map(|host| unsafe {
            mem::transmute::<NonNull<dyn Host + '_>, NonNull<dyn Host>>(NonNull::from(host))
        }));
        ambient.budget.begin(memory_max);
        ambient.entered_at.set(thread_stack_position());
        ambient.running.set(self.main);
        ambient.hook_after(ambient.budget.stride());
        let mut stack = Stack { state: self.main, ambient, arguments: 0 };
        let result = body(&mut stack);
        stack.truncate(0);
        ambient.running.set(ptr::null_mut());
        ambient.host.set(None);
        result
    }
}

impl Drop for LuaState {
    fn drop(&mut self) {
        self.ambient.running.set(ptr::null_mut());
        // SAFETY: no `Stack` outlives `enter`, so this is the last use of the state.
        unsafe { ffi::lua_close(self.main) }
    }
}

impl Ambient {
    fn hook_after(&self, instructions: usize) {
        let running = self.running.get();
        if !running.is_null() {
            // SAFETY: a running coroutine is alive. Lua allows this call at any moment.
            unsafe { ffi::lua_sethook(running, Some(hook), ffi::LUA_MASKCOUNT, instructions as _) };
        }
    }

    fn with_host<T>(&self, ask: impl FnOnce(&mut dyn Host) -> T) -> Option<T> {
        let mut host = self.host.take()?;
        // SAFETY: `enter` holds the borrow. The pointer is out of its cell while it is in use.
        let answer = ask(unsafe { host.as_mut() });
        self.host.set(Some(host));
        Some(answer)
    }

    fn alive(&self) -> Fallible {
        self.budget.ended().map_or(Ok(()), |_| Err(Thrown))
    }

    fn poll(&self) -> Fallible {
        self.alive()?;
        if let Some(Err(_)) = self.with_host(|host| host.poll()) {
            self.budget.end(Interrupted::Stopped);
        }
        self.alive()
    }
}

/// The run: its host, work and memory.
impl<'a> Stack<'a> {
    pub(crate) fn budget(&self) -> &'a Budget {
        &self.ambient.budget
    }

    pub(crate) fn settings(&self) -> &'a RunSettings {
        &self.ambient.settings
    }

    /// Asks the host. A run that has ended never reaches it.
    pub(crate) fn host<T>(&self, ask: impl FnOnce(&mut dyn Host) -> T) -> Fallible<T> {
        self.alive()?;
        self.ambient.with_host(ask).ok_or_else(|| self.end(Interrupted::Stopped))
    }

    /// Fails if the run has ended. Every function that catches errors asks this afterwards.
    pub(crate) fn alive(&self) -> Fallible {
        self.ambient.alive()
    }

    pub(crate) fn end(&self, reason: Interrupted) -> Thrown {
        self.budget().end(reason);
        Thrown
    }

    /// Counts work, and polls the host when that is due.
    #[inline]
    pub(crate) fn spend(&self, units: usize) -> Fallible {
        if self.budget().spend(units) { self.pause() } else { Ok(()) }
    }

    /// Counts the work of one instruction.
    pub(crate) fn step(&self) -> Fallible {
        self.spend(self.budget().instruction())
    }

    /// The script can reach a block of this size.
    pub(crate) fn notice(&self, bytes: usize) {
        if self.budget().notice(bytes) {
            self.ambient.hook_after(1);
        }
    }

    /// Ends the run unless this much memory is free.
    pub(crate) fn reserve(&self, bytes: usize) -> Fallible {
        let fits = || bytes <= self.budget().free();
        if !fits() && bytes <= self.budget().allowance() {
            self.collect()?;
        }
        if fits() { Ok(()) } else { Err(self.end(Interrupted::OutOfMemory)) }
    }

    /// Collects all garbage in steps. The cycle under way may miss some, so a second one follows.
    #[cold]
    pub(crate) fn collect(&self) -> Fallible {
        let mut cycles = 0;
        while cycles < 2 {
            // SAFETY: there are no finalisers, and every borrowed string is on a stack.
            cycles += unsafe { ffi::lua_gc(self.state, ffi::LUA_GCSTEP, 8) };
            self.ambient.poll()?;
        }
        self.budget().plan_collection();
        Ok(())
    }

    #[cold]
    fn pause(&self) -> Fallible {
        self.ambient.poll()?;
        if self.budget().wants_collection() { self.collect() } else { Ok(()) }
    }

    /// Makes room for more values, if Lua allows so many.
    pub(crate) fn has_room(&self, slots: usize) -> bool {
        // SAFETY: the state is alive, and this call cannot jump.
        i32::try_from(slots)
            .is_ok_and(|slots| unsafe { ffi::lua_checkstack(self.state, slots) != 0 })
    }

    /// Whether both Lua's stack and the thread's have room for one more level of a recursion.
    pub(crate) fn may_descend(&self) -> bool {
        self.ambient.entered_at.get().abs_diff(thread_stack_position()) < THREAD_STACK_BYTES_MAX
            && self.has_room(8)
    }
}

/// Reading values.
impl<'a> Stack<'a> {
    /// The number of arguments.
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

    /// Whether a value is a number, or a string that spells one.
    pub(crate) fn is_numeric(&self, at: i32) -> bool {
        // SAFETY: the state is alive, and this call cannot jump.
        unsafe { ffi::lua_isnumber(self.state, at) != 0 }
    }

    /// A value as a number, or 0.
    pub(crate) fn number(&self, at: i32) -> f64 {
        // SAFETY: the state is alive, and this call cannot jump.
        unsafe { ffi::lua_tonumber(self.state, at) }
    }

    /// The length of a string or a table.
    pub(crate) fn length(&self, at: i32) -> usize {
        // SAFETY: the state is alive, and this call cannot jump.
        unsafe { ffi::lua_objlen(self.state, at) }
    }

    /// A string. A number is turned into a string in its place.
    pub(crate) fn bytes(&self, at: i32) -> Option<&[u8]> {
        let mut length = 0;
        // SAFETY: Lua never moves a string, and removing it from the stack takes `&mut self`.
        unsafe {
            let start = ffi::lua_tolstring(self.state, at, &mut length);
            (!start.is_null()).then(|| slice::from_raw_parts(start.cast(), length))
        }
    }

    /// As [`Stack::bytes`], for an argument or an upvalue, and for the whole call.
    pub(crate) fn pinned(&self, at: i32) -> Option<&'a [u8]> {
        let bytes = self.is_pinned(at).then(|| self.bytes(at))??;
        // SAFETY: `truncate` and `replace` leave pinned strings where they are.
        Some(unsafe { &*ptr::from_ref(bytes) })
    }

    fn is_pinned(&self, at: i32) -> bool {
        at < GLOBALS || (1..=self.arguments).contains(&at)
    }

    /// The function `level` calls below this one.
    pub(crate) fn activation(&self, level: i32) -> Option<Activation> {
        // SAFETY: zeroes are a valid record. Lua fills it with C strings that live as long as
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
    /// Removes the values above `top`, but no argument.
    pub(crate) fn truncate(&mut self, top: i32) {
        // SAFETY: the state is alive, and this call cannot jump.
        unsafe { ffi::lua_settop(self.state, top.max(self.arguments)) }
    }

    pub(crate) fn pop(&mut self, count: i32) {
        self.truncate(self.top() - count);
    }

    /// Moves the top value to `at`.
    pub(crate) fn replace(&mut self, at: i32) {
        assert!(!self.is_pinned(at) || self.kind(at) != LuaType::String, "a pinned string stays");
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

    /// Pushes a short string of our own.
    pub(crate) fn push_name(&self, name: &str) {
        // SAFETY: there is a free slot, and no allocation fails while Rust runs.
        unsafe { ffi::lua_pushlstring_(self.state, name.as_ptr().cast(), name.len()) }
    }

    pub(crate) fn push_bytes(&self, bytes: &[u8]) -> Fallible {
        self.reserve(bytes.len())?;
        self.notice(bytes.len());
        // SAFETY: there is a free slot, and no allocation fails while Rust runs.
        unsafe { ffi::lua_pushlstring(self.state, bytes.as_ptr().cast(), bytes.len()) };
        self.spend(self.budget().instruction() + bytes.len() / 4)
    }

    /// Pushes a table that expects so many elements.
    pub(crate) fn push_table(&self, elements: usize) {
        // SAFETY: there is a free slot, and no allocation fails while Rust runs.
        unsafe { ffi::lua_createtable(self.state, elements.min(1024) as c_int, 0) }
    }

    /// Pushes the caller's place as errors begin with it: `user_script:1: `.
    pub(crate) fn push_place(&self) {
        // SAFETY: there is a free slot, and no allocation fails while Rust runs.
        unsafe { ffi::luaL_where(self.state, 1) }
    }

    /// Pushes a function that takes the top values as its upvalues.
    pub(crate) fn push_native(&mut self, native: Native, upvalues: i32) {
        // SAFETY: there is a free slot, and no allocation fails while Rust runs.
        unsafe {
            ffi::lua_pushlightuserdata(self.state, native as *mut c_void);
            ffi::lua_insert(self.state, -upvalues - 1);
            ffi::lua_pushcclosure(self.state, dispatch, upvalues + 1);
        }
    }

    /// Pushes a C function for `a < b`.
    pub(crate) fn push_less_than(&self) {
        // SAFETY: there is a free slot, and no allocation fails while Rust runs.
        unsafe { ffi::lua_pushcfunction(self.state, less_than) }
    }
}

/// Tables. All access is raw, except [`Stack::look_up`].
impl Stack<'_> {
    /// Replaces the key on top with its value.
    pub(crate) fn get(&mut self, table: i32) -> LuaType {
        // SAFETY: the state is alive, and this call cannot jump.
        unsafe { ffi::lua_rawget_(self.state, table) };
        self.kind(-1)
    }

    /// As [`Stack::get`], with `__index`. `table` counts from the bottom.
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

    /// Stores the key and the value on top.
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

    /// Stores the value on top.
    pub(crate) fn set_element(&mut self, table: i32, index: i32) {
        // SAFETY: the key is valid, and the memory limit keeps the table from overflowing.
        unsafe { ffi::lua_rawseti_(self.state, table, index) }
    }

    /// Stores the value on top.
    pub(crate) fn set_field(&mut self, table: i32, name: &str) {
        self.push_name(name);
        // SAFETY: the key is valid, and the memory limit keeps the table from overflowing.
        unsafe {
            ffi::lua_insert(self.state, -2);
            ffi::lua_rawset(self.state, after_push(table));
        }
    }

    /// Replaces the key on top with the next key and its value, or removes it after the last.
    /// No script may run during a walk, and the key must not be turned into a string.
    pub(crate) fn advance(&mut self, table: i32) -> Fallible<bool> {
        self.step()?;
        // SAFETY: the table has not changed since it gave this key, so Lua finds the key.
        Ok(unsafe { ffi::lua_next(self.state, table) != 0 })
    }

    /// Pushes a value's metatable, if it has one.
    pub(crate) fn push_metatable(&self, at: i32) -> bool {
        // SAFETY: there is a free slot, and no allocation fails while Rust runs.
        unsafe { ffi::lua_getmetatable(self.state, at) != 0 }
    }

    /// Takes the table on top as a value's metatable.
    pub(crate) fn set_metatable(&mut self, at: i32) {
        // SAFETY: the state is alive, and this call cannot jump.
        unsafe { ffi::lua_setmetatable(self.state, at) };
    }
}

/// Calls into Lua.
impl Stack<'_> {
    /// Calls the function below its arguments on top.
    pub(crate) fn call(&mut self, arguments: i32, results: i32) -> Fallible {
        self.call_handled(arguments, results, 0)
    }

    /// As [`Stack::call`], with the index of an error handler.
    pub(crate) fn call_handled(&mut self, arguments: i32, results: i32, handler: i32) -> Fallible {
        self.step()?;
        self.ambient.may_jump.set(true);
        // SAFETY: every jump ends inside this call.
        let status = unsafe { ffi::lua_pcall(self.state, arguments, results, handler) };
        self.ambient.may_jump.set(false);
        if status == 0 { self.alive() } else { Err(Thrown) }
    }

    /// Calls the first argument with the others. Leaves the one value that was pushed before, and
    /// above it the results. This consumes the arguments, so the caller must have pinned none.
    /// Copies would halve the number of arguments that `pcall` can take.
    pub(crate) fn call_arguments(&mut self) -> Fallible {
        let count = mem::take(&mut self.arguments);
        // SAFETY: the state is alive, and this call cannot jump.
        unsafe { ffi::lua_insert(self.state, 1) };
        self.call(count - 1, ALL)
    }

    /// As [`Stack::call`], for a function that resumes the coroutine in an argument or upvalue.
    pub(crate) fn call_resuming(&mut self, coroutine: i32, arguments: i32) -> Fallible {
        // Each coroutine counts its own instructions, and each switch begins the count anew.
        self.pause()?;
        // SAFETY: the coroutine stays in its slot, and so alive, until it is replaced below.
        self.ambient.running.set(unsafe { ffi::lua_tothread(self.state, coroutine) });
        self.ambient.hook_after(self.budget().stride());
        let result = self.call(arguments, ALL);
        self.ambient.running.set(self.state);
        self.ambient.hook_after(1);
        result
    }

    /// Compiles text and pushes the function.
    pub(crate) fn compile(&mut self, source: &[u8], name: &[u8]) -> Fallible {
        self.push_bytes(before_nul(name))?;
        let mut feed = SourceFeed { ambient: self.ambient, rest: source };
        // SAFETY: a Lua string ends with a zero, `feed` outlives the call, and every jump ends
        // inside `lua_load`.
        let status = unsafe {
            let name = ffi::lua_tostring(self.state, -1);
            ffi::lua_load(self.state, read_source, (&raw mut feed).cast(), name)
        };
        self.replace(-2);
        if status == 0 { self.alive() } else { Err(Thrown) }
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

/// The index of an upvalue of a [`Native`], counted from 1.
pub(super) const fn upvalue(number: i32) -> i32 {
    ffi::lua_upvalueindex(number + 1)
}

/// A string as C sees it.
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

/// Runs Rust code on behalf of Lua and raises its error.
///
/// # Safety
/// Lua is calling with `state`, and the calling frame owns nothing.
unsafe fn serve(state: *mut lua_State, native: Native) -> c_int {
    // SAFETY: the allocator's argument is the state's `Ambient`. The frames of `native` are gone
    // before the jump, and a `Stack` has no destructor.
    unsafe {
        let mut ambient = ptr::null_mut();
        ffi::lua_getallocf(state, &mut ambient);
        let ambient = &*ambient.cast::<Ambient>();
        let mut stack = Stack { state, ambient, arguments: ffi::lua_gettop(state) };
        let could_jump = ambient.may_jump.replace(false);
        let result = native(&mut stack);
        ambient.may_jump.set(could_jump);
        if let Ok(results) = result {
            return results;
        }
        if ambient.alive().is_err() {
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
        match serve(state, mem::transmute::<*mut c_void, Native>(native)) {
            DELEGATE => ffi::lua_tocfunction(state, upvalue(1)).map_or(0, |stock| stock(state)),
            results => results,
        }
    }
}

unsafe extern "C-unwind" fn hook(state: *mut lua_State, _: *mut ffi::lua_Debug) {
    let pause: Native = |lua| {
        lua.pause()?;
        lua.ambient.hook_after(lua.budget().stride());
        Ok(0)
    };
    // SAFETY: a hook may raise an error. This frame owns nothing.
    unsafe { serve(state, pause) };
}

unsafe extern "C-unwind" fn less_than(state: *mut lua_State) -> c_int {
    // SAFETY: Lua is calling, and this frame owns nothing.
    unsafe {
        serve(state, |lua| lua.step().map(|()| 0));
        ffi::lua_pushboolean(state, ffi::lua_lessthan(state, 1, 2));
    }
    1
}

unsafe extern "C-unwind" fn index(state: *mut lua_State) -> c_int {
    // SAFETY: `look_up` passes a table and a key. This frame owns nothing.
    unsafe { ffi::lua_gettable_(state, 1) };
    1
}

/// The source that the parser has yet to read.
struct SourceFeed<'a> {
    ambient: &'a Ambient,
    rest: &'a [u8],
}

unsafe extern "C-unwind" fn read_source(
    _: *mut lua_State,
    feed: *mut c_void,
    size: *mut usize,
) -> *const c_char {
    // SAFETY: `compile` passes its feed, and Lua a place for the size.
    let (feed, size) = unsafe { (&mut *feed.cast::<SourceFeed<'_>>(), &mut *size) };
    let mut piece: &[u8] = &[];
    if feed.ambient.poll().is_ok() {
        (piece, feed.rest) = feed.rest.split_at(feed.rest.len().min(SOURCE_PIECE_BYTES));
    }
    *size = piece.len();
    piece.as_ptr().cast()
}

/// Hashes a string or a number for the patched interpreter (see `build.rs`).
///
/// # Safety
/// `ambient` is the allocator's argument, and `bytes` points to `length` readable bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn quorate_lua_hash(
    ambient: *mut c_void,
    bytes: *const c_void,
    length: usize,
) -> c_uint {
    // SAFETY: see above. Lua never passes a null pointer, even for an empty string.
    let (ambient, bytes) =
        unsafe { (&*ambient.cast::<Ambient>(), slice::from_raw_parts(bytes.cast(), length)) };
    let mut hasher = FoldHasher::with_seed(ambient.hash_key.0, &ambient.hash_key.1);
    hasher.write(bytes);
    hasher.finish() as c_uint
}

unsafe extern "C" fn allocate(
    ambient: *mut c_void,
    block: *mut c_void,
    old: usize,
    new: usize,
) -> *mut c_void {
    // SAFETY: `LuaState::new` passed this pointer, and the `Ambient` outlives the state.
    let ambient = unsafe { &*ambient.cast::<Ambient>() };
    let budget = &ambient.budget;
    if new > old {
        // A block that grows is an array, not a string. Its values are read a word at a time.
        let weight = if old == 0 { new } else { new / 8 };
        if new - old > budget.free() {
            budget.end(Interrupted::OutOfMemory);
            ambient.hook_after(1);
            if ambient.may_jump.get() && new >= REFUSED_BYTES_MIN {
                return ptr::null_mut();
            }
        } else if budget.notice(weight) || budget.wants_collection() {
            ambient.hook_after(1);
        }
    }
    budget.resized(old, new);
    // SAFETY: Lua passes a block of ours with its size, or null with 0. A size that comes this far
    // is at most a small multiple of the limit. Lua's objects hold pointers and doubles.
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
