//! The facts with which a node introduces itself: its incarnation (a number that grows with each
//! start), cluster id and version.
//!
//! The incarnation and the id change in two steps, `store_*` and then `announce_*`. If a node
//! announced incarnation 8 and crashed before storing it, its next process could use 8 again, and
//! peers would take the two processes for one.

use crate::actors::messages::{bucket, link};
use crate::actors::router::Router;
use crate::actors::wal_writer::{RaiseIncarnation, Stop, StoreClusterId};
use quorate_base::error::Result;
use quorate_base::ids::{ClusterIdState, Incarnation, LastSeen, NodeId};
use quorate_cluster::barrier::Hello;
use quorate_wal::Directory;

/// A node's handshake, and the means of persisting it.
pub struct Identity {
    hello: Hello,
    /// The data directory of a node without a log. Otherwise the WalWriter owns it.
    directory: Option<Directory>,
    stop: Stop,
}

impl Identity {
    /// Starts from the handshake that the data directory implies.
    pub fn new(hello: Hello, directory: Option<Directory>, stop: Stop) -> Identity {
        Identity { hello, directory, stop }
    }

    pub(super) fn hello(&self) -> &Hello {
        &self.hello
    }

    pub(super) fn store_id(
        &mut self,
        state: ClusterIdState,
        router: &Router,
    ) -> impl Future<Output = Option<()>> + use<> {
        let sent = router.log.as_ref().map(|log| log.send(StoreClusterId(state)));
        let written = self.write(|directory| directory.set_cluster_id(state));
        async move {
            match sent {
                Some(sent) => sent.await.ok()?.then_some(()),
                None => written,
            }
        }
    }

    pub(super) fn announce_id(&mut self, state: ClusterIdState, router: &Router) {
        self.hello.cluster_id = state;
        router.links().iter().for_each(|(_, link)| link.do_send(link::SetClusterId(state)));
    }

    /// Makes the cluster id final. Returns `None` if the node must stop.
    pub(super) fn settle_id(&mut self) -> Option<ClusterIdState> {
        self.hello.cluster_id.settle();
        let state = self.hello.cluster_id;
        // The WalWriter has settled the id together with the formation.
        if self.directory.is_some() {
            self.write(|directory| directory.set_cluster_id(state))?;
        }
        Some(state)
    }

    /// Persists an incarnation above the one that node `by` has `seen`.
    pub(super) fn store_incarnation(
        &mut self,
        by: NodeId,
        seen: LastSeen,
        router: &Router,
    ) -> impl Future<Output = Option<Incarnation>> + use<> {
        let sent = router.log.as_ref().map(|log| log.send(RaiseIncarnation(by, seen)));
        let written = self.write(|directory| directory.bump_incarnation(by, seen));
        async move {
            match sent {
                Some(sent) => sent.await.ok()?,
                None => written,
            }
        }
    }

    pub(super) fn announce_incarnation(&mut self, incarnation: Incarnation, router: &Router) {
        self.hello.incarnation = incarnation;
        router.coordinators().for_each(|one| one.do_send(bucket::BumpIncarnation(incarnation)));
        router.buckets.iter().for_each(|one| one.do_send(bucket::BumpIncarnation(incarnation)));
        router.links().iter().for_each(|(_, link)| link.do_send(link::SetIncarnation(incarnation)));
    }

    /// Announces the version and the digest of a map that is already on disk.
    pub(super) fn announce_version(&mut self, version: u32, digest: u64, router: &Router) {
        (self.hello.version, self.hello.digest) = (version, digest);
        router
            .links()
            .iter()
            .for_each(|(_, link)| link.do_send(link::SetVersion { version, digest }));
    }

    /// Changes the data directory, if this actor owns it. Stops the node on an error.
    fn write<T>(&mut self, change: impl FnOnce(&mut Directory) -> Result<T>) -> Option<T> {
        change(self.directory.as_mut()?).map_err(|error| (self.stop)(&error.to_string())).ok()
    }
}
