//! The rules of the *cluster port*, a separate client port on which a node behaves as one master of
//! a Redis Cluster.
//!
//! A cluster-mode client sends a key's commands to the master of its slot. It sends `DBSIZE`,
//! `KEYS` and `SCAN` to every master, and combines the replies. Two rules serve such a client:
//!
//! - A command on a slot that another node leads is usually answered with `MOVED` ([`Redirects`]).
//! - Each partition is counted and scanned by exactly one master ([`NodeShare`]).
//!
//! A **master** is a node that leads at least one partition of database 0, and therefore appears in
//! `CLUSTER SLOTS`.

use super::argv::Argv;
use super::command::{Control, Merge, Run, Spec};
use super::routing::{ReplyLayout, ReplyPiece, RoutingContext};
use super::sort::has_dynamic_keys;
use super::spec::Redis;
use super::stats::NodeInfo;
use quorate_base::ids::{NodeId, PartitionId, Slot};
use quorate_base::slots::{SlotRange, slot_of};
use quorate_batch::machine::{Scope, StateMachine};
use quorate_batch::{Batch, OpHead};
use quorate_cluster::slots::Partitions;
use quorate_cluster::topology::Topology;
use std::collections::BTreeSet;

/// The multiplier of the 32-bit Fowler-Noll-Vo hash.
const FNV_PRIME: u32 = 0x0100_0193;

/// The keys that a command may access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// No particular key, as with `PING`, `PUBLISH` and `SCAN`.
    Nothing,
    /// The keys of one slot. Only such a command has a single leader.
    Slot(Slot),
    /// The keys of any slots, as with `MGET a b`, `FLUSHALL` and a script that declares no key.
    Any,
}

impl Reach {
    /// Returns the reach of a command. A script counts with its declared keys.
    pub fn of(spec: &Spec, argv: Argv<'_>, place: &RoutingContext<'_>) -> Reach {
        let mut reach = Reach::Nothing;
        let mut visit = |key: &[u8]| {
            let own = Reach::Slot(slot_of(key));
            reach = if reach == Reach::Nothing || reach == own { own } else { Reach::Any };
        };
        if let Some(callee) = spec.callee() {
            let Ok(keys) = callee.keys(argv.get(2), argv.len() - 3) else { return Reach::Nothing };
            argv.from(3).take(keys).for_each(visit);
        } else {
            // `SCAN` and its like cover only this node's share, and change nothing.
            let has_keys = spec.scope() != Scope::PartitionRead && !spec.is_unwatch();
            let Some(data) = spec.data().filter(|_| has_keys) else { return Reach::Nothing };
            if has_dynamic_keys(spec, argv.from(1)) {
                return Reach::Any;
            } else if data.visit_keys.is_some() {
                let mut probe = Batch::new();
                probe.push(place.head(&data, b""), argv.from(1));
                Redis::keys(&probe.op(0), &mut |_, key| visit(key));
            } else {
                spec.keys.positions(argv.len()).for_each(|at| visit(argv.get(at)));
            }
        }
        if reach == Reach::Nothing { Reach::Any } else { reach }
    }

    /// Returns the slot, if there is exactly one.
    pub fn slot(self) -> Option<Slot> {
        match self {
            Reach::Slot(slot) => Some(slot),
            Reach::Nothing | Reach::Any => None,
        }
    }
}

/// The redirects that one connection has received.
///
/// A client repeats a redirected command at another node, so no later command on the same key may
/// run here first. The node cannot know when the client has done so, because the rest of a pipeline
/// can arrive arbitrarily late. A connection therefore never serves a slot that it has redirected.
///
/// Usually the later commands get the same redirect. One that cannot be redirected is rejected too,
/// and so is every command after it. The connection then closes, and the client repeats them on a
/// new one:
///
/// ```text
/// SET k 1     -MOVED       another node leads k
/// GET j       "old"        this node leads j
/// MGET k j    -TRYAGAIN    any node would run it, but it would read k before the SET
/// SET j new   -MOVED       to this node, because it must not overtake the MGET
/// ```
#[derive(Debug, Default)]
pub struct Redirects {
    slots: BTreeSet<Slot>,
    must_close: bool,
}

impl Redirects {
    /// Returns whether a command may run here. `is_foreign` tells whether another node leads its
    /// slot, and `is_in_transaction` whether the client has sent `MULTI` or `WATCH`.
    pub fn admit(
        &mut self,
        spec: &Spec,
        reach: Reach,
        is_foreign: bool,
        is_in_transaction: bool,
    ) -> bool {
        // This node can run a transaction wherever its keys are, and a redirect would abort it.
        // After a `WATCH`, the client would even continue on a connection that watches nothing.
        // `WATCH` therefore needs a connection without redirects, on which nothing can be rejected
        // later.
        let is_watch = matches!(spec.run, Run::Control(Control::Watch(_)));
        let overtakes = match reach {
            Reach::Nothing => return true,
            Reach::Slot(slot) if is_foreign && !is_in_transaction => {
                self.slots.insert(slot);
                // A transaction that follows in the pipeline must not run without its `WATCH`.
                self.must_close |= is_watch;
                return false;
            }
            Reach::Slot(slot) if !is_watch => self.slots.contains(&slot),
            Reach::Slot(_) | Reach::Any => !self.slots.is_empty(),
        };
        self.must_close |= overtakes;
        !self.must_close
    }

    /// Returns whether the connection serves no more keys.
    pub fn must_close(&self) -> bool {
        self.must_close
    }
}

/// Returns the error that redirects a client to the cluster port of `leader`, if it has one.
pub fn moved(slot: Slot, leader: &NodeInfo) -> Option<String> {
    Some(format!("MOVED {} {}:{}", slot.0, leader.host, leader.cluster_port?))
}

/// Returns an unreachable one of a partition's `replicas`, if this node reaches no majority of
/// them.
///
/// The majority may have elected a leader that this node cannot know. Some clients reload their
/// slot map only after a redirect, so they are sent to the returned node.
pub fn beyond_cut(replicas: &[NodeId], reaches: impl Fn(NodeId) -> bool) -> Option<NodeId> {
    let mut lost = replicas.iter().copied().filter(|node| !reaches(*node));
    let is_cut_off = replicas.len() > 1 && 2 * lost.clone().count() >= replicas.len();
    lost.next().filter(|_| is_cut_off)
}

/// The slot ranges that one node covers in `DBSIZE`, `KEYS` and `SCAN`.
///
/// A range belongs to the first of its replicas, in placement order, that is a master. In a settled
/// cluster that is its leader. Unlike leadership, the shares change only with the placement or the
/// set of masters, so most leader changes do not move a range out from under a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeShare {
    /// The slots that the node covers, in order.
    covers: Vec<SlotRange>,
    /// A digest of the placement and the set of masters, which `SCAN` stores in its cursor.
    pub(super) digest: u16,
}

impl NodeShare {
    /// Returns the share of `node` under the current leaders of the partitions of table 0.
    pub fn new(node: NodeId, topology: &Topology, ranges: &Partitions) -> NodeShare {
        let ids = || ranges.slots().map(|(id, _)| id);
        let placement = topology.placement();
        let replicas = |id| placement.replicas(id).iter().copied();
        let masters: BTreeSet<NodeId> = ids().filter_map(|id| topology.leader(id)).collect();
        let covers = ranges
            .slots()
            .filter(|(id, _)| replicas(*id).find(|one| masters.contains(one)) == Some(node));
        // Each node has a different weight, so the sum changes if one node leaves, joins or
        // replaces another.
        let nodes: BTreeSet<NodeId> = ids().flat_map(replicas).collect();
        let weights = (1..).zip(nodes).filter(|(_, one)| masters.contains(one));
        let sum: u16 = weights.map(|(weight, _): (u16, _)| weight).sum();
        let mix = |hash: u32, one: NodeId| (hash ^ u32::from(one.0)).wrapping_mul(FNV_PRIME);
        let newest = ids().max().map_or(0, |id| id.0);
        let placed = (ids().flat_map(replicas).fold(newest, mix) >> 17) as u16;
        NodeShare {
            covers: covers.map(|(_, slots)| slots).collect(),
            digest: placed.wrapping_add(sum),
        }
    }

    /// Returns whether the node covers a partition with these slots. Other tables may be divided
    /// differently from table 0, so the first slot decides.
    pub(super) fn covers(&self, slots: SlotRange) -> bool {
        let at = self.covers.partition_point(|covered| covered.last < slots.first);
        self.covers.get(at).is_some_and(|covered| covered.contains(slots.first))
    }

    /// Returns the batches and the reply layout of a `DBSIZE` that counts only this share. Returns
    /// `None` if `spec` is not a data command.
    pub fn count_keys(
        &self,
        spec: &Spec,
        place: &RoutingContext<'_>,
    ) -> Option<(Vec<(PartitionId, Batch)>, ReplyLayout)> {
        let head = place.head(&spec.data()?, b"");
        let partitions = place.partitions();
        let covered = partitions.slots().filter(|(_, slots)| self.covers(*slots));
        let batches: Vec<(PartitionId, Batch)> = covered
            .map(|(partition, _)| {
                let mut batch = Batch::new();
                batch.push(OpHead { partition, hash: 0, ..head }, None::<&[u8]>);
                (partition, batch)
            })
            .collect();
        let pieces = (0..batches.len() as u32).map(|part| ReplyPiece { part, op: 0 }).collect();
        Some((batches, ReplyLayout { merge: Merge::Sum, pieces }))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::argv::ArgvBuf;
    use crate::spec;
    use quorate_base::ids::{TableIndex, Term};
    use quorate_base::slots::SlotRanges;
    use quorate_cluster::placement::Placement;
    use quorate_cluster::slots::SlotMap;
    use quorate_store::tables::KeyHasher;
    use std::sync::Arc;

    /// Returns a node's share in a cluster of three nodes and six partitions with these leaders.
    pub(crate) fn share(node: u16, leaders: [u16; 6]) -> NodeShare {
        share_under("1,2,3 1,3,2 2,3,1 2,1,3 3,1,2 3,2,1", node, leaders)
    }

    fn share_under(placement: &str, node: u16, leaders: [u16; 6]) -> NodeShare {
        let placement = Placement::parse(placement).unwrap();
        let topology = Topology::new(Arc::new(placement));
        for (id, leader) in (0..).zip(leaders) {
            topology.learn(PartitionId(id), NodeId(leader), Term(1));
        }
        NodeShare::new(
            NodeId(node),
            &topology,
            &SlotMap::new(SlotRanges::new(6), |_| 0).stored(TableIndex::default()),
        )
    }

    #[test]
    fn exactly_one_master_covers_each_range() {
        for number in 0..3_u16.pow(6) {
            let leaders = std::array::from_fn(|at| 1 + number / 3_u16.pow(at as u32) % 3);
            for range in SlotRanges::new(6).iter() {
                let covering: Vec<u16> =
                    (1..=3).filter(|node| share(*node, leaders).covers(range)).collect();
                assert!(matches!(covering[..], [node] if leaders.contains(&node)), "{leaders:?}");
            }
        }
    }

    #[test]
    fn digest_changes_when_a_range_passes_to_another_master() {
        let leaders = [1, 1, 2, 2, 3, 3];
        for moved in ["2,1,3 1,3,2 2,3,1 2,1,3 3,1,2 3,2,1", "1,2,3 1,3,2 2,3,1 2,1,3 3,1,2 2,3,1"]
        {
            assert_ne!(share_under(moved, 3, leaders).digest, share(3, leaders).digest);
        }
    }

    #[test]
    fn shares_change_only_with_the_set_of_masters() {
        assert_eq!(share(1, [1, 1, 2, 2, 3, 3]), share(1, [3, 2, 1, 1, 1, 2]));
        let sets = [[1, 1, 2, 2, 3, 3], [1, 1, 2, 2, 1, 2], [1, 1, 3, 1, 3, 3], [2, 3, 2, 2, 3, 3]];
        assert_eq!(BTreeSet::from(sets.map(|leaders| share(1, leaders).digest)).len(), sets.len());
    }

    #[test]
    fn reach_covers_the_keys_that_a_command_does_not_name() {
        let slot_map = SlotMap::new(SlotRanges::new(6), |_| 0);
        let (hasher, table) = (KeyHasher::new(3), TableIndex::default());
        let place =
            RoutingContext { slot_map: &slot_map, hasher, table, resp3: false, key_bytes_max: 9 };
        let reach = |line: &str| {
            let args: ArgvBuf = line.split(' ').collect();
            Reach::of(spec::find(args.argv()).unwrap(), args.argv(), &place)
        };
        for line in [
            "get a",
            "mset a 1 {a}b 2",
            "eval x 1 a b",
            "blpop a 0",
            "zunionstore a 1 {a}b",
            "xread count 1 streams a 0",
            "object encoding a",
            "watch a",
            "sort a by nosort",
        ] {
            assert_eq!(reach(line), Reach::Slot(slot_of(b"a")), "{line}");
        }
        for line in
            ["mget a b", "eval x 0 a", "watch a b", "sort a get b*", "flushall", "swapdb 0 1"]
        {
            assert_eq!(reach(line), Reach::Any, "{line}");
        }
        for line in ["eval x 9 a", "spublish a b", "dbsize", "keys *", "unwatch", "exec", "ping"] {
            assert_eq!(reach(line), Reach::Nothing, "{line}");
        }
    }
}
