//! The Bucket's part in the node's memory accounting. The core decides when to reject or evict.

use super::Bucket;
use crate::actors::messages::bucket::RemoteCacheRooms;
use crate::actors::messages::peer::SendPacket;
use actix::{Context, Handler};
use quorate_base::ids::{Now, TableIndex, TableSet};
use quorate_commands::settings::Settings;
use quorate_partition::bucket::memory::{MemoryLimits, MemoryUsage, TableLimit};
use quorate_sys::memory::{IdleDetector, release_free_memory};
use quorate_wire::Packet;

/// The state of a Bucket's exchange of measurements with the node's other Buckets.
#[derive(Debug, Default)]
pub(super) struct MemoryMeter {
    /// The usage that this Bucket last added to the node's total.
    published: MemoryUsage,
    /// The version of the node's total on which the core's budget is based.
    version: u64,
    idle: IdleDetector,
}

impl Bucket {
    /// Applies the memory limits and eviction policies in `settings`.
    pub(super) fn set_memory_limits(&mut self, settings: &Settings) {
        let (available, node) = (self.setup.available_memory, settings.size("maxmemory"));
        let mut limits = MemoryLimits { available, node, ..Default::default() };
        for (table, limit) in TableIndex::all().zip(&mut limits.tables) {
            let (bytes, policy) = settings.table_memory(table);
            *limit = TableLimit { bytes, policy };
        }
        self.core.memory.set_limits(&mut self.core.partitions, limits);
        self.measure_memory();
    }

    /// Updates this Bucket's contribution to the node's total.
    pub(super) fn measure_memory(&mut self) {
        self.core.memory.set_ceiling(self.setup.memory.ceiling());
        let usage = self.core.memory.measure(&mut self.core.partitions);
        self.setup.memory.update(&self.memory.published, &usage);
        self.memory.published = usage;
        self.read_other_usage();
    }

    /// Sends the room in this node's replicated caches to the other nodes, whose leaders fill them.
    /// Only the first Bucket does this.
    pub(super) fn send_cache_rooms(&self) {
        let Some(worker) = self.worker.as_ref().filter(|worker| worker.routes.is_own(0)) else {
            return;
        };
        let rooms = self.core.memory.cache_rooms(&self.core.partitions);
        let links = if rooms.is_empty() { Vec::new() } else { worker.router.links() };
        for (_, peer) in links {
            // The next tick replaces a report that does not fit in the mailbox.
            let _ = peer.try_send(SendPacket(Packet::CacheRooms(rooms.clone())));
        }
    }

    /// Updates the core's memory budget, which other Buckets may have consumed, and returns the
    /// current time.
    #[inline]
    pub(super) fn refresh_budget(&mut self) -> Now {
        if self.core.memory.budget().needs_measurement() {
            self.measure_memory();
        } else if self.setup.memory.version() != self.memory.version {
            self.read_other_usage();
        }
        let now = self.now();
        let Some(alarm) = self.worker.as_ref().map(|worker| &worker.router.memory_alarm) else {
            return now;
        };
        let (scope, short_of_disk) = (alarm.scope(self.epoch + now.mono), alarm.disk_alarm());
        if scope.is_some() || !short_of_disk.is_empty() {
            self.core.memory.forbid_growth(scope, short_of_disk);
            // The next call must restore the budget if the alarm has ended.
            self.memory.version = u64::MAX;
        }
        now
    }

    fn read_other_usage(&mut self) {
        self.memory.version = self.setup.memory.version();
        self.core.memory.set_other_usage(self.setup.memory.without(&self.memory.published));
        let mut full = TableSet::default();
        let is_full = |table: &TableIndex| self.core.memory.budget().is_full(*table);
        TableIndex::all().filter(is_full).for_each(|table| full.insert(table));
        if let Some(worker) = &self.worker {
            worker.full_tables.set(full);
        }
    }

    /// Returns memory left over from a burst to the OS when the Bucket is idle. At the memory
    /// limit, does so periodically even while the Bucket is busy.
    pub(super) fn release_memory(&mut self, mono: u64) {
        let scarce = self.core.memory.is_full() || self.setup.memory.ceiling().is_some();
        if self.memory.idle.is_due(mono, scarce) {
            let counts = self.core.counts();
            let work = counts.operations + counts.expired + counts.evicted;
            if self.memory.idle.check(mono, work, scarce) {
                release_free_memory();
            }
        }
    }
}

impl Handler<RemoteCacheRooms> for Bucket {
    type Result = ();

    fn handle(&mut self, RemoteCacheRooms(node, rooms): RemoteCacheRooms, _: &mut Context<Self>) {
        let now = self.now();
        rooms.into_iter().for_each(|room| self.core.memory.on_cache_room(node, room, now));
    }
}
