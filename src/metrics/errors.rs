//! Counts of error replies by kind. The kinds are fixed, because a script can return any code.

/// The error codes that are counted separately, followed by the name for all other codes.
const KINDS: [&str; 17] = [
    "BUSY",
    "CLUSTERDOWN",
    "CROSSSLOT",
    "ERR",
    "EXECABORT",
    "LOADING",
    "MOVED",
    "NOAUTH",
    "NOPERM",
    "NOREPLICAS",
    "NOSCRIPT",
    "OOM",
    "TRYAGAIN",
    "UNKNOWN",
    "WRONGPASS",
    "WRONGTYPE",
    "other",
];

/// The number of error replies of each kind since the node started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ErrorCounts([u64; KINDS.len()]);

impl ErrorCounts {
    /// Counts a reply whose first word is `code`.
    pub fn record(&mut self, code: &str) {
        self.0[KINDS.iter().position(|kind| *kind == code).unwrap_or(KINDS.len() - 1)] += 1;
    }

    /// Adds the counts of another worker thread.
    pub fn add(&mut self, other: &ErrorCounts) {
        self.0.iter_mut().zip(other.0).for_each(|(own, other)| *own += other);
    }

    /// Returns every kind with its count, even if the count is 0.
    pub fn by_kind(&self) -> impl Iterator<Item = (&'static str, u64)> {
        KINDS.into_iter().zip(self.0)
    }
}
