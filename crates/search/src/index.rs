//! One index in one partition: its segments, and the keys that they do not reflect yet.
//!
//! Each key that the index covers is in one of three states:
//!
//! | State | Meaning |
//! | --- | --- |
//! | Indexed | One live document reflects the key's stored value. |
//! | Marked | The key has changed, and waits in a queue. It has no live document. |
//! | Unknown | The key is no document, or the *backfill* has not reached it. |
//!
//! The backfill is a scan of the table, with which a new index finds the existing keys.
//!
//! A dead document keeps its memory until its segment is dropped. Once half of a segment is dead, *compaction* indexes
//! its live keys again, which moves them to the newest segment.

use crate::doc_set::{DocId, DocSet};
use crate::document::SourceDocument;
use crate::error::shown;
use crate::schema::IndexSchema;
use crate::segment::{Column, DocSegment};
use crate::steps::SliceSteps;
use hashbrown::HashTable;
use quorate_base::ids::{Millis, TableIndex};
use quorate_base::meter;
use quorate_base::rules::{Rule, enabled, limit};
use quorate_base::slots::{SLOTS, SlotRange};
use quorate_store::tables::{ItemRef, KeyHasher, Keyspace, slot_in};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::sync::Arc;

/// The number of hash tables for the keys. Each grows by itself, which keeps that pause short.
const SHARDS: usize = 64;

/// The cells of the table that one step of a backfill visits.
const BACKFILL_CELLS: usize = 16;

/// The size in bytes below which the newest segment is not worth compacting.
const COMPACTED_BYTES_MIN: usize = 64 << 10;

/// The free memory in bytes that a backfill or a compaction needs to continue.
const SPARE_BYTES: isize = 1 << 20;

/// The time at which stored items are read. Nothing has expired by then, so an entry does not depend on a clock.
const TIMELESS: Millis = Millis(0);

/// The expiry of a document that has none.
pub(crate) const NEVER: Millis = Millis(u64::MAX);

#[derive(Debug)]
pub(crate) struct SearchIndex {
    pub schema: Arc<IndexSchema>,
    hasher: KeyHasher,
    /// The segments, in order of id.
    pub parts: Vec<Part>,
    next_id: u64,
    /// The indexed and the marked keys, by ranges of slots.
    keys: Vec<HashTable<KeyEntry>>,
    /// The hash and the name of each marked key, oldest first.
    marks: VecDeque<(u64, SmallVec<u8, 32>)>,
    /// The number of marks that have left the queue.
    marks_done: u64,
    backfill: Option<Backfill>,
    /// Whether a segment may need compaction.
    has_garbage: bool,
    failures: u64,
    last_failure: Option<(String, String)>,
}

/// A segment, and which of its documents are live in this partition.
#[derive(Debug)]
pub(crate) struct Part {
    /// A number that is higher than that of all earlier segments of the index.
    pub id: u64,
    pub segment: Arc<DocSegment>,
    pub live: DocSet,
    pub live_docs: usize,
    live_bytes: usize,
    /// The sum of the live documents' lengths.
    pub live_length: f64,
    /// No live document expires before this time.
    pub earliest_expiry: Millis,
    /// The memory usage of a segment that takes no more documents.
    sealed_bytes: Option<usize>,
}

#[derive(Clone, Copy, Debug)]
struct KeyEntry {
    hash: u64,
    place: EntryPlace,
}

/// Where a key's name is stored: a segment's id and a document, or the position of a mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct EntryPlace(u64);

#[derive(Clone, Copy, Debug, Default)]
struct Backfill {
    cursor: u64,
    visited: usize,
    /// Whether a key could not be indexed for lack of memory.
    is_starved: bool,
}

/// The figures of one index, in one partition or summed over several.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct IndexStatistics {
    /// The number of documents. An expired document counts until its key is removed.
    pub documents: u64,
    /// The memory usage in bytes.
    pub bytes: u64,
    /// The part of `bytes` that holds vectors.
    pub vector_bytes: u64,
    /// The number of terms. A term counts once in each segment.
    pub terms: u64,
    /// The number of occurrences of terms. A dead document counts until its segment is compacted.
    pub records: u64,
    /// The number of keys in the table.
    pub keys: u64,
    /// The number of keys that a backfill has yet to visit. It is at least 1 during a backfill.
    pub keys_left: u64,
    /// How often a document has been left out because of an invalid value.
    pub failures: u64,
    /// The key and the error of the last such document.
    pub last_failure: Option<(String, String)>,
}

impl IndexStatistics {
    /// Adds the figures of another partition.
    pub fn add(&mut self, other: IndexStatistics) {
        for (own, more) in [
            (&mut self.documents, other.documents),
            (&mut self.bytes, other.bytes),
            (&mut self.vector_bytes, other.vector_bytes),
            (&mut self.terms, other.terms),
            (&mut self.records, other.records),
            (&mut self.keys, other.keys),
            (&mut self.keys_left, other.keys_left),
            (&mut self.failures, other.failures),
        ] {
            *own = own.saturating_add(more);
        }
        self.last_failure = self.last_failure.take().or(other.last_failure);
    }

    /// Returns the share of the table that has been indexed, from 0 to 1.
    pub fn progress(&self) -> f64 {
        1.0 - self.keys_left as f64 / self.keys.max(self.keys_left).max(1) as f64
    }
}

impl EntryPlace {
    const MARK: u64 = 1 << 63;

    fn of_doc(part: u64, doc: DocId) -> EntryPlace {
        EntryPlace(part << DocId::BITS | u64::from(doc))
    }

    fn doc(self) -> Option<(u64, DocId)> {
        (self.0 & EntryPlace::MARK == 0).then_some((self.0 >> DocId::BITS, self.0 as DocId))
    }
}

impl Part {
    fn new(id: u64, segment: Arc<DocSegment>) -> Part {
        let (live, earliest_expiry) = (DocSet::default(), NEVER);
        Part {
            id,
            segment,
            live,
            live_docs: 0,
            live_bytes: 0,
            live_length: 0.0,
            earliest_expiry,
            sealed_bytes: None,
        }
    }

    fn revive(&mut self, doc: DocId) {
        let info = &self.segment.docs[usize::from(doc)];
        self.live.insert(doc);
        self.live_docs += 1;
        self.live_bytes += info.bytes as usize;
        self.live_length += f64::from(info.length);
    }

    fn kill(&mut self, doc: DocId) {
        let info = &self.segment.docs[usize::from(doc)];
        self.live.remove(doc);
        self.live_docs -= 1;
        self.live_bytes -= info.bytes as usize;
        self.live_length -= f64::from(info.length);
    }

    fn seal(&mut self) {
        if self.sealed_bytes.is_none() {
            Arc::get_mut(&mut self.segment).into_iter().for_each(DocSegment::shrink_to_fit);
            self.sealed_bytes = Some(self.segment.bytes());
        }
    }

    fn needs_compaction(&self) -> bool {
        let total = self.segment.content_bytes;
        self.live_docs == 0
            || self.live_bytes * 2 < total
                && (self.sealed_bytes.is_some() || total >= COMPACTED_BYTES_MIN)
    }
}

fn position_of(parts: &[Part], id: u64) -> usize {
    let Ok(at) = parts.binary_search_by_key(&id, |part| part.id) else {
        unreachable!("a segment is dropped only after its last document")
    };
    at
}

fn shard_of(hash: u64) -> usize {
    usize::from(slot_in(hash)) * SHARDS / usize::from(SLOTS)
}

impl SearchIndex {
    /// Creates an index without documents, which needs no backfill.
    pub(crate) fn empty(schema: Arc<IndexSchema>, hasher: KeyHasher) -> SearchIndex {
        SearchIndex {
            schema,
            hasher,
            parts: Vec::new(),
            next_id: 0,
            keys: vec![HashTable::new(); SHARDS],
            marks: VecDeque::new(),
            marks_done: 0,
            backfill: None,
            has_garbage: false,
            failures: 0,
            last_failure: None,
        }
    }

    /// Starts a backfill, or starts it again. The documents that are indexed already stay.
    pub(crate) fn restart_backfill(&mut self) {
        self.backfill = Some(Backfill::default());
    }

    /// Returns whether every document is indexed or marked.
    pub(crate) fn is_complete(&self) -> bool {
        self.backfill.is_none() || !enabled(Rule::SearchesWaitForBackfills)
    }

    /// Returns whether the index is incomplete because the node lacks memory.
    pub(crate) fn is_starved(&self) -> bool {
        self.backfill.is_some_and(|backfill| backfill.is_starved || meter::free() < SPARE_BYTES)
    }

    /// Returns whether [`SearchIndex::catch_up`] or [`SearchIndex::compact`] has work that it can do now.
    pub(crate) fn has_work(&self) -> bool {
        let can_backfill = self.backfill.is_some_and(|backfill| !backfill.is_starved);
        !self.marks.is_empty() || (can_backfill || self.has_garbage) && meter::free() >= SPARE_BYTES
    }

    /// Returns whether any changed keys wait to be indexed.
    pub(crate) fn has_marks(&self) -> bool {
        !self.marks.is_empty()
    }

    /// Lets a starved backfill try again.
    pub(crate) fn retry(&mut self) {
        self.backfill.iter_mut().for_each(|backfill| backfill.is_starved = false);
    }

    /// Returns the position of the segment with a key's live document, and the document.
    pub(crate) fn find(&self, key: &[u8]) -> Option<(usize, DocId)> {
        let (id, doc) = self.place_of(self.hasher.hash(key), key)?.doc()?;
        Some((position_of(&self.parts, id), doc))
    }

    /// Records that a key is about to change.
    pub(crate) fn mark(&mut self, key: &[u8]) {
        let hash = self.hasher.hash(key);
        let mark = EntryPlace(EntryPlace::MARK | (self.marks_done + self.marks.len() as u64));
        match self.place_of(hash, key) {
            Some(place) => {
                let Some((id, doc)) = place.doc() else { return };
                let at = position_of(&self.parts, id);
                self.parts[at].kill(doc);
                self.has_garbage |= self.parts[at].needs_compaction();
                self.replace(hash, place, Some(mark));
            }
            None => self.insert(KeyEntry { hash, place: mark }),
        }
        self.marks.push_back((hash, key.into()));
    }

    /// Indexes all marked keys, and then continues any backfill until the slice ends.
    ///
    /// The marks do not wait for a later slice. Their work is proportional to that of the writes, so a fast writer is
    /// slowed down instead of leaving queries ever further behind.
    pub(crate) fn catch_up(
        &mut self,
        keyspace: &Keyspace,
        table: TableIndex,
        steps: &mut SliceSteps,
    ) {
        // Moving one document for each mark is enough to keep up with the garbage.
        for _ in 0..self.marks.len() {
            self.compact_one();
        }
        self.index_marked(keyspace, table, steps);
        while let Some(Backfill { cursor, mut visited, .. }) = self.backfill
            && !steps.should_pause()
            && !self.is_starved()
        {
            let cursor = keyspace.scan(table, cursor, limit(BACKFILL_CELLS, 2), &mut |item| {
                visited += 1;
                steps.add(8);
                if self.schema.covers(item.key())
                    && self.place_of(self.hasher.hash(item.key()), item.key()).is_none()
                {
                    self.mark(item.key());
                }
            });
            steps.add(4);
            self.backfill =
                (cursor != 0).then_some(Backfill { cursor, visited, is_starved: false });
            self.index_marked(keyspace, table, steps);
        }
    }

    /// Compacts segments until the slice ends.
    pub(crate) fn compact(
        &mut self,
        keyspace: &Keyspace,
        table: TableIndex,
        steps: &mut SliceSteps,
    ) {
        while !steps.should_pause() && self.compact_one() {
            steps.add(20 + self.parts.len());
            self.index_marked(keyspace, table, steps);
        }
    }

    /// Adds an item as it is at the time `now`, to an index that serves only one query and is never marked.
    pub(crate) fn add_temporarily(
        &mut self,
        item: ItemRef<'_>,
        now: Millis,
        steps: &mut SliceSteps,
    ) {
        self.add(item, now, steps);
    }

    /// Moves the keys in some slots to a new index. Both then share the segments.
    pub(crate) fn split_off(&mut self, slots: SlotRange) -> SearchIndex {
        let (marks, mut other) =
            (self.take_marks(), SearchIndex::empty(self.schema.clone(), self.hasher));
        self.parts.iter_mut().for_each(Part::seal);
        other.parts = Vec::from_iter(self.parts.iter().map(|part| Part {
            earliest_expiry: part.earliest_expiry,
            sealed_bytes: part.sealed_bytes,
            ..Part::new(part.id, part.segment.clone())
        }));
        for (own, theirs) in self.keys.iter_mut().zip(&mut other.keys) {
            let is_moved = |entry: &KeyEntry| slots.contains(slot_in(entry.hash));
            if own.iter().all(is_moved) {
                std::mem::swap(own, theirs);
            }
            for entry in own.extract_if(|entry| is_moved(entry)) {
                theirs.insert_unique(entry.hash, entry, |entry| entry.hash);
            }
            for (id, doc) in theirs.iter().filter_map(|entry| entry.place.doc()) {
                let at = position_of(&self.parts, id);
                self.parts[at].kill(doc);
                other.parts[at].revive(doc);
            }
        }
        for (hash, key) in marks {
            if !slots.contains(slot_in(hash)) {
                self.mark(&key);
            } else if enabled(Rule::SplitsKeepMarks) {
                other.mark(&key);
            }
        }
        // A cursor is of no use in a table that is assembled from several.
        other.backfill = self.backfill.map(|_| Backfill::default());
        (other.next_id, other.has_garbage, self.has_garbage) = (self.next_id, true, true);
        other
    }

    /// Adds the keys of an index with the same definition, over other slots.
    pub(crate) fn absorb(&mut self, mut other: SearchIndex) {
        let (marks, first) = (other.take_marks(), self.next_id);
        self.parts.iter_mut().for_each(Part::seal);
        for (own, mut theirs) in self.keys.iter_mut().zip(other.keys) {
            for entry in &mut theirs {
                let Some((id, doc)) = entry.place.doc() else { continue };
                entry.place = EntryPlace::of_doc(first + position_of(&other.parts, id) as u64, doc);
            }
            if own.len() < theirs.len() {
                std::mem::swap(own, &mut theirs);
            }
            theirs
                .into_iter()
                .for_each(|entry| _ = own.insert_unique(entry.hash, entry, |entry| entry.hash));
        }
        self.next_id += other.parts.len() as u64;
        self.parts.extend((first..).zip(other.parts).map(|(id, part)| Part { id, ..part }));
        marks.iter().for_each(|(_, key)| self.mark(key));
        self.backfill = self.backfill.or(other.backfill).map(|_| Backfill::default());
        self.has_garbage = true;
    }

    /// Frees a part of an index that has been dropped. Returns false if nothing is left.
    pub(crate) fn free_some(&mut self) -> bool {
        self.keys.pop().is_some() || self.parts.pop().is_some()
    }

    /// Returns the approximate memory usage in bytes. A shared segment counts in equal shares.
    pub(crate) fn bytes(&self) -> usize {
        let segments = self.parts.iter().map(|part| {
            part.sealed_bytes.unwrap_or_else(|| part.segment.bytes())
                / Arc::strong_count(&part.segment)
        });
        let keys = self.keys.iter().map(|shard| size_of_val(shard) + shard.allocation_size());
        segments.chain(keys).sum::<usize>()
            + self.marks.capacity() * size_of::<(u64, SmallVec<u8, 32>)>()
    }

    /// Returns the figures of the index, whose table has this many keys.
    pub(crate) fn statistics(&self, keys: usize) -> IndexStatistics {
        let mut all = IndexStatistics {
            bytes: self.bytes() as u64,
            keys: keys as u64,
            keys_left: self
                .backfill
                .map_or(0, |backfill| keys.saturating_sub(backfill.visited).max(1) as u64),
            failures: self.failures,
            last_failure: self.last_failure.clone(),
            ..IndexStatistics::default()
        };
        for Part { segment, live_docs, live, .. } in &self.parts {
            let (terms, records) = segment.words.counts();
            all.documents += (live_docs - live.count_shared(&segment.rejected)) as u64;
            (all.terms, all.records) = (all.terms + terms as u64, all.records + records as u64);
            for column in &segment.columns {
                match column {
                    Column::Tags(tags) => all.records += tags.counts().1 as u64,
                    Column::Numbers { docs, .. } | Column::Points { docs, .. } => {
                        all.records += docs.len() as u64
                    }
                    Column::Vectors { elements, .. } => {
                        all.vector_bytes += size_of_val(&elements[..]) as u64
                    }
                    Column::Empty => {}
                }
            }
        }
        all
    }

    fn place_of(&self, hash: u64, key: &[u8]) -> Option<EntryPlace> {
        let name = |place: EntryPlace| match place.doc() {
            Some((id, doc)) => self.parts[position_of(&self.parts, id)].segment.key(doc),
            None => &self.marks[((place.0 & !EntryPlace::MARK) - self.marks_done) as usize].1,
        };
        let is_it = |entry: &KeyEntry| entry.hash == hash && name(entry.place) == key;
        self.keys[shard_of(hash)].find(hash, is_it).map(|entry| entry.place)
    }

    fn insert(&mut self, entry: KeyEntry) {
        self.keys[shard_of(entry.hash)].insert_unique(entry.hash, entry, |entry| entry.hash);
    }

    /// Changes the place of the key that is at `old`, or makes it unknown.
    fn replace(&mut self, hash: u64, old: EntryPlace, new: Option<EntryPlace>) {
        let shard = &mut self.keys[shard_of(hash)];
        let Ok(mut entry) = shard.find_entry(hash, |entry| entry.place == old) else {
            unreachable!("every live document and every mark has an entry")
        };
        match new {
            Some(place) => entry.get_mut().place = place,
            None => drop(entry.remove()),
        }
        if shard.len() * 8 < shard.capacity() {
            shard.shrink_to(shard.len() * 2, |entry| entry.hash);
        }
    }

    fn index_marked(&mut self, keyspace: &Keyspace, table: TableIndex, steps: &mut SliceSteps) {
        while let Some((hash, key)) = self.marks.pop_front() {
            let mark = EntryPlace(EntryPlace::MARK | self.marks_done);
            self.marks_done += 1;
            let place =
                keyspace.item(table, hash, &key).and_then(|item| self.add(item, TIMELESS, steps));
            self.replace(hash, mark, place);
            steps.add(20);
        }
        self.marks.shrink_to(1 << 8);
    }

    /// Makes all marked keys unknown, and returns them.
    fn take_marks(&mut self) -> VecDeque<(u64, SmallVec<u8, 32>)> {
        let marks = std::mem::take(&mut self.marks);
        for (hash, _) in &marks {
            self.replace(*hash, EntryPlace(EntryPlace::MARK | self.marks_done), None);
            self.marks_done += 1;
        }
        marks
    }

    /// Adds an item as it is at the time `now`, if it is a document of this index. Returns its place.
    fn add(
        &mut self,
        item: ItemRef<'_>,
        now: Millis,
        steps: &mut SliceSteps,
    ) -> Option<EntryPlace> {
        let document = SourceDocument::of(item, &self.schema, now)?;
        // The expiry of a field can make a rejected hash acceptable, so queries must know about it.
        let may_change = item.earliest_expiry() != item.expires();
        let passes = document.passes(item.key(), &self.schema, steps);
        if passes == Ok(false) && !may_change {
            return None;
        }
        if self.parts.last().is_none_or(|part| part.sealed_bytes.is_some()) {
            self.parts.push(Part::new(
                self.next_id,
                Arc::new(DocSegment::new(&self.schema, self.hasher)),
            ));
            self.next_id += 1;
        }
        let last = self.parts.len() - 1;
        let part = &mut self.parts[last];
        let Some(segment) = Arc::get_mut(&mut part.segment) else {
            unreachable!("only sealed segments are shared")
        };
        let (doc, added) =
            segment.add(item, (passes == Ok(true)).then_some(document), &self.schema, steps);
        let is_live = match passes.and(added) {
            Ok(()) => true,
            // The key is now unknown, so only another backfill can complete the index.
            Err(error) if error.is_exhausted() => {
                self.backfill = Some(Backfill { is_starved: true, ..Backfill::default() });
                false
            }
            Err(error) => {
                (self.failures, self.last_failure) =
                    (self.failures + 1, Some((shown(item.key()), error.0)));
                may_change
            }
        };
        if is_live {
            part.revive(doc);
            part.earliest_expiry =
                part.earliest_expiry.min(item.earliest_expiry().unwrap_or(NEVER));
        }
        if part.segment.is_full() {
            part.seal();
        }
        self.has_garbage |= part.needs_compaction();
        is_live.then(|| EntryPlace::of_doc(part.id, doc))
    }

    /// Drops a segment without live documents, or marks one key of a segment that is mostly dead. Returns false if
    /// there is neither.
    fn compact_one(&mut self) -> bool {
        if !self.has_garbage {
            return false;
        }
        if let Some(at) = self.parts.iter().position(|part| part.live_docs == 0) {
            self.parts.remove(at);
            return true;
        }
        let Some(part) = self.parts.iter_mut().find(|part| part.needs_compaction()) else {
            self.has_garbage = false;
            return false;
        };
        let Some(doc) = part.live.iter().next().filter(|_| meter::free() >= SPARE_BYTES) else {
            return false;
        };
        part.seal();
        let segment = part.segment.clone();
        self.mark(segment.key(doc));
        true
    }
}
