//! Converts the outcome of a batch to replies, with error replies if the destination failed.

use crate::actors::messages::execute::{Failure, Outcome};
use quorate_base::ids::NodeId;
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_batch::{Batch, Replies, round};
use quorate_commands::Redis;
use quorate_commands::reply::Reply;
use quorate_store::tables::Access;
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
