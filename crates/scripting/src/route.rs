//! Decides where a program runs.
//!
//! | The program's keys are | It runs |
//! | --- | --- |
//! | In one partition | In place, at that partition's leader |
//! | In several partitions, and all are named | As one request of the commit protocol |
//! | In several partitions, and some may be unknown | Under locks that grow as it runs |
//!
//! A script is routed by its declared keys, and the keys that earlier calls predict. The
//! leader declines it if it needs others.

use super::batching::PredictedKeys;
use super::call::ScriptCall;
use super::transaction::{Transaction, argv_of};
use quorate_base::ids::PartitionId;
use quorate_batch::Op;
use quorate_batch::machine::{Scope, covers_partition};
use quorate_commands::Redis;
use quorate_commands::argv::ArgvBuf;
use quorate_commands::plan::{Plan, RoutingContext, plan, route_one};
use quorate_commands::transaction::is_all_or_nothing;

/// The size in bytes above which a transaction does not run in place. A request is copied several
/// times on its way to the leader.
const IN_PLACE_BYTES_MAX: usize = 4 << 20;

/// A partition's location relative to this node.
#[derive(Clone, Copy, Debug)]
pub struct PartitionRoute {
    /// The lane of the partition's leader.
    pub lane: u16,
    /// Whether the partition has a log.
    pub is_logged: bool,
    /// Whether this node has a replica of it. A partition without a log must also be led here.
    pub is_here: bool,
}

/// The inputs of the routing of programs.
#[derive(Clone, Copy)]
pub struct ProgramRoutes<'a> {
    /// The client's table, and the partitions of all tables.
    pub place: RoutingContext<'a>,
    /// The keys that scripts are expected to use without declaring them.
    pub predicted: &'a PredictedKeys,
    /// The location of each partition.
    pub route_of: &'a dyn Fn(PartitionId) -> PartitionRoute,
    /// The lane of this thread's Bucket.
    pub own_lane: u16,
    /// The lane that leads to no Bucket. Its programs run under locks.
    pub locks_lane: u16,
    /// Whether every script needs a receipt in a partition of its table. One that declares no key then
    /// runs under locks, because its predicted keys may all be in other tables.
    pub needs_receipts: bool,
}

/// The place where a program runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Site {
    /// The local Bucket with this lane, where the program may use all partitions that have no log.
    Bucket(u16),
    /// The leader of this partition.
    Leader(PartitionId),
    /// This thread, under locks.
    Locks,
}

impl ProgramRoutes<'_> {
    /// Returns the site of a script call.
    pub(super) fn of_script(&self, call: &Op<'_>) -> Site {
        let mut sites = self.partitions_of(call).map(|id| match (self.route_of)(id) {
            PartitionRoute { lane, is_logged: false, is_here: true } => Site::Bucket(lane),
            _ => Site::Leader(id),
        });
        let site = sites.next().unwrap_or(Site::Bucket(self.own_lane));
        // Do not depend on a leader because of predicted keys alone: only the path with locks can
        // retry without the prediction.
        let needs_key = self.needs_receipts || matches!(site, Site::Leader(_));
        let is_known = !needs_key || ScriptCall::declared(call).next().is_some();
        if is_known && sites.all(|other| other == site) { site } else { Site::Locks }
    }

    /// Returns the partition whose leader can run a transaction in place, if there is one.
    pub(super) fn home_of(&self, transaction: &Transaction) -> Option<PartitionId> {
        let (calls, mut args, mut home) = (transaction.calls.ops(), ArgvBuf::default(), None);
        let mut is_home = |id| *home.get_or_insert(id) == id;
        let has_home = calls.bytes() <= IN_PLACE_BYTES_MAX
            && calls.iter().all(|call| {
                let Some((spec, _, op)) = ScriptCall::command(&call) else {
                    return (!self.needs_receipts || ScriptCall::declared(&call).next().is_some())
                        && self.partitions_of(&call).all(&mut is_home);
                };
                // Only the commit protocol undoes the other commands when one fails.
                if is_all_or_nothing(op.head.code) {
                    return false;
                }
                let place = RoutingContext { table: op.head.table, ..self.place };
                if spec.scope() == Scope::PartitionRead {
                    return place.slot_map.partitions_of(place.table).iter().all(&mut is_home);
                }
                let argv = argv_of(&call, &mut args);
                match route_one(spec, argv, &place)
                    .map_or_else(|| plan(spec, argv, &place), Plan::One)
                {
                    Plan::One(head) => !covers_partition::<Redis>(&op) && is_home(head.partition),
                    _ => false,
                }
            })
            && transaction.watched.iter().all(|(id, _)| is_home(*id));
        home.filter(|_| has_home)
    }

    /// Returns the lane of a site, and the partition to which its operations are addressed.
    pub(super) fn address(&self, site: Site) -> (u16, PartitionId) {
        match site {
            Site::Bucket(lane) => (lane, PartitionId(0)),
            Site::Leader(id) => ((self.route_of)(id).lane, id),
            Site::Locks => (self.locks_lane, PartitionId(0)),
        }
    }

    /// Returns whether a script for this site would be about as cheap under locks. It is if this
    /// node has the values that the script reads.
    pub(super) fn suits_locks(&self, site: Site) -> bool {
        match site {
            Site::Bucket(_) => false,
            Site::Leader(id) => (self.route_of)(id).is_here,
            Site::Locks => true,
        }
    }

    /// Returns the partition of each declared or predicted key of a script call.
    fn partitions_of<'a>(&'a self, call: &Op<'a>) -> impl Iterator<Item = PartitionId> + use<'a> {
        let (slot_map, table) = (self.place.slot_map, call.head.table);
        let keys = self.predicted.keys(call).filter(move |_| !slot_map.is_eventual(table));
        keys.map(move |key| slot_map.partition_of_key(table, key))
    }
}
