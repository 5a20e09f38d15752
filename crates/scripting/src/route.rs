//! Decides where the script calls of a pipeline run.
//!
//! A script may access any key, so two calls of one connection could conflict even if their
//! declared keys differ. To keep their order, only one *group* of a connection's consecutive calls
//! is in flight at a time. A group runs in one of two ways:
//!
//! - In place: without locks, on the worker thread that leads its keys. Such a group may include
//!   ordinary commands that were pipelined between the calls.
//! - Under locks, as one transaction.
//!
//! For example, three calls on partition 1 run in place at its leader. Calls on partitions 1, 2 and
//! 1 would take three commits in turn, so they run as one transaction if this node has a Raft
//! replica of both partitions.

use super::batching::{PredictedKeys, TXN_BATCH_CALLS_MAX};
use super::call::{CallList, ScriptCall, is_call};
use quorate_base::ids::PartitionId;
use quorate_batch::Op;
use quorate_cluster::slots::SlotMap;

/// A partition's location relative to this node, which determines where a script on its keys can
/// run.
#[derive(Clone, Copy, Debug)]
pub struct PartitionRoute {
    /// The local Bucket that holds the partition, if the partition has no log.
    pub unlogged_in: Option<usize>,
    /// Whether the partition has a log and this node has a replica of it.
    pub is_replicated_here: bool,
}

/// Where a script can run in place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Site {
    /// Any Bucket, because the script is not known to use any key.
    Anywhere,
    /// This local Bucket, where the script may use all partitions that have no log.
    Bucket(usize),
    /// At the leader of this partition.
    Leader(PartitionId),
}

/// Returns the site of the group of calls that starts at `first`, and the group's exclusive end
/// index. A site of `None` means that the group runs under locks.
pub fn next_group(
    (calls, first): (&CallList, usize),
    predicted: &PredictedKeys,
    slot_map: &SlotMap,
    route_of: impl Fn(PartitionId) -> PartitionRoute,
) -> (Option<Site>, usize) {
    let site_of = |op: Op<'_>| {
        if !is_call(op.head) {
            return Some(Site::Leader(op.head.partition));
        }
        let keys = predicted.keys(&op).filter(|_| !slot_map.is_eventual(op.head.table));
        let partitions = keys.map(|key| slot_map.partition_of_key(op.head.table, key));
        let mut sites =
            partitions.map(|id| route_of(id).unlogged_in.map_or(Site::Leader(id), Site::Bucket));
        let site = sites.next().unwrap_or(Site::Anywhere);
        // Do not depend on a leader because of predicted keys alone: only the locking path can
        // retry without the prediction.
        let is_known =
            !matches!(site, Site::Leader(_)) || ScriptCall::declared(&op).next().is_some();
        (is_known && sites.all(|other| other == site)).then_some(site)
    };
    let (ops, last) = (calls.ops(), calls.ops().len().min(first + TXN_BATCH_CALLS_MAX));
    let site = site_of(ops.op(first));
    let end = (first + 1..last).find(|index| site_of(ops.op(*index)) != site).unwrap_or(last);
    // One transaction is faster than a separate round through the log of each partition in turn.
    let supports_locks = |site| match site {
        Some(Site::Leader(id)) => route_of(id).is_replicated_here,
        Some(Site::Anywhere | Site::Bucket(_)) => false,
        None => true,
    };
    let locked = || {
        let calls_end = (first..last).find(|index| !is_call(ops.head(*index))).unwrap_or(last);
        (end..calls_end).take_while(|index| supports_locks(site_of(ops.op(*index)))).count()
    };
    match supports_locks(site).then(locked) {
        Some(more @ 1..) => (None, end + more),
        _ => (site, end),
    }
}
