//! `quorate init`: writes the files of a secure cluster, in one directory per host.
//!
//! ```text
//! DIR/cluster.yaml, secret     the configuration, and the secret of the nodes
//! DIR/certs/                   the CA with its key, and all certificates
//! DIR/admin.pass, app.pass     the passwords of the two users
//! DIR/hosts/HOST/              the files for one host, with a script that installs them
//! ```
//!
//! Only `hosts/HOST` leaves the operator's machine. It has the hashes of the passwords and its own
//! node's key, so a stolen copy can neither issue certificates nor log in as a user.

use crate::certs::{CertResult, Certs, host_name};
use crate::output::{self, FailureKind};
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser};
use quorate_acl::password::PasswordHash;
use quorate_config::{Config, Node, Service, host_and_port};
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::Write;
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

const UNIT: &str = include_str!("../../../deploy/quorate@.service");
const INSTALL: &str = include_str!("../../../deploy/install.sh");

/// The users, with their rules. Job queues need `INFO`, and many applications use `KEYS` or `SORT`.
const USERS: [(&str, &str); 2] =
    [("admin", "~* &* +@all"), ("app", "~* &* +@all -@dangerous +info +keys +sort +role")];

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
    /// Name of the cluster
    #[arg(long, default_value = "quorate", value_name = "NAME", conflicts_with = "add")]
    cluster: String,
    /// Archive continuously, with encryption, to s3://, gs://, az:// or a directory that all hosts
    /// share
    #[arg(long, value_name = "URL", conflicts_with = "add")]
    archive: Option<String>,
    /// Additional name or address under which clients reach the nodes, such as a load balancer.
    /// If omitted, added hosts get the names of the last one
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
    let plan = match if init.add { init.plan_addition() } else { init.plan_cluster() } {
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
    /// The names and contents of the new files with secrets.
    secrets: Vec<(String, String)>,
}

impl Plan {
    fn nodes(&self, are_new: bool) -> impl Iterator<Item = &Node> {
        self.config.nodes().iter().filter(move |node| (node.id.0 >= self.first) == are_new)
    }
}

impl Init {
    fn plan_cluster(&self) -> CertResult<Plan> {
        if self.dir.symlink_metadata().is_ok() {
            let dir = self.dir.display();
            return Err(format!(
                "{dir} exists: choose another --dir, or pass --add for a new host"
            )
            .into());
        }
        let mut secrets = vec![("secret".to_owned(), random_secret()?)];
        let mut text = format!("cluster: {}\ndata: /var/lib/quorate\n", quoted(&self.cluster));
        // A host's own name often resolves to a loopback address there.
        let addresses = self.hosts().map(|(host, _)| host.parse::<IpAddr>().ok());
        if !addresses.clone().all(|address| address.is_some_and(|one| one.is_loopback())) {
            let has_ipv6 = addresses.flatten().any(|address| address.is_ipv6());
            text += if has_ipv6 { "bind: \"::\"\n" } else { "bind: 0.0.0.0\n" };
        }
        text += "tls: { dir: certs }\nsecret: { file: secret }\n";
        if let Some(url) = &self.archive {
            quorate_archive::store::check(url)?;
            if quorate_archive::store::directory(url).is_some_and(|dir| !dir.starts_with('/')) {
                return Err("--archive needs an absolute path, which all hosts share".into());
            }
            text += &format!("archive: {{ url: {}, key_file: archive.key }}\n", quoted(url));
            secrets.push(("archive.key".into(), random_secret()?));
        }
        text += "users:\n";
        for (user, rules) in USERS {
            let password = random_secret()?;
            let hash = PasswordHash::of(password.as_bytes()).hex();
            text += &format!("  - name: {user}\n    password: {{ sha256: \"{hash}\" }}\n");
            text += &format!("    rules: \"{rules}\"\n");
            secrets.push((format!("{user}.pass"), password));
        }
        text += "# Keep this list last: `quorate init --add` appends to it.\nnodes:\n";
        self.plan(String::new(), text, 1, secrets)
    }

    fn plan_addition(&self) -> CertResult<Plan> {
        let file = self.dir.join("cluster.yaml");
        let unreadable = |file: &Path, error| {
            format!("cannot read {}: {error}; --dir must come from an earlier run", file.display())
        };
        let earlier = fs::read_to_string(&file).map_err(|error| unreadable(&file, error))?;
        let key = self.dir.join("certs/ca.key");
        fs::File::open(&key).map_err(|error| unreadable(&key, error))?;
        // An id is never used again. A removed node is gone from the file, but has a certificate.
        let certified = fs::read_dir(self.dir.join("certs"))?.flatten().filter_map(|entry| {
            entry.file_name().to_str()?.strip_prefix("node-")?.strip_suffix(".crt")?.parse().ok()
        });
        let listed = Config::parse(&file.display().to_string(), &earlier)?;
        let last = certified.chain(listed.nodes().iter().map(|node| node.id.0)).max().unwrap_or(0);
        let newline = if earlier.ends_with('\n') { "" } else { "\n" };
        self.plan(earlier, newline.into(), last.saturating_add(1), Vec::new())
    }

    /// Appends the hosts to the configuration, and validates the result.
    fn plan(
        &self,
        earlier: String,
        mut added: String,
        first: u16,
        secrets: Vec<(String, String)>,
    ) -> CertResult<Plan> {
        for (id, (host, zone)) in (first..=u16::MAX).zip(self.hosts()) {
            let zone = zone.map(|zone| format!(", zone: {}", quoted(zone))).unwrap_or_default();
            let ports = "client: 7001, peer: 7101, http: 7201, sentinel: 7301";
            added += &format!("  - {{ id: {id}, host: {}, {ports}{zone} }}\n", quoted(host));
        }
        let config = Config::parse("the new cluster.yaml", &format!("{earlier}{added}"))?;
        let plan = Plan { earlier, added, config, first, secrets };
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
            [&self.dir, &certs, &self.dir.join("hosts")]
                .into_iter()
                .try_for_each(|dir| create_dir(dir))?;
            create_file(&file, b"", 0o600)?;
        }
        for (name, secret) in &plan.secrets {
            create_file(&self.dir.join(name), format!("{secret}\n").as_bytes(), 0o600)?;
        }
        let mut issuer = Certs::in_directory(certs, self.name.clone());
        if let Some(last) = plan.nodes(false).last().filter(|_| self.name.is_empty()) {
            issuer.inherit_names(last);
        }
        let authority = issuer.authority(plan.config.cluster())?;
        for node in plan.nodes(true) {
            issuer.issue_for_node(node, &authority)?;
            self.write_host(plan, node)?;
        }
        Ok(OpenOptions::new().append(true).open(file)?.write_all(plan.added.as_bytes())?)
    }

    fn write_host(&self, plan: &Plan, node: &Node) -> CertResult<()> {
        let (dir, id) = (self.dir_of(node), node.id);
        for name in ["", "etc", "etc/certs"] {
            create_dir(&dir.join(name))?;
        }
        let mut copied = vec!["secret".to_owned(), "certs/ca.crt".into()];
        copied.extend(["crt", "key"].map(|end| format!("certs/node-{id}.{end}")));
        copied.extend(self.dir.join("archive.key").exists().then(|| "archive.key".into()));
        for name in copied {
            let source = self.dir.join(&name);
            let content =
                fs::read(&source).map_err(|error| format!("{}: {error}", source.display()))?;
            create_file(&dir.join("etc").join(name), &content, 0o600)?;
        }
        let config = format!("{}{}", plan.earlier, plan.added);
        create_file(&dir.join("etc/cluster.yaml"), config.as_bytes(), 0o600)?;
        if self.add {
            let peers = Vec::from_iter(plan.nodes(false).map(|node| node.address(Service::Peer)));
            let options = format!("OPTIONS=--join {}\n", peers.join(","));
            create_file(&dir.join("etc/options"), options.as_bytes(), 0o600)?;
        }
        create_file(&dir.join("quorate@.service"), UNIT.as_bytes(), 0o644)?;
        let archive = plan.config.archive.as_ref().map(|archive| &*archive.url);
        let archive = archive.and_then(quorate_archive::store::directory).unwrap_or_default();
        let script = INSTALL
            .replace("\nid=\n", &format!("\nid={id}\n"))
            .replace("\narchive=\n", &format!("\narchive='{}'\n", archive.replace('\'', r"'\''")));
        create_file(&dir.join("install.sh"), script.as_bytes(), 0o700)
    }

    fn advice(&self, plan: &Plan) -> String {
        let (dir, hosts) =
            (self.dir.display(), Vec::from_iter(plan.nodes(true).map(|node| &*node.host)));
        let first = plan.config.nodes().first();
        let address = first.map(|node| host_and_port(&node.host, node.client)).unwrap_or_default();
        let root = std::path::absolute(&self.dir).unwrap_or_else(|_| self.dir.clone());
        format!(
            "Wrote one directory in {dir}/hosts for each of {}.\n\
             Keep {dir} safe, and off the hosts: it has the CA's key and the passwords.\n\n\
             1. Install Quorate on each host. Copy the host's directory there, and run its\n   \
             install.sh as root.\n\
             2. Check the cluster from here:\n   \
             export QUORATE_URL=\"rediss://admin:$(cat {dir}/admin.pass)@{address}?ssl_ca_certs={}/certs/ca.crt\"\n   \
             quorate status\n\n\
             Applications log in as app, with {dir}/app.pass and {dir}/certs/ca.crt.",
            hosts.join(", "),
            root.display(),
        )
    }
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

fn create_dir(dir: &Path) -> CertResult<()> {
    let created = DirBuilder::new().mode(0o700).create(dir);
    Ok(created.map_err(|error| format!("cannot create {}: {error}", dir.display()))?)
}

/// Writes a file that must not exist yet.
fn create_file(path: &Path, content: &[u8], mode: u32) -> CertResult<()> {
    let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
    let written = file.and_then(|mut file| file.write_all(content).and_then(|()| file.sync_all()));
    Ok(written.map_err(|error| format!("cannot create {}: {error}", path.display()))?)
}
