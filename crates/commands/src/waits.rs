//! The internal operations that sessions send to partition leaders for blocked clients.
//!
//! A blocked client waits on a key for a condition ([`WaitCondition`]), such as a list element or a
//! stream entry after a given ID. The wait operation adds the client to the key's queue
//! ([`quorate_store::waiters`]), or removes it. The operation counts as a read, so followers never
//! run it.
//!
//! A second operation, the *guard*, fails if a key has data for the client. It depends only on the
//! key's value, so it can be part of a transaction. For example, `BLPOP a b` guards `a` when it
//! pops from `b`. As in Redis, that pop also fails if `a` has another type by then.

use super::call::Call;
use super::codes;
use super::command::{CommandGroup, Doc, PLAIN, READONLY, Spec, Split, data};
use super::error::{CommandResult, SYNTAX, WRONG_TYPE};
use super::key_spec::{KEY, NO_KEYS};
use super::streams::read::{claimable, has_after};
use quorate_base::ids::{Millis, NodeId};
use quorate_batch::{Batch, Op, OpHead};
use quorate_store::list::ListRef;
use quorate_store::number::parse_int;
use quorate_store::stream::{EntryId, Stream, idle};
use quorate_store::tables::{KeyRef, Tables};
use quorate_store::waiters::{ALL, Place, WaitTarget, Waiter};

/// Internal operations, which clients cannot call by name.
#[rustfmt::skip]
pub(super) const OPERATIONS: &[Spec] = &[
    Spec { name: "(empty)", arity: -3, flags: READONLY, keys: KEY, run: data(codes::GUARD, guard, Split::Single),
        doc: doc("Fails if a key has data for a blocked client."), ..PLAIN },
    Spec { name: "(wait)", arity: 3, flags: READONLY, keys: KEY, run: data(codes::WAIT_IN_QUEUE, wait, Split::Single),
        doc: doc("Registers a blocked client on a key."), ..PLAIN },
    Spec { name: "(pops)", arity: 1, flags: READONLY, keys: NO_KEYS, run: data(codes::POP_RUN, |_| Ok(()), Split::Single),
        doc: doc("Begins a batch of blocking pops that run only if they need not wait."), ..PLAIN },
];

pub(super) const fn doc(summary: &'static str) -> Doc {
    Doc {
        group: CommandGroup::Generic,
        since: "7.0.0",
        complexity: "O(log(N))",
        summary,
        syntax: "",
    }
}

/// The reply of a guard whose key is not empty. Clients never see it.
pub(super) const NOT_EMPTY: &[u8] = b"-NOTEMPTY\r\n";

/// The condition that a blocked client waits for on a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum WaitCondition {
    /// An element of a list.
    List,
    /// A member of a sorted set.
    SortedSet,
    /// Any stream entry added from now on. The leader converts this to `After` with the stream's
    /// last ID.
    Next,
    /// The last entry of a stream, as soon as it has any.
    Last,
    /// A stream entry after this ID.
    After(EntryId),
    /// A stream entry that has not been delivered to this consumer group, or a pending entry that
    /// has been idle for this many milliseconds.
    Group(Vec<u8>, Option<u64>),
}

impl WaitCondition {
    /// Encodes the condition for storage in a wait queue.
    pub(super) fn bytes(&self) -> Vec<u8> {
        match self {
            WaitCondition::List => vec![b'l'],
            WaitCondition::SortedSet => vec![b'z'],
            WaitCondition::Next => vec![b'n'],
            WaitCondition::Last => vec![b'e'],
            WaitCondition::After(EntryId { ms, seq }) => {
                [&b"a"[..], &ms.to_be_bytes(), &seq.to_be_bytes()].concat()
            }
            WaitCondition::Group(name, None) => [b"g", &name[..]].concat(),
            WaitCondition::Group(name, Some(ms)) => [&b"c"[..], &ms.to_be_bytes(), name].concat(),
        }
    }
}

/// Decodes a wait condition.
pub(super) fn decode_condition(bytes: &[u8]) -> Option<WaitCondition> {
    let (kind, mut rest) = bytes.split_first()?;
    Some(match kind {
        b'l' => WaitCondition::List,
        b'z' => WaitCondition::SortedSet,
        b'n' => WaitCondition::Next,
        b'a' => {
            let [ms, seq] = [take(&mut rest)?, take(&mut rest)?].map(u64::from_be_bytes);
            WaitCondition::After(EntryId { ms, seq })
        }
        b'e' => WaitCondition::Last,
        b'g' => WaitCondition::Group(rest.to_vec(), None),
        b'c' => {
            let ms = u64::from_be_bytes(take(&mut rest)?);
            WaitCondition::Group(rest.to_vec(), Some(ms))
        }
        _ => return None,
    })
}

/// A blocked client's action on a key's wait queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QueueStep {
    /// Joins or rejoins the queue.
    Wait = 0,
    /// Leaves the queue.
    Leave = 1,
    /// Leaves the queue because another key of the command is unavailable.
    Yield = 2,
    /// Leaves the queue after a pop in the same batch.
    Served = 3,
}

/// Returns whether a queue operation must wait for the end of a leadership transfer. A client that
/// has gone or yields does not repeat its request, so the leader accepts that at any time.
pub(crate) fn waits_for_transfer(op: &Op<'_>) -> bool {
    let step = read(&mut op.args.get(1)).map(|(step, ..)| step);
    matches!(step, Some(QueueStep::Wait | QueueStep::Served))
}

/// The leader's reply to a client that joins a wait queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WaitReply {
    /// The client's position in the queue.
    pub position: Place,
    /// The state of the key.
    pub status: KeyStatus,
    /// The milliseconds after which the client must rejoin, because time alone can then fulfil its
    /// condition.
    pub recheck_ms: Option<u64>,
    /// The encoded condition that the client waits for from now on. It differs from the requested
    /// one only if the leader resolved `Next` to `After`.
    pub condition: Vec<u8>,
}

/// The state of a key, as reported to a client that joins its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyStatus {
    /// The key is empty.
    Empty = 0,
    /// The client has the turn.
    Woken = 1,
    /// The key is not empty, but other clients may be served first.
    Behind = 2,
    /// The key looks empty, possibly through an expiry that is not logged yet. The next leader
    /// could still see the value, so this status does not justify a nil reply.
    Expired = 3,
}

/// Appends an operation that performs `step` on a key's wait queue. `head` supplies the key's
/// partition, table and hash.
pub(crate) fn push(
    batch: &mut Batch,
    head: OpHead,
    key: &[u8],
    step: QueueStep,
    waiter: &Waiter,
    (place, want): (Place, &[u8]),
) {
    let mut args = Vec::with_capacity(HEAD_BYTES + want.len());
    args.push(step as u8);
    args.extend_from_slice(&place.to_le_bytes());
    args.extend_from_slice(&waiter.node.0.to_le_bytes());
    args.extend_from_slice(&waiter.worker.to_le_bytes());
    args.extend_from_slice(&waiter.client.to_le_bytes());
    args.extend_from_slice(&waiter.call.to_le_bytes());
    args.extend_from_slice(&waiter.key.to_le_bytes());
    args.extend_from_slice(want);
    batch.push(OpHead { code: codes::WAIT_IN_QUEUE, resp3: false, ..head }, [key, &args]);
}

/// The length of the fixed-size fields that precede the wait condition.
const HEAD_BYTES: usize = 1 + 16 + 2 + 2 + 8 + 4 + 2;

/// Removes and returns the first `N` bytes.
pub(super) fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*first)
}

/// Decodes the fixed-size fields written by [`push`], and leaves the wait condition in `bytes`.
fn read(bytes: &mut &[u8]) -> Option<(QueueStep, Waiter, Place)> {
    let [step] = take(bytes)?;
    let place = Place::from_le_bytes(take(bytes)?);
    let waiter = Waiter {
        node: NodeId(u16::from_le_bytes(take(bytes)?)),
        worker: u16::from_le_bytes(take(bytes)?),
        client: u64::from_le_bytes(take(bytes)?),
        call: u32::from_le_bytes(take(bytes)?),
        key: u16::from_le_bytes(take(bytes)?),
    };
    let step = match step {
        0 => QueueStep::Wait,
        1 => QueueStep::Leave,
        2 => QueueStep::Yield,
        3 => QueueStep::Served,
        _ => return None,
    };
    Some((step, waiter, place))
}

/// Handles the wait operation: applies a client's action to the key's queue.
fn wait(call: &mut Call<'_>) -> CommandResult {
    let mut want = call.args.get(1);
    let Some((step, waiter, place)) = read(&mut want) else { return Err(SYNTAX) };
    let (table, hash, key) = (call.table, call.hash, call.args.get(0));
    let mut target = WaitTarget { table, hash, key, want, place };
    let now = call.now;
    match step {
        QueueStep::Wait => {
            let after;
            let mut recheck_ms = 0;
            match decode_condition(want) {
                Some(WaitCondition::Next) => {
                    let stream = call.tables.stream(key_of(target)).unwrap_or_default();
                    let last = stream.map_or(EntryId::MIN, |stream| stream.log().last_id());
                    after = WaitCondition::After(last).bytes();
                    target.want = &after;
                }
                Some(WaitCondition::Group(name, Some(min_idle))) => {
                    let stream = call.tables.stream(key_of(target)).unwrap_or_default();
                    recheck_ms = time_to_next_claim(stream, &name, min_idle, now);
                }
                _ => {}
            }
            // Wake a first-time waiter at once if the key has the wrong type, so that it gets the
            // error. It gets no place, so it is still a first-time waiter if a split makes it join
            // again.
            let is_wrong = place == 0 && try_available(call.tables, target).is_none();
            let place = if is_wrong {
                Some(0)
            } else {
                call.tables.observers.waiters.wait(waiter, target, now)
            };
            let Some(place) = place else {
                return Err(crate::refusal_text(&quorate_batch::refusal::Refusal::Exhausted).into());
            };
            call.tables.serve_waiters(available);
            let status = if call.tables.observers.waiters.take_notification(waiter) || is_wrong {
                KeyStatus::Woken
            } else if available(call.tables, target) > 0 {
                call.tables.observers.waiters.note_behind(waiter, WaitTarget { place, ..target });
                KeyStatus::Behind
            } else if call.tables.expiry.has_expired() {
                KeyStatus::Expired
            } else {
                KeyStatus::Empty
            };
            call.reply.array(4);
            call.reply.simple(&place.to_string());
            call.reply.int(status as i64);
            call.reply.int(recheck_ms.cast_signed());
            call.reply.bulk(target.want);
        }
        QueueStep::Leave | QueueStep::Served => {
            call.tables.observers.waiters.leave(waiter, target);
            call.reply.ok();
        }
        QueueStep::Yield => {
            call.tables.observers.waiters.yield_turn(waiter, target, now);
            call.reply.ok();
        }
    }
    // Ignore the expired keys seen here. They would make the reply wait for the log.
    call.tables.expiry.forget_expired();
    Ok(())
}

/// The bounds of the time in milliseconds after which a client that waits to claim entries rejoins
/// its queue. The upper bound limits the delay if the leader's clock jumps.
const RECHECK_MS_MIN: u64 = 10;
const RECHECK_MS_MAX: u64 = 5_000;

/// Returns the milliseconds until another entry of the group will have been idle for `min_idle`. An
/// entry that is delivered from now on needs all of `min_idle`.
fn time_to_next_claim(stream: Option<&Stream>, group: &[u8], min_idle: u64, now: Millis) -> u64 {
    let recent = Millis(now.0.saturating_add(1).saturating_sub(min_idle));
    let next = stream.and_then(|stream| stream.group(group)?.deliveries(recent).next());
    let waited = next.map_or(0, |(time, _)| idle(now, time));
    min_idle.saturating_sub(waited).clamp(RECHECK_MS_MIN, RECHECK_MS_MAX)
}

/// Replies nil if the key has nothing of the wanted kind, and [`NOT_EMPTY`] otherwise. A key of
/// another type counts as empty, unless the guard precedes a pop, which a third argument indicates.
fn guard(call: &mut Call<'_>) -> CommandResult {
    let (key, want) = (call.args.get(0), call.args.get(1));
    let target = WaitTarget { table: call.table, hash: call.hash, key, want, place: 0 };
    match try_available(call.tables, target) {
        None if call.args.len() > 2 => return Err(WRONG_TYPE),
        None | Some(0) => call.reply.nil_array(),
        Some(_) => call.reply.raw(NOT_EMPTY),
    }
    Ok(())
}

/// Returns whether the reply to a wait operation decides only who goes next. A report of an empty
/// key does not, because it can become the client's nil. Nor does the last ID of a stream.
pub(super) fn is_hint(argument: &[u8], reply: &[u8]) -> bool {
    let is_next =
        argument.get(HEAD_BYTES..).and_then(decode_condition) == Some(WaitCondition::Next);
    parse_wait_reply(reply).is_none_or(|reply| reply.status != KeyStatus::Empty && !is_next)
}

/// Parses the reply to [`QueueStep::Wait`]. Returns `None` for an error reply.
pub(crate) fn parse_wait_reply(reply: &[u8]) -> Option<WaitReply> {
    let mut parts =
        reply.strip_prefix(b"*4\r\n+")?.strip_suffix(b"\r\n")?.splitn(5, |byte| *byte == b'\n');
    let position = str::from_utf8(parts.next()?.strip_suffix(b"\r")?).ok()?.parse().ok()?;
    let status_code = parse_int(parts.next()?.strip_prefix(b":")?.strip_suffix(b"\r")?)?;
    let statuses = [KeyStatus::Empty, KeyStatus::Woken, KeyStatus::Behind, KeyStatus::Expired];
    let status = statuses.into_iter().find(|status| *status as i64 == status_code)?;
    let recheck_ms = parse_int(parts.next()?.strip_prefix(b":")?.strip_suffix(b"\r")?)?;
    let recheck_ms = u64::try_from(recheck_ms).ok().filter(|ms| *ms > 0);
    // Skip the length line of the wait condition.
    parts.next()?;
    Some(WaitReply { position, status, recheck_ms, condition: parts.next()?.to_vec() })
}

/// Returns 0 if the key has nothing for a client with this wait condition, and otherwise a positive
/// number. That is `ALL` if every waiter can be served, as for `XREAD`.
pub(super) fn available(tables: &mut Tables, target: WaitTarget<'_>) -> usize {
    try_available(tables, target).unwrap_or(0)
}

/// Like [`available`], but returns `None` if the condition can never be met, for example because
/// the key has the wrong type.
pub(super) fn try_available(tables: &mut Tables, target: WaitTarget<'_>) -> Option<usize> {
    let key = key_of(target);
    match decode_condition(target.want)? {
        WaitCondition::List => tables.list(key).ok().map(ListRef::len),
        WaitCondition::SortedSet => tables.sorted_set(key).ok().map(|set| set.len()),
        WaitCondition::Next => None,
        WaitCondition::Last => {
            Some(if tables.stream(key).ok()?.is_none_or(Stream::is_empty) { 0 } else { ALL })
        }
        WaitCondition::After(id) => {
            let log = tables.stream(key).ok()?.map(Stream::log);
            Some(if log.is_some_and(|log| has_after(log, id)) { ALL } else { 0 })
        }
        // If the stream or group is gone, wake all waiters so that they get the error.
        WaitCondition::Group(name, claim) => {
            let now = tables.now();
            let Ok(Some(stream)) = tables.stream(key) else { return Some(ALL) };
            let Some(group) = stream.group(&name) else { return Some(ALL) };
            let (log, first) = (stream.log(), group.state().last.next());
            let new = first.into_iter().flat_map(|first| log.range(first, EntryId::MAX));
            let idle = claim.into_iter().flat_map(|ms| claimable(log, group, ms, now));
            Some(new.map(|entry| entry.id).chain(idle).take(1).count())
        }
    }
}

fn key_of(target: WaitTarget<'_>) -> KeyRef<'_> {
    KeyRef { table: target.table, hash: target.hash, name: target.key }
}
