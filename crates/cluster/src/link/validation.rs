//! Validation of a peer's handshake, on an incoming or an outgoing connection.
//!
//! The order of the checks matters. An *incarnation* identifies one run of a node's process. It has
//! a meaning only within one cluster, so incarnations are compared only if the cluster ids are
//! equal.

use crate::barrier::Hello;
use quorate_base::ids::{Incarnation, NodeId};

/// The result of validating a handshake.
#[derive(Debug)]
pub(super) enum HelloCheck {
    /// The peer's version or configuration differs, for this reason.
    Incompatible(String),
    /// The cluster ids differ, or one of the nodes has none yet.
    OtherId {
        /// The line to log if the peer belongs to another cluster.
        warning: Option<String>,
    },
    /// The peer belongs to this cluster.
    Member {
        /// Whether the peer has seen an incarnation of this node that the data directory does not
        /// know. The directory is then a stale copy, or replaces a lost one.
        is_own_stale: bool,
    },
}

/// Validates a handshake that should come from node `other`. `past` lists this node's recent
/// incarnations, oldest first.
pub(super) fn validate(
    own: &Hello,
    past: &[Incarnation],
    other: NodeId,
    hello: &Hello,
) -> HelloCheck {
    if let Err(reason) = own.check_compatible(hello) {
        return HelloCheck::Incompatible(reason.0);
    }
    if hello.node != other {
        let reason = format!("node {} responded at the address of node {other}", hello.node);
        return HelloCheck::Incompatible(reason);
    }
    let id = own.cluster_id.id();
    if id.is_none() || id != hello.cluster_id.id() {
        let settled = hello.cluster_id.settled().zip(own.cluster_id.settled());
        let warning = settled.map(|(theirs, ours)| {
            format!(
                "refused node {other}: its cluster id is {theirs}, but this node's is {ours}; one \
                 of the two has the data directory of another cluster"
            )
        });
        return HelloCheck::OtherId { warning };
    }
    let seen = hello.seen.incarnation;
    let is_unknown = past.first().is_some_and(|first| seen > *first) && !past.contains(&seen);
    let is_own_stale = seen > own.incarnation || seen < own.incarnation && is_unknown;
    HelloCheck::Member { is_own_stale }
}
