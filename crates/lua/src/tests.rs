//! Tests of the crate's guarantees, using a fake host. A separate differential test compares the
//! libraries with those of Redis.

use super::*;

const MEMORY_MAX: usize = 8 << 20;
const HASH_SEED: u64 = 1;

/// A host that answers `reply x` with the RESP in `x`. Any other command stops the run.
struct FakeHost {
    polls_left: usize,
    stopped: bool,
}

impl Host for FakeHost {
    fn call(&mut self, words: &[&[u8]], _: bool, reply: &mut Vec<u8>) -> Result<(), Stop> {
        assert!(!self.stopped, "a stopped run calls no command");
        self.stopped = words[0] != b"reply";
        reply.extend(words[1..].concat());
        if self.stopped { Err(Stop) } else { Ok(()) }
    }

    fn permits(&mut self, _: &[&[u8]]) -> Option<bool> {
        Some(true)
    }

    fn log(&mut self, _: u8, _: &[u8]) {}

    fn elapsed(&self) -> std::time::Duration {
        std::time::Duration::from_millis(1500)
    }

    fn poll(&mut self) -> Result<(), Stop> {
        assert!(!self.stopped, "a stopped run does not poll");
        self.polls_left -= 1;
        self.stopped = self.polls_left == 0;
        if self.stopped { Err(Stop) } else { Ok(()) }
    }
}

/// Runs a script, or the function `f` of a library.
fn run_loaded(lua: &mut Interpreter, source: &str, polls: usize) -> Result<String, Interrupted> {
    let function = source.starts_with("#!lua name").then_some(&b"f"[..]);
    let sha = Sha::of(source.as_bytes());
    let call = Invocation { sha, function, keys: &[b"k"], args: &[b"a"], resp3: true, seed: 7 };
    let mut out = b"before".to_vec();
    let result = lua.run(&call, &mut FakeHost { polls_left: polls, stopped: false }, &mut out);
    let reply = out.strip_prefix(b"before").unwrap();
    assert_eq!(result.is_err(), reply.is_empty());
    result.map(|()| String::from_utf8_lossy(reply).into_owned())
}

fn run(lua: &mut Interpreter, source: &str, polls: usize) -> Result<String, Interrupted> {
    lua.load_script(Sha::of(source.as_bytes()), source.as_bytes(), &|| false).unwrap();
    run_loaded(lua, source, polls)
}

fn eval(source: &str) -> Result<String, Interrupted> {
    run(&mut Interpreter::new(MEMORY_MAX, HASH_SEED), source, usize::MAX)
}

#[test]
fn script_cannot_exempt_writes_from_replication() {
    for (flag, is_accepted) in [("ALL", true), ("NONE", false), ("AOF", false), ("REPLICA", false)]
    {
        let reply = eval(&format!("redis.set_repl(redis.REPL_{flag}) return 1")).unwrap();
        assert_eq!(reply.contains("does not support"), !is_accepted, "{flag}: {reply}");
    }
}

/// The ways in which a script might try to catch an interruption inside `f`.
const CATCHERS: &[&str] = &[
    "f()",
    "return pcall(f)",
    "while true do pcall(pcall, f) end",
    "xpcall(f, function() while true do end end)",
    "xpcall(error, f)",
    "coroutine.resume(coroutine.create(f)) redis.call('reply', '+OK\\r\\n')",
    "pcall(coroutine.wrap(function() pcall(f) end))",
    "load(f)",
    "pcall(string.gsub, 'a', 'a', setmetatable({}, {__index = f}))",
    "pcall(table.sort, {1, 2}, f)",
];

#[test]
fn digest_parsing_ignores_case() {
    let sha = Sha::of(b"");
    assert_eq!(&sha.hex(), b"da39a3ee5e6b4b0d3255bfef95601890afd80709");
    assert_eq!(Sha::parse(&sha.hex().to_ascii_uppercase()), Some(sha));
    assert_eq!((Sha::parse(&[b'g'; 40]), Sha::parse(b"da")), (None, None));
}

#[test]
fn a_shebang_declares_flags() {
    let load = |source: &[u8]| {
        Interpreter::new(MEMORY_MAX, HASH_SEED).load_script(Sha::of(source), source, &|| false)
    };
    assert_eq!(load(b"return 1"), Ok(ScriptFlags::default()));
    assert_eq!(load(b"#!lua\n"), Ok(ScriptFlags::DECLARED));
    let flags = load(b"#!lua flags=allow-oom,no-writes\n").unwrap();
    assert!(flags.names().eq(["no-writes", "allow-oom"]));
    assert_eq!(load(b"#!lua flags=x\n"), Err(b"ERR Unexpected flag in script shebang: x".into()));
    assert!(load(format!("return {}1", "a and ".repeat(60_000)).as_bytes()).is_err());
}

#[test]
fn every_reply_passes_through_a_script() {
    let replies = ":-7| $1|a| +OK| -E_x| _| #f| ,1.5| (12| =5|txt:a| *2|:1|*0| %1|:1|:2| ~1|:1|";
    for reply in replies.split(' ').map(|reply| reply.replace('|', "\r\n").replace("E_", "E ")) {
        let source = format!("redis.setresp(3) return redis.pcall('reply', {reply:?})");
        assert_eq!(eval(&source), Ok(reply));
    }
    assert_eq!(eval("return KEYS[1] .. ARGV[1]").unwrap(), "$2\r\nka\r\n");
}

#[test]
fn interruption_cannot_be_caught() {
    let mut lua = Interpreter::new(1 << 18, HASH_SEED);
    for (body, polls, end) in [
        ("redis.pcall('elsewhere')", usize::MAX, Interrupted::Stopped),
        ("while true do end", 10, Interrupted::Stopped),
        ("local s = 'x' while true do s = s .. s .. s end", usize::MAX, Interrupted::OutOfMemory),
        ("local t while true do t = {t} end", usize::MAX, Interrupted::OutOfMemory),
    ] {
        for catcher in CATCHERS {
            let source = format!("local function f() {body} end {catcher}");
            assert_eq!(run(&mut lua, &source, polls), Err(end), "{source}");
            assert_eq!(run(&mut lua, "return 1", 100).unwrap(), ":1\r\n");
        }
    }
}

#[test]
fn slow_operations_poll_the_host() {
    let sparse: String = (0..29).map(|power| format!("[{}] = 1,", 1 << power)).collect();
    for source in [
        "('a'):rep(99):find(('a*'):rep(30) .. 'b')",
        "('a'):rep(99):gsub(('.-'):rep(30) .. 'b', '')",
        "('('):rep(1e6):match('%b()')",
        "('a'):rep(1e5):gsub('', ('%0'):rep(1e5))",
        "table.insert({}, -2^31, 1)",
        "table.remove(t, 1)",
        "table.foreachi(t, redis.debug)",
        "table.sort(t, redis.debug)",
        "loadstring('return ' .. ('a or '):rep(6e4))",
        "(function(s) for i = 1, 1000 do t = s < s end end)(('x'):rep(2e6))",
        "(function() while 1 do coroutine.wrap(function() end)() end end)()",
    ] {
        let script = format!("local t = {{{sparse}}} return {source}");
        let result = run(&mut Interpreter::new(MEMORY_MAX, HASH_SEED), &script, 150);
        assert_eq!(result, Err(Interrupted::Stopped), "{source}");
    }
}

#[test]
fn buffers_count_as_memory() {
    for source in [
        "tree",
        "cjson.encode(tree)",
        "cmsgpack.pack(tree)",
        "s:rep(1e9)",
        "s:gsub('.', s)",
        "table.concat(list)",
        "math.max(unpack(list))",
        "redis.call(unpack(list))",
        "redis.log(0, unpack(list))",
        "struct.pack(('s'):rep(999), unpack(list))",
        "load(function() return s end)",
    ] {
        let script = format!(
            "local s, tree, list = ('1'):rep(1e5), {{}}, {{}}
             for i = 1, 999 do list[i] = s end
             for i = 1, 60 do tree = {{s, tree, tree}} end return {source}"
        );
        assert_eq!(eval(&script), Err(Interrupted::OutOfMemory), "{source}");
    }
}

#[test]
fn garbage_is_collected_before_the_limit() {
    let mut lua = Interpreter::new(MEMORY_MAX, HASH_SEED);
    let source = "collectgarbage('stop') for i = 1, 50 do local s = ('x'):rep(1e6) .. i end";
    assert!(run(&mut lua, source, usize::MAX).is_ok());
    assert!(lua.used_memory() < 5 << 20);
}

/// Relies on recursion fitting in a test thread's 2 MiB stack.
#[test]
fn hostile_scripts_reply_without_crashing() {
    for (body, part) in [
        ("return 1 + f()", "stack overflow"),
        ("('a'):gsub('a', f)", "C stack overflow"),
        ("table.sort({1, 2}, f)", "C stack overflow"),
        ("coroutine.wrap(f)()", "C stack overflow"),
        ("return tostring(setmetatable({}, {__tostring = f}))", "C stack overflow"),
        ("return select(2, xpcall(error, f))", "error in error handling"),
        ("if not pcall(string.gsub, 'a', 'a', f) then cjson.encode(t) end", "excessive nesting"),
        ("return t", "reached lua stack limit"),
        ("local m = {} m.map = {m} return m", "reached lua stack limit"),
        ("cjson.decode_max_depth(1e9) cjson.decode(('['):rep(1e5))", "too many nested"),
        ("cmsgpack.unpack(('\\145'):rep(1e5))", "stack overflow"),
        ("assert(loadstring(('('):rep(1e4), 'n'))", "too many syntax levels"),
        ("assert(loadstring(string.dump(f)))", "unexpected symbol"),
        ("return type(load(function() collectgarbage() end))", "function"),
        ("('a'):rep(3e5):find(('a?'):rep(3e5))", "pattern too complex"),
        ("unpack({}, -2^31, 2^31 - 1)", "too many results"),
        ("return (''):rep(1e9)", "$0"),
        ("return bit.tohex(255, -2^31)", "000000FF"),
        ("struct.unpack('bc0', '\\255')", "too short"),
        ("error({})", "unknown error"),
    ] {
        let source = format!("local t = {{}} t[1] = t local function f() {body} end return f()");
        let reply = eval(&source).unwrap();
        assert!(reply.contains(part), "{body}: {reply}");
    }
}

#[test]
fn reachable_shared_tables_are_read_only() {
    let source = "
        local seen, count = {[KEYS] = true, [ARGV] = true}, 0
        local function visit(t)
            if type(t) ~= 'table' or seen[t] then return end
            seen[t], count = true, count + 1
            assert(not pcall(function() t[next(t)] = 1 end) and not pcall(rawset, t, 1, 1))
            assert(not pcall(table.insert, t, 1) and not pcall(setmetatable, t, nil))
            visit(getmetatable(t))
            visit((select(2, pairs(t))))
            for _, inner in pairs(t) do visit(inner) end
        end
        visit(_G) visit(getmetatable('')) return count";
    assert_eq!(eval(source).unwrap(), ":13\r\n");
}

#[test]
fn repeated_run_is_deterministic() {
    let source = "
        local seen = {math.random(1e9), cjson.encode(1/3), tostring({}), #KEYS,
            type(redis.call('reply', '$-1\\r\\n')), collectgarbage('setpause', 1)}
        math.randomseed(1) cjson.encode_number_precision(1) redis.setresp(3) KEYS[2] = 1
        return seen";
    let mut lua = Interpreter::new(MEMORY_MAX, HASH_SEED);
    for _ in 0..3 {
        assert_eq!(run(&mut lua, source, 100).unwrap(), eval(source).unwrap());
    }
    assert_eq!(run(&mut lua, "return true", 100).unwrap(), ":1\r\n");
}

#[test]
fn library_state_is_reset_between_calls() {
    let source = "#!lua name=counter
        local n = 0
        redis.register_function{function_name = 'F', flags = {'no-writes'}, description = 'd',
            callback = function(k, a) n = n + 1 return k[1] .. a[1] .. tostring(n) end}";
    let mut lua = Interpreter::new(MEMORY_MAX, HASH_SEED);
    let library =
        lua.load_library(Sha::of(source.as_bytes()), source.as_bytes(), &|| false).unwrap();
    let flags = ScriptFlags(ScriptFlags::DECLARED.0 | ScriptFlags::NO_WRITES.0);
    let function = FunctionInfo { name: b"F".into(), description: Some(b"d".into()), flags };
    assert_eq!(library, LibraryInfo { name: b"counter".into(), functions: vec![function] });
    for _ in 0..2 {
        assert_eq!(run_loaded(&mut lua, source, 100).unwrap(), "$3\r\nka1\r\n");
        assert_eq!(run(&mut lua, "return #KEYS", 100).unwrap(), ":1\r\n");
    }
    let endless = b"#!lua name=endless\nwhile true do end";
    let error = lua.load_library(Sha::of(endless), endless, &|| false).unwrap_err();
    assert!(error.ends_with(b"FUNCTION LOAD timeout"));
}

#[test]
fn compiling_a_large_source_times_out() {
    let (mut lua, source) =
        (Interpreter::new(MEMORY_MAX, HASH_SEED), "do end ".repeat(10_000).into_bytes());
    assert!(
        lua.load_script(Sha::of(&source), &source, &|| true).unwrap_err().ends_with(b"timeout")
    );
    assert!(lua.load_script(Sha::of(&source), &source, &|| false).is_ok());
}

#[test]
fn cache_is_bounded_and_excluded_from_memory_limit() {
    let mut lua = Interpreter::new(1 << 18, HASH_SEED);
    for number in 0..5000 {
        assert_eq!(run(&mut lua, &format!("return {number}"), 9999), Ok(format!(":{number}\r\n")));
    }
    assert_eq!(run_loaded(&mut lua, "return 0", 9999), Err(Interrupted::NotLoaded));
    assert_eq!(run_loaded(&mut lua, "return 4000", 9999).unwrap(), ":4000\r\n");
}

#[test]
fn library_functions_take_any_arguments() {
    let source = "
        local all = {false, 0, -1, 3, 2^53, -2^63, 0/0, '', 'i0', '%', '\\145', {1, 2}, bit, type,
            function() end, coroutine.create(function() end), cjson.null}
        local function any() return all[math.random(#all + 1)] end
        for _, lib in ipairs{_G, string, table, math, coroutine, cjson, cmsgpack, struct, bit} do
            for _, f in pairs(lib) do
                for i = 1, 200 do pcall(f, unpack({any(), any(), any(), any()}, 1, i % 5)) end
                pcall(f, 'a', 'a', unpack({}, 1, 7995))
            end
        end";
    assert_eq!(eval(source).unwrap(), "_\r\n");
}

/// Returns the iteration order of a table with `count` keys. `key` is an expression in `i`.
fn table_order(key: &str, count: usize, hash_seed: u64) -> String {
    let source = format!(
        "local t, order = {{}}, {{}}
         for i = 1, {count} do t[{key}] = i end
         for key, i in pairs(t) do assert(t[key] == i) order[#order + 1] = i end
         assert(#order == {count})
         return table.concat(order, ' ')"
    );
    let order = run(&mut Interpreter::new(MEMORY_MAX, hash_seed), &source, usize::MAX).unwrap();
    assert!(order.starts_with('$'), "{order}");
    order
}

/// Key expressions whose values all have the same hash in unpatched Lua.
const COLLIDING_KEYS: [&str; 2] = [
    "('x'):rep(125) .. ('%04d'):format(i) .. 'x'",
    "(struct.unpack('<d', struct.pack('<I4I4', 9999 - i, 2^30 + i)))",
];

#[test]
fn large_tables_use_the_keyed_hash() {
    for key in COLLIDING_KEYS {
        assert_ne!(table_order(key, 2000, 1), table_order(key, 2000, 2), "{key}");
        assert_eq!(table_order(key, 2000, 1), table_order(key, 2000, 1), "{key}");
    }
}

/// Applications compare the output of `cjson.encode` from different nodes.
#[test]
fn small_tables_have_the_same_order_under_every_seed() {
    for key in COLLIDING_KEYS.into_iter().chain(["'field' .. i", "i + 0.5"]) {
        assert_eq!(table_order(key, 256, 1), table_order(key, 256, 2), "{key}");
    }
}

#[test]
fn strings_compare_by_their_bytes() {
    let source = r"
        local sorted = {'', '\0', '\0\0', '\0a', 'a', 'a\0', 'a\0b', 'ab', '\128', '\255'}
        for i, a in ipairs(sorted) do
            for j, b in ipairs(sorted) do assert((a < b) == (i < j) and (a <= b) == (i <= j)) end
        end";
    assert_eq!(eval(source).unwrap(), "_\r\n");
}

/// Runs a script with Lua's own libraries, so that no wrapper hides a bug in the C code.
fn eval_without_sandbox(source: &str) -> String {
    stack::LuaState::new(HASH_SEED).enter(None, usize::MAX, |lua| {
        lua.open_libraries().unwrap();
        let _ = lua.compile(source.as_bytes(), b"=test").and_then(|()| lua.call(0, 1));
        String::from_utf8_lossy(lua.bytes(-1).unwrap_or_default()).into_owned()
    })
}

/// CVE-2025-49844. The reader's second call frees an unprotected name and reuses its memory.
#[test]
fn chunk_name_survives_a_collection_during_parsing() {
    let source = "
        local calls, kept = 0, {}
        return select(2, load(function()
            calls = calls + 1
            if calls ~= 2 then return end
            collectgarbage()
            for i = 1, 1000 do kept[i] = '=' .. 100000 + i end
            return '+'
        end))";
    assert_eq!(eval_without_sandbox(source), "(load):1: unexpected symbol near '+'");
}

/// CVE-2025-46817, CVE-2025-46819, and bytecode.
#[test]
fn interpreter_rejects_overflows_and_bytecode() {
    for (source, error) in [
        ("unpack({1, 2, 3}, -2^31, 2^31 - 1)", "too many results"),
        ("unpack({1, 2, 3}, -2, 2^31 - 1)", "too many results"),
        ("unpack({1, 2, 3}, 0, 2^31 - 1)", "too many results"),
        ("return tostring(unpack({1, 2, 3}, -2^31, -2^31))", "nil"),
        ("assert(loadstring('return [' .. ('='):rep(2^20 + 1) .. '[', 'n'))", "delimiter too long"),
        ("assert(loadstring(string.dump(function() end), 'n'))", "unexpected symbol"),
    ] {
        let result = eval_without_sandbox(source);
        assert!(result.contains(error), "{source}: {result}");
    }
}
