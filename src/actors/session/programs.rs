//! A client's *programs*: script calls and `MULTI` transactions.
//!
//! A program usually joins the round like any other command, and [`Schedule`] decides where it
//! runs. Two cases make it a barrier, which runs in a round of its own:
//!
//! - It must first wait for the catalog, because its script is not cached.
//! - It leaves work for the Session, as a `MULTI` with `PUBLISH` or with watched keys does.
//!
//! [`Schedule`]: quorate_scripting::schedule::Schedule

use super::notices::process_notices;
use super::transaction::forget_watched;
use super::{Session, State, place};
use crate::actors::executor::{Executor, Programs, ReplyLimit, slowlog_args};
use crate::actors::script_catalog;
use crate::actors::worker::WorkerState;
use crate::metrics::CommandClass;
use quorate_base::ids::Now;
use quorate_batch::retry::RetryBudget;
use quorate_commands::CommandResult;
use quorate_commands::argv::Argv;
use quorate_commands::plan::{Plan, plan};
use quorate_commands::reply::Reply;
use quorate_commands::scripts::{Callee, ScriptCommand};
use quorate_commands::spec::Spec;
use quorate_commands::transaction::Queue;
use quorate_scripting::call::CallList;
use quorate_scripting::route::{PartitionRoute, ProgramRoutes};
use quorate_scripting::script::Script;
use quorate_scripting::transaction::{self, Lookup, ReplyElement, Step, compile, needs_lookup};
use std::io;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::Instant;

impl Programs {
    /// Returns the clocks of the round's scripts, or `None` if the script cache's lease has expired.
    #[inline]
    fn leased_clocks(&mut self, worker: &Rc<WorkerState>) -> Option<(Now, u64)> {
        if self.clocks.is_none() {
            let now = (worker.setup.clock)();
            self.clocks = (!script_catalog::lease_expired(worker, now))
                .then(|| (now, worker.clock.micros(Instant::now())));
        }
        self.clocks
    }

    /// Prepares the calls of the next program, whose request is `argv`.
    #[inline]
    fn prepare(&mut self, argv: Argv<'_>, has_scripts: bool, state: &State, worker: &WorkerState) {
        if self.schedule.is_empty() {
            self.first = slowlog_args(argv);
        }
        let calls = &mut self.schedule.calls;
        // The user and the monitors cannot change after a round's first script.
        if !has_scripts {
            calls.restrict(state.guard.restrictions());
            calls.report_commands(worker.monitors.any());
            calls.set_cluster_mode(state.client.is_cluster_mode);
        }
    }
}

/// Calls `route` with the inputs of the routing of a client's programs.
#[inline]
fn with_routes<T>(
    state: &State,
    worker: &WorkerState,
    locks_lane: usize,
    route: impl FnOnce(&ProgramRoutes<'_>) -> T,
) -> T {
    let route_of = |id| {
        let (lane, is_logged) = (worker.routes.of(id), worker.is_logged(id));
        let is_here = match is_logged {
            true => worker.router.holds(id),
            false => usize::from(lane) < worker.router.buckets.len(),
        };
        PartitionRoute { lane, is_logged, is_here }
    };
    route(&ProgramRoutes {
        place: place(&state.client, worker),
        predicted: &worker.scripts.predicted_keys.borrow(),
        route_of: &route_of,
        own_lane: worker.routes.own() as u16,
        locks_lane: locks_lane as u16,
        needs_receipts: state.proxied.is_some(),
    })
}

/// Adds a call to the round if its script is cached, and returns `None` otherwise.
///
/// # Errors
/// Returns the error reply if the call is invalid.
#[inline]
pub(super) fn add_cached_call(
    (spec, callee): (&'static Spec, Callee),
    argv: Argv<'_>,
    state: &State,
    worker: &Rc<WorkerState>,
    executor: &mut Executor,
) -> Option<CommandResult> {
    let (now, micros) = executor.programs().0.leased_clocks(worker)?;
    let cache = worker.scripts.cache.borrow();
    let script = cache.find(callee, argv.get(1), now)?;
    Some(add_call((spec, callee), argv, (script, micros), state, worker, executor))
}

fn add_call(
    (spec, callee): (&'static Spec, Callee),
    argv: Argv<'_>,
    (script, micros): (&Script, u64),
    state: &State,
    worker: &WorkerState,
    executor: &mut Executor,
) -> CommandResult {
    let locks_lane = executor.locks_lane();
    let (programs, round) = executor.programs();
    programs.prepare(argv, round.has_scripts(), state, worker);
    programs.schedule.calls.report_changes(state.access.expects_writes());
    with_routes(state, worker, locks_lane, |routes| {
        let chance = (micros, worker.scripts.seed(micros));
        programs.schedule.calls.push((spec, callee), argv, script, &routes.place, chance)?;
        programs.schedule.add_script(spec, routes, round);
        Ok(())
    })
}

/// Returns the scripts of a queue's calls, if all of them are cached.
pub(super) fn cached_scripts(
    queue: &Queue,
    worker: &Rc<WorkerState>,
    executor: &mut Executor,
) -> Option<Vec<Lookup>> {
    let calls = queue.commands().filter_map(|(spec, argv)| Some((spec.callee()?, argv.get(1))));
    let find = |(callee, name)| {
        let (now, _) = executor.programs().0.leased_clocks(worker)?;
        Some(Ok(worker.scripts.cache.borrow().find(callee, name, now)?.clone()))
    };
    calls.map(find).collect()
}

/// Adds a `MULTI` to the round.
///
/// # Errors
/// Returns the reply to `EXEC` if it must run none of the commands.
pub(super) fn add_exec(
    (spec, argv): (&'static Spec, Argv<'_>),
    (queue, lookups): (Queue, Vec<Lookup>),
    state: &State,
    worker: &WorkerState,
    executor: &mut Executor,
) -> CommandResult {
    worker.statistics.counters.borrow_mut().transactions += 1;
    let (locks_lane, State { client, watching, .. }) = (executor.locks_lane(), state);
    let (programs, round) = executor.programs();
    programs.prepare(argv, round.has_scripts(), state, worker);
    let schedule = &mut programs.schedule;
    schedule.calls.report_changes(false);
    let across = with_routes(state, worker, locks_lane, |routes| {
        let chance = || (client.micros, worker.scripts.seed(client.micros));
        let context = (client, &*worker.node.stats(), &routes.place);
        let steps = compile(queue, lookups, context, &chance, &mut schedule.calls)?;
        let watched = watching.watched().collect();
        CommandResult::Ok(schedule.add_transaction((spec, steps), watched, routes, round))
    })?;
    if let Some(transaction) = across {
        executor.add_transaction(transaction);
    }
    Ok(())
}

impl Session {
    /// Runs a script call as a barrier, and appends its reply.
    pub(super) async fn call(
        &mut self,
        (spec, callee): (&'static Spec, Callee),
        argv: Argv<'_>,
        out: &mut Vec<u8>,
    ) -> io::Result<()> {
        let (worker, mut budget) = (self.worker.clone(), RetryBudget::default());
        script_catalog::renew_if_expired(&worker, &mut budget).await;
        let script = match script_catalog::look_up(&worker, &mut budget, callee, argv).await {
            Ok(script) => script,
            Err(error) => {
                Reply::new(out, false).error_bytes(&error);
                return Ok(());
            }
        };
        self.begin_alone(budget);
        let script = (&script, worker.clock.micros(Instant::now()));
        match add_call((spec, callee), argv, script, &self.state, &worker, &mut self.executor) {
            Err(error) => Reply::new(out, false).error(&error),
            Ok(()) => {
                let answer = self.run_alone().await?;
                self.executor.programs().0.schedule.write_reply(0, &answer, out);
                self.finish_programs().await?;
            }
        }
        Ok(())
    }

    /// Runs a `MULTI` as a barrier, and appends its reply. The commands that are not part of the
    /// atomic work run afterwards.
    pub(super) async fn exec(
        &mut self,
        spec: &'static Spec,
        queue: Queue,
        out: &mut Vec<u8>,
    ) -> io::Result<()> {
        let (steps, answer, is_replayed) = self.commit_queue(spec, queue).await?;
        forget_watched(&mut self.state, &self.worker);
        let resp3 = self.state.client.resp3;
        let notices = &mut self.executor.programs().0.schedule.notices;
        let elements = transaction::elements(&steps, &answer, resp3, notices);
        if is_replayed {
            // A lost node has processed the scripts' notices, or nobody will.
            notices.clear();
        }
        self.finish_programs().await?;
        // The later commands have rounds of their own.
        self.executor.clear_programs();
        let elements = match elements {
            Ok(elements) => elements,
            Err(reply) => {
                out.extend_from_slice(reply);
                return Ok(());
            }
        };
        Reply::new(out, resp3).array(steps.len());
        for element in elements {
            let start = out.len();
            match element {
                ReplyElement::Reply(reply) => out.extend_from_slice(reply),
                ReplyElement::Later(spec, argv) => {
                    self.serve_later(spec, argv, out).await?;
                    // Check after each step, because a single reply may list every key.
                    self.charge(2 * out.capacity())?;
                }
            }
            self.state.audited.note_step(&out[start..]);
        }
        Ok(())
    }

    /// Runs the atomic part of a `MULTI`, and returns its steps, its answer, and whether that answer
    /// is from a proxy's earlier connection.
    async fn commit_queue(
        &mut self,
        spec: &'static Spec,
        queue: Queue,
    ) -> io::Result<(Vec<Step>, Vec<u8>, bool)> {
        let mut budget = RetryBudget::default();
        let lookups = match self.look_up_scripts(&queue, &mut budget).await {
            Ok(lookups) => lookups,
            Err(reply) => return Ok((Vec::new(), reply, false)),
        };
        self.begin_alone(budget);
        let Session { state, worker, executor, .. } = self;
        let (table, is_watching) =
            (state.client.table, state.watching.is_lost || !state.watching.is_empty());
        let is_valid = |spec, argv: Argv<'_>, table| {
            !matches!(
                plan(spec, argv, &worker.setup.routing_context(table, false)),
                Plan::Rejected(_)
            )
        };
        let link = state.proxied.as_mut().map(|own| &mut own.link);
        let replayed = link.and_then(|link| link.replay_exec(&queue, table, is_watching, is_valid));
        if replayed.is_some() || state.watching.is_lost {
            let mut answer = replayed.unwrap_or_default().to_vec();
            if state.watching.is_lost && (answer.is_empty() || answer.starts_with(b"-TRYAGAIN")) {
                answer.clear();
                transaction::write_watch_failed(&mut answer);
            }
            let context = (&state.client, &*worker.node.stats(), &place(&state.client, worker));
            let steps = compile(queue, lookups, context, &|| (0, 0), &mut CallList::default());
            return Ok((steps.unwrap_or_default(), answer, true));
        }
        if let Err(error) =
            add_exec((spec, Argv::new(b"", &[])), (queue, lookups), state, worker, executor)
        {
            let mut reply = Vec::new();
            Reply::new(&mut reply, false).error(&error);
            state.audited.actions.clear();
            return Ok((Vec::new(), reply, false));
        }
        let answer = self.run_alone().await?;
        Ok((self.executor.programs().0.schedule.take_steps(), answer, false))
    }

    /// Looks up the scripts of a queue's calls, and loads the scripts of its `SCRIPT LOAD`s.
    ///
    /// # Errors
    /// Returns the reply to `EXEC` if the catalog is unreachable. The client will retry, so nothing
    /// may be executed now.
    async fn look_up_scripts(
        &self,
        queue: &Queue,
        budget: &mut RetryBudget,
    ) -> Result<Vec<Lookup>, Vec<u8>> {
        let (worker, mut lookups) = (&self.worker, Vec::new());
        if !queue.calls_scripts() {
            return Ok(lookups);
        }
        script_catalog::renew_if_expired(worker, budget).await;
        for (spec, argv) in queue.commands().filter(|(spec, _)| needs_lookup(spec)) {
            let mut known = Vec::new();
            let reply = &mut Reply::new(&mut known, false);
            if let Some(callee) = spec.callee() {
                match script_catalog::look_up(worker, budget, callee, argv).await {
                    Ok(script) => {
                        lookups.push(Ok(script));
                        continue;
                    }
                    Err(error) => reply.error_bytes(&error),
                }
            } else {
                let (user, caller) =
                    ((self.state.client.user_name(), false), self.requester().caller());
                script_catalog::serve(worker, ScriptCommand::Load, argv, user, caller, reply).await;
            }
            let is_final =
                |error: &[u8]| error.starts_with(b"ERR") || error.starts_with(b"NOSCRIPT");
            if !known.strip_prefix(b"-").is_none_or(is_final) {
                return Err(known);
            }
            lookups.push(Err(known));
        }
        Ok(lookups)
    }

    /// Prepares the empty round for a program that has waited for `budget`.
    fn begin_alone(&mut self, budget: RetryBudget) {
        self.executor.refresh_routes();
        self.executor.programs().0.budget = budget;
    }

    /// Executes a round that has only one program, and returns its answer.
    async fn run_alone(&mut self) -> io::Result<Vec<u8>> {
        let mut answer = Vec::new();
        let keep = |_, reply: &[u8]| answer.extend_from_slice(reply);
        self.executor.run(ReplyLimit::Each, self.state.recorder(false), keep).await?;
        Ok(answer)
    }

    /// Completes the programs that have been answered: records the tables that they have written
    /// for `WAIT`, and processes their notices. This must precede their replies.
    pub(super) async fn finish_programs(&mut self) -> io::Result<()> {
        let Some(programs) = &mut self.executor.programs else { return Ok(()) };
        for table in programs.take_other_tables().iter() {
            self.state.client.written.insert(table);
        }
        let notices = std::mem::take(&mut programs.schedule.notices);
        match notices.is_empty() {
            true => Ok(()),
            false => Box::pin(process_notices(self.requester(), &notices)).await,
        }
    }

    /// Records the duration of the round's programs, which share the time that it `took`.
    pub(super) fn record_programs(&self, took: Duration) {
        let Some(programs) = &self.executor.programs else { return };
        let (statistics, mut specs) =
            (&self.worker.statistics, programs.schedule.specs().peekable());
        let each = took.as_nanos() as u64 / specs.len().max(1) as u64;
        if let Some(first) = specs.peek() {
            let args = || programs.first.clone();
            self.worker.slow.record(took, Some(first), &self.state.client, args);
        }
        while let Some(spec) = specs.next() {
            let same = std::iter::from_fn(|| specs.next_if(|next| std::ptr::eq(*next, spec)));
            let count = 1 + same.count() as u64;
            let class =
                if spec.is_exec() { CommandClass::Transaction } else { CommandClass::Script };
            statistics.record_times(spec, each, count);
            statistics.record_wait(class, took, count);
        }
    }
}
