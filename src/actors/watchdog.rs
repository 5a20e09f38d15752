//! Samples a node's worker and WAL threads from another thread, and reports when the node is
//! *busy*: delayed by a long command or disk write, but not failed.
//!
//! [`quorate_cluster::watchdog`] makes the decisions. A report goes to this node's workers and to
//! the other nodes, so that they extend their timeouts.

use crate::actors::messages::bucket::DiskBusy;
use crate::actors::messages::peer::SendPacket;
use crate::actors::router::Router;
use crate::actors::thread::Thread;
use crate::actors::wal_writer::Stop;
use crate::metrics::LogCounts;
use quorate_cluster::presence::PresenceEvent;
use quorate_cluster::watchdog::{BusyCause, ThreadSample, Watchdog};
use quorate_wire::Packet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

/// The stalls of a running worker, in ms, during which health checks use the last sample. After that they get no
/// reply, so that a liveness probe can end a worker that never returns.
const COMPUTING_MS: Range<u64> = 200..30_000;

/// A stall is logged when it has lasted this long, in ms.
const STALL_LOGGED_MS: u64 = 5_000;

/// The shortest interval between two warnings about a slow disk.
const SLOW_DISK_LOGGED: Duration = Duration::from_secs(60);

/// A thread that is sampled.
struct Monitored {
    thread: Thread,
    /// The pending probe: a task on the sampled thread. The thread counts as stalled until the task
    /// has run.
    probe: Option<oneshot::Receiver<()>>,
    /// The thread's CPU time at the last sample, in ms. Its growth distinguishes a stalled thread
    /// that is running from one that is blocked.
    cpu_ms: Option<u64>,
    stalled_ms: u64,
}

impl Monitored {
    fn new(thread: Thread) -> Monitored {
        let mut thread = Monitored { cpu_ms: thread.cpu_ms(), thread, probe: None, stalled_ms: 0 };
        thread.send_probe();
        thread
    }

    fn send_probe(&mut self) {
        if self.probe.is_some() {
            return;
        }
        let (answer, probe) = oneshot::channel();
        self.probe = Some(probe);
        self.thread.spawn(async move || {
            // The task resumes after the thread has polled its sockets and timers.
            tokio::task::yield_now().await;
            let _ = answer.send(());
        });
    }

    fn sample(&mut self, period_ms: u64) -> ThreadSample {
        self.probe.take_if(|probe| probe.try_recv().is_ok());
        let before = std::mem::replace(&mut self.cpu_ms, self.thread.cpu_ms());
        self.stalled_ms = if self.probe.is_some() { self.stalled_ms + period_ms } else { 0 };
        match self.probe {
            None => ThreadSample::Responsive,
            Some(_) if self.cpu_ms > before => ThreadSample::Running,
            Some(_) => ThreadSample::Blocked,
        }
    }
}

/// Samples the worker threads and the log's thread until the process exits. Sends a report once per
/// period while the node is busy, and calls `stop` if a worker or the log stays blocked.
pub async fn run(
    router: Arc<Router>,
    workers: Vec<Thread>,
    log: Thread,
    log_counts: Arc<LogCounts>,
    election_timeout: Duration,
    stop: Stop,
) {
    let mut watchdog = Watchdog::new(workers.len(), election_timeout.as_millis() as u64);
    let period_ms = watchdog.period_ms();
    let mut workers: Vec<Monitored> = workers.into_iter().map(Monitored::new).collect();
    let mut log = Monitored::new(log);
    let mut samples = Vec::new();
    let mut warned_at: Option<Instant> = None;
    loop {
        sleep(Duration::from_millis(period_ms)).await;
        samples.clear();
        for (number, worker) in workers.iter_mut().enumerate() {
            let sample = worker.sample(period_ms);
            if (STALL_LOGGED_MS..STALL_LOGGED_MS + period_ms).contains(&worker.stalled_ms) {
                let cause = match sample {
                    ThreadSample::Blocked => "it is blocked",
                    _ => {
                        "it is running a long command or replaying its log, see SLOWLOG afterwards"
                    }
                };
                let stalled_ms = worker.stalled_ms;
                log::warn!(target: "node", "worker thread {number} has not responded for {stalled_ms} ms: {cause}");
            }
            samples.push(sample);
            worker.send_probe();
        }
        watchdog.large_write(log_counts.large_write.swap(0, Ordering::Relaxed));
        let cause = watchdog.sample(&samples, log.sample(period_ms));
        let (is_hung, peers) = (watchdog.has_hung_worker(), router.other_nodes().collect());
        router.notify_presence(PresenceEvent::Sampled { is_hung, peers });
        if let Some(number) = watchdog.dead_worker() {
            let stalled_ms = workers[number].stalled_ms;
            return stop(&format!(
                "worker thread {number} has been blocked for {stalled_ms} ms: check the machine for \
                 swapping or a hung file system, then restart the node"
            ));
        }
        router.is_disk_stalled.store(watchdog.is_disk_stalled(), Ordering::Relaxed);
        let longest_ms = workers.iter().map(|worker| worker.stalled_ms).max().unwrap_or(0);
        router
            .is_computing
            .store(!is_hung && COMPUTING_MS.contains(&longest_ms), Ordering::Relaxed);
        let stalled_ms = log.stalled_ms;
        if watchdog.is_disk_dead() {
            return stop(&format!(
                "the write-ahead log has waited for the disk for {stalled_ms} ms: check the disk, \
                 then restart the node"
            ));
        }
        if watchdog.is_disk_slow() && warned_at.is_none_or(|at| at.elapsed() >= SLOW_DISK_LOGGED) {
            warned_at = Some(Instant::now());
            log::warn!(target: "node", "the write-ahead log has waited for the disk for {stalled_ms} ms: use a faster disk, or raise replication.election_timeout");
        }
        log.send_probe();
        if cause.is_some() {
            // A PeerLink that waits for a busy worker has no link, and its mailbox must not grow.
            router
                .links()
                .iter()
                .for_each(|(_, link)| drop(link.try_send(SendPacket(Packet::Busy))));
            router.notify_busy(router.node);
        }
        if cause == Some(BusyCause::Disk) {
            // A stalled Bucket's mailbox must not grow, and its timers are not running.
            router.buckets.iter().for_each(|bucket| drop(bucket.try_send(DiskBusy)));
        }
    }
}
