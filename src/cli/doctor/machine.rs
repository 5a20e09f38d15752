//! The checks of one node's host.

use super::findings::Findings;
use crate::actors::node;
use crate::cli::{descriptors, protection};
use quorate_base::error::{Error, Result};
use quorate_cluster::version::NEWEST;
use quorate_config::{Config, Node};
use quorate_sys::clock::wall_clock;
use quorate_sys::process::{disk_space, raise_open_files_limit};
use quorate_tools::output::FailureKind;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;

/// The number of syncs that are timed, unless they take longer than a second in all.
const SYNCS: u64 = 20;

/// The median sync above which a disk is slow. etcd asks for the same of its 99th percentile.
const SYNC_MAX: Duration = Duration::from_millis(10);

/// The number of clients below which the limit on open files counts as low.
const CLIENTS_MIN: usize = 1000;

/// The memory in bytes below which a node has little room besides its own buffers.
const MEMORY_MIN: u64 = 256 << 20;

/// Runs the checks.
pub(super) fn examine(mut config: Config, own: &Node, findings: &mut Findings) {
    let clients = config.limits.connections;
    match check_start(&mut config, own, findings) {
        Ok(()) => findings.ok("start", format!("node {} can use its ports and its data", own.id)),
        Err(error @ Error::ListenError(_)) => {
            let file = config.file.as_deref().unwrap_or(Path::new("the file")).display();
            findings.error(
                "start",
                FailureKind::Failed.with(format!("{error}; choose another in {file}")),
            );
        }
        Err(error) => findings.cannot_start("start", &error),
    }
    if let Some(limit) = raise_open_files_limit() {
        let fit = config.limits.connections;
        let fact = format!("the limit of {limit} allows {fit} clients");
        let remedy = "raise it with ulimit -n, or with LimitNOFILE in the unit";
        findings.judge("open files", fit >= clients.min(CLIENTS_MIN), fact, remedy);
    }
    check_memory(&config, findings);
    if let Err(error) = check_disk(&config, own, findings) {
        findings.cannot_start("disk", &error);
    }
}

/// Repeats the checks of a node's start, and lowers the limits in `config` as that would.
fn check_start(config: &mut Config, own: &Node, findings: &mut Findings) -> Result<()> {
    descriptors::fit_limits(config, 1)?;
    let (security, _) = protection::read(config, own)?;
    if let Some(expires) = security.credentials.borrow().expires {
        check_certificate(own.id.0, expires, findings);
    }
    actix_rt::System::new().block_on(node::check(config, own, security, NEWEST))
}

/// Judges a certificate that expires at this second since the Unix epoch.
pub(super) fn check_certificate(node: u16, expires: i64, findings: &mut Findings) {
    let days = expires.saturating_sub((wall_clock().0 / 1000) as i64).div_euclid(86_400);
    let fact = format!("that of node {node} is valid for {} more days", days.max(0));
    let remedy = "renew it with `quorate certs`, copy it to the node, and send SIGHUP";
    findings.judge("certificate", days >= protection::WARNING_DAYS, fact, remedy);
}

/// Checks the configuration and the CA's key, and on a node's host also that node's files.
pub(super) fn check_permissions(config: &Config, own: Option<&Node>, findings: &mut Findings) {
    let tls = config.security.tls.as_ref();
    let mut files = Vec::from_iter(tls.map(|tls| tls.ca.with_extension("key")));
    // Other users may read these, but not change them.
    let mut public = Vec::from_iter(config.file.clone());
    if let Some(own) = own {
        files.extend(config.security.secret_files(own.id));
        files.extend(config.file.clone().filter(|_| config.security.has_plaintext()));
        files.push(config.data_dir(own.id));
    }
    if let Some(archive) = config.archive.as_ref().filter(|_| own.is_some()) {
        files.extend(archive.key_file.clone());
        let list = if archive.key_file.is_some() { &mut public } else { &mut files };
        list.extend(quorate_archive::store::directory(&archive.url).map(PathBuf::from));
    }
    public.retain(|file| !files.contains(file));
    let mut is_safe = true;
    // The group may read, so that root can own the files of a service.
    for (files, mask, verbs, mode) in
        [(files, 0o027, "read or change", "g-w,o="), (public, 0o002, "change", "o-w")]
    {
        let is_open = |file: &&PathBuf| file.metadata().is_ok_and(|found| found.mode() & mask != 0);
        for file in files.iter().filter(is_open).map(|file| file.display()) {
            is_safe = false;
            let problem = format!("other users can {verbs} {file}; run chmod {mode} {file}");
            findings.warn("permissions", problem);
        }
    }
    if is_safe && own.is_some() {
        findings.ok("permissions", "other users can read no secret and no data");
    }
}

fn check_memory(config: &Config, findings: &mut Findings) {
    let (available, limit) = (config.process_memory, config.limits.memory as u64);
    let fact = format!("{} MiB are available, {} MiB for tables", available >> 20, limit >> 20);
    let (is_good, remedy) = match limit {
        0 => (false, "0 means no limit, so the kernel may kill the node: set limits.memory"),
        _ if available < MEMORY_MIN => (false, "give the node at least 256 MiB"),
        _ => (limit <= available / 3 * 2, "lower limits.memory to two thirds of the memory"),
    };
    findings.judge("memory", is_good, fact, remedy);
}

fn check_disk(config: &Config, own: &Node, findings: &mut Findings) -> Result<()> {
    let dir = config.data_dir(own.id);
    // The data directory may not exist yet.
    let existing = dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    let median = time_syncs(existing).map_err(|cause| {
        Error::Io(format!("cannot write to the data directory {}", dir.display()), cause)
    })?;
    let fact = format!("a sync takes {:.1} ms", median.as_secs_f64() * 1e3);
    let remedy = "every write waits that long: use a local SSD, or `durability: interval`";
    findings.judge("fsync", median <= SYNC_MAX, fact, remedy);
    if let Some((free, _)) = disk_space(existing) {
        // A new snapshot is written before the old one is deleted.
        let fact = format!("{} MiB are free", free >> 20);
        let remedy =
            "a snapshot of full tables would not fit: add space, or set a lower limits.memory";
        findings.judge("disk", free >= config.limits.memory as u64, fact, remedy);
    }
    Ok(())
}

/// Returns the median time for writing and syncing one page of a file, as the log does.
fn time_syncs(dir: &Path) -> std::io::Result<Duration> {
    let (file, page, mut times) = (tempfile::tempfile_in(dir)?, [1; 4096], Vec::new());
    for number in 0..SYNCS {
        let begun = Instant::now();
        file.write_all_at(&page, number * page.len() as u64)?;
        file.sync_data()?;
        times.push(begun.elapsed());
        if times.iter().sum::<Duration>() > Duration::from_secs(1) {
            break;
        }
    }
    times.sort_unstable();
    Ok(times[times.len() / 2])
}
