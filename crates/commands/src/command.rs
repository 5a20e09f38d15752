//! The definition of a command: its [`Spec`], and the signatures of its handlers.
//!
//! A spec holds the command's arity, key positions, flags and handler, its strategy for keys in
//! several partitions, and its `COMMAND DOCS` entry. Some types that handlers use are in
//! submodules, to avoid a dependency cycle. For example, a handler can take a [`Client`], which
//! remembers the spec of its last command.

pub mod client;
mod delegated;
pub mod node_query;
pub mod written;

use super::argv::Argv;
use super::audit::AuditFn;
use super::call::DataFn;
use super::codes;
use super::error::{CommandResult, SYNTAX};
use super::key_spec::{KeyFlags, KeySpec, Keys, NO_KEYS};
use super::properties::{
    BlockingForm, ChangeProof, ChangedKey, EventualUse, ExpiryArgument, KeyEvents,
};
use super::reply::Reply;
use super::stats::NodeStats;
use client::{Client, SessionAction};
use node_query::NodeResult;
use quorate_base::ids::TableIndex;
use quorate_batch::machine::{Answered, Scope};
use quorate_batch::{Args, OpCode};
use quorate_store::events::EventCode;
use quorate_store::number::parse_int;
use quorate_store::tables::Access;
use quorate_store::value::ValueType;
use std::ops::Range;

pub use delegated::{AclCommand, AclQuery, Callee, PubSubCall, ScriptCommand, SubscriptionQuery};

/// The specification of one command: an entry of the command table.
#[derive(Debug)]
pub struct Spec {
    /// The name in lower case. A subcommand's name does not include its container's name.
    pub name: &'static str,
    /// The number of arguments, including the command name. A negative value `-n` means at least
    /// `n`.
    pub arity: i16,
    /// The command's flag bits, such as [`WRITE`].
    pub flags: Flags,
    /// The positions of the key arguments.
    pub keys: Keys,
    /// The handler, and where it runs.
    pub run: Run,
    /// The user-facing documentation.
    pub doc: Doc,
    /// The access to each key. By default, a write updates all its keys and a read returns their
    /// data.
    pub(crate) key_specs: &'static [KeySpec],
    /// Returns the access to the key, if it depends on the options.
    pub(crate) key_flags: Option<fn(Argv<'_>) -> KeyFlags>,
    /// Lists the keys of a command that the session runs, if `keys` cannot describe them.
    pub(crate) request_keys: Option<RequestKeysFn>,
    /// Names the option through which a request reads keys that are not among its arguments.
    pub(crate) unnamed_keys: Option<fn(Argv<'_>) -> Option<&'static str>>,
    /// Returns the table that the command writes, given the selected one.
    pub(crate) other_table: Option<fn(TableIndex, Args<'_>) -> Option<TableIndex>>,
    /// The hints for proxies in `COMMAND INFO`.
    pub tips: &'static [&'static str],
    /// The keyspace event, unless it has the command's name.
    pub(crate) event: Option<EventCode>,
    /// Returns the keyspace events, if they depend on the key or the arguments.
    pub(crate) events: Option<fn(&ChangedKey<'_>) -> KeyEvents>,
    /// Returns whether a write also reads the key with this index, and so reports a miss.
    pub(crate) reads_key: fn(Args<'_>, usize) -> bool,
    /// The reply after which `CLIENT TRACKING NOLOOP` omits an invalidation.
    pub(crate) proof: ChangeProof,
    /// Returns the expiry that the command sets.
    pub(crate) expiry: fn(Args<'_>) -> Option<ExpiryArgument<'_>>,
    /// With [`GROWS_VALUES`], returns the length in bytes to which the command may extend its
    /// value.
    pub(crate) padded_len: Option<fn(Args<'_>) -> usize>,
    /// With [`SCANS_VALUES`], returns the cost in bytes. The default is the size of the values.
    pub(crate) scan_cost: ScanCostFn,
    /// The support on eventual tables.
    pub(crate) eventual: EventualUse,
    /// With [`BLOCKING`], the form of the arguments.
    pub(crate) blocking: Option<BlockingForm>,
    /// Returns the target for the audit log, if the command is recorded there.
    pub(crate) audit: Option<AuditFn>,
}

type RequestKeysFn = fn(Argv<'_>) -> Vec<&[u8]>;
pub(crate) type ScanCostFn = fn(Args<'_>, &mut dyn FnMut() -> usize) -> usize;

/// The `scan_cost` of a command that [counts its steps](quorate_base::work) instead of estimating them.
pub(crate) const COUNTED_STEPS: ScanCostFn = |args, _| args.bytes().len();

/// The defaults of the fields after `doc`. Every row ends with `..PLAIN`.
pub(crate) const PLAIN: Spec = Spec {
    name: "",
    arity: 0,
    flags: 0,
    keys: NO_KEYS,
    run: Run::Container { subcommands: &[], bare: None },
    doc: Doc { group: CommandGroup::Generic, since: "", complexity: "", summary: "", syntax: "" },
    key_specs: &[],
    key_flags: None,
    request_keys: None,
    unnamed_keys: None,
    other_table: None,
    tips: &[],
    event: None,
    events: None,
    reads_key: |_, _| false,
    proof: ChangeProof::None,
    expiry: |_| None,
    padded_len: None,
    scan_cost: |_, bytes| bytes(),
    eventual: EventualUse::Unsupported,
    blocking: None,
    audit: None,
};

/// A command's entry in `COMMAND DOCS`.
#[derive(Clone, Copy, Debug)]
pub struct Doc {
    /// The group in the command reference.
    pub group: CommandGroup,
    /// The Redis version that introduced the command.
    pub since: &'static str,
    /// The time complexity.
    pub complexity: &'static str,
    /// A one-sentence description.
    pub summary: &'static str,
    /// The syntax of the arguments after the command name.
    pub syntax: &'static str,
}

/// Defines `doc(since, complexity, summary, syntax)`, which returns a [`Doc`] in the given group.
macro_rules! doc_of_group {
    ($($group:tt)+) => {
        const fn doc(
            since: &'static str,
            complexity: &'static str,
            summary: &'static str,
            syntax: &'static str,
        ) -> $crate::command::Doc {
            let group = $crate::command::CommandGroup::$($group)+;
            $crate::command::Doc { group, since, complexity, summary, syntax }
        }
    };
}
pub(super) use doc_of_group;

/// A set of command flags. `COMMAND` reports only the ones in [`FLAG_NAMES`].
pub type Flags = u64;

/// The command may modify data.
pub const WRITE: Flags = 1 << 0;
/// The command only reads data.
pub const READONLY: Flags = 1 << 1;
/// The command may allocate memory, so it is rejected when memory is full.
pub const DENYOOM: Flags = 1 << 2;
/// The command is administrative.
pub const ADMIN: Flags = 1 << 3;
/// The command is not allowed in scripts.
pub const NOSCRIPT: Flags = 1 << 4;
/// The command is allowed before the node is ready, unless it accesses data. Other commands receive
/// a `-LOADING` error.
pub const LOADING: Flags = 1 << 5;
/// Redis allows the command on a replica with stale data. Quorate only reports this flag in
/// `COMMAND`.
pub(crate) const STALE: Flags = 1 << 6;
/// The command takes constant or logarithmic time. This selects the ACL category `@fast` and the
/// latency event `fast-command`.
pub const FAST: Flags = 1 << 7;
/// The command is allowed before authentication.
pub const NO_AUTH: Flags = 1 << 8;
/// Redis allows the command while a script has exceeded its time limit. Quorate only reports this
/// flag in `COMMAND`.
pub(crate) const ALLOW_BUSY: Flags = 1 << 9;
/// The command is not allowed in a `MULTI` transaction.
pub const NO_MULTI: Flags = 1 << 10;
/// Adds a command without [`ADMIN`] to the ACL category `@dangerous`.
pub(crate) const DANGEROUS: Flags = 1 << 11;
/// Adds a command outside the generic group to the ACL category `@keyspace`.
pub(crate) const KEYSPACE: Flags = 1 << 12;
/// Adds a command outside the connection group to the ACL category `@connection`.
pub(crate) const CONNECTION: Flags = 1 << 13;

/// Adds a command without [`ADMIN`] to the ACL categories `@admin` and `@dangerous`.
pub(crate) const ADMINISTRATION: Flags = 1 << 14;
/// Adds a command to the ACL category `@scripting`.
pub const SCRIPTING: Flags = 1 << 15;
/// Puts a command in the ACL categories `@list`, `@set` and `@sortedset` instead of `@keyspace`.
pub(crate) const SORTS: Flags = 1 << 16;
/// The key positions depend on the other arguments, as with `numkeys` in `LMPOP`. `COMMAND` reports
/// this as `movablekeys`.
pub(crate) const MOVABLE_KEYS: Flags = 1 << 17;
/// The command is excluded from the slow log.
pub(crate) const SKIP_SLOWLOG: Flags = 1 << 18;

/// The reply may be as large as the values of the command's keys.
pub(crate) const RETURNS_VALUES: Flags = 1 << 19;
/// The command may grow a value by more than the size of its arguments, as `SETRANGE` does, so its
/// growth is measured before it is logged.
pub(crate) const GROWS_VALUES: Flags = 1 << 20;

/// The command may scan the whole values of its keys, even if its reply is short. Their size counts
/// towards a transaction's cost limit.
pub(crate) const SCANS_VALUES: Flags = 1 << 21;

/// The command may block until data arrives.
pub const BLOCKING: Flags = 1 << 22;
/// The command belongs to pub/sub.
pub(crate) const PUBSUB: Flags = 1 << 23;
/// `COMMAND` reports `skip_monitor`, which Redis sets on commands that it sends to `MONITOR`
/// clients before they run.
pub(crate) const SKIP_MONITOR: Flags = 1 << 24;
/// The command may be called without keys.
pub(crate) const NO_MANDATORY_KEYS: Flags = 1 << 25;
/// Only the cluster port accepts the command.
pub const CLUSTER_MODE: Flags = 1 << 26;
/// The command moves an element between keys. Unlike Redis, a full node accepts it, so that a queue
/// can drain.
pub(crate) const MOVES_ELEMENT: Flags = 1 << 27;
/// The write may copy much of a large value, although its arguments and reply are short.
pub(crate) const COPIES_VALUE: Flags = 1 << 28;
/// The command needs memory in another table, although Redis does not flag it as `DENYOOM`.
pub(crate) const MOVES_VALUE: Flags = 1 << 29;

/// The command depends on the block size of streams: see
/// [`with_block_size`](crate::with_block_size).
pub const STREAM_BLOCKS: Flags = 1 << 30;
/// The command gives a key another name or table. Its `new` event precedes all others.
pub(crate) const RENAMES: Flags = 1 << 31;
/// The command deletes its second key before writing it, so that key always counts as new.
pub(crate) const RECREATES: Flags = 1 << 32;
/// The destination's event precedes the source's, even if both are the same key.
pub(crate) const PUSHES_FIRST: Flags = 1 << 33;
/// A key that is named twice gets two events.
pub(crate) const REPEATS_EVENTS: Flags = 1 << 34;
/// The command emits `new` even if an expiry in the past deletes the key at once.
pub(crate) const ALWAYS_CREATES: Flags = 1 << 35;
/// The events depend on how the numbers of a stream's entries and consumers change.
pub(crate) const STREAM_EVENTS: Flags = 1 << 36;
/// The reply depends on the time, as that of `TTL` does.
pub(crate) const READS_CLOCK: Flags = 1 << 37;
/// The command counts as a write for `CLIENT PAUSE` and read-only scripts, as in Redis.
pub(crate) const MAY_REPLICATE: Flags = 1 << 38;
/// The command ends the connection's state, so `MULTI` does not queue it.
pub(crate) const ENDS_STATE: Flags = 1 << 39;
/// The command cancels all subscriptions, and keeps the connection open.
pub const RESETS: Flags = 1 << 40;
/// Clients use the command to test a connection, even a subscribed one.
pub const PROBES: Flags = 1 << 41;
/// The first argument becomes the table of the following commands.
pub const SELECTS_TABLE: Flags = 1 << 42;
/// The command decides whether the reads that follow it are tracked.
pub(crate) const SETS_CACHING: Flags = 1 << 43;
/// A script runs the command itself, although it is administrative or belongs to the session.
pub const IN_SCRIPT: Flags = 1 << 44;
/// The command marks one point in a log, which the replicas of an eventual table do not share.
pub(crate) const NEEDS_ORDER: Flags = 1 << 45;
/// The command reads no keys, only facts about them. It is not in the ACL category `@read`.
pub(crate) const DESCRIBES: Flags = 1 << 46;
/// The command reads all tables, except any that follow its `SKIP` argument.
pub(crate) const EXPORTS: Flags = 1 << 47;
/// The session accesses partitions for the command, although it is not a data command.
pub(crate) const REACHES_DATA: Flags = 1 << 48;
/// The reply is a slot map, which a node that is cut off must not hand out.
pub const SHOWS_SLOTS: Flags = 1 << 49;
/// The Sentinel port accepts the command too.
pub(crate) const SENTINEL: Flags = 1 << 50;
/// The reply counts the keys of all partitions. A cluster client expects only its node's share.
pub const COUNTS_KEYS: Flags = 1 << 51;
/// The command leaves a pending `CLIENT CACHING` for the next one.
pub const KEEPS_CACHING: Flags = 1 << 52;
/// The command only sets or uses the state of its connection, as `MULTI` and `WAIT` do.
pub const CONNECTION_STATE: Flags = 1 << 53;
/// The command can have several replies, as `SUBSCRIBE` and `MONITOR` do.
pub const MANY_REPLIES: Flags = 1 << 54;
/// The reply may name keys that the user's patterns exclude. For example, a script can call `SCAN`,
/// and the channel of a keyspace notification contains its key.
pub const NAMES_KEYS: Flags = 1 << 55;

/// The flags that `COMMAND` reports, in reply order.
const FLAG_NAMES: [(Flags, &str); 17] = [
    (WRITE, "write"),
    (READONLY, "readonly"),
    (DENYOOM, "denyoom"),
    (ADMIN, "admin"),
    (PUBSUB, "pubsub"),
    (NOSCRIPT, "noscript"),
    (BLOCKING, "blocking"),
    (LOADING, "loading"),
    (STALE, "stale"),
    (SKIP_MONITOR, "skip_monitor"),
    (SKIP_SLOWLOG, "skip_slowlog"),
    (FAST, "fast"),
    (NO_AUTH, "no_auth"),
    (NO_MANDATORY_KEYS, "no_mandatory_keys"),
    (ALLOW_BUSY, "allow_busy"),
    (NO_MULTI, "no_multi"),
    (MOVABLE_KEYS, "movablekeys"),
];

/// A group of commands in the command reference.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandGroup {
    /// Keys of any type.
    Generic,
    /// The values of one type.
    Type(ValueType),
    /// Strings as arrays of bits.
    Bitmap,
    /// HyperLogLogs, which are strings.
    HyperLogLog,
    /// Geospatial indexes, which are stored as sorted sets.
    Geo,
    /// Indexes over hashes and JSON documents.
    Search,
    /// Connection management.
    Connection,
    /// Server management.
    Server,
    /// `MULTI` and related commands.
    Transactions,
    /// Cluster management.
    Cluster,
    /// Publish and subscribe.
    PubSub,
    /// Scripts and functions.
    Scripting,
}

impl CommandGroup {
    /// Returns whether the group's commands operate on a type other than strings.
    #[inline]
    pub(crate) const fn is_collection(self) -> bool {
        match self {
            CommandGroup::Type(kind) => !matches!(kind, ValueType::String),
            group => matches!(group, CommandGroup::Geo),
        }
    }

    /// Returns the group's name in `COMMAND DOCS`.
    pub fn name(self) -> &'static str {
        match self {
            CommandGroup::Generic => "generic",
            CommandGroup::Type(kind) => kind.info().group,
            CommandGroup::Bitmap => "bitmap",
            CommandGroup::HyperLogLog => "hyperloglog",
            CommandGroup::Geo => "geo",
            CommandGroup::Search => "search",
            CommandGroup::Connection => "connection",
            CommandGroup::Server => "server",
            CommandGroup::Transactions => "transactions",
            CommandGroup::Cluster => "cluster",
            CommandGroup::PubSub => "pubsub",
            CommandGroup::Scripting => "scripting",
        }
    }
}

/// Returns the indexes of the keys that follow the `numkeys` argument at index `at`. The range is
/// empty if `numkeys` is not a valid count or exceeds the number of remaining arguments.
///
/// The spec of such a command has [`MOVABLE_KEYS`], and lists its keys through a [`VisitKeysFn`].
pub(super) fn counted_keys(args: Args<'_>, at: usize) -> Range<usize> {
    let number = if at < args.len() { parse_int(args.get(at)) } else { None };
    let number = number.and_then(|number| usize::try_from(number).ok());
    match number.filter(|&number| number < args.len() - at) {
        Some(number) => at + 1..at + 1 + number,
        None => 0..0,
    }
}

/// The lookups of the command table. The table refers to all handlers, so a handler that needs the
/// table receives it in its call.
pub(crate) struct CommandTable {
    pub all: &'static [&'static Spec],
    pub lookup: fn(&[u8]) -> Option<&'static Spec>,
    pub find: fn(Argv<'_>) -> Option<&'static Spec>,
    pub full_name: FullNameFn,
}

/// The type of [`full_name`](crate::spec::full_name).
pub type FullNameFn = fn(&Spec) -> String;

/// The context of a [`SessionFn`].
pub struct SessionCall<'a> {
    pub(crate) client: &'a mut Client,
    pub(crate) stats: &'a NodeStats,
    pub(crate) argv: Argv<'a>,
    pub(crate) commands: &'static CommandTable,
    /// The session's next action, which is `Continue` unless the handler changes it.
    pub(crate) action: &'a mut SessionAction,
}

/// A handler that runs in the session. It must not fail once it has begun its reply.
pub type SessionFn = fn(SessionCall<'_>, &mut Reply<'_>) -> CommandResult;

/// The context of a [`NodeFn`].
pub struct NodeCall<'a> {
    pub(crate) client: &'a Client,
    pub(crate) stats: &'a NodeStats,
    pub(crate) argv: Argv<'a>,
}

/// A handler that runs in the session and returns a node-wide query.
pub type NodeFn = fn(NodeCall<'_>, &mut Reply<'_>) -> NodeResult;

/// A command's handler, and where it runs.
#[derive(Debug)]
pub enum Run {
    /// Runs in the partitions that hold the command's keys.
    Data(Data),
    /// Runs in the session, without access to data.
    Session(SessionFn),
    /// Runs in the session and changes the state of its transaction.
    Control(Control),
    /// Runs in the session, which queries all worker threads of the node.
    Node(NodeFn),
    /// Runs in the session, using the subscription table of its worker thread.
    PubSub(PubSubCall),
    /// Runs in the session, which looks up scripts and dispatches them.
    Script(ScriptCommand),
    /// Runs in the session, using the cluster's ACL users.
    Acl(AclCommand),
    /// A container such as `CONFIG`, whose first argument names a subcommand.
    Container {
        /// The specs of the subcommands.
        subcommands: &'static [Spec],
        /// The handler for a call without a subcommand, if the container allows that.
        bare: Option<SessionFn>,
    },
}

/// A command that controls the connection's transaction.
#[derive(Clone, Copy, Debug)]
pub enum Control {
    /// Starts queuing commands.
    Multi,
    /// Executes the queued commands.
    Exec,
    /// Discards the queued commands.
    Discard,
    /// Makes the next transaction conditional on keys. The operation reads their versions.
    Watch(Data),
    /// Stops watching all keys. The operation releases the watches in their partitions.
    Unwatch(Data),
}

/// The execution details of a command that accesses data.
#[derive(Clone, Copy, Debug)]
pub struct Data {
    /// The opcode in batches and logs. An opcode must never change or be reused.
    pub code: OpCode,
    /// The handler that runs the command within one partition.
    pub run: DataFn,
    /// The strategy for keys in several partitions.
    pub split: Split,
    /// A function that lists the command's keys, if the spec's key positions cannot describe them
    /// all.
    pub visit_keys: Option<VisitKeysFn>,
    /// A two-step form of a [`Split::Gather`] command that avoids transferring whole values. It is
    /// used only if the keys are in several partitions.
    pub steps: Option<&'static Steps>,
}

/// The two-step form of a cross-partition command that needs only a small part of each value.
///
/// The first step locks the keys and runs a read query on each. The second step decides from the
/// results which operations each partition runs. For example, `LMOVE` reads one element, then pops
/// it from the source and pushes it to the destination.
#[derive(Debug)]
pub struct Steps {
    /// Emits the queries, each a key and a read-only operation. If it emits none, as for invalid
    /// arguments or a large `COUNT`, the coordinator runs the command on whole values instead.
    pub query: QueryFn,
    /// Writes the reply from the query results, and emits the follow-up operations. The results may
    /// include errors, which this function must handle.
    pub conclude: ConcludeFn,
}

/// A function that emits a command's queries, each as a key, an opcode and arguments.
pub type QueryFn = fn(Args<'_>, &mut EmitQuery<'_>);

/// The callback that receives each query: its key, operation and arguments.
pub type EmitQuery<'a> = dyn FnMut(&[u8], OpCode, &[&[u8]]) + 'a;

/// A function that takes a command's arguments and its query results, ordered by partition, and
/// writes the reply. It emits each follow-up operation with the index of the query whose key the
/// operation targets.
pub type ConcludeFn = fn(Args<'_>, &[Answered<'_>], &mut Reply<'_>, &mut EmitFollowUp<'_>);

/// The callback that receives each follow-up: the index of its query, its operation and arguments.
pub type EmitFollowUp<'a> = dyn FnMut(usize, OpCode, &[&[u8]]) + 'a;

/// A function that visits every key of an operation, with the key's table. The first parameter is
/// the selected table.
pub type VisitKeysFn = fn(TableIndex, Args<'_>, &mut dyn FnMut(TableIndex, &[u8]));

/// The strategy for running a command that may involve several partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Split {
    /// The command has one key, so it is never split.
    Single,
    /// Like [`Split::Single`], but planning must check the quorum that the command requests.
    Quorum,
    /// The command becomes one operation per key, with the arguments up to the next key and any
    /// that follow all keys. The replies are merged.
    PerKey(Merge),
    /// The result depends on all keys together. The keys are locked and read in their partitions,
    /// and the command is evaluated on the coordinator.
    Gather,
    /// The keys follow the `STREAMS` keyword, and each has a matching ID after the key list. The
    /// command becomes one operation per key, and the replies are concatenated. If one operation
    /// fails, none writes.
    Streams,
    /// The command scans the partitions in order, from the slot encoded in its cursor.
    Scan,
    /// The command has no keys and no cursor, like `KEYS` and `RANDOMKEY`. It visits the partitions
    /// in turn, in steps of bounded work.
    Iterate,
    /// The command has no keys, and [reads the indexes](crate::search::answer) of a table's partitions.
    Search,
    /// The command has no keys and goes to the partition that owns the slot in `argv[2]`.
    Slot,
    /// The command has no keys and goes to the partition numbered in `argv[2]`. It is not ordered
    /// with respect to operations on that partition's keys.
    Partition,
    /// The command has no keys and goes to every partition of a set of tables.
    AllPartitions {
        /// The set of tables.
        over: TableScope,
        /// The rule for merging the replies.
        merge: Merge,
        /// Whether the partitions are locked and run the command atomically. Otherwise each runs it
        /// independently.
        locked: bool,
    },
}

/// The tables whose partitions receive a keyless command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TableScope {
    /// The connection's selected table.
    Table,
    /// All tables.
    AllTables,
    /// All tables except those listed after the command's `SKIP` argument.
    AllButSkipped,
    /// The two tables named in the arguments, as in `SWAPDB`.
    Two,
}

/// The rule for merging the replies of a split command into one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Merge {
    /// Concatenates one-element arrays in key order, as for `MGET`.
    Array,
    /// Adds up integer replies.
    Sum,
    /// Returns the first reply. Used when there is only one, or all are identical, like the `OK`s
    /// of `MSET`.
    Status,
    /// Returns the last reply. Used when the earlier operations are only guards, as in a blocked
    /// client's pop.
    Last,
    /// Concatenates replies that are nil or hold one stream, as an array or a map. Returns nil if
    /// all are nil.
    Streams,
    /// Like `Status`, but if a partition has changed an index, ignores the errors of partitions that needed no change.
    /// The partitions disagree about an index only after
    /// one has lost its data, and a command that repairs that must not report a failure.
    AnySuccess,
}

/// Returns the [`Run`] of a command that accesses data.
pub(super) const fn data(code: OpCode, run: DataFn, split: Split) -> Run {
    Run::Data(Data { code, run, split, visit_keys: None, steps: None })
}

/// Like [`data`], for a command whose key positions do not describe all its keys.
pub(super) const fn data_with_keys(
    code: OpCode,
    run: DataFn,
    split: Split,
    reach: VisitKeysFn,
) -> Run {
    Run::Data(Data { code, run, split, visit_keys: Some(reach), steps: None })
}

/// Adds [`Steps`] to a command, for use when its keys are in several partitions.
pub(super) const fn in_steps(run: Run, steps: &'static Steps) -> Run {
    match run {
        Run::Data(data) => Run::Data(Data { steps: Some(steps), ..data }),
        other => other,
    }
}

/// Visits the keys that follow the `numkeys` argument at the zero-based index `AT`. Visits none if
/// `numkeys` is invalid.
pub(super) fn counted<const AT: usize>(
    table: TableIndex,
    args: Args<'_>,
    visit: &mut dyn FnMut(TableIndex, &[u8]),
) {
    counted_keys(args, AT).for_each(|at| visit(table, args.get(at)));
}

/// Like [`counted`], for a command whose first argument is a destination key.
pub(super) fn counted_after_destination(
    table: TableIndex,
    args: Args<'_>,
    visit: &mut dyn FnMut(TableIndex, &[u8]),
) {
    visit(table, args.get(0));
    counted::<1>(table, args, visit);
}

impl Spec {
    /// Returns whether the audit log may record the command.
    #[inline]
    pub fn is_audited(&self) -> bool {
        self.audit.is_some()
    }

    /// Returns whether the command has any of these flags.
    #[inline]
    pub const fn has(&self, flags: Flags) -> bool {
        self.flags & flags != 0
    }

    /// Returns whether only nodes send this operation. Its name is then in parentheses.
    pub const fn is_internal(&self) -> bool {
        matches!(self.name.as_bytes(), [b'(', ..])
    }

    /// Returns whether the command may access a table other than the selected one, or the catalog.
    pub fn reaches_other_tables(&self) -> bool {
        match self.run {
            Run::Data(_) => {
                self.scope() == Scope::Partition || self.has(ADMIN) || self.other_table.is_some()
            }
            Run::Script(_) => true,
            Run::Acl(command) => {
                matches!(command, AclCommand::SetUser | AclCommand::DeleteUsers | AclCommand::Load)
            }
            _ => self.is_exec() || self.has(REACHES_DATA),
        }
    }

    /// Returns whether a command on keys may write a table other than the selected one.
    pub fn writes_other_tables(&self) -> bool {
        self.data().is_some() && self.has(WRITE) && self.reaches_other_tables()
    }

    /// Returns the tables of a keyless command that goes to all their partitions.
    pub(crate) fn table_scope(&self) -> Option<TableScope> {
        let Split::AllPartitions { over, .. } = self.data()?.split else { return None };
        Some(over)
    }

    /// Returns whether the command adds data, so that a full table rejects it. A subscription does
    /// not, because it counts towards the memory of the clients.
    #[inline]
    pub const fn adds_data(&self) -> bool {
        self.flags & (DENYOOM | MOVES_ELEMENT | PUBSUB) == DENYOOM
    }

    /// Returns whether the arity allows `len` arguments, including the command name.
    #[inline]
    pub fn accepts_arity(&self, len: usize) -> bool {
        let arity = usize::from(self.arity.unsigned_abs());
        if self.arity < 0 { len >= arity } else { len == arity }
    }

    /// Returns false if the command takes key-value pairs and a request of `len` arguments has an
    /// incomplete pair. Redis checks this only at execution, so `MULTI` queues an `MSET` with a
    /// missing value.
    #[inline]
    pub(crate) fn has_complete_pairs(&self, len: usize) -> bool {
        self.keys.step <= 1
            || len.saturating_sub(self.keys.first as usize).is_multiple_of(self.keys.step as usize)
    }

    /// Returns `Access::Write` if the command has the `WRITE` flag, and `Access::Read` otherwise.
    #[inline]
    pub fn access(&self) -> Access {
        if self.flags & WRITE != 0 { Access::Write } else { Access::Read }
    }

    /// Returns how much of a partition the command accesses: only its keys, the whole partition
    /// under a lock (`FLUSHDB`), or the whole partition as an unlocked read (`DBSIZE`, `SCAN`).
    #[inline]
    pub fn scope(&self) -> Scope {
        match &self.run {
            Run::Data(Data { split: Split::AllPartitions { locked: true, .. }, .. }) => {
                Scope::Partition
            }
            Run::Data(Data {
                split:
                    Split::AllPartitions { locked: false, .. }
                    | Split::Scan
                    | Split::Iterate
                    | Split::Search
                    | Split::Slot,
                ..
            }) => Scope::PartitionRead,
            _ => Scope::Keys,
        }
    }

    /// Returns the execution details of a data command or of `WATCH`, and `None` for any other
    /// command.
    #[inline]
    pub const fn data(&self) -> Option<Data> {
        match self.run {
            Run::Data(data) | Run::Control(Control::Watch(data)) => Some(data),
            _ => None,
        }
    }

    /// Returns the operation that the command sends to partitions, if any. Unlike [`Spec::data`],
    /// this includes `UNWATCH`.
    pub const fn operation(&self) -> Option<Data> {
        match self.run {
            Run::Control(Control::Unwatch(data)) => Some(data),
            _ => self.data(),
        }
    }

    /// Returns the opcode of the read-only variant of `GEORADIUS` or `GEORADIUSBYMEMBER`, and
    /// `None` for other commands. A call without a destination key uses that variant, so that it
    /// need not be logged.
    pub fn read_only_code(&self) -> Option<OpCode> {
        match self.data()?.code {
            codes::GEORADIUS => Some(codes::GEORADIUS_RO),
            codes::GEORADIUSBYMEMBER => Some(codes::GEORADIUSBYMEMBER_RO),
            _ => None,
        }
    }

    /// Returns the subcommands, which are empty unless the command is a container.
    pub fn subcommands(&self) -> &'static [Spec] {
        match self.run {
            Run::Container { subcommands, .. } => subcommands,
            _ => &[],
        }
    }

    /// Returns the handler if the command runs entirely in the session.
    #[inline]
    pub fn session(&self) -> Option<SessionFn> {
        match self.run {
            Run::Session(run) => Some(run),
            Run::Container { bare, .. } => bare,
            Run::Data(_)
            | Run::Control(_)
            | Run::Node(_)
            | Run::PubSub(_)
            | Run::Script(_)
            | Run::Acl(_) => None,
        }
    }

    /// Returns whether the command is `QUIT` or `RESET`. Both end the connection's current state,
    /// so `MULTI` does not queue them.
    pub fn is_quit_or_reset(&self) -> bool {
        self.has(ENDS_STATE)
    }

    /// Returns how the first argument identifies the script, if the command calls one.
    #[inline]
    pub fn callee(&self) -> Option<Callee> {
        match self.run {
            Run::Script(ScriptCommand::Call(callee)) => Some(callee),
            _ => None,
        }
    }

    /// Returns whether the command writes, or calls a script that may write. As in Redis,
    /// publishing a message and `PFCOUNT` count as writes. `CLIENT PAUSE WRITE` holds these
    /// commands, and read-only scripts reject them.
    pub fn may_write(&self) -> bool {
        self.flags & WRITE != 0
            || self.callee().is_some() && self.flags & READONLY == 0
            || self.has(MAY_REPLICATE)
    }

    /// Returns whether the command is `EXEC`.
    pub fn is_exec(&self) -> bool {
        matches!(self.run, Run::Control(Control::Exec))
    }

    /// Returns whether the command is `UNWATCH`, which has no effect inside a transaction.
    pub fn is_unwatch(&self) -> bool {
        matches!(self.run, Run::Control(Control::Unwatch(_)))
    }

    /// Returns the flag names that `COMMAND` reports.
    pub(crate) fn flag_names(&self) -> impl Iterator<Item = &'static str> {
        let flags = self.flags;
        FLAG_NAMES.iter().filter(move |(flag, _)| flags & flag != 0).map(|(_, name)| *name)
    }

    /// Returns the ACL categories that `COMMAND` reports.
    pub fn categories(&self) -> impl Iterator<Item = &'static str> {
        let has = |flag| self.flags & flag != 0;
        // A container without its own handler is only in `@fast` or `@slow`.
        let works = !matches!(self.run, Run::Container { bare: None, .. });
        let group = |group| works && self.doc.group == group;
        let keyspace = group(CommandGroup::Generic) && !has(SORTS) || has(KEYSPACE);
        // Permission to read or write keys must not grant permission to back up or inspect the
        // cluster.
        let of_keys = !group(CommandGroup::Cluster);
        let first = [
            (keyspace, "@keyspace"),
            (has(READONLY) && !has(SCRIPTING | DESCRIBES) && of_keys, "@read"),
            (has(WRITE) && of_keys, "@write"),
        ];
        let sorted = [ValueType::Set, ValueType::SortedSet, ValueType::List];
        let sorted = sorted.map(|kind| (has(SORTS), kind.info().category));
        let own = match self.doc.group {
            CommandGroup::Type(kind) => Some((works, kind.info().category)),
            _ => None,
        };
        let rest = [
            (group(CommandGroup::Bitmap), "@bitmap"),
            (group(CommandGroup::HyperLogLog), "@hyperloglog"),
            (group(CommandGroup::Geo), "@geo"),
            (group(CommandGroup::Search), "@search"),
            (has(PUBSUB), "@pubsub"),
            (has(ADMIN) || has(ADMINISTRATION), "@admin"),
            (has(FAST), "@fast"),
            (!has(FAST), "@slow"),
            (has(ADMIN) || has(ADMINISTRATION) || has(DANGEROUS), "@dangerous"),
            (group(CommandGroup::Connection) || has(CONNECTION), "@connection"),
            (group(CommandGroup::Transactions), "@transaction"),
            (has(SCRIPTING), "@scripting"),
            (has(BLOCKING), "@blocking"),
        ];
        let all = first.into_iter().chain(sorted).chain(own).chain(rest);
        all.filter(|(within, _)| *within).map(|(_, name)| name)
    }
}

pub(super) const fn same(a: &[u8], b: &[u8]) -> bool {
    if a.len() != b.len() {
        return false;
    }
    let mut at = 0;
    while at < a.len() {
        if a[at] != b[at] {
            return false;
        }
        at += 1;
    }
    true
}

/// Handles the `HELP` subcommand of a container, from the documentation of its subcommands.
pub(super) fn help(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let container = (call.commands.lookup)(call.argv.name()).ok_or(SYNTAX)?;
    let name = container.name.to_ascii_uppercase();
    reply.array(1 + container.subcommands().len() * 2);
    reply.simple(&format!("{name} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"));
    for sub in container.subcommands() {
        let line = format!("{} {}", sub.name.to_ascii_uppercase(), sub.doc.syntax);
        reply.simple(line.trim_end());
        reply.simple(&format!("    {}", sub.doc.summary));
    }
    Ok(())
}
