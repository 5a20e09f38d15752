//! A proxy on the clients' host, and the faults between it and the nodes.

use super::{Client, Cluster, ms};
use crate::plan::{CLIENT_PORT, CLIENTS, HTTP_PORT, host};
use crate::run::serve_proxy;
use quorate_transport::socket::blocking::block_on;
use quorate_transport::socket::network;
use quorate_transport::socket::network::EndId;
use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::LocalSet;
use tokio::time::sleep;

thread_local! {
    static IS_PAUSED: Cell<bool> = const { Cell::new(false) };
}

impl Cluster {
    /// Starts a proxy with its default settings, and with the addresses of some nodes. Returns once it
    /// has had the time to find the others.
    pub fn start_proxy(&self, seeds: &[u16]) {
        let serve = serve_proxy(seeds.to_vec());
        self.spawn(async move {
            let tasks = LocalSet::new();
            tasks.spawn_local(serve);
            let mut tasks = pin!(tasks);
            loop {
                // The future returns only for a pause.
                poll_fn(|context| {
                    if IS_PAUSED.get() { Poll::Ready(()) } else { tasks.as_mut().poll(context) }
                })
                .await;
                while IS_PAUSED.get() {
                    sleep(ms(1)).await;
                }
            }
        });
        self.advance(ms(600));
    }

    /// Connects to the proxy, which connects to a node with the first command.
    #[track_caller]
    pub fn connect_to_proxy(&self) -> Client {
        let mut client = self.connect(CLIENTS);
        assert_eq!(client.call("PING"), "PONG");
        client
    }

    /// Returns a page of the proxy's HTTP port, with its status line and headers.
    pub fn proxy_page(&self, path: &str) -> String {
        block_on(async {
            let mut stream = quorate::net::listen::dial(&host(CLIENTS), HTTP_PORT).await.unwrap();
            stream
                .write_all(format!("GET {path} HTTP/1.1\r\nHost: proxy\r\n\r\n").as_bytes())
                .await
                .unwrap();
            let mut page = String::new();
            stream.read_to_string(&mut page).await.unwrap();
            page
        })
    }

    /// Returns one of the proxy's metrics, without the prefix `quorate_proxy_`.
    #[track_caller]
    pub fn proxy_metric(&self, name: &str) -> u64 {
        let (page, prefix) = (self.proxy_page("/metrics"), format!("quorate_proxy_{name} "));
        page.lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok()).expect("the metric")
    }

    /// Holds back a node's packets to the clients' host, until [`Cluster::heal`].
    pub fn hold_replies(&self, id: u16) {
        self.cut_clients(id, false);
    }

    /// Holds back the packets from the clients' host to a node, until [`Cluster::heal`].
    pub fn hold_requests(&self, id: u16) {
        self.cut_clients(id, true);
    }

    /// Holds back the replies on the proxy's latest connection to a node. Others work.
    pub fn lose_proxied_replies(&self, id: u16) {
        self.stall_end(self.latest_proxied(id).other());
    }

    /// Holds back the requests on the proxy's latest connection to a node, until [`Cluster::heal`].
    pub fn delay_proxied_requests(&self, id: u16) {
        self.stall_end(self.latest_proxied(id));
    }

    /// Resets the proxy's end of its latest connection to a node. The node does not notice at once.
    pub fn reset_proxied(&self, id: u16) {
        let end = self.latest_proxied(id).other();
        network::with(|network| network.reset(end));
    }

    /// Stops the proxy's tasks while `action` runs.
    pub fn pause_proxy(&self, action: impl FnOnce()) {
        IS_PAUSED.set(true);
        action();
        IS_PAUSED.set(false);
    }

    /// Returns the node's end of the latest connection from the proxy.
    fn latest_proxied(&self, id: u16) -> EndId {
        let address = self.machine(id).address;
        let is_proxied = |end: EndId| {
            network::with(|network| {
                network.greeting(end.other()).starts_with(b"*2\r\n$7\r\n(proxy)")
            })
        };
        let mut all = network::with(|network| network.connections_to(CLIENT_PORT)).into_iter();
        all.rfind(|(end, _, listener)| listener.ip() == address && is_proxied(*end))
            .expect("a connection")
            .0
    }

    fn stall_end(&self, end: EndId) {
        network::with(|network| network.set_stalled(end, true));
        let repair = move || network::with(|network| network.set_stalled(end, false));
        self.repairs.borrow_mut().push(Box::new(repair));
    }

    fn cut_clients(&self, id: u16, is_to_node: bool) {
        trace!(
            "fault",
            "the clients' path {} node {id} is cut",
            if is_to_node { "to" } else { "from" }
        );
        let (node, clients) =
            (self.machine(id).address, block_on(async { turmoil::lookup(host(CLIENTS)) }));
        let (from, to) = if is_to_node { (clients, node) } else { (node, clients) };
        network::with(|network| network.set_cut(from, to, true));
        let repair = move || network::with(|network| network.set_cut(from, to, false));
        self.repairs.borrow_mut().push(Box::new(repair));
    }
}
