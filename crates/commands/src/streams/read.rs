//! `XREAD` and `XREADGROUP`, which read the streams listed after the `STREAMS` keyword.
//!
//! If the streams are in several partitions, each partition reads its own ([`Split::Streams`]) and
//! receives the options that precede the keys. If one part of an `XREADGROUP` fails, the others are
//! rolled back, so the failed command marks no entry as delivered.
//!
//! These handlers never block. With `BLOCK` and nothing to read, they reply as if the timeout had
//! expired. The code that blocks clients gets the timeout and the streams from [`XreadRequest`].
//!
//! [`Split::Streams`]: crate::spec::Split::Streams

use super::groups::see_consumer;
use super::{
    all_if_zero, checked_name, count, no_group, parse_id, put_entries, put_entry, put_id,
    put_id_and_fields,
};
use crate::argv::Argv;
use crate::call::Call;
use crate::error::{CommandResult, SYNTAX};
use crate::reply::Reply;
use quorate_base::ids::{Millis, TableIndex};
use quorate_base::meter::MeteredIterator;
use quorate_batch::Args;
use quorate_store::number::parse_int;
use quorate_store::stream::{
    ConsumerNumber, Delivery, EntryId, EntryLog, GroupMut, GroupRef, Owner, PendingEntry, Stream,
    StreamEntry, idle, increment,
};
use quorate_store::tables::KeyRef;

/// The parsed arguments of `XREAD` or `XREADGROUP`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct XreadRequest<'a> {
    /// The maximum number of entries per stream.
    pub count: usize,
    /// The `BLOCK` timeout in milliseconds, where 0 means forever.
    pub block: Option<u64>,
    /// The names of the group and of its consumer.
    pub group: Option<(&'a [u8], &'a [u8])>,
    /// Whether delivered entries skip the pending list (`NOACK`).
    noack: bool,
    /// The idle time in milliseconds after which any consumer's pending entry is delivered again,
    /// before new entries (`CLAIM`).
    pub claim: Option<u64>,
    /// The argument index of the first key. The keys are followed by the same number of IDs.
    pub first: usize,
    /// The number of keys.
    pub keys: usize,
}

/// Uniform access to a command's arguments, excluding its name. It lets one parser read both a
/// client's request (`Argv`) and an operation (`Args`).
pub(crate) trait CommandArgs<'a>: Copy {
    /// Returns the number of arguments.
    fn arg_count(self) -> usize;
    /// Returns the argument at index `at`.
    fn arg(self, at: usize) -> &'a [u8];
}

impl<'a> CommandArgs<'a> for Args<'a> {
    fn arg_count(self) -> usize {
        self.len()
    }
    fn arg(self, at: usize) -> &'a [u8] {
        self.get(at)
    }
}

impl<'a> CommandArgs<'a> for Argv<'a> {
    fn arg_count(self) -> usize {
        self.len() - 1
    }
    fn arg(self, at: usize) -> &'a [u8] {
        self.get(at + 1)
    }
}

impl<'a> XreadRequest<'a> {
    /// Parses the arguments of `XREAD`, or of `XREADGROUP` if `of_group` is set.
    ///
    /// # Errors
    /// Returns the error reply if the arguments are invalid.
    pub(crate) fn read(args: impl CommandArgs<'a>, of_group: bool) -> CommandResult<Self> {
        let mut request = XreadRequest {
            count: usize::MAX,
            block: None,
            group: None,
            noack: false,
            claim: None,
            first: 0,
            keys: 0,
        };
        let mut at = 0;
        while at < args.arg_count() {
            let is = |name: &[u8]| args.arg(at).eq_ignore_ascii_case(name);
            let left = args.arg_count() - at - 1;
            at += match () {
                () if is(b"block") && left >= 1 => {
                    request.block = Some(timeout(args.arg(at + 1))?);
                    2
                }
                () if is(b"count") && left >= 1 => {
                    request.count = all_if_zero(count(args.arg(at + 1))?);
                    2
                }
                () if is(b"streams") && left >= 1 => {
                    (request.first, request.keys) = (at + 1, left / 2);
                    if !left.is_multiple_of(2) {
                        return Err(match of_group {
                            true => {
                                "ERR Unbalanced 'xreadgroup' list of streams: for each stream key \
                                     an ID or '>' must be specified."
                            }
                            false => {
                                "ERR Unbalanced 'xread' list of streams: for each stream key an \
                                      ID, '+', or '$' must be specified."
                            }
                        }
                        .into());
                    }
                    break;
                }
                () if is(b"group") && left >= 2 => {
                    if !of_group {
                        return Err("ERR The GROUP option is only supported by XREADGROUP. You \
                                    called XREAD instead."
                            .into());
                    }
                    request.group = Some((args.arg(at + 1), args.arg(at + 2)));
                    3
                }
                () if is(b"claim") && left >= 1 => {
                    if !of_group {
                        return Err("ERR The CLAIM option is only supported by XREADGROUP. You \
                                    called XREAD instead."
                            .into());
                    }
                    request.claim = Some(min_idle(args.arg(at + 1))?);
                    2
                }
                () if is(b"noack") => {
                    if !of_group {
                        return Err("ERR The NOACK option is only supported by XREADGROUP. You \
                                    called XREAD instead."
                            .into());
                    }
                    request.noack = true;
                    1
                }
                () => return Err(SYNTAX),
            };
        }
        if request.keys == 0 {
            return Err(SYNTAX);
        }
        if of_group && request.group.is_none() {
            return Err("ERR Missing GROUP option for XREADGROUP".into());
        }
        Ok(request)
    }
}

fn timeout(arg: &[u8]) -> CommandResult<u64> {
    let ms = parse_int(arg).ok_or("ERR timeout is not an integer or out of range")?;
    u64::try_from(ms).map_err(|_| "ERR timeout is negative".into())
}

fn min_idle(arg: &[u8]) -> CommandResult<u64> {
    let ms = parse_int(arg).ok_or("ERR min-idle-time is not an integer or out of range")?;
    u64::try_from(ms).map_err(|_| "ERR min-idle-time must be a positive integer".into())
}

/// Visits the command's keys. Visits none if the arguments are invalid, and leaves the error to the
/// handler.
pub(super) fn visit_keys(
    table: TableIndex,
    args: Args<'_>,
    visit: &mut dyn FnMut(TableIndex, &[u8]),
) {
    let request = XreadRequest::read(args, true).or_else(|_| XreadRequest::read(args, false));
    if let Ok(request) = request {
        (0..request.keys).for_each(|at| visit(table, args.get(request.first + at)));
    }
}

/// The position from which `XREADGROUP` reads a stream.
#[derive(Clone, Copy)]
enum ReadFrom {
    /// The entries that have not been delivered to the group (`>`).
    New,
    /// The consumer's pending entries after this ID.
    After(EntryId),
}

pub(super) fn xread(call: &mut Call<'_>) -> CommandResult {
    let request = XreadRequest::read(call.args, false)?;
    check_timeout(call.now, &request)?;
    call.limit_repeats(request.first..request.first + request.keys)?;
    let mut streams = Vec::with_capacity(request.keys);
    for key in keys(call, &request) {
        let arg = call.args.get(request.first + request.keys + streams.len());
        let stream = call.tables.stream(key)?;
        let after = match arg {
            b"$" => stream.map_or(EntryId::MIN, |stream| stream.log().last_id()),
            // Only the last entry follows the ID before its own.
            b"+" => {
                let last = stream.and_then(|stream| stream.log().last());
                last.and_then(|entry| entry.id.previous()).unwrap_or(EntryId::MAX)
            }
            b">" => {
                return Err(
                    "ERR The > ID can be specified only when calling XREADGROUP using the \
                            GROUP <group> <consumer> option."
                        .into(),
                );
            }
            arg => parse_id(arg, 0)?,
        };
        streams.push((key, after));
    }
    let (begun, mut served) = (call.reply.bytes(), 0);
    for (key, after) in streams {
        let log = call.tables.stream(key)?.map(Stream::log);
        let Some(log) = log.filter(|log| has_after(log, after)) else { continue };
        served += 1;
        if !call.reply.resp3() {
            call.reply.array(2);
        }
        call.reply.bulk(key.name);
        let from = after.next().unwrap_or(EntryId::MAX);
        put_entries(&mut call.reply, log.range(from, EntryId::MAX).take(request.count));
    }
    end(call, begun, served);
    Ok(())
}

/// Returns whether the stream has an entry after this ID.
pub(crate) fn has_after(log: &EntryLog, id: EntryId) -> bool {
    id < log.last_id() && log.last().is_some_and(|last| last.id > id)
}

/// Rejects a timeout whose deadline would overflow, as Redis does.
fn check_timeout(now: Millis, request: &XreadRequest<'_>) -> CommandResult {
    let late = |ms: u64| Millis::LATEST.0.saturating_sub(now.0) < ms;
    if request.block.is_some_and(late) { Err("ERR timeout is out of range".into()) } else { Ok(()) }
}

/// Returns the command's keys, with their hashes.
fn keys<'a>(call: &Call<'a>, request: &XreadRequest<'a>) -> Vec<KeyRef<'a>> {
    let hasher = call.tables.hasher();
    let key = |at| {
        let name = call.args.get(request.first + at);
        KeyRef { table: call.table, hash: hasher.hash(name), name }
    };
    (0..request.keys).map(key).collect()
}

/// Completes the reply: inserts the header for `served` streams at offset `begun`, or writes nil if
/// there are none.
fn end(call: &mut Call<'_>, begun: usize, served: usize) {
    match served {
        0 => call.reply.nil_array(),
        _ if call.reply.resp3() => call.reply.map_before(begun, served),
        _ => call.reply.array_before(begun, served),
    }
}

pub(super) fn xreadgroup(call: &mut Call<'_>) -> CommandResult {
    let request = XreadRequest::read(call.args, true)?;
    check_timeout(call.now, &request)?;
    call.limit_repeats(request.first..request.first + request.keys)?;
    let Some((group, consumer)) = request.group else { return Err(SYNTAX) };
    checked_name(consumer)?;
    let mut streams = Vec::with_capacity(request.keys);
    for key in keys(call, &request) {
        let arg = call.args.get(request.first + request.keys + streams.len());
        if call.tables.stream(key)?.and_then(|stream| stream.group(group)).is_none() {
            return Err(no_group(
                "NOGROUP No such key '",
                key.name,
                "' or consumer group '",
                group,
                "' in XREADGROUP with GROUP option",
            ));
        }
        let from = match arg {
            &[id @ (b'$' | b'+')] => {
                let id = char::from(id);
                return Err(format!(
                    "ERR The {id} ID is meaningless in the context of XREADGROUP: you want to read \
                     the history of this consumer by specifying a proper ID, or use the > ID to get \
                     new messages. The {id} ID would just return an empty result set."
                )
                .into());
            }
            b">" => ReadFrom::New,
            arg => match parse_id(arg, 0)? {
                // Redis represents `>` as the largest ID, so that ID has the same meaning.
                EntryId::MAX => ReadFrom::New,
                id => ReadFrom::After(id),
            },
        };
        streams.push((key, from));
    }
    let (begun, mut served) = (call.reply.bytes(), 0);
    for (key, from) in streams {
        served += usize::from(read_group(call, key, from, (group, consumer), &request)?);
    }
    end(call, begun, served);
    Ok(())
}

/// Returns the group's pending entries that have been idle for `min_idle` milliseconds and are
/// still in the stream, longest idle first. As in Redis, released entries count as delivered at
/// time 0.
///
/// Trimmed entries stay pending, and are usually the longest idle, so skipping them could take
/// long. Once more have been skipped than there are untrimmed pending entries, the function sorts
/// the untrimmed ones instead.
pub(crate) fn claimable<'a>(
    log: &'a EntryLog,
    group: GroupRef<'a>,
    min_idle: u64,
    now: Millis,
) -> impl Iterator<Item = EntryId> + use<'a> {
    let is_due = move |(time, _): &(Millis, EntryId)| idle(now, *time) >= min_idle;
    let first = log.first().map_or(EntryId::MAX, |entry| entry.id);
    let released = group.released().map(|id| (Millis(0), id));
    let mut by_time = released.chain(group.deliveries(Millis(0))).take_while(is_due).peekable();
    let mut by_id = group.pending(first);
    let mut has_few_untrimmed = false;
    while !has_few_untrimmed && by_time.next_if(|(_, id)| *id < first).is_some() {
        has_few_untrimmed = by_id.next().is_none();
    }
    let mut few = Vec::new();
    if has_few_untrimmed {
        few.extend(group.pending(first).filter(|entry| is_due(&(entry.delivery.time, entry.id))));
        few.sort_unstable_by_key(|PendingEntry { id, delivery }| {
            (delivery.owner.rank().unwrap_or(u64::MAX), delivery.time, *id)
        });
    }
    let many = by_time.take_while(move |_| !has_few_untrimmed).map(|(_, id)| id);
    few.into_iter().map(|entry| entry.id).chain(many).filter(|id| log.get(*id).is_some())
}

/// Delivers entries of one stream to a consumer of `XREADGROUP`: new entries, or its own pending
/// ones. Returns whether the stream was added to the reply, which it is not if the consumer asked
/// for new entries and there are none.
fn read_group(
    call: &mut Call<'_>,
    key: KeyRef<'_>,
    from: ReadFrom,
    (group_name, name): (&[u8], &[u8]),
    request: &XreadRequest<'_>,
) -> CommandResult<bool> {
    let (now, reply) = (call.now, &mut call.reply);
    let served = call.tables.edit_stream(key, |stream| {
        let (log, group) = (stream.get()?.log(), stream.get()?.group(group_name)?);
        let is_new = group.consumer(name).is_none();
        let claimed: Vec<EntryId> = match (from, request.claim) {
            (ReadFrom::New, Some(ms)) => {
                claimable(log, group, ms, now).take(request.count).metered().collect()
            }
            _ => Vec::new(),
        };
        let is_served = matches!(from, ReadFrom::After(_))
            || !claimed.is_empty()
            || has_after(log, group.state().last);
        let number = stream.get_mut_untracked()?.edit_group(group_name, |group| {
            let consumer = see_consumer(group, name, now);
            if !is_served {
                return 0;
            }
            if !reply.resp3() {
                reply.array(2);
            }
            reply.bulk(key.name);
            let begun = reply.bytes();
            let number = match from {
                ReadFrom::New => deliver(group, consumer, &claimed, request, now, reply),
                ReadFrom::After(id) => redeliver(group, name, id, request.count, now, reply),
            };
            reply.array_before(begun, number);
            number
        })?;
        // A read that finds nothing must not wake other clients or fail their `WATCH`.
        if number > 0 || is_new {
            stream.get_mut();
        }
        is_served.then_some(())
    })?;
    Ok(served.is_some())
}

/// Delivers the `claimed` entries and then new ones to a consumer. Returns their number.
fn deliver(
    group: &mut GroupMut<'_>,
    consumer: ConsumerNumber,
    claimed: &[EntryId],
    request: &XreadRequest<'_>,
    now: Millis,
    reply: &mut Reply<'_>,
) -> usize {
    // With `CLAIM`, each entry is followed by its idle time and its number of earlier deliveries.
    let mut put = |entry: StreamEntry<'_>, idle: u64, deliveries: u64| {
        if request.claim.is_none() || reply.is_truncated() {
            return put_entry(reply, entry);
        }
        reply.array(4);
        put_id_and_fields(reply, entry);
        reply.int(idle as i64);
        reply.int(deliveries as i64);
    };
    let (log, owner, mut number) = (group.log, Owner::Consumer(consumer), 0);
    for &id in claimed {
        let Some((entry, before)) = log.get(id).zip(group.delivery(id)) else { continue };
        group.deliver(id, Delivery { owner, time: now, count: increment(before.count) });
        put(entry, idle(now, before.time), before.count);
        number += 1;
    }
    let first = group.as_ref().state().last.next();
    let new = first.into_iter().flat_map(|first| log.range(first, EntryId::MAX));
    for entry in new.take(request.count - number).metered() {
        group.advance(entry.id);
        if !request.noack {
            group.deliver(entry.id, Delivery { owner, time: now, count: 1 });
        }
        put(entry, 0, 0);
        number += 1;
    }
    if !request.noack || !claimed.is_empty() {
        group.activate_consumer(consumer, now);
    }
    number
}

/// Delivers up to `count` of a consumer's own pending entries after `after`. Returns their number.
fn redeliver(
    group: &mut GroupMut<'_>,
    name: &[u8],
    after: EntryId,
    count: usize,
    now: Millis,
    reply: &mut Reply<'_>,
) -> usize {
    let first = after.next().unwrap_or(EntryId::MAX);
    let pending = group.as_ref().consumer(name).map(|own| own.pending(first));
    let pending: Vec<PendingEntry> = pending.into_iter().flatten().take(count).metered().collect();
    for &PendingEntry { id, delivery } in &pending {
        let Some(entry) = group.log.get(id) else {
            // The entry was deleted but is still pending.
            reply.array(2);
            put_id(reply, id);
            reply.nil_array();
            continue;
        };
        group.deliver(id, Delivery { time: now, count: increment(delivery.count), ..delivery });
        put_entry(reply, entry);
    }
    pending.len()
}
