//! The changes that one command makes to a document.
//!
//! A command first collects [`JsonEdits`] while it reads the document. Collecting checks the limits, so applying
//! cannot fail. All locations refer to the document before the command. For example, removing the elements 0 and
//! 1 of `[a,b,c]` leaves `[c]`.

use super::document::{Container, Document, ROOT, SlotKey, referent};
use super::limits::{
    DEPTH_MAX, DOCUMENT_BYTES_MAX, EDITS_MAX, JsonError, WorkBudget, make_room, reserve,
};
use super::node::{JsonNode, Location};
use super::packed::{self, PackedChildren, PackedJson};
use crate::key::KeyHasher;
use quorate_base::meter::{self, MeteredIterator};
use std::borrow::Cow;
use std::ops::Range;

/// A change to the value at one location.
#[derive(Debug)]
pub struct JsonEdit<'v>(EditKind<'v>);

#[derive(Debug)]
enum EditKind<'v> {
    Replace(Cow<'v, [u8]>),
    Remove,
    /// Inserts packed children before the child with this index, or at the end if there is none.
    Insert(usize, Cow<'v, [u8]>, bool),
    Trim(Range<usize>),
}

impl<'v> JsonEdit<'v> {
    /// Removes the value from its parent.
    pub const REMOVE: JsonEdit<'static> = JsonEdit(EditKind::Remove);

    /// Replaces the value by one that several edits may share.
    pub fn copy(value: &'v PackedJson) -> JsonEdit<'v> {
        JsonEdit(EditKind::Replace(Cow::Borrowed(&value.0)))
    }

    /// Replaces the value.
    pub fn replace(value: PackedJson) -> JsonEdit<'v> {
        JsonEdit(EditKind::Replace(Cow::Owned(value.0)))
    }

    /// Inserts elements into an array, before the one at `index`.
    pub fn insert(index: usize, elements: &[PackedJson]) -> JsonEdit<'v> {
        let elements: Vec<&[u8]> = elements.iter().map(|element| &element.0[..]).collect();
        JsonEdit(EditKind::Insert(index, elements.concat().into(), false))
    }

    /// Adds a member to an object that has none of this name.
    pub fn add_member(name: &str, value: &PackedJson) -> JsonEdit<'v> {
        let mut member = Vec::with_capacity(name.len() + value.size() + 4);
        packed::put_member(&mut member, name.as_bytes(), &value.0);
        JsonEdit(EditKind::Insert(usize::MAX, member.into(), true))
    }

    /// Removes the elements of an array that are outside `kept`, which must be within the array.
    pub fn trim(kept: Range<usize>) -> JsonEdit<'v> {
        JsonEdit(EditKind::Trim(kept))
    }
}

type Located<'v> = (Location, EditKind<'v>);

/// The edits of one command.
#[derive(Debug)]
pub struct JsonEdits<'v> {
    all: Vec<Located<'v>>,
    /// The size of the document, and the bytes that the edits add to it.
    size: usize,
    added: usize,
}

impl<'v> JsonEdits<'v> {
    /// Starts the edits for a document of `size` bytes.
    pub fn new(size: usize) -> JsonEdits<'v> {
        JsonEdits { all: Vec::new(), size, added: 0 }
    }

    /// Adds an edit.
    ///
    /// # Errors
    /// Fails if the document or the command would exceed a limit.
    pub fn push(
        &mut self,
        location: &Location,
        edit: JsonEdit<'v>,
        budget: &mut WorkBudget,
    ) -> Result<(), JsonError> {
        let (bytes, levels) = match &edit.0 {
            EditKind::Replace(value) => (value.len(), packed::depth(value)),
            EditKind::Insert(_, children, has_names) => {
                let depths = PackedChildren { rest: children, has_names: *has_names }
                    .map(|(_, one)| packed::depth(one));
                (children.len(), 1 + depths.max().unwrap_or(0))
            }
            EditKind::Remove | EditKind::Trim(_) => (0, 0),
        };
        self.added += bytes;
        budget.spend(bytes / 32 + location.steps.len() / 4)?;
        if location.depth + levels > DEPTH_MAX {
            return Err(JsonError::TooDeep);
        } else if bytes > 0 && self.size + self.added > DOCUMENT_BYTES_MAX {
            return Err(JsonError::TooLarge);
        } else if self.all.len() == EDITS_MAX {
            return Err(JsonError::TooManyEdits);
        }
        // The added bytes are copied once into a slot, and once more into a container.
        reserve(2 * self.added + location.steps.len())?;
        make_room(&mut self.all, 1)?;
        self.all.push((location.clone(), edit.0));
        Ok(())
    }

    /// Adds the edits that merge `patch` into `target`, as RFC 7396 defines. A member whose value is `null`
    /// removes the target's member.
    pub fn merge(
        &mut self,
        (target, location): (JsonNode<'_>, &Location),
        patch: &PackedJson,
        budget: &mut WorkBudget,
    ) -> Result<(), JsonError> {
        self.merge_packed(target, location, &patch.0, budget)
    }

    fn merge_packed(
        &mut self,
        target: JsonNode<'_>,
        location: &Location,
        patch: &[u8],
        budget: &mut WorkBudget,
    ) -> Result<(), JsonError> {
        let mut bytes = Vec::new();
        let (JsonNode::Object(object), Some(members)) = (target, members_of(patch)) else {
            budget.spend_bytes(patch.len())?;
            put_without_nulls(patch, &mut bytes);
            return self.push(location, JsonEdit(EditKind::Replace(bytes.into())), budget);
        };
        for (name, value) in members {
            budget.spend_bytes(location.steps.len())?;
            match (object.member(name, budget)?, value) {
                (None, [packed::NULL]) => {}
                (None, _) => {
                    budget.spend_bytes(value.len())?;
                    packed::put_member(&mut bytes, name, &[]);
                    put_without_nulls(value, &mut bytes);
                }
                (Some(child), [packed::NULL]) => {
                    self.push(&location.of_child(&child), JsonEdit::REMOVE, budget)?
                }
                (Some(child), _) => {
                    self.merge_packed(child.value, &location.of_child(&child), value, budget)?
                }
            }
        }
        match bytes.is_empty() {
            true => Ok(()),
            false => self.push(
                location,
                JsonEdit(EditKind::Insert(usize::MAX, bytes.into(), true)),
                budget,
            ),
        }
    }

    /// Orders the edits, and returns their number. Only the first edit of each value counts, and none within a
    /// value that is replaced or removed.
    pub fn finish(&mut self) -> usize {
        self.all.sort_by(|(one, _), (other, _)| one.cmp(other));
        self.all.dedup_by(|(later, _), (earlier, edit)| match edit {
            EditKind::Replace(_) | EditKind::Remove => later.steps.starts_with(&earlier.steps),
            EditKind::Insert(..) | EditKind::Trim(_) => later == earlier,
        });
        self.all.len()
    }

    /// Returns the new document if the [finished](JsonEdits::finish) edits replace all of it. They must then not
    /// be applied.
    pub fn new_root(&self) -> Option<PackedJson> {
        match self.all.first()? {
            (location, EditKind::Replace(value)) if location.depth == 0 => {
                Some(PackedJson(value.to_vec()))
            }
            _ => None,
        }
    }

    /// Applies the finished edits to a packed document. Returns its large form, if it now needs one.
    pub fn apply_to_packed(&self, document: &mut Vec<u8>, hasher: KeyHasher) -> Option<Document> {
        let mut edited = Vec::with_capacity(document.len() + self.added);
        rewrite(document, &self.all, 0, &mut edited);
        *document = edited;
        Document::of(document, hasher)
    }

    /// Applies the finished edits to a large document.
    pub fn apply_to_large(&self, document: &mut Document) {
        apply(document, ROOT, &self.all, 0);
    }
}

fn members_of(value: &[u8]) -> Option<PackedChildren<'_>> {
    PackedChildren::of(value).filter(|children| children.has_names)
}

/// Appends a patch as it would be merged into `{}`.
fn put_without_nulls(patch: &[u8], out: &mut Vec<u8>) {
    let Some(members) = members_of(patch) else { return out.extend_from_slice(patch) };
    let start = packed::begin(out, packed::OBJECT);
    for (name, value) in members.filter(|(_, value)| *value != [packed::NULL]) {
        packed::put_member(out, name, &[]);
        put_without_nulls(value, out);
    }
    packed::end(out, start);
}

/// Separates a value's own edit from those of its descendants. The value's location has `at` bytes.
fn split_own<'e, 'v>(
    edits: &'e [Located<'v>],
    at: usize,
) -> (Option<&'e EditKind<'v>>, &'e [Located<'v>]) {
    match edits {
        [(location, own), nested @ ..] if location.steps.len() == at => (Some(own), nested),
        _ => (None, edits),
    }
}

/// Groups the edits of a value's descendants by child. Yields each child's key, the length of its location, and
/// its edits.
fn by_child<'e, 'v>(
    edits: &'e [Located<'v>],
    at: usize,
    has_names: bool,
) -> impl DoubleEndedIterator<Item = (SlotKey<'e>, usize, &'e [Located<'v>])> {
    let groups = edits.chunk_by(move |(one, _), (next, _)| {
        next.steps.starts_with(&one.steps[..one.step(at, has_names).1])
    });
    groups.map(move |group| {
        let (key, end) = group[0].0.step(at, has_names);
        (key, end, group)
    })
}

/// Appends a packed value with its edits applied.
fn rewrite(value: &[u8], edits: &[Located<'_>], at: usize, out: &mut Vec<u8>) {
    quorate_base::work::spend(8 + value.len() / 16);
    let (own, nested) = split_own(edits, at);
    if let Some(EditKind::Replace(new)) = own {
        return out.extend_from_slice(new);
    }
    let Some(mut children) = PackedChildren::of(value) else {
        unreachable!("the edits are within the value")
    };
    let start = packed::begin(out, value[0]);
    let (mut insertion, kept) = match own {
        Some(EditKind::Insert(index, inserted, _)) => (Some((*index, inserted)), 0..usize::MAX),
        Some(EditKind::Trim(kept)) => (None, kept.clone()),
        _ => (None, 0..usize::MAX),
    };
    let mut groups = by_child(nested, at, false).peekable();
    // Unchanged children are copied in runs. `unwritten` is the start of the current run.
    let mut unwritten = children.rest;
    for index in 0.. {
        if own.is_none() && groups.peek().is_none() {
            break;
        }
        let from_child = children.rest;
        let Some((name, child)) = children.next() else { break };
        let inserted = insertion.take_if(|(before, _)| *before == index);
        let group =
            groups.next_if(|(key, ..)| matches!(key, SlotKey::Index(edited) if *edited == index));
        if inserted.is_none() && group.is_none() && kept.contains(&index) {
            continue;
        }
        out.extend_from_slice(&unwritten[..unwritten.len() - from_child.len()]);
        out.extend_from_slice(inserted.map_or(&[], |(_, inserted)| inserted));
        unwritten = children.rest;
        match group {
            _ if !kept.contains(&index) => {}
            None => unwritten = from_child,
            Some((_, end, group)) if matches!(split_own(group, end).0, Some(EditKind::Remove)) => {}
            Some((_, end, group)) => {
                if children.has_names {
                    packed::put_member(out, name, &[]);
                }
                rewrite(child, group, end, out);
            }
        }
    }
    out.extend_from_slice(unwritten);
    out.extend_from_slice(insertion.map_or(&[], |(_, inserted)| inserted));
    packed::end(out, start);
}

/// Applies the edits of a container and of its descendants.
fn apply(document: &mut Document, id: u32, edits: &[Located<'_>], at: usize) {
    let (own, nested) = split_own(edits, at);
    let has_names = matches!(document.container(id), Some(Container::Object { .. }));
    // A removal shifts the later elements, so the last element is edited first.
    for (key, end, group) in by_child(nested, at, has_names).rev().metered() {
        match split_own(group, end).0 {
            Some(EditKind::Remove) => document.replace(id, key, None),
            Some(EditKind::Replace(value)) => document.replace(id, key, Some(value)),
            _ => {
                let Some(slot) = document.container(id).and_then(|container| container.get(key))
                else {
                    unreachable!("an edit belongs to an existing value")
                };
                if let Some(child) = referent(slot) {
                    apply(document, child, group, end);
                } else {
                    let mut edited = Vec::with_capacity(slot.len() + 64);
                    rewrite(slot, group, end, &mut edited);
                    document.replace(id, key, Some(&edited));
                }
            }
        }
    }
    // An exhausted request has skipped some edits. Its result is discarded.
    match own.filter(|_| meter::has_room()) {
        Some(EditKind::Insert(index, rest, _)) => {
            document.insert(id, *index, PackedChildren { rest, has_names })
        }
        Some(EditKind::Trim(kept)) => document.trim(id, kept.clone()),
        Some(EditKind::Replace(_) | EditKind::Remove) => {
            unreachable!("the parent applies these edits")
        }
        None => {}
    }
}
