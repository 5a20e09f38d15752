//! The wake-ups of one blocked client.

use quorate_base::ids::Term;
use quorate_commands::blocked::QueuedKey;
use quorate_store::waiters::{RollCall, Waiter};
use std::cell::{Cell, RefCell};
use std::task::{Context, Poll, Waker};

/// Wakes the Session of a blocked client.
#[derive(Debug, Default)]
pub struct BlockedWaker {
    /// The sequence number of the client's current blocking command. Wake-ups for earlier commands
    /// are ignored.
    call: Cell<u32>,
    is_set: Cell<bool>,
    reasons: RefCell<Vec<WakeReason>>,
    waker: RefCell<Option<Waker>>,
    /// The keys in whose queues the client has a place, each with the term in which it has joined.
    queued: RefCell<Vec<(QueuedKey, Term)>>,
}

/// The reason why a blocked client is woken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WakeReason {
    /// The client has reached the front of a key's queue, and data is available.
    Turn(Waiter),
    /// A partition's leader may have changed, or may have dropped the client from its queues.
    LeaderChanged,
    /// The client was released by `CLIENT UNBLOCK`.
    Unblocked {
        /// Whether the client receives an error instead of a timeout reply.
        by_error: bool,
    },
}

impl BlockedWaker {
    /// Arms the waker for a new blocking command, and returns the command's sequence number.
    pub(super) fn set(&self) -> u32 {
        self.call.set(self.call.get().wrapping_add(1));
        self.reasons.borrow_mut().clear();
        self.is_set.set(true);
        self.call.get()
    }

    /// Disarms the waker when the command has finished.
    pub fn unset(&self) {
        self.is_set.set(false);
        self.queued.take();
    }

    /// Records the client's places, so that its thread can answer a roll call while the Session
    /// waits for a leader.
    pub fn set_queued(&self, keys: impl Iterator<Item = (QueuedKey, Term)>) {
        let mut queued = self.queued.borrow_mut();
        queued.clear();
        queued.extend(keys);
    }

    /// Calls `visit` with each key for which the client has yet to join the leader that has sent
    /// `call`, or is about to use a turn.
    pub(super) fn visit_pending(&self, call: RollCall, mut visit: impl FnMut(&QueuedKey)) {
        let queued = self.queued.borrow();
        // A Session that has not seen its wake-up yet uses it next, unless it is in an attempt.
        let is_waking = self.reasons.borrow().iter().any(|one| matches!(one, WakeReason::Turn(_)))
            && !queued.iter().any(|(key, _)| key.is_due);
        for (key, term) in queued.iter() {
            if key.joined != Some(call.partition) || *term < call.term || key.is_due || is_waking {
                visit(key);
            }
        }
    }

    /// Returns whether a command is blocked.
    pub fn is_set(&self) -> bool {
        self.is_set.get()
    }

    /// Wakes the Session if `waiter` belongs to the client's current command.
    pub(super) fn give_turn(&self, waiter: &Waiter) {
        if self.call.get() == waiter.call {
            self.wake(WakeReason::Turn(*waiter));
        }
    }

    /// Wakes the Session if a command is blocked.
    pub(super) fn wake(&self, reason: WakeReason) {
        let mut all = self.reasons.borrow_mut();
        if self.is_set() && !all.contains(&reason) {
            all.push(reason);
            if let Some(waker) = self.waker.take() {
                waker.wake();
            }
        }
    }

    /// Takes the pending wake-ups, or registers `context` to be woken by the next one.
    pub fn poll(&self, context: &Context<'_>) -> Poll<Vec<WakeReason>> {
        let reason = self.reasons.take();
        if !reason.is_empty() {
            return Poll::Ready(reason);
        }
        self.waker.replace(Some(context.waker().clone()));
        Poll::Pending
    }
}
