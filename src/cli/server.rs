//! `--role server`: a single node that takes the common options of `redis-server`.
//!
//! Each option overrides one setting of a built-in `cluster.yaml`. The node opens no port besides
//! the client port unless asked to, and names its data directory after that port. Servers with
//! different ports therefore share nothing.

use super::run::{init_logging, run as run_nodes};
use clap::{Arg, ArgMatches, Command};
use quorate_base::error::{Error, Result};
use quorate_config::{Config, Environment, Node};
use quorate_tools::output::report;
use std::path::Path;
use std::process::ExitCode;

const BUILT_IN: &str = "cluster: standalone\nnodes: [{ id: 1, host: 127.0.0.1, client: 6379 }]";

/// The setting for a server whose tables cannot split. A cluster's default would be more than the
/// threads of one machine can use.
const FIXED_COUNT: &str = "partitions: 12";

/// Each option's name, the name of its value, the setting that it overrides, and its help text.
/// `--dir` has no setting, because the path also depends on the port.
#[rustfmt::skip]
const OPTIONS: [(&str, &str, &str, &str); 14] = [
    ("port", "PORT", "NODES_0_CLIENT", "Port for Redis clients, or 0 for none [default: 6379]"),
    ("bind", "ADDRESS", "BIND", "Address to listen on; beyond loopback, a password is required [default: 127.0.0.1]"),
    ("dir", "DIR", "", "Store data in DIR/quorate-PORT [default: .]"),
    ("archive", "URL", "ARCHIVE_URL", "Archive continuously to a directory, or to s3://, gs:// or az://"),
    ("standby", "BOOL", "ARCHIVE_STANDBY", "Follow the archive of another server, until `admin promote` [default: false]"),
    ("requirepass", "PASSWORD", "REQUIREPASS", "Password of the default user"),
    ("maxmemory", "SIZE", "LIMITS_MEMORY", "Memory for data, such as 100mb, 2Gi or 80%; 0 is unlimited [default: 60%, or 50% below 1 GiB]"),
    ("maxmemory-policy", "POLICY", "DEFAULTS_EVICTION", "Eviction policy, such as allkeys-lru [default: noeviction]"),
    ("unixsocket", "PATH", "UNIXSOCKET", "Also listen on this Unix socket"),
    ("unixsocketperm", "MODE", "UNIXSOCKETPERM", "Permissions of the Unix socket, in octal [default: 700]"),
    ("durability", "LEVEL", "DEFAULTS_DURABILITY", "Failures that an acknowledged write survives: power loss (sync), process crashes (interval), or none [default: sync]"),
    ("http-port", "PORT", "NODES_0_HTTP", "Port for the console, health checks, metrics and the HTTP API [default: none]"),
    ("peer-port", "PORT", "NODES_0_PEER", "Port for other nodes, so that the server can later grow into a cluster without a restart [default: none]"),
    ("log-level", "LEVEL", "LOG_LEVEL", "Log level: off, error, warn, info, debug, trace [default: info]"),
];

/// Other options of `redis-server`, by prefix, each with its alternative.
#[rustfmt::skip]
const ALTERNATIVES: [(&[&str], &str); 10] = [
    (&["save", "append", "aof", "rdb", "dbfilename"], "writes are durable by default; use --durability interval or --durability none to relax that"),
    (&["daemonize", "pidfile", "supervised"], "the server runs in the foreground; use & or a service manager"),
    (&["log", "syslog"], "logs go to standard error; use --log-level or QUORATE_LOG_FORMAT=json"),
    (&["protected-mode"], "use --requirepass, or QUORATE_INSECURE=true on a trusted network"),
    (&["replica", "slave", "master", "cluster", "sentinel"], "for replication, run a cluster with --role node"),
    (&["tls"], "set QUORATE_TLS_DIR, or QUORATE_TLS_CA, QUORATE_TLS_CERT and QUORATE_TLS_KEY"),
    (&["aclfile", "user"], "set QUORATE_ACL_FILE or QUORATE_USERS"),
    (&["maxclients", "timeout"], "set QUORATE_LIMITS_CONNECTIONS or QUORATE_LIMITS_IDLE"),
    (&["io-threads"], "set QUORATE_THREADS"),
    (&["databases"], "there are always 16 databases"),
];

/// The id of the argument that collects everything after the first unknown option.
const UNSUPPORTED: &str = "unsupported";

/// Returns the role's command-line definition.
pub(crate) fn command() -> Command {
    let option = |(name, value, _, help)| Arg::new(name).long(name).value_name(value).help(help);
    let rest = Arg::new(UNSUPPORTED).num_args(1..).allow_hyphen_values(true).hide(true);
    Command::new("quorate server")
        .about("Run a single node, like redis-server")
        .args(OPTIONS.map(option))
        .mut_arg("standby", |standby| standby.num_args(0..=1).default_missing_value("true"))
        .mut_arg("requirepass", |password| password.allow_hyphen_values(true))
        .arg(rest)
        .args_override_self(true)
        .after_help(
            "Each option can also come from a variable, such as QUORATE_MAXMEMORY_POLICY. So can \
             every setting of cluster.yaml, such as QUORATE_LOG_FORMAT=json.",
        )
}

/// Runs the server until it is stopped, and returns the exit code.
pub(crate) fn run(matches: &ArgMatches) -> ExitCode {
    match configure(matches, Environment::current())
        .and_then(|config| serve(config, matches.clone()))
    {
        Ok(()) => ExitCode::SUCCESS,
        Err(error @ Error::ListenError(_)) => report(&error, "; choose another port or address"),
        Err(error) => report(&error, ""),
    }
}

fn serve(config: Config, matches: ArgMatches) -> Result<()> {
    init_logging(&config)?;
    let [node] = config.nodes() else {
        return Err(Error::Config("QUORATE_NODES lists several nodes; use --role node".into()));
    };
    let users = config.security.users()?;
    let check = |node: &Node, problem: &str| {
        config.check_protection(node, &users).map_err(|_| {
            Error::Config(format!(
                "the server would listen on {} {problem}, or QUORATE_INSECURE=true on a trusted network",
                config.bind.as_ref().unwrap_or(&node.host)
            ))
        })
    };
    let without_peers = Node { peer: 0, ..node.clone() };
    check(&without_peers, "without a password; set QUORATE_REQUIREPASS or --requirepass")?;
    check(node, "with a peer port that any host could join through; set QUORATE_SECRET")?;
    mention_rdb_file(&config.data, node.client);
    let id = node.id;
    let reread = Box::new(move || configure(&matches, Environment::current()));
    run_nodes(config, &[id], Some(reread), |_, took| {
        // Test harnesses for Redis wait for these words, with this capital letter.
        log::info!(target: "node", "Ready to accept connections after {took} ms");
    })
}

/// Logs how to import a `dump.rdb` in or beside the data directory. Redis would have loaded it, so
/// its owner may expect to find its keys.
fn mention_rdb_file(data: &Path, port: u16) {
    let files = data.ancestors().take(2).map(|dir| dir.join("dump.rdb"));
    for file in files.filter(|file| file.is_file()) {
        let file = file.display();
        log::warn!(
            target: "node",
            "{file} is not loaded at startup; to import it once, run: quorate admin --url \
             redis://localhost:{port} import {file}"
        );
    }
}

/// Applies the options to the built-in configuration. An option takes precedence over the variable
/// of the same name, which takes precedence over the variable of its setting.
fn configure(matches: &ArgMatches, mut environment: Environment) -> Result<Config> {
    if let Some(word) = matches.get_one::<String>(UNSUPPORTED) {
        return Err(Error::Arguments(unsupported(word)));
    }
    let mut dir = (!environment.contains("DATA")).then(|| ".".to_owned());
    for (name, _, setting, _) in OPTIONS {
        let alias = name.to_ascii_uppercase().replace('-', "_");
        let variable = if alias == setting { None } else { environment.take(&alias) };
        // As in Redis, an empty value selects the default.
        let option = matches.get_one::<String>(name).filter(|value| !value.is_empty());
        match option.map(|value| (format!("--{name}"), value.clone())).or(variable) {
            Some((_, value)) if name == "dir" => dir = Some(value),
            Some((source, value)) if name == "bind" => {
                environment.set(&source, setting, bind_address(&value));
            }
            Some((source, value)) if name == "maxmemory-policy" => {
                environment.set(&source, setting, &value.to_ascii_lowercase());
            }
            Some((source, value)) => environment.set(&source, setting, &value),
            None => {}
        }
    }
    let parse = |text: &str| Config::parse_in("built-in configuration", text, &environment);
    let mut config = parse(BUILT_IN)?;
    if !config.classes().iter().any(|class| class.is_elastic()) {
        config = parse(&format!("{BUILT_IN}\n{FIXED_COUNT}"))?;
    }
    if let (Some(dir), [node]) = (dir, config.nodes()) {
        config.data = Path::new(&dir).join(format!("quorate-{}", node.client));
    }
    Ok(config)
}

/// Translates the names that Redis accepts for an address.
fn bind_address(name: &str) -> &str {
    match name {
        "*" => "0.0.0.0",
        "::*" => "::",
        "localhost" => "127.0.0.1",
        address => address,
    }
}

/// Returns the error for an unknown argument. It never includes a value, which may be a password.
fn unsupported(word: &str) -> String {
    let Some(option) = word.strip_prefix("--").and_then(|rest| rest.split(['=', ' ']).next())
    else {
        return "unexpected argument: each option takes one value, and redis.conf is not \
                supported; see quorate server --help"
            .to_owned();
    };
    let known = ALTERNATIVES.iter().find(|(names, _)| names.iter().any(|n| option.starts_with(n)));
    let otherwise = "see quorate server --help, or use CONFIG SET once the server runs";
    format!("--{option} is not supported: {}", known.map_or(otherwise, |(_, advice)| advice))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str, variables: &[(&str, &str)]) -> Result<Config, String> {
        let mut environment = Environment::default();
        for (key, value) in variables {
            environment.set(&format!("QUORATE_{key}"), key, value);
        }
        let matches = command().try_get_matches_from(line.split(' ')).unwrap();
        configure(&matches, environment).map_err(|error| error.to_string())
    }

    #[test]
    fn defaults_open_only_the_redis_port() {
        let config = read("server", &[]).unwrap();
        let node = &config.nodes()[0];
        assert_eq!(
            (node.host.as_str(), node.client, node.peer, node.http),
            ("127.0.0.1", 6379, 0, 0)
        );
        assert_eq!(config.data, Path::new("./quorate-6379"));
    }

    #[test]
    fn options_take_precedence_over_variables() {
        let variables = [("LIMITS_MEMORY", "1"), ("MAXMEMORY", "2"), ("PORT", "7"), ("DATA", "d")];
        let config = read("server", &variables).unwrap();
        assert_eq!((config.limits.memory, config.nodes()[0].client), (2, 7));
        assert_eq!(config.data, Path::new("d"));
        let config = read("server --maxmemory 1kb --port 8 --dir e --bind *", &variables).unwrap();
        assert_eq!((config.limits.memory, config.bind.as_deref()), (1024, Some("0.0.0.0")));
        assert_eq!(config.data, Path::new("e/quorate-8"));
        assert!(read("server --maxmemory-policy ALLKEYS-LRU", &[]).is_ok());
    }

    #[test]
    fn errors_name_the_option_and_an_alternative() {
        for (line, problem) in [
            ("--port 1 --appendonly no", "--appendonly is not supported: writes are durable"),
            ("--masterauth=secret", "--masterauth is not supported: for replication"),
            ("--hz 10", "--hz is not supported: see quorate server --help"),
            ("redis.conf", "unexpected argument"),
            ("--bind 127.0.0.1 ::1", "unexpected argument"),
            ("--maxmemory lots", "--maxmemory: limits.memory: expected a size such as 100mb"),
            ("--port 0", "--port: nodes[0].client: 0 leaves clients no way to connect"),
        ] {
            let error = read(&format!("server {line}"), &[]).unwrap_err();
            assert!(error.starts_with(problem), "{error}");
        }
    }
}
