//! The MapStore's part in [splits and merges](quorate_cluster::map::repartition): it runs the
//! seals, and routes requests to the new partitions as soon as they serve.
//!
//! A *seal* is the transaction after which the old partitions (the parents) reject all requests for
//! keys. The new partitions (the children) can elect leaders only after it. So if partition 1
//! splits into 2 and 3, a leader of 2 proves the seal, and the node switches its routes without
//! waiting for the next revision of the map.

use super::MapStore;
use crate::actors::failpoint::Point;
use crate::actors::maps;
use crate::actors::messages::coordinator::{BeginWithin, Start};
use crate::actors::messages::map_store::ChildElected;
use crate::actors::router::Router;
use actix::{ActorFutureExt, AsyncContext, Context, Handler, WrapFuture};
use quorate_base::ids::Term;
use quorate_base::schema::Stage;
use quorate_batch::Replies;
use quorate_batch::retry::WaitLimits;
use quorate_cluster::map::ClusterMap;
use quorate_cluster::map::pending_split::Repartition;
use quorate_cluster::map::repartition::SealOrder;
use quorate_cluster::presence::Period;
use quorate_commands::seal;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Returns whether one of the children has elected a leader, which it can do only after the seal.
fn has_leader(router: &Router, change: &Repartition) -> bool {
    change.children.iter().any(|child| router.topology.term(*child) > Term(0))
}

impl MapStore {
    /// Passes a persisted map to the node's other actors. The routes never return to a parent.
    pub(super) fn set_map(&self, router: &Router, map: &ClusterMap) {
        let (earlier, mut map) = (router.map(), map.clone());
        map.switch_to_children(|change| earlier.schema.is_in(change.parents[0], Stage::Sealed));
        let config = maps::configure(&self.setup.config, self.own(), &map);
        router.set_map(&Arc::new(map), config);
        self.follow_elections(router);
    }

    fn follow_elections(&self, router: &Router) {
        let mut map = ClusterMap::clone(&router.map());
        if map.switch_to_children(|change| has_leader(router, change)) {
            self.set_map(router, &map);
        }
    }

    /// Runs an order, unless it is running. If its outcome stays unknown, the controller repeats
    /// it.
    pub(super) fn seal(&mut self, router: &Arc<Router>, order: SealOrder, ctx: &mut Context<Self>) {
        let (router, mut failpoint, first, attempt) =
            (router.clone(), self.setup.env.failpoint, order.parents[0], order.attempt);
        if !self.sealing.insert(first) {
            return;
        }
        let work = order.should_seal.then(|| seal::transaction(&order.parents, attempt));
        let parents = order.parents.clone();
        let outcome = async move {
            if let Some(work) = work {
                failpoint.pass(|| Some(Point::Sealing));
                let (ended, result) = oneshot::channel();
                router.coordinator.do_send(BeginWithin(
                    Start { work, ended, period: Period::INTERNAL },
                    WaitLimits::SEAL,
                ));
                // Whatever the result, another controller's seal may have succeeded, or may still
                // arrive.
                result.await.ok()?;
                failpoint.pass(|| Some(Point::SealEnded));
            }
            // The parents agree, unless an unsafe recovery has lost some of their seals. A sealed
            // one has given up its keys.
            for id in parents {
                let sent = router.execute(
                    router.route(id),
                    seal::cancellation(id, attempt),
                    Replies::default(),
                );
                if seal::is_sealed(&sent.await.ok()?.1.bytes)? {
                    return Some(true);
                }
            }
            Some(false)
        };
        ctx.spawn(outcome.into_actor(self).map(move |outcome, store, ctx| {
            store.sealing.remove(&first);
            if let Some(is_sealed) = outcome {
                store.controller.on_seal_outcome(&order, is_sealed);
                store.schedule(Duration::ZERO, ctx);
            }
        }));
    }
}

impl Handler<ChildElected> for MapStore {
    type Result = ();

    fn handle(&mut self, _: ChildElected, _: &mut Context<Self>) {
        self.router.iter().for_each(|router| self.follow_elections(router));
    }
}
