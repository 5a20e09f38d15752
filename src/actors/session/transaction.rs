//! The commands that control a connection's transaction: `MULTI`, `EXEC`, `DISCARD` and `WATCH`.

use super::retry::send;
use super::{State, node_query};
use crate::actors::worker::WorkerState;
use quorate_batch::refusal::Refusal;
use quorate_commands::argv::Argv;
use quorate_commands::refusal_text;
use quorate_commands::reply::Reply;
use quorate_commands::spec::{Control, NO_MULTI, Spec};
use quorate_commands::transaction::Queue;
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

/// Queues a command, or replies with an error and marks the transaction as aborted.
pub(super) fn enqueue(
    spec: &'static Spec,
    argv: Argv<'_>,
    state: &mut State,
    worker: &WorkerState,
    reply: &mut Reply<'_>,
) {
    let Some(queue) = &mut state.queue else { return };
    let table = queue.selected().unwrap_or(state.client.table);
    let key_max = worker.setup.limits.key;
    let mut keys = spec.keys.positions(argv.len()).map(|at| argv.get(at).len());
    let queued = if spec.flags & NO_MULTI != 0 {
        Err("ERR Command not allowed inside a transaction".into())
    } else if node_query::grows_when_full(spec, argv, table, worker) {
        Err(refusal_text(&Refusal::OutOfMemory).into())
    } else if keys.any(|length| length > key_max) {
        Err(format!("ERR key is longer than {key_max} bytes: shorten it, or raise limits.key")
            .into())
    } else {
        let sized = worker.node.with_block_size(spec, argv);
        let argv = sized.as_ref().map_or(argv, |sized| sized.argv());
        queue.push(spec, argv, worker.setup.limits.transaction)
    };
    match queued {
        Ok(()) => reply.simple("QUEUED"),
        Err(error) => {
            queue.mark_aborted();
            reply.error(&error);
        }
    }
}

/// Handles `MULTI`, `EXEC`, `DISCARD` and `UNWATCH`, and a `WATCH` inside `MULTI`. Returns the
/// queue that an `EXEC` must run, and otherwise writes the command's reply.
pub(super) fn control_transaction(
    control: Control,
    state: &mut State,
    worker: &WorkerState,
    reply: &mut Reply<'_>,
) -> Option<Queue> {
    match control {
        Control::Multi if state.queue.is_some() => reply.error("ERR MULTI calls can not be nested"),
        Control::Multi => {
            state.queue = Some(Queue::default());
            state.multi_round = state.client.usage.rounds;
            reply.ok();
        }
        Control::Discard if state.queue.is_none() => reply.error("ERR DISCARD without MULTI"),
        Control::Discard => {
            state.queue = None;
            forget_watched(state, worker);
            reply.ok();
        }
        Control::Unwatch(_) => {
            forget_watched(state, worker);
            reply.ok();
        }
        Control::Watch(_) => reply.error("ERR WATCH inside MULTI is not allowed"),
        Control::Exec => {
            let Some(queue) = state.queue.take() else {
                reply.error("ERR EXEC without MULTI");
                return None;
            };
            if let Err(error) = queue.check() {
                forget_watched(state, worker);
                reply.error(&error);
                return None;
            }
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
