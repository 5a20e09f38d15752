//! The results that partitions send to the client's node.

use crate::error::{SearchError, SearchResult};
use crate::value::RowValue;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// One document or group of a result.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Row {
    /// The document's key. It is empty for a group.
    #[serde(with = "serde_bytes")]
    pub key: Vec<u8>,
    /// The document's score, if the request needs it.
    pub score: f64,
    /// The distance of a `KNN` clause.
    pub(crate) distance: f32,
    /// For an aggregation, the [columns](crate::pipeline). For a search, the sort key and the payload.
    pub(crate) columns: Vec<RowValue>,
    /// The names and values of the fields to return.
    pub fields: Vec<(RowValue, RowValue)>,
}

/// The result of a query in one partition.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct PartialResult<'a> {
    /// The key prefixes of the index. The user must be allowed to read all keys with these prefixes.
    pub prefixes: Vec<ByteBuf>,
    /// A hash of the index's definition, on which all partitions must agree.
    pub(crate) definition: u64,
    /// The number of matches.
    pub(crate) total: u64,
    /// The count of the `KNN` clause.
    pub(crate) nearest: Option<u64>,
    /// The number of first rows that were left out, because the partition is the only one and `LIMIT` skips them.
    pub(crate) skipped: u64,
    /// The encoded rows, one after the other.
    #[serde(skip)]
    pub(crate) rows: &'a [u8],
}

impl Row {
    /// Returns the value by which a search has sorted the document.
    pub fn sort_key(&self) -> &RowValue {
        self.columns.first().unwrap_or(const { &RowValue::Null })
    }

    /// Returns the document's payload, for `WITHPAYLOADS`.
    pub fn payload(&self) -> &RowValue {
        self.columns.get(1).unwrap_or(const { &RowValue::Null })
    }

    /// Returns the approximate memory usage in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let fields = self.fields.iter().flat_map(|(name, value)| [name, value]);
        size_of::<Row>()
            + self.key.len()
            + self.columns.iter().chain(fields).map(RowValue::bytes).sum::<usize>()
    }

    /// Appends the encoded row.
    pub fn write(&self, out: &mut Vec<u8>) {
        write(self, out);
    }

    /// Decodes and removes the first of some encoded rows.
    ///
    /// # Errors
    /// Fails if the bytes are invalid.
    pub fn read(rows: &mut &[u8]) -> SearchResult<Row> {
        read(rows)
    }
}

impl<'a> PartialResult<'a> {
    /// Decodes a result. Its rows are decoded only when they are merged.
    ///
    /// # Errors
    /// Fails if the bytes are invalid.
    pub fn decode(mut bytes: &'a [u8]) -> SearchResult<PartialResult<'a>> {
        let head: PartialResult<'static> = read(&mut bytes)?;
        Ok(PartialResult { rows: bytes, ..head })
    }
}

fn write(value: &impl Serialize, out: &mut Vec<u8>) {
    let written = rmp_serde::encode::write(out, value);
    assert!(written.is_ok(), "serialising to memory cannot fail");
}

fn read<T: serde::de::DeserializeOwned>(bytes: &mut &[u8]) -> SearchResult<T> {
    let mut decoder = rmp_serde::Deserializer::new(bytes);
    // Each step of an aggregation can nest a list once more.
    decoder.set_max_depth(600);
    T::deserialize(&mut decoder).or(Err(SearchError::malformed()))
}

/// Returns a value in MessagePack.
pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    write(value, &mut bytes);
    bytes
}
