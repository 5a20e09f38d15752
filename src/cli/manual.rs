//! `quorate completions` and `quorate man`, which describe the command line to shells and to `man`.

use clap::{Arg, ArgMatches, Command, value_parser};
use clap_complete::Shell;
use quorate_tools::output::{self, FailureKind};
use std::path::PathBuf;
use std::process::ExitCode;

pub(super) fn completions_command() -> Command {
    let shell = Arg::new("shell").value_name("SHELL").required(true).help("The shell");
    Command::new("completions")
        .about("Print the completions for a shell")
        .arg(shell.value_parser(value_parser!(Shell)))
}

pub(super) fn man_command() -> Command {
    let dir = Arg::new("dir").value_name("DIR").required(true).help("Directory for the pages");
    Command::new("man")
        .about("Write the manual pages to a directory")
        .arg(dir.value_parser(value_parser!(PathBuf)))
}

pub(super) fn print_completions(matches: &ArgMatches, mut all: Command) -> ExitCode {
    // The generator panics if a write fails, so it writes to memory.
    let mut script = Vec::new();
    if let Some(shell) = matches.get_one::<Shell>("shell") {
        clap_complete::generate(*shell, &mut all, "quorate", &mut script);
    }
    output::print(&String::from_utf8_lossy(&script))
        .map_or_else(|error| output::failed(&error, ExitCode::SUCCESS), |()| ExitCode::SUCCESS)
}

pub(super) fn write_pages(matches: &ArgMatches, all: Command) -> ExitCode {
    let dir = matches.get_one::<PathBuf>("dir").cloned().unwrap_or_default();
    match std::fs::create_dir_all(&dir).and_then(|()| clap_mangen::generate_to(all, &dir)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            FailureKind::Failed.with(format!("cannot write to {}: {error}", dir.display())).report()
        }
    }
}
