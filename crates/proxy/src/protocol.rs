//! The messages between a proxy and a node, on the node's client port.
//!
//! The proxy sends RESP: its client's requests unchanged, and its own messages as the command
//! `(proxy)`, whose arguments are MessagePack. After a [`ToNode::Hello`], the node sends *frames*:
//!
//! ```text
//! | kind, 1 | length, 4, little-endian | content |
//! ```
//!
//! The proxy therefore never parses a reply. It is an ordinary client with its user's rights, so a
//! node trusts nothing in these messages beyond their effect on that user.

use quorate_base::ids::{ClusterId, Millis, TableIndex, TableSet};
use quorate_batch::tag::{decode, encode};
use quorate_commands::argv::Argv;
use quorate_commands::client::WrittenTables;
use quorate_pubsub::TopicKind;
use quorate_resp::encode_request;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet};

/// The name of the command that carries a [`ToNode`].
const COMMAND: &[u8] = b"(proxy)";

/// The size in bytes of a message's pieces. No node has a lower limit on an argument.
const ARGUMENT_BYTES_MAX: usize = 1 << 20;

/// The interval in ms at which a node sends its status, while the proxy waits for anything.
pub const HEARTBEAT_MS: u64 = 250;

/// The time in ms without input after which a proxy gives a node up. With the failover that follows,
/// it stays below go-redis's read timeout of 3 s.
pub const SILENCE_MS: u64 = 1_000;

/// The library name under which a node lists a proxy's own connection.
pub const PROBE_NAME: &str = "quorate-proxy";

/// The most requests in a window.
pub(crate) const WINDOW_REQUESTS_MAX: usize = 1024;

/// The furthest that a window's epoch and its stamp may be ahead of the node's clock, in ms. An epoch
/// may come from another node, so its bound is about 140 years and tolerates any wrong clock.
const EPOCH_LEAD_MS: u64 = 1 << 42;
const STAMP_LEAD_MS: u64 = 60_000;

/// The size of a frame's header in bytes.
const HEADER_BYTES: usize = 5;

/// The size in bytes of the largest [`ToProxy`] that a proxy accepts.
const CONTROL_BYTES_MAX: usize = 1 << 30;

/// A message from a proxy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToNode {
    /// The first request of a connection.
    Hello {
        /// The client's address, or `None` for the proxy's own connection, which watches the node.
        client: Option<String>,
    },
    /// The header of the following requests.
    Window(WindowHeader),
    /// A request to fence an earlier window, and to report its outcome as [`ToProxy::Recovered`].
    Recover(DoubtfulWindow),
}

/// The purpose of a window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum WindowKind {
    /// It restores the connection's state. Any error is fatal.
    Setup,
    /// It restores an open `MULTI`.
    Requeue,
    /// It has the client's requests.
    #[default]
    Requests,
}

/// The description of a window.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WindowHeader {
    /// The purpose.
    pub kind: WindowKind,
    /// The identity of the attempt, and of the requests.
    pub id: WindowId,
    /// Whether errors such as `-CLUSTERDOWN` must be returned, because the proxy has waited long enough.
    pub is_final: bool,
    /// Whether the client has watched keys through an earlier connection.
    pub has_lost_watch: bool,
    /// The node's monotonic time from which it must start none of the requests. A window that only
    /// reads has no such lease.
    pub lease_end: Option<u64>,
    /// The time in ms that a blocking command has waited on earlier connections.
    pub waited_ms: u64,
    /// For a setup, the tables that the client has written through earlier connections.
    pub written: WrittenTables,
    /// The outcome of the earlier attempts.
    pub recovered: Option<Box<WindowOutcome>>,
}

/// One attempt to run some requests. See [`quorate_batch::tag::WindowTag`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WindowId {
    /// The random number that identifies the client.
    pub nonce: u64,
    /// The attempt.
    pub epoch: u64,
    /// The proxy's estimate of the node's time.
    pub stamp: Millis,
    /// The number of the first request. A client's requests are numbered from 1.
    pub first: u64,
    /// The number after the last request.
    pub end: u64,
    /// The [`ProxyStatus::layout`] that the proxy knows. A node with another one starts nothing.
    pub layout: u64,
}

impl WindowId {
    /// Returns whether the epoch leaves room for higher ones at the time `now`. An expired fence
    /// rejects all of its user's epochs up to its own, so the highest number would block that user.
    pub fn has_valid_epoch(&self, now: Millis) -> bool {
        self.epoch <= now.0.saturating_add(EPOCH_LEAD_MS)
    }

    /// Returns whether a node may begin the window at the time `now`. Receipts expire by their stamp.
    pub fn is_valid(&self, now: Millis) -> bool {
        self.has_valid_epoch(now) && self.stamp.0 <= now.0.saturating_add(STAMP_LEAD_MS)
    }
}

/// A window whose requests may have run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DoubtfulWindow {
    /// The attempt.
    pub id: WindowId,
    /// Whether the requests may write tables other than the selected one.
    pub changes_table: bool,
    /// Whether the requests may change the catalog.
    pub changes_catalog: bool,
    /// Whether the window is one blocking command, whose failed attempts may have receipts too.
    pub is_blocking: bool,
}

/// The outcome of a doubtful window.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WindowOutcome {
    /// The number after the last request that may have run.
    pub end: u64,
    /// The answers of the requests that have run, by number.
    pub answers: BTreeMap<u64, ByteBuf>,
    /// The tables in which a write without an answer has had no effect, and never will.
    pub proved: TableSet,
    /// The writes without an answer that must not run now, because a later one on their key has run.
    pub overtaken: BTreeSet<u64>,
}

impl WindowOutcome {
    /// Returns whether no write without an answer has had an effect, in any table.
    pub(crate) fn is_proved(&self) -> bool {
        TableIndex::stored().all(|table| self.proved.contains(table))
    }
}

/// A node's message that is not for the client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToProxy {
    /// The reply to a hello, and the heartbeat.
    Status(Box<ProxyStatus>),
    /// The replies so far are complete and final.
    Progress(WindowProgress),
    /// The reply to [`ToNode::Recover`].
    Recovered {
        /// The outcome.
        outcome: Box<WindowOutcome>,
        /// Whether every partition with a log has responded.
        is_complete: bool,
        /// The epoch that the next window must exceed.
        floor: u64,
    },
    /// A reply since the last progress is an error that another node may not give. The node closes
    /// the connection.
    Failed,
    /// No request has started since the last progress, and none will.
    Returned,
    /// Like `Returned`, because the window's lease has ended.
    Expired,
    /// The client must be disconnected, for example after `QUIT` or `CLIENT KILL`.
    Ended,
}

/// The state of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxyStatus {
    /// Whether the node wants clients: it is ready, is not leaving, and belongs to the primary.
    pub is_serving: bool,
    /// Whether the node reaches no majority of the cluster.
    pub is_cut_off: bool,
    /// The node's wall clock.
    pub time: Millis,
    /// The node's monotonic clock in ms.
    pub mono: u64,
    /// Whether any table has no receipts, so that the outcome of its writes cannot be proved.
    pub lacks_receipts: bool,
    /// Whether the window is a blocked command, whose next attempt will have `time` as its stamp.
    pub is_waiting: bool,
    /// A number that changes when a table moves to partitions that lack its receipts.
    pub layout: u64,
    /// The node's cluster. Only a client that has logged in gets this.
    pub membership: Option<Membership>,
}

/// A node's view of its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The cluster.
    pub cluster: ClusterId,
    /// The node's own id.
    pub node: u16,
    /// The node to which it would forward most of the client's requests, if there is one.
    pub leader: Option<u16>,
    /// All nodes. Empty in a client's heartbeats.
    pub nodes: Vec<ListedNode>,
}

/// The address of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedNode {
    /// The node's id.
    pub node: u16,
    /// The host that the node advertises.
    pub host: String,
    /// The client port, with TLS if the proxy's connection uses TLS.
    pub port: u16,
}

/// The state of a connection after some requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WindowProgress {
    /// The kind of the last window that the node has read. Each kind numbers its requests in its own way.
    pub kind: WindowKind,
    /// The number of the first unanswered request.
    pub next: u64,
    /// The number at which the window began, if the node has ended it early. The node drops the requests
    /// from `next` on, and the proxy must send them again.
    pub cut: Option<u64>,
    /// The open transaction, if any.
    pub queue: Option<OpenQueue>,
    /// Whether the client watches keys.
    pub is_watching: bool,
    /// Whether the node sends messages: to a subscriber, a monitor or a tracking client.
    pub is_listening: bool,
    /// Whether no other node can continue, for example because invalidations are redirected by
    /// client id.
    pub is_bound: bool,
    /// The tables on which a `WAIT` would report.
    pub written: WrittenTables,
    /// The changes since the last report.
    pub changes: Option<Box<StateChanges>>,
}

/// A `MULTI` without its `EXEC`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OpenQueue {
    /// It began with the request that has this number.
    Since(u64),
    /// A command has been rejected, so `EXEC` will fail.
    Aborted,
}

/// Changes of a connection's state, mostly as the encoded requests that restore it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateChanges {
    /// The new `AUTH`. It is empty after `RESET`.
    pub login: Option<ByteBuf>,
    /// The new settings, such as `HELLO 3` and `SELECT 2`, each as one request.
    pub settings: Option<Vec<ByteBuf>>,
    /// Each topic that the client has joined (true) or left (false), in order.
    pub topics: Vec<(TopicKind, ByteBuf, bool)>,
    /// Whether the client has no subscription now.
    pub has_no_topics: bool,
}

impl ToNode {
    /// Appends the message as a RESP request.
    pub fn write(&self, out: &mut Vec<u8>) {
        let message = encode(self);
        let arguments = [COMMAND].into_iter().chain(message.chunks(ARGUMENT_BYTES_MAX));
        encode_request(&SmallVec::<&[u8], 2>::from_iter(arguments), out);
    }

    /// Returns the message in a request, or `None` if it is any other request.
    pub fn read(argv: Argv<'_>) -> Option<ToNode> {
        match argv.len() {
            _ if argv.name() != COMMAND => None,
            2 => decode(argv.get(1)),
            _ => decode(&Vec::from_iter(argv.from(1)).concat()),
        }
    }
}

/// The content of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameKind {
    /// Bytes of replies. A [`ToProxy::Progress`] completes them.
    Replies = 1,
    /// Bytes of push messages.
    Messages = 2,
    /// Nothing. The push messages so far are complete.
    MessagesEnd = 3,
    /// An encoded [`ToProxy`].
    Control = 4,
}

impl FrameKind {
    /// Appends the header of a frame with `bytes` bytes of content.
    #[inline]
    pub fn put_header(self, bytes: usize, out: &mut Vec<u8>) {
        out.push(self as u8);
        out.extend_from_slice(&(bytes as u32).to_le_bytes());
    }
}

/// A piece of a node's output.
#[derive(Debug, PartialEq, Eq)]
pub enum FramePiece<'a> {
    /// The next bytes of a frame that is not a control frame.
    Data(FrameKind, &'a [u8]),
    /// A whole control frame.
    Control(ToProxy),
}

/// The error for output that is not a series of frames, such as the RESP error of another server.
#[derive(Debug, PartialEq, Eq)]
pub struct NotFramed;

/// A decoder of frames that passes large ones on in pieces.
#[derive(Debug, Default)]
pub struct FrameReader {
    /// The start of a header or of a control frame.
    partial: Vec<u8>,
    /// The kind of the current frame, and the number of its bytes that are still missing.
    current: Option<(FrameKind, usize)>,
}

impl FrameReader {
    /// Removes the next piece from the front of `input`. Returns `None` once all input is consumed.
    ///
    /// # Errors
    /// Fails on anything but frames. The connection must then be closed.
    pub fn next<'a>(&mut self, input: &mut &'a [u8]) -> Result<Option<FramePiece<'a>>, NotFramed> {
        let mut take = |most: usize| input.split_off(..most.min(input.len())).unwrap_or_default();
        if self.current.is_none() {
            self.partial.extend_from_slice(take(HEADER_BYTES - self.partial.len()));
            let [kind, a, b, c, d] = self.partial[..] else { return Ok(None) };
            let kinds = [
                FrameKind::Replies,
                FrameKind::Messages,
                FrameKind::MessagesEnd,
                FrameKind::Control,
            ];
            let kind = kinds.into_iter().find(|one| *one as u8 == kind).ok_or(NotFramed)?;
            self.current = Some((kind, u32::from_le_bytes([a, b, c, d]) as usize));
            self.partial.clear();
        }
        let Some((kind, missing)) = self.current.take() else { return Ok(None) };
        let bytes = take(missing);
        if bytes.len() < missing {
            self.current = Some((kind, missing - bytes.len()));
        }
        if kind != FrameKind::Control {
            return Ok((missing == 0 || !bytes.is_empty()).then_some(FramePiece::Data(kind, bytes)));
        }
        if missing > CONTROL_BYTES_MAX {
            return Err(NotFramed);
        }
        let message = match (self.current, self.partial.is_empty()) {
            (None, true) => decode(bytes),
            (None, false) => decode(&[&std::mem::take(&mut self.partial), bytes].concat()),
            (Some(_), _) => {
                self.partial.extend_from_slice(bytes);
                return Ok(None);
            }
        };
        message.map(|message| Some(FramePiece::Control(message))).ok_or(NotFramed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_read_in_any_pieces() {
        let (mut stream, control) =
            (Vec::new(), encode(&ToProxy::Progress(WindowProgress::default())));
        let frames = [
            (FrameKind::Replies, &b"+OK\r\n"[..]),
            (FrameKind::Control, &control),
            (FrameKind::MessagesEnd, b""),
            (FrameKind::Replies, b":1\r\n"),
        ];
        for (kind, content) in frames {
            kind.put_header(content.len(), &mut stream);
            stream.extend_from_slice(content);
        }
        for size in 1..=stream.len() {
            let (mut reader, mut seen) = (FrameReader::default(), Vec::new());
            for mut chunk in stream.chunks(size) {
                while let Some(piece) = reader.next(&mut chunk).unwrap() {
                    match piece {
                        FramePiece::Data(FrameKind::MessagesEnd, _) => seen.push(b'E'),
                        FramePiece::Data(_, bytes) => seen.extend_from_slice(bytes),
                        FramePiece::Control(_) => seen.push(b'C'),
                    }
                }
                assert!(chunk.is_empty());
            }
            assert_eq!(seen, b"+OK\r\nCE:1\r\n", "pieces of {size} bytes");
        }
    }

    #[test]
    fn reply_of_another_server_is_rejected() {
        assert_eq!(FrameReader::default().next(&mut &b"-ERR unknown command"[..]), Err(NotFramed));
    }
}
