//! `quorate proxy`: one thread with a task for each client, and one for each node that it watches.
//! [`quorate_proxy`] makes the decisions.

mod client;
mod memory;
mod page;
mod probe;
mod upstream;

use self::memory::BufferBudget;
use crate::net::listen::{Acceptor, Listener, TcpListener};
use quorate_proxy::directory::{NodeAddress, NodeDirectory};
use quorate_proxy::relay::RelayCounts;
use quorate_transport::tls::TlsClient;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep};

const FULL: &[u8] = b"-ERR max number of clients reached\r\n";

/// The most bytes that one read takes from a socket.
const READ_BYTES: usize = 64 << 10;

/// The interval at which the proxy starts to watch new nodes, and retries a failed accept.
const POLL: Duration = Duration::from_millis(50);

/// The settings of a proxy.
#[derive(Clone)]
pub struct ProxySettings {
    /// The addresses of some nodes, of one site or of both.
    pub seeds: Vec<NodeAddress>,
    /// The TLS configuration for connections to nodes, or `None` for plaintext.
    pub tls: Option<TlsClient>,
    /// The user and the password with which the proxy learns the nodes before its first client does.
    pub login: Option<(String, Vec<u8>)>,
    /// The time for which a client waits for a node before it gets errors.
    pub wait: Duration,
    /// The most clients.
    pub clients_max: usize,
    /// The size in bytes of all clients' buffers above which the largest client is disconnected.
    pub memory_max: usize,
}

impl std::fmt::Debug for ProxySettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ProxySettings").field("seeds", &self.seeds).finish_non_exhaustive()
    }
}

/// The state that a proxy's tasks share.
struct Proxy {
    settings: ProxySettings,
    started: Instant,
    directory: RefCell<NodeDirectory>,
    counts: RefCell<RelayCounts>,
    clients: Cell<usize>,
    memory: RefCell<BufferBudget>,
    /// The buffer of every read. Its content is used before the task yields.
    scratch: RefCell<Box<[u8]>>,
}

impl Proxy {
    /// Returns the monotonic time in ms.
    fn now(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }
}

/// Serves the clients of `listeners`, and health and metrics on `http`. Never returns. It must run in
/// a `LocalSet`.
pub async fn serve(settings: ProxySettings, listeners: Vec<Listener>, http: Option<TcpListener>) {
    let directory = NodeDirectory::new(settings.seeds.clone(), settings.wait.as_millis() as u64, 0);
    let proxy = Rc::new(Proxy {
        memory: RefCell::new(BufferBudget::new(settings.memory_max)),
        settings,
        started: Instant::now(),
        directory: RefCell::new(directory),
        counts: RefCell::default(),
        clients: Cell::new(0),
        scratch: RefCell::new(vec![0; READ_BYTES].into()),
    });
    for listener in listeners {
        spawn_local(accept(Acceptor::new(listener, FULL), proxy.clone()));
    }
    if let Some(listener) = http {
        spawn_local(page::serve(Acceptor::new(listener, b""), proxy.clone()));
    }
    let watched = Rc::new(RefCell::new(BTreeSet::new()));
    loop {
        for (address, _) in proxy.directory.borrow().nodes() {
            if !watched.borrow().contains(address) {
                watched.borrow_mut().insert(address.clone());
                let (address, proxy, watched) = (address.clone(), proxy.clone(), watched.clone());
                spawn_local(async move {
                    probe::watch(&address, &proxy).await;
                    watched.borrow_mut().remove(&address);
                });
            }
        }
        sleep(POLL).await;
    }
}

async fn accept(mut acceptor: Acceptor, proxy: Rc<Proxy>) {
    loop {
        match acceptor.accept().await {
            Ok(Some((socket, _))) if proxy.clients.get() >= proxy.settings.clients_max => {
                acceptor.reject(socket)
            }
            Ok(Some((socket, address))) => {
                proxy.clients.set(proxy.clients.get() + 1);
                let proxy = proxy.clone();
                spawn_local(async move {
                    if let Err(error) = client::serve(socket, address, &proxy).await {
                        log::debug!(target: "proxy", "client at {address}: {error}");
                    }
                    proxy.clients.set(proxy.clients.get() - 1);
                });
            }
            Ok(None) => {}
            Err(error) => {
                log::debug!(target: "proxy", "cannot accept a client: {error}");
                sleep(POLL).await;
            }
        }
    }
}
