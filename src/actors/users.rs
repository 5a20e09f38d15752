//! The UserStore: a node's copy of the cluster's ACL users, and of the settings stored with them.
//!
//! It compares revisions with the other nodes, sends new revisions to the worker threads, and saves
//! them to a file, so that a node that starts without a majority still has users.
//! [`quorate_acl::lease`] decides how long the copy is valid; [`changes`] creates new revisions;
//! [`settings`] combines a revision with the node's configuration.

mod changes;
mod settings;

pub use self::settings::Reconfigure;

pub(super) use self::changes::NOT_CONFIRMED;

use self::changes::Changes;
use super::catalog::{CatalogClient, DurableCopy, write_or_stop};
use super::env::NodeEnv;
use super::maps;
use super::thread::Thread;
use super::wal_writer::Stop;
use crate::actors::messages::bucket::{SetMap, SetUsers};
use crate::actors::messages::console::Occurred;
use crate::actors::messages::users::{Formed, Linked, ReadStoredRevision, UsersMessage};
use crate::actors::router::Router;
use actix::fut::{ActorFutureExt, WrapFuture};
use actix::{Actor, AsyncContext, Context, Handler, Message};
use futures::future::{LocalBoxFuture, join_all};
use quorate_acl::edit::Declarations;
use quorate_acl::lease::{Freshness, ROUND_MS, UsersGossip, UsersLease};
use quorate_acl::user::DEFAULT;
use quorate_acl::users::{Revision, UserMap, Users};
use quorate_base::error::{Error, Result};
use quorate_base::ids::{NodeId, Now};
use quorate_cluster::map::{ClusterMap, MemberState};
use quorate_commands::catalog::CatalogRecord;
use quorate_commands::settings::Settings;
use quorate_config::Config;
use quorate_console::events::NodeEvent;
use quorate_wal::directory::{JOINING, USERS};
use quorate_wal::{Disk, NodeDisk, private};
use quorate_wire::Packet;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

/// The actor that keeps a node's users up to date.
pub struct UserStore {
    node: NodeId,
    config: Arc<Config>,
    clock: fn() -> Now,
    stop: Stop,
    router: Option<Arc<Router>>,
    /// The thread on which file I/O runs, so that a hung disk does not block this actor.
    disk: Thread,
    /// The latest revision known to this node.
    known: Arc<Users>,
    /// The users declared in this node's configuration, for as long as they are pending. `None` once
    /// a revision in the catalog includes them.
    declared: Option<Arc<Declarations>>,
    /// The latest users: `known` with `declared` applied.
    effective: Arc<Users>,
    /// The users that the worker threads have. They lag behind `effective` only while
    /// `waits_for_disk` is set, and never go back.
    enforced: Arc<Users>,
    /// The revision in the file.
    stored: Revision,
    /// The settings in force: the node's configuration with the overrides in `known` applied.
    settings: Settings,
    lease: UsersLease,
    changes: Changes,
    /// Whether the node listens beyond loopback without `insecure: true`.
    is_exposed: bool,
    /// Whether the node began without stored users, and has yet to store a revision with its
    /// declarations. The file [`JOINING`] keeps this state across a restart.
    is_joining: bool,
    is_formed: bool,
    is_installing: bool,
    is_querying_catalog: bool,
    /// Whether a revision must be in the file before the worker threads get it.
    ///
    /// After a restart, the only voter trusts its file until it has loaded the catalog, so a user
    /// that it refused before writing the file could log in again. One of several voters must not
    /// wait, because the others can acknowledge a change without it.
    waits_for_disk: bool,
}

/// A revision on its way to the file.
pub(super) struct PendingRevision {
    known: Arc<Users>,
    /// The same revision with the declarations that were pending when the write began.
    effective: Arc<Users>,
}

/// Provides the router at startup.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Wire(pub Arc<Router>);

impl UserStore {
    /// Loads the saved users and applies `declared`, the users from the node's configuration.
    ///
    /// # Errors
    /// When the file is damaged, or a single node would listen beyond loopback without a password.
    pub fn open(
        config: Arc<Config>,
        node: NodeId,
        declared: UserMap,
        env: NodeEnv,
        disk: Thread,
    ) -> Result<UserStore> {
        let known = UserStore::read(&config, node, &declared)?;
        let others = config.nodes().iter().map(|other| other.id).filter(|other| *other != node);
        let configured = declared.get(DEFAULT).cloned();
        let is_joining = known.revision().number == 0 && config.nodes().len() > 1
            || NodeDisk.open(&config.data_dir(node).join(JOINING)).is_ok();
        let mut store = UserStore {
            lease: UsersLease::new(others, known.revision()),
            is_exposed: config.node(node).is_some_and(|own| config.is_exposed(own)),
            declared: Some(Arc::new(Declarations { users: declared, is_joining })),
            is_joining,
            node,
            config,
            clock: env.clock,
            stop: env.stop,
            router: None,
            disk,
            known: Arc::default(),
            effective: Arc::default(),
            enforced: Arc::default(),
            stored: known.revision(),
            settings: Settings::default(),
            changes: Changes::default(),
            is_formed: false,
            is_installing: false,
            is_querying_catalog: false,
            waits_for_disk: false,
        };
        store.update_settings();
        store.set_known(known);
        store.enforced = store.effective.clone();
        if store.is_exposed && is_open(&store.config, node, &store.effective) {
            log::warn!(
                target: "access",
                "the stored users allow administration without a password, and this node listens \
                 beyond loopback: set one with CONFIG SET requirepass or ACL SETUSER"
            );
        } else if configured.is_some_and(|user| store.effective.all().get(DEFAULT) != Some(&user)) {
            log::warn!(
                target: "access",
                "the user 'default' was changed at run time, which overrides the configured one"
            );
        }
        Ok(store)
    }

    /// Reads the users from the node's data directory.
    ///
    /// # Errors
    /// When the file is damaged, or a single node would listen beyond loopback without a password.
    pub fn read(config: &Config, node: NodeId, declared: &UserMap) -> Result<Users> {
        let file = config.data_dir(node).join(USERS);
        let known = private::read_checksummed(&NodeDisk, &file, Users::parse)?.unwrap_or_default();
        let mut effective = known.clone();
        effective.declare(node, declared);
        if has_back_door(config, node, &effective) {
            return Err(Error::Config(format!("the stored users need a password, {BACK_DOOR}")));
        }
        if config.node(node).is_some_and(|own| config.is_exposed(own)) {
            check_single_node(config, node, &effective)?;
        }
        Ok(known)
    }

    /// Returns the latest users.
    pub fn users(&self) -> Arc<Users> {
        self.effective.clone()
    }

    fn set_known(&mut self, mut users: Users) {
        let earlier = std::mem::replace(&mut self.known, Arc::new(users.clone()));
        if earlier.overrides() != users.overrides() {
            self.update_settings();
        }
        self.declared.iter().for_each(|declared| declared.apply(self.node, &mut users));
        // A joining node must replace the declarations of its predecessor, which it may not know
        // yet.
        self.declared.take_if(|declared| !declared.is_joining && users == *self.known);
        self.effective = Arc::new(users);
    }

    /// Adopts a revision if it is newer, and announces it to the other nodes.
    fn adopt(&mut self, users: Option<Users>, ctx: &mut Context<Self>) {
        let Some(users) = users.filter(|users| users.revision() > self.known.revision()) else {
            return;
        };
        log::info!(target: "access", "users and settings are at revision {}", users.revision().number);
        let earlier = self.effective.clone();
        self.set_known(users);
        // The catalog can be ahead of the file, which was checked at startup.
        if self.is_exposed
            && let Err(error) = check_single_node(&self.config, self.node, &self.effective)
        {
            return (self.stop)(&error.to_string());
        }
        if self.effective.are_open() && !earlier.are_open() {
            log::warn!(
                target: "access",
                "clients no longer need a password; if that is a mistake, check `users` and \
                 `requirepass` on the node that started last"
            );
        }
        self.record_events(&earlier);
        self.update_workers();
        self.install(ctx);
        self.broadcast(Some((self.clock)()));
    }

    /// Sends the differences between `earlier` and the users in force to the console's timeline.
    fn record_events(&self, earlier: &Users) {
        let (Some(router), users) = (&self.router, &self.effective) else { return };
        let record = |event| router.console.do_send(Occurred(event));
        let (revision, old, new) =
            (users.revision().number, earlier.overrides(), users.overrides());
        let names = new.keys().chain(old.keys().filter(|name| !new.contains_key(*name)));
        for name in names.filter(|name| old.get(*name) != new.get(*name)) {
            let (name, value) = (name.clone(), new.get(name).cloned());
            record(NodeEvent::SettingChanged { revision, name, value });
        }
        if earlier.all() != users.all() {
            record(NodeEvent::UsersChanged(revision));
        }
        if earlier.last_backup() != users.last_backup() {
            record(NodeEvent::BackedUp(users.last_backup()));
        }
    }

    fn round(&mut self, ctx: &mut Context<Self>) {
        let now = (self.clock)();
        if self.lease.begin_round(now) || self.changes.is_in_doubt {
            self.refresh_from_catalog(ctx);
        }
        self.broadcast(Some(now));
        self.update_workers();
        self.install(ctx);
        self.acknowledge();
        self.declare(ctx);
        self.finish_joining(ctx);
    }

    /// Deletes the file [`JOINING`] once a revision with this node's declarations is on its disk.
    /// Later edits of the configuration then take effect at a restart.
    fn finish_joining(&mut self, ctx: &mut Context<Self>) {
        let is_stored = self.lease.durable_revision() >= self.known.revision();
        if self.declared.is_some() || !is_stored || !std::mem::take(&mut self.is_joining) {
            return;
        }
        let dir = self.config.data_dir(self.node);
        let removed = self.disk.run(move || {
            let file = dir.join(JOINING);
            let removed = match NodeDisk.remove(&file) {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
                removed => removed.and_then(|()| NodeDisk.sync_dir(&dir)),
            };
            removed.map_err(|cause| Error::Io(format!("cannot delete {}", file.display()), cause))
        });
        ctx.spawn(removed.into_actor(self).map(|removed, _, _| {
            if let Err(error) = removed {
                log::warn!(target: "access", "{error}");
            }
        }));
    }

    fn refresh_from_catalog(&mut self, ctx: &mut Context<Self>) {
        let Some(router) =
            self.router.as_ref().filter(|_| self.is_formed && !self.is_querying_catalog)
        else {
            return;
        };
        self.is_querying_catalog = true;
        let (known, now) = (self.known.revision().number, (self.clock)());
        let is_replicated = router.is_replicated(router.map().catalog);
        let catalog = CatalogClient::once(router);
        let pending = async move { catalog.newer(CatalogRecord::Users, known, Users::parse).await };
        ctx.spawn(pending.into_actor(self).map(move |answer, store, ctx| {
            store.is_querying_catalog = false;
            let Ok(later) = answer else { return };
            store.adopt(later, ctx);
            store.lease.on_catalog_response(now, is_replicated);
            store.update_workers();
        }));
    }

    fn set_members(&mut self, map: &ClusterMap) {
        let members =
            map.members.iter().map(|(node, one)| (*node, one.state != MemberState::Joining));
        self.lease.set_members(self.node, members, map.voters_revision);
        self.waits_for_disk = maps::is_stored(&self.config) && map.voters().eq([self.node]);
    }

    fn is_confirmed(&self) -> bool {
        self.lease.deadlines().at((self.clock)()) == Freshness::Confirmed
    }

    /// Sends the users and their lease to the worker threads. Nothing else does, so the updates
    /// arrive in order.
    fn update_workers(&mut self) {
        if !self.waits_for_disk || self.stored == self.known.revision() {
            self.enforced = self.effective.clone();
        }
        for bucket in self.router.iter().flat_map(|router| &router.buckets) {
            bucket.do_send(SetUsers(Some((self.enforced.clone(), self.lease.deadlines()))));
        }
    }

    fn broadcast(&self, request: Option<Now>) {
        let gossip = self.lease.gossip(self.known.revision(), request);
        let packet = Packet::Users(Box::new(gossip));
        self.router.iter().for_each(|router| router.broadcast(&packet));
    }

    fn send_to(&self, node: NodeId, gossip: UsersGossip) {
        if let Some(router) = &self.router {
            router.send_to_link(node, Packet::Users(Box::new(gossip)));
        }
    }
}

/// Returns whether these users would let any client administer the node.
fn is_open(config: &Config, node: NodeId, users: &Users) -> bool {
    config.node(node).is_some_and(|own| !config.missing_protection(own, users.all()).is_empty())
}

const BACK_DOOR: &str = "but any local process could copy the data through the peer port: restart \
     all nodes with a `secret` or QUORATE_SECRET, or set `insecure` on a trusted machine";

/// Returns whether these users need credentials that a process could bypass by posing as a node.
fn has_back_door(config: &Config, node: NodeId, users: &Users) -> bool {
    config.node(node).is_some_and(|own| config.has_back_door(own, users.all()))
}

/// Rejects users that leave a single exposed node open. A node of a cluster must keep running,
/// because it may be about to fetch newer users.
fn check_single_node(config: &Config, node: NodeId, users: &Users) -> Result<()> {
    let ([own], true) = (config.nodes(), is_open(config, node, users)) else { return Ok(()) };
    Err(Error::Config(format!(
        "the stored users override the configured ones, and allow administration without a \
         password. They lack:{}\nstart on loopback and run ACL SETUSER or CONFIG SET requirepass, \
         or set QUORATE_INSECURE=true on a trusted network",
        config.missing_protection(own, users.all())
    )))
}

impl DurableCopy for UserStore {
    type Record = PendingRevision;

    fn is_installing(&mut self) -> &mut bool {
        &mut self.is_installing
    }

    fn uninstalled(&self) -> Option<Arc<PendingRevision>> {
        let is_due = self.known.revision() > self.stored && self.router.is_some();
        let (known, effective) = (self.known.clone(), self.effective.clone());
        is_due.then(|| Arc::new(PendingRevision { known, effective }))
    }

    fn persist(&self, pending: Arc<PendingRevision>) -> LocalBoxFuture<'static, ()> {
        let (dir, is_joining) = (self.config.data_dir(self.node), self.is_joining);
        // A cluster without logs would lose the node's keys, and has no moves that could wait.
        let stop = maps::is_stored(&self.config).then_some(self.stop);
        Box::pin(write_or_stop(self.disk.clone(), stop, move || {
            if is_joining {
                private::replace(&NodeDisk, &dir.join(JOINING), b"")?;
            }
            maps::write_record(&dir, USERS, &pending.known.text().0)
        }))
    }

    /// Reports the revision as durable once all worker threads enforce it too.
    fn on_installed(&mut self, pending: &Arc<PendingRevision>, ctx: &mut Context<Self>) {
        let revision = pending.known.revision();
        self.stored = revision;
        if revision > self.enforced.revision() {
            self.enforced = pending.effective.clone();
        }
        self.update_workers();
        // This message carries no users, because it may be overtaken while it waits for mailbox
        // space.
        let buckets = self.router.iter().flat_map(|router| &router.buckets);
        let applied = join_all(buckets.map(|bucket| bucket.send(SetUsers(None))));
        ctx.spawn(applied.into_actor(self).map(move |_, store, _| {
            store.lease.mark_durable(revision);
            store.broadcast(None);
            store.acknowledge();
        }));
    }
}

impl Actor for UserStore {
    type Context = Context<Self>;
}

impl Handler<Wire> for UserStore {
    type Result = ();

    fn handle(&mut self, Wire(router): Wire, ctx: &mut Context<Self>) {
        self.set_members(&router.map());
        self.router = Some(router);
        self.run_rounds(ctx);
    }
}

impl UserStore {
    /// Runs a round of gossip that renews the lease on the users, and schedules the next. An
    /// interval timer would replay missed rounds after a pause, too quickly for any of them to be
    /// answered.
    fn run_rounds(&mut self, ctx: &mut Context<Self>) {
        self.round(ctx);
        ctx.run_later(Duration::from_millis(ROUND_MS), UserStore::run_rounds);
    }
}

impl Handler<SetMap> for UserStore {
    type Result = ();

    fn handle(&mut self, SetMap { map, config, .. }: SetMap, _: &mut Context<Self>) {
        if config.schema() != self.config.schema() {
            self.config =
                Arc::new(Config::clone(&self.config).with_schema(config.schema().clone()));
            self.update_settings();
        }
        self.set_members(&map);
        // The only voter's lease never ends, so the workers must learn of new voters at once.
        self.update_workers();
    }
}

impl Handler<Formed> for UserStore {
    type Result = ();

    fn handle(&mut self, _: Formed, ctx: &mut Context<Self>) {
        self.is_formed = true;
        self.refresh_from_catalog(ctx);
        self.declare(ctx);
    }
}

impl Handler<ReadStoredRevision> for UserStore {
    type Result = Option<u64>;

    fn handle(&mut self, _: ReadStoredRevision, _: &mut Context<Self>) -> Option<u64> {
        (self.stored == self.known.revision()).then_some(self.stored.number)
    }
}

impl Handler<Linked> for UserStore {
    type Result = ();

    fn handle(&mut self, Linked(node): Linked, ctx: &mut Context<Self>) {
        // The new link may lead to the catalog. Clients would otherwise wait for the next round.
        if !self.is_confirmed() {
            self.refresh_from_catalog(ctx);
        }
        self.send_to(node, self.lease.gossip(self.known.revision(), Some((self.clock)())));
    }
}

impl Handler<UsersMessage> for UserStore {
    type Result = ();

    fn handle(&mut self, UsersMessage(node, gossip): UsersMessage, ctx: &mut Context<Self>) {
        let later = gossip.text.as_ref().filter(|_| gossip.known > self.known.revision());
        self.adopt(later.and_then(|text| Users::parse(&text.0)), ctx);
        let (known, term) = (self.known.revision(), self.lease.deadlines());
        let counted_for_quorum = self.lease.counts_for_quorum();
        self.lease.on_gossip(node, &gossip, known, (self.clock)());
        if self.lease.counts_for_quorum() && !counted_for_quorum {
            self.broadcast(Some((self.clock)()));
        }
        // A node that sends a request may have just become able to answer. Query it now instead of
        // waiting for the next round.
        let should_request = gossip.request.is_some()
            && gossip.response.is_none()
            && self.lease.counts_for_quorum()
            && !self.is_confirmed();
        if self.lease.deadlines() != term {
            self.update_workers();
        }
        if gossip.request.is_some() || gossip.known < known {
            let text = (gossip.known < known).then(|| self.known.text());
            let (response, request) = (
                gossip.request.filter(|_| self.lease.counts_for_quorum()),
                should_request.then(self.clock),
            );
            self.send_to(node, UsersGossip { response, text, ..self.lease.gossip(known, request) });
        }
        self.acknowledge();
    }
}
