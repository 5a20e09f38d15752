//! The web console: its static files, and the JSON API under `/api/` that they call.
//!
//! The views of the cluster come from the Console actor, and most need the permission to run
//! `INFO`. The key [`browser`] and the [`prompt`] run commands as an ordinary client, under the
//! caller's ACL rules. [`super::admission`] authenticates every API request, and rejects cross-site
//! requests.

mod assets;
mod browser;
mod connection;
mod indexes;
mod prompt;

pub(super) use self::connection::SessionPermits;
pub use self::connection::{SESSIONS_MAX, SessionRequest};

use self::connection::Connection;
use super::error::HttpError;
use super::keys::read_query;
use super::{Caller, HttpState, NodeRequest};
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::routing::{MethodRouter, get, post};
use axum::{Extension, Json};
use quorate_base::ids::TableIndex;
use quorate_console::views::ClusterView;
use quorate_console::workload::view::{self, WorkloadAccess};
use quorate_console::workload::{ClusterWorkload, KeyPrefix};
use quorate_resp::Value as RespValue;
use serde_json::{Value, json};
use tokio::sync::oneshot;

/// A request to the node for a view of the cluster.
#[derive(Debug)]
pub enum ViewRequest {
    /// A view, and the channel for its JSON.
    Rendered(ClusterView, oneshot::Sender<Value>),
    /// The data of the Workload view, from which the handler removes what the caller may not see.
    Workload(oneshot::Sender<ClusterWorkload>),
}

impl ViewRequest {
    /// Returns whether the browser has disconnected.
    pub fn is_abandoned(&self) -> bool {
        match self {
            ViewRequest::Rendered(_, reply) => reply.is_closed(),
            ViewRequest::Workload(reply) => reply.is_closed(),
        }
    }
}

type Site = State<HttpState>;
type ApiResult = Result<Json<Value>, HttpError>;

/// Returns the console's paths with their handlers.
pub(super) fn routes() -> Vec<(&'static str, MethodRouter<HttpState>)> {
    vec![
        ("/", get(assets::serve)),
        ("/assets/{*file}", get(assets::serve)),
        ("/api/session", get(session)),
        ("/api/overview", get(overview)),
        ("/api/series", get(series)),
        ("/api/partitions", get(partitions)),
        ("/api/events", get(events)),
        ("/api/audit", get(audit)),
        ("/api/workload", get(workload)),
        ("/api/keys", get(browser::list)),
        ("/api/key", get(browser::show)),
        ("/api/indexes", get(indexes::list)),
        ("/api/command", post(prompt::run)),
    ]
}

/// Handles `GET /api/session`, with which the page checks its credentials.
async fn session(State(site): Site, Extension(caller): Extension<Caller>) -> Json<Value> {
    let catalog = &site.catalog;
    let tables = catalog.tables().into_iter().enumerate();
    let tables =
        tables.map(|(index, (name, kind))| json!({ "index": index, "name": name, "kind": kind }));
    Json(json!({
        "user": caller.user.as_deref().map(String::from_utf8_lossy),
        "authenticated": caller.is_authenticated,
        "cluster": catalog.cluster,
        "node": catalog.node,
        "version": env!("CARGO_PKG_VERSION"),
        "client_address": catalog.client_address,
        "ticket": caller.ticket,
        "may": {
            "monitor": caller.may(&["info"]),
            "browse": caller.may(&["scan", "0"]),
            "audit": caller.may(&["cluster", "audit"]),
        },
        "tables": tables.collect::<Vec<_>>(),
    }))
}

async fn overview(site: Site, caller: Extension<Caller>) -> ApiResult {
    show(&site, &caller, ClusterView::Overview).await
}

async fn series(site: Site, caller: Extension<Caller>, uri: Uri) -> ApiResult {
    let [since] = read_query(&uri, ["since"])?;
    show(&site, &caller, ClusterView::Series(number("since", since)?)).await
}

async fn partitions(site: Site, caller: Extension<Caller>) -> ApiResult {
    show(&site, &caller, ClusterView::Partitions).await
}

async fn events(site: Site, caller: Extension<Caller>) -> ApiResult {
    let shows_settings = caller.may(&["config", "get", "*"]);
    show(&site, &caller, ClusterView::Events { shows_settings }).await
}

/// Handles `GET /api/audit`, which returns the latest records of `CLUSTER AUDIT`.
async fn audit(State(site): Site, Extension(caller): Extension<Caller>) -> ApiResult {
    let mut session = Connection::open(&site, caller, TableIndex::default()).await?;
    let records = match session.call(&[b"CLUSTER", b"AUDIT"]).await? {
        RespValue::Array(records) => records,
        RespValue::Error(error) => return Err(HttpError::from_command_error(error)),
        _ => return Err(silent()),
    };
    let parse = |record: &RespValue| match record {
        RespValue::Bulk(json) => serde_json::from_slice::<Value>(json).ok(),
        _ => None,
    };
    Ok(Json(json!({ "records": records.iter().filter_map(parse).collect::<Vec<_>>() })))
}

async fn show(site: &HttpState, caller: &Caller, view: ClusterView) -> ApiResult {
    caller.check(&["info"]).map_err(HttpError::from_command_error)?;
    request(site, |reply| ViewRequest::Rendered(view, reply)).await.map(Json)
}

/// Handles `GET /api/workload`. Each panel has its own permission.
async fn workload(site: Site, Extension(caller): Extension<Caller>) -> ApiResult {
    // A user who may see nothing must not start the scan for large keys.
    let cluster = match with_access(&caller, view::is_allowed) {
        true => request(&site, ViewRequest::Workload).await?,
        false => ClusterWorkload::default(),
    };
    Ok(Json(with_access(&caller, |access| view::render(&cluster, access))))
}

fn with_access<T>(caller: &Caller, run: impl FnOnce(&WorkloadAccess<'_>) -> T) -> T {
    let rights = caller.acl.rights();
    run(&WorkloadAccess {
        may_run: &|command| caller.may(command),
        may_read: &|key: &KeyPrefix| match key.is_truncated {
            true => rights.allow_reading_prefix(&key.bytes),
            false => rights.allow_reading(&key.bytes),
        },
        may_read_all: rights.allow_reading_all(),
    })
}

/// Sends a request to the Console actor, and waits for the reply.
async fn request<T>(
    site: &HttpState,
    request: impl FnOnce(oneshot::Sender<T>) -> ViewRequest,
) -> Result<T, HttpError> {
    let (reply, replied) = oneshot::channel();
    site.node_requests.send(NodeRequest::View(request(reply))).await.map_err(|_| silent())?;
    replied.await.map_err(|_| silent())
}

/// Parses a numeric parameter, which defaults to 0.
fn number(name: &str, value: Option<Vec<u8>>) -> Result<u64, HttpError> {
    let text = String::from_utf8_lossy(value.as_deref().unwrap_or(b"0"));
    let wrong = |_| HttpError::bad_request(format!("invalid {name} {text:?}: expected a number"));
    text.parse().map_err(wrong)
}

fn silent() -> HttpError {
    HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "the node is not responding")
}
