//! CRDT values (strings, counters, sets and hashes) for eventually consistent tables.
//!
//! A key's record holds *siblings*: writes that no later write has replaced. Each is one *piece* of
//! the value, such as a string, one replica's contribution to a counter, a set member or a hash
//! field. Merging records then gives the semantics of an observed-remove set (Shapiro et al., INRIA
//! RR-7506, 2011): a removal cancels only the additions that it has seen, so a concurrent addition
//! survives.
//!
//! Among concurrent string writes, the latest timestamp wins. A counter is the sum of all replicas'
//! contributions. A `SET` to an integer is stored as an offset from that sum, so that concurrent
//! increments are not lost.
//!
//! To keep records small, an anomaly is accepted: if a counter is deleted while a replica
//! increments it, that replica's entire contribution survives.

use super::context::Dot;
use super::record::{Record, Sibling, WrittenAt};
use crate::number::parse_int;
use crate::varint::{put_bytes, take_bytes};
use quorate_base::ids::{Millis, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of pieces (members, fields or counter contributions) in one CRDT value. The
/// limit exists because every change rewrites all of them.
pub const PIECES_MAX: usize = 2_000;

/// The type of a piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
enum PieceKind {
    Text = 0,
    Count = 1,
    Member = 2,
    Field = 3,
    FieldCount = 4,
    /// The key's expiry time.
    Expiry = 5,
}

/// A CRDT value as commands see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MergedValue {
    /// A string, which may be a counter.
    Text(Vec<u8>),
    /// A set.
    Set(BTreeSet<Vec<u8>>),
    /// A hash.
    Hash(BTreeMap<Vec<u8>, Vec<u8>>),
}

impl MergedValue {
    /// Returns the number of members or fields, or 1 for a string.
    pub fn len(&self) -> usize {
        match self {
            MergedValue::Text(_) => 1,
            MergedValue::Set(members) => members.len(),
            MergedValue::Hash(fields) => fields.len(),
        }
    }

    /// Returns whether the value is an empty set or hash.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// The intent of a command, where it cannot be inferred by comparing the values before and after.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MergeIntent {
    /// Whether the command is an increment, which is recorded as a difference so that it adds up
    /// with concurrent increments.
    pub counts: bool,
    /// Whether the command writes the string even if it is unchanged, so that it counts as a new
    /// write in conflicts.
    pub writes: bool,
    /// The members and fields that the command writes even if they are unchanged, so that they
    /// survive a concurrent removal.
    pub names: BTreeSet<Vec<u8>>,
}

/// The old string, if any, and the new string.
type TextChange<'a> = (Option<&'a [u8]>, &'a [u8]);

/// A value and its expiry time.
pub type ExpiringValue = (MergedValue, Option<Millis>);

/// A piece decoded from a sibling's value.
struct ValuePiece<'a> {
    kind: PieceKind,
    name: &'a [u8],
    rest: &'a [u8],
}

impl<'a> ValuePiece<'a> {
    fn read(mut bytes: &'a [u8]) -> Option<ValuePiece<'a>> {
        use PieceKind::{Count, Expiry, Field, FieldCount, Member, Text};
        let (kind, rest) = bytes.split_first()?;
        bytes = rest;
        let kind =
            [Text, Count, Member, Field, FieldCount, Expiry].get(usize::from(*kind)).copied()?;
        let name = take_bytes(&mut bytes)?;
        Some(ValuePiece { kind, name, rest: bytes })
    }

    fn write(kind: PieceKind, name: &[u8], rest: &[u8]) -> Vec<u8> {
        let mut bytes = vec![kind as u8];
        put_bytes(&mut bytes, name);
        bytes.extend_from_slice(rest);
        bytes
    }

    fn count(&self) -> i64 {
        self.rest.first_chunk().map_or(0, |count| i64::from_le_bytes(*count))
    }
}

/// The accumulator for a string or hash field: the latest written text and the sum of the
/// increments.
#[derive(Default)]
struct MergedText<'a> {
    text: Option<((u64, Dot), &'a [u8])>,
    sum: Option<i64>,
}

impl<'a> MergedText<'a> {
    fn add(&mut self, piece: &ValuePiece<'a>, of: &Sibling) {
        match piece.kind {
            PieceKind::Text | PieceKind::Field => {
                self.text = self.text.max(Some(((of.time, of.dot), piece.rest)));
            }
            _ => self.sum = Some(self.sum.unwrap_or(0).wrapping_add(piece.count())),
        }
    }

    fn shown(&self) -> Vec<u8> {
        let sum = self.sum.unwrap_or(0);
        match self.text {
            None => sum.to_string().into_bytes(),
            Some((_, text)) => match parse_int(text) {
                Some(number) => number.wrapping_add(sum).to_string().into_bytes(),
                None => text.to_vec(),
            },
        }
    }
}

impl Record {
    fn pieces(&self) -> impl Iterator<Item = (ValuePiece<'_>, &Sibling)> {
        self.siblings().iter().filter_map(|one| Some((ValuePiece::read(&one.value)?, one)))
    }

    /// Returns the number to compare with [`PIECES_MAX`].
    ///
    /// A node gets a new writer id after each crash, and so adds another piece to each counter.
    /// Above the limit, the pieces that one node has for one name count once, so that the value
    /// stays writable.
    pub fn counted_pieces(&self) -> usize {
        if self.siblings().len() <= PIECES_MAX {
            return self.siblings().len();
        }
        let pieces =
            self.pieces().map(|(piece, of)| (piece.kind, piece.name, of.dot.replica.node()));
        pieces.collect::<BTreeSet<_>>().len()
    }

    /// Assembles the value and its expiry from the pieces. Returns `None` if the key is absent or
    /// has expired at `now`.
    pub fn merged(&self, now: Millis) -> Option<ExpiringValue> {
        let values = self.pieces().filter(|(piece, _)| piece.kind != PieceKind::Expiry);
        // If values of different types were written concurrently, the last write determines the
        // type.
        let (ValuePiece { kind, .. }, _) =
            values.max_by(|(_, one), (_, other)| one.by_time(other))?;
        let ends = |one: &&Sibling| one.value.first() == Some(&(PieceKind::Expiry as u8));
        let last = self.siblings().iter().filter(ends).max_by(|one, other| one.by_time(other));
        let expires = last.and_then(|one| one.expires);
        if expires.is_some_and(|expires| expires <= now) {
            return None;
        }
        let all = self.pieces();
        let value = match kind {
            PieceKind::Member => {
                let members = all.filter(|(piece, _)| piece.kind == PieceKind::Member);
                MergedValue::Set(members.map(|(piece, _)| piece.name.to_vec()).collect())
            }
            PieceKind::Field | PieceKind::FieldCount => {
                let mut cells: BTreeMap<&[u8], MergedText<'_>> = BTreeMap::new();
                for (piece, of) in all {
                    if matches!(piece.kind, PieceKind::Field | PieceKind::FieldCount) {
                        cells.entry(piece.name).or_default().add(&piece, of);
                    }
                }
                let fields = cells.into_iter().map(|(name, cell)| (name.to_vec(), cell.shown()));
                MergedValue::Hash(fields.collect())
            }
            _ => {
                let mut cell = MergedText::default();
                for (piece, of) in all {
                    if matches!(piece.kind, PieceKind::Text | PieceKind::Count) {
                        cell.add(&piece, of);
                    }
                }
                MergedValue::Text(cell.shown())
            }
        };
        Some((value, expires))
    }

    /// Updates the pieces to reflect a command that changed the value from `before` to `after`. New
    /// pieces are writes of `replica` at `timestamp`.
    pub fn apply_change(
        &mut self,
        before: Option<ExpiringValue>,
        after: Option<ExpiringValue>,
        intent: &MergeIntent,
        (replica, timestamp): (ReplicaId, Millis),
    ) {
        let at = self.at(replica, timestamp);
        let Some((after, expires)) = after else {
            let seen = self.seen().clone();
            return self.delete(&seen);
        };
        let is_same_type = |before: &ExpiringValue| {
            std::mem::discriminant(&before.0) == std::mem::discriminant(&after)
        };
        let before = before.filter(is_same_type);
        if before.is_none() {
            let seen = self.seen().clone();
            self.delete(&seen);
        }
        let (before, expired) = before.unzip();
        match (before, after) {
            (Some(MergedValue::Set(before)), MergedValue::Set(after)) => {
                self.apply_set_change(&before, &after, intent, at);
            }
            (_, MergedValue::Set(after)) => {
                self.apply_set_change(&BTreeSet::new(), &after, intent, at)
            }
            (Some(MergedValue::Hash(before)), MergedValue::Hash(after)) => {
                self.apply_hash_change(&before, &after, intent, at);
            }
            (_, MergedValue::Hash(after)) => {
                self.apply_hash_change(&BTreeMap::new(), &after, intent, at)
            }
            (before, MergedValue::Text(after)) => {
                let before = match &before {
                    Some(MergedValue::Text(before)) => Some(&before[..]),
                    _ => None,
                };
                if before != Some(&after) || intent.writes {
                    let kinds = (PieceKind::Text, PieceKind::Count);
                    let change = [(&b""[..], (before, &after[..]))].into();
                    self.write_texts(kinds, &change, intent.counts, at);
                }
            }
        }
        if expired.flatten() != expires {
            self.drop_pieces(|piece, _| piece.kind == PieceKind::Expiry);
            if expires.is_some() {
                self.add_pieces([ValuePiece::write(PieceKind::Expiry, b"", b"")], expires, at);
            }
        }
    }

    /// Adds the value of a record from a backup as new writes of `replica`. Returns whether it
    /// added any.
    ///
    /// Sets and hashes keep their other members and fields. A counter is imported like a `SET` of
    /// its total, so importing it at two replicas does not double it.
    pub fn import_merged(&mut self, other: &Record, replica: ReplicaId, timestamp: Millis) -> bool {
        let Some((mut value, expires)) = other.merged(timestamp) else { return false };
        let before = self.merged(timestamp);
        match (&mut value, &before) {
            (MergedValue::Set(members), Some((MergedValue::Set(held), _))) => {
                members.extend(held.iter().cloned());
            }
            (MergedValue::Hash(fields), Some((MergedValue::Hash(held), _))) => {
                for (name, text) in held {
                    fields.entry(name.clone()).or_insert_with(|| text.clone());
                }
            }
            _ => {}
        }
        let after = Some((value, expires));
        let changes = before != after;
        if changes {
            self.apply_change(before, after, &MergeIntent::default(), (replica, timestamp));
        }
        changes
    }

    fn apply_set_change(
        &mut self,
        before: &BTreeSet<Vec<u8>>,
        after: &BTreeSet<Vec<u8>>,
        intent: &MergeIntent,
        at: WrittenAt,
    ) {
        let is_fresh = |name: &&Vec<u8>| !before.contains(*name) || intent.names.contains(*name);
        let fresh: BTreeSet<&[u8]> = after.iter().filter(is_fresh).map(Vec::as_slice).collect();
        let is_gone = |name: &[u8]| fresh.contains(name) || !after.contains(name);
        self.drop_pieces(|piece, _| piece.kind == PieceKind::Member && is_gone(piece.name));
        let members = fresh.iter().map(|name| ValuePiece::write(PieceKind::Member, name, b""));
        self.add_pieces(members, None, at);
    }

    fn apply_hash_change(
        &mut self,
        before: &BTreeMap<Vec<u8>, Vec<u8>>,
        after: &BTreeMap<Vec<u8>, Vec<u8>>,
        intent: &MergeIntent,
        at: WrittenAt,
    ) {
        let is_field =
            |piece: &ValuePiece<'_>| matches!(piece.kind, PieceKind::Field | PieceKind::FieldCount);
        self.drop_pieces(|piece, _| is_field(piece) && !after.contains_key(piece.name));
        let changes = after.iter().filter_map(|(name, value)| {
            let held = before.get(name);
            let is_fresh = held != Some(value) || intent.names.contains(name);
            is_fresh.then_some((&name[..], (held.map(Vec::as_slice), &value[..])))
        });
        let kinds = (PieceKind::Field, PieceKind::FieldCount);
        self.write_texts(kinds, &changes.collect(), intent.counts, at);
    }

    /// Writes each named string in `changes`. If `counts` is set, a change from one number to
    /// another is recorded as an increment instead.
    fn write_texts(
        &mut self,
        (text, count): (PieceKind, PieceKind),
        changes: &BTreeMap<&[u8], TextChange<'_>>,
        counts: bool,
        at: WrittenAt,
    ) {
        // For each name: this replica's contribution, and the sum over all replicas.
        let mut counted: BTreeMap<Vec<u8>, (i64, i64)> = BTreeMap::new();
        for (piece, of) in self.pieces().filter(|(piece, _)| piece.kind == count) {
            if changes.contains_key(piece.name) {
                let (own, all) = counted.entry(piece.name.to_vec()).or_default();
                *all = all.wrapping_add(piece.count());
                let is_own = of.dot.replica == at.replica;
                *own = if is_own { own.wrapping_add(piece.count()) } else { *own };
            }
        }
        let mut added = Vec::with_capacity(changes.len());
        let mut is_counted: BTreeMap<&[u8], bool> = BTreeMap::new();
        for (name, (before, after)) in changes {
            let (own, all) = counted.get(*name).copied().unwrap_or_default();
            let numbers = (before.map_or(Some(0), parse_int), parse_int(after));
            if let (true, (Some(from), Some(to))) = (counts, numbers) {
                let sum = own.wrapping_add(to.wrapping_sub(from)).to_le_bytes();
                added.push(ValuePiece::write(count, name, &sum));
                is_counted.insert(name, true);
                continue;
            }
            let retained = match numbers.1 {
                Some(number) => number.wrapping_sub(all).to_string().into_bytes(),
                None => after.to_vec(),
            };
            added.push(ValuePiece::write(text, name, &retained));
            is_counted.insert(name, false);
        }
        self.drop_pieces(|piece, dot| match is_counted.get(piece.name) {
            Some(true) => piece.kind == count && dot.replica == at.replica,
            Some(false) => piece.kind == text,
            None => false,
        });
        self.add_pieces(added, None, at);
    }

    fn drop_pieces(&mut self, drops: impl Fn(&ValuePiece<'_>, Dot) -> bool) {
        self.retain(|one| {
            ValuePiece::read(&one.value).is_some_and(|piece| !drops(&piece, one.dot))
        });
    }

    fn add_pieces(
        &mut self,
        values: impl IntoIterator<Item = Vec<u8>>,
        expires: Option<Millis>,
        at: WrittenAt,
    ) {
        self.write_all(at, values.into_iter().map(|value| (expires, value)));
    }

    /// Returns the CRDT value's expiry time, `None` if it never expires, or time 0 if there is no
    /// value.
    pub fn merged_expiry(&self) -> Option<Millis> {
        self.merged(Millis(0)).map_or(Some(Millis(0)), |(_, expires)| expires)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use quorate_base::ids::NodeId;

    const REPLICAS: usize = 3;

    #[derive(Clone, Debug)]
    enum Step {
        /// Increments the key or one of its fields.
        Count {
            at: usize,
            by: i64,
            field: Option<u8>,
        },
        Add {
            at: usize,
            member: u8,
        },
        Remove {
            at: usize,
            member: u8,
        },
        /// One replica merges the records of another.
        Merge {
            from: usize,
            at: usize,
        },
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let (at, name) = (0..REPLICAS, 0..4u8);
        let field = prop::option::of(name.clone());
        let step = prop_oneof![
            3 => (at.clone(), -9..9i64, field).prop_map(|(at, by, field)| Step::Count { at, by, field }),
            3 => (at.clone(), name.clone()).prop_map(|(at, member)| Step::Add { at, member }),
            2 => (at.clone(), name).prop_map(|(at, member)| Step::Remove { at, member }),
            3 => (at.clone(), at).prop_map(|(from, at)| Step::Merge { from, at }),
        ];
        prop::collection::vec(step, 0..40)
    }

    fn replica(at: usize) -> ReplicaId {
        ReplicaId::new(NodeId(at as u16 + 1), 0)
    }

    /// Changes the value as a command would.
    fn change(
        record: &mut Record,
        at: usize,
        intent: &MergeIntent,
        edit: impl FnOnce(&mut MergedValue),
    ) {
        let before = record.merged(Millis(1));
        let mut after = before.clone().map_or_else(
            || match (intent.counts, &intent.names) {
                (true, names) if names.is_empty() => MergedValue::Text(b"0".into()),
                (true, _) => MergedValue::Hash(BTreeMap::new()),
                (false, _) => MergedValue::Set(BTreeSet::new()),
            },
            |(value, _)| value,
        );
        edit(&mut after);
        let is_gone = matches!(&after, MergedValue::Set(members) if members.is_empty());
        let after = (!is_gone).then_some((after, None));
        if before.is_some() || after.is_some() {
            record.apply_change(before, after, intent, (replica(at), Millis(1)));
        }
    }

    fn count(record: &mut Record, at: usize, by: i64, field: Option<u8>) {
        let add = |text: &[u8]| (parse_int(text).unwrap_or(0) + by).to_string().into_bytes();
        let names = field.map(|field| vec![field]).into_iter().collect();
        let intent = MergeIntent { counts: true, names, writes: true };
        change(record, at, &intent, |value| match (value, field) {
            (MergedValue::Text(text), None) => *text = add(text),
            (MergedValue::Hash(fields), Some(field)) => {
                let held = fields.entry(vec![field]).or_default();
                *held = add(held);
            }
            other => panic!("{other:?} is not a counter"),
        });
    }

    /// A replica's model of a set: the live additions and all additions that it has seen.
    type Seen = (BTreeSet<(u8, usize)>, BTreeSet<(u8, usize)>);

    proptest! {
        /// No increment is lost or counted twice, and a member survives if no removal had seen its
        /// addition.
        #[test]
        fn concurrent_updates_converge_to_the_model(steps in steps()) {
            let mut records: [[Record; 3]; REPLICAS] = Default::default();
            let mut sums: BTreeMap<Option<u8>, i64> = BTreeMap::new();
            let mut models: [Seen; REPLICAS] = Default::default();
            for (number, step) in steps.iter().enumerate() {
                match *step {
                    Step::Count { at, by, field } => {
                        count(&mut records[at][usize::from(field.is_some())], at, by, field);
                        *sums.entry(field).or_default() += by;
                    }
                    Step::Add { at, member } => {
                        let names = [vec![member]].into();
                        let intent = MergeIntent { names, ..MergeIntent::default() };
                        change(&mut records[at][2], at, &intent, |value| {
                            let MergedValue::Set(members) = value else { panic!("a set") };
                            members.insert(vec![member]);
                        });
                        let (held, seen) = &mut models[at];
                        held.retain(|(other, _)| *other != member);
                        held.insert((member, number));
                        seen.insert((member, number));
                    }
                    Step::Remove { at, member } => {
                        change(&mut records[at][2], at, &MergeIntent::default(), |value| {
                            let MergedValue::Set(members) = value else { panic!("a set") };
                            members.remove(&vec![member]);
                        });
                        models[at].0.retain(|(other, _)| *other != member);
                    }
                    Step::Merge { from, at } => merge(&mut records, &mut models, from, at),
                }
            }
            for _ in 0..2 {
                for from in 0..REPLICAS {
                    (0..REPLICAS).for_each(|at| merge(&mut records, &mut models, from, at));
                }
            }
            for (record, (held, _)) in records.iter().zip(&models) {
                prop_assert_eq!(record, &records[0]);
                let members: BTreeSet<Vec<u8>> = held.iter().map(|(member, _)| vec![*member]).collect();
                let shown = record[2].merged(Millis(1)).map(|(value, _)| value);
                prop_assert_eq!(shown, (!members.is_empty()).then_some(MergedValue::Set(members)));
                let text = |sum: &i64| sum.to_string().into_bytes();
                let counted = record[0].merged(Millis(1)).map(|(value, _)| value);
                prop_assert_eq!(counted, sums.get(&None).map(|sum| MergedValue::Text(text(sum))));
                let fields: BTreeMap<Vec<u8>, Vec<u8>> = sums
                    .iter()
                    .filter_map(|(field, sum)| Some((vec![(*field)?], text(sum))))
                    .collect();
                let counted = record[1].merged(Millis(1)).map(|(value, _)| value);
                prop_assert_eq!(counted, (!fields.is_empty()).then_some(MergedValue::Hash(fields)));
            }
        }
    }

    fn merge(
        records: &mut [[Record; 3]; REPLICAS],
        models: &mut [Seen; REPLICAS],
        from: usize,
        at: usize,
    ) {
        let (theirs, (held, seen)) = (records[from].clone(), models[from].clone());
        for (record, theirs) in records[at].iter_mut().zip(&theirs) {
            record.merge(theirs);
        }
        let (own, own_seen) = &mut models[at];
        own.retain(|one| held.contains(one) || !seen.contains(one));
        own.extend(held.iter().filter(|one| !own_seen.contains(*one)));
        own_seen.extend(&seen);
    }

    /// An increment that is concurrent with writing a number is added to that number.
    #[test]
    fn written_number_keeps_concurrent_increments() {
        let mut one = Record::default();
        count(&mut one, 0, 5, None);
        let mut two = one.clone();
        count(&mut two, 1, 3, None);
        one.merge(&two);
        let intent = MergeIntent { writes: true, ..MergeIntent::default() };
        change(&mut one, 0, &intent, |value| *value = MergedValue::Text(b"100".into()));
        count(&mut two, 1, 1, None);
        one.merge(&two);
        two.merge(&one);
        assert_eq!(one, two);
        assert_eq!(one.merged(Millis(1)), Some((MergedValue::Text(b"101".into()), None)));
    }

    #[test]
    fn new_writer_ids_of_one_node_do_not_use_up_the_limit() {
        let mut record = Record::default();
        let intent = MergeIntent { counts: true, ..MergeIntent::default() };
        for generation in 1..=4 {
            let fields = (0..600).map(|n| (format!("{n}").into(), format!("{generation}").into()));
            let after = Some((MergedValue::Hash(fields.collect()), None));
            let writer = ReplicaId::new(quorate_base::ids::NodeId(1), generation);
            record.apply_change(record.merged(Millis(1)), after, &intent, (writer, Millis(1)));
        }
        assert_eq!((record.siblings().len(), record.counted_pieces()), (2_400, 600));
    }
}
