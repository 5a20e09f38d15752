//! Helpers for golden tests: parsing a command's arguments, and running every file in a directory.

use goldenscript::{ArgumentConsumer, Command, Runner};
use std::error::Error;
use std::path::PathBuf;
use std::str::FromStr;

/// A command's arguments, which are parsed as they are consumed.
pub struct Args<'a>(ArgumentConsumer<'a>);

impl<'a> Args<'a> {
    /// Wraps the arguments of `command`.
    pub fn new(command: &'a Command) -> Args<'a> {
        Args(command.consume_args())
    }

    /// Parses the next positional argument.
    #[allow(clippy::should_implement_trait, reason = "each argument has its own type")]
    pub fn next<T: FromStr<Err: Into<Box<dyn Error>>>>(&mut self) -> Result<T, Box<dyn Error>> {
        let word = self.0.next_pos().ok_or("an argument is missing")?;
        word.parse().map_err(Into::into)
    }

    /// Returns all remaining positional arguments.
    pub fn positional(&mut self) -> Vec<&'a str> {
        std::iter::from_fn(|| self.0.next_pos()).collect()
    }

    /// Parses the argument called `name`, or returns `default` if it is absent.
    pub fn key<T: FromStr<Err: Into<Box<dyn Error>>>>(
        &mut self,
        name: &str,
        default: T,
    ) -> Result<T, Box<dyn Error>> {
        self.0.take_key(name).map_or(Ok(default), |word| word.parse().map_err(Into::into))
    }

    /// Fails if any argument was not consumed.
    pub fn end(self) -> Result<(), Box<dyn Error>> {
        self.0.reject_next()
    }
}

/// Runs every golden test in `dir`, each with a fresh runner. Listing the directory ensures that
/// no file is skipped.
pub fn run_all<R: Runner>(dir: &str, runner: impl Fn() -> R) {
    let entries = std::fs::read_dir(dir).unwrap();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    assert!(!paths.is_empty(), "{dir} contains no golden scripts");
    for path in paths {
        let ran = goldenscript::run(&mut runner(), &path);
        ran.unwrap_or_else(|reason| panic!("{}: {reason}", path.display()));
    }
}
