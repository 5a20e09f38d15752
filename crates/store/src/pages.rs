//! The block format in which items (keys with their values and expiries) are serialised.
//!
//! Replica snapshots and backups store their items in blocks. Each block has a checksum over its
//! kind and content, because these streams cross disks and networks and may be stored for a long
//! time.
//!
//! ```text
//! block: | kind, 1 | length, 4 | checksum, 4 | content |     sizes in bytes, little-endian
//! items: | table, 1 | item | item | ..
//!  item: | key length, 3 | flags, 1 | value length, 4 | last access, 4 | expiry, 8 |
//!        | metadata length, 2 | metadata | key | value |
//!  page: | table, 1 | next bytes of the value |                  for a string or small collection
//!        | table, 1 | 1 if more follows, 1 | piece |             for a large collection
//! ```
//!
//! `table` is the Redis database number. The low flag bits indicate an expiry, metadata and pages,
//! and the high bits hold the value's [`Encoding`].
//!
//! A value longer than [`PAGE_BYTES`], or any [`Large`] collection, is omitted from its item and
//! follows in *pages*. Each table has at most one such value open at a time, so a page belongs to
//! the table's last incomplete item. Other blocks may appear between the pages. A long value is
//! thus copied, sent and written in small pieces.
//!
//! The metadata field is reserved for future table types. This version never writes it, and rejects
//! items that have it.

use crate::item::{ItemRef, KEY_BYTES_MAX, VALUE_BYTES_MAX};
use crate::key::KeyHasher;
use crate::value::Large;
use crate::value::{Encoding, Value};
use quorate_base::error::Damaged;
use quorate_base::ids::{Millis, TableIndex};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The error for bytes that are corrupt or were written by a newer version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedAt {
    /// The byte offset from the start of the log entry or stream.
    pub at: u64,
    /// A description of the problem.
    pub problem: String,
}

impl DamagedAt {
    /// Creates an error for the bytes at offset `at`.
    pub fn new(at: usize, problem: impl Into<String>) -> DamagedAt {
        DamagedAt { at: at as u64, problem: problem.into() }
    }
}

impl fmt::Display for DamagedAt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "damaged at byte {}: {}", self.at, self.problem)
    }
}

impl std::error::Error for DamagedAt {}

/// The size of a block header in bytes.
pub const BLOCK_BYTES: usize = 9;
/// The size in bytes above which the writer closes a block of items and starts a new one.
const ITEMS_BYTES: usize = 1 << 20;
/// The page size in bytes. Longer values are split into pages.
pub(crate) const PAGE_BYTES: usize = 256 << 10;
/// The maximum size of a block in bytes. One block must be able to hold a whole prepared
/// transaction.
pub const BLOCK_BYTES_MAX: usize = 1 << 31;
/// The size of an item's fixed header in bytes, which is also the minimum size of an item.
pub const ITEM_BYTES: usize = 12;
/// The flag for an item that has an expiry.
const EXPIRES: u8 = 1;
/// The flag for an item that has metadata.
const METADATA: u8 = 1 << 1;
/// The flag for an item whose value follows in pages.
const PAGED: u8 = 1 << 2;
/// The position of the encoding number in the flags byte.
const ENCODING_SHIFT: u32 = 3;

/// The type of a block's content.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum BlockKind {
    /// The header that describes the stream.
    Head = 1,
    /// A prepared transaction.
    Intent = 2,
    /// A transaction outcome that not all participants have confirmed.
    Outcome = 3,
    /// The finished transactions of one node.
    FinishedTxns = 4,
    /// Items of one table.
    Items = 5,
    /// The end of the stream, with the total item count.
    End = 6,
    /// The next part of a paged value.
    Page = 7,
    /// The replication state of a replica of eventual tables.
    Watermark = 8,
    /// A chunk of a long script's writes that is logged but not applied.
    Staged = 9,
    /// The receipts of one origin.
    Receipts = 10,
    /// A receipt or a fence of a proxy.
    ProxyReceipts = 11,
    /// The definitions of one table's search indexes, in a backup.
    Definitions = 12,
}

impl BlockKind {
    /// Decodes the first byte of a block. Returns `None` for an unknown kind.
    pub fn read(byte: u8) -> Option<BlockKind> {
        let kinds = [
            BlockKind::Head,
            BlockKind::Intent,
            BlockKind::Outcome,
            BlockKind::FinishedTxns,
            BlockKind::Items,
            BlockKind::End,
            BlockKind::Page,
            BlockKind::Watermark,
            BlockKind::Staged,
            BlockKind::Receipts,
            BlockKind::ProxyReceipts,
            BlockKind::Definitions,
        ];
        kinds.into_iter().find(|kind| *kind as u8 == byte)
    }
}

/// Appends a block that contains `value` as MessagePack.
pub fn put_value(out: &mut Vec<u8>, kind: BlockKind, value: &impl Serialize) {
    let start = begin_block(out, kind);
    let written = rmp_serde::encode::write(out, value);
    assert!(written.is_ok(), "serializing to memory cannot fail");
    end_block(out, start);
}

fn begin_block(out: &mut Vec<u8>, kind: BlockKind) -> usize {
    let start = out.len();
    out.push(kind as u8);
    out.extend_from_slice(&[0; BLOCK_BYTES - 1]);
    start
}

fn end_block(out: &mut [u8], start: usize) {
    let content = start + BLOCK_BYTES;
    let bytes = out.len() - content;
    assert!(bytes <= BLOCK_BYTES_MAX, "a block's length fits its length field");
    let checksum = checksum(out[start], &out[content..]);
    out[start + 1..start + 5].copy_from_slice(&(bytes as u32).to_le_bytes());
    out[start + 5..content].copy_from_slice(&checksum.to_le_bytes());
}

/// Returns the CRC-32 of a block's kind and content.
pub fn checksum(kind: u8, content: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&[kind]);
    hasher.update(content);
    hasher.finalize()
}

/// A writer for blocks of items.
pub struct ItemsWriter<'a> {
    out: &'a mut Vec<u8>,
    table: TableIndex,
    /// The offset of the open block in `out`.
    start: usize,
}

impl<'a> ItemsWriter<'a> {
    /// Starts a block for the items of `table`.
    pub fn begin(out: &'a mut Vec<u8>, table: TableIndex) -> ItemsWriter<'a> {
        let start = begin_block(out, BlockKind::Items);
        out.push(table.into());
        ItemsWriter { out, table, start }
    }

    /// Appends an item. Returns `true` if the value was omitted and the caller must write its
    /// pages.
    #[inline]
    pub fn put(&mut self, item: &ItemRef<'_>) -> bool {
        let (key, expires) = (item.key(), item.expires());
        let (value, is_large) = match item.value() {
            Value::Encoded(_, content) => (content, false),
            Value::Large(_) => (&[][..], true),
        };
        if self.out.len() - self.start > ITEMS_BYTES {
            end_block(self.out, self.start);
            self.start = begin_block(self.out, BlockKind::Items);
            self.out.push(self.table.into());
        }
        let paged = is_large || value.len() > PAGE_BYTES;
        let flags = if expires.is_some() { EXPIRES } else { 0 } | if paged { PAGED } else { 0 };
        let mut head = [0; ITEM_BYTES];
        head[0..4].copy_from_slice(&(key.len() as u32).to_le_bytes());
        head[3] = flags | item.encoding().number() << ENCODING_SHIFT;
        head[4..8].copy_from_slice(&(value.len() as u32).to_le_bytes());
        head[8..12].copy_from_slice(&item.access_stats().last_access().to_le_bytes());
        self.out.extend_from_slice(&head);
        if let Some(Millis(expires)) = expires {
            self.out.extend_from_slice(&expires.to_le_bytes());
        }
        self.out.extend_from_slice(key);
        if !paged {
            self.out.extend_from_slice(value);
        }
        paged
    }

    /// Finishes the block, or removes it if it has no items.
    pub fn end(self) {
        if self.out.len() == self.start + BLOCK_BYTES + 1 {
            self.out.truncate(self.start);
        } else {
            end_block(self.out, self.start);
        }
    }
}

/// Appends one page of `value`, starting at position `at`. Returns the position of the next page,
/// or `None` after the last page.
pub(crate) fn put_page(
    out: &mut Vec<u8>,
    table: TableIndex,
    value: Value<'_>,
    at: u64,
) -> Option<u64> {
    let start = begin_block(out, BlockKind::Page);
    out.push(table.into());
    let next = match value {
        Value::Encoded(_, content) => {
            let at = content.len().min(at as usize);
            let end = content.len().min(at + PAGE_BYTES);
            out.extend_from_slice(&content[at..end]);
            (end < content.len()).then_some(end as u64)
        }
        Value::Large(large) => {
            let more = out.len();
            out.push(0);
            let next = large.piece(at, PAGE_BYTES, out);
            out[more] = u8::from(next.is_some());
            next
        }
    };
    end_block(out, start);
    next
}

/// An item decoded from blocks.
#[derive(Clone, Copy, Debug)]
pub struct PagedItem<'a> {
    /// The item's table.
    pub table: TableIndex,
    /// The key.
    pub key: &'a [u8],
    /// The value.
    pub value: Value<'a>,
    /// The expiry time, if any.
    pub expires: Option<Millis>,
    /// The last-access time, in seconds since the Unix epoch. Only the low 24 bits are significant.
    pub last_access: u32,
}

/// The decoded fields that precede an item's key.
#[derive(Clone, Copy, Debug)]
struct ItemHead {
    key: usize,
    value: usize,
    paged: bool,
    encoding: Encoding,
    expires: Option<Millis>,
    last_access: u32,
}

impl ItemHead {
    /// Decodes the header at the start of `bytes`, and returns it with the remaining bytes.
    #[inline]
    fn read(bytes: &[u8]) -> Result<(ItemHead, &[u8]), Damaged> {
        const MALFORMED: &str = "malformed item";
        let (&[k0, k1, k2, flags, v0, v1, v2, v3, u0, u1, u2, u3], mut rest) =
            bytes.split_first_chunk::<ITEM_BYTES>().ok_or(MALFORMED)?;
        let encoding = Encoding::from_number(flags >> ENCODING_SHIFT)
            .ok_or("value encoding is not supported by this version")?;
        let mut expires = None;
        if flags & EXPIRES != 0 {
            let (moment, behind) = rest.split_first_chunk().ok_or(MALFORMED)?;
            expires = Some(Millis(u64::from_le_bytes(*moment)));
            rest = behind;
        }
        if flags & METADATA != 0 {
            return Err("item metadata is not supported by this version".into());
        }
        let value = u32::from_le_bytes([v0, v1, v2, v3]) as usize;
        if value > VALUE_BYTES_MAX {
            return Err("value exceeds the maximum length".into());
        }
        let head = ItemHead {
            key: u32::from_le_bytes([k0, k1, k2, 0]) as usize,
            value,
            paged: flags & PAGED != 0,
            encoding,
            expires,
            last_access: u32::from_le_bytes([u0, u1, u2, u3]),
        };
        Ok((head, rest))
    }

    fn item<'a>(self, table: TableIndex, key: &'a [u8], value: Value<'a>) -> PagedItem<'a> {
        let ItemHead { expires, last_access, .. } = self;
        PagedItem { table, key, value, expires, last_access }
    }
}

/// A key whose value cannot be decoded, although the checksums of its blocks are correct.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnreadableKey {
    /// The key's table.
    pub table: TableIndex,
    /// The key.
    pub key: Vec<u8>,
    /// The decoder's error.
    pub problem: Damaged,
}

impl fmt::Display for UnreadableKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let UnreadableKey { table, key, problem } = self;
        write!(f, "key \"{}\" of table {table} is unreadable ({problem})", key.escape_ascii())
    }
}

/// A decoder that reassembles items from item blocks and pages. Its errors describe the defect.
///
/// A value that cannot be decoded is not an error. The reader skips it, and the caller must check
/// [`PagesReader::take_unreadable`].
#[derive(Debug)]
pub struct PagesReader {
    /// The incomplete paged value of each table.
    open: BTreeMap<TableIndex, OpenItem>,
    /// The hasher with which decoded large collections index their fields and members.
    hasher: KeyHasher,
    unreadable: Vec<UnreadableKey>,
}

#[derive(Debug)]
struct OpenItem {
    head: ItemHead,
    key: Vec<u8>,
    content: Vec<u8>,
    large: Option<Large>,
    /// This item's first decoding error. Its remaining pages are skipped, and its key is reported
    /// as unreadable.
    decoded: Result<(), Damaged>,
}

impl PagesReader {
    /// Creates a reader whose decoded large collections use `hasher`.
    pub fn new(hasher: KeyHasher) -> PagesReader {
        PagesReader { open: BTreeMap::new(), hasher, unreadable: Vec::new() }
    }

    /// Decodes the content of an item block and passes each complete item to `put`.
    ///
    /// # Errors
    /// Fails if the block is malformed or `put` returns an error.
    pub fn items(
        &mut self,
        content: &[u8],
        mut put: impl FnMut(PagedItem<'_>) -> Result<(), Damaged>,
    ) -> Result<(), Damaged> {
        let (&table, mut rest) = content.split_first().ok_or("items of an invalid table")?;
        let table = stored_table(table)?;
        while !rest.is_empty() {
            let (head, behind) = ItemHead::read(rest)?;
            let cut = "malformed item";
            let (key, behind) = behind.split_at_checked(head.key).ok_or(cut)?;
            if head.paged {
                let large = Large::new(head.encoding, self.hasher);
                let open = OpenItem {
                    head,
                    key: key.to_vec(),
                    content: Vec::new(),
                    large,
                    decoded: Ok(()),
                };
                if self.open.insert(table, open).is_some() {
                    return Err("the value's pages are missing".into());
                }
                rest = behind;
                continue;
            }
            let (value, behind) = behind.split_at_checked(head.value).ok_or(cut)?;
            if head.encoding.is_large() {
                return Err("large collection stored inline".into());
            }
            match head.encoding.check(value) {
                Ok(()) => put(head.item(table, key, Value::Encoded(head.encoding, value)))?,
                Err(problem) => {
                    self.unreadable.push(UnreadableKey { table, key: key.to_vec(), problem })
                }
            }
            rest = behind;
        }
        Ok(())
    }

    /// Returns the number of items in the content of an items block, up to the first malformed one.
    pub(crate) fn count_items(&self, content: &[u8]) -> u64 {
        let (mut rest, mut count) = (content.get(1..).unwrap_or_default(), 0);
        while let Ok((head, behind)) = ItemHead::read(rest) {
            let length = head.key + if head.paged { 0 } else { head.value };
            (rest, count) = (behind.get(length..).unwrap_or_default(), count + 1);
        }
        count
    }

    /// Decodes the content of a page. If the page completes an item, passes the item to `put`.
    ///
    /// # Errors
    /// As for [`PagesReader::items`].
    pub fn page(
        &mut self,
        content: &[u8],
        mut put: impl FnMut(PagedItem<'_>) -> Result<(), Damaged>,
    ) -> Result<(), Damaged> {
        let (&table, page) = content.split_first().ok_or("page of an invalid table")?;
        let table = stored_table(table)?;
        let open = self.open.get_mut(&table).ok_or("page without an item")?;
        if let Some(large) = &mut open.large {
            let (more, piece) = page.split_first().ok_or("empty page")?;
            if open.decoded.is_ok() {
                open.decoded = large.take(piece);
            }
            if *more != 0 {
                return Ok(());
            }
        } else {
            if page.is_empty() || open.content.len() + page.len() > open.head.value {
                return Err("page does not belong at this position".into());
            }
            open.content.extend_from_slice(page);
            if open.content.len() < open.head.value {
                return Ok(());
            }
        }
        let Some(OpenItem { head, key, content, large, decoded }) = self.open.remove(&table) else {
            return Ok(());
        };
        let value = match &large {
            Some(large) => decoded.map(|()| Value::Large(large)),
            None => head.encoding.check(&content).map(|()| Value::Encoded(head.encoding, &content)),
        };
        match value {
            Ok(value) => return put(head.item(table, &key, value)),
            Err(problem) => self.unreadable.push(UnreadableKey { table, key, problem }),
        }
        Ok(())
    }

    /// Takes the keys that were skipped since the last call because their values could not be
    /// decoded.
    pub fn take_unreadable(&mut self) -> Vec<UnreadableKey> {
        std::mem::take(&mut self.unreadable)
    }

    /// Returns whether no paged value is still waiting for pages. If one is at the end of a stream,
    /// the stream is incomplete.
    pub fn is_whole(&self) -> bool {
        self.open.is_empty()
    }
}

const _: () = assert!(KEY_BYTES_MAX < 1 << 24, "a key's length takes three bytes");

/// Appends the end block for a stream of `items` items.
pub fn put_end(out: &mut Vec<u8>, items: u64) {
    put_value(out, BlockKind::End, &items);
}

fn stored_table(number: u8) -> Result<TableIndex, Damaged> {
    TableIndex::stored()
        .nth(number.into())
        .ok_or_else(|| format!("invalid table {number}"))
        .map_err(Damaged::from)
}

/// Deserialises the content of a block that [`put_value`] wrote.
pub fn read_value<'a, T: Deserialize<'a>>(content: &'a [u8]) -> Result<T, Damaged> {
    rmp_serde::from_slice(content).map_err(|error| error.to_string()).map_err(Damaged::from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::{IMAGE_BLOCK_BYTES, IMAGE_PREFIX_BYTES, ImageReader};
    use crate::tables::{Access, CopyPurpose, Expires, KeyHasher, Tables};

    type Held = BTreeMap<Vec<u8>, (Encoding, Vec<u8>)>;

    fn value(number: usize, bytes: usize) -> Vec<u8> {
        (0..bytes).map(|at| (at * 7 + number) as u8).collect()
    }

    fn put(tables: &mut Tables, key: &str, value: &[u8]) {
        tables.begin(Millis(1), Access::Write);
        let hash = tables.hasher().hash(key.as_bytes());
        tables.put(TableIndex::default(), hash, key.as_bytes(), value, Expires::Never);
    }

    fn append(tables: &mut Tables, key: &str, suffix: &[u8]) {
        tables.begin(Millis(1), Access::Write);
        let hash = tables.hasher().hash(key.as_bytes());
        tables.append(TableIndex::default(), hash, key.as_bytes(), suffix);
    }

    fn held(tables: &Tables) -> Held {
        let mut held = Held::new();
        tables.scan(TableIndex::default(), 0, usize::MAX, &mut |item| {
            held.insert(item.key().to_vec(), (item.encoding(), item.value().content().to_vec()));
        });
        held
    }

    /// Decodes `blocks`, and returns the items and the size of the largest block.
    fn read(blocks: &[u8], version: u8) -> Result<(Held, usize), String> {
        let mut prefix = *b"QRBK\0";
        prefix[IMAGE_PREFIX_BYTES - 1] = version;
        let (mut reader, mut rest) = (ImageReader::read(prefix)?, blocks);
        let (mut held, mut longest) = (Held::new(), 0);
        while let Some((head, behind)) = rest.split_first_chunk::<IMAGE_BLOCK_BYTES>() {
            let (content, behind) = behind.split_at(ImageReader::content_bytes(*head)?);
            longest = longest.max(content.len());
            reader.take(*head, content, &mut |item| {
                let twice = held.insert(
                    item.key.to_vec(),
                    (item.value.encoding(), item.value.content().to_vec()),
                );
                assert!(twice.is_none(), "each item appears once");
            })?;
            rest = behind;
        }
        reader.finish()?;
        Ok((held, longest))
    }

    const LENGTHS: [usize; 6] =
        [3, PAGE_BYTES - 1, PAGE_BYTES, PAGE_BYTES + 1, 2 * PAGE_BYTES, 5 * PAGE_BYTES + 9];

    fn tables() -> Tables {
        let mut tables = Tables::new(KeyHasher::new(5));
        for (number, bytes) in LENGTHS.into_iter().enumerate() {
            put(&mut tables, &format!("key{number}"), &value(number, bytes));
        }
        append(&mut tables, "key5", b"and more");
        tables
    }

    #[test]
    fn paged_values_are_consistent_under_concurrent_writes() {
        // Try every combination of key and step, so that some keys change between two of their
        // pages.
        for changed_at in 0..24 {
            for changed in 0..LENGTHS.len() {
                let mut tables = tables();
                let before = held(&tables);
                tables.keyspace.begin_copy(CopyPurpose::Snapshot);
                let (mut blocks, mut steps) = (Vec::new(), 0);
                loop {
                    let copied = blocks.len();
                    let more = tables.keyspace.copy_some(CopyPurpose::Snapshot, &mut blocks, 1);
                    if steps != changed_at + 1 {
                        let step = blocks.len() - copied;
                        assert!(step <= 2 * PAGE_BYTES + 100, "a step of {step} bytes");
                    }
                    if steps == changed_at {
                        match changed_at % 3 {
                            0 => put(&mut tables, &format!("key{changed}"), b"new"),
                            1 => append(&mut tables, &format!("key{changed}"), b"new"),
                            _ => tables.clear(TableIndex::default()),
                        }
                    }
                    steps += 1;
                    if !more {
                        break;
                    }
                }
                put_end(&mut blocks, before.len() as u64);
                let (read, longest) = read(&blocks, 1).unwrap();
                assert!(read == before, "key{changed} changed after step {changed_at}");
                assert!(longest <= PAGE_BYTES + 64, "a block of {longest} bytes");
                assert_eq!(tables.keyspace.copy_backlog(CopyPurpose::Snapshot), 0);
            }
        }
    }

    /// Returns the snapshot blocks and item count for a two-page value and a one-byte value.
    fn blocks() -> (Vec<Vec<u8>>, u64) {
        let mut tables = Tables::new(KeyHasher::new(5));
        put(&mut tables, "long", &value(1, PAGE_BYTES + 1));
        put(&mut tables, "short", b"1");
        tables.keyspace.begin_copy(CopyPurpose::Snapshot);
        let mut blocks = Vec::new();
        loop {
            let mut block = Vec::new();
            let more = tables.keyspace.copy_some(CopyPurpose::Snapshot, &mut block, 1);
            if !block.is_empty() {
                blocks.push(block);
            }
            if !more {
                return (blocks, 2);
            }
        }
    }

    #[test]
    fn missing_or_misplaced_pages_are_rejected() {
        let (blocks, items) = blocks();
        assert_eq!(blocks.len(), 4, "short items, the long one, its pages");
        let mut end = Vec::new();
        put_end(&mut end, items);
        let read_in_order = |order: &[usize]| {
            let chosen: Vec<&[u8]> = order.iter().map(|at| blocks[*at].as_slice()).collect();
            read(&[chosen.concat(), end.clone()].concat(), 1).map(|(held, _)| held.len())
        };
        assert_eq!(read_in_order(&[0, 1, 2, 3]), Ok(2));
        assert_eq!(read_in_order(&[1, 2, 0, 3]), Ok(2), "others may come in between");
        assert!(read_in_order(&[0, 1, 2]).unwrap_err().contains("found 1 items, expected 2"));
        assert!(read_in_order(&[0, 2, 3]).unwrap_err().contains("page without an item"));
        assert!(read_in_order(&[0, 1, 1, 2, 3]).unwrap_err().contains("pages are missing"));
        assert!(read_in_order(&[0, 1, 2, 2]).unwrap_err().contains("does not belong"));
        assert!(read_in_order(&[0, 1, 2, 3, 3]).unwrap_err().contains("page without an item"));
    }

    #[test]
    fn unreadable_values_are_skipped_and_named() {
        let mut reader = PagesReader::new(KeyHasher::unseeded());
        let item = |key: u8, encoding: Encoding, flags: u8| {
            [1, 0, 0, encoding.number() << ENCODING_SHIFT | flags, 1, 0, 0, 0, 0, 0, 0, 0, key]
        };
        let (small, good) = (item(b's', Encoding::IntSet, 0), item(b'g', Encoding::Plain, 0));
        let items =
            [&[0][..], &small, b"?", &item(b'x', Encoding::Stream, PAGED), &good, b"v"].concat();
        let mut keys = Vec::new();
        let mut put = |item: PagedItem<'_>| {
            keys.push(item.key.to_vec());
            Ok(())
        };
        reader.items(&items, &mut put).unwrap();
        // The stream's first page is invalid, and its last page is valid.
        reader.page(&[0, 1, 99], &mut put).unwrap();
        reader.page(&[0, 0], &mut put).unwrap();
        assert!(reader.is_whole());
        assert_eq!(keys, [b"g"]);
        let skipped: Vec<Vec<u8>> =
            reader.take_unreadable().into_iter().map(|one| one.key).collect();
        assert_eq!(skipped, [b"s", b"x"]);
    }

    #[test]
    fn unknown_formats_give_descriptive_errors() {
        let block = |flags: u8| {
            let mut out = Vec::new();
            let start = begin_block(&mut out, BlockKind::Items);
            out.push(0);
            out.extend_from_slice(&[1, 0, 0, flags, 1, 0, 0, 0, 0, 0, 0, 0, b'k', b'v']);
            end_block(&mut out, start);
            put_end(&mut out, 1);
            out
        };
        assert!(read(&block(0), 1).is_ok());
        assert!(read(&block(METADATA), 1).unwrap_err().contains("metadata"));
        assert!(read(&block(31 << ENCODING_SHIFT), 1).unwrap_err().contains("encoding"));
        assert!(read(&block(0), 3).unwrap_err().contains("file version 3, expected 1"));
        // Development builds numbered their images from 1 too, after another magic number.
        assert!(ImageReader::read(*b"QRIM\x01").is_err());
    }
}
