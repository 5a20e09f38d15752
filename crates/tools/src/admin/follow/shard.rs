//! The follower of one shard: it connects, loads a snapshot if necessary, and applies the stream.

use super::checkpoint::{Checkpoint, Phase, Position};
use super::psync::{self, Resync, SOURCE_TIMEOUT, SnapshotEnd};
use super::spool::{SpoolReader, spool};
use super::stream::{BATCH_BYTES_MAX, BATCH_COMMANDS_MAX, Batch, Commands, next_batch};
use super::target::{Swap, Target};
use super::topology::Topology;
use super::{Shared, Stop, TAKEN_OVER};
use crate::admin::indexes;
use crate::admin::load::{Loader, OnExisting};
use crate::admin::progress::{Progress, Unit};
use crate::admin::retry::RetryingClient;
use crate::admin::selection::Selection;
use crate::admin::{Cluster, Node, unexpected_reply};
use crate::output::{self, Failure};
use quorate_base::ids::TABLES;
use quorate_base::slots::slot_of;
use quorate_resp::Value;
use std::io::{self, BufReader, Read};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// The interval at which an idle follower reads its checkpoint, to notice a cut-over.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);

/// The maximum size of one source transaction, which is also the maximum of `limits.transaction`.
const UNIT_BYTES_MAX: usize = 1 << 30;

const SNAPSHOT_BUFFER_BYTES: usize = 256 << 10;

pub(super) struct ShardFollower<'a> {
    shared: &'a Shared,
    index: usize,
    topology: Topology,
    target: Target<'a>,
    /// The latest checkpoint that this follower has committed.
    checkpoint: Checkpoint,
    has_warned_of_rounding: bool,
}

impl<'a> ShardFollower<'a> {
    pub(super) fn new(
        shared: &'a Shared,
        index: usize,
        topology: Topology,
        checkpoint: Checkpoint,
    ) -> ShardFollower<'a> {
        let target = Target::new(&shared.cluster, shared.timeout);
        ShardFollower { shared, index, topology, target, checkpoint, has_warned_of_rounding: false }
    }

    /// Follows the shard until the cut-over.
    pub(super) fn run(mut self) -> Result<(), Failure> {
        let (mut progressed_at, mut reported) = (Instant::now(), String::new());
        loop {
            let before = self.checkpoint.sequence;
            let stop = self.connect().err().unwrap_or(Stop::Superseded);
            if self.checkpoint.sequence != before {
                (progressed_at, reported) = (Instant::now(), String::new());
            }
            let source = &self.topology.shards[self.index].primary;
            match (self.target.checkpoint(self.index), stop) {
                (Ok(Some(stored)), _) if stored.phase == Phase::Done => return Ok(()),
                (Ok(Some(stored)), _) if stored.owner != self.checkpoint.owner => {
                    return Err(TAKEN_OVER.into());
                }
                // A transaction that was given up has committed after all.
                (Ok(Some(stored)), Stop::Superseded) => self.checkpoint = stored,
                (_, Stop::Disconnected(reason))
                    if progressed_at.elapsed() < self.shared.timeout =>
                {
                    if reason.message != reported {
                        output::eprint_line(&format!("{source}: {}; reconnecting", reason.message));
                        reported = reason.message;
                    }
                    std::thread::sleep(RECONNECT_DELAY);
                }
                (_, stop) => return Err(stop.reason().about(source)),
            }
        }
    }

    /// Follows the shard for the life of one connection.
    fn connect(&mut self) -> Result<(), Stop> {
        self.topology.refresh()?;
        let source = self.topology.shards[self.index].primary.clone();
        let mut channel = source.channel(SOURCE_TIMEOUT).map_err(Stop::Disconnected)?;
        let resync = psync::handshake(&mut channel, &self.checkpoint)?;
        let shared = self.shared;
        let (committed, is_streaming) =
            (&shared.committed[self.index], &shared.is_streaming[self.index]);
        committed.store(0, Ordering::Relaxed);
        let (writer, mut reader) = spool(shared.spool_dir.clone(), shared.spool_bytes);
        std::thread::scope(|scope| {
            let receiver = scope.spawn(move || psync::receive(channel, writer, committed));
            let followed = self.resynchronise(resync, &mut reader).and_then(|buffered| {
                let offset = self.checkpoint.position.offset;
                output::eprint_line(&format!("{source}: streaming from offset {offset}"));
                is_streaming.store(true, Ordering::Relaxed);
                self.stream(buffered, &mut reader)
            });
            is_streaming.store(false, Ordering::Relaxed);
            // An exhausted spool is the cause of any error, such as a truncated snapshot.
            let is_exhausted = reader.is_exhausted;
            drop(reader);
            let received = join(receiver);
            if is_exhausted { received.and(followed) } else { followed }
        })
    }

    /// Brings the checkpoint to the start of the stream. Returns the bytes of the stream that were
    /// read together with a snapshot.
    fn resynchronise(&mut self, resync: Resync, reader: &mut SpoolReader) -> Result<Vec<u8>, Stop> {
        let (history, offset, end) = match resync {
            Resync::Partial { history } => {
                let next = Checkpoint { history, ..self.checkpoint.next() };
                return self.commit(next, &Commands::default()).map(|()| Vec::new());
            }
            Resync::Full { history, offset, end } => (history, offset, end),
        };
        if self.checkpoint.phase == Phase::Streaming {
            if history != self.checkpoint.history {
                // A source that has restarted empty must not erase the only remaining copy.
                return Err(Stop::Fatal(
                    "the source has a different replication history, as after a restart: check \
                     its data, and pass --force to replace the cluster's copy"
                        .into(),
                ));
            }
            output::eprint_line(
                "the source's backlog has lost the checkpoint, so the copy starts again; raise \
                 repl-backlog-size there to avoid this",
            );
        }
        let has_keys = self.checkpoint.phase != Phase::Empty;
        if !has_keys {
            // The hold waits for the source's consent, so a refused `PSYNC` leaves none behind.
            // The commit stops a follower that was replaced during the wait.
            self.commit(self.checkpoint.next(), &Commands::default())?;
            self.target.hold()?;
        }
        let loading = Checkpoint { phase: Phase::Loading, history, ..self.checkpoint.next() };
        self.commit(loading, &Commands::default())?;
        if has_keys {
            self.target.revoke_loads()?;
            self.clear()?;
        }
        let mut input = BufReader::with_capacity(SNAPSHOT_BUFFER_BYTES, reader);
        let position = Position { offset, database: self.load(&mut input, end)? };
        let next = Checkpoint { phase: Phase::Streaming, position, ..self.checkpoint.next() };
        self.commit(next, &Commands::default())?;
        Ok(input.buffer().to_vec())
    }

    /// Loads a snapshot, and returns the database that the stream starts in.
    fn load(
        &mut self,
        input: &mut BufReader<&mut SpoolReader>,
        end: SnapshotEnd,
    ) -> Result<u64, Stop> {
        let (source, selection) = (&self.topology.shards[self.index].primary, Selection::default());
        let cluster = self.guarded_cluster();
        let mut loader = Loader::new(&cluster, &selection, OnExisting::Fail, self.shared.timeout)?;
        let (length, mark) = match end {
            SnapshotEnd::Length(length) => (Some(length), Vec::new()),
            SnapshotEnd::Mark(mark) => (None, mark),
        };
        let progress = Progress::new(&format!("loading {source}"), Unit::Bytes, length);
        let mut snapshot = input.take(length.unwrap_or(u64::MAX));
        let fields = loader.load_rdb(&mut snapshot, &mut |at| progress.set_position(at))?;
        let mut trailer = vec![0; mark.len()];
        let is_complete = snapshot.read_exact(&mut trailer).is_ok() && trailer == mark;
        if !is_complete || length.is_some() && snapshot.limit() > 0 {
            return Err(Stop::Fatal("the snapshot does not end where the source announced".into()));
        }
        output::eprint_line(&format!("{source}: loaded {} keys", loader.report().keys()));
        // These may be newer than the snapshot. The stream then repeats their changes, which does no harm.
        let mut client = RetryingClient::new(&cluster, self.shared.timeout);
        indexes::copy(&mut source.link(self.shared.timeout)?, &mut client, 0)?;
        Ok(fields.get("repl-stream-db").and_then(|number| number.parse().ok()).unwrap_or(0))
    }

    /// Returns a view of the cluster that admits new connections only while the checkpoint is
    /// current. A load therefore cannot join a new epoch once its follower has been replaced.
    fn guarded_cluster(&self) -> Cluster {
        let (shard, value) = (self.index.to_string(), self.checkpoint.to_string());
        let check = ["CLUSTER", "CHECKPOINT", &shard, &value, &value].map(Vec::from).to_vec();
        let guard = |node: &Node| Node {
            greeting: [&node.greeting[..], std::slice::from_ref(&check)].concat(),
            ..node.clone()
        };
        let Cluster { name, nodes, .. } = &self.shared.cluster;
        Cluster { name: name.clone(), nodes: nodes.iter().map(guard).collect(), connect: None }
    }

    /// Deletes the shard's data from the cluster.
    fn clear(&mut self) -> Result<(), Stop> {
        if self.topology.is_sharded() {
            // Valkey 9 has several databases in cluster mode too.
            return (0..TABLES as u64).try_for_each(|table| self.clear_slots(table));
        }
        let mut flush = Commands::default();
        flush.push(&["FLUSHALL"]);
        self.commit(self.checkpoint.next(), &flush)?;
        Ok(self.target.call(0, &["FUNCTION", "FLUSH"]).map(drop)?)
    }

    /// Deletes the keys of the shard's slots from a table, and leaves those of other shards.
    fn clear_slots(&mut self, table: u64) -> Result<(), Stop> {
        let slots = self.topology.shards[self.index].slots.clone();
        let is_own = |key: &[u8]| slots.iter().any(|range| range.contains(&slot_of(key).0));
        let mut cursor = b"0".to_vec();
        loop {
            let keys;
            (cursor, keys) = self.scan(table, &cursor)?;
            let mut deletions = Commands::default();
            deletions.push(&["SELECT", &table.to_string()]);
            for key in keys.iter().filter(|key| is_own(key)) {
                deletions.push(&[&b"UNLINK"[..], key]);
            }
            if deletions.count > 1 {
                self.commit(self.checkpoint.next(), &deletions)?;
            }
            if cursor == b"0" {
                return Ok(());
            }
        }
    }

    /// Returns the next cursor and one page of a table's keys.
    fn scan(&mut self, table: u64, cursor: &[u8]) -> Result<(Vec<u8>, Vec<Vec<u8>>), Failure> {
        let reply = self.target.call(table, &[&b"SCAN"[..], cursor, b"COUNT", b"4000"])?;
        let Value::Array(page) = &reply else { return Err(unexpected_reply(&reply)) };
        let [Value::Bulk(cursor), Value::Array(keys)] = &page[..] else {
            return Err(unexpected_reply(&reply));
        };
        let name = |key: &Value| if let Value::Bulk(key) = key { Some(key.clone()) } else { None };
        Ok((cursor.clone(), keys.iter().filter_map(name).collect()))
    }

    /// Applies the stream until the spool is exhausted. `buffer` holds its first bytes.
    ///
    /// Each batch is prepared while the previous one commits. A rejected batch is halved, because
    /// it may only be too large. If it has a bad unit (a command or `MULTI` block), the halving
    /// ends exactly at that unit.
    fn stream(&mut self, mut buffer: Vec<u8>, reader: &mut SpoolReader) -> Result<(), Stop> {
        let is_shard = self.topology.is_sharded();
        let (mut units_max, mut prepared) = (BATCH_COMMANDS_MAX, None);
        loop {
            let start = self.checkpoint.position;
            let at = |reason: Failure| {
                Stop::Fatal(reason.about(format!("stopped at offset {}", start.offset)))
            };
            if prepared.is_none() {
                fill(&mut buffer, reader, BATCH_BYTES_MAX)?;
                prepared = next_batch(&buffer, start, units_max, is_shard)
                    .map_err(|reason| at(reason.into()))?;
            }
            let Some(batch) = prepared.take() else {
                if buffer.len() >= UNIT_BYTES_MAX {
                    return Err(at("a source transaction is larger than 1 GiB".into()));
                }
                self.wait_for_input(reader)?;
                if reader.is_exhausted {
                    return Ok(());
                }
                let wanted = (2 * buffer.len()).clamp(BATCH_BYTES_MAX, UNIT_BYTES_MAX);
                fill(&mut buffer, reader, wanted)?;
                continue;
            };
            let (applied, filled) = std::thread::scope(|scope| {
                let applier = scope.spawn(|| self.apply(&batch));
                let filled = fill(&mut buffer, reader, batch.bytes + BATCH_BYTES_MAX);
                let next = next_batch(&buffer[batch.bytes..], batch.end, units_max, is_shard);
                // An error recurs when that unit is the first.
                prepared = next.ok().flatten();
                (join(applier), filled)
            });
            match applied {
                Ok(()) => {
                    buffer.drain(..batch.bytes);
                    buffer.shrink_to(4 * BATCH_BYTES_MAX);
                    units_max = (2 * units_max).min(BATCH_COMMANDS_MAX);
                }
                Err(Stop::Rejected(_)) if batch.units > 1 => {
                    (units_max, prepared) = (batch.units / 2, None);
                }
                Err(Stop::Rejected(reason)) => return Err(at(reason)),
                Err(stop) => return Err(stop),
            }
            filled?;
        }
    }

    /// Waits for more of the stream, unless the checkpoint is replaced by a cut-over or a follower.
    fn wait_for_input(&mut self, reader: &mut SpoolReader) -> Result<(), Stop> {
        loop {
            reader.wait(IDLE_INTERVAL);
            if reader.available() > 0 || reader.is_exhausted {
                return Ok(());
            }
            if self.target.checkpoint(self.index)?.as_ref() != Some(&self.checkpoint) {
                return Err(Stop::Superseded);
            }
        }
    }

    fn apply(&mut self, batch: &Batch) -> Result<(), Stop> {
        batch.cleared.iter().try_for_each(|table| self.clear_slots(*table))?;
        for (table, request) in &batch.catalog {
            // The request cannot be part of a transaction, so check the ownership just before it.
            self.commit(self.checkpoint.next(), &Commands::default())?;
            match self.target.call(*table, request) {
                // `FUNCTION DELETE` is being repeated, or another shard has sent it too.
                Err(error) if error.message == "ERR Library not found" => {}
                Err(error) if indexes::is_repetition(&error.message) => {}
                Err(error) => {
                    let name = String::from_utf8_lossy(&request[0]).to_uppercase();
                    return Err(Stop::Rejected(error.about(format!("cannot apply {name}"))));
                }
                Ok(_) => {}
            }
        }
        self.commit(Checkpoint { position: batch.end, ..self.checkpoint.next() }, &batch.writes)?;
        self.shared.applied.fetch_add(batch.bytes as u64, Ordering::Relaxed);
        if let Some(write) = &batch.rounded
            && !std::mem::replace(&mut self.has_warned_of_rounding, true)
        {
            output::eprint_line(&format!(
                "warning: {write} computes scores, which the source may round differently; `admin \
                 compare` lists the keys that differ"
            ));
        }
        if batch.messages.count > 0
            && let Err(reason) = self.target.send_once(&batch.messages)
        {
            output::eprint_line(&format!(
                "pub/sub messages may have been lost: {}",
                reason.message
            ));
        }
        Ok(())
    }

    fn commit(&mut self, next: Checkpoint, writes: &Commands) -> Result<(), Stop> {
        let swap = Swap { shard: self.index, old: Some(&self.checkpoint), new: &next };
        self.target.commit(&[swap], writes)?;
        let offset = if next.phase == Phase::Streaming { next.position.offset } else { 0 };
        self.shared.committed[self.index].store(offset, Ordering::Relaxed);
        self.checkpoint = next;
        Ok(())
    }
}

/// Moves spooled bytes to `buffer` until it has `wanted` bytes, without waiting.
fn fill(buffer: &mut Vec<u8>, reader: &mut SpoolReader, wanted: usize) -> Result<(), String> {
    let start = buffer.len();
    let length = reader.available().min(wanted.saturating_sub(start) as u64) as usize;
    // `resize` would write byte by byte, because this crate is optimised for size.
    buffer.append(&mut vec![0; length]);
    let unreadable = |error: io::Error| format!("cannot read the buffered stream: {error}");
    reader.read_exact(&mut buffer[start..]).map_err(unreadable)
}

fn join<T>(thread: std::thread::ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
