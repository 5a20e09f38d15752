//! Runs commands that need the values of keys in several partitions, such as `SUNIONSTORE`.
//!
//! The Coordinator locks the keys and gathers their values. The commands then run in a [`Workspace`],
//! exactly as a script's would, and commit the same kind of effects.
//!
//! A command may need more than its named keys: `SORT ids BY price_*` reads a key per element, and a
//! `FLUSHDB` in the same `MULTI` needs whole partitions. The run continues as if such keys were
//! absent, so that it finds all of them. They are locked, and the commands run again.

use crate::argv::ArgvBuf;
use crate::routing::RoutingContext;
use crate::spec::{self, Redis};
use crate::workspace::Workspace;
use quorate_base::ids::{Millis, PartitionId, TableIndex};
use quorate_base::meter;
use quorate_batch::machine::{Costs, TxnCost};
use quorate_batch::refusal::Refusal;
use quorate_batch::source::KeySource;
use quorate_batch::{Batch, Replies};
use quorate_cluster::slots::SlotMap;
use quorate_store::key_state::{HeldValue, KeyState};
use quorate_store::tables::{Access, KeyHasher, KeyRef};
use quorate_txn::coordinator::{Evaluate, LockedRead, NextStep};
use quorate_txn::protocol::{LockKey, LockRequest, TxnPart};
use std::collections::{BTreeMap, BTreeSet};

/// A Coordinator's means of running Redis commands on the keys that it has gathered.
#[derive(Debug)]
pub struct Gather {
    /// The partitions of all keys.
    pub slot_map: SlotMap,
    /// The cluster's hash function for keys.
    pub hasher: KeyHasher,
}

impl Evaluate for Gather {
    fn evaluate(&self, ops: &Batch, reads: Vec<LockedRead>) -> NextStep {
        let mut keys = LockedValues::new(reads, self.hasher);
        // The cost limit of a transaction bounds the effects.
        let mut workspace = Workspace::new(self.hasher, usize::MAX);
        let grows = ops.heads().any(|head| Redis::grows(head.code));
        workspace.begin(keys.latest.0, !grows);
        if grows {
            workspace.expect_growth();
        }
        let replies = match meter::run(|| self.run(ops, &mut workspace, &mut keys)) {
            Ok(Ok(replies)) => replies,
            Ok(Err(refusal)) => return NextStep::Abort(refusal),
            Err(_) => return NextStep::Abort(Refusal::Exhausted),
        };
        if !keys.missing.is_empty() {
            return NextStep::Extend(keys.missing_locks());
        }
        // `COPY` shares blocks here, but each copy is encoded for its partition.
        if !meter::can_keep(replies.bytes.len() + workspace.growth().total()) {
            return NextStep::Abort(Refusal::Exhausted);
        }
        if let Err(refusal) = workspace.finish(&self.place(TableIndex::default(), false)) {
            return NextStep::Abort(refusal);
        }
        workspace.drop_copies();
        let mut writes: BTreeMap<PartitionId, Batch> = BTreeMap::new();
        for effect in workspace.effects().iter() {
            writes.entry(effect.head.partition).or_default().push_op(&effect);
        }
        NextStep::Commit(writes, replies)
    }
}

impl Gather {
    fn run(
        &self,
        ops: &Batch,
        workspace: &mut Workspace,
        keys: &mut LockedValues,
    ) -> Result<Replies, Refusal> {
        let (mut replies, mut cost) = (Replies::default(), TxnCost::default());
        for op in ops.iter() {
            let Some((spec, _)) = spec::by_code(op.head.code) else {
                unreachable!("this node has planned the operation")
            };
            let args: ArgvBuf = [spec.name.as_bytes()].into_iter().chain(op.args.iter()).collect();
            let place = self.place(op.head.table, op.head.resp3);
            let (grown, logged) = (workspace.growth(), workspace.effects().bytes());
            let (result, spent) = quorate_base::work::measure(|| {
                workspace.execute(spec, args.argv(), &place, keys, &mut replies.bytes)
            });
            result.map_err(|_| Refusal::Exhausted)?;
            // A flush or a swap logs the states of the earlier keys, and the next one may log them again.
            let states =
                (workspace.effects().bytes() - logged).saturating_sub(op.args.bytes().len());
            let work =
                workspace.cost(&op).max(workspace.growth().since(&grown).total()).max(states);
            cost.add(work.max(spent))
                .and_then(|()| cost.end_reply(&mut replies))
                .or(Err(Refusal::CostLimit))?;
        }
        Ok(replies)
    }

    fn place(&self, table: TableIndex, resp3: bool) -> RoutingContext<'_> {
        // The lengths of the keys were checked when the commands were planned.
        let Gather { slot_map, hasher } = self;
        RoutingContext { slot_map, hasher: *hasher, table, resp3, key_bytes_max: usize::MAX }
    }
}

/// A key's read timestamp, and its value until the workspace takes it.
type Gathered = (Millis, Option<HeldValue>);

/// The values that the partitions have sent, and the locks that the commands have missed.
#[derive(Default)]
struct LockedValues {
    values: BTreeMap<TableIndex, BTreeMap<Vec<u8>, Gathered>>,
    /// The partitions that are locked as a whole, with their timestamps.
    whole: BTreeMap<PartitionId, Millis>,
    latest: Millis,
    is_held: bool,
    missing: BTreeSet<(PartitionId, LockKey)>,
}

impl LockedValues {
    fn new(reads: Vec<LockedRead>, hasher: KeyHasher) -> LockedValues {
        let mut keys = LockedValues::default();
        for LockedRead { partition, is_whole, timestamp, is_held, snapshots, .. } in reads {
            keys.latest = keys.latest.max(timestamp);
            keys.is_held |= is_held;
            keys.whole.extend(is_whole.then_some((partition, timestamp)));
            for KeyState { table, key, held, .. } in snapshots {
                let held =
                    held.map(|held| HeldValue { value: held.value.unpacked(hasher), ..held });
                keys.values.entry(table).or_default().insert(key, (timestamp, held));
            }
        }
        keys
    }

    fn find(&mut self, key: KeyRef<'_>) -> Option<&mut Gathered> {
        self.values.get_mut(&key.table)?.get_mut(key.name)
    }

    /// Returns the requests for the missing locks. A command writes an unnamed key only after a
    /// `SWAPDB`, which has locked the whole partition, so read locks suffice for the keys.
    fn missing_locks(self) -> BTreeMap<PartitionId, TxnPart> {
        let mut parts: BTreeMap<PartitionId, TxnPart> = BTreeMap::new();
        for (partition, key) in self.missing {
            let access = if key == LockKey::Whole { Access::Write } else { Access::Read };
            parts.entry(partition).or_default().locks.push(LockRequest { key, access });
        }
        parts
    }
}

impl KeySource for LockedValues {
    fn open(&mut self, partition: PartitionId, key: KeyRef<'_>) -> Option<Millis> {
        let timestamp = self.find(key).map(|(timestamp, _)| *timestamp);
        if timestamp.is_none() {
            self.missing.insert((partition, LockKey::Key(key.table, key.name.to_vec())));
        }
        timestamp.or(Some(self.latest))
    }

    fn snapshot(&mut self, _: PartitionId, key: KeyRef<'_>) -> Option<HeldValue> {
        self.find(key)?.1.take()
    }

    fn is_held(&self, _: PartitionId) -> bool {
        self.is_held
    }

    fn open_whole(&mut self, partition: PartitionId) -> Option<Millis> {
        let timestamp = self.whole.get(&partition).copied();
        if timestamp.is_none() {
            self.missing.insert((partition, LockKey::Whole));
        }
        timestamp.or(Some(self.latest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::slots::SlotRanges;
    use quorate_store::value::ValueBuf;

    /// Runs commands on the strings `a` and `b`, which are in different partitions, and on absent
    /// keys. Returns the number and the size of their effects.
    fn effects(lines: &[&str]) -> Result<(usize, usize), Refusal> {
        let slot_map = SlotMap::new(SlotRanges::new(12), |_| 0);
        let (gather, table) =
            (Gather { slot_map, hasher: KeyHasher::new(1) }, TableIndex::default());
        let (place, mut ops) = (gather.place(table, false), Batch::new());
        for args in lines.iter().map(|line| ArgvBuf::from_iter(line.split(' '))) {
            let spec = spec::find(args.argv()).unwrap();
            ops.push(place.head_of(spec, &spec.data().unwrap(), args.argv()), args.argv().from(1));
        }
        let read = |key: &str| {
            let value = HeldValue { value: ValueBuf::string(vec![1; 10_000]), expires: None };
            let held = matches!(key, "a" | "b").then_some(value);
            LockedRead {
                partition: place.partition_of(key.as_bytes()),
                is_whole: false,
                timestamp: Millis(1),
                received_at: 0,
                is_consistent: true,
                is_held: false,
                snapshots: vec![KeyState { table, key: key.into(), held, events: Vec::new() }],
                replies: Replies::default(),
            }
        };
        let whole =
            (0..12).map(|id| LockedRead { partition: PartitionId(id), is_whole: true, ..read("") });
        match gather
            .evaluate(&ops, ["a", "b", "tmp", "n"].map(read).into_iter().chain(whole).collect())
        {
            NextStep::Commit(writes, _) => {
                Ok((writes.values().map(Batch::len).sum(), writes.values().map(Batch::bytes).sum()))
            }
            NextStep::Abort(refusal) => Err(refusal),
            step => panic!("{step:?}"),
        }
    }

    #[test]
    fn temporary_result_is_not_logged() {
        let (count, bytes) =
            effects(&["BITOP OR tmp a b", "BITCOUNT tmp", "INCR n", "DEL tmp"]).unwrap();
        assert!(count == 2 && bytes < 200, "{count} effects, {bytes} bytes");
    }

    #[test]
    fn states_that_are_logged_again_and_again_count_towards_the_cost_limit() {
        let lines = ["RENAME a b", "SWAPDB 2 3", "RENAME b a", "SWAPDB 2 3"].repeat(15);
        assert!(effects(&lines).is_ok());
        let lines = [&["SETRANGE a 8000000 x"], &lines[..]].concat();
        assert_eq!(effects(&lines), Err(Refusal::CostLimit));
    }

    #[test]
    fn result_is_logged_once_and_other_keys_by_their_commands() {
        let (count, bytes) = effects(&["BITOP OR tmp a b", "APPEND tmp x", "APPEND a x"]).unwrap();
        assert!(count == 2 && (10_000..10_200).contains(&bytes), "{count} effects, {bytes} bytes");
    }
}
