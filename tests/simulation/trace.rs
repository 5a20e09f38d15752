//! The trace of a run: faults, client requests and the nodes' log lines, each with its time.

use crate::machine;
use log::{LevelFilter, Log, Metadata, Record};
use std::cell::Cell;
use std::fmt::Display;
use std::io::Write;
use std::time::Duration;

thread_local! {
    static IS_ON: Cell<bool> = const { Cell::new(false) };
    static NOW: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Adds a line to the trace, given its subject and a format string. Formats nothing in a search.
macro_rules! trace {
    ($subject:expr, $($text:tt)+) => {
        if $crate::trace::is_on() {
            $crate::trace::write(&$subject, &format_args!($($text)+));
        }
    };
}

/// Turns the trace on or off. `level` selects the nodes' log lines.
pub fn start(is_on: bool, level: LevelFilter) {
    IS_ON.set(is_on);
    log::set_logger(&NodeLog).expect("the first logger");
    log::set_max_level(if is_on { level } else { LevelFilter::Off });
}

pub fn is_on() -> bool {
    IS_ON.get()
}

/// Returns the simulated time since the start of the run.
pub fn now() -> Duration {
    NOW.get()
}

pub fn set_now(now: Duration) {
    NOW.set(now);
}

pub fn write(subject: &dyn Display, text: &dyn Display) {
    let (seconds, subject) = (now().as_secs_f64(), subject.to_string());
    if writeln!(std::io::stdout(), "{seconds:8.3}  {subject:<10}  {text}").is_err() {
        // The reader, such as `head`, has seen enough.
        std::process::exit(0);
    }
}

struct NodeLog;

impl Log for NodeLog {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        is_on()
    }

    fn log(&self, record: &Record<'_>) {
        if let Some(node) = machine::running_node() {
            let (level, target) = (record.level(), record.target());
            trace!(format!("node {node}"), "{level} {target}: {}", record.args());
        }
    }

    fn flush(&self) {}
}
