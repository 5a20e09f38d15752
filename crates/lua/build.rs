//! Builds Lua 5.1.5 from the sources in the `lua-src` crate, with the edits in [`PATCHES`].
//!
//! The sources are copied to `OUT_DIR` and edited there. The build fails unless each edit matches
//! exactly once, so an update of `lua-src` cannot silently drop a fix. `docs/internals/scripts.md`
//! explains how to track the fixes of Redis.

#![allow(clippy::disallowed_macros, reason = "a build script prints its instructions to Cargo")]

use std::error::Error;
use std::path::{Path, PathBuf};
use std::{env, fs};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Libraries that the sandbox never opens. They are left out of the binary.
const EXCLUDED: [&str; 5] = ["ldblib.c", "linit.c", "liolib.c", "loadlib.c", "loslib.c"];

/// The edits, each as a file, the text to find and its replacement. `@` stands for the found text.
const PATCHES: &[(&str, &str, &str)] = &[
    // Hash flooding. Lua's string hash skips bytes, and its number hash is a plain sum. The string
    // table, and tables with more than 256 hash slots, use the keyed hash in `stack.rs` instead.
    // Smaller tables keep Lua's hash, so that they have the same order on every node and in Redis.
    ("lobject.h", "unsigned int hash;", "@ unsigned int keyedhash;"),
    ("lobject.h", "struct Table *metatable;\n  TValue *array;", "void *ud; @"),
    (
        "lobject.h",
        "#define ceillog2(x)",
        "unsigned int quorate_lua_hash (void *ud, const void *bytes, size_t length);\n@",
    ),
    ("lstring.c", "gco2ts(p)->hash", "gco2ts(p)->keyedhash"),
    (
        "lstring.c",
        "ts->tsv.hash = h;",
        "ts->tsv.keyedhash = h; ts->tsv.hash = sampledhash(str, l);",
    ),
    (
        "lstring.c",
        "static TString *newlstr",
        "static unsigned int sampledhash (const char *str, size_t l);\n@",
    ),
    // These two edits split `luaS_newlstr` after its hash loop, which then runs only for new
    // strings.
    (
        "lstring.c",
        "TString *luaS_newlstr (lua_State *L, const char *str, size_t l) {\n  GCObject *o;",
        "static unsigned int sampledhash (const char *str, size_t l) {",
    ),
    (
        "lstring.c",
        "for (o = G(L)->strt.hash[",
        "return h; }
         TString *luaS_newlstr (lua_State *L, const char *str, size_t l) {
           GCObject *o;
           unsigned int h = quorate_lua_hash(G(L)->ud, str, l);
           @",
    ),
    ("ltable.c", "t->metatable = NULL;", "@ t->ud = G(L)->ud;"),
    (
        "ltable.c",
        "#define hashstr(t,str)  hashpow2(t, (str)->tsv.hash)",
        "#define iskeyed(t) ((t)->lsizenode > 8)
         #define hashstr(t,s) hashpow2(t, iskeyed(t) ? (s)->tsv.keyedhash : (s)->tsv.hash)",
    ),
    (
        "ltable.c",
        "memcpy(a, &n, sizeof(a));",
        "if (iskeyed(t)) return hashpow2(t, quorate_lua_hash(t->ud, &n, sizeof(n))); @",
    ),
    // Lua compares strings with two library calls per zero byte. A node always has the C locale,
    // where one `memcmp` gives the same order.
    (
        "lvm.c",
        "size_t lr = rs->tsv.len;",
        "@ int order = memcmp(l, r, ll < lr ? ll : lr);
         return order != 0 ? order : (ll > lr) - (ll < lr);",
    ),
    // CVE-2025-49844: the collector could free the chunk name while the parser used it.
    (
        "lparser.c",
        "luaX_setinput(L, &lexstate, z, luaS_new(L, name));",
        "setsvalue2s(L, L->top, luaS_new(L, name)); incr_top(L);
         luaX_setinput(L, &lexstate, z, rawtsvalue(L->top - 1));",
    ),
    ("lparser.c", "return funcstate.f;", "L->top--; @"),
    // CVE-2025-46817: signed overflows in the range of `unpack` and in the array bounds check.
    ("lbaselib.c", "n = e - i + 1;", "n = ((long long)e - i < INT_MAX) ? e - i + 1 : 0;"),
    ("ltable.c", "cast(unsigned int, key-1)", "cast(unsigned int, key) - 1u"),
    // CVE-2025-46819: the length of a long string's delimiter could overflow.
    (
        "llex.c",
        "count++;",
        "if (++count > (1 << 20)) luaX_lexerror(ls, \"long string delimiter too long\", 0);",
    ),
    // Crafted bytecode can corrupt memory, so every chunk is parsed as text, as in Redis.
    ("ldo.c", "(c == LUA_SIGNATURE[0]) ? luaU_undump : luaY_parser", "luaY_parser"),
    // CVE-2014-5461: `lua-src` has this fix. The edit only verifies that.
    ("ldo.c", "p->maxstacksize + p->numparams", "@"),
];

fn main() -> Result<()> {
    println!("cargo:rerun-if-changed=build.rs");
    let out = PathBuf::from(env::var_os("OUT_DIR").ok_or("OUT_DIR is not set")?);
    let (original, patched) = (find_sources(&out.join("original"))?, out.join("patched"));
    fs::create_dir_all(&patched)?;
    let mut units = Vec::new();
    for entry in fs::read_dir(original)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        // Unlike `fs::copy`, this does not inherit the permissions of a read-only registry.
        fs::write(patched.join(&name), fs::read(entry.path())?)?;
        if name.ends_with(".c") && !EXCLUDED.contains(&name.as_str()) {
            units.push(patched.join(name));
        }
    }
    for (file, old, new) in PATCHES {
        let text = fs::read_to_string(patched.join(file))?;
        let matches = text.matches(old).count();
        if matches != 1 {
            return Err(format!("{file} contains `{old}` {matches} times: update PATCHES").into());
        }
        fs::write(patched.join(file), text.replace(old, &new.replace('@', old)))?;
    }
    // A fixed order keeps the build reproducible.
    units.sort();
    let mut build = cc::Build::new();
    if env::var_os("CARGO_CFG_DEBUG_ASSERTIONS").is_some() {
        build.define("LUA_USE_APICHECK", None);
    }
    Ok(build.define("LUA_USE_POSIX", None).warnings(false).files(units).try_compile("lua")?)
}

/// Returns the directory of Lua's sources, wherever Cargo has put `lua-src`.
///
/// That crate can compile its sources but does not expose their path. So it compiles them once, and
/// the path is read from a dependency file that the compiler writes. The library is not linked.
fn find_sources(scratch: &Path) -> Result<PathBuf> {
    let flags = env::var("CFLAGS").unwrap_or_default();
    // SAFETY: the build script is still single-threaded.
    unsafe { env::set_var("CFLAGS", format!("{flags} -MMD")) };
    // An earlier build may have left dependency files that point to another version.
    if scratch.exists() {
        fs::remove_dir_all(scratch)?;
    }
    let built = lua_src::Build::new().out_dir(scratch).opt_level("0").try_build(lua_src::Lua51)?;
    for entry in fs::read_dir(built.lib_dir())? {
        let path = entry?.path();
        if !path.to_string_lossy().ends_with("lapi.d") {
            continue;
        }
        // The file is a Make rule: `OBJECT: DIRECTORY/lapi.c HEADERS`.
        let rule = fs::read_to_string(path)?;
        if let Some((_, sources)) = rule.split_once("lapi.o:")
            && let Some((directory, _)) = sources.split_once("/lapi.c")
        {
            let directory = directory.trim_start_matches([' ', '\\', '\n']);
            return Ok(directory.replace("\\ ", " ").replace("\\#", "#").replace("$$", "$").into());
        }
    }
    Err("cannot locate Lua's sources: the C compiler must support -MMD, as GCC and Clang do".into())
}
