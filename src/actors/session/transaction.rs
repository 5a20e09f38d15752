//! The effects of `MULTI`, `EXEC`, `DISCARD` and `WATCH` on a connection.
//! [`quorate_commands::transaction`] makes the decisions.

use super::State;
use crate::actors::executor::send;
use crate::actors::worker::WorkerState;
use quorate_base::ids::TableIndex;
use quorate_commands::argv::Argv;
use quorate_commands::reply::Reply;
use quorate_commands::spec::{Control, Spec};
use quorate_commands::transaction::{ControlStep, Queue, QueueLimits, control};
use tokio::time::Instant;

/// Clears a client's watched keys, locally and at their partitions. If a request is lost, the
/// partition expires the watch later.
pub(super) fn forget_watched(state: &mut State, worker: &WorkerState) {
    if state.watching.is_empty() {
        return;
    }
    state.client.usage.watched = 0;
    for (partition, batch) in state.watching.clear(worker.setup.hasher) {
        send(worker, partition, batch);
    }
}

/// Queues a command in the client's open transaction.
pub(super) fn enqueue(
    spec: &'static Spec,
    argv: Argv<'_>,
    state: &mut State,
    worker: &WorkerState,
    reply: &mut Reply<'_>,
) {
    let Some(queue) = &mut state.queue else { return };
    let table = queue.selected().unwrap_or(state.client.table);
    let limits = QueueLimits {
        key_bytes: worker.setup.limits.key,
        bytes: worker.setup.limits.transaction,
        is_full: grows_when_full(spec, argv, table, worker)
            && !state.proxied.as_ref().is_some_and(|proxied| proxied.link.is_repeating()),
    };
    let sized = worker.node.with_block_size(spec, argv);
    queue.enqueue(spec, sized.as_ref().map_or(argv, |sized| sized.argv()), limits, reply);
}

/// Returns whether a command must be refused as out of memory: it may allocate, the table is at its
/// limit, and one of its keys has a replica here. Keys without a local replica are checked by their
/// leader.
fn grows_when_full(spec: &Spec, argv: Argv<'_>, table: TableIndex, worker: &WorkerState) -> bool {
    let here = |at: usize| {
        let partition = worker.setup.slot_map.partition_of_key(table, argv.get(at));
        worker.router.holds(partition)
    };
    spec.adds_data()
        && worker.full_tables.get().contains(table)
        && spec.keys.positions(argv.len()).any(here)
}

/// Handles a command that controls the transaction. Returns the queue that an `EXEC` must run, and
/// otherwise writes the command's reply.
pub(super) fn control_transaction(
    command: Control,
    state: &mut State,
    worker: &WorkerState,
    reply: &mut Reply<'_>,
) -> Option<Queue> {
    match control(command, &mut state.queue, reply) {
        ControlStep::Answered => {}
        ControlStep::Begun => state.multi_round = state.client.usage.rounds,
        ControlStep::Unwatch => forget_watched(state, worker),
        ControlStep::Execute(queue) => {
            state.info_changed = true;
            state.client.micros = worker.clock.micros(Instant::now());
            queue.record_writes(&mut state.client);
            state.watching.invalidate_closed(&*worker.closed_at.borrow());
            queue.audit(state.client.table, &mut state.audited.actions);
            return Some(queue);
        }
    }
    None
}
