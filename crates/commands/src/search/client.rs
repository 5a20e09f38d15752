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
use super::{AGGREGATE, CURSOR_DEL, CURSOR_READ, INFO, LIST, SEARCH, error_of_change};
use crate::argv::Argv;
use crate::error::{CommandError, CommandResult, MALFORMED_REPLY, SYNTAX};
use crate::reply::Reply;
use quorate_base::ids::Millis;
use quorate_base::rules::{Rule, enabled, limit};
use quorate_batch::OpCode;
use quorate_search::catalog::{CatalogChange, Definition, IndexCatalog};
use quorate_search::cursors::{CursorHead, PAGE_MASK, Reader};
use quorate_search::request::{CursorOptions, SearchOutput, SearchRequest};
use quorate_search::{
    IndexStatistics, PartialResult, QueryId, Row, SearchError, SearchPace, SliceRole, Uncommitted,
    merge,
};
use quorate_store::number::parse_int;
use serde_bytes::ByteBuf;
use std::collections::BTreeSet;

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

    /// Returns the time at which the command began. Older queries run first.
    fn begun(&self) -> Millis {
        Millis(0)
    }

    /// Returns whether [`SearchHost::authorise`] can fail.
    fn is_restricted(&self) -> bool {
        false
    }

    /// Fails unless the user may read all keys with these prefixes. A script or transaction needs no check here, because
    /// its host authorises each command before executing it.
    fn authorise(&mut self, _prefixes: &[ByteBuf]) -> CommandResult {
        Ok(())
    }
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

/// Checks without locks whether a change of a definition would succeed.
///
/// # Errors
/// Returns the reply that the change would have had at some instant during the check.
pub async fn check_change(
    change: CatalogChange,
    argv: Argv<'_>,
    host: &mut impl SearchHost,
) -> CommandResult {
    let args = Vec::from_iter(argv.from(1));
    let replies = host.read(ReadScope::Each, Read::CheckChange(change), &args).await?;
    payloads(error_of_change(&replies).map_or(&[], std::slice::from_ref)).map(drop)
}

/// Returns the key prefixes that an index has in any partition.
pub(crate) async fn read_prefixes(
    name: &[u8],
    host: &mut impl SearchHost,
) -> CommandResult<Vec<ByteBuf>> {
    let mut all = BTreeSet::new();
    for part in payloads(&host.read(ReadScope::Each, Read::Prefixes, &[name]).await?)? {
        all.extend(decode::<Vec<ByteBuf>>(part)?);
    }
    Ok(Vec::from_iter(all))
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
    // The errors and the duration of a query reveal whether it has matches, so a denied query must not run at all.
    let mut authorised = None;
    if host.is_restricted() && enabled(Rule::SearchesAreAuthorisedFirst) {
        let prefixes = read_prefixes(request.index, host).await?;
        host.authorise(authorised.insert(prefixes))?;
    }
    let id = host.random_id().map(|random| QueryId { begun: host.begun(), random });
    let mut sliced = SlicedQuery { is_aggregation, args, authorised, id, is_heavy: false };
    let replies = sliced.run(timeout_ms, host).await;
    if let Some(id) = id.filter(|_| sliced.is_heavy && enabled(Rule::EndedQueriesAreForgotten)) {
        // If this fails, the partition forgets the query a few seconds later.
        let _ = host.read(ReadScope::Each, Read::Forget(id), &[]).await;
    }
    let replies = replies?;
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

/// A query that runs in all partitions of a table.
struct SlicedQuery<'a> {
    is_aggregation: bool,
    args: &'a [&'a [u8]],
    authorised: Option<Vec<ByteBuf>>,
    /// `None` in a program, whose queries cannot pause.
    id: Option<QueryId>,
    /// Whether any partition has needed more than one slice.
    is_heavy: bool,
}

impl SlicedQuery<'_> {
    /// Runs slices until the replies of all partitions are the results of one instant.
    async fn run(
        &mut self,
        timeout_ms: u64,
        host: &mut impl SearchHost,
    ) -> CommandResult<Vec<Vec<u8>>> {
        let have = |replies: &[Vec<u8>], outcome| {
            payloads(replies).map(|all| {
                Vec::from_iter(all.iter().map(|payload| payload.first() == Some(&outcome)))
            })
        };
        let (group, mut is_ready) = (limit(GROUP, 1), true);
        if self.id.is_some() && host.partitions() > group {
            let slice = self.slice(SliceRole::Preparing(host.partitions()));
            is_ready = payloads(&host.read(ReadScope::First, slice, self.args).await?)? == [[DONE]];
            self.is_heavy = !is_ready;
        }
        loop {
            let count = host.partitions();
            if count > 1 && !is_ready {
                is_ready = true;
                for first in (0..count).step_by(group) {
                    let scope = ReadScope::Some { first, count: group };
                    let replies = host
                        .read(scope, self.slice(SliceRole::Preparing(count)), self.args)
                        .await?;
                    is_ready &= !have(&replies, DONE)?.contains(&false);
                    host.pause(have(&replies, WAITING)?.contains(&true), timeout_ms).await?;
                }
                continue;
            }
            let (role, scope) = match count {
                1 => (SliceRole::Alone, ReadScope::Each),
                _ if enabled(Rule::SearchesLockAllPartitions) => {
                    (SliceRole::Locked, ReadScope::Locked)
                }
                _ => (SliceRole::Locked, ReadScope::Each),
            };
            let replies = host.read(scope, self.slice(role), self.args).await?;
            let are_done = have(&replies, DONE)?;
            is_ready = !are_done.contains(&false);
            // If the only partition has been split meanwhile, its children have answered at different instants.
            if is_ready && (self.id.is_none() || role == SliceRole::Locked || are_done.len() == 1) {
                return Ok(replies);
            }
            self.is_heavy = true;
            host.pause(have(&replies, WAITING)?.contains(&true), timeout_ms).await?;
        }
    }

    fn slice(&self, role: SliceRole) -> Read {
        let sliced = |id| SearchPace::Sliced { id, role, is_heavy: self.is_heavy };
        Read::Query {
            is_aggregation: self.is_aggregation,
            pace: self.id.map_or(SearchPace::Unpaused, sliced),
            uncommitted: Uncommitted::default(),
            authorised: self.authorised.clone(),
        }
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
