//! The parser for paths in Redis's dialect of JSONPath.
//!
//! ```text
//! path       $ segment..
//! segment    .name   .*   [selector]   .[selector]   ..name   ..*   ..[selector]
//! selector   *   0,-1   'a',"b"   start:end:step   ?filter
//! filter     a == b   a != b   a < b   a <= b   a > b   a >= b   a =~ b   a   !f   (f)   f && f   f || f
//! operand    @ segment..   $ segment..   a number, a string, true, false or null
//! ```
//!
//! A *legacy* path lacks the `$`, as in `.a.b` or `a[0]`. It selects the same values, but a command then replies
//! with one result instead of an array.
//!
//! The dialect is older than RFC 9535 and accepts more: `$.a-b`, `$.[0]` and `=~`. The crates for JSONPath
//! reject these forms. They also need a tree of Rust values, which a packed document is not.

use super::limits::JsonError;
use super::packed::PackedJson;
use smallvec::SmallVec;
use std::borrow::Cow;
use std::ops::Range;

/// The maximum length of a path in bytes. It bounds the memory of the parsed form.
const PATH_BYTES_MAX: usize = 64 << 10;

/// The maximum nesting of filters, parentheses and negations.
const NESTING_MAX: usize = 32;

/// The bytes that a name after a dot may contain, besides letters and digits.
const NAME_SYMBOLS: &[u8] = b"-_`~+#%$^/:";

/// The descriptions of what the parser expects, as in Redis.
const IN_BRACKETS: &str = "'<string>[,<string>,...]', '<number>', ['start:end:steps'], '*'";
const SEGMENT: &str = "'<string>', '*'";
const OPERAND: &str = "'@', '$', '<number>', '<string>', 'true', 'false', 'null'";

/// A parsed path.
#[derive(Debug)]
pub struct JsonPath<'p> {
    text: &'p str,
    is_legacy: bool,
    pub(super) segments: Segments<'p>,
}

pub(super) type Segments<'p> = SmallVec<PathSelector<'p>, 4>;

/// One step of a path, which selects values relative to the current one.
#[derive(Debug)]
pub(super) enum PathSelector<'p> {
    Name(Cow<'p, str>),
    Names(Vec<Cow<'p, str>>),
    /// A negative index counts from the end.
    Index(i64),
    Indexes(Vec<i64>),
    Slice {
        range: Range<i64>,
        step: usize,
    },
    Children,
    /// The value itself, and all values within it.
    Descendants,
    Filter(Box<PathFilter<'p>>),
}

/// A condition on a child.
#[derive(Debug)]
pub(super) enum PathFilter<'p> {
    Any(Vec<PathFilter<'p>>),
    All(Vec<PathFilter<'p>>),
    Not(Box<PathFilter<'p>>),
    Exists(FilterOperand<'p>),
    Compare(FilterOperand<'p>, Comparator, FilterOperand<'p>),
}

#[derive(Debug)]
pub(super) enum FilterOperand<'p> {
    /// A path from the child.
    Relative(Segments<'p>),
    /// A path from the root.
    Absolute(Segments<'p>),
    Literal(PackedJson),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Comparator {
    Equal,
    NotEqual,
    AtMost,
    AtLeast,
    Less,
    Greater,
    Matches,
}

/// The last step of a path that can match only one value.
#[derive(Clone, Copy, Debug)]
pub enum PathEnd<'a> {
    /// The path is `$`.
    Root,
    /// A member of an object.
    Name(&'a str),
    /// An element of an array.
    Index,
}

impl<'p> JsonPath<'p> {
    /// Parses a path.
    ///
    /// # Errors
    /// Fails with Redis's message, which shows the position of the first invalid byte.
    pub fn parse(text: &'p [u8]) -> Result<JsonPath<'p>, JsonError> {
        if text.len() > PATH_BYTES_MAX {
            return Err(JsonError::Invalid(format!(
                "ERR a path may have at most {PATH_BYTES_MAX} bytes"
            )));
        }
        let text = str::from_utf8(text)
            .map_err(|_| JsonError::Invalid("ERR the path is not UTF-8".into()))?;
        let is_legacy = !matches!(text.as_bytes(), [b'$'] | [b'$', b'.' | b'[', ..]);
        let mut path = JsonPath { text, is_legacy, segments: Segments::new() };
        let mut parser = PathParser { rest: if is_legacy { text } else { &text[1..] }, nesting: 0 };
        match parser.path(is_legacy, &mut path.segments) {
            Ok(()) => Ok(path),
            Err(expected) => {
                let full = path.absolute();
                let (read, rest) = full.split_at(full.len() - parser.rest.len());
                let shown = if rest.is_empty() {
                    format!("{read} <<<<----")
                } else {
                    format!("{read} ---->>>> {rest}")
                };
                Err(JsonError::Invalid(format!(
                    "Error occurred on position {}, \"{shown}\", expected one of the following: {expected}.",
                    read.len()
                )))
            }
        }
    }

    /// Returns the path as the client has written it.
    pub fn text(&self) -> &'p str {
        self.text
    }

    /// Returns the path's text with a leading `$`.
    pub fn absolute(&self) -> String {
        match self.text {
            text if !self.is_legacy => text.to_owned(),
            "." => "$".to_owned(),
            text if text.starts_with('.') => format!("${text}"),
            text => format!("$.{text}"),
        }
    }

    /// Returns whether the path lacks the `$`.
    pub fn is_legacy(&self) -> bool {
        self.is_legacy
    }

    /// Returns whether the path selects the whole document.
    pub fn is_root(&self) -> bool {
        self.segments.is_empty()
    }

    /// Returns the last step, or `None` if the path can match several values.
    pub fn end(&self) -> Option<PathEnd<'_>> {
        self.segments.iter().try_fold(PathEnd::Root, |_, selector| match selector {
            PathSelector::Name(name) => Some(PathEnd::Name(name)),
            PathSelector::Index(_) => Some(PathEnd::Index),
            _ => None,
        })
    }
}

/// The result of parsing. An error describes what was expected.
type Parsed<T> = Result<T, &'static str>;

struct PathParser<'p> {
    rest: &'p str,
    nesting: usize,
}

impl<'p> PathParser<'p> {
    fn path(&mut self, is_legacy: bool, segments: &mut Segments<'p>) -> Parsed<()> {
        if is_legacy && self.rest == "." {
            return Ok(());
        }
        if is_legacy && !self.rest.starts_with('.') {
            segments.push(self.after_dot()?);
        }
        self.segments(segments)?;
        if self.rest.is_empty() { Ok(()) } else { Err("'.', '..', '['") }
    }

    fn segments(&mut self, segments: &mut Segments<'p>) -> Parsed<()> {
        loop {
            if self.accept("..") {
                segments.push(PathSelector::Descendants);
            } else if !self.accept(".") && !self.rest.starts_with('[') {
                return Ok(());
            }
            segments.push(self.after_dot()?);
        }
    }

    fn after_dot(&mut self) -> Parsed<PathSelector<'p>> {
        if self.accept("[") {
            let selector = self.selector()?;
            return self.expect("]", "']'").map(|()| selector);
        }
        if self.accept("*") {
            return Ok(PathSelector::Children);
        }
        match self.take_while(|byte| {
            byte.is_ascii_alphanumeric() || !byte.is_ascii() || NAME_SYMBOLS.contains(&byte)
        }) {
            "" => Err(SEGMENT),
            name => Ok(PathSelector::Name(name.into())),
        }
    }

    fn selector(&mut self) -> Parsed<PathSelector<'p>> {
        if self.accept("*") {
            return Ok(PathSelector::Children);
        }
        if self.accept("?") {
            return Ok(PathSelector::Filter(Box::new(self.nested(Self::filter)?)));
        }
        if let Some(name) = self.string() {
            return self.list(name, Self::string, PathSelector::Name, PathSelector::Names);
        }
        let start = self.integer();
        if !self.accept(":") {
            return self.list(
                start.ok_or(IN_BRACKETS)?,
                Self::integer,
                PathSelector::Index,
                PathSelector::Indexes,
            );
        }
        let range = start.unwrap_or(0)..self.integer().unwrap_or(i64::MAX);
        match if self.accept(":") { self.integer() } else { None } {
            Some(..=0) => Err("'<positive number>'"),
            step => Ok(PathSelector::Slice { range, step: step.unwrap_or(1) as usize }),
        }
    }

    /// Parses the rest of a list that is separated by commas.
    fn list<T>(
        &mut self,
        first: T,
        next: fn(&mut Self) -> Option<T>,
        one: fn(T) -> PathSelector<'p>,
        several: fn(Vec<T>) -> PathSelector<'p>,
    ) -> Parsed<PathSelector<'p>> {
        if !self.accept(",") {
            return Ok(one(first));
        }
        let mut all = vec![first];
        loop {
            all.push(next(self).ok_or(IN_BRACKETS)?);
            if !self.accept(",") {
                return Ok(several(all));
            }
        }
    }

    fn filter(&mut self) -> Parsed<PathFilter<'p>> {
        let all = |this: &mut Self| this.joined("&&", Self::test, PathFilter::All);
        self.joined("||", all, PathFilter::Any)
    }

    /// Parses filters with an operator between them.
    fn joined(
        &mut self,
        operator: &str,
        operand: fn(&mut Self) -> Parsed<PathFilter<'p>>,
        join: fn(Vec<PathFilter<'p>>) -> PathFilter<'p>,
    ) -> Parsed<PathFilter<'p>> {
        let mut all = vec![operand(self)?];
        while self.accept(operator) {
            all.push(operand(self)?);
        }
        Ok(if all.len() == 1 { all.remove(0) } else { join(all) })
    }

    fn test(&mut self) -> Parsed<PathFilter<'p>> {
        if self.accept("!") {
            return Ok(PathFilter::Not(Box::new(self.nested(Self::test)?)));
        }
        if self.accept("(") {
            let filter = self.nested(Self::filter)?;
            return self
                .expect(")", "')', '&&', '||', '==', '!=', '<', '<=', '>', '>=', '=~'")
                .map(|()| filter);
        }
        let comparators = [
            ("==", Comparator::Equal),
            ("!=", Comparator::NotEqual),
            ("<=", Comparator::AtMost),
            (">=", Comparator::AtLeast),
            ("<", Comparator::Less),
            (">", Comparator::Greater),
            ("=~", Comparator::Matches),
        ];
        let left = self.operand()?;
        match comparators.into_iter().find(|(sign, _)| self.accept(sign)) {
            Some((_, comparator)) => Ok(PathFilter::Compare(left, comparator, self.operand()?)),
            None => Ok(PathFilter::Exists(left)),
        }
    }

    fn operand(&mut self) -> Parsed<FilterOperand<'p>> {
        let (is_relative, mut segments) = (self.accept("@"), Segments::new());
        if is_relative || self.accept("$") {
            self.segments(&mut segments)?;
            return Ok(if is_relative {
                FilterOperand::Relative(segments)
            } else {
                FilterOperand::Absolute(segments)
            });
        }
        if let Some(string) = self.string() {
            return PackedJson::string(&[string.as_bytes()])
                .map(FilterOperand::Literal)
                .map_err(|_| "a shorter string");
        }
        let start = self.rest;
        let word = self.take_while(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte));
        PackedJson::parse(word.as_bytes(), None).map(FilterOperand::Literal).map_err(|_| {
            self.rest = start;
            OPERAND
        })
    }

    fn nested<T>(&mut self, parse: fn(&mut Self) -> Parsed<T>) -> Parsed<T> {
        if self.nesting == NESTING_MAX {
            return Err("fewer nested filters and parentheses");
        }
        self.nesting += 1;
        parse(self).inspect(|_| self.nesting -= 1)
    }

    /// Parses a string in single or double quotes. A backslash escapes only itself and the quote, so that a
    /// regular expression may contain `\d`.
    fn string(&mut self) -> Option<Cow<'p, str>> {
        self.rest = self.rest.trim_ascii_start();
        let quote = self.rest.chars().next().filter(|first| matches!(first, '"' | '\''))?;
        let (mut rest, mut string) = (&self.rest[1..], Cow::Borrowed(""));
        loop {
            let (plain, behind) = rest.split_at(rest.find([quote, '\\'])?);
            string += plain;
            if let Some(behind) = behind.strip_prefix(quote) {
                self.rest = behind;
                return Some(string);
            }
            let escaped = usize::from(behind[1..].starts_with([quote, '\\']));
            string += &behind[escaped..=escaped];
            rest = &behind[escaped + 1..];
        }
    }

    fn integer(&mut self) -> Option<i64> {
        let start = self.rest.trim_ascii_start();
        self.rest = start;
        let integer = self.take_while(|byte| byte.is_ascii_digit() || byte == b'-').parse().ok();
        if integer.is_none() {
            self.rest = start;
        }
        integer
    }

    /// Takes the leading bytes that satisfy a condition, which must treat all bytes above 127 alike.
    fn take_while(&mut self, is_wanted: impl Fn(u8) -> bool) -> &'p str {
        let taken;
        (taken, self.rest) =
            self.rest.split_at(self.rest.bytes().take_while(|byte| is_wanted(*byte)).count());
        taken
    }

    /// Skips white space, and then `token` if it follows.
    #[inline]
    fn accept(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_ascii_start();
        self.rest.strip_prefix(token).map(|rest| self.rest = rest).is_some()
    }

    fn expect(&mut self, token: &str, expected: &'static str) -> Parsed<()> {
        if self.accept(token) { Ok(()) } else { Err(expected) }
    }
}
