//! A client that waits for data: its Session has leaders call it, and runs its command when they do.
//!
//! What is asked and when is decided in [`BlockedCall`]; here is the time, the socket and the way to
//! the leaders. Commands behind it wait; what comes of them is read, so that a client is seen to
//! leave.

use super::ask::{send, settled};
use super::transaction::conclude;
use super::{READ_BYTES, Session, node_query, place};
use crate::actors::local::{Local, News, Office};
use futures::stream::{FuturesUnordered, StreamExt};
use quorate_base::ids::PartitionId;
use quorate_batch::Replies;
use quorate_commands::blocked::{BlockedCall, Pop, is_failure, is_nil};
use quorate_commands::reply::Reply;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep, sleep_until};
use tokio_util::io::poll_read_buf;

/// How long a client that no leader takes waits before they are asked again.
const PAUSE: Duration = Duration::from_millis(50);

/// The pause between two reads of a move's unavailable destination.
const PROBE_PAUSE: Duration = Duration::from_millis(250);

/// So many turns in which a client finds nothing are followed by a pause: others are faster.
const MISSES_MAX: u32 = 8;

/// How long after its timeout a client still waits for its turn on a non-empty key. This is longer than
/// the second for which a leader waits for an unresponsive client.
const OVERTIME: Duration = Duration::from_secs(2);

const UNBLOCKED: &[u8] = b"-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n";

/// A leader that has not answered for this long counts as unavailable: see [`BlockedCall::stall`].
const STALL: Duration = Duration::from_millis(250);

/// A leader's answer to a request to join its queues.
type Asked = Pin<Box<dyn Future<Output = io::Result<(PartitionId, Replies)>>>>;

/// What ends the wait for the next thing to do.
enum Event {
    /// The client has left, or the Session is to end.
    Gone,
    News(Vec<News>),
    Heard((PartitionId, Replies)),
    /// A leader is slow to answer.
    Stalled,
    /// A pause is over.
    GoOn,
    /// The client's time has come.
    Late,
}

/// What a client waits with.
#[derive(Default)]
struct Wait {
    late: Option<Pin<Box<Sleep>>>,
    asked: FuturesUnordered<Asked>,
    /// Runs while a call with several keys waits for a leader's answer.
    stall: Option<Pin<Box<Sleep>>>,
    /// No leader is asked before then.
    pause: Option<Pin<Box<Sleep>>>,
    /// A `CLIENT PAUSE` holds its command back.
    is_held: bool,
    /// Leaders may have changed.
    has_moved: bool,
    /// Turns in which it found nothing.
    misses: u32,
    /// Who led the partitions of its keys when they were asked.
    offices: Vec<(PartitionId, Office)>,
}

impl Session {
    /// Serves a command that waits until there is something for it, for `ms` milliseconds or for
    /// ever.
    pub(super) async fn block(&mut self, mut call: BlockedCall, ms: u64) -> io::Result<()> {
        let until = Instant::now().checked_add(Duration::from_millis(ms)).filter(|_| ms > 0);
        let late = until.map(|until| Box::pin(sleep_until(until)));
        call.name(self.local.name_waiter(&self.entry.alarm, self.state.client.id));
        let reply = self.wait_for_turn(&mut call, Wait { late, ..Wait::default() }).await;
        self.entry.alarm.unset();
        self.entry.login.ongoing.take();
        self.mark_blocked(false);
        self.leave_queues(&mut call);
        self.out.extend_from_slice(&reply?);
        self.write_out().await
    }

    /// Tells leaders that the client waits no more. If that is lost, they find out by themselves.
    fn leave_queues(&self, call: &mut BlockedCall) {
        for (partition, batch) in call.leave() {
            send(&self.local, partition, batch);
        }
    }

    /// Shows others whether the client waits. It does once it has its places: who sees that one waits,
    /// and comes after that, is behind it in every queue.
    fn mark_blocked(&mut self, blocked: bool) {
        if self.state.client.blocked != blocked {
            self.local.count_waiting(blocked);
            self.state.client.blocked = blocked;
            self.show();
        }
    }

    /// Waits until there is a reply for the client.
    ///
    /// # Errors
    /// When it is not to have one: it has left, or the node is stopping.
    async fn wait_for_turn(
        &mut self,
        call: &mut BlockedCall,
        mut wait: Wait,
    ) -> io::Result<Vec<u8>> {
        loop {
            if call.has_slept() {
                self.mark_blocked(true);
            }
            if wait.has_moved {
                wait.has_moved = !wait.asked.is_empty();
                call.lose(|partition| !wait.knows(partition, &self.local));
            }
            if call.is_timed_out() {
                return Ok(self.nothing());
            }
            let is_probe_early = call.awaits_destination() && wait.pause.is_some();
            if call.is_due() && !wait.is_held && !is_probe_early {
                match self.take_turn(call, &mut wait).await? {
                    Some(reply) => return Ok(reply),
                    None => continue,
                }
            }
            for (partition, batch) in call.release() {
                send(&self.local, partition, batch);
            }
            if wait.pause.is_none() && !wait.is_held {
                wait.ask(call, &self.local);
            }
            match poll_fn(|context| self.poll_event(&mut wait, context)).await? {
                Event::Gone => return Err(io::Error::other("the client has left")),
                Event::Late if call.is_expired() => {
                    call.skip_queues();
                    wait.late = None;
                }
                Event::Late => {
                    call.expire();
                    wait.late = Some(Box::pin(sleep(OVERTIME)));
                }
                Event::GoOn => {}
                Event::Stalled => call.stall(),
                Event::Heard((partition, replies)) => {
                    let Err(error) = call.hear(partition, &replies) else { continue };
                    if !call.has_waited() {
                        return Ok(error);
                    }
                    call.stall();
                    wait.pause = Some(Box::pin(sleep(PAUSE)));
                }
                Event::News(news) => {
                    for one in news {
                        match one {
                            News::Turn(waiter) => call.wake(&waiter),
                            News::Moved => wait.has_moved = true,
                            News::Unblocked { by_error: false } => return Ok(self.nothing()),
                            News::Unblocked { by_error: true } => return Ok(UNBLOCKED.into()),
                        }
                    }
                }
            }
        }
    }

    /// The reply to a client whose time has come.
    fn nothing(&self) -> Vec<u8> {
        let mut reply = Vec::new();
        Reply::new(&mut reply, self.state.client.resp3).nil_array();
        reply
    }

    /// Runs the command, unless a pause holds it back. Returns the client's reply if the call is over.
    async fn take_turn(
        &mut self,
        call: &mut BlockedCall,
        wait: &mut Wait,
    ) -> io::Result<Option<Vec<u8>>> {
        if !call.only_confirms() && self.local.holds(call.spec(), None) {
            // The others go first meanwhile. It keeps its place.
            wait.is_held = true;
            self.leave_queues(call);
            return Ok(None);
        }
        let destination = call.destination();
        if destination.is_some_and(|id| self.local.has_move_failed(id))
            && !call.awaits_destination()
            && !call.is_expired()
        {
            // If each client found this out during its turn, a long queue would stand still.
            call.await_destination();
            wait.pause = Some(Box::pin(sleep(Duration::ZERO)));
            return Ok(None);
        }
        let begun = Instant::now();
        let (reply, left) = self.run_once(call).await?;
        self.note_last(begun);
        let is_over = call.popped(&reply, left);
        if let Some(partition) = destination {
            self.local.record_move(partition, !is_over && call.awaits_destination());
        }
        if is_over {
            return Ok(Some(if is_nil(&reply) { self.nothing() } else { reply }));
        }
        if is_failure(&reply) {
            call.stall();
        }
        wait.misses += 1;
        if wait.misses >= MISSES_MAX || is_failure(&reply) {
            let pause = if call.awaits_destination() { PROBE_PAUSE } else { PAUSE };
            (wait.misses, wait.pause) = (0, Some(Box::pin(sleep(pause))));
        }
        Ok(None)
    }

    /// Runs the command. Returns its reply, and the partition whose queues the client has left with it.
    async fn run_once(
        &mut self,
        call: &mut BlockedCall,
    ) -> io::Result<(Vec<u8>, Option<PartitionId>)> {
        // The node may have stood still while its user was removed.
        if !self.local.are_users_confirmed() {
            self.local.await_users().await;
            if self.entry.signal.is_killed() {
                return Err(super::killed());
            }
        }
        let local = self.local.clone();
        let mut reply = Vec::new();
        let mut left = None;
        match call.pop(&place(&self.state.client, &local)) {
            Pop::One(partition, batch, at) => {
                let count = batch.len();
                let replies = settled(local.clone(), send(&local, partition, batch)).await?;
                let has_left;
                (reply, has_left) = call.read(&replies, at, count);
                left = has_left.then_some(partition);
            }
            Pop::Spread(work, layout) => {
                // The socket is not read meanwhile. A long wait could pop for a client that has left.
                let ended = self.coordinate_as(work, !call.is_expired()).await?;
                let resp3 = self.state.client.resp3;
                conclude(ended, &mut Reply::new(&mut reply, resp3), |replies, reply| {
                    layout.merge(&replies, reply);
                });
            }
            Pop::Refused(error) => Reply::new(&mut reply, false).error(&error),
        }
        Ok((reply, left))
    }

    fn poll_event(
        &mut self,
        wait: &mut Wait,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<Event>> {
        if self.entry.signal.poll(context) || self.poll_input(context)? {
            return Poll::Ready(Ok(Event::Gone));
        }
        if let Poll::Ready(news) = self.entry.alarm.poll(context) {
            return Poll::Ready(Ok(Event::News(news)));
        }
        if let Poll::Ready(Some(answer)) = wait.asked.poll_next_unpin(context) {
            wait.stall.take_if(|_| wait.asked.is_empty());
            return Poll::Ready(answer.map(Event::Heard));
        }
        if wait.stall.take_if(|stall| stall.as_mut().poll(context).is_ready()).is_some() {
            return Poll::Ready(Ok(Event::Stalled));
        }
        if let Some(pause) = &mut wait.pause
            && pause.as_mut().poll(context).is_ready()
        {
            wait.pause = None;
            return Poll::Ready(Ok(Event::GoOn));
        }
        if wait.is_held && !self.local.poll_pause(context) {
            wait.is_held = false;
            return Poll::Ready(Ok(Event::GoOn));
        }
        match &mut wait.late {
            Some(late) => late.as_mut().poll(context).map(|()| Ok(Event::Late)),
            None => Poll::Pending,
        }
    }

    /// Reads what the client sends while it waits. Whether it has closed, or has sent too much: the end of
    /// its stream would not be seen any more, and it might be given what it cannot take.
    fn poll_input(&mut self, context: &mut Context<'_>) -> io::Result<bool> {
        let most = node_query::limits(&self.local).request_bytes;
        while self.input.len() < most {
            if self.input.spare_capacity_mut().is_empty() {
                self.input.reserve(READ_BYTES);
            }
            let polled = poll_read_buf(Pin::new(&mut self.stream), context, &mut self.input);
            let Poll::Ready(read) = polled else {
                return Ok(false);
            };
            let read = read?;
            if read == 0 {
                return Ok(true);
            }
            self.local.counters.borrow_mut().bytes_in += read as u64;
        }
        Ok(true)
    }
}

impl Wait {
    /// Asks leaders that do not know of the client for a place.
    fn ask(&mut self, call: &mut BlockedCall, local: &Rc<Local>) {
        for (partition, batch) in call.ask() {
            self.offices.retain(|(known, _)| *known != partition);
            self.offices.push((partition, local.office(partition)));
            let (outcome, local) = (send(local, partition, batch), local.clone());
            self.asked
                .push(Box::pin(async move { Ok((partition, settled(local, outcome).await?)) }));
            if call.has_several_keys() {
                self.stall.get_or_insert_with(|| Box::pin(sleep(STALL)));
            }
        }
    }

    /// Whether the leader that was asked for a place still knows of the client.
    fn knows(&self, partition: PartitionId, local: &Local) -> bool {
        self.offices
            .iter()
            .any(|(id, office)| *id == partition && *office == local.office(partition))
    }
}
