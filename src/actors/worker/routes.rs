//! A worker thread's copy of the routes, so that routing a command reads no shared memory.

use crate::actors::router::Router;
use quorate_base::ids::PartitionId;
use quorate_base::partition_map::PartitionMap;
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
    of: PartitionMap<u16>,
    /// The number of destinations, which exceeds every element of `of`.
    destinations: usize,
}

impl Cached {
    fn new(router: &Router) -> Cached {
        // The epoch is read first and the number last, because both only increase.
        let (epoch, of) = (router.topology.epoch(), router.routes());
        Cached { epoch, of, destinations: router.destinations() }
    }
}

impl Routes {
    pub(super) fn new(router: Arc<Router>, own: usize) -> Routes {
        let cached = Cached::new(&router);
        Routes { router, own, cached: RefCell::new(cached) }
    }

    /// Refreshes the cached routes if the topology has changed. Returns the number of destinations.
    #[inline]
    pub fn refresh(&self) -> usize {
        let epoch = self.router.topology.epoch();
        let mut routes = self.cached.borrow_mut();
        if routes.epoch != epoch {
            *routes = Cached::new(&self.router);
        }
        routes.destinations
    }

    /// Returns the cached destination of a partition.
    #[inline(always)]
    pub fn of(&self, partition: PartitionId) -> u16 {
        // The local Bucket rejects a partition that is closed, or newer than the cache.
        self.cached.borrow().of.get(partition).copied().unwrap_or(self.own as u16)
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
