//! Execution of one batch in parts, by several leaders, in several attempts or by several Buckets.
//! A *Bucket* is the actor that runs one worker thread's partitions.
//!
//! An operation that has a reply is never sent again, even if an earlier one must be. Replies are
//! merged in three places:
//!
//! - A node that receives a batch from a peer splits it across its Buckets and merges their
//!   replies: [`split`], [`gather`].
//! - A client's session redirects operations that their destination could not run: [`Redirect`].
//! - The session resends operations that were *deferred* to limit the size of the replies:
//!   [`InFlight`](super::in_flight::InFlight).

use crate::machine::{StateMachine, too_long};
use crate::{Batch, Op, OpHead, OpResult, Replies};
use quorate_base::ids::PartitionId;
use quorate_base::rules::{Rule, enabled};
use std::collections::BTreeMap;

/// Splits a batch by Bucket. `place` returns the Bucket that executes an operation.
pub fn split(batch: &Batch, place: impl Fn(&Op<'_>) -> usize) -> BTreeMap<usize, Batch> {
    let mut parts: BTreeMap<usize, Batch> = BTreeMap::new();
    for op in batch.iter() {
        parts.entry(place(&op)).or_default().push_op(&op);
    }
    for (bucket, part) in parts.iter_mut().filter(|_| batch.tag.is_some()) {
        part.inherit_tag(batch, (0..batch.len()).filter(|at| place(&batch.op(*at)) == *bucket));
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

/// The operations of a batch that must run elsewhere, and their results from there. These
/// operations have had no effect, so it is safe to repeat them.
///
/// An operation that has reached a non-leader is sent to the leader. One that its leader has
/// *declined*, such as a script that needs another node's key, runs as a transaction.
#[derive(Debug)]
pub struct Redirect<'a> {
    batch: &'a Batch,
    /// The replies of the first attempt.
    first: Replies,
    results: BTreeMap<u32, RedirectResult>,
    /// The batch indices of the operations that still have to run, each with whether it was declined.
    pending: BTreeMap<u32, bool>,
}

impl<'a> Redirect<'a> {
    /// Starts a redirect for the operations that have reached a non-leader.
    pub fn of(batch: &'a Batch, first: Replies) -> Redirect<'a> {
        let pending = first.not_leader.iter().map(|index| (*index, false)).collect();
        Redirect { batch, first, results: BTreeMap::new(), pending }
    }

    /// Marks the answered operations for which `is_declined` holds as declined.
    pub fn decline(&mut self, indices: &[u32], is_declined: impl Fn(usize, &[u8]) -> bool) {
        for &index in indices {
            if let OpResult::Answered(reply) = self.result(index as usize)
                && is_declined(index as usize, reply)
            {
                self.pending.insert(index, true);
            }
        }
    }

    /// Returns the latest result of the operation at `index`.
    pub fn result(&self, index: usize) -> OpResult<'_> {
        match self.pending.contains_key(&(index as u32)) {
            true => OpResult::NotLeader,
            false => self.last_result(index),
        }
    }

    /// Like [`Redirect::result`], but a declined operation has the answer that declined it.
    pub fn last_result(&self, index: usize) -> OpResult<'_> {
        match self.results.get(&(index as u32)) {
            Some(RedirectResult::Answered(reply)) => OpResult::Answered(reply),
            Some(RedirectResult::Deferred) => OpResult::Deferred,
            None => self.first.result(index),
        }
    }

    /// Returns whether no operations remain to be sent.
    pub fn is_done(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns whether only operations on closed tables remain. No leader will ever accept them.
    pub fn is_closed(&self) -> bool {
        self.pending.keys().all(|index| self.batch.head(*index as usize).partition.is_closed())
    }

    /// Groups pending operations by destination. Each group has the original indices and a batch of
    /// the operations.
    ///
    /// `route` returns an operation's destination and its current head. It returns `None` for an
    /// operation that no single partition can run any more. That operation ends the groups, as does
    /// a declined or deferred one, so that no later operation overtakes it.
    pub fn by_destination(
        &self,
        route: impl Fn(&Op<'_>) -> Option<(usize, OpHead)>,
    ) -> BTreeMap<usize, (Vec<u32>, Batch)> {
        let mut parts = BTreeMap::<usize, (Vec<u32>, Batch)>::new();
        let sendable = self.pending.range(..self.first_deferred());
        for (&index, _) in sendable.take_while(|(_, is_declined)| !**is_declined) {
            let op = self.batch.op(index as usize);
            let Some((destination, head)) = route(&op) else { break };
            let (indices, part) = parts.entry(destination).or_default();
            indices.push(index);
            part.push_op(&Op { head, ..op });
        }
        for (indices, part) in parts.values_mut() {
            part.inherit_tag(self.batch, indices.iter().map(|index| *index as usize));
        }
        parts
    }

    /// Returns the first pending operation, which the caller must [answer](Redirect::take). If an
    /// earlier one has been deferred, defers all pending operations instead.
    pub fn first_pending(&mut self) -> Option<u32> {
        let (&first, _) = self.pending.first_key_value()?;
        if first < self.first_deferred() {
            return Some(first);
        }
        let pending = std::mem::take(&mut self.pending).into_keys();
        self.results.extend(pending.map(|index| (index, RedirectResult::Deferred)));
        None
    }

    /// Returns the index of the first operation that was deferred when it was repeated, or
    /// `u32::MAX`.
    fn first_deferred(&self) -> u32 {
        let is_deferred = |(_, result): &(_, &_)| matches!(result, RedirectResult::Deferred);
        self.results.iter().find(is_deferred).map_or(u32::MAX, |(index, _)| *index)
    }

    /// Records the replies to the operations at `indices`. Those that have again reached a
    /// non-leader stay pending.
    pub fn take(&mut self, indices: &[u32], replies: &Replies) {
        for (place, index) in indices.iter().enumerate() {
            let result = match replies.result(place) {
                OpResult::Answered(reply) => RedirectResult::Answered(reply.to_vec()),
                // The leader is known now. The Session resends the operation after consuming the
                // other replies.
                OpResult::Deferred => RedirectResult::Deferred,
                OpResult::NotLeader => continue,
            };
            self.pending.remove(index);
            self.results.insert(*index, result);
        }
        self.first.needed = self.first.needed.max(replies.needed);
    }

    /// Stops redirecting. `refuse` writes an error reply for each pending operation.
    pub fn give_up(&mut self, refuse: impl Fn(PartitionId, &mut Vec<u8>)) {
        for index in std::mem::take(&mut self.pending).into_keys() {
            let mut reply = Vec::new();
            refuse(self.batch.head(index as usize).partition, &mut reply);
            self.results.insert(index, RedirectResult::Answered(reply));
        }
    }

    /// Returns the batch's replies with the redirected results filled in. Operations that a leader
    /// deferred stay deferred.
    pub fn finish<M: StateMachine>(self) -> Replies {
        let parts = (0..self.batch.len()).map(|index| self.result(index));
        let refuse = |index, reply: &mut _| refuse_long::<M>(self.batch.head(index), reply);
        Replies { needed: self.first.needed, ..Replies::gather(parts, refuse) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::OpCode;

    /// After a split, a large read becomes a transaction that waits for memory. A write to its key
    /// follows it in the batch.
    #[test]
    fn no_operation_overtakes_a_deferred_one() {
        let (mut batch, mut first) = (Batch::new(), Replies::default());
        for index in 0..2 {
            batch.push(OpHead::without_keys(OpCode(1), PartitionId(0)), []);
            first.not_leader.push(index);
            first.end();
        }
        let mut redirect = Redirect::of(&batch, first);
        assert_eq!(redirect.first_pending(), Some(0));
        redirect.take(&[0], &Replies { needed: 1 << 20, ..Replies::default() });
        assert!(redirect.by_destination(|op| Some((0, op.head))).is_empty());
        assert_eq!(redirect.first_pending(), None);
        assert!(redirect.is_done() && redirect.result(1) == OpResult::Deferred);
    }
}
