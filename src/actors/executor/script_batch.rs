//! Script calls that run under locks. A task drives each [`Job`] between the Coordinator and the
//! worker thread's Lua evaluator. Calls that need the same keys are batched into one
//! transaction.

use crate::actors::long_scripts::{PermitQueue, QUEUE_GRACE};
use crate::actors::messages::coordinator::{BeginInteractive, Proceed, TxnEvent};
use crate::actors::time_slice::{TimeSlice, await_long_slice, long_slice};
use crate::actors::worker::{ScriptClient, ScriptTxnResult, WorkerState};
use futures::future::join_all;
use quorate_base::ids::{PartitionId, TableIndex, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::Replies;
use quorate_batch::refusal::Refusal;
use quorate_batch::retry::{RetryBudget, WaitLimits};
use quorate_batch::tag::RequestTag;
use quorate_cluster::presence::Period;
use quorate_proxy::recovery::{receipt_keeper, tag_answers};
use quorate_scripting::attempts::Unanswered;
use quorate_scripting::batching::{
    CallGroup, GroupSplit, QueuedCall, ReadyBatch, TxnBatchId, split,
};
use quorate_scripting::call::CallList;
use quorate_scripting::job::{CallProgress, CallResults, Job, JobMode, JobStep, LongCall};
use quorate_scripting::run_time::{
    Interruption, JobTime, KILLED, LimitAction, LimitCheck, SPLIT_AFTER,
};
use quorate_txn::coordinator::{LockedRead, NextStep};
use quorate_txn::protocol::{TxnPart, TxnResult, Watched};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

/// How long a running batch delays the next batch for the same keys. After that, the next batch
/// waits for the locks, with a timeout.
const HOLD_BACK_MAX: Duration = Duration::from_millis(100);

/// How long a long call waits for a key's lock before the run is abandoned. The lock's holder may
/// itself be waiting for the call's permit.
const FETCH_MAX: Duration = Duration::from_millis(250);

const STOPPING: TxnResult = TxnResult::Unknown(Refusal::Stopping);

/// The terms on which calls run under locks.
#[derive(Clone, Copy)]
pub(super) struct Terms<'a> {
    /// Whether independent calls wait for locks and leaders for the full timeout. Otherwise their
    /// transaction is refused after a short wait. The caller can then split it, so that one locked
    /// key does not delay all calls.
    pub waits_together: bool,
    /// Whether a program that runs long may end with [`Unanswered::Long`].
    pub may_return: bool,
    pub queue: &'a PermitQueue,
    pub period: Period,
    /// The numbers of the calls, or of their `MULTI`, if they come from a proxy.
    pub tag: Option<&'a RequestTag>,
}

/// Runs a client's calls, batched with other clients' calls that need the same keys.
pub(super) async fn join(
    worker: &Rc<WorkerState>,
    calls: CallList,
    budget: RetryBudget,
    queue: Rc<PermitQueue>,
    period: Period,
) -> ScriptTxnResult {
    let place = worker.setup.routing_context(TableIndex::default(), false);
    let key_hashes = worker.scripts.predicted_keys.borrow().key_hashes(&calls, &place);
    let (sender, result) = oneshot::channel();
    let client = ScriptClient { result: sender, budget, queue, period };
    let ready =
        worker.scripts.txn_batches.borrow_mut().submit(QueuedCall { calls, key_hashes, client });
    if let Some(ready) = ready {
        actix_rt::spawn(run_batch(worker.clone(), ready));
    }
    result.await.unwrap_or(Err(Unanswered::Ended(STOPPING)))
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
async fn serve(worker: &Rc<WorkerState>, mut group: CallGroup<ScriptClient>) {
    let mut calls = CallList::default();
    group.clients.iter().for_each(|one| calls.extend(&one.calls, 0..one.calls.ops().len()));
    // The group has the earliest deadline of its clients, and its parts inherit that deadline.
    let mut budget = group.clients.iter().map(|one| one.client.budget).max().unwrap_or_default();
    // A group that waits for a permit is soon split, so any of its users can stand for it.
    let Some(first) = group.clients.first() else { return };
    // A refused group is split, so that only the calls from before an absence fail.
    let period = group.clients.iter().map(|one| one.client.period).min().unwrap_or_default();
    let (waits_together, queue) = (group.waits_together, &*first.client.queue);
    let terms = Terms { waits_together, may_return: true, queue, period, tag: None };
    let result = run(worker, calls, None, terms, &mut budget).await;
    group.clients.iter_mut().for_each(|one| one.client.budget = budget);
    let (answered, retried) = match &result {
        Err(Unanswered::Ended(TxnResult::Refused(refusal))) if *refusal != Refusal::Replaced => {
            let GroupSplit { retried, refused } = split(group, refusal, &worker.setup.slot_map);
            (refused, retried)
        }
        _ => (group.clients, Vec::new()),
    };
    let mut next = 0..;
    for QueuedCall { calls, client, .. } in answered {
        // If the client has disconnected, the result is dropped.
        let _ = client.result.send(result.as_ref().map_err(Unanswered::clone).map(|all| {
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
pub(super) async fn run(
    worker: &Rc<WorkerState>,
    calls: CallList,
    watched: Option<Vec<(PartitionId, Watched)>>,
    terms: Terms<'_>,
    budget: &mut RetryBudget,
) -> ScriptTxnResult {
    let (calls, predictions) = (Arc::new(calls), &worker.scripts.predicted_keys);
    let place = worker.setup.routing_context(TableIndex::default(), false);
    let (is_atomic, waits_together) = (watched.is_some(), terms.waits_together);
    let mut mode = JobMode { is_atomic, waits_together, may_guess: true };
    // The children of a split or merge do not know the versions of watched keys.
    if watched.iter().flatten().any(|(id, _)| place.slot_map.is_replaced(*id)) {
        return Err(Unanswered::Ended(TxnResult::Changed));
    }
    loop {
        if !worker.router.gate.pass(terms.period).await {
            return Err(Unanswered::Ended(TxnResult::Refused(Refusal::Absent)));
        }
        let has_predictions = predictions.borrow().expects_more(&calls);
        let mut parts = predictions.borrow().initial_locks(&calls, &place);
        Job::watch(&calls, watched.clone().unwrap_or_default(), &mut parts);
        let keeper = terms.tag.and_then(|_| receipt_keeper(&calls, &mut parts, &place));
        let job = Job::new(calls.clone(), mode, &worker.scripts.evaluator.borrow());
        let (sender, events) = mpsc::unbounded_channel();
        let limits = match job.fails_fast() {
            true => WaitLimits::FAIL_FAST,
            false => budget.remaining(worker.wait_limits()),
        };
        let begun = Instant::now();
        let mut driver = BatchDriver {
            worker,
            terms,
            home: None,
            keeper,
            job,
            limits,
            event_sender: Some(sender),
            events,
            attempt: None,
            time: JobTime::default(),
        };
        let Err(ended) = driver.drive(parts).await else {
            worker.statistics.count_script_commands(driver.job.commands());
            let (results, learned) = driver.job.finish();
            learned.into_iter().for_each(|prediction| predictions.borrow_mut().learn(prediction));
            return Ok(results);
        };
        let TxnResult::Refused(refusal) = &ended else { return Err(Unanswered::Ended(ended)) };
        if let Some(home) = driver.home {
            return Err(Unanswered::Long(home));
        }
        budget.on_refused(refusal, begun.elapsed());
        if !driver.job.retries_without_guessing(refusal, has_predictions) {
            return Err(Unanswered::Ended(ended));
        }
        predictions.borrow_mut().forget(&calls);
        mode.may_guess = false;
    }
}

struct BatchDriver<'a> {
    worker: &'a Rc<WorkerState>,
    terms: Terms<'a>,
    /// The partition in which the job should run instead, once it is being aborted for that reason.
    home: Option<PartitionId>,
    /// The partition that logs the receipts of a proxy's calls.
    keeper: Option<PartitionId>,
    job: Job,
    limits: WaitLimits,
    /// The event sender, which is passed to the Coordinator with the first lock request. A job
    /// without keys needs no transaction.
    event_sender: Option<mpsc::UnboundedSender<TxnEvent>>,
    events: mpsc::UnboundedReceiver<TxnEvent>,
    attempt: Option<TxnId>,
    time: JobTime,
}

impl BatchDriver<'_> {
    async fn drive(&mut self, first: BTreeMap<PartitionId, TxnPart>) -> Result<(), TxnResult> {
        let mut needs = if first.is_empty() { self.run_here() } else { JobStep::Keys(first) };
        loop {
            // A long program logs its receipt in its home, where a recovery may not look.
            let keeps_receipt = self.keeper.is_none()
                || self.keeper == self.job.home()
                || !enabled(Rule::ProxyReceiptsStayInTheirTable);
            let may_return = self.terms.may_return && keeps_receipt;
            if let Some(reason) = self.time.interruption(&self.job, &needs, may_return) {
                needs = JobStep::Abort(Refusal::Busy);
                if let Interruption::Return(home) = reason {
                    self.home = Some(home);
                }
            }
            let txn_event = match needs {
                JobStep::Commit(_) if self.attempt.is_none() => return Ok(()),
                JobStep::Abort(refusal) if self.attempt.is_none() => {
                    return Err(TxnResult::Refused(refusal));
                }
                JobStep::Commit(mut writes) => {
                    if let Some((tag, keeper)) = self.terms.tag.zip(self.keeper) {
                        writes.entry(keeper).or_default().tag =
                            Some(tag_answers(tag, &self.job).into());
                    }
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
                JobStep::MoreTime => match self.run_long().await {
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
        let (parts, limits, period) = (parts.into_iter().collect(), self.limits, self.terms.period);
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
        let needs = self.job.run(&mut evaluator, &mut TimeSlice::new(self.worker, begun));
        self.spend(begun, needs)
    }

    fn spend(&mut self, begun: Instant, needs: JobStep) -> JobStep {
        let limit = self.worker.node.limits().script_time;
        self.time.spend(&mut self.job, begun.elapsed(), needs, limit)
    }

    /// Runs the next call in slices.
    ///
    /// # Errors
    /// A transaction event that arrived before the run finished. The run is then abandoned.
    async fn run_long(&mut self) -> Result<JobStep, Option<TxnEvent>> {
        let (worker, requested_at) = (self.worker, Instant::now());
        let (script_time, long) = (worker.node.limits().script_time, &worker.setup.long_scripts);
        let wait_max = if self.job.may_split() { SPLIT_AFTER } else { script_time + QUEUE_GRACE };
        let permit = tokio::select! {
            biased;
            events = self.events.recv() => return Err(events),
            permit = timeout(wait_max, long.permit(self.time.of_call(), self.terms.queue)) => permit,
        };
        let Ok(Some(permit)) = permit else { return Ok(JobStep::Abort(Refusal::Busy)) };
        let run = LongCall::new(&self.job, &worker.scripts.evaluator.borrow());
        let (Some(mut run), Some(call)) = (run, self.job.next_call()) else {
            return Ok(JobStep::Abort(Refusal::Exhausted));
        };
        let (listed, since, mut limits_check) =
            (long.list(&call), Instant::now(), LimitCheck::default());
        let time_max = permit.time_max.min(script_time.saturating_sub(self.time.of_call()));
        let ended = loop {
            tokio::select! {
                biased;
                event = self.events.recv() => break Err(event),
                () = await_long_slice(worker) => {}
            }
            let threshold = worker.scripts.busy_threshold();
            let must_split =
                self.job.may_split() && requested_at.elapsed() >= SPLIT_AFTER.min(threshold);
            match limits_check.check(listed.status(time_max, threshold)) {
                LimitAction::Killed => {
                    self.job.stop(KILLED.into());
                    return Ok(JobStep::Yield);
                }
                LimitAction::OutOfTime => break Ok(JobStep::MoreTime),
                _ if must_split => return Ok(JobStep::Abort(Refusal::Busy)),
                LimitAction::MarkBusy => self.send_step(NextStep::Busy),
                LimitAction::Continue => {}
            }
            match run.resume(long_slice(worker)) {
                CallProgress::Running => {}
                CallProgress::NeedsKeys(parts) => match self.fetch(parts).await {
                    Some(Ok(shown)) => run.on_locked(shown),
                    Some(Err(event)) => break Err(event),
                    None => {
                        drop((run, permit, listed));
                        break Err(self.events.recv().await);
                    }
                },
                CallProgress::Ended(job, needs) => {
                    self.job = *job;
                    break Ok(needs);
                }
            }
        };
        match ended {
            Ok(needs) => Ok(self.spend(since, needs)),
            Err(event) => {
                self.spend(since, JobStep::Yield);
                Err(event)
            }
        }
    }

    /// Locks and reads the keys that a long call waits for. Returns `None` if they take too long,
    /// and an error with the transaction's next event if that is not the keys.
    async fn fetch(
        &mut self,
        parts: BTreeMap<PartitionId, TxnPart>,
    ) -> Option<Result<Vec<LockedRead>, Option<TxnEvent>>> {
        Some(match timeout(FETCH_MAX, self.request_step(NextStep::Extend(parts))).await.ok()? {
            Some(TxnEvent::Locked(attempt, shown)) if Some(attempt) == self.attempt => {
                // The run's own copy of the job is lost if the run is abandoned.
                self.job.on_locked(attempt, shown.clone());
                Ok(shown)
            }
            event => Err(event),
        })
    }
}
