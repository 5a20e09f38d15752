use super::*;
use crate::tables::{Access, Expires, KeyHasher, TrackedTables};
use quorate_base::ids::Millis;

/// A cache of `capacity` keys in three partitions.
struct Cache {
    pool: Pool,
    selector: VictimSelector,
    capacity: usize,
    now: Millis,
}

struct Pool([Tables; 3]);

impl PartitionPool for Pool {
    fn tables(&self, id: PartitionId) -> Option<&Tables> {
        self.0.get(id.index())
    }

    fn after(&self, id: PartitionId) -> PartitionId {
        PartitionId((id.0 + 1) % 3)
    }
}

const NOW: Millis = Millis(1);

impl Cache {
    fn new(policy: &str, capacity: usize) -> Cache {
        let (table, hasher) = (TableIndex::default(), KeyHasher::unseeded());
        let mut tracked = TrackedTables::default();
        tracked.all.insert(table);
        if policy.ends_with("lrm") {
            tracked.ignoring_reads.insert(table);
        }
        let pool = Pool(std::array::from_fn(|_| {
            let mut tables = Tables::new(hasher);
            tables.accesses.track(tracked);
            tables
        }));
        let selector = VictimSelector::new(table, EvictionPolicy::named(policy).unwrap());
        Cache { pool, selector, capacity, now: NOW }
    }

    fn len(&self) -> usize {
        self.pool.0.iter().map(|tables| tables.keyspace.len(TableIndex::default())).sum()
    }

    fn contains(&self, key: u32) -> bool {
        self.pool.0[key as usize % 3].has_key(TableIndex::default(), &key.to_le_bytes(), NOW)
    }

    /// Reads the key, and writes it after a miss. Returns whether the read was a hit.
    fn access(&mut self, key: u32, expires: Expires) -> bool {
        let (table, name, id) = (TableIndex::default(), key.to_le_bytes(), (key % 3) as u16);
        let tables = &mut self.pool.0[usize::from(id)];
        let hash = tables.hasher().hash(&name);
        tables.begin(self.now, Access::Read);
        if tables.get(table, hash, &name).is_some() {
            return true;
        }
        tables.begin(self.now, Access::Write);
        tables.put(table, hash, &name, b"value", expires);
        tables
            .accesses
            .take_inserted()
            .for_each(|(_, hash)| self.selector.on_insert(PartitionId(id.into()), hash));
        self.selector.set_keys(self.len(), self.len());
        while self.len() > self.capacity {
            if let Some((id, item)) = self.selector.step(&self.pool) {
                let victim = item.key().to_vec();
                self.pool.0[id.index()].evict(table, &victim, false, self.now);
            }
        }
        self.selector.trim();
        false
    }

    fn hits(&mut self, keys: impl Iterator<Item = u32>) -> usize {
        keys.filter(|key| self.access(*key, Expires::Never)).count()
    }
}

#[test]
fn scan_does_not_displace_keys_that_were_hit() {
    let mut cache = Cache::new("allkeys-lru", 1_000);
    cache.hits(10_000..11_000);
    (0..3).for_each(|_| _ = cache.hits(0..500));
    cache.hits(20_000..40_000);
    let retained = cache.hits(0..500);
    assert!(retained >= 475, "{retained} of 500 keys are left");
}

#[test]
fn new_working_set_displaces_the_old_one() {
    let mut cache = Cache::new("allkeys-lfu", 1_000);
    (0..10).for_each(|_| _ = cache.hits(0..900));
    (0..12).for_each(|_| _ = cache.hits(1_000..1_900));
    let hits = cache.hits(1_000..1_900);
    assert!(hits >= 850, "{hits} of 900 keys are cached");
}

/// Each key is read once more after 50 to 400 insertions. The probation queue starts with 100 keys.
#[test]
fn probation_grows_when_recency_matters() {
    let mut cache = Cache::new("allkeys-lru", 1_000);
    let mut accesses: Vec<(u32, u32)> =
        (0..20_000).flat_map(|key| [(key, key), (key + 50 + key * 37 % 350, key)]).collect();
    accesses.sort_unstable();
    cache.hits(accesses[..36_000].iter().map(|(_, key)| *key));
    let hits = cache.hits(accesses[36_000..38_000].iter().map(|(_, key)| *key));
    assert!(hits >= 900, "{hits} of 1000 keys were found again");
}

#[test]
fn volatile_policies_spare_keys_without_an_expiry() {
    for policy in
        ["volatile-lru", "volatile-lfu", "volatile-random", "volatile-ttl", "volatile-lrm"]
    {
        let mut cache = Cache::new(policy, 200);
        cache.hits(0..150);
        (150..2_000).for_each(|key| _ = cache.access(key, Expires::At(Millis(9_000))));
        assert!((0..150).all(|key| cache.contains(key)), "{policy}");
    }
}

#[test]
fn ttl_policy_prefers_the_nearest_expiry() {
    let mut cache = Cache::new("volatile-ttl", 1_000);
    for key in 0..1_300 {
        cache.access(key, Expires::At(Millis(if key % 2 == 0 { 5_000 } else { 9_000 })));
    }
    let retained = (0..1_300).filter(|key| key % 2 == 1 && cache.contains(*key)).count();
    assert!(retained >= 640, "{retained} of the 650 keys with the later expiry are left");
}

#[test]
fn memory_is_bounded_without_evictions_and_returned_with_the_keys() {
    let mut cache = Cache::new("allkeys-lru", 5_000);
    cache.hits(0..5_000);
    assert!(cache.selector.bytes() < 4 * 5_000, "{}", cache.selector.bytes());
    cache.hits(5_000..6_000);
    assert!(cache.selector.bytes() < 10 * 5_000, "{}", cache.selector.bytes());
    cache.selector.set_keys(0, 0);
    cache.selector.trim();
    assert!(cache.selector.bytes() < 500, "{}", cache.selector.bytes());
}

#[test]
fn lrm_policy_evicts_old_writes_however_often_they_are_read() {
    let mut cache = Cache::new("allkeys-lrm", 1_000);
    cache.hits(0..600);
    cache.now = Millis(5_000);
    cache.hits(600..1_000);
    cache.now = Millis(9_000);
    cache.hits((0..600).chain(1_000..1_200));
    let left = (600..1_200).filter(|key| cache.contains(*key)).count();
    assert!(left >= 590, "{left} of the 600 newer keys are left");
}
