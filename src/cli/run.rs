//! Runs nodes until the process receives a stop signal. All node threads (actix arbiters) are
//! created here.

use super::reload::{Reloads, Reread};
use super::{VERSION, descriptors, protection, supervisor};
use crate::actors::node::{Auditor, Node, NodeEnv, NodeSecurity, ThreadLayout, start};
use crate::actors::thread::{Executor, Thread};
use crate::actors::users::UserStore;
use crate::actors::wal_writer::WRITES_IN_FLIGHT_MAX;
use crate::metrics::Usage;
use actix::Addr;
use actix_rt::{Arbiter, ArbiterHandle, System};
use futures::future::join_all;
use quorate_base::error::{Error, Result};
use quorate_base::ids::{Millis, NodeId};
use quorate_commands::node_query::ShutdownMode;
use quorate_commands::settings::Settings;
use quorate_config::{Config, Service};
use quorate_console::audit::AuditOutcome;
use quorate_logging::Format;
use quorate_sys::clock::{ThreadClock, clocks, wall_clock};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// The time limit of an orderly shutdown. The process then exits as in a crash, which loses no
/// acknowledged write. The limit is below Kubernetes' default grace period of 30 s.
const STOP_MAX: Duration = Duration::from_secs(15);

/// Returns the memory and CPU usage of this process, or `None` if Linux's `/proc` is unavailable.
fn usage() -> Option<Usage> {
    /// Ticks per second in `/proc/self/stat`, regardless of the kernel's internal timer frequency.
    const TICKS: f64 = 100.0;
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kibibytes: u64 = resident.trim().strip_suffix(" kB")?.trim().parse().ok()?;
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    // The second field is the process name in parentheses and may contain any character, so count
    // fields from its end.
    let (_, fields) = stat.rsplit_once(')')?;
    let mut times = fields.split_whitespace().skip(11).map(str::parse::<f64>);
    let (own, kernel) = (times.next()?.ok()?, times.next()?.ok()?);
    Some(Usage {
        resident: kibibytes * 1024,
        kernel_seconds: kernel / TICKS,
        user_seconds: own / TICKS,
    })
}

/// Returns the disk space of the files under a directory, as `du` does, and that of the unfinished
/// snapshots. Files that are deleted during the walk are skipped, and symbolic links are not
/// followed.
fn occupied_bytes(directory: &Path) -> (u64, u64) {
    /// The unit of `st_blocks`.
    const BLOCK_BYTES: u64 = 512;
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => occupied_bytes(&entry.path()),
        Ok(metadata) => {
            let is_unfinished = entry.path().extension().is_some_and(|end| end == "part");
            (metadata.blocks() * BLOCK_BYTES, if is_unfinished { metadata.len() } else { 0 })
        }
        Err(_) => (0, 0),
    };
    let sizes = std::fs::read_dir(directory).into_iter().flatten().flatten().map(size);
    sizes.fold((0, 0), |sums, sizes| (sums.0 + sizes.0, sums.1 + sizes.1))
}

/// Starts logging in the configured format, at the configured level.
pub(super) fn init_logging(config: &Config) -> Result<()> {
    let format = if config.log_is_json { Format::Json } else { Format::Text };
    quorate_logging::init(config.log_level, format, wall_clock).map_err(Error::Arguments)
}

/// Runs the given nodes in this process until SIGINT, SIGTERM or `SHUTDOWN`. Calls `ready` with the
/// startup time in milliseconds once all of them are serving.
///
/// SIGHUP calls `reread`. Without it, SIGHUP keeps its default meaning: the terminal has closed.
pub(crate) fn run(
    mut config: Config,
    nodes: &[NodeId],
    reread: Option<Reread>,
    ready: impl FnOnce(&Config, u64),
) -> Result<()> {
    read_setting_variables(&mut config)?;
    let own = nodes.iter().filter_map(|id| config.node(*id));
    own.clone().for_each(|node| log_startup(&config, node));
    log_environment(&config);
    let (protections, credentials): (Vec<_>, Vec<_>) =
        own.map(|node| protection::read(&config, node)).collect::<Result<_>>()?;
    config.security.warnings().iter().for_each(|warning| log::warn!(target: "node", "{warning}"));
    let reloads = reread.map(|reread| Reloads {
        reread,
        config: config.clone(),
        credentials,
        stores: Vec::new(),
        auditors: Vec::new(),
    });
    // Raise the limit before starting any thread, because each thread's runtime needs descriptors.
    descriptors::fit_limits(&mut config, nodes.len())?;
    let config = Arc::new(config);
    let started = wall_clock();
    System::new().block_on(async {
        // Install the signal handlers first, so that signals are caught while the nodes recover
        // from disk.
        let (shutdown, requests) = mpsc::channel(1);
        let mut stopping = std::pin::pin!(stop_signal(requests)?);
        let hangups = reloads.as_ref().map(|_| listen(SignalKind::hangup())).transpose()?;
        let mut running = Vec::new();
        let others_keep_running = !config.is_local;
        let served = async {
            for (&id, protection) in nodes.iter().zip(protections) {
                let (config, shutdown) = (config.clone(), shutdown.clone());
                running.push(launch(config, id, protection, shutdown, started).await?);
            }
            Ok(())
        };
        // Startup must be interruptible, because a node may wait a long time for free disk space.
        let served = tokio::select! {
            biased;
            _ = &mut stopping => None,
            served = served => Some(served),
        };
        match served {
            Some(Ok(())) => {}
            Some(Err(error)) => {
                stop(running, others_keep_running).await;
                return Err(error);
            }
            None => {
                stop(running, others_keep_running).await;
                return Ok(());
            }
        }
        if let Some((reloads, hangups)) = reloads.zip(hangups) {
            let stores = running.iter().map(|node| node.user_store.clone()).collect();
            let auditors = running.iter().map(|node| node.auditor.clone()).collect();
            actix_rt::spawn(Reloads { stores, auditors, ..reloads }.run(hangups));
        }
        // Report readiness before the cluster forms, because its nodes may be started one at a
        // time.
        supervisor::notify("READY=1\nSTATUS=waiting for the other nodes");
        let formed: Vec<oneshot::Receiver<()>> = running.iter_mut().map(Running::formed).collect();
        let serving = async {
            for formed in formed {
                // An error means that the node has stopped, which also ends the wait.
                let _ = formed.await;
            }
        };
        tokio::select! {
            biased;
            mode = &mut stopping => {
                stop(running, others_keep_running && mode == ShutdownMode::HandOver).await;
                return Ok(());
            }
            () = serving => ready(&config, wall_clock().0.saturating_sub(started.0)),
        }
        supervisor::notify("STATUS=serving");
        for (id, node) in nodes.iter().zip(&running) {
            actix_rt::spawn(audit_recovery(config.data_dir(*id), node.auditor.clone()));
        }
        let mode = stopping.await;
        stop(running, others_keep_running && mode == ShutdownMode::HandOver).await;
        Ok(())
    })
}

/// The file in which `admin recover` describes its work, until the audit log has the record.
pub(super) const RECOVERY_NOTE: &str = "recovered";
/// The prefix of a note whose recovery has failed, was interrupted or has skipped a partition.
pub(super) const UNFINISHED: &str = "unfinished: ";

/// Moves the notes of `admin recover` from a data directory to the audit log.
async fn audit_recovery(directory: PathBuf, auditor: Auditor) {
    let file = directory.join(RECOVERY_NOTE);
    let Ok(notes) = std::fs::read_to_string(&file) else { return };
    let records = notes.lines().map(|note| {
        let (target, outcome) = match note.strip_prefix(UNFINISHED) {
            Some(target) => (target, AuditOutcome::Unknown),
            None => (note, AuditOutcome::Ok),
        };
        auditor.clone().record("recover", target.into(), outcome)
    });
    if !join_all(records).await.contains(&false) {
        // If this fails, the next start repeats the records.
        let _ = std::fs::remove_file(file);
    }
}

/// Logs a node's version, ID, addresses and data directory, before anything can fail.
fn log_startup(config: &Config, node: &quorate_config::Node) {
    let [client, peer, http] =
        [Service::Client, Service::Peer, Service::Http].map(|service| match node.port(service) {
            0 => "none".to_owned(),
            _ => node.address(service),
        });
    let tls = node.tls_client.map(|port| format!(" (TLS port {port})")).unwrap_or_default();
    let sentinel = node.sentinel.map(|port| format!(", Sentinel port {port}")).unwrap_or_default();
    let slots =
        node.cluster_client.map(|port| format!(", cluster port {port}")).unwrap_or_default();
    let bind = config.bind.as_ref().map(|host| format!(", bound to {host}")).unwrap_or_default();
    let dir = config.data_dir(node.id);
    let dir = std::path::absolute(&dir).unwrap_or(dir);
    let (id, cluster) = (node.id, config.cluster());
    log::info!(target: "node", "starting Quorate {VERSION} as node {id} of cluster '{cluster}'");
    log::info!(target: "node", "addresses: client {client}{tls}, peer {peer}, http {http}{sentinel}{slots}{bind}");
    if let Some(url) = config.console_url(node) {
        log::info!(target: "node", "console: {url}");
    }
    log::info!(target: "node", "data directory: {}", dir.display());
    if let Some(socket) = &config.unix_socket {
        log::info!(target: "node", "Unix socket: {}", socket.path(id));
    }
}

/// Adopts the variables that name a setting of `CONFIG SET`, such as `QUORATE_SLOWLOG_MAX_LEN`.
fn read_setting_variables(config: &mut Config) -> Result<()> {
    for (variable, is_used) in config.variables.iter_mut().filter(|(_, is_used)| !*is_used) {
        let name = variable.trim_start_matches("QUORATE_").to_ascii_lowercase().replace('_', "-");
        let value = std::env::var(&*variable).unwrap_or_default();
        // A leader with a policy or budget of its own would delete keys from all replicas.
        if name.starts_with("maxmemory-policy") || name.starts_with("maxmemory.") {
            return Err(Error::Config(format!(
                "{variable} would apply to one node only: set `eviction` and `memory` in cluster.yaml"
            )));
        }
        if let Some(checked) = Settings::default().check(&name, &value) {
            checked.map_err(|reason| Error::Config(format!("{variable}={value}: {reason}")))?;
            config.settings.push((name, value));
            *is_used = true;
        }
    }
    Ok(())
}

/// Logs the settings that the file does not show: the overrides and the memory limit.
fn log_environment(config: &Config) {
    for (used, label) in [(true, "settings from"), (false, "ignoring unknown variables")] {
        let names = config.variables.iter().filter(|(_, is_used)| *is_used == used);
        let names: Vec<&str> = names.map(|(name, _)| name.as_str()).collect();
        if !names.is_empty() {
            log::info!(target: "node", "{label} {}", names.join(", "));
        }
    }
    let limit = match config.limits.memory {
        0 => "none".to_owned(),
        bytes => format!("{bytes} bytes"),
    };
    match config.process_memory >> 20 {
        0 => log::warn!(target: "node", "memory limit: {limit}; the available memory is unknown"),
        all => log::info!(target: "node", "memory limit: {limit}; {all} MiB are available"),
    }
    if config.process_memory > 0 && config.limits.memory as u64 > config.process_memory / 3 * 2 {
        log::warn!(
            target: "node",
            "the memory limit exceeds two thirds of the available memory: eviction or the memory alarm \
             may begin before the tables reach it"
        );
    }
}

/// The main thread's handle to a running node.
struct Running {
    id: NodeId,
    formed: Option<oneshot::Receiver<()>>,
    user_store: Addr<UserStore>,
    auditor: Auditor,
    /// Stops the node. The value is whether other nodes of the cluster keep running; if so, the
    /// node first transfers its leaderships to them.
    stop: oneshot::Sender<bool>,
    stopped: oneshot::Receiver<()>,
}

impl Running {
    fn formed(&mut self) -> oneshot::Receiver<()> {
        self.formed.take().unwrap_or_else(|| oneshot::channel().1)
    }
}

/// An operating system thread that runs an actix arbiter until the process exits.
#[derive(Debug)]
struct ArbiterThread {
    arbiter: ArbiterHandle,
    clock: ThreadClock,
}

impl ArbiterThread {
    /// Starts a thread of node `id`. Returns `None` if the thread has exited.
    async fn spawn(id: NodeId) -> Option<Thread> {
        let (arbiter, (sender, clock)) = (Arbiter::new().handle(), oneshot::channel());
        arbiter.spawn_fn(move || {
            quorate_logging::set_node(id);
            let _ = sender.send(ThreadClock::current());
        });
        Some(Thread::new(ArbiterThread { arbiter, clock: clock.await.ok()? }))
    }
}

impl Executor for ArbiterThread {
    fn execute(&self, job: Box<dyn FnOnce() + Send>) {
        self.arbiter.spawn_fn(job);
    }

    fn cpu_ms(&self) -> Option<u64> {
        self.clock.ms()
    }
}

/// A thread for jobs that only block. It has no runtime, which would need five file descriptors.
#[derive(Debug)]
struct PlainThread(std::sync::mpsc::Sender<Box<dyn FnOnce() + Send>>);

impl PlainThread {
    fn spawn() -> Result<Thread> {
        let (sender, jobs) = std::sync::mpsc::channel();
        let thread = Thread::new(PlainThread(sender));
        let started = std::thread::Builder::new().name("sync".into()).spawn(|| {
            jobs.into_iter().for_each(|job| job());
        });
        started.map(|_| thread).map_err(|error| Error::Io("starting a thread".into(), error))
    }
}

impl Executor for PlainThread {
    fn execute(&self, job: Box<dyn FnOnce() + Send>) {
        let _ = self.0.send(job);
    }

    fn cpu_ms(&self) -> Option<u64> {
        None
    }
}

/// Starts a node on its own threads.
async fn launch(
    config: Arc<Config>,
    id: NodeId,
    protection: NodeSecurity,
    shutdown: mpsc::Sender<ShutdownMode>,
    started: Millis,
) -> Result<Running> {
    let lost = || Error::Io("starting a node".into(), std::io::Error::other("its thread exited"));
    let thread = async || ArbiterThread::spawn(id).await.ok_or_else(lost);
    let mut workers = Vec::new();
    for _ in 0..config.threads {
        workers.push(thread().await?);
    }
    let service = thread().await?;
    let (log, files, control) = (thread().await?, thread().await?, thread().await?);
    let archive = if config.archive.is_some() { Some(thread().await?) } else { None };
    let syncers = (0..WRITES_IN_FLIGHT_MAX).map(|_| PlainThread::spawn()).collect::<Result<_>>()?;
    let on = ThreadLayout { workers, log, syncers, files, control, archive };
    let env = NodeEnv {
        scratch_directory: Some,
        clock: clocks,
        usage,
        open_store: |url, may_create| match may_create {
            true => quorate_archive::store::open_for_writing(url),
            false => quorate_archive::store::open(url),
        },
        disk_space: quorate_sys::process::disk_space,
        occupied_bytes,
        stopwatch: quorate_sys::clock::nanos,
        coarse_stopwatch: quorate_sys::clock::coarse_nanos,
        thread_cpu_ms: || ThreadClock::current().ms(),
        started,
        process_id: std::process::id(),
        boot: boot_id,
        stop: exit_fatally,
        newest_version: quorate_cluster::version::NEWEST,
        failpoint: Default::default(),
    };
    let (started_sender, begun) = oneshot::channel();
    let (stop, stop_signal) = oneshot::channel();
    let (stopped_sender, stopped) = oneshot::channel();
    service.spawn(async move || {
        let mut node: Node = match start(config, id, on, env, protection, shutdown).await {
            Ok(node) => node,
            Err(error) => {
                // The main thread is waiting on the receiver.
                let _ = started_sender.send(Err(error));
                return;
            }
        };
        let formed = node.take_formed();
        let _ = started_sender.send(Ok((formed, node.user_store(), node.auditor())));
        // Dropping the sender also stops the node.
        let others_keep_running = stop_signal.await.unwrap_or_default();
        node.stop(others_keep_running).await;
        let _ = stopped_sender.send(());
    });
    let (formed, user_store, auditor) = begun.await.map_err(|_| lost())??;
    Ok(Running { id, formed, user_store, auditor, stop, stopped })
}

/// Returns the machine's boot ID. If the ID has changed since the last run, unsynced writes may
/// have been lost.
pub(super) fn boot_id() -> String {
    // Only Linux has a boot ID. On other systems, every start is treated as following a power loss.
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

/// The advice appended to errors about corrupt or missing data.
pub(crate) const LOST_DATA_ADVICE: &str = "; restore the file, or move the node's data directory \
 away and restart: the node then rejoins with new \
 replicas";

/// Logs `reason` and exits the process with status 1. Used when a node cannot continue safely, for
/// example after a failed WAL write, and when the shutdown times out.
fn exit_fatally(reason: &str) {
    log::error!(target: "node", "{reason}; stopping");
    quorate_logging::log_final_line(&format!("quorate: {reason}; stopping"));
    std::process::exit(1);
}

async fn stop(running: Vec<Running>, others_keep_running: bool) {
    supervisor::notify("STOPPING=1");
    let mut waiting = Vec::new();
    for Running { id, stop, stopped, .. } in running {
        log::info!(target: "node", "stopping node {id}");
        // The send fails only if the node has already stopped.
        let _ = stop.send(others_keep_running);
        waiting.push(stopped);
    }
    if timeout(STOP_MAX, join_all(waiting)).await.is_err() {
        exit_fatally(&format!(
            "a long command or a hung disk has delayed the shutdown for {} s",
            STOP_MAX.as_secs()
        ));
    }
}

fn listen(kind: SignalKind) -> Result<Signal> {
    signal(kind).map_err(|error| Error::Io("listening for signals".into(), error))
}

/// Installs the SIGINT and SIGTERM handlers immediately, and returns a future that completes on
/// either signal, or on a client's request.
fn stop_signal(
    mut requests: mpsc::Receiver<ShutdownMode>,
) -> Result<impl Future<Output = ShutdownMode>> {
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    Ok(async move {
        let mode = tokio::select! {
            biased;
            _ = interrupt.recv() => ShutdownMode::HandOver,
            _ = terminate.recv() => ShutdownMode::HandOver,
            Some(mode) = requests.recv() => mode,
        };
        requests.close();
        mode
    })
}
