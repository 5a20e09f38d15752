//! Polls the sockets once more before a worker thread's Bucket proposes its raft entries.
//!
//! With three replicas, even a tiny entry can cost two round trips and three disk syncs. So the
//! thread first polls its sockets without blocking, and new requests join the same entries.
//!
//! The Bucket polls a second time if the requests unblock a client of this thread. If client A
//! waits in `BLPOP q 0` and client B sends `RPUSH q x`, the push and the pop then share one entry.
//! A is woken only after the first poll, which reveals whether A has disconnected and would lose
//! `x`.

use std::pin::pin;
use std::task::Context;

/// Counts how often the current flush has been deferred.
#[derive(Debug, Default)]
pub(super) struct Linger {
    waits: u8,
}

impl Linger {
    /// Returns whether to defer the flush, so that further requests can join the open raft entries.
    /// Defers only if the flush `proposes` entries. `wake_clients` returns whether it has woken a
    /// blocked client. The task is woken after the sockets have been polled.
    pub(super) fn waits(
        &mut self,
        proposes: bool,
        wake_clients: impl FnOnce() -> bool,
        task: &mut Context<'_>,
    ) -> bool {
        let expects_more = proposes && (self.waits == 0 || self.waits == 1 && wake_clients());
        // The first poll of `yield_now` registers the waker with the runtime, so the future can
        // then be dropped.
        let waits = expects_more && pin!(tokio::task::yield_now()).poll(task).is_pending();
        self.waits = if waits { self.waits + 1 } else { 0 };
        waits
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;
    use std::task::{Poll, Waker};
    use std::time::Duration;

    #[test]
    fn flush_is_deferred_once_and_only_when_proposing() {
        let (mut linger, mut task) = (Linger::default(), Context::from_waker(Waker::noop()));
        let waits =
            [false, true, true, true, false].map(|open| linger.waits(open, || false, &mut task));
        assert_eq!(waits, [false, true, false, true, false]);
    }

    #[test]
    fn woken_clients_defer_a_flush_once_more() {
        let (mut linger, mut task) = (Linger::default(), Context::from_waker(Waker::noop()));
        assert_eq!(
            [(); 4].map(|()| linger.waits(true, || true, &mut task)),
            [true, true, false, true]
        );
    }

    #[test]
    fn deferred_flush_resumes_after_other_tasks() {
        actix_rt::System::new().block_on(async {
            let turn = actix_rt::spawn(async {
                let (mut linger, other) = (Linger::default(), actix_rt::spawn(async {}));
                let turn = poll_fn(|task| match linger.waits(true, || false, task) {
                    true => Poll::Pending,
                    false => Poll::Ready(other.is_finished()),
                });
                turn.await
            });
            let turn = tokio::time::timeout(Duration::from_secs(30), turn).await;
            assert!(turn.expect("the task is woken").expect("the task finishes"));
        });
    }
}
