//! The room that is left in each table, against which a leader checks its writes.
//!
//! | Limit | Set by | Rejects |
//! | --- | --- | --- |
//! | `maxmemory`, of the node or a table | The operator | Commands that add data, such as `SET` |
//! | The capacity, of the node or a follower | The governor | The same (the *memory alarm*) |
//! | The capacity plus an overdraft | The governor | Every write that enlarges the tables |
//!
//! The *capacity* is the size that the [governor](quorate_base::governor) lets a node's tables
//! reach, given the node's available memory. The *overdraft* is a margin above it, because a client
//! may have to write before it can delete. The job queue BullMQ, for example, stores a lock when it
//! takes a job, so a full queue could otherwise never drain.

use quorate_base::ids::{STORED_TABLES, TableIndex, TableSet};
use quorate_base::meter;
use quorate_batch::refusal::Refusal;
use quorate_store::tables::TableSizes;

/// The growth in bytes by which a write may cross a limit, as in Redis, in addition to twice its
/// own size.
const CROSSING_BYTES: usize = 32 << 10;

/// The room in each table at the Bucket's last measurement. All sizes are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudget {
    /// The room below the operator's limits. The catalog's entry is the node's room.
    pub(crate) rooms: [usize; STORED_TABLES],
    /// The room below the capacity, without and with the overdraft.
    pub(crate) capacity: usize,
    pub(crate) overdraft: usize,
    pub(crate) short_of_disk: TableSet,
    /// Whether any table is full.
    pub(crate) has_full_table: bool,
    /// Whether even light writes must be measured.
    pub(crate) is_tight: bool,
    /// The [volume](meter::volume) at the measurement, and its growth after which the budget is
    /// outdated.
    pub(crate) volume: usize,
    pub(crate) volume_max: usize,
}

impl MemoryBudget {
    /// The budget of a node without limits.
    pub(crate) fn unlimited() -> MemoryBudget {
        MemoryBudget {
            rooms: [usize::MAX; STORED_TABLES],
            capacity: usize::MAX,
            overdraft: usize::MAX,
            short_of_disk: TableSet::default(),
            has_full_table: false,
            is_tight: false,
            volume: 0,
            volume_max: usize::MAX,
        }
    }

    /// Returns the reason why a table rejects the commands that add data, if it does.
    #[inline]
    pub fn refusal(&self, table: TableIndex) -> Option<Refusal> {
        self.has_full_table.then(|| self.refusal_of(table, 1))?
    }

    /// Returns the reason why a table cannot grow by this many bytes, if it cannot.
    pub(crate) fn refusal_of(&self, table: TableIndex, bytes: usize) -> Option<Refusal> {
        match () {
            () if bytes > self.rooms[table.index()] => Some(Refusal::OutOfMemory),
            () if bytes > self.capacity => Some(Refusal::MemoryAlarm),
            () => self.short_of_disk.contains(table).then_some(Refusal::DiskAlarm),
        }
    }

    /// Checks the measured growth of a request. `sent` is the request's size if it adds data.
    pub(crate) fn admit(&self, growth: &TableSizes, sent: Option<usize>) -> Result<(), Refusal> {
        if let Some(crossing) = sent.map(|sent| (CROSSING_BYTES + 2 * sent) as isize) {
            for (table, bytes) in
                TableIndex::all().zip(growth.0).filter(|(_, bytes)| *bytes > crossing)
            {
                // `MOVE` and `SWAPDB` need room only in a table with a limit of its own.
                let has_limit = self.rooms[table.index()] < self.rooms[TableIndex::CATALOG.index()];
                let bytes = if has_limit { bytes as usize } else { growth.total() };
                self.refusal_of(table, bytes).map_or(Ok(()), Err)?;
            }
        }
        // A write that has waited for a lock was last checked before that wait.
        if growth.total() > self.overdraft || sent.is_some() && self.overdraft == 0 {
            return Err(Refusal::MemoryAlarm);
        }
        meter::add_volume(growth.total());
        Ok(())
    }

    /// Returns the room below `maxmemory`, or `None` if the node has no such limit.
    pub(crate) fn node_room(&self) -> Option<usize> {
        Some(self.rooms[TableIndex::CATALOG.index()]).filter(|room| *room < usize::MAX)
    }

    /// Returns whether the tables have reached the capacity of this node or of a follower.
    pub fn is_alarmed(&self) -> bool {
        self.capacity == 0
    }

    /// Returns whether the tables may have used up much of their room. A batch then stops early.
    #[inline]
    pub fn needs_measurement(&self) -> bool {
        meter::volume().wrapping_sub(self.volume) > self.volume_max
    }
}
