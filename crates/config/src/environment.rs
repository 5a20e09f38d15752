//! The inputs of a configuration besides its file: environment variables, command-line options and
//! the available memory.
//!
//! A variable's name is `QUORATE_` and a setting's path in upper case, joined by underscores:
//!
//! | Variable | Setting |
//! | --- | --- |
//! | `QUORATE_LIMITS_QUERY_BUFFER=1mb` | `limits.query_buffer` |
//! | `QUORATE_NODES_0_HOST=a` | `nodes[0].host` |
//! | `QUORATE_TLS={ dir: certs }` | The whole `tls` mapping |
//!
//! The file's settings need no list of variables. [`crate::yaml`] matches the names against each
//! mapping's known fields while the file is read, so a new setting needs no code here.

use crate::machine;
use crate::yaml::{Override, Tree, below};
use quorate_sys::process::physical_memory;
use std::path::PathBuf;

const PREFIX: &str = "QUORATE_";

/// The values that override a configuration file, and the memory that determines its defaults.
#[derive(Debug, Default)]
pub struct Environment {
    pub(crate) overrides: Vec<Override>,
    /// The memory available to the process in bytes, or 0 if it is unknown.
    pub(crate) memory: u64,
    /// The directory to which the file's paths are relative. It is empty for the working directory.
    pub(crate) directory: PathBuf,
}

impl Environment {
    /// Returns the variables and the available memory of this process.
    pub fn current() -> Environment {
        let variables = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.to_string_lossy().into_owned()))
        });
        let memory = machine::available_memory(&machine::read_file, physical_memory());
        Environment::new(variables, memory.unwrap_or(0))
    }

    /// Returns an environment with the given variables and bytes of memory. Empty variables count
    /// as unset.
    pub(crate) fn new(variables: impl Iterator<Item = (String, String)>, memory: u64) -> Self {
        let setting = |(source, value): (String, String)| {
            let key = source.strip_prefix(PREFIX)?.to_owned();
            let is_setting = !value.is_empty() && !is_service_link(&key, &value);
            is_setting.then(|| Override {
                source,
                key,
                value: Tree::of_variable(&value),
                text: value,
            })
        };
        let mut overrides: Vec<Override> = variables.filter_map(setting).collect();
        overrides.sort_by(|a, b| a.key.cmp(&b.key));
        Environment { overrides, memory, directory: PathBuf::new() }
    }

    /// Returns whether the setting `key`, such as `LIMITS_MEMORY`, is overridden.
    pub fn contains(&self, key: &str) -> bool {
        self.overrides.iter().any(|one| one.key == key)
    }

    /// Removes the variable `QUORATE_{key}`, and returns its name and value.
    pub fn take(&mut self, key: &str) -> Option<(String, String)> {
        let index = self.overrides.iter().position(|one| one.key == key)?;
        let Override { source, text, .. } = self.overrides.remove(index);
        Some((source, text))
    }

    /// Overrides the setting `key` and any variables for it. `value` is never read as a list or a
    /// mapping. `source` names its origin in error messages.
    pub fn set(&mut self, source: &str, key: &str, value: &str) {
        self.overrides.retain(|one| below(&one.key, key).is_none());
        let (source, key) = (source.to_owned(), key.to_owned());
        self.overrides.push(Override {
            source,
            key,
            value: Tree::scalar(value),
            text: value.to_owned(),
        });
    }
}

/// Returns whether Kubernetes or Docker generated the variable for a service whose name starts with
/// `quorate`. Examples are `QUORATE_TLS_SERVICE_HOST`, `QUORATE_PORT=tcp://10.0.0.1:6379` and
/// `QUORATE_PORT_6379_TCP_ADDR`.
fn is_service_link(key: &str, value: &str) -> bool {
    let words: Vec<&str> = key.split('_').collect();
    let is_address = ["tcp://", "udp://", "sctp://"].iter().any(|scheme| value.starts_with(scheme));
    (key.ends_with("PORT") && is_address)
        || words.windows(2).any(|words| matches!(words, ["SERVICE", "HOST" | "PORT"]))
        || words.windows(3).any(|words| matches!(words, ["PORT", _, "TCP" | "UDP" | "SCTP"]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, Replication, Secret};
    use std::path::Path;

    const FILE: &str = "cluster: shop\nnodes: [{ id: 1, host: a, client: 1, peer: 2, http: 3 }]\n\
                        limits: { key: 100, value: 200 }\nsecret: plain";
    const GIB: u64 = 1 << 30;

    fn environment(variables: &[&str], memory: u64) -> Environment {
        let split = |line: &&str| {
            let (name, value) = line.split_once('=').unwrap();
            (format!("{PREFIX}{name}"), value.to_owned())
        };
        Environment::new(variables.iter().map(split), memory)
    }

    fn read(variables: &[&str]) -> Result<Config, String> {
        Config::parse_in("c.yaml", FILE, &environment(variables, GIB)).map_err(|e| e.to_string())
    }

    #[test]
    fn variables_override_single_fields() {
        let config = read(&[
            "LIMITS_KEY=1kb",
            "LIMITS_QUERY_BUFFER=2Mi",
            "LIMITS_VALUE=",
            "NODES_0_HOST=b",
            "NODES_0_TLS_CLIENT=4",
            "TLS={ dir: certs, peers: true }",
            "TLS_PEERS=false",
            "TLS_CLIENT_CERTIFICATES=true",
            "TABLES_0_INDEX=5",
            "TABLES_0_NAME=cache",
            "HTTP_TABLE=5",
            "LOG_LEVEL=off",
            "SECRET_FILE=key",
            "HTTP_TOKEN=007",
        ])
        .unwrap();
        let limits = config.limits;
        assert_eq!((limits.key, limits.query_buffer, limits.value), (1024, 2 << 20, 200));
        let node = &config.nodes()[0];
        assert_eq!((node.host.as_str(), node.client, node.tls_client), ("b", 1, Some(4)));
        let tls = config.security.tls.as_ref().unwrap();
        assert!(!tls.peers && tls.client_certificates && tls.ca == Path::new("certs/ca.crt"));
        assert_eq!(config.table(config.http_table).name.as_deref(), Some("cache"));
        assert_eq!(config.log_level, log::LevelFilter::Off);
        assert_eq!(config.security.secret, Some(Secret::File("key".into())));
        assert_eq!(config.security.http_token, Some(Secret::Plain("007".into())));
        assert_eq!(config.security.warnings(), [""; 0], "no secret is in the file");
    }

    #[test]
    fn variables_can_replace_the_whole_file() {
        let variables = environment(&["CLUSTER=a", "NODES=[{ id: 7, host: b, client: 1 }]"], 0);
        assert_eq!(Config::parse_in("empty", "", &variables).unwrap().nodes()[0].id.0, 7);
    }

    #[test]
    fn options_override_variables_and_are_literal() {
        let mut variables = environment(&["SECRET_FILE=key"], 0);
        variables.set("--secret", "SECRET", "{ env: A }");
        let secret = Config::parse_in("c.yaml", FILE, &variables).unwrap().security.secret;
        assert_eq!(secret, Some(Secret::Plain("{ env: A }".into())));
    }

    #[test]
    fn errors_name_the_variable() {
        for (variable, problem) in [
            ("THREADS=0", "QUORATE_THREADS: threads: 0 is out of range; expected 1 to 256"),
            ("LIMITS_MEMROY=1", "QUORATE_LIMITS_MEMROY: limits: unknown field; did you mean"),
            ("DATA_DIR=a", "QUORATE_DATA_DIR: data: expected text, found a nested field"),
            ("NODES_2_ID=3", "QUORATE_NODES_2_ID: nodes: expected a position in the list"),
            ("NODES_1_ID=3", "QUORATE_NODES_1_ID: nodes[1].host: is missing"),
            ("LOG={ levl: info }", "QUORATE_LOG: log.levl: unknown field"),
        ] {
            let error = read(&[variable]).unwrap_err();
            assert!(error.starts_with(problem), "{error}");
        }
    }

    #[test]
    fn foreign_variables_change_nothing() {
        let mut config = read(&[
            "PASSWORD=of a tool",
            "PORT=tcp://10.0.0.1:6379",
            "TLS_PORT=tcp://10.0.0.1:6380",
            "TLS_PORT_6380_TCP_ADDR=10.0.0.1",
            "CLUSTER_SERVICE_HOST=10.0.0.1",
            "NODES_SERVICE_PORT_PEER=7101",
        ])
        .unwrap();
        assert_eq!(std::mem::take(&mut config.variables), [("QUORATE_PASSWORD".to_owned(), false)]);
        assert_eq!(config, read(&[]).unwrap());
    }

    #[test]
    fn memory_limit_and_log_sizes_follow_the_available_memory() {
        let limit = |variables| read(variables).unwrap().limits.memory as u64;
        assert_eq!(limit(&[]), limit(&["LIMITS_MEMORY=60%"]));
        assert_eq!(limit(&["LIMITS_MEMORY=25%"]), GIB / 4);
        assert_eq!(limit(&["LIMITS_MEMORY=100mb"]), 100 << 20);
        assert_eq!(limit(&["LIMITS_MEMORY=0"]), 0);
        assert_eq!(limit(&["PROCESS_MEMORY=25%"]), GIB / 8);
        assert_eq!(read(&[]).unwrap().replication.snapshot_after, GIB / 8);
        let configured = read(&["REPLICATION_RETAIN=100mb"]).unwrap().replication;
        assert_eq!(configured.snapshot_after, Replication::default().snapshot_after);

        assert_eq!(read(&["REPLICATION_SEGMENT=4mb"]).unwrap().replication.retain, GIB / 128);

        let local = Config::local_in(4, 7000, &environment(&[], 8 * GIB)).unwrap();
        assert_eq!((local.limits.memory >> 20, local.process_memory), (1228, 8 * GIB));
        assert_eq!(local.replication, Replication::default());
    }

    #[test]
    fn largest_request_follows_the_available_memory() {
        let mebibytes = |variables: &[&str], memory: u64| {
            let limits = Config::local_in(1, 7000, &environment(variables, memory)).unwrap().limits;
            (limits.value >> 20, limits.query_buffer >> 20, limits.transaction >> 20)
        };
        assert_eq!(mebibytes(&[], GIB / 4), (8, 9, 9));
        assert_eq!(mebibytes(&[], 8 * GIB), (64, 256, 128));
        assert_eq!(mebibytes(&[], 64 * GIB), (64, 1024, 128));
        assert_eq!(mebibytes(&[], 0), (64, 1024, 128));
        assert_eq!(mebibytes(&["LIMITS_VALUE=100MiB"], GIB / 4), (100, 101, 101));
        assert_eq!(mebibytes(&["LIMITS_QUERY_BUFFER=2MiB"], GIB / 4), (8, 2, 9));
    }

    #[test]
    fn taken_variable_is_literal() {
        let taken = environment(&["MAXMEMORY=[1]"], 0).take("MAXMEMORY");
        assert_eq!(taken, Some(("QUORATE_MAXMEMORY".into(), "[1]".into())));
    }
}
