//! Attaches the numbers of a proxy's requests to their batches and transactions, so that the leaders
//! log [receipts](quorate_batch::tag) for them.

use quorate_base::ids::PartitionId;
use quorate_batch::Batch;
use quorate_batch::machine::StateMachine;
use quorate_batch::tag::{RequestTag, TagSubject, WindowTag};
use quorate_cluster::presence::Period;
use quorate_commands::Redis;
use quorate_commands::catalog::CatalogQuery;
use quorate_proxy::recovery::{MergeRule, tag_transaction};
use quorate_scripting::attempts::KeyedRequest;
use quorate_scripting::call::is_call;
use quorate_store::tables::Access;
use quorate_txn::protocol::TxnRequest;

/// The identity of a round's requests, or of a single one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RoundTag {
    pub window: WindowTag,
    /// The number of the first request.
    pub first: u64,
    /// Whether the window has only one request.
    pub is_alone: bool,
}

impl RoundTag {
    /// Returns the identity of the request behind the operation at `index`, if it needs a receipt.
    pub(super) fn of(batch: &Batch, index: usize) -> Option<RoundTag> {
        let tag = batch.tag.as_ref()?;
        Some(RoundTag { window: tag.window, first: tag.number(index)?, is_alone: false })
    }

    /// Returns the identity of the request at a position in the round.
    pub(super) fn at(self, position: usize) -> RoundTag {
        RoundTag { first: self.first.saturating_add(position as u64), ..self }
    }

    /// Tags the writes of a batch. `positions` has each operation's position in the round.
    #[inline(never)]
    pub(crate) fn tag_batch(self, batch: &mut Batch, positions: &[usize]) {
        let numbers =
            batch.heads().zip(positions).map(|(head, position)| match Redis::access(head.code) {
                Access::Write => self.at(*position).first,
                Access::Read => 0,
            });
        let numbers = Vec::from_iter(numbers);
        // A script may publish although it changes no key.
        let is_forced = !self.is_alone || batch.heads().any(is_call);
        if numbers.iter().any(|number| *number > 0) {
            let subject = TagSubject::Operations { numbers, is_forced };
            batch.tag = Some(Box::new(RequestTag { window: self.window, subject }));
        }
    }

    /// Tags the transaction that `request` has planned for the first request.
    #[inline(never)]
    pub(super) fn tag_work(self, work: &mut TxnRequest, request: &KeyedRequest) {
        if let Some(rule) = MergeRule::of(request) {
            tag_transaction(work, &rule, self.window, self.first);
        }
    }
}

/// The client on whose behalf the catalog is changed.
#[derive(Clone, Copy, Debug)]
pub struct CatalogCaller {
    /// The period in which the client sent its command. An absence since then cancels the change.
    pub period: Period,
    /// The identity of a proxy's command, by which a fence rejects the change.
    pub(crate) tag: Option<RoundTag>,
    /// Whether the change is a whole request, whose reply a proxy must be able to recover.
    pub needs_receipt: bool,
}

impl CatalogCaller {
    /// The node itself.
    pub(super) const INTERNAL: CatalogCaller =
        CatalogCaller { period: Period::INTERNAL, tag: None, needs_receipt: false };

    /// Encodes a request. If it is a change that succeeds, the client's reply will be `answer`.
    pub(super) fn batch(
        self,
        query: CatalogQuery<'_>,
        catalog: PartitionId,
        answer: &[u8],
    ) -> Batch {
        let is_change = matches!(query, CatalogQuery::Put(..) | CatalogQuery::Flush);
        let Some(tag) = self.tag.filter(|_| is_change) else { return query.batch(catalog) };
        let mut batch = query.batch_with_echo(catalog, self.needs_receipt.then_some(answer));
        tag.tag_batch(&mut batch, &[0]);
        batch
    }
}
