//! The file system interface, and its real implementation.
//!
//! The crate assumes the following crash behaviour, and that a rename is atomic:
//!
//! - Written data is certain to be durable only after [`File::sync_data`]. Until then, a crash may
//!   leave each block old, new or torn, independently of the others.
//! - A directory entry is durable only after [`Disk::sync_dir`]. Syncing the file is not enough.
//! - Rewriting bytes with their current values never changes them, even if the write is torn. The
//!   log relies on this when a batch starts in a block that holds synced records.
//! - After a failed sync, a successful one proves nothing, because the kernel may have dropped the
//!   dirty pages (Rebello et al. 2020, "Can Applications Recover from fsync Failures?"). A failed
//!   sync is never retried.

use quorate_base::error::{DiskFull, Error};
use std::fs::{self, TryLockError};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;
use std::{io, thread};

#[cfg(not(feature = "simulation"))]
pub use self::RealDisk as NodeDisk;
#[cfg(feature = "simulation")]
pub use super::faulty::mounted::MountedDisk as NodeDisk;

/// The size and alignment of direct I/O, in bytes. Most disks have smaller blocks.
pub(crate) const BLOCK: usize = 4096;

/// The buffer of zeros for preallocation. Its length is the size of each write.
static ZEROS: Blocks = Blocks([0; 256 << 10]);

/// A block-aligned buffer.
#[repr(align(4096))]
struct Blocks([u8; 256 << 10]);

/// A file system.
pub trait Disk {
    /// An open file.
    type File: File;
    /// A lock that is held until it is dropped or the process exits for any reason.
    type Lock;

    /// Creates or truncates a file, and opens it.
    fn create(&self, path: &Path) -> io::Result<Self::File>;
    /// Creates a file that only its owner can read, and opens it. Fails if the file exists.
    fn create_private(&self, path: &Path) -> io::Result<Self::File> {
        self.create(path)
    }
    /// Opens a file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Self::File>;
    /// Opens a file for direct writes that bypass the page cache, or returns `None` if that is
    /// unsupported. The offset, length and memory address of each write must be multiples of
    /// [`BLOCK`].
    fn open_direct(&self, _: &Path) -> Option<Self::File> {
        None
    }
    /// Renames a file, replacing any existing file at `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Creates a directory and its parents, unless they exist.
    fn make_dir(&self, path: &Path) -> io::Result<()>;
    /// Returns the sorted names in a directory.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Makes a directory's entries durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Takes an exclusive lock on a file, creating the file if needed.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if another process holds the lock.
    fn lock(&self, path: &Path) -> io::Result<Self::Lock>;
    /// Returns whether writes fail. Recovery then reads the log without repairing it.
    fn is_read_only(&self) -> bool {
        false
    }
}

/// An open file. It has no cursor: every read and write takes an offset.
pub trait File {
    /// Reads into `buffer` from `offset` and returns the byte count, which is short only at the end
    /// of the file.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Writes all of `bytes` at `offset`. After an error, any part of the data may have been
    /// written.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Makes all previous writes durable. A failure must not be retried.
    fn sync_data(&self) -> io::Result<()>;
    /// Returns the file's length in bytes.
    fn length(&self) -> io::Result<u64>;
    /// Shortens the file to `length` bytes. Fails if it has another hard link, which may be an
    /// operator's copy.
    fn truncate(&self, length: u64) -> io::Result<()>;

    /// Extends the file with zeros, so that later writes to the range allocate nothing and cannot
    /// hit a full disk.
    ///
    /// Unlike [`File::reserve`], this also spares the later syncs from flushing metadata.
    fn preallocate(&self, from: u64, to: u64) -> io::Result<()> {
        let mut at = from;
        while at < to {
            let step = ZEROS.0.len().min((to - at) as usize);
            self.write_at(&ZEROS.0[..step], at)?;
            at += step as u64;
        }
        Ok(())
    }

    /// Extends the file, so that later writes to the range cannot hit a full disk. The range reads
    /// as zeros, but they need not be written.
    fn reserve(&self, from: u64, to: u64) -> io::Result<()> {
        self.preallocate(from, to)
    }

    /// Reads the bytes in `from..to`, stopping at the end of the file.
    fn read_range(&self, from: u64, to: u64) -> io::Result<Vec<u8>> {
        let wanted = to.min(self.length()?).saturating_sub(from);
        let mut bytes = vec![0; wanted as usize];
        let read = self.read_at(&mut bytes, from)?;
        bytes.truncate(read);
        Ok(bytes)
    }
}

/// How long to retry an open while the process or system is out of file descriptors. The shortage
/// is usually brief and should not stop the node.
const OPEN_RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The interval between retries.
const OPEN_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Calls `open`, and retries while no file descriptor is available.
fn retry_open<T>(open: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let tries = OPEN_RETRY_TIMEOUT.as_millis() / OPEN_RETRY_INTERVAL.as_millis();
    for number in 0..tries {
        match open() {
            Err(error) if is_exhausted(&error) => {
                if number == 0 {
                    ::log::warn!(target: "disk", "waiting for a file descriptor: {error}");
                }
                thread::sleep(OPEN_RETRY_INTERVAL);
            }
            opened => return opened,
        }
    }
    open()
}

/// Returns whether `error` means that the process or system is out of file descriptors.
fn is_exhausted(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE))
}

/// The operating system's file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    type File = fs::File;
    type Lock = fs::File;

    fn create(&self, path: &Path) -> io::Result<fs::File> {
        let mut options = fs::File::options();
        options.read(true).write(true).create(true).truncate(true);
        retry_open(|| options.open(path))
    }

    fn create_private(&self, path: &Path) -> io::Result<fs::File> {
        retry_open(|| fs::File::options().write(true).create_new(true).mode(0o600).open(path))
    }

    fn open(&self, path: &Path) -> io::Result<fs::File> {
        retry_open(|| fs::File::options().read(true).write(true).open(path))
    }

    #[cfg(target_os = "linux")]
    fn open_direct(&self, path: &Path) -> Option<fs::File> {
        let mut options = fs::File::options();
        options.write(true).custom_flags(libc::O_DIRECT);
        let opened = retry_open(|| options.open(path));
        // The file was just opened without `O_DIRECT`, so a failure means that the flag is
        // unsupported.
        opened.ok()
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn make_dir(&self, path: &Path) -> io::Result<()> {
        // Restrict access to the owner, because the log contains all values and the password
        // hashes.
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in retry_open(|| fs::read_dir(dir))? {
            // Skip names that are not UTF-8. We never create any.
            names.extend(entry?.file_name().into_string());
        }
        names.sort();
        Ok(names)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        retry_open(|| fs::File::open(dir))?.sync_all()
    }

    fn lock(&self, path: &Path) -> io::Result<fs::File> {
        let mut options = fs::File::options();
        options.write(true).create(true).truncate(false);
        try_lock(retry_open(|| options.open(path))?)
    }
}

fn try_lock(file: fs::File) -> io::Result<fs::File> {
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// A view of the operating system's file system that changes nothing, for dry runs.
///
/// Writing data fails. The housekeeping of a normal start, which removes obsolete files and creates
/// missing directories, is skipped without an error.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReadOnlyDisk;

impl Disk for ReadOnlyDisk {
    type File = fs::File;
    /// `None` if there is no lock file, in which case no process holds the lock.
    type Lock = Option<fs::File>;

    fn create(&self, _: &Path) -> io::Result<fs::File> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn open(&self, path: &Path) -> io::Result<fs::File> {
        retry_open(|| fs::File::open(path))
    }

    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn remove(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn make_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        RealDisk.list(dir)
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn lock(&self, path: &Path) -> io::Result<Option<fs::File>> {
        match self.open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            opened => try_lock(opened?).map(Some),
        }
    }

    fn is_read_only(&self) -> bool {
        true
    }
}

impl File for fs::File {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut read = 0;
        while read < buffer.len() {
            match FileExt::read_at(self, &mut buffer[read..], offset + read as u64) {
                Ok(0) => break,
                Ok(more) => read += more,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(read)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        fs::File::sync_data(self)
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        match self.metadata()?.nlink() {
            ..=1 => self.set_len(length),
            _ => Err(io::ErrorKind::TooManyLinks.into()),
        }
    }

    #[cfg(target_os = "linux")]
    fn reserve(&self, from: u64, to: u64) -> io::Result<()> {
        use nix::fcntl::{FallocateFlags, fallocate};
        // Some file systems lack the call. If the disk is full, writing zeros fails too.
        fallocate(self, FallocateFlags::empty(), from as libc::off_t, (to - from) as libc::off_t)
            .or_else(|_| self.preallocate(from, to))
    }
}

/// Returns a function that wraps an I/O error with context, such as `cannot read FILE: ...`.
pub(super) fn failed(operation: &str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    let tried = format!("cannot {operation} {}", path.display());
    move |cause| Error::Io(tried, cause)
}

/// Returns a function that wraps the error from growing a file by `needed` bytes. Out-of-space
/// errors become `Error::DiskFull`.
pub(super) fn write_failed(path: &Path, needed: u64) -> impl FnOnce(io::Error) -> Error {
    move |cause| match cause.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge => {
            Error::DiskFull(DiskFull { file: path.to_owned(), needed, cause })
        }
        _ => Error::Io(format!("cannot write {}", path.display()), cause),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[test]
    fn open_retries_while_descriptors_are_exhausted() {
        for exhausted in [libc::EMFILE, libc::ENFILE] {
            let tries = Cell::new(0);
            let opened = retry_open(|| {
                tries.set(tries.get() + 1);
                if tries.get() < 3 { Err(io::Error::from_raw_os_error(exhausted)) } else { Ok(7) }
            });
            assert_eq!((opened.ok(), tries.get()), (Some(7), 3));
        }
        let refused = retry_open(|| Err::<(), _>(io::ErrorKind::NotFound.into()));
        assert_eq!(refused.map_err(|error| error.kind()), Err(io::ErrorKind::NotFound));
    }
}
