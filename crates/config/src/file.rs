//! Reading the configuration file, and the files that it names.

use quorate_base::error::{Error, Result};
use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::Path;

/// The maximum size of a configuration file. Even the largest cluster needs only a fraction of it.
const FILE_BYTES_MAX: u64 = 1 << 20;

pub(crate) fn unreadable(path: &Path, reason: impl fmt::Display) -> Error {
    Error::Config(format!("cannot read {}: {reason}", path.display()))
}

/// Reads a file of at most `FILE_BYTES_MAX` bytes. `kind` describes the file in error messages.
pub(crate) fn read_bounded(path: &Path, kind: &str) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    // Limit the read itself, because a device file can be endless regardless of its reported
    // length.
    let read = File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(|cause| unreadable(path, cause))?;
    if read as u64 > FILE_BYTES_MAX {
        let kilobytes = FILE_BYTES_MAX >> 10;
        return Err(unreadable(path, format!("a {kind} cannot be larger than {kilobytes} KiB")));
    }
    Ok(bytes)
}
