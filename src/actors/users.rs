//! The UserStore: a node's copy of the cluster's users.
//!
//! It compares revisions with the other nodes, hands new users to the arbiters and keeps them in a file, so
//! that a node which starts without a majority still knows them. [`quorate_acl::lease`] decides for how
//! long the copy counts; [`changes`] makes new revisions.

mod changes;

pub use self::changes::{Change, Reload, Save};

use self::changes::{Changes, ask_catalog};
use crate::actors::book::Book;
use crate::actors::bucket::Obey;
use crate::actors::peer::Convey;
use actix::fut::{ActorFutureExt, WrapFuture};
use actix::{Actor, AsyncContext, Context, Handler, Message};
use actix_rt::ArbiterHandle;
use futures::future::join_all;
use quorate_acl::lease::{Freshness, ROUND_MS, UsersLease, UsersNews};
use quorate_acl::users::{UserMap, Users};
use quorate_base::error::{Error, Result};
use quorate_base::ids::{NodeId, Now};
use quorate_commands::catalog::CatalogQuery;
use quorate_config::Config;
use quorate_wal::private;
use quorate_wire::Packet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// The file in the node's data directory.
const FILE: &str = "users";

/// The actor.
pub struct UserStore {
    node: NodeId,
    config: Arc<Config>,
    clock: fn() -> Now,
    book: Option<Arc<Book>>,
    /// Where files are read and written: a disk may hang.
    disk: ArbiterHandle,
    /// The latest revision that this node knows.
    known: Arc<Users>,
    /// What the node declares, until a revision has that.
    declared: Option<Arc<UserMap>>,
    /// Both together.
    obeyed: Arc<Users>,
    lease: UsersLease,
    changes: Changes,
    is_formed: bool,
    is_settling: bool,
    is_asking_catalog: bool,
}

/// The address book is ready.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Wire(pub Arc<Book>);

/// The cluster is formed: its catalog may be asked.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Formed;

/// A link to a node stands.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Linked(pub NodeId);

/// A node has said this.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Heard(pub NodeId, pub UsersNews);

impl UserStore {
    /// Reads the users that a node has kept. It declares `declared`.
    ///
    /// # Errors
    /// When its file is damaged.
    pub fn open(
        config: Arc<Config>,
        node: NodeId,
        declared: UserMap,
        clock: fn() -> Now,
        disk: ArbiterHandle,
    ) -> Result<UserStore> {
        let known = UserStore::read(&config, node)?;
        let others = config.nodes().iter().map(|other| other.id).filter(|other| *other != node);
        let mut store = UserStore {
            lease: UsersLease::new(others, known.revision()),
            node,
            config,
            clock,
            book: None,
            disk,
            known: Arc::default(),
            declared: Some(Arc::new(declared)),
            obeyed: Arc::default(),
            changes: Changes::default(),
            is_formed: false,
            is_settling: false,
            is_asking_catalog: false,
        };
        store.know(known);
        Ok(store)
    }

    /// Reads the users from the node's data directory.
    ///
    /// # Errors
    /// When the file is damaged.
    pub fn read(config: &Config, node: NodeId) -> Result<Users> {
        let file = config.data_of(node).join(FILE);
        Ok(private::read_sealed(&file, Users::parse)?.unwrap_or_default())
    }

    /// The users that the node obeys.
    pub fn users(&self) -> Arc<Users> {
        self.obeyed.clone()
    }

    fn know(&mut self, mut users: Users) {
        self.known = Arc::new(users.clone());
        self.declared.iter().for_each(|declared| users.declare(self.node, declared));
        self.declared.take_if(|_| users == *self.known);
        self.obeyed = Arc::new(users);
    }

    /// Takes users if they are later, and lets the other nodes know that there are such.
    fn adopt(&mut self, users: Option<Users>, ctx: &mut Context<Self>) {
        let Some(users) = users.filter(|users| users.revision() > self.known.revision()) else {
            return;
        };
        log::info!(target: "access", "users are at revision {}", users.revision().number);
        self.know(users);
        self.settle(ctx);
        self.tell_all(Some((self.clock)()));
    }

    /// Has all arbiters obey the latest revision, writes it to disk, and says so.
    fn settle(&mut self, ctx: &mut Context<Self>) {
        self.tell_arbiters();
        let revision = self.known.revision();
        let Some(book) =
            self.book.as_ref().filter(|_| !self.is_settling && revision > self.lease.settled())
        else {
            return;
        };
        self.is_settling = true;
        // Without a term of its own: this one may be overtaken while it waits for room in a mailbox.
        let obeyed = join_all(book.buckets.iter().map(|bucket| bucket.send(Obey(None))));
        let (file, users) = (self.config.data_of(self.node).join(FILE), self.known.clone());
        let written = self.on_disk(move || private::write_sealed(&file, &users.text().0));
        ctx.spawn(futures::future::join(obeyed, written).into_actor(self).map(
            move |(_, written), store, ctx| {
                store.is_settling = false;
                if let Err(error) = written {
                    return log::warn!(target: "access", "{error}; trying again");
                }
                store.lease.settle(revision);
                store.tell_all(None);
                store.acknowledge();
                store.settle(ctx);
            },
        ));
    }

    fn on_disk<T: Send + 'static, W: FnOnce() -> Result<T> + Send + 'static>(
        &self,
        work: W,
    ) -> impl Future<Output = Result<T>> + use<T, W> {
        let (tell, told) = oneshot::channel();
        self.disk.spawn_fn(move || drop(tell.send(work())));
        async {
            told.await.unwrap_or_else(|_| Err(Error::Directory("the node is stopping".into())))
        }
    }

    fn round(&mut self, ctx: &mut Context<Self>) {
        let now = (self.clock)();
        if self.lease.begin_round(now) || self.changes.is_in_doubt {
            self.consult_catalog(ctx);
        }
        self.tell_all(Some(now));
        self.settle(ctx);
        self.acknowledge();
        self.declare(ctx);
    }

    fn consult_catalog(&mut self, ctx: &mut Context<Self>) {
        let Some(book) = self.book.as_ref().filter(|_| self.is_formed && !self.is_asking_catalog)
        else {
            return;
        };
        self.is_asking_catalog = true;
        let (query, now) = (CatalogQuery::Users(self.known.revision().number), (self.clock)());
        let has_copies = book.topology.placement().replicas(self.config.catalog()).len() > 1;
        let asked = ask_catalog(book, self.config.catalog(), query);
        ctx.spawn(asked.into_actor(self).map(move |answer, store, ctx| {
            store.is_asking_catalog = false;
            let Ok(later) = answer else { return };
            store.adopt(later, ctx);
            store.lease.hear_catalog(now, has_copies);
            store.tell_arbiters();
        }));
    }

    fn is_confirmed(&self) -> bool {
        self.lease.term().at((self.clock)()) == Freshness::Confirmed
    }

    fn tell_arbiters(&self) {
        for bucket in self.book.iter().flat_map(|book| &book.buckets) {
            bucket.do_send(Obey(Some((self.users(), self.lease.term()))));
        }
    }

    fn tell_all(&self, asks: Option<Now>) {
        let news = self.lease.news(self.known.revision(), asks);
        self.config.nodes().iter().for_each(|node| self.tell(node.id, news.clone()));
    }

    fn tell(&self, node: NodeId, news: UsersNews) {
        if let Some(peer) = self.book.as_ref().and_then(|book| book.peers.get(&node)) {
            peer.do_send(Convey(Packet::Users(Box::new(news))));
        }
    }
}

impl Actor for UserStore {
    type Context = Context<Self>;
}

impl Handler<Wire> for UserStore {
    type Result = ();

    fn handle(&mut self, Wire(book): Wire, ctx: &mut Context<Self>) {
        self.book = Some(book);
        self.round_and_rest(ctx);
    }
}

impl UserStore {
    /// No interval: after a pause it would make up for lost rounds, and none of them could be answered.
    fn round_and_rest(&mut self, ctx: &mut Context<Self>) {
        self.round(ctx);
        ctx.run_later(Duration::from_millis(ROUND_MS), UserStore::round_and_rest);
    }
}

impl Handler<Formed> for UserStore {
    type Result = ();

    fn handle(&mut self, _: Formed, ctx: &mut Context<Self>) {
        self.is_formed = true;
        self.consult_catalog(ctx);
        self.declare(ctx);
    }
}

impl Handler<Linked> for UserStore {
    type Result = ();

    fn handle(&mut self, Linked(node): Linked, _: &mut Context<Self>) {
        self.tell(node, self.lease.news(self.known.revision(), Some((self.clock)())));
    }
}

impl Handler<Heard> for UserStore {
    type Result = ();

    fn handle(&mut self, Heard(node, news): Heard, ctx: &mut Context<Self>) {
        let later = news.text.as_ref().filter(|_| news.known > self.known.revision());
        self.adopt(later.and_then(|text| Users::parse(&text.0)), ctx);
        let (known, term) = (self.known.revision(), self.lease.term());
        let vouched = self.lease.vouches();
        self.lease.hear(node, &news, known, (self.clock)());
        if self.lease.vouches() && !vouched {
            self.tell_all(Some((self.clock)()));
        }
        // A node that asks may have begun to answer: no round is waited for to find that out.
        let is_asked_back = news.asks.is_some()
            && news.answers.is_none()
            && self.lease.vouches()
            && !self.is_confirmed();
        if self.lease.term() != term {
            self.tell_arbiters();
        }
        if news.asks.is_some() || news.known < known {
            let text = (news.known < known).then(|| self.known.text());
            let (answers, asks) =
                (news.asks.filter(|_| self.lease.vouches()), is_asked_back.then(self.clock));
            self.tell(node, UsersNews { answers, text, ..self.lease.news(known, asks) });
        }
        self.acknowledge();
    }
}
