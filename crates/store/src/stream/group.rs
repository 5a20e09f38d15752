//! Consumer groups: their read positions, consumers and pending (unacknowledged) entries.
//!
//! Groups and consumers have internal numbers that clients never see. Each pending entry is indexed
//! three times: by (group, id), by (consumer, id) and by (group, delivery time, id).
//!
//! `XNACK` *releases* a pending entry: it stays pending, but belongs to no consumer, and any
//! consumer may claim it at once. A released entry is indexed by (group, rank, id) instead of by
//! consumer and time. Ranks count the releases, so that an entry that fails again and again goes to
//! the back of the queue each time and cannot starve the others.

use super::{EntryId, EntryLog, idle, increment};
use crate::relocation::{Relocate, Walk, without_blocks};
use crate::shared_map::SharedMap;
use crate::shared_tree::Probe;
use quorate_base::ids::Millis;
use std::cmp::Ordering;
use std::sync::Arc;

/// A group or consumer name, shared between the maps.
pub(super) type Name = Arc<[u8]>;

impl Probe<Name> for &[u8] {
    fn order(&self, key: &Name) -> Ordering {
        (**self).cmp(key)
    }
}

impl Probe<(u64, Name)> for (u64, &[u8]) {
    fn order(&self, (number, name): &(u64, Name)) -> Ordering {
        self.0.cmp(number).then_with(|| self.1.cmp(name))
    }
}

/// The state of a consumer group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConsumerGroup {
    /// The group's internal number, unique within the stream.
    pub(super) number: u64,
    /// The id of the last delivered entry.
    pub last: EntryId,
    /// The entries-read counter: the number of entries ever added to the stream, up to and
    /// including `last`. `None` if unknown.
    pub read: Option<u64>,
    /// The number of pending entries.
    pub pending: usize,
    /// The number of pending entries that are released.
    pub released: usize,
    /// The number of consumers.
    pub consumers: usize,
}

/// A consumer's internal number, unique within its stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConsumerNumber(pub(super) u64);

/// The state of a consumer.
#[derive(Clone, Debug)]
pub(super) struct Consumer {
    pub(super) group: Name,
    pub(super) name: Name,
    pub(super) seen: Millis,
    pub(super) active: Option<Millis>,
    pub(super) pending: usize,
}

/// The holder of a pending entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Owner {
    /// The entry is released, with this rank. Lower ranks are claimed first.
    Released(u64),
    /// The entry was last delivered to this consumer.
    Consumer(ConsumerNumber),
}

impl Owner {
    /// The owner of an entry in a stream that is being [merged](super::Stream::merge), until a
    /// later part names one. It is less than any other owner.
    pub const UNKNOWN: Owner = Owner::Released(0);

    /// Returns the rank of a released entry.
    pub fn rank(self) -> Option<u64> {
        match self {
            Owner::Released(rank) => Some(rank),
            Owner::Consumer(_) => None,
        }
    }
}

/// The delivery details of a pending entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// The entry's holder.
    pub owner: Owner,
    /// The time of the most recent delivery, or 0 if the entry is released.
    pub time: Millis,
    /// The number of deliveries.
    pub count: u64,
}

impl Delivery {
    /// Returns the milliseconds since the delivery, or `None` if the entry is released.
    pub fn idle(&self, now: Millis) -> Option<u64> {
        self.owner.rank().is_none().then(|| idle(now, self.time))
    }

    /// Returns whether the entry is released, or was delivered at least `ms` milliseconds ago.
    pub fn is_idle_for(&self, ms: u64, now: Millis) -> bool {
        self.idle(now).is_none_or(|idle| idle >= ms)
    }
}

/// An entry that was delivered but not yet acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingEntry {
    /// The entry's id. The entry itself may have been deleted from the stream.
    pub id: EntryId,
    /// The delivery details.
    pub delivery: Delivery,
}

/// All consumer groups of a stream, with their consumers and pending entries.
#[derive(Clone, Default)]
pub(super) struct Groups {
    pub(super) groups: SharedMap<Name, ConsumerGroup>,
    pub(super) consumers: SharedMap<u64, Consumer>,
    pub(super) numbers: SharedMap<(u64, Name), u64>,
    pub(super) pending: SharedMap<(u64, EntryId), Delivery>,
    owned: SharedMap<(u64, EntryId), ()>,
    by_time: SharedMap<(u64, Millis, EntryId), ()>,
    /// The released entries by (group, rank, id), with the name of the group.
    pub(super) released: SharedMap<(u64, u64, EntryId), Name>,
    /// The internal number of the most recently created group, from which the next is assigned. It
    /// is not persisted: decoding renumbers the groups.
    last_group: u64,
    /// The total allocation size of the group and consumer names in bytes.
    names: usize,
}

/// Returns the allocation size of a name in bytes.
pub(super) fn name_bytes(name: &[u8]) -> usize {
    crate::memory::class(2 * size_of::<usize>() + name.len())
}

impl Groups {
    pub(super) fn len(&self) -> usize {
        self.groups.len()
    }

    pub(super) fn bytes(&self) -> usize {
        let maps = self.groups.bytes() + self.consumers.bytes() + self.numbers.bytes();
        let pending = self.pending.bytes() + self.owned.bytes() + self.by_time.bytes();
        size_of::<Groups>() + self.names + maps + pending + self.released.bytes()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = GroupRef<'_>> {
        self.groups.iter().map(|(name, group)| GroupRef { groups: self, name, group: *group })
    }

    pub(super) fn get(&self, name: &[u8]) -> Option<GroupRef<'_>> {
        let (name, group) = self.groups.row(&name)?;
        Some(GroupRef { groups: self, name, group: *group })
    }

    pub(super) fn create(&mut self, name: &[u8], last: EntryId, read: Option<u64>) -> bool {
        if self.groups.get(&name).is_some() {
            return false;
        }
        self.last_group += 1;
        let number = self.last_group;
        let group = ConsumerGroup { number, last, read, pending: 0, released: 0, consumers: 0 };
        self.names += name_bytes(name);
        self.groups.insert(name.into(), group);
        true
    }

    /// Returns a number that no consumer has. A decoded stream may already use `u64::MAX`.
    fn unused_consumer_number(&self) -> u64 {
        let last = self.consumers.last().map_or(0, |(number, _)| *number);
        let first_gap = || (1..last).find(|number| self.consumers.get(number).is_none());
        last.checked_add(1).or_else(first_gap).unwrap_or(0)
    }

    pub(super) fn destroy(&mut self, name: &[u8]) -> bool {
        let Some(group) = self.groups.remove(&name) else { return false };
        self.names -= name_bytes(name);
        let of_group = (group.number, &b""[..]);
        while let Some(((_, name), consumer)) =
            self.numbers.from(&of_group).next().filter(|((number, _), _)| *number == group.number)
        {
            let (name, consumer) = (name.clone(), *consumer);
            self.names -= name_bytes(&name);
            self.numbers.remove(&(group.number, name));
            self.consumers.remove(&consumer);
            self.owned.remove_run(&(consumer, EntryId::MIN), |(number, _)| *number == consumer);
        }
        let first = (group.number, EntryId::MIN);
        self.pending.remove_run(&first, |(number, _)| *number == group.number);
        let oldest = (group.number, Millis(0), EntryId::MIN);
        self.by_time.remove_run(&oldest, |(number, ..)| *number == group.number);
        let lowest = (group.number, 0, EntryId::MIN);
        self.released.remove_run(&lowest, |(number, ..)| *number == group.number);
        true
    }

    pub(super) fn edit<R>(
        &mut self,
        log: &EntryLog,
        name: &[u8],
        edit: impl FnOnce(&mut GroupMut<'_>) -> R,
    ) -> Option<R> {
        let (name, before) = self.groups.row(&name)?;
        let (name, before) = (name.clone(), *before);
        let mut group = GroupMut { log, groups: self, name, group: before };
        let result = edit(&mut group);
        let GroupMut { name, group, .. } = group;
        if group != before {
            self.groups.edit(&name, |retained| *retained = group);
        }
        Some(result)
    }

    pub(super) fn add_consumer(&mut self, group: u64, number: u64, consumer: Consumer) {
        self.names += name_bytes(&consumer.name);
        self.numbers.insert((group, consumer.name.clone()), number);
        self.consumers.insert(number, consumer);
    }

    /// Records a delivery in the pending indexes and in the counters of the group called `name`,
    /// and takes the entry from any previous owner.
    pub(super) fn record_delivery(
        &mut self,
        name: &Name,
        group: &mut ConsumerGroup,
        id: EntryId,
        delivery: Delivery,
    ) {
        let old = self.pending.insert((group.number, id), delivery);
        let keeps_owner = old.is_some_and(|old| old.owner == delivery.owner);
        match old {
            Some(old) => self.unindex(group, id, old, keeps_owner),
            None => group.pending += 1,
        }
        match delivery.owner {
            Owner::Released(rank) => {
                self.released.insert((group.number, rank, id), name.clone());
                group.released += 1;
            }
            Owner::Consumer(ConsumerNumber(consumer)) => {
                self.by_time.insert((group.number, delivery.time, id), ());
                if !keeps_owner {
                    self.owned.insert((consumer, id), ());
                    self.consumers.edit(&consumer, |consumer| consumer.pending += 1);
                }
            }
        }
    }

    /// Removes a delivery from the secondary indexes. A redelivery to the same consumer sets
    /// `keeps_owner`, which saves two updates of that consumer's index.
    fn unindex(
        &mut self,
        group: &mut ConsumerGroup,
        id: EntryId,
        old: Delivery,
        keeps_owner: bool,
    ) {
        match old.owner {
            Owner::Released(rank) => {
                self.released.remove(&(group.number, rank, id));
                group.released -= 1;
            }
            Owner::Consumer(ConsumerNumber(consumer)) => {
                self.by_time.remove(&(group.number, old.time, id));
                if !keeps_owner {
                    self.owned.remove(&(consumer, id));
                    self.consumers.edit(&consumer, |consumer| consumer.pending -= 1);
                }
            }
        }
    }

    pub(super) fn shrink(&mut self, blocks: &mut usize) -> bool {
        self.pending.shrink(blocks)
            || self.owned.shrink(blocks)
            || self.by_time.shrink(blocks)
            || self.released.shrink(blocks)
            || self.consumers.shrink(blocks)
            || self.numbers.shrink(blocks)
            || self.groups.shrink(blocks)
    }

    /// Asserts that the maps and counters are consistent.
    #[cfg(test)]
    pub(super) fn check(&self) {
        self.groups.check();
        self.consumers.check();
        self.numbers.check();
        self.pending.check();
        self.owned.check();
        assert_eq!(self.numbers.len(), self.consumers.len());
        assert_eq!(self.owned.len() + self.released.len(), self.pending.len());
        assert_eq!(self.by_time.len(), self.owned.len());
        for ((group, id), delivery) in self.pending.iter() {
            match delivery.owner.rank() {
                Some(rank) => assert!(self.released.get(&(*group, rank, *id)).is_some()),
                None => assert!(self.by_time.get(&(*group, delivery.time, *id)).is_some()),
            }
        }
        let names = self.groups.iter().map(|(name, _)| name);
        let names = names.chain(self.consumers.iter().map(|(_, consumer)| &consumer.name));
        assert_eq!(self.names, names.map(|name| name_bytes(name)).sum::<usize>());
        for group in self.iter() {
            assert_eq!(group.state().pending, group.pending(EntryId::MIN).count());
            assert_eq!(group.state().released, group.released().count());
            assert_eq!(group.state().consumers, group.consumers().count());
            for consumer in group.consumers() {
                let pending: Vec<_> = consumer.pending(EntryId::MIN).collect();
                assert_eq!(consumer.pending_len(), pending.len());
                let owner = Owner::Consumer(consumer.number());
                assert!(pending.iter().all(|entry| entry.delivery.owner == owner));
            }
        }
    }
}

/// A read-only view of a consumer group.
#[derive(Clone, Copy)]
pub struct GroupRef<'a> {
    groups: &'a Groups,
    name: &'a [u8],
    group: ConsumerGroup,
}

impl<'a> GroupRef<'a> {
    /// Returns the group's name.
    pub fn name(&self) -> &'a [u8] {
        self.name
    }

    /// Returns the group's read position and counters.
    pub fn state(&self) -> &ConsumerGroup {
        &self.group
    }

    /// Returns the group's consumers, ordered by name.
    pub fn consumers(&self) -> impl Iterator<Item = ConsumerRef<'a>> + use<'a> {
        let GroupRef { groups, group, .. } = *self;
        let numbers = groups.numbers.from(&(group.number, &b""[..]));
        numbers
            .take_while(move |((number, _), _)| *number == group.number)
            .filter_map(move |(_, consumer)| ConsumerRef::new(groups, group, *consumer))
    }

    /// Returns the consumer called `name`.
    pub fn consumer(&self, name: &[u8]) -> Option<ConsumerRef<'a>> {
        let number = *self.groups.numbers.get(&(self.group.number, name))?;
        ConsumerRef::new(self.groups, self.group, number)
    }

    /// Returns the name of a pending entry's consumer. It is empty if the entry is released, which
    /// is how Redis reports it.
    pub fn owner_name(&self, owner: Owner) -> &'a [u8] {
        let Owner::Consumer(ConsumerNumber(number)) = owner else { return b"" };
        self.groups.consumers.get(&number).map_or(b"", |consumer| &consumer.name)
    }

    /// Returns the ids of the released entries, in the order of their release.
    pub fn released(&self) -> impl Iterator<Item = EntryId> + use<'a> {
        let number = self.group.number;
        let rows = self.groups.released.from(&(number, 0, EntryId::MIN));
        rows.take_while(move |((group, ..), _)| *group == number).map(|((.., id), _)| *id)
    }

    /// Returns the group's pending entries whose id is at least `from`.
    pub fn pending(&self, from: EntryId) -> impl Iterator<Item = PendingEntry> + use<'a> {
        let number = self.group.number;
        let rows = self.groups.pending.from(&(number, from));
        rows.take_while(move |((group, _), _)| *group == number)
            .map(|&((_, id), delivery)| PendingEntry { id, delivery })
    }

    /// Returns the delivery time and id of the pending entries that were last delivered at `from`
    /// or later, oldest first. Released entries are omitted.
    pub fn deliveries(&self, from: Millis) -> impl Iterator<Item = (Millis, EntryId)> + use<'a> {
        let number = self.group.number;
        let rows = self.groups.by_time.from(&(number, from, EntryId::MIN));
        rows.take_while(move |((group, ..), ())| *group == number)
            .map(|&((_, time, id), ())| (time, id))
    }

    /// Returns whether the group has yet to receive or to acknowledge the entry `id`.
    pub fn needs(&self, id: EntryId) -> bool {
        id > self.group.last || self.groups.pending.get(&(self.group.number, id)).is_some()
    }

    /// Returns the pending entry with the largest id.
    pub fn last_pending(&self) -> Option<PendingEntry> {
        self.groups
            .pending
            .before(&(self.group.number + 1, EntryId::MIN))
            .filter(|((group, _), _)| *group == self.group.number)
            .map(|&((_, id), delivery)| PendingEntry { id, delivery })
    }
}

/// A read-only view of a consumer.
#[derive(Clone, Copy)]
pub struct ConsumerRef<'a> {
    groups: &'a Groups,
    group: ConsumerGroup,
    number: u64,
    consumer: &'a Consumer,
}

impl<'a> ConsumerRef<'a> {
    fn new(groups: &'a Groups, group: ConsumerGroup, number: u64) -> Option<ConsumerRef<'a>> {
        let consumer = groups.consumers.get(&number)?;
        Some(ConsumerRef { groups, group, number, consumer })
    }

    /// Returns the consumer's name.
    pub fn name(&self) -> &'a [u8] {
        &self.consumer.name
    }

    /// Returns the consumer's internal number.
    pub fn number(&self) -> ConsumerNumber {
        ConsumerNumber(self.number)
    }

    /// Returns the time of the consumer's most recent request.
    pub fn seen(&self) -> Millis {
        self.consumer.seen
    }

    /// Returns the time at which the consumer last read or claimed an entry, if it ever did.
    pub fn active(&self) -> Option<Millis> {
        self.consumer.active
    }

    /// Returns the number of entries that the consumer has not acknowledged.
    pub fn pending_len(&self) -> usize {
        self.consumer.pending
    }

    /// Returns the consumer's pending entries whose id is at least `from`.
    pub fn pending(&self, from: EntryId) -> impl Iterator<Item = PendingEntry> + use<'a> {
        let ConsumerRef { groups, group, number, .. } = *self;
        let rows = groups.owned.from(&(number, from));
        rows.take_while(move |((consumer, _), _)| *consumer == number).filter_map(move |row| {
            let (_, id) = row.0;
            let delivery = *groups.pending.get(&(group.number, id))?;
            Some(PendingEntry { id, delivery })
        })
    }
}

/// A mutable view of a consumer group.
pub struct GroupMut<'a> {
    /// The stream's entries.
    pub log: &'a EntryLog,
    groups: &'a mut Groups,
    name: Name,
    group: ConsumerGroup,
}

impl GroupMut<'_> {
    /// Returns a read-only view of the group.
    pub fn as_ref(&self) -> GroupRef<'_> {
        GroupRef { groups: self.groups, name: &self.name, group: self.group }
    }

    /// Sets the last delivered id and the entries-read counter.
    pub fn set_last(&mut self, last: EntryId, read: Option<u64>) {
        self.group.last = last;
        self.group.read = read;
    }

    /// Advances the last delivered id to `id` and updates the entries-read counter. Does nothing
    /// unless `id` is greater than the last delivered id. Callers must pass consecutive stream
    /// entries, without skipping any.
    pub fn advance(&mut self, id: EntryId) {
        if id <= self.group.last {
            return;
        }
        // The counter stays valid unless entries after the last delivered one were trimmed or
        // deleted.
        let last = self.group.last;
        let is_contiguous =
            !self.log.has_gap_from(last) && self.log.first().is_some_and(|first| first.id <= last);
        self.group.read = match self.group.read {
            Some(read) if is_contiguous => Some(increment(read)),
            _ => self.log.count_up_to(id),
        };
        self.group.last = id;
    }

    /// Returns the number of the consumer called `name`.
    pub fn consumer(&self, name: &[u8]) -> Option<ConsumerNumber> {
        self.groups.numbers.get(&(self.group.number, name)).copied().map(ConsumerNumber)
    }

    /// Adds a consumer if it does not exist. Returns its number and whether it is new.
    pub fn add_consumer(&mut self, name: &[u8], now: Millis) -> (ConsumerNumber, bool) {
        if let Some(number) = self.consumer(name) {
            return (number, false);
        }
        let number = self.groups.unused_consumer_number();
        let (group, name) = (self.name.clone(), name.into());
        let consumer = Consumer { group, name, seen: now, active: None, pending: 0 };
        self.groups.add_consumer(self.group.number, number, consumer);
        self.group.consumers += 1;
        (ConsumerNumber(number), true)
    }

    /// Sets a consumer's seen time to `now`.
    pub fn touch_consumer(&mut self, ConsumerNumber(number): ConsumerNumber, now: Millis) {
        if self.groups.consumers.get(&number).is_some_and(|consumer| consumer.seen != now) {
            self.groups.consumers.edit(&number, |consumer| consumer.seen = now);
        }
    }

    /// Sets a consumer's active time to `now`.
    pub fn activate_consumer(&mut self, ConsumerNumber(number): ConsumerNumber, now: Millis) {
        self.groups.consumers.edit(&number, |consumer| consumer.active = Some(now));
    }

    /// Removes a consumer and its pending entries. Returns the number of pending entries removed,
    /// or `None` if there is no such consumer.
    pub fn remove_consumer(&mut self, name: &[u8]) -> Option<usize> {
        let ConsumerNumber(number) = self.consumer(name)?;
        let group = self.group.number;
        let Groups { pending, owned, by_time, .. } = self.groups;
        for ((_, id), ()) in owned.from(&(number, EntryId::MIN)).take_while(|r| r.0.0 == number) {
            if let Some(delivery) = pending.remove(&(group, *id)) {
                by_time.remove(&(group, delivery.time, *id));
            }
        }
        let removed = owned.remove_run(&(number, EntryId::MIN), |(owner, _)| *owner == number);
        self.groups.numbers.remove(&(group, name));
        self.groups.consumers.remove(&number);
        self.groups.names -= name_bytes(name);
        self.group.consumers -= 1;
        self.group.pending -= removed;
        Some(removed)
    }

    /// Returns the delivery details of the pending entry `id`.
    pub fn delivery(&self, id: EntryId) -> Option<Delivery> {
        self.groups.pending.get(&(self.group.number, id)).copied()
    }

    /// Adds an entry to the pending list, or replaces its delivery details.
    pub fn deliver(&mut self, id: EntryId, delivery: Delivery) {
        self.groups.record_delivery(&self.name, &mut self.group, id, delivery);
    }

    /// Makes an entry pending and released, behind all other released entries of the group.
    pub fn release(&mut self, id: EntryId, count: u64) {
        let number = self.group.number;
        let last = self.groups.released.before(&(number + 1, 0, EntryId::MIN));
        let rank = last.filter(|((group, ..), _)| *group == number).map_or(0, |row| row.0.1);
        let owner = Owner::Released(rank.saturating_add(1));
        self.deliver(id, Delivery { owner, time: Millis(0), count });
    }

    /// Removes an entry from the pending list. Returns whether it was pending.
    pub fn acknowledge(&mut self, id: EntryId) -> bool {
        let Some(delivery) = self.groups.pending.remove(&(self.group.number, id)) else {
            return false;
        };
        self.groups.unindex(&mut self.group, id, delivery, false);
        self.group.pending -= 1;
        true
    }
}

without_blocks!(ConsumerGroup, Consumer, Delivery);

impl Relocate for Groups {
    fn relocate(&mut self, walk: &mut Walk) {
        walk.parts(&mut [
            &mut self.groups,
            &mut self.consumers,
            &mut self.numbers,
            &mut self.pending,
            &mut self.owned,
            &mut self.by_time,
            &mut self.released,
        ]);
    }
}
