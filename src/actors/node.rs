//! A running node: its threads, actors and listeners, and its shutdown sequence.

mod listeners;
mod start;

pub use self::start::{check, start};

use crate::actors::bucket;
use crate::actors::failpoint::Failpoint;
use crate::actors::metrics::{self, Metrics};
use crate::actors::router::Router;
use crate::actors::thread::Thread;
use crate::actors::users::UserStore;
use crate::actors::wal_writer::{self as disk, Stop, WalWriter};
use crate::metrics::{DiskUsage, Usage};
use crate::net::credentials::LatestCredentials;
use actix::Addr;
use quorate_acl::users::UserMap;
use quorate_base::ids::{Millis, Now};
use quorate_cluster::availability::AvailabilityEvent;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// How long a stopping node keeps serving after it has withdrawn from the Sentinels. That covers
/// the delay of their events, and clients that have just been given this node's address.
const REDIRECT_TIME: Duration = Duration::from_millis(500);

/// How long a stopping node waits for clients to read their last replies.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a stopping node tries to transfer its leaderships. The next constant is the polling
/// interval.
const HAND_OVER_MAX: Duration = Duration::from_secs(2);
const HAND_OVER_POLL: Duration = Duration::from_millis(5);

/// The maximum number of unauthenticated connections on the peer port, in addition to one per peer.
pub const UNAUTHENTICATED_MAX: usize = 16;

/// A node's threads.
#[derive(Clone, Debug)]
pub struct ThreadLayout {
    /// The worker threads, with one Bucket each. The first one also runs the node-wide actors.
    pub workers: Vec<Thread>,
    /// The thread of the WAL writer.
    pub log: Thread,
    /// The thread of the snapshot store and of occasional file I/O, such as the user store's.
    pub files: Thread,
    /// The thread of the watchdog and of the control connections' sockets.
    pub control: Thread,
}

/// The process environment of a node: clocks and hooks that tests can replace.
#[derive(Clone, Copy, Debug)]
pub struct NodeEnv {
    /// Reads the wall clock and the monotonic clock.
    pub clock: fn() -> Now,
    /// Returns the process's CPU and memory usage, if the platform reports it.
    pub usage: fn() -> Option<Usage>,
    /// Measures a directory and its file system. Blocks if the disk hangs.
    pub disk_usage: fn(&Path) -> Option<DiskUsage>,
    /// The wall-clock time at which the node started.
    pub started: Millis,
    /// Returns the machine's boot id, which changes with each reboot. Recovery uses it to
    /// distinguish a process crash from a machine crash, which may lose unsynced writes.
    pub boot: fn() -> String,
    /// Terminates the process after a fatal error, with the given reason.
    pub stop: Stop,
    /// The point at which a test crashes the node.
    pub failpoint: Failpoint,
}

/// A node's configured users and credentials.
#[derive(Debug)]
pub struct NodeSecurity {
    /// The users declared in the configuration.
    pub declared: UserMap,
    /// The node's certificates and secrets.
    pub credentials: LatestCredentials,
}

/// A handle to a running node.
#[derive(Debug)]
pub struct Node {
    router: Arc<Router>,
    connected: Arc<AtomicUsize>,
    clients: JoinHandle<()>,
    log: Option<Addr<WalWriter>>,
    metrics: Addr<Metrics>,
    formed: Option<oneshot::Receiver<()>>,
}

impl Node {
    /// Returns a channel that is signalled when the node starts serving. Later calls return `None`.
    pub fn take_formed(&mut self) -> Option<oneshot::Receiver<()>> {
        self.formed.take()
    }

    /// Returns the actor that holds the node's settings.
    pub fn user_store(&self) -> Addr<UserStore> {
        self.router.users.clone()
    }

    /// Shuts the node down: redirects Sentinel clients, stops accepting clients, transfers
    /// leaderships, lets each Session reply to the requests it has read, and closes the log. The
    /// redirection and the transfers are skipped unless other nodes keep running.
    ///
    /// The peer port stays open until the process exits, because peers treat a refused connection
    /// as evidence that the process is gone.
    pub async fn stop(self, cluster_stays_up: bool) {
        self.metrics.do_send(metrics::Stopping);
        self.router.notify_sentinel(AvailabilityEvent::Stopping);
        if cluster_stays_up && self.router.sentinel.is_some() {
            sleep(REDIRECT_TIME).await;
        }
        self.clients.abort();
        if cluster_stays_up {
            self.hand_over().await;
        }
        self.router.buckets.iter().for_each(|bucket| bucket.do_send(bucket::Drain));
        let begun = Instant::now();
        while self.connected.load(Ordering::Relaxed) > 0 && begun.elapsed() < DRAIN_TIMEOUT {
            sleep(Duration::from_millis(5)).await;
        }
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
