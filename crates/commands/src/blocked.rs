//! A client that waits: a Session's side of `BLPOP` and its like.
//!
//! Inside `MULTI`, a blocking command is an ordinary command that returns nil if its keys are empty.
//! Outside, the Session joins the queue of each key at the key's leader ([`waits`](super::waits)) and
//! runs the command when it has the turn. `docs/blocking.md` lists the guarantees.
//!
//! Queues only decide who goes next. Every reply comes from one atomic [`Attempt`], so a stale or lost
//! notification can cost fairness but never linearizability. For `BLPOP a b c 1`:
//!
//! | [`QueueStanding`] on a, b, c | Action |
//! | --- | --- |
//! | Told, any, any | Pop from `a`. |
//! | Behind, any, any | Wait for the turn on `a`, or until the clients ahead have emptied it. |
//! | Empty, Told, any | Pop from `b`, in a transaction that fails unless `a` is empty. |
//! | Empty, Empty, Empty | Sleep. At the timeout, return nil if one read finds all three empty. |
//!
//! After a failed attempt the client rejoins the queues at its old places.
//!
//! A client can hold the turn on `b` while it is behind on `a`. That cannot deadlock, because a client
//! joins its queues in the order of its keys: the client ahead on `a` joined `a` earlier, so each link
//! in a chain of waiting clients leads back in time.
//!
//! If a key's leader does not answer, the client cannot use a turn on a later key. It then leaves the
//! later queues, so that it delays no other client, and rejoins them in order. Likewise, a move whose
//! destination is unavailable leaves the queue of its source until a read of the destination succeeds.
//!
//! This module has no clock or socket: the Session reports timeouts.

use super::argv::{Argv, ArgvBuf};
use super::blocking::{Awaits, awaits, on_one_key};
use super::plan::{PieceLayout, Placing, Plan, all_or_nothing, plan};
use super::spec::Spec;
use super::waits::{GUARD, KeyStatus, NOT_EMPTY, QueueStep, Wanted, push, read_want, received};
use quorate_base::ids::{NodeId, PartitionId};
use quorate_batch::{Batch, OpHead, Part, Replies};
use quorate_store::waiters::Waiter;
use quorate_txn::protocol::{Mode, Work};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Keys that a client can wait for at a time.
pub(crate) const AWAITED_KEYS_MAX: usize = 1 << 15;

/// The number of keys whose queues are joined one partition at a time, at one round trip each. The
/// remaining queues are joined together. A deadlock among those ends when a leader revokes an unused turn.
const ORDERED_KEYS_MAX: usize = 64;

/// The position of the destination key in `BLMOVE` and `BRPOPLPUSH`.
const DESTINATION_WORD: usize = 2;

/// A command whose client waits.
#[derive(Debug)]
pub struct BlockedCall {
    spec: &'static Spec,
    argv: ArgvBuf,
    waiter: Waiter,
    /// How many elements it takes at most.
    elements: u32,
    keys: Vec<AwaitedKey>,
    kind: BlockingKind,
    /// Whether it has been queued on all keys with nothing to take.
    has_slept: bool,
    /// Whether it has a single key, and a linearizable read during the call found that key empty.
    was_empty: bool,
    /// Whether a request to join a queue was slow or failed, and some queue is still to be joined.
    is_stalled: bool,
    /// The destination key of a move, if another partition holds it.
    destination: Option<OpHead>,
    /// Whether the client stays out of the queue until the destination is available.
    awaits_destination: bool,
    deadline: CallDeadline,
    /// The latest attempt.
    attempt: Attempt,
}

/// How a command uses its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BlockingKind {
    /// It pops from the first non-empty list or sorted set.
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
    /// The call ends when it is served or finds all keys empty.
    Expired,
    /// The call runs without waiting for its turn.
    Overdue,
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
    /// Read the destination of a move, to find out whether it is available. This produces only errors.
    Probe,
}

/// One of its keys.
#[derive(Debug)]
struct AwaitedKey {
    /// The head of its guard operation.
    head: OpHead,
    /// Which word of the command it is.
    word: usize,
    want: Vec<u8>,
    /// Its place in the key's queue, once that is known.
    place: u64,
    standing: QueueStanding,
    /// Whether a leader may have a queue entry that must be removed when the call ends.
    is_queued: bool,
}

impl AwaitedKey {
    fn is_asked(&self) -> bool {
        matches!(self.standing, QueueStanding::Asked { .. })
    }

    /// Returns whether the client has no current report on the key.
    fn is_unknown(&self) -> bool {
        self.is_asked() || self.standing == QueueStanding::Away
    }
}

/// How a client stands with a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum QueueStanding {
    /// The client has to join the queue, or rejoin it.
    Away,
    /// The request to join is in flight. Notifications can overtake its reply.
    Asked { is_told: bool, is_drained: bool },
    /// The key was empty at the last report.
    Empty,
    /// The key is not empty, and other clients are ahead.
    Behind,
    /// Its turn has come.
    Told,
}

/// How the command itself is run.
#[derive(Debug)]
pub enum Pop {
    /// By one partition: the reply is that of the operation at this index.
    One(PartitionId, Batch, usize),
    /// By several.
    Spread(Work, PieceLayout),
    /// Not at all.
    Refused(String),
}

impl BlockedCall {
    /// The command of a client, if it is one that waits where it finds nothing, and for how many
    /// milliseconds: 0 for ever. What is wrong with it, the command itself says.
    pub fn new(
        spec: &'static Spec,
        argv: Argv<'_>,
        place: &Placing<'_>,
    ) -> Option<(BlockedCall, u64)> {
        let Awaits { mut keys, elements, ms } = awaits(spec, argv)?;
        let is_too_long = |(word, _): &(usize, Wanted)| argv.get(*word).len() > place.key_bytes_max;
        if keys.len() > AWAITED_KEYS_MAX || keys.iter().any(is_too_long) {
            return None;
        }
        let kind = match keys.first()?.1 {
            Wanted::List | Wanted::SortedSet => BlockingKind::Pop,
            Wanted::Next | Wanted::After(_) => BlockingKind::Read,
            Wanted::Group(_) => BlockingKind::ReadGroup,
        };
        if kind != BlockingKind::Read {
            // A client that names a key twice would queue behind itself.
            let mut seen = BTreeSet::new();
            keys.retain(|(word, _)| seen.insert(argv.get(*word)));
        }
        if kind == BlockingKind::ReadGroup {
            // It collects the turns of all non-empty streams, so all clients need the same order.
            keys.sort_by_key(|(word, _)| argv.get(*word));
        }
        let head_of = |word: usize| {
            let key = argv.get(word);
            let (partition, hash) = (place.partition_of(key), place.hasher.hash(key));
            OpHead { code: GUARD, partition, table: place.table, resp3: false, hash }
        };
        let destination = matches!(spec.name, "blmove" | "brpoplpush")
            .then(|| head_of(DESTINATION_WORD))
            .filter(|destination| destination.partition != head_of(1).partition);
        let awaited = |(word, want): (usize, Wanted)| {
            let (head, place, standing) = (head_of(word), 0, QueueStanding::Away);
            AwaitedKey { head, word, want: want.bytes(), place, standing, is_queued: false }
        };
        let keys = keys.into_iter().map(awaited).collect();
        let argv = argv.from(0).collect();
        let (node, arbiter, client, call, key) = (NodeId(0), 0, 0, 0, 0);
        let waiter = Waiter { node, arbiter, client, call, key };
        let call = BlockedCall {
            spec,
            argv,
            waiter,
            elements,
            keys,
            kind,
            has_slept: false,
            was_empty: false,
            is_stalled: false,
            destination,
            awaits_destination: false,
            deadline: CallDeadline::Pending,
            attempt: Attempt::AllKeys,
        };
        Some((call, ms))
    }

    /// The client waits under this name from now on.
    pub fn name(&mut self, waiter: Waiter) {
        self.waiter = waiter;
    }

    /// Its row.
    pub fn spec(&self) -> &'static Spec {
        self.spec
    }

    fn push(&self, batch: &mut Batch, index: usize, step: QueueStep) {
        let AwaitedKey { head, word, want, place, .. } = &self.keys[index];
        let waiter = Waiter { key: index as u16, ..self.waiter };
        push(batch, *head, self.argv.argv().get(*word), step, &waiter, (*place, want));
    }

    /// Returns the requests to join or rejoin queues that are due now, one batch per partition. Pass
    /// each batch's replies to [`BlockedCall::hear`]. A partition has one request in flight at a time.
    pub fn ask(&mut self) -> Vec<(PartitionId, Batch)> {
        let mut batches: BTreeMap<PartitionId, Batch> = BTreeMap::new();
        let joins = self.next_to_join();
        let asked = self.keys.iter().filter(|key| key.is_asked());
        let in_flight: BTreeSet<PartitionId> = asked.map(|key| key.head.partition).collect();
        for index in 0..self.usable_keys() {
            let key = &self.keys[index];
            if key.standing == QueueStanding::Away
                && (key.place != 0 || joins.contains(&index))
                && !in_flight.contains(&key.head.partition)
            {
                self.push(batches.entry(key.head.partition).or_default(), index, QueueStep::Wait);
                let key = &mut self.keys[index];
                key.standing = QueueStanding::Asked { is_told: false, is_drained: false };
                key.is_queued = true;
            }
        }
        batches.into_iter().collect()
    }

    /// Records that a request to join a queue is slow or has failed, or that an attempt was refused.
    pub fn stall(&mut self) {
        self.is_stalled = self.kind == BlockingKind::Pop;
    }

    /// Returns the partition of a move's destination, if it differs from that of the source.
    pub fn destination(&self) -> Option<PartitionId> {
        self.destination.map(|head| head.partition)
    }

    /// Makes a move give up its turn, and stay out of the queue until its destination is available.
    pub fn await_destination(&mut self) {
        self.awaits_destination = self.destination.is_some();
    }

    /// Returns whether the next attempt only probes the destination.
    pub fn awaits_destination(&self) -> bool {
        self.awaits_destination
    }

    /// Returns the requests to leave the queues that a stalled client would only hold up.
    pub fn release(&mut self) -> Vec<(PartitionId, Batch)> {
        self.is_stalled = self.is_stalled && self.keys.iter().any(AwaitedKey::is_unknown);
        let later = self.usable_keys()..self.keys.len();
        let later: Vec<usize> = later.filter(|index| !self.keys[*index].is_asked()).collect();
        self.leave_keys(later)
    }

    /// Returns the number of leading keys whose queues the client may be in.
    fn usable_keys(&self) -> usize {
        if self.awaits_destination {
            return 0;
        }
        let stalled_at = self.is_stalled.then(|| self.keys.iter().position(AwaitedKey::is_unknown));
        stalled_at.flatten().map_or(self.keys.len(), |index| index + 1)
    }

    /// Returns whether the call has more than one key.
    pub fn has_several_keys(&self) -> bool {
        self.keys.len() > 1
    }

    /// Returns the keys whose queues the client may now join for the first time.
    fn next_to_join(&self) -> Range<usize> {
        let Some(first) = self.keys.iter().position(|key| key.place == 0) else { return 0..0 };
        let (joined, rest) = self.keys.split_at(first);
        let may_pass = |key: &AwaitedKey| match key.standing {
            QueueStanding::Empty => true,
            QueueStanding::Told => self.kind == BlockingKind::ReadGroup,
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

    /// Takes the answers to what was asked of a partition.
    ///
    /// # Errors
    /// What a leader says instead. Its partition is to be asked again.
    pub fn hear(&mut self, partition: PartitionId, replies: &Replies) -> Result<(), Vec<u8>> {
        let mut result = Ok(());
        let has_one_key = self.keys.len() == 1;
        let asked =
            self.keys.iter_mut().filter(|key| key.head.partition == partition && key.is_asked());
        for (index, key) in asked.enumerate() {
            let is_answered = index < replies.len();
            let reply = match is_answered.then(|| replies.part(index)) {
                Some(Part::Answered(reply)) => reply,
                _ => &[],
            };
            let QueueStanding::Asked { is_told, is_drained } = key.standing else { continue };
            match received(reply) {
                Some(received) => {
                    (key.place, key.want) = (received.place, received.want);
                    self.was_empty |= has_one_key && received.status == KeyStatus::Empty;
                    key.standing = match received.status {
                        _ if is_told => QueueStanding::Told,
                        KeyStatus::Told => QueueStanding::Told,
                        KeyStatus::Behind if !is_drained => QueueStanding::Behind,
                        _ => QueueStanding::Empty,
                    };
                }
                None => {
                    key.standing = QueueStanding::Away;
                    if !reply.is_empty() {
                        result = Err(reply.to_vec());
                    }
                }
            }
        }
        self.has_slept |= self.is_asleep();
        result
    }

    /// Whether it has a place in any queue, or had one.
    pub fn has_waited(&self) -> bool {
        self.keys.iter().any(|key| key.place != 0)
    }

    /// Handles a leader's notification: the client has the turn on a key, or the key was emptied.
    pub fn wake(&mut self, waiter: &Waiter) {
        let Some(key) = self.keys.get_mut(waiter.key_index()) else { return };
        match (&mut key.standing, waiter.is_drained()) {
            (QueueStanding::Asked { is_told, .. }, false) => *is_told = true,
            (QueueStanding::Asked { is_drained, .. }, true) => *is_drained = true,
            (QueueStanding::Empty | QueueStanding::Behind, false) => {
                key.standing = QueueStanding::Told;
            }
            (QueueStanding::Behind, true) => {
                key.standing = QueueStanding::Empty;
                self.has_slept = self.has_slept || self.is_asleep();
            }
            _ => {}
        }
    }

    /// Records that the leaders of these partitions no longer know the client. Keys with a request in
    /// flight are skipped: call this again after the reply.
    pub fn lose(&mut self, is_lost: impl Fn(PartitionId) -> bool) {
        for key in self.keys.iter_mut().filter(|key| !key.is_asked() && is_lost(key.head.partition))
        {
            key.standing = QueueStanding::Away;
        }
    }

    /// Returns whether the client has been queued on all its keys with nothing to take.
    pub fn has_slept(&self) -> bool {
        self.has_slept
    }

    fn is_asleep(&self) -> bool {
        self.keys.iter().all(|key| key.standing == QueueStanding::Empty)
    }

    /// Records that the client's timeout has passed. The client keeps its places.
    pub fn expire(&mut self) {
        self.deadline = CallDeadline::Expired;
    }

    /// Returns whether the client's timeout has passed.
    pub fn is_expired(&self) -> bool {
        self.deadline >= CallDeadline::Expired
    }

    /// Makes the next attempt the last one, without waiting for the turn.
    pub fn skip_queues(&mut self) {
        self.deadline = CallDeadline::Overdue;
    }

    /// Returns whether the reply is nil, with no further attempt.
    pub fn is_timed_out(&self) -> bool {
        self.is_expired()
            && self.was_empty
            && self.keys.iter().all(|key| key.standing != QueueStanding::Told)
    }

    /// Returns whether [`BlockedCall::pop`] has an attempt to make.
    pub fn is_due(&self) -> bool {
        self.next_attempt().is_some()
    }

    /// Returns whether the next attempt only confirms that the keys are empty.
    pub fn only_confirms(&self) -> bool {
        self.next_attempt() == Some(Attempt::ConfirmEmpty)
    }

    fn next_attempt(&self) -> Option<Attempt> {
        let mut others =
            self.keys.iter().enumerate().filter(|(_, key)| key.standing != QueueStanding::Empty);
        let is_told = |(_, key): &(usize, &AwaitedKey)| key.standing == QueueStanding::Told;
        let attempt = match others.next() {
            None => self.is_expired().then_some(Attempt::ConfirmEmpty),
            Some(first) if !is_told(&first) => None,
            Some((index, _)) if self.kind == BlockingKind::Pop => Some(Attempt::Key(index)),
            Some(_) => others.all(|other| is_told(&other)).then_some(Attempt::AllKeys),
        };
        match attempt {
            Some(Attempt::ConfirmEmpty) => attempt,
            _ if self.deadline == CallDeadline::Overdue => Some(self.overdue_attempt()),
            _ if self.awaits_destination => Some(Attempt::Probe),
            _ => attempt,
        }
    }

    /// Returns the attempt that skips the queues. If the first non-empty key is known, the attempt does
    /// not depend on later keys, which may be unavailable.
    fn overdue_attempt(&self) -> Attempt {
        let first = self.keys.iter().position(|key| key.standing != QueueStanding::Empty);
        let first = first.filter(|index| !self.keys[*index].is_unknown());
        first.filter(|_| self.kind == BlockingKind::Pop).map_or(Attempt::AllKeys, Attempt::Key)
    }

    /// Returns the next attempt. Pass its reply to [`BlockedCall::popped`].
    pub fn pop(&mut self, place: &Placing<'_>) -> Pop {
        self.attempt = self.next_attempt().unwrap_or(Attempt::AllKeys);
        let (guarded, argv) = match self.attempt {
            Attempt::Key(index) => {
                (index, on_one_key(self.spec, self.argv.argv(), self.keys[index].word))
            }
            Attempt::AllKeys => (0, self.resolved_argv()),
            Attempt::ConfirmEmpty => {
                let (work, layout) = all_or_nothing(&self.guards(self.keys.len()), Mode::Read);
                return Pop::Spread(work, layout);
            }
            Attempt::Probe => {
                let (mut read, key) = (Batch::new(), self.argv.argv().get(DESTINATION_WORD));
                if let Some(head) = self.destination {
                    read.push(head, [key, &Wanted::List.bytes()]);
                }
                let (work, layout) = all_or_nothing(&read, Mode::Read);
                return Pop::Spread(work, layout);
            }
        };
        let argv = argv.argv();
        match plan(self.spec, argv, place) {
            Plan::One(head) if guarded == 0 => self.pop_in_batch(head, argv),
            Plan::One(head) => {
                let mut ops = self.guards(guarded);
                ops.push(head, argv.from(1));
                let (work, layout) = all_or_nothing(&ops, Mode::Write);
                Pop::Spread(work, layout)
            }
            // Only `AllKeys` and the moves get here, and a move waits for one key: nothing is guarded.
            Plan::Spread { work, layout } => Pop::Spread(work, layout),
            Plan::Refused(error) => Pop::Refused(error),
            _ => Pop::Refused(super::SYNTAX.into()),
        }
    }

    /// Returns a batch that takes the turn, runs the command and leaves the partition's queues. The
    /// leader can then pass the turn on before the command is committed.
    fn pop_in_batch(&self, head: OpHead, argv: Argv<'_>) -> Pop {
        let (mut batch, mut leaves) = (Batch::new(), Batch::new());
        for (index, key) in self.keys.iter().enumerate() {
            if key.head.partition != head.partition || !key.is_queued || key.is_asked() {
                continue;
            }
            let is_used = [Attempt::Key(index), Attempt::AllKeys].contains(&self.attempt);
            if is_used && key.standing == QueueStanding::Told {
                self.push(&mut batch, index, QueueStep::Take(self.elements));
            }
            self.push(&mut leaves, index, QueueStep::Leave);
        }
        let at = batch.len();
        batch.push(head, argv.from(1));
        leaves.iter().for_each(|op| batch.push_op(&op));
        Pop::One(head.partition, batch, at)
    }

    /// Returns the guards of the first `count` keys.
    fn guards(&self, count: usize) -> Batch {
        let mut guards = Batch::new();
        for key in &self.keys[..count] {
            let args = [self.argv.argv().get(key.word), &key.want[..]];
            guards.push(key.head, args);
        }
        guards
    }

    /// Returns the command, with each `$` of `XREAD` replaced by the id that its leader reported.
    fn resolved_argv(&self) -> ArgvBuf {
        let argv = self.argv.argv();
        if self.kind != BlockingKind::Read {
            return self.argv.clone();
        }
        let first_id = argv.len() - self.keys.len();
        let mut resolved: ArgvBuf = argv.from(0).take(first_id).collect();
        for (key, word) in self.keys.iter().zip(argv.from(first_id)) {
            match read_want(&key.want) {
                Some(Wanted::After(id)) => resolved.push(id.to_string().as_bytes()),
                _ => resolved.push(word),
            }
        }
        resolved
    }

    /// What a batch of [`Pop::One`] says, and whether the client has left the partition's queues with
    /// it.
    pub fn read(&self, replies: &Replies, at: usize, count: usize) -> (Vec<u8>, bool) {
        // What is not answered was not begun.
        let has_left = replies.len() == count && replies.left.is_empty();
        let answer = |index: usize| match (index < replies.len()).then(|| replies.part(index)) {
            Some(Part::Answered(reply)) => reply,
            _ => b"",
        };
        let reply = answer(at);
        let is_lost =
            [&b"-NOGROUP "[..], b"-WRONGTYPE "].iter().any(|text| reply.starts_with(text));
        if is_lost && at > 0 && self.has_slept && self.kind == BlockingKind::ReadGroup {
            let text = if answer(0) == b":1\r\n" { GROUP_LOST } else { STREAM_LOST };
            return (text.to_vec(), has_left);
        }
        (reply.to_vec(), has_left)
    }

    /// The command has run. Returns whether this is the client's reply; if not, it goes on waiting.
    /// `left`: the partition whose queues it has left.
    pub fn popped(&mut self, reply: &[u8], left: Option<PartitionId>) -> bool {
        for key in self.keys.iter_mut().filter(|key| !key.is_asked()) {
            key.is_queued &= left != Some(key.head.partition);
            key.standing = QueueStanding::Away;
        }
        self.awaits_destination = self.destination.is_some() && is_failure(reply);
        let saw_all_keys = self.keys.len() == 1 || !matches!(self.attempt, Attempt::Key(_));
        match reply {
            b"" | NOT_EMPTY => false,
            _ if is_nil(reply) => {
                self.is_expired() && saw_all_keys && self.attempt != Attempt::Probe
            }
            // The command was not executed. `CLUSTERDOWN` has already waited for a failover.
            _ if reply.starts_with(b"-CLUSTERDOWN ") => self.is_expired(),
            _ if reply.starts_with(b"-TRYAGAIN ") => self.deadline == CallDeadline::Overdue,
            // As in Redis, a long script does not fail a client that is already blocked.
            _ if reply.starts_with(b"-BUSY ") => !self.has_slept || self.is_expired(),
            _ => true,
        }
    }

    /// The client waits no more: what the leaders are told that know of it.
    pub fn leave(&mut self) -> Vec<(PartitionId, Batch)> {
        self.leave_keys(0..self.keys.len())
    }

    fn leave_keys(&mut self, keys: impl IntoIterator<Item = usize>) -> Vec<(PartitionId, Batch)> {
        let mut batches: BTreeMap<PartitionId, Batch> = BTreeMap::new();
        for index in keys {
            if std::mem::take(&mut self.keys[index].is_queued) {
                let batch = batches.entry(self.keys[index].head.partition).or_default();
                self.push(batch, index, QueueStep::Leave);
                self.keys[index].standing = QueueStanding::Away;
            }
        }
        batches.into_iter().collect()
    }
}

/// What a client is told whose group is gone, or its stream.
const GROUP_LOST: &[u8] =
    b"-NOGROUP the consumer group this client was blocked on no longer exists\r\n";
const STREAM_LOST: &[u8] = b"-UNBLOCKED the stream key no longer exists\r\n";

/// Returns whether an attempt found nothing.
pub fn is_nil(reply: &[u8]) -> bool {
    matches!(reply, b"*-1\r\n" | b"$-1\r\n" | b"_\r\n")
}

/// Returns whether an attempt failed for a reason other than a non-empty key.
pub fn is_failure(reply: &[u8]) -> bool {
    reply.starts_with(b"-") && reply != NOT_EMPTY
}

#[cfg(test)]
mod tests;
