//! Calls that run under the locks of one transaction, in their order.
//!
//! A call is *done* once it has run without a guess. It does not run again unless the transaction loses its
//! locks. A call that is stopped has an error for its reply and no effect, and the others go on.

use super::call::{CallList, ScriptCall};
use super::convoys::{HABIT_KEYS_MAX, Habit};
use super::holdings::{HeldSource, Holdings, KeyFetch, OnLack};
use super::{Evaluator, Surroundings, Unfinished, too_much};
use quorate_base::ids::{PartitionId, TableSet, TxnId};
use quorate_batch::machine::{AnswerBytes, Effort};
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, Op, Replies};
use quorate_commands::reply::Reply;
use quorate_commands::scripts::CALL;
use quorate_commands::ttl::ScriptTtls;
use quorate_commands::workspace::{REPLAY_MAX, REPLAY_SHORT, ReplayTime};
use quorate_store::tables::Access;
use quorate_txn::coordinator::{NextStep, Showing};
use quorate_txn::protocol::{Claim, Granule, Share, Watched};
use std::collections::BTreeMap;
use std::sync::Arc;

/// How often one call may ask for more keys in one attempt: each time it runs again from its beginning.
const ROUNDS_MAX: u32 = 4096;

/// After so many rounds guesses do not help: the call runs where it can wait for each key.
const GUESSING_ROUNDS_MAX: u32 = 16;

/// How often one attempt has its keys shown anew. What a script draws by chance may lead it to other keys
/// each time.
const REFRESHES_MAX: u32 = 3;

/// A guess that stretches values by more bytes is the last of its round.
const GUESSED_GROWTH_MAX: usize = 1 << 20;

/// How a job goes about its calls.
#[derive(Clone, Copy, Debug)]
pub struct JobManner {
    /// They must commit together: they are those of a `MULTI`.
    pub is_atomic: bool,
    /// Separate calls would all wait for the same locks or leader, so splitting them early gains nothing.
    pub waits_together: bool,
    /// Keys may be locked that turn out not to be needed.
    pub may_guess: bool,
}

/// Calls, and how far they have come.
#[derive(Clone, Debug)]
pub struct Job {
    calls: Arc<CallList>,
    attempt: Option<TxnId>,
    manner: JobManner,
    has_guessed: bool,
    refreshes: u32,
    /// All keys were shown at once, when all were locked.
    is_fresh: bool,
    holdings: Holdings,
    done: DoneCalls,
    /// Calls that were stopped, with their errors. That stands in every attempt.
    stopped: BTreeMap<usize, String>,
}

#[derive(Clone, Debug, Default)]
struct DoneCalls {
    answers: Replies,
    answered: AnswerBytes,
    writes: BTreeMap<PartitionId, Batch>,
    written: usize,
    /// The tables that calls wrote to, other than the table in which each was called.
    other_tables: TableSet,
    grown: Effort,
    replay: ReplayTime,
    habits: Vec<Habit>,
    ttls: ScriptTtls,
    /// How often the next call has lacked something.
    rounds: u32,
}

/// What a job needs next.
#[derive(Debug)]
pub enum JobNeeds {
    /// To commit these effects: all calls are done.
    Commit(BTreeMap<PartitionId, Batch>),
    /// To be shown these too.
    Keys(BTreeMap<PartitionId, Share>),
    /// To be shown all of its keys again, as of one moment.
    Refresh,
    /// Another turn: some calls are done.
    Turn,
    /// More time than a turn has, for its next call.
    Time,
    /// To end without any effect.
    Abort(Refusal),
}

impl Job {
    /// A job of which nothing is locked yet.
    pub fn new(calls: Arc<CallList>, manner: JobManner, evaluator: &Evaluator) -> Job {
        let access = Job::access(&calls);
        let holdings = Holdings::new(evaluator.hasher, access, evaluator.limits.written);
        Job {
            calls,
            attempt: None,
            manner,
            has_guessed: false,
            refreshes: 0,
            is_fresh: false,
            holdings,
            done: DoneCalls::default(),
            stopped: BTreeMap::new(),
        }
    }

    /// How these calls lock their keys.
    pub fn access(calls: &CallList) -> Access {
        let writes = calls.ops().heads().any(|head| head.code == CALL);
        if writes { Access::Write } else { Access::Read }
    }

    /// Adds watched keys to what these calls lock at first. They are locked like all others: a lock is never
    /// made stronger, and a script may come to write them.
    pub fn watch(
        calls: &CallList,
        watched: Vec<(PartitionId, Watched)>,
        shares: &mut BTreeMap<PartitionId, Share>,
    ) {
        let access = Job::access(calls);
        for (partition, watched) in watched {
            let share = shares.entry(partition).or_default();
            share
                .claims
                .push(Claim { granule: Granule::Key(watched.table, watched.key.clone()), access });
            share.watched.push(watched);
        }
    }

    /// Takes what the transaction has locked. In another attempt all begins anew.
    pub fn show(&mut self, attempt: TxnId, shown: Vec<Showing>) {
        if self.attempt.replace(attempt) != Some(attempt) {
            self.holdings.clear();
            self.done = DoneCalls::default();
            (self.refreshes, self.is_fresh) = (0, false);
        }
        self.holdings.take_round(shown, self.manner.is_atomic && self.place() > 0);
    }

    /// Completes the effects of [`JobNeeds::Commit`] at `mono`, a time of the monotonic clock: the TTLs
    /// that the calls have set count from then.
    pub fn seal(&mut self, mut writes: BTreeMap<PartitionId, Batch>, mono: u64) -> NextStep {
        self.holdings.postpone(&self.done.ttls, mono, &mut writes);
        // While there are copies, a change of the original has to copy the blocks that it touches.
        self.holdings.clear();
        NextStep::Commit(writes)
    }

    /// Whether it has several calls, which need not commit together.
    pub fn may_split(&self) -> bool {
        !self.manner.is_atomic && self.calls.ops().len() > 1
    }

    /// Returns whether it should be split after a short wait for locks or a leader.
    pub fn fails_fast(&self) -> bool {
        self.may_split() && !self.manner.waits_together
    }

    /// Whether it has asked for keys on a guess.
    pub fn has_guessed(&self) -> bool {
        self.has_guessed
    }

    /// The place of the first call that is not done.
    pub fn place(&self) -> usize {
        self.done.answers.len()
    }

    /// That call.
    pub fn next_call(&self) -> Option<Op<'_>> {
        (self.place() < self.calls.ops().len()).then(|| self.calls.ops().op(self.place()))
    }

    /// Gives that call an error for its reply.
    pub fn stop(&mut self, error: String) {
        self.stopped.insert(self.place(), error);
    }

    /// Runs the calls that are not done; only the next one on a thread that can wait for keys, by `fetch`.
    pub fn run(
        &mut self,
        evaluator: &mut Evaluator,
        around: &mut dyn Surroundings,
        mut fetch: Option<&mut KeyFetch<'_>>,
    ) -> JobNeeds {
        if (self.place(), self.done.rounds) == (0, 0) && self.starts_afresh() {
            return JobNeeds::Refresh;
        }
        let calls_max = if fetch.is_some() { 1 } else { usize::MAX };
        let (calls, first) = (self.calls.clone(), self.place());
        for index in (first..calls.ops().len()).take(calls_max) {
            let (op, out) = (calls.ops().op(index), &mut self.done.answers.bytes);
            let ran = match self.stopped.get(&index) {
                Some(error) => {
                    Reply::new(out, false).error(error);
                    Ok(())
                }
                None => {
                    let on_lack = match (self.done.rounds >= GUESSING_ROUNDS_MAX, &mut fetch) {
                        (true, None) => return JobNeeds::Time,
                        (true, Some(fetch)) => OnLack::Fetch(fetch),
                        (false, _) if self.manner.may_guess => OnLack::Guess,
                        (false, _) => OnLack::End,
                    };
                    let mut source = HeldSource(&mut self.holdings, on_lack);
                    evaluator.run(&op, calls.text(index), &mut source, around, out)
                }
            };
            self.holdings.keep(&mut evaluator.workspace);
            let is_guessing = self.holdings.is_guessing();
            let fits = is_guessing || ran.is_err() || self.end_call(&op, evaluator);
            let is_bulky = evaluator.workspace.grown() > GUESSED_GROWTH_MAX;
            self.done.answers.retract();
            evaluator.workspace.clear();
            match ran {
                _ if !fits => return JobNeeds::Abort(Refusal::TooMuch),
                Ok(()) if !is_bulky && !around.is_late(is_guessing) => {}
                Err(Unfinished::Late) if !is_guessing && index == first => return JobNeeds::Time,
                // The transaction has all the keys that one may have.
                Err(Unfinished::Lacks | Unfinished::Unknown) if !is_guessing => {
                    if calls.ops().len() > 1 {
                        return JobNeeds::Abort(Refusal::TooMuch);
                    }
                    self.stop(too_much(evaluator.limits.written));
                    break;
                }
                _ => break,
            }
        }
        self.needs()
    }

    /// A call is done. Tells whether the transaction can carry it.
    fn end_call(&mut self, op: &Op<'_>, evaluator: &Evaluator) -> bool {
        let replay_max = if self.may_split() { REPLAY_SHORT } else { REPLAY_MAX };
        let (done, effects) = (&mut self.done, evaluator.workspace.effects());
        for effect in effects.iter() {
            done.writes.entry(effect.head.partition).or_default().push_op(&effect);
            if effect.head.table != op.head.table {
                done.other_tables.insert(effect.head.table);
            }
        }
        done.written += effects.written_bytes();
        evaluator.workspace.record_ttls(&mut done.ttls);
        done.rounds = 0;
        let is_undeclared = |name: &[u8]| !ScriptCall::declared(op).any(|key| key == name);
        let opened = self.holdings.take_opened().take(4 * HABIT_KEYS_MAX);
        let keys = opened.filter(|(table, name)| *table == op.head.table && is_undeclared(name));
        done.habits.extend(Habit::of(op, keys.map(|(_, name)| name)));
        done.replay.join(evaluator.workspace.replay());
        done.answered.end(&mut done.answers).is_ok()
            && done.written <= evaluator.limits.written
            && done.grown.add(evaluator.workspace.grown()).is_ok()
            && done.replay.beside_longest() <= replay_max
    }

    /// Forgets all that was shown and done, if the keys are not of one moment. Tells whether it has.
    fn starts_afresh(&mut self) -> bool {
        let is_stale = self.holdings.is_stale(!self.done.ttls.is_empty());
        if self.is_fresh || self.refreshes >= REFRESHES_MAX || !is_stale {
            return false;
        }
        self.holdings.clear();
        (self.done, self.is_fresh) = (DoneCalls::default(), true);
        self.refreshes += 1;
        true
    }

    fn needs(&mut self) -> JobNeeds {
        if self.holdings.is_guessing() {
            self.done.rounds += 1;
            (self.is_fresh, self.has_guessed) = (false, self.manner.may_guess);
            if self.done.rounds >= ROUNDS_MAX {
                self.stop(format!(
                    "ERR the script has found keys that it does not declare {ROUNDS_MAX} times, one \
                     after the other: it had no effect"
                ));
            }
            return JobNeeds::Keys(self.holdings.take_lacks());
        }
        if self.next_call().is_some() {
            return JobNeeds::Turn;
        }
        if self.starts_afresh() {
            return JobNeeds::Refresh;
        }
        JobNeeds::Commit(std::mem::take(&mut self.done.writes))
    }

    /// Returns the results of the committed calls, and the keys that they used but did not declare.
    pub fn finish(self) -> (CallResults, Vec<Habit>) {
        let DoneCalls { answers, other_tables, habits, .. } = self.done;
        (CallResults { answers, other_tables }, habits)
    }
}

/// The results of calls that have committed.
#[derive(Debug, Default)]
pub struct CallResults {
    /// One answer for each call.
    pub answers: Replies,
    /// The tables that the transaction wrote to after a `SELECT`, `MOVE` or `COPY`. `WAIT` counts them.
    pub other_tables: TableSet,
}
