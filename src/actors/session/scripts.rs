//! A client's script calls. A script may access any key, so a connection's requests before and
//! after it must not overlap with it.
//!
//! Running each call alone would cost a commit per call. So consecutive calls are gathered, with
//! the ordinary commands on the same partition. In the pipeline `SET a 1`, a script on `a`,
//! `GET a`, the leader of `a` executes all three in order, and one log entry can commit them. A
//! following `GET b` on another partition waits, because the script might write `b`.

use super::audit::NOT_RECORDED;
use super::outcome::write_result;
use super::transaction::{forget_watched, write_exec_result};
use super::{Session, State, catalog, place, script_batch, slowlog_args};
use crate::actors::worker::{ScriptTxnResult, WorkerState};
use crate::metrics::CommandClass;
use quorate_acl::denials::Denial;
use quorate_base::ids::{Now, PartitionId};
use quorate_batch::in_flight::InFlight;
use quorate_batch::machine::{Scope, StateMachine};
use quorate_batch::refusal::Refusal;
use quorate_batch::retry::RetryBudget;
use quorate_batch::{Batch, Op, OpHead, OpResult, Replies};
use quorate_commands::argv::{Argv, ArgvBuf};
use quorate_commands::audit::AuditedAction;
use quorate_commands::plan::{self, Plan, RoutingContext};
use quorate_commands::reply::Reply;
use quorate_commands::scripts::{Callee, ScriptCommand};
use quorate_commands::spec::{self, BLOCKING, Run, Spec};
use quorate_commands::transaction::Queue;
use quorate_commands::{Redis, session};
use quorate_console::audit::AuditOutcome;
use quorate_pubsub::TopicKind;
use quorate_scripting::batching::{TXN_BATCH_CALLS_MAX, declares_key_in};
use quorate_scripting::call::{CallList, CallResult, Notice, is_call};
use quorate_scripting::job::CallResults;
use quorate_scripting::route::{PartitionRoute, Site, next_group};
use quorate_scripting::transaction::{self, TransactionResult};
use quorate_txn::protocol::TxnResult;
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::Instant;

/// Replies are written once they reach this many bytes, and before waiting for a transaction.
const WRITE_BYTES: usize = 64 << 10;

/// The number of script notices that are processed before yielding to other clients.
const NOTICES_PER_TURN: usize = 512;

/// The gathered script calls, and the commands between them. The value is reused, to keep its
/// buffers.
#[derive(Default)]
pub(super) struct Calls {
    /// The arguments of all calls, concatenated.
    args: ArgvBuf,
    gathered: Vec<GatheredCall>,
    /// The number of calls that have been answered.
    answered: usize,
    /// The next calls to run, with their scripts resolved.
    list: CallList,
    /// The time that the calls have waited for the catalog's leader.
    budget: RetryBudget,
    /// Reusable buffers for the batches sent to Buckets.
    spare: (Batch, Replies),
}

struct GatheredCall {
    spec: &'static Spec,
    kind: RequestKind,
    args: Range<usize>,
    is_mute: bool,
}

#[derive(Clone, Copy)]
enum RequestKind {
    Call(Callee),
    /// An ordinary command, which has been planned as this operation.
    Command(OpHead),
}

impl Calls {
    /// Appends a call. If the earlier commands of the round can run with it, moves them here first.
    pub(super) fn push(
        &mut self,
        (spec, callee, argv): (&'static Spec, Callee, Argv<'_>),
        earlier: &mut InFlight,
        state: &mut State,
        worker: &WorkerState,
    ) {
        if self.gathered.is_empty()
            && !earlier.is_empty()
            && let Some(home) = home(callee, argv, state, worker)
        {
            self.take_commands(earlier, |head| can_join(head, home), false);
        }
        self.append(spec, RequestKind::Call(callee), argv.from(0), state.client.suppresses_reply());
    }

    /// Moves the commands of `from` here, if all of them are operations that satisfy `is_wanted`.
    pub(super) fn take_commands(
        &mut self,
        from: &mut InFlight,
        is_wanted: impl Fn(OpHead) -> bool,
        is_mute: bool,
    ) {
        let is_wanted = |head: OpHead| is_wanted(head) && spec::by_code(head.code).is_some();
        from.take_ops(is_wanted, |op| {
            let Some((spec, _)) = spec::by_code(op.head.code) else { return };
            let argv = std::iter::once(spec.name.as_bytes()).chain(op.args.iter());
            self.append(spec, RequestKind::Command(op.head), argv, is_mute);
        });
    }

    #[inline]
    fn append<'a>(
        &mut self,
        spec: &'static Spec,
        kind: RequestKind,
        argv: impl Iterator<Item = &'a [u8]>,
        is_mute: bool,
    ) {
        let first = self.args.argv().len();
        argv.for_each(|arg| self.args.push(arg));
        let args = first..self.args.argv().len();
        self.gathered.push(GatheredCall { spec, kind, args, is_mute });
    }

    pub(super) fn len(&self) -> usize {
        self.gathered.len()
    }

    /// Returns whether a request can be appended. It must be valid and permitted, and be either a
    /// call, or a command on the partition of the previous request while no `earlier` command
    /// waits.
    #[inline(never)]
    pub(super) fn accepts(
        &self,
        argv: Argv<'_>,
        earlier: &InFlight,
        state: &State,
        worker: &WorkerState,
    ) -> bool {
        let is_valid =
            |spec: &&Spec| spec.accepts_arity(argv.len()) && state.guard.allows(spec, argv);
        let Some(spec) = spec::lookup(argv.name()).filter(is_valid) else { return false };
        if spec.callee().is_some() {
            return true;
        }
        let home = self.gathered.last().and_then(|last| match last.kind {
            RequestKind::Call(callee) => {
                home(callee, self.args.argv().part(last.args.clone()), state, worker)
            }
            RequestKind::Command(head) => Some(head.partition),
        });
        let Some(home) = home.filter(|_| earlier.is_empty()) else { return false };
        matches!(spec.run, Run::Data(_))
            && spec.flags & BLOCKING == 0
            && spec.scope() == Scope::Keys
            && matches!(
                plan::plan(spec, argv, &place(&state.client, worker)),
                Plan::One(head) if can_join(head, home)
            )
    }
}

/// Returns the partition of a call's first key, if ordinary commands on that partition may share
/// the call's batch. They may not if:
///
/// - The table is eventual or has no log, so a separate batch is cheap.
/// - The client uses tracking, which finds its changed keys in the replies to ordinary batches.
/// - `MONITOR` is active, and would show the commands before the commands of an earlier script.
fn home(
    callee: Callee,
    argv: Argv<'_>,
    state: &State,
    worker: &WorkerState,
) -> Option<PartitionId> {
    let (slot_map, table) = (&worker.setup.slot_map, state.client.table);
    let has_key = callee.keys(argv.get(2), argv.len() - 3).is_ok_and(|keys| keys > 0);
    let is_observed = state.client.tracking.is_on || worker.monitors.any();
    (has_key && !slot_map.is_eventual(table) && !is_observed)
        .then(|| slot_map.partition_of_key(table, argv.get(3)))
        .filter(|id| worker.is_logged(*id))
}

fn can_join(head: OpHead, home: PartitionId) -> bool {
    head.partition == home && Redis::scope(head.code) == Scope::Keys
}

fn reply_of(answer: &[u8]) -> &[u8] {
    match CallResult::read(answer) {
        CallResult::Reply(reply, _) => reply,
        _ => answer,
    }
}

/// Resolves a call's script and appends the call to `list`. `micros` is the wall-clock time that
/// the script sees.
async fn resolve(
    worker: &Rc<WorkerState>,
    (spec, callee, argv): (&Spec, Callee, Argv<'_>),
    place: &RoutingContext<'_>,
    (now, micros): (Now, u64),
    list: &mut CallList,
    budget: &mut RetryBudget,
) -> Result<(), Vec<u8>> {
    let chance = (micros, worker.scripts.seed(micros));
    {
        let cache = worker.scripts.cache.borrow();
        if let Some(program) = cache.program(callee, argv.get(1), now) {
            return Ok(list.push((spec, callee), argv, program, place, chance)?);
        }
    }
    let program = Box::pin(catalog::find(worker, budget, callee, argv)).await?;
    Ok(list.push((spec, callee), argv, &program, place, chance)?)
}

/// Renews the script cache's lease if it has expired. Returns the current clocks, and the
/// wall-clock time of `begun` in microseconds.
async fn read_clocks(
    worker: &Rc<WorkerState>,
    begun: Instant,
    budget: &mut RetryBudget,
) -> (Now, u64) {
    let now = (worker.setup.clock)();
    if catalog::lease_expired(worker, now) {
        Box::pin(catalog::renew(worker, budget)).await;
    }
    (now, worker.clock.micros(begun))
}

impl Session {
    /// Runs the gathered script calls and writes their replies.
    pub(super) async fn call_scripts(&mut self) -> io::Result<()> {
        let Some(mut calls) = self.executor.calls.take() else { return Ok(()) };
        let (worker, begun) = (self.worker.clone(), Instant::now());
        let (place, clocks) = (
            place(&self.state.client, &worker),
            read_clocks(&worker, begun, &mut calls.budget).await,
        );
        worker.hot_keys.sample_requests(place.table, calls.len(), |index| {
            let GatheredCall { spec, args, .. } = &calls.gathered[index];
            (spec, calls.args.argv().part(args.clone()))
        });
        calls.list.restrict(self.state.guard.restrictions());
        calls.list.report_changes(self.state.reads.writing);
        calls.list.report_commands(worker.monitors.any());
        calls.list.set_cluster_mode(self.state.client.is_cluster_mode);
        for index in 0..calls.len() {
            let GatheredCall { spec, kind, ref args, .. } = calls.gathered[index];
            let argv = calls.args.argv().part(args.clone());
            let callee = match kind {
                RequestKind::Call(callee) => callee,
                RequestKind::Command(head) => {
                    calls.list.push_op(head, argv.tail(1));
                    continue;
                }
            };
            let (list, budget) = (&mut calls.list, &mut calls.budget);
            if let Err(error) =
                resolve(&worker, (spec, callee, argv), &place, clocks, list, budget).await
            {
                self.run_list(&mut calls).await?;
                let mut reply = Vec::new();
                Reply::new(&mut reply, false).error_bytes(&error);
                self.answer_call(&mut calls, &reply).await?;
            }
        }
        self.run_list(&mut calls).await?;
        self.record_calls(&calls, begun.elapsed());
        if calls.args.argv().bytes() + calls.spare.1.bytes.capacity()
            <= self.executor.allowance.retained
        {
            calls.args.clear();
            calls.gathered.clear();
            (calls.answered, calls.budget) = (0, RetryBudget::default());
            self.executor.calls = Some(calls);
        }
        self.write_collected().await?;
        self.recycle();
        Ok(())
    }

    /// Records the duration of the gathered calls. The commands between them are recorded when they
    /// run.
    fn record_calls(&self, calls: &Calls, took: Duration) {
        let (statistics, each) = (&self.worker.statistics, took / calls.len() as u32);
        let runs = calls.gathered.chunk_by(|a, b| std::ptr::eq(a.spec, b.spec));
        let mut runs = runs.filter(|same| matches!(same[0].kind, RequestKind::Call(_))).peekable();
        if let Some([GatheredCall { spec, args, .. }, ..]) = runs.peek().copied() {
            self.worker.slow.record(took, Some(spec), &self.state.client, || {
                slowlog_args(calls.args.argv().part(args.clone()))
            });
        }
        for same in runs {
            statistics.record_times(same[0].spec, each.as_nanos() as u64, same.len() as u64);
            statistics.record_wait(CommandClass::Script, took, same.len() as u64);
        }
    }

    /// Runs the resolved calls and appends their replies, one group of consecutive calls at a time.
    /// A group runs in a Bucket without locks if it can, and otherwise in a transaction.
    async fn run_list(&mut self, calls: &mut Calls) -> io::Result<()> {
        let (worker, first, count) = (self.worker.clone(), calls.answered, calls.list.ops().len());
        let about = |id: PartitionId| {
            let bucket = worker.router.holds(id).then(|| worker.router.bucket_of(id));
            let is_logged = worker.is_logged(id);
            let unlogged_in = bucket.filter(|_| !is_logged);
            PartitionRoute { unlogged_in, is_replicated_here: is_logged && bucket.is_some() }
        };
        while calls.answered - first < count {
            let (next, slot_map) = (calls.answered - first, &worker.setup.slot_map);
            let (site, end) = next_group(
                (&calls.list, next),
                &worker.scripts.predicted_keys.borrow(),
                slot_map,
                about,
            );
            let is_call = |calls: &Calls, index| is_call(calls.list.ops().head(index));
            let has_run = match site {
                Some(site) if (next..end).any(|index| is_call(calls, index)) => {
                    self.run_in_place(calls, site, next..end).await?
                }
                _ => false,
            };
            if !has_run && is_call(calls, next) {
                // If the first call has turned out to need locks, the following calls probably do
                // too.
                let end = site.map_or(end, |_| count.min(next + TXN_BATCH_CALLS_MAX));
                let locked = calls.list.same_kind(next..end);
                Box::pin(self.run_locked(calls, locked)).await?;
            } else if !has_run {
                let commands = calls.list.same_kind(next..count);
                Box::pin(self.run_commands(calls, commands)).await?;
            }
            if self.entry.signal.is_killed() {
                return Err(super::killed());
            }
        }
        calls.list.clear();
        Ok(())
    }

    /// Runs as many requests of a group as possible in a Bucket, without locks. Returns false if
    /// not even the first can run there.
    async fn run_in_place(
        &mut self,
        calls: &mut Calls,
        site: Site,
        group: Range<usize>,
    ) -> io::Result<bool> {
        let (destination, partition) = match site {
            Site::Anywhere => (self.worker.routes.own(), PartitionId(0)),
            Site::Bucket(bucket) => (bucket, PartitionId(0)),
            Site::Leader(partition) => (self.worker.router.route(partition), partition),
        };
        let (mut batch, mut replies) = std::mem::take(&mut calls.spare);
        let mut took = Duration::ZERO;
        for with_text in [false, true] {
            batch.clear();
            replies.clear();
            replies.allowance = self.executor.allowance.reply;
            for index in group.clone() {
                let op = calls.list.ops().op(index);
                let op = Op { head: OpHead { partition, ..op.head }, ..op };
                match with_text && index == group.start {
                    true => CallList::push_with_source(&op, calls.list.text(index), &mut batch),
                    false => batch.push_op(&op),
                }
            }
            (batch, replies, took) = self.executor.attempt(destination, batch, replies).await?;
            if !matches!(CallResult::read(&replies.bytes), CallResult::NeedsText) {
                break;
            }
        }
        self.publish_notices(&replies).await?;
        let mut done = 0;
        while done < group.len()
            && let OpResult::Answered(answer) = replies.result(done)
            && let CallResult::Reply(..) = CallResult::read(answer)
        {
            if !is_call(batch.head(done)) {
                let (spec, statistics) =
                    (calls.gathered[calls.answered].spec, &self.worker.statistics);
                let class = if spec.may_write() { CommandClass::Write } else { CommandClass::Read };
                statistics.record_times(spec, took.as_nanos() as u64 / replies.len() as u64, 1);
                statistics.record_wait(class, took, 1);
            }
            self.answer_call(calls, answer).await?;
            done += 1;
        }
        calls.spare = (batch, replies);
        if (1..group.len()).contains(&done) {
            // The group was cut short. Let the runtime poll the sockets before the rest is sent.
            tokio::task::yield_now().await;
        }
        Ok(done > 0)
    }

    /// Runs ordinary commands as a round of their own, in which they can wait for locks or a
    /// leader.
    async fn run_commands(&mut self, calls: &mut Calls, commands: Range<usize>) -> io::Result<()> {
        self.executor.refresh_routes();
        for Op { head, args } in commands.map(|index| calls.list.ops().op(index)) {
            self.executor.round.op(self.worker.routes.of(head.partition), head, args.iter());
            if calls.gathered[calls.answered].is_mute {
                self.executor.round.mute_last();
            }
            calls.answered += 1;
        }
        self.answer_round().await
    }

    /// Runs calls under locks in one transaction, or one by one if that is refused.
    async fn run_locked(&mut self, calls: &mut Calls, group: Range<usize>) -> io::Result<()> {
        let (mut next, mut together) = (group.start, group.len());
        // A partition for which a call has timed out waiting for a leader. Later calls on it fail
        // at once.
        let mut leaderless = None;
        while next < group.end && !self.entry.signal.is_killed() {
            if !self.out.is_empty() {
                self.write_collected().await?;
            }
            let mut list = CallList::default();
            list.extend(&calls.list, next..next + together);
            let mut failure = Vec::new();
            let is_needed =
                |id: &_| declares_key_in(&list.ops().op(0), *id, &self.worker.setup.slot_map);
            let result = match leaderless.filter(is_needed) {
                Some(partition) => Err(TxnResult::Refused(Refusal::NoLeader(partition))),
                None => {
                    script_batch::join(
                        &self.worker,
                        list,
                        calls.budget,
                        self.entry.login.runner_turns(),
                        self.executor.period(),
                    )
                    .await
                }
            };
            let answers = match result {
                Ok(results) => self.record_writes(results),
                Err(TxnResult::Refused(_)) if together > 1 => {
                    together = 1;
                    continue;
                }
                Err(ended) => {
                    if let TxnResult::Refused(Refusal::NoLeader(partition)) = ended {
                        leaderless = Some(partition);
                    }
                    write_result(ended, &mut Reply::new(&mut failure, false), |_, _| {});
                    Replies::default()
                }
            };
            self.publish_notices(&answers).await?;
            for index in 0..together {
                let answer = if failure.is_empty() { answers.get(index) } else { &failure };
                self.answer_call(calls, answer).await?;
            }
            next += together;
        }
        Ok(())
    }

    /// Records the written tables for `WAIT`, and returns the answers.
    fn record_writes(&mut self, results: CallResults) -> Replies {
        results.other_tables.iter().for_each(|table| self.state.client.written.insert(table));
        results.answers
    }

    /// Appends the reply of the next unanswered call.
    async fn answer_call(&mut self, calls: &mut Calls, answer: &[u8]) -> io::Result<()> {
        let GatheredCall { spec, is_mute, .. } = calls.gathered[calls.answered];
        calls.answered += 1;
        let reply = reply_of(answer);
        self.worker.statistics.note_reply(Some(spec), reply);
        if !is_mute {
            self.out.extend_from_slice(reply);
        }
        if self.out.len() >= WRITE_BYTES {
            Box::pin(self.write_collected()).await?;
        }
        Ok(())
    }

    /// Processes the side effects that finished scripts report: publishes their messages, writes
    /// their log lines and audit records, feeds the monitors, and records ACL denials and changed
    /// keys. All are processed, even if the client has disconnected.
    ///
    /// # Errors
    /// Fails if an audit record is not committed in time. The connection then closes without the
    /// replies, whose outcome is unknown to the client.
    async fn publish_notices(&mut self, answers: &Replies) -> io::Result<()> {
        let mut audited = BTreeSet::new();
        let notices =
            (0..answers.len()).filter_map(|index| match CallResult::read(answers.get(index)) {
                CallResult::Reply(_, notices) => Some(notices),
                _ => None,
            });
        for (count, notice) in (1_usize..).zip(notices.flatten()) {
            let (kind, channel, message) = match notice {
                Notice::Publish(channel, message) => (TopicKind::Channel, channel, message),
                Notice::PublishToShard(channel, message) => (TopicKind::Shard, channel, message),
                Notice::Denied(reason, object) => {
                    self.worker.logins.deny(Denial::new(reason, object), "lua", &self.state.client);
                    continue;
                }
                Notice::Audited(name, target) => {
                    let action = AuditedAction::new(String::from_utf8_lossy(name).into(), target);
                    audited.insert((action, AuditOutcome::Ok));
                    continue;
                }
                Notice::Changed(key) => {
                    self.worker.tracking().confirm_write(self.state.client.id, key);
                    continue;
                }
                Notice::Command(table, args) => {
                    self.worker.monitors.feed_from("lua", table, args.iter());
                    // Let the monitors of this thread empty their queues.
                    if count.is_multiple_of(NOTICES_PER_TURN) {
                        tokio::task::yield_now().await;
                    }
                    continue;
                }
                Notice::Log(level, line) => {
                    use log::Level::{Debug, Info, Trace, Warn};
                    let level = [Trace, Debug, Info, Warn][usize::from(level.min(3))];
                    log::log!(target: "script", level, "{}", line.escape_ascii());
                    continue;
                }
            };
            // Both waits fail only if the Session was killed, which its next step detects too.
            let _ = Box::pin(self.catch_up()).await;
            self.worker.pubsub.publish(kind, channel, message);
            if self.worker.pubsub.is_backlogged() {
                let _ = self.wait_for_window().await;
            }
            if count.is_multiple_of(NOTICES_PER_TURN) {
                tokio::task::yield_now().await;
            }
        }
        if audited.is_empty() {
            return Ok(());
        }
        let (client, users) = (&self.state.client, self.worker.logins.users());
        let records =
            self.worker.audit.record(&users, (client.user_name(), &client.address), audited);
        match Box::pin(self.await_records(records)).await {
            true => Ok(()),
            false => Err(io::Error::other(NOT_RECORDED)),
        }
    }

    /// Runs the calls of a `MULTI`: without locks at the leader of `home` if that is possible, and
    /// otherwise under the same locks.
    async fn run_atomically(
        &mut self,
        calls: CallList,
        home: Option<PartitionId>,
        budget: &mut RetryBudget,
    ) -> io::Result<ScriptTxnResult> {
        let watched: Vec<_> = self.state.watching.watched().collect();
        if let Some(home) = home.filter(|home| watched.iter().all(|(id, _)| id == home)) {
            for with_text in [false, true] {
                let target = (home, self.state.client.table);
                let Some(batch) = transaction::request(target, &calls, &watched, with_text) else {
                    break;
                };
                let destination = self.worker.router.route(home);
                let (_, replies, _) =
                    self.executor.attempt(destination, batch, Replies::default()).await?;
                return Ok(match TransactionResult::read(&replies, calls.ops().len()) {
                    TransactionResult::Executed(answers) => {
                        Ok(CallResults { answers, ..CallResults::default() })
                    }
                    TransactionResult::WatchFailed => Err(TxnResult::Changed),
                    TransactionResult::Unknown => Err(TxnResult::Unknown(Refusal::Unknown(home))),
                    TransactionResult::NeedsText => continue,
                    TransactionResult::NeedsLocks => break,
                });
            }
        }
        self.worker.statistics.counters.borrow_mut().transactions += 1;
        Ok(script_batch::run(
            &self.worker,
            calls,
            Some(watched),
            true,
            budget,
            &self.entry.login.runner_turns(),
            self.executor.period(),
        )
        .await)
    }

    /// Executes a transaction that calls scripts.
    pub(super) async fn exec_scripted(
        &mut self,
        queue: Queue,
        out: &mut Vec<u8>,
    ) -> io::Result<()> {
        /// The source of a command's reply.
        enum From {
            Known(Vec<u8>),
            Call(usize),
            Later(&'static Spec, ArgvBuf),
        }
        self.state.info_changed = true;
        let (worker, mut client) = (self.worker.clone(), self.state.client.clone());
        let budget = &mut RetryBudget::default();
        let clocks = read_clocks(&worker, Instant::now(), budget).await;
        // The partition of each command, or `None` for a command that needs several.
        let (mut list, mut steps, mut homes) = (CallList::default(), Vec::new(), BTreeSet::new());
        list.restrict(self.state.guard.restrictions());
        list.report_commands(worker.monitors.any());
        list.set_cluster_mode(client.is_cluster_mode);
        for (spec, args) in queue.into_commands() {
            let (argv, place, next) = (args.argv(), place(&client, &worker), list.ops().len());
            worker.hot_keys.sample_request(client.table, spec, argv);
            let mut known = Vec::new();
            let mut reply = Reply::new(&mut known, client.resp3);
            match spec.run {
                Run::Script(ScriptCommand::Call(callee)) => {
                    if let Err(error) =
                        resolve(&worker, (spec, callee, argv), &place, clocks, &mut list, budget)
                            .await
                    {
                        reply.error_bytes(&error);
                    }
                }
                // Load the script now, because a later call may need it.
                Run::Script(load @ ScriptCommand::Load) => {
                    catalog::serve(
                        &worker,
                        load,
                        argv,
                        (self.state.client.user_name(), false),
                        self.executor.period(),
                        &mut reply,
                    )
                    .await;
                }
                Run::Data(_) => {
                    homes.insert(match plan::plan(spec, argv, &place) {
                        Plan::One(head) => Some(head.partition),
                        _ => None,
                    });
                    list.push_command(spec, argv, &place, worker.scripts.seed(clocks.1))
                }
                Run::Control(_) => reply.ok(),
                _ => {
                    session::dry_run(spec, &mut client, &worker.node.stats(), argv);
                    steps.push(From::Later(spec, args));
                    continue;
                }
            }
            // The catalog is unreachable. The client will retry, so nothing may be executed now.
            if let Some(error) = known.strip_prefix(b"-")
                && !(error.starts_with(b"ERR") || error.starts_with(b"NOSCRIPT"))
            {
                forget_watched(&mut self.state, &worker);
                out.extend(known);
                return Ok(());
            }
            steps.push(if known.is_empty() { From::Call(next) } else { From::Known(known) });
        }
        let place = place(&self.state.client, &worker);
        homes.extend(
            worker
                .scripts
                .predicted_keys
                .borrow()
                .initial_locks(&list, &place)
                .into_keys()
                .map(Some),
        );
        let home = homes.pop_first().flatten().filter(|_| homes.is_empty());
        let result = self.run_atomically(list, home, budget).await?;
        forget_watched(&mut self.state, &worker);
        let mut reply = Reply::new(out, self.state.client.resp3);
        match result {
            Err(ended) => write_exec_result(ended, &mut reply, |_, _| {}),
            Ok(results) => {
                let answers = self.record_writes(results);
                self.publish_notices(&answers).await?;
                reply.array(steps.len());
                for step in steps {
                    let start = out.len();
                    match step {
                        From::Known(known) => out.extend(known),
                        From::Call(index) => out.extend(reply_of(answers.get(index))),
                        From::Later(spec, args) => self.serve_later(spec, args.argv(), out).await?,
                    }
                    self.state.audited.note_step(&out[start..]);
                    self.charge(2 * out.capacity())?;
                }
            }
        }
        Ok(())
    }
}
