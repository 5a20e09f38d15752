//! A Session on the cluster port: redirects, and commands that cover only the node's share of the
//! keys. [`quorate_commands::cluster_mode`] has the rules.
//!
//! A client repeats a redirected command at another node, so no later command on the same key may run
//! here in the meantime. [`Redirects`] remembers the slots for which that can happen:
//!
//! ```text
//! SET k 1       -MOVED
//! MULTI         +OK
//! EXPIRE k 9    -MOVED       without the earlier redirect, it would be queued
//! EXEC          -EXECABORT
//! MGET k j      -TRYAGAIN    any node would run it, but it would read k before the SET
//! GET j                      is never read, because the connection closes
//! ```
//!
//! Closing the connection keeps the rest of the pipeline from overtaking the rejected command in turn.

use super::executor::Barrier;
use super::request::Next;
use super::{State, place};
use crate::actors::worker::WorkerState;
use quorate_base::ids::{NodeId, PartitionId, Slot};
use quorate_batch::machine::Scope;
use quorate_cluster::slots::slot_of;
use quorate_commands::argv::{Argv, ArgvBuf};
use quorate_commands::cluster_mode::{NodeShare, beyond_cut, moved, redirectable_slot};
use quorate_commands::plan::{Plan, RoutingContext};
use quorate_commands::reply::Reply;
use quorate_commands::spec::{Control, Run, Spec};
use quorate_commands::transaction::Queue;
use std::collections::BTreeSet;
use std::ops::ControlFlow::{self, Break, Continue};

const OVERTAKES: &str = "TRYAGAIN an earlier command of this pipeline was redirected: repeat that command first, on a new connection";

const OVERTAKES_WATCHING: &str = "ERR this command may overtake a redirected one: start the transaction again on a new connection";

/// The time in ms for which a redirect counts. A node cannot see where a pipeline ends, because clients
/// send a long one in parts.
const REDIRECT_MS: u64 = 10_000;

/// The slots for which a connection has recently received `-MOVED`.
#[derive(Default)]
pub(super) struct Redirects {
    slots: BTreeSet<Slot>,
    /// The time of the last redirect, in ms of the worker's steady clock.
    last: u64,
}

/// Returns the slot ranges that this node currently covers.
pub(super) fn share(worker: &WorkerState) -> NodeShare {
    NodeShare::new(worker.router.node, &worker.router.topology, worker.setup.slot_map.slot_ranges())
}

/// Breaks with `None` after redirecting a request, with `Close` after rejecting it, or with the action
/// for a `DBSIZE`.
pub(super) fn intercept(
    spec: &'static Spec,
    argv: Argv<'_>,
    state: &mut State,
    worker: &WorkerState,
    reply: &mut Reply<'_>,
) -> ControlFlow<Option<Next>> {
    let place = place(&state.client, worker);
    let Redirects { slots, last } = &mut state.redirects;
    if !slots.is_empty() && worker.setup.steady().0 > *last + REDIRECT_MS {
        slots.clear();
    }
    if let Some(queue) = &state.queue
        && spec.is_exec()
        && queue.is_aborted()
        && !slots.is_empty()
    {
        // The client repeats the whole transaction, including its commands on other slots.
        slots.extend(
            queue.commands().filter_map(|(spec, argv)| redirectable_slot(spec, argv, &place)),
        );
    }
    let is_watch = matches!(spec.run, Run::Control(Control::Watch(_)));
    let slot =
        if is_watch { Some(slot_of(argv.get(1))) } else { redirectable_slot(spec, argv, &place) };
    // `SCAN` and its like cover only this node's share, and change nothing.
    let has_keys = spec.callee().is_some()
        || spec.data().is_some() && spec.scope() != Scope::PartitionRead && !spec.is_unwatch();
    let overtakes = has_keys && slot.map_or(!slots.is_empty(), |slot| slots.contains(&slot));
    // This node can run a transaction wherever its keys are, and a redirect would abort it. After a
    // `WATCH`, the client would even repeat it on a connection that watches nothing.
    let may_redirect =
        state.watching.is_empty() && (overtakes || state.queue.is_none() && !is_watch);
    let redirected =
        slot.filter(|_| may_redirect).and_then(|at| Some((at, redirect(at, &place, worker)?)));
    let error = if let Some((slot, error)) = redirected {
        slots.insert(slot);
        *last = worker.setup.steady().0;
        error
    } else if overtakes && !state.watching.is_empty() {
        // After `-TRYAGAIN`, the client would continue on a new connection, which watches nothing.
        OVERTAKES_WATCHING.to_owned()
    } else if overtakes {
        reply.error(OVERTAKES);
        worker.statistics.reject(spec);
        return Break(Some(Next::Close));
    } else if matches!(spec.name, "slots" | "shards") && is_cut_off(worker) {
        "CLUSTERDOWN this node is cut off, and its slot map may be outdated: ask another node"
            .into()
    } else if spec.name == "dbsize"
        && state.queue.is_none()
        && let Some((batches, layout)) = share(worker).count_keys(spec, &place)
    {
        worker.statistics.count_call(spec);
        let plan = Plan::FanOut { batches, layout };
        return Break(Some(Next::Run(Barrier::Plan(plan, ArgvBuf::default()))));
    } else {
        return Continue(());
    };
    reply.error(&error);
    state.queue.iter_mut().for_each(Queue::mark_aborted);
    worker.statistics.reject(spec);
    Break(None)
}

/// Returns the `-MOVED` error for a slot, or `None` if this node serves the slot.
fn redirect(slot: Slot, place: &RoutingContext<'_>, worker: &WorkerState) -> Option<String> {
    let partition = place.slot_map.slot_ranges().partition_of(slot);
    let leader = match worker.router.leader(partition) {
        own if own == worker.router.node => {
            detour(partition, worker).filter(|_| worker.needs_quorum(place.table))?
        }
        leader => leader,
    };
    // The addresses are unknown until the first statistics arrive. The request is then forwarded.
    moved(slot, worker.node.stats().cluster.iter().find(|node| node.node == leader.0)?)
}

/// Returns an unreachable replica of a partition, if this node reaches no majority of them.
fn detour(partition: PartitionId, worker: &WorkerState) -> Option<NodeId> {
    let placement = worker.router.topology.placement();
    beyond_cut(placement.replicas(partition), |node| worker.node.reaches(node))
}

/// Returns whether this node reaches a majority of no partition in the slot map.
fn is_cut_off(worker: &WorkerState) -> bool {
    // The slot map describes table 0, whose partitions come first.
    let count = worker.node.stats().partitions.len() as u16;
    count > 0 && (0..count).all(|id| detour(PartitionId(id), worker).is_some())
}
