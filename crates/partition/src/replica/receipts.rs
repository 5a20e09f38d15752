//! A replica's [receipts](quorate_batch::receipt), by origin and request number.
//!
//! They change only through the log, so all replicas hold the same ones. A receipt is removed when:
//!
//! - Its origin releases it. A Coordinator does so with the watermark in each prepare.
//! - The log records a later incarnation of its origin's node.
//! - Its origin has logged no receipt here for a minute, for example because it is cut off.
//!
//! In the last case the origin may still query. The replica therefore remembers the number below
//! which it has forgotten receipts, and rejects a query for a lower number. A wrong clock can thus
//! cause an error, but never a second execution.

use quorate_base::error::Damaged;
use quorate_base::ids::{Incarnation, Millis, NodeId};
use quorate_base::rules::{Rule, enabled, limit};
use quorate_batch::receipt::{RECEIPT_OVERHEAD_BYTES, ReceiptRelease, RequestId, RequestOrigin};
use quorate_store::pages::{self, BlockKind};
use serde_bytes::Bytes;
use smallvec::SmallVec;
use std::collections::{BTreeMap, VecDeque};

/// The time in ms after an origin's last receipt at which its receipts expire.
const RETENTION_MS: u64 = 60_000;

/// The size in bytes of an origin's receipts above which a leader rejects its writes.
const ORIGIN_BYTES_MAX: usize = 16 << 20;

/// The receipts of all origins.
#[derive(Debug)]
pub struct Receipts {
    by_origin: BTreeMap<RequestOrigin, OriginReceipts>,
    /// A time before which no receipt expires.
    next_expiry: Millis,
}

#[derive(Debug, Default)]
struct OriginReceipts {
    /// The encoded replies of each request, by ascending number.
    receipts: VecDeque<(u64, SmallVec<u8, 24>)>,
    /// The memory of `receipts` in bytes.
    bytes: usize,
    /// The number below which receipts may have expired.
    forgotten_below: u64,
    /// The timestamp of the latest receipt.
    logged_at: Millis,
}

impl OriginReceipts {
    /// Adds replies to a request's receipt. A request has several if its writes wait for locks.
    fn add(&mut self, number: u64, replies: &[u8]) {
        self.bytes += replies.len();
        match self.position(number) {
            Ok(at) => self.receipts[at].1.extend(replies),
            Err(at) => {
                self.bytes += RECEIPT_OVERHEAD_BYTES;
                self.receipts.insert(at, (number, SmallVec::from(replies)));
            }
        }
    }

    fn position(&self, number: u64) -> Result<usize, usize> {
        match self.receipts.back() {
            Some((last, _)) if *last < number => Err(self.receipts.len()),
            _ => self.receipts.binary_search_by_key(&number, |(number, _)| *number),
        }
    }

    fn expiry(&self) -> Option<Millis> {
        (!self.receipts.is_empty()).then(|| Millis(self.logged_at.0.saturating_add(RETENTION_MS)))
    }

    /// Returns the memory of a burst to the allocator.
    fn shrink(&mut self) {
        if self.receipts.capacity() > 4 * self.receipts.len().max(256) {
            self.receipts.shrink_to_fit();
        }
    }
}

fn weight(replies: &[u8]) -> usize {
    replies.len() + RECEIPT_OVERHEAD_BYTES
}

impl Default for Receipts {
    fn default() -> Receipts {
        Receipts { by_origin: BTreeMap::new(), next_expiry: Millis(u64::MAX) }
    }
}

impl Receipts {
    /// Returns the memory of all receipts in bytes.
    pub fn bytes(&self) -> usize {
        self.by_origin.values().map(|own| own.bytes).sum()
    }

    /// Returns a request's receipt, which is empty if the request has logged nothing here. Returns
    /// `None` if a receipt may have expired.
    pub(crate) fn find(&self, RequestId { origin, number }: RequestId) -> Option<&[u8]> {
        let Some(own) = self.by_origin.get(&origin) else { return Some(&[]) };
        if number < own.forgotten_below && enabled(Rule::ExpiredReceiptsProveNothing) {
            return None;
        }
        Some(own.position(number).map_or(&[], |at| &own.receipts[at].1))
    }

    /// Returns whether an origin may add receipts. Numbers below `released_below` are ignored.
    pub(crate) fn has_room(&self, origin: RequestOrigin, released_below: u64) -> bool {
        let bytes_max = limit(ORIGIN_BYTES_MAX, 16 << 10);
        let Some(own) = self.by_origin.get(&origin).filter(|own| own.bytes > bytes_max) else {
            return true;
        };
        let released = own.receipts.iter().take_while(|(number, _)| *number < released_below);
        own.bytes - released.map(|(_, replies)| weight(replies)).sum::<usize>() <= bytes_max
            || !enabled(Rule::ReceiptsAreBounded)
    }

    /// Returns whether a release would remove a receipt.
    pub(crate) fn is_affected_by(&self, release: &ReceiptRelease) -> bool {
        let own = self.by_origin.get(&release.origin);
        own.is_some_and(|own| own.receipts.iter().any(|(number, _)| release.covers(*number)))
    }

    pub(super) fn insert(&mut self, request: RequestId, replies: &[u8], timestamp: Millis) {
        let own = self.by_origin.entry(request.origin).or_default();
        own.add(request.number, replies);
        own.logged_at = timestamp;
        self.next_expiry = self.next_expiry.min(own.expiry().unwrap_or(self.next_expiry));
    }

    pub(super) fn release(&mut self, release: &ReceiptRelease) {
        let Some(own) = self.by_origin.get_mut(&release.origin) else { return };
        own.receipts.retain(|(number, _)| !release.covers(*number));
        own.bytes = own.receipts.iter().map(|(_, replies)| weight(replies)).sum();
        own.shrink();
    }

    /// Removes the receipts of the origin's requests that precede `watermark`.
    #[inline]
    pub(super) fn release_below(&mut self, watermark: RequestId) {
        let Some(own) = self.by_origin.get_mut(&watermark.origin) else { return };
        while let Some((_, replies)) =
            own.receipts.pop_front_if(|(number, _)| *number < watermark.number)
        {
            own.bytes -= weight(&replies);
        }
        own.shrink();
    }

    /// Removes the receipts of a node's earlier incarnations.
    pub(super) fn begin(&mut self, node: NodeId, incarnation: Incarnation) {
        self.by_origin.retain(|origin, _| origin.node != node || origin.incarnation >= incarnation);
    }

    /// Removes the receipts that have expired by the timestamp of an entry.
    #[inline]
    pub(super) fn expire(&mut self, timestamp: Millis) {
        if timestamp >= self.next_expiry {
            self.remove_expired(timestamp);
        }
    }

    #[cold]
    fn remove_expired(&mut self, timestamp: Millis) {
        for own in self.by_origin.values_mut() {
            if own.expiry().is_some_and(|expiry| expiry <= timestamp)
                && let Some((last, _)) = std::mem::take(&mut own.receipts).back()
            {
                own.forgotten_below = own.forgotten_below.max(last.saturating_add(1));
                own.bytes = 0;
            }
        }
        let expiries = self.by_origin.values().filter_map(OriginReceipts::expiry);
        self.next_expiry = expiries.min().unwrap_or(Millis(u64::MAX));
    }

    /// Appends one snapshot block for each origin.
    pub(super) fn put_blocks(&self, out: &mut Vec<u8>) {
        for (origin, OriginReceipts { receipts, forgotten_below, logged_at, .. }) in &self.by_origin
        {
            let receipts = Vec::from_iter(
                receipts.iter().map(|(number, replies)| (number, Bytes::new(replies))),
            );
            pages::put_value(
                out,
                BlockKind::Receipts,
                &(origin, forgotten_below, logged_at, receipts),
            );
        }
    }

    /// Loads one of the blocks that [`Receipts::put_blocks`] has written.
    pub(crate) fn restore(&mut self, content: &[u8]) -> Result<(), Damaged> {
        let (origin, forgotten_below, logged_at, receipts): (
            _,
            _,
            _,
            Vec<(_, serde_bytes::ByteBuf)>,
        ) = pages::read_value(content)?;
        let own = OriginReceipts { forgotten_below, logged_at, ..OriginReceipts::default() };
        if self.by_origin.insert(origin, own).is_some() {
            return Err("duplicate receipts".into());
        }
        for (number, replies) in receipts {
            self.insert(RequestId { origin, number }, &replies, logged_at);
        }
        Ok(())
    }

    /// Calls `show` with one line for each origin and each receipt.
    pub(super) fn describe(&self, show: &mut dyn FnMut(&[u8])) {
        for (origin, OriginReceipts { receipts, forgotten_below, logged_at, .. }) in &self.by_origin
        {
            show(format!("receipts {origin:?} {forgotten_below} {}", logged_at.0).as_bytes());
            for (number, replies) in receipts {
                show(&[format!("receipt {origin:?} {number} ").as_bytes(), replies].concat());
            }
        }
    }
}
