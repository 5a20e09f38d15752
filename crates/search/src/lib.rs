//! Secondary indexes over hashes and JSON documents, and the queries of `FT.SEARCH` and `FT.AGGREGATE`.
//!
//! **A search returns what a scan of the keys would return at one instant, or an error.**
//!
//! # Indexes are derived state
//!
//! Only the *definitions* of a table's indexes are replicated. Each replica builds the indexes from its own keys, and
//! keeps one invariant: a key's entry matches its stored value, or the key is *marked*. The store reports every
//! change through one [hook](quorate_store::table::ChangeHook), which marks the key. A query first indexes the marked
//! keys again. An index therefore needs no log, snapshot or undo record.
//!
//! ```text
//! HSET book:1 year 1999      book:1 is marked, and its entry is dead
//! the write is undone        book:1 is already marked
//! FT.SEARCH books *          book:1 gets a new entry from its present value; then the query runs
//! ```
//!
//! # Queries run in slices
//!
//! An index is a list of *segments*, to which documents are only appended. A query evaluates a few segments in each
//! *slice* of about a millisecond, and keeps their results while other clients are served. A document that changes
//! meanwhile dies in its old segment, and reappears in the newest one. The slice that finds all results up to date
//! is the query's instant.
//!
//! Each partition returns a [`PartialResult`]. The client's node [merges](merge()) them, and runs the steps of an
//! aggregation.
//!
//! | Modules | Subject |
//! | --- | --- |
//! | [`catalog`], [`schema`] | Definitions |
//! | [`document`], [`text`], [`vector`] | Reading the values of keys |
//! | [`postings`], [`segment`], [`index`], [`table_indexes`] | The data structures, from small to large |
//! | [`request`], [`query`], [`pipeline`], [`expression`] | Parsing |
//! | [`matcher`], [`scoring`], [`execution`] | A query in one partition |
//! | [`merge`](mod@merge), [`reducer`], [`cursors`] | A query on the client's node, and its remaining rows |

#![forbid(unsafe_code)]

mod arguments;
pub mod catalog;
pub mod cursors;
mod doc_set;
mod document;
mod error;
mod execution;
mod expression;
mod functions;
mod index;
mod matcher;
mod merge;
mod pipeline;
mod postings;
mod query;
mod reducer;
pub mod request;
mod row;
pub mod schema;
mod scoring;
mod segment;
mod steps;
mod table_indexes;
mod text;
mod value;
mod vector;

pub use error::{SearchError, SearchResult};
pub use execution::too_long;
pub use index::IndexStatistics;
pub use merge::merge;
pub use row::{PartialResult, Row};
pub use table_indexes::{
    QueryId, SearchPace, SliceOutcome, SliceRole, Uncommitted, delete_documents, describe, forget,
    maintain, prefixes, search, with_cursors,
};
pub use value::RowValue;
