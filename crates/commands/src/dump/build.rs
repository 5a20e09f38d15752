//! Builds stored values from decoded payloads.

use super::dumped::Dumped;
use quorate_base::ids::Millis;
use quorate_store::large::Large;
use quorate_store::list::ListEnd;
use quorate_store::tables::{Dialect, Tables};
use quorate_store::value::ValueBuf;

/// Converts a decoded value to its stored form. Returns `None` if it contains a duplicate member or
/// field.
pub(super) fn build(value: Dumped, tables: &Tables) -> Option<ValueBuf> {
    let (value, distinct) = match value {
        Dumped::String(string) => (ValueBuf::string(string), true),
        Dumped::List(elements) => tables.make_list(|list| {
            elements.iter().for_each(|element| list.push(ListEnd::Back, element));
            true
        }),
        Dumped::Set(members) => {
            tables.make_set(|set| members.iter().all(|member| set.insert(member)))
        }
        Dumped::Hash(fields) => {
            tables.make_hash(|hash| fields.pairs().all(|(field, value)| hash.set(field, value)))
        }
        Dumped::ExpiringHash(fields, moments) => tables.make_hash(|hash| {
            fields.pairs().zip(moments).all(|((field, value), moment)| {
                let expires = Some(Millis(moment)).filter(|moment| *moment > Millis(0));
                hash.set_with_expiry(field, value, expires)
            })
        }),
        Dumped::SortedSet(members, scores) => tables.make_sorted_set(|set| {
            let mut scored = members.iter().zip(scores);
            scored.all(|(member, score)| set.insert(member, score).is_none())
        }),
        Dumped::Stream(mut stream) => {
            if tables.dialect() <= Dialect::Redis70 {
                let consumers = stream.groups.iter_mut().flat_map(|group| &mut group.consumers);
                consumers.for_each(|consumer| consumer.active = Some(consumer.seen));
            }
            let stream = Box::new(Large::Stream(stream.build()?));
            (ValueBuf::Large(stream), true)
        }
    };
    distinct.then_some(value)
}
