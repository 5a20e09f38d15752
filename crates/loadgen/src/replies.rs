//! An incremental scanner that counts RESP replies without parsing them.
//!
//! The generator needs only the number of replies and of errors, so the scanner tracks just the
//! number of *values remaining* in the current reply. An array of n elements consumes one value and
//! adds n, at any nesting depth, and the reply is complete when none remain. No stack is needed,
//! and the input may be split at any byte.

use std::fmt;

use memchr::memchr;

/// The maximum number of bytes of an error reply that are kept for reporting.
const ERROR_TEXT_BYTES_MAX: usize = 256;

/// The counts from scanning one chunk of input.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Scanned {
    /// The number of replies that ended in this chunk.
    pub replies: u32,
    /// The number of errors in this chunk, including errors nested in arrays.
    pub errors: u32,
    /// The number of those errors that are `-UNKNOWN`: the write may have been applied.
    pub unknown: u32,
}

/// An error for input that is not valid RESP2. The connection cannot be read any further.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotResp {
    /// The unexpected byte.
    pub byte: u8,
}

impl fmt::Display for NotResp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "unexpected byte '{}' in a RESP2 reply", self.byte.escape_ascii())
    }
}

/// The scanner's state between two bytes.
#[derive(Clone, Copy, Debug)]
enum State {
    /// Expecting the type byte of a value.
    Type,
    /// Inside a simple string or an integer, which ends with the line.
    Line,
    /// Inside an error message.
    Error,
    /// Inside the length of a bulk string or an array.
    Length { of: Sized, negative: bool, length: u64 },
    /// Inside a bulk string, with this many bytes left to skip, including the CRLF.
    Skip(u64),
}

#[derive(Clone, Copy, Debug)]
enum Sized {
    Bulk,
    Array,
}

/// The reply scanner of one connection.
#[derive(Debug)]
pub(crate) struct Replies {
    state: State,
    /// The number of values remaining in the current reply, or 0 between replies.
    remaining: u64,
    /// The error text being read.
    error: Vec<u8>,
    first_error: Option<String>,
}

impl Default for Replies {
    fn default() -> Self {
        Self { state: State::Type, remaining: 0, error: Vec::new(), first_error: None }
    }
}

impl Replies {
    /// Scans the next chunk of input, which may have any length.
    pub(crate) fn scan(&mut self, mut input: &[u8]) -> Result<Scanned, NotResp> {
        let mut scanned = Scanned::default();
        while let Some(&byte) = input.first() {
            match self.state {
                State::Type => {
                    // A new reply starts with one remaining value: the one that begins here.
                    self.remaining = self.remaining.max(1);
                    self.state = match byte {
                        b'+' | b':' => State::Line,
                        b'-' => State::Error,
                        b'$' => State::Length { of: Sized::Bulk, negative: false, length: 0 },
                        b'*' => State::Length { of: Sized::Array, negative: false, length: 0 },
                        _ => return Err(NotResp { byte }),
                    };
                    input = &input[1..];
                }
                State::Line => match memchr(b'\n', input) {
                    Some(end) => {
                        input = &input[end + 1..];
                        self.finish_value(0, &mut scanned);
                    }
                    None => break,
                },
                State::Error => {
                    let end = memchr(b'\n', input);
                    self.keep_error_text(&input[..end.unwrap_or(input.len())]);
                    let Some(end) = end else { break };
                    input = &input[end + 1..];
                    self.finish_error(&mut scanned);
                }
                State::Length { of, negative, length } => {
                    input = &input[1..];
                    match byte {
                        b'0'..=b'9' => {
                            let length = length
                                .checked_mul(10)
                                .and_then(|tens| tens.checked_add(u64::from(byte - b'0')))
                                .ok_or(NotResp { byte })?;
                            self.state = State::Length { of, negative, length };
                        }
                        b'-' => self.state = State::Length { of, negative: true, length },
                        b'\r' => {}
                        b'\n' => match of {
                            _ if negative => self.finish_value(0, &mut scanned),
                            Sized::Bulk => self.state = State::Skip(length.saturating_add(2)),
                            Sized::Array => self.finish_value(length, &mut scanned),
                        },
                        _ => return Err(NotResp { byte }),
                    }
                }
                State::Skip(left) => {
                    // The minimum fits in both `u64` and `usize` on every platform.
                    let skipped = left.min(input.len() as u64);
                    input = &input[skipped as usize..];
                    if skipped == left {
                        self.finish_value(0, &mut scanned);
                    } else {
                        self.state = State::Skip(left - skipped);
                    }
                }
            }
        }
        Ok(scanned)
    }

    /// Takes the text of the first error seen since the previous call.
    pub(crate) fn take_first_error(&mut self) -> Option<String> {
        self.first_error.take()
    }

    fn finish_value(&mut self, elements: u64, scanned: &mut Scanned) {
        self.state = State::Type;
        self.remaining = (self.remaining - 1).saturating_add(elements);
        if self.remaining == 0 {
            scanned.replies += 1;
        }
    }

    fn keep_error_text(&mut self, piece: &[u8]) {
        let remaining = ERROR_TEXT_BYTES_MAX - self.error.len();
        self.error.extend_from_slice(&piece[..piece.len().min(remaining)]);
    }

    fn finish_error(&mut self, scanned: &mut Scanned) {
        scanned.errors += 1;
        scanned.unknown += u32::from(self.error.starts_with(b"UNKNOWN"));
        if self.first_error.is_none() {
            self.first_error = Some(String::from_utf8_lossy(&self.error).trim_end().to_owned());
        }
        self.error.clear();
        self.finish_value(0, scanned);
    }
}

/// Returns the bulk strings in complete replies, at any depth. A nil string or array is `None`.
pub(crate) fn strings(mut input: &[u8]) -> Vec<Option<&[u8]>> {
    let mut strings = Vec::new();
    while let Some(end) = memchr(b'\n', input) {
        let line = input[..end].trim_ascii_end();
        input = &input[end + 1..];
        match line {
            [b'$' | b'*', b'-', ..] => strings.push(None),
            [b'$', digits @ ..] => {
                let length = str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok());
                let Some((string, rest)) = length.and_then(|at| input.split_at_checked(at)) else {
                    break;
                };
                strings.push(Some(string));
                // The next iteration skips the string's CRLF as an empty line.
                input = rest;
            }
            _ => {}
        }
    }
    strings
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One reply of each type, including nested and empty ones.
    const REPLIES: &[u8] =
        b"+OK\r\n:42\r\n$5\r\nhe\r\no\r\n$-1\r\n$0\r\n\r\n-ERR no\r\n*0\r\n*-1\r\n\
        *2\r\n*2\r\n:1\r\n$1\r\n$\r\n+x\r\n*1\r\n-UNKNOWN too\r\n";
    const COUNT: Scanned = Scanned { replies: 10, errors: 2, unknown: 1 };

    #[test]
    fn counts_replies_and_errors() {
        let mut replies = Replies::default();
        assert_eq!(replies.scan(REPLIES), Ok(COUNT));
        assert_eq!(replies.take_first_error().as_deref(), Some("ERR no"));
    }

    #[test]
    fn extracts_strings_and_nils() {
        let expected = [Some(&b"he\r\no"[..]), None, Some(b""), None, Some(b"$")];
        assert_eq!(strings(REPLIES), expected);
    }

    #[test]
    fn any_split_counts_the_same() {
        for first in 0..REPLIES.len() {
            for second in first..REPLIES.len() {
                let mut replies = Replies::default();
                let mut total = Scanned::default();
                for piece in [&REPLIES[..first], &REPLIES[first..second], &REPLIES[second..]] {
                    let scanned = replies.scan(piece).expect("valid replies");
                    total.replies += scanned.replies;
                    total.errors += scanned.errors;
                    total.unknown += scanned.unknown;
                }
                assert_eq!(total, COUNT, "split at {first} and {second}");
                assert_eq!(replies.take_first_error().as_deref(), Some("ERR no"));
            }
        }
    }

    #[test]
    fn reply_is_counted_at_its_last_byte() {
        let mut replies = Replies::default();
        let reply = b"*2\r\n$3\r\nabc\r\n:7\r\n";
        let (last, rest) = reply.split_last().expect("not empty");
        assert_eq!(replies.scan(rest), Ok(Scanned::default()));
        assert_eq!(replies.scan(&[*last]), Ok(Scanned { replies: 1, errors: 0, unknown: 0 }));
    }

    #[test]
    fn rejects_invalid_resp() {
        assert_eq!(Replies::default().scan(b"HTTP/1.1"), Err(NotResp { byte: b'H' }));
        assert_eq!(Replies::default().scan(b"$1x"), Err(NotResp { byte: b'x' }));
        assert!(Replies::default().scan(b"$99999999999999999999\r\n").is_err());
    }

    #[test]
    fn keeps_only_the_beginning_of_a_long_error() {
        let mut replies = Replies::default();
        let long = [b"-".as_slice(), &[b'e'; 1000], b"\r\n"].concat();
        assert_eq!(replies.scan(&long), Ok(Scanned { replies: 1, errors: 1, unknown: 0 }));
        assert_eq!(replies.take_first_error().map(|text| text.len()), Some(ERROR_TEXT_BYTES_MAX));
    }
}
