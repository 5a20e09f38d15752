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

/// The pause between two readings of the free space. `FAST_PERIOD` applies below `AMPLE_BYTES`, which
/// clients could fill within a few seconds.
const PERIOD: Duration = Duration::from_secs(1);
const FAST_PERIOD: Duration = Duration::from_millis(50);
const AMPLE_BYTES: u64 = 2 << 30;

/// The number of readings of the free space for each walk through the data directory.
const READINGS_PER_WALK: u64 = 5;

/// A channel that holds the latest measurement.
pub type LatestDiskUsage = watch::Receiver<Option<DiskUsage>>;

/// Starts measuring `directory` on `thread`, until the returned channel is dropped.
pub fn monitor_disk(thread: &Thread, directory: PathBuf, env: NodeEnv) -> LatestDiskUsage {
    let (sender, latest) = watch::channel(None);
    thread.spawn(async move || {
        let (mut used, mut largest_snapshot) = (0, 0);
        for reading in 0u64.. {
            if reading.is_multiple_of(READINGS_PER_WALK) {
                (used, largest_snapshot) = (env.occupied_bytes)(&directory);
            }
            let space = (env.disk_space)(&directory);
            let usage = space.map(|(available, capacity)| DiskUsage {
                used,
                largest_snapshot,
                available,
                capacity,
            });
            if sender.send(usage).is_err() {
                return;
            }
            let is_scarce = usage.is_some_and(|usage| usage.available < AMPLE_BYTES);
            sleep(if is_scarce { FAST_PERIOD } else { PERIOD }).await;
        }
    });
    latest
}
