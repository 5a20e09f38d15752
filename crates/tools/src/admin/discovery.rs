//! Finds the nodes of a cluster, from a URL with some of them or from a configuration file.
//!
//! The cluster map takes precedence in both cases, because nodes may have joined or left since the
//! file was written.

use super::{Cluster, Connect, Node, call, unexpected_reply};
use crate::link::{Link, LinkError};
use crate::login::{Login, client_port, is_from_another_server};
use crate::output::{self, Failure, FailureKind};
use quorate_config::Config;
use quorate_console::health::numbered;
use quorate_console::status_page::StatusPage;
use quorate_resp::Value;
use quorate_store::number::parse_int;
use quorate_sys::clock::wall_clock;
use quorate_transport::dial::{Rejection, TLS_REQUIRED};
use quorate_transport::socket::blocking;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The timeout for each step of a request for a node's status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

const LOGIN_ADVICE: &str = "pass the user and the password in --url, or with --user and \
                            --password-file; the user needs the permission +cluster|status";
const TLS_ADVICE: &str = "for TLS, use a rediss:// URL, with --cacert and any --cert and --key";

/// The state of one member, for `quorate doctor` and the chat server.
#[derive(Debug)]
pub struct NodeSurvey {
    /// The node's id.
    pub id: u16,
    /// The host and the client port at which this tool reaches the node.
    pub address: (String, u16),
    /// The node's status, unless it has not responded.
    pub status: Option<StatusPage>,
    /// The ms by which the node's clock is certainly ahead of this machine's, or behind it if
    /// negative. `None` if `TIME` has failed.
    pub clock_ahead_ms: Option<i64>,
}

/// Finds a cluster, from `config` if there is one, and fetches each member's status and time.
///
/// # Errors
/// Fails if no node returns its status.
pub fn survey(login: &Login, config: Option<Config>) -> Result<Vec<NodeSurvey>, Failure> {
    let describe = |node: Node| NodeSurvey {
        id: node.id,
        clock_ahead_ms: node.status.as_ref().and_then(|_| node.clock_ahead_ms()),
        address: (node.host, node.client),
        status: node.status,
    };
    Ok(Cluster::find(login, config, false)?.nodes.into_iter().map(describe).collect())
}

/// The cluster of the node at a URL.
pub(super) struct ExpectedCluster {
    seed: Node,
    /// The first id that `seed` has reported. A node has none until it has joined its cluster.
    id: OnceLock<String>,
}

impl ExpectedCluster {
    fn id(&self) -> Result<&String, Failure> {
        if let Some(id) = self.id.get() {
            return Ok(id);
        }
        let Node { host, client, .. } = &self.seed;
        let status = self.seed.fetch_status()?;
        status.cluster_id.map(|id| self.id.get_or_init(|| id)).ok_or_else(|| {
            format!("{host}:{client} has not joined its cluster yet: `quorate status` shows why")
                .into()
        })
    }
}

impl Node {
    pub(super) fn refresh_status(&mut self) {
        (self.status, self.failure) = match self.fetch_status() {
            Ok(status) if self.is_foreign(&status) => {
                let problem = format!("{}:{} belongs to another cluster", self.host, self.client);
                output::eprint_line(&format!("warning: {problem}"));
                // No later request may reach that process.
                self.client = 0;
                (None, Some(FailureKind::Unreachable.with(problem)))
            }
            Ok(status) => (Some(status), None),
            Err(failure) => (None, Some(failure)),
        };
    }

    fn is_foreign(&self, status: &StatusPage) -> bool {
        let expected = self.expected.as_ref().and_then(|cluster| cluster.id.get());
        expected.zip(status.cluster_id.as_ref()).is_some_and(|(own, id)| own != id)
    }

    /// Connects `link`, and checks that the process belongs to this cluster. Every connection needs
    /// that check, because an address can lead elsewhere once a tunnel has closed.
    pub(super) fn open(&self, mut link: Link) -> Result<Link, Failure> {
        let expected = self.expected.as_deref().map(ExpectedCluster::id).transpose()?;
        link.connect()?;
        if expected.is_none() {
            return Ok(link);
        }
        let found = match call(&mut link, &["CLUSTER", "STATUS"])? {
            Value::Bulk(json) => StatusPage::parse(&String::from_utf8_lossy(&json)).ok(),
            Value::Error(error) if !is_from_another_server(&error) => {
                return Err(Failure::from_reply(&error));
            }
            _ => None,
        };
        match found.and_then(|status| status.cluster_id).as_ref() == expected {
            true => Ok(link),
            false => Err(format!("{} is not a member of this cluster", link.address()).into()),
        }
    }

    /// Returns an unconnected link on which a frozen node delays the tool only briefly.
    fn short_link(&self) -> Link {
        let mut link = Link::new(self.host.clone(), self.client, self.dialler.clone());
        link.connect_timeout = STATUS_TIMEOUT;
        link.with_timeout(STATUS_TIMEOUT)
    }

    fn fetch_status(&self) -> Result<StatusPage, Failure> {
        let mut link = self.short_link();
        let address = link.address();
        let request = [b"CLUSTER".to_vec(), b"STATUS".to_vec()];
        let reply = link.connect().and_then(|()| link.send(&request)).and_then(|()| link.receive());
        let of_reply = |reply: &str| {
            (
                Failure::from_reply(reply),
                if reply == TLS_REQUIRED { TLS_ADVICE } else { LOGIN_ADVICE },
            )
        };
        let (failure, advice) = match reply {
            Ok(Value::Bulk(json)) => {
                return StatusPage::parse(&String::from_utf8_lossy(&json))
                    .map_err(|error| format!("{address}: invalid status: {error}").into());
            }
            Ok(Value::Error(error)) if is_from_another_server(&error) => {
                return Err(format!("{address} is not a Quorate node: check --url").into());
            }
            Ok(Value::Error(error)) => of_reply(&error),
            Ok(reply) => (unexpected_reply(&reply), ""),
            Err(error) => match (error.rejection(), &error) {
                (Some(Rejection::Login(reply)), _) => of_reply(reply),
                (Some(rejection), _) => (FailureKind::Refused.with(rejection), TLS_ADVICE),
                (None, LinkError::Connect(_, cause)) => (cause.to_string().into(), ""),
                (None, _) => (error.into(), ""),
            },
        };
        let problem = failure.message.trim_end_matches('.');
        Err(match failure.kind {
            FailureKind::Refused => failure.kind.with(format!("{address}: {problem}; {advice}")),
            _ => FailureKind::Unreachable.with(format!("{address}: {problem}")),
        })
    }

    fn clock_ahead_ms(&self) -> Option<i64> {
        let mut link = self.short_link();
        link.connect().ok()?;
        let (sent, reply, received) = (wall_clock(), call(&mut link, &["TIME"]), wall_clock());
        let Ok(Value::Array(time)) = reply else { return None };
        let [Value::Bulk(seconds), Value::Bulk(micros)] = &time[..] else { return None };
        let ms = parse_int(seconds)?.checked_mul(1000)?.checked_add(parse_int(micros)? / 1000)?;
        Some(ms.saturating_sub(ms.max(sent.0 as i64).min(received.0 as i64)))
    }
}

impl Cluster {
    /// Finds the members, and fetches their statuses. Fails unless at least one returns it.
    pub(super) fn find(
        login: &Login,
        config: Option<Config>,
        is_applying: bool,
    ) -> Result<Cluster, Failure> {
        let mut cluster = match config {
            Some(config) => Cluster::from_config(login, config)?,
            None => Cluster::from_url(login)?,
        };
        cluster.refresh_statuses();
        cluster.exclude_foreign_nodes(is_applying)?;
        cluster.follow_map();
        let mut refusals = cluster.nodes.iter().filter_map(Node::refusal);
        if cluster.statuses().next().is_none() {
            return Err(refusals.next().cloned().unwrap_or_else(|| unreachable(&cluster.nodes)));
        }
        refusals.for_each(|refusal| output::eprint_line(&refusal.message));
        Ok(cluster)
    }

    /// Fails unless every host of the URL is a member. Two sites accept the same login, so a URL
    /// with hosts of both would otherwise select whichever site answers first.
    pub(super) fn check_all_hosts(&self, login: &Login) -> Result<(), Failure> {
        let endpoint = login.endpoint(None, None).map_err(usage)?;
        let dialler = endpoint.login.dialler().map_err(usage)?;
        let id = self.statuses().find_map(|status| status.cluster_id.as_ref());
        for (host, client) in endpoint.addresses.iter().cloned() {
            if endpoint.addresses.len() == 1
                || self.nodes.iter().any(|node| (&node.host, node.client) == (&host, client))
            {
                continue;
            }
            let node = Node { host, client, dialler: dialler.clone(), ..Node::default() };
            if !node.fetch_status().is_ok_and(|status| status.cluster_id.as_ref() == id) {
                return Err(usage(format!(
                    "nothing was changed, because {}:{client} may belong to another cluster than \
                     the URL's other hosts: name the members of one cluster only",
                    node.host
                )));
            }
        }
        Ok(())
    }

    /// Queries all nodes at once, so that a frozen node does not delay the reports of the others.
    pub(super) fn refresh_statuses(&mut self) {
        blocking::for_each_at_once(&mut self.nodes, Node::refresh_status);
    }

    fn from_config(login: &Login, config: Config) -> Result<Cluster, Failure> {
        let dialler = login.with_cluster_ca(&config).dialler().map_err(usage)?;
        let (name, listed, wants_tls) =
            (config.cluster().to_owned(), config.nodes().to_vec(), login.wants_tls());
        let connect = move |node: &quorate_config::Node| {
            let ((client, speaks_tls), mut dialler) = (client_port(&config, node), dialler.clone());
            // With --tls, never use plaintext, regardless of the configuration file.
            dialler.tls.take_if(|_| !speaks_tls && !wants_tls);
            Node { id: node.id.0, host: node.host.clone(), client, dialler, ..Node::default() }
        };
        Ok(Cluster::of(name, listed.iter(), Box::new(connect)))
    }

    /// Reads the members from one node's status, and uses their advertised client addresses.
    ///
    /// Through a tunnel, these addresses may lead nowhere, or to another cluster on this machine.
    /// Such a member counts as down, except that the URL itself still reaches the first node.
    fn from_url(login: &Login) -> Result<Cluster, Failure> {
        let (mut seed, status) = find_seed(login)?;
        let map = status.map.ok_or_else(|| "the node reports no cluster map".to_owned())?;
        let id = status.cluster_id.clone().map(OnceLock::from).unwrap_or_default();
        seed.expected = Some(Arc::new(ExpectedCluster { seed: seed.clone(), id }));
        let advertised = {
            let seed = seed.clone();
            move |node: &quorate_config::Node| {
                let tls_port = node.tls_client.filter(|_| seed.dialler.tls.is_some());
                let (host, client) = node.advertised(tls_port.unwrap_or(node.client));
                // Nodes with a loopback address share a machine, which may not be ours.
                let is_remote = is_loopback(host) && !is_loopback(&seed.host);
                let host = if is_remote { &seed.host } else { host };
                Node { id: node.id.0, host: host.to_owned(), client, ..seed.clone() }
            }
        };
        // The advertised address is preferred, because the URL may be that of a load balancer.
        let members = || map.members.values().map(|member| &member.node);
        let own = members().find(|node| node.id.0 == status.node).filter(|_| members().count() > 1);
        let is_reached = own.map(&advertised).is_some_and(|node| {
            (&node.host, node.client) == (&seed.host, seed.client)
                || status.cluster_id.is_some()
                    && node.fetch_status().is_ok_and(|found| found.cluster_id == status.cluster_id)
        });
        let connect = move |node: &quorate_config::Node| match node.id.0 {
            id if id == status.node && !is_reached => Node { id, ..seed.clone() },
            _ => advertised(node),
        };
        Ok(Cluster::of(status.cluster, members(), Box::new(connect)))
    }

    fn of<'a>(
        name: String,
        members: impl Iterator<Item = &'a quorate_config::Node>,
        connect: Connect,
    ) -> Cluster {
        Cluster { name, nodes: members.map(&connect).collect(), connect: Some(connect) }
    }

    /// Treats the nodes that fail [`Cluster::check_identity`] as down. Fails unless they are a
    /// minority of the responding nodes, because the file then describes another cluster.
    fn exclude_foreign_nodes(&mut self, is_applying: bool) -> Result<(), Failure> {
        let checks: Vec<_> =
            self.nodes.iter().map(|node| self.check_identity(node, is_applying)).collect();
        let responding = self.nodes.iter().filter(|node| node.status.is_some()).count();
        let is_minority = 2 * checks.iter().filter(|check| check.is_err()).count() < responding;
        for (node, check) in self.nodes.iter_mut().zip(checks) {
            let Err(problem) = check else { continue };
            if !is_minority {
                return Err(problem);
            }
            output::eprint_line(&format!("warning: {}", problem.message));
            // No later request may reach that process.
            (node.status, node.client) = (None, 0);
        }
        Ok(())
    }

    /// Checks that the responding process is the expected node, and has the same list of nodes.
    /// Otherwise a command could describe or overwrite another cluster. The lists may differ if the
    /// file is being applied, or the cluster has changed since it was formed.
    fn check_identity(&self, node: &Node, is_applying: bool) -> Result<(), Failure> {
        let Some(status) = &node.status else { return Ok(()) };
        let describe = |id: u16, name: &str, members: BTreeSet<u16>| {
            format!("node {id} of cluster '{name}' with {}", numbered("node", members))
        };
        let expected = describe(node.id, &self.name, self.nodes.iter().map(|one| one.id).collect());
        let found =
            describe(status.node, &status.cluster, status.nodes.iter().map(|one| one.id).collect());
        let may_differ = is_applying || status.map.as_ref().is_some_and(|map| map.revision > 1);
        if found == expected
            || may_differ && (status.node, &status.cluster) == (node.id, &self.name)
        {
            return Ok(());
        }
        let Node { host, client, .. } = node;
        Err(format!("{host}:{client} is {found}, not {expected}: check the configuration file")
            .into())
    }

    /// Makes the list of nodes match the cluster map, which may be newer than the file. A node that
    /// has not responded is queried again if the map has another address for it.
    pub(super) fn follow_map(&mut self) {
        let (Some(map), Some(connect)) = (self.map(), &self.connect) else { return };
        let mut listed = std::mem::take(&mut self.nodes);
        let entry = |member: &quorate_config::Node| {
            let known = listed.extract_if(.., |node| node.id == member.id.0).next();
            let node = connect(member);
            // A foreign process was excluded by clearing its port.
            let is_final = |known: &Node| {
                known.status.is_some()
                    || known.client == 0
                    || (&known.host, known.client) == (&node.host, node.client)
            };
            known.filter(is_final).map_or((node, true), |known| (known, false))
        };
        let mut nodes: Vec<_> =
            map.members.values().map(|member| &member.node).map(entry).collect();
        let unqueried = nodes.iter_mut().filter_map(|(node, is_new)| is_new.then_some(node));
        blocking::for_each_at_once(unqueried, Node::refresh_status);
        self.nodes = nodes.into_iter().map(|(node, _)| node).collect();
    }
}

/// Returns the first node of the URL that reports its status. A node that has not joined its cluster
/// is the last choice, because it cannot identify the other members.
fn find_seed(login: &Login) -> Result<(Node, StatusPage), Failure> {
    let endpoint = login.endpoint(None, None).map_err(usage)?;
    let dialler = endpoint.login.dialler().map_err(usage)?;
    let ask = move |host, client| {
        let mut node = Node { host, client, dialler, ..Node::default() };
        node.refresh_status();
        node
    };
    let has_joined = |node: &Node| node.status.as_ref().is_some_and(|own| own.cluster_id.is_some());
    let mut asked = endpoint.ask_in_turn(ask, has_joined);
    for node in asked.iter_mut().rev() {
        if let Some(status) = node.status.take() {
            return Ok((node.clone(), status));
        }
    }
    let mut failures = asked.iter().filter_map(|node| node.failure.as_ref());
    let rejection = failures.find(|failure| failure.kind != FailureKind::Unreachable);
    Err(rejection.cloned().unwrap_or_else(|| unreachable(&asked)))
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

fn usage(problem: String) -> Failure {
    FailureKind::Usage.with(problem)
}

fn unreachable(nodes: &[Node]) -> Failure {
    let causes = nodes.iter().filter_map(|node| Some(&*node.failure.as_ref()?.message));
    FailureKind::Unreachable.with(format!(
        "no node is reachable: {}; if nodes run at other addresses, list them in --url or \
         QUORATE_URL, as in redis://HOST:PORT,HOST:PORT; otherwise check these nodes and the network",
        Vec::from_iter(causes).join("; ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_console::status_page::MemberStatus;

    fn status(node: u16, cluster: &str, members: u16) -> Option<StatusPage> {
        let nodes = (1..=members).map(|id| MemberStatus { id, ..Default::default() }).collect();
        Some(StatusPage { node, cluster: cluster.into(), nodes, ..Default::default() })
    }

    #[test]
    fn first_id_of_the_seed_is_kept() {
        // The fake node is both the seed and the member.
        let mut ids = [None, Some("own"), Some("own")].into_iter();
        let mut answer = |_, _: &[Vec<u8>]| {
            let cluster_id = ids.next().unwrap_or(Some("foreign")).map(Into::into);
            let json = serde_json::to_string(&StatusPage { cluster_id, ..Default::default() });
            json.ok().map(|json| format!("${}\r\n{json}\r\n", json.len()).into())
        };
        let [forming, formed, replaced] = crate::admin::fake::cluster(&mut answer, |cluster| {
            let seed = cluster.nodes[0].clone();
            let expected = Arc::new(ExpectedCluster { seed: seed.clone(), id: OnceLock::new() });
            let member = Node { expected: Some(expected), ..seed };
            [(); 3].map(|()| member.link().err())
        });
        assert!(forming.is_some_and(|error| error.message.contains("has not joined")));
        assert_eq!(formed, None);
        assert!(replaced.is_some_and(|error| error.message.contains("not a member")));
    }

    #[test]
    fn minority_of_foreign_nodes_counts_as_down() {
        let ports = |names: [&str; 3]| {
            let members = 3;
            let node = |(id, name): (u16, &str)| {
                let status = status(id, name, members);
                Node { id, client: 7000 + id, status, ..Node::default() }
            };
            let nodes = (1..).zip(names).map(node).collect();
            let mut cluster = Cluster { name: "shop".into(), nodes, connect: None };
            cluster.exclude_foreign_nodes(false).ok()?;
            Some(cluster.nodes.iter().map(|node| node.client).collect::<Vec<_>>())
        };
        assert_eq!(ports(["shop", "test", "shop"]), Some(vec![7001, 0, 7003]));
        assert_eq!(ports(["shop", "test", "test"]), None);
    }

    #[test]
    fn node_of_another_cluster_is_rejected() {
        let check = |id: u16, name: &str, members: u16| {
            let status = status(id, name, members);
            let node = Node { id: 1, status, ..Node::default() };
            Cluster { name: "shop".into(), nodes: vec![node.clone()], connect: None }
                .check_identity(&node, false)
        };
        assert_eq!(check(1, "shop", 1), Ok(()));
        assert!(check(2, "shop", 1).is_err());
        assert!(check(1, "test", 1).is_err());
        assert!(check(1, "shop", 2).is_err());
    }
}
