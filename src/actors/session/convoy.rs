//! Calls that run under locks: a task that carries a [`Job`] between the Coordinator, the arbiter's Lua and
//! the Runner.

use crate::actors::coordinator::{Interact, Proceed, TxnNews};
use crate::actors::local::{Arrival, Local};
use crate::actors::runner::{RunLong, RunnerNews};
use futures::future::join_all;
use quorate_base::ids::{PartitionId, TableIndex, TxnId};
use quorate_batch::Replies;
use quorate_batch::refusal::Refusal;
use quorate_commands::reply::Reply;
use quorate_scripting::call::CallList;
use quorate_scripting::convoys::{CallGroup, ConvoyId, Departure, GroupSplit, Passenger, split};
use quorate_scripting::job::{CallResults, Job, JobManner, JobNeeds};
use quorate_txn::coordinator::{NextStep, Showing};
use quorate_txn::protocol::{Ended, Share, Watched};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, interval, timeout};

/// For how long a convoy holds others back. After that they wait at its locks, which is bounded.
const HOLD_BACK_MAX: Duration = Duration::from_millis(100);

/// How often a call that is with the Runner is looked after.
const LOOK: Duration = Duration::from_millis(20);

/// For how long the Runner waits for a key: the holder of its lock may be waiting for the Runner.
const FETCH_MAX: Duration = Duration::from_millis(250);

/// A convoy is split up once one of its calls has kept the others, and their keys, for so long.
const SPLIT_AFTER: Duration = Duration::from_millis(250);

/// A convoy is also split once its calls have run for this long in total.
const CONVOY_TIME_MAX: Duration = Duration::from_secs(1);

/// A call waits for a free Runner for this much longer than `limits.script_time`.
const QUEUE_GRACE: Duration = Duration::from_secs(1);

const STOPPING: Ended = Ended::Unknown(Refusal::Stopping);

/// Runs a client's calls, together with those of others that want the same keys.
pub(super) async fn join(local: &Rc<Local>, calls: CallList) -> Arrival {
    let place = local.placing(TableIndex::default(), false);
    let wanted = local.scripts.habits.borrow().wanted(&calls, &place);
    let (client, arrival) = oneshot::channel();
    let departure = local.scripts.convoys.borrow_mut().join(Passenger { calls, wanted, client });
    if let Some(departure) = departure {
        actix_rt::spawn(travel(local.clone(), departure));
    }
    arrival.await.unwrap_or(Err(STOPPING))
}

async fn travel(local: Rc<Local>, (id, passengers): Departure<oneshot::Sender<Arrival>>) {
    let mut running = pin!(serve(&local, CallGroup { passengers, waits_together: false }));
    let has_ended = timeout(HOLD_BACK_MAX, &mut running).await.is_ok();
    release(&local, id);
    if !has_ended {
        running.await;
    }
}

/// Runs a group of calls as one transaction and answers its clients. A refused group is retried in parts.
async fn serve(local: &Local, group: CallGroup<oneshot::Sender<Arrival>>) {
    let mut calls = CallList::default();
    group.passengers.iter().for_each(|one| calls.extend(&one.calls, 0..one.calls.ops().len()));
    let arrival = run(local, calls, None, group.waits_together).await;
    let (answered, retried) = match &arrival {
        Err(Ended::Refused(refusal)) => {
            let GroupSplit { retried, refused } = split(group, refusal, &local.setup.atlas);
            (refused, retried)
        }
        _ => (group.passengers, Vec::new()),
    };
    let mut next = 0..;
    for Passenger { calls, client, .. } in answered {
        // A client that has gone needs no answer.
        let _ = client.send(arrival.as_ref().map_err(Ended::clone).map(|all| {
            let mut answers = Replies::default();
            let own = next.by_ref().take(calls.ops().len());
            own.for_each(|index| answers.push(all.answers.get(index)));
            CallResults { answers, other_tables: all.other_tables }
        }));
    }
    join_all(retried.into_iter().map(|group| Box::pin(serve(local, group)))).await;
}

fn release(local: &Rc<Local>, id: ConvoyId) {
    let departure = local.scripts.convoys.borrow_mut().release(id);
    if let Some(departure) = departure {
        actix_rt::spawn(travel(local.clone(), departure));
    }
}

/// Runs calls as one transaction. Those of a `MULTI` come with its `watched` keys, which must be unchanged.
///
/// Several independent calls are refused after a short wait for locks or a leader, unless `waits_together`.
pub(super) async fn run(
    local: &Local,
    calls: CallList,
    watched: Option<Vec<(PartitionId, Watched)>>,
    waits_together: bool,
) -> Arrival {
    let (calls, habits) = (Arc::new(calls), &local.scripts.habits);
    let place = local.placing(TableIndex::default(), false);
    let mut manner = JobManner { is_atomic: watched.is_some(), waits_together, may_guess: true };
    loop {
        let is_habitual = habits.borrow().expects_more(&calls);
        let mut shares = habits.borrow().shares(&calls, &place);
        Job::watch(&calls, watched.clone().unwrap_or_default(), &mut shares);
        let job = Job::new(calls.clone(), manner, &local.scripts.evaluator.borrow());
        let (tell, news) = mpsc::unbounded_channel();
        let mut carrier = Carrier {
            local,
            job,
            tell: Some(tell),
            news,
            attempt: None,
            spent: (0, Duration::ZERO),
            spent_by_all: Duration::ZERO,
        };
        let Err(ended) = carrier.carry(shares).await else {
            let (results, learned) = carrier.job.finish();
            learned.into_iter().for_each(|habit| habits.borrow_mut().learn(habit));
            return Ok(results);
        };
        // The obstacle may have been a key that no call needs.
        let was_hasty = manner.may_guess && (is_habitual || carrier.job.has_guessed());
        if !was_hasty || carrier.job.may_split() || !matches!(ended, Ended::Refused(_)) {
            return Err(ended);
        }
        habits.borrow_mut().forget(&calls);
        manner.may_guess = false;
    }
}

struct Carrier<'a> {
    local: &'a Local,
    job: Job,
    /// Given to the Coordinator with the first keys. A job without keys needs no transaction.
    tell: Option<mpsc::UnboundedSender<TxnNews>>,
    news: mpsc::UnboundedReceiver<TxnNews>,
    attempt: Option<TxnId>,
    /// The furthest call that has run, and for how long in all of its runs.
    spent: (usize, Duration),
    /// The total time of all runs of all calls.
    spent_by_all: Duration,
}

impl Carrier<'_> {
    async fn carry(&mut self, first: BTreeMap<PartitionId, Share>) -> Result<(), Ended> {
        let mut needs = if first.is_empty() { self.run_here() } else { JobNeeds::Keys(first) };
        loop {
            let is_unfinished =
                matches!(needs, JobNeeds::Keys(_) | JobNeeds::Turn | JobNeeds::Time);
            if is_unfinished && self.job.may_split() && self.spent_by_all >= CONVOY_TIME_MAX {
                needs = JobNeeds::Abort(Refusal::Busy);
            }
            let news = match needs {
                JobNeeds::Commit(_) if self.attempt.is_none() => return Ok(()),
                JobNeeds::Abort(refusal) if self.attempt.is_none() => {
                    return Err(Ended::Refused(refusal));
                }
                JobNeeds::Commit(writes) => {
                    let commit = self.job.seal(writes, (self.local.setup.clock)().mono);
                    self.ask(commit).await
                }
                JobNeeds::Abort(refusal) => self.ask(NextStep::Abort(refusal)).await,
                JobNeeds::Refresh => self.ask(NextStep::Refresh).await,
                JobNeeds::Keys(shares) => self.lock(shares).await,
                JobNeeds::Turn => {
                    tokio::task::yield_now().await;
                    needs = self.run_here();
                    continue;
                }
                JobNeeds::Time => match self.run_apart().await {
                    Ok(next) => {
                        needs = next;
                        continue;
                    }
                    Err(news) => news,
                },
            };
            match news {
                Some(TxnNews::Shown(attempt, shown)) => {
                    self.attempt = Some(attempt);
                    self.job.show(attempt, shown);
                    needs = self.run_here();
                }
                Some(TxnNews::Ended(Ended::Done(_))) => return Ok(()),
                Some(TxnNews::Ended(ended)) => return Err(ended),
                None => return Err(STOPPING),
            }
        }
    }

    async fn lock(&mut self, shares: BTreeMap<PartitionId, Share>) -> Option<TxnNews> {
        let Some(news) = self.tell.take() else { return self.ask(NextStep::Extend(shares)).await };
        self.local.counters.borrow_mut().transactions += 1;
        let (shares, fails_fast) = (shares.into_iter().collect(), self.job.fails_fast());
        self.local.book.coordinator.do_send(Interact { shares, fails_fast, news });
        self.news.recv().await
    }

    async fn ask(&mut self, step: NextStep) -> Option<TxnNews> {
        self.tell_step(step);
        self.news.recv().await
    }

    fn tell_step(&self, step: NextStep) {
        if let Some(attempt) = self.attempt {
            self.local.book.coordinator.do_send(Proceed(attempt, step));
        }
    }

    fn run_here(&mut self) -> JobNeeds {
        let begun = Instant::now();
        let mut evaluator = self.local.scripts.evaluator.borrow_mut();
        let needs = self.job.run(&mut evaluator, &mut self.local.turn(begun), None);
        self.spend(begun, needs)
    }

    /// Counts the time of a run that has `begun`, and stops a call that has had all of its own.
    fn spend(&mut self, begun: Instant, needs: JobNeeds) -> JobNeeds {
        let (place, max) = (self.job.place(), self.local.setup.limits.script_time);
        self.spent_by_all += begun.elapsed();
        self.spent = match self.spent {
            _ if matches!(needs, JobNeeds::Refresh) => (0, Duration::ZERO),
            (furthest, _) if place > furthest => (place, Duration::ZERO),
            (furthest, spent) => (furthest, spent + begun.elapsed()),
        };
        // After a new beginning the time is not that of a short call which was done before.
        let is_innocent = place < self.spent.0 && !matches!(needs, JobNeeds::Time);
        if self.spent.1 < max || self.job.next_call().is_none() || is_innocent {
            return needs;
        }
        self.spent.1 = Duration::ZERO;
        let ms = max.as_millis();
        self.job.stop(format!(
            "ERR the script has run for {ms} ms (limits.script_time): it had no effect"
        ));
        if matches!(needs, JobNeeds::Time) { JobNeeds::Turn } else { needs }
    }

    /// Gets keys for a run that waits for them.
    ///
    /// # Errors
    /// Other news of the transaction, or the keys if they came late: the run is given up.
    async fn fetch(
        &mut self,
        shares: BTreeMap<PartitionId, Share>,
        tell: SyncSender<Vec<Showing>>,
    ) -> Result<(), Option<TxnNews>> {
        match timeout(FETCH_MAX, self.ask(NextStep::Extend(shares))).await {
            Ok(Some(TxnNews::Shown(attempt, shown))) if Some(attempt) == self.attempt => {
                // The Runner has a copy of the job, which is lost with a run that is given up.
                self.job.show(attempt, shown.clone());
                let _ = tell.send(shown);
                Ok(())
            }
            Ok(news) => Err(news),
            Err(_) => {
                drop(tell);
                Err(self.news.recv().await)
            }
        }
    }

    /// Has a Runner run the next call.
    ///
    /// # Errors
    /// News of the transaction that came first: the run is given up.
    async fn run_apart(&mut self) -> Result<JobNeeds, Option<TxnNews>> {
        let (local, asked) = (self.local, Instant::now());
        let script_time = local.setup.limits.script_time;
        // Every script that runs now ends within `script_time`.
        let wait_max = if self.job.may_split() { SPLIT_AFTER } else { script_time + QUEUE_GRACE };
        let runner = tokio::select! {
            biased;
            news = self.news.recv() => return Err(news),
            runner = timeout(wait_max, local.setup.runners.reserve(self.spent.1)) => runner,
        };
        let Ok(Some(runner)) = runner else { return Ok(JobNeeds::Abort(Refusal::Busy)) };
        let (news, mut told) = mpsc::unbounded_channel();
        let left = script_time.saturating_sub(self.spent.1);
        let thresholds = local.facts().settings.collections();
        runner.run(RunLong { job: Box::new(self.job.clone()), left, thresholds, news });
        let (since, mut is_busy) = (Instant::now(), false);
        let mut looks = interval(LOOK);
        loop {
            tokio::select! {
                biased;
                news = self.news.recv() => {
                    self.spend(since, JobNeeds::Turn);
                    return Err(news);
                }
                _ = looks.tick(), if !is_busy => {
                    let threshold = local.busy_threshold();
                    is_busy = since.elapsed() >= threshold && told.is_empty();
                    if self.job.may_split() && (is_busy || asked.elapsed() >= SPLIT_AFTER) {
                        return Ok(JobNeeds::Abort(Refusal::Busy));
                    } else if is_busy {
                        let ms = threshold.as_millis();
                        log::warn!(target: "script", "a script has run for {ms} ms, its keys answer BUSY");
                        self.tell_step(NextStep::Busy);
                    }
                }
                said = told.recv() => match said {
                    Some(RunnerNews::Asks(spec, words, resp3, tell)) => {
                        let mut reply = Vec::new();
                        local.answer_script(spec, words.argv(), &mut Reply::new(&mut reply, resp3));
                        let _ = tell.send(reply);
                    }
                    Some(RunnerNews::Lacks(shares, tell)) => {
                        self.fetch(shares, tell).await.inspect_err(|_| drop(self.spend(since, JobNeeds::Turn)))?;
                    }
                    Some(RunnerNews::Ended(job, needs)) => {
                        self.job = *job;
                        return Ok(self.spend(since, needs));
                    }
                    None => return Ok(JobNeeds::Abort(Refusal::Stopping)),
                },
            }
        }
    }
}
