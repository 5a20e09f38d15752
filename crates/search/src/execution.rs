//! Runs a query on one partition's index, in slices.
//!
//! A slice evaluates the segments whose results are missing or outdated, and keeps the results in a [`QueryProgress`]. The
//! slice that gets through all segments builds the reply from documents that are live and unexpired at that moment.
//!
//! | Change between two slices | Effect on a segment's result |
//! | --- | --- |
//! | A document dies or expires | It is left out at the end. If too few of the best are left, the segment is evaluated again. |
//! | A document is appended | The segment is evaluated again. |
//!
//! A live document's key has not changed, so values that were loaded in an earlier slice are still right.

use crate::doc_set::{DocId, DocSet};
use crate::document::SourceDocument;
use crate::error::{SearchError, SearchResult};
use crate::index::{NEVER, Part, SearchIndex};
use crate::matcher::Matcher;
use crate::pipeline::{ColumnSource, not_loaded};
use crate::query::Query;
use crate::request::{Page, SearchOutput, SearchRequest};
use crate::row::Row;
use crate::schema::IndexSchema;
use crate::scoring::{Corpus, Scoring};
use crate::steps::SliceSteps;
use crate::text::fold_case;
use crate::value::RowValue;
use quorate_base::ids::{Millis, TableIndex};
use quorate_base::meter;
use quorate_base::rules::{Rule, enabled, limit};
use quorate_store::tables::{KeyHasher, Keyspace};
use std::cmp::Ordering;
use std::collections::BTreeMap;

/// The number of extra matches in a segment's result. They replace better matches that die before the query ends.
const SPARE_HITS: usize = 16;

/// The results of a query so far.
#[derive(Debug, Default)]
pub(crate) struct QueryProgress {
    /// The results of the segments that may have matches, by id.
    results: BTreeMap<u64, SegmentResult>,
    corpus: Corpus,
    has_corpus: bool,
    /// The id of the newest segment when the query began.
    horizon: Option<u64>,
    /// The number of slices that have ended among the changes since then. Each makes the next slice longer, so the
    /// query overtakes any writer.
    setbacks: usize,
}

#[derive(Debug, Default)]
struct SegmentResult {
    /// The number of the segment's documents, and of the visible ones among them, when the result was last checked.
    docs: usize,
    visible: usize,
    matches: DocSet,
    /// The best matches in no particular order, or all matches in order of position.
    hits: Vec<Hit>,
    /// Whether some matches are not among the hits.
    is_truncated: bool,
    /// If all matches are needed, the encoded rows of the first hits, and where each ends.
    rows: Vec<u8>,
    row_ends: Vec<usize>,
}

/// A match, with the values by which it is ranked.
#[derive(Debug)]
struct Hit {
    doc: DocId,
    distance: f32,
    score: f64,
    sort_key: RowValue,
}

/// The source of a value in a row.
#[derive(Clone, Copy, Debug)]
enum Property<'e> {
    Key,
    Score,
    /// A position in the query's distances.
    Distance(usize),
    /// A position in the schema.
    Field(usize),
    /// A field of a hash or a JSONPath, which need not be in the schema.
    Stored(&'e [u8]),
    Absent,
}

/// A query on the keys of one table, at one time.
pub(crate) struct Execution<'e> {
    request: &'e SearchRequest<'e>,
    query: &'e Query,
    schema: &'e IndexSchema,
    keys: TableView<'e>,
    /// The property of `SORTBY` in a search.
    sort_by: Option<Property<'e>>,
    /// The columns of an aggregation, or the returned fields of a search, with their names.
    properties: Vec<(&'e [u8], Property<'e>)>,
    /// The number of best matches that the request needs, or `None` if it needs all.
    needed: Option<usize>,
    needs_scores: bool,
}

/// The items of one table, and the time that decides their expiry.
#[derive(Clone, Copy)]
pub(crate) struct TableView<'v> {
    pub keyspace: &'v Keyspace,
    pub hasher: KeyHasher,
    pub table: TableIndex,
    pub now: Millis,
}

/// A segment, with the documents that a query may return.
pub(crate) struct VisiblePart<'v> {
    pub part: &'v Part,
    /// The documents, if they are fewer than the live ones.
    fewer: Option<DocSet>,
}

/// The live documents that are due for expiry.
#[derive(Debug, Default)]
pub(crate) struct Due {
    /// The key of one of them.
    pub example: Option<Vec<u8>>,
    /// The keys of the hashes that have only lost some fields.
    pub changed: Vec<Vec<u8>>,
}

impl QueryProgress {
    /// Returns the approximate memory usage in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let each = self
            .results
            .values()
            .map(|result| result.rows.capacity() + result.hits.capacity() * 2 * size_of::<Hit>());
        each.sum()
    }

    /// Returns the budget for the next slice.
    pub(crate) fn next_slice(&self) -> SliceSteps {
        SliceSteps::of_slices(1 + self.setbacks)
    }
}

impl<'v> VisiblePart<'v> {
    pub(crate) fn docs(&self) -> &DocSet {
        self.fewer.as_ref().unwrap_or(&self.part.live)
    }

    pub(crate) fn hide(&mut self, doc: DocId) {
        self.fewer.get_or_insert_with(|| self.part.live.clone()).remove(doc);
    }

    /// Returns the segments of an index. Documents that have expired by `now` are hidden, and recorded in `due`.
    pub(crate) fn all(
        index: &'v mut SearchIndex,
        now: Millis,
        due: &mut Due,
        steps: &mut SliceSteps,
    ) -> Vec<VisiblePart<'v>> {
        Vec::from_iter(index.parts.iter_mut().map(|part| {
            let is_due = part.earliest_expiry <= now && enabled(Rule::SearchesHideExpiredKeys);
            if is_due {
                steps.add(part.segment.expiries.len() / 2);
                let live =
                    part.segment.expiries.iter().filter(|expiry| part.live.contains(expiry.doc));
                part.earliest_expiry = live.map(|expiry| expiry.earliest).min().unwrap_or(NEVER);
            }
            let (part, mut fewer) = (&*part, None);
            if !part.segment.rejected.is_empty() {
                fewer.get_or_insert_with(|| part.live.clone()).subtract(&part.segment.rejected);
            }
            let mut visible = VisiblePart { part, fewer };
            let expiries = if is_due { &part.segment.expiries[..] } else { &[] };
            for expiry in expiries
                .iter()
                .filter(|expiry| expiry.earliest <= now && part.live.contains(expiry.doc))
            {
                visible.hide(expiry.doc);
                due.example.get_or_insert_with(|| part.segment.key(expiry.doc).to_vec());
                if expiry.of_key.is_none_or(|expires| expires > now) {
                    due.changed.push(part.segment.key(expiry.doc).to_vec());
                }
            }
            visible
        }))
    }

    /// Hides all documents but these.
    pub(crate) fn restrict(&mut self, docs: impl IntoIterator<Item = DocId>) {
        self.fewer = Some(self.docs().select(docs));
    }
}

impl<'e> Execution<'e> {
    /// Resolves the properties that a request names.
    pub(crate) fn new(
        request: &'e SearchRequest<'e>,
        query: &'e Query,
        schema: &'e IndexSchema,
        keys: TableView<'e>,
    ) -> SearchResult<Execution<'e>> {
        let known = |name: &[u8]| match name {
            b"__key" => Some(Property::Key),
            b"__score" => Some(Property::Score),
            _ => {
                let distance = query
                    .distances
                    .iter()
                    .position(|distance| distance.name.as_deref() == Some(name));
                distance
                    .map(Property::Distance)
                    .or_else(|| schema.position(name).map(Property::Field))
            }
        };
        let any = |name: &'e [u8]| known(name).unwrap_or(Property::Stored(name));
        let nearest = query.nearest.map(|(count, _)| count);
        let mut execution = Execution {
            request,
            query,
            schema,
            keys,
            sort_by: None,
            properties: Vec::new(),
            needed: nearest,
            needs_scores: false,
        };
        match &request.output {
            SearchOutput::Documents(page) => {
                execution.sort_by = page
                    .sort_by
                    .map(|name| known(name).ok_or_else(|| not_loaded(name)))
                    .transpose()?;
                execution.properties =
                    page.returned.iter().map(|load| (load.name, any(load.source))).collect();
                execution.needed = nearest.or(Some(page.offset + page.limit));
                let is_ranked = nearest.is_none() && page.sort_by.is_none() && page.limit > 0;
                let names_score = execution
                    .properties
                    .iter()
                    .map(|(_, property)| property)
                    .chain(&execution.sort_by)
                    .any(|property| matches!(property, Property::Score));
                execution.needs_scores = page.has_scores || is_ranked || names_score;
            }
            SearchOutput::Rows(pipeline) => {
                for column in &pipeline.columns {
                    execution.properties.push((
                        &column.name,
                        match column.source {
                            ColumnSource::Loaded(source) => any(source),
                            ColumnSource::Used if pipeline.loads_all => any(&column.name),
                            ColumnSource::Used => {
                                known(&column.name).ok_or_else(|| not_loaded(&column.name))?
                            }
                            ColumnSource::Computed => Property::Absent,
                        },
                    ));
                }
                execution.needs_scores = pipeline.needs_scores();
            }
        }
        Ok(execution)
    }

    /// Brings the results of these segments up to date. Returns false if the slice ends first.
    pub(crate) fn advance(
        &self,
        parts: &[VisiblePart<'_>],
        progress: &mut QueryProgress,
        steps: &mut SliceSteps,
    ) -> SearchResult<bool> {
        let horizon = *progress.horizon.get_or_insert(parts.last().map_or(0, |last| last.part.id));
        // Each slice does some work, however long the checks before it have taken.
        let mut has_worked = false;
        if self.needs_scores && self.query.word_nodes > 0 && !progress.has_corpus {
            let first =
                parts.partition_point(|visible| visible.part.id < progress.corpus.counted_until);
            for VisiblePart { part, .. } in &parts[first..] {
                if std::mem::replace(&mut has_worked, true)
                    && steps.should_pause()
                    && part.id <= horizon
                {
                    return Ok(false);
                }
                progress.corpus.count(self.matcher(part), part, steps)?;
            }
            progress.has_corpus = true;
        }
        for visible in parts {
            let (part, known) = (visible.part, progress.results.get_mut(&visible.part.id));
            let (is_known, is_current) =
                (known.is_some(), known.is_some_and(|result| self.check(result, visible, steps)));
            if !is_current {
                if has_worked && steps.should_pause() {
                    progress.setbacks += usize::from(is_known || part.id >= horizon);
                    return Ok(false);
                }
                if !is_known && !self.matcher(part).may_match(&self.query.root, steps) {
                    // A long query must not repeat these checks in every slice.
                    if steps.should_pause() {
                        progress.results.insert(
                            part.id,
                            SegmentResult {
                                docs: part.segment.docs.len(),
                                ..SegmentResult::default()
                            },
                        );
                        has_worked = true;
                    }
                    continue;
                }
                has_worked = true;
                progress.results.insert(part.id, self.evaluate(visible, &progress.corpus, steps)?);
            }
            let Some(result) = progress.results.get_mut(&part.id).filter(|_| self.needed.is_none())
            else {
                continue;
            };
            while let Some(hit) = result.hits.get(result.row_ends.len()) {
                if std::mem::replace(&mut has_worked, true) && steps.should_pause() {
                    progress.setbacks += usize::from(is_known && !is_current || part.id > horizon);
                    return Ok(false);
                }
                if visible.docs().contains(hit.doc) {
                    self.row(part, hit, steps)?.write(&mut result.rows);
                }
                result.row_ends.push(result.rows.len());
            }
        }
        Ok(true)
    }

    /// Evaluates segments that exist only during this slice, with the counts of words from another `Progress`.
    pub(crate) fn advance_temporary(
        &self,
        parts: &[VisiblePart<'_>],
        main: &mut QueryProgress,
    ) -> SearchResult<QueryProgress> {
        let mut own = QueryProgress {
            corpus: std::mem::take(&mut main.corpus),
            has_corpus: true,
            ..QueryProgress::default()
        };
        let is_done = self.advance(parts, &mut own, &mut SliceSteps::unpaused());
        main.corpus = std::mem::take(&mut own.corpus);
        if is_done? { Ok(own) } else { Err(too_long()) }
    }

    /// Appends the rows of results that are up to date, and returns the number of matches. The first `skipped` of the
    /// best rows are left out.
    pub(crate) fn finish(
        &self,
        sources: [(&[VisiblePart<'_>], &QueryProgress); 2],
        skipped: usize,
        out: &mut Vec<u8>,
    ) -> SearchResult<u64> {
        let (mut total, mut best, steps) = (0, Vec::new(), &mut SliceSteps::unpaused());
        for (parts, progress) in sources {
            for (visible, result) in parts
                .iter()
                .filter_map(|visible| Some((visible, progress.results.get(&visible.part.id)?)))
            {
                total += result.matches.count_shared(visible.docs()) as u64;
                let hits = result
                    .hits
                    .iter()
                    .enumerate()
                    .filter(|(_, hit)| visible.docs().contains(hit.doc));
                if self.needed.is_some() {
                    best.extend(hits.map(|(_, hit)| (visible.part, hit)));
                    continue;
                }
                if !meter::reserve(result.rows.len()) {
                    return Err(SearchError::exhausted());
                }
                for (at, _) in hits {
                    out.extend_from_slice(
                        &result.rows[at.checked_sub(1).map_or(0, |before| result.row_ends[before])
                            ..result.row_ends[at]],
                    );
                }
            }
        }
        let order = |one: &(&Part, &Hit), other: &(&Part, &Hit)| self.compare(*one, *other);
        keep_first(&mut best, self.needed.unwrap_or(0), order);
        best.sort_unstable_by(order);
        for (part, hit) in best.into_iter().skip(skipped) {
            self.row(part, hit, steps)?.write(out);
            if steps.should_pause() {
                return Err("ERR the results are too large for one reply: lower the offset and the count of LIMIT, RETURN fewer fields, or use FT.AGGREGATE with a cursor".into());
            }
        }
        Ok(total)
    }

    fn matcher<'m>(&'m self, part: &'m Part) -> Matcher<'m> {
        Matcher { query: self.query, segment: &part.segment }
    }

    /// Returns whether a segment's result is still good for its visible documents.
    fn check(
        &self,
        result: &mut SegmentResult,
        visible: &VisiblePart<'_>,
        steps: &mut SliceSteps,
    ) -> bool {
        if result.docs != visible.part.segment.docs.len() && enabled(Rule::SlicesSeeNewDocuments) {
            return false;
        }
        let count = visible.fewer.as_ref().map_or(visible.part.live_docs, DocSet::len);
        if !result.is_truncated || std::mem::replace(&mut result.visible, count) == count {
            return true;
        }
        steps.add(result.hits.len() / 4);
        let is_enough = result.hits.iter().filter(|hit| visible.docs().contains(hit.doc)).count()
            >= self.needed.unwrap_or(0)
            || !enabled(Rule::SlicesReplaceDeadHits);
        if !is_enough {
            result.docs = 0;
        }
        is_enough
    }

    fn evaluate(
        &self,
        visible: &VisiblePart<'_>,
        corpus: &Corpus,
        steps: &mut SliceSteps,
    ) -> SearchResult<SegmentResult> {
        let (part, matcher) = (visible.part, self.matcher(visible.part));
        let mut matches = matcher.matches(&self.query.root, visible.docs(), steps)?;
        let mut hits = Vec::new();
        let mut add =
            |doc, distance| hits.push(Hit { doc, distance, score: 0.0, sort_key: RowValue::Null });
        if let Some((_, at)) = self.query.nearest {
            matcher.for_each_distance(&self.query.distances[at], &matches, steps, add)?;
            matches = matches.select(hits.iter().map(|hit| hit.doc));
        } else if self.needed != Some(0) {
            matches.iter().for_each(|doc| add(doc, 0.0));
        }
        steps.spend(3 * hits.len())?;
        if self.needs_scores && !hits.is_empty() {
            let scores =
                Scoring { matcher, schema: self.schema, scorer: self.request.scorer, corpus }
                    .scores(&matches, steps)?;
            hits.iter_mut().for_each(|hit| hit.score = scores[usize::from(hit.doc)]);
        }
        if self.sort_by.is_some() && self.query.nearest.is_none() {
            for hit in &mut hits {
                hit.sort_key = self.sort_key(part, hit, steps)?;
            }
        }
        let count = hits.len();
        if let Some(needed) = self.needed {
            keep_first(&mut hits, needed.saturating_add(limit(SPARE_HITS, 0)), |one, other| {
                self.compare((part, one), (part, other))
            });
            hits.shrink_to_fit();
        }
        let (docs, is_truncated) = (part.segment.docs.len(), hits.len() < count);
        Ok(SegmentResult {
            docs,
            visible: visible.docs().len(),
            matches,
            hits,
            is_truncated,
            ..SegmentResult::default()
        })
    }

    /// Compares two matches by rank. The key decides between equals, so all replicas return the same pages.
    #[inline]
    fn compare(&self, (part, hit): (&Part, &Hit), (other_part, other): (&Part, &Hit)) -> Ordering {
        match &self.request.output {
            _ if self.query.nearest.is_some() => {
                (hit.distance + 0.0).total_cmp(&(other.distance + 0.0))
            }
            SearchOutput::Documents(Page { sort_by: Some(_), is_descending, .. }) => {
                hit.sort_key.compare(&other.sort_key, *is_descending)
            }
            _ => RowValue::Number(other.score).cmp(&RowValue::Number(hit.score)),
        }
        .then_with(|| part.segment.key(hit.doc).cmp(other_part.segment.key(other.doc)))
    }

    fn document(
        &self,
        part: &Part,
        doc: DocId,
        steps: &mut SliceSteps,
    ) -> Option<SourceDocument<'e>> {
        let (TableView { keyspace, hasher, table, now }, key) = (self.keys, part.segment.key(doc));
        steps.add(20);
        SourceDocument::of(keyspace.item(table, hasher.hash(key), key)?, self.schema, now)
    }

    fn sort_key(&self, part: &Part, hit: &Hit, steps: &mut SliceSteps) -> SearchResult<RowValue> {
        let Some(property) = self.sort_by else { return Ok(RowValue::Null) };
        let mut value = self.value(property, (part, hit), &mut None, true, steps)?;
        if let (Property::Field(at), RowValue::Text(text)) = (property, &mut value)
            && self.schema.fields[at].sorts_in_lower_case()
        {
            fold_case(text);
        }
        Ok(value)
    }

    /// Returns a property of a match. `document` caches the match's value. If the result `is_typed`, that of a
    /// `NUMERIC` field is a number, and otherwise the stored text.
    fn value(
        &self,
        property: Property<'_>,
        (part, hit): (&Part, &Hit),
        document: &mut Option<SourceDocument<'e>>,
        is_typed: bool,
        steps: &mut SliceSteps,
    ) -> SearchResult<RowValue> {
        steps.spend(2)?;
        let (matcher, all_matches) = (self.matcher(part), self.request.loads_all_matches());
        let identifier = match property {
            Property::Absent => return Ok(RowValue::Null),
            Property::Key => return Ok(part.segment.key(hit.doc).into()),
            Property::Score => return Ok(RowValue::Number(hit.score)),
            Property::Distance(at) => {
                let distance = matcher.distance(&self.query.distances[at], hit.doc, steps);
                return Ok(
                    distance.map_or(RowValue::Null, |distance| RowValue::Number(distance.into()))
                );
            }
            Property::Field(at) if is_typed && let Some(number) = matcher.number(at, hit.doc) => {
                return Ok(number.map_or(RowValue::Null, RowValue::Number));
            }
            Property::Field(at) => &self.schema.fields[at].identifier,
            Property::Stored(identifier) => identifier,
        };
        *document = document.or_else(|| self.document(part, hit.doc, steps));
        match (*document, property) {
            (None, _) => Ok(RowValue::Null),
            (Some(document), Property::Field(at)) if is_typed => {
                document.load_typed(&self.schema.fields[at], steps)
            }
            (Some(document), _) => document.load(identifier, all_matches, steps),
        }
    }

    fn row(&self, part: &Part, hit: &Hit, steps: &mut SliceSteps) -> SearchResult<Row> {
        let mut row = Row {
            key: part.segment.key(hit.doc).to_vec(),
            score: hit.score,
            distance: hit.distance,
            ..Row::default()
        };
        let document = &mut None;
        let mut value = |property, is_typed, steps: &mut SliceSteps| {
            self.value(property, (part, hit), document, is_typed, steps)
        };
        // The fields to return, and whether the named distances and then the whole document precede them.
        let (returned, has_distances, is_whole) = match &self.request.output {
            SearchOutput::Rows(pipeline) => {
                for (_, property) in &self.properties {
                    row.columns.push(value(*property, true, steps)?);
                }
                (&[][..], true, pipeline.loads_all)
            }
            SearchOutput::Documents(page) => {
                let payload = self.schema.payload_field.as_deref().filter(|_| page.has_payloads);
                row.columns = vec![
                    self.sort_key(part, hit, steps)?,
                    value(payload.map_or(Property::Absent, Property::Stored), false, steps)?,
                ];
                let is_whole = page.has_content && page.returned.is_empty();
                // The name of a JSON field does not occur in its document.
                if let (Some(name), Some(property @ Property::Field(_)), true) =
                    (page.sort_by, self.sort_by, is_whole && self.schema.is_json)
                {
                    row.fields.push((name.into(), value(property, false, steps)?));
                }
                (if page.has_content { &self.properties[..] } else { &[] }, is_whole, is_whole)
            }
        };
        let distances = self.query.distances.iter().enumerate().filter(|_| has_distances);
        let distances = distances
            .filter_map(|(at, distance)| Some((distance.name.as_deref()?, Property::Distance(at))));
        for (name, property) in distances.chain(returned.iter().copied()) {
            steps.spend(name.len() / 8)?;
            row.fields.push((name.into(), value(property, false, steps)?));
        }
        row.fields.retain(|(_, value)| !value.is_null());
        if is_whole && let Some(document) = document.or_else(|| self.document(part, hit.doc, steps))
        {
            document.load_all(self.request.loads_all_matches(), &mut row.fields, steps)?;
        }
        steps.add(10 + row.key.len() / 32);
        if meter::has_room() { Ok(row) } else { Err(SearchError::exhausted()) }
    }
}

/// Returns the error for a query that cannot pause, and does not finish in time.
pub fn too_long() -> SearchError {
    "ERR the search needs too much work for a script or a transaction, or its index is still being built: send it by itself".into()
}

/// Keeps the first `count` elements by some order, in no particular order.
fn keep_first<T>(all: &mut Vec<T>, count: usize, order: impl FnMut(&T, &T) -> Ordering) {
    if all.len() > count {
        all.select_nth_unstable_by(count, order);
        all.truncate(count);
    }
}
