//! The messages that a Bucket receives from other actors.

use super::execute::Execute;
use super::metrics::MetricsAddress;
use super::report::Report;
use crate::net::http::{Command, SessionRequest};
use crate::net::listen::LooseStream;
use ::quorate_consensus as consensus;
use actix::Message;
use bytes::Bytes;
use quorate_acl::denials::DenialLog;
use quorate_acl::lease::LeaseDeadlines;
use quorate_acl::users::Users;
use quorate_base::ids::{AnnouncedReplica, Incarnation, NodeId, Now, PartitionId, ReplicaId};
use quorate_cluster::barrier::{Hello, Readiness};
use quorate_cluster::comparison::DigestReport;
use quorate_cluster::map::ClusterMap;
use quorate_cluster::map::reports::PollReport;
use quorate_cluster::placement::Placement;
use quorate_cluster::presence::Period;
use quorate_commands::Redis;
use quorate_commands::audit::AuditedAction;
use quorate_commands::node_query::{WorkerRequest, WorkerResponse};
use quorate_commands::settings::Settings;
use quorate_commands::stats::NodeStats;
use quorate_config::{Config, Encryption, Limits};
use quorate_consensus::{Fetch, Group};
use quorate_console::audit::AuditOutcome;
use quorate_console::workload::NodeWorkload;
use quorate_partition::replica::{Inheritance, Replica};
use quorate_partition::snapshots::FromSnapshotStore;
use quorate_pubsub::WorkerId;
use quorate_pubsub::updates::SubscriptionUpdate;
use quorate_store::relocation::Walk;
use quorate_store::waiters::{PendingKeys, RollCall, Waiter};
use quorate_txn::protocol::{Ticket, ToPartition};
use quorate_wal::{Records, Snapshot};
use smallvec::SmallVec;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};

address! {
    /// The address of a Bucket.
    BucketAddress:
    AddMonitor, ApplySubscriptions, AuthenticateHttp, BucketQuery, BumpIncarnation, CallRoll, Connect,
    ConnectConsole, CutOff, Defragment, DeliverMessages, Digested, DisconnectClients, DiskBusy, Drain, DropReplicas, Execute, Fetched, FlushPubSub,
    FlushRedirected, ForPartitions, Granted, HandOver, HoldWrites, Inherit,
    Vacate, Invalidate, NodeBusy, NodeDown, NodePaused, NodeReaches,
    NodeSuspected, NodeUp, Observe, Persisted, Pinned, PlaceReplica, Preferred, PubSubAck, Raft, RecordHostAction, RemoteMemory,
    ReplicasAnnounced, ReportLeaders, ReportWorkload, ResolveReplicas, RollReply, RunHttpCommand, SetMap, SetMetrics,
    SetReadiness, SetSettings, SetStats, SetUsers, ShowDenials, SnapshotEvent, Wake,
}

/// A request to take the next step of defragmentation. The reply is the walk after that step.
#[derive(Message)]
#[rtype(result = "Walk")]
pub struct Defragment(pub Walk);

/// A follower's progress in the comparison of a partition's replicas.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Digested(pub PartitionId, pub DigestReport);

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
    pub messages: quorate_wire::RaftMessages,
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

/// Another node's announcement of its replicas.
#[derive(Message)]
#[rtype(result = "()")]
pub struct ReplicasAnnounced(pub NodeId, pub Vec<AnnouncedReplica>);

/// Raises this node's incarnation, because a peer has seen a newer one. Sent only before the node
/// has started serving.
#[derive(Message)]
#[rtype(result = "()")]
pub struct BumpIncarnation(pub Incarnation);

/// Adds a new, empty replica to the Bucket, with a raft group or in memory. If the Bucket has an
/// in-memory replica of the partition, that one receives the group instead.
#[derive(Message)]
#[rtype(result = "()")]
pub struct PlaceReplica {
    /// The partition.
    pub id: PartitionId,
    /// The raft group, unless the replica has no log.
    pub group: Option<Box<Group>>,
    /// The group's first voters, if a split or merge will supply the replica's keys.
    pub founders: Option<Vec<ReplicaId>>,
}

/// Passes keys from a sealed replica to the replica of its child.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Inherit(pub Inheritance);

/// Takes a replica out of its Bucket, so that its memory can be freed before a received snapshot is
/// loaded. Returns `None` if the partition keeps the replica until then.
#[derive(Message)]
#[rtype(result = "Option<Box<Replica<Redis>>>")]
pub struct Vacate {
    /// The snapshot's partition and index.
    pub snapshot: Snapshot,
    /// The leader's raft message that accompanies the snapshot.
    pub message: Bytes,
}

/// Deletes replicas or their logs. Returns false if one must still answer requests, so that the
/// sender must try again.
#[derive(Message)]
#[rtype(result = "bool")]
pub struct DropReplicas {
    /// The partitions whose replicas are deleted.
    pub deleted: Vec<PartitionId>,
    /// The in-memory partitions that keep their keys, and continue without a log.
    pub closed: Vec<PartitionId>,
}

/// A new revision of the cluster map, which the node has persisted.
#[derive(Clone, Debug, Message)]
#[rtype(result = "()")]
pub struct SetMap {
    /// The map.
    pub map: Arc<ClusterMap>,
    /// The map's placement.
    pub placement: Arc<Placement>,
    /// The node's configuration under the map.
    pub config: Arc<Config>,
}

/// Requests the memory limit of the node's tables in bytes, and a report on each partition that the
/// Bucket leads.
#[derive(Message)]
#[rtype(result = "PollReport")]
pub struct ReportLeaders {
    /// This node.
    pub own: NodeId,
    /// The partitions whose quantiles are needed, if the report must include a survey.
    pub survey: Option<Vec<PartitionId>>,
}

/// Makes the current clients move to other nodes. The reply follows when all are leaving.
#[derive(Message)]
#[rtype(result = "()")]
pub struct DisconnectClients;

/// The decisions on local replicas that may have lost acknowledged writes in a machine crash. A
/// replica with a `GroupConfig` rejoins its group under that new generation; a replica with `None`
/// keeps its generation.
#[derive(Message)]
#[rtype(result = "()")]
pub struct ResolveReplicas(pub Vec<(PartitionId, Option<consensus::GroupConfig>)>);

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

/// The milliseconds for which `CLIENT PAUSE` still holds the clients of another node.
#[derive(Message)]
#[rtype(result = "()")]
pub struct NodePaused(pub NodeId, pub u64);

/// The nodes that respond to another node.
#[derive(Message)]
#[rtype(result = "()")]
pub struct NodeReaches(pub NodeId, pub std::collections::BTreeSet<NodeId>);

/// A partition's preferred leader, according to a `CLUSTER TRANSFER` on another node.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Preferred(pub PartitionId, pub NodeId);

/// Another node's report of its memory.
#[derive(Message)]
#[rtype(result = "()")]
pub struct RemoteMemory(pub NodeId, pub quorate_store::eviction::MemoryReport);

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
    /// The earliest period in which the client may have connected.
    pub period: Period,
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

/// A leader's roll call of this thread's blocked clients.
#[derive(Message)]
#[rtype(result = "()")]
pub struct CallRoll {
    /// The leader's node.
    pub leader: NodeId,
    /// The call.
    pub call: RollCall,
    /// The recipient of this thread's pending keys.
    pub reply: oneshot::Sender<PendingKeys>,
}

/// A node's reply to a roll call of one of this Bucket's partitions.
#[derive(Message)]
#[rtype(result = "()")]
pub struct RollReply(pub NodeId, pub RollCall, pub PendingKeys);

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

/// An acknowledgement of pub/sub traffic that this thread has sent, or a request for one.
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
    /// A thread of another node has started the catch-up with this number.
    Probe(WorkerId, u64),
    /// A thread of a node has replied to this thread's probe.
    ProbeReply {
        /// The replying node.
        node: NodeId,
        /// The number of the probe.
        number: u64,
        /// The revision of that node's cluster map.
        map_revision: u64,
    },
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

/// The channel to a monitor, with one line per command.
pub type Feed = mpsc::Sender<Arc<[u8]>>;

/// Writes the audit record of an action that was taken on the node's host, such as a reload. The
/// reply tells whether the record is committed.
#[derive(Message)]
#[rtype(result = "bool")]
pub struct RecordHostAction(pub AuditedAction, pub AuditOutcome);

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
pub struct SetMetrics(pub MetricsAddress);

/// Updates the node statistics that commands such as `INFO` report.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SetStats(pub Arc<NodeStats>);

/// Pauses the writes of a stopping node's clients for this long. A client that leaves meanwhile has
/// its paused command dropped.
#[derive(Message)]
#[rtype(result = "()")]
pub struct HoldWrites(pub std::time::Duration);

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

/// Requests an actor's share of the Workload view.
#[derive(Message)]
#[rtype(result = "NodeWorkload")]
pub struct ReportWorkload;

/// An acknowledgement that the partitions' records are persisted up to the given numbers.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Persisted {
    /// The partitions and their persist numbers.
    pub numbers: PersistNumbers,
    /// Empty buffers for reuse.
    pub spares: SmallVec<Records, 2>,
}

/// Partitions, each with the number of one of its writes to the log.
pub type PersistNumbers = SmallVec<(PartitionId, u64), 2>;

/// The entries read for a fetch.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Fetched {
    /// The partition whose log entries were read.
    pub partition: PartitionId,
    /// The original request.
    pub fetch: Fetch,
    /// The index and payload of each entry. Empty if the first entry is no longer available.
    pub entries: Vec<(u64, Bytes)>,
}

/// Requests snapshots of partitions whose log or last snapshot takes up space that is needed.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Pinned(pub Vec<PartitionId>);
