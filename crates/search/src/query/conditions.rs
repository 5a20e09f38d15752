//! The conditions at the leaves of a query: words, tags, ranges, circles and missing fields.

use super::parser::{ParsedNode, Parser, combine};
use super::scanner::unescape;
use super::{FieldMask, QueryNode};
use crate::error::{SearchResult, shown};
use crate::postings::Pattern;
use crate::request::Proximity;
use crate::schema::FieldKind;
use crate::text::{STEM_MARK, fold_case, for_each_word, is_in_word, take_word};
use crate::vector::Point;
use std::ops::Bound::{Excluded, Included, Unbounded};

const NO_EMPTY: &str =
    "Use `INDEXEMPTY` in field creation in order to index and query for empty strings";

/// The units of a circle's radius, in metres.
const UNITS: [(&str, f64); 4] = [("m", 1.0), ("km", 1000.0), ("mi", 1609.34), ("ft", 0.3048)];

/// Returns the pattern for a word or tag with a `*` before it, after it, both or neither.
fn affixed(has_lead: bool, text: Vec<u8>, has_tail: bool) -> Pattern {
    match (has_lead, has_tail) {
        (false, false) => Pattern::Exact(text),
        (false, true) => Pattern::Prefix(text),
        (true, false) => Pattern::Suffix(text),
        (true, true) => Pattern::Infix(text),
    }
}

impl Parser<'_> {
    /// Parses a word, a pattern, a phrase, or the `*` that matches all documents.
    pub(super) fn words(&mut self, mask: FieldMask) -> ParsedNode {
        if let Some(glob) = self.input.wildcard()? {
            let mut glob = self.resolve(&glob)?.to_vec();
            fold_case(&mut glob);
            return Ok(Some(self.forms(vec![(Pattern::Glob(glob), mask)])));
        }
        let mut edits = 0;
        while edits < 3 && self.input.accept_adjacent("%") {
            edits += 1;
        }
        let has_lead = self.input.accept_adjacent("*");
        let mut word = Vec::new();
        if let Some(phrase) = self.input.quoted()? {
            if !has_lead && edits == 0 && !self.input.rest.starts_with(b"*") {
                return self.phrase(phrase, mask);
            }
            word = unescape(phrase);
        } else if self.input.accept_adjacent("$") {
            let name = self.input.name()?;
            word.extend_from_slice(self.parameter(&name)?);
        } else {
            take_word(&mut self.input.rest, &mut word);
            if word.is_empty() {
                return if has_lead && edits == 0 {
                    Ok(Some(QueryNode::All))
                } else {
                    Err(self.input.error())
                };
            }
        }
        fold_case(&mut word);
        let pattern = match affixed(has_lead, word, self.input.accept_adjacent("*")) {
            Pattern::Exact(word) if edits > 0 => {
                Pattern::Fuzzy(String::from_utf8_lossy(&word).into_owned(), edits)
            }
            Pattern::Exact(word) => return self.word(word, mask, !self.request.is_verbatim),
            pattern => pattern,
        };
        if !self.input.accept_adjacent(&"%".repeat(edits)) {
            return Err(self.input.error());
        }
        Ok(Some(self.forms(vec![(pattern, mask)])))
    }

    /// Parses the tags in `{a | b*}`.
    pub(super) fn tags(&mut self, field: Option<usize>) -> SearchResult<QueryNode> {
        self.input.expect("{")?;
        let definition = field.map(|field| &self.schema.fields[field]);
        let folds = !matches!(definition.map(|field| &field.kind), Some(FieldKind::Tag(tag)) if tag.is_case_sensitive);
        let mut patterns = Vec::new();
        while patterns.is_empty() || self.input.accept("|") {
            let mut pattern = self.tag()?;
            if let Pattern::Exact(text)
            | Pattern::Prefix(text)
            | Pattern::Suffix(text)
            | Pattern::Infix(text)
            | Pattern::Glob(text) = &mut pattern
            {
                if text.is_empty() && definition.is_some_and(|field| !field.indexes_empty) {
                    return Err(NO_EMPTY.into());
                }
                if folds {
                    fold_case(text);
                }
            }
            patterns.push(pattern);
        }
        self.input.expect("}")?;
        match field {
            Some(field) if matches!(self.schema.fields[field].kind, FieldKind::Tag(_)) => {
                Ok(QueryNode::Tags { field, patterns })
            }
            Some(field) => self.wrong_type(field, "TAG"),
            None => Ok(QueryNode::Nothing),
        }
    }

    /// Parses `[min max]`, `[value]`, `[longitude latitude radius unit]` or `[VECTOR_RANGE radius $vector]`.
    pub(super) fn brackets(&mut self, field: Option<usize>) -> SearchResult<QueryNode> {
        self.input.expect("[")?;
        let items = Vec::from_iter(
            std::iter::from_fn(|| Some(self.input.item()).filter(|item| !item.is_empty())).take(4),
        );
        self.input.expect("]")?;
        match (field, &items[..]) {
            (None, _) => Ok(QueryNode::Nothing),
            (Some(field), [keyword, radius, blob])
                if keyword.eq_ignore_ascii_case(b"vector_range") =>
            {
                let radius = self.number(radius)?;
                if radius < 0.0 {
                    return Err(format!("Error parsing vector similarity query: negative radius ({radius}) given in a range query").into());
                }
                self.add_distance(field, blob, radius).map(QueryNode::Near)
            }
            (Some(field), [value]) if !value.starts_with(b"(") => {
                self.range_or_circle(field, &[value, value])
            }
            (Some(field), items) => self.range_or_circle(field, items),
        }
    }

    /// Returns the condition for two bounds, or for a centre, a radius and its unit.
    pub(super) fn range_or_circle(
        &mut self,
        field: usize,
        items: &[&[u8]],
    ) -> SearchResult<QueryNode> {
        match (items, &self.schema.fields[field].kind) {
            ([least, greatest], FieldKind::Numeric) => {
                let mut bound = |item: &[u8]| match item.strip_prefix(b"(") {
                    Some(item) => self.number(item).map(Excluded),
                    None => match self.resolve(item)?.strip_prefix(b"(") {
                        Some(value) => self.number(value).map(Excluded),
                        None => self.number(item).map(Included),
                    },
                };
                Ok(QueryNode::Range { field, range: (bound(least)?, bound(greatest)?) })
            }
            ([longitude, latitude, radius, unit], FieldKind::Geo) => {
                let centre = Point::new(self.number(longitude)?, self.number(latitude)?)
                    .ok_or("Invalid GeoFilter lat/lon")?;
                let radius = Some(self.number(radius)?)
                    .filter(|radius| *radius > 0.0)
                    .ok_or("Invalid GeoFilter radius")?;
                let unit = self.resolve(unit)?;
                let unit = UNITS
                    .iter()
                    .find(|(name, _)| unit.eq_ignore_ascii_case(name.as_bytes()))
                    .ok_or("Invalid GeoFilter unit")?;
                Ok(QueryNode::Circle { field, centre, metres: radius * unit.1 })
            }
            ([_, _], _) => self.wrong_type(field, "NUMERIC"),
            ([_, _, _, _], _) => self.wrong_type(field, "GEO"),
            _ => Err(self.input.error()),
        }
    }

    /// Parses the rest of a comparison such as `@year >= 1990`.
    pub(super) fn comparison(&mut self, field: Option<usize>) -> SearchResult<QueryNode> {
        let operator = ["==", "!=", "<=", ">=", "<", ">"]
            .into_iter()
            .find(|operator| self.input.accept(operator));
        let (operator, item) = (operator.ok_or_else(|| self.input.error())?, self.input.item());
        let value = self.number(item)?;
        let range = match operator {
            "<" => (Unbounded, Excluded(value)),
            "<=" => (Unbounded, Included(value)),
            ">" => (Excluded(value), Unbounded),
            ">=" => (Included(value), Unbounded),
            _ => (Included(value), Included(value)),
        };
        let node = match field {
            Some(field) if matches!(self.schema.fields[field].kind, FieldKind::Numeric) => {
                QueryNode::Range { field, range }
            }
            Some(field) => self.wrong_type(field, "NUMERIC")?,
            None => QueryNode::Nothing,
        };
        Ok(if operator == "!=" { QueryNode::Not(Box::new(node)) } else { node })
    }

    /// Parses the rest of `ismissing(@field)`.
    pub(super) fn missing(&mut self) -> SearchResult<QueryNode> {
        self.input.expect("@")?;
        let name = self.input.name()?;
        self.input.expect(")")?;
        let field = self.field(&name)?.filter(|field| self.schema.fields[*field].indexes_missing);
        field.map(|field| QueryNode::Missing { field }).ok_or_else(|| {
            format!(
                "'ismissing' requires field '{}' to be defined with 'INDEXMISSING'",
                shown(&name)
            )
            .into()
        })
    }

    fn forms(&mut self, forms: Vec<(Pattern, FieldMask)>) -> QueryNode {
        self.word_nodes += 1;
        QueryNode::Words { forms, number: self.word_nodes - 1 }
    }

    /// Returns the condition for a word. If it `is_stemmed`, `running` also matches `run` and `runs`.
    fn word(&mut self, word: Vec<u8>, mask: FieldMask, is_stemmed: bool) -> ParsedNode {
        self.steps.spend(40)?;
        if word.is_empty() && mask & self.with_empty == 0 {
            return Err(NO_EMPTY.into());
        }
        if self.schema.stop_words.contains(&word) && !self.request.keeps_stop_words {
            return Ok(None);
        }
        let (mut forms, stemmed) = (Vec::new(), mask & self.stemmed);
        if is_stemmed && stemmed != 0 {
            // A short word has no stem, but may be the stem of others.
            let language = self.request.language.unwrap_or(self.schema.language);
            let stem = language.stem(&word).unwrap_or_else(|| [&[STEM_MARK], &word[..]].concat());
            if stem[1..] != word {
                forms.push((Pattern::Exact(stem[1..].to_vec()), stemmed));
            }
            forms.push((Pattern::Exact(stem), stemmed));
        }
        forms.push((Pattern::Exact(word), mask));
        Ok(Some(self.forms(forms)))
    }

    fn phrase(&mut self, text: &[u8], mask: FieldMask) -> ParsedNode {
        let mut words = Vec::from_iter(text.is_empty().then(Vec::new));
        for_each_word(text, |word| words.push(word.to_vec()));
        let nodes = words.into_iter().filter_map(|word| self.word(word, mask, false).transpose());
        let adjacent = Proximity { slop: Some(0), is_in_order: true };
        Ok(combine(nodes.collect::<SearchResult<_>>()?, |nodes| QueryNode::And(nodes, adjacent)))
    }

    /// Parses one tag. Unlike in Redis, only `|` and `}` must be escaped in it.
    fn tag(&mut self) -> SearchResult<Pattern> {
        self.input.peek();
        if let Some(glob) = self.input.wildcard()? {
            return Ok(Pattern::Glob(self.resolve(&glob)?.to_vec()));
        }
        let has_lead = self.input.accept_adjacent("*");
        if let Some(quoted) = self.input.quoted()? {
            return Ok(affixed(has_lead, unescape(quoted), self.input.accept_adjacent("*")));
        }
        let mut text = self.input.until(|byte| byte == b'|' || byte == b'}');
        // Returns whether the text ends with a byte that is not escaped.
        let ends_with = |text: &[u8], is_it: fn(&u8) -> bool| {
            text.split_last().is_some_and(|(last, rest)| {
                is_it(last) && rest.iter().rev().take_while(|byte| **byte == b'\\').count() % 2 == 0
            })
        };
        while ends_with(text, u8::is_ascii_whitespace) {
            text.split_off_last();
        }
        let has_tail = ends_with(text, |byte| *byte == b'*') && text.split_off_last().is_some();
        match text {
            [] => Err(self.input.error()),
            [b'$', name @ ..] if name.iter().copied().all(is_in_word) => {
                Ok(affixed(has_lead, self.parameter(name)?.to_vec(), has_tail))
            }
            _ => Ok(affixed(has_lead, unescape(text), has_tail)),
        }
    }
}
