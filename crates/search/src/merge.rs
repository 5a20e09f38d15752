//! Combines the results of all partitions, on the client's node.
//!
//! The rows are private copies by now, so the work may take its time. It awaits a pause after each slice, in which the
//! thread serves other clients.

use crate::error::{SearchError, SearchResult};
use crate::pipeline::{Aggregation, AggregationStep};
use crate::reducer::{Accumulator, Reducer};
use crate::request::{Page, SearchOutput, SearchRequest};
use crate::row::{PartialResult, Row};
use crate::steps::SliceSteps;
use crate::value::RowValue;
use quorate_base::meter;
use std::cmp::Ordering;
use std::collections::BTreeMap;

/// The rows that a step reads.
type RowStream<'r> = Box<dyn Iterator<Item = SearchResult<Row>> + 'r>;

/// The work and the memory of a merge so far.
struct Pacer<P> {
    steps: SliceSteps,
    bytes: usize,
    pause: P,
}

/// A value with the direction in which it is sorted.
#[derive(PartialEq, Eq)]
struct SortKey(RowValue, bool);

/// The first rows in some order. Rows that are equal in it are ordered by key, and then by arrival.
struct Sorter {
    rows: BTreeMap<(Vec<SortKey>, Vec<u8>, usize), Row>,
    count: usize,
    seen: usize,
}

/// Merges the `parts` of a request's result, and passes its rows to `emit` in order. Returns the number of matches,
/// or for an aggregation the number of rows before the last `LIMIT`.
///
/// # Errors
/// Fails if a step of an aggregation fails, the rows need too much memory, or `pause` fails.
pub async fn merge(
    request: &SearchRequest<'_>,
    parts: &[PartialResult<'_>],
    pause: impl AsyncFnMut() -> SearchResult,
    emit: &mut dyn FnMut(Row),
) -> SearchResult<u64> {
    if parts.iter().any(|part| part.definition != parts[0].definition) {
        return Err("ERR the partitions disagree about the index, because one has lost its data: drop the index and create it again".into());
    }
    let pacer = &mut Pacer { steps: SliceSteps::of_slices(1), bytes: 0, pause };
    let mut total = parts.iter().map(|part| part.total).fold(0, u64::saturating_add);
    let mut rows: RowStream<'_> = Box::new(parts.iter().flat_map(|part| {
        let mut rest = part.rows;
        std::iter::from_fn(move || (!rest.is_empty()).then(|| Row::read(&mut rest)))
    }));
    let nearest = parts.first().and_then(|part| part.nearest);
    if let Some(count) = nearest {
        total = total.min(count);
        rows = pacer
            .sort(rows, count as usize, |row| {
                vec![SortKey(RowValue::Number(row.distance.into()), false)]
            })
            .await?;
    }
    match &request.output {
        SearchOutput::Documents(page) => {
            let skipped = parts.first().map_or(0, |part| part.skipped as usize);
            if nearest.is_none() && parts.len() > 1 || nearest.is_some() && page.sort_by.is_some() {
                rows =
                    pacer.sort(rows, page.offset + page.limit, |row| page_order(page, row)).await?;
            }
            for (at, row) in
                (skipped..).zip(rows).take_while(|(at, _)| *at < page.offset + page.limit)
            {
                let row = pacer.count(row?).await?;
                if at >= page.offset {
                    pacer.bytes += row.bytes();
                    emit(row);
                }
            }
            Ok(total)
        }
        SearchOutput::Rows(pipeline) => pacer.aggregate(pipeline, rows, emit).await,
    }
}

fn page_order(page: &Page<'_>, row: &Row) -> Vec<SortKey> {
    vec![match page.sort_by {
        Some(_) => SortKey(row.sort_key().clone(), page.is_descending),
        None => SortKey(RowValue::Number(row.score), true),
    }]
}

impl<P: AsyncFnMut() -> SearchResult> Pacer<P> {
    /// Counts the work for a row, and pauses if the slice has ended.
    async fn count(&mut self, row: Row) -> SearchResult<Row> {
        self.steps.add(20 + row.bytes() / 16);
        if self.steps.should_pause() {
            if !meter::can_keep(self.bytes) {
                return Err(SearchError::exhausted());
            }
            (self.pause)().await?;
            self.steps = SliceSteps::of_slices(1);
        }
        Ok(row)
    }

    /// Returns the first `count` rows in the order of `keys`.
    async fn sort<'r>(
        &mut self,
        rows: RowStream<'r>,
        count: usize,
        keys: impl Fn(&Row) -> Vec<SortKey>,
    ) -> SearchResult<RowStream<'r>> {
        let mut sorter = Sorter { rows: BTreeMap::new(), count, seen: 0 };
        for row in rows {
            let row = self.count(row?).await?;
            self.bytes += sorter.add(keys(&row), row);
        }
        Ok(sorter.finish())
    }

    async fn aggregate(
        &mut self,
        pipeline: &Aggregation<'_>,
        mut rows: RowStream<'_>,
        emit: &mut dyn FnMut(Row),
    ) -> SearchResult<u64> {
        let (names, is_grouped) = pipeline.names();
        let mut total = None;
        // Rows flow through the steps one by one, up to the next step that needs them all.
        let runs = pipeline.steps.split_inclusive(|step| {
            matches!(step, AggregationStep::Sort { .. } | AggregationStep::Group { .. })
        });
        let ends_open = !matches!(
            pipeline.steps.last(),
            Some(AggregationStep::Sort { .. } | AggregationStep::Group { .. })
        );
        for run in runs.chain((!ends_open || pipeline.steps.is_empty()).then_some(&[][..])) {
            let (mut seen, mut passed) = (vec![0; run.len()], 0);
            let count =
                if let Some(AggregationStep::Sort { count, .. }) = run.last() { *count } else { 0 };
            let (mut sorter, mut groups) =
                (Sorter { rows: BTreeMap::new(), count, seen: 0 }, BTreeMap::new());
            for row in &mut rows {
                let mut row = self.count(row?).await?;
                if !self.pass(run, &mut seen, &mut row)? {
                    continue;
                }
                passed += 1;
                let column = |at: usize| row.columns.get(at).cloned().unwrap_or_default();
                self.bytes += match run.last() {
                    Some(AggregationStep::Sort { keys, .. }) => {
                        let keys = keys.iter().map(|(at, is_descending)| {
                            SortKey(self.copy(column(*at)), *is_descending)
                        });
                        sorter.add(keys.collect(), row)
                    }
                    Some(AggregationStep::Group { keys, reducers }) => {
                        let keys = keys.iter().map(|at| self.copy(column(*at))).collect();
                        self.group(&mut groups, keys, reducers, &row)?
                    }
                    _ => {
                        let row = named(row, &names, is_grouped);
                        let bytes = row.bytes();
                        self.steps.add(bytes / 16);
                        emit(row);
                        bytes
                    }
                };
                self.steps.spend(0)?;
            }
            let limited = run
                .iter()
                .zip(seen)
                .rfind(|(step, _)| matches!(step, AggregationStep::Limit { .. }))
                .map(|(_, seen)| seen);
            // A sort has already dropped the rows beyond its `LIMIT`.
            total = match run {
                [.., AggregationStep::Group { .. }] => None,
                [] | [AggregationStep::Limit { .. }] if total.is_some() => total,
                _ => Some(limited.unwrap_or(passed)),
            };
            rows = match run.last() {
                Some(AggregationStep::Group { reducers, .. }) => {
                    Box::new(groups.into_iter().map(|(mut columns, states)| {
                        columns.extend(
                            reducers
                                .iter()
                                .zip(states)
                                .map(|(reducer, state)| reducer.finish(state)),
                        );
                        Ok(Row { columns, ..Row::default() })
                    }))
                }
                _ => sorter.finish(),
            };
        }
        Ok(total.unwrap_or(0) as u64)
    }

    /// Counts the work of copying a value.
    fn copy(&mut self, value: RowValue) -> RowValue {
        self.steps.add(value.bytes() / 8);
        value
    }

    /// Runs the steps that need only one row. Returns false if one of them drops it. `seen` counts the rows that have
    /// reached each step.
    fn pass(
        &mut self,
        run: &[AggregationStep],
        seen: &mut [usize],
        row: &mut Row,
    ) -> SearchResult<bool> {
        for (step, seen) in run.iter().zip(seen) {
            *seen += 1;
            match step {
                AggregationStep::Apply(expression, column) => {
                    let value = expression.evaluate(&row.columns, &mut self.steps)?;
                    row.columns.resize(row.columns.len().max(column + 1), RowValue::Null);
                    row.columns[*column] = value;
                }
                AggregationStep::Filter(expression)
                    if !expression.evaluate(&row.columns, &mut self.steps)?.is_true() =>
                {
                    return Ok(false);
                }
                AggregationStep::Limit { offset, count }
                    if *seen <= *offset || *seen - offset > *count =>
                {
                    return Ok(false);
                }
                _ => {}
            }
        }
        Ok(true)
    }

    /// Adds a row to the group with these keys. If a key is a list, the row joins one group for each element.
    /// Returns the growth in bytes.
    fn group(
        &mut self,
        groups: &mut BTreeMap<Vec<RowValue>, Vec<Accumulator>>,
        keys: Vec<RowValue>,
        reducers: &[Reducer],
        row: &Row,
    ) -> SearchResult<usize> {
        let (mut pending, mut grown) = (vec![keys], 0);
        while let Some(mut keys) = pending.pop() {
            let bytes: usize = keys.iter().map(RowValue::bytes).sum();
            if let Some(at) = keys.iter().position(|key| matches!(key, RowValue::List(_)))
                && let RowValue::List(mut elements) = std::mem::take(&mut keys[at])
            {
                elements.resize(elements.len().max(1), RowValue::Null);
                for element in elements {
                    self.steps.spend(bytes / 8)?;
                    keys[at] = element;
                    pending.push(keys.clone());
                }
                continue;
            }
            self.steps.spend(10 + reducers.len() * (2 + row.bytes() / 64))?;
            let states = groups.entry(keys).or_insert_with(|| {
                grown += 2 * bytes + reducers.len() * size_of::<Accumulator>();
                reducers.iter().map(|_| Accumulator::default()).collect()
            });
            grown += reducers
                .iter()
                .zip(states)
                .map(|(reducer, state)| reducer.add(state, &row.columns))
                .sum::<usize>();
        }
        Ok(grown)
    }
}

/// Moves the columns of a finished row to its fields. A missing value is left out, unless it belongs to a group.
fn named(mut row: Row, names: &[&[u8]], is_grouped: bool) -> Row {
    row.fields.retain(|(name, _)| !names.contains(&&*name.text()));
    let columns = names
        .iter()
        .zip(std::mem::take(&mut row.columns))
        .filter(|(_, value)| is_grouped || !value.is_null());
    row.fields.extend(columns.map(|(name, value)| (RowValue::from(*name), value)));
    row
}

impl Sorter {
    /// Adds a row, and returns the growth in bytes.
    fn add(&mut self, keys: Vec<SortKey>, mut row: Row) -> usize {
        let size = |keys: &[SortKey], row: &Row| {
            row.bytes() + keys.iter().map(|key| key.0.bytes()).sum::<usize>()
        };
        let (added, key) = (size(&keys, &row), std::mem::take(&mut row.key));
        self.seen += 1;
        self.rows.insert((keys, key, self.seen), row);
        let dropped = (self.rows.len() > self.count).then(|| self.rows.pop_last()).flatten();
        added.saturating_sub(
            dropped.map_or(0, |((keys, key, _), row)| size(&keys, &row) + key.len()),
        )
    }

    fn finish<'r>(self) -> RowStream<'r> {
        Box::new(self.rows.into_iter().map(|((_, key, _), row)| Ok(Row { key, ..row })))
    }
}

impl Ord for SortKey {
    fn cmp(&self, other: &SortKey) -> Ordering {
        self.0.compare(&other.0, self.1)
    }
}

impl PartialOrd for SortKey {
    fn partial_cmp(&self, other: &SortKey) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
