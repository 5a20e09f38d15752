//! What a key of an eventual table holds: the writes that no later one has replaced.

use super::context::{Context, Dot};
use crate::tables::KeyHasher;
use crate::varint::{put_varint, take_varint};
use quorate_base::ids::{Millis, ReplicaId};
use std::cmp::Ordering;
use std::collections::BTreeSet;

/// How many siblings a key may have. A client that writes without having read what is there adds one each
/// time, so somebody has to say when it is enough.
pub const SIBLINGS_MAX: usize = 64;

/// Where the stamp begins in the number of a dot: a replica may write a key 4096 times in a millisecond before its
/// numbers run ahead of the time.
pub(super) const STAMP_SHIFT: u32 = 12;

/// No time comes so far: the year 10889 in ms.
const TIME_MAX: u64 = 1 << 48;

/// One value that was written, and not replaced by a client that had seen it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sibling {
    /// The write.
    pub dot: Dot,
    /// When it was written, in ms: later than all that its replica had seen standing. So the times of one key
    /// are those of a hybrid logical clock (Kulkarni et al., OPODIS 2014).
    pub time: u64,
    /// When it ends, if it does.
    pub expires: Option<Millis>,
    /// The value; empty if it is not here.
    pub value: Vec<u8>,
    /// Whether it is here.
    pub holding: ValueHeld,
}

/// Whether a replica has the value of a sibling. Which value that is says the dot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ValueHeld {
    /// It has.
    #[default]
    Held,
    /// It had, until the sibling ended.
    Freed,
    /// It has not, though the sibling has not ended: it was told by one whose clock is ahead. One whose clock
    /// is not has the value, and sees by the digest that it is wanted.
    Lacked,
}

/// Where and when something is written; see [`Record::at`].
#[derive(Clone, Copy, Debug)]
pub struct WrittenAt {
    /// The replica that writes.
    pub replica: ReplicaId,
    stamp: Millis,
    time: u64,
}

/// Which of several siblings a reader is given who asks for one value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SiblingRule {
    /// None: the reader is told that there are several, and merges them.
    All,
    /// The greatest, byte by byte.
    Greatest,
    /// The last that was written.
    Latest,
    /// None is a value by itself: they are pieces of one, which [`Record::merged`] puts together.
    Merged,
}

/// A key's siblings, and all writes that were seen of the key.
///
/// Records form a semilattice: [`Record::merge`] may be done in any order, any number of times, and all
/// replicas that have merged the same writes hold the same record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    seen: Context,
    /// In the order of their dots.
    siblings: Vec<Sibling>,
}

impl Record {
    /// The writes that were seen of the key: what a reader gives back with the write that replaces what
    /// was read.
    pub fn seen(&self) -> &Context {
        &self.seen
    }

    /// The values, in the order of their dots. None: the key was deleted, or never written.
    pub fn siblings(&self) -> &[Sibling] {
        &self.siblings
    }

    /// A write that a replica takes of the key, at `stamp`.
    ///
    /// Its number goes with the stamp, and not with numbers of others. So it is later than those of all that
    /// the replica has ever written of the key, even if that was deleted and forgotten since.
    pub fn written(&self, at: WrittenAt, expires: Option<Millis>, value: Vec<u8>) -> Sibling {
        let WrittenAt { replica, stamp, time } = at;
        let number = next_number(&self.seen, replica, stamp);
        let (dot, holding) = (Dot { replica, number }, ValueHeld::Held);
        Sibling { dot, time, expires, value, holding }
    }

    /// Where and when a replica writes.
    pub fn at(&self, replica: ReplicaId, stamp: Millis) -> WrittenAt {
        let time = self.siblings.iter().map(|one| one.time + 1).max();
        WrittenAt { replica, stamp, time: time.map_or(stamp.0, |time| time.max(stamp.0)) }
    }

    /// Takes a write of a client that has seen `read`: it replaces what the client has seen, and stands
    /// beside the rest.
    pub fn write(&mut self, read: &Context, sibling: Sibling) {
        self.delete(read);
        self.add(sibling);
    }

    /// Takes a write that replaces nothing.
    pub fn add(&mut self, sibling: Sibling) {
        debug_assert!(!self.seen.sees(sibling.dot), "a dot is given once");
        self.seen.add(sibling.dot);
        let at = self.siblings.partition_point(|other| other.dot < sibling.dot);
        self.siblings.insert(at, sibling);
    }

    /// Takes many writes at once that replace nothing.
    pub fn write_all(
        &mut self,
        at: WrittenAt,
        values: impl Iterator<Item = (Option<Millis>, Vec<u8>)>,
    ) {
        for (expires, value) in values {
            let sibling = self.written(at, expires, value);
            self.seen.add(sibling.dot);
            self.siblings.push(sibling);
        }
        self.siblings.sort_unstable_by_key(|sibling| sibling.dot);
    }

    /// Removes some of the values that this replica has.
    pub fn keep(&mut self, keeps: impl FnMut(&Sibling) -> bool) {
        self.siblings.retain(keeps);
    }

    /// Deletes what a client has seen. What it has not seen stays.
    pub fn delete(&mut self, read: &Context) {
        self.siblings.retain(|sibling| !read.sees(sibling.dot));
        self.seen.join(read);
    }

    /// Adds what another replica holds of the key. Tells whether anything is new here.
    pub fn merge(&mut self, other: &Record) -> bool {
        let news = !self.seen.covers(&other.seen);
        let mut theirs = other.siblings.iter().peekable();
        let mut replaced = false;
        self.siblings.retain_mut(|sibling| {
            while theirs.next_if(|one| one.dot < sibling.dot).is_some() {}
            let same = theirs.peek().filter(|one| one.dot == sibling.dot);
            // What the other has seen and not kept was replaced.
            let stays = same.is_some() || !other.seen.sees(sibling.dot);
            let better = same.filter(|one| one.holding < sibling.holding);
            if let Some(better) = better {
                sibling.clone_from(better);
            }
            replaced |= !stays || better.is_some();
            stays
        });
        if news {
            let fresh = other.siblings.iter().filter(|sibling| !self.seen.sees(sibling.dot));
            self.siblings.extend(fresh.cloned());
            self.siblings.sort_unstable_by_key(|sibling| sibling.dot);
            self.seen.join(&other.seen);
        }
        news || replaced
    }

    /// Marks as seen the writes of `other` that the `watermark` of this record's copy covers. Returns
    /// whether the record changed.
    ///
    /// This restores the relevant part of a collected tombstone: a later merge drops those writes, unless
    /// this record holds them.
    pub fn cover(&mut self, other: &Context, watermark: &Context) -> bool {
        let mut changed = false;
        for dot in other.dots() {
            let dot = Dot { number: dot.number.min(watermark.last(dot.replica)), ..dot };
            if !self.seen.sees(dot) {
                self.seen.add(dot);
                changed = true;
            }
        }
        changed
    }

    /// Whether this record has a sibling with this dot.
    pub fn holds(&self, dot: Dot) -> bool {
        self.siblings.binary_search_by_key(&dot, |sibling| sibling.dot).is_ok()
    }

    /// Adds the live values of a record from a backup as new writes of `replica`, except the values that
    /// are already here. Returns whether it added any.
    ///
    /// The values keep their times, which order them for `conflict: last-write`.
    pub fn import(&mut self, other: &Record, replica: ReplicaId, stamp: Millis) -> bool {
        let here: BTreeSet<_> =
            self.siblings.iter().map(|one| (one.time, one.expires, &one.value)).collect();
        let is_missing = |one: &&Sibling| {
            one.lives(stamp) && !here.contains(&(one.time, one.expires, &one.value))
        };
        let missing: Vec<&Sibling> = other.siblings.iter().filter(is_missing).collect();
        for one in &missing {
            let at = WrittenAt { replica, stamp, time: one.time };
            self.add(self.written(at, one.expires, one.value.clone()));
        }
        !missing.is_empty()
    }

    /// Writes the values of another record anew. Tells whether there are any.
    pub fn revive(&mut self, other: &Record, replica: ReplicaId, stamp: Millis) -> bool {
        let at = self.at(replica, stamp);
        let held = || other.siblings.iter().filter(|one| one.holding == ValueHeld::Held);
        self.write_all(at, held().map(|one| (one.expires, one.value.clone())));
        held().next().is_some()
    }

    /// Frees the values of siblings that have ended. Tells whether anything has changed.
    ///
    /// It is no deletion: by another replica's clock they may not have ended, and it keeps them. Who makes a value
    /// last longer writes it anew, under a dot of its own, which this does not touch. Not so pieces of a value
    /// that merges: they all end when one of them says so, and that one may have been replaced elsewhere.
    pub fn free_expired(&mut self, now: Millis) -> bool {
        let mut changed = false;
        for sibling in &mut self.siblings {
            let has_ended = sibling.expires.is_some_and(|expires| expires <= now);
            let holding = match sibling.holding {
                _ if has_ended => ValueHeld::Freed,
                ValueHeld::Freed => ValueHeld::Lacked,
                holding => holding,
            };
            if holding != sibling.holding {
                (sibling.holding, sibling.value, changed) = (holding, Vec::new(), true);
            }
        }
        changed
    }

    /// The sibling that is given to a reader who asks for one value, among those that `lives`. None: there
    /// is none, or the rule leaves it to the reader to merge several.
    pub fn winner(
        &self,
        rule: SiblingRule,
        lives: impl Fn(&Sibling) -> bool,
    ) -> Result<Option<&Sibling>, Several> {
        let mut living = self.siblings.iter().filter(|sibling| lives(sibling));
        match rule {
            SiblingRule::All => match (living.next(), living.next()) {
                (_, Some(_)) => Err(Several),
                (one, None) => Ok(one),
            },
            // Several pieces are one value, and no reader asks for one of them.
            SiblingRule::Merged => Ok(None),
            SiblingRule::Greatest => Ok(living.max_by(|one, other| one.by_bytes(other))),
            SiblingRule::Latest => Ok(living.max_by(|one, other| one.by_time(other))),
        }
    }

    /// Appends it as bytes.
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

    /// Appends what a record in bytes becomes when `value` replaces all that was seen of it.
    pub fn write_over(
        held: &[u8],
        value: &[u8],
        (replica, stamp): (ReplicaId, Millis),
        out: &mut Vec<u8>,
    ) {
        let mut siblings = SiblingRefs::of(held).unwrap_or_default();
        let time = siblings.by_ref().fold(stamp.0, |time, one| time.max(one.time + 1));
        let mut seen = siblings.seen;
        let dot = Dot { replica, number: next_number(&seen, replica, stamp) };
        seen.add(dot);
        seen.write(out);
        put_varint(out, 1);
        let (expires, holding) = (None, ValueHeld::Held);
        SiblingRef { dot, time, expires, holding, value }.write(&seen, out);
    }

    /// The only value of a record in bytes, and when it ends; none if it has several or none.
    pub fn only_value(record: &[u8]) -> Option<(&[u8], Option<Millis>)> {
        let mut siblings = SiblingRefs::of(record).filter(|siblings| siblings.left == 1)?;
        let only = siblings.next().filter(|one| one.holding == ValueHeld::Held)?;
        Some((only.value, only.expires))
    }

    /// Whether merging the record `told` into `held` gives `told`, both in bytes, because it has seen all that
    /// `held` has, and has values that are new there. Then this is when the last of them ends, as
    /// [`Record::expires`] tells. A value below the `watermark` is not new.
    pub fn succeeds(told: &[u8], held: &[u8], watermark: &Context) -> Option<Option<Millis>> {
        let mut siblings = SiblingRefs::of(told)?;
        let mut rest = held;
        let seen = if held.is_empty() { Context::default() } else { Context::read(&mut rest)? };
        if siblings.left == 0 || !siblings.seen.covers(&seen) {
            return None;
        }
        let (mut last, mut earlier) = (Some(Millis(0)), None);
        while siblings.left > 0 {
            let one = siblings.next()?;
            let is_sound = earlier.is_none_or(|earlier| earlier < one.dot);
            let is_known = seen.sees(one.dot) || watermark.sees(one.dot);
            if is_known || one.holding != ValueHeld::Held || !is_sound {
                return None;
            }
            last = last.and_then(|last| Some(last.max(one.expires?)));
            earlier = Some(one.dot);
        }
        siblings.rest.is_empty().then_some(last)
    }

    /// When its last value expires; none if one of them never does. A record without values has expired.
    pub fn expires(&self) -> Option<Millis> {
        let mut last = Millis(0);
        for sibling in self.siblings.iter().filter(|one| one.holding == ValueHeld::Held) {
            last = last.max(sibling.expires?);
        }
        Some(last)
    }

    /// Returns whether all version numbers and times of an encoded record are in the decodable range.
    pub fn is_in_range(bytes: &[u8]) -> bool {
        SiblingRefs::of(bytes).is_some_and(|all| {
            let expected = all.left;
            all.count() as u64 == expected
        })
    }

    /// Reads one that fills `bytes`, unless it is damaged.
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
}

/// The number of a write that a replica takes at `stamp`.
fn next_number(seen: &Context, replica: ReplicaId, stamp: Millis) -> u64 {
    (stamp.0 << STAMP_SHIFT).max(seen.last(replica) + 1)
}

/// A sibling whose value is elsewhere.
struct SiblingRef<'a> {
    dot: Dot,
    time: u64,
    expires: Option<Millis>,
    holding: ValueHeld,
    value: &'a [u8],
}

impl<'a> SiblingRef<'a> {
    /// Appends one of a record that has seen this.
    fn write(&self, seen: &Context, out: &mut Vec<u8>) {
        let at = seen.dots().position(|dot| dot.replica == self.dot.replica);
        put_varint(out, at.unwrap_or(0) as u64);
        put_varint(out, seen.last(self.dot.replica) - self.dot.number);
        // It is the stamp as a rule.
        let ahead = self.time.wrapping_sub(self.dot.number >> STAMP_SHIFT) as i64;
        put_varint(out, (ahead << 1 ^ ahead >> 63) as u64);
        put_varint(out, self.expires.map_or(0, |expires| expires.0.saturating_add(1)));
        match self.holding {
            ValueHeld::Held => {
                put_varint(out, (self.value.len() as u64) << 1);
                out.extend_from_slice(self.value);
            }
            ValueHeld::Freed => put_varint(out, FREED),
            ValueHeld::Lacked => put_varint(out, LACKED),
        }
    }

    /// Takes one from the front, unless it is damaged.
    fn read(seen: &Context, rest: &mut &'a [u8]) -> Option<SiblingRef<'a>> {
        let last = seen.dots().nth(usize::try_from(take_varint(rest)?).ok()?)?;
        let number = last.number.checked_sub(take_varint(rest)?).filter(|number| *number > 0)?;
        let ahead = take_varint(rest)?;
        let ahead = ahead >> 1 ^ (ahead & 1).wrapping_neg();
        let time = (number >> STAMP_SHIFT).wrapping_add(ahead);
        let time = Some(time).filter(|time| *time < TIME_MAX)?;
        let expires = take_varint(rest)?.checked_sub(1).map(Millis);
        let (holding, value) = take_value(rest)?;
        Some(SiblingRef { dot: Dot { number, ..last }, time, expires, holding, value })
    }
}

/// The siblings of a record in bytes, as far as it is not damaged.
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

/// What stands in the place of a value's length, which is written as an even number, where there is no value.
const FREED: u64 = 1;
const LACKED: u64 = 3;

/// Takes a value from the front.
fn take_value<'a>(bytes: &mut &'a [u8]) -> Option<(ValueHeld, &'a [u8])> {
    match take_varint(bytes)? {
        FREED => Some((ValueHeld::Freed, &[])),
        LACKED => Some((ValueHeld::Lacked, &[])),
        length if length & 1 == 0 => {
            let (value, rest) = bytes.split_at_checked(usize::try_from(length >> 1).ok()?)?;
            *bytes = rest;
            Some((ValueHeld::Held, value))
        }
        _ => None,
    }
}

/// What can be told of a record in bytes without making one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecordDigest {
    /// Tells records apart. The dots stand for the values: one that was freed makes no difference, one that is
    /// lacked does.
    pub sum: u64,
    /// How many siblings it has.
    pub siblings: u64,
    /// How long their values are together.
    pub value_bytes: usize,
}

impl RecordDigest {
    /// That of a record; all zero if there is none.
    pub fn of(record: &[u8], hasher: KeyHasher) -> RecordDigest {
        let mut digest = RecordDigest::default();
        // A damaged one has that of its beginning: records were checked when they came.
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
            self.add(hasher.hash(&from[..from.len() - rest.len()]));
            let (holding, value) = take_value(&mut rest)?;
            if holding == ValueHeld::Lacked {
                self.add(LACKED);
            }
            self.value_bytes += value.len();
            from = rest;
        }
        if self.siblings == 0 {
            self.add(hasher.hash(from));
        }
        Some(())
    }

    fn add(&mut self, number: u64) {
        // Odd factors lose nothing (Steele and Vigna 2021).
        self.sum = (self.sum.rotate_left(29) ^ number).wrapping_mul(0xd134_2543_de82_ef95);
    }
}

/// There are several values, and the table leaves it to its readers to merge them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Several;

impl Sibling {
    /// Whether a reader is shown it at `now`.
    pub fn lives(&self, now: Millis) -> bool {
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
    /// When everything ends that is written.
    const ENDS: Millis = Millis(9);

    /// What happens to one key.
    #[derive(Clone, Debug)]
    enum Step {
        /// A client reads at a replica.
        Read {
            client: usize,
            at: usize,
        },
        /// It writes there what is to replace what it read last.
        Write {
            client: usize,
            at: usize,
        },
        Delete {
            client: usize,
            at: usize,
        },
        /// One replica hears what another holds.
        Merge {
            from: usize,
            at: usize,
        },
        /// A replica loses its disk and comes back under another id.
        Lose {
            at: usize,
        },
        /// By its clock everything has ended.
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

    /// The same without any vectors: each replica and each client has the whole set of writes that it has
    /// seen, and a value is there as long as no replica's set has it without its value.
    #[derive(Clone, Debug, Default)]
    struct Model {
        seen: BTreeSet<Dot>,
        values: BTreeSet<Dot>,
    }

    impl Model {
        fn merge(&mut self, other: &Model) {
            let kept = |one: &Model, two: &Model, dot: &Dot| {
                two.values.contains(dot) || !two.seen.contains(dot) && one.values.contains(dot)
            };
            let all: BTreeSet<Dot> = self.values.union(&other.values).copied().collect();
            let stays = |dot: &Dot| kept(self, other, dot) && kept(other, self, dot);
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
                    let news = self.records[at].merge(&record);
                    assert_eq!(news, before != self.records[at], "it tells whether it changed");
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

    /// Replicas and clients by name, for histories that were written down.
    #[derive(Default)]
    struct History {
        /// Each with its generation.
        replicas: BTreeMap<String, (Record, u32)>,
        /// What a client has read last.
        clients: BTreeMap<String, Context>,
        stamp: u64,
    }

    impl goldenscript::Runner for History {
        type Command = goldenscript::Command;

        /// `write CLIENT REPLICA VALUE` replaces what the client has read, `delete CLIENT REPLICA` likewise; `read CLIENT REPLICA`; `hear REPLICA OTHER`; `lose REPLICA`: it begins anew; `show
        /// REPLICA..`.
        fn run(
            &mut self,
            command: &goldenscript::Command,
            _: &goldenscript::Context,
        ) -> Result<String, Box<dyn std::error::Error>> {
            let mut args = quorate_testkit::golden::Args::new(command);
            let words = args.words();
            args.end()?;
            let mut out = String::new();
            self.stamp += 1;
            match (command.name.as_str(), &words[..]) {
                ("write" | "delete", [client, replica, value @ ..]) => {
                    let number = u16::from(replica.as_bytes()[0]);
                    let (record, generation) = self.replicas.entry((*replica).into()).or_default();
                    let id = ReplicaId::new(NodeId(number), *generation);
                    let read = self.clients.entry((*client).into()).or_default();
                    let value = value.first().map(|value| (value.as_bytes().to_vec(), None));
                    record.replace(read, value, (id, Millis(self.stamp)));
                }
                ("read", [client, replica]) => {
                    let (record, _) = self.replicas.entry((*replica).into()).or_default();
                    self.clients.insert((*client).into(), record.seen().clone());
                }
                ("hear", [replica, other]) => {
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
                (name, _) => return Err(format!("no command {name} of this form").into()),
            }
            Ok(out)
        }
    }

    #[test]
    fn histories_come_out_as_the_papers_say() {
        quorate_testkit::golden::run_all("tests/scripts/eventual", History::default);
    }

    /// What is kept beside a value that one client writes through three nodes in turn.
    #[test]
    fn a_record_takes_few_bytes_beside_its_value() {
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
        fn one_number_a_replica_tells_as_much_as_all_that_was_seen(steps in steps()) {
            let mut world = World::default();
            for step in &steps {
                world.run(step);
                for (record, model) in world.records.iter().zip(&world.models) {
                    let dots: BTreeSet<Dot> = record.siblings().iter().map(|one| one.dot).collect();
                    prop_assert_eq!(&dots, &model.values);
                }
            }
        }

        /// What is done to bytes comes to the same as what is done to records.
        #[test]
        fn bytes_are_merged_and_written_over_like_records(steps in steps(), stamp in 0..9u64) {
            let bytes = |record: &Record| {
                let mut bytes = Vec::new();
                record.write_to(&mut bytes);
                bytes
            };
            let mut world = World::default();
            steps.iter().for_each(|step| world.run(step));
            for held in &world.records {
                for told in &world.records {
                    if let Some(expires) = Record::succeeds(&bytes(told), &bytes(held), &Context::default()) {
                        prop_assert_eq!(&merged(held, told), told);
                        prop_assert_eq!(expires, told.expires());
                    }
                }
                let at = (ReplicaId::new(NodeId(1), 0), Millis(stamp));
                let (mut written, mut over) = (held.clone(), Vec::new());
                written.replace(&held.seen, Some((b"value".to_vec(), None)), at);
                Record::write_over(&bytes(held), b"value", at, &mut over);
                prop_assert_eq!(&over, &bytes(&written));
                prop_assert_eq!(Record::succeeds(&over, &bytes(held), &Context::default()), Some(None));
                prop_assert_eq!(Record::only_value(&over), Some((&b"value"[..], None)));
            }
        }

        #[test]
        fn records_may_be_merged_in_any_order_and_often(steps in steps()) {
            let mut world = World::default();
            steps.iter().for_each(|step| world.run(step));
            let [a, b, c] = &world.records;
            prop_assert_eq!(merged(a, a), a.clone());
            prop_assert_eq!(merged(a, b), merged(b, a));
            prop_assert_eq!(merged(&merged(a, b), c), merged(a, &merged(b, c)));
        }

        /// A value that one replica has freed is the same to the others, and comes back from those that have it.
        #[test]
        fn values_that_were_freed_make_no_difference(steps in steps()) {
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
                // One that is told of it before it ends there wants the values.
                freed.free_expired(Millis(1));
                prop_assert_eq!(digest(&freed).sum == digest(record).sum, record.siblings().is_empty());
                prop_assert_eq!(&merged(&freed, record), record);
            }
        }

        #[test]
        fn a_record_comes_back_from_its_bytes(steps in steps(), damage in any::<(usize, u8)>()) {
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
                    prop_assert_eq!(again, bytes, "a record has one form");
                }
            }
        }
    }
}
