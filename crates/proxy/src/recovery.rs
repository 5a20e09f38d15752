//! Tags the transactions of a proxy's requests, and turns receipts back into answers.
//!
//! A request that runs in one partition has one receipt, which is its answer. A transaction has a
//! receipt in each participant, with that part's replies. The first also has the rule for merging
//! them, because a split may have changed the plan by the time of the failover.

use crate::protocol::{DoubtfulWindow, WindowOutcome};
use quorate_base::ids::{PartitionId, TableSet};
use quorate_batch::machine::StateMachine;
use quorate_batch::tag::{
    PartReceipt, ProxyReceipt, RequestTag, TagSubject, WindowTag, decode, encode,
};
use quorate_batch::{Batch, Replies};
use quorate_commands::Redis;
use quorate_commands::blocked::is_nil;
use quorate_commands::catalog::CatalogReply;
use quorate_commands::plan::{ReplyLayout, RoutingContext};
use quorate_commands::reply::Reply;
use quorate_scripting::attempts::KeyedRequest;
use quorate_scripting::call::{CallList, Notice, Notices, is_declining};
use quorate_scripting::job::Job;
use quorate_scripting::transaction::{notices_of, write_executed, write_merged};
use quorate_store::tables::Access;
use quorate_txn::protocol::{Mode, TxnPart, TxnRequest};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::borrow::Cow;
use std::collections::BTreeMap;

/// The answer of a request that has run, if its own answer cannot be returned.
pub(crate) const APPLIED: &[u8] =
    b"-UNKNOWN the write was applied, but its reply was lost with a node\r\n";

/// The rule that merges the replies of a transaction's parts. Each flag selects RESP3.
#[derive(Debug, Serialize, Deserialize)]
pub enum MergeRule {
    /// The transaction is one command.
    Command(ReplyLayout, bool),
    /// The transaction is a `MULTI`. A command that was not planned has its error instead.
    Queue(Vec<(Result<ReplyLayout, ByteBuf>, bool)>),
}

impl MergeRule {
    /// Returns the rule of a request's current plan, if it has a plan.
    pub fn of(request: &KeyedRequest) -> Option<MergeRule> {
        Some(match request {
            KeyedRequest::Command { layout, resp3, .. } => {
                MergeRule::Command(layout.clone()?, *resp3)
            }
            KeyedRequest::Transaction(_, layouts) => {
                let all = layouts.iter().cloned();
                let stored = all.map(|(layout, resp3)| {
                    (layout.map_err(|error| error.as_ref().to_vec().into()), resp3)
                });
                MergeRule::Queue(stored.collect())
            }
        })
    }

    fn merge(self, replies: &[Replies]) -> Vec<u8> {
        let mut answer = Vec::new();
        match self {
            MergeRule::Command(layout, resp3) => {
                layout.merge(replies, &mut Reply::new(&mut answer, resp3))
            }
            MergeRule::Queue(stored) => {
                let all = stored.into_iter();
                let layouts = all.map(|(layout, resp3)| {
                    (layout.map_err(|error| error.into_vec().into()), resp3)
                });
                write_merged(&layouts.collect(), replies, &mut answer);
            }
        }
        answer
    }
}

/// Makes the participants of a transaction log receipts for the request `number`, if it may write.
pub fn tag_transaction(work: &mut TxnRequest, rule: &MergeRule, window: WindowTag, number: u64) {
    let (is_interactive, parts) =
        (matches!(work.mode, Mode::Interactive(_)), work.parts.iter_mut());
    let mut batches: Vec<&mut Batch> = match is_interactive {
        // The Coordinator computes all replies, and passes the tag on.
        true => vec![&mut work.coordinator_ops],
        false => parts.map(|(_, part)| &mut part.batch).collect(),
    };
    if !batches
        .iter()
        .flat_map(|batch| batch.heads())
        .any(|head| Redis::access(head.code) == Access::Write)
    {
        return;
    }
    let (count, mut layout) = (batches.len() as u32, ByteBuf::from(encode(rule)));
    for (index, batch) in (0..).zip(&mut batches) {
        let layout = std::mem::take(&mut layout);
        let receipt = PartReceipt { txn: None, index, count, layout, replies: None };
        batch.tag =
            Some(Box::new(RequestTag { window, subject: TagSubject::Part(number, receipt) }));
    }
}

/// Returns the partition that logs the receipts of scripts that run under locks, and makes it one of
/// the transaction's first `parts`.
///
/// It belongs to the first call's table, where a recovery will look. The scripts themselves may use
/// no key at all, or only keys of other tables. An eventual table has no keeper.
pub fn receipt_keeper(
    calls: &CallList,
    parts: &mut BTreeMap<PartitionId, TxnPart>,
    place: &RoutingContext<'_>,
) -> Option<PartitionId> {
    let table = calls.ops().heads().next().map(|head| head.table).unwrap_or_default();
    if place.slot_map.is_eventual(table) {
        return None;
    }
    let own = place.slot_map.partitions_of(table);
    let keeper = own.iter().find(|id| parts.contains_key(id)).unwrap_or(own.first());
    parts.entry(keeper).or_default();
    Some(keeper)
}

/// Returns the tag for the commit of a job, whose calls have the numbers in `tag`. All calls of a
/// `MULTI` are one request.
pub fn tag_answers(tag: &RequestTag, job: &Job) -> RequestTag {
    let mut answers = Cow::Borrowed(job.answers());
    if job.is_atomic() {
        let mut whole = Replies::default();
        write_executed(&answers, &mut whole.bytes);
        whole.end();
        answers = Cow::Owned(whole);
    }
    let numbered =
        (0..answers.len()).filter_map(|at| Some((tag.number(at)?, ByteBuf::from(answers.get(at)))));
    RequestTag { window: tag.window, subject: TagSubject::Answers(numbered.collect()) }
}

/// Returns the outcome of a window, given each partition's list of receipts. `proved` has the tables
/// whose partitions have all returned complete lists.
pub fn resolve(window: &DoubtfulWindow, lists: &[ByteBuf], mut proved: TableSet) -> WindowOutcome {
    let (mut found, mut transactions) =
        (Vec::new(), BTreeMap::<_, BTreeMap<u32, PartReceipt>>::new());
    for list in lists {
        let Some(receipts) = ProxyReceipt::read_all(list) else {
            proved = TableSet::default();
            continue;
        };
        for (number, receipt) in receipts {
            match receipt {
                // A compare-and-swap that has lost has no content, and has had no effect.
                ProxyReceipt::Answer(answer) if let Some(reply) = CatalogReply::read(answer) => {
                    found.extend(reply.content.map(|echo| (number, Some(echo))))
                }
                ProxyReceipt::Answer(answer) => found.push((number, Some(answer.to_vec()))),
                ProxyReceipt::TooLarge => found.push((number, None)),
                ProxyReceipt::Part(part) => drop(
                    transactions.entry((number, part.txn)).or_default().insert(part.index, part),
                ),
            }
        }
    }
    found.extend(transactions.into_iter().map(|((number, _), parts)| (number, merge(parts))));
    let mut answers = BTreeMap::new();
    for (number, answer) in found {
        let is_void = |answer: &Vec<u8>| {
            is_declining(answer)
                || window.is_blocking && (is_nil(answer) || answer.starts_with(b"-"))
        };
        if !(window.id.first..window.id.end).contains(&number)
            || answer.as_ref().is_some_and(is_void)
        {
            continue;
        }
        match answer {
            Some(answer) => drop(answers.insert(number, answer.into())),
            None => drop(answers.entry(number).or_insert(APPLIED.to_vec().into())),
        }
    }
    WindowOutcome { end: window.id.end, answers, proved, ..WindowOutcome::default() }
}

/// Returns the encoded audit notices of the scripts among a window's answers, such as for a `FLUSHDB`.
///
/// An action is acknowledged only with its record, which the lost node may not have written. Other notices
/// are not processed again, because a message must not be published twice.
pub fn audit_notices(outcome: &WindowOutcome) -> Vec<u8> {
    let mut audited = Vec::new();
    for answer in outcome.answers.values() {
        for notice in Notices(&notices_of(answer)) {
            if matches!(notice, Notice::Audited(..)) {
                notice.write(&mut audited);
            }
        }
    }
    audited
}

/// Returns the answer of a committed transaction, or `None` if some of its replies are missing.
fn merge(parts: BTreeMap<u32, PartReceipt>) -> Option<Vec<u8>> {
    let first = parts.get(&0).filter(|first| first.count as usize == parts.len())?;
    let rule: MergeRule = decode(&first.layout)?;
    let replies: Option<Vec<Replies>> = parts.into_values().map(|part| part.replies).collect();
    Some(rule.merge(&replies?))
}
