//! The *changes* that a standby cluster extracts from its primary cluster's log, and the operations
//! that apply them.
//!
//! A change is a write with the time at which the primary ran it. Suppose that a counter expires at
//! second 10, and that the primary increments it at second 9. A standby that applies the increment
//! at second 12 must still find the counter. The standby's partitions therefore have a *hold*,
//! which suspends expiry, and only changes make keys expire.
//!
//! The first argument of a change has the time, and whether the primary had a hold itself. Within a
//! slot range, `CLEAR` flushes tables (Redis databases), `SWAP` exchanges two, and `PURGE` deletes
//! their expired keys. `DEFINE` replaces the definitions of a table's search indexes, and `EMPTY` deletes the documents
//! of some indexes. Sizes are in bytes:
//!
//! ```text
//! opcode of a command   | time, 8 | hold, 1 |  the command's arguments ..
//! EXPIRE, EVICT         | time, 8 | hold, 1 |  key | only if it has an expiry, 1
//! CLEAR, SWAP, PURGE    | time, 8 | hold, 1 |  tables, 1 each | first slot, 2 | last slot, 2
//! DEFINE, EMPTY         | time, 8 | hold, 1 |  table, 1       | first slot, 2 | last slot, 2 | definitions
//! ```

use super::{Redis, by_code, effects, lookup, traits_of};
use crate::archive::WHOLE;
use crate::call::Call;
use crate::command::{COPIES_VALUE, PLAIN, SCANS_VALUES, SCRIPTING, Spec, Split, WRITE, data};
use crate::dump::backup::{Commands, commands};
use crate::error::{CommandResult, SYNTAX};
use crate::key_spec::NO_KEYS;
use crate::{codes, fence, scripts};
use quorate_base::ids::{Millis, PartitionId, TableIndex};
use quorate_base::slots::SlotRange;
use quorate_batch::encoded_ops::EncodedOps;
use quorate_batch::machine::{Answered, CommittedWrite, StateMachine, Transactional};
use quorate_batch::{Batch, Layout, Op, OpCode, OpHead};
use quorate_search::catalog::IndexCatalog;
use quorate_store::key_state::KeyState;
use quorate_store::pages::PagedItem;
use quorate_store::tables::{Access, ClientAccess, Expires, KeyHasher, Tables};
use std::collections::BTreeSet;

#[rustfmt::skip]
pub(super) const OPERATIONS: &[Spec] = &[
    Spec { name: "(replay)", arity: -3, flags: WRITE | SCRIPTING, keys: NO_KEYS, run: data(codes::REPLAY, replay, WHOLE),
        doc: scripts::doc("7.0.0", "Applies changes to a standby, and sets its clients' access.", ""), ..PLAIN },
    Spec { name: "(count)", arity: 1, flags: SCRIPTING, keys: NO_KEYS, run: data(codes::COUNT_KEYS, count, WHOLE),
        doc: scripts::doc("7.0.0", "Counts the keys of a table, even while a standby loads.", ""), ..PLAIN },
];

/// The pseudo-opcodes of the changes that are no commands.
const EXPIRE: OpCode = OpCode(u16::MAX - 1);
const EVICT: OpCode = OpCode(u16::MAX - 2);
const RANGE_CODES: [(RangeAction, OpCode); 5] = [
    (RangeAction::Clear, OpCode(u16::MAX - 3)),
    (RangeAction::Swap, OpCode(u16::MAX - 4)),
    (RangeAction::Purge, OpCode(u16::MAX - 5)),
    (RangeAction::Define, OpCode(u16::MAX - 6)),
    (RangeAction::Empty, OpCode(u16::MAX - 7)),
];

/// The header of a change that must let nothing expire.
const TIMELESS: Header = [0, 0, 0, 0, 0, 0, 0, 0, 1];

/// The size in bytes of the pieces in which a large value is loaded.
const PIECE_BYTES: usize = 256 << 10;

/// The catalog keys of the follower's [checkpoint](crate::checkpoint), and of the state from which
/// it continues. A split passes on the keys that are numbers.
pub const CHECKPOINT_KEY: &[u8] = b"16383";
/// See [`CHECKPOINT_KEY`].
pub const SHADOWS_KEY: &[u8] = b"16384";

type Header = [u8; 9];

/// The effect of a [`RangeChange`] on the keys in its slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RangeAction {
    /// Deletes the keys.
    Clear,
    /// Exchanges the keys of two tables.
    Swap,
    /// Deletes the expired keys, as a first hold does.
    Purge,
    /// Replaces the definitions of the search indexes, in each partition that has one of the slots. It follows every
    /// change of the definitions, even a flush, because a change of some slots does not affect them.
    Define,
    /// Deletes the documents of search indexes.
    Empty,
}

impl RangeAction {
    /// Returns whether the work grows with the number of keys in the slots.
    pub fn visits_keys(self) -> bool {
        !matches!(self, RangeAction::Purge | RangeAction::Define)
    }
}

/// A change of all keys in some slots. Each partition of the primary logs a `FLUSHDB` for its own
/// slots, and the standby's partitions may have other boundaries.
#[derive(Clone, Debug)]
pub struct RangeChange {
    /// The kind of change.
    pub action: RangeAction,
    /// The tables.
    pub tables: Vec<TableIndex>,
    /// The slots.
    pub slots: SlotRange,
    header: Header,
    /// The encoded definitions of search indexes, if the action needs any.
    definitions: Vec<u8>,
}

impl RangeChange {
    /// Returns a change of whole tables.
    pub fn new(action: RangeAction, tables: impl IntoIterator<Item = TableIndex>) -> RangeChange {
        RangeChange {
            action,
            tables: tables.into_iter().collect(),
            slots: SlotRange::ALL,
            header: TIMELESS,
            definitions: Vec::new(),
        }
    }

    /// Returns the change that gives a table the definitions that it has in `tables`.
    pub fn define(tables: &Tables, table: TableIndex) -> RangeChange {
        RangeChange {
            definitions: tables.index_definitions(table).to_vec(),
            ..RangeChange::new(RangeAction::Define, [table])
        }
    }

    /// Decodes a change, unless it concerns named keys.
    #[inline]
    pub fn read(Op { head, args }: &Op<'_>) -> Option<RangeChange> {
        let slot = |at| args.get(at).try_into().ok().map(u16::from_le_bytes);
        Some(RangeChange {
            action: RANGE_CODES.iter().find(|(_, code)| *code == head.code)?.0,
            tables: args
                .get(1)
                .iter()
                .map(|table| TableIndex::try_from(*table).ok())
                .collect::<Option<_>>()?,
            slots: SlotRange { first: slot(2)?, last: slot(3)? },
            header: args.get(0).try_into().ok()?,
            definitions: args.get(4).to_vec(),
        })
    }

    /// Appends the change to a batch.
    pub fn push(&self, changes: &mut Batch) {
        let tables: Vec<u8> = self.tables.iter().map(|table| (*table).into()).collect();
        let head = head(RANGE_CODES[self.action as usize].1, TableIndex::default());
        changes.push(
            head,
            [
                &self.header[..],
                &tables,
                &self.slots.first.to_le_bytes(),
                &self.slots.last.to_le_bytes(),
            ]
            .into_iter()
            .chain(Some(&self.definitions[..]).filter(|bytes| !bytes.is_empty())),
        );
    }

    fn apply(&self, tables: &mut Tables) {
        let keys = |tables: &Tables, table| tables.keyspace.keys_in(table, self.slots, |_| true);
        match (self.action, &self.tables[..]) {
            (RangeAction::Purge, all) => {
                all.iter().for_each(|table| tables.remove_expired(*table, self.slots))
            }
            (RangeAction::Clear, all) if self.slots == SlotRange::ALL => {
                all.iter().for_each(|table| tables.clear(*table))
            }
            (RangeAction::Clear, all) => {
                for &table in all {
                    for key in keys(tables, table) {
                        tables.install(KeyState { table, key, held: None, events: Vec::new() });
                    }
                }
            }
            (RangeAction::Swap, &[one, other]) if self.slots == SlotRange::ALL => {
                tables.swap(one, other)
            }
            (RangeAction::Swap, &[one, other]) => {
                for key in BTreeSet::from_iter(
                    [one, other].into_iter().flat_map(|table| keys(tables, table)),
                ) {
                    let states = [(one, other), (other, one)]
                        .map(|(from, table)| KeyState { table, ..tables.key_state(from, &key) });
                    states.into_iter().for_each(|state| tables.install(state));
                }
            }
            (RangeAction::Swap, _) => {}
            (RangeAction::Define, all) => {
                all.iter().for_each(|table| tables.set_index_definitions(*table, &self.definitions))
            }
            (RangeAction::Empty, all) => {
                for (index, table) in IndexCatalog::decode(&self.definitions)
                    .unwrap_or_default()
                    .indexes
                    .iter()
                    .zip(all)
                {
                    // The primary has parsed the same definition.
                    quorate_search::delete_documents(tables, *table, index, self.slots).ok();
                }
            }
        }
    }
}

fn head(code: OpCode, table: TableIndex) -> OpHead {
    OpHead { table, ..OpHead::without_keys(code, PartitionId(0)) }
}

/// Implements `Administration::record`. A [`RangeChange`] may still name more slots and tables than
/// the partition has.
pub(super) fn record(
    change: CommittedWrite<'_>,
    tables: &mut Tables,
    now: Millis,
    journal: &mut Batch,
) {
    let mut header = [u8::from(tables.expiry.is_held()); 9];
    header[..8].copy_from_slice(&now.0.to_le_bytes());
    let op = match change {
        CommittedWrite::Run(op) => op,
        CommittedWrite::Expire(table, key) => {
            return journal.push(head(EXPIRE, table), [&header, key]);
        }
        CommittedWrite::Evict(table, key, only_expiring) => {
            return journal.push(head(EVICT, table), [&header, key, &[only_expiring.into()]]);
        }
    };
    let Some((spec, data)) = by_code(op.head.code) else { return };
    if matches!(data.code, codes::EFFECT | codes::GROWING_EFFECT)
        && let Some((now, command)) =
            effects::command(&op).filter(|(_, command)| Redis::knows(command.head.code))
    {
        return record(CommittedWrite::Run(command), tables, now, journal);
    }
    let mut has_keys = false;
    Redis::keys(&op, &mut |table, _| has_keys |= table != TableIndex::CATALOG);
    let step = spec.keys.step as usize;
    match data.code {
        codes::FENCED | codes::FENCED_ADD | codes::FENCED_MSET
            if fence::check_epoch(op.args, tables).is_err() => {}
        _ if !has_keys => record_keyless(&op, tables, (now, header), journal),
        // The keys of `MSET` or `DEL` may be in different partitions of the standby.
        _ if matches!(data.split, Split::PerKey(_)) && op.args.len().is_multiple_of(step) => {
            for at in (0..op.args.len()).step_by(step) {
                journal.push_arg(&header);
                journal.push(
                    OpHead { hash: tables.hasher().hash(op.args.get(at)), ..op.head },
                    op.args.tail(at).iter().take(step),
                );
            }
        }
        _ => {
            journal.push_arg(&header);
            journal.push_op(&op);
        }
    }
}

/// Runs an operation that names no client's key, and records its effect on whole tables.
fn record_keyless(
    op: &Op<'_>,
    tables: &mut Tables,
    (now, header): (Millis, Header),
    journal: &mut Batch,
) {
    let (was_held, mut reply) = (tables.expiry.is_held(), Vec::new());
    let definitions = Vec::from_iter(
        TableIndex::all().map(|table| (table, tables.index_definitions(table).to_vec())),
    );
    if let Some(index) = crate::search::emptied_index(op, tables) {
        let definitions = IndexCatalog { indexes: vec![index] }.encode();
        RangeChange {
            header,
            definitions,
            ..RangeChange::new(RangeAction::Empty, [op.head.table])
        }
        .push(journal);
    }
    tables.begin(now, Access::Write);
    match op.head.code {
        codes::REPLAY => tables.set_client_access(read_access(op.args.get(0))),
        _ => Redis::run(op, tables, now, &mut reply),
    }
    if !was_held && tables.restrictions.holds().next().is_some() {
        RangeChange { header, ..RangeChange::new(RangeAction::Purge, TableIndex::all()) }
            .push(journal);
    }
    match op.head.code {
        _ if Redis::has_failed(&reply) => {}
        codes::FLUSHALL => RangeChange::new(RangeAction::Clear, TableIndex::all()).push(journal),
        codes::FLUSHDB => RangeChange::new(RangeAction::Clear, [op.head.table]).push(journal),
        codes::SWAPDB => {
            RangeChange::new(RangeAction::Swap, crate::swapped_tables(op).unwrap_or_default())
                .push(journal)
        }
        // The primary was once a standby itself.
        codes::REPLAY => EncodedOps::read(op.args.get(1), 0)
            .and_then(|changes| changes.to_batch().ok())
            .unwrap_or_default()
            .iter()
            .for_each(|change| {
                journal.push_op(&change);
                // The replica must know the definitions that a later command changes.
                RangeChange::read(&change).inspect(|range| range.apply(tables));
            }),
        _ => {}
    }
    for (table, _) in
        definitions.iter().filter(|(table, before)| tables.index_definitions(*table) != before)
    {
        RangeChange::define(tables, *table).push(journal);
    }
}

/// Appends a change that replaces or deletes a key.
pub fn push_state(changes: &mut Batch, state: &KeyState, now: Millis) {
    changes.push_arg(&TIMELESS);
    effects::push_state(changes, codes::EFFECT, (head(codes::EFFECT, state.table), now), state);
}

/// Returns the changes that create a key which is absent, each of a limited size.
pub fn pieces(state: &KeyState, hasher: KeyHasher, now: Millis) -> impl Iterator<Item = Batch> {
    let large = state.held.as_ref().filter(|held| held.value.bytes() > PIECE_BYTES);
    let item = large.map(|held| PagedItem {
        table: state.table,
        key: &state.key,
        value: held.value.borrow(),
        expires: held.expires,
        last_access: Default::default(),
    });
    let sequence = match item.map(|item| commands(item, PIECE_BYTES, false)) {
        Some(Commands::Sequence(sequence)) => Some(sequence),
        _ => None,
    };
    let whole = sequence.is_none().then(|| {
        let mut batch = Batch::new();
        push_state(&mut batch, state, now);
        batch
    });
    whole.into_iter().chain(sequence.into_iter().flatten().filter_map(move |command| {
        let ((name, args), mut batch) = (command.split_first()?, Batch::new());
        batch.push_arg(&[&now.0.to_le_bytes()[..], &[1]].concat());
        batch.push(
            OpHead {
                hash: hasher.hash(&state.key),
                ..head(lookup(name)?.data()?.code, state.table)
            },
            args.iter().map(Vec::as_slice),
        );
        Some(batch)
    }))
}

fn command<'a>(change: &Op<'a>) -> Op<'a> {
    Op { args: change.args.tail(1), ..*change }
}

/// Calls `visit` for each key that a change names.
pub fn visit_keys(change: &Op<'_>, visit: &mut dyn FnMut(TableIndex, &[u8])) {
    match change.head.code {
        EXPIRE | EVICT => visit(change.head.table, change.args.get(1)),
        _ => Redis::keys(&command(change), visit),
    }
}

/// Returns whether a change may read keys that it does not name, as `SORT` with a pattern does.
pub fn has_dynamic_keys(change: &Op<'_>) -> bool {
    Redis::has_dynamic_keys(&command(change))
}

/// Returns the primary's time of a change whose work may far exceed its size, such as
/// `ZUNIONSTORE`.
#[inline]
pub fn time_if_heavy(change: &Op<'_>) -> Option<Millis> {
    let is_heavy = traits_of(change.head.code).flags & (SCANS_VALUES | COPIES_VALUE) != 0;
    change
        .args
        .get(0)
        .first_chunk()
        .filter(|_| is_heavy)
        .map(|time| Millis(u64::from_le_bytes(*time)))
}

/// Returns whether a change pops from the first key with data. It then has the same effect where
/// its other keys are absent.
pub fn is_pop(change: &Op<'_>) -> bool {
    use codes::{BLMPOP, BLPOP, BRPOP, BZMPOP, BZPOPMAX, BZPOPMIN, GUARDED, LMPOP, ZMPOP};
    [BLMPOP, BLPOP, BRPOP, BZMPOP, BZPOPMAX, BZPOPMIN, GUARDED, LMPOP, ZMPOP]
        .contains(&change.head.code)
}

/// Returns the changes that remove the expired keys of a change.
pub fn expiries(change: &Op<'_>) -> Batch {
    let mut changes = Batch::new();
    visit_keys(change, &mut |table, key| {
        changes.push(head(EXPIRE, table), [change.args.get(0), key])
    });
    changes
}

/// Returns changes of one key each with the same effect on `tables`, such as a pop and a push for
/// `LMOVE`. The [`expiries`] must have been applied.
pub fn steps(change: &Op<'_>, tables: &mut Tables) -> Option<Batch> {
    let (op, mut queries, mut changes) = (command(change), Batch::new(), Batch::new());
    (by_code(op.head.code)?.1.steps?.query)(op.args, &mut |key, code, args| {
        queries
            .push(OpHead { code, hash: tables.hasher().hash(key), ..op.head }, args.iter().copied())
    });
    if queries.is_empty() {
        return None;
    }
    let replies: Vec<_> = queries
        .iter()
        .map(|query| {
            let mut reply = Vec::new();
            Redis::run(&query, tables, tables.now(), &mut reply);
            reply
        })
        .collect();
    let answers: Vec<_> =
        queries.iter().zip(&replies).map(|(op, reply)| Answered { op, reply }).collect();
    Redis::conclude(&op, &answers, &mut Vec::new(), &mut |head, args| {
        changes.push_arg(change.args.get(0));
        changes.push(head, args.iter().copied());
    });
    Some(changes)
}

/// Returns one `XREADGROUP` for each stream of an `XREADGROUP`. They have its effect unless it
/// fails.
pub fn reads_per_stream(change: &Op<'_>, hasher: KeyHasher) -> Batch {
    let (mut streams, mut reads, args) = (0, Batch::new(), change.args);
    visit_keys(change, &mut |_, _| streams += usize::from(change.head.code == codes::XREADGROUP));
    let first = args.len().saturating_sub(2 * streams);
    for at in first..first + streams {
        reads.push(
            OpHead { hash: hasher.hash(args.get(at)), ..change.head },
            args.iter().take(first).chain([args.get(at), args.get(at + streams)]),
        );
    }
    reads
}

/// Applies a change with several keys, and returns the keys that it has written.
pub fn apply_and_list(change: &Op<'_>, tables: &mut Tables) -> Vec<(TableIndex, Vec<u8>)> {
    tables.observers.record_events(true);
    let mut reply = Vec::new();
    apply(change, tables, &mut reply);
    let mut written: Vec<_> = tables.observers.take_changed_keys().into_keys().collect();
    // A delivery changes a stream without an event.
    if change.head.code == codes::XREADGROUP && !Redis::has_failed(&reply) {
        visit_keys(change, &mut |table, key| written.push((table, key.to_vec())));
    }
    written
}

/// Applies one change to tables that are not open. `reply` is a reusable buffer.
pub fn apply(change: &Op<'_>, tables: &mut Tables, reply: &mut Vec<u8>) {
    let Some((now, [is_held])) = change.args.get(0).split_first_chunk() else { return };
    let (now, was_held, op) =
        (Millis(u64::from_le_bytes(*now)), tables.expiry.is_held(), command(change));
    tables.begin(now, Access::Write);
    tables.expiry.set_held(*is_held != 0);
    reply.clear();
    match op.head.code {
        EXPIRE => drop(tables.expire(op.head.table, op.args.get(0), now)),
        EVICT => tables.evict(op.head.table, op.args.get(0), op.args.get(1) == [1], now),
        code if Redis::knows(code) && code != codes::REPLAY => Redis::run(&op, tables, now, reply),
        _ => RangeChange::read(change).into_iter().for_each(|range| range.apply(tables)),
    }

    tables.expiry.set_held(was_held);
}

/// Appends the operation that sets the access of a partition's clients, applies `changes`, and
/// stores any `shadows`.
pub fn push_replay(
    part: &mut Batch,
    partition: PartitionId,
    access: ClientAccess,
    changes: &Batch,
    shadows: Option<&[u8]>,
) {
    let mut bytes = Vec::new();
    changes.encode(&mut bytes);
    part.push(
        OpHead::without_keys(codes::REPLAY, partition),
        [&[access as u8][..], &bytes].into_iter().chain(shadows),
    );
}

/// Appends the operation that replaces the checkpoint, or fails if it is not the `old` one.
pub fn push_checkpoint(part: &mut Batch, partition: PartitionId, [old, new]: [&[u8]; 2]) {
    part.push(
        OpHead::without_keys(codes::CLUSTER_CHECKPOINT, partition),
        [b"checkpoint", CHECKPOINT_KEY, old, new],
    );
}

/// Appends the read of a table's number of keys. The reply is a little-endian `u64`.
pub fn push_count(part: &mut Batch, partition: PartitionId, table: TableIndex) {
    part.push(OpHead { partition, ..head(codes::COUNT_KEYS, table) }, []);
}

/// Implements `Administration::replayed_changes`. A lone flush does not count, so that a full
/// standby can be emptied.
pub(super) fn replayed_changes(op: &Op<'_>) -> usize {
    let is_flush = |changes: &EncodedOps<'_>| {
        changes.len() == 1
            && changes
                .decode(&mut Layout::default())
                .is_ok_and(|changes| RangeChange::read(&changes.op(0)).is_some())
    };
    EncodedOps::read(op.args.get(1), 0)
        .filter(|changes| !is_flush(changes))
        .map_or(0, |changes| changes.len())
}

fn read_access(arg: &[u8]) -> ClientAccess {
    [ClientAccess::Open, ClientAccess::ReadOnly]
        .into_iter()
        .find(|access| arg == [*access as u8])
        .unwrap_or(ClientAccess::Loading)
}

fn replay(call: &mut Call<'_>) -> CommandResult {
    let (mut layout, mut reply) = (Layout::default(), Vec::new());
    let changes = EncodedOps::read(call.args.get(1), 0)
        .and_then(|changes| changes.decode(&mut layout).ok())
        .ok_or(SYNTAX)?;
    call.tables.set_client_access(read_access(call.args.get(0)));
    if call.args.len() > 2 {
        call.tables.put(
            TableIndex::CATALOG,
            call.tables.hasher().hash(SHADOWS_KEY),
            SHADOWS_KEY,
            call.args.get(2),
            Expires::Never,
        );
    }
    for change in changes.iter() {
        let before = quorate_base::meter::volume();
        apply(&change, call.tables, &mut reply);
        call.tables.free_for_allocations(before);
    }
    Ok(())
}

fn count(call: &mut Call<'_>) -> CommandResult {
    call.reply.raw(&(call.tables.keyspace.len(call.table) as u64).to_le_bytes());
    Ok(())
}
