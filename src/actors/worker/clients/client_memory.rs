//! The memory that a thread's clients hold, and the choice of the clients to disconnect.
//!
//! A connection is charged for its buffers, its `MULTI` queue, its watches and its subscriptions.
//! If the node's clients exceed their limit, each thread above its equal part of that limit
//! disconnects clients. It picks the user with the most memory, and closes that user's largest
//! connections first. Output weighs more the longer it stays unread. All unauthenticated clients
//! count as one user.
//!
//! For example, 3,000 connections of one user hold 20 KiB each, and another user is sending a value
//! of 1 MiB. That request is the largest, but the first user loses connections.

use super::{ClientEntry, Clients};
use crate::actors::worker::backlog::HeldBytes;
use crate::actors::worker::setup::WorkerSetup;
use quorate_base::governor::victims;
use quorate_base::meter;
use quorate_sys::process::{queued_bytes, reset_on_close};
use std::cell::Cell;
use std::os::fd::RawFd;
use std::rc::{Rc, Weak};
use std::sync::atomic::Ordering::Relaxed;

/// The change in bytes after which a thread updates the node's total and checks the limit.
const STEP_BYTES: usize = 32 << 10;

/// A thread that disconnects clients frees 1/n more than it must, because the search visits all of
/// them.
const MARGIN_PART: usize = 8;

/// While memory is short, a user starts no large request while its disconnected clients still hold
/// 1/n of the node.
const LEAVING_PART: usize = 16;

/// The account of a worker thread's clients.
#[derive(Debug)]
pub struct ClientMemory {
    setup: Rc<WorkerSetup>,
    clients: Weak<Clients>,
    threads: usize,
    pub(crate) held: HeldBytes,
    /// The value of `held` that the node's total includes.
    published: Cell<usize>,
    /// The value of `maxmemory-clients`, or 0.
    pub(crate) configured: Cell<usize>,
    /// The bytes of the disconnected clients whose Sessions have not ended yet.
    leaving: Cell<usize>,
    /// The last sample of the node's socket buffers, in bytes.
    sockets: Cell<usize>,
}

impl ClientMemory {
    /// Creates the account for one of the node's worker `threads`.
    pub(crate) fn new(
        setup: Rc<WorkerSetup>,
        clients: &Rc<Clients>,
        threads: usize,
    ) -> ClientMemory {
        let (held, published, configured, leaving, sockets) = Default::default();
        ClientMemory {
            setup,
            clients: Rc::downgrade(clients),
            threads,
            held,
            published,
            configured,
            leaving,
            sockets,
        }
    }

    /// Sets the bytes that a client holds outside its output buffer. This may disconnect any
    /// client.
    #[inline]
    pub fn charge(&self, entry: &ClientEntry, bytes: usize) {
        if entry.charge.get() != bytes {
            self.change_charge(entry, bytes);
        }
    }

    fn change_charge(&self, entry: &ClientEntry, bytes: usize) {
        let before = entry.charge.replace(bytes);
        let change = |total: usize| total - before + bytes;
        if let Some(user) = entry.evicted.get() {
            self.leaving.update(change);
            return user.leaving.update(change);
        }
        self.held.update(change);
        // A request that waits for a slow leader keeps its memory after its client is closed. A
        // user must not pile up such requests by reconnecting.
        if bytes > before + STEP_BYTES
            && self.setup.memory.is_short()
            && entry.login.account.borrow().leaving.get()
                > self.setup.memory.node.part(LEAVING_PART) / self.threads
        {
            self.disconnect(entry, bytes);
        }
        self.check();
    }

    /// Enforces the limit if the clients' memory has changed noticeably.
    #[inline]
    pub(crate) fn check(&self) {
        if self.held.get().abs_diff(self.published.get()) > STEP_BYTES {
            self.enforce();
        }
    }

    /// Updates the node's total, and disconnects clients if it is too high.
    #[cold]
    pub(crate) fn enforce(&self) {
        let (memory, held) = (&self.setup.memory, self.held.get());
        let change = held.wrapping_sub(self.published.replace(held));
        let total = memory.clients.fetch_add(change, Relaxed).wrapping_add(change);
        let free = meter::free().saturating_add_unsigned(self.leaving.get());
        let configured = Some(self.configured.get()).filter(|bytes| *bytes > 0);
        let safe = memory.node.clients_max(total, free);
        let limit = configured.map_or(safe, |bytes| bytes.min(safe));
        let allowed = limit.saturating_sub(total - held).max(limit / self.threads);
        // Measuring each socket takes system calls, so it waits until the sockets are a danger.
        let sockets = meter::sockets();
        if self.sockets.replace(sockets) != sockets && sockets > memory.node.part(16) && free < 0 {
            self.evict(
                memory.node.clients_max(total + sockets, free) / self.threads,
                true,
                queued_bytes,
            );
        } else if held > allowed {
            self.evict(allowed, total > safe, |_| 0);
        }
    }

    /// Disconnects clients until they hold less than `allowed` bytes, including those `in_kernel`.
    /// `CLIENT NO-EVICT` protects a client unless the node `is_in_danger`.
    fn evict(&self, allowed: usize, is_in_danger: bool, in_kernel: fn(RawFd) -> usize) {
        let Some(clients) = self.clients.upgrade() else { return };
        let (now, mut candidates, mut rest, mut all_queued) =
            (self.setup.steady(), Vec::new(), 0, 0);
        for entry in clients.all().into_iter().filter(|entry| entry.evicted.get().is_none()) {
            let queued = in_kernel(entry.info.borrow().usage.descriptor);
            let (output, charge) = (entry.output.borrow().upgrade(), entry.charge.get() + queued);
            let (unread, weight) = output.map_or((0, 0), |output| output.unread(now));
            let is_exposed = !entry.info.borrow().no_evict;
            if is_exposed || is_in_danger {
                rest += charge + unread;
                all_queued += queued;
                let user = entry.login.user().map(|user| user.name().clone());
                candidates.push((
                    user,
                    (is_exposed, charge + weight),
                    charge + unread,
                    (entry, queued),
                ));
            }
        }
        for (bytes, (entry, queued)) in victims(candidates) {
            // The total also includes protected clients, and the message that is being delivered.
            if rest.min(self.held.get() + all_queued) <= allowed - allowed / MARGIN_PART {
                break;
            }
            if queued > 0 {
                reset_on_close(entry.info.borrow().usage.descriptor);
            }
            (rest, all_queued) = (rest - bytes, all_queued - queued);
            self.disconnect(&entry, bytes);
        }
    }

    fn disconnect(&self, entry: &ClientEntry, bytes: usize) {
        // An attacker can reconnect thousands of times a second, so the log thins out.
        let count = self.setup.memory.evicted_clients.fetch_add(1, Relaxed) + 1;
        if count < 100 || count.is_multiple_of(100) {
            let info = entry.info.borrow();
            log::warn!(
                target: "session",
                "closing client {} at {} of user {}: it holds {bytes} bytes, and the node is short of memory \
                 for clients; {count} were closed so far",
                info.id, info.address, info.user.escape_ascii()
            );
        }
        let user = entry.evicted.get_or_init(|| entry.login.account.borrow().clone());
        user.leaving.update(|leaving| leaving + entry.charge.get());
        self.held.update(|held| held - entry.charge.get());
        self.leaving.update(|leaving| leaving + entry.charge.get());
        entry.signal.kill();
        entry.output.borrow().upgrade().inspect(|output| output.discard());
    }
}
