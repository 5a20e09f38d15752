//! Non-blocking logging to standard error.
//!
//! Each line has a timestamp, level, node (if any), component and message:
//!
//! ```text
//! 2024-12-31T23:59:59.999Z WARN  node 2 peer: peer 3 lost, retrying
//! ```
//!
//! In [`Format::Json`], a line is an object with the fields `time`, `level`, `node` (if any),
//! `component` and `message`.
//!
//! Several nodes can run in one process and share the logger. Each worker thread belongs to one
//! node, and labels its lines with that node's id ([`set_node`]).
//!
//! A thread that logs only pushes its line onto a bounded queue, which a dedicated writer thread
//! drains. A blocked or closed standard error, or a full disk, therefore stalls no other thread.
//! Lines that cannot be queued or written are dropped and counted ([`dropped`]), and the writer
//! logs the count once output resumes.

#![forbid(unsafe_code)]

mod redact;
pub mod time;

pub use redact::redact;

use log::LevelFilter;
use quorate_base::ids::{Millis, NodeId};
use std::cell::Cell;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::time::Duration;
use std::{fmt, thread};

/// The capacity of the queue, in lines.
const LINES_MAX: usize = 4096;

/// The maximum length of a message, in bytes. Longer messages are truncated.
const MESSAGE_BYTES_MAX: usize = 8 << 10;

/// How long an exiting process waits for its last lines to be written. It polls every
/// `FLUSH_POLL_INTERVAL`.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(5);

thread_local! {
    static NODE: Cell<Option<NodeId>> = const { Cell::new(None) };
}

/// The queue to the writer thread, set by `init`.
static QUEUE: OnceLock<Queue> = OnceLock::new();

/// The clock for the final line, set by `init` if lines are JSON.
static JSON_CLOCK: OnceLock<fn() -> Millis> = OnceLock::new();

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Text for people.
    Text,
    /// One JSON object per line.
    Json,
}

/// Labels all further log lines from this thread with `node`.
pub fn set_node(node: NodeId) {
    NODE.set(Some(node));
}

/// Starts logging to standard error, and installs a panic hook that logs the panic and aborts the
/// process.
///
/// # Errors
/// Fails if the process already has a logger, or if the writer thread cannot start.
pub fn init(level: LevelFilter, format: Format, clock: fn() -> Millis) -> Result<(), String> {
    if format == Format::Json {
        JSON_CLOCK.get_or_init(|| clock);
    }
    let (queue, lines) = Queue::new(LINES_MAX);
    let drop_notice: DropNotice = Box::new(move |dropped| {
        let message = format_args!("{dropped} log lines were dropped");
        line(format, clock().0, log::Level::Warn, None, "logging", &message)
    });
    fern::Dispatch::new()
        .format(move |out, message, record| {
            // Libraries log the URLs of their requests and proxies.
            let is_own = record.module_path().is_some_and(|path| path.starts_with("quorate"));
            let text = if is_own { message.to_string() } else { redact(&message.to_string()) };
            let message = &format_args!("{text}");
            let line =
                line(format, clock().0, record.level(), NODE.get(), record.target(), message);
            out.finish(format_args!("{line}"));
        })
        .chain(fern::Output::call(|record| {
            if let Some(queue) = QUEUE.get() {
                queue.offer(record.args().to_string());
            }
        }))
        .apply()
        .map_err(|error| error.to_string())?;
    // Set the level globally rather than in the dispatcher, so that it can change at runtime.
    log::set_max_level(level);
    QUEUE.set(queue).map_err(|_| "a logger is already installed".to_owned())?;
    // Duplicate the handle, because a thread that is blocked on a write may hold the standard
    // handle's lock.
    let out: Box<dyn Write + Send> = match io::stderr().as_fd().try_clone_to_owned() {
        Ok(stderr) => Box::new(File::from(stderr)),
        Err(_) => Box::new(io::stderr()),
    };
    let writer = thread::Builder::new().name("log lines".into());
    let writing = move || {
        if let Some(queue) = QUEUE.get() {
            Writer::new(out).run(lines.iter(), queue, &drop_notice);
        }
    };
    writer.spawn(writing).map_err(|error| format!("cannot start the logging thread: {error}"))?;
    std::panic::set_hook(Box::new(|panic| {
        let trace = std::backtrace::Backtrace::capture();
        let trace = match trace.status() {
            std::backtrace::BacktraceStatus::Captured => format!("\n{trace}"),
            _ => String::new(),
        };
        log_final_line(&format!("quorate: {panic}{trace}"));
        // Abort regardless of the build's panic strategy: a node must not continue with a dead
        // thread.
        std::process::abort();
    }));
    Ok(())
}

/// Returns the number of lines dropped since the process started.
pub fn dropped() -> u64 {
    QUEUE.get().map_or(0, |queue| queue.dropped.load(Ordering::Relaxed))
}

/// Logs the final line of an exiting process, after all queued lines. Later lines are dropped.
/// Waits at most [`FLUSH_TIMEOUT`] for the line to be written.
pub fn log_final_line(text: &str) {
    let text = JSON_CLOCK.get().map_or(text.to_owned(), |clock| {
        let message = format_args!("{text}");
        line(Format::Json, clock().0, log::Level::Error, NODE.get(), "exit", &message)
    });
    match QUEUE.get() {
        Some(queue) => queue.close(text),
        // Ignore errors, because standard error may be closed.
        None => drop(writeln!(io::stderr(), "{text}")),
    }
}

/// The bounded queue of lines for the writer thread.
#[derive(Debug)]
struct Queue {
    lines: SyncSender<String>,
    queued: AtomicU64,
    /// The number of lines that the writer has processed, successfully or not. An exiting process
    /// waits until it reaches `queued`.
    done: AtomicU64,
    dropped: AtomicU64,
    closed: AtomicBool,
}

impl Queue {
    fn new(lines_max: usize) -> (Queue, Receiver<String>) {
        let (lines, receiver) = sync_channel(lines_max);
        let queue = Queue {
            lines,
            queued: AtomicU64::new(0),
            done: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
            closed: AtomicBool::new(false),
        };
        (queue, receiver)
    }

    /// Queues a line, or drops it if the queue is full or closed. Never blocks.
    fn offer(&self, line: String) {
        if self.closed.load(Ordering::Relaxed) {
            return self.drop_one();
        }
        if self.put(line).is_err() {
            self.drop_one();
        }
    }

    fn put(&self, line: String) -> Result<(), TrySendError<String>> {
        self.lines.try_send(line)?;
        self.queued.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn drop_one(&self) {
        self.dropped.fetch_add(1, Ordering::Relaxed);
    }

    /// Closes the queue to further lines, queues the final line, and waits up to `FLUSH_TIMEOUT`
    /// for the writer to process it. Only the first call has an effect.
    fn close(&self, mut line: String) {
        if self.closed.swap(true, Ordering::Relaxed) {
            // Only the first exit reason is logged.
            return;
        }
        let mut left = FLUSH_TIMEOUT.as_millis() / FLUSH_POLL_INTERVAL.as_millis();
        while let Err(TrySendError::Full(back)) = self.put(line) {
            if left == 0 {
                return self.drop_one();
            }
            left -= 1;
            line = back;
            thread::sleep(FLUSH_POLL_INTERVAL);
        }
        while self.done.load(Ordering::Relaxed) < self.queued.load(Ordering::Relaxed) && left > 0 {
            left -= 1;
            thread::sleep(FLUSH_POLL_INTERVAL);
        }
    }
}

/// A function that formats the notice about a number of dropped lines.
type DropNotice = Box<dyn Fn(u64) -> String + Send>;

/// The writer thread's state.
struct Writer<W> {
    out: W,
    /// The number of dropped lines reported so far.
    reported_drops: u64,
    /// Whether the previous line was only partly written. The next write then starts with a
    /// newline.
    mid_line: bool,
}

impl<W: Write> Writer<W> {
    fn new(out: W) -> Writer<W> {
        Writer { out, reported_drops: 0, mid_line: false }
    }

    fn run(
        &mut self,
        lines: impl Iterator<Item = String>,
        queue: &Queue,
        drop_notice: &DropNotice,
    ) {
        for line in lines {
            let dropped = queue.dropped.load(Ordering::Relaxed);
            if dropped > self.reported_drops
                && self.write(&drop_notice(dropped - self.reported_drops))
            {
                self.reported_drops = dropped;
            }
            if !self.write(&line) {
                queue.drop_one();
            }
            queue.done.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Writes one line, and returns whether it was written completely.
    fn write(&mut self, line: &str) -> bool {
        let begin = if self.mid_line { "\n" } else { "" };
        let bytes = [begin, line, "\n"].concat().into_bytes();
        let mut left = bytes.as_slice();
        while !left.is_empty() {
            match self.out.write(left) {
                Ok(0) => return false,
                Ok(written) => {
                    left = &left[written..];
                    self.mid_line = !left.is_empty();
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => return false,
            }
        }
        true
    }
}

/// Formats one log line. Control characters are escaped, so that input from clients or peers cannot
/// forge a line or move the terminal's cursor.
fn line(
    format: Format,
    millis: u64,
    level: log::Level,
    node: Option<NodeId>,
    part: &str,
    message: &fmt::Arguments<'_>,
) -> String {
    let (time, mut message) = (time::format(Millis(millis)), message.to_string());
    if message.len() > MESSAGE_BYTES_MAX {
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        message += "…";
    }
    let mut escaped = String::with_capacity(message.len());
    for c in message.chars() {
        match (format, c) {
            (Format::Text, c) if c.is_control() => escaped.extend(c.escape_default()),
            (Format::Json, c) if c.is_control() => escaped += &format!("\\u{:04x}", u32::from(c)),
            (Format::Json, '"' | '\\') => escaped.extend(['\\', c]),
            _ => escaped.push(c),
        }
    }
    if format == Format::Text {
        let node = node.map(|node| format!("node {node} ")).unwrap_or_default();
        return format!("{time} {level:5} {node}{part}: {escaped}");
    }
    let level = level.as_str().to_ascii_lowercase();
    let node = node.map(|node| format!(r#""node":{node},"#)).unwrap_or_default();
    let origin = format!(r#""level":"{level}",{node}"component":"{part}""#);
    format!(r#"{{"time":"{time}",{origin},"message":"{escaped}"}}"#)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;
    use std::rc::Rc;

    /// A stream that accepts a limited number of bytes.
    #[derive(Clone, Default)]
    struct Stream(Rc<RefCell<(usize, Vec<u8>)>>);

    impl Stream {
        fn set_capacity(&self, bytes: usize) {
            self.0.borrow_mut().0 = bytes;
        }

        fn text(&self) -> String {
            String::from_utf8(self.0.borrow().1.clone()).unwrap()
        }
    }

    impl Write for Stream {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let (capacity, text) = &mut *self.0.borrow_mut();
            let taken = bytes.len().min(*capacity);
            if taken == 0 {
                return Err(io::ErrorKind::StorageFull.into());
            }
            *capacity -= taken;
            text.extend_from_slice(&bytes[..taken]);
            Ok(taken)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn dropped_lines_are_counted_and_reported() {
        let (queue, lines) = Queue::new(3);
        let drop_notice: DropNotice = Box::new(|dropped| format!("{dropped} dropped"));
        let stream = Stream::default();
        let mut writer = Writer::new(stream.clone());
        let dropped = |queue: &Queue| queue.dropped.load(Ordering::Relaxed);

        // Offer one line more than the queue holds. The stream has space for the notice and one and
        // a half lines.
        ["one", "two", "three", "four"].iter().for_each(|line| queue.offer((*line).to_owned()));
        assert_eq!(dropped(&queue), 1);
        stream.set_capacity("1 dropped\none\ntw".len());
        writer.run(lines.try_iter(), &queue, &drop_notice);
        assert_eq!((stream.text().as_str(), dropped(&queue)), ("1 dropped\none\ntw", 3));

        // Once the stream recovers, the notice starts on a new line.
        stream.set_capacity(1 << 20);
        queue.offer("five".to_owned());
        writer.run(lines.try_iter(), &queue, &drop_notice);
        assert_eq!(stream.text(), "1 dropped\none\ntw\n2 dropped\nfive\n");
    }

    #[test]
    fn final_line_waits_for_writer_until_timeout() {
        let (queue, lines) = Queue::new(1);
        queue.offer("first".to_owned());
        // Without a writer, the final line is dropped after the timeout.
        queue.close("why".to_owned());
        assert_eq!(lines.try_iter().collect::<Vec<_>>(), ["first"]);

        let (queue, lines) = Queue::new(1);
        let queue = &queue;
        let stream = thread::scope(|scope| {
            let writing = scope.spawn(move || {
                let drop_notice: DropNotice = Box::new(|dropped| format!("{dropped} dropped"));
                let mut writer = Writer::new(Vec::new());
                writer.run(lines.iter().take(2), queue, &drop_notice);
                writer.out
            });
            queue.offer("first".to_owned());
            queue.close("why".to_owned());
            queue.offer("later".to_owned());
            writing.join().unwrap()
        });
        assert_eq!(String::from_utf8(stream).unwrap(), "first\nwhy\n");
        assert_eq!(queue.dropped.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn timestamps_are_utc() {
        assert_eq!(time::format(Millis(0)), "1970-01-01T00:00:00.000Z");
        assert_eq!(time::format(Millis(951_782_399_999)), "2000-02-28T23:59:59.999Z");
        assert_eq!(time::format(Millis(951_782_400_007)), "2000-02-29T00:00:00.007Z");
        assert_eq!(time::format(Millis(951_868_800_000)), "2000-03-01T00:00:00.000Z");
        assert_eq!(time::format(Millis(1_735_689_599_999)), "2024-12-31T23:59:59.999Z");
        assert_eq!(time::format(Millis(4_107_542_400_000)), "2100-03-01T00:00:00.000Z");
    }

    #[test]
    fn json_lines_stay_valid_when_escaped_or_truncated() {
        let json = |node, text: &str| {
            line(Format::Json, 7, log::Level::Warn, node, "peer", &format_args!("{text}"))
        };
        let start = r#"{"time":"1970-01-01T00:00:00.007Z","level":"warn","#;
        assert_eq!(
            json(Some(NodeId(2)), "\"a\\\né"),
            [start, r#""node":2,"component":"peer","message":"\"a\\\u000aé"}"#].concat()
        );
        let cut = "x".repeat(MESSAGE_BYTES_MAX);
        assert_eq!(
            json(None, &format!("{cut}x")),
            format!(r#"{start}"component":"peer","message":"{cut}…"}}"#)
        );
    }

    #[test]
    fn a_line_names_its_node_and_cannot_be_forged() {
        let warn = log::Level::Warn;
        assert_eq!(
            line(
                Format::Text,
                7,
                warn,
                Some(NodeId(2)),
                "peer",
                &format_args!("peer 3 lost, retrying")
            ),
            "1970-01-01T00:00:00.007Z WARN  node 2 peer: peer 3 lost, retrying"
        );
        assert_eq!(
            line(
                Format::Text,
                7,
                warn,
                None,
                "peer",
                &format_args!("hello from '{}'", "x\nERROR\u{1b}[0m é")
            ),
            "1970-01-01T00:00:00.007Z WARN  peer: hello from 'x\\nERROR\\u{1b}[0m é'"
        );
    }
}
