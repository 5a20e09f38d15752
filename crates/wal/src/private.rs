//! Small files that only their owner can read, and that are replaced atomically.

use super::disk::{Disk, File, failed, write_failed};
use quorate_base::error::{Corrupt, Error, Result};
use quorate_base::rules::{Rule, enabled};
use std::io;
use std::path::Path;

/// Replaces `file` atomically and durably, by syncing a temporary file and renaming it.
///
/// # Errors
/// Any I/O error.
pub fn replace(disk: &impl Disk, file: &Path, bytes: &[u8]) -> Result<()> {
    let temp_path = file.with_added_extension("new");
    let write = || {
        // Do not reuse a leftover temporary file, which may be readable by other users.
        let _ = disk.remove(&temp_path);
        let new = disk.create_private(&temp_path)?;
        new.write_at(bytes, 0)?;
        if enabled(Rule::PrivateFilesAreSynced) {
            new.sync_data()?;
        }
        disk.rename(&temp_path, file)?;
        disk.sync_dir(&file.with_file_name("."))
    };
    write().map_err(write_failed(file, bytes.len() as u64))
}

fn checksum_line(bytes: &[u8]) -> String {
    format!("crc {:08x}\n", crc32fast::hash(bytes))
}

/// Works like [`replace`], but appends a checksum line.
///
/// # Errors
/// Any I/O error.
pub fn write_checksummed(disk: &impl Disk, file: &Path, bytes: &[u8]) -> Result<()> {
    replace(disk, file, &[bytes, checksum_line(bytes).as_bytes()].concat())
}

/// Reads and parses a file that [`write_checksummed`] wrote. Returns `None` if the file does not
/// exist.
///
/// # Errors
/// [`Error::Corrupt`] if the checksum does not match or `parse` rejects the contents.
pub fn read_checksummed<T>(
    disk: &impl Disk,
    file: &Path,
    parse: fn(&[u8]) -> Option<T>,
) -> Result<Option<T>> {
    let bytes = match disk.open(file).and_then(|file| file.read_range(0, u64::MAX)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.map_err(failed("read", file))?,
    };
    let (text, last) = bytes.split_at(bytes.len().saturating_sub(checksum_line(b"").len()));
    match Some(text).filter(|text| checksum_line(text).as_bytes() == last).and_then(parse) {
        Some(parsed) => Ok(Some(parsed)),
        None => Err(Error::Corrupt(Corrupt {
            file: file.into(),
            offset: 0,
            problem: "checksum mismatch".into(),
        })),
    }
}
