//! A client's output buffer: the replies that its socket has not accepted yet.
//!
//! A client may write its whole pipeline before it reads any reply, so a Session that blocked on
//! each write would deadlock. The Session instead keeps reading and buffers the excess here. The
//! buffer is flushed whenever the Session's task runs and the socket is writable, regardless of the
//! operation that the Session is awaiting.
//!
//! Other tasks push pub/sub messages into the buffer. Small messages from one turn of the event
//! loop share a write. A large message is not copied: the buffers of all its receivers refer to one
//! allocation.
//!
//! A proxy gets all output in [frames](quorate_proxy::protocol). Small ones are collected until a
//! control frame or the end of some messages, so that a reply and its progress share one write.

use super::client_memory::ClientMemory;
use super::{ClientEntry, Clients};
use crate::actors::worker::backlog::{Backlog, Chunk};
use crate::actors::worker::setup::WorkerSetup;
use quorate_base::ids::Millis;
use quorate_batch::tag::encode;
use quorate_commands::reply::Reply;
use quorate_commands::settings::Settings;
use quorate_proxy::protocol::{FrameKind, ToProxy};
use quorate_transport::stream::Writer;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

/// The state that a thread's output buffers share. It must not own a buffer, because that cycle
/// would keep the buffer's socket open after the thread has stopped.
#[derive(Debug)]
pub struct Outputs {
    setup: Rc<WorkerSetup>,
    subscriber_limit: Cell<OutputLimit>,
    /// The total bytes of push messages that were sent.
    pushed: Cell<u64>,
    /// The account of the memory that the clients hold.
    pub memory: ClientMemory,
}

/// The size in bytes above which a client's messages are sent before the end of the turn, and above
/// which a message is shared by its receivers.
pub(crate) const LARGE_MESSAGE_BYTES: usize = 32 << 10;

/// The capacity in bytes that the buffer for a proxy's frames keeps after a write.
const FRAME_BYTES_RETAINED: usize = 2 << 10;

/// The most bytes that a bulk string's length line and terminator add to its payload.
const BULK_FRAME_BYTES: usize = 32;

/// The write half of a connection, with its unsent replies and messages.
#[derive(Debug)]
pub struct OutputBuffer {
    stream: Writer,
    entry: Rc<ClientEntry>,
    shared: Rc<Outputs>,
    backlog: RefCell<Backlog>,
    /// The number of buffered bytes that have not been written.
    unsent: Cell<usize>,
    /// The last time at which the client had no buffered or held output.
    behind_since: Cell<Millis>,
    /// The total number of bytes written from the buffer. Its growth shows that the client is still
    /// reading.
    taken: Cell<u64>,
    /// The total number of bytes that were written or buffered.
    sent: Cell<u64>,
    failed: Cell<Option<io::ErrorKind>>,
    messages: PushMessages,
    /// Whether the client is a proxy.
    is_framed: Cell<bool>,
    /// The frames that wait for the next write.
    frames: RefCell<Vec<u8>>,
}

/// The push messages for the client.
#[derive(Debug, Default)]
struct PushMessages {
    /// The encoded messages, which are sent at the end of the turn.
    waiting: RefCell<Vec<u8>>,
    /// Holds messages back until a reply, such as a subscription confirmation, has been sent.
    hold: Cell<Hold>,
    /// The messages that were held back. They precede the waiting ones.
    held: RefCell<Backlog>,
    /// Whether the client uses RESP3.
    resp3: Cell<bool>,
    /// The time since which the pending output has exceeded the soft limit.
    over_soft_since: Cell<Option<Millis>>,
    /// The waker of the Session's task, which must flush the messages that the socket did not
    /// accept.
    task: RefCell<Option<Waker>>,
    has_task: Cell<bool>,
    /// Whether the client has subscriptions, so that the pub/sub output limits apply.
    is_subscriber: Cell<bool>,
    /// Whether the client has enabled tracking or is the target of a redirect.
    expects_invalidations: Cell<bool>,
    /// Whether any client has redirected its invalidations to this client.
    is_redirect_target: Cell<bool>,
    /// Whether a proxy has been sent messages since their last end, and whether only a part of one.
    is_unended: Cell<bool>,
    is_partial: Cell<bool>,
}

/// Whether push messages are held back behind a reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Hold {
    #[default]
    None,
    /// Messages are held while the reply is being produced.
    Reply,
    /// Messages are released after the next send, which contains the reply.
    NextReply,
}

/// The output buffer limits for subscribers (`client-output-buffer-limit pubsub`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct OutputLimit {
    /// The size in bytes above which the client is closed at once, or 0 for no limit.
    hard: usize,
    /// The size in bytes that the buffer may exceed for at most `soft_ms`, or 0 for no limit.
    soft: usize,
    /// The grace period of the soft limit, in ms.
    soft_ms: u64,
}

impl OutputLimit {
    /// Returns a size in bytes up to which neither limit needs checking.
    #[inline]
    fn least(&self) -> usize {
        // A limit of 0 means no limit, and wraps to the maximum.
        self.soft.wrapping_sub(1).min(self.hard.wrapping_sub(1))
    }
}

impl Outputs {
    /// Creates the state for one of the node's worker `threads`.
    pub(crate) fn new(setup: Rc<WorkerSetup>, clients: &Rc<Clients>, threads: usize) -> Outputs {
        let memory = ClientMemory::new(setup.clone(), clients, threads);
        Outputs { setup, subscriber_limit: Cell::default(), pushed: Cell::default(), memory }
    }

    pub(crate) fn configure(&self, settings: &Settings) {
        self.memory.configured.set(settings.size("maxmemory-clients"));
        let [hard, soft, seconds] = settings.pubsub_output_limits();
        self.subscriber_limit.set(OutputLimit { hard, soft, soft_ms: seconds as u64 * 1000 });
    }

    /// Returns the total bytes of push messages that were sent.
    pub(crate) fn pushed(&self) -> u64 {
        self.pushed.get()
    }

    /// Encodes a large payload for [`OutputBuffer::push_shared`].
    pub(crate) fn share(&self, payload: &[u8]) -> Rc<Chunk> {
        let mut bytes = Vec::with_capacity(payload.len() + BULK_FRAME_BYTES);
        Reply::new(&mut bytes, false).bulk(payload);
        Chunk::new(bytes, &self.memory.held)
    }
}

impl OutputBuffer {
    /// Creates the buffer for a new connection.
    pub fn new(stream: Writer, entry: Rc<ClientEntry>, shared: Rc<Outputs>) -> OutputBuffer {
        OutputBuffer {
            stream,
            entry,
            shared,
            backlog: RefCell::default(),
            unsent: Cell::default(),
            behind_since: Cell::default(),
            taken: Cell::default(),
            sent: Cell::default(),
            failed: Cell::default(),
            messages: PushMessages::default(),
            is_framed: Cell::default(),
            frames: RefCell::default(),
        }
    }

    /// Returns the number of bytes waiting for the client to read.
    #[inline]
    pub fn unsent(&self) -> usize {
        self.unsent.get()
    }

    /// Returns the bytes of push messages that are waiting for the end of the turn or for a reply.
    pub fn waiting(&self) -> usize {
        self.messages.waiting.borrow().len() + self.messages.held.borrow().bytes()
    }

    /// Returns the bytes of the buffered and held output, and their weight in the choice of a
    /// client to disconnect. Size alone would blame a fast reader that has just been sent a large
    /// message.
    pub(crate) fn unread(&self, now: Millis) -> (usize, usize) {
        let bytes = self.backlog.borrow().bytes() + self.messages.held.borrow().bytes();
        let behind_ms = now.0.saturating_sub(self.behind_since.get().0).min(1_000) as usize;
        (bytes, bytes + bytes / 100 * behind_ms)
    }

    /// Returns the total number of bytes that were buffered and later written. The Session uses its
    /// growth to distinguish a slow reader from one that has stopped.
    pub fn taken(&self) -> u64 {
        self.taken.get()
    }

    /// Returns the total number of bytes that were written or buffered.
    #[inline]
    pub fn sent(&self) -> u64 {
        self.sent.get()
    }

    /// Writes `bytes`, and buffers the part that the socket does not accept.
    ///
    /// # Errors
    /// Any socket error, including one from flushing earlier output.
    pub fn send(&self, bytes: &[u8]) -> io::Result<()> {
        if !self.is_framed.get() || !self.collect_frame(FrameKind::Replies, bytes)? {
            self.write_or_buffer(bytes)?;
        }
        if self.messages.hold.get() == Hold::NextReply {
            self.messages.hold.set(Hold::None);
            self.send_messages();
        }
        Ok(())
    }

    #[inline(always)]
    fn write_or_buffer(&self, bytes: &[u8]) -> io::Result<()> {
        let rest = self.write(bytes)?;
        if !rest.is_empty() {
            self.buffer(rest.len(), |backlog| backlog.copy(rest, &self.shared.memory.held));
            self.shared.memory.check();
        }
        Ok(())
    }

    /// Wraps all further output in frames.
    pub fn begin_frames(&self) {
        self.is_framed.set(true);
        self.messages.has_task.set(true);
    }

    /// Sends a message to a proxy, after the frames that have been collected.
    ///
    /// # Errors
    /// As for [`OutputBuffer::send`].
    pub fn send_control(&self, message: &ToProxy) -> io::Result<()> {
        self.collect_control(message)?;
        self.flush_frames()?;
        if self.unsent.get() > 0 {
            self.messages.task.borrow().iter().for_each(Waker::wake_by_ref);
        }
        Ok(())
    }

    /// Like [`OutputBuffer::send_control`], for a message that another one follows at once.
    ///
    /// # Errors
    /// As for [`OutputBuffer::send`].
    pub fn collect_control(&self, message: &ToProxy) -> io::Result<()> {
        let encoded = encode(message);
        match self.collect_frame(FrameKind::Control, &encoded)? {
            true => Ok(()),
            false => self.write_or_buffer(&encoded),
        }
    }

    /// Adds a frame to the next write. If it is large, writes only its header and returns false. The
    /// caller must then write the content.
    #[inline(never)]
    fn collect_frame(&self, kind: FrameKind, content: &[u8]) -> io::Result<bool> {
        if content.is_empty() && kind == FrameKind::Replies {
            return Ok(true);
        }
        let mut frames = self.frames.borrow_mut();
        kind.put_header(content.len(), &mut frames);
        let is_small = frames.len() + content.len() <= LARGE_MESSAGE_BYTES;
        frames.extend_from_slice(if is_small { content } else { b"" });
        drop(frames);
        if !is_small {
            self.flush_frames()?;
        }
        Ok(is_small)
    }

    fn flush_frames(&self) -> io::Result<()> {
        let mut frames = self.frames.take();
        let written = self.write_or_buffer(&frames);
        frames.clear();
        frames.shrink_to(FRAME_BYTES_RETAINED);
        self.frames.replace(frames);
        written
    }

    /// Lets a proxy pass on the messages that it has been sent, unless the last is incomplete.
    #[inline(never)]
    fn end_messages(&self) {
        if !self.messages.is_partial.get() && self.messages.is_unended.take() {
            let ended =
                self.collect_frame(FrameKind::MessagesEnd, b"").and_then(|_| self.flush_frames());
            self.after_delivery(ended);
        }
    }

    /// Ends the stream. The caller has waited until nothing is unsent.
    pub fn close_stream(&self) {
        self.stream.close();
    }

    /// Writes as much as the socket accepts now. Returns the rest, which the caller must buffer.
    #[inline(always)]
    fn write<'a>(&self, mut bytes: &'a [u8]) -> io::Result<&'a [u8]> {
        if let Some(kind) = self.failed.get() {
            return Err(kind.into());
        }
        self.sent.set(self.sent.get() + bytes.len() as u64);
        while self.unsent.get() == 0 && !bytes.is_empty() {
            match self.stream.try_write(bytes) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => bytes = &bytes[written..],
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        Ok(bytes)
    }

    /// Sets the protocol version for later push messages.
    #[inline]
    pub fn set_resp3(&self, resp3: bool) {
        self.messages.resp3.set(resp3);
    }

    /// Returns whether the client connected to the cluster port.
    pub(crate) fn is_cluster_mode(&self) -> bool {
        self.entry.info.borrow().is_cluster_mode
    }

    /// Returns whether the client uses RESP3.
    #[inline]
    pub fn reads_resp3(&self) -> bool {
        self.messages.resp3.get()
    }

    /// Holds push messages back until a reply, such as a subscription confirmation, has been sent.
    pub fn hold_messages(&self) {
        self.messages.hold.set(Hold::Reply);
        self.messages.has_task.set(true);
    }

    /// Sets whether the client has subscriptions, which decides whether the pub/sub output limits
    /// apply to it.
    pub fn subscribe(&self, is_subscriber: bool) {
        self.messages.is_subscriber.set(is_subscriber);
    }

    /// Sets whether the client has enabled tracking.
    pub(crate) fn set_tracking(&self, is_on: bool) {
        self.messages.expects_invalidations.set(is_on || self.is_redirect_target());
        // The Session's task flushes the push messages that the socket does not accept.
        self.messages.has_task.set(true);
    }

    /// Records that another client redirects its invalidations to this client.
    pub(crate) fn mark_redirect_target(&self) {
        self.messages.is_redirect_target.set(true);
        self.set_tracking(true);
    }

    /// Undoes `mark_redirect_target`. `is_tracking` is whether the client itself tracks keys.
    pub fn unmark_redirect_target(&self, is_tracking: bool) {
        self.messages.is_redirect_target.set(false);
        self.set_tracking(is_tracking);
    }

    /// Returns whether any client has redirected its invalidations to this client.
    pub fn is_redirect_target(&self) -> bool {
        self.messages.is_redirect_target.get()
    }

    /// Returns whether pending invalidations must be fetched before the client gets a reply.
    #[inline]
    pub fn expects_invalidations(&self) -> bool {
        self.messages.expects_invalidations.get()
    }

    /// Notifies a RESP3 client that the target of its tracking redirect has disconnected.
    pub fn notify_redirect_broken(&self, other: u64) {
        if self.reads_resp3() {
            let mut message = Vec::new();
            let mut reply = Reply::new(&mut message, true);
            reply.push(2);
            reply.bulk(b"tracking-redir-broken");
            reply.int(other.cast_signed());
            self.push(&message);
            self.send_messages();
        }
    }

    /// Stops holding push messages and sends them now.
    pub fn free_messages(&self) {
        self.messages.hold.set(Hold::None);
        self.send_messages();
    }

    /// Releases the held messages after the next send, which contains the subscription
    /// confirmation.
    pub fn release_messages(&self) {
        self.messages.hold.set(Hold::NextReply);
    }

    /// Queues a push message, and closes the client if that exceeds its output limit. Returns true
    /// if the message is the first since the last flush, in which case the caller must schedule
    /// one.
    #[inline]
    pub fn push(&self, message: &[u8]) -> bool {
        let mut waiting = self.messages.waiting.borrow_mut();
        let is_first = waiting.is_empty();
        waiting.extend_from_slice(message);
        let collected = waiting.len();
        drop(waiting);
        self.check_limit(self.waiting() + self.unsent.get());
        if collected > LARGE_MESSAGE_BYTES {
            self.send_messages();
        }
        is_first
    }

    /// Sends a message whose large `payload` other clients receive too. It needs no flush.
    pub(crate) fn push_shared(&self, head: &[u8], payload: &Rc<Chunk>) {
        self.messages.is_partial.set(true);
        self.push(head);
        self.check_limit(payload.bytes().len() + self.waiting() + self.unsent.get());
        self.send_messages();
        match self.messages.hold.get() {
            Hold::None => self.deliver_shared(payload),
            _ => self.hold_back(|held| held.share(payload.clone(), 0)),
        }
        self.messages.is_partial.set(false);
        self.end_messages();
    }

    #[inline]
    fn check_limit(&self, bytes: usize) {
        let limit = self.shared.subscriber_limit.get();
        if bytes > limit.least() && self.messages.is_subscriber.get() {
            self.enforce_limit(bytes, limit);
        }
    }

    /// Closes the client if its pending output exceeds the limits.
    #[cold]
    fn enforce_limit(&self, bytes: usize, limit: OutputLimit) {
        let now = self.shared.setup.steady();
        let since = self.messages.over_soft_since.get().unwrap_or(now);
        let for_ms = now.0.saturating_sub(since.0);
        let is_many = limit.soft > 0 && bytes > limit.soft;
        self.messages.over_soft_since.set(is_many.then_some(since));
        let exceeds_hard_limit = limit.hard > 0 && bytes > limit.hard;
        if exceeds_hard_limit || is_many && for_ms > limit.soft_ms {
            self.close_behind(bytes);
        }
    }

    /// Closes a client that has fallen this many `bytes` behind its messages, and frees them.
    #[cold]
    fn close_behind(&self, bytes: usize) {
        if !self.entry.signal.is_killed() {
            let info = self.entry.info.borrow();
            log::warn!(
                target: "session",
                "closing client {} at {}: it has left {bytes} bytes of push messages unread, and \
                 that exceeds its limit; read faster or raise the limit",
                info.id, info.address
            );
            self.entry.signal.kill();
        }
        self.discard();
    }

    /// Frees the output of a client that is being closed.
    pub(crate) fn discard(&self) {
        self.messages.waiting.take();
        self.messages.held.take();
        self.fail(io::ErrorKind::ConnectionAborted);
    }

    /// Discards the backlog, and makes all later writes fail.
    fn fail(&self, kind: io::ErrorKind) {
        self.failed.set(Some(kind));
        self.backlog.take();
        self.unsent.set(0);
    }

    /// Sends the queued push messages, or holds them back.
    pub fn send_messages(&self) {
        let is_held = self.messages.hold.get() != Hold::None;
        if !is_held && self.messages.held.borrow().bytes() > 0 {
            self.messages.held.take().into_chunks().for_each(|chunk| self.deliver_shared(&chunk));
        }
        let (messages, total) = (self.messages.waiting.take(), &self.shared.memory.held);
        match is_held {
            _ if messages.is_empty() => {}
            true => self.hold_back(|held| held.copy(&messages, total)),
            false => self.deliver(&messages, |backlog, rest| backlog.copy(rest, total)),
        }
        if self.is_framed.get() {
            self.end_messages();
        }
    }

    /// Holds back the messages that `add` appends.
    fn hold_back(&self, add: impl FnOnce(&mut Backlog)) {
        if self.entry.signal.is_killed() {
            return;
        }
        if self.messages.held.borrow().bytes() == 0 && self.unsent.get() == 0 {
            self.behind_since.set(self.shared.setup.steady());
        }
        add(&mut self.messages.held.borrow_mut());
        self.shared.memory.check();
    }

    fn deliver_shared(&self, chunk: &Rc<Chunk>) {
        let bytes = chunk.bytes();
        self.deliver(bytes, |backlog, rest| backlog.share(chunk.clone(), bytes.len() - rest.len()));
    }

    /// Writes messages, and passes the part that the socket does not accept to `keep`.
    fn deliver(&self, messages: &[u8], keep: impl FnOnce(&mut Backlog, &[u8])) {
        if self.entry.signal.is_killed() {
            return;
        }
        self.shared.pushed.set(self.shared.pushed.get() + messages.len() as u64);
        let is_collected = match self.is_framed.get() {
            true => {
                self.messages.is_unended.set(true);
                self.collect_frame(FrameKind::Messages, messages)
            }
            false => Ok(false),
        };
        let rest = is_collected
            .and_then(|is_collected| self.write(if is_collected { b"" } else { messages }));
        if let Ok(rest @ [_, ..]) = rest {
            self.buffer(rest.len(), |backlog| keep(backlog, rest));
            self.shared.memory.check();
        }
        self.after_delivery(rest.map(drop));
    }

    #[inline]
    fn after_delivery(&self, written: io::Result<()>) {
        // Report a socket error to the Session.
        if let Err(error) = written {
            self.fail(error.kind());
            self.entry.signal.kill();
        }
        if self.unsent.get() > 0 {
            // The Session's task flushes the rest.
            self.messages.task.borrow().iter().for_each(Waker::wake_by_ref);
        } else {
            self.messages.over_soft_since.set(None);
        }
    }

    /// Buffers this many `bytes`, which `add` appends.
    #[cold]
    fn buffer(&self, bytes: usize, add: impl FnOnce(&mut Backlog)) {
        if self.unsent.get() == 0 {
            self.behind_since.set(self.shared.setup.steady());
            self.entry.unread_since.set(Some(self.behind_since.get()));
        }
        self.unsent.set(self.unsent.get() + bytes);
        add(&mut self.backlog.borrow_mut());
    }

    /// Flushes buffered output, and returns `Pending` while some remains. A socket error is
    /// reported by the next send.
    pub fn poll(&self, context: &mut Context<'_>) -> Poll<()> {
        while self.unsent.get() > 0 {
            let written = match self.stream.poll_ready(context) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Err(error)) => Err(error),
                Poll::Ready(Ok(())) => self.write_some(),
            };
            match written {
                Ok(()) => {
                    self.entry.unread_since.set(Some(self.shared.setup.steady()));
                    if self.unsent.get() <= self.shared.subscriber_limit.get().soft {
                        self.messages.over_soft_since.set(None);
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => self.fail(error.kind()),
            }
        }
        self.entry.unread_since.set(None);
        Poll::Ready(())
    }

    /// Writes as much of the first chunk as the socket accepts.
    fn write_some(&self) -> io::Result<()> {
        let written = self.backlog.borrow_mut().take(|first| self.stream.try_write(first))?;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        self.unsent.set(self.unsent.get() - written);
        self.taken.set(self.taken.get() + written as u64);
        Ok(())
    }

    /// Runs a future, and flushes buffered output whenever the future is pending.
    pub async fn flush_during<F: Future>(&self, future: F) -> F::Output {
        let mut future = pin!(future);
        poll_fn(|context| {
            let polled = future.as_mut().poll(context);
            if self.messages.has_task.get() {
                self.messages.task.borrow_mut().get_or_insert_with(|| context.waker().clone());
            }
            if polled.is_pending() && self.unsent.get() > 0 {
                let _ = self.poll(context);
            }
            polled
        })
        .await
    }
}
