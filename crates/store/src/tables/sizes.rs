//! The sizes of a partition's tables, from which a leader measures the growth that a write causes.

use quorate_base::ids::{TABLES, TableIndex};

/// The size of each table in bytes, or the change of that size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TableSizes(pub [isize; TABLES]);

impl TableSizes {
    /// Returns the growth since the sizes were `earlier`.
    #[must_use]
    pub fn since(&self, earlier: &TableSizes) -> TableSizes {
        TableSizes(std::array::from_fn(|at| self.0[at] - earlier.0[at]))
    }

    /// Adds bytes to a table, unless it is the catalog.
    pub fn add(&mut self, table: TableIndex, bytes: isize) {
        self.0.get_mut(table.index()).into_iter().for_each(|size| *size += bytes);
    }

    /// Returns the sum over all tables, or 0 if that is negative.
    pub fn total(&self) -> usize {
        self.0.iter().sum::<isize>().max(0) as usize
    }
}
