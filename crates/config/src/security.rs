//! Security settings: users, certificates and secrets.
//!
//! A `Config` stores only the location of a secret that is given as `{ file: PATH }` or
//! `{ env: NAME }`. A node reads the secret when needed, so tools can use the same configuration on
//! a machine that has none of the secrets.

mod read;

pub(super) use self::read::security;

use super::Node;
use crate::file::read_bounded;
use quorate_acl::user::{DEFAULT, User};
use quorate_acl::users::{USERS_BYTES_MAX, UserMap};
use quorate_base::error::{Error, Result};
use quorate_base::ids::NodeId;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The minimum length of a cluster secret or token. A shorter one could be guessed.
const KEY_BYTES_MIN: usize = 16;

/// The security settings of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Security {
    /// The declared users, each with the passwords that have yet to be read from their sources.
    pub(super) users: Vec<(User, Vec<Secret>)>,
    /// A Redis ACL file, as an alternative to declaring users inline.
    pub acl_file: Option<PathBuf>,
    /// The TLS settings.
    pub tls: Option<Tls>,
    /// The shared secret with which nodes authenticate each other.
    pub secret: Option<Secret>,
    /// The bearer token for HTTP requests.
    pub http_token: Option<Secret>,
    /// Whether a node may expose unauthenticated ports beyond loopback.
    pub insecure: bool,
    /// The paths of the fields that contain a plaintext secret. Each causes a warning at startup.
    pub(super) plaintext_fields: Vec<String>,
}

/// The source of a secret.
#[derive(Clone, PartialEq, Eq)]
pub enum Secret {
    /// Plaintext in the configuration file.
    Plain(String),
    /// The contents of a file, without trailing line breaks.
    File(PathBuf),
    /// An environment variable.
    Env(String),
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Secret::Plain(_) => f.write_str("the text in the configuration"),
            Secret::File(file) => write!(f, "{}", file.display()),
            Secret::Env(name) => write!(f, "the environment variable {name}"),
        }
    }
}

impl Secret {
    /// Reads the secret for use as a password, without trailing line breaks.
    ///
    /// # Errors
    /// Fails if the secret is missing or empty.
    pub fn read(&self) -> Result<Vec<u8>> {
        let mut bytes = match self {
            Secret::Plain(text) => text.clone().into_bytes(),
            Secret::File(file) => read_bounded(file, "secret")?,
            Secret::Env(name) => std::env::var_os(name).unwrap_or_default().into_encoded_bytes(),
        };
        while bytes.pop_if(|last| matches!(last, b'\n' | b'\r')).is_some() {}
        match bytes.is_empty() {
            true => Err(Error::Config(format!("{self:?} is empty; expected a secret"))),
            false => Ok(bytes),
        }
    }

    /// Reads the secret for use as a machine-generated key. `field` names the setting in error
    /// messages.
    ///
    /// # Errors
    /// Fails if the secret is missing or shorter than 16 bytes.
    pub fn read_key(&self, field: &str) -> Result<Vec<u8>> {
        let key = self.read().map_err(|error| Error::Config(format!("{field}: {error}")))?;
        Some(key).filter(|key| key.len() >= KEY_BYTES_MIN).ok_or_else(|| {
            Error::Config(format!(
                "{field}: {self:?} has fewer than {KEY_BYTES_MIN} bytes; generate a key with \
                 `openssl rand -hex 32`"
            ))
        })
    }
}

/// The TLS certificates, and the ports that use them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tls {
    /// The file of CA certificates that verify nodes and clients.
    pub ca: PathBuf,
    /// The paths of a node's certificate and private key, where `{id}` stands for the node's ID.
    identity: [String; 2],
    /// The TLS mode of the `client` port, on nodes that have no `tls_client` port.
    clients: Encryption,
    /// Whether Redis clients must present a certificate.
    pub client_certificates: bool,
    /// Whether connections between nodes use TLS.
    pub peers: bool,
    /// Whether the HTTP port uses TLS.
    pub http: bool,
}

impl Tls {
    /// Returns the paths of a node's certificate and private key.
    pub fn identity(&self, node: NodeId) -> [PathBuf; 2] {
        self.identity.each_ref().map(|path| path.replace("{id}", &node.to_string()).into())
    }
}

/// The TLS mode of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encryption {
    /// Plaintext only.
    Off,
    /// TLS for clients that start with a TLS handshake, and plaintext for the rest.
    Optional,
    /// TLS only.
    Required,
}

impl Security {
    /// Returns whether any authentication or encryption is configured.
    pub fn is_on(&self) -> bool {
        self.has_users() || self.tls.is_some() || self.secret.is_some() || self.http_token.is_some()
    }

    /// Returns the files with a node's passwords, keys and tokens.
    pub fn secret_files(&self, node: NodeId) -> Vec<PathBuf> {
        let key = self.tls.as_ref().map(|tls| tls.identity(node)).map(|[_, key]| key);
        self.shared_secret_files().into_iter().chain(key).collect()
    }

    /// Returns the files with the passwords, secrets and tokens that all nodes read.
    pub fn shared_secret_files(&self) -> Vec<PathBuf> {
        let passwords = self.users.iter().flat_map(|(_, passwords)| passwords);
        let files = passwords.chain(&self.secret).chain(&self.http_token).filter_map(|secret| {
            if let Secret::File(file) = secret { Some(file.clone()) } else { None }
        });
        files.chain(self.acl_file.clone()).collect()
    }

    /// Returns whether the configuration file itself contains a secret.
    pub fn has_plaintext(&self) -> bool {
        !self.plaintext_fields.is_empty()
    }

    /// Returns whether other nodes must present the secret or a certificate.
    pub(crate) fn authenticates_peers(&self) -> bool {
        self.secret.is_some() || self.tls.as_ref().is_some_and(|tls| tls.peers)
    }

    fn has_users(&self) -> bool {
        !self.users.is_empty() || self.acl_file.is_some()
    }

    /// Returns the TLS mode of a node's `client` port. It is `Off` if the node has a separate
    /// `tls_client` port.
    pub fn encryption(&self, node: &Node) -> Encryption {
        self.tls
            .as_ref()
            .filter(|_| node.tls_client.is_none())
            .map_or(Encryption::Off, |tls| tls.clients)
    }

    /// Loads the declared users and their passwords. If any users are configured, `default` is
    /// disabled unless it is declared too.
    ///
    /// # Errors
    /// Fails if a file or environment variable is missing, or if the ACL file is invalid.
    pub fn users(&self) -> Result<UserMap> {
        let mut users = self.acl_file.as_deref().map_or(Ok(UserMap::new()), read_acl_file)?;
        for (user, passwords) in &self.users {
            let rules =
                passwords.iter().map(|password| Ok([b">".to_vec(), password.read()?].concat()));
            let rules: Vec<Vec<u8>> = rules.collect::<Result<_>>().map_err(|error| {
                Error::Config(format!("password of user {}: {error}", user.name().escape_ascii()))
            })?;
            let whole = user.with(rules.iter().map(Vec::as_slice)).map_err(|error| {
                Error::Config(format!(
                    "user {}: {}",
                    user.name().escape_ascii(),
                    error.without_secrets()
                ))
            })?;
            users.insert(user.name().clone(), Arc::new(whole));
        }
        if self.has_users()
            && let Ok(off) = User::new(DEFAULT)
        {
            users.entry(DEFAULT.into()).or_insert(Arc::new(off));
        }
        match users.values().map(|user| user.line().len()).sum::<usize>() {
            ..=USERS_BYTES_MAX => Ok(users),
            _ => {
                Err(Error::Config(format!("the rules of all users exceed {USERS_BYTES_MAX} bytes")))
            }
        }
    }

    /// Returns the security warnings to log at every startup.
    pub fn warnings(&self) -> Vec<String> {
        let insecure = "`insecure: true`: any host that reaches an open port can read, write and stop this node";
        let in_clear = self.plaintext_fields.iter().map(|field| {
            format!("{field} contains a plaintext secret; use {{ file: PATH }} or {{ env: NAME }}")
        });
        self.insecure.then(|| insecure.to_owned()).into_iter().chain(in_clear).collect()
    }
}

fn read_acl_file(file: &Path) -> Result<UserMap> {
    let (text, mut users) = (read_bounded(file, "ACL file")?, UserMap::new());
    for (number, line) in (1..).zip(text.split(|byte| *byte == b'\n')) {
        let refused =
            |reason: &str| Error::Config(format!("{}:{number}: {reason}", file.display()));
        let mut words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        let user = match (words.next(), words.next()) {
            (None | Some([b'#', ..]), _) => continue,
            (Some(b"user"), Some(name)) => User::new(name).and_then(|user| user.with(words)),
            _ => return Err(refused("expected a line of the form `user NAME RULE ...`")),
        };
        let user = user.map_err(|error| refused(&error.without_secrets()))?;
        if users.insert(user.name().clone(), Arc::new(user)).is_some() {
            return Err(refused("this user is already listed; list each once"));
        }
    }
    Ok(users)
}
