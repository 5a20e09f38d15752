//! The records with which a stream detects a repeated `XADD IDMP`.
//!
//! A producer names each message. The stream records the id of the entry that it created for the
//! message, and answers a repetition with that id instead of adding a second entry:
//!
//! ```text
//! XADD jobs IDMP billing invoice-7 * ...    adds 1700-0, and records (billing, invoice-7) = 1700-0
//! XADD jobs IDMP billing invoice-7 * ...    returns 1700-0, and adds nothing
//! ```
//!
//! Records are part of the value, so they are replicated, moved and restored with the entries. They
//! are independent of trimming. A [`Retention`] limits their age and their number per producer.
//!
//! A record's age is measured from the timestamp in its entry id. Readers ignore an expired record,
//! and later writes free it ([`Producers::free_expired`]), so that expiry needs no timer.

use super::group::{Name, name_bytes};
use super::{EntryId, increment};
use crate::relocation::{Relocate, Walk, without_blocks};
use crate::shared_map::SharedMap;
use crate::shared_tree::Probe;
use quorate_base::ids::Millis;
use quorate_base::meter::MeteredIterator;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The maximum number of expired records that one write frees. A write adds at most one record, so
/// a backlog shrinks.
const FREED_PER_WRITE: usize = 16;

/// The limits on the records of a stream, which `XCFGSET` sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// The age in seconds at which a record expires.
    pub seconds: u64,
    /// The maximum number of records per producer. Adding another evicts the oldest.
    pub records: u64,
}

impl Retention {
    /// The valid values of `seconds`, as in Redis.
    pub const SECONDS: RangeInclusive<u64> = 1..=86_400;
    /// The valid values of `records`, as in Redis.
    pub const RECORDS: RangeInclusive<u64> = 1..=10_000;

    /// Returns `None` if a limit is out of range.
    pub fn new(seconds: u64, records: u64) -> Option<Retention> {
        let is_valid = Self::SECONDS.contains(&seconds) && Self::RECORDS.contains(&records);
        is_valid.then_some(Retention { seconds, records })
    }

    fn is_expired(self, id: EntryId, now: Millis) -> bool {
        id.ms.saturating_add(self.seconds * 1000) <= now.0
    }
}

impl Default for Retention {
    fn default() -> Retention {
        Retention { seconds: 100, records: 100 }
    }
}

/// The settings and counters that accompany a stream's records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProducerSummary {
    /// The limits on the records.
    pub retention: Retention,
    /// The number of records ever added.
    pub added: u64,
    /// The number of repeated messages ever detected.
    pub duplicates: u64,
}

/// The entry that was added for a producer's message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageRecord<'a> {
    /// The producer's name, which Redis calls the PID.
    pub producer: &'a [u8],
    /// The producer's name for the message, which Redis calls the IID.
    pub message: &'a [u8],
    /// The id of the entry.
    pub id: EntryId,
}

impl Probe<(Name, Name)> for (&[u8], &[u8]) {
    fn order(&self, (producer, message): &(Name, Name)) -> Ordering {
        self.cmp(&(&**producer, &**message))
    }
}

impl Probe<(Name, EntryId, Name)> for &[u8] {
    /// Sorts a producer's name before all its records, so that a seek finds the oldest.
    fn order(&self, (producer, ..): &(Name, EntryId, Name)) -> Ordering {
        (**self).cmp(producer).then(Ordering::Less)
    }
}

/// The records of all producers of a stream.
#[derive(Clone, Default)]
pub struct Producers {
    pub(super) summary: ProducerSummary,
    /// The entry ids by producer and message.
    pub(super) ids: SharedMap<(Name, Name), EntryId>,
    /// The same records by producer, oldest first, for eviction.
    by_producer: SharedMap<(Name, EntryId, Name), ()>,
    /// The same records by entry id, for expiry.
    by_age: SharedMap<(EntryId, Name, Name), ()>,
    /// The number of records of each producer that has any.
    counts: SharedMap<Name, u64>,
    /// The total allocation size of the names in bytes.
    names: usize,
}

impl Producers {
    /// Creates an empty set of records.
    pub fn new(summary: ProducerSummary) -> Producers {
        Producers { summary, ..Producers::default() }
    }

    /// Returns the id of the entry that was added for a message, unless its record has expired.
    pub fn find(&self, producer: &[u8], message: &[u8], now: Millis) -> Option<EntryId> {
        let id = *self.ids.get(&(producer, message))?;
        (!self.summary.retention.is_expired(id, now)).then_some(id)
    }

    /// Returns the stored records, including expired ones, ordered by producer and then by entry id.
    pub fn records(&self) -> impl Iterator<Item = MessageRecord<'_>> {
        let all = self.by_producer.iter();
        all.map(|((producer, id, message), ())| MessageRecord { producer, message, id: *id })
    }

    /// Returns the number of producers with unexpired records, and the number of such records. The
    /// time is linear in the number of expired records that have not been freed yet.
    pub fn tracked(&self, now: Millis) -> (usize, usize) {
        let mut expired = BTreeMap::<&[u8], u64>::new();
        for (_, producer, _) in self.expired(now).metered() {
            *expired.entry(producer).or_default() += 1;
        }
        let gone = expired.iter().filter(|(name, count)| self.counts.get(*name) == Some(count));
        let records = expired.values().sum::<u64>() as usize;
        (self.counts.len() - gone.count(), self.ids.len() - records)
    }

    fn expired(&self, now: Millis) -> impl Iterator<Item = &(EntryId, Name, Name)> {
        let oldest_first = self.by_age.iter().map(|(record, ())| record);
        oldest_first.take_while(move |(id, ..)| self.summary.retention.is_expired(*id, now))
    }

    /// Counts a new message, and stores its record like [`Producers::insert`].
    pub fn add(&mut self, record: MessageRecord<'_>) {
        self.summary.added = increment(self.summary.added);
        self.insert(record);
    }

    /// Counts a repeated message.
    pub fn count_duplicate(&mut self) {
        self.summary.duplicates = increment(self.summary.duplicates);
    }

    /// Stores a record in place of any other for the same message. Evicts the producer's oldest
    /// record if it now has too many.
    pub fn insert(&mut self, MessageRecord { producer, message, id }: MessageRecord<'_>) {
        self.remove(producer, message);
        let (producer, count) = self.counts.row(&producer).cloned().unwrap_or_else(|| {
            self.names += name_bytes(producer);
            (producer.into(), 0)
        });
        let message = Name::from(message);
        self.names += name_bytes(&message);
        self.counts.insert(producer.clone(), count + 1);
        self.ids.insert((producer.clone(), message.clone()), id);
        self.by_producer.insert((producer.clone(), id, message.clone()), ());
        self.by_age.insert((id, producer.clone(), message), ());
        if count >= self.summary.retention.records
            && let Some(((.., oldest), ())) = self.by_producer.from(&&*producer).next().cloned()
        {
            self.remove(&producer, &oldest);
        }
    }

    fn remove(&mut self, producer: &[u8], message: &[u8]) {
        let Some((key, id)) = self.ids.row(&(producer, message)).cloned() else { return };
        self.ids.remove(&key);
        self.by_producer.remove(&(key.0.clone(), id, key.1.clone()));
        self.by_age.remove(&(id, key.0, key.1));
        self.names -= name_bytes(message);
        let left = self.counts.edit(&producer, |count| {
            *count -= 1;
            *count
        });
        if left == Some(0) {
            self.counts.remove(&producer);
            self.names -= name_bytes(producer);
        }
    }

    /// Frees at most 16 expired records.
    pub fn free_expired(&mut self, now: Millis) {
        for _ in 0..FREED_PER_WRITE {
            let Some((_, producer, message)) = self.expired(now).next().cloned() else { return };
            self.remove(&producer, &message);
        }
    }

    /// Changes the limits. As in Redis, that forgets all records.
    pub fn set_retention(&mut self, retention: Retention) {
        *self = Producers::new(ProducerSummary { retention, ..self.summary });
    }

    pub(super) fn bytes(&self) -> usize {
        let records = self.ids.bytes() + self.by_producer.bytes() + self.by_age.bytes();
        size_of::<Producers>() + self.names + self.counts.bytes() + records
    }

    /// Frees at most `blocks` blocks of a discarded stream. Returns whether any remain.
    pub(super) fn shrink(&mut self, blocks: &mut usize) -> bool {
        self.ids.shrink(blocks)
            || self.by_producer.shrink(blocks)
            || self.by_age.shrink(blocks)
            || self.counts.shrink(blocks)
    }
}

without_blocks!(EntryId);

impl Relocate for Producers {
    fn relocate(&mut self, walk: &mut Walk) {
        walk.parts(&mut [&mut self.ids, &mut self.by_producer, &mut self.by_age, &mut self.counts]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// The model is a list of all records, from which nothing is freed.
        #[test]
        fn records_match_a_model(steps in prop::collection::vec((0..4u8, 0..12u8, 0..400u64), 0..200)) {
            let retention = Retention { seconds: 2, records: 3 };
            let mut producers = Producers::new(ProducerSummary { retention, ..Default::default() });
            let (mut model, mut now) = (Vec::<(u8, u8, EntryId)>::new(), Millis(0));
            for (seq, (producer, message, pause)) in (1..).zip(steps) {
                now.0 += pause;
                model.retain(|(.., id)| id.ms + 2000 > now.0);
                let known = model.iter().find(|record| (record.0, record.1) == (producer, message));
                let found = producers.find(&[producer], &[message], now);
                prop_assert_eq!(found, known.map(|record| record.2));
                let names: std::collections::BTreeSet<u8> = model.iter().map(|one| one.0).collect();
                prop_assert_eq!(producers.tracked(now), (names.len(), model.len()));
                if found.is_some() {
                    continue;
                }
                let id = EntryId { ms: now.0, seq };
                if seq % 5 == 0 {
                    producers.free_expired(now);
                }
                producers.add(MessageRecord { producer: &[producer], message: &[message], id });
                model.push((producer, message, id));
                if model.iter().filter(|record| record.0 == producer).count() > 3 {
                    model.remove(model.iter().position(|record| record.0 == producer).unwrap());
                }
            }
            producers.free_expired(Millis::LATEST);
            prop_assert_eq!((producers.names, producers.counts.len(), producers.ids.len()), (0, 0, 0));
        }
    }
}
