//! A closed-loop load generator for any RESP server.
//!
//! Each connection sends a batch of requests in one write, waits for all the replies, and then
//! sends the next batch. Each thread serves its connections through epoll.
//!
//! ```text
//! requests --batch--> worker --write--> server
//!                       ^                 |
//! tally <--per second-- +-- replies <-read+
//! ```
//!
//! A benchmark should measure the server, not the generator, especially when the two share cores.
//! Requests are therefore pre-encoded ([`requests`]), and replies are counted without being parsed
//! ([`replies`]). Both cost a few dozen nanoseconds per request.
//!
//! # Usage
//!
//! Build a [`Load`], then call [`Load::probe`] to check the targets, [`Load::fill`] to write every
//! key, and [`Load::run`] to measure. For example, 50 clients with a pipeline of 16 keep up to 800
//! requests in flight. Each completed batch adds 16 operations and one latency sample to the
//! statistics ([`stats`]).
//!
//! # Interpreting the results
//!
//! A closed loop understates stalls, which is known as coordinated omission. While the server
//! stalls, no connection sends new requests. A one-second stall is therefore recorded as one slow
//! batch per connection, not as the thousands of requests that it would have delayed. Read the
//! latencies together with the per-second throughput.
//!
//! A given seed produces the same request sequence on each thread. The assignment of requests to
//! connections depends on the order in which replies arrive.

#![forbid(unsafe_code)]
// The generator runs outside the nodes and measures real time, so it may use the system clock.
#![allow(clippy::disallowed_types)]

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::ops::{ControlFlow, Range};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{fmt, thread};

use quorate_transport::dial::{Channel, Dialler};
use replies::{NotResp, Replies};
use requests::{Requests, Workload, XorShiftRng};
use stats::LoadStats;
use worker::{Connection, Report, Worker};

mod replies;
pub mod requests;
pub mod stats;
mod worker;

/// The timeout for connecting to a server and for waiting on its replies.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The minimum pipeline depth while prefilling keys. The prefill is not measured, so it can run as
/// fast as possible.
const FILL_PIPELINE_MIN: u32 = 64;

/// The condition that ends a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Until {
    /// Stop sending after this duration.
    Elapsed(Duration),
    /// Stop after this many requests.
    Requests(u64),
}

/// The configuration of a load test.
#[derive(Clone, Debug)]
pub struct Load {
    /// The servers, as `host:port`. Connections are assigned to them round-robin.
    pub targets: Vec<String>,
    /// The connection settings, such as TLS and credentials.
    pub dialler: Dialler,
    /// The total number of connections.
    pub clients: usize,
    /// The number of threads, among which the connections are divided.
    pub threads: usize,
    /// The requests to send.
    pub workload: Workload,
    /// The time to run before measurement starts.
    pub warmup: Duration,
    /// The stop condition, counted from the end of the warm-up.
    pub until: Until,
    /// The seed for all random choices.
    pub seed: u64,
}

/// The results of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The time from the end of the warm-up to the last reply.
    pub elapsed: Duration,
    /// The statistics of all replies received in that time.
    pub stats: LoadStats,
}

/// The reason that a run failed. Variants that concern one target carry its address.
#[derive(Debug)]
pub enum LoadError {
    /// Connecting to the target failed.
    Unreachable(String, io::Error),
    /// The target replied to the initial probe with this error.
    NotReady(String, String),
    /// A connection failed, or the target closed it.
    Lost(String, io::Error),
    /// The target stopped responding.
    TimedOut(String),
    /// The target sent data that is not valid RESP.
    NotResp(String, NotResp),
    /// The target sent more replies than there were requests.
    UnexpectedReply(String),
    /// The prefill failed. Holds the number of errors and the first error message.
    PrefillFailed(u64, String),
    /// A local system call failed.
    Io(io::Error),
}

impl fmt::Display for LoadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable(target, error) => write!(f, "cannot reach {target}: {error}"),
            Self::NotReady(target, answer) => write!(f, "{target} is not ready: {answer}"),
            Self::Lost(target, error) => write!(f, "lost the connection to {target}: {error}"),
            Self::TimedOut(target) => {
                write!(f, "{target} has not replied for {} s", TIMEOUT.as_secs())
            }
            Self::NotResp(target, error) => write!(f, "cannot read {target}'s replies: {error}"),
            Self::UnexpectedReply(target) => write!(f, "{target} sent more replies than requests"),
            Self::PrefillFailed(errors, first) => {
                write!(f, "{errors} keys could not be prefilled; first error: {first}")
            }
            Self::Io(error) => write!(f, "cannot run the generator: {error}"),
        }
    }
}

impl std::error::Error for LoadError {}

impl Load {
    /// Sends one request to every target, so that a target that is down or still loading is not
    /// mistaken for a slow one during measurement.
    pub fn probe(&self) -> Result<(), LoadError> {
        self.targets.iter().try_for_each(|target| probe(target, &self.dialler))
    }

    /// Writes every key of the workload once, so that reads in the measured run find a value. Fails
    /// if any write gets an error reply.
    pub fn fill(&self) -> Result<Outcome, LoadError> {
        let pipeline = self.workload.pipeline.max(FILL_PIPELINE_MIN);
        let workload = Workload { pipeline, ..self.workload.clone() };
        let supply = self.split_range(workload.keys).map(|keys| Requests::filling(&workload, keys));
        let until = Until::Requests(workload.keys);
        let outcome =
            self.drive(supply.collect(), Duration::ZERO, until, |_, _| ControlFlow::Continue(()))?;
        match &outcome.stats.first_error {
            Some(error) => Err(LoadError::PrefillFailed(outcome.stats.errors, error.clone())),
            None => Ok(outcome),
        }
    }

    /// Runs the load, and calls `on_second` with the statistics of each completed second, numbered
    /// from 1. Returning `Break` from the callback stops the run early.
    pub fn run(
        &self,
        on_second: impl FnMut(u64, &LoadStats) -> ControlFlow<()>,
    ) -> Result<Outcome, LoadError> {
        let rng = (0..self.threads as u64).map(|thread| XorShiftRng::new(self.seed, thread));
        let supply = rng.map(|rng| Requests::drawn(&self.workload, rng));
        self.drive(supply.collect(), self.warmup, self.until, on_second)
    }

    /// Divides `0..total` among the threads as evenly as possible.
    fn split_range(&self, total: u64) -> impl Iterator<Item = Range<u64>> + use<> {
        let threads = self.threads as u64;
        let bound =
            move |thread| (u128::from(total) * u128::from(thread) / u128::from(threads)) as u64;
        (0..threads).map(move |thread| bound(thread)..bound(thread + 1))
    }

    fn drive(
        &self,
        supply: Vec<Requests>,
        warmup: Duration,
        until: Until,
        mut on_second: impl FnMut(u64, &LoadStats) -> ControlFlow<()>,
    ) -> Result<Outcome, LoadError> {
        assert!(self.threads >= 1 && self.clients >= self.threads, "each thread has a connection");
        let mut connections: Vec<Vec<Connection>> = Vec::new();
        connections.resize_with(self.threads, Vec::new);
        for client in 0..self.clients {
            let target = &self.targets[client % self.targets.len()];
            connections[client % self.threads].push(connect(target, &self.dialler)?);
        }
        // Start the clock here, so that connection setup is not measured.
        let origin = Instant::now() + warmup;
        let end = match until {
            Until::Elapsed(duration) => Some(origin + duration),
            Until::Requests(_) => None,
        };
        let requests = match until {
            Until::Elapsed(_) => None,
            Until::Requests(total) => Some(total),
        };
        let abort = AtomicBool::new(false);
        let (reports, inbox) = mpsc::channel();
        thread::scope(|scope| {
            let mut threads = Vec::new();
            let mut split_range = self.split_range(requests.unwrap_or_default());
            for (supply, connections) in supply.into_iter().zip(connections) {
                let left =
                    split_range.next().filter(|_| requests.is_some()).map(|s| s.end - s.start);
                let reports = reports.clone();
                let worker = Worker::new(connections, supply, origin, end, left, reports, &abort)
                    .map_err(LoadError::Io)?;
                let builder = thread::Builder::new().name("load".to_owned());
                let spawned = builder.spawn_scoped(scope, || {
                    let done = worker.run();
                    if done.is_err() {
                        abort.store(true, Ordering::Relaxed);
                    }
                    done
                });
                // On failure, stop the running threads first, because leaving the scope waits for
                // them.
                threads.push(spawned.map_err(|error| {
                    abort.store(true, Ordering::Relaxed);
                    LoadError::Io(error)
                })?);
            }
            // Drop this sender, so that the channel closes when the last worker exits.
            drop(reports);
            let stats = collect(&inbox, self.threads, |second, stats| {
                if on_second(second, stats).is_break() {
                    abort.store(true, Ordering::Relaxed);
                }
            });
            let mut last_reply = origin;
            for thread in threads {
                match thread.join() {
                    Ok(done) => last_reply = last_reply.max(done?),
                    Err(panic) => std::panic::resume_unwind(panic),
                }
            }
            Ok(Outcome { elapsed: last_reply - origin, stats })
        })
    }
}

/// Returns the sum of all the workers' reports. Calls `on_second` for each complete second, once
/// all workers have reported it.
fn collect(
    inbox: &mpsc::Receiver<Report>,
    workers: usize,
    mut on_second: impl FnMut(u64, &LoadStats),
) -> LoadStats {
    let mut total = LoadStats::default();
    let mut open: BTreeMap<u64, (usize, LoadStats)> = BTreeMap::new();
    for report in inbox {
        total.add(&report.stats);
        if !report.whole {
            continue;
        }
        let (reported, stats) = open.entry(report.second).or_default();
        *reported += 1;
        stats.add(&report.stats);
        if *reported == workers {
            on_second(report.second, stats);
            open.remove(&report.second);
        }
    }
    total
}

fn connect(target: &str, dialler: &Dialler) -> Result<Connection, LoadError> {
    let channel = dial(target, dialler)?;
    channel.socket.set_nonblocking(true).map_err(LoadError::Io)?;
    Ok(Connection::new(target.to_owned(), channel.map(mio::net::TcpStream::from_std)))
}

fn dial(target: &str, dialler: &Dialler) -> Result<Channel<TcpStream>, LoadError> {
    let address = target
        .rsplit_once(':')
        .and_then(|(host, port)| Some((host.trim_matches(['[', ']']), port.parse().ok()?)));
    let address = address.ok_or_else(|| io::Error::other("expected HOST:PORT"));
    let channel = address.and_then(|(host, port)| dialler.log_in(host, port, TIMEOUT));
    channel.map_err(|error| LoadError::Unreachable(target.to_owned(), error))
}

fn probe(target: &str, dialler: &Dialler) -> Result<(), LoadError> {
    let mut socket = dial(target, dialler)?;
    let lost = |error: io::Error| match error.kind() {
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
            LoadError::TimedOut(target.to_owned())
        }
        _ => LoadError::Lost(target.to_owned(), error),
    };
    // Use a key command, because a server that is not ready may still reply to PING.
    socket.write_all(b"*2\r\n$6\r\nEXISTS\r\n$16\r\nkey:000000000000\r\n").map_err(lost)?;
    socket.flush().map_err(lost)?;
    let mut replies = Replies::default();
    let mut buffer = [0; 1024];
    loop {
        let read = match socket.read(&mut buffer) {
            // The process was suspended, for example by Ctrl-Z, and then resumed. See signal(7).
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            read => read.map_err(lost)?,
        };
        if read == 0 {
            return Err(lost(closed()));
        }
        let scanned = replies
            .scan(&buffer[..read])
            .map_err(|error| LoadError::NotResp(target.to_owned(), error))?;
        // Ignore NOPERM: the user may be allowed to run the workload but not this probe.
        if let Some(error) = replies.take_first_error().filter(|error| !error.contains("NOPERM")) {
            return Err(LoadError::NotReady(target.to_owned(), error));
        }
        if scanned.replies > 0 {
            return Ok(());
        }
    }
}

fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "closed by the server")
}

#[cfg(test)]
mod tests;
