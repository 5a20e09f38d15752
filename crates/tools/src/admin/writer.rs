//! A writer that pipelines idempotent commands to a cluster, and retries them.
//!
//! The writer divides the slots evenly among *lanes*, as many as the cluster reports partitions, up
//! to `LANES_MAX`. A lane is a connection and its unacknowledged batches. It first connects to the
//! likely leader of its first slot, to save a hop. If the lane covers one partition, writes that
//! arrive together can share one log entry, which saves CPU time. A lane has up to two batches in
//! flight, so the nodes work while the caller prepares the next.
//!
//! After a lost connection or a transient error, a lane sends its unacknowledged writes again,
//! through another node. The first attempt may still be executed, even after later writes. Every
//! command must therefore be harmless when it is repeated.
//!
//! A late write must not undo a change that a client makes after the load. Each write to a strongly
//! consistent table therefore carries an *epoch*, a fencing token that [`Writer::fence`]
//! invalidates. After a retry, the writer also fences between the pieces of a large value: a late
//! piece could recreate an expired key. Eventually consistent tables cannot check an epoch, so
//! there the writer only warns.

use super::retry::{Request, RetryingClient, is_transient};
use super::tables::ClusterTables;
use super::{Cluster, fence, show_key, unexpected_reply};
use crate::output::{self, Failure};
use quorate_base::ids::TableIndex;
use quorate_base::slots::{SLOTS, SlotRange, SlotRanges};
use quorate_commands::fence::REVOKED;
use quorate_commands::reply::Reply;
use quorate_resp::Value;
use std::collections::VecDeque;
use std::time::Duration;

/// The maximum number of lanes. Beyond it, neighbouring partitions share a lane.
const LANES_MAX: u16 = 24;

/// The number of writes at which a batch is sent.
const BATCH_WRITES: usize = 2048;

/// The size in bytes at which a batch is sent.
const BATCH_BYTES: usize = 256 << 10;

/// The maximum size in bytes of the batch that a lane leaves in flight while the caller continues,
/// and of those of all lanes together. A larger batch must be acknowledged first.
const LANE_BYTES_MAX: usize = 2 << 20;
const IN_FLIGHT_BYTES_MAX: usize = 16 << 20;

/// The error for a write with `NX`, or without `REPLACE`, whose key exists.
pub(super) const KEY_EXISTS: &str = "the key already exists";

/// The number of existing keys that [`Existing`] names.
const NAMED_KEYS_MAX: usize = 5;

/// The keys of a backup that were found in the cluster.
#[derive(Debug, Default)]
pub(super) struct Existing {
    pub count: u64,
    /// The names of the first few.
    pub names: Vec<String>,
    /// The number of further keys that only a retry has found. Its first attempt may have written
    /// them.
    pub uncertain: u64,
}

impl Existing {
    /// Counts a key.
    pub(super) fn add(&mut self, name: impl FnOnce() -> String) {
        self.count += 1;
        if self.names.len() < NAMED_KEYS_MAX {
            self.names.push(name());
        }
    }

    /// Returns a phrase such as `, such as "a", "b"`, or nothing if there are no keys.
    pub(super) fn examples(&self) -> String {
        let names = Vec::from_iter(self.names.iter().map(|name| format!("{name:?}")));
        if names.is_empty() { String::new() } else { format!(", such as {}", names.join(", ")) }
    }
}

/// A pipelining writer. It must not be used after an error, except for [`Writer::resume_position`].
pub(super) struct Writer<'a> {
    lanes: Vec<Lane<'a>>,
    tables: ClusterTables,
    /// Whether an attempt has been abandoned in an eventual table.
    has_unfenced: bool,
    /// The slots of each lane.
    slots: SlotRanges,
    /// The table of all unacknowledged writes.
    table: TableIndex,
    /// The first table of its storage class, or `None` if it is eventual or was never selected.
    class: Option<u64>,
    /// The number of items of the caller's input that precede the current item.
    position: u64,
}

impl<'a> Writer<'a> {
    /// Creates a writer that fails after `timeout` without progress. Call [`Writer::select`]
    /// before the first write, and [`Writer::fence`] after the last.
    pub(super) fn new(cluster: &'a Cluster, timeout: Duration) -> Writer<'a> {
        let count = cluster.statuses().next().map_or(1, |status| status.partitions);
        let partitions = count.clamp(1, SLOTS);
        let slots = SlotRanges::new(partitions.min(LANES_MAX));
        // The leaders of the first storage class are a good guess for the other classes.
        let first_class = cluster.map().map(|map| map.schema.slots_of(0)).unwrap_or_default();
        let lane = |lane: SlotRange| {
            let partition = first_class.iter().find(|(_, slots)| slots.contains(lane.first));
            let leader = partition.and_then(|(id, _)| cluster.leader(id.0));
            let client = RetryingClient::new(cluster, timeout);
            let client = match cluster.nodes.iter().position(|node| Some(node.id) == leader) {
                Some(node) => client.starting_at(node),
                None => client,
            };
            let share = IN_FLIGHT_BYTES_MAX / usize::from(slots.partitions());
            Lane::new(client, share.min(LANE_BYTES_MAX))
        };
        Writer {
            lanes: slots.iter().map(lane).collect(),
            tables: ClusterTables::of(cluster),
            has_unfenced: false,
            slots,
            table: TableIndex::default(),
            class: None,
            position: 0,
        }
    }

    /// Makes a write with `NX`, or without `REPLACE`, count an existing key instead of failing.
    pub(super) fn keep_existing(&mut self) {
        self.lanes.iter_mut().for_each(|lane| lane.existing = Some(Existing::default()));
    }

    /// Returns the count to which `key` belongs, for a caller that has found the key itself.
    pub(super) fn existing(&mut self, key: &[u8]) -> &mut Existing {
        self.lane(&[&[], key]).existing.get_or_insert_default()
    }

    /// Returns the existing keys that all acknowledged writes have kept.
    pub(super) fn kept(&self) -> Existing {
        let mut kept = Existing::default();
        for lane in self.lanes.iter().filter_map(|lane| lane.existing.as_ref()) {
            kept.count += lane.count;
            kept.uncertain += lane.uncertain;
            kept.names.extend_from_slice(&lane.names);
        }
        kept.names.sort_unstable();
        kept.names.truncate(NAMED_KEYS_MAX);
        kept
    }

    /// Sets the table of the following commands. Each storage class has its own epoch, so a change
    /// of class ends the epochs of both.
    pub(super) fn select(&mut self, table: TableIndex) -> Result<(), Failure> {
        let class = self.tables.strong_class(table);
        if self.class != class {
            self.fence()?;
            (self.table, self.class) = (table, class);
            self.fence()?;
        } else if self.table != table {
            self.flush()?;
            self.table = table;
        }
        Ok(())
    }

    /// Records that all writes of `items` more items of the caller's input have been queued.
    pub(super) fn pass(&mut self, items: u64) {
        self.position += items;
    }

    /// Returns the number of items that have been passed.
    pub(super) fn position(&self) -> u64 {
        self.position
    }

    /// Returns the number of leading items whose writes have all been acknowledged.
    pub(super) fn resume_position(&self) -> u64 {
        let batches = self.lanes.iter().flat_map(|lane| lane.batches.iter().chain([&lane.open]));
        batches
            .filter_map(|batch| batch.writes.first())
            .fold(self.position, |least, write| least.min(write.position))
    }

    /// Queues a command whose first argument is a key. Any other keys must have the same slot.
    ///
    /// # Errors
    /// Fails if this or an earlier write was rejected permanently, or has timed out.
    pub(super) fn write(&mut self, args: &[impl AsRef<[u8]>]) -> Result<(), Failure> {
        let (table, position, is_fenced) = (self.table, self.position, self.is_fenced());
        let lane = self.lane(args);
        lane.push(args, position, is_fenced);
        let is_full =
            lane.open.writes.len() >= BATCH_WRITES || lane.open.bytes.len() >= BATCH_BYTES;
        if is_full { lane.send(table) } else { Ok(()) }
    }

    /// Sends a command after all earlier commands for its key.
    pub(super) fn write_in_order(&mut self, args: &[impl AsRef<[u8]>]) -> Result<(), Failure> {
        let (table, position, is_fenced) = (self.table, self.position, self.is_fenced());
        let lane = self.settled_lane(args)?;
        lane.push(args, position, is_fenced);
        lane.send(table)
    }

    /// Runs a read-only command on `key` after all earlier writes to it, and returns its reply.
    pub(super) fn query(&mut self, name: &str, key: &[u8]) -> Result<Value, Failure> {
        let (table, request) = (self.table, vec![name.into(), key.to_vec()]);
        self.settled_lane(&request)?.converse(table, &[&[request]])
    }

    /// Deletes `key` such that a late delivery cannot delete what is written afterwards.
    ///
    /// The deletion is a transaction that watches the key, and is sent only after `WATCH` has been
    /// acknowledged. Any later write to the key therefore aborts it.
    pub(super) fn delete(&mut self, key: &[u8]) -> Result<(), Failure> {
        let [watch, unlink] = ["WATCH", "UNLINK"].map(|name| vec![name.into(), key.to_vec()]);
        let table = self.table;
        let lane = self.settled_lane(&watch)?;
        lane.converse(table, &[&[watch], &[vec!["MULTI".into()], unlink, vec!["EXEC".into()]]])
            .map(drop)
    }

    /// Waits until all writes have been acknowledged. Then revokes all attempts that this or any
    /// other writer has abandoned in the selected storage class, if it is strong.
    pub(super) fn fence(&mut self) -> Result<(), Failure> {
        self.flush()?;
        if let Some(class) = self.class {
            let first = &mut self.lanes[0];
            first.selected = None;
            let epoch = fence::end_epoch(&mut first.client, class)?;
            self.lanes.iter_mut().for_each(|lane| lane.set_epoch(epoch));
        }
        self.lanes.iter_mut().for_each(|lane| lane.has_abandoned = false);
        Ok(())
    }

    /// Returns whether the next write must carry an epoch.
    fn is_fenced(&self) -> bool {
        self.class.is_some()
    }

    /// Records whether the lanes have abandoned an attempt that no fence can revoke.
    fn note_unfenced(&mut self) {
        self.has_unfenced |= !self.is_fenced() && self.lanes.iter().any(|lane| lane.has_abandoned);
    }

    /// Waits until all writes have been acknowledged.
    fn flush(&mut self) -> Result<(), Failure> {
        let table = self.table;
        self.lanes.iter_mut().try_for_each(|lane| lane.send(table))?;
        self.lanes.iter_mut().try_for_each(|lane| lane.settle(table, 0))?;
        self.note_unfenced();
        Ok(())
    }

    /// Returns the lane of a command, once none of its earlier writes can still be executed.
    fn settled_lane(&mut self, args: &[impl AsRef<[u8]>]) -> Result<&mut Lane<'a>, Failure> {
        let table = self.table;
        self.lane(args).settle(table, 0)?;
        if self.lane(args).has_abandoned {
            self.fence()?;
        }
        Ok(self.lane(args))
    }

    fn lane(&mut self, args: &[impl AsRef<[u8]>]) -> &mut Lane<'a> {
        let lane = self.slots.partition_of_key(args.get(1).map_or(&[], AsRef::as_ref));
        &mut self.lanes[lane.index()]
    }
}

impl Drop for Writer<'_> {
    fn drop(&mut self) {
        self.note_unfenced();
        if self.has_unfenced {
            output::eprint_line(
                "warning: a node may still execute writes to eventual tables, which would undo later \
                 changes: restart any node that was unresponsive before clients write",
            );
        }
    }
}

/// The reason that an attempt failed.
enum AttemptError {
    Transient(Failure),
    Permanent(Failure),
}

impl AttemptError {
    /// Classifies a reply that is not an acknowledgement.
    fn of(reply: &Value) -> AttemptError {
        match reply {
            Value::Error(error) if is_transient(error) || error == REVOKED || is_full(error) => {
                AttemptError::Transient(Failure::from_reply(error))
            }
            other => AttemptError::Permanent(unexpected_reply(other)),
        }
    }
}

/// Returns whether an error reports a lack of space that can end. After `FLUSHALL`, the nodes need
/// up to several minutes to free the memory.
fn is_full(error: &str) -> bool {
    error.starts_with("OOM ")
}

/// A connection, and the writes that it has yet to get acknowledged.
struct Lane<'a> {
    client: RetryingClient<'a>,
    /// The table that the connection has selected, or `None` without a connection.
    selected: Option<TableIndex>,
    /// The batch that is being filled.
    open: WriteBatch,
    /// The complete batches, oldest first. The first `sent` of them await their replies.
    batches: VecDeque<WriteBatch>,
    sent: usize,
    /// The size in bytes of the largest batch that may stay in flight.
    bytes_max: usize,
    /// The encoded epoch, which is the first argument of all fenced writes in the batches.
    stamp: Vec<u8>,
    /// Whether the lane has given up an attempt since the writer's last fence.
    has_abandoned: bool,
    /// The keys that conditional writes have found, or `None` if such a key is an error.
    existing: Option<Existing>,
}

impl<'a> Lane<'a> {
    fn new(client: RetryingClient<'a>, bytes_max: usize) -> Lane<'a> {
        Lane {
            client,
            selected: None,
            open: WriteBatch::default(),
            batches: VecDeque::new(),
            sent: 0,
            bytes_max,
            stamp: Vec::new(),
            has_abandoned: false,
            existing: None,
        }
    }

    fn push(&mut self, args: &[impl AsRef<[u8]>], position: u64, is_fenced: bool) {
        self.open.push(if is_fenced { &self.stamp } else { &[] }, args, position);
    }

    /// Sets the epoch of all queued and future writes. The queued writes must be fenced ones.
    fn set_epoch(&mut self, epoch: i64) {
        let mut stamp = Vec::new();
        Reply::new(&mut stamp, false).bulk(epoch.to_string().as_bytes());
        for batch in self.batches.iter_mut().chain([&mut self.open]) {
            batch.replace_stamp(self.stamp.len(), &stamp);
        }
        self.stamp = stamp;
    }

    /// Sends the open batch, and waits for the earlier ones.
    fn send(&mut self, table: TableIndex) -> Result<(), Failure> {
        if self.open.bytes.len() <= self.bytes_max {
            return self.settle(table, 1);
        }
        // The allocator would retain the buffers of a huge element, and may be unable to reuse
        // them.
        quorate_sys::memory::release_free_memory();
        self.settle(table, 0)
    }

    /// Sends the open batch, and waits until at most `left` batches are unacknowledged.
    fn settle(&mut self, table: TableIndex, left: usize) -> Result<(), Failure> {
        if !self.open.writes.is_empty() {
            self.batches.push_back(std::mem::take(&mut self.open));
        }
        self.retry(table, |lane, is_retry| lane.exchange(table, if is_retry { 0 } else { left }))
    }

    /// Sends each group of requests after the previous group has succeeded, and returns the last
    /// reply. A failure or an aborted transaction restarts the sequence on a new connection.
    fn converse(&mut self, table: TableIndex, groups: &[&[Request]]) -> Result<Value, Failure> {
        self.retry(table, |lane, _| {
            lane.select(table)?;
            groups.iter().try_fold(Value::Nil, |_, group| match lane.call(group)? {
                Value::Nil => {
                    Err(AttemptError::Transient("another client has changed the key".into()))
                }
                reply => Ok(reply),
            })
        })
    }

    /// Repeats `attempt` until it succeeds, fails permanently or times out.
    fn retry<T>(
        &mut self,
        table: TableIndex,
        attempt: impl Fn(&mut Lane<'a>, bool) -> Result<T, AttemptError>,
    ) -> Result<T, Failure> {
        let mut is_retry = false;
        loop {
            let reason = match attempt(self, is_retry) {
                Ok(result) => return Ok(result),
                Err(AttemptError::Permanent(reason)) => return Err(reason),
                Err(AttemptError::Transient(reason)) => reason,
            };
            if !is_retry {
                // The time for which the lane was idle does not count towards the timeout.
                self.client.record_progress();
            }
            (self.selected, self.sent, is_retry) = (None, 0, true);
            let mut writes = self.batches.iter().flat_map(|batch| &batch.writes);
            self.has_abandoned |= writes.any(|write| write.attempts > 0);
            if reason.message == REVOKED {
                // Another load has ended the epoch. The node is healthy, and has sent all replies.
                let epoch = fence::join_epoch(&mut self.client, table.index() as u64)?;
                self.set_epoch(epoch);
            } else {
                self.client.disconnect();
                self.client.back_off(reason)?;
            }
        }
    }

    /// Connects if necessary, and selects `table`. It waits for the reply, because the writes
    /// behind a rejected `SELECT` would go to the wrong table.
    fn select(&mut self, table: TableIndex) -> Result<(), AttemptError> {
        if self.selected != Some(table) {
            self.call(&[vec!["SELECT".into(), table.to_string().into()]])?;
            self.selected = Some(table);
        }
        Ok(())
    }

    /// Sends `requests` once, and returns the last reply unless any reply is an error.
    fn call(&mut self, requests: &[Request]) -> Result<Value, AttemptError> {
        let mut replies = self.client.call_once(requests).map_err(AttemptError::Transient)?;
        match replies.iter().find(|reply| reply.is_error()) {
            Some(error) => Err(AttemptError::of(error)),
            None => Ok(replies.pop().unwrap_or(Value::Nil)),
        }
    }

    /// Sends the unsent batches, and reads replies until at most `left` batches remain.
    fn exchange(&mut self, table: TableIndex, left: usize) -> Result<(), AttemptError> {
        while self.sent < self.batches.len() {
            self.select(table)?;
            let batch = &mut self.batches[self.sent];
            batch.writes.iter_mut().for_each(|write| write.attempts += 1);
            self.client.send_encoded(&batch.bytes).map_err(AttemptError::Transient)?;
            self.sent += 1;
        }
        // After a rejection, read all replies, so that no abandoned write is still running.
        let (mut rejection, mut at) = (None, 0);
        while at < self.sent && (rejection.is_some() || self.sent > left) {
            match self.batches[at].receive_replies(&mut self.client, &mut self.existing)? {
                Some(reason) => (rejection, at) = (Some(reason), at + 1),
                None => {
                    self.batches.remove(at);
                    self.sent -= 1;
                }
            }
        }
        rejection.map_or(Ok(()), |reason| Err(AttemptError::Transient(reason)))
    }
}

/// Encoded writes that are sent together.
#[derive(Default)]
struct WriteBatch {
    bytes: Vec<u8>,
    writes: Vec<QueuedWrite>,
}

struct QueuedWrite {
    /// The range of the write in its batch's bytes.
    bytes: std::ops::Range<usize>,
    /// The writer's position when the write was queued.
    position: u64,
    /// The number of attempts that were sent, except those that are known to have had no effect.
    attempts: u32,
}

impl WriteBatch {
    /// Adds a write. It is fenced unless `stamp`, the encoded epoch, is empty.
    fn push(&mut self, stamp: &[u8], args: &[impl AsRef<[u8]>], position: u64) {
        /// The maximum size in bytes of the framing of an argument or a request.
        const FRAME_BYTES: usize = 16;
        let start = self.bytes.len();
        let bytes: usize = args.iter().map(|arg| arg.as_ref().len() + FRAME_BYTES).sum();
        self.bytes.reserve(bytes + stamp.len() + 2 * FRAME_BYTES);
        let mut request = Reply::new(&mut self.bytes, false);
        let (name, args) = match args {
            _ if stamp.is_empty() => (None, args),
            [set, _, _, nx] if set.as_ref() == b"SET" && nx.as_ref() == b"NX" => {
                (Some("FENCED-ADD"), &args[1..3])
            }
            [mset, pairs @ ..] if mset.as_ref() == b"MSET" => (Some("FENCED-MSET"), pairs),
            _ => (Some("FENCED"), args),
        };
        request.array(args.len() + name.map_or(0, |_| 2));
        name.iter().for_each(|name| request.bulk(name.as_bytes()));
        request.raw(stamp);
        args.iter().for_each(|arg| request.bulk(arg.as_ref()));
        self.writes.push(QueuedWrite { bytes: start..self.bytes.len(), position, attempts: 0 });
    }

    /// Replaces the stamp of each write, which is `old_bytes` long and follows the command's name.
    fn replace_stamp(&mut self, old_bytes: usize, stamp: &[u8]) {
        let old = std::mem::take(&mut self.bytes);
        for write in &mut self.writes {
            let (request, start) = (&old[write.bytes.clone()], self.bytes.len());
            let at = request.split_inclusive(|byte| *byte == b'\n').take(3).map(<[u8]>::len).sum();
            for part in [&request[..at], stamp, &request[at + old_bytes..]] {
                self.bytes.extend_from_slice(part);
            }
            write.bytes = start..self.bytes.len();
        }
    }

    /// Reads the replies and removes the acknowledged writes. Returns the last transient error, if
    /// any write was rejected with one.
    fn receive_replies(
        &mut self,
        client: &mut RetryingClient<'_>,
        existing: &mut Option<Existing>,
    ) -> Result<Option<Failure>, AttemptError> {
        let mut outcome = Ok(None);
        let (bytes, before) = (&self.bytes, self.writes.len());
        self.writes.retain_mut(|write| {
            if outcome.is_err() {
                return true;
            }
            let failure = match client.receive() {
                Ok(reply) => {
                    let key = || key_of(&bytes[write.bytes.clone()]);
                    check_reply(&reply, write.attempts > 1, existing.as_mut(), key)
                }
                Err(lost) => {
                    outcome = Err(AttemptError::Transient(lost));
                    return true;
                }
            };
            outcome = match failure {
                Ok(()) => return false,
                Err(AttemptError::Transient(reason)) => {
                    // No other transient error leaves the write's outcome open.
                    write.attempts -= u32::from(!reason.message.starts_with("UNKNOWN"));
                    Ok(Some(reason))
                }
                Err(AttemptError::Permanent(reason)) => {
                    let key = key_of(&bytes[write.bytes.clone()]);
                    Err(AttemptError::Permanent(reason.about(format!("key {key:?}"))))
                }
            };
            true
        });
        if self.writes.len() < before {
            client.record_progress();
            self.compact();
        }
        outcome
    }

    /// Removes the bytes of the writes that have been removed.
    fn compact(&mut self) {
        let mut end = 0;
        for write in &mut self.writes {
            self.bytes.copy_within(write.bytes.clone(), end);
            write.bytes = end..end + write.bytes.len();
            end = write.bytes.end;
        }
        self.bytes.truncate(end);
    }
}

/// Checks that `reply` acknowledges a write. A retry may find the key that its first attempt wrote.
fn check_reply(
    reply: &Value,
    is_retry: bool,
    existing: Option<&mut Existing>,
    key: impl FnOnce() -> String,
) -> Result<(), AttemptError> {
    let exists = match reply {
        Value::Simple(_) | Value::Int(_) => return Ok(()),
        Value::Nil => true,
        Value::Error(error) => error.starts_with("BUSYKEY"),
        _ => false,
    };
    match existing {
        _ if !exists => return Err(AttemptError::of(reply)),
        Some(existing) if is_retry => existing.uncertain += 1,
        Some(existing) => existing.add(key),
        None if is_retry => {}
        None => return Err(AttemptError::Permanent(KEY_EXISTS.into())),
    }
    Ok(())
}

/// Returns the key of an encoded write, for an error message.
fn key_of(request: &[u8]) -> String {
    match Value::parse(request) {
        Ok(Some((Value::Array(args), _))) => match &args[..] {
            [Value::Bulk(name), _, _, Value::Bulk(key), ..] if name == b"FENCED" => show_key(key),
            [Value::Bulk(name), _, Value::Bulk(key), ..] if name.starts_with(b"FENCED-") => {
                show_key(key)
            }
            [_, Value::Bulk(key), ..] => show_key(key),
            _ => String::new(),
        },
        _ => String::new(),
    }
}

/// The approximate chunk size for large values, in bytes. A lower `limits.value` in the cluster
/// takes precedence. Chunking is needed because appends can grow a value beyond the limit for one
/// argument.
pub(super) const PIECE_BYTES: usize = 1 << 20;

/// Returns the chunk size for large values, in bytes, taking the cluster's argument limit into
/// account.
pub(super) fn piece_bytes(client: &mut RetryingClient<'_>) -> Result<usize, Failure> {
    let reply = client.call(&["CONFIG", "GET", "proto-max-bulk-len"])?;
    let Value::Array(reply) = reply else { return Err(unexpected_reply(&reply)) };
    let taken = reply.get(1).and_then(|value| match value {
        Value::Bulk(bytes) => std::str::from_utf8(bytes).ok()?.parse::<usize>().ok(),
        _ => None,
    });
    Ok(taken.map_or(PIECE_BYTES, |taken| taken.clamp(1, PIECE_BYTES)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::{Node, fake};
    use quorate_console::status_page::{ClassStatus, StatusPage};

    #[test]
    fn bytes_in_flight_do_not_grow_with_the_number_of_partitions() {
        for partitions in [1, 6, 24, 1_000] {
            let status = Some(StatusPage { partitions, ..StatusPage::default() });
            let nodes = vec![Node { status, ..Node::default() }];
            let cluster = Cluster { name: "c".into(), nodes, connect: None };
            let writer = Writer::new(&cluster, Duration::ZERO);
            let bytes: usize = writer.lanes.iter().map(|lane| lane.bytes_max).sum();
            assert!(bytes <= IN_FLIGHT_BYTES_MAX, "{partitions}: {bytes}");
            // Batches of small writes must stay pipelined.
            assert!(writer.lanes.iter().all(|lane| lane.bytes_max >= 2 * BATCH_BYTES));
        }
    }

    /// Runs `load` against a node with strong tables, whose fence starts at 8. `answer` receives
    /// each write that the fence admits, and the fence. It returns the reply, or `None` to close
    /// the connection. Returns the result of the load, and the final fence.
    fn run_load(
        mut answer: impl FnMut(&str, &mut u64) -> Option<&'static str> + Send,
        load: impl FnOnce(&mut Writer<'_>) -> Result<(), Failure>,
    ) -> (Result<(), Failure>, u64) {
        let mut fence = 8;
        let mut node = |_, args: &[Vec<u8>]| {
            let line = String::from_utf8(args.join(&b' ')).unwrap();
            let reply = match line.split(' ').collect::<Vec<_>>()[..] {
                ["SELECT", _] => "+OK".into(),
                ["CLUSTER", "FENCES"] => format!("*2\r\n:0\r\n:{fence}"),
                ["CLUSTER", "FENCE", epoch] => {
                    fence = epoch.parse().unwrap();
                    "+OK".into()
                }
                [_, epoch, ..] if epoch.parse::<u64>().unwrap() < fence => format!("-{REVOKED}"),
                _ => answer(&line, &mut fence)?.into(),
            };
            Some(format!("{reply}\r\n").into_bytes())
        };
        let loaded = fake::cluster(&mut node, |cluster| {
            let tables = vec![ClassStatus { tables: vec![0], ..ClassStatus::default() }];
            let status = StatusPage { tables, ..StatusPage::default() };
            let nodes = vec![Node { status: Some(status), ..cluster.nodes[0].clone() }];
            let cluster = Cluster { name: "c".into(), nodes, connect: None };
            let mut writer = Writer::new(&cluster, Duration::from_secs(60));
            writer.select(TableIndex::default())?;
            load(&mut writer)?;
            writer.fence()
        });
        (loaded, fence)
    }

    #[test]
    fn writer_joins_the_epoch_that_another_load_has_begun() {
        let mut applied = Vec::new();
        let answer = |line: &str, fence: &mut u64| {
            // Another load finishes after the first write.
            *fence = 10;
            applied.push(line.to_owned());
            Some("+OK")
        };
        let loaded = run_load(answer, |writer| {
            ["a", "b", "c"].iter().try_for_each(|key| writer.write(&["SET", key, "v"]))
        });
        assert_eq!(loaded, (Ok(()), 11));
        assert_eq!(applied, ["FENCED 9 SET a v", "FENCED 10 SET b v", "FENCED 10 SET c v"]);
    }

    #[test]
    fn revoked_write_does_not_mistake_an_existing_key_for_its_own() {
        let answer = |line: &str, fence: &mut u64| {
            *fence = 10;
            Some(if line.contains("new") { "+OK" } else { "$-1" })
        };
        let (loaded, _) = run_load(answer, |writer| {
            ["new", "old"].iter().try_for_each(|key| writer.write(&["SET", key, "v", "NX"]))
        });
        assert!(loaded.is_err_and(|error| error.message.contains(KEY_EXISTS)));
    }

    #[test]
    fn existing_key_is_accepted_only_if_an_earlier_attempt_may_have_written_it() {
        let add = |writer: &mut Writer<'_>| writer.write(&["SET", "a", "v", "NX"]);
        for (first, is_accepted) in
            [(None, true), (Some("-UNKNOWN lost"), true), (Some("-CLUSTERDOWN no leader"), false)]
        {
            let mut replies = [first, Some("-TRYAGAIN"), Some("$-1")].into_iter();
            let (loaded, _) = run_load(|_, _| replies.next()?, add);
            assert_eq!(loaded.is_ok(), is_accepted, "{first:?}: {loaded:?}");
        }
    }

    #[test]
    fn abandoned_piece_is_revoked_before_its_key_can_expire() {
        let mut received = Vec::new();
        let answer = |line: &str, _: &mut u64| {
            received.push(line.to_owned());
            (received.len() > 1).then_some(":1")
        };
        let loaded = run_load(answer, |writer| {
            writer.write_in_order(&["SETRANGE", "k", "0", "v"])?;
            writer.write_in_order(&["PEXPIREAT", "k", "1"])
        });
        assert_eq!(loaded, (Ok(()), 11));
        let piece = "FENCED 9 SETRANGE k 0 v";
        assert_eq!(received, [piece, piece, "FENCED 10 PEXPIREAT k 1"]);
    }
}
