//! The Archiver: the task that keeps a cluster and its archive in object storage in step.
//!
//! A primary cluster writes the archive ([archiver](quorate_archive::archiver)), and a
//! [standby](quorate_archive::standby) applies it. Two nodes that did so at once would conflict, so
//! the task works only on the leader of the catalog (the metadata partition). It starts again
//! whenever the cluster's [role](ClusterRole) changes.
//!
//! The task has its own thread, because compression and encryption would stall a worker.

mod duty;

use super::env::NodeEnv;
use super::router::Router;
use super::sentinel::RoleChecked;
use duty::Performer;
use quorate_archive::codec::ArchiveKey;
use quorate_archive::error::ArchiveError;
use quorate_archive::manifest::GAP_MS;
use quorate_archive::role::Identity;
use quorate_archive::source;
use quorate_base::archive::{ArchiveStatus, ClusterRole, RoleState};
use quorate_base::error::{Error, Result};
use quorate_base::ids::ClusterId;
use quorate_config::{ArchiveConfig, Config, Secret};
use quorate_store::tables::KeyHasher;
use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// How often the node checks whether it leads the catalog, and whether the role has changed.
const LEADER_CHECK: Duration = Duration::from_millis(250);

/// The delay before the archive is opened again after an error.
const RETRY: Duration = Duration::from_secs(2);

/// How long a restarted primary waits for the store before its Sentinel offers it anyway.
const ROLE_CHECK_WAIT: Duration = Duration::from_secs(3);

/// How long a problem must last before it is logged, and the interval between the warnings.
const WARNING_DELAY: Duration = Duration::from_secs(5);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Checks the archive's settings without contacting the store, and returns its key.
///
/// # Errors
/// Fails if the URL or the key is invalid, or if no table would be archived.
pub fn check(config: &Config) -> Result<Option<ArchiveKey>> {
    let Some(archive) = &config.archive else { return Ok(None) };
    let invalid = |problem: String| Error::Config(format!("archive: {problem}"));
    quorate_archive::store::check(&archive.url).map_err(|error| invalid(error.into()))?;
    if source::scope(config.schema(), None, archive.caches).is_empty() {
        return Err(invalid(
            "all tables are caches or in memory: set archive.caches or a durability, or remove \
             the setting"
                .into(),
        ));
    }
    if archive.standby {
        config.check_roles().map_err(|problem| invalid(problem.into()))?;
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
        let (Archiver { router, env, config, key }, hasher) =
            (&self, KeyHasher::new(self.router.config().hash_seed()));
        let own = Identity { id: id.0, hash_seed: router.config().hash_seed() };
        let performer = |state| Performer { router, env, config, key, hasher, own, state };
        tokio::join!(self.check_role(performer), self.work(performer));
    }

    /// Lets this node's Sentinel offer the cluster, unless another one was promoted while the node
    /// was down. Applications would otherwise return to the old site until it is fenced.
    async fn check_role<'a>(&self, performer: impl Fn(RoleState) -> Performer<'a>) {
        let Some(sentinel) = &self.router.sentinel else { return };
        let mut is_outdated = false;
        while let Some(state) = Some(self.router.role()).filter(|state| state.role.is_primary()) {
            let answer = timeout(ROLE_CHECK_WAIT, performer(state).is_outdated()).await;
            // Without an answer the last one stands, unless the operator has forced a promotion.
            if !answer.ok().flatten().unwrap_or(is_outdated && !state.is_forced) {
                break;
            }
            if !std::mem::replace(&mut is_outdated, true) {
                log::warn!(target: "archive", "the archive names another site as the primary, so this node's Sentinel offers no master: see `admin status`");
            }
            sleep(RETRY).await;
        }
        sentinel.do_send(RoleChecked);
    }

    /// Performs the duty of each role for as long as this node leads the catalog.
    async fn work<'a>(&self, performer: impl Fn(RoleState) -> Performer<'a>) {
        let router = &self.router;
        loop {
            while !self.leads() {
                sleep(LEADER_CHECK).await;
            }
            let state = router.role();
            self.announce(state.role);
            if let Some(time) = state
                .promotion
                .filter(|promotion| !promotion.is_lossless)
                .and_then(|promotion| promotion.time)
            {
                let time = quorate_logging::time::format(time);
                log::info!(target: "archive", "promoted without the old primary's writes after {time}");
            }
            router.archive.send_replace(ArchiveStatus {
                is_active: true,
                role: state.role,
                epoch: state.epoch,
                ..ArchiveStatus::default()
            });
            let (performer, has_failed) = (performer(state), Cell::new(false));
            tokio::select! {
                biased;
                () = self.watch_during(state, &has_failed) => {}
                () = self.perform(&performer, &has_failed) => {}
            }
            router.archive.send_replace(ArchiveStatus::default());
        }
    }

    fn announce(&self, role: ClusterRole) {
        let kind = quorate_archive::store::directory(&self.config.url)
            .map_or("", |_| "the local directory ");
        let task = match role {
            ClusterRole::Primary | ClusterRole::Migrating => "this node is now the archiver, for",
            ClusterRole::Demoting => "the cluster rejects writes, and stores its last cut in",
            ClusterRole::Fenced => "the cluster rejects writes, because another one has taken over",
            ClusterRole::Standby => "the cluster is a standby, and this node follows",
            ClusterRole::Resuming | ClusterRole::Promoting => {
                "the cluster is being promoted, and takes over"
            }
            ClusterRole::Restoring => {
                "waiting for `admin promote` to restore the eventual tables from"
            }
        };
        log::info!(target: "archive", "{task} {kind}{}", self.config.url);
    }

    async fn perform(&self, performer: &Performer<'_>, has_failed: &Cell<bool>) {
        while let Err(error) = performer.run().await {
            // The location, the key or the token is wrong, so no earlier claim holds either.
            if matches!(error, ArchiveError::Usage(_)) {
                has_failed.set(true);
                self.router.archive.send_modify(|status| status.newest = None);
            }
            // After a conflict, the cluster must learn at once whether it has been replaced.
            let delay =
                if matches!(error, ArchiveError::Exists(_)) { Duration::ZERO } else { RETRY };
            self.router.archive.send_modify(|status| status.problem = Some(error.into()));
            sleep(delay).await;
        }
        std::future::pending().await
    }

    fn leads(&self) -> bool {
        self.router.leader(self.router.map().catalog) == self.router.node
    }

    /// Judges whether the cluster is behind and logs lasting problems, until the node stops leading
    /// or the role changes.
    async fn watch_during(&self, state: RoleState, has_failed: &Cell<bool>) {
        let effect = match state.role {
            ClusterRole::Primary | ClusterRole::Migrating | ClusterRole::Demoting => {
                "new writes are not restorable"
            }
            ClusterRole::Standby => "the standby is behind",
            _ => "the cluster rejects writes",
        };
        let (begun, mut due) = (Instant::now(), Instant::now() + WARNING_DELAY);
        while self.leads() && self.router.role() == state {
            let is_starting = !has_failed.get() && begun.elapsed().as_millis() < GAP_MS.into();
            let now = (self.env.clock)().wall.0;
            self.router.archive.send_modify(|status| {
                let is_recent = status.newest.is_some_and(|at| now.saturating_sub(at.0) <= GAP_MS);
                status.is_behind = !is_recent && (!is_starting || status.is_store_down);
            });
            match &self.router.archive.borrow().problem {
                None => due = Instant::now() + WARNING_DELAY,
                Some(problem) if Instant::now() >= due => {
                    log::warn!(target: "archive", "{effect}: {problem}");
                    due = Instant::now() + WARNING_INTERVAL;
                }
                Some(_) => {}
            }
            sleep(LEADER_CHECK).await;
        }
    }
}
