//! The serving lease: a node starts a peer's request only while the peer certainly still waits for
//! the response.
//!
//! Suppose that node 1 forwards `SET k 1` to node 2, and abandons the request after a timeout. The
//! client then writes `SET k 2`. If node 2 executed the delayed request now, it would overwrite the
//! newer value. Two rules prevent that.
//!
//! **The lease.** Node 1 abandons no request until an election timeout (at most 2 s) after it has
//! received a pong, and each of its pings names the last such pong. Node 2's lease starts when it
//! sent that pong, and lasts 7/8 of the timeout. The lease thus ends before node 1 gives up.
//!
//! **The epoch.** When the network recovers, a ping can overtake the abandoned request and renew
//! the lease. So requests and pings carry node 1's *epoch*, which grows each time that it stops
//! suspecting node 2. After a ping of epoch 1, node 2 executes no request of epoch 0
//! ([`LinkEffect::Revoke`]).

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

    /// Renews the lease from the send time of the pong `seen`, and records that the pong `number`
    /// is sent at `now_ms`.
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
