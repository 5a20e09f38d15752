//! Records completed batches and commands in the thread's statistics, its hot keys and its slow
//! log.

use super::{Session, State};
use crate::actors::worker::WorkerState;
use crate::metrics::CommandClass;
use quorate_batch::machine::StateMachine;
use quorate_batch::{Batch, Replies};
use quorate_commands::latency::SlowArgs;
use quorate_commands::spec::{self, Spec};
use quorate_commands::{Redis, tracking};
use quorate_scripting::call::is_call;
use std::time::Duration;
use tokio::time::Instant;

/// The meaning of a round's operations, which determines how they are recorded.
#[derive(Clone, Copy)]
pub(super) enum Recorder<'a> {
    /// Each is a command of this client.
    Commands(&'a State),
    /// They are parts of one command, such as `DBSIZE`, which is timed and counted as a whole.
    Parts(&'a State),
}

impl Recorder<'_> {
    /// Records a batch that `took` this long to execute, and for which the client has `waited` in
    /// total.
    #[inline]
    pub(super) fn batch(
        self,
        worker: &WorkerState,
        (batch, replies): (&Batch, &Replies),
        took: Duration,
        waited: Duration,
    ) {
        let (Recorder::Commands(state) | Recorder::Parts(state)) = self;
        if let Recorder::Commands(_) = self {
            worker.statistics.note_batch(took, waited, batch, replies);
        }
        worker.hot_keys.sample_batch(batch, replies.len().min(batch.len()));
        if state.reads.writing {
            confirm_writes(worker, state.client.id, batch, replies);
        }
        // The Session records the duration of programs at the end of their round.
        let first = batch.heads().next().filter(|head| !is_call(*head));
        let Some(first) = first.and_then(|head| spec::by_code(head.code)) else { return };
        worker.slow.record(took, Some(first.0), &state.client, || {
            let op = batch.op(0);
            let name = spec::full_name(first.0);
            let name = state.spelling.of(name.split('|').next().unwrap_or_default());
            let argv: Vec<&[u8]> = std::iter::once(&name[..]).chain(op.args.iter()).collect();
            let mut argv = SlowArgs::new(argv.into_iter());
            if batch.len() > 1 {
                let more = batch.len() - 1;
                argv.push(format!("... (and {more} more commands in the batch)").as_bytes());
            }
            argv
        });
    }

    /// Records the duration of a command that no Bucket has timed.
    pub(super) fn command(
        self,
        worker: &WorkerState,
        spec: &'static Spec,
        args: impl FnOnce() -> SlowArgs,
        begun: Instant,
    ) {
        let Recorder::Commands(state) = self else { return };
        let took = begun.elapsed();
        let class = match spec.is_exec() || spec.data().is_some() {
            true => CommandClass::Transaction,
            false if spec.callee().is_some() => CommandClass::Script,
            false => CommandClass::Other,
        };
        worker.statistics.record_time(spec, class, took);
        worker.slow.record(took, Some(spec), &state.client, args);
    }
}

/// Records the keys that the replies prove a `NOLOOP` tracking client has changed itself, so
/// that it receives no invalidation for them.
#[cold]
fn confirm_writes(worker: &WorkerState, client: u64, batch: &Batch, replies: &Replies) {
    for (index, op) in batch.iter().enumerate().take(replies.len()) {
        // The reply to a multi-key command does not identify the keys that changed.
        let mut keys = 0;
        Redis::keys(&op, &mut |_, _| keys += 1);
        if keys == 1 && tracking::changed_key_once(op.head.code, replies.get(index)) {
            worker.tracking().confirm_write(client, op.args.get(0));
        }
    }
}

impl Session {
    /// Records the duration of the barrier command that has just finished.
    pub(super) fn note_last(&mut self, begun: Instant) {
        let args = std::mem::take(&mut self.slowlog_args);
        if let Some(spec) = self.state.client.last {
            Recorder::Commands(&self.state).command(&self.worker, spec, || args, begun);
        }
    }
}
