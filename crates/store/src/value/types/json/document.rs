//! The large form of a document: a table of *containers*, each a large array or object.
//!
//! A container's children are in *slots*. A slot holds either a packed value of at most 4 KiB, a longer string,
//! or a reference to another container. A container's id is written as depth.serial:
//!
//! ```text
//! {"name":"a","rows":[{"id":1},{"id":2}, ..]}      0.0  object   name: "a"    rows: -> 1.0
//!                                                  1.0  array    {"id":1}  {"id":2}  ..
//! ```
//!
//! An array is stored like a Redis list and an object like a Redis hash, so both are copy-on-write. A change to
//! `rows[1].id` replaces one slot of container 1.0, and touches no ancestor.
//!
//! A member of an object has a *rank*, which records the order of insertion. A snapshot lists the slots by container
//! id, so a reference always precedes the slots of its container. Every prefix of a snapshot is thus a valid
//! document, and no input can form a cycle.
//!
//! ```text
//! snapshot   | the root's reference | record | record | ..
//! record     | container id (4 bytes) | slot |                            in an array
//!            | container id (4 bytes) | name | rank (8 bytes) | slot |    in an object
//! ```

use super::limits::DEPTH_MAX;
use super::packed::{self, LARGE_ARRAY, LARGE_OBJECT, PackedChildren, take_value};
use crate::fields::Fields;
use crate::key::KeyHasher;
use crate::long_list::LongList;
use crate::memory::class;
use crate::packed::{Element, Text};
use crate::relocation::{Relocate, Walk};
use crate::shared_map::SharedMap;
use crate::value::descriptor::{ElementSink, VISITED_ELEMENTS};
use crate::varint::{put_bytes, take_bytes, varint_len};
use quorate_base::error::Damaged;
use quorate_base::meter::{self, MeteredIterator};
use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

/// The size in bytes above which an array or object becomes a container.
const PACKED_BYTES_MAX: usize = if crate::SMALL_BLOCKS { 48 } else { 4 << 10 };

/// The low bits of a container's id, which hold its serial number. A container adds at least 9 bytes to the size
/// of its document, and 256 MiB / 9 is less than 2^25, so the numbers cannot run out.
const SERIAL_BITS: u32 = 25;

pub(super) const ROOT: u32 = 0;

/// The sizes in bytes of a container's id, and of a member's rank.
const ID_BYTES: usize = 4;
const RANK_BYTES: usize = 8;

/// A large JSON document.
#[derive(Clone)]
pub struct Document {
    containers: SharedMap<u32, Arc<Container>>,
    hasher: KeyHasher,
    /// The length of the document's snapshot in bytes.
    size: usize,
    /// The memory usage of the containers in bytes.
    heap: usize,
}

/// A large array or object.
#[derive(Clone)]
pub(super) enum Container {
    Array(LongList),
    /// The value of each field is a *rank*, which preserves the order of insertion, followed by the slot.
    Object {
        members: Fields,
        next_rank: u64,
    },
}

/// The address of a slot in its container.
#[derive(Clone, Copy)]
pub(super) enum SlotKey<'a> {
    Index(usize),
    Name(&'a [u8]),
}

impl SlotKey<'_> {
    /// Returns the length in bytes of the record for a slot with this key.
    fn record_len(self, slot: &[u8]) -> usize {
        let key = match self {
            SlotKey::Index(_) => 0,
            SlotKey::Name(name) => varint_len(name.len() as u64) + name.len() + RANK_BYTES,
        };
        ID_BYTES + key + slot.len()
    }
}

impl Default for Container {
    fn default() -> Container {
        Container::Array(LongList::new())
    }
}

impl Container {
    pub(super) fn len(&self) -> usize {
        match self {
            Container::Array(list) => list.len(),
            Container::Object { members, .. } => members.len(),
        }
    }

    pub(super) fn get(&self, key: SlotKey<'_>) -> Option<&[u8]> {
        match (self, key) {
            (Container::Array(list), SlotKey::Index(index)) => list.get(index).map(slot_of),
            (Container::Object { members, .. }, SlotKey::Name(name)) => {
                members.get(name).map(|field| split_rank(field.value).1)
            }
            _ => None,
        }
    }

    /// Returns the memory usage in bytes, without nested containers.
    pub(super) fn bytes(&self) -> usize {
        class(2 * size_of::<usize>() + size_of::<Container>())
            + match self {
                Container::Array(list) => list.bytes() - size_of::<LongList>(),
                Container::Object { members, .. } => members.bytes(),
            }
    }

    /// Visits the slots from the position `at`, each with its key and rank, until `visit` returns false.
    /// Returns the next position, if any.
    fn walk(&self, at: u32, visit: &mut dyn FnMut(SlotKey<'_>, u64, &[u8]) -> bool) -> Option<u32> {
        match self {
            Container::Array(list) => {
                let mut slots = (at as usize..).zip(list.range(at as usize..list.len()));
                let (last, _) =
                    slots.find(|(index, one)| !visit(SlotKey::Index(*index), 0, slot_of(*one)))?;
                (last + 1 < list.len()).then_some(last as u32 + 1)
            }
            Container::Object { members, .. } => members.walk(at, |field| {
                let (rank, slot) = split_rank(field.value);
                visit(SlotKey::Name(field.name), rank, slot)
            }),
        }
    }
}

pub(super) fn slot_of(element: Element<'_>) -> &[u8] {
    match element.text() {
        Text::Bytes(bytes) => bytes,
        Text::Digits(..) => unreachable!("a slot starts with a tag"),
    }
}

/// Splits the value of a member's field into its rank and its slot.
pub(super) fn split_rank(value: &[u8]) -> (u64, &[u8]) {
    let Some((rank, slot)) = value.split_first_chunk() else {
        unreachable!("every member has a rank")
    };
    (u64::from_le_bytes(*rank), slot)
}

/// Returns the id of the container to which a slot refers, if any.
pub(super) fn referent(slot: &[u8]) -> Option<u32> {
    match slot {
        [LARGE_ARRAY | LARGE_OBJECT, id @ ..] => id.try_into().ok().map(u32::from_le_bytes),
        _ => None,
    }
}

fn reference(id: u32, is_object: bool) -> Vec<u8> {
    [&[if is_object { LARGE_OBJECT } else { LARGE_ARRAY }][..], &id.to_le_bytes()].concat()
}

fn depth_of(id: u32) -> u32 {
    id >> SERIAL_BITS
}

impl Document {
    /// Creates a document without a root, into which pieces can be read.
    pub(super) fn new(hasher: KeyHasher) -> Document {
        Document { containers: SharedMap::default(), hasher, size: 0, heap: 0 }
    }

    /// Creates the document for a packed value. Returns `None` if the value should stay packed.
    pub(super) fn of(value: &[u8], hasher: KeyHasher) -> Option<Document> {
        let mut document = Document::new(hasher);
        let root = document.slot_for(value, 0);
        document.size += root.len();
        referent(&root).map(|_| document)
    }

    pub(super) fn size(&self) -> usize {
        self.size
    }

    pub(super) fn bytes(&self) -> usize {
        self.containers.bytes() + self.heap
    }

    pub(super) fn containers(&self) -> usize {
        self.containers.len()
    }

    pub(super) fn container(&self, id: u32) -> Option<&Container> {
        self.containers.get(&id).map(|container| &**container)
    }

    /// Replaces the value in a slot, or removes the slot if `value` is `None`.
    pub(super) fn replace(&mut self, id: u32, key: SlotKey<'_>, value: Option<&[u8]>) {
        let Some(old) = self.container(id).and_then(|container| container.get(key)) else {
            unreachable!("an edit belongs to an existing value")
        };
        let (old_len, nested) = (key.record_len(old), referent(old));
        self.size -= old_len;
        if let Some(nested) = nested {
            self.remove_container(nested);
        }
        let slot = value.map(|value| self.slot_for(value, depth_of(id) + 1));
        self.size += slot.as_ref().map_or(0, |slot| key.record_len(slot));
        self.edit(id, |container| match (container, key, slot) {
            (Container::Array(list), SlotKey::Index(at), Some(slot)) => {
                list.set(at, Element::new(&slot))
            }
            (Container::Array(list), SlotKey::Index(at), None) => list.remove(at..at + 1),
            (Container::Object { members, .. }, SlotKey::Name(name), Some(slot)) => {
                let rank = members.get(name).map_or(0, |field| split_rank(field.value).0);
                members.insert(name, &[&rank.to_le_bytes()[..], &slot].concat(), None);
            }
            (Container::Object { members, .. }, SlotKey::Name(name), None) => {
                _ = members.remove(name)
            }
            _ => unreachable!("the slot was just found"),
        });
    }

    /// Inserts children into an array before the index `at`, or at the end of an object. A member whose name
    /// the object already has is ignored.
    pub(super) fn insert(&mut self, id: u32, at: usize, children: PackedChildren<'_>) {
        let mut container = self.edit(id, std::mem::take);
        let behind = match &mut container {
            Container::Array(list) if at < list.len() => Some(list.split_off(at)),
            _ => None,
        };
        self.extend(&mut container, depth_of(id), children);
        if let (Container::Array(list), Some(behind)) = (&mut container, behind) {
            list.append(behind);
        }
        self.edit(id, |empty| *empty = container);
    }

    /// Removes the elements of an array that are outside `kept`.
    pub(super) fn trim(&mut self, id: u32, kept: Range<usize>) {
        let removed = self.edit(id, |container| match container {
            Container::Array(list) => [list.split_off(kept.end), list.cut(0..kept.start)],
            Container::Object { .. } => unreachable!("only an array is trimmed"),
        });
        removed.into_iter().for_each(|list| self.release(&Container::Array(list)));
    }

    /// Returns the slot for a packed value at the given depth. A large value is moved to new containers.
    fn slot_for<'v>(&mut self, value: &'v [u8], depth: u32) -> Cow<'v, [u8]> {
        // A container can need a hundred times the memory of its packed form. An exhausted request is undone,
        // so it creates no more of them.
        let is_large = value.len() > PACKED_BYTES_MAX && meter::has_room();
        let Some(children) = PackedChildren::of(value).filter(|_| is_large) else {
            return value.into();
        };
        let mut container = self.empty_container(children.has_names);
        self.extend(&mut container, depth, children);
        let id = self.unused_id(depth);
        self.add_container(id, container);
        reference(id, children.has_names).into()
    }

    /// Appends children to a container at the given depth.
    fn extend(&mut self, container: &mut Container, depth: u32, children: PackedChildren<'_>) {
        for (name, value) in children.metered() {
            let key = if children.has_names {
                SlotKey::Name(name)
            } else {
                SlotKey::Index(container.len())
            };
            if children.has_names && container.get(key).is_some() {
                continue;
            }
            let slot = self.slot_for(value, depth + 1);
            self.size += key.record_len(&slot);
            push(container, name, None, &slot);
        }
    }

    fn empty_container(&self, is_object: bool) -> Container {
        match is_object {
            true => Container::Object { members: Fields::new(self.hasher), next_rank: 0 },
            false => Container::default(),
        }
    }

    /// Returns the id after the highest one at this depth, or else the first that is free. It depends only on
    /// the ids in use, so a replica that has loaded a snapshot makes the same choice.
    fn unused_id(&self, depth: u32) -> u32 {
        let ids = depth << SERIAL_BITS..(depth + 1) << SERIAL_BITS;
        let next = self.containers.before(&ids.end).map_or(0, |(last, _)| last + 1).max(ids.start);
        let unused = (next..ids.end).chain(ids).find(|id| self.containers.get(id).is_none());
        unused.unwrap_or_else(|| unreachable!("a document is too small to use all ids"))
    }

    fn add_container(&mut self, id: u32, container: Container) {
        self.heap += container.bytes();
        self.containers.insert(id, Arc::new(container));
    }

    fn remove_container(&mut self, id: u32) {
        let Some(container) = self.containers.remove(&id) else {
            unreachable!("a reference has its container")
        };
        self.heap -= container.bytes();
        self.release(&container);
    }

    /// Deducts the slots of a removed container from the size, and removes their containers.
    fn release(&mut self, container: &Container) {
        container.walk(0, &mut |key, _, slot| {
            self.size -= key.record_len(slot);
            if let Some(nested) = referent(slot) {
                self.remove_container(nested);
            }
            true
        });
    }

    fn edit<R>(&mut self, id: u32, change: impl FnOnce(&mut Container) -> R) -> R {
        let result = self.containers.edit(&id, |container| {
            self.heap -= container.bytes();
            let result = change(Arc::make_mut(container));
            self.heap += container.bytes();
            result
        });
        result.unwrap_or_else(|| unreachable!("a reference has its container"))
    }

    /// Visits the slots from the position `at`, each with the id of its container, until `visit` returns false.
    /// Returns the next position, if any. A position is `1 + (id << 32 | offset)`, and 0 is the start.
    fn walk(
        &self,
        at: u64,
        mut visit: impl FnMut(u32, SlotKey<'_>, u64, &[u8]) -> bool,
    ) -> Option<u64> {
        let at = at.saturating_sub(1);
        let (mut inner, mut has_room) = (at as u32, true);
        for (id, container) in self.containers.from(&((at >> 32) as u32)) {
            let stop = match has_room {
                true => container.walk(std::mem::take(&mut inner), &mut |key, rank, slot| {
                    has_room = visit(*id, key, rank, slot);
                    has_room
                }),
                // A piece must not be empty.
                false => (container.len() > 0).then_some(0),
            };
            if let Some(inner) = stop {
                return Some(1 + (u64::from(*id) << 32 | u64::from(inner)));
            }
        }
        None
    }

    fn root_slot(&self) -> Vec<u8> {
        let root = self.container(ROOT);
        root.map(|root| reference(ROOT, matches!(root, Container::Object { .. })))
            .unwrap_or_default()
    }

    /// Appends records of the snapshot, from the position `at`. Returns the next position, if any.
    pub(super) fn write_piece(&self, at: u64, budget: usize, out: &mut Vec<u8>) -> Option<u64> {
        let end = out.len().saturating_add(budget);
        if at == 0 {
            out.extend(self.root_slot());
        }
        self.walk(at, |id, key, rank, slot| {
            out.extend_from_slice(&id.to_le_bytes());
            if let SlotKey::Name(name) = key {
                put_bytes(out, name);
                out.extend_from_slice(&rank.to_le_bytes());
            }
            out.extend_from_slice(slot);
            out.len() < end
        })
    }

    /// Validates the next records of a snapshot, and adds them.
    pub(super) fn read_piece(&mut self, mut piece: &[u8]) -> Result<(), Damaged> {
        const INVALID: &str = "invalid piece of a JSON document";
        if self.containers() == 0 {
            let root = take_value(&mut piece)
                .filter(|root| referent(root) == Some(ROOT))
                .ok_or(INVALID)?;
            self.admit(root, 0)?;
            self.size += root.len();
        }
        while let Some((id, mut rest)) = piece.split_first_chunk() {
            let id = u32::from_le_bytes(*id);
            let container = self.container(id).ok_or(INVALID)?;
            let (mut key, mut name, mut rank) = (SlotKey::Index(container.len()), &[][..], None);
            if let Container::Object { .. } = container {
                name = take_bytes(&mut rest)
                    .filter(|name| str::from_utf8(name).is_ok())
                    .ok_or(INVALID)?;
                rank = Some(split_rank(rest.split_off(..RANK_BYTES).ok_or(INVALID)?).0);
                key = SlotKey::Name(name);
            }
            let slot =
                take_value(&mut rest).filter(|_| container.get(key).is_none()).ok_or(INVALID)?;
            self.admit(slot, depth_of(id) + 1)?;
            self.size += key.record_len(slot);
            self.edit(id, |container| push(container, name, rank, slot));
            piece = rest;
        }
        if piece.is_empty() { Ok(()) } else { Err(INVALID.into()) }
    }

    /// Validates a slot at the given depth. Creates the container of a reference.
    fn admit(&mut self, slot: &[u8], depth: u32) -> Result<(), Damaged> {
        let levels = DEPTH_MAX - depth as usize;
        let Some(id) = referent(slot) else { return packed::check(slot, levels) };
        if levels == 0 || depth_of(id) != depth || self.container(id).is_some() {
            return Err("invalid reference in a JSON document".into());
        }
        self.add_container(id, self.empty_container(slot[0] == LARGE_OBJECT));
        Ok(())
    }

    /// Visits some slots for a digest. It omits the ranks, and so misses the order of members. Ranks can differ
    /// between replicas, because loading a snapshot recomputes `next_rank`.
    pub(super) fn visit_slots(&self, at: u64, show: ElementSink<'_>) -> Option<u64> {
        if at == 0 {
            show(&self.root_slot());
        }
        let (mut line, mut visited) = (Vec::new(), 0);
        self.walk(at, |id, key, _, slot| {
            line.clear();
            line.extend_from_slice(&id.to_le_bytes());
            match key {
                SlotKey::Index(index) => line.extend_from_slice(&index.to_le_bytes()),
                SlotKey::Name(name) => put_bytes(&mut line, name),
            }
            line.extend_from_slice(slot);
            show(&line);
            visited += 1 + line.len() / 256;
            visited < VISITED_ELEMENTS
        })
    }

    /// Frees a block of containers. The size limit of a document bounds that work to a few milliseconds.
    pub(super) fn shrink(&mut self) -> bool {
        self.containers.shrink(&mut 1)
    }
}

/// Appends a slot to an array, or adds it to an object. A member without a rank becomes the last.
fn push(container: &mut Container, name: &[u8], rank: Option<u64>, slot: &[u8]) {
    match container {
        Container::Array(list) => list.push_back(Element::new(slot)),
        Container::Object { members, next_rank } => {
            let rank = rank.unwrap_or(*next_rank);
            *next_rank = rank.saturating_add(1).max(*next_rank);
            members.insert(name, &[&rank.to_le_bytes(), slot].concat(), None);
        }
    }
}

impl Relocate for Document {
    fn relocate(&mut self, walk: &mut Walk) {
        self.containers.relocate(walk);
    }
}

impl Relocate for Container {
    fn relocate(&mut self, walk: &mut Walk) {
        match self {
            Container::Array(list) => list.relocate(walk),
            Container::Object { members, .. } => members.relocate(walk),
        }
    }
}
