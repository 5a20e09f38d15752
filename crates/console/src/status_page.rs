//! The document at `/status`: a node's own status, and its view of the cluster.

use crate::health::{ClusterHealth, NodeObservation, assess};
use crate::layout::TableLayout;
use crate::status::NodeStatus;
use quorate_base::class::Durability;
use quorate_cluster::map::ClusterMap;
use quorate_cluster::node_health::UnavailablePartition;
use serde::{Deserialize, Serialize};

/// The body of `/status`. Missing fields get defaults, so that a tool can read an older node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StatusPage {
    /// The cluster's name.
    pub cluster: String,
    /// The cluster's id, once it is settled.
    pub cluster_id: Option<String>,
    /// The node's id.
    pub node: u16,
    /// The number that distinguishes this process from the node's earlier ones.
    pub incarnation: u64,
    /// The part that the consoles of the other nodes collect too.
    #[serde(flatten)]
    pub own: NodeStatus,
    /// The nodes for which the startup barrier is waiting.
    pub waiting_for: Vec<u16>,
    /// The partitions that the node cannot serve. Each replica of an eventual table counts as one.
    pub unavailable: Vec<UnavailablePartition>,
    /// Whether the configuration allows unprotected ports.
    pub insecure: bool,
    /// The weaknesses of the security settings.
    pub warnings: Vec<String>,
    /// The names and values of the settings on which all nodes must agree.
    pub shared_settings: Vec<(String, String)>,
    /// The latest map that the node has persisted.
    pub map: Option<ClusterMap>,
    /// The replicas that each table should have.
    pub layout: Vec<TableLayout>,
    /// The members of the cluster.
    pub nodes: Vec<MemberStatus>,
    /// The number of partitions of table 0.
    pub partitions: u16,
    /// The storage classes.
    pub tables: Vec<ClassStatus>,
    /// The most recent changes of leaders, oldest first.
    pub leader_changes: Vec<LeaderChange>,
    /// The write-ahead log, if the node has one.
    pub log: Option<LogUsage>,
    /// The counters behind `/metrics`. The tools pass them on without reading them.
    pub metrics: serde_json::Value,
}

/// A member of the cluster, as another node sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct MemberStatus {
    /// The node's id.
    pub id: u16,
    /// The node's host.
    pub host: String,
    /// The port for clients.
    pub client: u16,
    /// The separate TLS port for clients, if any.
    pub tls_client: Option<u16>,
    /// The port for other nodes.
    pub peer: u16,
    /// The HTTP port, or 0 for none.
    pub http: u16,
    /// The partitions whose requests go to this member.
    pub partitions_led: Vec<u32>,
}

/// Tables that have the same mode, replica count and durability.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ClassStatus {
    /// The indexes of the tables.
    pub tables: Vec<u8>,
    /// The consistency of the tables.
    pub mode: ClassMode,
    /// The tables whose values are CRDTs.
    pub crdt_tables: Vec<u8>,
    /// The number of replicas of each key.
    pub replicas: usize,
    /// The durability.
    pub durability: Option<Durability>,
    /// Whether another node takes over a failed node's partitions, without their keys.
    pub failover: bool,
}

/// The consistency of a storage class.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClassMode {
    /// Each key has one leader.
    #[default]
    Strong,
    /// Every replica accepts writes.
    Eventual,
}

/// A change of leader.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LeaderChange {
    /// The time at which this node learned of the change, in ms since the Unix epoch.
    pub at_ms: u64,
    /// The partition whose leader changed.
    pub partition: u32,
    /// The new leader's node.
    pub leader: u16,
    /// The new leader's term.
    pub term: u64,
}

/// The statistics of a node's WAL since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogUsage {
    /// The current number of segments.
    pub segments: usize,
    /// The total size of the segment files, in bytes.
    pub bytes: u64,
    /// The bytes of the current segments that have been filled, whether their records are live or
    /// not.
    pub written: u64,
    /// The number of syncs.
    pub syncs: u64,
    /// The number of record batches written.
    pub batches: u64,
    /// The total size of the written batches, in bytes.
    pub appended: u64,
    /// The bytes of live records copied forward out of old segments.
    pub copied: u64,
}

impl StatusPage {
    /// Parses the JSON. An inconsistent map is dropped, because its methods could panic.
    ///
    /// # Errors
    /// Fails if the text is not JSON, or if a field has the wrong type.
    pub fn parse(text: &str) -> serde_json::Result<StatusPage> {
        let page: StatusPage = serde_json::from_slice(text.as_bytes())?;
        Ok(StatusPage { map: page.map.filter(ClusterMap::is_valid), ..page })
    }

    /// Returns the page with the latest map. Nodes that have not formed come last, because they
    /// report only the map that their own file implies.
    pub fn latest<'a>(pages: impl Iterator<Item = &'a StatusPage>) -> Option<&'a StatusPage> {
        pages.max_by_key(|page| (page.own.formed, page.map.as_ref().map(|map| map.revision)))
    }

    /// Judges a cluster by the page of each member, which is `None` if the member has not
    /// responded. Returns `None` if no member has.
    pub fn assess(members: &[(u16, Option<&StatusPage>)]) -> Option<ClusterHealth> {
        let latest = StatusPage::latest(members.iter().filter_map(|(_, page)| *page))?;
        let nodes =
            members.iter().map(|(id, page)| NodeObservation::of(*id, page.map(|page| &page.own)));
        Some(assess(&latest.layout, &nodes.collect::<Vec<_>>()))
    }
}
