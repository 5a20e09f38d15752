//! The limit on a leader's unacknowledged appends per follower.
//!
//! The raft crate counts appends, not bytes. With a window of 64 appends, entries of 1 MiB would
//! queue 64 MiB for a slow follower, so the count shrinks as entries grow.

use crate::log::Log;
use raft::Raft;

pub(crate) struct AppendWindow {
    pub bytes: u64,
    appends_max: usize,
    appends: usize,
}

impl AppendWindow {
    pub(crate) fn new(bytes: u64, appends_max: usize) -> AppendWindow {
        AppendWindow { bytes, appends_max, appends: appends_max }
    }

    /// Sets the limit on the assumption that every entry has `entry_bytes` bytes.
    pub(crate) fn fit(&mut self, raft: &mut Raft<Log>, entry_bytes: usize) {
        let fits = self.bytes / (entry_bytes as u64).max(1);
        let appends = usize::try_from(fits).unwrap_or(usize::MAX).clamp(1, self.appends_max);
        if appends != std::mem::replace(&mut self.appends, appends) {
            let ids: Vec<u64> = raft.prs().iter().map(|(id, _)| *id).collect();
            ids.into_iter().for_each(|id| raft.adjust_max_inflight_msgs(id, appends));
        }
    }
}
