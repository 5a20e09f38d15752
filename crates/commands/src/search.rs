//! The `FT.*` commands. The `search` crate has the indexes and the queries.
//!
//! A command that changes a definition is a write that locks all partitions of its table, like `FLUSHDB`. Many
//! applications repeat `FT.CREATE` on every connection, so a change is first [checked](check_change) without locks.
//!
//! Any other command is [answered](answer) where the client is, from the replies to one or more [`Read`]s. For
//! example, `FT.SEARCH` reads each partition until all have finished their slices, and merges their rows.

mod client;
mod info;
mod partition;
mod rows;
#[cfg(test)]
mod tests;

pub(crate) use client::read_prefixes;
pub use client::{SearchHost, TIMED_OUT, answer, check_change};
pub(crate) use partition::{OPERATIONS, is_unfinished, payloads};
pub use partition::{Read, ReadRequest, ReadScope};
pub use quorate_search::cursors::Reader;

use crate::argv::Argv;
use crate::audit;
use crate::call::Call;
use crate::codes::opcodes;
use crate::command::{
    ADMINISTRATION, COUNTED_STEPS, DANGEROUS, DENYOOM, DESCRIBES, Flags, Merge, NAMES_KEYS,
    NEEDS_ORDER, PLAIN, READONLY, Run, SCANS_VALUES, Spec, Split, TableScope, WRITE, data,
    doc_of_group, help,
};
use crate::error::{CommandError, CommandResult, SYNTAX};
use crate::key_spec::NO_KEYS;
use quorate_base::slots::SlotRange;
use quorate_batch::{Op, OpCode};
use quorate_search::SearchError;
use quorate_search::catalog::{self, CatalogChange, Definition, IndexCatalog, is_already_done};
use quorate_store::tables::Tables;

opcodes! {
    CREATE = 270, ALTER = 271, DROPINDEX = 272, ALIASADD = 273, ALIASUPDATE = 274, ALIASDEL = 275,
    SEARCH = 276, AGGREGATE = 277, INFO = 278, LIST = 279, CURSOR_READ = 280, CURSOR_DEL = 281, READ = 282,
}

doc_of_group!(Search);

const CHANGES: Flags = WRITE | NEEDS_ORDER;
const READS: Flags = READONLY | NEEDS_ORDER;
const EVERYWHERE: Split =
    Split::AllPartitions { over: TableScope::Table, merge: Merge::AnySuccess, locked: true };

/// The defaults of a command that changes an existing index, which may cover keys of other users.
const OF_ANY_KEYS: Spec =
    Spec { unnamed_keys: Some(|_| Some("an index")), audit: audit::NAMED, ..PLAIN };

/// Returns the [`Run`] of a command that consists of [`Read`]s, and so is never an operation itself.
const fn of_reads(code: OpCode) -> Run {
    data(code, |_| Err(SYNTAX), Split::Search)
}

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "ft.create", arity: -2, flags: CHANGES | DENYOOM, keys: NO_KEYS, run: data(CREATE, |call| change(call, CatalogChange::Create), EVERYWHERE),
        doc: doc("8.0.0", "O(1), and O(N) in the background, where N is the number of keys", "Creates an index over hashes or JSON documents.",
            "index [ON <HASH | JSON>] [PREFIX count prefix [prefix ...]] [FILTER expression] [LANGUAGE language] [STOPWORDS count [word ...]] SCHEMA field [AS name] type [option ...]"),
        audit: audit::NAMED, ..PLAIN },
    Spec { name: "ft.alter", arity: -5, flags: CHANGES | DENYOOM, keys: NO_KEYS, run: data(ALTER, |call| change(call, CatalogChange::Alter), EVERYWHERE),
        doc: doc("8.0.0", "O(1), and O(N) in the background, where N is the number of keys", "Adds fields to an index.", "index SCHEMA ADD field [AS name] type [option ...]"), ..OF_ANY_KEYS },
    Spec { name: "ft.dropindex", arity: -2, flags: CHANGES | DANGEROUS | SCANS_VALUES, keys: NO_KEYS, run: data(DROPINDEX, |call| change(call, CatalogChange::Drop), EVERYWHERE),
        doc: doc("8.0.0", "O(1), or O(N) with DD, where N is the number of keys", "Deletes an index, and with DD also its documents.", "index [DD]"),
        scan_cost: COUNTED_STEPS, ..OF_ANY_KEYS },
    Spec { name: "ft.aliasadd", arity: 3, flags: CHANGES | DENYOOM, keys: NO_KEYS, run: data(ALIASADD, |call| change(call, CatalogChange::AddAlias), EVERYWHERE),
        doc: doc("8.0.0", "O(1)", "Gives an index another name.", "alias index"), ..OF_ANY_KEYS },
    Spec { name: "ft.aliasupdate", arity: 3, flags: CHANGES | DENYOOM, keys: NO_KEYS, run: data(ALIASUPDATE, |call| change(call, CatalogChange::UpdateAlias), EVERYWHERE),
        doc: doc("8.0.0", "O(1)", "Adds an alias, or moves it to another index.", "alias index"), ..OF_ANY_KEYS },
    Spec { name: "ft.aliasdel", arity: 2, flags: CHANGES, keys: NO_KEYS, run: data(ALIASDEL, |call| change(call, CatalogChange::DeleteAlias), EVERYWHERE),
        doc: doc("8.0.0", "O(1)", "Deletes an alias.", "alias"), ..OF_ANY_KEYS },
    Spec { name: "ft.search", arity: -3, flags: READS | NAMES_KEYS, keys: NO_KEYS, run: of_reads(SEARCH),
        doc: doc("8.0.0", "O(N), where N is the number of documents that the query examines", "Returns the documents that match a query.",
            "index query [NOCONTENT] [VERBATIM] [WITHSCORES] [RETURN count field [field ...]] [SORTBY field [ASC | DESC]] [LIMIT offset num] [PARAMS count name value [name value ...]] [TIMEOUT milliseconds] [DIALECT dialect]"), ..PLAIN },
    Spec { name: "ft.aggregate", arity: -3, flags: READS | NAMES_KEYS, keys: NO_KEYS, run: of_reads(AGGREGATE),
        doc: doc("8.0.0", "O(N), where N is the number of documents that the query examines", "Transforms and groups the documents that match a query.",
            "index query [LOAD count field [field ...]] [APPLY expression AS name] [FILTER expression] [GROUPBY count [property ...]] [REDUCE function count [argument ...]] [SORTBY count property [property ...]] [LIMIT offset num] [WITHCURSOR] [PARAMS count name value [name value ...]] [TIMEOUT milliseconds] [DIALECT dialect]"), ..PLAIN },
    Spec { name: "ft.info", arity: 2, flags: READS | DESCRIBES, keys: NO_KEYS, run: of_reads(INFO),
        doc: doc("8.0.0", "O(1)", "Returns the definition, the size and the progress of an index.", "index"), ..PLAIN },
    Spec { name: "ft._list", arity: 1, flags: READS | DESCRIBES | ADMINISTRATION, keys: NO_KEYS, run: of_reads(LIST),
        doc: doc("8.0.0", "O(N), where N is the number of indexes", "Lists the indexes of the selected table.", ""), ..PLAIN },
    Spec { name: "ft.cursor", arity: -2, flags: 0, keys: NO_KEYS, run: Run::Container { subcommands: CURSOR, bare: None },
        doc: doc("8.0.0", "O(1)", "Groups the subcommands for the cursors of FT.AGGREGATE.", ""), ..PLAIN },
];

#[rustfmt::skip]
const CURSOR: &[Spec] = &[
    Spec { name: "del", arity: 4, flags: READS, keys: NO_KEYS, run: of_reads(CURSOR_DEL),
        doc: doc("8.0.0", "O(1)", "Deletes a cursor.", "index cursor"), ..PLAIN },
    Spec { name: "help", arity: 2, flags: 0, keys: NO_KEYS, run: Run::Session(help),
        doc: doc("8.0.0", "O(1)", "Lists the subcommands.", ""), ..PLAIN },
    Spec { name: "read", arity: -4, flags: READS | NAMES_KEYS, keys: NO_KEYS, run: of_reads(CURSOR_READ),
        doc: doc("8.0.0", "O(N), where N is the number of rows returned", "Returns the next rows of a cursor.", "index cursor [COUNT count]"), ..PLAIN },
];

impl From<SearchError> for CommandError {
    fn from(error: SearchError) -> CommandError {
        error.0.into()
    }
}

/// Returns the change that a command makes to the definitions of indexes, if it makes any.
pub fn catalog_change(code: OpCode) -> Option<CatalogChange> {
    Some(match code {
        CREATE => CatalogChange::Create,
        ALTER => CatalogChange::Alter,
        DROPINDEX => CatalogChange::Drop,
        ALIASADD => CatalogChange::AddAlias,
        ALIASUPDATE => CatalogChange::UpdateAlias,
        ALIASDEL => CatalogChange::DeleteAlias,
        _ => return None,
    })
}

/// Returns the key prefixes of the index that a command would create.
///
/// The user must be allowed to read all keys with these prefixes. An index over the keys of other users would slow down
/// their writes, and make each write need more memory.
pub fn created_prefixes(spec: &Spec, argv: Argv<'_>) -> Vec<Vec<u8>> {
    match spec.data() {
        Some(data) if data.code == CREATE => {
            catalog::created_prefixes(&Vec::from_iter(argv.from(1)))
        }
        _ => Vec::new(),
    }
}

/// Returns the error of a change, given the replies of all partitions.
///
/// A partition that is not durable can lose its definitions. A repeated `FT.CREATE` then succeeds in that partition, and
/// fails with `Index already exists` in the others. Such a repair counts as a success.
pub(crate) fn error_of_change<R: AsRef<[u8]>>(replies: &[R]) -> Option<&R> {
    let has_succeeded = replies.iter().any(|reply| !reply.as_ref().starts_with(b"-"));
    replies.iter().find(|reply| {
        let error = reply.as_ref().strip_prefix(b"-");
        error.is_some_and(|error| !(has_succeeded && is_already_done(error.trim_ascii_end())))
    })
}

/// Returns whether a script or a transaction can run this search command. A cursor outlives them.
pub(crate) fn runs_in_programs(code: OpCode) -> bool {
    reads_index(code) || code == LIST || catalog_change(code).is_some()
}

/// Returns whether a command reads the index that its first argument names.
pub(crate) fn reads_index(code: OpCode) -> bool {
    matches!(code, SEARCH | AGGREGATE | INFO)
}

/// Returns the index whose documents an operation would delete.
pub(crate) fn emptied_index(op: &Op<'_>, tables: &Tables) -> Option<Definition> {
    let (change, catalog) = (
        catalog_change(op.head.code)?,
        IndexCatalog::decode(tables.index_definitions(op.head.table)).ok()?,
    );
    catalog.change(change, &Vec::from_iter(op.args.iter())).ok()?.1
}

fn change(call: &mut Call<'_>, change: CatalogChange) -> CommandResult {
    let catalog = IndexCatalog::decode(call.tables.index_definitions(call.table))?;
    let (changed, emptied) = catalog.change(change, &Vec::from_iter(call.args.iter()))?;
    if let Some(definition) = emptied {
        quorate_search::delete_documents(call.tables, call.table, &definition, SlotRange::ALL)?;
    }
    call.tables.set_index_definitions(call.table, &changed);
    call.reply.ok();
    Ok(())
}
