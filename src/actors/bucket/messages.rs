//! The messages that a Bucket handles, and the reply channels for batches.

use super::Report;
use crate::actors::metrics::Metrics;
use crate::actors::peer::{self, Peer};
use crate::actors::router::Router;
use crate::actors::wal_writer::WalHandle;
use crate::actors::worker::Feed;
use crate::net::http::{Command, SessionRequest};
use crate::net::listen::LooseStream;
use actix::{Addr, Message};
use bytes::Bytes;
use quorate_acl::denials::DenialLog;
use quorate_acl::lease::LeaseDeadlines;
use quorate_acl::users::Users;
use quorate_base::ids::{Incarnation, NodeId, Now, PartitionId};
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, Replies};
use quorate_cluster::barrier::{Hello, Readiness};
use quorate_commands::Redis;
use quorate_commands::node_query::{WorkerRequest, WorkerResponse};
use quorate_commands::settings::Settings;
use quorate_commands::stats::NodeStats;
use quorate_config::Encryption;
use quorate_config::Limits;
use quorate_consensus as consensus;
use quorate_partition::Partition;
use quorate_partition::snapshots::FromSnapshotStore;
use quorate_pubsub::updates::SubscriptionUpdate;
use quorate_store::eventual::progress::ReplicationReply;
use quorate_store::waiters::Waiter;
use quorate_txn::protocol::{Ticket, ToPartition};
use std::sync::Arc;
use tokio::sync::{oneshot, watch};

/// A batch to execute, from a local or remote Session.
#[derive(Message, Debug)]
#[rtype(result = "()")]
pub struct Execute {
    /// The operations.
    pub batch: Batch,
    /// An empty buffer for their replies.
    pub replies: Replies,
    /// The recipient of the replies.
    pub answer: ReplyTo,
}

/// The result of an [`Execute`]: replies or a failure. The batch is returned so that its buffers
/// can be reused. There may be fewer replies than operations, if the reply size limit was reached.
pub type Outcome = Result<(Batch, Replies), (Batch, Failure)>;

/// The reason why a batch has no replies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The operations were definitely not executed.
    Refused(Refusal),
    /// The node failed or became unreachable while the batch was in flight, so the outcome is
    /// unknown.
    Unknown(NodeId),
}

/// The recipient of a batch's outcome.
#[derive(Debug)]
pub enum ReplyTo {
    /// A task on this node.
    Session(oneshot::Sender<Outcome>),
    /// Another node, reached through its Peer.
    Peer {
        /// The Peer actor that sends the reply to that node.
        peer: Addr<Peer>,
        /// The stream on which the request arrived.
        stream: u64,
        /// The request's id on that stream.
        id: u64,
        /// The time until which this node may execute the request. After it, the sender may have
        /// abandoned the request.
        lease: ServingLease,
    },
    /// A reply channel to the local task that split a remote request over several Buckets.
    Split(oneshot::Sender<Outcome>, ServingLease),
}

/// The time until which this node may execute another node's request; after it, the sender may have
/// abandoned the request. The Peer extends it with each ping, and closes the channel when the
/// request is revoked.
pub type ServingLease = watch::Receiver<Now>;

impl ReplyTo {
    /// Returns the lease of a request that came from another node.
    pub(super) fn lease(&self) -> Option<&ServingLease> {
        match self {
            ReplyTo::Session(_) => None,
            ReplyTo::Peer { lease, .. } | ReplyTo::Split(_, lease) => Some(lease),
        }
    }

    /// Returns the time from which another node may have abandoned its request.
    pub(super) fn deadline(&self) -> Option<Now> {
        self.lease().map(|lease| *lease.borrow())
    }

    pub(in crate::actors) fn send(self, batch: Batch, replies: Replies) {
        match self {
            // If the Session has gone, the reply is dropped.
            ReplyTo::Session(task) | ReplyTo::Split(task, _) => {
                drop(task.send(Ok((batch, replies))))
            }
            ReplyTo::Peer { peer, stream, id, .. } => {
                peer.do_send(peer::RequestCompleted { stream, id, batch, replies });
            }
        }
    }
}

/// Returns replies that mark every operation as not executed, so that the sender may retry.
pub fn not_executed(batch: &Batch) -> Replies {
    let mut replies =
        Replies { not_leader: (0..batch.len() as u32).collect(), ..Replies::default() };
    (0..batch.len()).for_each(|_| replies.end());
    replies
}

/// The result of sending records to another replica of an eventual table.
#[derive(Message)]
#[rtype(result = "()")]
pub struct ReplicationResult {
    /// The local replica and the remote replica.
    pub between: (PartitionId, PartitionId),
    /// The number of the replication message that this result answers.
    pub number: u64,
    /// The outcome of sending that message to the remote replica.
    pub reply: ReplicationReply,
}

/// A notification that the submission queue has batches from this thread's Sessions.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Serve;

/// Commit protocol messages for this Bucket's partitions, in the order sent.
#[derive(Message)]
#[rtype(result = "()")]
pub struct ForPartitions {
    /// The messages.
    pub messages: Vec<(PartitionId, ToPartition)>,
    /// The time after which the sending node may have abandoned its prepares, so that a partition
    /// must not vote for them. `None` for messages from this node.
    pub until: Option<Now>,
}

/// Raft messages from the replicas on another node.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Raft {
    /// The sending node.
    pub from: NodeId,
    /// The messages with their partitions, in the order sent.
    pub messages: Vec<(PartitionId, Bytes)>,
}

/// A notification that the lock manager has granted a request.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Granted {
    /// The partition that made the request.
    pub partition: PartitionId,
    /// The id of the granted lock request.
    pub ticket: Ticket,
}

/// An event from the snapshot store for a partition.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SnapshotEvent(pub PartitionId, pub FromSnapshotStore<Redis>);

/// The current generations of another node's replicas, as announced by that node. Its replicas of
/// earlier generations have lost their state, so the leaders replace them in the raft membership.
#[derive(Message)]
#[rtype(result = "()")]
pub struct ReplicaGenerations(pub NodeId, pub Vec<(PartitionId, u32)>);

/// Raises this node's incarnation, because a peer has seen a newer one. Sent only before the node
/// has started serving.
#[derive(Message)]
#[rtype(result = "()")]
pub struct BumpIncarnation(pub Incarnation);

/// Empty replicas that replace the recovered ones, after this node has lost its data directory.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Rejoin(pub Vec<Partition<Redis>>);

/// The decisions on local replicas that may have lost acknowledged writes in a machine crash. A
/// replica with a `GroupConfig` rejoins its group under that new generation; a replica with `None`
/// keeps its generation.
#[derive(Message)]
#[rtype(result = "()")]
pub struct ResolveReplicas(pub Vec<(PartitionId, Option<consensus::GroupConfig>)>);

/// A request to snapshot a partition to disk, if the Bucket holds a replica of it.
#[derive(Clone, Copy, Message)]
#[rtype(result = "()")]
pub struct Snapshot(pub PartitionId);

/// Provides the router and the WAL handle at startup.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Wire(pub Arc<Router>, pub Option<WalHandle>);

/// A change in the node's readiness, or in the set of nodes that it is waiting for.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SetReadiness(pub Readiness);

/// A notification that the link to a node is up in both directions.
#[derive(Message)]
#[rtype(result = "()")]
pub struct NodeUp(pub Hello);

/// A notification that a node is unreachable, and possibly that its process has exited.
#[derive(Message)]
#[rtype(result = "()")]
pub struct NodeDown {
    /// The unreachable node.
    pub node: NodeId,
    /// The node's incarnation, if its port has refused a connection so that it appears to have
    /// exited.
    pub ended: Option<Incarnation>,
    /// Whether the process also closed its connections first. A firewall cannot fake that, so the
    /// process is certainly dead.
    pub dead: bool,
}

/// A notification that a peer or this node is busy with long-running work, so timeouts are
/// extended.
#[derive(Message)]
#[rtype(result = "()")]
pub struct NodeBusy(pub NodeId);

/// Another node's report of the room in its replicated caches.
#[derive(Message)]
#[rtype(result = "()")]
pub struct RemoteCacheRooms(pub NodeId, pub Vec<quorate_store::eviction::CacheRoom>);

/// The watchdog's notification that this node's disk is busy with a large write, so the disk gets
/// more time before it counts as hung.
#[derive(Message)]
#[rtype(result = "()")]
pub struct DiskBusy;

/// A notification that a connected node has stopped responding, or responds again.
#[derive(Message)]
#[rtype(result = "()")]
pub struct NodeSuspected {
    /// The node that stopped or resumed responding.
    pub node: NodeId,
    /// Whether the node is now suspected to have failed.
    pub suspected: bool,
}

/// Transfers this Bucket's leaderships during shutdown. Returns the number of partitions that it
/// still leads and that another node could lead.
#[derive(Message)]
#[rtype(result = "usize")]
pub struct HandOver;

/// A new client connection.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Connect {
    /// The socket, not yet registered with any thread's event loop.
    pub stream: LooseStream,
    /// The TLS mode of the port.
    pub encryption: Encryption,
    /// The kind of port.
    pub kind: PortKind,
    /// The client id, unique on this node.
    pub client: u64,
}

/// The kind of Redis server that a client port emulates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortKind {
    /// One server that holds all keys.
    Standalone,
    /// One master of a Redis Cluster.
    Cluster,
    /// A Redis Sentinel.
    Sentinel,
}

/// Installs the node's settings and limits.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SetSettings(pub Settings, pub Limits);

/// Installs a set of users with its lease. `None` is a barrier: its reply proves that all earlier
/// updates are installed.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SetUsers(pub Option<(Arc<Users>, LeaseDeadlines)>);

/// Requests this thread's log of denied commands and logins (`ACL LOG`).
#[derive(Message)]
#[rtype(result = "DenialLog")]
pub struct ShowDenials {
    /// Whether to clear the log.
    pub reset: bool,
}

/// Authenticates an HTTP request.
#[derive(Message)]
#[rtype(result = "()")]
pub struct AuthenticateHttp(pub crate::net::http::Admit);

/// Executes a command received over HTTP.
#[derive(Message)]
#[rtype(result = "()")]
pub struct RunHttpCommand(pub Command);

/// Starts a Session for the web console, with this client id.
#[derive(Message)]
#[rtype(result = "()")]
pub struct ConnectConsole(pub SessionRequest, pub u64);

/// A node-wide query such as `CLIENT LIST`, which each Bucket answers for its own thread.
#[derive(Message)]
#[rtype(result = "WorkerResponse")]
pub struct BucketQuery(pub WorkerRequest);

/// Wakes this thread's clients that are blocked in a command such as `BLPOP`, because data is
/// available for them.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Wake(pub Vec<Waiter>);

/// Flushes this thread's pending pub/sub messages and subscription updates.
#[derive(Message)]
#[rtype(result = "()")]
pub struct FlushPubSub;

/// Pub/sub messages for this thread's clients. They bypass the mailbox's capacity, because waiting
/// on a full mailbox would reorder them. The senders bound the number in flight.
#[derive(Message)]
#[rtype(result = "()")]
pub struct DeliverMessages {
    /// The messages, encoded as in [`quorate_pubsub::PublishBatch`].
    pub messages: Bytes,
    /// Whether the messages were published on another node.
    pub is_remote: bool,
    /// Signalled when the messages have been delivered.
    pub delivered: oneshot::Sender<()>,
}

/// A subscription update from another worker thread. Like [`DeliverMessages`], it bypasses the
/// mailbox's capacity.
#[derive(Message)]
#[rtype(result = "()")]
pub struct ApplySubscriptions {
    /// The node of the sending thread.
    pub node: NodeId,
    /// The update.
    pub update: Arc<SubscriptionUpdate>,
    /// Signalled when the update has been applied.
    pub applied: oneshot::Sender<()>,
}

/// An acknowledgement of pub/sub traffic that this thread has sent.
#[derive(Message)]
#[rtype(result = "()")]
pub enum PubSubAck {
    /// The other threads of this node have applied this thread's subscription updates up to this
    /// number.
    LocalUpdate(u64),
    /// Another node has applied the subscription updates up to this number.
    RemoteUpdate(NodeId, u64),
    /// A node has delivered this thread's publish batch with this number, which frees space in the
    /// send window for that node.
    Published(NodeId, u64),
}

/// An invalidation that client-side caching redirects to another client. Like [`DeliverMessages`],
/// it bypasses the mailbox's capacity.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Invalidate {
    /// The client that receives the invalidation.
    pub client: u64,
    /// The invalidated keys, or `None` for all keys.
    pub keys: Option<Vec<Box<[u8]>>>,
    /// Receives whether the client is connected to this thread.
    pub found: oneshot::Sender<bool>,
}

/// Flushes the invalidations that are redirected to the client with this id. Returns whether any
/// client of the thread redirects to it.
#[derive(Message)]
#[rtype(result = "bool")]
pub struct FlushRedirected(pub u64);

/// Registers a `MONITOR` client.
#[derive(Message)]
#[rtype(result = "()")]
pub struct AddMonitor {
    /// The client's id.
    pub client: u64,
    /// The channel that receives the monitored commands.
    pub feed: Feed,
}

/// Provides the address of the Metrics actor at startup, so that Sessions can request fresh
/// statistics and reset the counters.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SetMetrics(pub Addr<Metrics>);

/// Updates the node statistics that commands such as `INFO` report.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SetStats(pub Arc<NodeStats>);

/// Lets the Sessions finish their current requests, then closes them.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Drain;

/// Closes the Sessions that depend on other nodes, so that their clients fail over.
#[derive(Message)]
#[rtype(result = "()")]
pub struct CutOff;

/// Requests the Bucket's counters and partition states.
#[derive(Message)]
#[rtype(result = "Report")]
pub struct Observe;
