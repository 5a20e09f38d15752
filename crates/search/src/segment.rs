//! A segment: up to 16,384 documents of an index, with a column for each field.
//!
//! Documents are only appended. A segment does not know which of them still exist, so it can be shared when a
//! partition splits.

use crate::doc_set::{DocId, DocSet};
use crate::document::{FieldValue, INDEXED_BYTES_MAX, SourceDocument, too_large};
use crate::error::{SearchError, SearchResult};
use crate::postings::{Occurrence, Postings};
use crate::schema::{FieldKind, IndexSchema, Language, SchemaField, TagOptions, TextOptions};
use crate::steps::SliceSteps;
use crate::text::{fold_case, for_each_word};
use crate::vector::Point;
use quorate_base::ids::Millis;
use quorate_base::meter;
use quorate_base::rules::limit;
use quorate_store::tables::{ItemRef, KeyHasher};

/// The documents and the bytes at which a segment is full. They bound the time for evaluating a query on it.
const DOCS_MAX: usize = 1 << 14;
const BYTES_MAX: usize = 4 << 20;

/// The most memory that indexing a text can need, as a multiple of its size. The worst case is words of three letters
/// that all differ.
const TEXT_GROWTH_MAX: usize = 32;

/// The distance in words between two values of a multi-value field, so that no phrase spans them.
const VALUE_GAP: u32 = 100;

#[derive(Debug)]
pub(crate) struct DocSegment {
    /// The keys of all documents, one after the other.
    keys: Vec<u8>,
    pub docs: Vec<DocInfo>,
    /// The documents that have an expiry, on the key or on a field.
    pub expiries: Vec<Expiry>,
    /// The terms of all `TEXT` fields.
    pub words: Postings,
    /// The other values, by the field's position in the schema.
    pub columns: Vec<Column>,
    /// The documents that lack a field with `INDEXMISSING`, each with the field's position.
    pub missing: Vec<(DocId, u16)>,
    /// The documents that match no query, although some of their values may be in the columns.
    pub rejected: DocSet,
    /// The sum of the documents' [sizes](DocInfo::bytes).
    pub content_bytes: usize,
}

/// The properties of one document.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DocInfo {
    key_end: u32,
    /// The approximate bytes that the document has added to the segment.
    pub bytes: u32,
    /// The factor for the document's relevance.
    pub score: f32,
    /// The number of words, each counted with its field's weight.
    pub length: f32,
    /// The highest such count of one word.
    pub top_frequency: f32,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Expiry {
    pub doc: DocId,
    /// The time from which the document's entry is wrong, because the key or one of its fields has expired.
    pub earliest: Millis,
    pub of_key: Option<Millis>,
}

/// The values of one field. Each value has its document at the same position of `docs`, which ascends.
#[derive(Debug)]
pub(crate) enum Column {
    /// The field has `NOINDEX`, or its terms are in [`DocSegment::words`].
    Empty,
    Tags(Postings),
    Numbers {
        docs: Vec<DocId>,
        values: Vec<f64>,
        least: f64,
        greatest: f64,
    },
    Points {
        docs: Vec<DocId>,
        values: Vec<Point>,
    },
    /// `elements` has the elements of all vectors, one vector after the other.
    Vectors {
        docs: Vec<DocId>,
        elements: Vec<f32>,
    },
}

/// The state while one document is added.
struct Addition<'s> {
    schema: &'s IndexSchema,
    doc: DocId,
    language: Language,
    position: u32,
    bytes: usize,
    /// The work so far, as the bytes of a text that would take as long.
    work: usize,
    /// The number of each word's term, and the word's weight.
    words: Vec<(u32, f32)>,
}

impl Addition<'_> {
    fn add_work(&mut self, bytes: usize) -> SearchResult {
        self.work += bytes;
        if self.work > INDEXED_BYTES_MAX { Err(too_large()) } else { Ok(()) }
    }
}

impl DocSegment {
    pub(crate) fn new(schema: &IndexSchema, hasher: KeyHasher) -> DocSegment {
        let column = |field: &SchemaField| match field.kind {
            _ if field.is_unindexed => Column::Empty,
            FieldKind::Text(_) => Column::Empty,
            FieldKind::Tag(_) => Column::Tags(Postings::new(hasher)),
            FieldKind::Numeric => Column::Numbers {
                docs: Vec::new(),
                values: Vec::new(),
                least: f64::INFINITY,
                greatest: f64::NEG_INFINITY,
            },
            FieldKind::Geo => Column::Points { docs: Vec::new(), values: Vec::new() },
            FieldKind::Vector(_) => Column::Vectors { docs: Vec::new(), elements: Vec::new() },
        };
        DocSegment {
            keys: Vec::new(),
            docs: Vec::new(),
            expiries: Vec::new(),
            words: Postings::new(hasher),
            columns: schema.fields.iter().map(column).collect(),
            missing: Vec::new(),
            rejected: DocSet::default(),
            content_bytes: 0,
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.docs.len() >= limit(DOCS_MAX, 8) || self.content_bytes >= BYTES_MAX
    }

    #[inline]
    pub(crate) fn key(&self, doc: DocId) -> &[u8] {
        let start = doc.checked_sub(1).map_or(0, |before| self.docs[usize::from(before)].key_end);
        &self.keys[start as usize..self.docs[usize::from(doc)].key_end as usize]
    }

    /// Returns the approximate memory usage in bytes.
    pub(crate) fn bytes(&self) -> usize {
        fn held<T>(buffer: &Vec<T>) -> usize {
            buffer.capacity() * size_of::<T>()
        }
        let columns = self.columns.iter().map(|column| match column {
            Column::Empty => 0,
            Column::Tags(tags) => tags.bytes(),
            Column::Numbers { docs, values, .. } => held(docs) + held(values),
            Column::Points { docs, values } => held(docs) + held(values),
            Column::Vectors { docs, elements } => held(docs) + held(elements),
        });
        let own = held(&self.keys) + held(&self.docs) + held(&self.expiries) + held(&self.missing);
        size_of::<DocSegment>()
            + own
            + held(&self.columns)
            + self.words.bytes()
            + columns.sum::<usize>()
    }

    /// Frees the room for further documents in the largest buffers.
    pub(crate) fn shrink_to_fit(&mut self) {
        self.keys.shrink_to_fit();
        self.words.shrink_to_fit();
        for column in &mut self.columns {
            match column {
                Column::Tags(tags) => tags.shrink_to_fit(),
                Column::Vectors { elements, .. } => elements.shrink_to_fit(),
                Column::Empty | Column::Numbers { .. } | Column::Points { .. } => {}
            }
        }
    }

    /// Appends an item with the values of `document`, and returns its position. Without a document, or if a value is
    /// invalid or memory is short, the item is [rejected](DocSegment::rejected).
    pub(crate) fn add(
        &mut self,
        item: ItemRef<'_>,
        document: Option<SourceDocument<'_>>,
        schema: &IndexSchema,
        steps: &mut SliceSteps,
    ) -> (DocId, SearchResult) {
        let doc = self.docs.len() as DocId;
        let bytes = item.key().len() + size_of::<DocInfo>();
        let mut addition = Addition {
            schema,
            doc,
            language: schema.language,
            position: 0,
            bytes,
            work: 0,
            words: Vec::new(),
        };
        let score =
            document.map_or(Ok(0.0), |document| self.add_fields(document, &mut addition, steps));
        if document.is_none() || score.is_err() {
            self.rejected.insert(doc);
        }
        addition.words.sort_unstable_by_key(|(term, _)| *term);
        let frequencies = addition
            .words
            .chunk_by(|one, other| one.0 == other.0)
            .map(|same| same.iter().map(|(_, weight)| weight).sum::<f32>());
        self.keys.extend_from_slice(item.key());
        self.docs.push(DocInfo {
            key_end: self.keys.len() as u32,
            bytes: addition.bytes.try_into().unwrap_or(u32::MAX),
            score: *score.as_ref().unwrap_or(&0.0) as f32,
            length: frequencies.clone().sum(),
            top_frequency: frequencies.fold(1.0, f32::max),
        });
        self.content_bytes += addition.bytes;
        steps.add(addition.bytes / 16 + 12 * addition.words.len());
        self.expiries.extend(item.earliest_expiry().map(|earliest| Expiry {
            doc,
            earliest,
            of_key: item.expires(),
        }));
        (doc, score.map(drop))
    }

    /// Adds the values of all fields, and returns the document's score.
    fn add_fields(
        &mut self,
        document: SourceDocument<'_>,
        addition: &mut Addition<'_>,
        steps: &mut SliceSteps,
    ) -> SearchResult<f64> {
        let schema = addition.schema;
        let mut setting =
            |field: &Option<Vec<u8>>| document.load(field.as_ref()?, false, steps).ok();
        if let Some(Ok(language)) =
            setting(&schema.language_field).map(|name| Language::named(&name.text()))
        {
            addition.language = language;
        }
        let score = setting(&schema.score_field)
            .and_then(|score| score.number())
            .filter(|score| score.is_finite());
        for (at, field) in schema.fields.iter().enumerate() {
            let (mut is_first, mut path_steps) = (true, 0);
            let is_present = document.read(field, &mut path_steps, &mut |value| {
                addition.position = addition
                    .position
                    .saturating_add(if std::mem::take(&mut is_first) { 0 } else { VALUE_GAP });
                self.add_value(at, value, addition)
            });
            steps.add(path_steps);
            let is_present = is_present?;
            addition.add_work(path_steps / 16)?;
            if !is_present && field.indexes_missing {
                self.missing.push((addition.doc, at as u16));
                addition.bytes += size_of::<(DocId, u16)>();
            }
        }
        steps.add(30 * schema.fields.len());
        Ok(score.unwrap_or(schema.score))
    }

    fn add_value(
        &mut self,
        at: usize,
        value: FieldValue<'_>,
        addition: &mut Addition<'_>,
    ) -> SearchResult {
        let (field, doc) = (&addition.schema.fields[at], addition.doc);
        let text_bytes = value.text_bytes(field);
        addition.add_work(text_bytes.max(1))?;
        if meter::free() <= (TEXT_GROWTH_MAX * text_bytes) as isize {
            return Err(SearchError::exhausted());
        }
        addition.bytes += match (value, &field.kind, &mut self.columns[at]) {
            _ if field.is_unindexed => 0,
            (FieldValue::Text(text), FieldKind::Text(options), _) => {
                add_text(&mut self.words, text, (field, options), addition)
            }
            (FieldValue::Text(text), FieldKind::Tag(options), Column::Tags(tags)) => {
                add_tags(tags, text, (field, options), doc)
            }
            (FieldValue::Number(number), _, Column::Numbers { docs, values, least, greatest }) => {
                docs.push(doc);
                values.push(number);
                (*least, *greatest) = (least.min(number), greatest.max(number));
                size_of::<DocId>() + size_of::<f64>()
            }
            (FieldValue::Point(point), _, Column::Points { docs, values }) => {
                docs.push(doc);
                values.push(point);
                size_of::<DocId>() + size_of::<Point>()
            }
            (FieldValue::Vector(vector), _, Column::Vectors { docs, elements }) => {
                docs.push(doc);
                elements.extend_from_slice(&vector);
                size_of::<DocId>() + size_of_val(&vector[..])
            }
            _ => unreachable!("the value and the column are both made for the field's type"),
        };
        Ok(())
    }
}

/// Adds the words of a text, and returns their approximate size.
fn add_text(
    words: &mut Postings,
    text: &[u8],
    (field, options): (&SchemaField, &TextOptions),
    addition: &mut Addition<'_>,
) -> usize {
    let (doc, before) = (addition.doc, addition.words.len());
    let mut add = |word: &[u8]| {
        if !addition.schema.stop_words.contains(word) {
            let occurrence = Occurrence { doc, position: addition.position, field: options.number };
            let term = words.add(word, occurrence, options.is_stemmed.then_some(addition.language));
            addition.words.push((term, options.weight as f32));
            addition.position = addition.position.saturating_add(1);
        }
    };
    match text.is_empty() && field.indexes_empty {
        true => add(b""),
        false => for_each_word(text, add),
    }
    text.len() + (addition.words.len() - before) * size_of::<Occurrence>()
}

/// Adds the tags of a value, and returns their approximate size.
fn add_tags(
    tags: &mut Postings,
    text: &[u8],
    (field, options): (&SchemaField, &TagOptions),
    doc: DocId,
) -> usize {
    let (mut bytes, occurrence) = (text.len(), Occurrence { doc, position: 0, field: 0 });
    for tag in text.split(|byte| Some(*byte) == options.separator).map(<[u8]>::trim_ascii) {
        if tag.is_empty() && !field.indexes_empty {
            continue;
        }
        bytes += size_of::<Occurrence>();
        if options.is_case_sensitive
            || tag.iter().all(|byte| byte.is_ascii() && !byte.is_ascii_uppercase())
        {
            tags.add(tag, occurrence, None);
        } else {
            let mut folded = tag.to_vec();
            fold_case(&mut folded);
            tags.add(&folded, occurrence, None);
        }
    }
    bytes
}
