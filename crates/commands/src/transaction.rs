//! A connection's state for `MULTI` and `WATCH`.
//!
//! Between `MULTI` and `EXEC`, the session adds commands to a [`Queue`]. As in Redis, a command's
//! arguments are not parsed before `EXEC`. The `scripting` crate then turns the queue into a
//! program, which also checks the [`WatchedKeys`].

use super::argv::{Argv, ArgvBuf, table_index};
use super::audit::AuditedAction;
use super::codes;
use super::command::client::Client;
use super::command::{CommandGroup, Control, NO_MULTI, Run, SELECTS_TABLE, SETS_CACHING, Spec};
use super::error::{CommandError, CommandResult, refusal_text};
use super::plan::{Plan, plan};
use super::reply::Reply;
use super::routing::RoutingContext;
use super::spec::{full_name, lookup};
use super::stats::NodeStats;
use super::tracking::visit_keys_read;
use super::{eventual, session, workspace};
use quorate_base::ids::{PartitionId, TableIndex};
use quorate_batch::machine::Scope;
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, OpCode, OpHead};
use quorate_store::tables::{Access, KeyHasher};
use quorate_txn::protocol::Watched;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// The most keys that a client may watch. `EXEC` checks all of them without yielding.
const CLIENT_WATCHED_MAX: usize = 1 << 14;

/// The memory of one watch in bytes, without its key.
const WATCH_BYTES: usize = 192;

/// The keys that a client watches.
#[derive(Debug, Default)]
pub struct WatchedKeys {
    /// Each key's partition, and the version that the partition returned.
    keys: BTreeMap<(TableIndex, Vec<u8>), (PartitionId, u64)>,
    bytes: usize,
    /// The revision of the cluster map when the first key was watched.
    revision: u64,
    pending: Option<Box<PendingWatch>>,
    /// Whether the client has watched keys through another node, whose versions are lost.
    pub is_lost: bool,
}

/// A `WATCH` whose versions have been requested.
#[derive(Debug)]
struct PendingWatch {
    /// The command's position among the commands in flight.
    position: usize,
    table: TableIndex,
    /// Each key with its partition, in ascending order.
    keys: Vec<(Vec<u8>, PartitionId)>,
}

impl WatchedKeys {
    /// Returns the bytes for which the client is charged. The clients of all `nodes` can watch keys
    /// of the same leader, so each watch counts that many times.
    pub fn memory(&self, nodes: usize) -> usize {
        self.bytes + self.keys.len() * WATCH_BYTES * nodes
    }

    /// Returns whether no key is watched, or about to be.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && !self.is_pending() && !self.is_lost
    }

    /// Returns the number of watched keys.
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Returns a copy of a `WATCH` request without duplicates and without the keys that are already
    /// watched, which keep their original versions.
    ///
    /// # Errors
    /// Returns the error reply if the new keys would exceed the client's watch limits.
    pub fn unwatched(&self, argv: Argv<'_>, table: TableIndex) -> CommandResult<ArgvBuf> {
        let keys: BTreeSet<&[u8]> = argv.from(1).collect();
        let is_new = |key: &&[u8]| !self.keys.contains_key(&(table, key.to_vec()));
        let new: Vec<&[u8]> = keys.into_iter().filter(is_new).collect();
        if self.keys.len() + new.len() > CLIENT_WATCHED_MAX {
            return Err(format!("ERR a client can watch at most {CLIENT_WATCHED_MAX} keys").into());
        }
        Ok(std::iter::once(argv.name()).chain(new).collect())
    }

    /// Records a watched key with its partition and version.
    pub fn watch(&mut self, table: TableIndex, key: &[u8], partition: PartitionId, version: u64) {
        self.bytes += key.len();
        self.keys.insert((table, key.to_vec()), (partition, version));
    }

    /// Records that the command at `position` requests the versions of `argv`, which is a result of
    /// [`WatchedKeys::unwatched`]. `revision` is that of the cluster map.
    pub fn begin(
        &mut self,
        position: usize,
        argv: Argv<'_>,
        place: &RoutingContext<'_>,
        revision: u64,
    ) {
        if self.keys.is_empty() {
            self.revision = revision;
        }
        let keys = argv.from(1).map(|key| (key.to_vec(), place.partition_of(key))).collect();
        self.pending = Some(Box::new(PendingWatch { position, table: place.table, keys }));
    }

    /// Returns whether a `WATCH` is waiting for its versions.
    #[inline]
    pub fn is_pending(&self) -> bool {
        self.pending.is_some()
    }

    /// Returns whether a request may be sent together with the pending `WATCH`, as in `WATCH a b`
    /// and `MGET a b`.
    ///
    /// A read that overtook the `WATCH` could miss a change that `EXEC` does not notice either. The
    /// read must therefore have exactly the same keys. `GET c` could go to another node, and
    /// `GET a` could run while the `WATCH` waits for a lock on `b`.
    pub fn may_accompany(&self, argv: Argv<'_>) -> bool {
        let is_read = |spec: &&Spec| {
            matches!(spec.run, Run::Data(data) if data.visit_keys.is_none())
                && spec.access() == Access::Read
                && spec.accepts_arity(argv.len())
        };
        lookup(argv.name()).filter(is_read).zip(self.pending.as_ref()).is_some_and(
            |(spec, watch)| {
                let keys: BTreeSet<_> =
                    spec.keys.positions(argv.len()).map(|at| argv.get(at)).collect();
                keys.into_iter().eq(watch.keys.iter().map(|(key, _)| &key[..]))
            },
        )
    }

    /// Returns the client's reply for the command at `position`. That is `reply` itself, unless it
    /// has the versions for the pending `WATCH`.
    pub fn on_reply<'a>(&mut self, position: usize, reply: &'a [u8]) -> &'a [u8] {
        let Some(watch) = self.pending.take_if(|watch| watch.position == position) else {
            return reply;
        };
        let Some(versions) = read_versions(reply).filter(|all| all.len() == watch.keys.len())
        else {
            return reply;
        };
        for ((key, partition), version) in watch.keys.iter().zip(versions) {
            self.watch(watch.table, key, *partition, version);
        }
        b"+OK\r\n"
    }

    /// Makes `EXEC` fail if a watched table has been closed since the first `WATCH`, because its
    /// keys may now be written in other partitions. `closed_at` has the last such revision of each
    /// table.
    pub fn invalidate_closed(&mut self, closed_at: &[u64]) {
        for ((table, _), (_, version)) in &mut self.keys {
            if closed_at[table.index()] >= self.revision.max(1) {
                // No partition issues this version.
                *version = 0;
            }
        }
    }

    /// Returns each watched key and version, with the partition that must check it at `EXEC`.
    pub fn watched(&self) -> impl Iterator<Item = (PartitionId, Watched)> {
        self.keys.iter().map(|((table, key), (partition, version))| {
            (*partition, Watched { table: *table, key: key.clone(), version: *version })
        })
    }

    /// Clears the watched keys, and returns the batches that release the watches in their
    /// partitions.
    pub fn clear(&mut self, hasher: KeyHasher) -> Vec<(PartitionId, Batch)> {
        (self.bytes, self.is_lost) = (0, false);
        let mut leaves: BTreeMap<(PartitionId, TableIndex), Vec<u8>> = BTreeMap::new();
        for ((table, key), (partition, version)) in std::mem::take(&mut self.keys) {
            let leaves = leaves.entry((partition, table)).or_default();
            leaves.extend_from_slice(&hasher.hash(&key).to_le_bytes());
            leaves.extend_from_slice(&version.to_le_bytes());
        }
        let batch = |((partition, table), arg): ((PartitionId, TableIndex), Vec<u8>)| {
            let mut batch = Batch::new();
            batch.push(
                OpHead { code: codes::UNWATCH, partition, table, resp3: false, hash: 0 },
                [&arg[..]],
            );
            (partition, batch)
        };
        leaves.into_iter().map(batch).collect()
    }
}

/// Parses a reply of the `versions` handler. Returns `None` if it is an error or malformed.
pub fn read_versions(reply: &[u8]) -> Option<Vec<u64>> {
    let text = std::str::from_utf8(reply).ok()?;
    let mut lines = text.strip_prefix('*')?.split_terminator("\r\n");
    let count: usize = lines.next()?.parse().ok()?;
    let version = |line: &str| line.strip_prefix(':')?.parse::<i64>().ok().map(i64::cast_unsigned);
    let versions: Vec<u64> = lines.map(version).collect::<Option<_>>()?;
    (versions.len() == count).then_some(versions)
}

/// The commands queued since `MULTI`.
#[derive(Debug, Default)]
pub struct Queue {
    commands: Vec<(&'static Spec, ArgvBuf)>,
    bytes: usize,
    is_aborted: bool,
    /// Whether any command is audited.
    is_audited: bool,
    /// The table of the last valid `SELECT` in the queue.
    selected: Option<TableIndex>,
}

/// The limits on the next command of a [`Queue`].
#[derive(Clone, Copy, Debug)]
pub struct QueueLimits {
    /// The size of a key in bytes.
    pub key_bytes: usize,
    /// The size of all queued commands in bytes.
    pub bytes: usize,
    /// Whether the command would add data to a table that is at its memory limit.
    pub is_full: bool,
}

/// The work that remains after [`control`].
#[derive(Debug)]
pub enum ControlStep {
    /// None. The reply has been written.
    Answered,
    /// The reply has been written, and a transaction has begun.
    Begun,
    /// The reply has been written, and the watched keys must be released.
    Unwatch,
    /// This queue must run, and its result is the reply.
    Execute(Queue),
}

/// Handles `MULTI`, `EXEC`, `DISCARD` and `UNWATCH`, and a `WATCH` inside `MULTI`. `queue` is the
/// connection's open transaction, if any.
pub fn control(command: Control, queue: &mut Option<Queue>, reply: &mut Reply<'_>) -> ControlStep {
    let error = match (command, &queue) {
        (Control::Multi, Some(_)) => "ERR MULTI calls can not be nested",
        (Control::Discard, None) => "ERR DISCARD without MULTI",
        (Control::Exec, None) => "ERR EXEC without MULTI",
        (Control::Watch(_), _) => "ERR WATCH inside MULTI is not allowed",
        (Control::Multi, None) => {
            *queue = Some(Queue::default());
            reply.ok();
            return ControlStep::Begun;
        }
        (Control::Discard | Control::Unwatch(_), _) => {
            queue.take_if(|_| matches!(command, Control::Discard));
            reply.ok();
            return ControlStep::Unwatch;
        }
        (Control::Exec, Some(_)) => {
            let queue = queue.take().unwrap_or_default();
            let Err(error) = queue.check() else { return ControlStep::Execute(queue) };
            reply.error(&error);
            return ControlStep::Unwatch;
        }
    };
    reply.error(error);
    ControlStep::Answered
}

/// The way in which `EXEC` handles a queued command.
#[derive(Debug)]
pub enum Queued {
    /// The command accesses data, as part of the atomic work.
    Data,
    /// The command calls a script, as part of the atomic work.
    Call,
    /// The command has no effect, and its reply is `+OK` or this error.
    Answered(CommandResult),
    /// The session runs the command after the commit, as it does for `PUBLISH` and `INFO`.
    Later,
}

impl Queue {
    /// Returns the number of queued commands.
    pub fn count(&self) -> usize {
        self.commands.len()
    }

    /// Returns the memory of the queued commands, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Queues a command.
    ///
    /// # Errors
    /// Returns the error reply if the queue would exceed `bytes_max` bytes.
    pub fn push(&mut self, spec: &'static Spec, argv: Argv<'_>, bytes_max: usize) -> CommandResult {
        self.bytes += argv.memory();
        if self.bytes > bytes_max {
            return Err(format!(
                "ERR the transaction is longer than {bytes_max} bytes: split it, or raise \
                 limits.transaction"
            )
            .into());
        }
        if spec.has(SELECTS_TABLE) {
            self.selected = table_index(argv.get(1)).ok().or(self.selected);
        }
        self.is_audited |= spec.is_audited();
        self.commands.push((spec, argv.from(0).collect()));
        Ok(())
    }

    /// Queues a client's command, and writes `+QUEUED`. If the command is not allowed or exceeds a
    /// limit, writes the error instead and aborts the transaction.
    pub fn enqueue(
        &mut self,
        spec: &'static Spec,
        argv: Argv<'_>,
        QueueLimits { key_bytes, bytes, is_full }: QueueLimits,
        reply: &mut Reply<'_>,
    ) {
        let mut keys = spec.keys.positions(argv.len()).map(|at| argv.get(at).len());
        let queued = if spec.flags & NO_MULTI != 0 {
            Err("ERR Command not allowed inside a transaction".into())
        } else if is_full {
            Err(refusal_text(&Refusal::OutOfMemory).into())
        } else if keys.any(|length| length > key_bytes) {
            Err(format!(
                "ERR key is longer than {key_bytes} bytes: shorten it, or raise limits.key"
            )
            .into())
        } else {
            self.push(spec, argv, bytes)
        };
        match queued {
            Ok(()) => reply.simple("QUEUED"),
            Err(error) => {
                self.mark_aborted();
                reply.error(&error);
            }
        }
    }

    /// Returns the table that a queued `SELECT` has chosen for the next command, if any.
    pub fn selected(&self) -> Option<TableIndex> {
        self.selected
    }

    /// Returns whether any queued command may write, in which case `CLIENT PAUSE WRITE` holds the
    /// `EXEC`.
    pub fn writes(&self) -> bool {
        self.commands.iter().any(|(spec, _)| spec.may_write())
    }

    /// Returns whether any queued command calls a script.
    pub fn calls_scripts(&self) -> bool {
        self.commands.iter().any(|(spec, _)| spec.callee().is_some())
    }

    /// Returns whether every queued command calls a script, or accesses only the keys that it
    /// names. Nothing then remains to be done after the commit.
    pub fn is_keyed(&self) -> bool {
        self.commands.iter().all(|(spec, _)| {
            spec.callee().is_some() || spec.data().is_some() && spec.scope() == Scope::Keys
        })
    }

    /// Returns the queued commands in order.
    pub fn commands(&self) -> impl Iterator<Item = (&'static Spec, Argv<'_>)> {
        self.commands.iter().map(|(spec, args)| (*spec, args.argv()))
    }

    /// Visits the keys of the queued read-only commands and the declared keys of queued scripts, so
    /// that `CLIENT TRACKING` can track them.
    pub fn visit_keys_read(&self, table: TableIndex, visit: &mut dyn FnMut(&[u8])) {
        for (spec, argv_buf) in &self.commands {
            visit_keys_read(spec, argv_buf.argv(), table, visit);
        }
    }

    /// Records in `client` the tables that the queued commands may write to, for a later `WAIT` or
    /// `WAITAOF`.
    pub fn record_writes(&self, client: &mut Client) {
        let mut table = client.table;
        for (spec, argv_buf) in &self.commands {
            if spec.has(SELECTS_TABLE) {
                table = table_index(argv_buf.argv().get(1)).unwrap_or(table);
            }
            client.written.record(spec, argv_buf.argv(), table);
        }
    }

    /// Appends the queued commands that the audit log records, each with its position. `table` is
    /// the one that was selected before `MULTI`.
    pub fn audit(&self, mut table: TableIndex, out: &mut Vec<(Option<usize>, AuditedAction)>) {
        if !self.is_audited {
            return;
        }
        for (position, (spec, argv)) in self.commands().enumerate() {
            if spec.has(SELECTS_TABLE) {
                table = table_index(argv.get(1)).unwrap_or(table);
            }
            let actions = crate::spec::audited(spec, argv, table);
            out.extend(actions.into_iter().map(|action| (Some(position), action)));
        }
    }

    /// Returns whether `CLIENT CACHING` is queued. It then applies to the reads of the whole
    /// transaction.
    pub fn has_client_caching(&self) -> bool {
        self.commands.iter().any(|(spec, _)| spec.has(SETS_CACHING))
    }

    /// Marks the transaction as aborted because a command could not be queued. `EXEC` will fail
    /// with `EXECABORT`.
    pub fn mark_aborted(&mut self) {
        self.is_aborted = true;
    }

    /// Checks that `EXEC` may run the queue.
    ///
    /// # Errors
    /// Returns `EXECABORT` if a command could not be queued.
    pub fn check(&self) -> CommandResult {
        match self.is_aborted {
            true => Err("EXECABORT Transaction discarded because of previous errors.".into()),
            false => Ok(()),
        }
    }

    /// Passes each command to `visit`, with its handling and the context that the earlier commands
    /// have left. For example, `SELECT` runs after the commit, but changes the table of the next
    /// command.
    ///
    /// # Errors
    /// Returns `EXECABORT` if a queued `CLUSTER CHECKPOINT` demands that all commands take effect
    /// or none, and one of them has failed or would run outside the commit.
    pub fn classify(
        self,
        client: &Client,
        stats: &NodeStats,
        place: &RoutingContext<'_>,
        mut visit: impl FnMut(Queued, &'static Spec, ArgvBuf, &RoutingContext<'_>),
    ) -> CommandResult {
        let mut data = self.commands.iter().filter_map(|(spec, _)| spec.data());
        let is_all_or_nothing = data.any(|data| is_all_or_nothing(data.code));
        let mut client = Cow::Borrowed(client);
        for (spec, args) in self.commands {
            let place = RoutingContext { table: client.table, resp3: client.resp3, ..*place };
            let queued = match spec.data() {
                // `EXEC` checks and clears the watched keys itself.
                None if spec.is_unwatch() => Queued::Answered(Ok(())),
                None if spec.callee().is_some() => Queued::Call,
                None => {
                    session::dry_run(spec, client.to_mut(), stats, args.argv());
                    Queued::Later
                }
                Some(_) if place.slot_map.is_eventual(place.table) => {
                    Queued::Answered(Err(match plan(spec, args.argv(), &place) {
                        Plan::Rejected(error) => error,
                        _ => eventual::NO_TRANSACTION.into(),
                    }))
                }
                Some(_) if !reads_whole_table(spec) => Queued::Data,
                Some(data) if !is_all_or_nothing && workspace::supports_whole(data.code) => {
                    Queued::Data
                }
                Some(_) => Queued::Later,
            };
            if is_all_or_nothing {
                check_rollback(&queued, spec, args.argv()).map_err(|error| discarded(&error))?;
            }
            visit(queued, spec, args, &place);
        }
        Ok(())
    }
}

/// Returns whether a program needs a whole table's partitions to answer before it can run a command. For example,
/// `DBSIZE` needs their counts, and `FT.CREATE` needs their definitions.
pub fn reads_whole_table(spec: &Spec) -> bool {
    spec.scope() == Scope::PartitionRead || spec.doc.group == CommandGroup::Search
}

/// Returns whether a command makes its transaction abort if any of its commands fails.
pub fn is_all_or_nothing(code: OpCode) -> bool {
    code == codes::CLUSTER_CHECKPOINT
}

/// Checks that a command can be part of an all-or-nothing transaction.
fn check_rollback(queued: &Queued, spec: &Spec, argv: Argv<'_>) -> CommandResult {
    match queued {
        Queued::Data => Ok(()),
        Queued::Answered(result) => result.clone(),
        Queued::Later if spec.has(SELECTS_TABLE) => table_index(argv.get(1)).map(drop),
        Queued::Call | Queued::Later => {
            let name = full_name(spec);
            Err(format!("ERR '{name}' cannot be combined with CLUSTER CHECKPOINT").into())
        }
    }
}

/// Returns the error of an `EXEC` that runs none of its commands.
pub fn discarded(reason: &impl std::fmt::Display) -> CommandError {
    format!("EXECABORT Transaction discarded because of: {reason}").into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec;

    /// Sends commands as a connection would, and returns each reply with the remaining work.
    fn converse(commands: &[&str], is_full: bool) -> Vec<String> {
        let (mut queue, limits) = (None, QueueLimits { key_bytes: 4, bytes: 1 << 10, is_full });
        let mut send = |command: &&str| {
            let (words, mut out) = (ArgvBuf::from_iter(command.split(' ')), Vec::new());
            let (spec, reply) =
                (spec::find(words.argv()).unwrap(), &mut Reply::new(&mut out, false));
            let work = match spec.run {
                Run::Control(command) => match control(command, &mut queue, reply) {
                    ControlStep::Execute(queue) => format!("executes {}", queue.count()),
                    ControlStep::Unwatch => " and unwatches".into(),
                    ControlStep::Answered | ControlStep::Begun => String::new(),
                },
                _ => {
                    queue.as_mut().unwrap().enqueue(spec, words.argv(), limits, reply);
                    String::new()
                }
            };
            let code = out.split(u8::is_ascii_whitespace).next().unwrap();
            format!("{}{work}", code.escape_ascii())
        };
        commands.iter().map(&mut send).collect()
    }

    #[test]
    fn misplaced_control_commands_leave_the_transaction_intact() {
        let commands = ["EXEC", "DISCARD", "MULTI", "MULTI", "WATCH a", "GET a", "EXEC", "EXEC"];
        let replies = ["-ERR", "-ERR", "+OK", "-ERR", "-ERR", "+QUEUED", "executes 1", "-ERR"];
        assert_eq!(converse(&commands, false), replies);
    }

    #[test]
    fn rejected_command_aborts_the_transaction() {
        for (command, is_full, error) in [("GET longer", false, "-ERR"), ("SET a 1", true, "-OOM")]
        {
            let replies = ["+OK", error, "-EXECABORT and unwatches", "+OK", "+OK and unwatches"];
            assert_eq!(converse(&["MULTI", command, "EXEC", "MULTI", "DISCARD"], is_full), replies);
        }
    }

    #[test]
    fn versions_round_trip() {
        let mut out = Vec::new();
        let mut reply = Reply::new(&mut out, true);
        reply.array(2);
        reply.int(7);
        reply.int((u64::MAX >> 1) as i64);
        assert_eq!(read_versions(&out), Some(vec![7, u64::MAX >> 1]));
        for damaged in [&b"-ERR x\r\n"[..], b"*2\r\n:1\r\n", b"*1\r\n$1\r\na\r\n", b"", b"*\r\n"] {
            assert_eq!(read_versions(damaged), None, "{damaged:?}");
        }
    }
}
