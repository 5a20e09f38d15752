//! Adjusts the TTLs set by long scripts.
//!
//! A script runs at a fixed timestamp, so every TTL that it sets counts from its start. Just before
//! the commit, [`ScriptTtls`] postpones these expiries by the script's running time. They then
//! count roughly from the commit, and keys that were given the same TTL still expire together.

use super::command::CommandGroup;
use super::spec::{self, effects};
use quorate_base::ids::{Millis, PartitionId, TableIndex};
use quorate_batch::{Batch, Op};
use quorate_store::hash::HashRef;
use quorate_store::key_state::HeldValue;
use quorate_store::number::parse_int;
use quorate_store::tables::KeyRef;
use quorate_store::value::ValueType;
use std::collections::{BTreeMap, BTreeSet};

/// The running time in milliseconds below which expiries are not postponed, unless it reaches a
/// tenth of a TTL that the script has set.
const IGNORED_MS: u64 = 100;

/// The relative TTLs that scripts have set in one transaction.
#[derive(Clone, Debug, Default)]
pub struct ScriptTtls {
    /// The timestamps at which the TTLs expire. `postpone` moves only expiries that are in this
    /// set.
    expiries: BTreeSet<Millis>,
    shortest_ms: Option<u64>,
    /// For each hash, the arguments of the commands that set a TTL on its fields. They include the
    /// names of all fields whose expiry may need postponing.
    fields: BTreeMap<(TableIndex, Vec<u8>), BTreeSet<Vec<u8>>>,
}

impl ScriptTtls {
    /// Returns whether no relative TTL was set.
    pub fn is_empty(&self) -> bool {
        self.expiries.is_empty()
    }

    /// Records the relative TTL that an effect sets, if any. An absolute expiry, as in `EXPIREAT`, is
    /// ignored because it is never postponed.
    pub fn record(&mut self, effect: &Op<'_>) {
        let Some((timestamp, op)) = effects::command(effect) else { return };
        let Some((spec, _)) = spec::by_code(op.head.code) else { return };
        let relative = (spec.expiry)(op.args).filter(|(unit, _)| !unit.is_absolute());
        let expiry =
            relative.and_then(|(unit, number)| unit.expires_at(parse_int(number)?, timestamp));
        let Some(expiry) = expiry else { return };
        self.expiries.insert(expiry);
        let ms = expiry.0.saturating_sub(timestamp.0);
        self.shortest_ms = Some(self.shortest_ms.map_or(ms, |shortest| shortest.min(ms)));
        if spec.doc.group == CommandGroup::Type(ValueType::Hash) {
            let key = (op.head.table, op.args.get(0).to_vec());
            self.fields.entry(key).or_default().extend(op.args.iter().map(<[u8]>::to_vec));
        }
    }

    /// Returns whether a running time of `ms` is long enough to postpone the TTLs: at least 100 ms,
    /// or a tenth of the shortest TTL.
    pub fn are_shortened_by(&self, ms: u64) -> bool {
        self.shortest_ms.is_some_and(|shortest| ms >= IGNORED_MS.min(shortest / 10).max(1))
    }

    /// Appends an effect that postpones a key's recorded expiries by `ms`, if it has any. `held` is
    /// the key's final state, and `old_expiry` its expiry before the transaction.
    pub fn postpone(
        &self,
        (partition, key, timestamp): (PartitionId, KeyRef<'_>, Millis),
        (held, old_expiry): (&HeldValue, Option<Millis>),
        ms: u64,
        effects: &mut Batch,
    ) {
        let is_recorded = |at: Option<Millis>| at.is_some_and(|at| self.expiries.contains(&at));
        let whole_key = held.expires != old_expiry && is_recorded(held.expires);
        let hash = HashRef::of(held.value.borrow(), timestamp).unwrap_or(HashRef::EMPTY);
        let named = self.fields.get(&(key.table, key.name.to_vec())).into_iter().flatten();
        let fields: Vec<&[u8]> = named
            .map(Vec::as_slice)
            .filter(|field| hash.get_with_expiry(field).is_some_and(|(_, at)| is_recorded(at)))
            .collect();
        if whole_key || !fields.is_empty() {
            effects::push_postponement(
                effects,
                (partition, key, timestamp),
                ms,
                whole_key,
                &fields,
            );
        }
    }
}
