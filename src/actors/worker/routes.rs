//! A worker thread's copy of the routes, so that routing a command reads no shared memory.

use crate::actors::router::Router;
use quorate_base::ids::PartitionId;
use std::cell::RefCell;
use std::sync::Arc;

/// The cached destination of each partition.
#[derive(Debug)]
pub struct Routes {
    router: Arc<Router>,
    /// The destination index of this thread's Bucket.
    own: usize,
    cached: RefCell<Cached>,
}

/// The destinations in one topology epoch.
#[derive(Debug)]
struct Cached {
    epoch: u64,
    of: Vec<u16>,
}

impl Routes {
    pub(super) fn new(router: Arc<Router>, own: usize) -> Routes {
        let cached = Cached { epoch: router.topology.epoch(), of: router.routes().collect() };
        Routes { router, own, cached: RefCell::new(cached) }
    }

    /// Refreshes the cached routes if the topology has changed.
    #[inline]
    pub fn refresh(&self) {
        let epoch = self.router.topology.epoch();
        let mut routes = self.cached.borrow_mut();
        if routes.epoch != epoch {
            *routes = Cached { epoch, of: self.router.routes().collect() };
        }
    }

    /// Returns the cached destination of a partition.
    #[inline(always)]
    pub fn of(&self, partition: PartitionId) -> u16 {
        self.cached.borrow().of[partition.index()]
    }

    /// Returns the destination index of this thread's Bucket.
    pub fn own(&self) -> usize {
        self.own
    }

    /// Returns whether a destination is this thread's Bucket.
    #[inline]
    pub fn is_own(&self, destination: usize) -> bool {
        destination == self.own
    }
}
