//! `--role chat`: runs the example chat server, its terminal client, or its load generator.
//!
//! This module turns the options into settings, and starts the chosen program. The service is a
//! separate crate (`chat/`) that does not depend on this one and uses the cluster like any other
//! application.

use crate::admin::survey;
use crate::login::{Login, client_port};
use crate::output;
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser};
use log::LevelFilter;
use quorate_base::error::{Error, Result};
use quorate_base::ids::TableIndex;
use quorate_base::schema::Schema;
use quorate_chat::{Access, Load, Settings, TerminalOptions};
use quorate_config::duration::{parse_duration, parse_timeout};
use quorate_config::{Config, host_and_port};
use quorate_sys::clock::wall_clock;
use quorate_transport::dial::Dialler;
use std::io::{self, IsTerminal};
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

/// The default listen address of the chat server.
pub const LISTEN: &str = "127.0.0.1:8080";

/// The name of the table that stores user presence. If no table has this name, the first eventual
/// table is used, or else table 0.
const PRESENCE: &str = "presence";

/// Run a chat server on a cluster, a terminal client (--connect), or a load test (--bench)
#[derive(Debug, Parser)]
#[command(name = "quorate chat", disable_version_flag = true)]
struct Chat {
    /// Any nodes, as redis://USER:PASSWORD@HOST:PORT,HOST:PORT or rediss:// for TLS [default:
    /// QUORATE_URL, or a local cluster or server on its default port]
    #[arg(long, value_name = "URL", conflicts_with = "config")]
    url: Option<String>,
    /// Cluster configuration file, which lists the nodes to connect to
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// CA certificate for verifying the nodes; by default that of --config, or the URL's
    #[arg(long, value_name = "FILE")]
    cluster_cacert: Option<PathBuf>,
    /// Address to listen on for browsers and other clients
    #[arg(long, default_value = LISTEN, value_name = "HOST:PORT")]
    listen: String,
    /// URL under which clients reach this server, if different from --listen: http://HOST:PORT
    #[arg(long, value_name = "URL")]
    advertise: Option<String>,
    /// Maximum number of concurrent clients
    #[arg(long, default_value_t = 10_000, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    connections: u32,
    /// Approximate limit on requests per second for each user
    #[arg(long, default_value = "50", value_name = "N")]
    calls: NonZeroU32,
    /// Time until a user has to log in again
    #[arg(long, default_value = "30d", value_name = "TIME", value_parser = parse_timeout)]
    session: Duration,
    /// User name for logging in to the cluster
    #[arg(long, value_name = "NAME")]
    cluster_user: Option<String>,
    /// File containing the cluster user's password; defaults to the value of QUORATE_PASSWORD
    #[arg(long, value_name = "FILE")]
    cluster_password_file: Option<PathBuf>,
    /// Client certificate for connecting to the cluster
    #[arg(long, value_name = "FILE", requires = "cluster_key")]
    cluster_cert: Option<PathBuf>,
    /// Private key for --cluster-cert
    #[arg(long, value_name = "FILE", requires = "cluster_cert")]
    cluster_key: Option<PathBuf>,
    /// Log level: off, error, warn, info, debug, trace
    #[arg(long, default_value = "info", value_name = "LEVEL")]
    log_level: LevelFilter,

    /// Chat server to connect to; repeat to add fallback servers
    #[arg(long, value_name = "HOST:PORT", help_heading = "Terminal client")]
    connect: Vec<String>,
    /// Your user name
    #[arg(long, value_name = "NAME", requires = "connect", help_heading = "Terminal client")]
    user: Option<String>,
    /// File containing your password; otherwise it is read from QUORATE_CHAT_PASSWORD or prompted
    /// for
    #[arg(long, value_name = "FILE", requires = "user", help_heading = "Terminal client")]
    password_file: Option<PathBuf>,
    /// Create the account first
    #[arg(long, requires = "user", help_heading = "Terminal client")]
    register: bool,
    /// Room to open at startup
    #[arg(long, value_name = "ROOM", requires = "user", help_heading = "Terminal client")]
    room: Option<String>,

    /// Simulate users on the --connect servers, and print the measurements as CSV
    #[arg(long, conflicts_with = "user", help_heading = "Load test")]
    bench: bool,
    /// Send the same messages directly to the cluster, bypassing the chat servers
    #[arg(long, requires = "bench", conflicts_with = "connect", help_heading = "Load test")]
    direct: bool,
    /// Number of simulated users, each with its own connection
    #[arg(long, default_value_t = 1_000, value_name = "N", requires = "bench", help_heading = "Load \
                     test", value_parser = clap::value_parser!(u32).range(1..=50_000))]
    clients: u32,
    /// Users per room
    #[arg(long, default_value_t = 10, value_name = "N", requires = "bench", help_heading = "Load \
                     test", value_parser = clap::value_parser!(u32).range(1..=5_000))]
    members: u32,
    /// Number of additional rooms without traffic
    #[arg(
        long,
        default_value_t = 0,
        value_name = "N",
        requires = "bench",
        help_heading = "Load test"
    )]
    idle_rooms: u32,
    /// Total messages per second across all users
    #[arg(long, default_value_t = 3_000, value_name = "N", requires = "bench", help_heading = "Load \
                     test", value_parser = clap::value_parser!(u32).range(1..))]
    messages: u32,
    /// Message size in bytes
    #[arg(long, default_value_t = 64, value_name = "BYTES", requires = "bench", help_heading = "Load \
                     test", value_parser = clap::value_parser!(u32).range(1..=16_000))]
    size: u32,
    /// Length of the run, such as 10s or 2m
    #[arg(long, default_value = "10s", requires = "bench", help_heading = "Load test", value_parser = parse_duration)]
    duration: Duration,
}

/// Returns the role's command-line definition.
pub fn command() -> clap::Command {
    Chat::command()
}

/// Runs the server, the terminal client or the load test, and returns the exit code.
pub fn run(matches: &ArgMatches) -> ExitCode {
    let options = match Chat::from_arg_matches(matches) {
        Ok(options) => options,
        Err(error) => error.exit(),
    };
    quorate_sys::process::raise_open_files_limit();
    let outcome = match (&options.user, options.connect.is_empty()) {
        (Some(user), _) => run_terminal(&options, user),
        (None, true) if options.bench && !options.direct => {
            Err(Error::Arguments("--connect is required: pass the address of a chat server".into()))
        }
        (None, _) if options.bench => load(&options),
        (None, false) => Err(Error::Arguments("--user is required with --connect".into())),
        (None, true) => serve(&options),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => output::report(&error, ""),
    }
}

/// Wraps an error message from the chat crate.
fn failed(problem: String) -> Error {
    Error::Io("chat".into(), io::Error::other(problem))
}

/// Returns the default chat server settings for a cluster.
pub fn settings(config: &Config) -> Settings {
    let nodes = config.nodes().iter().map(|node| (node.host.clone(), client_port(config, node).0));
    settings_of(nodes, config.schema())
}

fn settings_of(nodes: impl Iterator<Item = (String, u16)>, schema: &Schema) -> Settings {
    let tables = || TableIndex::all().map(|table| (table, schema.definition(table)));
    let named = tables().find(|(_, (_, options))| options.name.as_deref() == Some(PRESENCE));
    let eventual = || tables().find(|(_, (class, _))| class.is_eventual());
    let presence = named.or_else(eventual).map_or(0, |(table, _)| table.index() as i64);
    Settings {
        advertise: None,
        nodes: nodes.map(|(host, port)| host_and_port(&host, port)).collect(),
        access: Access::default(),
        tables: [0, presence],
        calls: NonZeroU32::new(50).unwrap_or(NonZeroU32::MIN),
        connections: 10_000,
        session: Duration::from_secs(30 * 86_400),
    }
}

/// Returns the default settings plus the nodes, the credentials and the TLS options.
fn settings_with_access(options: &Chat) -> Result<Settings> {
    let login = Login {
        url: options.url.clone(),
        user: options.cluster_user.clone(),
        password_file: options.cluster_password_file.clone(),
        cacert: options.cluster_cacert.clone(),
        cert: options.cluster_cert.clone(),
        key: options.cluster_key.clone(),
        ..Login::default()
    };
    let config = options.config.as_deref().map(Config::load).transpose()?;
    let login = match &config {
        Some(config) if config.nodes().iter().any(|node| client_port(config, node).1) => {
            login.with_cluster_ca(config)
        }
        Some(_) => login,
        None => login.endpoint(None, None).map_err(Error::Arguments)?.login,
    };
    if login.tls && login.cacert.is_none() {
        return Err(Error::Arguments("a rediss:// URL needs --cluster-cacert".into()));
    }
    let dialler = login.dialler().map_err(Error::Arguments)?;
    let settings = match &config {
        Some(config) => check_login(config, &dialler).map(|()| settings(config))?,
        // The password may have been typed, and must not be asked for again.
        None => discover(&Login {
            password: dialler.login.clone().map(|(_, typed)| typed),
            ..login.clone()
        })?,
    };
    let read = |file: Option<PathBuf>| {
        file.map(std::fs::read).transpose().map_err(|error| failed(error.to_string()))
    };
    let access = Access {
        login: dialler
            .login
            .map(|(user, password)| (user, String::from_utf8_lossy(&password).into_owned())),
        authority: read(login.cacert)?,
        identity: read(login.cert)?.zip(read(login.key)?),
    };
    Ok(Settings { access, ..settings })
}

/// Returns the default settings for the cluster of a running node.
fn discover(login: &Login) -> Result<Settings> {
    let nodes = survey(login, None).map_err(|failure| failed(failure.message))?;
    let map = nodes.iter().find_map(|node| node.status.as_ref()?.map.as_ref());
    let map = map.ok_or_else(|| failed("no node reports a cluster map".into()))?;
    Ok(settings_of(nodes.iter().map(|node| node.address.clone()), &map.schema))
}

/// Tries any login or TLS handshake, and fails if a node rejects it. Unreachable nodes are not an
/// error.
fn check_login(config: &Config, dialler: &Dialler) -> Result<()> {
    for node in config.nodes().iter().filter(|_| dialler.login.is_some() || dialler.tls.is_some()) {
        match dialler.log_in(&node.host, client_port(config, node).0, Duration::from_secs(2)) {
            Ok(_) => break,
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::PermissionDenied | io::ErrorKind::Other
                ) =>
            {
                return Err(failed(format!("node {}: {error}", node.id)));
            }
            // The node may be temporarily down, so try the next one.
            Err(_) => {}
        }
    }
    Ok(())
}

fn serve(options: &Chat) -> Result<()> {
    quorate_logging::init(options.log_level, quorate_logging::Format::Text, wall_clock)
        .map_err(Error::Arguments)?;
    let settings = Settings {
        advertise: options.advertise.clone(),
        calls: options.calls,
        connections: options.connections as usize,
        session: options.session,
        ..settings_with_access(options)?
    };
    let listener = quorate_chat::listen(&options.listen).map_err(failed)?;
    quorate_chat::serve(listener, &settings, &|address| {
        log::info!(target: "chat", "chat server listening at {address}");
    })
    .map_err(failed)
}

fn run_terminal(options: &Chat, user: &str) -> Result<()> {
    let password = match (&options.password_file, std::env::var("QUORATE_CHAT_PASSWORD")) {
        (Some(file), _) => std::fs::read_to_string(file)
            .map_err(|error| Error::Io(format!("cannot read {}", file.display()), error))?
            .trim_end_matches(['\r', '\n'])
            .to_owned(),
        (None, Ok(password)) => password,
        (None, Err(_)) if io::stdin().is_terminal() => {
            let prompt = format!("Password of {user}: ");
            rpassword::prompt_password(prompt).map_err(|error| failed(error.to_string()))?
        }
        (None, Err(_)) => {
            let missing = "no password: pass --password-file, or set QUORATE_CHAT_PASSWORD";
            return Err(Error::Arguments(missing.into()));
        }
    };
    quorate_chat::talk(TerminalOptions {
        servers: options.connect.clone(),
        user: user.to_owned(),
        password,
        register: options.register,
        room: options.room.clone(),
    })
    .map_err(failed)
}

fn load(options: &Chat) -> Result<()> {
    let measured = quorate_chat::load(&Load {
        servers: options.connect.clone(),
        direct: options.direct.then(|| settings_with_access(options)).transpose()?,
        clients: options.clients as usize,
        members: options.members as usize,
        idle_rooms: options.idle_rooms as usize,
        rate: f64::from(options.messages),
        size: options.size as usize,
        duration: options.duration,
    });
    measured.map_err(|problem| {
        output::eprint_line("no results: the load test did not finish");
        failed(problem)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn presence_uses_eventual_table() {
        let config = Config::local(3, 7000).unwrap();
        assert_eq!(settings(&config).tables, [0, 0]);
        let settings = settings(&config.with_carts());
        assert_eq!(settings.tables, [0, 2]);
        assert_eq!(settings.nodes, ["127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003"]);
    }
}
