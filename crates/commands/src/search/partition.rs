//! The one operation through which search commands read a partition.
//!
//! Its first argument is an encoded [`Read`], and the others are the client's. Its reply is an array with one string,
//! so that the replies of several partitions merge into one array.

use super::{READ, doc};
use crate::argv::ArgvBuf;
use crate::call::Call;
use crate::command::{
    COUNTED_STEPS, Merge, PLAIN, READONLY, SCANS_VALUES, Spec, Split, TableScope, data,
};
use crate::error::{CommandError, CommandResult, MALFORMED_REPLY, SYNTAX};
use crate::key_spec::NO_KEYS;
use crate::reply::{read_array, read_bulk};
use quorate_base::ids::{PartitionId, TableIndex};
use quorate_batch::{Batch, OpHead};
use quorate_cluster::slots::SlotMap;
use quorate_search::catalog::{CatalogChange, IndexCatalog, UNKNOWN_INDEX};
use quorate_search::cursors::{CursorHead, Reader};
use quorate_search::request::SearchRequest;
use quorate_search::{QueryId, SearchPace, SliceOutcome, Uncommitted, with_cursors};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

#[rustfmt::skip]
pub(crate) const OPERATIONS: &[Spec] = &[
    Spec { name: "(search)", arity: -2, flags: READONLY | SCANS_VALUES, keys: NO_KEYS,
        run: data(READ, run, Split::AllPartitions { over: TableScope::Table, merge: Merge::Array, locked: false }),
        doc: doc("8.0.0", "O(N)", "Reads the indexes of one partition.", ""), scan_cost: COUNTED_STEPS, ..PLAIN },
];

/// The first byte of a query's reply: the [`SliceOutcome`]. A finished query's result follows.
pub(super) const DONE: u8 = b'D';
pub(super) const PAUSED: u8 = b'P';
pub(super) const WAITING: u8 = b'W';

/// A question to one partition.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Read {
    /// Returns the table's encoded catalog.
    Catalog,
    /// Returns the definition and the figures of the index that the argument names.
    Describe,
    /// Returns the key prefixes of the index that the argument names, or none if there is no such index.
    Prefixes,
    /// Runs a query, or one slice of it, with the arguments that the client has sent.
    Query {
        /// Whether the command is `FT.AGGREGATE`.
        is_aggregation: bool,
        /// How the query may spread its work.
        pace: SearchPace,
        /// The changes of the program that runs the query.
        uncommitted: Uncommitted,
        /// The prefixes that the user has been authorised to read, or `None` if the user may read all keys. The
        /// partition checks them, because an alias can move to another index after the authorisation.
        authorised: Option<Vec<ByteBuf>>,
    },
    /// Drops the results that a query has left between its slices.
    Forget(QueryId),
    /// Keeps the rows in the argument, as the cursor with this id.
    OpenCursor(u64, CursorHead),
    /// Returns a cursor's next page.
    ReadCursor {
        /// The cursor.
        id: u64,
        /// The identity of this read.
        reader: Reader,
        /// The number of rows, unless it is the cursor's default.
        count: Option<usize>,
    },
    /// Deletes a cursor, and returns whether it existed.
    CloseCursor(u64),
    /// Fails if this change with the client's arguments would fail. Changes nothing.
    CheckChange(CatalogChange),
}

/// The partitions to which a [`Read`] goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadScope {
    /// The partition of the table's first slot.
    First,
    /// Some partitions, independently.
    Some {
        /// The position of the first one, in the order of their slots.
        first: usize,
        /// Their number, unless fewer are left.
        count: usize,
    },
    /// Each partition of the table, independently.
    Each,
    /// All partitions of the table, at one instant.
    Locked,
}

impl ReadScope {
    /// Returns whether the scope has the partition at this position, in the order of their slots.
    pub fn contains(self, position: usize) -> bool {
        match self {
            ReadScope::First => position == 0,
            ReadScope::Some { first, count } => (first..first + count).contains(&position),
            ReadScope::Each | ReadScope::Locked => true,
        }
    }
}

/// A [`Read`] with its arguments, as an internal command.
#[derive(Debug)]
pub struct ReadRequest(pub ArgvBuf);

impl ReadRequest {
    /// The command's row, from which a transaction over all partitions can be planned.
    pub const SPEC: &'static Spec = &OPERATIONS[0];

    /// Encodes a read.
    pub fn new(read: &Read, args: &[&[u8]]) -> ReadRequest {
        ReadRequest([Self::SPEC.name.as_bytes(), &encode(read)].iter().chain(args).collect())
    }

    /// Returns the operation for each of a table's partitions in a scope.
    pub fn parts(
        &self,
        slot_map: &SlotMap,
        table: TableIndex,
        scope: ReadScope,
    ) -> Vec<(PartitionId, Batch)> {
        let part = |partition| {
            let mut batch = Batch::new();
            batch.push(
                OpHead { table, ..OpHead::without_keys(READ, partition) },
                self.0.argv().from(1),
            );
            (partition, batch)
        };
        let all = slot_map.partitions_of(table);
        let chosen = all.slots().enumerate().filter(|(position, _)| scope.contains(*position));
        let parts = Vec::from_iter(chosen.map(|(_, (partition, _))| part(partition)));
        // A merge may have left fewer partitions than the scope expects.
        if parts.is_empty() { self.parts(slot_map, table, ReadScope::First) } else { parts }
    }
}

/// Returns the strings in the replies to a read. Each reply is that of one partition, or a merged one.
///
/// # Errors
/// Fails with the first reply that is an error.
pub(crate) fn payloads(replies: &[Vec<u8>]) -> CommandResult<Vec<&[u8]>> {
    let mut all = Vec::new();
    for reply in replies {
        if let Some(error) = reply.strip_prefix(b"-") {
            return Err(CommandError::from(error.trim_ascii_end().to_vec()));
        }
        let (count, mut rest) = read_array(reply).ok_or(MALFORMED_REPLY)?;
        for _ in 0..count {
            let payload;
            (payload, rest) = read_bulk(rest).ok_or(MALFORMED_REPLY)?;
            all.push(payload);
        }
    }
    Ok(all)
}

/// Returns whether a reply only reports that a query needs another slice. It then reveals no data.
pub(crate) fn is_unfinished(reply: &[u8]) -> bool {
    matches!(reply.strip_prefix(b"*1\r\n$1\r\n"), Some([PAUSED | WAITING, ..]))
}

pub(super) fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> CommandResult<T> {
    rmp_serde::from_slice(bytes).or(Err(MALFORMED_REPLY))
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    rmp_serde::to_vec(value).unwrap_or_default()
}

fn run(call: &mut Call<'_>) -> CommandResult {
    let (tables, table, first) = (&mut *call.tables, call.table, call.args.get(1));
    let payload = match decode(call.args.get(0)).or(Err(SYNTAX))? {
        Read::Catalog => tables.index_definitions(table).to_vec(),
        Read::Describe => {
            encode(&quorate_search::describe(tables, table, first).ok_or(UNKNOWN_INDEX)?)
        }
        Read::Prefixes => encode(&quorate_search::prefixes(tables, table, first)),
        Read::Query { is_aggregation, pace, uncommitted, authorised } => {
            if let Some(authorised) = authorised
                && !quorate_search::prefixes(tables, table, first)
                    .iter()
                    .all(|one| authorised.contains(one))
            {
                return Err("TRYAGAIN the index was replaced during the query".into());
            }
            let request =
                SearchRequest::parse(is_aggregation, &Vec::from_iter(call.args.iter().skip(1)))?;
            match quorate_search::search(tables, table, &request, pace, &uncommitted)? {
                SliceOutcome::Done(mut result) => {
                    result.insert(0, DONE);
                    result
                }
                SliceOutcome::Paused => vec![PAUSED],
                SliceOutcome::Waiting => vec![WAITING],
            }
        }
        Read::Forget(id) => {
            quorate_search::forget(tables, table, id);
            Vec::new()
        }
        Read::OpenCursor(id, head) => {
            encode(&with_cursors(tables, table, |all| all.open(id, head, first))?)
        }
        Read::ReadCursor { id, reader, count } => {
            let (head, rows, next) =
                with_cursors(tables, table, |all| all.read(id, reader, count))?;
            encode(&(head, ByteBuf::from(rows), next))
        }
        Read::CloseCursor(id) => encode(&with_cursors(tables, table, |all| all.close(id))),
        Read::CheckChange(change) => {
            let catalog = IndexCatalog::decode(tables.index_definitions(table))?;
            catalog.change(change, &Vec::from_iter(call.args.iter().skip(1)))?;
            Vec::new()
        }
    };
    crate::call::reserve(payload.len())?;
    call.reply.array(1);
    call.reply.bulk(&payload);
    Ok(())
}
