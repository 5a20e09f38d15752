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
        self.insert(selected);
        let first_table_argument = match spec.table_scope() {
            Some(TableScope::AllTables) => {
                return TableIndex::all().for_each(|table| self.insert(table));
            }
            Some(TableScope::Two) => 1,
            _ if spec.other_table.is_some() => spec.keys.count(argv.len()) + 1,
            _ => return,
        };
        let named = argv.from(first_table_argument).filter_map(|arg| table_index(arg).ok());
        named.for_each(|table| self.insert(table));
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
