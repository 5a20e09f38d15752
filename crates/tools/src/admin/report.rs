//! The summary of the keys that a [`Loader`](super::load::Loader) has read.

use super::progress::human_bytes;
use quorate_base::ids::{TABLES, TableIndex};
use quorate_store::value::ValueType;
use std::collections::BTreeMap;
use std::fmt;

/// The maximum number of distinct notes. Further notes are dropped.
const NOTES_MAX: usize = 100;

/// Counts of the keys and other data that were loaded or left out.
#[derive(Debug, Default)]
pub(super) struct Report {
    /// The number of keys and their estimated memory in bytes, in the order of [`ValueType::ALL`].
    types: [(u64, u64); ValueType::ALL.len()],
    tables: [u64; TABLES],
    /// The number of loaded keys whose expiry time has passed on this machine's clock.
    pub(super) expired: u64,
    /// The number of keys that the selection leaves out.
    pub(super) filtered: u64,
    /// The number of keys and functions that cannot be stored.
    pub(super) unsupported: u64,
    pub(super) libraries: u64,
    pub(super) scripts: u64,
    /// Each note, with the number of times that it applied.
    notes: BTreeMap<String, u64>,
}

impl Report {
    /// Returns the number of loaded keys.
    pub(super) fn keys(&self) -> u64 {
        self.tables.iter().sum()
    }

    /// Returns the tables that have keys.
    pub(super) fn tables(&self) -> impl Iterator<Item = TableIndex> {
        TableIndex::all().filter(|table| self.tables[table.index()] > 0)
    }

    /// Counts a loaded key. `bytes` is 0 unless memory is being estimated.
    pub(super) fn count(&mut self, table: TableIndex, kind: ValueType, bytes: u64) {
        let at = ValueType::ALL.iter().position(|one| *one == kind).unwrap_or(0);
        self.types[at] = (self.types[at].0 + 1, self.types[at].1 + bytes);
        self.tables[table.index()] += 1;
    }

    /// Records something that the operator should know, such as dropped metadata.
    pub(super) fn note(&mut self, note: &str) {
        if self.notes.len() < NOTES_MAX || self.notes.contains_key(note) {
            *self.notes.entry(note.to_owned()).or_default() += 1;
        }
    }
}

/// Formats the report as several lines, without a final newline.
impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let memory: u64 = self.types.iter().map(|(_, bytes)| bytes).sum();
        let mut lines = Vec::new();
        for (kind, (keys, bytes)) in ValueType::ALL.iter().zip(self.types) {
            let size =
                if memory > 0 { format!(" {:>12}", human_bytes(bytes)) } else { String::new() };
            lines.extend((keys > 0).then(|| format!("{:<8} {keys:>10} keys{size}", kind.name())));
        }
        let keys = |table: TableIndex| {
            format!("table {:<2} {:>10} keys", table.index(), self.tables[table.index()])
        };
        lines.extend(self.tables().map(keys));
        let counts = [
            ("function libraries", self.libraries),
            ("cached scripts", self.scripts),
            ("keys that have already expired", self.expired),
            ("keys left out by the filters", self.filtered),
            ("skipped because they cannot be stored", self.unsupported),
        ];
        let counts = counts.iter().filter(|(_, count)| *count > 0);
        lines.extend(counts.map(|(name, count)| format!("{name}: {count}")));
        if memory > 0 {
            lines.push(format!("memory needed: about {} for each replica", human_bytes(memory)));
        }
        lines.extend(self.notes.iter().map(|(note, times)| match times {
            1 => format!("note: {note}"),
            _ => format!("note: {note} ({times} times)"),
        }));
        if self.keys() == 0 {
            lines.insert(0, "no keys".to_owned());
        }
        f.write_str(&lines.join("\n"))
    }
}
