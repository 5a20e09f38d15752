//! Commands on eventually consistent tables whose values are CRDTs (`conflict: merge`).
//!
//! A command runs on a temporary string, set or hash that is built from the key's CRDT state. The
//! difference between the old and the new value is then applied to that state's *pieces*: its
//! members, fields and counter contributions.

use super::{held, write};
use crate::call::Call;
use crate::command::{Data, Spec};
use crate::error::CommandResult;
use crate::properties::EventualUse;
use crate::reply::Reply;
use quorate_base::ids::Millis;
use quorate_store::eventual::crdt::{ExpiringValue, MergeIntent, MergedValue, PIECES_MAX};
use quorate_store::eventual::record::Record;
use quorate_store::tables::eventual::EventualReplica;
use quorate_store::tables::{Access, Expires, KeyRef, Tables};
use quorate_store::value::ValueType;
use std::collections::BTreeSet;

fn intent(spec: &Spec, call: &Call<'_>) -> MergeIntent {
    let names = match spec.eventual {
        EventualUse::CrdtAdd { step } => {
            call.args.iter().skip(1).step_by(step).map(<[u8]>::to_vec).collect()
        }
        _ => BTreeSet::new(),
    };
    MergeIntent {
        counts: spec.eventual == EventualUse::CrdtCounter,
        writes: spec.eventual.overwrites(),
        names,
    }
}

/// Runs a command on a CRDT table. `keys` holds the argument indices of its keys.
pub(super) fn run(
    spec: &Spec,
    data: &Data,
    call: &mut Call<'_>,
    keys: &BTreeSet<usize>,
    copy: &mut EventualReplica,
) -> CommandResult {
    let (now, hasher) = (call.now, call.tables.hasher());
    copy.scratch_tables.begin(now, Access::Write);
    let mut before: Vec<(KeyRef<'_>, Record, Option<ExpiringValue>)> = Vec::new();
    for (at, _) in call.distinct_keys(keys.iter().copied()) {
        let name = call.args.get(at);
        let key = KeyRef { table: call.table, hash: hasher.hash(name), name };
        let record = held(call, key);
        let value = record.merged(now);
        materialise(&mut copy.scratch_tables, key, value.as_ref());
        before.push((key, record, value));
    }
    let Call { args, table, hash, partition, .. } = *call;
    let mut answer = Vec::new();
    let reply = Reply::new(&mut answer, call.reply.resp3());
    let mut inner =
        Call { args, table, hash, partition, now, tables: &mut copy.scratch_tables, reply };
    inner.run(data.run);
    let writes = spec.access() == Access::Write && answer.first() != Some(&b'-');
    let intent = intent(spec, call);
    let mut changed = Vec::new();
    for (key, mut record, value) in before {
        let after = read_back(&mut copy.scratch_tables, key);
        copy.scratch_tables.remove(key.table, key.hash, key.name);
        if writes && (value != after || intent.writes || !intent.names.is_empty()) {
            let held = record.counted_pieces();
            let grows = after.as_ref().is_some_and(|(after, _)| after.len() > PIECES_MAX.max(held));
            if !grows {
                record.apply_change(value, after, &intent, (copy.replica, now));
            }
            // Merging after a network partition can push a value over the limit. Such a value may
            // shrink but not grow.
            if grows || record.counted_pieces() > PIECES_MAX.max(held) {
                return Err(format!(
                    "ERR a mergeable value can have at most {PIECES_MAX} members, fields and counters"
                )
                .into());
            }
            changed.push((key, record));
        }
    }
    for (key, record) in changed {
        write(call, copy, key, &record)?;
    }
    call.reply.raw(&answer);
    Ok(())
}

/// Materialises a CRDT value in the scratch table, where an ordinary command can operate on it.
fn materialise(scratch: &mut Tables, key: KeyRef<'_>, value: Option<&ExpiringValue>) {
    let Some((value, expires)) = value else { return };
    let expiry = expires.map_or(Expires::Never, Expires::At);
    // The scratch table was empty, so a type error is impossible.
    let _ = match value {
        MergedValue::Text(text) => {
            scratch.put(key.table, key.hash, key.name, text, expiry);
            return;
        }
        MergedValue::Set(members) => scratch.edit_set(key, |set| {
            for member in members {
                set.insert(member);
            }
        }),
        MergedValue::Hash(fields) => scratch.edit_hash(key, |hash| {
            for (name, value) in fields {
                hash.set(name, value);
            }
        }),
    };
    if let Some(expires) = expires {
        scratch.set_expiry(key.table, key.hash, key.name, Some(*expires));
    }
}

/// Reads back the value and expiry that a command left in the scratch table.
fn read_back(scratch: &mut Tables, key: KeyRef<'_>) -> Option<(MergedValue, Option<Millis>)> {
    let item = scratch.peek(key.table, key.hash, key.name)?;
    let (expires, kind) = (item.expires(), item.encoding().value_type());
    let value = match kind {
        ValueType::Set => {
            let mut members = BTreeSet::new();
            scratch.set(key).ok()?.for_each(|member| members.extend([member.to_vec()]));
            MergedValue::Set(members)
        }
        ValueType::Hash => {
            let mut fields = std::collections::BTreeMap::new();
            let set = |name: &[u8], value: &[u8]| (name.to_vec(), value.to_vec());
            scratch.hash(key).ok()?.for_each(|name, value| fields.extend([set(&name, &value)]));
            MergedValue::Hash(fields)
        }
        _ => MergedValue::Text(super::value_of(&item).0),
    };
    Some((value, expires))
}
