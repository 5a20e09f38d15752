//! Merges, in memory, the backup files of the replicas of one eventual partition.
//!
//! A restore writes values under new dots, so the cluster could not detect that one replica's value
//! was replaced or deleted on another replica. The files are therefore merged first, using their
//! dots and watermarks.

use super::image::ImageFile;
use quorate_base::ids::TableIndex;
use quorate_store::eventual::context::Context;
use quorate_store::eventual::record::Record;
use quorate_store::pages::PagedItem;
use quorate_store::value::{Encoding, Value};
use std::collections::BTreeMap;
use std::path::PathBuf;

type Records = BTreeMap<(TableIndex, Vec<u8>), (Encoding, Record)>;

/// The keys of one partition, merged across its replicas.
#[derive(Default)]
pub(super) struct MergedReplicas {
    records: Records,
    /// The join of the watermarks of the files merged so far. A write that it covers but `records`
    /// lacks was replaced or deleted, so a later file must not bring it back.
    watermark: Context,
    /// The total number of items read from the files.
    items: u64,
}

impl MergedReplicas {
    /// Reads and merges backup files, each given with its watermark.
    pub(super) fn read(images: &[(PathBuf, Context)]) -> Result<MergedReplicas, String> {
        let mut merged = MergedReplicas::default();
        for (path, watermark) in images {
            let (mut reader, mut records, mut is_valid) =
                (ImageFile::open(path)?, Records::new(), true);
            while reader.next(&mut |item| {
                merged.items += 1;
                match (item.value, Record::read_from(item.value.content())) {
                    (Value::Encoded(encoding, _), Some(record)) => {
                        records.insert((item.table, item.key.to_vec()), (encoding, record));
                    }
                    _ => is_valid = false,
                }
            })? {}
            if !is_valid {
                return Err(format!("{} is damaged: invalid record", path.display()));
            }
            merged.merge(records, watermark);
        }
        merged.records.retain(|_, (_, record)| !record.siblings().is_empty());
        Ok(merged)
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
    pub(super) fn for_each(&self, mut visit: impl FnMut(PagedItem<'_>)) {
        for ((table, key), (encoding, record)) in &self.records {
            let bytes = record.to_bytes();
            let value = Value::Encoded(*encoding, &bytes);
            visit(PagedItem { table: *table, key, value, expires: None, last_access: 0 });
        }
    }

    /// Returns the number of items read that need no write, because they were duplicates or
    /// deleted. The restore counts them as done, so that its progress matches the manifest's key
    /// count.
    pub(super) fn redundant(&self) -> u64 {
        self.items - self.records.len() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::ids::{Millis, NodeId, ReplicaId};
    use quorate_store::eventual::context::Dot;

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
