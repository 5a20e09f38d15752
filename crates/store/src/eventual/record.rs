//! The record that a key of an eventual table holds: the writes that no later write has replaced.

use super::context::{Context, Dot, TIMESTAMP_SHIFT};
use crate::key::KeyHasher;
use crate::varint::{put_varint, take_varint};
use quorate_base::ids::{Millis, ReplicaId};
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
use std::collections::BTreeSet;

/// The maximum number of siblings per key. Every write without a prior read adds a sibling, so the
/// count needs a limit.
pub const SIBLINGS_MAX: usize = 64;

/// The exclusive upper bound on write times in milliseconds, which falls in the year 10889.
const TIME_MAX: u64 = 1 << 48;

/// One written value that has not been replaced by a client that had seen it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sibling {
    /// The identifier of the write.
    pub dot: Dot,
    /// The write time in milliseconds. It is later than that of every sibling the writing replica
    /// held, so the times of one key form a hybrid logical clock (Kulkarni et al., OPODIS 2014).
    pub time: u64,
    /// The expiry time, if any.
    pub expires: Option<Millis>,
    /// The value, or empty if this replica does not hold it.
    pub value: Vec<u8>,
    /// Whether this replica holds the value.
    pub holding: ValueHeld,
}

/// Whether a replica holds a sibling's value. The dot identifies the value in every case.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ValueHeld {
    /// The replica holds the value.
    #[default]
    Held,
    /// The replica freed the value because the sibling expired.
    Freed,
    /// The sibling has not expired here, but arrived without its value from a replica whose clock
    /// is ahead. A replica that still holds the value detects this from the digest and sends it.
    Missing,
}

/// The replica and time of a new write. See [`Record::at`].
#[derive(Clone, Copy, Debug)]
pub struct WrittenAt {
    /// The replica that accepts the write.
    pub replica: ReplicaId,
    timestamp: Millis,
    time: u64,
}

/// The rule that selects a sibling for a client that reads a single value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SiblingRule {
    /// No sibling wins. The client learns that there are several and must merge them.
    All,
    /// The bytewise greatest value wins.
    Greatest,
    /// The last write wins.
    Latest,
    /// The siblings are pieces of one CRDT value, which [`Record::merged`] assembles.
    Merged,
}

/// A key's siblings and the context of all writes to the key that this replica has seen.
///
/// Records form a semilattice: [`Record::merge`] is commutative, associative and idempotent, so all
/// replicas that have merged the same writes hold the same record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    seen: Context,
    /// The siblings, sorted by dot.
    siblings: Vec<Sibling>,
}

impl Record {
    /// Returns the context of all observed writes to the key. A client passes it back with a write
    /// in order to replace the values that it read.
    pub fn seen(&self) -> &Context {
        &self.seen
    }

    /// Returns the siblings, sorted by dot. There are none if the key was deleted or never written.
    pub fn siblings(&self) -> &[Sibling] {
        &self.siblings
    }

    /// Creates the sibling for a new write at `at`, without adding it to the record.
    ///
    /// The dot's number derives from the timestamp and not from other replicas' numbers. It
    /// therefore exceeds all of the replica's earlier numbers for the key, even if the key was
    /// deleted and its tombstone collected.
    pub(crate) fn new_sibling(
        &self,
        at: WrittenAt,
        expires: Option<Millis>,
        value: Vec<u8>,
    ) -> Sibling {
        let WrittenAt { replica, timestamp, time } = at;
        let number = next_number(&self.seen, replica, timestamp);
        let (dot, holding) = (Dot { replica, number }, ValueHeld::Held);
        Sibling { dot, time, expires, value, holding }
    }

    /// Returns the parameters for a write by `replica` at `timestamp`. The write time is later than
    /// that of every existing sibling.
    pub fn at(&self, replica: ReplicaId, timestamp: Millis) -> WrittenAt {
        let time = self.siblings.iter().map(|one| one.time + 1).max();
        WrittenAt {
            replica,
            timestamp,
            time: time.map_or(timestamp.0, |time| time.max(timestamp.0)),
        }
    }

    /// Applies a write from a client whose context is `read`. The write replaces the siblings that
    /// the client has seen and is concurrent with the rest.
    pub fn write(&mut self, read: &Context, sibling: Sibling) {
        self.delete(read);
        self.add(sibling);
    }

    /// Adds a sibling without replacing any other.
    pub fn add(&mut self, sibling: Sibling) {
        debug_assert!(!self.seen.contains(sibling.dot), "dots are unique");
        self.seen.add(sibling.dot);
        let at = self.siblings.partition_point(|other| other.dot < sibling.dot);
        self.siblings.insert(at, sibling);
    }

    /// Adds each of `values` as a new write, without replacing any sibling.
    pub fn write_all(
        &mut self,
        at: WrittenAt,
        values: impl Iterator<Item = (Option<Millis>, Vec<u8>)>,
    ) {
        for (expires, value) in values {
            let sibling = self.new_sibling(at, expires, value);
            self.seen.add(sibling.dot);
            self.siblings.push(sibling);
        }
        self.siblings.sort_unstable_by_key(|sibling| sibling.dot);
    }

    /// Removes the siblings for which `keeps` returns `false`.
    pub fn retain(&mut self, keeps: impl FnMut(&Sibling) -> bool) {
        self.siblings.retain(keeps);
    }

    /// Deletes the siblings that the client's context `read` includes. Other siblings remain.
    pub fn delete(&mut self, read: &Context) {
        self.siblings.retain(|sibling| !read.contains(sibling.dot));
        self.seen.join(read);
    }

    /// Merges another replica's record for the same key. Returns whether this record changed.
    pub fn merge(&mut self, other: &Record) -> bool {
        let has_new_writes = !self.seen.covers(&other.seen);
        let mut theirs = other.siblings.iter().peekable();
        let mut replaced = false;
        self.siblings.retain_mut(|sibling| {
            while theirs.next_if(|one| one.dot < sibling.dot).is_some() {}
            let same = theirs.peek().filter(|one| one.dot == sibling.dot);
            // If the other replica has seen a write but no longer holds it, the write was replaced.
            let stays = same.is_some() || !other.seen.contains(sibling.dot);
            let better = same.filter(|one| one.holding < sibling.holding);
            if let Some(better) = better {
                sibling.clone_from(better);
            }
            replaced |= !stays || better.is_some();
            stays
        });
        if has_new_writes {
            let fresh = other.siblings.iter().filter(|sibling| !self.seen.contains(sibling.dot));
            self.siblings.extend(fresh.cloned());
            self.siblings.sort_unstable_by_key(|sibling| sibling.dot);
            self.seen.join(&other.seen);
        }
        has_new_writes || replaced
    }

    /// Marks as seen the writes of `other` that are covered by `watermark`, the watermark of this
    /// record's replica. Returns whether the record changed.
    ///
    /// This restores the relevant part of a collected tombstone: a later merge drops those writes,
    /// unless this record holds them.
    pub fn cover(&mut self, other: &Context, watermark: &Context) -> bool {
        let mut changed = false;
        for dot in other.dots() {
            let dot = Dot { number: dot.number.min(watermark.last(dot.replica)), ..dot };
            if !self.seen.contains(dot) {
                self.seen.add(dot);
                changed = true;
            }
        }
        changed
    }

    /// Returns whether this record has a sibling with this dot.
    pub fn holds(&self, dot: Dot) -> bool {
        self.siblings.binary_search_by_key(&dot, |sibling| sibling.dot).is_ok()
    }

    /// Adds the live values of a record from a backup as new writes of `replica`, except the values
    /// that are already here. Returns whether it added any.
    ///
    /// The values keep their times, which order them for `conflict: last-write`.
    pub fn import(&mut self, other: &Record, replica: ReplicaId, timestamp: Millis) -> bool {
        let here: BTreeSet<_> =
            self.siblings.iter().map(|one| (one.time, one.expires, &one.value)).collect();
        let is_missing = |one: &&Sibling| {
            one.is_live(timestamp) && !here.contains(&(one.time, one.expires, &one.value))
        };
        let missing: Vec<&Sibling> = other.siblings.iter().filter(is_missing).collect();
        for one in &missing {
            let at = WrittenAt { replica, timestamp, time: one.time };
            self.add(self.new_sibling(at, one.expires, one.value.clone()));
        }
        !missing.is_empty()
    }

    /// Frees the values of expired siblings. Returns whether the record changed.
    ///
    /// This is not a deletion: another replica keeps the values if they have not expired by its
    /// clock. Extending a TTL rewrites the value under a new dot, which this function does not
    /// affect. Do not call this on a CRDT value: one of its pieces holds the expiry for all of
    /// them, and may have been replaced on another replica.
    pub fn free_expired(&mut self, now: Millis) -> bool {
        let mut changed = false;
        for sibling in &mut self.siblings {
            let has_ended = sibling.expires.is_some_and(|expires| expires <= now);
            let holding = match sibling.holding {
                _ if has_ended => ValueHeld::Freed,
                ValueHeld::Freed => ValueHeld::Missing,
                holding => holding,
            };
            if holding != sibling.holding {
                (sibling.holding, sibling.value, changed) = (holding, Vec::new(), true);
            }
        }
        changed
    }

    /// Returns the sibling that `rule` selects among those for which `is_live` is true, or `None`
    /// if there is none. Returns [`MultipleSiblings`] if there are several and the rule leaves
    /// merging to the client.
    pub fn winner(
        &self,
        rule: SiblingRule,
        is_live: impl Fn(&Sibling) -> bool,
    ) -> Result<Option<&Sibling>, MultipleSiblings> {
        let mut live = self.siblings.iter().filter(|sibling| is_live(sibling));
        match rule {
            SiblingRule::All => match (live.next(), live.next()) {
                (_, Some(_)) => Err(MultipleSiblings),
                (one, None) => Ok(one),
            },
            // The pieces form a single value, so no individual piece is ever read.
            SiblingRule::Merged => Ok(None),
            SiblingRule::Greatest => Ok(live.max_by(|one, other| one.by_bytes(other))),
            SiblingRule::Latest => Ok(live.max_by(|one, other| one.by_time(other))),
        }
    }

    /// Appends the encoded record.
    pub fn write_to(&self, out: &mut Vec<u8>) {
        self.seen.write(out);
        put_varint(out, self.siblings.len() as u64);
        for sibling in &self.siblings {
            let Sibling { dot, time, expires, value, holding } = sibling;
            let (dot, time, expires, holding) = (*dot, *time, *expires, *holding);
            SiblingRef { dot, time, expires, holding, value }.write(&self.seen, out);
        }
    }

    /// Returns the record as bytes.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.write_to(&mut bytes);
        bytes
    }

    /// Appends the record that results when `value`, without an expiry, replaces all siblings of
    /// the encoded record `held`. This is the fast path for a plain `SET`.
    pub fn write_over(
        held: &[u8],
        value: &[u8],
        (replica, timestamp): (ReplicaId, Millis),
        out: &mut Vec<u8>,
    ) {
        let mut siblings = SiblingRefs::of(held).unwrap_or_default();
        let time = siblings.by_ref().fold(timestamp.0, |time, one| time.max(one.time + 1));
        let mut seen = siblings.seen;
        let dot = Dot { replica, number: next_number(&seen, replica, timestamp) };
        seen.add(dot);
        seen.write(out);
        put_varint(out, 1);
        let (expires, holding) = (None, ValueHeld::Held);
        SiblingRef { dot, time, expires, holding, value }.write(&seen, out);
    }

    /// Returns the value and expiry of an encoded record that has exactly one sibling and holds its
    /// value. Otherwise returns `None`. This is the fast path for `GET`.
    pub fn only_value(record: &[u8]) -> Option<(&[u8], Option<Millis>)> {
        let mut siblings = SiblingRefs::of(record).filter(|siblings| siblings.left == 1)?;
        let only = siblings.next().filter(|one| one.holding == ValueHeld::Held)?;
        Some((only.value, only.expires))
    }

    /// Checks whether the encoded record `incoming` supersedes `held`, so that merging them yields
    /// `incoming`.
    ///
    /// This holds if `incoming` has seen every write that `held` has seen, and all of its values
    /// are new. A value covered by `watermark` is not new. Returns the expiry of `incoming`, as
    /// defined by [`Record::expires`], or `None` if a full merge is needed.
    pub fn supersedes(incoming: &[u8], held: &[u8], watermark: &Context) -> Option<Option<Millis>> {
        let mut siblings = SiblingRefs::of(incoming)?;
        let mut rest = held;
        let seen = if held.is_empty() { Context::default() } else { Context::read(&mut rest)? };
        if siblings.left == 0 || !siblings.seen.covers(&seen) {
            return None;
        }
        let (mut last, mut earlier) = (Some(Millis(0)), None);
        while siblings.left > 0 {
            let one = siblings.next()?;
            let is_valid = earlier.is_none_or(|earlier| earlier < one.dot);
            let is_known = seen.contains(one.dot) || watermark.contains(one.dot);
            if is_known || one.holding != ValueHeld::Held || !is_valid {
                return None;
            }
            last = last.and_then(|last| Some(last.max(one.expires?)));
            earlier = Some(one.dot);
        }
        siblings.rest.is_empty().then_some(last)
    }

    /// Returns the expiry time of the longest-lived value, or `None` if some value never expires. A
    /// record without values expired at time 0.
    pub fn expires(&self) -> Option<Millis> {
        let mut last = Millis(0);
        for sibling in self.siblings.iter().filter(|one| one.holding == ValueHeld::Held) {
            last = last.max(sibling.expires?);
        }
        Some(last)
    }

    /// Returns whether all version numbers and times of an encoded record are in the decodable
    /// range. A write that fails this check is rejected, because its record could not be read back
    /// from a snapshot.
    pub fn is_in_range(bytes: &[u8]) -> bool {
        SiblingRefs::of(bytes).is_some_and(|all| {
            let expected = all.left;
            all.count() as u64 == expected
        })
    }

    /// Decodes a record that occupies all of `bytes`. Returns `None` if the encoding is invalid.
    pub fn read_from(bytes: &[u8]) -> Option<Record> {
        let mut all = SiblingRefs::of(bytes)?;
        let mut siblings: Vec<Sibling> = Vec::new();
        while all.left > 0 {
            let SiblingRef { dot, time, expires, holding, value } = all.next()?;
            if siblings.last().is_some_and(|earlier| earlier.dot >= dot) {
                return None;
            }
            siblings.push(Sibling { dot, time, expires, value: value.to_vec(), holding });
        }
        all.rest.is_empty().then_some(Record { seen: all.seen, siblings })
    }

    /// Applies a write at `timestamp` that replaces the siblings covered by the client's context
    /// `read`. A `value` of `None` only deletes those siblings.
    pub fn replace(
        &mut self,
        read: &Context,
        value: Option<(Vec<u8>, Option<Millis>)>,
        (replica, timestamp): (ReplicaId, Millis),
    ) {
        match value {
            Some((value, expires)) => {
                let sibling = self.new_sibling(self.at(replica, timestamp), expires, value);
                self.write(read, sibling);
            }
            None => self.delete(read),
        }
    }
}

/// Returns the dot number for a write that `replica` accepts at `timestamp`.
fn next_number(seen: &Context, replica: ReplicaId, timestamp: Millis) -> u64 {
    (timestamp.0 << TIMESTAMP_SHIFT).max(seen.last(replica) + 1)
}

/// A sibling that borrows its value.
struct SiblingRef<'a> {
    dot: Dot,
    time: u64,
    expires: Option<Millis>,
    holding: ValueHeld,
    value: &'a [u8],
}

impl<'a> SiblingRef<'a> {
    /// Appends the sibling, encoded relative to `seen`, the context of its record.
    fn write(&self, seen: &Context, out: &mut Vec<u8>) {
        let at = seen.dots().position(|dot| dot.replica == self.dot.replica);
        put_varint(out, at.unwrap_or(0) as u64);
        put_varint(out, seen.last(self.dot.replica) - self.dot.number);
        // The time usually equals the timestamp in the dot, so encode only the difference.
        let ahead = self.time.wrapping_sub(self.dot.number >> TIMESTAMP_SHIFT) as i64;
        put_varint(out, (ahead << 1 ^ ahead >> 63) as u64);
        put_varint(out, self.expires.map_or(0, |expires| expires.0.saturating_add(1)));
        match self.holding {
            ValueHeld::Held => {
                put_varint(out, (self.value.len() as u64) << 1);
                out.extend_from_slice(self.value);
            }
            ValueHeld::Freed => put_varint(out, FREED),
            ValueHeld::Missing => put_varint(out, MISSING),
        }
    }

    /// Consumes a sibling from the front of `rest`. Returns `None` if the encoding is invalid.
    fn read(seen: &Context, rest: &mut &'a [u8]) -> Option<SiblingRef<'a>> {
        let last = seen.dots().nth(usize::try_from(take_varint(rest)?).ok()?)?;
        let number = last.number.checked_sub(take_varint(rest)?).filter(|number| *number > 0)?;
        let ahead = take_varint(rest)?;
        let ahead = ahead >> 1 ^ (ahead & 1).wrapping_neg();
        let time = (number >> TIMESTAMP_SHIFT).wrapping_add(ahead);
        let time = Some(time).filter(|time| *time < TIME_MAX)?;
        let expires = take_varint(rest)?.checked_sub(1).map(Millis);
        let (holding, value) = take_value(rest)?;
        Some(SiblingRef { dot: Dot { number, ..last }, time, expires, holding, value })
    }
}

/// An iterator over the siblings of an encoded record. It stops at the first invalid sibling.
#[derive(Default)]
struct SiblingRefs<'a> {
    seen: Context,
    left: u64,
    rest: &'a [u8],
}

impl<'a> SiblingRefs<'a> {
    fn of(mut record: &'a [u8]) -> Option<SiblingRefs<'a>> {
        let seen = Context::read(&mut record)?;
        let left = take_varint(&mut record)?;
        Some(SiblingRefs { seen, left, rest: record })
    }
}

impl<'a> Iterator for SiblingRefs<'a> {
    type Item = SiblingRef<'a>;

    fn next(&mut self) -> Option<SiblingRef<'a>> {
        self.left = self.left.checked_sub(1)?;
        SiblingRef::read(&self.seen, &mut self.rest)
    }
}

/// Markers that replace the length when a sibling has no value. They are odd, while lengths are
/// encoded as even numbers.
const FREED: u64 = 1;
const MISSING: u64 = 3;

/// Consumes a value, or the marker for a missing value, from the front of `bytes`.
fn take_value<'a>(bytes: &mut &'a [u8]) -> Option<(ValueHeld, &'a [u8])> {
    match take_varint(bytes)? {
        FREED => Some((ValueHeld::Freed, &[])),
        MISSING => Some((ValueHeld::Missing, &[])),
        length if length & 1 == 0 => {
            let (value, rest) = bytes.split_at_checked(usize::try_from(length >> 1).ok()?)?;
            *bytes = rest;
            Some((ValueHeld::Held, value))
        }
        _ => None,
    }
}

/// A summary of an encoded record, computed without decoding it into a [`Record`]. Anti-entropy
/// compares replicas by its hash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecordDigest {
    /// A hash of the record. It covers the dots instead of the values, so a freed value does not
    /// change it. A [`ValueHeld::Missing`] value does.
    pub sum: u64,
    /// The number of siblings.
    pub siblings: u64,
    /// The total size of the siblings' values in bytes.
    pub value_bytes: usize,
}

impl RecordDigest {
    /// Computes the digest of an encoded record. All fields are zero if `record` is empty.
    pub fn of(record: &[u8], hasher: KeyHasher) -> RecordDigest {
        let mut digest = RecordDigest::default();
        // Records are validated on arrival. A corrupt record simply gets the digest of its valid
        // prefix.
        let _ = digest.read(record, hasher);
        digest
    }

    fn read(&mut self, mut from: &[u8], hasher: KeyHasher) -> Option<()> {
        let mut rest = from;
        for _ in 0..take_varint(&mut rest)? * 3 {
            take_varint(&mut rest)?;
        }
        self.siblings = take_varint(&mut rest)?;
        for _ in 0..self.siblings {
            for _ in 0..4 {
                take_varint(&mut rest)?;
            }
            self.add(hasher.digest(&from[..from.len() - rest.len()]));
            let (holding, value) = take_value(&mut rest)?;
            if holding == ValueHeld::Missing {
                self.add(MISSING);
            }
            self.value_bytes += value.len();
            from = rest;
        }
        if self.siblings == 0 {
            self.add(hasher.digest(from));
        }
        Some(())
    }

    fn add(&mut self, number: u64) {
        // Multiplication by an odd constant is a bijection (Steele and Vigna 2021).
        self.sum = (self.sum.rotate_left(29) ^ number).wrapping_mul(0xd134_2543_de82_ef95);
    }
}

/// The error for a key with several siblings in a table that leaves merging to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MultipleSiblings;

impl Sibling {
    /// Returns whether the value is held and has not expired at `now`.
    pub fn is_live(&self, now: Millis) -> bool {
        self.holding == ValueHeld::Held && self.expires.is_none_or(|expires| expires > now)
    }

    fn by_bytes(&self, other: &Sibling) -> Ordering {
        (&self.value, self.dot).cmp(&(&other.value, other.dot))
    }

    pub(super) fn by_time(&self, other: &Sibling) -> Ordering {
        (self.time, self.dot).cmp(&(other.time, other.dot))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use quorate_base::ids::NodeId;
    use std::collections::{BTreeMap, BTreeSet};

    const REPLICAS: usize = 3;
    const CLIENTS: usize = 3;
    /// The expiry time of every written value.
    const ENDS: Millis = Millis(9);

    /// An event on one key.
    #[derive(Clone, Debug)]
    enum Step {
        /// A client reads from a replica.
        Read {
            client: usize,
            at: usize,
        },
        /// A client writes to a replica, with the context of its last read.
        Write {
            client: usize,
            at: usize,
        },
        Delete {
            client: usize,
            at: usize,
        },
        /// One replica merges the record of another.
        Merge {
            from: usize,
            at: usize,
        },
        /// A replica loses its disk and rejoins under a new id.
        Lose {
            at: usize,
        },
        /// A replica's clock passes the expiry time, and it frees its values.
        Free {
            at: usize,
        },
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let (client, at) = (0..CLIENTS, 0..REPLICAS);
        let step = prop_oneof![
            4 => (client.clone(), at.clone()).prop_map(|(client, at)| Step::Read { client, at }),
            4 => (client.clone(), at.clone()).prop_map(|(client, at)| Step::Write { client, at }),
            1 => (client, at.clone()).prop_map(|(client, at)| Step::Delete { client, at }),
            4 => (at.clone(), at.clone()).prop_map(|(from, at)| Step::Merge { from, at }),
            1 => at.clone().prop_map(|at| Step::Lose { at }),
            1 => at.prop_map(|at| Step::Free { at }),
        ];
        prop::collection::vec(step, 0..40)
    }

    /// A reference model without version vectors. Each replica and client stores the full set of
    /// writes that it has seen. A value survives a merge unless one side has seen its write and no
    /// longer holds it.
    #[derive(Clone, Debug, Default)]
    struct Model {
        seen: BTreeSet<Dot>,
        values: BTreeSet<Dot>,
    }

    impl Model {
        fn merge(&mut self, other: &Model) {
            let retained = |one: &Model, two: &Model, dot: &Dot| {
                two.values.contains(dot) || !two.seen.contains(dot) && one.values.contains(dot)
            };
            let all: BTreeSet<Dot> = self.values.union(&other.values).copied().collect();
            let stays = |dot: &Dot| retained(self, other, dot) && retained(other, self, dot);
            self.values = all.into_iter().filter(stays).collect();
            self.seen.extend(&other.seen);
        }
    }

    #[derive(Default)]
    struct World {
        records: [Record; REPLICAS],
        models: [Model; REPLICAS],
        read: [(Context, BTreeSet<Dot>); CLIENTS],
        numbers: [u64; REPLICAS],
        generations: [u32; REPLICAS],
    }

    impl World {
        fn run(&mut self, step: &Step) {
            match *step {
                Step::Read { client, at } => {
                    self.read[client] =
                        (self.records[at].seen().clone(), self.models[at].seen.clone());
                }
                Step::Write { client, at } => {
                    self.numbers[at] += 1;
                    let replica = ReplicaId::new(NodeId(at as u16 + 1), self.generations[at]);
                    let dot = Dot { replica, number: self.numbers[at] };
                    let (read, history) = &self.read[client];
                    let value = dot.to_string().into_bytes();
                    let (expires, holding) = (Some(ENDS), ValueHeld::Held);
                    self.records[at].write(read, Sibling { dot, time: 0, expires, value, holding });
                    let model = &mut self.models[at];
                    model.values.retain(|value| !history.contains(value));
                    model.seen.extend(history);
                    model.seen.insert(dot);
                    model.values.insert(dot);
                }
                Step::Delete { client, at } => {
                    let (read, history) = &self.read[client];
                    self.records[at].delete(read);
                    self.models[at].values.retain(|value| !history.contains(value));
                    self.models[at].seen.extend(history);
                }
                Step::Merge { from, at } => {
                    let (record, model) = (self.records[from].clone(), self.models[from].clone());
                    let before = self.records[at].clone();
                    let has_new_writes = self.records[at].merge(&record);
                    assert_eq!(
                        has_new_writes,
                        before != self.records[at],
                        "the result reports whether the record changed"
                    );
                    self.models[at].merge(&model);
                }
                Step::Lose { at } => {
                    self.records[at] = Record::default();
                    self.models[at] = Model::default();
                    (self.numbers[at], self.generations[at]) = (0, self.generations[at] + 1);
                }
                Step::Free { at } => drop(self.records[at].free_expired(ENDS)),
            }
        }
    }

    fn merged(one: &Record, other: &Record) -> Record {
        let mut both = one.clone();
        both.merge(other);
        both
    }

    /// The named replicas and clients of a golden script.
    #[derive(Default)]
    struct History {
        /// The record and generation of each replica.
        replicas: BTreeMap<String, (Record, u32)>,
        /// The context of each client's last read.
        clients: BTreeMap<String, Context>,
        timestamp: u64,
    }

    impl goldenscript::Runner for History {
        type Command = goldenscript::Command;

        /// Runs one command:
        ///
        /// - `write CLIENT REPLICA VALUE` replaces the values that the client has read.
        /// - `delete CLIENT REPLICA` deletes the values that the client has read.
        /// - `read CLIENT REPLICA` gives the client the replica's context.
        /// - `merge REPLICA OTHER` merges the record of `OTHER` into `REPLICA`.
        /// - `lose REPLICA` restarts the replica with no data.
        /// - `show REPLICA..` prints the siblings of each replica.
        fn run(
            &mut self,
            command: &goldenscript::Command,
            _: &goldenscript::Context,
        ) -> Result<String, Box<dyn std::error::Error>> {
            let mut args = quorate_testkit::golden::Args::new(command);
            let words = args.positional();
            args.end()?;
            let mut out = String::new();
            self.timestamp += 1;
            match (command.name.as_str(), &words[..]) {
                ("write" | "delete", [client, replica, value @ ..]) => {
                    let number = u16::from(replica.as_bytes()[0]);
                    let (record, generation) = self.replicas.entry((*replica).into()).or_default();
                    let id = ReplicaId::new(NodeId(number), *generation);
                    let read = self.clients.entry((*client).into()).or_default();
                    let value = value.first().map(|value| (value.as_bytes().to_vec(), None));
                    record.replace(read, value, (id, Millis(self.timestamp)));
                }
                ("read", [client, replica]) => {
                    let (record, _) = self.replicas.entry((*replica).into()).or_default();
                    self.clients.insert((*client).into(), record.seen().clone());
                }
                ("merge", [replica, other]) => {
                    let (theirs, _) = self.replicas.entry((*other).into()).or_default().clone();
                    self.replicas.entry((*replica).into()).or_default().0.merge(&theirs);
                }
                ("lose", [replica]) => {
                    let held = self.replicas.entry((*replica).into()).or_default();
                    *held = (Record::default(), held.1 + 1);
                }
                ("show", replicas) => {
                    for replica in replicas {
                        let (record, _) = self.replicas.entry((*replica).into()).or_default();
                        let values = record.siblings().iter();
                        let values: Vec<_> =
                            values.map(|one| String::from_utf8_lossy(&one.value)).collect();
                        out += &format!("{replica}: {}\n", values.join(" and "));
                    }
                }
                (name, _) => return Err(format!("unknown command or arguments: {name}").into()),
            }
            Ok(out)
        }
    }

    #[test]
    fn histories_match_the_papers() {
        quorate_testkit::golden::run_all("tests/golden/eventual", History::default);
    }

    /// Measures the metadata overhead of a value that one client writes through three nodes in
    /// turn.
    #[test]
    fn record_overhead_is_small() {
        let (mut record, mut bytes) = (Record::default(), Vec::new());
        for turn in 0..30 {
            let replica = ReplicaId::new(NodeId(turn % 3 + 1), 0);
            let now = Millis(1_800_000_000_000 + u64::from(turn));
            let seen = record.seen().clone();
            record.replace(&seen, Some((vec![7; 100], None)), (replica, now));
        }
        record.write_to(&mut bytes);
        assert!(bytes.len() - 100 <= 48, "{} bytes", bytes.len() - 100);
    }

    proptest! {
        #[test]
        fn version_vectors_match_full_histories(steps in steps()) {
            let mut world = World::default();
            for step in &steps {
                world.run(step);
                for (record, model) in world.records.iter().zip(&world.models) {
                    let dots: BTreeSet<Dot> = record.siblings().iter().map(|one| one.dot).collect();
                    prop_assert_eq!(&dots, &model.values);
                }
            }
        }

        /// The fast paths on encoded records give the same results as the operations on decoded
        /// records.
        #[test]
        fn encoded_fast_paths_match_decoded_records(steps in steps(), timestamp in 0..9u64) {
            let bytes = |record: &Record| {
                let mut bytes = Vec::new();
                record.write_to(&mut bytes);
                bytes
            };
            let mut world = World::default();
            steps.iter().for_each(|step| world.run(step));
            for held in &world.records {
                for incoming in &world.records {
                    if let Some(expires) = Record::supersedes(&bytes(incoming), &bytes(held), &Context::default()) {
                        prop_assert_eq!(&merged(held, incoming), incoming);
                        prop_assert_eq!(expires, incoming.expires());
                    }
                }
                let at = (ReplicaId::new(NodeId(1), 0), Millis(timestamp));
                let (mut written, mut over) = (held.clone(), Vec::new());
                written.replace(&held.seen, Some((b"value".to_vec(), None)), at);
                Record::write_over(&bytes(held), b"value", at, &mut over);
                prop_assert_eq!(&over, &bytes(&written));
                prop_assert_eq!(Record::supersedes(&over, &bytes(held), &Context::default()), Some(None));
                prop_assert_eq!(Record::only_value(&over), Some((&b"value"[..], None)));
            }
        }

        #[test]
        fn merge_is_commutative_associative_and_idempotent(steps in steps()) {
            let mut world = World::default();
            steps.iter().for_each(|step| world.run(step));
            let [a, b, c] = &world.records;
            prop_assert_eq!(merged(a, a), a.clone());
            prop_assert_eq!(merged(a, b), merged(b, a));
            prop_assert_eq!(merged(&merged(a, b), c), merged(a, &merged(b, c)));
        }

        /// Freeing a value does not change the digest, and a merge restores the value from a
        /// replica that holds it.
        #[test]
        fn freed_values_do_not_change_the_digest(steps in steps()) {
            let hasher = KeyHasher::new(1);
            let digest = |record: &Record| {
                let mut bytes = Vec::new();
                record.write_to(&mut bytes);
                RecordDigest::of(&bytes, hasher)
            };
            let mut world = World::default();
            steps.iter().for_each(|step| world.run(step));
            for record in &world.records {
                let mut freed = record.clone();
                freed.free_expired(ENDS);
                prop_assert_eq!(digest(&freed).sum, digest(record).sum);
                prop_assert_eq!(digest(&freed).value_bytes, 0);
                prop_assert_eq!(&merged(&freed, record), record);
                // A replica that receives the record before it expires locally must request the
                // values.
                freed.free_expired(Millis(1));
                prop_assert_eq!(digest(&freed).sum == digest(record).sum, record.siblings().is_empty());
                prop_assert_eq!(&merged(&freed, record), record);
            }
        }

        #[test]
        fn record_encoding_round_trips(steps in steps(), damage in any::<(usize, u8)>()) {
            let mut world = World::default();
            steps.iter().for_each(|step| world.run(step));
            for record in &world.records {
                let mut bytes = Vec::new();
                record.write_to(&mut bytes);
                prop_assert_eq!(Record::read_from(&bytes), Some(record.clone()));
                prop_assert_eq!(Record::read_from(&bytes[..bytes.len() - 1]), None);
                let at = damage.0 % bytes.len();
                bytes[at] ^= damage.1;
                if let Some(read) = Record::read_from(&bytes) {
                    let mut again = Vec::new();
                    read.write_to(&mut again);
                    prop_assert_eq!(again, bytes, "the encoding is canonical");
                }
            }
        }
    }
}
