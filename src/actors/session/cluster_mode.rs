//! A Session on the cluster port: redirects, and commands that cover only the node's share of the
//! keys. [`quorate_commands::cluster_mode`] has the rules.

use super::executor::Barrier;
use super::request::Next;
use super::{State, place};
use crate::actors::worker::WorkerState;
use quorate_base::ids::PartitionId;
use quorate_commands::argv::{Argv, ArgvBuf};
use quorate_commands::cluster_mode::{NodeShare, beyond_cut, moved, redirectable_slot};
use quorate_commands::plan::Plan;
use quorate_commands::reply::Reply;
use quorate_commands::spec::{READONLY, Spec};
use std::ops::ControlFlow::{self, Break, Continue};

/// Returns the slot ranges that this node currently covers.
pub(super) fn share(worker: &WorkerState) -> NodeShare {
    NodeShare::new(worker.router.node, &worker.router.topology, worker.setup.slot_map.slot_ranges())
}

/// Breaks with `None` after redirecting a request, or with the action for a `DBSIZE`.
pub(super) fn intercept(
    spec: &'static Spec,
    argv: Argv<'_>,
    state: &State,
    worker: &WorkerState,
    reply: &mut Reply<'_>,
) -> ControlFlow<Option<Next>> {
    // A redirect would abort the transaction, which this node can run wherever its keys are.
    if state.queue.is_some() {
        return Continue(());
    }
    let place = place(&state.client, worker);
    if spec.name == "dbsize"
        && let Some((batches, layout)) = share(worker).count_keys(spec, &place)
    {
        worker.statistics.count_call(spec);
        let plan = Plan::FanOut { batches, layout };
        return Break(Some(Next::Run(Barrier::Plan(plan, ArgvBuf::default()))));
    }
    let (stats, placement) = (worker.node.stats(), worker.router.topology.placement());
    let detour =
        |partition| beyond_cut(placement.replicas(partition), |node| worker.node.reaches(node));
    // The slot map describes table 0, whose partitions come first.
    let mut partitions = (0..stats.partitions.len() as u16).map(PartitionId);
    if matches!(spec.name, "slots" | "shards")
        && partitions.len() > 0
        && partitions.all(|id| detour(id).is_some())
    {
        reply.error(
            "CLUSTERDOWN this node is cut off, and its slot map may be outdated: ask another node",
        );
        return Break(None);
    }
    if !state.watching.is_empty() || state.client.is_readonly && spec.flags & READONLY != 0 {
        return Continue(());
    }
    let Some(slot) = redirectable_slot(spec, argv, &place) else { return Continue(()) };
    let partition = place.slot_map.slot_ranges().partition_of(slot);
    // The addresses are unknown until the first statistics arrive. The request is then forwarded.
    let leader = match worker.router.leader(partition) {
        own if own == worker.router.node => {
            detour(partition).filter(|_| worker.needs_quorum(place.table))
        }
        leader => Some(leader),
    };
    let leader = leader.and_then(|leader| stats.cluster.iter().find(|node| node.node == leader.0));
    let Some(error) = leader.and_then(|leader| moved(slot, leader)) else { return Continue(()) };
    reply.error(&error);
    worker.statistics.reject(spec);
    Break(None)
}
