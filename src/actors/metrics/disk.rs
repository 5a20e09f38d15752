//! Measures the data directory and its file system in the background.
//!
//! A hung disk blocks only the measuring thread. `/metrics` then keeps reporting the last values.

use crate::actors::env::NodeEnv;
use crate::actors::thread::Thread;
use crate::metrics::DiskUsage;
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// The pause between two readings of the free space. `FAST_PERIOD` applies below `AMPLE_BYTES`,
/// which clients could fill within a few seconds.
const PERIOD: Duration = Duration::from_secs(1);
const FAST_PERIOD: Duration = Duration::from_millis(50);
const AMPLE_BYTES: u64 = 2 << 30;

/// The number of readings of the free space for each walk through the data directory.
const READINGS_PER_WALK: u64 = 5;

/// A channel that holds the latest measurement.
pub type LatestDiskUsage = watch::Receiver<Option<DiskUsage>>;

/// The channels of the task that measures the disk. The task ends when no receiver is left.
#[derive(Debug)]
pub struct DiskMonitor {
    /// The measurements.
    pub latest: LatestDiskUsage,
    /// The memory of the largest durable replica in bytes. It is the estimate for the next
    /// snapshot, which may be twice as large as the last one.
    pub(super) largest_replica: watch::Sender<u64>,
}

impl DiskMonitor {
    /// Starts measuring `directory` on `thread`. A log segment has `segment` bytes.
    pub fn start(thread: &Thread, directory: PathBuf, segment: u64, env: NodeEnv) -> DiskMonitor {
        let ((sender, latest), (largest_replica, largest)) =
            (watch::channel(None), watch::channel(0_u64));
        thread.spawn(async move || {
            let (mut occupied, mut space_at_walk) = ((0, 0), None);
            for reading in 0u64.. {
                let space = (env.disk_space)(&directory);
                let usage = |(used, unfinished)| {
                    let (available, capacity) = space?;
                    let snapshot_room = largest.borrow().saturating_sub(unfinished);
                    Some(DiskUsage { used, snapshot_room, available, capacity })
                };
                // A warning must not rest on an old walk. If a snapshot has written 3 MiB since,
                // these would count twice: as space that is gone, and as room that it still needs.
                let is_low = usage(occupied).is_some_and(|usage| usage.is_low(segment));
                if reading.is_multiple_of(READINGS_PER_WALK) || is_low && space != space_at_walk {
                    (occupied, space_at_walk) = ((env.occupied_bytes)(&directory), space);
                }
                let usage = usage(occupied);
                if sender.send(usage).is_err() {
                    return;
                }
                let is_scarce =
                    usage.is_some_and(|usage| usage.available < AMPLE_BYTES + usage.snapshot_room);
                sleep(if is_scarce { FAST_PERIOD } else { PERIOD }).await;
            }
        });
        DiskMonitor { latest, largest_replica }
    }
}
