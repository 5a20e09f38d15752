//! Requests that a client's session makes of its node, such as `SHUTDOWN` or a query of all worker
//! threads.
//!
//! Each worker thread knows only its own clients. A node-wide command such as `CLIENT LIST`,
//! `SLOWLOG GET` or `CLIENT PAUSE` therefore returns a [`NodeQuery`]. The session sends that
//! query's [`WorkerRequest`] to every worker, and [`NodeReplyFormat`] merges the responses into one
//! reply.

use super::FullNameFn;
use super::client::ClientInfo;
use crate::argv::{Argv, ArgvBuf};
use crate::error::CommandResult;
use crate::latency::{self, SlowLogEntry, Spike};
use crate::reply::Reply;
use crate::settings::SettingsChange;
use crate::stats::NodeStats;
use quorate_base::ids::{Millis, NodeId, PartitionId};
use std::collections::BTreeSet;
use std::fmt;

/// A command's request to its node.
#[derive(Clone, Debug)]
pub enum NodeQuery {
    /// Sends a request to every worker thread, and merges the responses into the reply.
    Broadcast(WorkerRequest, NodeReplyFormat),
    /// Collects fresh node statistics, then passes them with the command's arguments to the
    /// function, which writes the reply.
    Collect(StatsFn, ArgvBuf),
    /// Changes the settings of the whole cluster, and replies `OK` once the change is in force.
    Configure(SettingsChange),
    /// Stores the current time as that of the cluster's last complete backup, and replies `OK`.
    RecordBackup,
    /// Applies a JSON list of edits to the cluster map, and replies with the resulting map.
    EditMap {
        /// The edits, which the node parses.
        edits: Vec<u8>,
        /// Whether to check the edits without applying them.
        is_dry_run: bool,
    },
    /// Replies with the JSON of `/status`.
    Status,
    /// Replies with up to this many audit records of each class.
    Audit(u64),
    /// Replies with a chunk of the data that a replica has saved after a divergence.
    ReadSaved {
        /// The replica's partition.
        partition: PartitionId,
        /// The round of the comparison in which the data was saved.
        round: u64,
        /// The number of bytes that the client has received. Chunks are read in order.
        offset: u64,
    },
    /// Starts streaming every command of the node's clients to this connection.
    Monitor,
    /// Sleeps for this many milliseconds, to simulate a slow command.
    Sleep(u64),
    /// Stops the process, as `SIGTERM` does.
    Shutdown(ShutdownMode),
    /// Replies to `SHUTDOWN ABORT`, which depends on whether the process is stopping.
    AbortShutdown,
    /// Syncs the node's log, advances `LASTSAVE`, and replies with this status.
    Save(&'static str),
    /// Sends the whole cluster as an RDB file, and closes the connection.
    SendRdb,
    /// Moves keys to another server.
    Migrate(Box<Migration>),
}

/// The result of a node handler: a query, or `None` if the handler has written the reply.
pub type NodeResult = CommandResult<Option<NodeQuery>>;

/// Returns a [`NodeQuery::Broadcast`] as the result of a handler.
pub(crate) fn broadcast(request: WorkerRequest, format: NodeReplyFormat) -> NodeResult {
    Ok(Some(NodeQuery::Broadcast(request, format)))
}

/// The way in which a stopping node gives up its partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShutdownMode {
    /// The node first transfers its leaderships to other nodes.
    HandOver,
    /// The node transfers nothing, so the other nodes must elect new leaders.
    Now,
}

/// A function that writes a reply from freshly collected statistics and the command's arguments.
pub type StatsFn = fn(&NodeStats, Argv<'_>, &mut Reply<'_>);

/// A request to one worker thread.
#[derive(Clone, Debug)]
pub enum WorkerRequest {
    /// Lists the connected clients.
    Clients,
    /// Closes the connections that match the filter.
    Kill(Box<ClientFilter>),
    /// Unblocks a client that is waiting for data.
    Unblock {
        /// The client's ID.
        client: u64,
        /// Whether the client receives an error instead of a timeout reply.
        by_error: bool,
    },
    /// Pauses all commands, or only those that may write, until a deadline.
    Pause {
        /// The end of the pause.
        until: Millis,
        /// Whether read-only commands continue to run.
        writes_only: bool,
    },
    /// Ends a pause.
    Unpause,
    /// Returns the thread's cached free memory to the operating system.
    ReleaseMemory,
    /// Returns the slow log.
    SlowLog,
    /// Clears the slow log.
    ResetSlowLog,
    /// Returns the latency monitor's samples.
    Spikes,
    /// Clears the latency samples of these events, or of all events if the list is empty.
    ResetSpikes(Vec<Vec<u8>>),
    /// Resets the statistics counters.
    ResetCounters,
    /// Enables or disables active expiry. Without it, an expired key is removed only on access.
    SetActiveExpiry(bool),
    /// Makes the node the partition's preferred leader. The current leader transfers leadership to
    /// it.
    SetLeader(PartitionId, NodeId),
    /// Compares all slots of the partition's replicas, if this thread leads the partition.
    Compare(PartitionId),
    /// Keeps the node's version of a diverged partition, if this thread leads the partition.
    KeepVersion(PartitionId, NodeId),
    /// Flips a bit of this key in the local replica. Only a debug build accepts the command.
    Corrupt(Vec<u8>),
    /// Takes a snapshot of every local partition.
    Snapshot,
    /// Records the time of a `SAVE`.
    Saved(Millis),
}

/// A worker thread's response.
#[derive(Clone, Debug)]
pub enum WorkerResponse {
    /// The worker's clients.
    Clients(Vec<ClientInfo>),
    /// The number of clients or events affected.
    Count(u64),
    /// The worker's slow log.
    SlowLog(Vec<SlowLogEntry>),
    /// The worker's latency events, each with its name, samples and all-time maximum in
    /// milliseconds.
    Spikes(Vec<(&'static str, Vec<Spike>, u64)>),
    /// An acknowledgement without data.
    Done,
}

/// The rule for turning the workers' responses into one reply.
#[derive(Clone, Debug)]
pub enum NodeReplyFormat {
    /// `OK`.
    Ok,
    /// The sum of the workers' counts, as an integer reply.
    Sum,
    /// `OK` if any worker closed a connection for `CLIENT KILL`, and otherwise the error
    /// `No such client`.
    Killed,
    /// One line for each client that matches the filter.
    Clients(ClientFilter),
    /// The newest slow log entries, up to this many.
    SlowLog(usize),
    /// The length of the slow log.
    SlowLogLen,
    /// The newest latency sample of each event, for `LATENCY LATEST`.
    Latest,
    /// All latency samples of the named event, for `LATENCY HISTORY`.
    History(Vec<u8>),
    /// A text graph of the named event's latency samples, for `LATENCY GRAPH`.
    Graph(Vec<u8>),
    /// A human-readable report on the latency samples, for `LATENCY DOCTOR`.
    Doctor,
}

/// A filter for clients. A client matches if it meets every condition that is set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientFilter {
    /// The client IDs, sorted.
    pub ids: Option<Vec<u64>>,
    /// The client's remote address.
    pub address: Option<Vec<u8>>,
    /// The node's local address for the connection.
    pub local_address: Option<Vec<u8>>,
    /// The authenticated user.
    pub user: Option<Vec<u8>>,
    /// The client type.
    pub of_type: Option<ClientType>,
    /// The latest time at which the client connected.
    pub connected_by: Option<Millis>,
    /// A client ID to exclude.
    pub except: Option<u64>,
}

/// A client type, as used by `CLIENT LIST` and `CLIENT KILL`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientType {
    /// A client without subscriptions.
    Normal,
    /// A client with at least one subscription.
    PubSub,
    /// A Redis master or replica link. No client ever has this type.
    Replica,
}

impl ClientType {
    fn of(info: &ClientInfo) -> ClientType {
        if info.topics.any() { ClientType::PubSub } else { ClientType::Normal }
    }

    /// Parses a type name, ignoring case.
    pub fn named(arg: &[u8]) -> Option<ClientType> {
        match arg.to_ascii_lowercase().as_slice() {
            b"normal" => Some(ClientType::Normal),
            b"pubsub" => Some(ClientType::PubSub),
            b"master" | b"primary" | b"replica" | b"slave" => Some(ClientType::Replica),
            _ => None,
        }
    }
}

impl ClientFilter {
    /// Returns whether the client matches the filter.
    pub fn matches(&self, info: &ClientInfo) -> bool {
        let is = |wanted: &Option<Vec<u8>>, have: &str| {
            wanted.as_ref().is_none_or(|wanted| wanted == have.as_bytes())
        };
        self.of_type.is_none_or(|wanted| wanted == ClientType::of(info))
            && self.ids.as_ref().is_none_or(|ids| ids.binary_search(&info.id).is_ok())
            && is(&self.address, &info.address)
            && is(&self.local_address, &info.local_address)
            && self.user.as_ref().is_none_or(|user| **user == *info.user)
            && self.connected_by.is_none_or(|latest| info.connected_at <= latest)
            && self.except != Some(info.id)
    }
}

impl NodeReplyFormat {
    /// Merges the workers' responses and writes the reply. `slow_max` is the node's slow log
    /// capacity.
    pub fn reply(
        &self,
        responses: Vec<WorkerResponse>,
        now: Millis,
        slow_max: usize,
        full_name: FullNameFn,
        reply: &mut Reply<'_>,
    ) {
        let (mut clients, mut slow, mut count) = (Vec::new(), Vec::new(), 0);
        let mut events = latency::LatencyEvents::default();
        for responses in responses {
            match responses {
                WorkerResponse::Clients(more) => clients.extend(more),
                WorkerResponse::SlowLog(more) => slow.extend(more),
                WorkerResponse::Count(more) => count += more,
                WorkerResponse::Spikes(more) => events.merge(more),
                WorkerResponse::Done => {}
            }
        }
        clients.sort_unstable_by_key(|info: &ClientInfo| info.id);
        // Sort newest first. Each worker retains up to the node's limit, so the merged log must be
        // truncated.
        slow.sort_unstable_by_key(|entry: &SlowLogEntry| std::cmp::Reverse(entry.id));
        slow.truncate(slow_max);
        match self {
            NodeReplyFormat::Ok => reply.ok(),
            NodeReplyFormat::Sum => reply.int(count as i64),
            NodeReplyFormat::Killed if count > 0 => reply.ok(),
            NodeReplyFormat::Killed => reply.error("ERR No such client"),
            NodeReplyFormat::Clients(selection) => {
                let listed = clients.iter().filter(|info| selection.matches(info));
                let list: String = listed.map(|info| info.describe(now, full_name)).collect();
                reply.verbatim("txt", list.as_bytes());
            }
            NodeReplyFormat::SlowLog(max) => {
                latency::write_slow_log(&slow[..slow.len().min(*max)], reply)
            }
            NodeReplyFormat::SlowLogLen => reply.count(slow.len()),
            NodeReplyFormat::Latest => events.latest(reply),
            NodeReplyFormat::History(event) => events.history(event, reply),
            NodeReplyFormat::Graph(event) => events.graph(event, now, reply),
            NodeReplyFormat::Doctor => events.doctor(reply),
        }
    }
}

/// A parsed `MIGRATE`.
#[derive(Clone, Default)]
pub struct Migration {
    /// The target's host name or address.
    pub host: String,
    /// The target's port.
    pub port: u16,
    /// The database on the target.
    pub database: i64,
    /// The longest time without progress on the connection, in ms.
    pub timeout_ms: u64,
    /// Whether the keys also remain here.
    pub is_copy: bool,
    /// Whether existing keys on the target are overwritten.
    pub replaces: bool,
    /// The arguments of `AUTH` on the target, if any.
    pub login: Vec<Vec<u8>>,
    /// The keys to move.
    pub keys: BTreeSet<Vec<u8>>,
}

impl fmt::Debug for Migration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The password is omitted.
        let Migration { host, port, database, timeout_ms, is_copy, replaces, login, keys } = self;
        let (login, keys) = (login.len(), keys.len());
        write!(f, "{keys} keys to {host}:{port}/{database}, {timeout_ms} ms, copy {is_copy}, ")?;
        write!(f, "replace {replaces}, {login} login arguments")
    }
}
