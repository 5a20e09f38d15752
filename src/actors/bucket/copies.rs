//! Copies of eventual tables talk to each other: what one of them has to tell goes to the others as
//! operations of theirs, like those of clients.

use super::Bucket;
use super::messages::{Answer, CopyTold, Execute};
use crate::actors::book::Book;
use actix::{Addr, AsyncContext, Context, Handler, Message};
use quorate_base::ids::PartitionId;
use quorate_batch::{Batch, Replies};
use quorate_commands::eventual::messages;
use quorate_partition::bucket::anti_entropy::{RepairId, RepairRequest};
use quorate_partition::bucket::copies::Told;
use quorate_store::eventual::progress::CopyReply;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::oneshot;

/// The reply to a request of an anti-entropy round.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct RepairReply {
    id: RepairId,
    /// The hash tree node whose keys were requested; `None` for the leaves.
    node: Option<u64>,
    /// `None` if the request failed.
    reply: Option<Vec<u8>>,
}

impl Bucket {
    /// Tells other copies what was written here.
    pub(super) fn tell_copies(&mut self, book: &Arc<Book>) {
        if self.own.is_some() {
            let told = self.core.tell_copies(self.now());
            self.tell(told, book);
        }
    }

    /// Collects tombstones and drives the anti-entropy rounds.
    pub(super) fn tend_copies(&mut self) {
        let (Some(own), Some(local)) = (&self.own, &self.local) else { return };
        let (own, book) = (own.clone(), local.book.clone());
        let now = self.look();
        let told = self.core.collect_garbage(now);
        self.tell(told, &book);
        for (id, request) in self.core.repair_requests(now) {
            actix_rt::spawn(repair(own.clone(), book.clone(), id, request));
        }
    }

    /// Tells copies something: those that are reached by the same way in one batch.
    fn tell(&self, told: Vec<Told>, book: &Arc<Book>) {
        let Some(own) = self.own.as_ref().filter(|_| !told.is_empty()) else { return };
        let mut open: BTreeMap<usize, Telling> = BTreeMap::new();
        for told in told {
            let way = book.route(told.to);
            let telling = open.entry(way).or_default();
            telling.add(&told);
            if telling.bytes >= BATCH_BYTES {
                std::mem::take(telling).leave(way, own, book);
            }
        }
        open.into_iter().for_each(|(way, telling)| telling.leave(way, own, book));
    }
}

/// Bytes of records after which a batch leaves, and the next one is begun.
const BATCH_BYTES: usize = 4 << 20;

/// What several copies are told together.
#[derive(Default)]
struct Telling {
    batch: Batch,
    bytes: usize,
    /// For each message: its copies, its number, and the end of its operations in the batch.
    parts: Vec<((PartitionId, PartitionId), u64, usize)>,
}

impl Telling {
    fn add(&mut self, told: &Told) {
        let Told { from, to, number, envelope, records, collected, summary } = told;
        messages::push_all(
            &mut self.batch,
            (*to, *envelope),
            records,
            collected,
            summary.as_deref(),
        );
        self.bytes += records.iter().map(|news| news.bytes()).sum::<usize>() + collected.bytes();
        self.parts.push(((*from, *to), *number, self.batch.len()));
    }

    fn leave(self, way: usize, own: &Addr<Bucket>, book: &Book) {
        let Telling { batch, parts, .. } = self;
        if parts.is_empty() {
            return;
        }
        let (own, answer) = (own.clone(), execute(book, way, batch));
        actix_rt::spawn(async move {
            let replies = answer.await;
            let mut start = 0;
            for (between, number, end) in parts {
                let outcome = |replies| messages::outcome(replies, start..end);
                let reply = replies.as_ref().map_or(CopyReply::Failed, outcome);
                if between.0 != between.1 {
                    own.do_send(CopyTold { between, number, reply });
                }
                start = end;
            }
        });
    }
}

/// Has operations executed where this way leads; none if nobody answers.
fn execute(book: &Book, way: usize, batch: Batch) -> impl Future<Output = Option<Replies>> + use<> {
    let (answer, outcome) = oneshot::channel();
    let (replies, answer) = (Replies::default(), Answer::Session(answer));
    book.execute(way, Execute { batch, replies, answer });
    async { Some(outcome.await.ok()?.ok()?.1) }
}

/// Has a copy execute operations; none if it cannot be reached.
pub(super) async fn ask(book: &Book, copy: PartitionId, batch: Batch) -> Option<Replies> {
    execute(book, book.route(copy), batch).await
}

/// Sends a copy one operation and returns the string in the reply; `None` if the request fails.
async fn ask_one(book: &Book, copy: PartitionId, batch: Batch) -> Option<Vec<u8>> {
    let replies = ask(book, copy, batch).await?;
    messages::string(replies.part(0)).map(<[u8]>::to_vec)
}

/// Sends the requests of an anti-entropy round one at a time, and stops at the first failure.
async fn repair(own: Addr<Bucket>, book: Arc<Book>, id: RepairId, request: RepairRequest) {
    let copy = id.between.1;
    match request {
        RepairRequest::Leaves(digest) => {
            let reply = ask_one(&book, copy, messages::leaves(copy, digest)).await;
            own.do_send(RepairReply { id, node: None, reply });
        }
        RepairRequest::Keys(nodes) => {
            for node in nodes {
                let reply = ask_one(&book, copy, messages::keys_below(copy, node)).await;
                let has_failed = reply.is_none();
                if own.send(RepairReply { id, node: Some(node), reply }).await.is_err()
                    || has_failed
                {
                    return;
                }
            }
        }
    }
}

impl Handler<RepairReply> for Bucket {
    type Result = ();

    fn handle(&mut self, RepairReply { id, node, reply }: RepairReply, _: &mut Context<Self>) {
        let now = self.now();
        match node {
            None => self.core.on_leaves(id, reply.as_deref(), now),
            Some(node) => self.core.on_keys(id, node, reply.as_deref(), now),
        }
    }
}

impl Handler<CopyTold> for Bucket {
    type Result = ();

    fn handle(&mut self, told: CopyTold, _: &mut Context<Self>) {
        let now = self.now();
        self.core.copy_told(told.between, told.number, told.reply, now);
    }
}

/// Its own address, for what it has to hear of later.
pub(super) fn own(core_has_copies: bool, ctx: &Context<Bucket>) -> Option<Addr<Bucket>> {
    core_has_copies.then(|| ctx.address())
}
