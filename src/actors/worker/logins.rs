//! A worker thread's copy of the users, and the authentication state of its clients.
//!
//! Unauthenticated clients have a short timeout and may use half of the free connection slots.
//! Beyond that, the oldest one is closed. They therefore cannot lock out a client that has valid
//! credentials.

use super::{ClientEntry, WorkerState};
use crate::net::listen::network_of;
use quorate_acl::denials::{Denial, DenialLog, DenialReason, LoggedDenial};
use quorate_acl::lease::{Freshness, LEASE_MS, LeaseDeadlines, ROUND_MS};
use quorate_acl::password::PasswordHash;
use quorate_acl::throttle::{LoginSource, LoginThrottle};
use quorate_acl::user::User;
use quorate_acl::users::Users;
use quorate_cluster::link::LogRateLimiter;
use quorate_commands::argv::ArgvBuf;
use quorate_commands::client::Client;
use quorate_commands::spec;
use quorate_pubsub::TopicKind;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

/// The longest time for which a login waits in the throttle after failed attempts. It is then
/// rejected with `TRYAGAIN`.
const THROTTLED_MAX: Duration = Duration::from_secs(2);

/// A worker thread's users, their lease, and its login state.
#[derive(Debug, Default)]
pub(super) struct Logins {
    users: RefCell<Arc<Users>>,
    term: Cell<LeaseDeadlines>,
    are_open: Cell<bool>,
    /// The time, in monotonic ms, until which a newly connected node may still confirm the users.
    /// Until then, clients wait instead of treating this node as cut off.
    grace_until: Cell<u64>,
    has_provisional: Cell<bool>,
    changed: Notify,
    /// For each unauthenticated client id, the monotonic time in ms since which it has been
    /// unauthenticated, for the login timeout.
    pub(super) unauthenticated: RefCell<BTreeMap<u64, u64>>,
    throttle: RefCell<LoginThrottle>,
    denials: RefCell<DenialLog>,
    log_limiter: RefCell<LogRateLimiter>,
}

/// A client's authentication state.
#[derive(Debug, Default)]
pub struct Login {
    /// `None` if the client is unauthenticated.
    user: RefCell<Option<Arc<User>>>,
    /// Whether the Session must reload its user.
    pub has_changed: Cell<bool>,
    /// Set if the client logged in while the users were unconfirmed; holds its password, if any.
    /// Later revisions of the users must accept that password too.
    provisional: Cell<Option<Option<PasswordHash>>>,
    /// The blocking command in progress, if any, which is rechecked when the user's rules change.
    pub ongoing: RefCell<ArgvBuf>,
}

impl Login {
    /// Returns the client's user with its current rules.
    pub fn user(&self) -> Option<Arc<User>> {
        self.user.borrow().clone()
    }
}

impl Logins {
    pub(super) fn new(users: Arc<Users>) -> Logins {
        Logins {
            are_open: Cell::new(users.are_open()),
            users: RefCell::new(users),
            ..Logins::default()
        }
    }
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

impl WorkerState {
    /// Returns the current users.
    pub fn users(&self) -> Arc<Users> {
        self.logins.users.borrow().clone()
    }

    /// Returns whether this copy of the users is known to include every acknowledged change.
    #[inline]
    pub fn are_users_confirmed(&self) -> bool {
        self.router.peers.is_empty() || self.freshness() == Freshness::Confirmed
    }

    fn freshness(&self) -> Freshness {
        let now = (self.setup.clock)();
        match self.logins.term.get().at(now) {
            Freshness::CutOff if now.mono < self.logins.grace_until.get() => Freshness::Unknown,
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
            let tried_until = (self.setup.clock)().plus(LEASE_MS);
            self.logins.term.set(LeaseDeadlines { tried_until, ..self.logins.term.get() });
        }
        !self.logins.are_open.get() && !self.are_users_confirmed()
    }

    /// Waits until the users are confirmed, for at most the failover timeout. Returns whether they
    /// are.
    pub async fn await_confirmed_users(&self) -> bool {
        self.await_freshness(self.limits().failover_wait, |now| now == Freshness::Confirmed).await
    }

    async fn await_freshness(&self, max_wait: Duration, is_enough: fn(Freshness) -> bool) -> bool {
        let until = Instant::now() + max_wait;
        while !is_enough(self.freshness()) {
            if timeout_at(until, self.logins.changed.notified()).await.is_err() {
                return false;
            }
        }
        true
    }

    /// Gives a newly connected node one gossip round to confirm or update unconfirmed users.
    /// Meanwhile, clients wait instead of treating this node as cut off.
    pub fn extend_users_grace(&self) {
        if self.freshness() != Freshness::Confirmed {
            self.logins.grace_until.set((self.setup.clock)().mono + ROUND_MS);
        }
    }

    /// Installs the users and their lease, and closes the clients that are no longer permitted.
    pub fn set_users(&self, users: &Arc<Users>, term: LeaseDeadlines) {
        let (logins, entries) = (&self.logins, self.clients.entries.borrow());
        logins.term.set(term);
        let earlier = logins.users.replace(users.clone());
        if !Arc::ptr_eq(&earlier, users) {
            logins.are_open.set(users.are_open());
            entries.values().for_each(|entry| apply_users(entry, users, &earlier));
        }
        if self.are_users_confirmed() && logins.has_provisional.take() {
            entries.values().for_each(|entry| entry.login.provisional.set(None));
        }
        logins.changed.notify_waiters();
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
    ) -> Result<Arc<User>, String> {
        let check = || self.users().authenticate(name, Some(password)).cloned();
        if let Some(user) = self.attempt(client, name, check).await? {
            return Ok(user);
        }
        let users = self.users();
        // Do not log an unknown user name: it may be a password in the wrong position.
        let shown =
            users.get(name).map_or(&b"an unknown user"[..], |user| user.name()).escape_ascii();
        self.refuse_login(format!("failed login as {shown} from {}", client.address));
        let denial = Denial::new(DenialReason::Auth, b"AUTH");
        self.log_denial(denial.clone(), "toplevel", name, client);
        Err(denial.error(name))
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
    ) -> Result<Option<T>, String> {
        let (source, begun) = (LoginSource::new(network_of(&client.address), name), Instant::now());
        let delay = || self.logins.throttle.borrow().delay(source, (self.setup.clock)().mono);
        while let ms @ 1.. = delay() {
            if begun.elapsed() >= THROTTLED_MAX {
                return Err("TRYAGAIN too many logins from this address have failed".into());
            }
            sleep(Duration::from_millis(ms)).await;
        }
        let found = check();
        if found.is_none() {
            self.logins.throttle.borrow_mut().fail(source, (self.setup.clock)().mono);
        }
        Ok(found)
    }

    /// Counts a failed login or handshake, and logs it subject to a rate limit.
    pub fn refuse_login(&self, message: String) {
        self.counters.borrow_mut().logins_failed += 1;
        if let Some(line) =
            self.logins.log_limiter.borrow_mut().filter(message, (self.setup.clock)().mono)
        {
            log::warn!(target: "access", "{line}");
        }
    }

    /// Sets a client's user, and the password that it used, if any. Without a user, the client is
    /// unauthenticated. Closes the oldest unauthenticated client if there are too many.
    pub fn log_in(
        &self,
        entry: &ClientEntry,
        user: Option<Arc<User>>,
        password: Option<PasswordHash>,
    ) {
        let (id, mut unauthenticated) =
            (entry.info.borrow().id, self.logins.unauthenticated.borrow_mut());
        let is_provisional = user.is_some() && !self.are_users_confirmed();
        self.logins.has_provisional.set(self.logins.has_provisional.get() || is_provisional);
        entry.login.provisional.set(is_provisional.then_some(password));
        entry.login.has_changed.set(true);
        match user {
            Some(_) => drop(unauthenticated.remove(&id)),
            None => drop(unauthenticated.entry(id).or_insert((self.setup.clock)().mono)),
        }
        entry.login.user.replace(user);
        // Unauthenticated clients may use half of the slots that authenticated clients leave free.
        let free = self
            .setup
            .clients_max
            .load(Ordering::Relaxed)
            .saturating_sub(self.setup.connected.load(Ordering::Relaxed));
        if unauthenticated.len() > (free / self.router.buckets.len()).max(1)
            && let Some((oldest, _)) = unauthenticated.pop_first()
        {
            self.close(oldest);
            self.refuse_login("too many unauthenticated clients: closing the oldest".into());
        }
    }

    fn close(&self, client: u64) {
        self.clients
            .entries
            .borrow()
            .get(&client)
            .into_iter()
            .for_each(|entry| entry.signal.kill());
    }

    /// Counts a denied command and records it for `ACL LOG`.
    pub fn deny(&self, denial: Denial, context: &'static str, client: &Client) {
        self.counters.borrow_mut().denied += 1;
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
        self.logins.denials.borrow_mut().push(entry, self.stats().settings.size("acllog-max-len"));
    }

    /// Returns this thread's `ACL LOG` entries, and clears them if `reset` is set.
    pub fn denials(&self, reset: bool) -> DenialLog {
        if reset { self.logins.denials.take() } else { self.logins.denials.borrow().clone() }
    }

    pub(super) fn expire_logins(&self) {
        let (now, max_wait) = ((self.setup.clock)().mono, self.limits().login.as_millis() as u64);
        self.logins.throttle.borrow_mut().expire(now);
        let unauthenticated = self.logins.unauthenticated.borrow();
        unauthenticated
            .iter()
            .filter(|(_, since)| now >= **since + max_wait)
            .for_each(|(id, _)| self.close(*id));
    }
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
