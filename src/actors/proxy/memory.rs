//! The memory of a proxy's clients. Above the limit, the client with the largest buffers is disconnected,
//! even if it is idle and another one has just grown.

use std::collections::BTreeMap;
use std::task::Waker;

/// The size in bytes of the buffers that a client can always have.
const EXEMPT_BYTES: usize = 128 << 10;

/// One client's part of the memory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BufferCharge {
    bytes: usize,
    client: u64,
}

#[derive(Default)]
pub(super) struct BufferBudget {
    pub total: usize,
    limit: usize,
    clients: u64,
    /// The tasks of the clients that are not exempt, smallest first.
    large: BTreeMap<BufferCharge, Waker>,
}

impl BufferBudget {
    pub(super) fn new(limit: usize) -> BufferBudget {
        BufferBudget { limit, ..BufferBudget::default() }
    }

    /// Returns the charge of a new client.
    pub(super) fn open(&mut self) -> BufferCharge {
        self.clients += 1;
        BufferCharge { bytes: 0, client: self.clients }
    }

    /// Changes a client's charge, and wakes the next victim.
    pub(super) fn set(&mut self, charge: &mut BufferCharge, bytes: usize, task: &Waker) {
        if charge.bytes == bytes {
            return;
        }
        self.large.remove(charge);
        (self.total, charge.bytes) = (self.total - charge.bytes + bytes, bytes);
        if bytes > EXEMPT_BYTES {
            self.large.insert(*charge, task.clone());
        }
        self.victim().into_iter().for_each(|(_, task)| task.wake_by_ref());
    }

    /// Returns whether this client must be disconnected now.
    pub(super) fn is_victim(&self, charge: &BufferCharge) -> bool {
        self.victim().is_some_and(|(victim, _)| victim == charge)
    }

    fn victim(&self) -> Option<(&BufferCharge, &Waker)> {
        (self.total > self.limit).then(|| self.large.last_key_value())?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_client_is_the_victim_and_not_the_latest() {
        let mut budget = BufferBudget::new(10 << 20);
        let (mut idle, mut busy) = (budget.open(), budget.open());
        budget.set(&mut idle, 9 << 20, Waker::noop());
        assert!(!budget.is_victim(&idle));
        budget.set(&mut busy, 2 << 20, Waker::noop());
        assert!(budget.is_victim(&idle) && !budget.is_victim(&busy));
        budget.set(&mut idle, 0, Waker::noop());
        assert!(!budget.is_victim(&busy));
    }
}
