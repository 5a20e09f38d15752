//! `--role admin`: cluster status and operator actions.
//!
//! The tool is a client of every node. It reads their `CLUSTER STATUS`, and changes the cluster with
//! commands such as `CLUSTER RECONFIGURE`. A few subcommands, such as `recover`, work on files
//! instead.

mod apply;
mod archive;
mod audit;
mod availability;
mod backup;
mod capacity;
mod compare;
mod copy;
mod dialogue;
mod discovery;
mod divergence;
mod export;
#[cfg(test)]
mod fake;
mod fence;
mod follow;
mod functions;
mod import;
mod indexes;
mod load;
mod membership;
mod merge;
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

pub use discovery::{NodeSurvey, survey};

use super::link::Link;
use super::login::Login;
use super::output::{Failure, FailureKind};
use archive::{Location, MomentChoice};
use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
use dialogue::{confirm, set_field, show};
use quorate_base::ids::TABLES;
use quorate_config::Config;
use quorate_config::duration::parse_duration;
use quorate_console::status::ReplicaStatus;
use quorate_console::status_page::StatusPage;
use quorate_resp::Value;
use quorate_transport::dial::Dialler;
use quorate_transport::socket::blocking;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

/// The number of status polls before a leader transfer is reported as failed.
/// `TRANSFER_POLL_INTERVAL` is the interval between them.
const TRANSFER_POLLS_MAX: u32 = 100;
const TRANSFER_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Show cluster status, add or remove nodes, and back up or restore data
#[derive(Debug, Parser)]
#[command(name = "quorate admin", disable_version_flag = true)]
struct Admin {
    /// Cluster configuration file, which lists the nodes unless --url is given
    #[arg(long, value_name = "FILE", global = true)]
    config: Option<PathBuf>,
    /// Print the result or the error as one JSON object
    #[arg(long, global = true)]
    json: bool,
    /// Skip the confirmation of destructive or irreversible steps
    #[arg(long, short, global = true)]
    yes: bool,
    #[command(subcommand)]
    verb: AdminCommand,
    #[command(flatten)]
    login: Login,
}

#[derive(Debug, Subcommand)]
enum AdminCommand {
    /// Show the cluster's health, nodes and tables; exits with 3 unless the cluster is healthy
    Status {
        /// List all partitions, not only those with a problem
        #[arg(long, conflicts_with = "verify")]
        partitions: bool,
        /// Compare the replicas of each partition now; exits with 6 if they differ
        #[arg(long)]
        verify: bool,
    },
    /// List the partitions whose replicas differ, with their keys, or choose the version to keep
    Divergence(divergence::DivergenceOptions),
    /// List the audit records of changes, exports and refused requests
    Audit(audit::AuditOptions),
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
    /// Compare the cluster with a Redis or Valkey server; exits with 6 if they differ
    Compare(compare::CompareOptions),
    /// Restore a backup, or any moment of an archive, into a cluster of any size
    Restore(restore::RestoreArgs),
    /// Make a standby the primary, and state which writes may be lost; also abandons a migration
    Promote(roles::PromoteArgs),
    /// Make the primary a standby, once all of its writes are in the archive
    Demote(roles::DemoteArgs),
    /// Let the primary begin a new archive, after the old one was lost or archive.url has changed
    NewArchive {
        /// Stop waiting for the first restorable moment after this long
        #[arg(long, default_value = "60s", value_name = "TIME", value_parser = parse_duration)]
        timeout: Duration,
    },
    /// Load RDB files of Redis or Valkey into the cluster
    Import(import::Import),
    /// Copy a running Redis or Valkey with SCAN and DUMP; exact only if its writers are stopped
    Copy(copy::CopyArgs),
}

impl Admin {
    /// Returns the configuration file, for a subcommand that needs one.
    fn file(&self) -> &Path {
        match &self.verb {
            AdminCommand::Apply(apply::ApplyOptions { file: Some(file), .. }) => file,
            _ => self.config.as_deref().unwrap_or(Path::new("cluster.yaml")),
        }
    }

    /// Finds the cluster. A file that merely lies in the working directory is not used, except by
    /// `apply`: it may describe another cluster than the operator has in mind.
    fn cluster(&self) -> Result<Cluster, Failure> {
        let is_applying = matches!(self.verb, AdminCommand::Apply(_));
        if self.config.as_deref().is_some_and(|config| config != self.file()) {
            return Err(FailureKind::Usage.with("pass either FILE or --config, but not both"));
        }
        let uses_file = match self.config {
            Some(_) => self.login.url.is_none(),
            None => is_applying && self.login.given_url().is_none(),
        };
        let config = uses_file.then(|| load_config(self.file())).transpose()?;
        let cluster = Cluster::find(&self.login, config, is_applying)?;
        // Other subcommands change little or only a primary, and must work with an outdated URL.
        let is_drastic = matches!(
            self.verb,
            AdminCommand::Promote(_)
                | AdminCommand::Demote(_)
                | AdminCommand::NewArchive { .. }
                | AdminCommand::Decommission(_)
        );
        if (is_drastic || is_applying) && !uses_file {
            cluster.check_all_hosts(&self.login)?;
        }
        if is_applying && !uses_file {
            self.check_file_describes(&cluster)?;
        }
        Ok(cluster)
    }

    /// Keeps a URL that was meant for another cluster from making it receive the file.
    fn check_file_describes(&self, cluster: &Cluster) -> Result<(), Failure> {
        let (file, map) = (load_config(self.file())?, cluster.required_map()?);
        let is_member = |node: &quorate_config::Node| {
            let member = map.members.get(&node.id).map(|member| &member.node);
            member.is_some_and(|member| (&member.host, member.peer) == (&node.host, node.peer))
        };
        let advice = "at QUORATE_URL: unset the variable, or confirm the cluster with --url";
        let problem = if file.cluster() != cluster.name {
            format!("is for cluster '{}', but the URL leads to '{}'", file.cluster(), cluster.name)
        } else if self.login.url.is_some() {
            return Ok(());
        } else if !file.nodes().iter().any(is_member) {
            format!("lists no member of the cluster {advice}")
        } else if cluster.nodes.iter().any(|node| node.client == 0) {
            format!("has addresses that lead to another cluster than the one {advice}")
        } else {
            return Ok(());
        };
        Err(FailureKind::Usage.with(format!("{} {problem}", self.file().display())))
    }
}

fn load_config(file: &Path) -> Result<Config, Failure> {
    Config::load(file).map_err(|error| FailureKind::Usage.with(error))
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
/// supplies it. It passes its report to `show`, and asks through `confirm` before any change.
pub type Recover =
    fn(config: &Path, node: u16, lost: &[u16], accept_loss: bool, Dialogue) -> Result<(), Failure>;

/// The functions through which [`Recover`] talks to the operator.
#[derive(Clone, Copy, Debug)]
pub struct Dialogue {
    /// Prints a part of the result.
    pub show: fn(&str) -> Result<(), Failure>,
    /// Fails unless the operator agrees to the described loss.
    pub confirm: fn(&str) -> Result<(), Failure>,
}

/// Runs the selected subcommand and returns the exit code.
pub fn run(matches: &ArgMatches, recover: Recover) -> ExitCode {
    let admin = match Admin::from_arg_matches(matches) {
        Ok(admin) => admin,
        Err(error) => error.exit(),
    };
    dialogue::begin(admin.json, admin.yes);
    dialogue::finish(serve(&admin, recover))
}

fn serve(admin: &Admin, recover: Recover) -> Result<(), Failure> {
    let cluster = || admin.cluster();
    match &admin.verb {
        AdminCommand::Status { verify: true, .. } => verify::compare(cluster()?),
        AdminCommand::Divergence(options) => divergence::run(cluster()?, options),
        AdminCommand::Status { partitions, .. } => status::status(cluster()?, *partitions),
        AdminCommand::Audit(options) => audit::run(cluster, options),
        AdminCommand::TransferLeader { partition, node } => {
            transfer(&cluster()?, *partition, *node)
        }
        AdminCommand::Apply(options) => {
            let config = load_config(admin.file())?;
            apply::run(cluster()?, &config, options)
        }
        AdminCommand::Decommission(options) => membership::decommission(cluster()?, options),
        AdminCommand::Drain { node, force } => membership::drain(cluster()?, *node, *force),
        AdminCommand::Undrain { node } => membership::undrain(&cluster()?, *node),
        AdminCommand::Moves { command } => membership::moves(cluster()?, command),
        AdminCommand::Partitions { command } => partitions::run(cluster()?, command.clone()),
        AdminCommand::Upgrade { command } => upgrade::run(cluster()?, command),
        AdminCommand::Snapshot => snapshot(&cluster()?),
        AdminCommand::Backup { location, skip_tables, timeout } => {
            backup::take(&cluster()?, location, skip_tables, *timeout)
        }
        AdminCommand::Export(args) => {
            export::run(args.needs_cluster().then(cluster).transpose()?, args)
        }
        AdminCommand::Follow(options) => follow::run(cluster()?, options),
        AdminCommand::Cutover(options) => follow::cutover::run(&cluster()?, options),
        AdminCommand::Recover { node, lost, accept_loss } => {
            recover(admin.file(), *node, lost, *accept_loss, Dialogue { show, confirm })
        }
        AdminCommand::VerifyBackup { location, choice } => restore::verify(location, choice),
        AdminCommand::History { location, count } => location.open()?.show_history(*count),
        AdminCommand::Compare(options) => compare::run(&cluster()?, options),
        AdminCommand::Restore(args) => args.verify()?.restore(&cluster()?, args),
        AdminCommand::Promote(args) => {
            roles::promote(cluster()?, args, admin.config.as_deref(), follow::abandon)
        }
        AdminCommand::Demote(args) => roles::demote(cluster()?, args),
        AdminCommand::NewArchive { timeout } => roles::new_archive(cluster()?, *timeout),
        AdminCommand::Import(import) => import.run(cluster()),
        AdminCommand::Copy(args) => copy::run(&cluster()?, args),
    }
}

/// A node's address, the credentials for connecting to it, and its most recent status.
#[derive(Clone, Default)]
struct Node {
    id: u16,
    host: String,
    client: u16,
    dialler: Dialler,
    /// Requests that must succeed on each new connection of a retrying client before it is used.
    greeting: Vec<retry::Request>,
    /// The cluster to which the process at this address must belong, if a URL has named it.
    expected: Option<Arc<discovery::ExpectedCluster>>,
    status: Option<StatusPage>,
    /// The reason why there is no status.
    failure: Option<Failure>,
}

impl Node {
    fn replicas(&self) -> impl Iterator<Item = &ReplicaStatus> {
        self.status.iter().flat_map(|status| &status.own.replicas)
    }

    fn link(&self) -> Result<Link, Failure> {
        self.open(Link::new(self.host.clone(), self.client, self.dialler.clone()))
    }

    /// Returns the error, if the node is reachable but has rejected the request for its status.
    fn refusal(&self) -> Option<&Failure> {
        self.failure.as_ref().filter(|failure| failure.kind == FailureKind::Refused)
    }
}

/// A cluster's name and nodes. Nodes that did not respond have no status.
struct Cluster {
    name: String,
    nodes: Vec<Node>,
    /// The function that gives a member of the cluster map its address and credentials.
    connect: Option<Connect>,
}

type Connect = Box<dyn Fn(&quorate_config::Node) -> Node + Send + Sync>;

impl Cluster {
    fn statuses(&self) -> impl Iterator<Item = &StatusPage> {
        self.nodes.iter().filter_map(|node| node.status.as_ref())
    }

    /// Sends a command to each node that has returned a status, and returns each node's ID with its
    /// integer reply. Stops at the first connection error or other reply.
    fn call_all(&self, args: &[&str]) -> Result<Vec<(u16, i64)>, Failure> {
        let mut replies = Vec::new();
        for node in self.nodes.iter().filter(|node| node.status.is_some()) {
            match call(&mut node.link()?, args)? {
                Value::Int(number) => replies.push((node.id, number)),
                other => return Err(unexpected_reply(&other).about(format!("node {}", node.id))),
            }
        }
        Ok(replies)
    }

    /// Returns, for each partition whose replicas are compared, the replica that has applied the
    /// most entries. It has the latest results.
    fn compared(&self) -> BTreeMap<u32, &ReplicaStatus> {
        let mut all = Vec::from_iter(self.nodes.iter().flat_map(Node::replicas));
        all.sort_by_key(|one| one.applied);
        let mut newest = BTreeMap::from_iter(all.into_iter().map(|one| (one.id, one)));
        newest.retain(|_, one| one.comparison.is_some() && !one.retiring);
        newest
    }

    /// Returns a node that has responded.
    fn responding(&self, id: u16) -> Result<&Node, Failure> {
        let node = self.nodes.iter().find(|node| node.id == id && node.status.is_some());
        let is_member = self.nodes.iter().any(|node| node.id == id);
        let kind = if is_member { FailureKind::Unreachable } else { FailureKind::Failed };
        node.ok_or_else(|| kind.with(format!("node {id} is unreachable, or not a member")))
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
fn call(link: &mut Link, args: &[&str]) -> Result<Value, Failure> {
    let args: Vec<Vec<u8>> = args.iter().map(|arg| arg.as_bytes().to_vec()).collect();
    link.send(&args).and_then(|()| link.receive()).map_err(Failure::from)
}

/// Returns the first 100 bytes of a key as text, for use in messages.
fn show_key(key: &[u8]) -> String {
    const SHOWN_MAX: usize = 100;
    String::from_utf8_lossy(&key[..key.len().min(SHOWN_MAX)]).into_owned()
}

fn unexpected_reply(value: &Value) -> Failure {
    match value {
        Value::Error(error) => Failure::from_reply(error),
        Value::Simple(text) => text.as_str().into(),
        _ => "unexpected reply type".into(),
    }
}

/// Checks that a node can lead a partition, so that an impossible transfer fails immediately.
fn check_transfer(cluster: &Cluster, partition: u32, node: u16) -> Result<(), Failure> {
    let ids = |ids: &mut dyn Iterator<Item = u64>| -> String {
        ids.map(|id| id.to_string()).collect::<Vec<_>>().join(", ")
    };
    let Some(named) = cluster.nodes.iter().find(|one| one.id == node) else {
        let known = ids(&mut cluster.nodes.iter().map(|one| one.id.into()));
        return Err(format!("unknown node {node}: the nodes are {known}").into());
    };
    let holders = |id: u64| cluster.nodes.iter().filter(move |one| held(one).any(|one| one == id));
    let partition = u64::from(partition);
    if holders(partition).next().is_none() {
        let last = cluster.nodes.iter().flat_map(held).max().unwrap_or_default();
        return Err(match partition > last {
            true => format!("unknown partition {partition}: the highest is {last}").into(),
            false => format!("no reachable node has a replica of partition {partition}").into(),
        });
    }
    if cluster.compared().get(&(partition as u32)).is_some_and(|one| one.divergence().is_some()) {
        return Err(format!(
            "the replicas of partition {partition} differ, so its leader stays: see `admin divergence`"
        ).into());
    }
    if named.status.is_none() {
        return Err(FailureKind::Unreachable
            .with(format!("node {node} is unreachable: choose another node")));
    }
    if !holders(partition).any(|one| one.id == node) {
        let holders = ids(&mut holders(partition).map(|one| one.id.into()));
        return Err(format!(
            "node {node} has no replica of partition {partition}: the nodes with one are {holders}"
        )
        .into());
    }
    Ok(())
}

/// Returns the partitions of which `node` has a replica, according to its status.
fn held(node: &Node) -> impl Iterator<Item = u64> {
    node.replicas().map(|one| one.id.into())
}

fn transfer(cluster: &Cluster, partition: u32, node: u16) -> Result<(), Failure> {
    check_transfer(cluster, partition, node)?;
    let before = cluster.leader(partition);
    let args = ["CLUSTER", "TRANSFER", &partition.to_string(), &node.to_string()];
    // Every node must learn the preferred leader, although only the current leader transfers.
    cluster.call_all(&args)?;
    let Some(new) = cluster.nodes.iter().find(|one| one.id == node) else {
        return Err(format!("unknown node {node}").into());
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
    Err(format!("node {node} does not lead partition {partition} yet: check `admin status`").into())
}

fn snapshot(cluster: &Cluster) -> Result<(), Failure> {
    let (counts, mut lines) = (cluster.call_all(&["CLUSTER", "SNAPSHOT"])?, Vec::new());
    let entry = |(node, count): &(u16, i64)| serde_json::json!({ "id": node, "partitions": count });
    set_field("nodes", Vec::from_iter(counts.iter().map(entry)));
    for (node, count) in counts {
        lines.push(format!("node {node} is taking snapshots of {count} partitions"));
    }
    show(&lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_is_not_taken_for_a_path() {
        let parses = |verb, path| command().try_get_matches_from(["admin", verb, path]).is_ok();
        for verb in ["export", "import"] {
            assert!(!parses(verb, "s3://bucket/x") && parses(verb, "./s3://bucket/x"), "{verb}");
        }
    }
}
