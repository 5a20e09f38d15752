//! An in-memory disk with seeded fault injection.
//!
//! The disk tracks two states: the one visible to reads, and the durable one. They differ by the
//! unsynced writes and directory changes, which [`FaultyDisk::cut_power`] resolves at random. Each
//! 512-byte block takes any version that it has had since its last sync, or is torn between two
//! versions at any byte. Each directory change is applied or lost.
//!
//! Clones share one disk, so a test can keep a handle to the disk that it passes in.

#![allow(clippy::disallowed_types, reason = "a node moves its files to other simulated threads")]
#![allow(clippy::expect_used, reason = "only tests and the simulator contain this code")]

#[cfg(feature = "simulation")]
pub mod mounted;

use super::disk::{self, Disk, File};
use quorate_testkit::rng::SeededRng;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

/// The size of the blocks that a power loss affects independently, in bytes.
const BLOCK: usize = 512;

/// An in-memory disk for tests, which injects power losses, I/O errors and full disks.
#[derive(Clone)]
pub struct FaultyDisk {
    state: Arc<Mutex<State>>,
}

struct State {
    rng: SeededRng,
    nodes: BTreeMap<u64, Inode>,
    /// The directory entries visible to reads.
    names: BTreeMap<PathBuf, u64>,
    /// The durable directory entries.
    durable_names: BTreeMap<PathBuf, u64>,
    /// The unsynced directory changes, in order.
    dir_changes: Vec<DirChange>,
    dirs: BTreeSet<PathBuf>,
    locks: BTreeMap<PathBuf, Arc<AtomicBool>>,
    next_node: u64,
    /// The limit on the total size of all files, in bytes.
    capacity: u64,
    /// The number of mutating operations left before all of them fail.
    operations_left: Option<u64>,
    /// The number of syncs left before one fails.
    syncs_left: Option<u64>,
    operations: u64,
    syncs: u64,
    /// Whether direct writes are rejected, as on a disk with larger blocks.
    rejects_direct_io: bool,
    /// A counter incremented by each crash. Files opened before a crash are invalid.
    epoch: u64,
}

#[derive(Default)]
struct Inode {
    visible: Vec<u8>,
    /// The durable contents, which exclude the writes in `pending`.
    durable: Vec<u8>,
    pending: Vec<(usize, Vec<u8>)>,
    /// The number of open files.
    handles: usize,
}

#[derive(Clone)]
struct DirChange {
    dir: PathBuf,
    gone: Option<PathBuf>,
    made: Option<(PathBuf, u64)>,
}

/// An open file of a [`FaultyDisk`].
pub struct FaultyFile {
    disk: FaultyDisk,
    node: u64,
    epoch: u64,
    /// Whether the file was opened for direct I/O, so that its writes must be block-aligned.
    direct: bool,
}

/// A held lock.
pub struct FaultyLock(Arc<AtomicBool>);

impl Drop for FaultyLock {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

impl FaultyDisk {
    /// Creates an empty disk whose faults are determined by `seed`.
    pub fn new(seed: u64) -> FaultyDisk {
        let state = State {
            rng: SeededRng::new(seed),
            nodes: BTreeMap::new(),
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            dir_changes: Vec::new(),
            dirs: BTreeSet::new(),
            locks: BTreeMap::new(),
            next_node: 0,
            capacity: u64::MAX,
            operations_left: None,
            syncs_left: None,
            operations: 0,
            syncs: 0,
            rejects_direct_io: false,
            epoch: 0,
        };
        FaultyDisk { state: Arc::new(Mutex::new(state)) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no earlier panic")
    }

    /// Simulates a power loss, in which each unsynced write is kept, lost or torn. Invalidates open
    /// files, releases locks, and clears injected failures and the capacity limit.
    pub fn cut_power(&self) {
        self.state().cut_power();
    }

    /// Simulates a process crash. Invalidates open files, releases locks and clears injected
    /// failures, but loses no data.
    pub fn kill(&self) {
        let mut state = self.state();
        state.epoch += 1;
        state.locks.clear();
        (state.operations_left, state.syncs_left) = (None, None);
    }

    /// Limits the total size of all files to `bytes`.
    pub fn limit(&self, bytes: u64) {
        self.state().capacity = bytes;
    }

    /// Returns the total size of all files, in bytes.
    pub fn bytes(&self) -> u64 {
        self.state().used()
    }

    /// Returns the memory in which the disk holds its files, in bytes.
    pub fn memory(&self) -> usize {
        let of_file = |file: &Inode| {
            let pending: usize = file.pending.iter().map(|(_, bytes)| bytes.capacity()).sum();
            file.visible.capacity() + file.durable.capacity() + pending
        };
        self.state().nodes.values().map(of_file).sum()
    }

    /// Lets `operations` more mutating operations succeed, and fails all later ones.
    pub fn fail_after(&self, operations: u64) {
        self.state().operations_left = Some(operations);
    }

    /// Returns whether the operations that [`FaultyDisk::fail_after`] allowed are used up.
    pub fn has_failed(&self) -> bool {
        self.state().operations_left == Some(0)
    }

    /// Makes all further direct writes fail, to test the fallback to the page cache.
    pub fn reject_direct_io(&self) {
        self.state().rejects_direct_io = true;
    }

    /// Clears all injected operation and sync failures.
    pub fn clear_failures(&self) {
        let mut state = self.state();
        (state.operations_left, state.syncs_left) = (None, None);
    }

    /// Lets `syncs` more syncs succeed, then fails one. As on Linux, that sync's data stays
    /// readable but never becomes durable, and later syncs succeed.
    pub fn fail_sync(&self, syncs: u64) {
        self.state().syncs_left = Some(syncs);
    }

    /// Returns the number of mutating operations so far.
    pub fn operations(&self) -> u64 {
        self.state().operations
    }

    /// Returns a file's visible contents.
    pub fn bytes_of(&self, path: &Path) -> Option<Vec<u8>> {
        let state = self.state();
        Some(state.nodes[state.names.get(path)?].visible.clone())
    }

    /// Durably replaces a file's contents, bypassing fault injection. Tests use this to corrupt
    /// files.
    pub fn put(&self, path: &Path, bytes: &[u8]) {
        let mut state = self.state();
        let node = state.new_node();
        state.nodes.insert(
            node,
            Inode { visible: bytes.to_vec(), durable: bytes.to_vec(), ..Inode::default() },
        );
        state.names.insert(path.to_owned(), node);
        state.durable_names.insert(path.to_owned(), node);
        if let Some(dir) = path.parent() {
            state.dirs.insert(dir.to_owned());
        }
    }

    /// Flips one bit in both the visible and the durable contents of a file.
    pub fn flip(&self, path: &Path, bit: u64) {
        let mut bytes = self.bytes_of(path).expect("the file is there");
        bytes[(bit / 8) as usize] ^= 1 << (bit % 8);
        self.put(path, &bytes);
    }

    /// Returns the paths of all files, sorted.
    pub fn files(&self) -> Vec<PathBuf> {
        self.state().names.keys().cloned().collect()
    }

    /// Returns an independent disk, seeded with `seed`, on which this disk's visible contents are
    /// durable.
    pub fn copy(&self, seed: u64) -> FaultyDisk {
        let copy = FaultyDisk::new(seed);
        for path in self.files() {
            copy.put(&path, &self.bytes_of(&path).unwrap_or_default());
        }
        copy.state().dirs = self.state().dirs.clone();
        copy
    }
}

impl State {
    fn used(&self) -> u64 {
        let nodes: BTreeSet<u64> = self.names.values().copied().collect();
        nodes.iter().map(|node| self.nodes[node].visible.len() as u64).sum()
    }

    /// Frees the files that are closed, and have no name now or after a power loss.
    fn free_unreachable(&mut self) {
        let made = self.dir_changes.iter().filter_map(|change| Some(&change.made.as_ref()?.1));
        let named: BTreeSet<&u64> =
            self.names.values().chain(self.durable_names.values()).chain(made).collect();
        self.nodes.retain(|number, node| node.handles > 0 || named.contains(number));
    }

    fn new_node(&mut self) -> u64 {
        self.next_node += 1;
        self.next_node
    }

    /// Counts a mutating operation, or fails it if a failure is due.
    fn operate(&mut self) -> io::Result<()> {
        if let Some(left) = &mut self.operations_left {
            *left = left.checked_sub(1).ok_or_else(|| io::Error::other("the power is off"))?;
        }
        self.operations += 1;
        Ok(())
    }

    fn rename(&mut self, dir: PathBuf, gone: Option<PathBuf>, made: Option<(PathBuf, u64)>) {
        let renaming = DirChange { dir, gone, made };
        renaming.apply(&mut self.names);
        self.dir_changes.push(renaming);
    }

    fn cut_power(&mut self) {
        for renaming in std::mem::take(&mut self.dir_changes) {
            if self.rng.one_in(2) {
                renaming.apply(&mut self.durable_names);
            }
        }
        self.names = self.durable_names.clone();
        let numbers: Vec<u64> = self.nodes.keys().copied().collect();
        for number in numbers {
            let mut node = self.nodes.remove(&number).unwrap_or_default();
            self.tear(&mut node);
            self.nodes.insert(number, node);
        }
        self.epoch += 1;
        self.locks.clear();
        (self.operations_left, self.syncs_left, self.capacity) = (None, None, u64::MAX);
    }

    /// Chooses at random which of a file's unsynced writes survive a power loss.
    fn tear(&mut self, node: &mut Inode) {
        let before = node.durable.len();
        let after = node.visible.len().max(before);
        let pending = std::mem::take(&mut node.pending);
        if pending.is_empty() {
            node.visible = node.durable.clone();
            return;
        }
        // Collect each block's versions since the last sync.
        let mut versions: BTreeMap<usize, Vec<Vec<u8>>> = BTreeMap::new();
        for (offset, bytes) in &pending {
            for block in offset / BLOCK..=(offset + bytes.len()).saturating_sub(1) / BLOCK {
                let start = block * BLOCK;
                let old = versions.entry(block).or_insert_with(|| {
                    let mut first = vec![0; BLOCK];
                    let known = node.durable.len().saturating_sub(start).min(BLOCK);
                    first[..known].copy_from_slice(&node.durable[start.min(before)..][..known]);
                    vec![first]
                });
                let mut new = old.last().cloned().unwrap_or_default();
                let from = (*offset).max(start);
                let to = (offset + bytes.len()).min(start + BLOCK);
                new[from - start..to - start].copy_from_slice(&bytes[from - offset..to - offset]);
                old.push(new);
            }
        }
        node.durable.resize(after, 0);
        for (block, versions) in versions {
            let mut left = self.rng.pick(&versions);
            if self.rng.one_in(4) {
                let other = &versions[self.rng.below(versions.len())];
                let torn = self.rng.below(BLOCK);
                left[torn..].copy_from_slice(&other[torn..]);
            }
            let start = block * BLOCK;
            let end = (start + BLOCK).min(after);
            node.durable[start..end].copy_from_slice(&left[..end - start]);
        }
        // A file that grew may keep its new length, or end at any block in the new range.
        if after > before && self.rng.one_in(2) {
            let length = before + self.rng.below(after - before);
            node.durable.truncate(length.next_multiple_of(BLOCK).clamp(before, after));
        }
        node.visible = node.durable.clone();
    }
}

impl DirChange {
    fn apply(&self, names: &mut BTreeMap<PathBuf, u64>) {
        if let Some(gone) = &self.gone {
            names.remove(gone);
        }
        if let Some((made, node)) = &self.made {
            names.insert(made.clone(), *node);
        }
    }
}

fn dir_of(path: &Path) -> PathBuf {
    path.parent().map(Path::to_owned).unwrap_or_default()
}

impl Disk for FaultyDisk {
    type File = FaultyFile;
    type Lock = FaultyLock;

    fn create(&self, path: &Path) -> io::Result<FaultyFile> {
        let mut state = self.state();
        state.operate()?;
        if state.dirs.contains(path) {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        let node = state.new_node();
        state.nodes.insert(node, Inode::default());
        state.rename(dir_of(path), None, Some((path.to_owned(), node)));
        drop(state);
        self.open(path)
    }

    fn open(&self, path: &Path) -> io::Result<FaultyFile> {
        let mut state = self.state();
        let node = *state.names.get(path).ok_or(io::ErrorKind::NotFound)?;
        state.nodes.entry(node).or_default().handles += 1;
        Ok(FaultyFile { disk: self.clone(), node, epoch: state.epoch, direct: false })
    }

    fn open_direct(&self, path: &Path) -> Option<FaultyFile> {
        let mut file = self.open(path).ok()?;
        file.direct = true;
        Some(file)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.operate()?;
        let node = *state.names.get(from).ok_or(io::ErrorKind::NotFound)?;
        state.rename(dir_of(to), Some(from.to_owned()), Some((to.to_owned(), node)));
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.operate()?;
        if !state.names.contains_key(path) {
            return Err(io::ErrorKind::NotFound.into());
        }
        state.rename(dir_of(path), Some(path.to_owned()), None);
        Ok(())
    }

    fn make_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.dirs.extend(path.ancestors().map(Path::to_owned));
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let state = self.state();
        if !state.dirs.contains(dir) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let below = state.names.keys().chain(&state.dirs).filter(|path| path.parent() == Some(dir));
        let mut names: Vec<String> =
            below.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect();
        names.sort();
        Ok(names)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.operate()?;
        let (synced, left): (Vec<DirChange>, Vec<DirChange>) =
            state.dir_changes.drain(..).partition(|renaming| renaming.dir == dir);
        state.dir_changes = left;
        for renaming in synced {
            renaming.apply(&mut state.durable_names);
        }
        state.free_unreachable();
        Ok(())
    }

    fn lock(&self, path: &Path) -> io::Result<FaultyLock> {
        let mut state = self.state();
        let held = state.locks.entry(path.to_owned()).or_default();
        if held.swap(true, Ordering::Relaxed) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(FaultyLock(held.clone()))
    }
}

impl FaultyFile {
    fn alive(&self, state: &State) -> io::Result<()> {
        match self.epoch == state.epoch {
            true => Ok(()),
            false => Err(io::Error::other("the file was opened before the last crash")),
        }
    }
}

impl Drop for FaultyFile {
    fn drop(&mut self) {
        // The lock is poisoned if an assertion has failed.
        if let Ok(mut state) = self.disk.state.lock() {
            state.nodes.entry(self.node).or_default().handles -= 1;
        }
    }
}

impl File for FaultyFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let state = self.disk.state();
        self.alive(&state)?;
        let seen = &state.nodes[&self.node].visible;
        let from = seen.len().min(offset as usize);
        let length = buffer.len().min(seen.len() - from);
        buffer[..length].copy_from_slice(&seen[from..from + length]);
        Ok(length)
    }

    /// On a full disk, writes the prefix that fits and then fails.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut state = self.disk.state();
        self.alive(&state)?;
        if self.direct {
            if state.rejects_direct_io {
                return Err(io::ErrorKind::InvalidInput.into());
            }
            for place in [bytes.as_ptr().addr(), bytes.len(), offset as usize] {
                assert_eq!(place % disk::BLOCK, 0, "direct writes must be block-aligned");
            }
        }
        state.operate()?;
        let left = match state.capacity {
            u64::MAX => u64::MAX,
            capacity => capacity.saturating_sub(state.used()),
        };
        let node = state.nodes.entry(self.node).or_default();
        let size_limit = node.visible.len().saturating_add(left as usize);
        let offset = offset as usize;
        let taken = size_limit.saturating_sub(offset).min(bytes.len());
        if taken > 0 {
            let end = offset + taken;
            if node.visible.len() < end {
                node.visible.resize(end, 0);
            }
            node.visible[offset..end].copy_from_slice(&bytes[..taken]);
            node.pending.push((offset, bytes[..taken].to_vec()));
        }
        if taken < bytes.len() { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.disk.state();
        self.alive(&state)?;
        state.operate()?;
        state.syncs += 1;
        let failed = match &mut state.syncs_left {
            Some(0) => {
                state.syncs_left = None;
                true
            }
            Some(left) => {
                *left -= 1;
                false
            }
            None => false,
        };
        let node = state.nodes.entry(self.node).or_default();
        if failed {
            // The pages are marked clean although they were never written.
            node.pending.clear();
            return Err(io::Error::other("input/output error"));
        }
        if !node.pending.is_empty() {
            node.durable.resize(node.visible.len(), 0);
            for (offset, bytes) in node.pending.drain(..) {
                node.durable[offset..offset + bytes.len()].copy_from_slice(&bytes);
            }
        }
        Ok(())
    }

    fn length(&self) -> io::Result<u64> {
        let state = self.disk.state();
        self.alive(&state)?;
        Ok(state.nodes[&self.node].visible.len() as u64)
    }

    /// Takes effect durably at once, which is the worst case.
    fn truncate(&self, length: u64) -> io::Result<()> {
        let mut state = self.disk.state();
        self.alive(&state)?;
        state.operate()?;
        let (node, length) = (state.nodes.entry(self.node).or_default(), length as usize);
        node.visible.truncate(length);
        node.durable.truncate(length);
        node.pending.retain(|(offset, bytes)| offset + bytes.len() <= length);
        Ok(())
    }
}
