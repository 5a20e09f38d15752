//! Converts the outcome of a batch to replies, with error replies if the destination failed.

use crate::actors::messages::execute::{Failure, Outcome};
use quorate_base::ids::NodeId;
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, Replies, round};
use quorate_commands::reply::Reply;
use quorate_commands::transaction::discarded;
use quorate_commands::{Redis, refusal_text};
use quorate_scripting::transaction;
use quorate_store::tables::Access;
use quorate_txn::protocol::TxnResult;
use std::io;
use tokio::sync::oneshot;

/// Returns a batch with its replies, or with error replies if it failed.
///
/// # Errors
/// When the node is stopping.
pub(super) fn into_replies(
    outcome: Result<Outcome, oneshot::error::RecvError>,
) -> io::Result<(Batch, Replies)> {
    match outcome {
        Ok(Ok(answered)) => Ok(answered),
        Ok(Err((batch, failure))) => {
            let replies = failed(&batch, &failure);
            Ok((batch, replies))
        }
        Err(_) => Err(stopping()),
    }
}

/// Returns the error that ends a Session during shutdown.
pub(super) fn stopping() -> io::Error {
    io::Error::other("the node is stopping")
}

/// Returns the error replies for a batch that failed.
fn failed(batch: &Batch, failure: &Failure) -> Replies {
    match failure {
        Failure::Unknown(node) => round::lost::<Redis>(batch, |access, reply| {
            let access =
                if enabled(Rule::LostWritesAreReportedUnknown) { access } else { Access::Read };
            unknown(*node, access, reply)
        }),
        Failure::Refused(refusal) => {
            let mut replies = Replies::default();
            for _ in 0..batch.len() {
                Redis::refuse(refusal, &mut replies.bytes);
                replies.end();
            }
            replies
        }
    }
}

/// Appends the error for an operation that was in flight when a node was lost: `TRYAGAIN` for a
/// read, and `UNKNOWN` for a write.
fn unknown(node: NodeId, access: Access, out: &mut Vec<u8>) {
    Reply::new(out, false).error(&match access {
        Access::Read => format!("TRYAGAIN node {node} was lost before it replied"),
        Access::Write => {
            format!("UNKNOWN node {node} was lost during the write: it may have been applied")
        }
    });
}

/// Appends the answer of a `MULTI` that has not committed. Memory and cost limits produce
/// `EXECABORT`.
pub(super) fn write_failed_exec(ended: TxnResult, out: &mut Vec<u8>) {
    match ended {
        TxnResult::Changed => transaction::write_watch_failed(out),
        TxnResult::Refused(
            refusal @ (Refusal::OutOfMemory
            | Refusal::MemoryAlarm
            | Refusal::DiskAlarm
            | Refusal::ReadOnly
            | Refusal::Loading
            | Refusal::Exhausted
            | Refusal::CostLimit),
        ) => Reply::new(out, false).error(&discarded(&refusal_text(&refusal))),
        ended => write_result(ended, &mut Reply::new(out, false), |_, _| {}),
    }
}

/// Writes the reply for a transaction's result. `done` builds it on success.
pub(super) fn write_result(
    ended: TxnResult,
    reply: &mut Reply<'_>,
    done: impl FnOnce(Vec<Replies>, &mut Reply<'_>),
) {
    match ended {
        TxnResult::Done(replies) => done(replies, reply),
        TxnResult::Changed => reply.nil_array(),
        // A caller that sets an allowance handles this result itself.
        TxnResult::Deferred(..) => reply.error(&refusal_text(&Refusal::ReplyBudgetExceeded)),
        TxnResult::Refused(refusal) => {
            let mut out = Vec::new();
            Redis::refuse(&refusal, &mut out);
            reply.raw(&out);
        }
        TxnResult::Unknown(_) => reply.raw(transaction::UNKNOWN),
    }
}
