//! The binary format of a partition's log entries.
//!
//! An entry contains a timestamp and the ordered mutations that the leader batched into one
//! proposal. It is applied as a whole. Replicas must run a write at the same timestamp as the
//! leader, so a *time* section advances the timestamp for the mutations after it. Numbers are
//! little-endian.
//!
//! ```text
//! | version | timestamp | section | section | ..
//! | 1 byte  | 8         |
//!
//!   version: the low seven bits; the top bit forces a sync regardless of the table's durability
//!
//!   section: | kind, 1 | length, 4 | content |
//!      runs: | arguments, 4 | operations, 4 | ends | heads | argument bytes |
//!   markers: | transaction, 22 | committed, 1 | ..
//! ```
//!
//! Most mutations are single operations, so consecutive operations share one *runs* section with
//! the layout of a [`quorate_batch::Batch`]. Decoding copies only the *ends* (argument offsets) and
//! the *heads* (each operation's code, table and other metadata); the arguments are used in place.
//! Every other mutation has its own section. The first section holds the *markers*, if any:
//! transaction outcomes that the leader has already acted on.
//!
//! Decoding validates its input. An entry that is malformed, or has an unknown version or section
//! kind, causes an error and never a panic. The error does not indicate where the log may be
//! truncated; the WAL decides that from its checksums.

use bytes::Bytes;
use quorate_base::ids::{Incarnation, Millis, NodeId, PartitionId, ReplicaId, TableIndex, TxnId};
use quorate_batch::encoded_ops::{EncodedOps, OPS_HEADER_BYTES};
use quorate_batch::receipt::{ReceiptRelease, RequestId};
use quorate_batch::tag::WindowTag;
use quorate_batch::{END_BYTES, HEAD_BYTES, Op, put_end, put_head};
use quorate_cluster::comparison::Comparison;
use quorate_consensus::Arena;
use quorate_store::pages::DamagedAt;
use quorate_txn::prepared_part::{self, PreparedPart, TXN_BYTES, put_txn, read_txn};
use quorate_txn::protocol::{Decision, LockRequest, Participants, Prepare};

/// The format version, stored in an entry's first byte.
const VERSION: u8 = 1;
/// The flag in the first byte that requires the entry to be synced before it is acknowledged
/// ([`must_sync`]).
const SYNCED: u8 = 1 << 7;
/// The size in bytes of an entry's version and timestamp, which precede the first section.
const PREFIX_BYTES: usize = 9;
/// The size of a section header in bytes.
const SECTION_BYTES: usize = 5;

/// The size of an outcome marker in bytes.
const MARKER_BYTES: usize = TXN_BYTES + 1;

/// A transaction outcome that the leader has already acted on, to be logged for the other replicas.
#[derive(Debug)]
pub struct OutcomeMarker {
    /// The transaction whose outcome the marker records.
    pub txn: TxnId,
    /// Whether the transaction committed or aborted.
    pub decision: Decision,
    /// Whether the entry with this marker must be synced before it is acknowledged.
    pub synced: bool,
    /// The participants that may retain this commit for this partition. They receive a confirmation
    /// once the marker is logged. This field is not encoded.
    pub confirm_to: Participants,
    /// The replies that the Coordinator may lack, or nothing. They get a section of their own.
    pub receipt: Vec<u8>,
}

/// The encoded outcome markers of an entry.
#[derive(Clone, Copy, Debug)]
pub struct OutcomeMarkers<'a>(&'a [[u8; MARKER_BYTES]]);

impl OutcomeMarkers<'_> {
    /// Decodes the markers in order.
    pub fn iter(&self) -> impl Iterator<Item = (TxnId, Decision)> {
        self.0.iter().filter_map(|mark| read_outcome(mark))
    }
}

/// A change of a replica's [`ProxyReceipts`](crate::replica::ProxyReceipts).
#[derive(Clone, Copy, Debug)]
pub enum ProxyRecord<'a> {
    /// An encoded list of receipts, for the writes of the same entry.
    Receipts(WindowTag, &'a [u8]),
    /// Such a list for the preceding prepare. It counts only if that transaction commits.
    Prepared(TxnId, WindowTag, &'a [u8]),
    /// The end of a window.
    Fence(WindowTag),
    /// The removal of expired entries.
    Expiry,
}

impl ProxyRecord<'_> {
    /// Appends the number of the variant, and then its fields.
    fn encode(&self, out: &mut Vec<u8>) {
        let (window, list) = match *self {
            ProxyRecord::Expiry => return out.push(0),
            ProxyRecord::Fence(window) => {
                out.push(1);
                (window, &[][..])
            }
            ProxyRecord::Receipts(window, list) => {
                out.push(2);
                (window, list)
            }
            ProxyRecord::Prepared(txn, window, list) => {
                out.push(3);
                put_txn(out, txn);
                (window, list)
            }
        };
        window.encode(out);
        out.extend_from_slice(list);
    }

    fn decode(content: &[u8]) -> Option<ProxyRecord<'_>> {
        Some(match content.split_first()? {
            (0, []) => ProxyRecord::Expiry,
            (1, rest) => ProxyRecord::Fence(WindowTag::decode(rest)?.0),
            (2, rest) => {
                WindowTag::decode(rest).map(|(window, list)| ProxyRecord::Receipts(window, list))?
            }
            (3, rest) => {
                let (txn, rest) = read_txn(rest)?;
                let (window, list) = WindowTag::decode(rest)?;
                ProxyRecord::Prepared(txn, window, list)
            }
            _ => return None,
        })
    }
}

/// The type tag of a section.
#[derive(Clone, Copy)]
enum SectionKind {
    Runs = 1,
    Expire = 2,
    Decide = 4,
    Applied = 5,
    Began = 6,
    Part = 7,
    CommitMarkers = 8,
    Watermarks = 9,
    Evict = 10,
    Writer = 11,
    Time = 12,
    Executed = 13,
    Comparison = 14,
    Stage = 15,
    ApplyStaged = 16,
    DiscardStaged = 17,
    Receipt = 18,
    Release = 19,
    Proxy = 20,
}

/// A builder that collects mutations for the next entry. It is reusable: [`EntryWriter::take`]
/// empties it but retains its buffers.
#[derive(Debug, Default)]
pub struct EntryWriter {
    /// The completed sections.
    sections: Vec<u8>,
    /// The argument bytes of the open section of single operations. `ends` and `heads` hold that
    /// section's encoded end offsets and operation heads.
    data: Vec<u8>,
    ends: Vec<u8>,
    heads: Vec<u8>,
    mutations: usize,
    synced: bool,
    /// The first and the latest timestamp that was set for the mutations.
    times: Option<(Millis, Millis)>,
    arena: Arena,
}

/// Returns whether an entry must be synced before it is acknowledged, even if its table does not
/// require that. Such an entry belongs to a transaction that also writes to a table that does.
pub fn must_sync(entry: &[u8]) -> bool {
    entry.first().is_some_and(|version| version & SYNCED != 0)
}

/// The capacity in bytes that each of a writer's buffers retains for the next entry.
const BUFFER_BYTES_RETAINED: usize = 128 << 10;

impl EntryWriter {
    /// Creates an empty writer.
    pub fn new() -> EntryWriter {
        EntryWriter::default()
    }

    /// Returns whether the writer contains no mutation and no timestamp.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.mutations == 0 && self.times.is_none()
    }

    /// Returns the number of mutations in the writer.
    #[inline]
    #[cfg(test)]
    pub(crate) fn mutations(&self) -> usize {
        self.mutations
    }

    /// Returns the size in bytes of the entry that [`EntryWriter::take`] would produce now.
    #[inline]
    pub fn bytes(&self) -> usize {
        let open = match self.heads.len() {
            0 => 0,
            heads => SECTION_BYTES + OPS_HEADER_BYTES + self.data.len() + self.ends.len() + heads,
        };
        PREFIX_BYTES + self.sections.len() + open
    }

    /// Sets the timestamp of the following mutations, and makes the entry non-empty.
    #[inline]
    pub(crate) fn set_time(&mut self, timestamp: Millis) {
        match &mut self.times {
            Some((_, latest)) if *latest >= timestamp => {}
            Some((_, latest)) => {
                *latest = timestamp;
                self.section(SectionKind::Time, |out| out.extend(timestamp.0.to_le_bytes()));
            }
            None => self.times = Some((timestamp, timestamp)),
        }
    }

    /// Appends a single operation.
    #[inline]
    pub fn run(&mut self, op: &Op<'_>) {
        let start = self.data.len() as u32;
        self.data.extend_from_slice(op.args.bytes());
        op.args.ends().for_each(|end| put_end(&mut self.ends, start + end));
        put_head(&mut self.heads, op.head, (self.ends.len() / END_BYTES) as u32);
        self.mutations += 1;
    }

    /// Appends the removal of an expired item.
    pub fn expire(&mut self, table: TableIndex, key: &[u8]) {
        self.section(SectionKind::Expire, |out| {
            out.push(table.into());
            out.extend_from_slice(key);
        });
    }

    /// Appends the eviction of a key. See [`crate::replica::Mutation::Evict`].
    pub fn evict(&mut self, table: TableIndex, key: &[u8], only_expiring: bool) {
        self.section(SectionKind::Evict, |out| {
            out.extend_from_slice(&[table.into(), only_expiring.into()]);
            out.extend_from_slice(key);
        });
    }

    /// Appends a prepare, which creates an intent that keeps `lock_requests` locked.
    pub fn prepare(&mut self, prepare: &Prepare, lock_requests: &[LockRequest]) {
        // Watched keys are included in `lock_requests`. Their versions were checked earlier and
        // need not be logged.
        self.section(SectionKind::Part, |out| {
            prepared_part::put(out, prepare, &prepare.part.batch, lock_requests)
        });
    }

    /// Appends the prepare of a single-partition transaction that the leader has executed.
    pub(crate) fn executed(&mut self, prepare: &Prepare) {
        self.section(SectionKind::Executed, |_| {});
        self.prepare(prepare, &[]);
    }

    /// Appends the decision to commit or abort a transaction.
    pub fn decide(&mut self, txn: TxnId, decision: Decision) {
        self.section(SectionKind::Decide, |out| put_outcome(out, txn, decision));
    }

    /// Appends a participant's confirmation that it has logged these commits.
    pub fn applied(&mut self, txns: &[TxnId], from: PartitionId) {
        self.confirmations(SectionKind::Applied, txns, from);
    }

    /// Appends a participant's confirmation of all commits below these low watermarks.
    pub(crate) fn low_watermarks(&mut self, watermarks: &[TxnId], from: PartitionId) {
        self.confirmations(SectionKind::Watermarks, watermarks, from);
    }

    fn confirmations(&mut self, kind: SectionKind, txns: &[TxnId], from: PartitionId) {
        self.section(kind, |out| {
            txns.iter().for_each(|txn| put_txn(out, *txn));
            out.extend_from_slice(&from.0.to_le_bytes());
        });
    }

    /// Appends a node's new incarnation. Transactions of its earlier incarnations can then no
    /// longer prepare.
    pub fn new_incarnation(&mut self, node: NodeId, incarnation: Incarnation) {
        self.section(SectionKind::Began, |out| {
            out.extend_from_slice(&node.0.to_le_bytes());
            out.extend_from_slice(&incarnation.0.to_le_bytes());
        });
    }

    /// Appends the id under which the later entries of an eventual table write.
    pub(crate) fn writer(&mut self, writer: ReplicaId) {
        self.section(SectionKind::Writer, |out| out.extend_from_slice(&writer.0.to_le_bytes()));
    }

    /// Appends the new state of the replicas' comparison.
    pub(crate) fn comparison(&mut self, comparison: &Comparison) {
        self.section(SectionKind::Comparison, |out| {
            let written = rmp_serde::encode::write(out, comparison);
            assert!(written.is_ok(), "serializing to memory cannot fail");
        });
    }

    /// Appends a chunk of [staged writes](crate::replica::StagedWrites), in the layout of a runs
    /// section.
    pub fn stage(&mut self, chunk: &[u8]) {
        self.section(SectionKind::Stage, |out| out.extend_from_slice(chunk));
    }

    /// Appends the step that runs the first staged chunk.
    pub fn apply_staged(&mut self) {
        self.section(SectionKind::ApplyStaged, |_| {});
    }

    /// Appends the removal of the staged chunks.
    pub fn discard_staged(&mut self) {
        self.section(SectionKind::DiscardStaged, |_| {});
    }

    /// Appends replies to a request's [receipt](quorate_batch::receipt). `put_replies` writes them.
    pub fn receipt(&mut self, request: RequestId, put_replies: impl FnOnce(&mut Vec<u8>)) {
        self.section(SectionKind::Receipt, |out| {
            request.encode(out);
            put_replies(out);
        });
    }

    /// Appends the removal of receipts.
    pub fn release(&mut self, release: &ReceiptRelease) {
        self.section(SectionKind::Release, |out| release.encode(out));
    }

    /// Appends a change of the proxies' receipts or fences.
    pub fn proxy(&mut self, record: ProxyRecord<'_>) {
        self.section(SectionKind::Proxy, |out| record.encode(out));
    }

    /// Requires the open entry to be synced before it is acknowledged.
    pub fn sync(&mut self) {
        self.synced = true;
    }

    /// Returns an entry with all mutations appended since the last call. They are applied at
    /// `timestamp`, unless they have their own.
    pub fn take(&mut self, timestamp: Millis) -> Bytes {
        self.take_with_markers(&[], timestamp)
    }

    /// Returns an entry with `markers` followed by all appended mutations. They are applied at
    /// `timestamp`, unless they have their own.
    pub fn take_with_markers(&mut self, markers: &[OutcomeMarker], timestamp: Millis) -> Bytes {
        let timestamp = self.times.take().map_or(timestamp, |(first, _)| first);
        let markers_bytes = markers.len() * MARKER_BYTES;
        let with_receipts = || markers.iter().filter(|mark| !mark.receipt.is_empty());
        let receipt_bytes = |mark: &OutcomeMarker| RequestId::BYTES + mark.receipt.len();
        let section_bytes = match markers.is_empty() {
            true => 0,
            false => {
                let receipts = with_receipts().map(|mark| SECTION_BYTES + receipt_bytes(mark));
                SECTION_BYTES + markers_bytes + receipts.sum::<usize>()
            }
        };
        let synced = std::mem::take(&mut self.synced) || markers.iter().any(|mark| mark.synced);
        let mut arena = std::mem::take(&mut self.arena);
        let entry = arena.build(self.bytes() + section_bytes, |entry| {
            entry.push(if synced { VERSION | SYNCED } else { VERSION });
            entry.extend_from_slice(&timestamp.0.to_le_bytes());
            if !markers.is_empty() {
                entry.push(SectionKind::CommitMarkers as u8);
                entry.extend_from_slice(&(markers_bytes as u32).to_le_bytes());
                markers.iter().for_each(|mark| put_outcome(entry, mark.txn, mark.decision));
                for mark in with_receipts() {
                    entry.push(SectionKind::Receipt as u8);
                    entry.extend_from_slice(&(receipt_bytes(mark) as u32).to_le_bytes());
                    RequestId::from(mark.txn).encode(entry);
                    entry.extend_from_slice(&mark.receipt);
                }
            }
            entry.extend_from_slice(&self.sections);
            self.close_runs_into(entry);
        });
        self.sections.clear();
        self.sections.shrink_to(BUFFER_BYTES_RETAINED);
        (self.arena, self.mutations) = (arena, 0);
        entry
    }

    /// Returns an entry with only `markers`. The appended mutations stay for the next entry.
    pub(crate) fn markers_only(&mut self, markers: &[OutcomeMarker], timestamp: Millis) -> Bytes {
        let mut empty =
            EntryWriter { arena: std::mem::take(&mut self.arena), ..EntryWriter::new() };
        let entry = empty.take_with_markers(markers, timestamp);
        self.arena = empty.arena;
        entry
    }

    fn section(&mut self, kind: SectionKind, content: impl FnOnce(&mut Vec<u8>)) {
        let mut sections = std::mem::take(&mut self.sections);
        self.close_runs_into(&mut sections);
        sections.push(kind as u8);
        let at = sections.len();
        sections.extend_from_slice(&[0; 4]);
        content(&mut sections);
        let bytes = (sections.len() - at - 4) as u32;
        sections[at..at + 4].copy_from_slice(&bytes.to_le_bytes());
        self.sections = sections;
        self.mutations += 1;
    }

    /// Writes the open section of single operations to `out`, if there is one.
    fn close_runs_into(&mut self, out: &mut Vec<u8>) {
        if self.heads.is_empty() {
            return;
        }
        let bytes = OPS_HEADER_BYTES + self.data.len() + self.ends.len() + self.heads.len();
        out.push(SectionKind::Runs as u8);
        out.extend_from_slice(&(bytes as u32).to_le_bytes());
        out.extend_from_slice(&((self.ends.len() / END_BYTES) as u32).to_le_bytes());
        out.extend_from_slice(&((self.heads.len() / HEAD_BYTES) as u32).to_le_bytes());
        for part in [&mut self.ends, &mut self.heads, &mut self.data] {
            out.extend_from_slice(part);
            part.clear();
            part.shrink_to(BUFFER_BYTES_RETAINED);
        }
    }
}

/// A decoder for one log entry.
#[derive(Clone, Debug)]
pub struct Entry<'a> {
    entry: &'a [u8],
    at: usize,
    timestamp: Millis,
}

/// A decoded section of an entry.
#[derive(Debug)]
pub enum Section<'a> {
    /// Consecutive single operations, which belong to no transaction.
    Runs(EncodedOps<'a>),
    /// The removal of an expired item.
    Expire(TableIndex, &'a [u8]),
    /// The eviction of a key, and whether it applies only to a key with an expiry.
    Evict(TableIndex, &'a [u8], bool),
    /// A prepared transaction part, with the keys that it locks.
    Part(PreparedPart<'a>),
    /// Transaction outcomes that are already certain.
    CommitMarkers(OutcomeMarkers<'a>),
    /// A decision on a transaction. An earlier record of the transaction takes precedence.
    Decide(TxnId, Decision),
    /// Commits that a participant has confirmed individually.
    Applied(Vec<TxnId>, PartitionId),
    /// Low watermarks below which a participant has confirmed all commits.
    Watermarks(Vec<TxnId>, PartitionId),
    /// A node's new incarnation. Transactions of its earlier incarnations can no longer prepare.
    Began(NodeId, Incarnation),
    /// The id under which the later entries of an eventual table write.
    Writer(ReplicaId),
    /// The timestamp of the later mutations.
    Time(Millis),
    /// The next section is the prepare of a transaction that has no other participant, and that the
    /// leader has executed. It commits unconditionally.
    Executed,
    /// The new state of the replicas' comparison.
    Comparison(Box<Comparison>),
    /// A chunk of [staged writes](crate::replica::StagedWrites), for [`EncodedOps::read`].
    Stage(&'a [u8]),
    /// The step that runs the first staged chunk.
    ApplyStaged,
    /// The removal of the staged chunks.
    DiscardStaged,
    /// Replies to a request, for [`quorate_batch::receipt::read_replies`].
    Receipt(RequestId, &'a [u8]),
    /// The removal of receipts.
    Release(Box<ReceiptRelease>),
    /// A change of the proxies' receipts or fences.
    Proxy(Box<ProxyRecord<'a>>),
}

impl<'a> Entry<'a> {
    /// Validates an entry's prefix and returns a decoder for its sections.
    pub fn read(entry: &'a [u8]) -> Result<Entry<'a>, DamagedAt> {
        let Some((&[version, ref timestamp @ ..], _)) = entry.split_first_chunk::<PREFIX_BYTES>()
        else {
            return Err(DamagedAt::new(0, "truncated entry"));
        };
        let version = version & !SYNCED;
        if version != VERSION {
            return Err(DamagedAt::new(
                0,
                format!("unsupported entry version {version}, expected {VERSION}"),
            ));
        }
        Ok(Entry { entry, at: PREFIX_BYTES, timestamp: Millis(u64::from_le_bytes(*timestamp)) })
    }

    /// Returns the timestamp at which the entry's first mutations are applied.
    pub fn timestamp(&self) -> Millis {
        self.timestamp
    }

    /// Returns the byte offset of the next section.
    pub fn at(&self) -> usize {
        self.at
    }

    /// Decodes the next section, or returns `None` at the end of the entry.
    pub fn next_section(&mut self) -> Result<Option<Section<'a>>, DamagedAt> {
        let at = self.at;
        let rest = &self.entry[at..];
        if rest.is_empty() {
            return Ok(None);
        }
        let damaged = |problem: &str| DamagedAt::new(at, problem);
        let Some((&[kind, ref bytes @ ..], rest)) = rest.split_first_chunk::<SECTION_BYTES>()
        else {
            return Err(damaged("truncated section"));
        };
        let bytes = u32::from_le_bytes(*bytes) as usize;
        let content = rest
            .get(..bytes)
            .ok_or_else(|| damaged("section extends past the end of the entry"))?;
        self.at = at + SECTION_BYTES + bytes;
        let section = match kind {
            kind if kind == SectionKind::Runs as u8 => {
                EncodedOps::read(content, at).map(Section::Runs)
            }
            kind if kind == SectionKind::Expire as u8 => read_expire(content),
            kind if kind == SectionKind::Evict as u8 => read_evict(content),
            kind if kind == SectionKind::Decide as u8 => {
                read_outcome(content).map(|(txn, decision)| Section::Decide(txn, decision))
            }
            kind if kind == SectionKind::CommitMarkers as u8 => read_markers(content),
            kind if kind == SectionKind::Applied as u8 => {
                read_confirmations(content).map(|(txns, from)| Section::Applied(txns, from))
            }
            kind if kind == SectionKind::Watermarks as u8 => read_confirmations(content)
                .map(|(watermarks, from)| Section::Watermarks(watermarks, from)),
            kind if kind == SectionKind::Began as u8 => read_began(content),
            kind if kind == SectionKind::Writer as u8 => {
                content.try_into().ok().map(|id| Section::Writer(ReplicaId(u64::from_le_bytes(id))))
            }
            kind if kind == SectionKind::Time as u8 => {
                content.try_into().ok().map(|time| Section::Time(Millis(u64::from_le_bytes(time))))
            }
            kind if kind == SectionKind::Executed as u8 => {
                content.is_empty().then_some(Section::Executed)
            }
            kind if kind == SectionKind::Comparison as u8 => {
                rmp_serde::from_slice(content).ok().map(Section::Comparison)
            }
            kind if kind == SectionKind::Part as u8 => {
                PreparedPart::read(content, at).map(Section::Part)
            }
            kind if kind == SectionKind::Stage as u8 => Some(Section::Stage(content)),
            kind if kind == SectionKind::ApplyStaged as u8 => {
                content.is_empty().then_some(Section::ApplyStaged)
            }
            kind if kind == SectionKind::DiscardStaged as u8 => {
                content.is_empty().then_some(Section::DiscardStaged)
            }
            kind if kind == SectionKind::Receipt as u8 => RequestId::decode(content)
                .map(|(request, replies)| Section::Receipt(request, replies)),
            kind if kind == SectionKind::Release as u8 => {
                ReceiptRelease::decode(content).map(|release| Section::Release(Box::new(release)))
            }
            kind if kind == SectionKind::Proxy as u8 => {
                ProxyRecord::decode(content).map(|record| Section::Proxy(Box::new(record)))
            }
            kind => return Err(damaged(&format!("unknown section kind {kind}"))),
        };
        section.map(Some).ok_or_else(|| damaged(&format!("malformed section of kind {kind}")))
    }
}

fn read_expire(content: &[u8]) -> Option<Section<'_>> {
    let (table, key) = content.split_first()?;
    Some(Section::Expire(TableIndex::new(*table)?, key))
}

fn read_evict(content: &[u8]) -> Option<Section<'_>> {
    let [table, only_expiring @ (0 | 1), key @ ..] = content else { return None };
    Some(Section::Evict(TableIndex::new(*table)?, key, *only_expiring == 1))
}

fn read_markers(content: &[u8]) -> Option<Section<'_>> {
    let (markers, rest) = content.as_chunks::<MARKER_BYTES>();
    let is_whole = rest.is_empty() && markers.iter().all(|mark| read_outcome(mark).is_some());
    is_whole.then_some(Section::CommitMarkers(OutcomeMarkers(markers)))
}

fn put_outcome(out: &mut Vec<u8>, txn: TxnId, decision: Decision) {
    put_txn(out, txn);
    out.push(u8::from(decision == Decision::Commit));
}

fn read_outcome(content: &[u8]) -> Option<(TxnId, Decision)> {
    let (txn, rest) = read_txn(content)?;
    let decision = match rest {
        [0] => Decision::Abort,
        [1] => Decision::Commit,
        _ => return None,
    };
    Some((txn, decision))
}

fn read_confirmations(content: &[u8]) -> Option<(Vec<TxnId>, PartitionId)> {
    let (mut rest, from) = content.split_last_chunk::<4>()?;
    let mut txns = Vec::with_capacity(rest.len() / TXN_BYTES);
    while !rest.is_empty() {
        let (txn, behind) = read_txn(rest)?;
        txns.push(txn);
        rest = behind;
    }
    Some((txns, PartitionId(u32::from_le_bytes(*from))))
}

fn read_began(content: &[u8]) -> Option<Section<'_>> {
    let (node, incarnation) = content.split_first_chunk::<2>()?;
    let incarnation = Incarnation(u64::from_le_bytes(incarnation.try_into().ok()?));
    Some(Section::Began(NodeId(u16::from_le_bytes(*node)), incarnation))
}

#[cfg(test)]
mod tests;
