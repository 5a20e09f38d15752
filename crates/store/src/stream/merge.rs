//! Assembly of a stream from parts in the order of an RDB file: entries first, then each group's
//! pending entries, then the consumers that own them.
//!
//! A part is itself a stream. A pending entry whose owner is not known yet belongs to a
//! *placeholder*: a consumer with an empty name, a last-seen time of 0 and no active time.

use super::{ConsumerRef, Delivery, EntryId, GroupMut, PendingEntry, Stream};
use quorate_base::ids::Millis;

impl Stream {
    /// Adds the entries, groups, consumers and pending entries of `part`. Entries that do not
    /// follow the last id are ignored. Merging a part again has no effect, even after later parts.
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
            self.edit_group(group.name(), |merged| {
                group.consumers().for_each(|consumer| merge_consumer(merged, consumer));
                let unnamed = merged.as_ref().consumer(b"");
                if unnamed.is_some_and(|one| is_placeholder(one) && one.pending_len() == 0) {
                    merged.remove_consumer(b"");
                }
            });
        }
    }
}

fn merge_consumer(group: &mut GroupMut<'_>, consumer: ConsumerRef<'_>) {
    let (number, _) = group.add_consumer(consumer.name(), consumer.seen());
    let is_owner = !is_placeholder(consumer);
    if is_owner {
        group.touch_consumer(number, consumer.seen());
    }
    if let Some(active) = consumer.active() {
        group.activate_consumer(number, active);
    }
    for PendingEntry { id, delivery } in consumer.pending(EntryId::MIN) {
        // One part supplies the time and the count, and another may supply the owner.
        let old = group.delivery(id).unwrap_or(Delivery { consumer: number, ..delivery });
        let consumer = if is_owner { number } else { old.consumer };
        let (time, count) = (old.time.max(delivery.time), old.count.max(delivery.count));
        group.deliver(id, Delivery { consumer, time, count });
    }
}

fn is_placeholder(consumer: ConsumerRef<'_>) -> bool {
    consumer.name().is_empty() && consumer.seen() == Millis(0) && consumer.active().is_none()
}
