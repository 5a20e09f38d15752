//! Maps a key to its slot, and a table's slot to its partition.
//!
//! Slots follow the [Redis Cluster
//! specification](https://redis.io/docs/latest/operate/oss_and_stack/reference/cluster-spec/):
//! CRC16/XMODEM of the key, modulo 16384. If the key has a *hash tag*, only the tag is hashed.
//! `{user7}.name` and `{user7}.mail` therefore share a slot, as clients expect.
//!
//! A partition is a contiguous range of slots. [`SlotRanges`] divides the slots into ranges whose
//! lengths differ by at most one. Tables of the same storage class share their partitions. Each
//! class has its own full set of partitions, numbered after the previous class, and [`SlotMap`]
//! maps each table to its set.
//!
//! This hash is never used to place a key *inside* its partition (see
//! `quorate_store::tables::KeyHasher`). The keys of one partition have similar slots, so such a
//! hash table would be unbalanced.

use quorate_base::ids::{PartitionId, STORED_TABLES, Slot, TableIndex, TableSet};
use quorate_base::schema::Schema;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU16, Ordering::Relaxed};

/// The number of slots.
pub const SLOTS: u16 = 16384;

/// Lookup tables for CRC16/XMODEM: polynomial 0x1021, no reflection, initial value 0. Table `n`
/// gives the contribution of a byte that is followed by `n` more bytes.
static CRC16: [[u16; 256]; 8] = {
    let mut tables = [[0; 256]; 8];
    let mut byte = 0;
    while byte < 256 {
        let mut crc = (byte as u16) << 8;
        let mut bit = 0;
        while bit < 8 {
            crc = if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ 0x1021 };
            bit += 1;
        }
        tables[0][byte] = crc;
        byte += 1;
    }
    let mut behind = 1;
    while behind < 8 {
        let mut byte = 0;
        while byte < 256 {
            let crc: u16 = tables[behind - 1][byte];
            tables[behind][byte] = (crc << 8) ^ tables[0][(crc >> 8) as usize];
            byte += 1;
        }
        behind += 1;
    }
    tables
};

/// Computes CRC16/XMODEM eight bytes at a time (Kounavis and Berry 2005, "slicing-by-8"). The
/// bytewise algorithm is a chain of dependent loads, and took a third of the time of a `GET`.
#[inline(always)]
fn crc16(bytes: &[u8]) -> u16 {
    let (chunks, rest) = bytes.as_chunks::<8>();
    let mut crc = 0u16;
    for &[a, b, c, d, e, f, g, h] in chunks {
        let [high, low] = crc.to_be_bytes();
        let bytes = [a ^ high, b ^ low, c, d, e, f, g, h];
        crc = 0;
        for (behind, byte) in bytes.into_iter().rev().enumerate() {
            crc ^= CRC16[behind][usize::from(byte)];
        }
    }
    rest.iter().fold(crc, |crc, byte| (crc << 8) ^ CRC16[0][usize::from((crc >> 8) as u8 ^ byte)])
}

/// Returns whether the key contains `{`. For a short key, this is faster than a call to `memchr`.
#[inline(always)]
fn has_brace(key: &[u8]) -> bool {
    const ONES: u64 = u64::from_le_bytes([1; 8]);
    let is_in = |chunk: &[u8; 8]| {
        // A brace becomes a zero byte, which borrows in the subtraction (Hacker's Delight, 6-1).
        let word = u64::from_le_bytes(*chunk) ^ (ONES * u64::from(b'{'));
        word.wrapping_sub(ONES) & !word & (ONES << 7) != 0
    };
    match (key.first_chunk(), key.last_chunk()) {
        (Some(first), Some(last)) if key.len() <= 16 => is_in(first) | is_in(last),
        (_, Some(last)) => key.as_chunks().0.iter().any(is_in) || is_in(last),
        _ => key.contains(&b'{'),
    }
}

/// Returns the part of the key that is hashed: the bytes between the first `{` and the next `}`.
/// Returns the whole key if there is no such pair or it is empty.
#[inline(never)]
fn hashed(key: &[u8]) -> &[u8] {
    let Some(open) = memchr::memchr(b'{', key) else { return key };
    let inner = &key[open + 1..];
    match memchr::memchr(b'}', inner) {
        None | Some(0) => key,
        Some(close) => &inner[..close],
    }
}

/// Returns the key's slot.
#[inline(always)]
pub fn slot_of(key: &[u8]) -> Slot {
    Slot(crc16(if has_brace(key) { hashed(key) } else { key }) % SLOTS)
}

/// The division of the slots into partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotRanges {
    partitions: u16,
}

impl SlotRanges {
    /// Divides the slots into `partitions` ranges. Panics unless `partitions` is between 1 and
    /// [`SLOTS`].
    pub fn new(partitions: u16) -> SlotRanges {
        assert!(
            (1..=SLOTS).contains(&partitions),
            "expected 1 to {SLOTS} partitions, got {partitions}"
        );
        SlotRanges { partitions }
    }

    /// Returns the number of partitions.
    #[inline]
    pub fn partitions(self) -> u16 {
        self.partitions
    }

    /// Returns the partition that contains the slot.
    #[inline]
    pub fn partition_of(self, slot: Slot) -> PartitionId {
        let partition = u32::from(slot.0) * u32::from(self.partitions) / u32::from(SLOTS);
        PartitionId(partition as u16)
    }

    /// Returns the partition that contains the key.
    #[inline]
    pub fn partition_of_key(self, key: &[u8]) -> PartitionId {
        self.partition_of(slot_of(key))
    }

    /// Returns the slots of the partition.
    pub fn slots_of(self, partition: PartitionId) -> RangeInclusive<u16> {
        assert!(partition.0 < self.partitions, "no partition {partition} of {}", self.partitions);
        // The first slot that `partition_of` maps to this partition or a later one.
        let first = |partition: u32| {
            (partition * u32::from(SLOTS)).div_ceil(u32::from(self.partitions)) as u16
        };
        let partition = u32::from(partition.0);
        first(partition)..=first(partition + 1) - 1
    }
}

/// The map from each table's slots to partitions.
///
/// Clones share their state, so one [`SlotMap::assign`] updates all actors of a worker thread. Each
/// thread has its own [copy](SlotMap::detach), which only that thread assigns. The routes therefore
/// change between two messages, and never while an actor handles one.
///
/// A table is [closed](PartitionId::is_closed) before it moves to other partitions, so no request sees
/// both. Code that routes a key again in a later message must reject a closed result.
#[derive(Clone, Debug)]
pub struct SlotMap {
    slot_ranges: SlotRanges,
    tables: Arc<TableRoutes>,
}

/// The fields are atomic only so that a core can be built on one thread and run on another.
#[derive(Debug, Default)]
struct TableRoutes {
    /// For each table, the first partition id that requests use: that of its storage class, or a
    /// virtual id for an eventual table. The catalog's entry, which places checkpoints, equals
    /// that of table 0.
    first: [AtomicU16; STORED_TABLES],
    /// For each table, the first partition that stores it.
    first_stored: [AtomicU16; STORED_TABLES],
    /// For each eventual table, its number of replicas. It is 0 for a strong table.
    eventual_replicas: [AtomicU8; STORED_TABLES],
    /// The number of ids up to the last stored partition.
    stored: AtomicU16,
}

impl SlotMap {
    /// Creates a map of strong tables, in which each storage class has its own set of partitions.
    /// `class_of` returns a table's class. The total number of partitions must fit in a `u16`.
    pub fn new(slot_ranges: SlotRanges, class_of: impl Fn(TableIndex) -> usize) -> SlotMap {
        let (tables, count) = (TableRoutes::default(), slot_ranges.partitions);
        for (table, like) in placed_like() {
            let first = class_of(like) as u16 * count;
            tables.first[table].store(first, Relaxed);
            tables.first_stored[table].store(first, Relaxed);
            tables.stored.fetch_max(first + count, Relaxed);
        }
        SlotMap { slot_ranges, tables: Arc::new(tables) }
    }

    /// Returns a map with the same routes, which changes independently of this one.
    pub fn detach(&self) -> SlotMap {
        let TableRoutes { first, first_stored, eventual_replicas, stored } = &*self.tables;
        let tables = TableRoutes {
            first: first.each_ref().map(|id| id.load(Relaxed).into()),
            first_stored: first_stored.each_ref().map(|id| id.load(Relaxed).into()),
            eventual_replicas: eventual_replicas.each_ref().map(|count| count.load(Relaxed).into()),
            stored: stored.load(Relaxed).into(),
        };
        SlotMap { slot_ranges: self.slot_ranges, tables: Arc::new(tables) }
    }

    /// Routes all tables as `schema` defines them, except the `closed` ones.
    pub fn assign(&self, schema: &Schema, closed: TableSet) {
        let (tables, first_of) = (&self.tables, |range: usize| range as u16 * schema.partitions());
        tables.stored.store(first_of(schema.stored_ranges()), Relaxed);
        for (table, like) in placed_like() {
            let (class, _) = schema.definition(like);
            let replicas = if class.is_eventual() { class.replicas } else { 0 };
            tables.eventual_replicas[table].store(replicas, Relaxed);
            tables.first_stored[table].store(first_of(schema.class_of_table(like)), Relaxed);
            let first = match closed.contains(like) {
                true => PartitionId::FIRST_CLOSED.0,
                false => first_of(schema.addressed_range(like)),
            };
            tables.first[table].store(first, Relaxed);
        }
    }

    #[inline(always)]
    fn first(&self, table: TableIndex) -> u16 {
        self.tables.first[table.index()].load(Relaxed)
    }

    /// Returns whether the table is eventual, which means that every replica accepts writes.
    #[inline]
    pub fn is_eventual(&self, table: TableIndex) -> bool {
        self.eventual_replicas(table) > 0
    }

    /// Returns the number of replicas of an eventual table, or 0 for a strong table.
    #[inline]
    pub fn eventual_replicas(&self, table: TableIndex) -> u8 {
        self.tables.eventual_replicas[table.index()].load(Relaxed)
    }

    /// Returns the division of the slots, which is the same for every class.
    pub fn slot_ranges(&self) -> SlotRanges {
        self.slot_ranges
    }

    /// Returns the partition that holds a table's slot.
    #[inline]
    pub fn partition_of(&self, table: TableIndex, slot: Slot) -> PartitionId {
        PartitionId(self.first(table) + self.slot_ranges.partition_of(slot).0)
    }

    /// Returns the partition that holds a table's key.
    #[inline(always)]
    pub fn partition_of_key(&self, table: TableIndex, key: &[u8]) -> PartitionId {
        self.partition_of(table, slot_of(key))
    }

    /// Returns the partitions of a table.
    pub fn partitions_of(&self, table: TableIndex) -> Partitions {
        Partitions { first: self.first(table), count: self.slot_ranges.partitions }
    }

    /// Returns the ids up to the last stored partition.
    pub fn stored(&self) -> Partitions {
        Partitions { first: 0, count: self.tables.stored.load(Relaxed) }
    }

    /// Returns the partitions that store any table outside `skipped`, in order.
    ///
    /// The result includes the closed partitions if such a table is closed. Other nodes may already
    /// write to that table's new partitions, so a request for all of them must be rejected.
    pub fn all_except(&self, skipped: TableSet) -> Vec<PartitionId> {
        let (count, mut firsts) = (self.slot_ranges.partitions, BTreeSet::new());
        for table in TableIndex::all().filter(|table| !skipped.contains(*table)) {
            let first = self.tables.first_stored[table.index()].load(Relaxed);
            let copies = 0..u16::from(self.eventual_replicas(table).max(1));
            firsts.extend(copies.map(|copy| first.saturating_add(copy * count)));
            firsts.extend(Some(self.first(table)).filter(|id| PartitionId(*id).is_closed()));
        }
        let ids = |first: u16| (first..first.saturating_add(count)).map(PartitionId);
        firsts.into_iter().flat_map(ids).collect()
    }

    /// Returns whether two tables have the same storage class, and therefore the same partitions. Closing
    /// a table does not change the result.
    pub fn share_partitions(&self, one: TableIndex, other: TableIndex) -> bool {
        let first_stored =
            |table: TableIndex| self.tables.first_stored[table.index()].load(Relaxed);
        first_stored(one) == first_stored(other)
    }
}

/// Returns the index of each stored table, with the table whose partitions it uses.
fn placed_like() -> impl Iterator<Item = (usize, TableIndex)> {
    let like = |table| if table == TableIndex::CATALOG { TableIndex::default() } else { table };
    TableIndex::stored().map(move |table| (table.index(), like(table)))
}

/// A non-empty range of consecutive partition ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Partitions {
    first: u16,
    count: u16,
}

impl Partitions {
    /// Returns the number of partitions.
    pub fn count(self) -> u16 {
        self.count
    }

    /// Returns the partition at index `place`, modulo the number of partitions.
    pub fn at(self, place: u64) -> PartitionId {
        PartitionId(self.first + (place % u64::from(self.count)) as u16)
    }

    /// Returns the first partition.
    pub fn first(self) -> PartitionId {
        PartitionId(self.first)
    }

    /// Returns the last partition.
    pub fn last(self) -> PartitionId {
        PartitionId(self.first + self.count - 1)
    }

    /// Returns whether the range contains the partition.
    pub fn contains(self, partition: PartitionId) -> bool {
        (self.first()..=self.last()).contains(&partition)
    }

    /// Returns the partitions in order.
    pub fn iter(self) -> impl ExactSizeIterator<Item = PartitionId> {
        (self.first..self.first + self.count).map(PartitionId)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use goldenscript::Context;
    use std::{error::Error, fmt::Write as _};

    #[test]
    fn tag_is_found_at_every_offset() {
        for (before, filler) in
            (0..40).flat_map(|before| [b'z', b'|', 0xfb, 0].map(|b| (before, b)))
        {
            let plain = vec![filler; before];
            assert_eq!(slot_of(&plain).0, crc16(&plain) % SLOTS);
            assert_eq!(slot_of(&[&plain[..], b"{tag}"].concat()), slot_of(b"tag"));
            assert_eq!(slot_of(&[&plain[..], b"{tag}", &plain].concat()), slot_of(b"tag"));
        }
    }

    #[test]
    fn crc16_is_xmodem() {
        // The check value of the CRC catalogue and of the Redis Cluster specification.
        assert_eq!(crc16(b"123456789"), 0x31c3);
        assert_eq!(crc16(b""), 0);
        // The bitwise algorithm from the specification.
        let slow = |bytes: &[u8]| {
            bytes.iter().fold(0u16, |crc, byte| {
                (0..8).fold(crc ^ u16::from(*byte) << 8, |crc, _| {
                    if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ 0x1021 }
                })
            })
        };
        let mut bytes = Vec::new();
        for n in 0..1000u32 {
            bytes.push((n.wrapping_mul(2_654_435_761) >> 24) as u8);
            assert_eq!(crc16(&bytes), slow(&bytes), "{bytes:?}");
        }
    }

    #[test]
    fn published_vectors() {
        // The examples of CLUSTER KEYSLOT in the Redis documentation.
        assert_eq!(slot_of(b"somekey"), Slot(11058));
        assert_eq!(slot_of(b"foo{hash_tag}"), Slot(2515));
        assert_eq!(slot_of(b"bar{hash_tag}"), Slot(2515));
        assert_eq!(slot_of(b"foo"), Slot(12182));
        assert_eq!(slot_of(b"bar"), Slot(5061));
        assert_eq!(slot_of(b"hello"), Slot(866));
        // The examples of the specification's section on hash tags.
        assert_eq!(slot_of(b"{user1000}.following"), slot_of(b"user1000"));
        assert_eq!(slot_of(b"{user1000}.followers"), slot_of(b"user1000"));
        assert_eq!(slot_of(b"foo{}{bar}"), Slot(crc16(b"foo{}{bar}") % SLOTS));
        assert_eq!(slot_of(b"foo{{bar}}zap"), slot_of(b"{bar"));
        assert_eq!(slot_of(b"foo{bar}{zap}"), slot_of(b"bar"));
    }

    #[test]
    fn partitions_are_contiguous_ranges_of_almost_equal_length() {
        for partitions in (1..=SLOTS).step_by(7).chain([2, 3, 12, 16, 255, 256, 1000, SLOTS]) {
            let slot_ranges = SlotRanges::new(partitions);
            let mut next = 0;
            for partition in (0..partitions).map(PartitionId) {
                let slots = slot_ranges.slots_of(partition);
                assert_eq!(*slots.start(), next, "{partitions} partitions");
                let least = usize::from(SLOTS / partitions);
                assert!((least..=least + 1).contains(&slots.len()), "{partitions}: {slots:?}");
                assert_eq!(slot_ranges.partition_of(Slot(*slots.start())), partition);
                assert_eq!(slot_ranges.partition_of(Slot(*slots.end())), partition);
                next = slots.end() + 1;
            }
            assert_eq!(next, SLOTS);
        }
    }

    /// Runs golden tests with these commands:
    ///
    /// - `slot KEY..` prints each key's slot and its hashed part.
    /// - `slot_ranges N [KEY..]` prints the slot ranges of N partitions, or the partitions of the
    ///   keys.
    /// - `slot_map N KEY CLASS..` prints the key's partition in the first tables, which have the
    ///   given classes.
    struct Runner;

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
                "slot" => {
                    while let Some(key) = args.next_pos() {
                        let tag = String::from_utf8_lossy(hashed(key.as_bytes()));
                        writeln!(out, "{key:?} hashes {tag:?}: {}", slot_of(key.as_bytes()).0)?;
                    }
                }
                "slot_ranges" => {
                    let slot_ranges =
                        SlotRanges::new(args.next_pos().ok_or("missing count")?.parse()?);
                    let mut keys = false;
                    while let Some(key) = args.next_pos() {
                        keys = true;
                        let partition = slot_ranges.partition_of_key(key.as_bytes());
                        let slot = slot_of(key.as_bytes()).0;
                        writeln!(out, "{key:?} slot {slot} partition {partition}")?;
                    }
                    if !keys {
                        for partition in (0..slot_ranges.partitions()).map(PartitionId) {
                            let slots = slot_ranges.slots_of(partition);
                            let (first, last) = (slots.start(), slots.end());
                            writeln!(out, "{partition}: {first}-{last}, {}", slots.len())?;
                        }
                    }
                }
                "slot_map" => {
                    let slot_ranges =
                        SlotRanges::new(args.next_pos().ok_or("missing count")?.parse()?);
                    let key = args.next_pos().ok_or("missing key")?.as_bytes();
                    let mut classes: Vec<usize> = Vec::new();
                    while let Some(class) = args.next_pos() {
                        classes.push(class.parse()?);
                    }
                    let of = |table: TableIndex| classes.get(table.index()).copied();
                    let slot_map = SlotMap::new(slot_ranges, |table| of(table).unwrap_or(0));
                    writeln!(out, "{} partitions", slot_map.stored().count())?;
                    for table in TableIndex::all().take(classes.len()) {
                        let (own, held) =
                            (slot_map.partitions_of(table), slot_map.partition_of_key(table, key));
                        assert!(own.contains(held) && own.iter().all(|id| own.contains(id)));
                        let (first, last) = (own.first(), own.last());
                        writeln!(
                            out,
                            "table {table}: {first}-{last}, {key:?} in {held}",
                            key = String::from_utf8_lossy(key)
                        )?;
                    }
                }
                name => return Err(format!("unknown command {name}").into()),
            }
            args.reject_next()?;
            Ok(out)
        }
    }

    #[test]
    fn scripts() {
        for script in ["keys", "slot_ranges", "slot_map"] {
            goldenscript::run(&mut Runner, format!("tests/golden/slots/{script}")).unwrap();
        }
    }
}
