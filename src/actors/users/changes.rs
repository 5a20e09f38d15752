//! Changes to the users and settings. A node runs one change at a time: it reads the catalog,
//! applies the edit, and writes the result with a compare-and-swap. The client receives its reply
//! once the change is in force on all nodes.

use super::{BACK_DOOR, UserStore, has_back_door, is_open};
use crate::actors::catalog::query_catalog;
use crate::actors::messages::users::{Change, Outcome, Reload, Save};
use crate::actors::router::Router;
use actix::fut::{ActorFutureExt, WrapFuture};
use actix::{AsyncContext, Context, Handler};
use quorate_acl::edit::{Declarations, UsersEdit};
use quorate_acl::lease::Rollout;
use quorate_acl::users::Users;
use quorate_base::error::Error;
use quorate_commands::catalog::CatalogQuery;
use quorate_config::Config;
use quorate_wal::{NodeDisk, private};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

/// The timeout for writing a change to the catalog, and again for its rollout to the nodes.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(6);

/// The delay before a catalog request is retried.
const RETRY_DELAY: Duration = Duration::from_millis(25);

const NOT_CHANGED: &str =
    "CLUSTERDOWN the partition that stores users and settings is unavailable: nothing was changed";
const IN_DOUBT: &str = "UNKNOWN a node was lost during the change: it may have been applied";
const NOT_CONFIRMED: &str =
    "UNKNOWN the change is stored, but a majority of the nodes has not confirmed it";
const UNPROTECTED: &str = "ERR this change would allow administration without a password beyond \
     loopback: keep a password, or set `insecure` on a trusted network";

/// A node's pending changes. Each connection has at most one.
#[derive(Default)]
pub(super) struct Changes {
    /// The queued changes and their deadlines.
    waiting: VecDeque<(Change, Instant)>,
    is_busy: bool,
    /// Whether a write with an unknown outcome may still reach the catalog without any node
    /// noticing. While this is set, every round rereads the catalog.
    pub(super) is_in_doubt: bool,
    rollouts: Vec<PendingRollout>,
}

struct PendingRollout {
    rollout: Rollout,
    deleted: usize,
    until: Instant,
    client: oneshot::Sender<Outcome>,
}

/// One change that is being written to the catalog.
struct Attempt {
    router: Arc<Router>,
    until: Instant,
    config: Arc<Config>,
    /// Whether the node is exposed and its users protect it.
    is_protected: bool,
    /// Whether an unanswered attempt of the last request may have been applied.
    is_in_doubt: bool,
}

impl Attempt {
    async fn commit(
        mut self,
        edit: UsersEdit,
        known: Arc<Users>,
        declared: Option<Arc<Declarations>>,
    ) -> Result<(Users, usize), String> {
        let later = self.query(CatalogQuery::Users(known.revision().number)).await?;
        let mut before = later.unwrap_or_else(|| Users::clone(&known));
        loop {
            let (after, deleted) = edit.apply(&before, self.router.node, declared.as_deref())?;
            let revision = after.revision();
            if revision == before.revision() {
                return Ok((after, deleted));
            }
            if self.is_protected && is_open(&self.config, self.router.node, &after) {
                return Err(UNPROTECTED.into());
            }
            if has_back_door(&self.config, self.router.node, &after) {
                return Err(format!("ERR clients would need a password, {BACK_DOOR}"));
            }
            before = self
                .query(CatalogQuery::PutUsers(revision.number, &after.text().0))
                .await?
                .ok_or(IN_DOUBT)?;
            if before.revision() == revision {
                return Ok((after, deleted));
            }
            // A later revision may be built on this one, and an edit must not be applied twice.
            if self.is_in_doubt && before.revision().number > revision.number {
                return Err(IN_DOUBT.into());
            }
        }
    }

    /// Retries a request until it succeeds or the deadline passes. Writing the same revision twice
    /// is harmless.
    async fn query(&mut self, query: CatalogQuery<'_>) -> Result<Option<Users>, &'static str> {
        self.is_in_doubt = false;
        while Instant::now() < self.until {
            match query_catalog(&self.router, query, Users::parse).await {
                Ok(users) => return Ok(users),
                Err(unanswered) => {
                    self.is_in_doubt |=
                        unanswered.may_have_written && matches!(query, CatalogQuery::PutUsers(..));
                }
            }
            sleep(RETRY_DELAY).await;
        }
        Err(if self.is_in_doubt { IN_DOUBT } else { NOT_CHANGED })
    }
}

impl UserStore {
    /// Commits the users declared in this node's configuration, unless a revision already includes
    /// them.
    pub(super) fn declare(&mut self, ctx: &mut Context<Self>) {
        if self.declared.is_some() && self.is_formed && !self.changes.is_busy && self.is_confirmed()
        {
            self.handle(Change(UsersEdit::Declare, oneshot::channel().0), ctx);
        }
    }

    fn begin_change(&mut self, ctx: &mut Context<Self>) {
        let Some(router) = self.router.clone().filter(|_| !self.changes.is_busy) else { return };
        let Some((Change(edit, client), until)) = self.changes.waiting.pop_front() else { return };
        self.changes.is_busy = true;
        let is_protected = self.is_exposed && !is_open(&self.config, self.node, &self.effective);
        let config = self.config.clone();
        let attempt = Attempt { router, until, config, is_protected, is_in_doubt: false };
        let committed = attempt.commit(edit, self.known.clone(), self.declared.clone());
        ctx.spawn(committed.into_actor(self).map(|committed, store, ctx| {
            store.changes.is_busy = false;
            match committed {
                Ok((users, deleted)) => {
                    let (rollout, until) =
                        (Rollout::new(users.revision()), Instant::now() + CHANGE_TIMEOUT);
                    store.changes.rollouts.push(PendingRollout { rollout, deleted, until, client });
                    store.changes.is_in_doubt &= users.revision() <= store.known.revision();
                    if store.declared.take().is_some() {
                        store.effective = store.known.clone();
                    }
                    store.adopt(Some(users), ctx);
                    store.acknowledge();
                }
                Err(error) => {
                    store.changes.is_in_doubt |= error == IN_DOUBT;
                    // Here and below, the client may have disconnected.
                    let _ = client.send(Err(error));
                }
            }
            store.begin_change(ctx);
        }));
    }

    /// Replies to the clients whose changes are in force on all nodes, or have timed out.
    pub(super) fn acknowledge(&mut self) {
        for mut change in std::mem::take(&mut self.changes.rollouts) {
            if self.lease.is_complete(&mut change.rollout, (self.clock)()) {
                let _ = change.client.send(Ok(change.deleted));
            } else if Instant::now() >= change.until {
                let _ = change.client.send(Err(NOT_CONFIRMED.into()));
            } else {
                self.changes.rollouts.push(change);
            }
        }
    }

    /// Runs `work` on the file I/O thread, then applies the edit that it returns.
    fn change_after(
        &mut self,
        work: impl FnOnce() -> Result<UsersEdit, Error> + Send + 'static,
        client: oneshot::Sender<Outcome>,
        ctx: &mut Context<Self>,
    ) {
        ctx.spawn(self.disk.run(work).into_actor(self).map(|edit, store, ctx| match edit {
            Ok(edit) => store.handle(Change(edit, client), ctx),
            Err(error) => drop(client.send(Err(format!("ERR {error}. The users are unchanged")))),
        }));
    }
}

impl Handler<Change> for UserStore {
    type Result = ();

    fn handle(&mut self, change: Change, ctx: &mut Context<Self>) {
        if !self.is_formed {
            return drop(change.1.send(Err("LOADING the cluster is not formed yet".into())));
        }
        self.changes.waiting.push_back((change, Instant::now() + CHANGE_TIMEOUT));
        self.begin_change(ctx);
    }
}

impl Handler<Reload> for UserStore {
    type Result = ();

    fn handle(&mut self, Reload(client): Reload, ctx: &mut Context<Self>) {
        let file = self.config.file.clone();
        let read =
            move || match file.map(|file| Config::load(&file)?.security.users()).transpose()? {
                Some(users) if !users.is_empty() => Ok(UsersEdit::Load(users)),
                // Loading an empty set of users would leave the cluster open.
                _ => Err(Error::Config(
                    "This node's configuration has no `users`, `requirepass` or `acl_file`".into(),
                )),
            };
        self.change_after(read, client, ctx);
    }
}

impl Handler<Save> for UserStore {
    type Result = ();

    fn handle(&mut self, Save(client): Save, ctx: &mut Context<Self>) {
        let Some(file) = self.config.security.acl_file.clone() else {
            return drop(client.send(Ok(0)));
        };
        let users = self.users();
        let write = move || {
            private::replace(&NodeDisk, &file, &users.acl_file())
                .map(|()| UsersEdit::Saved(users.all().clone()))
        };
        self.change_after(write, client, ctx);
    }
}
