//! Polls the sockets once more before a flush that proposes raft entries.
//!
//! An entry costs two appends and three syncs regardless of its size. So before the Bucket closes
//! its open entries, the thread polls its sockets without blocking, and newly arrived requests join
//! the same entries. A flush is deferred at most once.

use std::pin::pin;
use std::task::Context;

/// Tracks whether the current flush has already been deferred.
#[derive(Debug, Default)]
pub(super) struct Linger {
    has_waited: bool,
}

impl Linger {
    /// Returns whether to defer the flush, so that newly arrived requests can join the open raft
    /// entries. Defers only if the flush `proposes` entries, and never twice in a row. The task is
    /// woken after the sockets have been polled.
    pub(super) fn waits(&mut self, proposes: bool, task: &mut Context<'_>) -> bool {
        // The first poll of `yield_now` registers the waker with the runtime, so the future can
        // then be dropped.
        self.has_waited =
            proposes && !self.has_waited && pin!(tokio::task::yield_now()).poll(task).is_pending();
        self.has_waited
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
        let waits = [false, true, true, true, false].map(|open| linger.waits(open, &mut task));
        assert_eq!(waits, [false, true, false, true, false]);
    }

    #[test]
    fn deferred_flush_resumes_after_other_tasks() {
        actix_rt::System::new().block_on(async {
            let turn = actix_rt::spawn(async {
                let (mut linger, other) = (Linger::default(), actix_rt::spawn(async {}));
                let turn = poll_fn(|task| match linger.waits(true, task) {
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
