//! The replies of `FT.SEARCH`, `FT.AGGREGATE` and `FT.CURSOR READ`.
//!
//! ```text
//! RESP2, search        [total, key, score?, payload?, sort key?, [name, value, ..]?, key, ..]
//! RESP2, aggregation   [total, [name, value, ..], ..]
//! RESP3                {attributes, format, results: [{id?, .., extra_attributes, values}, ..], total_results, warning}
//! with a cursor        [one of these, cursor]
//! ```

use crate::reply::Reply;
use quorate_search::request::{Page, SearchOutput};
use quorate_search::{Row, RowValue};

/// A function that writes one part of a row, such as its score.
type PutPart = fn(&Row, &mut Reply<'_>);

/// The encoded rows of a reply, whose header is not known yet.
pub(super) struct RowWriter<'r> {
    /// The options of `FT.SEARCH`, or `None` for an aggregation.
    page: Option<&'r Page<'r>>,
    resp3: bool,
    body: Vec<u8>,
    rows: usize,
    /// The number of elements in `body`. In RESP2, a document takes several.
    elements: usize,
}

impl<'r> RowWriter<'r> {
    pub(super) fn new(output: &'r SearchOutput<'r>, resp3: bool) -> RowWriter<'r> {
        let page = if let SearchOutput::Documents(page) = output { Some(page) } else { None };
        RowWriter { page, ..RowWriter::of_aggregation(resp3) }
    }

    pub(super) fn of_aggregation(resp3: bool) -> RowWriter<'r> {
        RowWriter { page: None, resp3, body: Vec::new(), rows: 0, elements: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.rows
    }

    pub(super) fn push(&mut self, row: &Row) {
        let has = |option: fn(&Page<'_>) -> bool| self.page.is_some_and(option);
        let all: [(&str, bool, PutPart); _] = [
            ("id", self.page.is_some(), |row, reply| reply.bulk(&row.key)),
            ("score", has(|page| page.has_scores), |row, reply| reply.double(row.score)),
            ("payload", has(|page| page.has_payloads), |row, reply| {
                put_value(row.payload(), reply)
            }),
            ("sortkey", has(|page| page.has_sort_keys), put_sort_key),
            ("extra_attributes", !has(|page| !page.has_content), put_fields),
            ("values", self.resp3, |_, reply| reply.array(0)),
        ];
        let present = all.iter().filter(|(_, is_present, _)| *is_present);
        let (reply, count) = (&mut Reply::new(&mut self.body, self.resp3), present.clone().count());
        if self.resp3 {
            reply.map(count);
        }
        for (name, _, put) in present {
            if self.resp3 {
                reply.simple(name);
            }
            put(row, reply);
        }
        self.rows += 1;
        self.elements += if self.resp3 { 1 } else { count };
    }

    /// Writes the reply, with the `total` number of matches.
    pub(super) fn finish(self, total: u64, reply: &mut Reply<'_>) {
        if !self.resp3 {
            reply.array(1 + self.elements);
            reply.count(total as usize);
            return reply.raw(&self.body);
        }
        reply.map(5);
        reply.simple("attributes");
        reply.array(0);
        reply.simple("format");
        reply.simple("STRING");
        reply.simple("results");
        reply.array(self.elements);
        reply.raw(&self.body);
        reply.simple("total_results");
        reply.count(total as usize);
        reply.simple("warning");
        reply.array(0);
    }

    /// Writes the reply as a page of a cursor, which is `None` after its last page.
    pub(super) fn finish_page(self, total: u64, cursor: Option<u64>, reply: &mut Reply<'_>) {
        reply.array(2);
        self.finish(total, reply);
        reply.int(cursor.unwrap_or(0).cast_signed());
    }
}

fn put_fields(row: &Row, reply: &mut Reply<'_>) {
    reply.map(row.fields.len());
    for (name, value) in &row.fields {
        put_value(name, reply);
        put_value(value, reply);
    }
}

/// Writes a sort key, whose first character tells a number from a string.
fn put_sort_key(row: &Row, reply: &mut Reply<'_>) {
    match row.sort_key() {
        RowValue::Null => reply.nil(),
        key => reply.bulk(
            &[if matches!(key, RowValue::Number(_)) { b"#" } else { b"$" }, &key.text()[..]]
                .concat(),
        ),
    }
}

fn put_value(value: &RowValue, reply: &mut Reply<'_>) {
    match value {
        RowValue::Null => reply.nil(),
        RowValue::List(values) => {
            reply.array(values.len());
            values.iter().for_each(|value| put_value(value, reply));
        }
        value => reply.bulk(&value.text()),
    }
}
