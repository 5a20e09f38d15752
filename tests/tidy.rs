//! Checks the sources against the project rules that neither the compiler nor Clippy can check.
//!
//! The manifests define which crate may use which. The tables below cover the rest: the layers
//! inside the top-level crate, import cycles, the
//! standard library's I/O, and the crates that may contain `unsafe`.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The modules of the top-level crate, lowest first. A module may use only the modules before it.
const LAYERS: &[&str] = &["metrics", "net", "actors", "cli"];

/// The crates that make decisions. They have no clock, socket, file, thread or random source.
const CORES: &[&str] = &[
    "acl",
    "base",
    "batch",
    "cluster",
    "commands",
    "consensus",
    "console",
    "lua",
    "partition",
    "proxy",
    "pubsub",
    "scripting",
    "search",
    "store",
    "txn",
    "wire",
];

/// Dependencies that would give a core I/O, a clock or randomness.
const NOT_FOR_CORES: &[&str] = &[
    "actix",
    "fastrand",
    "getrandom",
    "libc",
    "mio",
    "quorate-config",
    "quorate-logging",
    "quorate-sys",
    "quorate-transport",
    "quorate-wal",
    "rand.",
    "tokio",
];

/// The crates that contain `unsafe`. Every other crate forbids it.
const UNSAFE: &[&str] = &["lua", "store", "sys"];

/// Paths that do I/O, and the files or directories that may use them outside tests.
const IO_PATHS: &[(&str, &[&str])] = &[
    ("tokio::net", &["src/net", "crates/transport"]),
    (
        "std::net",
        &[
            "src/net",
            "src/cli",
            "crates/config",
            "crates/loadgen",
            "crates/tools",
            "crates/transport",
        ],
    ),
    (
        "std::fs",
        &[
            "src/cli",
            "src/net/unix",
            "crates/archive/src/spool",
            "crates/archive/src/store",
            "crates/logging",
            "crates/config",
            "crates/tools",
            "crates/wal",
        ],
    ),
    (
        "std::process",
        &[
            "src/main",
            "src/cli",
            "crates/logging",
            "src/actors/metrics",
            "crates/sys",
            "crates/tools",
        ],
    ),
    (
        "std::env",
        &[
            "src/main",
            "src/cli",
            "src/actors/metrics",
            // Cloud credentials come from the environment. The simulator has its own store.
            "crates/archive/src/store",
            "crates/config/src/environment",
            "crates/config/src/security",
            "crates/tools",
        ],
    ),
    (
        "std::thread",
        &[
            "src/cli",
            "crates/logging",
            "crates/config",
            "crates/loadgen",
            "crates/tools",
            "crates/transport/src/socket/blocking",
            "crates/wal/src/disk",
        ],
    ),
    ("std::time::SystemTime", &["crates/logging"]),
];

/// Files and directories that are compiled for tests only, in addition to every `tests.rs`.
const TEST_SOURCES: &[&str] = &[
    "crates/cluster/src/link/golden",
    "crates/cluster/src/map/sizing/model",
    "crates/commands/src/dump/round_trip",
    "crates/consensus/src/simulation",
    "crates/partition/src/golden",
    "crates/sim",
    "crates/testkit",
    "crates/tools/src/admin/fake",
    "crates/wal/src/faulty",
    "tests",
];

/// Words that must not appear in a source file, even in a comment.
const WORDS: &[&str] = &["TODO", "FIXME", "XXX", "HACK", "/work/", "/tmp/"];

/// Words that this project once used in place of a standard term, each with its replacement.
const NONSTANDARD_TERMS: &[(&str, &str)] = &[
    ("anew", "reset"),
    ("atlas", "slot map"),
    ("audience", "subscribers"),
    ("ballot", "vote tally"),
    ("bundled", "group committed"),
    ("convoy", "transaction batch"),
    ("dice", "rng"),
    ("errand", "scan kind"),
    ("farewell", "tombstone"),
    ("folder", "directory"),
    ("foresee", "estimate"),
    ("foreseen", "estimated"),
    ("foretell", "constant reply"),
    ("granule", "lock key"),
    ("hear", "receive"),
    ("heard", "received"),
    ("hearsay", "clock reports"),
    ("heir", "transferee"),
    ("outlet", "output buffer"),
    ("owed", "queued"),
    ("parcel", "chunked packet"),
    ("passenger", "queued call"),
    ("patience", "timeout"),
    ("reborn", "replica generation"),
    ("rehearse", "dry run"),
    ("relive", "bump incarnation"),
    ("stranger", "unauthenticated connection"),
    ("surroundings", "run context"),
    ("unsettled", "unresolved"),
    ("verdict", "decision"),
    ("vouch", "verify"),
    ("whereabouts", "partition route"),
];

/// A file of the project.
struct Source {
    /// The path from the root of the project, separated by `/`.
    path: String,
    text: String,
}

/// Descriptions of broken rules, each with its location.
type Violations = Vec<String>;

#[test]
fn the_sources_are_tidy() {
    let mut sources = product_sources();
    sources.extend(read_files("tests", ".rs"));
    sources.retain(|source| source.path != "tests/tidy.rs");
    assert_none(sources.iter().flat_map(check).collect());
}

#[test]
fn crates_without_unsafe_code_forbid_it() {
    let mut roots = read_files("crates", "/src/lib.rs");
    roots.extend(read_files("chat", "/src/lib.rs"));
    roots.extend(["/lib.rs", "/main.rs"].into_iter().flat_map(|name| read_files("src", name)));
    roots.retain(|root| !root.text.contains("#![forbid(unsafe_code)]"));
    let found: Vec<&str> = roots.iter().map(|root| crate_of(&root.path)).collect();
    assert_eq!(found, UNSAFE);
}

/// One name refers to one type in all cores, so that a reader never has to guess which is meant.
#[test]
fn type_names_are_unique_across_cores() {
    let mut sources = product_sources();
    sources.retain(|source| CORES.contains(&crate_of(&source.path)) && !is_test(source));
    // Errors for the operator never appear in a core.
    sources.retain(|source| source.path != "crates/base/src/error.rs");
    assert_none(check_names(&sources));
}

#[test]
fn modules_have_no_import_cycles() {
    let mut crates: BTreeMap<String, Vec<Source>> = BTreeMap::new();
    let sources = product_sources().into_iter().chain(read_files("chat/src", ".rs"));
    for source in sources.filter(|source| !is_test(source)) {
        let (directory, _) = source.path.split_once("src/").expect("a source directory");
        crates.entry(directory.to_owned()).or_default().push(source);
    }
    let cycles = crates.iter().flat_map(|(directory, sources)| {
        cyclic_imports(sources).into_iter().map(move |import| format!("{directory}src: {import}"))
    });
    assert_none(cycles.collect());
}

#[test]
fn architecture_page_names_every_crate() {
    let page = fs::read_to_string(root().join("ARCHITECTURE.md")).expect("ARCHITECTURE.md");
    assert_none(check_crates_named(&manifests(), &page));
}

#[test]
fn the_sources_use_standard_terms() {
    let directories = ["bench", "chat", "crates", "deploy", "docs", "fuzz", "src", "tests"];
    let mut sources: Vec<Source> =
        directories.into_iter().flat_map(|directory| read_matching(directory, is_prose)).collect();
    for path in [
        "ARCHITECTURE.md",
        "CHANGELOG.md",
        "CONTRIBUTING.md",
        "README.md",
        "SECURITY.md",
        "cluster.yaml",
    ] {
        let text = fs::read_to_string(root().join(path)).expect(path);
        sources.push(Source { path: path.into(), text });
    }
    sources.retain(|source| source.path != "tests/tidy.rs");
    assert_none(sources.iter().flat_map(check_terms).collect());
}

#[test]
fn manifests_inherit_from_the_workspace_and_keep_cores_pure() {
    assert_none(manifests().iter().flat_map(check_manifest).collect());
}

#[track_caller]
fn assert_none(broken: Violations) {
    assert!(broken.is_empty(), "{} violations:\n{}", broken.len(), broken.join("\n"));
}

/// Returns whether a file is code, documentation or a golden test, as opposed to data.
fn is_prose(path: &str) -> bool {
    let extensions = ["c", "html", "js", "md", "py", "rb", "rs", "service", "sh", "toml", "yaml"];
    path.contains("/tests/golden/")
        || path.ends_with("/openapi.json")
        || path.rsplit_once('.').is_some_and(|(_, extension)| extensions.contains(&extension))
}

fn is_test(source: &Source) -> bool {
    source.path.ends_with("/tests.rs")
        || TEST_SOURCES.iter().any(|place| is_under(&source.path, place))
}

/// Returns `txn` for `crates/txn/src/prepared_part.rs`, and the whole path for a file outside
/// `crates/`.
fn crate_of(path: &str) -> &str {
    path.strip_prefix("crates/").and_then(|rest| rest.split('/').next()).unwrap_or(path)
}

/// Reports type names that are declared twice. Types declared inside a function are ignored.
fn check_names(sources: &[Source]) -> Violations {
    let mut declared: BTreeMap<String, String> = BTreeMap::new();
    let mut broken = Vec::new();
    for source in sources {
        let code = without_tests(&without_text(&source.text));
        for line in code.lines().filter(|line| !line.starts_with(' ')) {
            let words: Vec<&str> = line.split_whitespace().collect();
            let kind = words
                .iter()
                .position(|word| ["struct", "enum", "trait", "type", "union"].contains(word));
            // Only a visibility modifier may precede the keyword of a declaration.
            let Some(kind) = kind.filter(|kind| {
                words[..*kind].iter().all(|word| word.starts_with("pub") || word.ends_with(')'))
            }) else {
                continue;
            };
            let name = words.get(kind + 1).map(|word| identifier(word)).unwrap_or_default();
            if let Some(other) = declared.insert(name.clone(), source.path.clone()) {
                broken.push(format!("`{name}` is declared in both {other} and {}", source.path));
            }
        }
    }
    broken
}

/// Reports the crates that `page` does not name in backticks. The crate `quorate-txn` may also be
/// named `txn` or `crates/txn`.
fn check_crates_named(manifests: &[Source], page: &str) -> Violations {
    let mut broken = Vec::new();
    for Source { path, text } in manifests {
        let (_, rest) = text.split_once("[package]\nname = \"").expect("a package name");
        let (package, _) = rest.split_once('"').expect("a closing quote");
        let directory = path.trim_end_matches("/Cargo.toml");
        let names = [package, package.trim_start_matches("quorate-"), directory];
        if !names.iter().any(|name| page.contains(&format!("`{name}`"))) {
            broken.push(format!("ARCHITECTURE.md does not name the crate `{package}`"));
        }
    }
    broken
}

/// Reports [`NONSTANDARD_TERMS`] and their plurals in identifiers, comments and strings.
fn check_terms(source: &Source) -> Violations {
    let mut broken = Vec::new();
    for (number, line) in (1..).zip(source.text.lines()) {
        for word in split_words(line) {
            let stems = ["", "s", "es", "d", "ed", "ing"].map(|ending| word.strip_suffix(ending));
            let found = NONSTANDARD_TERMS.iter().find(|(term, _)| stems.contains(&Some(term)));
            if let Some((_, standard)) = found {
                broken.push(format!("{}:{number}: replace `{word}` with {standard}", source.path));
            }
        }
    }
    broken
}

/// Splits text into lowercase words. `max_size`, `MaxSize` and `MAXSize` all yield `max` and
/// `size`.
fn split_words(text: &str) -> Vec<String> {
    let mut words = Vec::new();
    for run in text.split(|c: char| !c.is_ascii_alphabetic()).filter(|run| !run.is_empty()) {
        let is_lower = |at: usize| run.as_bytes().get(at).is_some_and(u8::is_ascii_lowercase);
        let mut start = 0;
        for at in 1..run.len() {
            if !is_lower(at) && (is_lower(at - 1) || is_lower(at + 1)) {
                words.push(run[start..at].to_ascii_lowercase());
                start = at;
            }
        }
        words.push(run[start..].to_ascii_lowercase());
    }
    words
}

fn check(source: &Source) -> Violations {
    let mut broken = check_words(source);
    if !source.path.ends_with("/tests.rs") {
        broken.extend(check_docs(source));
    }
    if !is_test(source) {
        let code = without_tests(&without_text(&source.text));
        broken.extend(check_layers(source, &code));
        broken.extend(check_io(source, &code));
    }
    broken
}

fn check_layers(source: &Source, code: &str) -> Violations {
    let is_here = |layer: &&str| is_under(&source.path, &format!("src/{layer}"));
    let Some(own) = LAYERS.iter().position(is_here) else { return Vec::new() };
    let mut broken = Vec::new();
    let module: ItemPath =
        source.path.trim_end_matches(".rs").split('/').skip(1).map(String::from).collect();
    for used in paths_used(&module, code).iter().filter_map(|(path, _)| path.first()) {
        if LAYERS[own + 1..].contains(&used.as_str()) {
            broken.push(format!("{}: `{}` must not use `{used}`", source.path, LAYERS[own]));
        }
    }
    broken
}

/// Returns the imports between sibling modules that lie on a cycle, such as `a -> b` or
/// `a::x -> a::y`.
///
/// A module includes its submodules, which may therefore use its items. The items of the crate's
/// root instead count as the module `lib`. A re-exported item belongs to the module that defines
/// it.
fn cyclic_imports(sources: &[Source]) -> Vec<String> {
    let mut modules = BTreeMap::new();
    for Source { path, text } in sources {
        let (_, file) = path.split_once("src/").expect("a source directory");
        let names = file.trim_end_matches(".rs").split('/').filter(|name| *name != "lib");
        let module: ItemPath = names.map(String::from).collect();
        let paths = paths_used(&module, &without_tests(&without_text(text)));
        modules.insert(module, paths);
    }
    let mut imports = BTreeSet::new();
    for (user, paths) in &modules {
        for (path, _) in paths.iter().filter(|(_, is_export)| !is_export || !user.is_empty()) {
            let Some(used) = defining_module(&modules, path) else { continue };
            let shared = user.iter().zip(used).take_while(|(one, other)| one == other).count();
            let sibling = |module: &[String]| {
                module.get(..=shared).map_or("lib".into(), |names| names.join("::"))
            };
            if shared == 0 || shared < user.len().min(used.len()) {
                imports.insert((sibling(user), sibling(used)));
            }
        }
    }
    let reaches = |from: &String, to: &String| {
        let (mut seen, mut pending) = (BTreeSet::new(), vec![from]);
        while let Some(module) = pending.pop() {
            let used = imports.iter().filter(|(user, _)| user == module).map(|(_, used)| used);
            pending.extend(used.filter(|used| seen.insert(*used)));
        }
        seen.contains(to)
    };
    let cyclic = imports.iter().filter(|(user, used)| user != used && reaches(used, user));
    cyclic.map(|(user, used)| format!("{user} -> {used}")).collect()
}

/// The names in a path, starting below the crate's root.
type ItemPath = Vec<String>;

/// Returns the module that defines an item, or `None` if that is re-exported from another crate.
fn defining_module<'a>(
    modules: &'a BTreeMap<ItemPath, Vec<(ItemPath, bool)>>,
    path: &'a [String],
) -> Option<&'a [String]> {
    let is_module = |names: &[String]| {
        modules.range(names.to_vec()..).next().is_some_and(|(module, _)| module.starts_with(names))
    };
    let depth = (1..=path.len()).take_while(|depth| is_module(&path[..*depth])).count();
    let (module, name) = (&path[..depth], path.get(depth));
    let mut paths = modules.get(module).into_iter().flatten();
    match paths.find(|(source, is_export)| *is_export && source.last() == name) {
        Some((source, _)) if source != path && is_module(&source[..source.len() - 1]) => {
            defining_module(modules, source)
        }
        Some(_) => None,
        None => Some(module),
    }
}

/// Returns the paths in a module's code, each with whether it is re-exported. A path of another
/// crate appears as an item of the module itself.
fn paths_used(module: &[String], code: &str) -> Vec<(ItemPath, bool)> {
    let (mut paths, mut rest) = (Vec::new(), code);
    while let Some(at) = rest.find("::") {
        let before = rest[..at].trim_end_matches(is_word);
        let is_export = before.ends_with("pub use ") || before.ends_with(") use ");
        rest = read_paths(&rest[before.len()..], module.to_vec(), &mut |path| {
            paths.push((path, is_export))
        });
    }
    paths
}

/// Visits each path of a tree such as `super::a::{b, c::D}`, and returns the text after it.
fn read_paths<'a>(text: &'a str, mut path: ItemPath, visit: &mut dyn FnMut(ItemPath)) -> &'a str {
    if let Some(mut rest) = text.strip_prefix('{') {
        loop {
            rest = read_paths(rest.trim_start(), path.clone(), visit);
            let end = rest.find([',', '}']).expect("a closing brace");
            if rest[end..].starts_with('}') {
                return &rest[end + 1..];
            }
            rest = &rest[end + 1..];
        }
    }
    let name = identifier(text);
    match name.as_str() {
        "" => return text.strip_prefix("::").unwrap_or(text),
        "crate" => path.clear(),
        "super" => drop(path.pop()),
        "self" => {}
        _ => path.push(name.clone()),
    }
    if let Some(rest) = text[name.len()..].strip_prefix("::") {
        return read_paths(rest, path, visit);
    }
    visit(path);
    &text[name.len()..]
}

/// Returns the first segment of a path, or of each path in a `{...}` group.
fn first_names(rest: &str) -> Vec<String> {
    let Some(group) = rest.strip_prefix('{') else {
        return vec![identifier(rest)];
    };
    let mut names = Vec::new();
    let (mut depth, mut fresh) = (0, true);
    for (at, c) in group.char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth == 0 => break,
            '}' => depth -= 1,
            ',' if depth == 0 => fresh = true,
            c if fresh && is_word(c) => {
                names.push(identifier(&group[at..]));
                fresh = false;
            }
            _ => {}
        }
    }
    names
}

fn check_io(source: &Source, code: &str) -> Violations {
    let mut broken = Vec::new();
    for (path, allowed) in IO_PATHS {
        if !allowed.iter().any(|place| is_under(&source.path, place)) {
            for at in find_path_uses(code, path) {
                let (line, allowed) = (line_of(code, at), allowed.join(", "));
                broken
                    .push(format!("{}:{line}: `{path}` is allowed only in {allowed}", source.path));
            }
        }
    }
    broken
}

/// Returns whether `path` is `place.rs` or is inside the directory `place`.
fn is_under(path: &str, place: &str) -> bool {
    path.strip_prefix(place).is_some_and(|rest| rest == ".rs" || rest.starts_with('/'))
}

/// Returns the offsets at which `code` uses `path`, either in full or in a group such as
/// `std::sync::{Arc, Mutex}`.
fn find_path_uses(code: &str, path: &str) -> Vec<usize> {
    let full = find_offsets(code, path);
    let mut found: Vec<usize> =
        full.into_iter().filter(|at| !code[at + path.len()..].starts_with(is_word)).collect();
    let (parent, name) = path.rsplit_once("::").expect("a path with at least two segments");
    let group = format!("{parent}::{{");
    for at in find_offsets(code, &group) {
        if first_names(&code[at + parent.len() + 2..]).iter().any(|first| first == name) {
            found.push(at);
        }
    }
    found
}

fn check_words(source: &Source) -> Violations {
    let mut broken = Vec::new();
    for (number, line) in (1..).zip(source.text.lines()) {
        for word in WORDS.iter().filter(|word| line.contains(**word)) {
            broken.push(format!("{}:{number}: the word `{word}`", source.path));
        }
    }
    broken
}

/// Checks that a file starts with a module doc and is not named `mod.rs`.
fn check_docs(source: &Source) -> Violations {
    let mut broken = Vec::new();
    if source.path.ends_with("/mod.rs") {
        broken.push(format!("{}: use `foo.rs` instead of `foo/mod.rs`", source.path));
    }
    let first = source.text.lines().find(|line| !line.trim().is_empty()).unwrap_or_default();
    if !first.starts_with("//! ") {
        broken.push(format!("{}:1: start the file with `//!` and its purpose", source.path));
    }
    broken
}

/// Checks that a package inherits its version, dependencies and lints, and that a core has no
/// dependency in [`NOT_FOR_CORES`].
fn check_manifest(manifest: &Source) -> Violations {
    let Source { path, text } = manifest;
    let mut broken = Vec::new();
    for inherited in ["\nversion.workspace = true\n", "\n[lints]\nworkspace = true\n"] {
        if !text.contains(inherited) {
            broken.push(format!("{path}: {:?} is missing", inherited.trim()));
        }
    }
    let mut section = "";
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if line.starts_with('[') {
            section = line;
        } else if section.ends_with("dependencies]") && section != "[workspace.dependencies]" {
            if !line.contains("workspace = true") {
                broken.push(format!("{path}: `{line}` belongs in [workspace.dependencies]"));
            }
            let is_core = section == "[dependencies]" && CORES.contains(&crate_of(path));
            if is_core && NOT_FOR_CORES.iter().any(|name| line.starts_with(name)) {
                broken.push(format!("{path}: a core must not depend on `{line}`"));
            }
        }
    }
    broken
}

/// Returns the offsets of `text` in `code`, except matches that start inside an identifier.
fn find_offsets(code: &str, text: &str) -> Vec<usize> {
    let found = code.match_indices(text).map(|(at, _)| at);
    found.filter(|at| !code[..*at].ends_with(is_word)).collect()
}

fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

fn identifier(text: &str) -> String {
    text.chars().take_while(|c| is_word(*c)).collect()
}

fn line_of(code: &str, at: usize) -> usize {
    code[..at].matches('\n').count() + 1
}

/// Replaces comments and literals with spaces, preserving line numbers.
fn without_text(source: &str) -> String {
    let chars: Vec<char> = source.chars().collect();
    let mut out = String::with_capacity(source.len());
    let mut at = 0;
    while at < chars.len() {
        let end = text_end(&chars, at);
        if end == at {
            out.push(chars[at]);
            at += 1;
        } else {
            out.extend(chars[at..end].iter().map(|c| if *c == '\n' { '\n' } else { ' ' }));
            at = end;
        }
    }
    out
}

/// Returns the end of the comment or literal that starts at `at`, or `at` if none starts there.
fn text_end(chars: &[char], at: usize) -> usize {
    let next = |n: usize| chars.get(at + n).copied().unwrap_or('\0');
    let until = |from: usize, stop: &dyn Fn(usize) -> bool| {
        (from..chars.len()).find(|n| stop(*n)).unwrap_or(chars.len())
    };
    match chars[at] {
        '/' if next(1) == '/' => until(at, &|n| chars[n] == '\n'),
        '/' if next(1) == '*' => block_comment_end(chars, at),
        '"' => string_end(chars, at),
        'r' if !is_word(before(chars, at)) || before(chars, at) == 'b' => {
            let hashes = (1..).take_while(|n| next(*n) == '#').count();
            if next(1 + hashes) != '"' {
                return at;
            }
            let closes =
                |n: usize| chars[n] == '"' && (1..=hashes).all(|k| chars.get(n + k) == Some(&'#'));
            (until(at + 2 + hashes, &closes) + 1 + hashes).min(chars.len())
        }
        // A character literal, as opposed to a lifetime.
        '\'' if next(1) == '\\' => until(at + 3, &|n| chars[n] == '\'') + 1,
        '\'' if next(2) == '\'' => at + 3,
        _ => at,
    }
    .min(chars.len())
}

fn before(chars: &[char], at: usize) -> char {
    if at == 0 { ' ' } else { chars[at - 1] }
}

fn string_end(chars: &[char], at: usize) -> usize {
    let mut n = at + 1;
    while n < chars.len() {
        match chars[n] {
            '\\' => n += 2,
            '"' => return n + 1,
            _ => n += 1,
        }
    }
    chars.len()
}

/// Returns the end of the block comment that starts at `at`, allowing for nested comments.
fn block_comment_end(chars: &[char], at: usize) -> usize {
    let (mut n, mut depth) = (at, 0);
    while n < chars.len() {
        match (chars[n], chars.get(n + 1)) {
            ('/', Some('*')) => (n, depth) = (n + 2, depth + 1),
            ('*', Some('/')) => (n, depth) = (n + 2, depth - 1),
            _ => n += 1,
        }
        if depth == 0 {
            return n;
        }
    }
    chars.len()
}

/// Replaces test-only items with spaces, preserving line numbers.
fn without_tests(code: &str) -> String {
    let mut out = code.to_owned();
    while let Some(at) = TEST_ONLY.iter().filter_map(|attribute| out.find(attribute)).min() {
        let end = item_end(&out, at);
        let blank: String =
            out[at..end].chars().map(|c| if c == '\n' { '\n' } else { ' ' }).collect();
        out.replace_range(at..end, &blank);
    }
    out
}

/// Attributes that mark items for tests or docs only. Literals are already blanked, so feature
/// names cannot be matched.
const TEST_ONLY: &[&str] = &["#[cfg(test)]", "#[test]", "#[cfg(all(test,", "#[cfg(doc)]"];

/// Returns the end of the item whose attribute starts at `at`: just past its `;`, or past the `}`
/// that closes its first `{`.
fn item_end(code: &str, at: usize) -> usize {
    let body = at + code[at..].find(']').map_or(0, |n| n + 1);
    let mut depth = 0;
    for (n, c) in code[body..].char_indices() {
        match c {
            '{' | '(' | '[' => depth += 1,
            ')' | ']' => depth -= 1,
            '}' => {
                depth -= 1;
                if depth == 0 {
                    return body + n + 1;
                }
            }
            ';' if depth == 0 => return body + n + 1,
            _ => {}
        }
    }
    code.len()
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn product_sources() -> Vec<Source> {
    let sources = ["src", "crates"].into_iter().flat_map(|directory| read_files(directory, ".rs"));
    // Build scripts are not part of the binary.
    sources.filter(|source| source.path.contains("src/")).collect()
}

/// Returns the manifest of every crate in the workspace.
fn manifests() -> Vec<Source> {
    let text = fs::read_to_string(root().join("Cargo.toml")).expect("Cargo.toml");
    let mut manifests = vec![Source { path: "Cargo.toml".into(), text }];
    manifests.extend(["chat", "crates"].into_iter().flat_map(|dir| read_files(dir, "/Cargo.toml")));
    manifests
}

/// Returns the files below a directory whose path ends with `suffix`, sorted. There must be one.
fn read_files(directory: &str, suffix: &str) -> Vec<Source> {
    read_matching(directory, |path| path.ends_with(suffix))
}

/// Returns the files below a directory whose path `is_wanted`, sorted. There must be one.
fn read_matching(directory: &str, is_wanted: impl Fn(&str) -> bool) -> Vec<Source> {
    let mut directories: Vec<PathBuf> = vec![root().join(directory)];
    let mut sources = Vec::new();
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(&directory).expect("a directory of sources") {
            let path = entry.expect("an entry").path();
            let relative = path.strip_prefix(root()).expect("a path below the root");
            let relative = relative.to_string_lossy().replace('\\', "/");
            if path.is_dir() {
                // Skip build output and installed dependencies.
                let is_generated = path.ends_with("target")
                    || path.ends_with("node_modules")
                    || path.join("pyvenv.cfg").exists();
                if !is_generated {
                    directories.push(path);
                }
            } else if is_wanted(&relative) {
                let text = fs::read_to_string(&path).expect("a UTF-8 source file");
                sources.push(Source { path: relative, text });
            }
        }
    }
    assert!(!sources.is_empty(), "no matching file in {directory}");
    sources.sort_by(|one, other| one.path.cmp(&other.path));
    sources
}

/// Tests of the checks themselves. Each test breaks a rule in a synthetic source file.
mod planted {
    use super::*;

    fn broken(path: &str, code: &str) -> Violations {
        let text = format!("//! A synthetic source file.\n{code}\n");
        check(&Source { path: path.to_owned(), text })
    }

    #[track_caller]
    fn assert_violation(path: &str, code: &str, message: &str) {
        let broken = broken(path, code);
        assert!(
            broken.len() == 1 && broken[0].starts_with(path) && broken[0].contains(message),
            "{code:?} in {path}: {broken:?}"
        );
    }

    #[track_caller]
    fn assert_clean(path: &str, code: &str) {
        assert_eq!(broken(path, code), Vec::<String>::new(), "{code:?} in {path}");
    }

    #[test]
    fn lower_layer_must_not_use_higher_layer() {
        assert_violation("src/net/listen.rs", "use crate::actors;", "must not use `actors`");
        assert_violation("src/net.rs", "fn f() { crate::cli::run(); }", "must not use `cli`");
        assert_violation(
            "src/net/a/b.rs",
            "use crate::{metrics::{x, y}, actors};",
            "must not use `actors`",
        );
        assert_violation("src/actors/node.rs", "use super::super::cli::run;", "must not use `cli`");
        assert_clean("src/actors/node.rs", "use crate::{metrics, net};\nuse super::router;");
    }

    #[test]
    fn import_cycle_is_rejected() {
        let cycle = |files: &[(&str, &str)]| {
            let source = |(name, text): &(&str, &str)| Source {
                path: format!("crates/txn/src/{name}.rs"),
                text: (*text).into(),
            };
            cyclic_imports(&files.iter().map(source).collect::<Vec<_>>()).join(", ")
        };
        let (a, b) = (("a", "use super::b::B;"), ("b", "fn f() { crate::c::g(); }"));
        assert_eq!(
            cycle(&[a, b, ("c", "use crate::{a, d};"), ("d", "")]),
            "a -> b, b -> c, c -> a"
        );
        assert_eq!(cycle(&[a, ("b/inner", "use super::super::a;")]), "a -> b, b -> a");
        let through_root = |root| cycle(&[a, ("b", "use crate::A;"), ("lib", root)]);
        assert_eq!(through_root("pub use a::{A, C};"), "a -> b, b -> a");
        assert_eq!(through_root("pub struct A(a::C);"), "a -> b, b -> lib, lib -> a");
        assert_eq!(through_root("pub use a::C;\npub struct A;"), "");
        assert_eq!(cycle(&[a, b, ("c", "#[cfg(test)]\nuse crate::a;")]), "");
        assert_eq!(cycle(&[("a", "use inner::I;"), ("a/inner", "use super::A;")]), "");
        let nested =
            [("a", "pub use x::X;"), ("a/x", "use crate::{a::{y, A}};"), ("a/y", "use super::X;")];
        assert_eq!(cycle(&nested), "a::x -> a::y, a::y -> a::x");
    }

    #[test]
    fn io_is_rejected_outside_allowed_modules() {
        assert_violation(
            "src/actors/peer.rs",
            "use tokio::net::TcpStream;",
            "`tokio::net` is allowed only",
        );
        assert_violation(
            "src/actors/peer.rs",
            "use tokio::{net, time};",
            "`tokio::net` is allowed only",
        );
        assert_violation(
            "crates/txn/src/prepared_part.rs",
            "fn f() { std::fs::read(g()); }",
            "`std::fs`",
        );
        assert_violation(
            "crates/txn/src/prepared_part.rs",
            "use std::time::{Duration, SystemTime};",
            "SystemTime",
        );
        assert_clean("crates/txn/src/prepared_part.rs", "use std::time::Duration;");
        assert_clean("crates/txn/src/prepared_part.rs", "#[cfg(test)]\nmod tests { use std::fs; }");
        assert_clean("crates/txn/src/tests.rs", "use std::fs;");
    }

    #[test]
    fn code_after_test_items_is_checked() {
        assert_violation(
            "src/net/frame.rs",
            "#[cfg(test)]\nmod tests { fn a() { std::fs::b(); } }\nfn f() { std::fs::g() }",
            ".rs:4:",
        );
        assert_violation(
            "src/net/frame.rs",
            "#[cfg(test)]\nuse a::b;\nfn f() { std::fs::g() }",
            ".rs:4:",
        );
    }

    #[test]
    fn literals_and_comments_do_not_hide_code() {
        for text in [
            "let a = '\"'; ",
            "let a = '\\''; ",
            "let a = b'{'; ",
            "let a = \"\\\"\"; ",
            "let a = r#\"\"\"#; ",
            "let a = br\"\\\"; ",
            "/* /* */ \" */ ",
            "// \"\n",
            "let a: &'static str = \"\"; ",
        ] {
            let code = format!("fn f<'a>() {{ {text}std::fs::g() }}");
            assert_eq!(broken("src/net/frame.rs", &code).len(), 1, "{code}");
        }
    }

    #[test]
    fn duplicate_type_name_is_rejected() {
        let source = |path: &str, text: &str| Source { path: path.into(), text: text.into() };
        let one = source("src/txn/lock_queue.rs", "pub(super) struct Place<'a>(u8);\nenum Own {}");
        let other = source("src/store/item.rs", "#[derive(Debug)]\npub enum Place {\n}\n");
        let inside = source("src/batch.rs", "fn f() {\n    struct Own;\n}\n");
        let broken = check_names(&[one, other, inside]);
        assert!(broken.len() == 1 && broken[0].contains("`Place`"), "{broken:?}");
    }

    #[test]
    fn crate_missing_from_architecture_page_is_rejected() {
        let text = "[package]\nname = \"quorate-txn\"\n".to_owned();
        let manifests = [Source { path: "crates/txn/Cargo.toml".into(), text }];
        for page in ["`quorate-txn` commits", "`txn` commits", "`crates/txn` commits"] {
            assert!(check_crates_named(&manifests, page).is_empty(), "{page}");
        }
        for page in ["txn commits", "`txn_id` is unique", "`quorate` starts"] {
            assert_eq!(check_crates_named(&manifests, page).len(), 1, "{page}");
        }
    }

    #[test]
    fn nonstandard_terms_are_rejected_as_whole_words() {
        let count = |path: &str, text: &str| {
            check_terms(&Source { path: path.into(), text: text.into() }).len()
        };
        for text in [
            "let data_folder = 1;",
            "struct SlotAtlasEntry;",
            "struct TLSOutlet;",
            "const MAX_PATIENCE: u8 = 1;",
            "// Verdicts are final.",
            "let vouched = true;",
            "panic!(\"no such folder\");",
        ] {
            assert_eq!(count("src/net.rs", text), 1, "{text}");
        }
        assert!(is_prose("chat/src/page.html") && !is_prose("fuzz/corpus/requests/set"));
        assert_eq!(count("src/net.rs", "let indices = their(Prejudice);"), 0);
    }

    #[test]
    fn forbidden_words_are_rejected() {
        assert_violation("src/net/frame.rs", "// TODO: more", "the word `TODO`");
        assert_violation("src/net/frame.rs", "// see /work/elsewhere", "the word `/work/`");
    }

    #[test]
    fn missing_module_doc_and_mod_rs_are_rejected() {
        let source = |path: &str, text: &str| Source { path: path.into(), text: text.into() };
        let missing = check(&source("src/net/frame.rs", "use std::fmt;\n"));
        assert!(missing.len() == 1 && missing[0].contains("its purpose"), "{missing:?}");
        let misplaced = check(&source("src/net/mod.rs", "//! Sockets.\n"));
        assert!(misplaced.len() == 1 && misplaced[0].contains("mod.rs"), "{misplaced:?}");
    }

    #[test]
    fn manifest_must_inherit_versions_and_keep_cores_pure() {
        let broken = |name: &str, rest: &str| {
            let text = format!("[package]\nversion.workspace = true\n{rest}\n");
            check_manifest(&Source { path: format!("crates/{name}/Cargo.toml"), text }).len()
        };
        let with = |section: &str| format!("[lints]\nworkspace = true\n{section}");
        assert_eq!(broken("txn", &with("[dependencies]\nserde.workspace = true")), 0);
        assert_eq!(broken("txn", "[dependencies]\nserde.workspace = true"), 1);
        assert_eq!(broken("txn", &with("[dev-dependencies]\nserde = \"1\"")), 1);
        assert_eq!(broken("txn", &with("[dependencies]\ntokio.workspace = true")), 1);
        assert_eq!(broken("transport", &with("[dependencies]\ntokio.workspace = true")), 0);
    }
}
