//! Counts the replies and errors on a connection, without decoding the replies.

use quorate_resp::{ReplyElement, ReplyError, ReplyReader};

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

/// The reply counter of one connection.
#[derive(Debug, Default)]
pub(crate) struct Replies {
    reader: ReplyReader,
    /// The bytes of the reply that is still arriving.
    pending: Vec<u8>,
    first_error: Option<String>,
}

impl Replies {
    /// Scans the next chunk of input, which may have any length.
    pub(crate) fn scan(&mut self, input: &[u8]) -> Result<Scanned, ReplyError> {
        let (mut scanned, mut at) = (Scanned::default(), 0);
        self.pending.extend_from_slice(input);
        let mut count_error = |element: ReplyElement<'_>| {
            let ReplyElement::Error(text) = element else { return };
            scanned.errors += 1;
            scanned.unknown += u32::from(text.starts_with(b"UNKNOWN"));
            let kept = &text[..text.len().min(ERROR_TEXT_BYTES_MAX)];
            self.first_error.get_or_insert_with(|| String::from_utf8_lossy(kept).into_owned());
        };
        while let Some(length) = self.reader.scan(&self.pending[at..], &mut count_error)? {
            at += length;
            scanned.replies += 1;
        }
        self.pending.drain(..at);
        Ok(scanned)
    }

    /// Takes the text of the first error seen since the previous call.
    pub(crate) fn take_first_error(&mut self) -> Option<String> {
        self.first_error.take()
    }
}

/// Returns the bulk strings in complete replies, at any depth. A nil string or array is `None`.
pub(crate) fn strings(mut input: &[u8]) -> Vec<Option<&[u8]>> {
    let mut strings = Vec::new();
    while let Ok(Some(length)) = ReplyReader::new().scan(input, |element| match element {
        ReplyElement::String(range) => strings.push(input.get(range)),
        ReplyElement::Nil => strings.push(None),
        ReplyElement::Error(_) => {}
    }) {
        input = &input[length..];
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
        assert_eq!(Replies::default().scan(b"HTTP/1.1\r\n"), Err(ReplyError::Type(b'H')));
        assert_eq!(Replies::default().scan(b"$1x\r\n"), Err(ReplyError::Number));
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
