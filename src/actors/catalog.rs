//! Reading, replacing and installing the [records of the catalog](quorate_commands::catalog), the
//! partition that stores the users, the function libraries and the cluster map.
//!
//! Any node may edit a record, so each write is a compare-and-swap ([`CatalogClient::swap`]). If
//! nodes 1 and 2 both edit revision 4, only one stores revision 5. The other node applies its edit
//! to revision 5, so neither edit is lost.
//!
//! Each node works from its own copies, two of which need a [lease](quorate_base::lease):
//!
//! - Stale users would honour a revoked permission. A copy counts as current only under a lease,
//!   and a change is acknowledged once no old copy has one. A majority of the nodes can renew a
//!   lease.
//! - Stale libraries would run a deleted function, so they have leases too. Cached scripts still
//!   run while the catalog is unavailable.
//! - A stale map only costs a request a retry, so a change is acknowledged at once.
//!
//! A node needs the users and the map even before it can reach the catalog, so it keeps both on
//! disk ([`DurableCopy`]).

use crate::actors::router::Router;
use crate::actors::tags::CatalogCaller;
use crate::actors::thread::Thread;
use crate::actors::wal_writer::Stop;
use crate::net::credentials::random;
use actix::fut::{ActorFutureExt, wrap_future};
use actix::{Actor, AsyncContext, Context};
use futures::future::LocalBoxFuture;
use quorate_base::error::Error;
use quorate_batch::refusal::Refusal;
use quorate_batch::{OpResult, Replies};
use quorate_commands::catalog::{CatalogQuery, CatalogRecord, CatalogReply, RecordStamp};
use quorate_commands::{CommandError, refusal_text};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long a node tries to store a record, and how often it checks or repeats the write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
const WRITE_PERIOD: Duration = Duration::from_millis(500);

/// The timeout of a read.
const READ_TIMEOUT: Duration = Duration::from_secs(6);

/// The delay before a request is retried.
const RETRY_DELAY: Duration = Duration::from_millis(25);

const RETRYABLE: [&[u8]; 3] = [b"CLUSTERDOWN", b"LOADING", b"TRYAGAIN"];

pub(super) const UNAVAILABLE: &str = "CLUSTERDOWN the partition that stores users, settings, \
    functions and the cluster map is unavailable: nothing was changed";
pub(super) const IN_DOUBT: &str =
    "UNKNOWN a node was lost during the change: it may have been applied";

/// The reason why a request to the catalog has failed.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum CatalogError {
    /// Nothing was changed, so the client may retry.
    Unavailable,
    /// The change may have been applied, so the client must check before it retries.
    InDoubt,
    /// The leader has rejected the request with this reply, such as `OOM`. Nothing was changed.
    Refused(CommandError),
}

impl From<CatalogError> for CommandError {
    fn from(error: CatalogError) -> CommandError {
        match error {
            CatalogError::Unavailable => UNAVAILABLE.into(),
            CatalogError::InDoubt => IN_DOUBT.into(),
            CatalogError::Refused(reply) => reply,
        }
    }
}

/// A sender of requests to the catalog's leader.
pub(super) struct CatalogClient {
    router: Arc<Router>,
    /// The time after which a failed request is no longer retried.
    until: Instant,
    caller: CatalogCaller,
}

impl CatalogClient {
    /// Returns a client that retries its requests until a deadline.
    pub(super) fn until(router: &Arc<Router>, until: Instant) -> CatalogClient {
        CatalogClient { router: router.clone(), until, caller: CatalogCaller::INTERNAL }
    }

    /// Sends the requests on behalf of a client.
    pub(super) fn for_client(self, caller: CatalogCaller) -> CatalogClient {
        CatalogClient { caller, ..self }
    }

    /// Returns a client that sends each request once.
    pub(super) fn once(router: &Arc<Router>) -> CatalogClient {
        CatalogClient::until(router, Instant::now())
    }

    /// Returns whether the deadline has passed.
    pub(super) fn is_late(&self) -> bool {
        Instant::now() >= self.until
    }

    /// Returns a record if it is newer than the revision `known`.
    pub(super) async fn newer<T>(
        &self,
        record: CatalogRecord,
        known: u64,
        parse: fn(&[u8]) -> Option<T>,
    ) -> Result<Option<T>, CatalogError> {
        let content = self.query(CatalogQuery::Get(record, known)).await?.content;
        content.map(|text| parse(&text).ok_or(CatalogError::Unavailable)).transpose()
    }

    /// Stores a revision of a record. Returns false if another writer has stored that revision
    /// first. The caller may then apply its edit to the newer record. `answer` is the client's reply
    /// after a success, which only a proxy's receipt needs.
    pub(super) async fn swap(
        &self,
        record: CatalogRecord,
        revision: u64,
        after: Option<u64>,
        text: &[u8],
        answer: &[u8],
    ) -> Result<bool, CatalogError> {
        let writer = u64::from_le_bytes(random().map_err(|_| CatalogError::Unavailable)?);
        let stamp = RecordStamp { revision, writer };
        let (reply, is_in_doubt) =
            self.retry(CatalogQuery::Put(record, stamp, after, text), answer).await?;
        // Suppose the reply for revision 5 is lost, and the retry finds revision 6. That may be
        // built on this write, so applying the edit again could repeat it.
        if is_in_doubt && reply.stamp.revision > revision {
            return Err(CatalogError::InDoubt);
        }
        Ok(reply.stamp == stamp)
    }

    /// Sends a request that is safe to repeat.
    pub(super) async fn query(
        &self,
        query: CatalogQuery<'_>,
    ) -> Result<CatalogReply, CatalogError> {
        Ok(self.retry(query, b"").await.map_err(|_| CatalogError::Unavailable)?.0)
    }

    /// Returns the reply, and whether an earlier attempt may have been executed.
    async fn retry(
        &self,
        query: CatalogQuery<'_>,
        answer: &[u8],
    ) -> Result<(CatalogReply, bool), CatalogError> {
        let mut is_in_doubt = false;
        loop {
            match self.attempt(query, answer).await {
                Ok(reply) => return Ok((reply, is_in_doubt)),
                Err(refused @ CatalogError::Refused(_)) if !is_in_doubt => return Err(refused),
                Err(error) => is_in_doubt |= error == CatalogError::InDoubt,
            }
            if self.is_late() || !self.router.gate.pass(self.caller.period).await {
                return Err(if is_in_doubt {
                    CatalogError::InDoubt
                } else {
                    CatalogError::Unavailable
                });
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn attempt(
        &self,
        query: CatalogQuery<'_>,
        answer: &[u8],
    ) -> Result<CatalogReply, CatalogError> {
        // A write that was abandoned after a timeout could still be executed much later.
        let limit =
            if matches!(query, CatalogQuery::Put(..)) { Duration::MAX } else { READ_TIMEOUT };
        let (router, catalog) = (&self.router, self.router.map().catalog);
        let (destination, batch) =
            (router.route(catalog), self.caller.batch(query, catalog, answer));
        let outcome =
            router.execute_for(self.caller.period, destination, batch, Replies::default());
        let replies = match timeout(limit, outcome).await {
            Ok(Ok((_, replies))) => replies,
            _ => return Err(CatalogError::InDoubt),
        };
        match replies.result(0) {
            OpResult::Answered(reply) if reply.starts_with(b"-UNKNOWN") => {
                Err(CatalogError::InDoubt)
            }
            OpResult::Answered([b'-', text @ ..])
                if !RETRYABLE.iter().any(|code| text.starts_with(code))
                    || text.starts_with(refusal_text(&Refusal::Fenced).as_bytes()) =>
            {
                Err(CatalogError::Refused(text.trim_ascii_end().to_vec().into()))
            }
            OpResult::Answered(reply) => CatalogReply::read(reply).ok_or(CatalogError::Unavailable),
            _ => Err(CatalogError::Unavailable),
        }
    }
}

/// Runs `write` on the `disk` thread until it succeeds. Calls `stop` if it fails or hangs for
/// [`WRITE_TIMEOUT`], because splits and moves would wait for a live node with an old record.
pub(super) async fn write_or_stop(
    disk: Thread,
    stop: Option<Stop>,
    write: impl FnOnce() -> Result<(), Error> + Clone + Send + 'static,
) {
    // Counting periods leaves out the time for which the whole process was paused.
    let (mut attempt, mut waited) = (pin!(disk.run(write.clone())), Duration::ZERO);
    let mut problem = "the disk does not respond".to_owned();
    let stop = loop {
        let cpu_ms = disk.cpu_ms();
        match timeout(WRITE_PERIOD, &mut attempt).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => {
                log::warn!(target: "node", "{error}; trying again");
                problem = error.to_string();
                sleep(WRITE_PERIOD).await;
                attempt.set(disk.run(write.clone()));
            }
            // The thread is working on something else, such as a large snapshot.
            Err(_) if disk.cpu_ms() > cpu_ms => continue,
            Err(_) => {}
        }
        waited += WRITE_PERIOD;
        if let Some(stop) = stop.filter(|_| waited >= WRITE_TIMEOUT) {
            break stop;
        }
    };
    stop(&format!(
        "a change of the cluster could not be stored for {} s ({problem}): check the disk, then \
         restart the node",
        waited.as_secs()
    ));
    std::future::pending().await
}

/// An actor that keeps a record in the node's data directory.
pub(super) trait DurableCopy: Actor<Context = Context<Self>> {
    /// The parsed record.
    type Record: 'static;

    /// Returns the flag that is set during a write.
    fn is_installing(&mut self) -> &mut bool;

    /// Returns the latest revision, unless it is installed.
    fn uninstalled(&self) -> Option<Arc<Self::Record>>;

    /// Writes a revision with [`write_or_stop`].
    fn persist(&self, record: Arc<Self::Record>) -> LocalBoxFuture<'static, ()>;

    /// Acts on a revision that is now on disk.
    fn on_installed(&mut self, record: &Arc<Self::Record>, ctx: &mut Context<Self>);

    /// Writes revisions one at a time, so that an older one never overwrites a newer one. If 6 and
    /// 7 arrive while 5 is being written, 6 is skipped.
    fn install(&mut self, ctx: &mut Context<Self>) {
        let Some(record) = self.uninstalled().filter(|_| !*self.is_installing()) else { return };
        *self.is_installing() = true;
        ctx.spawn(wrap_future(self.persist(record.clone())).map(
            move |(), store: &mut Self, ctx| {
                *store.is_installing() = false;

                store.on_installed(&record, ctx);
                store.install(ctx);
            },
        ));
    }
}
