//! A group's timers: ticks derived from a monotonic clock, and election timeouts derived from a
//! seed.
//!
//! The raft crate measures time in ticks. After a process pause (a stopped virtual machine,
//! SIGSTOP, a long stall), a plain timer would deliver all missed ticks at once and trigger a
//! needless election. Missed ticks are therefore dropped: a pause of any length counts as a single
//! tick.

use quorate_base::random::Random;
use raft::StateRole;

/// The schedule of raft ticks, which drive elections and heartbeats.
pub(crate) struct Ticks {
    every: u64,
    last: u64,
    count: usize,
}

impl Ticks {
    /// Creates a schedule that ticks every `every` ms, starting one interval after `mono`.
    pub(crate) fn new(every: u64, mono: u64) -> Ticks {
        Ticks { every, last: mono, count: 0 }
    }

    /// Returns whether a tick is due at `mono`, and counts it if so.
    ///
    /// A tick that is less than one interval late does not shift the schedule, so timer jitter
    /// loses no ticks. Two ticks can thus be almost simultaneous: with an interval of 50 ms, a late
    /// tick at 99 ms is followed by one at 100 ms. In general, `n` ticks are only guaranteed to
    /// span more than `n - 2` intervals.
    pub(crate) fn due(&mut self, mono: u64) -> bool {
        let passed = mono.saturating_sub(self.last);
        if passed < self.every {
            return false;
        }
        self.last = if passed < 2 * self.every { self.last + self.every } else { mono };
        self.count = self.count.wrapping_add(1);
        true
    }

    /// Returns the time between two ticks, in ms.
    pub(crate) fn interval_ms(&self) -> u64 {
        self.every
    }

    /// Returns the number of ticks so far.
    pub(crate) fn count(&self) -> usize {
        self.count
    }
}

/// The election timeouts of one replica.
///
/// The raft crate draws timeouts from the thread's random generator, which cannot be seeded. We
/// override its timeout after every call into the crate and, like the crate, draw a new one when
/// the term or role changes. Each initial voter draws from a disjoint set of values, so that two
/// replicas rarely campaign simultaneously and split the vote.
pub(crate) struct Timeouts {
    rng: Random,
    /// The minimum timeout, in ticks. Every timeout is less than twice this value.
    ticks: usize,
    place: usize,
    places: usize,
    drawn: usize,
    at: Option<(u64, StateRole)>,
}

impl Timeouts {
    /// Creates timeouts between `ticks` and twice `ticks` for the replica at position `place` among
    /// `places` voters.
    pub(crate) fn new(seed: u64, ticks: usize, place: usize, places: usize) -> Timeouts {
        let places = places.clamp(1, ticks);
        Timeouts {
            rng: Random::new(seed),
            ticks,
            place: place % places,
            places,
            drawn: ticks,
            at: None,
        }
    }

    /// Returns the election timeout in ticks. Draws a new one if the term or role has changed since
    /// the last call.
    pub(crate) fn at(&mut self, term_and_role: (u64, StateRole)) -> usize {
        if self.at != Some(term_and_role) {
            self.at = Some(term_and_role);
            let turns = (self.ticks / self.places) as u64;
            let turn = (self.rng.bits() % turns) as usize;
            self.drawn = self.ticks + turn * self.places + self.place;
        }
        self.drawn
    }
}

/// Whether a replica's timers run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Activity {
    /// The timers run. The replica last had work at this tick count.
    Awake(usize),
    /// The timers run, but the leader has invited this follower to quiesce.
    Invited,
    Quiescent,
}
