//! A replica's receipts and fences for the [requests of proxies](quorate_batch::tag).
//!
//! Each user has its own lists, with their own bounds, so no user can displace another's entries. A
//! session keeps only the receipts of its latest window. Entries also expire, and leave a watermark
//! behind:
//!
//! | Entry | Expires after | Watermark | Consequence |
//! | --- | --- | --- | --- |
//! | Receipts | 60 s | The highest forgotten stamp | An older window's outcome is unknown. |
//! | Fence | 10 min | The highest forgotten epoch, or *floor* | All sessions up to it are rejected, and their proxies continue above it. |
//!
//! A wrong clock can therefore cause an error or a reconnection, but never a second execution.
//!
//! The lists change only through the log, and not after a seal. All replicas thus pass the same lists
//! to the children of a split or merge.

use quorate_base::error::Damaged;
use quorate_base::ids::{Millis, TxnId};
use quorate_base::rules::{Rule, enabled, limit};
use quorate_batch::tag::{FenceReply, WindowTag};
use quorate_store::pages::{self, BlockKind};
use quorate_txn::protocol::Decision;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::collections::{BTreeMap, BTreeSet};

/// The lifetimes of receipts and of fences, in ms.
const RECEIPTS_MS: u64 = 60_000;
const FENCE_MS: usize = 600_000;

/// The memory in bytes of a user's receipts, and of its fences, above which the oldest are dropped.
const RECEIPT_BYTES_MAX: usize = 16 << 20;
const FENCE_BYTES_MAX: usize = 4 << 20;

/// The memory in bytes that an entry needs in addition to its receipts.
const ENTRY_BYTES: usize = 128;

/// The number of a user's entries of each kind that expire in one step.
const EXPIRED_MAX: usize = 256;

/// The receipts and fences of all users.
#[derive(Clone, Debug, Default)]
pub struct ProxyReceipts {
    users: BTreeMap<u64, UserLists>,
    /// The receipts of prepared transactions, which count only after a commit.
    pending: BTreeMap<TxnId, (WindowTag, ByteBuf)>,
}

#[derive(Clone, Debug, Default)]
struct UserLists {
    receipts: SessionList,
    fences: SessionList,
}

/// Entries by the nonce of their session.
#[derive(Clone, Debug, Default)]
struct SessionList {
    entries: BTreeMap<u64, SessionEntry>,
    by_expiry: BTreeSet<(Millis, u64)>,
    bytes: usize,
    /// The highest mark of a dropped entry.
    watermark: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct SessionEntry {
    /// The latest stamp of the receipts, or the highest epoch that the fence rejects.
    mark: u64,
    expires: Millis,
    /// The first request number of the receipts' window.
    first: u64,
    receipts: ByteBuf,
}

/// The content of a snapshot block.
#[derive(Serialize, Deserialize)]
enum ProxyBlock {
    Watermarks { user: u64, receipts: u64, fences: u64 },
    Entry { user: u64, is_fence: bool, nonce: u64, entry: SessionEntry },
    Pending(TxnId, WindowTag, ByteBuf),
}

impl SessionList {
    /// Adds an entry, or combines it with the session's earlier one.
    fn add(&mut self, nonce: u64, mark: u64, expires: Millis, first: u64, receipts: &[u8]) {
        let entry = self.entries.entry(nonce).or_insert_with(|| {
            self.bytes += ENTRY_BYTES;
            SessionEntry::default()
        });
        if first > entry.first {
            self.bytes -= entry.receipts.len();
            entry.receipts.clear();
            entry.receipts.shrink_to(ENTRY_BYTES.max(2 * receipts.len()));
            entry.first = first;
        }
        if first == entry.first {
            self.bytes += receipts.len();
            entry.receipts.extend_from_slice(receipts);
        }
        entry.mark = entry.mark.max(mark);
        // Whole seconds save most updates of the index.
        let expires = Millis(expires.0.saturating_add(999) / 1000 * 1000);
        if expires > entry.expires {
            self.by_expiry.remove(&(entry.expires, nonce));
            self.by_expiry.insert((expires, nonce));
            entry.expires = expires;
        }
    }

    /// Drops the oldest entries while the list exceeds `bytes_max`, and some that have expired.
    fn trim(&mut self, timestamp: Millis, bytes_max: usize) {
        let mut expired = 0;
        while self.bytes > bytes_max || expired < EXPIRED_MAX && self.has_expired(timestamp) {
            let Some((_, oldest)) = self.by_expiry.pop_first() else { break };
            let entry = self.entries.remove(&oldest).unwrap_or_default();
            self.bytes -= ENTRY_BYTES + entry.receipts.len();
            self.watermark = self.watermark.max(entry.mark);
            expired += 1;
        }
    }

    fn has_expired(&self, timestamp: Millis) -> bool {
        self.by_expiry.first().is_some_and(|(expires, _)| *expires <= timestamp)
    }

    fn merge(&mut self, other: &SessionList) {
        self.watermark = self.watermark.max(other.watermark);
        for (nonce, SessionEntry { mark, expires, first, receipts }) in &other.entries {
            // The parents of a merge may have inherited the same entry.
            let is_known = self
                .entries
                .get(nonce)
                .is_some_and(|own| own.first == *first && own.receipts == *receipts);
            self.add(*nonce, *mark, *expires, *first, if is_known { &[] } else { receipts });
        }
    }
}

impl UserLists {
    fn trim(&mut self, timestamp: Millis) {
        self.receipts.trim(timestamp, limit(RECEIPT_BYTES_MAX, 256 << 10));
        self.fences.trim(timestamp, limit(FENCE_BYTES_MAX, 4 << 10));
    }
}

impl ProxyReceipts {
    /// Returns the memory of all entries in bytes.
    pub fn bytes(&self) -> usize {
        self.users.values().map(|own| own.receipts.bytes + own.fences.bytes).sum()
    }

    /// Returns whether a window's requests must be rejected.
    pub(crate) fn is_fenced(&self, window: &WindowTag) -> bool {
        self.users.get(&window.session.user).is_some_and(|UserLists { fences, .. }| {
            window.epoch <= fences.watermark && enabled(Rule::ExpiredFencesRaiseTheFloor)
                || fences
                    .entries
                    .get(&window.session.nonce)
                    .is_some_and(|own| window.epoch <= own.mark)
        })
    }

    /// Like [`ProxyReceipts::is_fenced`], for a request that is about to run.
    pub(crate) fn rejects(&self, window: &WindowTag) -> bool {
        self.is_fenced(window) && enabled(Rule::FencedWindowsAreRejected)
    }

    /// Returns the reply to a fence that has been applied, as have all earlier entries.
    pub(crate) fn reply(&self, window: &WindowTag) -> FenceReply {
        let is_undecided = self.pending.values().any(|(own, _)| own.session == window.session);
        let Some(own) = self.users.get(&window.session.user) else { return FenceReply::Again };
        if is_undecided && enabled(Rule::FencesWaitForIntents) {
            return FenceReply::Again;
        }
        let entry = own.receipts.entries.get(&window.session.nonce);
        FenceReply::Fenced {
            receipts: entry.map(|entry| entry.receipts.clone()).unwrap_or_default(),
            is_complete: window.stamp.0 > own.receipts.watermark
                || !enabled(Rule::ExpiredReceiptsProveNothing),
            floor: own.fences.watermark,
        }
    }

    /// Returns whether [`ProxyReceipts::expire`] would drop an entry.
    pub(crate) fn has_expired(&self, timestamp: Millis) -> bool {
        let mut lists = self.users.values().flat_map(|own| [&own.receipts, &own.fences]);
        lists.any(|list| list.has_expired(timestamp))
    }

    pub(crate) fn expire(&mut self, timestamp: Millis) {
        self.users.values_mut().for_each(|own| own.trim(timestamp));
    }

    /// Adds an encoded list of receipts.
    pub(super) fn insert(&mut self, window: &WindowTag, receipts: &[u8], timestamp: Millis) {
        let own = self.users.entry(window.session.user).or_default();
        // One proxy's fast clock must not raise the watermark above the stamps of the others.
        let expires = Millis(timestamp.max(window.stamp).0.saturating_add(RECEIPTS_MS));
        own.receipts.add(window.session.nonce, window.stamp.0, expires, window.first, receipts);
        own.trim(timestamp);
    }

    /// Keeps the receipts of a prepared transaction until its outcome is applied.
    pub(super) fn prepare(&mut self, txn: TxnId, window: WindowTag, receipts: &[u8]) {
        self.pending.insert(txn, (window, ByteBuf::from(receipts)));
    }

    /// Adds or drops the receipts of a prepared transaction, if it has any.
    #[inline]
    pub(super) fn decide(&mut self, txn: TxnId, decision: Decision, timestamp: Millis) {
        if !self.pending.is_empty()
            && let (Some((window, receipts)), Decision::Commit) =
                (self.pending.remove(&txn), decision)
        {
            self.insert(&window, &receipts, timestamp);
        }
    }

    /// Rejects the window's epoch, and the session's earlier ones, from now on.
    pub(crate) fn fence(&mut self, window: &WindowTag, timestamp: Millis) {
        let own = self.users.entry(window.session.user).or_default();
        let expires = Millis(timestamp.0.saturating_add(limit(FENCE_MS, 70_000) as u64));
        own.fences.add(window.session.nonce, window.epoch, expires, 0, &[]);
        own.trim(timestamp);
    }

    /// Adds the entries of a sealed parent, which has no prepared transactions.
    pub(super) fn inherit(&mut self, parent: &ProxyReceipts) {
        for (user, theirs) in &parent.users {
            let own = self.users.entry(*user).or_default();
            own.receipts.merge(&theirs.receipts);
            own.fences.merge(&theirs.fences);
        }
    }

    fn blocks(&self) -> impl Iterator<Item = ProxyBlock> {
        let of_users = self.users.iter().flat_map(|(&user, UserLists { receipts, fences })| {
            let entries = [(false, receipts), (true, fences)].into_iter().flat_map(
                move |(is_fence, list)| {
                    list.entries.iter().map(move |(&nonce, entry)| ProxyBlock::Entry {
                        user,
                        is_fence,
                        nonce,
                        entry: entry.clone(),
                    })
                },
            );
            let (receipts, fences) = (receipts.watermark, fences.watermark);
            std::iter::once(ProxyBlock::Watermarks { user, receipts, fences }).chain(entries)
        });
        let pending = self.pending.iter();
        of_users.chain(
            pending.map(|(txn, (window, list))| ProxyBlock::Pending(*txn, *window, list.clone())),
        )
    }

    /// Appends one snapshot block for each user and each entry.
    pub(super) fn put_blocks(&self, out: &mut Vec<u8>) {
        self.blocks().for_each(|block| pages::put_value(out, BlockKind::ProxyReceipts, &block));
    }

    /// Loads one of the blocks that [`ProxyReceipts::put_blocks`] has written.
    pub(crate) fn restore(&mut self, content: &[u8]) -> Result<(), Damaged> {
        match pages::read_value(content)? {
            ProxyBlock::Watermarks { user, receipts, fences } => {
                let own = self.users.entry(user).or_default();
                (own.receipts.watermark, own.fences.watermark) = (receipts, fences);
            }
            ProxyBlock::Entry { entry: SessionEntry { expires: Millis(0), .. }, .. } => {
                return Err("a proxy's receipt without an expiry".into());
            }
            ProxyBlock::Entry { user, is_fence, nonce, entry } => {
                let own = self.users.entry(user).or_default();
                let list = if is_fence { &mut own.fences } else { &mut own.receipts };
                list.add(nonce, entry.mark, entry.expires, entry.first, &entry.receipts);
            }
            ProxyBlock::Pending(txn, window, receipts) => self.prepare(txn, window, &receipts),
        }
        Ok(())
    }

    /// Calls `show` with one line for each user and each entry.
    pub(super) fn describe(&self, show: &mut dyn FnMut(&[u8])) {
        for block in self.blocks() {
            show(&[b"proxy ", &quorate_batch::tag::encode(&block)[..]].concat());
        }
    }
}
