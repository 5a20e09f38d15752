//! The web console: its static files, and the JSON API under `/api/` that they call.
//!
//! The views of the cluster come from the Console actor, and need the permission to run `INFO`. The
//! key [`browser`] and the [`prompt`] run commands in a Session, under the caller's ACL rules.
//! [`super::admission`] authenticates every API request, and rejects those from other sites.

mod assets;
mod browser;
mod connection;
mod prompt;

pub use self::connection::{SESSIONS_MAX, SessionRequest};

use super::keys::read_query;
use super::response::HttpError;
use super::{Caller, HttpState, NodeRequest};
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::routing::{MethodRouter, get, post};
use axum::{Extension, Json};
use quorate_console::views::ClusterView;
use serde_json::{Value, json};
use tokio::sync::oneshot;

/// A request to the node for a view of the cluster.
#[derive(Debug)]
pub struct ViewRequest {
    /// The view.
    pub view: ClusterView,
    /// The channel for its JSON.
    pub reply: oneshot::Sender<Value>,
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
        ("/api/keys", get(browser::list)),
        ("/api/key", get(browser::show)),
        ("/api/command", post(prompt::run)),
    ]
}

/// Returns whether a path names a static file. These contain no data, and need no credentials.
pub(super) fn is_file(path: &str) -> bool {
    path == "/" || path.starts_with("/assets/")
}

/// Handles `GET /api/session`, with which the page checks its credentials.
async fn session(State(site): Site, Extension(caller): Extension<Caller>) -> Json<Value> {
    let catalog = &site.catalog;
    let tables = catalog.tables.iter().enumerate();
    let tables =
        tables.map(|(index, (name, kind))| json!({ "index": index, "name": name, "kind": kind }));
    Json(json!({
        "user": caller.user.as_deref().map(String::from_utf8_lossy),
        "authenticated": caller.is_authenticated,
        "cluster": catalog.cluster,
        "node": catalog.node,
        "version": env!("CARGO_PKG_VERSION"),
        "client_address": catalog.client_address,
        "may": { "monitor": caller.may(&["info"]), "browse": caller.may(&["scan", "0"]) },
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

async fn show(site: &HttpState, caller: &Caller, view: ClusterView) -> ApiResult {
    caller.check(&["info"]).map_err(HttpError::from_command_error)?;
    let (reply, replied) = oneshot::channel();
    let request = NodeRequest::View(ViewRequest { view, reply });
    site.node_requests.send(request).await.map_err(|_| silent())?;
    replied.await.map(Json).map_err(|_| silent())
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
