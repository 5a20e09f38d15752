//! New revisions of the cluster map: the edits of operators and joining nodes, and the steps of the
//! controller, which moves, splits and merges partitions.
//!
//! A node writes one revision at a time, with a compare-and-swap. After a conflict, it applies the
//! edit again to the revision that won.

use super::MapStore;
use crate::actors::catalog::{CatalogClient, CatalogError, IN_DOUBT, UNAVAILABLE};
use crate::actors::maps;
use crate::actors::messages::map_store::{Edit, EditError};
use crate::actors::router::Router;
use crate::actors::tags::CatalogCaller;
use actix::fut::{ActorFutureExt, WrapFuture};
use actix::{AsyncContext, Context, Handler};
use quorate_base::ids::Term;
use quorate_cluster::map::controller::ControllerAction;
use quorate_cluster::map::edit::{self, MapEdit};
use quorate_cluster::map::{ClusterMap, MapMessage, MemberState};
use quorate_cluster::presence::Period;
use quorate_commands::catalog::CatalogRecord;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The interval between two rounds while moves are in progress, and between two attempts to write.
const BUSY_ROUND: Duration = Duration::from_millis(50);

/// How long an edit that depends on the partitions' sizes or the nodes' links waits for the nodes'
/// reports.
const POLL_TIME: Duration = Duration::from_millis(200);

/// The time after which an edit is no longer retried.
const EDIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of waiting edits.
const WAITING_MAX: usize = 64;

const NOT_FORMED: &str = "LOADING the cluster is not formed yet";
const BUSY: &str = "TRYAGAIN too many changes of the cluster map are waiting";
const NO_MAP: &str = "no table is durable, so the cluster stores no map: edit the configuration \
     file, and restart all nodes";
const ONE_PROCESS: &str = "all nodes of a local cluster share one process, so none can leave: run \
     the nodes with --role node";

/// A node's pending changes of the map.
#[derive(Default)]
pub(super) struct Changes {
    waiting: VecDeque<PendingEdit>,
    /// Whether a request to the catalog is in flight.
    is_busy: bool,
    /// Whether the catalog may hold a revision that no reachable node knows.
    pub(super) may_be_behind: bool,
    /// The catalog's term in the last round in which this node was the controller.
    term: Option<Term>,
}

struct PendingEdit {
    request: Edit,
    not_before: Instant,
    until: Instant,
    /// The error to return if the edit is still not in the map at the deadline.
    failure: &'static str,
}

impl Changes {
    pub(super) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && !self.is_busy
    }
}

impl MapStore {
    /// Starts the next edit. If there is none, takes the controller's next step if this node leads
    /// the catalog.
    pub(super) fn control(&mut self, ctx: &mut Context<Self>) {
        let Some(router) = self.router.clone().filter(|_| self.is_formed) else { return };
        if self.changes.is_busy || !self.is_confirmed || self.start_edit(ctx) {
            return;
        }
        let leader = router.topology.leader_and_term(self.known.catalog);
        let term = leader.filter(|(node, _)| *node == router.node).map(|(_, term)| term);
        self.changes.may_be_behind |= std::mem::replace(&mut self.changes.term, term) != term;
        if term.is_none() {
            // The catalog stands in for the members that have not announced their revision.
            if !self.is_current && self.first_read.is_none() && leader.is_some() {
                self.read(ctx);
            }
            return self.controller.stand_by();
        }
        if self.changes.may_be_behind {
            return self.read(ctx);
        }
        match self.controller.step(&self.known, (self.setup.env.clock)().mono) {
            ControllerAction::Propose(map) => self.write(*map, None, ctx),
            ControllerAction::Poll => {
                self.poll(ctx);
                self.schedule(BUSY_ROUND, ctx);
            }
            ControllerAction::Survey(oversized) => {
                self.broadcast(&MapMessage::Survey(oversized.clone()));
                self.report_to(self.own(), Some(oversized), ctx);
                self.schedule(BUSY_ROUND, ctx);
            }
            ControllerAction::Seal(orders) => {
                orders.into_iter().for_each(|order| self.seal(&router, order, ctx));
                self.poll(ctx);
                self.schedule(BUSY_ROUND, ctx);
            }
            ControllerAction::Watch => self.poll(ctx),
            ControllerAction::Wait => {}
        }
    }

    /// Answers waiting edits until one needs a write or must wait. Returns whether one does.
    fn start_edit(&mut self, ctx: &mut Context<Self>) -> bool {
        while let Some(pending) = self.changes.waiting.pop_front() {
            let now = Instant::now();
            if now < pending.not_before {
                self.schedule(pending.not_before - now, ctx);
                self.changes.waiting.push_front(pending);
                return true;
            }
            let is_refused = |router: &Arc<Router>| router.gate.refuses(pending.request.period);
            let is_late = now >= pending.until || self.router.as_ref().is_some_and(is_refused);
            let mut map = ClusterMap::clone(&self.known);
            self.controller.measure(&mut map);
            let outcome =
                match edit::apply(&map, &pending.request.edits, self.controller.reachable()) {
                    Err(reason) => Err(EditError::Refused(reason.0)),
                    Ok(next) if next.revision == map.revision => Ok(self.known.clone()),
                    Ok(next) if pending.request.is_dry_run => Ok(Arc::new(next)),
                    Ok(_) if is_late => Err(EditError::Unavailable(pending.failure)),
                    Ok(next) => {
                        self.write(next, Some(pending), ctx);
                        return true;
                    }
                };
            // The requester may have gone.
            let _ = pending.request.reply.send(outcome);
        }
        false
    }

    fn read(&mut self, ctx: &mut Context<Self>) {
        let Some(router) = &self.router else { return };
        (self.changes.is_busy, self.changes.may_be_behind) = (true, false);
        let (catalog, known) = (CatalogClient::once(router), self.known.revision);
        let read = async move { catalog.newer(CatalogRecord::Map, known, ClusterMap::parse).await };
        ctx.spawn(read.into_actor(self).map(|read, store, ctx| {
            store.changes.is_busy = false;
            store.changes.may_be_behind |= read.is_err();
            let is_due = read.is_ok() || !store.changes.waiting.is_empty();
            if let Ok(newer) = read {
                let latest = newer.as_ref().map_or(store.known.revision, |map| map.revision);
                store.first_read.get_or_insert(latest);
                newer.into_iter().for_each(|map| store.adopt(map, ctx));
            }
            if is_due {
                store.schedule(Duration::ZERO, ctx);
            }
        }));
    }

    /// Writes a revision. The edit returns to the front of the queue: its next attempt finds it
    /// applied and replies, or repeats a write that has failed.
    fn write(&mut self, map: ClusterMap, pending: Option<PendingEdit>, ctx: &mut Context<Self>) {
        let Some(router) = &self.router else { return };
        self.changes.is_busy = true;
        // There are no retries, because each attempt must judge the edit by the nodes that are up
        // then.
        let period = pending.as_ref().map_or(Period::INTERNAL, |pending| pending.request.period);
        let catalog = CatalogClient::once(router)
            .for_client(CatalogCaller { period, ..CatalogCaller::INTERNAL });
        let (known, text) = (self.known.revision, map.text());
        let written = async move {
            match catalog.swap(CatalogRecord::Map, map.revision, None, text.as_bytes(), b"").await?
            {
                true => ClusterMap::parse(text.as_bytes()).map(Some).ok_or(CatalogError::InDoubt),
                false => catalog.newer(CatalogRecord::Map, known, ClusterMap::parse).await,
            }
        };
        ctx.spawn(written.into_actor(self).map(|written, store, ctx| {
            store.changes.is_busy = false;

            if let Some(mut pending) = pending {
                if let Err(CatalogError::InDoubt) = written {
                    pending.failure = IN_DOUBT;
                }
                store.changes.waiting.push_front(pending);
            }
            store.schedule(if written.is_ok() { Duration::ZERO } else { BUSY_ROUND }, ctx);
            written.into_iter().flatten().for_each(|map| store.adopt(map, ctx));
        }));
    }
}

impl Handler<Edit> for MapStore {
    type Result = ();

    fn handle(&mut self, request: Edit, ctx: &mut Context<Self>) {
        let removes = request.edits.iter().any(|edit| matches!(edit, MapEdit::Decommission(_)));
        let error = if !maps::is_stored(&self.setup.config) {
            Some(EditError::Refused(NO_MAP.into()))
        } else if removes && self.setup.config.is_local {
            Some(EditError::Refused(ONE_PROCESS.into()))
        } else if !self.is_formed {
            Some(EditError::Unavailable(NOT_FORMED))
        } else {
            (self.changes.waiting.len() >= WAITING_MAX).then_some(EditError::Unavailable(BUSY))
        };
        if let Some(error) = error {
            return drop(request.reply.send(Err(error)));
        }
        let mut not_before = Instant::now();
        // A node that this one does not reach may still be running, and must not be replaced.
        let replaces = |edit: &MapEdit| {
            let MapEdit::Join(node) = edit else { return false };
            self.known.members.get(&node.id).is_some_and(|old| !old.node.has_addresses_of(node))
        };
        if request.edits.iter().any(|edit| edit.needs_plan() || replaces(edit)) {
            self.poll(ctx);
            not_before += POLL_TIME;
        }
        let until = not_before + EDIT_TIMEOUT;
        self.changes.waiting.push_back(PendingEdit {
            request,
            not_before,
            until,
            failure: UNAVAILABLE,
        });
        self.control(ctx);
    }
}

/// Logs the changes of the members, and the moves that have finished.
pub(super) fn log_differences(earlier: &ClusterMap, map: &ClusterMap) {
    for (node, member) in &map.members {
        let before = earlier.members.get(node);
        if before.is_none_or(|before| before.state != member.state) {
            let state = match member.state {
                MemberState::Joining => "joining",
                MemberState::Active => "active",
                MemberState::Drained => "drained",
                MemberState::Leaving => "being decommissioned",
            };
            log::info!(target: "map", "node {node} is {state}");
        }
        if before.is_some_and(|before| !before.node.has_addresses_of(&member.node)) {
            let address = member.node.address(quorate_config::Service::Peer);
            log::info!(target: "map", "node {node} has new addresses, with its peer port at {address}");
        }
        if member.is_dead && before.is_some_and(|before| !before.is_dead) {
            log::warn!(target: "map", "node {node} counts as dead: nodes with room will rebuild its replicas");
        }
    }
    for (_, decision) in map.decisions.iter().filter(|(revision, _)| *revision > earlier.revision) {
        log::info!(target: "map", "{decision}");
    }
    if map.version > earlier.version {
        log::info!(target: "map", "the upgrade to version {} has been finalized", map.version);
    }
    if earlier.table_change.is_some() && map.table_change.is_none() {
        match &map.table_failure {
            Some(reason) => log::warn!(target: "map", "the tables were not changed: {reason}"),
            None => log::info!(target: "map", "the tables have changed"),
        }
    }
    for node in map.removed.iter().filter(|node| earlier.members.contains_key(node)) {
        log::info!(target: "map", "node {node} has been removed");
    }
    for (id, assignment) in map.placement.iter() {
        let before = earlier.placement.replicas(id);
        let is_kept = |node| before.contains(node);
        if assignment.replicas.len() != before.len() || !assignment.replicas.iter().all(is_kept) {
            let nodes: Vec<String> = assignment.replicas.iter().map(ToString::to_string).collect();
            log::info!(target: "map", "partition {id} is now on nodes {}", nodes.join(", "));
        }
    }
}
