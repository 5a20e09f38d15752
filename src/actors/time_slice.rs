//! The time slice that a worker thread gives to scripts, and their commands that involve no keys.

use crate::actors::worker::WorkerState;
use quorate_commands::argv::Argv;
use quorate_commands::client::Client;
use quorate_commands::node_query::NodeQuery;
use quorate_commands::pubsub::PubSubCall;
use quorate_commands::reply::Reply;
use quorate_commands::spec::{Run, Spec};
use quorate_commands::{pubsub, session};
use quorate_pubsub::CHANNEL_BYTES_MAX;
use quorate_scripting::RunContext;
use std::time::Duration;
use tokio::time::Instant;

/// How long scripts may occupy a worker thread at a time. A script that needs longer moves to a
/// Runner.
const SLICE: Duration = Duration::from_millis(5);

/// A script run with fewer clock checks than this may continue until [`SLICE_MAX`] instead of
/// `SLICE`, because its thread was probably descheduled. Each check stands for a few tens of
/// microseconds of work.
const CLOCK_CHECKS_MIN: u32 = 16;
const SLICE_MAX: Duration = Duration::from_millis(50);

/// The context of scripts that run on a worker thread, for one time slice.
pub struct TimeSlice<'a> {
    worker: &'a WorkerState,
    begun: Instant,
    clock_checks: u32,
}

impl<'a> TimeSlice<'a> {
    /// Returns a time slice for scripts that started at `begun`.
    pub fn new(worker: &'a WorkerState, begun: Instant) -> TimeSlice<'a> {
        TimeSlice { worker, begun, clock_checks: 0 }
    }
}

impl RunContext for TimeSlice<'_> {
    fn is_late(&mut self, _: bool) -> bool {
        self.clock_checks += 1;
        self.begun.elapsed() >= if self.clock_checks < CLOCK_CHECKS_MIN { SLICE_MAX } else { SLICE }
    }

    fn elapsed(&self) -> Duration {
        self.begun.elapsed()
    }

    fn execute_node_command(&mut self, spec: &'static Spec, argv: Argv<'_>, reply: &mut Reply<'_>) {
        answer_script(self.worker, spec, argv, reply);
    }
}

/// Answers a script's command that involves no keys, such as `INFO`, or rejects it if this
/// thread would have to wait. `PUBLISH` only counts the subscribers; the message is sent after
/// the script commits.
pub fn answer_script(
    worker: &WorkerState,
    spec: &'static Spec,
    argv: Argv<'_>,
    reply: &mut Reply<'_>,
) {
    const NOT_ALLOWED: &str = "ERR This Redis command is not allowed from script";
    let (stats, resp3) = (worker.node.stats(), reply.resp3());
    let client =
        || Client { resp3, ..Client::new(0, String::new(), String::new(), worker.clock.now()) };
    match (&spec.run, spec.session()) {
        (_, Some(run)) => drop(session::run(run, &mut client(), &stats, argv, reply)),
        (Run::Node(run), _) => match session::query(*run, &client(), &stats, argv, reply) {
            Some(NodeQuery::Collect(show, argv)) => show(&stats, argv.argv(), reply),
            Some(_) => reply.error(NOT_ALLOWED),
            None => {}
        },
        (Run::PubSub(PubSubCall::Publish(_)), _) if argv.get(1).len() > CHANNEL_BYTES_MAX => {
            reply.error(&format!("ERR channel name is longer than {CHANNEL_BYTES_MAX} bytes"));
        }
        (Run::PubSub(PubSubCall::Publish(kind)), _) => {
            let reached =
                worker.pubsub.with_subscriptions(|all| all.publish(*kind, argv.get(1), |_, _| {}));
            reply.int(reached.clients.cast_signed());
        }
        (Run::PubSub(PubSubCall::Query(query)), _) => {
            worker.pubsub.with_subscriptions(|all| {
                pubsub::write_query_reply(*query, all, false, argv, reply)
            });
        }
        _ => reply.error(NOT_ALLOWED),
    }
}
