//! A temporary file for data that does not fit in memory. It has no name, so a crash leaves nothing
//! behind.

use crate::codec::Codec;
use crate::error::{ArchiveError, Result};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

const NAME: &str = "the temporary file";

/// An offset and a length in a [`Spool`].
pub(crate) type Extent = (u64, usize);

/// A file of records, each compressed and encrypted by a [`Codec`].
#[derive(Debug, Default)]
pub(crate) struct Spool {
    /// The file's directory. The default is `TMPDIR`.
    directory: Option<PathBuf>,
    file: Option<File>,
    length: u64,
}

impl Spool {
    /// Returns a spool that creates its file in `directory` on the first write.
    pub(crate) fn new(directory: Option<PathBuf>) -> Spool {
        Spool { directory, ..Spool::default() }
    }

    /// Appends a record.
    pub(crate) fn save(&mut self, codec: &Codec, content: &[u8]) -> Result<Extent> {
        let (object, offset) = (codec.seal(NAME, content)?, self.length);
        let file = match (self.file.take(), &self.directory) {
            (Some(file), _) => Ok(file),
            (None, Some(directory)) => tempfile::tempfile_in(directory),
            (None, None) => tempfile::tempfile(),
        };
        let written = file.and_then(|file| self.file.insert(file).write_all_at(&object, offset));
        written.map_err(|error| self.failure(&error))?;
        self.length += object.len() as u64;
        Ok((offset, object.len()))
    }

    /// Reads a record.
    pub(crate) fn load(&self, codec: &Codec, (offset, bytes): Extent) -> Result<Vec<u8>> {
        let mut object = vec![0; bytes];
        if let Some(file) = &self.file {
            file.read_exact_at(&mut object, offset).map_err(|error| self.failure(&error))?;
        }
        codec.open(NAME, &object)
    }

    fn failure(&self, error: &std::io::Error) -> ArchiveError {
        let remedy = match &self.directory {
            Some(directory) => format!("make room in {}", directory.display()),
            None => "set TMPDIR to a directory with room for the compressed data".into(),
        };
        ArchiveError::Unavailable(format!("{NAME}: {error}; {remedy}"))
    }
}
