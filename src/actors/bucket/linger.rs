//! One more look for arrivals before a turn that proposes.
//!
//! An entry costs two appends and three syncs however little it holds. So before the Bucket closes
//! its open entries, its arbiter polls the sockets once more, without waiting: what has come
//! meanwhile goes into the same entries. A turn is put off once at most.

use std::pin::pin;
use std::task::Context;

/// Whether the present turn has been put off.
#[derive(Debug, Default)]
pub(super) struct Linger {
    has_waited: bool,
}

impl Linger {
    /// Whether the turn is put off. If so, the task is woken once the sockets have been polled.
    pub(super) fn waits(&mut self, proposes: bool, task: &mut Context<'_>) -> bool {
        // The first poll of a yield leaves the waker with the runtime; nothing else of it is needed.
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
    fn only_a_turn_that_proposes_is_put_off_and_only_once() {
        let (mut linger, mut task) = (Linger::default(), Context::from_waker(Waker::noop()));
        let waits = [false, true, true, true, false].map(|open| linger.waits(open, &mut task));
        assert_eq!(waits, [false, true, false, true, false]);
    }

    #[test]
    fn a_turn_that_was_put_off_comes_by_itself_after_the_other_tasks() {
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
            assert!(turn.expect("it is woken").expect("it ends"));
        });
    }
}
