//! Construction of collections that are not stored under a key yet, as `RESTORE` requires.

use crate::collection::{Draft, Form, SET_ENTRIES, Thresholds};
use crate::hash::HashMut;
use crate::key::KeyHasher;
use crate::list::{ListEnd, ListMut};
use crate::packed::Packed;
use crate::packed::intset::IntSet;
use crate::set::{SetMut, SetRef};
use crate::sorted_set::SortedSetMut;
use crate::value::{Encoding, ValueBuf};
use quorate_base::ids::Millis;

/// The settings with which one operation builds and edits collections.
#[derive(Clone, Copy, Debug)]
pub struct ValueBuilder {
    pub(crate) thresholds: Thresholds,
    pub(crate) hasher: KeyHasher,
    /// The time up to which hash fields have expired.
    pub(crate) now: Millis,
}

impl ValueBuilder {
    /// Builds a hash.
    pub fn hash<R>(&self, fill: impl FnOnce(&mut HashMut<'_>) -> R) -> (ValueBuf, R) {
        self.build(Encoding::PackedHash, |draft| {
            let mut hash = HashMut::new(draft);
            let result = fill(&mut hash);
            (hash.end(), result)
        })
    }

    /// Builds a list.
    pub fn list<R>(&self, fill: impl FnOnce(&mut ListMut<'_>) -> R) -> (ValueBuf, R) {
        self.build(Encoding::PackedList, |draft| {
            let mut list = ListMut::new(draft);
            let result = fill(&mut list);
            (list.end(), result)
        })
    }

    /// Builds a set.
    pub fn set<R>(&self, fill: impl FnOnce(&mut SetMut<'_>) -> R) -> (ValueBuf, R) {
        self.build(Encoding::IntSet, |draft| {
            let mut set = SetMut::new(draft);
            let result = fill(&mut set);
            (set.end(), result)
        })
    }

    /// Builds a sorted set.
    pub fn sorted_set<R>(&self, fill: impl FnOnce(&mut SortedSetMut<'_>) -> R) -> (ValueBuf, R) {
        self.build(Encoding::PackedSortedSet, |draft| {
            let mut set = SortedSetMut::new(draft);
            let result = fill(&mut set);
            (set.end(), result)
        })
    }

    /// Rebuilds a packed collection of more than [`SET_ENTRIES`] entries element by element, so
    /// that the encoding thresholds apply. Lookups in a packed collection take linear time.
    pub fn apply_thresholds(&self, value: ValueBuf) -> ValueBuf {
        let ValueBuf::Encoded(encoding, content) = &value else { return value };
        let (packed, integers) = (Packed::new(content), IntSet::new(content));
        let copy_set = |members: SetRef<'_>| {
            self.set(|set| members.for_each(|member| _ = set.insert(&member)))
        };
        let (rebuilt, ()) = match encoding {
            Encoding::IntSet if integers.len() > SET_ENTRIES => {
                copy_set(SetRef::Integers(integers))
            }
            _ if packed.len() <= SET_ENTRIES => return value,
            Encoding::PackedSet => copy_set(SetRef::Packed(packed)),
            Encoding::PackedList => self.list(|list| {
                packed.iter().for_each(|element| list.push(ListEnd::Back, &element.text()));
            }),
            Encoding::PackedHash => self.hash(|hash| {
                packed.pairs().for_each(|(name, value)| _ = hash.set(&name.text(), &value.text()));
            }),
            Encoding::PackedSortedSet => self.sorted_set(|set| {
                packed.scores().for_each(|(member, score)| _ = set.insert(&member.text(), score));
            }),
            _ => return value,
        };
        rebuilt
    }

    /// Builds a collection that starts in the packed encoding `initial`.
    fn build<R>(
        &self,
        initial: Encoding,
        fill: impl FnOnce(Draft<'_>) -> (Draft<'_>, R),
    ) -> (ValueBuf, R) {
        let mut packed = Vec::new();
        let (draft, result) = fill(self.draft(Form::Packed(initial, &mut packed)));
        let value = match draft.form {
            Form::Packed(encoding, content) => ValueBuf::Encoded(encoding, std::mem::take(content)),
            Form::Grown(large) => ValueBuf::Large(large),
            Form::Large(_) => unreachable!("a new collection is not stored in an item yet"),
        };
        (value, result)
    }

    /// Starts editing `form`.
    #[inline]
    pub(crate) fn draft(self, form: Form<'_>) -> Draft<'_> {
        let ValueBuilder { thresholds, hasher, now } = self;
        Draft { form, changed: false, thresholds, hasher, now, garbage: Vec::new(), journal: None }
    }
}
