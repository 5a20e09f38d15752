//! A worker thread's copy of the ACL users, and the authentication state of its clients.
//!
//! Connections that never log in, or one greedy user, could fill `maxclients` and lock out everyone
//! else. A client is therefore *expendable* if it is unauthenticated, or if it took one of the
//! [last connection slots](SharedSlots) although its user, one of several, already had many.
//!
//! Expendable clients may use half of the slots that the other clients leave free. With one thread,
//! 100 slots and 60 ordinary clients, a 21st expendable client displaces the oldest one.

use super::audit::AuditWriter;
use super::clients::{ClientEntry, Clients};
use super::login::UserAccount;
use super::setup::WorkerSetup;
use crate::actors::router::Router;
use crate::metrics::Counters;
use crate::net::credentials::random;
use crate::net::listen::network_of;
use quorate_acl::denials::{Denial, DenialLog, DenialReason, LoggedDenial};
use quorate_acl::lease::{Freshness, LEASE, LeaseDeadlines, ROUND_MS};
use quorate_acl::password::PasswordHash;
use quorate_acl::throttle::{LoginSource, LoginThrottle};
use quorate_acl::ticket::{self, TicketKey};
use quorate_acl::user::User;
use quorate_acl::users::Users;
use quorate_base::governor::SharedSlots;
use quorate_base::ids::{Millis, Now};
use quorate_base::rules::{Rule, enabled};
use quorate_cluster::link::LogRateLimiter;
use quorate_commands::argv::ArgvBuf;
use quorate_commands::audit::{AuditClass, AuditedAction};
use quorate_commands::client::Client;
use quorate_commands::settings::Settings;
use quorate_commands::{CommandError, spec};
use quorate_config::Limits;
use quorate_pubsub::TopicKind;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

/// The longest time for which a login waits in the throttle after failed attempts. It is then
/// rejected with `TRYAGAIN`.
const THROTTLED_MAX: Duration = Duration::from_secs(2);

/// The minimum interval between warnings about HTTP requests on the Redis port, in ms.
const HTTP_WARNING_MS: u64 = 60_000;

/// A worker thread's users, their lease, and its login state.
#[derive(Debug)]
pub struct Logins {
    router: Arc<Router>,
    clock: fn() -> Now,
    setup: Rc<WorkerSetup>,
    clients: Rc<Clients>,
    audit: Rc<AuditWriter>,
    limits: Cell<Limits>,
    users: RefCell<Arc<Users>>,
    term: Cell<LeaseDeadlines>,
    are_open: Cell<bool>,
    /// The time, in monotonic ms, until which a newly connected node may still confirm the users.
    /// Until then, clients wait instead of treating this node as cut off.
    grace_until: Cell<u64>,
    has_provisional: Cell<bool>,
    changed: Notify,
    /// The ids of the expendable clients. An unauthenticated one has the monotonic time in ms at
    /// which its login timeout began.
    expendable: RefCell<BTreeMap<u64, Option<u64>>>,
    /// The account of each user, by name.
    accounts: RefCell<BTreeMap<Arc<[u8]>, Rc<UserAccount>>>,
    /// Whether more than one user is enabled.
    is_shared: Cell<bool>,
    throttle: RefCell<LoginThrottle>,
    /// The key of each user's console tickets, by name. The HTTP token has the empty name.
    ticket_keys: RefCell<BTreeMap<Vec<u8>, TicketKey>>,
    denials: RefCell<DenialLog>,
    /// The value of `acllog-max-len`.
    denials_max: Cell<usize>,
    log_limiter: RefCell<LogRateLimiter>,
    /// The time of the last warning about an HTTP request on the Redis port.
    http_warned: Cell<Option<Millis>>,
    /// The number of failed logins and handshakes.
    failed: Cell<u64>,
    /// The number of denied commands.
    denied: Cell<u64>,
}

impl ClientEntry {
    /// Closes the client if its user may no longer run its blocking command, monitor, or use its
    /// subscriptions.
    pub fn review(&self) {
        let Some(user) = self.login.user().filter(|user| !user.rights().allow_everything()) else {
            return;
        };
        let (rights, topics) = (user.rights(), self.topics.borrow());
        let may_run = |args: &ArgvBuf| {
            spec::find(args.argv()).is_none_or(|spec| rights.check(spec, args.argv()).is_ok())
        };
        let may_subscribe = |kind: &TopicKind| {
            topics.names(*kind).iter().all(|name| rights.allow_topic(*kind, name))
        };
        if !may_run(&self.login.ongoing.borrow())
            || self.info.borrow().monitor && !may_run(&ArgvBuf::from_iter(["monitor"]))
            || ![TopicKind::Channel, TopicKind::Pattern, TopicKind::Shard].iter().all(may_subscribe)
        {
            self.signal.kill();
        }
    }
}

impl Logins {
    pub(super) fn new(
        router: Arc<Router>,
        setup: Rc<WorkerSetup>,
        clients: Rc<Clients>,
        audit: Rc<AuditWriter>,
    ) -> Logins {
        Logins {
            router,
            clock: setup.clock,
            clients,
            audit,
            limits: Cell::new(setup.limits),
            users: RefCell::new(setup.users.clone()),
            term: Cell::default(),
            are_open: Cell::new(setup.users.are_open()),
            grace_until: Cell::default(),
            has_provisional: Cell::default(),
            changed: Notify::new(),
            expendable: RefCell::default(),
            throttle: RefCell::default(),
            accounts: RefCell::default(),
            is_shared: Cell::new(has_several(&setup.users)),
            ticket_keys: RefCell::default(),
            denials: RefCell::default(),
            denials_max: Cell::default(),
            log_limiter: RefCell::default(),
            http_warned: Cell::default(),
            failed: Cell::default(),
            denied: Cell::default(),
            setup,
        }
    }

    pub(super) fn configure(&self, settings: &Settings, limits: Limits) {
        self.limits.set(limits);
        self.denials_max.set(settings.size("acllog-max-len"));
    }

    /// Adds the failed logins and the denied commands to `counters`.
    pub(super) fn add_counts(&self, counters: &mut Counters) {
        counters.logins_failed += self.failed.get();
        counters.denied += self.denied.get();
    }

    /// Removes a client that has disconnected.
    pub(super) fn forget(&self, client: u64) {
        self.expendable.borrow_mut().remove(&client);
    }

    /// Returns the current users.
    pub fn users(&self) -> Arc<Users> {
        self.users.borrow().clone()
    }

    /// Returns a console ticket for a user, or for the HTTP token if `name` is empty.
    pub fn issue_ticket(&self, name: &[u8]) -> Option<Vec<u8>> {
        let (fresh, mut keys) = (TicketKey::new(&random().ok()?), self.ticket_keys.borrow_mut());
        let key = keys.entry(name.to_vec()).or_insert(fresh);
        Some(key.issue(name, &self.ticket_context(name), (self.clock)().mono))
    }

    /// Returns whether this thread has issued the ticket, and it is still valid.
    pub fn accepts_ticket(&self, ticket: &[u8]) -> bool {
        let (name, keys) = (ticket::user_of(ticket), self.ticket_keys.borrow());
        let context = self.ticket_context(name);
        keys.get(name).is_some_and(|key| key.accepts(ticket, &context, (self.clock)().mono))
    }

    /// Returns the token's hash for its tickets, so that they end when the token is replaced.
    fn ticket_context(&self, name: &[u8]) -> Vec<u8> {
        let token = self.setup.credentials.borrow().token.filter(|_| name.is_empty());
        token.map(|token| token.hex().into()).unwrap_or_default()
    }

    /// Returns whether this copy of the users is known to include every acknowledged change.
    #[inline]
    pub fn are_users_confirmed(&self) -> bool {
        !self.router.has_peers() || self.freshness() == Freshness::Confirmed
    }

    /// Like [`Logins::are_users_confirmed`], for a node with peers that has just read its clock.
    #[inline]
    pub fn are_users_confirmed_at(&self, now: Now) -> bool {
        self.freshness_at(now) == Freshness::Confirmed
    }

    fn freshness(&self) -> Freshness {
        self.freshness_at((self.clock)())
    }

    #[inline]
    fn freshness_at(&self, now: Now) -> Freshness {
        match self.term.get().at(now) {
            _ if !enabled(Rule::UnconfirmedUsersAreDistrusted) => Freshness::Confirmed,
            Freshness::CutOff if now.mono < self.grace_until.get() => Freshness::Unknown,
            freshness => freshness,
        }
    }

    /// Waits until the users are confirmed or an attempt to confirm them has failed. Returns true
    /// if they are unconfirmed and restrict access.
    pub async fn await_users(&self) -> bool {
        if !self
            .await_freshness(Duration::from_millis(2 * ROUND_MS), |now| now != Freshness::Unknown)
            .await
        {
            // The user store's thread is busy. Treat that as a failed attempt.
            let tried_until = (self.clock)().plus(LEASE.ms);
            self.term.set(LeaseDeadlines { tried_until, ..self.term.get() });
        }
        !self.are_open.get() && !self.are_users_confirmed()
    }

    /// Waits until the users are confirmed, for at most the failover timeout. Returns whether they
    /// are.
    pub async fn await_confirmed_users(&self) -> bool {
        self.await_freshness(self.limits.get().failover_wait, |now| now == Freshness::Confirmed)
            .await
    }

    async fn await_freshness(&self, max_wait: Duration, is_enough: fn(Freshness) -> bool) -> bool {
        let until = Instant::now() + max_wait;
        while !is_enough(self.freshness()) {
            if timeout_at(until, self.changed.notified()).await.is_err() {
                return false;
            }
        }
        true
    }

    /// Gives a newly connected node one gossip round to confirm or update unconfirmed users.
    /// Meanwhile, clients wait instead of treating this node as cut off.
    pub(super) fn extend_grace(&self) {
        if self.freshness() != Freshness::Confirmed {
            self.grace_until.set((self.clock)().mono + ROUND_MS);
        }
    }

    /// Installs the users and their lease, and closes the clients that are no longer permitted.
    pub fn set_users(&self, users: &Arc<Users>, term: LeaseDeadlines) {
        self.term.set(term);
        let earlier = self.users.replace(users.clone());
        if !Arc::ptr_eq(&earlier, users) {
            self.are_open.set(users.are_open());
            self.is_shared.set(has_several(users));
            self.accounts.borrow_mut().retain(|name, _| users.get(name).is_some());
            self.ticket_keys.borrow_mut().retain(|name, _| {
                users.get(name) == earlier.get(name) && !users.has_replaced(name, &earlier)
            });
            self.clients.for_each(|entry| apply_users(entry, users, &earlier));
        }
        if self.are_users_confirmed() && self.has_provisional.take() {
            self.clients.for_each(|entry| entry.login.provisional.set(None));
        }
        self.changed.notify_waiters();
    }

    /// Checks a password, subject to the login throttle.
    ///
    /// # Errors
    /// The error text for the client.
    pub async fn authenticate(
        &self,
        client: &Client,
        name: &[u8],
        password: PasswordHash,
    ) -> Result<Arc<User>, CommandError> {
        let check = || self.users().authenticate(name, Some(password)).cloned();
        if let Some(user) = self.attempt(client, name, check).await? {
            return Ok(user);
        }
        let users = self.users();
        // Do not log an unknown user name: it may be a password in the wrong position.
        let shown =
            users.get(name).map_or(&b"an unknown user"[..], |user| user.name()).escape_ascii();
        self.refuse(format!("failed login as {shown} from {}", client.address));
        let denial = Denial::new(DenialReason::Auth, b"AUTH");
        self.log_denial(denial.clone(), "toplevel", name, client);
        Err(denial.error(name).into())
    }

    /// Waits for the login throttle, runs `check`, and records a failure if it returns `None`.
    ///
    /// # Errors
    /// The error text for a client that was throttled for too long.
    pub async fn attempt<T>(
        &self,
        client: &Client,
        name: &[u8],
        check: impl FnOnce() -> Option<T>,
    ) -> Result<Option<T>, CommandError> {
        let (source, begun) = (LoginSource::new(network_of(&client.address), name), Instant::now());
        let delay = || self.throttle.borrow().delay(source, (self.clock)().mono);
        let audit = || {
            let user = self.users().get(name).map(|_| name);
            let action = AuditedAction::new("auth".into(), b"");
            self.audit.refuse(AuditClass::Login, (user, client), action);
        };
        while let ms @ 1.. = delay() {
            if begun.elapsed() >= THROTTLED_MAX {
                audit();
                return Err("TRYAGAIN too many logins from this address have failed".into());
            }
            sleep(Duration::from_millis(ms)).await;
        }
        let found = check();
        if found.is_none() {
            self.throttle.borrow_mut().fail(source, (self.clock)().mono);
            audit();
        }
        Ok(found)
    }

    /// Counts a failed login or handshake, and logs it subject to a rate limit.
    pub fn refuse(&self, message: String) {
        self.failed.set(self.failed.get() + 1);
        if let Some(line) = self.log_limiter.borrow_mut().filter(message, (self.clock)().mono) {
            log::warn!(target: "access", "{line}");
        }
    }

    /// Sets a client's user, and the password that it used, if any. Without a user, the client is
    /// unauthenticated. Closes the oldest expendable client if there are too many.
    pub fn log_in(
        &self,
        entry: &ClientEntry,
        user: Option<Arc<User>>,
        password: Option<PasswordHash>,
    ) {
        let (id, mut expendable) = (entry.info.borrow().id, self.expendable.borrow_mut());
        let is_provisional = user.is_some() && !self.are_users_confirmed();
        self.has_provisional.set(self.has_provisional.get() || is_provisional);
        entry.login.provisional.set(is_provisional.then_some(password));
        entry.login.has_changed.set(true);
        let is_authenticated = user.is_some();
        entry.login.account.replace(
            user.as_ref()
                .map(|user| {
                    self.accounts.borrow_mut().entry(user.name().clone()).or_default().clone()
                })
                .unwrap_or_default(),
        );
        entry.login.user.replace(user);
        let [used, max] = [&self.setup.connected, &self.setup.clients_max]
            .map(|count| count.load(Ordering::Relaxed));
        let slots = SharedSlots { used: used.min(max), max, threads: self.router.buckets.len() };
        let connections = || Rc::strong_count(&entry.login.account.borrow()) - 1;
        if !is_authenticated {
            expendable.entry(id).or_default().get_or_insert((self.clock)().mono);
        } else if !self.is_shared.get() || slots.admit(connections) {
            expendable.remove(&id);
        } else {
            expendable.insert(id, None);
        }
        if expendable.len() > ((max - slots.used) / slots.threads).max(1)
            && let Some((oldest, since)) = expendable.pop_first()
        {
            self.close(oldest);
            self.refuse(
                match since {
                    Some(_) => "too many unauthenticated clients: closing the oldest",
                    None => "one user has most of maxclients: closing one of its clients",
                }
                .into(),
            );
        }
    }

    fn close(&self, client: u64) {
        self.clients.get(client).into_iter().for_each(|entry| entry.signal.kill());
    }

    /// Counts a denied command and records it for `ACL LOG` and the audit log.
    pub fn deny(&self, denial: Denial, context: &'static str, client: &Client) {
        self.denied.set(self.denied.get() + 1);
        // The name of a key or a channel can be a secret, such as a session's token.
        let command = client.last.map(spec::full_name).unwrap_or_default();
        let action = match denial.reason {
            DenialReason::Command => {
                AuditedAction::new(String::from_utf8_lossy(&denial.object).into(), b"")
            }
            DenialReason::Channel => AuditedAction::new(command, b"a channel"),
            _ => AuditedAction::new(command, b"a key"),
        };
        self.audit.refuse(AuditClass::Permission, (Some(client.user_name()), client), action);
        self.log_denial(denial, context, client.user_name(), client);
    }

    fn log_denial(&self, denial: Denial, context: &'static str, user: &[u8], client: &Client) {
        let now = self.setup.steady();
        let entry = LoggedDenial::new(
            denial,
            context,
            user,
            &client.info().describe(now, spec::full_name),
            now,
        );
        self.denials.borrow_mut().push(entry, self.denials_max.get());
    }

    /// Returns this thread's `ACL LOG` entries, and clears them if `reset` is set.
    pub fn denials(&self, reset: bool) -> DenialLog {
        if reset { self.denials.take() } else { self.denials.borrow().clone() }
    }

    /// Logs a rate-limited warning that a client has sent an HTTP request to the Redis port.
    pub fn warn_of_http(&self, client: &Client) {
        let now = self.setup.steady();
        let warned = self.http_warned.get();
        if warned.is_none_or(|then| now.0.abs_diff(then.0) >= HTTP_WARNING_MS) {
            self.http_warned.set(Some(now));
            log::warn!(
                target: "session",
                "closing client {} at {}: it sent an HTTP request, possibly a cross-protocol \
                 attack from a web page",
                client.id, client.address
            );
        }
    }

    /// Closes the clients whose time to log in had ended by the monotonic time `cutoff`.
    pub(super) fn expire(&self, cutoff: u64) {
        let max_wait = self.limits.get().login.as_millis() as u64;
        self.throttle.borrow_mut().expire(cutoff);
        self.expendable
            .borrow()
            .iter()
            .filter(|(_, since)| since.is_some_and(|since| cutoff >= since + max_wait))
            .for_each(|(id, _)| self.close(*id));
    }
}

fn has_several(users: &Users) -> bool {
    users.all().values().filter(|user| user.is_on()).count() > 1
}

/// Applies a new revision of the users to a client, and closes the client if it has lost access.
fn apply_users(entry: &ClientEntry, users: &Users, earlier: &Users) {
    let Some(before) = entry.login.user() else { return };
    let password = entry.login.provisional.get();
    let after = users
        .get(before.name())
        .filter(|user| !users.has_replaced(user.name(), earlier))
        .filter(|user| password.is_none_or(|password| user.accepts(password)));
    entry.login.user.replace(after.cloned());
    entry.login.has_changed.set(true);
    match after {
        None => entry.signal.kill(),
        Some(after) if after.restrictions() != before.restrictions() => entry.review(),
        Some(_) => {}
    }
}
