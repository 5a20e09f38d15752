//! Measures the data directory and its file system in the background.
//!
//! A hung disk blocks only the measuring thread. `/metrics` then keeps reporting the last values.

use crate::actors::thread::Thread;
use crate::metrics::DiskUsage;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// The pause between two measurements.
const PERIOD: Duration = Duration::from_secs(5);

/// A channel that holds the latest measurement.
pub type LatestDiskUsage = watch::Receiver<Option<DiskUsage>>;

/// Starts measuring `directory` on `thread`, until the returned channel is dropped.
pub fn monitor_disk(
    thread: &Thread,
    directory: PathBuf,
    measure: fn(&Path) -> Option<DiskUsage>,
) -> LatestDiskUsage {
    let (sender, latest) = watch::channel(None);
    thread.spawn(async move || {
        while sender.send(measure(&directory)).is_ok() {
            sleep(PERIOD).await;
        }
    });
    latest
}
