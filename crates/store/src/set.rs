//! The set type: a common interface to the intset, packed and large encodings.

use crate::collection::{Draft, Form, SET_ENTRIES, SET_VALUE};
use crate::fields::{MemberSet, pick_from, rank};
use crate::key::KeyHasher;
use crate::packed::intset::{IntSet, IntSetMut};
use crate::packed::{Element, Packed, PackedMut, Text};
use crate::value::Large;
use crate::value::{Encoding, Value, WrongType};

/// A borrowed set.
#[derive(Clone, Copy)]
pub enum SetRef<'a> {
    /// The intset encoding, for small sets that contain only integers.
    Integers(IntSet<'a>),
    /// The packed encoding.
    Packed(Packed<'a>),
    /// The large encoding.
    Large(&'a MemberSet),
}

impl<'a> SetRef<'a> {
    /// An empty set, which represents a missing key.
    pub const EMPTY: SetRef<'static> = SetRef::Packed(Packed::EMPTY);

    /// Interprets `value` as a set.
    ///
    /// # Errors
    /// If the value has another type.
    #[inline]
    pub fn of(value: Value<'a>) -> Result<SetRef<'a>, WrongType> {
        match value {
            Value::Encoded(Encoding::IntSet, bytes) => Ok(SetRef::Integers(IntSet::new(bytes))),
            Value::Encoded(Encoding::PackedSet, bytes) => Ok(SetRef::Packed(Packed::new(bytes))),
            Value::Large(Large::Set(members)) => Ok(SetRef::Large(members)),
            _ => Err(WrongType),
        }
    }

    /// Returns the number of members.
    pub fn len(self) -> usize {
        match self {
            SetRef::Integers(integers) => integers.len(),
            SetRef::Packed(packed) => packed.len(),
            SetRef::Large(members) => members.len(),
        }
    }

    /// Returns whether the set is empty.
    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// Returns whether the set contains `member`.
    pub fn contains(self, member: &[u8]) -> bool {
        match self {
            SetRef::Integers(integers) => {
                Element::new(member).integer().is_some_and(|integer| integers.contains(integer))
            }
            SetRef::Packed(packed) => packed.find(Element::new(member)).is_some(),
            SetRef::Large(members) => members.contains(member),
        }
    }

    /// Visits about `budget` members starting at `cursor`, and returns the next cursor. A scan
    /// starts and ends with cursor 0. A small set is visited completely in one call.
    pub fn scan(self, cursor: u64, budget: usize, visit: &mut dyn FnMut(&[u8])) -> u64 {
        match self {
            SetRef::Large(members) => members.scan(cursor, budget, visit),
            _ => {
                self.for_each(|member| visit(&member));
                0
            }
        }
    }

    /// Returns a uniformly random member, chosen by the random value `random`. The result does not
    /// depend on the encoding or insertion order, so every replica picks the same member.
    pub fn pick(self, hasher: KeyHasher, random: u64) -> Option<Text<'a>> {
        let len = self.len();
        match self {
            SetRef::Integers(integers) => {
                let members = integers.iter().map(|integer| Element::from_integer(integer).text());
                pick_from(hasher, len, members, random)
            }
            SetRef::Packed(packed) => {
                pick_from(hasher, len, packed.iter().map(Element::text), random)
            }
            SetRef::Large(members) => members.pick(random).map(Text::Bytes),
        }
    }

    /// Like [`SetRef::pick`], but faster. Only reads may use it, because replicas choose different members.
    pub fn sample(self, random: u64) -> Option<Text<'a>> {
        let index = rank(self.len(), random);
        match self {
            SetRef::Integers(integers) => {
                integers.iter().nth(index).map(|integer| Element::from_integer(integer).text())
            }
            SetRef::Packed(packed) => packed.iter().nth(index).map(Element::text),
            SetRef::Large(members) => members.sample(random).map(Text::Bytes),
        }
    }

    /// Visits all members.
    pub fn for_each(self, mut visit: impl FnMut(Text<'a>)) {
        match self {
            SetRef::Integers(integers) => {
                integers.iter().for_each(|integer| visit(Element::from_integer(integer).text()));
            }
            SetRef::Packed(packed) => packed.iter().for_each(|member| visit(member.text())),
            SetRef::Large(members) => members.iter().for_each(|member| visit(Text::Bytes(member))),
        }
    }
}

/// A mutable view of a set.
pub struct SetMut<'e>(Draft<'e>);

impl<'e> SetMut<'e> {
    /// Starts editing `draft`, which must contain a set.
    pub(super) fn new(draft: Draft<'e>) -> SetMut<'e> {
        SetMut(draft)
    }

    /// Finishes editing and returns the draft.
    pub(super) fn end(self) -> Draft<'e> {
        self.0
    }
}

impl SetMut<'_> {
    /// Returns a read-only view of the set.
    pub fn as_ref(&self) -> SetRef<'_> {
        match &self.0.form {
            Form::Packed(Encoding::IntSet, bytes) => SetRef::Integers(IntSet::new(bytes)),
            Form::Packed(_, bytes) => SetRef::Packed(Packed::new(bytes)),
            Form::Large(Large::Set(members)) => SetRef::Large(members),
            Form::Grown(large) => match &**large {
                Large::Set(members) => SetRef::Large(members),
                _ => SetRef::EMPTY,
            },
            Form::Large(_) => SetRef::EMPTY,
        }
    }

    /// Adds a member. Returns whether it is new.
    pub fn insert(&mut self, member: &[u8]) -> bool {
        let new = self.put(member);
        self.0.changed |= new;
        new
    }

    fn put(&mut self, member: &[u8]) -> bool {
        let element = Element::new(member);
        if let Form::Packed(encoding @ Encoding::IntSet, bytes) = &mut self.0.form {
            match element.integer() {
                Some(integer) => {
                    let mut integers = IntSetMut::new(bytes);
                    let new = integers.insert(integer);
                    if integers.as_ref().len() > self.0.thresholds.set_integers {
                        self.grow(None);
                    }
                    return new;
                }
                // A non-integer member converts the intset to a packed set, if the result is within
                // the packed limits.
                None if IntSet::new(bytes).len() < SET_ENTRIES && member.len() <= SET_VALUE => {
                    let mut members = Vec::new();
                    let mut packed = PackedMut::new(&mut members);
                    let fits = IntSet::new(bytes)
                        .iter()
                        .all(|integer| packed.push_back(Element::from_integer(integer)).is_ok());
                    debug_assert!(fits, "the members fit in a packed set");
                    **bytes = members;
                    *encoding = Encoding::PackedSet;
                }
                None => {}
            }
        }
        if let Form::Packed(Encoding::PackedSet, bytes) = &mut self.0.form {
            let mut packed = PackedMut::new(bytes);
            if packed.as_ref().find(element).is_some() {
                return false;
            }
            let fits = packed.as_ref().len() < SET_ENTRIES && member.len() <= SET_VALUE;
            if fits && packed.push_back(element).is_ok() {
                return true;
            }
        }
        self.grow(Some(member)).is_some_and(|members| members.insert(member))
    }

    /// Removes a member. Returns whether it was present.
    pub fn remove(&mut self, member: &[u8]) -> bool {
        let element = Element::new(member);
        let removed = match &mut self.0.form {
            Form::Packed(Encoding::IntSet, bytes) => {
                element.integer().is_some_and(|integer| IntSetMut::new(bytes).remove(integer))
            }
            Form::Packed(_, bytes) => {
                let mut packed = PackedMut::new(bytes);
                let index = packed.as_ref().find(element);
                index.into_iter().for_each(|index| packed.remove(index));
                index.is_some()
            }
            _ => self.grow(Some(member)).is_some_and(|members| members.remove(member)),
        };
        self.0.changed |= removed;
        removed
    }

    /// Returns the large encoding, converting a small set first.
    /// `member` is the only member that the caller will change, if there is one.
    fn grow(&mut self, member: Option<&[u8]>) -> Option<&mut MemberSet> {
        if matches!(self.0.form, Form::Packed(..)) {
            let mut members = MemberSet::new(self.0.hasher);
            self.as_ref().for_each(|member| {
                members.insert(&member);
            });
            self.0.form = Form::Grown(Box::new(Large::Set(members)));
        }
        match self.0.large_for(member)? {
            Large::Set(members) => Some(members),
            _ => None,
        }
    }
}
