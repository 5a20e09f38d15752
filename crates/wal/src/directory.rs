//! A node's data directory: its owner, its lock, and the node state stored outside the log.
//!
//! Starting on another node's directory, or on one that is already in use, would break the data's
//! guarantees. The directory therefore has a human-readable identity file, and a lock that the
//! kernel releases when the process exits.
//!
//! The identity file records the **layout**: the settings that determine where keys are stored.
//! With a different layout, the node would look for keys in the wrong places. Its other fields
//! include:
//!
//! - **founding_version**: the protocol and format version with which the cluster was created.
//! - **cluster_id**: the cluster's random id. It is stored as **proposed_id** until the cluster has
//!   formed.
//! - **ready**: set before the node announces that it is ready to form the cluster. The cluster
//!   forms once all nodes are ready, and no node acknowledges anything earlier. A ready directory
//!   that is not yet formed has therefore lost nothing. A directory that was never ready, in a
//!   formed cluster, belongs to a new node or replaces a lost directory.
//! - **formed**: whether the cluster has formed. If so, a restart waits for a majority instead of
//!   all nodes.
//! - **replica**: the default generation of the node's replicas, which **replaced** overrides per
//!   partition. A generation is part of a replica's raft id. It increases when acknowledged writes
//!   may be lost, so that the replica rejoins as a new member.
//! - **held**: the replicas in this directory. Records and snapshots of any other partition are the
//!   remains of a deleted replica.
//! - **suspect**: the unverified partitions, whose logs may lack acknowledged writes. The node
//!   takes no part in them until each replica is either trusted again or replaced.
//! - **segment** and **noted**: the newest log segment, and whether the file with the log's last
//!   synced position exists. Startup fails if either file is missing.
//! - **life**: the node's incarnation (the id of one run), so that the next one is higher
//!   regardless of the clock.
//! - **seen**: the latest incarnation and generation of each other node, for a node that loses its
//!   directory.
//! - **boot** and **stopped**: the machine's boot id during the last run, and whether the node
//!   stopped cleanly. Unsynced writes survive a process crash, but not a machine crash.

use super::disk::{Disk, File, NodeDisk, failed, write_failed};
use quorate_base::error::{Corrupt, Error, Result};
use quorate_base::ids::{
    ClusterId, ClusterIdState, Incarnation, LastSeen, Millis, NodeId, PartitionId, ReplicaId,
};
use quorate_base::rules::{Rule, enabled};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fmt, io};

/// The owner of a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster's name in `cluster.yaml`.
    pub cluster: String,
    /// The node's id.
    pub node: NodeId,
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} of cluster {}", self.node, self.cluster)
    }
}

/// A replica that a data directory holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeldReplica {
    /// The revision of the cluster map that assigned the partition to this node, or 0 if the node
    /// has held it since the cluster was formed.
    pub since: u64,
    /// The initial voters of the Raft group. Empty if the replica starts from a snapshot.
    pub founders: Vec<ReplicaId>,
}

/// An open data directory, locked by this process until the value is dropped.
pub struct Directory<D: Disk = NodeDisk> {
    disk: D,
    path: PathBuf,
    #[cfg(test)]
    is_new: bool,
    /// Whether the cluster was already formed when the directory was opened. `last_incarnation` is
    /// the incarnation stored at that time.
    was_formed: bool,
    last_incarnation: Incarnation,
    /// The current contents of the identity file.
    record: IdentityFile,
    _lock: D::Lock,
}

/// The result of [`Directory::inspect`].
#[derive(Debug, Default)]
pub struct Inspection {
    /// The stored assignment of partitions to nodes, as [`Directory::placement`] returns it.
    pub placement: Option<String>,
    /// Whether a running process has locked the directory.
    pub is_in_use: bool,
    /// Whether the directory belongs to a formed cluster.
    pub is_formed: bool,
}

/// The contents of the identity file.
#[derive(Clone, Debug, PartialEq, Eq)]
struct IdentityFile {
    owner: Identity,
    cluster_id: ClusterIdState,
    /// See [`Directory::founding_version`].
    founding_version: u32,
    /// The layout's fields as ordered name-value pairs.
    layout: Vec<(String, String)>,
    incarnation: Incarnation,
    /// The most recent earlier incarnations since the cluster formed, oldest first. They are used
    /// to detect that the directory is a stale copy.
    past: Vec<Incarnation>,
    segment: u32,
    /// Whether the log has a sync marker. Once this is set, a missing marker file is reported as
    /// corruption.
    has_sync_marker: bool,
    replica: u32,
    /// Per-partition replica generations that supersede `replica`.
    replaced: BTreeMap<PartitionId, u32>,
    held: BTreeMap<PartitionId, HeldReplica>,
    unverified: BTreeSet<PartitionId>,
    /// The writer ids of eventual-table replicas. See [`Directory::writers`].
    writers: BTreeMap<PartitionId, u32>,
    ready: bool,
    formed: bool,
    seen: BTreeMap<NodeId, LastSeen>,
    boot: Option<String>,
    clean: bool,
}

/// The format of the directory, as the field `directory_format` of the identity file gives it.
const FORMAT: &str = "3";
const IDENTITY: &str = "identity";
/// An empty file that marks the directory as a stale copy. The node does not start while it exists.
const STALE: &str = "stale";
/// One node with a directory from a clone of the cluster can make all intact directories appear
/// stale. Replacing them would lose the cluster's data.
const STALE_REMEDY: &str = "if a majority of the nodes is healthy, move it away and restart the \
    node to rejoin with new replicas; otherwise keep it, because another node may have started \
    with the wrong directory, and see \"Replace a data directory\" in the runbooks";
/// The number of earlier incarnations that the identity file keeps.
const PAST_INCARNATIONS_MAX: usize = 64;
const LOCK: &str = "lock";
const LOG: &str = "log";
const SNAPSHOTS: &str = "snapshots";
const SYNCED: &str = "synced";
/// The file that stores the node's latest known revision of the users and settings.
pub const USERS: &str = "users";
/// An empty file that accompanies a new [`USERS`] file until that file records the users that the
/// node declares.
pub const JOINING: &str = "joining";
/// The file that stores the node's latest revision of the cluster map.
pub const MAP: &str = "map";
/// The first line of the identity file.
const HEAD: &str = "# Whose data this directory holds. Kept by the node; do not edit.\n";

/// The prefix of layout fields in the identity file.
const LAYOUT: &str = "layout.";

/// The layout field with the nodes on which the cluster first placed each partition. Once the node
/// is ready to form the cluster, a stored placement takes precedence over a newly computed one.
pub const PLACEMENT: &str = "placement";

/// The maximum size of the identity file, in bytes. It is enough to list every partition of the
/// largest cluster four times.
const IDENTITY_BYTES_MAX: u64 = 16 << 20;

impl<D: Disk> Directory<D> {
    /// Opens and locks a node's data directory, creating it if needed. `layout` lists the settings
    /// that must stay unchanged for the data to be found. It is empty if the node persists no
    /// table.
    ///
    /// # Errors
    /// [`Error::Directory`], naming the directory and any conflicting values, if the directory:
    ///
    /// - belongs to another node or cluster, or has a different layout;
    /// - is in use by another process;
    /// - has an unsupported format; or
    /// - contains data but no identity file.
    ///
    /// [`Error::Corrupt`] if the identity file is damaged.
    pub fn open(
        disk: D,
        path: &Path,
        owner: Identity,
        layout: &[(&str, String)],
    ) -> Result<Directory<D>> {
        let shown = path.display();
        // Taking the lock would create a file.
        check_format(&disk, path)?;
        disk.make_dir(path).map_err(write_failed(path, 0))?;
        let lock = disk.lock(&path.join(LOCK)).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => Error::Directory(format!(
                "data directory {shown} is in use by another process (wanted by {owner})"
            )),
            _ => failed("lock", &path.join(LOCK))(error),
        })?;
        let (record, is_new) = load(&disk, path, owner, layout)?;
        let (path, was_formed, last_incarnation) =
            (path.to_owned(), record.formed, record.incarnation);
        let directory = Directory {
            disk,
            path,
            #[cfg(test)]
            is_new,
            was_formed,
            last_incarnation,
            record,
            _lock: lock,
        };
        let path = &directory.path;
        for dir in [directory.log_dir(), directory.snapshots_dir()] {
            directory.disk.make_dir(&dir).map_err(write_failed(&dir, 0))?;
        }
        if is_new {
            directory.save(&directory.record)?;
            // Make the new directory's own entry durable, along with any ancestors that were just
            // created.
            for above in path.ancestors().skip(1).filter(|dir| !dir.as_os_str().is_empty()) {
                if directory.disk.sync_dir(above).is_err() {
                    break;
                }
            }
        }
        Ok(directory)
    }

    /// Validates a directory as [`Directory::open`] does, but changes no data. The directory may be
    /// missing or in use.
    ///
    /// # Errors
    /// The same as [`Directory::open`], except for a directory that is in use.
    pub fn inspect(
        disk: &D,
        path: &Path,
        owner: Identity,
        layout: &[(&str, String)],
    ) -> Result<Inspection> {
        if disk.list(path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            return Ok(Inspection::default());
        }
        check_format(disk, path)?;
        let (record, _) = load(disk, path, owner, layout)?;
        let lock = path.join(LOCK);
        let is_in_use = !is_absent(disk, &lock)
            && disk.lock(&lock).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
        Ok(Inspection {
            placement: record.placement().map(str::to_owned),
            is_in_use,
            is_formed: record.formed,
        })
    }

    /// Returns the stored assignment of partitions to nodes, or `None` if the node persists no
    /// table.
    pub fn placement(&self) -> Option<&str> {
        self.record.placement()
    }

    /// Returns the path of the log directory.
    pub fn log_dir(&self) -> PathBuf {
        self.path.join(LOG)
    }

    /// Returns the path of the snapshot directory.
    pub fn snapshots_dir(&self) -> PathBuf {
        self.path.join(SNAPSHOTS)
    }

    /// Returns the path of the log's sync marker.
    pub fn synced_file(&self) -> PathBuf {
        self.path.join(SYNCED)
    }

    /// Returns the number of the newest log segment as recorded in the identity file, or 0 if there
    /// is none. Recovery uses it to detect a missing last segment.
    pub fn segment(&self) -> u32 {
        self.record.segment
    }

    /// Persists the number of the segment being written. Call this before relying on any record in
    /// that segment.
    pub fn mark_segment(&mut self, segment: u32) -> Result<()> {
        self.change(|record| record.segment = segment)
    }

    /// Returns whether this process created the directory.
    #[cfg(test)]
    pub(crate) fn is_new(&self) -> bool {
        self.is_new
    }

    /// Returns the cluster id.
    pub fn cluster_id(&self) -> ClusterIdState {
        self.record.cluster_id
    }

    /// Persists the cluster id. Call this before announcing the id to another node.
    pub fn set_cluster_id(&mut self, state: ClusterIdState) -> Result<()> {
        self.change(|record| {
            if record.cluster_id.is_abandoned_by(state) {
                record.ready = false;
                record.seen.clear();
            }
            record.cluster_id = state;
        })
    }

    /// Returns whether the node has been ready to form the cluster, in this run or an earlier one.
    pub fn is_ready(&self) -> bool {
        self.record.ready
    }

    /// Persists that the node has contacted all other nodes. Call this before announcing readiness.
    pub fn mark_ready(&mut self) -> Result<()> {
        self.change(|record| record.ready = true)
    }

    /// Returns the version of the cluster's first map, which is the `newest` that the node
    /// supports.
    ///
    /// Once the node is ready, the stored version takes precedence. The node may crash before it
    /// stores the map, and restart with another release.
    pub fn founding_version(&mut self, newest: u32) -> Result<u32> {
        if !self.record.ready && !self.record.formed {
            self.change(|record| record.founding_version = newest)?;
        }
        Ok(self.record.founding_version)
    }

    /// Returns whether the cluster has formed.
    pub fn is_formed(&self) -> bool {
        self.record.formed
    }

    /// Persists that the cluster has formed, so that a restart waits for a majority instead of all
    /// nodes, and settles the cluster id. The flag is never cleared.
    pub fn mark_formed(&mut self) -> Result<()> {
        self.change(IdentityFile::form)
    }

    /// Deletes the [reserve](crate::reserve), and returns whether there was one.
    pub fn release_reserve(&self) -> bool {
        crate::reserve::release(&self.disk, &self.path)
    }

    /// Returns the directory's own generation, which differs from that of the node's earlier
    /// directories.
    pub fn generation(&self) -> u32 {
        self.record.replica
    }

    /// Returns the generation of this node's replica of `partition`, starting at 1.
    pub fn replica_of(&self, partition: PartitionId) -> u32 {
        let held = self.record.held.get(&partition);
        match (self.record.replaced.get(&partition), held.map(|held| &held.founders[..])) {
            (Some(replaced), _) => self.record.replica.max(*replaced),
            // A sole founder must keep its generation, because no other voter could admit a new
            // one.
            (None, Some([only])) => only.generation(),
            (None, _) => self.record.replica,
        }
    }

    /// Returns the replicas in this directory.
    pub fn held(&self) -> &BTreeMap<PartitionId, HeldReplica> {
        &self.record.held
    }

    /// Persists the replicas of a new directory.
    pub fn set_held(&mut self, held: BTreeMap<PartitionId, HeldReplica>) -> Result<()> {
        self.change(|record| record.held = held)
    }

    /// Persists that the replicas of these partitions are deleted. Their generations stay on
    /// record, so that they are never used again. The caller must then remove their records and
    /// snapshots.
    pub fn release(&mut self, partitions: &[PartitionId]) -> Result<()> {
        let mut next = self.record.clone();
        for partition in partitions {
            if next.held.remove(partition).is_some() {
                next.replaced.insert(*partition, self.replica_of(*partition));
                next.unverified.remove(partition);
            }
        }
        self.change(|record| *record = next)
    }

    /// Forgets the generations of released partitions that no longer exist, so that splits and
    /// merges do not grow the file. The highest generation stays on record. The next change
    /// persists this.
    pub fn forget(&mut self, is_deleted: impl Fn(PartitionId) -> bool) {
        let IdentityFile { replaced, held, .. } = &mut self.record;
        let highest = replaced.iter().max_by_key(|(_, generation)| **generation).map(|(id, _)| *id);
        replaced.retain(|id, _| !is_deleted(*id) || held.contains_key(id) || Some(*id) == highest);
    }

    /// Persists new, empty replicas, each with a generation that its partition has never had on
    /// this node, and returns them with these generations. `describe` returns a replica, given its
    /// index in `partitions` and its generation. `second` is the wall clock, as for
    /// [`Directory::reset_replicas`].
    pub fn acquire(
        &mut self,
        partitions: &[PartitionId],
        second: u64,
        describe: impl Fn(usize, u32) -> HeldReplica,
    ) -> Result<Vec<(PartitionId, HeldReplica, u32)>> {
        let unused = next_generation(self.latest_replica(), second);
        let mut acquired = Vec::new();
        self.change(|record| {
            for (index, &id) in partitions.iter().enumerate() {
                // Another replica of the same eventual table may have written under the node-wide
                // generation, so a partition that arrives later must not use it.
                let HeldReplica { since, founders } = describe(index, record.replica);
                let is_first =
                    !record.replaced.contains_key(&id) && (since == 0 || founders.len() > 1);
                let generation = if is_first { record.replica } else { unused };
                let replica = describe(index, generation);
                record.replaced.insert(id, generation);
                record.held.insert(id, replica.clone());
                acquired.push((id, replica, generation));
            }
        })?;
        Ok(acquired)
    }

    /// Returns the highest generation of any of this node's replicas or writer ids. A node-wide new
    /// generation must exceed it.
    pub fn latest_replica(&self) -> u32 {
        let IdentityFile { replaced, writers, .. } = &self.record;
        replaced.values().chain(writers.values()).copied().fold(self.record.replica, u32::max)
    }

    /// Forgets all replicas, and returns the generation of the next ones. Used when a node is new
    /// in a formed cluster, or has lost its data.
    ///
    /// The lost directory's generation is unknown, so the new one is chosen above `seen`, the
    /// highest that other nodes know. It is also at least `second`, the wall clock in Unix seconds,
    /// in case a generation was used that no other node saw.
    pub fn reset_replicas(&mut self, second: u64, seen: u32) -> Result<u32> {
        let last = self.latest_replica().max(seen);
        self.change(|record| {
            record.replica = next_generation(last, second);
            record.replaced.clear();
            record.writers.clear();
            record.unverified.clear();
            record.held.clear();
            record.form();
        })?;
        Ok(self.record.replica)
    }

    /// Returns the unverified partitions, whose logs may lack acknowledged writes.
    pub fn unverified(&self) -> &BTreeSet<PartitionId> {
        &self.record.unverified
    }

    /// Resolves unverified partitions. Each partition in `replaced` gets a new replica generation,
    /// and each in `trusted` keeps its current one. `second` is the wall clock, as for
    /// [`Directory::reset_replicas`].
    pub fn resolve_unverified(
        &mut self,
        replaced: &[PartitionId],
        trusted: &[PartitionId],
        second: u64,
    ) -> Result<()> {
        let mut next = self.record.clone();
        for &partition in replaced {
            next.replaced.insert(partition, next_generation(self.replica_of(partition), second));
        }
        let resolved: BTreeSet<PartitionId> = replaced.iter().chain(trusted).copied().collect();
        next.unverified.retain(|partition| !resolved.contains(partition));
        self.change(|record| *record = next)
    }

    /// Returns the highest incarnation and replica generation seen from each other node.
    pub fn seen(&self) -> &BTreeMap<NodeId, LastSeen> {
        &self.record.seen
    }

    /// Returns the highest incarnation and replica generation seen from `node`.
    pub fn last_seen(&self, node: NodeId) -> LastSeen {
        self.record.seen.get(&node).copied().unwrap_or_default()
    }

    /// Persists that `node` was seen with this incarnation and replica generation, so that it can
    /// choose higher ones if it loses its directory. The stored values never decrease.
    pub fn mark_seen(&mut self, node: NodeId, seen: LastSeen) -> Result<()> {
        self.change(|record| {
            let known = record.seen.entry(node).or_default();
            *known = known.merge(seen);
        })
    }

    /// Returns the incarnations of recent runs before this one, oldest first. A peer that has seen
    /// a later, unlisted incarnation proves that this directory is a stale copy.
    ///
    /// The list is empty if the cluster had not formed, since the directory may then replace a lost
    /// one.
    pub fn past_incarnations(&self) -> &[Incarnation] {
        &self.record.past
    }

    /// Handles a report that node `by` has seen a newer incarnation or replica generation of this
    /// node. Raises the local values above the reported ones, and returns the incarnation to use.
    ///
    /// # Errors
    /// [`Error::Directory`] if the directory was already formed when it was opened. It must then
    /// have been restored from an old copy, and lacks the writes acknowledged since. The directory
    /// is marked as stale, so that later starts fail too.
    pub fn bump_incarnation(&mut self, by: NodeId, seen: LastSeen) -> Result<Incarnation> {
        if self.was_formed {
            // A supervisor will restart the node, perhaps while the peer with the proof is down.
            let marker = self.path.join(STALE);
            self.disk.create(&marker).map_err(write_failed(&marker, 0))?;
            self.disk.sync_dir(&self.path).map_err(failed("sync", &self.path))?;
            let (shown, owner) = (self.path.display(), &self.record.owner);
            let (counter, own, newer) = match self.latest_replica() {
                own if seen.generation > own => {
                    ("replica generation", u64::from(own), u64::from(seen.generation))
                }
                _ => ("incarnation", self.last_incarnation.0, seen.incarnation.0),
            };
            return Err(Error::Directory(format!(
                "data directory {shown} of {owner} is a stale copy (its {counter} is {own}, but \
                 node {by} has seen {newer}); {STALE_REMEDY}"
            )));
        }
        let late = seen.generation > self.latest_replica();
        self.change(|record| {
            // The same report may have been handled already, so raise the incarnation only if
            // necessary.
            if late || record.incarnation <= seen.incarnation {
                record.incarnation =
                    Incarnation(record.incarnation.max(seen.incarnation).0.saturating_add(1));
            }
            if late && record.formed {
                record.replica = seen.generation.saturating_add(1);
                record.replaced.clear();
                record.writers.clear();
            }
        })?;
        Ok(self.record.incarnation)
    }

    /// Returns whether the last run in a formed cluster ended without a clean stop. The log may
    /// then lack its last writes: after a power loss, or if the directory is a snapshot of a
    /// running node's volume. Call this before `mark_running`, which clears the clean-stop flag.
    pub fn was_interrupted(&self) -> bool {
        !self.record.clean && self.record.formed
    }

    /// Returns the numbers that the writer ids of eventual-table replicas have in place of their
    /// replica generation.
    pub fn writers(&self) -> &BTreeMap<PartitionId, u32> {
        &self.record.writers
    }

    /// Assigns a new writer id to eventual-table replicas that may have lost their own writes after
    /// other nodes received them. `second` is the wall clock, as for
    /// [`Directory::reset_replicas`].
    pub fn rename_writers(
        &mut self,
        replicas: impl IntoIterator<Item = PartitionId>,
        second: u64,
    ) -> Result<()> {
        let number = next_generation(self.latest_replica(), second);
        self.change(|record| record.writers.extend(replicas.into_iter().map(|id| (id, number))))
    }

    /// Persists that the node is running, and returns its new incarnation, which is higher than all
    /// earlier ones.
    ///
    /// `boot` is the machine's boot id. It is empty if unknown, which counts as a reboot. `clock`
    /// is the wall clock in ms. `unsynced` lists the partitions that acknowledge writes before
    /// syncing. They become unverified if the machine went down while the node was running.
    pub fn mark_running(
        &mut self,
        boot: &str,
        clock: Millis,
        unsynced: impl IntoIterator<Item = PartitionId>,
    ) -> Result<Incarnation> {
        let boot: String = boot.chars().filter(|c| !c.is_control()).collect();
        let boot = boot.trim().to_owned();
        let noted = !is_absent(&self.disk, &self.synced_file());
        if noted && !self.record.has_sync_marker {
            // The marker's directory entry must be durable before the identity file requires it.
            self.disk.sync_dir(&self.path).map_err(failed("sync", &self.path))?;
        }
        self.change(|record| {
            record.has_sync_marker |= noted;
            let went_down = boot.is_empty() || record.boot.as_deref() != Some(boot.as_str());
            if went_down && !record.clean && record.formed {
                record.unverified.extend(unsynced);
            }
            record.boot = Some(boot).filter(|boot| !boot.is_empty());
            record.clean = false;
            if record.formed && record.incarnation != Incarnation::default() {
                record.past.push(record.incarnation);
                record.past.drain(..record.past.len().saturating_sub(PAST_INCARNATIONS_MAX));
            }
            record.incarnation = record.incarnation.next(clock);
        })?;
        Ok(self.record.incarnation)
    }

    /// Persists a clean shutdown, so that the next start trusts the log even after a reboot. Call
    /// this after syncing all data.
    pub fn mark_clean(&mut self) -> Result<()> {
        self.change(|record| record.clean = true)
    }

    fn change(&mut self, change: impl FnOnce(&mut IdentityFile)) -> Result<()> {
        let mut record = self.record.clone();
        change(&mut record);
        if record != self.record {
            self.save(&record)?;
            self.record = record;
        }
        Ok(())
    }

    /// Replaces the identity file atomically, by syncing a temporary file and renaming it.
    fn save(&self, record: &IdentityFile) -> Result<()> {
        let (temp_path, place) = (self.path.join("identity.new"), self.path.join(IDENTITY));
        let text = record.text();
        let needed = text.len() as u64;
        let file = self.disk.create(&temp_path).map_err(write_failed(&temp_path, needed))?;
        file.write_at(text.as_bytes(), 0).map_err(write_failed(&temp_path, needed))?;
        if enabled(Rule::IdentityIsSynced) {
            file.sync_data().map_err(failed("sync", &temp_path))?;
        }
        self.disk.rename(&temp_path, &place).map_err(failed("write", &place))?;
        self.disk.sync_dir(&self.path).map_err(failed("sync", &self.path))
    }
}

/// Checks that this build can read the data directory at `path`. A missing or damaged identity file
/// passes, and is left to [`Directory::open`].
///
/// # Errors
/// [`Error::Directory`] with the remedy, if a development build or a later release wrote the
/// directory.
pub fn check_format<D: Disk>(disk: &D, path: &Path) -> Result<()> {
    let bytes = read_identity(disk, path).unwrap_or_default();
    let (text, shown) = (String::from_utf8_lossy(&bytes), path.display());
    let problem = match (field(&text, "directory_format"), field(&text, "format")) {
        _ if !has_valid_checksum(&text) => return Ok(()),
        (Some(FORMAT), _) | (None, None) => return Ok(()),
        // The earliest development builds numbered their formats in another field.
        (Some(format @ ("1" | "2")), _) | (None, Some(format)) => format!(
            "was written by an unsupported development build (format {format}); run `admin export` \
             with that build, start this one with an empty directory, and run `admin import`"
        ),
        (Some(format), _) => format!("has unknown format {format}; upgrade Quorate"),
    };
    Err(Error::Directory(format!("data directory {shown} {problem}")))
}

/// Reads and validates a directory's identity file without writing. Returns the record, and whether
/// the directory is new.
fn load<D: Disk>(
    disk: &D,
    path: &Path,
    owner: Identity,
    layout: &[(&str, String)],
) -> Result<(IdentityFile, bool)> {
    let shown = path.display();
    let names = disk.list(path).map_err(failed("list", path))?;
    let is_new = !names.iter().any(|name| name == IDENTITY);
    if names.iter().any(|name| name == STALE) {
        return Err(Error::Directory(format!(
            "data directory {shown} is a stale copy (see its file `{STALE}`); {STALE_REMEDY}"
        )));
    }
    let layout: Vec<(String, String)> =
        layout.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect();
    let new = IdentityFile {
        owner,
        founding_version: 0,
        cluster_id: ClusterIdState::Unknown,
        layout,
        incarnation: Incarnation::default(),
        past: Vec::new(),
        segment: 0,
        replica: 1,
        replaced: BTreeMap::new(),
        held: BTreeMap::new(),
        unverified: BTreeSet::new(),
        writers: BTreeMap::new(),
        has_sync_marker: false,
        ready: false,
        formed: false,
        seen: BTreeMap::new(),
        boot: None,
        clean: true,
    };
    let mut record = if is_new { new.clone() } else { read(disk, path)? };
    if record.owner != new.owner {
        let (found, wanted) = (record.owner, new.owner);
        let problem = format!(
            "data directory {shown} belongs to {found}, not to {wanted}; check --id, and \
             `cluster` and `data` in the configuration"
        );
        return Err(Error::Directory(problem));
    }
    if let Some(problem) = record.layout_changes(&new.layout) {
        return Err(Error::Directory(format!(
            "data directory {shown} does not match the configuration: {problem}; revert the \
             setting (`admin apply` changes tables and `partitions` in a running cluster; other changes \
             need a backup and a restore into a new cluster)"
        )));
    }
    let marker = path.join(SYNCED);
    if record.has_sync_marker && is_absent(disk, &marker) {
        let problem = "the file is missing, so the end of the log cannot be verified";
        return Err(Error::Corrupt(Corrupt { file: marker, offset: 0, problem: problem.into() }));
    }
    let is_final = record.ready || record.formed;
    let placement = record.layout.iter().find(|(name, _)| name == PLACEMENT && is_final).cloned();
    record.layout = new.layout;
    if let (Some(stored), Some(field)) =
        (placement, record.layout.iter_mut().find(|(name, _)| name == PLACEMENT))
    {
        *field = stored;
    }
    if is_new && let Some(data) = find_data(disk, path) {
        return Err(Error::Directory(format!(
            "{} holds data, but {shown}/{IDENTITY} is missing; restore that file, or move the \
             data directory away to start the node empty",
            data.display()
        )));
    }
    Ok((record, is_new))
}

/// The highest Unix time, in seconds, that is used as a generation (in the year 2065). The cap
/// stops a clock set far ahead from exhausting the `u32` range.
const SECOND_MAX: u64 = 3_000_000_000;

/// Returns an unused replica generation: the current Unix second or `last + 1`, whichever is
/// higher.
fn next_generation(last: u32, second: u64) -> u32 {
    (second.min(SECOND_MAX) as u32).max(last.saturating_add(1))
}

fn is_absent<D: Disk>(disk: &D, path: &Path) -> bool {
    disk.open(path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

/// Returns a part of the directory that holds data, if there is one. The users count as data,
/// because a node spreads them to its whole cluster.
fn find_data<D: Disk>(disk: &D, path: &Path) -> Option<PathBuf> {
    let has_files = |dir: &PathBuf| disk.list(dir).is_ok_and(|names| !names.is_empty());
    let users = Some(path.join(USERS)).filter(|file| disk.open(file).is_ok());
    [LOG, SNAPSHOTS].map(|name| path.join(name)).into_iter().find(has_files).or(users)
}

fn read_identity<D: Disk>(disk: &D, dir: &Path) -> io::Result<Vec<u8>> {
    disk.open(&dir.join(IDENTITY))?.read_range(0, IDENTITY_BYTES_MAX)
}

fn read<D: Disk>(disk: &D, dir: &Path) -> Result<IdentityFile> {
    let path = dir.join(IDENTITY);
    let bytes = read_identity(disk, dir).map_err(failed("read", &path))?;
    let damaged = |problem: &str| {
        Error::Corrupt(Corrupt { file: path.clone(), offset: 0, problem: problem.to_owned() })
    };
    let text = std::str::from_utf8(&bytes).map_err(|_| damaged("invalid UTF-8"))?;
    if !has_valid_checksum(text) {
        return Err(damaged("checksum mismatch"));
    }
    IdentityFile::parse(text).ok_or_else(|| damaged("missing or invalid field"))
}

/// Returns the words of a layout field. A class of strong tables with a log is returned without its
/// replica count, which the cluster map can change.
fn fixed_parts(value: &str) -> impl Iterator<Item = &str> {
    let uses_raft = |word: &str| word.starts_with("strong,") && word.ends_with(",disk");
    value.split(' ').map(move |word| if uses_raft(word) { "strong,disk" } else { word })
}

/// Describes a changed layout field for an error message, in the terms of `cluster.yaml`, which has
/// no field for storage classes. Switching between `sync` and `interval` durability is allowed, so
/// that setting is not stored.
fn describe_layout_change(name: &str, was: &str, now: &str) -> String {
    let (setting, words): (_, fn(&str) -> String) = match name {
        // Tables of the same storage class share partitions, so classes can be neither merged nor
        // split.
        "classes" => ("the number of storage classes", |classes| {
            let class = |class: &str| match class.split(',').collect::<Vec<_>>()[..] {
                [mode, replicas, "disk"] => {
                    format!("{mode}, replicas: {replicas}, durability: sync or interval")
                }
                [mode, replicas, _] => format!("{mode}, replicas: {replicas}, durability: none"),
                _ => class.to_owned(),
            };
            let descriptions: Vec<String> = classes.split(' ').map(class).collect();
            format!("{} ({})", descriptions.len(), descriptions.join("; "))
        }),
        "tables" => ("the grouping of tables by storage class", |tables| {
            let mut alike = BTreeMap::<&str, Vec<String>>::new();
            for (index, class) in tables.split(' ').enumerate() {
                alike.entry(class).or_default().push(index.to_string());
            }
            let groups = alike.into_values().map(|group| group.join(" "));
            groups.collect::<Vec<_>>().join(" | ")
        }),
        name => (name, str::to_owned),
    };
    let (was, now) = (words(was), words(now));
    format!("{setting} was {was}, but is now {now}")
}

impl IdentityFile {
    fn form(&mut self) {
        self.formed = true;
        self.cluster_id.settle();
    }

    fn placement(&self) -> Option<&str> {
        self.layout.iter().find(|(name, _)| name == PLACEMENT).map(|(_, value)| value.as_str())
    }

    /// Describes the layout fields that differ from `layout`, if any. An empty stored layout
    /// matches anything, because such a node persisted no table.
    fn layout_changes(&self, layout: &[(String, String)]) -> Option<String> {
        if layout.is_empty() && !self.layout.is_empty() {
            let problem = "it has durable tables, but now no table is durable (check `durability` \
                           or --durability, or choose another `data` or --dir)";
            return Some(problem.to_owned());
        }
        // The cluster map has taken over the fields that `layout` lacks.
        let fixed = self.layout.iter().filter(|(name, _)| name != PLACEMENT);
        fixed
            .filter_map(|(name, was)| {
                Some((name, was, &layout.iter().find(|now| now.0 == *name)?.1))
            })
            .filter(|(_, was, now)| !fixed_parts(now).eq(fixed_parts(was)))
            .map(|(name, was, now)| describe_layout_change(name, was, now))
            .reduce(|a, b| format!("{a}; {b}"))
    }

    fn text(&self) -> String {
        let IdentityFile { owner: Identity { cluster, node }, incarnation, replica, .. } = self;
        let IdentityFile { founding_version, formed, boot, clean, .. } = self;
        let layout = self.layout.iter().map(|(name, value)| format!("{LAYOUT}{name}: {value}\n"));
        let layout: String = layout.collect();
        let cluster_id = match self.cluster_id {
            ClusterIdState::Unknown => String::new(),
            ClusterIdState::Proposed(id) => format!("proposed_id: {id}\n"),
            ClusterIdState::Settled(id) => format!("cluster_id: {id}\n"),
        };
        let boot = boot.as_deref().unwrap_or("none");
        let formed = if *formed { "yes" } else { "no" };
        let stopped = if *clean { "cleanly" } else { "not yet" };
        let text = format!(
            "{HEAD}directory_format: {FORMAT}\ncluster: {cluster}\n{cluster_id}node: {node}\n\
             founding_version: {founding_version}\n{layout}\
             {}{}{}{}replica: {replica}\n{}{}{}{}{}formed: {formed}\n{}boot: {boot}\nstopped: {stopped}\n",
            line("life", (incarnation.0 > 0).then(|| incarnation.0.to_string()).into_iter()),
            line("past", self.past.iter().map(|one| one.0.to_string())),
            line("segment", (self.segment > 0).then(|| self.segment.to_string()).into_iter()),
            line("noted", self.has_sync_marker.then(|| "yes".to_owned()).into_iter()),
            line("replaced", self.replaced.iter().map(|(id, number)| format!("{id}={number}"))),
            held_line(&self.held),
            line("suspect", self.unverified.iter().map(PartitionId::to_string)),
            line("writers", self.writers.iter().map(|(id, number)| format!("{id}={number}"))),
            line("ready", self.ready.then(|| "yes".to_owned()).into_iter()),
            line(
                "seen",
                self.seen.iter().map(|(node, LastSeen { incarnation, generation })| {
                    format!("{node}={}/{generation}", incarnation.0)
                })
            ),
        );
        let crc = crc32fast::hash(text.as_bytes());
        format!("{text}crc: {crc:08x}\n")
    }

    fn parse(text: &str) -> Option<IdentityFile> {
        let word = |name| field(text, name);
        let id = |digits| u64::from_str_radix(digits, 16).ok().map(ClusterId);
        let record = IdentityFile {
            founding_version: word("founding_version")?.parse().ok()?,
            owner: Identity {
                cluster: word("cluster")?.to_owned(),
                node: NodeId(word("node")?.parse().ok()?),
            },
            cluster_id: match (word("cluster_id"), word("proposed_id")) {
                (Some(digits), _) => ClusterIdState::Settled(id(digits)?),
                (None, Some(digits)) => ClusterIdState::Proposed(id(digits)?),
                (None, None) => ClusterIdState::Unknown,
            },
            layout: text
                .lines()
                .filter_map(|line| line.strip_prefix(LAYOUT)?.split_once(": "))
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .collect(),
            incarnation: Incarnation(
                word("life").map_or(Some(0), |incarnation| incarnation.parse().ok())?,
            ),
            past: list(word("past"), |one| Some(Incarnation(one.parse().ok()?)))?,
            segment: word("segment").map_or(Some(0), |segment| segment.parse().ok())?,
            has_sync_marker: word("noted").is_some(),
            replica: word("replica")?.parse().ok()?,
            replaced: list(word("replaced"), parse_generation)?,
            held: list(word("held"), parse_held)?,
            unverified: list(word("suspect"), |id| Some(PartitionId(id.parse().ok()?)))?,
            writers: list(word("writers"), parse_generation)?,
            ready: word("ready").is_some(),
            formed: word("formed")? == "yes",
            seen: list(word("seen"), |word| {
                let (node, seen) = word.split_once('=')?;
                let (incarnation, generation) = seen.split_once('/')?;
                let incarnation = Incarnation(incarnation.parse().ok()?);
                let seen = LastSeen { incarnation, generation: generation.parse().ok()? };
                Some((NodeId(node.parse().ok()?), seen))
            })?,
            boot: word("boot").filter(|boot| *boot != "none").map(str::to_owned),
            clean: word("stopped")? == "cleanly",
        };
        // Reject a file that does not round-trip, because the next write would drop its unknown
        // fields. Comments carry no state.
        let stays = |line: &&str| !["#", "crc: "].iter().any(|at| line.starts_with(at));
        record.text().lines().filter(stays).eq(text.lines().filter(stays)).then_some(record)
    }
}

/// Formats each replica as `partition=since/founders`, such as `5=0/1.1,2.1,3.1` or `7=12/`.
fn held_line(held: &BTreeMap<PartitionId, HeldReplica>) -> String {
    let word = |(id, HeldReplica { since, founders }): (&PartitionId, &HeldReplica)| {
        let founders: Vec<String> = founders.iter().map(ReplicaId::to_string).collect();
        format!("{id}={since}/{}", founders.join(","))
    };
    line("held", held.iter().map(word))
}

fn parse_generation(word: &str) -> Option<(PartitionId, u32)> {
    let (id, number) = word.split_once('=')?;
    Some((PartitionId(id.parse().ok()?), number.parse().ok()?))
}

fn parse_held(word: &str) -> Option<(PartitionId, HeldReplica)> {
    let (id, replica) = word.split_once('=')?;
    let (since, founders) = replica.split_once('/')?;
    let founder = |founder: &str| {
        let (node, generation) = founder.split_once('.')?;
        Some(ReplicaId::new(NodeId(node.parse().ok()?), generation.parse().ok()?))
    };
    let founders = founders.split_terminator(',').map(founder).collect::<Option<_>>()?;
    Some((PartitionId(id.parse().ok()?), HeldReplica { since: since.parse().ok()?, founders }))
}

/// Formats an optional line of the identity file. Returns an empty string if there are no values.
fn line(name: &str, words: impl Iterator<Item = String>) -> String {
    let words: Vec<String> = words.collect();
    if words.is_empty() { String::new() } else { format!("{name}: {}\n", words.join(" ")) }
}

fn list<T, C: FromIterator<T>>(words: Option<&str>, read: fn(&str) -> Option<T>) -> Option<C> {
    words.unwrap_or_default().split_whitespace().map(read).collect()
}

fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

/// Returns whether the last line is the checksum of the preceding lines.
fn has_valid_checksum(text: &str) -> bool {
    text.rfind("crc: ").is_some_and(|at| {
        let crc = crc32fast::hash(&text.as_bytes()[..at]);
        text[at..] == format!("crc: {crc:08x}\n")
    })
}

#[cfg(test)]
mod tests;
