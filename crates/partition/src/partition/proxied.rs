//! A leader's part in the [requests of proxies](quorate_batch::tag): it logs their receipts and
//! their fences.

use super::Partition;
use crate::local::Kind;
use crate::op::{ExecuteStatus, OpWaiter, Parked};
use crate::proposals::{Completion, ProposalPipeline};
use crate::record::ProxyRecord;
use quorate_base::ids::{Millis, Now};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_batch::tag::{self, FenceReply, RequestTag, WindowTag};
use quorate_store::tables::Access;
use quorate_txn::protocol::LockKey;

impl<M: StateMachine> Partition<M> {
    /// Returns the log and the time, if this replica may log a [`ProxyRecord`] now.
    ///
    /// No record may follow a seal, or the replicas would pass different lists to their children. A
    /// prepare that locks the whole partition may be a seal. No write can run meanwhile, so no
    /// receipt is missed.
    fn proxy_log(&mut self, now: Now) -> Option<(&mut ProposalPipeline, Millis)> {
        let locks = self.locks()?;
        let may_be_sealing = locks.table().is_whole_held()
            && locks.held().iter().any(|(txn, _)| {
                locks.has_intent(*txn) && locks.table().holds(&LockKey::Whole, *txn)
            });
        let timestamp = self.local.timestamp(now);
        Some((self.local.kind.pipeline_mut().filter(|_| !may_be_sealing)?, timestamp))
    }

    /// Like [`Partition::proxy_log`], for a partition that logs every write and accepts writes now.
    fn receipt_log(&mut self, now: Now) -> Option<(&mut ProposalPipeline, Millis)> {
        let has_receipts = matches!(self.local.kind, Kind::Replicated(_))
            && self.local.refusal(Access::Write).is_none();
        self.proxy_log(now).filter(|_| has_receipts)
    }

    /// Prepares for the next operations of a proxy's batch. Returns false if they must be rejected.
    pub(crate) fn admit_proxied(&mut self, tag: &RequestTag, parked: Parked, now: Now) -> bool {
        if self.local.replica.proxied.rejects(&tag.window) {
            return false;
        }
        if tag.is_forced()
            && enabled(Rule::ProxiedNoOpsHaveReceipts)
            && let Some((log, timestamp)) = self.receipt_log(now)
        {
            log.hold_batch(parked, timestamp);
        }
        true
    }

    /// Logs the encoded receipts of operations that have just run. Without an open entry, these have
    /// changed nothing.
    pub(crate) fn log_proxy_receipts(&mut self, window: WindowTag, list: &[u8], now: Now) {
        if let Some((log, timestamp)) = self.receipt_log(now)
            && log.has_open_entry()
            && !list.is_empty()
            && enabled(Rule::ProxiedWritesHaveReceipts)
        {
            log.log_proxy_record(ProxyRecord::Receipts(window, list), timestamp);
        }
    }

    /// Executes a fence, whose reply is an encoded [`FenceReply`].
    ///
    /// The first fence is only logged, because the window's writes pass until it is applied. A later
    /// one waits for a new entry, so that the receipts of all such writes are applied too.
    pub(crate) fn fence(
        &mut self,
        window: WindowTag,
        waiter: OpWaiter,
        now: Now,
        reply: &mut Vec<u8>,
    ) -> ExecuteStatus {
        if self.locks().is_none() {
            return ExecuteStatus::NotLeader;
        }
        if !self.local.kind.has_log() {
            let timestamp = self.local.timestamp(now);
            self.local.replica.proxied.fence(&window, timestamp);
            reply.extend(tag::encode(&self.local.replica.proxied.reply(&window)));
            return ExecuteStatus::Done;
        }
        let is_fenced = self.local.replica.proxied.is_fenced(&window);
        let status = match self.proxy_log(now) {
            Some((log, timestamp)) if is_fenced => {
                log.set_time(timestamp);
                log.hold(Completion::Fenced(waiter, Box::new(window)));
                return ExecuteStatus::Proposed;
            }
            Some((log, timestamp)) => {
                log.log_proxy_record(ProxyRecord::Fence(window), timestamp);
                log.hold_reply(waiter);
                ExecuteStatus::Held
            }
            None => ExecuteStatus::Done,
        };
        reply.extend(tag::encode(&FenceReply::Again));
        status
    }

    /// Removes some expired receipts and fences, if this replica leads.
    pub(crate) fn expire_proxy_receipts(&mut self, now: Now) {
        if !self.local.replica.proxied.has_expired(now.wall) || !self.is_led_here() {
            return;
        }
        let timestamp = self.local.timestamp(now);
        if !self.local.kind.has_log() {
            self.local.replica.proxied.expire(timestamp);
        } else if self.local.replica.proxied.has_expired(timestamp)
            && let Some((log, timestamp)) = self.proxy_log(now).filter(|(log, _)| log.is_idle())
        {
            log.log_proxy_record(ProxyRecord::Expiry, timestamp);
        }
    }
}
