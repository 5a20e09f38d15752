//! The gate through which every client request passes before it starts.
//!
//! [`quorate_cluster::presence`] decides which requests may start, on the control thread. The gate
//! shares that decision with all other threads. A stall can occur at any instruction, so a request
//! is checked again wherever it has waited, and by the actor that executes or sends it.

use quorate_base::ids::{Millis, Now};
use quorate_cluster::presence::{Period, Standing};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Release};
use tokio::sync::watch;

/// A copy of the node's [`Standing`] that any thread can read without a lock.
#[derive(Debug)]
pub struct Gate {
    clock: fn() -> Now,
    until_wall: AtomicU64,
    until_mono: AtomicU64,
    requests_from: AtomicU64,
    connections_from: AtomicU64,
    watched_from: AtomicU64,
    period: AtomicU64,
    /// The current period, and the first whose connections stay open.
    periods: watch::Sender<(Period, Period)>,
    /// Wakes the waiting requests after each update.
    updates: watch::Sender<()>,
}

impl Default for Gate {
    /// Returns a gate that stays open.
    fn default() -> Gate {
        Gate::new(Now::default)
    }
}

impl Gate {
    /// Creates a gate that is open until its first update.
    pub fn new(clock: fn() -> Now) -> Gate {
        Gate {
            clock,
            until_wall: u64::MAX.into(),
            until_mono: u64::MAX.into(),
            requests_from: 0.into(),
            connections_from: 0.into(),
            watched_from: 0.into(),
            period: 0.into(),
            periods: watch::Sender::default(),
            updates: watch::Sender::default(),
        }
    }

    /// Puts a decision into force. The lease is stored last, so a thread that sees it renewed also
    /// sees the absence that preceded the renewal.
    pub fn update(&self, standing: Standing) {
        let Standing { until, period, requests_from, connections_from, watched_from } = standing;
        self.watched_from.store(watched_from.0, Release);
        self.period.store(period.0, Release);
        self.connections_from.store(connections_from.0, Release);
        self.requests_from.store(requests_from.0, Release);
        self.until_wall.store(until.wall.0, Release);
        self.until_mono.store(until.mono, Release);
        let periods = (period, connections_from);
        self.periods.send_if_modified(|known| std::mem::replace(known, periods) != periods);
        self.updates.send_replace(());
    }

    /// Makes all requests wait for the next update.
    pub fn suspend(&self) {
        self.until_mono.store(0, Release);
    }

    /// Returns the earliest period whose requests may start at `now`. While the clients must wait,
    /// that is [`Period::INTERNAL`].
    #[inline]
    pub fn first_admitted(&self, now: Now) -> Period {
        let (mono, wall) = (self.until_mono.load(Acquire), Millis(self.until_wall.load(Acquire)));
        match now.may_be_past(Now { wall, mono }) {
            true => Period::INTERNAL,
            false => Period(self.requests_from.load(Acquire)),
        }
    }

    /// Returns whether a request may start without waiting.
    pub fn admits(&self, period: Period) -> bool {
        period == Period::INTERNAL || period >= self.first_admitted((self.clock)())
    }

    /// Waits until a request may start. Returns false if it never may.
    pub async fn pass(&self, period: Period) -> bool {
        if self.admits(period) {
            return true;
        }
        let mut updates = self.updates.subscribe();
        while !self.admits(period) {
            if self.refuses(period) || updates.changed().await.is_err() {
                return false;
            }
        }
        true
    }

    /// Returns whether no inquiry has begun since `period`.
    #[inline]
    pub fn is_current(&self, period: Period) -> bool {
        period.0 >= self.period.load(Acquire)
    }

    /// Returns whether a request is from before an absence.
    #[inline]
    pub fn refuses(&self, period: Period) -> bool {
        period.0 < self.requests_from.load(Acquire)
    }

    /// Returns whether a connection is from before a stall in which the node was given up.
    pub fn closes(&self, period: Period) -> bool {
        period.0 < self.connections_from.load(Acquire)
    }

    /// Returns the period of the new input on a connection that was idle in `period`. Such input is
    /// recent, unless the node has stalled meanwhile.
    #[inline]
    pub fn renew(&self, period: Period) -> Period {
        // `update` stores these in the opposite order, so the period of a stall is never granted.
        let current = Period(self.period.load(Acquire));
        if period >= current {
            return period;
        }
        if period.0 >= self.watched_from.load(Acquire) {
            return current;
        }
        // The input may be from a stall, but not from a cut that had ended before.
        let after_cuts = period.max(Period(self.requests_from.load(Acquire)));
        if self.closes(period) { period } else { after_cuts }
    }

    /// Returns a channel with the current period, and the first whose connections stay open.
    pub fn watch(&self) -> watch::Receiver<(Period, Period)> {
        self.periods.subscribe()
    }
}
