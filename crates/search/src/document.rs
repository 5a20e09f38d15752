//! Reads the fields of a hash or of a JSON document.

use crate::error::{SearchError, SearchResult, shown};
use crate::schema::{FieldKind, IndexSchema, SchemaField, VectorOptions};
use crate::steps::SliceSteps;
use crate::value::{RowValue, parse_number};
use crate::vector::Point;
use quorate_base::ids::Millis;
use quorate_base::meter;
use quorate_store::hash::HashRef;
use quorate_store::tables::ItemRef;
use quorate_store::value::types::json::{DocumentRef, JsonNode, JsonPath, TextLayout, WorkBudget};

/// The steps for finding a field, without copying its value.
const LOOKUP_STEPS: usize = 20;

/// The most bytes of text that an index takes from one document. A document is indexed without a pause, on every
/// replica. A larger one is left out like one with an invalid value.
pub(crate) const INDEXED_BYTES_MAX: usize = 2 << 20;

/// Returns the error for a document that exceeds [`INDEXED_BYTES_MAX`].
pub(crate) fn too_large() -> SearchError {
    format!("The indexed fields have more than {} MiB", INDEXED_BYTES_MAX >> 20).into()
}

/// The value of a key that an index covers.
#[derive(Clone, Copy)]
pub(crate) enum SourceDocument<'a> {
    Hash(HashRef<'a>),
    Json(DocumentRef<'a>),
}

/// One value of a field, in the form that an index holds.
pub(crate) enum FieldValue<'a> {
    /// The text of a `TEXT` or `TAG` field.
    Text(&'a [u8]),
    Number(f64),
    Point(Point),
    Vector(Vec<f32>),
}

impl FieldValue<'_> {
    /// Returns the length of the text that an index must split into terms.
    pub(crate) fn text_bytes(&self, field: &SchemaField) -> usize {
        match self {
            FieldValue::Text(text) if !field.is_unindexed => text.len(),
            _ => 0,
        }
    }
}

/// The receiver of a field's values.
type Visit<'v> = &'v mut dyn FnMut(FieldValue<'_>) -> SearchResult;

impl<'a> SourceDocument<'a> {
    /// Returns an item as it is at the time `now`. Returns `None` if it has expired, or the index covers another type.
    pub(crate) fn of(
        item: ItemRef<'a>,
        schema: &IndexSchema,
        now: Millis,
    ) -> Option<SourceDocument<'a>> {
        if item.is_expired(now) {
            return None;
        }
        match schema.is_json {
            true => DocumentRef::of(item.value()).ok().map(SourceDocument::Json),
            false => HashRef::of(item.value(), now)
                .ok()
                .filter(|hash| !hash.is_empty())
                .map(SourceDocument::Hash),
        }
    }

    /// Returns whether an item has the type of the index's documents, even if it is still empty.
    pub(crate) fn has_type_of(item: ItemRef<'a>, schema: &IndexSchema) -> bool {
        match schema.is_json {
            true => DocumentRef::of(item.value()).is_ok(),
            false => HashRef::of(item.value(), Millis(0)).is_ok(),
        }
    }

    /// Returns whether the document passes the index's `FILTER`.
    pub(crate) fn passes(
        self,
        key: &[u8],
        schema: &IndexSchema,
        steps: &mut SliceSteps,
    ) -> SearchResult<bool> {
        let Some(filter) = &schema.filter else { return Ok(true) };
        let (mut columns, mut bytes) = (Vec::new(), 0);
        for name in &filter.properties {
            let value = match schema.position(name) {
                _ if name == b"__key" => key.into(),
                Some(at) => self.load_typed(&schema.fields[at], steps)?,
                None => self.load(name, false, steps)?,
            };
            bytes += value.bytes();
            if bytes > INDEXED_BYTES_MAX {
                return Err(too_large());
            }
            columns.push(value);
        }
        // The result must not depend on how much of the slice is left.
        let result = filter.expression.evaluate(&columns, &mut SliceSteps::of_slices(0));
        steps.add(filter.text.len());
        Ok(result?.is_true())
    }

    /// Returns whether all fields have valid values, and their text is within [`INDEXED_BYTES_MAX`].
    pub(crate) fn is_indexable(self, schema: &IndexSchema) -> bool {
        let mut bytes = 0;
        let are_valid = schema.fields.iter().all(|field| {
            let count = &mut |value: FieldValue<'_>| {
                bytes += value.text_bytes(field);
                Ok(())
            };
            self.read(field, &mut 0, count).is_ok()
        });
        are_valid && bytes <= INDEXED_BYTES_MAX
    }

    /// Passes each value of a field to `visit`. Returns false if the document lacks the field. Adds the
    /// steps of a JSONPath to `path_steps`.
    ///
    /// # Errors
    /// Fails if a value does not suit the field's type. As in Redis, the whole document is then not indexed.
    pub(crate) fn read(
        self,
        field: &SchemaField,
        path_steps: &mut usize,
        visit: Visit<'_>,
    ) -> SearchResult<bool> {
        match self {
            SourceDocument::Hash(hash) => {
                let Some(text) = hash.get(&field.identifier) else { return Ok(false) };
                visit(match &field.kind {
                    FieldKind::Text(_) | FieldKind::Tag(_) => FieldValue::Text(&text),
                    FieldKind::Numeric => {
                        FieldValue::Number(parse_number(&text).ok_or_else(|| invalid(field))?)
                    }
                    FieldKind::Geo => {
                        FieldValue::Point(Point::parse(&text).ok_or_else(|| invalid(field))?)
                    }
                    FieldKind::Vector(options) => {
                        FieldValue::Vector(options.decode(&text).ok_or_else(|| invalid(field))?)
                    }
                })?;
                Ok(true)
            }
            SourceDocument::Json(document) => {
                // A path that fails has used up its budget.
                *path_steps += WorkBudget::of(document.size, field.identifier.len()).steps();
                let (matches, mut budget) = select(document, &field.identifier)?;
                let result = matches
                    .iter()
                    .try_for_each(|node| read_node(*node, field, true, &mut budget, visit));
                *path_steps -= budget.steps();
                result?;
                Ok(!matches.is_empty())
            }
        }
    }

    /// Returns a field of a hash, or the first match of a path, as text. With `all_matches`, returns a JSON array of
    /// the path's matches instead, as dialect 3 does.
    pub(crate) fn load(
        self,
        identifier: &[u8],
        all_matches: bool,
        steps: &mut SliceSteps,
    ) -> SearchResult<RowValue> {
        let value = match self {
            SourceDocument::Hash(hash) => {
                hash.get(identifier).map_or(Ok(RowValue::Null), |text| copy(&text))?
            }
            SourceDocument::Json(_)
                if !identifier.starts_with(b"$") && !identifier.starts_with(b".") =>
            {
                RowValue::Null
            }
            SourceDocument::Json(document) => {
                let all = WorkBudget::of(document.size, identifier.len()).steps();
                let (matches, mut budget) =
                    select(document, identifier).inspect_err(|_| steps.add(all))?;
                let (before, mut text) = (budget.steps(), Vec::new());
                let value = match matches[..] {
                    [] => RowValue::Null,
                    _ if all_matches => {
                        for node in &matches {
                            text.push(if text.is_empty() { b'[' } else { b',' });
                            TextLayout::COMPACT.write(*node, 0, &mut budget, &mut text)?;
                        }
                        text.push(b']');
                        RowValue::Text(text)
                    }
                    [JsonNode::Null, ..] => RowValue::Null,
                    [JsonNode::Boolean(is_true), ..] => is_true.into(),
                    [JsonNode::String(string), ..] => copy(string)?,
                    [node, ..] => {
                        TextLayout::COMPACT.write(node, 0, &mut budget, &mut text)?;
                        RowValue::Text(text)
                    }
                };
                let selected = all - before;
                steps.add(identifier.len() + selected + 4 * (before - budget.steps()));
                value
            }
        };
        steps.add(LOOKUP_STEPS + (identifier.len() + value.bytes()) / 32);
        Ok(value)
    }

    /// Like [`SourceDocument::load`], but the value of a `NUMERIC` field is a number. Of an array, it is the first.
    pub(crate) fn load_typed(
        self,
        field: &SchemaField,
        steps: &mut SliceSteps,
    ) -> SearchResult<RowValue> {
        let loaded = self.load(&field.identifier, false, steps)?;
        let mut first = loaded.number();
        if !matches!(field.kind, FieldKind::Numeric) {
            return Ok(loaded);
        }
        if first.is_none() && matches!(self, SourceDocument::Json(_)) {
            self.read(field, &mut 0, &mut |value| {
                if let FieldValue::Number(number) = value {
                    first.get_or_insert(number);
                }
                Ok(())
            })?;
        }
        Ok(first.map_or(loaded, RowValue::Number))
    }

    /// Appends all fields of a hash, or a whole JSON document under the name `$`.
    pub(crate) fn load_all(
        self,
        all_matches: bool,
        out: &mut Vec<(RowValue, RowValue)>,
        steps: &mut SliceSteps,
    ) -> SearchResult {
        let SourceDocument::Hash(hash) = self else {
            out.push((RowValue::from(&b"$"[..]), self.load(b"$", all_matches, steps)?));
            return Ok(());
        };
        let mut result = Ok(());
        hash.for_each(|name, text| {
            steps.add(LOOKUP_STEPS + text.len() / 32);
            if result.is_ok() {
                result = copy(&text).map(|value| out.push((RowValue::from(&name[..]), value)));
            }
        });
        result
    }
}

/// Copies a stored string, if the request may use that memory.
fn copy(text: &[u8]) -> SearchResult<RowValue> {
    let fits = if text.len() < meter::SMALL_REPLY_BYTES {
        meter::has_room()
    } else {
        meter::reserve(text.len())
    };
    if fits { Ok(text.into()) } else { Err(SearchError::exhausted()) }
}

fn invalid(field: &SchemaField) -> SearchError {
    format!("Invalid value for the {} field `{}`", field.kind.name(), shown(&field.name)).into()
}

/// Returns the matches of a path, and the budget that is left for reading them.
fn select<'a>(
    document: DocumentRef<'a>,
    path: &[u8],
) -> SearchResult<(Vec<JsonNode<'a>>, WorkBudget)> {
    let (mut matches, mut budget) = (Vec::new(), WorkBudget::of(document.size, path.len()));
    JsonPath::parse(path)?.select(document.root, &mut budget, &mut |node, _, _| {
        matches.push(node);
        Ok(())
    })?;
    Ok((matches, budget))
}

/// Passes on a JSON value, or the elements of an array that `may_be_array`. Nulls are skipped.
fn read_node(
    node: JsonNode<'_>,
    field: &SchemaField,
    may_be_array: bool,
    budget: &mut WorkBudget,
    visit: Visit<'_>,
) -> SearchResult {
    match (node, &field.kind) {
        (JsonNode::Null, _) => Ok(()),
        (JsonNode::Array(_), FieldKind::Vector(options)) => visit(FieldValue::Vector(
            read_vector(node, options, budget)?.ok_or_else(|| invalid(field))?,
        )),
        (JsonNode::Array(array), _) if may_be_array => array
            .children(budget)?
            .try_for_each(|child| read_node(child.value, field, false, budget, visit)),
        (JsonNode::String(text), FieldKind::Text(_) | FieldKind::Tag(_)) => {
            visit(FieldValue::Text(text))
        }
        (JsonNode::Boolean(is_true), FieldKind::Tag(_)) => {
            visit(FieldValue::Text(if is_true { b"true" } else { b"false" }))
        }
        (JsonNode::Number(number), FieldKind::Numeric) => {
            visit(FieldValue::Number(number.to_float()))
        }
        (JsonNode::String(text), FieldKind::Geo) => {
            visit(FieldValue::Point(Point::parse(text).ok_or_else(|| invalid(field))?))
        }
        _ => Err(invalid(field)),
    }
}

fn read_vector(
    array: JsonNode<'_>,
    options: &VectorOptions,
    budget: &mut WorkBudget,
) -> SearchResult<Option<Vec<f32>>> {
    let Some(array) = array.container() else { return Ok(None) };
    let elements =
        array.children(budget)?.take(options.dimensions + 1).map(|child| match child.value {
            JsonNode::Number(number) => Some(number.to_float() as f32),
            _ => None,
        });
    let vector =
        elements.collect::<Option<Vec<f32>>>().filter(|vector| vector.len() == options.dimensions);
    Ok(vector.map(|vector| options.prepare(vector)))
}
