//! A Session: the task that serves one client connection, on a worker thread.
//!
//! Commands take five steps, which [`Session::run`] repeats in *rounds*:
//!
//! | Step | Work | Module |
//! | --- | --- | --- |
//! | Parse | Splits the input into requests, and looks up each command. | [`input`], [`request`] |
//! | Authorise | Checks the user's rules, and the connection's and node's state. | [`guard`] |
//! | Plan | Adds the command to the round, or ends the round with it. | [`request`] |
//! | Execute | Runs the round, then the command that ended it. | [`Executor`], [`barrier`] |
//! | Reply | Writes the replies in request order. | [`reply`] |
//!
//! A round holds the pipelined commands that run together, in one batch per destination (a local
//! worker thread or another node). Commands on the same key keep their order, and the rest may
//! overlap.
//!
//! A command that must not overlap with others, such as one that reads a whole table, is a
//! *barrier*: it ends the round and runs alone. In the pipeline `SET a 1`, `SET b 2`, `DBSIZE`,
//! `DEL a`, both `SET`s form one round. `DBSIZE` waits for them and delays the `DEL`, or it could
//! miss a key.

mod audit;
mod barrier;
mod blocked;
mod cluster_mode;
mod console;
mod export;
mod guard;
mod http;
mod input;
mod login;
mod next;
mod node_query;
mod notices;
mod programs;
mod proxied;
mod pubsub;
mod reply;
mod request;
mod scan;
mod search;
mod sentinel;
mod tracking;
mod transaction;

pub use self::console::serve_console;
pub use self::http::{admit, run};

use self::audit::record_pending;
use self::input::{Input, request_limits};
use self::next::{Barrier, Next};
use self::proxied::Proxied;
use self::pubsub::forget_topics;
use self::tracking::Tracker;
use self::transaction::forget_watched;
use crate::actors::executor::{Executor, Recorder};
use crate::actors::messages::bucket::PortKind;
use crate::actors::requester::{Requester, killed};
use crate::actors::worker::{ClientEntry, OutputBuffer, WorkerState};
use crate::net::buffers;
use crate::net::listen::{SocketAddr, TcpStream};
use quorate_acl::guard::Guard;
use quorate_base::size::ARGUMENT_BYTES;
use quorate_cluster::presence::Period;
use quorate_commands::argv::ArgvBuf;
use quorate_commands::audit::AuditedAction;
use quorate_commands::client::Client;
use quorate_commands::cluster_mode::Redirects;
use quorate_commands::latency::{SlowArgs, Spelling};
use quorate_commands::plan::RoutingContext;
use quorate_commands::reply::Reply;
use quorate_commands::round_access::RoundAccess;
use quorate_commands::transaction::{Queue, WatchedKeys};
use quorate_config::Encryption;
use quorate_console::audit::PendingActions;
use quorate_sys::process::send_queue_bytes;
use quorate_transport::stream::{Reader, Stream};
use std::future::poll_fn;
use std::io;
use std::os::fd::AsRawFd;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use tokio::sync::mpsc;

/// The memory of a connection without its buffers, in bytes.
const CONNECTION_BYTES: usize = 6 << 10;

/// The additional memory of a TLS connection, which buffers records and handshake messages.
const TLS_BYTES: usize = 32 << 10;

/// Serves a client until it disconnects.
pub async fn serve(
    stream: TcpStream,
    encryption: Encryption,
    kind: PortKind,
    id: u64,
    period: Period,
    worker: Rc<WorkerState>,
) {
    worker.statistics.counters.borrow_mut().connections_opened += 1;
    // Only a connection to the Unix socket has no local IP address. Redis reports it as `PATH:0`.
    let path = worker.setup.settings.get("unixsocket").filter(|_| stream.local_addr().is_err());
    let address = |address: io::Result<SocketAddr>| match path {
        Some(path) => format!("{path}:0"),
        None => address.map(|address| address.to_string()).unwrap_or_default(),
    };
    let now = worker.setup.steady();
    let mut client =
        Client::new(id, address(stream.peer_addr()), address(stream.local_addr()), now);
    (client.usage.descriptor, client.usage.thread) =
        (stream.as_raw_fd(), worker.routes.own() as u32);
    buffers::limit(&stream);
    let (is_sentinel, is_cluster_mode) = (kind == PortKind::Sentinel, kind == PortKind::Cluster);
    client.is_cluster_mode = is_cluster_mode;
    let _host = (!is_sentinel).then(|| worker.node.report_host(&client));
    let place = worker.register(&client, period);
    place.entry.set_parked(true);
    worker.outputs.memory.charge(
        &place.entry,
        CONNECTION_BYTES + if encryption == Encryption::Off { 0 } else { 2 * TLS_BYTES },
    );
    let received =
        Box::pin(guard::receive(stream, encryption, &client, &place.entry, &worker)).await;
    place.entry.set_parked(false);
    let Some((stream, half)) = received.map(Stream::split) else { return };
    let client = Client { is_encrypted: stream.is_encrypted(), is_sentinel, ..client };
    let output = Rc::new(OutputBuffer::new(half, place.entry.clone(), worker.outputs.clone()));
    *place.entry.output.borrow_mut() = Rc::downgrade(&output);
    let mut session =
        Session::new(stream, output.clone(), client, worker.clone(), place.entry.clone());
    let served = match is_sentinel {
        true => Box::pin(output.flush_during(session.run_sentinel())).await,
        false => output.flush_during(session.run()).await,
    };
    if let Err(error) = &served {
        log::debug!(target: "session", "client {id}: {error}");
    }
    session.end_proxied(served.is_ok());
    session.release();
    let may_be_writing = place.entry.signal.is_raised()
        || session.state.redirects.must_close()
        || session.has_unparsed_input;
    // A drain also ends the Session of a blocked client, whose earlier replies may be unsent.
    if may_be_writing && Box::pin(session.finish()).await.is_ok() {
        Box::pin(session.linger(path.is_none())).await;
    }
    // The end of the stream counts as one byte.
    let socket = session.state.client.usage.descriptor;
    if send_queue_bytes(socket) > Some(1) {
        buffers::avoid_orphan(socket);
    }
}

struct Session {
    input: Input,
    executor: Executor,
    /// The replies that have not been passed to `output` yet.
    out: Vec<u8>,
    output: Rc<OutputBuffer>,
    /// The output buffer's count of written bytes when the client was last found not to be reading.
    /// While the count is unchanged, the Session accepts further requests without waiting for
    /// `STALL` again.
    stalled: Option<u64>,
    state: State,
    worker: Rc<WorkerState>,
    /// The client's entry in the thread's registry.
    entry: Rc<ClientEntry>,
    /// The feed of commands, if the client is a monitor.
    feed: Option<mpsc::Receiver<Arc<[u8]>>>,
    /// A parsed command that was deferred, for example by a pause.
    held: ArgvBuf,
    /// The arguments, for the slow log, of the current command that runs alone after all earlier
    /// replies (a barrier).
    slowlog_args: SlowArgs,
    /// Whether the current reply is suppressed by `CLIENT REPLY`.
    mute: bool,
    /// The version of the thread's settings from which the input's limits were derived.
    settings: u64,
    /// Whether an authenticated client is closed for a malformed or oversized request, whose rest
    /// may still be on its way.
    has_unparsed_input: bool,
    /// The count of the random numbers so far, which makes each differ from the last.
    draws: u64,
    /// The number of search commands that have failed. After each, the client may have missed a page of a cursor.
    search_errors: u64,
}

/// The protocol state of a connection.
struct State {
    client: Client,
    /// Whether the `CLIENT LIST` entry needs a full update, beyond the fields that every request
    /// changes.
    info_changed: bool,
    /// The commands queued since `MULTI`.
    queue: Option<Queue>,
    /// The round in which the last `MULTI` ran.
    multi_round: u64,
    audited: PendingActions<AuditedAction>,
    watching: WatchedKeys,
    /// The client's permissions.
    guard: Guard,
    /// The client's registry entry, with its login and subscriptions.
    entry: Rc<ClientEntry>,
    /// Whether the client uses tracking or cluster mode. One test for both keeps the path of other
    /// clients short.
    has_modes: bool,
    redirects: Redirects,
    /// The keys that the gathered requests access, if tracking is enabled.
    access: RoundAccess,
    output: Rc<OutputBuffer>,
    /// Whether this thread was found not to have stalled during the current round of requests, so
    /// that `PUBLISH` can trust the subscription table without another clock read.
    is_awake: bool,
    /// The name of the first gathered command as the client spelled it, for the slow log.
    spelling: Spelling,
    /// Whether the held request calls only `no-writes` scripts, so that `CLIENT PAUSE WRITE` does
    /// not apply to it.
    passes_pause: bool,
    /// The further state of a connection from a proxy.
    proxied: Option<Box<Proxied>>,
}

impl State {
    /// Returns the recorder for this client's operations, which are whole commands if
    /// `counts_commands` is set.
    #[inline]
    fn recorder(&self, counts_commands: bool) -> Recorder<'_> {
        let (client, spelling) = (&self.client, &self.spelling);
        Recorder { client, spelling, confirms_writes: self.access.is_writing, counts_commands }
    }
}

impl Session {
    fn new(
        stream: Reader,
        output: Rc<OutputBuffer>,
        client: Client,
        worker: Rc<WorkerState>,
        entry: Rc<ClientEntry>,
    ) -> Session {
        Session {
            input: Input::new(stream, request_limits(true, &worker)),
            executor: Executor::new(worker.clone(), Some(entry.clone()), entry.connected_in),
            output: output.clone(),
            stalled: None,
            state: State {
                has_modes: client.is_cluster_mode,
                redirects: Redirects::default(),
                client,
                info_changed: false,
                queue: None,
                multi_round: 0,
                audited: PendingActions::default(),
                watching: WatchedKeys::default(),
                guard: Guard::default(),
                entry: entry.clone(),
                access: RoundAccess::default(),
                is_awake: false,
                passes_pause: false,
                proxied: None,
                spelling: Spelling::default(),
                output,
            },
            worker,
            entry,
            feed: None,
            held: ArgvBuf::default(),
            slowlog_args: SlowArgs::default(),
            mute: false,
            settings: 0,
            has_unparsed_input: false,
            out: Vec::new(),
            draws: 0,
            search_errors: 0,
        }
    }

    fn requester(&self) -> Requester<'_> {
        let Session { worker, entry, state: State { client, guard, .. }, .. } = self;
        let tag = self.executor.tag.as_deref();
        Requester { worker, client, guard, entry, period: self.executor.period(), tag }
    }

    fn tracker(&mut self) -> Tracker<'_> {
        let Session { worker, entry, output, state: State { client, guard, access, .. }, .. } =
            self;
        let requester =
            Requester { worker, client, guard, entry, period: self.executor.period(), tag: None };
        Tracker { requester, output, access }
    }

    /// Releases the watched keys and subscriptions of a client that has gone. An audited command that
    /// was interrupted is recorded with an unknown outcome.
    fn release(&mut self) {
        record_pending(&mut self.state, &self.worker, b"");
        forget_watched(&mut self.state, &self.worker);
        forget_topics(&mut self.state, &self.worker);
    }

    /// Serves rounds of requests until the connection closes.
    async fn run(&mut self) -> io::Result<()> {
        loop {
            if self.feed.is_some() {
                self.update_info();
                self.entry.set_parked(true);
                self.stream_monitor_feed().await?;
                self.entry.set_parked(false);
            }
            // Input that arrived during a wait is as old as that wait. Only `fill` watches the
            // socket, so nothing else may wait between this check and the new period.
            if !self.worker.router.gate.is_current(self.executor.period())
                && !Box::pin(self.executor.pass_gate()).await
            {
                return Box::pin(self.close_after_absence()).await;
            }
            if !self.fill().await? {
                break;
            }
            self.executor.renew_period();
            self.state.guard.has_waited = false;
            self.refresh_limits();
            loop {
                if !self.may_gather() && !Box::pin(self.prepare_to_gather()).await? {
                    return Box::pin(self.close_after_absence()).await;
                }
                if self.entry.signal.is_killed() {
                    return Ok(());
                }
                let next = self.gather();
                // The client may have been closed for the size of these commands.
                if self.entry.signal.is_killed() {
                    return Ok(());
                }
                let gathered = self.executor.round.len();
                // Boxed, to keep the future small for connections that do not use tracking.
                let reads = self.output.expects_invalidations()
                    && !(self.executor.round.is_empty() && matches!(next, Next::Read))
                    && Box::pin(self.tracker().begin_round()).await?;
                if let Next::Run(Barrier::Exec(..)) = next {
                    self.keep_queued_replies();
                }
                self.answer_round().await?;
                if self.state.proxied.is_some() && !self.after_proxied_round(gathered, &next)? {
                    return Ok(());
                }
                // The expected writes may be those of the script that has ended the round.
                if self.state.access.is_writing && !matches!(next, Next::Run(Barrier::Call(..))) {
                    Box::pin(self.tracker().end_writes()).await?;
                }
                if reads && !next.may_read_keys() {
                    self.tracker().end_reads();
                }
                if self.worker.pubsub.is_backlogged() {
                    self.requester().wait_for_window().await?;
                }
                // The round may have outlasted a stall.
                if matches!(next, Next::Run(_) | Next::Block(..))
                    && !Box::pin(self.executor.pass_gate()).await
                {
                    return Box::pin(self.close_after_absence()).await;
                }
                // Rare commands are boxed, to keep the future of every connection small.
                match next {
                    Next::Flush => {
                        self.entry.is_marked.set(false);
                        continue;
                    }
                    Next::Read => break,
                    Next::Run(barrier) => Box::pin(self.run_barrier(barrier)).await?,
                    Next::Block(call, ms) => Box::pin(self.block(call, ms)).await?,
                    Next::Recover(window) => Box::pin(self.recover(window)).await?,
                    Next::Defer(deferral) => Box::pin(self.await_resumption(deferral)).await?,
                    Next::Malformed(error) => {
                        self.has_unparsed_input = self.state.client.user.is_some();
                        Reply::new(&mut self.out, false).error_bytes(&error);
                        self.write_out().await?;
                        return self.finish().await;
                    }
                    Next::Close => return self.finish().await,
                }
                if reads {
                    self.tracker().end_reads();
                }
                if self.state.proxied.is_some() && !self.report_progress()? {
                    return Ok(());
                }
            }
            if self.state.redirects.must_close() && self.is_between_requests() {
                break;
            }
            if self.input.needs_admission(&self.state, &self.executor.allowance) {
                self.update_info();
                Box::pin(self.input.admit(&self.state, &self.worker, &mut self.executor)).await;
            }
        }
        self.finish().await
    }

    /// Returns whether the next round can start without [`Session::prepare_to_gather`]. One reading
    /// of the clock serves both the lease of the users and the gate.
    #[inline]
    fn may_gather(&self) -> bool {
        let WorkerState { router, setup, logins, .. } = &*self.worker;
        if self.entry.login.has_changed.get() {
            return false;
        }
        !router.has_peers() || {
            let now = (setup.clock)();
            logins.are_users_confirmed_at(now)
                && self.executor.period() >= router.gate.first_admitted(now)
        }
    }

    /// Reviews the login, and waits at the gate. Returns false if the input is from before an
    /// absence of this node.
    async fn prepare_to_gather(&mut self) -> io::Result<bool> {
        if !self.executor.pass_gate().await {
            return Ok(false);
        }
        if !self.is_login_current() {
            self.review_login().await?;
        }
        // The review may have waited.
        Ok(self.executor.pass_gate().await)
    }

    /// Sends the replies of the requests that have started, and ends the Session. The raised signal
    /// makes it linger, so that its unread input causes no reset.
    async fn close_after_absence(&mut self) -> io::Result<()> {
        self.entry.signal.raise();
        self.write_collected().await?;
        self.finish().await
    }

    /// Reloads the client's limits if the settings have changed.
    #[inline]
    fn refresh_limits(&mut self) {
        if self.settings != self.worker.node.changes() {
            self.settings = self.worker.node.changes();
            self.input.limits = request_limits(self.state.guard.is_logged_in(), &self.worker);
        }
    }

    /// Updates the client's `CLIENT LIST` entry and its limits.
    fn update_info(&mut self) {
        self.refresh_limits();
        self.state.client.active_at = self.worker.clock.now();
        let (usage, queue) = (&mut self.state.client.usage, self.state.queue.as_ref());
        (usage.query_bytes, usage.query_free) = self.input.buffer_usage();
        usage.output_bytes = self.output.unsent();
        usage.sent = self.output.sent();
        usage.reply_capacity = self.out.capacity();
        usage.queued = queue.map(Queue::count);
        usage.queued_bytes = queue.map_or(0, Queue::bytes);
        let mut info = self.entry.info.borrow_mut();
        match std::mem::take(&mut self.state.info_changed) {
            true => *info = self.state.client.info(),
            false => info.refresh(&self.state.client),
        }
    }

    /// Charges the client for its state, and for the `working` bytes of the current commands.
    ///
    /// # Errors
    /// When the client has been killed, for example for holding this much.
    fn charge(&self, working: usize) -> io::Result<()> {
        let State { client, queue, watching, .. } = &self.state;
        let buffers = self.input.memory() + self.executor.round.memory() + self.out.capacity();
        let names = client.name.len() + client.lib_name.len() + client.lib_ver.len();
        let mut bytes = CONNECTION_BYTES
            + 2 * names
            + usize::from(client.is_encrypted) * TLS_BYTES
            + working
            + buffers
            + queue.as_ref().map_or(0, Queue::bytes);
        if let Some(proxied) = &self.state.proxied {
            bytes += proxied.link.memory();
        }
        if !watching.is_empty() {
            bytes += watching.memory(self.worker.router.node_count());
        }
        if client.topics.any() || client.tracking.is_on {
            // Every worker thread of the cluster has a copy of each subscription.
            let router = &self.worker.router;
            let copies = 2 + router.buckets.len() * router.node_count();
            let prefixes: usize =
                client.tracking.prefixes.iter().map(|prefix| prefix.len() + ARGUMENT_BYTES).sum();
            bytes += copies * (self.entry.topics.borrow().bytes() + prefixes);
        }
        self.worker.outputs.memory.charge(&self.entry, bytes);
        if self.entry.signal.is_killed() { Err(killed()) } else { Ok(()) }
    }

    /// Returns whether the client has probably sent nothing that is still unanswered. Some clients
    /// repeat a whole pipeline if the connection closes in the middle of it.
    fn is_between_requests(&self) -> bool {
        self.input.is_drained() && self.state.queue.is_none()
    }

    /// Reads from the socket. Returns false if the client has disconnected or the Session must
    /// close.
    async fn fill(&mut self) -> io::Result<bool> {
        self.update_info();
        let room = self.input.reserve(&self.executor.allowance, self.state.client.topics.any());
        self.charge(0)?;
        let Session { input, entry, .. } = self;
        entry.awaits_request.set(true);
        entry.is_marked.set(false);
        let read = poll_fn(|context| {
            if entry.signal.poll(context) {
                return Poll::Ready(Ok(0));
            }
            input.poll_read(room, context)
        })
        .await;
        entry.awaits_request.set(false);
        entry.idle_since.set(None);
        let read = read?;
        // The allowance depends on the number of clients.
        if self.worker.setup.connected.load(Ordering::Relaxed) != self.executor.allowance.clients {
            self.executor.allowance = self.worker.setup.allowance();
        }
        self.worker.statistics.counters.borrow_mut().bytes_in += read as u64;
        self.state.client.usage.received += read as u64;
        self.state.client.usage.reads += 1;
        Ok(read > 0)
    }
}

/// Returns the routing context for the client's commands.
#[inline]
fn place<'a>(client: &Client, worker: &'a WorkerState) -> RoutingContext<'a> {
    worker.setup.routing_context(client.table, client.resp3)
}
