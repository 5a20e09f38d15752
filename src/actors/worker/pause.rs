//! `CLIENT PAUSE`: the commands that are paused, the deadline, and the Sessions to wake afterwards.

use quorate_base::ids::Millis;
use quorate_commands::spec::Spec;
use quorate_commands::transaction::Queue;
use std::cell::{Cell, RefCell};
use std::task::{Context, Waker};
use std::time::Duration;

/// The deadline and scope of a pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pause {
    pub(super) until: Millis,
    pub(super) writes_only: bool,
}

impl Pause {
    /// Combines two pauses, using the later deadline and the stricter scope.
    fn and(self, other: Pause) -> Pause {
        Pause {
            until: self.until.max(other.until),
            writes_only: self.writes_only && other.writes_only,
        }
    }
}

/// A worker thread's current pause, and the Sessions waiting for it to end.
#[derive(Debug, Default)]
pub struct Pauses {
    pause: Cell<Option<Pause>>,
    paused: RefCell<Vec<Waker>>,
    /// The number of paused Sessions.
    blocked: Cell<u64>,
    /// Whether the pause comes from [`Pauses::hold_writes`].
    is_handing_over: Cell<bool>,
}

impl Pauses {
    /// Returns the number of paused Sessions.
    pub(super) fn blocked(&self) -> u64 {
        self.blocked.get()
    }

    /// Starts a pause, combining it with any pause in force.
    pub(super) fn begin(&self, pause: Pause, now: Millis) {
        let before = self.pause.get().filter(|pause| pause.until > now);
        self.pause.set(Some(before.map_or(pause, |before| before.and(pause))));
    }

    /// Pauses writes while the node's clients are redirected.
    pub fn hold_writes(&self, duration: Duration, now: Millis) {
        let until = Millis(now.0 + duration.as_millis() as u64);
        self.is_handing_over.set(true);
        self.begin(Pause { until, writes_only: true }, now);
    }

    /// Returns whether a paused command must be dropped if its client has closed the connection,
    /// because that client will send it to another node.
    pub fn drops_abandoned(&self) -> bool {
        self.is_handing_over.get()
    }

    /// Returns the milliseconds until the pause ends, or 0 if there is none.
    pub fn remaining_ms(&self, now: Millis) -> u64 {
        self.pause.get().map_or(0, |pause| pause.until.0.saturating_sub(now.0))
    }

    /// Ends the pause and wakes the paused Sessions.
    pub(super) fn end(&self) {
        self.pause.set(None);
        self.is_handing_over.set(false);
        self.paused.take().into_iter().for_each(Waker::wake);
    }

    /// Ends the pause if its deadline has passed.
    pub(super) fn expire(&self, now: Millis) {
        if self.pause.get().is_some_and(|pause| pause.until <= now) {
            self.end();
        }
    }

    /// Returns whether a `CLIENT PAUSE` in force applies to a command. A pause of writes applies
    /// only to commands that may write, and to an `EXEC` whose `queue` does.
    #[inline]
    pub fn applies_to(&self, spec: &Spec, queue: Option<&Queue>) -> bool {
        self.pause.get().is_some_and(|pause| {
            let writes = spec.may_write() || spec.is_exec() && queue.is_some_and(Queue::writes);
            writes || !pause.writes_only
        })
    }

    /// Returns whether a pause of writes only is in force.
    pub fn is_for_writes_only(&self) -> bool {
        self.pause.get().is_some_and(|pause| pause.writes_only)
    }

    /// Increments or decrements the number of paused Sessions.
    pub fn count_paused(&self, blocked: bool) {
        let count = self.blocked.get();
        self.blocked.set(if blocked { count + 1 } else { count.saturating_sub(1) });
    }

    /// Returns whether a pause is in force. If so, registers `context` to be woken when it ends.
    pub fn poll(&self, context: &Context<'_>) -> bool {
        let paused = self.pause.get().is_some();
        if paused {
            self.paused.borrow_mut().push(context.waker().clone());
        }
        paused
    }
}
