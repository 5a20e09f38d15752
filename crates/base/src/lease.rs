//! Leases on a node's copy of cluster-wide state (Gray and Cheriton, 1989).
//!
//! A node cannot query the cluster's metadata table for every command, but a stale copy would
//! honour a revoked permission or run a deleted function. A copy is therefore valid only for a
//! fixed term, and a writer that cannot reach some node waits for that node's lease to expire.
//!
//! The term counts from the request, because the response may have been delayed for any time:
//!
//! ```
//! use quorate_base::{ids::Now, lease::LeaseTerm};
//!
//! let (term, requested) = (LeaseTerm { ms: 200 }, Now::default());
//! // A response that has taken 150 ms leaves only 50 ms.
//! assert!(term.covers(Some(requested), requested.plus(199)));
//! assert!(!term.covers(Some(requested), requested.plus(200)));
//! assert_eq!(term.expiry_wait_ms(), 250);
//! ```

use crate::ids::Now;

/// The freshness that a kind of state needs. A short term costs more renewals, and a long one
/// delays changes while a node is down.
#[derive(Clone, Copy, Debug)]
pub struct LeaseTerm {
    /// The length of a lease.
    pub ms: u64,
}

impl LeaseTerm {
    /// Returns the end of a lease that was requested at this time. Without one, that is in the
    /// past.
    #[inline]
    pub fn end(self, requested: Option<Now>) -> Now {
        requested.map_or(Now::default(), |at| at.plus(self.ms))
    }

    /// Returns whether a lease that was requested at this time is still valid.
    #[inline]
    pub fn covers(self, requested: Option<Now>, now: Now) -> bool {
        !now.may_be_past(self.end(requested))
    }

    /// Returns the time after which every earlier lease has expired, even if clock rates differ by
    /// 10%.
    pub const fn expiry_wait_ms(self) -> u64 {
        self.ms + self.ms / 4
    }
}
