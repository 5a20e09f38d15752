//! A parsed query, such as `@year:[1990 +inf] (tea | coffee) => [KNN 5 @taste $vector]`.
//!
//! The syntax is that of [Redis](https://redis.io/docs/latest/develop/ai/search-and-query/advanced-concepts/query_syntax/).
//! The parser resolves field names, parameters and stems, so a query belongs to one schema.

mod conditions;
mod parser;
mod scanner;

use crate::postings::Pattern;
use crate::request::Proximity;
use crate::vector::{Metric, Point};
use std::ops::Bound;

pub(crate) use parser::parse;

/// A set of `TEXT` fields, with one bit for each [number](crate::schema::TextOptions::number).
pub(crate) type FieldMask = u128;

#[derive(Debug)]
pub(crate) struct Query {
    /// The condition on the documents.
    pub root: QueryNode,
    /// The `KNN` clause: how many of the matches to keep, and the position of their distance in `distances`.
    pub nearest: Option<(usize, usize)>,
    /// The vectors of the `KNN` clause and of all ranges.
    pub distances: Vec<Distance>,
    /// The number of [`QueryNode::Words`].
    pub word_nodes: usize,
}

/// The distance between a field's vectors and one from the query.
#[derive(Debug)]
pub(crate) struct Distance {
    /// The field's position in the schema.
    pub field: usize,
    pub metric: Metric,
    pub vector: Vec<f32>,
    /// The steps for computing it once.
    pub steps: usize,
    /// The greatest distance that matches.
    pub radius: f64,
    /// The name of the property that has the distance, if there is one.
    pub name: Option<Vec<u8>>,
}

/// A condition. A `field` is a position in the schema.
#[derive(Debug)]
pub(crate) enum QueryNode {
    All,
    Nothing,
    /// A word in any of its forms, each in some fields. `number` counts these nodes from 0.
    Words {
        forms: Vec<(Pattern, FieldMask)>,
        number: usize,
    },
    /// Any of some tags.
    Tags {
        field: usize,
        patterns: Vec<Pattern>,
    },
    Range {
        field: usize,
        range: (Bound<f64>, Bound<f64>),
    },
    Circle {
        field: usize,
        centre: Point,
        metres: f64,
    },
    /// A vector within the radius of the [`Distance`] at this position.
    Near(usize),
    Missing {
        field: usize,
    },
    And(Vec<QueryNode>, Proximity),
    Or(Vec<QueryNode>),
    Not(Box<QueryNode>),
    /// `~word`, which only raises the score.
    Optional(Box<QueryNode>),
    /// A condition whose score is multiplied.
    Weighted(Box<QueryNode>, f64),
}
