//! Serialisation of a stream in pieces of roughly a requested size, for snapshots, backups and
//! transfer to other nodes.
//!
//! A piece is a sequence of parts. Each part starts with a type tag and corresponds roughly to one
//! block (a leaf of one of the stream's trees):
//!
//! ```text
//! 0 metadata    last id, largest deleted id, entries added, flags for groups and producers,
//!               and with producers: seconds, records, records added, duplicates
//! 1 groups      row count | name, last delivered id, optional entries-read counter | ..
//! 2 consumers   row count | number, group, name, seen time, active time + 1 or 0 | ..
//! 3 pending     group | row count | consumer or 0 and a rank, id, delivery time, delivery count | ..
//! 4 entries     one block
//! 5 records     row count | producer, message, id | ..
//! ```
//!
//! Parts appear in this order, so each refers only to earlier parts and can be validated
//! immediately. Decoding clamps times and the entries-added and entries-read counters that are out
//! of range.

use super::block::EntryBlock;
use super::group::{Consumer, ConsumerGroup, ConsumerNumber, Delivery, Groups, Name, Owner};
use super::{COUNTER_MAX, EntryId, MessageRecord, ProducerSummary, Producers, Retention, Stream};
use crate::varint::{put_bytes, put_varint, take_bytes, take_varint};
use quorate_base::error::Damaged;
use quorate_base::ids::Millis;

/// The number of low bits of a piece position that store the block's position in its tree. The high
/// bits store the part's type tag.
const POSITION_BITS: u32 = 60;
const POSITION_MASK: u64 = (1 << POSITION_BITS) - 1;

/// The type tags of the parts.
const METADATA: u64 = 0;
const GROUPS: u64 = 1;
const CONSUMERS: u64 = 2;
const PENDING: u64 = 3;
const ENTRIES: u64 = 4;
const RECORDS: u64 = 5;

/// The flags in the metadata.
const HAS_GROUPS: u64 = 1;
const HAS_PRODUCERS: u64 = 2;

const TRUNCATED: &str = "truncated piece";

/// The content of one serialised part.
enum StreamPart<'a> {
    Metadata,
    Groups(&'a [(Name, ConsumerGroup)]),
    Consumers(&'a [(u64, Consumer)]),
    Pending(&'a [((u64, EntryId), Delivery)]),
    Entries(&'a EntryBlock),
    Records(&'a [((Name, Name), EntryId)]),
}

impl Stream {
    /// Serialises a piece of the stream: appends about `budget` bytes, and at least one part, to
    /// `out`. Starts at position `at`, which is 0 for the first piece. Returns the next position,
    /// or `None` at the end.
    ///
    /// The stream must not change between pieces, so call this on a clone.
    pub fn piece(&self, at: u64, budget: usize, out: &mut Vec<u8>) -> Option<u64> {
        let end = out.len().saturating_add(budget);
        let (mut at, mut part) = self.part_from(at)?;
        loop {
            self.put_part(part, out);
            (at, part) = self.part_from(at + 1)?;
            if out.len() >= end {
                return Some(at);
            }
        }
    }

    /// Calls `show` with a canonical encoding of each row or entry in the part at position `at`,
    /// which is 0 for the first part. Returns the next position, or `None` at the end.
    ///
    /// Equal streams produce the same set of lines, although their blocks and the numbers of their
    /// consumers may differ. The order of released entries is not covered.
    pub(crate) fn describe_part(&self, at: u64, show: &mut dyn FnMut(&[u8])) -> Option<u64> {
        let mut out = Vec::new();
        let mut emit = |mark: u64, numbers: &[u64], words: &mut dyn Iterator<Item = &[u8]>| {
            out.clear();
            put_varint(&mut out, mark);
            numbers.iter().for_each(|number| put_varint(&mut out, *number));
            words.for_each(|word| put_bytes(&mut out, word));
            show(&out);
        };
        let (at, part) = self.part_from(at)?;
        match part {
            StreamPart::Metadata => {
                let (last, removed) = (self.log.last_id(), self.log.max_removed_id());
                let state = [last.ms, last.seq, removed.ms, removed.seq, self.log.added()];
                emit(METADATA, &state, &mut std::iter::empty());
                if self.producer_summary() != ProducerSummary::default() {
                    emit(METADATA, &numbers_of(self.producer_summary()), &mut std::iter::empty());
                }
            }
            StreamPart::Groups(rows) => {
                for (name, group) in rows {
                    let read = group.read.map_or(0, |read| read.wrapping_add(1));
                    let words = &mut [&name[..]].into_iter();
                    emit(GROUPS, &[group.last.ms, group.last.seq, read], words);
                }
            }
            StreamPart::Consumers(rows) => {
                for (_, consumer) in rows {
                    let times = [consumer.seen.0, consumer.active.map_or(u64::MAX, |time| time.0)];
                    let words = &mut [&consumer.group[..], &consumer.name[..]].into_iter();
                    emit(CONSUMERS, &times, words);
                }
            }
            StreamPart::Pending(rows) => {
                for row @ ((_, id), delivery) in rows {
                    let (group, consumer) = self.names_of(row);
                    let words = &mut std::iter::once(group).chain(consumer);
                    emit(PENDING, &[id.ms, id.seq, delivery.time.0, delivery.count], words);
                }
            }
            StreamPart::Entries(block) => {
                for entry in block.iter() {
                    let words = &mut entry.fields.flat_map(|(name, value)| [name, value]);
                    emit(ENTRIES, &[entry.id.ms, entry.id.seq], words);
                }
            }
            StreamPart::Records(rows) => {
                for ((producer, message), id) in rows {
                    emit(RECORDS, &[id.ms, id.seq], &mut [&producer[..], &message[..]].into_iter());
                }
            }
        }
        Some(at + 1)
    }

    /// Returns the first part at or after position `at`, and that part's position.
    fn part_from(&self, at: u64) -> Option<(u64, StreamPart<'_>)> {
        let (mut mark, mut place) = (at >> POSITION_BITS, at & POSITION_MASK);
        loop {
            let groups = self.groups.as_deref();
            let found = match mark {
                METADATA => (place == 0).then_some((0, StreamPart::Metadata)),
                GROUPS => groups
                    .and_then(|groups| groups.groups.rows_from(place))
                    .map(|(place, rows)| (place, StreamPart::Groups(rows))),
                CONSUMERS => groups
                    .and_then(|groups| groups.consumers.rows_from(place))
                    .map(|(place, rows)| (place, StreamPart::Consumers(rows))),
                PENDING => groups
                    .and_then(|groups| groups.pending.rows_from(place))
                    .map(|(place, rows)| (place, StreamPart::Pending(rows))),
                ENTRIES => self
                    .log
                    .block_from(place)
                    .map(|(place, block)| (place, StreamPart::Entries(block))),
                RECORDS => self
                    .producers()
                    .and_then(|producers| producers.ids.rows_from(place))
                    .map(|(place, rows)| (place, StreamPart::Records(rows))),
                _ => return None,
            };
            if let Some((place, part)) = found {
                return Some((mark << POSITION_BITS | place, part));
            }
            (mark, place) = (mark + 1, 0);
        }
    }

    fn put_part(&self, part: StreamPart<'_>, out: &mut Vec<u8>) {
        match part {
            StreamPart::Metadata => {
                put_varint(out, METADATA);
                put_id(out, self.log.last_id());
                put_id(out, self.log.max_removed_id());
                put_varint(out, self.log.added());
                let groups = if self.groups.is_some() { HAS_GROUPS } else { 0 };
                put_varint(out, groups | self.producers().map_or(0, |_| HAS_PRODUCERS));
                if let Some(producers) = self.producers() {
                    numbers_of(producers.summary).into_iter().for_each(|n| put_varint(out, n));
                }
            }
            StreamPart::Groups(rows) => {
                put_varint(out, GROUPS);
                put_varint(out, rows.len() as u64);
                for (name, group) in rows {
                    put_bytes(out, name);
                    put_id(out, group.last);
                    put_varint(out, u64::from(group.read.is_some()));
                    put_varint(out, group.read.unwrap_or(0));
                }
            }
            StreamPart::Consumers(rows) => {
                put_varint(out, CONSUMERS);
                put_varint(out, rows.len() as u64);
                for (number, consumer) in rows {
                    put_varint(out, *number);
                    put_bytes(out, &consumer.group);
                    put_bytes(out, &consumer.name);
                    put_varint(out, consumer.seen.0);
                    put_varint(out, consumer.active.map_or(0, |time| time.0.saturating_add(1)));
                }
            }
            StreamPart::Pending(rows) => {
                for run in rows.chunk_by(|((group, _), _), ((next, _), _)| group == next) {
                    let Some(first) = run.first() else { continue };
                    put_varint(out, PENDING);
                    put_bytes(out, self.names_of(first).0);
                    put_varint(out, run.len() as u64);
                    for ((_, id), delivery) in run {
                        match delivery.owner {
                            Owner::Consumer(ConsumerNumber(number)) => put_varint(out, number),
                            Owner::Released(rank) => {
                                put_varint(out, 0);
                                put_varint(out, rank);
                            }
                        }
                        put_id(out, *id);
                        put_varint(out, delivery.time.0);
                        put_varint(out, delivery.count);
                    }
                }
            }
            StreamPart::Entries(block) => {
                put_varint(out, ENTRIES);
                block.put(out);
            }
            StreamPart::Records(rows) => {
                put_varint(out, RECORDS);
                put_varint(out, rows.len() as u64);
                for ((producer, message), id) in rows {
                    put_bytes(out, producer);
                    put_bytes(out, message);
                    put_id(out, *id);
                }
            }
        }
    }

    /// Returns the names of a pending entry's group and, unless it is released, of its consumer.
    fn names_of(&self, row: &((u64, EntryId), Delivery)) -> (&[u8], Option<&[u8]>) {
        let ((group, id), delivery) = *row;
        let names = self.groups.as_deref().and_then(|groups| match delivery.owner {
            Owner::Released(rank) => Some((&**groups.released.get(&(group, rank, id))?, None)),
            Owner::Consumer(ConsumerNumber(number)) => {
                let consumer = groups.consumers.get(&number)?;
                Some((&*consumer.group, Some(&*consumer.name)))
            }
        });
        names.unwrap_or_else(|| unreachable!("the secondary indexes cover every pending entry"))
    }

    /// Returns a progress counter for a stream that is being rebuilt from pieces. Each piece
    /// increases it, so that repeated or out-of-order pieces can be detected.
    pub fn progress(&self) -> u64 {
        let rows =
            |groups: &Groups| groups.groups.len() + groups.consumers.len() + groups.pending.len();
        let rows = self.groups.as_deref().map_or(0, rows);
        let records = self.producers().map_or(0, |producers| producers.ids.len());
        (usize::from(self.has_metadata()) + rows + self.log.len() + records) as u64
    }

    /// Returns the amount by which the piece between two positions increases [`Stream::progress`].
    pub fn progress_between(&self, mut at: u64, end: u64) -> u64 {
        let mut progress = 0;
        while let Some((found, part)) = self.part_from(at).filter(|(found, _)| *found < end) {
            progress += match part {
                StreamPart::Metadata => usize::from(self.has_metadata()),
                StreamPart::Groups(rows) => rows.len(),
                StreamPart::Consumers(rows) => rows.len(),
                StreamPart::Pending(rows) => rows.len(),
                StreamPart::Entries(block) => block.live(),
                StreamPart::Records(rows) => rows.len(),
            };
            at = found + 1;
        }
        progress as u64
    }

    fn has_metadata(&self) -> bool {
        self.log.last_id() > EntryId::MIN || self.groups.is_some() || self.producers.is_some()
    }

    /// Decodes a piece into the stream. Pieces must be applied in order, starting with a new
    /// stream. Rejects invalid or out-of-order pieces, after which the stream must be discarded.
    pub fn take(&mut self, piece: &[u8]) -> Result<(), Damaged> {
        let mut rest = piece;
        while !rest.is_empty() {
            let mark = take_varint(&mut rest).ok_or(TRUNCATED)?;
            match mark {
                METADATA => self.take_metadata(&mut rest)?,
                ENTRIES => self.log.push(EntryBlock::take(&mut rest)?)?,
                RECORDS => {
                    let producers = self.producers.as_deref_mut().ok_or("unexpected records")?;
                    producers.take_records(&mut rest)?;
                }
                GROUPS | CONSUMERS | PENDING => {
                    if !self.log.is_empty() {
                        return Err("consumer groups after entries".into());
                    }
                    let groups = self.groups.as_deref_mut().ok_or("unexpected consumer groups")?;
                    match mark {
                        GROUPS => groups.take_groups(&mut rest)?,
                        PENDING => groups.take_pending(&mut rest)?,
                        _ => groups.take_consumers(&mut rest)?,
                    }
                }
                _ => return Err("unknown part kind".into()),
            }
        }
        Ok(())
    }

    fn take_metadata(&mut self, rest: &mut &[u8]) -> Result<(), Damaged> {
        if !self.log.is_empty() || self.has_metadata() {
            return Err("duplicate stream header".into());
        }
        let last = EntryId::take(rest).ok_or(TRUNCATED)?;
        let removed = EntryId::take(rest).ok_or(TRUNCATED)?;
        self.log.set_ids(last, removed, take_varint(rest).ok_or(TRUNCATED)?);
        let mut number = || take_varint(rest).ok_or(TRUNCATED);
        let flags = number()?;
        if flags & HAS_GROUPS != 0 {
            self.groups = Some(Box::default());
        }
        if flags & HAS_PRODUCERS != 0 {
            let retention = Retention::new(number()?, number()?).ok_or("invalid retention")?;
            let (added, duplicates) = (number()?.min(COUNTER_MAX), number()?.min(COUNTER_MAX));
            self.producers_mut().summary = ProducerSummary { retention, added, duplicates };
        }
        Ok(())
    }
}

fn numbers_of(ProducerSummary { retention, added, duplicates }: ProducerSummary) -> [u64; 4] {
    [retention.seconds, retention.records, added, duplicates]
}

impl Producers {
    fn take_records(&mut self, rest: &mut &[u8]) -> Result<(), Damaged> {
        for _ in 0..take_varint(rest).ok_or(TRUNCATED)? {
            let producer = take_bytes(rest).ok_or(TRUNCATED)?;
            let message = take_bytes(rest).ok_or(TRUNCATED)?;
            let id = EntryId::take(rest).ok_or(TRUNCATED)?;
            let before = self.ids.len();
            self.insert(MessageRecord { producer, message, id });
            if self.ids.len() == before {
                return Err("duplicate or surplus record of a producer".into());
            }
        }
        Ok(())
    }
}

impl Groups {
    fn take_groups(&mut self, rest: &mut &[u8]) -> Result<(), Damaged> {
        let rows = take_varint(rest).ok_or(TRUNCATED)?;
        (0..rows).try_for_each(|_| self.take_group(rest))
    }

    fn take_consumers(&mut self, rest: &mut &[u8]) -> Result<(), Damaged> {
        let rows = take_varint(rest).ok_or(TRUNCATED)?;
        (0..rows).try_for_each(|_| self.take_consumer(rest))
    }

    fn take_group(&mut self, rest: &mut &[u8]) -> Result<(), Damaged> {
        let name = take_bytes(rest).ok_or(TRUNCATED)?;
        let last = EntryId::take(rest).ok_or(TRUNCATED)?;
        let read = match (take_varint(rest).ok_or(TRUNCATED)?, take_varint(rest).ok_or(TRUNCATED)?)
        {
            (0, 0) => None,
            (1, read) => Some(read.min(COUNTER_MAX)),
            _ => return Err("inconsistent read counter of a group".into()),
        };
        if self.groups.last().is_some_and(|(last, _)| **last >= *name) {
            return Err("groups out of order".into());
        }
        self.create(name, last, read);
        Ok(())
    }

    fn take_consumer(&mut self, rest: &mut &[u8]) -> Result<(), Damaged> {
        let number = take_varint(rest).ok_or(TRUNCATED)?;
        let group = take_bytes(rest).ok_or(TRUNCATED)?;
        let name = take_bytes(rest).ok_or(TRUNCATED)?;
        let seen = take_time(rest)?;
        let active = take_varint(rest).ok_or(TRUNCATED)?.checked_sub(1);
        let active = active.map(|time| Millis(time).min(Millis::LATEST));
        let (group, state) = self.groups.row(&group).ok_or("consumer without a group")?;
        let (group, state) = (group.clone(), *state);
        let in_order = self.consumers.last().is_none_or(|(last, _)| *last < number);
        if !in_order || number == 0 {
            return Err("consumers out of order".into());
        }
        if self.numbers.get(&(state.number, name)).is_some() {
            return Err("duplicate consumer".into());
        }
        self.groups.edit(&group, |group| group.consumers += 1);
        let consumer = Consumer { group, name: name.into(), seen, active, pending: 0 };
        self.add_consumer(state.number, number, consumer);
        Ok(())
    }

    fn take_pending(&mut self, rest: &mut &[u8]) -> Result<(), Damaged> {
        let name = take_bytes(rest).ok_or(TRUNCATED)?;
        let rows = take_varint(rest).ok_or(TRUNCATED)?;
        let group = self.get(name).ok_or("pending entries without a group")?;
        let mut before = group.last_pending().map(|entry| entry.id);
        let (shared, mut state) = self.groups.row(&name).cloned().ok_or(TRUNCATED)?;
        for _ in 0..rows {
            let owner = match take_varint(rest).ok_or(TRUNCATED)? {
                0 => Owner::Released(take_varint(rest).ok_or(TRUNCATED)?),
                number if self.consumers.get(&number).is_some_and(|one| *one.group == *name) => {
                    Owner::Consumer(ConsumerNumber(number))
                }
                _ => return Err("pending entry for an unknown consumer".into()),
            };
            let id = EntryId::take(rest).ok_or(TRUNCATED)?;
            let time = take_time(rest)?;
            let count = take_varint(rest).ok_or(TRUNCATED)?;
            if before.is_some_and(|before| id <= before) {
                return Err("pending entries out of order".into());
            }
            before = Some(id);
            self.record_delivery(&shared, &mut state, id, Delivery { owner, time, count });
        }
        self.groups.edit(&name, |group| *group = state);
        Ok(())
    }
}

fn take_time(rest: &mut &[u8]) -> Result<Millis, Damaged> {
    Ok(Millis(take_varint(rest).ok_or(TRUNCATED)?).min(Millis::LATEST))
}

fn put_id(out: &mut Vec<u8>, id: EntryId) {
    put_varint(out, id.ms);
    put_varint(out, id.seq);
}
