//! A client that retries requests, switching to another node after a failure.
//!
//! Use its retrying methods only for idempotent requests. A request whose reply was lost may have
//! been executed, and is still retried.

use super::Cluster;
use crate::link::{Link, LinkError};
use crate::output::{self, Failure, FailureKind};
use quorate_resp::{Value, encode_request};
use quorate_transport::socket::blocking;
use std::time::Duration;
use tokio::time::Instant;

/// The initial retry delay. It doubles with each retry.
const BACKOFF_MIN: Duration = Duration::from_millis(50);

/// The maximum I/O timeout, after which a silent node is considered down.
const IO_TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// The I/O timeout is the caller's timeout divided by this number, so that a silent node leaves
/// time to try other nodes.
const IO_TIMEOUT_DIVISOR: u32 = 3;

/// The minimum I/O timeout. A healthy node may need this long, even if the caller's timeout is
/// shorter or zero.
const IO_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// The maximum retry delay.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The first words of transient errors.
const TRANSIENT_ERRORS: [&str; 4] = ["UNKNOWN", "TRYAGAIN", "CLUSTERDOWN", "LOADING"];

const DISCONNECTED: &str = "the connection was lost";

/// A command name and its arguments.
pub(super) type Request = Vec<Vec<u8>>;

/// A client that uses one node of a cluster at a time and retries on failure.
pub(super) struct RetryingClient<'a> {
    cluster: &'a Cluster,
    link: Option<Link>,
    /// The index of the next node to connect to, modulo the number of nodes.
    next: usize,
    /// How long to keep retrying without progress.
    timeout: Duration,
    /// The time of the last progress.
    last_progress: Instant,
    backoff: Duration,
    /// The most recently printed reason for retrying, kept so that the same reason is not printed
    /// twice in a row.
    reported: String,
}

impl RetryingClient<'_> {
    /// Creates a client that gives up after `timeout` without progress.
    pub(super) fn new(cluster: &Cluster, timeout: Duration) -> RetryingClient<'_> {
        let (last_progress, backoff) = (Instant::now(), BACKOFF_MIN);
        let next = cluster.nodes.iter().position(|node| node.status.is_some()).unwrap_or(0);
        RetryingClient {
            cluster,
            link: None,
            next,
            timeout,
            last_progress,
            backoff,
            reported: String::new(),
        }
    }

    /// Makes the client try the node with this index first.
    pub(super) fn starting_at(self, node: usize) -> Self {
        Self { next: node, ..self }
    }

    /// Sends a command, retrying on connection failures and transient errors. A permanent error
    /// reply is returned as a value.
    ///
    /// # Errors
    /// Returns the most recent failure once the timeout has expired.
    pub(super) fn call(&mut self, args: &[impl AsRef<[u8]>]) -> Result<Value, Failure> {
        let request: Request = args.iter().map(|arg| arg.as_ref().to_vec()).collect();
        loop {
            let answers = self.call_once(std::slice::from_ref(&request));
            let reason = match answers.map(|answers| answers.into_iter().next()) {
                Ok(Some(Value::Error(error))) if is_transient(&error) => {
                    Failure::from_reply(&error)
                }
                Ok(Some(answer)) => {
                    self.record_progress();
                    return Ok(answer);
                }
                Ok(None) => "no response".into(),
                Err(reason) => reason,
            };
            self.back_off(reason)?;
        }
    }

    /// Like [`RetryingClient::reply_in`], but fails on any permanent error.
    pub(super) fn call_in(
        &mut self,
        table: u64,
        args: &[impl AsRef<[u8]>],
    ) -> Result<Value, Failure> {
        match self.reply_in(table, args)? {
            Value::Error(error) => Err(Failure::from_reply(&error)),
            reply => Ok(reply),
        }
    }

    /// Like [`RetryingClient::call`], but selects `table` first.
    pub(super) fn reply_in(
        &mut self,
        table: u64,
        args: &[impl AsRef<[u8]>],
    ) -> Result<Value, Failure> {
        let request = args.iter().map(|arg| arg.as_ref().to_vec()).collect();
        Ok(self.replies_in(table, [request])?.pop().unwrap_or(Value::Nil))
    }

    /// Like [`RetryingClient::reply_in`], but for a pipeline. After a permanent error, it returns
    /// only that error.
    pub(super) fn replies_in(
        &mut self,
        table: u64,
        requests: impl IntoIterator<Item = Request>,
    ) -> Result<Vec<Value>, Failure> {
        let select = vec!["SELECT".into(), table.to_string().into()];
        let requests = Vec::from_iter(std::iter::once(select).chain(requests));
        self.record_progress();
        loop {
            let reason = match self.call_once(&requests) {
                Err(lost) => lost,
                Ok(mut replies) => match replies.iter().find(|reply| reply.is_error()) {
                    Some(Value::Error(error)) if is_transient(error) => Failure::from_reply(error),
                    Some(error) => return Ok(vec![error.clone()]),
                    _ => return Ok(replies.split_off(1)),
                },
            };
            self.back_off(reason)?;
        }
    }

    /// Sends `requests` as one pipeline, without retries, and returns the replies in order.
    ///
    /// # Errors
    /// Fails if the connection is lost before the last reply. Any of the requests may have been
    /// executed.
    pub(super) fn call_once(&mut self, requests: &[Request]) -> Result<Vec<Value>, Failure> {
        let mut link = match self.link.take() {
            Some(link) => link,
            None => self.connect()?,
        };
        let mut encoded = Vec::new();
        requests.iter().for_each(|request| encode_request(request, &mut encoded));
        let mut exchange = || {
            link.send_encoded(&encoded)?;
            requests.iter().map(|_| link.receive()).collect()
        };
        let answers: Result<Vec<Value>, LinkError> = exchange();
        match answers {
            Ok(answers) => {
                // After an error reply, switch nodes: an unavailable node rejects everything, but
                // another node may succeed.
                if !answers.iter().any(|answer| matches!(answer, Value::Error(_))) {
                    self.link = Some(link);
                }
                Ok(answers)
            }
            Err(error) => Err(Failure::from(error).about(link.address())),
        }
    }

    /// Sends encoded requests on the connection that the previous call used, without waiting for
    /// their replies. Fails if that connection has been lost.
    pub(super) fn send_encoded(&mut self, requests: &[u8]) -> Result<(), Failure> {
        self.use_link(|link| link.send_encoded(requests))
    }

    /// Waits for the next reply to the requests of [`RetryingClient::send_encoded`].
    pub(super) fn receive(&mut self) -> Result<Value, Failure> {
        self.use_link(Link::receive)
    }

    /// Runs `io` on the current connection.
    fn use_link<T>(
        &mut self,
        io: impl FnOnce(&mut Link) -> Result<T, LinkError>,
    ) -> Result<T, Failure> {
        let link = self.link.as_mut().ok_or_else(|| FailureKind::Unreachable.with(DISCONNECTED))?;
        io(link).map_err(|error| Failure::from(error).about(link.address()))
    }

    /// Closes the connection, so that the next call connects to the same node again.
    pub(super) fn reconnect(&mut self) {
        self.next -= usize::from(self.link.take().is_some());
    }

    /// Closes the connection, so that the next call uses the next node.
    pub(super) fn disconnect(&mut self) {
        self.link = None;
    }

    fn connect(&mut self) -> Result<Link, Failure> {
        let nodes = &self.cluster.nodes;
        let node = &nodes[self.next % nodes.len().max(1)];
        self.next += 1;
        let link = Link::new(node.host.clone(), node.client, node.dialler.clone()).with_timeout(
            (self.timeout / IO_TIMEOUT_DIVISOR).clamp(IO_TIMEOUT_MIN, IO_TIMEOUT_MAX),
        );
        let mut link = node.open(link)?;
        for request in &node.greeting {
            let reply = link.send(request).and_then(|()| link.receive());
            if let Value::Error(error) = reply? {
                return Err(Failure::from_reply(&error));
            }
        }
        Ok(link)
    }

    /// Records progress, which resets the timeout and the retry delay.
    pub(super) fn record_progress(&mut self) {
        (self.last_progress, self.backoff) = (Instant::now(), BACKOFF_MIN);
    }

    /// Sleeps before a retry, with exponential backoff. Prints `failure` once there has been no
    /// progress for a second.
    ///
    /// # Errors
    /// Fails once the timeout has expired without progress.
    pub(super) fn back_off(&mut self, failure: Failure) -> Result<(), Failure> {
        let Failure { kind, message: reason } = failure;
        let waited = self.last_progress.elapsed();
        if waited >= self.timeout {
            return Err(kind.with(format!("{reason} (after {} s of trying)", waited.as_secs())));
        }
        if waited >= BACKOFF_MAX && reason != self.reported {
            output::eprint_line(&format!(
                "{reason}; retrying for up to {} s",
                self.timeout.as_secs()
            ));
            self.reported = reason;
        }
        blocking::sleep(self.backoff);
        self.backoff = (self.backoff * 2).min(BACKOFF_MAX);
        Ok(())
    }
}

/// Returns whether an error reply starts with one of `TRANSIENT_ERRORS`, so that a retry may
/// succeed. After `UNKNOWN`, the request may already have been executed.
pub(super) fn is_transient(error: &str) -> bool {
    TRANSIENT_ERRORS.contains(&error.split(' ').next().unwrap_or_default())
}
