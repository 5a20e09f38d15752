//! A cache of the replies produced by applying a commit. They cannot be recomputed, so the leader
//! retains them in case the message is lost. Without a cached copy, the client is told that the
//! outcome is unknown.

use quorate_base::ids::TxnId;
use quorate_batch::Replies;
use quorate_txn::coordinator::DECIDE_MAX_MS;
use quorate_txn::maps::TxnMap;

/// The maximum size of one partition's cache, in bytes.
const BYTES_MAX: usize = 1 << 20;

/// The retention time in ms. A Coordinator waits before it polls, and then polls for
/// [`DECIDE_MAX_MS`].
const RETENTION_MS: u64 = 2 * DECIDE_MAX_MS;

/// A cache of the replies of applied commits. They cannot be recomputed, so they are retained in
/// case a Coordinator missed them and polls.
#[derive(Debug, Default)]
pub(crate) struct SentReplies {
    /// Each transaction's replies, with the monotonic time of the first tick that saw them.
    by_txn: TxnMap<(Replies, Option<u64>)>,
    bytes: usize,
}

impl SentReplies {
    /// Caches a copy of the replies if there is space.
    pub(super) fn insert(&mut self, txn: TxnId, replies: &Replies) {
        if self.bytes + weight(replies) <= BYTES_MAX {
            self.bytes += weight(replies);
            self.by_txn.insert(txn, (replies.clone(), None));
        }
    }

    pub(super) fn get(&self, txn: TxnId) -> Option<Replies> {
        self.by_txn.get(&txn).map(|(replies, _)| replies.clone())
    }

    /// Evicts replies that have timed out or whose Coordinator has finished the transaction.
    pub(crate) fn evict(&mut self, mono: u64, is_done: impl Fn(TxnId) -> bool) {
        self.bytes = 0;
        self.by_txn.retain(|txn, (replies, since)| {
            let stays = !is_done(*txn) && mono < *since.get_or_insert(mono) + RETENTION_MS;
            self.bytes += if stays { weight(replies) } else { 0 };
            stays
        });
    }
}

fn weight(replies: &Replies) -> usize {
    size_of::<(TxnId, Replies)>() + replies.bytes.len() + size_of_val(&replies.ends[..])
}
