//! A *duty*: the work that the cluster's role requires, such as archiving or promoting a standby.
//!
//! The leader of the catalog (the metadata partition) performs the duty, and can fail at any step.
//! So each step is repeatable, and the next role is stored last. If node 1 crashes halfway through
//! a promotion, the cluster map still says `Promoting`, and the next leader runs the promotion from
//! the start.

use crate::actors::catalog::CatalogClient;
use crate::actors::env::NodeEnv;
use crate::actors::messages::coordinator::{
    BeginInteractive, BeginWithin, Proceed, Start, TxnEvent,
};
use crate::actors::messages::execute::{Execute, ReplyTo};
use crate::actors::messages::map_store::Edit;
use crate::actors::messages::users::{Change, ChangeClient};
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
use quorate_base::ids::{Millis, NodeId, PartitionId, TableIndex};
use quorate_base::rules::limit;
use quorate_base::schema::Schema;
use quorate_batch::refusal::Refusal;
use quorate_batch::retry::WaitLimits;
use quorate_batch::{Batch, OpHead, Replies};
use quorate_cluster::map::ClusterMap;
use quorate_cluster::map::edit::MapEdit;
use quorate_cluster::presence::Period;
use quorate_commands::archive::{READ_LOG, cut};
use quorate_commands::catalog::{CatalogQuery, CatalogRecord};
use quorate_config::ArchiveConfig;
use quorate_partition::tail::LogEnd;
use quorate_store::key_state::KeyState;
use quorate_store::tables::KeyHasher;
use quorate_txn::coordinator::NextStep;
use quorate_txn::protocol::{TxnPart, TxnRequest, TxnResult};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};

/// How long a new token waits for a catalog with `durability: interval` to sync it. A cluster that
/// lost a token after storing it could not continue its archive.
const SYNC_DELAY: Duration = Duration::from_secs(3);

const UNKNOWN_TOKEN: &str = "the archive belongs to another cluster with the same id: one was \
                             started from copied disks, or has lost data; give this cluster a new \
                             location, or take the archive over with `admin promote --force`";

/// The limits of a segment, as 1/n of the node's memory and in bytes. It is copied twice on its way
/// out.
const SEGMENT_PART: usize = 128;
const SEGMENT_BYTES_MAX: usize = 32 << 20;

/// The limit of a standby's transaction, as 1/n of the node's memory.
const BATCH_PART: usize = 64;

/// How long that transaction waits for leaders and locks before it is planned again.
const BATCH_WAIT: Duration = Duration::from_secs(3);

/// How long a forced promotion waits for the store.
const TAKEOVER_WAIT: Duration = Duration::from_secs(2);

/// The percentage of its memory that a standby may fill with keys. It exceeds a primary's limit, so
/// equal nodes always suffice.
const KEYS_PERCENT: u64 = 70;

const NOT_FOLLOWED: &str = "the location lacks the archive that the cluster has followed, so the \
                            old primary is not fenced: correct that, or give archive.url a new \
                            location";

const FENCED: &str = "another cluster has been promoted: save any newer writes with `admin \
                      backup`, and then run `admin demote --force`";

/// One node's work for one epoch of the cluster's role.
pub(super) struct Duty<'a> {
    pub router: &'a Arc<Router>,
    pub env: &'a NodeEnv,
    pub config: &'a ArchiveConfig,
    pub key: &'a Option<ArchiveKey>,
    pub hasher: KeyHasher,
    /// The cluster's id.
    pub id: u64,
    pub state: RoleState,
}

impl Duty<'_> {
    /// Works until the role has ended, and stores the next one. Returns early if only the operator
    /// can end it.
    pub(super) async fn run(&self) -> Result<()> {
        let state = self.state;
        let next = match state.role {
            ClusterRole::Primary if state.is_forced => self.take_over_later().await?,
            ClusterRole::Resuming => self.resume().await?,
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
            ClusterRole::Promoting if state.is_forced => self.promote_by_force().await?,
            ClusterRole::Promoting => self.promote().await?,
            ClusterRole::Restoring => return Ok(()),
        };
        let (reply, stored) = oneshot::channel();
        self.router.map_store.do_send(Edit {
            edits: vec![MapEdit::SetRole(next)],
            is_dry_run: false,
            period: Period::INTERNAL,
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
        let archive = match self.open_related().await {
            // The promotion must not wait for a corrected setting, and then depose a healthy
            // primary.
            Err(ArchiveError::Usage(_)) => return Ok(self.state.then(ClusterRole::Standby)),
            opened => opened?.0,
        };
        let mut follower = match Follower::new(&archive, self.close().await?, self.id, false).await
        {
            Err(ArchiveError::Usage(_)) => return Ok(self.state.then(ClusterRole::Standby)),
            follower => follower?,
        };
        // A standby that cannot catch up must not stop a primary that still works.
        follower.catch_up(Millis::LATEST).await?;
        let writer = take_over(&archive, self, (self.id, None), |_| true).await?;
        let cut = follower.catch_up(Millis::LATEST).await?;
        follower.committer.open().await?;
        let promotion = Some(follower.committer.promotion(writer.is_lossless));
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

    /// Opens the partitions with their present state, whether or not the store answers.
    async fn promote_by_force(&self) -> Result<RoleState> {
        let mut committer = self.close().await?;
        if committer.is_loading() {
            return Ok(self.state.then(ClusterRole::Standby));
        }
        // A repeated command continues the earlier promotion.
        let promotion = Promotion {
            is_lossless: false,
            promoted_at: self.now(),
            ..self.state.promotion.unwrap_or(committer.promotion(false))
        };
        let attempt = async {
            let (archive, _) = self.open_followed(promotion).await?;
            take_over(&archive, self, (self.id, Some(promotion.promoted_at)), |_| true).await
        };
        let is_forced = !matches!(timeout(TAKEOVER_WAIT, attempt).await, Ok(Ok(_)));
        committer.open().await?;
        Ok(RoleState {
            is_forced,
            promotion: Some(promotion),
            ..self.state.then(ClusterRole::Primary)
        })
    }

    /// Completes a forced promotion once the store answers. If yet another cluster has been
    /// promoted meanwhile, that one stays.
    async fn take_over_later(&self) -> Result<RoleState> {
        let (promotion, mut role) =
            (self.state.promotion.unwrap_or_default(), ClusterRole::Primary);
        if let (archive, Some(_)) = self.open_followed(promotion).await? {
            let writer =
                take_over(&archive, self, (self.id, Some(promotion.promoted_at)), |writer| {
                    writer.promoted_at < promotion.promoted_at
                })
                .await?;
            if writer.id != self.id {
                role = ClusterRole::Fenced;
            }
        }
        Ok(RoleState { promotion: self.state.promotion, ..self.state.then(role) })
    }

    /// Cancels a demotion. The new segment revokes a final cut that may be on its way.
    async fn resume(&self) -> Result<RoleState> {
        if let (archive, Some(_)) = self.open().await? {
            let writer = take_over(&archive, self, (self.id, None), |_| false).await?;
            if writer.id != self.id && writer.former.contains_key(&self.id) {
                return Ok(self.state.then(ClusterRole::Fenced));
            }
        }
        self.close().await?.open().await?;
        Ok(RoleState {
            promotion: Some(Promotion { is_lossless: true, ..Promotion::default() }),
            ..self.state.then(ClusterRole::Primary)
        })
    }

    /// Opens the archive from which a promoted cluster has its data. An unmounted directory looks
    /// like a new location.
    async fn open_followed(&self, promotion: Promotion) -> Result<(Archive, Option<Manifest>)> {
        let (archive, head) = self.open_related().await?;
        if promotion.source.is_some_and(|(id, location)| {
            location == self.location() && (head.is_none() || id != archive.id())
        }) {
            return Err(ArchiveError::Usage(NOT_FOLLOWED.into()));
        }
        Ok((archive, head))
    }

    async fn open(&self) -> Result<(Archive, Option<Manifest>)> {
        let store = RetryingStore((self.env.open_store)(&self.config.url)?, self.status().clone());
        Archive::resume(Box::new(store), Codec { id: self.id, key: self.key.clone() }).await
    }

    /// Opens an archive whose log this cluster can replay. The name seeds the hashes by which
    /// `SPOP` picks its members.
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
        self.router.coordinator.do_send(BeginWithin(
            Start { work, ended, period: Period::INTERNAL },
            WaitLimits { leader: wait, locks: wait },
        ));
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

    fn read_keys(
        &self,
        parts: Vec<(PartitionId, TxnPart)>,
    ) -> LocalBoxFuture<'_, (TxnResult, Vec<KeyState>)> {
        let ((events, mut received), coordinator) =
            (mpsc::unbounded_channel(), self.router.coordinator.clone());
        coordinator.do_send(BeginInteractive {
            parts,
            limits: WaitLimits { leader: BATCH_WAIT, locks: BATCH_WAIT },
            events,
            period: Period::INTERNAL,
        });
        // The task releases the locks even if the duty ends meanwhile.
        let task = actix_rt::spawn(async move {
            let mut states = Vec::new();
            loop {
                match received.recv().await? {
                    TxnEvent::Locked(txn, reads) => {
                        states = reads.into_iter().flat_map(|read| read.snapshots).collect();
                        coordinator.do_send(Proceed(
                            txn,
                            NextStep::commit(Default::default(), Replies::default()),
                        ));
                    }
                    TxnEvent::Ended(result) => return Some((result, states)),
                }
            }
        });
        Box::pin(async {
            task.await.ok().flatten().unwrap_or((TxnResult::Refused(Refusal::Stopping), Vec::new()))
        })
    }

    fn location(&self) -> u32 {
        self.hasher.digest(self.config.url.as_bytes()) as u32
    }

    fn capacity(&self) -> u64 {
        let map = self.router.map();
        let replicas = TableIndex::all()
            .map(|table| map.schema.definition(table).0.of_keys())
            .filter(|class| class.uses_raft())
            .map(|class| class.replicas)
            .min()
            .unwrap_or(1);
        (self.router.memory.node.part(1) as u64 >> 20) * KEYS_PERCENT / 100
            * map.members.len() as u64
            / u64::from(replicas.max(1))
    }

    fn scratch_directory(&self) -> Option<PathBuf> {
        (self.env.scratch_directory)(self.router.config().data_dir(self.router.node))
    }

    fn confirm_role(&self) -> LocalBoxFuture<'_, Result<()>> {
        Box::pin(async {
            let map = CatalogClient::once(self.router)
                .newer(CatalogRecord::Map, 0, ClusterMap::parse)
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
            let catalog = CatalogClient::once(self.router);
            let stored = catalog
                .query(CatalogQuery::Get(CatalogRecord::Libraries, 0))
                .await
                .map_err(no_catalog)?;
            self.confirm_role().await?;
            if stored.content.unwrap_or_default() != *libraries {
                let swap = catalog.swap(
                    CatalogRecord::Libraries,
                    stored.stamp.revision.saturating_add(1),
                    Some(stored.stamp.writer),
                    libraries,
                );
                swap.await.map_err(no_catalog)?.then_some(()).ok_or(no_catalog(()))?;
            }
            let (reply, stored) = oneshot::channel();
            self.router.users.do_send(Change(
                UsersEdit::Follow(Users::parse(users).unwrap_or_default().into()),
                ChangeClient { period: Period::INTERNAL, reply },
            ));
            stored
                .await
                .map_err(no_catalog)?
                .map(drop)
                .map_err(|error| ArchiveError::Unavailable(error.to_string()))
        })
    }
}

impl Source for Duty<'_> {
    fn now(&self) -> Millis {
        (self.env.clock)().wall
    }

    fn table_moves(&self) -> u64 {
        self.router.map().table_moves.unwrap_or(0)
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
        let execute = Execute {
            batch,
            replies: Replies::default(),
            answer: ReplyTo::Session(answer, Period::INTERNAL),
        };
        if node == self.router.node {
            self.router.buckets[self.router.bucket_of(id)].do_send(execute);
        } else if let Some(peer) = self.router.peer(node) {
            peer.do_send(execute);
        }
        // An error of the link is a RESP error, which does not decode.
        Box::pin(async { Response::decode(outcome.await.ok()?.ok()?.1.bytes) })
    }

    fn renew_token(&self, previous: u64) -> LocalBoxFuture<'_, Result<u64>> {
        Box::pin(async move {
            let token = new_token()?;
            self.confirm_role().await?;
            // A catalog without a log forgets its tokens.
            let previous = self.catalog().map_or(0, |_| previous);
            CatalogClient::once(self.router)
                .query(CatalogQuery::AddToken(previous, &token))
                .await
                .map_err(no_catalog)?
                .content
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
