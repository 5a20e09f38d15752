//! The node's buffer budgets, from which Sessions obtain shares for large requests and replies.
//!
//! A *share* reserves bytes of a budget, so that large commands take turns at the memory. A share
//! expires after 250 ms, or up to 2 s under memory pressure. A client that stops halfway through a
//! large `SET` therefore delays the other clients only briefly.

use super::governor::NodeMemory;
use quorate_batch::admission::{BufferBudgets, ShareSize};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

/// The time after which a share expires.
const LEASE: Duration = Duration::from_millis(250);

/// The factor by which shares last longer while memory is short, or the clients hold much of it. On
/// an overloaded node, expired shares would otherwise admit requests faster than they finish.
pub(super) const CROWDED_FACTOR: u32 = 8;

/// A node's budgets for the requests and replies that exceed their connections' allowances.
#[derive(Debug)]
pub struct ClientBudgets {
    /// The sizes of the budgets.
    pub sizes: BufferBudgets,
    pub(super) requests: Budget,
    pub(super) replies: Budget,
}

impl ClientBudgets {
    /// Creates budgets that are entirely free.
    pub fn new(sizes: BufferBudgets) -> ClientBudgets {
        let (requests, replies) = (Budget::new(sizes.requests), Budget::new(sizes.replies));
        ClientBudgets { sizes, requests, replies }
    }
}

#[derive(Debug)]
pub(super) struct Budget {
    /// One permit per byte.
    free: Arc<Semaphore>,
    bytes: u32,
}

/// A part of a budget, which is returned on drop.
pub(super) struct Share {
    pub(super) bytes: usize,
    /// Closed once the share has expired.
    pub(super) lease: oneshot::Sender<()>,
}

impl Budget {
    fn new(bytes: u32) -> Budget {
        Budget { free: Arc::new(Semaphore::new(bytes as usize)), bytes }
    }

    /// Obtains a share. A size above the budget takes the whole budget.
    pub(super) async fn acquire(&self, size: ShareSize, memory: &Arc<NodeMemory>) -> Option<Share> {
        let permits = |bytes: usize| bytes.min(self.bytes as usize) as u32;
        let free = || self.free.clone();
        let (permit, bytes) = match free().try_acquire_many_owned(permits(size.preferred)) {
            Ok(permit) => (permit, size.preferred),
            Err(_) if size.required == 0 => return None,
            Err(_) => {
                (free().acquire_many_owned(permits(size.required)).await.ok()?, size.required)
            }
        };
        let (lease, mut returned) = oneshot::channel();
        let memory = memory.clone();
        actix_rt::spawn(async move {
            for _ in 0..CROWDED_FACTOR {
                let is_returned = timeout(LEASE, &mut returned).await.is_ok();
                // Clients are disconnected as soon as memory is short, so slow down before that.
                if is_returned || !(memory.is_short() || memory.is_crowded()) {
                    break;
                }
            }
            drop(permit);
        });
        Some(Share { bytes, lease })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn connection_waits_until_an_earlier_share_is_returned_or_expires() {
        actix_rt::System::new().block_on(async {
            let budget = Budget::new(100);
            let memory = Arc::new(NodeMemory::new(Default::default(), Default::default()));
            let acquire =
                |preferred, required| budget.acquire(ShareSize { preferred, required }, &memory);
            let at_once = |preferred, required| {
                Some(acquire(preferred, required).now_or_never()?.map(|share| share.bytes))
            };
            let first = acquire(60, 10).await;
            assert_eq!(at_once(41, 41), None);
            assert_eq!(at_once(41, 0), Some(None));
            assert_eq!(at_once(41, 40), Some(Some(40)));
            drop(first);

            let _stuck = acquire(usize::MAX, usize::MAX).await;
            assert_eq!(at_once(1, 1), None);
            assert!(acquire(1, 1).await.is_some());
        });
    }
}
