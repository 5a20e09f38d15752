//! Decides whether a node's ports need protection, and whether they have it.

use crate::security::Encryption;
use crate::{Config, Node};
use quorate_acl::user::{DEFAULT, User};
use quorate_acl::users::UserMap;
use quorate_base::error::{Error, Result};
use std::net::ToSocketAddrs;
use std::path::Path;
use std::sync::Arc;

impl Config {
    /// Returns whether a node listens beyond loopback without `insecure: true`.
    pub fn is_exposed(&self, node: &Node) -> bool {
        if self.security.insecure {
            return false;
        }
        // Ignore a name that does not resolve. Binding the listener reports that error.
        let addresses = (self.bind.as_ref().unwrap_or(&node.host).as_str(), 0).to_socket_addrs();
        addresses.into_iter().flatten().any(|at| !at.ip().to_canonical().is_loopback())
    }

    /// Returns whether clients need credentials for full access, but peers need none. A peer
    /// receives all data, so this matters on loopback too. `insecure: true` disables the check.
    pub fn has_back_door(&self, node: &Node, users: &UserMap) -> bool {
        let security = &self.security;
        let is_open = |user: &Arc<User>| user.accepts(None) && user.rights().allow_everything();
        let needs_password = !users.get(DEFAULT).is_none_or(is_open)
            && users.values().any(|user| !user.accepts(None));
        let needs_certificate = security.tls.as_ref().is_some_and(|tls| tls.client_certificates);
        (needs_password || needs_certificate)
            && node.peer != 0
            && !security.authenticates_peers()
            && !security.insecure
    }

    /// Returns the settings that an exposed node with these users lacks, one per line.
    pub fn missing_protection(&self, node: &Node, users: &UserMap) -> String {
        let (security, tls) = (&self.security, self.security.tls.as_ref());
        let is_open =
            |user: &&Arc<User>| user.accepts(None) && user.rights().allow_administration();
        let needs_certificates = security.encryption(node) == Encryption::Required
            && tls.is_some_and(|tls| tls.client_certificates);
        let mut missing = String::new();
        if !needs_certificates && !users.contains_key(DEFAULT) {
            missing +=
                "\n  requirepass: { file: password.txt }   authenticates clients (or `users`)";
        } else if !needs_certificates && let Some(user) = users.values().find(is_open) {
            let name = user.name().escape_ascii();
            missing += &format!("\n  a password, or the rule -@admin, for the user {name}");
        }
        // A single node admits other nodes through its peer port too.
        if node.peer != 0 && !security.authenticates_peers() {
            missing += "\n  secret: { file: secret.txt }          authenticates peers (or `tls`)";
        }
        missing
    }

    /// Rejects a node that would listen beyond loopback while peers, or clients with administrative
    /// rights, need no authentication. Also rejects a node with a
    /// [back door](Config::has_back_door). `insecure: true` disables the check.
    ///
    /// # Errors
    /// The error lists the settings to add.
    pub fn check_protection(&self, node: &Node, users: &UserMap) -> Result<()> {
        let missing = self.missing_protection(node, users);
        if missing.is_empty() || !self.has_back_door(node, users) && !self.is_exposed(node) {
            return Ok(());
        }
        Err(Error::Config(format!(
            "node {} would listen on {} without authentication. Add to {}:{missing}\n\
             or, on a trusted network:\n  insecure: true",
            node.id,
            self.bind.as_ref().unwrap_or(&node.host),
            self.file.as_deref().unwrap_or(Path::new("the configuration")).display(),
        )))
    }
}
