//! The record from which one edit of a large hash, set or sorted set can be undone.
//!
//! A copy-on-write clone would undo any edit, but the first change after a clone copies a path
//! through the collection. In a sorted set of 100,000 members that takes about 8 µs, ten times as
//! long as the `ZADD` itself. Most edits change one member, so the journal saves that member's old
//! state instead. It falls back on a clone once the edit turns out to be larger.

use crate::value::Large;
use quorate_base::ids::Millis;
use smallvec::SmallVec;

/// The most members, and the most bytes of their names and values, that are saved one by one.
const MEMBERS_MAX: usize = 8;
const BYTES_MAX: usize = 1 << 10;

/// The state of a large collection before an edit.
#[derive(Debug)]
pub(crate) enum EditJournal {
    /// The edit has changed only these members.
    Members(SavedMembers),
    /// A clone of the whole collection.
    Whole(Box<Large>),
}

/// The states of some distinct members of a collection.
#[derive(Debug, Default)]
pub(crate) struct SavedMembers(SmallVec<(Bytes, Option<MemberData>), 1>);

type Bytes = SmallVec<u8, 24>;

/// The data that belongs to a member, by type of collection.
#[derive(Debug)]
enum MemberData {
    Field(Bytes, Option<Millis>),
    Score(f64),
    InSet,
}

impl EditJournal {
    /// Saves the state of a member that is about to change. `None` stands for any members.
    #[inline]
    pub(crate) fn before_change(&mut self, large: &Large, member: Option<&[u8]>) {
        let EditJournal::Members(saved) = self else { return };
        if member.is_none_or(|member| !saved.add(large, member)) {
            let mut original = Box::new(large.clone());
            saved.exchange(&mut original);
            *self = EditJournal::Whole(original);
        }
    }
}

impl SavedMembers {
    /// Saves a member's state unless it has been saved. Returns false if there is no room for it.
    fn add(&mut self, large: &Large, member: &[u8]) -> bool {
        if self.0.iter().any(|(name, _)| **name == *member) {
            return true;
        }
        let room = BYTES_MAX.saturating_sub(self.bytes() + member.len());
        let state =
            MemberData::of(large, member, room).filter(|_| self.0.len() < MEMBERS_MAX && room > 0);
        state.map(|state| self.0.push((member.into(), state))).is_some()
    }

    /// Returns the bytes of the saved names and values.
    pub(crate) fn bytes(&self) -> usize {
        let value_bytes = |state: &Option<MemberData>| match state {
            Some(MemberData::Field(value, _)) => value.len(),
            _ => 0,
        };
        self.0.iter().map(|(name, state)| name.len() + value_bytes(state)).sum()
    }

    /// Exchanges the saved states with the collection's current ones. A second call redoes the edit.
    pub(crate) fn exchange(&mut self, large: &mut Large) {
        for (name, state) in &mut self.0 {
            let current = MemberData::of(large, name, usize::MAX).flatten();
            match (&mut *large, std::mem::replace(state, current)) {
                (Large::Hash(fields), Some(MemberData::Field(value, expires))) => {
                    fields.insert(name, &value, expires);
                }
                (Large::SortedSet(set), Some(MemberData::Score(score))) => {
                    _ = set.insert(name, score)
                }
                (Large::Set(members), Some(MemberData::InSet)) => _ = members.insert(name),
                (Large::Hash(fields), None) => _ = fields.remove(name),
                (Large::SortedSet(set), None) => _ = set.remove(name),
                (Large::Set(members), None) => _ = members.remove(name),
                _ => unreachable!("a collection has its type again when its edit is undone"),
            }
        }
    }
}

impl MemberData {
    /// Returns a member's state, which is `Some(None)` if it is absent. Returns `None` if its value
    /// exceeds `bytes_max`, or if the collection has no named members.
    fn of(large: &Large, member: &[u8], bytes_max: usize) -> Option<Option<MemberData>> {
        Some(match large {
            Large::Hash(fields) => match fields.get(member) {
                Some(field) if field.value.len() > bytes_max => return None,
                field => field.map(|field| MemberData::Field(field.value.into(), field.expires)),
            },
            Large::SortedSet(set) => set.score(member).map(MemberData::Score),
            Large::Set(members) => members.contains(member).then_some(MemberData::InSet),
            _ => return None,
        })
    }
}
