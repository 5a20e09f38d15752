//! `FENCED`, `CLUSTER FENCE` and `CLUSTER FENCES`, with which a bulk load revokes the writes that
//! it has abandoned.
//!
//! ```text
//! CLUSTER FENCE 7
//! FENCED 7 SET a old       is delayed by a paused node, and resent through another node
//! CLUSTER FENCE 8          from here on, the delayed write fails
//! ```
//!
//! A load tags each write with a number, its *epoch*. Each partition stores a *fence*: the lowest
//! epoch whose writes it accepts. The fence only rises, so a delayed `CLUSTER FENCE` cannot revive
//! a write. It is stored as a hidden key, and is checked when a write is applied, so all replicas
//! decide alike. A partition without a fence accepts no epoch, because it may have lost its fence
//! in a restart.

use super::argv::Argv;
use super::call::Call;
use super::command::{
    ADMIN, CommandGroup, DENYOOM, Data, Doc, GROWS_VALUES, NO_MULTI, NOSCRIPT, PLAIN, Run, Spec,
    Split, WRITE, data,
};
use super::error::{CommandError, CommandResult};
use super::key_spec::Keys;
use super::{codes, dump, events, keys, strings};
use quorate_base::ids::TableIndex;
use quorate_base::meter::MeteredIterator;
use quorate_batch::{Args, Op, OpCode, OpHead};
use quorate_store::events::event;
use quorate_store::number::parse_int;
use quorate_store::tables::{Expires, FENCE_KEY, Tables};

/// The error for a write whose epoch is below the fence.
pub const REVOKED: &str = "REVOKED the epoch of this write has ended";

const INVALID_EPOCH: CommandError =
    CommandError::new(&"ERR invalid epoch: expected a positive integer");

/// The error for a request for which [`is_huge`] holds.
pub(crate) const HUGE_EPOCH: &str =
    "ERR invalid epoch: it must not exceed the Unix time in milliseconds";

const GAP: CommandError =
    CommandError::new(&"ERR the start of the value was evicted or changed while it was loaded");

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "fenced", arity: -5, flags: WRITE | DENYOOM | GROWS_VALUES | ADMIN | NOSCRIPT | NO_MULTI, keys: Keys { first: 3, last: 3, step: 1 }, run: data(codes::FENCED, fenced, Split::Single),
        doc: Doc { group: CommandGroup::Cluster, since: "7.0.0", complexity: "That of the command",
            summary: "Runs a write of a bulk load, unless CLUSTER FENCE has ended its epoch.",
            syntax: "epoch command key arg [arg ...]" },
        padded_len: Some(|args| setrange_args(args).map_or(0, strings::required_len)), ..PLAIN },
    Spec { name: "fenced-add", arity: 4, flags: WRITE | DENYOOM | ADMIN | NOSCRIPT | NO_MULTI, keys: Keys { first: 2, last: 2, step: 1 }, run: data(codes::FENCED_ADD, add, Split::Single),
        doc: Doc { group: CommandGroup::Cluster, since: "7.0.0", complexity: "O(1)",
            summary: "Is a short form of FENCED epoch SET key value NX.", syntax: "epoch key value" },
        event: Some(event("set")), ..PLAIN },
    Spec { name: "fenced-mset", arity: -4, flags: WRITE | DENYOOM | ADMIN | NOSCRIPT | NO_MULTI, keys: Keys { first: 2, last: -1, step: 2 }, run: data(codes::FENCED_MSET, mset, Split::Gather),
        doc: Doc { group: CommandGroup::Cluster, since: "7.0.0", complexity: "O(N) where N is the number of keys",
            summary: "Is FENCED epoch SET key value for several keys of one slot.", syntax: "epoch key value [key value ...]" },
        event: Some(event("set")), ..PLAIN },
];

/// Returns the partition's fence, or 0 if it has none.
fn stored(tables: &Tables) -> i64 {
    tables
        .keyspace
        .content(tables.key(TableIndex::CATALOG, FENCE_KEY))
        .try_into()
        .map_or(0, i64::from_le_bytes)
}

/// Returns whether a request is a `CLUSTER FENCE` that could use up the epochs, because a fence
/// never falls. The limit is the Unix time, so a next epoch always becomes available. The planner
/// checks it, so the effect of a log entry depends on no clock.
#[inline]
pub(crate) fn is_huge(spec: &Spec, argv: Argv<'_>, now_ms: impl FnOnce() -> u64) -> bool {
    matches!(spec.run, Run::Data(Data { code: codes::CLUSTER_FENCE, .. }))
        && parse_int(argv.get(2)).is_some_and(|epoch| epoch > now_ms() as i64)
}

pub(super) fn raise(call: &mut Call<'_>) -> CommandResult {
    let Some(epoch @ 1..) = parse_int(call.args.get(1)) else {
        return Err(INVALID_EPOCH);
    };
    let (fence, hash) = (epoch.max(stored(call.tables)), call.tables.hasher().hash(FENCE_KEY));
    call.tables.put(TableIndex::CATALOG, hash, FENCE_KEY, &fence.to_le_bytes(), Expires::Never);
    call.tables.undo.affect_all();
    call.reply.ok();
    Ok(())
}

pub(super) fn list(call: &mut Call<'_>) -> CommandResult {
    call.reply.array(1);
    call.reply.int(stored(call.tables));
    Ok(())
}

/// Returns the command inside `FENCED` and its arguments, if it is one that a load uses. None of
/// them has a second key or returns a value.
#[inline]
fn command(args: Args<'_>) -> Option<(&'static Spec, Data, Args<'_>)> {
    let is_get = |at| args.get(at).eq_ignore_ascii_case(b"get");
    // This runs for every key of a load, and is cheaper than a lookup by name.
    let spec = match args.get(1) {
        b"SET" if !(4..args.len()).any(is_get) => const { find(strings::COMMANDS, codes::SET) },
        b"SETRANGE" => const { find(strings::COMMANDS, codes::SETRANGE) },
        b"PEXPIREAT" => const { find(keys::COMMANDS, codes::PEXPIREAT) },
        b"RESTORE-NATIVE" => const { find(dump::COMMANDS, codes::RESTORE_NATIVE) },
        _ => return None,
    };
    let data = spec.data()?;
    spec.accepts_arity(args.len() - 1).then(|| (spec, data, args.tail(2)))
}

/// Returns the arguments of the `SETRANGE` inside `FENCED`. No other allowed command can grow a
/// value by more than its arguments.
pub(super) fn setrange_args(args: Args<'_>) -> Option<Args<'_>> {
    if args.get(1) == b"SETRANGE" { Some(command(args)?.2) } else { None }
}

/// Checks the epoch in the first argument.
#[inline]
fn check(call: &Call<'_>) -> CommandResult {
    // Only a standby's replay reaches a restricted partition, and the primary has accepted that
    // write.
    if call.tables.restrictions.limit_clients() {
        Ok(())
    } else {
        check_epoch(call.args, call.tables)
    }
}

#[inline]
pub(crate) fn check_epoch(args: Args<'_>, tables: &Tables) -> CommandResult {
    let Some(epoch @ 1..) = parse_int(args.get(0)) else { return Err(INVALID_EPOCH) };
    if (1..=epoch).contains(&stored(tables)) { Ok(()) } else { Err(REVOKED.into()) }
}

/// Runs the most common write of an import. Two more arguments would cost a tenth of its time.
fn add(call: &mut Call<'_>) -> CommandResult {
    check(call)?;
    let (key, value) = (call.args.get(1), call.args.get(2));
    if call.tables.get(call.table, call.hash, key).is_some() {
        call.reply.bulk_or_nil(None);
        return Ok(());
    }
    call.tables.put(call.table, call.hash, key, value, Expires::Never);
    call.reply.ok();
    Ok(())
}

/// Runs the most common writes of a restore, whose keys arrive in order of slot.
fn mset(call: &mut Call<'_>) -> CommandResult {
    check(call)?;
    let args = Some(call.args).filter(|args| args.len() % 2 == 1).ok_or(crate::error::SYNTAX)?;
    for at in (1..args.len()).step_by(2).metered() {
        call.tables.put(
            call.table,
            call.tables.hasher().hash(args.get(at)),
            args.get(at),
            args.get(at + 1),
            Expires::Never,
        );
    }
    call.reply.ok();
    Ok(())
}

fn fenced(call: &mut Call<'_>) -> CommandResult {
    let (spec, data, args) = command(call.args).ok_or(
        "ERR FENCED expects SET (without GET), SETRANGE, PEXPIREAT or RESTORE-NATIVE, in capitals",
    )?;
    check(call)?;
    call.args = args;
    if data.code == codes::SETRANGE {
        // Padding would hide the loss of earlier pieces, for example by eviction.
        let length = call.string_len()?;
        if parse_int(args.get(1)).is_some_and(|offset| offset > length as i64) {
            return Err(GAP);
        }
    }
    if !call.tables.observers.is_recording_events() {
        return (data.run)(call);
    }
    let Call { partition, table, hash, .. } = *call;
    let head = OpHead { code: data.code, partition, table, resp3: call.reply.resp3(), hash };
    let event = events::default_event(spec);
    events::run_with_events(spec, &data, (&Op { head, args }, event), call, |call| {
        call.run(data.run)
    });
    Ok(())
}

/// Returns the spec with this opcode. A missing opcode is a compile error.
const fn find(specs: &'static [Spec], code: OpCode) -> &'static Spec {
    let mut at = 0;
    while !matches!(specs[at].data(), Some(data) if data.code.0 == code.0) {
        at += 1;
    }
    &specs[at]
}
