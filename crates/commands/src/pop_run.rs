//! Pipelined blocking pops that need not wait, sent to their leader as one batch.
//!
//! A [blocked call](crate::blocked) delays the client's next command until it has its reply, so a
//! hundred pipelined `BLPOP`s would take a hundred replication rounds. If their lists have elements,
//! they can share one. The leader runs them in order, and stops at the first that finds nothing or
//! that would overtake a blocked client:
//!
//! ```text
//! BLPOP a 0     a has one element     answered
//! BLPOP a 0     a is empty            blocks in the usual way
//! BLPOP b 0     not run               stays in the client's input
//! ```

use crate::argv::Argv;
use crate::blocked::{is_failure, is_nil};
use crate::blocking_plan::parse_blocking_args;
use crate::codes;
use crate::command::{Spec, WRITE};
use crate::plan::{Plan, plan};
use crate::routing::RoutingContext;
use quorate_base::ids::PartitionId;
use quorate_batch::{Batch, OpCode, OpHead, OpResult, Replies};

/// The opcode of the operation that marks a batch as a run of pops.
pub const POP_RUN: OpCode = codes::POP_RUN;

/// The most pops, and the most bytes of arguments, in a run. A run that stops early is sent again
/// without its answered pops, so these bounds also limit the repeated work.
const POPS_MAX: usize = 256;
const BYTES_MAX: usize = 64 << 10;

/// A run of consecutive blocking pops on one partition.
#[derive(Debug, Default)]
pub struct PopRun {
    /// An operation with the code [`POP_RUN`], and then the pops.
    batch: Batch,
}

impl PopRun {
    /// Adds a request to the run, and returns false if it cannot be part of it.
    pub fn push(
        &mut self,
        spec: &'static Spec,
        argv: Argv<'_>,
        place: &RoutingContext<'_>,
    ) -> bool {
        let is_pop = spec.has(WRITE)
            && spec.accepts_arity(argv.len())
            && parse_blocking_args(spec, argv).is_some()
            && !place.slot_map.is_eventual(place.table);
        if !is_pop || self.batch.len() > POPS_MAX || self.batch.bytes() + argv.bytes() > BYTES_MAX {
            return false;
        }
        let Plan::One(head) = plan(spec, argv, place) else { return false };
        if self.batch.is_empty() {
            self.batch.push(OpHead::without_keys(POP_RUN, head.partition), []);
        } else if self.batch.head(0).partition != head.partition {
            return false;
        }
        self.batch.push(head, argv.from(1));
        true
    }

    /// Returns the request for the partition's leader, or `None` if a run would save nothing.
    pub fn into_request(self) -> Option<(PartitionId, Batch)> {
        (self.batch.len() > 2).then(|| (self.batch.head(0).partition, self.batch))
    }
}

/// Returns the replies up to the first pop that has found no element or has failed. That pop and the
/// later ones have had no effect, and are retried as ordinary blocking calls.
///
/// `-UNKNOWN` is returned as a reply, because that pop may have taken an element.
pub fn final_replies(replies: &Replies) -> impl Iterator<Item = &[u8]> {
    (1..replies.len()).map_while(|index| match replies.result(index) {
        OpResult::Answered(reply) if !ends_run(reply) || reply.starts_with(b"-UNKNOWN") => {
            Some(reply)
        }
        _ => None,
    })
}

/// Returns whether a leader must not run the pops that follow one with this reply.
pub fn ends_run(reply: &[u8]) -> bool {
    reply.is_empty() || is_nil(reply) || is_failure(reply)
}
