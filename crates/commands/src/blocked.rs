//! The state machine for blocking commands such as `BLPOP`. The Session, which serves one client
//! connection, drives it.
//!
//! Inside `MULTI`, a blocking command is an ordinary command that returns nil if its keys are
//! empty. Outside, the Session joins the queue of each key at the key's leader
//! ([`waits`](super::waits)) and runs the command when it has the *turn*: the leader's permission
//! to go next. `docs/concepts/blocking.md` lists the guarantees.
//!
//! Queues only decide who goes next. Every reply comes from one atomic [`Attempt`] or read, so a
//! stale or lost notification can cost fairness but never linearizability. For `BLPOP a b c 1`:
//!
//! | [`QueueState`] on a, b, c | Action |
//! | --- | --- |
//! | HasTurn, any, any | Pop from `a`. |
//! | Behind, any, any | Wait for the turn on `a`, or until the clients ahead have emptied it. |
//! | Empty, HasTurn, any | Pop from `b`, in one operation or transaction that fails unless `a` is empty. |
//! | Empty, Empty, Empty | Sleep. At the timeout, return nil if one read finds all three empty. |
//!
//! After a failed attempt the client rejoins the queues at its old places.
//!
//! A client can hold the turn on `b` while it is behind on `a`. That cannot deadlock, because a
//! client joins its queues in the order of its keys: the client ahead on `a` joined `a` earlier, so
//! each link in a chain of waiting clients leads back in time. The order is guaranteed only for the
//! first 64 keys. A deadlock on later keys ends when a leader revokes an unused turn.
//!
//! A client must not keep a turn that it cannot use. If one of its keys is unavailable, it leaves
//! other queues, and rejoins them when the key is available again:
//!
//! | Command | Unavailable key | Queues that the client leaves |
//! | --- | --- | --- |
//! | A pop | Any of its keys | The queues of the later keys |
//! | `XREADGROUP` | Any of its streams | The queues of all other streams |
//! | `BLMOVE`, `BRPOPLPUSH` | The destination | The queue of the source |
//!
//! This module has no clock or socket. [`wait`] adds the timers and follows changes of leader.

pub mod wait;

use super::argv::{Argv, ArgvBuf};
use super::blocking::AWAITED_KEYS_MAX;
use super::blocking_plan::{BlockingArgs, on_one_key, parse_blocking_args};
use super::codes;
use super::command::Spec;
use super::error::{CommandError, SYNTAX};
use super::plan::{Plan, all_or_nothing, plan};
use super::properties::BlockingForm;
use super::routing::{ReplyLayout, RoutingContext};
use super::spec::guarded::push_guarded;
use super::streams::read::XreadRequest;
use super::waits::{
    KeyStatus, NOT_EMPTY, QueueStep, WaitCondition, decode_condition, parse_wait_reply, push,
};
use quorate_base::ids::{NodeId, PartitionId, Slot, TableIndex};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::{Batch, OpHead, OpResult, Replies};
use quorate_cluster::slots::SlotMap;
use quorate_store::tables::{Access, slot_in};
use quorate_store::waiters::{Place, Waiter};
use quorate_txn::protocol::{LockKey, LockRequest, Mode, TxnRequest};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The number of keys whose queues are joined one partition at a time, at one round trip each. The
/// remaining queues are joined together. A deadlock among the remaining queues ends when a leader
/// revokes an unused turn.
const ORDERED_KEYS_MAX: usize = 64;

/// The position of the destination key in `BLMOVE` and `BRPOPLPUSH`.
const DESTINATION_WORD: usize = 2;

/// The state of one blocked command.
#[derive(Debug)]
pub struct BlockedCall {
    spec: &'static Spec,
    argv: ArgvBuf,
    waiter: Waiter,
    keys: Vec<AwaitedKey>,
    kind: BlockingKind,
    /// Whether the client has, at some point, been queued on all its keys while all were empty.
    has_slept: bool,
    /// Whether the call has a single key, and a linearizable read during the call found that key
    /// empty. A timeout can then return nil without another read.
    was_empty: bool,
    /// The index of a key that is currently unavailable, because joining its queue is slow or has
    /// failed. Meanwhile the client leaves the queues in which it would only delay other clients.
    stalled_on: Option<usize>,
    /// The destination key of a move.
    destination: Option<OpHead>,
    /// Whether the last attempt of a move failed with an error. The client then stays out of the
    /// source's queue until a probe finds the destination available.
    awaits_destination: bool,
    /// Whether the call is an `XREADGROUP` that has not sent its [check-in](Self::check_in).
    owes_check_in: bool,
    /// The shortest delay after which a leader has asked the client to rejoin.
    recheck_ms: Option<u64>,
    deadline: CallDeadline,
    /// The most recent attempt.
    attempt: Attempt,
}

/// How a command uses its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BlockingKind {
    /// The command pops from the first non-empty list or sorted set.
    Pop,
    /// `XREAD` reads all streams and consumes nothing.
    Read,
    /// `XREADGROUP` consumes entries of all streams.
    ReadGroup,
}

/// The state of a call's timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum CallDeadline {
    /// The timeout has not passed.
    Pending,
    /// The timeout has passed. The client keeps its queue positions, and the call ends when it is
    /// served or finds all keys empty.
    Expired,
    /// The timeout and a grace period have passed. Attempts now run without waiting for the turn.
    Overdue,
    /// The next attempt is the last one, and even a retryable error becomes the client's reply.
    Final,
}

/// An atomic step that can produce the client's reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Attempt {
    /// Pop from the key at this index if all earlier keys are empty.
    Key(usize),
    /// Run the command on all keys.
    AllKeys,
    /// Return nil if all keys are empty.
    ConfirmEmpty,
    /// Lock the destination of a move, to find out whether it is available. Only an error is a
    /// reply.
    Probe,
}

/// A key that the call blocks on, and the client's state in the key's wait queue.
#[derive(Debug)]
struct AwaitedKey {
    /// The header of the key's guard operation, which fails unless the key is empty. Queue
    /// operations reuse its partition, table and hash.
    head: OpHead,
    /// The index of the key among the command's arguments.
    arg_index: usize,
    want: Vec<u8>,
    /// The client's position in the key's queue, or 0 until the leader has assigned one.
    place: Place,
    state: QueueState,
    /// Whether a leader may have a queue entry that must be removed when the call ends.
    is_queued: bool,
}

impl AwaitedKey {
    fn is_joining(&self) -> bool {
        matches!(self.state, QueueState::Joining { .. })
    }

    /// Returns whether the client has no current report on the key.
    fn is_unknown(&self) -> bool {
        self.is_joining() || self.state == QueueState::Unqueued
    }
}

/// The client's state in the wait queue of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum QueueState {
    /// The client has to join the queue, or rejoin it.
    Unqueued,
    /// The request to join is in flight. Notifications can overtake its reply, so the fields record
    /// whether the leader has meanwhile granted the turn or reported the key as emptied.
    Joining { has_turn: bool, is_drained: bool },
    /// The key was empty at the last report.
    Empty,
    /// The key is not empty, and other clients are ahead.
    Behind,
    /// The client has the turn and may consume from the key.
    HasTurn,
}

/// A key in whose queue a client has a place, as a roll call needs to know it.
#[derive(Clone, Copy, Debug)]
pub struct QueuedKey {
    /// The key's table.
    pub table: TableIndex,
    /// The key's hash.
    pub hash: u64,
    /// The partition whose leader has confirmed the place, or `None` if the client must rejoin.
    pub joined: Option<PartitionId>,
    /// Whether the running or next attempt may consume from the key.
    pub is_due: bool,
}

/// The plan for executing one attempt.
#[derive(Debug)]
pub enum Pop {
    /// A batch for a single partition. Its first operation produces the client's reply.
    One(PartitionId, Batch),
    /// A transaction, which may span several partitions.
    Transaction(TxnRequest, ReplyLayout),
    /// The command is rejected with this error.
    Rejected(CommandError),
}

impl BlockedCall {
    /// Creates the state for a blocking command, and returns it with the timeout in milliseconds (0
    /// means no timeout).
    ///
    /// Returns `None` if the command does not block or is invalid. The caller then runs it as an
    /// ordinary command, which reports any error.
    pub fn new(
        spec: &'static Spec,
        argv: Argv<'_>,
        place: &RoutingContext<'_>,
    ) -> Option<(BlockedCall, u64)> {
        let BlockingArgs { mut keys, ms } = parse_blocking_args(spec, argv)?;
        let is_too_long = |(arg_index, _): &(usize, WaitCondition)| {
            argv.get(*arg_index).len() > place.key_bytes_max
        };
        if keys.len() > AWAITED_KEYS_MAX || keys.iter().any(is_too_long) {
            return None;
        }
        let kind = match keys.first()?.1 {
            WaitCondition::List | WaitCondition::SortedSet => BlockingKind::Pop,
            WaitCondition::Next | WaitCondition::Last | WaitCondition::After(_) => {
                BlockingKind::Read
            }
            WaitCondition::Group(..) => BlockingKind::ReadGroup,
        };
        if kind != BlockingKind::Read {
            // A client that names a key twice would queue behind itself.
            let mut seen = BTreeSet::new();
            keys.retain(|(arg_index, _)| seen.insert(argv.get(*arg_index)));
        }
        if kind == BlockingKind::ReadGroup {
            // `XREADGROUP` collects the turns of all non-empty streams, so all clients must join in
            // the same order to avoid deadlock.
            keys.sort_by_key(|(arg_index, _)| argv.get(*arg_index));
        }
        let head_of = |arg_index: usize| {
            let key = argv.get(arg_index);
            let (partition, hash) = (place.partition_of(key), place.hasher.hash(key));
            OpHead { code: codes::GUARD, partition, table: place.table, resp3: false, hash }
        };
        let destination = matches!(spec.blocking, Some(BlockingForm::Move { .. }))
            .then(|| head_of(DESTINATION_WORD));
        let awaited = |(arg_index, want): (usize, WaitCondition)| {
            let (head, place, state) = (head_of(arg_index), 0, QueueState::Unqueued);
            AwaitedKey { head, arg_index, want: want.bytes(), place, state, is_queued: false }
        };
        let keys = keys.into_iter().map(awaited).collect();
        let argv = argv.from(0).collect();
        let (node, worker, client, call, key) = (NodeId(0), 0, 0, 0, 0);
        let waiter = Waiter { node, worker, client, call, key };
        let call = BlockedCall {
            spec,
            argv,
            waiter,
            keys,
            kind,
            has_slept: false,
            was_empty: false,
            stalled_on: None,
            destination,
            awaits_destination: false,
            owes_check_in: kind == BlockingKind::ReadGroup,
            recheck_ms: None,
            deadline: CallDeadline::Pending,
            attempt: Attempt::AllKeys,
        };
        Some((call, ms))
    }

    /// Sets the identity under which the client joins wait queues.
    pub fn set_waiter(&mut self, waiter: Waiter) {
        self.waiter = waiter;
    }

    /// Returns the command's spec.
    pub fn spec(&self) -> &'static Spec {
        self.spec
    }

    /// Returns the command's request.
    pub fn argv(&self) -> Argv<'_> {
        self.argv.argv()
    }

    fn push(&self, batch: &mut Batch, index: usize, step: QueueStep) {
        let AwaitedKey { head, arg_index, want, place, .. } = &self.keys[index];
        let waiter = Waiter { key: index as u16, ..self.waiter };
        push(batch, *head, self.argv.argv().get(*arg_index), step, &waiter, (*place, want));
    }

    /// Returns the requests to join or rejoin queues that are due now, one batch per partition.
    /// Pass each batch's replies to [`BlockedCall::on_join_replies`]. A partition has one request
    /// in flight at a time.
    pub fn join_requests(&mut self) -> Vec<(PartitionId, Batch)> {
        let mut batches: BTreeMap<PartitionId, Batch> = BTreeMap::new();
        let joins = self.next_to_join();
        let joining = self.keys.iter().filter(|key| key.is_joining());
        let in_flight: BTreeSet<PartitionId> = joining.map(|key| key.head.partition).collect();
        for index in self.usable_keys() {
            let key = &self.keys[index];
            let is_stalled = self.kind == BlockingKind::ReadGroup && self.stalled_on.is_some();
            if key.state == QueueState::Unqueued
                && (key.place != 0 || joins.contains(&index) || is_stalled)
                && !in_flight.contains(&key.head.partition)
            {
                self.push(batches.entry(key.head.partition).or_default(), index, QueueStep::Wait);
                let key = &mut self.keys[index];
                key.state = QueueState::Joining { has_turn: false, is_drained: false };
                key.is_queued = true;
            }
        }
        batches.into_iter().collect()
    }

    /// Marks a key as unavailable, because a request to join a queue is slow or has failed, or an
    /// attempt was rejected. `release` then gives up the queues in which the client would only
    /// delay other clients.
    pub fn stall(&mut self) {
        let joining = self.keys.iter().position(AwaitedKey::is_joining);
        let unknown = self.keys.iter().position(AwaitedKey::is_unknown);
        self.stalled_on = match self.kind {
            BlockingKind::Pop => unknown,
            BlockingKind::ReadGroup => self.stalled_on.or(joining).or(unknown),
            // `XREAD` consumes nothing, so it delays no other client.
            BlockingKind::Read => None,
        };
    }

    /// Returns whether a move is waiting for its destination key to become available. Until the
    /// call is overdue, its attempts only probe that key.
    pub fn awaits_destination(&self) -> bool {
        self.awaits_destination
    }

    /// Returns the requests to leave the queues in which a stalled client would only delay other
    /// clients.
    pub fn release(&mut self) -> Vec<(PartitionId, Batch)> {
        self.stalled_on = self.stalled_on.and_then(|index| match self.kind {
            // The keys are rejoined one at a time, because the next one may be the unavailable one.
            BlockingKind::Pop => self.keys.iter().position(AwaitedKey::is_unknown),
            _ => self.keys[index].is_unknown().then_some(index),
        });
        let usable = self.usable_keys();
        let is_unusable =
            |index: &usize| !usable.contains(index) && !self.keys[*index].is_joining();
        let unusable: Vec<usize> = (0..self.keys.len()).filter(is_unusable).collect();
        self.leave_keys(unusable, QueueStep::Yield)
    }

    /// Returns the indices of the keys whose queues the client may be in. That is all keys, unless
    /// a key or the destination is unavailable.
    fn usable_keys(&self) -> Range<usize> {
        match self.stalled_on {
            _ if self.awaits_destination => 0..0,
            None => 0..self.keys.len(),
            Some(index) if self.kind == BlockingKind::Pop => 0..index + 1,
            Some(index) => index..index + 1,
        }
    }

    /// Returns the keys for which later clients must wait for this one. They exclude the queues that
    /// it has left because another key is unavailable. `XREAD` consumes nothing, and has none.
    pub fn queued_keys(&self) -> impl Iterator<Item = QueuedKey> {
        let (usable, attempt) = (self.usable_keys(), self.next_attempt());
        self.keys.iter().enumerate().filter_map(move |(index, key)| {
            let has_place = key.place != 0 && (key.is_queued || usable.contains(&index));
            (has_place && self.kind != BlockingKind::Read).then_some(QueuedKey {
                table: key.head.table,
                hash: key.head.hash,
                joined: (!key.is_unknown()).then_some(key.head.partition),
                is_due: [Some(Attempt::Key(index)), Some(Attempt::AllKeys)].contains(&attempt),
            })
        })
    }

    /// Returns whether the call has more than one key. Only such a call needs a timer to detect a
    /// slow request to join a queue.
    pub fn has_several_keys(&self) -> bool {
        self.keys.len() > 1
    }

    /// Returns the indices of the keys whose queues the client may now join for the first time. To
    /// avoid deadlock, a consuming command joins them in key order.
    fn next_to_join(&self) -> Range<usize> {
        let Some(first) = self.keys.iter().position(|key| key.place == 0) else { return 0..0 };
        let (joined, rest) = self.keys.split_at(first);
        let may_pass = |key: &AwaitedKey| match key.state {
            QueueState::Empty => true,
            QueueState::HasTurn => self.kind == BlockingKind::ReadGroup,
            _ => false,
        };
        let in_same_partition = |key: &&AwaitedKey| key.head.partition == rest[0].head.partition;
        let count = match self.kind {
            BlockingKind::Read => rest.len(),
            _ if !joined.iter().all(may_pass) => 0,
            _ if first >= ORDERED_KEYS_MAX => rest.len(),
            _ => rest.iter().take_while(in_same_partition).count(),
        };
        first..first + count
    }

    /// Handles a partition's replies to the requests to join its queues.
    ///
    /// # Errors
    ///
    /// Returns the leader's error reply if a request failed. The caller must then retry the
    /// request.
    pub fn on_join_replies(
        &mut self,
        partition: PartitionId,
        replies: &Replies,
    ) -> Result<(), Vec<u8>> {
        let mut result = Ok(());
        let has_one_key = self.keys.len() == 1;
        let joining =
            self.keys.iter_mut().filter(|key| key.head.partition == partition && key.is_joining());
        for (index, key) in joining.enumerate() {
            let is_answered = index < replies.len();
            let reply = match is_answered.then(|| replies.result(index)) {
                Some(OpResult::Answered(reply)) => reply,
                _ => &[],
            };
            let QueueState::Joining { has_turn, is_drained } = key.state else { continue };
            match parse_wait_reply(reply) {
                Some(received) => {
                    (key.place, key.want) = (received.position, received.condition);
                    self.recheck_ms = self.recheck_ms.into_iter().chain(received.recheck_ms).min();
                    self.was_empty |= has_one_key && received.status == KeyStatus::Empty;
                    key.state = match received.status {
                        _ if has_turn => QueueState::HasTurn,
                        KeyStatus::Woken => QueueState::HasTurn,
                        KeyStatus::Behind if !is_drained => QueueState::Behind,
                        _ => QueueState::Empty,
                    };
                }
                None => {
                    key.state = QueueState::Unqueued;
                    if !reply.is_empty() && !crate::error::is_replaced(reply) {
                        result = Err(reply.to_vec());
                    }
                }
            }
        }
        self.has_slept |= self.is_asleep();
        result
    }

    /// Returns the milliseconds after which the client must rejoin all its queues, if the replies
    /// since the previous call ask for that. `XREADGROUP CLAIM` waits for entries to become idle,
    /// which no write announces.
    pub fn take_recheck_ms(&mut self) -> Option<u64> {
        self.recheck_ms.take()
    }

    /// Returns whether [`BlockedCall::check_in`] has requests to send.
    pub fn owes_check_in(&self) -> bool {
        self.owes_check_in
    }

    /// Returns, once, the requests that create a waiting consumer and update its seen time. Waiting
    /// writes nothing, so without them `XINFO CONSUMERS` would not show that the consumer is alive.
    pub fn check_in(&mut self) -> Vec<(PartitionId, Batch)> {
        /// The ID before the largest. Reading the consumer's history after it delivers nothing.
        const END: &[u8] = b"18446744073709551615-18446744073709551614";
        let argv = self.argv.argv();
        let names = std::mem::take(&mut self.owes_check_in)
            .then(|| XreadRequest::read(argv, true).ok()?.group.zip(self.spec.data()));
        let Some(((group, consumer), data)) = names.flatten() else { return Vec::new() };
        let mut batches: BTreeMap<PartitionId, Batch> = BTreeMap::new();
        for key in &self.keys {
            let args = [&b"group"[..], group, consumer, b"streams", argv.get(key.arg_index), END];
            let head = OpHead { code: data.code, ..key.head };
            batches.entry(head.partition).or_default().push(head, args);
        }
        batches.into_iter().collect()
    }

    /// Returns whether the client has ever been assigned a position in a queue. Until then, a
    /// failed request to join is returned to the client instead of being retried.
    pub fn has_waited(&self) -> bool {
        self.keys.iter().any(|key| key.place != 0)
    }

    /// Handles a leader's notification: the client has the turn on a key, or the key was emptied.
    pub fn wake(&mut self, waiter: &Waiter) {
        let Some(key) = self.keys.get_mut(waiter.key_index()) else { return };
        match (&mut key.state, waiter.is_drained()) {
            (QueueState::Joining { has_turn, .. }, false) => *has_turn = true,
            (QueueState::Joining { is_drained, .. }, true) => *is_drained = true,
            (QueueState::Empty | QueueState::Behind, false) => {
                key.state = QueueState::HasTurn;
            }
            (QueueState::Behind, true) => {
                key.state = QueueState::Empty;
                self.has_slept = self.has_slept || self.is_asleep();
            }
            _ => {}
        }
    }

    /// Moves the keys whose partitions have been split or merged to the new ones, where the client
    /// rejoins the queues at its old places. Keys with a request in flight are skipped: call this
    /// again after the reply.
    pub fn follow_partitions(&mut self, slot_map: &SlotMap) {
        let follow = |head: &mut OpHead| {
            let current = slot_map.partition_of(head.table, Slot(slot_in(head.hash)));
            let has_moved = current != head.partition && slot_map.is_replaced(head.partition);
            if has_moved {
                head.partition = current;
            }
            has_moved
        };
        self.destination.iter_mut().for_each(|head| _ = follow(head));
        for key in self.keys.iter_mut().filter(|key| !key.is_joining()) {
            if follow(&mut key.head) {
                (key.state, key.is_queued) = (QueueState::Unqueued, false);
            }
        }
    }

    /// Records that the leaders of the matching partitions have lost the client's queue entries.
    /// Keys with a request in flight are skipped: call this again after the reply.
    pub fn on_queues_lost(&mut self, is_lost: impl Fn(PartitionId) -> bool) {
        for key in
            self.keys.iter_mut().filter(|key| !key.is_joining() && is_lost(key.head.partition))
        {
            key.state = QueueState::Unqueued;
        }
    }

    /// Returns whether the client has, at some point, been queued on all its keys while all were
    /// empty. From then on, the session reports the client as blocked.
    pub fn has_slept(&self) -> bool {
        self.has_slept
    }

    fn is_asleep(&self) -> bool {
        self.keys.iter().all(|key| key.state == QueueState::Empty)
    }

    /// Records that the client's timeout has passed. The client keeps its queue positions.
    pub fn expire(&mut self) {
        self.deadline = CallDeadline::Expired;
    }

    /// Makes the next attempt the last one, even if it fails.
    pub fn stop_retrying(&mut self) {
        self.deadline = CallDeadline::Final;
    }

    /// Returns whether the call runs without waiting for its turn.
    pub fn skips_queues(&self) -> bool {
        self.deadline >= CallDeadline::Overdue
    }

    /// Returns whether the client's timeout has passed.
    pub fn is_expired(&self) -> bool {
        self.deadline >= CallDeadline::Expired
    }

    /// Makes further attempts run without waiting for the turn.
    pub fn skip_queues(&mut self) {
        self.deadline = CallDeadline::Overdue;
    }

    /// Returns whether the call can reply nil without a further attempt: the timeout has passed,
    /// its only key was seen empty during the call, and the client does not have the turn.
    pub fn is_timed_out(&self) -> bool {
        self.is_expired()
            && (self.was_empty || !enabled(Rule::TimeoutsNeedEmptyKeys))
            && self.keys.iter().all(|key| key.state != QueueState::HasTurn)
    }

    /// Returns whether [`BlockedCall::pop`] has an attempt to make.
    pub fn is_due(&self) -> bool {
        self.next_attempt().is_some()
    }

    /// Returns whether the next attempt only confirms that the keys are empty, after the timeout.
    /// It writes nothing, so it may run during `CLIENT PAUSE`.
    pub fn only_confirms(&self) -> bool {
        self.next_attempt() == Some(Attempt::ConfirmEmpty)
    }

    fn next_attempt(&self) -> Option<Attempt> {
        let mut others =
            self.keys.iter().enumerate().filter(|(_, key)| key.state != QueueState::Empty);
        let has_turn = |(_, key): &(usize, &AwaitedKey)| key.state == QueueState::HasTurn;
        let attempt = match others.next() {
            None => self.is_expired().then_some(Attempt::ConfirmEmpty),
            Some(first) if !has_turn(&first) => None,
            Some((index, _)) if self.kind == BlockingKind::Pop => Some(Attempt::Key(index)),
            Some(_) => others.all(|other| has_turn(&other)).then_some(Attempt::AllKeys),
        };
        match attempt {
            Some(Attempt::ConfirmEmpty) => attempt,
            _ if self.skips_queues() => Some(self.overdue_attempt()),
            _ if self.awaits_destination => Some(Attempt::Probe),
            _ => attempt,
        }
    }

    /// Returns the attempt that skips the queues. If the first non-empty key is known, the attempt
    /// does not depend on later keys, which may be unavailable.
    fn overdue_attempt(&self) -> Attempt {
        let first = self.keys.iter().position(|key| key.state != QueueState::Empty);
        let first = first.filter(|index| !self.keys[*index].is_unknown());
        first.filter(|_| self.kind == BlockingKind::Pop).map_or(Attempt::AllKeys, Attempt::Key)
    }

    /// Chooses the next attempt and returns its plan, which the caller executes. Pass the reply to
    /// [`BlockedCall::on_attempt_reply`].
    pub fn pop(&mut self, place: &RoutingContext<'_>) -> Pop {
        self.attempt = self.next_attempt().unwrap_or(Attempt::AllKeys);
        let (guarded, argv) = match self.attempt {
            Attempt::Key(index) => {
                let guarded = if enabled(Rule::PopsCheckEarlierKeys) { index } else { 0 };
                (guarded, on_one_key(self.spec, self.argv.argv(), self.keys[index].arg_index))
            }
            Attempt::AllKeys => (0, self.resolved_argv()),
            Attempt::ConfirmEmpty => {
                let (work, layout) = all_or_nothing(&self.guards(self.keys.len()), Mode::Read);
                return Pop::Transaction(work, layout);
            }
            Attempt::Probe => {
                let (mut read, key) = (Batch::new(), self.argv.argv().get(DESTINATION_WORD));
                if let Some(head) = self.destination {
                    read.push(head, [key, &WaitCondition::List.bytes()]);
                }
                let (mut work, layout) = all_or_nothing(&read, Mode::Read);
                // The move needs a write lock, which a long read also blocks. Nothing is logged.
                let key = LockKey::Key(place.table, key.to_vec());
                for (_, part) in &mut work.parts {
                    part.locks.push(LockRequest { key: key.clone(), access: Access::Write });
                }
                return Pop::Transaction(work, layout);
            }
        };
        let argv = argv.argv();
        let is_beside = |head: OpHead| {
            self.keys[..guarded].iter().all(|key| key.head.partition == head.partition)
        };
        match plan(self.spec, argv, place) {
            Plan::One(head) if is_beside(head) => self.pop_in_batch(head, argv, guarded),
            Plan::One(head) => {
                let mut ops = self.guards(guarded);
                ops.push(head, argv.from(1));
                let (work, layout) = all_or_nothing(&ops, Mode::Write);
                Pop::Transaction(work, layout)
            }
            // Only `AllKeys` attempts and the move commands get here. A move waits for a single
            // key, so no guards are needed.
            Plan::MultiPartition { work, layout } => Pop::Transaction(work, layout),
            Plan::Rejected(error) => Pop::Rejected(error),
            _ => Pop::Rejected(SYNTAX),
        }
    }

    /// Returns a batch that runs the command if the first `guarded` keys are empty, and leaves the
    /// partition's queues. The leader can then pass the turn on before the command is committed.
    fn pop_in_batch(&self, head: OpHead, argv: Argv<'_>, guarded: usize) -> Pop {
        let mut batch = Batch::new();
        match guarded {
            0 => batch.push(head, argv.from(1)),
            _ => push_guarded(&mut batch, &self.guards(guarded), head, argv),
        }
        for (index, key) in self.keys.iter().enumerate() {
            if key.head.partition == head.partition && key.is_queued && !key.is_joining() {
                self.push(&mut batch, index, QueueStep::Served);
            }
        }
        Pop::One(head.partition, batch)
    }

    /// Returns guard operations that fail unless the first `count` keys are empty. Before a pop,
    /// they also fail for a key of another type.
    fn guards(&self, count: usize) -> Batch {
        let mut guards = Batch::new();
        let before_pop = matches!(self.attempt, Attempt::Key(_)).then_some(&b""[..]);
        for key in &self.keys[..count] {
            let args = [self.argv.argv().get(key.arg_index), &key.want[..]];
            guards.push(key.head, args.into_iter().chain(before_pop));
        }
        guards
    }

    /// Returns the command, with the IDs of `XREAD` replaced by those that the leaders reported.
    fn resolved_argv(&self) -> ArgvBuf {
        let argv = self.argv.argv();
        if self.kind != BlockingKind::Read {
            return self.argv.clone();
        }
        let first_id = argv.len() - self.keys.len();
        let mut resolved: ArgvBuf = argv.from(0).take(first_id).collect();
        for (key, arg) in self.keys.iter().zip(argv.from(first_id)) {
            match decode_condition(&key.want) {
                Some(WaitCondition::After(id)) => resolved.push(id.to_string().as_bytes()),
                _ => resolved.push(arg),
            }
        }
        resolved
    }

    /// Parses the replies to a [`Pop::One`] batch of `count` operations. Returns the command's
    /// reply, and whether the batch removed the client from the partition's queues.
    pub fn parse_replies(replies: &Replies, count: usize) -> (Vec<u8>, bool) {
        // An operation without a reply was never started.
        let has_left = replies.len() == count && replies.deferred.is_empty();
        match (!replies.is_empty()).then(|| replies.result(0)) {
            Some(OpResult::Answered(reply)) => (reply.to_vec(), has_left),
            _ => (Vec::new(), has_left),
        }
    }

    /// Handles the reply to an attempt. Returns `true` if the reply is final, and `false` if the
    /// client keeps waiting. `left` is the partition whose queues the client left during the
    /// attempt, if any.
    pub fn on_attempt_reply(&mut self, reply: &[u8], left: Option<PartitionId>) -> bool {
        for key in self.keys.iter_mut().filter(|key| !key.is_joining()) {
            key.is_queued &= left != Some(key.head.partition);
            key.state = QueueState::Unqueued;
        }
        self.awaits_destination = self.destination.is_some() && is_failure(reply);
        let saw_all_keys = self.keys.len() == 1 || !matches!(self.attempt, Attempt::Key(_));
        match reply {
            b"" | NOT_EMPTY => false,
            _ if is_nil(reply) => {
                self.is_expired() && saw_all_keys && self.attempt != Attempt::Probe
            }
            // The command was not executed.
            _ if reply.starts_with(b"-CLUSTERDOWN ") || reply.starts_with(b"-TRYAGAIN ") => {
                self.deadline == CallDeadline::Final
            }
            // As in Redis, a long script does not fail a client that is already blocked.
            _ if reply.starts_with(b"-BUSY ") => !self.has_slept || self.is_expired(),
            _ => true,
        }
    }

    /// Returns the requests that remove the client from all its queues, one batch per partition.
    pub fn leave(&mut self) -> Vec<(PartitionId, Batch)> {
        self.leave_keys(0..self.keys.len(), QueueStep::Leave)
    }

    fn leave_keys(
        &mut self,
        keys: impl IntoIterator<Item = usize>,
        step: QueueStep,
    ) -> Vec<(PartitionId, Batch)> {
        let mut batches: BTreeMap<PartitionId, Batch> = BTreeMap::new();
        for index in keys {
            if std::mem::take(&mut self.keys[index].is_queued) {
                let batch = batches.entry(self.keys[index].head.partition).or_default();
                self.push(batch, index, step);
                self.keys[index].state = QueueState::Unqueued;
            }
        }
        batches.into_iter().collect()
    }
}

/// Returns whether an encoded reply is nil in RESP2 or RESP3, which means that the attempt found
/// nothing.
pub fn is_nil(reply: &[u8]) -> bool {
    matches!(reply, b"*-1\r\n" | b"$-1\r\n" | b"_\r\n")
}

/// Returns whether an attempt's reply is an error other than `NOT_EMPTY`. That error only means
/// that a guarded key has data.
pub fn is_failure(reply: &[u8]) -> bool {
    reply.starts_with(b"-") && reply != NOT_EMPTY
}

#[cfg(test)]
mod tests;
