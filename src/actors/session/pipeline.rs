//! The execution loop: sends the gathered requests, waits for their replies, and writes them.
//!
//! A [`InFlight`](quorate_batch::in_flight::InFlight) decides which requests may be sent and which
//! reply comes next. This module does the I/O: each destination has at most one batch in flight,
//! and transactions that start together share one message. Replies are written in order, in a
//! single write unless that would delay the client.

use super::outcome::{into_replies, stopping};
use super::retry::retry_on_leader;
use super::transaction::{write_exec_result, write_result};
use super::{Gathered, Session};
use crate::actors::messages::coordinator::{Begin, Start};
use crate::actors::messages::execute::Outcome;
use crate::actors::submission::{Served, Submitted};
use quorate_batch::in_flight::{op_keys, pipeline_key};
use quorate_batch::machine::{Scope, StateMachine};
use quorate_batch::retry::RetryBudget;
use quorate_batch::{Batch, Replies};
use quorate_commands::Redis;
use quorate_commands::latency::SlowArgs;
use quorate_commands::plan::ReplyLayout;
use quorate_commands::reply::Reply;
use quorate_commands::spec::Spec;
use quorate_commands::transaction::{Counts, ExecReplyPlan, Step};
use quorate_store::tables::KeyHasher;
use quorate_txn::protocol::{LockKey, TxnRequest, TxnResult};
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

/// The initial capacity of a transaction's reply. A status or an integer fits.
const SHORT_REPLY_BYTES: usize = 32;

/// The maximum number of concurrent transactions per connection.
pub(super) const TRANSACTIONS_MAX: usize = 128;

/// The limit, in bytes, on replies buffered behind an earlier request. Above it, only that request
/// makes progress.
pub(super) const HELD_BYTES_MAX: usize = 1 << 20;

/// Ready replies are written once they reach this many bytes, or after the delay in the next
/// constant.
const WRITE_BYTES: usize = 64 << 10;
const WRITE_DELAY_MAX: Duration = Duration::from_millis(1);

/// A gathered transaction that has not started yet.
pub(super) struct PendingTxn {
    pub work: TxnRequest,
    pub finish: Finish,
    pub spec: &'static Spec,
    /// The arguments, for the slow log.
    pub slowlog_args: SlowArgs,
    pub resp3: bool,
}

/// The method for combining a transaction's replies into the client's reply.
pub(super) enum Finish {
    /// Merge the partial replies of one command.
    One(ReplyLayout),
    /// Build the array reply of an `EXEC`.
    Exec(ExecReplyPlan),
}

impl Finish {
    fn reply(&self, ended: TxnResult, reply: &mut Reply<'_>) {
        match self {
            Finish::One(layout) => {
                write_result(ended, reply, |replies, reply| layout.merge(&replies, reply));
            }
            Finish::Exec(script) => write_exec_result(ended, reply, |replies, reply| {
                reply.array(script.steps.len());
                let mut counts = Counts::default();
                script.steps.iter().for_each(|step| step.merge(&replies, &mut counts, reply));
            }),
        }
    }
}

/// Returns whether an `EXEC` can be pipelined. It must access only individual keys: no watched
/// keys, whole tables or connection state.
pub(super) fn can_pipeline_exec(work: &TxnRequest, script: &ExecReplyPlan) -> bool {
    let keys_only =
        |batch: &Batch| batch.heads().all(|head| Redis::scope(head.code) == Scope::Keys);
    !work.parts.is_empty()
        && !script.steps.iter().any(|step| matches!(step, Step::Deferred(..)))
        && work.parts.iter().all(|(_, part)| part.watched.is_empty() && keys_only(&part.batch))
        && keys_only(&work.coordinator_ops)
}

/// Appends the hashes of a transaction's keys to `keys`, so that pipelined requests that share a
/// key run in order.
fn work_keys(work: &TxnRequest, hasher: KeyHasher, keys: &mut Vec<u64>) {
    for (_, part) in &work.parts {
        part.batch.iter().for_each(|op| op_keys::<Redis>(&op, hasher, keys));
        for claim in &part.locks {
            if let LockKey::Key(table, key) = &claim.key {
                keys.push(pipeline_key(hasher, *table, key));
            }
        }
    }
}

/// The destination of replies.
pub(super) enum Sink<'a> {
    /// The client's connection.
    Client,
    /// A callback that receives each reply with its index, for commands that combine the replies
    /// before writing them.
    Callback(&'a mut dyn FnMut(usize, &[u8])),
    /// Like `Callback`, for a command that keeps all replies until the last has arrived. If they
    /// are large, one reply share covers them, and the Session still holds it afterwards.
    Merge(&'a mut dyn FnMut(usize, &[u8])),
}

/// The location of a destination's in-flight batch.
#[derive(Default)]
pub(super) enum BatchState {
    /// No batch is in flight, or the batch is with this thread's Bucket.
    #[default]
    Here,
    /// The batch was sent to another thread or node at the given time.
    Sent(oneshot::Receiver<Outcome>, Instant),
    /// Part of the batch reached a non-leader and is being retried. The duration is that of the
    /// first attempt, and the time is the start of the retry.
    Redirected(Redirected, Duration, Instant),
}

type Redirected = Pin<Box<dyn Future<Output = io::Result<(Batch, Replies)>>>>;

/// A transaction in progress.
pub(super) struct RunningTxn {
    number: u32,
    txn: TxnReplyInfo,
    at: Instant,
    /// Whether the transaction runs again, under the Session's reply share.
    is_resumed: bool,
    ended: oneshot::Receiver<TxnResult>,
}

/// The part of a [`PendingTxn`] that is needed to build its reply.
struct TxnReplyInfo {
    finish: Finish,
    spec: &'static Spec,
    slowlog_args: SlowArgs,
    resp3: bool,
}

impl Gathered {
    /// Ends gathering and computes the dependencies between the requests.
    #[inline]
    fn seal(&mut self, hasher: KeyHasher) {
        let Gathered { in_flight, transactions, .. } = self;
        in_flight.seal::<Redis>(hasher, |number, keys| {
            if let Some(txn) = &transactions[number] {
                work_keys(&txn.work, hasher, keys);
            }
        });
    }
}

impl Session {
    /// Executes the gathered requests and passes their replies to `sink`.
    pub(super) async fn execute_gathered(&mut self, mut sink: Sink<'_>) -> io::Result<()> {
        if self.gathered.in_flight.is_empty() {
            return Ok(());
        }
        self.gathered.seal(self.worker.setup.hasher);
        self.runs_parts = !matches!(sink, Sink::Client);
        self.gathered.in_flight.set_allowance(match sink {
            Sink::Callback(_) => 0,
            Sink::Client | Sink::Merge(_) => self.allowance.reply,
        });
        let is_merged = matches!(sink, Sink::Merge(_));
        loop {
            match &mut sink {
                Sink::Client => self.gathered.in_flight.collect_into(&mut self.out),
                Sink::Callback(keep) | Sink::Merge(keep) => {
                    self.gathered.in_flight.collect(|place, reply, _| keep(place, reply));
                }
            }
            if self.gathered.in_flight.is_done() {
                break;
            }
            if let Some(needed) = self.gathered.in_flight.needed() {
                match is_merged {
                    // A slow partition must respond before the command takes a share.
                    true if self.gathered.in_flight.has_batch_in_flight() => {
                        poll_fn(|context| self.poll_all(context)).await?;
                        continue;
                    }
                    true => Box::pin(self.resume_merged(needed)).await?,
                    false => Box::pin(self.resume(needed)).await?,
                }
            }
            // Collecting replies may have unblocked further requests.
            self.start();
            if self.out.len() >= WRITE_BYTES {
                self.write_collected().await?;
                continue;
            }
            let is_incomplete = match self.out.is_empty() {
                true => {
                    // A share must not outlast its reply while another partition is slow.
                    self.reply_share.take_if(|_| {
                        !is_merged
                            && !self.gathered.in_flight.has_resumed_batch()
                            && !self.transactions.iter().any(|txn| txn.is_resumed)
                    });
                    poll_fn(|context| self.poll(context)).await?
                }
                false => {
                    match timeout(WRITE_DELAY_MAX, poll_fn(|context| self.poll(context))).await {
                        Ok(is_incomplete) => is_incomplete?,
                        Err(_) => {
                            self.write_collected().await?;
                            continue;
                        }
                    }
                }
            };
            if is_incomplete {
                // The batch was cut short. Let the runtime poll the sockets before the rest is
                // resent.
                tokio::task::yield_now().await;
            }
        }
        // This is `write_collected` inlined, which saves a future per round.
        if !self.out.is_empty() {
            let out = std::mem::take(&mut self.out);
            self.send(&out).await?;
            self.out = out;
            self.out.clear();
            if self.has_backlog() {
                self.wait_for_reader().await?;
            }
        }
        if is_merged {
            self.gathered.in_flight.clear(self.allowance.retained);
        } else {
            self.recycle();
        }
        Ok(())
    }

    /// Starts the transactions and sends the batches that are ready.
    #[inline]
    fn start(&mut self) {
        let begun = self.gathered.in_flight.start();
        if !begun.is_empty() {
            self.begin(begun, 0);
        }
        for destination in 0..self.in_flight.len() {
            let Some((batch, replies)) = self.gathered.in_flight.send(destination) else {
                continue;
            };
            if self.worker.routes.is_own(destination) {
                let slot = self.entry.slot.clone();
                self.worker.submit(Submitted { batch, replies, slot });
                continue;
            }
            let outcome = self.worker.router.execute(destination, batch, replies);
            self.in_flight[destination] = BatchState::Sent(outcome, Instant::now());
        }
    }

    /// Begins transactions. `share` is the size in bytes of the reply share with which they are
    /// resumed, or 0.
    pub(super) fn begin(&mut self, numbers: Vec<u32>, share: u32) {
        let (at, is_resumed) = (Instant::now(), share > 0);
        let transactions = self.gathered.in_flight.transactions();
        let mut starts = Vec::with_capacity(numbers.len());
        for number in numbers {
            let Some(txn) = self.gathered.transactions[number as usize].take() else { continue };
            let PendingTxn { mut work, finish, spec, slowlog_args, resp3 } = txn;
            // A share was sized for the whole reply, of which any part may be the largest.
            work.allowance = match is_resumed {
                true => share,
                false => self.allowance.reply_per_part(transactions * work.parts.len()),
            };
            self.worker.hot_keys.sample_transaction(&work);
            let txn = TxnReplyInfo { finish, spec, slowlog_args, resp3 };
            let (sender, ended) = oneshot::channel();
            starts.push(Start { work, ended: sender });
            self.transactions.push(RunningTxn { number, txn, at, is_resumed, ended });
        }
        self.worker.statistics.counters.borrow_mut().transactions += starts.len() as u64;
        self.worker.router.coordinator.do_send(Begin(starts));
    }

    /// Polls until a batch or transaction completes. The value is true if a batch has unanswered
    /// operations.
    #[inline]
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<io::Result<bool>> {
        if let Some(destination) = self.gathered.in_flight.awaited() {
            let polled = self.poll_destination(destination, context);
            // While one batch waits for a leader, the others start their retries too. Their
            // timeouts would otherwise run one after another.
            if polled.is_ready()
                || !matches!(self.in_flight[destination], BatchState::Redirected(..))
            {
                return polled;
            }
        }
        self.poll_all(context)
    }

    fn poll_all(&mut self, context: &mut Context<'_>) -> Poll<io::Result<bool>> {
        let (mut is_incomplete, mut has_come) = (false, false);
        for destination in 0..self.in_flight.len() {
            if let Poll::Ready(left) = self.poll_destination(destination, context) {
                is_incomplete |= left?;
                has_come = true;
            }
        }
        let mut index = 0;
        while let Some(begun) = self.transactions.get_mut(index) {
            match Pin::new(&mut begun.ended).poll(context) {
                Poll::Pending => index += 1,
                Poll::Ready(ended) => {
                    let ended = ended.map_err(|_| stopping())?;
                    let begun = self.transactions.swap_remove(index);
                    self.end(begun, ended);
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
        context: &mut Context<'_>,
    ) -> Poll<io::Result<bool>> {
        if matches!(self.in_flight[destination], BatchState::Here) {
            if !self.gathered.in_flight.is_in_flight(destination) {
                return Poll::Pending;
            }
            let Poll::Ready(served) = self.entry.slot.poll(context) else { return Poll::Pending };
            let Served { batch, replies, took, waited } = served;
            if replies.not_leader.is_empty() {
                return Poll::Ready(Ok(self.complete_batch(
                    destination,
                    batch,
                    replies,
                    took,
                    waited,
                )));
            }
            self.redirect(destination, batch, replies, took);
        }
        self.poll_elsewhere(destination, context)
    }

    fn poll_elsewhere(
        &mut self,
        destination: usize,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<bool>> {
        loop {
            let (back, took, retried) = match &mut self.in_flight[destination] {
                BatchState::Here => return Poll::Pending,
                BatchState::Sent(outcome, since) => match Pin::new(outcome).poll(context) {
                    Poll::Pending => return Poll::Pending,
                    Poll::Ready(outcome) => {
                        (into_replies(outcome), since.elapsed(), Duration::ZERO)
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
            if replies.not_leader.is_empty() {
                self.in_flight[destination] = BatchState::Here;
                return Poll::Ready(Ok(self.complete_batch(
                    destination,
                    batch,
                    replies,
                    took,
                    took + retried,
                )));
            }
            self.redirect(destination, batch, replies, took);
        }
    }

    /// Starts retrying the operations that reached a non-leader.
    fn redirect(&mut self, destination: usize, batch: Batch, replies: Replies, took: Duration) {
        let allowance = self.gathered.in_flight.allowance(destination);
        let (worker, budget) = (self.worker.clone(), RetryBudget::default());
        let redirected = retry_on_leader(batch, replies, allowance, worker, budget);
        self.in_flight[destination] =
            BatchState::Redirected(Box::pin(redirected), took, Instant::now());
    }

    /// Records a batch's replies. Returns whether some operations are unanswered and must be
    /// resent.
    #[inline]
    fn complete_batch(
        &mut self,
        destination: usize,
        batch: Batch,
        replies: Replies,
        took: Duration,
        waited: Duration,
    ) -> bool {
        self.note_batch(&batch, &replies, took, waited);
        self.gathered.in_flight.complete_batch(destination, batch, replies)
    }

    fn end(&mut self, begun: RunningTxn, ended: TxnResult) {
        let RunningTxn {
            number, txn: TxnReplyInfo { finish, spec, slowlog_args, resp3 }, at, ..
        } = begun;
        if let TxnResult::Deferred(work, needed) = ended {
            let txn = PendingTxn { work: *work, finish, spec, slowlog_args, resp3 };
            self.gathered.transactions[number as usize] = Some(txn);
            return self.gathered.in_flight.defer(number, needed);
        }
        let mut reply = Vec::with_capacity(SHORT_REPLY_BYTES);
        finish.reply(ended, &mut Reply::new(&mut reply, resp3));
        self.worker.statistics.note_reply(Some(spec), &reply);
        self.record_duration(spec, slowlog_args, at);
        self.gathered.in_flight.end(number, reply);
    }

    pub(super) async fn write_collected(&mut self) -> io::Result<()> {
        let out = std::mem::take(&mut self.out);
        self.send(&out).await?;
        self.out = out;
        self.out.clear();
        match self.has_backlog() {
            true => self.wait_for_reader().await,
            false => Ok(()),
        }
    }

    /// Clears the gathered requests, and frees buffers that have grown large.
    pub(super) fn recycle(&mut self) {
        let retained = self.allowance.retained;
        self.gathered.in_flight.clear(retained);
        self.gathered.transactions.clear();
        self.reply_share = None;
        if self.out.capacity() > retained {
            self.out = Vec::new();
        }
        if self.input.is_empty() && self.input.capacity() > retained {
            self.input = Vec::new();
        }
    }

    /// Frees the large buffers of replies that have been written, before a long wait.
    pub(super) fn free_large_buffers(&mut self) {
        self.gathered.in_flight.free_large_buffers(self.allowance.retained);
        self.out.shrink_to(self.allowance.retained);
    }
}
