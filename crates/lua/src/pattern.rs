//! An interruptible, non-recursive matcher for Lua patterns (section 5.4.1 of the Lua manual).
//!
//! A pattern is a sequence of items without alternation. The matcher records a backtrack point, a
//! [`Retry`], at each item that could match more or fewer bytes. When an item fails, the matcher
//! resumes from the latest backtrack point. As in Lua, a malformed item is an error only if the
//! match reaches it.

use std::ops::Range;

use smallvec::SmallVec;

use super::stack::{Fallible, Stack, before_nul};

const CAPTURES_MAX: usize = 32;
const RETRIES_MAX: usize = 2048;

/// A matcher for one pattern and one text.
pub(super) struct LuaMatcher<'a> {
    text: &'a [u8],
    pattern: &'a [u8],
    /// The start and end of each capture. A position capture has no end.
    captures: SmallVec<(usize, Option<usize>), 4>,
    retries: SmallVec<Retry, 4>,
    point: MatchPoint,
}

/// The value of a capture.
pub(super) enum Captured<'a> {
    Bytes(&'a [u8]),
    Position(usize),
}

/// The progress of a match: its offsets in the text and in the pattern.
#[derive(Clone, Copy, Default)]
struct MatchPoint {
    text: usize,
    pattern: usize,
    /// A bitmask of the captures that are still open.
    open: u32,
}

/// A backtrack point: the position after a repeated item, and how the item can match differently.
struct Retry {
    point: MatchPoint,
    captures: usize,
    repeat: Repetition,
}

enum Repetition {
    /// The item can match fewer bytes, down to this offset in the text.
    Greedy(usize),
    /// The item can match more bytes of the class at this offset in the pattern.
    Lazy(usize),
}

impl<'a> LuaMatcher<'a> {
    pub(crate) fn new(text: &'a [u8], pattern: &'a [u8]) -> LuaMatcher<'a> {
        let (captures, retries, point) = Default::default();
        LuaMatcher { text, pattern: before_nul(pattern), captures, retries, point }
    }

    /// Returns the first match that starts at or after `from`. An anchored match must start exactly
    /// at `from`.
    pub(crate) fn search(
        &mut self,
        lua: &mut Stack<'_>,
        from: usize,
        anchored: bool,
    ) -> Fallible<Option<Range<usize>>> {
        'starts: for start in from..=if anchored { from } else { self.text.len() } {
            lua.spend(8)?;
            self.captures.clear();
            self.retries.clear();
            self.point = MatchPoint { text: start, ..MatchPoint::default() };
            while self.point.pattern < self.pattern.len() {
                lua.spend(12)?;
                if !self.item(lua)? && !self.retry(lua)? {
                    continue 'starts;
                }
            }
            return Ok(Some(start..self.point.text));
        }
        Ok(None)
    }

    pub(crate) fn captures(&self) -> usize {
        self.captures.len()
    }

    /// Returns a capture of the last match. If the pattern has no captures, capture 0 is the whole
    /// match.
    pub(crate) fn capture(
        &self,
        lua: &mut Stack<'_>,
        number: usize,
        whole: &Range<usize>,
    ) -> Fallible<Captured<'a>> {
        match self.captures.get(number) {
            None if number == 0 => Ok(Captured::Bytes(&self.text[whole.clone()])),
            None => Err(lua.fail("invalid capture index")),
            Some(_) if self.is_open(number) => Err(lua.fail("unfinished capture")),
            Some(&(start, Some(end))) => Ok(Captured::Bytes(&self.text[start..end])),
            Some(&(start, None)) => Ok(Captured::Position(start + 1)),
        }
    }

    fn is_open(&self, capture: usize) -> bool {
        self.point.open >> capture & 1 == 1
    }

    /// Matches the next pattern item and advances past it. Returns whether it matched.
    fn item(&mut self, lua: &mut Stack<'_>) -> Fallible<bool> {
        let here = self.point.text;
        let (text, pattern) = (&self.text[here..], &self.pattern[self.point.pattern..]);
        let (read, taken) = match *pattern {
            [b'(', ..] if self.captures.len() == CAPTURES_MAX => {
                return Err(lua.fail("too many captures"));
            }
            [b'(', b')', ..] => {
                self.captures.push((here, None));
                (2, Some(0))
            }
            [b'(', ..] => {
                self.point.open |= 1 << self.captures.len();
                self.captures.push((here, None));
                (1, Some(0))
            }
            [b')', ..] => {
                let last = self.point.open.checked_ilog2();
                let last = last.ok_or_else(|| lua.fail("invalid pattern capture"))?;
                self.point.open ^= 1 << last;
                self.captures[last as usize].1 = Some(here);
                (1, Some(0))
            }
            [b'$'] => (1, text.is_empty().then_some(0)),
            [b'%', b'b', open, close, ..] => (4, balanced(lua, text, open, close)?),
            [b'%', b'b', ..] => return Err(lua.fail("unbalanced pattern")),
            [b'%', b'f', b'[', ..] => {
                let set = leading_class(lua, &pattern[2..])?;
                let has = |byte: Option<&u8>| in_class(set, byte.copied().unwrap_or(0));
                (2 + set.len(), (!has(self.text[..here].last()) && has(text.first())).then_some(0))
            }
            [b'%', b'f', ..] => return Err(lua.fail("missing '[' after '%f' in pattern")),
            [b'%', digit @ b'0'..=b'9', ..] => {
                let number = usize::from(digit.wrapping_sub(b'1'));
                if number >= self.captures.len() || self.is_open(number) {
                    return Err(lua.fail("invalid capture index"));
                }
                let (start, end) = self.captures[number];
                let earlier = end.map(|end| &self.text[start..end]);
                lua.spend(earlier.map_or(0, <[u8]>::len) / 8)?;
                (2, earlier.filter(|earlier| text.starts_with(earlier)).map(<[u8]>::len))
            }
            _ => return self.class_item(lua),
        };
        self.point.pattern += read;
        self.point.text += taken.unwrap_or(0);
        Ok(taken.is_some())
    }

    /// Matches a character class with an optional quantifier (`*`, `+`, `?` or `-`).
    fn class_item(&mut self, lua: &mut Stack<'_>) -> Fallible<bool> {
        let before = self.point;
        let class = leading_class(lua, &self.pattern[before.pattern..])?;
        let (least, most, suffix) = match self.pattern.get(before.pattern + class.len()) {
            Some(b'*') => (0, usize::MAX, 1),
            Some(b'+') => (1, usize::MAX, 1),
            Some(b'?') => (0, 1, 1),
            Some(b'-') => (0, 0, 1),
            _ => (1, 1, 0),
        };
        self.point.pattern += class.len() + suffix;
        for &byte in self.text[before.text..].iter().take(most) {
            if !in_class(class, byte) {
                break;
            }
            lua.spend(2 + class.len())?;
            self.point.text += 1;
        }
        let shortest = before.text + least;
        let repeat = match most {
            0 => Repetition::Lazy(before.pattern),
            _ if self.point.text > shortest => Repetition::Greedy(shortest),
            _ => return Ok(self.point.text == shortest),
        };
        if self.retries.len() == RETRIES_MAX {
            return Err(lua.fail("pattern too complex"));
        }
        self.retries.push(Retry { point: self.point, captures: self.captures.len(), repeat });
        Ok(true)
    }

    /// Backtracks to the latest item that can match differently. Returns false if there is none.
    fn retry(&mut self, lua: &Stack<'_>) -> Fallible<bool> {
        while let Some(Retry { point, captures, repeat }) = self.retries.last_mut() {
            let next = match *repeat {
                Repetition::Greedy(shortest) => (point.text > shortest).then(|| point.text - 1),
                Repetition::Lazy(class) => {
                    let class = &self.pattern[class..point.pattern - 1];
                    lua.spend(class.len())?;
                    self.text
                        .get(point.text)
                        .filter(|byte| in_class(class, **byte))
                        .map(|_| point.text + 1)
                }
            };
            if let Some(next) = next {
                point.text = next;
                self.point = *point;
                self.captures.truncate(*captures);
                return Ok(true);
            }
            self.retries.pop();
        }
        Ok(false)
    }
}

/// Returns the length of the balanced `open`...`close` sequence at the start of `text`, for `%b`.
fn balanced(lua: &Stack<'_>, text: &[u8], open: u8, close: u8) -> Fallible<Option<usize>> {
    if text.first() != Some(&open) {
        return Ok(None);
    }
    let mut inner = 0_usize;
    for (at, &byte) in text.iter().enumerate().skip(1) {
        lua.spend(2)?;
        if byte != close {
            inner += usize::from(byte == open);
        } else if inner == 0 {
            return Ok(Some(at + 1));
        } else {
            inner -= 1;
        }
    }
    Ok(None)
}

/// Returns the character class at the start of a non-empty pattern: `x`, `%x` or `[set]`.
fn leading_class<'a>(lua: &mut Stack<'_>, pattern: &'a [u8]) -> Fallible<&'a [u8]> {
    let mut at = match pattern {
        [b'%'] => return Err(lua.fail("malformed pattern (ends with '%')")),
        [b'%', ..] => return Ok(&pattern[..2]),
        [b'[', b'^', ..] => 2,
        [b'[', ..] => 1,
        _ => return Ok(&pattern[..1]),
    };
    while let Some(&byte) = pattern.get(at) {
        at += if byte == b'%' { 2 } else { 1 };
        if pattern.get(at) == Some(&b']') {
            return lua.spend(2 * at).map(|()| &pattern[..=at]);
        }
    }
    Err(lua.fail("malformed pattern (missing ']')"))
}

fn in_class(class: &[u8], byte: u8) -> bool {
    match class {
        [b'.'] => true,
        [b'%', letter] => in_named_class(*letter, byte),
        [b'[', b'^', set @ .., b']'] => !in_set(set, byte),
        [b'[', set @ .., b']'] => in_set(set, byte),
        _ => class == [byte],
    }
}

fn in_set(mut set: &[u8], byte: u8) -> bool {
    loop {
        let (found, rest) = match set {
            [] => return false,
            [b'%', letter, rest @ ..] => (in_named_class(*letter, byte), rest),
            [low, b'-', high, rest @ ..] => ((*low..=*high).contains(&byte), rest),
            [single, rest @ ..] => (*single == byte, rest),
        };
        if found {
            return true;
        }
        set = rest;
    }
}

fn in_named_class(letter: u8, byte: u8) -> bool {
    let found = match letter.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return letter == byte,
    };
    found != letter.is_ascii_uppercase()
}
