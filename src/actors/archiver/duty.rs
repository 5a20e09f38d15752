//! Performs a *duty*: the work that the cluster's role requires, such as archiving or promoting a
//! standby. [`quorate_archive::role`] chooses the duty, and the role that follows its outcome.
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
use crate::actors::messages::users::{ChangeClient, FollowPrimary};
use crate::actors::router::Router;
use crate::actors::tags::CatalogCaller;
use crate::net::credentials::random;
use futures::future::LocalBoxFuture;
use quorate_acl::users::Users;
use quorate_archive::archive::{Archive, Found};
use quorate_archive::archiver::{self, ArchiverSetup};
use quorate_archive::codec::{ArchiveKey, Codec};
use quorate_archive::error::{ArchiveError, Result};
use quorate_archive::manifest::{ArchiveWriter, Manifest};
use quorate_archive::role::{self, Duty, Identity, Outcome, Remainder};
use quorate_archive::source::{self, Request, Response, Scope, Source};
use quorate_archive::standby::{CatalogCopy, Committer, Follower, LocalCluster, take_over};
use quorate_archive::store::RetryingStore;
use quorate_base::archive::{ArchiveStatus, Promotion, RoleState};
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

/// How long a demotion lets started writes finish before it closes the partitions. Safety does not
/// depend on it: a later write gets `-READONLY`, which an application sees as an error.
const DEMOTION_DELAY: Duration = Duration::from_millis(250);

/// How long a forced promotion waits for the store.
const TAKEOVER_WAIT: Duration = Duration::from_secs(2);

/// The percentage of its memory that a standby may fill with keys. It exceeds a primary's limit, so
/// equal nodes always suffice.
const KEYS_PERCENT: u64 = 70;

/// One node's work for one epoch of the cluster's role.
pub(super) struct Performer<'a> {
    pub router: &'a Arc<Router>,
    pub env: &'a NodeEnv,
    pub config: &'a ArchiveConfig,
    pub key: &'a Option<ArchiveKey>,
    pub hasher: KeyHasher,
    pub own: Identity,
    pub state: RoleState,
}

impl Performer<'_> {
    /// Works until the duty has ended, and stores the next role. Returns early if only the operator
    /// can end it.
    pub(super) async fn run(&self) -> Result<()> {
        let outcome = match self.perform().await {
            Ok(Some(outcome)) => outcome,
            Err(ArchiveError::Replaced) => Outcome::Replaced,
            ended => return ended.map(drop),
        };
        let (reply, stored) = oneshot::channel();
        self.router.map_store.do_send(Edit {
            edits: vec![MapEdit::SetRole(role::after(self.state, outcome))],
            is_dry_run: false,
            period: Period::INTERNAL,
            reply,
        });
        stored.await.map_err(no_catalog)?.map(drop).map_err(no_catalog)
    }

    async fn perform(&self) -> Result<Option<Outcome>> {
        Ok(Some(match role::duty(self.state) {
            Duty::Archive => self.archive(false).await?,
            Duty::Demote => {
                sleep(DEMOTION_DELAY).await;
                self.close().await?;
                self.archive(true).await?
            }
            Duty::Resume => self.resume().await?,
            Duty::Initialize => {
                self.close().await?.begin_empty().await?;
                Outcome::Initialized
            }
            Duty::Follow => self.follow().await?,
            Duty::Promote => self.promote().await?,
            Duty::ForcePromotion => self.promote_by_force().await?,
            Duty::TakeOver => self.take_over_later().await?,
            Duty::Close => {
                if self.router.config().check_roles().is_ok() {
                    self.close().await?;
                }
                self.status().send_modify(|status| status.problem = Some(role::FENCED.into()));
                return Ok(None);
            }
            Duty::Wait => return Ok(None),
        }))
    }

    /// Returns whether the store says that another cluster is the primary, or `None` if the
    /// location is empty or unreadable.
    pub(super) async fn is_outdated(&self) -> Option<bool> {
        let store = (self.env.open_store)(&self.config.url, false).ok()?;
        let codec = Codec { id: 0, key: self.key.clone() };
        let head = Archive::resume(store, codec).await.ok()?.1.head?;
        Some(role::is_outdated(self.state, self.own, &head))
    }

    /// Begins an archive in an empty location.
    async fn begin_archive(&self, archive: &Archive) -> Result<Outcome> {
        let Identity { id, hash_seed } = self.own;
        let first = Manifest::first(self.router.config().cluster(), hash_seed, id);
        archive.claim(id).await?;
        archive.create_checked(&archive.seal_segment(&first, Default::default())?).await?;
        Ok(Outcome::Found(archive.id()))
    }

    async fn archive(&self, is_demoting: bool) -> Result<Outcome> {
        let (archive, head) = self.open().await?;
        let Some(head) = head else { return self.begin_archive(&archive).await };
        if head.writer.id != self.own.id {
            // After a stray that names an earlier writer, this cluster would take over from itself.
            // That would count as forced, and fence the other site.
            archive.confirm_writer(&head.writer).await?;
            return match role::inherited_cut(self.state, self.own, &head.writer) {
                Some(cut) => Ok(Outcome::Demoted(Some(cut))),
                None => self.take_over_again(&archive).await,
            };
        }
        if self.state.archive.is_none() {
            return Ok(Outcome::Found(archive.id()));
        }
        let setup = ArchiverSetup {
            demotion: is_demoting.then_some(self.state.epoch),
            catalog: self.catalog(),
            retention: self.config.retention,
            segment_bytes: limit(
                self.router.memory.node.part(SEGMENT_PART).min(SEGMENT_BYTES_MAX),
                16 << 10,
            ),
        };
        archiver::run(&archive, head, self, &setup, self.status()).await.map(Outcome::Demoted)
    }

    async fn follow(&self) -> Result<Outcome> {
        let committer = self.close().await?;
        let (archive, _) = self.open().await?;
        let mut follower = Follower::new(&archive, committer, self.own.id, self.state).await?;
        if self.state.archive.is_none() {
            follower.catch_up(follower.due(self.config.delay)).await?;
            return Ok(Outcome::Found(archive.id()));
        }
        match follower.follow(self.config.delay).await? {}
    }

    async fn promote(&self) -> Result<Outcome> {
        let archive = match self.open().await {
            Err(ArchiveError::Usage(_)) => return Ok(Outcome::Unfit),
            opened => opened?.0,
        };
        let committer = self.close().await?;
        let mut follower = match Follower::new(&archive, committer, self.own.id, self.state).await {
            Err(ArchiveError::Usage(_)) => return Ok(Outcome::Unfit),
            follower => follower?,
        };
        // A standby that cannot catch up must not stop a primary that still works.
        follower.catch_up(Millis::LATEST).await?;
        let writer = self.take_over(&archive, None).await?;
        let cut = follower.catch_up(Millis::LATEST).await?;
        follower.committer.open().await?;
        let time = follower.committer.applied().map(|(_, time)| time);
        let has_eventual = cut.writer.id != self.own.id && !cut.eventual_tables().is_empty();
        let is_lossless = writer.is_lossless && (time.is_none() || time == cut.time());
        Ok(Outcome::Opened {
            promotion: Promotion { time, promoted_at: self.now(), is_lossless },
            archive: Some(archive.id()),
            remains: has_eventual.then_some(Remainder::EventualTables),
        })
    }

    async fn promote_by_force(&self) -> Result<Outcome> {
        let mut committer = self.close().await?;
        if committer.is_loading() {
            return Ok(Outcome::Unfit);
        }
        let (archive, time) = committer.applied().unzip();
        let promotion = Promotion {
            time: self.state.promotion.map_or(time, |earlier| earlier.time),
            promoted_at: self.now(),
            is_lossless: false,
        };
        let attempt =
            async { self.take_over(&self.open().await?.0, Some(promotion.promoted_at)).await };
        let has_failed = !matches!(timeout(TAKEOVER_WAIT, attempt).await, Ok(Ok(_)));
        committer.open().await?;
        Ok(Outcome::Opened {
            promotion,
            archive: self.state.archive.or(archive),
            remains: has_failed.then_some(Remainder::TakeOver),
        })
    }

    async fn take_over_later(&self) -> Result<Outcome> {
        match self.open().await? {
            (archive, None) => self.begin_archive(&archive).await,
            (archive, Some(_)) => self.take_over_again(&archive).await,
        }
    }

    /// Takes over for a cluster that already accepts writes, unless the present writer stays.
    async fn take_over_again(&self, archive: &Archive) -> Result<Outcome> {
        let promoted_at = self.state.promotion.unwrap_or_default().promoted_at;
        let is_writer = self.take_over(archive, Some(promoted_at)).await?.id == self.own.id;
        Ok(if is_writer { Outcome::Found(archive.id()) } else { Outcome::Replaced })
    }

    async fn resume(&self) -> Result<Outcome> {
        if let (archive, Some(_)) = self.open().await?
            && role::is_replaced(self.own, &self.take_over(&archive, None).await?)
        {
            return Ok(Outcome::Replaced);
        }
        self.close().await?.open().await?;
        let promotion = Promotion { time: None, promoted_at: self.now(), is_lossless: true };
        Ok(Outcome::Opened { promotion, archive: None, remains: None })
    }

    async fn take_over(
        &self,
        archive: &Archive,
        forced_at: Option<Millis>,
    ) -> Result<ArchiveWriter> {
        let may_replace = |writer: &ArchiveWriter| role::may_replace(self.state, self.own, writer);
        take_over(archive, self, (self.own.id, forced_at), may_replace).await
    }

    /// Opens the location if the cluster may use it, and returns its newest manifest.
    async fn open(&self) -> Result<(Archive, Option<Manifest>)> {
        let is_writer = role::duty(self.state) != Duty::Follow;
        let may_create = self.state.archive.is_none() && self.state.role.is_primary();
        let store = match (self.env.open_store)(&self.config.url, may_create) {
            Err(missing @ ArchiveError::Missing(_)) => {
                role::check_location(self.state, self.own, &Found::default())?;
                return Err(missing);
            }
            store => store?,
        };
        let store = Box::new(RetryingStore(store, self.status().clone()));
        let codec = Codec { id: u64::from_le_bytes(new_token()?), key: self.key.clone() };
        let (archive, found) = Archive::resume(store, codec).await?;
        role::check_location(self.state, self.own, &found)?;
        if is_writer && found.creator.is_none() && found.head.is_some() {
            archive.reclaim(self.own.id, &found).await?;
            return archive.head().await.map(|head| (archive, head));
        }
        Ok((archive, found.head))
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

impl LocalCluster for Performer<'_> {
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
                            NextStep::Commit(Default::default(), Replies::default()),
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
            let is_current = map.is_none_or(|map| map.role.epoch <= self.state.epoch);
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
                    b"",
                );
                swap.await.map_err(no_catalog)?.then_some(()).ok_or(no_catalog(()))?;
            }
            let (reply, stored) = oneshot::channel();
            self.router.users.do_send(FollowPrimary(
                Users::parse(users).unwrap_or_default(),
                ChangeClient { caller: CatalogCaller::INTERNAL, reply },
            ));
            stored
                .await
                .map_err(no_catalog)?
                .map(drop)
                .map_err(|error| ArchiveError::Unavailable(error.to_string()))
        })
    }
}

impl Source for Performer<'_> {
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
        Box::pin(async { Response::decode(outcome.await.ok()?.1.bytes) })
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
