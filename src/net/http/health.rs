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
use quorate_cluster::node_health::{CHECKS, HealthCheck};
use serde_json::json;

/// The check that the worker threads respond. If they do not, all other checks fail too.
const WORKERS: &str = "workers";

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
    probe(&[], &requests, only, query).await
}

pub(super) async fn readyz(
    requests: NodeRequests,
    only: Option<Path<String>>,
    query: Parameters,
) -> Response {
    probe(CHECKS, &requests, only, query).await
}

pub(super) async fn summary(requests: NodeRequests) -> Response {
    let Some(health) = query_node(&requests, NodeRequest::Health).await else {
        return unavailable();
    };
    let mut body = json!({ "status": health.summary() });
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
    checks: &'static [HealthCheck],
    requests: &NodeRequests,
    only: Option<Path<String>>,
    Query(query): Parameters,
) -> Response {
    let is_selected = |name: &str| only.as_ref().is_none_or(|Path(only)| only == name);
    let names: Vec<&str> =
        std::iter::once(WORKERS).chain(checks.iter().map(|check| check.name)).collect();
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
    for name in names.iter().filter(|name| is_selected(name) && !is_excluded(name)) {
        let failure = health.as_ref().map_or(Some("the node is not responding"), |health| {
            Some(checks.iter().find(|check| check.name == *name && (check.fails)(health))?.reason)
        });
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
