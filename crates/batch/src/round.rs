//! Execution of one batch in parts, by several leaders, in several attempts or by several Buckets.
//! A *Bucket* is the actor that runs one worker thread's partitions.
//!
//! An operation that has a reply is never sent again, even if an earlier one must be. Replies are
//! merged in three places:
//!
//! - A node that receives a batch from a peer splits it across its Buckets and merges their
//!   replies: [`split`], [`gather`].
//! - A client's session redirects operations that reached a non-leader: [`Redirect`].
//! - The session resends operations that were *deferred* to limit the size of the replies:
//!   [`InFlight`](super::in_flight::InFlight).

use crate::machine::{StateMachine, too_long};
use crate::{Batch, Op, OpHead, OpResult, Replies};
use quorate_base::ids::PartitionId;
use quorate_base::rules::{Rule, enabled};
use quorate_store::tables::Access;
use std::collections::BTreeMap;

/// Splits a batch by Bucket. `place` returns the Bucket that executes an operation.
pub fn split(batch: &Batch, place: impl Fn(&Op<'_>) -> usize) -> BTreeMap<usize, Batch> {
    let mut parts: BTreeMap<usize, Batch> = BTreeMap::new();
    for op in batch.iter() {
        parts.entry(place(&op)).or_default().push_op(&op);
    }
    parts
}

/// Merges the replies of the Buckets that [`split`] selected. An operation that one Bucket
/// deferred stays deferred, even if another Bucket executed later operations.
pub fn gather<M: StateMachine>(
    batch: &Batch,
    place: impl Fn(&Op<'_>) -> usize,
    done: &BTreeMap<usize, Replies>,
) -> Replies {
    let mut next: BTreeMap<usize, usize> = BTreeMap::new();
    let mut is_cut = false;
    let parts = batch.iter().map(|op| {
        let bucket = place(&op);
        let next = next.entry(bucket).or_default();
        *next += 1;
        let part =
            done.get(&bucket).map_or(OpResult::Deferred, |replies| replies.result(*next - 1));
        is_cut |= part == OpResult::Deferred;
        if is_cut && !enabled(Rule::ExecutedGetsReply) { OpResult::Deferred } else { part }
    });
    let replies = Replies::gather(parts, |index, reply| refuse_long::<M>(batch.head(index), reply));
    Replies { needed: done.values().map(|part| part.needed).max().unwrap_or(0), ..replies }
}

/// Appends the error for an operation whose reply is too large.
pub(crate) fn refuse_long<M: StateMachine>(head: OpHead, reply: &mut Vec<u8>) {
    M::refuse(&too_long::<M>(head), reply);
}

/// The result of an operation after it was redirected.
#[derive(Debug)]
enum RedirectResult {
    Answered(Vec<u8>),
    Deferred,
}

/// The operations of a batch that reached a non-leader, and their results from other nodes. These
/// operations were not executed, so it is safe to send them to the leader.
#[derive(Debug)]
pub struct Redirect {
    results: BTreeMap<u32, RedirectResult>,
    /// The ascending batch indices of the operations that still need a leader.
    pending: Vec<u32>,
    /// The largest [`Replies::needed`] of all destinations.
    needed: u32,
}

impl Redirect {
    /// Starts a redirect for the operations that reached a non-leader, and takes their list out of
    /// `replies`.
    pub fn of(replies: &mut Replies) -> Redirect {
        let pending = std::mem::take(&mut replies.not_leader);
        Redirect { results: BTreeMap::new(), pending, needed: replies.needed }
    }

    /// Returns whether no operations remain to be sent.
    pub fn is_done(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns whether only operations on closed tables remain. No leader will ever accept them.
    pub fn is_closed(&self, batch: &Batch) -> bool {
        self.pending.iter().all(|index| batch.head(*index as usize).partition.is_closed())
    }

    /// Takes pending operations and groups them by destination. Each group has the original indices
    /// and a batch of the operations.
    ///
    /// `route` returns an operation's destination and its current head. It returns `None` for an
    /// operation that no single partition can run any more. That operation and all later ones stay
    /// pending, so that none overtakes it.
    pub fn take_by_destination(
        &mut self,
        batch: &Batch,
        route: impl Fn(&Op<'_>) -> Option<(usize, OpHead)>,
    ) -> BTreeMap<usize, (Vec<u32>, Batch)> {
        let (mut parts, mut taken) = (BTreeMap::<usize, (Vec<u32>, Batch)>::new(), 0);
        for &index in &self.pending {
            let op = batch.op(index as usize);
            let Some((destination, head)) = route(&op) else { break };
            let (indices, part) = parts.entry(destination).or_default();
            indices.push(index);
            part.push_op(&Op { head, ..op });
            taken += 1;
        }
        self.pending.drain(..taken);
        parts
    }

    /// Takes the first pending operation, which the caller must [answer](Redirect::take). If an
    /// earlier one has been deferred, defers all pending operations instead.
    pub fn take_first(&mut self) -> Option<u32> {
        if self.results.values().any(|result| matches!(result, RedirectResult::Deferred)) {
            self.results
                .extend(self.pending.drain(..).map(|index| (index, RedirectResult::Deferred)));
        }
        (!self.pending.is_empty()).then(|| self.pending.remove(0))
    }

    /// Records the replies from one destination. Operations that again reached a non-leader become
    /// pending again.
    pub fn take(&mut self, indices: &[u32], replies: &Replies) {
        for (place, index) in indices.iter().enumerate() {
            match replies.result(place) {
                OpResult::Answered(reply) => {
                    self.results.insert(*index, RedirectResult::Answered(reply.to_vec()));
                }
                // The leader is known now. The Session resends the operation after consuming the
                // other replies.
                OpResult::Deferred => drop(self.results.insert(*index, RedirectResult::Deferred)),
                OpResult::NotLeader => self.pending.push(*index),
            }
        }
        self.pending.sort_unstable();
        self.needed = self.needed.max(replies.needed);
    }

    /// Stops redirecting. `refuse` writes an error reply for each pending operation.
    pub fn give_up(&mut self, batch: &Batch, refuse: impl Fn(PartitionId, &mut Vec<u8>)) {
        for index in self.pending.drain(..) {
            let mut reply = Vec::new();
            refuse(batch.head(index as usize).partition, &mut reply);
            self.results.insert(index, RedirectResult::Answered(reply));
        }
    }

    /// Returns the batch's replies with the redirected results filled in. Operations that a leader
    /// deferred stay deferred.
    pub fn finish<M: StateMachine>(self, batch: &Batch, replies: &Replies) -> Replies {
        let parts = (0..replies.len()).map(|index| match self.results.get(&(index as u32)) {
            Some(RedirectResult::Answered(reply)) => OpResult::Answered(reply),
            Some(RedirectResult::Deferred) => OpResult::Deferred,
            None => replies.result(index),
        });
        let all = Replies::gather(parts, |index, reply| refuse_long::<M>(batch.head(index), reply));
        Replies { needed: self.needed, ..all }
    }
}

/// Returns the replies for a batch whose destination node was lost.
///
/// Reads after the last write are marked for redirection. An earlier read cannot be retried,
/// because it could observe a later write that the node did execute. `unknown` writes the replies
/// to the earlier reads and to the writes.
pub fn lost<M: StateMachine>(batch: &Batch, unknown: impl Fn(Access, &mut Vec<u8>)) -> Replies {
    let mut replies = Replies::default();
    let writes = |head: OpHead| M::access(head.code) == Access::Write;
    let after_writes = (0..batch.len()).rfind(|index| writes(batch.head(*index)));
    let after_writes = after_writes.map_or(0, |last| last + 1);
    for (index, head) in batch.heads().enumerate() {
        match index >= after_writes {
            true => replies.not_leader.push(index as u32),
            false => unknown(M::access(head.code), &mut replies.bytes),
        }
        replies.end();
    }
    replies
}
