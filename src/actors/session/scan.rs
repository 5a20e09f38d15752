//! Commands that visit the partitions in sequence: `SCAN`, `KEYS` and `RANDOMKEY`.

use super::{Session, cluster_mode};
use crate::actors::executor::ReplyLimit;
use quorate_commands::reply::Reply;
use quorate_commands::scan::ClusterScan;
use std::io;

impl Session {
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
        loop {
            let (parts, recorder) = (scan.parts(), self.state.recorder(false));
            if parts.is_empty() {
                return Ok(());
            }
            for replies in
                self.executor.run_divided(scan, parts, ReplyLimit::None, recorder).await?
            {
                scan.on_reply(replies.get(0));
            }
            self.charge(scan.memory())?;
            // Tasks that keep waking each other run dozens of times before the runtime polls the
            // sockets. Yielding waits for that poll.
            tokio::task::yield_now().await;
        }
    }
}
