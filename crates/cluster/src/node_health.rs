//! The rules that judge one node's health, for `/readyz`, the built-in Redis Sentinel service, the
//! metrics and status reports.
//!
//! `/readyz` and Sentinel both use the table of [`CHECKS`], so that their rules do not drift apart.
//! They differ in how severe a failure must be. Take a node that has restarted with an empty disk.
//! It forwards commands to the leaders, so Sentinel may send clients to it. But it fails `/readyz`,
//! because a rolling restart must not stop the next node yet.

use serde::{Deserialize, Serialize};

/// The facts that decide a node's health. The default describes a node without problems.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeHealth {
    /// The nodes for which this node is still waiting, or `None` once it serves clients.
    pub waiting_for: Option<Vec<u16>>,
    /// Whether the node is shutting down.
    pub is_stopping: bool,
    /// Whether an operator has drained or is decommissioning the node.
    pub is_drained: bool,
    /// Whether the node is cut off from a majority.
    pub lacks_quorum: bool,
    /// Whether the node still lacks data, so that its replicas could not stand in for another
    /// node's.
    pub is_catching_up: bool,
    /// Whether the write-ahead log has waited for the disk for several seconds.
    pub is_disk_stalled: bool,
    /// Whether the node's certificate has expired, so that new TLS connections fail on every port.
    pub has_expired_certificate: bool,
    /// Whether the cluster is a standby before the end of its first load, or is fenced.
    pub lacks_data: bool,
    /// The partitions that the node cannot serve now.
    pub unavailable: Vec<UnavailablePartition>,
}

/// A partition that a node cannot serve.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnavailablePartition {
    /// The partition.
    pub partition: u32,
    /// The tables that have keys in it.
    pub tables: Vec<u8>,
    /// A human-readable reason.
    pub reason: String,
}

/// A node's health in one word. Of several problems, the first in this order gives the word.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HealthSummary {
    /// The node is shutting down.
    Stopping,
    /// New TLS connections fail. This precedes `Waiting`, because it can be the cause of the wait.
    CertificateExpired,
    /// The node is loading its data, or waiting for the cluster to form.
    #[default]
    Waiting,
    /// The log is waiting for the disk.
    DiskStalled,
    /// The node is cut off from a majority.
    NoQuorum,
    /// The cluster is a standby that has not loaded yet, or a primary that has been replaced.
    NoData,
    /// The node is drained, or being decommissioned.
    Drained,
    /// The node is still copying its data, or replaying its log.
    CatchingUp,
    /// The node passes all checks, but cannot serve some partitions.
    Degraded,
    /// The node has no problem.
    Ready,
}

impl std::fmt::Display for HealthSummary {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(f)
    }
}

/// The work for which a node is fit. Each level includes the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fitness {
    /// The node cannot serve commands.
    Unfit,
    /// The node serves its connected clients.
    Serving,
    /// Sentinel may send new clients to the node.
    Available,
    /// The node passes `/readyz`.
    Ready,
}

/// One line of `/readyz?verbose`.
#[derive(Debug)]
pub struct HealthCheck {
    /// The name in `/readyz/NAME`.
    pub name: &'static str,
    /// Returns whether a node fails the check.
    pub fails: fn(&NodeHealth) -> bool,
    /// The explanation of a failure.
    pub reason: &'static str,
    /// The summary and the highest fitness of a node that fails.
    effect: (HealthSummary, Fitness),
}

/// All checks, in the order of `/readyz?verbose`.
pub const CHECKS: &[HealthCheck] = &[
    HealthCheck {
        name: "formed",
        fails: |health| health.waiting_for.is_some(),
        reason: "waiting for the other nodes",
        effect: (HealthSummary::Waiting, Fitness::Unfit),
    },
    HealthCheck {
        name: "quorum",
        fails: |health| health.lacks_quorum,
        reason: "no quorum is reachable, see /health",
        effect: (HealthSummary::NoQuorum, Fitness::Unfit),
    },
    HealthCheck {
        name: "replicas",
        fails: |health| health.is_catching_up,
        reason: "the node is still copying its data, or replaying its log",
        effect: (HealthSummary::CatchingUp, Fitness::Available),
    },
    HealthCheck {
        name: "role",
        fails: |health| health.lacks_data,
        reason: "the cluster is fenced, or is a standby without data: see `admin status`",
        effect: (HealthSummary::NoData, Fitness::Serving),
    },
    HealthCheck {
        name: "disk",
        fails: |health| health.is_disk_stalled,
        reason: "the log is waiting for the disk",
        effect: (HealthSummary::DiskStalled, Fitness::Available),
    },
    HealthCheck {
        name: "certificate",
        fails: |health| health.has_expired_certificate,
        reason: "it has expired: renew it and send SIGHUP",
        effect: (HealthSummary::CertificateExpired, Fitness::Available),
    },
    HealthCheck {
        name: "drain",
        fails: |health| health.is_drained,
        reason: "the node is drained or being decommissioned",
        effect: (HealthSummary::Drained, Fitness::Serving),
    },
    HealthCheck {
        name: "shutdown",
        fails: |health| health.is_stopping,
        reason: "the node is shutting down",
        effect: (HealthSummary::Stopping, Fitness::Unfit),
    },
];

impl NodeHealth {
    /// Returns the work for which the node is fit.
    pub fn fitness(&self) -> Fitness {
        self.effects().map(|(_, fitness)| fitness).min().unwrap_or(Fitness::Ready)
    }

    /// Returns whether the node passes `/readyz`.
    pub fn is_ready(&self) -> bool {
        self.fitness() == Fitness::Ready
    }

    /// Returns the node's health in one word.
    pub fn summary(&self) -> HealthSummary {
        let best = if self.unavailable.is_empty() {
            HealthSummary::Ready
        } else {
            HealthSummary::Degraded
        };
        self.effects().map(|(summary, _)| summary).min().unwrap_or(best)
    }

    fn effects(&self) -> impl Iterator<Item = (HealthSummary, Fitness)> {
        CHECKS.iter().filter(|check| (check.fails)(self)).map(|check| check.effect)
    }
}
