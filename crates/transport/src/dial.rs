//! Blocking client connections for tools: TCP connect, TLS handshake and login.

use super::socket::blocking::{self, TcpStream};
use super::tls::TlsClient;
use quorate_resp::encode_request;
use rustls::ClientConnection;
use std::fmt;
use std::io::{self, Read, Write};
use std::time::Duration;

/// The maximum length of the reply to `AUTH`, in bytes.
const REPLY_BYTES_MAX: usize = 1024;

/// The error reply of a TLS port to a client that speaks plaintext.
pub const TLS_REQUIRED: &str = "ERR this port requires TLS";

/// The cause of an [`io::Error`] if the server responds, but the two sides do not accept each other.
#[derive(Debug)]
pub enum Rejection {
    /// The server's reply to `AUTH`.
    Login(String),
    /// A certificate is not accepted, or the server does not speak TLS.
    Tls(rustls::Error),
}

impl Rejection {
    /// Returns the rejection that has caused `error`, if any.
    pub fn of(error: &io::Error) -> Option<&Rejection> {
        error.get_ref()?.downcast_ref()
    }

    /// Returns whether no trusted authority has signed the server's certificate.
    pub fn is_untrusted(&self) -> bool {
        // The signature is bad if another authority of the same name is trusted.
        use rustls::CertificateError::{BadSignature, UnknownIssuer};
        matches!(
            self,
            Rejection::Tls(rustls::Error::InvalidCertificate(UnknownIssuer | BadSignature))
        )
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Rejection::Login(reply) => f.write_str(reply),
            Rejection::Tls(error) => write!(f, "TLS: {error}"),
        }
    }
}

impl std::error::Error for Rejection {}

/// A tool's connection settings.
#[derive(Clone, Default)]
pub struct Dialler {
    /// The TLS configuration, or `None` for plaintext.
    pub tls: Option<TlsClient>,
    /// The user name and password, if the server requires a login. An empty name is not sent,
    /// because Redis before 6.0 accepts only a password.
    pub login: Option<(String, Vec<u8>)>,
}

impl fmt::Debug for Dialler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dialler").field("tls", &self.tls.is_some()).finish_non_exhaustive()
    }
}

impl Dialler {
    /// Connects and performs the TLS handshake, if configured. `timeout` is the timeout for each
    /// connection attempt, read and write, including later ones.
    ///
    /// # Errors
    /// The error from the last address of `host`, or from the handshake.
    pub fn connect(
        &self,
        host: &str,
        port: u16,
        timeout: Duration,
    ) -> io::Result<Channel<TcpStream>> {
        let mut socket = blocking::connect(host, port, timeout)?;
        socket.set_read_timeout(Some(timeout))?;
        socket.set_write_timeout(Some(timeout))?;
        let mut tls = self.tls.as_ref().map(|tls| tls.begin(host).map(Box::new)).transpose()?;
        while let Some(tls) = tls.as_mut().filter(|tls| tls.is_handshaking()) {
            tls.complete_io(&mut socket).map_err(|error| match error.kind() {
                // A timeout is not a refusal: the server may be frozen.
                io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
                    io::Error::new(io::ErrorKind::TimedOut, "the TLS handshake has timed out")
                }
                _ => match error.downcast() {
                    Ok(error) => io::Error::other(Rejection::Tls(error)),
                    Err(error) => io::Error::other(format!("TLS: {error}")),
                },
            })?;
        }
        Ok(Channel { socket, tls })
    }

    /// Connects to a Redis protocol port, and sends `AUTH` if a login is configured.
    ///
    /// # Errors
    /// A [`Rejection`] with the server's message, if the login is rejected.
    pub fn log_in(
        &self,
        host: &str,
        port: u16,
        timeout: Duration,
    ) -> io::Result<Channel<TcpStream>> {
        let mut channel = self.connect(host, port, timeout)?;
        let Some((user, password)) = &self.login else { return Ok(channel) };
        let (mut request, mut answer, mut byte) = (Vec::new(), Vec::new(), [0]);
        match user.as_bytes() {
            [] => encode_request(&[&b"AUTH"[..], password], &mut request),
            user => encode_request(&[b"AUTH", user, password], &mut request),
        }
        channel.write_all(&request)?;
        channel.flush()?;
        while byte != *b"\n" && answer.len() < REPLY_BYTES_MAX {
            channel.read_exact(&mut byte)?;
            answer.extend(byte);
        }
        match String::from_utf8_lossy(&answer).trim_end() {
            "+OK" => Ok(channel),
            refusal => {
                Err(io::Error::other(Rejection::Login(refusal.trim_start_matches('-').into())))
            }
        }
    }
}

/// A tool's connection over a blocking or non-blocking socket. Writes must be flushed.
#[derive(Debug)]
pub struct Channel<S> {
    /// The underlying socket.
    pub socket: S,
    tls: Option<Box<ClientConnection>>,
}

impl<S> Channel<S> {
    /// Converts the socket to another type, keeping the TLS state.
    pub fn map<T>(self, change: impl FnOnce(S) -> T) -> Channel<T> {
        Channel { socket: change(self.socket), tls: self.tls }
    }

    /// Returns whether the connection uses TLS. If so, a short read does not imply that the socket
    /// is drained.
    pub fn is_encrypted(&self) -> bool {
        self.tls.is_some()
    }
}

impl<S: Read> Read for Channel<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(tls) = &mut self.tls else { return self.socket.read(buffer) };
        while tls.wants_read() {
            if tls.read_tls(&mut self.socket)? == 0 {
                return Ok(0);
            }
            tls.process_new_packets().map_err(|error| io::Error::other(Rejection::Tls(error)))?;
        }
        tls.reader().read(buffer)
    }
}

impl<S: Write> Write for Channel<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.flush()?;
        match &mut self.tls {
            Some(tls) => tls.writer().write(bytes),
            None => self.socket.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        while let Some(tls) = self.tls.as_mut().filter(|tls| tls.wants_write()) {
            tls.write_tls(&mut self.socket)?;
        }
        Ok(())
    }
}
