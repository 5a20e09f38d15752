//! Script effects: the writes of a script, encoded as operations for the log. Replicas apply the
//! effects and never run Lua.
//!
//! An effect is usually a command that the script called, with the timestamp at which it ran on a
//! copy of its keys. The keys do not change before the effect is applied, so replaying the command
//! at that timestamp gives the same result. A `STATE` effect carries a key's new value and keyspace
//! events instead, for example after a `RENAME` across partitions. A `POSTPONE` effect extends the
//! TTLs that a long script has set.
//!
//! The first argument of an effect is a 10-byte header. Sizes are in bytes:
//!
//! ```text
//! | timestamp, 8 | code, 2  |  the command's arguments ..
//! | timestamp, 8 | STATE    |  key | events | expiry, 0 or 8 | encoding and content, empty if deleted
//! | timestamp, 8 | POSTPONE |  key | milliseconds, 8 | applies to the key itself, 1 | hash fields ..
//! ```

use super::{Redis, by_code};
use crate::call::Call;
use crate::command::{DENYOOM, PLAIN, SCRIPTING, Spec, Split, WRITE, data_with_keys};
use crate::error::CommandResult;
use crate::key_spec::NO_KEYS;
use crate::{codes, scripts};
use quorate_base::ids::{Millis, PartitionId, TableIndex};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_batch::{Args, Batch, BatchRef, Op, OpCode, OpHead};
use quorate_store::key_state::{HeldValue, KeyState};
use quorate_store::tables::{Access, KeyRef};
use quorate_store::value::{Encoding, ValueBuf};

/// A pseudo-opcode inside an effect that installs the complete state of a key instead of replaying
/// a command.
const STATE: OpCode = OpCode(0);
/// A pseudo-command that postpones the expiry of a key or of hash fields; see [`ttl`](crate::ttl).
const POSTPONE: OpCode = OpCode(u16::MAX);

#[rustfmt::skip]
pub(crate) const OPERATIONS: &[Spec] = &[
    Spec { name: "(effect)", arity: -1, flags: WRITE | SCRIPTING, keys: NO_KEYS, run: data_with_keys(codes::EFFECT, apply, Split::Gather, visit_effect_keys),
        doc: scripts::doc("7.0.0", "Applies a write made by a script.", ""), ..PLAIN },
    Spec { name: "(growing effect)", arity: -1, flags: WRITE | DENYOOM | SCRIPTING, keys: NO_KEYS, run: data_with_keys(codes::GROWING_EFFECT, apply, Split::Gather, visit_effect_keys),
        doc: scripts::doc("7.0.0", "Applies a write made by a script, if enough memory is available.", ""), ..PLAIN },
];

/// Appends the effect of a command that ran at `timestamp`. `kind` is [`codes::GROWING_EFFECT`]
/// if the script must be rejected when memory is exhausted, and otherwise [`codes::EFFECT`].
pub(crate) fn push<'a>(
    effects: &mut Batch,
    kind: OpCode,
    (head, timestamp): (OpHead, Millis),
    args: impl Iterator<Item = &'a [u8]>,
) {
    let mut prefix = [0; 10];
    prefix[..8].copy_from_slice(&timestamp.0.to_le_bytes());
    prefix[8..].copy_from_slice(&head.code.0.to_le_bytes());
    effects.push_arg(&prefix);
    effects.push(OpHead { code: kind, ..head }, args);
}

/// Appends an effect that sets a key to `state`.
pub(crate) fn push_state(
    effects: &mut Batch,
    kind: OpCode,
    (head, timestamp): (OpHead, Millis),
    state: &KeyState,
) {
    let (mut expiry, mut bytes) = (Vec::new(), Vec::new());
    if let Some(HeldValue { value, expires }) = &state.held {
        expiry.extend(expires.iter().flat_map(|at| at.0.to_le_bytes()));
        bytes.push(value.borrow().encoding().number());
        match value {
            ValueBuf::Encoded(_, content) => bytes.extend_from_slice(content),
            ValueBuf::Large(large) => large.write_whole(&mut bytes),
        }
    }
    let args = [&state.key[..], &state.events, &expiry, &bytes];
    push(effects, kind, (OpHead { code: STATE, ..head }, timestamp), args.into_iter());
}

/// Appends an effect that postpones the expiry of `fields` by `ms` milliseconds. If `whole_key` is
/// set, it also postpones the key's own expiry.
pub(crate) fn push_postponement(
    effects: &mut Batch,
    (partition, key, timestamp): (PartitionId, KeyRef<'_>, Millis),
    ms: u64,
    whole_key: bool,
    fields: &[&[u8]],
) {
    let head = OpHead { code: POSTPONE, partition, table: key.table, resp3: false, hash: key.hash };
    let (ms, whole_key) = (ms.to_le_bytes(), [u8::from(whole_key)]);
    let args = [key.name, &ms, &whole_key].into_iter().chain(fields.iter().copied());
    push(effects, codes::EFFECT, (head, timestamp), args);
}

/// The [`landmark`] of a bulk load.
pub const LOAD: &str = "LOAD";

/// Describes the first `max` operations or effects that replace whole tables, such as `FLUSHDB 3`,
/// and gives their indexes.
pub fn landmarks(ops: BatchRef<'_>, max: usize) -> Vec<(String, usize)> {
    let mut found = Vec::new();
    for at in 0..ops.len() {
        if let Some(command) = landmark(&ops.op(at))
            && found.len() < max
        {
            found.push((command, at));
        }
    }
    found
}

#[inline(always)]
fn landmark(op: &Op<'_>) -> Option<String> {
    let (code, args) = match op.head.code {
        codes::EFFECT | codes::GROWING_EFFECT => {
            read(op.args).map(|(_, code, args)| (code, args))?
        }
        code => (code, op.args),
    };
    let table = |at| crate::argv::table_index(args.get(at)).ok();
    match code {
        codes::FLUSHALL => Some("FLUSHALL".into()),
        codes::FLUSHDB => Some(format!("FLUSHDB {}", op.head.table)),
        codes::SWAPDB => Some(format!("SWAPDB {} {}", table(0)?, table(1)?)),
        // An import, a copy and a restore each raise the fence.
        codes::CLUSTER_FENCE => Some(LOAD.into()),
        _ => None,
    }
}

/// Decodes an effect into its timestamp, and the opcode and arguments of the command that it wraps.
/// Returns `None` if the header is malformed, or names an unknown or scripting operation.
fn read(args: Args<'_>) -> Option<(Millis, OpCode, Args<'_>)> {
    let (timestamp, code) = args.get(0).split_first_chunk()?;
    let code = OpCode(u16::from_le_bytes(code.try_into().ok()?));
    let is_command = by_code(code).is_some_and(|(spec, _)| spec.flags & SCRIPTING == 0);
    (is_command || matches!(code, STATE | POSTPONE))
        .then(|| (Millis(u64::from_le_bytes(*timestamp)), code, args.tail(1)))
}

/// Returns the timestamp and the command of an effect.
pub(crate) fn command<'a>(effect: &Op<'a>) -> Option<(Millis, Op<'a>)> {
    let (timestamp, code, args) = read(effect.args)?;
    Some((timestamp, Op { head: OpHead { code, ..effect.head }, args }))
}

/// Returns the command inside a [`codes::GROWING_EFFECT`], or `None` for any other operation. The
/// effect's growth is estimated from that command.
pub(crate) fn growing_command<'a>(effect: &Op<'a>) -> Option<Op<'a>> {
    Some((effect.head.code == codes::GROWING_EFFECT).then(|| command(effect))??.1)
}

/// Applies a `STATE` effect. A malformed one changes nothing.
fn install_state(call: &mut Call<'_>, args: Args<'_>) {
    let (key, events) = (call.tables.key(call.table, args.get(0)), args.get(1));
    let Some((encoding, content)) = args.get(3).split_first() else {
        let (key, events) = (key.name.to_vec(), events.to_vec());
        return call.tables.install(KeyState { table: call.table, key, held: None, events });
    };
    let expires = args.get(2).try_into().ok().map(|at| Millis(u64::from_le_bytes(at)));
    if let Some(encoding) = Encoding::from_number(*encoding) {
        call.tables.install_encoded(key, (encoding, content, expires), events);
    }
}

fn visit_effect_keys(table: TableIndex, args: Args<'_>, visit: &mut dyn FnMut(TableIndex, &[u8])) {
    match read(args) {
        Some((_, STATE | POSTPONE, args)) => visit(table, args.get(0)),
        Some((_, code, args)) => {
            let head = OpHead { table, ..OpHead::without_keys(code, PartitionId(0)) };
            Redis::keys(&Op { head, args }, visit);
        }
        None => {}
    }
}

/// Applies an effect. The reply is empty, because the script has already produced the client's
/// reply.
fn apply(call: &mut Call<'_>) -> CommandResult {
    let Some((timestamp, code, args)) = read(call.args) else { return Ok(()) };
    let timestamp =
        if enabled(Rule::EffectsKeepTheirTimestamp) { timestamp } else { call.tables.now() };
    call.tables.begin(timestamp, Access::Write);
    if code == STATE {
        install_state(call, args);
        return Ok(());
    }
    if code == POSTPONE {
        postpone(call, args);
        return Ok(());
    }
    let Call { partition, table, hash, .. } = *call;
    let op = Op { head: OpHead { code, partition, table, resp3: false, hash }, args };
    call.reply.discard(|reply| Redis::run(&op, call.tables, timestamp, reply));
    Ok(())
}

#[cold]
fn postpone(call: &mut Call<'_>, args: Args<'_>) {
    let Ok(ms) = args.get(1).try_into().map(u64::from_le_bytes) else { return };
    let later = |at: Millis| Some(Millis(at.0.saturating_add(ms)).min(Millis::LATEST));
    let key = KeyRef { table: call.table, hash: call.hash, name: args.get(0) };
    let expires = call.tables.peek(key.table, key.hash, key.name).and_then(|item| item.expires());
    if let Some(at) = expires.filter(|_| args.get(2) == [1]) {
        call.tables.set_expiry(key.table, key.hash, key.name, later(at));
    }
    // A key of another type has no fields to postpone.
    let _ = call.tables.edit_hash(key, |hash| {
        for field in args.iter().skip(3) {
            if let Some(at) = hash.as_ref().get_with_expiry(field).and_then(|(_, expires)| expires)
            {
                hash.set_expiry(field, later(at));
            }
        }
    });
}
