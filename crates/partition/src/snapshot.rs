//! The byte stream format of a replica's snapshot.
//!
//! A snapshot replaces a prefix of the log with the replica's state after that prefix. It is
//! written while the replica keeps running (see [`quorate_store::table`]) and is read back in
//! chunks of any size ([`Restorer`]). Besides the *items* (keys with their values), it contains the
//! prepared transactions (*intents*), the commits that other participants may still query
//! (*outcomes*), the finished transactions and the [receipts](crate::replica::Receipts).
//!
//! ```text
//! | "QRSN" | version | head | intents | outcomes | finished | receipts | watermark | items | end |
//! ```
//!
//! Each part after the version consists of blocks (see [`pages`]). Large values continue in
//! *pages*. The *watermark* is the replication progress of an eventually consistent partition. The
//! head gives each table's item count, so that the tables can be allocated up front. The end block
//! repeats the total, so that a truncated stream is detected. Every block has a checksum because
//! snapshots cross disks and networks.

use crate::replica::{MAGIC, Replica, SnapshotHead, VERSION};
use quorate_base::error::Damaged;
use quorate_base::ids::{PartitionId, STORED_TABLES, TableIndex};
use quorate_batch::machine::StateMachine;
use quorate_store::key_state::{HeldValue, KeyState};
use quorate_store::pages::{
    self, BLOCK_BYTES, BLOCK_BYTES_MAX, BlockKind, DamagedAt, ITEM_BYTES, PagedItem, PagesReader,
    UnreadableKey, read_value,
};
use quorate_store::tables::{KeyHasher, Tables};

/// Bytes before the first block.
const PREFIX_BYTES: usize = 5;

/// A decoder that rebuilds a replica from a snapshot stream, which may arrive in chunks of any
/// size.
#[derive(Debug)]
pub struct Restorer<M> {
    id: PartitionId,
    hasher: KeyHasher,
    /// The maximum length of the stream in bytes. It bounds the item counts in the head, so that a
    /// corrupt count cannot cause a huge allocation.
    length: u64,
    /// The bytes received so far of an incomplete prefix or block.
    rest: Vec<u8>,
    /// The stream offset at which `rest` begins.
    at: u64,
    replica: Option<Replica<M>>,
    head: Option<SnapshotHead>,
    /// The decoder for values that span several pages.
    pages: PagesReader,
    restored: [u64; STORED_TABLES],
    /// Keys that were skipped because their values could not be decoded. `finish` fails unless the
    /// caller has taken them.
    unreadable: Vec<UnreadableKey>,
    ended: bool,
    /// The first error found. All later input is rejected.
    damaged: Option<DamagedAt>,
    /// The clients' keys that have been decoded but not taken, if they are not stored in the
    /// replica.
    diverted: Option<Vec<KeyState>>,
}

impl<M: StateMachine> Restorer<M> {
    /// Creates a decoder for a partition's snapshot of at most `length` bytes.
    pub fn new(id: PartitionId, hasher: KeyHasher, length: u64) -> Restorer<M> {
        Restorer {
            id,
            hasher,
            length,
            rest: Vec::new(),
            at: 0,
            replica: None,
            head: None,
            pages: PagesReader::new(hasher),
            restored: [0; STORED_TABLES],
            unreadable: Vec::new(),
            ended: false,
            damaged: None,
            diverted: None,
        }
    }

    /// Makes the result a replica with a journal of its committed writes. [`Restorer::take_keys`]
    /// returns its keys instead.
    #[must_use]
    pub fn without_keys(self) -> Restorer<M> {
        Restorer { diverted: Some(Vec::new()), ..self }
    }

    /// Takes the keys that have been left out so far.
    pub fn take_keys(&mut self) -> Vec<KeyState> {
        self.diverted.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Returns the number of bytes received so far.
    pub fn bytes(&self) -> u64 {
        self.at + self.rest.len() as u64
    }

    /// Decodes the next chunk. After an error, every later chunk fails with the same error.
    pub fn push(&mut self, piece: &[u8]) -> Result<(), DamagedAt> {
        if let Some(damaged) = &self.damaged {
            return Err(damaged.clone());
        }
        let taken = self.take(piece);
        if let Err(damaged) = &taken {
            self.damaged = Some(damaged.clone());
        }
        taken
    }

    /// Takes the keys whose values could not be decoded. Call it after the last chunk:
    /// [`Restorer::finish`] then succeeds without these keys, and otherwise fails.
    pub fn take_unreadable(&mut self) -> Vec<UnreadableKey> {
        std::mem::take(&mut self.unreadable)
    }

    /// Returns the restored replica. Fails if the stream is corrupt or incomplete, or has
    /// unreadable keys that the caller has not taken.
    pub fn finish(self) -> Result<Replica<M>, DamagedAt> {
        let end = self.bytes();
        if let Some(key) = self.unreadable.first() {
            return Err(DamagedAt { at: end, problem: key.to_string() });
        }
        match self {
            Restorer { damaged: Some(damaged), .. } => Err(damaged),
            Restorer { ended: true, replica: Some(replica), .. } => Ok(replica),
            _ => Err(DamagedAt { at: end, problem: "truncated snapshot".into() }),
        }
    }

    fn take(&mut self, mut piece: &[u8]) -> Result<(), DamagedAt> {
        // First complete the block that began in an earlier chunk. Later whole blocks are decoded
        // without copying.
        while !self.rest.is_empty() {
            let missing = self.missing(&self.rest)?;
            let (more, later) = piece.split_at(missing.min(piece.len()));
            self.rest.extend_from_slice(more);
            piece = later;
            if more.len() < missing {
                return Ok(());
            }
            if self.missing(&self.rest)? == 0 {
                let rest = std::mem::take(&mut self.rest);
                self.unit(&rest)?;
                self.at += rest.len() as u64;
            }
        }
        while !piece.is_empty() {
            let unit = piece.len().min(self.unit_bytes(piece)?);
            if self.missing(piece)? > 0 {
                self.rest.extend_from_slice(piece);
                return Ok(());
            }
            let (unit, later) = piece.split_at(unit);
            self.unit(unit)?;
            self.at += unit.len() as u64;
            piece = later;
        }
        Ok(())
    }

    fn wrong<T>(&self, problem: impl Into<String>) -> Result<T, DamagedAt> {
        Err(DamagedAt { at: self.at, problem: problem.into() })
    }

    /// Returns the size of the prefix or block at the start of `bytes`, or a lower bound if its
    /// header is incomplete.
    fn unit_bytes(&self, bytes: &[u8]) -> Result<usize, DamagedAt> {
        if self.at == 0 {
            return Ok(PREFIX_BYTES);
        }
        let Some((&[_, ref length @ .., _, _, _, _], _)) = bytes.split_first_chunk::<BLOCK_BYTES>()
        else {
            return Ok(BLOCK_BYTES);
        };
        let length = u32::from_le_bytes(*length) as usize;
        if length > BLOCK_BYTES_MAX {
            return self.wrong("block exceeds the maximum length");
        }
        Ok(BLOCK_BYTES + length)
    }

    /// Returns the minimum number of bytes still needed to complete the prefix or block at the
    /// start of `bytes`.
    fn missing(&self, bytes: &[u8]) -> Result<usize, DamagedAt> {
        Ok(self.unit_bytes(bytes)?.saturating_sub(bytes.len()))
    }

    /// Decodes the prefix or one complete block.
    fn unit(&mut self, unit: &[u8]) -> Result<(), DamagedAt> {
        if self.at == 0 {
            return match unit.split_first_chunk() {
                Some((&MAGIC, [VERSION])) => Ok(()),
                Some((&MAGIC, [version])) => self
                    .wrong(format!("unsupported snapshot version {version}, expected {VERSION}")),
                _ => self.wrong("not a snapshot"),
            };
        }
        let Some((&[kind, _, _, _, _, ref sum @ ..], content)) =
            unit.split_first_chunk::<BLOCK_BYTES>()
        else {
            return self.wrong("truncated block");
        };
        if pages::checksum(kind, content) != u32::from_le_bytes(*sum) {
            return self.wrong("block checksum mismatch");
        }
        if self.ended {
            return self.wrong("block after the end marker");
        }
        let Some(kind) = BlockKind::read(kind) else {
            return self.wrong(format!("unknown block kind {kind}"));
        };
        if (kind == BlockKind::Head) != self.head.is_none() {
            return self.wrong("misplaced snapshot header");
        }
        let understood = match kind {
            BlockKind::Head => self.on_head(content),
            BlockKind::Definitions => return self.wrong("a block of a backup"),
            BlockKind::End => self.on_end(content),
            BlockKind::Items => self.on_items(content),
            BlockKind::Page => self.on_page(content),
            BlockKind::Intent => self.on_state(|replica| replica.txns.restore_intent::<M>(content)),
            BlockKind::Outcome => self.on_state(|replica| replica.txns.restore_outcome(content)),
            BlockKind::Watermark => self.on_state(|replica| replica.restore_progress(content)),
            BlockKind::Staged => self.on_state(|replica| replica.restore_chunk(content)),
            BlockKind::Receipts => self.on_state(|replica| replica.receipts.restore(content)),
            BlockKind::ProxyReceipts => self.on_state(|replica| replica.proxied.restore(content)),
            BlockKind::FinishedTxns => {
                self.on_state(|replica| replica.txns.restore_finished(content))
            }
        };
        understood.map_or_else(|problem| self.wrong(problem), Ok)
    }

    fn on_head(&mut self, content: &[u8]) -> Result<(), Damaged> {
        let head: SnapshotHead = read_value(content)?;
        if head.partition != self.id {
            return Err(Damaged(format!(
                "snapshot is for partition {}, expected {}",
                head.partition, self.id
            )));
        }
        // The tables are allocated from these counts, so check them against the stream length
        // first.
        let items = head.items().iter().fold(0, |sum: u64, items| sum.saturating_add(*items));
        if items > self.length / ITEM_BYTES as u64 {
            return Err(Damaged(format!("{items} items in {} bytes", self.length)));
        }
        let mut replica = Replica::new(self.id, self.hasher);
        replica.engine.journal = self.diverted.is_some().then(Box::default);
        replica.restore_head(&head);
        (self.replica, self.head) = (Some(replica), Some(head));
        Ok(())
    }

    fn on_state(
        &mut self,
        restore: impl FnOnce(&mut Replica<M>) -> Result<(), Damaged>,
    ) -> Result<(), Damaged> {
        restore(self.replica.as_mut().ok_or_else(no_header)?)
    }

    fn on_items(&mut self, content: &[u8]) -> Result<(), Damaged> {
        let replica = self.replica.as_mut().ok_or_else(no_header)?;
        self.pages.items(
            content,
            restore_into(replica.tables_mut(), &mut self.restored, &mut self.diverted),
        )
    }

    fn on_page(&mut self, content: &[u8]) -> Result<(), Damaged> {
        let replica = self.replica.as_mut().ok_or_else(no_header)?;
        self.pages.page(
            content,
            restore_into(replica.tables_mut(), &mut self.restored, &mut self.diverted),
        )
    }

    fn on_end(&mut self, content: &[u8]) -> Result<(), Damaged> {
        let items: u64 = read_value(content)?;
        self.unreadable = self.pages.take_unreadable();
        self.unreadable.iter().for_each(|key| self.restored[key.table.index()] += 1);
        let (wanted, restored) = (self.head.as_ref().map(|head| head.items()), self.restored);
        let count: u64 = restored.iter().sum();
        if wanted != Some(restored) || count != items || !self.pages.is_whole() {
            return Err(Damaged(format!("found {count} items, expected {items}")));
        }
        self.ended = true;
        Ok(())
    }
}

/// Returns a callback that inserts items into the tables and counts them.
fn restore_into<'a>(
    tables: &'a mut Tables,
    restored: &'a mut [u64; STORED_TABLES],
    diverted: &'a mut Option<Vec<KeyState>>,
) -> impl FnMut(PagedItem<'_>) -> Result<(), Damaged> + 'a {
    |item| {
        if let Some(keys) = diverted.as_mut().filter(|_| item.table != TableIndex::CATALOG) {
            let held = Some(HeldValue { value: item.value.into(), expires: item.expires });
            keys.push(KeyState {
                table: item.table,
                key: item.key.to_vec(),
                held,
                events: Vec::new(),
            });
        } else if !tables.restore(&item) {
            return Err("duplicate item".into());
        }
        restored[item.table.index()] += 1;
        Ok(())
    }
}

fn no_header() -> Damaged {
    Damaged("block before the snapshot header".into())
}

#[cfg(test)]
mod tests;
