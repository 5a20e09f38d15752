//! Streams in payloads: blocks of entries, then what the stream knows, then its groups.
//!
//! A block is a listpack under the id of its first entry. It begins with the number of entries and of
//! deleted ones, and the names of the first entry's fields; other entries with the same fields leave
//! them out. Ids are written as differences from the block's.
//!
//! ```text
//! block  | entries | deleted | fields | field | .. | 0 | entry | .. |
//! entry  | flags | milliseconds | sequence | value | .. | elements before |                 same fields
//!        | flags | milliseconds | sequence | fields | field | value | .. | elements before |
//! ```

use super::code;
use super::listpack::{Listpack, ListpackEntries};
use super::payload::{PayloadReader, PayloadWriter};
use super::strings::Strings;
use crate::streams::NAME_BYTES_MAX;
use quorate_base::ids::Millis;
use quorate_store::collection::Thresholds;
use quorate_store::packed::Element;
use quorate_store::stream::{
    ConsumerNumber, Delivery, EntryFields, EntryId, GroupRef, Stream, StreamEntry,
};

/// An entry was deleted, and only its place is left.
const DELETED: i64 = 1;
/// An entry has the fields of its block's first.
const SAME_FIELDS: i64 = 2;
/// What a group has read, if that is not known.
const UNKNOWN: u64 = u64::MAX;
/// The longest block of entries that Redis makes, if it is told of no other limit.
const BLOCK_BYTES_MAX: usize = 1 << 30;

/// A stream out of a payload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DumpedStream {
    /// The entries' ids, which ascend, and where each entry's fields end.
    pub entries: Vec<(EntryId, u32)>,
    /// All entries' fields and values, in turn.
    pub fields: Strings,
    /// The last id that was given.
    pub last: EntryId,
    /// The greatest id of a deleted entry.
    pub max_deleted: EntryId,
    /// How many entries were ever added.
    pub added: u64,
    /// The groups of consumers.
    pub groups: Vec<DumpedGroup>,
}

/// A group of consumers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DumpedGroup {
    /// Its name.
    pub name: Vec<u8>,
    /// The last id that it was given.
    pub last: EntryId,
    /// How many entries it has read, if that is known.
    pub read: Option<u64>,
    /// What was delivered and not acknowledged, by id.
    pub pending: Vec<DumpedPending>,
    /// Its consumers, by name.
    pub consumers: Vec<DumpedConsumer>,
}

/// An entry that a consumer has not acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DumpedPending {
    /// The entry's id.
    pub id: EntryId,
    /// Whose it is, as an index of the group's consumers.
    pub consumer: u32,
    /// When it was delivered last, in milliseconds.
    pub delivered: u64,
    /// How often it was delivered.
    pub deliveries: u64,
}

/// A consumer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DumpedConsumer {
    /// Its name.
    pub name: Vec<u8>,
    /// When it asked last, in milliseconds.
    pub seen: u64,
}

impl DumpedStream {
    /// The stream; nothing if two groups or consumers have one name.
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
            stream.edit_group(&group.name, |kept| {
                let mut numbers: Vec<ConsumerNumber> = Vec::new();
                for consumer in &group.consumers {
                    let (number, new) = kept.add_consumer(&consumer.name, Millis(consumer.seen));
                    new.then(|| numbers.push(number))?;
                }
                for pending in &group.pending {
                    let consumer = *numbers.get(pending.consumer as usize)?;
                    let (time, count) = (Millis(pending.delivered), pending.deliveries);
                    kept.deliver(pending.id, Delivery { consumer, time, count });
                }
                Some(())
            })??;
        }
        Some(stream)
    }
}

/// The entries of a stream that is being written, in blocks as `XADD` of Redis fills them.
#[derive(Debug)]
struct BlocksWriter {
    /// `stream-node-max-bytes` and `stream-node-max-entries`; 0 is no limit.
    limits: (usize, usize),
    blocks: Vec<(EntryId, Vec<u8>)>,
    open: Option<OpenBlock>,
}

/// The block that entries go to.
#[derive(Debug)]
struct OpenBlock {
    first: EntryId,
    /// The fields of its first entry.
    fields: Vec<Vec<u8>>,
    /// What lies behind the number of entries.
    body: Listpack,
    entries: usize,
}

impl OpenBlock {
    fn new(id: EntryId, fields: EntryFields<'_>) -> OpenBlock {
        let mut body = Listpack::default();
        body.push_integer(0);
        body.push_integer(fields.count_left() as i64);
        let fields: Vec<Vec<u8>> = fields.map(|(field, _)| field.to_vec()).collect();
        fields.iter().for_each(|field| body.push(Element::new(field)));
        body.push_integer(0);
        OpenBlock { first: id, fields, body, entries: 0 }
    }

    /// Whether an entry of so many bytes goes into it.
    fn takes(&self, bytes: usize, (bytes_max, entries_max): (usize, usize)) -> bool {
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
        self.body.push_integer(elements_before(pairs, same));
        self.entries += 1;
    }

    fn finish(self) -> (EntryId, Vec<u8>) {
        let mut block = Listpack::default();
        block.push_integer(self.entries as i64);
        block.append(&self.body);
        (self.first, block.finish())
    }
}

/// How many elements an entry has before the one that says so.
fn elements_before(pairs: usize, same: bool) -> i64 {
    // Flags and id; and if they are told, the fields and their number.
    (if same { 3 + pairs } else { 4 + 2 * pairs }) as i64
}

impl BlocksWriter {
    fn push(&mut self, entry: StreamEntry<'_>) {
        let bytes = entry.fields.clone().map(|(field, value)| field.len() + value.len()).sum();
        if self.open.as_ref().is_some_and(|block| !block.takes(bytes, self.limits)) {
            self.blocks.extend(self.open.take().map(OpenBlock::finish));
        }
        let fresh = || OpenBlock::new(entry.id, entry.fields.clone());
        self.open.get_or_insert_with(fresh).push(entry.clone());
    }
}

/// The payload of a stream.
pub(super) fn dump_stream(stream: &Stream, thresholds: Thresholds) -> Vec<u8> {
    let limits = (thresholds.stream_block_bytes, thresholds.stream_block_entries);
    let mut writer = BlocksWriter { limits, blocks: Vec::new(), open: None };
    let log = stream.log();
    log.range(EntryId::MIN, EntryId::MAX).for_each(|entry| writer.push(entry));
    writer.blocks.extend(writer.open.take().map(OpenBlock::finish));
    let bytes = writer.blocks.iter().map(|(_, block)| block.len() + 20).sum();
    let mut payload = PayloadWriter::new(code::STREAM_2, bytes);
    payload.length(writer.blocks.len() as u64);
    for (first, block) in &writer.blocks {
        payload.string(&id_bytes(*first));
        payload.string(block);
    }
    payload.length(log.len() as u64);
    write_id(&mut payload, log.last_id());
    write_id(&mut payload, log.first().map_or(EntryId::MIN, |entry| entry.id));
    write_id(&mut payload, log.max_removed_id());
    payload.length(log.added());
    payload.length(stream.groups_len() as u64);
    stream.groups().for_each(|group| write_group(&mut payload, group));
    payload.finish()
}

/// An id as a key, whose order is that of the ids.
fn id_bytes(id: EntryId) -> [u8; 16] {
    (u128::from(id.ms) << 64 | u128::from(id.seq)).to_be_bytes()
}

fn read_id_bytes(bytes: &[u8]) -> Option<EntryId> {
    let id = u128::from_be_bytes(*bytes.first_chunk()?);
    (bytes.len() == 16).then_some(EntryId { ms: (id >> 64) as u64, seq: id as u64 })
}

fn write_id(payload: &mut PayloadWriter, id: EntryId) {
    payload.length(id.ms);
    payload.length(id.seq);
}

fn write_group(payload: &mut PayloadWriter, group: GroupRef<'_>) {
    let facts = group.facts();
    payload.string(group.name());
    write_id(payload, facts.last);
    payload.length(facts.read.unwrap_or(UNKNOWN));
    payload.length(facts.pending as u64);
    for pending in group.pending(EntryId::MIN) {
        payload.raw(&id_bytes(pending.id));
        payload.raw(&pending.delivery.time.0.to_le_bytes());
        payload.length(pending.delivery.count);
    }
    payload.length(facts.consumers as u64);
    for consumer in group.consumers() {
        payload.string(consumer.name());
        payload.raw(&consumer.seen().0.to_le_bytes());
        payload.length(consumer.pending_len() as u64);
        consumer.pending(EntryId::MIN).for_each(|pending| payload.raw(&id_bytes(pending.id)));
    }
}

/// What a version of the layout tells of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum StreamLayout {
    /// Redis 5.
    First,
    /// Redis 7.0: with all that was ever added and read.
    Counted,
    /// Redis 7.2: with the times at which consumers were given something.
    Active,
}

/// The stream that a payload goes on with.
pub(super) fn read_stream(
    payload: &mut PayloadReader<'_>,
    layout: StreamLayout,
) -> Option<DumpedStream> {
    let mut stream = DumpedStream::default();
    for _ in 0..payload.count(2)? {
        let first = read_id_bytes(&payload.string()?)?;
        read_block(first, &payload.string()?, &mut stream)?;
    }
    let entries = stream.entries.len() as u64;
    let counted = payload.length()? == entries;
    stream.last = read_id(payload)?;
    stream.added = entries;
    if layout >= StreamLayout::Counted {
        // The id of the first entry, which is known.
        read_id(payload)?;
        stream.max_deleted = read_id(payload)?;
        stream.added = payload.length()?;
    }
    let last = stream.entries.last().map_or(EntryId::MIN, |entry| entry.0);
    // `max_deleted` may exceed `last`: XSETID can lower the last id after an XDEL.
    let told = counted && last <= stream.last;
    if !told || stream.added < entries || i64::try_from(stream.added).is_err() {
        return None;
    }
    for _ in 0..payload.count(5)? {
        let group = read_group(payload, layout, &stream)?;
        stream.groups.push(group);
    }
    Some(stream)
}

fn read_id(payload: &mut PayloadReader<'_>) -> Option<EntryId> {
    Some(EntryId { ms: payload.length()?, seq: payload.length()? })
}

/// A moment in milliseconds. Redis lets clients name one before 1970.
fn read_moment(payload: &mut PayloadReader<'_>) -> Option<u64> {
    Some(u64::try_from(i64::from_le_bytes(payload.array()?)).unwrap_or(0))
}

fn read_name(payload: &mut PayloadReader<'_>) -> Option<Vec<u8>> {
    Some(payload.string().filter(|name| name.len() <= NAME_BYTES_MAX)?.into_owned())
}

fn read_group(
    payload: &mut PayloadReader<'_>,
    layout: StreamLayout,
    stream: &DumpedStream,
) -> Option<DumpedGroup> {
    let name = read_name(payload)?;
    let last = read_id(payload)?;
    let read = match layout {
        StreamLayout::First => stream.entries_up_to(last),
        _ => Some(payload.length()?).filter(|read| *read != UNKNOWN),
    };
    if read.is_some_and(|read| i64::try_from(read).is_err()) {
        return None;
    }
    let mut pending = Vec::new();
    for _ in 0..payload.count(25)? {
        let id = read_id_bytes(&payload.array::<16>()?)?;
        let (delivered, deliveries) = (read_moment(payload)?, payload.length()?);
        if pending.last().is_some_and(|before: &DumpedPending| before.id >= id) {
            return None;
        }
        pending.push(DumpedPending { id, consumer: u32::MAX, delivered, deliveries });
    }
    let mut consumers = Vec::new();
    for consumer in 0..payload.count(10)? {
        let name = read_name(payload)?;
        let seen = read_moment(payload)?;
        if layout == StreamLayout::Active {
            // When it was given something last, which is not kept.
            read_moment(payload)?;
        }
        for _ in 0..payload.count(16)? {
            let id = read_id_bytes(&payload.array::<16>()?)?;
            let at = pending.binary_search_by_key(&id, |pending| pending.id).ok()?;
            let owner = &mut pending[at].consumer;
            if *owner != u32::MAX {
                return None;
            }
            *owner = u32::try_from(consumer).ok()?;
        }
        consumers.push(DumpedConsumer { name, seen });
    }
    let owned = pending.iter().all(|pending| pending.consumer != u32::MAX);
    owned.then_some(DumpedGroup { name, last, read, pending, consumers })
}

impl DumpedStream {
    /// How many entries were added up to this id, in a stream of which nothing was ever deleted; if
    /// that can be told as Redis does it, without a walk.
    fn entries_up_to(&self, id: EntryId) -> Option<u64> {
        let first = self.entries.first().map_or(EntryId::MIN, |entry| entry.0);
        match id {
            _ if self.added == 0 => Some(0),
            id if id == self.last => Some(self.added),
            id if id > self.last => None,
            id if id < first => Some(0),
            id if id == first => Some(1),
            _ => None,
        }
    }
}

/// Adds the entries of a block.
fn read_block(first: EntryId, block: &[u8], stream: &mut DumpedStream) -> Option<()> {
    let mut block = ListpackEntries::new(block)?;
    let (live, deleted) = (block.integer()?, block.integer()?);
    let shared = read_number(&mut block)?;
    // The fields are read again for each entry that leaves them out.
    let fields = block.clone();
    for _ in 0..shared {
        block.entry()?;
    }
    if block.integer()? != 0 {
        return None;
    }
    let (mut entries, mut gone) = (0, 0);
    while !block.ended()? {
        let flags = block.integer()?;
        let id = EntryId {
            ms: first.ms.wrapping_add(block.integer()? as u64),
            seq: first.seq.wrapping_add(block.integer()? as u64),
        };
        let before = stream.entries.last().map_or(EntryId::MIN, |entry| entry.0);
        if flags & !(DELETED | SAME_FIELDS) != 0 || id < first {
            return None;
        }
        let same = flags & SAME_FIELDS != 0;
        let pairs = if same { shared } else { read_number(&mut block)? };
        // Nothing of a deleted entry is kept.
        let mut kept = (flags & DELETED == 0).then_some(&mut stream.fields);
        let mut fields = fields.clone();
        for _ in 0..pairs {
            let field = if same { fields.entry()? } else { block.entry()? };
            let value = block.entry()?;
            if let Some(strings) = &mut kept {
                field.append_to(strings)?;
                value.append_to(strings)?;
            }
        }
        if block.integer()? != elements_before(pairs, same) {
            return None;
        }
        if flags & DELETED != 0 {
            gone += 1;
            continue;
        }
        if id <= before || pairs == 0 {
            return None;
        }
        stream.entries.push((id, stream.fields.len() as u32));
        entries += 1;
    }
    (live == entries && deleted == gone).then_some(())
}

fn read_number(block: &mut ListpackEntries<'_>) -> Option<usize> {
    usize::try_from(block.integer()?).ok().filter(|number| *number <= u32::MAX as usize)
}
