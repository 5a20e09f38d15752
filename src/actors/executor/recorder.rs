//! Records completed batches and commands in the thread's statistics, its hot keys and its slow
//! log.

use crate::actors::worker::WorkerState;
use crate::metrics::CommandClass;
use quorate_batch::machine::StateMachine;
use quorate_batch::{Batch, Replies};
use quorate_commands::acl::redacted;
use quorate_commands::argv::Argv;
use quorate_commands::client::Client;
use quorate_commands::latency::{SlowArgs, Spelling};
use quorate_commands::spec::{self, Spec};
use quorate_commands::{Redis, tracking};
use quorate_scripting::call::is_call;
use std::time::Duration;
use tokio::time::Instant;

/// The sender and the meaning of a round's operations, which determine how they are recorded.
#[derive(Clone, Copy)]
pub(crate) struct Recorder<'a> {
    pub client: &'a Client,
    /// The name of the round's first command as the client spelled it.
    pub spelling: &'a Spelling,
    /// Whether the client tracks keys with `NOLOOP`, and expects its own writes in this round.
    pub confirms_writes: bool,
    /// Whether each operation is a command. Otherwise they are parts of one command, such as `DBSIZE`,
    /// which is timed and counted as a whole.
    pub counts_commands: bool,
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
        if self.counts_commands {
            worker.statistics.note_batch(took, waited, batch, replies);
        }
        worker.hot_keys.sample_batch(batch, replies.len().min(batch.len()));
        if self.confirms_writes {
            confirm_writes(worker, self.client.id, batch, replies);
        }
        // The Session records the duration of programs at the end of their round.
        let first = batch.heads().next().filter(|head| !is_call(*head));
        let Some(first) = first.and_then(|head| spec::by_code(head.code)) else { return };
        worker.slow.record(took, Some(first.0), self.client, || {
            let op = batch.op(0);
            let name = spec::full_name(first.0);
            let name = self.spelling.of(name.split('|').next().unwrap_or_default());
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
    pub(crate) fn command(
        self,
        worker: &WorkerState,
        spec: &'static Spec,
        args: impl FnOnce() -> SlowArgs,
        begun: Instant,
    ) {
        if !self.counts_commands {
            return;
        }
        let took = begun.elapsed();
        let class = match spec.is_exec() || spec.data().is_some() {
            true if spec
                .data()
                .is_some_and(|data| data.split == quorate_commands::spec::Split::Search) =>
            {
                CommandClass::Search
            }
            true => CommandClass::Transaction,
            false if spec.callee().is_some() => CommandClass::Script,
            false => CommandClass::Other,
        };
        worker.statistics.record_time(spec, class, took);
        worker.slow.record(took, Some(spec), self.client, args);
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

/// Returns a request's arguments for the slow log, with secrets redacted.
pub(crate) fn slowlog_args(argv: Argv<'_>) -> SlowArgs {
    SlowArgs::new(redacted(argv))
}
