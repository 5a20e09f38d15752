//! The authentication and TLS options shared by the tools. They follow redis-cli, except that a
//! password is never an argument, where other users of the machine could read it.

use clap::Args;
use quorate_config::{Config, Encryption, Node, Secret};
use quorate_transport::dial::Dialler;
use quorate_transport::tls::{Authorities, Identity, TlsClient};
use std::io::{self, IsTerminal};
use std::path::PathBuf;

const PASSWORD_VARIABLE: &str = "QUORATE_PASSWORD";

// No doc comment here: clap would use it as the description of the role.
#[allow(missing_docs)]
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Access")]
pub struct Login {
    /// User to log in as; "default" if only a password is given
    #[arg(long, value_name = "NAME", global = true)]
    pub user: Option<String>,
    /// File containing the password; otherwise it is read from QUORATE_PASSWORD or prompted for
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
}

impl Login {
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
        match (Secret::Env(PASSWORD_VARIABLE.into()).read().ok(), &self.user) {
            (None, Some(user)) if io::stdin().is_terminal() => {
                let typed = rpassword::prompt_password(format!("Password of {user}: "));
                typed.map(|typed| Some(typed.into())).map_err(|error| error.to_string())
            }
            (None, Some(user)) => Err(format!(
                "no password for {user}: pass --password-file, or set \
                     {PASSWORD_VARIABLE}"
            )),
            (password, _) => Ok(password),
        }
    }
}

/// Returns the client port that tools use for `node`, and whether that port uses TLS. A separate
/// TLS port is preferred if the node has one.
pub(crate) fn client_port(config: &Config, node: &Node) -> (u16, bool) {
    let usual = (node.client, config.security.encryption(node) != Encryption::Off);
    node.tls_client.map_or(usual, |port| (port, true))
}
