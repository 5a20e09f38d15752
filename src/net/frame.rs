//! Framing of the peer protocol. A frame is a four-byte little-endian length followed by that many
//! bytes of MessagePack.
//!
//! Outgoing frames are appended to a buffer, so that many share one write. A large packet can be
//! split into chunks, one per frame, so that other packets can pass it.

use quorate_base::error::InvalidMessage;
use quorate_wire::Packet;
use std::collections::{BTreeMap, VecDeque};
use std::{fmt, io};

/// The maximum size of a frame, in bytes. It fits the largest value with its key and envelope.
pub const FRAME_BYTES_MAX: usize = 1 << 30;

const LENGTH_BYTES: usize = 4;

/// The size in bytes above which a packet is large, and is split into chunks.
pub const PIECE_BYTES: usize = 256 << 10;

/// The size of a chunk in bytes. Other packets may be sent between chunks. One chunk delays them by
/// 50 ms at 10 Mbit/s.
pub const CHUNK_BYTES: usize = 64 << 10;

/// The maximum size in bytes of one chunked packet, and of all partially received packets on a
/// connection together.
pub const PIECES_BYTES_MAX: usize = 3 << 30;

/// The most unordered packets that are sent in turns. The receiver must buffer all of them.
const INTERLEAVED_MAX: usize = 8;

/// The send queue for chunked packets. Chunking lets other traffic overtake them.
///
/// The oldest batches and replies are sent round-robin, one chunk each, so a long packet rarely
/// delays a short one. Packets that must arrive in order form a separate FIFO queue. The two queues
/// take turns of one chunk's worth of bytes.
#[derive(Debug, Default)]
pub struct Outgoing {
    packets: VecDeque<ChunkedPacket>,
    ordered: VecDeque<ChunkedPacket>,
    /// The bytes that the ordered queue has sent in its current turn.
    ordered_bytes: usize,
    next: u64,
    queued_bytes: usize,
}

/// The unsent chunks of a packet. A single buffer would double as it grows, so a queue of replies
/// could need twice the memory that the governor has admitted.
#[derive(Debug, Default)]
struct ChunkedPacket {
    number: u64,
    chunks: VecDeque<Vec<u8>>,
}

impl ChunkedPacket {
    fn append(&mut self, mut bytes: &[u8]) {
        if let Some(last) = self.chunks.back_mut() {
            let fitting;
            (fitting, bytes) = bytes.split_at(bytes.len().min(CHUNK_BYTES - last.len()));
            last.extend_from_slice(fitting);
        }
        self.chunks.extend(bytes.chunks(CHUNK_BYTES).map(<[u8]>::to_vec));
    }

    fn bytes(&self) -> usize {
        self.chunks.iter().map(Vec::len).sum()
    }
}

impl io::Write for ChunkedPacket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.append(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Outgoing {
    /// Queues a packet that may be reordered with other packets.
    ///
    /// # Errors
    /// Fails if the encoded packet is longer than `max` bytes.
    pub fn push(&mut self, packet: &Packet, max: usize) -> Result<(), FrameError> {
        let chunked = self.chunked(packet, max)?;
        self.packets.push_back(chunked);
        Ok(())
    }

    /// Queues a packet to arrive after all earlier ordered packets. While ordered packets are
    /// pending ([`Outgoing::has_ordered`]), the caller must also queue here every packet that has
    /// to arrive after them.
    ///
    /// # Errors
    /// Fails if the encoded packet is longer than [`FRAME_BYTES_MAX`].
    pub fn push_in_order(&mut self, packet: &Packet) -> Result<(), FrameError> {
        let chunked = self.chunked(packet, FRAME_BYTES_MAX)?;
        self.ordered.push_back(chunked);
        Ok(())
    }

    /// Moves the last frame of `out`, which starts at offset `start`, to the ordered queue, so that
    /// it is sent in chunks. Used when an encoded packet turns out to be larger than one chunk.
    pub fn move_in_order(&mut self, out: &mut Vec<u8>, start: usize) {
        let mut chunked = ChunkedPacket::default();
        chunked.append(&out[start + LENGTH_BYTES..]);
        out.truncate(start);
        let chunked = self.encoded(chunked);
        self.ordered.push_back(chunked);
    }

    /// Returns whether any ordered packets are still queued. If so, a packet that must follow them
    /// has to use `push_in_order`, or it would overtake them.
    pub fn has_ordered(&self) -> bool {
        !self.ordered.is_empty()
    }

    fn chunked(&mut self, packet: &Packet, max: usize) -> Result<ChunkedPacket, FrameError> {
        let mut chunked = ChunkedPacket::default();
        quorate_wire::encode(packet, &mut chunked).map_err(FrameError::Malformed)?;
        if chunked.bytes() > max {
            return Err(FrameError::TooLong(chunked.bytes()));
        }
        Ok(self.encoded(chunked))
    }

    fn encoded(&mut self, mut chunked: ChunkedPacket) -> ChunkedPacket {
        // The allocator would ignore a request to shrink the last chunk by less than half.
        chunked.chunks.back_mut().into_iter().for_each(|last| *last = last.clone());
        self.queued_bytes += chunked.bytes();
        self.next += 1;
        ChunkedPacket { number: self.next - 1, ..chunked }
    }

    /// Appends the next chunk to `out` as a frame. Returns false if nothing is queued.
    ///
    /// # Errors
    /// Fails if the chunk cannot be encoded.
    pub fn pop(&mut self, out: &mut Vec<u8>) -> Result<bool, FrameError> {
        let in_order = !self.ordered.is_empty()
            && (self.packets.is_empty() || self.ordered_bytes < CHUNK_BYTES);
        let queue = if in_order { &mut self.ordered } else { &mut self.packets };
        let Some(mut chunked) = queue.pop_front() else { return Ok(false) };
        let bytes = serde_bytes::ByteBuf::from(chunked.chunks.pop_front().unwrap_or_default());
        let last = chunked.chunks.is_empty();
        self.queued_bytes -= bytes.len();
        self.ordered_bytes = if in_order { self.ordered_bytes + bytes.len() } else { 0 };
        push(&Packet::Chunk { number: chunked.number, bytes, last }, out)?;

        match (last, in_order) {
            (true, _) => {}
            (false, true) => self.ordered.push_front(chunked),
            (false, false) => {
                self.packets.insert(self.packets.len().min(INTERLEAVED_MAX - 1), chunked)
            }
        }
        Ok(true)
    }

    /// Returns the number of bytes in both queues that `pop` has not yet emitted. They count
    /// towards the connection's send backlog.
    pub fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }
}

/// The reassembly buffers for partially received packets.
#[derive(Debug, Default)]
pub struct Incoming {
    packets: BTreeMap<u64, Vec<u8>>,
    bytes: usize,
}

impl Incoming {
    /// Adds a chunk of packet `number`. Returns the packet if this was its last chunk.
    ///
    /// # Errors
    /// Fails if too many bytes are buffered or the packet is invalid. The caller must then close
    /// the connection.
    pub fn take(
        &mut self,
        number: u64,
        piece: &[u8],
        last: bool,
    ) -> Result<Option<Packet>, FrameError> {
        // Tiny chunks could start any number of packets without reaching the limit below.
        if !last && piece.len() < CHUNK_BYTES {
            return Err(FrameError::Malformed("only the last chunk may be short".into()));
        }
        self.bytes += piece.len();
        if self.bytes > PIECES_BYTES_MAX {
            return Err(FrameError::TooLong(self.bytes));
        }
        let bytes = self.packets.entry(number).or_default();
        bytes.extend_from_slice(piece);
        if !last {
            return Ok(None);
        }
        let bytes = self.packets.remove(&number).unwrap_or_default();
        self.bytes -= bytes.len();
        match quorate_wire::decode(&bytes).map_err(FrameError::Malformed)? {
            packet if may_be_chunked(&packet) => Ok(Some(packet)),
            _ => Err(FrameError::Malformed("this packet type cannot be chunked".into())),
        }
    }
}

/// Returns whether `packet` may be chunked. Handshake and keepalive packets never are.
fn may_be_chunked(packet: &Packet) -> bool {
    matches!(
        packet,
        Packet::Execute { .. }
            | Packet::Executed { .. }
            | Packet::Raft(_)
            | Packet::Partition(..)
            | Packet::Coordinator(_)
            | Packet::SubscriptionUpdate(_)
            | Packet::SubscriptionAck { .. }
            | Packet::SubscriptionsSent { .. }
            | Packet::Published { .. }
            | Packet::Console(_)
    )
}

/// An error in encoding or decoding frames. A connection cannot be read past an invalid frame.
#[derive(Debug, PartialEq, Eq)]
pub enum FrameError {
    /// A frame, a chunked packet, or the total of the partially received packets exceeds its size
    /// limit. The value is the size in bytes.
    TooLong(usize),
    /// A packet cannot be encoded or decoded, or arrived in chunks although its type does not allow
    /// that.
    Malformed(InvalidMessage),
}

impl fmt::Display for FrameError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FrameError::TooLong(bytes) => {
                write!(f, "frame of {bytes} bytes exceeds the limit of {FRAME_BYTES_MAX}")
            }
            FrameError::Malformed(reason) => write!(f, "malformed packet: {reason}"),
        }
    }
}

/// Appends a packet to `out` as a frame.
///
/// # Errors
/// Fails if the packet exceeds the frame size limit. `out` is then unchanged.
pub fn push(packet: &Packet, out: &mut Vec<u8>) -> Result<(), FrameError> {
    let start = out.len();
    out.extend_from_slice(&[0; LENGTH_BYTES]);
    if let Err(error) = quorate_wire::encode(packet, out) {
        out.truncate(start);
        return Err(FrameError::Malformed(InvalidMessage(error.0)));
    }
    let length = out.len() - start - LENGTH_BYTES;
    if length > FRAME_BYTES_MAX {
        out.truncate(start);
        return Err(FrameError::TooLong(length));
    }
    out[start..start + LENGTH_BYTES].copy_from_slice(&(length as u32).to_le_bytes());
    Ok(())
}

/// Decodes all complete frames at the front of `buffer` into `packets`, and removes them from
/// `buffer`.
///
/// # Errors
/// Fails at the first frame that is too long or invalid. The caller must then close the connection.
pub fn take(buffer: &mut Vec<u8>, packets: &mut Vec<Packet>) -> Result<(), FrameError> {
    let mut taken = 0;
    while let Some((packet, bytes)) = peek(&buffer[taken..])? {
        packets.push(packet);
        taken += bytes;
    }
    buffer.drain(..taken);
    Ok(())
}

/// Removes and returns the first packet, if its frame is complete.
///
/// # Errors
/// The same as for [`take`].
pub fn first(buffer: &mut Vec<u8>) -> Result<Option<Packet>, FrameError> {
    let Some((packet, bytes)) = peek(buffer)? else { return Ok(None) };
    buffer.drain(..bytes);
    Ok(Some(packet))
}

/// Returns the first packet and the size of its frame in bytes, if the frame is complete. The frame
/// stays in the buffer.
///
/// # Errors
/// The same as for [`take`].
pub fn peek(buffer: &[u8]) -> Result<Option<(Packet, usize)>, FrameError> {
    let Some((length, after)) = buffer.split_first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
    let length = u32::from_le_bytes(*length) as usize;
    if length > FRAME_BYTES_MAX {
        return Err(FrameError::TooLong(length));
    }
    let Some(frame) = after.get(..length) else { return Ok(None) };
    let packet = quorate_wire::decode(frame).map_err(FrameError::Malformed)?;
    Ok(Some((packet, LENGTH_BYTES + length)))
}

/// Returns the number of bytes missing from the first frame in `buffer`, or from its length prefix
/// if that is incomplete. Readers use it to size their buffer and to reject an oversized handshake.
pub fn missing(buffer: &[u8]) -> usize {
    match buffer.split_first_chunk::<LENGTH_BYTES>() {
        Some((length, rest)) => {
            let length = (u32::from_le_bytes(*length) as usize).min(FRAME_BYTES_MAX);
            length.saturating_sub(rest.len())
        }
        None => LENGTH_BYTES - buffer.len(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::ids::{Incarnation, LastSeen, NodeId, PartitionId};
    use quorate_batch::Replies;
    use quorate_cluster::barrier::Hello;

    fn packets() -> Vec<Packet> {
        let hello = Hello {
            version: 1,
            newest_version: 1,
            cluster: "c".into(),
            node: NodeId(2),
            incarnation: Incarnation(7),
            digest: 9,
            founding_digest: 10,
            unverified: Vec::new(),
            formed: false,
            seen: LastSeen { incarnation: Incarnation(8), generation: 2 },
            nonce: 0,
            settings: Vec::new(),
            cluster_id: Default::default(),
            workers: 1,
        };
        vec![Packet::Hello(hello), Packet::Ready, Packet::Pong(3)]
    }

    #[test]
    fn packets_survive_every_split_of_the_stream() {
        let mut stream = Vec::new();
        packets().iter().for_each(|packet| push(packet, &mut stream).unwrap());
        for split in 0..=stream.len() {
            let (mut buffer, mut taken) = (stream[..split].to_vec(), Vec::new());
            take(&mut buffer, &mut taken).unwrap();
            assert!(split == stream.len() || missing(&buffer) > 0 || taken.len() == 3);
            buffer.extend_from_slice(&stream[split..]);
            take(&mut buffer, &mut taken).unwrap();
            assert_eq!(taken, packets());
            assert!(buffer.is_empty());
        }
    }

    #[test]
    fn malformed_and_oversized_frames_are_rejected() {
        let mut garbage = b"\x03\0\0\0abc".to_vec();
        assert!(matches!(take(&mut garbage, &mut Vec::new()), Err(FrameError::Malformed(_))));
        let mut giant = u32::MAX.to_le_bytes().to_vec();
        let refused = take(&mut giant, &mut Vec::new());
        assert_eq!(refused, Err(FrameError::TooLong(u32::MAX as usize)));
    }

    #[test]
    fn damaged_frames_never_panic() {
        let mut stream = Vec::new();
        packets().iter().for_each(|packet| push(packet, &mut stream).unwrap());
        for at in 0..stream.len() {
            for flip in [0x01, 0x40, 0xff] {
                let mut damaged = stream.clone();
                damaged[at] ^= flip;
                let _ = take(&mut damaged, &mut Vec::new());
            }
        }
    }

    fn executed(id: u64, bytes: usize) -> Packet {
        let mut replies = Replies::default();
        replies.push(&vec![id as u8; bytes]);
        Packet::Executed { id, replies, needed: 0 }
    }

    #[test]
    fn long_packet_is_chunked_and_does_not_delay_short_one() {
        let long = executed(1, 5 * CHUNK_BYTES);
        let short = executed(2, CHUNK_BYTES + 1);
        let (mut outgoing, mut incoming) = (Outgoing::default(), Incoming::default());
        outgoing.push(&long, PIECES_BYTES_MAX).unwrap();
        outgoing.push(&short, PIECES_BYTES_MAX).unwrap();
        let (mut received, mut pieces) = (Vec::new(), 0);
        loop {
            let waiting = outgoing.queued_bytes();
            let mut out = Vec::new();
            if !outgoing.pop(&mut out).unwrap() {
                break;
            }
            assert!(out.len() < CHUNK_BYTES + 64, "one chunk at a time");
            assert!(outgoing.queued_bytes() < waiting);
            let mut packets = Vec::new();
            take(&mut out, &mut packets).unwrap();
            let [Packet::Chunk { number, bytes, last }] = &packets[..] else { panic!("a chunk") };
            received.extend(incoming.take(*number, bytes, *last).unwrap());
            pieces += 1;
        }
        assert_eq!(received, [short, long], "the shorter packet arrives first");
        assert_eq!((outgoing.queued_bytes(), pieces), (0, 8));
    }

    #[test]
    fn ordered_packets_keep_order_when_interleaved() {
        let raft =
            |bytes: usize| Packet::Raft([(PartitionId(0), vec![7; bytes][..].into())].into());
        let (long, short, reply) = (raft(6 * CHUNK_BYTES), raft(1), executed(1, CHUNK_BYTES));
        let (mut outgoing, mut incoming) = (Outgoing::default(), Incoming::default());
        outgoing.push_in_order(&long).unwrap();
        let mut frames = Vec::new();
        push(&Packet::Ready, &mut frames).unwrap();
        let start = frames.len();
        push(&short, &mut frames).unwrap();
        outgoing.move_in_order(&mut frames, start);
        assert_eq!(frames.len(), start, "earlier frames are unchanged");
        outgoing.push(&reply, PIECES_BYTES_MAX).unwrap();
        assert!(outgoing.has_ordered());
        let (mut out, mut packets, mut received) = (Vec::new(), Vec::new(), Vec::new());
        while outgoing.pop(&mut out).unwrap() {
            take(&mut out, &mut packets).unwrap();
            for packet in packets.drain(..) {
                let Packet::Chunk { number, bytes, last } = packet else { panic!("a chunk") };
                received.extend(incoming.take(number, &bytes, last).unwrap());
            }
        }
        assert_eq!(received, [reply, long, short]);
        assert!(!outgoing.has_ordered());
    }

    #[test]
    fn chunked_packets_are_limited_in_size_and_type() {
        let long = executed(1, 100);
        let refused = Outgoing::default().push(&long, 99);
        assert!(matches!(refused, Err(FrameError::TooLong(bytes)) if bytes > 99));
        let mut bytes = Vec::new();
        quorate_wire::encode(&Packet::Ready, &mut bytes).unwrap();
        let garbled = Incoming::default().take(0, &bytes, true);
        assert!(matches!(garbled, Err(FrameError::Malformed(_))));
        assert!(matches!(Incoming::default().take(0, &[], false), Err(FrameError::Malformed(_))));
    }
}
