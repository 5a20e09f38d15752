//! The Redis or Valkey server that `admin follow`, `cutover`, `copy` and `compare` connect to.
//!
//! The user names the server with a [`Url`]. Messages name it by its host and port.

use super::{Cluster, Node, call, unexpected_reply};
use crate::link::{Link, LinkError};
use crate::login::Login;
use crate::output::{Failure, FailureKind, Reword};
use crate::url::Url;
use clap::Args;
use quorate_config::Secret;
use quorate_resp::Value;
use quorate_store::number::parse_int;
use quorate_transport::dial::{Channel, Dialler, Rejection};
use quorate_transport::socket::blocking::TcpStream;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

const PASSWORD_VARIABLE: &str = "QUORATE_SOURCE_PASSWORD";

/// The number of hash slots in a Redis Cluster.
const SLOTS: usize = 16_384;

/// The timeout for the requests that describe a server.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(30);

// No doc comment here: clap would use it as the description of the subcommand. The URL is parsed
// later, because clap's error messages would repeat it.
#[derive(Clone, Args)]
pub(super) struct SourceOptions {
    /// Redis or Valkey server, as redis://USER:PASSWORD@HOST:PORT/DATABASE, or rediss:// for TLS;
    /// only the host is required
    #[arg(value_name = "URL")]
    url: String,
    /// File containing the server's password; otherwise it is read from the URL or
    /// QUORATE_SOURCE_PASSWORD
    #[arg(long, value_name = "FILE")]
    source_password_file: Option<PathBuf>,
    /// CA certificate for verifying the server, instead of the system's trusted authorities
    #[arg(long, value_name = "FILE")]
    source_cacert: Option<PathBuf>,
    /// Client certificate for the server
    #[arg(long, value_name = "FILE", requires = "source_key")]
    source_cert: Option<PathBuf>,
    /// Private key for --source-cert
    #[arg(long, value_name = "FILE", requires = "source_cert")]
    source_key: Option<PathBuf>,
}

impl fmt::Debug for SourceOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SourceOptions").finish_non_exhaustive()
    }
}

impl SourceOptions {
    /// Parses the URL and loads the password and certificates, without connecting.
    pub(super) fn source(&self) -> Result<Source, Failure> {
        let Url { is_tls, user, password, addresses, database, .. } =
            Url::parse(&self.url).map_err(|problem| FailureKind::Usage.with(problem))?;
        let Ok([(host, port)]) = <[_; 1]>::try_from(addresses) else {
            return Err(FailureKind::Usage.with(
                "the source's URL must name one host: for a Redis Cluster, any node will do",
            ));
        };
        let password = match &self.source_password_file {
            Some(file) => Some(Secret::File(file.clone()).read().map_err(|e| e.to_string())?),
            None => password.or_else(|| Secret::Env(PASSWORD_VARIABLE.into()).read().ok()),
        };
        if password.is_none() && !user.is_empty() {
            // The user is not named, because redis-cli takes `redis://TEXT@HOST` as a password.
            return Err(format!(
                "the URL has a user but no password: pass --source-password-file, set \
                 {PASSWORD_VARIABLE}, or write redis://:PASSWORD@HOST for the default user"
            )
            .into());
        }
        let certificates = Login {
            cacert: self.source_cacert.clone(),
            cert: self.source_cert.clone(),
            key: self.source_key.clone(),
            ..Login::default()
        };
        if certificates.wants_tls() && !is_tls {
            return Err("--source-cacert and --source-cert need a rediss:// URL".into());
        }
        let tls = is_tls.then(|| certificates.tls_client()).transpose()?;
        let dialler = Dialler { tls, login: password.map(|password| (user, password)) };
        Ok(Source { host, port, database, dialler })
    }
}

/// A server's address and credentials. It is displayed as `host:port`.
#[derive(Clone, Debug)]
pub(super) struct Source {
    pub(super) host: String,
    pub(super) port: u16,
    /// The only database to read, if the URL names one.
    pub(super) database: Option<u32>,
    dialler: Dialler,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Source { host, port, .. } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

/// Adds the remedy to the error for a certificate that no trusted authority has signed.
fn with_remedy(error: LinkError) -> Failure {
    let remedy = match error.rejection().is_some_and(Rejection::is_untrusted) {
        true => "; pass the certificate of the server's CA as --source-cacert",
        false => "",
    };
    Failure::from(error).reword(|error| error + remedy)
}

impl Source {
    /// Connects and logs in. The connection starts in database 0. `timeout` applies to each read
    /// and write.
    pub(super) fn link(&self, timeout: Duration) -> Result<Link, Failure> {
        let mut link =
            Link::new(self.host.clone(), self.port, self.dialler.clone()).with_timeout(timeout);
        link.connect().map_err(with_remedy)?;
        Ok(link)
    }

    /// Connects and logs in like [`Source::link`], but returns the unbuffered byte stream.
    pub(super) fn channel(&self, timeout: Duration) -> Result<Channel<TcpStream>, Failure> {
        let channel = self.dialler.log_in(&self.host, self.port, timeout);
        channel.map_err(|error| with_remedy(LinkError::Connect(self.to_string(), error)))
    }

    /// Returns the server as a cluster of one node, for a [`super::retry::RetryingClient`].
    pub(super) fn as_cluster(&self) -> Cluster {
        let Source { host, port, dialler, .. } = self.clone();
        let node = Node { host, client: port, dialler, ..Node::default() };
        Cluster { name: self.to_string(), nodes: vec![node], connect: None }
    }

    /// Returns the server's family, version and mode.
    pub(super) fn server(&self) -> Result<Server, Failure> {
        let fields = info(&mut self.link(DESCRIBE_TIMEOUT)?, "server")?;
        Server::from_info(&fields).ok_or_else(|| format!("{self}: INFO reports no version").into())
    }

    /// Returns the primaries of a Redis Cluster, ordered by their first slot. Any other server is
    /// its own only shard.
    ///
    /// # Errors
    /// Fails if a slot has no primary, because the keys of that slot would be missed.
    pub(super) fn shards(&self) -> Result<Vec<Shard>, Failure> {
        if !self.server()?.is_cluster {
            let slots = vec![std::ops::RangeInclusive::new(0, SLOTS as u16 - 1)];
            return Ok(vec![Shard { primary: self.clone(), slots }]);
        }
        let reply = call(&mut self.link(DESCRIBE_TIMEOUT)?, &["CLUSTER", "SLOTS"]);
        let shards = reply.and_then(|reply| self.parse_shards(&reply));
        shards.reword(|reason| format!("{self}: CLUSTER SLOTS: {reason}"))
    }

    /// Returns the shards like [`Source::shards`], but fails while a slot is moving. Some of its
    /// keys may be on a new node, which is not listed until it owns a slot.
    pub(super) fn settled_shards(&self) -> Result<Vec<Shard>, Failure> {
        let (shards, is_cluster) = (self.shards()?, self.server()?.is_cluster);
        for Shard { primary, .. } in shards.iter().filter(|_| is_cluster) {
            if primary.has_moving_slots()? {
                return Err(
                    format!("slots are moving at {primary}: finish the resharding first").into()
                );
            }
        }
        Ok(shards)
    }

    /// Returns whether a node of a Redis Cluster is importing or migrating a slot.
    pub(super) fn has_moving_slots(&self) -> Result<bool, Failure> {
        // A node lists such slots in brackets.
        match call(&mut self.link(DESCRIBE_TIMEOUT)?, &["CLUSTER", "NODES"])? {
            Value::Bulk(text) => Ok(text.windows(2).any(|pair| pair == b" [")),
            other => Err(unexpected_reply(&other).about(format!("{self}: CLUSTER NODES"))),
        }
    }

    fn parse_shards(&self, reply: &Value) -> Result<Vec<Shard>, Failure> {
        let Value::Array(rows) = reply else { return Err(unexpected_reply(reply)) };
        let ranges: Option<Vec<_>> = rows.iter().map(|row| self.parse_range(row)).collect();
        let mut ranges = ranges.ok_or("a primary has no usable address")?;
        ranges.sort_by_key(|(slots, _)| *slots.start());
        let served: usize = ranges.iter().map(|(slots, _)| slots.len()).sum();
        if served != SLOTS {
            return Err(format!(
                "only {served} of {SLOTS} slots have a primary: repair the Redis Cluster first"
            )
            .into());
        }
        let mut shards: Vec<Shard> = Vec::new();
        for (slots, primary) in ranges {
            let address = (&primary.host, primary.port);
            match shards.iter_mut().find(|one| (&one.primary.host, one.primary.port) == address) {
                Some(shard) => shard.slots.push(slots),
                None => shards.push(Shard { primary, slots: vec![slots] }),
            }
        }
        Ok(shards)
    }

    /// Parses one row of `CLUSTER SLOTS` into its slots and their primary.
    fn parse_range(&self, row: &Value) -> Option<(RangeInclusive<u16>, Source)> {
        let Value::Array(row) = row else { return None };
        let [Value::Int(first), Value::Int(last), Value::Array(primary), ..] = &row[..] else {
            return None;
        };
        let [host, Value::Int(port), ..] = &primary[..] else { return None };
        let host = match host {
            Value::Bulk(host) if host == b"?" => return None,
            Value::Bulk(host) if !host.is_empty() => String::from_utf8_lossy(host).into_owned(),
            // An empty or null host stands for the host that received the request.
            _ => self.host.clone(),
        };
        let slots = u16::try_from(*first).ok()?..=u16::try_from(*last).ok()?;
        Some((slots, Source { host, port: u16::try_from(*port).ok()?, ..self.clone() }))
    }
}

/// A primary and the hash slots that it serves.
#[derive(Clone, Debug)]
pub(super) struct Shard {
    pub(super) primary: Source,
    pub(super) slots: Vec<RangeInclusive<u16>>,
}

/// The product that a server runs. The two have diverged since Redis 7.2.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Family {
    Redis,
    Valkey,
}

/// A server's description of itself. It is displayed as, for example, `Valkey 9.0.1`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Server {
    pub(super) family: Family,
    /// The major, minor and patch version.
    pub(super) version: [u32; 3],
    pub(super) is_cluster: bool,
}

impl Server {
    fn from_info(fields: &BTreeMap<String, String>) -> Option<Server> {
        // Valkey also reports a fixed `redis_version`, for old clients.
        let (family, version) = match fields.get("valkey_version") {
            Some(version) => (Family::Valkey, version),
            None => (Family::Redis, fields.get("redis_version")?),
        };
        let mut numbers = version.split('.').map(|number| number.parse().unwrap_or(0));
        let version = [(); 3].map(|()| numbers.next().unwrap_or(0));
        let mode = fields.get("server_mode").or(fields.get("redis_mode"));
        Some(Server { family, version, is_cluster: mode.is_some_and(|mode| mode == "cluster") })
    }
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor, patch] = self.version;
        write!(f, "{:?} {major}.{minor}.{patch}", self.family)
    }
}

/// Returns the fields of one section of `INFO`, by name.
pub(super) fn info(link: &mut Link, section: &str) -> Result<BTreeMap<String, String>, Failure> {
    let text = match call(link, &["INFO", section]) {
        Ok(Value::Bulk(text)) => Ok(text),
        Ok(Value::Error(error)) if error.starts_with("NOAUTH") => Err(Failure::from_reply(&error))
            .reword(|error| {
                format!("{error} Pass --source-password-file, or set {PASSWORD_VARIABLE}")
            }),
        Ok(other) => Err(unexpected_reply(&other)),
        Err(lost) => Err(lost),
    };
    Ok(parse_info(&text.reword(|reason| format!("{}: INFO: {reason}", link.address()))?))
}

/// Converts a reply to `TIME` to Unix milliseconds.
pub(super) fn parse_time(reply: &Value) -> Option<i64> {
    let Value::Array(parts) = reply else { return None };
    let [Value::Bulk(seconds), Value::Bulk(micros)] = &parts[..] else { return None };
    parse_int(seconds)?.checked_mul(1000)?.checked_add(parse_int(micros)? / 1000)
}

/// Returns the fields of a reply to `INFO`, by name.
pub(super) fn parse_info(text: &[u8]) -> BTreeMap<String, String> {
    let text = String::from_utf8_lossy(text);
    let fields = text.lines().filter_map(|line| line.split_once(':'));
    fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valkey_is_recognised_despite_its_redis_version() {
        let fields =
            [("redis_version", "7.2.4"), ("valkey_version", "9.1.0"), ("server_mode", "cluster")];
        let fields = fields.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let server = Server::from_info(&fields).unwrap();
        assert_eq!((server.to_string().as_str(), server.is_cluster), ("Valkey 9.1.0", true));
    }

    #[test]
    fn slot_ranges_are_grouped_by_primary_and_must_be_complete() {
        let row = |first, last, host: &str, port| {
            let primary = Value::Array(vec![Value::Bulk(host.into()), Value::Int(port)]);
            Value::Array(vec![Value::Int(first), Value::Int(last), primary])
        };
        let seed =
            Source { host: "seed".into(), port: 1, database: None, dialler: Dialler::default() };
        let mut rows = vec![row(200, 16_383, "", 1), row(100, 199, "b", 2), row(0, 99, "", 1)];
        let shards = seed.parse_shards(&Value::Array(rows.clone())).unwrap();
        let shown: Vec<_> =
            shards.iter().map(|shard| format!("{} {:?}", shard.primary, shard.slots)).collect();
        assert_eq!(shown, ["seed:1 [0..=99, 200..=16383]", "b:2 [100..=199]"]);
        rows.pop();
        let error = seed.parse_shards(&Value::Array(rows)).unwrap_err();
        assert!(error.message.starts_with("only 16284 of 16384 slots"), "{error:?}");
    }
}
