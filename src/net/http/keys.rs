//! Key access over HTTP. Each request is translated to one command, and the command's reply to a
//! response.
//!
//! The client needs the same permissions as for that command. In a table that keeps concurrent
//! writes as *siblings*, a `GET` under `/tables/` returns all of a key's values, and a causal
//! context that identifies them. A write that sends the context back replaces exactly these values.

use super::budget::BodyReservation;
use super::error::HttpError;
use super::percent::{decode, parameters};
use super::response::CONTEXT;
use super::{Caller, HttpState, NodeRequest, response};
use crate::net::gate::Gate;
use axum::Extension;
use axum::body::{Body, HttpBody};
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use quorate_base::ids::TableIndex;
use quorate_store::number::parse_int;
use serde::Serialize;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// The base timeout for reading a body. It grows by one second for every `BYTES_PER_SECOND` bytes
/// received.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
const BYTES_PER_SECOND: usize = 64 << 10;

/// A command issued over HTTP.
#[derive(Debug)]
pub struct Command {
    /// The client that issued the command.
    pub client: Caller,
    /// The table to run the command in.
    pub table: TableIndex,
    /// The command name and arguments.
    pub args: Vec<Vec<u8>>,
    /// The channel for the reply.
    pub reply: oneshot::Sender<CommandReply>,
}

/// The reply to a [`Command`].
#[derive(Debug)]
pub struct CommandReply {
    /// The reply in RESP2.
    pub bytes: Vec<u8>,
    /// A large reply's share of the node's reply budget, which covers it until it becomes a body.
    pub share: Option<oneshot::Sender<()>>,
}

/// The table metadata and limits that the HTTP API needs.
#[derive(Clone, Default)]
pub struct Catalog {
    /// The cluster's name.
    pub cluster: String,
    /// This node's id.
    pub node: u16,
    /// This node's host and port for Redis clients.
    pub client_address: String,
    /// This node's host name. To prevent DNS rebinding, unauthenticated browsers may read data
    /// only through this name, `localhost` or an IP address.
    pub host: String,
    /// The source of the tables, which can change.
    pub tables: Option<std::sync::Arc<dyn Fn() -> TableList + Send + Sync>>,
    /// The table that `/get` and `/put` use.
    pub default_table: TableIndex,
    /// The maximum size of a value, in bytes.
    pub value_bytes_max: usize,
    /// The maximum total size of buffered request and response bodies across all HTTP connections,
    /// in bytes. A request that would exceed it gets a 503, unless it is the only one.
    pub held_bytes_max: usize,
    /// The gate that refuses the requests from before an absence of this node.
    pub gate: std::sync::Arc<Gate>,
}

/// For each table index, the table's optional name and its kind.
type TableList = Vec<(Option<String>, TableKind)>;

/// The way in which a table stores the value of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum TableKind {
    /// One value of any type.
    Strong,
    /// All concurrently written strings.
    Siblings,
    /// One value into which concurrent writes are merged.
    Merged,
}

impl Catalog {
    pub(super) fn tables(&self) -> TableList {
        self.tables.as_ref().map(|tables| tables()).unwrap_or_default()
    }

    /// Looks up a table by name or number.
    pub(super) fn find(&self, name: &str) -> Result<TableIndex, HttpError> {
        let tables = self.tables();
        let named = tables.iter().position(|(known, _)| known.as_deref() == Some(name));
        let is_number = name.bytes().all(|byte| byte.is_ascii_digit());
        let index = named.or_else(|| name.parse().ok().filter(|_| is_number));
        let index = index.and_then(|index| TableIndex::new(u8::try_from(index).ok()?));
        index.ok_or_else(|| {
            let names = tables.iter().filter_map(|(name, _)| name.as_deref());
            let names: String = names.map(|name| format!(", {name}")).collect();
            let text = format!("unknown table {name:?}: the tables are 0 to 15{names}");
            HttpError::new(StatusCode::NOT_FOUND, text)
        })
    }

    fn has_siblings(&self, table: TableIndex) -> bool {
        self.kind(table) == TableKind::Siblings
    }

    pub(super) fn kind(&self, table: TableIndex) -> TableKind {
        self.tables().get(table.index()).map_or(TableKind::Strong, |(_, kind)| *kind)
    }
}

type Client = Extension<Caller>;

/// Handles `GET /tables/{table}/keys/{key}`.
pub(super) async fn get(
    State(site): State<HttpState>,
    client: Client,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let (table, key) = target(&uri, &site)?;
    let [read] = read_query(&uri, ["read"])?;
    if site.catalog.has_siblings(table) {
        let args = with_quorum(vec![b"V.GET".to_vec(), key], b"READ", read);
        let (reply, held) = run(&site, client, table, args).await?;
        return response::siblings(reply, &headers, held);
    }
    if read.is_some() {
        return Err(siblings_unsupported(table, "read"));
    }
    let (reply, held) = run(&site, client, table, vec![b"GET".to_vec(), key]).await?;
    response::value(reply, "application/octet-stream", held)
}

/// Handles `PUT /tables/{table}/keys/{key}`.
pub(super) async fn put(
    State(site): State<HttpState>,
    client: Client,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<StatusCode, HttpError> {
    let (table, key) = target(&uri, &site)?;
    let [ttl, write] = read_query(&uri, ["ttl", "write"])?;
    let seen = seen(&headers, &write, table, &site)?;
    if seen.is_some() && ttl.is_some() {
        return Err(HttpError::bad_request("ttl cannot be combined with a context"));
    }
    if let Some(ttl) = ttl.as_ref().filter(|ttl| parse_int(ttl).is_none_or(|seconds| seconds < 1)) {
        let ttl = String::from_utf8_lossy(ttl);
        let text = format!("invalid ttl {ttl:?}: expected a number of seconds, at least 1");
        return Err(HttpError::bad_request(text));
    }
    let mut held = site.held.begin();
    let value = read(body, site.catalog.value_bytes_max, &mut held).await?;
    let args = match (seen, ttl) {
        (Some(seen), _) => with_quorum(vec![b"V.SET".to_vec(), key, seen, value], b"WRITE", write),
        (None, Some(ttl)) => vec![b"SETEX".to_vec(), key, ttl, value],
        (None, None) => vec![b"SET".to_vec(), key, value],
    };
    run(&site, client, table, args).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Handles `DELETE /tables/{table}/keys/{key}`.
pub(super) async fn delete(
    State(site): State<HttpState>,
    client: Client,
    uri: Uri,
    headers: HeaderMap,
) -> Result<StatusCode, HttpError> {
    let (table, key) = target(&uri, &site)?;
    let [write] = read_query(&uri, ["write"])?;
    let args = match seen(&headers, &write, table, &site)? {
        Some(seen) => with_quorum(vec![b"V.DEL".to_vec(), key, seen], b"WRITE", write),
        None => vec![b"DEL".to_vec(), key],
    };
    run(&site, client, table, args).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Handles `/get?key=K`.
pub(super) async fn get_default(
    State(site): State<HttpState>,
    client: Client,
    uri: Uri,
) -> Result<Response, HttpError> {
    let [key] = read_query(&uri, ["key"])?;
    let key = key.ok_or_else(|| HttpError::bad_request("missing key: use /get?key=K"))?;
    let (reply, held) =
        run(&site, client, site.catalog.default_table, vec![b"GET".to_vec(), key]).await?;
    response::value(reply, "text/plain; charset=utf-8", held)
}

/// Handles `/put?key=K&value=V`. The parameters may also be sent as a form.
pub(super) async fn put_default(
    State(site): State<HttpState>,
    client: Client,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, HttpError> {
    reject_cross_site(&headers)?;
    let value_max = site.catalog.value_bytes_max;
    // Percent-encoding can triple the size of a value.
    let (form_max, mut held) = (value_max.saturating_mul(3), site.held.begin());
    let form = read(body, form_max, &mut held).await?;
    let form = String::from_utf8(form)
        .map_err(|_| HttpError::bad_request("the body is not a valid form"))?;
    let query = [uri.query().unwrap_or_default(), &form].join("&");
    drop(form);
    let [key, value] = parameters(&query, ["key", "value"]).map_err(HttpError::bad_request)?;
    let (Some(key), Some(value)) = (key, value) else {
        return Err(HttpError::bad_request("missing key or value: use /put?key=K&value=V"));
    };
    if value.len() > value_max {
        return Err(too_long(value_max));
    }
    run(&site, client, site.catalog.default_table, vec![b"SET".to_vec(), key, value]).await?;
    Ok("OK".into_response())
}

/// Rejects cross-site writes (CSRF). Browsers send a CORS preflight before `PUT` and `DELETE`,
/// which this server refuses. Links, images and forms have no preflight, so they need this check.
fn reject_cross_site(headers: &HeaderMap) -> Result<(), HttpError> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let hides_page = text("user-agent").is_some_and(|agent| agent.starts_with("Mozilla/"));
    let is_foreign = match text("sec-fetch-site") {
        Some(site) => !matches!(site, "same-origin" | "none"),
        // Browsers send `Sec-Fetch-Site` only to secure origins, and a page can suppress the
        // referrer. A browser request without any origin therefore counts as cross-site.
        None => text("origin").or(text("referer")).map_or(hides_page, |page| {
            let host = page.split("://").nth(1).and_then(|rest| rest.split('/').next());
            host.is_none() || host != text("host")
        }),
    };
    // A browser marks a prefetch that another site has requested as if the user had typed the URL.
    let is_prefetch = text("sec-purpose").or(text("purpose")).is_some();
    match is_foreign || is_prefetch {
        true => Err(HttpError::new(StatusCode::FORBIDDEN, "cross-site writes are not allowed")),
        false => Ok(()),
    }
}

/// Extracts the table and key from a path that the router has matched against
/// `/tables/{table}/keys/{key}`.
fn target(uri: &Uri, site: &HttpState) -> Result<(TableIndex, Vec<u8>), HttpError> {
    let mut parts = uri.path().split('/').skip(2).step_by(2);
    let mut next = || parts.next().and_then(decode);
    let wrong = || HttpError::bad_request("invalid percent-encoding in the path: write % as %25");
    let (table, key) = (next().ok_or_else(wrong)?, next().ok_or_else(wrong)?);
    Ok((site.catalog.find(&String::from_utf8_lossy(&table))?, key))
}

pub(super) fn read_query<const N: usize>(
    uri: &Uri,
    known: [&str; N],
) -> Result<[Option<Vec<u8>>; N], HttpError> {
    parameters(uri.query().unwrap_or_default(), known).map_err(HttpError::bad_request)
}

/// Returns the causal context sent with a write, if any. The `write` parameter, which sets the
/// write quorum, is only valid with a context.
fn seen(
    headers: &HeaderMap,
    write: &Option<Vec<u8>>,
    table: TableIndex,
    site: &HttpState,
) -> Result<Option<Vec<u8>>, HttpError> {
    match headers.get(CONTEXT) {
        Some(_) if !site.catalog.has_siblings(table) => Err(siblings_unsupported(table, CONTEXT)),
        Some(context) => Ok(Some(context.as_bytes().to_vec())),
        None if write.is_some() => Err(HttpError::bad_request(
            "the write parameter requires a context: send a Quorate-Context header, or set \
             `write` on the table",
        )),
        None => Ok(None),
    }
}

/// Returns the error for using `parameter`, an option that requires siblings, on a table with one
/// value per key.
fn siblings_unsupported(table: TableIndex, parameter: &str) -> HttpError {
    HttpError::bad_request(format!("table {table} stores one value per key: omit {parameter}"))
}

/// Appends a quorum option such as `READ 2` to a command, if `replicas` is given.
fn with_quorum(mut args: Vec<Vec<u8>>, arg: &[u8], replicas: Option<Vec<u8>>) -> Vec<Vec<u8>> {
    if let Some(replicas) = replicas {
        args.extend([arg.to_vec(), replicas]);
    }
    args
}

fn too_long(bytes_max: usize) -> HttpError {
    let text = format!("the value is longer than {bytes_max} bytes (limits.value)");
    HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, text)
}

/// Reads a body of at most `bytes_max` bytes. A longer body is rejected before reading if it
/// declares its length, and otherwise as soon as it exceeds the limit.
pub(super) async fn read(
    body: Body,
    bytes_max: usize,
    held: &mut BodyReservation,
) -> Result<Vec<u8>, HttpError> {
    if body.size_hint().lower() > bytes_max as u64 {
        return Err(too_long(bytes_max));
    }
    let begun = Instant::now();
    let (mut value, mut pieces) = (Vec::new(), body.into_data_stream());
    loop {
        let timeout = BODY_TIMEOUT + Duration::from_secs((value.len() / BYTES_PER_SECOND) as u64);
        let slow = |_| HttpError::new(StatusCode::REQUEST_TIMEOUT, "timed out reading the value");
        let Some(piece) = timeout_at(begun + timeout, pieces.next()).await.map_err(slow)? else {
            return Ok(value);
        };
        let piece = piece.map_err(|_| HttpError::bad_request("the value is truncated"))?;
        if piece.len() > bytes_max - value.len() {
            return Err(too_long(bytes_max));
        }
        held.grow(piece.len())?;
        value.extend_from_slice(&piece);
    }
}

/// Executes a command. Returns its reply, and the reservation for a response body. A RESP error
/// becomes an HTTP error.
async fn run(
    site: &HttpState,
    Extension(client): Client,
    table: TableIndex,
    args: Vec<Vec<u8>>,
) -> Result<(response::Value, BodyReservation), HttpError> {
    let silent = || HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "the node is not responding");
    let is_read = args
        .first()
        .and_then(|name| quorate_commands::spec::lookup(name))
        .is_some_and(|spec| !spec.may_write());
    let (reply, replied) = oneshot::channel();
    let command = Command { client, table, args, reply };
    site.node_requests.send(NodeRequest::Command(command)).await.map_err(|_| silent())?;
    match replied.await {
        Ok(reply) => Ok((response::parse(&reply.bytes)?, site.held.begin())),
        Err(_) if is_read => Err(silent()),
        Err(_) => Err(HttpError::from_command_error(
            "UNKNOWN the node stopped during the write: it may have been applied".to_owned(),
        )),
    }
}
