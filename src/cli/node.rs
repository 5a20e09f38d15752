//! `--role node`: one node of a cluster, in the foreground.

use super::run::{LOST_DATA_ADVICE, init_logging, run as run_nodes};
use crate::actors::maps;
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser};
use log::LevelFilter;
use quorate_base::error::{Error, Result};
use quorate_base::ids::NodeId;
use quorate_config::{Advertise, Config, Node, WORKER_THREADS_MAX};
use quorate_tools::output::report;
use std::path::PathBuf;
use std::process::ExitCode;

/// Run one node of the cluster described by cluster.yaml, in the foreground
#[derive(Clone, Debug, Parser)]
#[command(name = "quorate node", disable_version_flag = true)]
struct NodeOptions {
    /// ID of this node; a new node needs one that the cluster has never used
    #[arg(long)]
    id: u16,
    /// Cluster configuration file, identical on all nodes
    #[arg(long, default_value = "cluster.yaml", value_name = "FILE")]
    config: PathBuf,
    /// Join a running cluster through the peer port of any of these nodes; ignored once this node
    /// is a member
    #[arg(long, value_name = "HOST:PORT,..", value_parser = host_and_port, value_delimiter = ',')]
    join: Vec<(String, u16)>,
    /// Host of a node that the configuration file does not list; by default the host of its nodes,
    /// if they share one
    #[arg(long)]
    host: Option<String>,
    /// Zone of a joining node; overrides the configuration file
    #[arg(long, requires = "join")]
    zone: Option<String>,
    /// Store data in DIR/node-ID; overrides the configuration file
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Number of worker threads; overrides the configuration file
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=WORKER_THREADS_MAX as i64))]
    threads: Option<u16>,
    /// Log level: off, error, warn, info, debug, trace; overrides the configuration file
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<LevelFilter>,
    /// Drop keys that cannot be read from a snapshot, instead of exiting; each one is logged
    #[arg(long)]
    skip_unreadable_keys: bool,
}

/// Returns the role's command-line definition.
pub(crate) fn command() -> clap::Command {
    NodeOptions::command()
}

/// Runs the node until it is stopped, and returns the exit code.
pub(crate) fn run(matches: &ArgMatches) -> ExitCode {
    let options = match NodeOptions::from_arg_matches(matches) {
        Ok(options) => options,
        Err(error) => error.exit(),
    };
    match serve(&options) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error @ Error::ListenError(_)) => {
            let file = options.config.display();
            report(&error, &format!("; choose another in {file}"))
        }
        Err(error @ Error::Corrupt(_)) => report(&error, LOST_DATA_ADVICE),
        Err(error) => report(&error, ""),
    }
}

/// Reads the configuration file, and applies the options that override it.
fn load(options: &NodeOptions) -> Result<Config> {
    let mut config = Config::load(&options.config)?;
    if let Some(threads) = options.threads {
        config.threads = usize::from(threads);
    }
    if let Some(data) = &options.data {
        config.data = data.clone();
    }
    config.log_level = options.log_level.unwrap_or(config.log_level);
    config.skip_unreadable_keys = options.skip_unreadable_keys;
    config.join.clone_from(&options.join);
    let own = own_entry(options, &config, NodeId(options.id))?;
    let zone = options.zone.clone().or(own.zone.clone());
    Ok(config.with_node(Node { zone, ..own }))
}

/// Returns the addresses of this node. They come from the file if it lists the node, and otherwise
/// from the node's cluster map or from the options.
fn own_entry(options: &NodeOptions, config: &Config, id: NodeId) -> Result<Node> {
    let file = options.config.display();
    let member =
        || Ok(maps::read(config, id)?.and_then(|map| Some(map.members.get(&id)?.node.clone())));
    match (config.node(id), options.host.clone()) {
        (Some(_), Some(_)) => Err(Error::Arguments(format!(
            "--host: {file} already lists node {id}; omit the option"
        ))),
        (Some(listed), None) => Ok(listed.clone()),
        (None, host) => match member()? {
            Some(member) => Ok(Node { host: host.unwrap_or(member.host.clone()), ..member }),
            None if !options.join.is_empty() => derive_entry(config, id, host).ok_or_else(|| {
                Error::Arguments(format!(
                    "the address of node {id} is unknown: pass --host, or add it to {file}"
                ))
            }),
            None => {
                let known: Vec<String> =
                    config.nodes().iter().map(|node| node.id.to_string()).collect();
                let known = known.join(", ");
                Err(Error::Arguments(format!(
                    "--id {id}: {file} has nodes {known}; pass --join to add a node"
                )))
            }
        },
    }
}

/// Returns the entry of a new node, modelled on the first node of the file. It has the same ports
/// on a host of its own. On a shared host, its ports are shifted by the difference of the ids.
fn derive_entry(config: &Config, id: NodeId, host: Option<String>) -> Option<Node> {
    let (nodes, first) = (config.nodes(), config.nodes().first()?);
    let host = host
        .or_else(|| nodes.iter().all(|node| node.host == first.host).then(|| first.host.clone()))?;
    let is_shared = nodes.iter().any(|node| node.host == host);
    let offset = if is_shared { i32::from(id.0) - i32::from(first.id.0) } else { 0 };
    let shift =
        |port: u16| if port == 0 { Some(0) } else { u16::try_from(i32::from(port) + offset).ok() };
    let optional = |port: Option<u16>| port.map_or(Some(None), |port| shift(port).map(Some));
    Some(Node {
        id,
        host,
        client: shift(first.client)?,
        tls_client: optional(first.tls_client)?,
        peer: shift(first.peer)?,
        http: shift(first.http)?,
        sentinel: optional(first.sentinel)?,
        cluster_client: optional(first.cluster_client)?,
        advertise: Advertise::default(),
        zone: None,
    })
}

/// Parses `HOST:PORT`, where an IPv6 host is in brackets.
pub(super) fn host_and_port(text: &str) -> Result<(String, u16), String> {
    let parts = text.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = parts.ok_or("expected a host and a port, such as 10.0.0.1:7101")?;
    Ok((host.trim_start_matches('[').trim_end_matches(']').to_owned(), port))
}

fn serve(options: &NodeOptions) -> Result<()> {
    let (config, id) = (load(options)?, NodeId(options.id));
    init_logging(&config)?;
    let options = options.clone();
    run_nodes(config, &[id], Some(Box::new(move || load(&options))), |_, took| {
        // The cluster has formed, but a quorum is only certain once the partitions have leaders.
        log::info!(target: "node", "node {id} has started after {took} ms");
    })
}
