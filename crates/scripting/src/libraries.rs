//! Function libraries, and the `FUNCTION` subcommands that modify and describe them.

use super::Evaluator;
use crate::script::Script;
use quorate_commands::argv::Argv;
use quorate_commands::dump;
use quorate_commands::reply::Reply;
use quorate_commands::scripts::ScriptCommand;
use quorate_lua::{LibraryInfo, Sha};
use quorate_store::glob;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The limits on the total size and function count of all libraries. Every change rewrites all
/// libraries.
pub const LIBRARIES_BYTES_MAX: usize = 16 << 20;
const FUNCTIONS_MAX: usize = 1 << 14;

/// The maximum total size of one library's function names and descriptions. The library's code
/// generates them, so the source size does not bound them.
const DESCRIBED_BYTES_MAX: usize = 64 << 10;

/// A compiled library.
#[derive(Clone, Debug)]
pub struct Library {
    sha: Sha,
    text: Arc<[u8]>,
    info: Arc<LibraryInfo>,
}

/// A set of libraries in which all function names are unique.
#[derive(Clone, Debug, Default)]
pub struct Libraries {
    libraries: BTreeMap<Vec<u8>, Library>,
    /// The functions, by lower-case name.
    functions: BTreeMap<Vec<u8>, Script>,
    bytes: usize,
}

/// A requested change to the set of libraries.
#[derive(Debug, Default)]
pub struct LibraryChange {
    /// The sources of the libraries to add.
    pub added: Vec<Vec<u8>>,
    replaces: bool,
    deleted: Option<Vec<u8>>,
    /// Whether all existing libraries are removed first.
    pub flushes: bool,
    /// Whether a change that is already in effect succeeds. A cluster-mode client sends the same
    /// change to every node, although the nodes share their libraries.
    pub is_repeatable: bool,
}

impl LibraryChange {
    /// Parses `FUNCTION LOAD`, `DELETE`, `FLUSH` or `RESTORE`.
    ///
    /// # Errors
    /// Returns the error reply for the client.
    pub fn read(command: ScriptCommand, argv: Argv<'_>) -> Result<LibraryChange, Vec<u8>> {
        let mut change = LibraryChange::default();
        match command {
            ScriptCommand::LoadLibrary => {
                let mut options = argv.from(2).take(argv.len() - 3);
                if let Some(other) = options.find(|arg| !arg.eq_ignore_ascii_case(b"replace")) {
                    return Err([b"ERR Unknown option given: ", other].concat());
                }
                change.replaces = argv.len() > 3;
                change.added.push(argv.get(argv.len() - 1).to_vec());
            }
            ScriptCommand::RestoreLibraries => {
                match argv.from(3).next().map(<[u8]>::to_ascii_lowercase).as_deref() {
                    None | Some(b"append") => {}
                    Some(b"replace") => change.replaces = true,
                    Some(b"flush") => change.flushes = true,
                    Some(_) => return Err(WRONG_POLICY.into()),
                }
                change.added = dump::read_libraries(argv.get(2), LIBRARIES_BYTES_MAX)?;
            }
            ScriptCommand::DeleteLibrary => change.deleted = Some(argv.get(2).to_vec()),
            _ => change.flushes = true,
        }
        Ok(change)
    }

    /// Returns the libraries after the change. `added` holds the compiled form of the sources that
    /// the change adds.
    ///
    /// # Errors
    /// Returns the error reply for the client. Nothing is changed.
    pub fn apply(&self, before: &Libraries, added: &[Library]) -> Result<Libraries, Vec<u8>> {
        let mut retained = if self.flushes { BTreeMap::new() } else { before.libraries.clone() };
        if let Some(name) = &self.deleted
            && retained.remove(name).is_none()
            && !self.is_repeatable
        {
            return Err("ERR Library not found".into());
        }
        for library in added {
            let is_loaded = retained.get(library.name()).is_some_and(|old| old.sha == library.sha);
            if self.replaces || self.is_repeatable && is_loaded {
                retained.remove(library.name());
            }
        }
        Libraries::of(retained.values().chain(added))
    }
}

const WRONG_POLICY: &str =
    "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.";

impl Library {
    /// Returns the library's name.
    pub fn name(&self) -> &[u8] {
        &self.info.name
    }

    fn described_bytes(&self) -> usize {
        let functions = self.info.functions.iter();
        functions.map(|one| one.name.len() + one.description.as_ref().map_or(0, Vec::len)).sum()
    }
}

impl Libraries {
    /// Builds a set from `libraries`.
    ///
    /// # Errors
    /// Fails if a library or function name is duplicated, or if the set exceeds its limits.
    pub fn of<'a>(libraries: impl Iterator<Item = &'a Library>) -> Result<Libraries, Vec<u8>> {
        let (mut all, mut bytes) = (Libraries::default(), 0);
        for library in libraries {
            if all.libraries.insert(library.info.name.clone(), library.clone()).is_some() {
                return Err([b"ERR Library '", library.name(), b"' already exists"].concat());
            }
            for function in &library.info.functions {
                let (sha, text, name) = (library.sha, library.text.clone(), &function.name);
                let script =
                    Script { sha, text, function: Some(name.clone()), flags: function.flags };
                if all.functions.insert(name.to_ascii_lowercase(), script).is_some() {
                    return Err([b"ERR Function ", &name[..], b" already exists"].concat());
                }
            }
            bytes += library.text.len() + library.described_bytes();
            if bytes > LIBRARIES_BYTES_MAX || all.functions.len() > FUNCTIONS_MAX {
                let most = format!("{FUNCTIONS_MAX} functions and {LIBRARIES_BYTES_MAX} bytes");
                return Err(format!("ERR the libraries exceed the total limit of {most}").into());
            }
        }
        Ok(Libraries { bytes, ..all })
    }

    /// Returns the size of the sources, names and descriptions in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Compiles `text`, or returns the library in this set that has the same source.
    ///
    /// # Errors
    /// Returns the error reply for the client.
    pub fn compile(
        &self,
        text: &[u8],
        evaluator: &mut Evaluator,
        is_late: &dyn Fn() -> bool,
    ) -> Result<Library, Vec<u8>> {
        let sha = Sha::of(text);
        if let Some(known) = self.libraries.values().find(|library| library.sha == sha) {
            return Ok(known.clone());
        }
        let library = Library {
            sha,
            info: Arc::new(evaluator.compile_library(sha, text, is_late)?),
            text: text.into(),
        };
        if library.described_bytes() > DESCRIBED_BYTES_MAX {
            let most = format!("{DESCRIBED_BYTES_MAX} bytes");
            return Err(format!("ERR a library's names and descriptions exceed {most}").into());
        }
        Ok(library)
    }

    /// Looks up a function by name, ignoring case.
    pub fn function(&self, name: &[u8]) -> Option<&Script> {
        self.functions.get(name).or_else(|| self.functions.get(&name.to_ascii_lowercase()))
    }

    /// Serialises all libraries in the `FUNCTION DUMP` format.
    pub fn dump(&self) -> Vec<u8> {
        dump::write_libraries(self.libraries.values().map(|library| &library.text[..]))
    }

    /// Appends the reply to `FUNCTION LIST`.
    pub fn list(&self, argv: Argv<'_>, reply: &mut Reply<'_>) {
        let (mut args, mut with_code, mut pattern) = (argv.from(2), false, None);
        while let Some(arg) = args.next() {
            if !with_code && arg.eq_ignore_ascii_case(b"withcode") {
                with_code = true;
            } else if pattern.is_none() && arg.eq_ignore_ascii_case(b"libraryname") {
                pattern = args.next();
                if pattern.is_none() {
                    return reply.error("ERR library name argument was not given");
                }
            } else {
                return reply.error_bytes(&[b"ERR Unknown argument ", arg].concat());
            }
        }
        if pattern.is_some_and(|pattern| pattern.len() > glob::PATTERN_BYTES_MAX) {
            return reply.error(glob::LONG_PATTERN);
        }
        let is_named =
            |one: &&Library| pattern.is_none_or(|pattern| glob::matches(pattern, one.name(), true));
        let listed: Vec<&Library> = self.libraries.values().filter(is_named).collect();
        reply.array(listed.len());
        listed.iter().for_each(|library| describe(library, with_code, reply));
    }

    /// Appends the `engines` section of `FUNCTION STATS`.
    pub fn count(&self, reply: &mut Reply<'_>) {
        reply.map(1);
        reply.bulk(b"LUA");
        reply.map(2);
        reply.bulk(b"libraries_count");
        reply.count(self.libraries.len());
        reply.bulk(b"functions_count");
        reply.count(self.functions.len());
    }
}

fn describe(library: &Library, with_code: bool, reply: &mut Reply<'_>) {
    reply.map(3 + usize::from(with_code));
    for arg in [b"library_name", library.name(), b"engine", b"LUA", b"functions"] {
        reply.bulk(arg);
    }
    reply.array(library.info.functions.len());
    for function in &library.info.functions {
        reply.map(3);
        [b"name", &function.name[..], b"description"].iter().for_each(|arg| reply.bulk(arg));
        reply.bulk_or_nil(function.description.as_deref());
        reply.bulk(b"flags");
        reply.set(function.flags.names().count());
        function.flags.names().for_each(|name| reply.simple(name));
    }
    if with_code {
        reply.bulk(b"library_code");
        reply.bulk(&library.text);
    }
}
