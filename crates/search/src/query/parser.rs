//! The structure of a query: its operators, groups and attributes.
//!
//! The two dialects differ in precedence:
//!
//! | Query | Dialect 1 | Dialect 2 and later |
//! | --- | --- | --- |
//! | `a b \| "c" d` | `((a b) \| "c") d` | `(a b) \| ("c" d)` |
//! | `-a b` | `-(a b)` | `(-a) b` |
//! | `@title:a b` | `@title:(a b)` | `(@title:a) b` |
//!
//! A part that has only stop words parses to `None`, and its parent ignores it.

use super::scanner::Scanner;
use super::{Distance, FieldMask, Query, QueryNode};
use crate::error::{SearchError, SearchResult, shown};
use crate::request::Proximity;
use crate::request::{LegacyFilter, SearchRequest};
use crate::schema::{FieldKind, IndexSchema};
use crate::steps::SliceSteps;
use crate::text::is_in_word;
use crate::value::parse_number;

/// The deepest nesting. Client libraries add one level for each condition that they combine.
const DEPTH_MAX: usize = 200;

/// The longest query, in bytes. Each slice parses it again.
const QUERY_BYTES_MAX: usize = 1 << 20;

/// The most vectors in a query. Every match is compared with each of them.
const DISTANCES_MAX: usize = 64;

/// A condition, or `None` if it has only stop words.
pub(super) type ParsedNode = SearchResult<Option<QueryNode>>;

pub(super) struct Parser<'p> {
    pub input: Scanner<'p>,
    pub request: &'p SearchRequest<'p>,
    pub schema: &'p IndexSchema,
    pub steps: &'p mut SliceSteps,
    pub word_nodes: usize,
    /// Two masks of `TEXT` fields: the stemmed fields, and the fields with `INDEXEMPTY`.
    pub stemmed: FieldMask,
    pub with_empty: FieldMask,
    distances: Vec<Distance>,
    depth: usize,
}

/// Parses a request's query.
///
/// # Errors
/// Fails if the syntax is invalid, or the query does not suit the schema.
pub(crate) fn parse(
    request: &SearchRequest<'_>,
    schema: &IndexSchema,
    steps: &mut SliceSteps,
) -> SearchResult<Query> {
    if request.query.len() > QUERY_BYTES_MAX {
        return Err(format!(
            "ERR the query is longer than {} KiB: split it",
            QUERY_BYTES_MAX >> 10
        )
        .into());
    }
    let (mut stemmed, mut with_empty, mut searched) = (0, 0, 0);
    for field in &schema.fields {
        let FieldKind::Text(text) = &field.kind else { continue };
        stemmed |= FieldMask::from(text.is_stemmed) << text.number;
        with_empty |= FieldMask::from(field.indexes_empty) << text.number;
        let is_searched =
            request.in_fields.is_empty() || request.in_fields.contains(&&field.name[..]);
        searched |= FieldMask::from(is_searched) << text.number;
    }
    steps.spend(request.query.len() + schema.fields.len() * (1 + request.in_fields.len()))?;
    let input = Scanner::new(request.query);
    let mut parser = Parser {
        input,
        request,
        schema,
        steps,
        word_nodes: 0,
        stemmed,
        with_empty,
        distances: Vec::new(),
        depth: 0,
    };
    let mut conditions = match parser.input.peek_operand() {
        Some(_) => vec![parser.group(searched)?.unwrap_or(QueryNode::Nothing)],
        None => vec![QueryNode::Nothing],
    };
    let nearest = parser.input.accept("=>").then(|| parser.nearest()).transpose()?;
    if parser.input.peek().is_some() {
        return Err(parser.input.error());
    }
    for LegacyFilter { field, values } in &request.filters {
        let field = parser.field(field)?.ok_or_else(|| parser.unknown_field(field))?;
        conditions.push(parser.range_or_circle(field, values)?);
    }
    let root = combine(conditions, |nodes| QueryNode::And(nodes, Proximity::default()))
        .unwrap_or(QueryNode::Nothing);
    Ok(Query { root, nearest, distances: parser.distances, word_nodes: parser.word_nodes })
}

/// Joins several nodes. One node stays as it is.
pub(super) fn combine(
    mut nodes: Vec<QueryNode>,
    join: impl FnOnce(Vec<QueryNode>) -> QueryNode,
) -> Option<QueryNode> {
    if nodes.len() > 1 { Some(join(nodes)) } else { nodes.pop() }
}

impl<'p> Parser<'p> {
    /// Returns the value of `$name`, or an item that is no parameter itself.
    pub(super) fn resolve<'i>(&mut self, item: &'i [u8]) -> SearchResult<&'i [u8]>
    where
        'p: 'i,
    {
        item.strip_prefix(b"$").map_or(Ok(item), |name| self.parameter(name))
    }

    pub(super) fn parameter(&mut self, name: &[u8]) -> SearchResult<&'p [u8]> {
        let value = self
            .request
            .parameters
            .get(name)
            .ok_or_else(|| format!("No such parameter `{}`", shown(name)))?;
        self.steps.spend(value.len() / 8)?;
        Ok(value)
    }

    /// Returns the number that an item spells or names, as in `-$limit`.
    pub(super) fn number(&mut self, item: &[u8]) -> SearchResult<f64> {
        let (sign, item) = match item {
            [b'-', b'$', ..] => (-1.0, &item[1..]),
            [b'+', b'$', ..] => (1.0, &item[1..]),
            _ => (1.0, item),
        };
        Ok(sign * parse_number(self.resolve(item)?).ok_or_else(|| self.input.error())?)
    }

    /// Returns the position of a field. Dialect 1 lets an unknown field match nothing, and the others reject it.
    pub(super) fn field(&mut self, name: &[u8]) -> SearchResult<Option<usize>> {
        self.steps.spend(self.schema.fields.len() / 2)?;
        match self.schema.position(name) {
            None if self.request.dialect > 1 => Err(self.unknown_field(name)),
            position => Ok(position),
        }
    }

    fn unknown_field(&self, name: &[u8]) -> SearchError {
        format!(
            "Unknown field at offset {} near {}",
            self.input.offset().saturating_sub(name.len() + 1),
            shown(name)
        )
        .into()
    }

    /// Returns the result of a condition on a field of another type.
    pub(super) fn wrong_type(&self, field: usize, expected: &str) -> SearchResult<QueryNode> {
        let (offset, name) = (self.input.offset(), shown(&self.schema.fields[field].name));
        match self.request.dialect {
            1 => Ok(QueryNode::Nothing),
            _ => Err(format!("Expected a {expected} field at offset {offset} near {name}").into()),
        }
    }

    /// Adds the distance from a blob to the vectors of a field, and returns its position.
    pub(super) fn add_distance(
        &mut self,
        field: usize,
        item: &[u8],
        radius: f64,
    ) -> SearchResult<usize> {
        let FieldKind::Vector(options) = &self.schema.fields[field].kind else {
            return Err(format!(
                "Expected a VECTOR field near {}",
                shown(&self.schema.fields[field].name)
            )
            .into());
        };
        if self.distances.len() == DISTANCES_MAX {
            return Err(format!("ERR a query has at most {DISTANCES_MAX} vectors").into());
        }
        let blob = self.resolve(item)?;
        let vector = options.decode(blob).ok_or_else(|| format!(
            "Error parsing vector similarity query: query vector blob size ({}) does not match index's expected size ({}).",
            blob.len(),
            options.blob_bytes()
        ))?;
        self.distances.push(Distance {
            field,
            metric: options.metric,
            vector,
            steps: options.steps(),
            radius,
            name: None,
        });
        Ok(self.distances.len() - 1)
    }

    /// Parses conditions up to a closing parenthesis or the end. `mask` has the fields in which words are searched.
    fn group(&mut self, mask: FieldMask) -> ParsedNode {
        match self.request.dialect {
            1 => self.intersection(mask, Parser::union_of_operands),
            _ => self.union(mask, |parser, mask| parser.intersection(mask, Parser::operand)),
        }
    }

    fn union_of_operands(&mut self, mask: FieldMask) -> ParsedNode {
        self.union(mask, Parser::operand)
    }

    fn union(
        &mut self,
        mask: FieldMask,
        part: fn(&mut Self, FieldMask) -> ParsedNode,
    ) -> ParsedNode {
        let mut nodes = Vec::from_iter(part(self, mask)?);
        while self.input.peek_operand() == Some(b'|') {
            self.input.expect("|")?;
            nodes.extend(part(self, mask)?);
        }
        Ok(combine(nodes, QueryNode::Or))
    }

    fn intersection(
        &mut self,
        mask: FieldMask,
        part: fn(&mut Self, FieldMask) -> ParsedNode,
    ) -> ParsedNode {
        let mut nodes = Vec::new();
        loop {
            nodes.extend(part(self, mask)?);
            if matches!(self.input.peek_operand(), None | Some(b')' | b'|' | b'=')) {
                return Ok(combine(nodes, |nodes| QueryNode::And(nodes, self.request.proximity)));
            }
        }
    }

    /// Parses one condition with its attributes.
    fn operand(&mut self, mask: FieldMask) -> ParsedNode {
        if self.depth == DEPTH_MAX {
            return Err(format!("ERR the query has more than {DEPTH_MAX} levels of nesting").into());
        }
        self.depth += 1;
        let mut node = self.bare_operand(mask)?;
        self.depth -= 1;
        let before = self.input.rest;
        match self.input.accept("=>") && self.input.accept("{") {
            true => self.attributes(&mut node)?,
            false => self.input.rest = before,
        }
        Ok(node)
    }

    fn bare_operand(&mut self, mask: FieldMask) -> ParsedNode {
        let is_old = self.request.dialect == 1;
        let first = self.input.peek_operand().ok_or_else(|| self.input.error())?;
        match first {
            b'-' | b'~' => {
                self.input.rest = &self.input.rest[1..];
                let inner = if is_old { self.group(mask)? } else { self.operand(mask)? };
                Ok(inner.map(Box::new).map(if first == b'-' {
                    QueryNode::Not
                } else {
                    QueryNode::Optional
                }))
            }
            b'(' => {
                self.input.expect("(")?;
                let inner = self.group(mask)?;
                self.input.expect(")").map(|()| inner)
            }
            b'@' => self.field_condition(mask),
            _ if self.input.accept("ismissing(") => self.missing().map(Some),
            _ if is_old => self.plain_words(mask),
            _ => self.words(mask),
        }
    }

    /// Parses a run of words, which is one operand in dialect 1.
    fn plain_words(&mut self, mask: FieldMask) -> ParsedNode {
        let mut nodes = Vec::from_iter(self.words(mask)?);
        while self.input.peek_operand().is_some_and(is_in_word)
            && !self.input.rest.starts_with(b"ismissing(")
        {
            nodes.extend(self.words(mask)?);
        }
        Ok(combine(nodes, |nodes| QueryNode::And(nodes, self.request.proximity)))
    }

    /// Parses a condition that begins with `@field`, or with several `TEXT` fields as in `@title|body:`.
    fn field_condition(&mut self, mask: FieldMask) -> ParsedNode {
        self.input.expect("@")?;
        let mut fields = Vec::new();
        while fields.is_empty() || self.input.accept_adjacent("|") {
            self.input.accept_adjacent("@");
            let name = self.input.name()?;
            fields.push(self.field(&name)?);
        }
        if !self.input.accept(":") {
            return self.comparison(fields[0]).map(Some);
        }
        match (self.input.peek(), &fields[..]) {
            (Some(b'{'), [field]) => return self.tags(*field).map(Some),
            (Some(b'['), [field]) => return self.brackets(*field).map(Some),
            _ => {}
        }
        let mut named = 0;
        for field in fields.into_iter().flatten() {
            match &self.schema.fields[field].kind {
                FieldKind::Text(text) => named |= 1 << text.number,
                _ => drop(self.wrong_type(field, "TEXT")?),
            }
        }
        match self.request.dialect {
            1 => self.union_of_operands(mask & named),
            _ => self.operand(mask & named),
        }
    }

    /// Parses the attributes after `=> {`, such as `$weight: 2; $slop: 1 }`, and applies them to a node.
    fn attributes(&mut self, node: &mut Option<QueryNode>) -> SearchResult {
        let mut weight = None;
        while !self.input.accept("}") {
            self.input.expect("$")?;
            let name = self.input.name()?.to_ascii_lowercase();
            self.input.expect(":")?;
            let item = self.input.item();
            self.input.accept(";");
            match (&name[..], &mut *node) {
                (b"weight", _) => weight = Some(self.number(item)?.clamp(0.0, 1e9)),
                (b"slop", Some(QueryNode::And(_, proximity))) => {
                    proximity.slop = Some(self.number(item)?)
                        .filter(|slop| *slop >= 0.0)
                        .map(|slop| slop as usize)
                }
                (b"inorder", Some(QueryNode::And(_, proximity))) => {
                    proximity.is_in_order = self.resolve(item)?.eq_ignore_ascii_case(b"true")
                }
                (b"slop" | b"inorder", _) => {}
                (b"phonetic", _) if item.eq_ignore_ascii_case(b"false") => {}
                (_, Some(QueryNode::Near(at))) => self.vector_attribute(*at, &name, item)?,
                _ => return Err(format!("Invalid attribute {}", shown(&name)).into()),
            }
        }
        if let Some(weight) = weight {
            *node = node.take().map(|node| QueryNode::Weighted(Box::new(node), weight));
        }
        Ok(())
    }

    /// Applies an attribute of a vector search. All but the distance's name tune an approximation, so they are ignored.
    fn vector_attribute(&mut self, at: usize, name: &[u8], item: &[u8]) -> SearchResult {
        match (&name.to_ascii_lowercase()[..], self.resolve(item)?) {
            (b"as" | b"yield_distance_as", value) if !value.is_empty() => {
                self.distances[at].name = Some(super::scanner::unescape(value))
            }
            (
                b"ef_runtime"
                | b"epsilon"
                | b"hybrid_policy"
                | b"batch_size"
                | b"search_window_size"
                | b"use_search_history"
                | b"search_buffer_capacity"
                | b"shard_k_ratio",
                value,
            ) if !value.is_empty() => {}
            _ => {
                return Err(format!(
                    "Error parsing vector similarity parameters: Invalid option {}",
                    shown(name)
                )
                .into());
            }
        }
        Ok(())
    }

    /// Parses `[KNN count @field $vector options]` and its attributes.
    fn nearest(&mut self) -> SearchResult<(usize, usize)> {
        self.input.expect("[")?;
        self.input.expect("KNN")?;
        let item = self.input.item();
        let count = Some(self.number(item)?)
            .filter(|count| *count >= 0.0 && count.fract() == 0.0)
            .ok_or_else(|| self.input.error())?;
        self.input.expect("@")?;
        let name = self.input.name()?;
        let field = self.field(&name)?.ok_or_else(|| self.unknown_field(&name))?;
        let blob = self.input.item();
        let at = self.add_distance(field, blob, f64::INFINITY)?;
        self.distances[at].name = Some([b"__", &name[..], b"_score"].concat());
        while !self.input.accept("]") {
            let (name, item) = (self.input.item(), self.input.item());
            self.vector_attribute(at, name, item)?;
        }
        if self.input.accept("=>") {
            self.input.expect("{")?;
            self.attributes(&mut Some(QueryNode::Near(at)))?;
        }
        Ok((count as usize, at))
    }
}
