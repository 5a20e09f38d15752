//! The address, authentication and TLS options that the tools share. They follow redis-cli.

use crate::link::{Link, LinkError};
use crate::url::Url;
use clap::Args;
use quorate_config::{Config, Encryption, Node, Secret};
use quorate_resp::Value;
use quorate_transport::dial::Dialler;
use quorate_transport::tls::{Authorities, Identity, TlsClient};
use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::time::Duration;

const PASSWORD_VARIABLE: &str = "QUORATE_PASSWORD";
const URL_VARIABLE: &str = "QUORATE_URL";

/// The ports of a default local cluster, and that of `quorate server`. The latter comes last,
/// because it may belong to a Redis server.
const DEFAULT_PORTS: [u16; 4] = [7001, 7002, 7003, 6379];

/// The timeout for each step of probing a default port.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// One server's address, and the means of logging in to it.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// The host name or address.
    pub host: String,
    /// The client port.
    pub port: u16,
    /// The table that the URL names.
    pub table: Option<u32>,
    /// The options, completed from the URL.
    pub login: Login,
}

// No doc comment here: clap would use it as the description of the role.
#[allow(missing_docs)]
#[derive(Clone, Default, Args)]
#[command(next_help_heading = "Access")]
pub struct Login {
    /// Any node, as redis://USER:PASSWORD@HOST:PORT or rediss:// for TLS [default: QUORATE_URL, or
    /// a local cluster or server on its default port]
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

    /// Returns the server to connect to. Separate options take precedence over the parts of a URL.
    ///
    /// With a `host` or a `port`, the URL of the environment is ignored, so that its password goes
    /// to no other server. Without any port, this [probes](Login::probe) the default ones.
    pub fn endpoint(&self, host: Option<&str>, port: Option<u16>) -> Result<Endpoint, String> {
        let url =
            if host.is_some() || port.is_some() { self.url.clone() } else { self.given_url() };
        let Some(url) = url.as_deref().map(Url::parse).transpose()? else {
            let host = host.unwrap_or("127.0.0.1").to_owned();
            let port = port.map_or_else(|| self.probe(&host), Ok)?;
            return Ok(Endpoint { host, port, table: None, login: self.clone() });
        };
        let login = Login {
            user: self.user.clone().or((!url.user.is_empty()).then_some(url.user)),
            password: self.password.clone().or(url.password),
            tls: self.tls || url.is_tls,
            cacert: self.cacert.clone().or(url.cacert),
            ..self.clone()
        };
        let (host, port) = (host.map_or(url.host, str::to_owned), port.unwrap_or(url.port));
        Ok(Endpoint { host, port, table: url.database, login })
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
