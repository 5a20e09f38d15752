//! Small files that only their owner can read, and that are replaced atomically.

use super::disk::failed;
use quorate_base::error::{Corrupt, Error, Result};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Replaces `file` atomically and durably, by syncing a temporary file and renaming it.
///
/// # Errors
/// Any I/O error.
pub fn replace(file: &Path, bytes: &[u8]) -> Result<()> {
    let temp_path = file.with_added_extension("new");
    let write = || {
        // Do not reuse a leftover temporary file, which may be readable by other users.
        let _ = fs::remove_file(&temp_path);
        let mut new = File::options().write(true).create_new(true).mode(0o600).open(&temp_path)?;
        new.write_all(bytes)?;
        new.sync_data()?;
        fs::rename(&temp_path, file)?;
        File::open(file.with_file_name("."))?.sync_all()
    };
    write().map_err(failed("write", file))
}

fn checksum_line(bytes: &[u8]) -> String {
    format!("crc {:08x}\n", crc32fast::hash(bytes))
}

/// Works like [`replace`], but appends a checksum line.
///
/// # Errors
/// Any I/O error.
pub fn write_checksummed(file: &Path, bytes: &[u8]) -> Result<()> {
    replace(file, &[bytes, checksum_line(bytes).as_bytes()].concat())
}

/// Reads and parses a file that [`write_checksummed`] wrote. Returns `None` if the file does not
/// exist.
///
/// # Errors
/// [`Error::Corrupt`] if the checksum does not match or `parse` rejects the contents.
pub fn read_checksummed<T>(file: &Path, parse: fn(&[u8]) -> Option<T>) -> Result<Option<T>> {
    let bytes = match fs::read(file) {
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
