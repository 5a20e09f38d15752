//! A load generator for any RESP server.
//!
//! Each connection sends a batch of requests in one write, waits for all the replies, and then
//! sends the next batch. Each thread serves its connections through epoll.
//!
//! ```text
//! requests --batch--> worker --write--> server
//!                       ^                 |
//! stats <--per second-- +-- replies <-read+
//! ```
//!
//! A benchmark should measure the server, not the generator, especially when the two share cores.
//! Requests are therefore pre-encoded ([`requests`]), and replies are counted without being parsed
//! ([`replies`]).
//!
//! A standard workload, such as YCSB's, is a stream of [`operations`] instead. An operation may
//! depend on its own replies and take several round trips ([`exchange`]).
//!
//! # Usage
//!
//! Build a [`Load`], then call [`Load::probe`] to check the servers, [`Load::fill`] to write every
//! key, and [`Load::run`] to measure. For example, 50 clients with a pipeline of 16 keep up to 800
//! requests in flight. Each completed batch adds 16 operations and one latency sample to the
//! statistics ([`stats`]).
//!
//! # Interpreting the results
//!
//! Waiting for replies before sending more understates stalls, which is known as coordinated
//! omission. While the server stalls, no connection sends new requests. A one-second stall is
//! therefore recorded as one slow batch per connection, not as the thousands of requests that it
//! would have delayed. Read the latencies together with the per-second throughput, or set a fixed
//! [`Rate`]: requests then become due on a [`schedule`], and their latency includes the wait for a
//! free connection.
//!
//! A connection that breaks or times out is replaced, on another server if there is one
//! ([`reconnect`]). Its requests are not repeated: reads count as errors, and writes as unknown
//! outcomes.
//!
//! A given seed produces the same request sequence on each thread. The assignment of requests to
//! connections, and the keys that `ycsb-d` reads, depend on the order in which replies arrive.

#![forbid(unsafe_code)]
// The generator runs outside the nodes and measures real time, so it may use the system clock.
#![allow(clippy::disallowed_types)]

use quorate_resp::ReplyError;
use quorate_transport::dial::{Channel, Dialler};
use requests::Workload;
use schedule::Rate;
use stats::LoadStats;
use std::time::Duration;
use std::{fmt, io};

mod connection;
mod exchange;
pub mod keys;
pub mod operations;
mod reconnect;
mod replies;
pub mod requests;
mod run;
pub mod schedule;
pub mod stats;
mod worker;

/// The pause after every target has failed, before the next attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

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
    /// The number of targets at the end of the list that only replace lost connections.
    pub standbys: usize,
    /// The connection settings, such as TLS and credentials.
    pub dialler: Dialler,
    /// The total number of connections.
    pub clients: usize,
    /// The number of threads, among which the connections are divided.
    pub threads: usize,
    /// The requests to send.
    pub workload: Workload,
    /// The fixed arrival rate, or `None` for a closed loop. One arrival is one batch.
    pub rate: Option<Rate>,
    /// The timeout for connecting to a server and for waiting on its replies.
    pub timeout: Duration,
    /// The time without any reply after which the run fails.
    pub outage_max: Duration,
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
    /// The time from the end of the warm-up to the end of the run, or to the last reply if later.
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
    TimedOut(String, Duration),
    /// No target replied for this long.
    Outage(Duration),
    /// The target sent data that is not valid RESP.
    NotResp(String, ReplyError),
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
            Self::TimedOut(target, time) => write!(f, "{target} has not replied for {time:?}"),
            Self::Outage(time) => write!(f, "no server has replied for {time:?}"),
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

fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "closed by the server")
}

#[cfg(test)]
mod tests;
