//! A `MULTI` that calls scripts, as one operation for a leader that has all its keys.
//!
//! The leader runs all *calls* (scripts and plain commands) of the `MULTI` as if they were one
//! script. They therefore commit or are undone together, and need no locks. If the leader cannot
//! complete them, the `MULTI` is retried under locks.
//!
//! The operation has the opcode of a script call, but its first argument is empty. Each watched key
//! adds two arguments:
//!
//! ```text
//! arguments: | empty | the encoded calls | table (1 byte), version (8 bytes) | watched key | ..
//! ```

use super::call::{
    CallList, CallResult, EXECUTED, NEEDS_TEXT, ScriptCall, WATCH_FAILED, push_length_prefixed,
    split_length_prefixed,
};
use super::job::Job;
use super::tally::CommandTally;
use super::{Evaluator, RetryReason, RunContext};
use crate::evaluator::CallOutcome;
use quorate_base::ids::{PartitionId, TableIndex, TableSet};
use quorate_batch::encoded_ops::EncodedOps;
use quorate_batch::source::KeySource;
use quorate_batch::{Batch, Op, OpHead, OpResult, Replies};
use quorate_commands::Redis;
use quorate_commands::scripts::{CALL, READ_ONLY_CALL};
use quorate_partition::bucket::InPlace;
use quorate_store::tables::Access;
use quorate_txn::protocol::Watched;
use std::collections::BTreeSet;

/// The size in bytes above which a transaction runs under locks. A request is copied several times
/// on its way.
const REQUEST_BYTES_MAX: usize = 4 << 20;

/// Returns the request that runs a transaction in `table` on the leader of `partition`. It includes
/// each script's source once if `with_text` is set. Returns `None` if the request would be too
/// large.
pub fn request(
    (partition, table): (PartitionId, TableIndex),
    calls: &CallList,
    watched: &[(PartitionId, Watched)],
    with_text: bool,
) -> Option<Batch> {
    let (mut inner, mut encoded, mut batch) = (Batch::new(), Vec::new(), Batch::new());
    let (mut sent, mut bytes) = (BTreeSet::new(), calls.ops().bytes());
    for (index, op) in calls.ops().iter().enumerate() {
        let needs_text =
            with_text && ScriptCall::read(&op).is_some_and(|call| sent.insert(call.sha));
        let text = if needs_text { calls.text(index) } else { b"" };
        bytes += text.len();
        if bytes > REQUEST_BYTES_MAX {
            return None;
        }
        CallList::push_with_source(&op, text, &mut inner);
    }
    inner.encode(&mut encoded);
    batch.push_arg(b"");
    batch.push_arg(&encoded);
    for (_, Watched { table, key, version }) in watched {
        batch.push_arg(&[&[u8::from(*table)][..], &version.to_le_bytes()].concat());
        batch.push_arg(key);
    }
    let code = if Job::access(calls) == Access::Write { CALL } else { READ_ONLY_CALL };
    batch.push(OpHead { table, ..OpHead::without_keys(code, partition) }, []);
    Some(batch)
}

/// The result of a [`request`].
#[derive(Debug)]
pub enum TransactionResult {
    /// The transaction has committed, with one answer for each call.
    Executed(Replies),
    /// A watched key has changed.
    WatchFailed,
    /// The leader was lost, and may have committed the transaction.
    Unknown,
    /// Nothing has run, because the leader lacks the source of a script.
    NeedsText,
    /// The transaction has had no effect, and must run under locks.
    NeedsLocks,
}

impl TransactionResult {
    /// Decodes the replies to a [`request`] with `count` calls.
    pub fn read(replies: &Replies, count: usize) -> TransactionResult {
        match replies.result(0) {
            OpResult::Answered([EXECUTED, encoded @ ..]) => {
                let (mut answers, mut rest) = (Replies::with_capacity(count), encoded);
                while let Some((answer, after)) = split_length_prefixed(rest) {
                    answers.push(answer);
                    rest = after;
                }
                match answers.len() == count {
                    true => TransactionResult::Executed(answers),
                    false => TransactionResult::Unknown,
                }
            }
            OpResult::Answered([WATCH_FAILED]) => TransactionResult::WatchFailed,
            OpResult::Answered([NEEDS_TEXT]) => TransactionResult::NeedsText,
            OpResult::Answered(error) if error.starts_with(b"-UNKNOWN") => {
                TransactionResult::Unknown
            }
            _ => TransactionResult::NeedsLocks,
        }
    }
}

/// Returns whether a call is the operation of a [`request`].
#[inline]
pub(super) fn is_transaction(op: &Op<'_>) -> bool {
    op.args.get(0).is_empty()
}

/// Decodes the calls and the watched keys of a [`request`].
fn decode(op: &Op<'_>) -> Option<(Batch, Vec<Watched>)> {
    let calls = EncodedOps::read(op.args.get(1), 0)?.to_batch().ok()?;
    let watched = (2..op.args.len()).step_by(2).map(|at| {
        let (table, version) = op.args.get(at).split_first()?;
        let (table, key) = (TableIndex::new(*table)?, op.args.get(at + 1).to_vec());
        Some(Watched { table, key, version: u64::from_le_bytes(version.try_into().ok()?) })
    });
    Some((calls, watched.collect::<Option<_>>()?))
}

impl Evaluator {
    /// Runs the calls of a transaction, and appends the result to `replies`. As after
    /// [`Evaluator::run`], the effects stay in the workspace. Returns the tables in which the calls
    /// have started, which differ after a `SELECT`.
    ///
    /// Returns an error if the transaction must be retried, usually under locks. Only that path can
    /// undo a single call that exceeds a limit, or abort all calls for lack of memory. It also
    /// takes over if the replies are large or the time runs out.
    #[inline(never)]
    pub(super) fn run_transaction(
        &mut self,
        op: &Op<'_>,
        site: &mut InPlace<'_, Redis>,
        context: &mut dyn RunContext,
        replies: &mut Replies,
    ) -> Result<TableSet, RetryReason> {
        let has_memory = site.memory_refusal(op.head.table).is_none();
        let (calls, watched) = decode(op).filter(|_| has_memory).ok_or(RetryReason::MissingKeys)?;
        for key in &watched {
            if !site.is_unchanged(key).ok_or(RetryReason::MissingKeys)? {
                self.buffers.tally.clear();
                replies.bytes.push(WATCH_FAILED);
                return Ok(TableSet::default());
            }
        }
        let (mut tally, mut answer) = (CommandTally::default(), Vec::new());
        replies.bytes.push(EXECUTED);
        for call in calls.iter() {
            answer.clear();
            let outcome = self.run(&call, ScriptCall::text(&call), site, context, &mut answer)?;
            let lacks_memory = matches!(CallResult::read(&answer), CallResult::Reply(reply, _) if reply.starts_with(b"-OOM"));
            if outcome == CallOutcome::Refused
                || lacks_memory
                || replies.bytes.len() + answer.len() > site.reply_bytes_max()
                || context.is_late(false)
            {
                return Err(RetryReason::TimedOut);
            }
            push_length_prefixed(&answer, &mut replies.bytes);
            self.buffers.tally.iter().for_each(|(spec, counts)| tally.add(spec, counts));
        }
        self.buffers.tally = tally;
        Ok(calls.heads().map(|head| head.table).collect())
    }
}
