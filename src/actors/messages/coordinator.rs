//! The messages that a Coordinator receives from other actors.

use super::bucket::{BumpIncarnation, SetMap};
use actix::Message;
use quorate_base::ids::{ClusterId, Incarnation, NodeId, PartitionId, Term, TxnId};
use quorate_batch::retry::WaitLimits;
use quorate_cluster::barrier::{Hello, Readiness};
use quorate_cluster::cluster_id::DialProbe;
use quorate_cluster::presence::Period;
use quorate_txn::coordinator;
use quorate_txn::coordinator::{LockedRead, NextStep};
use quorate_txn::protocol::{ToCoordinator, TxnPart, TxnRequest, TxnResult};
use tokio::sync::{mpsc, oneshot};

address! {
    /// The address of a Coordinator.
    CoordinatorAddress:
    Begin, BeginInteractive, BeginWithin, BlockingAttempt, BumpIncarnation, ForCoordinator, ForStartup,
    LeaderElected, NodeBusy, NodeDown, NodeSuspected, NodeUp, Observe, Proceed, SetMap,
}

/// Commit protocol messages, in the order sent.
#[derive(Message)]
#[rtype(result = "()")]
pub struct ForCoordinator(pub Vec<ToCoordinator>);

/// Starts transactions for a Session.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Begin(pub Vec<Start>);

/// A request to start or cancel one attempt of a blocking command that spans partitions. The
/// Session cancels the attempt if its client disconnects, because a popped element would be lost.
#[derive(Message)]
#[rtype(result = "()")]
pub struct BlockingAttempt {
    /// The id of the client's connection.
    pub connection: u64,
    /// The transaction to start, or `None` to cancel the connection's current one.
    pub start: Option<Start>,
}

/// Starts a transaction with its own limits on waiting. Seals and the archive's cuts use short
/// limits, because they lock whole partitions and clients queue behind them.
#[derive(Message)]
#[rtype(result = "()")]
pub struct BeginWithin(pub Start, pub WaitLimits);

/// A transaction to start.
#[derive(Debug)]
pub struct Start {
    /// The transaction's operations and locks.
    pub work: TxnRequest,
    /// The channel that receives the result.
    pub ended: oneshot::Sender<TxnResult>,
    /// The period in which the client sent the request.
    pub period: Period,
}

/// A notification that the link to a node is up in both directions.
#[derive(Message)]
#[rtype(result = "()")]
pub struct NodeUp(pub Hello);

/// A notification that a node is unreachable.
#[derive(Message)]
#[rtype(result = "()")]
pub struct NodeDown(pub NodeId);

/// A notification that a node is busy with long-running work, so timeouts are extended.
#[derive(Message)]
#[rtype(result = "()")]
pub struct NodeBusy;

/// A notification that a connected node has stopped responding, or responds again.
#[derive(Message)]
#[rtype(result = "()")]
pub struct NodeSuspected {
    /// The node that stopped or resumed responding.
    pub node: NodeId,
    /// Whether the node is now suspected to have failed.
    pub suspected: bool,
}

/// A notification that a node leads a partition as of a term.
#[derive(Message)]
#[rtype(result = "()")]
pub struct LeaderElected(pub PartitionId, pub NodeId, pub Term);

/// A notification for the first worker's Coordinator, which runs the startup barrier.
#[derive(Message)]
#[rtype(result = "()")]
pub enum ForStartup {
    /// Dialling a node has had a new result.
    NodeProbed(NodeId, DialProbe),
    /// Another node, in this incarnation, has connected to all nodes and is ready to form the
    /// cluster.
    NodeReady(NodeId, Incarnation),
    /// A connected node is part of a formed cluster.
    NodeFormed(NodeId),
    /// The cluster id that the barrier chose is durable.
    IdStored,
    /// This node's readiness is durable.
    ReadyStored,
}

/// Requests the Coordinator's state and counters.
#[derive(Message)]
#[rtype(result = "Report")]
pub struct Observe;

/// The reply to [`Observe`].
#[derive(Clone, Debug)]
pub struct Report {
    /// The node's readiness, and the cluster's id once it is settled. Only the first worker's
    /// Coordinator reports them.
    pub startup: Option<(Readiness, Option<ClusterId>)>,
    /// The number of transactions in progress.
    pub active: usize,
    /// The cumulative transaction counters.
    pub counts: coordinator::TxnCounts,
}

/// Starts an interactive transaction. The caller must respond to each locked read with a next step,
/// until the transaction ends.
#[derive(Message)]
#[rtype(result = "()")]
pub struct BeginInteractive {
    /// The initial locks, ordered by partition.
    pub parts: Vec<(PartitionId, TxnPart)>,
    /// The longest waits for a leader and for locks.
    pub limits: WaitLimits,
    /// The channel for the transaction's events. There is one event per step and per attempt.
    pub events: mpsc::UnboundedSender<TxnEvent>,
    /// The period in which the earliest of its clients sent its request.
    pub period: Period,
}

/// The caller's response to `TxnEvent::Locked`: the next step of an interactive transaction's
/// attempt, such as locking more keys, committing or aborting.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Proceed(pub TxnId, pub NextStep);

/// An event of an interactive transaction.
#[derive(Debug)]
pub enum TxnEvent {
    /// The attempt holds the requested locks and has read the keys.
    Locked(TxnId, Vec<LockedRead>),
    /// The transaction has ended.
    Ended(TxnResult),
}
