//! The disk alarm, which rejects the writes that add data. It starts early, so that the log still
//! has room for deletions.
//!
//! A node exits when its log cannot grow. The cluster can survive that, so one full disk must not
//! stop all writes. A table rejects new data only if one of its partitions would lose its quorum
//! without the nodes whose disks are nearly full.
//!
//! Take replicas on nodes 1, 2 and 3. If only node 3 is nearly full, writes continue. If node 2
//! also fills up or is down, `SET` fails and `DEL` still works.
//!
//! A node with a nearly full disk broadcasts that periodically. Each node derives the alarm from
//! these reports.

use super::MapStore;
use crate::actors::messages::bucket::Pinned;
use crate::actors::wal_writer::FreeSpace;
use actix::{Context, StreamHandler};
use quorate_base::ids::NodeId;
use quorate_cluster::map::{MapMessage, edit};
use quorate_console::health::numbered;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// The time for which a node's report counts.
const REPORT_TIME: Duration = Duration::from_secs(3);

/// The time between two rounds of snapshots on a nearly full disk. A deleted key occupies the disk
/// until its partition's next snapshot, and a few deletions alone would not cause one.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(5);

/// A new measurement of this node's disk is available.
pub(super) struct DiskMeasured;

impl MapStore {
    /// Records that a node's disk is nearly full.
    pub(super) fn on_full_disk(&mut self, node: NodeId) {
        self.full_disks.insert(node, Instant::now());
        self.update_disk_alarm();
    }

    /// Requests a snapshot of each partition that has changed, unless it has done so recently.
    fn compact(&mut self) {
        if self.compacted.is_none_or(|at| at.elapsed() >= COMPACTION_INTERVAL) {
            self.compacted = Some(Instant::now());
            for bucket in self.router.iter().flat_map(|router| &router.buckets) {
                bucket.do_send(Pinned(self.known.placement.partitions().collect()));
            }
        }
    }

    fn update_disk_alarm(&mut self) {
        let Some(alarm) = self.router.as_ref().map(|router| &router.memory) else { return };
        self.full_disks.retain(|_, reported| reported.elapsed() < REPORT_TIME);
        let full: BTreeSet<NodeId> = self.full_disks.keys().copied().collect();
        let tables = edit::tables_that_need(&self.known, &full, self.controller.reachable());
        match (alarm.set_disk_alarm(tables) == tables, tables.is_empty()) {
            (true, _) => {}
            (false, true) => log::info!(target: "node", "the disk alarm has ended"),
            (false, false) => log::warn!(
                target: "node",
                "disk alarm: rejecting writes that add data to {}; grow the volume of {}, or delete keys",
                numbered("table", tables.iter().map(u8::from)),
                numbered("node", full.iter().map(|node| node.0))
            ),
        }
    }
}

impl StreamHandler<DiskMeasured> for MapStore {
    fn handle(&mut self, _: DiskMeasured, _: &mut Context<Self>) {
        let (usage, segment) =
            (*self.setup.disk_usage.borrow(), self.setup.config.replication.segment);
        let log = self.router.as_ref().and_then(|router| router.log.as_ref());
        if let Some((log, usage)) = log.zip(usage) {
            log.do_send(FreeSpace(usage.headroom(segment)));
        }
        if usage.is_some_and(|usage| usage.is_nearly_full(segment)) {
            self.compact();
            self.broadcast(&MapMessage::DiskNearlyFull);
            self.on_full_disk(self.own());
        } else if !self.full_disks.is_empty() {
            self.full_disks.remove(&self.own());
            self.update_disk_alarm();
        }
    }

    /// Keeps the actor running. The measurements end only when the node stops.
    fn finished(&mut self, _: &mut Context<Self>) {}
}
