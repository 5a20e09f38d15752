//! Adds a connection's programs to its round of pipelined commands, and turns their answers into
//! replies.
//!
//! A program is an operation like any other, so the round's [`InFlight`] orders it. A transaction
//! that names its keys waits only for the commands on those keys. A script may access any key, so
//! it waits for all earlier commands, and all later ones wait for it. Within one partition nothing
//! has to wait, because the leader executes a batch in order:
//!
//! ```text
//! SET {q}a 1                     ─┐
//! MULTI; INCR {q}n; EXEC          ├─ one batch, and one log entry
//! EVAL .. 1 {q}a                 ─┘
//! GET b                          ─── another partition: waits for the script
//! ```
//!
//! Scripts on partitions 1, 2 and 1 would thus take three commits in turn. They run as one
//! transaction under locks instead, if this node has a replica of both partitions.

use super::call::{
    CallList, NEEDS_LOCKS, NEEDS_TEXT, NEEDS_TIME, ScriptCall, Sources, is_call, split_answer,
};
use super::route::{ProgramRoutes, Site};
use super::transaction::{self, Step, Transaction, calls_of, is_transaction, names_keys};
use quorate_base::ids::PartitionId;
use quorate_batch::in_flight::{InFlight, op_keys, pipeline_key};
use quorate_batch::{Batch, Op, OpHead, OpResult, Replies};
use quorate_commands::Redis;
use quorate_commands::argv::Argv;
use quorate_commands::spec::{self, Run, Spec};
use quorate_store::tables::KeyHasher;
use quorate_txn::protocol::Watched;
use std::collections::BTreeSet;

/// The programs of one round. The value is reused, to keep its buffers.
#[derive(Debug, Default)]
pub struct Schedule {
    /// The calls of the program that is added next, and the sources of all programs.
    pub calls: CallList,
    /// The encoded notices of the answered programs, which the Session must take and process.
    pub notices: Vec<u8>,
    programs: Vec<Scheduled>,
    /// The number of programs whose answers have been collected.
    answered: usize,
    /// The site of the last script, and the positions of the consecutive scripts that share it.
    last_scripts: Option<(Site, std::ops::Range<usize>)>,
}

/// A program in a round.
#[derive(Debug)]
struct Scheduled {
    /// The program's position among the round's commands.
    position: usize,
    /// The client's command, such as `EVALSHA` or `EXEC`.
    spec: &'static Spec,
    /// The steps of a transaction, or `None` for a script call.
    steps: Option<Vec<Step>>,
}

impl Schedule {
    /// Returns whether the round has no program.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.programs.is_empty()
    }

    /// Returns the command of each program, in order.
    pub fn specs(&self) -> impl ExactSizeIterator<Item = &'static Spec> {
        self.programs.iter().map(|program| program.spec)
    }

    /// Returns the sources of the round's scripts.
    pub fn sources(&self) -> &Sources {
        &self.calls.sources
    }

    /// Adds the only call in [`Schedule::calls`] to the round.
    pub fn add_script(
        &mut self,
        spec: &'static Spec,
        routes: &ProgramRoutes<'_>,
        round: &mut InFlight,
    ) {
        let (call, position) = (self.calls.ops.op(0), round.len());
        let (mut site, mut first) = (routes.of_script(&call), position);
        if let Some((last, run)) = self.last_scripts.take().filter(|(_, run)| run.end == position) {
            if site != last && routes.suits_locks(site) && routes.suits_locks(last) {
                site = Site::Locks;
                if last != Site::Locks {
                    let (lane, partition) = routes.address(site);
                    round.reroute_last(run.len(), lane, partition);
                }
            }
            if site == last {
                first = run.start;
            }
        }
        let (lane, partition) = routes.address(site);
        round.op(lane, OpHead { partition, ..call.head }, call.args.iter());
        round.note_script();
        self.calls.ops.clear();
        self.last_scripts = Some((site, first..position + 1));
        self.programs.push(Scheduled { position, spec, steps: None });
    }

    /// Makes a transaction of [`Schedule::calls`], and adds it to the round. Returns the
    /// transaction instead if it needs the commit protocol. The caller must then add it as the
    /// round's next command.
    pub fn add_transaction(
        &mut self,
        (spec, steps): (&'static Spec, Vec<Step>),
        watched: Vec<(PartitionId, Watched)>,
        routes: &ProgramRoutes<'_>,
        round: &mut InFlight,
    ) -> Option<Transaction> {
        self.programs.push(Scheduled { position: round.len(), spec, steps: Some(steps) });
        let calls = CallList::of(std::mem::take(&mut self.calls.ops), &Sources::new());
        let transaction = Transaction { calls, watched };
        let mut home = routes.home_of(&transaction);
        if transaction.names_keys() {
            // Without an undo log, or after a `WATCH`, a leader runs a program on copies of its
            // keys. The commit protocol needs no copy of a large value.
            home = home.filter(|id| (routes.route_of)(*id).is_logged);
            if home.is_none() || !transaction.watched.is_empty() {
                return Some(transaction);
            }
        } else {
            round.note_script();
        }
        let (lane, partition) = routes.address(home.map_or(Site::Locks, Site::Leader));
        transaction.encode(partition, |head, args| round.op(lane, head, args));
        self.calls.ops = transaction.calls.ops;
        self.calls.ops.clear();
        None
    }

    /// If the round's command at `position` is a program, appends its reply to `out` and returns
    /// its command. Positions must ascend, and no transaction may have a step after its commit.
    pub fn write_reply(
        &mut self,
        position: usize,
        answer: &[u8],
        out: &mut Vec<u8>,
    ) -> Option<&'static Spec> {
        let program = self.programs.get(self.answered).filter(|next| next.position == position)?;
        self.answered += 1;
        let Some(steps) = &program.steps else {
            let (reply, notices) = split_answer(answer);
            out.extend_from_slice(reply);
            self.notices.extend_from_slice(notices);
            return Some(program.spec);
        };
        transaction::write_reply(steps, answer, &mut self.notices, out);
        Some(program.spec)
    }

    /// Removes the steps of the last transaction, for a caller that builds the reply itself.
    pub fn take_steps(&mut self) -> Vec<Step> {
        self.programs.last_mut().and_then(|program| program.steps.take()).unwrap_or_default()
    }

    /// Removes all programs, and frees the buffers whose capacity exceeds `retained` bytes.
    pub fn clear(&mut self, retained: usize) {
        let programs = self.programs.capacity() * size_of::<Scheduled>();
        if self.calls.ops.capacity() + programs > retained {
            return *self = Schedule::default();
        }
        self.calls.ops.clear();
        self.calls.sources.clear();
        self.programs.clear();
        (self.answered, self.last_scripts) = (0, None);
    }
}

/// Appends the pipeline hashes of the keys of an operation or program. Returns false if it may
/// access other keys too.
pub fn keys_of(op: &Op<'_>, hasher: KeyHasher, keys: &mut Vec<u64>) -> bool {
    if !is_call(op.head) {
        return op_keys::<Redis>(op, hasher, keys);
    }
    if names_keys(op) {
        transaction::visit_keys(op, &mut |table, key, _| {
            keys.push(pipeline_key(hasher, table, key));
        });
    }
    names_keys(op)
}

/// Returns the replies of the lane without a Bucket, which declines the first program of a batch.
pub fn declined() -> Replies {
    let mut replies = Replies::default();
    replies.push(&[NEEDS_LOCKS]);
    replies
}

/// Returns whether the operation at `index` is a program that has had no effect, and that must run
/// as a transaction of the commit protocol, or as a [long](crate::long) program.
///
/// That includes a `MULTI` whose leader was deposed, but only at the end of its batch. A later
/// operation may have run, and the retry would follow it.
#[inline]
pub fn is_declined(batch: &Batch, index: usize, answer: &[u8]) -> bool {
    match answer {
        [NEEDS_LOCKS | NEEDS_TIME] => is_call(batch.head(index)),
        [b'-', error @ ..] if index + 1 == batch.len() && is_call(batch.head(index)) => {
            is_transaction(&batch.op(index)) && error.starts_with(b"TRYAGAIN")
        }
        _ => false,
    }
}

/// Returns whether a leader has declined a program only because it runs long.
pub fn needs_time(result: OpResult<'_>) -> bool {
    result == OpResult::Answered(&[NEEDS_TIME])
}

/// Marks the programs whose Bucket lacks a source as deferred. Returns whether there are any. The
/// lane's next batch must then be sent [`with_sources`].
pub fn defer_uncompiled(batch: &Batch, replies: &mut Replies) -> bool {
    let lacks_text = |index: usize| {
        is_call(batch.head(index)) && replies.result(index) == OpResult::Answered(&[NEEDS_TEXT])
    };
    if !(0..replies.len().min(batch.len())).any(lacks_text) {
        return false;
    }
    let results = (0..batch.len()).map(|index| match lacks_text(index) {
        true => OpResult::Deferred,
        false => replies.result(index),
    });
    // The replies only shrink, so none exceeds the limit.
    *replies = Replies { needed: replies.needed, ..Replies::gather(results, |_, _| {}) };
    true
}

/// Returns a copy of a batch in which the first call of each script carries its source.
pub fn with_sources(batch: &Batch, sources: &Sources) -> Batch {
    let mut sent = BTreeSet::new();
    let mut push_call = |call: &Op<'_>, out: &mut Batch| {
        let sha = ScriptCall::read(call).map(|call| call.sha).filter(|sha| sent.insert(*sha));
        let text = sha.and_then(|sha| sources.get(&sha)).map_or(&[][..], |text| text);
        CallList::push_with_source(call, text, out);
    };
    let mut copy = Batch::new();
    for op in batch.iter() {
        if !is_call(op.head) || names_keys(&op) {
            copy.push_op(&op);
        } else if is_transaction(&op) {
            let (mut calls, mut encoded) = (Batch::new(), Vec::new());
            calls_of(&op).unwrap_or_default().iter().for_each(|call| push_call(&call, &mut calls));
            calls.encode(&mut encoded);
            copy.push(
                op.head,
                [op.args.get(0), &encoded].into_iter().chain(op.args.tail(2).iter()),
            );
        } else {
            push_call(&op, &mut copy);
        }
    }
    copy.tag.clone_from(&batch.tag);
    copy
}

/// Returns whether a request may join a round that has a script.
///
/// A command that the Session answers itself would take effect before the script. After `RESET`,
/// for example, the script's audit records would name the wrong user. `MONITOR` shows a command when
/// it is gathered, and would likewise show it before the commands of the script.
#[inline(never)]
pub fn may_follow_script(argv: Argv<'_>, is_monitored: bool) -> bool {
    spec::lookup(argv.name()).is_some_and(|spec| {
        spec.callee().is_some()
            || matches!(spec.run, Run::Data(_) | Run::Control(_)) && !is_monitored
    })
}

#[cfg(test)]
mod tests;
