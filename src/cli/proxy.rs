//! `quorate proxy`: one Redis that never goes down, beside the application.

use super::node::host_and_port;
use super::supervisor;
use crate::actors::proxy::{ProxySettings, serve};
use crate::net::listen::{Listener, listen};
use crate::net::unix::SocketFile;
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser};
use log::LevelFilter;
use quorate_base::error::{Error, Result};
use quorate_logging::Format;
use quorate_sys::clock::wall_clock;
use quorate_sys::process::raise_open_files_limit;
use quorate_tools::login::Login;
use quorate_tools::output::report;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::LocalSet;

/// The address on which the proxy listens unless it is given another, or a Unix socket.
const DEFAULT_ADDRESS: (&str, u16) = ("127.0.0.1", 6379);

/// The file descriptors that the proxy needs besides the two of each client.
const OWN_DESCRIPTORS: usize = 128;

/// Make a cluster look like one Redis that never goes down; run it beside the application
///
/// Clients log in with their own users. The proxy uses a login only to learn the other nodes before
/// its first client connects.
#[derive(Clone, Debug, Parser)]
#[command(name = "quorate proxy", disable_version_flag = true)]
struct ProxyOptions {
    /// Address for clients [default: 127.0.0.1:6379, unless --unixsocket is given]
    #[arg(long, value_name = "HOST:PORT", value_parser = host_and_port)]
    listen: Option<(String, u16)>,
    /// Unix socket for clients, which the proxy's user and group may use
    #[arg(long, value_name = "PATH")]
    unixsocket: Option<PathBuf>,
    /// Address for /healthz, /readyz and /metrics
    #[arg(long, value_name = "HOST:PORT", value_parser = host_and_port)]
    http: Option<(String, u16)>,
    /// Seconds for which a request waits for a working node before it gets an error
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = clap::value_parser!(u64).range(0..=3600))]
    wait: u64,
    /// Most clients at a time
    #[arg(long, value_name = "COUNT", default_value_t = 10_000)]
    max_clients: usize,
    /// Size in MiB of all buffers, above which the client with the largest is disconnected
    #[arg(long, value_name = "MIB", default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..))]
    max_memory: u32,
    /// Log level: off, error, warn, info, debug, trace
    #[arg(long, value_name = "LEVEL", default_value = "info")]
    log_level: LevelFilter,
    #[command(flatten)]
    login: Login,
}

/// Returns the role's command-line definition.
pub(crate) fn command() -> clap::Command {
    let help =
        "Any nodes, as redis://HOST:PORT,HOST:PORT or rediss:// for TLS [default: QUORATE_URL]";
    ProxyOptions::command().mut_arg("cluster_url", |url| url.help(help))
}

/// Runs the proxy until it is stopped, and returns the exit code.
pub(crate) fn run(matches: &ArgMatches) -> ExitCode {
    let options = ProxyOptions::from_arg_matches(matches).unwrap_or_else(|error| error.exit());
    match start(&options) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => report(&error, ""),
    }
}

fn start(options: &ProxyOptions) -> Result<()> {
    if options.login.given_url().is_none() {
        return Err(Error::Arguments(
            "name any node with --url or QUORATE_URL, as in redis://10.0.0.1:7001".into(),
        ));
    }
    let (seeds, dialler) = options.login.addresses_and_dialler().map_err(Error::Arguments)?;
    quorate_logging::init(options.log_level, Format::Text, wall_clock).map_err(Error::Arguments)?;
    let files = raise_open_files_limit().unwrap_or(usize::MAX);
    let settings = ProxySettings {
        seeds,
        tls: dialler.tls,
        login: dialler.login,
        wait: Duration::from_secs(options.wait),
        clients_max: options.max_clients.min(files.saturating_sub(OWN_DESCRIPTORS) / 2),
        memory_max: (options.max_memory as usize) << 20,
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Error::Io("starting the event loop".into(), error))?;
    LocalSet::new().block_on(&runtime, listen_and_serve(options, settings))
}

async fn listen_and_serve(options: &ProxyOptions, settings: ProxySettings) -> Result<()> {
    let failed = |action: String| move |error| Error::Io(action, error);
    let open = async |(host, port): &(String, u16)| {
        listen(host, *port).await.map_err(failed(format!("listening on {host}:{port}")))
    };
    let [interrupt, terminate] = [SignalKind::interrupt(), SignalKind::terminate()]
        .map(|kind| signal(kind).map_err(failed("listening for signals".into())));
    let (mut interrupt, mut terminate, mut listeners) = (interrupt?, terminate?, Vec::new());
    let usual =
        options.unixsocket.is_none().then(|| (DEFAULT_ADDRESS.0.to_owned(), DEFAULT_ADDRESS.1));
    if let Some(address @ (host, port)) = &options.listen.clone().or(usual) {
        listeners.push(Listener::Tcp(open(address).await?));
        log::info!(target: "proxy", "listening on {host}:{port}");
        if host != "localhost" && !host.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback()) {
            log::warn!(target: "proxy", "other hosts can reach this port, which has no TLS; a failover is hidden only from clients on this host");
        }
    }
    if let Some(path) = &options.unixsocket {
        let socket = SocketFile::listen(path, 0o660).await;
        listeners.push(Listener::Unix(
            socket.map_err(failed(format!("listening on {}", path.display())))?,
        ));
        log::info!(target: "proxy", "listening on {}", path.display());
    }
    let http = match &options.http {
        Some(address) => Some(open(address).await?),
        None => None,
    };
    supervisor::notify("READY=1");
    tokio::select! {
        () = serve(settings, listeners, http) => {}
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    Ok(())
}
