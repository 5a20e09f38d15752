//! Large values that `RESTORE` receives piece by piece.

use super::{KeyRef, Tables, ValueBuf};
use crate::item::{Item, VALUE_BYTES_MAX};
use crate::stream::Stream;
use crate::value::Large;
use crate::value::{Encoding, Value};
use quorate_base::error::Damaged;

impl Tables {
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
    ) -> Result<(), Damaged> {
        let KeyRef { table, hash, name } = key;
        let found =
            self.live_mut(table, hash, name).map(|(items, place, _)| items.at(place).value());
        if encoding.is_string() {
            let len = found
                .and_then(|value| value.string().ok())
                .ok_or("piece for a value that is not a string")?
                .len();
            let start = usize::try_from(progress).unwrap_or(usize::MAX);
            let end = start.saturating_add(piece.len());
            if start > len || end > VALUE_BYTES_MAX {
                return Err("piece is beyond the end of its string".into());
            }
            self.range_mut(table, hash, name, start..end).copy_from_slice(piece);
            return Ok(());
        }
        let is_unordered =
            |large: &Large| large.encoding() == encoding && large.progress().is_none();
        if matches!(found, Some(Value::Large(large)) if is_unordered(large)) {
            return self.merge_in_place(key, piece);
        }
        // Work on a clone, so that a corrupt piece leaves the stored collection unchanged.
        let mut large = match found {
            None => Large::new(encoding, self.keyspace.hasher)
                .ok_or("piece for a value that is not a large collection")?,
            Some(Value::Large(large)) if large.encoding() == encoding => {
                let begun = large.progress().is_some_and(|now| now > progress || progress == 0);
                if begun {
                    return Ok(());
                }
                large.clone()
            }
            Some(_) => return Err("piece belongs to a different value".into()),
        };
        match large.progress() {
            None => large.merge(piece, self.keyspace.hasher)?,
            Some(now) if now == progress => large.take(piece)?,
            Some(_) => return Err("piece out of order".into()),
        }
        let large = Box::new(large);
        match self.live_mut(table, hash, name) {
            None => drop(self.insert(table, hash, Item::of(name, ValueBuf::Large(large), None))),
            Some((items, place, undo)) => {
                undo.before_edit(table, hash, items.at(place));
                items.edit(place, |item| item.set_large(large));
            }
        }
        self.observers.touch(table, hash);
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
    ) -> Result<(), Damaged> {
        let mut part = Stream::new();
        part.take(piece)?;
        let merged = self.edit_stream(key, |stream| {
            let is_next = stream.get().map_or(0, Stream::len) as u64 >= position;
            is_next.then(|| stream.get_or_create().merge(&part))
        });
        Ok(merged.map_err(|_| "part belongs to a different value")?.ok_or("part out of order")?)
    }

    /// Adds a piece to the key's large hash, set or sorted set. The elements of a piece are spread
    /// over the whole collection, so working on a clone would copy most of its blocks.
    fn merge_in_place(&mut self, key: KeyRef<'_>, piece: &[u8]) -> Result<(), Damaged> {
        let hasher = self.keyspace.hasher;
        let merged =
            self.live_mut(key.table, key.hash, key.name).and_then(|(items, place, undo)| {
                undo.before_edit(key.table, key.hash, items.at(place));
                items.edit(place, |item| Some(item.large_mut()?.merge(piece, hasher)))
            });
        merged.unwrap_or_else(|| Err("piece belongs to a different value".into()))?;
        self.observers.touch(key.table, key.hash);
        Ok(())
    }
}
