//! The messages that wait for a disk write.
//!
//! A follower that acknowledged entry 7 before syncing it could lose it in a crash, although the
//! leader has counted it towards a quorum. Its acknowledgement therefore waits here. Writes
//! complete in order, so a later message that needs no write waits too.

use raft::eraftpb::{Message, MessageType};
use std::collections::VecDeque;

/// A `Ready` whose messages are held until its writes, and all earlier ones, are durable.
pub(super) struct HeldReady {
    pub(super) number: u64,
    /// The tick count when the writes were issued, or when the disk was last reported busy. Stall
    /// detection measures from it.
    pub(super) since: usize,
    /// The total size of the entries, in bytes.
    pub(super) bytes: u64,
    /// Whether this `Ready` has writes of its own. If not, it is queued only to preserve order.
    pub(super) has_writes: bool,
    pub(super) messages: Vec<Message>,
    /// The index of the snapshot being installed, if any.
    pub(super) snapshot: Option<u64>,
}

/// The writes that are not durable yet, oldest first.
#[derive(Default)]
pub(crate) struct PendingWrites {
    held: VecDeque<HeldReady>,
    bytes: u64,
    /// The messages whose writes have become durable. The next drive sends them.
    pub released: Vec<Message>,
}

impl PendingWrites {
    pub(crate) fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// Returns the size of the entries that are not durable, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn hold(&mut self, ready: HeldReady) {
        self.bytes += ready.bytes;
        self.held.push_back(ready);
    }

    /// Releases the messages of the writes up to `number`. Returns the number of the last completed
    /// `Ready`, and the index of any snapshot that is now installed.
    pub(crate) fn release(&mut self, number: u64) -> (Option<u64>, Option<u64>) {
        let (mut last, mut installed) = (None, None);
        while let Some(held) =
            self.held.pop_front_if(|held| held.number <= number || !held.has_writes)
        {
            (last, installed) = (Some(held.number), held.snapshot.or(installed));
            self.bytes -= held.bytes;
            self.released.extend(held.messages);
        }
        self.released.dedup_by(merge_acknowledgements);
        (last, installed)
    }

    pub(crate) fn has_snapshot(&self) -> bool {
        self.held.iter().any(|held| held.snapshot.is_some())
    }

    /// Returns the number of ticks for which the oldest write has been pending.
    pub(crate) fn age(&self, now: usize) -> usize {
        self.held.iter().find(|held| held.has_writes).map_or(0, |held| now.wrapping_sub(held.since))
    }

    pub(crate) fn reset_age(&mut self, now: usize) {
        self.held.iter_mut().for_each(|held| held.since = now);
    }
}

/// Replaces the acknowledgement `earlier` with `next` if `next` covers it, and returns whether it
/// did. A follower that has synced entries 7 to 9 together thus acknowledges only entry 9.
fn merge_acknowledgements(next: &mut Message, earlier: &mut Message) -> bool {
    let accepts = |one: &Message| one.msg_type == MessageType::MsgAppendResponse && !one.reject;
    let is_implied = accepts(earlier)
        && accepts(next)
        && (earlier.to, earlier.term) == (next.to, next.term)
        && earlier.index <= next.index;
    if is_implied {
        std::mem::swap(next, earlier);
    }
    is_implied
}
