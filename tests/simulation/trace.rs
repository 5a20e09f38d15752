//! The trace of a run: faults, client requests and the nodes' log lines, each with its time.

use crate::machine;
use log::{LevelFilter, Log, Metadata, Record};
use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::io::Write;
use std::time::Duration;

/// The number of lines of its history that a failed scenario prints.
const PRINTED_LINES_MAX: usize = 60;

/// A line of the trace.
pub struct Line {
    pub time: Duration,
    /// The source, such as `node 2`, `fault` or a client's name.
    pub subject: String,
    pub text: String,
}

impl Line {
    /// Returns whether the line belongs to a scenario's story: a step of the scenario, the start or
    /// end of a process, or an error that a node has logged.
    fn is_prominent(&self) -> bool {
        let is_routine = ["INFO", "WARN", "DEBUG", "the process has"];
        let is_background = self.subject == "http" || self.subject.starts_with("writer");
        !is_background && !is_routine.iter().any(|start| self.text.starts_with(start))
    }
}

impl Display for Line {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:8.3}  {:<10}  {}", self.time.as_secs_f64(), self.subject, self.text)
    }
}

thread_local! {
    /// A descriptor of the real standard output, while a scenario captures the output of a tool.
    pub static STDOUT: Cell<Option<i32>> = const { Cell::new(None) };
    /// The lines so far, if the trace is recorded instead of printed.
    static RECORDED: RefCell<Option<Vec<Line>>> = const { RefCell::new(None) };
    /// Whether a scenario makes a leader log writes that it should have refused.
    pub static EXPECTS_REPLAY_FAULTS: Cell<bool> = const { Cell::new(false) };
    static IS_ON: Cell<bool> = const { Cell::new(false) };
    static LEVEL: Cell<LevelFilter> = const { Cell::new(LevelFilter::Off) };
    static LINK_RETURNED: [Cell<Duration>; 24] = const { [const { Cell::new(Duration::ZERO) }; 24] };
    /// Whether a scenario has made the replicas differ on purpose.
    pub static EXPECTS_DIVERGENCE: Cell<bool> = const { Cell::new(false) };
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

/// Records the trace in memory. Scenarios search it for log lines, and print it only if they fail.
pub fn record() {
    RECORDED.set(Some(Vec::new()));
}

/// Returns the recorded lines of a subject, such as `node 2`.
pub fn recorded(subject: &str) -> Vec<String> {
    RECORDED.with_borrow(|lines| {
        let lines = lines.iter().flatten().filter(|line| line.subject == subject);
        lines.map(|line| line.text.clone()).collect()
    })
}

/// Prints the end of a recorded story, or all recorded lines if `QUORATE_TRACE` is set.
pub fn print_history() {
    STDOUT.take().into_iter().for_each(|original| redirect(libc::STDOUT_FILENO, original));
    let Some(mut lines) = RECORDED.take() else { return };
    if std::env::var_os("QUORATE_TRACE").is_none() {
        println!(
            "The history, in simulated seconds. Set QUORATE_TRACE=info to add the nodes' logs."
        );
        lines.retain(Line::is_prominent);
        let omitted = lines.drain(..lines.len().saturating_sub(PRINTED_LINES_MAX)).count();
        if omitted > 0 {
            println!("     ...  ({omitted} earlier lines)");
        }
    }
    lines.iter().for_each(|line| println!("{line}"));
    println!();
}

/// Makes the descriptor `stream` refer to the same file as `target`.
pub fn redirect(stream: i32, target: i32) {
    // SAFETY: the call accesses no memory.
    unsafe { libc::dup2(target, stream) };
}

pub fn write(subject: &dyn Display, text: &dyn Display) {
    // The trace must not count towards the memory of the node that writes it.
    let node = crate::heap::charge_to(0);
    let line = Line { time: now(), subject: subject.to_string(), text: text.to_string() };
    crate::heap::charge_to(node);
    let unrecorded = RECORDED.with_borrow_mut(|lines| match lines {
        Some(lines) => {
            lines.push(line);
            None
        }
        None => Some(line),
    });
    if unrecorded.is_some_and(|line| writeln!(std::io::stdout(), "{line}").is_err()) {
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
        // A node only logs such a fault, and its replicas may well stay equal.
        assert!(target != "replay" || EXPECTS_REPLAY_FAULTS.get(), "{}", record.args());
        // The cluster may repair the difference, so the final comparison would miss it.
        if target == "comparison" && !EXPECTS_DIVERGENCE.get() {
            crate::run::fail("equal replicas", &record.args().to_string());
        }
    }

    fn flush(&self) {}
}
