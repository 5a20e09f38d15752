//! A plaintext or TLS connection that splits into read and write halves.
//!
//! A node writes to its connections without blocking, also from tasks other than the reading one.
//! After the handshake, the halves therefore call rustls directly, without its async wrapper. Both
//! stay on one thread, and share the TLS state without a lock.

use super::socket::{LooseStream, OwnedReadHalf, OwnedWriteHalf, TcpStream, shut_down};
use rustls::Connection;
use std::cell::RefCell;
use std::io::{self, BufRead, IoSlice, Write};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsStream;

/// How long a request that a disconnect would cancel continues after the end of the client's input.
/// A client that has closed only its sending half looks just like one that has given up. The former
/// should get its reply, and the latter's request should not run after an outage.
pub const HALF_CLOSE_GRACE: Duration = Duration::from_millis(250);

/// The maximum number of bytes encrypted or decrypted at a time.
const STEP_BYTES: usize = 64 << 10;

/// The input buffer capacity that an idle connection retains, in bytes.
const RETAINED_BYTES: usize = 4 << 10;

/// An asynchronous stream that supports both reading and writing.
pub trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Duplex for S {}

/// A connection that has completed its TLS handshake, if any.
#[derive(Debug)]
pub enum Stream {
    /// A plaintext connection.
    Plain(TcpStream),
    /// A TLS connection.
    Tls(Box<TlsStream<TcpStream>>),
}

impl Stream {
    /// Returns the stream for a single task that alternates between reading and writing. The task
    /// must flush its writes.
    pub fn io(&mut self) -> &mut dyn Duplex {
        match self {
            Stream::Plain(stream) => stream,
            Stream::Tls(stream) => stream,
        }
    }

    /// Splits the connection into its read and write halves.
    pub fn split(self) -> (Reader, Writer) {
        let (socket, connection) = self.into_parts();
        halves(socket, connection)
    }

    /// Removes the connection from this thread's runtime, so that another thread can serve it.
    ///
    /// # Errors
    /// When the socket cannot be deregistered.
    pub fn detach(self) -> io::Result<DetachedStream> {
        let (socket, connection) = self.into_parts();
        Ok(DetachedStream { socket: socket.into_std()?, connection })
    }

    fn into_parts(self) -> (TcpStream, Option<Connection>) {
        match self {
            Stream::Plain(socket) => (socket, None),
            Stream::Tls(stream) => match *stream {
                TlsStream::Client(stream) => with_connection(stream.into_inner()),
                TlsStream::Server(stream) => with_connection(stream.into_inner()),
            },
        }
    }
}

/// A connection that belongs to no thread's runtime.
#[derive(Debug)]
pub struct DetachedStream {
    socket: LooseStream,
    connection: Option<Connection>,
}

impl DetachedStream {
    /// Registers the connection with this thread's runtime, and returns its halves.
    ///
    /// # Errors
    /// When the socket cannot be registered.
    pub fn split(self) -> io::Result<(Reader, Writer)> {
        Ok(halves(TcpStream::from_std(self.socket)?, self.connection))
    }
}

fn halves(socket: TcpStream, connection: Option<Connection>) -> (Reader, Writer) {
    let tls = connection.map(|connection| Rc::new(RefCell::new(TlsState::new(connection))));
    let (read, write) = socket.into_split();
    (Reader { socket: read, tls: tls.clone() }, Writer { socket: write, tls })
}

fn with_connection(
    (socket, connection): (TcpStream, impl Into<Connection>),
) -> (TcpStream, Option<Connection>) {
    (socket, Some(connection.into()))
}

/// The read half of a connection.
#[derive(Debug)]
pub struct Reader {
    socket: OwnedReadHalf,
    tls: Option<Rc<RefCell<TlsState>>>,
}

impl Reader {
    /// Returns whether the connection uses TLS.
    pub fn is_encrypted(&self) -> bool {
        self.tls.is_some()
    }

    /// Returns the socket, for its addresses and options.
    pub fn socket(&self) -> &TcpStream {
        self.socket.as_ref()
    }

    /// Polls until a read would not block. Yields `true` if data is available, or `false` at the
    /// end of the stream.
    ///
    /// # Errors
    /// Any socket or TLS error.
    pub fn poll_input(&mut self, context: &mut Context<'_>) -> Poll<io::Result<bool>> {
        match &self.tls {
            None => {
                self.socket.poll_peek(context, &mut ReadBuf::new(&mut [0])).map_ok(|seen| seen > 0)
            }
            Some(records) => records.borrow_mut().poll_fill(&mut self.socket, context),
        }
    }
}

impl AsyncRead for Reader {
    #[inline]
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Reader { socket, tls } = self.get_mut();
        let Some(tls) = tls else { return Pin::new(socket).poll_read(context, buffer) };
        let mut tls = tls.borrow_mut();
        tls.poll_fill(socket, context).map_ok(|_| tls.copy_input(buffer))
    }
}

/// The write half of a connection. Dropping it shuts down the stream gracefully.
#[derive(Debug)]
pub struct Writer {
    socket: OwnedWriteHalf,
    tls: Option<Rc<RefCell<TlsState>>>,
}

impl Writer {
    /// Writes without blocking, and returns the number of bytes that the socket accepted.
    ///
    /// # Errors
    /// Any socket or TLS error. After [`io::ErrorKind::WouldBlock`], the next write must start with
    /// the same bytes, because they may already be encrypted.
    #[inline]
    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        match &self.tls {
            None => self.socket.try_write(bytes),
            Some(records) => records.borrow_mut().write(&self.socket, bytes),
        }
    }

    /// Polls until the socket may be writable.
    ///
    /// # Errors
    /// Fails if the connection is closed.
    pub fn poll_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.as_ref().poll_write_ready(context)
    }

    /// Ends the stream. The read half stays open.
    pub fn close(&self) {
        self.notify_close();
        shut_down(self.socket.as_ref());
    }

    fn notify_close(&self) {
        if let Some(records) = &self.tls {
            let connection = &mut records.borrow_mut().connection;
            connection.send_close_notify();
            // Best effort: the peer detects the end of the stream even without `close_notify`.
            let _ = connection.write_tls(&mut NonBlocking(self.socket.as_ref()));
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.notify_close();
    }
}

/// The TLS state shared by the two halves.
#[derive(Debug)]
struct TlsState {
    connection: Connection,
    /// The decrypted input, of which the first `taken` bytes have been read.
    input: Vec<u8>,
    taken: usize,
    has_ended: bool,
    /// The number of plaintext bytes that are encrypted but not fully sent. They are reported as
    /// written only once sent, so callers never need to flush.
    pending_bytes: usize,
}

impl TlsState {
    fn new(mut connection: Connection) -> TlsState {
        connection.set_buffer_limit(None);
        let mut records = TlsState {
            connection,
            input: Vec::new(),
            taken: 0,
            has_ended: false,
            pending_bytes: 0,
        };
        // Application data may have arrived with the handshake.
        records.collect();
        records
    }

    /// Moves decrypted data from rustls into `input`.
    fn collect(&mut self) {
        let mut reader = self.connection.reader();
        while !self.has_ended
            && let Ok(chunk) = reader.fill_buf()
        {
            let length = chunk.len();
            self.input.extend_from_slice(chunk);
            reader.consume(length);
            self.has_ended = length == 0;
        }
    }

    /// Reads and decrypts until input is available (`true`) or the stream ends (`false`).
    ///
    /// A missing `close_notify` counts as a normal end. Requests and packets carry their length, so
    /// truncation is still detected.
    #[inline(never)]
    fn poll_fill(
        &mut self,
        socket: &mut OwnedReadHalf,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<bool>> {
        let mut buffer = [MaybeUninit::uninit(); STEP_BYTES];
        while self.input.is_empty() && !self.has_ended {
            let mut buffer = ReadBuf::uninit(&mut buffer);
            ready!(Pin::new(&mut *socket).poll_read(context, &mut buffer))?;
            let mut arrived = buffer.filled();
            self.has_ended = arrived.is_empty();
            while !arrived.is_empty() && !self.has_ended {
                self.has_ended = self.connection.read_tls(&mut arrived)? == 0;
                if let Err(error) = self.connection.process_new_packets() {
                    // Nothing can be read after a TLS error, even if the caller ignores it.
                    self.has_ended = true;
                    return Poll::Ready(Err(io::Error::other(error)));
                }
                if self.pending_bytes == 0 && self.connection.wants_write() {
                    // Send any alert, such as a refused renegotiation. If the socket is full, it is
                    // sent later.
                    let _ = self.connection.write_tls(&mut NonBlocking(socket.as_ref()));
                }
                self.collect();
            }
        }
        Poll::Ready(Ok(!self.input.is_empty()))
    }

    fn copy_input(&mut self, buffer: &mut ReadBuf<'_>) {
        let end = self.input.len().min(self.taken + buffer.remaining());
        buffer.put_slice(&self.input[self.taken..end]);
        self.taken = end;
        if end == self.input.len() {
            self.input.clear();
            self.input.shrink_to(RETAINED_BYTES);
            self.taken = 0;
        }
    }

    fn write(&mut self, socket: &OwnedWriteHalf, bytes: &[u8]) -> io::Result<usize> {
        if self.pending_bytes == 0 {
            self.pending_bytes =
                self.connection.writer().write(&bytes[..bytes.len().min(STEP_BYTES)])?;
        }
        // A retry is shorter than the pending bytes only if the caller has failed and discarded its
        // buffer.
        if self.pending_bytes > bytes.len() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        while self.connection.wants_write() {
            if self.connection.write_tls(&mut NonBlocking(socket.as_ref()))? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        Ok(std::mem::take(&mut self.pending_bytes))
    }
}

/// An adapter through which rustls writes to a socket without blocking.
struct NonBlocking<'a>(&'a TcpStream);

impl Write for NonBlocking<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, records: &[IoSlice<'_>]) -> io::Result<usize> {
        match records {
            [record] => self.0.try_write(record),
            _ => self.0.try_write_vectored(records),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
