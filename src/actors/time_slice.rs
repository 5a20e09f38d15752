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
use quorate_scripting::{RunContext, Slice};
use std::ops::Deref;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::Instant;

/// How long scripts may occupy a worker thread without a pause. A script that needs longer starts
/// again as a long script.
const SLICE: Duration = Duration::from_millis(5);

/// The length of a long script's slices. A request needs several turns of the event loop, and can
/// wait for one slice in each.
const LONG_SLICE: Duration = Duration::from_micros(500);

/// A script run with fewer clock checks than this may continue until [`SLICE_MAX`] instead of
/// `SLICE`, because its thread was probably descheduled. Each check stands for a few tens of
/// microseconds of work.
const CLOCK_CHECKS_MIN: u32 = 16;
const SLICE_MAX: Duration = Duration::from_millis(50);

/// The simulator's clock stands still during a slice. Each clock check then counts as the first of
/// these durations, and each command such as `INFO` or `PUBLISH` as the second.
const SIMULATED_CHECK: Duration = Duration::from_micros(10);
const SIMULATED_NODE_COMMAND: Duration = Duration::from_micros(500);

/// The context of scripts that run on a worker thread, for one time slice.
pub struct TimeSlice<W> {
    worker: W,
    begun: Instant,
    is_long: bool,
    clock_checks: u32,
    node_commands: u32,
}

impl<'a> TimeSlice<&'a WorkerState> {
    /// Returns a time slice for scripts that started at `begun`.
    pub fn new(worker: &'a WorkerState, begun: Instant) -> Self {
        TimeSlice { worker, begun, is_long: false, clock_checks: 0, node_commands: 0 }
    }
}

/// Returns a slice for a long script, which starts now.
pub fn long_slice(worker: &Rc<WorkerState>) -> Slice {
    let (worker, begun) = (worker.clone(), Instant::now());
    Box::new(TimeSlice { worker, begun, is_long: true, clock_checks: 0, node_commands: 0 })
}

/// Waits until a long script may run its next slice. A thread's long scripts take turns, and its
/// sockets are polled after each slice, so other requests wait for one slice at a time.
pub async fn await_long_slice(worker: &WorkerState) {
    let _turn = worker.scripts.slice_turn.acquire().await;
    match cfg!(feature = "simulation") {
        true => tokio::time::sleep(LONG_SLICE).await,
        false => tokio::task::yield_now().await,
    }
}

impl<W: Deref<Target = WorkerState>> RunContext for TimeSlice<W> {
    fn is_late(&mut self, _: bool) -> bool {
        self.clock_checks += 1;
        self.elapsed()
            >= match self.clock_checks {
                _ if self.is_long => LONG_SLICE,
                ..CLOCK_CHECKS_MIN if !cfg!(feature = "simulation") => SLICE_MAX,
                _ => SLICE,
            }
    }

    fn elapsed(&self) -> Duration {
        match cfg!(feature = "simulation") {
            true => {
                SIMULATED_CHECK * self.clock_checks + SIMULATED_NODE_COMMAND * self.node_commands
            }
            false => self.begun.elapsed(),
        }
    }

    fn execute_node_command(&mut self, spec: &'static Spec, argv: Argv<'_>, reply: &mut Reply<'_>) {
        self.node_commands += 1;
        answer_script(&self.worker, spec, argv, reply);
    }
}

/// Answers a script's command that involves no keys, such as `INFO`, or rejects it if this
/// thread would have to wait. `PUBLISH` only counts the subscribers; the message is sent after
/// the script commits.
fn answer_script(worker: &WorkerState, spec: &'static Spec, argv: Argv<'_>, reply: &mut Reply<'_>) {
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
