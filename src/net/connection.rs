//! One connection to another node: its socket, its send queue and its input buffer.
//!
//! The actor that owns a connection polls it whenever its mailbox is empty. Packets that were
//! queued together therefore usually share one write, and the receiver wakes once. A large packet
//! is sent in chunks, which alternate with small packets so that neither kind starves.

use super::frame::{
    self, FRAME_BYTES_MAX, FrameError, Incoming, Outgoing, PIECE_BYTES, PIECES_BYTES_MAX,
};
use quorate_base::meter;
use quorate_base::rules::{Rule, enabled, limit};
use quorate_consensus::is_heartbeat;
use quorate_transport::socket::TcpStream;
use quorate_transport::stream::{DetachedStream, Reader, Stream, Writer};
use quorate_wire::{Packet, RaftMessages};
use std::collections::VecDeque;
use std::pin::pin;
use std::task::{Context, Poll};
use std::{fmt, io};
use tokio::io::AsyncReadExt;

/// The maximum size of a handshake packet, in bytes. It limits the memory that an unverified
/// connection can use.
pub const HANDSHAKE_BYTES_MAX: usize = 64 << 10;

/// The capacity, in bytes, that an empty buffer retains. Further frames go to a new buffer at half
/// this size.
const BUFFER_BYTES_RETAINED: usize = 1 << 20;

/// The most bytes that may wait on a connection, however much memory is free.
const QUEUE_BYTES_MAX: usize = 2 * FRAME_BYTES_MAX;

/// The maximum number of chunks that a connection writes before it yields to the thread's other
/// tasks.
const CHUNKS_PER_TURN: usize = 64;

/// The bytes of small packets that a saturated connection sends for each byte of chunks. Heartbeats
/// wait behind both, so a larger share for chunks causes elections on slow networks.
const BACKLOG_PER_CHUNK_BYTE: usize = 8;

/// The maximum number of reads from a connection before it yields. Each takes up to 1 MiB.
const READS_PER_TURN: usize = 2;

/// A connection to another node. Packets can be queued before its socket is attached.
#[derive(Debug, Default)]
pub struct Connection {
    socket: Option<(Reader, Writer)>,
    /// The full buffers of frames, which precede `out`, and their total size. One buffer for a long
    /// queue would need twice the memory whenever it grows.
    full: VecDeque<Vec<u8>>,
    full_bytes: usize,
    /// The latest encoded frames.
    out: Vec<u8>,
    /// The bytes of the first buffer that have been sent.
    written: usize,
    /// Large outgoing packets. Their chunks move to `out` in rounds.
    outgoing: Outgoing,
    /// The number of bytes to write before the next round.
    round_bytes: usize,
    /// The received bytes, of which the first `taken` have been decoded.
    input: Vec<u8>,
    taken: usize,
    /// Large incoming packets that are partly received.
    incoming: Incoming,
    /// The number of reads since the connection last waited or yielded.
    reads: usize,
}

/// A socket that has finished its handshake, on its way to the thread that will serve it.
#[derive(Debug)]
pub struct Established {
    stream: Box<DetachedStream>,
    rest: Vec<u8>,
}

impl Established {
    /// Removes a socket from this thread's runtime. `rest` has the bytes that were read beyond the
    /// handshake.
    ///
    /// # Errors
    /// Fails if the socket cannot be deregistered.
    pub fn new(stream: Stream, rest: Vec<u8>) -> io::Result<Established> {
        Ok(Established { stream: Box::new(stream.detach()?), rest })
    }
}

/// The reason why a connection has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Closed {
    /// The other side closed it cleanly.
    ByPeer,
    /// An I/O error or a protocol violation, as a log message.
    Failed(String),
}

impl Connection {
    /// Registers the socket with this thread's runtime.
    ///
    /// # Errors
    /// Fails if the socket cannot be registered.
    pub fn attach(&mut self, Established { stream, rest }: Established) -> Result<(), Closed> {
        (self.socket, self.input) = (Some(stream.split()?), rest);
        Ok(())
    }

    /// Returns whether the socket has been attached. If not, nothing has been sent.
    pub fn is_attached(&self) -> bool {
        self.socket.is_some()
    }

    /// Returns the socket, once it is attached.
    pub fn socket(&self) -> Option<&TcpStream> {
        self.socket.as_ref().map(|(reader, _)| reader.socket())
    }

    /// Returns the number of bytes that wait to be sent.
    #[inline]
    pub fn queued_bytes(&self) -> usize {
        self.framed_bytes() + self.outgoing.queued_bytes()
    }

    #[inline]
    fn framed_bytes(&self) -> usize {
        self.full_bytes + self.out.len() - self.written
    }

    /// Checks the send queue before a packet is added. Only a peer that `is_stalled` loses its link
    /// for lack of memory, because any other is about to read the queue.
    ///
    /// # Errors
    /// Fails if the connection must close, because the node needs the queue's memory.
    #[inline]
    pub fn check_queue(&self, is_stalled: bool) -> Result<(), Closed> {
        let bytes = self.queued_bytes();
        if bytes > QUEUE_BYTES_MAX
            || is_stalled && bytes > BUFFER_BYTES_RETAINED && meter::is_critical()
        {
            return Err(Closed::Failed(format!(
                "send queue is full: the peer has not read {bytes} bytes"
            )));
        }
        Ok(())
    }

    /// Returns the memory of the buffers, in bytes.
    pub fn memory(&self) -> usize {
        self.full_bytes + self.out.capacity() + self.input.capacity() + self.outgoing.queued_bytes()
    }

    /// Queues a packet. A large packet is sent in chunks. If its order matters, all later packets
    /// for the same actors queue behind it; only raft heartbeats may overtake it.
    ///
    /// # Errors
    /// Fails if the packet is too large to encode.
    pub fn push(&mut self, packet: &Packet) -> Result<(), FrameError> {
        self.close_full_buffer();
        let follows = self.outgoing.has_ordered();
        match packet {
            Packet::Execute { batch, .. } if batch.bytes() > PIECE_BYTES => {
                // The batch's log entry must fit in one frame.
                self.outgoing.push(packet, FRAME_BYTES_MAX)
            }
            Packet::Executed { replies, .. } if replies.bytes.len() > PIECE_BYTES => {
                self.outgoing.push(packet, PIECES_BYTES_MAX)
            }
            Packet::Raft(messages) if follows || is_long(messages) => {
                let (heartbeats, rest): (RaftMessages, RaftMessages) =
                    messages.iter().cloned().partition(|(_, message)| is_heartbeat(message));
                if !heartbeats.is_empty() {
                    frame::push(&Packet::Raft(heartbeats), &mut self.out)?;
                }
                match rest.is_empty() {
                    true => Ok(()),
                    false => self.outgoing.push_in_order(&Packet::Raft(rest)),
                }
            }
            Packet::Partition(..)
            | Packet::Coordinator(_)
            | Packet::SubscriptionUpdate(_)
            | Packet::SubscriptionAck { .. }
            | Packet::SubscriptionsSent { .. }
            | Packet::Published { .. }
                if follows =>
            {
                self.outgoing.push_in_order(packet)
            }
            Packet::Partition(..)
            | Packet::Coordinator(_)
            | Packet::SubscriptionUpdate(_)
            | Packet::Published { .. } => {
                let begun = self.out.len();
                frame::push(packet, &mut self.out)?;
                if self.out.len() - begun > PIECE_BYTES {
                    self.outgoing.move_in_order(&mut self.out, begun);
                }
                Ok(())
            }
            packet => frame::push(packet, &mut self.out),
        }
    }

    /// Starts a new buffer if `out` is full.
    #[inline]
    fn close_full_buffer(&mut self) {
        if self.out.len() > limit(BUFFER_BYTES_RETAINED / 2, 4 << 10) {
            self.full_bytes += self.out.len();
            // Up to half of `out` is unused, which would double the memory of a long queue.
            self.full.push_back(self.out.clone());
            self.out.clear();
            self.out.shrink_to(BUFFER_BYTES_RETAINED);
        }
    }

    /// Adds chunks to the buffer in proportion to its backlog, and at least one. So neither small
    /// packets nor large ones can starve the others.
    fn start_round(&mut self) -> Result<(), FrameError> {
        self.close_full_buffer();
        let end = self.out.len() + self.framed_bytes() / BACKLOG_PER_CHUNK_BYTE + 1;
        while self.out.len() < end && self.outgoing.pop(&mut self.out)? {}
        self.round_bytes = self.framed_bytes();
        Ok(())
    }

    /// Writes queued data without blocking. If data remains, `task` is woken when it can continue.
    ///
    /// # Errors
    /// Fails if the socket is broken.
    pub fn write(&mut self, task: &mut Context<'_>) -> Result<(), Closed> {
        if !enabled(Rule::FullSocketsAreRetried) && self.written > 0 {
            return Ok(());
        }
        for _ in 0..CHUNKS_PER_TURN {
            let Some((_, writer)) = self.socket.as_ref().filter(|_| self.queued_bytes() > 0) else {
                return Ok(());
            };
            while self.framed_bytes() > 0 {
                match writer.try_write(&self.full.front().unwrap_or(&self.out)[self.written..]) {
                    Ok(0) => return Err(io::Error::from(io::ErrorKind::WriteZero).into()),
                    Ok(bytes) => {
                        self.written += bytes;
                        self.round_bytes = self.round_bytes.saturating_sub(bytes);
                        if self.full.pop_front_if(|first| first.len() == self.written).is_some() {
                            self.full_bytes -= std::mem::take(&mut self.written);
                        }
                    }
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                        if writer.poll_ready(task)?.is_ready() {
                            wake_after_others(task);
                        }
                        if !enabled(Rule::PartialWritesAreContinued) {
                            self.written = 0;
                        }

                        if self.round_bytes == 0 {
                            self.start_round()?;
                        }
                        return Ok(());
                    }
                    Err(error) => return Err(error.into()),
                }
            }
            self.out.clear();
            self.written = 0;
            self.out.shrink_to(BUFFER_BYTES_RETAINED);
            self.start_round()?;
        }
        wake_after_others(task);
        Ok(())
    }

    /// Reads from the socket without blocking, and returns whether any bytes have arrived. If not,
    /// `task` is woken when it can continue. Call this only when [`Connection::next_packet`] has
    /// returned `None`, which keeps the buffer bounded.
    ///
    /// # Errors
    /// Fails if the socket is closed or broken.
    pub fn read(&mut self, task: &mut Context<'_>) -> Result<bool, Closed> {
        let Some((reader, _)) = &mut self.socket else { return Ok(false) };
        let reads = std::mem::take(&mut self.reads);
        if reads == READS_PER_TURN {
            wake_after_others(task);
            return Ok(false);
        }
        if self.taken > 0 {
            self.input.drain(..std::mem::take(&mut self.taken));
            if self.input.is_empty() {
                self.input.shrink_to(BUFFER_BYTES_RETAINED);
            }
        }
        self.input.reserve(frame::missing(&self.input).clamp(16 << 10, 1 << 20));
        match pin!(reader.read_buf(&mut self.input)).poll(task)? {
            Poll::Ready(0) => Err(Closed::ByPeer),
            Poll::Ready(_) => {
                self.reads = reads + 1;
                Ok(true)
            }
            Poll::Pending => Ok(false),
        }
    }

    /// Returns the next packet that has arrived completely. Chunks are reassembled.
    ///
    /// # Errors
    /// Fails if the input is invalid.
    pub fn next_packet(&mut self) -> Result<Option<Packet>, Closed> {
        while let Some((packet, bytes)) = frame::peek(&self.input[self.taken..])? {
            self.taken += bytes;
            let Packet::Chunk { number, bytes, last } = packet else { return Ok(Some(packet)) };
            if let Some(packet) = self.incoming.take(number, &bytes, last)? {
                return Ok(Some(packet));
            }
        }
        Ok(None)
    }

    /// Returns whether the next packet may be part of a handshake. An unverified connection is read
    /// no further than that, so its sender cannot make this node buffer a large packet.
    ///
    /// # Errors
    /// Fails if the input is invalid.
    pub fn is_in_handshake(&self) -> Result<bool, Closed> {
        let input = &self.input[self.taken..];
        Ok(match frame::peek(input)? {
            Some((packet, _)) => {
                matches!(
                    packet,
                    Packet::Hello(_) | Packet::VerifyNonce(_) | Packet::NonceVerified(..)
                )
            }
            None => frame::missing(input) <= HANDSHAKE_BYTES_MAX,
        })
    }
}

fn is_long(messages: &RaftMessages) -> bool {
    messages.iter().map(|(_, message)| message.len()).sum::<usize>() > PIECE_BYTES
}

/// Wakes `task` after the thread has run its other tasks and polled its sockets.
fn wake_after_others(task: &mut Context<'_>) {
    // The first poll registers the waker with the runtime, so the future can then be dropped.
    let _ = pin!(tokio::task::yield_now()).poll(task);
}

impl fmt::Display for Closed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Closed::ByPeer => f.write_str("peer closed the connection"),
            Closed::Failed(reason) => f.write_str(reason),
        }
    }
}

impl From<io::Error> for Closed {
    fn from(error: io::Error) -> Closed {
        Closed::Failed(error.to_string())
    }
}

impl From<FrameError> for Closed {
    fn from(error: FrameError) -> Closed {
        Closed::Failed(error.to_string())
    }
}

impl From<&str> for Closed {
    fn from(reason: &str) -> Closed {
        Closed::Failed(reason.to_owned())
    }
}

#[cfg(test)]
#[cfg(not(feature = "simulation"))]
mod tests {
    use super::*;
    use quorate_base::ids::PartitionId;
    use quorate_batch::Replies;
    use std::future::poll_fn;
    use tokio::net::{TcpListener, TcpStream};

    /// More than a socket accepts in one write, so that the sender's buffer never empties.
    const BACKLOG_BYTES: usize = 12 << 20;

    async fn connected() -> [Connection; 2] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dialled = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        [dialled, listener.accept().await.unwrap().0].map(|socket| Connection {
            socket: Some(Stream::Plain(socket).split()),
            ..Connection::default()
        })
    }

    fn reply(bytes: usize) -> Packet {
        let mut replies = Replies::default();
        replies.push(&vec![0; bytes]);
        Packet::Executed { id: 0, replies, needed: 0 }
    }

    /// Sends a large Raft packet and many small ones, while replies of this size saturate the
    /// connection. Panics unless the Raft packets arrive within a few backlogs of replies.
    async fn replicate_beside_replies(reply_bytes: usize) {
        let [mut sender, mut receiver] = connected().await;
        let raft = |bytes| Packet::Raft([(PartitionId(0), vec![0; bytes][..].into())].into());
        let (mut missing, mut replied_bytes) = (2_001, 0);
        sender.push(&raft(2 * PIECE_BYTES)).unwrap();
        (1..missing).for_each(|_| sender.push(&raft(100)).unwrap());
        poll_fn(|task| {
            while sender.queued_bytes() < BACKLOG_BYTES {
                sender.push(&reply(reply_bytes)).unwrap();
            }
            sender.write(task).unwrap();
            if receiver.read(task).unwrap() {
                task.waker().wake_by_ref();
            }
            while let Some(packet) = receiver.next_packet().unwrap() {
                match packet {
                    Packet::Raft(_) => missing -= 1,
                    _ => replied_bytes += reply_bytes,
                }
            }
            assert!(replied_bytes < 4 * BACKLOG_BYTES, "{missing} Raft packets are starving");
            if missing == 0 { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    #[test]
    fn long_queue_closes_the_connection_only_if_memory_is_critical() {
        let (mut connection, limits) =
            (Connection::default(), quorate_base::governor::Memory(16 << 20).request_limits());
        let closes = |connection: &Connection| {
            [limits.critical, isize::MAX].map(|critical| {
                meter::set_limits(meter::RequestLimits { critical, ..limits });
                assert!(connection.check_queue(false).is_ok());
                connection.check_queue(true).is_err()
            })
        };
        connection.push(&reply(600_000)).unwrap();
        assert_eq!(closes(&connection), [false, false]);
        connection.push(&reply(600_000)).unwrap();
        assert_eq!(closes(&connection), [false, true]);
    }

    #[test]
    fn neither_small_nor_large_replies_starve_raft_packets() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
        runtime.block_on(replicate_beside_replies(4_000));
        runtime.block_on(replicate_beside_replies(2 * PIECE_BYTES));
    }
}
