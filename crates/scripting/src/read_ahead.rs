//! Predicts which keys of a `SCAN` page a script will use, so that one round can fetch many.
//!
//! A script that clears a prefix uses every key of each page, in order. One that filters the names
//! itself may use only a few, and fetching the others would count against its limit on keys. The
//! number of keys that are fetched together therefore starts at one, and doubles for as long as the
//! script reads on in order. A file system reads ahead in the same way.

use quorate_base::ids::{PartitionId, TableIndex};
use quorate_store::tables::KeyRef;
use std::collections::BTreeMap;

/// The maximum number of keys that one miss fetches.
const WINDOW_MAX: usize = 1024;

/// The keys of the last page, and the script's progress through them.
#[derive(Clone, Debug, Default)]
pub(super) struct ReadAhead {
    page: Vec<ListedKey>,
    /// The position of each key in `page`, by its hash. A collision only causes a wrong prediction.
    positions: BTreeMap<u64, usize>,
    /// The position of the next miss, if the script continues in order.
    next: usize,
    /// The number of keys that the last miss fetched.
    window: usize,
}

#[derive(Clone, Debug)]
struct ListedKey {
    partition: PartitionId,
    table: TableIndex,
    hash: u64,
    name: Vec<u8>,
}

impl ReadAhead {
    /// Begins the next page. The window stays open if the script has used up the last one.
    pub(super) fn list(&mut self, keys: &mut dyn Iterator<Item = (PartitionId, KeyRef<'_>)>) {
        if self.next < self.page.len() {
            self.window = 0;
        }
        let listed = keys.map(|(partition, KeyRef { table, hash, name })| ListedKey {
            partition,
            table,
            hash,
            name: name.to_vec(),
        });
        (self.page, self.next) = (listed.collect(), 0);
        self.positions = self.page.iter().enumerate().map(|(at, key)| (key.hash, at)).collect();
    }

    /// Records that `key` must be fetched, and returns the other keys to fetch with it.
    pub(super) fn after_miss<'a>(
        &'a mut self,
        key: KeyRef<'_>,
    ) -> impl Iterator<Item = (PartitionId, KeyRef<'a>)> + use<'a> {
        let mut following = 0..0;
        if let Some(&at) = self.positions.get(&key.hash) {
            self.window = if at == self.next { (2 * self.window).clamp(1, WINDOW_MAX) } else { 1 };
            self.next = self.page.len().min(at + self.window);
            following = at + 1..self.next;
        }
        self.page[following].iter().map(|key| {
            (key.partition, KeyRef { table: key.table, hash: key.hash, name: &key.name })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// Scans 100 pages of 100 keys, and uses those that `uses` selects. Returns the number of rounds,
    /// and the number of keys fetched.
    fn scan(uses: impl Fn(u64) -> bool) -> (usize, usize) {
        let key = |hash| KeyRef { table: TableIndex::default(), hash, name: b"" };
        let (mut read_ahead, mut fetched, mut rounds) = (ReadAhead::default(), BTreeSet::new(), 0);
        for first in (0..10_000).step_by(100) {
            read_ahead.list(&mut (first..first + 100).map(|hash| (PartitionId(0), key(hash))));
            for hash in (first..first + 100).filter(|hash| uses(*hash)) {
                if fetched.insert(hash) {
                    fetched.extend(read_ahead.after_miss(key(hash)).map(|(_, key)| key.hash));
                    rounds += 1;
                }
            }
        }
        (rounds, fetched.len())
    }

    #[test]
    fn script_that_uses_every_key_soon_needs_one_round_for_each_page() {
        assert_eq!(scan(|_| true), (106, 10_000));
    }

    #[test]
    fn script_that_uses_few_keys_fetches_no_others() {
        assert_eq!(scan(|hash| hash % 30 == 0), (334, 334));
    }
}
