//! The event loop of one load generator thread.
//!
//! Sockets are registered once, for edge-triggered read and write events. An event fires when data
//! arrives or send buffer space becomes free, so a small batch of pipelined requests usually costs
//! one read and one write and no re-registration. Without TLS, a read that does not fill the buffer
//! has drained the socket, and later data triggers a new event.
//!
//! A connection is idle, has one batch or workload operation in flight, or is being replaced.

use crate::connection::{Connection, Flight, flush, write};
use std::collections::VecDeque;
use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{mem, thread};

use mio::{Events, Interest, Poll, Token, Waker};

use super::exchange::{Exchange, Step};
use super::operations::{CONFLICTS_MAX, Operations};
use super::reconnect::{self, Lost};
use super::requests::Requests;
use super::schedule::Schedule;
use super::stats::LoadStats;
use super::{Load, LoadError, closed};

/// The poll timeout, and the interval at which requests are checked for timeouts.
const TICK: Duration = Duration::from_millis(50);
const READ_BYTES: usize = 64 * 1024;
const EVENTS_MAX: usize = 256;
const SECOND: Duration = Duration::from_secs(1);
/// The token of the waker. All other tokens are indices of connections.
const WAKER: Token = Token(usize::MAX);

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

/// A worker's source of work.
#[derive(Debug)]
pub(super) enum Supply {
    Batches(Requests),
    Operations(Operations),
}

/// The times at which a worker sends.
#[derive(Debug)]
pub(super) struct Plan {
    /// The start of the warm-up, from which the schedule counts.
    pub(super) start: Instant,
    /// The end of the warm-up, when measurement starts.
    pub(super) origin: Instant,
    pub(super) end: Option<Instant>,
    /// The number of requests left to send, if the run is limited by request count.
    pub(super) left: Option<u64>,
    /// The arrivals, or `None` for a closed loop.
    pub(super) schedule: Option<Schedule>,
}

impl Plan {
    fn is_over(&self, now: Instant) -> bool {
        self.left == Some(0) || self.end.is_some_and(|end| now >= end)
    }
}

/// The state of one load generator thread.
#[derive(Debug)]
pub(super) struct Worker<'a> {
    load: &'a Load,
    poll: Poll,
    connections: Vec<Connection>,
    /// The indices of the idle connections, longest idle first.
    idle: VecDeque<usize>,
    /// The number of connections with a batch in flight.
    busy: usize,
    /// The lost connections that have not been passed to the helper thread yet.
    lost: Vec<Lost>,
    supply: Supply,
    plan: Plan,
    reports: mpsc::Sender<Report>,
    abort: &'a AtomicBool,
    buffer: Vec<u8>,
    second: u64,
    second_ends: Instant,
    stats: LoadStats,
    /// The last time at which a reply arrived, or the worker had no reason to expect one.
    last_progress: Instant,
    last_reply: Instant,
}

impl<'a> Worker<'a> {
    pub(super) fn new(
        load: &'a Load,
        connections: Vec<Connection>,
        supply: Supply,
        plan: Plan,
        reports: mpsc::Sender<Report>,
        abort: &'a AtomicBool,
    ) -> io::Result<Self> {
        let mut worker = Self {
            load,
            poll: Poll::new()?,
            connections,
            idle: VecDeque::new(),
            busy: 0,
            lost: Vec::new(),
            supply,
            reports,
            abort,
            buffer: vec![0; READ_BYTES],
            second: 1,
            second_ends: plan.origin + SECOND,
            stats: LoadStats::default(),
            last_progress: plan.start,
            last_reply: plan.origin,
            plan,
        };
        (0..worker.connections.len()).try_for_each(|index| worker.register(index))?;
        Ok(worker)
    }

    /// Runs until the load ends, and returns the time of the last reply.
    pub(super) fn run(mut self) -> Result<Instant, LoadError> {
        let waker = &Waker::new(self.poll.registry(), WAKER).map_err(LoadError::Io)?;
        let finished = &AtomicBool::new(false);
        let (load, start, schedule) = (self.load, self.plan.start, self.plan.schedule.clone());
        thread::scope(|scope| {
            let (lost, inbox) = mpsc::channel();
            let (outbox, replaced) = mpsc::channel();
            let helper = move || reconnect::run(load, &inbox, &outbox, waker, finished);
            thread::Builder::new().spawn_scoped(scope, helper).map_err(LoadError::Io)?;
            if let Some(schedule) = schedule {
                let pacer = move || pace(&schedule, start, waker, finished);
                thread::Builder::new().spawn_scoped(scope, pacer).map_err(LoadError::Io)?;
            }
            let served = self.serve(&lost, &replaced);
            finished.store(true, Ordering::Relaxed);
            served
        })?;
        self.report(false);
        Ok(self.last_reply)
    }

    fn serve(
        &mut self,
        lost: &mpsc::Sender<Lost>,
        replaced: &mpsc::Receiver<(usize, Connection)>,
    ) -> Result<(), LoadError> {
        let mut events = Events::with_capacity(EVENTS_MAX);
        let mut next_tick = self.plan.start;
        while !self.abort.load(Ordering::Relaxed) {
            let now = Instant::now();
            self.close_seconds(now);
            if now >= next_tick {
                next_tick = now + TICK;
                self.check_timeouts(now)?;
            }
            self.dispatch(now);
            if self.busy == 0 && self.plan.is_over(now) {
                break;
            }
            for connection in self.lost.drain(..) {
                // The helper runs until this sender is dropped.
                let _ = lost.send(connection);
            }
            // After a suspension by Ctrl-Z, read the replies before checking for timeouts.
            while let Err(error) = self.poll.poll(&mut events, Some(TICK)) {
                if error.kind() != io::ErrorKind::Interrupted {
                    return Err(LoadError::Io(error));
                }
            }
            for event in events.iter().filter(|event| event.token() != WAKER) {
                let Token(index) = event.token();
                if event.is_writable() {
                    self.send_rest(index);
                }
                if event.is_readable() {
                    self.receive(index)?;
                }
                // A short read does not reveal that the stream ended after the data.
                if event.is_read_closed() {
                    self.receive(index)?;
                }
            }
            for (index, connection) in replaced.try_iter() {
                self.connections[index] = connection;
                self.register(index).map_err(LoadError::Io)?;
            }
        }
        Ok(())
    }

    fn register(&mut self, index: usize) -> io::Result<()> {
        if let Some(channel) = &mut self.connections[index].channel {
            let interest = Interest::READABLE | Interest::WRITABLE;
            self.poll.registry().register(&mut channel.socket, Token(index), interest)?;
            self.idle.push_back(index);
        }
        Ok(())
    }

    /// Gives the work that is due to idle connections.
    fn dispatch(&mut self, now: Instant) {
        let mut unsent = 0;
        if let Some(schedule) = &mut self.plan.schedule {
            unsent += schedule.admit(now.min(self.plan.end.unwrap_or(now)) - self.plan.start);
        }
        while let Some(&index) = self.idle.front()
            && let Some(due_at) = self.next_due(now)
        {
            self.idle.pop_front();
            self.start(index, due_at, now);
        }
        if self.plan.is_over(now)
            && let Some(schedule) = &mut self.plan.schedule
        {
            let waits = schedule.abandon(now - self.plan.start);
            waits.for_each(|wait| self.stats.record_abandoned(wait));
        }
        if now >= self.plan.origin {
            self.stats.unsent += unsent;
        }
    }

    /// Returns the intended start of the next batch, if one is due.
    fn next_due(&mut self, now: Instant) -> Option<Instant> {
        match &mut self.plan.schedule {
            _ if self.plan.left == Some(0) => None,
            Some(schedule) => schedule.take().map(|due| self.plan.start + due),
            None => self.plan.end.is_none_or(|end| now < end).then_some(now),
        }
    }

    /// Sends the next batch, or the first round trip of the next operation.
    fn start(&mut self, index: usize, due_at: Instant, now: Instant) {
        let connection = &mut self.connections[index];
        let left = self.plan.left.as_mut().filter(|_| now >= self.plan.origin);
        let (kinds, awaited, exchange, written) = match &mut self.supply {
            Supply::Batches(requests) => {
                let limit = left.as_deref().copied().unwrap_or(u64::MAX);
                let (Some(batch), Some(channel)) =
                    (requests.next_batch(limit), &mut connection.channel)
                else {
                    unreachable!("an idle connection is open, and the plan ends with the supply")
                };
                let written = write(channel, batch.bytes)
                    .map(|sent| connection.unsent.extend_from_slice(&batch.bytes[sent..]));
                (batch.kinds, batch.replies, None, written)
            }
            Supply::Operations(operations) => {
                let mut exchange = Exchange::new(operations.draw());
                let awaited = exchange.begin(&self.load.workload, &mut connection.unsent);
                (exchange.operation.kind().times(1), awaited, Some(exchange), flush(connection))
            }
        };
        let flight =
            Flight { kinds, exchange, due_at, sent_at: now, awaited, failures: 0, unknown: 0 };
        if let Some(left) = left {
            *left -= u64::from(flight.requests());
        }
        connection.flight = Some(flight);
        self.busy += 1;
        if let Err(error) = written {
            self.break_off(index, error);
        }
    }

    fn send_rest(&mut self, index: usize) {
        if let Err(error) = flush(&mut self.connections[index]) {
            self.break_off(index, error);
        }
    }

    /// Reads the available replies. If they complete a round trip, sends the next one.
    fn receive(&mut self, index: usize) -> Result<(), LoadError> {
        loop {
            let connection = &mut self.connections[index];
            let Some(channel) = &mut connection.channel else { return Ok(()) };
            let is_encrypted = channel.is_encrypted();
            let read = match channel.read(&mut self.buffer) {
                Ok(read @ 1..) => read,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                ended => {
                    self.break_off(index, ended.err().unwrap_or_else(closed));
                    return Ok(());
                }
            };
            let target = &self.load.targets[connection.target];
            let scanned = connection.replies.scan(&self.buffer[..read]);
            let scanned = scanned.map_err(|error| LoadError::NotResp(target.clone(), error))?;
            let flight = connection.flight.as_mut().filter(|one| one.awaited >= scanned.replies);
            let flight = flight.ok_or_else(|| LoadError::UnexpectedReply(target.clone()))?;
            flight.awaited -= scanned.replies;
            flight.failures += scanned.errors;
            flight.unknown += scanned.unknown;
            if flight.exchange.is_some() {
                connection.received.extend_from_slice(&self.buffer[..read]);
            }
            let is_complete = flight.awaited == 0;
            if is_complete {
                // One clock reading serves as both the end of this batch and the start of the next.
                self.advance(index, Instant::now());
            }
            if read < READ_BYTES && (is_complete || !is_encrypted) {
                return Ok(());
            }
        }
    }

    /// Continues after the last reply of a round trip.
    fn advance(&mut self, index: usize, now: Instant) {
        self.close_seconds(now);
        self.last_progress = now;
        let connection = &mut self.connections[index];
        let Some(flight) = &mut connection.flight else { return };
        let mut problem = connection.replies.take_first_error();
        let step = match &mut flight.exchange {
            Some(exchange) if flight.failures == 0 => {
                exchange.advance(&connection.received, &self.load.workload, &mut connection.unsent)
            }
            _ => Step::Done,
        };
        connection.received.clear();
        match step {
            Step::Send(awaited) => {
                (flight.awaited, flight.sent_at) = (awaited, now);
                return self.send_rest(index);
            }
            Step::Done => {}
            Step::Missed => self.stats.misses += u64::from(now >= self.plan.origin),
            Step::Starved => {
                flight.failures = 1;
                problem = Some(format!("a transfer had {CONFLICTS_MAX} conflicts in a row"));
            }
        }
        self.finish(index, problem, now);
        self.idle.push_back(index);
        self.dispatch(now);
    }

    /// Records the connection's batch or operation, if it has one.
    fn finish(&mut self, index: usize, problem: Option<String>, now: Instant) {
        let Some(flight) = self.connections[index].flight.take() else { return };
        self.busy -= 1;
        if let (Supply::Operations(operations), Some(exchange)) =
            (&mut self.supply, &flight.exchange)
        {
            operations.finish(exchange.operation);
        }
        if now < self.plan.origin {
            return;
        }
        self.last_reply = now;
        self.stats.record(flight.kinds, now - flight.due_at);
        self.stats.conflicts += flight.exchange.as_ref().map_or(0, |one| u64::from(one.conflicts));
        if flight.failures > 0 {
            // A request of several commands can get several errors, but fails only once.
            let failures = flight.failures.min(flight.requests());
            let unknown = flight.unknown.min(failures);
            self.stats.record_failures(failures - unknown, unknown, problem);
        }
    }

    fn check_timeouts(&mut self, now: Instant) -> Result<(), LoadError> {
        if self.busy == 0 && !self.idle.is_empty() {
            self.last_progress = now;
        }
        for index in 0..self.connections.len() {
            let Connection { flight, target, .. } = &self.connections[index];
            if flight.as_ref().is_some_and(|flight| now - flight.sent_at >= self.load.timeout) {
                let target = self.load.targets[*target].clone();
                self.lose(index, &LoadError::TimedOut(target, self.load.timeout), now);
            }
        }
        // Let a timeout that exceeds the longest outage run out first.
        let limit = self.load.outage_max.max(self.load.timeout);
        if now - self.last_progress > limit {
            return Err(LoadError::Outage(limit));
        }
        Ok(())
    }

    fn break_off(&mut self, index: usize, error: io::Error) {
        let target = self.load.targets[self.connections[index].target].clone();
        self.lose(index, &LoadError::Lost(target, error), Instant::now());
    }

    /// Closes a connection and requests a new one. Its whole batch fails, even if some replies have
    /// arrived, because replies are not matched to requests.
    fn lose(&mut self, index: usize, cause: &LoadError, now: Instant) {
        self.close_seconds(now);
        let connection = &mut self.connections[index];
        // Closing the socket also removes it from the poll.
        connection.channel = None;
        if let Some(flight) = &mut connection.flight {
            (flight.failures, flight.unknown) = (flight.requests(), flight.writes());
        }
        self.lost.push(Lost { index, target: connection.target });
        self.idle.retain(|&other| other != index);
        self.stats.disconnects += u64::from(now >= self.plan.origin);
        self.finish(index, Some(cause.to_string()), now);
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
}

/// Wakes the worker at each arrival. A poll timeout cannot do that: it is rounded up to a whole
/// millisecond, which would count as the server's latency.
fn pace(schedule: &Schedule, start: Instant, waker: &Waker, finished: &AtomicBool) {
    while !finished.load(Ordering::Relaxed) {
        thread::sleep(schedule.until_next(start.elapsed()).min(TICK));
        // The worker also polls on a timer.
        let _ = waker.wake();
    }
}
