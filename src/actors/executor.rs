//! The executor, which takes a client's commands to their data and returns the replies.
//!
//! All sources of commands use it: pipelines, barriers, programs, blocked clients and HTTP.
//! It follows changes of leader, resends the operations that a leader has deferred, and reserves
//! memory before it fetches a large reply.
//!
//! The caller adds commands to the *round*, an [`InFlight`], which decides the order of requests
//! and replies. This module does the I/O: each worker thread or remote node has at most one of the
//! round's batches in flight, and transactions that start together share one message.
//!
//! For example, a `GET` finds 1 MB, but its client may buffer only 10 KiB. The leader *defers* the
//! read: it returns only the size. The executor reserves that much of the node's reply budget (a
//! *share*), and resends the `GET`. A thousand such clients thus take turns.

mod parts;
mod recorder;
mod retry;
mod script_batch;
mod under_locks;

pub(super) use self::recorder::{Recorder, slowlog_args};
pub(super) use self::retry::{execute_for_client, execute_on_leader, send};
pub(super) use self::under_locks::commit;

use self::retry::Retry;
use self::under_locks::Caller;
use crate::actors::budgets::Share;
use crate::actors::messages::coordinator::{Begin, Start};
use crate::actors::messages::execute::{Outcome, stopping};
use crate::actors::requester::killed;
use crate::actors::submission::{Served, Slot, Submitted};
use crate::actors::tags::RoundTag;
use crate::actors::worker::{ClientEntry, WorkerState};
use quorate_base::ids::{Now, PartitionId, TableIndex, TableSet};
use quorate_batch::admission::ClientAllowance;
use quorate_batch::in_flight::{self, InFlight, op_keys, pipeline_key};
use quorate_batch::machine::StateMachine;
use quorate_batch::retry::RetryBudget;
use quorate_batch::{Batch, OpHead, OpResult, Replies};
use quorate_cluster::presence::Period;
use quorate_commands::Redis;
use quorate_commands::argv::Argv;
use quorate_commands::client::Client;
use quorate_commands::latency::SlowArgs;
use quorate_commands::plan::ReplyLayout;
use quorate_commands::spec::Spec;
use quorate_scripting::attempts::{KeyedRequest, KeyedStep};
use quorate_scripting::schedule::{self, Schedule};
use quorate_scripting::transaction::Transaction;
use quorate_store::tables::{Access, KeyHasher};
use quorate_txn::protocol::{LockKey, TxnRequest, TxnResult};
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The maximum number of concurrent transactions per connection.
pub(super) const TRANSACTIONS_MAX: usize = 128;

/// The limit, in bytes, on replies buffered behind an earlier request. Above it, only that request
/// makes progress.
const HELD_BYTES_MAX: usize = 1 << 20;

/// The most commands that may merge replies above their allowances at once.
const MERGED_READS_MAX: u32 = 8;

/// One client's commands in progress.
pub(super) struct Executor {
    worker: Rc<WorkerState>,
    /// The client's entry in the thread's registry, through which it can be killed. HTTP requests
    /// have none.
    client: Option<Rc<ClientEntry>>,
    pub round: InFlight,
    /// The round's programs, if it has any.
    pub programs: Option<Box<Programs>>,
    /// The emptied value of an earlier round, which keeps its buffers.
    spare_programs: Option<Box<Programs>>,
    /// The round's transactions. Each is taken out when it starts.
    pending: Vec<Option<(TxnRequest, TxnReplyInfo)>>,
    running: Vec<RunningTxn>,
    /// The state of each lane's batch. The last lane has no destination: its programs run under
    /// locks.
    batches: Vec<BatchState>,
    /// The slot in which this thread's Bucket returns a batch.
    slot: Rc<Slot>,
    /// The memory that the client may use without a share.
    pub allowance: ClientAllowance,
    /// The share of the node's budget that large replies hold until they are written.
    pub share: Option<Share>,
    /// Whether the operations are the [parts] of one command.
    is_partial: bool,
    /// The identity of the round's requests, if the client is a proxy.
    pub tag: Option<Box<RoundTag>>,
}

/// The state of a round's programs.
#[derive(Default)]
pub(super) struct Programs {
    pub schedule: Schedule,
    /// The clocks at which the script cache was last found to be valid, and the wall-clock time in
    /// microseconds that the round's scripts see.
    pub clocks: Option<(Now, u64)>,
    /// The time that the programs have waited for the catalog's leader.
    pub budget: RetryBudget,
    /// The first program's request, for the slow log.
    pub first: SlowArgs,
    /// Created when the first program leaves its lane.
    caller: Option<Rc<Caller>>,
    /// The lanes whose next batch must carry the sources of its scripts.
    uncompiled: Vec<usize>,
}

impl Programs {
    /// Returns the tables that scripts have written since the last call, besides those in which they
    /// were called.
    pub(super) fn take_other_tables(&self) -> TableSet {
        self.caller.as_ref().map(|caller| caller.other_tables.take()).unwrap_or_default()
    }
}

/// The way in which the size of replies is limited.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplyLimit {
    /// No read is deferred, for example because it is part of a command that writes.
    None,
    /// Each large reply waits for a share of its own.
    Each,
    /// The command keeps all replies until the last has arrived, so one share covers them.
    Merged,
}

impl ReplyLimit {
    /// Returns `self` if all operations only read, and otherwise no limit.
    fn for_reads(self, mut heads: impl Iterator<Item = OpHead>) -> ReplyLimit {
        if heads.all(|head| Redis::access(head.code) == Access::Read) {
            self
        } else {
            ReplyLimit::None
        }
    }
}

/// Appends the hashes of a transaction's keys to `keys`, so that pipelined requests that share a
/// key run in order. Returns false if the transaction may access other keys too.
fn work_keys(work: &TxnRequest, hasher: KeyHasher, keys: &mut Vec<u64>) -> bool {
    for lock in work.parts.iter().flat_map(|(_, part)| &part.locks) {
        if let LockKey::Key(table, key) = &lock.key {
            keys.push(pipeline_key(hasher, *table, key));
        }
    }
    let batches = work.parts.iter().map(|(_, part)| &part.batch).chain([&work.coordinator_ops]);
    batches.flat_map(Batch::iter).all(|op| op_keys::<Redis>(&op, hasher, keys))
}

/// The location of a destination's in-flight batch.
enum BatchState {
    /// No batch is in flight, or the batch is with this thread's Bucket.
    Here,
    /// The batch was sent to another thread or node at the given time.
    Sent(oneshot::Receiver<Outcome>, Instant),
    /// Part of the batch was not run by its destination, and is being retried. The duration is that
    /// of the first attempt, and the time is the start of the retry.
    Redirected(Redirected, Duration, Instant),
}

type Redirected = Pin<Box<dyn Future<Output = io::Result<(Batch, Replies)>>>>;

/// A transaction in progress.
struct RunningTxn {
    number: u32,
    txn: TxnReplyInfo,
    at: Instant,
    /// Whether the transaction runs again, under the Session's reply share.
    is_resumed: bool,
    ended: oneshot::Receiver<TxnResult>,
}

/// The data from which a transaction's answer and statistics are built.
struct TxnReplyInfo {
    request: KeyedRequest,
    /// The start of the first attempt, once there has been one.
    begun: Option<Instant>,
}

impl Executor {
    pub(super) fn new(
        worker: Rc<WorkerState>,
        client: Option<Rc<ClientEntry>>,
        period: Period,
    ) -> Executor {
        let slot = Rc::new(Slot::default());
        slot.period.set(period);
        Executor {
            round: InFlight::new(0, HELD_BYTES_MAX),
            batches: Vec::new(),
            allowance: worker.setup.allowance(),
            worker,
            client,
            programs: None,
            spare_programs: None,
            pending: Vec::new(),
            running: Vec::new(),
            slot,
            share: None,
            is_partial: false,
            tag: None,
        }
    }

    /// Returns the period in which the client sent its current requests.
    #[inline]
    pub(super) fn period(&self) -> Period {
        self.slot.period.get()
    }

    /// Updates the period after a wait in which the Session has watched the client's socket. Such a
    /// client has not moved to another node while this one was cut off.
    #[inline]
    pub(super) fn renew_period(&self) {
        self.slot.period.set(self.worker.router.gate.renew(self.period()));
    }

    /// Waits until the client's requests may start. Returns false if they never may.
    pub(super) async fn pass_gate(&self) -> bool {
        self.worker.router.gate.pass(self.period()).await
    }

    /// Refreshes the cached routes, and adds a lane for each destination that is new.
    #[inline]
    pub(super) fn refresh_routes(&mut self) {
        let lanes = self.worker.routes.refresh() + 1;
        if lanes > self.batches.len() {
            self.round.grow(lanes);
            self.batches.resize_with(lanes, || BatchState::Here);
        }
    }

    /// Returns the lane of a partition's current leader. The round must have no other operation on
    /// it.
    fn lane_of(&mut self, partition: PartitionId) -> u16 {
        self.refresh_routes();
        self.worker.routes.of(partition)
    }

    /// Returns the lane whose programs run under locks.
    #[inline]
    pub(super) fn locks_lane(&self) -> usize {
        self.batches.len() - 1
    }

    /// Returns the state of the round's programs, and the round to which one is about to be added.
    #[inline]
    pub(super) fn programs(&mut self) -> (&mut Programs, &mut InFlight) {
        let spare = &mut self.spare_programs;
        (self.programs.get_or_insert_with(|| spare.take().unwrap_or_default()), &mut self.round)
    }

    /// Adds a command that spans partitions to the round.
    pub(super) fn add_command(
        &mut self,
        (work, layout): (TxnRequest, ReplyLayout),
        spec: &'static Spec,
        argv: Argv<'_>,
        &Client { table, resp3, .. }: &Client,
    ) {
        self.worker.statistics.counters.borrow_mut().transactions += 1;
        let request =
            KeyedRequest::Command { spec, args: argv.into(), table, resp3, layout: Some(layout) };
        self.round.push_transaction();
        self.pending.push(Some((work, TxnReplyInfo { request, begun: None })));
    }

    /// Adds a `MULTI` that needs the commit protocol to the round.
    pub(super) fn add_transaction(&mut self, transaction: Transaction) {
        let mut request = KeyedRequest::Transaction(transaction, Vec::new());
        match request.plan(&self.worker.setup.routing_context(TableIndex::default(), false)) {
            KeyedStep::Submit(work) | KeyedStep::Resubmit(work, _) => {
                self.round.push_transaction();
                self.pending.push(Some((work, TxnReplyInfo { request, begun: None })));
            }
            KeyedStep::Answered(answer) => {
                self.round.immediate().extend_from_slice(&answer);
                self.round.end_immediate();
            }
        }
    }

    /// Closes the round, and computes the dependencies between its commands. The caller then
    /// repeats these steps until it has collected all replies: [`resume`](Self::resume),
    /// [`start`](Self::start) and [`poll`](Self::poll).
    #[inline]
    pub(super) fn seal(&mut self, limit: ReplyLimit) {
        let hasher = self.worker.setup.hasher;
        self.round.seal(&|command, keys| match command {
            in_flight::Keyed::Op(op) => schedule::keys_of(&op, hasher, keys),
            in_flight::Keyed::Transaction(number) => {
                self.pending[number].iter().all(|(work, _)| work_keys(work, hasher, keys))
            }
        });
        self.round.set_allowance(if limit == ReplyLimit::None { 0 } else { self.allowance.reply });
    }

    /// Executes the round, which must consist of one command or of its parts. Passes each reply to
    /// `keep`, with its position.
    ///
    /// # Errors
    /// When the client has been killed or the node is stopping.
    pub(super) async fn run(
        &mut self,
        limit: ReplyLimit,
        recorder: Recorder<'_>,
        mut keep: impl FnMut(usize, &[u8]),
    ) -> io::Result<()> {
        self.seal(limit);
        loop {
            self.round.collect(|place, reply, _| keep(place, reply));
            match self.round.needed() {
                _ if self.round.is_done() => break,
                // A slow partition must respond before the command takes a share.
                Some(_) if self.round.has_batch_in_flight() => {
                    poll_fn(|context| self.poll_all(recorder, context)).await?;
                    continue;
                }
                Some(needed) => Box::pin(self.resume(needed, limit)).await?,
                None => {}
            }
            self.start();
            if poll_fn(|context| self.poll(recorder, context)).await? {
                tokio::task::yield_now().await;
            }
        }
        self.round.clear(self.allowance.retained);
        self.pending.clear();
        Ok(())
    }

    /// Executes one operation on its partition's leader, and appends the reply.
    pub(super) async fn run_one<'a>(
        &mut self,
        head: OpHead,
        args: impl IntoIterator<Item = &'a [u8]>,
        recorder: Recorder<'_>,
        out: &mut Vec<u8>,
    ) -> io::Result<()> {
        let lane = self.lane_of(head.partition);
        self.round.op(lane, head, args);
        self.run(ReplyLimit::None, recorder, |_, reply| out.extend_from_slice(reply)).await
    }

    /// Executes a batch on a partition's leader, without recording statistics. Resends the batch
    /// while its first operation, a read, waits for room for its reply.
    pub(super) async fn execute(
        &mut self,
        partition: PartitionId,
        mut batch: Batch,
        limit: ReplyLimit,
        budget: &mut RetryBudget,
    ) -> io::Result<Replies> {
        let mut allowance = if limit == ReplyLimit::None { 0 } else { self.allowance.reply };
        loop {
            let (lane, mut replies) =
                (self.worker.router.route(partition), Replies::within(allowance));
            (batch, replies) = match self.send(lane, batch, replies) {
                BatchState::Sent(outcome, _) => outcome.await.map_err(|_| stopping())?,
                _ => {
                    let served = poll_fn(|context| self.slot.poll(context)).await;
                    (served.batch, served.replies)
                }
            };
            if !replies.not_leader.is_empty() {
                (batch, replies) = self.retry(allowance).run(batch, replies, budget).await?;
            }
            // A blocked client replans a longer batch that has stopped for a reason other than
            // size.
            if replies.result(0) != OpResult::Deferred || replies.needed == 0 && batch.len() > 1 {
                return Ok(replies);
            }
            allowance = Box::pin(self.admit(replies.needed)).await?;
        }
    }

    /// Runs a request whose keys are known outside the round, and returns its answer. `parts` is the
    /// number of partitions that share the client's allowance for replies.
    pub(super) async fn commit(
        &mut self,
        mut request: KeyedRequest,
        parts: usize,
    ) -> io::Result<Vec<u8>> {
        let mut allowance = self.allowance.reply_per_part(parts);
        loop {
            let replies = commit(
                &mut request,
                (allowance, self.period()),
                self.tag.as_deref().copied(),
                &self.worker,
            )
            .await?;
            if replies.needed == 0 {
                return Ok(replies.bytes);
            }
            allowance = Box::pin(self.admit(replies.needed)).await?;
        }
    }

    /// Runs one transaction through `begin`, and returns its result. A read that is deferred waits
    /// for room for its replies, and then begins again.
    pub(super) async fn transact(
        &mut self,
        mut work: TxnRequest,
        mut begin: impl AsyncFnMut(TxnRequest) -> io::Result<TxnResult>,
    ) -> io::Result<TxnResult> {
        self.worker.statistics.counters.borrow_mut().transactions += 1;
        loop {
            match begin(work).await? {
                TxnResult::Deferred(again, needed) => {
                    let allowance = Box::pin(self.admit(needed)).await?;
                    work = TxnRequest { allowance, ..*again };
                }
                ended => return Ok(ended),
            }
        }
    }

    /// Resumes the batch or transaction whose reply is due next, once there is room for the
    /// `needed` bytes of that reply.
    ///
    /// A command that merges the replies of several partitions reserves memory only once, from an
    /// estimate for all missing replies, and then fetches them without a limit. To avoid deadlock,
    /// a session releases its reservation before it waits for another. A second wait would thus
    /// leave the earlier replies in memory without counting them against the budget.
    pub(super) async fn resume(&mut self, needed: u32, limit: ReplyLimit) -> io::Result<()> {
        let mut allowance = u32::MAX;
        if limit != ReplyLimit::Merged {
            self.round.free_large_buffers(self.allowance.retained);
            allowance = self.admit(needed).await?;
        } else if self.share.is_none() {
            let missing = u32::try_from(self.round.missing()).unwrap_or(u32::MAX);
            let least = self.worker.setup.budgets.sizes.replies / MERGED_READS_MAX;
            self.admit(needed.saturating_mul(missing).max(least)).await?;
        }
        let resumed = self.round.resume(allowance);
        if !resumed.is_empty() {
            self.begin(resumed, allowance);
        }
        Ok(())
    }

    /// Waits for room for a reply of `needed` bytes. Returns the allowance for the next attempt.
    async fn admit(&mut self, needed: u32) -> io::Result<u32> {
        self.share = None;
        if let Some(size) = self.allowance.reply_share(needed) {
            let is_killed = |context: &mut Context<'_>| match &self.client {
                Some(client) if client.signal.poll_kill(context) => Poll::Ready(()),
                _ => Poll::Pending,
            };
            self.share = tokio::select! {
                biased;
                share = self.worker.setup.budgets.replies.acquire(size, &self.worker.setup.memory) => share,
                () = poll_fn(is_killed) => return Err(killed()),
            };
        }
        let bytes =
            self.share.as_ref().map_or(0, |share| u32::try_from(share.bytes).unwrap_or(u32::MAX));
        Ok(bytes.max(self.allowance.reply))
    }

    /// Returns the share unless a reply that it covers is still on its way. A share must not
    /// outlast its reply while another partition is slow.
    #[inline]
    pub(super) fn release_share(&mut self) {
        self.share.take_if(|_| {
            !self.round.has_resumed_batch() && !self.running.iter().any(|txn| txn.is_resumed)
        });
    }

    /// Ends a round whose replies have been written, and frees the buffers that have grown large.
    #[inline]
    pub(super) fn clear(&mut self) {
        self.round.clear(self.allowance.retained);
        self.pending.clear();
        self.share = None;
        if self.programs.is_some() {
            self.clear_programs();
        }
    }

    /// Removes the round's programs.
    pub(super) fn clear_programs(&mut self) {
        self.spare_programs = self.programs.take().map(|mut programs| {
            programs.schedule.clear(self.allowance.retained);
            programs.uncompiled.clear();
            (programs.clocks, programs.caller) = (None, None);
            programs.budget = RetryBudget::default();
            programs
        });
    }

    /// Frees all buffers of an empty round.
    pub(super) fn shrink(&mut self) {
        self.round = InFlight::new(self.batches.len(), HELD_BYTES_MAX);
        self.spare_programs = None;
    }

    /// Starts the transactions and sends the batches that are ready.
    #[inline]
    pub(super) fn start(&mut self) {
        let begun = self.round.start();
        if !begun.is_empty() {
            self.begin(begun, 0);
        }
        for lane in 0..self.batches.len() {
            let Some((mut batch, replies)) = self.round.send(lane) else { continue };
            if let Some(tag) = &self.tag
                && !self.is_partial
            {
                tag.tag_batch(&mut batch, &self.round.positions(lane));
            }
            if self.programs.is_some() {
                self.send_programs(lane, batch, replies);
            } else if let sent @ BatchState::Sent(..) = self.send(lane, batch, replies) {
                self.batches[lane] = sent;
            }
        }
    }

    /// Sends a batch of a round that has programs.
    fn send_programs(&mut self, lane: usize, mut batch: Batch, replies: Replies) {
        if lane == self.locks_lane() {
            return self.redirect(lane, batch, schedule::declined(), Duration::ZERO);
        }
        let (Programs { schedule, uncompiled, .. }, _) = self.programs();
        if let Some(at) = uncompiled.iter().position(|one| *one == lane) {
            uncompiled.swap_remove(at);
            batch = schedule::with_sources(&batch, schedule.sources());
        }
        self.batches[lane] = self.send(lane, batch, replies);
    }

    #[inline(always)]
    fn send(&self, destination: usize, batch: Batch, replies: Replies) -> BatchState {
        if self.worker.routes.is_own(destination) {
            self.worker.submissions.submit(Submitted { batch, replies, slot: self.slot.clone() });
            return BatchState::Here;
        }
        let outcome = self.worker.router.execute_for(self.period(), destination, batch, replies);
        BatchState::Sent(outcome, Instant::now())
    }

    /// Begins transactions. `share` is the size in bytes of the reply share with which they are
    /// resumed, or 0.
    fn begin(&mut self, numbers: Vec<u32>, share: u32) {
        let (at, is_resumed) = (Instant::now(), share > 0);
        let transactions = self.round.transactions();
        let mut starts = Vec::with_capacity(numbers.len());
        for number in numbers {
            let Some((mut work, txn)) = self.pending[number as usize].take() else { continue };
            // A share was sized for the whole reply, of which any part may be the largest.
            work.allowance = match is_resumed {
                true => share,
                false => self.allowance.reply_per_part(transactions * work.parts.len()),
            };
            if let Some(tag) = &self.tag {
                tag.at(self.round.transaction_position(number)).tag_work(&mut work, &txn.request);
            }
            self.worker.hot_keys.sample_transaction(&work);
            let (sender, ended) = oneshot::channel();
            starts.push(Start { work, ended: sender, period: self.period() });
            self.running.push(RunningTxn { number, txn, at, is_resumed, ended });
        }
        self.worker.router.coordinator.do_send(Begin(starts));
    }

    /// Polls until a batch or transaction completes. The value is true if a batch was cut short.
    /// The caller must then yield, so that the runtime polls the sockets before the rest is resent.
    #[inline]
    pub(super) fn poll(
        &mut self,
        recorder: Recorder<'_>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<bool>> {
        if let Some(destination) = self.round.awaited() {
            let polled = self.poll_destination(destination, recorder, context);
            // While one batch waits for a leader, the others start their retries too. Their
            // timeouts would otherwise run one after another.
            if polled.is_ready() || !matches!(self.batches[destination], BatchState::Redirected(..))
            {
                return polled;
            }
        }
        self.poll_all(recorder, context)
    }

    fn poll_all(
        &mut self,
        recorder: Recorder<'_>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<bool>> {
        let (mut is_incomplete, mut has_come) = (false, false);
        for destination in 0..self.batches.len() {
            if let Poll::Ready(left) = self.poll_destination(destination, recorder, context) {
                is_incomplete |= left?;
                has_come = true;
            }
        }
        let mut index = 0;
        while let Some(begun) = self.running.get_mut(index) {
            match Pin::new(&mut begun.ended).poll(context) {
                Poll::Pending => index += 1,
                Poll::Ready(ended) => {
                    let ended = ended.map_err(|_| stopping())?;
                    let begun = self.running.swap_remove(index);
                    self.end(begun, ended, recorder);
                    has_come = true;
                }
            }
        }
        match has_come {
            true => Poll::Ready(Ok(is_incomplete)),
            false => Poll::Pending,
        }
    }

    /// Polls a destination's in-flight batch. The value is true if the batch has unanswered
    /// operations.
    #[inline]
    fn poll_destination(
        &mut self,
        destination: usize,
        recorder: Recorder<'_>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<bool>> {
        if matches!(self.batches[destination], BatchState::Here) {
            if !self.round.is_in_flight(destination) {
                return Poll::Pending;
            }
            let Poll::Ready(served) = self.slot.poll(context) else { return Poll::Pending };
            let Served { batch, replies, took, waited } = served;
            if !self.needs_retry(&batch, &replies) {
                recorder.batch(&self.worker, (&batch, &replies), took, waited);
                return Poll::Ready(Ok(self.complete(destination, batch, replies)));
            }
            self.redirect(destination, batch, replies, took);
        }
        self.poll_elsewhere(destination, recorder, context)
    }

    fn poll_elsewhere(
        &mut self,
        destination: usize,
        recorder: Recorder<'_>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<bool>> {
        loop {
            let (back, took, retried) = match &mut self.batches[destination] {
                BatchState::Here => return Poll::Pending,
                BatchState::Sent(outcome, since) => match Pin::new(outcome).poll(context) {
                    Poll::Pending => return Poll::Pending,
                    Poll::Ready(outcome) => {
                        (outcome.map_err(|_| stopping()), since.elapsed(), Duration::ZERO)
                    }
                },
                BatchState::Redirected(redirected, took, since) => {
                    match redirected.as_mut().poll(context) {
                        Poll::Pending => return Poll::Pending,
                        Poll::Ready(resolved) => (resolved, *took, since.elapsed()),
                    }
                }
            };
            let (batch, replies) = back?;
            let was_retried = matches!(self.batches[destination], BatchState::Redirected(..));
            if was_retried || !self.needs_retry(&batch, &replies) {
                self.batches[destination] = BatchState::Here;
                recorder.batch(&self.worker, (&batch, &replies), took, took + retried);
                return Poll::Ready(Ok(self.complete(destination, batch, replies)));
            }
            self.redirect(destination, batch, replies, took);
        }
    }

    /// Returns whether some operations have reached a non-leader, or were declined.
    #[inline]
    fn needs_retry(&self, batch: &Batch, replies: &Replies) -> bool {
        let is_declined = |index| schedule::is_declined(batch, index, replies.get(index));
        !replies.not_leader.is_empty()
            || self.programs.is_some() && (0..replies.len().min(batch.len())).any(is_declined)
    }

    /// Passes a batch's replies to the round. Returns whether some operations must be sent again.
    #[inline]
    fn complete(&mut self, lane: usize, batch: Batch, mut replies: Replies) -> bool {
        if let Some(programs) = &mut self.programs
            && schedule::defer_uncompiled(&batch, &mut replies)
        {
            programs.uncompiled.push(lane);
        }
        self.round.complete_batch(lane, batch, replies)
    }

    fn retry(&mut self, allowance: u32) -> Retry {
        let caller = self.programs.as_mut().zip(self.client.clone()).map(|(programs, client)| {
            let Programs { caller, schedule, budget, .. } = &mut **programs;
            let new = || Rc::new(Caller::new(client, schedule.sources().clone(), *budget));
            caller.get_or_insert_with(new).clone()
        });
        let (worker, period, is_partial) = (self.worker.clone(), self.period(), self.is_partial);
        Retry { worker, period, allowance, is_partial, caller }
    }

    /// Starts retrying the operations that their destination has not run.
    fn redirect(&mut self, destination: usize, batch: Batch, replies: Replies, took: Duration) {
        let retry = self.retry(self.round.allowance(destination));
        let redirected =
            async move { retry.run(batch, replies, &mut RetryBudget::default()).await };
        self.batches[destination] =
            BatchState::Redirected(Box::pin(redirected), took, Instant::now());
    }

    fn end(
        &mut self,
        RunningTxn { number, mut txn, at, .. }: RunningTxn,
        ended: TxnResult,
        recorder: Recorder<'_>,
    ) {
        let (worker, begun) = (&self.worker, *txn.begun.get_or_insert(at));
        let place = worker.setup.routing_context(TableIndex::default(), false);
        let answer = match txn.request.on_result(ended, &place, || worker.may_plan_again(begun)) {
            KeyedStep::Answered(answer) => answer,
            KeyedStep::Submit(work) => {
                self.pending[number as usize] = Some((work, txn));
                return self.begin(vec![number], 0);
            }
            KeyedStep::Resubmit(work, needed) => {
                self.pending[number as usize] = Some((work, txn));
                return self.round.defer(number, needed);
            }
        };
        if let KeyedRequest::Command { spec, args, .. } = &txn.request {
            self.worker.statistics.note_reply(Some(spec), &answer);
            recorder.command(&self.worker, spec, || slowlog_args(args.argv()), at);
        }
        self.round.end(number, answer);
    }
}
