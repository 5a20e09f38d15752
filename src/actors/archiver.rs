//! The task that runs the [archiver](quorate_archive::archiver) while this node leads the catalog. It has a thread of
//! its own, because it compresses and encrypts.

use super::catalog::query_catalog;
use super::env::NodeEnv;
use super::messages::coordinator::{BeginWithin, Start};
use super::messages::execute::{Execute, ReplyTo};
use super::router::Router;
use crate::net::credentials::random;
use futures::future::LocalBoxFuture;
use quorate_archive::archive::Archive;
use quorate_archive::archiver::{self, ArchiverSetup};
use quorate_archive::codec::{ArchiveKey, Codec};
use quorate_archive::error::ArchiveError;
use quorate_archive::source::{self, Request, Response, Scope, Source};
use quorate_base::archive::ArchiveStatus;
use quorate_base::class::Durability;
use quorate_base::error::{Error, Result};
use quorate_base::ids::{ClusterId, Millis, NodeId, PartitionId};
use quorate_batch::retry::WaitLimits;
use quorate_batch::{Batch, OpHead, Replies};
use quorate_commands::archive::{READ_LOG, cut};
use quorate_commands::catalog::CatalogQuery;
use quorate_config::{ArchiveConfig, Config, Secret};
use quorate_partition::tail::LogEnd;
use quorate_txn::protocol::TxnResult;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep};

/// How often the node checks whether it leads the catalog.
const LEADER_CHECK: Duration = Duration::from_millis(250);

/// The delay before the archive is opened again after an error.
const RETRY: Duration = Duration::from_secs(2);

/// How long a new token waits for a catalog with `durability: interval` to sync it. A cluster that lost a token after
/// storing it could not continue its archive.
const SYNC_DELAY: Duration = Duration::from_secs(3);

const UNKNOWN_TOKEN: &str = "the archive belongs to another cluster with the same id: one was started from \
                             copied disks, or has lost data; give this cluster a new location";

/// How long a problem must last before it is logged, and the interval between the warnings.
const WARNING_DELAY: Duration = Duration::from_secs(5);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The limits of a segment, as 1/n of the node's memory and in bytes. It is copied twice on its way out.
const SEGMENT_PART: usize = 128;
const SEGMENT_BYTES_MAX: usize = 32 << 20;

/// Checks the archive's settings without contacting the store, and returns its key.
///
/// # Errors
/// Fails if the URL or the key is invalid, or if no table would be archived.
pub fn check(config: &Config) -> Result<Option<ArchiveKey>> {
    let Some(archive) = &config.archive else { return Ok(None) };
    let invalid = |problem: String| Error::Config(format!("archive: {problem}"));
    quorate_archive::store::check(&archive.url).map_err(|error| invalid(error.into()))?;
    if source::scope(config.schema(), None, archive.caches).is_empty() {
        return Err(invalid("all tables are caches or in memory: set archive.caches or a durability, or remove the setting".into()));
    }
    let secret = archive.key_file.clone().map(|file| Secret::File(file).read()).transpose()?;
    secret.map(|secret| ArchiveKey::new(&secret).map_err(|error| invalid(error.into()))).transpose()
}

/// A node's means of archiving its cluster.
pub struct Archiver {
    /// The first worker's router.
    pub router: Arc<Router>,
    /// The clock, and the access to object storage.
    pub env: NodeEnv,
    /// The archive's settings.
    pub config: ArchiveConfig,
    /// The result of [`check`].
    pub key: Option<ArchiveKey>,
}

impl Archiver {
    /// Runs for as long as the node does. `cluster_id` is set once the cluster has formed.
    pub async fn run(self, mut cluster_id: watch::Receiver<Option<ClusterId>>) {
        let Ok(Some(id)) = cluster_id.wait_for(Option::is_some).await.map(|id| *id) else { return };
        loop {
            while !self.leads() {
                sleep(LEADER_CHECK).await;
            }
            let kind = quorate_archive::store::directory(&self.config.url)
                .map_or("", |_| "the local directory ");
            log::info!(target: "archive", "this node is now the archiver, for {kind}{}", self.config.url);
            self.router.archive.send_modify(|status| status.is_active = true);
            tokio::select! {
                biased;
                () = self.warn_while_leading() => {}
                () = self.archive(id) => {}
            }
            self.router.archive.send_replace(ArchiveStatus::default());
        }
    }

    fn leads(&self) -> bool {
        self.router.leader(self.router.map().catalog) == self.router.node
    }

    fn catalog(&self) -> Option<PartitionId> {
        let map = self.router.map();
        source::archived_tables(&map.schema, map.catalog, true).map(|_| map.catalog)
    }

    async fn warn_while_leading(&self) {
        let mut due = Instant::now() + WARNING_DELAY;
        while self.leads() {
            match &self.router.archive.borrow().problem {
                None => due = Instant::now() + WARNING_DELAY,
                Some(problem) if Instant::now() >= due => {
                    log::warn!(target: "archive", "new writes are not restorable: {problem}");
                    due = Instant::now() + WARNING_INTERVAL;
                }
                Some(_) => {}
            }
            sleep(LEADER_CHECK).await;
        }
    }

    async fn archive(&self, id: ClusterId) {
        let config = self.router.config();
        let setup = ArchiverSetup {
            cluster: config.cluster().to_owned(),
            hash_seed: config.hash_seed(),
            catalog: self.catalog(),
            retention: self.config.retention,
            segment_bytes: quorate_base::rules::limit(
                self.router.memory.node.part(SEGMENT_PART).min(SEGMENT_BYTES_MAX),
                16 << 10,
            ),
        };
        let attempt = async || {
            let archive = Archive::new(
                (self.env.open_store)(&self.config.url)?,
                Codec { id: id.0, key: self.key.clone() },
            );
            archiver::run(&archive, self, &setup, &self.router.archive).await
        };
        loop {
            let Err(error) = attempt().await;
            self.router.archive.send_modify(|status| status.problem = Some(error.into()));
            sleep(RETRY).await;
        }
    }
}

impl Source for Archiver {
    fn now(&self) -> Millis {
        (self.env.clock)().wall
    }

    fn scope(&self) -> Scope {
        source::scope(&self.router.map().schema, self.catalog(), self.config.caches)
    }

    fn replicas(&self, id: PartitionId) -> Vec<NodeId> {
        let (leader, map) = (self.router.topology.leader(id), self.router.map());
        leader
            .into_iter()
            .chain(map.placement.replicas(id).iter().copied().filter(|node| Some(*node) != leader))
            .collect()
    }

    fn send(
        &self,
        node: NodeId,
        id: PartitionId,
        request: Request,
    ) -> LocalBoxFuture<'static, Option<Response>> {
        let (mut batch, (answer, outcome)) = (Batch::new(), oneshot::channel());
        batch.push(OpHead::without_keys(READ_LOG, id), [&source::encode(&request)[..]]);
        let execute =
            Execute { batch, replies: Replies::default(), answer: ReplyTo::Session(answer) };
        if node == self.router.node {
            self.router.buckets[self.router.bucket_of(id)].do_send(execute);
        } else if let Some(peer) = self.router.peer(node) {
            peer.do_send(execute);
        }
        // An error of the link is a RESP error, which does not decode.
        Box::pin(async { source::decode(&outcome.await.ok()?.ok()?.1.bytes) })
    }

    fn renew_token(
        &self,
        previous: u64,
    ) -> LocalBoxFuture<'_, std::result::Result<u64, ArchiveError>> {
        Box::pin(async move {
            let token = random().map_err(|error| ArchiveError::Unavailable(error.to_string()))?;
            // A catalog without a log forgets its tokens.
            let previous = self.catalog().map_or(0, |_| previous);
            query_catalog(&self.router, CatalogQuery::AddToken(previous, &token), |_| Some(()))
                .await
                .map_err(|_| ArchiveError::Unavailable("the catalog is unavailable".into()))?
                .ok_or_else(|| ArchiveError::Usage(UNKNOWN_TOKEN.into()))?;
            let class = self.catalog().and_then(|id| self.router.map().schema.class_of(id));
            if class.is_some_and(|class| class.durability == Durability::Interval) {
                sleep(SYNC_DELAY).await;
            }
            Ok(u64::from_le_bytes(token))
        })
    }

    fn cut(
        &self,
        partitions: &[PartitionId],
        wait: Duration,
    ) -> LocalBoxFuture<'static, Option<Vec<LogEnd>>> {
        let (ended, result) = oneshot::channel();
        self.router.coordinator.do_send(BeginWithin(
            Start { work: cut(partitions), ended },
            WaitLimits { leader: wait, locks: wait },
        ));
        Box::pin(async {
            let TxnResult::Done(parts) = result.await.ok()? else { return None };
            parts.iter().map(|replies| source::decode(&replies.bytes)).collect()
        })
    }
}
