//! Read access to the values of a document, whether it is packed or large.

use super::document::{Container, Document, ROOT, SlotKey, referent, slot_of, split_rank};
use super::limits::{JsonError, WorkBudget, reserve};
use super::packed::{self, JsonNumber, PackedChildren, PackedJson};
use crate::long_list::ListElements;
use crate::varint::take_bytes;
use smallvec::SmallVec;
use std::ops::Range;

/// The steps for looking up a slot in a container.
const LOOKUP_STEPS: usize = 32;

/// A borrowed JSON value.
#[derive(Clone, Copy)]
pub enum JsonNode<'a> {
    /// `null`.
    Null,
    /// `true` or `false`.
    Boolean(bool),
    /// A number.
    Number(JsonNumber),
    /// A string, as UTF-8.
    String(&'a [u8]),
    /// An array.
    Array(JsonContainer<'a>),
    /// An object.
    Object(JsonContainer<'a>),
}

/// A borrowed array or object.
#[derive(Clone, Copy)]
pub struct JsonContainer<'a>(ContainerForm<'a>);

#[derive(Clone, Copy)]
enum ContainerForm<'a> {
    Packed(PackedChildren<'a>),
    Large(&'a Document, &'a Container),
}

/// An element of an array, or a member of an object.
#[derive(Clone, Copy)]
pub struct JsonChild<'a> {
    /// The member's name, which is empty for an element.
    pub name: &'a [u8],
    /// The value.
    pub value: JsonNode<'a>,
    /// A member of a container is addressed by its name, and any other child by its index.
    key: SlotKey<'a>,
}

/// The address of a value in its document. It is valid until the document changes.
///
/// Each step is a big-endian index of 4 bytes, or a length of 4 bytes and a name. In byte order, a value
/// therefore directly precedes its descendants.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    pub(super) steps: SmallVec<u8, 32>,
    pub(super) depth: usize,
}

impl Location {
    /// Returns the location of a child of the value at this location.
    pub fn of_child(&self, child: &JsonChild<'_>) -> Location {
        let mut location = self.clone();
        location.push(child);
        location
    }

    /// Descends to a child. Returns the length that [`Location::pop`] restores.
    pub(super) fn push(&mut self, child: &JsonChild<'_>) -> usize {
        let (number, name) = match child.key {
            SlotKey::Index(index) => (index, &[][..]),
            SlotKey::Name(name) => (name.len(), name),
        };
        let len = self.steps.len();
        self.steps.extend(&(number as u32).to_be_bytes());
        self.steps.extend(name);
        self.depth += 1;
        len
    }

    pub(super) fn pop(&mut self, len: usize) {
        self.steps.truncate(len);
        self.depth -= 1;
    }

    /// Decodes the step at the offset `at`, and returns it with the offset of the next one.
    pub(super) fn step(&self, at: usize, is_name: bool) -> (SlotKey<'_>, usize) {
        let Some((number, rest)) = self.steps[at..].split_first_chunk() else {
            unreachable!("the location is below the current value")
        };
        let number = u32::from_be_bytes(*number) as usize;
        match is_name {
            true => (SlotKey::Name(&rest[..number]), at + 4 + number),
            false => (SlotKey::Index(number), at + 4),
        }
    }
}

impl PackedJson {
    /// Borrows the value.
    pub fn node(&self) -> JsonNode<'_> {
        JsonNode::of_packed(&self.0)
    }
}

impl<'a> JsonNode<'a> {
    #[inline]
    pub(super) fn of_packed(value: &'a [u8]) -> JsonNode<'a> {
        if let Some(children) = PackedChildren::of(value) {
            let container = JsonContainer(ContainerForm::Packed(children));
            return if children.has_names {
                JsonNode::Object(container)
            } else {
                JsonNode::Array(container)
            };
        }
        match value {
            [packed::FALSE] => JsonNode::Boolean(false),
            [packed::TRUE] => JsonNode::Boolean(true),
            [packed::STRING, content @ ..] => {
                JsonNode::String(take_bytes(&mut &*content).unwrap_or_default())
            }
            _ => JsonNumber::read(value).map_or(JsonNode::Null, JsonNode::Number),
        }
    }

    pub(super) fn root_of(document: &'a Document) -> JsonNode<'a> {
        JsonNode::of_container(document, ROOT)
    }

    fn of_container(document: &'a Document, id: u32) -> JsonNode<'a> {
        let Some(container) = document.container(id) else { return JsonNode::Null };
        let borrowed = JsonContainer(ContainerForm::Large(document, container));
        match container {
            Container::Array(_) => JsonNode::Array(borrowed),
            Container::Object { .. } => JsonNode::Object(borrowed),
        }
    }

    fn of_slot(document: &'a Document, slot: &'a [u8]) -> JsonNode<'a> {
        referent(slot)
            .map_or_else(|| JsonNode::of_packed(slot), |id| JsonNode::of_container(document, id))
    }

    /// Returns the reply to `JSON.TYPE`.
    pub fn type_name(self) -> &'static str {
        match self {
            JsonNode::Null => "null",
            JsonNode::Boolean(_) => "boolean",
            JsonNode::Number(JsonNumber::Float(_)) => "number",
            JsonNode::Number(_) => "integer",
            JsonNode::String(_) => "string",
            JsonNode::Array(_) => "array",
            JsonNode::Object(_) => "object",
        }
    }

    /// Returns the value as an array or object, if it is one.
    pub fn container(self) -> Option<JsonContainer<'a>> {
        match self {
            JsonNode::Array(container) | JsonNode::Object(container) => Some(container),
            _ => None,
        }
    }

    /// Returns whether two values have the same type and content. The order of members does not matter, and `1`
    /// differs from `1.0`.
    ///
    /// # Errors
    /// Fails if the budget is used up, like all methods that take one.
    pub fn equals(self, other: JsonNode<'_>, budget: &mut WorkBudget) -> Result<bool, JsonError> {
        budget.spend(1)?;
        let (own, others) = match (self, other) {
            (JsonNode::Null, JsonNode::Null) => return Ok(true),
            (JsonNode::Boolean(own), JsonNode::Boolean(other)) => return Ok(own == other),
            (JsonNode::Number(own), JsonNode::Number(other)) => return Ok(own == other),
            (JsonNode::String(own), JsonNode::String(other)) => {
                return budget.spend_bytes(own.len().min(other.len())).map(|()| own == other);
            }
            (JsonNode::Array(own), JsonNode::Array(other))
            | (JsonNode::Object(own), JsonNode::Object(other)) => (own, other),
            _ => return Ok(false),
        };
        if own.len(budget)? != others.len(budget)? {
            return Ok(false);
        }
        for (child, parallel) in own.children(budget)?.zip(others.children(budget)?) {
            budget.spend(child.name.len() / 32)?;
            let other = if child.name == parallel.name {
                Some(parallel)
            } else {
                others.member(child.name, budget)?
            };
            if !other.map_or(Ok(false), |other| child.value.equals(other.value, budget))? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the approximate memory usage in bytes.
    pub fn bytes(self, budget: &mut WorkBudget) -> Result<usize, JsonError> {
        Ok(match self {
            JsonNode::Null | JsonNode::Boolean(_) => 1,
            JsonNode::Number(number) => PackedJson::number(number).size(),
            JsonNode::String(string) => 2 + string.len(),
            JsonNode::Array(container) | JsonNode::Object(container) => match container.0 {
                ContainerForm::Packed(children) => packed::HEAD_BYTES + children.rest.len(),
                ContainerForm::Large(_, large) => {
                    let mut bytes = large.bytes();
                    for child in container.children(budget)? {
                        if let Some(JsonContainer(ContainerForm::Large(..))) =
                            child.value.container()
                        {
                            bytes += child.value.bytes(budget)?;
                        }
                    }
                    bytes
                }
            },
        })
    }
}

impl<'a> JsonContainer<'a> {
    /// Returns the number of children.
    pub fn len(self, budget: &mut WorkBudget) -> Result<usize, JsonError> {
        match self.0 {
            ContainerForm::Packed(children) => {
                let len = children.count();
                budget.spend(1 + len / 4).map(|()| len)
            }
            ContainerForm::Large(_, container) => Ok(container.len()),
        }
    }

    /// Returns the member of an object that has this name.
    #[inline]
    pub fn member(
        self,
        name: &[u8],
        budget: &mut WorkBudget,
    ) -> Result<Option<JsonChild<'a>>, JsonError> {
        budget.spend_bytes(name.len())?;
        match self.0 {
            ContainerForm::Packed(children) => {
                let mut index = 0;
                let found = children.inspect(|_| index += 1).find(|(own, _)| *own == name);
                budget.spend(index / 4)?;
                Ok(found.map(|(name, value)| JsonChild {
                    name,
                    value: JsonNode::of_packed(value),
                    key: SlotKey::Index(index - 1),
                }))
            }
            ContainerForm::Large(document, Container::Object { members, .. }) => {
                budget.spend(LOOKUP_STEPS)?;
                Ok(members
                    .get(name)
                    .map(|field| member(document, field.name, split_rank(field.value).1)))
            }
            ContainerForm::Large(_, Container::Array(_)) => Ok(None),
        }
    }

    /// Returns all children in order.
    pub fn children(self, budget: &mut WorkBudget) -> Result<JsonChildren<'a>, JsonError> {
        let ContainerForm::Large(document, Container::Object { members, .. }) = self.0 else {
            return self.range(0..usize::MAX, budget);
        };
        budget.spend(4 * members.len())?;
        reserve(members.len() * size_of::<RankedMember<'_>>())?;
        let mut ranked = Vec::with_capacity(members.len());
        ranked.extend(members.iter().map(|field| {
            let (rank, slot) = split_rank(field.value);
            (rank, field.name, slot)
        }));
        ranked.sort_unstable();
        Ok(JsonChildren { index: 0, source: ChildSource::Members(document, ranked.into_iter()) })
    }

    /// Returns the elements of an array at `indexes`, which may extend beyond its end.
    pub fn range(
        self,
        indexes: Range<usize>,
        budget: &mut WorkBudget,
    ) -> Result<JsonChildren<'a>, JsonError> {
        let index = indexes.start;
        let source = match self.0 {
            ContainerForm::Packed(mut children) => {
                budget.spend(1 + children.take(indexes.end).count() / 2)?;
                children.by_ref().take(index).for_each(drop);
                ChildSource::Packed(children.take(indexes.len()))
            }
            ContainerForm::Large(document, Container::Array(list)) => {
                let elements = list.range(indexes);
                budget.spend(4 * LOOKUP_STEPS + elements.len())?;
                ChildSource::Elements(document, elements)
            }
            ContainerForm::Large(_, Container::Object { .. }) => {
                unreachable!("an object has no indexes")
            }
        };
        Ok(JsonChildren { index, source })
    }
}

fn member<'a>(document: &'a Document, name: &'a [u8], slot: &'a [u8]) -> JsonChild<'a> {
    JsonChild { name, value: JsonNode::of_slot(document, slot), key: SlotKey::Name(name) }
}

/// A member's rank, name and slot.
type RankedMember<'a> = (u64, &'a [u8], &'a [u8]);

/// An iterator over the children of an array or object.
pub struct JsonChildren<'a> {
    index: usize,
    source: ChildSource<'a>,
}

enum ChildSource<'a> {
    Packed(std::iter::Take<PackedChildren<'a>>),
    Elements(&'a Document, ListElements<'a>),
    Members(&'a Document, std::vec::IntoIter<RankedMember<'a>>),
}

impl<'a> Iterator for JsonChildren<'a> {
    type Item = JsonChild<'a>;

    #[inline]
    fn next(&mut self) -> Option<JsonChild<'a>> {
        let (name, value) = match &mut self.source {
            ChildSource::Packed(children) => {
                children.next().map(|(name, value)| (name, JsonNode::of_packed(value)))?
            }
            ChildSource::Elements(document, elements) => {
                (&[][..], JsonNode::of_slot(document, slot_of(elements.next()?)))
            }
            ChildSource::Members(document, members) => {
                return members.next().map(|(_, name, slot)| member(document, name, slot));
            }
        };
        self.index += 1;
        Some(JsonChild { name, value, key: SlotKey::Index(self.index - 1) })
    }
}
