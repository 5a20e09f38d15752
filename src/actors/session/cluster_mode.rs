//! A Session on the cluster port: redirects, and commands that cover only the node's share of the
//! keys. [`quorate_commands::cluster_mode`] has the rules.

use super::next::{Barrier, Next};
use super::{State, place};
use crate::actors::worker::WorkerState;
use quorate_base::ids::{NodeId, PartitionId, Slot, TableIndex};
use quorate_commands::argv::Argv;
use quorate_commands::cluster_mode::{NodeShare, Reach, beyond_cut, moved};
use quorate_commands::plan::{Plan, RoutingContext};
use quorate_commands::reply::Reply;
use quorate_commands::spec::{COUNTS_KEYS, SHOWS_SLOTS, Spec};
use quorate_commands::transaction::Queue;
use std::ops::ControlFlow::{self, Break, Continue};

const OVERTAKES: &str = "TRYAGAIN an earlier command of this pipeline was redirected: repeat that command first, on a new connection";

/// Returns the slot ranges that this node currently covers.
pub(super) fn share(worker: &WorkerState) -> NodeShare {
    NodeShare::new(
        worker.router.node,
        &worker.router.topology,
        &worker.setup.slot_map.stored(TableIndex::default()),
    )
}

/// Breaks with `None` after redirecting or rejecting a request, or with the action for a `DBSIZE`.
pub(super) fn intercept(
    spec: &'static Spec,
    argv: Argv<'_>,
    state: &mut State,
    worker: &WorkerState,
    reply: &mut Reply<'_>,
) -> ControlFlow<Option<Next>> {
    let place = place(&state.client, worker);
    let (reach, own) = (Reach::of(spec, argv, &place), worker.router.node);
    let foreign = reach.slot().and_then(|at| redirect(at, server(at, &place, worker)?, worker));
    let is_in_transaction = state.queue.is_some() || !state.watching.is_empty();
    let error = if !state.redirects.admit(spec, reach, foreign.is_some(), is_in_transaction) {
        // All clients follow a redirect, even to the same node, but some do not retry `-TRYAGAIN`.
        foreign.or_else(|| redirect(reach.slot()?, own, worker)).unwrap_or_else(|| OVERTAKES.into())
    } else if spec.has(SHOWS_SLOTS) && is_cut_off(worker) {
        "CLUSTERDOWN this node is cut off, and its slot map may be outdated: ask another node"
            .into()
    } else if spec.has(COUNTS_KEYS)
        && state.queue.is_none()
        && let Some((batches, layout)) = share(worker).count_keys(spec, &place)
    {
        worker.statistics.count_call(spec);
        let plan = Plan::FanOut { batches, layout };
        return Break(Some(Next::Run(Barrier::Plan(plan, argv.into()))));
    } else {
        return Continue(());
    };
    reply.error(&error);
    state.queue.iter_mut().for_each(Queue::mark_aborted);
    worker.statistics.reject(spec);
    Break(None)
}

/// Returns the node that serves a slot, or `None` if this node does.
fn server(slot: Slot, place: &RoutingContext<'_>, worker: &WorkerState) -> Option<NodeId> {
    let partition = match place.slot_map.is_eventual(TableIndex::default()) {
        true => place.slot_map.stored(TableIndex::default()).find(slot.0).0,
        false => place.slot_map.partition_of(TableIndex::default(), slot),
    };
    match worker.router.leader(partition) {
        own if own == worker.router.node => {
            detour(partition, worker).filter(|_| worker.needs_quorum(place.table))
        }
        leader => Some(leader),
    }
}

/// Returns the `-MOVED` error that names a node. The addresses are unknown until the first
/// statistics arrive, and requests are forwarded meanwhile.
fn redirect(slot: Slot, to: NodeId, worker: &WorkerState) -> Option<String> {
    moved(slot, worker.node.stats().cluster.iter().find(|node| node.node == to.0)?)
}

/// Returns an unreachable replica of a partition, if this node reaches no majority of them.
fn detour(partition: PartitionId, worker: &WorkerState) -> Option<NodeId> {
    let placement = worker.router.topology.placement();
    beyond_cut(placement.replicas(partition), |node| worker.node.reaches(node))
}

/// Returns whether this node reaches a majority of no partition in the slot map.
fn is_cut_off(worker: &WorkerState) -> bool {
    worker
        .setup
        .slot_map
        .stored(TableIndex::default())
        .iter()
        .all(|id| detour(id, worker).is_some())
}
