//! `XREAD` and `XREADGROUP`: commands on the streams that stand behind the word `STREAMS`.
//!
//! Where these lie in several partitions, each partition reads its own ([`Split::Streams`]): the
//! words before the keys go to all of them. A group's part that fails undoes the others, so that no
//! entry is delivered that the client does not get.
//!
//! Run where the streams lie these commands never wait: with `BLOCK` they answer as if the time had
//! come. [`StreamsAsked`] tells those who wait for how long, and for what.
//!
//! [`Split::Streams`]: crate::spec::Split::Streams

use super::{Answer, Call, CommandError, all_if_zero, checked_name, count, no_group, parse_id};
use super::{put_entries, put_entry, put_id};
use crate::SYNTAX;
use crate::argv::Argv;
use quorate_base::ids::{Millis, TableIndex};
use quorate_batch::Args;
use quorate_store::number::parse_int;
use quorate_store::stream::{Delivery, EntryId, EntryLog, PendingEntry, Stream, increment};
use quorate_store::tables::KeyRef;

/// What `XREAD` and `XREADGROUP` ask for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StreamsAsked<'a> {
    /// So many entries of each stream at most.
    pub count: usize,
    /// For how many milliseconds the client waits if there are none, 0 for ever.
    pub block: Option<u64>,
    /// The names of the group and of its consumer.
    pub group: Option<(&'a [u8], &'a [u8])>,
    /// What is delivered does not become pending.
    noack: bool,
    /// Which word is the first key. As many ids follow behind the keys.
    pub first: usize,
    /// How many keys there are.
    pub keys: usize,
}

/// The words of a command, without its name.
pub(crate) trait CommandWords<'a>: Copy {
    /// How many there are.
    fn number(self) -> usize;
    /// One of them.
    fn word(self, at: usize) -> &'a [u8];
}

impl<'a> CommandWords<'a> for Args<'a> {
    fn number(self) -> usize {
        self.len()
    }
    fn word(self, at: usize) -> &'a [u8] {
        self.get(at)
    }
}

impl<'a> CommandWords<'a> for Argv<'a> {
    fn number(self) -> usize {
        self.len() - 1
    }
    fn word(self, at: usize) -> &'a [u8] {
        self.get(at + 1)
    }
}

impl<'a> StreamsAsked<'a> {
    /// Reads the words of a command; `XREADGROUP`'s if it is of a group.
    ///
    /// # Errors
    /// What is wrong with them.
    pub(crate) fn read(words: impl CommandWords<'a>, of_group: bool) -> Result<Self, &'static str> {
        Self::read_with(words, of_group, timeout)
    }

    /// Whether the option `BLOCK` comes before any mistake.
    pub(crate) fn has_block(words: impl CommandWords<'a>, of_group: bool) -> bool {
        const FOUND: &str = "BLOCK";
        matches!(Self::read_with(words, of_group, |_| Err(FOUND)), Err(FOUND))
    }

    fn read_with(
        words: impl CommandWords<'a>,
        of_group: bool,
        timeout: fn(&[u8]) -> Result<u64, &'static str>,
    ) -> Result<Self, &'static str> {
        let mut asked = StreamsAsked {
            count: usize::MAX,
            block: None,
            group: None,
            noack: false,
            first: 0,
            keys: 0,
        };
        let mut at = 0;
        while at < words.number() {
            let is = |name: &[u8]| words.word(at).eq_ignore_ascii_case(name);
            let left = words.number() - at - 1;
            at += match () {
                () if is(b"block") && left >= 1 => {
                    asked.block = Some(timeout(words.word(at + 1))?);
                    2
                }
                () if is(b"count") && left >= 1 => {
                    asked.count = all_if_zero(count(words.word(at + 1))?);
                    2
                }
                () if is(b"streams") && left >= 1 => {
                    (asked.first, asked.keys) = (at + 1, left / 2);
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
                    asked.group = Some((words.word(at + 1), words.word(at + 2)));
                    3
                }
                () if is(b"noack") => {
                    if !of_group {
                        return Err("ERR The NOACK option is only supported by XREADGROUP. You \
                                    called XREAD instead.");
                    }
                    asked.noack = true;
                    1
                }
                () => return Err(SYNTAX),
            };
        }
        if asked.keys == 0 {
            return Err(SYNTAX);
        }
        if of_group && asked.group.is_none() {
            return Err("ERR Missing GROUP option for XREADGROUP");
        }
        Ok(asked)
    }
}

fn timeout(word: &[u8]) -> Result<u64, &'static str> {
    let ms = parse_int(word).ok_or("ERR timeout is not an integer or out of range")?;
    u64::try_from(ms).map_err(|_| "ERR timeout is negative")
}

/// Visits the keys of a command. What is wrong with its words, the command says itself.
pub(super) fn reach(table: TableIndex, args: Args<'_>, visit: &mut dyn FnMut(TableIndex, &[u8])) {
    let asked = StreamsAsked::read(args, true).or_else(|_| StreamsAsked::read(args, false));
    if let Ok(asked) = asked {
        (0..asked.keys).for_each(|at| visit(table, args.get(asked.first + at)));
    }
}

/// From where on a stream is read.
#[derive(Clone, Copy)]
enum ReadFrom {
    /// What the group was not delivered yet.
    New,
    /// Behind an id.
    After(EntryId),
}

pub(super) fn xread(call: &mut Call<'_>) -> Answer {
    let asked = StreamsAsked::read(call.args, false)?;
    check_timeout(call.now, &asked)?;
    call.limit_repeats(asked.first..asked.first + asked.keys)?;
    let mut streams = Vec::with_capacity(asked.keys);
    for key in keys(call, &asked) {
        let word = call.args.get(asked.first + asked.keys + streams.len());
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
        put_entries(&mut call.reply, log.range(from, EntryId::MAX).take(asked.count));
    }
    end(call, begun, served);
    Ok(())
}

/// Whether there is an entry behind this id.
pub(crate) fn has_after(log: &EntryLog, id: EntryId) -> bool {
    id < log.last_id() && log.last().is_some_and(|last| last.id > id)
}

/// A moment past the end of time is refused, as Redis does.
fn check_timeout(now: Millis, asked: &StreamsAsked<'_>) -> Result<(), &'static str> {
    let late = |ms: u64| Millis::LATEST.0.saturating_sub(now.0) < ms;
    if asked.block.is_some_and(late) { Err("ERR timeout is out of range") } else { Ok(()) }
}

/// The keys of a command, with their hashes.
fn keys<'a>(call: &Call<'a>, asked: &StreamsAsked<'a>) -> Vec<KeyRef<'a>> {
    let hasher = call.tables.hasher();
    let key = |at| {
        let name = call.args.get(asked.first + at);
        KeyRef { table: call.table, hash: hasher.hash(name), name }
    };
    (0..asked.keys).map(key).collect()
}

/// Ends a reply with the entries of so many streams.
fn end(call: &mut Call<'_>, begun: usize, served: usize) {
    match served {
        0 => call.reply.nil_array(),
        _ if call.reply.resp3() => call.reply.map_before(begun, served),
        _ => call.reply.array_before(begun, served),
    }
}

pub(super) fn xreadgroup(call: &mut Call<'_>) -> Answer {
    let asked = StreamsAsked::read(call.args, true)?;
    check_timeout(call.now, &asked)?;
    call.limit_repeats(asked.first..asked.first + asked.keys)?;
    let Some((group, consumer)) = asked.group else { return Err(SYNTAX.into()) };
    checked_name(call, consumer)?;
    let mut streams = Vec::with_capacity(asked.keys);
    for key in keys(call, &asked) {
        let word = call.args.get(asked.first + asked.keys + streams.len());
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
                // Redis notes the greatest id for a `>`.
                EntryId::MAX => ReadFrom::New,
                id => ReadFrom::After(id),
            },
        };
        streams.push((key, from));
    }
    let (begun, mut served) = (call.reply.bytes(), 0);
    for (key, from) in streams {
        served += usize::from(read_group(call, key, from, (group, consumer), &asked)?);
    }
    end(call, begun, served);
    Ok(())
}

/// Delivers entries of one stream. Returns whether there was something to answer.
fn read_group(
    call: &mut Call<'_>,
    key: KeyRef<'_>,
    from: ReadFrom,
    (group, name): (&[u8], &[u8]),
    asked: &StreamsAsked<'_>,
) -> Result<bool, CommandError> {
    let (reply, now) = (&mut call.reply, call.now);
    let served = call.tables.edit_stream(key, |stream| {
        let last = stream.get()?.group(group)?.facts().last;
        if matches!(from, ReadFrom::New) && !has_after(stream.get()?.log(), last) {
            return None;
        }
        if !reply.resp3() {
            reply.array(2);
        }
        reply.bulk(key.name);
        stream.change()?.edit_group(group, |group| {
            let (consumer, _) = group.add_consumer(name, now);
            group.see(consumer, now);
            let begun = reply.bytes();
            let mut number = 0;
            match from {
                ReadFrom::New => {
                    let first = last.next().unwrap_or(EntryId::MAX);
                    let log = group.log;
                    for entry in log.range(first, EntryId::MAX).take(asked.count) {
                        group.advance(entry.id);
                        if !asked.noack {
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
                        pending.into_iter().flatten().take(asked.count).collect();
                    number = pending.len();
                    for PendingEntry { id, delivery } in pending {
                        let Some(entry) = group.log.get(id) else {
                            // It was removed, and is pending all the same.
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
