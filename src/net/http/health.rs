//! The health endpoints. They need no credentials.
//!
//! | Path | Returns 200 if | Use |
//! | --- | --- | --- |
//! | `/livez` | the worker threads respond | restarting the process |
//! | `/readyz` | the node can serve clients, and has its data | load balancers, rolling restarts |
//! | `/health` | the same as `/readyz`; the JSON body lists unavailable partitions | operators |
//!
//! `/livez` and `/readyz` follow etcd and Kubernetes: `?verbose` lists each check, `?exclude=NAME`
//! skips one, and `/readyz/NAME` runs only one.

use super::{NodeRequest, NodeRequests, query_node, unavailable};
use axum::Json;
use axum::extract::{Path, Query};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use serde_json::json;

/// A node's health. The default value describes a node without problems.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// The IDs of the nodes that this node is still waiting for. `None` once the cluster has
    /// formed.
    pub waiting_for: Option<Vec<u16>>,
    /// Whether the node is shutting down.
    pub is_stopping: bool,
    /// Whether an operator has drained or is decommissioning the node.
    pub is_drained: bool,
    /// Whether the node can serve no partition of the most replicated tables, and has been in that
    /// state for longer than an election takes.
    pub lacks_quorum: bool,
    /// Whether the node still lacks data, so that its replicas could not stand in for another node's.
    pub is_catching_up: bool,
    /// Whether the write-ahead log has waited for the disk for several seconds.
    pub is_disk_stalled: bool,
    /// Whether the node's certificate has expired, so that new TLS connections fail on every port.
    pub has_expired_certificate: bool,
    /// The partitions that the node cannot serve now.
    pub unavailable: Vec<UnavailablePartition>,
}

/// A partition that a node cannot serve.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct UnavailablePartition {
    /// The partition.
    pub partition: u32,
    /// The tables that have keys in it.
    pub tables: Vec<u8>,
    /// A human-readable reason.
    pub reason: String,
}

/// A check's name, and a function that returns the reason if the check fails.
type Check = (&'static str, fn(&Health) -> Option<&'static str>);

/// The check that the worker threads respond. Its function always passes, because `probe` fails
/// every check when there is no response.
const WORKERS: Check = ("workers", |_| None);

const LIVENESS: &[Check] = &[WORKERS];

const READINESS: &[Check] = &[
    WORKERS,
    ("formed", |health| health.waiting_for.as_ref().map(|_| "waiting for the other nodes")),
    ("quorum", |health| health.lacks_quorum.then_some("no quorum is reachable, see /health")),
    ("replicas", |health| health.is_catching_up.then_some("the node is still copying its data")),
    ("disk", |health| health.is_disk_stalled.then_some("the log is waiting for the disk")),
    ("certificate", |health| {
        health.has_expired_certificate.then_some("it has expired: renew it and send SIGHUP")
    }),
    ("drain", |health| health.is_drained.then_some("the node is drained or being decommissioned")),
    ("shutdown", |health| health.is_stopping.then_some("the node is shutting down")),
];

impl Health {
    /// Returns whether the node passes `/readyz`.
    pub fn is_ready(&self) -> bool {
        READINESS.iter().all(|(_, check)| check(self).is_none())
    }

    /// Returns a one-word summary. A `ready` or `degraded` node passes `/readyz`.
    pub fn status(&self) -> &'static str {
        match self {
            Health { is_stopping: true, .. } => "stopping",
            Health { has_expired_certificate: true, .. } => "certificate_expired",
            Health { waiting_for: Some(_), .. } => "waiting",
            Health { is_disk_stalled: true, .. } => "disk_stalled",
            Health { lacks_quorum: true, .. } => "no_quorum",
            Health { is_drained: true, .. } => "drained",
            Health { is_catching_up: true, .. } => "catching_up",
            Health { unavailable, .. } if !unavailable.is_empty() => "degraded",
            Health { .. } => "ready",
        }
    }
}

/// Returns whether `path` is a health endpoint, which needs no credentials.
pub(super) fn is_endpoint(path: &str) -> bool {
    path == "/health" || matches!(path.split('/').nth(1), Some("livez" | "readyz"))
}

type Parameters = Query<Vec<(String, String)>>;

pub(super) async fn livez(
    requests: NodeRequests,
    only: Option<Path<String>>,
    query: Parameters,
) -> Response {
    probe(LIVENESS, &requests, only, query).await
}

pub(super) async fn readyz(
    requests: NodeRequests,
    only: Option<Path<String>>,
    query: Parameters,
) -> Response {
    probe(READINESS, &requests, only, query).await
}

pub(super) async fn summary(requests: NodeRequests) -> Response {
    let Some(health) = query_node(&requests, NodeRequest::Health).await else {
        return unavailable();
    };
    let mut body = json!({ "status": health.status() });
    if let Some(nodes) = &health.waiting_for {
        body["waiting_for"] = json!(nodes);
    } else if !health.unavailable.is_empty() {
        body["partitions"] = json!(health.unavailable);
    }
    let code = if health.is_ready() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (code, Json(body)).into_response()
}

/// Runs the selected checks, and formats the result as etcd does.
async fn probe(
    checks: &'static [Check],
    requests: &NodeRequests,
    only: Option<Path<String>>,
    Query(query): Parameters,
) -> Response {
    let is_selected = |name: &str| only.as_ref().is_none_or(|Path(only)| only == name);
    let names: Vec<&str> = checks.iter().map(|(name, _)| *name).collect();
    let unknown = |name: &String| {
        let text = || format!("unknown check {name:?}: expected one of {}", names.join(", "));
        (!names.contains(&name.as_str())).then(text)
    };
    if let Some(error) = only.as_ref().and_then(|Path(only)| unknown(only)) {
        return (StatusCode::NOT_FOUND, Json(json!({ "error": error }))).into_response();
    }
    let health = query_node(requests, NodeRequest::Health).await;
    let is_excluded =
        |name: &str| query.iter().any(|(key, value)| key == "exclude" && value == name);
    let (mut report, mut has_failed) = (String::new(), false);
    for (name, check) in checks.iter().filter(|(name, _)| is_selected(name) && !is_excluded(name)) {
        let failure = health.as_ref().map_or(Some("the node is not responding"), check);
        has_failed |= failure.is_some();
        report += &match failure {
            Some(reason) => format!("[-]{name} failed: {reason}\n"),
            None => format!("[+]{name} ok\n"),
        };
    }
    if !has_failed && !query.iter().any(|(key, _)| key == "verbose") {
        report.clear();
    }
    // As in Kubernetes, a misspelt name does not fail the probe.
    let excluded = query.iter().filter(|(key, _)| key == "exclude");
    for warning in excluded.filter_map(|(_, name)| unknown(name)) {
        report += &format!("warn: cannot exclude {warning}\n");
    }
    if has_failed {
        return (StatusCode::SERVICE_UNAVAILABLE, report).into_response();
    }
    (report + "ok\n").into_response()
}
