//! The address, authentication and TLS options that the tools share. They follow redis-cli.

use crate::link::{Link, LinkError};
use crate::url::Url;
use clap::Args;
use quorate_config::{Config, Encryption, Node, Secret, host_and_port};
use quorate_resp::Value;
use quorate_transport::dial::Dialler;
use quorate_transport::tls::{Authorities, Identity, TlsClient};
use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::sync::mpsc;
use std::time::Duration;

const PASSWORD_VARIABLE: &str = "QUORATE_PASSWORD";
const URL_VARIABLE: &str = "QUORATE_URL";

/// The ports of a default local cluster, and that of `quorate server`. The latter comes last,
/// because it may belong to a Redis server.
const DEFAULT_PORTS: [u16; 4] = [7001, 7002, 7003, 6379];

/// The timeout for each step of probing a default port.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The time for which one of several hosts may stay silent before the next is tried as well.
const STAGGER: Duration = Duration::from_millis(500);

/// The timeout for each step of asking one of several hosts whether it is up.
const PING_TIMEOUT: Duration = Duration::from_secs(3);

/// The addresses of a server or of a cluster's nodes, and the means of logging in.
#[derive(Clone, Debug)]
pub(crate) struct Endpoint {
    /// The hosts and their client ports, in order of preference. There is at least one.
    pub addresses: Vec<(String, u16)>,
    /// The table that the URL names.
    pub table: Option<u32>,
    /// The options, completed from the URL.
    pub login: Login,
}

impl Endpoint {
    /// Runs `ask` for each address in order, until an answer satisfies `is_usable`. Returns the
    /// answers in order of arrival, so a usable one is the last.
    ///
    /// A silent host delays the next by only [`STAGGER`]. Its thread is left to time out.
    pub(crate) fn ask_in_turn<T: Send + 'static>(
        &self,
        ask: impl FnOnce(String, u16) -> T + Clone + Send + 'static,
        is_usable: impl Fn(&T) -> bool,
    ) -> Vec<T> {
        if let [(host, port)] = &self.addresses[..] {
            return vec![ask(host.clone(), *port)];
        }
        let (sender, receiver) = mpsc::sync_channel(self.addresses.len());
        let mut answers = Vec::new();
        for (host, port) in self.addresses.iter().cloned() {
            let (ask, sender) = (ask.clone(), sender.clone());
            let attempt = move || drop(sender.send(ask(host, port)));
            if std::thread::Builder::new().spawn(attempt.clone()).is_err() {
                attempt();
            }
            answers.extend(receiver.recv_timeout(STAGGER));
            if answers.last().is_some_and(&is_usable) {
                return answers;
            }
        }
        drop(sender);
        while !answers.last().is_some_and(&is_usable)
            && let Ok(answer) = receiver.recv()
        {
            answers.push(answer);
        }
        answers
    }

    /// Returns an unconnected link to the first host that answers `PING`, or else to one that
    /// replies with an error such as `LOADING`. A single host is not asked.
    pub(crate) fn choose(&self, dialler: &Dialler) -> Result<Link, LinkError> {
        if let [(host, port)] = &self.addresses[..] {
            return Ok(Link::new(host.clone(), *port, dialler.clone()));
        }
        let dialler = dialler.clone();
        let ping = move |host: String, port| {
            let mut link =
                Link::new(host.clone(), port, dialler.clone()).with_timeout(PING_TIMEOUT);
            link.connect_timeout = PING_TIMEOUT;
            let sent = link.connect().and_then(|()| link.send(&[b"PING".to_vec()]));
            (Link::new(host, port, dialler), sent.and_then(|()| link.receive()))
        };
        // A user without the permission for `PING` may still run other commands.
        let is_up =
            |reply: &Value| !matches!(reply, Value::Error(error) if !error.starts_with("NOPERM "));
        let answers = self.ask_in_turn(ping, |(_, reply)| reply.as_ref().is_ok_and(is_up));
        // After a rejection, the caller's own attempt reports the reason.
        let ranked = answers.into_iter().filter_map(|(link, reply)| match reply {
            Ok(reply) => Some((1 + u8::from(is_up(&reply)), link)),
            Err(error) => error.rejection().map(|_| (0, link)),
        });
        ranked.max_by_key(|(rank, _)| *rank).map(|(_, link)| link).ok_or_else(|| {
            let all = self.addresses.iter().map(|(host, port)| host_and_port(host, *port));
            LinkError::Connect(Vec::from_iter(all).join(","), io::Error::other("no host responds"))
        })
    }
}

// No doc comment here: clap would use it as the description of the role.
#[allow(missing_docs)]
#[derive(Clone, Default, Args)]
#[command(next_help_heading = "Access")]
pub struct Login {
    /// Any nodes, as redis://USER:PASSWORD@HOST:PORT,HOST:PORT or rediss:// for TLS [default:
    /// QUORATE_URL, or a local cluster or server on its default port]
    #[arg(id = "cluster_url", long = "url", value_name = "URL", global = true)]
    pub url: Option<String>,
    /// User to log in as; "default" if only a password is given
    #[arg(long, value_name = "NAME", global = true)]
    pub user: Option<String>,
    /// File containing the password; otherwise it comes from the URL or QUORATE_PASSWORD, or is
    /// prompted for
    #[arg(long, value_name = "FILE", global = true)]
    pub password_file: Option<PathBuf>,
    /// Use TLS; implied by --cacert and --cert
    #[arg(long, global = true)]
    pub tls: bool,
    /// CA certificate for verifying the nodes, instead of the system's trusted authorities
    #[arg(long, value_name = "FILE", global = true)]
    pub cacert: Option<PathBuf>,
    /// Client certificate
    #[arg(long, value_name = "FILE", requires = "key", global = true)]
    pub cert: Option<PathBuf>,
    /// Private key for --cert
    #[arg(long, value_name = "FILE", requires = "cert", global = true)]
    pub key: Option<PathBuf>,
    /// The password from a URL, or from the client's `-a`.
    #[arg(skip)]
    pub password: Option<Vec<u8>>,
}

impl std::fmt::Debug for Login {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Login").finish_non_exhaustive()
    }
}

impl Login {
    /// Returns the URL of `--url` or of the environment.
    pub fn given_url(&self) -> Option<String> {
        self.url.clone().or_else(|| std::env::var(URL_VARIABLE).ok().filter(|url| !url.is_empty()))
    }

    /// Returns the servers to connect to. Separate options take precedence over the parts of a URL.
    ///
    /// With a `host` or a `port`, the URL of the environment is ignored, so that its password goes
    /// to no other server. Without any port, this [probes](Login::probe) the default ones.
    pub(crate) fn endpoint(
        &self,
        host: Option<&str>,
        port: Option<u16>,
    ) -> Result<Endpoint, String> {
        let url =
            if host.is_some() || port.is_some() { self.url.clone() } else { self.given_url() };
        let Some(url) = url.as_deref().map(Url::parse).transpose()? else {
            let host = host.unwrap_or("127.0.0.1").to_owned();
            let port = port.map_or_else(|| self.probe(&host), Ok)?;
            return Ok(Endpoint {
                addresses: vec![(host, port)],
                table: None,
                login: self.clone(),
            });
        };
        let login = Login {
            user: self.user.clone().or((!url.user.is_empty()).then_some(url.user)),
            password: self.password.clone().or(url.password),
            tls: self.tls || url.is_tls,
            cacert: self.cacert.clone().or(url.cacert),
            ..self.clone()
        };
        let overridden =
            |(url_host, url_port)| (host.map_or(url_host, str::to_owned), port.unwrap_or(url_port));
        let mut addresses = Vec::from_iter(url.addresses.into_iter().map(overridden));
        addresses.dedup();
        Ok(Endpoint { addresses, table: url.database, login })
    }

    /// Returns the addresses in the URL, and a dialler with the options completed from that URL.
    pub fn addresses_and_dialler(&self) -> Result<(Vec<(String, u16)>, Dialler), String> {
        let Endpoint { addresses, login, .. } = self.endpoint(None, None)?;
        Ok((addresses, login.dialler()?))
    }

    /// Returns the first default port that is open, and skips a Redis server that reveals itself.
    /// The probe sends no password. If no port is open, the caller's attempt reports that.
    fn probe(&self, host: &str) -> Result<u16, String> {
        let mut foreign = None;
        for port in DEFAULT_PORTS {
            let mut link = Link::new(host.to_owned(), port, Dialler::default());
            link.connect_timeout = PROBE_TIMEOUT;
            let mut link = link.with_timeout(PROBE_TIMEOUT);
            if link.connect().is_err() {
                continue;
            }
            let request = [b"CLUSTER".to_vec(), b"STATUS".to_vec()];
            match (!self.wants_tls()).then(|| link.send(&request).and_then(|()| link.receive())) {
                Some(Ok(Value::Error(error))) if is_from_another_server(&error) => {}
                Some(Err(LinkError::Protocol(_))) => {}
                _ => return Ok(port),
            }
            foreign.get_or_insert(port);
        }
        foreign.map_or(Ok(DEFAULT_PORTS[0]), |port| {
            Err(format!("{host}:{port} is not a Quorate node: name a server with --url"))
        })
    }

    /// Returns whether the options or the environment provide a password or a certificate.
    pub fn has_credentials(&self) -> bool {
        let has_file = self.password_file.is_some() || self.cert.is_some();
        has_file || self.user.is_some() || std::env::var_os(PASSWORD_VARIABLE).is_some()
    }

    /// Returns whether the options require TLS.
    pub(crate) fn wants_tls(&self) -> bool {
        self.tls || self.cacert.is_some() || self.cert.is_some()
    }

    /// Builds a dialler, loading the password and certificates that the options specify.
    pub fn dialler(&self) -> Result<Dialler, String> {
        let user = self.user.clone().unwrap_or_else(|| "default".to_owned());
        let login = self.password()?.map(|password| (user, password));
        Ok(Dialler { tls: self.wants_tls().then(|| self.tls_client()).transpose()?, login })
    }

    /// Returns these options with `--cacert` defaulting to the CA in the cluster's configuration.
    pub(crate) fn with_cluster_ca(&self, config: &Config) -> Login {
        let named = config.security.tls.as_ref().map(|tls| tls.ca.clone());
        Login { cacert: self.cacert.clone().or(named), ..self.clone() }
    }

    /// Loads the certificates that the options specify.
    pub(crate) fn tls_client(&self) -> Result<TlsClient, String> {
        let authorities = self
            .cacert
            .as_deref()
            .map_or_else(|| Ok(Authorities::from_system()), Authorities::read)?;
        let own =
            self.cert.as_ref().zip(self.key.as_ref()).map(|(cert, key)| Identity::read(cert, key));
        Ok(TlsClient::new(own.transpose()?.as_ref(), &authorities)?)
    }

    fn password(&self) -> Result<Option<Vec<u8>>, String> {
        if let Some(file) = &self.password_file {
            return Secret::File(file.clone()).read().map(Some).map_err(|error| error.to_string());
        }
        let variable = || Secret::Env(PASSWORD_VARIABLE.into()).read().ok();
        // No message names the user, because redis-cli takes `redis://TEXT@HOST` as a password.
        match (self.password.clone().or_else(variable), &self.user) {
            (None, Some(_)) if io::stdin().is_terminal() => prompt_password().map(Some),
            (None, Some(_)) => Err(format!(
                "no password for the user: pass --password-file, or set {PASSWORD_VARIABLE}"
            )),
            (password, _) => Ok(password),
        }
    }
}

/// Returns whether an error for `CLUSTER STATUS` comes from a server that lacks the command.
pub(crate) fn is_from_another_server(error: &str) -> bool {
    error.starts_with("ERR ") && (error.contains("unknown") || error.contains("cluster support"))
}

/// Reads a password from the terminal, without showing it.
pub(crate) fn prompt_password() -> Result<Vec<u8>, String> {
    rpassword::prompt_password("Password: ").map(Vec::from).map_err(|error| error.to_string())
}

/// Returns the client port that tools use for `node`, and whether that port uses TLS. A separate
/// TLS port is preferred if the node has one.
pub(crate) fn client_port(config: &Config, node: &Node) -> (u16, bool) {
    let usual = (node.client, config.security.encryption(node) != Encryption::Off);
    node.tls_client.map_or(usual, |port| (port, true))
}
