//! `XREAD` and `XREADGROUP`, which read the streams listed after the `STREAMS` keyword.
//!
//! If the streams are in several partitions, each partition reads its own ([`Split::Streams`]) and
//! receives the options that precede the keys. If one part of an `XREADGROUP` fails, the others are
//! rolled back, so no entry is marked as delivered without reaching the client.
//!
//! These handlers never block. With `BLOCK`, they reply as if the timeout had expired. The code
//! that blocks clients gets the timeout and the streams from [`XreadRequest`].
//!
//! [`Split::Streams`]: crate::spec::Split::Streams

use super::{
    Call, CommandError, CommandResult, all_if_zero, checked_name, count, no_group, parse_id,
};
use super::{put_entries, put_entry, put_id};
use crate::SYNTAX;
use crate::argv::Argv;
use quorate_base::ids::{Millis, TableIndex};
use quorate_batch::Args;
use quorate_store::number::parse_int;
use quorate_store::stream::{Delivery, EntryId, EntryLog, PendingEntry, Stream, increment};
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
    pub(crate) fn read(words: impl CommandArgs<'a>, of_group: bool) -> Result<Self, &'static str> {
        Self::read_with(words, of_group, timeout)
    }

    /// Returns whether a `BLOCK` option appears before any invalid argument.
    pub(crate) fn has_block(words: impl CommandArgs<'a>, of_group: bool) -> bool {
        const FOUND: &str = "BLOCK";
        matches!(Self::read_with(words, of_group, |_| Err(FOUND)), Err(FOUND))
    }

    fn read_with(
        words: impl CommandArgs<'a>,
        of_group: bool,
        timeout: fn(&[u8]) -> Result<u64, &'static str>,
    ) -> Result<Self, &'static str> {
        let mut request = XreadRequest {
            count: usize::MAX,
            block: None,
            group: None,
            noack: false,
            first: 0,
            keys: 0,
        };
        let mut at = 0;
        while at < words.arg_count() {
            let is = |name: &[u8]| words.arg(at).eq_ignore_ascii_case(name);
            let left = words.arg_count() - at - 1;
            at += match () {
                () if is(b"block") && left >= 1 => {
                    request.block = Some(timeout(words.arg(at + 1))?);
                    2
                }
                () if is(b"count") && left >= 1 => {
                    request.count = all_if_zero(count(words.arg(at + 1))?);
                    2
                }
                () if is(b"streams") && left >= 1 => {
                    (request.first, request.keys) = (at + 1, left / 2);
                    if !left.is_multiple_of(2) {
                        return Err(
                            "ERR Unbalanced XREAD list of streams: for each stream key an \
                                    ID or '$' must be specified.",
                        );
                    }
                    break;
                }
                () if is(b"group") && left >= 2 => {
                    if !of_group {
                        return Err("ERR The GROUP option is only supported by XREADGROUP. You \
                                    called XREAD instead.");
                    }
                    request.group = Some((words.arg(at + 1), words.arg(at + 2)));
                    3
                }
                () if is(b"noack") => {
                    if !of_group {
                        return Err("ERR The NOACK option is only supported by XREADGROUP. You \
                                    called XREAD instead.");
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
            return Err("ERR Missing GROUP option for XREADGROUP");
        }
        Ok(request)
    }
}

fn timeout(word: &[u8]) -> Result<u64, &'static str> {
    let ms = parse_int(word).ok_or("ERR timeout is not an integer or out of range")?;
    u64::try_from(ms).map_err(|_| "ERR timeout is negative")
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
        let word = call.args.get(request.first + request.keys + streams.len());
        let stream = call.tables.stream(key)?;
        let after = match word {
            b"$" => stream.map_or(EntryId::MIN, |stream| stream.log().last_id()),
            b">" => {
                return Err(
                    "ERR The > ID can be specified only when calling XREADGROUP using the \
                            GROUP <group> <consumer> option."
                        .into(),
                );
            }
            word => parse_id(word, 0)?,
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
fn check_timeout(now: Millis, request: &XreadRequest<'_>) -> Result<(), &'static str> {
    let late = |ms: u64| Millis::LATEST.0.saturating_sub(now.0) < ms;
    if request.block.is_some_and(late) { Err("ERR timeout is out of range") } else { Ok(()) }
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
    let Some((group, consumer)) = request.group else { return Err(SYNTAX.into()) };
    checked_name(call, consumer)?;
    let mut streams = Vec::with_capacity(request.keys);
    for key in keys(call, &request) {
        let word = call.args.get(request.first + request.keys + streams.len());
        if call.tables.stream(key)?.and_then(|stream| stream.group(group)).is_none() {
            return Err(no_group(
                "NOGROUP No such key '",
                key.name,
                "' or consumer group '",
                group,
                "' in XREADGROUP with GROUP option",
            ));
        }
        let from = match word {
            b"$" => {
                return Err("ERR The $ ID is meaningless in the context of XREADGROUP: you want to \
                            read the history of this consumer by specifying a proper ID, or use the \
                            > ID to get new messages. The $ ID would just return an empty result \
                            set."
                    .into());
            }
            b">" => ReadFrom::New,
            word => match parse_id(word, 0)? {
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

/// Delivers entries of one stream to a consumer of `XREADGROUP`: new entries, or its own pending
/// ones. Returns whether the stream was added to the reply, which it is not if the consumer asked
/// for new entries and there are none.
fn read_group(
    call: &mut Call<'_>,
    key: KeyRef<'_>,
    from: ReadFrom,
    (group, name): (&[u8], &[u8]),
    request: &XreadRequest<'_>,
) -> Result<bool, CommandError> {
    let (reply, now) = (&mut call.reply, call.now);
    let served = call.tables.edit_stream(key, |stream| {
        let last = stream.get()?.group(group)?.state().last;
        if matches!(from, ReadFrom::New) && !has_after(stream.get()?.log(), last) {
            return None;
        }
        if !reply.resp3() {
            reply.array(2);
        }
        reply.bulk(key.name);
        stream.get_mut()?.edit_group(group, |group| {
            let (consumer, _) = group.add_consumer(name, now);
            group.touch_consumer(consumer, now);
            let begun = reply.bytes();
            let mut number = 0;
            match from {
                ReadFrom::New => {
                    let first = last.next().unwrap_or(EntryId::MAX);
                    let log = group.log;
                    for entry in log.range(first, EntryId::MAX).take(request.count) {
                        group.advance(entry.id);
                        if !request.noack {
                            group.deliver(entry.id, Delivery { consumer, time: now, count: 1 });
                        }
                        put_entry(reply, entry);
                        number += 1;
                    }
                }
                ReadFrom::After(id) => {
                    let first = id.next().unwrap_or(EntryId::MAX);
                    let pending = group.as_ref().consumer(name).map(|own| own.pending(first));
                    let pending: Vec<PendingEntry> =
                        pending.into_iter().flatten().take(request.count).collect();
                    number = pending.len();
                    for PendingEntry { id, delivery } in pending {
                        let Some(entry) = group.log.get(id) else {
                            // The entry was deleted but is still pending.
                            reply.array(2);
                            put_id(reply, id);
                            reply.nil_array();
                            continue;
                        };
                        let count = increment(delivery.count);
                        group.deliver(id, Delivery { time: now, count, ..delivery });
                        put_entry(reply, entry);
                    }
                }
            }
            reply.array_before(begun, number);
        })
    })?;
    Ok(served.is_some())
}
