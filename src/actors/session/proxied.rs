//! A Session whose client is a proxy. [`quorate_proxy`] describes the protocol, and its
//! [`ProxyLink`] makes the decisions.

use super::next::Next;
use super::notices::process_notices;
use super::{Session, State};
use crate::actors::executor::{Executor, ReplyLimit};
use crate::actors::tags::RoundTag;
use crate::actors::worker::{ClientEntry, OutputBuffer, WorkerState};
use crate::actors::{admin, script_catalog};
use crate::net::listen::SocketAddr;
use quorate_base::ids::{ClusterId, Millis, Now, PartitionId, TableIndex};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::Batch;
use quorate_batch::tag::{FenceReply, WindowTag, decode};
use quorate_cluster::map::MemberState;
use quorate_commands::argv::Argv;
use quorate_commands::client::ReplyMode;
use quorate_commands::plan::RoutingContext;
use quorate_commands::receipts;
use quorate_commands::reply::Reply;
use quorate_commands::spec::{Run, Spec};
use quorate_lua::ScriptFlags;
use quorate_proxy::effect::CommandEffect;
use quorate_proxy::link::{Logging, ProxyLink};
use quorate_proxy::protocol::{
    DoubtfulWindow, HEARTBEAT_MS, ListedNode, Membership, PROBE_NAME, ProxyStatus, ToNode, ToProxy,
    WindowHeader, WindowKind, WindowProgress,
};
use quorate_proxy::recovery::{audit_notices, resolve};
use quorate_scripting::attempts::Divided;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::io;
use std::ops::ControlFlow::{self, Break, Continue};
use std::rc::{Rc, Weak};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The time in ms after which a progress carries the node's status again.
const STATUS_MS: u64 = 1_000;

/// The delay before a fence is sent for the third time or later. The second follows the first at once.
const FENCE_DELAY: Duration = Duration::from_millis(5);

/// The state of a connection from a proxy.
pub(super) struct Proxied {
    pub link: ProxyLink,
    pulse: Rc<Pulse>,
    /// The time at which a progress last carried the status.
    status_at: Millis,
}

/// The state that a Session shares with the task that sends its heartbeats.
#[derive(Default)]
struct Pulse {
    /// Whether the proxy expects heartbeats.
    is_wanted: Cell<bool>,
    /// Whether the connection is the proxy's own, which only watches the node.
    is_probe: bool,
    is_encrypted: bool,
    /// Whether a blocked command is between two attempts.
    is_waiting: Cell<bool>,
    /// The latest time that a heartbeat has promised as the stamp of the next attempt.
    stamp: Cell<Millis>,
}

/// Handles a request with an unknown name. Breaks with its action if it is a proxy's message, which
/// gets no reply in the round.
pub(super) fn on_message(
    argv: Argv<'_>,
    state: &mut State,
    worker: &Rc<WorkerState>,
    executor: &mut Executor,
) -> ControlFlow<Option<Next>> {
    let gathered = executor.round.len();
    let is_expected = match &state.proxied {
        Some(proxied) => !proxied.link.is_open(gathered),
        None => gathered == 0 && state.output.sent() == 0 && !state.client.is_cluster_mode,
    };
    let next = match (is_expected.then(|| ToNode::read(argv)).flatten(), &mut state.proxied) {
        (Some(ToNode::Hello { client }), None) => {
            greet(client, state, worker);
            None
        }
        (Some(ToNode::Window(header)), Some(_)) => begin_window(header, state, worker, executor),
        (Some(ToNode::Recover(window)), Some(_)) => Some(Next::Recover(Box::new(window))),
        _ => return Continue(()),
    };
    executor.round.discard_immediate();
    keep_skip(state);
    Break(next)
}

/// Undoes the use of a `CLIENT REPLY SKIP`, which applies to the next command that gets a reply.
fn keep_skip(state: &mut State) {
    if state.client.reply_mode == ReplyMode::Skipping {
        state.client.reply_mode = ReplyMode::SkipNext;
    }
}

/// Returns whether the request that follows `gathered` unanswered ones may run in the current window.
/// [`ProxyLink::admit_write`] explains why it may not.
pub(super) fn admit(
    spec: &Spec,
    argv: Argv<'_>,
    gathered: usize,
    state: &mut State,
    worker: &Rc<WorkerState>,
) -> bool {
    let Some(proxied) = state.proxied.as_mut().filter(|own| own.link.is_pipelined()) else {
        return true;
    };
    let logging = match &state.queue {
        None => logging_of(spec, argv, worker),
        Some(_) if !spec.is_exec() => None,
        Some(queue) => {
            queue.commands().filter_map(|(spec, argv)| logging_of(spec, argv, worker)).max()
        }
    };
    let is_admitted = logging.is_none_or(|logging| proxied.link.admit_write(logging, gathered));
    if !is_admitted {
        keep_skip(state);
    }
    is_admitted
}

/// Returns whether a command will log a receipt, or `None` if the proxy expects none.
fn logging_of(spec: &Spec, argv: Argv<'_>, worker: &Rc<WorkerState>) -> Option<Logging> {
    if CommandEffect::of_call(spec, argv) != CommandEffect::Write {
        return None;
    }
    let Some(callee) = spec.callee() else { return Some(Logging::Always) };
    let now = (worker.setup.clock)();
    // Another node may have flushed or replaced the script.
    if script_catalog::lease_expired(worker, now) {
        return Some(Logging::Unknown);
    }
    Some(match worker.scripts.cache.borrow().find(callee, argv.get(1), now) {
        Some(script) if script.flags.has(ScriptFlags::NO_WRITES) => Logging::Never,
        Some(_) => Logging::Always,
        None => Logging::Unknown,
    })
}

fn greet(client: Option<String>, state: &mut State, worker: &Rc<WorkerState>) {
    let pulse = Pulse {
        is_probe: client.is_none(),
        is_encrypted: state.client.is_encrypted,
        ..Pulse::default()
    };
    let pulse = Rc::new(pulse);
    if pulse.is_probe {
        state.client.lib_name = PROBE_NAME.into();
    }
    // The address goes into the audit log, so it must be nothing else.
    let parse = |address: String| address.parse::<SocketAddr>().map(|own| own.to_string());
    state.client.origin = client.map(|address| parse(address).unwrap_or("unix".into()).into());
    state.output.begin_frames();
    actix_rt::spawn(send_heartbeats(
        Rc::downgrade(&pulse),
        Rc::downgrade(&state.output),
        state.entry.clone(),
        worker.clone(),
    ));
    state.proxied =
        Some(Box::new(Proxied { link: ProxyLink::default(), pulse, status_at: Millis(0) }));
    (state.has_modes, state.info_changed) = (true, true);
}

fn begin_window(
    header: WindowHeader,
    state: &mut State,
    worker: &WorkerState,
    executor: &mut Executor,
) -> Option<Next> {
    let Proxied { link, pulse, .. } = &mut **state.proxied.as_mut()?;
    let (id, window) = (header.id, link.tag(&header.id, &state.client));
    let is_refused = !id.is_valid((worker.setup.clock)().wall)
        || header.kind == WindowKind::Requests
            && (id.layout != worker.layout.get() || !header.is_final && !wants_clients(worker));
    if header.kind == WindowKind::Setup {
        state.client.written = header.written;
    } else if header.recovered.as_ref().is_some_and(|outcome| !outcome.answers.is_empty()) {
        state.client.written.insert(state.client.table);
    }
    let tag = RoundTag { window, first: id.first, is_alone: id.end.wrapping_sub(id.first) == 1 };
    match &mut executor.tag {
        Some(known) => **known = tag,
        None => executor.tag = Some(Box::new(tag)),
    }
    state.watching.is_lost |= header.has_lost_watch;
    pulse.is_wanted.set(true);
    link.begin(header);
    if is_refused {
        link.fail(ToProxy::Returned);
    }
    (link.failure().is_some() || id.first >= id.end).then_some(Next::Flush)
}

/// Returns whether this node is ready, is not about to stop, and belongs to the primary.
fn wants_clients(worker: &WorkerState) -> bool {
    worker.node.accepts_all() && !worker.clients.is_draining() && !worker.pauses.drops_abandoned()
}

/// Returns the node's state. A client that has logged in also gets its table's leader, and the list of
/// nodes if it `needs_nodes`.
fn status(worker: &WorkerState, entry: &ClientEntry, pulse: &Pulse, needs_nodes: bool) -> ToProxy {
    let (router, map) = (&worker.router, worker.router.map());
    let counted = || map.members.iter().filter(|(_, member)| member.state != MemberState::Joining);
    let is_cut_off = 2 * counted().filter(|(id, _)| worker.node.is_responsive(**id)).count()
        <= counted().count();
    let is_active =
        map.members.get(&router.node).is_some_and(|own| own.state == MemberState::Active);
    let membership = entry.login.user().map(|_| {
        let (table, slot_map) = (entry.info.borrow().table, &worker.setup.slot_map);
        let partitions = slot_map.stored(table);
        let busiest = map.busiest.filter(|id| partitions.iter().any(|own| own == *id));
        let led = (partitions.count() == 1).then(|| partitions.first()).or(busiest);
        let stats = worker.node.stats();
        let nodes = stats.cluster.iter().filter(|_| needs_nodes).map(|one| ListedNode {
            node: one.node,
            host: one.host.clone(),
            port: one.tls_port.filter(|_| pulse.is_encrypted).unwrap_or(one.port),
        });
        Membership {
            cluster: ClusterId(router.cluster_id.load(Ordering::Relaxed)),
            node: router.node.0,
            leader: led.filter(|_| !slot_map.is_eventual(table)).map(|id| router.leader(id).0),
            nodes: nodes.collect(),
        }
    });
    let (Now { wall: time, mono }, is_waiting) = ((worker.setup.clock)(), pulse.is_waiting.get());
    if is_waiting {
        pulse.stamp.set(pulse.stamp.get().max(time));
    }
    ToProxy::Status(Box::new(ProxyStatus {
        is_serving: wants_clients(worker) && is_active && !is_cut_off,
        is_cut_off,
        time,
        mono,
        lacks_receipts: !TableIndex::all().all(|table| worker.has_receipts(table)),
        is_waiting,
        layout: worker.layout.get(),
        membership: membership.filter(|own| own.cluster.0 != 0),
    }))
}

/// Sends heartbeats until the Session ends.
async fn send_heartbeats(
    pulse: Weak<Pulse>,
    output: Weak<OutputBuffer>,
    entry: Rc<ClientEntry>,
    worker: Rc<WorkerState>,
) {
    loop {
        sleep(Duration::from_millis(HEARTBEAT_MS)).await;
        let Some((pulse, output)) = pulse.upgrade().zip(output.upgrade()) else { return };
        // A proxy that is not reading needs no proof of life.
        if (pulse.is_wanted.get() || pulse.is_probe) && output.unsent() == 0 {
            // The Session's next write fails too.
            let _ = output.send_control(&status(&worker, &entry, &pulse, pulse.is_probe));
        }
    }
}

/// The fences of a window in the partitions of some tables.
struct Fences {
    window: WindowTag,
    tables: Vec<TableIndex>,
    /// The partitions of the latest parts, and those that have confirmed the fence.
    asked: Vec<PartitionId>,
    done: BTreeSet<PartitionId>,
}

impl Divided for Fences {
    fn divide_again(&mut self, place: &RoutingContext<'_>) -> Option<Vec<(PartitionId, Batch)>> {
        let all = BTreeSet::from_iter(
            self.tables.iter().flat_map(|table| place.slot_map.partitions_of(*table).iter()),
        );
        self.asked = all.difference(&self.done).copied().collect();
        Some(self.asked.iter().map(|id| (*id, receipts::fence(*id, &self.window))).collect())
    }
}

impl Session {
    /// Drops the requests behind the cut of a window. Returns the next action, or `None` if there are none.
    #[inline(never)]
    pub(super) fn drop_unwanted(&mut self) -> Option<Next> {
        let link = &mut self.state.proxied.as_mut().filter(|own| own.link.has_unwanted())?.link;
        while link.has_unwanted() {
            match self.input.next() {
                Ok(Some(_)) => link.on_dropped(),
                Ok(None) => {
                    self.input.consume();
                    return Some(Next::Read);
                }
                // The error must follow the replies to the dropped requests.
                Err(_) => {
                    link.fail(ToProxy::Returned);
                    return Some(Next::Flush);
                }
            }
        }
        self.input.consume();
        Some(Next::Flush)
    }

    /// Counts the `gathered` requests of a round as answered, and reports them unless the command that
    /// has ended the round has changed the state already. Returns false if the Session must end.
    #[inline(never)]
    pub(super) fn after_proxied_round(&mut self, gathered: usize, next: &Next) -> io::Result<bool> {
        let Some(Proxied { link, .. }) = self.state.proxied.as_deref_mut() else { return Ok(true) };
        link.advance(gathered);
        self.executor.tag.iter_mut().for_each(|tag| tag.first = link.next());
        match next {
            // A large request may take many reads.
            Next::Read if gathered == 0 => Ok(true),
            Next::Read | Next::Flush => self.report_progress(),
            _ => Ok(link.failure().is_none()),
        }
    }

    /// Lets the proxy pass on the replies so far. Returns false if the Session must end instead.
    #[inline(never)]
    pub(super) fn report_progress(&mut self) -> io::Result<bool> {
        let Session { state, worker, entry, output, executor, held, .. } = self;
        let Some(Proxied { link, pulse, status_at }) = state.proxied.as_deref_mut() else {
            return Ok(true);
        };
        executor.tag.iter_mut().for_each(|tag| tag.first = link.next());
        // A held request may have used up a `CLIENT REPLY SKIP`.
        if link.failure().is_some()
            || !held.argv().is_empty() && state.client.reply_mode == ReplyMode::Skipping
        {
            return Ok(link.failure().is_none());
        }
        let (now, is_setup) = (worker.clock.now(), link.window().kind == WindowKind::Setup);
        if is_setup && !link.is_open(0) && state.client.tracking.is_on {
            // The client's cache has missed the changes since its last node was lost.
            worker.tracking().invalidate(state.client.id, None);
            output.send_messages();
        }
        let is_empty = link.window().id.first >= link.window().id.end;
        if is_setup || is_empty || link.has_new_login() || now.0 >= status_at.0 + STATUS_MS {
            output.collect_control(&status(worker, entry, pulse, true))?;
            *status_at = now;
        }
        // The proxy itself moves the client off a node that stops.
        state.client.accepts_notices = false;
        let progress = link.progress(&state.client, state.queue.as_ref());
        let is_bound = progress.is_bound || output.is_redirect_target();
        pulse.is_wanted.set(progress.is_listening || link.is_open(0));
        let progress =
            WindowProgress { is_watching: !state.watching.is_empty(), is_bound, ..progress };
        output.send_control(&ToProxy::Progress(progress))?;
        Ok(true)
    }

    /// Returns the unanswered requests of a window whose lease has ended.
    pub(super) fn return_window(&mut self) -> io::Result<()> {
        self.report_progress()?;
        self.state.proxied.iter_mut().for_each(|proxied| proxied.link.give_back());
        Ok(())
    }

    /// Tells a proxy why the Session ends. `is_orderly` is false after an error, when a request may have
    /// started without being answered.
    pub(super) fn end_proxied(&mut self, is_orderly: bool) {
        let Some(Proxied { link, .. }) = self.state.proxied.as_deref() else { return };
        let signal = &self.entry.signal;
        let message = match link.failure() {
            Some(failure) => failure,
            None if signal.is_killed() || is_orderly && !signal.is_raised() => &ToProxy::Ended,
            None if is_orderly && link.is_reported() => &ToProxy::Returned,
            None => &ToProxy::Failed,
        };
        // The proxy treats a broken connection like a failure.
        let _ = self.output.send_control(message);
        // Closing with unread input would reset the connection, and could lose the message.
        self.has_unparsed_input = true;
    }

    /// Sets whether a proxy's blocked command is between two attempts.
    pub(super) fn set_waiting(&mut self, is_waiting: bool) {
        if let Some((proxied, tag)) = self.state.proxied.as_ref().zip(self.executor.tag.as_mut()) {
            proxied.pulse.is_waiting.set(is_waiting);
            tag.window.stamp = tag.window.stamp.max(proxied.pulse.stamp.get());
        }
    }

    /// Completes an audited command that has run on a lost node, and appends its reply.
    ///
    /// A change of the catalog is acknowledged only once no node uses an older copy, and the lost node
    /// may not have waited for that.
    pub(super) async fn finish_recovered(&mut self, spec: &Spec, reply: &[u8], out: &mut Vec<u8>) {
        let is_change = CommandEffect::of(spec) == CommandEffect::Catalog
            && !reply.starts_with(b"-")
            && enabled(Rule::RecoveredChangesAreRolledOut);
        if is_change && matches!(spec.run, Run::Script(_)) {
            script_catalog::end_leases(&self.worker).await;
        } else if is_change && let Err(error) = admin::users::await_rollout(&self.worker).await {
            return Reply::new(out, false).error(&error);
        }
        self.update_info();
        out.extend_from_slice(reply);
    }

    /// Fences a window that a proxy has given up, and sends its outcome.
    pub(super) async fn recover(&mut self, doubt: Box<DoubtfulWindow>) -> io::Result<()> {
        let Session { state, worker, executor, .. } = self;
        let Some(Proxied { link, pulse, .. }) = state.proxied.as_deref_mut() else { return Ok(()) };
        if state.client.user.is_none() {
            link.fail(ToProxy::Ended);
            return Ok(());
        } else if !doubt.id.has_valid_epoch((worker.setup.clock)().wall) {
            link.fail(ToProxy::Failed);
            return Ok(());
        }
        pulse.is_wanted.set(true);
        let (window, slot_map) = (link.tag(&doubt.id, &state.client), &worker.setup.slot_map);
        let is_used = |table: &TableIndex| match *table {
            TableIndex::CATALOG => doubt.changes_catalog,
            table => doubt.changes_table || table == state.client.table,
        };
        let used =
            || TableIndex::stored().filter(is_used).filter(|table| !slot_map.is_eventual(*table));
        let tables = used().collect();
        let mut fences = Fences { window, tables, asked: Vec::new(), done: BTreeSet::new() };
        let (mut lists, mut complete, mut highest_floor) = (Vec::new(), BTreeSet::new(), 0);
        let (place, begun) =
            (worker.setup.routing_context(TableIndex::default(), false), Instant::now());
        for round in 0.. {
            let parts = fences.divide_again(&place).unwrap_or_default();
            if parts.is_empty()
                || round > 1 && begun.elapsed() >= worker.node.limits().failover_wait
            {
                break;
            } else if round > 1 {
                sleep(FENCE_DELAY).await;
            }
            let replies = executor
                .run_divided(&mut fences, parts, ReplyLimit::None, state.recorder(false))
                .await?;
            for (id, replies) in fences.asked.iter().zip(&replies) {
                if let Some(FenceReply::Fenced { receipts, is_complete, floor }) =
                    decode(replies.get(0))
                {
                    fences.done.insert(*id);
                    complete.extend(is_complete.then_some(*id));
                    lists.push(receipts);
                    highest_floor = floor.max(highest_floor);
                }
            }
        }
        let is_among = |table, ids: &BTreeSet<_>| {
            slot_map.partitions_of(table).iter().all(|id| ids.contains(&id))
        };
        let logged = || used().filter(|table| worker.has_receipts(*table));
        let has_moved = doubt.id.layout != worker.layout.get();
        // The unused tables cannot have been written.
        let unused = TableIndex::stored().filter(|table| !is_used(table));
        let proved = logged()
            .filter(|table| !has_moved && is_among(*table, &complete))
            .chain(unused)
            .collect();
        let is_complete = logged().all(|table| is_among(table, &fences.done));
        let outcome = Box::new(resolve(&doubt, &lists, proved));
        // Only these answers come from the leaders. The proxy could alter those that it sends back.
        process_notices(self.requester(), &audit_notices(&outcome)).await?;
        self.output.send_control(&ToProxy::Recovered { outcome, is_complete, floor: highest_floor })
    }
}
