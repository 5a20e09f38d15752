//! Changes of the users, one at a time on a node: read the catalog, edit, and write if no other node came
//! first. The client is answered once the change is obeyed everywhere.

use super::UserStore;
use crate::actors::book::Book;
use crate::actors::bucket::{Answer, Execute, Failure};
use actix::fut::{ActorFutureExt, WrapFuture};
use actix::{AsyncContext, Context, Handler, Message};
use quorate_acl::edit::UsersEdit;
use quorate_acl::lease::Rollout;
use quorate_acl::users::{UserMap, Users};
use quorate_base::error::Error;
use quorate_base::ids::PartitionId;
use quorate_batch::{Part, Replies};
use quorate_commands::catalog::{CatalogAnswer, CatalogQuery};
use quorate_config::Config;
use quorate_wal::private;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

/// For how long a change tries the catalog, and then for how long it waits for the nodes.
const PATIENCE: Duration = Duration::from_secs(6);

/// The rest before the catalog is asked again.
const PAUSE: Duration = Duration::from_millis(25);

const NOT_CHANGED: &str =
    "CLUSTERDOWN the partition that has the users does not answer: nothing was changed";
const IN_DOUBT: &str =
    "UNKNOWN a node was lost with the change of users under way: it may have been applied";
const NOT_SPREAD: &str =
    "UNKNOWN the change of users is stored, but a majority of the nodes has not confirmed it";

/// How many users a change has deleted, or the error for its client.
type Outcome = Result<usize, String>;

/// Change the users.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Change(pub UsersEdit, pub oneshot::Sender<Outcome>);

/// Read the node's files again, and have only the users that they declare.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Reload(pub oneshot::Sender<Outcome>);

/// Write the users to the node's ACL file.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Save(pub oneshot::Sender<Outcome>);

/// The changes of a node. A connection has one at a time.
#[derive(Default)]
pub(super) struct Changes {
    /// Each with its deadline.
    waiting: VecDeque<(Change, Instant)>,
    is_busy: bool,
    /// The catalog may come to have a change that no node knows of.
    pub(super) is_in_doubt: bool,
    spreading: Vec<Spreading>,
}

struct Spreading {
    rollout: Rollout,
    deleted: usize,
    until: Instant,
    client: oneshot::Sender<Outcome>,
}

/// The catalog has not answered.
pub(super) struct Unanswered {
    may_have_written: bool,
}

/// Asks the catalog's leader once, for the users that its answer has.
pub(super) fn ask_catalog(
    book: &Book,
    catalog: PartitionId,
    query: CatalogQuery<'_>,
) -> impl Future<Output = Result<Option<Users>, Unanswered>> + use<> {
    let (answer, outcome) = oneshot::channel();
    // A write waits for its outcome like any other. After a timeout it could still be executed, and
    // undo a later change.
    let limit = if matches!(query, CatalogQuery::PutUsers(..)) { Duration::MAX } else { PATIENCE };
    let (batch, replies, answer) =
        (query.batch(catalog), Replies::default(), Answer::Session(answer));
    book.execute(book.route(catalog), Execute { batch, replies, answer });
    async move {
        let replies = match timeout(limit, outcome).await {
            Ok(Ok(Ok((_, replies)))) => replies,
            Ok(Ok(Err((_, Failure::Refused(_))))) => {
                return Err(Unanswered { may_have_written: false });
            }
            _ => return Err(Unanswered { may_have_written: true }),
        };
        let Part::Answered(reply) = replies.part(0) else {
            return Err(Unanswered { may_have_written: false });
        };
        let answer = CatalogAnswer::read(reply)
            .ok_or(Unanswered { may_have_written: reply.starts_with(b"-UNKNOWN") })?;
        answer
            .content
            .map(|text| Users::parse(&text).ok_or(Unanswered { may_have_written: true }))
            .transpose()
    }
}

/// One change on its way to the catalog.
struct Attempt {
    book: Arc<Book>,
    catalog: PartitionId,
    until: Instant,
    /// What was asked last may have been written by a try that was not answered.
    is_in_doubt: bool,
}

impl Attempt {
    async fn commit(
        mut self,
        edit: UsersEdit,
        known: Arc<Users>,
        declared: Option<Arc<UserMap>>,
    ) -> Result<(Users, usize), String> {
        let later = self.ask(CatalogQuery::Users(known.revision().number)).await?;
        let mut before = later.unwrap_or_else(|| Users::clone(&known));
        loop {
            let (after, deleted) = edit.apply(&before, self.book.node, declared.as_deref())?;
            let revision = after.revision();
            if revision == before.revision() {
                return Ok((after, deleted));
            }
            before = self
                .ask(CatalogQuery::PutUsers(revision.number, &after.text().0))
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

    /// Asks until there is an answer. The same revision may be written twice without harm.
    async fn ask(&mut self, query: CatalogQuery<'_>) -> Result<Option<Users>, &'static str> {
        self.is_in_doubt = false;
        while Instant::now() < self.until {
            match ask_catalog(&self.book, self.catalog, query).await {
                Ok(users) => return Ok(users),
                Err(unanswered) => {
                    self.is_in_doubt |=
                        unanswered.may_have_written && matches!(query, CatalogQuery::PutUsers(..));
                }
            }
            sleep(PAUSE).await;
        }
        Err(if self.is_in_doubt { IN_DOUBT } else { NOT_CHANGED })
    }
}

impl UserStore {
    /// Makes what the node declares a revision, if none has it yet.
    pub(super) fn declare(&mut self, ctx: &mut Context<Self>) {
        if self.declared.is_some() && self.is_formed && !self.changes.is_busy && self.is_confirmed()
        {
            self.handle(Change(UsersEdit::Declare, oneshot::channel().0), ctx);
        }
    }

    fn begin_change(&mut self, ctx: &mut Context<Self>) {
        let Some(book) = self.book.clone().filter(|_| !self.changes.is_busy) else { return };
        let Some((Change(edit, client), until)) = self.changes.waiting.pop_front() else { return };
        self.changes.is_busy = true;
        let attempt = Attempt { book, catalog: self.config.catalog(), until, is_in_doubt: false };
        let committed = attempt.commit(edit, self.known.clone(), self.declared.clone());
        ctx.spawn(committed.into_actor(self).map(|committed, store, ctx| {
            store.changes.is_busy = false;
            match committed {
                Ok((users, deleted)) => {
                    let (rollout, until) =
                        (Rollout::new(users.revision()), Instant::now() + PATIENCE);
                    store.changes.spreading.push(Spreading { rollout, deleted, until, client });
                    store.changes.is_in_doubt &= users.revision() <= store.known.revision();
                    if store.declared.take().is_some() {
                        store.obeyed = store.known.clone();
                    }
                    store.adopt(Some(users), ctx);
                    store.acknowledge();
                }
                Err(error) => {
                    store.changes.is_in_doubt |= error == IN_DOUBT;
                    // The client may have gone, here and below.
                    let _ = client.send(Err(error));
                }
            }
            store.begin_change(ctx);
        }));
    }

    /// Answers the clients whose changes are obeyed everywhere, or have waited for too long.
    pub(super) fn acknowledge(&mut self) {
        for mut change in std::mem::take(&mut self.changes.spreading) {
            if self.lease.is_complete(&mut change.rollout, (self.clock)()) {
                let _ = change.client.send(Ok(change.deleted));
            } else if Instant::now() >= change.until {
                let _ = change.client.send(Err(NOT_SPREAD.into()));
            } else {
                self.changes.spreading.push(change);
            }
        }
    }

    /// Makes the change that some work on files comes to.
    fn change_after(
        &mut self,
        work: impl FnOnce() -> Result<UsersEdit, Error> + Send + 'static,
        client: oneshot::Sender<Outcome>,
        ctx: &mut Context<Self>,
    ) {
        ctx.spawn(self.on_disk(work).into_actor(self).map(|edit, store, ctx| match edit {
            Ok(edit) => store.handle(Change(edit, client), ctx),
            Err(error) => {
                drop(client.send(Err(format!("ERR {error}. The users are as they were"))))
            }
        }));
    }
}

impl Handler<Change> for UserStore {
    type Result = ();

    fn handle(&mut self, change: Change, ctx: &mut Context<Self>) {
        if !self.is_formed {
            return drop(change.1.send(Err("LOADING the cluster is not formed yet".into())));
        }
        self.changes.waiting.push_back((change, Instant::now() + PATIENCE));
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
                // Loading nothing would open the cluster.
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
            private::replace(&file, &users.acl_file())
                .map(|()| UsersEdit::Saved(users.all().clone()))
        };
        self.change_after(write, client, ctx);
    }
}
