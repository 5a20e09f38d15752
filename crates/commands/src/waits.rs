//! What Sessions ask of leaders for clients that wait, and what it is that one waits for.
//!
//! A client waits for an element of a *want*: of a list, say, or an entry behind another one in a
//! stream. The operation of this file puts it into the queue of a key ([`quorate_store::waiters`]), has
//! it take its turn there, or takes it out. It reads as far as a log is concerned, so it is logged
//! only where a leader has no lease, and no other replica runs it.
//!
//! A second operation, the *guard*, fails unless a key is empty. It depends only on the key's value,
//! so it can be part of a transaction.

use super::spec::{CommandGroup, Doc, KEY, READONLY, Spec, Split, data};
use super::streams::read::has_after;
use super::{Call, SYNTAX};
use quorate_base::ids::NodeId;
use quorate_batch::{Batch, OpCode, OpHead};
use quorate_store::list::ListRef;
use quorate_store::number::parse_int;
use quorate_store::stream::{EntryId, Stream};
use quorate_store::tables::{KeyRef, Tables};
use quorate_store::waiters::{ALL, Stand, Waiter};

/// Operations that no client can name.
#[rustfmt::skip]
pub(super) const OPERATIONS: &[Spec] = &[
    Spec { name: "(empty)", arity: 3, flags: READONLY, keys: KEY, run: data(378, guard, Split::Single),
        doc: doc("Fails unless a key has nothing for a blocked client.") },
    Spec { name: "(wait)", arity: 3, flags: READONLY, keys: KEY, run: data(379, wait, Split::Single),
        doc: doc("Has a client wait for a key.") },
];

const fn doc(summary: &'static str) -> Doc {
    Doc {
        group: CommandGroup::Generic,
        since: "7.0.0",
        complexity: "O(log n)",
        summary,
        syntax: "",
    }
}

/// The code of the operation.
const WAIT: OpCode = OpCode(379);

/// The code of the guard, whose arguments are a key and an encoded [`Wanted`].
pub(super) const GUARD: OpCode = OpCode(378);

/// The reply of a guard whose key is not empty. Clients never see it.
pub(super) const NOT_EMPTY: &[u8] = b"-NOTEMPTY\r\n";

/// What a client waits for in a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Wanted {
    /// An element of a list.
    List,
    /// A member of a sorted set.
    SortedSet,
    /// An entry that is added to a stream from now on. The leader says behind which id that is.
    Next,
    /// An entry of a stream behind this one.
    After(EntryId),
    /// An entry of a stream that this group was not delivered.
    Group(Vec<u8>),
}

impl Wanted {
    /// Its bytes in a queue.
    pub(super) fn bytes(&self) -> Vec<u8> {
        match self {
            Wanted::List => vec![b'l'],
            Wanted::SortedSet => vec![b'z'],
            Wanted::Next => vec![b'n'],
            Wanted::After(EntryId { ms, seq }) => {
                [&b"a"[..], &ms.to_be_bytes(), &seq.to_be_bytes()].concat()
            }
            Wanted::Group(name) => [b"g", &name[..]].concat(),
        }
    }
}

/// Reads the bytes of a want.
pub(super) fn read_want(bytes: &[u8]) -> Option<Wanted> {
    let (kind, mut rest) = bytes.split_first()?;
    Some(match kind {
        b'l' => Wanted::List,
        b'z' => Wanted::SortedSet,
        b'n' => Wanted::Next,
        b'a' => {
            let [ms, seq] = [take(&mut rest)?, take(&mut rest)?].map(u64::from_be_bytes);
            Wanted::After(EntryId { ms, seq })
        }
        b'g' => Wanted::Group(rest.to_vec()),
        _ => return None,
    })
}

/// What a client that waits has to do with a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QueueStep {
    /// It waits from now on, or again.
    Wait,
    /// It was told and pops so many elements at most right after this.
    Take(u32),
    /// It waits no more.
    Leave,
}

/// The answer to one that waits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Received {
    /// Its place in the queue.
    pub place: u64,
    /// The state of the key.
    pub status: KeyStatus,
    /// What it waits for from now on.
    pub want: Vec<u8>,
}

/// The state of a key, as reported to a client that joins its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyStatus {
    /// The key is empty.
    Empty = 0,
    /// The client has the turn.
    Told = 1,
    /// The key is not empty, but other clients may be served first.
    Behind = 2,
    /// The key looks empty, possibly through an expiry that is not logged yet. The next leader could
    /// still see the value, so this status does not justify a nil reply.
    Expired = 3,
}

/// Appends the operation by which a client takes a step at a queue. `head` names the key's place.
pub(crate) fn push(
    batch: &mut Batch,
    head: OpHead,
    key: &[u8],
    step: QueueStep,
    waiter: &Waiter,
    (place, want): (u64, &[u8]),
) {
    let (step, elements) = match step {
        QueueStep::Wait => (0, 0),
        QueueStep::Take(elements) => (1, elements),
        QueueStep::Leave => (2, 0),
    };
    let mut words = Vec::with_capacity(HEAD_BYTES + want.len());
    words.push(step);
    words.extend_from_slice(&elements.to_le_bytes());
    words.extend_from_slice(&place.to_le_bytes());
    words.extend_from_slice(&waiter.node.0.to_le_bytes());
    words.extend_from_slice(&waiter.arbiter.to_le_bytes());
    words.extend_from_slice(&waiter.client.to_le_bytes());
    words.extend_from_slice(&waiter.call.to_le_bytes());
    words.extend_from_slice(&waiter.key.to_le_bytes());
    words.extend_from_slice(want);
    batch.push(OpHead { code: WAIT, resp3: false, ..head }, [key, &words]);
}

/// Bytes before the want.
const HEAD_BYTES: usize = 1 + 4 + 8 + 2 + 2 + 8 + 4 + 2;

/// Takes so many bytes off the front.
fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*first)
}

/// Reads what [`push`] wrote; the rest of the bytes is the want.
fn read(bytes: &mut &[u8]) -> Option<(QueueStep, Waiter, u64)> {
    let [step] = take(bytes)?;
    let elements = u32::from_le_bytes(take(bytes)?);
    let place = u64::from_le_bytes(take(bytes)?);
    let waiter = Waiter {
        node: NodeId(u16::from_le_bytes(take(bytes)?)),
        arbiter: u16::from_le_bytes(take(bytes)?),
        client: u64::from_le_bytes(take(bytes)?),
        call: u32::from_le_bytes(take(bytes)?),
        key: u16::from_le_bytes(take(bytes)?),
    };
    let step = match step {
        0 => QueueStep::Wait,
        1 => QueueStep::Take(elements),
        2 => QueueStep::Leave,
        _ => return None,
    };
    Some((step, waiter, place))
}

/// A client takes a step at the queue of a key.
fn wait(call: &mut Call<'_>) {
    let mut want = call.args.get(1);
    let Some((step, waiter, place)) = read(&mut want) else { return call.reply.error(SYNTAX) };
    let (table, hash, key) = (call.table, call.hash, call.args.get(0));
    let mut stand = Stand { table, hash, key, want, place };
    let now = call.now;
    match step {
        QueueStep::Wait => {
            let after;
            if read_want(want) == Some(Wanted::Next) {
                let stream = call.tables.stream(key_of(stand)).unwrap_or_default();
                let last = stream.map_or(EntryId::MIN, |stream| stream.log().last_id());
                after = Wanted::After(last).bytes();
                stand.want = &after;
            }
            // One that comes for the first time is to hear at once what is wrong with the key.
            let is_wrong = place == 0 && found(call.tables, stand).is_none();
            let Some(place) = call.tables.waiters_mut().wait(waiter, stand, now) else {
                return call.reply.error("ERR too many clients wait");
            };
            call.tables.serve_waiters(available);
            let status = if call.tables.waiters_mut().tell(waiter) || is_wrong {
                KeyStatus::Told
            } else if available(call.tables, stand) > 0 {
                call.tables.waiters_mut().note_behind(waiter, Stand { place, ..stand });
                KeyStatus::Behind
            } else if call.tables.has_expired() {
                KeyStatus::Expired
            } else {
                KeyStatus::Empty
            };
            call.reply.array(3);
            call.reply.int(place.cast_signed());
            call.reply.int(status as i64);
            call.reply.bulk(stand.want);
        }
        QueueStep::Take(elements) => {
            call.tables.waiters_mut().take(waiter, stand, elements, now);
            // A client that waits for a group is told in other words that its stream is gone.
            let is_there = matches!(call.tables.stream(key_of(stand)), Ok(Some(_)));
            call.reply.int(i64::from(is_there));
        }
        QueueStep::Leave => {
            call.tables.waiters_mut().leave(waiter, stand);
            call.reply.ok();
        }
    }
    // That a client finds nothing need not be in a log: it would be run again there.
    call.tables.forget_expired();
}

/// Replies nil if the key has nothing of the wanted kind, and [`NOT_EMPTY`] otherwise.
fn guard(call: &mut Call<'_>) {
    let (key, want) = (call.args.get(0), call.args.get(1));
    match available(call.tables, Stand { table: call.table, hash: call.hash, key, want, place: 0 })
    {
        0 => call.reply.nil_array(),
        _ => call.reply.raw(NOT_EMPTY),
    }
}

/// Reads the answer to [`QueueStep::Wait`]; none if it is an error.
pub(crate) fn received(reply: &[u8]) -> Option<Received> {
    let mut parts =
        reply.strip_prefix(b"*3\r\n:")?.strip_suffix(b"\r\n")?.splitn(4, |byte| *byte == b'\n');
    let place = parse_int(parts.next()?.strip_suffix(b"\r")?)?.cast_unsigned();
    let said = parse_int(parts.next()?.strip_prefix(b":")?.strip_suffix(b"\r")?)?;
    let statuses = [KeyStatus::Empty, KeyStatus::Told, KeyStatus::Behind, KeyStatus::Expired];
    let status = statuses.into_iter().find(|status| *status as i64 == said)?;
    // The length of the want.
    parts.next()?;
    Some(Received { place, status, want: parts.next()?.to_vec() })
}

/// How many clients can be served that want this of a key.
pub(super) fn available(tables: &mut Tables, stand: Stand<'_>) -> usize {
    found(tables, stand).unwrap_or(0)
}

/// So many entries are counted that a group was not delivered: each of them may call a client.
const ENTRIES_COUNTED_MAX: usize = 64;

/// The same; nothing if the key holds something in which there will never be what is wanted.
fn found(tables: &mut Tables, stand: Stand<'_>) -> Option<usize> {
    let key = key_of(stand);
    match read_want(stand.want)? {
        Wanted::List => tables.list(key).ok().map(ListRef::len),
        Wanted::SortedSet => tables.sorted_set(key).ok().map(|set| set.len()),
        Wanted::Next => None,
        Wanted::After(id) => {
            let log = tables.stream(key).ok()?.map(Stream::log);
            Some(if log.is_some_and(|log| has_after(log, id)) { ALL } else { 0 })
        }
        // Where the group is gone, all who wait for it are to hear so.
        Wanted::Group(name) => {
            let Ok(Some(stream)) = tables.stream(key) else { return Some(ALL) };
            let Some(group) = stream.group(&name) else { return Some(ALL) };
            let Some(first) = group.facts().last.next() else { return Some(0) };
            let entries = stream.log().range(first, EntryId::MAX);
            Some(entries.take(ENTRIES_COUNTED_MAX).count())
        }
    }
}

fn key_of(stand: Stand<'_>) -> KeyRef<'_> {
    KeyRef { table: stand.table, hash: stand.hash, name: stand.key }
}
