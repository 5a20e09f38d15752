//! Waiting for other copies of eventual tables, before a read and after a write.

use super::copies::ask;
use super::{Asker, Bucket, not_executed};
use crate::actors::book::Book;
use actix::{Addr, Context, Handler, Message};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quorate_base::ids::{PartitionId, TableIndex};
use quorate_batch::machine::Machine;
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, Part, Replies};
use quorate_commands::Redis;
use quorate_commands::eventual::messages::{self, RemoteRecord};
use quorate_partition::bucket::Executed;
use quorate_partition::bucket::quorum::{Consulted, Moment};
use quorate_store::eventual::progress::{CopyAddress, CopyEnvelope, CopyReply};
use quorate_store::tables::{KeyHasher, KeyRef};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Batches that wait until other copies were looked at, at most: more are refused.
const WAITING_MAX: usize = 10_000;

/// The pause between attempts while a copy applies a flush or replays its log.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// A remote copy has rejected a write and returned its current address.
#[derive(Message)]
#[rtype(result = "Option<(CopyEnvelope, Vec<u8>)>")]
struct Readdress {
    between: (PartitionId, PartitionId),
    address: CopyAddress,
    table: TableIndex,
    key: Vec<u8>,
}

/// Batches whose keys are being asked of other copies.
#[derive(Debug, Default)]
pub(super) struct Consultations {
    last: u64,
    batches: BTreeMap<u64, (Batch, Replies, Asker)>,
}

/// Other copies have answered, or too few of them.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct Advice {
    number: u64,
    /// What the copy here lacks.
    merges: Batch,
    refused: Refused,
}

/// Replies to operations that are not carried out, by place.
type Refused = BTreeMap<usize, Vec<u8>>;

/// A batch of which some operations were refused, and who waits for it.
#[derive(Debug)]
pub(super) struct Partly {
    pub(super) asker: Box<Asker>,
    whole: Batch,
    refused: Refused,
    /// Operations that are executed before it: what other copies hold is taken over.
    before: usize,
}

impl Partly {
    /// Gives the replies, with those to what was refused.
    pub(super) fn give(self, replies: &Replies) {
        let mut done = self.before..;
        let parts = (0..self.whole.len()).map(|index| match self.refused.get(&index) {
            Some(reply) => Part::Answered(reply),
            None => replies.part(done.next().unwrap_or(usize::MAX)),
        });
        let replies = Replies::gather(parts, |_, reply| Redis::refuse(&Refusal::TooLong, reply));
        self.asker.give(self.whole, replies);
    }
}

impl Bucket {
    /// Takes a batch that other copies have to be asked about first; gives it back if there is none.
    pub(super) fn consult(
        &mut self,
        batch: Batch,
        replies: Replies,
        asker: Asker,
    ) -> Option<(Batch, Replies, Asker)> {
        let (Some(own), Some(local)) = (&self.own, &self.local) else {
            return Some((batch, replies, asker));
        };
        let consulted = self.core.consulted(&batch, &replies, Moment::Before);
        if consulted.is_empty() {
            return Some((batch, replies, asker));
        }
        if self.consultations.batches.len() >= WAITING_MAX {
            let refusal = "-TRYAGAIN too many commands wait for other copies\r\n";
            let refused = (0..batch.len()).map(|index| (index, refusal.into())).collect();
            let partly = Partly { asker: Box::new(asker), whole: batch, refused, before: 0 };
            partly.give(&Replies::default());
            return None;
        }
        self.consultations.last += 1;
        let number = self.consultations.last;
        self.consultations.batches.insert(number, (batch, replies, asker));
        let (own, book, hasher) = (own.clone(), local.book.clone(), self.setup.hasher);
        let until = Instant::now() + self.setup.limits.failover_wait;
        actix_rt::spawn(async move {
            let (mut merges, mut refused) = (Batch::new(), Refused::new());
            let answers = consulted.iter().map(|one| read(one, &book, hasher, until));
            let answers = futures::future::join_all(answers).await;
            for (one, (address, records)) in consulted.iter().zip(answers) {
                if records.len() < one.needed {
                    let (few, wanted) = (records.len() + 1, one.needed + 1);
                    let why = format!(
                        "{few} of the {wanted} copies asked for answer: nothing was executed"
                    );
                    refused.insert(one.index, format!("-NOREPLICAS {why}\r\n").into());
                }
                let local = (one.own, address);
                messages::push_read_repairs(
                    &mut merges,
                    local,
                    key_of(one, hasher),
                    &one.held.record,
                    &records,
                );
            }
            own.do_send(Advice { number, merges, refused });
        });
        None
    }

    /// Executes a batch.
    pub(super) fn execute(&mut self, batch: Batch, replies: Replies, asker: Asker) {
        let now = self.look();
        match self.run(batch, replies, now) {
            Executed::Done(batch, replies) => self.give(batch, replies, asker),
            Executed::Parked(parked) => {
                if let Some(deadline) = asker.deadline() {
                    self.note_deadline(parked, deadline);
                }
                self.park(parked, asker);
            }
        }
    }

    /// Answers a batch: once other copies have what it has written, if that is wanted.
    pub(super) fn give(&self, batch: Batch, replies: Replies, asker: Asker) {
        let (Some(own), Some(local)) = (&self.own, &self.local) else {
            return asker.give(batch, replies);
        };
        let consulted = self.core.consulted(&batch, &replies, Moment::After);
        if consulted.is_empty() {
            return asker.give(batch, replies);
        }
        let (own, book, hasher) = (own.clone(), local.book.clone(), self.setup.hasher);
        let until = Instant::now() + self.setup.limits.failover_wait;
        actix_rt::spawn(async move {
            let told = consulted.iter().map(|one| write(one, &own, &book, hasher, until));
            let told = futures::future::join_all(told).await;
            let few = consulted.iter().zip(told).filter(|(one, told)| *told < one.needed);
            let refused: Refused = few
                .map(|(one, told)| {
                    let (few, wanted) = (told + 1, one.needed + 1);
                    let why = format!(
                        "{few} of the {wanted} copies asked for have the write; others will"
                    );
                    (one.index, format!("-NOREPLICAS {why} hear of it\r\n").into())
                })
                .collect();
            if refused.is_empty() {
                return asker.give(batch, replies);
            }
            let parts = (0..batch.len()).map(|index| match refused.get(&index) {
                Some(reply) => Part::Answered(reply),
                None => replies.part(index),
            });
            let replies = Replies::gather(parts, |_, reply| Redis::refuse(&Refusal::Untold, reply));
            asker.give(batch, replies);
        });
    }
}

/// Sends a copy one operation, and repeats it while the copy's node is up but does not serve the copy yet.
/// The caller sets the timeout.
async fn ask_when_ready(
    book: &Book,
    copy: PartitionId,
    batch: impl Fn() -> Batch,
) -> Option<Replies> {
    loop {
        let replies = ask(book, copy, batch()).await?;
        if replies.part(0) != Part::NotLeader {
            return Some(replies);
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

fn key_of(one: &Consulted, hasher: KeyHasher) -> KeyRef<'_> {
    KeyRef { table: one.held.table, hash: hasher.hash(&one.held.key), name: &one.held.key }
}

/// Returns the local copy's address before the read, and the records of as many other copies as are needed
/// or reply in time.
async fn read(
    one: &Consulted,
    book: &Book,
    hasher: KeyHasher,
    until: Instant,
) -> (CopyAddress, Vec<RemoteRecord>) {
    let fetch = |copy: PartitionId| async move {
        let replies =
            ask_when_ready(book, copy, || messages::held(copy, key_of(one, hasher))).await?;
        RemoteRecord::read(messages::string(replies.part(0))?)
    };
    let (mut address, mut records) = (one.address, Vec::new());
    if one.may_be_flushed {
        // The local read waits for the flush. Repairs for the earlier address would be rejected.
        let Ok(Some(local)) = timeout_at(until, fetch(one.own)).await else {
            return (address, records);
        };
        address = local.address;
    }
    let mut asked: FuturesUnordered<_> = one.others.iter().map(|(copy, _)| fetch(*copy)).collect();
    while records.len() < one.needed
        && let Ok(Some(record)) = timeout_at(until, asked.next()).await
    {
        records.extend(record);
    }
    (address, records)
}

/// Tells other copies what was written, and returns how many have it: as many as are needed, or those that
/// confirm it in time.
async fn write(
    one: &Consulted,
    own: &Addr<Bucket>,
    book: &Book,
    hasher: KeyHasher,
    until: Instant,
) -> usize {
    let key = key_of(one, hasher);
    let send = |copy: PartitionId, to: CopyAddress| async move {
        let first = CopyEnvelope { from: one.address.writer, to };
        let mut retry: Option<(CopyEnvelope, Vec<u8>)> = None;
        loop {
            let (envelope, record) = retry
                .as_ref()
                .map_or((first, &one.held.record), |(envelope, record)| (*envelope, record));
            let merge = || {
                let mut batch = Batch::new();
                messages::push_merge(&mut batch, copy, key, record, &envelope.to_bytes());
                batch
            };
            let address = match messages::outcome(&ask_when_ready(book, copy, merge).await?, 0..1) {
                CopyReply::Applied => return Some(()),
                CopyReply::Failed => return None,
                CopyReply::Misaddressed(address) => address,
            };
            let (between, table, key) = ((one.own, copy), key.table, key.name.to_vec());
            retry = own.send(Readdress { between, address, table, key }).await.ok()?;
            if retry.is_none() {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    };
    let mut told: FuturesUnordered<_> =
        one.others.iter().map(|(copy, to)| send(*copy, *to)).collect();
    let mut done = 0;
    while done < one.needed
        && let Ok(Some(confirmed)) = timeout_at(until, told.next()).await
    {
        done += usize::from(confirmed.is_some());
    }
    done
}

impl Handler<Readdress> for Bucket {
    type Result = Option<(CopyEnvelope, Vec<u8>)>;

    fn handle(&mut self, rejected: Readdress, _: &mut Context<Self>) -> Self::Result {
        self.core.readdress(rejected.between, rejected.address, (rejected.table, &rejected.key))
    }
}

impl Handler<Advice> for Bucket {
    type Result = ();

    fn handle(&mut self, advice: Advice, _: &mut Context<Self>) {
        let Advice { number, merges, refused } = advice;
        let Some((whole, replies, asker)) = self.consultations.batches.remove(&number) else {
            return;
        };
        // Another node may have abandoned its request during the quorum read.
        if refused.len() < whole.len() && self.is_past(asker.deadline()) {
            let replies = not_executed(&whole);
            return asker.give(whole, replies);
        }
        if refused.is_empty() && merges.is_empty() {
            return self.execute(whole, replies, asker);
        }
        // In one batch: what is read waits for what was written before it there.
        let (before, mut batch) = (merges.len(), merges);
        let left = (0..whole.len()).filter(|index| !refused.contains_key(index));
        left.for_each(|index| batch.push_op(&whole.op(index)));
        let partly = Partly { asker: Box::new(asker), whole, refused, before };
        match batch.is_empty() {
            true => partly.give(&Replies::default()),
            false => self.execute(batch, replies, Asker::Partly(partly)),
        }
    }
}
