//! Runs a program's whole-database commands, such as `DBSIZE`, `FLUSHDB` and `SWAPDB`. These lock all
//! partitions of the database.
//!
//! If the script runs on copies, the partitions reply with their state from before it. This module
//! corrects the replies for the script's changes.

use super::{AbortReason, Workspace};
use crate::argv::{Argv, ArgvBuf};
use crate::codes;
use crate::command::Spec;
use crate::error::{MALFORMED_REPLY, SYNTAX};
use crate::reply::read_bulk;
use crate::reply::{Reply, integer_reply};
use crate::routing::RoutingContext;
use crate::scan::{ClusterScan, page};
use crate::server::flushes;
use crate::spec::Redis;
use crate::swapped_tables;
use quorate_base::ids::{Millis, PartitionId, TableIndex};
use quorate_batch::machine::Transactional;
use quorate_batch::source::{KeyChange, KeySource, TableChanges};
use quorate_batch::{Batch, Op, OpCode, OpHead};
use quorate_store::glob;
use quorate_store::number::parse_int;
use quorate_store::tables::{Access, KeyRef};
use quorate_store::value::ValueType;
use std::collections::BTreeSet;

impl Workspace {
    pub(super) fn execute_whole(
        &mut self,
        spec: &Spec,
        argv: Argv<'_>,
        place: &RoutingContext<'_>,
        source: &mut dyn KeySource,
        out: &mut Vec<u8>,
    ) -> Result<(), AbortReason> {
        let Some(code) = spec.data().map(|data| data.code) else { return Ok(()) };
        let (mut reply, all) = (Reply::new(out, place.resp3), place.partitions().iter());
        match code {
            codes::FLUSHDB | codes::FLUSHALL if !flushes(argv) => reply.error(&SYNTAX),
            codes::FLUSHDB | codes::FLUSHALL => {
                self.flush(code, code == codes::FLUSHALL, place, source)?;
                reply.ok();
            }
            codes::SWAPDB => self.swap(spec, argv, place, source, out)?,
            codes::DBSIZE => {
                let replies = read_partitions(all, code, &[], place, source)?;
                let TableChanges { is_emptied, keys, .. } = self.changes(place.table, None, source);
                let counted: i64 = replies.iter().filter_map(|count| integer_reply(count)).sum();
                let were = keys.values().filter(|key| key.was_there).count() as i64;
                let are = keys.values().filter(|key| key.holds.is_some()).count() as i64;
                reply.int(are + if is_emptied { 0 } else { counted - were });
            }
            codes::KEYS => {
                let replies = read_partitions(all, code, &[argv.get(1)], place, source)?;
                if let Some(error) = replies.iter().find(|replies| Redis::has_failed(replies)) {
                    reply.raw(error);
                    return Ok(());
                }
                let changes = self.changes(place.table, None, source);
                let wanted = |key: &[u8], _| glob::matches(argv.get(1), key, false);
                let found = replies.iter().flat_map(|replies| names(replies));
                list(&corrected(found, &changes, true, wanted), &mut reply);
            }
            codes::RANDOMKEY => {
                self.rng_state = place.hasher.digest(&self.rng_state.to_le_bytes());
                let random = self.rng_state.cast_signed().to_string();
                let changes = self.changes(place.table, None, source);
                let pick = |replies: Vec<Vec<u8>>| {
                    let found = replies.iter().flat_map(|replies| names(replies));
                    let found = corrected(found, &changes, true, |_, _| true);
                    Some(found[(self.rng_state as usize).checked_rem(found.len())?].to_vec())
                };
                let mut picked =
                    pick(read_partitions(all, code, &[random.as_bytes()], place, source)?);
                if picked.is_none() && !changes.is_emptied {
                    // The script has deleted every sampled key, so choose from the full key list.
                    let all = place.partitions().iter();
                    picked =
                        pick(read_partitions(all, codes::KEYS, &[b"*"], place, source)?);
                }
                reply.bulk_or_nil(picked.as_deref());
            }
            codes::SCAN => self.scan(code, argv, place, source, &mut reply)?,
            _ if crate::search::runs_in_programs(code) => self.execute_search(code, argv, place, source, &mut reply)?,
            _ => reply.error("ERR This Redis command is not allowed in a script or in a transaction with a script"),
        }
        Ok(())
    }

    fn flush(
        &mut self,
        code: OpCode,
        is_of_all: bool,
        place: &RoutingContext<'_>,
        source: &mut dyn KeySource,
    ) -> Result<(), AbortReason> {
        let partitions = match is_of_all {
            true => place.slot_map.all_except(Default::default()),
            false => place.partitions().iter().collect(),
        };
        let mut flush = Batch::new();
        flush.push(OpHead { table: place.table, ..OpHead::without_keys(code, PartitionId(0)) }, []);
        self.record_everywhere(&flush.op(0), &partitions, place, source)?;
        for table in TableIndex::all().filter(|table| is_of_all || *table == place.table) {
            self.overlay.tables.clear(table);
            self.emptied[table.index()] = true;
            self.definitions.remove(&table);
        }
        Ok(())
    }

    fn swap(
        &mut self,
        spec: &Spec,
        argv: Argv<'_>,
        place: &RoutingContext<'_>,
        source: &mut dyn KeySource,
        out: &mut Vec<u8>,
    ) -> Result<(), AbortReason> {
        let mut swap = Batch::new();
        swap.push(OpHead::without_keys(codes::SWAPDB, PartitionId(0)), argv.from(1));
        let op = swap.op(0);
        let Some([one, other]) = swapped_tables(&op) else {
            // The command's handler reports the invalid argument.
            self.run(spec, &op, Millis(0), out);
            return Ok(());
        };
        // The tables share their partitions, unless one of them is closed.
        let of = |table| place.slot_map.partitions_of(table).iter();
        let partitions = Vec::from_iter(BTreeSet::from_iter(of(one).chain(of(other))));
        let op = Op { head: OpHead { table: one, ..op.head }, ..op };
        self.record_everywhere(&op, &partitions, place, source)?;
        self.overlay.swap(one, other);
        self.emptied.swap(one.index(), other.index());
        let moved = [(one, other), (other, one)]
            .map(|(from, to)| Some((to, self.definitions.remove(&from)?)));
        self.definitions.extend(moved.into_iter().flatten());
        self.swaps.get_or_insert_default().swap(one, other);
        Reply::new(out, place.resp3).ok();
        Ok(())
    }

    /// Locks whole partitions, and records a write as an effect in each. The caller must apply it to
    /// the copies.
    pub(super) fn record_everywhere(
        &mut self,
        op: &Op<'_>,
        partitions: &[PartitionId],
        place: &RoutingContext<'_>,
        source: &mut dyn KeySource,
    ) -> Result<(), AbortReason> {
        let timestamps = open(partitions.iter().copied(), source)?;
        // A run on the source's own tables has no copies.
        if partitions.iter().any(|id| source.tables(*id).is_some()) {
            return Err(AbortReason::MissingKey);
        }
        // The earlier writes must precede this one in the log.
        self.finish(place).map_err(|_| AbortReason::LimitExceeded)?;
        for (&partition, timestamp) in partitions.iter().zip(timestamps) {
            self.record_effect(&Op { head: OpHead { partition, ..op.head }, ..*op }, timestamp)?;
            self.overlay.tables.begin(timestamp, Access::Write);
        }
        Ok(())
    }

    fn scan(
        &mut self,
        code: OpCode,
        argv: Argv<'_>,
        place: &RoutingContext<'_>,
        source: &mut dyn KeySource,
        reply: &mut Reply<'_>,
    ) -> Result<(), AbortReason> {
        let option = |name: &[u8]| {
            let mut options = (2..argv.len()).step_by(2);
            options.rfind(|at| argv.get(*at).eq_ignore_ascii_case(name)).map(|at| argv.get(at + 1))
        };
        let mut args: ArgvBuf = argv.from(0).collect();
        let count_min = source.scan_count_min();
        if argv.len().is_multiple_of(2)
            && option(b"count").and_then(parse_int).unwrap_or(0) < count_min
        {
            args.push(b"count");
            args.push(count_min.to_string().as_bytes());
        }
        open(place.partitions().iter(), source)?;
        let (mut scan, mut step) = (ClusterScan::new(code, args.argv(), place), Batch::new());
        while scan.step(&mut step).is_some() {
            scan.on_reply(source.read_table(&step.op(0)).ok_or(AbortReason::MissingKey)?);
            step.clear();
        }
        let mut replies = Vec::new();
        scan.finish(&mut Reply::new(&mut replies, false));
        let Some((cursor, found)) = page(&replies) else {
            match Redis::has_failed(&replies) {
                true => reply.raw(&replies),
                false => reply.error(&MALFORMED_REPLY),
            }
            return Ok(());
        };
        let wanted = |key: &[u8], holds: ValueType| {
            option(b"match").is_none_or(|pattern| glob::matches(pattern, key, false))
                && option(b"type")
                    .is_none_or(|name| name.eq_ignore_ascii_case(holds.name().as_bytes()))
        };
        let key_of = |name| KeyRef { table: place.table, hash: place.hasher.hash(name), name };
        let listed: Vec<KeyRef<'_>> = names(found).map(key_of).collect();
        let partition_of = |key: &KeyRef<'_>| place.slot_map.partition_of_key(key.table, key.name);
        source.expect(&mut listed.iter().map(|key| (partition_of(key), *key)));
        // Keys created by the script are returned with the last page. The other pages need only the
        // changes of their own keys, so their cost does not grow with the script's earlier writes.
        let is_last = cursor == b"0";
        let changes = self.changes(place.table, (!is_last).then_some(&listed), source);
        reply.array(2);
        reply.bulk(cursor);
        list(&corrected(names(found), &changes, is_last, wanted), reply);
        Ok(())
    }

    /// Returns the transaction's uncommitted changes to a table, or to the keys in `among`.
    pub(super) fn changes(
        &mut self,
        table: TableIndex,
        among: Option<&[KeyRef<'_>]>,
        source: &dyn KeySource,
    ) -> TableChanges {
        let mut changes = source.changes(table, among);
        if self.emptied[table.index()] {
            changes = TableChanges { is_emptied: true, ..TableChanges::default() };
        }
        changes.definitions = self
            .definitions
            .get(&table)
            .cloned()
            .or(changes.definitions)
            .or(changes.is_emptied.then(Vec::new));
        let copies: Vec<usize> = match among {
            Some(keys) => keys.iter().filter_map(|key| self.overlay.find(*key)).collect(),
            None => self.overlay.copies().collect(),
        };
        for at in copies {
            if self.overlay.key(at).table == table {
                let holds = self.overlay.peek(at).map(|item| item.encoding().value_type());
                let copied =
                    KeyChange { was_there: self.overlay.was_there(at), holds, is_written: false };
                let name = self.overlay.key(at).name.to_vec();
                let change = changes.keys.entry(name).or_insert(copied);
                (change.holds, change.is_written) =
                    (holds, change.is_written || self.overlay.is_written(at));
            }
        }
        changes
    }
}

/// Requests access to whole partitions from the key source, and returns their timestamps. Tries
/// every partition before failing with `MissingKey`, so that the source learns of all missing ones
/// in one run.
pub(super) fn open(
    partitions: impl Iterator<Item = PartitionId>,
    source: &mut dyn KeySource,
) -> Result<Vec<Millis>, AbortReason> {
    let timestamps: Vec<Option<Millis>> = partitions.map(|id| source.open_whole(id)).collect();
    timestamps.into_iter().collect::<Option<_>>().ok_or(AbortReason::MissingKey)
}

/// Returns each partition's reply to a whole-table read.
fn read_partitions(
    partitions: impl Iterator<Item = PartitionId>,
    code: OpCode,
    args: &[&[u8]],
    place: &RoutingContext<'_>,
    source: &mut dyn KeySource,
) -> Result<Vec<Vec<u8>>, AbortReason> {
    open(place.partitions().iter(), source)?;
    let mut ops = Batch::new();
    for partition in partitions {
        let head = OpHead { table: place.table, ..OpHead::without_keys(code, partition) };
        ops.push(head, args.iter().copied());
    }
    let replies: Vec<_> = ops.iter().map(|op| source.read_table(&op).map(<[u8]>::to_vec)).collect();
    replies.into_iter().collect::<Option<_>>().ok_or(AbortReason::MissingKey)
}

/// Iterates over the bulk strings of an encoded array, or of a sequence without an array header.
fn names(mut reply: &[u8]) -> impl Iterator<Item = &[u8]> {
    if reply.starts_with(b"*") {
        reply = memchr::memchr(b'\n', reply).map_or(&[], |end| &reply[end + 1..]);
    }
    std::iter::from_fn(move || {
        let name;
        (name, reply) = read_bulk(reply)?;
        Some(name)
    })
}

/// Applies uncommitted changes to the keys that the partitions `found`. Drops the keys that are
/// deleted or no longer `wanted`, and adds newly created ones if `with_new` is set.
fn corrected<'a>(
    found: impl Iterator<Item = &'a [u8]>,
    changes: &'a TableChanges,
    with_new: bool,
    wanted: impl Fn(&[u8], ValueType) -> bool,
) -> Vec<&'a [u8]> {
    let is_wanted =
        |key: &[u8], change: &KeyChange| change.holds.is_some_and(|holds| wanted(key, holds));
    let is_old = |change: &KeyChange| change.was_there && !changes.is_emptied;
    let stays = |key: &&[u8]| match changes.keys.get(*key) {
        Some(change) => is_old(change) && is_wanted(key, change),
        None => !changes.is_emptied,
    };
    let new = changes
        .keys
        .iter()
        .filter(|(key, change)| with_new && !is_old(change) && is_wanted(key, change));
    found.filter(stays).chain(new.map(|(key, _)| &key[..])).collect()
}

fn list(keys: &[&[u8]], reply: &mut Reply<'_>) {
    reply.array(keys.len());
    keys.iter().for_each(|key| reply.bulk(key));
}
