//! Typed access to the collection that is stored under a key.

use super::{KeyRef, Tables};
use crate::builder::ValueBuilder;
use crate::collection::{Draft, Form, expect};
use crate::hash::{HashMut, HashRef};
use crate::item::Item;
use crate::list::{ListMut, ListRef};
use crate::set::{SetMut, SetRef};
use crate::sorted_set::{SortedSetMut, SortedSetRef};
use crate::stream::Stream;
use crate::stream_edit::StreamMut;
use crate::value::Large;
use crate::value::{Encoding, Value, ValueBuf, ValueType, WrongType};
use quorate_base::ids::TableIndex;

/// The maximum capacity in bytes of the edit buffer that is retained for reuse.
const PACKED_BYTES_RETAINED: usize = 64 << 10;

impl Tables {
    /// Returns the Redis hash stored under the key, or an empty one if the key is absent.
    ///
    /// # Errors
    /// Fails if the key holds another type.
    #[inline]
    pub fn hash(&mut self, key: KeyRef<'_>) -> Result<HashRef<'_>, WrongType> {
        let now = self.expiry.time(self.now);
        let item = self.get(key.table, key.hash, key.name);
        item.map_or(Ok(HashRef::EMPTY), |item| HashRef::of(item.value(), now))
    }

    /// Returns the key's list, or an empty list if the key is absent.
    ///
    /// # Errors
    /// Fails if the key holds another type.
    #[inline]
    pub fn list(&mut self, key: KeyRef<'_>) -> Result<ListRef<'_>, WrongType> {
        let item = self.get(key.table, key.hash, key.name);
        item.map_or(Ok(ListRef::EMPTY), |item| ListRef::of(item.value()))
    }

    /// Returns the key's set, or an empty set if the key is absent.
    ///
    /// # Errors
    /// Fails if the key holds another type.
    #[inline]
    pub fn set(&mut self, key: KeyRef<'_>) -> Result<SetRef<'_>, WrongType> {
        let item = self.get(key.table, key.hash, key.name);
        item.map_or(Ok(SetRef::EMPTY), |item| SetRef::of(item.value()))
    }

    /// Returns the key's sorted set, or an empty one if the key is absent.
    ///
    /// # Errors
    /// Fails if the key holds another type.
    #[inline]
    pub fn sorted_set(&mut self, key: KeyRef<'_>) -> Result<SortedSetRef<'_>, WrongType> {
        let item = self.get(key.table, key.hash, key.name);
        item.map_or(Ok(SortedSetRef::EMPTY), |item| SortedSetRef::of(item.value()))
    }

    /// Returns the key's stream, or `None` if the key is absent. Unlike other collections, a stream
    /// can exist without entries.
    ///
    /// # Errors
    /// Fails if the key holds another type.
    #[inline]
    pub fn stream(&mut self, key: KeyRef<'_>) -> Result<Option<&Stream>, WrongType> {
        match self.get(key.table, key.hash, key.name).map(|item| item.value()) {
            None => Ok(None),
            Some(Value::Large(Large::Stream(stream))) => Ok(Some(stream)),
            Some(_) => Err(WrongType),
        }
    }

    /// Returns the key's stream, if it holds one that has not expired. Has no side effects.
    pub fn live_stream(&self, table: TableIndex, key: &[u8]) -> Option<&Stream> {
        let now = self.expiry.time(self.now);
        match self.stored(table, key).filter(|item| !item.is_expired(now))?.value() {
            Value::Large(Large::Stream(stream)) => Some(stream),
            _ => None,
        }
    }

    /// Edits the key's hash, starting from an empty one if the key is absent. Removes the key if no
    /// fields remain.
    ///
    /// # Errors
    /// Fails if the key holds another type.
    pub fn edit_hash<R>(
        &mut self,
        key: KeyRef<'_>,
        change: impl FnOnce(&mut HashMut<'_>) -> R,
    ) -> Result<R, WrongType> {
        self.edit(
            key,
            ValueType::Hash,
            Encoding::PackedHash,
            #[inline(always)]
            |draft| {
                let mut hash = HashMut::new(draft);
                let result = change(&mut hash);
                (hash.end(), result)
            },
        )
    }

    /// Edits the key's list, starting from an empty one if the key is absent. Removes the key if no
    /// elements remain.
    ///
    /// # Errors
    /// Fails if the key holds another type.
    pub fn edit_list<R>(
        &mut self,
        key: KeyRef<'_>,
        change: impl FnOnce(&mut ListMut<'_>) -> R,
    ) -> Result<R, WrongType> {
        self.edit(key, ValueType::List, Encoding::PackedList, |draft| {
            let mut list = ListMut::new(draft);
            let result = change(&mut list);
            (list.end(), result)
        })
    }

    /// Edits the key's set, starting from an empty one if the key is absent. Removes the key if no
    /// members remain.
    ///
    /// # Errors
    /// Fails if the key holds another type.
    pub fn edit_set<R>(
        &mut self,
        key: KeyRef<'_>,
        change: impl FnOnce(&mut SetMut<'_>) -> R,
    ) -> Result<R, WrongType> {
        self.edit(key, ValueType::Set, Encoding::IntSet, |draft| {
            let mut set = SetMut::new(draft);
            let result = change(&mut set);
            (set.end(), result)
        })
    }

    /// Edits the key's sorted set, starting from an empty one if the key is absent. Removes the key
    /// if no members remain.
    ///
    /// # Errors
    /// Fails if the key holds another type.
    pub fn edit_sorted_set<R>(
        &mut self,
        key: KeyRef<'_>,
        change: impl FnOnce(&mut SortedSetMut<'_>) -> R,
    ) -> Result<R, WrongType> {
        self.edit(key, ValueType::SortedSet, Encoding::PackedSortedSet, |draft| {
            let mut set = SortedSetMut::new(draft);
            let result = change(&mut set);
            (set.end(), result)
        })
    }

    /// Runs `change` on the key's stream. If the key is absent, the stream is created only if
    /// `change` calls `get_or_create`.
    ///
    /// # Errors
    /// Fails if the key holds another type.
    pub fn edit_stream<R>(
        &mut self,
        key: KeyRef<'_>,
        change: impl FnOnce(&mut StreamMut<'_>) -> R,
    ) -> Result<R, WrongType> {
        self.edit(key, ValueType::Stream, Encoding::Stream, |draft| {
            let mut stream = StreamMut::new(draft);
            let result = change(&mut stream);
            (stream.end(), result)
        })
    }

    /// Runs `change` on the value of an existing key, whose type must be `wanted`. This suits a type that has
    /// no other method here.
    ///
    /// # Errors
    /// Fails if the key holds another type.
    pub fn edit_value<R>(
        &mut self,
        key: KeyRef<'_>,
        wanted: ValueType,
        change: impl FnOnce(&mut Draft<'_>) -> R,
    ) -> Result<R, WrongType> {
        self.edit(key, wanted, Encoding::Plain, |mut draft| {
            let result = change(&mut draft);
            (draft, result)
        })
    }

    /// Returns the builder of collections for the current operation.
    #[inline]
    pub fn builder(&self) -> ValueBuilder {
        let now = self.expiry.time(self.now);
        ValueBuilder { thresholds: self.thresholds, hasher: self.keyspace.hasher, now }
    }

    /// Runs `change` on the key's collection of type `wanted`. If it changed, stores the result or
    /// removes the key if it is empty, and notifies watchers and blocked clients. A new collection
    /// starts in the encoding `initial`.
    fn edit<R>(
        &mut self,
        key: KeyRef<'_>,
        wanted: ValueType,
        initial: Encoding,
        change: impl FnOnce(Draft<'_>) -> (Draft<'_>, R),
    ) -> Result<R, WrongType> {
        let KeyRef { table, hash, name } = key;
        let builder = self.builder();
        let mut packed = std::mem::take(&mut self.packed);
        packed.clear();
        let Some((items, place, undo)) = self.hit_mut(table, hash, name) else {
            let (draft, result) = change(builder.draft(Form::Packed(initial, &mut packed)));
            if draft.changed && !draft.is_empty() {
                let item = match draft.form {
                    Form::Grown(large) => Item::of(name, ValueBuf::Large(large), None),
                    Form::Packed(encoding, content) => {
                        let mut item = Item::new(name, content, None);
                        item.set_encoding(encoding);
                        item
                    }
                    Form::Large(_) => unreachable!("a new collection is not stored in an item yet"),
                };
                self.insert(table, hash, item);
                self.observers.touch(table, hash);
            }
            self.keep_packed(packed);
            return Ok(result);
        };
        let found = items.at(place);
        expect(found.encoding(), wanted)?;
        let (changed, is_empty, result);
        let mut garbage = Vec::new();
        match items.at(place).value() {
            Value::Encoded(encoding, content) => {
                packed.extend_from_slice(content);
                let (draft, made) = change(builder.draft(Form::Packed(encoding, &mut packed)));
                (changed, is_empty, result) = (draft.changed, draft.is_empty(), made);
                if changed && !is_empty {
                    undo.before_edit(table, hash, items.at(place));
                    items.edit(place, |item| match draft.form {
                        Form::Grown(large) => item.set_large(large),
                        Form::Packed(encoding, content) => item.set_encoded(encoding, content),
                        Form::Large(_) => unreachable!("a small collection is copied"),
                    });
                }
            }
            Value::Large(_) => {
                let mut journal = undo.before_large_edit(table, hash, items.at(place));
                (changed, is_empty, garbage, result) = items.edit(place, |item| {
                    let Some(large) = item.large_mut() else {
                        unreachable!("the collection was just seen to be large")
                    };
                    let draft =
                        Draft { journal: journal.as_mut(), ..builder.draft(Form::Large(large)) };
                    let (draft, made) = change(draft);
                    (draft.changed, draft.is_empty(), draft.garbage, made)
                });
                if let Some(journal) = journal {
                    undo.after_large_edit(table, hash, items.at(place), journal);
                }
            }
        }
        if changed && is_empty {
            let removed = items.remove(place);
            self.discard(removed, table, hash);
        }
        for large in garbage {
            self.garbage.add(Some(large));
        }
        if changed {
            self.observers.touch(table, hash);
        }
        self.keep_packed(packed);
        Ok(result)
    }

    /// Retains the edit buffer for reuse, unless it has grown too large.
    #[inline]
    fn keep_packed(&mut self, packed: Vec<u8>) {
        if packed.capacity() <= PACKED_BYTES_RETAINED {
            self.packed = packed;
        }
    }
}
