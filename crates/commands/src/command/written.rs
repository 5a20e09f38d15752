//! The tables (Redis databases) that a connection has written to, for `WAIT` and `WAITAOF`.
//!
//! A write is acknowledged only after it is as replicated and durable as its table guarantees. Both
//! commands therefore reply at once, with the weakest guarantee among the tables that the
//! connection wrote to since its previous `WAIT` or `WAITAOF`.
//!
//! A script counts as a write to the table that was selected when it was called, and to every other
//! table that its transaction changed.

use super::{Run, ScriptCommand, Spec, TableScope, WRITE};
use crate::argv::{Argv, table_index};
use crate::stats::{NodeStats, WriteGuarantee};
use quorate_base::ids::{TableIndex, TableSet};

/// The tables of one connection's writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct WrittenTables {
    /// The tables written since the last `WAIT` or `WAITAOF`.
    recent: TableSet,
    /// The tables of the last `WAIT` or `WAITAOF`, so that a repeated call returns the same reply.
    reported: TableSet,
}

impl Spec {
    /// Returns the `selected` table, and the others that a command names. For `MOVE key 3`, that is
    /// table 3, and for `FLUSHALL` every client table.
    pub fn named_tables(&self, argv: Argv<'_>, selected: TableIndex) -> TableSet {
        let first_table_argument = match self.table_scope() {
            Some(TableScope::AllTables) => return TableIndex::all().collect(),
            Some(TableScope::Two) => 1,
            _ if self.other_table.is_some() => self.keys.count(argv.len()) + 1,
            _ => return TableSet::from_iter([selected]),
        };
        let named = argv.from(first_table_argument).filter_map(|arg| table_index(arg).ok());
        named.chain([selected]).collect()
    }
}

impl WrittenTables {
    /// Records a write to `table`.
    #[inline]
    pub fn insert(&mut self, table: TableIndex) {
        self.recent.insert(table);
    }

    /// Records the tables that a command may write to while `selected` is the current table.
    pub fn record(&mut self, spec: &Spec, argv: Argv<'_>, selected: TableIndex) {
        if spec.flags & WRITE == 0 && !matches!(spec.run, Run::Script(ScriptCommand::Call(_))) {
            return;
        }
        self.recent = self.recent.union(spec.named_tables(argv, selected));
    }

    /// Returns the guarantee that all writes since the previous call meet. Without such writes, it
    /// repeats the previous result. Without any writes, it describes the `selected` table.
    pub(crate) fn guarantee(&mut self, selected: TableIndex, stats: &NodeStats) -> WriteGuarantee {
        if !self.recent.is_empty() {
            self.reported = std::mem::take(&mut self.recent);
        }
        let of = |table: TableIndex| stats.guarantees[table.index()];
        let weakest = self.reported.iter().map(of).reduce(|a, b| WriteGuarantee {
            followers: a.followers.min(b.followers),
            is_logged: a.is_logged && b.is_logged,
            is_synced: a.is_synced && b.is_synced,
        });
        weakest.unwrap_or_else(|| of(selected))
    }
}
