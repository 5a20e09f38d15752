//! `quorate doctor`: finds the faults of a configuration, a machine and a running cluster.
//!
//! The checks change nothing, apart from a temporary file in the data directory. They work before
//! the first start, and beside a running node.

mod cluster;
mod findings;
mod machine;

use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser};
use findings::Findings;
use quorate_base::error::Error;
use quorate_base::ids::NodeId;
use quorate_config::Config;
use quorate_sys::clock::wall_clock;
use quorate_tools::admin::{NodeSurvey, survey};
use quorate_tools::login::Login;
use quorate_tools::output::{self, Failure, FailureKind};
use serde_json::json;
use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// The files that are checked if the options name neither a file nor a URL.
const DEFAULT_FILES: [&str; 2] = ["cluster.yaml", "/etc/quorate/cluster.yaml"];

/// Check a configuration, this machine and a running cluster; exits with 3 for warnings, and with 1
/// or 2 for errors
#[derive(Debug, Parser)]
#[command(name = "quorate doctor", disable_version_flag = true)]
struct Doctor {
    /// Cluster configuration file [default: cluster.yaml or /etc/quorate/cluster.yaml, if present]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Also check this machine as the host of this node
    #[arg(long)]
    id: Option<u16>,
    /// The node's data is in DIR/node-ID; overrides the configuration file
    #[arg(long, value_name = "DIR", requires = "id")]
    data: Option<PathBuf>,
    /// Print the findings as one JSON object
    #[arg(long)]
    json: bool,
    /// Write the findings and the status of all nodes to a new file, without secrets, keys or
    /// values
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
    #[command(flatten)]
    login: Login,
}

/// Returns the role's command-line definition.
pub(crate) fn command() -> clap::Command {
    Doctor::command()
}

/// Runs the checks, prints the findings, and returns the exit code.
pub(crate) fn run(matches: &ArgMatches) -> ExitCode {
    let doctor = Doctor::from_arg_matches(matches).unwrap_or_else(|error| error.exit());
    let mut findings = Findings::default();
    let nodes = doctor.examine(&mut findings).unwrap_or_else(|error| {
        findings.cannot_start("configuration", &error);
        Vec::new()
    });
    if let Some(file) = &doctor.bundle {
        write_bundle(file, &nodes, &mut findings);
    }
    let failure = findings.failure();
    let text = match doctor.json {
        true => {
            let mut json = json!({ "ok": failure.is_none(), "findings": findings });
            failure.iter().for_each(|failure| json["error"] = failure.json());
            format!("{json:#}")
        }
        false => findings.to_string(),
    };
    let code = ExitCode::from(failure.as_ref().map_or(0, |failure| failure.kind as u8));
    if let Err(error) = output::print_line(&text) {
        return output::failed(&error, code);
    }
    failure.filter(|_| !doctor.json).map_or(code, |failure| failure.report())
}

impl Doctor {
    /// Runs all checks, and returns the nodes of the running cluster.
    ///
    /// # Errors
    /// Fails if the configuration is invalid, because the other checks depend on it.
    fn examine(&self, findings: &mut Findings) -> Result<Vec<NodeSurvey>, Error> {
        let default = || DEFAULT_FILES.map(Path::new).into_iter().find(|file| file.exists());
        let file = match self.config.as_deref() {
            None if self.id.is_some() => default().or(Some(Path::new(DEFAULT_FILES[0]))),
            None if self.login.given_url().is_none() => default(),
            file => file,
        };
        let config = file.map(|file| self.examine_file(file, findings)).transpose()?;
        // With a file, QUORATE_URL is ignored, because it may name another cluster.
        let uses_url = config.is_none() || self.login.url.is_some();
        // The data directories may be on other hosts, but a login suggests a running cluster.
        let should_run = self.login.has_credentials()
            || config.as_ref().is_some_and(|config| {
                config.nodes().iter().any(|node| config.data_dir(node.id).exists())
            });
        match survey(&self.login, config.filter(|_| !uses_url)) {
            Ok(nodes) => {
                cluster::examine(&nodes, findings);
                return Ok(nodes);
            }
            Err(failure) if uses_url => findings.error("cluster", failure),
            Err(Failure { kind: FailureKind::Unreachable, message }) if should_run => {
                findings.warn("cluster", message);
            }
            // A file is often checked before the first start, or without the password at hand.
            Err(Failure { kind: FailureKind::Unreachable, .. }) => {
                findings.skip("cluster", "no node is running; check again after the start");
            }
            Err(failure) if self.login.has_credentials() => findings.error("cluster", failure),
            Err(Failure { message, .. }) => findings.skip("cluster", message),
        }
        Ok(Vec::new())
    }

    fn examine_file(&self, file: &Path, findings: &mut Findings) -> Result<Config, Error> {
        let mut config = Config::load(file)?;
        config.data = self.data.clone().unwrap_or(config.data);
        let own = self.id.map(|id| {
            let problem = format!("--id {id}: {} does not list this node; add it", file.display());
            config.node(NodeId(id)).cloned().ok_or(Error::Arguments(problem))
        });
        let (own, users) = (own.transpose()?, config.security.users()?);
        let mut nodes =
            config.nodes().iter().filter(|node| own.as_ref().is_none_or(|own| own == *node));
        nodes.try_for_each(|node| config.check_protection(node, &users))?;
        if let Some(archive) = &config.archive {
            quorate_archive::store::reject_credentials(&archive.url)
                .map_err(|error| Error::Config(format!("archive: {error}")))?;
        }
        let (name, count) = (config.cluster(), config.nodes().len());
        let summary = format!("{} is valid: cluster '{name}', {count} nodes", file.display());
        findings.ok("configuration", summary);
        config.security.warnings().into_iter().for_each(|text| findings.warn("security", text));
        machine::check_permissions(&config, own.as_ref(), findings);
        match own {
            Some(own) => machine::examine(config.clone(), &own, findings),
            None => findings.skip("machine", "add --id to check this machine as a node's host"),
        }
        Ok(config)
    }
}

/// Writes a support bundle. It leaves out the configuration file, which may contain secrets.
fn write_bundle(file: &Path, nodes: &[NodeSurvey], findings: &mut Findings) {
    let node = |node: &NodeSurvey| json!({ "id": node.id, "clock_ahead_ms": node.clock_ahead_ms, "status": node.status });
    let bundle = json!({
        "version": concat!(env!("CARGO_PKG_VERSION"), "+", env!("QUORATE_COMMIT")),
        "time_ms": wall_clock().0,
        "platform": [std::env::consts::OS, std::env::consts::ARCH],
        "findings": findings,
        "nodes": Vec::from_iter(nodes.iter().map(node)),
    });
    let opened = OpenOptions::new().write(true).create_new(true).mode(0o600).open(file);
    match opened.and_then(|mut opened| writeln!(opened, "{bundle:#}")) {
        Ok(()) => findings.ok("bundle", format!("wrote {}", file.display())),
        Err(error) => {
            let problem = format!("cannot create {}: {error}; choose a new file", file.display());
            findings.error("bundle", FailureKind::Failed.with(problem));
        }
    }
}
