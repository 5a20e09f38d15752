//! The serving lease: a node executes a peer's request only while the peer certainly still waits for
//! the response.
//!
//! Each ping names the last pong that its sender received, and the sender abandons no request until
//! an election timeout after that. The lease starts when that pong was sent, so it expires before the
//! sender abandons a request.
//!
//! Later pings renew the lease, and they can overtake an abandoned request. So every request carries its
//! sender's *epoch*, which grows each time that a suspicion ends. Every ping names the current epoch,
//! and the receiver never executes a request of an earlier one ([`LinkEffect::Revoke`]), however late
//! it arrives.

use super::{Epoch, LinkEffect};
use std::collections::VecDeque;

/// The maximum number of sent pongs whose send times are retained until the peer acknowledges them.
/// Further pongs are still sent, but cannot renew the lease.
const PONGS_MAX: usize = 64;

/// The serving lease of one established link. Times are in ms, and include suspended time.
#[derive(Debug)]
pub(super) struct ServingLease {
    /// The send time of the latest message that the peer is known to have received.
    start_ms: Option<u64>,
    length_ms: u64,
    /// The numbers and send times of the pongs that the peer has not acknowledged yet.
    pongs: VecDeque<(u64, u64)>,
    /// The epoch in the peer's latest ping.
    pub(super) peer_epoch: Epoch,
}

impl ServingLease {
    /// Creates the lease for a peer that abandons its requests after `suspect_ms` without a pong.
    pub(super) fn new(start_ms: Option<u64>, suspect_ms: u64) -> ServingLease {
        // Subtract an eighth to allow for clock drift.
        let length_ms = suspect_ms - suspect_ms / 8;
        ServingLease { start_ms, length_ms, pongs: VecDeque::new(), peer_epoch: 0 }
    }

    /// Returns the end of the lease, or 0 if it has not started.
    pub(super) fn end_ms(&self) -> u64 {
        self.start_ms.map_or(0, |start_ms| start_ms.saturating_add(self.length_ms))
    }

    /// Revokes the peer's requests from before `epoch`, unless that was done already.
    pub(super) fn on_epoch(&mut self, epoch: Epoch, effects: &mut Vec<LinkEffect>) {
        if epoch > self.peer_epoch {
            self.peer_epoch = epoch;
            effects.push(LinkEffect::Revoke(epoch));
        }
    }

    /// Renews the lease from the send time of the pong `seen`, and records that the pong `number` is
    /// sent at `now_ms`.
    pub(super) fn on_ping(&mut self, number: u64, seen: u64, now_ms: u64) {
        while let Some(&(pong, sent_ms)) = self.pongs.front()
            && pong <= seen
        {
            self.start_ms = self.start_ms.max(Some(sent_ms));
            self.pongs.pop_front();
        }
        if self.pongs.len() < PONGS_MAX {
            self.pongs.push_back((number, now_ms));
        }
    }
}
