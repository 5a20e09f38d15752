//! The work that each role requires, and the access to the cluster with which the archive's code does it.
//!
//! Any node may have to continue a duty, so each step can be repeated. The role in the map changes last.

use crate::actors::catalog::query_catalog;
use crate::actors::env::NodeEnv;
use crate::actors::messages::coordinator::{BeginWithin, Start};
use crate::actors::messages::execute::{Execute, ReplyTo};
use crate::actors::messages::map_store::Edit;
use crate::actors::messages::users::Change;
use crate::actors::router::Router;
use crate::net::credentials::random;
use futures::future::LocalBoxFuture;
use quorate_acl::edit::UsersEdit;
use quorate_acl::users::Users;
use quorate_archive::archive::Archive;
use quorate_archive::archiver::{self, ArchiverSetup};
use quorate_archive::codec::{ArchiveKey, Codec};
use quorate_archive::error::{ArchiveError, Result};
use quorate_archive::manifest::Manifest;
use quorate_archive::source::{self, Request, Response, Scope, Source};
use quorate_archive::standby::{CatalogCopy, Committer, Follower, LocalCluster, take_over};
use quorate_archive::store::RetryingStore;
use quorate_base::archive::{ArchiveStatus, ClusterRole, Promotion, RoleState};
use quorate_base::class::Durability;
use quorate_base::ids::{Millis, NodeId, PartitionId};
use quorate_base::rules::limit;
use quorate_base::schema::Schema;
use quorate_batch::refusal::Refusal;
use quorate_batch::retry::WaitLimits;
use quorate_batch::{Batch, OpHead, Replies};
use quorate_cluster::map::ClusterMap;
use quorate_cluster::map::edit::MapEdit;
use quorate_commands::archive::{READ_LOG, cut};
use quorate_commands::catalog::{CatalogQuery, NO_LIBRARIES};
use quorate_config::ArchiveConfig;
use quorate_lua::Sha;
use quorate_partition::tail::LogEnd;
use quorate_store::tables::KeyHasher;
use quorate_txn::protocol::{TxnRequest, TxnResult};
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;

/// How long a new token waits for a catalog with `durability: interval` to sync it. A cluster that lost a token after
/// storing it could not continue its archive.
const SYNC_DELAY: Duration = Duration::from_secs(3);

const UNKNOWN_TOKEN: &str = "the archive belongs to another cluster with the same id: one was started from \
                             copied disks, or has lost data; give this cluster a new location, or \
                             take the archive over with `admin promote --force`";

/// The limits of a segment, as 1/n of the node's memory and in bytes. It is copied twice on its way out.
const SEGMENT_PART: usize = 128;
const SEGMENT_BYTES_MAX: usize = 32 << 20;

/// The limit of a standby's transaction, as 1/n of the node's memory.
const BATCH_PART: usize = 64;

/// How long that transaction waits for leaders and locks before it is planned again.
const BATCH_WAIT: Duration = Duration::from_secs(3);

const FENCED: &str = "another cluster has been promoted: save any newer writes with `admin backup`, and then run `admin demote --force`";

/// One node's work for one epoch of the cluster's role.
pub(super) struct Duty<'a> {
    pub router: &'a Router,
    pub env: &'a NodeEnv,
    pub config: &'a ArchiveConfig,
    pub key: &'a Option<ArchiveKey>,
    pub hasher: KeyHasher,
    /// The cluster's id.
    pub id: u64,
    pub state: RoleState,
}

impl Duty<'_> {
    /// Works until the role has ended, and stores the next one. Returns early if only the operator can end it.
    pub(super) async fn run(&self) -> Result<()> {
        let state = self.state;
        let next = match state.role {
            ClusterRole::Primary if state.is_forced => {
                if let (archive, Some(_)) = self.open_related().await? {
                    take_over(&archive, self, self.id, true).await?;
                }
                RoleState { promotion: state.promotion, ..state.then(ClusterRole::Primary) }
            }
            ClusterRole::Primary => state.then(self.archive().await?),
            ClusterRole::Demoting => {
                self.close().await?;
                state.then(self.archive().await?)
            }
            ClusterRole::Fenced => {
                if self.router.config().check_roles().is_ok() {
                    self.close().await?;
                }
                self.status().send_modify(|status| status.problem = Some(FENCED.into()));
                return Ok(());
            }
            ClusterRole::Standby if state.epoch == 0 => {
                self.close().await?.begin_empty().await?;
                state.then(ClusterRole::Standby)
            }
            ClusterRole::Standby => {
                let committer = self.close().await?;
                let (archive, _) = self.open_related().await?;
                match Follower::new(&archive, committer, self.id, state.is_forced)
                    .await?
                    .follow(self.config.delay)
                    .await? {}
            }
            ClusterRole::Promoting if state.is_forced => match self.close().await? {
                committer if committer.is_loading() => state.then(ClusterRole::Standby),
                mut committer => {
                    let promotion =
                        Some(Promotion { time: committer.open().await?, is_lossless: false });
                    RoleState { is_forced: true, promotion, ..state.then(ClusterRole::Primary) }
                }
            },
            ClusterRole::Promoting => self.promote().await?,
            ClusterRole::Restoring => return Ok(()),
        };
        let (reply, stored) = oneshot::channel();
        self.router.map_store.do_send(Edit {
            edits: vec![MapEdit::SetRole(next)],
            is_dry_run: false,
            reply,
        });
        stored.await.map_err(no_catalog)?.map(drop).map_err(no_catalog)
    }

    async fn archive(&self) -> Result<ClusterRole> {
        let (config, (archive, head)) = (self.router.config(), self.open().await?);
        let setup = ArchiverSetup {
            cluster: config.cluster().to_owned(),
            id: self.id,
            is_demoting: self.state.role == ClusterRole::Demoting,
            hash_seed: config.hash_seed(),
            catalog: self.catalog(),
            retention: self.config.retention,
            segment_bytes: limit(
                self.router.memory.node.part(SEGMENT_PART).min(SEGMENT_BYTES_MAX),
                16 << 10,
            ),
        };
        archiver::run(&archive, head, self, &setup, self.status()).await
    }

    async fn promote(&self) -> Result<RoleState> {
        let (archive, _) = self.open_related().await?;
        let mut follower = Follower::new(&archive, self.close().await?, self.id, false).await?;
        // A standby that cannot catch up must not stop a primary that still works.
        follower.catch_up(Millis::LATEST).await?;
        let is_lossless = take_over(&archive, self, self.id, false).await?;
        let cut = follower.catch_up(Millis::LATEST).await?;
        let promotion = Some(Promotion { time: follower.committer.open().await?, is_lossless });
        let has_eventual = cut.writer.id != self.id
            && cut.chains.0.values().any(|chain| chain.end.eventual.is_some());
        Ok(RoleState {
            promotion,
            ..self.state.then(if has_eventual {
                ClusterRole::Restoring
            } else {
                ClusterRole::Primary
            })
        })
    }

    async fn open(&self) -> Result<(Archive, Option<Manifest>)> {
        let store = RetryingStore((self.env.open_store)(&self.config.url)?, self.status().clone());
        Archive::resume(Box::new(store), Codec { id: self.id, key: self.key.clone() }).await
    }

    /// Opens an archive whose log this cluster can replay. The name seeds the hashes by which `SPOP` picks its members.
    async fn open_related(&self) -> Result<(Archive, Option<Manifest>)> {
        let problem = match self.open().await? {
            (_, None) if self.state.role != ClusterRole::Primary => {
                "the archive is empty: check archive.url, and start the primary".into()
            }
            (_, Some(head)) if head.writer.id == 0 => {
                "the location has a manual backup: use `admin restore`".into()
            }
            (_, Some(head)) if head.hash_seed != self.router.config().hash_seed() => format!(
                "the archive is that of cluster '{}': a standby needs the same name",
                head.cluster
            ),
            opened => return Ok(opened),
        };
        Err(ArchiveError::Usage(problem))
    }

    /// Makes the partitions reject writes, and returns their only remaining writer.
    async fn close(&self) -> Result<Committer<'_>> {
        let bytes_max =
            limit(self.router.memory.node.part(BATCH_PART).min(SEGMENT_BYTES_MAX), 64 << 10);
        Committer::new(
            self,
            self.hasher,
            bytes_max,
            (u64::from_le_bytes(new_token()?), self.state.epoch),
        )
        .await
    }

    fn catalog(&self) -> Option<PartitionId> {
        let map = self.router.map();
        source::archived_tables(&map.schema, map.catalog, true).map(|_| map.catalog)
    }

    fn begin(&self, work: TxnRequest, wait: Duration) -> oneshot::Receiver<TxnResult> {
        let (ended, result) = oneshot::channel();
        self.router
            .coordinator
            .do_send(BeginWithin(Start { work, ended }, WaitLimits { leader: wait, locks: wait }));
        result
    }
}

fn new_token() -> Result<[u8; 8]> {
    random().map_err(|error| ArchiveError::Unavailable(error.to_string()))
}

fn no_catalog<E>(_: E) -> ArchiveError {
    ArchiveError::Unavailable("the catalog is unavailable".into())
}

impl LocalCluster for Duty<'_> {
    fn wall_clock(&self) -> Millis {
        self.now()
    }

    fn status(&self) -> &watch::Sender<ArchiveStatus> {
        &self.router.archive
    }

    fn schema(&self) -> Option<Schema> {
        Some(self.router.map())
            .filter(|map| map.table_change.is_none())
            .map(|map| map.schema.clone())
    }

    fn transact(&self, request: TxnRequest) -> LocalBoxFuture<'_, TxnResult> {
        Box::pin(async {
            self.begin(request, BATCH_WAIT).await.unwrap_or(TxnResult::Unknown(Refusal::Stopping))
        })
    }

    fn confirm_role(&self) -> LocalBoxFuture<'_, Result<()>> {
        Box::pin(async {
            let map = query_catalog(self.router, CatalogQuery::Map(0), ClusterMap::parse)
                .await
                .map_err(no_catalog)?;
            let is_current =
                map.and_then(|map| map.role).is_none_or(|state| state.epoch <= self.state.epoch);
            is_current
                .then_some(())
                .ok_or_else(|| ArchiveError::Unavailable("the cluster's role has changed".into()))
        })
    }

    fn copy_catalog<'a>(
        &'a self,
        [users, libraries]: &'a CatalogCopy,
    ) -> LocalBoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let version =
                query_catalog(self.router, CatalogQuery::Libraries(NO_LIBRARIES), |stored| {
                    Some(Sha::of(stored))
                })
                .await
                .map_err(no_catalog)?;
            self.confirm_role().await?;
            if version.unwrap_or(Sha::of(&[])) != Sha::of(libraries) {
                let swap = CatalogQuery::Swap(version.unwrap_or(NO_LIBRARIES), libraries);
                query_catalog(self.router, swap, |_| Some(()))
                    .await
                    .map_err(no_catalog)?
                    .ok_or(no_catalog(()))?;
            }
            let (reply, stored) = oneshot::channel();
            self.router.users.do_send(Change(
                UsersEdit::Follow(Users::parse(users).unwrap_or_default().all().clone()),
                reply,
            ));
            stored.await.map_err(no_catalog)?.map(drop).map_err(ArchiveError::Unavailable)
        })
    }
}

impl Source for Duty<'_> {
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

    fn renew_token(&self, previous: u64) -> LocalBoxFuture<'_, Result<u64>> {
        Box::pin(async move {
            let token = new_token()?;
            self.confirm_role().await?;
            // A catalog without a log forgets its tokens.
            let previous = self.catalog().map_or(0, |_| previous);
            query_catalog(self.router, CatalogQuery::AddToken(previous, &token), |_| Some(()))
                .await
                .map_err(no_catalog)?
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
        let result = self.begin(cut(partitions), wait);
        Box::pin(async {
            let TxnResult::Done(parts) = result.await.ok()? else { return None };
            parts.iter().map(|replies| source::decode(&replies.bytes)).collect()
        })
    }
}
