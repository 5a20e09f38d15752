//! Access control for a connection: the TLS handshake, the login, and the authorisation of each
//! request ([`authorise`]). [`quorate_acl::guard`] and [`quorate_commands::gate`] make the decisions.

use super::input::request_limits;
use super::next::Deferral;
use super::transaction::forget_watched;
use super::{Session, State};
use crate::actors::requester::killed;
use crate::actors::worker::{ClientEntry, WorkerState};
use crate::net::listen::{TcpStream, reject};
use quorate_acl::guard::Clearance;
use quorate_acl::user::DEFAULT;
use quorate_base::ids::TableIndex;
use quorate_commands::argv::Argv;
use quorate_commands::audit::{AuditClass, AuditedAction};
use quorate_commands::client::Client;
use quorate_commands::reply::Reply;
use quorate_commands::spec::{CLUSTER_MODE, RESETS, Spec};
use quorate_commands::transaction::Queue;
use quorate_commands::{CommandError, gate};
use quorate_config::Encryption;
use quorate_transport::dial::TLS_REQUIRED;
use quorate_transport::stream::Stream;
use quorate_transport::tls::begins_handshake;
use std::future::poll_fn;
use std::io;
use std::task::Poll;

/// The reason why a request may not proceed.
pub(super) enum Denied {
    /// The request was rejected, and the error reply has been written.
    Answered,
    /// The request must wait, and is then authorised again.
    Deferred(Deferral),
}

/// Runs a new client's TLS handshake, if any, and logs it in as the default user if that needs no
/// password.
pub(super) async fn receive(
    socket: TcpStream,
    encryption: Encryption,
    client: &Client,
    entry: &ClientEntry,
    worker: &WorkerState,
) -> Option<Stream> {
    let tls =
        worker.setup.credentials.borrow().clients.clone().filter(|_| encryption != Encryption::Off);
    let handshake = async {
        let Some(tls) = tls else { return Ok(Stream::Plain(socket)) };
        worker.logins.log_in(entry, None, None);
        match begins_handshake(&socket).await? {
            true => Box::pin(tls.accept(socket)).await,
            false if encryption == Encryption::Optional => Ok(Stream::Plain(socket)),
            false => {
                reject(socket, format!("-{TLS_REQUIRED}\r\n").as_bytes());
                Err(io::Error::other("client did not use TLS"))
            }
        }
    };
    let ended =
        poll_fn(|context| if entry.signal.poll(context) { Poll::Ready(()) } else { Poll::Pending });
    let stream = tokio::select! {
        biased;
        () = ended => return None,
        stream = handshake => stream,
    };
    match &stream {
        Ok(_) => {
            worker.logins.await_users().await;
            log_in_by_default(entry, worker);
        }
        // Probably a load balancer's port check.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
        Err(error) => {
            worker.logins.refuse(format!("refused {}: {error}", client.address));
            let handshake = AuditedAction::new("tls".into(), b"");
            worker.audit.refuse(AuditClass::Login, (None, client), handshake);
        }
    }
    stream.ok()
}

fn log_in_by_default(entry: &ClientEntry, worker: &WorkerState) {
    worker.logins.log_in(entry, worker.logins.users().authenticate(DEFAULT, None).cloned(), None);
}

impl State {
    /// Resets the login to that of a new connection.
    pub(super) fn log_out(&mut self, worker: &WorkerState) {
        log_in_by_default(&self.entry, worker);
        self.proxied.iter_mut().for_each(|proxied| proxied.link.on_login(None));
        self.reload_user();
    }

    pub(super) fn reload_user(&mut self) {
        let user = self.entry.login.user();
        self.client.user = user.as_ref().map(|user| user.name().clone());
        self.guard.set_user(user);
        self.info_changed = true;
    }
}

impl Session {
    /// Returns whether requests can be processed without [`Session::review_login`].
    #[inline]
    pub(super) fn is_login_current(&self) -> bool {
        !self.entry.login.has_changed.get() && self.worker.logins.are_users_confirmed()
    }

    /// Reloads the client's user from the latest users, and enforces the limits on unauthenticated
    /// clients.
    pub(super) async fn review_login(&mut self) -> io::Result<()> {
        if self.state.guard.count_round(self.entry.login.user().is_some()) {
            tokio::task::yield_now().await;
        }
        self.state.guard.are_users_unconfirmed = self.worker.logins.await_users().await;
        if self.entry.login.user().is_none() {
            if self.state.guard.is_greedy(self.output.unsent()) || self.entry.signal.is_killed() {
                return Err(killed());
            }
            // The default user's password may have been removed.
            log_in_by_default(&self.entry, &self.worker);
        }
        self.state.reload_user();
        let guard = &self.state.guard;
        // Unauthenticated clients, and all clients while the users are unconfirmed, are rechecked
        // in every round.
        self.entry.login.has_changed.set(guard.are_users_unconfirmed || !guard.is_logged_in());
        self.input.limits = request_limits(guard.is_logged_in(), &self.worker);
        Ok(())
    }

    /// Waits until a deferred request can be authorised again.
    pub(super) async fn await_resumption(&mut self, deferral: Deferral) -> io::Result<()> {
        match deferral {
            Deferral::UsersConfirmed => {
                self.state.guard.has_waited = !self.worker.logins.await_confirmed_users().await;
            }
            Deferral::PauseEnded => self.wait_for_pause().await?,
            Deferral::Unsubscribed => self.leave_topics().await,
            Deferral::Resent => self.return_window()?,
        }
        Ok(())
    }
}

/// Checks that the client may run a request now. On a rejection, writes the error reply and aborts
/// any open `MULTI`.
#[inline(always)]
pub(super) fn authorise(
    spec: &'static Spec,
    argv: Argv<'_>,
    state: &mut State,
    worker: &WorkerState,
    out: &mut Vec<u8>,
) -> Result<(), Denied> {
    if !state.guard.surely_allows(spec, argv) {
        check_rules(spec, argv, state, worker, out)?;
    }
    if worker.pauses.applies_to(spec, state.queue.as_ref())
        && !std::mem::take(&mut state.passes_pause)
    {
        return Err(Denied::Deferred(Deferral::PauseEnded));
    }
    let is_subscribed = state.client.topics.any();
    if is_subscribed && spec.has(RESETS) {
        return Err(Denied::Deferred(Deferral::Unsubscribed));
    }
    state.client.last = Some(spec);
    // Outside these states, the check passes every command and has no effect.
    let is_unusual = is_subscribed
        || worker.monitors.any()
        || !worker.node.accepts_all()
        || spec.flags & CLUSTER_MODE != 0;
    match is_unusual {
        true => check_connection(spec, argv, state, worker, out),
        false => Ok(()),
    }
}

/// Returns whether [`authorise`] would pass a data command without any other effect. False does not
/// mean that the command is denied.
pub(super) fn surely_passes(
    spec: &'static Spec,
    argv: Argv<'_>,
    state: &State,
    worker: &WorkerState,
) -> bool {
    state.guard.surely_allows(spec, argv)
        && !worker.pauses.applies_to(spec, None)
        && !state.client.topics.any()
        && !worker.monitors.any()
        && worker.node.accepts_all()
}

/// Applies [`check_state`] to a connection that may have an open `MULTI`.
#[cold]
#[inline(never)]
fn check_connection(
    spec: &'static Spec,
    argv: Argv<'_>,
    state: &mut State,
    worker: &WorkerState,
    out: &mut Vec<u8>,
) -> Result<(), Denied> {
    let checked = check_state(spec, argv, &state.client, worker);
    if let Some(queue) = &mut state.queue {
        // The cluster may have become read-only since the commands were queued.
        let is_too_late = spec.is_exec()
            && worker.node.is_read_only()
            && !state.client.is_writable
            && queue.commands().any(|(spec, _)| gate::changes_data(spec));
        if checked.is_err() || is_too_late {
            queue.mark_aborted();
        }
    }
    checked.map_err(|error| {
        Reply::new(out, state.client.resp3).error(&error);
        Denied::Answered
    })
}

/// Checks a command against the state of its client and of the node, and shows it to the monitors.
///
/// # Errors
/// The error text for the client.
#[cold]
pub(super) fn check_state(
    spec: &'static Spec,
    argv: Argv<'_>,
    client: &Client,
    worker: &WorkerState,
) -> Result<(), CommandError> {
    let checked = gate::check_role((spec, argv), client, worker.node.role(), |table| {
        worker.setup.slot_map.is_eventual(table)
    })
    .and_then(|()| gate::check(spec, client, worker.node.readiness()));
    if worker.monitors.any() && gate::is_monitored(spec, &checked) {
        worker.monitors.feed(client, argv);
    }
    checked
        .map_err(|rejection| {
            worker.statistics.reject(spec);
            rejection.error(spec)
        })
        .map_err(CommandError::from)
}

/// Checks a request against the rules of the client's user. A request that may need a majority is
/// deferred while the users are unconfirmed.
#[cold]
#[inline(never)]
fn check_rules(
    spec: &'static Spec,
    argv: Argv<'_>,
    state: &mut State,
    worker: &WorkerState,
    out: &mut Vec<u8>,
) -> Result<(), Denied> {
    let State { guard, queue, client, .. } = state;
    let needs_majority = || needs_majority(spec, client.table, worker);
    let (error, denial) = match guard.check(spec, argv, queue.as_ref(), needs_majority) {
        Clearance::Allowed => return Ok(()),
        Clearance::Deferred => return Err(Denied::Deferred(Deferral::UsersConfirmed)),
        Clearance::Rejected(error, denial) => (error, denial),
    };
    if let Some(denial) = denial {
        client.last = Some(spec);
        worker.logins.deny(denial, if queue.is_some() { "multi" } else { "toplevel" }, client);
    }
    worker.statistics.reject(spec);
    Reply::new(out, client.resp3).error(&error);
    queue.iter_mut().for_each(Queue::mark_aborted);
    if spec.is_exec() {
        state.queue = None;
        forget_watched(state, worker);
    }
    Err(Denied::Answered)
}

/// Returns whether a command may have to wait for a majority. Such a command must not start while
/// the users are unconfirmed: stale rules could allow it, and it would run once the node
/// reconnects.
pub(super) fn needs_majority(spec: &Spec, table: TableIndex, worker: &WorkerState) -> bool {
    worker.node.serves()
        && (spec.data().is_some() && worker.needs_quorum(table)
            || spec.reaches_other_tables() && worker.router.is_replicated(worker.setup.catalog))
}
