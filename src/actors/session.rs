//! A Session: the task that serves one client connection, on a Bucket's thread.
//!
//! The requests from one read are parsed in place, grouped by destination, and sent as one batch to
//! each. The replies are written together, in request order. Transactions run concurrently with
//! each other and with plain operations, unless they share keys ([`pipeline`]). A command that
//! involves more than keys is a barrier: it waits for earlier replies and delays later commands. A
//! connection's commands therefore take effect in the order sent.

mod acl;
mod admission;
mod blocked;
mod catalog;
mod cluster_mode;
mod console;
mod fan_out;
mod guard;
mod http;
mod migrate;
mod node_query;
mod outcome;
mod persistence;
mod pipeline;
mod pubsub;
mod redirect;
mod script_batch;
mod scripts;
mod sentinel;
mod transaction;

pub use self::console::serve_console;
pub use self::http::{admit, run};

use self::admission::Admission;
use self::guard::{Denied, Guard};
use self::node_query::killed;
use self::pipeline::{
    BatchState, Finish, HELD_BYTES_MAX, PendingTxn, RunningTxn, Sink, TRANSACTIONS_MAX,
};
use self::pubsub::{forget_topics, publish};
use self::scripts::{Calls, is_call};
use self::transaction::{control_transaction, enqueue, forget_watched, waits_for_exec};
use crate::actors::budgets::Share;
use crate::actors::messages::bucket::PortKind;
use crate::actors::worker::{ClientEntry, OutputBuffer, WorkerState};
use crate::metrics::CommandClass;
use crate::net::listen::{SocketAddr, TcpStream};
use bytes::BufMut;
use quorate_base::ids::{NodeId, PartitionId};
use quorate_batch::Batch;
use quorate_batch::admission::{ClientAllowance, READ_BYTES};
use quorate_batch::in_flight::InFlight;
use quorate_batch::machine::{Scope, StateMachine};
use quorate_cluster::barrier::Readiness;
use quorate_commands::Redis;
use quorate_commands::acl::{AclCommand, redacted};
use quorate_commands::argv::{Argv, ArgvBuf};
use quorate_commands::blocked::BlockedCall;
use quorate_commands::client::{Client, SessionAction};
use quorate_commands::fence;
use quorate_commands::latency::{SlowArgs, Spelling};
use quorate_commands::node_query::NodeQuery;
use quorate_commands::plan::{self, Plan, ReplyLayout, RoutingContext};
use quorate_commands::pubsub::{PubSubCall, is_allowed_while_subscribed};
use quorate_commands::reply::Reply;
use quorate_commands::scan::ClusterScan;
use quorate_commands::scripts::ScriptCommand;
use quorate_commands::spec::{
    self, ADMIN, BLOCKING, LOADING, NO_AUTH, Run, STREAM_BLOCKS, Spec, WRITE,
};
use quorate_commands::tracking::{visit_keys_read, writes_one_key};
use quorate_commands::transaction::{ExecReplyPlan, Queue, WatchedKeys};
use quorate_config::Encryption;
use quorate_resp::{Limits, RequestParser};
use quorate_transport::stream::{Reader, Stream};
use quorate_txn::protocol::TxnRequest;
use std::future::poll_fn;
use std::io;
use std::ops::ControlFlow::{self, Break, Continue};
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::io::poll_read_buf;

/// The total size of pipelined requests, in bytes, at which a Session stops gathering and executes
/// them.
const GATHER_BYTES_MAX: usize = 4 << 20;

/// The size of the read buffer of a subscriber, in bytes.
const SUBSCRIBER_READ_BYTES: usize = 256;

/// A client that has read none of its pending replies for this long counts as not reading. Its
/// further requests are then executed despite the backlog, to avoid a deadlock.
const STALL: Duration = Duration::from_millis(50);

/// How long a client has to read enough replies after its output has reached
/// `limits.output_buffer`. It is disconnected otherwise.
const OUTPUT_FULL_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves a client until it disconnects.
pub async fn serve(
    stream: TcpStream,
    encryption: Encryption,
    kind: PortKind,
    id: u64,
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
    let (is_sentinel, is_cluster_mode) = (kind == PortKind::Sentinel, kind == PortKind::Cluster);
    client.is_cluster_mode = is_cluster_mode;
    if !is_sentinel {
        worker.node.report_host(&client);
    }
    let place = worker.register(&client);
    let received =
        Box::pin(guard::receive(stream, encryption, &client, &place.entry, &worker)).await;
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
    if let Err(error) = served {
        log::debug!(target: "session", "client {id}: {error}");
    }
    forget_watched(&mut session.state, &session.worker);
    forget_topics(&mut session.state, &session.worker);
}

struct Session {
    stream: Reader,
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
    /// The name of the first gathered command as the client spelled it, for the slow log.
    spelling: Spelling,
    /// Whether the current reply is suppressed by `CLIENT REPLY`.
    mute: bool,
    /// Whether the operations in flight are parts of one command, such as `DBSIZE`, which is timed
    /// and counted as a whole.
    runs_parts: bool,
    /// The version of the thread's settings from which `limits` was derived.
    settings: u64,
    limits: Limits,
    input: Vec<u8>,
    /// Whether the last read was as large as permitted.
    has_filled_read: bool,
    requests: RequestParser,
    /// The share of the node's budget that a large request holds.
    admission: Option<Admission>,
    /// The share that large replies hold.
    reply_share: Option<Share>,
    /// The memory that the connection may use without a share.
    allowance: ClientAllowance,
    gathered: Gathered,
    /// The state of the in-flight batch for each destination.
    in_flight: Vec<BatchState>,
    /// The transactions in progress.
    transactions: Vec<RunningTxn>,
    out: Vec<u8>,
    /// The number of cluster scans so far, which gives each a different random seed.
    scans: u64,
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
    watching: WatchedKeys,
    /// The client's permissions.
    guard: Guard,
    /// The client's registry entry, with its login and subscriptions.
    entry: Rc<ClientEntry>,
    /// Whether the client uses tracking or cluster mode. One test for both keeps the path of other
    /// clients short.
    has_modes: bool,
    /// The keys that the gathered requests access, if tracking is enabled.
    reads: Reads,
    output: Rc<OutputBuffer>,
    /// Whether this thread was found not to have stalled during the current round of requests, so
    /// that `PUBLISH` can trust the subscription table without another clock read.
    is_awake: bool,
    /// Whether the held request calls only `no-writes` scripts, so that `CLIENT PAUSE WRITE` does
    /// not apply to it.
    passes_pause: bool,
}

/// The keys that a client with `CLIENT TRACKING` is about to read or write in the gathered
/// requests. They are registered before the requests run, so that no invalidation is missed.
#[derive(Default)]
struct Reads {
    /// Whether the client accesses any key.
    any: bool,
    /// The keys to track.
    keys: ArgvBuf,
    /// The keys that a `NOLOOP` client is about to write. `writing` is set while these writes are
    /// in flight.
    writes: ArgvBuf,
    writing: bool,
    /// Whether any gathered request may write.
    may_write: bool,
}

/// Requests that are executed together.
struct Gathered {
    in_flight: InFlight,
    /// The gathered transactions. Each is taken out when it starts.
    transactions: Vec<Option<PendingTxn>>,
    /// The script calls, which run after all other gathered requests.
    calls: Option<Box<Calls>>,
}

/// The action that follows the execution of the gathered requests.
enum Next {
    /// Continue with the rest of the input buffer.
    Flush,
    /// Read from the socket, because the buffer has no complete request.
    Read,
    /// A transaction that locks whole partitions.
    MultiPartition(TxnRequest, ReplyLayout),
    /// A command that runs on each partition independently, without locks.
    FanOut(Vec<(PartitionId, Batch)>, ReplyLayout),
    /// `WATCH`, with the keys not yet watched and the plan for reading their versions.
    Watch(ArgvBuf, Plan),
    /// `EXEC` of a transaction that cannot be pipelined, for example because it watches keys or
    /// changes the connection.
    Exec(TxnRequest, ExecReplyPlan),
    /// `EXEC` of a transaction that calls scripts.
    ScriptedExec(Queue),
    /// A `SCRIPT` or `FUNCTION` command.
    Catalog(ScriptCommand, ArgvBuf),
    /// An `AUTH`, `HELLO` or `ACL` command.
    Acl(AclCommand, ArgvBuf),
    /// A command that is deferred until this node has confirmed that its copy of the ACL users is
    /// current.
    Unconfirmed,
    /// A command that visits partitions one after another, such as `KEYS`.
    Scan(ClusterScan),
    /// A blocking command and its timeout in ms.
    Block(BlockedCall, u64),
    /// A command about the whole node.
    NodeQuery(NodeQuery),
    /// A pub/sub command.
    PubSub(PubSubCall, ArgvBuf),
    /// A tracking client's `PING` that follows its own writes.
    Ping(&'static Spec, ArgvBuf),
    /// A command that is deferred until a pause ends.
    Paused,
    /// `RESET`, deferred until the client's subscriptions have been removed.
    Unsubscribe,
    /// A protocol error, which is sent to the client before the connection closes.
    Malformed(Vec<u8>),
    /// Close the connection.
    Close,
}

impl Session {
    fn new(
        stream: Reader,
        output: Rc<OutputBuffer>,
        client: Client,
        worker: Rc<WorkerState>,
        entry: Rc<ClientEntry>,
    ) -> Session {
        let limits = node_query::limits(&worker);
        let destinations = worker.router.destinations();
        let pending = InFlight::new(destinations, HELD_BYTES_MAX);
        let allowance = worker.setup.allowance();
        Session {
            stream,
            output: output.clone(),
            stalled: None,
            state: State {
                has_modes: client.is_cluster_mode,
                client,
                info_changed: false,
                queue: None,
                multi_round: 0,
                watching: WatchedKeys::default(),
                guard: Guard::default(),
                entry: entry.clone(),
                reads: Reads::default(),
                is_awake: false,
                passes_pause: false,
                output,
            },
            worker,
            entry,
            feed: None,
            held: ArgvBuf::default(),
            slowlog_args: SlowArgs::default(),
            spelling: Spelling::default(),
            mute: false,
            runs_parts: false,
            settings: 0,
            limits,
            input: Vec::new(),
            has_filled_read: false,
            requests: RequestParser::new(),
            admission: None,
            reply_share: None,
            allowance,
            gathered: Gathered { in_flight: pending, transactions: Vec::new(), calls: None },
            in_flight: (0..destinations).map(|_| BatchState::Here).collect(),
            transactions: Vec::new(),
            out: Vec::new(),
            scans: 0,
        }
    }

    async fn run(&mut self) -> io::Result<()> {
        while self.fill().await? {
            self.state.guard.has_waited = false;
            loop {
                if !self.is_login_current() {
                    Box::pin(self.review_login()).await?;
                }
                if self.entry.signal.is_killed() {
                    return Ok(());
                }
                let next = self.gather();
                // Boxed, to keep the future small for connections that do not use tracking.
                let reads = self.output.expects_invalidations()
                    && Box::pin(self.begin_round(&next)).await?;
                self.execute_gathered(Sink::Client).await?;
                if self.gathered.calls() > 0 {
                    Box::pin(self.call_scripts()).await?;
                }
                if self.state.reads.writing {
                    Box::pin(self.end_writes()).await?;
                }
                if reads
                    && !matches!(
                        next,
                        Next::Exec(..)
                            | Next::ScriptedExec(_)
                            | Next::MultiPartition(..)
                            | Next::FanOut(..)
                    )
                {
                    self.end_reads();
                }
                if self.worker.pubsub.is_backlogged() {
                    self.wait_for_window().await?;
                }
                match next {
                    Next::Flush => continue,
                    Next::Read => break,
                    _ => {}
                }
                let begun = Instant::now();
                // Rare commands are boxed, to keep the future of every connection small.
                match next {
                    Next::Flush | Next::Read => {}
                    Next::MultiPartition(work, layout) => {
                        Box::pin(self.run_multi_partition(work, layout)).await?;
                        self.note_last(begun);
                    }
                    Next::FanOut(batches, layout) => {
                        Box::pin(self.fan_out(batches, layout)).await?;
                        self.note_last(begun);
                    }
                    Next::NodeQuery(query) => {
                        Box::pin(self.answer_query(query)).await?;
                        self.note_last(begun);
                    }
                    Next::PubSub(call, argv_buf) => {
                        // Subscription confirmations are pushes, so `CLIENT REPLY` does not
                        // suppress them.
                        self.mute &= !call.is_pushed();
                        let mut out = std::mem::take(&mut self.out);
                        Box::pin(self.serve_call(call, argv_buf.argv(), &mut out)).await?;
                        self.out = out;
                        self.write_out().await?;
                        self.note_last(begun);
                    }
                    Next::Watch(keys, plan) => {
                        Box::pin(self.watch(keys, plan)).await?;
                        self.note_last(begun);
                    }
                    Next::Exec(work, script) => {
                        Box::pin(self.exec(work, script)).await?;
                        self.note_last(begun);
                    }
                    Next::ScriptedExec(queue) => {
                        Box::pin(self.exec_scripted(queue)).await?;
                        self.note_last(begun);
                    }
                    Next::Catalog(command, argv_buf) => {
                        let Client { resp3, is_cluster_mode, .. } = self.state.client;
                        let (argv, mut reply) = (argv_buf.argv(), Reply::new(&mut self.out, resp3));
                        let worker = &self.worker;
                        Box::pin(catalog::serve(
                            worker,
                            command,
                            argv,
                            is_cluster_mode,
                            &mut reply,
                        ))
                        .await;
                        self.write_out().await?;
                        self.note_last(begun);
                    }
                    Next::Acl(command, argv_buf) => {
                        let mut out = std::mem::take(&mut self.out);
                        Box::pin(self.serve_acl(command, argv_buf.argv(), &mut out)).await;
                        self.out = out;
                        self.write_out().await?;
                        self.note_last(begun);
                    }
                    Next::Unconfirmed => {
                        self.state.guard.has_waited =
                            !Box::pin(self.worker.logins.await_confirmed_users()).await;
                    }
                    Next::Scan(scan) => {
                        Box::pin(self.scan(scan)).await?;
                        self.note_last(begun);
                    }
                    Next::Ping(spec, argv_buf) => {
                        Box::pin(self.ping_after_writes(spec, argv_buf.argv())).await?;
                        self.note_last(begun);
                    }
                    Next::Block(call, ms) => Box::pin(self.block(call, ms)).await?,
                    Next::Paused => Box::pin(self.wait_for_pause()).await?,
                    Next::Unsubscribe => Box::pin(self.leave_topics()).await,
                    Next::Malformed(error) => {
                        Reply::new(&mut self.out, false).error_bytes(&error);
                        self.write_out().await?;
                        return self.finish().await;
                    }
                    Next::Close => return self.finish().await,
                }
                if reads {
                    self.end_reads();
                }
            }
            if self.needs_admission() {
                Box::pin(self.admit()).await;
            }
        }
        self.finish().await
    }

    /// Reads from the socket. Returns false if the client has disconnected or the Session must
    /// close.
    async fn fill(&mut self) -> io::Result<bool> {
        self.update_info();
        if self.feed.is_some() {
            self.stream_monitor_feed().await?;
        }
        let missing_bytes = self.requests.required_len(self.input.len()) - self.input.len();
        let mut least = self.allowance.request / if self.input.is_empty() { 1 } else { 2 };
        if self.state.client.topics.any() && self.input.is_empty() {
            // Subscribers send little and can be very numerous, so use a small buffer.
            least = SUBSCRIBER_READ_BYTES;
            if self.input.capacity() > least {
                self.input = Vec::new();
            }
        }
        // Growing the buffer copies its unused part too, and makes it resident.
        if self.input.capacity() - self.input.len() < 4 * READ_BYTES {
            self.input.reserve(missing_bytes.clamp(least, GATHER_BYTES_MAX));
        }
        let room = self.read_bytes_max().min(self.input.capacity() - self.input.len());
        let Session { stream, input, entry, .. } = self;
        entry.awaits_request.set(true);
        let read = poll_fn(|context| {
            if entry.signal.poll(context) {
                return Poll::Ready(Ok(0));
            }
            poll_read_buf(Pin::new(&mut *stream), context, &mut input.limit(room))
        })
        .await;
        entry.awaits_request.set(false);
        let read = read?;
        self.has_filled_read = read == room;
        self.refresh_allowance();
        self.worker.statistics.counters.borrow_mut().bytes_in += read as u64;
        self.state.client.usage.received += read as u64;
        self.state.client.usage.reads += 1;
        Ok(read > 0)
    }

    /// Parses as many requests from the input as can be executed together.
    fn gather(&mut self) -> Next {
        let mut next = Next::Read;
        let (mut bytes, mut calls) = (0, 0);
        let pipeline = self.state.guard.pipeline(&self.worker);
        self.state.is_awake = false;
        // Refresh only once per round, so that all operations on a key go to the same node.
        self.worker.routes.refresh();
        let held = std::mem::take(&mut self.held);
        let mut held = Some(held.argv()).filter(|argv| !argv.is_empty());
        loop {
            let argv = match held.take().map_or_else(
                || self.requests.next(&self.input, &self.limits),
                |argv| Ok(Some(argv)),
            ) {
                Ok(Some(argv)) => argv,
                Ok(None) => break,
                Err(error) => {
                    self.state.client.last = None;
                    self.state.client.begin_reply();
                    self.mute = self.state.client.suppresses_reply();
                    next = Next::Malformed(error.reply_text());
                    break;
                }
            };
            if calls > 0 && !is_call(argv, &self.state.guard) {
                // A script may access any key, so the commands after it must wait.
                self.held = argv.from(0).collect();
                next = Next::Flush;
                break;
            }
            if bytes == 0 {
                self.spelling.record(argv.name());
                self.state.client.usage.rounds += 1;
            }
            bytes += argv.bytes();
            self.state.client.begin_reply();
            let request = request(argv, &mut self.state, &self.worker, &mut self.gathered);
            if let Some(waits @ (Next::Paused | Next::Unsubscribe | Next::Unconfirmed)) = request {
                self.held = argv.from(0).collect();
                next = waits;
                break;
            }
            self.mute = self.state.client.suppresses_reply();
            if let Some(waits) = request {
                if self.mute && matches!(waits, Next::Close) {
                    // Its reply has already been gathered.
                    self.gathered.in_flight.mute_last();
                }
                self.slowlog_args = slowlog_args(argv);
                next = waits;
                break;
            }
            calls = self.gathered.calls();
            let in_flight = &mut self.gathered.in_flight;
            if calls > 0 {
                bytes += self.state.guard.restrictions().len();
            } else if self.mute {
                in_flight.mute_last();
            }
            if in_flight.len() + calls >= pipeline
                || bytes >= GATHER_BYTES_MAX
                || in_flight.transactions() >= TRANSACTIONS_MAX
            {
                next = Next::Flush;
                break;
            }
        }
        self.state.passes_pause = false;
        let done = self.requests.consumed();
        self.input.drain(..done);
        self.requests.discard(done);
        next
    }

    async fn write_out(&mut self) -> io::Result<()> {
        let out = std::mem::take(&mut self.out);
        self.worker.statistics.note_reply(self.state.client.last, &out);
        // Write even if the reply is suppressed, to release the push messages held behind it.
        self.write(if self.mute { &[] } else { &out }).await?;
        self.out = out;
        self.out.clear();
        self.recycle();
        Ok(())
    }

    /// Records the duration of the barrier command that has just finished.
    fn note_last(&mut self, begun: Instant) {
        let slowlog_args = std::mem::take(&mut self.slowlog_args);
        if let Some(spec) = self.state.client.last {
            self.record_duration(spec, slowlog_args, begun);
        }
    }

    /// Returns an error if a reply of `bytes` would take the unsent output over
    /// `limits.output_buffer`.
    fn check_output_limit(&self, bytes: usize) -> io::Result<()> {
        let max = self.worker.setup.limits.output_buffer;
        let bytes = bytes + self.output.unsent();
        if bytes > max {
            let (id, address) = (self.state.client.id, &self.state.client.address);
            log::warn!(
                target: "session",
                "closing client {id} at {address}: its replies take {bytes} bytes, over the \
                 limit of {max}"
            );
            return Err(io::Error::other("replies exceed the output limit"));
        }
        Ok(())
    }

    /// Sends replies, and waits if the client is behind with reading.
    async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.send(bytes).await?;
        match self.has_backlog() {
            true => self.wait_for_reader().await,
            false => Ok(()),
        }
    }

    /// Returns whether the client's next commands must wait until it has read more replies.
    #[inline]
    fn has_backlog(&self) -> bool {
        self.output.unsent() > self.allowance.unsent
    }

    /// Passes replies to the output buffer.
    async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        let max = self.worker.setup.limits.output_buffer;
        if bytes.len() <= max && bytes.len() + self.output.unsent() > max {
            // Give a slow reader time to make space. Only a client that does not is closed.
            self.wait_for_room(max - bytes.len()).await?;
        }
        self.check_output_limit(bytes.len())?;
        self.worker.statistics.counters.borrow_mut().bytes_out += bytes.len() as u64;
        let usage = &mut self.state.client.usage;
        usage.reply_peak = usage.reply_peak.max(bytes.len());
        self.output.send(bytes)
    }
}

/// Processes one request: adds it to its destination's batch, gathers it as a transaction or script
/// call, or replies directly. Returns an action if the request must wait for all earlier replies,
/// is deferred, or closes the connection.
#[inline]
fn request(
    argv: Argv<'_>,
    state: &mut State,
    worker: &Rc<WorkerState>,
    gathered: &mut Gathered,
) -> Option<Next> {
    let is_answered = gathered.in_flight.is_answered();
    let mut reply = Reply::new(gathered.in_flight.immediate(), state.client.resp3);
    let Some(spec) = quorate_commands::resolve(argv, &mut reply) else {
        if quorate_commands::is_http(argv) {
            worker.logins.warn_of_http(&state.client);
            gathered.in_flight.discard_immediate();
            return Some(Next::Close);
        }
        spec::lookup(argv.name()).into_iter().for_each(|spec| worker.statistics.reject(spec));
        state.queue.as_mut().into_iter().for_each(Queue::mark_aborted);
        if quorate_commands::is_exec(argv) {
            state.queue = None;
            forget_watched(state, worker);
        }
        return answered(worker, None, gathered);
    };
    if !state.guard.surely_allows(spec, argv) {
        match guard::check(spec, argv, state, worker, &mut reply) {
            Ok(()) => {}
            Err(Denied::Answered) => return answered(worker, None, gathered),
            Err(Denied::Unconfirmed) => return Some(Next::Unconfirmed),
        }
    }
    if worker.pauses.applies_to(spec, state.queue.as_ref())
        && !std::mem::take(&mut state.passes_pause)
    {
        return Some(Next::Paused);
    }
    if spec.name == "reset" && state.client.topics.any() {
        return Some(Next::Unsubscribe);
    }
    state.client.last = Some(spec);
    if worker.monitors.any() {
        if state.client.monitor && spec.data().is_some() {
            // Redis treats monitors as replicas.
            reply.error("ERR Replica can't interact with the keyspace");
            worker.statistics.reject(spec);
            state.queue.as_mut().into_iter().for_each(Queue::mark_aborted);
            return answered(worker, None, gathered);
        }
        if spec.flags & (ADMIN | NO_AUTH) == 0 {
            worker.monitors.feed(&state.client, argv);
        }
    }
    if state.client.topics.any() && !state.client.resp3 && !is_allowed_while_subscribed(spec) {
        reply.error(&format!(
            "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are \
             allowed in this context",
            spec::full_name(spec)
        ));
        worker.statistics.reject(spec);
        state.queue.as_mut().into_iter().for_each(Queue::mark_aborted);
        return answered(worker, None, gathered);
    }
    let loading = spec.flags & LOADING != 0 && spec.data().is_none();
    if !loading && !worker.node.serves() {
        reply.error(&loading_error(worker));
        worker.statistics.reject(spec);
        state.queue.as_mut().into_iter().for_each(Queue::mark_aborted);
        return answered(worker, None, gathered);
    }
    state.client.usage.commands += 1;
    if state.has_modes
        && let Break(next) = apply_modes(spec, argv, state, worker, &mut reply)
    {
        return next.or_else(|| answered(worker, None, gathered));
    }
    worker.statistics.count_call(spec);
    if state.queue.is_some() && waits_for_exec(spec) {
        enqueue(spec, argv, state, worker, &mut reply);
        return answered(worker, Some(spec), gathered);
    }
    if let Run::Control(control) = spec.run {
        let next = control_transaction(control, spec, argv, state, worker, &mut reply);
        return match next {
            Some(Next::Exec(work, script)) if pipeline::can_pipeline_exec(&work, &script) => {
                state.info_changed = true;
                let resp3 = state.client.resp3;
                let logged_args = slowlog_args(argv);
                let finish = Finish::Exec(script);
                gathered.add_transaction(PendingTxn {
                    work,
                    finish,
                    spec,
                    slowlog_args: logged_args,
                    resp3,
                });
                None
            }
            Some(next) => Some(next),
            None => {
                note_untimed(spec, argv, &state.client, worker);
                answered(worker, Some(spec), gathered)
            }
        };
    }
    let client = &mut state.client;
    let place = place(client, worker);
    // One test for both flags keeps the path of other commands short.
    if spec.flags & (BLOCKING | STREAM_BLOCKS) != 0 {
        if spec.flags & BLOCKING != 0
            && let Some((call, ms)) = BlockedCall::new(spec, argv, &place)
        {
            // As in Redis, the time spent waiting does not count.
            note_untimed(spec, argv, client, worker);
            client.written.record(spec, argv, client.table);
            worker.hot_keys.sample_request(client.table, spec, argv);
            state.entry.login.ongoing.replace(argv.from(0).collect());
            return Some(Next::Block(call, ms));
        }
        if let Some(sized) = worker.node.with_block_size(spec, argv)
            && let Some(head) = plan::route_one(spec, argv, &place)
        {
            gathered.in_flight.op(worker.routes.of(head.partition), head, sized.argv().from(1));
            client.written.insert(head.table);
            worker.statistics.counters.borrow_mut().writes += 1;
            return None;
        }
    }
    let routed = plan::route_one(spec, argv, &place);
    if routed.is_none() {
        client.written.record(spec, argv, client.table);
    }
    let one = match routed {
        Some(head) => head,
        None => match plan::plan(spec, argv, &place) {
            Plan::One(_) | Plan::MultiPartition { .. } if is_huge_fence(spec, argv, worker) => {
                reply.error(fence::HUGE_EPOCH);
                return answered(worker, Some(spec), gathered);
            }
            Plan::One(head) => head,
            Plan::MultiPartition { work, layout } => {
                if let Some(refused) = node_query::check_transaction_size(argv, worker) {
                    reply.error(&refused);
                    return answered(worker, Some(spec), gathered);
                }
                if spec.scope() != Scope::Keys {
                    return Some(Next::MultiPartition(work, layout));
                }
                let (finish, logged_args) = (Finish::One(layout), slowlog_args(argv));
                let resp3 = client.resp3;
                gathered.add_transaction(PendingTxn {
                    work,
                    finish,
                    spec,
                    slowlog_args: logged_args,
                    resp3,
                });
                return None;
            }
            Plan::FanOut { batches, layout } => return Some(Next::FanOut(batches, layout)),
            Plan::Scan(scan) => return Some(Next::Scan(scan)),
            Plan::Session(run) => {
                worker.statistics.counters.borrow_mut().others += 1;
                state.info_changed = true;
                let begun = Instant::now();
                client.micros = worker.clock.micros(begun);
                if client.tracking.redirect.is_some() {
                    client.tracking.is_broken = worker.tracking().is_redirect_broken(client.id);
                }
                if client.topics.any() || client.tracking.is_on {
                    // Flush pending push messages first, because they are encoded in the current
                    // protocol version.
                    state.output.send_messages();
                }
                let then = quorate_commands::session::run(
                    run,
                    client,
                    &worker.node.stats(),
                    argv,
                    &mut reply,
                );
                state.output.set_resp3(client.resp3);
                let took = begun.elapsed();
                worker.statistics.record_time(spec, CommandClass::Other, took);
                worker.slow.record(took, Some(spec), client, || slowlog_args(argv));
                answered(worker, Some(spec), gathered);
                if then == SessionAction::Reset {
                    state.queue = None;
                    forget_watched(state, worker);
                    forget_topics(state, worker);
                    state.log_out(worker);
                }
                return (then == SessionAction::Close).then_some(Next::Close);
            }
            Plan::Node(run) => {
                worker.statistics.counters.borrow_mut().others += 1;
                state.info_changed = true;
                // These commands are rare, and `CLIENT PAUSE` needs an exact time to compute its
                // deadline.
                client.active_at = worker.setup.steady();
                return match quorate_commands::session::query(
                    run,
                    client,
                    &worker.node.stats(),
                    argv,
                    &mut reply,
                ) {
                    Some(query) => Some(Next::NodeQuery(query)),
                    None => {
                        note_untimed(spec, argv, client, worker);
                        answered(worker, Some(spec), gathered)
                    }
                };
            }
            Plan::PubSub(call) => {
                worker.statistics.counters.borrow_mut().others += 1;
                // Earlier commands must take effect before subscribers receive the message.
                return match call {
                    PubSubCall::Publish(kind) if is_answered && is_awake(state, worker) => {
                        publish(kind, argv, state, worker, &mut reply);
                        note_untimed(spec, argv, &state.client, worker);
                        answered(worker, Some(spec), gathered)
                    }
                    call => Some(Next::PubSub(call, argv.from(0).collect())),
                };
            }
            Plan::Script(command) => {
                let ScriptCommand::Call(callee) = command else {
                    worker.statistics.counters.borrow_mut().others += 1;
                    return Some(Next::Catalog(command, argv.from(0).collect()));
                };
                worker.statistics.counters.borrow_mut().scripts += 1;
                gathered.calls.get_or_insert_default().push(
                    spec,
                    callee,
                    argv,
                    client.suppresses_reply(),
                );
                return None;
            }
            Plan::Acl(command) => {
                worker.statistics.counters.borrow_mut().others += 1;
                return Some(Next::Acl(command, argv.from(0).collect()));
            }
            Plan::Rejected(error) => {
                reply.error(&error);
                return answered(worker, Some(spec), gathered);
            }
        },
    };
    let destination = worker.routes.of(one.partition);
    gathered.in_flight.op(destination, one, argv.from(1));
    let mut counters = worker.statistics.counters.borrow_mut();
    match spec.flags & WRITE != 0 {
        true => {
            counters.writes += 1;
            state.client.written.insert(one.table);
        }
        false => counters.reads += 1,
    }
    None
}

/// Returns whether a request is a `CLUSTER FENCE` with an epoch that is too high.
#[inline(never)]
fn is_huge_fence(spec: &Spec, argv: Argv<'_>, worker: &WorkerState) -> bool {
    fence::is_huge(spec, argv, || worker.clock.micros(Instant::now()) / 1000)
}

/// Applies cluster mode and tracking to a request. Breaks with the request's action if it takes
/// another path, or with `None` if it has been answered.
#[cold]
#[inline(never)]
fn apply_modes(
    spec: &'static Spec,
    argv: Argv<'_>,
    state: &mut State,
    worker: &WorkerState,
    reply: &mut Reply<'_>,
) -> ControlFlow<Option<Next>> {
    if state.client.is_cluster_mode {
        cluster_mode::intercept(spec, argv, state, worker, reply)?;
    }
    if state.client.tracking.is_on {
        if spec.name == "ping" && state.reads.may_write && state.queue.is_none() {
            worker.statistics.count_call(spec);
            return Break(Some(Next::Ping(spec, argv.from(0).collect())));
        }
        note_reads(spec, argv, state);
    }
    Continue(())
}

/// Records the keys that a tracking client's command accesses.
fn note_reads(spec: &Spec, argv: Argv<'_>, state: &mut State) {
    let State { client, queue, reads, .. } = state;
    reads.may_write |= spec.may_write() || spec.is_exec();
    // A `CLIENT CACHING` inside a transaction applies to the whole transaction.
    let sets_caching = spec.is_exec() && queue.as_ref().is_some_and(Queue::has_client_caching);
    let notes = client.tracking.tracks_reads() || sets_caching && !client.tracking.is_broadcast;
    let mut note = |key: &[u8]| {
        reads.any = true;
        if notes {
            reads.keys.push(key);
        }
    };
    match queue {
        Some(queue) if spec.is_exec() => queue.visit_keys_read(client.table, &mut note),
        Some(_) => return,
        None if client.tracking.no_loop && writes_one_key(spec, argv) => {
            reads.any = true;
            reads.writes.push(argv.get(1));
        }
        None if client.tracking.no_loop && spec.callee().is_some() => {
            visit_keys_read(spec, argv, client.table, &mut |key| {
                note(key);
                reads.writes.push(key);
            });
        }
        None => visit_keys_read(spec, argv, client.table, &mut note),
    }
    if !spec::is_client_subcommand(spec) && !spec.begins_transaction() {
        client.tracking.caching = None;
    }
}

/// Returns whether this thread has not stalled, so that its subscription table is current and
/// `PUBLISH` can run at once. Reads the clock only once per round of gathered requests.
fn is_awake(state: &mut State, worker: &WorkerState) -> bool {
    state.is_awake = state.is_awake || !worker.pubsub.has_stalled();
    state.is_awake
}

/// Records a command that is not timed. It enters the slow log only if the threshold is zero.
fn note_untimed(spec: &Spec, argv: Argv<'_>, client: &Client, worker: &WorkerState) {
    worker.slow.record(Duration::ZERO, Some(spec), client, || slowlog_args(argv));
}

/// Returns a request's arguments for the slow log, with secrets redacted.
fn slowlog_args(argv: Argv<'_>) -> SlowArgs {
    SlowArgs::new(redacted(argv))
}

impl Gathered {
    /// Returns the number of gathered script calls.
    #[inline]
    fn calls(&self) -> usize {
        self.calls.as_ref().map_or(0, |calls| calls.len())
    }

    /// Adds a multi-partition transaction to the gathered requests. One whose keys are not all
    /// known in advance runs exclusively.
    fn add_transaction(&mut self, txn: PendingTxn) {
        let TxnRequest { parts, coordinator_ops, .. } = &txn.work;
        let has_dynamic_keys = |batch: &Batch| batch.iter().any(|op| Redis::has_dynamic_keys(&op));
        match has_dynamic_keys(coordinator_ops)
            || parts.iter().any(|(_, part)| has_dynamic_keys(&part.batch))
        {
            true => self.in_flight.push_exclusive_transaction(),
            false => self.in_flight.push_transaction(),
        }
        self.transactions.push(Some(txn));
    }
}

/// Returns the routing context for the client's commands.
fn place<'a>(client: &Client, worker: &'a WorkerState) -> RoutingContext<'a> {
    worker.setup.routing_context(client.table, client.resp3)
}

/// Completes a reply that the Session has produced itself. `spec` is given if the command was
/// executed rather than rejected.
fn answered(
    worker: &WorkerState,
    spec: Option<&'static Spec>,
    gathered: &mut Gathered,
) -> Option<Next> {
    worker.statistics.note_reply(spec, gathered.in_flight.end_immediate());
    None
}

fn loading_error(worker: &WorkerState) -> String {
    match worker.node.readiness() {
        Readiness::Waiting(missing) => {
            let missing: Vec<String> = missing.iter().map(NodeId::to_string).collect();
            format!("LOADING waiting for nodes {}", missing.join(", "))
        }
        Readiness::Formed => "LOADING starting".into(),
    }
}
