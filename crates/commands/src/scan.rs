//! Commands that iterate over the keys of a table (a Redis database): `SCAN`, `KEYS` and
//! `RANDOMKEY`.
//!
//! Outside scripts, they take no locks. A [`ClusterScan`] queries one partition per step. `SCAN`
//! and `KEYS` go in slot order, with limited work per step. `SCAN` returns after visiting about
//! `COUNT` keys, or earlier at a work limit. `RANDOMKEY` starts at a random partition and stops at
//! the first that has a key.
//!
//! A `SCAN` cursor has 53 bits, so clients that store it in a double keep it exact:
//!
//! ```text
//!   | digest: 9 bits | position: 44 bits |
//! ```
//!
//! The position is a [`TableCursor`]. It names no partition or node, so it stays valid if a
//! partition moves, splits or merges. The scan may then repeat some keys.
//!
//! On the port for Redis Cluster clients, `SCAN` and `KEYS` cover only the node's slot ranges
//! ([`NodeShare`]). The digest is a hash of that assignment. If it is outdated, ranges may have
//! moved between nodes, so `SCAN` starts again and covers all ranges.

use super::argv::{Argv, ArgvBuf};
use super::cluster_mode::NodeShare;
use super::codes;
use super::command::Spec;
use super::iteration::{parse_cursor, write_scan_reply};
use super::reply::{Reply, read_array, read_bulk};
use super::routing::RoutingContext;
use hashbrown::HashTable;
use quorate_base::ids::{PartitionId, TableIndex};
use quorate_base::slots::slot_of;
use quorate_batch::{Batch, OpCode, OpHead, Replies};
use quorate_cluster::slots::{Partitions, SlotMap};
use quorate_store::number::parse_int;
use quorate_store::table::{CURSOR_BITS, TableCursor};
use quorate_store::tables::KeyHasher;
use std::collections::BTreeMap;

/// The maximum number of keys that one `SCAN` call visits, regardless of `COUNT`.
const PAGE_KEYS_MAX: usize = 16 << 10;

/// The number of digests that fit in a cursor, apart from 0.
const DIGESTS: u64 = (1 << (f64::MANTISSA_DIGITS - CURSOR_BITS)) - 1;

/// The state of a command that visits the partitions one step at a time. The driver can serve other
/// clients between steps.
#[derive(Debug)]
pub struct ClusterScan {
    table: TableIndex,
    /// The digest in the client's cursor and, after [`ClusterScan::restrict`], in the next one. It
    /// is 0 if the scan covers all ranges.
    digest: u64,
    partitions: Partitions,
    /// The slot ranges to visit, or `None` for all.
    share: Option<NodeShare>,
    kind: ScanKind,
}

#[derive(Debug)]
enum ScanKind {
    /// The state of one `SCAN` call, which may collect its page from several partitions.
    Page {
        options: ArgvBuf,
        next: Option<TableCursor>,
        /// How many more keys the page may visit.
        budget: usize,
        /// The encoded keys found so far, and their number.
        keys: Vec<u8>,
        count: usize,
    },
    /// The scan has failed with this encoded error.
    Failed(Vec<u8>),
    /// `KEYS`: a scan through all partitions.
    Keys {
        pattern: Vec<u8>,
        next: Option<TableCursor>,
        /// The encoded keys found so far, one page per step. A single buffer would be copied each
        /// time it grew, and again at the end.
        pages: Vec<Vec<u8>>,
        count: usize,
        /// The index of the current partition's first page. `seen` holds the keys seen in that
        /// partition.
        first: usize,
        seen: SeenKeys,
        /// After a split or merge, the first slot of the keys in `seen`. Lower slots are done.
        floor: Option<u16>,
    },
    /// `RANDOMKEY`: tries the partitions in turn, starting at a random one.
    Random { random: u64, queried: u16, answer: Option<Vec<u8>> },
}

impl ClusterScan {
    /// Returns the memory of the keys that were found so far, in bytes.
    pub fn memory(&self) -> usize {
        match &self.kind {
            ScanKind::Keys { pages, count, .. } => {
                pages.iter().map(Vec::capacity).sum::<usize>() + count * size_of::<u128>()
            }
            ScanKind::Page { keys, .. } => keys.capacity(),
            _ => 0,
        }
    }

    /// Creates the scan for a command with `Split::Scan` or `Split::Iterate`.
    pub(super) fn new(code: OpCode, argv: Argv<'_>, place: &RoutingContext<'_>) -> ClusterScan {
        let kind = match code {
            codes::RANDOMKEY => ScanKind::Random { random: 0, queried: 0, answer: None },
            codes::KEYS => ScanKind::Keys {
                pattern: argv.get(1).to_vec(),
                next: Some(TableCursor::default()),
                pages: Vec::new(),
                count: 0,
                first: 0,
                floor: None,
                seen: SeenKeys::new(place.hasher),
            },
            _ => match parse_cursor(argv.get(1)) {
                Some(cursor) => ScanKind::Page {
                    options: argv.from(2).collect(),
                    next: Some(TableCursor::decode(cursor)),
                    budget: PAGE_KEYS_MAX,
                    keys: Vec::new(),
                    count: 0,
                },
                None => ScanKind::Failed(b"-ERR invalid cursor\r\n".to_vec()),
            },
        };
        ClusterScan {
            table: place.table,
            digest: parse_cursor(argv.get(1)).filter(|_| code == codes::SCAN).unwrap_or(0)
                >> CURSOR_BITS,
            partitions: place.partitions(),
            share: None,
            kind,
        }
    }

    /// Restricts `KEYS` or `SCAN` to a node's share of the table. Call this before the first step.
    pub fn restrict(&mut self, share: NodeShare) {
        let (ScanKind::Page { next: Some(cursor), .. } | ScanKind::Keys { next: Some(cursor), .. }) =
            &mut self.kind
        else {
            return;
        };
        let newest = self.partitions.iter().last().map_or(0, |id| id.0);
        let current = 1 + (u64::from(share.digest) + u64::from(newest)) % DIGESTS;
        if self.digest == current || (self.digest, *cursor) == (0, TableCursor::default()) {
            (self.share, self.digest) = (Some(share), current);
            self.skip_other_shares();
        } else if self.digest != 0 {
            *cursor = TableCursor::default();
        }
    }

    /// Continues with the current partitions, after a step has found its partition split or merged.
    pub fn follow_partitions(&mut self, slot_map: &SlotMap) {
        match &mut self.kind {
            // The next call finds the digest outdated.
            ScanKind::Page { budget, .. } if self.share.is_some() => *budget = 0,
            ScanKind::Keys { next: Some(cursor), floor: floor @ None, .. } => {
                // A merged partition may lie in several shares.
                (*floor, self.share) = (Some(self.partitions.find(cursor.slot).1.first), None);
            }
            ScanKind::Random { queried, .. } => *queried = 0,
            _ => {}
        }
        self.partitions = slot_map.partitions_of(self.table);
    }

    /// Advances a restricted scan to the next partition of its share.
    fn skip_other_shares(&mut self) {
        if let Some(share) = &self.share
            && let ScanKind::Page { next, .. } | ScanKind::Keys { next, .. } = &mut self.kind
        {
            while let Some((_, slots)) = next.map(|cursor| self.partitions.find(cursor.slot))
                && !share.covers(slots)
            {
                *next = TableCursor::after(slots.last);
            }
        }
    }

    /// Supplies the 64 random bits that `RANDOMKEY` needs. Other commands ignore them.
    pub fn seed(&mut self, bits: u64) {
        if let ScanKind::Random { random, .. } = &mut self.kind {
            *random = bits;
        }
    }

    /// Appends the next step's operation to `batch` and returns its partition. Returns `None` when
    /// the scan is complete.
    pub fn step(&self, batch: &mut Batch) -> Option<PartitionId> {
        let head = |code: OpCode, partition: PartitionId| OpHead {
            code,
            partition,
            table: self.table,
            resp3: false,
            hash: 0,
        };
        let mut scan = |cursor: TableCursor, budget: usize, options: Argv<'_>| {
            let (partition, _) = self.partitions.find(cursor.slot);
            let (place, budget) = (cursor.encode().to_string(), budget.to_string());
            let args = [place.as_bytes(), budget.as_bytes()];
            batch.push(head(codes::SCAN, partition), args.into_iter().chain(options.from(0)));
            Some(partition)
        };
        match &self.kind {
            ScanKind::Failed(_) | ScanKind::Page { budget: 0, .. } => None,
            ScanKind::Page { options, next, budget, .. } => scan((*next)?, *budget, options.argv()),
            ScanKind::Keys { pattern, next, .. } => {
                let count = PAGE_KEYS_MAX.to_string();
                let options: ArgvBuf =
                    [&b"MATCH"[..], pattern, b"COUNT", count.as_bytes()].iter().collect();
                scan((*next)?, PAGE_KEYS_MAX, options.argv())
            }
            ScanKind::Random { random, queried, answer } => {
                let count = self.partitions.count();
                if answer.is_some() || *queried == count {
                    return None;
                }
                let partition = self.partitions.at(random % u64::from(count) + u64::from(*queried));
                let mut digits = itoa::Buffer::new();
                let seed = digits.format(random.cast_signed()).as_bytes();
                batch.push(head(codes::RANDOMKEY, partition), [seed]);
                Some(partition)
            }
        }
    }

    /// Returns whether the reply has only a few keys.
    fn is_small(&self) -> bool {
        match &self.kind {
            ScanKind::Page { options, .. } => {
                !options.argv().from(0).any(|arg| arg.eq_ignore_ascii_case(b"count"))
            }
            ScanKind::Random { .. } => true,
            ScanKind::Keys { .. } | ScanKind::Failed(_) => false,
        }
    }

    /// Processes a partition's reply to the last `step`: collects its keys and advances the scan.
    /// An error reply ends the scan.
    pub fn on_reply(&mut self, reply: &[u8]) {
        // Moves the cursor on, and returns whether it is still in the same partition.
        let advance = |next: &mut Option<TableCursor>, place| {
            let last = self.partitions.find(next.unwrap_or_default().slot).1.last;
            *next = TableCursor::decode(place).within(last);
            next.is_some_and(|cursor| cursor.slot <= last)
        };
        match &mut self.kind {
            ScanKind::Random { queried, answer, .. } => {
                *queried += 1;
                if reply != b"$-1\r\n" {
                    *answer = Some(reply.to_vec());
                }
            }
            ScanKind::Failed(_) => {}
            ScanKind::Page { next, budget, keys, count, .. } => {
                let Some(step) = ScanStep::read(reply) else { return self.fail(reply) };

                // A step that stops inside its partition has used up one of its budgets.
                *budget = if advance(next, step.place) { 0 } else { step.budget };
                keys.extend_from_slice(step.keys);
                *count += step.count;
            }
            ScanKind::Keys { next, pages, count, first, seen, floor, .. } => {
                let Some(step) = ScanStep::read(reply) else { return self.fail(reply) };

                let goes_on = advance(next, step.place) || floor.is_some();
                if goes_on || pages.len() > *first {
                    *count += seen.add_page(pages, step.keys, *floor);
                } else {
                    pages.push(step.keys.to_vec());
                    *count += step.count;
                }
                if !goes_on {
                    *first = pages.len();
                    seen.clear();
                }
            }
        }
        self.skip_other_shares();
    }

    fn fail(&mut self, reply: &[u8]) {
        self.kind = ScanKind::Failed(match reply {
            [b'-', ..] => reply.to_vec(),
            _ => b"-ERR a partition's reply is missing or malformed\r\n".to_vec(),
        });
    }

    /// Removes and returns the pages of a `KEYS` reply, so that the caller can write them one at a
    /// time. They must follow the output of [`ClusterScan::finish`].
    pub fn take_pages(&mut self) -> Vec<Vec<u8>> {
        match &mut self.kind {
            ScanKind::Keys { pages, .. } => std::mem::take(pages),
            _ => Vec::new(),
        }
    }

    /// Writes the reply, except for any pages that the caller has already taken.
    pub fn finish(self, reply: &mut Reply<'_>) {
        match self.kind {
            ScanKind::Random { answer: Some(answer), .. } => reply.raw(&answer),
            ScanKind::Random { answer: None, .. } => reply.nil(),
            ScanKind::Failed(error) => reply.raw(&error),
            ScanKind::Page { next, keys, count, .. } => {
                let digest = self.share.map_or(0, |_| self.digest << CURSOR_BITS);
                write_scan_reply(
                    reply,
                    next.map_or(0, |cursor| digest | cursor.encode()),
                    count,
                    &keys,
                );
            }
            ScanKind::Keys { pages, count, .. } => {
                reply.array(count);
                pages.iter().for_each(|page| reply.raw(page));
            }
        }
    }
}

/// Consecutive scans of one pipeline, whose steps share batches. A client that samples a table with 100
/// `RANDOMKEY`s would otherwise wait for 100 round trips to the leader.
#[derive(Debug)]
pub struct ScanRun {
    /// The scans, in the order of their requests.
    pub scans: Vec<ClusterScan>,
    /// For each of the last parts, the indexes of the scans whose steps it has.
    asked: Vec<Vec<usize>>,
}

impl ScanRun {
    /// The most scans in a run.
    const SCANS_MAX: usize = 128;

    /// Creates a run of one scan.
    pub fn new(first: ClusterScan) -> ScanRun {
        ScanRun { scans: vec![first], asked: Vec::new() }
    }

    /// Adds a request to the run, and returns false if it cannot be part of it. Only scans with small replies can.
    pub fn push(&mut self, spec: &Spec, argv: Argv<'_>, place: &RoutingContext<'_>) -> bool {
        if let Some(code @ (codes::SCAN | codes::RANDOMKEY)) = spec.data().map(|data| data.code)
            && spec.accepts_arity(argv.len())
            && self.scans.len() < Self::SCANS_MAX
            && self.scans[0].is_small()
            && let scan = ClusterScan::new(code, argv, place)
            && scan.is_small()
        {
            self.scans.push(scan);
            return true;
        }
        false
    }

    /// Returns the next step of each unfinished scan, in one batch for each partition.
    pub fn parts(&mut self) -> Vec<(PartitionId, Batch)> {
        let (mut parts, mut step) = (BTreeMap::<_, (Batch, Vec<usize>)>::new(), Batch::new());
        for (index, scan) in self.scans.iter().enumerate() {
            if let Some(partition) = scan.step(&mut step) {
                let (batch, asked) = parts.entry(partition).or_default();
                batch.push_op(&step.op(0));
                asked.push(index);
                step.clear();
            }
        }
        let all;
        (all, self.asked) =
            parts.into_iter().map(|(id, (batch, asked))| ((id, batch), asked)).unzip();
        all
    }

    /// Processes the replies to the last [parts](ScanRun::parts).
    pub fn on_replies(&mut self, all: &[Replies]) {
        for (asked, replies) in self.asked.iter().zip(all) {
            for (position, index) in asked.iter().enumerate() {
                self.scans[*index].on_reply(replies.get(position));
            }
        }
    }
}

/// A partition's reply to one step of a scan.
struct ScanStep<'a> {
    /// The position to continue from, or 0 at the end of the partition.
    place: u64,
    /// How many more keys the page may visit.
    budget: usize,
    /// The number of matching keys, and their encoding.
    count: usize,
    keys: &'a [u8],
}

impl ScanStep<'_> {
    fn read(reply: &[u8]) -> Option<ScanStep<'_>> {
        let (place, rest) = read_bulk(reply.strip_prefix(b"*3\r\n")?)?;
        let (budget, rest) = read_bulk(rest)?;
        let (count, keys) = read_array(rest)?;
        let place = parse_cursor(place).filter(|place| place >> CURSOR_BITS == 0)?;
        Some(ScanStep { place, budget: usize::try_from(parse_int(budget)?).ok()?, count, keys })
    }
}

/// Returns the cursor and the encoded keys of a reply to `SCAN`.
pub(super) fn page(reply: &[u8]) -> Option<(&[u8], &[u8])> {
    let (cursor, rest) = read_bulk(reply.strip_prefix(b"*2\r\n")?)?;
    Some((cursor, read_array(rest)?.1))
}

/// The number of shards in [`SeenKeys`]. Each shard is rehashed separately as it grows, which keeps
/// every step short.
const PARTS: usize = 64;

/// The keys that `KEYS` has seen in the current partition.
///
/// A multi-step scan can return a key twice if the table grows between steps. Duplicates are
/// removed as the keys arrive, because sorting them at the end would stall the other clients of the
/// worker thread.
#[derive(Debug)]
struct SeenKeys {
    hasher: KeyHasher,
    /// The shards. Each entry holds a key's hash, page index and offset in the page.
    parts: Vec<HashTable<(u64, u32, u32)>>,
}

impl SeenKeys {
    fn new(hasher: KeyHasher) -> SeenKeys {
        SeenKeys { hasher, parts: Vec::new() }
    }

    fn clear(&mut self) {
        self.parts.iter_mut().for_each(HashTable::clear);
    }

    /// Appends a page with those of a step's keys that have not been seen yet. Returns their
    /// number.
    fn add_page(&mut self, pages: &mut Vec<Vec<u8>>, elements: &[u8], floor: Option<u16>) -> usize {
        self.parts.resize_with(PARTS, HashTable::new);
        let (mut page, mut count, number) = (Vec::with_capacity(elements.len()), 0, pages.len());
        let mut rest = elements;
        while let Some((key, behind)) = read_bulk(rest) {
            let element = &rest[..rest.len() - behind.len()];
            rest = behind;
            let hash = self.hasher.digest(key);
            let part = &mut self.parts[(hash >> 32) as usize % PARTS];
            let same = |(other, page_of, at): &(u64, u32, u32)| {
                let held = pages.get(*page_of as usize).unwrap_or(&page);
                *other == hash && held[*at as usize..].starts_with(element)
            };
            if part.find(hash, same).is_none() && floor.is_none_or(|floor| slot_of(key).0 >= floor)
            {
                let entry = (hash, number as u32, page.len() as u32);
                part.insert_unique(hash, entry, |(hash, ..)| *hash);
                page.extend_from_slice(element);
                count += 1;
            }
        }
        pages.push(page);
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_mode::tests::share;
    use quorate_base::slots::SlotRanges;
    use quorate_cluster::slots::SlotMap;

    #[test]
    fn cursors_are_parsed_like_redis() {
        let read = parse_cursor;
        for (arg, cursor) in [(&b"0"[..], 0), (b"17", 17), (b"+5", 5), (b"-0", 0), (b" 5", 5)] {
            assert_eq!(read(arg), Some(cursor), "{}", arg.escape_ascii());
        }
        assert_eq!(read(b"12\0rubbish"), Some(12));
        for arg in [&b""[..], b"-", b"-1", b"+-5", b"5 ", b"0x10", b"x", b"18446744073709551616"] {
            assert_eq!(read(arg), None, "{}", arg.escape_ascii());
        }
    }

    /// Returns the encoded reply of a step that found these keys.
    fn found(place: u64, keys: &[&str]) -> Vec<u8> {
        let mut out = Vec::new();
        let mut reply = Reply::new(&mut out, false);
        reply.array(3);
        reply.bulk(place.to_string().as_bytes());
        reply.bulk(b"0");
        reply.array(keys.len());
        keys.iter().for_each(|key| reply.bulk(key.as_bytes()));
        out
    }

    /// Returns the partitions that node 1 visits in a scan with one partition per page, if the
    /// leaders change from `before` to `after` after the first page.
    fn visited(before: [u16; 6], after: [u16; 6]) -> Vec<u32> {
        let slot_map = SlotMap::new(SlotRanges::new(6), |_| 0);
        let (hasher, table) = (KeyHasher::new(3), TableIndex::default());
        let place =
            RoutingContext { slot_map: &slot_map, hasher, table, resp3: false, key_bytes_max: 9 };
        let (mut cursor, mut visited) = (b"0".to_vec(), Vec::new());
        while visited.is_empty() || cursor != b"0" {
            let args: ArgvBuf = [&b"scan"[..], &cursor].iter().collect();
            let mut scan = ClusterScan::new(codes::SCAN, args.argv(), &place);
            scan.restrict(share(1, if visited.is_empty() { before } else { after }));
            visited.push(scan.step(&mut Batch::new()).unwrap().0);
            scan.on_reply(&found(0, &[]));
            let mut out = Vec::new();
            scan.finish(&mut Reply::new(&mut out, false));
            cursor = page(&out).unwrap().0.to_vec();
        }
        visited
    }

    #[test]
    fn restricted_scan_covers_everything_once_the_masters_change() {
        let (resolved, without_third) = ([1, 1, 2, 2, 3, 3], [1, 1, 2, 2, 1, 2]);
        assert_eq!(visited(resolved, [2, 3, 1, 1, 2, 3]), [0, 1]);
        assert_eq!(visited(without_third, without_third), [0, 1, 4]);
        assert_eq!(visited(resolved, without_third), [0, 0, 1, 2, 3, 4, 5]);
        assert_eq!(visited(without_third, resolved), [0, 0, 1, 2, 3, 4, 5]);
    }

    #[test]
    fn keys_seen_in_several_steps_are_deduplicated() {
        let slot_map = SlotMap::new(SlotRanges::new(2), |_| 0);
        let table = TableIndex::default();
        let argv_buf: ArgvBuf = ["keys", "*"].iter().collect();
        let hasher = KeyHasher::new(3);
        let place = RoutingContext {
            slot_map: &slot_map,
            hasher,
            table,
            resp3: false,
            key_bytes_max: usize::MAX,
        };
        let mut scan = ClusterScan::new(codes::KEYS, argv_buf.argv(), &place);
        let steps = [
            (0, 5, &["a", "b", "$1"][..]),
            (0, 9, &["b", "c"]),
            (0, 0, &["a", "", "c", "ab", "d"]),
            (1, TableCursor::after(9_000).unwrap().encode(), &["a", "e"]),
            (1, 0, &["e", "f"]),
        ];
        for (partition, place, keys) in steps {
            let mut batch = Batch::new();
            assert_eq!(scan.step(&mut batch), Some(PartitionId(partition)));
            scan.on_reply(&found(place, keys));
        }
        assert_eq!(scan.step(&mut Batch::new()), None);
        let pages = scan.take_pages();
        let mut out = Vec::new();
        scan.finish(&mut Reply::new(&mut out, false));
        pages.iter().for_each(|page| out.extend_from_slice(page));
        let mut expected = Vec::new();
        let mut reply = Reply::new(&mut expected, false);
        let keys = ["a", "b", "$1", "c", "", "ab", "d", "a", "e", "f"];
        reply.array(keys.len());
        keys.iter().for_each(|key| reply.bulk(key.as_bytes()));
        assert_eq!(out.escape_ascii().to_string(), expected.escape_ascii().to_string());
    }
}
