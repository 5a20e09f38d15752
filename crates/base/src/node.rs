//! A node's addresses, as listed in `cluster.yaml` and in the cluster map.

use crate::ids::NodeId;
use serde::{Deserialize, Serialize};

/// The maximum number of nodes in a cluster.
pub const NODES_MAX: usize = 64;

/// One node's entry in the configuration. In a cluster of one node, a port may be 0, and is then
/// not opened.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// The node's ID.
    pub id: NodeId,
    /// The host name or IP address at which peers, and by default clients, reach the node.
    pub host: String,
    /// The port for Redis clients.
    pub client: u16,
    /// An additional client port that uses TLS. If it is set, `client` is plaintext.
    pub tls_client: Option<u16>,
    /// The port for connections from other nodes.
    pub peer: u16,
    /// The HTTP port.
    pub http: u16,
    /// The port on which the node emulates Redis Sentinel.
    pub sentinel: Option<u16>,
    /// The port for cluster-mode clients. Either all nodes have one, or none.
    pub cluster_client: Option<u16>,
    /// The addresses that clients are given instead of `host` and the ports above.
    pub advertise: Advertise,
    /// The failure domain, such as a rack or an availability zone.
    pub zone: Option<String>,
}

/// The addresses at which clients reach a node through NAT or a container's published ports. Peers
/// never use them. [`Node::advertised`] applies the mapping.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Advertise {
    /// The host that replaces the node's `host`.
    pub host: Option<String>,
    /// Pairs of a port that the node listens on and the port that replaces it.
    pub ports: Vec<(u16, u16)>,
}

/// One of a node's listeners.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Service {
    /// The listener for Redis clients.
    Client,
    /// The listener for other nodes.
    Peer,
    /// The HTTP listener for health, status and metrics.
    Http,
}

impl Service {
    /// Returns the service's name in `cluster.yaml`.
    pub fn name(self) -> &'static str {
        match self {
            Service::Client => "client",
            Service::Peer => "peer",
            Service::Http => "http",
        }
    }

    /// All services.
    pub const ALL: [Service; 3] = [Service::Client, Service::Peer, Service::Http];
}

impl Node {
    /// Returns whether both entries have the same host, ports and advertised addresses.
    pub fn has_addresses_of(&self, other: &Node) -> bool {
        *self == Node { zone: self.zone.clone(), ..other.clone() }
    }

    /// Returns the port of one of the node's listeners.
    pub fn port(&self, service: Service) -> u16 {
        match service {
            Service::Client => self.client,
            Service::Peer => self.peer,
            Service::Http => self.http,
        }
    }

    /// Returns the address of one of the node's listeners within the cluster, as `host:port`.
    pub fn address(&self, service: Service) -> String {
        host_and_port(&self.host, self.port(service))
    }

    /// Returns the host and port at which clients reach the node's listener on `port`. Every reply
    /// that directs a client to a node must use this address.
    pub fn advertised(&self, port: u16) -> (&str, u16) {
        let mapped = self.advertise.ports.iter().find(|(own, _)| *own == port);
        let host = self.advertise.host.as_deref().unwrap_or(&self.host);
        (host, mapped.map_or(port, |(_, public)| *public))
    }

    /// Returns the ports that speak the Redis protocol, by their names in `cluster.yaml`. Each can
    /// be mapped in `advertise`.
    pub fn client_ports(&self) -> Vec<(&'static str, Option<u16>)> {
        vec![
            ("client", Some(self.client)),
            ("tls_client", self.tls_client),
            ("sentinel", self.sentinel),
            ("cluster_client", self.cluster_client),
        ]
    }

    /// Returns all ports that the node listens on.
    pub fn ports(&self) -> impl Iterator<Item = u16> {
        self.client_ports().into_iter().filter_map(|(_, port)| port).chain([self.peer, self.http])
    }
}

/// Formats an address as `host:port`, with brackets around an IPv6 host.
pub fn host_and_port(host: &str, port: u16) -> String {
    match host.contains(':') {
        true => format!("[{host}]:{port}"),
        false => format!("{host}:{port}"),
    }
}
