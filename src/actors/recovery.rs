//! Startup recovery: opens the data directory, and rebuilds the partitions from snapshots and the
//! log.
//!
//! A replica with a snapshot at entry 100 and a log up to 150 may have a *checkpoint* of 140: the
//! last entry that is recorded as committed. Recovery applies 101 to 140 in chunks, so a long log
//! need not fit in memory. It leaves 141 to 150 to raft, because a leader may overwrite them.

use crate::actors::maps::{self, new_placement};
use crate::actors::replica_manager::{LoggedReplica, ReplicaFactory};
use crate::actors::wal_writer::Stop;
use quorate_base::error::{Corrupt, Damaged, Declined, Error, Result};
use quorate_base::ids::{Incarnation, Millis, NodeId, Now, PartitionId, TableIndex};
use quorate_base::schema::Stage;
use quorate_cluster::map::ClusterMap;
use quorate_cluster::placement::{Placement, first_term_at};
use quorate_cluster::version::OLDEST;
use quorate_commands::{Redis, seal};
use quorate_config::{Class, Config, Durability};
use quorate_consensus::{
    Group, GroupConfig, Recovered as RecoveredGroup, ReplicaId, SnapshotMeta, UnsafeRecovery,
    plan_unsafe_recovery,
};
use quorate_partition::Partition;
use quorate_partition::bucket::{Bucket, Outbox};
use quorate_partition::record::EntryWriter;
use quorate_partition::replica::{Inheritance, Replica};
use quorate_partition::snapshot::Restorer;
use quorate_store::tables::KeyHasher;
use quorate_sys::memory::release_free_memory;
use quorate_wal::directory::{HeldReplica, Inspection, MAP, PLACEMENT};
use quorate_wal::{
    Directory, Disk, GroupLog, Identity, NodeDisk, Options, ReadOnlyDisk, Records, SegmentLog,
    Snapshot, SnapshotReader, Snapshots, Torn, reserve,
};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The number of raft ticks between heartbeats.
const HEARTBEAT_TICKS: usize = 2;

/// The number of bytes by which a segment is preallocated at a time. Writes wait meanwhile, and all
/// replicas reach the end of a step together.
const STEP_BYTES: u64 = 256 << 10;

/// The number of bytes of log that are read and applied at a time.
const REPLAY_BYTES: usize = 1 << 20;

/// The shortest time between two log lines about a recovery's progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The state recovered from a node's data directory.
pub struct RecoveredState {
    /// The data directory, locked by this process.
    pub directory: Directory,
    /// The node's latest cluster map.
    pub map: Arc<ClusterMap>,
    /// Whether the map was read from the directory, rather than derived from the configuration.
    pub is_map_stored: bool,
    /// The log, ready for appends.
    pub log: SegmentLog,
    /// The snapshot files in the data directory.
    pub snapshots: Snapshots,
    /// The node's new incarnation: the number that distinguishes this run of the process from
    /// earlier ones.
    pub incarnation: Incarnation,
    groups: BTreeMap<PartitionId, GroupLog>,
    latest: BTreeMap<PartitionId, Snapshot>,
    /// The children of splits and merges that have entries but no snapshot, each with its parents'
    /// keys so far.
    unsaved: BTreeMap<PartitionId, Vec<Inheritance>>,
    /// The keys for the children that have neither.
    inheritances: Vec<Inheritance>,
    begun: Instant,
    last_progress: Instant,
    /// The number of log records read. `torn` describes the torn tail that was truncated, if any.
    records: u64,
    torn: Option<Torn>,
    /// The number of partitions rebuilt so far. `items` counts their keys.
    partitions: usize,
    items: usize,
}

/// Opens a node's data directory and reads its log. If the disk is full, releases the reserved
/// space and retries. `newest` is the newest version that the node supports.
///
/// # Errors
/// When the directory belongs to another node, is in use, is corrupt or is not writable. The error
/// names the file.
pub fn open(
    config: &Config,
    node: NodeId,
    boot: &str,
    clock: Millis,
    newest: u32,
) -> Result<RecoveredState> {
    let dir = config.data_dir(node);
    let found = match try_open(config, node, boot, clock, newest) {
        Err(error @ Error::DiskFull(_)) if reserve::release(&NodeDisk, &dir) => {
            log::warn!(target: "node", "{error}; starting with the reserved disk space");
            try_open(config, node, boot, clock, newest)
        }
        outcome => outcome,
    }?;
    if let Err(error) = reserve::ensure(&NodeDisk, &dir) {
        log::warn!(target: "node", "cannot reserve disk space for the next start: {error}");
    }
    release_free_memory();
    Ok(found)
}

fn try_open(
    config: &Config,
    node: NodeId,
    boot: &str,
    clock: Millis,
    newest: u32,
) -> Result<RecoveredState> {
    let begun = Instant::now();
    let owner = owner(config, node);
    let mut directory =
        Directory::open(NodeDisk, &config.data_dir(node), owner.clone(), &layout(config, node))?;
    let version = directory.founding_version(newest)?;
    let (map, is_map_stored) = load_map(config, node, directory.placement(), version)?;
    check_version(config, node, &map, newest)?;
    let (config, placement) = (&maps::configure(config, node, &map), &map.placement);
    directory.set_held(held_replicas(config, node, &directory, &map, is_map_stored)?)?;
    let snapshots = Snapshots::open(NodeDisk, &directory.snapshots_dir())?;
    directory.release(&obsolete_logs(&map, node, &directory, &snapshots.all()?))?;
    let held = directory.held().clone();
    snapshots.discard(|one| !held.contains_key(&one.partition))?;
    let latest = choose_snapshots(config, &snapshots)?;
    let timing = config.replication;
    let options = Options {
        segment_bytes: timing.segment,
        step_bytes: STEP_BYTES.min(timing.segment),
        retain_bytes: timing.retain,
        long_bytes: timing.snapshot_after + timing.retain,
        direct: config.classes().iter().all(|class| class.durability != Durability::Interval),
        newest: directory.segment(),
        synced: Some(directory.synced_file()),
        ..Options::new(owner)
    };
    let (mut log, mut found) = SegmentLog::open(NodeDisk, &directory.log_dir(), options)?;
    drop_remains(&held, &mut found.groups, &mut log)?;
    check_snapshots(&latest, &found.groups, &directory.snapshots_dir())?;
    record_snapshots(&latest, &found.groups, &mut log)?;
    latest.iter().for_each(|(id, snapshot)| log.set_snapshot_size(*id, snapshot.bytes));
    directory.mark_segment(log.newest())?;
    if directory.was_interrupted() {
        // Other replicas may hold writes that this log has lost. Under the old writer id, the
        // watermark would pass those writes and delete them everywhere.
        let replicas = held.keys().copied().filter(|id| config.class_of(*id).is_eventual());
        directory.rename_writers(replicas, clock.0 / 1000)?;
    }
    let incarnation =
        directory.mark_running(boot, clock, unsynced(config, placement, node, &held))?;
    let is_unsaved = |id: &&PartitionId| {
        map.origin_of(**id).is_some() && !latest.contains_key(id) && log.next_index(**id) > 1
    };
    let unsaved = held.keys().filter(is_unsaved).map(|id| (*id, Vec::new())).collect();
    Ok(RecoveredState {
        directory,
        unsaved,
        inheritances: Vec::new(),
        map: Arc::new(map),
        is_map_stored,
        log,
        snapshots,
        incarnation,
        groups: found.groups,
        latest,
        begun,
        last_progress: begun,
        records: found.records,
        torn: found.torn,
        partitions: 0,
        items: 0,
    })
}

const RECOVER_AGAIN: &str = "its split or merge is unfinished: start the node, and if `admin partitions` \
     then lists this partition, stop the node and recover again";

/// A replica that unsafe recovery will run without a majority of its group.
pub struct ForcedReplica {
    /// The partition to which the replica belongs.
    pub id: PartitionId,
    /// The state and entries that the replica must log to do so, or the reason why it cannot.
    pub recovery: std::result::Result<UnsafeRecovery, Declined>,
}

/// Returns the partitions of a stopped node that have no majority without the `lost` nodes. Changes
/// nothing in the data directory. `progress` receives the bytes of log read and their total.
///
/// # Errors
/// When the data directory is in use or cannot be read, or when the cluster was never formed.
pub fn plan_new_cluster(
    config: &Config,
    node: NodeId,
    lost: &[NodeId],
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Vec<ForcedReplica>> {
    let (disk, owner) = (ReadOnlyDisk, owner(config, node));
    let directory =
        Directory::open(disk, &config.data_dir(node), owner.clone(), &layout(config, node))?;
    let snapshots = Snapshots::open(disk, &directory.snapshots_dir())?;
    let latest = choose_snapshots(config, &snapshots)?;
    let options = Options {
        newest: directory.segment(),
        synced: Some(directory.synced_file()),
        ..Options::new(owner)
    };
    let mut groups =
        SegmentLog::read_contents(&disk, &directory.log_dir(), &options, progress)?.groups;
    groups.retain(|id, _| directory.held().contains_key(id));
    check_snapshots(&latest, &groups, &directory.snapshots_dir())?;
    plan_forced_replicas(config, node, lost, &directory, (&snapshots, &latest), groups)
}

/// Runs unsafe recovery on a stopped node: makes its replicas the only voters of the partitions
/// that have no majority without the `lost` nodes. Returns these partitions. `progress` receives
/// the number of replicas read and their total.
///
/// # Errors
/// As [`plan_new_cluster`], or when the data directory is not writable.
pub fn force_new_cluster(
    config: &Config,
    node: NodeId,
    lost: &[NodeId],
    boot: &str,
    clock: Millis,
    newest: u32,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Vec<ForcedReplica>> {
    let RecoveredState { mut directory, mut log, snapshots, latest, mut groups, .. } =
        open(config, node, boot, clock, newest)?;
    // Opening leaves the entries on disk. The forced changes must follow them, not replace them.
    let total = groups.len() as u64;
    for (done, (id, group)) in (1..).zip(&mut groups) {
        group.entries = log.read_entries(*id, group.covered + 1, u64::MAX, usize::MAX)?;
        progress(done, total);
    }
    let all = plan_forced_replicas(config, node, lost, &directory, (&snapshots, &latest), groups)?;
    let mut records = Records::default();
    let mut trusted = Vec::new();
    for ForcedReplica { id, recovery } in &all {
        let Ok(recovery) = recovery else { continue };
        trusted.push(*id);
        records.state(*id, &recovery.state);
        for entry in &recovery.entries {
            records.entry(*id, entry.index, &[&entry.head, &entry.data]);
        }
    }
    log.write(&records)?;
    log.sync()?;
    // No node is left that could verify these replicas.
    directory.resolve_unverified(&[], &trusted, 0)?;
    // Everything is synced, so a reboot before the next start must not count as a power loss.
    directory.mark_clean()?;
    Ok(all)
}

/// Computes the records that unsafe recovery must append to each partition's log.
fn plan_forced_replicas<D: Disk + Clone>(
    config: &Config,
    node: NodeId,
    lost: &[NodeId],
    directory: &Directory<D>,
    (snapshots, latest): (&Snapshots<D>, &BTreeMap<PartitionId, Snapshot>),
    mut groups: BTreeMap<PartitionId, GroupLog>,
) -> Result<Vec<ForcedReplica>> {
    if !directory.is_formed() {
        let problem = format!("node {node} was never part of a formed cluster");
        return Err(Error::Directory(problem));
    }
    let (map, is_stored) = load_map(config, node, directory.placement(), OLDEST)?;
    let config = &maps::configure(config, node, &map);
    let mut held = held_replicas(config, node, directory, &map, is_stored)?;
    // A single replica needs no quorum unless it is moving.
    held.retain(|id, _| {
        let is_moving = map.placement.assignment(*id).is_some_and(|one| one.moving.is_some());
        map.placement.holds(*id, node)
            && (map.placement.is_replicated(*id) || is_moving && config.class_of(*id).is_logged())
    });
    // A split or merge must be completed if the map or a child proves its seal. Otherwise it may
    // have been cancelled.
    let has_begun = |id: &PartitionId| {
        map.schema.is_in(*id, Stage::Serving)
            || latest.contains_key(id)
            || groups.get(id).is_some_and(|log| !log.entries.is_empty())
    };
    let (sealed, unproven): (Vec<_>, Vec<_>) =
        map.repartitions.iter().partition(|one| one.children.iter().any(has_begun));
    let mut all = Vec::new();
    for (id, held) in held {
        let log = groups.remove(&id).unwrap_or_default();
        let replica = describe(directory, id, held);
        let setup = setup(config, &map, node, &replica, Incarnation(0), KeyHasher::new(0));
        let seal = sealed.iter().find(|one| one.parents.contains(&id)).map(|change| {
            let mut entry = EntryWriter::new();
            entry.run(&seal::forced(id, change.attempt).op(0));
            entry.take(Millis(0))
        });
        let meta = latest.get(&id).map(|snapshot| meta_of(&snapshots.read(snapshot)?)).transpose();
        let recovery = meta.map_err(|error| Declined(error.to_string())).and_then(|snapshot| {
            let (state, entries) = (log.state.map(Into::into), log.entries);
            let recovered = RecoveredGroup { state, snapshot, replayed: None, entries };
            match plan_unsafe_recovery(&setup, recovered, lost, seal)
                .map_err(|damaged| Declined(damaged.0))?
            {
                Some(_) if unproven.iter().any(|one| one.children.contains(&id)) => {
                    Err(Declined(RECOVER_AGAIN.to_owned()))
                }
                recovery => Ok(recovery),
            }
        });
        all.extend(recovery.transpose().map(|recovery| ForcedReplica { id, recovery }));
    }
    Ok(all)
}

/// Opens the data directory of a node without a log. The directory still stores the node's
/// incarnation.
///
/// # Errors
/// As [`open`].
pub fn open_record(
    config: &Config,
    node: NodeId,
    boot: &str,
    clock: Millis,
) -> Result<(Directory, Incarnation)> {
    let mut directory = Directory::open(
        NodeDisk,
        &config.data_dir(node),
        owner(config, node),
        &layout(config, node),
    )?;
    let incarnation = directory.mark_running(boot, clock, [])?;
    Ok((directory, incarnation))
}

/// Checks that the node's data directory matches the configuration, without changing it. Returns
/// the directory's state, and the map with which the node would start.
///
/// # Errors
/// The errors of [`open`] that do not require reading the log or the snapshots.
pub fn check(config: &Config, node: NodeId, newest: u32) -> Result<(Inspection, ClusterMap)> {
    let path = config.data_dir(node);
    let found = Directory::inspect(&NodeDisk, &path, owner(config, node), &layout(config, node))?;
    let (map, _) = load_map(config, node, found.placement.as_deref(), newest)?;
    check_version(config, node, &map, newest)?;
    Ok((found, map))
}

/// Refuses a rollback after `admin upgrade finalize`, because the log may then hold newer formats.
fn check_version(config: &Config, node: NodeId, map: &ClusterMap, newest: u32) -> Result<()> {
    if map.version <= newest {
        return Ok(());
    }
    Err(Error::Directory(format!(
        "this release supports at most version {newest}, but the upgrade of {} to version {} has \
         been finalized: run the cluster's release",
        config.data_dir(node).display(),
        map.version
    )))
}

/// Returns the map in a node's data directory, and true. If there is none, returns the cluster's
/// first map with this `version`, and false. `placement` is the first placement that the directory
/// records.
fn load_map(
    config: &Config,
    node: NodeId,
    placement: Option<&str>,
    version: u32,
) -> Result<(ClusterMap, bool)> {
    let Some(mut map) = maps::read(config, node)? else {
        return Ok((
            maps::first(config, stored_placement(config, node, placement)?, version),
            false,
        ));
    };
    if map.members.len() > 1 && config.node(node).is_some_and(|own| own.peer == 0) {
        return Err(Error::Config(format!(
            "node {node} belongs to a cluster of {} nodes, but has no peer port: pass --peer-port, \
             or start it with `quorate node` and the cluster's file",
            map.members.len()
        )));
    }
    // A single node has nobody to disagree with. Restarting `quorate server` with another
    // `--maxmemory-policy` therefore has the effect that it has in Redis.
    if map.members.len() == 1 && !map.defines_tables {
        map.schema.copy_limits(config.schema());
    }
    if let Some(map) =
        map.with_configured(config.schema()).filter(|map| map.members.contains_key(&node))
    {
        return Ok((map, true));
    }
    let problem =
        "the map belongs to another node, or has other tables than the configuration".into();
    Err(Error::Corrupt(Corrupt { file: config.data_dir(node).join(MAP), offset: 0, problem }))
}

/// Returns the replicas in a data directory. Until the directory belongs to a cluster, these are
/// the node's founding replicas, or none if the node is joining.
fn held_replicas<D: Disk>(
    config: &Config,
    node: NodeId,
    directory: &Directory<D>,
    map: &ClusterMap,
    is_map_stored: bool,
) -> Result<BTreeMap<PartitionId, HeldReplica>> {
    let founding = |id: PartitionId| {
        // A replica of an eventual table is alone in its group, under each of its generations.
        let first = if config.class_of(id).is_eventual() { directory.replica_of(id) } else { 1 };
        let founders = map.placement.replicas(id).iter().map(|node| ReplicaId::new(*node, first));
        (id, HeldReplica { since: 0, founders: founders.collect() })
    };
    let logged = map.placement.held_by(node).filter(|id| config.class_of(*id).is_logged());
    let is_founder = directory.is_ready() || directory.is_formed();
    let damaged = |problem: &str| {
        let problem = format!("{problem}; copy this file from another node of the cluster");
        Error::Corrupt(Corrupt { file: config.data_dir(node).join(MAP), offset: 0, problem })
    };
    // An earlier map would make the node delete the replicas that it has received since.
    match is_founder.then(|| directory.held()) {
        Some(held) if is_map_stored && held.values().any(|one| one.since > map.revision) => {
            Err(damaged("the map is older than the replicas"))
        }
        Some(held) if is_map_stored || *held == logged.clone().map(founding).collect() => {
            Ok(held.clone())
        }
        Some(_) => Err(damaged("the file is missing")),
        None => Ok(logged.filter(|_| !is_map_stored).map(founding).collect()),
    }
}

/// Returns the partitions whose log must be discarded at startup:
///
/// - A partition that the map no longer has.
/// - An in-memory partition, which has a log only for a move. Either the move has ended, or no
///   snapshot holds the keys from before the log began.
/// - A replica that the map no longer assigns to this node, and that may be the child of a split or
///   merge without a snapshot. Its log needs the keys of its parents, which may be gone.
fn obsolete_logs(
    map: &ClusterMap,
    node: NodeId,
    directory: &Directory,
    snapshots: &[Snapshot],
) -> Vec<PartitionId> {
    let is_obsolete = |(id, held): &(&PartitionId, &HeldReplica)| {
        let has_base =
            held.founders.is_empty() || snapshots.iter().any(|one| one.partition == **id);
        let Some(assignment) = map.placement.assignment(**id) else { return true };
        if !has_base
            && held.since > 0
            && held.founders.len() > 1
            && assignment.since(node) != Some(held.since)
        {
            return true;
        }
        !(map.schema.class_of(**id).is_some_and(Class::is_logged) || map.has_log(**id) && has_base)
    };
    directory.held().iter().filter(is_obsolete).map(|(id, _)| *id).collect()
}

/// Describes a replica in a data directory.
fn describe<D: Disk>(
    directory: &Directory<D>,
    id: PartitionId,
    held: HeldReplica,
) -> LoggedReplica {
    LoggedReplica {
        id,
        held,
        generation: directory.replica_of(id),
        writer: directory.writers().get(&id).copied().unwrap_or(0),
        may_have_lost_writes: directory.unverified().contains(&id),
    }
}

/// Removes the log records of deleted replicas. They remain if the node crashed during the
/// deletion.
fn drop_remains(
    held: &BTreeMap<PartitionId, HeldReplica>,
    groups: &mut BTreeMap<PartitionId, GroupLog>,
    log: &mut SegmentLog,
) -> Result<()> {
    let mut records = Records::default();
    for (id, group) in groups.extract_if(.., |id, _| !held.contains_key(id)) {
        if group != GroupLog::default() || log.next_index(id) > 1 {
            records.dropped(id);
        }
    }
    log.write(&records).and_then(|()| log.sync())
}

/// Returns the layout settings that the data directory records. The placement is written only to a
/// new directory; an existing directory keeps its own.
fn layout(config: &Config, node: NodeId) -> Vec<(&'static str, String)> {
    let mut layout = config.layout();
    // An unreadable map is reported after the directory has been opened.
    if maps::read(config, node).is_ok_and(|map| map.is_some_and(|map| map.defines_tables)) {
        layout.clear();
    } else if layout.is_empty() {
        return layout;
    }
    layout.push((PLACEMENT, new_placement(config).to_string()));
    layout
}

/// Parses and validates the placement stored in a data directory. Returns the default placement if
/// none is stored.
fn stored_placement(config: &Config, node: NodeId, stored: Option<&str>) -> Result<Placement> {
    let Some(stored) = stored else { return Ok(new_placement(config)) };
    let wrong = |reason: Damaged| {
        let dir = config.data_dir(node);
        Error::Directory(format!(
            "invalid placement (layout.placement) in {}: {reason}. Restore the directory, or move \
             it away and restart the node to copy replicated data from the other nodes",
            dir.display()
        ))
    };
    let placement = Placement::parse(stored).map_err(wrong)?;
    let is_node = |node| config.node(node).is_some();
    placement.check(&new_placement(config), is_node).map_err(wrong)?;
    Ok(placement)
}

fn owner(config: &Config, node: NodeId) -> Identity {
    Identity { cluster: config.cluster().to_owned(), node }
}

/// Selects the newest usable snapshot of each partition.
///
/// If an older snapshot still exists, the newest may have come from another node and never been
/// restored. It is then test-restored, and deleted if it is corrupt.
fn choose_snapshots<D: Disk + Clone>(
    config: &Config,
    snapshots: &Snapshots<D>,
) -> Result<BTreeMap<PartitionId, Snapshot>> {
    let hasher = KeyHasher::new(config.hash_seed());
    let mut all: BTreeMap<PartitionId, Vec<Snapshot>> = BTreeMap::new();
    for snapshot in snapshots.all()? {
        all.entry(snapshot.partition).or_default().push(snapshot);
    }
    let mut latest = BTreeMap::new();
    for (id, mut found) in all {
        while let [.., newest] = found[..] {
            let restored = match found.len() {
                1 => Ok(()),
                _ => snapshots
                    .read(&newest)
                    .and_then(|read| restore(config, read, id, hasher))
                    .map(drop),
            };
            match restored {
                Ok(()) => {
                    latest.insert(id, newest);
                    break;
                }
                Err(error @ Error::Corrupt(_)) => {
                    log::warn!(target: "snapshot", "falling back to the previous snapshot: {error}");
                    snapshots.remove(&newest)?;
                    found.pop();
                }
                Err(error) => return Err(error),
            }
        }
    }
    Ok(latest)
}

/// Checks that each log that was truncated at a snapshot still has that snapshot or a later one.
fn check_snapshots(
    latest: &BTreeMap<PartitionId, Snapshot>,
    groups: &BTreeMap<PartitionId, GroupLog>,
    dir: &Path,
) -> Result<()> {
    let index = |id: &PartitionId| latest.get(id).map_or(0, |snapshot| snapshot.index);
    if let Some((id, group)) = groups.iter().find(|(id, group)| group.covered > index(id)) {
        let covered = group.covered;
        let problem = format!("the snapshot of partition {id} at entry {covered} is missing");
        return Err(Error::Corrupt(Corrupt { file: dir.to_owned(), offset: 0, problem }));
    }
    Ok(())
}

/// Adds missing snapshot records to the log.
///
/// The node may have crashed after writing a snapshot but before recording it in the log. The
/// missing record is written now, so that the next entry does not follow a gap.
fn record_snapshots(
    latest: &BTreeMap<PartitionId, Snapshot>,
    groups: &BTreeMap<PartitionId, GroupLog>,
    log: &mut SegmentLog,
) -> Result<()> {
    let mut records = Records::default();
    for (id, snapshot) in latest {
        if groups.get(id).is_none_or(|group| group.covered < snapshot.index) {
            records.covered(*id, snapshot.index);
        }
    }
    log.write(&records).and_then(|()| log.sync())
}

fn meta_of<D: Disk>(reader: &SnapshotReader<D>) -> Result<SnapshotMeta> {
    let meta = SnapshotMeta::from_bytes(reader.meta());
    meta.ok_or_else(|| reader.damaged("invalid snapshot metadata"))
}

/// Loads a snapshot, and returns its metadata and the replica.
///
/// # Errors
/// [`Error::Corrupt`], with the file and offset.
pub fn restore<D: Disk>(
    config: &Config,
    mut reader: SnapshotReader<D>,
    id: PartitionId,
    hasher: KeyHasher,
) -> Result<(SnapshotMeta, Replica<Redis>)> {
    let meta = meta_of(&reader)?;
    let mut restorer = Restorer::new(id, hasher, reader.snapshot().bytes);
    while let Some(chunk) = reader.next_chunk()? {
        restorer.push(&chunk).map_err(|damaged| reader.damaged(&damaged.to_string()))?;
    }
    for key in restorer.take_unreadable() {
        if !config.skip_unreadable_keys {
            let remedy = "start with --skip-unreadable-keys to drop the key, or repair the file";
            return Err(reader.damaged(&format!("{key}: {remedy}")));
        }
        log::error!(
            target: "snapshot",
            "partition {id}: {key} and was dropped; delete or overwrite it, then run admin snapshot"
        );
    }
    let replica = restorer.finish().map_err(|damaged| reader.damaged(&damaged.to_string()))?;
    Ok((meta, replica))
}

impl RecoveredState {
    /// Rebuilds a replica from its snapshot and log, and places it in `bucket`. The log is applied
    /// up to its checkpoint, so only its last entries remain in memory. Call this in order of id,
    /// so that the parents of a split or merge precede their children.
    ///
    /// # Errors
    /// When the snapshot cannot be restored or the log is not a valid raft log.
    pub fn place(
        &mut self,
        bucket: &mut Bucket<Redis>,
        config: &Config,
        logged: &LoggedReplica,
        node: NodeId,
        hasher: KeyHasher,
    ) -> Result<()> {
        let (id, incarnation) = (logged.id, self.incarnation);
        let latest = self.latest.remove(&id);
        self.log_progress(format_args!("partition {id}"));
        let restored = match &latest {
            Some(snapshot) => Some(restore(config, self.snapshots.read(snapshot)?, id, hasher)?),
            None => None,
        };
        let (snapshot, replica) = restored.unzip();
        let replica = replica.or(self.inherited(id, hasher)?);
        let founders = logged.awaited_founders(&self.map).filter(|_| replica.is_none());
        let logged =
            &if replica.is_some() { logged.clone() } else { logged.starting_empty(&self.map) };
        let replica = replica.unwrap_or_else(|| Replica::new(id, hasher));
        self.partitions += 1;
        self.items +=
            TableIndex::all().map(|table| replica.tables().keyspace.len(table)).sum::<usize>();

        let invalid = |reason: Damaged| {
            Error::Config(format!("partition {id} cannot be recovered: {reason}"))
        };
        let setup = setup(config, &self.map, node, logged, incarnation, hasher);
        let state = self.groups.remove(&id).and_then(|log| log.state).map(Into::into);
        let mut recovered = RecoveredGroup { state, snapshot, ..RecoveredGroup::default() };
        let group = Group::new(&setup, recovered.clone(), 0).map_err(invalid)?;
        bucket.place(Partition::replicated(id, node, incarnation, replica, group));

        // If a majority has lost its unsynced entries, the group may overwrite committed ones.
        let checkpoint = if logged.may_have_lost_writes { 0 } else { recovered.checkpoint() };
        while recovered.applied() < checkpoint {
            let next = recovered.applied() + 1;
            let chunk =
                self.log.read_entries(id, next, checkpoint.saturating_add(1), REPLAY_BYTES)?;
            let committed = recovered.replay(&setup, chunk).map_err(invalid)?;
            bucket.replay(id, &committed).map_err(invalid)?;
            self.log_progress(format_args!("partition {id}, at entry {next} of {checkpoint}"));
        }
        self.pass_keys_on(bucket, &setup, &mut recovered).map_err(invalid)?;
        let next = recovered.applied() + 1;
        recovered.entries = self.log.read_entries(id, next, u64::MAX, usize::MAX)?;
        let snapshot = recovered.snapshot.clone().zip(latest);
        bucket.finish_replay(id, Group::new(&setup, recovered, 0).map_err(invalid)?);
        if let (Some((meta, latest)), Some(partition)) = (snapshot, bucket.partition_mut(id)) {
            partition.recovered_from(meta, latest.bytes);
        }
        founders.into_iter().for_each(|voters| bucket.await_keys(id, voters));
        for inheritance in self.inheritances.extract_if(.., |one| one.child == id) {
            bucket.inherit(inheritance, Now::default(), &mut Outbox::default());
        }
        release_free_memory();
        Ok(())
    }

    /// Logs the current `place` of a long recovery, at most once per [`PROGRESS_INTERVAL`].
    fn log_progress(&mut self, place: std::fmt::Arguments<'_>) {
        if self.last_progress.elapsed() >= PROGRESS_INTERVAL {
            self.last_progress = Instant::now();
            let (begun, total) = (self.partitions, self.directory.held().len());
            log::info!(target: "log", "replaying {place}; {begun} of {total} partitions are loaded");
        }
    }

    /// Takes the keys from a replayed partition that a split or merge has sealed, and retains them
    /// for its children that have no snapshot.
    ///
    /// Replay normally stops at the last entry recorded as committed, say 140, and would miss a
    /// seal at 143. But a child logs entries only after this node has applied the seal. If a child
    /// has entries, 141 to 143 are therefore committed, and are replayed here.
    fn pass_keys_on(
        &mut self,
        bucket: &mut Bucket<Redis>,
        setup: &GroupConfig,
        recovered: &mut RecoveredGroup,
    ) -> std::result::Result<(), Damaged> {
        let id = setup.partition;
        let is_proven = self
            .map
            .repartition_of(id)
            .is_some_and(|one| one.children.iter().any(|child| self.unsaved.contains_key(child)));
        let (mut keys, mut chunk) = (bucket.take_recovered_keys(id, false), Vec::new().into_iter());
        while is_proven && keys.is_empty() {
            let next = recovered.applied() + 1;
            if chunk.len() == 0 {
                chunk = self
                    .log
                    .read_entries(id, next, u64::MAX, REPLAY_BYTES)
                    .map_err(|error| error.to_string())?
                    .into_iter();
            }
            let Some(entry) = chunk.next() else {
                keys = bucket.take_recovered_keys(id, true);
                break;
            };
            recovered.raise_checkpoint(next);
            bucket.replay(id, &recovered.replay(setup, vec![entry])?)?;
            keys = bucket.take_recovered_keys(id, false);
        }
        for part in keys.into_iter().filter(|part| !self.latest.contains_key(&part.child)) {
            self.unsaved.get_mut(&part.child).unwrap_or(&mut self.inheritances).push(part);
        }
        Ok(())
    }

    /// Returns the state before the first entry of a child that has entries but no snapshot.
    fn inherited(&mut self, id: PartitionId, hasher: KeyHasher) -> Result<Option<Replica<Redis>>> {
        let Some((parts, extent)) = self.unsaved.remove(&id).zip(self.map.schema.extent(id)) else {
            return Ok(None);
        };
        if !Inheritance::is_complete(&parts, extent.slots) {
            let problem =
                format!("partition {id} has no snapshot, and the keys of its parents are missing");
            return Err(Error::Corrupt(Corrupt {
                file: self.directory.snapshots_dir(),
                offset: 0,
                problem,
            }));
        }
        Ok(Some(Replica::inherit(id, hasher, parts)))
    }

    /// Returns the replicas in the data directory.
    pub fn replicas(&self) -> Vec<LoggedReplica> {
        let held = self.directory.held().iter();
        held.map(|(id, held)| describe(&self.directory, *id, held.clone())).collect()
    }

    /// Logs a summary of the recovery. Call this after all partitions have been rebuilt.
    pub fn log_summary(&self) {
        let suspects = self.directory.unverified().len();
        if suspects > 0 {
            log::warn!(
                target: "log",
                "the machine crashed or lost power while this node was running: {suspects} \
                 partitions may have lost unsynced writes, and stay offline here until enough \
                 other nodes are reachable"
            );
        }
        let torn = self.torn.as_ref().map(|torn| format!(", {torn}")).unwrap_or_default();
        let RecoveredState { items, records, partitions, .. } = self;
        if *items > 0 || *records > 0 || self.torn.is_some() {
            let seconds = self.begun.elapsed().as_secs_f64();
            log::info!(
                target: "log",
                "read {partitions} partitions in {seconds:.1} s: {records} log records, on \
                 top of {items} keys from snapshots{torn}"
            );
        }
    }
}

/// The inputs for creating this node's replicas while it runs.
pub struct Factory {
    /// The node's configuration.
    pub config: Arc<Config>,
    /// The node's id.
    pub node: NodeId,
    /// The node's incarnation at startup.
    pub incarnation: Incarnation,
    /// The hash function for keys.
    pub hasher: KeyHasher,
    /// The function that stops the node.
    pub stop: Stop,
}

impl ReplicaFactory for Factory {
    fn setup(&self, replica: &LoggedReplica, map: &ClusterMap) -> GroupConfig {
        setup(&self.config, map, self.node, replica, self.incarnation, self.hasher)
    }

    fn group(&self, replica: &LoggedReplica, map: &ClusterMap) -> Option<Group> {
        let group = Group::new(&self.setup(replica, map), RecoveredGroup::default(), 0);
        let stop =
            |reason| (self.stop)(&format!("cannot create partition {}: {reason}", replica.id));
        group.map_err(stop).ok()
    }
}

/// Returns the partitions in which other nodes may rely on writes that this node acknowledged
/// before syncing them. These replicas become unverified after a machine crash.
///
/// That takes `durability: interval` and at least three replicas. A replica in a smaller group, or
/// one that is still being copied, has synced every entry that another node depends on.
fn unsynced(
    config: &Config,
    placement: &Placement,
    node: NodeId,
    held: &BTreeMap<PartitionId, HeldReplica>,
) -> Vec<PartitionId> {
    let is_unsynced = |id: &PartitionId| {
        let replicas = placement.replicas(*id);
        config.class_of(*id).durability == Durability::Interval
            && replicas.len() >= 3
            && replicas.contains(&node)
    };
    held.keys().copied().filter(is_unsynced).collect()
}

/// Returns the raft setup of a replica on `node`.
fn setup(
    config: &Config,
    map: &ClusterMap,
    node: NodeId,
    replica: &LoggedReplica,
    incarnation: Incarnation,
    hasher: KeyHasher,
) -> GroupConfig {
    let (id, voters) = (replica.id, replica.held.founders.clone());
    // A new group must exceed the terms of the partition's earlier ones, which other nodes
    // remember.
    let first_term = match voters[..] {
        [_] if !map.schema.class_of(id).is_some_and(Class::is_logged) => {
            first_term_at(replica.held.since).0
        }
        [only] if only.generation() > 1 => only.generation().into(),
        _ => 0,
    };
    let seed = [incarnation.0, u64::from(node.0), u64::from(id.0)].map(u64::to_le_bytes).concat();
    let mut setup =
        GroupConfig::new(ReplicaId::new(node, replica.generation), voters, hasher.digest(&seed));
    (setup.partition, setup.first_term) = (id, first_term);
    let timing = config.replication;
    setup.tick_ms = (timing.heartbeat.as_millis() as u64 / HEARTBEAT_TICKS as u64).max(1);
    setup.heartbeat_ticks = HEARTBEAT_TICKS;
    setup.election_ticks =
        (timing.election_timeout.as_millis() as u64).div_ceil(setup.tick_ms) as usize;
    setup.retain_bytes = per_partition_limit(map, node, timing.retain);
    setup
}

/// Divides a node-wide limit evenly among the node's logged partitions. A node that has fewer
/// than its share is expected to receive it.
pub fn per_partition_limit(map: &ClusterMap, node: NodeId, limit: u64) -> u64 {
    let is_logged = |id| {
        map.schema.class_of(id).is_some_and(Class::is_logged)
            && map.schema.is_in(id, Stage::Serving)
    };
    let logged: Vec<_> = map.placement.iter().filter(|(id, _)| is_logged(*id)).collect();
    let held = logged.iter().filter(|(id, _)| map.placement.holds(*id, node)).count();
    let share = logged.iter().map(|(_, one)| one.replicas.len()).sum::<usize>() / map.members.len();
    limit / held.max(share).max(1) as u64
}
