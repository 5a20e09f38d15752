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
use quorate_scripting::convoys::{ConvoyId, Departure, Passenger};
use quorate_scripting::job::{Job, JobManner, JobNeeds};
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

/// Whether a single call may be the reason of a failure, so that the others should be tried without it.
pub(super) fn may_be_of_one(ended: &Ended) -> bool {
    use Refusal::{Busy, Full, TooMuch, Unreachable};
    matches!(ended, Ended::Refused(Full | TooMuch | Busy | Unreachable(_)))
}

async fn travel(local: Rc<Local>, (id, passengers): Departure<oneshot::Sender<Arrival>>) {
    let mut calls = CallList::default();
    passengers.iter().for_each(|one| calls.extend(&one.calls, 0..one.calls.ops().len()));
    let mut running = pin!(run(&local, calls, None));
    let soon = timeout(HOLD_BACK_MAX, &mut running).await;
    release(&local, id);
    let arrival = match soon {
        Ok(arrival) => arrival,
        Err(_) => running.await,
    };
    // A client that has gone needs no answer.
    if passengers.len() > 1 && arrival.as_ref().is_err_and(may_be_of_one) {
        let alone = passengers.into_iter().map(async |Passenger { calls, client, .. }| {
            let _ = client.send(run(&local, calls, None).await);
        });
        join_all(alone).await;
        return;
    }
    let mut next = 0..;
    for Passenger { calls, client, .. } in passengers {
        let _ = client.send(arrival.as_ref().map_err(Ended::clone).map(|all| {
            let mut own = Replies::default();
            next.by_ref().take(calls.ops().len()).for_each(|index| own.push(all.get(index)));
            own
        }));
    }
}

fn release(local: &Rc<Local>, id: ConvoyId) {
    let departure = local.scripts.convoys.borrow_mut().release(id);
    if let Some(departure) = departure {
        actix_rt::spawn(travel(local.clone(), departure));
    }
}

/// Runs calls as one transaction. Those of a `MULTI` come with its `watched` keys, which must be unchanged.
pub(super) async fn run(
    local: &Local,
    calls: CallList,
    watched: Option<Vec<(PartitionId, Watched)>>,
) -> Arrival {
    let (calls, habits) = (Arc::new(calls), &local.scripts.habits);
    let place = local.placing(TableIndex::default(), false);
    let mut manner = JobManner { is_atomic: watched.is_some(), may_guess: true };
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
        };
        let Err(ended) = carrier.carry(shares).await else {
            let (answers, learned) = carrier.job.finish();
            learned.into_iter().for_each(|habit| habits.borrow_mut().learn(habit));
            return Ok(answers);
        };
        // The obstacle may have been a key that no call needs.
        let was_hasty = manner.may_guess && (is_habitual || carrier.job.has_guessed());
        let is_split = carrier.job.may_split() && may_be_of_one(&ended);
        if !was_hasty || is_split || !matches!(ended, Ended::Refused(_)) {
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
}

impl Carrier<'_> {
    async fn carry(&mut self, first: BTreeMap<PartitionId, Share>) -> Result<(), Ended> {
        let mut needs = if first.is_empty() { self.run_here() } else { JobNeeds::Keys(first) };
        loop {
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
        self.local
            .book
            .coordinator
            .do_send(Interact { shares: shares.into_iter().collect(), news });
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

    /// Has the Runner run the next call.
    ///
    /// # Errors
    /// News of the transaction that came first: the run is given up.
    async fn run_apart(&mut self) -> Result<JobNeeds, Option<TxnNews>> {
        let (local, runner) = (self.local, &self.local.setup.runner);
        let (news, mut told) = mpsc::unbounded_channel();
        let left = local.setup.limits.script_time.saturating_sub(self.spent.1);
        let thresholds = local.facts().settings.collections();
        runner.address.do_send(RunLong { job: Box::new(self.job.clone()), left, thresholds, news });
        let (mut since, mut has_begun, mut is_busy) = (Instant::now(), false, false);
        let mut looks = interval(LOOK);
        loop {
            tokio::select! {
                biased;
                news = self.news.recv() => {
                    self.spend(since, JobNeeds::Turn);
                    return Err(news);
                }
                _ = looks.tick(), if !is_busy => {
                    let threshold = local.facts().settings.size("busy-reply-threshold") as u128;
                    let ahead = runner.running.borrow().as_ref().map(|running| running.since);
                    let waited = ahead.filter(|_| !has_begun).map_or(since, |ahead| ahead.min(since));
                    is_busy = threshold > 0 && waited.elapsed().as_millis() >= threshold && told.is_empty();
                    let is_split = self.job.may_split() && (is_busy || since.elapsed() >= SPLIT_AFTER);
                    if is_split || is_busy && !has_begun {
                        return Ok(JobNeeds::Abort(Refusal::Busy));
                    } else if is_busy {
                        log::warn!(target: "script", "a script has run for {threshold} ms, its keys answer BUSY");
                        self.tell_step(NextStep::Busy);
                    }
                }
                said = told.recv() => match said {
                    Some(RunnerNews::Begun) => (since, has_begun) = (Instant::now(), true),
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
