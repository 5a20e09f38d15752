//! Decodes a value in one of Redis's formats into its elements.
//!
//! `RESTORE` decodes a value whole. The import of an RDB file decodes a large value in *parts* of
//! bounded size, each of which is a smaller value of the same type.

pub(super) mod read_stream;

use self::read_stream::{StreamLayout, read_stream};
use super::input::{PayloadReader, RESTORED_BYTES_MAX, StringHead};
use super::intset::read_intset;
use super::legacy::{read_ziplist, read_zipmap};
use super::listpack::{EntryVisitor, PackedEntry, read_listpack};
use super::stream::DumpedStream;
use super::strings::Strings;
use super::{code, module};
use crate::call::VALUE_BYTES_MAX;
use quorate_store::fields::EXPIRY_MAX;
use quorate_store::tables::KeyHasher;
use quorate_store::value::ValueBuf;

/// The size in bytes by which one element may make a part exceed its size.
const ELEMENT_BYTES_MAX: usize = 32 << 20;

/// The maximum size in bytes of a listpack, ziplist, zipmap or intset in a value that is decoded in
/// parts. Each is held in memory whole.
const CONTAINER_BYTES_MAX: usize = 64 << 20;

/// A value, or a part of one.
///
/// Members and fields may contain duplicates, which are detected when the set or hash is built.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Dumped {
    /// A string.
    String(Vec<u8>),
    /// The elements of a list.
    List(Strings),
    /// The members of a set.
    Set(Strings),
    /// The alternating fields and values of a hash.
    Hash(Strings),
    /// The alternating fields and values of a hash, and each field's expiry as a Unix time in
    /// milliseconds (0 for no expiry).
    ExpiringHash(Strings, Vec<u64>),
    /// The members of a sorted set and their scores, which are never NaN.
    SortedSet(Strings, Vec<f64>),
    /// A stream.
    Stream(Box<DumpedStream>),
    /// A whole value of a module type, which its descriptor has already built.
    Module(ValueBuf),
}

impl Dumped {
    /// Decodes a whole value of type `code`. Returns `None` if the value is malformed, empty or too
    /// large, or does not consume the rest of the payload.
    pub(super) fn read(
        code: u8,
        payload: &mut PayloadReader<'_>,
        hasher: KeyHasher,
    ) -> Option<Dumped> {
        let (limits, mut sink) = (DecodeLimits::whole(RESTORED_BYTES_MAX), |_, _| ());
        let mut decoder = ValueDecoder { hasher, ..ValueDecoder::new(payload, limits, &mut sink) };
        let value = decoder.read(code)?;
        let is_valid = decoder.unsupported.is_none() && !value.is_empty_collection();
        (is_valid && payload.rest().is_empty()).then_some(value)
    }

    /// Returns the number of bytes of a string, or of elements, fields or entries of a collection.
    pub(super) fn len(&self) -> usize {
        match self {
            Dumped::String(string) => string.len(),
            Dumped::List(strings) | Dumped::Set(strings) | Dumped::SortedSet(strings, _) => {
                strings.len()
            }
            Dumped::Hash(strings) | Dumped::ExpiringHash(strings, _) => strings.len() / 2,
            Dumped::Stream(stream) => stream.entries.len(),
            Dumped::Module(_) => 1,
        }
    }

    /// Returns whether the value is empty and of a type that must not be stored empty.
    pub(super) fn is_empty_collection(&self) -> bool {
        self.len() == 0 && !matches!(self, Dumped::String(_) | Dumped::Stream(_))
    }
}

/// The bounds on the memory of a [`ValueDecoder`], in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct DecodeLimits {
    /// The size at which a part is complete.
    pub part: usize,
    /// The maximum size of a part of a collection.
    part_max: usize,
    /// The maximum size of a listpack or a similar container.
    container: usize,
}

impl DecodeLimits {
    /// Returns the limits for decoding a value of at most `bytes_max` bytes as one part.
    pub(super) fn whole(bytes_max: usize) -> DecodeLimits {
        DecodeLimits { part: usize::MAX, part_max: bytes_max, container: usize::MAX }
    }

    /// Returns the limits for decoding a value in parts of about `bytes` bytes.
    pub(super) fn parts(bytes: usize) -> DecodeLimits {
        let part = bytes.clamp(1, ELEMENT_BYTES_MAX);
        DecodeLimits { part, part_max: part + ELEMENT_BYTES_MAX, container: CONTAINER_BYTES_MAX }
    }
}

/// The decoder of one value. Its methods return `None` if the value is malformed.
pub(super) struct ValueDecoder<'d, 'a> {
    pub input: &'d mut PayloadReader<'a>,
    pub limits: DecodeLimits,
    /// The hasher for the value of a module type.
    hasher: KeyHasher,
    /// The receiver of every part except the last, and of the input's offset.
    sink: &'d mut dyn FnMut(Dumped, u64),
    /// A description of the value, if Quorate cannot store it. The decoder then skips to the end of
    /// the value, and its result is meaningless.
    pub unsupported: Option<String>,
}

impl<'d, 'a> ValueDecoder<'d, 'a> {
    pub(super) fn new(
        input: &'d mut PayloadReader<'a>,
        limits: DecodeLimits,
        sink: &'d mut dyn FnMut(Dumped, u64),
    ) -> ValueDecoder<'d, 'a> {
        ValueDecoder { input, limits, hasher: KeyHasher::unseeded(), sink, unsupported: None }
    }

    /// Decodes a value of type `code`, and returns its last part.
    pub(super) fn read(&mut self, code: u8) -> Option<Dumped> {
        let layout = match code {
            _ if !code::is_known(code, self.input.is_valkey()) => return None,
            code::STRING => return self.read_string(),
            code::MODULE | code::ARRAY => {
                let value = match code {
                    code::MODULE => module::read_value(self.input, self.hasher)?,
                    _ => module::skip_array(self.input)
                        .map(|()| Err("a value of type array".into()))?,
                };
                let value = value.map_err(|description| self.unsupported = Some(description));
                return Some(Dumped::Module(value.unwrap_or_default()));
            }
            code::STREAM => StreamLayout::First,
            code::STREAM_2 => StreamLayout::Counted,
            code::STREAM_3 => StreamLayout::Active,
            code::STREAM_4 => StreamLayout::Idempotent,
            code::STREAM_5 => StreamLayout::Released,
            _ => return self.read_collection(code),
        };
        read_stream(self, layout).map(|stream| Dumped::Stream(Box::new(stream)))
    }

    /// Passes a complete part to the sink.
    pub(super) fn emit(&mut self, part: Dumped) {
        if self.unsupported.is_none() {
            (self.sink)(part, self.input.offset());
        }
    }

    /// Marks the value as unsupported. The first reason is retained.
    pub(super) fn reject(&mut self, reason: impl FnOnce() -> String) {
        self.unsupported.get_or_insert_with(reason);
    }

    /// Appends a container's entry to `strings`, or an empty string if the entry does not fit.
    pub(super) fn push_entry(
        &mut self,
        entry: PackedEntry<'_>,
        strings: &mut Strings,
    ) -> Option<()> {
        let mut digits = itoa::Buffer::new();
        let bytes = match entry {
            PackedEntry::Bytes(bytes) => bytes,
            PackedEntry::Integer(integer) => digits.format(integer).as_bytes(),
        };
        let fits = self.admit(bytes.len(), strings);
        strings.push(if fits { bytes } else { &[] })
    }

    /// Reads a string that holds a container. The inner `None` means that it was too large and has
    /// been skipped.
    pub(super) fn read_container(&mut self) -> Option<Option<Vec<u8>>> {
        let head = self.input.string_head()?;
        if head.len() > self.limits.container {
            self.reject(|| format!("a value with a packed node of {} bytes", head.len()));
            return self.input.skip_body(head).map(|()| None);
        }
        let mut container = Vec::new();
        self.input.append_body(head, &mut container)?;
        Some(Some(container))
    }

    /// Returns whether a string of `length` bytes fits in `strings`, and rejects the value if not.
    fn admit(&mut self, length: usize, strings: &Strings) -> bool {
        let fits = strings.bytes_with(length) <= self.limits.part_max;
        if !fits {
            let mib = self.limits.part_max.min(ELEMENT_BYTES_MAX) >> 20;
            self.reject(|| format!("a value with an element of more than {mib} MiB"));
        }
        fits
    }

    fn read_string(&mut self) -> Option<Dumped> {
        let head = self.input.string_head()?;
        if head.len() > VALUE_BYTES_MAX {
            self.reject(|| format!("a string of more than {} MiB", VALUE_BYTES_MAX >> 20));
            return self.input.skip_body(head).map(|()| Dumped::String(Vec::new()));
        }
        let emit = &mut |chunk, offset| (self.sink)(Dumped::String(chunk), offset);
        self.input.split_body(head, self.limits.part, emit).map(Dumped::String)
    }

    fn read_collection(&mut self, code: u8) -> Option<Dumped> {
        use RowKind::{ExpiringHash, Hash, List, Set, SortedSet};
        let (kind, container): (RowKind, ContainerReader) = match code {
            code::LIST => return self.read_rows(List, Self::push_string),
            code::SET => return self.read_rows(Set, Self::push_string),
            code::HASH => return self.read_rows(Hash, Self::push_pair),
            code::SORTED_SET | code::SORTED_SET_2 => return self.read_sorted_set(code),
            code::VALKEY_HASH_EXPIRING if self.input.is_valkey() => return self.read_valkey_hash(),
            code::HASH_EXPIRING_PRE_GA => return self.read_expiring_hash(1),
            code::HASH_EXPIRING => {
                let earliest = u64::from_le_bytes(self.input.array()?);
                return self.read_expiring_hash(earliest);
            }
            code::LIST_QUICKLIST => {
                return self.read_rows(List, |this, rows| this.push_container(read_ziplist, rows));
            }
            code::LIST_QUICKLIST_2 => {
                return self.read_rows(List, |this, rows| match this.input.length()? {
                    code::PLAIN_NODE => this.push_string(rows),
                    code::PACKED_NODE => this.push_container(read_listpack, rows),
                    _ => None,
                });
            }
            code::LIST_ZIPLIST => (List, read_ziplist),
            code::SET_INTSET => (Set, read_intset),
            code::SET_LISTPACK => (Set, read_listpack),
            code::HASH_ZIPMAP => (Hash, read_zipmap),
            code::HASH_ZIPLIST => (Hash, read_ziplist),
            code::HASH_LISTPACK => (Hash, read_listpack),
            code::HASH_EXPIRING_LISTPACK_PRE_GA => (ExpiringHash, read_listpack),
            code::HASH_EXPIRING_LISTPACK => {
                // Skip the earliest expiry time, which can be derived from the fields.
                self.input.skip(8)?;
                (ExpiringHash, read_listpack)
            }
            code::SORTED_SET_ZIPLIST => (SortedSet, read_ziplist),
            code::SORTED_SET_LISTPACK => (SortedSet, read_listpack),
            _ => return None,
        };
        let mut rows = ElementRows::new(kind);
        self.push_container(container, &mut rows)?;
        Some(rows.take())
    }

    /// Reads a count, and calls `read` that many times.
    fn read_rows(
        &mut self,
        kind: RowKind,
        read: impl Fn(&mut Self, &mut ElementRows) -> Option<()>,
    ) -> Option<Dumped> {
        let mut rows = ElementRows::new(kind);
        for _ in 0..self.input.length()? {
            read(self, &mut rows)?;
        }
        Some(rows.take())
    }

    fn read_sorted_set(&mut self, code: u8) -> Option<Dumped> {
        self.read_rows(RowKind::SortedSet, |this, rows| {
            this.push_string(rows)?;
            rows.scores.push(match code {
                code::SORTED_SET => read_text_score(this.input)?,
                _ => number(f64::from_le_bytes(this.input.array()?))?,
            });
            Some(())
        })
    }

    /// Reads a hash in which each field is preceded by its expiry time. The stored number is 1 for
    /// the time `earliest`, and 0 for no expiry.
    fn read_expiring_hash(&mut self, earliest: u64) -> Option<Dumped> {
        self.read_rows(RowKind::ExpiringHash, |this, rows| {
            let moment = match this.input.length()? {
                0 => 0,
                after => earliest.checked_add(after - 1).filter(|at| *at <= EXPIRY_MAX.0)?,
            };
            this.push_pair(rows)?;
            rows.moments.push(moment);
            Some(())
        })
    }

    /// Reads a hash in which each value is followed by its expiry time, or by -1 for no expiry.
    fn read_valkey_hash(&mut self) -> Option<Dumped> {
        self.read_rows(RowKind::ExpiringHash, |this, rows| {
            this.push_pair(rows)?;
            rows.moments.push(match i64::from_le_bytes(this.input.array()?) {
                -1 => 0,
                // Valkey accepts later times than Redis and Quorate, whose limit is the year 4199.
                moment => moment.clamp(1, EXPIRY_MAX.0 as i64) as u64,
            });
            Some(())
        })
    }

    /// Starts a row with the next string.
    fn push_string(&mut self, rows: &mut ElementRows) -> Option<()> {
        self.start_row(rows);
        self.append_string(&mut rows.strings)
    }

    /// Starts a row with the next two strings.
    fn push_pair(&mut self, rows: &mut ElementRows) -> Option<()> {
        self.push_string(rows)?;
        self.append_string(&mut rows.strings)
    }

    fn append_string(&mut self, strings: &mut Strings) -> Option<()> {
        let mut head = self.input.string_head()?;
        if !self.admit(head.len(), strings) {
            self.input.skip_body(head)?;
            head = StringHead::Plain { length: 0 };
        }
        strings.append(|bytes| self.input.append_body(head, bytes))
    }

    /// Reads a container, whose entries form whole rows.
    fn push_container(&mut self, read: ContainerReader, rows: &mut ElementRows) -> Option<()> {
        let Some(container) = self.read_container()? else { return Some(()) };
        let mut column = 0;
        read(&container, &mut |entry| {
            match (rows.kind, column) {
                (RowKind::SortedSet, 1) => rows.scores.push(match entry {
                    PackedEntry::Integer(score) => score as f64,
                    PackedEntry::Bytes(text) => parse_score(text)?,
                }),
                (RowKind::ExpiringHash, 2) => {
                    let moment = u64::try_from(entry.integer()?).ok();
                    rows.moments.push(moment.filter(|moment| *moment <= EXPIRY_MAX.0)?);
                }
                (_, 0) => {
                    self.start_row(rows);
                    self.push_entry(entry, &mut rows.strings)?;
                }
                _ => self.push_entry(entry, &mut rows.strings)?,
            }
            column = if column + 1 == rows.kind.columns() { 0 } else { column + 1 };
            Some(())
        })?;
        (column == 0).then_some(())
    }

    /// Emits the rows if they fill a part. This precedes each row, so the last part is not empty.
    fn start_row(&mut self, rows: &mut ElementRows) {
        if rows.strings.cost() >= self.limits.part || self.unsupported.is_some() {
            self.emit(rows.take());
        }
    }
}

/// A function that passes each entry of a container to a visitor.
type ContainerReader = fn(&[u8], EntryVisitor<'_>) -> Option<()>;

/// The type of a collection, which determines the columns of its rows.
#[derive(Clone, Copy)]
enum RowKind {
    List,
    Set,
    Hash,
    ExpiringHash,
    SortedSet,
}

impl RowKind {
    fn columns(self) -> usize {
        match self {
            RowKind::List | RowKind::Set => 1,
            RowKind::Hash | RowKind::SortedSet => 2,
            RowKind::ExpiringHash => 3,
        }
    }
}

/// The elements of the part that is being decoded. A row is one element with its value, score or
/// expiry time.
struct ElementRows {
    kind: RowKind,
    strings: Strings,
    scores: Vec<f64>,
    moments: Vec<u64>,
}

impl ElementRows {
    fn new(kind: RowKind) -> ElementRows {
        ElementRows {
            kind,
            strings: Strings::preallocated(),
            scores: Vec::new(),
            moments: Vec::new(),
        }
    }

    /// Removes all rows and returns them as a part.
    fn take(&mut self) -> Dumped {
        use std::mem::take;
        let (strings, scores, moments) =
            (take(&mut self.strings), take(&mut self.scores), take(&mut self.moments));
        match self.kind {
            RowKind::List => Dumped::List(strings),
            RowKind::Set => Dumped::Set(strings),
            RowKind::Hash => Dumped::Hash(strings),
            RowKind::ExpiringHash => Dumped::ExpiringHash(strings, moments),
            RowKind::SortedSet => Dumped::SortedSet(strings, scores),
        }
    }
}

/// Returns the total decompressed size in bytes of the strings in a value of type `code`. It reads
/// only their lengths and decompresses nothing. Returns `None` if the value is malformed.
pub(super) fn unpacked_bytes(code: u8, payload: &mut PayloadReader<'_>) -> Option<usize> {
    if matches!(code, code::HASH_EXPIRING | code::HASH_EXPIRING_LISTPACK) {
        payload.skip(8)?;
    }
    // Each row has this many lengths, then strings, then further bytes.
    let (lengths, strings, trailing) = match code {
        code::LIST | code::SET | code::LIST_QUICKLIST | code::SORTED_SET => (0, 1, 0),
        code::SORTED_SET_2 => (0, 1, 8),
        code::LIST_QUICKLIST_2 => (1, 1, 0),
        code::HASH | code::STREAM | code::STREAM_2 | code::STREAM_3 => (0, 2, 0),
        code::STREAM_4 | code::STREAM_5 => (0, 2, 0),
        code::VALKEY_HASH_EXPIRING if payload.is_valkey() => (0, 2, 8),
        code::HASH_EXPIRING | code::HASH_EXPIRING_PRE_GA => (1, 2, 0),
        code::MODULE => return payload.length().and_then(|_| module::skip_fields(payload)),
        _ => return payload.skip_string(),
    };
    let mut bytes = 0usize;
    for _ in 0..payload.length()? {
        payload.skip_lengths(lengths)?;
        for _ in 0..strings {
            bytes = bytes.saturating_add(payload.skip_string()?);
        }
        payload.skip(trailing)?;
        if code == code::SORTED_SET {
            read_text_score(payload)?;
        }
    }
    Some(bytes)
}

fn number(score: f64) -> Option<f64> {
    (!score.is_nan()).then_some(score)
}

fn parse_score(text: &[u8]) -> Option<f64> {
    number(std::str::from_utf8(text).ok()?.parse().ok()?)
}

/// Reads a score in length-prefixed text form. The lengths 0xfd, 0xfe and 0xff stand for NaN
/// (rejected), infinity and negative infinity.
fn read_text_score(payload: &mut PayloadReader<'_>) -> Option<f64> {
    match payload.byte()? {
        0xff => Some(f64::NEG_INFINITY),
        0xfe => Some(f64::INFINITY),
        0xfd => None,
        length => {
            let mut text = Vec::new();
            payload.append_raw(length.into(), &mut text)?;
            parse_score(&text)
        }
    }
}
