//! The indexes of one table in one partition, and the functions through which other crates use them.
//!
//! The store keeps them as the table's [`ChangeHook`]. They therefore follow the table's keys through `SWAPDB`, an
//! undone `FLUSHDB`, a split and a merge. Each function first compares them with the stored definitions, and creates
//! or drops indexes to match.

use crate::catalog::{Definition, IndexCatalog};
use crate::cursors::Cursors;
use crate::document::SourceDocument;
use crate::error::{SearchError, SearchResult, shown};
use crate::execution::{Due, Execution, QueryProgress, TableView, VisiblePart, too_long};
use crate::index::{IndexStatistics, SearchIndex};
use crate::query;
use crate::request::{SearchOutput, SearchRequest};
use crate::row::{PartialResult, encode};
use crate::schema::IndexSchema;
use crate::steps::SliceSteps;
use quorate_base::ids::{Millis, TableIndex};
use quorate_base::meter;
use quorate_base::rules::{Rule, enabled};
use quorate_base::slots::SlotRange;
use quorate_store::events::event;
use quorate_store::key_state::KeyState;
use quorate_store::table::ChangeHook;
use quorate_store::tables::{ItemRef, Tables};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most queries of a table whose results are kept between slices. Younger queries wait.
const RUNNING_MAX: usize = 32;

/// The time in ms after which a partition drops the state of a query that has had no further slice. Only a failed node
/// leaves such state behind. The time must exceed one round of all running queries, or a busy node would lose their work.
const ABANDONED_MS: u64 = 10_000;

/// The time in ms between two attempts at a backfill that lacks memory.
const RETRY_MS: u64 = 1_000;

/// The most hashes with expired fields that a query indexes for itself. Beyond that, it waits for their removal.
const CHANGED_MAX: usize = 1_024;

/// How a query may spread its work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SearchPace {
    /// The query does one slice of work. The next call with the same `id` continues it.
    Sliced {
        /// The query.
        id: QueryId,
        /// The use of this slice's result.
        role: SliceRole,
        /// Whether the query has needed another slice before. It then does no work until it can keep its results.
        is_heavy: bool,
    },
    /// The query finishes or fails at once, as in a script.
    Unpaused,
}

/// The identity of a query. All partitions prefer the query with the lower id, so the oldest one can always finish.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct QueryId {
    /// The time at which the query began, on the clock of the client's node.
    pub begun: Millis,
    /// A random number.
    pub random: u64,
}

/// A query's claim to a place among the running ones. The lower rank wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// Whether the query's index is incomplete. Such a query has no results to lose, and must not keep the queries of
    /// other indexes waiting. Partitions can disagree on this, but only until their background work has built the index.
    awaits_backfill: bool,
    id: QueryId,
}

/// The use of a slice's result, if the slice finishes its query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SliceRole {
    /// It is the whole result, because the partition has all keys of the table.
    Alone,
    /// All partitions are locked, and the client's node merges their results.
    Locked,
    /// It is not needed. The slice only prepares for a later one under locks on this many partitions. It returns
    /// no bytes if the query is so cheap that all of them together can evaluate it there, and otherwise one byte.
    Preparing(usize),
}

/// The changes of a script or a transaction that a partition has not seen yet.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Uncommitted {
    /// The table's encoded catalog, if it has changed.
    pub catalog: Option<ByteBuf>,
    /// The keys that have changed, which the query must ignore.
    pub keys: Vec<ByteBuf>,
}

/// The result of one call for a query.
#[derive(Debug, PartialEq, Eq)]
pub enum SliceOutcome<T> {
    /// The query is complete.
    Done(T),
    /// The query has made progress, and needs another call.
    Paused,
    /// The query waits for something else, so the next call should follow a few ms later.
    Waiting,
}

#[derive(Debug, Default)]
struct TableIndexes {
    /// The encoded catalog that the indexes reflect.
    catalog: Vec<u8>,
    indexes: Vec<(Definition, SearchIndex)>,
    /// Indexes that are being freed in steps.
    dropped: Vec<SearchIndex>,
    running: BTreeMap<QueryId, Running>,
    cursors: Cursors,
    /// The time of the last retry of starved backfills, in ms.
    retried_at: u64,
}

/// The state of a query between two slices.
///
/// The partition keeps this state until the client's node calls [`forget`], even after the query has returned a result.
/// The node repeats the last slice if another partition has paused, or if the node had no memory for the result.
#[derive(Debug)]
struct Running {
    schema: Arc<IndexSchema>,
    progress: QueryProgress,
    rank: Rank,
    /// The time of the last slice. Documents that had expired by then were not evaluated.
    now: Millis,
    /// The time of the first maintenance after that slice.
    idle_since: Option<u64>,
}

impl ChangeHook for TableIndexes {
    fn on_change(&mut self, item: ItemRef<'_>) -> usize {
        let (key, mut growing) = (item.key(), 0);
        for (_, index) in self.indexes.iter_mut().filter(|(_, index)| index.schema.covers(key)) {
            index.mark(key);
            growing += usize::from(SourceDocument::has_type_of(item, &index.schema));
        }
        growing
    }

    fn is_behind(&self) -> bool {
        self.indexes.iter().any(|(_, index)| index.has_marks())
    }

    fn bytes(&self) -> usize {
        self.indexes
            .iter()
            .map(|(_, index)| index)
            .chain(&self.dropped)
            .map(SearchIndex::bytes)
            .sum()
    }

    fn free_some(&mut self) -> bool {
        self.dropped.extend(self.indexes.drain(..).map(|(_, index)| index));
        self.free_dropped()
    }

    fn split_off(&mut self, slots: SlotRange) -> Box<dyn ChangeHook> {
        let indexes = self
            .indexes
            .iter_mut()
            .map(|(definition, index)| (definition.clone(), index.split_off(slots)));
        Box::new(TableIndexes {
            catalog: self.catalog.clone(),
            indexes: indexes.collect(),
            ..TableIndexes::default()
        })
    }

    fn absorb(&mut self, other: Option<Box<dyn ChangeHook>>) {
        let mut others = other.and_then(downcast).map_or(Vec::new(), |other| other.indexes);
        for (definition, index) in &mut self.indexes {
            match others.iter().position(|(other, _)| other.arguments == definition.arguments) {
                Some(at) => index.absorb(others.swap_remove(at).1),
                None if enabled(Rule::MergesBackfillUnindexedKeys) => index.restart_backfill(),
                None => {}
            }
        }
        self.dropped.extend(others.into_iter().map(|(_, index)| index));
    }
}

fn downcast(hook: Box<dyn ChangeHook>) -> Option<Box<TableIndexes>> {
    (hook as Box<dyn Any>).downcast().ok()
}

/// Calls `use_them` with a table's indexes, after making them match the stored definitions.
fn with_indexes<T>(
    tables: &mut Tables,
    table: TableIndex,
    use_them: impl FnOnce(&mut TableIndexes, &mut Tables) -> T,
) -> T {
    let mut all = tables.keyspace.take_hook(table).and_then(downcast).unwrap_or_default();
    if all.catalog != tables.index_definitions(table) {
        meter::suspend(|| all.define(tables, table));
    }
    let result = use_them(&mut all, tables);
    if !all.catalog.is_empty() || !all.dropped.is_empty() {
        tables.keyspace.set_hook(table, all);
    }
    result
}

/// Does one slice of the background work of a table's indexes, and indexes all marked keys. Returns whether work is
/// left. `now` is a monotonic time in ms.
///
/// Without `has_time`, the slice is omitted.
pub fn maintain(tables: &mut Tables, table: TableIndex, now: u64, has_time: bool) -> bool {
    with_indexes(tables, table, |all, tables| {
        all.cursors.expire(now);
        all.running.retain(|_, query| {
            now.saturating_sub(*query.idle_since.get_or_insert(now)) < ABANDONED_MS
        });
        if now.abs_diff(all.retried_at) >= RETRY_MS {
            all.retried_at = now;
            all.indexes.iter_mut().for_each(|(_, index)| index.retry());
        }
        let steps = &mut SliceSteps::of_slices(has_time.into());
        for (_, index) in all.indexes.iter_mut().filter(|(_, index)| index.has_work()) {
            index.catch_up(&tables.keyspace, table, steps);
            index.compact(&tables.keyspace, table, steps);
        }
        while !steps.should_pause() && all.free_dropped() {
            steps.add(10_000);
        }
        !all.dropped.is_empty() || all.indexes.iter().any(|(_, index)| index.has_work())
    })
}

/// Runs a query on a table, at the time of the tables' current operation. The result is an encoded [`PartialResult`].
///
/// # Errors
/// Fails if the index does not exist, the query is invalid, or it exceeds a limit.
pub fn search(
    tables: &mut Tables,
    table: TableIndex,
    request: &SearchRequest<'_>,
    pace: SearchPace,
    uncommitted: &Uncommitted,
) -> SearchResult<SliceOutcome<Vec<u8>>> {
    let unknown = || SearchError::from(format!("{}: no such index", shown(request.index)));
    with_indexes(tables, table, |all, tables| {
        let mut temporary;
        let (definition, index) = match &uncommitted.catalog {
            None => all.find(request.index).ok_or_else(unknown)?,
            Some(catalog) => {
                let definition = IndexCatalog::decode(catalog)?
                    .find(request.index)
                    .cloned()
                    .ok_or_else(unknown)?;
                match all.indexes.iter_mut().find(|(own, _)| own.arguments == definition.arguments)
                {
                    Some(stored) => stored,
                    None => {
                        temporary = new_index(definition, tables, table)?;
                        &mut temporary
                    }
                }
            }
        };
        let (id, role, is_heavy) = match pace {
            SearchPace::Sliced { id, role, is_heavy } => (id, role, is_heavy),
            SearchPace::Unpaused => {
                let search = Search { definition, index, request, pace, hidden: &uncommitted.keys };
                let outcome = search.run(tables, table, &mut QueryProgress::default())?;
                return if matches!(outcome, SliceOutcome::Done(_)) {
                    Ok(outcome)
                } else {
                    Err(too_long())
                };
            }
        };
        let (schema, now) = (index.schema.clone(), tables.expiry.time(tables.now()));
        let mut rank = Rank { awaits_backfill: !index.is_complete(), id };
        // A query on a starved index needs no place, because it fails.
        let needs_place = is_heavy && !index.is_starved();
        let earlier = all
            .running
            .remove(&id)
            .filter(|query| Arc::ptr_eq(&query.schema, &schema) && query.now <= now);
        let is_continued = earlier.is_some();
        if needs_place && all.running.len() >= RUNNING_MAX && all.displaced_by(rank).is_none() {
            return Ok(SliceOutcome::Waiting);
        }
        let mut progress = earlier.map(|query| query.progress).unwrap_or_default();
        let (definition, index) = all.find(request.index).ok_or_else(unknown)?;
        let outcome = Search { definition, index, request, pace, hidden: &[] }.run(
            tables,
            table,
            &mut progress,
        )?;
        rank.awaits_backfill = !index.is_complete();
        let is_done = matches!(outcome, SliceOutcome::Done(_));
        let is_preparing = matches!(role, SliceRole::Preparing(_));
        let is_cheap = !is_preparing || outcome == SliceOutcome::Done(Vec::new());
        if is_done && !is_continued && is_cheap {
            return Ok(outcome);
        }
        match all.keep(Running { schema, progress, rank, now, idle_since: None }) {
            _ if is_done && !is_preparing => Ok(outcome),
            is_kept => Ok(if is_kept? { outcome } else { SliceOutcome::Waiting }),
        }
    })
}

/// Drops the results of a query that has ended, so that another one can take its place.
pub fn forget(tables: &mut Tables, table: TableIndex, id: QueryId) {
    with_indexes(tables, table, |all, _| drop(all.running.remove(&id)));
}

/// Returns the key prefixes of an index, or none if the table has no index with this name or alias.
pub fn prefixes(tables: &mut Tables, table: TableIndex, name: &[u8]) -> Vec<ByteBuf> {
    with_indexes(tables, table, |all, _| {
        let prefixes = all.find(name).map_or(&[][..], |(_, index)| &index.schema.prefixes);
        prefixes.iter().map(|prefix| ByteBuf::from(&prefix[..])).collect()
    })
}

/// Returns the definition and the figures of an index, or `None` if the table has no index with this name or alias.
pub fn describe(
    tables: &mut Tables,
    table: TableIndex,
    name: &[u8],
) -> Option<(Definition, IndexStatistics)> {
    with_indexes(tables, table, |all, tables| {
        let (definition, index) = all.find(name)?;
        meter::suspend(|| index.catch_up(&tables.keyspace, table, &mut SliceSteps::of_slices(1)));
        Some((definition.clone(), index.statistics(tables.keyspace.len(table))))
    })
}

/// Calls `use_them` with a table's cursors. They are dropped with the table's last index.
pub fn with_cursors<T>(
    tables: &mut Tables,
    table: TableIndex,
    use_them: impl FnOnce(&mut Cursors) -> T,
) -> T {
    with_indexes(tables, table, |all, _| use_them(&mut all.cursors))
}

/// Deletes the keys in some slots that are documents of an index, for `FT.DROPINDEX ... DD`. This scans the keys
/// instead of using the index, which may be incomplete on some replicas.
///
/// # Errors
/// Fails if the definition is invalid.
pub fn delete_documents(
    tables: &mut Tables,
    table: TableIndex,
    definition: &Definition,
    slots: SlotRange,
) -> SearchResult {
    let (schema, now) = (definition.schema()?, tables.expiry.time(tables.now()));
    let keys = tables.keyspace.keys_in(table, slots, |item| {
        let document = Some(item)
            .filter(|item| schema.covers(item.key()))
            .and_then(|item| SourceDocument::of(item, &schema, now));
        document.is_some_and(|document| {
            document.passes(item.key(), &schema, &mut SliceSteps::unpaused()) == Ok(true)
                && document.is_indexable(&schema)
        })
    });
    for key in keys {
        tables.install(KeyState { table, key, held: None, events: vec![const { event("del") }.0] });
    }
    Ok(())
}

fn new_index(
    definition: Definition,
    tables: &Tables,
    table: TableIndex,
) -> SearchResult<(Definition, SearchIndex)> {
    let mut index = SearchIndex::empty(Arc::new(definition.schema()?), tables.hasher());
    if tables.keyspace.len(table) > 0 {
        index.restart_backfill();
    }
    Ok((definition, index))
}

impl TableIndexes {
    fn find(&mut self, name: &[u8]) -> Option<&mut (Definition, SearchIndex)> {
        self.indexes.iter_mut().find(|(definition, _)| definition.is_named(name))
    }

    /// Creates and drops indexes to match the stored definitions. One that cannot be parsed gets no index.
    fn define(&mut self, tables: &Tables, table: TableIndex) {
        self.catalog = tables.index_definitions(table).to_vec();
        let mut old = BTreeMap::from_iter(
            self.indexes.drain(..).map(|(definition, index)| (definition.arguments, index)),
        );
        for definition in IndexCatalog::decode(&self.catalog).unwrap_or_default().indexes {
            self.indexes.extend(match old.remove(&definition.arguments) {
                Some(index) => Some((definition, index)),
                None => new_index(definition, tables, table).ok(),
            });
        }
        self.dropped.extend(old.into_values());
    }

    fn free_dropped(&mut self) -> bool {
        let Some(index) = self.dropped.last_mut() else { return false };
        if !index.free_some() {
            self.dropped.pop();
        }
        true
    }

    /// Returns the query that must give up its results if a query of this rank needs the room: the last in rank,
    /// unless that precedes the new one.
    fn displaced_by(&self, rank: Rank) -> Option<QueryId> {
        if !enabled(Rule::OlderQueriesRunFirst) {
            return self.running.keys().next().copied();
        }
        let last = self.running.values().map(|query| query.rank).max();
        last.filter(|last| *last > rank).map(|last| last.id)
    }

    /// Keeps a query's results for its next slice. Returns false if other queries have taken the room.
    fn keep(&mut self, query: Running) -> SearchResult<bool> {
        loop {
            let bytes = self.running.values().chain([&query]).map(|query| query.progress.bytes());
            let has_memory = meter::can_keep(bytes.sum());
            if has_memory && self.running.len() < RUNNING_MAX {
                self.running.insert(query.rank.id, query);
                return Ok(true);
            }
            match self.displaced_by(query.rank) {
                Some(other) => drop(self.running.remove(&other)),
                None if has_memory || query.rank.awaits_backfill => return Ok(false),
                None => return Err(SearchError::exhausted()),
            }
        }
    }
}

/// One slice of a query.
struct Search<'s> {
    definition: &'s Definition,
    index: &'s mut SearchIndex,
    request: &'s SearchRequest<'s>,
    pace: SearchPace,
    /// The keys that must not match.
    hidden: &'s [ByteBuf],
}

impl Search<'_> {
    fn run(
        self,
        tables: &mut Tables,
        table: TableIndex,
        progress: &mut QueryProgress,
    ) -> SearchResult<SliceOutcome<Vec<u8>>> {
        let Search { definition, index, request, pace, hidden } = self;
        let budget = |progress: &QueryProgress| {
            if pace == SearchPace::Unpaused {
                SliceSteps::unpaused()
            } else {
                progress.next_slice()
            }
        };
        let (schema, steps) = (index.schema.clone(), &mut budget(progress));
        let query = query::parse(request, &schema, steps)?;
        let keys = TableView {
            keyspace: &tables.keyspace,
            hasher: tables.hasher(),
            table,
            now: tables.expiry.time(tables.now()),
        };
        let execution = Execution::new(request, &query, &schema, keys)?;
        // The index's memory belongs to the table, not to this request.
        if enabled(Rule::SearchesIndexMarkedKeys) {
            meter::suspend(|| index.catch_up(keys.keyspace, table, &mut budget(progress)));
        }
        if index.is_starved() {
            return Err("OOM the index is incomplete, because the node lacks the memory for it: delete keys or indexes, or add memory".into());
        }
        if !index.is_complete() {
            return Ok(SliceOutcome::Paused);
        }

        let wanted = |key: &[u8]| request.in_keys.is_empty() || request.in_keys.contains(&key);
        let hidden_docs = Vec::from_iter(hidden.iter().filter_map(|key| index.find(key)));
        let mut only = Vec::from_iter(request.in_keys.iter().filter_map(|key| index.find(key)));
        only.sort_unstable();
        steps.add(20 * (hidden.len() + request.in_keys.len()));
        let mut due = Due::default();
        let mut parts = VisiblePart::all(index, keys.now, &mut due, steps);
        hidden_docs.into_iter().for_each(|(at, doc)| parts[at].hide(doc));
        for (at, part) in parts.iter_mut().enumerate().filter(|_| !request.in_keys.is_empty()) {
            let own = only[only.partition_point(|(other, _)| *other < at)..]
                .iter()
                .take_while(|(other, _)| *other == at);
            part.restrict(own.map(|(_, doc)| *doc));
        }
        steps.exclude_overhead();
        if !execution.advance(&parts, progress, steps)? {
            return Ok(SliceOutcome::Paused);
        }

        if let SearchPace::Sliced { role: SliceRole::Preparing(partitions), .. } = pace {
            return Ok(SliceOutcome::Done(if steps.is_share_of_slice(partitions) {
                Vec::new()
            } else {
                vec![1]
            }));
        }

        let mut outcome = SliceOutcome::Waiting;
        if due.changed.len() <= CHANGED_MAX {
            // The entries of hashes with expired fields are outdated, so this query indexes them as they are now.
            let mut changed =
                due.changed.first().map(|_| SearchIndex::empty(schema.clone(), keys.hasher));
            for key in due
                .changed
                .iter()
                .filter(|key| wanted(key) && !hidden.iter().any(|other| other[..] == key[..]))
            {
                if let Some((changed, item)) =
                    changed.as_mut().zip(keys.keyspace.item(table, keys.hasher.hash(key), key))
                {
                    changed.add_temporarily(item, keys.now, steps);
                }
            }
            if changed.as_ref().is_some_and(SearchIndex::is_starved) {
                return Err(SearchError::exhausted());
            }
            let more = changed.as_mut().map_or(Vec::new(), |changed| {
                VisiblePart::all(changed, Millis(0), &mut Due::default(), steps)
            });
            let more_progress = execution.advance_temporary(&more, progress)?;
            let skipped = match (&request.output, pace, query.nearest) {
                (
                    SearchOutput::Documents(page),
                    SearchPace::Sliced { role: SliceRole::Alone, .. },
                    None,
                ) => page.offset,
                _ => 0,
            };
            let mut rows = Vec::new();
            let total = execution.finish(
                [(&parts, progress), (&more, &more_progress)],
                skipped,
                &mut rows,
            )?;
            let mut result = encode(&PartialResult {
                prefixes: schema.prefixes.iter().map(|prefix| ByteBuf::from(&prefix[..])).collect(),
                definition: definition
                    .arguments
                    .iter()
                    .fold(0, |hash, argument| quorate_store::murmur::murmur(argument, hash)),
                total,
                nearest: query.nearest.map(|(count, _)| count as u64),
                skipped: skipped as u64,
                rows: &[],
            });
            result.extend_from_slice(&rows);
            outcome = SliceOutcome::Done(result);
        }
        // Reading an expired key makes the leader log its time before it replies, so the keys stay expired under any
        // later leader. It also removes the key.
        for key in due.example.iter().chain(due.changed.iter().take(CHANGED_MAX)) {
            tables.peek(table, tables.hasher().hash(key), key);
        }
        Ok(outcome)
    }
}
