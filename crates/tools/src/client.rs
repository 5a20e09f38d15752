//! `--role client`: a small replacement for redis-cli.
//!
//! The client works with any server that speaks the Redis protocol, and formats replies as
//! redis-cli does. It runs one command from its arguments, or one command per line from a terminal
//! or a pipe. Unlike in redis-cli, an error reply sets the exit status to 1, except in an
//! interactive session.

mod print;
mod shell;

use super::login::{Login, prompt_password};
use super::output::{self, FailureKind};
use clap::{ArgAction, ArgMatches, CommandFactory, FromArgMatches, Parser};
use print::Style;
use quorate_commands::acl::public_arg_count;
use quorate_commands::argv::ArgvBuf;
use quorate_resp::request::split_line;
use rustyline::error::ReadlineError;
use rustyline::{DefaultEditor, config};
use shell::{Next, Shell};
use std::ffi::OsString;
use std::io::{self, BufRead, IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;

/// Formats the reply to `command` as redis-cli does on a terminal.
pub fn format_reply(reply: &quorate_resp::Value, command: &[&[u8]]) -> Vec<u8> {
    let command: Vec<Vec<u8>> = command.iter().map(|arg| arg.to_vec()).collect();
    print::print(reply, &command, Style::Terminal)
}

/// The maximum number of lines in the history.
const HISTORY_LINES: usize = 1000;

/// The name of the history file in the home directory. `QUORATE_HISTORY` overrides the path.
const HISTORY_FILE: &str = ".quorate_history";

/// Send commands to a server that speaks the Redis protocol, from the arguments, a terminal or a
/// pipe
#[derive(Debug, Parser)]
#[command(name = "quorate client", disable_version_flag = true, disable_help_flag = true)]
struct ShellOptions {
    /// Server host [default: 127.0.0.1]
    #[arg(short = 'h', long)]
    host: Option<String>,
    /// Server port [default: 7001, or 6379 if only that is open]
    #[arg(short, long)]
    port: Option<u16>,
    /// Password; other users of this machine can read it, unlike QUORATE_PASSWORD
    #[arg(short = 'a', long, value_name = "PASSWORD", allow_hyphen_values = true)]
    pass: Option<OsString>,
    /// Prompt for the password
    #[arg(long, conflicts_with = "pass")]
    askpass: bool,
    /// Do not warn about -a
    #[arg(long)]
    no_auth_warning: bool,
    /// Number of the table to select at startup [default: 0]
    #[arg(short = 'n', long)]
    table: Option<u32>,
    /// Use RESP2 (the default)
    #[arg(short = '2', conflicts_with = "resp3")]
    resp2: bool,
    /// Use RESP3
    #[arg(short = '3')]
    resp3: bool,
    /// Print raw replies (the default if the output is not a terminal)
    #[arg(long, conflicts_with = "no_raw")]
    raw: bool,
    /// Print formatted replies even if the output is not a terminal
    #[arg(long)]
    no_raw: bool,
    /// Print this help
    #[arg(long, action = ArgAction::Help)]
    help: Option<bool>,
    /// Command and arguments; without them, commands are read line by line
    #[arg(trailing_var_arg = true, value_name = "COMMAND")]
    argv: Vec<OsString>,
    #[command(flatten)]
    login: Login,
}

/// Returns the role's command-line definition.
pub fn command() -> clap::Command {
    ShellOptions::command().mut_arg("cluster_url", |url| url.short('u'))
}

impl ShellOptions {
    /// Returns a session that has not connected yet.
    fn shell(&self, style: Style) -> Result<Shell, String> {
        if self.argv.first().is_some_and(|word| word.to_string_lossy().contains("://")) {
            return Err("a URL is not a command: pass it with -u".into());
        }
        // An error about this host would print the URL's password.
        if self.host.as_ref().is_some_and(|host| host.contains(['/', '@'])) {
            return Err("-h takes only a host: pass a URL with -u".into());
        }
        if self.pass.is_some() && !self.no_auth_warning {
            output::eprint_line("warning: other users can see -a: set QUORATE_PASSWORD instead");
        }
        let password = match self.askpass {
            true => Some(prompt_password()?),
            false => self.pass.clone().map(OsString::into_encoded_bytes),
        };
        let endpoint =
            Login { password, ..self.login.clone() }.endpoint(self.host.as_deref(), self.port)?;
        let (dialler, table) = (endpoint.login.dialler()?, self.table.or(endpoint.table));
        Ok(Shell::new(endpoint, dialler, table.unwrap_or(0), self.resp3, style))
    }
}

/// Runs the client and returns the exit code.
pub fn run(matches: &ArgMatches) -> ExitCode {
    let options = match ShellOptions::from_arg_matches(matches) {
        Ok(options) => options,
        Err(error) => error.exit(),
    };
    let bare = options.raw || !(options.no_raw || io::stdout().is_terminal());
    let style = if bare { Style::Raw } else { Style::Terminal };
    let mut shell = match options.shell(style) {
        Ok(shell) => shell,
        Err(problem) => return FailureKind::Usage.with(problem).report(),
    };
    let outcome = if !options.argv.is_empty() {
        let argv: Vec<Vec<u8>> =
            options.argv.into_iter().map(OsString::into_encoded_bytes).collect();
        shell.command(&argv).map(drop)
    } else if io::stdin().is_terminal() {
        run_interactive(&mut shell).map(|()| shell.clear_failure())
    } else {
        read_lines(&mut shell)
    };
    match outcome {
        Ok(()) if !shell.failed() => ExitCode::SUCCESS,
        Ok(()) => ExitCode::FAILURE,
        // A closed pipe counts as a failure here, because the remaining commands were not run.
        Err(error) => output::failed(&error, ExitCode::FAILURE),
    }
}

/// Runs commands from a pipe or a file until the input ends or the connection is lost.
fn read_lines(shell: &mut Shell) -> io::Result<()> {
    let mut input = io::stdin().lock();
    let mut line = Vec::new();
    loop {
        line.clear();
        if input.read_until(b'\n', &mut line)? == 0 {
            return Ok(());
        }
        match run_line(shell, &line)? {
            Next::More => {}
            Next::Lost | Next::Quit => return Ok(()),
        }
    }
}

/// Runs the interactive prompt.
fn run_interactive(shell: &mut Shell) -> io::Result<()> {
    let config = config::Config::builder()
        .max_history_size(HISTORY_LINES)
        .map(config::Builder::build)
        .map_err(io::Error::other)?;
    let mut editor = DefaultEditor::with_config(config).map_err(io::Error::other)?;
    let history = history_file();
    if let Some(file) = &history {
        // The file does not exist on the first run.
        let _ = editor.load_history(file);
    }
    shell.connect()?;
    let end = loop {
        match editor.readline(&shell.prompt()) {
            Ok(line) => {
                if belongs_in_history(&line) && editor.add_history_entry(&line).is_err() {
                    log::debug!(target: "client", "cannot add the line to the history");
                }
                match run_line(shell, line.as_bytes()) {
                    Ok(Next::Quit) => break Ok(()),
                    // The next command reconnects.
                    Ok(Next::More | Next::Lost) => {}
                    Err(error) => break Err(error),
                }
            }
            Err(ReadlineError::Eof | ReadlineError::Interrupted) => break Ok(()),
            Err(error) => break Err(io::Error::other(error)),
        }
    };
    if let Some(file) = &history
        && let Err(error) = editor.save_history(file)
    {
        output::eprint_line(&format!("cannot save the history to {}: {error}", file.display()));
    }
    end
}

/// Returns whether `line` belongs in the history. Empty lines and lines with a password do not.
fn belongs_in_history(line: &str) -> bool {
    // The line may start with a repeat count and may have an unclosed quote.
    let args = line.split_whitespace().skip_while(|arg| arg.parse::<i64>().is_ok());
    let args: ArgvBuf = args.map(|arg| arg.trim_matches(['"', '\''])).collect();
    !args.argv().is_empty() && public_arg_count(args.argv()) == args.argv().len()
}

fn history_file() -> Option<PathBuf> {
    let named = std::env::var_os("QUORATE_HISTORY");
    named.map(PathBuf::from).or_else(|| Some(std::env::home_dir()?.join(HISTORY_FILE)))
}

/// Parses and runs one input line: a server command with an optional repeat count, or one of the
/// built-in commands `quit`, `exit`, `clear` and `help`.
fn run_line(shell: &mut Shell, line: &[u8]) -> io::Result<Next> {
    let mut argv_buf = ArgvBuf::default();
    let whole = split_line(line, &mut argv_buf).is_some();
    let argv: Vec<Vec<u8>> = argv_buf.argv().from(0).map(<[u8]>::to_vec).collect();
    if !whole {
        writeln!(io::stdout(), "Invalid argument(s)")?;
        shell.fail();
        return Ok(Next::More);
    }
    let Some(first) = argv.first() else { return Ok(Next::More) };
    match first.to_ascii_lowercase().as_slice() {
        b"quit" | b"exit" => Ok(Next::Quit),
        b"clear" if argv.len() == 1 => {
            let mut out = io::stdout();
            out.write_all(b"\x1b[H\x1b[2J")?;
            out.flush()?;
            Ok(Next::More)
        }
        b"help" | b"?" if argv.len() == 1 => {
            writeln!(
                io::stdout(),
                "command docs NAME   describe a command\n\
                 select N            switch to another table\n\
                 5 NAME ...          run a command five times\n\
                 quit                exit (or press Ctrl-D)"
            )?;
            Ok(Next::More)
        }
        _ => match repetitions(first) {
            Some(times) if argv.len() > 1 => {
                for _ in 0..times {
                    match shell.command(&argv[1..])? {
                        Next::More => {}
                        other => return Ok(other),
                    }
                }
                Ok(Next::More)
            }
            _ => shell.command(&argv),
        },
    }
}

/// Parses the optional repeat count at the start of a line.
fn repetitions(arg: &[u8]) -> Option<u32> {
    std::str::from_utf8(arg).ok()?.parse().ok().filter(|times| *times > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> ShellOptions {
        let argv = std::iter::once("client").chain(line.split_whitespace());
        ShellOptions::from_arg_matches(&command().get_matches_from(argv)).unwrap()
    }

    #[test]
    fn a_command_keeps_its_own_dashes() {
        let options = parse("-h ::1 -p 6379 -n 3 -3 SET a -1 -n -p --raw");
        assert_eq!(
            (options.host.as_deref(), options.port, options.table),
            (Some("::1"), Some(6379), Some(3))
        );
        assert!(options.resp3 && !options.raw);
        assert_eq!(options.argv, ["SET", "a", "-1", "-n", "-p", "--raw"]);
        assert_eq!(parse("--raw").argv, [""; 0]);
    }

    #[test]
    fn passwords_stay_out_of_the_history() {
        assert!(belongs_in_history("set auth 1"));
        assert!(!belongs_in_history(" AUTH secret"));
        assert!(!belongs_in_history("hello 3 auth me secret"));
        assert!(!belongs_in_history("  "));
    }

    #[test]
    fn a_number_before_a_command_repeats_it() {
        assert_eq!(repetitions(b"5"), Some(5));
        assert_eq!(repetitions(b"0"), None);
        assert_eq!(repetitions(b"get"), None);
    }
}
