//! The errors of search commands.

use quorate_store::value::types::json::JsonError;
use std::fmt;

/// The text of an error reply. Libraries match some of these texts, so they follow Redis, and have no `ERR` prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SearchError(pub String);

/// The result of a search function.
pub type SearchResult<T = ()> = Result<T, SearchError>;

/// The most bytes of a client's argument that an error repeats.
const QUOTED_BYTES_MAX: usize = 100;

const EXHAUSTED: &str = "OOM the search needs more memory than the node can spare";

impl SearchError {
    /// Returns the error for a query or an index that does not fit in memory.
    pub fn exhausted() -> SearchError {
        EXHAUSTED.into()
    }

    /// Returns the error for invalid data from another node.
    pub fn malformed() -> SearchError {
        "ERR a partition sent a malformed search result".into()
    }

    /// Returns the error for a feature of Redis that is left out.
    pub(crate) fn unsupported(feature: &str, remedy: &str) -> SearchError {
        format!("ERR {feature} is not supported: {remedy}").into()
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.0 == EXHAUSTED
    }
}

/// Returns the start of an argument, for an error message.
pub(crate) fn shown(argument: &[u8]) -> String {
    String::from_utf8_lossy(&argument[..argument.len().min(QUOTED_BYTES_MAX)]).into_owned()
}

impl fmt::Display for SearchError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for SearchError {}

impl From<&str> for SearchError {
    fn from(text: &str) -> SearchError {
        SearchError(text.into())
    }
}

impl From<String> for SearchError {
    fn from(text: String) -> SearchError {
        SearchError(text)
    }
}

impl From<JsonError> for SearchError {
    fn from(error: JsonError) -> SearchError {
        match error {
            JsonError::Exhausted => SearchError::exhausted(),
            error => error.to_string().into(),
        }
    }
}
