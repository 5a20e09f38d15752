//! The HTTP API: node status for operators, load balancers and Prometheus, key access without a
//! Redis client ([`keys`]), and the web [`console`].
//!
//! Handlers do not depend on any actor. They send a [`NodeRequest`] on a channel and await the
//! reply. [`routes`] returns all paths, and `/openapi.json` describes the API.
//!
//! Clients are untrusted. The number of connections is limited, and an idle connection is closed
//! after a timeout, or earlier if a new connection needs its slot. `axum::serve` has no such
//! limits, so this module drives connections with hyper directly.

mod admission;
mod budget;
mod console;
mod error;
mod health;
mod keys;
mod percent;
mod response;
mod stream;

pub use self::admission::{Admit, Caller, ClientCredentials};
pub use self::console::{SESSIONS_MAX, SessionRequest, ViewRequest};

pub use self::keys::{Catalog, Command, CommandReply, TableKind};

use self::admission::Remote;
use self::budget::BodyBudget;
use self::console::SessionPermits;
use self::stream::TimedStream;
use super::buffers;
use super::gate::Gate;
use crate::metrics::{Sample, csv};
use crate::net::credentials::LatestCredentials;
use crate::net::listen::{Acceptor, TcpListener, TcpStream, reject};
use axum::extract::{FromRef, Query, State};
use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get};
use axum::{Json, Router};
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use quorate_cluster::node_health::NodeHealth;
use quorate_cluster::presence::Period;
use quorate_console::status_page::StatusPage;
use quorate_transport::stream::Stream;
use quorate_transport::tls::{TlsServer, begins_handshake};
use serde::Deserialize;
use serde_json::json;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::os::fd::AsRawFd;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::{AbortHandle, JoinSet};

/// The maximum number of concurrent connections. The API is meant for operators and tools, not for
/// heavy load.
pub const CONNECTIONS_MAX: usize = 256;

/// The timeout for receiving a request's headers, including the idle time before the request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a write may stay blocked because the client is not reading.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum size of the request line and headers, in bytes. A path alone may be up to 64 KiB.
const HEAD_BYTES_MAX: usize = 80 << 10;

/// The number of responses after which an unauthenticated connection is closed. This many responses
/// fit in the socket buffer, so the client cannot hold on to its slot by not reading them.
const UNAUTHENTICATED_REQUESTS_MAX: usize = 8;

/// The delay after a failed accept, for example when descriptors have run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The response to connections over the limit.
const TOO_MANY_CONNECTIONS: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/json\r\n\
    content-length: 32\r\nconnection: close\r\n\r\n{\"error\":\"too many connections\"}";

/// The response to a plaintext client on a TLS port.
const NOT_TLS: &[u8] = b"HTTP/1.1 400 Bad Request\r\ncontent-type: application/json\r\n\
    content-length: 36\r\nconnection: close\r\n\r\n{\"error\":\"this port requires HTTPS\"}";

/// The headers of every response. Responses describe the current state, so they must not be cached.
/// They may contain keys and values, so a browser must not run them or pass them to other sites.
const RESPONSE_HEADERS: [(&str, &str); 7] = [
    ("cache-control", "no-store"),
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
         connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
];

/// A request from an HTTP handler to the node.
#[derive(Debug)]
pub enum NodeRequest {
    /// Returns the node's health, including any nodes that it is waiting for.
    Health(oneshot::Sender<NodeHealth>),
    /// Returns the node's status as JSON.
    Status(oneshot::Sender<Box<StatusPage>>),
    /// Returns the node's metrics in the Prometheus text format.
    Metrics(oneshot::Sender<String>),
    /// Returns the node's per-second throughput series.
    Series(oneshot::Sender<Vec<Sample>>),
    /// Authenticates and authorises an HTTP request.
    Admit(Admit),
    /// Executes a command.
    Command(Command),
    /// Returns a view of the cluster, for the console.
    View(ViewRequest),
    /// Starts a Session, for the console.
    Session(SessionRequest),
}

/// Serves HTTP until `stop` completes, with at most `connections_max` concurrent connections.
///
/// # Errors
/// Currently never fails: an error on one connection does not affect the server.
pub async fn serve(
    listener: TcpListener,
    credentials: LatestCredentials,
    node_requests: mpsc::Sender<NodeRequest>,
    catalog: Catalog,
    connections_max: usize,
    stop: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let mut router = Router::new();
    for (path, methods) in routes() {
        router = router.route(path, methods);
    }
    let held = BodyBudget::new(catalog.held_bytes_max);
    let sessions = SessionPermits::new();
    let key_requests = Arc::new(Semaphore::new(connections_max - connections_max / 4));
    let gate = catalog.gate.clone();
    let site =
        HttpState { node_requests, held, sessions, key_requests, catalog: Arc::new(catalog) };
    let router = router.fallback(not_found).method_not_allowed_fallback(not_allowed);
    let router = router
        .layer(axum::middleware::from_fn_with_state(site.clone(), admission::admit))
        .with_state(site);
    serve_with_limits(listener, credentials, router, gate, HEADER_TIMEOUT, connections_max, stop)
        .await;
    Ok(())
}

/// The state shared by all handlers.
#[derive(Clone)]
struct HttpState {
    node_requests: mpsc::Sender<NodeRequest>,
    catalog: Arc<Catalog>,
    held: BodyBudget,
    sessions: SessionPermits,
    /// One permit for each request that may access keys or the console. The other connections stay
    /// available for health checks and metrics.
    key_requests: Arc<Semaphore>,
}

impl FromRef<HttpState> for mpsc::Sender<NodeRequest> {
    fn from_ref(site: &HttpState) -> Self {
        site.node_requests.clone()
    }
}

/// Returns every served path with its handlers.
fn routes() -> Vec<(&'static str, MethodRouter<HttpState>)> {
    let mut routes = vec![
        ("/tables/{table}/keys/{key}", get(keys::get).put(keys::put).delete(keys::delete)),
        ("/get", get(keys::get_default)),
        ("/put", get(keys::put_default).post(keys::put_default)),
        ("/health", get(health::summary)),
        ("/livez", get(health::livez)),
        ("/livez/{check}", get(health::livez)),
        ("/readyz", get(health::readyz)),
        ("/readyz/{check}", get(health::readyz)),
        ("/status", get(status)),
        ("/metrics", get(metrics)),
        ("/series", get(series)),
        ("/openapi.json", get(description)),
    ];
    routes.extend(console::routes());
    routes
}

async fn serve_with_limits(
    listener: TcpListener,
    credentials: LatestCredentials,
    router: Router,
    gate: Arc<Gate>,
    header_timeout: Duration,
    connections_max: usize,
    stop: impl Future<Output = ()>,
) {
    let mut stop = pin!(stop);
    let mut listener = Acceptor::new(listener, TOO_MANY_CONNECTIONS);
    let mut connections = JoinSet::new();
    let mut slots: VecDeque<ConnectionSlot> = VecDeque::new();
    loop {
        let accepted = tokio::select! {
            biased;
            () = &mut stop => return,
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept_client(&gate) => accepted,
        };
        let (stream, address, period) = match accepted {
            Ok(Some(accepted)) => accepted,
            Ok(None) => continue,
            Err(error) => {
                log::warn!(target: "http", "cannot accept a connection: {error}");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        slots.retain(|place| !place.task.is_finished());
        if slots.len() >= connections_max {
            let is_not_busy = |place: &ConnectionSlot| !place.is_busy.load(Ordering::Relaxed);
            let is_idle = |place: &ConnectionSlot| {
                is_not_busy(place) && !place.is_write_blocked.load(Ordering::Relaxed)
            };
            let idle =
                slots.iter().position(is_idle).or_else(|| slots.iter().position(is_not_busy));
            match idle.and_then(|oldest| slots.remove(oldest)) {
                Some(oldest) => oldest.task.abort(),
                None => {
                    listener.reject(stream);
                    continue;
                }
            }
        }
        buffers::limit(&stream);
        buffers::avoid_orphan(stream.as_raw_fd());
        let [is_busy, is_write_blocked] = [(); 2].map(|()| Arc::new(AtomicBool::new(false)));
        let (tls, flags) =
            (credentials.borrow().http.clone(), [is_busy.clone(), is_write_blocked.clone()]);
        let connection = handle_connection(
            stream,
            tls,
            router.clone(),
            gate.clone(),
            period,
            header_timeout,
            flags,
        );
        let task = connections.spawn(async move {
            if let Err(error) = connection.await {
                log::debug!(target: "http", "connection from {address} closed: {error}");
            }
        });
        slots.push_back(ConnectionSlot { task, is_busy, is_write_blocked });
    }
}

/// Serves one connection.
async fn handle_connection(
    socket: TcpStream,
    tls: Option<TlsServer>,
    router: Router,
    gate: Arc<Gate>,
    period: Period,
    header_timeout: Duration,
    [busy, is_behind]: [Arc<AtomicBool>; 2],
) -> io::Result<()> {
    let address = socket.peer_addr()?;
    let mut stream = tokio::time::timeout(header_timeout, tls_handshake(socket, tls)).await??;
    let remote = Remote {
        address,
        common_name: stream.common_name(),
        is_busy: busy.clone(),
        is_admitted: Arc::default(),
        period,
    };
    let router = TowerToHyperService::new(router);
    let requests = AtomicUsize::new(1);
    let stream = TimedStream::new(stream.io(), WRITE_TIMEOUT, is_behind);
    let has_request = stream.has_request.clone();
    let service = service_fn(move |mut request: Request<Incoming>| {
        let has_request = has_request.clone();
        has_request.store(true, Ordering::Relaxed);
        let (period, gate) = (gate.renew(period), gate.clone());
        request.extensions_mut().insert(Remote { period, ..remote.clone() });
        let (response, busy) = (router.call(request), busy.clone());
        let is_known = remote.is_admitted.clone();
        let is_last = requests.fetch_add(1, Ordering::Relaxed) >= UNAUTHENTICATED_REQUESTS_MAX;
        async move {
            let mut response = response.await?;
            if is_last && !is_known.load(Ordering::Relaxed) || !gate.is_current(period) {
                response
                    .headers_mut()
                    .insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            busy.store(false, Ordering::Relaxed);
            has_request.store(false, Ordering::Relaxed);
            for (name, value) in RESPONSE_HEADERS {
                response.headers_mut().insert(name, HeaderValue::from_static(value));
            }
            Ok::<_, Infallible>(response)
        }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(header_timeout)
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service);
    connection.await.map_err(io::Error::other)
}

async fn tls_handshake(socket: TcpStream, tls: Option<TlsServer>) -> io::Result<Stream> {
    let Some(tls) = tls else { return Ok(Stream::Plain(socket)) };
    if !begins_handshake(&socket).await? {
        reject(socket, NOT_TLS);
        return Err(io::Error::other("client did not use TLS"));
    }
    tls.accept(socket).await
}

/// An open connection, counted towards the connection limit. Slots are kept in order of arrival, so
/// that at the limit the oldest idle connection is evicted for a new one.
struct ConnectionSlot {
    task: AbortHandle,
    /// Whether an admitted request or a health check is in progress. A busy connection is never
    /// evicted.
    is_busy: Arc<AtomicBool>,
    /// Whether a write is blocked because the client has not read earlier responses. Such a
    /// connection is evicted only if no connection is fully idle.
    is_write_blocked: Arc<AtomicBool>,
}

type NodeRequests = State<mpsc::Sender<NodeRequest>>;

/// Sends a request to the node and awaits the reply. Returns `None` if the node is stopping.
async fn query_node<T>(
    node_requests: &NodeRequests,
    request: impl FnOnce(oneshot::Sender<T>) -> NodeRequest,
) -> Option<T> {
    let (sender, receiver) = oneshot::channel();
    node_requests.send(request(sender)).await.ok()?;
    receiver.await.ok()
}

fn unavailable() -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, Json(json!({ "error": "the node is not responding" })))
        .into_response()
}

async fn status(node_requests: NodeRequests) -> Response {
    query_node(&node_requests, NodeRequest::Status)
        .await
        .map_or_else(unavailable, |status| Json(status).into_response())
}

async fn metrics(node_requests: NodeRequests) -> Response {
    let kind = [(header::CONTENT_TYPE, "text/plain; version=0.0.4")];
    let text = query_node(&node_requests, NodeRequest::Metrics).await;
    text.map_or_else(unavailable, |text| (kind, text).into_response())
}

#[derive(Deserialize)]
struct Format {
    format: Option<String>,
}

async fn series(node_requests: NodeRequests, Query(Format { format }): Query<Format>) -> Response {
    let Some(samples) = query_node(&node_requests, NodeRequest::Series).await else {
        return unavailable();
    };
    match format.as_deref() {
        None | Some("json") => Json(samples).into_response(),
        Some("csv") => ([(header::CONTENT_TYPE, "text/csv")], csv(&samples)).into_response(),
        Some(other) => {
            let error = format!("unknown format '{other}': use json or csv");
            (StatusCode::BAD_REQUEST, Json(json!({ "error": error }))).into_response()
        }
    }
}

async fn description() -> Response {
    let kind = [(header::CONTENT_TYPE, "application/json")];
    (kind, include_str!("http/openapi.json")).into_response()
}

async fn not_found(uri: Uri) -> Response {
    let error = format!("unknown path {}: see /openapi.json", uri.path());
    (StatusCode::NOT_FOUND, Json(json!({ "error": error }))).into_response()
}

/// Returns 405. The router lists the path's methods in the `Allow` header.
async fn not_allowed(method: Method, uri: Uri) -> Response {
    let error = format!("method {method} is not allowed for {}", uri.path());
    (StatusCode::METHOD_NOT_ALLOWED, Json(json!({ "error": error }))).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_cluster::node_health::UnavailablePartition;
    use serde_json::Value;
    use std::net::SocketAddr;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    fn open() -> LatestCredentials {
        tokio::sync::watch::channel(Arc::default()).1
    }

    /// Runs `client` against a server that passes its node requests to `node`.
    fn with_node<F: Future<Output = ()>>(
        mut node: impl FnMut(NodeRequest),
        client: impl FnOnce(SocketAddr) -> F,
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let address = listener.local_addr().expect("an address");
            let (node_requests, mut receiver) = mpsc::channel(1);
            let (stop, stopped) = oneshot::channel::<()>();
            let (value_bytes_max, held_bytes_max) = (1 << 10, 1 << 20);
            let catalog = Catalog { value_bytes_max, held_bytes_max, ..Catalog::default() };
            let serving = serve(listener, open(), node_requests, catalog, CONNECTIONS_MAX, async {
                let _ = stopped.await;
            });
            let answering = async {
                while let Some(request) = receiver.recv().await {
                    match request {
                        NodeRequest::Admit(Admit { address, period, reply, .. }) => {
                            drop(reply.send(Ok(Caller {
                                ticket: None,
                                period,
                                address,
                                user: None,
                                acl: Arc::default(),
                                is_authenticated: true,
                            })))
                        }
                        request => node(request),
                    }
                }
            };
            let client = async {
                client(address).await;
                drop(stop);
            };
            // The join completes only if the stopped server has dropped all its request senders.
            let (served, (), ()) = tokio::join!(serving, answering, client);
            served.expect("served until it was stopped");
        });
    }

    /// Sends a request on a new connection, and returns the response's status and body.
    async fn request(address: SocketAddr, method: &str, path: &str) -> (String, String) {
        let mut stream = TcpStream::connect(address).await.expect("connects");
        let request = format!("{method} {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.expect("writes");
        let mut response = String::new();
        stream.read_to_string(&mut response).await.expect("reads");
        let (head, body) = response.split_once("\r\n\r\n").expect("a head and a body");
        let line = head.lines().next().unwrap_or_default();
        (line.trim_start_matches("HTTP/1.1 ").to_owned(), body.to_owned())
    }

    async fn get(address: SocketAddr, path: &str) -> (String, String) {
        request(address, "GET", path).await
    }

    fn pair(status: &str, body: &str) -> (String, String) {
        (status.to_owned(), body.to_owned())
    }

    #[test]
    fn health_lists_missing_nodes_until_ready() {
        let mut waiting = true;
        let node = |request| {
            let NodeRequest::Health(reply) = request else { return };
            let health =
                NodeHealth { waiting_for: waiting.then(|| vec![2, 3]), ..NodeHealth::default() };
            waiting = false;
            let _ = reply.send(health);
        };
        with_node(node, async |address| {
            let missing = r#"{"status":"waiting","waiting_for":[2,3]}"#;
            assert_eq!(get(address, "/health").await, pair("503 Service Unavailable", missing));
            assert_eq!(get(address, "/health").await, pair("200 OK", r#"{"status":"ready"}"#));
        });
    }

    #[test]
    fn status_metrics_and_series_are_served() {
        let node = |request| match request {
            NodeRequest::Status(reply) => {
                drop(reply.send(Box::new(StatusPage { node: 2, ..StatusPage::default() })))
            }
            NodeRequest::Metrics(reply) => drop(reply.send("quorate_up 1\n".to_owned())),
            NodeRequest::Series(reply) => {
                drop(reply.send(vec![Sample { time: 9, reads: 7, ..Sample::default() }]));
            }
            _ => {}
        };
        with_node(node, async |address| {
            let (code, body) = get(address, "/status").await;
            assert!(code == "200 OK" && body.contains(r#""node":2,"#), "{code} {body}");
            assert_eq!(get(address, "/metrics").await, pair("200 OK", "quorate_up 1\n"));
            let rows = "time,reads,writes,transactions,operations,errors\n9,7,0,0,0,0\n";
            assert_eq!(get(address, "/series?format=csv").await, pair("200 OK", rows));
            for path in ["/series", "/series?format=json"] {
                let (status, body) = get(address, path).await;
                let samples: Value = serde_json::from_str(&body).expect("JSON");
                assert_eq!(status, "200 OK");
                assert_eq!((&samples[0]["time"], &samples[0]["reads"]), (&json!(9), &json!(7)));
            }
        });
    }

    #[test]
    fn every_path_is_described() {
        let described: Value =
            serde_json::from_str(include_str!("http/openapi.json")).expect("JSON");
        assert_eq!(described["info"]["version"], env!("CARGO_PKG_VERSION"));
        let described = described["paths"].as_object().expect("paths").keys();
        let mut described: Vec<&str> = described.map(String::as_str).collect();
        let mut served: Vec<&str> = routes().into_iter().map(|(path, _)| path).collect();
        // OpenAPI cannot describe a wildcard, and the page's own files are not an API.
        served.retain(|path| !path.starts_with("/assets/"));
        described.sort_unstable();
        served.sort_unstable();
        assert_eq!(described, served);
    }

    #[test]
    fn incomplete_request_times_out() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let address = listener.local_addr().expect("an address");
            let client = async {
                let mut stream = TcpStream::connect(address).await.expect("connects");
                stream.write_all(b"GET /health HTTP/1.1\r\nhost:").await.expect("writes");
                let mut response = Vec::new();
                // This returns only when the server closes the connection.
                let _ = stream.read_to_end(&mut response).await;
                response
            };
            let router = Router::new().fallback(not_found);
            let header_timeout = Duration::from_millis(50);
            let serving = serve_with_limits(
                listener,
                open(),
                router,
                Arc::default(),
                header_timeout,
                CONNECTIONS_MAX,
                std::future::pending(),
            );
            let response = tokio::select! {
                response = client => response,
                () = serving => panic!("the server stopped unexpectedly"),
            };
            assert!(!response.starts_with(b"HTTP/1.1 2"), "{response:?}");
        });
    }

    #[test]
    fn busy_connections_are_limited() {
        // This node never replies, so every connection with a request stays busy.
        let mut waiting = Vec::new();
        let (sender, mut receiver) = mpsc::unbounded_channel();
        with_node(
            |request| {
                waiting.push(request);
                let _ = sender.send(());
            },
            async |address| {
                let mut busy = Vec::new();
                for _ in 0..CONNECTIONS_MAX {
                    let mut stream = TcpStream::connect(address).await.expect("connects");
                    let request = b"GET /health HTTP/1.1\r\nhost: x\r\n\r\n";
                    stream.write_all(request).await.expect("writes");
                    receiver.recv().await.expect("the node receives a request");
                    busy.push(stream);
                }
                let overloaded =
                    pair("503 Service Unavailable", r#"{"error":"too many connections"}"#);
                assert_eq!(get(address, "/nothing").await, overloaded);
                drop(busy);
                // The slots become free once the server notices the closed connections.
                while get(address, "/nothing").await == overloaded {
                    tokio::task::yield_now().await;
                }
            },
        );
    }

    #[test]
    fn slow_requests_for_keys_leave_connections_for_other_requests() {
        let mut waiting = Vec::new();
        let (sender, mut receiver) = mpsc::unbounded_channel();
        with_node(
            |request| match request {
                NodeRequest::Status(reply) => drop(reply.send(Box::default())),
                request => {
                    waiting.push(request);
                    let _ = sender.send(());
                }
            },
            async |address| {
                let mut busy = Vec::new();
                for _ in 0..CONNECTIONS_MAX / 4 * 3 {
                    let mut stream = TcpStream::connect(address).await.expect("connects");
                    let request = b"GET /get?key=k HTTP/1.1\r\nhost: x\r\n\r\n";
                    stream.write_all(request).await.expect("writes");
                    receiver.recv().await.expect("the node receives a request");
                    busy.push(stream);
                }
                assert_eq!(get(address, "/get?key=k").await.0, "503 Service Unavailable");
                assert_eq!(get(address, "/status").await.0, "200 OK");
            },
        );
    }

    #[test]
    fn idle_connections_are_evicted() {
        let node = |request| {
            if let NodeRequest::Health(reply) = request {
                let _ = reply.send(NodeHealth::default());
            }
        };
        with_node(node, async |address| {
            let mut silent = Vec::new();
            for _ in 0..2 * CONNECTIONS_MAX {
                silent.push(TcpStream::connect(address).await.expect("connects"));
            }
            let ready = pair("200 OK", r#"{"status":"ready"}"#);
            assert_eq!(get(address, "/health").await, ready);
            // The oldest connections were evicted.
            let mut piece = [0; 1];
            assert_eq!(silent[0].read(&mut piece).await.expect("an end"), 0);
        });
    }

    #[test]
    fn health_names_the_partitions_that_are_not_served() {
        let node = |request| {
            let NodeRequest::Health(reply) = request else { return };
            let reason = "it has no leader".to_owned();
            let unavailable = vec![UnavailablePartition { partition: 4, tables: vec![1], reason }];
            let _ = reply.send(NodeHealth { unavailable, ..NodeHealth::default() });
        };
        with_node(node, async |address| {
            let body = concat!(
                r#"{"partitions":[{"partition":4,"reason":"it has no leader","tables":[1]}],"#,
                r#""status":"degraded"}"#
            );
            assert_eq!(get(address, "/health").await, pair("200 OK", body));
            assert_eq!(get(address, "/readyz").await, pair("200 OK", "ok\n"));
        });
    }

    #[test]
    fn probes_follow_the_conventions_of_etcd() {
        let node = |request| {
            let NodeRequest::Health(reply) = request else { return };
            let _ = reply.send(NodeHealth {
                lacks_quorum: true,
                is_stopping: true,
                is_disk_stalled: true,
                has_expired_certificate: true,
                ..NodeHealth::default()
            });
        };
        with_node(node, async |address| {
            let (ok, failed) = ("200 OK", "503 Service Unavailable");
            let passed = "[+]workers ok\n[+]formed ok\n";
            let quorum = "[-]quorum failed: no quorum is reachable, see /health\n";
            let disk =
                "[+]replicas ok\n[+]role ok\n[-]disk failed: the log is waiting for the disk\n";
            let expired = "[-]certificate failed: it has expired: renew it and send SIGHUP\n";
            let shutdown = "[+]drain ok\n[-]shutdown failed: the node is shutting down\n";
            for (path, status, body) in [
                ("/livez", ok, "ok\n"),
                ("/livez?verbose", ok, "[+]workers ok\nok\n"),
                ("/readyz", failed, &format!("{passed}{quorum}{disk}{expired}{shutdown}")),
                ("/readyz?exclude=quorum", failed, &format!("{passed}{disk}{expired}{shutdown}")),
                (
                    "/readyz?exclude=quorum&exclude=disk&exclude=certificate&exclude=shutdown",
                    ok,
                    "ok\n",
                ),
                ("/readyz/formed", ok, "ok\n"),
                ("/readyz/quorum", failed, quorum),
                ("/health", failed, r#"{"status":"stopping"}"#),
            ] {
                assert_eq!(get(address, path).await, pair(status, body), "{path}");
            }
            assert_eq!(get(address, "/livez/quorum").await.0, "404 Not Found");
        });
    }

    #[test]
    fn errors_are_returned_as_json() {
        // This node drops every request, as a stopping node does.
        with_node(drop, async |address| {
            let silent = r#"{"error":"the node is not responding"}"#;
            for path in ["/health", "/status", "/metrics", "/series"] {
                assert_eq!(get(address, path).await, pair("503 Service Unavailable", silent));
            }
            assert_eq!(get(address, "/get?key=a").await, pair("503 Service Unavailable", silent));
            // A write without a reply may have been applied.
            let (status, body) = get(address, "/put?key=a&value=b").await;
            assert_eq!(status, "500 Internal Server Error");
            assert!(body.starts_with(r#"{"error":"UNKNOWN "#), "{body}");
            let not_found = r#"{"error":"unknown path /x: see /openapi.json"}"#;
            assert_eq!(get(address, "/x?y").await, pair("404 Not Found", not_found));
            let posted = request(address, "POST", "/health").await;
            let refused = r#"{"error":"method POST is not allowed for /health"}"#;
            assert_eq!(posted, pair("405 Method Not Allowed", refused));
        });
        let node = |request| {
            if let NodeRequest::Series(reply) = request {
                drop(reply.send(Vec::new()));
            }
        };
        with_node(node, async |address| {
            let format = r#"{"error":"unknown format 'x': use json or csv"}"#;
            assert_eq!(get(address, "/series?format=x").await, pair("400 Bad Request", format));
        });
    }
}
