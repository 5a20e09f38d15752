//! The trace of a run: faults, client requests and the nodes' log lines, each with its time.

use crate::machine;
use log::{LevelFilter, Log, Metadata, Record};
use std::cell::Cell;
use std::fmt::Display;
use std::io::Write;
use std::time::Duration;

thread_local! {
    static IS_ON: Cell<bool> = const { Cell::new(false) };
    static LEVEL: Cell<LevelFilter> = const { Cell::new(LevelFilter::Off) };
    static LINK_RETURNED: [Cell<Duration>; 11] = const { [const { Cell::new(Duration::ZERO) }; 11] };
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
    LEVEL.set(level);
    log::set_max_level(if is_on { level.max(LevelFilter::Info) } else { LevelFilter::Info });
}

pub fn is_on() -> bool {
    IS_ON.get()
}

/// Returns the simulated time since the start of the run.
pub fn now() -> Duration {
    NOW.get()
}

/// Returns the last time at which a node logged that it had regained contact with a peer.
pub fn link_returned(node: u16) -> Duration {
    LINK_RETURNED.with(|times| times[usize::from(node)].get())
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
        true
    }

    fn log(&self, record: &Record<'_>) {
        let Some(node) = machine::running_node() else { return };
        let (level, target) = (record.level(), record.target());
        if target == "peer" {
            let line = record.args().to_string();
            if line.starts_with("connected to node") || line.ends_with("is responding again") {
                LINK_RETURNED.with(|times| times[usize::from(node)].set(now()));
            }
        }
        if level <= LEVEL.get() {
            trace!(format!("node {node}"), "{level} {target}: {}", record.args());
        }
    }

    fn flush(&self) {}
}
