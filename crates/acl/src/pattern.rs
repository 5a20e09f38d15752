//! Glob patterns for keys and channels.
//!
//! Most patterns are a prefix followed by `*`, and most match attempts fail. Matching therefore
//! starts by comparing up to 8 bytes of the prefix as one integer. That rejects most names, and
//! fully decides `prefix*` if the prefix has at most 8 bytes.

use quorate_store::glob;

/// The maximum length of a name, after the pattern's literal prefix, for general glob matching,
/// which would block the worker thread on longer names. A longer name matches only patterns of the
/// form `prefix*`.
const SEARCHED_BYTES_MAX: usize = 64 << 10;

/// A key or channel name to match, with its first eight bytes packed into an integer so that one
/// comparison rejects most patterns.
#[derive(Clone, Copy)]
pub(super) struct Candidate<'a> {
    name: &'a [u8],
    head: u64,
}

impl Candidate<'_> {
    #[inline]
    pub(super) fn new(name: &[u8]) -> Candidate<'_> {
        let head = match name.first_chunk() {
            Some(head) => u64::from_le_bytes(*head),
            None => name.iter().rfold(0, |head, byte| head << 8 | u64::from(*byte)),
        };
        Candidate { name, head }
    }
}

/// A glob pattern with the syntax of `KEYS`. It contains no NUL byte.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AclPattern {
    /// Up to eight bytes of the literal prefix, packed into an integer. The next field is the
    /// bitmask that covers them.
    head: u64,
    mask: u64,
    /// Whether `head` is followed only by `*`, so that comparing it decides the match.
    head_decides: bool,
    /// The number of bytes before the first special character.
    literal: usize,
    text: Box<[u8]>,
}

impl AclPattern {
    pub(super) fn new(text: &[u8]) -> AclPattern {
        let literal = text.iter().take_while(|byte| !b"*?[\\".contains(byte)).count();
        let compared = literal.min(size_of::<u64>());
        AclPattern {
            head: Candidate::new(&text[..compared]).head,
            mask: Candidate::new(&[u8::MAX; 8][..compared]).head,
            head_decides: text[compared..] == *b"*",
            literal,
            text: text.into(),
        }
    }

    pub(super) fn text(&self) -> &[u8] {
        &self.text
    }

    #[inline]
    pub(super) fn matches(&self, candidate: Candidate<'_>) -> bool {
        candidate.head & self.mask == self.head
            && (self.head_decides || self.matches_whole(candidate.name))
    }

    /// Returns whether the pattern surely matches every name that starts with `prefix`.
    pub(super) fn matches_all_from(&self, prefix: &[u8]) -> bool {
        let (literal, rest) = self.text.split_at(self.literal);
        rest == b"*" && prefix.starts_with(literal)
    }

    fn matches_whole(&self, name: &[u8]) -> bool {
        let (literal, rest) = self.text.split_at(self.literal);
        name.strip_prefix(literal).is_some_and(|name| {
            rest == b"*" || name.len() <= SEARCHED_BYTES_MAX && glob::matches(rest, name, false)
        })
    }
}
