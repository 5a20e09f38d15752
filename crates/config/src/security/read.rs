//! Parses the security fields of `cluster.yaml`. Error messages never include a value that may be a
//! secret.

use super::{Encryption, Secret, Security, Tls};
use crate::Node;
use crate::yaml::{Field, Section, YamlError};
use quorate_acl::password::PasswordHash;
use quorate_acl::user::{DEFAULT, User};

const ALL_RIGHTS: &str = "~* &* +@all";

/// Reads the security fields from the root section.
pub(crate) fn security(root: &Section<'_>, nodes: &[Node]) -> Result<Security, YamlError> {
    for name in ["requirepass", "users", "acl_file", "secret", "http_token", "tls"] {
        if root.contains(name) {
            root.require(name, "set a value, in quotes if it begins with !, & or #")?;
        }
    }
    let mut security = Security::default();
    if let Some(field) = root.get("requirepass") {
        let user = user(DEFAULT, ALL_RIGHTS, &field)?;
        security.add_user(user, Some(field))?;
    }
    for entry in root.get("users").map_or(Ok(Vec::new()), |list| list.secret().list())? {
        security.read_user(&entry.section(&["name", "password", "rules"])?)?;
    }
    if let Some(field) = root.get("acl_file") {
        if security.has_users() {
            return Err(field
                .error("declare users either in the ACL file, or in `users` and `requirepass`"));
        }
        security.acl_file = Some(field.file()?);
    }
    security.secret = root.get("secret").map(|field| security.read_secret(field)).transpose()?;
    security.http_token =
        root.get("http_token").map(|field| security.read_secret(field)).transpose()?;
    security.insecure = root.get("insecure").map_or(Ok(false), |field| field.flag())?;
    if nodes.iter().any(|node| node.tls_client.is_some()) {
        root.require("tls", "a `tls_client` port needs certificates, such as { dir: certs }")?;
    }
    security.tls = root.get("tls").map(|field| tls(field, security.has_users())).transpose()?;
    Ok(security)
}

/// Builds a user that is enabled unless its rules disable it.
fn user(name: &[u8], rules: &str, field: &Field<'_>) -> Result<User, YamlError> {
    let rules = rules.split_ascii_whitespace().map(str::as_bytes);
    User::parse(name, b"on")
        .and_then(|user| user.with(rules))
        .map_err(|error| field.error(error.without_secrets()))
}

impl Security {
    fn read_user(&mut self, section: &Section<'_>) -> Result<(), YamlError> {
        let name = section.require("name", "give the user a name")?;
        let named = user(name.text()?.as_bytes(), "", &name)?;
        if self.users.iter().any(|(known, _)| known.name() == named.name()) {
            return Err(name.error("this user is already declared; declare each once"));
        }
        let rules = section.require(
            "rules",
            &format!(
                "set the user's ACL rules; \"{ALL_RIGHTS}\" allows \
                     everything"
            ),
        )?;
        let has = |sign| {
            rules
                .text()
                .is_ok_and(|text| text.split_ascii_whitespace().any(|rule| rule.starts_with(sign)))
        };
        if has('>') && rules.is_in_file() {
            self.plaintext_fields.push(rules.path().to_owned());
        }
        let user = user(named.name(), rules.text()?, &rules)?;
        if user.is_on() && !user.takes_any_password() && !has('>') && !has('#') {
            section.require(
                "password",
                "give { file: PATH }, { env: NAME } or { sha256: HASH }, or the rule nopass",
            )?;
        }
        self.add_user(user, section.get("password"))
    }

    /// Adds a declared user. `passwords` is a single password or a list. SHA-256 hashes are applied
    /// at once, and other passwords are kept as sources to read later.
    fn add_user(&mut self, mut user: User, passwords: Option<Field<'_>>) -> Result<(), YamlError> {
        let mut unread = Vec::new();
        for field in
            passwords.into_iter().flat_map(|field| field.list().unwrap_or_else(|_| vec![field]))
        {
            let hashed = field
                .clone()
                .secret()
                .section(&["sha256"])
                .ok()
                .and_then(|section| section.get("sha256"));
            let Some(field) = hashed else {
                unread.push(self.read_secret(field)?);
                continue;
            };
            let hash = PasswordHash::parse(field.text()?.to_ascii_lowercase().as_bytes());
            let rule = format!(
                "#{}",
                hash.ok_or_else(|| field.error("expected 64 hexadecimal digits"))?.hex()
            );
            user = user
                .with([rule.as_bytes()])
                .map_err(|error| field.error(error.without_secrets()))?;
        }
        self.users.push((user, unread));
        Ok(())
    }

    fn read_secret(&mut self, field: Field<'_>) -> Result<Secret, YamlError> {
        if let Ok(text) = field.text() {
            self.plaintext_fields.extend(field.is_in_file().then(|| field.path().to_owned()));
            return Ok(Secret::Plain(text.to_owned()));
        }
        let wrong = field.error("expected { file: PATH }, { env: NAME }, or text in quotes");
        match field
            .section(&["file", "env"])
            .map(|section| (section.get("file"), section.get("env")))
        {
            Ok((Some(file), None)) => Ok(Secret::File(file.file()?)),
            Ok((None, Some(name))) => Ok(Secret::Env(name.text()?.to_owned())),
            _ => Err(wrong),
        }
    }
}

fn tls(field: Field<'_>, has_users: bool) -> Result<Tls, YamlError> {
    let section = field.section(&[
        "dir",
        "ca",
        "cert",
        "key",
        "clients",
        "client_certificates",
        "peers",
        "http",
    ])?;
    let path = |name, within_dir| match section.get("dir").filter(|_| section.get(name).is_none()) {
        Some(dir) => Ok(dir.file()?.join(within_dir).display().to_string()),
        None => {
            let field = section.require(
                name,
                "set a PEM file, or set `dir` to a directory created by `quorate certs`",
            )?;
            match field.text()? {
                text if text.contains("-----") => {
                    Err(field.error("expected the path of a file, not its content"))
                }
                _ => Ok(field.file()?.display().to_string()),
            }
        }
    };
    let flag = |name, usual| section.get(name).map_or(Ok(usual), |field| field.flag());
    let modes = [
        ("required", Encryption::Required),
        ("optional", Encryption::Optional),
        ("off", Encryption::Off),
    ];
    Ok(Tls {
        ca: path("ca", "ca.crt")?.into(),
        identity: [path("cert", "node-{id}.crt")?, path("key", "node-{id}.key")?],
        clients: section
            .get("clients")
            .map_or(Ok(Encryption::Required), |field| field.word(&modes))?,
        // Require certificates by default if there are no users, because nothing else would
        // authenticate clients.
        client_certificates: flag("client_certificates", !has_users)?,
        peers: flag("peers", true)?,
        http: flag("http", true)?,
    })
}
