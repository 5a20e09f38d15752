//! The specs of `MULTI` and related commands, and the operations of `WATCH` and `UNWATCH` in a
//! partition. [`transaction`](super::transaction) plans the transactions.

use super::call::Call;
use super::command::{
    ALLOW_BUSY, CONNECTION_STATE, CommandGroup, Control, Data, Doc, FAST, Flags, KEEPS_CACHING,
    LOADING, Merge, NOSCRIPT, PLAIN, Run, SKIP_SLOWLOG, STALE, Spec, Split,
};
use super::error::CommandResult;
use super::key_spec::{KEYS, NO_KEYS};
use super::{codes, key_spec as key};

const fn doc(since: &'static str, summary: &'static str, syntax: &'static str) -> Doc {
    Doc { group: CommandGroup::Transactions, since, complexity: "O(1)", summary, syntax }
}

const CONTROL: Flags = NOSCRIPT | LOADING | STALE | FAST | ALLOW_BUSY | CONNECTION_STATE;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "discard", arity: 1, flags: CONTROL, keys: NO_KEYS, run: Run::Control(Control::Discard),
        doc: doc("2.0.0", "Aborts the transaction and drops its queued commands.", ""), ..PLAIN },
    Spec { name: "exec", arity: 1, flags: NOSCRIPT | LOADING | STALE | SKIP_SLOWLOG | CONNECTION_STATE, keys: NO_KEYS, run: Run::Control(Control::Exec),
        doc: doc("1.2.0", "Executes the queued commands atomically.", ""), ..PLAIN },
    Spec { name: "multi", arity: 1, flags: CONTROL | KEEPS_CACHING, keys: NO_KEYS, run: Run::Control(Control::Multi),
        doc: doc("1.2.0", "Starts queuing commands for a transaction.", ""), ..PLAIN },
    Spec { name: "unwatch", arity: 1, flags: CONTROL, keys: NO_KEYS, run: Run::Control(Control::Unwatch(Data { code: codes::UNWATCH, run: unwatch, split: Split::Slot, visit_keys: None, steps: None })),
        doc: doc("2.2.0", "Stops watching all keys.", ""), ..PLAIN },
    Spec { name: "watch", arity: -2, flags: CONTROL, keys: KEYS,
        run: Run::Control(Control::Watch(Data { code: codes::WATCH, run: versions, split: Split::PerKey(Merge::Array), visit_keys: None, steps: None })),
        doc: doc("2.2.0", "Watches keys, so that the next EXEC aborts if any of them changes.", "key [key ...]"),
        key_specs: &[key::all(key::METADATA_READ)], ..PLAIN },
];

/// Handles `WATCH` in a partition: registers a watch on each key and replies with the keys'
/// versions.
fn versions(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    let mut versions = Vec::with_capacity(args.len());
    for (index, key) in args.iter().enumerate() {
        let hash = call.hash_of(index);
        let Some(version) = call.tables.watch(call.table, hash, key) else {
            for (hash, version) in versions {
                call.tables.observers.watches.unwatch(call.table, hash, version);
            }
            return Err(crate::refusal_text(&quorate_batch::refusal::Refusal::Exhausted).into());
        };
        versions.push((hash, version));
    }
    call.reply.array(versions.len());
    for (_, version) in versions {
        // Versions start from a millisecond timestamp shifted left by 20 bits, so they fit in an
        // `i64`.
        call.reply.int(version.cast_signed());
    }
    Ok(())
}

/// Releases watches. The arguments hold pairs of a key hash and its watched version, 8 bytes each.
fn unwatch(call: &mut Call<'_>) -> CommandResult {
    for pair in call.args.iter().flat_map(|arg| arg.as_chunks::<8>().0.as_chunks::<2>().0) {
        let [hash, version] = pair.map(u64::from_le_bytes);
        call.tables.observers.watches.unwatch(call.table, hash, version);
    }
    call.reply.ok();
    Ok(())
}
