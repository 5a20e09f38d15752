//! A worker thread's copy of the node-wide state: readiness, statistics and settings.

use super::setup::WorkerSetup;
use crate::actors::messages::users;
use crate::actors::router::Router;
use quorate_base::archive::{ClusterRole, RoleState};
use quorate_base::ids::{Millis, NodeId};
use quorate_cluster::availability::{AvailabilityEvent, HostSet};
use quorate_cluster::barrier::Readiness;
use quorate_commands::argv::{Argv, ArgvBuf};
use quorate_commands::client::Client;
use quorate_commands::settings::Settings;
use quorate_commands::spec::{STREAM_BLOCKS, Spec};
use quorate_commands::stats::NodeStats;
use quorate_config::Limits;
use quorate_store::stream::BlockSize;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// The node's state as last sent to this thread.
#[derive(Debug)]
pub struct NodeView {
    router: Arc<Router>,
    readiness: RefCell<Readiness>,
    role: Cell<RoleState>,
    /// Whether the node is formed and not read-only. Every request reads this.
    accepts_all: Cell<bool>,
    stats: RefCell<Arc<NodeStats>>,
    /// The peers to which this node is connected, each with whether it is suspected. Unlike the
    /// statistics, this is not sampled.
    linked: RefCell<BTreeMap<NodeId, bool>>,
    limits: Cell<Limits>,
    idle: Cell<Duration>,
    stream_block: Cell<BlockSize>,
    changes: Cell<u64>,
    /// The client hosts that this thread has reported to the Sentinel actor. Each connection holds
    /// a reference.
    hosts: RefCell<BTreeMap<HostSet, Rc<()>>>,
}

impl NodeView {
    /// Creates the view of a node that is waiting for its peers.
    pub(super) fn new(router: Arc<Router>, setup: &WorkerSetup) -> NodeView {
        NodeView {
            readiness: RefCell::new(Readiness::Waiting(router.other_nodes().collect())),
            role: Cell::new(router.role()),
            accepts_all: Cell::new(false),
            router,
            stats: RefCell::default(),
            linked: RefCell::default(),
            limits: Cell::new(setup.limits),
            idle: Cell::new(setup.limits.idle),
            stream_block: Cell::new(setup.settings.collections().stream_block()),
            changes: Cell::new(1),
            hosts: RefCell::default(),
        }
    }

    /// Returns whether the node is serving.
    #[inline]
    pub fn serves(&self) -> bool {
        *self.readiness.borrow() == Readiness::Formed
    }

    /// Returns whether the node's state is no reason to reject any command.
    #[inline]
    pub fn accepts_all(&self) -> bool {
        self.accepts_all.get()
    }

    /// Returns whether clients' writes are rejected.
    pub fn is_read_only(&self) -> bool {
        self.role() != ClusterRole::Primary
    }

    /// Returns whether the cluster is a primary or a standby.
    pub fn role(&self) -> ClusterRole {
        self.role.get().role
    }

    pub(super) fn replace_role(&self, role: RoleState) -> RoleState {
        let before = self.role.replace(role);
        Arc::make_mut(&mut self.stats.borrow_mut()).role = role;
        self.accepts_all.set(self.serves() && !self.is_read_only());
        before
    }

    /// Returns the node's readiness, including the nodes that it is waiting for.
    pub fn readiness(&self) -> Readiness {
        self.readiness.borrow().clone()
    }

    /// Updates the node's readiness.
    pub fn set_readiness(&self, readiness: Readiness) {
        if readiness == Readiness::Formed {
            self.router.users.do_send(users::Formed);
            self.router.notify_sentinel(AvailabilityEvent::Formed);
        }
        self.readiness.replace(readiness);
        self.accepts_all.set(self.serves() && !self.is_read_only());
    }

    /// Returns whether `node` is this node, or is connected to it.
    pub fn reaches(&self, node: NodeId) -> bool {
        node == self.router.node || self.linked.borrow().contains_key(&node)
    }

    /// Returns whether `node` is this node, or is connected to it and not suspected.
    pub fn is_responsive(&self, node: NodeId) -> bool {
        node == self.router.node || self.linked.borrow().get(&node) == Some(&false)
    }

    pub(super) fn set_suspected(&self, node: NodeId, is_suspected: bool) {
        self.linked.borrow_mut().entry(node).and_modify(|own| *own = is_suspected);
    }

    pub(super) fn set_linked(&self, node: NodeId, is_linked: bool) {
        let mut linked = self.linked.borrow_mut();
        match is_linked {
            true => linked.insert(node, false),
            false => linked.remove(&node),
        };
    }

    /// Returns the latest node statistics and settings.
    pub fn stats(&self) -> Arc<NodeStats> {
        self.stats.borrow().clone()
    }

    /// Updates the node statistics, but keeps this thread's settings.
    pub fn set_stats(&self, stats: &NodeStats) {
        let stats = self.with_settings(stats);
        self.stats.replace(Arc::new(stats));
    }

    /// Returns a copy of `stats` with this thread's settings and time of the last `SAVE`.
    pub fn with_settings(&self, stats: &NodeStats) -> NodeStats {
        let own = self.stats.borrow();
        NodeStats {
            settings: own.settings.clone(),
            saved_at: own.saved_at,
            role: self.role.get(),
            archives_caches: self
                .router
                .config()
                .archive
                .as_ref()
                .is_some_and(|archive| archive.caches),
            ..stats.clone()
        }
    }

    /// Records the time of a `SAVE`.
    pub(super) fn note_save(&self, at: Millis) {
        let mut stats = self.stats.borrow_mut();
        let stats = Arc::make_mut(&mut stats);
        stats.saved_at = stats.saved_at.max(at);
    }

    /// Replaces the settings and limits.
    pub(super) fn configure(&self, settings: Settings, limits: Limits) {
        // `timeout` is in whole seconds. Unless it was changed, keep the millisecond precision of
        // cluster.yaml.
        let idle = settings.size("timeout") as u64;
        let is_unchanged = idle == limits.idle.as_millis().div_ceil(1000) as u64;
        self.idle.set(if is_unchanged { limits.idle } else { Duration::from_secs(idle) });
        self.limits.set(limits);
        self.stream_block.set(settings.collections().stream_block());
        let stats = NodeStats { settings, ..NodeStats::clone(&self.stats.borrow()) };
        self.stats.replace(Arc::new(stats));
        self.changes.set(self.changes.get() + 1);
    }

    /// Returns the time after which an idle client is closed, or zero for no limit.
    pub(super) fn idle_timeout(&self) -> Duration {
        self.idle.get()
    }

    /// Returns the limits of the node's configuration, as of the last SIGHUP.
    #[inline]
    pub fn limits(&self) -> Limits {
        self.limits.get()
    }

    /// Returns the number of changes to the settings. Sessions use it as a version, to detect that
    /// they must reload their limits.
    #[inline]
    pub fn changes(&self) -> u64 {
        self.changes.get()
    }

    /// Returns the size of a stream's new blocks.
    pub fn stream_block(&self) -> BlockSize {
        self.stream_block.get()
    }

    /// Returns a copy of a stream command's arguments with this node's stream block size added, so
    /// that the size travels with the operation. Returns `None` if the command does not need it.
    pub fn with_block_size(&self, spec: &Spec, argv: Argv<'_>) -> Option<ArgvBuf> {
        let size = self.stream_block.get();
        (spec.flags & STREAM_BLOCKS != 0).then(|| quorate_commands::with_block_size(argv, size))?
    }

    /// Reports the host of a data connection to the Sentinel actor, for as long as the result
    /// exists.
    pub fn report_host(&self, client: &Client) -> Rc<()> {
        let known = self.hosts.borrow().len();
        let reference =
            self.hosts.borrow_mut().entry(HostSet::of(&client.address)).or_default().clone();
        self.report_hosts(known);
        reference
    }

    /// Forgets the hosts that have no connection any more.
    pub(super) fn expire_hosts(&self) {
        let known = self.hosts.borrow().len();
        self.hosts.borrow_mut().retain(|_, reference| Rc::strong_count(reference) > 1);
        self.report_hosts(known);
    }

    /// Sends the hosts to the Sentinel actor, unless their number still is `known`.
    fn report_hosts(&self, known: usize) {
        let hosts = self.hosts.borrow();
        if hosts.len() != known {
            let all = hosts.keys().copied().fold(HostSet::default(), HostSet::union);
            self.router.notify_sentinel(AvailabilityEvent::Connected(self.router.worker, all));
        }
    }
}
