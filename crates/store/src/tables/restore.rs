//! Value construction for `RESTORE`: either before the value is stored under a key, or piece by
//! piece.

use super::{KeyRef, Tables, ValueBuf};
use crate::collection::{Draft, Form, SET_ENTRIES};
use crate::hash::HashMut;
use crate::item::{Item, VALUE_BYTES_MAX};
use crate::large::Large;
use crate::list::{ListEnd, ListMut};
use crate::packed::Packed;
use crate::packed::intset::IntSet;
use crate::set::{SetMut, SetRef};
use crate::sorted_set::SortedSetMut;
use crate::stream::Stream;
use crate::value::{Encoding, Value};

impl Tables {
    /// Builds a hash that is not stored under any key.
    pub fn make_hash<R>(&self, fill: impl FnOnce(&mut HashMut<'_>) -> R) -> (ValueBuf, R) {
        self.make(Encoding::PackedHash, |draft| {
            let mut hash = HashMut::new(draft);
            let result = fill(&mut hash);
            (hash.end(), result)
        })
    }

    /// Builds a list that is not stored under any key.
    pub fn make_list<R>(&self, fill: impl FnOnce(&mut ListMut<'_>) -> R) -> (ValueBuf, R) {
        self.make(Encoding::PackedList, |draft| {
            let mut list = ListMut::new(draft);
            let result = fill(&mut list);
            (list.end(), result)
        })
    }

    /// Builds a set that is not stored under any key.
    pub fn make_set<R>(&self, fill: impl FnOnce(&mut SetMut<'_>) -> R) -> (ValueBuf, R) {
        self.make(Encoding::IntSet, |draft| {
            let mut set = SetMut::new(draft);
            let result = fill(&mut set);
            (set.end(), result)
        })
    }

    /// Builds a sorted set that is not stored under any key.
    pub fn make_sorted_set<R>(
        &self,
        fill: impl FnOnce(&mut SortedSetMut<'_>) -> R,
    ) -> (ValueBuf, R) {
        self.make(Encoding::PackedSortedSet, |draft| {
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
            self.make_set(|set| members.for_each(|member| _ = set.insert(&member)))
        };
        let (rebuilt, ()) = match encoding {
            Encoding::IntSet if integers.len() > SET_ENTRIES => {
                copy_set(SetRef::Integers(integers))
            }
            _ if packed.len() <= SET_ENTRIES => return value,
            Encoding::PackedSet => copy_set(SetRef::Packed(packed)),
            Encoding::PackedList => self.make_list(|list| {
                packed.iter().for_each(|element| list.push(ListEnd::Back, &element.text()));
            }),
            Encoding::PackedHash => self.make_hash(|hash| {
                packed.pairs().for_each(|(name, value)| _ = hash.set(&name.text(), &value.text()));
            }),
            Encoding::PackedSortedSet => self.make_sorted_set(|set| {
                packed.scores().for_each(|(member, score)| _ = set.insert(&member.text(), score));
            }),
            _ => return value,
        };
        rebuilt
    }

    /// Builds a collection that starts in the packed encoding `initial`.
    fn make<R>(
        &self,
        initial: Encoding,
        fill: impl FnOnce(Draft<'_>) -> (Draft<'_>, R),
    ) -> (ValueBuf, R) {
        let mut packed = Vec::new();
        let frame = (self.thresholds, self.hasher, self.expiry_time(self.now));
        let (draft, result) = fill(Draft::new(Form::Packed(initial, &mut packed), frame));
        let value = match draft.form {
            Form::Packed(encoding, content) => ValueBuf::Encoded(encoding, std::mem::take(content)),
            Form::Grown(large) => ValueBuf::Large(large),
            Form::Large(_) => unreachable!("a new collection is not stored in an item yet"),
        };
        (value, result)
    }

    /// Adds a piece to the key's large collection or existing string. A collection is created if
    /// the key is absent. Repeating a piece has no effect.
    ///
    /// `progress` is the collection's [progress](Large::progress) before this piece. For a string,
    /// it is the byte offset of the piece.
    ///
    /// # Errors
    /// Fails if the piece is corrupt or out of order, or does not match the key's value.
    pub fn take_piece(
        &mut self,
        key: KeyRef<'_>,
        encoding: Encoding,
        progress: u64,
        piece: &[u8],
    ) -> Result<(), &'static str> {
        let KeyRef { table, hash, name } = key;
        let found = self.live_mut(table, hash, name).map(|(items, place)| items.at(place).value());
        if encoding.is_string() {
            let len = found
                .and_then(|value| value.string().ok())
                .ok_or("piece for a value that is not a string")?
                .len();
            let start = usize::try_from(progress).unwrap_or(usize::MAX);
            let end = start.saturating_add(piece.len());
            if start > len || end > VALUE_BYTES_MAX {
                return Err("piece is beyond the end of its string");
            }
            self.value_mut(table, hash, name, len.max(end))[start..end].copy_from_slice(piece);
            return Ok(());
        }
        let is_unordered =
            |large: &Large| large.encoding() == encoding && large.progress().is_none();
        if matches!(found, Some(Value::Large(large)) if is_unordered(large)) {
            return self.merge_in_place(key, piece);
        }
        // Work on a clone, so that a corrupt piece leaves the stored collection unchanged.
        let mut large = match found {
            None => Large::new(encoding, self.hasher)
                .ok_or("piece for a value that is not a large collection")?,
            Some(Value::Large(large)) if large.encoding() == encoding => {
                let begun = large.progress().is_some_and(|now| now > progress || progress == 0);
                if begun {
                    return Ok(());
                }
                large.clone()
            }
            Some(_) => return Err("piece belongs to a different value"),
        };
        match large.progress() {
            None => large.merge(piece, self.hasher)?,
            Some(now) if now == progress => large.take(piece)?,
            Some(_) => return Err("piece out of order"),
        }
        let large = Box::new(large);
        match self.live_mut(table, hash, name) {
            None => drop(self.insert(table, hash, Item::of(name, ValueBuf::Large(large), None))),
            Some((items, place)) => items.edit(place, |item| item.set_large(large)),
        }
        self.touch(table, hash);
        Ok(())
    }

    /// [Merges](Stream::merge) a serialised stream into the key's stream, which is created if the
    /// key is absent. `position` is the number of entries in the earlier parts.
    ///
    /// # Errors
    /// Fails if the part is corrupt or out of order, or if the key holds another type.
    pub fn merge_stream(
        &mut self,
        key: KeyRef<'_>,
        position: u64,
        piece: &[u8],
    ) -> Result<(), &'static str> {
        let mut part = Stream::new();
        part.take(piece)?;
        let merged = self.edit_stream(key, |stream| {
            let is_next = stream.get().map_or(0, Stream::len) as u64 >= position;
            is_next.then(|| stream.get_or_create().merge(&part)).ok_or("part out of order")
        });
        merged.unwrap_or(Err("part belongs to a different value"))
    }

    /// Adds a piece to the key's large hash, set or sorted set. The elements of a piece are spread
    /// over the whole collection, so working on a clone would copy most of its blocks.
    fn merge_in_place(&mut self, key: KeyRef<'_>, piece: &[u8]) -> Result<(), &'static str> {
        let hasher = self.hasher;
        let merged = self.live_mut(key.table, key.hash, key.name).and_then(|(items, place)| {
            items.edit(place, |item| Some(item.large_mut()?.merge(piece, hasher)))
        });
        merged.unwrap_or(Err("piece belongs to a different value"))?;
        self.touch(key.table, key.hash);
        Ok(())
    }
}
