//! The startup barrier: in a new cluster, no node serves until all nodes are ready.
//!
//! A starting node sends `Hello` to every other node. Once it is connected to all of them, it sends
//! `Ready`. When all nodes have sent `Ready`, they can all reach each other and the cluster is
//! *formed*.
//!
//! Formation happens only once. A node that connects to a formed node is admitted immediately, even
//! if others are missing, so the barrier never blocks a running cluster.
//!
//! A node without data that meets a formed cluster may have lost its disk, and with it acknowledged
//! writes. Or it may just have missed the formation. To distinguish the two, a node persists its
//! readiness before it sends `Ready`.
//!
//! For example, node 3 sends `Ready` and loses power, and nodes 1 and 2 form the cluster. If node 3
//! restarts with its record, it is a founding member that has acknowledged nothing yet. Without the
//! record it must have lost its disk, because the cluster could not have formed before node 3 was
//! ready.
//!
//! Nodes connect only if they have the same [cluster id](crate::cluster_id), so the barrier first
//! obtains one.

use crate::cluster_id::{DialProbe, IdSurvey};
use crate::version::VersionRange;
use quorate_base::error::Declined;
use quorate_base::ids::{ClusterId, ClusterIdState, Incarnation, LastSeen, NodeId, PartitionId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The [`Hello::digest`] of a node whose cluster map defines the tables. Only the
/// [`FIXED_SETTINGS`] of such a node are compared.
pub const TABLES_IN_MAP: u64 = 0;

/// The shared settings that do not concern tables.
pub const FIXED_SETTINGS: [&str; 1] = ["replication.election_timeout"];

/// The handshake message with which a node identifies itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The active [version](crate::version) of the sender's cluster map, or the oldest version that
    /// the sender supports if it has no map yet.
    pub version: u32,
    /// The newest version that the sender supports.
    pub newest_version: u32,
    /// The cluster's name.
    pub cluster: String,
    /// The sender's id.
    pub node: NodeId,
    /// The sender's incarnation.
    pub incarnation: Incarnation,
    /// A digest of the settings that must be equal on all nodes, such as partitions and tables.
    pub digest: u64,
    /// Whether the sender is part of a formed cluster.
    pub formed: bool,
    /// The partitions whose replica on the sender is unverified: it may have lost acknowledged
    /// writes, or is still a learner. If the sender is not formed, all its replicas are unverified.
    pub unverified: Vec<PartitionId>,
    /// The receiver's latest incarnation and replica generation, as seen by the sender. A node that
    /// has lost its data directory learns from this which numbers it must not reuse.
    pub seen: LastSeen,
    /// A random id of this dial, with which the receiver verifies the sender at its configured
    /// address ([`crate::link`]). It is 0 in the response to a dial.
    pub nonce: u64,
    /// The field names and values behind both digests, to explain a mismatch in the receiver's log.
    /// It is sent only to a peer's configured address, never in the answer to a dial.
    pub settings: Vec<(String, String)>,
    /// The sender's cluster id, which is durable on its disk.
    pub cluster_id: ClusterIdState,
    /// The number of the sender's worker threads, which determines the number of data connections.
    pub workers: u16,
    /// A digest of the first cluster map. It is compared only if neither node is formed.
    pub founding_digest: u64,
}

impl Hello {
    /// Merges two handshakes from the same incarnation into the newer state. Either may be the
    /// older one. Within an incarnation, a node stays formed once it is formed, and its set of
    /// unverified replicas then only shrinks.
    pub fn latest(&self, other: &Hello) -> Hello {
        let mut latest = if self.formed { self.clone() } else { other.clone() };
        if self.formed == other.formed {
            latest
                .unverified
                .retain(|id| other.unverified.contains(id) && self.unverified.contains(id));
        }
        latest
    }

    fn versions(&self) -> VersionRange {
        VersionRange { active: self.version, newest: self.newest_version }
    }

    /// Checks that another node's handshake is compatible with this node's own.
    ///
    /// # Errors
    /// Returns the reason why the two nodes cannot be in one cluster. It is for the local log, and
    /// must not be sent to an unauthenticated peer.
    pub(crate) fn check_compatible(&self, other: &Hello) -> Result<(), Declined> {
        let is_founding = !self.formed && !other.formed;
        self.versions()
            .check(other.versions())
            .map_err(|remedy| format!("node {} {remedy}", other.node))?;
        if is_founding && other.newest_version != self.newest_version {
            return Err(Declined(format!(
                "node {} runs another release: a new cluster needs one",
                other.node
            )));
        }
        if other.cluster != self.cluster {
            return Err(Declined(format!(
                "node {} belongs to cluster '{}', node {} to cluster '{}'",
                other.node,
                printable(&other.cluster),
                self.node,
                self.cluster
            )));
        }
        if other.node == self.node {
            return Err(Declined(format!("two processes claim to be node {}", self.node)));
        }
        if [self.digest, other.digest].contains(&TABLES_IN_MAP) {
            return self.first_difference(other, &FIXED_SETTINGS).map(Declined).map_or(Ok(()), Err);
        }
        if other.digest != self.digest
            || is_founding && other.founding_digest != self.founding_digest
        {
            return Err(Declined(self.describe_mismatch(other)));
        }
        Ok(())
    }

    fn describe_mismatch(&self, other: &Hello) -> String {
        let fields: Vec<&str> = self.settings.iter().map(|(field, _)| field.as_str()).collect();
        self.first_difference(other, &fields).unwrap_or_else(|| {
            format!(
                "nodes {} and {} place partitions differently: compare layout.placement in the \
                 file `identity` of their data directories",
                other.node, self.node
            )
        })
    }

    /// Names the first of these settings that differs, with both values.
    fn first_difference(&self, other: &Hello, fields: &[&str]) -> Option<String> {
        let (here, there) = (self.node, other.node);
        let mut compared = self.settings.iter().filter(|(field, _)| fields.contains(&&**field));
        compared.find_map(|(field, ours)| {
            let (_, theirs) = other.settings.iter().find(|(name, _)| name == field)?;
            (theirs != ours).then(|| {
                format!(
                    "cluster.yaml differs in {field}: '{}' on node {there}, '{ours}' on node {here}; \
                     use the same file on all nodes",
                    printable(theirs)
                )
            })
        })
    }
}

/// Escapes and truncates text from another process, so that it cannot forge or flood log lines.
pub fn printable(text: &str) -> String {
    const CHARS_MAX: usize = 256;
    text.chars().take(CHARS_MAX).flat_map(char::escape_debug).collect()
}

/// Whether a node may serve requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// The node is still waiting for these nodes.
    Waiting(Vec<NodeId>),
    /// The cluster is formed, and the node may serve.
    Formed,
}

/// An action that the barrier's caller must perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BarrierEffect {
    /// Close all links, persist this cluster id, then call [`Barrier::id_stored`] and reconnect.
    StoreId(ClusterIdState),
    /// Stop the node for this reason: its data directory belongs to another cluster.
    Exit(String),
    /// Start serving in the cluster that was formed before this process started.
    Resume,
    /// Persist that this node is ready, then send `Ready` to every other node.
    AnnounceReady,
    /// Start serving as a founding member: all nodes were ready, including this one with its
    /// current data directory.
    Form,
    /// Start serving in a cluster that was formed without this node's current data directory. The
    /// node must have lost its earlier data.
    Join,
}

/// One node's state in the startup barrier.
#[derive(Debug)]
pub struct Barrier {
    own: Hello,
    others: BTreeSet<NodeId>,
    met: BTreeMap<NodeId, Incarnation>,
    ready: BTreeMap<NodeId, Incarnation>,
    /// Whether `Ready` has been sent since this node last became connected to all others.
    sent_ready: bool,
    /// Whether this node has ever been ready, including in an earlier incarnation. On meeting a
    /// formed node, it decides between `Form` and `Join`.
    was_ready: bool,
    survey: IdSurvey,
    /// The cluster id that is being persisted. The node has no id in the meantime.
    storing: Option<ClusterIdState>,
    /// Whether the node was formed at startup, and has not emitted `Resume` yet.
    is_resuming: bool,
}

impl Barrier {
    /// Creates the barrier of the node whose handshake is `own`, with none of `others` connected
    /// yet. `was_ready` is whether the disk records that an earlier incarnation was ready.
    /// `candidate` is a random id, which the node uses if it has to propose one.
    pub fn new(
        own: Hello,
        others: impl IntoIterator<Item = NodeId>,
        was_ready: bool,
        candidate: ClusterId,
    ) -> Barrier {
        let others: BTreeSet<NodeId> =
            others.into_iter().filter(|node| *node != own.node).collect();
        Barrier {
            survey: IdSurvey::new(own.node, others.iter().copied(), candidate),
            storing: None,
            is_resuming: own.formed,
            own,
            others,
            met: BTreeMap::new(),
            ready: BTreeMap::new(),
            sent_ready: false,
            was_ready,
        }
    }

    /// Returns this node's current handshake.
    pub fn hello(&self) -> &Hello {
        &self.own
    }

    /// Replaces the other nodes, after a change of the cluster map.
    pub fn set_others(&mut self, others: BTreeSet<NodeId>, effects: &mut Vec<BarrierEffect>) {
        self.met.retain(|node, _| others.contains(node));
        self.ready.retain(|node, _| others.contains(node));
        self.survey.set_others(&others);
        self.others = others;
        self.advance(effects);
    }

    /// Returns whether all other nodes are connected.
    fn is_connected_to_all(&self) -> bool {
        self.met.len() == self.others.len()
    }

    /// Starts the barrier. A single-node cluster forms as soon as its id is stored.
    pub fn start(&mut self, effects: &mut Vec<BarrierEffect>) {
        self.advance(effects);
    }

    /// Returns whether the node may serve, or else the nodes that it waits for.
    pub fn readiness(&self) -> Readiness {
        if self.own.formed && !self.is_resuming {
            return Readiness::Formed;
        }
        // Nodes without an id are not linked, but may already reach each other.
        let silent = self.others.iter().filter(|node| !self.survey.has_answered(**node));
        let silent: Vec<NodeId> = silent.copied().collect();
        if !silent.is_empty() {
            return Readiness::Waiting(silent);
        }
        let without = |known: &BTreeMap<NodeId, Incarnation>| -> Vec<NodeId> {
            self.others.iter().filter(|node| !known.contains_key(node)).copied().collect()
        };
        let unconnected = without(&self.met);
        // No node can be ready until all are connected, so report the unconnected nodes first.
        Readiness::Waiting(if unconnected.is_empty() { without(&self.ready) } else { unconnected })
    }

    /// Returns whether this node is connected to all others and has sent `Ready`.
    pub fn has_sent_ready(&self) -> bool {
        self.sent_ready
    }

    /// Describes the peers' disagreement, if it keeps this node from choosing a cluster id.
    pub fn disagreement(&self) -> Option<String> {
        let is_undecided = self.own.cluster_id.id().is_none() && self.storing.is_none();
        self.survey.disagreement().filter(|_| is_undecided)
    }

    /// Records the result of dialling a node.
    pub fn probed(&mut self, node: NodeId, probe: DialProbe, effects: &mut Vec<BarrierEffect>) {
        self.survey.record(node, probe);
        self.advance(effects);
    }

    /// Records that the id of the last [`BarrierEffect::StoreId`] is durable.
    pub fn id_stored(&mut self, effects: &mut Vec<BarrierEffect>) {
        if let Some(state) = self.storing.take() {
            self.own.cluster_id = state;
        }
        self.advance(effects);
    }

    /// Records that the link to a node is up, and that [`Hello::check_compatible`] accepted its
    /// handshake.
    pub fn met(&mut self, hello: &Hello, effects: &mut Vec<BarrierEffect>) {
        if hello.cluster_id.id() != self.own.cluster_id.id() || !self.others.contains(&hello.node) {
            // The link was made under an earlier id or map, and is about to close.
            return;
        }
        self.met.insert(hello.node, hello.incarnation);
        // Discard a `Ready` from an earlier incarnation. A `Ready` from this incarnation may arrive
        // before the link is reported.
        self.ready
            .retain(|node, incarnation| *node != hello.node || *incarnation == hello.incarnation);
        if hello.formed {
            self.peer_formed(hello.node, effects);
        } else {
            self.advance(effects);
        }
    }

    /// Records that a connected node is formed. It may have formed after its handshake, and then
    /// never repeats a `Ready` that was lost.
    pub fn peer_formed(&mut self, node: NodeId, effects: &mut Vec<BarrierEffect>) {
        if !self.own.formed && self.met.contains_key(&node) {
            self.form();
            effects.push(if self.was_ready { BarrierEffect::Form } else { BarrierEffect::Join });
        }
        self.advance(effects);
    }

    /// Records a `Ready` from this incarnation of a node.
    pub fn ready(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        effects: &mut Vec<BarrierEffect>,
    ) {
        self.ready.insert(node, incarnation);
        self.advance(effects);
    }

    /// Records that a node is no longer reachable, and discards its `Ready`. Unless the cluster has
    /// formed, this node sends `Ready` again once it is reconnected to all nodes.
    pub fn on_disconnected(&mut self, node: NodeId) {
        self.met.remove(&node);
        self.ready.remove(&node);
        if !self.own.formed {
            self.sent_ready = false;
        }
    }

    fn advance(&mut self, effects: &mut Vec<BarrierEffect>) {
        if self.storing.is_some() {
            return;
        }
        let state = self.own.cluster_id;
        if let Some(next) = self.survey.next(state) {
            return self.change_id(next, effects);
        }
        if let Some(reason) = self.survey.rejection(state) {
            return effects.push(BarrierEffect::Exit(reason));
        }
        let Some(id) = state.id() else { return };
        if self.is_resuming && self.survey.may_resume(id) {
            self.is_resuming = false;
            effects.push(BarrierEffect::Resume);
        }
        if self.own.formed || !self.is_connected_to_all() {
            return;
        }
        if !self.sent_ready {
            self.sent_ready = true;
            self.was_ready = true;
            effects.push(BarrierEffect::AnnounceReady);
        }
        if self.ready.len() == self.others.len() {
            self.form();
            effects.push(BarrierEffect::Form);
        }
    }

    /// Withdraws the current cluster id, and starts persisting `next`.
    fn change_id(&mut self, next: ClusterIdState, effects: &mut Vec<BarrierEffect>) {
        self.was_ready &= !self.own.cluster_id.is_abandoned_by(next);
        (self.own.cluster_id, self.storing) = (ClusterIdState::Unknown, Some(next));
        if !self.own.formed {
            self.met.clear();
            self.ready.clear();
            self.sent_ready = false;
        }
        effects.push(BarrierEffect::StoreId(next));
    }

    fn form(&mut self) {
        self.own.formed = true;
        self.own.cluster_id.settle();
    }
}

#[cfg(test)]
mod schedules;
#[cfg(test)]
pub(crate) mod tests;
