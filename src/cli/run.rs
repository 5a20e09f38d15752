//! Runs nodes until they are told to stop: the one place that makes arbiters.

use super::protection::{self, Reloader};
use super::{descriptors, failpoint, supervisor};
use crate::actors::node::{Arbiters, Birth, Node, Protection, start};
use crate::metrics::Usage;
use actix_rt::{Arbiter, System};
use futures::future::join_all;
use quorate_base::error::{Error, Result};
use quorate_base::ids::{Millis, NodeId};
use quorate_config::Config;
use quorate_sys::clock::{clocks, wall_clock};
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// The time limit of an orderly shutdown. The process then exits as in a crash, which loses no
/// acknowledged write. The limit is below Kubernetes' default grace period of 30 s.
const STOP_MAX: Duration = Duration::from_secs(15);

/// What this process takes of the machine; none where there is no Linux to tell it.
fn usage() -> Option<Usage> {
    /// The kernel tells times in ticks of a hundredth of a second, whatever its own clock does.
    const TICKS: f64 = 100.0;
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kibibytes: u64 = resident.trim().strip_suffix(" kB")?.trim().parse().ok()?;
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    // The second field, a name in brackets, may hold anything: count from its end.
    let (_, fields) = stat.rsplit_once(')')?;
    let mut times = fields.split_whitespace().skip(11).map(str::parse::<f64>);
    let (own, kernel) = (times.next()?.ok()?, times.next()?.ok()?);
    Some(Usage {
        resident: kibibytes * 1024,
        kernel_seconds: kernel / TICKS,
        own_seconds: own / TICKS,
    })
}

/// Runs these nodes of a cluster in this process until SIGINT or SIGTERM. `ready` is called once
/// all of them serve, with the milliseconds that took.
pub(crate) fn run(
    mut config: Config,
    nodes: &[NodeId],
    ready: impl FnOnce(&Config, u64),
) -> Result<()> {
    let own = nodes.iter().filter_map(|id| config.node(*id));
    let (protections, reloaders): (Vec<_>, Vec<_>) =
        own.map(|node| protection::read(&config, node)).collect::<Result<_>>()?;
    config.security.warnings().iter().for_each(|warning| log::warn!(target: "node", "{warning}"));
    // Before the first thread: each needs some.
    descriptors::fit(&mut config, nodes.len())?;
    let config = Arc::new(config);
    let started = wall_clock();
    System::new().block_on(async {
        // From here on a signal is heard, even while the nodes read their disks.
        let mut stopping = std::pin::pin!(told_to_stop()?);
        // Without a file there is nothing to read again, and SIGHUP says that the terminal has gone.
        if config.file.is_some() {
            actix_rt::spawn(reload(listen(SignalKind::hangup())?, config.clone(), reloaders));
        }
        let mut arbiters = Vec::new();
        let mut running = Vec::new();
        let others_go_on = nodes.len() < config.nodes().len();
        let served = async {
            for (&id, protection) in nodes.iter().zip(protections) {
                running.push(launch(config.clone(), id, protection, started, &mut arbiters).await?);
            }
            Ok(())
        };
        // A node may wait long for room on its disk.
        let served = tokio::select! {
            biased;
            () = &mut stopping => None,
            served = served => Some(served),
        };
        match served {
            Some(Ok(())) => {}
            Some(Err(error)) => {
                stop(running, others_go_on).await;
                return Err(error);
            }
            None => {
                stop(running, others_go_on).await;
                return Ok(());
            }
        }
        // Not only once the cluster is formed: its nodes may be started one after the other.
        supervisor::notify("READY=1\nSTATUS=waiting for the other nodes");
        let formed: Vec<oneshot::Receiver<()>> = running.iter_mut().map(Running::formed).collect();
        let serving = async {
            for formed in formed {
                // The node tells, or is gone and tells by that.
                let _ = formed.await;
            }
        };
        tokio::select! {
            biased;
            () = &mut stopping => {
                stop(running, others_go_on).await;
                return Ok(());
            }
            () = serving => ready(&config, wall_clock().0.saturating_sub(started.0)),
        }
        supervisor::notify("STATUS=serving");
        stopping.await;
        stop(running, others_go_on).await;
        Ok(())
    })
}

/// A node on its arbiters, as the main thread holds it.
struct Running {
    id: NodeId,
    formed: Option<oneshot::Receiver<()>>,
    /// Says whether other nodes of the cluster go on.
    stop: oneshot::Sender<bool>,
    stopped: oneshot::Receiver<()>,
}

impl Running {
    fn formed(&mut self) -> oneshot::Receiver<()> {
        self.formed.take().unwrap_or_else(|| oneshot::channel().1)
    }
}

/// Starts a node on arbiters of its own.
async fn launch(
    config: Arc<Config>,
    id: NodeId,
    protection: Protection,
    started: Millis,
    arbiters: &mut Vec<Arbiter>,
) -> Result<Running> {
    let own: Vec<Arbiter> = (0..config.arbiters).map(|_| Arbiter::new()).collect();
    let handles: Vec<_> = own.iter().map(Arbiter::handle).collect();
    for handle in &handles {
        handle.spawn_fn(move || quorate_logging::set_node(id));
    }
    let apart = [Arbiter::new(), Arbiter::new(), Arbiter::new()];
    let [log, archive, control] = apart.each_ref().map(Arbiter::handle);
    for handle in [&log, &archive, &control] {
        handle.spawn_fn(move || quorate_logging::set_node(id));
    }
    let birth = Birth {
        clock: clocks,
        usage,
        started,
        boot,
        stop: give_up,
        failpoint: failpoint::armed()?,
    };
    let (tell_begun, begun) = oneshot::channel();
    let (stop, told_to_stop) = oneshot::channel();
    let (tell_stopped, stopped) = oneshot::channel();
    let on = Arbiters::On { buckets: handles.clone(), log, archive, control };
    let lost = || Error::Io("starting a node".into(), std::io::Error::other("its thread ended"));
    let Some(first) = handles.first() else { return Err(lost()) };
    first.spawn(async move {
        let mut node: Node = match start(config, id, on, birth, protection).await {
            Ok(node) => node,
            Err(error) => {
                // The main thread waits for this.
                let _ = tell_begun.send(Err(error));
                return;
            }
        };
        let formed = node.take_formed();
        let _ = tell_begun.send(Ok(formed));
        // Dropping the sender says stop as well.
        let others_go_on = told_to_stop.await.unwrap_or_default();
        node.stop(others_go_on).await;
        let _ = tell_stopped.send(());
    });
    arbiters.extend(own);
    arbiters.extend(apart);
    let formed = begun.await.map_err(|_| lost())??;
    Ok(Running { id, formed, stop, stopped })
}

/// Which boot of the machine this is: what was not synced is lost with it.
pub(super) fn boot() -> String {
    // Elsewhere than on Linux every start counts as one after a power cut.
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

/// What to do about data that was damaged or is missing.
pub(crate) const LOST: &str = "; put it back as it was, or move the node's data directory away and start it \
                        again: it then learns from the other nodes, under a new name";

/// Ends the process: a node that cannot write its log has nothing more to promise.
fn give_up(why: &str) {
    log::error!(target: "node", "{why}; stopping");
    quorate_logging::last(&format!("quorate: {why}; stopping"));
    std::process::exit(1);
}

async fn stop(running: Vec<Running>, others_go_on: bool) {
    supervisor::notify("STOPPING=1");
    let mut waiting = Vec::new();
    for Running { id, stop, stopped, .. } in running {
        log::info!(target: "node", "stopping node {id}");
        // A node that is gone has stopped.
        let _ = stop.send(others_go_on);
        waiting.push(stopped);
    }
    if timeout(STOP_MAX, join_all(waiting)).await.is_err() {
        give_up(&format!(
            "a long command or a hung disk has delayed the shutdown for {} s",
            STOP_MAX.as_secs()
        ));
    }
}

/// At each SIGHUP: reads certificates and secrets again, and takes the log level if the file has a new one.
async fn reload(mut hangups: Signal, config: Arc<Config>, reloaders: Vec<Reloader>) {
    let mut level = config.log_level;
    while let Some(file) = &config.file {
        reloaders.iter().for_each(Reloader::warn_of_expiry);
        match tokio::time::timeout(std::time::Duration::from_hours(24), hangups.recv()).await {
            Ok(Some(())) => {}
            Ok(None) => return,
            Err(_) => continue,
        }
        match Config::load(file) {
            Ok(new) => {
                if std::mem::replace(&mut level, new.log_level) != level {
                    log::set_max_level(level);
                }
                if new.security != config.security {
                    log::warn!(target: "node", "changed users need ACL LOAD, other settings of security a restart");
                }
            }
            Err(error) => log::error!(target: "node", "the log level stays: {error}"),
        }
        match reloaders.iter().try_for_each(|node| node.reload(&config)) {
            Ok(()) => {
                log::info!(target: "node", "reloaded certificates and secrets, log level {}", log::max_level())
            }
            Err(error) => {
                log::error!(target: "node", "certificates and secrets stay as they were: {error}")
            }
        }
    }
}

fn listen(kind: SignalKind) -> Result<Signal> {
    signal(kind).map_err(|error| Error::Io("listening for signals".into(), error))
}

/// Listens for SIGINT and SIGTERM at once; what it returns waits for one.
fn told_to_stop() -> Result<impl Future<Output = ()>> {
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    Ok(async move {
        tokio::select! {
            biased;
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}
