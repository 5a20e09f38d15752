//! `--role admin`: cluster status and operator actions.
//!
//! The tool reads status over HTTP (`/status`). It changes a running cluster by sending commands,
//! such as `CLUSTER RECONFIGURE`, to the client port. A few subcommands, such as `recover`, work on
//! files instead.

mod apply;
mod archive;
mod availability;
mod backup;
mod capacity;
mod compare;
mod copy;
mod export;
#[cfg(test)]
mod fake;
mod fence;
mod follow;
mod functions;
mod import;
mod load;
mod membership;
mod partitions;
pub mod progress;
mod report;
mod restore;
mod retry;
mod roles;
mod selection;
mod settings;
mod source;
mod status;
mod tables;
mod upgrade;
mod users;
mod verify;
mod writer;

use super::client::link::Link;
use super::login::{Login, client_port};
use super::output;
use archive::{Location, MomentChoice};
use base64::prelude::{BASE64_STANDARD, Engine};
use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
use quorate_base::ids::TABLES;
use quorate_config::duration::parse_duration;
use quorate_config::{Config, Secret};
use quorate_console::health::numbered;
use quorate_console::status::ReplicaStatus;
use quorate_console::status_page::StatusPage;
use quorate_resp::Value;
use quorate_transport::dial::Dialler;
use quorate_transport::socket::blocking;
use serde_json::Value as Json;
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

/// The timeout for HTTP requests to a node.
const HTTP_TIMEOUT: Duration = Duration::from_secs(3);

/// The maximum size of a `/status` response, in bytes. A longer one is truncated and fails to
/// parse.
const STATUS_BYTES_MAX: u64 = 64 << 20;

/// The number of status polls before a leader transfer is reported as failed.
/// `TRANSFER_POLL_INTERVAL` is the interval between them.
const TRANSFER_POLLS_MAX: u32 = 100;
const TRANSFER_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The number of HTTP ports probed to find a local cluster.
const LOCAL_NODES: u16 = 9;

/// Show cluster status, add or remove nodes, and back up or restore data
#[derive(Debug, Parser)]
#[command(name = "quorate --role admin", disable_version_flag = true)]
struct Admin {
    /// Cluster configuration file
    #[arg(long, default_value = "cluster.yaml", value_name = "FILE", global = true)]
    config: PathBuf,
    /// Base port of a local cluster, instead of a configuration file
    #[arg(long, value_name = "BASE", global = true)]
    port: Option<u16>,
    /// Host of the local cluster, with --port
    #[arg(long, default_value = "127.0.0.1", global = true)]
    host: String,
    #[command(subcommand)]
    verb: AdminCommand,
    #[command(flatten)]
    login: Login,
    /// File containing the HTTP token, as an alternative to a user or a certificate
    #[arg(long, value_name = "FILE", global = true)]
    token_file: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum AdminCommand {
    /// Show the cluster's health, nodes and tables; exits with 1 unless the cluster is healthy
    Status {
        /// Print the health and the /status of every node as JSON
        #[arg(long)]
        json: bool,
        /// List all partitions, not only those with a problem
        #[arg(long, conflicts_with_all = ["json", "verify"])]
        partitions: bool,
        /// Check that the replicas of each partition match, by comparing digests taken at the same
        /// log position
        #[arg(long, conflicts_with = "json")]
        verify: bool,
    },
    /// Make a node the leader of a partition, until that node restarts
    TransferLeader {
        /// Partition number
        partition: u32,
        /// ID of the new leader, which must have a replica of the partition
        node: u16,
    },
    /// Make the cluster's nodes, zones and tables match a configuration file
    Apply(apply::ApplyOptions),
    /// Move everything off nodes, and remove them from the cluster
    Decommission(membership::DecommissionOptions),
    /// Move leaders and clients off a node, before maintenance
    Drain {
        /// ID of the node
        node: u16,
        /// Drain the node even if stopping it would make partitions unavailable
        #[arg(long)]
        force: bool,
    },
    /// Return a drained node to service, or cancel its decommission
    Undrain {
        /// ID of the node
        node: u16,
    },
    /// Pause, resume, cancel, limit or wait for the moves of replicas between nodes
    Moves {
        #[command(subcommand)]
        command: membership::MovesCommand,
    },
    /// List, split or merge partitions, or pause the automatic splits and merges
    Partitions {
        #[command(subcommand)]
        command: Option<partitions::PartitionsCommand>,
    },
    /// Show the versions of the nodes, or finalize a rolling upgrade
    Upgrade {
        #[command(subcommand)]
        command: upgrade::UpgradeCommand,
    },
    /// Snapshot all partitions on all nodes, so that older log entries can be discarded
    Snapshot,
    /// Write a point-in-time backup of all tables to an empty directory or to object storage
    Backup {
        #[command(flatten)]
        location: Location,
        /// Leave out these tables; their partitions may then be unavailable
        #[arg(long, value_name = "N,N", value_delimiter = ',', value_parser = clap::value_parser!(u8).range(..TABLES as i64))]
        skip_tables: Vec<u8>,
        /// Give up after this long without progress
        #[arg(long, default_value = "60s", value_name = "TIME", value_parser = parse_duration)]
        timeout: Duration,
    },
    /// Write one moment of the whole cluster as an RDB file for Redis or Valkey
    Export(export::ExportArgs),
    /// Copy a live Redis or Valkey server, and apply its writes until the cut-over
    Follow(follow::FollowOptions),
    /// Pause writes at a followed server, wait for lag zero, and stop the follower
    Cutover(follow::cutover::CutoverOptions),
    /// Force a stopped node to continue alone in partitions that have permanently lost their quorum
    Recover {
        /// ID of the surviving node; it must be stopped, with its data directory on this machine
        #[arg(long, value_name = "ID")]
        node: u16,
        /// IDs of the nodes whose data is permanently lost
        #[arg(long, value_name = "ID,ID", required = true, value_delimiter = ',')]
        lost: Vec<u16>,
        /// Perform the recovery; without this option, only print the plan and the possible data
        /// loss
        #[arg(long)]
        accept_loss: bool,
    },
    /// Check that a backup or an archive is complete and undamaged, without a cluster
    VerifyBackup {
        #[command(flatten)]
        location: Location,
        #[command(flatten)]
        choice: MomentChoice,
    },
    /// List the times that an archive can restore, with landmarks such as FLUSHALL
    History {
        #[command(flatten)]
        location: Location,
        /// Most landmarks and gaps to list
        #[arg(long, default_value_t = 50)]
        count: usize,
    },
    /// Compare the cluster with a Redis or Valkey server; exits with 1 if they differ, and with 2
    /// if the comparison fails
    Compare(compare::CompareOptions),
    /// Restore a backup, or any moment of an archive, into a cluster of any size
    Restore(restore::RestoreArgs),
    /// Make a standby the primary, and state which writes may be lost
    Promote(roles::PromoteArgs),
    /// Make the primary a standby, once all of its writes are in the archive
    Demote(roles::DemoteArgs),
    /// Load RDB files of Redis or Valkey into the cluster
    Import(import::Import),
    /// Copy a running Redis or Valkey with SCAN and DUMP; exact only if its writers are stopped
    Copy(copy::CopyArgs),
}

impl Admin {
    /// Returns the path of the configuration file.
    fn file(&self) -> &Path {
        match &self.verb {
            AdminCommand::Apply(apply::ApplyOptions { file: Some(file), .. }) => file,
            _ => &self.config,
        }
    }
}

/// Returns the parser of an argument that names a local file. It rejects a URL, which would
/// otherwise be a relative path: an export to `s3://bucket` would silently stay on this machine.
fn local_path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| match path.to_string_lossy().split_once(":/") {
        Some((scheme, _)) if !scheme.contains('/') => {
            Err("URLs and remote paths are not supported: use a local path, and copy the files yourself")
        }
        _ => Ok(path),
    })
}

/// Returns the role's command-line definition.
pub fn command() -> clap::Command {
    Admin::command()
}

/// The implementation of `admin recover`. It needs the node's own recovery code, so the binary
/// supplies it.
pub type Recover =
    fn(config: &Path, node: u16, lost: &[u16], accept_loss: bool) -> Result<(), String>;

/// Runs the selected subcommand and returns the exit code.
pub fn run(matches: &ArgMatches, recover: Recover) -> ExitCode {
    let admin = match Admin::from_arg_matches(matches) {
        Ok(admin) => admin,
        Err(error) => error.exit(),
    };
    let (outcome, failure) = match &admin.verb {
        AdminCommand::Compare(options) => {
            let outcome = Cluster::find_or_standalone(&admin)
                .and_then(|cluster| compare::run(&cluster, options));
            (outcome, ExitCode::from(compare::FAILED))
        }
        _ => (serve(&admin, recover).map(|()| ExitCode::SUCCESS), ExitCode::FAILURE),
    };
    outcome.unwrap_or_else(|problem| {
        output::print_error(&problem);
        failure
    })
}

fn serve(admin: &Admin, recover: Recover) -> Result<(), String> {
    if let AdminCommand::Recover { node, lost, accept_loss } = &admin.verb {
        return recover(&admin.config, *node, lost, *accept_loss);
    }
    if let AdminCommand::Import(import) = &admin.verb {
        return import.run(Cluster::find_or_standalone(admin));
    }
    if let AdminCommand::Copy(args) = &admin.verb {
        return copy::run(&Cluster::find_or_standalone(admin)?, args);
    }
    match &admin.verb {
        AdminCommand::VerifyBackup { location, choice } => {
            return restore::verify(location, choice);
        }
        AdminCommand::History { location, count } => return location.open()?.show_history(*count),
        AdminCommand::Export(args) => {
            return export::run(|| Cluster::find_or_standalone(admin), args);
        }
        AdminCommand::Restore(args) => {
            return args.verify()?.restore(&Cluster::find_or_standalone(admin)?, args);
        }
        _ => {}
    }
    let cluster = match &admin.verb {
        AdminCommand::Follow(_)
        | AdminCommand::Cutover(_)
        | AdminCommand::Promote(_)
        | AdminCommand::Demote(_) => Cluster::find_or_standalone(admin)?,
        _ => Cluster::find(admin)?,
    };

    match &admin.verb {
        AdminCommand::Status { verify: true, .. } => verify::compare(cluster),
        AdminCommand::Status { json, partitions, .. } => {
            status::status(cluster, *json, *partitions)
        }
        AdminCommand::TransferLeader { partition, node } => transfer(&cluster, *partition, *node),
        AdminCommand::Apply(options) => {
            let config = Config::load(admin.file()).map_err(|error| error.to_string())?;
            apply::run(cluster, &config, options)
        }
        AdminCommand::Decommission(options) => membership::decommission(cluster, options),
        AdminCommand::Drain { node, force } => membership::drain(cluster, *node, *force),
        AdminCommand::Undrain { node } => membership::undrain(&cluster, *node),
        AdminCommand::Partitions { command } => partitions::run(cluster, command.clone()),
        AdminCommand::Moves { command } => membership::moves(cluster, command),
        AdminCommand::Upgrade { command } => upgrade::run(cluster, command),
        AdminCommand::Snapshot => snapshot(&cluster),
        AdminCommand::Promote(args) => {
            roles::promote(cluster, args, admin.port.is_none().then(|| admin.file()))
        }
        AdminCommand::Demote(args) => roles::demote(cluster, args),
        AdminCommand::Follow(options) => follow::run(cluster, options),
        AdminCommand::Cutover(options) => follow::cutover::run(&cluster, options),
        // Handled earlier, because they may contact no node or have their own exit codes.
        AdminCommand::Recover { .. }
        | AdminCommand::VerifyBackup { .. }
        | AdminCommand::History { .. }
        | AdminCommand::Export(_)
        | AdminCommand::Restore(_)
        | AdminCommand::Import(_)
        | AdminCommand::Copy(_)
        | AdminCommand::Compare(_) => Ok(()),
        AdminCommand::Backup { location, skip_tables, timeout } => {
            backup::take(&cluster, location, skip_tables, *timeout)
        }
    }
}

/// A node's addresses, the credentials for connecting to it, and its most recent status.
#[derive(Clone, Default)]
struct Node {
    id: u16,
    host: String,
    client: u16,
    http: u16,
    /// The dialler for the client port. `http_dialler` is the dialler for the HTTP port.
    dialler: Dialler,
    http_dialler: Dialler,
    /// The complete `authorization` header line for `/status` requests, or an empty string if there
    /// is no token or password.
    authorization: String,
    /// Requests that must succeed on each new connection of a retrying client before it is used.
    greeting: Vec<retry::Request>,
    status: Option<StatusPage>,
    /// The error message, if the node is reachable but rejected the status request.
    refusal: Option<String>,
    /// The address and the cause, if the node could not be reached.
    failure: Option<String>,
}

impl Node {
    /// Returns a template node that has credentials but no address.
    fn with_credentials(admin: &Admin, login: &Login) -> Result<Node, String> {
        let dialler = login.dialler()?;
        let token = admin.token_file.clone().map(|file| Secret::File(file).read()).transpose();
        let authorization = match (token.map_err(|error| error.to_string())?, &dialler.login) {
            (Some(token), _) => {
                format!("authorization: Bearer {}\r\n", String::from_utf8_lossy(&token))
            }
            (None, Some((user, password))) => {
                let pair = BASE64_STANDARD.encode([user.as_bytes(), b":", password].concat());
                format!("authorization: Basic {pair}\r\n")
            }
            (None, None) => String::new(),
        };
        Ok(Node { http_dialler: dialler.clone(), dialler, authorization, ..Node::default() })
    }

    fn refresh_status(&mut self) {
        self.failure = None;
        (self.status, self.refusal) = match fetch_status(self) {
            Ok(status) => (Some(status), None),
            Err(error) if error.kind() == std::io::ErrorKind::Other => {
                let options = "authenticate with --user and --password-file, or --token-file; \
                     the cluster's file must declare `users` or `http_token`; for HTTPS, add --tls and \
                     --cacert";
                (None, Some(format!("{}:{}: {error}; {options}", self.host, self.http)))
            }
            Err(error) => {
                self.failure = Some(format!("{}:{}: {error}", self.host, self.http));
                (None, None)
            }
        };
    }

    fn replicas(&self) -> impl Iterator<Item = &ReplicaStatus> {
        self.status.iter().flat_map(|status| &status.own.replicas)
    }

    fn link(&self) -> Result<Link, String> {
        let mut link = Link::new(self.host.clone(), self.client, self.dialler.clone());
        link.connect().map_err(|error| error.to_string())?;
        Ok(link)
    }
}

/// A cluster's name and nodes. Nodes that did not respond have no status.
struct Cluster {
    name: String,
    nodes: Vec<Node>,
    /// The function that gives a member of the cluster map its credentials.
    connect: Option<Connect>,
}

type Connect = Box<dyn Fn(&quorate_config::Node) -> Node + Send + Sync>;

impl Cluster {
    fn find(admin: &Admin) -> Result<Cluster, String> {
        let mut cluster = match admin.port {
            Some(base) => {
                Cluster::local(&admin.host, base, &Node::with_credentials(admin, &admin.login)?)?
            }
            None => Cluster::from_config(admin)?,
        };
        cluster.refresh_statuses();
        cluster.exclude_foreign_nodes(matches!(admin.verb, AdminCommand::Apply { .. }))?;
        cluster.follow_map();
        match cluster.nodes.iter().any(|node| node.status.is_some()) {
            true => {
                cluster
                    .nodes
                    .iter()
                    .filter_map(|node| node.refusal.as_deref())
                    .for_each(super::output::eprint_line);
                Ok(cluster)
            }
            false => {
                let Cluster { name, nodes, .. } = &cluster;
                Err(nodes.iter().find_map(|node| node.refusal.clone()).unwrap_or_else(|| {
                    let failures: Vec<_> =
                        nodes.iter().filter_map(|node| node.failure.as_deref()).collect();
                    format!(
                        "no node of cluster '{name}' is reachable over HTTP: {}; check that the nodes \
                         run, and that a standalone server has --http-port",
                        failures.join("; ")
                    )
                }))
            }
        }
    }

    /// Treats the nodes that fail [`Cluster::check_identity`] as down. Fails unless they are a
    /// minority of the responding nodes, because the file then describes another cluster.
    fn exclude_foreign_nodes(&mut self, is_applying: bool) -> Result<(), String> {
        let checks: Vec<_> =
            self.nodes.iter().map(|node| self.check_identity(node, is_applying)).collect();
        let responding = self.nodes.iter().filter(|node| node.status.is_some()).count();
        let is_minority = 2 * checks.iter().filter(|check| check.is_err()).count() < responding;
        for (node, check) in self.nodes.iter_mut().zip(checks) {
            let Err(problem) = check else { continue };
            if !is_minority {
                return Err(problem);
            }
            output::eprint_line(&format!("warning: {problem}"));
            // No later request may reach that process.
            (node.status, node.client, node.http) = (None, 0, 0);
        }
        Ok(())
    }

    /// Checks that the responding process is the expected node, and has the same list of nodes.
    /// Otherwise a command could describe or overwrite another cluster. The lists may differ if the
    /// file is being applied, or the cluster has changed since it was formed.
    fn check_identity(&self, node: &Node, is_applying: bool) -> Result<(), String> {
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
        let Node { host, http, .. } = node;
        Err(format!("{host}:{http} is {found}, not {expected}: check the configuration file"))
    }

    /// Makes the list of nodes match the cluster map, which may be newer than the file. A node that
    /// has not responded is queried again if the map has another address for it.
    fn follow_map(&mut self) {
        let (Some(map), Some(connect)) = (self.map(), &self.connect) else { return };
        let mut listed = std::mem::take(&mut self.nodes);
        let entry = |member: &quorate_config::Node| {
            let known = listed.extract_if(.., |node| node.id == member.id.0).next();
            let node = connect(member);
            // A foreign process was excluded by clearing its ports.
            let is_final = |known: &Node| {
                known.status.is_some()
                    || known.http == 0
                    || (&known.host, known.http) == (&node.host, node.http)
            };
            known.filter(is_final).map_or((node, true), |known| (known, false))
        };
        let mut nodes: Vec<_> =
            map.members.values().map(|member| &member.node).map(entry).collect();
        let unqueried = nodes.iter_mut().filter_map(|(node, is_new)| is_new.then_some(node));
        blocking::for_each_at_once(unqueried, Node::refresh_status);
        self.nodes = nodes.into_iter().map(|(node, _)| node).collect();
    }

    fn statuses(&self) -> impl Iterator<Item = &StatusPage> {
        self.nodes.iter().filter_map(|node| node.status.as_ref())
    }

    /// Queries all nodes at once, so that a frozen node does not delay the reports of the others.
    fn refresh_statuses(&mut self) {
        blocking::for_each_at_once(&mut self.nodes, Node::refresh_status);
    }

    /// Finds a cluster, or a standalone server whose client port is `--port`. The status of such a
    /// server describes only its tables, so only commands that need no more can use it.
    fn find_or_standalone(admin: &Admin) -> Result<Cluster, String> {
        let standalone = |client| {
            let any = Node::with_credentials(admin, &admin.login).ok()?;
            let node = Node { id: 1, host: admin.host.clone(), client, ..any };
            let link = Link::new(node.host.clone(), client, node.dialler.clone());
            let mut link = link.with_timeout(HTTP_TIMEOUT);
            link.connect().ok()?;
            let Value::Bulk(info) = call(&mut link, &["INFO", "server"]).ok()? else { return None };
            // This also rules out a Redis server, which may be the source of the data.
            let is_alone = String::from_utf8_lossy(&info).contains("quorate_nodes:1\r");
            let status = Some(is_alone.then(|| tables::probe(&mut link))?.ok()?);
            Some(Cluster {
                name: "standalone".into(),
                nodes: vec![Node { status, ..node }],
                connect: None,
            })
        };
        match admin.port.and_then(standalone) {
            Some(cluster) => Ok(cluster),
            None => Cluster::find(admin),
        }
    }

    fn from_config(admin: &Admin) -> Result<Cluster, String> {
        let config = Config::load(admin.file()).map_err(|error| {
            format!("{error}; pass --config FILE, or --port BASE for a local cluster")
        })?;
        let any = Node::with_credentials(admin, &admin.login.with_cluster_ca(&config))?;
        let (name, listed, wants_tls) =
            (config.cluster().to_owned(), config.nodes().to_vec(), admin.login.wants_tls());
        let node = move |node: &quorate_config::Node| {
            let (client, speaks_tls) = client_port(&config, node);
            let mut node = Node {
                id: node.id.0,
                host: node.host.clone(),
                client,
                http: node.http,
                ..any.clone()
            };
            // With --tls, never use plaintext, regardless of the configuration file.
            if let Some(tls) = config.security.tls.as_ref().filter(|_| !wants_tls) {
                node.dialler.tls.take_if(|_| !speaks_tls);
                node.http_dialler.tls.take_if(|_| !tls.http);
            }
            node
        };
        Ok(Cluster {
            name,
            nodes: listed.iter().map(&node).collect(),
            connect: Some(Box::new(node)),
        })
    }

    /// Finds a local cluster by probing HTTP ports. The first node that responds supplies the list
    /// of nodes.
    fn local(host: &str, base: u16, any: &Node) -> Result<Cluster, String> {
        let mut ports = (1..=LOCAL_NODES).filter_map(|node| base.checked_add(200 + node));
        let found = ports.find_map(|http| {
            let mut node = Node { host: host.to_owned(), http, ..any.clone() };
            node.refresh_status();
            node.status.map(Ok).or(node.refusal.map(Err))
        });
        let Some(status) = found.transpose()? else {
            let first = u32::from(base) + 201;
            return Err(match base.checked_add(200 + LOCAL_NODES) {
                Some(last) => format!(
                    "no node is reachable over HTTP at {host}, ports {first} to {last}: start the \
                     cluster, or check --host and --port"
                ),
                None => format!(
                    "--port {base} is too high: the HTTP ports, starting at {first}, \
                     would exceed 65535"
                ),
            });
        };
        let map = status.map.ok_or("the node reports no cluster map: upgrade it")?;
        let any = any.clone();
        let node = move |node: &quorate_config::Node| Node {
            id: node.id.0,
            host: node.host.clone(),
            client: node.tls_client.filter(|_| any.dialler.tls.is_some()).unwrap_or(node.client),
            http: node.http,
            ..any.clone()
        };
        let name = status.cluster;
        let nodes = map.members.values().map(|member| node(&member.node)).collect();
        Ok(Cluster { name, nodes, connect: Some(Box::new(node)) })
    }

    /// Sends a command to each node that has returned a status, and returns each node's ID with its
    /// integer reply. Stops at the first connection error or other reply.
    fn call_all(&self, args: &[&str]) -> Result<Vec<(u16, i64)>, String> {
        let mut replies = Vec::new();
        for node in self.nodes.iter().filter(|node| node.status.is_some()) {
            match call(&mut node.link()?, args)? {
                Value::Int(number) => replies.push((node.id, number)),
                other => return Err(format!("node {}: {}", node.id, unexpected_reply(&other))),
            }
        }
        Ok(replies)
    }

    /// Returns the leader of a partition: the node that claims leadership in the highest term.
    fn leader(&self, partition: u32) -> Option<u16> {
        let replicas = self.nodes.iter().filter_map(|node| {
            Some((node.replicas().find(|one| one.id == partition && one.leads())?.term, node.id))
        });
        replicas.max().map(|(_, node)| node)
    }
}

/// Sends one command and returns its reply.
fn call(link: &mut Link, args: &[&str]) -> Result<Value, String> {
    let args: Vec<Vec<u8>> = args.iter().map(|arg| arg.as_bytes().to_vec()).collect();
    link.send(&args).and_then(|()| link.receive()).map_err(|error| error.to_string())
}

/// Prints a line of the result to standard output.
fn show(text: &str) -> Result<(), String> {
    output::print_line(text).map_err(|error| format!("{}: {error}", output::WRITE_FAILED))
}

/// Returns the first 100 bytes of a key as text, for use in messages.
fn show_key(key: &[u8]) -> String {
    const SHOWN_MAX: usize = 100;
    String::from_utf8_lossy(&key[..key.len().min(SHOWN_MAX)]).into_owned()
}

fn unexpected_reply(value: &Value) -> String {
    match value {
        Value::Error(error) | Value::Simple(error) => error.clone(),
        _ => "unexpected reply type".into(),
    }
}

/// Checks that a node can lead a partition, so that an impossible transfer fails immediately.
fn check_transfer(cluster: &Cluster, partition: u32, node: u16) -> Result<(), String> {
    let ids = |ids: &mut dyn Iterator<Item = u64>| -> String {
        ids.map(|id| id.to_string()).collect::<Vec<_>>().join(", ")
    };
    let Some(named) = cluster.nodes.iter().find(|one| one.id == node) else {
        let known = ids(&mut cluster.nodes.iter().map(|one| one.id.into()));
        return Err(format!("unknown node {node}: the nodes are {known}"));
    };
    let holders = |id: u64| cluster.nodes.iter().filter(move |one| held(one).any(|one| one == id));
    let partition = u64::from(partition);
    if holders(partition).next().is_none() {
        let last = cluster.nodes.iter().flat_map(held).max().unwrap_or_default();
        return Err(match partition > last {
            true => format!("unknown partition {partition}: the highest is {last}"),
            false => format!("no reachable node has a replica of partition {partition}"),
        });
    }
    if named.status.is_none() {
        return Err(format!("node {node} is unreachable over HTTP: choose another node"));
    }
    if !holders(partition).any(|one| one.id == node) {
        let holders = ids(&mut holders(partition).map(|one| one.id.into()));
        return Err(format!(
            "node {node} has no replica of partition {partition}: the nodes with one are {holders}"
        ));
    }
    Ok(())
}

/// Returns the partitions of which `node` has a replica, according to its status.
fn held(node: &Node) -> impl Iterator<Item = u64> {
    node.replicas().map(|one| one.id.into())
}

fn transfer(cluster: &Cluster, partition: u32, node: u16) -> Result<(), String> {
    check_transfer(cluster, partition, node)?;
    let before = cluster.leader(partition);
    let args = ["CLUSTER", "TRANSFER", &partition.to_string(), &node.to_string()];
    // Every node must learn the preferred leader, although only the current leader transfers.
    cluster.call_all(&args)?;
    let Some(new) = cluster.nodes.iter().find(|one| one.id == node) else {
        return Err(format!("unknown node {node}"));
    };
    let mut after = Cluster { name: cluster.name.clone(), nodes: vec![new.clone()], connect: None };
    for _ in 0..TRANSFER_POLLS_MAX {
        after.nodes.iter_mut().for_each(Node::refresh_status);
        if after.leader(partition) == Some(node) {
            let was = match before {
                Some(before) if before != node => format!(" (previously node {before})"),
                _ => String::new(),
            };
            let text = format!("node {node} leads partition {partition}{was}");
            return show(&text);
        }
        blocking::sleep(TRANSFER_POLL_INTERVAL);
    }
    Err(format!("node {node} does not lead partition {partition} yet: check `admin status`"))
}

fn snapshot(cluster: &Cluster) -> Result<(), String> {
    let mut lines = Vec::new();
    for (node, count) in cluster.call_all(&["CLUSTER", "SNAPSHOT"])? {
        lines.push(format!("node {node} is taking snapshots of {count} partitions"));
    }
    show(&lines.join("\n"))
}

/// Fetches a node's `/status`.
fn fetch_status(node: &Node) -> std::io::Result<StatusPage> {
    let Node { host, authorization, .. } = node;
    let mut stream = node.http_dialler.connect(host, node.http, HTTP_TIMEOUT)?;
    let request =
        format!("GET /status HTTP/1.1\r\nhost: {host}\r\n{authorization}connection: close\r\n\r\n");
    stream.write_all(request.as_bytes())?;
    stream.flush()?;
    let mut response = String::new();
    stream.take(STATUS_BYTES_MAX).read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").ok_or(std::io::ErrorKind::InvalidData)?;

    match head.split(' ').nth(1) {
        Some("200") => Ok(StatusPage::parse(body)?),
        Some("400" | "401" | "403") => {
            let body: Json = serde_json::from_str(body)?;
            Err(std::io::Error::other(body["error"].as_str().unwrap_or("refused")))
        }
        _ => Err(std::io::ErrorKind::InvalidData.into()),
    }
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
    fn url_is_not_taken_for_a_path() {
        let parses = |verb, path| command().try_get_matches_from(["admin", verb, path]).is_ok();
        for verb in ["export", "import"] {
            assert!(!parses(verb, "s3://bucket/x") && parses(verb, "./s3://bucket/x"), "{verb}");
        }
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
