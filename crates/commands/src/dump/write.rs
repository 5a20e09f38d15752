//! Serialises values in the formats of Redis 7.0. Every later version reads them. Only a value
//! that needs a later format uses it.

use super::code;
use super::intset::write_intset;
use super::listpack::Listpack;
use super::payload::{PayloadWriter, VERSION_WITH_EXPIRY};
use super::stream::dump_stream;
use crate::double;
use quorate_base::ids::Millis;
use quorate_store::collection::Thresholds;
use quorate_store::fields::Field;
use quorate_store::large::Large;
use quorate_store::packed::intset::IntSet;
use quorate_store::packed::{Element, Packed};
use quorate_store::value::{Encoding, Value};
use std::ops::Deref;

/// Serialises a value, omitting hash fields that have expired at `now`.
pub(super) fn dump_value(value: Value<'_>, (thresholds, now): (Thresholds, Millis)) -> Vec<u8> {
    match value {
        Value::Encoded(encoding, content) => {
            let packed = Packed::new(content);
            let texts = packed.iter().map(Element::text);
            match encoding {
                Encoding::PackedHash => dump_small_hash(packed.iter()),
                Encoding::PackedList => dump_list(packed.iter(), thresholds.list_size),
                Encoding::IntSet => dump_integers(IntSet::new(content)),
                // Redis 7.0 has no compact format for sets with non-integer members.
                Encoding::PackedSet => dump_set(packed.len(), texts),
                Encoding::PackedSortedSet => dump_small_sorted_set(packed.scores()),
                _ => dump_string(content),
            }
        }
        Value::Large(Large::Hash(fields)) => {
            let live = || fields.iter().filter(|field| !field.is_expired(now));
            match fields.earliest_expiry() {
                Some(_) => dump_expiring_hash(fields.live(now), live),
                None => {
                    let strings = live().flat_map(|field| [field.name, field.value]);
                    dump_hash(fields.len(), strings)
                }
            }
        }
        Value::Large(Large::List(list)) => {
            dump_list(list.range(0..list.len()), thresholds.list_size)
        }
        Value::Large(Large::Set(members)) => dump_set(members.len(), members.iter()),
        Value::Large(Large::SortedSet(members)) => {
            let last_first = members.iter().rev().map(|entry| (entry.member, entry.score));
            dump_sorted_set(members.len(), last_first)
        }
        Value::Large(Large::Stream(stream)) => dump_stream(stream, thresholds),
    }
}

/// Serialises a string.
pub(crate) fn dump_string(string: &[u8]) -> Vec<u8> {
    let mut payload = PayloadWriter::new(code::STRING, string.len());
    payload.string(string);
    payload.finish()
}

/// The size limits of a list node in bytes, for `list-max-listpack-size` values -1 to -5.
const NODE_BYTES: [usize; 5] = [4 << 10, 8 << 10, 16 << 10, 32 << 10, 64 << 10];
/// The size limit in bytes of a list node when `list-max-listpack-size` is an element count.
const COUNTED_NODE_BYTES_MAX: usize = 8 << 10;
/// Redis's estimate of the overhead per list element in bytes, used to decide whether an element
/// fits in the current node.
const ELEMENT_OVERHEAD: usize = 8;

/// Serialises a list. `node_size` is the `list-max-listpack-size` setting, and nodes are filled as
/// if the elements had been pushed one at a time.
pub(crate) fn dump_list<'a>(
    elements: impl Iterator<Item = Element<'a>>,
    node_size: i64,
) -> Vec<u8> {
    let fits = |node: &Listpack, element: Element<'_>| {
        let bytes = node.byte_len() + element.byte_len() + ELEMENT_OVERHEAD;
        match usize::try_from(node_size) {
            Ok(elements) => bytes <= COUNTED_NODE_BYTES_MAX && node.len() < elements,
            Err(_) => {
                let level = node_size.unsigned_abs().min(NODE_BYTES.len() as u64) as usize - 1;
                bytes <= NODE_BYTES[level]
            }
        }
    };
    let mut nodes = Vec::new();
    let mut node = Listpack::default();
    for element in elements {
        if node.len() > 0 && !fits(&node, element) {
            nodes.push(std::mem::take(&mut node).finish());
        }
        node.push(element);
    }
    nodes.push(node.finish());
    let bytes = nodes.iter().map(|node| node.len() + 6).sum();
    let mut payload = PayloadWriter::new(code::LIST_QUICKLIST_2, bytes);
    payload.length(nodes.len() as u64);
    for node in nodes {
        payload.length(code::PACKED_NODE);
        payload.string(&node);
    }
    payload.finish()
}

/// Serialises a set of integers as an intset.
pub(crate) fn dump_integers(integers: IntSet<'_>) -> Vec<u8> {
    let intset = write_intset(integers);
    let mut payload = PayloadWriter::new(code::SET_INTSET, intset.len());
    payload.string(&intset);
    payload.finish()
}

/// Serialises a set of `len` members that is not an intset.
pub(crate) fn dump_set(len: usize, members: impl Iterator<Item: Deref<Target = [u8]>>) -> Vec<u8> {
    dump_strings(code::SET, len, members)
}

/// Serialises a hash of `len` fields, given its alternating fields and values.
pub(crate) fn dump_hash(len: usize, strings: impl Iterator<Item: Deref<Target = [u8]>>) -> Vec<u8> {
    dump_strings(code::HASH, len, strings)
}

fn dump_strings(
    code: u8,
    len: usize,
    strings: impl Iterator<Item: Deref<Target = [u8]>>,
) -> Vec<u8> {
    let mut payload = PayloadWriter::new(code, 0);
    payload.length(len as u64);
    strings.for_each(|string| payload.string(&string));
    payload.finish()
}

/// Serialises a small hash as a listpack, given its alternating fields and values.
pub(crate) fn dump_small_hash<'a>(strings: impl Iterator<Item = Element<'a>>) -> Vec<u8> {
    let mut listpack = Listpack::default();
    strings.for_each(|string| listpack.push(string));
    dump_listpack(code::HASH_LISTPACK, listpack)
}

fn dump_listpack(code: u8, listpack: Listpack) -> Vec<u8> {
    let listpack = listpack.finish();
    let mut payload = PayloadWriter::new(code, listpack.len());
    payload.string(&listpack);
    payload.finish()
}

/// Serialises a small sorted set as a listpack, given its members in ascending order.
pub(crate) fn dump_small_sorted_set<'a>(
    members: impl Iterator<Item = (Element<'a>, f64)>,
) -> Vec<u8> {
    let mut listpack = Listpack::default();
    for (member, score) in members {
        listpack.push(member);
        match score_as_integer(score) {
            Some(score) => listpack.push_integer(score),
            None => listpack.push(Element::new(&double::format(score))),
        }
    }
    dump_listpack(code::SORTED_SET_LISTPACK, listpack)
}

/// Serialises a large sorted set, given its members in descending order.
pub(crate) fn dump_sorted_set<'a>(
    len: usize,
    members: impl Iterator<Item = (&'a [u8], f64)>,
) -> Vec<u8> {
    let mut payload = PayloadWriter::new(code::SORTED_SET_2, 0);
    payload.length(len as u64);
    for (member, score) in members {
        payload.string(member);
        payload.raw(&score.to_le_bytes());
    }
    payload.finish()
}

/// Serialises a hash with expiring fields, in the format that Redis 7.4 introduced.
pub(crate) fn dump_expiring_hash<'a, I: Iterator<Item = Field<'a>>>(
    len: usize,
    fields: impl Fn() -> I,
) -> Vec<u8> {
    let first = fields().filter_map(|field| field.expires).min().unwrap_or_default();
    let mut payload = PayloadWriter::new(code::HASH_EXPIRING, 0);
    payload.raw(&first.0.to_le_bytes());
    payload.length(len as u64);
    for field in fields() {
        // Store the offset from the earliest expiry plus 1. Zero means no expiry.
        payload.length(field.expires.map_or(0, |Millis(moment)| moment - first.0 + 1));
        payload.string(field.name);
        payload.string(field.value);
    }
    payload.finish_as(VERSION_WITH_EXPIRY)
}

/// Returns the score as an integer if Redis would write it as one. Negative zero loses its sign.
fn score_as_integer(score: f64) -> Option<i64> {
    let integer = score as i64;
    (score.abs() <= (i64::MAX / 2) as f64 && integer as f64 == score).then_some(integer)
}
