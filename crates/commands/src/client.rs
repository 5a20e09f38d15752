//! What a connection is, apart from its socket.

use super::acl::AclCommand;
use super::argv::Argv;
use super::connection::{HelloOptions, hello};
use super::facts::Facts;
use super::reply::Reply;
use super::spec::{self, Run, Spec};
use super::tracking::redirection;
use super::written::WrittenTables;
use quorate_base::ids::{Millis, TableIndex};
use quorate_pubsub::{TopicCounts, TrackingMode};
use std::sync::Arc;

/// A connection's state, as its own commands see and change it.
#[derive(Clone, Debug)]
pub struct Client {
    /// Counted by the node, never given twice.
    pub id: u64,
    /// The name of its user, once it is logged in.
    pub user: Option<Arc<[u8]>>,
    /// What `CLIENT SETNAME` called it; empty at first.
    pub name: String,
    /// The client library's name, from `CLIENT SETINFO`.
    pub lib_name: String,
    /// The client library's version, from `CLIENT SETINFO`.
    pub lib_ver: String,
    /// The table that `SELECT` chose.
    pub table: TableIndex,
    /// The tables that it has written to.
    pub written: WrittenTables,
    /// Whether it chose RESP3 with `HELLO`.
    pub resp3: bool,
    /// Which of its commands are answered.
    pub answers: ReplyMode,
    /// Whether it watches what all clients do.
    pub monitor: bool,
    /// How many topics it subscribes to.
    pub topics: TopicCounts,
    /// How it hears of keys that it may have copies of.
    pub tracking: TrackingMode,
    /// The client's end of the connection.
    pub address: Arc<str>,
    /// The node's end.
    pub local_address: Arc<str>,
    /// Whether it speaks TLS.
    pub is_encrypted: bool,
    /// Whether it waits for data.
    pub blocked: bool,
    /// When it connected.
    pub connected_at: Millis,
    /// When its last request came.
    pub active_at: Millis,
    /// The wall clock as a command of its own begins, in microseconds since the Unix epoch.
    pub micros: u64,
    /// Its last command.
    pub last: Option<&'static Spec>,
    /// Bytes it has sent that are not served yet.
    pub query_bytes: usize,
    /// Room for more of them.
    pub query_free: usize,
    /// The commands it has queued since `MULTI`.
    pub queued: Option<usize>,
    /// Bytes of replies that wait for it to read.
    pub output_bytes: usize,
}

/// Which of a client's commands are answered (`CLIENT REPLY`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplyMode {
    /// All.
    #[default]
    On,
    /// None.
    Off,
    /// All but the next one.
    SkipNext,
    /// All but the one that is being served.
    Skipping,
}

impl Client {
    /// A connection that has just been made.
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
            answers: ReplyMode::On,
            monitor: false,
            topics: TopicCounts::default(),
            tracking: TrackingMode::default(),
            address: address.into(),
            local_address: local_address.into(),
            is_encrypted: false,
            blocked: false,
            connected_at: now,
            active_at: now,
            micros: now.0.saturating_mul(1000),
            last: None,
            query_bytes: 0,
            query_free: 0,
            queued: None,
            output_bytes: 0,
        }
    }

    /// Becomes what a command will make of the connection, if it is about that.
    pub fn foresee(&mut self, spec: &Spec, argv: Argv<'_>, facts: &Facts) {
        if let Some(run) = spec.session() {
            run(self, facts, argv, &mut Reply::new(&mut Vec::new(), false));
        } else if let Run::Acl(AclCommand::Hello) = spec.run
            && let Ok(options) = HelloOptions::read(argv)
        {
            hello(self, options, &mut Reply::new(&mut Vec::new(), false));
        }
    }

    /// The name of its user. As in Redis, that is `default` before it has logged in.
    pub fn user_name(&self) -> &[u8] {
        self.user.as_deref().unwrap_or(b"default")
    }

    /// Forgets what the connection chose (`RESET`). Its library stays what it is.
    pub(super) fn reset(&mut self) {
        self.name.clear();
        self.table = TableIndex::default();
        self.resp3 = false;
        // What it said of the next answer holds for this one.
        if self.answers != ReplyMode::Skipping {
            self.answers = ReplyMode::On;
        }
        self.monitor = false;
    }

    /// Before a command is served: whether its answer is to be held back, as far as can be told.
    #[inline]
    pub fn begin_answer(&mut self) {
        if self.answers == ReplyMode::SkipNext {
            self.answers = ReplyMode::Skipping;
        }
    }

    /// After a command is served: whether its answer is held back.
    #[inline]
    pub fn holds_answer(&mut self) -> bool {
        match self.answers {
            ReplyMode::On | ReplyMode::SkipNext => false,
            ReplyMode::Off => true,
            ReplyMode::Skipping => {
                self.answers = ReplyMode::On;
                true
            }
        }
    }

    /// What others may know of it.
    pub fn info(&self) -> ClientInfo {
        ClientInfo {
            id: self.id,
            user: self.user.clone().unwrap_or_else(|| self.user_name().into()),
            name: self.name.clone(),
            lib_name: self.lib_name.clone(),
            lib_ver: self.lib_ver.clone(),
            table: self.table,
            resp3: self.resp3,
            monitor: self.monitor,
            topics: self.topics,
            tracking: self.tracking.clone(),
            address: self.address.clone(),
            local_address: self.local_address.clone(),
            blocked: self.blocked,
            connected_at: self.connected_at,
            active_at: self.active_at,
            last: self.last,
            query_bytes: self.query_bytes,
            query_free: self.query_free,
            queued: self.queued,
            output_bytes: self.output_bytes,
        }
    }
}

/// What a connection shows of itself to others.
#[derive(Clone, Debug)]
pub struct ClientInfo {
    /// Counted by the node, never given twice.
    pub id: u64,
    /// The name of its user.
    pub user: Arc<[u8]>,
    /// What `CLIENT SETNAME` called it.
    pub name: String,
    /// The client library's name.
    pub lib_name: String,
    /// The client library's version.
    pub lib_ver: String,
    /// The table it works on.
    pub table: TableIndex,
    /// Whether it speaks RESP3.
    pub resp3: bool,
    /// Whether it watches what all clients do.
    pub monitor: bool,
    /// How many topics it subscribes to.
    pub topics: TopicCounts,
    /// How it hears of keys that it may have copies of.
    pub tracking: TrackingMode,
    /// The client's end of the connection.
    pub address: Arc<str>,
    /// The node's end.
    pub local_address: Arc<str>,
    /// Whether it waits for data.
    pub blocked: bool,
    /// When it connected.
    pub connected_at: Millis,
    /// When its last request came.
    pub active_at: Millis,
    /// Its last command.
    pub last: Option<&'static Spec>,
    /// Bytes it has sent that are not served yet.
    pub query_bytes: usize,
    /// Room for more of them.
    pub query_free: usize,
    /// The commands it has queued since `MULTI`.
    pub queued: Option<usize>,
    /// Bytes of replies that wait for it to read.
    pub output_bytes: usize,
}

impl ClientInfo {
    /// Takes over what changes with every request.
    #[inline]
    pub fn follow(&mut self, client: &Client) {
        self.blocked = client.blocked;
        self.active_at = client.active_at;
        self.last = client.last;
        self.query_bytes = client.query_bytes;
        self.query_free = client.query_free;
        self.queued = client.queued;
        self.output_bytes = client.output_bytes;
    }

    /// What it is in the midst of, a letter each.
    fn flags(&self) -> String {
        let flags = [
            (self.monitor, 'O'),
            (self.topics.any(), 'P'),
            (self.queued.is_some(), 'x'),
            (self.blocked, 'b'),
            (self.tracking.is_on, 't'),
            (self.tracking.is_broadcast, 'B'),
        ];
        let flags: String = flags.iter().filter(|(is, _)| *is).map(|(_, flag)| *flag).collect();
        if flags.is_empty() { "N".to_owned() } else { flags }
    }

    /// Its line in `CLIENT LIST`: the fields of Redis's that a session knows.
    /// Arguments and replies have no memory here but the two buffers; redis-py insists
    /// on their fields all the same.
    pub fn describe(&self, now: Millis) -> String {
        let seconds_since = |then: Millis| now.0.saturating_sub(then.0) / 1000;
        format!(
            "id={} addr={} laddr={} name={} age={} idle={} flags={} db={} sub={} psub={} ssub={} \
             multi={} qbuf={} qbuf-free={} argv-mem=0 obl=0 oll=0 omem={} tot-mem={} cmd={} \
             user={} redir={} resp={} lib-name={} lib-ver={}\n",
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
            self.queued.map_or_else(|| "-1".into(), |count| count.to_string()),
            self.query_bytes,
            self.query_free,
            self.output_bytes,
            self.query_bytes + self.query_free + self.output_bytes,
            self.last.map_or_else(|| "NULL".into(), spec::full_name),
            String::from_utf8_lossy(&self.user),
            redirection(&self.tracking),
            if self.resp3 { 3 } else { 2 },
            self.lib_name,
            self.lib_ver,
        )
    }
}

/// What a session does after a command of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Then {
    /// Goes on.
    Continue,
    /// Forgets its queued transaction and its watched keys, and goes on.
    Reset,
    /// Closes the connection once the replies are written.
    Close,
}

/// Whether a name may stand in a line of `CLIENT LIST`: no spaces, no control characters.
pub(super) fn is_plain(name: &[u8]) -> bool {
    name.iter().all(|byte| (b'!'..=b'~').contains(byte))
}

/// A word as text; bytes that are none become question marks.
pub(super) fn text(argv: Argv<'_>, index: usize) -> String {
    String::from_utf8_lossy(argv.get(index)).into_owned()
}
