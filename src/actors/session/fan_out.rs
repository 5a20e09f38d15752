//! Sends the operations of one command to partitions: to all in parallel, to each in sequence, or
//! to a single one.

use super::executor::ReplyLimit;
use super::statistics::Recorder;
use super::{Session, cluster_mode};
use quorate_base::ids::PartitionId;
use quorate_batch::{Batch, OpHead, Replies};
use quorate_commands::is_replaced;
use quorate_commands::plan::ReplyLayout;
use quorate_commands::reply::Reply;
use quorate_commands::scan::ClusterScan;
use std::io;

impl Session {
    /// Executes each partition's batch and appends the merged reply.
    pub(super) async fn fan_out(
        &mut self,
        batches: Vec<(PartitionId, Batch)>,
        layout: ReplyLayout,
        out: &mut Vec<u8>,
    ) -> io::Result<()> {
        let mut owners = Vec::new();
        for (owner, (partition, batch)) in batches.iter().enumerate() {
            let destination = self.executor.lane_of(*partition);
            self.executor.round.ops(destination, batch);
            owners.extend(std::iter::repeat_n(owner, batch.len()));
        }
        let mut replies: Vec<Replies> = batches.iter().map(|_| Replies::default()).collect();
        let keep = |place: usize, reply: &[u8]| replies[owners[place]].push(reply);
        let limit =
            ReplyLimit::Merged.for_reads(batches.iter().flat_map(|(_, batch)| batch.heads()));
        self.executor.is_partial = true;
        self.executor.run(limit, Recorder::Parts(&self.state), keep).await?;
        self.executor.is_partial = false;
        layout.merge(&replies, &mut Reply::new(out, self.state.client.resp3));
        Ok(())
    }

    /// Executes one operation on its partition's leader and appends the reply.
    pub(super) async fn execute_one<'a>(
        &mut self,
        head: OpHead,
        args: impl IntoIterator<Item = &'a [u8]>,
        out: &mut Vec<u8>,
    ) -> io::Result<()> {
        let destination = self.executor.lane_of(head.partition);
        self.executor.round.op(destination, head, args);
        let keep = |_, reply: &[u8]| out.extend_from_slice(reply);
        self.executor.run(ReplyLimit::None, Recorder::Parts(&self.state), keep).await
    }

    /// Runs a command that visits partitions in sequence. Appends the start of its reply, and
    /// returns the pages that must be written after it.
    pub(super) async fn scan_in_pages(
        &mut self,
        mut scan: ClusterScan,
        out: &mut Vec<u8>,
    ) -> io::Result<Vec<Vec<u8>>> {
        self.worker.statistics.counters.borrow_mut().transactions += 1;
        if self.state.client.is_cluster_mode {
            scan.restrict(cluster_mode::share(&self.worker));
        }
        self.run_scan(&mut scan).await?;
        let pages = scan.take_pages();
        scan.finish(&mut Reply::new(out, self.state.client.resp3));
        Ok(if self.mute { Vec::new() } else { pages })
    }

    /// Runs the steps of a cluster scan. Other clients are served between steps.
    pub(super) async fn run_scan(&mut self, scan: &mut ClusterScan) -> io::Result<()> {
        self.scans += 1;
        let seed = [self.worker.node.stats().now.0, self.state.client.id, self.scans]
            .map(u64::to_le_bytes);
        scan.seed(self.worker.setup.hasher.digest(seed.as_flattened()));
        let mut batch = Batch::new();
        while let Some(partition) = scan.step(&mut batch) {
            let destination = self.executor.lane_of(partition);
            self.executor.round.ops(destination, &batch);
            batch.clear();
            let keep = |_, reply: &[u8]| match is_replaced(reply) {
                true => scan.follow_partitions(&self.worker.setup.slot_map),
                false => scan.on_reply(reply),
            };
            self.executor.is_partial = true;
            self.executor.run(ReplyLimit::None, Recorder::Parts(&self.state), keep).await?;
            self.executor.is_partial = false;
            self.charge(scan.memory())?;
            // Tasks that keep waking each other run dozens of times before the runtime polls the
            // sockets. Yielding waits for that poll.
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}
