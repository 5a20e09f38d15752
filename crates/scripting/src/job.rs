//! Runs a list of script calls, in order, under the locks of one transaction.
//!
//! A script may use a key that is not locked yet. Its run is then normally discarded, and repeated
//! once the key is locked. A call is *done* after a run in which no key was missing. It runs again
//! only if the transaction loses its locks or rereads its keys to get a consistent snapshot.
//!
//! For example, call 1 uses the locked key `a`, and call 2 also uses the undeclared key `b`. The
//! job keeps the result of call 1, locks `b`, and repeats only call 2. Both then commit together.
//!
//! A call that is *stopped* for exceeding its own limit, such as on run time, gets an error reply
//! and has no effect. The remaining calls continue. Exceeding a limit of the whole transaction
//! aborts the job.

use super::call::{CallList, ScriptCall};
use super::coroutine::{Coroutine, Slice};
use super::locked_keys::{KEYS_MAX, KeyFetch, LockedKeySource, LockedKeys, OnMissingKey};
use super::tally::CommandTally;
use super::{Evaluator, RetryReason, RunContext};
use crate::undeclared_keys::{PREDICTED_KEYS_MAX, UndeclaredKeys};
use quorate_base::ids::{PartitionId, TableSet, TxnId};
use quorate_batch::machine::TxnCost;
use quorate_batch::refusal::Refusal;
use quorate_batch::source::SwappedSource;
use quorate_batch::{Batch, Op, Replies};
use quorate_commands::scripts::CALL;
use quorate_commands::ttl::ScriptTtls;
use quorate_commands::workspace::{REPLAY_MAX, REPLAY_SHORT, ReplayTime};
use quorate_store::tables::Access;
use quorate_txn::coordinator::{LockedRead, NextStep};
use quorate_txn::protocol::{LockKey, LockRequest, TxnPart, Watched};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

/// The maximum number of restarts for missing keys, per call and attempt. Keys that a long run
/// fetches without a restart do not count. At the limit, the call fails with an error.
const ROUNDS_MAX: u32 = 4096;

/// The number of rounds after which speculation is abandoned. The call then becomes a
/// [`LongCall`], which can wait for each missing key.
const GUESSING_ROUNDS_MAX: u32 = 16;

/// The maximum number of times that one attempt rereads all its keys. A script that makes random
/// choices may use different keys each time.
pub(crate) const REFRESHES_MAX: u32 = 3;

/// The number of bytes by which a run may grow values before the job pauses the remaining calls. It
/// bounds the memory that speculative runs use in one round.
const GUESSED_GROWTH_MAX: usize = 1 << 20;

/// The options that control how a job runs its calls.
#[derive(Clone, Copy, Debug)]
pub struct JobMode {
    /// Whether the calls belong to a `MULTI` and must commit together.
    pub is_atomic: bool,
    /// Whether separate calls would all wait for the same locks or leader, so that splitting them
    /// early gains nothing.
    pub waits_together: bool,
    /// Whether a run may continue speculatively past a missing key, to discover more keys in one
    /// round. The job may then lock keys that turn out to be unnecessary.
    pub may_guess: bool,
}

/// A list of calls and their progress within a transaction.
#[derive(Clone, Debug)]
pub struct Job {
    calls: Arc<CallList>,
    attempt: Option<TxnId>,
    mode: JobMode,
    has_guessed: bool,
    refreshes: u32,
    /// Whether all keys were reread together after the last lock was acquired, so that no further
    /// reread is needed.
    is_fresh: bool,
    locked: LockedKeys,
    done: DoneCalls,
    /// The error replies of calls that were stopped for exceeding a limit, by call index. They
    /// persist across attempts, so a stopped call does not run again.
    stopped: BTreeMap<usize, String>,
}

#[derive(Clone, Debug, Default)]
struct DoneCalls {
    answers: Replies,
    /// The size of the replies, and the growth of the tables.
    cost: TxnCost,
    writes: BTreeMap<PartitionId, Batch>,
    written: usize,
    /// The tables that calls wrote to, other than the table in which each was called.
    other_tables: TableSet,
    replay: ReplayTime,
    undeclared: Vec<UndeclaredKeys>,
    ttls: ScriptTtls,
    commands: CommandTally,
    /// The number of times that the next call has needed missing keys.
    rounds: u32,
}

/// The next step that a job needs its driver to perform.
#[derive(Debug)]
pub enum JobStep {
    /// Commit these effects. All calls are done.
    Commit(BTreeMap<PartitionId, Batch>),
    /// Lock and read these additional keys.
    Keys(BTreeMap<PartitionId, TxnPart>),
    /// Reread all locked keys at a single timestamp, because the earlier reads do not form a
    /// consistent snapshot. All calls then run again.
    Refresh,
    /// Yield, then run the job again. Some calls are done and others remain.
    Yield,
    /// Run the next call as a [`LongCall`], because it needs more than a few milliseconds.
    MoreTime,
    /// Abort the transaction without any effect.
    Abort(Refusal),
}

impl Job {
    /// Creates a job that holds no locks yet.
    pub fn new(calls: Arc<CallList>, mode: JobMode, evaluator: &Evaluator) -> Job {
        let access = Job::access(&calls);
        let locked = LockedKeys::new(evaluator.hasher, access, evaluator.limits.written);
        Job {
            calls,
            attempt: None,
            mode,
            has_guessed: false,
            refreshes: 0,
            is_fresh: false,
            locked,
            done: DoneCalls::default(),
            stopped: BTreeMap::new(),
        }
    }

    /// Returns the lock mode for these calls: write if any call may write, and read otherwise.
    pub fn access(calls: &CallList) -> Access {
        let writes = calls.ops().heads().any(|head| head.code == CALL);
        if writes { Access::Write } else { Access::Read }
    }

    /// Adds watched keys to the initial lock requests. They use the same lock mode as all other
    /// keys, because locks are never upgraded and a script may write a watched key.
    pub fn watch(
        calls: &CallList,
        watched: Vec<(PartitionId, Watched)>,
        parts: &mut BTreeMap<PartitionId, TxnPart>,
    ) {
        let access = Job::access(calls);
        for (partition, watched) in watched {
            let part = parts.entry(partition).or_default();
            part.locks.push(LockRequest {
                key: LockKey::Key(watched.table, watched.key.clone()),
                access,
            });
            part.watched.push(watched);
        }
    }

    /// Adds keys that the transaction has locked and read. If `attempt` has changed, first discards
    /// all progress.
    pub fn on_locked(&mut self, attempt: TxnId, shown: Vec<LockedRead>) {
        if self.attempt.replace(attempt) != Some(attempt) {
            self.locked.clear();
            self.done = DoneCalls::default();
            (self.refreshes, self.is_fresh) = (0, false);
        }
        self.locked.add_round(shown, self.mode.is_atomic && self.next_index() > 0);
    }

    /// Finalises the effects of [`JobStep::Commit`], so that the TTLs set by the calls count from
    /// the monotonic time `mono`.
    pub fn seal(&mut self, mut writes: BTreeMap<PartitionId, Batch>, mono: u64) -> NextStep {
        self.locked.extend_ttls(&self.done.ttls, mono, &mut writes);
        // Drop the copies now. While they share blocks with the originals, every write to an
        // original has to copy the blocks that it touches.
        self.locked.clear();
        NextStep::Commit(writes, Replies::default())
    }

    /// Returns whether the job has several calls that need not commit together.
    pub fn may_split(&self) -> bool {
        !self.mode.is_atomic && self.calls.ops().len() > 1
    }

    /// Returns whether the job should give up after only a short wait for locks or a leader, so
    /// that it can be split and one blocked call does not delay the others.
    pub fn fails_fast(&self) -> bool {
        self.may_split() && !self.mode.waits_together
    }

    /// Returns whether a refused job should run once more without predicted or guessed keys. The
    /// refusal may be due to such a key, which no call needs.
    pub fn retries_without_guessing(&self, refusal: &Refusal, has_predictions: bool) -> bool {
        self.mode.may_guess
            && (has_predictions || self.has_guessed)
            && !self.may_split()
            && *refusal != Refusal::Replaced
    }

    /// Returns the index of the first call that is not done.
    pub fn next_index(&self) -> usize {
        self.done.answers.len()
    }

    /// Returns the first call that is not done.
    pub fn next_call(&self) -> Option<Op<'_>> {
        (self.next_index() < self.calls.ops().len()).then(|| self.calls.ops().op(self.next_index()))
    }

    /// Makes the next call fail with `error` as its reply, without any effect. The remaining calls
    /// still run.
    pub fn stop(&mut self, error: String) {
        self.stopped.insert(self.next_index(), error);
    }

    /// Returns the partition that holds all keys so far, if there is one and the calls must commit
    /// together. A long program is then better off [in place](crate::long).
    pub fn home(&self) -> Option<PartitionId> {
        self.locked.home().filter(|_| !self.may_split() && self.stopped.is_empty())
    }

    /// Runs the remaining calls, and returns the next step.
    pub fn run(&mut self, evaluator: &mut Evaluator, context: &mut dyn RunContext) -> JobStep {
        self.run_calls(evaluator, context, None)
    }

    /// Like [`Job::run`]. A run that can wait for missing keys passes `fetch`, in which case only the
    /// next call runs.
    fn run_calls(
        &mut self,
        evaluator: &mut Evaluator,
        context: &mut dyn RunContext,
        mut fetch: Option<&mut KeyFetch<'_>>,
    ) -> JobStep {
        if (self.next_index(), self.done.rounds) == (0, 0) && self.reset_if_stale() {
            return JobStep::Refresh;
        }
        let calls_max = if fetch.is_some() { 1 } else { usize::MAX };
        let (calls, first) = (self.calls.clone(), self.next_index());
        for index in (first..calls.ops().len()).take(calls_max) {
            let (op, out) = (calls.ops().op(index), &mut self.done.answers.bytes);
            let ran = match self.stopped.get(&index) {
                Some(error) => evaluator.fail(error.as_bytes(), out),
                None => {
                    let moves = self.done.rounds >= GUESSING_ROUNDS_MAX;
                    let on_missing = match (moves, &mut fetch) {
                        (true, None) => return JobStep::MoreTime,
                        (true, Some(fetch)) => OnMissingKey::Fetch(fetch),
                        (false, _) if self.mode.may_guess => OnMissingKey::Speculate,
                        (false, _) => OnMissingKey::Abort,
                    };
                    let swaps = self.locked.swaps;
                    let mut locked = LockedKeySource(&mut self.locked, on_missing);
                    let mut source = SwappedSource(&mut locked, swaps);
                    evaluator.run(&op, calls.text(index), &mut source, context, out)
                }
            };
            let grown = evaluator.workspace.growth().total();
            self.locked.store_writes(&mut evaluator.workspace);
            let is_guessing = self.locked.is_guessing();
            let fits = is_guessing || ran.is_err() || self.end_call(&op, evaluator, grown);
            let exceeds_growth_limit = grown > GUESSED_GROWTH_MAX;
            self.done.answers.discard_partial();
            evaluator.workspace.clear();
            match ran {
                _ if !fits => return JobStep::Abort(Refusal::CostLimit),
                _ if self.done.cost.total() > quorate_base::meter::grant() => {
                    return JobStep::Abort(Refusal::Exhausted);
                }
                Ok(_) if !exceeds_growth_limit && !context.is_late(is_guessing) => {}
                Err(RetryReason::TimedOut) if !is_guessing && index == first => {
                    return JobStep::MoreTime;
                }
                // The transaction has reached the limit on its keys.
                Err(RetryReason::MissingKeys | RetryReason::NotLoaded) if !is_guessing => {
                    if calls.ops().len() > 1 {
                        return JobStep::Abort(Refusal::CostLimit);
                    }
                    self.stop(format!(
                        "ERR the script touches more than {KEYS_MAX} keys under locks; give them one hash tag, so that it runs at their leader: it had no effect"
                    ));
                    break;
                }
                _ => break,
            }
        }
        self.next_step()
    }

    /// Records a call as done. Returns whether the transaction is still within its limits.
    fn end_call(&mut self, op: &Op<'_>, evaluator: &Evaluator, grown: usize) -> bool {
        let replay_max = if self.may_split() { REPLAY_SHORT } else { REPLAY_MAX };
        let (done, effects) = (&mut self.done, evaluator.workspace.effects());
        for effect in effects.iter() {
            done.writes.entry(effect.head.partition).or_default().push_op(&effect);
            if effect.head.table != op.head.table {
                done.other_tables.insert(effect.head.table);
            }
        }
        done.written += effects.encoded_len();
        evaluator.workspace.record_ttls(&mut done.ttls);
        evaluator.buffers.tally.iter().for_each(|(spec, counts)| done.commands.add(spec, counts));
        done.rounds = 0;
        let is_undeclared = |name: &[u8]| !ScriptCall::declared(op).any(|key| key == name);
        let opened = self.locked.take_opened().take(4 * PREDICTED_KEYS_MAX);
        let keys = opened.filter(|(table, name)| *table == op.head.table && is_undeclared(name));
        done.undeclared.extend(UndeclaredKeys::of(op, keys.map(|(_, name)| name)));
        done.replay.join(evaluator.workspace.replay());
        done.cost.end_reply(&mut done.answers).is_ok()
            && done.written <= evaluator.limits.written
            && done.cost.add(grown).is_ok()
            && done.replay.excluding_longest() <= replay_max
    }

    /// Discards all keys and completed calls if the keys do not form a consistent snapshot, unless
    /// they were just reread or `REFRESHES_MAX` is reached. Returns whether it did, in which case
    /// the keys must be reread.
    fn reset_if_stale(&mut self) -> bool {
        let is_stale = self.locked.is_stale(!self.done.ttls.is_empty());
        if self.is_fresh || self.refreshes >= REFRESHES_MAX || !is_stale {
            return false;
        }
        self.locked.clear();
        (self.done, self.is_fresh) = (DoneCalls::default(), true);
        self.refreshes += 1;
        true
    }

    fn next_step(&mut self) -> JobStep {
        if self.locked.is_guessing() {
            self.done.rounds += 1;
            (self.is_fresh, self.has_guessed) = (false, self.mode.may_guess);
            if self.done.rounds >= ROUNDS_MAX {
                self.stop(format!(
                    "ERR the script discovered undeclared keys in {ROUNDS_MAX} consecutive rounds; declare them in KEYS: it had no effect"
                ));
            }
            return JobStep::Keys(self.locked.take_missing());
        }
        if self.next_call().is_some() {
            return JobStep::Yield;
        }
        if self.reset_if_stale() {
            return JobStep::Refresh;
        }
        JobStep::Commit(std::mem::take(&mut self.done.writes))
    }

    /// Returns whether the calls are those of one `MULTI`.
    pub fn is_atomic(&self) -> bool {
        self.mode.is_atomic
    }

    /// Returns the answers of the calls that are done.
    pub fn answers(&self) -> &Replies {
        &self.done.answers
    }

    /// Returns the commands of the calls that are done.
    pub fn commands(&self) -> &CommandTally {
        &self.done.commands
    }

    /// Returns the results of the committed calls, and the keys that they used but did not declare.
    pub fn finish(self) -> (CallResults, Vec<UndeclaredKeys>) {
        let DoneCalls { answers, other_tables, undeclared, .. } = self.done;
        (CallResults { answers, other_tables }, undeclared)
    }
}

/// A run of a job's next call that proceeds in slices, on a copy of the job. Dropping it abandons
/// the run.
pub struct LongCall {
    run: Coroutine<(Job, JobStep)>,
    fetch: Rc<RefCell<PendingFetch>>,
}

/// The keys that a paused run waits for, and then their values.
#[derive(Default)]
struct PendingFetch {
    wanted: Option<BTreeMap<PartitionId, TxnPart>>,
    shown: Option<Vec<LockedRead>>,
}

/// The state of a [`LongCall`] after a slice.
#[derive(Debug)]
pub enum CallProgress {
    /// It needs another slice.
    Running,
    /// It waits for these keys. Pass them to [`LongCall::on_locked`] before the next slice.
    NeedsKeys(BTreeMap<PartitionId, TxnPart>),
    /// It has ended. The job replaces the original.
    Ended(Box<Job>, JobStep),
}

impl LongCall {
    /// Prepares the run. Returns `None` if there is no memory for it.
    pub fn new(job: &Job, evaluator: &Evaluator) -> Option<LongCall> {
        let (mut job, mut evaluator) = (job.clone(), evaluator.fork());
        let fetch = Rc::<RefCell<PendingFetch>>::default();
        let shared = fetch.clone();
        let run = Coroutine::new(move |slices| {
            let mut fetch = |parts| {
                shared.borrow_mut().wanted = Some(parts);
                slices.pause().then(|| shared.borrow_mut().shown.take())?
            };
            let step = job.run_calls(&mut evaluator, &mut { slices }, Some(&mut fetch));
            (job, step)
        });
        Some(LongCall { run: run?, fetch })
    }

    /// Runs for one slice.
    pub fn resume(&mut self, slice: Slice) -> CallProgress {
        match (self.run.resume(slice), self.fetch.borrow_mut().wanted.take()) {
            (Some((job, step)), _) => CallProgress::Ended(Box::new(job), step),
            (None, Some(parts)) => CallProgress::NeedsKeys(parts),
            (None, None) => CallProgress::Running,
        }
    }

    /// Provides the keys that the run waits for.
    pub fn on_locked(&mut self, shown: Vec<LockedRead>) {
        self.fetch.borrow_mut().shown = Some(shown);
    }
}

/// The results of calls that have committed.
#[derive(Debug, Default)]
pub struct CallResults {
    /// One answer for each call.
    pub answers: Replies,
    /// The tables that the transaction wrote to after a `SELECT`, `MOVE` or `COPY`. `WAIT` counts
    /// them.
    pub other_tables: TableSet,
}
