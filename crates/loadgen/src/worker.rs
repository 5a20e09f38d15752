//! The event loop of one load generator thread.
//!
//! Sockets are registered once, for edge-triggered read and write events. An event fires when data
//! arrives or send buffer space becomes free, so a batch costs one read and one write and no
//! re-registration. A read that does not fill the buffer has drained the socket, and later data
//! triggers a new event.

use std::io::{self, Read, Write};
use std::mem;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};

use super::replies::Replies;
use super::requests::{ByKind, Requests};
use super::stats::LoadStats;
use super::{Channel, LoadError, TIMEOUT, closed};

/// The poll timeout. It bounds the delay in reporting a second when no replies arrive.
const TICK: Duration = Duration::from_millis(100);
const READ_BYTES: usize = 64 * 1024;
const EVENTS_MAX: usize = 256;
const SECOND: Duration = Duration::from_secs(1);

/// One worker's statistics for one second.
#[derive(Debug)]
pub(super) struct Report {
    /// The number of the second, starting at 1.
    pub(super) second: u64,
    /// Whether the report covers a full second. The final, partial report counts only towards the
    /// total.
    pub(super) whole: bool,
    pub(super) stats: LoadStats,
}

/// A client connection, which has at most one batch in flight.
#[derive(Debug)]
pub(super) struct Connection {
    target: String,
    channel: Channel<TcpStream>,
    replies: Replies,
    /// The number of replies still expected for the in-flight batch.
    awaited: u32,
    /// The number of error replies to the in-flight batch.
    errors: u32,
    kinds: ByKind<u32>,
    sent_at: Option<Instant>,
    /// The tail of a batch that did not fit in the socket's send buffer.
    unsent: Vec<u8>,
}

impl Connection {
    pub(super) fn new(target: String, channel: Channel<TcpStream>) -> Self {
        Self {
            target,
            channel,
            replies: Replies::default(),
            awaited: 0,
            errors: 0,
            kinds: ByKind::default(),
            sent_at: None,
            unsent: Vec::new(),
        }
    }

    fn lost(&self, error: io::Error) -> LoadError {
        LoadError::Lost(self.target.clone(), error)
    }
}

/// The state of one load generator thread.
#[derive(Debug)]
pub(super) struct Worker<'a> {
    poll: Poll,
    connections: Vec<Connection>,
    requests: Requests,
    /// The end of the warm-up, when measurement starts.
    origin: Instant,
    end: Option<Instant>,
    /// The number of requests left to send, if the run is limited by request count.
    left: Option<u64>,
    reports: mpsc::Sender<Report>,
    abort: &'a AtomicBool,
    buffer: Vec<u8>,
    /// The number of connections with a batch in flight.
    busy: usize,
    second: u64,
    second_ends: Instant,
    stats: LoadStats,
    last_reply: Instant,
}

impl<'a> Worker<'a> {
    pub(super) fn new(
        mut connections: Vec<Connection>,
        requests: Requests,
        origin: Instant,
        end: Option<Instant>,
        left: Option<u64>,
        reports: mpsc::Sender<Report>,
        abort: &'a AtomicBool,
    ) -> io::Result<Self> {
        let poll = Poll::new()?;
        for (index, connection) in connections.iter_mut().enumerate() {
            let interest = Interest::READABLE | Interest::WRITABLE;
            poll.registry().register(&mut connection.channel.socket, Token(index), interest)?;
        }
        Ok(Self {
            poll,
            connections,
            requests,
            origin,
            end,
            left,
            reports,
            abort,
            buffer: vec![0; READ_BYTES],
            busy: 0,
            second: 1,
            second_ends: origin + SECOND,
            stats: LoadStats::default(),
            last_reply: origin,
        })
    }

    /// Runs until the load ends, and returns the time of the last reply.
    pub(super) fn run(mut self) -> Result<Instant, LoadError> {
        let mut events = Events::with_capacity(EVENTS_MAX);
        let mut quiet = Duration::ZERO;
        let now = Instant::now();
        for index in 0..self.connections.len() {
            self.send(index, now)?;
        }
        while self.busy > 0 && !self.abort.load(Ordering::Relaxed) {
            match self.poll.poll(&mut events, Some(TICK)) {
                Err(error) if error.kind() != io::ErrorKind::Interrupted => {
                    return Err(LoadError::Io(error));
                }
                _ => {}
            }
            if events.is_empty() {
                self.close_seconds(Instant::now());
                quiet += TICK;
                if quiet >= TIMEOUT {
                    return Err(LoadError::TimedOut(self.silent_target()));
                }
                continue;
            }
            quiet = Duration::ZERO;
            for event in &events {
                let Token(index) = event.token();
                if event.is_writable() {
                    self.send_rest(index)?;
                }
                if event.is_readable() {
                    self.receive(index)?;
                }
            }
        }
        self.report(false);
        Ok(self.last_reply)
    }

    /// Sends the next batch, unless the run has ended.
    fn send(&mut self, index: usize, now: Instant) -> Result<(), LoadError> {
        let over = self.end.is_some_and(|end| now >= end);
        let warm = now >= self.origin;
        let limit = self.left.filter(|_| warm).unwrap_or(u64::MAX);
        let batch = if over { None } else { self.requests.next_batch(limit) };
        let Some(batch) = batch else {
            self.busy -= usize::from(self.connections[index].sent_at.take().is_some());
            return Ok(());
        };
        let connection = &mut self.connections[index];
        self.busy += usize::from(connection.sent_at.replace(now).is_none());
        connection.kinds = batch.kinds;
        connection.awaited = batch.replies;
        if warm && let Some(left) = &mut self.left {
            *left -= u64::from(batch.kinds.iter().sum::<u32>());
        }
        let sent = write(&mut connection.channel, batch.bytes);
        let sent = sent.map_err(|error| connection.lost(error))?;
        connection.unsent.extend_from_slice(&batch.bytes[sent..]);
        Ok(())
    }

    fn send_rest(&mut self, index: usize) -> Result<(), LoadError> {
        let connection = &mut self.connections[index];
        let sent = write(&mut connection.channel, &connection.unsent);
        let sent = sent.map_err(|error| connection.lost(error))?;
        connection.unsent.drain(..sent);
        Ok(())
    }

    /// Reads the available replies. If they complete the batch, records the batch and sends the
    /// next one.
    fn receive(&mut self, index: usize) -> Result<(), LoadError> {
        loop {
            let connection = &mut self.connections[index];
            let read = match connection.channel.read(&mut self.buffer) {
                Ok(0) => return Err(connection.lost(closed())),
                Ok(read) => read,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(connection.lost(error)),
            };
            let scanned = connection
                .replies
                .scan(&self.buffer[..read])
                .map_err(|error| LoadError::NotResp(connection.target.clone(), error))?;
            let Some(awaited) = connection.awaited.checked_sub(scanned.replies) else {
                return Err(LoadError::UnexpectedReply(connection.target.clone()));
            };
            connection.awaited = awaited;
            connection.errors += scanned.errors;
            if scanned.replies > 0 && awaited == 0 {
                // One clock reading serves as both the end of this batch and the start of the next.
                let now = Instant::now();
                self.count(index, now);
                self.send(index, now)?;
            }
            if read < READ_BYTES
                && (awaited == 0 || !self.connections[index].channel.is_encrypted())
            {
                return Ok(());
            }
        }
    }

    fn count(&mut self, index: usize, now: Instant) {
        self.close_seconds(now);
        let connection = &mut self.connections[index];
        let Some(sent_at) = connection.sent_at else {
            unreachable!("replies are awaited only after sending")
        };
        let errors = mem::take(&mut connection.errors);
        if now < self.origin {
            return;
        }
        self.last_reply = now;
        self.stats.record(connection.kinds, now - sent_at);
        if errors > 0 {
            let text = connection.replies.take_first_error();
            self.stats.record_errors(errors, text);
        }
    }

    fn close_seconds(&mut self, now: Instant) {
        while now >= self.second_ends {
            self.report(true);
            self.second += 1;
            self.second_ends += SECOND;
        }
    }

    fn report(&mut self, whole: bool) {
        let stats = mem::take(&mut self.stats);
        // Ignore a send error: if the collector has exited, the report is not needed.
        let _ = self.reports.send(Report { second: self.second, whole, stats });
    }

    fn silent_target(&self) -> String {
        let mut waiting = self.connections.iter().filter(|connection| connection.awaited > 0);
        waiting.next().map_or_else(|| "the server".to_owned(), |first| first.target.clone())
    }
}

/// Writes as many bytes as the socket accepts without blocking, and returns that count.
fn write(socket: &mut Channel<TcpStream>, bytes: &[u8]) -> io::Result<usize> {
    let mut written = 0;
    while written < bytes.len() {
        match socket.write(&bytes[written..]) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(some) => written += some,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    match socket.flush() {
        Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
        _ => Ok(written),
    }
}
