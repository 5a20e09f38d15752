//! The registry of a worker thread's clients: their `CLIENT LIST` data, and the signals that close
//! their Sessions.

pub(super) mod client_memory;
pub(super) mod output;

use self::output::OutputBuffer;
use super::login::{Login, UserAccount};
use super::waker::BlockedWaker;
use quorate_acl::user::User;
use quorate_base::ids::{Millis, TableSet};
use quorate_cluster::presence::Period;
use quorate_cluster::slots::SlotMap;
use quorate_commands::client::{Client, ClientInfo};
use quorate_commands::node_query::ClientFilter;
use quorate_pubsub::Subscriptions;
use quorate_sys::process::send_queue_bytes;
use std::cell::{Cell, OnceCell, RefCell};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};

/// The time in ms after which a client that delays a change of the tables is named in the log.
const MARKED_WARNING_MS: u64 = 5_000;

/// A worker thread's clients, by id.
#[derive(Debug, Default)]
pub struct Clients {
    entries: RefCell<BTreeMap<u64, Rc<ClientEntry>>>,
    /// Whether the node is shutting down, so that all Sessions must close.
    draining: Cell<bool>,
    /// The connections of the clients that sent `SHUTDOWN`, which stay open until the process
    /// exits.
    kept_open: RefCell<Vec<Rc<OutputBuffer>>>,
    /// The token of the HTTP requests since the last [`Clients::mark_requests`], and the earlier
    /// tokens that may still be held.
    token: RefCell<Rc<()>>,
    earlier_tokens: RefCell<Vec<Weak<()>>>,
    /// The time at which a client with a marked request is named in the log.
    warn_at: Cell<Option<Millis>>,
}

/// A client's entry in the registry.
#[derive(Debug)]
pub struct ClientEntry {
    /// The data for `CLIENT LIST`.
    pub info: RefCell<ClientInfo>,
    /// The earliest period in which the client may have connected.
    pub connected_in: Period,
    /// The client's authentication state.
    pub login: Login,
    /// The client's subscriptions.
    pub topics: RefCell<Subscriptions>,
    /// The time since which the client has had pending output and has read none of it.
    pub unread_since: Cell<Option<Millis>>,
    /// The length of the socket's send queue when it was last sampled.
    send_queue: Cell<Option<i32>>,
    /// Whether the Session is waiting for a request, as opposed to executing one. Only a waiting
    /// Session is subject to the idle timeout.
    pub awaits_request: Cell<bool>,
    /// The time at which the client was first found idle. The Session clears this after each read.
    /// It does not record the time itself, because its cached clock is stale after a stall.
    pub idle_since: Cell<Option<Millis>>,
    /// Whether the Session is still executing a request that [`Clients::mark_requests`] has found.
    pub is_marked: Cell<bool>,
    /// See [`ClientEntry::set_parked`].
    is_parked: Cell<bool>,
    /// Raised when the Session must close.
    pub signal: Signal,
    /// Wakes the Session while the client is blocked.
    pub waker: BlockedWaker,
    /// The output buffer, through which other tasks push messages to the client.
    pub output: RefCell<Weak<OutputBuffer>>,
    /// The bytes that the client holds outside its output buffer.
    pub charge: Cell<usize>,
    /// The account of the client's user, once the client has been disconnected to free memory.
    pub(super) evicted: OnceCell<Rc<UserAccount>>,
}

/// A signal that closes a Session, gracefully or at once.
#[derive(Debug, Default)]
pub struct Signal {
    raised: Cell<bool>,
    killed: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

impl ClientEntry {
    fn current_info(&self) -> ClientInfo {
        let mut info = self.info.borrow().clone();
        if let Some(output) = self.output.borrow().upgrade() {
            info.usage.output_bytes = output.unsent() + output.waiting();
            info.usage.sent = output.sent();
        }
        info
    }
}

impl Clients {
    /// Returns the entries of all clients.
    pub(super) fn all(&self) -> Vec<Rc<ClientEntry>> {
        self.entries.borrow().values().cloned().collect()
    }

    /// Returns the number of clients.
    pub(super) fn count(&self) -> usize {
        self.entries.borrow().len()
    }

    /// Returns the sum of an `amount` over the clients that have the same user as `entry`.
    pub fn sum_of_user(
        &self,
        entry: &ClientEntry,
        amount: impl Fn(&ClientEntry) -> usize,
    ) -> usize {
        let own = entry.login.user();
        let is_own = |other: &&Rc<ClientEntry>| {
            other.login.user.borrow().as_deref().map(User::name) == own.as_deref().map(User::name)
        };
        self.entries.borrow().values().filter(is_own).map(|entry| amount(entry)).sum()
    }

    /// Returns the `CLIENT LIST` data of the clients that have not been killed.
    pub(super) fn list(&self) -> Vec<ClientInfo> {
        let clients = self.entries.borrow();
        let live = clients.values().filter(|entry| !entry.signal.is_killed());
        live.map(|entry| entry.current_info()).collect()
    }

    /// Returns the data of the `count` clients that were active most recently, in any order.
    pub(super) fn most_active(&self, count: usize) -> Vec<ClientInfo> {
        let clients = self.entries.borrow();
        let live = clients.values().filter(|entry| !entry.signal.is_killed());
        let mut live: Vec<_> = live.map(|entry| (entry.info.borrow().active_at, entry)).collect();
        if live.len() > count {
            live.select_nth_unstable_by_key(count, |(active_at, _)| Reverse(*active_at));
        }
        live.iter().take(count).map(|(_, entry)| entry.current_info()).collect()
    }

    /// Returns the data of up to `count` clients that have reported this library.
    pub(super) fn using(&self, library: &str, count: usize) -> Vec<ClientInfo> {
        let clients = self.entries.borrow();
        let found = clients.values().filter(|entry| *entry.info.borrow().lib_name == *library);
        found.take(count).map(|entry| entry.current_info()).collect()
    }

    /// Kills the selected clients and returns their number.
    pub(super) fn kill(&self, selection: &ClientFilter) -> u64 {
        // Do not count clients that were already killed but whose Sessions have not exited yet.
        let clients = self.entries.borrow();
        let live = clients.values().filter(|entry| !entry.signal.is_killed());
        let is_selected = live.filter(|entry| selection.matches(&entry.info.borrow()));
        is_selected.map(|entry| entry.signal.kill()).count() as u64
    }

    /// Closes the clients that, at the time `cutoff`, had been idle for `idle` ms or had left
    /// replies unread for more than `unread` ms. An `idle` of 0 disables the idle timeout, which
    /// never applies to monitors and subscribers. For a client that has become idle, or has read
    /// some replies, the timeout starts `now`.
    pub(super) fn close_timed_out(&self, now: Millis, cutoff: Millis, idle: u64, unread: u64) {
        let since = |then: Millis| cutoff.0.saturating_sub(then.0);
        for entry in self.entries.borrow().values() {
            let info = entry.info.borrow();
            // A socket becomes writable only after a third of its buffer has drained, which takes
            // a slow reader seconds. Its send queue shrinks sooner.
            if entry.unread_since.get().is_some() {
                let queued = send_queue_bytes(info.usage.descriptor);
                if entry.send_queue.replace(queued) > queued {
                    entry.unread_since.set(Some(now));
                }
            }
            let is_idle = entry.awaits_request.get()
                && entry.unread_since.get().is_none()
                && !info.monitor
                && !info.topics.any();
            entry.idle_since.set(is_idle.then(|| entry.idle_since.get().unwrap_or(now)));
            if entry.unread_since.get().is_some_and(|then| since(then) > unread) {
                log::warn!(
                    target: "session",
                    "closing client {} at {}: it has left replies unread for {} ms",
                    info.id, info.address, unread
                );
                entry.signal.kill();
            } else if idle > 0 && entry.idle_since.get().is_some_and(|then| since(then) >= idle) {
                log::debug!(target: "session", "closing client {}: idle timeout", info.id);
                entry.signal.kill();
            }
        }
    }

    /// Adds a client, and returns its entry.
    pub(super) fn add(&self, client: &Client, connected_in: Period) -> Rc<ClientEntry> {
        let entry = Rc::new(ClientEntry {
            info: RefCell::new(client.info()),
            connected_in,
            login: Login::default(),
            topics: RefCell::default(),
            unread_since: Cell::new(None),
            send_queue: Cell::new(None),
            awaits_request: Cell::new(false),
            idle_since: Cell::new(None),
            is_marked: Cell::new(false),
            is_parked: Cell::new(false),
            signal: Signal::default(),
            waker: BlockedWaker::default(),
            output: RefCell::default(),
            charge: Cell::new(0),
            evicted: OnceCell::new(),
        });
        if self.draining.get() {
            entry.signal.raise();
        }
        self.entries.borrow_mut().insert(client.id, entry.clone());
        entry
    }

    /// Removes a client whose Session has ended.
    pub(super) fn remove(&self, client: u64) {
        self.entries.borrow_mut().remove(&client);
    }

    /// Returns the entry of a client of this thread.
    pub(super) fn get(&self, client: u64) -> Option<Rc<ClientEntry>> {
        self.entries.borrow().get(&client).cloned()
    }

    /// Calls `visit` for each client, in order of id.
    pub(super) fn for_each(&self, mut visit: impl FnMut(&ClientEntry)) {
        self.entries.borrow().values().for_each(|entry| visit(entry));
    }

    /// Returns the output buffer of a client of this thread.
    pub(super) fn output_of(&self, client: u64) -> Option<Rc<OutputBuffer>> {
        self.entries.borrow().get(&client)?.output.borrow().upgrade()
    }

    /// Keeps a connection open after its Session has ended, until the process exits.
    pub fn keep_open(&self, output: Rc<OutputBuffer>) {
        self.kept_open.borrow_mut().push(output);
    }

    /// Returns whether the Sessions are being drained for shutdown.
    pub fn is_draining(&self) -> bool {
        self.draining.get()
    }

    /// Closes the Sessions that depend on other nodes, after they have replied to the requests that
    /// they have read. These are subscribers and the clients of strong tables, replicated or not.
    /// Other cluster-mode clients stay, because they reach each leader directly.
    pub fn close_dependent(&self, slot_map: &SlotMap) {
        for entry in self.entries.borrow().values() {
            let info = entry.info.borrow();
            let is_strong = !slot_map.is_eventual(info.table);
            if info.topics.any() || is_strong && !info.is_cluster_mode {
                entry.signal.raise();
            }
        }
    }

    /// Returns a token, which a request without a Session must hold until it has finished.
    pub fn request_token(&self) -> Rc<()> {
        self.token.borrow().clone()
    }

    /// Marks the requests in progress. They may have been routed before a table was closed.
    pub(super) fn mark_requests(&self, now: Millis) {
        self.warn_at.set(Some(Millis(now.0 + MARKED_WARNING_MS)));
        self.for_each(|entry| {
            entry.is_marked.set(!entry.awaits_request.get() && !entry.is_parked.get());
        });
        self.earlier_tokens.borrow_mut().push(Rc::downgrade(&self.token.take()));
    }

    /// Returns whether all marked requests have finished. A client that is blocked on a `closed`
    /// table is disconnected, because it would wait on the table's old partitions.
    pub fn have_finished_earlier_requests(&self, closed: TableSet, now: Millis) -> bool {
        let mut tokens = self.earlier_tokens.borrow_mut();
        tokens.retain(|token| token.strong_count() > 0);
        let mut are_finished = tokens.is_empty();
        for entry in self.entries.borrow().values().filter(|entry| entry.is_marked.get()) {
            match (entry.waker.is_set(), closed.contains(entry.info.borrow().table)) {
                (true, false) => continue,
                (true, true) => entry.signal.kill(),
                (false, _) if closed.is_empty() || self.warn_at.get().is_none_or(|at| now < at) => {
                }
                (false, _) => {
                    self.warn_at.set(None);
                    let ClientInfo { id, address, .. } = &*entry.info.borrow();
                    log::warn!(
                        target: "session",
                        "client {id} at {address} delays the change of the tables with unfinished \
                         requests; `CLIENT KILL ID {id}` disconnects it"
                    );
                }
            }
            are_finished = false;
        }
        are_finished || closed.is_empty()
    }

    /// Makes every Session close after it has replied to the requests that it has read.
    pub(super) fn drain(&self) {
        self.draining.set(true);
        self.close_all();
    }

    /// Makes the current Sessions close after they have replied to the requests that they have
    /// read.
    pub fn close_all(&self) {
        self.for_each(|entry| entry.signal.raise());
    }
}

impl ClientEntry {
    /// Records whether the Session is in a long wait with no routed request: for its TLS handshake,
    /// the feed of `MONITOR`, the end of a `CLIENT PAUSE`, or the delivery of its last replies. A
    /// change of the tables does not wait for such a Session.
    pub fn set_parked(&self, is_parked: bool) {
        self.is_parked.set(is_parked);
        self.is_marked.set(false);
    }
}

impl Signal {
    /// Closes the Session after it has replied to the requests that it has read. This cannot be
    /// undone.
    pub fn raise(&self) {
        self.raised.set(true);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Closes the Session immediately, even in the middle of a command.
    pub fn kill(&self) {
        self.killed.set(true);
        self.raise();
    }

    /// Returns whether the Session must close.
    pub fn is_raised(&self) -> bool {
        self.raised.get()
    }

    /// Returns whether the Session must close immediately.
    #[inline]
    pub fn is_killed(&self) -> bool {
        self.killed.get()
    }

    /// Returns whether the signal is raised. If not, registers `context` to be woken when it is.
    #[inline]
    pub fn poll(&self, context: &Context<'_>) -> bool {
        if self.raised.get() {
            return true;
        }
        self.wake_on_raise(context);
        false
    }

    /// Returns whether the Session was killed. If not, registers `context` to be woken by the
    /// signal.
    #[inline]
    pub fn poll_kill(&self, context: &Context<'_>) -> bool {
        if self.killed.get() {
            return true;
        }
        self.wake_on_raise(context);
        false
    }

    /// Waits until the Session is killed.
    pub async fn wait_for_kill(&self) {
        std::future::poll_fn(
            |context| if self.poll_kill(context) { Poll::Ready(()) } else { Poll::Pending },
        )
        .await
    }

    fn wake_on_raise(&self, context: &Context<'_>) {
        let mut waker = self.waker.borrow_mut();
        if !waker.as_ref().is_some_and(|known| known.will_wake(context.waker())) {
            *waker = Some(context.waker().clone());
        }
    }
}
