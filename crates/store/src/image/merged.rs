//! Merges, in memory, the backup images of the replicas of one eventually consistent partition.
//!
//! Each write has a unique id, its *dot*. A restore writes values under new dots, and an export
//! drops the dots. Neither could later detect that one replica's value was replaced or deleted on
//! another replica. The images are therefore merged first, using their dots and *watermarks*
//! (version vectors of the writes that each replica has seen).

use crate::eventual::context::Context;
use crate::eventual::record::Record;
use crate::pages::PagedItem;
use crate::value::{Encoding, Value};
use quorate_base::ids::TableIndex;
use std::collections::BTreeMap;

type Records = BTreeMap<(TableIndex, Vec<u8>), (Encoding, Record)>;

/// The keys of one partition, merged across its replicas.
#[derive(Debug, Default)]
pub struct MergedReplicas {
    records: Records,
    /// The join of the watermarks of the images merged so far. A write that it covers but `records`
    /// lacks was replaced or deleted, so a later image must not bring it back.
    watermark: Context,
    /// The records of the image that is being read.
    incoming: Records,
    /// The total number of items read from the images.
    items: u64,
}

impl MergedReplicas {
    /// Adds an item of the image that is being read. Returns `false` if it is not a valid record.
    #[must_use]
    pub fn add(&mut self, item: PagedItem<'_>) -> bool {
        let Value::Encoded(encoding, content) = item.value else { return false };
        let Some(record) = Record::read_from(content) else { return false };
        self.incoming.insert((item.table, item.key.to_vec()), (encoding, record));
        self.items += 1;
        true
    }

    /// Merges the items added since the last call, which form an image with this watermark.
    pub fn end_image(&mut self, watermark: &Context) {
        let records = std::mem::take(&mut self.incoming);
        self.merge(records, watermark);
    }

    fn merge(&mut self, mut records: Records, watermark: &Context) {
        for (key, (encoding, _)) in &records {
            self.records.entry(key.clone()).or_insert_with(|| (*encoding, Record::default()));
        }
        for (key, (_, ours)) in &mut self.records {
            let mut theirs = records.remove(key).map(|(_, record)| record).unwrap_or_default();
            ours.cover(theirs.seen(), &self.watermark);
            theirs.cover(ours.seen(), watermark);
            ours.merge(&theirs);
        }
        self.watermark.join(watermark);
    }

    /// Visits the keys that have values, in the same order on every run.
    pub fn for_each(&self, mut visit: impl FnMut(PagedItem<'_>)) {
        for ((table, key), (encoding, record)) in self.with_values() {
            let bytes = record.to_bytes();
            let value = Value::Encoded(*encoding, &bytes);
            visit(PagedItem { table: *table, key, value, expires: None, last_access: 0 });
        }
    }

    /// Returns the number of items read that need no write, because they were duplicates or
    /// deleted. The restore counts them as done, so that its progress matches the manifest's key
    /// count.
    pub fn redundant(&self) -> u64 {
        self.items - self.with_values().count() as u64
    }

    fn with_values(&self) -> impl Iterator<Item = (&(TableIndex, Vec<u8>), &(Encoding, Record))> {
        self.records.iter().filter(|(_, (_, record))| !record.siblings().is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::eventual::context::Dot;
    use quorate_base::ids::{Millis, NodeId, ReplicaId};

    #[test]
    fn collected_tombstone_deletes_value_of_stale_replica() {
        let writer = ReplicaId::new(NodeId(1), 1);
        let written_at = |timestamp: u64| {
            let mut record = Record::default();
            record.replace(&Context::default(), Some((vec![1], None)), (writer, Millis(timestamp)));
            ((TableIndex::default(), vec![timestamp as u8]), (Encoding::Siblings, record))
        };
        let mut watermark = Context::default();
        watermark.add(Dot::before(writer, Millis(15)));
        let stale = (Records::from([written_at(10), written_at(20)]), Context::default());
        let current = (Records::new(), watermark);
        for images in [[&stale, &current], [&current, &stale]] {
            let mut merged = MergedReplicas::default();
            images.iter().for_each(|(records, watermark)| merged.merge(records.clone(), watermark));
            let values = merged.records.values().map(|(_, record)| record.siblings().len());
            assert_eq!(values.collect::<Vec<_>>(), [0, 1]);
        }
    }
}
