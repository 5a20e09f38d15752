//! Loads a node's users, certificates and secrets at startup. Certificates and secrets are reloaded
//! on SIGHUP.

use crate::actors::node::NodeSecurity;
use crate::net::credentials::Credentials;
use quorate_acl::password::PasswordHash;
use quorate_base::error::{Error, Result};
use quorate_cluster::challenge::ClusterSecret;
use quorate_config::{Config, Node, Secret, Tls};
use quorate_sys::clock::wall_clock;
use quorate_sys::process::forbid_core_dumps;
use quorate_transport::tls::{Authorities, Identity, TlsClient, TlsServer};
use std::sync::Arc;
use tokio::sync::watch;

/// The node logs a warning when its certificate expires in fewer than this many days.
pub(super) const WARNING_DAYS: i64 = 30;

/// A handle for reloading the certificates and secrets of a running node on SIGHUP.
pub(super) struct Reloader {
    node: Node,
    credentials: watch::Sender<Arc<Credentials>>,
}

/// Loads the node's users and credentials. Fails if the node would be exposed to the network
/// without protection.
pub(super) fn read(config: &Config, node: &Node) -> Result<(NodeSecurity, Reloader)> {
    if config.security.is_on() {
        forbid_core_dumps();
    }
    let declared = config.security.users()?;
    config.check_protection(node, &declared)?;
    let (sender, credentials) = watch::channel(Arc::new(credentials(config, node)?));
    Ok((
        NodeSecurity { declared, credentials },
        Reloader { node: node.clone(), credentials: sender },
    ))
}

impl Reloader {
    /// Warns if the node's certificate expires soon.
    pub(super) fn warn_of_expiry(&self) {
        let Some(expires) = self.credentials.borrow().expires else { return };
        let (id, days) = (self.node.id, (expires - (wall_clock().0 / 1000) as i64) / 86_400);
        if days < WARNING_DAYS {
            log::warn!(target: "node", "the certificate of node {id} expires in {days} days: renew it");
        }
    }

    /// Reloads the credentials from the same files. If any file is invalid, the old credentials
    /// stay in use.
    pub(super) fn reload(&self, config: &Config) -> Result<()> {
        self.credentials.send_replace(Arc::new(credentials(config, &self.node)?));
        Ok(())
    }
}

fn credentials(config: &Config, node: &Node) -> Result<Credentials> {
    let security = &config.security;
    let key = |secret: &Option<Secret>, field| {
        secret.as_ref().map(|secret| secret.read_key(field)).transpose()
    };
    let tls = security.tls.as_ref().map(|tls| tls_credentials(tls, node)).transpose();
    let with_hint = |reason| {
        Error::Config(format!("tls: {reason}; generate certificates with `quorate certs DIR`"))
    };
    Ok(Credentials {
        secret: key(&security.secret, "secret")?
            .map(|secret| ClusterSecret::new(config.cluster(), &secret)),
        token: key(&security.http_token, "http_token")?.map(|token| PasswordHash::of(&token)),
        ..tls.map_err(with_hint)?.unwrap_or_default()
    })
}

fn tls_credentials(tls: &Tls, node: &Node) -> Result<Credentials, String> {
    let [certificate, key] = tls.identity(node.id);
    let (authorities, own) = (Authorities::read(&tls.ca)?, Identity::read(&certificate, &key)?);
    own.check(&authorities, &node.host, tls.peers)?;
    let server = |needs_certificate| TlsServer::new(&own, &authorities, needs_certificate);
    Ok(Credentials {
        clients: Some(server(tls.client_certificates)?),
        // HTTP does not require a client certificate, because the health endpoints are public.
        http: tls.http.then_some(server(false)?),
        peers: tls.peers.then_some((server(true)?, TlsClient::new(Some(&own), &authorities)?)),
        expires: own.expires(),
        ..Credentials::default()
    })
}
