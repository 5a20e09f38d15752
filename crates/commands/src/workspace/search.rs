//! Runs a program's search commands, which lock all partitions of their table.
//!
//! The partitions have not seen the program's writes to copies. They therefore ignore the keys that it has written.
//! A scratch table holds the present values of the written keys, and answers the same query as one more partition.

use super::{AbortReason, Workspace};
use crate::argv::Argv;
use crate::error::{CommandError, CommandResult};
use crate::plan::{Plan, plan};
use crate::reply::Reply;
use crate::routing::RoutingContext;
use crate::search::{self, Read, ReadRequest, ReadScope, SearchHost, payloads};
use crate::spec::{Redis, Spec};
use futures::FutureExt;
use quorate_base::ids::{Millis, PartitionId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_batch::source::{KeySource, SwappedSource};
use quorate_batch::{Batch, OpCode, OpHead};
use quorate_search::Uncommitted;
use quorate_search::catalog::{CatalogChange, IndexCatalog};
use quorate_store::tables::{Access, KeyRef, Tables};
use serde_bytes::ByteBuf;

/// The most slices of about 1 ms in which a program merges the rows of one query.
const MERGE_SLICES_MAX: usize = 160;

/// The host of one search command in a program.
struct ProgramSearch<'s> {
    workspace: &'s mut Workspace,
    place: &'s RoutingContext<'s>,
    source: &'s mut dyn KeySource,
    /// The latest timestamp of the table's partitions.
    timestamp: Millis,
    slices: usize,
    aborted: Option<AbortReason>,
}

impl Workspace {
    /// Returns the key prefixes of the index that a command would read, if it reads one. The caller must check that the
    /// user may read their keys, before it executes the command.
    ///
    /// # Errors
    /// As for [`Workspace::execute`].
    pub fn searched_prefixes(
        &mut self,
        spec: &Spec,
        argv: Argv<'_>,
        place: &RoutingContext<'_>,
        source: &mut dyn KeySource,
    ) -> Result<Vec<ByteBuf>, AbortReason> {
        if !spec.data().is_some_and(|data| search::reads_index(data.code))
            || !matches!(plan(spec, argv, place), Plan::Search)
        {
            return Ok(Vec::new());
        }
        let source = &mut SwappedSource(source, self.swaps.unwrap_or_default());
        let mut host = ProgramSearch::new(self, place, source)?;
        match search::read_prefixes(argv.get(1), &mut host).now_or_never() {
            Some(Ok(prefixes)) => Ok(prefixes),
            _ => Err(host.aborted.unwrap_or(AbortReason::LimitExceeded)),
        }
    }

    pub(super) fn execute_search(
        &mut self,
        code: OpCode,
        argv: Argv<'_>,
        place: &RoutingContext<'_>,
        source: &mut dyn KeySource,
        reply: &mut Reply<'_>,
    ) -> Result<(), AbortReason> {
        let mut host = ProgramSearch::new(self, place, source)?;
        let result = match search::catalog_change(code) {
            Some(change) => host.change(code, change, argv).map(|()| reply.ok()),
            None => match search::answer(code, argv, &mut host, reply).now_or_never() {
                Some(result) => result,
                None => unreachable!("this host never waits"),
            },
        };
        match (host.aborted, result) {
            (Some(reason), _) => return Err(reason),
            (None, Err(error)) => reply.error(&error),
            (None, Ok(())) => {}
        }
        Ok(())
    }
}

impl<'s> ProgramSearch<'s> {
    /// Opens all partitions of the selected table.
    fn new(
        workspace: &'s mut Workspace,
        place: &'s RoutingContext<'s>,
        source: &'s mut dyn KeySource,
    ) -> Result<ProgramSearch<'s>, AbortReason> {
        let timestamps = super::whole::open(place.partitions().iter(), source)?;
        let timestamp = timestamps.into_iter().max().unwrap_or_default();
        Ok(ProgramSearch { workspace, place, source, timestamp, slices: 0, aborted: None })
    }

    /// Converts the end of the run into an error that no client sees.
    fn or_abort<T>(&mut self, result: Result<T, AbortReason>) -> CommandResult<T> {
        result.map_err(|reason| {
            self.aborted = Some(reason);
            CommandError::new(&"ERR the run was aborted")
        })
    }

    fn read_partitions(
        &mut self,
        read: &Read,
        args: &[&[u8]],
        scope: ReadScope,
    ) -> CommandResult<Vec<Vec<u8>>> {
        let parts =
            ReadRequest::new(read, args).parts(self.place.slot_map, self.place.table, scope);
        // The source must learn of all missing reads in one run.
        let replies = Vec::from_iter(
            parts.iter().map(|(_, part)| self.source.read_table(&part.op(0)).map(<[u8]>::to_vec)),
        );
        self.or_abort(replies.into_iter().collect::<Option<_>>().ok_or(AbortReason::MissingKey))
    }

    /// Returns the table's encoded catalog, if the program has changed it.
    fn changed_catalog(&mut self) -> Option<Vec<u8>> {
        self.workspace.changes(self.place.table, Some(&[]), self.source).definitions
    }

    fn catalog(&mut self) -> CommandResult<Vec<u8>> {
        match self.changed_catalog() {
            Some(changed) => Ok(changed),
            None => Ok(IndexCatalog::common(&payloads(&self.read_partitions(
                &Read::Catalog,
                &[],
                ReadScope::Each,
            )?)?)?
            .encode()),
        }
    }

    fn change(&mut self, code: OpCode, change: CatalogChange, argv: Argv<'_>) -> CommandResult {
        let (changed, emptied) = IndexCatalog::decode(&self.catalog()?)?
            .change(change, &Vec::from_iter(argv.from(1)))?;
        if emptied.is_some() {
            return Err("ERR FT.DROPINDEX with DD is not supported in a script or a transaction: send it by itself".into());
        }
        let (mut command, place) = (Batch::new(), self.place);
        command.push(
            OpHead { table: place.table, ..OpHead::without_keys(code, PartitionId(0)) },
            argv.from(1),
        );
        let partitions = Vec::from_iter(place.partitions().iter());
        let recorded =
            self.workspace.record_everywhere(&command.op(0), &partitions, place, self.source);
        self.or_abort(recorded)?;
        self.workspace.definitions.insert(place.table, changed);
        Ok(())
    }

    /// Runs a read on a table with this catalog, and with the present values of these keys.
    fn read_scratch(
        &mut self,
        read: &Read,
        args: &[&[u8]],
        catalog: &[u8],
        keys: &[ByteBuf],
    ) -> CommandResult<Vec<u8>> {
        let (place, mut scratch) = (self.place, Tables::new(self.place.hasher));
        scratch.begin(self.timestamp, Access::Write);
        scratch.set_index_definitions(place.table, catalog);
        for name in keys {
            let key = KeyRef { table: place.table, hash: place.hasher.hash(name), name };
            let copied =
                self.workspace.copy(place.partition_of(name), key, Access::Read, self.source);
            let at = self.or_abort(copied)?;
            scratch.install(self.workspace.overlay.state(at, Access::Read));
        }
        quorate_base::work::spend(100 * keys.len());
        // Each copy has been tested for expiry at its own timestamp.
        scratch.expiry.set_held(true);
        let mut reply = Vec::new();
        for (_, part) in
            ReadRequest::new(read, args).parts(place.slot_map, place.table, ReadScope::First)
        {
            Redis::run(&part.op(0), &mut scratch, self.timestamp, &mut reply);
        }
        Ok(reply)
    }
}

impl SearchHost for ProgramSearch<'_> {
    fn partitions(&self) -> usize {
        self.place.partitions().count().into()
    }

    async fn read(
        &mut self,
        scope: ReadScope,
        read: Read,
        args: &[&[u8]],
    ) -> CommandResult<Vec<Vec<u8>>> {
        let Read::Query { is_aggregation, pace, .. } = read else {
            return match self.changed_catalog() {
                Some(catalog) => Ok(vec![self.read_scratch(&read, args, &catalog, &[])?]),
                None => self.read_partitions(&read, args, scope),
            };
        };
        let changes = self.workspace.changes(self.place.table, None, self.source);
        let written = changes
            .keys
            .into_iter()
            .filter(|(_, change)| change.is_written && enabled(Rule::SearchesSeeTheirProgram));
        let keys = Vec::from_iter(written.map(|(key, _)| ByteBuf::from(key)));
        let mut replies = Vec::new();
        if !keys.is_empty() || changes.is_emptied {
            let catalog = self.catalog()?;
            replies.push(self.read_scratch(&read, args, &catalog, &keys)?);
        }
        if !changes.is_emptied {
            let uncommitted = Uncommitted { catalog: changes.definitions.map(ByteBuf::from), keys };
            replies.extend(self.read_partitions(
                &Read::Query { is_aggregation, pace, uncommitted, authorised: None },
                args,
                ReadScope::Each,
            )?);
        }
        Ok(replies)
    }

    async fn pause(&mut self, _: bool, _: u64) -> CommandResult {
        self.slices += 1;
        if self.slices > MERGE_SLICES_MAX { Err(quorate_search::too_long().into()) } else { Ok(()) }
    }

    fn random_id(&mut self) -> Option<u64> {
        None
    }
}
