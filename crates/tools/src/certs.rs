//! `quorate certs`: creates a certificate authority (CA) and certificates for a cluster's nodes and
//! clients.
//!
//! Running it again renews the certificates. It keeps the CA and reissues the node and client
//! certificates, preserving the permissions of their key files. A node keeps its earlier host
//! names, unless `--name` is given or its host has changed.

use super::output;
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser};
use quorate_config::{Config, Node};
use quorate_sys::clock::wall_clock;
use quorate_wal::{RealDisk, private};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use x509_parser::extensions::GeneralName;
use x509_parser::pem::parse_x509_pem;

const DAY: Duration = Duration::from_secs(86_400);
const AUTHORITY_DAYS: u32 = 3650;

/// The default validity of a certificate, which is the longest that Apple's systems accept.
const DAYS: u32 = 825;

pub(crate) type CertResult<T> = Result<T, Box<dyn std::error::Error>>;

/// Create a certificate authority, a certificate for each node, and a client certificate
#[derive(Debug, Parser)]
#[command(name = "quorate certs", disable_version_flag = true)]
pub(crate) struct Certs {
    /// Output directory. An existing authority is reused, and all other certificates are renewed
    dir: PathBuf,
    /// Cluster configuration file, which supplies the nodes' host names
    #[arg(long, default_value = "cluster.yaml", value_name = "FILE")]
    config: PathBuf,
    /// Additional name or address under which clients reach the nodes, such as a load balancer. If
    /// omitted, a renewed certificate for the same host keeps its names
    #[arg(long, value_name = "HOST", value_parser = host_name)]
    name: Vec<String>,
    /// Also create client-USER.crt, which authenticates as this user over HTTP
    #[arg(long, value_name = "USER")]
    client: Vec<String>,
    /// Validity of the certificates in days; a new authority is valid for ten years
    #[arg(long, default_value_t = DAYS, value_parser = clap::value_parser!(u32).range(1..=AUTHORITY_DAYS as i64))]
    days: u32,
}

/// Checks that a certificate can contain a name, before any file is written.
pub(crate) fn host_name(name: &str) -> Result<String, &'static str> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_*".contains(&byte);
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(is_allowed);
    let is_valid = name.parse::<IpAddr>().is_ok() || name.split('.').all(is_label);
    is_valid.then(|| name.to_owned()).ok_or("expected a DNS name or an IP address")
}

/// Returns the role's command-line definition.
pub fn command() -> clap::Command {
    Certs::command()
}

/// Creates or renews the certificates, and returns the exit code.
pub fn run(matches: &ArgMatches) -> ExitCode {
    match Certs::from_arg_matches(matches).unwrap_or_else(|error| error.exit()).make() {
        Ok(()) => ExitCode::SUCCESS,
        Err(problem) => {
            output::print_error(&problem.to_string());
            ExitCode::FAILURE
        }
    }
}

impl Certs {
    /// Returns the default options for a directory, with additional names for the nodes.
    pub(crate) fn in_directory(dir: PathBuf, name: Vec<String>) -> Certs {
        Certs { dir, config: PathBuf::new(), name, client: Vec::new(), days: DAYS }
    }

    /// Returns the names in a node's certificate other than its own hosts.
    pub(crate) fn additional_names(&self, node: &Node) -> Vec<String> {
        let mut names = self.hosts_of(&format!("node-{}.crt", node.id)).unwrap_or_default();
        names.retain(|name| *name != node.host && Some(name) != node.advertise.host.as_ref());
        names
    }

    fn make(&self) -> CertResult<()> {
        let config = Config::load(&self.config)
            .map_err(|error| format!("{error}; pass the cluster's file with --config"))?;
        let dir = self.dir.display();
        fs::create_dir_all(&self.dir).map_err(|error| format!("cannot create {dir}: {error}"))?;
        let authority = self.authority(config.cluster())?;
        for node in config.nodes() {
            self.issue_for_node(node, &authority)?;
        }
        self.issue("client", "Quorate client", Vec::new(), &authority)?;
        for user in &self.users()? {
            self.issue(&format!("client-{user}"), user, Vec::new(), &authority)?;
        }
        Ok(output::print_line(&format!(
            "Certificates for {} nodes are in {dir}, valid for {} days.\n  ca.crt               \
             for every node and client\n  node-ID.crt, .key    for that node\n  client.crt, \
             .key     for clients, if client certificates are required\n  ca.key               \
             signs certificates; do not copy it to the nodes\n\
             {} needs the line `tls: {{ dir: {dir} }}`. Running nodes reload certificates on \
             SIGHUP.",
            config.nodes().len(),
            self.days,
            self.config.display(),
        ))?)
    }

    /// Issues the certificate `node-ID.crt`, replacing any earlier one.
    pub(crate) fn issue_for_node(
        &self,
        node: &Node,
        authority: &Issuer<'_, KeyPair>,
    ) -> CertResult<()> {
        let mut hosts = [std::slice::from_ref(&node.host), &self.name].concat();
        hosts.extend(node.advertise.host.clone());
        if node.host.parse().is_ok_and(|address: IpAddr| address.is_loopback()) {
            hosts.push("localhost".into());
        }
        if self.name.is_empty() {
            // Keep the old names only if the host is unchanged, so that a node that has moved
            // cannot impersonate its old host.
            let before = self.hosts_of(&format!("node-{}.crt", node.id));
            hosts.extend(before.filter(|names| names.contains(&node.host)).unwrap_or_default());
        }
        hosts.sort_unstable();
        hosts.dedup();
        // The subject contains a space, so it cannot match a user name.
        self.issue(
            &format!("node-{}", node.id),
            &format!("Quorate node {}", node.id),
            hosts,
            authority,
        )
    }

    /// Returns the users to issue client certificates for: those named by `--client`, and those
    /// that already have one in the directory, so that it is renewed.
    fn users(&self) -> CertResult<BTreeSet<String>> {
        let user = |file: fs::DirEntry| {
            Some(
                file.file_name()
                    .to_str()?
                    .strip_prefix("client-")?
                    .strip_suffix(".crt")?
                    .to_owned(),
            )
        };
        Ok(fs::read_dir(&self.dir)?.flatten().filter_map(user).chain(self.client.clone()).collect())
    }

    /// Returns the host names and addresses in an existing certificate, so that a renewal can keep
    /// them. Returns `None` if the file is unreadable or has no subject alternative names.
    fn hosts_of(&self, file: &str) -> Option<Vec<String>> {
        let (_, pem) = parse_x509_pem(&fs::read(self.dir.join(file)).ok()?).ok()?;
        let host = |name: &GeneralName<'_>| match *name {
            GeneralName::DNSName(name) => Some(name.to_owned()),
            GeneralName::IPAddress(&[a, b, c, d]) => Some(IpAddr::from([a, b, c, d]).to_string()),
            GeneralName::IPAddress(long) => {
                Some(IpAddr::from(*long.first_chunk::<16>()?).to_string())
            }
            _ => None,
        };
        let parsed = pem.parse_x509().ok()?;
        Some(
            parsed
                .subject_alternative_name()
                .ok()??
                .value
                .general_names
                .iter()
                .filter_map(host)
                .collect(),
        )
    }

    /// Rejects a CA that does not match its key, or that would expire before the new certificates.
    fn check_authority(&self, certificate: &str, key: &KeyPair) -> CertResult<()> {
        let (_, pem) = parse_x509_pem(certificate.as_bytes())?;
        let parsed = pem.parse_x509()?;
        if parsed.public_key().subject_public_key.data != key.public_key_raw() {
            return Err("ca.key is not the key of the first certificate in ca.crt".into());
        }
        let days = parsed.validity().time_to_expiration().map_or(0, |left| left.whole_days() + 1);
        if days < self.days.into() {
            return Err(
                format!("the CA expires in {days} days: lower --days, or create a new CA").into()
            );
        }
        Ok(())
    }

    /// Loads the CA of the directory, or creates it.
    pub(crate) fn authority(&self, cluster: &str) -> CertResult<Issuer<'static, KeyPair>> {
        let files = ["ca.crt", "ca.key"].map(|name| self.dir.join(name));
        if files.iter().any(|file| file.exists()) {
            let [certificate, key] = files.map(|file| {
                fs::read_to_string(&file)
                    .map_err(|error| format!("cannot read the CA file {}: {error}", file.display()))
            });
            let (certificate, key) = (certificate?, KeyPair::from_pem(&key?)?);
            self.check_authority(&certificate, &key)?;
            return Ok(Issuer::from_ca_cert_pem(&certificate, key)?);
        }
        let mut own =
            parameters(&format!("Authority of {cluster:.48}"), Vec::new(), AUTHORITY_DAYS)?;
        own.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        own.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate()?;
        self.write("ca", &own.self_signed(&key)?.pem(), &key)?;
        Ok(Issuer::new(own, key))
    }

    /// Issues a certificate and writes it with its key. Without `hosts` it is valid only for client
    /// authentication, so it cannot impersonate a node.
    fn issue(
        &self,
        file: &str,
        subject: &str,
        hosts: Vec<String>,
        authority: &Issuer<'_, KeyPair>,
    ) -> CertResult<()> {
        let purposes =
            if hosts.is_empty() { vec![ClientAuth] } else { vec![ServerAuth, ClientAuth] };
        let (mut own, key) = (parameters(subject, hosts, self.days)?, KeyPair::generate()?);
        own.is_ca = IsCa::ExplicitNoCa;
        own.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        own.extended_key_usages = purposes;
        own.use_authority_key_identifier_extension = true;
        self.write(file, &own.signed_by(&key, authority)?.pem(), &key)
    }

    fn write(&self, name: &str, certificate: &str, key: &KeyPair) -> CertResult<()> {
        let [public, secret] = ["crt", "key"].map(|end| self.dir.join(format!("{name}.{end}")));
        let before = fs::metadata(&secret);
        private::replace(&RealDisk, &secret, key.serialize_pem().as_bytes())?;
        // Restore the old permissions only if the old owner and group were restored. Otherwise a
        // different group could gain access to the key.
        if let Ok(before) = before
            && chown(&secret, Some(before.uid()), Some(before.gid())).is_ok()
        {
            fs::set_permissions(&secret, before.permissions())?;
        }
        private::replace(&RealDisk, &public, certificate.as_bytes())?;
        Ok(fs::set_permissions(public, fs::Permissions::from_mode(0o644))?)
    }
}

fn parameters(subject: &str, hosts: Vec<String>, days: u32) -> CertResult<CertificateParams> {
    let now = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_millis(wall_clock().0);
    let mut parameters = CertificateParams::new(hosts)?;
    parameters.distinguished_name.push(DnType::CommonName, subject);
    // Backdate by one day, because a node's clock may be behind this machine's.
    (parameters.not_before, parameters.not_after) = (now - DAY, now + DAY * days);
    Ok(parameters)
}
