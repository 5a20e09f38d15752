//! HTTP: how a node is, for people, load balancers and Prometheus; and its keys, for those who have no
//! client of Redis ([`keys`]).
//!
//! The handlers know no actor: they put an [`Ask`] into a queue and await its answer. All paths are in
//! [`routes`], and in `openapi.json`, which is served too.
//!
//! A client is a stranger: connections are counted, one that does not say what it wants is
//! closed, and sooner if another one needs its place. (`axum::serve` has no such limits, so the
//! connections are hyper's.)

mod admission;
mod answer;
mod health;
mod held;
mod keys;
mod percent;
mod stream;

pub use self::admission::{Admit, Caller, Proof};
pub use self::health::{Health, Unserved};
pub use self::keys::{Catalog, Command};

use self::admission::Remote;
use self::held::HeldBytes;
use self::stream::Unread;
use crate::metrics::{Sample, csv};
use crate::net::credentials::LatestCredentials;
use crate::net::listen::{Acceptor, TcpListener, TcpStream, turn_away};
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
use quorate_transport::stream::Stream;
use quorate_transport::tls::{TlsServer, begins_handshake};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, JoinSet};

/// Connections at a time. They are for people and their tools, not for load.
pub const CONNECTIONS_MAX: usize = 256;

/// How long a connection may take to send a request's head, its idle time before it included.
const HEAD_MAX: Duration = Duration::from_secs(10);

/// How long a client may leave its answer unread.
const UNREAD_MAX: Duration = Duration::from_secs(60);

/// Bytes of a request's head: a path has 64 KiB at most.
const HEAD_BYTES_MAX: usize = 80 << 10;

/// A connection that has not got in is closed after so many answers. They fit into its socket, so it
/// cannot keep its place by leaving them unread.
const STRANGER_REQUESTS_MAX: usize = 8;

/// How long accepting rests when there is nothing to accept with.
const PAUSE: Duration = Duration::from_millis(100);

/// What those beyond the limit are told.
const CROWDED: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/json\r\n\
    content-length: 32\r\nconnection: close\r\n\r\n{\"error\":\"too many connections\"}";

/// What a client is told that speaks no TLS where it should.
const NOT_TLS: &[u8] = b"HTTP/1.1 400 Bad Request\r\ncontent-type: application/json\r\n\
    content-length: 34\r\nconnection: close\r\n\r\n{\"error\":\"this port speaks HTTPS\"}";

/// What a request wants to know.
#[derive(Debug)]
pub enum Ask {
    /// May the node serve? Whom does it wait for?
    Health(oneshot::Sender<Health>),
    /// What is it doing?
    Status(oneshot::Sender<Value>),
    /// Its metrics in Prometheus's text format.
    Metrics(oneshot::Sender<String>),
    /// Its throughput, second by second.
    Series(oneshot::Sender<Vec<Sample>>),
    /// May this request go on?
    Admit(Admit),
    /// Execute this.
    Command(Command),
}

/// Serves until `stop` is ready, so many connections at a time.
///
/// # Errors
/// None so far: what befalls one connection is no matter of the others.
pub async fn serve(
    listener: TcpListener,
    credentials: LatestCredentials,
    asks: mpsc::Sender<Ask>,
    catalog: Catalog,
    connections_max: usize,
    stop: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let mut router = Router::new();
    for (path, methods) in routes() {
        router = router.route(path, methods);
    }
    let held = HeldBytes::new(catalog.held_bytes_max);
    let site = Site { asks, held, catalog: Arc::new(catalog) };
    let router = router.fallback(nothing).method_not_allowed_fallback(not_allowed);
    let router = router
        .layer(axum::middleware::from_fn_with_state(site.clone(), admission::admit))
        .with_state(site);
    serve_within(listener, credentials, router, HEAD_MAX, connections_max, stop).await;
    Ok(())
}

/// What all handlers know.
#[derive(Clone)]
struct Site {
    asks: mpsc::Sender<Ask>,
    catalog: Arc<Catalog>,
    held: HeldBytes,
}

impl FromRef<Site> for mpsc::Sender<Ask> {
    fn from_ref(site: &Site) -> Self {
        site.asks.clone()
    }
}

/// All that is served.
fn routes() -> [(&'static str, MethodRouter<Site>); 12] {
    [
        ("/tables/{table}/keys/{key}", get(keys::get).put(keys::put).delete(keys::delete)),
        ("/get", get(keys::get_chosen)),
        ("/put", get(keys::put_chosen).post(keys::put_chosen)),
        ("/health", get(health::summary)),
        ("/livez", get(health::livez)),
        ("/livez/{check}", get(health::livez)),
        ("/readyz", get(health::readyz)),
        ("/readyz/{check}", get(health::readyz)),
        ("/status", get(status)),
        ("/metrics", get(metrics)),
        ("/series", get(series)),
        ("/openapi.json", get(description)),
    ]
}

async fn serve_within(
    listener: TcpListener,
    credentials: LatestCredentials,
    router: Router,
    head_max: Duration,
    connections_max: usize,
    stop: impl Future<Output = ()>,
) {
    let mut stop = pin!(stop);
    let mut listener = Acceptor::new(listener, CROWDED);
    let mut connections = JoinSet::new();
    let mut places: VecDeque<Place> = VecDeque::new();
    loop {
        let accepted = tokio::select! {
            biased;
            () = &mut stop => return,
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept() => accepted,
        };
        let (stream, address) = match accepted {
            Ok(Some(accepted)) => accepted,
            Ok(None) => continue,
            Err(error) => {
                log::warn!(target: "http", "cannot accept a connection: {error}");
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        places.retain(|place| !place.task.is_finished());
        if places.len() >= connections_max {
            let rests = |place: &Place| !place.is_busy.load(Ordering::Relaxed);
            let is_idle = |place: &Place| rests(place) && !place.is_behind.load(Ordering::Relaxed);
            let idle = places.iter().position(is_idle).or_else(|| places.iter().position(rests));
            match idle.and_then(|oldest| places.remove(oldest)) {
                Some(oldest) => oldest.task.abort(),
                None => {
                    listener.turn_away(stream);
                    continue;
                }
            }
        }
        let [is_busy, is_behind] = [(); 2].map(|()| Arc::new(AtomicBool::new(false)));
        let (tls, flags) =
            (credentials.borrow().http.clone(), [is_busy.clone(), is_behind.clone()]);
        let connection = attend(stream, tls, router.clone(), head_max, flags);
        let task = connections.spawn(async move {
            if let Err(error) = connection.await {
                log::debug!(target: "http", "the connection of {address} ended: {error}");
            }
        });
        places.push_back(Place { task, is_busy, is_behind });
    }
}

/// Serves one connection.
async fn attend(
    socket: TcpStream,
    tls: Option<TlsServer>,
    router: Router,
    head_max: Duration,
    [busy, is_behind]: [Arc<AtomicBool>; 2],
) -> io::Result<()> {
    let address = socket.peer_addr()?;
    let mut stream = tokio::time::timeout(head_max, shake_hands(socket, tls)).await??;
    let remote = Remote {
        address,
        certified: stream.common_name(),
        is_busy: busy.clone(),
        is_known: Arc::default(),
    };
    let router = TowerToHyperService::new(router);
    let requests = AtomicUsize::new(1);
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(remote.clone());
        let (response, busy) = (router.call(request), busy.clone());
        let is_known = remote.is_known.clone();
        let is_last = requests.fetch_add(1, Ordering::Relaxed) >= STRANGER_REQUESTS_MAX;
        async move {
            let mut response = response.await?;
            if is_last && !is_known.load(Ordering::Relaxed) {
                response
                    .headers_mut()
                    .insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            busy.store(false, Ordering::Relaxed);
            // It is true of this moment.
            let never = HeaderValue::from_static("no-store");
            response.headers_mut().insert(header::CACHE_CONTROL, never);
            Ok::<_, Infallible>(response)
        }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(head_max)
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(TokioIo::new(Unread::new(stream.io(), UNREAD_MAX, is_behind)), service);
    connection.await.map_err(io::Error::other)
}

async fn shake_hands(socket: TcpStream, tls: Option<TlsServer>) -> io::Result<Stream> {
    let Some(tls) = tls else { return Ok(Stream::Plain(socket)) };
    if !begins_handshake(&socket).await? {
        turn_away(socket, NOT_TLS);
        return Err(io::Error::other("it does not speak TLS"));
    }
    tls.accept(socket).await
}

/// A connection, in the order of their coming.
struct Place {
    task: AbortHandle,
    /// A request of it is being answered.
    is_busy: Arc<AtomicBool>,
    /// Its client has answers to read.
    is_behind: Arc<AtomicBool>,
}

type Asks = State<mpsc::Sender<Ask>>;

/// Asks the node. None when it is stopping.
async fn answer<T>(asks: &Asks, ask: impl FnOnce(oneshot::Sender<T>) -> Ask) -> Option<T> {
    let (sender, receiver) = oneshot::channel();
    asks.send(ask(sender)).await.ok()?;
    receiver.await.ok()
}

fn unavailable() -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, Json(json!({ "error": "the node does not answer" })))
        .into_response()
}

async fn status(asks: Asks) -> Response {
    answer(&asks, Ask::Status).await.map_or_else(unavailable, |status| Json(status).into_response())
}

async fn metrics(asks: Asks) -> Response {
    let kind = [(header::CONTENT_TYPE, "text/plain; version=0.0.4")];
    let text = answer(&asks, Ask::Metrics).await;
    text.map_or_else(unavailable, |text| (kind, text).into_response())
}

#[derive(Deserialize)]
struct Format {
    format: Option<String>,
}

async fn series(asks: Asks, Query(Format { format }): Query<Format>) -> Response {
    let Some(samples) = answer(&asks, Ask::Series).await else { return unavailable() };
    match format.as_deref() {
        None | Some("json") => Json(samples).into_response(),
        Some("csv") => ([(header::CONTENT_TYPE, "text/csv")], csv(&samples)).into_response(),
        Some(other) => {
            let error = format!("no format '{other}': json or csv");
            (StatusCode::BAD_REQUEST, Json(json!({ "error": error }))).into_response()
        }
    }
}

async fn description() -> Response {
    let kind = [(header::CONTENT_TYPE, "application/json")];
    (kind, include_str!("http/openapi.json")).into_response()
}

async fn nothing(uri: Uri) -> Response {
    let error = format!("nothing at {}: /openapi.json says what there is", uri.path());
    (StatusCode::NOT_FOUND, Json(json!({ "error": error }))).into_response()
}

/// The methods that a path has are in the header `Allow`.
async fn not_allowed(method: Method, uri: Uri) -> Response {
    let error = format!("{} takes no {method}", uri.path());
    (StatusCode::METHOD_NOT_ALLOWED, Json(json!({ "error": error }))).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::SocketAddr;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    fn open() -> LatestCredentials {
        tokio::sync::watch::channel(Arc::default()).1
    }

    /// Runs `client` against a server whose node answers as `node` does.
    fn with_node<F: Future<Output = ()>>(
        mut node: impl FnMut(Ask),
        client: impl FnOnce(SocketAddr) -> F,
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let address = listener.local_addr().expect("an address");
            let (asks, mut asked) = mpsc::channel(1);
            let (stop, stopped) = oneshot::channel::<()>();
            let (value_bytes_max, held_bytes_max) = (1 << 10, 1 << 20);
            let catalog = Catalog { value_bytes_max, held_bytes_max, ..Catalog::default() };
            let serving = serve(listener, open(), asks, catalog, CONNECTIONS_MAX, async {
                let _ = stopped.await;
            });
            let answering = async {
                while let Some(ask) = asked.recv().await {
                    match ask {
                        Ask::Admit(Admit { address, reply, .. }) => {
                            drop(reply.send(Ok(Caller { address, user: None, is_proven: true })))
                        }
                        ask => node(ask),
                    }
                }
            };
            let client = async {
                client(address).await;
                drop(stop);
            };
            // All three end, or the test does not: a stopped server keeps no way to ask.
            let (served, (), ()) = tokio::join!(serving, answering, client);
            served.expect("served until it was stopped");
        });
    }

    /// The status and the body of a request's response, over a connection of its own.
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
    fn health_names_who_is_missing_until_the_node_serves() {
        let mut waiting = true;
        let node = |ask| {
            let Ask::Health(reply) = ask else { return };
            let health = Health { waiting_for: waiting.then(|| vec![2, 3]), ..Health::default() };
            waiting = false;
            let _ = reply.send(health);
        };
        with_node(node, async |address| {
            let missing = r#"{"for":[2,3],"status":"waiting"}"#;
            assert_eq!(get(address, "/health").await, pair("503 Service Unavailable", missing));
            assert_eq!(get(address, "/health").await, pair("200 OK", r#"{"status":"ready"}"#));
        });
    }

    #[test]
    fn figures_are_passed_on() {
        let node = |ask| match ask {
            Ask::Health(_) | Ask::Admit(_) | Ask::Command(_) => {}
            Ask::Status(reply) => drop(reply.send(json!({ "node": 2 }))),
            Ask::Metrics(reply) => drop(reply.send("quorate_up 1\n".to_owned())),
            Ask::Series(reply) => {
                drop(reply.send(vec![Sample { time: 9, reads: 7, ..Sample::default() }]));
            }
        };
        with_node(node, async |address| {
            assert_eq!(get(address, "/status").await, pair("200 OK", r#"{"node":2}"#));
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
        let mut served = routes().map(|(path, _)| path);
        described.sort_unstable();
        served.sort_unstable();
        assert_eq!(described, served);
    }

    #[test]
    fn who_does_not_say_what_it_wants_is_closed() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let address = listener.local_addr().expect("an address");
            let client = async {
                let mut stream = TcpStream::connect(address).await.expect("connects");
                stream.write_all(b"GET /health HTTP/1.1\r\nhost:").await.expect("writes");
                let mut response = Vec::new();
                // Ends only when the server closes.
                let _ = stream.read_to_end(&mut response).await;
                response
            };
            let router = Router::new().fallback(nothing);
            let head_max = Duration::from_millis(50);
            let serving = serve_within(
                listener,
                open(),
                router,
                head_max,
                CONNECTIONS_MAX,
                std::future::pending(),
            );
            let response = tokio::select! {
                response = client => response,
                () = serving => panic!("it was not told to stop"),
            };
            assert!(!response.starts_with(b"HTTP/1.1 2"), "{response:?}");
        });
    }

    #[test]
    fn there_is_a_limit_to_connections_that_are_being_answered() {
        // This node answers no client, so one that asks stays.
        let mut waiting = Vec::new();
        let (told, mut asked) = mpsc::unbounded_channel();
        with_node(
            |ask| {
                waiting.push(ask);
                let _ = told.send(());
            },
            async |address| {
                let mut busy = Vec::new();
                for _ in 0..CONNECTIONS_MAX {
                    let mut stream = TcpStream::connect(address).await.expect("connects");
                    let request = b"GET /health HTTP/1.1\r\nhost: x\r\n\r\n";
                    stream.write_all(request).await.expect("writes");
                    asked.recv().await.expect("the node is asked");
                    busy.push(stream);
                }
                let crowded =
                    pair("503 Service Unavailable", r#"{"error":"too many connections"}"#);
                assert_eq!(get(address, "/nothing").await, crowded);
                drop(busy);
                // Places are free again once their ends are noticed.
                while get(address, "/nothing").await == crowded {
                    tokio::task::yield_now().await;
                }
            },
        );
    }

    #[test]
    fn silent_connections_give_way() {
        let node = |ask| {
            if let Ask::Health(reply) = ask {
                let _ = reply.send(Health::default());
            }
        };
        with_node(node, async |address| {
            let mut silent = Vec::new();
            for _ in 0..2 * CONNECTIONS_MAX {
                silent.push(TcpStream::connect(address).await.expect("connects"));
            }
            let ready = pair("200 OK", r#"{"status":"ready"}"#);
            assert_eq!(get(address, "/health").await, ready);
            // The oldest have gone.
            let mut piece = [0; 1];
            assert_eq!(silent[0].read(&mut piece).await.expect("an end"), 0);
        });
    }

    #[test]
    fn health_names_the_partitions_that_are_not_served() {
        let node = |ask| {
            let Ask::Health(reply) = ask else { return };
            let why = "it has no leader".to_owned();
            let unserved = vec![Unserved { partition: 4, tables: vec![1], why }];
            let _ = reply.send(Health { unserved, ..Health::default() });
        };
        with_node(node, async |address| {
            let body = concat!(
                r#"{"partitions":[{"partition":4,"tables":[1],"why":"it has no leader"}],"#,
                r#""status":"degraded"}"#
            );
            assert_eq!(get(address, "/health").await, pair("200 OK", body));
            assert_eq!(get(address, "/readyz").await, pair("200 OK", "ok\n"));
        });
    }

    #[test]
    fn probes_follow_the_conventions_of_etcd() {
        let node = |ask| {
            let Ask::Health(reply) = ask else { return };
            let _ =
                reply.send(Health { lacks_quorum: true, is_stopping: true, ..Health::default() });
        };
        with_node(node, async |address| {
            let (ok, failed) = ("200 OK", "503 Service Unavailable");
            let passed = "[+]workers ok\n[+]formed ok\n";
            let quorum = "[-]quorum failed: no quorum is reachable, see /health\n";
            let shutdown = "[-]shutdown failed: the node is shutting down\n";
            for (path, status, body) in [
                ("/livez", ok, "ok\n"),
                ("/livez?verbose", ok, "[+]workers ok\nok\n"),
                ("/readyz", failed, &format!("{passed}{quorum}{shutdown}")),
                ("/readyz?exclude=quorum", failed, &format!("{passed}{shutdown}")),
                ("/readyz?exclude=quorum&exclude=shutdown", ok, "ok\n"),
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
    fn what_is_not_served_is_said_in_json() {
        // This node drops every ask, as one that is stopping does.
        with_node(drop, async |address| {
            let silent = r#"{"error":"the node does not answer"}"#;
            for path in ["/health", "/status", "/metrics", "/series"] {
                assert_eq!(get(address, path).await, pair("503 Service Unavailable", silent));
            }
            assert_eq!(get(address, "/get?key=a").await, pair("503 Service Unavailable", silent));
            // It may have begun what it does not answer.
            let (status, body) = get(address, "/put?key=a&value=b").await;
            assert_eq!(status, "500 Internal Server Error");
            assert!(body.starts_with(r#"{"error":"UNKNOWN "#), "{body}");
            let nothing = r#"{"error":"nothing at /x: /openapi.json says what there is"}"#;
            assert_eq!(get(address, "/x?y").await, pair("404 Not Found", nothing));
            let posted = request(address, "POST", "/health").await;
            let refused = r#"{"error":"/health takes no POST"}"#;
            assert_eq!(posted, pair("405 Method Not Allowed", refused));
        });
        let node = |ask| {
            if let Ask::Series(reply) = ask {
                drop(reply.send(Vec::new()));
            }
        };
        with_node(node, async |address| {
            let format = r#"{"error":"no format 'x': json or csv"}"#;
            assert_eq!(get(address, "/series?format=x").await, pair("400 Bad Request", format));
        });
    }
}
