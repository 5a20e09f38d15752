//! Requests to be listed in the map: those of other nodes, and this node's own after its addresses
//! or all its peers have changed.

use super::{MapStore, MapStoreSetup};
use crate::actors::link::{Address, request_join};
use crate::actors::messages::map_store::{Edit, EditError, JoinRequested};
use actix::fut::{ActorFutureExt, WrapFuture};
use actix::{AsyncContext, Context, Handler};
use quorate_base::error::Declined;
use quorate_cluster::barrier::{FIXED_SETTINGS, printable};
use quorate_cluster::map::ClusterMap;
use quorate_cluster::map::edit::MapEdit;
use quorate_cluster::presence::Period;
use quorate_cluster::version::VersionRange;
use quorate_wire::{JoinRequest, JoinResponse};
use tokio::sync::oneshot;

impl MapStore {
    /// Tries to correct this node's entry in the map, if its addresses differ.
    ///
    /// Peers connect only to an address that they know, so the catalog may be unreachable. The node
    /// therefore also sends its addresses to one of the unreachable peers, taking them in turn.
    pub(super) fn announce_addresses(&mut self, ctx: &mut Context<Self>) {
        let own = self.setup.own.clone();
        if !self.is_confirmed || self.known.members[&own.id].node.has_addresses_of(&own) {
            return;
        }
        if self.changes.is_idle() {
            let (edits, reply) = (vec![MapEdit::Relocate(own.clone())], oneshot::channel().0);
            self.handle(Edit { edits, is_dry_run: false, period: Period::INTERNAL, reply }, ctx);
        }
        let reachable = self.controller.reachable();
        let others = self.known.members.values().filter(|one| !reachable.contains(&one.node.id));
        let others = others.map(|other| Address::of(&other.node, self.setup.credentials.clone()));
        self.request_listing(others.collect(), ctx);
    }

    /// Asks for the map outside the known members, as long as none of them is connected. They may
    /// all have been replaced while this node was down.
    pub(super) fn find_cluster(&mut self, ctx: &mut Context<Self>) {
        if !self.is_confirmed || self.has_linked || self.is_current {
            return;
        }
        let credentials = &self.setup.credentials;
        let unknown =
            self.setup.listed.iter().filter(|one| !self.known.members.contains_key(&one.id));
        let named = self.setup.config.join.iter().cloned();
        let named =
            named.map(|(host, port)| Address { host, port, credentials: credentials.clone() });
        let addresses = unknown.map(|node| Address::of(node, credentials.clone())).chain(named);
        self.request_listing(addresses.collect(), ctx);
    }

    /// Sends this node's entry to the next one of `addresses`, and adopts the map in the response.
    fn request_listing(&mut self, addresses: Vec<Address>, ctx: &mut Context<Self>) {
        let Some(index) = self.requests.checked_rem(addresses.len()) else { return };
        self.requests += 1;
        let MapStoreSetup { config, own, .. } = &self.setup;
        let response = request_join(
            addresses[index].clone(),
            config,
            own.clone(),
            self.cluster_id,
            self.versions(),
        );
        ctx.spawn(response.into_actor(self).map(|response, store, ctx| match response {
            JoinResponse::Accepted(text) => {
                ClusterMap::parse(text.as_bytes())
                    .into_iter()
                    .for_each(|map| store.adopt(map, ctx));
            }
            JoinResponse::Postponed(reason) => {
                log::debug!(target: "map", "cannot announce this node yet: {reason}");
            }
            JoinResponse::Refused(reason) => {
                log::warn!(target: "map", "cannot announce this node: {reason}");
            }
        }));
    }

    fn versions(&self) -> VersionRange {
        VersionRange { active: self.known.version, newest: self.setup.env.newest_version }
    }

    /// Checks that a joining node belongs to this cluster, and has the same shared settings.
    fn check_request(&self, request: &JoinRequest) -> Result<(), Declined> {
        let (config, theirs) = (
            &self.setup.config,
            VersionRange { active: request.version, newest: request.newest_version },
        );
        self.versions().check(theirs).map_err(|problem| format!("the new node {problem}"))?;
        if request.cluster != config.cluster() {
            return Err("the cluster has another name: check `cluster` in the configuration".into());
        }
        if request.cluster_id.is_some_and(|id| Some(id) != self.cluster_id) {
            return Err("the data directory belongs to another cluster".into());
        }
        let is_compared =
            |field: &str| !self.known.defines_tables || FIXED_SETTINGS.contains(&field);
        for (field, ours) in
            config.shared_settings().into_iter().filter(|(one, _)| is_compared(one))
        {
            let theirs = request.settings.iter().find(|(name, _)| *name == field);
            let theirs = theirs.map_or("", |(_, value)| value);
            if theirs != ours {
                return Err(Declined(format!(
                    "cluster.yaml differs in {field}: '{}' on the new node, '{ours}' in the cluster; \
                     use the cluster's file, or add the value if that file omits it",
                    printable(theirs)
                )));
            }
        }
        Ok(())
    }
}

impl Handler<JoinRequested> for MapStore {
    type Result = ();

    fn handle(&mut self, JoinRequested(request, response): JoinRequested, ctx: &mut Context<Self>) {
        if let Some(reason) = self.check_request(&request).err().filter(|_| self.is_formed) {
            return drop(response.send(JoinResponse::Refused(reason.0)));
        }
        // The map shows a former member that it has been removed.
        let is_same_cluster = self.cluster_id.is_some() && request.cluster_id == self.cluster_id;
        if is_same_cluster && self.known.removed.contains(&request.node.id) {
            return drop(response.send(JoinResponse::Accepted(self.known.text())));
        }
        let (reply, outcome) = oneshot::channel();
        self.handle(
            Edit {
                edits: vec![MapEdit::Join(request.node)],
                is_dry_run: false,
                period: Period::INTERNAL,
                reply,
            },
            ctx,
        );
        actix_rt::spawn(async move {
            let Ok(outcome) = outcome.await else { return };
            // The requester may have gone.
            let _ = response.send(match outcome {
                Ok(map) => JoinResponse::Accepted(map.text()),
                Err(EditError::Refused(reason)) => JoinResponse::Refused(reason),
                Err(EditError::Unavailable(reason)) => JoinResponse::Postponed(reason.into()),
            });
        });
    }
}
