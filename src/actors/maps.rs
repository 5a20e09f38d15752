//! The cluster map on one node: its file, the first map that `cluster.yaml` creates, and the
//! configuration that results from a map.

use quorate_base::error::{Error, Result};
use quorate_base::ids::NodeId;
use quorate_cluster::barrier::TABLES_IN_MAP;
use quorate_cluster::map::{ClusterMap, Member, MovePolicy, planner};
use quorate_cluster::placement::Placement;
use quorate_cluster::version::OLDEST;
use quorate_config::{Config, digest};
use quorate_wal::directory::{MAP, check_format};
use quorate_wal::{Disk, NodeDisk, private, reserve};
use std::path::Path;

/// An empty file that marks the data directory of a removed node. The node does not start while the
/// file exists.
const REMOVED: &str = "removed";

/// Returns whether the cluster's nodes persist a map. Without a log, a cluster forms again from its
/// file after every full restart, so its members cannot change.
pub fn is_stored(config: &Config) -> bool {
    config.classes().iter().any(|class| class.is_logged())
}

/// Returns the first map of a cluster with this placement and version.
pub fn first(config: &Config, placement: Placement, version: u32) -> ClusterMap {
    let moves = MovePolicy {
        rate: config.moves.rate,
        rebuild_after_ms: config.moves.rebuild_after.as_millis() as u64,
        is_paused: false,
    };
    let map = ClusterMap::new(
        config.nodes(),
        config.schema().clone(),
        config.catalog(),
        placement,
        moves,
        version,
    );
    ClusterMap { splits: config.splits, role: config.first_role(), ..map }
}

/// Returns the balanced placement of a new cluster.
pub fn new_placement(config: &Config) -> Placement {
    let replicas = config.schema().stored_ids().map(|id| config.replicas_of(id));
    planner::complete(&first(config, Placement::new(replicas.collect()), OLDEST)).placement
}

/// Returns the configuration of node `own` under a map. The node's own addresses stay as they are
/// configured, because it listens on them.
pub fn configure(config: &Config, own: NodeId, map: &ClusterMap) -> Config {
    let entry = |member: &Member| match config.node(own).filter(|_| member.node.id == own) {
        Some(own) => quorate_config::Node { zone: member.node.zone.clone(), ..own.clone() },
        None => member.node.clone(),
    };
    let nodes = map.members.values().map(entry).collect();
    let mut schema = map.schema.clone();
    schema.set_replicas(|class| map.current_replicas(class));
    config.clone().with_map(nodes, map.catalog).with_schema(schema)
}

/// Returns the digest of the shared settings for the handshake. `config` results from `map`.
pub fn shared_digest(config: &Config, map: &ClusterMap) -> u64 {
    if map.defines_tables { TABLES_IN_MAP } else { digest(&config.shared_settings()) }
}

/// Reads the map in a node's data directory. Returns `None` if there is none.
///
/// # Errors
/// When the directory has an unsupported format, the file is damaged, or the node has been removed
/// from its cluster.
pub fn read(config: &Config, node: NodeId) -> Result<Option<ClusterMap>> {
    let dir = config.data_dir(node);
    check_format(&NodeDisk, &dir)?;
    if NodeDisk.open(&dir.join(REMOVED)).is_ok() {
        return Err(Error::Directory(removal_advice(node, &dir)));
    }
    private::read_checksummed(&NodeDisk, &dir.join(MAP), ClusterMap::parse)
}

/// Replaces the map in the data directory `dir`, atomically and durably.
///
/// On a full disk, frees the node's reserved space and retries. Another node's failure can change
/// the map, and a failed write would then stop this node too.
///
/// # Errors
/// Any I/O error.
pub fn write(dir: &Path, map: &ClusterMap) -> Result<()> {
    write_record(dir, MAP, map.text().as_bytes())
}

/// Replaces the file `name` in the data directory `dir`, in the reserved space if the disk is full.
pub(super) fn write_record(dir: &Path, name: &str, bytes: &[u8]) -> Result<()> {
    let write = || private::write_checksummed(&NodeDisk, &dir.join(name), bytes);
    match write() {
        Err(error @ Error::DiskFull(_)) if reserve::release(&NodeDisk, dir) => {
            log::warn!(target: "map", "{error}; using the reserved disk space");
            write()
        }
        written => written,
    }
}

/// Records in the data directory `dir` that its node has been removed.
///
/// # Errors
/// Any I/O error.
pub fn mark_removed(dir: &Path) -> Result<()> {
    private::replace(&NodeDisk, &dir.join(REMOVED), b"")
}

/// Returns the message with which a removed node exits.
pub fn removal_advice(node: NodeId, dir: &Path) -> String {
    format!(
        "node {node} has been removed from the cluster; to use this machine again, delete {} and \
         start a node with a new --id and --join",
        dir.display()
    )
}
