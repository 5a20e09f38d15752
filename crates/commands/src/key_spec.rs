//! The positions of a command's keys, and its kind of access to each.
//!
//! ACL checks and proxies read these. For example, `COPY` has
//! `[at(READ, 1, 1), at(REPLACE, 2, 2)]`, so its user needs the right to read the first key and to
//! write the second. The numbers are the first and last argument positions. The values match
//! [Redis's key specifications](https://redis.io/docs/latest/develop/reference/key-specs/).

/// The positions of a command's keys, in Redis's convention: the command name is at position 0, and
/// a negative `last` counts from the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keys {
    /// The position of the first key, or 0 if there are no keys.
    pub first: i16,
    /// The position of the last key.
    pub last: i16,
    /// The distance between consecutive keys.
    pub step: i16,
}

/// No keys.
pub(crate) const NO_KEYS: Keys = Keys { first: 0, last: 0, step: 0 };

/// One key, the first argument.
pub const KEY: Keys = Keys { first: 1, last: 1, step: 1 };

/// Two keys, the first two arguments.
pub(crate) const TWO_KEYS: Keys = Keys { first: 1, last: 2, step: 1 };

/// Every argument is a key.
pub(crate) const KEYS: Keys = Keys { first: 1, last: -1, step: 1 };

/// Alternating keys and values, starting with a key.
pub(crate) const PAIRS: Keys = Keys { first: 1, last: -1, step: 2 };

impl Keys {
    /// Returns the key positions in a request of `len` arguments, including the command name.
    #[inline]
    pub fn positions(self, len: usize) -> impl Iterator<Item = usize> {
        let last = match self.last {
            last if last < 0 => len as i64 + i64::from(last),
            last => i64::from(last).min(len as i64 - 1),
        };
        let first = i64::from(self.first);
        let end = if first == 0 { 0 } else { last + 1 };
        (first..end.max(first)).step_by(self.step.max(1) as usize).map(|at| at as usize)
    }

    /// Returns the number of keys in a request of `len` arguments, including the command name.
    #[inline]
    pub fn count(self, len: usize) -> usize {
        match self {
            KEY => usize::from(len > 1),
            keys => keys.positions(len).count(),
        }
    }
}

/// A key specification: the position of a group of keys among the arguments, and how the command
/// accesses them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeySpec {
    /// The `notes` field, copied from Redis. Empty if there is none.
    pub(crate) note: &'static str,
    pub(crate) flags: KeyFlags,
    pub(crate) place: KeyPosition,
}

/// The position of a group of keys among a command's arguments.
#[derive(Clone, Copy, Debug)]
pub(crate) enum KeyPosition {
    /// The keys are at fixed argument positions. [`NO_KEYS`] stands for the row's `keys`.
    Range(Keys),
    /// The keys follow a `numkeys` argument at the first index, and are the second number apart.
    Counted(i16, i16),
    /// The keys follow a keyword, which is searched for from the given index. They are either one
    /// argument, the first half of the remaining arguments, or all of them.
    AfterKeyword(&'static str, i16, KeywordKeys),
    /// The position cannot be determined without command-specific parsing.
    Unknown,
}

/// The number of keys that follow a keyword.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum KeywordKeys {
    One,
    HalfOfAll,
    All,
}

// Key specification flags, from an existence check (`METADATA_READ`) to access that depends on the
// arguments (`VARIES`).
pub(crate) const METADATA_READ: &[&str] = &["RO"];

pub(crate) const READ: &[&str] = &["RO", "access"];

pub(crate) const ALTER: &[&str] = &["RW", "update"];

pub(crate) const EXTEND: &[&str] = &["RW", "insert"];

pub(crate) const CHANGE: &[&str] = &["RW", "access", "update"];

pub(crate) const TAKE: &[&str] = &["RW", "access", "delete"];

pub(crate) const CUT: &[&str] = &["RW", "delete"];

pub(crate) const REMOVE: &[&str] = &["RM", "delete"];

pub(crate) const REPLACE: &[&str] = &["OW", "update"];

pub(crate) const CREATE: &[&str] = &["OW", "insert"];

pub(crate) const VARIES: &[&str] = &["RW", "access", "update", "variable_flags"];

pub(crate) const BY_OR_GET: &str = "For the optional BY/GET keyword. It is marked 'unknown' because the key \
                         names derive from the content of the key we sort";

pub(crate) const STORE: &str = "For the optional STORE keyword. It is marked 'unknown' because the keyword can \
                     appear anywhere in the argument array";

pub(crate) const WORST_WRITES: &str =
    "We cannot tell how the keys will be used so we assume the worst, RW and UPDATE";

pub(crate) const WORST_READS: &str =
    "We cannot tell how the keys will be used so we assume the worst, RO and ACCESS";

/// The flags of a key specification, such as [`READ`].
pub(crate) type KeyFlags = &'static [&'static str];

impl KeySpec {
    pub(crate) const fn noted(self, note: &'static str) -> KeySpec {
        KeySpec { note, ..self }
    }
}

/// Describes all keys of the row.
pub(crate) const fn all(flags: KeyFlags) -> KeySpec {
    KeySpec { note: "", flags, place: KeyPosition::Range(NO_KEYS) }
}

/// Describes the keys at the positions `first` to `last`.
pub(crate) const fn at(flags: KeyFlags, first: i16, last: i16) -> KeySpec {
    KeySpec { note: "", flags, place: KeyPosition::Range(Keys { first, last, step: 1 }) }
}

/// Describes the keys that follow a `numkeys` argument.
pub(crate) const fn counted(flags: KeyFlags, at: i16) -> KeySpec {
    KeySpec { note: "", flags, place: KeyPosition::Counted(at, 1) }
}

/// Describes the keys of the key-value pairs that follow a `numkeys` argument.
pub(crate) const fn counted_pairs(flags: KeyFlags, at: i16) -> KeySpec {
    KeySpec { note: "", flags, place: KeyPosition::Counted(at, 2) }
}

/// Describes the keys that follow a keyword, which is at position `from` or later.
pub(crate) const fn after(
    flags: KeyFlags,
    keyword: &'static str,
    from: i16,
    keys: KeywordKeys,
) -> KeySpec {
    KeySpec { note: "", flags, place: KeyPosition::AfterKeyword(keyword, from, keys) }
}

/// Describes keys that only the command's own parser can find.
pub(crate) const fn unknown(note: &'static str, flags: KeyFlags) -> KeySpec {
    KeySpec { note, flags, place: KeyPosition::Unknown }
}
