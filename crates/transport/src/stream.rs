//! A connection, in the clear or under TLS, and its two halves.
//!
//! Sessions and Peers write without waiting, and from other tasks than the one that reads. So after the
//! handshake the halves drive rustls themselves. They live on one thread, and share its state without a lock.

use rustls::Connection;
use std::cell::RefCell;
use std::io::{self, BufRead, IoSlice, Write};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio_rustls::TlsStream;

/// So many bytes are encrypted or decrypted at a time.
const STEP_BYTES: usize = 64 << 10;

/// What a quiet connection keeps of its buffer.
const KEPT_BYTES: usize = 4 << 10;

/// What can be read and written.
pub trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Duplex for S {}

/// A connection whose handshake is over.
#[derive(Debug)]
pub enum Stream {
    /// In the clear.
    Plain(TcpStream),
    /// Under TLS.
    Tls(Box<TlsStream<TcpStream>>),
}

impl Stream {
    /// For one task that reads and writes in turn. It has to flush what it writes.
    pub fn io(&mut self) -> &mut dyn Duplex {
        match self {
            Stream::Plain(stream) => stream,
            Stream::Tls(stream) => stream,
        }
    }

    /// Its halves.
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
    socket: std::net::TcpStream,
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
    let records = connection.map(|connection| Rc::new(RefCell::new(Records::new(connection))));
    let (read, write) = socket.into_split();
    (Reader { socket: read, records: records.clone() }, Writer { socket: write, records })
}

fn with_connection(
    (socket, connection): (TcpStream, impl Into<Connection>),
) -> (TcpStream, Option<Connection>) {
    (socket, Some(connection.into()))
}

/// The half that reads.
#[derive(Debug)]
pub struct Reader {
    socket: OwnedReadHalf,
    records: Option<Rc<RefCell<Records>>>,
}

impl Reader {
    /// Whether it is under TLS.
    pub fn is_encrypted(&self) -> bool {
        self.records.is_some()
    }

    /// Ready when a read would not wait: true if there are bytes, false at the end.
    ///
    /// # Errors
    /// Those of the connection.
    pub fn poll_input(&mut self, context: &mut Context<'_>) -> Poll<io::Result<bool>> {
        match &self.records {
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
        room: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Reader { socket, records } = self.get_mut();
        let Some(records) = records else { return Pin::new(socket).poll_read(context, room) };
        let mut records = records.borrow_mut();
        records.poll_fill(socket, context).map_ok(|_| records.give(room))
    }
}

/// The half that writes. Dropping it ends the stream in order.
#[derive(Debug)]
pub struct Writer {
    socket: OwnedWriteHalf,
    records: Option<Rc<RefCell<Records>>>,
}

impl Writer {
    /// Writes some bytes without waiting, and tells how many the socket has taken.
    ///
    /// # Errors
    /// Those of the connection. After [`io::ErrorKind::WouldBlock`] the next write has to begin with the
    /// same bytes, because they may already be encrypted.
    #[inline]
    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        match &self.records {
            None => self.socket.try_write(bytes),
            Some(records) => records.borrow_mut().write(&self.socket, bytes),
        }
    }

    /// Ready when there may be room.
    ///
    /// # Errors
    /// When the connection has ended.
    pub fn poll_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.as_ref().poll_write_ready(context)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if let Some(records) = &self.records {
            let connection = &mut records.borrow_mut().connection;
            connection.send_close_notify();
            // The other side sees the end without it too.
            let _ = connection.write_tls(&mut Unblocked(self.socket.as_ref()));
        }
    }
}

/// The records of a connection under TLS.
#[derive(Debug)]
struct Records {
    connection: Connection,
    /// What is decrypted, and how much of that was read.
    input: Vec<u8>,
    taken: usize,
    has_ended: bool,
    /// Bytes that are encrypted and have not all left. They count as written once they have, so no caller
    /// has to flush.
    sealed: usize,
}

impl Records {
    fn new(mut connection: Connection) -> Records {
        connection.set_buffer_limit(None);
        let mut records =
            Records { connection, input: Vec::new(), taken: 0, has_ended: false, sealed: 0 };
        // Something may have come with the handshake.
        records.collect();
        records
    }

    /// Takes what rustls has decrypted.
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

    /// An end without `close_notify` is an end like any other: requests and packets say how long they are.
    #[inline(never)]
    fn poll_fill(
        &mut self,
        socket: &mut OwnedReadHalf,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<bool>> {
        let mut room = [MaybeUninit::uninit(); STEP_BYTES];
        while self.input.is_empty() && !self.has_ended {
            let mut room = ReadBuf::uninit(&mut room);
            ready!(Pin::new(&mut *socket).poll_read(context, &mut room))?;
            let mut arrived = room.filled();
            self.has_ended = arrived.is_empty();
            while !arrived.is_empty() && !self.has_ended {
                self.has_ended = self.connection.read_tls(&mut arrived)? == 0;
                if let Err(error) = self.connection.process_new_packets() {
                    // Nothing can be read behind it, whatever the caller makes of the error.
                    self.has_ended = true;
                    return Poll::Ready(Err(io::Error::other(error)));
                }
                if self.sealed == 0 && self.connection.wants_write() {
                    // An alert, such as the refusal of a renegotiation. If it cannot leave now, it does later.
                    let _ = self.connection.write_tls(&mut Unblocked(socket.as_ref()));
                }
                self.collect();
            }
        }
        Poll::Ready(Ok(!self.input.is_empty()))
    }

    fn give(&mut self, room: &mut ReadBuf<'_>) {
        let end = self.input.len().min(self.taken + room.remaining());
        room.put_slice(&self.input[self.taken..end]);
        self.taken = end;
        if end == self.input.len() {
            self.input.clear();
            self.input.shrink_to(KEPT_BYTES);
            self.taken = 0;
        }
    }

    fn write(&mut self, socket: &OwnedWriteHalf, bytes: &[u8]) -> io::Result<usize> {
        if self.sealed == 0 {
            self.sealed = self.connection.writer().write(&bytes[..bytes.len().min(STEP_BYTES)])?;
        }
        // Only a writer that has failed, and has dropped what it had, comes back with less.
        if self.sealed > bytes.len() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        while self.connection.wants_write() {
            if self.connection.write_tls(&mut Unblocked(socket.as_ref()))? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        Ok(std::mem::take(&mut self.sealed))
    }
}

/// A socket as rustls writes to one.
struct Unblocked<'a>(&'a TcpStream);

impl Write for Unblocked<'_> {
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
