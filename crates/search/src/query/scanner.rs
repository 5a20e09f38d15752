//! Reads the characters of a query. The grammar depends on the context, so there is no separate list of tokens.

use crate::error::{SearchError, SearchResult, shown};
use crate::text::is_in_word;

/// The punctuation that has a meaning. Any other punctuation separates words like a space.
const OPERATORS: &[u8] = b"()[]{}|-~@$%*\"'\\:;=";

pub(super) struct Scanner<'a> {
    text: &'a [u8],
    /// The part of `text` that has not been read.
    pub rest: &'a [u8],
}

impl<'a> Scanner<'a> {
    pub(super) fn new(text: &'a [u8]) -> Scanner<'a> {
        Scanner { text, rest: text }
    }

    pub(super) fn offset(&self) -> usize {
        self.text.len() - self.rest.len()
    }

    /// Returns a syntax error at the current position.
    pub(super) fn error(&self) -> SearchError {
        let near = if self.rest.is_empty() { self.text } else { self.rest };
        let near = near.split(u8::is_ascii_whitespace).next().unwrap_or_default();
        format!("Syntax error at offset {} near {}", self.offset(), shown(near)).into()
    }

    /// Skips white space, and returns the next byte.
    pub(super) fn peek(&mut self) -> Option<u8> {
        self.rest = self.rest.trim_ascii_start();
        self.rest.first().copied()
    }

    /// Like [`Scanner::peek`], but also skips punctuation without a meaning, such as the apostrophe in `don't`.
    pub(super) fn peek_operand(&mut self) -> Option<u8> {
        while let [byte, ref rest @ ..] = *self.rest {
            let follows_word =
                self.offset().checked_sub(1).is_some_and(|at| is_in_word(self.text[at]));
            let is_skipped = match byte {
                b'\'' => follows_word || memchr::memchr(byte, rest).is_none(),
                b'=' => rest.first() != Some(&b'>'),
                b'\\' => {
                    !rest.first().is_some_and(|next| next.is_ascii_punctuation() || *next == b' ')
                }
                _ => !is_in_word(byte) && !OPERATORS.contains(&byte),
            };
            if !is_skipped {
                return Some(byte);
            }
            self.rest = rest;
        }
        None
    }

    /// Reads these bytes, in any case, if they come next after white space.
    pub(super) fn accept(&mut self, expected: &str) -> bool {
        self.peek();
        self.accept_adjacent(expected)
    }

    /// Like [`Scanner::accept`], without white space before them.
    pub(super) fn accept_adjacent(&mut self, expected: &str) -> bool {
        let split = self.rest.split_at_checked(expected.len());
        let found = split.filter(|(next, _)| next.eq_ignore_ascii_case(expected.as_bytes()));
        found.map(|(_, rest)| self.rest = rest).is_some()
    }

    pub(super) fn expect(&mut self, expected: &str) -> SearchResult {
        if self.accept(expected) { Ok(()) } else { Err(self.error()) }
    }

    /// Reads up to the first byte that `ends` accepts and that no backslash precedes. Keeps the backslashes.
    pub(super) fn until(&mut self, ends: impl Fn(u8) -> bool) -> &'a [u8] {
        let mut len = 0;
        while let Some(byte) = self.rest.get(len).filter(|byte| **byte == b'\\' || !ends(**byte)) {
            len += if *byte == b'\\' { 2 } else { 1 };
        }
        let taken;
        (taken, self.rest) = self.rest.split_at(len.min(self.rest.len()));
        taken
    }

    /// Reads the name of a field, a parameter or an attribute.
    pub(super) fn name(&mut self) -> SearchResult<Vec<u8>> {
        match self.until(|byte| !is_in_word(byte)) {
            [] => Err(self.error()),
            name => Ok(unescape(name)),
        }
    }

    /// Reads a number, a word or a parameter in brackets or among attributes. It is empty at their end.
    pub(super) fn item(&mut self) -> &'a [u8] {
        while self.accept(",") {}
        self.until(|byte| byte.is_ascii_whitespace() || b",;|)]}".contains(&byte))
    }

    /// Reads a string in single or double quotes, if one comes next. Keeps its backslashes.
    pub(super) fn quoted(&mut self) -> SearchResult<Option<&'a [u8]>> {
        let [quote @ (b'"' | b'\''), ref rest @ ..] = *self.rest else { return Ok(None) };
        self.rest = rest;
        let string = self.until(|byte| byte == quote);
        self.rest.split_off_first().ok_or_else(|| self.error())?;
        Ok(Some(string))
    }

    /// Reads `w'pattern'` if it comes next, and returns it in the syntax of a Redis glob.
    pub(super) fn wildcard(&mut self) -> SearchResult<Option<Vec<u8>>> {
        if !matches!(self.rest, [b'w', b'\'' | b'"', ..]) {
            return Ok(None);
        }
        self.rest = &self.rest[1..];
        let (mut glob, mut is_escaped) = (Vec::new(), false);
        for byte in self.quoted()?.unwrap_or_default() {
            if *byte == b'[' && !is_escaped {
                glob.push(b'\\');
            }
            is_escaped = *byte == b'\\' && !is_escaped;
            glob.push(*byte);
        }
        Ok(Some(glob))
    }
}

/// Removes the backslashes that precede punctuation or a space.
pub(super) fn unescape(mut text: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(text.len());
    while let Some(byte) = text.split_off_first() {
        let is_escape = *byte == b'\\'
            && text
                .first()
                .is_some_and(|next| next.is_ascii_punctuation() || next.is_ascii_whitespace());
        plain.extend(if is_escape { text.split_off_first() } else { Some(byte) });
    }
    plain
}
