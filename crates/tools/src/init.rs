//! `quorate init`: writes the files of a secure cluster, in one directory per host.
//!
//! ```text
//! DIR/cluster.yaml, secret     the configuration, and the secret of the nodes
//! DIR/certs/                   the CA with its key, and all certificates
//! DIR/admin.pass, app.pass     the passwords of the two users
//! DIR/env                      a shell script that points the tools at this cluster
//! DIR/hosts/HOST/              the files for one host, with a script that installs them
//! ```
//!
//! Only `hosts/HOST` leaves the operator's machine. It has the hashes of the passwords and its own
//! node's key, so a stolen copy can neither issue certificates nor log in as a user.
//!
//! A standby gets a directory of its own. It shares the primary's CA, users and settings, so that
//! applications can use either site. Its secret differs, so no node can join the other site.

mod standby;

use crate::certs::{CertResult, Certs, host_name};
use crate::login::client_port;
use crate::output::{self, FailureKind};
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser};
use quorate_acl::password::PasswordHash;
use quorate_config::{ArchiveConfig, Config, Node, Service, host_and_port};
use quorate_wal::{RealDisk, private};
use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::Write;
use std::net::IpAddr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Component, Path, PathBuf};
use std::process::ExitCode;

const UNIT: &str = include_str!("../../../deploy/quorate@.service");
const INSTALL: &str = include_str!("../../../deploy/install.sh");

/// The users, with their rules. Job queues need `INFO`, and many applications use `KEYS` or `SORT`.
///
/// A function runs with its caller's permissions, so a user that can replace one can act as any
/// caller. Redis does not count that as `@dangerous`, nor killing or flushing other users' scripts.
const USERS: [(&str, &str); 2] = [
    ("admin", "~* &* +@all"),
    (
        "app",
        "~* &* +@all -@dangerous -function -script +script|load +script|exists +function|list \
         +info +keys +sort +role",
    ),
];

/// Write the configuration, certificates, secrets and systemd unit for each host of a cluster
#[derive(Debug, Parser)]
#[command(name = "quorate init", disable_version_flag = true)]
struct Init {
    /// Names or addresses of the hosts, each optionally with its zone
    #[arg(required = true, value_name = "HOST[=ZONE]")]
    hosts: Vec<String>,
    /// Directory to create; keep it, because it has the CA's key and the passwords
    #[arg(long, default_value = "quorate-cluster")]
    dir: PathBuf,
    /// Add the hosts to the running cluster that an earlier run has written to --dir
    #[arg(long)]
    add: bool,
    /// Write a standby for the cluster in this directory, with the same CA, users and settings
    #[arg(long, value_name = "DIR", conflicts_with_all = ["add", "cluster", "archive"])]
    standby_of: Option<PathBuf>,
    /// Name of the cluster
    #[arg(long, default_value = "quorate", value_name = "NAME", conflicts_with = "add")]
    cluster: String,
    /// Archive continuously, with encryption, to s3://, gs://, az:// or a directory that all hosts
    /// share
    #[arg(long, value_name = "URL", conflicts_with = "add")]
    archive: Option<String>,
    /// Additional name or address under which clients reach the nodes, such as a load balancer.
    /// If omitted, added hosts get the names of the last one. A standby also gets the primary's
    #[arg(long, value_name = "HOST", value_parser = host_name)]
    name: Vec<String>,
}

/// Returns the role's command-line definition.
pub fn command() -> clap::Command {
    Init::command()
}

/// Writes the files, and returns the exit code.
pub fn run(matches: &ArgMatches) -> ExitCode {
    let init = Init::from_arg_matches(matches).unwrap_or_else(|error| error.exit());
    let plan = match &init.standby_of {
        Some(primary) => init.plan_standby(primary),
        None if init.add => init.plan_addition(),
        None => init.plan_cluster(),
    };
    let plan = match plan {
        Ok(plan) => plan,
        Err(problem) => return FailureKind::Usage.with(problem).report(),
    };
    match init.write(&plan).and_then(|()| Ok(output::print_line(&init.advice(&plan))?)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(problem) => FailureKind::Failed.with(problem).report(),
    }
}

/// A valid configuration, of which nothing has been written yet.
struct Plan {
    /// The text of `cluster.yaml` so far, and the text to append.
    earlier: String,
    added: String,
    config: Config,
    /// The id of the first new node.
    first: u16,
    /// The paths and contents of the new files with secrets, relative to the directory.
    secrets: Vec<(PathBuf, Vec<u8>)>,
    /// The site to which the hosts are added, or of which they are the standby.
    model: Option<Site>,
}

/// The directory that an earlier run has written.
struct Site {
    dir: PathBuf,
    /// The text of its `cluster.yaml`.
    text: String,
    /// The configuration, whose paths are still relative to `dir`.
    config: Config,
}

impl Site {
    /// Reads a directory, and checks that it can issue certificates.
    fn open(dir: &Path) -> CertResult<Site> {
        let advice = |error| format!("{error}; name a directory that `quorate init` has written");
        let text = String::from_utf8(read_file(&dir.join("cluster.yaml")).map_err(advice)?)?;
        read_file(&dir.join("certs/ca.key")).map_err(advice)?;
        let config = Config::parse(&dir.join("cluster.yaml").display().to_string(), &text)?;
        Certs::in_directory(dir.join("certs"), Vec::new()).authority(config.cluster())?;
        Ok(Site { dir: dir.to_owned(), text, config })
    }

    /// Returns the additional names in the certificate of the last node.
    fn names(&self) -> Vec<String> {
        let certs = Certs::in_directory(self.dir.join("certs"), Vec::new());
        self.config.nodes().last().map(|node| certs.additional_names(node)).unwrap_or_default()
    }

    /// Returns the variables that the operator has given the first host, such as the credentials of
    /// the object store. The options and the secret of a node are its own.
    fn variables(&self) -> String {
        let file = |node: &Node| self.dir.join("hosts").join(&node.host).join("etc/options");
        let text = self.config.nodes().first().and_then(|node| fs::read_to_string(file(node)).ok());
        let lines = text.iter().flat_map(|text| text.lines());
        let is_own =
            |line: &str| line.starts_with("OPTIONS=") || line.starts_with("QUORATE_SECRET");
        lines.filter(|line| !is_own(line)).map(|line| format!("{line}\n")).collect()
    }
}

impl Plan {
    fn nodes(&self, are_new: bool) -> impl Iterator<Item = &Node> {
        self.config.nodes().iter().filter(move |node| (node.id.0 >= self.first) == are_new)
    }
}

impl Init {
    fn plan_cluster(&self) -> CertResult<Plan> {
        let mut secrets = Vec::new();
        let mut text = format!("cluster: {}\ndata: /var/lib/quorate\n", quoted(&self.cluster));
        text += "tls: { dir: certs }\n";
        if let Some(url) = &self.archive {
            text += &format!("archive: {{ url: {}, key_file: archive.key }}\n", archive_url(url)?);
            secrets.push(secret_file("archive.key", &random_secret()?));
        }
        text += "users:\n";
        for (user, rules) in USERS {
            let password = random_secret()?;
            let hash = PasswordHash::of(password.as_bytes()).hex();
            text += &format!("  - name: {user}\n    password: {{ sha256: \"{hash}\" }}\n");
            text += &format!("    rules: \"{rules}\"\n");
            secrets.push(secret_file(&format!("{user}.pass"), &password));
        }
        self.plan_site(text, secrets, None)
    }

    fn plan_standby(&self, primary: &Path) -> CertResult<Plan> {
        let primary = Site::open(primary)?;
        standby::check(&primary.config, self.hosts().map(|(host, _)| host))?;
        let mut text = standby::shared_settings(&primary.text);
        if let Some(archive) = &primary.config.archive {
            let ArchiveConfig { url, retention, key_file, caches, standby: _, delay: _ } = archive;
            text += &format!("archive:\n  url: {}\n", archive_url(url)?);
            if let Some(file) = key_file {
                text += &format!("  key_file: {}\n", quoted(&file.to_string_lossy()));
            }
            let retention = quorate_config::duration::format_duration(*retention);
            text += &format!("  retention: {retention}\n  caches: {caches}\n  standby: true\n");
        }
        let mut names = Vec::from(["certs/ca.crt", "certs/ca.key"].map(PathBuf::from));
        let passwords = USERS.map(|(user, _)| PathBuf::from(format!("{user}.pass")));
        names.extend(passwords.into_iter().filter(|name| primary.dir.join(name).exists()));
        let copy = |name: PathBuf| read_file(&primary.dir.join(&name)).map(|bytes| (name, bytes));
        let secrets = names.into_iter().map(copy).collect::<Result<_, _>>()?;
        self.plan_site(text, secrets, Some(primary))
    }

    /// Completes the configuration of a new directory with the fields that belong to its hosts.
    fn plan_site(
        &self,
        mut text: String,
        mut secrets: Vec<(PathBuf, Vec<u8>)>,
        primary: Option<Site>,
    ) -> CertResult<Plan> {
        if self.dir.symlink_metadata().is_ok() {
            let dir = self.dir.display();
            return Err(format!(
                "{dir} exists: choose another --dir, or pass --add for a new host"
            )
            .into());
        }
        // A host's own name often resolves to a loopback address there.
        let addresses = self.hosts().map(|(host, _)| host.parse::<IpAddr>().ok());
        if !addresses.clone().all(|address| address.is_some_and(|one| one.is_loopback())) {
            let has_ipv6 = addresses.flatten().any(|address| address.is_ipv6());
            text += if has_ipv6 { "bind: \"::\"\n" } else { "bind: 0.0.0.0\n" };
        }
        secrets.push(secret_file("secret", &random_secret()?));
        text += "secret: { file: secret }\n";
        text += "# Keep this list last: `quorate init --add` appends to it.\nnodes:\n";
        self.plan(String::new(), text, 1, secrets, primary)
    }

    fn plan_addition(&self) -> CertResult<Plan> {
        let site = Site::open(&self.dir)?;
        // An id is never used again. A removed node is gone from the file, but has a certificate.
        let certified = fs::read_dir(self.dir.join("certs"))?.flatten().filter_map(|entry| {
            entry.file_name().to_str()?.strip_prefix("node-")?.strip_suffix(".crt")?.parse().ok()
        });
        let listed = site.config.nodes().iter().map(|node| node.id.0);
        let last = certified.chain(listed).max().unwrap_or(0);
        let newline = if site.text.ends_with('\n') { "" } else { "\n" };
        self.plan(site.text.clone(), newline.into(), last.saturating_add(1), Vec::new(), Some(site))
    }

    /// Appends the hosts to the configuration, and validates the result.
    fn plan(
        &self,
        earlier: String,
        mut added: String,
        first: u16,
        secrets: Vec<(PathBuf, Vec<u8>)>,
        model: Option<Site>,
    ) -> CertResult<Plan> {
        let ports = ports(model.as_ref().and_then(|site| site.config.nodes().first()));
        for (id, (host, zone)) in (first..=u16::MAX).zip(self.hosts()) {
            let zone = zone.map(|zone| format!(", zone: {}", quoted(zone))).unwrap_or_default();
            added += &format!("  - {{ id: {id}, host: {}, {ports}{zone} }}\n", quoted(host));
        }
        let config = Config::parse("the new cluster.yaml", &format!("{earlier}{added}"))?;
        let mut plan = Plan { earlier, added, config, first, secrets, model };
        if let Some(site) = &plan.model {
            for name in shared_files(&plan.config) {
                if plan.secrets.iter().all(|(planned, _)| *planned != name) {
                    let content = read_file(&site.dir.join(&name))
                        .map_err(|error| format!("{error}; cluster.yaml names this file"))?;
                    plan.secrets.extend((!self.add).then_some((name, content)));
                }
            }
        }
        if plan.nodes(true).count() != self.hosts.len() {
            return Err("the list of nodes must be the last field of cluster.yaml".into());
        }
        if let Some(dir) = plan.nodes(true).map(|node| self.dir_of(node)).find(|dir| dir.exists()) {
            return Err(
                format!("{} exists: move it away to use this host again", dir.display()).into()
            );
        }
        Ok(plan)
    }

    fn hosts(&self) -> impl Iterator<Item = (&str, Option<&str>)> + Clone {
        self.hosts.iter().map(|host| match host.split_once('=') {
            Some((host, zone)) => (host, Some(zone)),
            None => (&**host, None),
        })
    }

    fn dir_of(&self, node: &Node) -> PathBuf {
        self.dir.join("hosts").join(&node.host)
    }

    fn write(&self, plan: &Plan) -> CertResult<()> {
        let (file, certs) = (self.dir.join("cluster.yaml"), self.dir.join("certs"));
        if !self.add {
            create_file(&file, b"", 0o600)?;
            create_dir(&certs)?;
        }
        for (name, secret) in &plan.secrets {
            create_file(&self.dir.join(name), secret, 0o600)?;
        }
        let mut names = self.name.clone();
        if names.is_empty() || !self.add {
            names.extend(plan.model.iter().flat_map(Site::names));
        }
        let issuer = Certs::in_directory(certs, names);
        let authority = issuer.authority(plan.config.cluster())?;
        for node in plan.nodes(true) {
            issuer.issue_for_node(node, &authority)?;
            self.write_host(plan, node)?;
        }
        OpenOptions::new().append(true).open(file)?.write_all(plan.added.as_bytes())?;
        Ok(private::replace(&RealDisk, &self.dir.join("env"), self.env(plan)?.as_bytes())?)
    }

    /// Returns the script that sets `QUORATE_URL`. It reads the password from its file, and so
    /// stays valid when that file changes.
    fn env(&self, plan: &Plan) -> CertResult<String> {
        let root = std::path::absolute(&self.dir)?;
        let address = |node: &Node| {
            let (host, port) = node.advertised(client_port(&plan.config, node).0);
            host_and_port(host, port)
        };
        let addresses = Vec::from_iter(plan.config.nodes().iter().map(address)).join(",");
        let password = shell_word(&root.join("admin.pass").to_string_lossy());
        let encode = |byte: &u8| match byte.is_ascii_alphanumeric() || b"/.-_".contains(byte) {
            true => char::from(*byte).to_string(),
            false => format!("%{byte:02X}"),
        };
        let ca =
            String::from_iter(root.join("certs/ca.crt").as_os_str().as_bytes().iter().map(encode));
        let url = format!("rediss://admin:$(cat {password})@{addresses}?ssl_ca_certs={ca}");
        Ok(format!("export QUORATE_URL=\"{url}\"\n"))
    }

    fn write_host(&self, plan: &Plan, node: &Node) -> CertResult<()> {
        let (dir, id) = (self.dir_of(node), node.id);
        let mut copied = shared_files(&plan.config);
        copied.extend(["crt", "key"].map(|end| format!("certs/node-{id}.{end}").into()));
        for name in copied {
            create_file(&dir.join("etc").join(&name), &read_file(&self.dir.join(&name))?, 0o600)?;
        }
        let config = format!("{}{}", plan.earlier, plan.added);
        create_file(&dir.join("etc/cluster.yaml"), config.as_bytes(), 0o600)?;
        let mut options = plan.model.as_ref().map(Site::variables).unwrap_or_default();
        if self.add {
            let peers = Vec::from_iter(plan.nodes(false).map(|node| node.address(Service::Peer)));
            options += &format!("OPTIONS=--join {}\n", peers.join(","));
        }
        if !options.is_empty() {
            create_file(&dir.join("etc/options"), options.as_bytes(), 0o600)?;
        }
        create_file(&dir.join("quorate@.service"), UNIT.as_bytes(), 0o644)?;
        let archive = plan.config.archive.as_ref().map(|archive| &*archive.url);
        let archive = archive.and_then(quorate_archive::store::directory).unwrap_or_default();
        let script = INSTALL
            .replace("\nid=\n", &format!("\nid={id}\n"))
            .replace("\narchive=\n", &format!("\narchive={}\n", shell_word(archive)));
        create_file(&dir.join("install.sh"), script.as_bytes(), 0o700)
    }

    fn advice(&self, plan: &Plan) -> String {
        let (dir, hosts) =
            (self.dir.display(), Vec::from_iter(plan.nodes(true).map(|node| &*node.host)));
        let primary = plan.model.as_ref().filter(|_| !self.add).map(|site| &site.config);
        let nodes = || primary.into_iter().chain([&plan.config]).flat_map(Config::nodes);
        let clients = nodes().map(|node| node.advertised(client_port(&plan.config, node).0));
        let clients = Vec::from_iter(clients.map(|(host, port)| host_and_port(host, port)));
        let sentinels = nodes().filter_map(|node| Some(node.advertised(node.sentinel?)));
        let sentinels = Vec::from_iter(sentinels.map(|(host, port)| host_and_port(host, port)));
        format!(
            "Wrote one directory in {dir}/hosts for each of {}.\n\
             Keep {dir} safe, and off the hosts: it has the CA's key and the passwords.\n\n\
             1. Install Quorate on each host. Copy the host's directory there, and run its\n   \
             install.sh as root.\n\
             2. Check the cluster from here:\n   \
             . {dir}/env && quorate status\n\n\
             Applications log in as app, with {dir}/app.pass and {dir}/certs/ca.crt.\n\
             Run a proxy beside each, and connect to it at 127.0.0.1:6379:\n   \
             quorate proxy --url rediss://{} --cacert ca.crt\n\
             Without a proxy, use the master name {}, and {}:\n   {}",
            hosts.join(", "),
            clients.join(","),
            plan.config.sentinel_master,
            if primary.is_some() { "the Sentinels of both sites" } else { "these Sentinels" },
            sentinels.join(","),
        )
    }
}

/// Returns the ports of a new node. It has those of `model`, because applications know them.
fn ports(model: Option<&Node>) -> String {
    let own = |port: fn(&Node) -> Option<u16>| model.and_then(port).filter(|port| *port != 0);
    let ports = [
        ("client", own(|node| Some(node.client)).or(Some(7001))),
        ("peer", own(|node| Some(node.peer)).or(Some(7101))),
        ("http", own(|node| Some(node.http)).or(Some(7201))),
        ("sentinel", own(|node| node.sentinel).or(Some(7301))),
        ("tls_client", own(|node| node.tls_client)),
        ("cluster_client", own(|node| node.cluster_client)),
    ];
    let fields = ports.into_iter().filter_map(|(name, port)| Some(format!("{name}: {}", port?)));
    Vec::from_iter(fields).join(", ")
}

/// Returns the files that all nodes read, and that lie below the configuration's directory. The
/// operator installs any others.
fn shared_files(config: &Config) -> BTreeSet<PathBuf> {
    let ca = config.security.tls.as_ref().map(|tls| tls.ca.clone());
    let key = config.archive.as_ref().and_then(|archive| archive.key_file.clone());
    let files = config.security.shared_secret_files().into_iter().chain(ca).chain(key);
    let below = |file: PathBuf| {
        let parts = file.components().filter(|part| *part != Component::CurDir);
        parts.map(|part| matches!(part, Component::Normal(_)).then_some(part)).collect()
    };
    files.filter_map(below).collect()
}

/// Checks the location of an archive, and returns it as a YAML string.
fn archive_url(url: &str) -> CertResult<String> {
    quorate_archive::store::check(url)?;
    if quorate_archive::store::directory(url).is_some_and(|dir| !dir.starts_with('/')) {
        return Err("a directory archive needs an absolute path, which all hosts share".into());
    }
    Ok(quoted(url))
}

/// Returns a text as one word of a shell script.
fn shell_word(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Returns a text as a YAML string, in which no character has a meaning.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

fn random_secret() -> CertResult<String> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).map_err(|error| format!("cannot get random bytes: {error}"))?;
    Ok(quorate_acl::hex(&bytes))
}

fn secret_file(name: &str, secret: &str) -> (PathBuf, Vec<u8>) {
    (name.into(), format!("{secret}\n").into())
}

fn read_file(path: &Path) -> Result<Vec<u8>, String> {
    fs::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))
}

fn create_dir(dir: &Path) -> CertResult<()> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    Ok(created.map_err(|error| format!("cannot create {}: {error}", dir.display()))?)
}

/// Writes a file that must not exist yet, and creates its directories.
fn create_file(path: &Path, content: &[u8], mode: u32) -> CertResult<()> {
    path.parent().map_or(Ok(()), create_dir)?;
    let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
    let written = file.and_then(|mut file| file.write_all(content).and_then(|()| file.sync_all()));
    Ok(written.map_err(|error| format!("cannot create {}: {error}", path.display()))?)
}
