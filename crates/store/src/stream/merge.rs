//! Assembly of a stream from parts in the order of an RDB file: entries first, then each group's
//! pending entries, then their owners, and finally the records of producers.
//!
//! A part is itself a stream. A pending entry whose owner is not known yet has [`Owner::UNKNOWN`].

use super::{
    Delivery, EntryId, GroupMut, GroupRef, MessageRecord, Owner, PendingEntry, Producers, Stream,
};

impl Stream {
    /// Adds the entries, groups, consumers, pending entries and records of `part`. Entries that do
    /// not follow the last id are ignored. Merging a part again has no effect, even after later
    /// parts.
    pub fn merge(&mut self, part: &Stream) {
        let (log, other) = (&mut self.log, &part.log);
        for entry in other.range(EntryId::MIN, EntryId::MAX) {
            log.append(entry.id, entry.fields);
        }
        log.set_ids(
            log.last_id().max(other.last_id()),
            log.max_removed_id().max(other.max_removed_id()),
            log.added().max(other.added()),
        );
        for group in part.groups() {
            self.create_group(group.name(), group.state().last, group.state().read);
            self.edit_group(group.name(), |merged| merge_group(merged, group));
        }
        if let Some(producers) = part.producers() {
            merge_producers(self.producers_mut(), producers);
        }
    }
}

fn merge_group(merged: &mut GroupMut<'_>, part: GroupRef<'_>) {
    for consumer in part.consumers() {
        let (number, _) = merged.add_consumer(consumer.name(), consumer.seen());
        if let Some(active) = consumer.active() {
            merged.activate_consumer(number, active);
        }
    }
    for PendingEntry { id, mut delivery } in part.pending(EntryId::MIN) {
        // The two streams number their consumers independently.
        if let Owner::Consumer(_) = delivery.owner {
            let number = merged.consumer(part.owner_name(delivery.owner));
            delivery.owner = number.map_or(Owner::UNKNOWN, Owner::Consumer);
        }
        // One part supplies the time and the count, and another may supply the owner.
        let old = merged.delivery(id).unwrap_or(delivery);
        let (time, count) = (old.time.max(delivery.time), old.count.max(delivery.count));
        merged.deliver(id, Delivery { owner: old.owner.max(delivery.owner), time, count });
    }
}

fn merge_producers(merged: &mut Producers, part: &Producers) {
    if merged.summary.retention != part.summary.retention {
        merged.set_retention(part.summary.retention);
    }
    merged.summary.added = merged.summary.added.max(part.summary.added);
    merged.summary.duplicates = merged.summary.duplicates.max(part.summary.duplicates);
    for ((producer, message), id) in part.ids.iter() {
        merged.insert(MessageRecord { producer, message, id: *id });
    }
}
