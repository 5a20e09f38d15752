//! Builds stored values from decoded payloads.

use super::dumped::Dumped;
use quorate_base::ids::Millis;
use quorate_base::meter::MeteredIterator;
use quorate_store::list::ListEnd;
use quorate_store::packed::Element;
use quorate_store::tables::{KeyHasher, Tables};
use quorate_store::value::Large;
use quorate_store::value::{Encoding, ValueBuf};

/// Converts a decoded value to its stored form. Returns `None` if it contains a duplicate member or
/// field.
pub(super) fn build(value: Dumped, tables: &Tables) -> Option<ValueBuf> {
    let (value, distinct) =
        match value {
            Dumped::String(string) => (ValueBuf::string(string), true),
            Dumped::Module(value) => (value, true),
            Dumped::List(elements) => tables.builder().list(|list| {
                elements.iter().metered().for_each(|element| list.push(ListEnd::Back, element));
                true
            }),
            Dumped::Set(members) => tables
                .builder()
                .set(|set| members.iter().metered().all(|member| set.insert(member))),
            Dumped::Hash(fields) => tables
                .builder()
                .hash(|hash| fields.pairs().metered().all(|(field, value)| hash.set(field, value))),
            Dumped::ExpiringHash(fields, moments) => tables.builder().hash(|hash| {
                fields.pairs().metered().zip(moments).all(|((field, value), moment)| {
                    hash.set_with_expiry(field, value, expiry(moment))
                })
            }),
            Dumped::SortedSet(members, scores) => tables.builder().sorted_set(|set| {
                let mut scored = members.iter().metered().zip(scores);
                scored.all(|(member, score)| set.insert(member, score).is_none())
            }),
            Dumped::Stream(stream) => {
                let stream = Box::new(Large::Stream(stream.build()?));
                (ValueBuf::Large(stream), true)
            }
        };
    distinct.then_some(value)
}

/// Converts a decoded collection to its large form, regardless of its size. Returns `None` for a
/// string or a module type, or if the collection contains a duplicate member or field.
pub(super) fn build_large(value: Dumped) -> Option<Large> {
    let encoding = match &value {
        Dumped::String(_) | Dumped::Module(_) => return None,
        Dumped::Stream(stream) => return stream.build().map(Large::Stream),
        Dumped::List(_) => Encoding::List,
        Dumped::Set(_) => Encoding::Set,
        Dumped::Hash(_) | Dumped::ExpiringHash(..) => Encoding::Hash,
        Dumped::SortedSet(..) => Encoding::SortedSet,
    };
    let mut large = Large::new(encoding, KeyHasher::unseeded())?;
    let distinct = match (&mut large, value) {
        (Large::List(list), Dumped::List(elements)) => {
            elements.iter().metered().for_each(|element| list.push_back(Element::new(element)));
            true
        }
        (Large::Set(set), Dumped::Set(members)) => {
            members.iter().metered().all(|member| set.insert(member))
        }
        (Large::Hash(hash), Dumped::Hash(fields)) => {
            fields.pairs().metered().all(|(field, value)| hash.insert(field, value, None))
        }
        (Large::Hash(hash), Dumped::ExpiringHash(fields, moments)) => {
            let mut rows = fields.pairs().metered().zip(moments);
            rows.all(|((field, value), moment)| hash.insert(field, value, expiry(moment)))
        }
        (Large::SortedSet(set), Dumped::SortedSet(members, scores)) => members
            .iter()
            .metered()
            .zip(scores)
            .all(|(member, score)| set.insert(member, score).is_none()),
        _ => false,
    };
    distinct.then_some(large)
}

fn expiry(moment: u64) -> Option<Millis> {
    (moment > 0).then_some(Millis(moment))
}
