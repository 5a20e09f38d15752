//! A Session: one client's connection, as a task on a Bucket's arbiter.
//!
//! All that one read brought is parsed where it lies, grouped by who serves it, and sent as one
//! message to each; their replies leave in one write, in the order of the requests. Transactions among
//! them are under way together, and with the operations beside them, as far as they have no keys in
//! common ([`flight`]). Commands about more than keys wait for the replies of those before them and
//! hold back those after them. So a connection's commands take effect in the order it sent them.

mod acl;
mod ask;
mod blocked;
mod catalog;
mod convoy;
mod flight;
mod guard;
mod http;
mod messages;
mod node_query;
mod outcome;
mod redirect;
mod scripts;
mod transaction;

pub use self::http::{admit, run};

use self::flight::{Away, Begun, Finish, HELD_BYTES_MAX, Sink, Spread, TRANSACTIONS_MAX};
use self::guard::{Barred, Guard};
use self::messages::{forget_topics, publish};
use self::node_query::killed;
use self::scripts::{Calls, is_call};
use self::transaction::{control_transaction, enqueue, forget_watched, waits_for_exec};
use crate::actors::local::{Entry, Local, Outlet};
use crate::net::listen::{SocketAddr, TcpStream};
use quorate_base::ids::{NodeId, PartitionId};
use quorate_batch::Batch;
use quorate_batch::flight::Flight;
use quorate_batch::machine::{Machine, Scope};
use quorate_cluster::barrier::Standing;
use quorate_commands::Redis;
use quorate_commands::acl::{AclCommand, public_words};
use quorate_commands::argv::{Argv, ArgvBuf};
use quorate_commands::blocked::BlockedCall;
use quorate_commands::client::{Client, Then};
use quorate_commands::latency::{SlowArgs, Spelling};
use quorate_commands::node_query::NodeQuery;
use quorate_commands::plan::{self, PieceLayout, Placing, Plan};
use quorate_commands::pubsub::{self, PubSubCall};
use quorate_commands::reply::Reply;
use quorate_commands::scan::Walk;
use quorate_commands::scripts::ScriptCommand;
use quorate_commands::spec::{
    self, ADMIN, BLOCKING, LOADING, NO_AUTH, Run, STREAM_BLOCKS, Spec, WRITE,
};
use quorate_commands::tracking::{visit_keys_read, writes_one_key};
use quorate_commands::transaction::{Queue, Script, Watching};
use quorate_config::Encryption;
use quorate_resp::{Limits, Requests};
use quorate_transport::stream::{Reader, Stream};
use quorate_txn::protocol::Work;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::io::poll_read_buf;

/// Bytes of requests that are gathered before they are served.
const GATHER_BYTES_MAX: usize = 4 << 20;

/// Room for what a read brings, at first and at least.
const READ_BYTES: usize = 16 << 10;

/// The same for a client that subscribes.
const QUIET_READ_BYTES: usize = 256;

/// Replies that a client has not taken: with more of them its next commands wait, unless it takes
/// none while it has more to say.
const UNSENT_BYTES: usize = 8 << 20;

/// A client that has taken none of its replies for so long is not reading.
const STALL: Duration = Duration::from_millis(50);

/// How long a client whose replies have reached `limits.output_buffer` may take to read some.
const READ_SOME: Duration = Duration::from_secs(5);

/// Serves a client until it leaves.
pub async fn serve(stream: TcpStream, encryption: Encryption, id: u64, local: Rc<Local>) {
    local.counters.borrow_mut().connections_opened += 1;
    let address = |address: io::Result<SocketAddr>| {
        address.map(|address| address.to_string()).unwrap_or_default()
    };
    let now = local.setup.steady();
    let client = Client::new(id, address(stream.peer_addr()), address(stream.local_addr()), now);
    let place = local.enter(&client);
    let received =
        Box::pin(guard::receive(stream, encryption, &client, &place.entry, &local)).await;
    let Some((stream, half)) = received.map(Stream::split) else { return };
    let client = Client { is_encrypted: stream.is_encrypted(), ..client };
    let outlet = Rc::new(Outlet::new(half, place.entry.clone(), local.clone()));
    *place.entry.outlet.borrow_mut() = Rc::downgrade(&outlet);
    let mut session =
        Session::new(stream, outlet.clone(), client, local.clone(), place.entry.clone());
    if let Err(error) = outlet.alongside(session.run()).await {
        log::debug!(target: "session", "client {id}: {error}");
    }
    forget_watched(&mut session.state, &session.local);
    forget_topics(&mut session.state, &session.local);
}

struct Session {
    stream: Reader,
    outlet: Rc<Outlet>,
    /// How many bytes of what was kept for it the client had taken when it was last seen to take
    /// none.
    stalled: Option<u64>,
    state: State,
    local: Rc<Local>,
    /// What others see of it.
    entry: Rc<Entry>,
    /// What the node's clients ask, for one that monitors them.
    feed: Option<mpsc::Receiver<Arc<[u8]>>>,
    /// A command that waits for a pause to end.
    held: ArgvBuf,
    /// The command that waits for all before it, for the slow log.
    said: SlowArgs,
    /// The name of the first gathered command as the client spelled it, for the slow log.
    spelling: Spelling,
    /// Whether its client does not want its reply.
    mute: bool,
    /// Which of the arbiter's settings it knows.
    settings: u64,
    limits: Limits,
    input: Vec<u8>,
    requests: Requests,
    gathered: Gathered,
    /// The batch that is away of each destination.
    away: Vec<Away>,
    /// Transactions that are under way.
    begun: Vec<Begun>,
    out: Vec<u8>,
    /// Walks so far: no two throw the same dice.
    walks: u64,
}

/// What a connection is in the midst of.
struct State {
    client: Client,
    /// Whether the client may have changed in more than what every request changes.
    redraw: bool,
    /// Commands since `MULTI`.
    queue: Option<Queue>,
    watching: Watching,
    /// What it may do.
    guard: Guard,
    /// Its login and its topics.
    entry: Rc<Entry>,
    /// What it is about to read, if it keeps copies of keys.
    reads: Reads,
    outlet: Rc<Outlet>,
    /// The arbiter was seen not to have stood still, since it was last read from the client.
    is_awake: bool,
    /// The held request calls only `no-writes` scripts, so a pause of writes does not apply to it.
    passes_pause: bool,
}

/// What a client that keeps copies of keys reads.
#[derive(Default)]
struct Reads {
    /// Whether it reads anything.
    any: bool,
    /// Keys whose changes it wants to hear of for that.
    keys: ArgvBuf,
    /// Keys that it writes, if it does not want to hear of that; and whether it does so now.
    writes: ArgvBuf,
    writing: bool,
}

/// Requests that are served together.
struct Gathered {
    flight: Flight,
    /// The transactions among them, until they are begun.
    spreads: Vec<Option<Spread>>,
    /// Calls of scripts, behind all others.
    calls: Option<Box<Calls>>,
}

/// What comes after the requests gathered.
enum Next {
    /// Serve them and go on with what is left of the input.
    Flush,
    /// The input holds no further request.
    Read,
    /// A transaction on whole partitions: it waits for them.
    Spread(Work, PieceLayout),
    /// The same, without locks: each partition at its own moment.
    Each(Vec<(PartitionId, Batch)>, PieceLayout),
    /// `WATCH`, of keys that are not watched yet, and how their versions are asked for.
    Watch(ArgvBuf, Plan),
    /// `EXEC`, of a queue and what it watches, or one that changes the connection.
    Exec(Work, Script),
    /// `EXEC` of a queue that calls scripts.
    ScriptedExec(Queue),
    /// A command about scripts or functions.
    Catalog(ScriptCommand, ArgvBuf),
    /// A command that needs the users.
    Acl(AclCommand, ArgvBuf),
    /// A command that is held until the users are confirmed.
    Unconfirmed,
    /// A step after the other.
    Walk(Walk),
    /// A command that waits until there is something for it, and for how many milliseconds.
    Block(BlockedCall, u64),
    /// A command about the whole node.
    NodeQuery(NodeQuery),
    /// A command about messages.
    Messages(PubSubCall, ArgvBuf),
    /// A command that is held until a pause is over.
    Held,
    /// `RESET`, held until the client subscribes to nothing.
    Leave,
    /// What follows them is no request: this is told, and the connection ends.
    Malformed(Vec<u8>),
    /// The connection ends with them.
    Close,
}

impl Session {
    fn new(
        stream: Reader,
        outlet: Rc<Outlet>,
        client: Client,
        local: Rc<Local>,
        entry: Rc<Entry>,
    ) -> Session {
        let limits = node_query::limits(&local);
        let destinations = local.book.destinations();
        let flight = Flight::new(destinations, HELD_BYTES_MAX);
        Session {
            stream,
            outlet: outlet.clone(),
            stalled: None,
            state: State {
                client,
                redraw: false,
                queue: None,
                watching: Watching::default(),
                guard: Guard::default(),
                entry: entry.clone(),
                reads: Reads::default(),
                is_awake: false,
                passes_pause: false,
                outlet,
            },
            local,
            entry,
            feed: None,
            held: ArgvBuf::default(),
            said: SlowArgs::default(),
            spelling: Spelling::default(),
            mute: false,
            settings: 0,
            limits,
            input: Vec::with_capacity(READ_BYTES),
            requests: Requests::new(),
            gathered: Gathered { flight, spreads: Vec::new(), calls: None },
            away: (0..destinations).map(|_| Away::Here).collect(),
            begun: Vec::new(),
            out: Vec::new(),
            walks: 0,
        }
    }

    async fn run(&mut self) -> io::Result<()> {
        while self.fill().await? {
            self.state.guard.has_waited = false;
            loop {
                if !self.knows_login() {
                    Box::pin(self.review_login()).await?;
                }
                if self.entry.signal.is_killed() {
                    return Ok(());
                }
                let next = self.gather();
                let reads = self.state.reads.any;
                if reads {
                    // Apart: other connections need no room for it.
                    Box::pin(self.begin_reads()).await?;
                }
                self.fly(Sink::Client).await?;
                if self.gathered.calls() > 0 {
                    Box::pin(self.call_scripts()).await?;
                }
                if self.state.reads.writing {
                    Box::pin(self.end_writes()).await?;
                }
                if reads
                    && !matches!(
                        next,
                        Next::Exec(..) | Next::ScriptedExec(_) | Next::Spread(..) | Next::Each(..)
                    )
                {
                    self.end_reads();
                }
                if self.local.is_crowded() {
                    self.wait_for_arrival().await?;
                }
                match next {
                    Next::Flush => continue,
                    Next::Read => break,
                    _ => {}
                }
                let begun = Instant::now();
                // What is rare is put apart: connections that do not ask for it need no room for it.
                match next {
                    Next::Flush | Next::Read => {}
                    Next::Spread(work, layout) => {
                        Box::pin(self.spread(work, layout)).await?;
                        self.note_last(begun);
                    }
                    Next::Each(batches, layout) => {
                        Box::pin(self.each(batches, layout)).await?;
                        self.note_last(begun);
                    }
                    Next::NodeQuery(query) => {
                        Box::pin(self.answer_query(query)).await?;
                        self.note_last(begun);
                    }
                    Next::Messages(call, argv_buf) => {
                        // What a client subscribes to is no reply: it hears of it all the same.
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
                        let mut reply = Reply::new(&mut self.out, self.state.client.resp3);
                        Box::pin(catalog::serve(&self.local, command, argv_buf.argv(), &mut reply))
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
                            !Box::pin(self.local.await_confirmed_users()).await;
                    }
                    Next::Walk(walk) => {
                        Box::pin(self.walk(walk)).await?;
                        self.note_last(begun);
                    }
                    Next::Block(call, ms) => Box::pin(self.block(call, ms)).await?,
                    Next::Held => Box::pin(self.wait_for_pause()).await?,
                    Next::Leave => Box::pin(self.leave_topics()).await,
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
        }
        self.finish().await
    }

    /// Reads what the client sent. False when it has closed, or the Session is to end.
    async fn fill(&mut self) -> io::Result<bool> {
        self.show();
        if self.feed.is_some() {
            self.pass_on().await?;
        }
        let lacking = self.requests.needs(self.input.len()) - self.input.len();
        let mut least = READ_BYTES / 2;
        if self.state.client.topics.any() && self.input.is_empty() {
            // It listens, and has little to say: there may be very many of its kind.
            least = QUIET_READ_BYTES;
            if self.input.capacity() > least {
                self.input = Vec::new();
            }
        }
        self.input.reserve(lacking.clamp(least, GATHER_BYTES_MAX));
        let Session { stream, input, entry, .. } = self;
        entry.is_awaited.set(true);
        let read = poll_fn(|context| {
            if entry.signal.poll(context) {
                return Poll::Ready(Ok(0));
            }
            poll_read_buf(Pin::new(&mut *stream), context, input)
        })
        .await;
        entry.is_awaited.set(false);
        let read = read?;
        self.local.counters.borrow_mut().bytes_in += read as u64;
        Ok(read > 0)
    }

    /// Takes requests from the input, as many as can be served together.
    fn gather(&mut self) -> Next {
        let mut next = Next::Read;
        let (mut bytes, mut calls) = (0, 0);
        let pipeline = self.state.guard.pipeline(&self.local);
        self.state.is_awake = false;
        // Once: operations on a key go to one and the same node.
        self.local.look_up_routes();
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
                    self.state.client.begin_answer();
                    self.mute = self.state.client.holds_answer();
                    next = Next::Malformed(error.reply_text());
                    break;
                }
            };
            if calls > 0 && !is_call(argv, &self.state.guard) {
                // A script may touch any key, so what follows it waits.
                self.held = argv.from(0).collect();
                next = Next::Flush;
                break;
            }
            if bytes == 0 {
                self.spelling.note(argv.name());
            }
            bytes += argv.bytes();
            self.state.client.begin_answer();
            let request = request(argv, &mut self.state, &self.local, &mut self.gathered);
            if let Some(waits @ (Next::Held | Next::Leave | Next::Unconfirmed)) = request {
                self.held = argv.from(0).collect();
                next = waits;
                break;
            }
            self.mute = self.state.client.holds_answer();
            if let Some(waits) = request {
                if self.mute && matches!(waits, Next::Close) {
                    // It is answered already.
                    self.gathered.flight.mute_last();
                }
                self.said = said(argv);
                next = waits;
                break;
            }
            calls = self.gathered.calls();
            let flight = &mut self.gathered.flight;
            if calls > 0 {
                bytes += self.state.guard.restrictions().len();
            } else if self.mute {
                flight.mute_last();
            }
            if flight.len() + calls >= pipeline
                || bytes >= GATHER_BYTES_MAX
                || flight.spreads() >= TRANSACTIONS_MAX
            {
                next = Next::Flush;
                break;
            }
        }
        self.state.passes_pause = false;
        let done = self.requests.done();
        self.input.drain(..done);
        self.requests.dropped(done);
        next
    }

    async fn write_out(&mut self) -> io::Result<()> {
        let out = std::mem::take(&mut self.out);
        self.local.note_reply(self.state.client.last, &out);
        // What waits for the reply goes on without it, if the client wants none.
        self.write(if self.mute { &[] } else { &out }).await?;
        self.out = out;
        self.out.clear();
        self.recycle();
        Ok(())
    }

    /// Notes how long the command that waited for all before it took.
    fn note_last(&mut self, begun: Instant) {
        let said = std::mem::take(&mut self.said);
        if let Some(spec) = self.state.client.last {
            self.note_said(spec, said, begun);
        }
    }

    /// Whether a reply of so many bytes may be written, beside those that are not taken yet.
    fn admit(&self, bytes: usize) -> io::Result<()> {
        let max = self.local.setup.limits.output_buffer;
        let bytes = bytes + self.outlet.unsent();
        if bytes > max {
            let (id, address) = (self.state.client.id, &self.state.client.address);
            log::warn!(
                target: "session",
                "closing client {id} at {address}: its replies take {bytes} bytes, where {max} are \
                 allowed"
            );
            return Err(io::Error::other("its replies are too long"));
        }
        Ok(())
    }

    async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let max = self.local.setup.limits.output_buffer;
        if bytes.len() <= max && bytes.len() + self.outlet.unsent() > max {
            // A reader that has paused goes on; only one that reads nothing is closed.
            self.wait_for_room(max - bytes.len()).await?;
        }
        self.admit(bytes.len())?;
        self.local.counters.borrow_mut().bytes_out += bytes.len() as u64;
        self.outlet.send(bytes)?;
        match self.outlet.unsent() > UNSENT_BYTES {
            true => self.wait_for_reader().await,
            false => Ok(()),
        }
    }
}

/// Takes one request: onto its destination's batch, or answered here. Returns what has to wait
/// until everything before it is answered.
#[inline]
fn request(
    argv: Argv<'_>,
    state: &mut State,
    local: &Rc<Local>,
    gathered: &mut Gathered,
) -> Option<Next> {
    let is_answered = gathered.flight.is_answered();
    let mut reply = Reply::new(gathered.flight.own(), state.client.resp3);
    let Some(spec) = quorate_commands::resolve(argv, &mut reply) else {
        if quorate_commands::is_http(argv) {
            local.warn_of_http(&state.client);
            gathered.flight.retract_own();
            return Some(Next::Close);
        }
        spec::lookup(argv.name()).into_iter().for_each(|spec| local.reject(spec));
        state.queue.as_mut().into_iter().for_each(Queue::spoil);
        if quorate_commands::is_exec(argv) {
            state.queue = None;
            forget_watched(state, local);
        }
        return answered(local, None, gathered);
    };
    if !state.guard.surely_allows(spec, argv) {
        match guard::check(spec, argv, state, local, &mut reply) {
            Ok(()) => {}
            Err(Barred::Answered) => return answered(local, None, gathered),
            Err(Barred::Unconfirmed) => return Some(Next::Unconfirmed),
        }
    }
    if local.holds(spec, state.queue.as_ref()) && !std::mem::take(&mut state.passes_pause) {
        return Some(Next::Held);
    }
    if spec.name == "reset" && state.client.topics.any() {
        return Some(Next::Leave);
    }
    state.client.last = Some(spec);
    if local.is_watched() {
        if state.client.monitor && spec.data().is_some() {
            // Redis takes those who monitor for replicas.
            reply.error("ERR Replica can't interact with the keyspace");
            local.reject(spec);
            state.queue.as_mut().into_iter().for_each(Queue::spoil);
            return answered(local, None, gathered);
        }
        if spec.flags & (ADMIN | NO_AUTH) == 0 {
            local.show(&state.client, argv);
        }
    }
    if state.client.topics.any() && !state.client.resp3 && !pubsub::is_admitted(spec) {
        reply.error(&format!(
            "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are \
             allowed in this context",
            spec::full_name(spec)
        ));
        local.reject(spec);
        state.queue.as_mut().into_iter().for_each(Queue::spoil);
        return answered(local, None, gathered);
    }
    let loading = spec.flags & LOADING != 0 && spec.data().is_none();
    if !loading && !local.serves() {
        reply.error(&waiting(local));
        local.reject(spec);
        state.queue.as_mut().into_iter().for_each(Queue::spoil);
        return answered(local, None, gathered);
    }
    local.count_call(spec);
    if state.client.tracking.is_on {
        note_reads(spec, argv, state);
    }
    if state.queue.is_some() && waits_for_exec(spec) {
        enqueue(spec, argv, state, local, &mut reply);
        return answered(local, Some(spec), gathered);
    }
    if let Run::Control(control) = spec.run {
        let next = control_transaction(control, spec, argv, state, local, &mut reply);
        return match next {
            Some(Next::Exec(work, script)) if flight::suits_exec(&work, &script) => {
                state.redraw = true;
                let resp3 = state.client.resp3;
                let said = said(argv);
                let finish = Finish::Exec(script);
                gathered.spread(Spread { work, finish, spec, said, resp3 });
                None
            }
            Some(next) => Some(next),
            None => {
                note_untimed(spec, argv, &state.client, local);
                answered(local, Some(spec), gathered)
            }
        };
    }
    let client = &mut state.client;
    let place = place(client, local);
    // One test for both flags keeps the path of other commands short.
    if spec.flags & (BLOCKING | STREAM_BLOCKS) != 0 {
        if spec.flags & BLOCKING != 0
            && let Some((call, ms)) = BlockedCall::new(spec, argv, &place)
        {
            // As in Redis, the time spent waiting does not count.
            note_untimed(spec, argv, client, local);
            client.written.record(spec, argv, client.table);
            state.entry.login.ongoing.replace(argv.from(0).collect());
            return Some(Next::Block(call, ms));
        }
        if let Some(sized) = local.with_block_size(spec, argv)
            && let Some(head) = plan::route_one(spec, argv, &place)
        {
            gathered.flight.op(local.route(head.partition), head, sized.argv().from(1));
            client.written.insert(head.table);
            local.counters.borrow_mut().writes += 1;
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
            Plan::One(head) => head,
            Plan::Spread { work, layout } => {
                if let Some(refused) = node_query::refuse_spread(argv, local) {
                    reply.error(&refused);
                    return answered(local, Some(spec), gathered);
                }
                if spec.scope() != Scope::Keys {
                    return Some(Next::Spread(work, layout));
                }
                let (finish, said) = (Finish::One(layout), said(argv));
                let resp3 = client.resp3;
                gathered.spread(Spread { work, finish, spec, said, resp3 });
                return None;
            }
            Plan::Each { batches, layout } => return Some(Next::Each(batches, layout)),
            Plan::Walk(walk) => return Some(Next::Walk(walk)),
            Plan::Session(run) => {
                local.counters.borrow_mut().others += 1;
                state.redraw = true;
                let begun = Instant::now();
                client.micros = local.micros(begun);
                if client.tracking.redirect.is_some() {
                    client.tracking.is_broken = local.is_redirect_broken(client.id);
                }
                if client.topics.any() || client.tracking.is_on {
                    // What was told before leaves before, in the protocol that the client has read so far.
                    state.outlet.send_messages();
                }
                let then = run(client, &local.facts(), argv, &mut reply);
                state.outlet.speak(client.resp3);
                let took = begun.elapsed();
                local.spend(spec, took);
                local.note_round(took, Some(spec), client, || said(argv));
                answered(local, Some(spec), gathered);
                if then == Then::Reset {
                    state.queue = None;
                    forget_watched(state, local);
                    forget_topics(state, local);
                    state.log_out(local);
                }
                return (then == Then::Close).then_some(Next::Close);
            }
            Plan::Node(run) => {
                local.counters.borrow_mut().others += 1;
                state.redraw = true;
                // Rare and about the node's clock: a pause ends when it says.
                client.active_at = local.setup.steady();
                return match run(client, &local.facts(), argv, &mut reply) {
                    Some(query) => Some(Next::NodeQuery(query)),
                    None => {
                        note_untimed(spec, argv, client, local);
                        answered(local, Some(spec), gathered)
                    }
                };
            }
            Plan::PubSub(call) => {
                local.counters.borrow_mut().others += 1;
                // What comes before a message has taken effect when it is heard.
                return match call {
                    PubSubCall::Publish(kind) if is_answered && is_awake(state, local) => {
                        publish(kind, argv, state, local, &mut reply);
                        note_untimed(spec, argv, &state.client, local);
                        answered(local, Some(spec), gathered)
                    }
                    call => Some(Next::Messages(call, argv.from(0).collect())),
                };
            }
            Plan::Script(command) => {
                local.counters.borrow_mut().others += 1;
                let ScriptCommand::Call(callee) = command else {
                    return Some(Next::Catalog(command, argv.from(0).collect()));
                };
                gathered.calls.get_or_insert_default().push(
                    spec,
                    callee,
                    argv,
                    client.holds_answer(),
                );
                return None;
            }
            Plan::Acl(command) => {
                local.counters.borrow_mut().others += 1;
                return Some(Next::Acl(command, argv.from(0).collect()));
            }
            Plan::Refused(error) => {
                reply.error(&error);
                return answered(local, Some(spec), gathered);
            }
        },
    };
    let destination = local.route(one.partition);
    gathered.flight.op(destination, one, argv.from(1));
    let mut counters = local.counters.borrow_mut();
    match spec.flags & WRITE != 0 {
        true => {
            counters.writes += 1;
            state.client.written.insert(one.table);
        }
        false => counters.reads += 1,
    }
    None
}

/// Notes what a client reads that keeps copies of keys.
#[cold]
fn note_reads(spec: &Spec, argv: Argv<'_>, state: &mut State) {
    let State { client, queue, reads, .. } = state;
    // In a transaction one word holds for all of it.
    let says = spec.executes() && queue.as_ref().is_some_and(Queue::says_what_is_kept);
    let notes = client.tracking.notes_reads() || says && !client.tracking.is_broadcast;
    let mut note = |key: &[u8]| {
        reads.any = true;
        if notes {
            reads.keys.push(key);
        }
    };
    match queue {
        Some(queue) if spec.executes() => queue.visit_keys_read(client.table, &mut note),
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
    if !spec.is_about_clients() && !spec.begins_transaction() {
        client.tracking.caching = None;
    }
}

/// Whether the arbiter knows all subscribers: the clock is looked at once for all that is gathered together.
fn is_awake(state: &mut State, local: &Local) -> bool {
    state.is_awake = state.is_awake || !local.has_slept();
    state.is_awake
}

/// Offers the slow log a command that is not timed. It is logged only if the threshold is zero.
fn note_untimed(spec: &Spec, argv: Argv<'_>, client: &Client, local: &Local) {
    local.note_round(Duration::ZERO, Some(spec), client, || said(argv));
}

/// A request's words for the slow log, without secrets.
fn said(argv: Argv<'_>) -> SlowArgs {
    let public = public_words(argv);
    SlowArgs::new((0..argv.len()).map(|at| if at < public { argv.get(at) } else { b"(redacted)" }))
}

impl Gathered {
    /// How many calls of scripts there are.
    #[inline]
    fn calls(&self) -> usize {
        self.calls.as_ref().map_or(0, |calls| calls.len())
    }

    /// Gathers a transaction.
    fn spread(&mut self, spread: Spread) {
        let Work { shares, script, .. } = &spread.work;
        let roams = |batch: &Batch| batch.iter().any(|op| Redis::roams(&op));
        match roams(script) || shares.iter().any(|(_, share)| roams(&share.batch)) {
            true => self.flight.spread_alone(),
            false => self.flight.spread(),
        }
        self.spreads.push(Some(spread));
    }
}

/// Where the client's commands are asked.
fn place<'a>(client: &Client, local: &'a Local) -> Placing<'a> {
    local.placing(client.table, client.resp3)
}

/// Ends a reply that the Session gave itself; `spec` if it is that of a command that was begun.
fn answered(local: &Local, spec: Option<&'static Spec>, gathered: &mut Gathered) -> Option<Next> {
    local.note_reply(spec, gathered.flight.end_own());
    None
}

fn waiting(local: &Local) -> String {
    match local.standing() {
        Standing::Waiting(missing) => {
            let missing: Vec<String> = missing.iter().map(NodeId::to_string).collect();
            format!("LOADING waiting for nodes {}", missing.join(", "))
        }
        Standing::Formed => "LOADING starting".into(),
    }
}
