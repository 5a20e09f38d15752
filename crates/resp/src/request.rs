//! An incremental parser for client requests.
//!
//! A request is either an array of bulk strings (`*2\r\n$3\r\nGET\r\n$1\r\na\r\n`) or an *inline*
//! request: a line of space-separated arguments, as typed in telnet. Arrays are parsed in place, so
//! their arguments are slices of the connection's buffer. Parsing of an incomplete request resumes
//! where it stopped, so a huge `MSET` that arrives in small reads is not rescanned from its start.

use quorate_commands::argv::{Argv, ArgvBuf, Span};
use quorate_store::number::parse_int;
use std::fmt;

/// The size limits for client requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum length of one argument in bytes.
    pub arg_bytes: usize,
    /// The maximum number of arguments per request.
    pub argv: usize,
    /// The maximum length in bytes of an inline request or a length line.
    pub line_bytes: usize,
    /// The maximum size of a request in bytes. It must be well below 4 GiB, because offsets within
    /// requests and batches are 32 bits wide.
    pub request_bytes: usize,
}

impl Default for Limits {
    /// Returns the Redis defaults: `proto-max-bulk-len`, about a million arguments,
    /// `PROTO_INLINE_MAX_SIZE` and `client-query-buffer-limit`.
    fn default() -> Limits {
        Limits { arg_bytes: 512 << 20, argv: 1 << 20, line_bytes: 64 << 10, request_bytes: 1 << 30 }
    }
}

/// A malformed request. The server replies with the error and closes the connection, because it
/// cannot find the start of the next request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProtocolError {
    /// The array length after `*` is invalid or too large.
    MultibulkLength,
    /// The string length after `$` is invalid or too large.
    BulkLength,
    /// An argument starts with this byte instead of `$`.
    Dollar(u8),
    /// The `*` line is not terminated within the line limit.
    MultibulkLine,
    /// The `$` line is not terminated within the line limit.
    BulkLine,
    /// An inline request exceeds the line limit.
    InlineLine,
    /// An inline request has unbalanced quotes.
    Quotes,
    /// The request exceeds the total size limit.
    RequestLength,
}

impl ProtocolError {
    /// Returns the text of the error reply, worded as in Redis and starting with `ERR`. The result
    /// is a byte string because it may echo a client byte that is not valid UTF-8.
    pub fn reply_text(self) -> Vec<u8> {
        let text = match self {
            ProtocolError::MultibulkLength => "invalid multibulk length",
            ProtocolError::BulkLength => "invalid bulk length",
            ProtocolError::MultibulkLine => "too big mbulk count string",
            ProtocolError::BulkLine => "too big bulk count string",
            ProtocolError::InlineLine => "too big inline request",
            ProtocolError::Quotes => "unbalanced quotes in request",
            ProtocolError::RequestLength => "too big request",
            ProtocolError::Dollar(got) => {
                let mut text = b"ERR Protocol error: expected '$', got '".to_vec();
                // Redis formats this message as a C string, so a NUL byte truncates it.
                if got != 0 {
                    text.extend([got, b'\'']);
                }
                return text;
            }
        };
        format!("ERR Protocol error: {text}").into_bytes()
    }
}

impl fmt::Display for ProtocolError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.reply_text()))
    }
}

impl std::error::Error for ProtocolError {}

/// The incremental request parser for one connection.
///
/// The caller owns the read buffer and repeats these steps:
///
/// 1. Append the bytes received from the socket.
/// 2. Call [`RequestParser::next`] until it returns `None`.
/// 3. Remove [`RequestParser::consumed`] bytes from the front of the buffer, and report this with
///    [`RequestParser::discard`].
#[derive(Debug, Default)]
pub struct RequestParser {
    /// The buffer offset at which the current request starts.
    start: usize,
    /// The buffer offset up to which the current request has been parsed.
    at: usize,
    /// The buffer offset up to which the line starting at `at` has been searched for its
    /// terminator, so that the search resumes there after the next read.
    searched: usize,
    /// The number of arguments still to be parsed. It is 0 between requests.
    missing: usize,
    /// The length of the current argument, if its length line has been parsed but its data is
    /// incomplete.
    arg_len: Option<usize>,
    /// The byte ranges of the arguments parsed so far, relative to `start`.
    spans: Vec<Span>,
    /// The unquoted arguments of an inline request.
    line: ArgvBuf,
}

/// The maximum capacity of `spans` that is retained between requests. Any excess from a huge
/// request is released.
const SPANS_RETAINED: usize = 1024;

impl RequestParser {
    /// Creates a parser for a new connection.
    pub fn new() -> RequestParser {
        RequestParser::default()
    }

    /// Returns the number of bytes at the front of the buffer that belong to requests already
    /// returned.
    #[inline]
    pub fn consumed(&self) -> usize {
        self.start
    }

    /// Returns the memory of the parser in bytes.
    pub fn memory(&self) -> usize {
        self.spans.capacity() * size_of::<Span>()
    }

    /// Returns the number of arguments that the incomplete request has announced.
    #[inline]
    pub fn announced(&self) -> usize {
        if self.missing > 0 { self.spans.len() + self.missing } else { 0 }
    }

    /// Adjusts the parser's offsets after the caller has removed `count` bytes from the front of
    /// the buffer. `count` must be at most [`RequestParser::consumed`].
    pub fn discard(&mut self, count: usize) {
        assert!(count <= self.start, "a partially parsed request keeps its bytes");
        self.start -= count;
        self.at -= count;
        self.searched = self.searched.saturating_sub(count);
    }

    /// Returns the minimum buffer length at which parsing can continue: the end of a partially
    /// received argument, or else `buffered + 1`. Call this after `next` has returned `None`.
    #[inline]
    pub fn required_len(&self, buffered: usize) -> usize {
        let word_end = self.arg_len.map_or(0, |length| self.at + length + 2);
        word_end.max(buffered + 1)
    }

    /// Returns the size in bytes of the arguments after a partially received one, if each is as
    /// long as that argument.
    pub fn further_len(&self) -> usize {
        self.arg_len.unwrap_or(0).saturating_mul(self.missing.saturating_sub(1))
    }

    /// Parses the next request in `buf`, or returns `None` if it is incomplete. `buf` must contain
    /// the same bytes as in the previous call, less the discarded bytes, followed by any newly
    /// received bytes.
    ///
    /// After an error, the caller must close the connection.
    // Without the hints, the Sentinel port's call would prevent inlining on the data port.
    #[inline(always)]
    pub fn next<'a>(
        &'a mut self,
        buf: &'a [u8],
        limits: &Limits,
    ) -> Result<Option<Argv<'a>>, ProtocolError> {
        loop {
            if self.missing == 0 {
                let Some(&first) = buf.get(self.at) else { return Ok(None) };
                if first != b'*' {
                    if !self.read_line(buf, limits)? {
                        return Ok(None);
                    }
                    if self.line.argv().is_empty() {
                        continue;
                    }
                    return Ok(Some(self.line.argv()));
                }
                if !self.begin(buf, limits)? {
                    return Ok(None);
                }
                if self.missing == 0 {
                    continue;
                }
            }
            if !self.read_args(buf, limits)? {
                return Ok(None);
            }
            let start = std::mem::replace(&mut self.start, self.at);
            return Ok(Some(Argv::new(&buf[start..self.at], &self.spans)));
        }
    }

    /// Parses the array header `*N\r\n`. Returns `false` if the line is incomplete. A request with
    /// N below 1 is ignored.
    #[inline(always)]
    fn begin(&mut self, buf: &[u8], limits: &Limits) -> Result<bool, ProtocolError> {
        let count = match buf.get(self.at..) {
            // Fast path: most requests have a single-digit argument count.
            Some(&[b'*', digit @ b'0'..=b'9', b'\r', _, ..]) => {
                self.at += 4;
                i64::from(digit - b'0')
            }
            _ => match self.read_number(buf, limits, ProtocolError::MultibulkLine)? {
                Some(count) => count.ok_or(ProtocolError::MultibulkLength)?,
                None => return Ok(false),
            },
        };
        if count > limits.argv as i64 {
            return Err(ProtocolError::MultibulkLength);
        }
        self.missing = count.max(0) as usize;
        self.spans.clear();
        if self.spans.capacity() > SPANS_RETAINED {
            self.spans.shrink_to(SPANS_RETAINED);
        }
        if self.missing == 0 {
            self.start = self.at;
        }
        Ok(true)
    }

    /// Parses the remaining arguments of the current request. Returns `false` if they are
    /// incomplete.
    #[inline(always)]
    fn read_args(&mut self, buf: &[u8], limits: &Limits) -> Result<bool, ProtocolError> {
        self.read_short_args(buf, limits);
        if self.missing == 0 { Ok(true) } else { self.read_any_args(buf, limits) }
    }

    /// Parses complete arguments whose lengths have one or two digits, and stops at any other
    /// input. Most requests have no other arguments.
    #[inline(always)]
    fn read_short_args(&mut self, buf: &[u8], limits: &Limits) {
        if self.arg_len.is_some() {
            return;
        }
        let request = &buf[self.start..];
        let request = &request[..request.len().min(limits.request_bytes)];
        let (mut at, mut missing) = (self.at - self.start, self.missing);
        while missing > 0 {
            let (start, length) = match request.get(at..).and_then(<[u8]>::first_chunk) {
                Some(&[b'$', a @ b'0'..=b'9', b'\r', _, _]) => (at + 4, a - b'0'),
                Some(&[b'$', a @ b'1'..=b'9', b @ b'0'..=b'9', b'\r', _]) => {
                    (at + 5, (a - b'0') * 10 + (b - b'0'))
                }
                _ => break,
            };
            let end = start + usize::from(length);
            if end + 2 > request.len() || usize::from(length) > limits.arg_bytes {
                break;
            }
            self.spans.push(Span { start: start as u32, end: end as u32 });
            (at, missing) = (end + 2, missing - 1);
        }
        (self.at, self.missing) = (self.start + at, missing);
    }

    /// Parses arguments of any length, and reports the errors.
    #[inline(never)]
    fn read_any_args(&mut self, buf: &[u8], limits: &Limits) -> Result<bool, ProtocolError> {
        let start = self.start;
        while self.missing > 0 {
            let length = match self.arg_len {
                Some(length) => length,
                None => match self.read_arg_length(buf, limits)? {
                    Some(length) => length,
                    None => return Ok(false),
                },
            };
            if length > limits.arg_bytes {
                return Err(ProtocolError::BulkLength);
            }
            let end = self.at + length;
            if end - start + 2 > limits.request_bytes {
                return Err(ProtocolError::RequestLength);
            }
            // As in Redis, the two terminator bytes after an argument are skipped without being
            // checked.
            if end + 2 > buf.len() {
                self.arg_len = Some(length);
                return Ok(false);
            }
            self.spans.push(Span { start: (self.at - start) as u32, end: (end - start) as u32 });
            self.at = end + 2;
            self.arg_len = None;
            self.missing -= 1;
            self.read_short_args(buf, limits);
        }
        Ok(true)
    }

    /// Parses the bulk string header `$N\r\n`. Returns `None` if the line is incomplete.
    fn read_arg_length(
        &mut self,
        buf: &[u8],
        limits: &Limits,
    ) -> Result<Option<usize>, ProtocolError> {
        let line_start = self.at;
        let number = self.read_number(buf, limits, ProtocolError::BulkLine)?;
        let Some(number) = number else { return Ok(None) };
        match buf[line_start] {
            b'$' => {}
            got => return Err(ProtocolError::Dollar(got)),
        }
        let length = number.ok_or(ProtocolError::BulkLength)?;
        usize::try_from(length).map(Some).map_err(|_| ProtocolError::BulkLength)
    }

    /// Parses a line that consists of a type byte and an integer. Returns `None` if the line is
    /// incomplete, and `Some(None)` if the integer is invalid. Fails with `too_long` if an
    /// incomplete line exceeds the line limit.
    #[inline]
    fn read_number(
        &mut self,
        buf: &[u8],
        limits: &Limits,
        too_long: ProtocolError,
    ) -> Result<Option<Option<i64>>, ProtocolError> {
        let from = self.searched.max(self.at);
        let rest = &buf[from.min(buf.len())..];
        let Some(found) = memchr::memchr(b'\r', rest) else {
            self.searched = buf.len();
            return if buf.len() - self.at > limits.line_bytes { Err(too_long) } else { Ok(None) };
        };
        let end = from + found;
        if end + 2 > buf.len() {
            self.searched = end;
            // Enforce the limit here too, in case a read ends between CR and LF.
            return if end - self.at > limits.line_bytes { Err(too_long) } else { Ok(None) };
        }
        // An empty line has no type byte. The caller chooses which error to report.
        let number = buf.get(self.at + 1..end).and_then(parse_int);
        self.at = end + 2;
        Ok(Some(number))
    }

    /// Parses an inline request. Returns `false` if the line is incomplete.
    fn read_line(&mut self, buf: &[u8], limits: &Limits) -> Result<bool, ProtocolError> {
        let from = self.searched.max(self.at);
        let Some(found) = memchr::memchr(b'\n', &buf[from..]) else {
            self.searched = buf.len();
            let too_long = buf.len() - self.at > limits.line_bytes;
            return if too_long { Err(ProtocolError::InlineLine) } else { Ok(false) };
        };
        // Enforce the limit on complete lines too, so that the result does not depend on how the
        // stream was split into reads.
        if from + found - self.at > limits.line_bytes {
            return Err(ProtocolError::InlineLine);
        }
        let line = &buf[self.at..from + found];
        self.at = from + found + 1;
        self.start = self.at;
        self.line.clear();
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        split_line(line, &mut self.line).ok_or(ProtocolError::Quotes)?;
        Ok(true)
    }
}

/// Splits a line into arguments as Redis's `sdssplitargs` does. Double quotes support escapes such
/// as `\n` and `\xff`, and single quotes support only `\'`.
///
/// Returns `None` if a quote is unterminated, or if a closing quote is not followed by whitespace
/// or the end of the line.
pub fn split_line(line: &[u8], argv: &mut ArgvBuf) -> Option<()> {
    let is_space = |byte: u8| matches!(byte, b' ' | b'\t' | b'\n' | b'\r' | 0x0b | 0x0c);
    let mut rest = line;
    let mut arg = Vec::new();
    loop {
        let begin = rest.iter().position(|byte| !is_space(*byte));
        let Some(begin) = begin else { return Some(()) };
        rest = &rest[begin..];
        arg.clear();
        loop {
            match *rest {
                [] => break,
                [b'"', ref quoted @ ..] => rest = double_quoted(quoted, &mut arg)?,
                [b'\'', ref quoted @ ..] => rest = single_quoted(quoted, &mut arg)?,
                [byte, ..] if is_space(byte) => break,
                [byte, ref more @ ..] => {
                    arg.push(byte);
                    rest = more;
                    continue;
                }
            }
            // A closing quote must be followed by whitespace or the end of the line.
            match *rest {
                [] => break,
                [byte, ..] if is_space(byte) => break,
                _ => return None,
            }
        }
        argv.push(&arg);
    }
}

/// Unescapes a double-quoted string into `arg`. Returns the input after the closing quote.
fn double_quoted<'a>(mut rest: &'a [u8], arg: &mut Vec<u8>) -> Option<&'a [u8]> {
    let hex = |digit: u8| (digit as char).to_digit(16).map(|digit| digit as u8);
    loop {
        rest = match *rest {
            [] => return None,
            [b'"', ref more @ ..] => return Some(more),
            [b'\\', b'x', high, low, ref more @ ..]
                if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
            {
                arg.push(hex(high)? * 16 + hex(low)?);
                more
            }
            [b'\\', escaped, ref more @ ..] => {
                arg.push(match escaped {
                    b'n' => b'\n',
                    b'r' => b'\r',
                    b't' => b'\t',
                    b'b' => 0x08,
                    b'a' => 0x07,
                    other => other,
                });
                more
            }
            [byte, ref more @ ..] => {
                arg.push(byte);
                more
            }
        };
    }
}

/// Unescapes a single-quoted string into `arg`. Returns the input after the closing quote.
fn single_quoted<'a>(mut rest: &'a [u8], arg: &mut Vec<u8>) -> Option<&'a [u8]> {
    loop {
        rest = match *rest {
            [] => return None,
            [b'\'', ref more @ ..] => return Some(more),
            [b'\\', b'\'', ref more @ ..] => {
                arg.push(b'\'');
                more
            }
            [byte, ref more @ ..] => {
                arg.push(byte);
                more
            }
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encode_request;
    use proptest::prelude::*;

    type Request = Vec<Vec<u8>>;

    /// Feeds the parser as a session does: one chunk per read, periodically discarding the consumed
    /// bytes.
    fn read(chunks: &[&[u8]], limits: &Limits) -> (Vec<Request>, Option<ProtocolError>) {
        let (mut requests, mut buf, mut got) = (RequestParser::new(), Vec::new(), Vec::new());
        for (turn, chunk) in chunks.iter().enumerate() {
            buf.extend_from_slice(chunk);
            loop {
                match requests.next(&buf, limits) {
                    Ok(Some(argv)) => got.push(argv.from(0).map(<[u8]>::to_vec).collect()),
                    Ok(None) => break,
                    Err(error) => return (got, Some(error)),
                }
            }
            assert!(requests.required_len(buf.len()) > buf.len());
            if turn % 2 == 0 {
                buf.drain(..requests.consumed());
                requests.discard(requests.consumed());
            }
        }
        (got, None)
    }

    fn whole(bytes: &[u8]) -> (Vec<Request>, Option<ProtocolError>) {
        read(&[bytes], &Limits::default())
    }

    fn requests(lines: &[&[&str]]) -> Vec<Request> {
        let argv = |line: &&[&str]| line.iter().map(|arg| arg.as_bytes().to_vec()).collect();
        lines.iter().map(argv).collect()
    }

    const PIPELINE: &[u8] = b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n\r\nPING\r\n*0\r\n*-1\r\n\n  \r\n\
        set  'a b'\t\"\\x41\\n\"\r\n*1\r\n$0\r\n\r\n*3\r\n$3\r\nSET\r\n$2\r\n\r\n\r\n$13\r\n*1\r\n$4\r\nPING\n\r\necho x\n";

    #[test]
    fn pipeline_parses_at_every_split_point() {
        let expected = requests(&[
            &["GET", "a"],
            &["PING"],
            &["set", "a b", "A\n"],
            &[""],
            &["SET", "\r\n", "*1\r\n$4\r\nPING\n"],
            &["echo", "x"],
        ]);
        assert_eq!(whole(PIPELINE), (expected.clone(), None));
        let limits = Limits::default();
        for first in 0..=PIPELINE.len() {
            for second in first..=PIPELINE.len() {
                let chunks = [&PIPELINE[..first], &PIPELINE[first..second], &PIPELINE[second..]];
                assert_eq!(read(&chunks, &limits), (expected.clone(), None), "{first} {second}");
            }
        }
    }

    proptest! {
        #[test]
        fn chunked_requests_round_trip(
            requests in prop::collection::vec(
                prop::collection::vec(prop::collection::vec(any::<u8>(), 0..150), 1..6), 1..8),
            cuts in prop::collection::vec(any::<prop::sample::Index>(), 0..20),
        ) {
            let mut bytes = Vec::new();
            for request in &requests {
                encode_request(request, &mut bytes);
            }
            let (got, error) = in_chunks(&bytes, &cuts);
            prop_assert_eq!(error, None);
            prop_assert_eq!(got, requests);
        }

        #[test]
        fn chunking_does_not_change_result_for_invalid_input(
            bytes in prop::collection::vec(
                prop::sample::select(b"*$0123-\r\n\r\n\r\n\"'\\ ax\0".to_vec()), 0..80),
            cuts in prop::collection::vec(any::<prop::sample::Index>(), 0..20),
        ) {
            prop_assert_eq!(in_chunks(&bytes, &cuts), whole(&bytes));
        }
    }

    fn in_chunks(
        bytes: &[u8],
        cuts: &[prop::sample::Index],
    ) -> (Vec<Request>, Option<ProtocolError>) {
        let mut ends: Vec<usize> = cuts.iter().map(|cut| cut.index(bytes.len() + 1)).collect();
        ends.push(bytes.len());
        ends.sort_unstable();
        let mut start = 0;
        let chunk = |end| &bytes[std::mem::replace(&mut start, end)..end];
        let chunks: Vec<&[u8]> = ends.into_iter().map(chunk).collect();
        read(&chunks, &Limits::default())
    }

    #[test]
    fn malformed_requests_get_redis_error_messages() {
        let cases: [(&[u8], &str); 20] = [
            (b"*x\r\n", "invalid multibulk length"),
            (b"*\r\n", "invalid multibulk length"),
            (b"*01\r\n", "invalid multibulk length"),
            (b"*+1\r\n", "invalid multibulk length"),
            (b"*1 \r\n", "invalid multibulk length"),
            (b"*1048577\r\n", "invalid multibulk length"),
            (b"*99999999999999999999\r\n", "invalid multibulk length"),
            (b"*1\r\nPING\r\n", "expected '$', got 'P'"),
            (b"*1\r\n*1\r\n", "expected '$', got '*'"),
            (b"*1\r\n\r\n", "expected '$', got '\r'"),
            (b"*1\r\n\0\r\n", "expected '$', got '"),
            (b"*1\r\n$x\r\n", "invalid bulk length"),
            (b"*1\r\n$\r\n", "invalid bulk length"),
            (b"*1\r\n$-1\r\n", "invalid bulk length"),
            (b"*1\r\n$01\r\n", "invalid bulk length"),
            (b"*1\r\n$536870913\r\n", "invalid bulk length"),
            (b"set \"a\r\n", "unbalanced quotes in request"),
            (b"set 'a\r\n", "unbalanced quotes in request"),
            (b"set \"a\"b\r\n", "unbalanced quotes in request"),
            (b"set a\"b\"c\r\n", "unbalanced quotes in request"),
        ];
        for (bytes, text) in cases {
            let (got, error) = whole(bytes);
            let error = error.unwrap_or_else(|| panic!("{} passes", bytes.escape_ascii()));
            let expected = format!("ERR Protocol error: {text}");
            assert_eq!(error.reply_text(), expected.as_bytes(), "{}", bytes.escape_ascii());
            assert!(got.is_empty());
        }
    }

    #[test]
    fn unterminated_lines_fail_at_line_limit() {
        for (begin, text) in [
            ("*1", "too big mbulk count string"),
            ("*1\r\n$1", "too big bulk count string"),
            ("set a ", "too big inline request"),
        ] {
            let enough = [begin.as_bytes(), &[b'1'; 64 << 10][..]].concat();
            let (got, error) = whole(&enough);
            let expected = format!("ERR Protocol error: {text}");
            assert_eq!(error.map(|error| error.to_string()), Some(expected.clone()));
            assert!(got.is_empty());
            let ended = whole(&[&enough[..], b"\r"].concat()).1;
            assert_eq!(ended.map(|error| error.to_string()), Some(expected), "{begin}");
            let less = &enough[..60 << 10];
            assert_eq!(whole(less), (Vec::new(), None), "{begin}");
        }
    }

    #[test]
    fn total_request_size_is_limited() {
        let limits = Limits { request_bytes: 40, ..Limits::default() };
        let fits = b"*2\r\n$10\r\n0123456789\r\n$10\r\n0123456789\r\n";
        assert_eq!(read(&[fits], &Limits { request_bytes: fits.len(), ..limits }).1, None);
        let error = read(&[fits], &Limits { request_bytes: fits.len() - 1, ..limits }).1;
        assert_eq!(error, Some(ProtocolError::RequestLength));
    }

    #[test]
    fn partial_argument_reports_required_buffer_length() {
        let mut requests = RequestParser::new();
        let limits = Limits::default();
        let mut buf = b"*2\r\n$3\r\nGET\r\n$1000\r\nab".to_vec();
        assert!(requests.next(&buf, &limits).unwrap().is_none());
        assert_eq!(requests.consumed(), 0);
        assert_eq!(requests.required_len(buf.len()), buf.len() - 2 + 1002);
        buf.resize(requests.required_len(buf.len()), b'x');
        assert_eq!(requests.next(&buf, &limits).unwrap().unwrap().get(1).len(), 1000);
        assert_eq!(requests.consumed(), buf.len());
    }

    #[test]
    fn an_unfinished_request_is_not_read_again() {
        // Reparsing 10,000 arguments after every byte would scan billions of bytes.
        let argv = vec!["0123456789"; 10_000];
        let mut bytes = Vec::new();
        encode_request(&argv, &mut bytes);
        let (mut requests, limits) = (RequestParser::new(), Limits::default());
        let mut moves = 0;
        for end in 0..bytes.len() {
            let before = requests.at;
            assert!(requests.next(&bytes[..end], &limits).unwrap().is_none());
            assert!(requests.at >= before && requests.start == 0);
            moves += requests.at - before;
        }
        assert_eq!(requests.next(&bytes, &limits).unwrap().unwrap().len(), 10_000);
        assert!(moves <= bytes.len());
    }

    #[test]
    fn span_capacity_is_released_after_huge_request() {
        let mut bytes = Vec::new();
        encode_request(&vec!["x"; 100_000], &mut bytes);
        encode_request(&["ping"], &mut bytes);
        let (mut requests, limits) = (RequestParser::new(), Limits::default());
        assert_eq!(requests.next(&bytes, &limits).unwrap().unwrap().len(), 100_000);
        assert_eq!(requests.next(&bytes, &limits).unwrap().unwrap().name(), b"ping");
        assert!(requests.spans.capacity() < 2 * SPANS_RETAINED);
    }
}
