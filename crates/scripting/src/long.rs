//! Runs a long program in place: at the leader of its keys, in slices, on copies of the keys that
//! it writes.
//!
//! BullMQ's `drain` of 500,000 jobs is the typical case. It names three million keys, all in one
//! partition. [`LongScript`] locks them as the script proceeds, this module runs the calls, and
//! [`LongCommit`] logs and applies their effects.
//!
//! The request is a batch of one operation. It carries the source text of its scripts, and has one
//! more argument in front: the time limit in milliseconds, as 8 little-endian bytes.
//!
//! The leader gives the program *turns*. A turn runs one slice or one step of the commit, or only
//! checks for a lock.
//!
//! The calls of a `MULTI` share one workspace, so a single call cannot be undone. If a call is killed
//! or reaches a limit, the program starts again and skips that call.

use crate::call::{
    CallList, EXECUTED, NEEDS_LOCKS, NEEDS_TIME, ScriptCall, Sources, WATCH_FAILED, is_call,
    push_length_prefixed, split_answer,
};
use crate::coroutine::{Coroutine, Slice, Slices};
use crate::evaluator::CallOutcome;
use crate::job::{Job, REFRESHES_MAX};
use crate::run_time::{CallStatus, KILLED, LimitAction, LimitCheck, timed_out};
use crate::schedule::with_sources;
use crate::tally::CommandTally;
use crate::transaction::{Transaction, is_transaction, visit_keys};
use crate::{Evaluator, RunContext};
use quorate_base::ids::{Millis, Now, PartitionId, TableIndex};
use quorate_base::meter;
use quorate_batch::machine::StateMachine;
use quorate_batch::refusal::Refusal;
use quorate_batch::source::KeySource;
use quorate_batch::{Batch, Op, OpHead, OpResult, Replies};
use quorate_commands::Redis;
use quorate_commands::reply::Reply;
use quorate_partition::bucket::{
    Bucket, CommitStatus, Executed, LongCommit, LongScript, Outbox, Parked, ScriptEffects,
    ScriptStatus,
};
use quorate_store::key_state::HeldValue;
use quorate_store::tables::KeyRef;
use quorate_txn::protocol::LockKey;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::mem::take;
use std::rc::Rc;
use std::time::Duration;

/// The number of keys or effects that the work around a script handles between two clock checks.
const ITEMS_PER_CLOCK_CHECK: usize = 256;

/// Returns the batch that runs `program` at the leader of `home`, for at most `time_max`.
pub fn request(
    program: &Op<'_>,
    sources: &Sources,
    home: PartitionId,
    time_max: Duration,
) -> Batch {
    let (mut plain, mut batch) = (Batch::new(), Batch::new());
    plain.push_op(program);
    batch.push_arg(&u64::try_from(time_max.as_millis()).unwrap_or(u64::MAX).to_le_bytes());
    batch.push(
        OpHead { partition: home, ..program.head },
        with_sources(&plain, sources).op(0).args.iter(),
    );
    batch
}

/// Returns the time limit of a batch if it is a [`request`].
#[inline]
pub fn time_max(batch: &Batch) -> Option<Duration> {
    let op = (batch.len() == 1 && is_call(batch.head(0))).then(|| batch.op(0))?;
    Some(Duration::from_millis(u64::from_le_bytes(op.args.get(0).try_into().ok()?)))
}

/// The result of a [`request`]. The program has had no effect unless it is answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LongOutcome<'a> {
    /// The program has this answer.
    Answered(&'a [u8]),
    /// It has reached the request's time limit.
    NeedsTime,
    /// It needs a key of another partition.
    NeedsLocks,
    /// It has lost its locks or its leader.
    Aborted,
}

impl LongOutcome<'_> {
    /// Interprets the replies to a [`request`].
    pub fn of(replies: &Replies) -> LongOutcome<'_> {
        match replies.result(0) {
            OpResult::Answered([NEEDS_TIME]) => LongOutcome::NeedsTime,
            OpResult::Answered([NEEDS_LOCKS]) => LongOutcome::NeedsLocks,
            OpResult::Answered(answer) => LongOutcome::Answered(answer),
            OpResult::NotLeader | OpResult::Deferred => LongOutcome::Aborted,
        }
    }
}

/// A long program at its leader. The caller gives it turns until it has ended.
pub struct LongRun {
    batch: Batch,
    program: Rc<Program>,
    /// The evaluator from which each run forks its own.
    evaluator: Evaluator,
    /// The run in progress, or `None` if the next turn starts one.
    run: Option<Coroutine<RunEnd>>,
    refreshes: u32,
    limits_check: LimitCheck,
    /// The commit of a run that has ended, with the run's commands.
    commit: Option<(LongCommit, CommandTally)>,
}

/// The facts about a long program that only its caller knows, at the start of a turn.
#[derive(Clone, Copy, Debug)]
pub struct TurnStatus {
    /// Whether the client may have given up. It must not find the program's writes appearing later.
    pub is_abandoned: bool,
    /// Whether the request's own time limit has passed.
    pub needs_time: bool,
    /// The status of the running call, once [`Turn::Running`] has reported that call.
    pub call: Option<CallStatus>,
}

/// The state that a run shares with its [`LongRun`].
struct Program {
    transaction: Transaction,
    is_transaction: bool,
    home: PartitionId,
    keys: RefCell<LongScript<Redis>>,
    /// The index of the running call.
    current: Cell<usize>,
    /// The answers of the calls that are skipped, by index.
    stopped: RefCell<BTreeMap<usize, Vec<u8>>>,
}

enum RunEnd {
    /// The program has run to its end.
    Done(Box<(LongCommit, CommandTally)>),
    /// A call has been stopped.
    Restart,
    NeedsLocks,
}

/// The state of a long program after a turn.
#[derive(Debug)]
pub enum Turn {
    /// The [current call](LongRun::current_call) can continue at once.
    Running,
    /// It waits for a lock or for the log.
    Waiting,
    /// It can continue at once, but no call is running. The time of the next call counts afresh.
    Between,
    /// It has ended, and has run these commands.
    Ended(Box<Executed>, CommandTally),
}

impl LongRun {
    /// Begins a [`request`].
    ///
    /// # Errors
    /// Returns the replies if `bucket` cannot run the request.
    pub fn begin(
        batch: Batch,
        bucket: &mut Bucket<Redis>,
        evaluator: &Evaluator,
    ) -> Result<LongRun, Box<Executed>> {
        let op = Op { args: batch.op(0).args.tail(1), ..batch.op(0) };
        let (home, is_transaction) = (op.head.partition, is_transaction(&op));
        let Some(transaction) = decode(&op) else {
            return Err(answered(batch, &[NEEDS_LOCKS]).into());
        };
        let mut declared = Vec::new();
        let mut declare = |table, key: &[u8], _| {
            if evaluator.slot_map.partition_of_key(table, key) == home {
                declared.push(LockKey::Key(table, key.to_vec()));
            }
        };
        visit_keys(&op, &mut declare);
        if transaction.watched.iter().any(|(id, _)| *id != home) {
            return Err(answered(batch, &[NEEDS_LOCKS]).into());
        }
        let watched = transaction.watched.iter();
        let watched = watched.map(|(_, one)| LockKey::Key(one.table, one.key.clone()));
        let access = Job::access(&transaction.calls);
        let Some(keys) = bucket.begin_script(home, access, declared.into_iter().chain(watched))
        else {
            return Err(aborted(batch).into());
        };
        let (keys, current, stopped) = (RefCell::new(keys), Cell::new(0), RefCell::default());
        let program =
            Rc::new(Program { transaction, is_transaction, home, keys, current, stopped });
        let (evaluator, limits_check) = (evaluator.fork(), LimitCheck::default());
        Ok(LongRun {
            batch,
            program,
            evaluator,
            run: None,
            refreshes: 0,
            limits_check,
            commit: None,
        })
    }

    /// Returns the call that is running, with its index.
    pub fn current_call(&self) -> (usize, Op<'_>) {
        let index = self.program.current.get();
        (index, self.program.transaction.calls.ops().op(index))
    }

    /// Calls [`Bucket::resume_table_reads`]. The caller must deliver the completed batches before the
    /// turn, which may reuse their slots.
    pub fn resume_table_reads(&self, bucket: &mut Bucket<Redis>, now: Now, out: &mut Outbox) {
        bucket.resume_table_reads(&self.program.keys.borrow(), now, out);
    }

    /// Returns the program's request, once a turn has proposed its commit.
    pub fn parked(&self) -> Option<Parked> {
        self.commit.as_ref()?.0.parked()
    }

    /// Takes one turn: enforces the limits, and runs a slice or a step of the commit.
    pub fn turn(
        &mut self,
        bucket: &mut Bucket<Redis>,
        (slice, status): (Slice, TurnStatus),
        now: Now,
        out: &mut Outbox,
    ) -> Turn {
        let may_abort = self.commit.as_ref().is_none_or(|(commit, _)| commit.may_abort());
        let progress = if status.is_abandoned && may_abort {
            TurnResult::Aborted
        } else if self.commit.is_some() {
            self.commit_step(bucket, now, out)
        } else if status.needs_time {
            TurnResult::Answered(vec![NEEDS_TIME])
        } else if status.call.is_some_and(|call| self.enforce_limits(call, bucket)) {
            TurnResult::Turn(Turn::Between)
        } else {
            self.run_slice(bucket, slice, now, out)
        };
        let (executed, tally) = match progress {
            TurnResult::Turn(turn) => return turn,
            TurnResult::Aborted => (aborted(take(&mut self.batch)), CommandTally::default()),
            TurnResult::Answered(answer) => {
                (answered(take(&mut self.batch), &answer), CommandTally::default())
            }
            TurnResult::Committed(executed, tally) => (executed, tally),
        };
        self.run = None;
        bucket.end_script(&self.program.keys.borrow(), out);
        Turn::Ended(Box::new(executed), tally)
    }

    /// Returns whether the running call has been stopped, without any effect.
    fn enforce_limits(&mut self, status: CallStatus, bucket: &mut Bucket<Redis>) -> bool {
        let error = match self.limits_check.check(status) {
            LimitAction::Continue => return false,
            LimitAction::MarkBusy => {
                bucket.mark_script_busy(&self.program.keys.borrow());
                return false;
            }
            LimitAction::Killed => KILLED.to_owned(),
            LimitAction::OutOfTime => timed_out(status.time_max),
        };
        let mut answer = Vec::new();
        Reply::new(&mut answer, false).error(&error);
        self.program.stopped.borrow_mut().insert(self.program.current.get(), answer);
        self.run = None;
        true
    }

    /// Runs the program for one slice, if it has the locks that it needs.
    fn run_slice(
        &mut self,
        bucket: &mut Bucket<Redis>,
        slice: Slice,
        now: Now,
        out: &mut Outbox,
    ) -> TurnResult {
        if !self.program.is_transaction
            && let Some(answer) = self.program.stopped.take().remove(&0)
        {
            return TurnResult::Answered(answer);
        }
        let status = bucket.begin_turn(&mut self.program.keys.borrow_mut(), now, out);
        match status {
            ScriptStatus::Ready => {}
            ScriptStatus::Waiting => return TurnResult::Turn(Turn::Waiting),
            ScriptStatus::Refused(refusal) => return TurnResult::refused(&refusal),
            ScriptStatus::Aborted => return TurnResult::Aborted,
        }
        if self.run.is_none() {
            let (program, evaluator) = (self.program.clone(), Box::new(self.evaluator.fork()));
            self.run = Coroutine::new(move |slices| program.run(evaluator, slices));
        }
        let end = self.run.as_mut().map(|run| run.resume(slice));
        bucket.end_turn(&mut self.program.keys.borrow_mut());
        let Some(end) = end else { return TurnResult::refused(&Refusal::Exhausted) };
        let Some(end) = end else { return TurnResult::Turn(Turn::Running) };
        self.run = None;
        match end {
            RunEnd::Restart => TurnResult::Turn(Turn::Running),
            RunEnd::NeedsLocks => TurnResult::Answered(vec![NEEDS_LOCKS]),
            RunEnd::Done(..)
                if self.refreshes < REFRESHES_MAX && self.program.keys.borrow().is_stale() =>
            {
                self.refreshes += 1;
                self.program.keys.borrow_mut().restart();
                TurnResult::Turn(Turn::Between)
            }
            RunEnd::Done(commit) => {
                self.commit = Some(*commit);
                TurnResult::Turn(Turn::Between)
            }
        }
    }

    fn commit_step(
        &mut self,
        bucket: &mut Bucket<Redis>,
        now: Now,
        out: &mut Outbox,
    ) -> TurnResult {
        let Some((commit, tally)) = &mut self.commit else { unreachable!("the run has ended") };
        match bucket.commit_step(&self.program.keys.borrow(), commit, &mut self.batch, now, out) {
            CommitStatus::Running => TurnResult::Turn(Turn::Between),
            CommitStatus::Waiting => TurnResult::Turn(Turn::Waiting),
            // The commit protocol reports the error of a transaction.
            CommitStatus::Refused(_) if self.program.is_transaction => {
                TurnResult::Answered(vec![NEEDS_LOCKS])
            }
            CommitStatus::Refused(refusal) => TurnResult::refused(&refusal),
            CommitStatus::Aborted => TurnResult::Aborted,
            CommitStatus::Ended(parked) => {
                TurnResult::Committed(Executed::Parked(parked), take(tally))
            }
        }
    }
}

/// The result of a turn's work. All but the first end the program.
enum TurnResult {
    Turn(Turn),
    /// The program has had no effect, and its sender may try again.
    Aborted,
    /// The program has had no effect, and has this answer.
    Answered(Vec<u8>),
    /// The program has proposed its commit.
    Committed(Executed, CommandTally),
}

impl TurnResult {
    fn refused(refusal: &Refusal) -> TurnResult {
        let mut answer = Vec::new();
        Redis::refuse(refusal, &mut answer);
        TurnResult::Answered(answer)
    }
}

impl Program {
    /// Runs all calls that are not stopped.
    fn run(&self, mut evaluator: Box<Evaluator>, mut slices: &Slices<'_>) -> RunEnd {
        let Transaction { calls, watched } = &self.transaction;
        if !watched.iter().all(|(_, key)| self.keys.borrow().is_unchanged(key)) {
            let commit = LongCommit::new(take_effects(&mut evaluator), vec![WATCH_FAILED]);
            return RunEnd::Done(Box::new((commit, CommandTally::default())));
        }
        evaluator.workspace.divide_effects();
        evaluator.interpreter.defer_collection();
        let pace = Pace { slices, items: Cell::new(0) };
        let mut source = WaitingSource { keys: &self.keys, pace: &pace, table_reply: Vec::new() };
        let (mut tally, mut answers) = (CommandTally::default(), vec![EXECUTED]);
        for (index, call) in calls.ops().iter().enumerate() {
            let mut answer = self.stopped.borrow().get(&index).cloned().unwrap_or_default();
            if answer.is_empty() {
                self.current.set(index);
                match evaluator.run(&call, calls.text(index), &mut source, &mut slices, &mut answer)
                {
                    Ok(CallOutcome::Executed) => {}
                    Ok(CallOutcome::Refused) => {
                        self.stopped.borrow_mut().insert(index, answer);
                        return RunEnd::Restart;
                    }
                    Err(_) => return RunEnd::NeedsLocks,
                }
                evaluator.buffers.tally.iter().for_each(|(spec, counts)| tally.add(spec, counts));
            }
            if !self.is_transaction {
                answers = answer;
                break;
            }
            push_length_prefixed(&answer, &mut answers);
            // Only the path with locks can abort all calls for lack of memory.
            let bytes = answers.len() + evaluator.workspace.growth().total();
            if split_answer(&answer).0.starts_with(b"-OOM")
                || bytes > meter::grant()
                || slices.is_late(false)
            {
                return RunEnd::NeedsLocks;
            }
        }
        // Freeing a million strings or keys at once would stall the thread as much as writing them.
        evaluator.interpreter.collect_garbage(&|| { slices }.is_late(false));
        let (age_ms, growth) = (self.keys.borrow().age_ms(), evaluator.workspace.growth());
        evaluator
            .workspace
            .postpone_ttls(age_ms, self.home, &mut source, &|| _ = pace.is_stopped());
        let effects = ScriptEffects { growth, ..take_effects(&mut evaluator) };
        while evaluator.workspace.drop_next_copy() && !pace.is_stopped() {}
        RunEnd::Done(Box::new((LongCommit::new(effects, answers), tally)))
    }
}

fn take_effects(Evaluator { workspace, .. }: &mut Evaluator) -> ScriptEffects {
    let (ops, breaks) = workspace.take_divided_effects();
    ScriptEffects { ops, breaks, growth: workspace.growth(), adds_data: workspace.adds_data() }
}

/// The pauses of work that handles many small items outside the Lua interpreter.
struct Pace<'a> {
    slices: &'a Slices<'a>,
    items: Cell<usize>,
}

impl Pace<'_> {
    /// Counts an item, and pauses if the slice is over. Returns whether the run must stop.
    #[inline]
    fn is_stopped(&self) -> bool {
        self.items.set(self.items.get() + 1);
        self.items.get().is_multiple_of(ITEMS_PER_CLOCK_CHECK) && { self.slices }.is_late(false)
    }
}

/// The keys of a long script, as a source that pauses the run until it has each lock.
struct WaitingSource<'a> {
    keys: &'a RefCell<LongScript<Redis>>,
    pace: &'a Pace<'a>,
    table_reply: Vec<u8>,
}

impl WaitingSource<'_> {
    #[inline]
    fn wait_for(&self, open: impl Fn(&mut LongScript<Redis>) -> Option<Millis>) -> Option<Millis> {
        loop {
            let timestamp = open(&mut self.keys.borrow_mut());
            if timestamp.is_some() || !self.keys.borrow().must_wait() || !self.pace.slices.pause() {
                return timestamp;
            }
        }
    }
}

impl KeySource for WaitingSource<'_> {
    fn open(&mut self, partition: PartitionId, key: KeyRef<'_>) -> Option<Millis> {
        // A single step may open millions of keys, as the postponement of TTLs does.
        if self.pace.is_stopped() {
            return None;
        }
        self.wait_for(|keys| keys.open(partition, key))
    }

    fn snapshot(&mut self, partition: PartitionId, key: KeyRef<'_>) -> Option<HeldValue> {
        self.keys.borrow_mut().snapshot(partition, key)
    }

    fn is_held(&self, partition: PartitionId) -> bool {
        self.keys.borrow().is_held(partition)
    }

    fn read(&mut self, op: &Op<'_>, key: KeyRef<'_>, reply: &mut Vec<u8>) -> bool {
        self.keys.borrow_mut().read(op, key, reply)
    }

    fn memory_refusal(&self, table: TableIndex) -> Option<Refusal> {
        self.keys.borrow().memory_refusal(table)
    }

    fn open_whole(&mut self, partition: PartitionId) -> Option<Millis> {
        self.wait_for(|keys| keys.open_whole(partition))
    }

    fn read_table(&mut self, op: &Op<'_>) -> Option<&[u8]> {
        self.table_reply = self.keys.borrow_mut().read_table(op)?.to_vec();
        Some(&self.table_reply)
    }
}

/// Returns a program as a transaction, with the sources that its calls carry. A script call becomes
/// the only call.
fn decode(program: &Op<'_>) -> Option<Transaction> {
    let mut transaction = match is_transaction(program) {
        true => Transaction::decode(program, &Sources::new())?,
        false => Transaction { calls: CallList::default(), watched: Vec::new() },
    };
    let CallList { ops, sources, .. } = &mut transaction.calls;
    if !is_transaction(program) {
        ops.push_op(program);
    }
    for call in ops.iter() {
        sources
            .entry(ScriptCall::read(&call)?.sha)
            .or_insert_with(|| ScriptCall::text(&call).into());
    }
    (!ops.is_empty()).then_some(transaction)
}

fn answered(batch: Batch, answer: &[u8]) -> Executed {
    let mut replies = Replies::default();
    replies.push(answer);
    Executed::Done(batch, replies)
}

fn aborted(batch: Batch) -> Executed {
    let mut replies = Replies { not_leader: vec![0], ..Replies::default() };
    replies.end();
    Executed::Done(batch, replies)
}
