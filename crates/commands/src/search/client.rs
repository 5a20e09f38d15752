//! Answers the search commands that only read, on behalf of a session or of a script.
//!
//! A query over several partitions must see all of them at one instant, so its last slice runs under read locks on
//! all of them. Most queries need only that slice. A longer one does the rest of its work without locks:
//!
//! ```text
//!              partition 1   partition 2
//! locked       done          paused         the locks are released, and the result is dropped
//! unlocked     done          paused         writers continue
//! unlocked     done          done
//! locked       done          done           each evaluates only the documents that have changed; this is the result
//! ```
//!
//! One thread may lead dozens of partitions, whose slices would add up to a long stall. The slices without locks
//! therefore go to a few partitions at a time. If there are more than that, the first partition is tried alone, to
//! learn whether the query is cheap enough to begin under locks.

use super::info::put_info;
use super::partition::{DONE, Read, ReadScope, WAITING, decode, payloads};
use super::rows::RowWriter;
use super::{AGGREGATE, CURSOR_DEL, CURSOR_READ, INFO, LIST, SEARCH};
use crate::argv::Argv;
use crate::error::{CommandError, CommandResult, MALFORMED_REPLY, SYNTAX};
use crate::reply::Reply;
use quorate_base::rules::{Rule, enabled, limit};
use quorate_batch::OpCode;
use quorate_search::catalog::{Definition, IndexCatalog};
use quorate_search::cursors::{CursorHead, PAGE_MASK, Reader};
use quorate_search::request::{CursorOptions, SearchOutput, SearchRequest};
use quorate_search::{
    IndexStatistics, PartialResult, Row, SearchError, SearchPace, SliceRole, Uncommitted, merge,
};
use quorate_store::number::parse_int;
use serde_bytes::ByteBuf;

/// The time in ms after which a query without `TIMEOUT` fails. It includes any wait for an index to be built.
const TIMEOUT_MS: u64 = 60_000;

/// The most partitions that work on a heavy query at the same time.
const GROUP: usize = 4;

/// The error for a query that has run out of time. Libraries match its first words.
pub const TIMED_OUT: CommandError = CommandError::new(
    &"Timeout limit was reached: raise TIMEOUT, or wait until FT.INFO shows that the index has been built",
);

/// The context in which a search command runs: a client's session, or a script or transaction.
#[expect(async_fn_in_trait, reason = "the futures never leave their thread")]
pub trait SearchHost {
    /// Returns the number of the table's partitions. A split or merge may change it at any time.
    fn partitions(&self) -> usize;

    /// Sends a read, and returns the encoded replies.
    async fn read(
        &mut self,
        scope: ReadScope,
        read: Read,
        args: &[&[u8]],
    ) -> CommandResult<Vec<Vec<u8>>>;

    /// Lets other clients run, for a few ms if the query `is_waiting`. Fails once the command has run for `timeout_ms`.
    async fn pause(&mut self, is_waiting: bool, timeout_ms: u64) -> CommandResult;

    /// Returns a random number, or `None` if nothing that the command keeps in a partition could be used later.
    fn random_id(&mut self) -> Option<u64>;

    /// Returns the identity of the next read of a cursor.
    fn reader(&mut self) -> Reader {
        Reader::default()
    }

    /// Fails unless the user may read all keys with these prefixes.
    fn authorise(&mut self, prefixes: &[ByteBuf]) -> CommandResult;
}

/// Runs a search command that only reads, and writes its reply.
///
/// # Errors
/// Returns the error reply, and then has written nothing.
pub async fn answer(
    code: OpCode,
    argv: Argv<'_>,
    host: &mut impl SearchHost,
    reply: &mut Reply<'_>,
) -> CommandResult {
    let args = Vec::from_iter(argv.from(1));
    match code {
        SEARCH | AGGREGATE => query(code == AGGREGATE, &args, host, reply).await?,
        INFO => {
            let replies = host.read(ReadScope::Each, Read::Describe, &args).await?;
            let (mut schema, mut statistics) = (None, IndexStatistics::default());
            for part in payloads(&replies)? {
                let (definition, figures): (Definition, IndexStatistics) = decode(part)?;
                let own = schema.insert(definition.schema()?);
                host.authorise(&Vec::from_iter(own.prefixes.iter().cloned().map(ByteBuf::from)))?;
                statistics.add(figures);
            }
            let schema = schema.ok_or(MALFORMED_REPLY)?;
            put_info(&schema, &statistics, reply);
        }
        LIST => {
            let catalog = IndexCatalog::common(&payloads(
                &host.read(ReadScope::Each, Read::Catalog, &[]).await?,
            )?)?;
            reply.set(catalog.indexes.len());
            catalog.indexes.iter().for_each(|index| reply.bulk(index.name()));
        }
        CURSOR_READ => {
            let count = match args[3..] {
                [] => None,
                [option, count] if option.eq_ignore_ascii_case(b"COUNT") => {
                    Some(number(count, "Bad value for COUNT")? as usize)
                }
                _ => return Err(SYNTAX),
            };
            read_cursor(number(args[2], "Bad cursor ID")?, count, host, reply).await?;
        }
        CURSOR_DEL => match decode(
            &read_first(host, Read::CloseCursor(number(args[2], "Bad cursor ID")?), &[]).await?,
        )? {
            true => reply.ok(),
            false => return Err("Cursor does not exist".into()),
        },
        _ => return Err(SYNTAX),
    }
    Ok(())
}

fn number(arg: &[u8], error: &str) -> CommandResult<u64> {
    Ok(parse_int(arg).and_then(|number| u64::try_from(number).ok()).ok_or(error)?)
}

async fn read_first(
    host: &mut impl SearchHost,
    read: Read,
    args: &[&[u8]],
) -> CommandResult<Vec<u8>> {
    let replies = host.read(ReadScope::First, read, args).await?;
    Ok(payloads(&replies)?.first().ok_or(MALFORMED_REPLY)?.to_vec())
}

async fn query(
    is_aggregation: bool,
    args: &[&[u8]],
    host: &mut impl SearchHost,
    reply: &mut Reply<'_>,
) -> CommandResult {
    let request = SearchRequest::parse(is_aggregation, args)?;
    let timeout_ms = request.timeout_ms.unwrap_or(TIMEOUT_MS);
    let cursor = match &request.output {
        SearchOutput::Rows(pipeline) if let Some(options) = pipeline.cursor => {
            let id = host
                .random_id()
                .ok_or("ERR WITHCURSOR is not supported in a script or a transaction: use LIMIT")?;
            // Clients in JavaScript hold the id in a double, and 0 means that no rows are left.
            Some((((id >> 11) & !PAGE_MASK).max(PAGE_MASK + 1), options))
        }
        _ => None,
    };
    let replies = run_slices(is_aggregation, args, timeout_ms, host).await?;
    let parts = payloads(&replies)?.into_iter().map(|payload| PartialResult::decode(&payload[1..]));
    let parts = parts.collect::<Result<Vec<_>, _>>()?;
    let prefixes = &parts.first().ok_or(MALFORMED_REPLY)?.prefixes;
    parts.iter().try_for_each(|part| host.authorise(&part.prefixes))?;

    // The rows beyond a cursor's first page stay encoded.
    let (mut page, mut rest) = (RowWriter::new(&request.output, reply.resp3()), Vec::new());
    let mut emit = |row: Row| match cursor {
        Some((_, options)) if page.len() >= options.count => row.write(&mut rest),
        _ => page.push(&row),
    };
    let pause = async || {
        host.pause(false, timeout_ms).await.map_err(|error| SearchError(error.to_string()))
    };
    let total = merge(&request, &parts, pause, &mut emit).await?;
    if let Some((id, CursorOptions { count, idle_ms })) = cursor {
        if !rest.is_empty() {
            let head = CursorHead { prefixes: prefixes.clone(), count, idle_ms, total };
            read_first(host, Read::OpenCursor(id, head), &[&rest]).await?;
        }
        page.finish_page(total, (!rest.is_empty()).then_some(id), reply);
    } else {
        page.finish(total, reply);
    }
    Ok(())
}

/// Runs a query in all partitions, until their replies are the results of one instant.
async fn run_slices(
    is_aggregation: bool,
    args: &[&[u8]],
    timeout_ms: u64,
    host: &mut impl SearchHost,
) -> CommandResult<Vec<Vec<u8>>> {
    let (id, group) = (host.random_id(), limit(GROUP, 1));
    let query = |role| {
        let pace = id.map_or(SearchPace::Unpaused, |id| SearchPace::Sliced { id, role });
        Read::Query { is_aggregation, pace, uncommitted: Uncommitted::default() }
    };
    let have = |replies: &[Vec<u8>], outcome| {
        payloads(replies)
            .map(|all| Vec::from_iter(all.iter().map(|payload| payload.first() == Some(&outcome))))
    };
    let mut is_ready = true;
    if id.is_some() && host.partitions() > group {
        let replies = host
            .read(ReadScope::First, query(SliceRole::Preparing(host.partitions())), args)
            .await?;
        is_ready = payloads(&replies)? == [[DONE]];
    }
    loop {
        let count = host.partitions();
        if count > 1 && !is_ready {
            is_ready = true;
            for first in (0..count).step_by(group) {
                let scope = ReadScope::Some { first, count: group };
                let replies = host.read(scope, query(SliceRole::Preparing(count)), args).await?;
                is_ready &= !have(&replies, DONE)?.contains(&false);
                host.pause(have(&replies, WAITING)?.contains(&true), timeout_ms).await?;
            }
            continue;
        }
        let (role, scope) = match count {
            1 => (SliceRole::Alone, ReadScope::Each),
            _ if enabled(Rule::SearchesLockAllPartitions) => (SliceRole::Locked, ReadScope::Locked),
            _ => (SliceRole::Locked, ReadScope::Each),
        };
        let replies = host.read(scope, query(role), args).await?;
        let are_done = have(&replies, DONE)?;
        is_ready = !are_done.contains(&false);
        // If the only partition has been split meanwhile, its children have answered at different instants.
        if is_ready && (id.is_none() || role == SliceRole::Locked || are_done.len() == 1) {
            return Ok(replies);
        }
        host.pause(have(&replies, WAITING)?.contains(&true), timeout_ms).await?;
    }
}

async fn read_cursor(
    id: u64,
    count: Option<usize>,
    host: &mut impl SearchHost,
    reply: &mut Reply<'_>,
) -> CommandResult {
    let reader = host.reader();
    let page = read_first(host, Read::ReadCursor { id, reader, count }, &[]).await?;
    let (head, rows, next): (CursorHead, &[u8], Option<u64>) = decode(&page)?;
    host.authorise(&head.prefixes)?;
    let (mut page, mut rows) = (RowWriter::of_aggregation(reply.resp3()), rows);
    while !rows.is_empty() {
        page.push(&Row::read(&mut rows)?);
    }
    page.finish_page(head.total, next, reply);
    Ok(())
}
