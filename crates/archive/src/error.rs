//! The errors of reading and writing an archive.

use std::fmt;

/// The result of an operation on an archive.
pub type Result<T> = std::result::Result<T, ArchiveError>;

/// The reason why an operation on an archive has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ArchiveError {
    /// The store or the temporary directory has failed. A retry may succeed.
    Unavailable(String),
    /// The named object does not exist.
    Missing(String),
    /// Another writer has created the named object.
    Exists(String),
    /// The named object cannot be used, for the given reason.
    Damaged(String, String),
    /// Every request for the named object fails with the given error, although others succeed.
    Unreadable(String, String),
    /// Another cluster has taken the archive over, and may lack writes that this one has.
    Replaced,
    /// The operator must change a setting or an option, as the text explains.
    Usage(String),
}

impl ArchiveError {
    /// Returns whether an object is lost, so that the moments that need it cannot be restored.
    pub fn is_loss(&self) -> bool {
        matches!(
            self,
            ArchiveError::Missing(_) | ArchiveError::Damaged(..) | ArchiveError::Unreadable(..)
        )
    }

    pub(crate) fn damaged(name: &str, problem: impl fmt::Display) -> ArchiveError {
        ArchiveError::Damaged(name.into(), problem.to_string())
    }
}

impl fmt::Display for ArchiveError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ArchiveError::Unavailable(text) | ArchiveError::Usage(text) => f.write_str(text),
            ArchiveError::Unreadable(name, error) => write!(f, "{name} cannot be read: {error}"),
            ArchiveError::Replaced => f.write_str("another cluster has been promoted"),
            ArchiveError::Missing(name) => write!(f, "{name} is missing"),
            ArchiveError::Exists(name) => write!(f, "{name} was written by another process"),
            ArchiveError::Damaged(name, problem) => write!(f, "{name} is damaged: {problem}"),
        }
    }
}

impl std::error::Error for ArchiveError {}

impl From<ArchiveError> for String {
    fn from(error: ArchiveError) -> String {
        error.to_string()
    }
}
