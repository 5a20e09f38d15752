//! Snapshot files, each of which holds one partition's state up to a log index.
//!
//! ```text
//! header: magic | crc | format | partition | length of meta | index | meta
//! chunk:  length | crc | bytes          (repeated)
//! footer: 0 | crc | chunk count | crc of everything before the footer | padding | magic
//! ```
//!
//! The chunks and `meta` are opaque to this crate. A snapshot is written to a temporary file,
//! synced and renamed, and then the directory is synced. A file with its final name is therefore
//! complete, and temporary files are deleted at startup. The log may discard the entries up to the
//! index only after the directory sync.
//!
//! The same bytes are sent to a follower that lags too far. [`SnapshotReader::read_at`] reads from
//! any offset, so an interrupted transfer can resume. [`SnapshotReceiver`] accepts the file only
//! once it is complete and verified.

use super::disk::{Disk, File, NodeDisk, failed, write_failed};
use super::record::array;
use super::recovery::corrupt;
use bytes::Bytes;
use quorate_base::error::{Error, Result};
use quorate_base::ids::PartitionId;
use quorate_base::rules::{Rule, enabled, limit};
use std::path::{Path, PathBuf};

/// The maximum size of a chunk, in bytes.
pub const CHUNK_BYTES_MAX: usize = 16 << 20;

/// The number of bytes written to a snapshot between syncs. Snapshot pages can queue ahead of the
/// log's, so this bounds the data that a log sync may wait for.
const SYNC_EVERY: u64 = 1 << 20;

const HEADER: usize = 32;
const CHUNK_HEADER: usize = 8;
const FOOTER: usize = 32;
const FORMAT: u32 = 1;
const MAGIC: [u8; 8] = *b"QUORSNP\n";
const END_MAGIC: [u8; 8] = *b"\nSNPEND\n";

/// A complete snapshot on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// The partition whose state the snapshot holds.
    pub partition: PartitionId,
    /// The index of the last log entry that the snapshot includes.
    pub index: u64,
    /// The file's length in bytes.
    pub bytes: u64,
}

/// A node's snapshot directory.
#[derive(Clone, Debug)]
pub struct Snapshots<D: Disk = NodeDisk> {
    disk: D,
    dir: PathBuf,
}

impl<D: Disk + Clone> Snapshots<D> {
    /// Opens the directory, creating it if needed, and deletes unfinished snapshots.
    pub fn open(disk: D, dir: &Path) -> Result<Snapshots<D>> {
        disk.make_dir(dir).map_err(write_failed(dir, 0))?;
        for name in disk.list(dir).map_err(failed("list", dir))? {
            if name.ends_with(TEMP_SUFFIX) {
                let path = dir.join(name);
                disk.remove(&path).map_err(failed("remove", &path))?;
            }
        }
        Ok(Snapshots { disk, dir: dir.to_owned() })
    }

    /// Opens a directory for other files of this format, beside this directory.
    pub fn sibling(&self, name: &str) -> Result<Snapshots<D>> {
        let sibling = Snapshots::open(self.disk.clone(), &self.dir.with_file_name(name))?;
        let parent = self.dir.parent().unwrap_or(&self.dir);
        self.disk.sync_dir(parent).map_err(failed("sync", parent))?;
        Ok(sibling)
    }

    /// Returns the newest snapshot of `partition`, if any.
    pub fn latest(&self, partition: PartitionId) -> Result<Option<Snapshot>> {
        let all = self.all()?;
        Ok(all.into_iter().rfind(|snapshot| snapshot.partition == partition))
    }

    /// Returns all snapshots, sorted by partition and then by index.
    pub fn all(&self) -> Result<Vec<Snapshot>> {
        let mut all = Vec::new();
        for name in self.disk.list(&self.dir).map_err(failed("list", &self.dir))? {
            let Some((partition, index)) = parse_name(&name) else { continue };
            let path = self.dir.join(name);
            let bytes = self.disk.open(&path).and_then(|file| file.length());
            let bytes = bytes.map_err(failed("open", &path))?;
            all.push(Snapshot { partition, index, bytes });
        }
        all.sort_by_key(|snapshot| (snapshot.partition, snapshot.index));
        Ok(all)
    }

    /// Starts writing a snapshot of `partition` up to `index`. `meta` is opaque metadata that a
    /// reader needs before the first chunk.
    pub fn create(
        &self,
        partition: PartitionId,
        index: u64,
        meta: &[u8],
    ) -> Result<SnapshotWriter<D>> {
        assert!(meta.len() <= CHUNK_BYTES_MAX, "snapshot metadata fits in a chunk");
        let mut writer = SnapshotWriter { temp_file: self.temp_file(partition, index)?, chunks: 0 };
        let mut header = Vec::with_capacity(HEADER + meta.len());
        header.extend_from_slice(&MAGIC);
        header.extend_from_slice(&[0; 4]);
        header.extend_from_slice(&FORMAT.to_le_bytes());
        header.extend_from_slice(&partition.0.to_le_bytes());
        header.extend_from_slice(&(meta.len() as u32).to_le_bytes());
        header.extend_from_slice(&index.to_le_bytes());
        header.extend_from_slice(meta);
        let crc = crc32fast::hash(&header[12..]);
        header[8..12].copy_from_slice(&crc.to_le_bytes());
        writer.temp_file.append(&header)?;
        Ok(writer)
    }

    /// Starts receiving a snapshot from another node.
    pub fn receive(&self, partition: PartitionId, index: u64) -> Result<SnapshotReceiver<D>> {
        Ok(SnapshotReceiver { temp_file: self.temp_file(partition, index)? })
    }

    /// Opens a snapshot for reading.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if the header or footer is damaged. Chunks are verified as they are read.
    pub fn read(&self, snapshot: &Snapshot) -> Result<SnapshotReader<D>> {
        let path = self.dir.join(name(snapshot.partition, snapshot.index));
        let reader = SnapshotReader::open(&self.disk, &path)?;
        reader.check_identity(snapshot.partition, snapshot.index)?;
        Ok(reader)
    }

    /// Removes the selected snapshots durably. Their space is freed when the results are dropped.
    pub fn discard(
        &self,
        is_selected: impl Fn(&Snapshot) -> bool,
    ) -> Result<Vec<DiscardedSnapshot<D>>> {
        let mut discarded = Vec::new();
        for snapshot in self.all()?.into_iter().filter(is_selected) {
            let name = name(snapshot.partition, snapshot.index);
            let path = self.dir.join(format!("{name}.old{TEMP_SUFFIX}"));
            self.disk.rename(&self.dir.join(name), &path).map_err(failed("name", &path))?;
            discarded.push(DiscardedSnapshot { disk: self.disk.clone(), path, snapshot });
        }
        if !discarded.is_empty() && enabled(Rule::SnapshotNamesAreSynced) {
            self.disk.sync_dir(&self.dir).map_err(failed("sync", &self.dir))?;
        }
        Ok(discarded)
    }

    /// Removes one snapshot.
    pub fn remove(&self, snapshot: &Snapshot) -> Result<()> {
        let path = self.dir.join(name(snapshot.partition, snapshot.index));
        self.disk.remove(&path).map_err(failed("remove", &path))
    }

    fn temp_file(&self, partition: PartitionId, index: u64) -> Result<TempFile<D>> {
        let final_path = self.dir.join(name(partition, index));
        let path = self.dir.join(name(partition, index) + TEMP_SUFFIX);
        let file = self.disk.create(&path).map_err(write_failed(&path, 0))?;
        Ok(TempFile {
            disk: self.disk.clone(),
            dir: self.dir.clone(),
            file,
            path,
            final_path,
            snapshot: Snapshot { partition, index, bytes: 0 },
            crc: crc32fast::Hasher::new(),
            synced: 0,
        })
    }
}

/// The file of a removed snapshot, which is deleted when this is dropped or at the next start.
///
/// Deleting 2 GiB at once can block the thread for seconds, and delays the log's syncs meanwhile. A
/// serving node therefore shrinks the file in steps first.
pub struct DiscardedSnapshot<D: Disk = NodeDisk> {
    disk: D,
    path: PathBuf,
    /// The snapshot, with the number of bytes that are left.
    pub snapshot: Snapshot,
}

impl<D: Disk> DiscardedSnapshot<D> {
    /// Frees the last 4 MiB, even if a reader has the file open. Returns false if the file is
    /// smaller, or after an error.
    pub fn shrink(&mut self) -> bool {
        let left = self.snapshot.bytes.saturating_sub(limit(4 << 20, 32 << 10) as u64);
        self.snapshot.bytes = left;
        left > 0 && self.disk.open(&self.path).and_then(|file| file.truncate(left)).is_ok()
    }
}

impl<D: Disk> Drop for DiscardedSnapshot<D> {
    fn drop(&mut self) {
        let _ = self.disk.remove(&self.path);
    }
}

/// The suffix of an unfinished or discarded snapshot file.
const TEMP_SUFFIX: &str = ".part";

fn name(partition: PartitionId, index: u64) -> String {
    format!("{:05}-{index:020}.snapshot", partition.0)
}

fn parse_name(found: &str) -> Option<(PartitionId, u64)> {
    let (partition, index) = found.strip_suffix(".snapshot")?.split_once('-')?;
    let (partition, index) = (PartitionId(partition.parse().ok()?), index.parse().ok()?);
    (found == name(partition, index)).then_some((partition, index))
}

/// A snapshot file under its temporary name.
struct TempFile<D: Disk> {
    disk: D,
    dir: PathBuf,
    file: D::File,
    path: PathBuf,
    final_path: PathBuf,
    snapshot: Snapshot,
    crc: crc32fast::Hasher,
    synced: u64,
}

impl<D: Disk> TempFile<D> {
    fn append(&mut self, bytes: &[u8]) -> Result<()> {
        let at = self.snapshot.bytes;
        self.file.write_at(bytes, at).map_err(write_failed(&self.path, bytes.len() as u64))?;
        self.crc.update(bytes);
        self.snapshot.bytes += bytes.len() as u64;
        if self.snapshot.bytes >= self.synced + SYNC_EVERY {
            self.sync()?;
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<()> {
        self.synced = self.snapshot.bytes;
        if !enabled(Rule::SnapshotsAreSynced) {
            return Ok(());
        }
        self.file.sync_data().map_err(failed("sync", &self.path))
    }

    fn sync_and_publish(mut self) -> Result<Snapshot> {
        self.sync()?;
        self.publish()
    }

    /// Renames the synced file to its final name, and syncs the directory.
    fn publish(self) -> Result<Snapshot> {
        self.disk.rename(&self.path, &self.final_path).map_err(failed("name", &self.final_path))?;
        if enabled(Rule::SnapshotNamesAreSynced) {
            self.disk.sync_dir(&self.dir).map_err(failed("sync", &self.dir))?;
        }
        Ok(self.snapshot)
    }

    fn abandon(self) -> Result<()> {
        self.disk.remove(&self.path).map_err(failed("remove", &self.path))
    }
}

/// A snapshot being written. Recovery ignores it until [`SnapshotWriter::finish`] is called.
pub struct SnapshotWriter<D: Disk = NodeDisk> {
    temp_file: TempFile<D>,
    chunks: u64,
}

impl<D: Disk> SnapshotWriter<D> {
    /// Appends a chunk, which must have between 1 and [`CHUNK_BYTES_MAX`] bytes.
    ///
    /// # Errors
    /// [`Error::DiskFull`] if the disk is full. The caller can safely abandon a failed snapshot.
    pub fn append(&mut self, chunk: &[u8]) -> Result<()> {
        assert!(
            !chunk.is_empty() && chunk.len() <= CHUNK_BYTES_MAX,
            "chunks are within the size \
                     limit"
        );
        let mut header = [0; CHUNK_HEADER];
        header[..4].copy_from_slice(&(chunk.len() as u32).to_le_bytes());
        header[4..].copy_from_slice(&chunk_crc(self.chunks, chunk).to_le_bytes());
        self.temp_file.append(&header)?;
        self.temp_file.append(chunk)?;
        self.chunks += 1;
        Ok(())
    }

    /// Returns the number of bytes written so far.
    pub fn bytes(&self) -> u64 {
        self.temp_file.snapshot.bytes
    }

    /// Completes the snapshot and makes it durable under its final name.
    pub fn finish(self) -> Result<Snapshot> {
        self.seal()?.publish()
    }

    /// Writes the footer and syncs the file, without renaming it yet.
    pub fn seal(mut self) -> Result<Sealed<D>> {
        let whole = self.temp_file.crc.clone().finalize();
        let mut footer = [0; FOOTER];
        footer[8..16].copy_from_slice(&self.chunks.to_le_bytes());
        footer[16..20].copy_from_slice(&whole.to_le_bytes());
        footer[24..].copy_from_slice(&END_MAGIC);
        let crc = crc32fast::hash(&footer[8..]);
        footer[4..8].copy_from_slice(&crc.to_le_bytes());
        self.temp_file.append(&footer)?;
        self.temp_file.sync()?;
        Ok(Sealed(self.temp_file))
    }

    /// Deletes the unfinished file.
    pub fn abandon(self) -> Result<()> {
        self.temp_file.abandon()
    }
}

/// A complete, synced snapshot that still has its temporary name. After a crash it is deleted.
pub struct Sealed<D: Disk = NodeDisk>(TempFile<D>);

impl<D: Disk> Sealed<D> {
    /// Makes the snapshot durable under its final name.
    pub fn publish(self) -> Result<Snapshot> {
        self.0.publish()
    }
}

/// Returns a chunk's checksum, which includes its number so that reordered chunks are detected.
fn chunk_crc(number: u64, chunk: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&number.to_le_bytes());
    crc.update(chunk);
    crc.finalize()
}

/// A snapshot being received from another node, in pieces.
pub struct SnapshotReceiver<D: Disk = NodeDisk> {
    temp_file: TempFile<D>,
}

impl<D: Disk + Clone> SnapshotReceiver<D> {
    /// Returns the number of bytes received, which is the offset of the next piece.
    pub fn offset(&self) -> u64 {
        self.temp_file.snapshot.bytes
    }

    /// Appends a piece that starts at `offset`. Ignores the piece and returns `false` if `offset`
    /// differs from [`SnapshotReceiver::offset`], as after a duplicated or lost piece.
    pub fn append(&mut self, offset: u64, bytes: &[u8]) -> Result<bool> {
        let fits = offset == self.offset();
        if fits {
            self.temp_file.append(bytes)?;
        }
        Ok(fits)
    }

    /// Verifies the fully received file and makes it durable under its final name.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if verification fails. The file is then deleted and must be sent again.
    pub fn finish(self) -> Result<Snapshot> {
        let Snapshot { partition, index, .. } = self.temp_file.snapshot;
        let verified =
            SnapshotReader::open(&self.temp_file.disk, &self.temp_file.path).and_then(|reader| {
                reader.check_identity(partition, index)?;
                reader.check_received(self.temp_file.crc.clone().finalize())
            });
        match verified {
            Ok(()) => self.temp_file.sync_and_publish(),
            Err(error) => {
                // If the deletion fails, the next startup retries it.
                let _ = self.temp_file.abandon();
                Err(error)
            }
        }
    }

    /// Deletes the unfinished file.
    pub fn abandon(self) -> Result<()> {
        self.temp_file.abandon()
    }
}

/// A snapshot opened for reading.
pub struct SnapshotReader<D: Disk = NodeDisk> {
    file: D::File,
    path: PathBuf,
    snapshot: Snapshot,
    meta: Bytes,
    chunks: u64,
    /// The checksum of everything before the footer.
    file_crc: u32,
    /// The offset and number of the next chunk.
    next: (u64, u64),
}

impl<D: Disk> SnapshotReader<D> {
    fn open(disk: &D, path: &Path) -> Result<SnapshotReader<D>> {
        let file = disk.open(path).map_err(failed("open", path))?;
        let bytes = file.length().map_err(failed("read", path))?;
        let read = |from, to| file.read_range(from, to).map_err(failed("read", path));

        let header = read(0, HEADER as u64)?;
        if header.len() < HEADER || header[..8] != MAGIC {
            return Err(corrupt(path, 0, "not a snapshot (bad magic number)"));
        }
        let meta_length = u32::from_le_bytes(array(&header, 20)) as usize;
        let first = (HEADER + meta_length.min(CHUNK_BYTES_MAX)) as u64;
        let meta = Bytes::from(read(HEADER as u64, first)?);
        let mut crc = crc32fast::Hasher::new();
        crc.update(&header[12..]);
        crc.update(&meta);
        if crc.finalize() != u32::from_le_bytes(array(&header, 8)) {
            return Err(corrupt(path, 0, "header checksum mismatch"));
        }
        let format = u32::from_le_bytes(array(&header, 12));
        if format != FORMAT {
            let problem =
                format!("{} has unknown format {format}; upgrade Quorate", path.display());
            return Err(Error::Directory(problem));
        }
        let partition = u32::from_le_bytes(array(&header, 16));
        let end = bytes.saturating_sub(FOOTER as u64);
        let footer = read(end, bytes)?;
        let whole_footer = end >= first
            && footer.len() == FOOTER
            && footer[24..] == END_MAGIC
            && footer[..4] == [0; 4]
            && crc32fast::hash(&footer[8..]) == u32::from_le_bytes(array(&footer, 4));
        if !whole_footer {
            return Err(corrupt(path, end, "invalid snapshot footer"));
        }
        let index = u64::from_le_bytes(array(&header, 24));
        Ok(SnapshotReader {
            file,
            path: path.to_owned(),
            snapshot: Snapshot { partition: PartitionId(partition), index, bytes },
            meta,
            chunks: u64::from_le_bytes(array(&footer, 8)),
            file_crc: u32::from_le_bytes(array(&footer, 16)),
            next: (first, 0),
        })
    }

    fn check_identity(&self, partition: PartitionId, index: u64) -> Result<()> {
        let found = &self.snapshot;
        if (found.partition, found.index) == (partition, index) {
            return Ok(());
        }
        let (partition, index) = (found.partition, found.index);
        let problem = format!(
            "the file name does not match the header (partition {partition}, \
                     index {index})"
        );
        Err(corrupt(&self.path, 16, &problem))
    }

    /// Returns the snapshot's partition, index and size.
    pub fn snapshot(&self) -> Snapshot {
        self.snapshot
    }

    /// Returns the opaque metadata from the header.
    pub fn meta(&self) -> &Bytes {
        &self.meta
    }

    /// Reads and verifies the next chunk. Returns `None` after the last one.
    pub fn next_chunk(&mut self) -> Result<Option<Vec<u8>>> {
        let (at, number) = self.next;
        if number == self.chunks {
            return match at == self.end() {
                true => Ok(None),
                false => Err(corrupt(&self.path, at, "unexpected data after the last chunk")),
            };
        }
        let wrong = |problem| corrupt(&self.path, at, problem);
        let header = self.range(at, at + CHUNK_HEADER as u64)?;
        if header.len() < CHUNK_HEADER {
            return Err(wrong("a chunk is missing"));
        }
        let length = u32::from_le_bytes(array(&header, 0)) as usize;
        if length == 0 || length > CHUNK_BYTES_MAX {
            return Err(wrong("invalid chunk length"));
        }
        let from = at + CHUNK_HEADER as u64;
        let chunk = self.range(from, from + length as u64)?;
        let crc = u32::from_le_bytes(array(&header, 4));
        if chunk.len() < length || chunk_crc(number, &chunk) != crc {
            return Err(wrong("chunk checksum mismatch"));
        }
        self.next = (from + length as u64, number + 1);
        Ok(Some(chunk))
    }

    /// Builds a corruption error for a chunk that passed its checksum but that the caller could not
    /// decode. The error names the file and the offset of the next chunk.
    pub fn damaged(&self, problem: &str) -> Error {
        corrupt(&self.path, self.next.0, problem)
    }

    /// Reads up to `length` raw bytes from `offset`, for transfer to another node.
    pub fn read_at(&self, offset: u64, length: usize) -> Result<Vec<u8>> {
        let end = self.snapshot.bytes.min(offset.saturating_add(length as u64));
        self.file.read_range(offset, end).map_err(failed("read", &self.path))
    }

    /// Reads the whole file and verifies its checksum.
    pub fn verify(&self) -> Result<()> {
        let mut crc = crc32fast::Hasher::new();
        let mut at = 0;
        while at < self.end() {
            let bytes = self.range(at, at + (1 << 20))?;
            if bytes.is_empty() {
                break;
            }
            crc.update(&bytes);
            at += bytes.len() as u64;
        }
        if at == self.end() && crc.finalize() == self.file_crc {
            return Ok(());
        }
        Err(corrupt(&self.path, 0, "file checksum mismatch"))
    }

    /// Verifies the file without reading it again, given the checksum of all its bytes.
    fn check_received(&self, received: u32) -> Result<()> {
        let mut expected = crc32fast::Hasher::new_with_initial(self.file_crc);
        expected.update(&self.read_at(self.end(), FOOTER)?);
        if expected.finalize() == received {
            return Ok(());
        }
        Err(corrupt(&self.path, 0, "file checksum mismatch"))
    }

    /// Returns the offset of the footer.
    fn end(&self) -> u64 {
        self.snapshot.bytes - FOOTER as u64
    }

    /// Reads the bytes in `from..to`, stopping at the footer.
    fn range(&self, from: u64, to: u64) -> Result<Vec<u8>> {
        self.file.read_range(from, to.min(self.end())).map_err(failed("read", &self.path))
    }
}

#[cfg(test)]
mod tests;
