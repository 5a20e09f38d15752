//! The submission queue between a worker thread's Sessions (one per client) and its Bucket, which
//! executes their commands.
//!
//! A client that does not pipeline produces batches of one command. But many Sessions read in the
//! same turn of the event loop, and their batches can be served together. Each Session submits its
//! batch, the first one wakes the Bucket, and the Bucket takes the whole queue. This saves a
//! message and a channel per command, and lets the CPU cache misses of many single commands overlap
//! as in one long batch.
//!
//! The queue is confined to one thread and needs no synchronisation. Batches for other threads and
//! nodes are sent as [`Execute`](crate::actors::messages::execute::Execute).

use quorate_batch::{Batch, Replies};
use quorate_cluster::presence::Period;
use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// The batches waiting for the Bucket on the same thread.
#[derive(Debug, Default)]
pub struct SubmissionQueue {
    submitted: RefCell<Vec<Submitted>>,
    /// The waker of the Bucket's task.
    bucket: OnceCell<Waker>,
}

/// A batch in the queue.
#[derive(Debug)]
pub struct Submitted {
    /// The operations.
    pub batch: Batch,
    /// An empty buffer for their replies.
    pub replies: Replies,
    /// The slot that receives the result.
    pub slot: Rc<Slot>,
}

/// The result of a submitted batch.
#[derive(Debug)]
pub struct Served {
    /// The operations, returned so that their buffers can be reused.
    pub batch: Batch,
    /// The replies. There may be fewer than operations, if the reply size limit was reached.
    pub replies: Replies,
    /// The time from the start of the batch's execution to its replies.
    pub took: Duration,
    /// `took`, plus the time spent behind the earlier batches in the queue.
    pub waited: Duration,
}

/// A Session's slot for the result of its batch. A Session has at most one batch in the queue.
#[derive(Debug, Default)]
pub struct Slot {
    /// The period in which the client sent its current requests.
    pub period: Cell<Period>,
    served: RefCell<Option<Served>>,
    waker: RefCell<Option<Waker>>,
}

impl SubmissionQueue {
    /// Queues a batch, and wakes the Bucket if the queue was empty.
    #[inline]
    pub fn submit(&self, submitted: Submitted) {
        let mut all = self.submitted.borrow_mut();
        all.push(submitted);
        if let Some(bucket) = self.bucket.get().filter(|_| all.len() == 1) {
            bucket.wake_by_ref();
        }
    }

    /// Returns whether a batch is queued. Only the Bucket may call this, because the first caller's
    /// task is the one that all submissions wake.
    #[inline]
    pub fn poll(&self, context: &Context<'_>) -> Poll<()> {
        self.bucket.get_or_init(|| context.waker().clone());
        if self.submitted.borrow().is_empty() { Poll::Pending } else { Poll::Ready(()) }
    }

    /// Takes all queued batches, and reuses `empty` as the new queue.
    pub fn swap(&self, empty: Vec<Submitted>) -> Vec<Submitted> {
        debug_assert!(empty.is_empty());
        self.submitted.replace(empty)
    }
}

impl Slot {
    /// Stores the result and wakes the Session.
    #[inline]
    pub fn complete(&self, served: Served) {
        let before = self.served.replace(Some(served));
        debug_assert!(before.is_none(), "a Session has at most one batch in the submission queue");
        if let Some(waker) = &*self.waker.borrow() {
            waker.wake_by_ref();
        }
    }

    /// Takes the result, or registers `context` to be woken when it arrives.
    #[inline]
    pub fn poll(&self, context: &Context<'_>) -> Poll<Served> {
        if let Some(served) = self.served.take() {
            return Poll::Ready(served);
        }
        let mut waker = self.waker.borrow_mut();
        if !waker.as_ref().is_some_and(|known| known.will_wake(context.waker())) {
            *waker = Some(context.waker().clone());
        }
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slot_yields_result_once() {
        let slot = Slot::default();
        let context = Context::from_waker(Waker::noop());
        assert!(slot.poll(&context).is_pending());
        let (batch, replies) = (Batch::new(), Replies::default());
        let took = Duration::from_micros(3);
        slot.complete(Served { batch, replies, took, waited: took });
        match slot.poll(&context) {
            Poll::Ready(served) => assert_eq!(served.took, Duration::from_micros(3)),
            Poll::Pending => panic!("the batch was submitted"),
        }
        assert!(slot.poll(&context).is_pending());
    }
}
