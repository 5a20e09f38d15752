//! Writing to standard output and standard error without panicking.
//!
//! Either stream may be closed or full at any time. A closed pipe is not an error, because its
//! reader has finished (`quorate status | head`), so the print functions ignore it. A
//! full disk on standard output is an error, because the output is lost. `println!` and related
//! macros panic in both cases, so clippy.toml forbids them.

use indicatif::MultiProgress;
use quorate_archive::error::ArchiveError;
use quorate_base::error::Error;
use quorate_logging::redact;
use quorate_transport::dial::TLS_REQUIRED;
use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::OnceLock;

/// The error message for a failed write to standard output.
pub const WRITE_FAILED: &str = "cannot write the output";

/// The reason for a tool's failure. The number is its exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// The command has failed for a reason that its message gives.
    Failed = 1,
    /// The arguments or the configuration file are invalid, or `--yes` is missing.
    Usage = 2,
    /// The cluster responds, but is not healthy.
    Degraded = 3,
    /// A node or another server that the command needs does not respond.
    Unreachable = 4,
    /// The login, a permission or a certificate was refused.
    Refused = 5,
    /// A comparison has found differences.
    Different = 6,
}

impl FailureKind {
    /// Returns the failure with this message.
    pub fn with(self, message: impl ToString) -> Failure {
        Failure { kind: self, message: message.to_string() }
    }
}

/// A tool's failure.
///
/// Its kind is chosen where the failure arises, and never from the message, which may quote keys and
/// file names. The type lacks `Display`, because formatting it into a new message would lose the kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The reason, for scripts.
    pub kind: FailureKind,
    /// The problem and its remedy, for people.
    pub message: String,
}

impl Failure {
    /// Classifies a server's error reply by its code, which is the first word.
    pub(crate) fn from_reply(error: &str) -> Failure {
        let code = error.split(' ').next().unwrap_or_default();
        match ["NOAUTH", "NOPERM", "WRONGPASS"].contains(&code) || error == TLS_REQUIRED {
            true => FailureKind::Refused.with(error),
            false => FailureKind::Failed.with(error),
        }
    }

    /// Returns this failure with `subject` and a colon before its message.
    pub(crate) fn about(self, subject: impl std::fmt::Display) -> Failure {
        self.reword(|message| format!("{subject}: {message}"))
    }

    /// Returns the `error` field of a tool's JSON.
    pub fn json(&self) -> serde_json::Value {
        let kind = format!("{:?}", self.kind).to_lowercase();
        serde_json::json!({ "kind": kind, "message": redact(&self.message) })
    }

    /// Prints the message, and returns the exit code.
    pub fn report(&self) -> ExitCode {
        print_error(&self.message);
        ExitCode::from(self.kind as u8)
    }
}

/// A plain message has no particular kind, whatever it quotes.
impl From<String> for Failure {
    fn from(message: String) -> Failure {
        Failure { kind: FailureKind::Failed, message }
    }
}

impl From<&str> for Failure {
    fn from(message: &str) -> Failure {
        FailureKind::Failed.with(message)
    }
}

impl From<ArchiveError> for Failure {
    fn from(error: ArchiveError) -> Failure {
        FailureKind::Failed.with(error)
    }
}

/// A way to add context or advice to a failure, which keeps its kind.
pub(crate) trait Reword {
    /// Replaces the message of the failure with the result of `change`.
    fn reword(self, change: impl FnOnce(String) -> String) -> Self;
}

impl Reword for Failure {
    fn reword(self, change: impl FnOnce(String) -> String) -> Failure {
        Failure { kind: self.kind, message: change(self.message) }
    }
}

impl<T> Reword for Result<T, Failure> {
    fn reword(self, change: impl FnOnce(String) -> String) -> Self {
        self.map_err(|failure| failure.reword(change))
    }
}

/// Writes all of `text` to standard output and flushes it.
///
/// # Errors
/// Returns any write error except a closed pipe.
pub fn print(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    match suspend(|| out.write_all(text.as_bytes()).and_then(|()| out.flush())) {
        Err(error) if !is_closed(&error) => Err(error),
        _ => Ok(()),
    }
}

/// Writes `text` and a newline to standard output.
///
/// # Errors
/// The same as for [`print()`].
pub fn print_line(text: &str) -> io::Result<()> {
    print(&format!("{text}\n"))
}

/// Writes a line to standard error. Write errors are ignored, since there is nowhere to report
/// them.
pub fn eprint_line(text: &str) {
    // Use one write per line, so that lines from different processes do not interleave.
    let _ = suspend(|| io::stderr().write_all(format!("{text}\n").as_bytes()));
}

/// Prints an error message to standard error, prefixed with the program name.
pub fn print_error(problem: &str) {
    eprint_line(&format!("quorate: {}", redact(problem)));
}

/// Returns the exit code after a failed write to the output. A closed pipe returns `closed`
/// silently; any other error is printed.
pub fn failed(error: &io::Error, closed: ExitCode) -> ExitCode {
    if is_closed(error) {
        return closed;
    }
    print_error(&format!("{WRITE_FAILED}: {error}"));
    ExitCode::FAILURE
}

/// Returns whether `error` means that the reader closed the pipe.
pub(crate) fn is_closed(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::BrokenPipe
}

/// Flushes the log, prints `error` followed by `hint`, and returns the exit code for the error.
pub fn report(error: &Error, hint: &str) -> ExitCode {
    quorate_logging::log_final_line(&format!("quorate: {error}{hint}"));
    ExitCode::from(error.exit_code())
}

/// The bars on the terminal. Unset until a command reports progress.
pub(crate) static BARS: OnceLock<MultiProgress> = OnceLock::new();

/// Erases the bars while `print` writes to the terminal.
pub(crate) fn suspend<T>(print: impl FnOnce() -> T) -> T {
    match BARS.get().filter(|bars| !bars.is_hidden()) {
        Some(bars) => bars.suspend(print),
        None => print(),
    }
}
