//! Decides whether a node that does not respond is busy or hung.
//!
//! One command can occupy a worker thread, or the thread of the write-ahead log, for seconds. The
//! node then sends no heartbeats. A failover would not help: the other replicas must apply the same
//! write, and a read would be retried on the next leader. So a separate thread samples these
//! threads and reports the node as *busy*, which makes the other nodes wait. Commands need not
//! cooperate.
//!
//! A thread is *stalled* if it has not answered a probe within one sampling period.
//!
//! | Stalled thread | Busy | Hung |
//! | --- | --- | --- |
//! | Worker | while it uses CPU time | after an election timeout without CPU time |
//! | Log | during a large write, for 1 s of waiting per 8 MiB | while it waits beyond that |
//!
//! A node with a hung worker is not reported as busy, so the usual timeouts cause a failover. That
//! worker's clients would wait forever, so the node exits if the worker stays blocked.
//!
//! The node also exits if the log stays blocked, as CockroachDB does after a disk stall. A leader
//! that has no possible successor can neither commit nor reject its pending writes, so they would
//! get no reply.

/// The number of thread samples per election timeout, which sets the sampling period. A stall is
/// reported within two periods.
const SAMPLES: u64 = 8;

/// The bounds of the sampling period, in ms.
const PERIOD_MS_MIN: u64 = 10;
const PERIOD_MS_MAX: u64 = 100;

/// The node exits when a worker has been hung for this long, in ms.
const HUNG_MS_MAX: u64 = 10_000;

/// The node exits when the log has been blocked for this long, in ms, beyond the time for large
/// writes.
const DISK_HUNG_MS_MAX: u64 = 20_000;

/// The node is not ready when the log has been blocked for this long, in ms, beyond the time for
/// large writes.
const DISK_UNREADY_MS: u64 = 5_000;

/// The throughput that a working disk is assumed to have: 8 MiB/s. It determines how long a large
/// write may take before the log counts as hung.
const DISK_BYTES_PER_MS: u64 = (8 << 20) / 1_000;

/// A write to the log is large from this size on. A smaller write gives the disk no extra time.
pub const LARGE_WRITE_BYTES: u64 = 1 << 20;

/// The state of one thread during a sampling period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThreadSample {
    /// The thread answered its probe.
    Responsive,
    /// The thread is stalled, and used CPU time.
    Running,
    /// The thread is stalled, and used no CPU time.
    Blocked,
}

/// The reason why a node is busy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BusyCause {
    /// A worker thread is in a long computation.
    Worker,
    /// The log is writing or syncing a large amount. A worker may be busy too.
    Disk,
}

/// A detector that decides from periodic thread samples whether a node is busy, so that peers
/// should wait, or hung, so that it must fail over or exit.
#[derive(Debug)]
pub struct Watchdog {
    election_ms: u64,
    /// For each worker: how long it has been blocked without interruption, in ms.
    blocked_ms: Vec<u64>,
    /// How much longer the log may wait for a large write and still count as busy rather than hung,
    /// in ms.
    disk_allowance_ms: u64,
    /// How long the log has been blocked without interruption and without an allowance, in ms.
    disk_blocked_ms: u64,
}

impl Watchdog {
    /// Creates the watchdog of a node with this number of worker threads.
    pub fn new(workers: usize, election_ms: u64) -> Watchdog {
        let blocked_ms = vec![0; workers];
        Watchdog { election_ms, blocked_ms, disk_allowance_ms: 0, disk_blocked_ms: 0 }
    }

    /// Returns the interval at which [`Watchdog::sample`] must be called, in ms.
    pub fn period_ms(&self) -> u64 {
        (self.election_ms / SAMPLES).clamp(PERIOD_MS_MIN, PERIOD_MS_MAX)
    }

    /// Records that the log has begun a large write. The log may then stall for 1 s per 8 MiB and
    /// count as busy rather than hung.
    pub fn large_write(&mut self, bytes: u64) {
        self.disk_allowance_ms = self.disk_allowance_ms.max(bytes / DISK_BYTES_PER_MS);
    }

    /// Returns whether the log has been blocked for an election timeout. Such a disk deposes
    /// leaders.
    pub fn is_disk_slow(&self) -> bool {
        self.disk_blocked_ms >= self.election_ms
    }

    /// Returns whether the log has been blocked for 5 s. The node then fails its readiness check.
    pub fn is_disk_stalled(&self) -> bool {
        self.disk_blocked_ms >= DISK_UNREADY_MS
    }

    /// Returns whether the log has been hung for 20 s. The node must then exit.
    pub fn is_disk_dead(&self) -> bool {
        self.disk_blocked_ms >= self.election_ms + DISK_HUNG_MS_MAX
    }

    /// Returns whether a worker thread is hung, so that the peers no longer wait for this node.
    pub fn has_hung_worker(&self) -> bool {
        self.blocked_ms.iter().any(|blocked_ms| *blocked_ms >= self.election_ms)
    }

    /// Returns the index of a worker thread that has been hung for 10 s, if any. The node must then
    /// exit.
    pub fn dead_worker(&self) -> Option<usize> {
        self.blocked_ms.iter().position(|blocked_ms| *blocked_ms >= self.election_ms + HUNG_MS_MAX)
    }

    /// Records the samples of one period, and returns the cause if the node is busy. Returns `None`
    /// both if the node is responsive and if a worker is hung, so that peers do not wait for a hung
    /// node.
    pub fn sample(&mut self, workers: &[ThreadSample], log: ThreadSample) -> Option<BusyCause> {
        let period_ms = self.period_ms();
        for (blocked_ms, sample) in self.blocked_ms.iter_mut().zip(workers) {
            *blocked_ms =
                if *sample == ThreadSample::Blocked { *blocked_ms + period_ms } else { 0 };
        }
        if log != ThreadSample::Running {
            self.disk_allowance_ms = self.disk_allowance_ms.saturating_sub(period_ms);
        }
        let is_overdue = log == ThreadSample::Blocked && self.disk_allowance_ms == 0;
        self.disk_blocked_ms = if is_overdue { self.disk_blocked_ms + period_ms } else { 0 };
        if self.has_hung_worker() {
            return None;
        }
        if log != ThreadSample::Responsive && self.disk_allowance_ms > 0 {
            return Some(BusyCause::Disk);
        }
        workers.iter().any(|one| *one != ThreadSample::Responsive).then_some(BusyCause::Worker)
    }
}

#[cfg(test)]
mod tests {
    use super::ThreadSample::{Blocked, Responsive, Running};
    use super::*;

    /// Repeats the same samples for at most an hour, and returns how long the node is busy, in ms.
    fn busy_ms(watchdog: &mut Watchdog, workers: [ThreadSample; 2], log: ThreadSample) -> u64 {
        let period_ms = watchdog.period_ms();
        let periods = 0..3_600_000 / period_ms;
        periods.take_while(|_| watchdog.sample(&workers, log).is_some()).count() as u64 * period_ms
    }

    #[test]
    fn a_running_worker_is_busy_without_limit() {
        let mut watchdog = Watchdog::new(2, 600);
        assert_eq!(busy_ms(&mut watchdog, [Responsive, Responsive], Responsive), 0);
        assert_eq!(busy_ms(&mut watchdog, [Responsive, Running], Responsive), 3_600_000);
    }

    #[test]
    fn a_blocked_worker_is_hung_even_if_another_is_running() {
        let mut watchdog = Watchdog::new(2, 600);
        assert_eq!(busy_ms(&mut watchdog, [Blocked, Running], Responsive), 525);
        assert_eq!(watchdog.sample(&[Running; 2], Responsive), Some(BusyCause::Worker));
    }

    #[test]
    fn a_worker_is_dead_after_10_s_without_any_cpu_time() {
        let mut watchdog = Watchdog::new(2, 600);
        for _ in 0..2 {
            watchdog.sample(&[Running; 2], Responsive);
            for _ in 0..10_600 / watchdog.period_ms() {
                watchdog.sample(&[Running, Blocked], Responsive);
            }
            assert_eq!(watchdog.dead_worker(), None);
        }
        watchdog.sample(&[Running, Blocked], Responsive);
        assert_eq!(watchdog.dead_worker(), Some(1));
    }

    #[test]
    fn a_disk_gets_time_in_proportion_to_the_write() {
        let mut watchdog = Watchdog::new(2, 600);
        assert_eq!(busy_ms(&mut watchdog, [Responsive; 2], Blocked), 0);
        watchdog.large_write(64 << 20);
        assert_eq!(watchdog.sample(&[Running; 2], Running), Some(BusyCause::Disk));
        assert_eq!(busy_ms(&mut watchdog, [Responsive; 2], Blocked), 7_950);
    }

    #[test]
    fn an_unused_disk_allowance_expires() {
        let mut watchdog = Watchdog::new(2, 600);
        watchdog.large_write(8 << 20);
        (0..14).for_each(|_| assert_eq!(watchdog.sample(&[Responsive; 2], Responsive), None));
    }

    #[test]
    fn the_disk_is_dead_after_20_s_beyond_the_allowance() {
        let mut watchdog = Watchdog::new(1, 600);
        let block_for = |watchdog: &mut Watchdog, ms: u64| {
            for _ in 0..ms / watchdog.period_ms() {
                watchdog.sample(&[Responsive], Blocked);
            }
            (watchdog.is_disk_slow(), watchdog.is_disk_dead())
        };
        assert_eq!(block_for(&mut watchdog, 20_000), (true, false));
        watchdog.sample(&[Responsive], Responsive);
        watchdog.large_write(80 << 20);
        assert_eq!(block_for(&mut watchdog, 10_000), (false, false));
        assert_eq!(block_for(&mut watchdog, 20_000), (true, false));
        assert_eq!(block_for(&mut watchdog, 1_000), (true, true));
    }

    #[test]
    fn the_disk_is_stalled_from_5_s_until_it_responds() {
        let mut watchdog = Watchdog::new(1, 800);
        for _ in 0..5_000 / watchdog.period_ms() {
            assert!(!watchdog.is_disk_stalled());
            watchdog.sample(&[Responsive], Blocked);
        }
        assert!(watchdog.is_disk_stalled());
        watchdog.sample(&[Responsive], Responsive);
        assert!(!watchdog.is_disk_stalled());
    }
}
