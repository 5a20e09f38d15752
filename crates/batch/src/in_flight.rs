//! The in-flight commands of one connection. They run as concurrently as possible, and their
//! replies are returned in command order.
//!
//! A *lane* is the queue of operations for one destination (a worker thread or a peer), and has at
//! most one batch in flight. Different lanes share no keys, so usually all operations are sent at
//! once. Transactions and scripts can use the keys of any lane. If there are any, a `Pipeline`
//! decides which commands may start. Operations that become ready while their lane has a batch in
//! flight go into its next batch.
//!
//! A destination may *defer* operations to limit the size of its replies. These are sent again.
//! When too many reply bytes are buffered behind a missing reply, only the commands at the head of
//! the order make progress.
//!
//! A lane whose batch has stopped at its [allowance](super::admission) of reply bytes is
//! *suspended*. The caller resumes it with a larger allowance once its reply is due next, so that a
//! large read's reply does not wait in memory for an earlier one. A transaction that only reads is
//! suspended in the same way.
//!
//! ```text
//!  commands ──▶ in flight ──▶ transactions to begin ──▶ their replies ──▶ in flight
//!                   │     ──▶ one batch per lane    ──▶ its replies   ──▶ in flight
//!                   └───────▶ replies, in command order
//! ```
//!
//! The caller must collect replies before starting commands, because the buffered reply bytes
//! determine which commands may start.

use super::machine::{StateMachine, covers_partition};
use super::pipeline::Pipeline;
use super::{Batch, Op, OpHead, OpResult, Replies};
use quorate_base::ids::{PartitionId, TableIndex};
use quorate_store::tables::KeyHasher;
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet};

/// The marker in [`InFlight::order`] for a command that was answered immediately.
const IMMEDIATE: u16 = MUTE - 1;

/// The marker in [`InFlight::order`] for a transaction.
const TRANSACTION: u16 = MUTE - 2;

/// The flag bit in [`InFlight::order`] for a command whose reply the client has suppressed.
const MUTE: u16 = 1 << 15;

/// The largest capacity in bytes at which a connection's buffer is reused instead of freed.
pub const KEEP_BYTES_MAX: usize = 128 << 10;

/// Returns the hash that identifies a key and its table in a `Pipeline`.
pub fn pipeline_key(hasher: KeyHasher, table: TableIndex, key: &[u8]) -> u64 {
    hasher.digest(key).wrapping_add(table.index() as u64)
}

/// Appends the pipeline hashes of the operation's keys to `keys`. Returns false if the operation
/// may access other keys too.
pub fn op_keys<M: StateMachine>(op: &Op<'_>, hasher: KeyHasher, keys: &mut Vec<u64>) -> bool {
    M::keys(op, &mut |table, key| keys.push(pipeline_key(hasher, table, key)));
    !covers_partition::<M>(op)
}

/// A command whose keys [`InFlight::seal`] needs.
#[derive(Clone, Copy, Debug)]
pub enum Keyed<'a> {
    /// An operation in a lane.
    Op(Op<'a>),
    /// The transaction with this number.
    Transaction(usize),
}

/// A group of commands that a client sent together. It decides when each command is dispatched, and
/// returns the replies in command order. It is reused for the next group and retains its buffers.
#[derive(Debug, Default)]
pub struct InFlight {
    /// The source of each command's reply: a lane index, [`TRANSACTION`] or [`IMMEDIATE`].
    order: Vec<u16>,
    queues: Vec<DestinationQueue>,
    immediate: Replies,
    /// The position of each transaction in `order`.
    transactions: Vec<u32>,
    /// Whether an operation may access the keys of other partitions.
    has_scripts: bool,
    /// The dependencies between commands. `None` if all commands may start.
    dependencies: Option<Box<DependencyOrder>>,
    /// The position of the next command whose reply is due. `next_immediate` and `next_transaction`
    /// index the next immediate reply and the next transaction.
    next_reply: usize,
    next_immediate: usize,
    next_transaction: u32,
    /// Transaction replies that are buffered until the earlier replies have been collected.
    ended: BTreeMap<u32, Vec<u8>>,
    /// The total size in bytes of the replies that have arrived but have not been collected.
    buffered: usize,
    buffered_max: usize,
    has_mute: bool,
    /// The [`Replies::allowance`] of each batch, unless its lane was resumed with a larger one.
    allowance: u32,
    /// The size in bytes of the reply of each suspended transaction, by its number.
    deferred: BTreeMap<u32, u32>,
    /// The number of suspended lanes and transactions.
    suspended: usize,
}

/// The execution order for a group of commands that includes transactions or scripts.
#[derive(Debug, Default)]
struct DependencyOrder {
    pipeline: Pipeline,
    /// For each command, its number within its lane or among the transactions.
    numbers: Vec<u32>,
}

/// The operations for one destination. They are identified by their number within the lane.
#[derive(Debug, Default)]
struct DestinationQueue {
    batch: Batch,
    /// The position of each operation in the command order. Filled only if there is a
    /// [`DependencyOrder`].
    places: Vec<u32>,
    /// The operations that are ready to send. If `is_fresh` is set, the whole batch is sent
    /// instead.
    queue: BTreeSet<u32>,
    is_fresh: bool,
    /// The operations in the batch that is in flight or was last answered. If `is_whole` is set,
    /// that batch contains all operations and this list is unused.
    sent: Vec<u32>,
    is_whole: bool,
    is_in_flight: bool,
    /// The replies to the last batch. `cursor` is the index of the first one that may still be due.
    received: Replies,
    cursor: usize,
    /// Uncollected replies from earlier batches, by operation number.
    parked: BTreeMap<u32, SmallVec<u8, 24>>,
    /// The first operation whose reply has not been collected.
    next: u32,
    /// The [`Replies::needed`] of the last batch while the lane is suspended, and otherwise 0.
    needed: u32,
    /// The allowance with which the lane was resumed, until that batch has completed.
    granted: u32,
}

impl InFlight {
    /// Creates an empty group with `queues` destinations. While more than `buffered_max` bytes of
    /// replies are buffered, only the commands that block those replies make progress.
    pub fn new(queues: usize, buffered_max: usize) -> InFlight {
        debug_assert!(queues < usize::from(TRANSACTION));
        let queues = (0..queues).map(|_| DestinationQueue::default()).collect();
        InFlight { queues, buffered_max, ..InFlight::default() }
    }

    /// Returns the number of commands.
    #[inline]
    pub fn len(&self) -> usize {
        self.order.len()
    }

    /// Returns whether there are no commands.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    /// Returns whether every command was answered immediately, so that the group needs no Bucket or
    /// Coordinator.
    #[inline]
    pub fn is_answered(&self) -> bool {
        self.immediate.len() == self.order.len()
    }

    /// Returns the number of transactions.
    #[inline]
    pub fn transactions(&self) -> usize {
        self.transactions.len()
    }

    /// Returns the number of lanes.
    pub fn queues(&self) -> usize {
        self.queues.len()
    }

    /// Adds lanes until there are at least `queues`.
    pub fn grow(&mut self, queues: usize) {
        self.queues.resize_with(queues.max(self.queues.len()), DestinationQueue::default);
    }

    /// Appends an operation for `queue`.
    #[inline(always)]
    pub fn op<'b>(&mut self, queue: u16, head: OpHead, args: impl IntoIterator<Item = &'b [u8]>) {
        self.queues[usize::from(queue)].batch.push(head, args);
        self.order.push(queue);
    }

    /// Records that one of the operations may access the keys of other partitions.
    #[inline]
    pub fn note_script(&mut self) {
        self.has_scripts = true;
    }

    /// Returns whether [`InFlight::note_script`] has been called for this group.
    #[inline]
    pub fn has_scripts(&self) -> bool {
        self.has_scripts
    }

    /// Moves the last `count` commands to another lane and partition. They must be operations of
    /// one lane, and the group must not be sealed.
    pub fn reroute_last(&mut self, count: usize, queue: u16, partition: PartitionId) {
        let first = self.order.len() - count;
        let from = &mut self.queues[usize::from(self.order[first] & !MUTE)].batch;
        for op in from.split_off(from.len() - count).iter() {
            let head = OpHead { partition, ..op.head };
            self.queues[usize::from(queue)].batch.push_op(&Op { head, ..op });
        }
        self.order[first..].iter_mut().for_each(|turn| *turn = *turn & MUTE | queue);
    }

    /// Appends all operations of `batch` for `queue`.
    pub fn ops(&mut self, queue: u16, batch: &Batch) {
        for op in batch.iter() {
            self.queues[usize::from(queue)].batch.push_op(&op);
            self.order.push(queue);
        }
    }

    /// Returns the buffer to which the caller appends the next command's reply if it can answer
    /// immediately.
    #[inline]
    pub fn immediate(&mut self) -> &mut Vec<u8> {
        &mut self.immediate.bytes
    }

    /// Appends a command whose reply has been written to [`InFlight::immediate`], and returns that
    /// reply.
    #[inline]
    pub fn end_immediate(&mut self) -> &[u8] {
        self.immediate.end();
        self.order.push(IMMEDIATE);
        self.immediate.get(self.immediate.len() - 1)
    }

    /// Discards the bytes written to [`InFlight::immediate`] since the last finished reply.
    pub fn discard_immediate(&mut self) {
        self.immediate.discard_partial();
    }

    /// Reserves the next position in the reply order for a transaction. Transactions are numbered
    /// from 0, and `start` reports when the caller must begin each one.
    pub fn push_transaction(&mut self) {
        self.transactions.push(self.order.len() as u32);
        self.order.push(TRANSACTION);
    }

    /// Suppresses the reply to the last command.
    #[inline]
    pub fn mute_last(&mut self) {
        if let Some(last) = self.order.last_mut() {
            *last |= MUTE;
            self.has_mute = true;
        }
    }

    /// Sets the [`Replies::allowance`] of the group's batches. With an allowance, the caller must
    /// check [`InFlight::needed`] after it has collected replies.
    #[inline]
    pub fn set_allowance(&mut self, bytes: u32) {
        self.allowance = bytes;
    }

    /// Returns the allowance of the batch that `queue` has in flight or sends next.
    #[inline]
    pub fn allowance(&self, queue: usize) -> u32 {
        self.allowance.max(self.queues[queue].granted)
    }

    /// Returns whether a batch that [`InFlight::resume`] has allowed is still incomplete.
    pub fn has_resumed_batch(&self) -> bool {
        self.queues.iter().any(|queue| queue.granted > 0)
    }

    /// Returns the size in bytes that the next reply needs, if its lane or transaction is
    /// suspended.
    #[inline]
    pub fn needed(&self) -> Option<u32> {
        if self.suspended == 0 {
            return None;
        }
        match self.order.get(self.next_reply)? & !MUTE {
            TRANSACTION => self.deferred.get(&self.next_transaction).copied(),
            queue => Some(self.queues.get(usize::from(queue))?.needed).filter(|needed| *needed > 0),
        }
    }

    /// Suspends a started transaction whose reply needs this many `bytes`.
    pub fn defer(&mut self, number: u32, bytes: u32) {
        self.deferred.insert(number, bytes);
        self.suspended += 1;
    }

    /// Resumes the lane or transaction that [`InFlight::needed`] reports, with an allowance of at
    /// least `bytes`. Returns the transactions that the caller must begin again: that one, and as
    /// many of the following ones as fit.
    pub fn resume(&mut self, bytes: u32) -> Vec<u32> {
        let (mut resumed, mut total) = (Vec::new(), 0);
        let turn = self.order[self.next_reply] & !MUTE;
        if let Some(of) = self.queues.get_mut(usize::from(turn)) {
            (of.needed, of.granted) = (0, bytes);
            self.suspended -= 1;
            return resumed;
        }
        while let Some(next) = self.deferred.first_entry() {
            total += u64::from(*next.get());
            if total > u64::from(bytes) && !resumed.is_empty() {
                break;
            }
            resumed.push(next.remove_entry().0);
        }
        self.suspended -= resumed.len();
        resumed
    }

    /// Closes the group and computes the dependencies between its commands. `keys` appends a
    /// command's key hashes, and returns false if the command may access other keys too.
    #[inline]
    pub fn seal(&mut self, keys: &dyn Fn(Keyed<'_>, &mut Vec<u64>) -> bool) {
        if !self.transactions.is_empty() || self.has_scripts && !self.has_one_queue() {
            return self.order_commands(keys);
        }
        let with_ops = self.queues.iter_mut().filter(|queue| !queue.batch.is_empty());
        with_ops.for_each(|queue| queue.is_fresh = true);
    }

    /// Returns whether all operations have the same lane and partition, which keeps their order.
    fn has_one_queue(&self) -> bool {
        let mut batches = self.queues.iter().map(|of| &of.batch).filter(|one| !one.is_empty());
        batches
            .next()
            .is_none_or(|batch| batch.heads().all(|head| head.partition == batch.head(0).partition))
            && batches.next().is_none()
    }

    fn order_commands(&mut self, keys: &dyn Fn(Keyed<'_>, &mut Vec<u64>) -> bool) {
        let (pipeline, numbers) =
            (Pipeline::with_capacity(self.len()), Vec::with_capacity(self.len()));
        let mut order = Box::new(DependencyOrder { pipeline, numbers });
        let (mut transactions, mut named) = (0, Vec::new());
        for (place, turn) in self.order.iter().enumerate() {
            let (command, number, queue) = match turn & !MUTE {
                IMMEDIATE => {
                    order.pipeline.push_done();
                    order.numbers.push(0);
                    continue;
                }
                TRANSACTION => {
                    transactions += 1;
                    (Keyed::Transaction(transactions - 1), transactions - 1, None)
                }
                lane => {
                    let of = &mut self.queues[usize::from(lane)];
                    let (number, op) = (of.places.len(), of.batch.op(of.places.len()));
                    of.places.push(place as u32);
                    // A peer passes a batch's partitions to several threads, which keep no order.
                    let queue = u64::from(lane) << 32 | u64::from(op.head.partition.0);
                    (Keyed::Op(op), number, Some(queue))
                }
            };
            named.clear();
            match keys(command, &mut named) {
                true => order.pipeline.push(queue, named.iter().copied()),
                false => order.pipeline.push_exclusive(queue),
            };
            order.numbers.push(number as u32);
        }
        self.dependencies = Some(order);
    }

    /// Starts every command whose dependencies allow it: operations are queued in their lanes, and
    /// the numbers of the transactions that the caller must begin are returned. Does nothing in a
    /// group without dependencies.
    pub fn start(&mut self) -> Vec<u32> {
        let mut begun = Vec::new();
        let is_full = self.is_full();
        let Some(order) = &mut self.dependencies else { return begun };
        while let Some(command) = order.pipeline.next() {
            if is_full && command as usize != self.next_reply {
                break;
            }
            order.pipeline.start(command);
            let number = order.numbers[command as usize];
            match self.order[command as usize] & !MUTE {
                TRANSACTION => begun.push(number),
                queue => {
                    self.queues[usize::from(queue)].queue.insert(number);
                }
            }
        }
        begun
    }

    /// Returns whether the buffered replies exceed the limit. If so, only the commands whose
    /// replies are due next may start.
    fn is_full(&self) -> bool {
        self.buffered > self.buffered_max
    }

    /// Returns the next batch for `queue`, with an empty buffer for its replies. Returns `None` if
    /// the lane has a batch in flight or nothing to send.
    #[inline]
    pub fn send(&mut self, queue: usize) -> Option<(Batch, Replies)> {
        let of = &mut self.queues[queue];
        if of.is_fresh {
            of.is_fresh = false;
            (of.is_whole, of.is_in_flight) = (true, true);
            of.received.allowance = self.allowance;
            return Some((std::mem::take(&mut of.batch), std::mem::take(&mut of.received)));
        }
        if of.is_in_flight || of.queue.is_empty() {
            return None;
        }
        self.send_some(queue)
    }

    fn send_some(&mut self, queue: usize) -> Option<(Batch, Replies)> {
        let (is_full, allowance) = (self.is_full(), self.allowance(queue));
        let of = &mut self.queues[queue];
        if of.needed > 0 {
            return None;
        }
        of.park();
        of.received.allowance = allowance;
        if is_full {
            let awaited = self.order[self.next_reply..].iter();
            let awaited = awaited.take_while(|turn| usize::from(**turn & !MUTE) == queue).count();
            for number in of.next..of.next + awaited as u32 {
                if !of.queue.remove(&number) {
                    break;
                }
                of.sent.push(number);
            }
        } else {
            of.sent.extend(&of.queue);
            of.queue.clear();
        }
        if of.sent.is_empty() {
            return None;
        }
        of.is_in_flight = true;
        let mut batch = Batch::new();
        of.sent.iter().for_each(|number| batch.push_op(&of.batch.op(*number as usize)));
        Some((batch, std::mem::take(&mut of.received)))
    }

    /// Returns the position in the command order of each operation that `queue` has in flight.
    pub fn positions(&self, queue: usize) -> Vec<usize> {
        let turns = self.order.iter().enumerate();
        let own = turns.filter(|(_, turn)| usize::from(**turn & !MUTE) == queue);
        let (all, of) = (Vec::from_iter(own.map(|(position, _)| position)), &self.queues[queue]);
        match of.is_whole {
            true => all,
            false => of.sent.iter().map(|number| all[*number as usize]).collect(),
        }
    }

    /// Returns the position in the command order of the transaction with this number.
    pub fn transaction_position(&self, number: u32) -> usize {
        self.transactions[number as usize] as usize
    }

    /// Returns whether `queue` has a batch in flight.
    #[inline]
    pub fn is_in_flight(&self, queue: usize) -> bool {
        self.queues[queue].is_in_flight
    }

    /// Returns whether any lane has a batch in flight.
    pub fn has_batch_in_flight(&self) -> bool {
        self.queues.iter().any(|queue| queue.is_in_flight)
    }

    /// Returns the lane whose response is required for progress, or `None` if any response may
    /// allow progress.
    #[inline]
    pub fn awaited(&self) -> Option<usize> {
        match (&self.dependencies, self.order.get(self.next_reply)) {
            (None, Some(turn)) => Some(usize::from(turn & !MUTE)),
            _ => None,
        }
    }

    /// Completes the in-flight batch of `queue` with its replies. Returns `true` if some operations
    /// were not executed and have been queued again.
    #[inline]
    pub fn complete_batch(&mut self, queue: usize, batch: Batch, replies: Replies) -> bool {
        let of = &mut self.queues[queue];
        (of.is_in_flight, of.granted) = (false, 0);
        self.buffered += replies.bytes.len();
        let sent_count = batch.len();
        if of.is_whole {
            of.batch = batch;
        }
        (of.received, of.cursor) = (replies, 0);
        let is_answered = of.received.len() == sent_count
            && of.received.deferred.is_empty()
            && of.received.not_leader.is_empty();
        if !is_answered || self.dependencies.is_some() {
            self.record_results(queue, sent_count);
        }
        !is_answered
    }

    /// Marks the answered operations of the last batch as finished and requeues the rest.
    fn record_results(&mut self, queue: usize, sent_count: usize) {
        let of = &mut self.queues[queue];
        for index in 0..sent_count {
            let number = if of.is_whole { index as u32 } else { of.sent[index] };
            match of.received.result(index) {
                OpResult::Answered(_) => {
                    if let Some(order) = &mut self.dependencies {
                        order.pipeline.end(of.places[number as usize]);
                    }
                }
                OpResult::NotLeader | OpResult::Deferred => {
                    of.queue.insert(number);
                    of.needed = if self.allowance > 0 { of.received.needed } else { 0 };
                }
            }
        }
        self.suspended += usize::from(of.needed > 0);
    }

    /// Completes a started transaction: buffers its reply and unblocks the commands that wait for
    /// it.
    pub fn end(&mut self, number: u32, reply: Vec<u8>) {
        self.buffered += reply.len();
        if let Some(order) = &mut self.dependencies {
            order.pipeline.end(self.transactions[number as usize]);
        }
        self.ended.insert(number, reply);
    }

    /// Passes replies to `give` in command order, stopping at the first that has not arrived. Each
    /// comes with its command's position and whether the client wants it.
    pub fn collect(&mut self, mut give: impl FnMut(usize, &[u8], bool)) {
        while let Some(&turn) = self.order.get(self.next_reply) {
            let (place, is_wanted) = (self.next_reply, turn & MUTE == 0);
            match turn & !MUTE {
                IMMEDIATE => {
                    give(place, self.immediate.get(self.next_immediate), is_wanted);
                    self.next_immediate += 1;
                }
                TRANSACTION => {
                    let Some(reply) = self.ended.remove(&self.next_transaction) else { return };
                    give(place, &reply, is_wanted);
                    self.buffered -= reply.len();
                    self.next_transaction += 1;
                }
                queue => {
                    let queue = &mut self.queues[usize::from(queue)];
                    match queue.take_next(|reply| give(place, reply, is_wanted)) {
                        Some(bytes) => self.buffered -= bytes,
                        None => return,
                    }
                }
            }
            self.next_reply += 1;
        }
    }

    /// Appends the replies that are due to `out`, skipping suppressed replies.
    #[inline]
    pub fn collect_into(&mut self, out: &mut Vec<u8>) {
        if out.is_empty() && self.swap_whole(out) {
            return;
        }
        self.collect(|_, reply, is_wanted| {
            if is_wanted {
                out.extend_from_slice(reply);
            }
        });
    }

    /// If one lane holds the replies to all commands, swaps its buffer into `out` to avoid a copy
    /// and returns `true`.
    #[inline]
    fn swap_whole(&mut self, out: &mut Vec<u8>) -> bool {
        if self.next_reply > 0 || self.has_mute {
            return false;
        }
        let Some(of) =
            self.order.first().and_then(|queue| self.queues.get_mut(usize::from(*queue)))
        else {
            return false;
        };
        if of.received.len() != self.order.len()
            || !of.received.deferred.is_empty()
            || !of.received.not_leader.is_empty()
        {
            return false;
        }
        std::mem::swap(out, &mut of.received.bytes);
        (self.next_reply, self.buffered) = (self.order.len(), 0);
        true
    }

    /// Returns the number of replies that have not been collected.
    pub fn missing(&self) -> usize {
        self.order.len() - self.next_reply
    }

    /// Returns whether every reply has been collected.
    #[inline]
    pub fn is_done(&self) -> bool {
        self.next_reply == self.order.len()
    }

    /// Returns the capacity of the buffers in bytes.
    pub fn memory(&self) -> usize {
        let queues = self
            .queues
            .iter()
            .map(|queue| queue.batch.capacity() + queue.received.bytes.capacity());
        queues.sum::<usize>()
            + self.buffered
            + self.immediate.bytes.capacity()
            + self.order.capacity() * quorate_base::size::ARGUMENT_BYTES
    }

    /// Frees the idle buffers whose capacity exceeds `retained` bytes, before a long wait.
    pub fn free_large_buffers(&mut self, retained: usize) {
        if self.is_done() {
            return self.clear(retained);
        }
        for queue in &mut self.queues {
            if !queue.is_in_flight && queue.received.bytes.capacity() > retained {
                queue.park();
                queue.received = Replies::default();
            }
        }
    }

    /// Removes all commands, and frees the buffers whose capacity exceeds `retained` bytes.
    #[inline]
    pub fn clear(&mut self, retained: usize) {
        self.order.clear();
        if !self.immediate.is_empty() {
            self.immediate.clear();
            if self.immediate.bytes.capacity() > retained {
                self.immediate = Replies::default();
            }
        }
        for queue in &mut self.queues {
            if !queue.batch.is_empty() {
                queue.clear(retained);
            }
        }
        (self.next_reply, self.next_immediate, self.next_transaction, self.buffered) = (0, 0, 0, 0);
        (self.has_mute, self.has_scripts) = (false, false);
        if self.dependencies.take().is_some() {
            self.ended.clear();
            self.transactions.clear();
        }
    }
}

impl DestinationQueue {
    /// Passes the reply to the lane's next operation to `give` and returns its length. Returns
    /// `None` if the reply has not arrived.
    #[inline]
    fn take_next(&mut self, give: impl FnOnce(&[u8])) -> Option<usize> {
        if self.received.is_empty() && self.parked.is_empty() {
            return None;
        }
        if !self.is_whole {
            while self.sent.get(self.cursor).is_some_and(|number| *number < self.next) {
                self.cursor += 1;
            }
        }
        let is_here = match self.is_whole {
            true => true,
            false => self.sent.get(self.cursor) == Some(&self.next),
        };
        let bytes = match self.received.result(self.cursor) {
            OpResult::Answered(reply) if is_here => {
                give(reply);
                self.cursor += 1;
                reply.len()
            }
            _ => {
                let reply = self.parked.remove(&self.next)?;
                give(&reply);
                reply.len()
            }
        };
        self.next += 1;
        Some(bytes)
    }

    /// Moves the uncollected replies to `parked`, so that the reply buffer can be reused for the
    /// next batch.
    fn park(&mut self) {
        for index in self.cursor..self.received.len() {
            let number = if self.is_whole { index as u32 } else { self.sent[index] };
            if let OpResult::Answered(reply) = self.received.result(index)
                && number >= self.next
            {
                self.parked.insert(number, SmallVec::from(reply));
            }
        }
        self.received.clear();
        self.sent.clear();
        (self.is_whole, self.cursor) = (false, 0);
    }

    fn clear(&mut self, retained: usize) {
        self.batch.clear();
        self.received.clear();
        if self.batch.capacity() > retained {
            self.batch = Batch::new();
        }
        if self.received.bytes.capacity() > retained {
            self.received = Replies::default();
        }
        if !self.is_whole || !self.places.is_empty() {
            self.places.clear();
            self.queue.clear();
            self.sent.clear();
            self.parked.clear();
        }
        (self.is_fresh, self.is_whole, self.is_in_flight) = (false, false, false);
        (self.cursor, self.next) = (0, 0);
    }
}

#[cfg(test)]
mod tests;
