//! Consumer groups: `XGROUP`, and the commands on pending entries, which are delivered but not yet
//! acknowledged.

use super::{
    checked_name, count, integer, no_group, parse_any_id, parse_end, parse_id, parse_ids,
    parse_start, put_entry, put_id,
};
use crate::call::Call;
use crate::command::SessionCall;
use crate::error::{CommandError, CommandResult, SYNTAX, clip};
use crate::reply::Reply;
use quorate_base::ids::Millis;
use quorate_base::meter::MeteredIterator;
use quorate_store::stream::{
    COUNTER_MAX, ConsumerNumber, Delivery, EntryId, EntryLog, GroupMut, GroupRef, Owner,
    PendingEntry, increment,
};
use quorate_store::tables::KeyRef;

const NO_KEY: CommandError = CommandError::new(
    &"ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you \
                      may want to use the MKSTREAM option to create an empty stream automatically.",
);

/// Returns the key that follows the subcommand.
pub(super) fn key_of<'a>(call: &Call<'a>) -> KeyRef<'a> {
    KeyRef { table: call.table, hash: call.hash, name: call.args.get(1) }
}

/// Returns the error for a group that the stream does not have.
pub(super) fn unknown_group(key: &[u8], group: &[u8]) -> CommandError {
    no_group("NOGROUP No such consumer group '", group, "' for key name '", key, "'")
}

/// Returns the error for a missing stream or group.
fn unknown_key_or_group(key: &[u8], group: &[u8]) -> CommandError {
    no_group("NOGROUP No such key '", key, "' or consumer group '", group, "'")
}

/// Returns the error for invalid arguments to a subcommand.
pub(super) fn wrong_arguments(container: &str, subcommand: &[u8]) -> CommandError {
    let mut text = b"ERR unknown subcommand or wrong number of arguments for '".to_vec();
    text.extend_from_slice(clip(subcommand, usize::MAX));
    text.extend_from_slice(format!("'. Try {container} HELP.").as_bytes());
    text.into()
}

/// Parses the options of `XGROUP CREATE` and `SETID`. Returns whether `MKSTREAM` was given, and the
/// `ENTRIESREAD` value.
fn options(call: &Call<'_>, creates: bool) -> CommandResult<(bool, Option<u64>)> {
    let args = call.args;
    let (mut makes, mut read) = (false, None);
    let mut at = 4;
    while at < args.len() {
        let is = |name: &[u8]| args.get(at).eq_ignore_ascii_case(name);
        if creates && is(b"mkstream") {
            makes = true;
            at += 1;
        } else if is(b"entriesread") && at + 1 < args.len() {
            read = match integer(args.get(at + 1))? {
                -1 => None,
                number => Some(
                    u64::try_from(number)
                        .map_err(|_| "ERR value for ENTRIESREAD must be positive or -1")?,
                ),
            };
            at += 2;
        } else {
            return Err(wrong_arguments("XGROUP", args.get(0)));
        }
    }
    Ok((makes, read))
}

/// Caps `ENTRIESREAD` at the number of entries ever added, as Redis 8 does.
fn at_most_added(read: Option<u64>, log: &EntryLog) -> Option<u64> {
    read.map(|read| read.min(log.added()))
}

pub(super) fn create(call: &mut Call<'_>) -> CommandResult {
    let (makes, read) = options(call, true)?;
    let (args, key) = (call.args, key_of(call));
    checked_name(args.get(2))?;
    call.tables.edit_stream(key, |stream| {
        if stream.get().is_none() && !makes {
            return Err(NO_KEY);
        }
        let last = match args.get(3) {
            b"$" => stream.get().map_or(EntryId::MIN, |stream| stream.log().last_id()),
            arg => parse_id(arg, 0)?,
        };
        if stream.get().is_some_and(|stream| stream.group(args.get(2)).is_some()) {
            return Err(CommandError::from("BUSYGROUP Consumer Group name already exists"));
        }
        let stream = stream.get_or_create();
        stream.create_group(args.get(2), last, at_most_added(read, stream.log()));
        Ok(())
    })??;
    call.reply.ok();
    Ok(())
}

/// Applies `edit` to the group named in a subcommand's arguments.
fn edit<R>(call: &mut Call<'_>, edit: impl FnOnce(&mut GroupMut<'_>) -> R) -> CommandResult<R> {
    let (key, name) = (key_of(call), call.args.get(2));
    call.tables.edit_stream(key, |stream| {
        let found = stream.get().ok_or(NO_KEY)?;
        if found.group(name).is_none() {
            return Err(unknown_group(key.name, name));
        }
        stream
            .get_mut()
            .and_then(|stream| stream.edit_group(name, edit))
            .ok_or_else(|| unknown_group(key.name, name))
    })?
}

pub(super) fn set_id(call: &mut Call<'_>) -> CommandResult {
    let (_, read) = options(call, false)?;
    let arg = call.args.get(3);
    edit(call, |group| {
        let last = match arg {
            b"$" => group.log.last_id(),
            arg => parse_any_id(arg, 0)?,
        };
        group.set_last(last, at_most_added(read, group.log));
        Ok::<(), CommandError>(())
    })??;
    call.reply.ok();
    Ok(())
}

pub(super) fn destroy(call: &mut Call<'_>) -> CommandResult {
    let (key, name) = (key_of(call), call.args.get(2));
    let destroyed = call.tables.edit_stream(key, |stream| {
        let found = stream.get().ok_or(NO_KEY)?.group(name).is_some();
        CommandResult::Ok(
            found && stream.get_mut().is_some_and(|stream| stream.destroy_group(name)),
        )
    })??;
    call.reply.int(i64::from(destroyed));
    Ok(())
}

pub(super) fn create_consumer(call: &mut Call<'_>) -> CommandResult {
    let (name, now) = (checked_name(call.args.get(3))?, call.now);
    let new = edit(call, |group| group.add_consumer(name, now).1)?;
    call.reply.int(i64::from(new));
    Ok(())
}

pub(super) fn delete_consumer(call: &mut Call<'_>) -> CommandResult {
    let name = call.args.get(3);
    let pending = edit(call, |group| group.remove_consumer(name))?;
    call.reply.count(pending.unwrap_or(0));
    Ok(())
}

pub(super) fn xack(call: &mut Call<'_>) -> CommandResult {
    let (args, key) = (call.args, call.key());
    if call.tables.stream(key)?.and_then(|stream| stream.group(args.get(1))).is_none() {
        call.reply.int(0);
        return Ok(());
    }
    let ids = parse_ids(args, 2)?;
    // Avoid marking the stream as changed if none of the entries is pending.
    let group = call.tables.stream(key)?.and_then(|stream| stream.group(args.get(1)));
    if !group.is_some_and(|group| is_any_pending(&group, &ids)) {
        call.reply.int(0);
        return Ok(());
    }
    let acknowledged = call.tables.edit_stream(key, |stream| {
        stream.get_mut()?.edit_group(args.get(1), |group| {
            ids.iter().metered().filter(|id| group.acknowledge(**id)).count()
        })
    })?;
    call.reply.count(acknowledged.unwrap_or(0));
    Ok(())
}

/// Returns whether an acknowledgement of `ids` would change the group. If not, the caller can avoid an edit,
/// which copies part of the stream and is logged.
pub(super) fn is_any_pending(group: &GroupRef<'_>, ids: &[EntryId]) -> bool {
    ids.iter().any(|id| group.pending(*id).next().is_some_and(|entry| entry.id == *id))
}

pub(super) fn xnack(call: &mut Call<'_>) -> CommandResult {
    let (args, key, name) = (call.args, call.key(), call.args.get(1));
    let stream = call.tables.stream(key)?;
    let Some((log, group)) = stream.and_then(|stream| Some((stream.log(), stream.group(name)?)))
    else {
        return Err(unknown_key_or_group(key.name, name));
    };
    let is = |at: usize, name: &[u8]| args.get(at).eq_ignore_ascii_case(name);
    let adjust: fn(u64) -> u64 = match () {
        // The consumer is not at fault, so the delivery does not count.
        () if is(2, b"silent") => |count| count.saturating_sub(1),
        () if is(2, b"fail") => |count| count,
        () if is(2, b"fatal") => |_| COUNTER_MAX,
        () => return Err("ERR mode must be SILENT, FAIL, or FATAL".into()),
    };
    let (mut ids, mut retry_count, mut force) = (None, None, false);
    let mut at = 3;
    while at < args.len() {
        let left = args.len() - at - 1;
        if is(at, b"ids") && left > 0 {
            let number = count(args.get(at + 1)).ok().filter(|number| *number > 0);
            let number = number.ok_or("ERR numids must be a positive integer")?;
            if number >= left {
                return Err("ERR number of IDs doesn't match numids".into());
            }
            ids = Some(at + 2..at + 2 + number);
            at += 2 + number;
        } else if is(at, b"retrycount") && left > 0 {
            let count = u64::try_from(integer(args.get(at + 1))?);
            retry_count = Some(count.map_err(|_| "ERR Invalid RETRYCOUNT value, must be >= 0")?);
            at += 2;
        } else if is(at, b"force") {
            force = true;
            at += 1;
        } else {
            return Err(unknown_option("XNACK", args.get(at)));
        }
    }
    let ids = ids.ok_or("ERR syntax error, expected IDS keyword")?;
    let mut ids: Vec<EntryId> =
        ids.map(|at| parse_id(args.get(at), 0)).collect::<Result<_, _>>()?;
    ids.retain(|id| is_any_pending(&group, &[*id]) || force && log.get(*id).is_some());
    if !ids.is_empty() {
        call.tables.edit_stream(key, |stream| {
            stream.get_mut()?.edit_group(name, |group| {
                for &id in ids.iter().metered() {
                    let before = group.delivery(id).map_or(0, |delivery| delivery.count);
                    group.release(id, retry_count.unwrap_or(adjust(before)));
                }
            })
        })?;
    }
    call.reply.count(ids.len());
    Ok(())
}

fn unknown_option(command: &str, option: &[u8]) -> CommandError {
    let mut text = format!("ERR Unrecognized {command} option '").into_bytes();
    text.extend_from_slice(clip(option, usize::MAX));
    text.push(b'\'');
    text.into()
}

/// Records a consumer's request, and creates the consumer if it is new.
pub(super) fn see_consumer(group: &mut GroupMut<'_>, name: &[u8], now: Millis) -> ConsumerNumber {
    let (consumer, _) = group.add_consumer(name, now);
    group.touch_consumer(consumer, now);
    consumer
}

/// The options of `XCLAIM` and `XAUTOCLAIM`.
struct ClaimOptions {
    /// The minimum idle time of a claimed entry, in milliseconds.
    min_idle: u64,
    /// Whether to return only IDs and leave the delivery counts unchanged (`JUSTID`).
    just_id: bool,
    /// The delivery time to record.
    time: Millis,
    /// The delivery count to record, if `RETRYCOUNT` was given.
    count: Option<u64>,
}

impl ClaimOptions {
    /// Assigns an entry to a consumer and writes it to the reply. Returns false, and does neither,
    /// if the entry was delivered less than `min_idle` ago or no longer exists.
    fn claim(
        &self,
        group: &mut GroupMut<'_>,
        consumer: &[u8],
        id: EntryId,
        delivery: Option<Delivery>,
        now: Millis,
        reply: &mut Reply<'_>,
    ) -> bool {
        if delivery.is_some_and(|delivery| !delivery.is_idle_for(self.min_idle, now)) {
            return false;
        }
        let Some(entry) = group.log.get(id) else { return false };
        let consumer = see_consumer(group, consumer, now);
        group.activate_consumer(consumer, now);
        // An entry that `FORCE` makes pending starts with a delivery count of 1.
        let before = delivery.map_or(1, |delivery| delivery.count);
        let again = if self.just_id { before } else { increment(before) };
        let count = self.count.unwrap_or(again);
        group.deliver(id, Delivery { owner: Owner::Consumer(consumer), time: self.time, count });
        match self.just_id {
            true => put_id(reply, id),
            false => put_entry(reply, entry),
        }
        true
    }
}

fn min_idle(arg: &[u8], error: impl Into<CommandError>) -> CommandResult<u64> {
    integer(arg).map(|ms| u64::try_from(ms).unwrap_or(0)).map_err(|_| error.into())
}

pub(super) fn xclaim(call: &mut Call<'_>) -> CommandResult {
    let (args, key, now) = (call.args, call.key(), call.now);
    let name = args.get(1);
    if call.tables.stream(key)?.and_then(|stream| stream.group(name)).is_none() {
        return Err(unknown_key_or_group(key.name, name));
    }
    checked_name(args.get(2))?;
    let min_idle = min_idle(args.get(3), "ERR Invalid min-idle-time argument for XCLAIM")?;
    // The options start at the first argument that is not an ID.
    let ids: Vec<EntryId> = args.iter().skip(4).map_while(|id| parse_id(id, 0).ok()).collect();
    let mut options = ClaimOptions { min_idle, just_id: false, time: now, count: None };
    let (mut force, mut last) = (false, EntryId::MIN);
    let mut at = 4 + ids.len();
    while at < args.len() {
        let (arg, value) = (args.get(at), args.get(at + 1));
        let is = |name: &[u8]| arg.eq_ignore_ascii_case(name);
        let more = at + 1 < args.len();
        at += match () {
            () if is(b"force") => {
                force = true;
                1
            }
            () if is(b"justid") => {
                options.just_id = true;
                1
            }
            () if is(b"idle") && more => {
                let ms =
                    integer(value).map_err(|_| "ERR Invalid IDLE option argument for XCLAIM")?;
                options.time = delivery_time((now.0 as i64).wrapping_sub(ms), now);
                2
            }
            () if is(b"time") && more => {
                let ms =
                    integer(value).map_err(|_| "ERR Invalid TIME option argument for XCLAIM")?;
                options.time = delivery_time(ms, now);
                2
            }
            () if is(b"retrycount") && more => {
                let count = integer(value)
                    .map_err(|_| "ERR Invalid RETRYCOUNT option argument for XCLAIM")?;
                options.count = u64::try_from(count).ok();
                2
            }
            () if is(b"lastid") && more => {
                last = parse_id(value, 0)?;
                2
            }
            () => return Err(unknown_option("XCLAIM", arg)),
        };
    }
    let reply = &mut call.reply;
    reply.limit_repetition();
    call.tables.edit_stream(key, |stream| {
        stream.get_mut()?.edit_group(name, |group| {
            see_consumer(group, args.get(2), now);
            let info = *group.as_ref().state();
            if last > info.last {
                group.set_last(last, info.read);
            }
            let (begun, mut claimed) = (reply.bytes(), 0);
            for id in ids {
                if group.log.get(id).is_none() {
                    group.acknowledge(id);
                    continue;
                }
                let delivery = group.delivery(id);
                if delivery.is_some() || force {
                    let done = options.claim(group, args.get(2), id, delivery, now, reply);
                    claimed += usize::from(done);
                }
            }
            reply.array_before(begun, claimed);
        })
    })?;
    Ok(())
}

/// Converts a client's delivery time in Unix milliseconds. A negative or future time becomes `now`.
fn delivery_time(ms: i64, now: Millis) -> Millis {
    u64::try_from(ms).map_or(now, |ms| Millis(ms).min(now))
}

/// The number of pending entries that `XAUTOCLAIM` examines for each entry that it may claim. One
/// call thus examines at most `COUNT` times this many.
const ATTEMPTS: usize = 10;
/// The `COUNT` values that `XAUTOCLAIM` accepts, as in Redis.
const COUNTS: std::ops::RangeInclusive<usize> = 1..=i64::MAX as usize / 16;

pub(super) fn xautoclaim(call: &mut Call<'_>) -> CommandResult {
    const COUNT: CommandError = CommandError::new(&"ERR COUNT must be > 0");
    let (args, key, now) = (call.args, call.key(), call.now);
    let name = args.get(1);
    let min_idle = min_idle(args.get(3), "ERR Invalid min-idle-time argument for XAUTOCLAIM")?;
    checked_name(args.get(2))?;
    let start = parse_start(args.get(4))?;
    let mut options = ClaimOptions { min_idle, just_id: false, time: now, count: None };
    let mut most = 100;
    let mut at = 5;
    while at < args.len() {
        let is = |name: &[u8]| args.get(at).eq_ignore_ascii_case(name);
        if is(b"count") && at + 1 < args.len() {
            let count =
                integer(args.get(at + 1)).ok().and_then(|count| usize::try_from(count).ok());
            most = count.filter(|count| COUNTS.contains(count)).ok_or(COUNT)?;
            at += 2;
        } else if is(b"justid") {
            options.just_id = true;
            at += 1;
        } else {
            return Err(SYNTAX);
        }
    }
    if call.tables.stream(key)?.and_then(|stream| stream.group(name)).is_none() {
        return Err(unknown_key_or_group(key.name, name));
    }
    let reply = &mut call.reply;
    call.tables.edit_stream(key, |stream| {
        stream.get_mut()?.edit_group(name, |group| {
            see_consumer(group, args.get(2), now);
            let mut pending = group.as_ref().pending(start);
            let is_due = |entry: &PendingEntry| {
                entry.delivery.is_idle_for(min_idle, now) || group.log.get(entry.id).is_none()
            };
            let looked_at = pending.by_ref().take(most.saturating_mul(ATTEMPTS));
            let due: Vec<PendingEntry> = looked_at.filter(is_due).take(most).metered().collect();
            let next = pending.next().map_or(EntryId::MIN, |entry| entry.id);
            drop(pending);
            reply.array(3);
            put_id(reply, next);
            let (begun, mut claimed, mut gone) = (reply.bytes(), 0, Vec::new());
            for PendingEntry { id, delivery } in due {
                if group.log.get(id).is_none() {
                    group.acknowledge(id);
                    gone.push(id);
                } else {
                    options.claim(group, args.get(2), id, Some(delivery), now, reply);
                    claimed += 1;
                }
            }
            reply.array_before(begun, claimed);
            reply.array(gone.len());
            gone.into_iter().for_each(|id| put_id(reply, id));
        })
    })?;
    Ok(())
}

pub(super) fn xpending(call: &mut Call<'_>) -> CommandResult {
    let (args, key, now) = (call.args, call.key(), call.now);
    let name = args.get(1);
    let missing = || unknown_key_or_group(key.name, name);
    if args.len() == 2 {
        let stream = call.tables.stream(key)?.ok_or_else(missing)?;
        summarise(stream.group(name).ok_or_else(missing)?, &mut call.reply);
        return Ok(());
    }
    if !(5..=8).contains(&args.len()) {
        return Err(SYNTAX);
    }
    let (mut first, mut min_idle) = (2, 0);
    if args.get(2).eq_ignore_ascii_case(b"idle") {
        min_idle = u64::try_from(integer(args.get(3))?).unwrap_or(0);
        if args.len() < 7 {
            return Err(SYNTAX);
        }
        first = 4;
    }
    let most = count(args.get(first + 2))?;
    let (from, to) = (parse_start(args.get(first))?, parse_end(args.get(first + 1))?);
    let stream = call.tables.stream(key)?.ok_or_else(missing)?;
    let group = stream.group(name).ok_or_else(missing)?;
    let wanted = |entry: &PendingEntry| entry.delivery.is_idle_for(min_idle, now);
    let reply = &mut call.reply;
    let begun = reply.bytes();
    let mut put = |entry: PendingEntry| {
        let PendingEntry { id, delivery } = entry;
        reply.array(4);
        put_id(reply, id);
        reply.bulk(group.owner_name(delivery.owner));
        reply.int(delivery.idle(now).map_or(-1, |idle| idle as i64));
        reply.int(delivery.count as i64);
    };
    let inside = |entry: &PendingEntry| entry.id <= to;
    let number = if args.len() > first + 3 {
        let consumer = group.consumer(args.get(first + 3));
        let pending = consumer.into_iter().flat_map(|consumer| consumer.pending(from));
        pending.take_while(inside).filter(wanted).take(most).map(&mut put).count()
    } else {
        group.pending(from).take_while(inside).filter(wanted).take(most).map(&mut put).count()
    };
    reply.array_before(begun, number);
    Ok(())
}

/// Writes the `XPENDING` summary: the number of pending entries, their first and last IDs, and the
/// count per consumer.
fn summarise(group: GroupRef<'_>, reply: &mut Reply<'_>) {
    reply.array(4);
    reply.count(group.state().pending);
    let (first, last) = (group.pending(EntryId::MIN).next(), group.last_pending());
    let (Some(first), Some(last)) = (first, last) else {
        reply.nil();
        reply.nil();
        return reply.nil_array();
    };
    put_id(reply, first.id);
    put_id(reply, last.id);
    let begun = reply.bytes();
    let busy = group.consumers().filter(|consumer| consumer.pending_len() > 0);
    let number = busy.map(|consumer| {
        reply.array(2);
        reply.bulk(consumer.name());
        reply.bulk_int(consumer.pending_len() as i64);
    });
    let number = number.count();
    reply.array_before(begun, number);
}

/// Redis's help text, verbatim because clients compare it.
const HELP: [&str; 17] = [
    "XGROUP <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "CREATE <key> <groupname> <id|$> [option]",
    "    Create a new consumer group. Options are:",
    "    * MKSTREAM",
    "      Create the empty stream if it does not exist.",
    "    * ENTRIESREAD entries_read",
    "      Set the group's entries_read counter (internal use).",
    "CREATECONSUMER <key> <groupname> <consumer>",
    "    Create a new consumer in the specified group.",
    "DELCONSUMER <key> <groupname> <consumer>",
    "    Remove the specified consumer.",
    "DESTROY <key> <groupname>",
    "    Remove the specified group.",
    "SETID <key> <groupname> <id|$> [ENTRIESREAD entries_read]",
    "    Set the current group ID and entries_read counter.",
    "HELP",
    "    Prints this help.",
];

pub(super) fn help(_: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    reply.array(HELP.len());
    HELP.iter().for_each(|line| reply.simple(line));
    Ok(())
}
