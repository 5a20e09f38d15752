//! A `MULTI` as a program: its plan, its form as one operation, and its answer.
//!
//! `EXEC` [compiles](compile) the queue into *calls* (data commands and scripts), which commit
//! together, and [`Step`]s, which say where each element of the reply comes from. For example,
//! `MULTI; SET a 1; PUBLISH c m; EXEC` has one call, and runs `PUBLISH` after the commit.
//!
//! The calls travel to a leader as one operation. It has the opcode of a script call, but its first
//! argument is a single byte, which is 1 if all calls name their keys. Each watched key adds two
//! arguments:
//!
//! ```text
//! arguments: | 0 or 1 | the encoded calls | table, 1 | partition, 4 | version, 8 | watched key | ..
//! ```
//!
//! However the calls run, their *answer* has the same form: a tag, and each call's reply with its
//! length. [`elements`] combines it with the steps.

use super::call::{
    CallList, EXECUTED, ScriptCall, Sources, WATCH_FAILED, push_length_prefixed, split_answer,
    split_length_prefixed,
};
use super::job::Job;
use crate::script::Script;
use quorate_base::ids::{PartitionId, TableIndex};
use quorate_batch::encoded_ops::EncodedOps;
use quorate_batch::machine::StateMachine;
use quorate_batch::{Batch, Op, OpHead, Replies};
use quorate_commands::argv::{Argv, ArgvBuf};
use quorate_commands::client::Client;
use quorate_commands::commit_plan::{CommitPlan, ReplyLayouts};
use quorate_commands::plan::RoutingContext;
use quorate_commands::reply::Reply;
use quorate_commands::scripts::{CALL, READ_ONLY_CALL, ScriptCommand};
use quorate_commands::spec::{Run, Spec};
use quorate_commands::stats::NodeStats;
use quorate_commands::transaction::{Queue, Queued};
use quorate_commands::{CommandResult, Redis};
use quorate_store::tables::Access;
use quorate_txn::protocol::{TxnRequest, Watched};

/// The reply to an `EXEC` whose outcome is unknown.
pub const UNKNOWN: &[u8] =
    b"-UNKNOWN a node was lost during the transaction: it was applied in full or not at all\r\n";

/// The atomic part of a `MULTI`.
#[derive(Debug)]
pub struct Transaction {
    /// The data commands and script calls, in order.
    pub calls: CallList,
    /// The keys that must be unchanged, each with the partition that checks it.
    pub watched: Vec<(PartitionId, Watched)>,
}

/// The source of a queued command's reply.
#[derive(Debug)]
pub enum Step {
    /// The encoded reply is already known.
    Known(Vec<u8>),
    /// The reply is that of the next call.
    Call,
    /// The Session runs the command after the commit.
    Later(&'static Spec, ArgvBuf),
}

/// The result of looking up a queued command in the catalog: the script to call, or the command's
/// encoded reply.
pub type Lookup = Result<Script, Vec<u8>>;

/// Returns whether a command in a queue with scripts needs a [`Lookup`]. `SCRIPT LOAD` does,
/// because a later call may use its script.
pub fn needs_lookup(spec: &Spec) -> bool {
    matches!(spec.run, Run::Script(ScriptCommand::Call(_) | ScriptCommand::Load))
}

/// Appends a queue's calls to `calls`, and returns the steps of its reply.
///
/// `lookups` has one element for each command that [needs one](needs_lookup), or none if the queue
/// calls no script. `chance` returns the time and the random seed of the next call.
///
/// # Errors
/// Returns the reply to `EXEC` if it must run none of the commands. `calls` is then empty.
pub fn compile(
    queue: Queue,
    lookups: Vec<Lookup>,
    (client, stats, place): (&Client, &NodeStats, &RoutingContext<'_>),
    chance: &dyn Fn() -> (u64, u64),
    calls: &mut CallList,
) -> CommandResult<Vec<Step>> {
    let (mut steps, mut lookups) = (Vec::with_capacity(queue.count()), lookups.into_iter());
    let known = |result: CommandResult| {
        let mut reply = Vec::new();
        match result {
            Ok(()) => Reply::new(&mut reply, false).ok(),
            Err(error) => Reply::new(&mut reply, false).error(&error),
        }
        Step::Known(reply)
    };
    let classified = queue.classify(client, stats, place, |queued, spec, args, place| {
        let lookup = needs_lookup(spec).then(|| lookups.next()).flatten();
        steps.push(match (queued, lookup, spec.data(), spec.callee()) {
            (_, Some(Err(reply)), ..) => Step::Known(reply),
            (Queued::Call, Some(Ok(script)), _, Some(callee)) => calls
                .push((spec, callee), args.argv(), &script, place, chance())
                .map_or_else(|error| known(Err(error)), |()| Step::Call),
            (Queued::Data, _, Some(data), _) => {
                calls.push_command((spec, &data), args.argv(), place, chance().1);
                Step::Call
            }
            (Queued::Answered(result), ..) => known(result),
            (Queued::Later, ..) => Step::Later(spec, args),
            (Queued::Call | Queued::Data, ..) => {
                unreachable!("each call has a lookup or an opcode")
            }
        });
    });
    classified.map(|()| steps).inspect_err(|_| calls.ops.clear())
}

/// The way in which the commit protocol runs a transaction whose calls name their keys.
#[derive(Debug)]
pub enum Commit {
    /// The Coordinator runs the request. [`write_merged`] then builds the answer.
    Request(TxnRequest, ReplyLayouts),
    /// The answer is known without asking any partition.
    Answered(Vec<u8>),
}

impl Transaction {
    /// Returns whether the keys of all calls are known before they run. That is not so for a
    /// script, or for a command that reads a whole table.
    pub fn names_keys(&self) -> bool {
        self.calls.ops().iter().all(|call| {
            ScriptCall::command(&call)
                .is_some_and(|(spec, ..)| !quorate_commands::transaction::reads_whole_table(spec))
        })
    }

    /// Plans a transaction that [names its keys](Self::names_keys) for the current partitions.
    pub fn plan(&self, place: &RoutingContext<'_>) -> Commit {
        // The children of a split or merge do not know the versions of watched keys.
        if self.watched.iter().any(|(id, _)| place.slot_map.is_replaced(*id)) {
            return Commit::Answered(vec![WATCH_FAILED]);
        }
        let (mut plan, mut args) = (CommitPlan::default(), ArgvBuf::default());
        for call in self.calls.ops().iter() {
            let Some((spec, data, _)) = ScriptCall::command(&call) else {
                unreachable!("a transaction that names its keys has only commands")
            };
            let place = RoutingContext { table: call.head.table, resp3: call.head.resp3, ..*place };
            plan.push(spec, data, argv_of(&call, &mut args), &place);
        }
        let mut answer = Vec::new();
        match plan.finish(&self.watched, place.slot_map) {
            Ok((work, layouts)) if !work.parts.is_empty() => return Commit::Request(work, layouts),
            Ok((_, layouts)) => write_merged(&layouts, &[], &mut answer),
            Err(error) => Reply::new(&mut answer, false).error(&error),
        }
        Commit::Answered(answer)
    }

    /// Passes the transaction's operation to `push`.
    pub(super) fn encode(
        &self,
        partition: PartitionId,
        push: impl FnOnce(OpHead, &mut dyn Iterator<Item = &[u8]>),
    ) {
        let mut calls = Vec::new();
        self.calls.ops().encode(&mut calls);
        let versions = self.watched.iter().map(|(id, Watched { table, version, .. })| {
            [&[u8::from(*table)][..], &id.0.to_le_bytes(), &version.to_le_bytes()].concat()
        });
        let versions: Vec<Vec<u8>> = versions.collect();
        let watched = versions.iter().zip(&self.watched);
        let code = if Job::access(&self.calls) == Access::Write { CALL } else { READ_ONLY_CALL };
        let table = self.calls.ops().heads().next().map(|head| head.table).unwrap_or_default();
        push(
            OpHead { table, ..OpHead::without_keys(code, partition) },
            &mut [&[u8::from(self.names_keys())][..], &calls]
                .into_iter()
                .chain(watched.flat_map(|(version, (_, key))| [&version[..], &key.key])),
        );
    }

    /// Decodes a transaction's operation. Returns `None` if it is malformed.
    pub fn decode(op: &Op<'_>, sources: &Sources) -> Option<Transaction> {
        let watched = (2..op.args.len()).step_by(2).map(|at| {
            let (table, rest) = op.args.get(at).split_first()?;
            let (partition, version) = rest.split_first_chunk()?;
            let (table, key) = (TableIndex::new(*table)?, op.args.get(at + 1).to_vec());
            let version = u64::from_le_bytes(version.try_into().ok()?);
            Some((PartitionId(u32::from_le_bytes(*partition)), Watched { table, key, version }))
        });
        let watched = watched.collect::<Option<_>>()?;
        Some(Transaction { calls: CallList::of(calls_of(op)?, sources), watched })
    }
}

/// Returns the request of a command call, which it builds in `buffer`.
pub(super) fn argv_of<'a>(call: &Op<'_>, buffer: &'a mut ArgvBuf) -> Argv<'a> {
    buffer.clear();
    ScriptCall::arguments(call).iter().for_each(|arg| buffer.push(arg));
    buffer.argv()
}

/// Returns whether a program is a transaction, rather than one script call.
#[inline]
pub fn is_transaction(program: &Op<'_>) -> bool {
    program.args.get(0).len() == 1
}

/// Returns whether a program is a transaction that [names its keys](Transaction::names_keys).
#[inline]
pub fn names_keys(program: &Op<'_>) -> bool {
    program.args.get(0) == [1]
}

/// Decodes the calls of a transaction's operation.
pub(super) fn calls_of(op: &Op<'_>) -> Option<Batch> {
    EncodedOps::read(op.args.get(1), 0)?.to_batch().ok()
}

/// Visits the keys that a program names or declares, each with whether it may be written.
pub fn visit_keys(program: &Op<'_>, visit: &mut dyn FnMut(TableIndex, &[u8], bool)) {
    let mut visit_call = |call: Op<'_>| {
        let writes = call.head.code == CALL;
        match ScriptCall::command(&call) {
            Some((.., op)) => Redis::keys(&op, &mut |table, key| visit(table, key, writes)),
            None => ScriptCall::declared(&call).for_each(|key| visit(call.head.table, key, writes)),
        }
    };
    match is_transaction(program) {
        true => calls_of(program).unwrap_or_default().iter().for_each(visit_call),
        false => visit_call(*program),
    }
}

/// Appends the answer of a transaction whose calls have given these `answers`.
pub fn write_executed(answers: &Replies, out: &mut Vec<u8>) {
    out.push(EXECUTED);
    (0..answers.len()).for_each(|index| push_length_prefixed(answers.get(index), out));
}

/// Appends the answer of a [`Commit::Request`], given the replies of its parts.
pub fn write_merged(layouts: &ReplyLayouts, replies: &[Replies], out: &mut Vec<u8>) {
    out.push(EXECUTED);
    for (layout, resp3) in layouts {
        let start = out.len() + size_of::<u32>();
        out.resize(start, 0);
        match layout {
            Ok(layout) => layout.merge(replies, &mut Reply::new(out, *resp3)),
            Err(error) => Reply::new(out, false).error(error),
        }
        let length = (out.len() - start) as u32;
        out[start - size_of::<u32>()..start].copy_from_slice(&length.to_le_bytes());
    }
}

/// Returns the encoded notices in the answer of a script call or of a transaction.
pub fn notices_of(answer: &[u8]) -> Vec<u8> {
    let [EXECUTED, answers @ ..] = answer else { return split_answer(answer).1.to_vec() };
    let (mut rest, mut notices) = (answers, Vec::new());
    while let Some((answer, behind)) = split_length_prefixed(rest) {
        notices.extend_from_slice(split_answer(answer).1);
        rest = behind;
    }
    notices
}

/// Appends the answer of a transaction that has not run, because a watched key has changed.
pub fn write_watch_failed(out: &mut Vec<u8>) {
    out.push(WATCH_FAILED);
}

/// One element of the reply to `EXEC`.
#[derive(Debug)]
pub enum ReplyElement<'a> {
    /// An encoded reply.
    Reply(&'a [u8]),
    /// A command that the Session must run now.
    Later(&'static Spec, Argv<'a>),
}

/// Returns the elements of the reply to `EXEC`, and appends its scripts' notices to `notices`.
///
/// # Errors
/// Returns the whole reply if the transaction has not committed, or its outcome is unknown.
pub fn elements<'a>(
    steps: &'a [Step],
    answer: &'a [u8],
    resp3: bool,
    notices: &mut Vec<u8>,
) -> Result<impl Iterator<Item = ReplyElement<'a>> + use<'a>, &'a [u8]> {
    let mut rest = match answer {
        [EXECUTED, answers @ ..] => answers,
        [WATCH_FAILED] => return Err(if resp3 { b"_\r\n" } else { b"*-1\r\n" }),
        [b'-', error @ ..] if !error.starts_with(b"UNKNOWN") => return Err(answer),
        _ => return Err(UNKNOWN),
    };
    let answers = std::iter::from_fn(move || {
        let answer;
        (answer, rest) = split_length_prefixed(rest)?;
        Some(split_answer(answer))
    });
    // The answer may come from a peer.
    if answers.clone().count() != steps.iter().filter(|step| matches!(step, Step::Call)).count() {
        return Err(UNKNOWN);
    }
    answers.clone().for_each(|(_, more)| notices.extend_from_slice(more));
    let mut replies = answers.map(|(reply, _)| reply);
    Ok(steps.iter().map(move |step| match step {
        Step::Known(reply) => ReplyElement::Reply(reply),
        Step::Call => ReplyElement::Reply(replies.next().unwrap_or_default()),
        Step::Later(spec, args) => ReplyElement::Later(spec, args.argv()),
    }))
}

/// Appends the reply to an `EXEC` that has no step after its commit. A failed `WATCH` gives the nil
/// of RESP2.
pub fn write_reply(steps: &[Step], answer: &[u8], notices: &mut Vec<u8>, out: &mut Vec<u8>) {
    let all = match elements(steps, answer, false, notices) {
        Ok(all) => all,
        Err(reply) => return out.extend_from_slice(reply),
    };
    Reply::new(out, false).array(steps.len());
    for element in all {
        let ReplyElement::Reply(reply) = element else {
            unreachable!("a transaction with a later step runs alone")
        };
        out.extend_from_slice(reply);
    }
}
