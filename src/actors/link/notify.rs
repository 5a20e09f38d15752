//! Notifications of the node's other actors when a link comes up, is suspected or is lost.

use super::PeerLink;
use crate::actors::messages::console::LinkChanged;
use crate::actors::messages::peer::{Disconnect, LinkEvent, NewLink, PeerAddress};
use crate::actors::messages::replica_manager::ReplicaEvent;
use crate::actors::messages::{bucket, coordinator, map_store, users};
use crate::actors::router::Router;
use actix::fut::{ActorFutureExt, WrapFuture};
use actix::{AsyncContext, Context};
use futures::future::join_all;
use quorate_base::ids::{Incarnation, NodeId};
use quorate_base::rules::{Rule, enabled};
use quorate_cluster::availability::AvailabilityEvent;
use quorate_cluster::barrier::Hello;
use quorate_console::collector::LinkChange;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::timeout;

impl PeerLink {
    /// Returns each worker's Peer for the other node.
    pub(super) fn peers(&self) -> impl Iterator<Item = &PeerAddress> {
        self.peers.iter()
    }

    /// Announces a new link. The Peers learn of it first, because the other actors respond with
    /// packets. They get their sockets last, so that no packet arrives before `NodeUp`.
    pub(super) fn on_up(&mut self, hello: Hello, router: &Router, ctx: &mut Context<Self>) {
        let other = self.other;
        log::info!(target: "peer", "connected to node {other}");
        self.number += 1;
        self.dismiss_silent_connection();
        (self.linked, self.dials) = (self.dialled.clone(), 0);
        self.renew_lease();
        self.end_absence(router);
        let link = NewLink {
            number: self.number,
            incarnation: self.link.own_mut().incarnation,
            connections: self.link.data_connections(),
            lease: self.lease.subscribe(),
        };
        self.peers().for_each(|peer| peer.do_send(LinkEvent::Up(link.clone())));
        router.buckets.iter().for_each(|bucket| bucket.do_send(bucket::NodeUp(hello.clone())));
        router.users.do_send(users::Linked(other));
        router.map_store.do_send(map_store::Supports(other, hello.newest_version));
        router.map_store.do_send(map_store::Reachable(other, true));
        router.console.do_send(LinkChanged(other, LinkChange::Connected(hello.incarnation.0)));
        router.notify_sentinel(AvailabilityEvent::Linked(other));
        // The barrier may now decide to rejoin, which needs the generation that the peer has seen.
        router.replicas.do_send(ReplicaEvent::NodeUp(hello.clone()));
        router.coordinators().for_each(|one| one.do_send(coordinator::NodeUp(hello.clone())));
        self.connect_peers(hello.workers, router, ctx);
        self.wake();
    }

    /// Disconnects the Peers of a lost link, and then announces the loss. The actor does nothing
    /// else meanwhile, so no later event can overtake the announcement.
    pub(super) fn on_down(&mut self, router: &Arc<Router>, ctx: &mut Context<Self>) {
        self.revoke_lease();
        self.data_dials = JoinSet::new();
        let (router, other) = (router.clone(), self.other);
        let disconnected = join_all(self.peers().map(|peer| peer.send(Disconnect)));
        let delay_max = Duration::from_millis(self.link.ping_interval_ms());
        let announce = async move {
            let mut disconnected = pin!(disconnected);
            if timeout(delay_max, &mut disconnected).await.is_err() {
                // A worker is busy. The other workers must not wait for it before they fail over.
                suspected(&router, other, true);
                disconnected.await;
            }
            down(&router, other, None, false);
            router.console.do_send(LinkChanged(other, LinkChange::Disconnected));
        };
        self.is_disconnecting = enabled(Rule::FinalFollowsDisconnect);
        ctx.wait(announce.into_actor(self).map(|(), link, ctx| {
            link.is_disconnecting = false;
            link.apply_effects(ctx);
        }));
    }

    /// Announces that an incarnation of the other node has exited.
    pub(super) fn on_ended(&self, incarnation: Incarnation, dead: bool, router: &Router) {
        down(router, self.other, Some(incarnation), dead);
        // Behind a proxy no node is provably dead, so the report must not depend on `dead`.
        if !self.link.is_up() {
            router.console.do_send(LinkChanged(self.other, LinkChange::Exited));
        }
    }
}

/// Announces that a node is suspected, or no longer is.
pub(super) fn suspected(router: &Router, node: NodeId, suspected: bool) {
    router.buckets.iter().for_each(|one| one.do_send(bucket::NodeSuspected { node, suspected }));
    router
        .coordinators()
        .for_each(|one| one.do_send(coordinator::NodeSuspected { node, suspected }));
    router.notify_sentinel(AvailabilityEvent::Suspected(node, suspected));
    router.map_store.do_send(map_store::Reachable(node, !suspected));
    let change = if suspected { LinkChange::Suspected } else { LinkChange::Trusted };
    router.console.do_send(LinkChanged(node, change));
}

fn down(router: &Router, node: NodeId, ended: Option<Incarnation>, dead: bool) {
    router.buckets.iter().for_each(|one| one.do_send(bucket::NodeDown { node, ended, dead }));
    router.replicas.do_send(ReplicaEvent::NodeDown(node));
    router.coordinators().for_each(|one| one.do_send(coordinator::NodeDown(node)));
    router.notify_sentinel(AvailabilityEvent::Unlinked(node));
    router.map_store.do_send(map_store::Reachable(node, false));
}
