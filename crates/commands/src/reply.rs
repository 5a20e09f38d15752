//! Encodes replies in RESP2 or RESP3.
//!
//! A handler writes typed values, and the encoding depends on the protocol that the connection
//! chose with `HELLO`. RESP2 has no maps, booleans or doubles, and represents them as arrays,
//! integers and strings. See <https://redis.io/docs/reference/protocol-spec/>.

use super::double;
use quorate_base::meter;
use quorate_batch::machine::LARGEST_REPLY_BYTES_MAX;
use quorate_store::number::parse_int;

/// A writer that appends encoded replies to a buffer.
pub struct Reply<'a> {
    out: &'a mut Vec<u8>,
    resp3: bool,
    /// The buffer length beyond which bulk strings are dropped and the reply is marked as
    /// truncated.
    end: usize,
    is_truncated: bool,
}

/// The reply size in bytes beyond which bulk strings are dropped. Such a reply is too large to
/// send, so the client receives an error instead.
const REPLY_BYTES_MAX: usize = LARGEST_REPLY_BYTES_MAX;

/// A lower size limit for replies that can repeat a value. Through repetition, a short request on
/// short values can produce a huge reply.
const REPEATED_BYTES_MAX: usize = 128 << 20;

/// The growth of the buffer in bytes that is too small to be worth a reservation.
const UNMETERED_BYTES: usize = 32 << 10;

/// The maximum header length: a type byte, a sign, 20 digits and CRLF.
const HEADER_BYTES_MAX: usize = 24;

impl<'a> Reply<'a> {
    /// Creates a writer that appends to `out`.
    #[inline]
    pub fn new(out: &'a mut Vec<u8>, resp3: bool) -> Reply<'a> {
        Reply { end: out.len() + REPLY_BYTES_MAX, out, resp3, is_truncated: false }
    }

    /// Returns whether replies are encoded in RESP3.
    #[inline]
    pub fn resp3(&self) -> bool {
        self.resp3
    }

    /// Sets the protocol for subsequent replies.
    pub(crate) fn set_resp3(&mut self, resp3: bool) {
        self.resp3 = resp3;
    }

    /// Returns the length of the whole buffer in bytes, including earlier replies. Callers save it
    /// as an offset for `replace_by_error` or `array_before`.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.out.len()
    }

    /// Limits the rest of the reply to `REPEATED_BYTES_MAX` bytes. Commands such as `HMGET` call
    /// this, because they can return one value many times.
    pub(crate) fn limit_repetition(&mut self) {
        self.end = self.out.len().saturating_add(REPEATED_BYTES_MAX);
    }

    /// Returns whether bulk strings were dropped because the reply exceeded its size limit. The
    /// reply is then invalid, and must be replaced by an error.
    pub(crate) fn is_truncated(&self) -> bool {
        self.is_truncated
    }

    /// Replaces everything after offset `bytes` with an error.
    pub(crate) fn replace_by_error(&mut self, bytes: usize, text: &[u8]) {
        self.out.truncate(bytes);
        if self.is_truncated {
            // Release the memory of the oversized reply.
            self.out.shrink_to(bytes);
        }
        self.error_bytes(text);
    }

    /// Inserts the header of an array of `len` elements at offset `bytes`. This is for arrays whose
    /// length is known only after the elements are written.
    pub(crate) fn array_before(&mut self, bytes: usize, len: usize) {
        self.begin_before(bytes, |reply| reply.array(len));
    }

    /// Inserts the header of a map of `len` pairs at offset `bytes`.
    pub(crate) fn map_before(&mut self, bytes: usize, len: usize) {
        self.begin_before(bytes, |reply| reply.map(len));
    }

    fn begin_before(&mut self, bytes: usize, begin: impl FnOnce(&mut Reply<'_>)) {
        let end = self.out.len();
        begin(self);
        let len = self.out.len() - end;
        let mut header = [0; HEADER_BYTES_MAX];
        header[..len].copy_from_slice(&self.out[end..]);
        self.out.copy_within(bytes..end, bytes + len);
        self.out[bytes..bytes + len].copy_from_slice(&header[..len]);
    }

    /// Writes `+OK`.
    #[inline]
    pub fn ok(&mut self) {
        self.out.extend_from_slice(b"+OK\r\n");
    }

    /// Writes a simple string, which must not contain CR or LF.
    #[inline]
    pub fn simple(&mut self, text: &str) {
        debug_assert!(!text.contains(['\r', '\n']), "a simple string is one line");
        self.line(b'+', text.as_bytes());
    }

    /// Writes an error. The text starts with the error code, as in `ERR syntax error`. CR and LF,
    /// which can come from echoed arguments, become spaces.
    pub fn error(&mut self, text: &(impl AsRef<[u8]> + ?Sized)) {
        self.error_bytes(text.as_ref());
    }

    /// Like [`Reply::error`], for text that need not be UTF-8.
    pub fn error_bytes(&mut self, text: &[u8]) {
        self.out.push(b'-');
        let blank = |&byte: &u8| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte };
        self.out.extend(text.iter().map(blank));
        self.out.extend_from_slice(b"\r\n");
    }

    /// Writes an integer.
    #[inline]
    pub fn int(&mut self, value: i64) {
        match value {
            0 => self.out.extend_from_slice(b":0\r\n"),
            1 => self.out.extend_from_slice(b":1\r\n"),
            _ => self.line(b':', itoa::Buffer::new().format(value).as_bytes()),
        }
    }

    /// Writes a count as an integer.
    #[inline]
    pub fn count(&mut self, count: usize) {
        self.int(count as i64);
    }

    /// Writes a bulk string, unless the reply already exceeds its size limit.
    #[inline]
    pub fn bulk(&mut self, value: &[u8]) {
        self.bulk_inlined(value);
    }

    /// Like [`Reply::bulk`]. Saving the call makes `GET` about 1% cheaper.
    #[inline(always)]
    pub(crate) fn bulk_inlined(&mut self, value: &[u8]) {
        if self.out.len() > self.end || !self.make_room(value.len() + HEADER_BYTES_MAX + 2) {
            self.is_truncated = true;
            return;
        }
        self.header(b'$', value.len());
        self.out.extend_from_slice(value);
        self.out.extend_from_slice(b"\r\n");
    }

    /// Writes a bulk string, or nil for `None`.
    #[inline]
    pub fn bulk_or_nil(&mut self, value: Option<&[u8]>) {
        match value {
            Some(value) => self.bulk(value),
            None => self.nil(),
        }
    }

    /// Writes an integer as a bulk string.
    pub(crate) fn bulk_int(&mut self, value: i64) {
        self.bulk(itoa::Buffer::new().format(value).as_bytes());
    }

    /// Writes nil, which is the null bulk string in RESP2.
    #[inline]
    pub fn nil(&mut self) {
        self.out.extend_from_slice(if self.resp3 { b"_\r\n" } else { b"$-1\r\n" });
    }

    /// Writes nil, which is the null array in RESP2.
    pub fn nil_array(&mut self) {
        self.out.extend_from_slice(if self.resp3 { b"_\r\n" } else { b"*-1\r\n" });
    }

    /// Begins an array of `len` replies.
    #[inline]
    pub fn array(&mut self, len: usize) {
        if !self.is_truncated {
            self.header(b'*', len);
        }
    }

    /// Begins a map of `len` pairs; in RESP2 a flat array.
    pub fn map(&mut self, len: usize) {
        match self.resp3 {
            true => self.header(b'%', len),
            false => self.header(b'*', len * 2),
        }
    }

    /// Begins a set of `len` members; in RESP2 an array.
    pub fn set(&mut self, len: usize) {
        self.header(if self.resp3 { b'~' } else { b'*' }, len);
    }

    /// Begins an out-of-band message of `len` replies; in RESP2 an array.
    pub fn push(&mut self, len: usize) {
        self.header(if self.resp3 { b'>' } else { b'*' }, len);
    }

    /// Writes a boolean, which is 1 or 0 in RESP2.
    pub fn boolean(&mut self, value: bool) {
        match (self.resp3, value) {
            (true, true) => self.out.extend_from_slice(b"#t\r\n"),
            (true, false) => self.out.extend_from_slice(b"#f\r\n"),
            (false, value) => self.int(i64::from(value)),
        }
    }

    /// Writes a double, which is a bulk string in RESP2.
    pub fn double(&mut self, value: f64) {
        self.double_text(&double::format(value));
    }

    /// Writes a double from its decimal text.
    pub(crate) fn double_text(&mut self, text: &[u8]) {
        match self.resp3 {
            true => self.line(b',', text),
            false => self.bulk(text),
        }
    }

    /// Writes a big number from its digits, as a bulk string in RESP2.
    pub fn big_number(&mut self, digits: &str) {
        match self.resp3 {
            true => self.line(b'(', digits.as_bytes()),
            false => self.bulk(digits.as_bytes()),
        }
    }

    /// Writes a verbatim string with the format `txt` or `mkd`, as a bulk string in RESP2.
    pub fn verbatim(&mut self, format: &str, text: &[u8]) {
        debug_assert_eq!(format.len(), 3, "a verbatim format has three letters");
        if !self.resp3 {
            return self.bulk(text);
        }
        self.header(b'=', text.len() + 4);
        self.out.extend_from_slice(format.as_bytes());
        self.out.push(b':');
        self.out.extend_from_slice(text);
        self.out.extend_from_slice(b"\r\n");
    }

    /// Calls `write` with the buffer, then discards its output. This runs a command whose reply is
    /// not needed, such as a script's effect.
    pub(crate) fn discard(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        let begun = self.out.len();
        write(self.out);
        self.out.truncate(begun);
    }

    /// Appends replies that are already encoded.
    #[inline]
    pub fn raw(&mut self, encoded: &[u8]) {
        self.out.extend_from_slice(encoded);
    }

    /// Makes room for more bytes. Returns false if the request is exhausted, so that its reply is
    /// not needed.
    #[inline(always)]
    fn make_room(&mut self, bytes: usize) -> bool {
        self.out.capacity() - self.out.len() >= bytes || self.grow(bytes)
    }

    #[inline(never)]
    fn grow(&mut self, bytes: usize) -> bool {
        let more = bytes.max(self.out.len());
        let fits = more < UNMETERED_BYTES || meter::reserve(more);
        if fits {
            self.out.reserve(bytes);
        }
        self.is_truncated |= !fits;
        fits
    }

    fn line(&mut self, kind: u8, text: &[u8]) {
        if !self.make_room(text.len() + 3) {
            return;
        }
        self.out.push(kind);
        self.out.extend_from_slice(text);
        self.out.extend_from_slice(b"\r\n");
    }

    /// Writes a type byte, a number and CRLF.
    #[inline(always)]
    fn header(&mut self, kind: u8, number: usize) {
        let digit = |number: usize| b'0' + number as u8;
        match number {
            ..10 => self.out.extend_from_slice(&[kind, digit(number), b'\r', b'\n']),
            10..100 => {
                let (tens, ones) = (digit(number / 10), digit(number % 10));
                self.out.extend_from_slice(&[kind, tens, ones, b'\r', b'\n']);
            }
            _ => self.long_header(kind, number),
        }
    }

    /// Builds the line backwards on the stack, so that the buffer grows at most once.
    #[inline(never)]
    fn long_header(&mut self, kind: u8, number: usize) {
        let mut line = [0; HEADER_BYTES_MAX];
        let mut at = line.len() - 2;
        line[at] = b'\r';
        line[at + 1] = b'\n';
        let mut rest = number;
        loop {
            at -= 1;
            line[at] = b'0' + (rest % 10) as u8;
            rest /= 10;
            if rest == 0 {
                break;
            }
        }
        at -= 1;
        line[at] = kind;
        self.out.extend_from_slice(&line[at..]);
    }
}

/// Parses an encoded integer reply.
pub(super) fn integer_reply(reply: &[u8]) -> Option<i64> {
    parse_int(reply.strip_prefix(b":")?.strip_suffix(b"\r\n")?)
}

/// Splits off the first line of an encoded reply, which must start with the type byte `kind`.
/// Returns the rest of that line, and the bytes after it.
pub(crate) fn read_line(reply: &[u8], kind: u8) -> Option<(&[u8], &[u8])> {
    let reply = reply.strip_prefix(&[kind])?;
    let (line, rest) = reply.split_at(memchr::memchr(b'\r', reply)?);
    Some((line, rest.strip_prefix(b"\r\n")?))
}

/// Returns the length of the array at the start of `reply`, and the bytes after its header.
pub(crate) fn read_array(reply: &[u8]) -> Option<(usize, &[u8])> {
    let (length, rest) = read_line(reply, b'*')?;
    Some((usize::try_from(parse_int(length)?).ok()?, rest))
}

/// Returns the content of the bulk string at the start of `reply`, and the bytes after it.
pub(crate) fn read_bulk(reply: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = read_line(reply, b'$')?;
    let (content, rest) = rest.split_at_checked(usize::try_from(parse_int(length)?).ok()?)?;
    Some((content, rest.strip_prefix(b"\r\n")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(resp3: bool, write: impl Fn(&mut Reply<'_>)) -> String {
        let mut out = Vec::new();
        write(&mut Reply::new(&mut out, resp3));
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn encodes_each_type_in_both_protocols() {
        type Write = fn(&mut Reply<'_>);
        let cases: [(Write, &str, &str); 18] = [
            (|r| r.ok(), "+OK\r\n", "+OK\r\n"),
            (|r| r.simple("PONG"), "+PONG\r\n", "+PONG\r\n"),
            (|r| r.error("ERR a\r\nb"), "-ERR a  b\r\n", "-ERR a  b\r\n"),
            (|r| r.int(i64::MIN), ":-9223372036854775808\r\n", ":-9223372036854775808\r\n"),
            (|r| r.int(1), ":1\r\n", ":1\r\n"),
            (|r| r.bulk(b""), "$0\r\n\r\n", "$0\r\n\r\n"),
            (|r| r.bulk(b"hello world"), "$11\r\nhello world\r\n", "$11\r\nhello world\r\n"),
            (|r| r.nil(), "$-1\r\n", "_\r\n"),
            (|r| r.nil_array(), "*-1\r\n", "_\r\n"),
            (|r| r.array(10), "*10\r\n", "*10\r\n"),
            (|r| r.map(7), "*14\r\n", "%7\r\n"),
            (|r| r.set(0), "*0\r\n", "~0\r\n"),
            (|r| r.push(3), "*3\r\n", ">3\r\n"),
            (|r| r.boolean(true), ":1\r\n", "#t\r\n"),
            (|r| r.double(2.5), "$3\r\n2.5\r\n", ",2.5\r\n"),
            (|r| r.double(f64::NEG_INFINITY), "$4\r\n-inf\r\n", ",-inf\r\n"),
            (|r| r.big_number("12"), "$2\r\n12\r\n", "(12\r\n"),
            (|r| r.verbatim("txt", b"hi"), "$2\r\nhi\r\n", "=6\r\ntxt:hi\r\n"),
        ];
        for (write, resp2, resp3) in cases {
            assert_eq!(written(false, write), resp2);
            assert_eq!(written(true, write), resp3);
        }
    }

    #[test]
    fn header_can_be_inserted_after_elements() {
        let write = |reply: &mut Reply<'_>| {
            reply.ok();
            let begun = reply.bytes();
            reply.array_before(begun, 0);
            let begun = reply.bytes();
            (0..12).for_each(|number| reply.int(number));
            reply.map_before(begun, 6);
        };
        let numbers: String = (0..12).map(|number| format!(":{number}\r\n")).collect();
        assert_eq!(written(false, write), format!("+OK\r\n*0\r\n*12\r\n{numbers}"));
        assert_eq!(written(true, write), format!("+OK\r\n*0\r\n%6\r\n{numbers}"));
    }

    #[test]
    fn the_longest_header_fits() {
        assert_eq!(written(false, |r| r.array(usize::MAX)), format!("*{}\r\n", usize::MAX));
    }
}
