//! One connection to another node: its output buffers and its reader task.
//!
//! A large packet is sent in chunks, each after all other queued data has been written. Until the
//! link is up, the reader forwards only handshake packets.

use super::handshake::HELLO_BYTES_MAX;
use super::inbound::{HandshakeMessage, Inbound};
use super::{Closed, Peer};
use crate::net::frame::{
    self, FRAME_BYTES_MAX, FrameError, Incoming, Outgoing, PIECE_BYTES, PIECES_BYTES_MAX,
};
use actix::{Addr, SpawnHandle};
use quorate_base::ids::PartitionId;
use quorate_cluster::link::StreamId;
use quorate_consensus::is_heartbeat;
use quorate_transport::stream::{Reader, Writer};
use quorate_wire::Packet;
use std::io;
use std::rc::Rc;
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

/// The reason recorded when the other side closes the connection cleanly. That happens whenever its
/// process exits, unless it leaves input unread, so the link uses it as evidence that the process
/// is dead.
pub(super) const CLOSED_BY_PEER: &str = "peer closed the connection";

/// The capacity, in bytes, that an empty buffer retains.
const BUFFER_BYTES_RETAINED: usize = 1 << 20;

/// The maximum number of chunks of large packets that a connection writes before it yields to the
/// thread's other tasks.
const PIECES_AT_ONCE: usize = 64;

#[derive(Debug)]
pub(super) struct Stream {
    pub(super) id: StreamId,
    pub(super) sink: Rc<StreamSink>,
    /// Signalled when the link is up, so that the reader starts forwarding packets.
    pub(super) open: Option<oneshot::Sender<()>>,
    pub(super) out: Vec<u8>,
    pub(super) written: usize,
    /// Large outgoing packets. Their chunks move to `out` when it is empty.
    pub(super) outgoing: Outgoing,
    /// Large incoming packets that are partly received.
    pub(super) incoming: Incoming,
    /// The task that resumes writing, if the socket is full or has had its quota for this turn.
    pub(super) blocked: Option<SpawnHandle>,
}

/// The destination of a stream's bytes. Dropping it closes the socket.
#[derive(Debug)]
pub(super) enum StreamSink {
    /// The socket of a data connection, and the task that reads it.
    Data { writer: Writer, reader: JoinHandle<()> },
    /// The queue of the task that serves a control connection. The task exits when `_guard` is
    /// dropped.
    Control { frames: mpsc::Sender<Vec<u8>>, _guard: oneshot::Sender<()> },
}

impl StreamSink {
    /// Waits until a write may succeed.
    pub(super) async fn writable(&self) -> io::Result<()> {
        match self {
            StreamSink::Data { writer, .. } => {
                std::future::poll_fn(|task| writer.poll_ready(task)).await
            }
            StreamSink::Control { frames, .. } => {
                drop(frames.reserve().await);
                Ok(())
            }
        }
    }

    /// Writes a prefix of `bytes` and returns its length. A control connection takes all or
    /// nothing, so its task receives whole frames.
    fn write(&self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            StreamSink::Data { writer, .. } => writer.try_write(bytes),
            StreamSink::Control { frames, .. } => {
                match frames.try_reserve() {
                    Ok(permit) => permit.send(bytes.to_vec()),
                    Err(TrySendError::Full(())) => return Err(io::ErrorKind::WouldBlock.into()),
                    // The task has already sent `Closed`, with the reason.
                    Err(TrySendError::Closed(())) => {}
                }
                Ok(bytes.len())
            }
        }
    }
}

impl Drop for StreamSink {
    fn drop(&mut self) {
        // The reader of a stalled connection would never see the end of the stream.
        if let StreamSink::Data { reader, .. } = self {
            reader.abort();
        }
    }
}

impl Stream {
    /// Queues a packet. A large packet is sent in chunks. If its order matters, all later packets
    /// for the same actors queue behind it; only raft heartbeats may overtake it.
    pub(super) fn push(&mut self, packet: &Packet) -> Result<(), FrameError> {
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
                let (heartbeats, rest): (Vec<_>, Vec<_>) =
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

    /// Discards the written prefix once it exceeds half of the buffer. Otherwise a buffer that
    /// never empties would grow without bound.
    fn discard_written(&mut self) {
        if self.written > self.out.len() / 2 {
            self.out.drain(..self.written);
            self.written = 0;
        }
    }

    /// Writes queued data, and returns whether all of it was written. A chunk of a large packet is
    /// added only when the buffer is empty, so a new packet waits for at most one chunk.
    pub(super) fn write(&mut self) -> io::Result<bool> {
        for _ in 0..PIECES_AT_ONCE {
            if !self.write_out()? {
                return Ok(false);
            }
            let more = self.outgoing.pop(&mut self.out);
            if !more.map_err(|error| io::Error::other(error.to_string()))? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn write_out(&mut self) -> io::Result<bool> {
        while self.written < self.out.len() {
            match self.sink.write(&self.out[self.written..]) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(bytes) => self.written += bytes,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.discard_written();
                    return Ok(false);
                }
                Err(error) => return Err(error),
            }
        }
        self.out.clear();
        self.written = 0;
        self.out.shrink_to(BUFFER_BYTES_RETAINED);
        Ok(true)
    }
}

fn is_long(messages: &[(PartitionId, serde_bytes::ByteBuf)]) -> bool {
    messages.iter().map(|(_, message)| message.len()).sum::<usize>() > PIECE_BYTES
}

/// Reads a connection until it closes, and sends the Peer one message per read. Waiting for the
/// Peer applies backpressure to the sender.
pub(super) async fn read(
    mut reader: Reader,
    mut buffer: Vec<u8>,
    stream: StreamId,
    opened: oneshot::Receiver<()>,
    peer: Addr<Peer>,
) {
    if let Err(error) = handshake(&mut reader, &mut buffer, stream, opened, &peer).await {
        peer.do_send(Closed { stream, reason: error });
        return;
    }
    let reason = loop {
        let mut packets = Vec::new();
        let taken = frame::take(&mut buffer, &mut packets);
        if !packets.is_empty() && peer.send(Inbound { stream, packets }).await.is_err() {
            return;
        }
        if let Err(error) = taken {
            break error.to_string();
        }
        if buffer.is_empty() {
            buffer.shrink_to(BUFFER_BYTES_RETAINED);
        }
        buffer.reserve(frame::missing(&buffer).clamp(16 << 10, 1 << 20));
        match reader.read_buf(&mut buffer).await {
            Ok(0) => break CLOSED_BY_PEER.into(),
            Ok(_) => {}
            Err(error) => break error.to_string(),
        }
    };
    peer.do_send(Closed { stream, reason });
}

/// Forwards handshake packets until the link is up. Other packets stay unread until then, so an
/// unverified sender cannot make this node buffer more than one handshake packet.
async fn handshake(
    reader: &mut Reader,
    buffer: &mut Vec<u8>,
    stream: StreamId,
    mut opened: oneshot::Receiver<()>,
    peer: &Addr<Peer>,
) -> Result<(), String> {
    let replaced = |_| CLOSED_BY_PEER.to_owned();
    loop {
        let is_small = frame::missing(buffer) <= HELLO_BYTES_MAX;
        match frame::peek(buffer) {
            Ok(Some((packet @ (Packet::VerifyNonce(_) | Packet::NonceVerified(..)), bytes))) => {
                buffer.drain(..bytes);
                if peer.send(HandshakeMessage(stream, packet)).await.is_err() {
                    return Err(CLOSED_BY_PEER.into());
                }
                continue;
            }
            Ok(Some((Packet::Hello(_), _))) => return Err("peer sent a second handshake".into()),
            Ok(Some(_)) => return opened.await.map_err(replaced),
            Ok(None) if !is_small => return opened.await.map_err(replaced),
            Ok(None) => {}
            Err(error) => return Err(error.to_string()),
        }
        buffer.reserve(4 << 10);
        tokio::select! {
            biased;
            result = &mut opened => return result.map_err(replaced),
            read = reader.read_buf(buffer) => match read {
                Ok(0) => return Err(CLOSED_BY_PEER.into()),
                Ok(_) => {}
                Err(error) => return Err(error.to_string()),
            },
        }
    }
}
