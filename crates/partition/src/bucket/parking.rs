//! Parked batches: storage for batches of commands that wait for the log or a lock, and delivery of
//! their missing replies.
//!
//! A worker thread never blocks, yet it returns a batch's replies together and in order. Take
//! `GET a`, `GET b` with `a` locked. `GET b` runs at once, and the batch is parked with a *hole* in
//! place of the first reply. Once `a` is unlocked, `GET a` fills the hole and the batch completes.

use super::{Outbox, PartitionSet};
use crate::Partition;
use crate::local::Kind;
use crate::locks::Locks;
use crate::op::{ExecuteStatus, OpOutcome, OpWaiter, Parked};
use crate::partition::ReadyOutput;
use crate::replica::REPLY_BYTES_RETAINED;
use quorate_base::ids::{Now, PartitionId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::{StateMachine, is_repeatable, too_long};
use quorate_batch::receipt::{BatchWrites, RECEIPT_REPLY_BYTES_MAX, RequestId, doubt, put_reply};
use quorate_batch::refusal::Refusal;
use quorate_batch::tag::ProxyReceipt;
use quorate_batch::{Batch, Replies};
use quorate_store::tables::Access;
use quorate_txn::protocol::{LockRequest, Participants, Ticket};
use quorate_txn::timeout_clock::TimeoutClock;
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;

/// A batch that is waiting for some of its replies.
#[derive(Debug)]
pub(super) struct ParkedBatch {
    batch: Batch,
    /// The replies that were computed immediately, including the held ones. An operation that has
    /// not run has an empty reply here.
    replies: Replies,
    /// The concatenated replies that arrived later. `places` gives each operation's byte range in
    /// this buffer, and is empty until the first one arrives.
    late: Vec<u8>,
    places: Vec<(u32, u32)>,
    holes: usize,
    /// Set if the batch comes from another node, and some of its operations may wait for locks.
    receipts: Option<Box<BatchReceipts>>,
}

/// The size in bytes up to which a read's reply is logged without a look at the keys of its batch.
const UNCHECKED_READ_BYTES_MAX: usize = 256;

/// The progress of a batch's receipts.
#[derive(Debug)]
struct BatchReceipts {
    request: RequestId,
    /// Whether each operation's reply is in a receipt. Empty while no operation waits for a lock,
    /// because no second receipt can follow then.
    is_logged: Vec<bool>,
}

impl ParkedBatch {
    /// Creates a parked batch in which `holes` operations have no final reply yet.
    pub(super) fn new(batch: Batch, replies: Replies, holes: usize) -> ParkedBatch {
        ParkedBatch { batch, replies, late: Vec::new(), places: Vec::new(), holes, receipts: None }
    }

    /// Returns an operation's reply so far, which is empty if the operation has not run.
    fn reply(&self, index: usize) -> &[u8] {
        match self.places.get(index) {
            None | Some(&NO_LATE_REPLY) => self.replies.get(index),
            Some(&(start, end)) => &self.late[start as usize..end as usize],
        }
    }

    /// Returns whether an operation has been returned unexecuted.
    fn is_returned(&self, index: usize) -> bool {
        let Replies { not_leader, deferred, .. } = &self.replies;
        not_leader.contains(&(index as u32)) || deferred.contains(&(index as u32))
    }

    /// Replaces an operation's reply with the bytes of `late` from `start` on. Returns false if the
    /// batch has stopped at that operation and dropped its reply, so that the sender resubmits it
    /// anyway.
    fn replace_reply(&mut self, index: u32, start: usize) -> bool {
        self.places.resize(self.replies.len(), NO_LATE_REPLY);
        let place = self.places.get_mut(index as usize);
        place.map(|place| *place = (start as u32, self.late.len() as u32)).is_some()
    }
}

/// The value in [`ParkedBatch::places`] for an operation without a late reply.
const NO_LATE_REPLY: (u32, u32) = (u32::MAX, u32::MAX);

/// The hard limit in bytes on a batch's late replies, in case they exceed their estimates. It keeps
/// the reply offsets from overflowing.
const LATE_BYTES_MAX: usize = 1 << 31;

/// A Bucket's parked batches, and their operations that wait for a lock.
#[derive(Debug)]
pub struct Parking<M> {
    /// A slab with reusable slots, each with its generation.
    places: Vec<(u32, Option<ParkedBatch>)>,
    free: Vec<u32>,
    /// The operations that wait for a lock, each with its partition and its deadline on
    /// `timeout_clock`.
    tickets: BTreeMap<Ticket, (OpWaiter, PartitionId, u64)>,
    last_ticket: u64,
    pub(super) lock_wait_ms: u64,
    pub(super) timeout_clock: TimeoutClock,
    machine: PhantomData<M>,
}

impl<M: StateMachine> Parking<M> {
    pub(super) fn new(first_ticket: u64, lock_wait_ms: u64) -> Parking<M> {
        let (places, free, tickets, timeout_clock, machine) = Default::default();
        Parking {
            places,
            free,
            tickets,
            last_ticket: first_ticket,
            lock_wait_ms,
            timeout_clock,
            machine,
        }
    }

    /// Returns a ticket that no other request of this node has.
    pub(super) fn next_ticket(&mut self) -> Ticket {
        self.last_ticket += 1;
        Ticket(self.last_ticket)
    }

    /// Returns the handle that the next parked batch will get.
    pub(super) fn next(&self) -> Parked {
        match self.free.last() {
            Some(&place) => Parked { place, generation: self.places[place as usize].0 },
            None => Parked { place: self.places.len() as u32, generation: 0 },
        }
    }

    pub(super) fn put(&mut self, parked: Parked, waiting: ParkedBatch) {
        match self.free.pop() {
            Some(place) => self.places[place as usize].1 = Some(waiting),
            None => self.places.push((parked.generation, Some(waiting))),
        }
    }

    fn get(&self, parked: Parked) -> Option<&ParkedBatch> {
        let (generation, waiting) = self.places.get(parked.place as usize)?;
        waiting.as_ref().filter(|_| *generation == parked.generation)
    }

    #[inline]
    fn get_mut(&mut self, parked: Parked) -> Option<&mut ParkedBatch> {
        let (generation, waiting) = self.places.get_mut(parked.place as usize)?;
        waiting.as_mut().filter(|_| *generation == parked.generation)
    }

    /// Returns the batch of a waiting operation.
    #[inline]
    #[track_caller]
    fn batch(&mut self, parked: Parked) -> &mut ParkedBatch {
        let Some(waiting) = self.get_mut(parked) else {
            unreachable!("a batch stays parked until each of its holes has been closed")
        };
        waiting
    }

    fn take(&mut self, parked: Parked) -> Option<ParkedBatch> {
        let (generation, waiting) = self.places.get_mut(parked.place as usize)?;
        let taken = waiting.take_if(|_| *generation == parked.generation)?;
        *generation = generation.wrapping_add(1);
        self.free.push(parked.place);
        Some(taken)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.free.len() == self.places.len() && self.tickets.is_empty()
    }

    /// Queues an operation at the lock manager. This must happen immediately, so that later
    /// operations of the batch on the same keys queue behind it.
    ///
    /// Returns false if the operation waits for a long script instead. Later operations would then
    /// overtake it, so its batch must stop.
    pub(super) fn wait_for_locks(
        &mut self,
        partition: &mut Partition<M>,
        waiter: OpWaiter,
        lock_requests: Vec<LockRequest>,
        now: Now,
        out: &mut Outbox,
    ) -> bool {
        let ticket = self.next_ticket();
        let until = self.timeout_clock.advance(now.mono).saturating_add(self.lock_wait_ms);
        self.tickets.insert(ticket, (waiter, partition.id(), until));
        partition.wait(ticket, lock_requests, &mut out.effects);
        partition.locks().is_none_or(|locks| locks.behind_scripts().all(|other| other != ticket))
    }

    /// Runs the reads that wait for long scripts, but would not have to if they arrived now.
    pub(super) fn resume_reads(
        &mut self,
        partition: &mut Partition<M>,
        now: Now,
        out: &mut Outbox,
    ) {
        for ticket in Vec::from_iter(partition.locks().into_iter().flat_map(Locks::behind_scripts))
        {
            // A transaction's ticket has no operation.
            let Some(&(waiter, ..)) = self.tickets.get(&ticket) else { continue };
            let op = self.batch(waiter.parked).batch.op(waiter.index as usize);
            if M::access(op.head.code) == Access::Read
                && partition.locks().is_some_and(|locks| !locks.blocks::<M>(&op))
            {
                self.granted(partition, ticket, now, out);
            }
        }
    }

    /// Resumes a request that the lock manager has granted: an operation of a batch, or a
    /// transaction.
    pub(super) fn granted(
        &mut self,
        partition: &mut Partition<M>,
        ticket: Ticket,
        now: Now,
        out: &mut Outbox,
    ) {
        let mut reply = Vec::new();
        let Some((waiter, ..)) = self.tickets.remove(&ticket) else {
            partition.granted(ticket, None, now, &mut reply, &mut out.effects);
            return;
        };
        let waiting = self.batch(waiter.parked);
        let (op, tag) = (waiting.batch.op(waiter.index as usize), waiting.batch.tag.as_deref());
        let proxied = tag.and_then(|tag| Some((tag, tag.number(waiter.index as usize)?)));
        if proxied.is_some_and(|(tag, _)| !partition.admit_proxied(tag, waiter.parked, now))
            && enabled(Rule::LockWaitersCheckTheFence)
        {
            partition.granted(ticket, None, now, &mut reply, &mut out.effects);
            return self.refuse(waiter, &Refusal::Fenced, out);
        }
        let status =
            partition.granted(ticket, Some((&op, waiter)), now, &mut reply, &mut out.effects);
        if let (Some((tag, number)), Some(ExecuteStatus::Held)) = (proxied, &status) {
            let mut list = Vec::new();
            ProxyReceipt::Answer(&reply).put(number, &mut list);
            partition.log_proxy_receipts(tag.window, &list, now);
        }
        match status {
            Some(ExecuteStatus::Done) => self.fill(waiter, &reply, out),
            Some(ExecuteStatus::Held) => {
                // A held reply is filled twice: now, and when its outcome is known.
                waiting.holes += 1;
                let writes = M::access(op.head.code) == Access::Write;
                let receipts = waiting.receipts.take_if(|_| writes);
                self.fill(waiter, &reply, out);
                if let Some(mut receipts) = receipts {
                    if enabled(Rule::LockWaitersHaveReceipts) {
                        self.log_receipt(partition, waiter, &mut receipts);
                    }
                    self.batch(waiter.parked).receipts = Some(receipts);
                }
            }
            // The reply arrives with the commit.
            Some(ExecuteStatus::Proposed) => {}
            // Without a status, the operation was queued in an earlier term, and has not run.
            Some(ExecuteStatus::NotLeader) | None => self.redirect_one(waiter, out),
            Some(ExecuteStatus::Blocked(_) | ExecuteStatus::Oversized(_)) => {
                unreachable!("a granted operation checks no lock, and has no allowance")
            }
        }
    }

    /// Logs the receipts of another node's batch, which has just been parked. Each is in the same
    /// entry as its writes, so this must precede the next flush.
    pub fn log_receipts(
        &mut self,
        partitions: &mut PartitionSet<M>,
        parked: Parked,
        request: RequestId,
    ) {
        let may_wait = !self.tickets.is_empty();
        // A long script in a partition without a log has completed already.
        let Some(count) = self.get_mut(parked).map(|waiting| waiting.replies.len()) else { return };
        let is_logged = if may_wait { vec![false; count] } else { Vec::new() };
        let (mut receipts, mut seen) = (BatchReceipts { request, is_logged }, Participants::new());
        let mut queued = None;
        for index in (0..count).rev() {
            let head = self.batch(parked).batch.head(index);
            let last = OpWaiter { parked, index: index as u32 };
            if M::access(head.code) == Access::Write
                && !seen.contains(&head.partition)
                && self.has_run(last, &mut queued)
                && let Some(partition) = partitions.get_mut(head.partition)
            {
                seen.push(head.partition);
                self.log_receipt(partition, last, &mut receipts);
            }
        }
        self.batch(parked).receipts = may_wait.then(|| Box::new(receipts));
    }

    /// Logs the receipts of a proxy's batch, which has just been parked.
    pub(super) fn log_proxy_receipts(
        &self,
        partitions: &mut PartitionSet<M>,
        parked: Parked,
        now: Now,
    ) {
        let Some(waiting) = self.get(parked) else { return };
        let Some(tag) = &waiting.batch.tag else { return };
        let mut lists = SmallVec::<(PartitionId, Vec<u8>), 1>::new();
        for index in 0..waiting.replies.len() {
            // An operation that has not run has an empty reply.
            let (id, reply) = (waiting.batch.head(index).partition, waiting.reply(index));
            let Some(number) = tag.number(index).filter(|_| !reply.is_empty()) else { continue };
            let at = lists.iter().position(|(own, _)| *own == id).unwrap_or(lists.len());
            if at == lists.len() {
                lists.push((id, Vec::with_capacity(64)));
            }
            ProxyReceipt::Answer(reply).put(number, &mut lists[at].1);
        }
        for (id, list) in lists {
            if let Some(partition) = partitions.get_mut(id) {
                partition.log_proxy_receipts(tag.window, &list, now);
            }
        }
    }

    /// Logs the replies of a batch's operations on one partition, up to the write `last`, unless an
    /// earlier receipt has them.
    ///
    /// The reads are included, because they cannot be repeated after the write. In `GET a`, `INCR a`,
    /// a second `GET` would see the increment. A long reply is worth the check whether that can happen.
    fn log_receipt(
        &self,
        partition: &mut Partition<M>,
        last: OpWaiter,
        receipts: &mut BatchReceipts,
    ) {
        let (id, mut queued) = (partition.id(), None);
        // Without an open entry, the writes have changed nothing.
        let Kind::Replicated(log) = &mut partition.local.kind else { return };
        let Some(waiting) = self.get(last.parked).filter(|_| log.has_open_entry()) else { return };
        let own = (0..=last.index as usize).filter(|at| waiting.batch.head(*at).partition == id);
        let mut written = None;
        log.log_receipt(receipts.request, |receipt| {
            for (position, index) in own.enumerate() {
                let head = waiting.batch.head(index);
                let writes = M::access(head.code) == Access::Write;
                if receipts.is_logged.get(index) == Some(&true)
                    || !self.has_run(OpWaiter { index: index as u32, ..last }, &mut queued)
                    || !writes && !enabled(Rule::ReceiptsIncludeReads)
                    || !writes
                        && waiting.reply(index).len() > UNCHECKED_READ_BYTES_MAX
                        && !written
                            .get_or_insert_with(|| BatchWrites::of::<M>(&waiting.batch))
                            .may_affect::<M>(&waiting.batch.op(index))
                {
                    continue;
                }
                if let Some(is_logged) = receipts.is_logged.get_mut(index) {
                    *is_logged = true;
                }
                let (mut reply, mut error) = (waiting.reply(index), Vec::new());
                if reply.len() > RECEIPT_REPLY_BYTES_MAX {
                    M::refuse(&doubt::<M>(head), &mut error);
                    reply = &error;
                }
                put_reply(receipt, position, reply);
            }
        });
    }

    /// Returns whether an operation has run. `queued` caches the indices of its batch's operations
    /// that wait for locks.
    fn has_run(&self, op: OpWaiter, queued: &mut Option<BTreeSet<u32>>) -> bool {
        let Some(waiting) = self.get(op.parked) else { return false };
        let find_queued = || {
            let own = self.tickets.values().filter(|(other, ..)| other.parked == op.parked);
            own.map(|(other, ..)| other.index).collect()
        };
        // Some internal operations have an empty reply.
        !waiting.reply(op.index as usize).is_empty()
            || !waiting.is_returned(op.index as usize)
                && !queued.get_or_insert_with(find_queued).contains(&op.index)
    }

    /// Rejects the operations that have waited too long for their locks.
    pub(super) fn time_out(
        &mut self,
        partitions: &mut PartitionSet<M>,
        now: Now,
        out: &mut Outbox,
    ) {
        let waited = self.timeout_clock.advance(now.mono);
        let late: Vec<_> = self.tickets.extract_if(.., |_, (.., until)| *until <= waited).collect();
        for (ticket, (waiter, id, _)) in late {
            if let Some(partition) = partitions.get_mut(id) {
                partition.cancel(ticket, &mut out.effects);
            }
            self.refuse(waiter, &Refusal::Locked, out);
        }
    }

    /// Delivers the outcomes of a partition's ready cycle, and removes them from `turn`. If the
    /// partition has lost its leadership, its operations that wait for locks are redirected.
    #[inline]
    pub(super) fn deliver(
        &mut self,
        partitions: &mut PartitionSet<M>,
        id: PartitionId,
        turn: &mut ReadyOutput,
        out: &mut Outbox,
    ) {
        for (waiter, outcome) in turn.outcomes.drain(..) {
            match outcome {
                OpOutcome::Committed(count) => self.close(waiter.parked, count as usize, out),
                OpOutcome::Replied(reply) => {
                    self.fill(waiter, turn.replies.get(reply as usize), out)
                }
                OpOutcome::Skipped => self.skip_read(waiter, out),
                OpOutcome::NotLeader => self.redirect_in_order(partitions, waiter, out),
                OpOutcome::Unknown if self.writes_from(waiter) => {
                    let head = self.batch(waiter.parked).batch.head(waiter.index as usize);
                    self.refuse(waiter, &doubt::<M>(head), out)
                }
                OpOutcome::Unknown => self.redirect_in_order(partitions, waiter, out),
            }
        }
        turn.replies.clear();
        turn.replies.bytes.shrink_to(REPLY_BYTES_RETAINED);
        if turn.leadership_change == Some(false) {
            let here = self.tickets.extract_if(.., |_, (_, at, _)| *at == id);
            let waiters: Vec<OpWaiter> = here.map(|(_, (waiter, ..))| waiter).collect();
            waiters.into_iter().for_each(|waiter| self.redirect_in_order(partitions, waiter, out));
        }
    }

    /// Returns whether an operation, or a later one of its batch on the same partition, writes. A
    /// read that precedes such a write cannot be retried, because it could see the write.
    fn writes_from(&mut self, waiter: OpWaiter) -> bool {
        let ParkedBatch { batch, replies, .. } = self.batch(waiter.parked);
        let first = waiter.index as usize;
        (first..replies.len()).map(|index| batch.head(index)).any(|head| {
            head.partition == batch.head(first).partition && M::access(head.code) == Access::Write
        })
    }

    /// Returns the batch of the operation that waits for a lock with this ticket.
    pub fn batch_of(&self, ticket: Ticket) -> Option<Parked> {
        self.tickets.get(&ticket).map(|(waiter, ..)| waiter.parked)
    }

    /// Returns whether the ticket belongs to an operation that writes.
    pub(super) fn is_write(&mut self, ticket: Ticket) -> bool {
        let Some(&(waiter, ..)) = self.tickets.get(&ticket) else { return false };
        M::access(self.batch(waiter.parked).batch.head(waiter.index as usize).code) == Access::Write
    }

    /// Removes an operation from its lock queue and returns it unexecuted, so that it may be
    /// retried.
    pub fn withdraw(&mut self, partitions: &mut PartitionSet<M>, ticket: Ticket, out: &mut Outbox) {
        // The operation may have run or timed out meanwhile.
        let Some((waiter, id, _)) = self.tickets.remove(&ticket) else { return };
        if let Some(partition) = partitions.touch(id) {
            partition.cancel(ticket, &mut out.effects);
        }
        self.redirect_in_order(partitions, waiter, out);
    }

    /// Delivers the reply of a waiting operation, in place of any held reply.
    fn fill(&mut self, waiter: OpWaiter, reply: &[u8], out: &mut Outbox) {
        let waiting = self.batch(waiter.parked);
        // Only the last operation can be deferred without being overtaken.
        if reply.len() > waiting.replies.bytes_max()
            && waiter.index as usize + 1 == waiting.replies.len()
            && is_repeatable::<M>(waiting.batch.head(waiter.index as usize))
        {
            waiting.replies.set_needed(reply.len());
            return self.skip_read(waiter, out);
        }
        let start = waiting.late.len();
        match waiting.late.len() + reply.len() > LATE_BYTES_MAX {
            false => waiting.late.extend_from_slice(reply),
            true => {
                let head = waiting.batch.head(waiter.index as usize);
                M::refuse(&too_long::<M>(head), &mut waiting.late);
            }
        }
        waiting.replace_reply(waiter.index, start);
        self.close(waiter.parked, 1, out);
    }

    /// Counts `count` waiting operations as finished. After the last one, assembles the replies and
    /// completes the batch.
    pub(super) fn close(&mut self, parked: Parked, count: usize, out: &mut Outbox) {
        let waiting = self.batch(parked);
        waiting.holes -= count;
        if waiting.holes > 0 {
            return;
        }
        let Some(waiting) = self.take(parked) else { unreachable!("a batch completes once") };
        let ParkedBatch { batch, mut replies, late, places, .. } = waiting;
        replies.not_leader.sort_unstable();
        replies.deferred.sort_unstable();
        if places.is_empty() {
            return out.completed.push((parked, batch, replies));
        }
        let mut whole = Replies { needed: replies.needed, ..Replies::default() };
        whole.bytes.reserve(replies.bytes.len() + late.len());
        for (index, place) in places.into_iter().enumerate() {
            match place {
                NO_LATE_REPLY => whole.push(replies.get(index)),
                (start, end) => whole.push(&late[start as usize..end as usize]),
            }
        }
        (whole.not_leader, whole.deferred) = (replies.not_leader, replies.deferred);
        out.completed.push((parked, batch, whole));
    }

    /// Returns a waiting operation unexecuted, to be retried at the leader. Later operations of its
    /// batch that wait for locks in the same partition are returned too, because they would
    /// otherwise overtake the retry.
    fn redirect_in_order(
        &mut self,
        partitions: &mut PartitionSet<M>,
        waiter: OpWaiter,
        out: &mut Outbox,
    ) {
        let waiting = self.batch(waiter.parked);
        let partition = waiting.batch.head(waiter.index as usize).partition;
        // Avoid scanning all tickets in the common case of a single waiter. There can be many
        // tickets when leadership is lost.
        if waiting.holes == 1 {
            return self.redirect_one(waiter, out);
        }
        let follows = |later: &OpWaiter, at: PartitionId| {
            later.parked == waiter.parked
                && later.index > waiter.index
                && at == partition
                && enabled(Rule::RejectionsKeepOrder)
        };
        let late = self.tickets.iter().filter(|(_, (later, at, _))| follows(later, *at));
        let late: Vec<(Ticket, OpWaiter)> =
            late.map(|(ticket, (later, ..))| (*ticket, *later)).collect();
        self.redirect_one(waiter, out);
        for (ticket, later) in late {
            self.tickets.remove(&ticket);
            if let Some(partition) = partitions.get_mut(partition) {
                partition.cancel(ticket, &mut out.effects);
            }
            self.redirect_one(later, out);
        }
    }

    /// Returns one waiting operation unexecuted, to be retried at the leader.
    fn redirect_one(&mut self, waiter: OpWaiter, out: &mut Outbox) {
        let waiting = self.batch(waiter.parked);
        if waiting.replace_reply(waiter.index, waiting.late.len()) {
            waiting.replies.not_leader.push(waiter.index);
        }
        self.close(waiter.parked, 1, out);
    }

    /// Marks a waiting read as skipped, so that the Session retries it. Fails the read instead if
    /// its batch later writes to the same partition.
    fn skip_read(&mut self, waiter: OpWaiter, out: &mut Outbox) {
        if self.writes_from(waiter) {
            return self.refuse(waiter, &Refusal::ReplyBudgetExceeded, out);
        }
        self.batch(waiter.parked).replies.deferred.push(waiter.index);
        self.close(waiter.parked, 1, out);
    }

    fn refuse(&mut self, waiter: OpWaiter, refusal: &Refusal, out: &mut Outbox) {
        let mut reply = Vec::new();
        M::refuse(refusal, &mut reply);
        self.fill(waiter, &reply, out);
    }
}
