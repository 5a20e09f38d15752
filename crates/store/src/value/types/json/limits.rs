//! The limits on a document and on the work of a command, and the errors for exceeding them.

use quorate_base::{meter, work};
use std::fmt;

/// The most arrays and objects that may be nested in each other. The parser has the same limit, so the text of
/// every stored document can be parsed again.
pub const DEPTH_MAX: usize = 127;

/// The size in bytes beyond which a document may not grow.
pub const DOCUMENT_BYTES_MAX: usize = 256 << 20;

/// The most values that one command may change.
pub(super) const EDITS_MAX: usize = 1 << 18;

/// The growth of a buffer in bytes that is too small to be worth a reservation.
const UNMETERED_BYTES: usize = 32 << 10;

/// The reason why a JSON command fails. It is displayed as the error reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JsonError {
    /// An argument is invalid, such as a JSON text or a path. The message is that of Redis.
    Invalid(String),
    /// The document would be nested more deeply than [`DEPTH_MAX`].
    TooDeep,
    /// The document would be larger than [`DOCUMENT_BYTES_MAX`].
    TooLarge,
    /// The command would change more than [`EDITS_MAX`] values.
    TooManyEdits,
    /// The command has used up its [`WorkBudget`].
    TooMuchWork,
    /// The request needs more memory than it may use.
    Exhausted,
}

impl fmt::Display for JsonError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            JsonError::Invalid(message) => f.write_str(message),
            JsonError::TooDeep => {
                write!(f, "ERR recursion limit exceeded: a document may have {DEPTH_MAX} levels")
            }
            JsonError::TooLarge => write!(
                f,
                "ERR the document would be larger than {} MiB: divide it among several keys",
                DOCUMENT_BYTES_MAX >> 20
            ),
            JsonError::TooManyEdits => write!(
                f,
                "ERR one command may change at most {EDITS_MAX} values: use a narrower path, such as a slice"
            ),
            JsonError::TooMuchWork => f.write_str(
                "ERR the path needs too much work or returns too much: use fewer wildcards, filters and `..`",
            ),
            JsonError::Exhausted => f.write_str("OOM the request needs more memory than the node can spare"),
        }
    }
}

/// The steps that a command may still take in one document. A step is about the work of visiting one value.
///
/// A path such as `$..*..*..*` takes polynomial time. The budget makes every command linear in the size of its
/// document. It counts steps instead of time, so that all replicas reach the same result.
#[derive(Debug)]
pub struct WorkBudget(usize);

impl WorkBudget {
    /// Returns the budget for a document and a command's arguments, whose sizes are in bytes. Any document can
    /// be searched once, and a small one several times.
    pub fn of(document: usize, arguments: usize) -> WorkBudget {
        WorkBudget((1 << 14) + 16 * document.min(1 << 20) + 2 * (document + arguments))
    }

    /// Returns the steps that are left.
    pub fn steps(&self) -> usize {
        self.0
    }

    /// Returns a budget for work that another budget has already admitted.
    pub fn unlimited() -> WorkBudget {
        WorkBudget(usize::MAX)
    }

    /// Deducts steps, and reports them as [`work`].
    ///
    /// # Errors
    /// Fails if the budget is used up.
    #[inline]
    pub fn spend(&mut self, steps: usize) -> Result<(), JsonError> {
        self.0 = self.0.checked_sub(steps).ok_or(JsonError::TooMuchWork)?;
        work::spend(steps);
        Ok(())
    }

    /// Deducts the steps for reading or copying some bytes.
    #[inline]
    pub(super) fn spend_bytes(&mut self, bytes: usize) -> Result<(), JsonError> {
        self.spend(1 + bytes / 32)
    }
}

/// Fails unless the request may allocate this many bytes.
pub(super) fn reserve(bytes: usize) -> Result<(), JsonError> {
    if bytes < UNMETERED_BYTES || meter::reserve(bytes) {
        Ok(())
    } else {
        Err(JsonError::Exhausted)
    }
}

/// Grows a buffer for `more` elements, if the request may use that memory.
#[inline]
pub(super) fn make_room<T>(buffer: &mut Vec<T>, more: usize) -> Result<(), JsonError> {
    if buffer.capacity() - buffer.len() < more {
        reserve(more.max(buffer.len()) * size_of::<T>())?;
        buffer.reserve(more);
    }
    Ok(())
}
