//! Agreement on the cluster id, which distinguishes clusters that have the same name.
//!
//! Suppose that node 3 is started with the data directory of an earlier cluster of the same name.
//! If it linked with nodes 1 and 2, Raft would mix two unrelated logs.
//!
//! Two nodes link only if their ids are equal. Each dial's response reports the peer's id, whether
//! or not the nodes then link. A node decides from these *probes*, and persists an id before it
//! announces it.
//!
//! **Choosing.** An id is *proposed* until the node first serves in its cluster, and *settled*
//! afterwards. A node without a settled id holds no data. It takes the id from the first rule that
//! applies:
//!
//! | Probes | Id |
//! | --- | --- |
//! | A majority of the nodes has settled on one id. | That id |
//! | The first dial of some peer has not ended. | None yet |
//! | Peers have settled on different ids. | None, until an operator intervenes |
//! | Some peers have settled, all on one id. | That id |
//! | Another node has the lowest node id, and is thus the *proposer*. | The proposer's id |
//! | This node already has a proposal. | That id |
//! | Some peer has not responded. | None yet |
//! | All peers hold the same proposal, because the proposer lost its disk. | That id |
//! | Otherwise | A random id |
//!
//! The [barrier](crate::barrier) forms the cluster only when all nodes are linked, so all have
//! persisted the same id by then.
//!
//! **Restarting.** A node with a settled id exits if a majority of the nodes has settled on another
//! one. It serves only once a majority shares its id, or its first dial of every peer has ended.

use quorate_base::ids::{ClusterId, ClusterIdState, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// The result of dialling a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DialProbe {
    /// The first dial has not ended.
    Pending,
    /// All dials have failed.
    Failed,
    /// The cluster id in the peer's response to the latest dial.
    Answered(ClusterIdState),
    /// The peer's last response, after which a dial failed. It still counts as disagreement, so
    /// that a lost packet cannot decide between two peers. It counts for no majority, because the
    /// process may have exited.
    Lapsed(ClusterIdState),
}

/// One node's probes of its peers, and the decisions that follow from them.
#[derive(Debug)]
pub(crate) struct IdSurvey {
    node: NodeId,
    /// The random id that this node uses if it has to propose one.
    candidate: ClusterId,
    probes: BTreeMap<NodeId, DialProbe>,
}

impl IdSurvey {
    pub(crate) fn new(
        node: NodeId,
        others: impl IntoIterator<Item = NodeId>,
        candidate: ClusterId,
    ) -> IdSurvey {
        let probes = others.into_iter().map(|other| (other, DialProbe::Pending)).collect();
        IdSurvey { node, candidate, probes }
    }

    pub(crate) fn set_others(&mut self, others: &BTreeSet<NodeId>) {
        let probe = |node| self.probes.get(node).copied().unwrap_or(DialProbe::Pending);
        self.probes = others.iter().map(|node| (*node, probe(node))).collect();
    }

    pub(crate) fn record(&mut self, node: NodeId, probe: DialProbe) {
        self.probes.entry(node).and_modify(|known| *known = probe);
    }

    /// Returns the id to which a node in state `own` must change, if any.
    pub(crate) fn next(&self, own: ClusterIdState) -> Option<ClusterIdState> {
        if own.settled().is_some() {
            return None;
        }
        self.choose(own).filter(|id| own.id() != Some(*id)).map(ClusterIdState::Proposed)
    }

    /// Returns the reason to exit, if a majority of the nodes belongs to another cluster.
    pub(crate) fn rejection(&self, own: ClusterIdState) -> Option<String> {
        let own = own.settled()?;
        let other = self.majority().filter(|other| *other != own)?;
        Some(format!(
            "the data directory belongs to another cluster: its cluster id is {own}, but a \
             majority of the nodes has {other}; find out which directory belongs to node {}, and \
             delete none until then",
            self.node
        ))
    }

    /// Returns whether a restarted node with id `own` has learnt enough about its peers to serve.
    pub(crate) fn may_resume(&self, own: ClusterId) -> bool {
        let agreeing = self.claims().filter(|(_, claim)| claim.id() == Some(own));
        self.is_majority(agreeing.count() + 1) || self.is_complete()
    }

    /// Describes the peers' settled ids, if they differ.
    pub(crate) fn disagreement(&self) -> Option<String> {
        let (first, first_id) = self.settled().next()?;
        let (second, second_id) = self.settled().find(|(_, id)| *id != first_id)?;
        Some(format!(
            "cannot choose a cluster: node {first} has cluster id {first_id}, and node {second} \
             has {second_id}; restart the node that has another cluster's data directory with its \
             own directory, or with an empty one"
        ))
    }

    pub(crate) fn has_answered(&self, node: NodeId) -> bool {
        matches!(self.probes.get(&node), Some(DialProbe::Answered(_) | DialProbe::Lapsed(_)))
    }

    /// Applies the table in the module's documentation.
    fn choose(&self, own: ClusterIdState) -> Option<ClusterId> {
        if let Some(id) = self.majority() {
            return Some(id);
        }
        if !self.is_complete() {
            return None;
        }
        if let Some((_, id)) = self.settled().next() {
            return self.settled().all(|(_, other)| other == id).then_some(id);
        }
        let proposer = self.proposer();
        if proposer != self.node {
            return self.claims().find(|(node, _)| *node == proposer)?.1.id();
        }
        if own.id().is_some() || self.claims().count() < self.probes.len() {
            return own.id();
        }
        // The peers may be ready under their proposal, and one of them may be about to form.
        let mut proposals = self.claims().map(|(_, claim)| claim.id());
        let first = proposals.next().flatten();
        Some(first.filter(|_| proposals.all(|other| other == first)).unwrap_or(self.candidate))
    }

    fn proposer(&self) -> NodeId {
        self.probes.keys().copied().fold(self.node, NodeId::min)
    }

    fn is_complete(&self) -> bool {
        self.probes.values().all(|probe| *probe != DialProbe::Pending)
    }

    fn claims(&self) -> impl Iterator<Item = (NodeId, ClusterIdState)> {
        self.probes.iter().filter_map(|(node, probe)| match probe {
            DialProbe::Answered(claim) | DialProbe::Lapsed(claim) => Some((*node, *claim)),
            DialProbe::Pending | DialProbe::Failed => None,
        })
    }

    fn settled(&self) -> impl Iterator<Item = (NodeId, ClusterId)> {
        self.claims().filter_map(|(node, claim)| Some((node, claim.settled()?)))
    }

    /// Returns the id on which the peers have settled, if they are a majority of all nodes.
    fn majority(&self) -> Option<ClusterId> {
        let votes = || {
            self.probes.values().filter_map(|probe| match probe {
                DialProbe::Answered(claim) => claim.settled(),
                _ => None,
            })
        };
        votes().find(|id| self.is_majority(votes().filter(|other| other == id).count()))
    }

    fn is_majority(&self, nodes: usize) -> bool {
        2 * nodes > self.probes.len() + 1
    }
}
