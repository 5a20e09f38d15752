//! `--role local`: a whole cluster in one process, on loopback.

use super::run::{LOST_DATA_ADVICE, init_logging, run as run_nodes};
use crate::actors::{maps, recovery};
use crate::net::credentials::random;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser};
use log::LevelFilter;
use quorate_base::error::{Error, Result};
use quorate_cluster::version::NEWEST;
use quorate_config::{Config, Durability, Environment, NODES_MAX, WORKER_THREADS_MAX};
use quorate_tools::chat::{self, LISTEN};
use quorate_tools::output::report;
use quorate_wal::NodeDisk;
use quorate_wal::directory::check_format;
use std::fmt::Write as _;
use std::io::Write as _;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc;
use tempfile::TempDir;

/// The number of base ports that `--fixture` tries.
const PORT_ATTEMPTS_MAX: u32 = 100;

/// Run a whole Quorate cluster in one process, on loopback
#[derive(Debug, Parser)]
#[command(name = "quorate local", disable_version_flag = true)]
struct LocalOptions {
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=NODES_MAX as i64))]
    nodes: u16,
    /// Base port: node n serves clients on BASE+n, peers on BASE+100+n, HTTP on BASE+200+n,
    /// Sentinel on BASE+300+n and cluster-mode clients on BASE+400+n
    #[arg(long, default_value_t = 7000, value_name = "BASE")]
    port: u16,
    /// Run for a test: choose free ports, print the addresses as one line of JSON, and stop when
    /// standard input closes
    #[arg(long, conflicts_with_all = ["port", "chat"])]
    fixture: bool,
    /// Store node n's data in DIR/node-n, reusing any existing data; by default, a temporary
    /// directory is used and deleted on exit
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Archive continuously to a directory, or to s3://, gs:// or az://
    #[arg(long, value_name = "URL")]
    archive: Option<String>,
    /// Follow the archive of another cluster, until `admin promote`
    #[arg(long, requires = "archive")]
    standby: bool,
    /// Replicas of each key: 1, 3, 5 or 7; the default is 3, or 1 with fewer than 3 nodes
    #[arg(long, value_name = "N")]
    replicas: Option<u8>,
    /// Failures that an acknowledged write survives: power loss (sync, the default), process
    /// crashes (interval), or none (none, only with 1 replica)
    #[arg(long, value_name = "LEVEL", value_parser = durability())]
    durability: Option<Durability>,
    /// Make table 2 ("carts") eventually consistent, and use it for /get and /put over HTTP
    #[arg(long)]
    eventual: bool,
    /// Worker threads per node [default: 1]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=WORKER_THREADS_MAX as i64))]
    threads: Option<u16>,
    /// Also run a chat server at this address
    #[arg(long, value_name = "HOST:PORT", num_args = 0..=1, default_missing_value = LISTEN)]
    chat: Option<String>,
    /// Log level: off, error, warn, info, debug, trace [default: warn]
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<LevelFilter>,
    /// Drop keys that cannot be read from a snapshot, instead of exiting; each one is logged
    #[arg(long)]
    skip_unreadable_keys: bool,
}

/// Returns the role's command-line definition.
pub(crate) fn command() -> clap::Command {
    LocalOptions::command()
}

/// Runs the cluster until it is stopped, and returns the exit code.
pub(crate) fn run(matches: &ArgMatches) -> ExitCode {
    let mut options = match LocalOptions::from_arg_matches(matches) {
        Ok(options) => options,
        Err(error) => error.exit(),
    };
    let served = start_logging(&options).and_then(|()| match options.fixture {
        true => serve_on_free_ports(&mut options),
        false => serve(&options),
    });
    match served {
        Ok(()) => ExitCode::SUCCESS,
        Err(error @ Error::ListenError(_)) => report(&error, "; choose others with --port BASE"),
        Err(error @ Error::Corrupt(_)) => report(&error, LOST_DATA_ADVICE),
        Err(error) => report(&error, ""),
    }
}

/// Returns the parser for `--durability`.
fn durability() -> impl TypedValueParser<Value = Durability> {
    PossibleValuesParser::new(Durability::ALL.map(Durability::name))
        .try_map(|name| Durability::named(&name).ok_or("no durability"))
}

/// Returns the configuration for these options, with or without the eventual table.
fn configure(options: &LocalOptions, eventual: bool) -> Result<Config> {
    let mut environment = Environment::current();
    options.archive.iter().for_each(|url| environment.set("--archive", "ARCHIVE_URL", url));
    if options.standby {
        environment.set("--standby", "ARCHIVE_STANDBY", "true");
    }
    let mut config = Config::local_in(options.nodes, options.port, &environment)?
        .with_class(options.replicas, options.durability)?;
    if eventual {
        config = config.with_carts();
    }
    config.threads = options.threads.map_or(config.threads, usize::from);
    config.log_level = options.log_level.unwrap_or(config.log_level);
    if let Some(data) = &options.data {
        config.data = data.clone();
    }
    Ok(config)
}

/// Rejects a data directory that was created with other options, and names the options to use.
fn check_data(options: &LocalOptions, data: &Path) -> Result<()> {
    let check = |eventual| -> Result<()> {
        let config = configure(options, eventual)?;
        config.nodes().iter().try_for_each(|node| {
            let (_, map) = recovery::check(&config, node.id, NEWEST)?;
            // Later revisions may differ from the options, because an operator has changed them.
            let first = maps::first(&config, map.placement.clone(), map.version);
            let is_same =
                map.members.keys().eq(first.members.keys()) && map.classes == first.classes;
            match is_same
                || map.revision > 1 && first.members.keys().all(|id| map.members.contains_key(id))
            {
                true => Ok(()),
                false => Err(Error::Directory(format!(
                    "{} holds a cluster with other nodes or replica counts",
                    data.display()
                ))),
            }
        })
    };
    // No option makes the directories of an unsupported format usable.
    let config = configure(options, options.eventual)?;
    config
        .nodes()
        .iter()
        .try_for_each(|node| check_format(&NodeDisk, &config.data_dir(node.id)))?;
    // The nodes report all other errors when they start.
    let Err(Error::Directory(problem)) = check(options.eventual) else { return Ok(()) };
    let data = data.display();
    Err(Error::Directory(match (check(!options.eventual), options.eventual) {
        (Ok(()), false) => format!(
            "{data} was created with an eventual table: add --eventual, or choose another \
             directory with --data"
        ),
        (Ok(()), true) => format!(
            "{data} was created without an eventual table: remove --eventual, or choose another \
             directory with --data"
        ),
        (Err(_), _) => format!(
            "{problem}. --data needs the same --nodes, --replicas, --durability and --eventual as \
             on the first run"
        ),
    }))
}

fn start_logging(options: &LocalOptions) -> Result<()> {
    init_logging(&configure(options, options.eventual)?)
}

/// Tries random base ports, until all ports of one are free. The bases are below the range from
/// which the kernel takes the ports of outgoing connections.
fn serve_on_free_ports(options: &mut LocalOptions) -> Result<()> {
    let mut attempts = 0;
    loop {
        let bytes = random().map_err(|cause| Error::Io("cannot choose a port".into(), cause))?;
        options.port = 10_000 + u16::from_le_bytes(bytes) % 20_000;
        attempts += 1;
        let config = configure(options, options.eventual)?;
        let mut ports = config.nodes().iter().flat_map(|node| {
            [
                Some(node.client),
                Some(node.peer),
                Some(node.http),
                node.sentinel,
                node.cluster_client,
            ]
        });
        let is_free = |port| TcpListener::bind(("127.0.0.1", port)).is_ok();
        if attempts == PORT_ATTEMPTS_MAX || ports.all(|port| port.is_none_or(is_free)) {
            return serve(options);
        }
    }
}

/// Prints the addresses for a test, and stops the process once the test has closed standard input.
/// The kernel does that even if the test is killed.
#[expect(clippy::disallowed_methods, reason = "this thread is not part of a node")]
fn attend_test(config: &Config) {
    let urls = config.nodes().iter().map(|node| format!("redis://{}:{}", node.host, node.client));
    let ports = Vec::from_iter(config.nodes().iter().map(|node| node.client));
    let line =
        serde_json::json!({ "urls": Vec::from_iter(urls), "ports": ports, "data": config.data });
    // If the test has gone, standard input is closed too.
    let _ = writeln!(std::io::stdout(), "{line}");
    std::thread::spawn(|| {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        quorate_sys::process::terminate();
    });
}

fn serve(options: &LocalOptions) -> Result<()> {
    let mut config = configure(options, options.eventual)?;
    config.skip_unreadable_keys = options.skip_unreadable_keys;
    // The directory is deleted on drop, after the nodes have stopped.
    let mut temporary = None;
    let is_persistent = options.data.is_some() || Environment::current().contains("DATA");
    match is_persistent {
        true => check_data(options, &config.data)?,
        false => config.data = temporary.insert(temporary_dir()?).path().to_owned(),
    }
    // Bind before starting the nodes, so that an address in use is reported immediately.
    let listener = options.chat.as_ref().map(|address| quorate_chat::listen(address));
    let listener = listener
        .transpose()
        .map_err(|problem| Error::Io("cannot start".into(), std::io::Error::other(problem)))?;
    let nodes: Vec<_> = config.nodes().iter().map(|node| node.id).collect();
    run_nodes(config, &nodes, None, |config, took| {
        if options.fixture {
            return attend_test(config);
        }
        let mut banner = banner(config, took, is_persistent);
        if let Some(listener) = listener {
            banner += &format!("\n\nChat is at {}", start_chat_server(config, listener));
        }
        // Keep serving even if standard output is closed (`quorate | head -1`).
        let _ = writeln!(std::io::stdout(), "{banner}");
    })
}

/// Starts a chat server on its own thread and returns its URL for the banner. If the server fails
/// to start, returns a text that refers to the log.
#[expect(clippy::disallowed_methods, reason = "the chat server is not part of a node")]
fn start_chat_server(config: &Config, listener: TcpListener) -> String {
    let settings = chat::settings(config);
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let ready = |address: &str| drop(sender.send(address.to_owned()));
        if let Err(problem) = quorate_chat::serve(listener, &settings, &ready) {
            log::error!(target: "chat", "{problem}");
        }
    });
    receiver.recv().unwrap_or_else(|_| "no address: see the log".into())
}

fn temporary_dir() -> Result<TempDir> {
    tempfile::Builder::new().prefix("quorate-").tempdir().map_err(|cause| {
        Error::Io(
            "cannot create a temporary directory (choose one with --data DIR)".to_owned(),
            cause,
        )
    })
}

/// Returns the startup banner: node addresses, example commands and the durability guarantee.
fn banner(config: &Config, took: u64, is_persistent: bool) -> String {
    let nodes = config.nodes();
    let (version, count) = (super::VERSION, nodes.len());
    let plural = if count == 1 { "" } else { "s" };
    let mut text = format!("Quorate {version}: {count} node{plural} ready after {took} ms\n\n");
    text += "  node  clients          peers            console and HTTP API\n";
    for node in nodes {
        let at = |port: u16| format!("{}:{port}", node.host);
        // Writing to a String cannot fail.
        let _ = writeln!(
            text,
            "  {:<4}  {:<15}  {:<15}  {}",
            node.id.0,
            at(node.client),
            at(node.peer),
            config.console_url(node).unwrap_or_default()
        );
    }
    if let Some(url) = nodes.iter().find_map(|node| config.console_url(node)) {
        let _ = writeln!(text, "\nOpen the console at {url}");
    }
    let sentinels = nodes.iter().filter_map(|node| node.sentinel).map(|port| port.to_string());
    let sentinels: Vec<String> = sentinels.collect();
    if !sentinels.is_empty() {
        let (ports, name) = (sentinels.join(", "), &config.sentinel_master);
        let _ = writeln!(text, "\nSentinel ports: {ports} (master name {name})");
    }
    let ports = nodes.iter().filter_map(|node| node.cluster_client).map(|port| port.to_string());
    let ports: Vec<String> = ports.collect();
    if !ports.is_empty() {
        let _ = writeln!(text, "Ports for cluster-mode clients: {}", ports.join(", "));
    }
    let access = match &config.bind {
        Some(address) => format!("Listening on {address}."),
        None => "Listening on loopback only. Any local user can connect unless a password is set."
            .to_owned(),
    };
    let port = |index: usize| nodes[index % nodes.len()].client;
    let _ = write!(
        text,
        "\nAny Redis client, any node, any keys:\n  \
         redis-cli -p {} mset a 1 b 2 c 3 d 4   one atomic, replicated write\n  \
         redis-cli -p {} mget a b c d           the same result on every node\n  \
         redis-benchmark -p {} -t set,get -P 16 -q\n\n\
         {}\n{access}\nPress Ctrl-C to stop.",
        port(1),
        port(2),
        port(0),
        describe_durability(config, is_persistent)
    );
    text
}

/// Returns the banner text that describes the durability of acknowledged writes and the location of
/// the data.
fn describe_durability(config: &Config, is_persistent: bool) -> String {
    let class = config.classes()[0];
    let done = match (class.durability, class.replicas) {
        (Durability::None, _) => {
            return "1 replica, none: data is in memory only, and is lost when this process exits."
                .to_owned();
        }
        (Durability::Interval, 1) => "it is applied, and on disk within 1 s",
        (Durability::Interval, _) => "a majority has it, on disk within 1 s",
        (Durability::Sync, 1) => "it is on disk",
        (Durability::Sync, _) => "a majority has it on disk",
    };
    let plural = if class.replicas == 1 { "" } else { "s" };
    let carts = match config.classes().iter().any(|class| class.is_eventual()) {
        true => "\nTable 2 (carts) is eventual: every node accepts writes, even without a quorum.",
        false => "",
    };
    let place = match is_persistent {
        true => format!("Data is stored in {}.", config.data.display()),
        false => {
            "Data is in a temporary directory that is deleted on exit; keep it with\n--data DIR."
                .to_owned()
        }
    };
    let (replicas, durability) = (class.replicas, class.durability.name());
    format!("{replicas} replica{plural}, {durability}: an OK means that {done}.{carts}\n{place}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_banner_names_every_port_and_fits_a_terminal() {
        let config = Config::local(3, 7000).unwrap();
        let text = banner(&config, 12, false);
        for port in [7001, 7002, 7003, 7101, 7102, 7103, 7201, 7202, 7203, 7301, 7302, 7303] {
            assert!(text.contains(&port.to_string()), "{text}");
        }
        assert!(text.contains("Open the console at http://127.0.0.1:7201/\n"), "{text}");
        assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
    }

    #[test]
    fn banner_states_durability_and_data_location() {
        let describe = |replicas, durability, is_persistent| {
            let config = Config::local(3, 7000).unwrap();
            let mut config = config.with_class(Some(replicas), Some(durability)).unwrap();
            config.data = "here".into();
            describe_durability(&config, is_persistent)
        };
        assert_eq!(
            describe(3, Durability::Sync, true),
            "3 replicas, sync: an OK means that a majority has it on disk.\nData is stored in \
             here."
        );
        assert_eq!(
            describe(1, Durability::Interval, false),
            "1 replica, interval: an OK means that it is applied, and on disk within 1 s.\nData \
             is in a temporary directory that is deleted on exit; keep it with\n--data DIR."
        );
        assert_eq!(
            describe(1, Durability::None, true),
            "1 replica, none: data is in memory only, and is lost when this process exits."
        );
        for (replicas, durability) in
            [(1, Durability::Sync), (3, Durability::Sync), (3, Durability::Interval)]
        {
            for line in describe(replicas, durability, false).lines() {
                assert!(line.chars().count() <= 80, "{line}");
            }
        }
    }

    #[test]
    fn all_tables_are_strong_and_durable_by_default() {
        for nodes in ["1", "2", "3", "4"] {
            let options = LocalOptions::try_parse_from(["local", "--nodes", nodes]).unwrap();
            let config = configure(&options, options.eventual).unwrap();
            let [class] = config.classes()[..] else { panic!("{:?}", config.classes()) };
            assert!(!class.is_eventual() && class.durability == Durability::Sync);
        }
    }

    #[test]
    fn options_are_read() {
        let read = |args: &[&str]| LocalOptions::try_parse_from([&["local"], args].concat());
        let options = read(&["--data", "d", "--replicas", "1", "--durability", "none"]).unwrap();
        assert_eq!(options.data, Some(PathBuf::from("d")));
        assert_eq!((options.replicas, options.durability), (Some(1), Some(Durability::None)));
        let options = read(&[]).unwrap();
        assert_eq!((options.data, options.replicas, options.durability), (None, None, None));
        let refused = read(&["--durability", "always"]).unwrap_err().to_string();
        assert!(refused.contains("[possible values: none, interval, sync]"), "{refused}");
    }

    #[test]
    fn temporary_dir_is_deleted_on_drop() {
        let temp_dir = temporary_dir().unwrap();
        let path = temp_dir.path().to_owned();
        assert!(path.is_dir());
        drop(temp_dir);
        assert!(!path.exists());
    }
}
