//! The idle timeout of a partition's backup. The backup data itself is in
//! [`quorate_store::tables`].

use super::Partition;
use quorate_batch::machine::StateMachine;

/// The time in ms without a read after which a backup is abandoned, because its client is presumed
/// gone.
pub(crate) const BACKUP_IDLE_TIMEOUT_MS: u64 = 30_000;

impl<M: StateMachine> Partition<M> {
    /// Abandons the backup if its client has been idle for too long. Returns the number of bytes
    /// that the backup retains.
    pub(crate) fn check_backup_timeout(&mut self, mono: u64) -> usize {
        match self.replica.backup_was_pulled() {
            None => return 0,
            Some(true) => self.backup_pulled = mono,
            Some(false) if mono.saturating_sub(self.backup_pulled) < BACKUP_IDLE_TIMEOUT_MS => {}
            Some(false) => {
                let (id, seconds) = (self.id, BACKUP_IDLE_TIMEOUT_MS / 1000);
                log::info!(
                    target: "backup",
                    "partition {id}: backup aborted, client idle for {seconds}s"
                );
                self.replica.abandon_backup();
            }
        }
        self.replica.tables().backup_backlog()
    }

    /// Abandons the backup in progress, if any.
    pub(crate) fn abandon_backup(&mut self) {
        self.replica.abandon_backup();
    }
}
