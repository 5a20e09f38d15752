//! Decodes a stream in the format that [`stream`](crate::dump::stream) describes.
//!
//! A large stream is decoded in parts that [`Stream::merge`](quorate_store::stream::Stream::merge)
//! reassembles. The format lists a group's pending entries first, and their owners afterwards. If a
//! group spans several parts, a pending entry can therefore appear twice: without an owner, and
//! later with its owner but without its delivery time and count.

use super::{Dumped, ValueDecoder};
use crate::dump::input::PayloadReader;
use crate::dump::listpack::ListpackEntries;
use crate::dump::stream::{
    DELETED, DumpedConsumer, DumpedGroup, DumpedPending, DumpedStream, SAME_FIELDS, UNKNOWN,
    UNOWNED, element_count,
};
use crate::dump::strings::STRING_COST;
use crate::streams::NAME_BYTES_MAX;
use quorate_store::stream::{COUNTER_MAX, EntryId, Retention};

/// The number of bytes that a group, a consumer or a pending entry adds to the size of a part,
/// besides its name.
const ROW_COST: usize = 4 * STRING_COST;

/// The version of the stream format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StreamLayout {
    /// The original format of Redis 5.
    First,
    /// The Redis 7.0 format, which adds the entries-added and entries-read counters.
    Counted,
    /// The Redis 7.2 format, which adds the time of each consumer's last delivery.
    Active,
    /// The Redis 8.6 format, which adds the records of idempotent producers.
    Idempotent,
    /// The Redis 8.8 format, which adds the pending entries that `XNACK` has released.
    Released,
}

/// Decodes a stream and returns its last part, or `None` if it is malformed.
pub(crate) fn read_stream(
    decoder: &mut ValueDecoder<'_, '_>,
    layout: StreamLayout,
) -> Option<DumpedStream> {
    let mut reader = StreamDecoder {
        decoder,
        layout,
        part: DumpedStream::default(),
        group_cost: 0,
        entries: 0,
        first: EntryId::MIN,
        is_split: false,
    };
    for _ in 0..reader.decoder.input.length()? {
        let first = id_from_bytes(reader.decoder.input.string(16)?.try_into().ok()?);
        if let Some(block) = reader.decoder.read_container()? {
            reader.read_block(first, &block)?;
        }
    }
    reader.read_metadata()?;
    for _ in 0..reader.decoder.input.length()? {
        reader.read_group()?;
    }
    if layout >= StreamLayout::Idempotent {
        reader.read_producers()?;
    }
    Some(reader.part)
}

struct StreamDecoder<'s, 'd, 'a> {
    decoder: &'s mut ValueDecoder<'d, 'a>,
    layout: StreamLayout,
    /// The part that is being decoded. Until the metadata is read, its last id is that of the
    /// latest entry.
    part: DumpedStream,
    /// The size of the part's groups and records in bytes.
    group_cost: usize,
    /// The number of entries in all parts, and the id of the first.
    entries: u64,
    first: EntryId,
    /// Whether the current group began in an earlier part.
    is_split: bool,
}

impl StreamDecoder<'_, '_, '_> {
    /// Reads the entries of a block, and omits the deleted ones.
    fn read_block(&mut self, first: EntryId, block: &[u8]) -> Option<()> {
        let mut block = ListpackEntries::new(block)?;
        let (live, deleted) = (block.integer()?, block.integer()?);
        let shared = read_number(&mut block)?;
        // The shared field names are reread for each entry that omits them.
        let names = block.clone();
        for _ in 0..shared {
            block.entry()?;
        }
        if block.integer()? != 0 {
            return None;
        }
        let (mut entries, mut gone) = (0, 0);
        while !block.ended()? {
            self.make_room();
            let flags = block.integer()?;
            let id = EntryId {
                ms: first.ms.wrapping_add(block.integer()? as u64),
                seq: first.seq.wrapping_add(block.integer()? as u64),
            };
            if flags & !(DELETED | SAME_FIELDS) != 0 || id < first {
                return None;
            }
            let same = flags & SAME_FIELDS != 0;
            let pairs = if same { shared } else { read_number(&mut block)? };
            let mut names = names.clone();
            for _ in 0..pairs {
                let field = if same { names.entry()? } else { block.entry()? };
                let value = block.entry()?;
                if flags & DELETED == 0 && self.decoder.unsupported.is_none() {
                    self.decoder.push_entry(field, &mut self.part.fields)?;
                    self.decoder.push_entry(value, &mut self.part.fields)?;
                }
            }
            if block.integer()? != element_count(pairs, same) {
                return None;
            }
            if flags & DELETED != 0 {
                gone += 1;
                continue;
            }
            if id <= self.part.last || pairs == 0 {
                return None;
            }
            if self.entries == 0 {
                self.first = id;
            }
            self.part.entries.push((id, self.part.fields.len() as u32));
            self.entries += 1;
            (self.part.last, self.part.added) = (id, self.entries);
            entries += 1;
        }
        (live == entries && deleted == gone).then_some(())
    }

    fn read_metadata(&mut self) -> Option<()> {
        let (input, part) = (&mut *self.decoder.input, &mut self.part);
        // Redis 7.0 loads a stream whose length counter is wrong, and such files exist. The entries
        // themselves decide the length here.
        let (_length, latest) = (input.length()?, part.last);
        part.last = read_id(input)?;
        if self.layout >= StreamLayout::Counted {
            // Skip the id of the first entry, which can be derived from the entries.
            read_id(input)?;
            // `max_deleted` may exceed `last`: XSETID can lower the last id after an XDEL.
            part.max_deleted = read_id(input)?;
            part.added = input.length()?;
        }
        let (added, is_ordered) = (part.added, latest <= part.last);
        self.check_counter("entries-added", added);
        (added >= self.entries && is_ordered).then_some(())
    }

    /// Marks the stream as unsupported if a counter has overflowed, which Redis allows.
    fn check_counter(&mut self, name: &str, count: u64) {
        if i64::try_from(count).is_err() {
            self.decoder.reject(|| format!("a stream whose {name} counter is 2^63 or more"));
        }
    }

    fn read_group(&mut self) -> Option<()> {
        self.make_room();
        let name = self.read_name()?;
        let last = read_id(self.decoder.input)?;
        let read = match self.layout {
            StreamLayout::First => self.entries_up_to(last),
            _ => Some(self.decoder.input.length()?).filter(|read| *read != UNKNOWN),
        };
        self.check_counter("entries-read", read.unwrap_or(0));
        self.part.groups.push(DumpedGroup { name, last, read, ..DumpedGroup::default() });
        self.is_split = false;
        let (pending, mut before) = (self.decoder.input.length()?, None);
        for _ in 0..pending {
            let input = &mut *self.decoder.input;
            let id = id_from_bytes(input.array()?);
            let (delivered, deliveries) = (read_time(input)?, input.length()?);
            if before.replace(id) >= Some(id) {
                return None;
            }
            self.make_room();
            self.push_pending(DumpedPending {
                id,
                consumer: UNOWNED,
                rank: 0,
                delivered,
                deliveries,
            })?;
        }
        if self.is_split {
            // A part must not contain both appearances of a pending entry.
            self.emit_part();
        }
        let mut accounted = 0u64;
        for _ in 0..self.decoder.input.length()? {
            accounted += self.read_consumer()?;
        }
        if self.layout >= StreamLayout::Released {
            let released = self.decoder.input.length()?;
            for rank in 1..=released {
                self.read_owned(|_| Some(UNOWNED), rank)?;
            }
            accounted += released;
        }
        (accounted == pending).then_some(())
    }

    /// Reads a consumer, and returns the number of its pending entries.
    fn read_consumer(&mut self) -> Option<u64> {
        self.make_room();
        let name = self.read_name()?;
        let input = &mut *self.decoder.input;
        let seen = read_time(input)?;
        let active = match self.layout >= StreamLayout::Active {
            true => u64::try_from(i64::from_le_bytes(input.array()?)).ok(),
            false => Some(seen),
        };
        let owned = input.length()?;
        self.part.groups.last_mut()?.consumers.push(DumpedConsumer { name, seen, active });
        for _ in 0..owned {
            self.read_owned(|group| u32::try_from(group.consumers.len() - 1).ok(), 0)?;
        }
        Some(owned)
    }

    /// Reads the id of a pending entry, and sets its consumer and its rank.
    fn read_owned(&mut self, consumer: fn(&DumpedGroup) -> Option<u32>, rank: u64) -> Option<()> {
        let id = id_from_bytes(self.decoder.input.array()?);
        self.make_room();
        let group = self.part.groups.last_mut()?;
        let consumer = consumer(group)?;
        if self.is_split {
            return self.push_pending(DumpedPending { id, consumer, rank, ..Default::default() });
        }
        let at = group.pending.binary_search_by_key(&id, |pending| pending.id).ok()?;
        let pending = &mut group.pending[at];
        let was_unowned = (pending.consumer, pending.rank) == (UNOWNED, 0);
        (pending.consumer, pending.rank) = (consumer, rank);
        was_unowned.then_some(())
    }

    /// Reads the settings and records with which a stream detects a repeated `XADD IDMP`.
    fn read_producers(&mut self) -> Option<()> {
        let input = &mut *self.decoder.input;
        self.part.summary.retention = Retention::new(input.length()?, input.length()?)?;
        for _ in 0..input.length()? {
            let producer = self.read_name()?;
            for _ in 0..self.decoder.input.length()? {
                self.make_room();
                self.group_cost += producer.len();
                let (message, id) = (self.read_name()?, read_id(self.decoder.input)?);
                self.part.records.push((producer.clone(), message, id));
            }
        }
        self.part.summary.added = self.decoder.input.length()?.min(COUNTER_MAX);
        self.part.summary.duplicates = self.decoder.input.length()?.min(COUNTER_MAX);
        Some(())
    }

    /// Reads the name of a group, consumer, producer or message, and adds its row to the size of the part.
    fn read_name(&mut self) -> Option<Vec<u8>> {
        let (head, mut name) = (self.decoder.input.string_head()?, Vec::new());
        if head.len() > NAME_BYTES_MAX {
            self.decoder.reject(|| {
                format!(
                    "a stream with a group, consumer or producer name or an idempotent ID of more \
                     than {NAME_BYTES_MAX} bytes"
                )
            });
            self.decoder.input.skip_body(head)?;
        } else {
            self.decoder.input.append_body(head, &mut name)?;
        }
        self.group_cost += ROW_COST + name.len();
        Some(name)
    }

    fn push_pending(&mut self, pending: DumpedPending) -> Option<()> {
        self.group_cost += ROW_COST;
        self.part.groups.last_mut().map(|group| group.pending.push(pending))
    }

    /// Emits the part if it is full.
    fn make_room(&mut self) {
        if self.part.fields.cost() + self.group_cost >= self.decoder.limits.part {
            self.emit_part();
        }
    }

    /// Emits the part. The next part repeats the metadata, the current group and its current
    /// consumer.
    fn emit_part(&mut self) {
        let DumpedStream { last, max_deleted, added, summary, .. } = self.part;
        let current = self.part.groups.last().map(|group| DumpedGroup {
            name: group.name.clone(),
            pending: Vec::new(),
            consumers: group.consumers.last().cloned().into_iter().collect(),
            ..*group
        });
        let groups = current.into_iter().collect();
        let next =
            DumpedStream { last, max_deleted, added, groups, summary, ..DumpedStream::default() };
        let part = std::mem::replace(&mut self.part, next);
        self.decoder.emit(Dumped::Stream(Box::new(part)));
        (self.group_cost, self.is_split) = (0, true);
    }

    /// Returns the number of entries added up to and including `id`, assuming that none was
    /// deleted. This supplies a group's entries-read counter, which Redis 5 payloads lack. As in
    /// Redis, returns `None` if the count would require a scan or `id` is beyond the last id.
    fn entries_up_to(&self, id: EntryId) -> Option<u64> {
        match id {
            _ if self.entries == 0 => Some(0),
            id if id == self.part.last => Some(self.entries),
            id if id > self.part.last => None,
            id if id < self.first => Some(0),
            id if id == self.first => Some(1),
            _ => None,
        }
    }
}

fn id_from_bytes(bytes: [u8; 16]) -> EntryId {
    let id = u128::from_be_bytes(bytes);
    EntryId { ms: (id >> 64) as u64, seq: id as u64 }
}

fn read_id(input: &mut PayloadReader<'_>) -> Option<EntryId> {
    Some(EntryId { ms: input.length()?, seq: input.length()? })
}

/// Reads a Unix time in milliseconds. Redis lets clients set a time before 1970, which is read as
/// 0.
fn read_time(input: &mut PayloadReader<'_>) -> Option<u64> {
    Some(u64::try_from(i64::from_le_bytes(input.array()?)).unwrap_or(0))
}

fn read_number(block: &mut ListpackEntries<'_>) -> Option<usize> {
    usize::try_from(block.integer()?).ok().filter(|number| *number <= u32::MAX as usize)
}
