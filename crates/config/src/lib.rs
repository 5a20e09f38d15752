//! Parses `cluster.yaml` into a validated [`Config`].
//!
//! One file describes the whole cluster and is usually the same on every node. A command-line
//! option selects which node a process is. Settings are validated during parsing, and an error
//! names the line or the variable at fault.
//!
//! # Example
//!
//! ```text
//! cluster: shop
//! nodes:
//!   - { id: 1, host: a, client: 7001, peer: 7101, http: 7201 }
//!   - { id: 2, host: b, client: 7001, peer: 7101, http: 7201 }
//!   - { id: 3, host: c, client: 7001, peer: 7101, http: 7201 }
//! tables:
//!   - { index: 1, name: cache, replicas: 1, durability: none }
//! ```
//!
//! A *table* is a keyspace chosen with `SELECT`. Its *storage class* ([`Class`]) is its consistency
//! mode (such as *strong* or *eventual*), replica count and durability. This file has two classes:
//! table 1 is unreplicated and in memory, and the other 15 tables default to three Raft replicas
//! that fsync writes. Each class gets its own partitions.
//!
//! # Which settings must match
//!
//! | Settings | Rule | Checked with |
//! | --- | --- | --- |
//! | Partitions, table modes and durability, election timeout | Equal on all nodes | [`Config::shared_settings`] |
//! | Nodes, replica counts of strong tables, eviction policies, memory budgets | Equal until the cluster is formed | [`Config::founding_settings`] |
//! | Partitions, grouping of tables | Fixed while data exists | [`Config::layout`] |
//! | Data directory, limits, logging, worker threads, bind address | May differ per node | |
//!
//! Nodes that disagreed on the first row would place keys differently or violate each other's
//! leases, so they compare digests when they connect. The second row initialises the *cluster map*,
//! the replicated record of nodes and partitions. From then on, the map overrides the file
//! ([`Config::with_map`]). Once `admin apply` has changed a table, the map also defines all tables,
//! and the file's tables are no longer compared.
//!
//! # Modules
//!
//! ```text
//! text, environment -> yaml (tree with locations) -> read (validation) -> Config
//! ```
//!
//! `table`, `replication`, `limits` and `security` define the groups of settings. `placement`
//! assigns partitions to nodes. `reload` decides which changes a running node can apply.

#![forbid(unsafe_code)]

mod archive;
pub mod duration;
mod environment;
mod file;
mod limits;
mod load;
pub mod machine;
mod placement;
mod protection;
mod read;
mod reload;
mod replication;
mod security;
mod table;
mod yaml;

pub use archive::ArchiveConfig;
pub use environment::Environment;
pub use limits::Limits;
pub(crate) use quorate_base::class::EVENTUAL_REPLICAS_MAX;
pub use quorate_base::class::{Class, Conflict, Durability, TableMode};
pub use quorate_base::node::{Advertise, NODES_MAX, Node, Service, host_and_port};
pub use quorate_base::size::Size;
pub use reload::ReloadEffect;
pub(crate) use replication::HEARTBEATS_PER_ELECTION;
pub use replication::{Moves, Replication};
pub use security::{Encryption, Secret, Security, Tls};
pub use table::Table;

use log::LevelFilter;
use quorate_base::archive::{ClusterRole, RoleState};
use quorate_base::error::{Declined, Error, Result};
use quorate_base::ids::{NodeId, PartitionId, TABLES, TableIndex};
use quorate_base::schema::{Schema, SplitPolicy};
use std::fmt;
use std::path::PathBuf;

/// The default data directory.
pub(crate) const DATA: &str = "./data";
/// The default master name, which is also the one in Redis's sample `sentinel.conf`.
pub(crate) const SENTINEL_MASTER: &str = "mymaster";

/// The maximum number of worker threads per node.
pub const WORKER_THREADS_MAX: usize = 256;

/// A cluster's validated settings.
///
/// Settings that all nodes must share are read-only. Per-node settings are public fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    cluster: String,
    /// The nodes, sorted by ID.
    nodes: Vec<Node>,

    /// All [`TABLES`] tables, by index.
    tables: Vec<Table>,
    schema: Schema,
    /// The partition of the catalog, once a cluster map has fixed it.
    catalog: Option<PartitionId>,
    /// The policy for moving replicas, which a new cluster and `admin apply` copy into the map.
    pub moves: Moves,
    /// The continuous archive, if the cluster has one.
    pub archive: Option<ArchiveConfig>,
    /// The settings for automatic splits and merges.
    pub splits: SplitPolicy,
    /// The hosts and peer ports of the nodes that an empty node contacts to join the cluster. Only
    /// the command line sets this.
    pub join: Vec<(String, u16)>,
    /// Whether the process runs all nodes of the cluster.
    pub is_local: bool,
    /// The table used by the HTTP endpoints `/get` and `/put`.
    pub http_table: TableIndex,
    /// The master name that clients ask the Sentinel ports for.
    pub sentinel_master: String,
    /// The parent of the nodes' data directories ([`Config::data_dir`]). A relative path is
    /// resolved against the process's working directory.
    pub data: PathBuf,
    /// The election timing and log retention settings.
    pub replication: Replication,
    /// The address that listeners bind to. Defaults to the node's host.
    pub bind: Option<String>,
    /// The number of worker threads that serve keys on each node.
    pub threads: usize,
    /// The limits on resources that clients can consume.
    pub limits: Limits,
    /// The authentication and TLS settings.
    pub security: Security,
    /// The most verbose level that is logged.
    pub log_level: LevelFilter,
    /// Whether each log line is a JSON object.
    pub log_is_json: bool,
    /// The Unix socket for clients, if any.
    pub unix_socket: Option<UnixSocket>,
    /// The memory available to the whole process in bytes, or 0 if it is unknown.
    pub process_memory: u64,
    /// One node's part of `process_memory`, to which a percentage in `limits.memory` refers.
    pub node_memory: u64,
    /// The names of the overriding variables and options, each with whether it names a setting.
    pub variables: Vec<(String, bool)>,
    /// The names and values of the `CONFIG` settings that come from variables. The server fills
    /// this in at startup, because this crate does not know those settings.
    pub settings: Vec<(String, String)>,
    /// Whether a starting node drops keys that it cannot decode from its snapshots, instead of
    /// exiting. Only the command line sets this.
    pub skip_unreadable_keys: bool,
    /// The absolute path of the configuration file, if the settings came from one.
    pub file: Option<PathBuf>,
}

/// The settings of the Unix socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnixSocket {
    path: String,
    /// The file's permission bits.
    pub mode: u32,
}

impl UnixSocket {
    /// Returns the path of a node's socket, in which the node's ID has replaced `{id}`.
    pub fn path(&self, node: NodeId) -> String {
        self.path.replace("{id}", &node.to_string())
    }
}

impl Config {
    /// Applies the `--replicas` and `--durability` options to all tables. An omitted option keeps
    /// the value of table 0.
    pub fn with_class(
        mut self,
        replicas: Option<u8>,
        durability: Option<Durability>,
    ) -> Result<Config> {
        if replicas.is_none() && durability.is_none() {
            return Ok(self);
        }
        let mut class = self.table(TableIndex::default()).class.of_keys();
        if let Some(replicas) = replicas {
            class.replicas = Class::check_replicas(replicas.into(), self.nodes.len())
                .map_err(|problem| Error::Arguments(format!("--replicas: {problem}")))?;
        }
        class.durability = durability.unwrap_or(class.durability);
        let class = class
            .check()
            .map_err(|problem| Error::Arguments(format!("--durability: {problem}")))?;
        self.tables.iter_mut().for_each(|table| table.class = class);
        self.schema = table::schema_of(self.schema.partitions, &self.tables);
        Ok(self)
    }

    /// Makes table 2 an eventual table named `carts` with up to three replicas, and selects it for
    /// the HTTP endpoints `/get` and `/put`. Existing data directories depend on this layout.
    pub fn with_carts(mut self) -> Config {
        let replicas = self.nodes.len().min(3) as u8;
        let class = Class {
            mode: TableMode::Eventual { copy: 0 },
            replicas,
            durability: Durability::Interval,
        };
        if let Some(table) = self.tables.get_mut(2) {
            (table.name, table.class) = (Some("carts".to_owned()), class);
            self.http_table = table.index;
        }
        self.schema = table::schema_of(self.schema.partitions, &self.tables);
        self
    }

    /// Returns the cluster's name.
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Returns the nodes, sorted by ID.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Returns the node with this ID, if any.
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// Returns the URL of a node's web console, or `None` if the node has no HTTP port.
    pub fn console_url(&self, node: &Node) -> Option<String> {
        let is_encrypted = self.security.tls.as_ref().is_some_and(|tls| tls.http);
        let scheme = if is_encrypted { "https" } else { "http" };
        (node.http != 0).then(|| format!("{scheme}://{}/", node.address(Service::Http)))
    }

    /// Returns all tables, by index.
    pub fn tables(&self) -> &[Table] {
        &self.tables
    }

    /// Returns the table at `index`.
    pub fn table(&self, index: TableIndex) -> &Table {
        &self.tables[index.index()]
    }

    /// Returns the address and port that a node's listener binds to.
    pub fn bind(&self, node: &Node, service: Service) -> (String, u16) {
        (self.bind.clone().unwrap_or_else(|| node.host.clone()), node.port(service))
    }

    /// Returns a node's data directory, which contains everything that the node writes.
    pub fn data_dir(&self, node: NodeId) -> PathBuf {
        self.data.join(format!("node-{node}"))
    }

    /// Returns the seed of the hash that places a key within its table. It is derived from the
    /// cluster's name, so it is the same on all nodes.
    pub fn hash_seed(&self) -> u64 {
        fnv1a(format!("hash seed of {}", self.cluster).as_bytes())
    }

    /// Returns the role with which a new cluster starts.
    pub fn first_role(&self) -> RoleState {
        let is_standby = self.archive.as_ref().is_some_and(|archive| archive.standby);
        let role = if is_standby { ClusterRole::Standby } else { ClusterRole::Primary };
        RoleState { role, is_new_site: self.check_roles().is_ok(), ..RoleState::default() }
    }

    /// Checks that the cluster can be a standby.
    ///
    /// # Errors
    /// Returns the reason why it cannot.
    pub fn check_roles(&self) -> Result<(), Declined> {
        self.archive.as_ref().ok_or("the cluster has no archive: set archive.url")?;
        let (class, _) = self.schema().definition(Default::default());
        if !class.of_keys().uses_raft() {
            let problem =
                "a standby keeps its position with table 0, which must be strong and durable";
            return Err(problem.into());
        }
        Ok(())
    }

    /// Returns the configuration with a node added, or with its entry replaced.
    pub fn with_node(mut self, node: Node) -> Config {
        self.nodes.retain(|other| other.id != node.id);
        self.nodes.push(node);
        self.nodes.sort_by_key(|node| node.id);
        self
    }

    /// Returns the configuration with the values of a cluster map: its nodes, sorted by ID, and the
    /// partition of its catalog.
    pub fn with_map(self, nodes: Vec<Node>, catalog: PartitionId) -> Config {
        Config { nodes, catalog: Some(catalog), ..self }
    }

    /// Returns the configuration with the tables of a cluster map.
    pub fn with_schema(mut self, schema: Schema) -> Config {
        for table in &mut self.tables {
            let (class, options) = schema.definition(table.index);
            (table.class, table.name, table.conflict) = (class, options.name, options.conflict);
            (table.read, table.write) = (options.read, options.write);
            (table.eviction, table.memory) = (options.eviction, options.memory);
            (table.placement, table.partitions) = (options.placement, options.partitions);
        }
        Config { schema, ..self }
    }

    /// Returns the settings that all nodes must agree on, as pairs of field name and value.
    ///
    /// The text is part of the peer protocol.
    pub fn shared_settings(&self) -> Vec<(String, String)> {
        let mut settings = Vec::new();
        let mut add = |field: &str, value: &dyn fmt::Display| {
            settings.push((field.to_owned(), value.to_string()));
        };
        add("partitions", &self.partition_settings());
        for Table { index, class, conflict, read, write, .. } in &self.tables {
            add(&format!("mode of table {index}"), &class.mode.name());
            add(&format!("durability of table {index}"), &class.durability.name());
            if class.is_eventual() {
                add(&format!("replicas of table {index}"), &class.replicas);
                add(&format!("conflict of table {index}"), &conflict.name());
                add(&format!("read of table {index}"), read);
                add(&format!("write of table {index}"), write);
            }
            add(&format!("storage class of table {index}"), &self.class_of_table(*index));
        }
        add("partition of users and scripts", &self.catalog());
        let timeout = self.replication.election_timeout.as_millis();
        add("replication.election_timeout", &format!("{timeout}ms"));
        // A cluster without a log has no map from which a node could take these settings.
        if !self.classes().iter().any(|class| class.is_logged()) {
            settings.extend(self.memory_settings());
        }
        settings
    }

    /// Returns the eviction policies and budgets, in the form of [`Config::shared_settings`].
    fn memory_settings(&self) -> impl Iterator<Item = (String, String)> {
        let of_tables = self.tables.iter().flat_map(|Table { index, eviction, memory, .. }| {
            let eviction = eviction.map_or("default", |policy| policy.name());
            [
                (format!("eviction of table {index}"), eviction.to_owned()),
                (format!("memory of table {index}"), memory.to_string()),
            ]
        });
        let default = ("defaults.eviction".to_owned(), self.schema.eviction.name().to_owned());
        std::iter::once(default).chain(of_tables)
    }

    /// Returns the further settings that the nodes of a new cluster must agree on, in the form of
    /// [`Config::shared_settings`].
    pub fn founding_settings(&self) -> Vec<(String, String)> {
        let ids: Vec<String> = self.nodes.iter().map(|node| node.id.to_string()).collect();
        let mut settings = vec![("node ids".to_owned(), ids.join(", "))];
        for node in &self.nodes {
            let mut add = |field: &str, value: String| {
                settings.push((format!("{field} of node {}", node.id), value));
            };
            add("host", node.host.clone());
            for service in Service::ALL {
                add(&format!("{} port", service.name()), node.port(service).to_string());
            }
            add("zone", node.zone.clone().unwrap_or_default());
        }
        for Table { index, class, .. } in self.tables.iter().filter(|one| one.class.uses_raft()) {
            settings.push((format!("replicas of table {index}"), class.replicas.to_string()));
        }
        settings.extend(self.memory_settings());
        settings
    }

    /// Returns the settings that must not change while data exists, as name and value pairs. They
    /// determine which partition holds each key.
    ///
    /// The durability of a whole class may change, except to or from `none`. So may the replica
    /// count of a strong class, which the comparison ignores. The result is empty if no class is
    /// stored on disk.
    ///
    /// The text is part of the on-disk format, so it is spelled out here.
    pub fn layout(&self) -> Vec<(&'static str, String)> {
        let is_durable = |class: &Class| class.durability != Durability::None;
        if !self.classes().iter().any(is_durable) {
            return Vec::new();
        }
        let classes = self.classes().into_iter().map(|class| {
            let place = if is_durable(&class) { "disk" } else { "memory" };
            format!("{},{},{place}", class.mode.name(), class.replicas)
        });
        // Tables that merge concurrent writes store values in a different format.
        let tables = self.tables.iter().map(|table| {
            let class = self.class_of_table(table.index);
            let merges = table.class.is_eventual() && table.conflict == Conflict::Merge;
            if merges { format!("{class}+merge") } else { class.to_string() }
        });
        let words = |words: Vec<String>| words.join(" ");
        vec![
            ("partitions", self.partition_settings()),
            ("classes", words(classes.collect())),
            ("tables", words(tables.collect())),
        ]
    }
}

/// Returns the default settings of all 16 tables: unnamed, and of the given class.
fn tables_of(class: Class) -> Vec<Table> {
    TableIndex::all()
        .map(|index| Table {
            placement: None,
            partitions: None,
            index,
            name: None,
            class,
            conflict: Conflict::Siblings,
            read: 1,
            write: 1,
            eviction: None,
            memory: Size::Bytes(0),
        })
        .collect()
}

/// Returns a hash of settings, which nodes compare when they connect.
pub fn digest(settings: &[(String, String)]) -> u64 {
    let lines = settings.iter().map(|(field, value)| format!("{field}={value}\n"));
    fnv1a(lines.collect::<String>().as_bytes())
}

/// Computes the 64-bit FNV-1a hash. Its output is stable, whereas library hashers may change
/// between versions.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

/// Returns the default number of worker threads, which leaves one core for everything else.
fn default_worker_threads() -> usize {
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get());
    (cores - 1).clamp(1, WORKER_THREADS_MAX)
}

const _: () = assert!(TABLES == 16, "error messages assume tables 0 to 15");

#[cfg(test)]
mod tests;
