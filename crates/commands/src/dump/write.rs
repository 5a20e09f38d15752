//! Serialises values for `DUMP` and for RDB files, in the formats of Redis 7.0. Every later version
//! reads them. Only a value that needs a later format uses it, and only if the target server
//! version reads it.
//!
//! Each `write_` function appends a value without its type code, and returns the code. In a file,
//! the key lies between the code and the value.

use super::code;
use super::intset::write_intset;
use super::listpack::{Listpack, is_disputed};
use super::module;
use super::payload::{
    PayloadWriter, VERSION, VERSION_WITH_ACTIVE_TIME, VERSION_WITH_EXPIRY, VERSION_WITH_RELEASED,
};
use super::stream::write_stream;
use super::target::RdbTarget;
use crate::double;
use quorate_base::ids::Millis;
use quorate_store::collection::Thresholds;
use quorate_store::fields::{Field, Fields};
use quorate_store::packed::intset::IntSet;
use quorate_store::packed::{Element, Packed};
use quorate_store::value::Large;
use quorate_store::value::{Encoding, Value, ValueType};
use std::ops::Deref;

/// Returns the `DUMP` payload of a value, omitting hash fields that have expired at `now`.
pub(super) fn dump_value(value: Value<'_>, (thresholds, now): (Thresholds, Millis)) -> Vec<u8> {
    dump_with(|out| write_value(out, value, (thresholds, now), RdbTarget::Lossless))
}

/// Returns a payload of the value that `write` appends, with the oldest version that has its type.
pub(super) fn dump_with(write: impl FnOnce(&mut PayloadWriter) -> u8) -> Vec<u8> {
    let mut payload = PayloadWriter::default();
    let version = match payload.typed(write) {
        code::STREAM_3 => VERSION_WITH_ACTIVE_TIME,
        code::HASH_EXPIRING => VERSION_WITH_EXPIRY,
        code::STREAM_5 => VERSION_WITH_RELEASED,
        _ => VERSION,
    };
    payload.finish_as(version)
}

/// Appends a value, omitting hash fields that have expired at `now` and anything that `target`
/// cannot represent.
pub(super) fn write_value(
    out: &mut PayloadWriter,
    value: Value<'_>,
    (thresholds, now): (Thresholds, Millis),
    target: RdbTarget,
) -> u8 {
    if let Some(codec) = value.encoding().value_type().module() {
        return module::write_value(out, value, codec);
    }
    match value {
        Value::Encoded(encoding, content) => {
            let packed = Packed::new(content);
            let texts = || packed.iter().map(Element::text);
            match encoding {
                Encoding::PackedHash if any_disputed(packed.iter()) => {
                    write_hash(out, packed.len() / 2, texts())
                }
                Encoding::PackedList if any_disputed(packed.iter()) => {
                    write_plain_list(out, packed.len(), packed.iter())
                }
                Encoding::PackedSortedSet if any_disputed(packed.iter()) => {
                    let members = packed.scores().map(|(member, score)| (member.text(), score));
                    write_sorted_set(out, packed.len() / 2, members.rev())
                }
                Encoding::PackedHash => write_small_hash(out, packed.iter()),
                Encoding::PackedList => write_list(out, packed.iter(), thresholds.list_size),
                Encoding::IntSet => write_integers(out, IntSet::new(content)),
                // Redis 7.0 has no compact format for sets with non-integer members.
                Encoding::PackedSet => write_set(out, packed.len(), texts()),
                Encoding::PackedSortedSet => write_small_sorted_set(out, packed.scores()),
                _ => write_string(out, content),
            }
        }
        Value::Large(Large::Hash(fields)) => {
            let (len, live) =
                (fields.live(now), || fields.iter().filter(|field| !field.is_expired(now)));
            if !target.has_field_expiry() || !needs_field_expiry(fields, now) {
                write_hash(out, len, live().flat_map(|field| [field.name, field.value]))
            } else if target.is_valkey() {
                write_valkey_hash(out, len, live())
            } else {
                write_expiring_hash(out, len, live)
            }
        }
        Value::Large(Large::List(list)) if any_disputed(list.range(0..list.len())) => {
            write_plain_list(out, list.len(), list.range(0..list.len()))
        }
        Value::Large(Large::List(list)) => {
            write_list(out, list.range(0..list.len()), thresholds.list_size)
        }
        Value::Large(Large::Set(members)) => write_set(out, members.len(), members.iter()),
        Value::Large(Large::SortedSet(members)) => {
            let last_first = members.iter().rev().map(|entry| (entry.member, entry.score));
            write_sorted_set(out, members.len(), last_first)
        }
        Value::Large(Large::Stream(stream)) => write_stream(out, stream, thresholds, target),
        Value::Large(_) => unreachable!("every other type has a module's codec"),
    }
}

const _: () = {
    use ValueType::{Hash, List, Set, SortedSet, Stream, String};
    let mut rest = ValueType::ALL;
    while let [kind, others @ ..] = rest {
        let is_written = matches!(kind, String | List | Set | SortedSet | Hash | Stream);
        assert!(
            is_written || kind.module().is_some(),
            "a type with RdbFormat::Core needs a case in write_value"
        );
        rest = others;
    }
};

/// Returns whether some servers would reject a listpack of these elements.
fn any_disputed<'a>(mut elements: impl Iterator<Item = Element<'a>>) -> bool {
    elements.any(|element| is_disputed(element.byte_len()))
}

/// Returns whether a field will expire after `now`.
pub(super) fn needs_field_expiry(fields: &Fields, now: Millis) -> bool {
    fields.earliest_expiry().is_some()
        && fields.iter().any(|field| field.expires.is_some() && !field.is_expired(now))
}

/// Appends a string.
pub(super) fn write_string(out: &mut PayloadWriter, string: &[u8]) -> u8 {
    out.string(string);
    code::STRING
}

/// The size limits of a list node in bytes, for `list-max-listpack-size` values -1 to -5.
const NODE_BYTES: [usize; 5] = [4 << 10, 8 << 10, 16 << 10, 32 << 10, 64 << 10];
/// The size limit in bytes of a list node when `list-max-listpack-size` is an element count.
const COUNTED_NODE_BYTES_MAX: usize = 8 << 10;
/// Redis's estimate of the overhead per list element in bytes, used to decide whether an element
/// fits in the current node.
const ELEMENT_OVERHEAD: usize = 8;

/// Appends a list. `node_size` is the `list-max-listpack-size` setting, and nodes are filled as
/// if the elements had been pushed one at a time.
pub(super) fn write_list<'a>(
    out: &mut PayloadWriter,
    elements: impl Iterator<Item = Element<'a>>,
    node_size: i64,
) -> u8 {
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
    out.length(nodes.len() as u64);
    for node in nodes {
        out.length(code::PACKED_NODE);
        out.string(&node);
    }
    code::LIST_QUICKLIST_2
}

/// Appends a list of `len` elements without listpacks.
fn write_plain_list<'a>(
    out: &mut PayloadWriter,
    len: usize,
    elements: impl Iterator<Item = Element<'a>>,
) -> u8 {
    out.length(len as u64);
    elements.for_each(|element| out.string(&element.text()));
    code::LIST
}

/// Appends a set of integers as an intset.
pub(super) fn write_integers(out: &mut PayloadWriter, integers: IntSet<'_>) -> u8 {
    out.string(&write_intset(integers));
    code::SET_INTSET
}

/// Appends a set of `len` members that is not an intset.
pub(super) fn write_set(
    out: &mut PayloadWriter,
    len: usize,
    members: impl Iterator<Item: Deref<Target = [u8]>>,
) -> u8 {
    out.length(len as u64);
    members.for_each(|member| out.string(&member));
    code::SET
}

/// Appends a hash of `len` fields, given its alternating fields and values.
pub(super) fn write_hash(
    out: &mut PayloadWriter,
    len: usize,
    strings: impl Iterator<Item: Deref<Target = [u8]>>,
) -> u8 {
    out.length(len as u64);
    strings.for_each(|string| out.string(&string));
    code::HASH
}

/// Appends a small hash as a listpack, given its alternating fields and values.
pub(super) fn write_small_hash<'a>(
    out: &mut PayloadWriter,
    strings: impl Iterator<Item = Element<'a>>,
) -> u8 {
    let mut listpack = Listpack::default();
    strings.for_each(|string| listpack.push(string));
    out.string(&listpack.finish());
    code::HASH_LISTPACK
}

/// Appends a small sorted set as a listpack, given its members in ascending order.
pub(super) fn write_small_sorted_set<'a>(
    out: &mut PayloadWriter,
    members: impl Iterator<Item = (Element<'a>, f64)>,
) -> u8 {
    let mut listpack = Listpack::default();
    for (member, score) in members {
        listpack.push(member);
        match score_as_integer(score) {
            Some(score) => listpack.push_integer(score),
            None => listpack.push(Element::new(&double::format(score))),
        }
    }
    out.string(&listpack.finish());
    code::SORTED_SET_LISTPACK
}

/// Appends a large sorted set, given its members in descending order.
pub(super) fn write_sorted_set(
    out: &mut PayloadWriter,
    len: usize,
    members: impl Iterator<Item = (impl Deref<Target = [u8]>, f64)>,
) -> u8 {
    out.length(len as u64);
    for (member, score) in members {
        out.string(&member);
        out.raw(&score.to_le_bytes());
    }
    code::SORTED_SET_2
}

/// Appends a hash with expiring fields, in the format that Redis 7.4 introduced.
pub(super) fn write_expiring_hash<'a, I: Iterator<Item = Field<'a>>>(
    out: &mut PayloadWriter,
    len: usize,
    fields: impl Fn() -> I,
) -> u8 {
    let first = fields().filter_map(|field| field.expires).min().unwrap_or_default();
    out.raw(&first.0.to_le_bytes());
    out.length(len as u64);
    for field in fields() {
        // Store the offset from the earliest expiry plus 1. Zero means no expiry.
        out.length(field.expires.map_or(0, |Millis(moment)| moment - first.0 + 1));
        out.string(field.name);
        out.string(field.value);
    }
    code::HASH_EXPIRING
}

/// Appends a hash with expiring fields, in the format of Valkey 9.
fn write_valkey_hash<'a>(
    out: &mut PayloadWriter,
    len: usize,
    fields: impl Iterator<Item = Field<'a>>,
) -> u8 {
    out.length(len as u64);
    for field in fields {
        out.string(field.name);
        out.string(field.value);
        out.raw(&field.expires.map_or(-1, |at| at.0.cast_signed()).to_le_bytes());
    }
    code::VALKEY_HASH_EXPIRING
}

/// Returns the score as an integer if Redis would write it as one. Negative zero loses its sign.
fn score_as_integer(score: f64) -> Option<i64> {
    let integer = score as i64;
    (score.abs() <= (i64::MAX / 2) as f64 && integer as f64 == score).then_some(integer)
}
