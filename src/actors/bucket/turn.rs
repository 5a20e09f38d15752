//! Limits the time for which a Bucket executes batches without doing anything else.
//!
//! If fifty clients each send a command that takes 500 ms, running the whole queue takes 25 s. The Bucket
//! would send no heartbeat and no reply in that time, and advance no snapshot. It would also log all commands
//! as one entry, whose replay takes as long again. After 100 ms it therefore defers the remaining batches,
//! and rests until the thread has polled its sockets and timers.

use crate::actors::messages::execute::Execute;
use crate::actors::submission::Submitted;
use quorate_base::rules::{Rule, enabled, limit};
use quorate_batch::Batch;
use quorate_commands::catalog::READ_CATALOG;
use quorate_commands::scripts::{KILL, REVOKE};
use quorate_partition::bucket::TURN_NS;
use quorate_store::tables::Stopwatch;
use std::collections::VecDeque;
use std::pin::Pin;
use std::task::Context;
use std::time::Duration;
use tokio::time::{Sleep, sleep};

/// The pause between two full turns. A timer fires only after the runtime has polled the sockets.
const REST: Duration = Duration::from_millis(1);

/// A batch that waits for a later turn.
#[derive(Debug)]
pub(super) enum Deferred {
    SameThread(Submitted),
    Remote(Execute),
}

/// Returns whether a batch runs at once, even if earlier ones are deferred. These batches are short and change
/// no data, and their senders give up within seconds. For example, a node needs catalog reads to keep
/// accepting logins.
#[cold]
pub(super) fn skips_queue(batch: &Batch) -> bool {
    batch.len() == 1
        && [READ_CATALOG, KILL, REVOKE].contains(&batch.head(0).code)
        && enabled(Rule::ControlBatchesSkipTheQueue)
}

/// The current turn, and the batches that did not fit into it.
#[derive(Debug)]
pub(super) struct Turn {
    stopwatch: Stopwatch,
    /// The stopwatch's reading at which the turn is over, once it has had a batch.
    end: Option<u64>,
    rest: Option<Pin<Box<Sleep>>>,
    /// The batches in order of arrival. An abandoned batch stays here until its turn comes.
    deferred: VecDeque<Deferred>,
}

impl Turn {
    pub(super) fn new(stopwatch: Stopwatch) -> Turn {
        Turn { stopwatch, end: None, rest: None, deferred: VecDeque::new() }
    }

    /// Returns whether a new batch may run now. If not, the caller must [defer](Turn::defer) it.
    #[inline]
    pub(super) fn admits(&mut self) -> bool {
        self.deferred.is_empty() && self.has_time()
    }

    pub(super) fn defer(&mut self, batch: Deferred) {
        self.deferred.push_back(batch);
    }

    /// Returns the oldest deferred batch, if it may run now. Wakes `task` when a rest has ended.
    #[inline]
    pub(super) fn resume(&mut self, task: &mut Context<'_>) -> Option<Deferred> {
        self.rest.take_if(|rest| rest.as_mut().poll(task).is_ready());
        (!self.deferred.is_empty() && self.has_time()).then(|| self.deferred.pop_front())?
    }

    /// Ends the turn, and starts a rest if it has deferred a batch.
    #[inline]
    pub(super) fn end(&mut self, task: &mut Context<'_>) {
        self.end = None;
        if self.rest.is_none() && !self.deferred.is_empty() {
            let rest = self.rest.insert(Box::pin(sleep(REST)));
            if rest.as_mut().poll(task).is_ready() {
                task.waker().wake_by_ref();
            }
        }
    }

    #[inline]
    fn has_time(&mut self) -> bool {
        self.rest.is_none() && {
            let now = (self.stopwatch)();
            let length = limit(TURN_NS as usize, 2_000_000) as u64;
            now < *self.end.get_or_insert(now + length) || !enabled(Rule::TurnsAreBounded)
        }
    }
}
