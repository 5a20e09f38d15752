//! The requests that concern [receipts](quorate_batch::receipt): queries, releases, and the check
//! that an origin has room for more. Also the fences of [proxies](quorate_batch::tag).
//! [`Parking`](super::Parking) logs the receipts themselves.

use super::parking::ParkedBatch;
use super::{Bucket, Executed};
use crate::local::Kind;
use crate::op::{ExecuteStatus, OpWaiter};
use crate::proposals::Completion;
use quorate_base::ids::Now;
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_batch::receipt::{ReceiptRelease, RequestId, RequestOrigin};
use quorate_batch::refusal::Refusal;
use quorate_batch::tag::WindowTag;
use quorate_batch::{Batch, Replies};
use quorate_store::tables::Access;

impl<M: StateMachine> Bucket<M> {
    /// Returns whether the partitions that a batch writes have room for its receipts. If not, the
    /// batch must be returned unexecuted. Its origin then releases receipts, and sends it again.
    #[inline]
    pub fn has_room_for_receipts(&self, batch: &Batch, origin: RequestOrigin) -> bool {
        let mut checked = None;
        batch.heads().all(|head| {
            checked == Some(head.partition) || M::access(head.code) == Access::Read || {
                checked = Some(head.partition);
                let partition = self.partition(head.partition);
                partition.is_none_or(|one| one.replica().receipts.has_room(origin, 0))
            }
        })
    }

    /// Answers a query, whose first argument is an encoded [`RequestId`].
    ///
    /// The answer waits for a new entry. The request's own entry may still be uncommitted, or a later
    /// leader may have committed it without this one's knowledge.
    pub fn query_receipt(&mut self, batch: Batch, now: Now) -> Executed {
        let (op, mut replies) = (batch.op(0), Replies::default());
        let partition = self.partitions.touch(op.head.partition).filter(|one| one.is_led_here());
        let Some(local) = partition.map(|partition| &mut partition.local) else {
            replies.not_leader.push(0);
            replies.end();
            return Executed::Done(batch, replies);
        };
        match (RequestId::decode(op.args.get(0)), &local.kind) {
            (Some((request, _)), Kind::Replicated(_))
                if enabled(Rule::ReceiptQueriesWaitForTheLog) =>
            {
                let (parked, timestamp) = (self.parking.next(), local.timestamp(now));
                let log = local.kind.logged();
                log.set_time(timestamp);
                log.hold(Completion::Receipt(OpWaiter { parked, index: 0 }, Box::new(request)));
                replies.end();
                self.parking.put(parked, ParkedBatch::new(batch, replies, 1));
                return Executed::Parked(parked);
            }
            (Some((request, _)), kind)
                if matches!(kind, Kind::Replicated(_))
                    || !enabled(Rule::OnlyLoggedTablesHaveReceipts) =>
            {
                local.answer_receipt_query(request, &mut replies.bytes)
            }
            _ => M::refuse(&Refusal::Unknown(local.id), &mut replies.bytes),
        }
        replies.end();
        Executed::Done(batch, replies)
    }

    /// Executes a batch with a proxy's [tag](quorate_batch::tag) through `execute`, and logs its
    /// receipts. Rejects all operations instead if a partition has fenced the window.
    pub fn execute_proxied(
        &mut self,
        batch: Batch,
        now: Now,
        execute: impl FnOnce(&mut Self, Batch) -> Executed,
    ) -> Executed {
        let Some(tag) = &batch.tag else { return execute(self, batch) };
        let (parked, mut admitted) = (self.parking.next(), None);
        for index in (0..batch.len()).filter(|index| tag.number(*index).is_some()) {
            let id = self.eventual.local_replica_for(batch.head(index).partition);
            if admitted.replace(id) != Some(id)
                && self.partitions.touch(id).is_some_and(|one| !one.admit_proxied(tag, parked, now))
            {
                let mut replies = Replies::default();
                for _ in 0..batch.len() {
                    M::refuse(&Refusal::Fenced, &mut replies.bytes);
                    replies.end();
                }
                return Executed::Done(batch, replies);
            }
        }
        let executed = execute(self, batch);
        if let Executed::Parked(parked) = executed {
            self.parking.log_proxy_receipts(&mut self.partitions, parked, now);
        }
        executed
    }

    /// Executes a batch of fences, each with an encoded [`WindowTag`].
    pub fn fence_windows(&mut self, batch: Batch, now: Now) -> Executed {
        let (parked, mut replies, mut holes) = (self.parking.next(), Replies::default(), 0);
        for op in batch.iter() {
            let waiter = OpWaiter { parked, index: replies.len() as u32 };
            let window = WindowTag::decode(op.args.get(0));
            let status = self.partitions.touch(op.head.partition).zip(window).map(
                |(partition, (window, _))| partition.fence(window, waiter, now, &mut replies.bytes),
            );
            match status {
                Some(ExecuteStatus::Done) => {}
                Some(ExecuteStatus::Held | ExecuteStatus::Proposed) => holes += 1,
                _ => replies.not_leader.push(waiter.index),
            }
            replies.end();
        }
        if holes == 0 {
            return Executed::Done(batch, replies);
        }
        self.parking.put(parked, ParkedBatch::new(batch, replies, holes));
        Executed::Parked(parked)
    }

    /// Logs a release, whose first argument is an encoded [`ReceiptRelease`]. Nobody waits for the
    /// result, because the origin's next release replaces a lost one.
    pub fn release_receipts(&mut self, batch: Batch) -> Executed {
        let op = batch.op(0);
        if let Some(release) = ReceiptRelease::decode(op.args.get(0))
            && let Some(partition) = self.partitions.touch(op.head.partition)
            && partition.is_led_here()
            && partition.replica().receipts.is_affected_by(&release)
            && let Some(log) = partition.pipeline_mut()
        {
            log.log_release(&release);
        }
        Executed::Done(batch, Replies::default())
    }
}
