//! Limits the time for which a Bucket executes requests without doing anything else.
//!
//! If fifty clients each send a command that takes 500 ms, running the whole queue takes 25 s. The Bucket
//! would send no heartbeat and no reply in that time, and advance no snapshot. It would also log all commands
//! as one entry, whose replay takes as long again. After a *turn* of 100 ms it therefore defers the remaining
//! requests, and *rests* until the thread has polled its sockets and timers.
//!
//! Only new batches are deferred. The commit protocol's messages and the grants of locks are not, because that
//! protocol's timeouts assume that a responsive node handles them promptly. A partition that is
//! [saturated](crate::local::LocalReplica::is_saturated) instead returns prepares, and writes that have
//! waited for a lock, to their senders.

use quorate_base::rules::{Rule, enabled, limit};
use quorate_store::tables::Stopwatch;
use std::collections::VecDeque;

/// The length of a turn in ns. A batch also stops early once the writes of the open entry have taken that
/// long, because some commands' cost is not known.
pub(super) const TURN_NS: u64 = 100_000_000;

/// The most requests that stay deferred. Beyond that number, the oldest ones run although the turn is over.
/// The thread reads no sockets meanwhile, which slows down the senders.
const DEFERRED_MAX: usize = 1 << 16;

/// The current turn, and the requests that wait for a later one.
#[derive(Debug)]
pub struct Turns<Request> {
    stopwatch: Stopwatch,
    /// The stopwatch's reading at which the turn is over. The turn's first request sets it.
    end: Option<u64>,
    is_resting: bool,
    /// The requests in order of arrival.
    deferred: VecDeque<Request>,
}

impl<Request> Turns<Request> {
    /// Creates the state of an idle Bucket.
    pub fn new(stopwatch: Stopwatch) -> Turns<Request> {
        Turns { stopwatch, end: None, is_resting: false, deferred: VecDeque::new() }
    }

    /// Returns whether a new request may run now. If not, the caller must [defer](Turns::defer) it.
    #[inline]
    pub fn admits(&mut self) -> bool {
        self.deferred.is_empty() && self.has_time()
    }

    /// Keeps a request until [`Turns::resume`] returns it.
    pub fn defer(&mut self, request: Request) {
        self.deferred.push_back(request);
    }

    /// Returns the oldest deferred request, if it may run now.
    #[inline]
    pub fn resume(&mut self) -> Option<Request> {
        if self.deferred.is_empty() || self.deferred.len() <= DEFERRED_MAX && !self.has_time() {
            return None;
        }
        self.deferred.pop_front()
    }

    /// Ends the turn. Returns true if a rest begins, which lasts until [`Turns::end_rest`].
    #[inline]
    pub fn end_turn(&mut self) -> bool {
        self.end = None;
        !self.deferred.is_empty() && !std::mem::replace(&mut self.is_resting, true)
    }

    /// Lets the next turn begin.
    pub fn end_rest(&mut self) {
        self.is_resting = false;
    }

    #[inline]
    fn has_time(&mut self) -> bool {
        !self.is_resting && {
            let now = (self.stopwatch)();
            let length = limit(TURN_NS as usize, 2_000_000) as u64;
            now < *self.end.get_or_insert(now + length) || !enabled(Rule::TurnsAreBounded)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    thread_local!(static NOW: Cell<u64> = const { Cell::new(0) });

    /// Returns a Bucket's state after a full turn, which has deferred `count` requests.
    fn resting(count: usize) -> Turns<usize> {
        let mut turns = Turns::new(|| NOW.get());
        assert!(turns.admits());
        NOW.set(NOW.get() + TURN_NS);
        assert!(!turns.admits());
        (0..count).for_each(|request| turns.defer(request));
        assert!(turns.end_turn());
        turns
    }

    #[test]
    fn deferred_requests_run_after_the_rest_and_before_new_ones() {
        let mut turns = resting(2);
        assert_eq!((turns.resume(), turns.end_turn()), (None, false));
        turns.end_rest();
        assert_eq!((turns.resume(), turns.admits()), (Some(0), false));
        assert_eq!((turns.resume(), turns.admits()), (Some(1), true));
        assert!(!turns.end_turn());
    }

    #[test]
    fn full_queue_runs_its_oldest_requests_during_the_rest() {
        let mut turns = resting(DEFERRED_MAX + 2);
        assert_eq!(Vec::from_iter(std::iter::from_fn(|| turns.resume())), [0, 1]);
    }
}
