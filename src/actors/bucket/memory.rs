//! The Bucket's part in the node's memory accounting. The core decides when to reject or evict.

use super::Bucket;
use crate::actors::messages::bucket::{Defragment, RemoteMemory};
use crate::actors::messages::peer::SendPacket;
use actix::{Context, Handler, MessageResult};
use quorate_base::ids::{Now, TableIndex, TableSet};
use quorate_batch::refusal::Refusal;
use quorate_commands::settings::Settings;
use quorate_partition::bucket::memory::{MemoryLimits, MemoryUsage, TableLimit};
use quorate_sys::memory::{IdleDetector, release_free_memory};
use quorate_wire::Packet;
use std::sync::atomic::Ordering::Relaxed;

/// The interval in ms between the reports of a node that has plenty of memory.
const REPORT_MS: u64 = 1_000;

/// The state of a Bucket's exchange of measurements with the node's other Buckets.
#[derive(Debug, Default)]
pub(super) struct MemoryMeter {
    /// The usage that this Bucket last added to the node's total.
    published: MemoryUsage,
    /// This Bucket's part of the entries that wait for the archive, in bytes.
    tails: usize,
    /// The version of the node's total on which the core's budget is based.
    version: u64,
    idle: IdleDetector,
    is_alarmed: bool,
    /// The monotonic time in ms at which the next report is due, unless memory is short.
    report_at: u64,
}

impl Bucket {
    /// Applies the memory limits and eviction policies in `settings`.
    pub(super) fn set_memory_limits(&mut self, settings: &Settings) {
        let (available, node) = (self.setup.memory.node, settings.size("maxmemory"));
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
        let (all, before) = (&self.setup.memory.tails, self.memory.tails);
        self.memory.tails =
            self.core.tails.enforce(&mut self.core.partitions, all.load(Relaxed) - before);
        all.fetch_add(self.memory.tails.wrapping_sub(before), Relaxed);
        self.core.memory.set_conditions(self.setup.memory.conditions());
        let usage = self.core.measure_memory();
        self.setup.memory.update(&self.memory.published, &usage);
        self.memory.published = usage;
        self.read_other_usage();
    }

    /// Publishes this Bucket's alarm. The first Bucket also reports the node's memory to the other
    /// nodes, because their leaders' writes consume memory in this node's replicas.
    pub(super) fn report_memory(&mut self, mono: u64) {
        let Some(worker) = &self.worker else { return };
        let (memory, is_alarmed) = (&self.setup.memory, self.core.memory.budget().is_alarmed());
        match (std::mem::replace(&mut self.memory.is_alarmed, is_alarmed), is_alarmed) {
            (false, true) => memory
                .raise_alarm(self.core.memory.fullest_follower().unwrap_or(worker.router.node)),
            (true, false) => memory.end_alarm(),
            _ => {}
        }
        if !worker.routes.is_own(0) {
            return;
        }
        let report = self.core.memory.report(&self.core.partitions);
        let is_known = memory.node.0 > 0;
        let is_urgent = !report.caches.is_empty()
            || is_known && report.grant < memory.node.request_limits().most;
        if is_urgent || is_known && mono >= self.memory.report_at {
            self.memory.report_at = if is_urgent { mono } else { mono + REPORT_MS };
            for (_, peer) in worker.router.links() {
                // The next report replaces one that does not fit in the mailbox.
                let _ = peer.try_send(SendPacket(Packet::Memory(report.clone())));
            }
        }
    }

    /// Measures the tables if this thread may have used up much of their room.
    #[inline]
    pub(super) fn measure_if_outdated(&mut self) {
        if self.core.memory.budget().needs_measurement() {
            self.measure_memory();
        }
    }

    /// Updates the core's memory budget, which other Buckets may have consumed, and returns the
    /// current time.
    #[inline]
    pub(super) fn refresh_budget(&mut self) -> Now {
        self.measure_if_outdated();
        if self.core.memory.set_conditions(self.setup.memory.conditions())
            || self.setup.memory.version() != self.memory.version
        {
            self.read_other_usage();
        }
        self.now()
    }

    fn read_other_usage(&mut self) {
        self.memory.version = self.setup.memory.version();
        self.core.memory.set_other_usage(self.setup.memory.without(&self.memory.published));
        let mut full = TableSet::default();
        let is_full = |table: &TableIndex| {
            self.core.memory.budget().refusal(*table) == Some(Refusal::OutOfMemory)
        };
        TableIndex::all().filter(is_full).for_each(|table| full.insert(table));
        if let Some(worker) = &self.worker {
            worker.full_tables.set(full);
        }
    }

    /// Returns memory left over from a burst to the OS when the Bucket is idle. At the memory
    /// limit, does so periodically even while the Bucket is busy.
    pub(super) fn release_memory(&mut self, mono: u64) {
        let scarce = self.core.memory.is_full() || self.setup.memory.is_short();
        if self.memory.idle.is_due(mono, scarce) {
            let counts = self.core.counts();
            let work = counts.operations + counts.expired + counts.evicted;
            if self.memory.idle.check(mono, work, scarce) {
                release_free_memory();
            }
        }
    }
}

impl Handler<RemoteMemory> for Bucket {
    type Result = ();

    fn handle(&mut self, RemoteMemory(node, report): RemoteMemory, _: &mut Context<Self>) {
        let now = self.now();
        self.core.memory.on_report(&self.core.partitions, node, &report, now);
    }
}

impl Handler<Defragment> for Bucket {
    type Result = MessageResult<Defragment>;

    fn handle(&mut self, Defragment(mut walk): Defragment, _: &mut Context<Self>) -> Self::Result {
        self.core.partitions.relocate(&mut walk);
        // The tables' size decides whether the next step may copy shared blocks.
        self.measure_if_outdated();
        if !walk.is_paused() {
            // Only its own thread can release an empty page that the allocator has kept for reuse.
            release_free_memory();
        }
        MessageResult(walk)
    }
}
