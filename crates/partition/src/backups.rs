//! The idle timeout of a partition's backup. The backup data itself is in
//! [`quorate_store::tables`].

use crate::local::LocalReplica;
use quorate_batch::machine::StateMachine;

/// The time in ms without a read after which a backup is abandoned, because its client is presumed
/// gone.
pub(crate) const BACKUP_IDLE_TIMEOUT_MS: u64 = 30_000;

/// The idle timer of a partition's backup.
#[derive(Debug, Default)]
pub(crate) struct BackupTimer {
    /// The monotonic time in ms at which a client was last seen reading the backup.
    pulled: u64,
}

impl BackupTimer {
    /// Abandons the backup if its client has been idle for too long. Returns the number of bytes
    /// that the backup retains.
    pub(crate) fn check<M: StateMachine>(
        &mut self,
        local: &mut LocalReplica<M>,
        mono: u64,
    ) -> usize {
        match local.replica.tables_mut().backups.was_pulled() {
            None => return 0,
            Some(true) => self.pulled = mono,
            Some(false) if mono.saturating_sub(self.pulled) < BACKUP_IDLE_TIMEOUT_MS => {}
            Some(false) => {
                let (id, seconds) = (local.id, BACKUP_IDLE_TIMEOUT_MS / 1000);
                log::info!(
                    target: "backup",
                    "partition {id}: backup aborted, client idle for {seconds}s"
                );
                local.replica.abandon_backup();
            }
        }
        local.replica.tables().backups.backlog(&local.replica.tables().keyspace)
    }
}
