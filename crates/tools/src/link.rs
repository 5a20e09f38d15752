//! A blocking RESP connection that sends requests and reads one complete reply at a time.

use crate::output::{Failure, FailureKind};
use quorate_resp::{ReplyError, ReplyReader, Value, encode_request};
use quorate_transport::dial::{Channel, Dialler, Rejection};
use quorate_transport::socket::blocking::TcpStream;
use std::fmt;
use std::io::{self, Read, Write};
use std::time::Duration;

/// The timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason that connecting, sending a command or receiving a reply failed.
#[derive(Debug)]
pub(crate) enum LinkError {
    /// Connecting or logging in to this address failed.
    Connect(String, io::Error),
    /// The server closed the connection. The command may or may not have been executed.
    Closed,
    /// An I/O error occurred. The command may or may not have been executed.
    Broken(io::Error),
    /// The server sent invalid RESP.
    Protocol(ReplyError),
}

impl fmt::Display for LinkError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LinkError::Connect(address, error) => {
                write!(f, "Could not connect to {address}: {}", without_error_code(error))
            }
            LinkError::Closed => f.write_str("Error: Server closed the connection"),
            LinkError::Broken(error) => match error.kind() {
                io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
                    f.write_str("Error: timed out waiting for a reply")
                }
                _ => write!(f, "Error: {}", without_error_code(error)),
            },
            LinkError::Protocol(error) => write!(f, "Error: Protocol error, {error}"),
        }
    }
}

impl LinkError {
    /// Returns the rejection of the login or of TLS that has caused this error, if any.
    pub(crate) fn rejection(&self) -> Option<&Rejection> {
        match self {
            LinkError::Connect(_, error) | LinkError::Broken(error) => Rejection::of(error),
            LinkError::Closed | LinkError::Protocol(_) => None,
        }
    }
}

impl From<LinkError> for Failure {
    fn from(error: LinkError) -> Failure {
        let kind = match error.rejection() {
            Some(Rejection::Login(reply)) => Failure::from_reply(reply).kind,
            Some(Rejection::Tls(_)) => FailureKind::Refused,
            None if matches!(error, LinkError::Protocol(_)) => FailureKind::Failed,
            None => FailureKind::Unreachable,
        };
        kind.with(error)
    }
}

/// Returns the error's message without the `(os error N)` suffix.
fn without_error_code(error: &io::Error) -> String {
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or_default().to_owned()
}

/// A connection to a server, which may currently be disconnected.
#[derive(Debug)]
pub(crate) struct Link {
    host: String,
    port: u16,
    dialler: Dialler,
    stream: Option<Channel<TcpStream>>,
    /// The read and write timeout. `None` waits indefinitely.
    timeout: Option<Duration>,
    /// The timeout for each step of connecting and logging in.
    pub(crate) connect_timeout: Duration,
    /// The received bytes that have not yet been returned as a reply.
    input: Vec<u8>,
    reader: ReplyReader,
}

impl Link {
    /// Creates a link to a server, without connecting.
    pub(crate) fn new(host: String, port: u16, dialler: Dialler) -> Link {
        let (input, reader) = (Vec::new(), ReplyReader::new());
        Link {
            host,
            port,
            dialler,
            stream: None,
            timeout: None,
            connect_timeout: CONNECT_TIMEOUT,
            input,
            reader,
        }
    }

    /// Sets the read and write timeout of later connections. It does not apply to connecting or
    /// logging in.
    pub(crate) fn with_timeout(self, timeout: Duration) -> Link {
        Link { timeout: Some(timeout), ..self }
    }

    /// Returns the server's address as `host:port`, with an IPv6 host in brackets.
    pub(crate) fn address(&self) -> String {
        let (host, port) = (&self.host, self.port);
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }

    /// Returns whether the link is connected and the server has not closed the connection.
    pub(crate) fn is_alive(&mut self) -> bool {
        let Some(stream) = &mut self.stream else { return false };
        let mut byte = [0];
        // A read that would block means that the connection is still open.
        let alive = match stream.socket.set_nonblocking(true).and_then(|()| stream.read(&mut byte))
        {
            Ok(read) => {
                self.input.extend_from_slice(&byte[..read]);
                read > 0
            }
            Err(error) => error.kind() == io::ErrorKind::WouldBlock,
        };
        let alive = stream.socket.set_nonblocking(false).is_ok() && alive;
        if !alive {
            self.stream = None;
        }
        alive
    }

    /// Closes the connection, if there is one.
    pub(crate) fn disconnect(&mut self) {
        self.stream = None;
    }

    /// Connects and logs in, replacing any existing connection.
    pub(crate) fn connect(&mut self) -> Result<(), LinkError> {
        self.disconnect();
        self.input.clear();
        self.reader = ReplyReader::new();
        let dialled =
            self.dialler.log_in(&self.host, self.port, self.connect_timeout).and_then(|stream| {
                stream.socket.set_read_timeout(self.timeout)?;
                stream.socket.set_write_timeout(self.timeout)?;
                Ok(stream)
            });
        let stream = dialled.map_err(|error| LinkError::Connect(self.address(), error))?;
        self.stream = Some(stream);
        Ok(())
    }

    /// Sends a command.
    pub(crate) fn send(&mut self, args: &[Vec<u8>]) -> Result<(), LinkError> {
        let mut request = Vec::new();
        encode_request(args, &mut request);
        self.send_encoded(&request)
    }

    /// Sends commands that are already encoded.
    pub(crate) fn send_encoded(&mut self, requests: &[u8]) -> Result<(), LinkError> {
        let Some(stream) = &mut self.stream else { return Err(LinkError::Closed) };
        let sent = stream.write_all(requests).and_then(|()| stream.flush());
        self.disconnect_on_error(sent)
    }

    /// Waits for the next reply or push message.
    pub(crate) fn receive(&mut self) -> Result<Value, LinkError> {
        loop {
            let whole = self.reader.next(&self.input);
            if let Some(length) = whole.map_err(|error| self.protocol_error(error))? {
                let parsed = Value::parse(&self.input[..length]);
                self.input.drain(..length);
                return match parsed {
                    Ok(Some((value, _))) => Ok(value),
                    Ok(None) => Err(self.protocol_error(ReplyError::Short)),
                    Err(error) => Err(self.protocol_error(error)),
                };
            }
            let Some(stream) = &mut self.stream else { return Err(LinkError::Closed) };
            let mut piece = [0; 16 << 10];
            let read = match stream.read(&mut piece) {
                // The process was suspended and resumed, for example with Ctrl-Z. See signal(7).
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                read => read,
            };
            match self.disconnect_on_error(read)? {
                0 => {
                    self.stream = None;
                    return Err(LinkError::Closed);
                }
                length => self.input.extend_from_slice(&piece[..length]),
            }
        }
    }

    /// Drops the connection if `result` is an error, and converts the error.
    fn disconnect_on_error<T>(&mut self, result: io::Result<T>) -> Result<T, LinkError> {
        result.map_err(|error| {
            self.stream = None;
            match error.kind() {
                io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => LinkError::Closed,
                _ => LinkError::Broken(error),
            }
        })
    }

    fn protocol_error(&mut self, error: ReplyError) -> LinkError {
        self.stream = None;
        LinkError::Protocol(error)
    }
}
