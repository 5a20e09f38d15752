//! A ballast file that reserves disk space. A node deletes the file if it finds its disk full at
//! startup, or while it writes its log or the cluster map. The next start creates the file again.

use super::disk::{Disk, File, failed, write_failed};
use quorate_base::error::Result;
use std::path::Path;

/// The space needed to start, in bytes: the first preallocation step of a segment, plus the
/// directory's small files.
pub(crate) const RESERVE_BYTES: u64 = 6 << 20;

/// The file's name in the data directory.
const NAME: &str = "reserve";

/// Creates the ballast file, which reserves space for starting on a full disk, unless it already
/// exists at its full size.
///
/// # Errors
/// [`Error::DiskFull`](quorate_base::error::Error::DiskFull) if there is not enough space. No
/// partial file remains.
pub fn ensure<D: Disk>(disk: &D, dir: &Path) -> Result<()> {
    let path = dir.join(NAME);
    let there = disk.open(&path).and_then(|file| file.length()).unwrap_or(0);
    if there >= RESERVE_BYTES {
        return Ok(());
    }
    let file = disk.create(&path).map_err(write_failed(&path, RESERVE_BYTES))?;
    if let Err(error) = file.preallocate(0, RESERVE_BYTES) {
        drop(file);
        disk.remove(&path).map_err(failed("remove", &path))?;
        return Err(write_failed(&path, RESERVE_BYTES)(error));
    }
    Ok(())
}

/// Deletes the ballast file, to free enough space to start on a full disk. Returns whether a file
/// was deleted.
pub fn release<D: Disk>(disk: &D, dir: &Path) -> bool {
    disk.remove(&dir.join(NAME)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faulty::FaultyDisk;

    #[test]
    fn releasing_the_reserve_frees_space_on_a_full_disk() {
        let (disk, dir) = (FaultyDisk::new(1), Path::new("/data"));
        disk.make_dir(dir).unwrap();
        ensure(&disk, dir).unwrap();
        disk.limit(disk.bytes());
        let file = disk.create(&dir.join("more")).unwrap();
        assert!(file.preallocate(0, 1000).is_err(), "the disk is full");
        assert!(release(&disk, dir));
        file.preallocate(0, RESERVE_BYTES).unwrap();
        assert!(!release(&disk, dir), "the reserve is released only once");

        // A failed reservation leaves no partial file.
        disk.limit(disk.bytes() + RESERVE_BYTES - 1);
        let before = disk.bytes();
        assert!(ensure(&disk, dir).is_err());
        assert_eq!(disk.bytes(), before);
    }
}
