//! The receipts of a proxy's transactions, which a participant logs with its prepare.

use super::LocalReplica;
use super::kind::Kind;
use crate::record::ProxyRecord;
use quorate_base::ids::Millis;
use quorate_base::rules::{Rule, enabled};
use quorate_batch::Replies;
use quorate_batch::machine::StateMachine;
use quorate_batch::tag::{ProxyReceipt, TagSubject, WindowTag};
use quorate_txn::protocol::Prepare;

impl<M: StateMachine> LocalReplica<M> {
    /// Returns the window and the encoded receipts of a prepare, if it needs any here.
    ///
    /// `replies` is set if the part has run. Otherwise they are computed now: the keys stay
    /// locked, so the commit gives the same ones.
    #[cold]
    pub(crate) fn proxy_receipts(
        &mut self,
        prepare: &Prepare,
        replies: Option<&Replies>,
        timestamp: Millis,
    ) -> Option<(WindowTag, Vec<u8>)> {
        let (tag, mut list) = (prepare.part.batch.tag.as_ref()?, Vec::new());
        if !matches!(self.kind, Kind::Replicated(_))
            || !enabled(Rule::ProxiedTransactionsHaveReceipts)
        {
            return None;
        }
        match &tag.subject {
            TagSubject::Operations { .. } => return None,
            TagSubject::Answers(answers) => {
                for (number, answer) in answers {
                    ProxyReceipt::Answer(answer).put(*number, &mut list);
                }
            }
            TagSubject::Part(number, part) => {
                let (mut part, ops) = (part.clone(), prepare.part.batch.as_batch_ref());
                let since = prepare.checked.map_or(timestamp, |checked| checked.min(timestamp));
                part.txn = Some(prepare.txn);
                part.replies = part.replies.or_else(|| replies.cloned());
                part.replies =
                    part.replies.or_else(|| self.replica.engine.evaluate(ops, since).ok());
                ProxyReceipt::Part(part).put(*number, &mut list);
            }
        }
        Some((tag.window, list))
    }

    /// Logs the receipts of a transaction that has run, and has no other participant.
    #[cold]
    pub(super) fn log_sole_receipts(
        &mut self,
        prepare: &Prepare,
        replies: &Replies,
        timestamp: Millis,
    ) {
        if let Some((window, list)) = self.proxy_receipts(prepare, Some(replies), timestamp) {
            self.kind.logged().log_proxy_record(ProxyRecord::Receipts(window, &list), timestamp);
        }
    }
}
