//! Tests for the hash table. Each key starts with its own hash, so that a test can choose the
//! hashes.

use super::segment::CELLS_MIN;
use super::*;
use crate::cursor::TAG_BITS;
use crate::key::with_slot;
use goldenscript::{ArgumentConsumer, Context};
use quorate_base::ids::Millis;
use quorate_base::slots::SlotRange;
use quorate_testkit::rng::SeededRng;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fmt::Write as _;
use std::str::FromStr;

/// Returns a key with the given hash.
fn key(hash: u64, serial: u32) -> Vec<u8> {
    [&hash.to_be_bytes()[..], &serial.to_be_bytes()].concat()
}

fn rehash(key: &[u8]) -> u64 {
    u64::from_be_bytes(key[..8].try_into().unwrap())
}

fn put(table: &mut Table, key: &[u8]) {
    if table.find(rehash(key), key).is_none() {
        let place = table.insert(rehash(key), Item::new(key, b"value", None), rehash);
        assert_eq!(table.at(place).key(), key);
    }
}

fn remove(table: &mut Table, key: &[u8]) -> bool {
    let found = table.find(rehash(key), key);
    found.map(|place| table.remove(place)).is_some()
}

impl Table {
    /// Asserts the table's invariants. Every key must start with its hash.
    fn check(&self) {
        let (mut items, mut cells, mut all) = (0, 0, [0; 3]);
        let parts = |totals: Totals| [totals.bytes, totals.volatile, totals.expiring_bytes];
        for (index, segment) in self.segments.iter().enumerate() {
            let mut own = [0; 3];
            items += segment.check(|tag, item| {
                let (hash, expires) = (rehash(item.key()), usize::from(item.expires().is_some()));
                assert_eq!((tag, index), (hash as u16, self.route(hash)));
                for (at, amount) in
                    [item.bytes(), expires, expires * item.bytes()].into_iter().enumerate()
                {
                    own[at] += amount;
                    all[at] += amount;
                }
            });
            assert_eq!(own, parts(self.totals[index]));
            cells += segment.capacity();
        }
        for directory in self.nested.iter().map(|one| &one.directory).chain([&self.slots]) {
            assert_eq!(directory.entries.len(), 1 << directory.depth);
            for run in directory.entries.chunk_by(u32::eq).filter(|run| run[0] < NESTED) {
                assert_eq!(
                    run.len(),
                    1 << (directory.depth - u32::from(self.segments[run[0] as usize].depth))
                );
            }
        }
        assert!(
            self.nested
                .iter()
                .all(|one| one.directory.entries.len() <= one.segments * DIRECTORY_SLACK)
        );
        assert_eq!((items, cells, all), (self.len, self.cells, parts(self.total)));
    }

    fn keys(&self, budget: usize) -> Vec<Vec<u8>> {
        let mut keys = Vec::new();
        let mut cursor = 0;
        loop {
            cursor = self.scan(cursor, budget, &mut |item| keys.push(item.key().to_vec()));
            if cursor == 0 {
                return keys;
            }
            assert!(cursor < 1 << CURSOR_BITS);
        }
    }
}

/// Returns a hash from distribution `kind`. Kind 0 is uniform, and the others are adversarial.
fn hash(kind: usize, random: u64) -> u64 {
    match kind {
        // Uniform hashes.
        0 => random,
        // Identical hashes.
        1 => 0xdead_beef_0bad_cafe,
        // Identical top bits: one segment that cannot be split.
        2 => 0xaaaa_aaaa_0000_0000 | random >> 32,
        // Identical tags: one home cell in each segment.
        3 => random | 0xffff,
        // Homes near the end of each segment, so that runs wrap around.
        4 => random << 32 | 0xffc0 | random >> 58 & 0x3f,
        // Only a few distinct hashes.
        5 => random & 0x8000_0000_0000_8001,
        // Three hash tags.
        6 => with_slot(random, [9, 10, 9_000][random as usize % 3]),
        _ => unreachable!(),
    }
}
const KINDS: usize = 7;

fn steps(many: usize) -> usize {
    if cfg!(miri) { many / 50 } else { many }
}

#[test]
fn table_matches_a_set_for_any_hash_distribution() {
    for kind in 0..KINDS {
        let mut rng = SeededRng::new(kind as u64);
        let mut table = Table::new();
        let mut model = BTreeSet::new();
        // Lookups of colliding keys are slow, so use fewer keys.
        let most = if matches!(kind, 1 | 3 | 5) { 1500 } else { 6000 };
        for step in 0..steps(most * 6) {
            // Grow the table in the first half, and shrink it in the second.
            let growing = step < steps(most * 6) / 2;
            let fresh = key(hash(kind, rng.u64()), rng.u32() % 4000);
            if rng.u32() % 10 < if growing { 8 } else { 1 } {
                put(&mut table, &fresh);
                model.insert(fresh);
            } else {
                // Remove the first key at or after a random key. Sometimes there is none.
                let old = model.range(fresh.clone()..).next().cloned().unwrap_or(fresh);
                assert_eq!(remove(&mut table, &old), model.remove(&old));
            }
            if step % 997 == 0 {
                table.check();
            }
        }
        table.check();
        assert_eq!(table.len(), model.len());
        for key in &model {
            assert!(table.find(rehash(key), key).is_some());
        }
        for budget in [1, 100, usize::MAX] {
            let keys = table.keys(budget);
            assert_eq!(keys.len(), model.len(), "an unchanged table yields no duplicates");
            assert_eq!(keys.into_iter().collect::<BTreeSet<_>>(), model);
        }
        for key in &model {
            assert!(remove(&mut table, key));
        }
        table.check();
        assert!(table.len() == 0);
        assert!(table.cells <= table.segments.len() * CELLS_MIN * 2);
    }
}

#[test]
fn scan_visits_every_item_present_throughout() {
    for seed in 0..steps(150).max(3) as u64 {
        let mut rng = SeededRng::new(seed);
        let kind = rng.below(KINDS);
        let slow = matches!(kind, 1 | 3 | 5);
        let bulk = steps(if slow { 300 } else { 3000 }).max(1) as u64;
        let mut table = Table::new();
        let fresh = |rng: &mut SeededRng| key(hash(kind, rng.u64()), rng.u32());
        // Vary the initial size, which determines the resizes that occur during the scan.
        let mut stay = BTreeSet::new();
        for _ in 0..rng.u64() % bulk + 1 {
            stay.insert(fresh(&mut rng));
        }
        stay.iter().for_each(|key| put(&mut table, key));
        let mut others: Vec<Vec<u8>> = Vec::new();
        let mut met = BTreeSet::new();
        let mut cursor = 0;
        loop {
            let budget = 1 << (rng.u32() % 11);
            cursor = table.scan(cursor, budget, &mut |item| {
                met.insert(item.key().to_vec());
            });
            if cursor == 0 {
                break;
            }
            match rng.u32() % 8 {
                0 => {
                    for _ in 0..rng.u64() % bulk {
                        let key = fresh(&mut rng);
                        if !stay.contains(&key) {
                            put(&mut table, &key);
                            others.push(key);
                        }
                    }
                }
                1 => {
                    for key in others.drain(..) {
                        remove(&mut table, &key);
                    }
                }
                2 => {
                    for _ in 0..others.len() / 2 {
                        let at = rng.below(others.len());
                        remove(&mut table, &others.swap_remove(at));
                    }
                }
                _ => {}
            }
        }
        table.check();
        let missed = stay.difference(&met).count();
        assert_eq!(missed, 0, "seed {seed}, hashes of kind {kind}: {missed} of {}", stay.len());
    }
}

#[test]
fn cursor_is_valid_on_a_replica_with_different_splits() {
    for seed in 0..steps(60).max(2) as u64 {
        let mut rng = SeededRng::new(seed);
        let many = steps(rng.below(8000) + 1);
        let keys: BTreeSet<_> = (0..many).map(|_| key(hash(0, rng.u64()), rng.u32())).collect();
        // Both tables hold the same keys, but one was larger in the past and has split more.
        let (mut lean, mut split) = (Table::new(), Table::new());
        let passing: Vec<_> =
            (0..steps(20_000)).map(|_| key(hash(0, rng.u64()), rng.u32())).collect();
        passing.iter().for_each(|key| put(&mut split, key));
        keys.iter().for_each(|key| put(&mut lean, key));
        keys.iter().rev().for_each(|key| put(&mut split, key));
        for key in &passing {
            remove(&mut split, key);
        }
        let replicas = [lean, split];

        let mut met = BTreeSet::new();
        let (mut cursor, mut leader, mut changes) = (0, 0, 0);
        loop {
            let budget = rng.u32() as usize % 300 + 1;
            cursor = replicas[leader].scan(cursor, budget, &mut |item| {
                met.insert(item.key().to_vec());
            });
            if cursor == 0 {
                break;
            }
            // Limit the leader changes, because each one can move the scan backwards.
            if changes < 20 && rng.u32().is_multiple_of(4) {
                (leader, changes) = (1 - leader, changes + 1);
            }
        }
        assert_eq!(met, keys, "seed {seed}");
    }
}

#[test]
fn scan_misses_nothing_while_partitions_split_and_merge() {
    for seed in 0..steps(100) {
        let mut rng = SeededRng::new(seed as u64);
        let keys: BTreeSet<_> = (0..rng.below(steps(9_000)))
            .map(|n| key(hash([0, 6][n % 2 * seed % 2], rng.u64()), 0))
            .collect();
        let mut partitions = vec![(SlotRange::ALL, Table::new())];
        keys.iter().for_each(|key| put(&mut partitions[0].1, key));
        let (mut met, mut next, mut changes) =
            (BTreeSet::new(), Some(TableCursor::default()), 0..20);
        while let Some(cursor) = next {
            let (slots, table) =
                partitions.iter().find(|(slots, _)| slots.contains(cursor.slot)).unwrap();
            let after = table.scan(cursor.encode(), rng.below(600), &mut |item| {
                _ = met.insert(item.key().to_vec())
            });
            next = TableCursor::decode(after).within(slots.last);
            if changes.next().is_some() {
                let cuts: BTreeSet<u16> =
                    (0..rng.below(3)).map(|_| rng.below(SLOTS.into()) as u16).collect();
                partitions = repartition(partitions, &SlotRange::ALL.cut(cuts));
                partitions.iter().for_each(|(_, table)| table.check());
            }
        }
        assert_eq!(met, keys, "seed {seed}");
    }
}

fn repartition(
    parents: Vec<(SlotRange, Table)>,
    children: &[SlotRange],
) -> Vec<(SlotRange, Table)> {
    let cuts: Vec<u16> =
        parents.iter().map(|(slots, _)| slots).chain(children).map(|slots| slots.first).collect();
    let mut blocks = parents
        .into_iter()
        .flat_map(|(_, table)| table.into_blocks(cuts.iter().copied(), rehash))
        .peekable();
    let child = |slots: &SlotRange| {
        (
            *slots,
            Table::from_blocks(std::iter::from_fn(|| {
                blocks.next_if(|block| block.slots.last <= slots.last)
            })),
        )
    };
    children.iter().map(child).collect()
}

#[test]
fn sweep_visits_each_item_once_and_mixes_hash_tags() {
    let (mut rng, mut table) = (SeededRng::new(1), Table::new());
    for slot in [7, 9_000] {
        (0..steps(20_000)).for_each(|_| put(&mut table, &key(with_slot(rng.u64(), slot), 0)));
    }
    for budget in [8, 1_024] {
        let (mut met, mut cursor) = (Vec::new(), None);
        while cursor != Some(0) {
            cursor = Some(
                table.sweep(cursor.unwrap_or(0), budget, &mut |item| met.push(rehash(item.key()))),
            );
        }
        assert_eq!([met.len(), BTreeSet::from_iter(&met).len()], [table.len; 2]);
        assert!(met.chunk_by(|a, b| slot_in(*a) == slot_in(*b)).all(|run| run.len() < 200));
    }
}

#[test]
fn copy_buffers_only_the_items_that_change() {
    let (mut table, mut rng) = (Table::new(), SeededRng::new(1));
    let keys: Vec<_> = (0..40_000).map(|serial| key(rng.range(0..u64::MAX), serial)).collect();
    let (old, new) = keys.split_at(10_000);
    old.iter().for_each(|key| put(&mut table, key));
    table.begin_copy(CopyPurpose::Snapshot, Default::default());
    new.iter().for_each(|key| put(&mut table, key));
    assert!(new.iter().all(|key| remove(&mut table, key)));
    assert_eq!(table.all_copied_ahead(), 0);
    remove(&mut table, &old[0]);
    let one = table.all_copied_ahead();
    assert!(one > 0 && old[1..5_000].iter().all(|key| remove(&mut table, key)));
    assert_eq!(table.all_copied_ahead(), 5_000 * one);
}

#[test]
fn arbitrary_cursors_are_accepted() {
    let mut rng = SeededRng::new(1);
    let mut table = Table::new();
    for _ in 0..steps(5000) {
        put(&mut table, &key(rng.u64(), 0));
    }
    for step in 0..steps(20_000) {
        let cursor = match step % 4 {
            0 => rng.u64(),
            1 => rng.u64() >> 16,
            2 => rng.u64() & 0xffff,
            _ => u64::MAX << (rng.u32() % 64),
        };
        assert!(table.scan(cursor, 1, &mut |_| {}) < 1 << CURSOR_BITS);
        let decoded = TableCursor::decode(cursor);
        assert_eq!(TableCursor::decode(decoded.encode()), decoded);
    }
}

#[test]
fn pick_is_fair_and_finds_a_sole_match() {
    let mut rng = SeededRng::new(1);
    let mut table = Table::new();
    assert!(table.pick(rng.u64(), |_| true).is_none());
    let keys: Vec<_> = (0..steps(2000)).map(|_| key(rng.u64(), 0)).collect();
    keys.iter().for_each(|key| put(&mut table, key));
    for random in (0..30).map(|_| rng.u64()) {
        let only = table.pick(random, |item| item.key() == keys[3]);
        assert_eq!(only.map(|item| item.key().to_vec()), Some(keys[3].clone()));
        assert!(table.pick(random, |_| false).is_none());
    }
    let mut picked = BTreeMap::new();
    for _ in 0..keys.len() * 20 {
        let item = table.pick(rng.u64(), |_| true).unwrap();
        *picked.entry(item.key().to_vec()).or_insert(0) += 1;
    }
    // Each item is picked 20 times on average, in proportion to the empty cells before it.
    assert!(picked.len() > keys.len() * 8 / 10, "{} of {}", picked.len(), keys.len());
    assert!(picked.values().all(|times| *times < 400), "{:?}", picked.values().max());
}

#[test]
fn growth_is_incremental_and_load_stays_bounded() {
    let mut rng = SeededRng::new(1);
    let mut table = Table::new();
    for n in 0..steps(200_000) {
        put(&mut table, &key(rng.u64(), 0));
        if n % 20_000 == 19_999 {
            let load = table.len as f64 / table.cells as f64;
            assert!((0.45..0.8).contains(&load), "load {load} with {n} items");
        }
    }
    table.check();
    assert!(table.segments.iter().all(|segment| segment.capacity() <= CELLS_SPLIT));
    assert!(table.slots.entries.len() <= table.segments.len() * 3);
}

#[test]
fn a_flood_of_one_prefix_grows_a_segment_past_all_tags() {
    let mut rng = SeededRng::new(1);
    let mut table = Table::new();
    let keys: BTreeSet<_> =
        (0..steps(60_000)).map(|_| key(hash(2, rng.u64()), rng.u32())).collect();
    keys.iter().for_each(|key| put(&mut table, key));
    table.check();
    if !cfg!(miri) {
        assert!(table.segments.iter().any(|segment| segment.capacity() > 1 << TAG_BITS));
    }
    assert!(table.nested[0].directory.entries.len() <= 64, "the directory must not follow a flood");
    assert_eq!(table.keys(10).into_iter().collect::<BTreeSet<_>>(), keys);
    keys.iter().for_each(|key| assert!(remove(&mut table, key)));
    table.check();
    assert!(table.cells < 4096);
}

/// The golden script runner for a table. Its commands are:
///
/// - `insert [N] [top=BITS] [hash=HEX] [len=BYTES] [expires=MS]` inserts `N` items. Their hashes
///   start with `top` and have evenly spread tags, or all equal `hash`.
/// - `remove [N]` removes the most recently inserted items.
/// - `shape` prints the directory and its segments.
/// - `scan [cursor=C] [budget=B]` runs one step of a scan.
#[derive(Default)]
struct Runner {
    table: Table,
    keys: Vec<Vec<u8>>,
    spread: u64,
    cursor: u64,
}

fn number<T: FromStr>(
    args: &mut ArgumentConsumer<'_>,
    name: &str,
    default: T,
) -> Result<T, Box<dyn Error>>
where
    T::Err: Error + 'static,
{
    Ok(args.take_key(name).map(T::from_str).transpose()?.unwrap_or(default))
}

impl goldenscript::Runner for Runner {
    type Command = goldenscript::Command;

    fn run(
        &mut self,
        command: &goldenscript::Command,
        _: &Context,
    ) -> Result<String, Box<dyn Error>> {
        let mut out = String::new();
        let mut args = command.consume_args();
        match command.name.as_str() {
            "insert" => {
                let top = args.take_key("top").unwrap_or("");
                let given = args.take_key("hash");
                let len = number(&mut args, "len", 5)?;
                let expires = args.take_key("expires").map(u64::from_str).transpose()?;
                for _ in 0..args.next_pos().map_or(Ok(1), usize::from_str)? {
                    // The Fibonacci hashing constant spreads consecutive numbers evenly.
                    self.spread = self.spread.wrapping_add(0x9e37_79b9_7f4a_7c15);
                    let mut hash = self.spread & 0xffff_ffff | self.spread.swap_bytes() << 32;
                    for (bit, one) in top.bytes().enumerate() {
                        let mask = 1 << (63 - bit);
                        hash = if one == b'1' { hash | mask } else { hash & !mask };
                    }
                    if let Some(given) = given {
                        hash = u64::from_str_radix(given, 16)?;
                    }
                    let key = key(hash, self.keys.len() as u32);
                    let item = Item::new(&key, &vec![b'v'; len], expires.map(Millis));
                    self.table.insert(hash, item, rehash);
                    self.keys.push(key);
                }
            }
            "remove" => {
                for _ in 0..args.next_pos().map_or(Ok(1), usize::from_str)? {
                    let key = self.keys.pop().ok_or("nothing left to remove")?;
                    assert!(remove(&mut self.table, &key));
                }
            }
            "shape" => {
                let table = &self.table;
                writeln!(
                    out,
                    "{} items, {} volatile, {} bytes in items, {} cells",
                    table.len,
                    table.volatile(),
                    table.item_bytes(),
                    table.cells
                )?;
                writeln!(out, "directory {:?}", table.nested[0].directory.entries)?;
                for (index, segment) in table.segments.iter().enumerate() {
                    let (len, cells) = (segment.check(|_, _| {}), segment.capacity());
                    let depth = segment.depth;
                    writeln!(out, "segment {index}: depth {depth}, {len} items in {cells} cells")?;
                }
            }
            "scan" => {
                let cursor = number(&mut args, "cursor", self.cursor)?;
                let budget = number(&mut args, "budget", usize::MAX)?;
                let mut met = 0;
                self.cursor = self.table.scan(cursor, budget, &mut |_| met += 1);
                match self.cursor {
                    0 => writeln!(out, "{met} items, the end")?,
                    cursor => {
                        writeln!(out, "{met} items, next {:x?}", TableCursor::decode(cursor))?
                    }
                }
            }
            name => return Err(format!("unknown command {name}").into()),
        }
        args.reject_next()?;
        self.table.check();
        Ok(out)
    }
}

#[test]
#[cfg_attr(miri, ignore = "reads files")]
fn scripts() {
    for script in ["growth", "flood", "scan"] {
        let path = format!("tests/golden/table/{script}");
        goldenscript::run(&mut Runner { table: Table::flat(0), ..Runner::default() }, path)
            .unwrap();
    }
}
