//! The `DUMP` and RDB format of streams: blocks of entries, then the stream's metadata, then its
//! consumer groups, then the records of its idempotent producers.
//!
//! A block is a listpack, keyed by the id of its first entry. It begins with the counts of live and
//! deleted entries and the field names of the first entry. Entries with the same fields omit the
//! names. Entry ids are stored as deltas from the block's id.
//!
//! ```text
//! block  | entries | deleted | fields | field | .. | 0 | entry | .. |
//! entry  | flags | milliseconds | sequence | value | .. | element count |                 same fields
//!        | flags | milliseconds | sequence | fields | field | value | .. | element count |
//! ```

use super::code;
use super::listpack::{Listpack, is_disputed};
use super::payload::PayloadWriter;
use super::strings::Strings;
use super::target::RdbTarget;
use quorate_base::ids::Millis;
use quorate_store::collection::Thresholds;
use quorate_store::packed::Element;
use quorate_store::stream::{
    ConsumerNumber, Delivery, EntryFields, EntryId, GroupRef, MessageRecord, Owner,
    ProducerSummary, Producers, Stream, StreamEntry,
};

/// The flag of a deleted entry that still occupies space in its block.
pub(super) const DELETED: i64 = 1;
/// The flag of an entry that has the same fields as the first entry of its block.
pub(super) const SAME_FIELDS: i64 = 2;
/// The value of an unknown entries-read counter, and of an active time that is not set.
pub(super) const UNKNOWN: u64 = u64::MAX;
/// The consumer of a pending entry that has no owner. Either it is released, or a later part
/// names its owner.
pub(super) const UNOWNED: u32 = u32::MAX;
/// Redis's hard limit on the size of a block in bytes, which applies when no lower limit is
/// configured.
const BLOCK_BYTES_MAX: usize = 1 << 30;

/// A stream decoded from a payload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DumpedStream {
    /// The entries in ascending order: each id, and the index in `fields` at which the entry ends.
    pub entries: Vec<(EntryId, u32)>,
    /// The alternating fields and values of all entries.
    pub fields: Strings,
    /// The last generated id.
    pub last: EntryId,
    /// The greatest id of a deleted entry.
    pub max_deleted: EntryId,
    /// The number of entries ever added.
    pub added: u64,
    /// The consumer groups.
    pub groups: Vec<DumpedGroup>,
    /// The settings and counters of idempotent producers.
    pub summary: ProducerSummary,
    /// Their records: the producer, the message and the id of its entry.
    pub records: Vec<(Vec<u8>, Vec<u8>, EntryId)>,
}

/// A consumer group decoded from a payload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DumpedGroup {
    /// The group's name.
    pub name: Vec<u8>,
    /// The id of the last entry delivered to the group.
    pub last: EntryId,
    /// The number of entries that the group has read, if known.
    pub read: Option<u64>,
    /// The delivered but unacknowledged entries.
    pub pending: Vec<DumpedPending>,
    /// The group's consumers, in payload order.
    pub consumers: Vec<DumpedConsumer>,
}

/// An entry that a consumer has not acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DumpedPending {
    /// The entry's id.
    pub id: EntryId,
    /// The owner, as an index into the group's consumers, or [`UNOWNED`].
    pub consumer: u32,
    /// The position among the group's released entries, counted from 1, or else 0.
    pub rank: u64,
    /// The Unix time of the last delivery, in milliseconds.
    pub delivered: u64,
    /// The number of deliveries.
    pub deliveries: u64,
}

/// A consumer decoded from a payload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DumpedConsumer {
    /// The consumer's name.
    pub name: Vec<u8>,
    /// The Unix time of the consumer's last request, in milliseconds.
    pub seen: u64,
    /// The Unix time at which the consumer last read or claimed an entry, if it ever did.
    pub active: Option<u64>,
}

impl DumpedStream {
    /// Builds the stream. Returns `None` if a group name, or a consumer name within a group, is
    /// duplicated.
    pub(super) fn build(&self) -> Option<Stream> {
        let mut stream = Stream::new();
        let strings = |at: usize| self.fields.get(at).unwrap_or_default();
        let mut from = 0;
        for (id, end) in &self.entries {
            let pairs = (from..*end as usize).step_by(2);
            let fields = pairs.map(|at| (strings(at), strings(at + 1)));
            stream.log_mut().append(*id, fields).then_some(())?;
            from = *end as usize;
        }
        stream.log_mut().set_ids(self.last, self.max_deleted, self.added);
        for group in &self.groups {
            stream.create_group(&group.name, group.last, group.read).then_some(())?;
            stream.edit_group(&group.name, |restored| {
                let mut numbers: Vec<ConsumerNumber> = Vec::new();
                for consumer in &group.consumers {
                    let (number, new) =
                        restored.add_consumer(&consumer.name, Millis(consumer.seen));
                    new.then(|| numbers.push(number))?;
                    if let Some(active) = consumer.active {
                        restored.activate_consumer(number, Millis(active));
                    }
                }
                for pending in &group.pending {
                    let owner = match pending.consumer {
                        UNOWNED => Owner::Released(pending.rank),
                        index => Owner::Consumer(*numbers.get(index as usize)?),
                    };
                    let (time, count) = (Millis(pending.delivered), pending.deliveries);
                    restored.deliver(pending.id, Delivery { owner, time, count });
                }
                Some(())
            })??;
        }
        if self.summary != ProducerSummary::default() || !self.records.is_empty() {
            let producers = stream.producers_mut();
            *producers = Producers::new(self.summary);
            for (producer, message, id) in &self.records {
                producers.insert(MessageRecord { producer, message, id: *id });
            }
        }
        Some(stream)
    }
}

/// A writer that splits a stream's entries into blocks as Redis's `XADD` would.
#[derive(Debug)]
struct BlocksWriter {
    /// `stream-node-max-bytes` and `stream-node-max-entries`; 0 is no limit.
    limits: (usize, usize),
    has_short_lengths: bool,
    blocks: Vec<(EntryId, Vec<u8>)>,
    open: Option<OpenBlock>,
}

/// The block that is currently being filled.
#[derive(Debug)]
struct OpenBlock {
    first: EntryId,
    /// The field names of the block's first entry.
    fields: Vec<Vec<u8>>,
    /// The block's content after the leading entry count.
    body: Listpack,
    entries: usize,
}

impl OpenBlock {
    fn new(id: EntryId, fields: EntryFields<'_>, has_short_lengths: bool) -> OpenBlock {
        let mut body = Listpack::new(has_short_lengths);
        body.push_integer(0);
        body.push_integer(fields.count_left() as i64);
        let fields: Vec<Vec<u8>> = fields.map(|(field, _)| field.to_vec()).collect();
        fields.iter().for_each(|field| body.push(Element::new(field)));
        body.push_integer(0);
        OpenBlock { first: id, fields, body, entries: 0 }
    }

    /// Returns whether an entry of `bytes` bytes fits within the block's limits.
    fn fits(&self, bytes: usize, (bytes_max, entries_max): (usize, usize)) -> bool {
        let bytes_max = if bytes_max == 0 { BLOCK_BYTES_MAX } else { bytes_max };
        let own = self.body.byte_len() + Listpack::integer_len(self.entries as i64);
        own + bytes < bytes_max.min(BLOCK_BYTES_MAX)
            && (entries_max == 0 || self.entries < entries_max)
    }

    fn push(&mut self, StreamEntry { id, fields }: StreamEntry<'_>) {
        let pairs = fields.count_left();
        let names = fields.clone().map(|(field, _)| field);
        let same = names.eq(self.fields.iter().map(Vec::as_slice));
        self.body.push_integer(if same { SAME_FIELDS } else { 0 });
        self.body.push_integer(id.ms.wrapping_sub(self.first.ms) as i64);
        self.body.push_integer(id.seq.wrapping_sub(self.first.seq) as i64);
        if !same {
            self.body.push_integer(pairs as i64);
        }
        for (field, value) in fields {
            if !same {
                self.body.push(Element::new(field));
            }
            self.body.push(Element::new(value));
        }
        self.body.push_integer(element_count(pairs, same));
        self.entries += 1;
    }

    fn finish(self) -> (EntryId, Vec<u8>) {
        let mut block = Listpack::default();
        block.push_integer(self.entries as i64);
        block.append(&self.body);
        (self.first, block.finish())
    }
}

/// Returns the number of listpack elements in an entry, excluding the trailing element that stores
/// this number.
pub(super) fn element_count(pairs: usize, same: bool) -> i64 {
    // The flags, the two id parts and the values, plus the field count and names if they are
    // stored.
    (if same { 3 + pairs } else { 4 + 2 * pairs }) as i64
}

impl BlocksWriter {
    fn push(&mut self, entry: StreamEntry<'_>) {
        let bytes = entry.fields.clone().map(|(field, value)| field.len() + value.len()).sum();
        if self.open.as_ref().is_some_and(|block| !block.fits(bytes, self.limits)) {
            self.blocks.extend(self.open.take().map(OpenBlock::finish));
        }
        let fresh = || OpenBlock::new(entry.id, entry.fields.clone(), self.has_short_lengths);
        self.open.get_or_insert_with(fresh).push(entry.clone());
    }
}

/// Returns whether the stream needs the format of Redis 7.2. The older format, which more servers
/// read, implies that each consumer was last active when it was last seen.
pub(super) fn needs_active_time(stream: &Stream) -> bool {
    let mut consumers = stream.groups().flat_map(|group| group.consumers());
    consumers.any(|consumer| consumer.active() != Some(consumer.seen()))
}

/// Returns whether the stream has state that only the format of Redis 8.8 represents: released
/// entries, or anything about idempotent producers.
pub(super) fn has_queue_state(stream: &Stream) -> bool {
    stream.producers().is_some() || stream.groups().any(|group| group.state().released > 0)
}

/// Returns whether the stream has a field name or value whose encoding depends on the server.
/// Unlike the other types, a stream has no format without listpacks.
pub(super) fn has_disputed_entry(stream: &Stream) -> bool {
    let mut fields = stream.log().range(EntryId::MIN, EntryId::MAX).flat_map(|entry| entry.fields);
    fields.any(|(name, value)| is_disputed(name.len()) || is_disputed(value.len()))
}

/// Appends a stream in the format of `target`. Returns its type code.
pub(super) fn write_stream(
    out: &mut PayloadWriter,
    stream: &Stream,
    thresholds: Thresholds,
    target: RdbTarget,
) -> u8 {
    // An unknown server may crash on either form of a disputed entry. Only servers that expect the
    // short form know the latest type, and the others reject it.
    let code = match () {
        () if target.is_unknown() && has_disputed_entry(stream) => code::STREAM_5,
        () if target.has_queue_state() && has_queue_state(stream) => code::STREAM_5,
        () if target.has_active_time() && needs_active_time(stream) => code::STREAM_3,
        () => code::STREAM_2,
    };
    let has_short_lengths = target.has_short_lengths() || code == code::STREAM_5;
    let limits = (thresholds.stream_block_bytes, thresholds.stream_block_entries);
    let mut writer = BlocksWriter { limits, has_short_lengths, blocks: Vec::new(), open: None };
    let log = stream.log();
    log.range(EntryId::MIN, EntryId::MAX).for_each(|entry| writer.push(entry));
    writer.blocks.extend(writer.open.take().map(OpenBlock::finish));
    out.length(writer.blocks.len() as u64);
    for (first, block) in writer.blocks {
        out.string(&id_bytes(first));
        out.string(&block);
    }
    out.length(log.len() as u64);
    write_id(out, log.last_id());
    write_id(out, log.first().map_or(EntryId::MIN, |entry| entry.id));
    write_id(out, log.max_removed_id());
    out.length(log.added());
    out.length(stream.groups_len() as u64);
    stream.groups().for_each(|group| write_group(out, group, code));
    if code == code::STREAM_5 {
        write_producers(out, stream);
    }
    code
}

/// Appends the records of idempotent producers, with their settings and counters.
fn write_producers(out: &mut PayloadWriter, stream: &Stream) {
    let summary = stream.producer_summary();
    out.length(summary.retention.seconds);
    out.length(summary.retention.records);
    let records: Vec<_> = stream.producers().into_iter().flat_map(Producers::records).collect();
    let producers = records.chunk_by(|one, next| one.producer == next.producer);
    out.length(producers.clone().count() as u64);
    for records in producers {
        out.string(records[0].producer);
        out.length(records.len() as u64);
        for record in records {
            out.string(record.message);
            write_id(out, record.id);
        }
    }
    out.length(summary.added);
    out.length(summary.duplicates);
}

/// Encodes an id in big-endian form, so that byte order equals id order.
fn id_bytes(id: EntryId) -> [u8; 16] {
    (u128::from(id.ms) << 64 | u128::from(id.seq)).to_be_bytes()
}

fn write_id(payload: &mut PayloadWriter, id: EntryId) {
    payload.length(id.ms);
    payload.length(id.seq);
}

fn write_group(payload: &mut PayloadWriter, group: GroupRef<'_>, code: u8) {
    let info = group.state();
    payload.string(group.name());
    write_id(payload, info.last);
    payload.length(info.read.unwrap_or(UNKNOWN));
    payload.length(info.pending as u64);
    for pending in group.pending(EntryId::MIN) {
        payload.raw(&id_bytes(pending.id));
        payload.raw(&pending.delivery.time.0.to_le_bytes());
        payload.length(pending.delivery.count);
    }
    // In the older formats every pending entry has a consumer. Released entries go to the one with
    // an empty name. Their delivery time of 0 still lets any other consumer claim them.
    let orphans = if code == code::STREAM_5 { 0 } else { info.released };
    let adds_consumer = orphans > 0 && group.consumer(b"").is_none();
    payload.length(info.consumers as u64 + u64::from(adds_consumer));
    let mut write_consumer =
        |name: &[u8], seen: Millis, active: Option<Millis>, mut ids: Vec<_>| {
            payload.string(name);
            payload.raw(&seen.0.to_le_bytes());
            if code != code::STREAM_2 {
                payload.raw(&active.map_or(UNKNOWN, |time| time.0).to_le_bytes());
            }
            if name.is_empty() {
                ids.extend(group.released().take(orphans));
                ids.sort_unstable();
            }
            payload.length(ids.len() as u64);
            ids.into_iter().for_each(|id| payload.raw(&id_bytes(id)));
        };
    if adds_consumer {
        write_consumer(b"", Millis(0), None, Vec::new());
    }
    for consumer in group.consumers() {
        let ids = consumer.pending(EntryId::MIN).map(|pending| pending.id).collect();
        write_consumer(consumer.name(), consumer.seen(), consumer.active(), ids);
    }
    if code == code::STREAM_5 {
        payload.length(info.released as u64);
        group.released().for_each(|id| payload.raw(&id_bytes(id)));
    }
}
