//! The LockManager: the wait queues for contended keys in the partitions of one worker thread.

use super::interval::run_interval;
use crate::actors::dispatch::Dispatch;
use crate::actors::messages::bucket::{self, ReportWorkload};
use crate::actors::messages::lock_manager::{CountWaiting, ForLocks};
use crate::actors::router::Router;
use crate::metrics::Histogram;
use actix::{
    Actor, ActorFutureExt, AsyncContext, Context, Handler, Message, MessageResult, WrapFuture,
};
use quorate_base::ids::TABLES;
use quorate_console::workload::{KeySketch, NodeWorkload};
use quorate_store::tables::Access;
use quorate_txn::lock_queue::{LockEffect, LockQueue};
use quorate_txn::protocol::{Acquire, LockKey, Ticket, ToCoordinator, ToLocks};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How often unanswered wounds are resent. A wound asks a coordinator to abort a younger
/// transaction that blocks an older one.
const TICK: Duration = Duration::from_millis(100);

/// The lock requests examined before yielding to the thread's other actors: about 1 ms of work.
const STEPS_PER_TURN: usize = 8_192;

/// The number of a waiting request's locks that are checked for the list of contended keys.
const SAMPLED_LOCKS_MAX: usize = 64;

/// The actor around a [`LockQueue`].
#[derive(Debug, Default)]
pub struct LockManager {
    table: LockQueue,
    effects: Vec<LockEffect>,
    /// The keys for which requests wait most often.
    contended: KeySketch,
    /// Whether work is left over and a continuation is scheduled.
    working: bool,
    router: Option<Arc<Router>>,
    waits: WaitTimer,
}

/// The arrival times of the waiting requests, and the durations of the finished waits.
#[derive(Debug, Default)]
struct WaitTimer {
    since: BTreeMap<Ticket, Instant>,
    durations: Histogram,
}

impl WaitTimer {
    /// Ends the wait of a request that was granted or cancelled.
    fn end(&mut self, ticket: Ticket) {
        if let Some(since) = self.since.remove(&ticket) {
            self.durations.record(since.elapsed(), 1);
        }
    }
}

/// Provides the worker's router at startup.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Wire(pub Arc<Router>);

impl Actor for LockManager {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        run_interval(ctx, TICK, |manager, _| {
            manager.table.tick(&mut manager.effects);
            manager.dispatch_effects();
            manager.contended.advance(TICK.as_millis() as u64);
        });
    }
}

impl Handler<Wire> for LockManager {
    type Result = ();

    fn handle(&mut self, wire: Wire, _: &mut Context<Self>) {
        self.router = Some(wire.0);
    }
}

impl Handler<ForLocks> for LockManager {
    type Result = ();

    fn handle(&mut self, message: ForLocks, ctx: &mut Context<Self>) {
        match &message.0 {
            ToLocks::Acquire(request) => {
                self.waits.since.insert(request.ticket, Instant::now());
                self.sample_conflicts(request);
            }
            ToLocks::Cancel { ticket, .. } => self.waits.end(*ticket),
            ToLocks::Released { .. } | ToLocks::Uncontended { .. } => {}
        }
        self.table.push(message.0);
        if !self.working {
            self.work(ctx);
        }
    }
}

impl Handler<CountWaiting> for LockManager {
    type Result = MessageResult<CountWaiting>;

    fn handle(&mut self, _: CountWaiting, _: &mut Context<Self>) -> MessageResult<CountWaiting> {
        MessageResult((self.table.waiting(), self.waits.durations.clone()))
    }
}

impl Handler<ReportWorkload> for LockManager {
    type Result = MessageResult<ReportWorkload>;

    fn handle(&mut self, _: ReportWorkload, _: &mut Context<Self>) -> Self::Result {
        let (contended_keys, lock_waiters) = (self.contended.report(), self.table.waiting() as u64);
        MessageResult(NodeWorkload { contended_keys, lock_waiters, ..NodeWorkload::default() })
    }
}

impl LockManager {
    /// Samples the keys for which a new request must wait.
    fn sample_conflicts(&mut self, request: &Acquire) {
        self.contended.observe(1, |_, visit| {
            for lock in self.table.conflicts(request, SAMPLED_LOCKS_MAX) {
                if let LockKey::Key(table, key) = &lock.key
                    && table.index() < TABLES
                {
                    visit((*table).into(), key, lock.access == Access::Write);
                }
            }
        });
    }

    /// Does a bounded amount of work. If work remains, continues after yielding to the thread's
    /// other actors.
    fn work(&mut self, ctx: &mut Context<Self>) {
        let mut steps = STEPS_PER_TURN;
        self.working = !self.table.work(&mut steps, &mut self.effects);
        self.dispatch_effects();
        if self.working {
            let others = tokio::task::yield_now().into_actor(self);
            ctx.spawn(others.map(|(), manager, ctx| manager.work(ctx)));
        }
    }

    fn dispatch_effects(&mut self) {
        let Some(router) = &self.router else { return };
        let mut dispatch = Dispatch::default();
        for effect in self.effects.drain(..) {
            match effect {
                LockEffect::Grant { partition, ticket } => {
                    self.waits.end(ticket);
                    router.buckets[router.bucket_of(partition)]
                        .do_send(bucket::Granted { partition, ticket });
                }
                LockEffect::Wound { txn } => {
                    dispatch.to_coordinator(router, txn.node, ToCoordinator::Wound { txn });
                }
            }
        }
        dispatch.send(router);
    }
}
