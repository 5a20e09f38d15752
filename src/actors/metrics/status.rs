//! Turns one sample into the node's health and status.

use super::{Metrics, NodeDetails};
use crate::actors::layout::layout;
use crate::metrics::Snapshot;
use quorate_base::ids::PartitionId;
use quorate_cluster::barrier::Readiness;
use quorate_cluster::map::Member;
use quorate_cluster::node_health::NodeHealth;
use quorate_commands::stats::StorageClassInfo;
use quorate_config::{Conflict, Node};
use quorate_console::health::local::LocalView;
use quorate_console::status::{DiskStatus, MemoryStatus, NodeStatus};
use quorate_console::status_page::{ClassMode, ClassStatus, MemberStatus, StatusPage};
use std::sync::atomic::Ordering;

impl Metrics {
    pub(super) fn view<'a>(&'a self, details: &'a NodeDetails) -> LocalView<'a> {
        LocalView {
            own: self.own.id,
            map: &self.map,
            schema: self.config.schema(),
            used: self.config.used_partitions().collect(),
            route: Box::new(|id| self.router.leader(id)),
            replicas: &details.partitions,
            linked: &details.met - &details.unreachable,
            suspected: &details.suspected,
        }
    }

    pub(super) fn observe_health(&mut self, details: &NodeDetails, readiness: &Readiness) {
        let mut history = self.history;
        history.observe(
            &self.view(details),
            *readiness == Readiness::Formed,
            (self.env.clock)().mono,
        );
        self.history = history;
        self.last_health = Some(self.health(details, readiness));
    }

    pub(super) fn health(&self, details: &NodeDetails, readiness: &Readiness) -> NodeHealth {
        let (view, now) = (self.view(details), (self.env.clock)());
        let mut unavailable = view.unavailable();
        unavailable.retain(|one| !view.is_served(PartitionId(one.partition)));
        self.with_own_checks(NodeHealth {
            waiting_for: waiting_for(readiness),
            lacks_quorum: self.history.lacks_quorum(now.mono),
            is_catching_up: self.history.is_catching_up(&view, now.mono),
            unavailable,
            ..NodeHealth::default()
        })
    }

    /// Returns the health without asking the workers, or `None` before their first report.
    pub(super) fn health_while_computing(&self) -> Option<NodeHealth> {
        let mut health = self.with_own_checks(self.last_health.clone()?);
        let reached = 1 + self.router.responsive_peers.load(Ordering::Relaxed);
        health.lacks_quorum |= 2 * reached <= self.map.voters().count();
        Some(health)
    }

    /// Updates the checks that need no report from a worker.
    fn with_own_checks(&self, health: NodeHealth) -> NodeHealth {
        let second = ((self.env.clock)().wall.0 / 1000) as i64;
        NodeHealth {
            is_stopping: self.is_stopping,
            is_drained: self.map.members.get(&self.own.id).is_some_and(Member::is_drained),
            is_disk_stalled: self.router.is_disk_stalled.load(Ordering::Relaxed),
            has_expired_certificate: self.certificate_expiry().is_some_and(|last| last < second),
            lacks_data: !self.router.role().serves_reads(),
            ..health
        }
    }

    pub(super) fn status(
        &self,
        snapshot: &Snapshot,
        details: &NodeDetails,
        readiness: &Readiness,
    ) -> NodeStatus {
        let health = self.health(details, readiness);
        let never_connected = self.router.other_nodes().filter(|node| !details.met.contains(node));
        NodeStatus {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_ms: (self.env.clock)().mono.wrapping_sub(self.started),
            formed: *readiness == Readiness::Formed,
            health: health.summary(),
            clients: snapshot.connected,
            memory: MemoryStatus {
                used: snapshot.table_bytes,
                limit: snapshot.memory_limit,
                resident: (self.env.usage)().map_or(0, |usage| usage.resident),
                available: self.config.node_memory,
                uses: snapshot.memory,
                full: details.is_full,
                alarm: self.router.memory.is_alarmed(),
            },
            disk: self.disk_usage().map(|disk| DiskStatus {
                used: disk.used,
                free: disk.available,
                table_capacity: disk.table_capacity(),
                low: self.is_disk_low(),
            }),
            disk_stalled: health.is_disk_stalled,
            certificate_expires: self.certificate_expiry(),
            newest_version: self.env.newest_version,
            archive: self.archive_status(),
            unreachable: details.unreachable.iter().map(|node| node.0).collect(),
            suspected: details.suspected.iter().map(|node| node.0).collect(),
            never_connected: never_connected.map(|node| node.0).collect(),
            replicas: details.partitions.iter().map(|one| self.interval.with_rates(one)).collect(),
        }
    }

    pub(super) fn status_page(
        &self,
        snapshot: &Snapshot,
        details: &NodeDetails,
        readiness: &Readiness,
    ) -> StatusPage {
        StatusPage {
            cluster: self.config.cluster().to_owned(),
            cluster_id: details.cluster_id.map(|id| id.to_string()),
            node: self.own.id.0,
            incarnation: self.incarnation.0,
            own: self.status(snapshot, details, readiness),
            waiting_for: waiting_for(readiness).unwrap_or_default(),
            unavailable: self.view(details).unavailable(),
            insecure: self.config.security.insecure,
            warnings: self.config.security.warnings(),
            shared_settings: self.config.shared_settings(),
            map: Some((*self.map).clone()),
            layout: layout(&self.config, &self.map.placement),
            nodes: self.config.nodes().iter().map(|node| self.member(node)).collect(),
            partitions: self.config.partitions(),
            tables: self.classes().into_iter().map(|class| self.class(class)).collect(),
            leader_changes: details.leader_changes.clone(),
            log: details.log,
            metrics: serde_json::json!(snapshot),
        }
    }

    fn member(&self, node: &Node) -> MemberStatus {
        let led = self.config.used_partitions().filter(|id| self.router.leader(*id) == node.id);
        MemberStatus {
            id: node.id.0,
            host: node.host.clone(),
            client: node.client,
            tls_client: node.tls_client,
            peer: node.peer,
            http: node.http,
            partitions_led: led.map(|id| id.0).collect(),
        }
    }

    fn class(&self, class: StorageClassInfo) -> ClassStatus {
        let merging = self.config.tables().iter().filter(|table| table.conflict == Conflict::Merge);
        let merging = merging.map(|table| table.index.into());
        ClassStatus {
            mode: if class.is_eventual { ClassMode::Eventual } else { ClassMode::Strong },
            crdt_tables: merging.filter(|table| class.tables.contains(table)).collect(),
            replicas: class.replicas,
            durability: Some(class.durability),
            failover: class.has_failover,
            tables: class.tables,
        }
    }
}

fn waiting_for(readiness: &Readiness) -> Option<Vec<u16>> {
    let Readiness::Waiting(nodes) = readiness else { return None };
    Some(nodes.iter().map(|node| node.0).collect())
}
