//! A node's listeners for clients, peers and HTTP, and the limit on client connections.

use crate::actors::messages::bucket::{self, PortKind};
use crate::actors::metrics::RejectedConnections;
use crate::actors::router::Router;
use crate::net::credentials::LatestCredentials;
use crate::net::http;
use crate::net::listen::{Acceptor, Listener, TcpListener, listen};
use crate::net::unix::SocketFile;
use futures::future::join_all;
use quorate_base::error::{Error, ListenError, Result};
use quorate_commands::client::client_id;
use quorate_config::{Config, Conflict, Encryption, Service, Table};
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::sleep;

/// The error sent to clients that exceed the connection limit.
const TOO_MANY_CLIENTS: &[u8] = b"-ERR max number of clients reached\r\n";

/// The capacity of the queue of HTTP requests.
pub(super) const HTTP_QUEUE: usize = 64;

/// A listener for Redis clients.
pub(super) struct ClientPort {
    listener: Listener,
    encryption: Encryption,
    kind: PortKind,
}

/// A node's listeners.
pub(super) struct Ports {
    pub(super) clients: Vec<ClientPort>,
    pub(super) peers: Option<TcpListener>,
    pub(super) http: Option<TcpListener>,
}

/// Opens the client, peer and HTTP ports, and the Unix socket.
pub(super) async fn open_all(config: &Config, node: &quorate_config::Node) -> Result<Ports> {
    let usual = config.security.encryption(node);
    // With separate data ports for TLS and plaintext, the other ports serve the clients of both.
    let either = if node.tls_client.is_some() { Encryption::Optional } else { usual };
    let mut clients = Vec::new();
    for (port, encryption, kind) in [
        (Some(node.client), usual, PortKind::Standalone),
        (node.tls_client, Encryption::Required, PortKind::Standalone),
        (node.sentinel, either, PortKind::Sentinel),
        (node.cluster_client, either, PortKind::Cluster),
    ] {
        let Some(port) = port else { continue };
        let Some(listener) = open(config, node, Service::Client, port).await? else { continue };
        clients.push(ClientPort { listener: listener.into(), encryption, kind });
    }
    let peers = open(config, node, Service::Peer, node.peer).await?;
    let http = open(config, node, Service::Http, node.http).await?;
    if let Some(socket) = &config.unix_socket {
        let path = socket.path(node.id);
        let file = SocketFile::listen(path.as_ref(), socket.mode).await;
        let file = file.map_err(|cause| Error::Io(format!("cannot listen on {path}"), cause))?;
        let listener = Listener::Unix(file);
        clients.push(ClientPort {
            listener,
            encryption: Encryption::Off,
            kind: PortKind::Standalone,
        });
    }
    Ok(Ports { clients, peers, http })
}

/// Opens a port, unless its number is 0.
async fn open(
    config: &Config,
    node: &quorate_config::Node,
    service: Service,
    port: u16,
) -> Result<Option<TcpListener>> {
    if port == 0 {
        return Ok(None);
    }
    let (host, _) = config.bind(node, service);
    listen(&host, port).await.map(Some).map_err(|cause| {
        Error::ListenError(ListenError {
            node: node.id,
            service: service.name(),
            host,
            port,
            cause,
        })
    })
}

/// The current number of client connections, their limit, and the count of rejections.
pub(super) struct ConnectionLimiter {
    pub(super) connected: Arc<AtomicUsize>,
    pub(super) refused: Arc<RejectedConnections>,
    pub(super) limit: Arc<AtomicUsize>,
}

/// Accepts clients and assigns them to the Buckets round-robin.
pub(super) async fn accept_clients(
    ports: Vec<ClientPort>,
    router: Arc<Router>,
    limiter: ConnectionLimiter,
) {
    let last = Cell::new(0);
    join_all(ports.into_iter().map(|port| accept_at(port, &router, &limiter, &last))).await;
}

/// Accepts clients on one port. `last` counts the clients of all ports.
async fn accept_at(
    ClientPort { listener, encryption, kind }: ClientPort,
    router: &Router,
    limiter: &ConnectionLimiter,
    last: &Cell<u64>,
) {
    let is_tcp = matches!(listener, Listener::Tcp(_));
    let mut listener = Acceptor::new(listener, TOO_MANY_CLIENTS);
    loop {
        let (stream, period) = match listener.accept_client(&router.gate).await {
            Ok(Some((stream, _, period))) => (stream, period),
            Ok(None) => {
                limiter.refused.clients.fetch_add(1, Ordering::Relaxed);
                continue;
            }
            Err(error) => {
                log::warn!(target: "session", "cannot accept a client: {error}");
                sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        if limiter.connected.fetch_add(1, Ordering::Relaxed)
            >= limiter.limit.load(Ordering::Relaxed)
        {
            limiter.connected.fetch_sub(1, Ordering::Relaxed);
            limiter.refused.clients.fetch_add(1, Ordering::Relaxed);
            listener.reject(stream);
            continue;
        }
        let tuned = if is_tcp { stream.set_nodelay(true) } else { Ok(()) };
        match tuned.and_then(|()| stream.into_std()) {
            Ok(stream) => {
                let bucket = &router.buckets[last.get() as usize % router.buckets.len()];
                last.set(last.get() + 1);
                let client = client_id(router.node, last.get());
                bucket.do_send(bucket::Connect { stream, encryption, kind, client, period });
            }
            Err(error) => {
                limiter.connected.fetch_sub(1, Ordering::Relaxed);
                log::debug!(target: "session", "cannot set up a client connection: {error}");
            }
        }
    }
}

pub(super) async fn serve_web(
    listener: TcpListener,
    requests: mpsc::Sender<http::NodeRequest>,
    router: Arc<Router>,
    own: quorate_config::Node,
    credentials: LatestCredentials,
) {
    let config = router.config();
    let limits = &config.limits;
    let table = |table: &Table| {
        let kind = match table.conflict {
            _ if !table.class.is_eventual() => http::TableKind::Strong,
            Conflict::Merge => http::TableKind::Merged,
            _ => http::TableKind::Siblings,
        };
        (table.name.clone(), kind)
    };
    let catalog = http::Catalog {
        cluster: config.cluster().to_owned(),
        node: own.id.0,
        client_address: own.address(Service::Client),
        host: own.host,
        gate: router.gate.clone(),
        tables: Some(Arc::new(move || router.config().tables().iter().map(table).collect())),
        default_table: config.http_table,
        value_bytes_max: limits.value,
        held_bytes_max: match config.process_memory {
            0 => limits.query_buffer,
            available => limits.query_buffer.min((available / 16) as usize),
        },
    };
    let (connections_max, stop) = (limits.http_connections, std::future::pending());
    if let Err(error) =
        http::serve(listener, credentials, requests, catalog, connections_max, stop).await
    {
        log::error!(target: "http", "stopped serving: {error}");
    }
}
