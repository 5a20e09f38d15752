//! `--role node`: one node of a cluster, in the foreground.

use super::run::{LOST_DATA_ADVICE, init_logging, run as run_nodes};
use super::{descriptors, protection};
use crate::actors::node;
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser};
use log::LevelFilter;
use quorate_base::error::{Error, Result};
use quorate_base::ids::NodeId;
use quorate_config::{Config, WORKER_THREADS_MAX};
use quorate_tools::output;
use quorate_tools::output::report;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// Run one node of the cluster described by cluster.yaml, in the foreground
#[derive(Clone, Debug, Parser)]
#[command(name = "quorate --role node", disable_version_flag = true)]
struct NodeOptions {
    /// ID of this node in the configuration file
    #[arg(long, required_unless_present = "check")]
    id: Option<u16>,
    /// Cluster configuration file, identical on all nodes
    #[arg(long, default_value = "cluster.yaml", value_name = "FILE")]
    config: PathBuf,
    /// Store data in DIR/node-ID; overrides the configuration file
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Validate the file and exit; with --id, also that node's certificates, ports and data
    /// directory
    #[arg(long)]
    check: bool,
    /// Number of worker threads; overrides the configuration file
    #[arg(long, alias = "arbiters", value_parser = clap::value_parser!(u16).range(1..=WORKER_THREADS_MAX as i64))]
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
    if let Some(id) = options.id
        && config.node(NodeId(id)).is_none()
    {
        let known: Vec<String> = config.nodes().iter().map(|node| node.id.to_string()).collect();
        let (file, known) = (options.config.display(), known.join(", "));
        return Err(Error::Arguments(format!("--id {id}: {file} has nodes {known}")));
    }
    if let Some(threads) = options.threads {
        config.threads = usize::from(threads);
    }
    if let Some(data) = &options.data {
        config.data = data.clone();
    }
    config.log_level = options.log_level.unwrap_or(config.log_level);
    config.skip_unreadable_keys = options.skip_unreadable_keys;
    Ok(config)
}

fn serve(options: &NodeOptions) -> Result<()> {
    let config = load(options)?;
    if options.check {
        return check(options, config);
    }
    let Some(id) = options.id.map(NodeId) else {
        return Err(Error::Arguments(
            "--id is missing: pass the ID of a node in the configuration file".into(),
        ));
    };
    init_logging(&config)?;
    let options = options.clone();
    run_nodes(config, &[id], Some(Box::new(move || load(&options))), |_, took| {
        // The cluster has formed, but a quorum is only certain once the partitions have leaders.
        log::info!(target: "node", "node {id} is ready after {took} ms");
    })
}

/// Implements `--check`: validates the configuration without starting a node. With `--id`, also
/// checks that node's credentials, open file limit, ports and data directory.
fn check(options: &NodeOptions, mut config: Config) -> Result<()> {
    let result = match options.id.and_then(|id| config.node(NodeId(id))).cloned() {
        Some(own) => {
            let (security, _) = protection::read(&config, &own)?;
            descriptors::fit_limits(&mut config, 1)?;
            actix_rt::System::new().block_on(node::check(&config, &own, security))?;
            check_writable(&config.data_dir(own.id))?;
            format!("valid for node {} on this machine", own.id)
        }
        None => {
            let users = config.security.users()?;
            config.nodes().iter().try_for_each(|node| config.check_protection(node, &users))?;
            "valid; add --id to check a node's certificates, ports and data directory".to_owned()
        }
    };
    config.security.warnings().iter().for_each(|warning| output::print_error(warning));
    let (file, nodes) = (options.config.display(), config.nodes().len());
    let (cluster, partitions) = (config.cluster(), config.partitions());
    let sizes = format!("{nodes} nodes, {partitions} partitions");
    output::print_line(&format!("{file}: cluster '{cluster}', {sizes}: {result}"))
        .map_err(|cause| Error::Io(output::WRITE_FAILED.into(), cause))
}

/// Checks that files can be created in `dir`, or in its nearest ancestor if it does not exist yet.
fn check_writable(dir: &Path) -> Result<()> {
    let existing = dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    let problem = format!("cannot write to the data directory {}", dir.display());
    tempfile::tempfile_in(existing).map(drop).map_err(|cause| Error::Io(problem, cause))
}
