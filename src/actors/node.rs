//! A running node: its threads, actors and listeners, and its shutdown sequence.

mod join;
mod listeners;
mod start;

pub use self::start::{check, start};
pub use super::env::NodeEnv;

use super::sentinel::{WITHDRAWAL_TIME, pause_writes};
use crate::actors::messages::bucket;
use crate::actors::metrics::{self, Metrics};
use crate::actors::router::Router;
use crate::actors::thread::Thread;
use crate::actors::users::UserStore;
use crate::actors::wal_writer::{self as disk, WalWriter};
use crate::net::credentials::LatestCredentials;
use actix::Addr;
use futures::future::join_all;
use quorate_acl::users::UserMap;
use quorate_cluster::availability::{AvailabilityEvent, AvailabilityReport};
use quorate_commands::audit::AuditedAction;
use quorate_console::audit::AuditOutcome;
use quorate_wire::Packet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// How long a stopping node waits for clients to read their last replies.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a stopping node tries to transfer its leaderships. The next constant is the polling
/// interval.
const HAND_OVER_MAX: Duration = Duration::from_secs(2);
const HAND_OVER_POLL: Duration = Duration::from_millis(5);

/// The time for which a node keeps running after its handover. Other nodes may have forwarded
/// commands before they learned of the new leaders, and an exit would delay the replies.
const HAND_OVER_GRACE: Duration = Duration::from_millis(200);

/// The longest wait for the last writes to reach the archive.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// A node's threads, apart from the service thread, on which it starts.
#[derive(Clone, Debug)]
pub struct ThreadLayout {
    /// The worker threads. Each has a Bucket, a Coordinator, a LockManager and Peers.
    pub workers: Vec<Thread>,
    /// The thread of the WAL writer.
    pub log: Thread,
    /// The threads on which the WAL writer overlaps slow syncs, one for each write in flight.
    pub syncers: Vec<Thread>,
    /// The thread of the snapshot store and of occasional file I/O, such as the user store's.
    pub files: Thread,
    /// The thread of the watchdog and of the PeerLinks.
    pub control: Thread,
    /// The thread of the archiver, if the cluster has an archive.
    pub archive: Option<Thread>,
}

/// A node's configured users and credentials.
#[derive(Debug)]
pub struct NodeSecurity {
    /// The users declared in the configuration.
    pub declared: UserMap,
    /// The node's certificates and secrets.
    pub credentials: LatestCredentials,
}

/// A handle for recording the actions that an operator takes on a node's host.
#[derive(Clone, Debug)]
pub struct Auditor(Arc<Router>);

impl Auditor {
    /// Writes an audit record, and returns whether it was committed.
    pub async fn record(self, name: &str, target: String, outcome: AuditOutcome) -> bool {
        let action = AuditedAction::new(name.into(), target.as_bytes());
        let Some(first) = self.0.buckets.first() else { return false };
        first.send(bucket::RecordHostAction(action, outcome)).await.unwrap_or(false)
    }
}

/// A handle to a running node.
#[derive(Debug)]
pub struct Node {
    router: Arc<Router>,
    connected: Arc<AtomicUsize>,
    clients: JoinHandle<()>,
    log: Option<Addr<WalWriter>>,
    metrics: Addr<Metrics>,
    users: Addr<UserStore>,
    formed: Option<oneshot::Receiver<()>>,
    clock: fn() -> quorate_base::ids::Now,
}

impl Node {
    /// Returns a channel that is signalled when the node starts serving. Later calls return `None`.
    pub fn take_formed(&mut self) -> Option<oneshot::Receiver<()>> {
        self.formed.take()
    }

    /// Returns the actor that holds the node's settings.
    pub fn user_store(&self) -> Addr<UserStore> {
        self.users.clone()
    }

    /// Returns the handle for audit records of the node's host.
    pub fn auditor(&self) -> Auditor {
        Auditor(self.router.clone())
    }

    /// Shuts the node down: redirects Sentinel clients, stops accepting clients, transfers
    /// leaderships, notifies the clients that ask for it, lets each Session reply to the requests it
    /// has read, and closes the log. Nothing is handed over unless other nodes keep running.
    ///
    /// The peer port stays open until the process exits, because peers treat a refused connection
    /// as evidence that the process is gone.
    pub async fn stop(self, cluster_stays_up: bool) {
        let cluster_stays_up = cluster_stays_up && self.router.has_peers();
        self.metrics.do_send(metrics::Stopping);
        let redirects = cluster_stays_up && self.router.sentinel.is_some();
        if redirects {
            sleep(pause_writes(&self.router.buckets)).await;
        }
        self.router.notify_sentinel(AvailabilityEvent::Stopping);
        if redirects {
            sleep(WITHDRAWAL_TIME).await;
        }
        self.clients.abort();
        if cluster_stays_up {
            // The peers then choose other replicas of the eventual tables, which are not handed
            // over.
            self.router.broadcast(&Packet::Available(AvailabilityReport::default()));
            self.hand_over().await;
            sleep(HAND_OVER_GRACE).await;
            let buckets = self.router.buckets.iter();
            join_all(buckets.map(|bucket| bucket.send(bucket::DisconnectClients))).await;
        }
        self.router.buckets.iter().for_each(|bucket| bucket.do_send(bucket::Drain));
        let begun = Instant::now();
        while self.connected.load(Ordering::Relaxed) > 0 && begun.elapsed() < DRAIN_TIMEOUT {
            sleep(Duration::from_millis(5)).await;
        }
        // If no other node has taken over the archive, the last writes would reach it only after a
        // restart.
        let (now, mut archive) = ((self.clock)().wall, self.router.archive.subscribe());
        let _ = tokio::time::timeout(
            ARCHIVE_TIMEOUT,
            archive.wait_for(|status| {
                !status.is_active || !status.role.is_primary() || status.newest > Some(now)
            }),
        )
        .await;
        if let Some(log) = &self.log {
            // If the actor has already stopped, it has nothing to flush.
            let _ = log.send(disk::Finish).await;
        }
    }

    /// Transfers this node's leaderships to other nodes. Gives up after [`HAND_OVER_MAX`].
    async fn hand_over(&self) {
        let begun = Instant::now();
        let mut first = None;
        loop {
            let mut left = 0;
            for bucket in &self.router.buckets {
                left += bucket.send(bucket::HandOver).await.unwrap_or_default();
            }
            let first = *first.get_or_insert(left);
            if left == 0 || begun.elapsed() >= HAND_OVER_MAX {
                if first > 0 {
                    let (moved, took) = (first - left.min(first), begun.elapsed().as_millis());
                    log::info!(target: "node", "handed over {moved} of {first} partitions in {took} ms");
                }
                return;
            }
            sleep(HAND_OVER_POLL).await;
        }
    }
}
