//! Commands that visit the partitions in sequence: `SCAN`, `KEYS` and `RANDOMKEY`.

use super::{Session, cluster_mode};
use crate::actors::executor::ReplyLimit;
use quorate_commands::reply::Reply;
use quorate_commands::scan::{ClusterScan, ScanRun};
use std::io;

impl Session {
    /// Runs a command that visits partitions in sequence, together with any short scans that follow it in the
    /// input. Appends the replies, and returns the pages of `KEYS` that must be written after them.
    pub(super) async fn scan_in_pages(
        &mut self,
        mut scan: ClusterScan,
        out: &mut Vec<u8>,
    ) -> io::Result<Vec<Vec<u8>>> {
        if self.state.client.is_cluster_mode {
            scan.restrict(cluster_mode::share(&self.worker));
        }
        let mut run = ScanRun::new(scan);
        self.peek_run(None, |spec, argv, place| run.push(spec, argv, place));
        self.worker.statistics.counters.borrow_mut().transactions += run.scans.len() as u64;
        self.run_scans(&mut run).await?;
        let pages = run.scans[0].take_pages();
        for (index, scan) in run.scans.into_iter().enumerate() {
            let start = out.len();
            scan.finish(&mut Reply::new(out, self.state.client.resp3));
            if index > 0 {
                self.skip_answered(&out[start..]);
            }
        }
        self.input.consume();
        Ok(if self.mute { Vec::new() } else { pages })
    }

    /// Returns a pseudo-random number. Clients cannot predict it, so it can identify a query or a cursor.
    pub(super) fn random(&mut self) -> u64 {
        self.draws += 1;
        let micros = self.worker.clock.micros(tokio::time::Instant::now());
        let seed = [self.worker.setup.lua_seed, micros, self.state.client.id, self.draws]
            .map(u64::to_le_bytes);
        self.worker.setup.hasher.digest(seed.as_flattened())
    }

    /// Runs the steps of cluster scans. Other clients are served between steps.
    pub(super) async fn run_scans(&mut self, run: &mut ScanRun) -> io::Result<()> {
        run.scans.iter_mut().for_each(|scan| scan.seed(self.random()));
        loop {
            let (parts, recorder) = (run.parts(), self.state.recorder(false));
            if parts.is_empty() {
                return Ok(());
            }
            let replies = self.executor.run_divided(run, parts, ReplyLimit::None, recorder).await?;
            run.on_replies(&replies);
            self.charge(run.scans.iter().map(ClusterScan::memory).sum())?;
            // Tasks that keep waking each other run dozens of times before the runtime polls the
            // sockets. Yielding waits for that poll.
            tokio::task::yield_now().await;
        }
    }
}
