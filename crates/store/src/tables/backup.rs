//! One partition's part of a backup: a point-in-time copy of its keys, served in pieces.
//!
//! `CLUSTER BACKUP` starts a copy in every partition to back up while it holds a lock on all of
//! them, so the copies are mutually consistent. Each copy has a **token** that is unique within its
//! partition across all terms and restarts. Pieces are requested by token, so a piece never comes
//! from a different copy.
//!
//! A piece is identified by its **position**, a byte offset in the serialised copy. A repeated
//! request returns the same bytes until the next piece is requested, so a lost reply can be
//! retried. The copy uses the format in [`crate::image`].

use super::Keyspace;
use crate::eventual::progress::ImageWatermark;
use crate::table::CopyPurpose;
use crate::{image, pages};
use quorate_base::ids::{Incarnation, TableIndex, TableSet};

/// The maximum size of a piece in bytes. Copying a piece takes a fraction of a millisecond, unless
/// it involves a large item.
const PIECE_BYTES: usize = 256 << 10;

/// The backup state of a partition, which runs one backup at a time.
#[derive(Debug, Default)]
pub struct Backups {
    /// The most recently issued token.
    token: u64,
    current: Option<Backup>,
}

/// A backup in progress. It is retained after its last piece has been read, because other
/// partitions may not have finished.
#[derive(Debug)]
struct Backup {
    /// The name that the requester gave the backup. It distinguishes a retry of this backup from a
    /// different one.
    name: u64,
    token: u64,
    /// The total number of items in the copy.
    items: u64,
    /// The buffered part of the stream. The bytes from `at` onwards may still be requested.
    bytes: Vec<u8>,
    at: usize,
    /// The position of `bytes[at]` in the stream.
    position: u64,
    /// Whether the end of the stream has been written to `bytes`.
    is_copied: bool,
    /// Whether a piece was requested since the last call to [`Backups::was_pulled`]. It is
    /// used to detect an idle client.
    is_pulled: bool,
}

/// The result of starting a backup copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackupStarted {
    /// The token that identifies the copy.
    pub token: u64,
    /// The number of items in the copy.
    pub items: u64,
}

impl Backups {
    /// Abandons any backup from an earlier incarnation or term, and starts a new range of tokens so
    /// that old ones are never reissued.
    pub fn reset(&mut self, keyspace: &mut Keyspace, incarnation: Incarnation) {
        self.abandon(keyspace);
        self.token = incarnation.0 << 20;
    }

    /// Implements [`Tables::begin_backup`](super::Tables::begin_backup).
    pub(super) fn begin(
        &mut self,
        keyspace: &mut Keyspace,
        name: u64,
        skipped: TableSet,
        watermark: Option<ImageWatermark>,
        definitions: &[u8],
    ) -> Option<BackupStarted> {
        if self.current.as_ref().is_some_and(|backup| backup.name != name) {
            return None;
        }
        keyspace.begin_copy(CopyPurpose::Backup);
        for index in skipped.iter() {
            if let Some(table) = keyspace.table_mut(index) {
                table.abandon_copy(CopyPurpose::Backup);
            }
        }
        self.token += 1;
        let token = self.token;
        let copied = TableIndex::all().filter(|table| !skipped.contains(*table));
        let items = copied.map(|table| keyspace.len(table) as u64).sum();
        let mut bytes = Vec::new();
        image::put_image_prefix(&mut bytes);
        if let Some(watermark) = watermark {
            pages::put_value(&mut bytes, pages::BlockKind::Watermark, &watermark);
        }
        for (table, definitions) in super::definitions::each_table(definitions) {
            let block = (table, serde_bytes::Bytes::new(definitions));
            pages::put_value(&mut bytes, pages::BlockKind::Definitions, &block);
        }
        self.current = Some(Backup {
            name,
            token,
            items,
            bytes,
            at: 0,
            position: 0,
            is_copied: false,
            is_pulled: true,
        });
        Some(BackupStarted { token, items })
    }

    /// Returns the piece at `position` in the copy identified by `token`, or an empty slice at the
    /// end of the stream. Returns `None` if the copy no longer exists, or if `position` is outside
    /// the buffered range, which covers the last piece and the start of the next.
    pub fn piece(&mut self, keyspace: &mut Keyspace, token: u64, position: u64) -> Option<&[u8]> {
        if keyspace.is_copy_lost(CopyPurpose::Backup) {
            self.abandon(keyspace);
        }
        let backup = self.current.as_mut().filter(|backup| backup.token == token)?;
        let skipped = usize::try_from(position.checked_sub(backup.position)?).ok()?;
        if skipped > backup.bytes.len() - backup.at {
            return None;
        }
        backup.at += skipped;
        backup.position = position;
        backup.is_pulled = true;
        if backup.bytes.len() - backup.at < PIECE_BYTES && !backup.is_copied {
            // Compact the buffer only when little remains, so that a large item is not moved once
            // per piece.
            backup.bytes.drain(..backup.at);
            backup.bytes.shrink_to(2 * PIECE_BYTES);
            backup.at = 0;
            let budget = PIECE_BYTES - backup.bytes.len();
            if !keyspace.copy_some(CopyPurpose::Backup, &mut backup.bytes, budget) {
                pages::put_end(&mut backup.bytes, backup.items);
                backup.is_copied = true;
            }
        }
        let left = &backup.bytes[backup.at..];
        Some(&left[..left.len().min(PIECE_BYTES)])
    }

    /// Abandons the current backup if it has this name.
    pub fn release(&mut self, keyspace: &mut Keyspace, name: u64) {
        if self.current.as_ref().is_some_and(|backup| backup.name == name) {
            self.abandon(keyspace);
        }
    }

    /// Abandons the current backup, if any.
    pub fn abandon(&mut self, keyspace: &mut Keyspace) {
        if self.current.take().is_some() {
            keyspace.abandon_copy(CopyPurpose::Backup);
        }
    }

    /// Returns whether a backup is in progress.
    pub fn is_running(&self) -> bool {
        self.current.is_some()
    }

    /// Returns whether a piece was requested since the last call, or `None` if no backup is in
    /// progress. The partition polls this to abandon a backup whose client is idle.
    pub fn was_pulled(&mut self) -> Option<bool> {
        let backup = self.current.as_mut()?;
        Some(std::mem::take(&mut backup.is_pulled))
    }

    /// Returns the memory in bytes that the backup holds: its piece buffer and the data that writes
    /// forced to be copied early.
    pub fn backlog(&self, keyspace: &Keyspace) -> usize {
        let pieces = self.current.as_ref().map_or(0, |backup| backup.bytes.capacity());
        pieces + keyspace.copy_backlog(CopyPurpose::Backup)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::{IMAGE_BLOCK_BYTES, IMAGE_PREFIX_BYTES, ImageReader};
    use crate::tables::{Access, Expires, KeyHasher, Tables};
    use quorate_base::ids::Millis;
    use std::collections::BTreeMap;

    type Keys = BTreeMap<(TableIndex, Vec<u8>), Vec<u8>>;

    fn tables() -> Tables {
        let mut tables = Tables::new(KeyHasher::new(7));
        tables.backups.reset(&mut tables.keyspace, Incarnation(3));
        tables
    }

    fn table(number: u8) -> TableIndex {
        TableIndex::new(number).unwrap()
    }

    fn put(tables: &mut Tables, at: TableIndex, key: &str, value: &[u8]) {
        let hash = tables.hasher().hash(key.as_bytes());
        tables.begin(Millis(1), Access::Write);
        tables.put(at, hash, key.as_bytes(), value, Expires::Never);
    }

    fn remove(tables: &mut Tables, at: TableIndex, key: &str) {
        let hash = tables.hasher().hash(key.as_bytes());
        tables.begin(Millis(1), Access::Write);
        tables.remove(at, hash, key.as_bytes());
    }

    fn held(tables: &Tables) -> Keys {
        let mut keys = Keys::new();
        for at in TableIndex::all() {
            tables.keyspace.for_each(at, &mut |item| {
                keys.insert((at, item.key().to_vec()), item.value().content().to_vec());
            });
        }
        keys
    }

    fn read(stream: &[u8]) -> Keys {
        let mut keys = Keys::new();
        let (prefix, mut rest) = stream.split_first_chunk::<IMAGE_PREFIX_BYTES>().unwrap();
        let mut image = ImageReader::read(*prefix).unwrap();
        while let Some((head, after)) = rest.split_first_chunk::<IMAGE_BLOCK_BYTES>() {
            let (content, after) = after.split_at(ImageReader::content_bytes(*head).unwrap());
            rest = after;
            let taken = image.take(*head, content, &mut |item| {
                let twice =
                    keys.insert((item.table, item.key.to_vec()), item.value.content().to_vec());
                assert!(twice.is_none(), "a key is copied once");
            });
            taken.unwrap();
        }
        assert_eq!(image.finish(), Ok(keys.len() as u64));
        keys
    }

    /// Reads the whole stream, calling `change` after each piece.
    fn pull(
        tables: &mut Tables,
        token: u64,
        mut change: impl FnMut(&mut Tables, usize),
    ) -> Vec<u8> {
        let mut stream = Vec::new();
        for round in 0.. {
            let piece = tables
                .backups
                .piece(&mut tables.keyspace, token, stream.len() as u64)
                .unwrap()
                .to_vec();
            assert!(piece.len() <= PIECE_BYTES, "{}", piece.len());
            let again =
                tables.backups.piece(&mut tables.keyspace, token, stream.len() as u64).unwrap();
            assert!(again == piece, "a retried piece is identical");
            if piece.is_empty() {
                break;
            }
            stream.extend_from_slice(&piece);
            change(tables, round);
        }
        stream
    }

    fn fill(tables: &mut Tables) {
        for n in 0..9_000 {
            put(tables, table(0), &format!("key{n}"), &[n as u8; 90]);
        }
        put(tables, table(0), "large", &vec![1; 3 * PIECE_BYTES]);
        put(tables, table(5), "large", &vec![2; 4 << 10]);
        put(tables, table(5), "other", b"");
    }

    #[test]
    fn backup_is_a_point_in_time_copy() {
        let mut tables = tables();
        fill(&mut tables);
        let before = held(&tables);
        let begun = tables.begin_backup(1, TableSet::default()).unwrap();
        assert_eq!(begun.items, before.len() as u64);
        let mut snapshot = Vec::new();
        let mut at_snapshot = Keys::new();
        let stream = pull(&mut tables, begun.token, |tables, round| {
            if round == 1 {
                // Start a concurrent snapshot at a different point in time.
                at_snapshot = held(tables);
                tables.keyspace.begin_copy(CopyPurpose::Snapshot);
            }
            for n in 0..900 {
                put(tables, table(0), &format!("key{}", n * 10 + round), b"changed");
                remove(tables, table(0), &format!("key{}", n * 10 + 9 - round % 9));
                put(tables, table(0), &format!("new{n}-{round}"), b"new");
            }
            match round {
                0 => put(tables, table(5), "large", b"changed"),
                2 => {
                    tables.begin(Millis(1), Access::Write);
                    tables.swap(table(0), table(5));
                }
                3 => remove(tables, table(5), "large"),
                4 => tables.clear(table(5)),
                _ => {}
            }
        });
        assert!(read(&stream) == before);
        image::put_image_prefix(&mut snapshot);
        while tables.keyspace.copy_some(CopyPurpose::Snapshot, &mut snapshot, 10_000) {}
        pages::put_end(&mut snapshot, at_snapshot.len() as u64);
        assert!(read(&snapshot) == at_snapshot);
        // Neither copy leaves data behind.
        assert!(
            tables.backups.backlog(&tables.keyspace) <= 2 * PIECE_BYTES,
            "{}",
            tables.backups.backlog(&tables.keyspace)
        );
        while tables.free_some() {}
        assert_eq!(
            (
                tables.keyspace.copy_backlog(CopyPurpose::Snapshot),
                tables.keyspace.transient_bytes()
            ),
            (0, 0)
        );
    }

    #[test]
    fn pieces_require_the_current_token() {
        let mut tables = tables();
        fill(&mut tables);
        let first = tables.begin_backup(1, TableSet::default()).unwrap();
        let piece =
            tables.backups.piece(&mut tables.keyspace, first.token, 0).unwrap().len() as u64;
        assert!(tables.backups.piece(&mut tables.keyspace, first.token + 1, piece).is_none());
        assert!(
            tables.backups.piece(&mut tables.keyspace, first.token, piece * 3).is_none(),
            "not copied yet"
        );
        assert!(tables.backups.piece(&mut tables.keyspace, first.token, piece).is_some());
        assert!(
            tables.backups.piece(&mut tables.keyspace, first.token, 0).is_none(),
            "aborted by the next backup"
        );

        assert!(tables.begin_backup(2, TableSet::default()).is_none(), "one at a time");
        let second = tables.begin_backup(1, TableSet::default()).unwrap();
        assert!(second.token > first.token);
        assert!(
            tables.backups.piece(&mut tables.keyspace, first.token, piece).is_none(),
            "belongs to another backup"
        );
        tables.backups.release(&mut tables.keyspace, 2);
        assert!(tables.backups.piece(&mut tables.keyspace, second.token, 0).is_some());
        tables.backups.release(&mut tables.keyspace, 1);
        assert!(tables.backups.piece(&mut tables.keyspace, second.token, 0).is_none());
        assert_eq!(tables.backups.backlog(&tables.keyspace), 0);

        // A new incarnation never reuses the tokens of the previous one.
        let third = tables.begin_backup(2, TableSet::default()).unwrap();
        tables.backups.reset(&mut tables.keyspace, Incarnation(4));
        assert!(tables.backups.piece(&mut tables.keyspace, third.token, 0).is_none());
        let fourth = tables.begin_backup(3, TableSet::default()).unwrap();
        assert!(fourth.token > third.token + 1000);
        pull(&mut tables, fourth.token, |_, _| ());
        assert!(
            tables.begin_backup(4, TableSet::default()).is_none(),
            "the other partitions may be incomplete"
        );
    }

    #[test]
    fn backup_reports_whether_it_was_pulled() {
        let mut tables = tables();
        fill(&mut tables);
        assert_eq!(tables.backups.was_pulled(), None);
        let begun = tables.begin_backup(1, TableSet::default()).unwrap();
        assert_eq!(tables.backups.was_pulled(), Some(true));
        assert_eq!(tables.backups.was_pulled(), Some(false));
        assert!(tables.backups.piece(&mut tables.keyspace, begun.token, 0).is_some());
        assert_eq!(tables.backups.was_pulled(), Some(true));
        for n in 0..9_000 {
            put(&mut tables, table(0), &format!("key{n}"), b"changed");
        }
        assert!(
            tables.backups.backlog(&tables.keyspace) > 9_000 * 90,
            "{}",
            tables.backups.backlog(&tables.keyspace)
        );
    }
}
