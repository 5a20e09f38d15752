//! The JSON that the browser polls: the overview, the series, the partitions and the events.

use crate::charts;
use crate::collector::Collector;
use crate::health::{self, ClusterHealth, NodeObservation};
use crate::layout::TableLayout;
use crate::status::{NodeStatus, ReplicaRole, ReplicaStatus};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// A view of the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterView {
    /// The cluster's health and its nodes.
    Overview,
    /// The charts' points after this second.
    Series(u64),
    /// Every replica of every partition.
    Partitions,
    /// The timeline of events.
    Events {
        /// Whether the user may see the values of settings.
        shows_settings: bool,
    },
}

/// The parts of the cluster that the configuration and the cluster map determine.
#[derive(Clone, Debug, Default)]
pub struct ClusterLayout {
    /// The cluster's name.
    pub name: String,
    /// The node that renders the views.
    pub own: u16,
    /// The active cluster version.
    pub version: u32,
    /// The nodes, ordered by id.
    pub nodes: Vec<NodeAddresses>,
    /// The partitions as users know them: an eventual partition appears once.
    pub partitions: Vec<PartitionLayout>,
    /// The tables, for the assessment of health.
    pub tables: Vec<TableLayout>,
    /// The remaining moves of replicas as the overview shows them, or null.
    pub moves: Value,
    /// The latest splits, merges and moves of leaders with their reasons, newest first.
    pub decisions: Vec<String>,
}

/// The addresses of a node.
#[derive(Clone, Debug, Default)]
pub struct NodeAddresses {
    /// The node's id.
    pub id: u16,
    /// The host and port for Redis clients.
    pub client: String,
    /// The host and port for HTTP, if the node has one.
    pub http: Option<String>,
    /// The node's failure domain.
    pub zone: Option<String>,
    /// Whether an operator has drained the node.
    pub is_drained: bool,
}

/// A partition and the placement of its replicas.
#[derive(Clone, Debug, Default)]
pub struct PartitionLayout {
    /// The partition's id.
    pub id: u32,
    /// The tables that the partition stores.
    pub tables: Vec<u8>,
    /// Whether these tables are eventual.
    pub is_eventual: bool,
    /// The first and the last slot.
    pub slots: (u16, u16),
    /// Each replica's node, and the partition id under which that node reports it.
    pub replicas: Vec<(u16, u32)>,
}

/// Renders a view from the collected reports.
pub fn render(view: ClusterView, layout: &ClusterLayout, collector: &Collector, now: u64) -> Value {
    let reports = CurrentReports { layout, collector, now };
    let mut value = match view {
        ClusterView::Overview => reports.overview(),
        ClusterView::Series(since) => charts::view(collector, since, now),
        ClusterView::Partitions => reports.partitions(),
        ClusterView::Events { shows_settings } => {
            let events = collector.timeline.iter().rev().map(|entry| entry.view(shows_settings));
            json!({ "events": events.collect::<Vec<_>>() })
        }
    };
    value["now_ms"] = now.into();
    value["missing"] = collector.missing(now).into();
    value
}

/// The collected reports at one instant.
struct CurrentReports<'a> {
    layout: &'a ClusterLayout,
    collector: &'a Collector,
    now: u64,
}

impl CurrentReports<'_> {
    fn overview(&self) -> Value {
        let health = self.health();
        let mut tables = BTreeMap::<u8, u64>::new();
        let sources = self.layout.partitions.iter().filter_map(|partition| self.source(partition));
        for (table, keys) in sources.flat_map(|(_, replica)| &replica.table_items) {
            let sum = tables.entry(*table).or_default();
            *sum = sum.saturating_add(*keys);
        }
        // The assessment lists each replica of an eventual partition separately.
        let known = |ids: &[u32]| -> Vec<u32> {
            let all = self.layout.partitions.iter().map(|partition| partition.id);
            all.filter(|id| ids.binary_search(id).is_ok()).collect()
        };
        let table = |(index, keys)| json!({ "index": index, "keys": keys });
        json!({
            "cluster": self.layout.name,
            "node": self.layout.own,
            "partitions": {
                "total": self.layout.partitions.len(),
                "unavailable": known(&health.unavailable),
                "under_replicated": known(&health.under_replicated),
            },
            "health": health,
            "moves": self.layout.moves,
            "cluster_version": self.layout.version,
            "keys": tables.values().copied().fold(0, u64::saturating_add),
            "tables": tables.iter().map(table).collect::<Vec<_>>(),
            "nodes": self.layout.nodes.iter().map(|node| self.node(node)).collect::<Vec<_>>(),
        })
    }

    fn node(&self, node: &NodeAddresses) -> Value {
        let history = self.collector.nodes.get(&node.id);
        let latest = history.and_then(|history| history.samples.entries().back());
        let status = |status: &NodeStatus| {
            json!({
                "version": status.version,
                "newest_version": status.newest_version,
                "certificate_expires": status.certificate_expires,
                "uptime_ms": status.uptime_ms,
                "clients": status.clients,
                "leads": self.layout.partitions.iter()
                    .filter(|partition| self.leader(partition) == Some(node.id))
                    .count(),
                "replicas": status.replicas.len(),
                "commands_per_s": latest.map_or(0, |(_, sample)| sample.commands),
                "memory": status.memory,
                "memory_alarm": status.memory.alarm,
                "disk_free": status.disk.map(|disk| disk.free),
                "disk_low": status.disk.is_some_and(|disk| disk.low),
                "archive": status.archive.as_ref().filter(|archive| archive.is_active),
                "disk_stalled": status.disk_stalled,
            })
        };
        json!({
            "id": node.id,
            "address": node.client,
            "http": node.http,
            "zone": node.zone,
            "drained": node.is_drained,
            "state": self.collector.state(node.id, self.now),
            "state_since_ms": history.and_then(|history| history.changed_at),
            "status": self.collector.status(node.id, self.now).map(status),
        })
    }

    fn partitions(&self) -> Value {
        let health = self.health();
        let partition = |partition: &PartitionLayout| {
            let source = self.source(partition).map(|(_, replica)| replica);
            let replicas = partition.replicas.iter().map(|(node, _)| self.cell(partition, *node));
            json!({
                "id": partition.id,
                "tables": partition.tables,
                "mode": if partition.is_eventual { "eventual" } else { "strong" },
                "slots": partition.slots,
                "state": match partition.id {
                    id if health.unavailable.contains(&id) => "unavailable",
                    id if health.diverged.contains(&id) => "diverged",
                    id if health.under_replicated.contains(&id) => "under_replicated",
                    _ => "healthy",
                },
                "leader": self.leader(partition),
                "keys": source.map(|replica| replica.items),
                "bytes": source.map(|replica| replica.bytes),
                "ops_per_s": self.replicas(partition)
                    .map(|(_, replica)| replica.ops_per_s)
                    .reduce(u64::saturating_add),
                "replicas": replicas.collect::<Vec<_>>(),
            })
        };
        json!({
            "nodes": self.layout.nodes.iter().map(|node| node.id).collect::<Vec<_>>(),
            "partitions": self.layout.partitions.iter().map(partition).collect::<Vec<_>>(),
            "decisions": self.layout.decisions,
        })
    }

    /// Returns one cell of the grid: the replica of a partition on a node.
    fn cell(&self, partition: &PartitionLayout, node: u16) -> Value {
        let replica = self.replicas(partition).find(|(at, _)| *at == node).map(|(_, one)| one);
        let leader = self.source(partition).filter(|_| self.leader(partition).is_some());
        let lag = leader.and_then(|(at, leader)| {
            let follower = leader.followers.iter().find(|follower| follower.node == node);
            if at == node { Some(0) } else { follower.map(|follower| follower.lag) }
        });
        let senders = self.replicas(partition).flat_map(|(_, one)| &one.peer_replicas);
        let lag_ms = senders.filter(|peer| peer.node == Some(node)).map(|peer| peer.lag_ms).max();
        json!({
            "node": node,
            "role": match replica {
                None => json!("missing"),
                Some(_) if partition.is_eventual => json!("replica"),
                Some(one) if one.role == ReplicaRole::Follower && !one.voters.contains(&node) => {
                    json!("learner")
                }
                Some(replica) => json!(replica.role),
            },
            "lag": lag,
            "lag_ms": lag_ms,
            "keys": replica.map(|replica| replica.items),
            "bytes": replica.map(|replica| replica.bytes),
            "ops_per_s": replica.map(|replica| replica.ops_per_s),
            "entries_per_s": replica.map(|replica| replica.entries_per_s),
        })
    }

    fn health(&self) -> ClusterHealth {
        let observe = |node: &NodeAddresses| {
            NodeObservation::of(node.id, self.collector.status(node.id, self.now))
        };
        let nodes: Vec<_> = self.layout.nodes.iter().map(observe).collect();
        health::assess(&self.layout.tables, &nodes)
    }

    /// Returns the partition's replicas that have a current report, each with its node.
    fn replicas(&self, partition: &PartitionLayout) -> impl Iterator<Item = (u16, &ReplicaStatus)> {
        partition.replicas.iter().filter_map(|&(node, id)| {
            Some((node, self.collector.status(node, self.now)?.replica(id)?))
        })
    }

    /// Returns the replica with the most recent data: the latest leader, or else the largest.
    fn source(&self, partition: &PartitionLayout) -> Option<(u16, &ReplicaStatus)> {
        self.replicas(partition).max_by_key(|(_, replica)| {
            let is_leader = !partition.is_eventual && replica.leads();
            (is_leader.then_some(replica.term), replica.items)
        })
    }

    fn leader(&self, partition: &PartitionLayout) -> Option<u16> {
        let (node, replica) = self.source(partition).filter(|_| !partition.is_eventual)?;
        replica.leads().then_some(node)
    }
}
