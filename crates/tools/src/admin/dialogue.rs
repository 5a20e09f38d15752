//! The tool's dialogue with its operator: the result as text or as JSON, and confirmations.
//!
//! With `--json`, standard output gets exactly one object, when the command ends:
//!
//! ```json
//! { "ok": true, "keys": 12, "messages": ["backed up 12 keys of cluster 'shop': saved"] }
//! ```
//!
//! `messages` has the lines that a person would have seen, and a failure adds `error`. Progress and
//! warnings go to standard error in both forms.

use crate::output::{self, Failure, FailureKind};
use serde_json::{Map, Value as Json};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{self, IsTerminal};
use std::process::ExitCode;

/// The number of lines that `messages` keeps. Earlier ones are dropped.
const MESSAGES_MAX: usize = 10_000;

/// The state of the running command. Only its main thread reports.
#[derive(Default)]
struct State {
    is_json: bool,
    is_confirmed: bool,
    fields: Map<String, Json>,
    messages: VecDeque<String>,
}

thread_local! {
    static STATE: RefCell<State> = RefCell::default();
}

/// Starts a command with the values of `--json` and `--yes`.
pub(super) fn begin(is_json: bool, is_confirmed: bool) {
    STATE.set(State { is_json, is_confirmed, ..State::default() });
}

/// Prints a part of the result, or keeps it for the JSON.
pub(super) fn show(text: &str) -> Result<(), Failure> {
    STATE.with_borrow_mut(|state| {
        if !state.is_json {
            let failed = |error| format!("{}: {error}", output::WRITE_FAILED).into();
            return output::print_line(text).map_err(failed);
        }
        state.messages.extend(text.lines().filter(|line| !line.is_empty()).map(str::to_owned));
        state.messages.drain(..state.messages.len().saturating_sub(MESSAGES_MAX));
        Ok(())
    })
}

/// Adds a field to the JSON.
pub(super) fn set_field(name: &str, value: impl serde::Serialize) {
    let value = serde_json::to_value(value).unwrap_or_default();
    STATE.with_borrow_mut(|state| state.fields.insert(name.to_owned(), value));
}

/// Asks before a step that destroys data or cannot be undone. `loss` continues "this will".
///
/// # Errors
/// Fails unless the operator agrees, or has passed `--yes`.
pub(super) fn confirm(loss: &str) -> Result<(), Failure> {
    if STATE.with_borrow(|state| state.is_confirmed) {
        return Ok(());
    }
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Err(FailureKind::Usage.with(format!(
            "this will {loss}; nothing was changed: pass --yes to proceed without a terminal"
        )));
    }
    output::eprint_line(&format!("This will {loss}.\nType yes to continue:"));
    let mut answer = String::new();
    match io::stdin().read_line(&mut answer).is_ok() && answer.trim() == "yes" {
        true => Ok(()),
        false => Err("cancelled: nothing was changed".into()),
    }
}

/// Reports the end of the command, and returns its exit code.
pub(super) fn finish(result: Result<(), Failure>) -> ExitCode {
    let State { is_json, mut fields, messages, .. } = STATE.take();
    let failure = result.err();
    if !is_json {
        return failure.map_or(ExitCode::SUCCESS, |failure| failure.report());
    }
    fields.insert("ok".into(), failure.is_none().into());
    fields.insert("messages".into(), Vec::from(messages).into());
    fields.extend(failure.as_ref().map(|failure| ("error".into(), failure.json())));
    let code = ExitCode::from(failure.map_or(0, |failure| failure.kind as u8));
    output::print_line(&format!("{:#}", Json::Object(fields)))
        .map_or_else(|error| output::failed(&error, code), |()| code)
}
