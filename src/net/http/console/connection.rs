//! The console's connection to a Session of this node, which lasts for one HTTP request.

use super::silent;
use crate::net::http::error::HttpError;
use crate::net::http::response::Value;
use crate::net::http::{Caller, HttpState, NodeRequest};
use crate::net::listen::{LooseStream, TcpStream};
use axum::http::StatusCode;
use quorate_base::ids::TableIndex;
use quorate_resp::{ReplyReader, encode_request};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, timeout_at};

/// The maximum number of concurrent console Sessions of a node. Further requests wait.
pub const SESSIONS_MAX: usize = 8;

/// The number of Sessions that are reserved for users who may run `ACL SETUSER`. They can then
/// disable a user whose slow commands occupy the other Sessions.
const RESERVED_SESSIONS: usize = 2;

/// The time limit for all commands of one request, including the wait for a Session.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum total size of the replies to one request, in bytes.
const REPLY_BYTES_MAX: usize = 4 << 20;

/// The permits for the console's Sessions.
#[derive(Clone)]
pub(in crate::net::http) struct SessionPermits {
    shared: Arc<Semaphore>,
    reserved: Arc<Semaphore>,
}

impl SessionPermits {
    pub(in crate::net::http) fn new() -> SessionPermits {
        SessionPermits {
            shared: Arc::new(Semaphore::new(SESSIONS_MAX - RESERVED_SESSIONS)),
            reserved: Arc::new(Semaphore::new(RESERVED_SESSIONS)),
        }
    }

    async fn acquire(&self, caller: &Caller) -> Option<OwnedSemaphorePermit> {
        let is_admin = caller.may(&["acl", "setuser", "name"]);
        tokio::select! {
            biased;
            permit = self.shared.clone().acquire_owned() => permit.ok(),
            permit = self.reserved.clone().acquire_owned(), if is_admin => permit.ok(),
        }
    }
}

/// A request to the node to serve a socket with a Session that is already logged in.
#[derive(Debug)]
pub struct SessionRequest {
    /// The client, with its user.
    pub caller: Caller,
    /// The selected table.
    pub table: TableIndex,
    /// The Session's end of the connection.
    pub stream: LooseStream,
    /// Completes when the HTTP request has ended, with or without a response.
    pub ended: oneshot::Receiver<()>,
    /// The Session's place among the [`SESSIONS_MAX`], which it keeps until it has ended.
    pub permit: OwnedSemaphorePermit,
}

/// A RESP3 connection to a Session.
pub(super) struct Connection {
    stream: TcpStream,
    deadline: Instant,
    /// The bytes of all replies so far, of which the first `parsed` have been decoded.
    input: Vec<u8>,
    parsed: usize,
    /// Ends the Session when it is dropped.
    _end: oneshot::Sender<()>,
}

impl Connection {
    /// Starts a Session for the caller.
    pub(super) async fn open(
        site: &HttpState,
        caller: Caller,
        table: TableIndex,
    ) -> Result<Connection, HttpError> {
        let deadline = Instant::now() + TIMEOUT;
        let Ok(Some(permit)) = timeout_at(deadline, site.sessions.acquire(&caller)).await else {
            return Err(unavailable("TRYAGAIN the console is running too many commands"));
        };
        let (stream, other) = socket_pair()
            .map_err(|error| unavailable(&format!("TRYAGAIN cannot open a socket: {error}")))?;
        let (_end, ended) = oneshot::channel();
        let request = SessionRequest { caller, table, stream: other, ended, permit };
        site.node_requests.send(NodeRequest::Session(request)).await.map_err(|_| silent())?;
        Ok(Connection { stream, deadline, input: Vec::new(), parsed: 0, _end })
    }

    /// Executes a command. An error reply is returned as a value.
    pub(super) async fn call(&mut self, command: &[&[u8]]) -> Result<Value, HttpError> {
        self.pipeline(&[command.to_vec()]).await?.pop().ok_or_else(silent)
    }

    /// Executes commands together, and returns one reply for each.
    pub(super) async fn pipeline(
        &mut self,
        commands: &[Vec<&[u8]>],
    ) -> Result<Vec<Value>, HttpError> {
        let mut requests = Vec::new();
        commands.iter().for_each(|command| encode_request(command, &mut requests));
        let deadline = self.deadline;
        let exchange = async {
            // A Session that has closed may have sent its reason, so the read reports the failure.
            let _ = self.stream.write_all(&requests).await;
            let mut replies = Vec::with_capacity(commands.len());
            while replies.len() < commands.len() {
                replies.push(self.receive().await?);
            }
            Ok(replies)
        };
        timeout_at(deadline, exchange).await.unwrap_or_else(|_| {
            Err(unknown(&format!("there was no reply within {} s", TIMEOUT.as_secs())))
        })
    }

    /// Returns the total size of the replies so far, in bytes.
    pub(super) fn received(&self) -> usize {
        self.parsed
    }

    async fn receive(&mut self) -> Result<Value, HttpError> {
        let (mut reader, invalid) =
            (ReplyReader::new(), || unknown("the reply is nested too deeply"));
        while reader.next(&self.input[self.parsed..]).map_err(|_| invalid())?.is_none() {
            if self.input.len() >= REPLY_BYTES_MAX {
                return Err(reply_too_large());
            }
            self.input.reserve(16 << 10);
            if !matches!(self.stream.read_buf(&mut self.input).await, Ok(1..)) {
                return Err(unknown("the node closed the connection"));
            }
        }
        let reply = Value::parse(&self.input[self.parsed..]).ok().flatten();
        let (reply, length) = reply.ok_or_else(invalid)?;
        self.parsed += length;
        Ok(reply)
    }
}

/// Returns both ends of a local connection. See [`crate::net::unix`] for their type.
fn socket_pair() -> io::Result<(TcpStream, LooseStream)> {
    let convert =
        |end: UnixStream| end.set_nonblocking(true).map(|()| LooseStream::from(OwnedFd::from(end)));
    let (own, other) = UnixStream::pair()?;
    Ok((TcpStream::from_std(convert(own)?)?, convert(other)?))
}

/// Returns the error for replies above [`REPLY_BYTES_MAX`]. The connection is then unusable.
pub(super) fn reply_too_large() -> HttpError {
    let mib = REPLY_BYTES_MAX >> 20;
    HttpError::bad_request(format!(
        "the command was executed, but its reply exceeds the console's limit of {mib} MiB: use a \
         Redis client"
    ))
}

fn unavailable(text: &str) -> HttpError {
    HttpError::new(StatusCode::SERVICE_UNAVAILABLE, text)
}

fn unknown(reason: &str) -> HttpError {
    HttpError::from_command_error(format!("UNKNOWN {reason}: the command may have been executed"))
}
