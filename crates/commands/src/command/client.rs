//! The state of a client connection, excluding its socket.

pub use super::written::WrittenTables;
use super::{FullNameFn, Spec};
use crate::argv::Argv;
use quorate_base::ids::{Millis, TableIndex};
use quorate_pubsub::{TopicCounts, TrackingMode};
use std::sync::Arc;

/// The number of client ids that each node has. All ids stay below 2^53, so JavaScript reads them
/// exactly.
pub const CLIENT_IDS_PER_NODE: u64 = 100_000_000_000;

/// Returns the id of a node's `number`th client, such as 200000000007 for the seventh of node 2.
///
/// Ids are unique in the cluster, so `CLIENT KILL ID` or `REDIRECT` with an id from another node
/// cannot hit an unrelated client.
pub fn client_id(node: quorate_base::ids::NodeId, number: u64) -> u64 {
    u64::from(node.0) * CLIENT_IDS_PER_NODE + number
}

/// The per-connection state that commands such as `SELECT` and `CLIENT` read and modify.
#[derive(Clone, Debug)]
pub struct Client {
    /// The client id, which the node assigns from a counter and never reuses.
    pub id: u64,
    /// The name of the authenticated user, or `None` before authentication.
    pub user: Option<Arc<[u8]>>,
    /// The name set by `CLIENT SETNAME`. Initially empty.
    pub name: String,
    /// The client library's name, from `CLIENT SETINFO`.
    pub lib_name: String,
    /// The client library's version, from `CLIENT SETINFO`.
    pub lib_ver: String,
    /// The table chosen by `SELECT`.
    pub table: TableIndex,
    /// The tables that the client has written to, for `WAIT` and `WAITAOF`.
    pub written: WrittenTables,
    /// Whether the client selected RESP3 with `HELLO`.
    pub resp3: bool,
    /// The reply mode set by `CLIENT REPLY`.
    pub reply_mode: ReplyMode,
    /// Whether the client is in `MONITOR` mode.
    pub monitor: bool,
    /// The number of the client's pub/sub subscriptions, by kind.
    pub topics: TopicCounts,
    /// The client-side caching options set by `CLIENT TRACKING`.
    pub tracking: TrackingMode,
    /// The remote address of the connection.
    pub address: Arc<str>,
    /// The address of the client behind a proxy, as that proxy reports it.
    pub origin: Option<Arc<str>>,
    /// The local address of the connection.
    pub local_address: Arc<str>,
    /// Whether the connection uses TLS.
    pub is_encrypted: bool,
    /// Whether the client is connected to the Sentinel port.
    pub is_sentinel: bool,
    /// Whether the client connected to the cluster port.
    pub is_cluster_mode: bool,
    /// Whether `READONLY` is in effect, so that reads on the cluster port are not redirected.
    pub is_readonly: bool,
    /// Whether the client may write although the cluster is migrating, or is being promoted.
    pub is_writable: bool,
    /// The options that `REPLCONF` has set for a later `SYNC`.
    pub sync: SyncOptions,
    /// Whether `CLIENT NO-EVICT` is on.
    pub no_evict: bool,
    /// Whether `CLIENT MAINT_NOTIFICATIONS` is on.
    pub accepts_notices: bool,
    /// Whether the client is blocked in a command such as `BLPOP`.
    pub blocked: bool,
    /// The time at which the client connected.
    pub connected_at: Millis,
    /// The time at which the last request arrived.
    pub active_at: Millis,
    /// The wall-clock time at the start of the current session-local command or `EXEC`, in
    /// microseconds since the Unix epoch. `TIME` replies with it.
    pub micros: u64,
    /// The most recent command, shown as `cmd` in `CLIENT LIST`.
    pub last: Option<&'static Spec>,
    /// The connection's resources and traffic.
    pub usage: ClientUsage,
}

/// The resources that a connection holds and the traffic that it has had, for `CLIENT LIST`.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClientUsage {
    /// The socket's file descriptor.
    pub descriptor: i32,
    /// The index of the worker thread that serves the connection.
    pub thread: u32,
    /// The number of unprocessed bytes in the input buffer.
    pub query_bytes: usize,
    /// The free space in the input buffer, in bytes.
    pub query_free: usize,
    /// The number of commands queued since `MULTI`, or `None` outside a transaction.
    pub queued: Option<usize>,
    /// The number of reply bytes that are waiting to be sent.
    pub output_bytes: usize,
    /// The size of the queued commands, in bytes.
    pub queued_bytes: usize,
    /// The number of keys under `WATCH`.
    pub watched: usize,
    /// The capacity of the buffer in which replies are assembled, in bytes.
    pub reply_capacity: usize,
    /// The most reply bytes that were written at once.
    pub reply_peak: usize,
    /// The total number of bytes received.
    pub received: u64,
    /// The total number of bytes sent or waiting to be sent.
    pub sent: u64,
    /// The total number of accepted commands.
    pub commands: u64,
    /// The total number of reads from the socket.
    pub reads: u64,
    /// The total number of groups of commands that were executed together.
    pub rounds: u64,
}

/// The `CLIENT REPLY` mode, which determines the commands that get a reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplyMode {
    /// Every command gets a reply.
    #[default]
    On,
    /// All replies are suppressed.
    Off,
    /// The current command is `CLIENT REPLY SKIP`, so the reply to the next command will be
    /// suppressed.
    SkipNext,
    /// The reply to the current command is suppressed, because the previous command was
    /// `CLIENT REPLY SKIP`.
    Skipping,
}

impl Client {
    /// Creates the state of a new connection.
    pub fn new(id: u64, address: String, local_address: String, now: Millis) -> Client {
        Client {
            id,
            user: None,
            name: String::new(),
            lib_name: String::new(),
            lib_ver: String::new(),
            table: TableIndex::default(),
            written: WrittenTables::default(),
            resp3: false,
            reply_mode: ReplyMode::On,
            monitor: false,
            topics: TopicCounts::default(),
            tracking: TrackingMode::default(),
            address: address.into(),
            origin: None,
            local_address: local_address.into(),
            is_encrypted: false,
            is_sentinel: false,
            is_cluster_mode: false,
            is_readonly: false,
            is_writable: false,
            sync: SyncOptions::default(),
            no_evict: false,
            accepts_notices: false,
            blocked: false,
            connected_at: now,
            active_at: now,
            micros: now.0.saturating_mul(1000),
            last: None,
            usage: ClientUsage::default(),
        }
    }

    /// Returns the client's address for the audit log. See [`address_via`].
    pub fn audit_address(&self) -> String {
        address_via(self.origin.as_deref(), &self.address)
    }

    /// Returns the user's name. As in Redis, this is `default` before authentication.
    pub fn user_name(&self) -> &[u8] {
        self.user.as_deref().unwrap_or(b"default")
    }

    /// Restores the default connection settings for `RESET`. The library name and version are
    /// retained.
    pub(crate) fn reset(&mut self) {
        self.name.clear();
        self.table = TableIndex::default();
        self.resp3 = false;
        // A preceding `CLIENT REPLY SKIP` still applies to the reply of `RESET` itself.
        if self.reply_mode != ReplyMode::Skipping {
            self.reply_mode = ReplyMode::On;
        }
        self.monitor = false;
        self.is_readonly = false;
        self.is_writable = false;
        self.sync = SyncOptions::default();
        self.no_evict = false;
        self.accepts_notices = false;
    }

    /// Activates a pending `CLIENT REPLY SKIP`. Call this before each command.
    #[inline]
    pub fn begin_reply(&mut self) {
        if self.reply_mode == ReplyMode::SkipNext {
            self.reply_mode = ReplyMode::Skipping;
        }
    }

    /// Returns whether the current command's reply must be suppressed, and ends an active
    /// `CLIENT REPLY SKIP`. Call this once after each command.
    #[inline]
    pub fn suppresses_reply(&mut self) -> bool {
        match self.reply_mode {
            ReplyMode::On | ReplyMode::SkipNext => false,
            ReplyMode::Off => true,
            ReplyMode::Skipping => {
                self.reply_mode = ReplyMode::On;
                true
            }
        }
    }

    /// Returns a snapshot of the state that other connections can inspect.
    pub fn info(&self) -> ClientInfo {
        ClientInfo {
            origin: self.origin.clone(),
            id: self.id,
            user: self.user.clone().unwrap_or_else(|| self.user_name().into()),
            name: self.name.clone(),
            lib_name: self.lib_name.clone(),
            lib_ver: self.lib_ver.clone(),
            table: self.table,
            resp3: self.resp3,
            monitor: self.monitor,
            is_cluster_mode: self.is_cluster_mode,
            is_readonly: self.is_readonly,
            is_writable: self.is_writable,
            no_evict: self.no_evict,
            accepts_notices: self.accepts_notices,
            topics: self.topics,
            tracking: self.tracking.clone(),
            address: self.address.clone(),
            local_address: self.local_address.clone(),
            blocked: self.blocked,
            connected_at: self.connected_at,
            active_at: self.active_at,
            last: self.last,
            usage: self.usage,
        }
    }
}

/// Describes a connection's address and the client behind it, as in `10.0.0.7:4312 via 10.0.0.2:5110`.
/// Anyone can claim to be a proxy, so the connection's own address always appears.
pub fn address_via(origin: Option<&str>, address: &str) -> String {
    origin.map_or_else(|| address.to_owned(), |origin| format!("{origin} via {address}"))
}

/// A snapshot of a connection's state, for commands such as `CLIENT LIST` and `CLIENT KILL`.
#[derive(Clone, Debug)]
pub struct ClientInfo {
    /// The client id, which the node assigns from a counter and never reuses.
    pub id: u64,
    /// The user's name.
    pub user: Arc<[u8]>,
    /// The name set by `CLIENT SETNAME`.
    pub name: String,
    /// The client library's name.
    pub lib_name: String,
    /// The client library's version.
    pub lib_ver: String,
    /// The table chosen by `SELECT`.
    pub table: TableIndex,
    /// Whether the client uses RESP3.
    pub resp3: bool,
    /// Whether the client is in `MONITOR` mode.
    pub monitor: bool,
    /// Whether the client connected to the cluster port.
    pub is_cluster_mode: bool,
    /// Whether `READONLY` is in effect.
    pub is_readonly: bool,
    /// Whether `CLUSTER WRITABLE` is in effect.
    pub is_writable: bool,
    /// Whether `CLIENT NO-EVICT` is on.
    pub no_evict: bool,
    /// Whether `CLIENT MAINT_NOTIFICATIONS` is on.
    pub accepts_notices: bool,
    /// The number of the client's pub/sub subscriptions, by kind.
    pub topics: TopicCounts,
    /// The client-side caching options set by `CLIENT TRACKING`.
    pub tracking: TrackingMode,
    /// The remote address of the connection.
    pub address: Arc<str>,
    /// The address of the client behind a proxy.
    pub origin: Option<Arc<str>>,
    /// The local address of the connection.
    pub local_address: Arc<str>,
    /// Whether the client is blocked in a command such as `BLPOP`.
    pub blocked: bool,
    /// The time at which the client connected.
    pub connected_at: Millis,
    /// The time at which the last request arrived.
    pub active_at: Millis,
    /// The most recent command, shown as `cmd` in `CLIENT LIST`.
    pub last: Option<&'static Spec>,
    /// The connection's resources and traffic.
    pub usage: ClientUsage,
}

impl ClientInfo {
    /// Updates the snapshot's fields that can change with every request from `client`. Unlike
    /// `Client::info`, this does not allocate.
    #[inline]
    pub fn refresh(&mut self, client: &Client) {
        self.blocked = client.blocked;
        self.active_at = client.active_at;
        self.last = client.last;
        self.usage = client.usage;
    }

    /// Returns the `flags` field of `CLIENT LIST`: one letter per active state, or `N` if there is
    /// none.
    fn flags(&self) -> String {
        let flags = [
            (self.monitor, 'O'),
            (self.topics.any(), 'P'),
            (self.usage.queued.is_some(), 'x'),
            (self.blocked, 'b'),
            (self.tracking.is_on, 't'),
            (self.tracking.is_broadcast, 'B'),
            (self.is_readonly, 'r'),
            (self.no_evict, 'e'),
        ];
        let flags: String = flags.iter().filter(|(is, _)| *is).map(|(_, flag)| *flag).collect();
        if flags.is_empty() { "N".to_owned() } else { flags }
    }

    /// Formats the client's line in `CLIENT LIST`, with the fields of Redis 8 and Valkey 9.
    ///
    /// `argv-mem`, `obl`, `oll` and `omem-shared` are always 0, because arguments and replies use
    /// no memory beyond the connection's own buffers. `capa` is empty, because `CLIENT CAPA` is not
    /// supported.
    pub fn describe(&self, now: Millis, full_name: FullNameFn) -> String {
        let seconds_since = |then: Millis| now.0.saturating_sub(then.0) / 1000;
        let ClientUsage {
            descriptor,
            thread,
            query_bytes,
            query_free,
            queued,
            output_bytes,
            queued_bytes,
            watched,
            reply_capacity,
            reply_peak,
            received,
            sent,
            commands,
            reads,
            rounds,
        } = self.usage;
        format!(
            "id={} addr={} laddr={} fd={descriptor} name={} age={} idle={} flags={} capa= db={} \
             sub={} psub={} ssub={} multi={} watch={watched} qbuf={query_bytes} \
             qbuf-free={query_free} argv-mem=0 multi-mem={queued_bytes} rbs={reply_capacity} \
             rbp={reply_peak} obl=0 oll=0 omem={output_bytes} omem-shared=0 \
             omem-unshared={output_bytes} tot-mem={} events={} cmd={} user={} redir={} resp={} \
             lib-name={} lib-ver={} io-thread={thread} tot-net-in={received} tot-net-out={sent} \
             tot-cmds={commands} read-events={reads} avg-pipeline-len-sum={commands} \
             avg-pipeline-len-cnt={rounds}\n",
            self.id,
            self.address,
            self.local_address,
            self.name,
            seconds_since(self.connected_at),
            seconds_since(self.active_at),
            self.flags(),
            self.table,
            self.topics.channels,
            self.topics.patterns,
            self.topics.shards,
            queued.map_or_else(|| "-1".into(), |count| count.to_string()),
            query_bytes + query_free + queued_bytes + reply_capacity + output_bytes,
            if output_bytes > 0 { "rw" } else { "r" },
            self.last.map_or_else(|| "NULL".into(), full_name),
            String::from_utf8_lossy(&self.user),
            redirection(&self.tracking),
            if self.resp3 { 3 } else { 2 },
            self.lib_name,
            self.lib_ver,
        )
    }
}

/// The action that a session takes after a session-local command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionAction {
    /// Continues with the next request.
    Continue,
    /// Discards the queued transaction and the watched keys, then continues.
    Reset,
    /// Closes the connection once the replies are written.
    Close,
}

/// Returns an argument as a string, replacing invalid UTF-8 with U+FFFD.
pub(crate) fn text(argv: Argv<'_>, index: usize) -> String {
    String::from_utf8_lossy(argv.get(index)).into_owned()
}

/// The options of a connection's `SYNC`.
#[derive(Clone, Copy, Debug, Default)]
pub struct SyncOptions {
    /// Whether the client accepts an end marker in place of the file's size.
    pub(crate) accepts_marker: bool,
    /// Whether the client expects no commands after the file.
    pub(crate) is_rdb_only: bool,
    /// Whether the file should contain only the function libraries.
    pub omits_keys: bool,
}

/// Returns the ID of the client that receives the invalidations: 0 if they are not redirected, and
/// -1 if tracking is off.
pub(crate) fn redirection(mode: &TrackingMode) -> i64 {
    match mode.is_on {
        true => mode.redirect.unwrap_or(0).cast_signed(),
        false => -1,
    }
}
