//! The first steps of a command: parse, authorise and plan. [`request`] shows them in order.
//!
//! Nothing here waits. A command is answered at once, joins the [`Executor`]'s *round* (the
//! pipelined commands that run together), or ends the round with the [`Next`] action.

use super::guard::{Denied, authorise, surely_passes};
use super::input::GATHER_BYTES_MAX;
use super::next::{Barrier, Deferral, Next};
use super::programs::{add_cached_call, add_exec, cached_scripts};
use super::pubsub::{forget_topics, publish};
use super::transaction::{control_transaction, enqueue, forget_watched};
use super::{Session, State, cluster_mode, place, proxied};
use crate::actors::executor::{Executor, TRANSACTIONS_MAX, slowlog_args};
use crate::actors::worker::WorkerState;
use crate::metrics::CommandClass;
use quorate_base::size::ARGUMENT_BYTES;
use quorate_batch::OpHead;
use quorate_batch::machine::Scope;
use quorate_commands::argv::{Argv, ArgvBuf};
use quorate_commands::client::{Client, SessionAction};
use quorate_commands::gate::waits_for_exec;
use quorate_commands::plan::{self, Plan, RoutingContext};
use quorate_commands::pubsub::PubSubCall;
use quorate_commands::reply::Reply;
use quorate_commands::request_plan::{PlanSettings, RequestPlan, plan_request, route_request};
use quorate_commands::scripts::ScriptCommand;
use quorate_commands::session;
use quorate_commands::spec::{self, Control, PROBES, SessionFn, Spec, WRITE};
use quorate_commands::transaction::Queue;
use quorate_scripting::schedule::may_follow_script;
use std::ops::ControlFlow::{self, Break, Continue};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::Instant;

/// The size in bytes of a round that the fixed charge of a connection covers.
pub(super) const UNCHARGED_BYTES_MAX: usize = 4 << 10;

impl Session {
    /// Parses as many requests from the input as can be executed together.
    pub(super) fn gather(&mut self) -> Next {
        if self.state.proxied.is_some()
            && let Some(next) = self.drop_unwanted()
        {
            return next;
        }
        let mut next = Next::Read;
        let (mut bytes, mut arguments) = (0, 0);
        let pipeline = self.state.guard.pipeline(self.worker.setup.limits.pipeline);
        self.state.is_awake = false;
        // Refresh only once per round, so that all operations on a key go to the same node.
        self.executor.refresh_routes();
        let held = std::mem::take(&mut self.held);
        let mut has_held = !held.argv().is_empty();
        loop {
            let parsed = match std::mem::take(&mut has_held) {
                true => Ok(Some(held.argv())),
                false => self.input.next(),
            };
            let argv = match parsed {
                Ok(Some(argv)) => argv,
                Ok(None) => break,
                Err(error) => {
                    self.state.client.last = None;
                    self.state.client.begin_reply();
                    self.mute = self.state.client.suppresses_reply();
                    next = Next::Malformed(error.reply_text());
                    break;
                }
            };
            if self.executor.round.has_scripts()
                && !may_follow_script(argv, self.worker.monitors.any())
                || self.state.watching.is_pending() && !self.state.watching.may_accompany(argv)
            {
                self.held = copy_for_next_round(argv);
                next = Next::Flush;
                break;
            }
            if bytes == 0 {
                self.state.spelling.record(argv.name());
                self.state.client.usage.rounds += 1;
            }
            bytes += argv.buffer_len();
            arguments += argv.len();
            self.state.client.begin_reply();
            let request = request(argv, &mut self.state, &self.worker, &mut self.executor);
            if let Some(waits @ Next::Defer(_)) = request {
                self.held = copy_for_next_round(argv);
                next = waits;
                break;
            }
            self.mute = self.state.client.suppresses_reply();
            if let Some(waits) = request {
                if self.mute && matches!(waits, Next::Close) {
                    // Its reply has already been gathered.
                    self.executor.round.mute_last();
                }
                self.slowlog_args = slowlog_args(argv);
                next = waits;
                break;
            }
            let round = &mut self.executor.round;
            if round.has_scripts() {
                // Each script call carries its user's rules.
                bytes += self.state.guard.restrictions().len();
            }
            if self.mute {
                round.mute_last();
            }
            if round.len() >= pipeline
                || bytes >= GATHER_BYTES_MAX
                || round.immediate().len() > self.executor.allowance.retained
                || round.transactions() >= TRANSACTIONS_MAX
            {
                next = Next::Flush;
                break;
            }
        }
        self.state.passes_pause = false;
        self.input.consume();
        // Commands that wait keep copies of their arguments.
        // The clients of all nodes can block at the same leader.
        let copies =
            if matches!(next, Next::Block(..)) { 4 * self.worker.router.node_count() } else { 1 };
        let working = copies * (bytes + arguments * ARGUMENT_BYTES);
        if working + self.executor.round.immediate().len() > UNCHARGED_BYTES_MAX {
            // A large request must count only once, or a lone write to a full node would close its
            // client.
            if bytes > GATHER_BYTES_MAX / 4 {
                self.input.free_above(self.executor.allowance.retained);
            }
            let _ = self.charge(working.saturating_sub(self.executor.round.memory()));
        }
        next
    }

    /// Offers `first`, and then the requests in the input, to a run of similar commands until `push` returns false.
    /// It stops before any request that needs more than the usual checks. The requests stay in the input.
    pub(super) fn peek_run(
        &self,
        first: Option<Argv<'_>>,
        mut push: impl FnMut(&'static Spec, Argv<'_>, &RoutingContext<'_>) -> bool,
    ) {
        if self.mute || self.state.has_modes || !self.is_login_current() {
            return;
        }
        let (state, worker) = (&self.state, &*self.worker);
        let place = place(&state.client, worker);
        let mut add = |argv: Argv<'_>| {
            spec::find(argv).is_some_and(|spec| {
                surely_passes(spec, argv, state, worker) && push(spec, argv, &place)
            })
        };
        if first.is_none_or(&mut add) {
            self.input.peek(add);
        }
    }

    /// Passes over the next request in the input, which a run has answered with `reply`.
    pub(super) fn skip_answered(&mut self, reply: &[u8]) {
        let Some(spec) = self.input.next().ok().flatten().and_then(spec::find) else { return };
        self.worker.statistics.count_call(spec);
        self.worker.statistics.note_reply(Some(spec), reply);
        self.state.client.usage.commands += 1;
    }
}

/// Processes one request. Returns `None` if the request has been answered or gathered, and
/// otherwise the action that ends the round.
#[inline(always)]
fn request(
    argv: Argv<'_>,
    state: &mut State,
    worker: &Rc<WorkerState>,
    executor: &mut Executor,
) -> Option<Next> {
    let is_plain = |spec: &&Spec| spec.accepts_arity(argv.len()) && spec.subcommands().is_empty();
    let plain = spec::lookup(argv.name()).filter(is_plain);
    let Some(spec) = plain.or_else(|| resolve_other(argv, &state.client, executor)) else {
        return reject_unresolved(argv, state, worker, executor);
    };
    match authorise(spec, argv, state, worker, executor.round.immediate()) {
        Ok(()) => state.client.usage.commands += 1,
        Err(Denied::Answered) => return answered(worker, None, executor),
        Err(Denied::Deferred(deferral)) => return Some(Next::Defer(deferral)),
    }
    if state.has_modes
        && let Break(next) = apply_modes(spec, argv, state, worker, executor)
    {
        return intercepted(next, worker, executor);
    }
    worker.statistics.count_call(spec);
    if state.queue.is_some() && waits_for_exec(spec) {
        let mut reply = Reply::new(executor.round.immediate(), state.client.resp3);
        enqueue(spec, argv, state, worker, &mut reply);
        return answered(worker, Some(spec), executor);
    }
    let head = match route_request(spec, argv, &place(&state.client, worker)) {
        Some(head) => head,
        None => match plan_other(spec, argv, state, worker, executor) {
            Continue(head) => head,
            Break(next) => return next,
        },
    };
    executor.round.op(worker.routes.of(head.partition), head, argv.from(1));
    count_operation(spec, head, &mut state.client, worker);
    None
}

/// Resolves a subcommand, or writes the error for an invalid request.
#[cold]
#[inline(never)]
fn resolve_other(
    argv: Argv<'_>,
    client: &Client,
    executor: &mut Executor,
) -> Option<&'static Spec> {
    let mut reply = Reply::new(executor.round.immediate(), client.resp3);
    quorate_commands::resolve(argv, client.is_cluster_mode, &mut reply)
}

/// Copies a request that must wait. Inlined, this rare step would take registers from the loop that
/// every request passes.
#[cold]
#[inline(never)]
fn copy_for_next_round(argv: Argv<'_>) -> ArgvBuf {
    argv.from(0).collect()
}

/// Completes the rejection of a request with an unknown name or a wrong number of arguments.
#[cold]
fn reject_unresolved(
    argv: Argv<'_>,
    state: &mut State,
    worker: &Rc<WorkerState>,
    executor: &mut Executor,
) -> Option<Next> {
    if let Break(next) = proxied::on_message(argv, state, worker, executor) {
        return next;
    }
    if quorate_commands::is_http(argv) {
        worker.logins.warn_of_http(&state.client);
        executor.round.discard_immediate();
        return Some(Next::Close);
    }
    let spec = spec::lookup(argv.name());
    spec.into_iter().for_each(|spec| worker.statistics.reject(spec));
    state.queue.as_mut().into_iter().for_each(Queue::mark_aborted);
    // Even an invalid `EXEC` ends the transaction.
    if spec.is_some_and(Spec::is_exec) {
        state.queue = None;
        forget_watched(state, worker);
    }
    answered(worker, None, executor)
}

/// Plans `MULTI`, `EXEC`, `DISCARD`, `WATCH` or `UNWATCH`.
#[inline(never)]
fn plan_control(
    control: Control,
    spec: &'static Spec,
    argv: Argv<'_>,
    state: &mut State,
    worker: &Rc<WorkerState>,
    executor: &mut Executor,
) -> Option<Next> {
    if matches!(control, Control::Watch(_)) && state.queue.is_none() {
        return plan_watch(spec, argv, state, worker, executor);
    }
    let mut reply = Reply::new(executor.round.immediate(), state.client.resp3);
    let Some(queue) = control_transaction(control, state, worker, &mut reply) else {
        return answered_untimed(spec, argv, &state.client, worker, executor);
    };
    let is_in_doubt = state.proxied.as_ref().is_some_and(|proxied| {
        proxied.link.is_in_doubt(proxied.link.next().saturating_add(executor.round.len() as u64))
    });
    let can_join = !is_in_doubt
        && queue.is_keyed()
        && state.watching.is_empty()
        && state.audited.actions.is_empty();
    let Some(scripts) = can_join.then(|| cached_scripts(&queue, worker, executor)).flatten() else {
        return Some(Next::Run(Barrier::Exec(spec, queue)));
    };
    let error = add_exec((spec, argv), (queue, scripts), state, worker, executor).err()?;
    fail(spec, &error, worker, executor)
}

/// Adds a request for the versions of the newly watched keys to the round.
fn plan_watch(
    spec: &'static Spec,
    argv: Argv<'_>,
    state: &mut State,
    worker: &WorkerState,
    executor: &mut Executor,
) -> Option<Next> {
    let (place, position) = (place(&state.client, worker), executor.round.len());
    let new = match state.watching.unwatched(argv, place.table) {
        Ok(new) => new,
        Err(error) => return fail(spec, &error, worker, executor),
    };
    match (new.argv().len() > 1).then(|| plan::plan(spec, new.argv(), &place)) {
        Some(Plan::One(head)) => {
            executor.round.op(worker.routes.of(head.partition), head, new.argv().from(1))
        }
        Some(Plan::MultiPartition { work, layout }) => {
            executor.add_command((work, layout), spec, new.argv(), &state.client)
        }
        Some(Plan::Rejected(error)) => return fail(spec, &error, worker, executor),
        Some(_) => return fail(spec, "ERR these keys cannot be watched", worker, executor),
        None => {
            Reply::new(executor.round.immediate(), false).ok();
            return answered_untimed(spec, argv, &state.client, worker, executor);
        }
    }
    state.watching.begin(position, new.argv(), &place, worker.router.map().revision);
    None
}

/// Plans a request that misses the fast path, and acts on the plan. Continues with its operation if
/// one partition can run it unchanged.
#[inline(never)]
fn plan_other(
    spec: &'static Spec,
    argv: Argv<'_>,
    state: &mut State,
    worker: &Rc<WorkerState>,
    executor: &mut Executor,
) -> ControlFlow<Option<Next>, OpHead> {
    let client = &mut state.client;
    client.written.record(spec, argv, client.table);
    let settings = PlanSettings {
        stream_block: worker.node.stream_block(),
        transaction_bytes: worker.setup.limits.transaction,
    };
    let now_ms = || worker.clock.micros(Instant::now()) / 1000;
    let planned = plan_request(spec, argv, &place(client, worker), settings, now_ms);
    let plan = match planned {
        RequestPlan::Control(control) => {
            return Break(plan_control(control, spec, argv, state, worker, executor));
        }
        RequestPlan::Block(call, ms) => {
            // As in Redis, the time spent waiting does not count.
            note_untimed(spec, argv, client, worker);
            worker.hot_keys.sample_request(client.table, spec, argv);
            state.entry.login.ongoing.replace(argv.from(0).collect());
            return Break(Some(Next::Block(call, ms)));
        }
        RequestPlan::Rewritten(head, args) => {
            executor.round.op(worker.routes.of(head.partition), head, args.argv().from(1));
            count_operation(spec, head, client, worker);
            return Break(None);
        }
        RequestPlan::Run(plan) => plan,
    };
    Break(match plan {
        Plan::Rejected(error) => fail(spec, &error, worker, executor),
        plan if spec.is_audited() => plan_audited(plan, spec, argv, state, worker, executor),
        Plan::One(head) => return Continue(head),
        Plan::MultiPartition { work, layout } if spec.scope() == Scope::Keys => {
            executor.add_command((work, layout), spec, argv, client);
            None
        }
        Plan::Script(ScriptCommand::Call(callee)) => {
            worker.statistics.counters.borrow_mut().scripts += 1;
            match add_cached_call((spec, callee), argv, state, worker, executor) {
                Some(Ok(())) => None,
                Some(Err(error)) => fail(spec, &error, worker, executor),
                None => Some(Next::Run(Barrier::Call(spec, callee, argv.into()))),
            }
        }
        Plan::Scan(scan) => Some(Next::Run(Barrier::Scan(scan))),
        plan @ (Plan::MultiPartition { .. } | Plan::FanOut { .. } | Plan::Search) => {
            Some(Next::Run(Barrier::Plan(plan, argv.into())))
        }
        plan => plan_local(plan, spec, argv, state, worker, executor),
    })
}

/// Makes an audited command a barrier, which records it. An invalid command is answered at once,
/// and is not recorded.
#[cold]
fn plan_audited(
    plan: Plan,
    spec: &'static Spec,
    argv: Argv<'_>,
    state: &mut State,
    worker: &Rc<WorkerState>,
    executor: &mut Executor,
) -> Option<Next> {
    let next = match plan {
        Plan::One(_) | Plan::MultiPartition { .. } | Plan::FanOut { .. } => {
            Next::Run(Barrier::Plan(plan, argv.into()))
        }
        plan => plan_local(plan, spec, argv, state, worker, executor)?,
    };
    let actions = spec::audited(spec, argv, state.client.table);
    state.audited.actions.extend(actions.into_iter().map(|action| (None, action)));
    Some(next)
}

/// Answers a command that accesses no keys, or makes it a barrier if it has to wait.
fn plan_local(
    plan: Plan,
    spec: &'static Spec,
    argv: Argv<'_>,
    state: &mut State,
    worker: &Rc<WorkerState>,
    executor: &mut Executor,
) -> Option<Next> {
    worker.statistics.counters.borrow_mut().others += 1;
    let is_answered = executor.round.is_answered();
    let mut reply = Reply::new(executor.round.immediate(), state.client.resp3);
    match plan {
        Plan::Session(run) => return run_on_connection(run, spec, argv, state, worker, executor),
        Plan::Node(run) => {
            state.info_changed = true;
            // These commands are rare, and `CLIENT PAUSE` needs an exact time to compute its
            // deadline.
            state.client.active_at = worker.setup.steady();
            let stats = worker.node.stats();
            if let Some(query) = session::query(run, &state.client, &stats, argv, &mut reply) {
                return Some(Next::Run(Barrier::Query(query)));
            }
        }
        // Earlier commands must take effect before subscribers receive the message. A subscriber's
        // own `PUBLISH` runs alone, so that its reply precedes the message, as in Redis.
        Plan::PubSub(PubSubCall::Publish(kind))
            if is_answered && !state.client.topics.any() && is_awake(state, worker) =>
        {
            publish(kind, argv, worker, &mut reply);
        }
        plan => return Some(Next::Run(Barrier::Plan(plan, argv.from(0).collect()))),
    }
    answered_untimed(spec, argv, &state.client, worker, executor)
}

/// Runs a command that needs only the connection's state, such as `PING` or `SELECT`.
fn run_on_connection(
    run: SessionFn,
    spec: &'static Spec,
    argv: Argv<'_>,
    state: &mut State,
    worker: &Rc<WorkerState>,
    executor: &mut Executor,
) -> Option<Next> {
    state.info_changed = true;
    let (client, begun) = (&mut state.client, Instant::now());
    client.micros = worker.clock.micros(begun);
    if client.tracking.redirect.is_some() {
        client.tracking.is_broken = worker.tracking().is_redirect_broken(client.id);
    }
    if client.topics.any() || client.tracking.is_on {
        // Flush pending push messages first, because they are encoded in the current protocol
        // version.
        state.output.send_messages();
    }
    let mut reply = Reply::new(executor.round.immediate(), client.resp3);
    let then = session::run(run, client, &worker.node.stats(), argv, &mut reply);
    state.output.set_resp3(client.resp3);
    let took = begun.elapsed();
    worker.statistics.record_time(spec, CommandClass::Other, took);
    worker.slow.record(took, Some(spec), client, || slowlog_args(argv));
    answered(worker, Some(spec), executor);
    if then == SessionAction::Reset {
        state.queue = None;
        forget_watched(state, worker);
        forget_topics(state, worker);
        state.log_out(worker);
    }
    (then == SessionAction::Close).then_some(Next::Close)
}

/// Counts a single operation as a read or a write, and records a write's table for `WAIT`.
#[inline(always)]
pub(super) fn count_operation(
    spec: &Spec,
    head: OpHead,
    client: &mut Client,
    worker: &WorkerState,
) {
    let mut counters = worker.statistics.counters.borrow_mut();
    match spec.flags & WRITE != 0 {
        true => {
            counters.writes += 1;
            client.written.insert(head.table);
        }
        false => counters.reads += 1,
    }
}

/// Applies a proxy's recovery, cluster mode and tracking to a request. Breaks with the request's action if it takes
/// another path, or with `None` if it has been answered.
#[cold]
#[inline(never)]
fn apply_modes(
    spec: &'static Spec,
    argv: Argv<'_>,
    state: &mut State,
    worker: &Rc<WorkerState>,
    executor: &mut Executor,
) -> ControlFlow<Option<Next>> {
    let gathered = executor.round.len();
    let reply = &mut Reply::new(executor.round.immediate(), state.client.resp3);
    if let Some(proxied) = &mut state.proxied {
        if proxied.link.has_expired(|| (worker.setup.clock)().mono) {
            return Break(Some(Next::Defer(Deferral::Resent)));
        }
        let is_queued = state.queue.is_some();
        if let Some(answer) =
            proxied.link.on_request(spec, argv, gathered, &state.client, is_queued)
        {
            if spec.is_audited() {
                let actions = spec::audited(spec, argv, state.client.table);
                state.audited.actions.extend(actions.into_iter().map(|action| (None, action)));
                return Break(Some(Next::Run(Barrier::Recovered(spec, answer.to_vec()))));
            }
            reply.raw(answer);
            return Break(None);
        }
        if !proxied::admit(spec, argv, gathered, state, worker) {
            return Break(Some(Next::Flush));
        }
    }
    if state.client.is_cluster_mode {
        cluster_mode::intercept(spec, argv, state, worker, reply)?;
    }
    if state.client.tracking.is_on {
        if spec.has(PROBES) && state.access.may_write && state.queue.is_none() {
            worker.statistics.count_call(spec);
            return Break(Some(Next::Run(Barrier::Ping(spec, argv.from(0).collect()))));
        }
        state.access.add(spec, argv, &mut state.client, state.queue.as_ref());
    }
    Continue(())
}

/// Completes a request for which [`apply_modes`] has returned the action `next`.
#[cold]
#[inline(never)]
fn intercepted(next: Option<Next>, worker: &WorkerState, executor: &mut Executor) -> Option<Next> {
    if next.is_none() {
        answered(worker, None, executor);
    }
    next
}

/// Returns whether this thread has neither stalled nor just started, so that its subscription table
/// is current and `PUBLISH` can run at once. Reads the clock only once per round of gathered
/// requests.
fn is_awake(state: &mut State, worker: &WorkerState) -> bool {
    state.is_awake = state.is_awake || worker.pubsub.catch_up().is_none();
    state.is_awake
}

/// Records a command that is not timed. It enters the slow log only if the threshold is zero.
fn note_untimed(spec: &Spec, argv: Argv<'_>, client: &Client, worker: &WorkerState) {
    worker.slow.record(Duration::ZERO, Some(spec), client, || slowlog_args(argv));
}

/// Completes a reply that the Session has produced itself. `spec` is given if the command was
/// executed rather than rejected.
fn answered(
    worker: &WorkerState,
    spec: Option<&'static Spec>,
    executor: &mut Executor,
) -> Option<Next> {
    worker.statistics.note_reply(spec, executor.round.end_immediate());
    None
}

/// Completes the reply of a command that is not timed.
fn answered_untimed(
    spec: &'static Spec,
    argv: Argv<'_>,
    client: &Client,
    worker: &WorkerState,
    executor: &mut Executor,
) -> Option<Next> {
    note_untimed(spec, argv, client, worker);
    answered(worker, Some(spec), executor)
}

/// Answers a command with an error.
fn fail(
    spec: &'static Spec,
    error: &(impl AsRef<[u8]> + ?Sized),
    worker: &WorkerState,
    executor: &mut Executor,
) -> Option<Next> {
    Reply::new(executor.round.immediate(), false).error(error);
    answered(worker, Some(spec), executor)
}
