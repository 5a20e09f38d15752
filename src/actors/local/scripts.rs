//! What an arbiter keeps for scripts, and the turn that it gives them.

use super::{Local, Setup};
use quorate_base::ids::TableIndex;
use quorate_commands::argv::Argv;
use quorate_commands::client::Client;
use quorate_commands::node_query::NodeQuery;
use quorate_commands::plan::Placing;
use quorate_commands::pubsub::{self, PubSubCall};
use quorate_commands::reply::Reply;
use quorate_commands::spec::{Run, Spec};
use quorate_pubsub::CHANNEL_BYTES_MAX;
use quorate_scripting::cache::CatalogCache;
use quorate_scripting::convoys::{Convoys, Habits};
use quorate_scripting::job::CallResults;
use quorate_scripting::{Evaluator, Surroundings};
use quorate_txn::protocol::Ended;
use std::cell::{Cell, RefCell};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// For how long scripts keep an arbiter at a time.
const TURN: Duration = Duration::from_millis(5);

/// A run that has done so little is not late, unless it has taken [`TURN_MAX`]: the machine was busy. Work is
/// counted in looks at the clock, each after some tens of microseconds of it.
const LOOKS_MIN: u32 = 16;
const TURN_MAX: Duration = Duration::from_millis(50);

/// The answers to calls that ran under locks, or how their transaction has failed.
pub type Arrival = Result<CallResults, Ended>;

/// An arbiter's Lua, and what it knows of scripts.
#[derive(Debug)]
pub struct Scripts {
    /// Runs them.
    pub evaluator: RefCell<Evaluator>,
    /// Their texts.
    pub cache: RefCell<CatalogCache>,
    /// Since when the cache's lease is being renewed, by the monotonic clock.
    pub renewal: Cell<Option<u64>>,
    /// The keys that they do not declare.
    pub habits: RefCell<Habits>,
    /// Those that wait to commit together.
    pub convoys: RefCell<Convoys<oneshot::Sender<Arrival>>>,
    calls: Cell<u64>,
}

impl Scripts {
    pub(super) fn new(setup: &Setup) -> Scripts {
        Scripts {
            evaluator: RefCell::new(Evaluator::new(
                setup.atlas.clone(),
                setup.hasher,
                setup.scripts,
                setup.lua_seed,
            )),
            cache: RefCell::default(),
            renewal: Cell::default(),
            habits: RefCell::default(),
            convoys: RefCell::default(),
            calls: Cell::default(),
        }
    }
}

/// The surroundings of runs on an arbiter.
pub struct Turn<'a> {
    local: &'a Local,
    begun: Instant,
    looks: u32,
}

impl Surroundings for Turn<'_> {
    fn is_late(&mut self, _: bool) -> bool {
        self.looks += 1;
        self.begun.elapsed() >= if self.looks < LOOKS_MIN { TURN_MAX } else { TURN }
    }

    fn elapsed(&self) -> Duration {
        self.begun.elapsed()
    }

    fn answer(&mut self, spec: &'static Spec, argv: Argv<'_>, reply: &mut Reply<'_>) {
        self.local.answer_script(spec, argv, reply);
    }
}

impl Local {
    /// A turn for scripts that has `begun`.
    pub fn turn(&self, begun: Instant) -> Turn<'_> {
        Turn { local: self, begun, looks: 0 }
    }

    /// Where commands on a table are asked.
    pub fn placing(&self, table: TableIndex, resp3: bool) -> Placing<'_> {
        let Setup { atlas, hasher, limits, .. } = &self.setup;
        Placing { atlas, hasher: *hasher, table, resp3, key_bytes_max: limits.key }
    }

    /// Returns `lua-time-limit`: how long a script runs before its keys answer `BUSY`.
    pub fn busy_threshold(&self) -> Duration {
        match self.facts().settings.size("busy-reply-threshold") {
            0 => Duration::MAX,
            ms => Duration::from_millis(ms as u64),
        }
    }

    /// Stops this node's long scripts, or its functions. With `only_busy`, spares those that have not
    /// reached [`Local::busy_threshold`]. Returns whether any was stopped.
    pub fn kill_scripts(&self, function: bool, only_busy: bool) -> bool {
        let age = if only_busy { self.busy_threshold() } else { Duration::ZERO };
        self.setup.runners.kill(function, age)
    }

    /// A seed that no other call has.
    pub fn seed(&self, micros: u64) -> u64 {
        let call = self.scripts.calls.replace(self.scripts.calls.get() + 1);
        let parts = [micros, call, self.own as u64, u64::from(self.book.node.0)];
        self.setup.hasher.hash(parts.map(u64::to_le_bytes).as_flattened())
    }

    /// Answers a script's command about the node, as far as this arbiter can without waiting.
    pub fn answer_script(&self, spec: &'static Spec, argv: Argv<'_>, reply: &mut Reply<'_>) {
        const NOT_ALLOWED: &str = "ERR This Redis command is not allowed from script";
        let (facts, resp3) = (self.facts(), reply.resp3());
        let client =
            || Client { resp3, ..Client::new(0, String::new(), String::new(), self.now()) };
        match (&spec.run, spec.session()) {
            (_, Some(run)) => drop(run(&mut client(), &facts, argv, reply)),
            (Run::Node(run), _) => match run(&client(), &facts, argv, reply) {
                Some(NodeQuery::Look(show, argv)) => show(&facts, argv.argv(), reply),
                Some(_) => reply.error(NOT_ALLOWED),
                None => {}
            },
            (Run::PubSub(PubSubCall::Publish(_)), _) if argv.get(1).len() > CHANNEL_BYTES_MAX => {
                reply.error(&format!("ERR a channel's name has {CHANNEL_BYTES_MAX} bytes at most"));
            }
            (Run::PubSub(PubSubCall::Publish(kind)), _) => {
                let reached = self.with_exchange(|all| all.publish(*kind, argv.get(1), |_, _| {}));
                reply.int(reached.clients.cast_signed());
            }
            (Run::PubSub(PubSubCall::Tell(tell)), _) => {
                self.with_exchange(|all| pubsub::tell(*tell, all, argv, reply));
            }
            _ => reply.error(NOT_ALLOWED),
        }
    }
}
