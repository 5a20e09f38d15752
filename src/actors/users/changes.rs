//! Changes to the users and settings. A node runs one change at a time: it reads the catalog,
//! applies the edit, and writes the result with a compare-and-swap. The client receives its reply
//! once the change is in force on all nodes.

use super::{BACK_DOOR, UserStore, has_back_door, is_open};
use crate::actors::catalog::{CatalogClient, CatalogError};
use crate::actors::messages::users::{Change, ChangeClient, FollowPrimary, Outcome, Reload, Save};
use crate::actors::tags::CatalogCaller;
use actix::fut::{ActorFutureExt, WrapFuture};
use actix::{AsyncContext, Context, Handler};
use quorate_acl::edit::{Declarations, UsersEdit};
use quorate_acl::lease::Rollout;
use quorate_acl::users::Users;
use quorate_base::error::Error;
use quorate_base::ids::NodeId;
use quorate_commands::CommandError;
use quorate_commands::catalog::CatalogRecord;
use quorate_commands::reply::Reply;
use quorate_config::Config;
use quorate_wal::{NodeDisk, private};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The timeout for writing a change to the catalog, and again for its rollout to the nodes.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(6);

pub(crate) const NOT_CONFIRMED: &str =
    "UNKNOWN the change is stored, but a majority of the nodes has not confirmed it";
const UNPROTECTED: &str = "ERR this change would allow administration without a password beyond \
     loopback: keep a password, or set `insecure` on a trusted network";

/// A node's pending changes. Each connection has at most one.
#[derive(Default)]
pub(super) struct Changes {
    /// The queued changes, with their deadlines.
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
    catalog: CatalogClient,
    node: NodeId,
    config: Arc<Config>,
    /// Whether the node is exposed and its users protect it.
    is_protected: bool,
}

impl Attempt {
    async fn commit(
        self,
        edit: UsersEdit,
        known: Arc<Users>,
        declared: Option<Arc<Declarations>>,
    ) -> Result<(Users, usize), CommandError> {
        let mut before = Users::clone(&known);
        while !self.catalog.is_late() {
            let later =
                self.catalog.newer(CatalogRecord::Users, before.revision().number, Users::parse);
            before = later.await?.unwrap_or(before);
            let (after, deleted) = edit.apply(&before, self.node, declared.as_deref())?;
            let revision = after.revision();
            if revision == before.revision() {
                return Ok((after, deleted));
            }
            if self.is_protected && is_open(&self.config, self.node, &after) {
                return Err(UNPROTECTED.into());
            }
            if has_back_door(&self.config, self.node, &after) {
                return Err(format!("ERR clients would need a password, {BACK_DOOR}").into());
            }
            let (text, mut answer) = (after.text(), Vec::new());
            match edit {
                UsersEdit::Delete(_) => Reply::new(&mut answer, false).count(deleted),
                _ => Reply::new(&mut answer, false).ok(),
            }
            let swap =
                self.catalog.swap(CatalogRecord::Users, revision.number, None, &text.0, &answer);
            if swap.await? {
                return Ok((after, deleted));
            }
        }
        Err(CatalogError::Unavailable.into())
    }
}

impl UserStore {
    /// Commits the users declared in this node's configuration, unless a revision already includes
    /// them.
    pub(super) fn declare(&mut self, ctx: &mut Context<Self>) {
        if self.declared.is_some() && self.is_formed && !self.changes.is_busy && self.is_confirmed()
        {
            let client =
                ChangeClient { caller: CatalogCaller::INTERNAL, reply: oneshot::channel().0 };
            self.handle(Change(UsersEdit::Declare, client), ctx);
        }
    }

    fn begin_change(&mut self, ctx: &mut Context<Self>) {
        let Some(router) = self.router.clone().filter(|_| !self.changes.is_busy) else { return };
        let Some((Change(edit, client), until)) = self.changes.waiting.pop_front() else {
            return;
        };
        let ChangeClient { caller, reply: client } = client;
        self.changes.is_busy = true;
        let is_protected = self.is_exposed && !is_open(&self.config, self.node, &self.effective);
        let config = self.config.clone();
        let attempt = Attempt {
            catalog: CatalogClient::until(&router, until).for_client(caller),
            node: self.node,
            config,
            is_protected,
        };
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
                    store.changes.is_in_doubt |= error == CatalogError::InDoubt.into();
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
        client: ChangeClient,
        ctx: &mut Context<Self>,
    ) {
        ctx.spawn(self.disk.run(work).into_actor(self).map(|edit, store, ctx| match edit {
            Ok(edit) => store.handle(Change(edit, client), ctx),
            Err(error) => {
                drop(client.reply.send(Err(format!("ERR {error}. The users are unchanged").into())))
            }
        }));
    }
}

impl Handler<FollowPrimary> for UserStore {
    type Result = ();

    fn handle(&mut self, FollowPrimary(primary, client): FollowPrimary, ctx: &mut Context<Self>) {
        self.handle(Change(UsersEdit::Follow(primary.into()), client), ctx);
    }
}

impl Handler<Change> for UserStore {
    type Result = ();

    fn handle(&mut self, change: Change, ctx: &mut Context<Self>) {
        if !self.is_formed {
            return drop(change.1.reply.send(Err("LOADING the cluster is not formed yet".into())));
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
            return drop(client.reply.send(Ok(0)));
        };
        let users = self.users();
        let write = move || {
            private::replace(&NodeDisk, &file, &users.acl_file())
                .map(|()| UsersEdit::Saved(users.all().clone()))
        };
        self.change_after(write, client, ctx);
    }
}
