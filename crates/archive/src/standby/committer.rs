//! Applies the primary cluster's writes to a standby cluster, exactly once and without showing a
//! state that the primary never had.
//!
//! Each batch of changes commits together with a compare-and-swap of the [`StandbyCheckpoint`], the
//! standby's position in the archive. Suppose that a batch with `INCR n` replaces checkpoint 7
//! with 8. A retry, or the same batch from a deposed node, still expects checkpoint 7 and fails, so
//! `n` grows only once.
//!
//! A batch normally ends at a state that the primary had. If the next such state is too far away
//! for one transaction, as during the first load, the batch also makes the standby's durable
//! partitions reply `-LOADING`. Reads resume once a batch reaches such a state.

use super::routing::{GatheredKeys, PartitionBatches, PartitionLayout};
use super::shadows::CatalogCopy;
use crate::codec::Codec;
use crate::error::{ArchiveError, Result};
use crate::source::{decode, encode};
use crate::spool::{Extent, Spool};
use futures::future::LocalBoxFuture;
use quorate_base::archive::ArchiveStatus;
use quorate_base::ids::{Millis, PartitionId, TableIndex, TableSet};
use quorate_base::rules::{Rule, enabled};
use quorate_base::schema::Schema;
use quorate_base::slots::{SLOTS, SlotRange};
use quorate_batch::Batch;
use quorate_batch::machine::Transactional;
use quorate_batch::refusal::Refusal;
use quorate_commands::standby::{self, CHECKPOINT_KEY, RangeAction, RangeChange, SHADOWS_KEY};
use quorate_commands::{Redis, refusal_text};
use quorate_store::key_state::KeyState;
use quorate_store::tables::{Access, ClientAccess, KeyHasher};
use quorate_txn::lock_requests::merge;
use quorate_txn::protocol::{LockKey, LockRequest, Mode, TxnPart, TxnRequest, TxnResult};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// The delay before a failed transaction is repeated.
const RETRY: Duration = Duration::from_millis(200);

/// A batch ends at the first consistent state after 1/n of its limit, because readers wait while it
/// is applied.
const SMALL_PART: usize = 8;

/// The cost of deleting one key, counted as bytes of a batch.
const KEY_BYTES: usize = 128;

/// A batch with this many heavy commands spans at most this many ms of the primary's time, because
/// a Bucket applies it without yielding.
const HEAVY_MANY: usize = 32;
const HEAVY_SPAN_MS: u64 = 2_000;

/// The codec of spooled values. They are not encrypted, like the log in the same directory.
const PLAIN: Codec = Codec { id: 0, key: None };

/// A standby's access to its own cluster.
pub trait LocalCluster {
    /// Returns the wall-clock time.
    fn wall_clock(&self) -> Millis;
    /// Returns the report for the operator.
    fn status(&self) -> &watch::Sender<ArchiveStatus>;
    /// Returns the partitions and tables, or `None` while the tables are changing.
    fn schema(&self) -> Option<Schema>;
    /// Runs a transaction.
    fn transact(&self, request: TxnRequest) -> LocalBoxFuture<'_, TxnResult>;
    /// Returns copies of the locked keys. Large collections share their blocks with this node's
    /// replica, if it has one.
    fn read_keys(
        &self,
        parts: Vec<(PartitionId, TxnPart)>,
    ) -> LocalBoxFuture<'_, (TxnResult, Vec<KeyState>)>;
    /// Returns the MiB of keys that the cluster can hold.
    fn capacity(&self) -> u64;
    /// Returns the directory for large temporary files, unless it is `TMPDIR`.
    fn scratch_directory(&self) -> Option<PathBuf>;
    /// Fails unless the catalog still has the role on which this node acts.
    fn confirm_role(&self) -> LocalBoxFuture<'_, Result<()>>;
    /// Stores the primary's users and function libraries.
    fn copy_catalog<'a>(&'a self, catalog: &'a CatalogCopy) -> LocalBoxFuture<'a, Result<()>>;
}

/// A standby's position in the archive. It commits with each batch, so any node can continue from
/// it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct StandbyCheckpoint {
    /// The random number of the committer, and the number of commits so far.
    version: (u64, u64),
    /// The epoch of the role in which it was written.
    pub epoch: u32,
    pub access: ClientAccess,
    /// The cut at which the shadows were saved. There is none during a load, or if the data is the
    /// cluster's own.
    pub cut: Option<AppliedCut>,
    /// The number of changes after that cut that are applied too.
    changes: u64,
}

impl StandbyCheckpoint {
    fn loading() -> StandbyCheckpoint {
        StandbyCheckpoint { access: ClientAccess::Loading, ..StandbyCheckpoint::default() }
    }
}

/// The description of a cut that a standby has applied.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct AppliedCut {
    pub archive: u64,
    pub timeline: u64,
    pub sequence: u64,
    pub time: Millis,

    pub catalog: Option<PartitionId>,
}

/// The only writer of a cluster that is not the primary. Its methods retry while the cluster is
/// unavailable, and fail if another committer has replaced the checkpoint.
pub struct Committer<'a> {
    pub(super) cluster: &'a dyn LocalCluster,
    pub(super) hasher: KeyHasher,
    /// The limit of a batch in bytes.
    pub(super) bytes_max: usize,
    pub(super) stored: StandbyCheckpoint,
    pub(super) epoch: u32,
    /// Whether batches are discarded instead of committed.
    pub(super) is_dry_run: bool,
    id: u64,
    /// The last committed cut, and the number of changes read since. The count includes the changes
    /// that are skipped because an earlier committer has applied them.
    since: (Option<AppliedCut>, u64),
    pending: Batch,
    /// The number of heavy commands in the batch, and the primary's time of the first.
    heavy: (usize, Option<Millis>),
    /// The cost of the pending changes of whole ranges, in bytes, and the key counts from which it
    /// is estimated.
    range_bytes: usize,
    key_counts: BTreeMap<TableIndex, usize>,
}

impl<'a> Committer<'a> {
    /// Reads the checkpoint, and closes the partitions to writes.
    ///
    /// `id` must be random, and `epoch` is that of the cluster's role.
    pub async fn new(
        cluster: &'a dyn LocalCluster,
        hasher: KeyHasher,
        bytes_max: usize,
        (id, epoch): (u64, u32),
    ) -> Result<Committer<'a>> {
        let (stored, since, heavy, pending, range_bytes, key_counts) = Default::default();
        let mut committer = Committer {
            cluster,
            hasher,
            bytes_max,
            stored,
            epoch,
            id,
            is_dry_run: false,
            since,
            pending,
            heavy,
            range_bytes,
            key_counts,
        };
        committer.stored = committer.read_checkpoint().await?;
        committer.since.0 = committer.stored.cut;
        if committer.stored.epoch > epoch {
            return Err(superseded());
        }
        committer.close().await?;
        cluster.status().send_modify(|status| status.is_loading = committer.is_loading());
        Ok(committer)
    }

    /// Makes the partitions reject writes, unless this epoch has opened them. Every earlier write
    /// is in their logs when this returns.
    async fn close(&mut self) -> Result<()> {
        if self.stored.access != ClientAccess::Open || self.stored.epoch == self.epoch {
            return Ok(());
        }
        self.commit(
            StandbyCheckpoint { access: ClientAccess::ReadOnly, ..StandbyCheckpoint::default() },
            None,
        )
        .await
    }

    /// Makes the partitions accept writes.
    pub async fn open(&mut self) -> Result<()> {
        self.commit(StandbyCheckpoint { access: ClientAccess::Open, ..self.stored }, None).await
    }

    /// Returns the archive's id and the time of the last applied cut, unless the data is the
    /// cluster's own.
    pub fn applied(&self) -> Option<(u64, Millis)> {
        self.stored.cut.map(|cut| (cut.archive, cut.time))
    }

    /// Returns whether the cluster has only part of a state.
    pub fn is_loading(&self) -> bool {
        self.stored.access == ClientAccess::Loading
    }

    /// Makes a new standby reject reads until its first load has ended. Fails if it has keys, which
    /// that load would delete.
    pub async fn begin_empty(&mut self) -> Result<()> {
        for table in TableIndex::all() {
            if !self.is_loading() && self.count_keys(table).await? > 0 {
                return Err(ArchiveError::Usage(format!(
                    "table {table} has keys: delete all keys with `admin demote --force`, or keep \
                     them with `admin promote --force`"
                )));
            }
        }
        self.commit(StandbyCheckpoint::loading(), None).await
    }

    /// Fails unless these tables can hold the primary's keys.
    pub(super) async fn check_tables(&self, tables: TableSet) -> Result<()> {
        if tables.is_empty() {
            return Err(ArchiveError::Usage(
                "the primary archives no strong table: set its archive.caches".into(),
            ));
        }
        let layout = self.layout().await;
        let is_unfit = |table: &_| {
            layout.partitions(*table).first().is_none_or(|(_, id)| !layout.logged.contains(id))
        };
        tables.iter().find(is_unfit).map_or(Ok(()), |table| {
            Err(ArchiveError::Usage(format!(
                "table {table} must be strong and durable, as it is in the primary"
            )))
        })
    }

    /// Starts a load, by deleting all keys.
    pub(super) async fn begin_load(&mut self) -> Result<()> {
        (self.since, self.pending) = Default::default();
        RangeChange::new(RangeAction::Clear, TableIndex::all()).push(&mut self.pending);
        self.commit_part(ClientAccess::Loading).await
    }

    /// Returns whether the next change is skipped, because an earlier committer has applied it.
    fn is_ahead(&self) -> bool {
        self.since.0.is_some() && self.since.1 < self.stored.changes
    }

    /// Adds changes to the batch.
    pub(super) async fn add(&mut self, changes: &Batch) -> Result<()> {
        for change in changes.iter() {
            let time = standby::time_if_heavy(&change);
            let is_slow = self.heavy.0 >= HEAVY_MANY
                && time
                    .zip(self.heavy.1)
                    .is_some_and(|(time, first)| time.0.abs_diff(first.0) > HEAVY_SPAN_MS);
            if is_slow
                || self.bytes() > self.bytes_max / if self.is_loading() { SMALL_PART } else { 1 }
            {
                self.commit_part(ClientAccess::Loading).await?;
            }
            if !self.is_ahead() {
                self.pending.push_op(&change);
                self.heavy = (self.heavy.0 + usize::from(time.is_some()), self.heavy.1.or(time));
                if let Some(range) = RangeChange::read(&change)
                    .filter(|range| range.slots != SlotRange::ALL && range.action.visits_keys())
                {
                    for table in range.tables {
                        self.range_bytes += self.count_keys(table).await?
                            * KEY_BYTES
                            * usize::from(range.slots.count())
                            / usize::from(SLOTS);
                    }
                }
            }
            self.since.1 += 1;
        }
        Ok(())
    }

    fn bytes(&self) -> usize {
        self.pending.encoded_len() + self.range_bytes
    }

    /// Returns whether the batch should end at the next state that the primary had.
    pub(super) fn is_due(&self) -> bool {
        self.heavy.0 > 0 || self.bytes() > self.bytes_max / SMALL_PART
    }

    /// Commits the batch between two cuts.
    pub(super) async fn commit_part(&mut self, access: ClientAccess) -> Result<()> {
        let (cut, changes) = self.since;
        self.commit(StandbyCheckpoint { access, cut, changes, ..self.stored }, None).await
    }

    /// Commits the batch at a cut, with the saved shadows.
    pub(super) async fn commit_cut(&mut self, cut: AppliedCut, shadows: Vec<u8>) -> Result<()> {
        if self.is_ahead() {
            return Ok(());
        }
        self.commit(
            StandbyCheckpoint {
                access: ClientAccess::ReadOnly,
                cut: Some(cut),
                changes: 0,
                ..self.stored
            },
            Some(shadows),
        )
        .await?;
        self.since = (Some(cut), 0);
        self.key_counts.clear();
        Ok(())
    }

    /// Returns the saved shadows. If they are newer than the checkpoint, the next commit fails.
    pub(super) async fn read_shadows(&self) -> Result<Vec<u8>> {
        self.read_key(SHADOWS_KEY).await
    }

    /// Fails if another node has changed the checkpoint.
    pub(super) async fn check_current(&self) -> Result<()> {
        if self.read_checkpoint().await? == self.stored { Ok(()) } else { Err(superseded()) }
    }

    async fn commit(&mut self, next: StandbyCheckpoint, shadows: Option<Vec<u8>>) -> Result<()> {
        let (spool, large) = self.commit_batch(next, shadows.as_deref()).await?;
        for extent in &large {
            let piece: Batch = decode(&spool.load(&PLAIN, *extent)?)
                .ok_or_else(|| ArchiveError::Unavailable("a temporary file is damaged".into()))?;
            piece.iter().for_each(|change| self.pending.push_op(&change));
            if self.is_due() {
                self.commit_batch(StandbyCheckpoint::loading(), None).await?;
            }
        }
        if !large.is_empty() {
            self.commit_batch(next, shadows.as_deref()).await?;
        }
        Ok(())
    }

    /// Commits the pending changes with the checkpoint `wanted`.
    ///
    /// A change across partitions, such as `RENAME`, may produce values that are too large for one
    /// batch. These are returned in a temporary file for the caller to send, and the checkpoint is
    /// set to "loading" instead. If this node fails before it has sent them, its successor
    /// therefore loads everything again.
    async fn commit_batch(
        &mut self,
        wanted: StandbyCheckpoint,
        shadows: Option<&[u8]>,
    ) -> Result<(Spool, Vec<Extent>)> {
        let mut large = Default::default();
        while !self.is_dry_run {
            let layout = self.layout().await;
            let (changes, values) = self.divide(&layout).await?;
            large = self.spool(values)?;
            let next = if large.1.is_empty() { wanted } else { StandbyCheckpoint::loading() };
            let next = StandbyCheckpoint {
                version: (self.id, self.stored.version.1 + 1),
                epoch: self.epoch,
                ..next
            };
            let replies = self
                .attempt(Mode::Write, self.plan(&layout, changes, next, shadows).await?)
                .await?;
            let is_committed = replies
                .is_some_and(|replies| !replies.iter().any(|reply| Redis::has_failed(reply)));
            match if is_committed { next } else { self.read_checkpoint().await? } {
                found if found == next => {
                    self.stored = next;
                    self.report_applied();
                    break;
                }
                found if found == self.stored || !enabled(Rule::ReplaysNeedTheirCheckpoint) => {
                    sleep(RETRY).await
                }
                _ => return Err(superseded()),
            }
        }
        (self.pending, self.range_bytes, self.heavy) = Default::default();
        Ok(large)
    }

    /// Moves values to a file, as the changes that create them piece by piece. Otherwise the
    /// `RENAME` of a 100 MB list would need 200 MB: the follower's copy, and the partition's new
    /// list.
    fn spool(&self, values: Vec<KeyState>) -> Result<(Spool, Vec<Extent>)> {
        let (mut spool, now) =
            (Spool::new(self.cluster.scratch_directory()), self.cluster.wall_clock());
        let pieces = values.iter().flat_map(|state| standby::pieces(state, self.hasher, now));
        let extents =
            pieces.map(|piece| spool.save(&PLAIN, &encode(&piece))).collect::<Result<Vec<_>>>()?;
        Ok((spool, extents))
    }

    /// Returns each partition's pending changes, and the computed values if these do not fit.
    async fn divide(&self, layout: &PartitionLayout) -> Result<(PartitionBatches, Vec<KeyState>)> {
        let mut gathered = GatheredKeys::find(&self.pending, layout)?;
        let (mut changes, states) = loop {
            let fetched = self.fetch(&Vec::from_iter(gathered.keys())).await?;
            if let Some(divided) = gathered.divide((&self.pending, layout), fetched, self.hasher) {
                break divided;
            }
        };
        let fits = states
            .iter()
            .flat_map(|state| &state.held)
            .map(|held| held.value.bytes())
            .sum::<usize>()
            <= self.bytes_max;
        for state in &states {
            let deletion = KeyState {
                table: state.table,
                key: state.key.clone(),
                held: None,
                events: Vec::new(),
            };
            let id = layout.partition(state.table, &state.key);
            id.into_iter().for_each(|id| {
                standby::push_state(
                    changes.entry(id).or_default(),
                    if fits { state } else { &deletion },
                    self.cluster.wall_clock(),
                )
            });
        }
        Ok((changes, if fits { Vec::new() } else { states }))
    }

    pub(super) fn report_applied(&self) {
        let applied = self.stored.cut.filter(|_| !self.is_loading()).map(|cut| cut.time);
        self.cluster.status().send_modify(|status| {
            (status.applied, status.is_loading, status.problem) = (applied, self.is_loading(), None)
        });
    }

    /// Returns each partition's operations for its changes and a new checkpoint.
    async fn plan(
        &self,
        layout: &PartitionLayout,
        mut changes: PartitionBatches,
        next: StandbyCheckpoint,
        shadows: Option<&[u8]>,
    ) -> Result<PartitionBatches> {
        let keeper = layout.partition(TableIndex::CATALOG, SHADOWS_KEY);
        keeper.into_iter().for_each(|id| {
            changes.entry(id).or_default();
        });
        if (next.access, next.epoch, next.cut.is_some())
            != (self.stored.access, self.stored.epoch, true)
        {
            layout.logged.iter().for_each(|id| {
                changes.entry(*id).or_default();
            });
        }
        let mut parts = PartitionBatches::new();
        for (id, changes) in changes {
            let access = if layout.logged.contains(&id) { next.access } else { ClientAccess::Open };
            standby::push_replay(
                parts.entry(id).or_default(),
                id,
                access,
                &changes,
                shadows.filter(|_| keeper == Some(id)),
            );
        }
        let home = layout.partition(TableIndex::CATALOG, CHECKPOINT_KEY).ok_or_else(superseded)?;
        let old = if enabled(Rule::ReplaysNeedTheirCheckpoint) {
            self.stored
        } else {
            self.read_checkpoint().await?
        };
        let old = if old == StandbyCheckpoint::default() { Vec::new() } else { encode(&old) };
        standby::push_checkpoint(parts.entry(home).or_default(), home, [&old, &encode(&next)]);
        Ok(parts)
    }

    async fn read_checkpoint(&self) -> Result<StandbyCheckpoint> {
        match &self.read_key(CHECKPOINT_KEY).await?[..] {
            [] => Ok(StandbyCheckpoint::default()),
            bytes => decode(bytes).ok_or_else(|| {
                ArchiveError::Usage("CLUSTER CHECKPOINT 16383 is reserved: set it to \"\"".into())
            }),
        }
    }

    async fn read_key(&self, key: &[u8]) -> Result<Vec<u8>> {
        let held = self
            .fetch(&[(TableIndex::CATALOG, key)])
            .await?
            .into_iter()
            .find(|state| state.key == key)
            .and_then(|state| state.held);
        Ok(held.map(|held| held.value.borrow().content().to_vec()).unwrap_or_default())
    }

    async fn fetch(&self, keys: &[(TableIndex, &[u8])]) -> Result<Vec<KeyState>> {
        let lock = |table, key: &[u8]| LockRequest {
            key: LockKey::Key(table, key.to_vec()),
            access: Access::Read,
        };
        while !keys.is_empty() {
            let (layout, mut locks) = (self.layout().await, BTreeMap::new());
            for &(table, key) in keys {
                // The key of the catalog lets the read into a loading partition.
                layout.partition(table, key).into_iter().for_each(|id| {
                    locks
                        .entry(id)
                        .or_insert_with(|| vec![lock(TableIndex::CATALOG, CHECKPOINT_KEY)])
                        .push(lock(table, key))
                });
            }
            let parts = locks
                .into_iter()
                .map(|(id, locks)| (id, TxnPart { locks: merge(locks), ..TxnPart::default() }));
            let (result, states) = self.cluster.read_keys(parts.collect()).await;
            if self.replies_of(result).await?.is_some() {
                return Ok(states);
            }
        }
        Ok(Vec::new())
    }

    async fn count_keys(&mut self, table: TableIndex) -> Result<usize> {
        while !self.key_counts.contains_key(&table) {
            let mut parts = PartitionBatches::new();
            self.layout()
                .await
                .partitions(table)
                .iter()
                .for_each(|(_, id)| standby::push_count(parts.entry(*id).or_default(), *id, table));
            let replies = if parts.is_empty() {
                Some(Vec::new())
            } else {
                self.attempt(Mode::Read, parts).await?
            };
            let count = |reply: &Vec<u8>| Some(u64::from_le_bytes(*reply.first_chunk()?) as usize);
            self.key_counts
                .extend(replies.map(|replies| (table, replies.iter().filter_map(count).sum())));
        }
        Ok(self.key_counts[&table])
    }

    /// Runs a transaction once. The caller plans each attempt again, because partitions may split.
    async fn attempt(&self, mode: Mode, parts: PartitionBatches) -> Result<Option<Vec<Vec<u8>>>> {
        let parts = parts.into_iter().map(|(id, batch)| (id, batch.into())).collect();
        let request = TxnRequest {
            mode,
            parts,
            coordinator_ops: Batch::new(),
            is_all_or_nothing: mode == Mode::Write,
            allowance: 0,
        };
        self.replies_of(self.cluster.transact(request).await).await
    }

    /// Returns a transaction's replies. If it should be repeated instead, reports the reason and
    /// waits.
    async fn replies_of(&self, result: TxnResult) -> Result<Option<Vec<Vec<u8>>>> {
        let problem = match result {
            TxnResult::Done(parts) => {
                return Ok(Some(
                    parts
                        .iter()
                        .flat_map(|replies| (0..replies.len()).map(|at| replies.get(at).to_vec()))
                        .collect(),
                ));
            }
            TxnResult::Refused(Refusal::CostLimit) => {
                return Err(ArchiveError::Usage(TOO_LARGE.into()));
            }
            TxnResult::Refused(Refusal::Exhausted) => {
                Some("the nodes are short of memory: give them more, or add nodes".into())
            }
            TxnResult::Refused(refusal) | TxnResult::Unknown(refusal) => {
                Some(refusal_text(&refusal))
            }
            TxnResult::Changed | TxnResult::Deferred(..) => None,
        };
        self.cluster.status().send_modify(|status| status.problem = problem);
        sleep(RETRY).await;
        Ok(None)
    }

    async fn layout(&self) -> PartitionLayout {
        loop {
            if let Some(schema) = self.cluster.schema() {
                return PartitionLayout::of(&schema);
            }
            sleep(RETRY).await;
        }
    }
}

const TOO_LARGE: &str = "a command of the primary needs large keys of several partitions: give \
                         the standby fewer partitions";

fn superseded() -> ArchiveError {
    ArchiveError::Unavailable("another node has advanced the standby".into())
}
