//! Waiting for other copies of eventual tables, before a read and after a write.

use super::copies::{ask, ask_one};
use super::{Asker, Bucket, not_executed};
use crate::actors::book::Book;
use actix::{Context, Handler, Message};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quorate_batch::machine::Machine;
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, Part, Replies};
use quorate_commands::{Redis, eventual};
use quorate_partition::bucket::Executed;
use quorate_partition::bucket::quorum::{Consulted, Moment};
use quorate_store::tables::KeyHasher;
use std::collections::BTreeMap;
use tokio::time::{Instant, timeout_at};

/// Batches that wait until other copies were looked at, at most: more are refused.
const WAITING_MAX: usize = 10_000;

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
            for (one, records) in consulted.iter().zip(answers) {
                if records.len() < one.needed {
                    let (few, wanted) = (records.len() + 1, one.needed + 1);
                    let why = format!(
                        "{few} of the {wanted} copies asked for answer: nothing was executed"
                    );
                    refused.insert(one.index, format!("-NOREPLICAS {why}\r\n").into());
                }
                let held = &one.held;
                let head = eventual::telling(false, one.own, held.table, hasher.hash(&held.key));
                for record in records.iter().filter(|record| !record.is_empty()) {
                    if *record != held.record {
                        merges.push(head, [&held.key[..], &record[..]]);
                    }
                }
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
        let Some(local) = self.local.as_ref().filter(|_| self.own.is_some()) else {
            return asker.give(batch, replies);
        };
        let consulted = self.core.consulted(&batch, &replies, Moment::After);
        if consulted.is_empty() {
            return asker.give(batch, replies);
        }
        let (book, hasher) = (local.book.clone(), self.setup.hasher);
        let until = Instant::now() + self.setup.limits.failover_wait;
        actix_rt::spawn(async move {
            let told = consulted.iter().map(|one| write(one, &book, hasher, until));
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

/// What other copies hold of a key, of as many as are needed or answer in time.
async fn read(one: &Consulted, book: &Book, hasher: KeyHasher, until: Instant) -> Vec<Vec<u8>> {
    let held = &one.held;
    let mut asked: FuturesUnordered<_> = one
        .others
        .iter()
        .map(|copy| {
            let head = eventual::asking_for(*copy, held.table, hasher.hash(&held.key));
            ask_one(book, head, &held.key)
        })
        .collect();
    let mut records = Vec::new();
    while records.len() < one.needed
        && let Ok(Some(record)) = timeout_at(until, asked.next()).await
    {
        records.extend(record);
    }
    records
}

/// Tells other copies what was written, and returns how many have it: as many as are needed, or those that
/// confirm it in time.
async fn write(one: &Consulted, book: &Book, hasher: KeyHasher, until: Instant) -> usize {
    let held = &one.held;
    let mut told: FuturesUnordered<_> = one
        .others
        .iter()
        .map(|copy| {
            let head = eventual::telling(false, *copy, held.table, hasher.hash(&held.key));
            let mut batch = Batch::new();
            batch.push(head, [&held.key[..], &held.record[..]]);
            async move {
                let replies = ask(book, *copy, batch).await?;
                matches!(replies.part(0), Part::Answered([b':', ..])).then_some(())
            }
        })
        .collect();
    let mut done = 0;
    while done < one.needed
        && let Ok(Some(confirmed)) = timeout_at(until, told.next()).await
    {
        done += usize::from(confirmed.is_some());
    }
    done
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
