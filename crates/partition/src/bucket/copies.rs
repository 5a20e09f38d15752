//! Copies of eventual tables: what each has to be told by the others.
//!
//! A copy that has taken a write owes it to the others. What was written just now is told as it was written. If
//! another copy cannot be told soon, the key is remembered, and not the write: when its turn comes, the key's
//! record as it is then has all that is to be told, however often it was written. What a copy owes is in memory
//! alone. If its process ends, or it owes too much, anti-entropy finds the differences.
//!
//! Every message carries the receiver's address, which a flush changes. A flush locks all copies before any
//! of them commits, and a sender learns addresses only while it has no pending transaction. A sender that
//! knows a post-flush address has therefore applied the flush itself.

use super::Bucket;
use super::anti_entropy::RepairRound;
use super::tombstones::TombstoneCollector;
use crate::Partition;
use quorate_base::ids::{Incarnation, Millis, Now, PartitionId, TABLES, TableIndex, WriterName};
use quorate_base::rules::{Rule, kept};
use quorate_batch::machine::{Machine, Quorum};
use quorate_consensus::ReplicaId;
use quorate_store::eventual::copy::EventualCopy;
use quorate_store::eventual::news::News;
use quorate_store::eventual::progress::{CopyAddress, CopyEnvelope, CopyReply, RoundSummary};
use quorate_store::eventual::record::SiblingRule;
use quorate_store::tables::Tables;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Keys that are told at once.
const KEYS_MAX: usize = 512;
/// Bytes of records that are told at once, about.
const BYTES_MAX: usize = 1 << 20;
/// Keys whose records are kept for a copy that is about to be told. Of more, the keys are remembered.
const NEWS_MAX: usize = 2_000;
/// Keys that are remembered for a copy that cannot be told. The others are found by comparing.
const OWED_MAX: usize = 100_000;
/// How long to wait after a copy was told something until it is told more, in ms: what is written meanwhile
/// goes together.
const PACE_MS: u64 = 5;
/// How long to wait after a copy was not reached, in ms.
const RETRY_MS: u64 = 100;
/// How long a copy waits for a reply before it treats the request as failed, in ms.
pub(super) const REPLY_TIMEOUT_MS: u64 = 60_000;

/// A key of a table.
pub(super) type KeyName = (TableIndex, Vec<u8>);

/// A local copy and a remote copy of the same keys.
pub(super) type Between = (PartitionId, PartitionId);

/// A message without a reply yet. There is at most one for each remote copy.
#[derive(Debug)]
struct UnackedMessage {
    number: u64,
    sent_at: u64,
    /// Their keys are owed again if the message fails.
    records: Vec<Arc<News>>,
    summary: Option<RoundSummary>,
}

/// What a copy on another node has to be told.
#[derive(Debug, Default)]
pub(super) struct Owed {
    /// The remote copy's address, as last learned.
    address: Option<CopyAddress>,
    /// The local copy's address when `news` was queued.
    source: Option<CopyAddress>,
    /// What was written just now.
    news: Vec<Arc<News>>,
    keys: BTreeSet<KeyName>,
    sent: Option<UnackedMessage>,
    /// The number of the last message or round.
    number: u64,
    not_before: u64,
    /// Since when there has been anything that it has not confirmed.
    behind_since: Option<u64>,
    /// The last summary that the remote copy acknowledged at `address`.
    acked: Option<RoundSummary>,
    pub(super) round: Option<RepairRound>,
    /// The monotonic times of the first round, and the earliest for the next round.
    pub(super) first_round_at: Option<u64>,
    pub(super) compare_at: u64,
    /// The local copy's change counter, and the monotonic time at which it last moved.
    pub(super) changes: u64,
    pub(super) changed_at: u64,
    /// When it was compared last.
    pub(super) compared: Option<u64>,
    /// The remote copy's clock at that time.
    pub(super) stamp: Millis,
    /// Keys that were looked at for that, of leaves that differed, and those that it lacked.
    pub(super) keys_compared: u64,
    pub(super) repairs: u64,
}

impl Owed {
    /// Whether the other copy was told everything, and has confirmed it.
    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of keys that are queued or unacknowledged.
    fn len(&self) -> usize {
        let sent = self.sent.as_ref().map_or(0, |sent| count(&sent.records));
        let repairs = self.round.as_ref().map_or(0, |round| round.repairs.len());
        self.keys.len() + count(&self.news) + sent + repairs
    }

    pub(super) fn next_number(&mut self) -> u64 {
        self.number += 1;
        self.number
    }

    /// Takes the records for the next message. Repairs go first, so that rounds complete under load.
    fn take_records(&mut self, tables: &Tables) -> Vec<Arc<News>> {
        let mut records = std::mem::take(&mut self.news);
        let mut more = News::default();
        while more.len() < KEYS_MAX && more.bytes() < BYTES_MAX {
            let repair = self.round.as_mut().and_then(|round| round.repairs.pop_first());
            let Some((table, name)) = repair.or_else(|| self.keys.pop_first()) else { break };
            more.push(tables.key(table, &name), &tables.record_to_send(table, &name));
        }
        if !more.is_empty() {
            records.push(Arc::new(more));
        }
        records
    }

    /// Ends a complete round. Returns its summary, unless the remote copy would learn nothing from it.
    /// `awaited` is a timestamp that the remote copy needs to see in a summary.
    fn finish_round(&mut self, awaited: Millis) -> Option<RoundSummary> {
        let summary = self.round.take_if(|round| round.is_complete())?.summary;
        let is_known = self.acked.as_ref().is_some_and(|acked| {
            (&acked.watermark, &acked.retired) == (&summary.watermark, &summary.retired)
                && acked.stamp >= awaited.min(summary.stamp)
        });
        (!is_known).then_some(summary)
    }

    /// Handles the failure of the unacknowledged message.
    fn fail(&mut self, retry_at: u64) {
        let Some(sent) = self.sent.take() else { return };
        sent.records.iter().for_each(|news| self.remember(news));
        // The message may have carried repairs.
        self.round.take_if(|round| round.receiver.is_some());
        self.not_before = retry_at;
    }

    fn note_behind(&mut self, now: Now) {
        match self.is_empty() {
            true => self.behind_since = None,
            false => drop(self.behind_since.get_or_insert(now.mono)),
        }
    }

    fn can_be_told(&self, now: Now) -> bool {
        self.sent.is_none() && now.mono >= self.not_before
    }

    /// Takes what was written. If there is too much of it, the keys are remembered.
    fn hear(&mut self, news: Arc<News>) {
        let room = OWED_MAX.saturating_sub(self.keys.len());
        self.keys.extend(news.names.iter().take(room).cloned());
        if news.iter().next().is_some() {
            self.news.push(news);
        }
        if count(&self.news) > NEWS_MAX {
            for news in std::mem::take(&mut self.news) {
                self.remember(&news);
            }
        }
    }

    fn remember(&mut self, news: &News) {
        let room = OWED_MAX.saturating_sub(self.keys.len());
        self.keys.extend(news.iter().take(room).map(|(key, _)| (key.table, key.name.to_vec())));
    }
}

fn count(news: &[Arc<News>]) -> usize {
    news.iter().map(|news| news.len()).sum()
}

/// How a copy here and one on another node stand to each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyStanding {
    /// The other copy's partition.
    pub copy: PartitionId,
    /// Keys that it has to be told.
    pub owed: usize,
    /// For how long it has lacked something that is here, in ms.
    pub behind_ms: u64,
    /// How long ago the two were compared, in ms; none if they never were.
    pub compared_ms_ago: Option<u64>,
    /// Keys that were looked at one by one for that, so far.
    pub keys_compared: u64,
    /// Keys that the other copy lacked.
    pub repairs: u64,
}

/// What the copies here owe to those on other nodes.
#[derive(Debug, Default)]
pub(super) struct Copies {
    rules: [Option<SiblingRule>; TABLES],
    /// Under which other numbers copies here have written than those of their replicas.
    writers: Vec<WriterName>,
    /// How many copies answer for operations on each table.
    pub(super) quorums: [Quorum; TABLES],
    /// The copy here that answers for each partition which any of them answers for, and the number of the
    /// first.
    own: (usize, Vec<Option<PartitionId>>),
    /// The other copies of each partition here.
    pub(super) others: BTreeMap<PartitionId, Vec<PartitionId>>,
    pub(super) owed: BTreeMap<Between, Owed>,
    pub(super) collectors: BTreeMap<PartitionId, TombstoneCollector>,
}

impl Copies {
    fn answers_for(&self, asked: PartitionId) -> PartitionId {
        let (first, own) = &self.own;
        own.get(asked.index() - first).copied().flatten().unwrap_or(asked)
    }

    /// Returns the last learned address of a remote copy.
    pub(super) fn address(&self, between: Between) -> CopyAddress {
        self.owed.get(&between).and_then(|owed| owed.address).unwrap_or(CopyAddress::UNKNOWN)
    }

    /// The partition begins as a copy, if it is one.
    pub(super) fn begin<M: Machine>(&self, partition: &mut Partition<M>, life: Incarnation) {
        let Some(others) = self.others.get(&partition.id()) else { return };
        let replica = match partition.journal() {
            Some(journal) => journal.group().id(),
            // Without a log every life begins with nothing.
            None if kept(Rule::LostCopiesAreRenamed) => {
                ReplicaId::new(partition.node(), life.0 as u32)
            }
            None => ReplicaId::new(partition.node(), 0),
        };
        let id = partition.id();
        let group = others.iter().copied().fold(id, PartitionId::min);
        let progress = partition.replica.restored_progress.take().unwrap_or_default();
        let stamp = partition.replica.stamped();
        let tables = partition.replica.tables_mut();
        let mut copy = EventualCopy::new((replica, group), *progress, self.rules, tables);
        copy.written_at = (stamp > Millis(0)).then_some(stamp);
        let writers = self.writers.iter().filter(|writer| writer.copy == id);
        copy.writers = writers.copied().collect();
        tables.set_eventual(copy);
    }
}

/// A message for another copy, or the garbage collection that a copy sends to itself.
#[derive(Clone, Debug)]
pub struct Told {
    /// The partition here.
    pub from: PartitionId,
    /// The copy that is told.
    pub to: PartitionId,
    /// The number that [`Bucket::copy_told`] needs.
    pub number: u64,
    /// The sender and the receiver's address.
    pub envelope: CopyEnvelope,
    /// The records to merge.
    pub records: Vec<Arc<News>>,
    /// The keys to remove if they are garbage, each with the expiry horizon as 8 bytes.
    pub collected: News,
    /// An encoded [`RoundSummary`] to adopt.
    pub summary: Option<Vec<u8>>,
}

impl<M: Machine> Bucket<M> {
    /// Some partitions here are copies of eventual tables, which show concurrent writes by these rules.
    /// `others`: the other copies of each. `asked_for`: all copies of each partition that any of them
    /// answers for; their numbers go on behind those of the groups. `writers`: see
    /// [`WriterName`].
    pub fn set_eventual(
        &mut self,
        rules: [Option<SiblingRule>; TABLES],
        others: BTreeMap<PartitionId, Vec<PartitionId>>,
        asked_for: &[Vec<PartitionId>],
        writers: &[WriterName],
    ) {
        self.copies.writers = writers.to_vec();
        let is_here = |copy: &&PartitionId| others.contains_key(copy);
        let own = asked_for.iter().map(|copies| copies.iter().find(is_here).copied());
        self.copies.own = (self.partitions.len(), own.collect());
        (self.copies.rules, self.copies.others) = (rules, others);
        let (copies, life) = (&self.copies, self.life);
        self.partitions.iter_mut().flatten().for_each(|partition| copies.begin(partition, life));
    }

    /// The partition here that answers for one that was asked for.
    #[inline]
    pub(super) fn answers_for(&self, asked: PartitionId) -> PartitionId {
        match asked.index() < self.partitions.len() {
            true => asked,
            false => self.copies.answers_for(asked),
        }
    }

    /// Whether partitions here are copies of eventual tables.
    pub fn has_copies(&self) -> bool {
        !self.copies.others.is_empty()
    }

    /// What is to be told to other copies now.
    pub fn tell_copies(&mut self, now: Now) -> Vec<Told> {
        let mut told = Vec::new();
        let Copies { others, owed, collectors, .. } = &mut self.copies;
        for (from, others) in others {
            let Some(Some(partition)) = self.partitions.get_mut(from.index()) else { continue };
            let tables = partition.replica.tables_mut();
            let Some(copy) = tables.eventual_mut() else { continue };
            let mut waits = |to: &PartitionId| {
                let Some(owed) = owed.get_mut(&(*from, *to)) else { return false };
                if owed
                    .sent
                    .as_ref()
                    .is_some_and(|sent| now.mono >= sent.sent_at + REPLY_TIMEOUT_MS)
                {
                    owed.fail(now.mono);
                }
                !owed.can_be_told(now)
            };
            // Until one can be told it lies together.
            if others.iter().filter(|to| waits(to)).count() == others.len()
                && copy.news.len() + copy.news.names.len() < NEWS_MAX
            {
                continue;
            }
            let news = (!copy.news.is_empty()).then(|| Arc::new(std::mem::take(&mut copy.news)));
            let source = copy.address();
            for to in others {
                let owed = owed.entry((*from, *to)).or_default();
                if owed.source.replace(source) != Some(source) {
                    // The queue is from before a flush.
                    owed.news.clear();
                    owed.keys.clear();
                }
                if let Some(news) = &news {
                    owed.hear(news.clone());
                }
                owed.note_behind(now);
                if !owed.can_be_told(now) {
                    continue;
                }
                // Nothing is in flight, so all repairs sent so far are acknowledged.
                let awaited = || collectors.get(from).map_or(Millis(0), |one| one.awaited);
                let summary =
                    owed.round.is_some().then(awaited).and_then(|at| owed.finish_round(at));
                let records = owed.take_records(tables);
                if records.is_empty() && summary.is_none() {
                    continue;
                }
                let address = owed.address.unwrap_or(CopyAddress::UNKNOWN);
                let number = owed.next_number();
                told.push(Told {
                    from: *from,
                    to: *to,
                    number,
                    envelope: CopyEnvelope { from: source.writer, to: address },
                    records: records.clone(),
                    collected: News::default(),
                    summary: summary.as_ref().map(RoundSummary::to_bytes),
                });
                owed.not_before = now.mono + PACE_MS;
                owed.sent = Some(UnackedMessage { number, sent_at: now.mono, records, summary });
            }
        }
        told
    }

    /// Handles the reply to the message with this `number`.
    pub fn copy_told(&mut self, between: Between, number: u64, reply: CopyReply, now: Now) {
        let is_current = |owed: &Owed| owed.sent.as_ref().is_some_and(|sent| sent.number == number);
        if !self.copies.owed.get(&between).is_some_and(is_current) {
            return;
        }
        let has_learned = match reply {
            CopyReply::Misaddressed(address) => self.learn_address(between, address),
            CopyReply::Applied | CopyReply::Failed => false,
        };
        let owed = self.copies.owed.entry(between).or_default();
        if reply != CopyReply::Applied {
            return owed.fail(if has_learned { now.mono } else { now.mono + RETRY_MS });
        }
        if let Some(summary) = owed.sent.take().and_then(|sent| sent.summary) {
            owed.acked = Some(summary);
        }
        owed.note_behind(now);
    }

    /// Records the address of a remote copy. Returns false, and records nothing, while the local copy may
    /// still have to apply a flush that the remote copy has applied.
    pub(super) fn learn_address(&mut self, between: Between, address: CopyAddress) -> bool {
        if !self.is_up_to_date(between.0) {
            return false;
        }
        let owed = self.copies.owed.entry(between).or_default();
        if owed.address.replace(address) != Some(address) {
            // The holder of this address has not seen the round's repairs, nor any summary.
            owed.round.take_if(|round| round.receiver.is_some());
            owed.acked = None;
            owed.sent.iter_mut().for_each(|sent| sent.summary = None);
        }
        true
    }

    /// Whether a local copy has replayed its log and has no pending transaction.
    pub(super) fn is_up_to_date(&self, id: PartitionId) -> bool {
        self.partition(id).is_some_and(|one| one.is_led_here() && one.replica.intents().is_empty())
    }

    /// How a copy here stands to the others.
    pub fn copies(&self, from: PartitionId, now: Now) -> Vec<CopyStanding> {
        let all = (from, PartitionId(0))..=(from, PartitionId(u16::MAX));
        let partition = self.partitions.get(from.index()).and_then(Option::as_ref);
        let copy = partition.and_then(|partition| partition.replica.tables().eventual());
        let news = copy.map_or(0, |copy| copy.news.len());
        let standing = |((_, copy), owed): (&(PartitionId, PartitionId), &Owed)| CopyStanding {
            copy: *copy,
            owed: owed.len() + news,
            behind_ms: owed.behind_since.map_or(0, |since| now.mono.saturating_sub(since)),
            compared_ms_ago: owed.compared.map(|at| now.mono.saturating_sub(at)),
            keys_compared: owed.keys_compared,
            repairs: owed.repairs,
        };
        self.copies.owed.range(all).map(standing).collect()
    }
}
