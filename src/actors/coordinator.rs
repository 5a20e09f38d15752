//! The Coordinator: runs the transactions of one worker thread's clients. The first worker's
//! Coordinator also runs the startup barrier ([`Startup`]).

mod interactive;
mod startup;

use self::startup::Startup;
use super::drained::run_when_drained;
use super::interval::{run_interval, run_interval_while};
use crate::actors::dispatch::Dispatch;
use crate::actors::failpoint::{Failpoint, Point};
use crate::actors::messages::bucket::{BumpIncarnation, SetMap};
use crate::actors::messages::coordinator::{
    Begin, BeginWithin, BlockingAttempt, ForCoordinator, ForStartup, LeaderElected, NodeBusy,
    NodeDown, NodeSuspected, NodeUp, Observe, Report, Start, TxnEvent,
};
use crate::actors::router::Router;
use actix::{Actor, Context, Handler, Message, MessageResult};
use quorate_base::ids::Now;
use quorate_base::rules::{Rule, enabled};
use quorate_base::schema::Stage;
use quorate_batch::retry::WaitLimits;
use quorate_cluster::barrier::Barrier;
use quorate_cluster::placement::Placement;
use quorate_cluster::presence::Period;
use quorate_config::{Class, Config, Durability};
use quorate_txn::coordinator::{self, ClientId, DurabilityLevel, Persistence, Transactions};
use quorate_txn::protocol::{TxnRequest, TxnResult};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// How often waiting transactions are checked for retries and timeouts.
const TICK: Duration = Duration::from_millis(20);

/// The actor around [`Transactions`].
pub struct Coordinator {
    transactions: Transactions<quorate_commands::Redis>,

    startup: Option<Startup>,
    clients: BTreeMap<ClientId, (oneshot::Sender<TxnResult>, Period)>,
    /// The clients of interactive transactions.
    interactive: BTreeMap<ClientId, (mpsc::UnboundedSender<TxnEvent>, Period)>,
    /// A lower bound on the periods of all clients' requests.
    earliest: Period,
    /// Whether `effects` has prepares that wait at the gate.
    is_holding: bool,
    next_client: u64,
    /// The transactions received since the last flush.
    arrivals: Vec<coordinator::ClientTxn>,
    effects: Vec<coordinator::TxnEffect>,
    dispatch: Dispatch,
    clock: fn() -> Now,
    router: Option<Arc<Router>>,
    failpoint: Failpoint,
}

/// Provides the worker's router, and gives the first worker's Coordinator the barrier.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Wire(pub Arc<Router>, pub Option<Barrier>);

impl Coordinator {
    /// Creates a Coordinator without transactions.
    pub fn new(
        transactions: Transactions<quorate_commands::Redis>,
        clock: fn() -> Now,
        failpoint: Failpoint,
    ) -> Coordinator {
        Coordinator {
            transactions,
            startup: None,
            clients: BTreeMap::new(),
            interactive: BTreeMap::new(),
            earliest: Period::INTERNAL,
            is_holding: false,
            next_client: 0,
            arrivals: Vec::new(),
            effects: Vec::new(),
            dispatch: Dispatch::default(),
            clock,
            router: None,
            failpoint,
        }
    }

    /// Records the recipient of a transaction's result, and returns the transaction.
    fn register(&mut self, client: ClientId, Start { work, ended, period }: Start) -> TxnRequest {
        self.clients.insert(client, (ended, period));
        self.earliest = self.earliest.min(period);
        work
    }

    /// Takes the pending prepares through the gate, and returns the number of effects that may be
    /// dispatched. While the node awaits its peers' answers, the first prepare holds back the rest.
    fn admit_effects(&mut self) -> usize {
        let first = self.effects.iter().position(coordinator::TxnEffect::is_prepare);
        let (Some(first), Some(router)) = (first, &self.router) else { return self.effects.len() };
        let admitted = match enabled(Rule::OldPreparesAreWithdrawn) {
            true => router.gate.first_admitted((self.clock)()),
            false => Period::default(),
        };
        if admitted == Period::INTERNAL {
            self.is_holding = true;
            return first;
        }
        if std::mem::take(&mut self.is_holding) || self.earliest < admitted {
            let plain = self.clients.iter().map(|(client, (_, period))| (*client, *period));
            let others = self.interactive.iter().map(|(client, (_, period))| (*client, *period));
            let periods: BTreeMap<ClientId, Period> = plain.chain(others).collect();
            self.earliest = periods.values().copied().min().unwrap_or(Period::INTERNAL);
            let is_refused = |client| periods.get(&client).is_some_and(|period| *period < admitted);
            self.transactions.withdraw_prepares(is_refused, &mut self.effects);
        }
        self.effects.len()
    }

    /// Starts new transactions and dispatches all effects. Runs once each time the mailbox is
    /// drained, so transactions that arrive together stay batched.
    fn flush(&mut self) {
        if !self.arrivals.is_empty() {
            let arrivals = std::mem::take(&mut self.arrivals);
            self.transactions.begin_all(arrivals, (self.clock)(), &mut self.effects);
        }
        if self.effects.is_empty() {
            return;
        }
        let count = self.admit_effects();
        let Some(router) = &self.router else { return };
        self.failpoint.pass_all(&self.effects[..count], Point::emitted_by_coordinator);
        self.failpoint.mark(|| Point::replied(&self.effects[..count]));
        for effect in self.effects.drain(..count) {
            match effect {
                coordinator::TxnEffect::Partition(to, message) => {
                    self.dispatch.to_partition(router, to, message)
                }
                coordinator::TxnEffect::Reply(client, ended) => {
                    if let Some((waiting, _)) = self.clients.remove(&client) {
                        // If the Session has gone, the result is dropped.
                        let _ = waiting.send(ended);
                    } else if let Some((waiting, _)) = self.interactive.remove(&client) {
                        let _ = waiting.send(TxnEvent::Ended(ended));
                    }
                }
                coordinator::TxnEffect::KeysLocked(client, attempt, shown) => {
                    if let Some((waiting, _)) = self.interactive.get(&client) {
                        let _ = waiting.send(TxnEvent::Locked(attempt, shown));
                    }
                }
            }
        }
        // A failpoint that crashes after the client replies fires on the next tick. Send nothing
        // until then.
        if !self.failpoint.is_reached() {
            self.dispatch.send(router);
        }
    }
}

impl Actor for Coordinator {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        let has_work = |coordinator: &Coordinator| {
            !coordinator.transactions.is_idle()
                || !coordinator.arrivals.is_empty()
                || coordinator.is_holding
                || coordinator.failpoint.is_reached()
        };
        run_interval_while(ctx, TICK, has_work, |coordinator, _| {
            coordinator.failpoint.strike();
            coordinator.transactions.tick((coordinator.clock)(), &mut coordinator.effects);
        });
        run_when_drained(ctx, |coordinator, _, _| coordinator.flush());
    }
}

impl Handler<Wire> for Coordinator {
    type Result = ();

    fn handle(&mut self, Wire(router, barrier): Wire, ctx: &mut Context<Self>) {
        self.router = Some(router.clone());
        let Some(barrier) = barrier else { return };
        self.startup
            .insert(Startup { barrier, router, failpoint: self.failpoint })
            .step(Barrier::start);
        run_interval(ctx, startup::WAIT_LOG_INTERVAL, |coordinator, _| {
            coordinator.startup.iter().for_each(Startup::log_missing_nodes);
        });
    }
}

impl Handler<Begin> for Coordinator {
    type Result = ();

    fn handle(&mut self, Begin(starts): Begin, _: &mut Context<Self>) {
        for start in starts {
            self.next_client += 1;
            let client = ClientId(self.next_client);
            let work = self.register(client, start);
            self.arrivals.push((client, work));
        }
    }
}

impl Handler<BeginWithin> for Coordinator {
    type Result = ();

    fn handle(&mut self, BeginWithin(start, limits): BeginWithin, _: &mut Context<Self>) {
        self.next_client += 1;
        let (client, now) = (ClientId(self.next_client), (self.clock)());
        let work = self.register(client, start);
        self.transactions.begin_within(client, work, limits, now, &mut self.effects);
    }
}

impl Handler<BlockingAttempt> for Coordinator {
    type Result = ();

    fn handle(&mut self, attempt: BlockingAttempt, _: &mut Context<Self>) {
        // A connection has one attempt at a time. The top bit separates these ids from the
        // counter's.
        let client = ClientId(attempt.connection | 1 << 63);
        let Some(start) = attempt.start else {
            return self.transactions.cancel(client, &mut self.effects);
        };
        let work = self.register(client, start);
        let now = (self.clock)();
        self.transactions.begin_within(client, work, WaitLimits::BLOCKING, now, &mut self.effects);
    }
}

impl Handler<ForCoordinator> for Coordinator {
    type Result = ();

    fn handle(&mut self, ForCoordinator(messages): ForCoordinator, _: &mut Context<Self>) {
        let now = (self.clock)();
        for message in messages {
            self.failpoint.pass(|| Point::received_by_coordinator(&message));
            self.transactions.handle(message, now, &mut self.effects);
        }
    }
}

impl Handler<NodeUp> for Coordinator {
    type Result = ();

    fn handle(&mut self, NodeUp(hello): NodeUp, _: &mut Context<Self>) {
        let now = (self.clock)();
        self.transactions.node_up(hello.node, hello.incarnation, now, &mut self.effects);
        if let Some(startup) = &mut self.startup {
            startup.step(|barrier, effects| barrier.met(&hello, effects));
        }
    }
}

impl Handler<NodeDown> for Coordinator {
    type Result = ();

    fn handle(&mut self, NodeDown(node): NodeDown, _: &mut Context<Self>) {
        let now = (self.clock)();
        self.transactions.node_down(node, now, &mut self.effects);
        if let Some(startup) = &mut self.startup {
            startup.step(|barrier, _| barrier.on_disconnected(node));
        }
    }
}

impl Handler<ForStartup> for Coordinator {
    type Result = ();

    fn handle(&mut self, message: ForStartup, _: &mut Context<Self>) {
        if let Some(startup) = &mut self.startup {
            startup.handle(message);
        }
    }
}

impl Handler<BumpIncarnation> for Coordinator {
    type Result = ();

    fn handle(&mut self, BumpIncarnation(incarnation): BumpIncarnation, _: &mut Context<Self>) {
        self.transactions.bump_incarnation(incarnation);
    }
}

impl Handler<SetMap> for Coordinator {
    type Result = ();

    fn handle(&mut self, SetMap { map, placement, config }: SetMap, _: &mut Context<Self>) {
        set_partitions(
            &mut self.transactions,
            placement,
            &config,
            (self.clock)(),
            &mut self.effects,
        );
        if let Some(startup) = &mut self.startup {
            let others =
                map.members.keys().copied().filter(|node| *node != startup.router.node).collect();
            startup.step(|barrier, effects| barrier.set_others(others, effects));
        }
    }
}

/// Passes the partitions of a map to a Coordinator's core. `config` results from that map.
pub fn set_partitions(
    transactions: &mut Transactions<quorate_commands::Redis>,
    placement: Arc<Placement>,
    config: &Config,
    now: Now,
    effects: &mut Vec<coordinator::TxnEffect>,
) {
    let sealed =
        placement.partitions().filter(|id| config.schema().is_in(*id, Stage::Sealed)).collect();
    transactions.set_placement(
        placement,
        |id| durability_level(config.class_of(id)),
        sealed,
        now,
        effects,
    );
}

/// Returns the durability level of the partitions of a storage class, for the commit protocol:
/// their number of replicas, and the kind of failure that their writes survive.
fn durability_level(class: Class) -> DurabilityLevel {
    let survives = match class.durability {
        Durability::None => Persistence::Nothing,
        // A replica that lost a prepared FLUSHALL in a power failure would send the flushed keys to
        // the other replicas.
        Durability::Interval if class.is_eventual() => Persistence::Power,
        Durability::Interval => Persistence::Process,
        Durability::Sync => Persistence::Power,
    };
    // Each replica of an eventual table has its own log, which is unavailable while its node is
    // down.
    DurabilityLevel { replicas: if class.is_eventual() { 1 } else { class.replicas }, survives }
}

impl Handler<NodeBusy> for Coordinator {
    type Result = ();

    fn handle(&mut self, _: NodeBusy, _: &mut Context<Self>) {
        self.transactions.node_busy((self.clock)());
    }
}

impl Handler<NodeSuspected> for Coordinator {
    type Result = ();

    fn handle(&mut self, message: NodeSuspected, _: &mut Context<Self>) {
        let now = (self.clock)();
        match message.suspected {
            true => self.transactions.node_suspected(message.node, now, &mut self.effects),
            false => self.transactions.node_trusted(message.node),
        }
    }
}

impl Handler<LeaderElected> for Coordinator {
    type Result = ();

    fn handle(
        &mut self,
        LeaderElected(partition, node, term): LeaderElected,
        _: &mut Context<Self>,
    ) {
        let now = (self.clock)();
        self.transactions.on_leader_changed(partition, node, term, now, &mut self.effects);
    }
}

impl Handler<Observe> for Coordinator {
    type Result = MessageResult<Observe>;

    fn handle(&mut self, _: Observe, _: &mut Context<Self>) -> MessageResult<Observe> {
        MessageResult(Report {
            startup: self.startup.as_ref().map(|Startup { barrier, .. }| {
                (barrier.readiness(), barrier.hello().cluster_id.settled())
            }),
            active: self.transactions.active(),
            counts: self.transactions.counts(),
        })
    }
}
