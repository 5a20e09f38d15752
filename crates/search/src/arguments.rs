//! Reads the options of a command from left to right.

use crate::error::{SearchError, SearchResult, shown};
use crate::value::parse_number;

/// The arguments that have not been read yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Arguments<'l, 'a>(pub &'l [&'a [u8]]);

impl<'l, 'a> Arguments<'l, 'a> {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn next(&mut self) -> Option<&'a [u8]> {
        self.0.split_off_first().copied()
    }

    /// Reads the next argument in upper case. One that is too long to be an option is cut off.
    pub(crate) fn option(&mut self) -> Option<String> {
        self.next().map(|option| shown(option).to_ascii_uppercase())
    }

    /// Reads the next argument if it is this word, in any case.
    pub(crate) fn accept(&mut self, word: &str) -> bool {
        let is_next = self.0.first().is_some_and(|next| next.eq_ignore_ascii_case(word.as_bytes()));
        is_next && self.next().is_some()
    }

    /// Reads the value of an option.
    pub(crate) fn value(&mut self, option: &str) -> SearchResult<&'a [u8]> {
        self.next().ok_or_else(|| bad(option, "Expected an argument, but none provided"))
    }

    /// Reads the value of an option as an integer that is not negative.
    pub(crate) fn count(&mut self, option: &str) -> SearchResult<usize> {
        let text = str::from_utf8(self.value(option)?).ok();
        text.and_then(|text| text.parse().ok()).ok_or_else(|| not_convertible(option))
    }

    pub(crate) fn number(&mut self, option: &str) -> SearchResult<f64> {
        parse_number(self.value(option)?).ok_or_else(|| not_convertible(option))
    }

    /// Reads a count and that many arguments, as in `PREFIX 2 a: b:`.
    pub(crate) fn list(&mut self, option: &str) -> SearchResult<Arguments<'l, 'a>> {
        let count = self.count(option)?;
        let list = self.0.split_off(..count);
        list.map(Arguments).ok_or_else(|| bad(option, "Expected an argument, but none provided"))
    }
}

/// Returns the error for an option with an invalid value.
pub(crate) fn bad(option: &str, problem: &str) -> SearchError {
    format!("Bad arguments for {option}: {problem}").into()
}

fn not_convertible(option: &str) -> SearchError {
    bad(option, "Could not convert argument to expected type")
}

pub(crate) fn unknown(option: &str) -> SearchError {
    format!("Unknown argument `{option}`").into()
}

/// Returns the name of a property without the `@` that may precede it.
pub(crate) fn property_name(argument: &[u8]) -> &[u8] {
    argument.strip_prefix(b"@").unwrap_or(argument)
}
