//! The results of the doctor's checks. The text of a warning or an error ends with its remedy.

use quorate_base::error::Error;
use quorate_logging::redact;
use quorate_tools::output::{Failure, FailureKind};
use serde::Serialize;
use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Level {
    Ok,
    Skipped,
    /// The node runs, but will fail later, lose speed or be open to attack.
    Warning,
    /// The node does not start, or the cluster does not serve.
    Error,
}

#[derive(Debug, Serialize)]
struct Finding {
    level: Level,
    check: &'static str,
    message: String,
}

/// The results so far, in order.
#[derive(Debug, Default, Serialize)]
#[serde(transparent)]
pub(super) struct Findings {
    all: Vec<Finding>,
    #[serde(skip)]
    first_error: Option<Failure>,
}

impl Findings {
    pub(super) fn ok(&mut self, check: &'static str, message: impl AsRef<str>) {
        self.add(Level::Ok, check, message.as_ref());
    }

    pub(super) fn skip(&mut self, check: &'static str, message: impl AsRef<str>) {
        self.add(Level::Skipped, check, message.as_ref());
    }

    pub(super) fn warn(&mut self, check: &'static str, message: impl AsRef<str>) {
        self.add(Level::Warning, check, message.as_ref());
    }

    /// Reports a measurement, as a warning with the `remedy` unless it `is_good`.
    pub(super) fn judge(&mut self, check: &'static str, is_good: bool, fact: String, remedy: &str) {
        if is_good { self.ok(check, fact) } else { self.warn(check, format!("{fact}; {remedy}")) }
    }

    pub(super) fn error(&mut self, check: &'static str, failure: Failure) {
        self.add(Level::Error, check, &failure.message);
        self.first_error.get_or_insert(failure);
    }

    /// Reports the error with which the node would exit, and adopts its exit code.
    pub(super) fn cannot_start(&mut self, check: &'static str, error: &Error) {
        let is_usage = error.exit_code() == FailureKind::Usage as u8;
        self.error(
            check,
            if is_usage { FailureKind::Usage } else { FailureKind::Failed }.with(error),
        );
    }

    /// Returns the first error, or else a summary of the warnings.
    pub(super) fn failure(&self) -> Option<Failure> {
        let warnings = self.all.iter().filter(|one| one.level == Level::Warning).count();
        let summary =
            || FailureKind::Degraded.with(format!("{warnings} of the checks gave a warning"));
        self.first_error.clone().or_else(|| (warnings > 0).then(summary))
    }

    fn add(&mut self, level: Level, check: &'static str, message: &str) {
        self.all.push(Finding { level, check, message: redact(message) });
    }
}

impl fmt::Display for Findings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let line = |Finding { level, check, message }: &Finding| {
            format!("{:8} {check:14} {message}", format!("{level:?}").to_lowercase())
        };
        f.write_str(&Vec::from_iter(self.all.iter().map(line)).join("\n"))
    }
}
