//! The commands of the Sentinel port, which emulates
//! [Redis Sentinel](https://redis.io/docs/latest/develop/reference/sentinel-clients/).
//!
//! A Sentinel client asks for the address of the master, connects to it, and asks again when that
//! connection fails. Every node accepts every command, so any available node can act as the master
//! and the Sentinels need no agreement.
//!
//! # Choosing the master
//!
//! Some clients close their connections whenever an answer differs from the previous one, even from
//! another Sentinel. All Sentinels therefore choose among the available nodes by the same rules:
//!
//! 1. Nodes at or near their connection limit come last.
//! 2. A node to which the client's host is connected comes first, so a healthy cluster moves no
//!    client.
//! 3. If one partition receives most requests, the node assigned to lead it comes next, and then
//!    its other replicas. This avoids forwarding, which adds a hop to each request.
//! 4. Otherwise each IP address ranks the nodes by a hash (rendezvous hashing; Thaler and
//!    Ravishankar, 1998):
//!
//! ```text
//!  client     ranking    all available    node 2 has failed
//!  10.0.0.5   2, 3, 1    node 2           node 3
//!  10.0.0.6   1, 2, 3    node 1           node 1
//! ```
//!
//! # Replicas
//!
//! The master appears as a Redis server whose replicas have `replica-announced no`: they are
//! counted, but `SENTINEL REPLICAS` lists none. Listing the other nodes would fail clients such as
//! Predis, which check that a replica's `ROLE` is not `master`.
//!
//! # Two sites
//!
//! An application may list the Sentinels of a primary cluster and of its standby. Only the primary
//! offers a master, and a promoted cluster publishes `+switch-master`, because its subscribers may
//! still be waiting for a lost site.
//!
//! The standby lists its available nodes as the replicas of a second name, such as
//! `mymaster-standby`. Under the usual name, django-redis and Predis would send their reads there
//! unasked, and miss their own writes. The primary is also the master of that name, so a reader that
//! falls back to the master continues while there is no standby.
//!
//! # When no node is available
//!
//! A Sentinel that knows no available node closes the connection when it is asked for an address.
//! Every client then tries the next Sentinel. No reply achieves that: Predis takes a null for an
//! unknown master name, and redis-rb gives up after any error.
//!
//! # Events
//!
//! When a node becomes unavailable, all subscribers receive `+sdown`. Only the ones that may be
//! using the node receive `+switch-master`, because it makes a client reconnect. The return of a
//! node is not published: `-sdown` would make some clients abandon a working connection.
//!
//! A Sentinel must infer which node a subscriber uses. In the example above, 10.0.0.5 stays on node
//! 3 after node 2 has returned, and a Sentinel that has restarted since has no record of that. So
//! each of the top two nodes under rules 3 and 4 also counts as used if it reports a connection
//! from the subscriber's host.
//!
//! A node can fail between a client's question and its subscription. A new subscriber therefore
//! also receives `+sdown` for the nodes that are already unavailable.

use super::argv::Argv;
use super::command::client::{Client, SessionAction};
use super::command::{AclCommand, NO_AUTH, PubSubCall, Run, SENTINEL};
use super::error::{ECHOED_BYTES_MAX, clip, wrong_arity_text};
use super::reply::Reply;
use super::resolve::{resolve, unknown_command};
use super::spec::lookup;
use super::stats::{NodeStats, REDIS_VERSION};
use super::{pubsub, session};
use quorate_base::archive::RoleState;
use quorate_base::ids::NodeId;
use quorate_base::random::Random;
use quorate_cluster::availability::HostSet;
use quorate_pubsub::{Subscriptions, TopicKind};
use quorate_store::glob;
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// The ending of the name under which a standby lists its nodes.
const STANDBY_SUFFIX: &str = "-standby";

const NO_QUORUM: &str = "NOQUORUM this node knows no node that can serve: ask another Sentinel";

/// The cluster as one Sentinel sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SentinelView {
    /// The master name that clients ask for.
    pub name: String,
    /// Whether the cluster has an archive, and so may have a standby.
    pub has_archive: bool,
    /// The use that clients can make of the cluster.
    pub offer: SiteOffer,
    /// The node that runs this Sentinel.
    pub own: NodeId,
    /// The number of nodes that an available node reaches, including itself.
    pub quorum: usize,
    /// All nodes of the cluster.
    pub nodes: Vec<SentinelNode>,
    /// The replicas of the partition that receives most requests, with the preferred leader first.
    /// The list is empty if no partition does.
    pub leaders: Vec<NodeId>,
}

/// The role in which a Sentinel offers the nodes of its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SiteOffer {
    /// The cluster is the primary.
    Master,
    /// The cluster serves only reads.
    Replicas,
    /// The cluster has no current data.
    Nothing,
}

impl SiteOffer {
    /// Returns the offer of a cluster with this role.
    pub fn of(state: RoleState) -> SiteOffer {
        match (state.role.is_primary(), state.serves_reads()) {
            (true, _) => SiteOffer::Master,
            (_, true) => SiteOffer::Replicas,
            _ => SiteOffer::Nothing,
        }
    }
}

/// A node's advertised addresses and its availability.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SentinelNode {
    /// The node's id.
    pub id: NodeId,
    /// The host of all ports.
    pub host: String,
    /// The data port for clients that ask in plaintext.
    pub port: u16,
    /// The data port for clients that ask over TLS.
    pub tls_port: u16,
    /// The Sentinel port, if the node has one.
    pub sentinel_port: Option<u16>,
    /// Whether clients may be sent to the node.
    pub is_available: bool,
    /// Whether the node is at or near its connection limit.
    pub is_full: bool,
    /// The hosts that are connected to the node's data ports.
    pub hosts: HostSet,
}

/// The state of a connection to the Sentinel port.
#[derive(Debug, Default)]
pub struct SentinelConnection {
    topics: Subscriptions,
    /// The nodes that are available as far as the client knows from events.
    available: BTreeSet<NodeId>,
    /// The nodes that the client may be using: each of its masters, and those of its first two
    /// choices that its host has connected to. A node leaves the set when it fails.
    masters: BTreeSet<NodeId>,
    /// The failed masters for which no `+switch-master` has been published, because no node was
    /// available.
    unswitched: BTreeSet<NodeId>,
    /// Whether the cluster has not been the primary, so that the client may be using another site.
    is_elsewhere: bool,
}

/// The action that a session takes after a request to the Sentinel port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SentinelAction {
    /// Sends the reply and continues.
    Continue,
    /// Sends the reply, if there is one, and closes the connection.
    Close,
    /// Executes `AUTH` or `HELLO` as on the data port. No reply has been written.
    LogIn(AclCommand),
}

/// The description of a master or Sentinel, as pairs of field and value.
type InstanceFields = Vec<(&'static str, String)>;

impl SentinelConnection {
    /// Executes a request. Every authenticated user may run every command, because the port has no
    /// keys and changes nothing.
    pub fn execute(
        &mut self,
        view: &SentinelView,
        client: &mut Client,
        stats: &NodeStats,
        argv: Argv<'_>,
        reply: &mut Reply<'_>,
    ) -> SentinelAction {
        let is = |name: &&str| argv.name().eq_ignore_ascii_case(name.as_bytes());
        let replicas = stats.reported_replicas().count();
        let known = lookup(argv.name()).filter(|spec| spec.has(SENTINEL));
        client.last = None;
        if client.user.is_none() && !known.is_some_and(|spec| spec.has(NO_AUTH)) {
            reply.error("NOAUTH Authentication required.");
        } else if is(&"sentinel") {
            return view.answer(client, replicas, argv, reply);
        } else if known.is_none() {
            unknown_command(argv, false, reply);
        } else if let Some(spec) = resolve(argv, false, reply) {
            client.last = Some(spec);
            match spec.run {
                _ if !spec.has(SENTINEL) => {
                    reply.error(&format!(
                        "ERR unknown subcommand '{}' on the Sentinel port: use GETNAME, ID, INFO, \
                         SETINFO or SETNAME",
                        spec.name
                    ));
                }
                _ if is(&"info") => reply.verbatim("txt", view.info(client, replicas).as_bytes()),
                _ if is(&"role") => {
                    reply.array(2);
                    reply.bulk(b"sentinel");
                    let names = view.names();
                    reply.array(names.len());
                    names.iter().for_each(|name| reply.bulk(name.as_bytes()));
                }
                Run::Acl(command) => return SentinelAction::LogIn(command),
                Run::PubSub(call) => {
                    if !client.topics.any() {
                        self.available.extend(view.nodes.iter().map(|node| node.id));
                    }
                    self.change_topics(call, argv, reply);
                    client.topics = self.topics.counts();
                }
                Run::Session(run) => {
                    let then = session::run(run, client, stats, argv, reply);
                    if then == SessionAction::Close {
                        return SentinelAction::Close;
                    }
                }
                _ => unknown_command(argv, false, reply),
            }
        }
        SentinelAction::Continue
    }

    /// Returns whether the client has yet to receive an event about an unavailable node.
    pub fn has_changes(&self, view: &SentinelView) -> bool {
        view.nodes.iter().any(|node| !node.is_available && self.available.contains(&node.id))
    }

    /// Writes the events for the nodes that have become unavailable since the previous call.
    pub fn publish_changes(&mut self, view: &SentinelView, client: &Client, reply: &mut Reply<'_>) {
        let (name, master) = (&view.name, view.master(client));
        let args = |node: &SentinelNode| format!("{} {}", node.host, node.port_for(client));
        if view.offer != SiteOffer::Master {
            self.is_elsewhere |= view.offer == SiteOffer::Replicas;
            self.available.clear();
            self.masters.clear();
            return self.unswitched.clear();
        }
        if let Some(new) = master.filter(|master| master.is_available)
            && std::mem::take(&mut self.is_elsewhere)
        {
            // The old master's address is unknown here. Clients use only the new one.
            self.publish("+switch-master", &format!("{name} {0} {0}", args(new)), reply);
        }
        for node in &view.nodes {
            if node.is_available {
                self.available.insert(node.id);
                self.unswitched.remove(&node.id);
            } else if self.masters.remove(&node.id) {
                self.available.remove(&node.id);
                self.unswitched.insert(node.id);
                self.publish("+sdown", &format!("master {name} {}", args(node)), reply);
            } else if self.available.remove(&node.id) {
                let (host, port) = (&node.host, node.sentinel_port.unwrap_or_default());
                let master = master.map(args).unwrap_or_default();
                let event =
                    format!("sentinel {} {host} {port} @ {name} {master}", address(host, port));
                self.publish("+sdown", &event, reply);
            }
            if let Some(new) = master.filter(|master| master.is_available)
                && self.unswitched.remove(&node.id)
            {
                let switch = format!("{name} {} {}", args(node), args(new));
                self.publish("+switch-master", &switch, reply);
            }
        }
        let mut choices: Vec<&SentinelNode> = view.nodes.iter().collect();
        choices.sort_by_key(|node| Reverse(view.rank(client, node.id)));
        let host = HostSet::of(&client.address);
        let used = choices.into_iter().take(2).filter(|node| node.hosts.contains(host));
        let used = used.chain(master);
        self.masters.extend(used.filter(|node| node.is_available).map(|node| node.id));
    }

    fn publish(&self, channel: &str, event: &str, reply: &mut Reply<'_>) {
        let (channel, event) = (channel.as_bytes(), event.as_bytes());
        if self.topics.names(TopicKind::Channel).iter().any(|name| **name == *channel) {
            pubsub::message(TopicKind::Channel, None, channel, event, reply);
        }
        for pattern in self.topics.names(TopicKind::Pattern) {
            if glob::matches(&pattern, channel, false) {
                pubsub::message(TopicKind::Pattern, Some(&pattern), channel, event, reply);
            }
        }
    }

    /// Subscribes or unsubscribes. The topics are separate from those of the data port.
    fn change_topics(&mut self, call: PubSubCall, argv: Argv<'_>, reply: &mut Reply<'_>) {
        let (PubSubCall::Subscribe(kind) | PubSubCall::Unsubscribe(kind)) = call else { return };
        let subscribes = call == PubSubCall::Subscribe(kind);
        if subscribes && !self.topics.stay_few(argv.from(1)) {
            return reply
                .error("ERR subscriptions on the Sentinel port are limited to 4 KiB per client");
        }
        let named: Vec<Box<[u8]>> = argv.from(1).map(Box::from).collect();
        let names = if named.is_empty() { self.topics.names(kind) } else { named };
        for name in &names {
            match subscribes {
                true => self.topics.add(kind, name),
                false => self.topics.remove(kind, name),
            };
            pubsub::confirm(call, Some(name), self.topics.counts().reply_count(kind), reply);
        }
        if names.is_empty() {
            pubsub::confirm(call, None, self.topics.counts().reply_count(kind), reply);
        }
    }
}

impl SentinelView {
    /// Returns the client's master: the available node with the highest rank. If no node is
    /// available, returns an unavailable one, which replies must flag as down.
    fn master(&self, client: &Client) -> Option<&SentinelNode> {
        let host = HostSet::of(&client.address);
        self.nodes.iter().max_by_key(|node| {
            (
                node.is_available,
                !node.is_full,
                node.hosts.contains(host),
                self.rank(client, node.id),
            )
        })
    }

    /// Returns the rank of a node for a client whose host has no connection.
    fn rank(&self, client: &Client, node: NodeId) -> (Option<Reverse<usize>>, u64) {
        (
            self.leaders.iter().position(|leader| *leader == node).map(Reverse),
            rank(host_of(client), node),
        )
    }

    /// Returns the master names: the usual one, and then the standby's if there can be one.
    fn names(&self) -> Vec<String> {
        let standby = self.has_archive.then(|| format!("{}{STANDBY_SUFFIX}", self.name));
        [self.name.clone()].into_iter().chain(standby).collect()
    }

    /// Returns the other Sentinels' nodes and ports.
    fn sentinels(&self) -> impl Iterator<Item = (&SentinelNode, u16)> {
        let others = self.nodes.iter().filter(|node| node.id != self.own);
        others.filter_map(|node| Some((node, node.sentinel_port?)))
    }

    /// Executes `SENTINEL`. `replicas` is the number of replicas that the master reports.
    fn answer(
        &self,
        client: &Client,
        replicas: usize,
        argv: Argv<'_>,
        reply: &mut Reply<'_>,
    ) -> SentinelAction {
        let Some(master) = self.master(client) else { return SentinelAction::Close };
        let subcommand = clip(argv.get(1), ECHOED_BYTES_MAX).to_ascii_lowercase();
        let subcommand = String::from_utf8_lossy(&subcommand);
        let arity = match &*subcommand {
            "masters" => Some(2),
            "ckquorum" | "get-master-addr-by-name" | "master" => Some(3),
            "replicas" | "sentinels" | "slaves" => Some(3),
            _ => None,
        };
        let names = self.names();
        let asked = names.iter().position(|name| name.as_bytes() == argv.get(2));
        let (is_known, wants_standby) = (asked.is_some(), asked == Some(1));
        let describe = |name: &String| self.describe_master(name, master, client, replicas);
        match &*subcommand {
            "" => reply.error(&wrong_arity_text("sentinel")),
            _ if arity.is_none() => reply.error(&format!(
                "ERR unsupported subcommand '{subcommand}': Quorate fails over by itself; use \
                 GET-MASTER-ADDR-BY-NAME, MASTERS, MASTER, REPLICAS, SENTINELS or CKQUORUM"
            )),
            _ if arity != Some(argv.len()) => {
                reply.error(&wrong_arity_text(&format!("sentinel|{subcommand}")))
            }
            "masters" => write_instances(&Vec::from_iter(names.iter().map(describe)), reply),
            "get-master-addr-by-name" if !is_known => reply.nil_array(),
            _ if !is_known => reply.error("ERR No such master with that name"),
            "master" if self.offer == SiteOffer::Master => {
                write_instance(&describe(&names[usize::from(wants_standby)]), reply)
            }
            "ckquorum" if !master.is_available => reply.error(NO_QUORUM),
            // This includes `SENTINELS`: node-redis ignores the other Sentinels for as long as the
            // first one answers all of its questions, even if the master is flagged as down.
            _ if !master.is_available => return SentinelAction::Close,
            "master" | "get-master-addr-by-name" if self.offer != SiteOffer::Master => {
                return SentinelAction::Close;
            }
            "get-master-addr-by-name" => {
                reply.array(2);
                reply.bulk(master.host.as_bytes());
                reply.bulk(master.port_for(client).to_string().as_bytes());
            }
            "replicas" | "slaves" if wants_standby && self.offer == SiteOffer::Replicas => {
                write_instances(&self.describe_replicas(client), reply)
            }
            "replicas" | "slaves" => reply.array(0),
            "sentinels" => {
                let sentinels = self.sentinels().map(|(node, port)| {
                    node.describe(address(&node.host, port), port, "sentinel", true)
                });
                write_instances(&sentinels.collect::<Vec<_>>(), reply);
            }
            _ => {
                let available = self.nodes.iter().filter(|node| node.is_available).count();
                reply.simple(&format!("OK {available} of {} nodes can serve", self.nodes.len()));
            }
        }
        SentinelAction::Continue
    }

    fn describe_master(
        &self,
        name: &str,
        master: &SentinelNode,
        client: &Client,
        replicas: usize,
    ) -> InstanceFields {
        let (port, is_offered) = (master.port_for(client), self.offer == SiteOffer::Master);
        let mut fields = master.describe(name.into(), port, "master", is_offered);
        fields.extend([
            ("role-reported", "master".to_owned()),
            ("config-epoch", "0".to_owned()),
            ("num-slaves", replicas.to_string()),
            ("num-other-sentinels", self.sentinels().count().to_string()),
            ("quorum", self.quorum.to_string()),
        ]);
        fields
    }

    fn describe_replicas(&self, client: &Client) -> Vec<InstanceFields> {
        let describe = |node: &SentinelNode| {
            let port = node.port_for(client);
            let mut fields = node.describe(address(&node.host, port), port, "slave", true);
            fields.extend([("role-reported", "slave".into()), ("master-link-status", "ok".into())]);
            fields
        };
        self.nodes.iter().filter(|node| node.is_available).map(describe).collect()
    }

    /// Returns the text of `INFO`, which clients use to recognise a Sentinel.
    fn info(&self, client: &Client, replicas: usize) -> String {
        let Some(master) = self.master(client) else { return String::new() };
        let names = self.names();
        let is_up = master.is_available && self.offer == SiteOffer::Master;
        let mut info = format!(
            "# Server\r\nredis_version:{REDIS_VERSION}\r\nredis_mode:sentinel\r\n\r\n\
             # Sentinel\r\nsentinel_masters:{}\r\n",
            names.len()
        );
        for (number, name) in names.iter().enumerate() {
            info += &format!(
                "master{number}:name={name},status={},address={},slaves={replicas},sentinels={}\r\n",
                if is_up { "ok" } else { "sdown" },
                address(&master.host, master.port_for(client)),
                self.sentinels().count() + 1,
            );
        }
        info
    }
}

impl SentinelNode {
    fn port_for(&self, client: &Client) -> u16 {
        if client.is_encrypted { self.tls_port } else { self.port }
    }

    /// Returns the fields that all instances share. A node that is not offered counts as down.
    fn describe(&self, name: String, port: u16, role: &str, is_offered: bool) -> InstanceFields {
        let down = if self.is_available && is_offered { "" } else { "s_down," };
        vec![
            ("name", name),
            ("ip", self.host.clone()),
            ("port", port.to_string()),
            ("runid", format!("{:040x}", self.id.0)),
            ("flags", format!("{down}{role}")),
        ]
    }
}

fn write_instances(instances: &[InstanceFields], reply: &mut Reply<'_>) {
    reply.array(instances.len());
    instances.iter().for_each(|fields| write_instance(fields, reply));
}

fn write_instance(fields: &InstanceFields, reply: &mut Reply<'_>) {
    reply.map(fields.len());
    for (field, value) in fields {
        reply.bulk(field.as_bytes());
        reply.bulk(value.as_bytes());
    }
}

/// Formats `host:port`, with brackets around an IPv6 host. Older clients dial an instance's name.
fn address(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

fn host_of(client: &Client) -> &str {
    client.address.rsplit_once(':').map_or("", |(host, _)| host)
}

/// Returns the rank of a node for the clients on `host`. All builds must compute the same value, or
/// Sentinels would disagree during an upgrade.
fn rank(host: &str, node: NodeId) -> u64 {
    let mix = |bits| Random::new(bits).bits();
    host.bytes().fold(mix(node.0.into()), |hash, byte| mix(hash ^ u64::from(byte)))
}

#[cfg(test)]
mod tests;
