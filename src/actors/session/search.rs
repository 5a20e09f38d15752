//! Sends the reads of the search commands to the partitions. [`search::answer`] chooses the reads.

use super::Session;
use crate::actors::executor::ReplyLimit;
use crate::actors::requester::killed;
use quorate_base::ids::{Millis, PartitionId, TableIndex};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::Batch;
use quorate_commands::argv::Argv;
use quorate_commands::plan::RoutingContext;
use quorate_commands::reply::Reply;
use quorate_commands::search::{self, Read, ReadRequest, ReadScope, SearchHost, TIMED_OUT};
use quorate_commands::spec::{self, Spec};
use quorate_commands::{CommandError, CommandResult};
use quorate_scripting::attempts::{Divided, KeyedRequest};
use serde_bytes::ByteBuf;
use std::io;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The bounds on the delay before a waiting query tries again. The delay is 1/16 of the query's age, because hundreds of
/// queries that retry every 5 ms would take CPU time from the running queries.
const WAIT_MIN: Duration = Duration::from_millis(5);
const WAIT_MAX: Duration = Duration::from_millis(50);

/// The host of one search command.
struct ClientSearch<'s> {
    session: &'s mut Session,
    spec: &'static Spec,
    begun: Instant,
    /// The reason why the connection must close, if there is one.
    failure: Option<io::Error>,
}

/// A read without locks, which follows a split or merge.
struct UnlockedRead {
    request: ReadRequest,
    table: TableIndex,
    scope: ReadScope,
}

impl Session {
    /// Runs a search command, and appends its reply.
    pub(super) async fn search(&mut self, argv: Argv<'_>, out: &mut Vec<u8>) -> io::Result<()> {
        let Some((spec, data)) = spec::find(argv).and_then(|spec| Some((spec, spec.data()?)))
        else {
            unreachable!("the command was planned")
        };
        self.worker.statistics.counters.borrow_mut().searches += 1;
        let reply = &mut Reply::new(out, self.state.client.resp3);
        let mut host = ClientSearch { session: self, spec, begun: Instant::now(), failure: None };
        if let Err(error) = search::answer(data.code, argv, &mut host, reply).await {
            host.session.search_errors += 1;
            reply.error(&error);
        }
        host.failure.map_or(Ok(()), Err)
    }

    /// Returns the error of a command that changes an index's definition, if reads without locks show one.
    pub(super) async fn check_definition(
        &mut self,
        spec: &'static Spec,
        argv: Argv<'_>,
    ) -> io::Result<CommandResult> {
        let change = spec.data().and_then(|data| search::catalog_change(data.code));
        let Some(change) = change.filter(|_| enabled(Rule::FailingDefinitionsTakeNoLocks)) else {
            return Ok(Ok(()));
        };
        let mut host = ClientSearch { session: self, spec, begun: Instant::now(), failure: None };
        let result = search::check_change(change, argv, &mut host).await;
        host.failure.map_or(Ok(result), Err)
    }
}

impl ClientSearch<'_> {
    async fn send(&mut self, scope: ReadScope, request: ReadRequest) -> io::Result<Vec<Vec<u8>>> {
        let (partitions, session) = (self.partitions(), &mut *self.session);
        let table = session.state.client.table;
        let replies = if scope == ReadScope::Locked {
            let command = KeyedRequest::Command {
                spec: ReadRequest::SPEC,
                args: request.0,
                table,
                resp3: false,
                layout: None,
            };
            vec![session.executor.commit(command, partitions).await?]
        } else {
            let mut read = UnlockedRead { request, table, scope };
            let parts = read.request.parts(&session.worker.setup.slot_map, table, read.scope);
            let replies = session
                .executor
                .run_divided(&mut read, parts, ReplyLimit::Merged, session.state.recorder(false))
                .await?;
            replies.into_iter().map(|part| part.bytes).collect()
        };
        // The merged rows need about as much again.
        session.charge(2 * replies.iter().map(Vec::len).sum::<usize>())?;
        Ok(replies)
    }

    /// Converts the end of the connection into an error that no client sees.
    fn close(&mut self, error: io::Error) -> CommandError {
        self.failure = Some(error);
        "ERR the connection is closing".into()
    }
}

impl SearchHost for ClientSearch<'_> {
    fn partitions(&self) -> usize {
        self.session
            .worker
            .setup
            .slot_map
            .partitions_of(self.session.state.client.table)
            .count()
            .into()
    }

    async fn read(
        &mut self,
        scope: ReadScope,
        read: Read,
        args: &[&[u8]],
    ) -> CommandResult<Vec<Vec<u8>>> {
        self.send(scope, ReadRequest::new(&read, args)).await.map_err(|error| self.close(error))
    }

    async fn pause(&mut self, is_waiting: bool, timeout_ms: u64) -> CommandResult {
        if self.begun.elapsed() >= Duration::from_millis(timeout_ms) {
            return Err(TIMED_OUT);
        }
        match is_waiting {
            true => sleep((self.begun.elapsed() / 16).clamp(WAIT_MIN, WAIT_MAX)).await,
            false => tokio::task::yield_now().await,
        }
        self.session.executor.refresh_routes();
        Ok(())
    }

    fn random_id(&mut self) -> Option<u64> {
        Some(self.session.random())
    }

    fn reader(&mut self) -> search::Reader {
        let Session { worker, state, draws, search_errors, .. } = &mut *self.session;
        let connection =
            [worker.setup.lua_seed, state.client.id, *search_errors].map(u64::to_le_bytes);
        *draws += 1;
        search::Reader {
            connection: worker.setup.hasher.digest(connection.as_flattened()),
            serial: *draws,
        }
    }

    fn begun(&self) -> Millis {
        let age = self.begun.elapsed().as_millis() as u64;
        Millis(self.session.worker.setup.steady().0.saturating_sub(age))
    }

    fn is_restricted(&self) -> bool {
        let user = self.session.entry.login.user();
        user.is_none_or(|user| user.rights().check_search(self.spec, &[b""]).is_err())
    }

    fn authorise(&mut self, prefixes: &[ByteBuf]) -> CommandResult {
        // The query may have taken long.
        self.session.state.reload_user();
        let Some(user) = self.session.entry.login.user() else { return Err(self.close(killed())) };
        user.rights().check_search(self.spec, prefixes).map_err(|denial| {
            let error = denial.error(user.name());
            self.session.worker.logins.deny(denial, "toplevel", &self.session.state.client);
            error.into()
        })
    }
}

impl Divided for UnlockedRead {
    fn divide_again(&mut self, place: &RoutingContext<'_>) -> Option<Vec<(PartitionId, Batch)>> {
        Some(self.request.parts(place.slot_map, self.table, self.scope))
    }
}
