//! Script calls that run under locks. A task drives each [`Job`] between the Coordinator, the
//! worker thread's Lua evaluator and a Runner. Calls that need the same keys are batched into one
//! transaction.

use crate::actors::messages::coordinator::{BeginInteractive, Proceed, TxnEvent};
use crate::actors::runner::{RunLong, RunnerEvent, RunnerTurns};
use crate::actors::time_slice::{TimeSlice, answer_script};
use crate::actors::worker::{ScriptClient, ScriptTxnResult, WorkerState};
use futures::future::join_all;
use quorate_base::ids::{PartitionId, TableIndex, TxnId};
use quorate_batch::Replies;
use quorate_batch::refusal::Refusal;
use quorate_batch::retry::{RetryBudget, WaitLimits};
use quorate_cluster::presence::Period;
use quorate_commands::reply::Reply;
use quorate_scripting::batching::{
    CallGroup, GroupSplit, QueuedCall, ReadyBatch, TxnBatchId, split,
};
use quorate_scripting::call::CallList;
use quorate_scripting::job::{CallResults, Job, JobMode, JobStep};
use quorate_txn::coordinator::{LockedRead, NextStep};
use quorate_txn::protocol::{TxnPart, TxnResult, Watched};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, interval, timeout};

/// How long a running batch delays the next batch for the same keys. After that, the next batch
/// waits for the locks, with a timeout.
const HOLD_BACK_MAX: Duration = Duration::from_millis(100);

/// How often a call on a Runner is checked, to split its batch or to mark its keys as `BUSY` when
/// it runs for too long.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// How long a script on a Runner waits for a key's lock before the run is abandoned. The lock's
/// holder may itself be waiting for the Runner.
const FETCH_MAX: Duration = Duration::from_millis(250);

/// A batch is split once one call has delayed the other calls, and held their keys, for this long.
const SPLIT_AFTER: Duration = Duration::from_millis(250);

/// A batch is also split once its calls have run for this long in total.
const BATCH_TIME_MAX: Duration = Duration::from_secs(1);

/// A call waits for a free Runner for this much longer than `limits.script_time`.
const QUEUE_GRACE: Duration = Duration::from_secs(1);

const STOPPING: TxnResult = TxnResult::Unknown(Refusal::Stopping);

/// Runs a client's calls, batched with other clients' calls that need the same keys.
pub(super) async fn join(
    worker: &Rc<WorkerState>,
    calls: CallList,
    budget: RetryBudget,
    turns: Rc<RunnerTurns>,
    period: Period,
) -> ScriptTxnResult {
    let place = worker.setup.routing_context(TableIndex::default(), false);
    let key_hashes = worker.scripts.predicted_keys.borrow().key_hashes(&calls, &place);
    let (sender, result) = oneshot::channel();
    let client = ScriptClient { result: sender, budget, turns, period };
    let ready =
        worker.scripts.txn_batches.borrow_mut().submit(QueuedCall { calls, key_hashes, client });
    if let Some(ready) = ready {
        actix_rt::spawn(run_batch(worker.clone(), ready));
    }
    result.await.unwrap_or(Err(STOPPING))
}

async fn run_batch(worker: Rc<WorkerState>, (id, clients): ReadyBatch<ScriptClient>) {
    let mut running = pin!(serve(&worker, CallGroup { clients, waits_together: false }));
    let has_ended = timeout(HOLD_BACK_MAX, &mut running).await.is_ok();
    release(&worker, id);
    if !has_ended {
        running.await;
    }
}

/// Runs a group of calls as one transaction and answers its clients. A refused group is retried in
/// parts.
async fn serve(worker: &WorkerState, mut group: CallGroup<ScriptClient>) {
    let mut calls = CallList::default();
    group.clients.iter().for_each(|one| calls.extend(&one.calls, 0..one.calls.ops().len()));
    // The group has the earliest deadline of its clients, and its parts inherit that deadline.
    let mut budget = group.clients.iter().map(|one| one.client.budget).max().unwrap_or_default();
    // A group that waits for a Runner is soon split, so any of its users can stand for it.
    let Some(first) = group.clients.first() else { return };
    // A refused group is split, so that only the calls from before an absence fail.
    let period = group.clients.iter().map(|one| one.client.period).min().unwrap_or_default();
    let result =
        run(worker, calls, None, group.waits_together, &mut budget, &first.client.turns, period)
            .await;
    group.clients.iter_mut().for_each(|one| one.client.budget = budget);
    let (answered, retried) = match &result {
        Err(TxnResult::Refused(refusal)) => {
            let GroupSplit { retried, refused } = split(group, refusal, &worker.setup.slot_map);
            (refused, retried)
        }
        _ => (group.clients, Vec::new()),
    };
    let mut next = 0..;
    for QueuedCall { calls, client, .. } in answered {
        // If the client has disconnected, the result is dropped.
        let _ = client.result.send(result.as_ref().map_err(TxnResult::clone).map(|all| {
            let mut answers = Replies::default();
            let own = next.by_ref().take(calls.ops().len());
            own.for_each(|index| answers.push(all.answers.get(index)));
            CallResults { answers, other_tables: all.other_tables }
        }));
    }
    join_all(retried.into_iter().map(|group| Box::pin(serve(worker, group)))).await;
}

fn release(worker: &Rc<WorkerState>, id: TxnBatchId) {
    let ready = worker.scripts.txn_batches.borrow_mut().release(id);
    if let Some(ready) = ready {
        actix_rt::spawn(run_batch(worker.clone(), ready));
    }
}

/// Runs calls as one transaction. For a `MULTI`, `watched` has the keys that must be unchanged.
///
/// If the calls are independent of each other, the transaction is refused after a short wait for
/// locks or a leader. The caller can then split it, so that one locked key does not delay all
/// calls. With `waits_together`, the transaction waits for the full timeout instead.
pub(super) async fn run(
    worker: &WorkerState,
    calls: CallList,
    watched: Option<Vec<(PartitionId, Watched)>>,
    waits_together: bool,
    budget: &mut RetryBudget,
    turns: &RunnerTurns,
    period: Period,
) -> ScriptTxnResult {
    let (calls, predictions) = (Arc::new(calls), &worker.scripts.predicted_keys);
    let place = worker.setup.routing_context(TableIndex::default(), false);
    // The simulator has no threads for Runners.
    let (is_atomic, may_move) = (watched.is_some(), !cfg!(feature = "simulation"));
    let mut mode = JobMode { is_atomic, waits_together, may_guess: true, may_move };
    let first_begun = Instant::now();
    loop {
        if !worker.router.gate.pass(period).await {
            return Err(TxnResult::Refused(Refusal::Absent));
        }
        let has_predictions = predictions.borrow().expects_more(&calls);
        let mut parts = predictions.borrow().initial_locks(&calls, &place);
        Job::watch(&calls, watched.clone().unwrap_or_default(), &mut parts);
        let job = Job::new(calls.clone(), mode, &worker.scripts.evaluator.borrow());
        let (sender, events) = mpsc::unbounded_channel();
        let limits = match job.fails_fast() {
            true => WaitLimits::FAIL_FAST,
            false => budget.remaining(worker.wait_limits()),
        };
        let begun = Instant::now();
        let mut driver = BatchDriver {
            worker,
            turns,
            period,
            job,
            limits,
            event_sender: Some(sender),
            events,
            attempt: None,
            spent: (0, Duration::ZERO),
            spent_by_all: Duration::ZERO,
        };
        let Err(ended) = driver.drive(parts).await else {
            worker.statistics.count_script_commands(driver.job.commands());
            let (results, learned) = driver.job.finish();
            learned.into_iter().for_each(|prediction| predictions.borrow_mut().learn(prediction));
            return Ok(results);
        };
        let TxnResult::Refused(refusal) = &ended else { return Err(ended) };
        if *refusal == Refusal::Replaced && worker.may_plan_again(first_begun) {
            match watched.iter().flatten().any(|(id, _)| place.slot_map.is_replaced(*id)) {
                true => return Err(TxnResult::Changed),
                false => continue,
            }
        }
        budget.on_refused(refusal, begun.elapsed());
        // The transaction may have failed because of a predicted key that no call needs.
        let was_speculative = mode.may_guess && (has_predictions || driver.job.has_guessed());
        if !was_speculative || driver.job.may_split() {
            return Err(ended);
        }
        predictions.borrow_mut().forget(&calls);
        mode.may_guess = false;
    }
}

struct BatchDriver<'a> {
    worker: &'a WorkerState,
    turns: &'a RunnerTurns,
    period: Period,
    job: Job,
    limits: WaitLimits,
    /// The event sender, which is passed to the Coordinator with the first lock request. A job
    /// without keys needs no transaction.
    event_sender: Option<mpsc::UnboundedSender<TxnEvent>>,
    events: mpsc::UnboundedReceiver<TxnEvent>,
    attempt: Option<TxnId>,
    /// The index of the furthest call that has run, and its total time over all runs, which counts
    /// against `limits.script_time`.
    spent: (usize, Duration),
    /// The total time of all runs of all calls. The batch is split when it reaches
    /// `BATCH_TIME_MAX`.
    spent_by_all: Duration,
}

impl BatchDriver<'_> {
    async fn drive(&mut self, first: BTreeMap<PartitionId, TxnPart>) -> Result<(), TxnResult> {
        let mut needs = if first.is_empty() { self.run_here() } else { JobStep::Keys(first) };
        loop {
            let is_unfinished =
                matches!(needs, JobStep::Keys(_) | JobStep::Yield | JobStep::MoreTime);
            if is_unfinished && self.job.may_split() && self.spent_by_all >= BATCH_TIME_MAX {
                needs = JobStep::Abort(Refusal::Busy);
            }
            let txn_event = match needs {
                JobStep::Commit(_) if self.attempt.is_none() => return Ok(()),
                JobStep::Abort(refusal) if self.attempt.is_none() => {
                    return Err(TxnResult::Refused(refusal));
                }
                JobStep::Commit(writes) => {
                    let commit = self.job.seal(writes, (self.worker.setup.clock)().mono);
                    self.request_step(commit).await
                }
                JobStep::Abort(refusal) => self.request_step(NextStep::Abort(refusal)).await,
                JobStep::Refresh => self.request_step(NextStep::Refresh).await,
                JobStep::Keys(parts) => self.lock(parts).await,
                JobStep::Yield => {
                    tokio::task::yield_now().await;
                    needs = self.run_here();
                    continue;
                }
                JobStep::MoreTime => match self.run_on_runner().await {
                    Ok(next) => {
                        needs = next;
                        continue;
                    }
                    Err(txn_event) => txn_event,
                },
            };
            match txn_event {
                Some(TxnEvent::Locked(attempt, shown)) => {
                    self.attempt = Some(attempt);
                    self.job.on_locked(attempt, shown);
                    needs = self.run_here();
                }
                Some(TxnEvent::Ended(TxnResult::Done(_))) => return Ok(()),
                Some(TxnEvent::Ended(ended)) => return Err(ended),
                None => return Err(STOPPING),
            }
        }
    }

    async fn lock(&mut self, parts: BTreeMap<PartitionId, TxnPart>) -> Option<TxnEvent> {
        let Some(events) = self.event_sender.take() else {
            return self.request_step(NextStep::Extend(parts)).await;
        };
        let (parts, limits, period) = (parts.into_iter().collect(), self.limits, self.period);
        self.worker.router.coordinator.do_send(BeginInteractive { parts, limits, events, period });
        self.events.recv().await
    }

    async fn request_step(&mut self, step: NextStep) -> Option<TxnEvent> {
        self.send_step(step);
        self.events.recv().await
    }

    fn send_step(&self, step: NextStep) {
        if matches!(step, NextStep::Extend(_)) {
            self.worker.statistics.counters.borrow_mut().script_extra_rounds += 1;
        }
        if let Some(attempt) = self.attempt {
            self.worker.router.coordinator.do_send(Proceed(attempt, step));
        }
    }

    fn run_here(&mut self) -> JobStep {
        let begun = Instant::now();
        let mut evaluator = self.worker.scripts.evaluator.borrow_mut();
        let needs = self.job.run(&mut evaluator, &mut TimeSlice::new(self.worker, begun), None);
        self.spend(begun, needs)
    }

    /// Adds the time since `begun` to the current call, and stops the call if it has reached its
    /// time limit.
    fn spend(&mut self, begun: Instant, needs: JobStep) -> JobStep {
        let (place, max) = (self.job.next_index(), self.worker.node.limits().script_time);
        self.spent_by_all += begun.elapsed();
        self.spent = match self.spent {
            _ if matches!(needs, JobStep::Refresh) => (0, Duration::ZERO),
            (furthest, _) if place > furthest => (place, Duration::ZERO),
            (furthest, spent) => (furthest, spent + begun.elapsed()),
        };
        // After a restart, do not charge the accumulated time to an earlier, short call that is
        // being rerun.
        let is_rerun = place < self.spent.0 && !matches!(needs, JobStep::MoreTime);
        if self.spent.1 < max || self.job.next_call().is_none() || is_rerun {
            return needs;
        }
        self.spent.1 = Duration::ZERO;
        let ms = max.as_millis();
        self.job.stop(format!(
            "ERR the script has run for {ms} ms (limits.script_time): it had no effect"
        ));
        if matches!(needs, JobStep::MoreTime) { JobStep::Yield } else { needs }
    }

    /// Locks and reads the keys that a Runner is waiting for.
    ///
    /// # Errors
    /// The transaction's next event, if it is not the keys or arrives too late. The run is then
    /// abandoned.
    async fn fetch(
        &mut self,
        parts: BTreeMap<PartitionId, TxnPart>,
        sender: SyncSender<Vec<LockedRead>>,
    ) -> Result<(), Option<TxnEvent>> {
        match timeout(FETCH_MAX, self.request_step(NextStep::Extend(parts))).await {
            Ok(Some(TxnEvent::Locked(attempt, shown))) if Some(attempt) == self.attempt => {
                // Update this copy of the job too. The Runner's copy is lost if the run is
                // abandoned.
                self.job.on_locked(attempt, shown.clone());
                let _ = sender.send(shown);
                Ok(())
            }
            Ok(txn_event) => Err(txn_event),
            Err(_) => {
                drop(sender);
                Err(self.events.recv().await)
            }
        }
    }

    /// Runs the next call on a Runner.
    ///
    /// # Errors
    /// A transaction event that arrived before the run finished. The run is then abandoned.
    async fn run_on_runner(&mut self) -> Result<JobStep, Option<TxnEvent>> {
        let (worker, requested_at) = (self.worker, Instant::now());
        let script_time = worker.node.limits().script_time;
        // Every script that runs now ends within `script_time`.
        let wait_max = if self.job.may_split() { SPLIT_AFTER } else { script_time + QUEUE_GRACE };
        let runner = tokio::select! {
            biased;
            events = self.events.recv() => return Err(events),
            runner = timeout(wait_max, worker.setup.runners.reserve(self.spent.1, self.turns)) => runner,
        };
        let Ok(Some(runner)) = runner else { return Ok(JobStep::Abort(Refusal::Busy)) };
        let (events, mut receiver) = mpsc::unbounded_channel();
        let left = script_time.saturating_sub(self.spent.1);
        let thresholds = worker.node.stats().settings.collections();
        let (job, slot_map) = (Box::new(self.job.clone()), worker.setup.slot_map.detach());
        runner.run(RunLong { job, left, thresholds, slot_map, events });
        let (since, mut is_busy) = (Instant::now(), false);
        let mut checks = interval(CHECK_INTERVAL);
        loop {
            tokio::select! {
                biased;
                events = self.events.recv() => {
                    self.spend(since, JobStep::Yield);
                    return Err(events);
                }
                _ = checks.tick(), if !is_busy => {
                    let threshold = worker.scripts.busy_threshold();
                    is_busy = since.elapsed() >= threshold && receiver.is_empty();
                    if self.job.may_split() && (is_busy || requested_at.elapsed() >= SPLIT_AFTER) {
                        return Ok(JobStep::Abort(Refusal::Busy));
                    } else if is_busy {
                        let ms = threshold.as_millis();
                        log::warn!(target: "script", "a script has run for {ms} ms: commands on its keys now return BUSY");
                        self.send_step(NextStep::Busy);
                    }
                }
                received = receiver.recv() => match received {
                    Some(RunnerEvent::NodeCommand(spec, args, resp3, sender)) => {
                        let mut reply = Vec::new();
                        answer_script(worker, spec, args.argv(), &mut Reply::new(&mut reply, resp3));
                        let _ = sender.send(reply);
                    }
                    Some(RunnerEvent::NeedsKeys(parts, sender)) => {
                        self.fetch(parts, sender).await.inspect_err(|_| drop(self.spend(since, JobStep::Yield)))?;
                    }
                    Some(RunnerEvent::Ended(job, needs)) => {
                        self.job = *job;
                        return Ok(self.spend(since, needs));
                    }
                    None => return Ok(JobStep::Abort(Refusal::Stopping)),
                },
            }
        }
    }
}
