//! `XINFO`: describes a stream, its consumer groups and their consumers.

use super::groups::{key_of, unknown_group, wrong_arguments};
use super::{NO_SUCH_KEY, all_if_zero, integer, put_entries, put_entry, put_id};
use crate::call::Call;
use crate::command::SessionCall;
use crate::error::CommandResult;
use crate::reply::Reply;
use quorate_store::stream::{ConsumerRef, EntryId, EntryLog, GroupRef, PendingEntry, Stream, idle};

/// The default `COUNT` of `XINFO STREAM FULL`, which limits each list of entries.
const DEFAULT_COUNT: usize = 10;

pub(super) fn stream(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    let stream = call.tables.stream(key_of(call))?.ok_or(NO_SUCH_KEY)?;
    let is = |at: usize, name: &[u8]| args.get(at).eq_ignore_ascii_case(name);
    let full = match args.len() {
        2 => None,
        3 if is(2, b"full") => Some(DEFAULT_COUNT),
        5 if is(2, b"full") && is(3, b"count") => match integer(args.get(4))? {
            ..0 => Some(DEFAULT_COUNT),
            count => Some(all_if_zero(count as usize)),
        },
        _ => return Err(wrong_arguments("XINFO", args.get(0))),
    };
    let (reply, log) = (&mut call.reply, stream.log());
    reply.map(if full.is_some() { 15 } else { 16 });
    reply.bulk(b"length");
    reply.count(log.len());
    let blocks = log.blocks();
    reply.bulk(b"radix-tree-keys");
    reply.count(blocks);
    // There is no radix tree here. Report the minimum node count for this many keys, including the
    // root.
    reply.bulk(b"radix-tree-nodes");
    reply.count(blocks + 1);
    reply.bulk(b"last-generated-id");
    put_id(reply, log.last_id());
    reply.bulk(b"max-deleted-entry-id");
    put_id(reply, log.max_removed_id());
    reply.bulk(b"entries-added");
    reply.int(log.added() as i64);
    reply.bulk(b"recorded-first-entry-id");
    put_id(reply, log.first().map_or(EntryId::MIN, |entry| entry.id));
    let summary = stream.producer_summary();
    let (producers, records) = stream.producers().map_or((0, 0), |all| all.tracked(call.now));
    for (name, number) in [
        ("idmp-duration", summary.retention.seconds),
        ("idmp-maxsize", summary.retention.records),
        ("pids-tracked", producers as u64),
        ("iids-tracked", records as u64),
        ("iids-added", summary.added),
        ("iids-duplicates", summary.duplicates),
    ] {
        reply.bulk(name.as_bytes());
        reply.int(number as i64);
    }
    match full {
        None => summarise(stream, reply),
        Some(most) => show_all(stream, most, reply),
    }
    Ok(())
}

fn summarise(stream: &Stream, reply: &mut Reply<'_>) {
    reply.bulk(b"groups");
    reply.count(stream.groups_len());
    for (name, entry) in
        [(&b"first-entry"[..], stream.log().first()), (b"last-entry", stream.log().last())]
    {
        reply.bulk(name);
        match entry {
            Some(entry) => put_entry(reply, entry),
            None => reply.nil(),
        }
    }
}

fn show_all(stream: &Stream, most: usize, reply: &mut Reply<'_>) {
    reply.bulk(b"entries");
    put_entries(reply, stream.log().range(EntryId::MIN, EntryId::MAX).take(most));
    reply.bulk(b"groups");
    reply.array(stream.groups_len());
    for group in stream.groups() {
        let info = group.state();
        reply.map(8);
        reply.bulk(b"name");
        reply.bulk(group.name());
        reply.bulk(b"last-delivered-id");
        put_id(reply, info.last);
        put_progress(stream.log(), &group, reply);
        reply.bulk(b"pel-count");
        reply.count(info.pending);
        reply.bulk(b"nacked-count");
        reply.count(info.released);
        reply.bulk(b"pending");
        let begun = reply.bytes();
        let pending =
            group.pending(EntryId::MIN).take(most).map(|PendingEntry { id, delivery }| {
                reply.array(4);
                put_id(reply, id);
                reply.bulk(group.owner_name(delivery.owner));
                reply.int(delivery.time.0 as i64);
                reply.int(delivery.count as i64);
            });
        let pending = pending.count();
        reply.array_before(begun, pending);
        reply.bulk(b"consumers");
        reply.array(info.consumers);
        group.consumers().for_each(|consumer| show_consumer(&consumer, most, reply));
    }
}

fn show_consumer(consumer: &ConsumerRef<'_>, most: usize, reply: &mut Reply<'_>) {
    reply.map(5);
    reply.bulk(b"name");
    reply.bulk(consumer.name());
    reply.bulk(b"seen-time");
    reply.int(consumer.seen().0 as i64);
    reply.bulk(b"active-time");
    reply.int(consumer.active().map_or(-1, |time| time.0 as i64));
    reply.bulk(b"pel-count");
    reply.count(consumer.pending_len());
    reply.bulk(b"pending");
    let begun = reply.bytes();
    let pending = consumer.pending(EntryId::MIN).take(most).map(|PendingEntry { id, delivery }| {
        reply.array(3);
        put_id(reply, id);
        reply.int(delivery.time.0 as i64);
        reply.int(delivery.count as i64);
    });
    let pending = pending.count();
    reply.array_before(begun, pending);
}

/// Writes a group's `entries-read` and `lag` fields. Each is nil if it cannot be determined.
fn put_progress(log: &EntryLog, group: &GroupRef<'_>, reply: &mut Reply<'_>) {
    let info = group.state();
    let mut put = |name: &[u8], number: Option<i64>| {
        reply.bulk(name);
        match number {
            Some(number) => reply.int(number),
            None => reply.nil(),
        }
    };
    put(b"entries-read", info.read.map(|read| read as i64));
    put(b"lag", log.lag(info.last, info.read));
}

pub(super) fn groups(call: &mut Call<'_>) -> CommandResult {
    let stream = call.tables.stream(key_of(call))?.ok_or(NO_SUCH_KEY)?;
    let reply = &mut call.reply;
    reply.array(stream.groups_len());
    for group in stream.groups() {
        let info = group.state();
        reply.map(6);
        reply.bulk(b"name");
        reply.bulk(group.name());
        reply.bulk(b"consumers");
        reply.count(info.consumers);
        reply.bulk(b"pending");
        reply.count(info.pending);
        reply.bulk(b"last-delivered-id");
        put_id(reply, info.last);
        put_progress(stream.log(), &group, reply);
    }
    Ok(())
}

pub(super) fn consumers(call: &mut Call<'_>) -> CommandResult {
    let (key, name, now) = (key_of(call), call.args.get(2), call.now);
    let stream = call.tables.stream(key)?.ok_or(NO_SUCH_KEY)?;
    let group = stream.group(name).ok_or_else(|| unknown_group(key.name, name))?;
    let reply = &mut call.reply;
    reply.array(group.state().consumers);
    for consumer in group.consumers() {
        reply.map(4);
        reply.bulk(b"name");
        reply.bulk(consumer.name());
        reply.bulk(b"pending");
        reply.count(consumer.pending_len());
        reply.bulk(b"idle");
        reply.int(idle(now, consumer.seen()) as i64);
        reply.bulk(b"inactive");
        reply.int(consumer.active().map_or(-1, |time| idle(now, time) as i64));
    }
    Ok(())
}

/// Redis's help text, verbatim because clients compare it.
const HELP: [&str; 9] = [
    "XINFO <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "CONSUMERS <key> <groupname>",
    "    Show consumers of <groupname>.",
    "GROUPS <key>",
    "    Show the stream consumer groups.",
    "STREAM <key> [FULL [COUNT <count>]",
    "    Show information about the stream.",
    "HELP",
    "    Prints this help.",
];

pub(super) fn help(_: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    reply.array(HELP.len());
    HELP.iter().for_each(|line| reply.simple(line));
    Ok(())
}
