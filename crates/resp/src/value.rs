//! Parsers for server replies.
//!
//! [`ReplyReader`] finds the end of each reply without building a value, which is enough for a load
//! generator. [`Value::parse`] decodes a complete reply. Both support RESP2 and RESP3.

use quorate_commands::dump::export::ImageHandle;
use quorate_commands::reply::Reply;
use quorate_store::number::parse_int;
use std::fmt;

/// The maximum nesting depth of a reply.
const DEPTH_MAX: usize = 64;

/// The maximum accepted string length or element count in a reply.
const LENGTH_MAX: i64 = 1 << 32;

/// A malformed reply from a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplyError {
    /// An unknown type byte.
    Type(u8),
    /// An invalid length or number.
    Number,
    /// The reply exceeds the maximum nesting depth.
    Depth,
    /// The reply is truncated.
    Short,
}

impl fmt::Display for ReplyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ReplyError::Type(byte) => write!(f, "invalid reply type byte {:?}", *byte as char),
            ReplyError::Number => f.write_str("invalid length or number in the reply"),
            ReplyError::Depth => f.write_str("the reply is nested too deeply"),
            ReplyError::Short => f.write_str("the reply is truncated"),
        }
    }
}

impl std::error::Error for ReplyError {}

/// The parsed first line of a reply or of a nested element.
enum Head<'a> {
    /// A complete single-line value: its type byte and text.
    Line(u8, &'a [u8]),
    /// A string header (`$`, `=` or `!`): its type byte and length in bytes.
    Str(u8, usize),
    /// An aggregate header: its type byte and number of elements (`*`, `~`, `>`) or pairs (`%`).
    Elements(u8, usize),
    /// An attribute header with its number of pairs. The annotated reply follows the pairs.
    Attribute(usize),
    /// RESP2's nil.
    Nil,
}

/// Parses the header line at offset `at`. Returns it with the offset after the line, or `None` if
/// the line is incomplete.
fn read_head(buf: &[u8], at: usize) -> Result<Option<(Head<'_>, usize)>, ReplyError> {
    let Some(rest) = buf.get(at..) else { return Ok(None) };
    let Some(end) = memchr::memchr(b'\n', rest) else { return Ok(None) };
    let line = rest[..end].strip_suffix(b"\r").unwrap_or(&rest[..end]);
    let [kind, text @ ..] = line else { return Err(ReplyError::Type(b'\n')) };
    let length = || match parse_int(text) {
        Some(length) if (-1..=LENGTH_MAX).contains(&length) => Ok(length),
        _ => Err(ReplyError::Number),
    };
    let head = match kind {
        b'+' | b'-' | b':' | b'_' | b'#' | b',' | b'(' => Head::Line(*kind, text),
        b'$' | b'=' | b'!' => match length()? {
            -1 => Head::Nil,
            length => Head::Str(*kind, length as usize),
        },
        b'*' | b'~' | b'>' | b'%' => match length()? {
            -1 => Head::Nil,
            count => Head::Elements(*kind, count as usize),
        },
        b'|' => Head::Attribute(length()?.max(0) as usize),
        other => return Err(ReplyError::Type(*other)),
    };
    Ok(Some((head, at + end + 1)))
}

/// An incremental scanner that finds reply boundaries without decoding the replies. It resumes an
/// incomplete reply where it stopped.
#[derive(Clone, Debug)]
pub struct ReplyReader {
    /// The offset up to which the reply has been scanned. It may be past the end of the buffer
    /// while a long string is arriving.
    at: usize,
    /// The number of values still needed to complete the reply. A nested aggregate adds its
    /// elements to this count, so no stack is needed.
    remaining: usize,
}

/// An element that [`ReplyReader::scan`] has passed.
#[derive(Debug)]
pub enum ReplyElement<'a> {
    /// An error, starting with its code.
    Error(&'a [u8]),
    /// The position of a bulk string, whose bytes may not have arrived yet.
    String(std::ops::Range<usize>),
    /// A nil string or array.
    Nil,
}

impl Default for ReplyReader {
    fn default() -> ReplyReader {
        ReplyReader { at: 0, remaining: 1 }
    }
}

impl ReplyReader {
    /// Creates a reader positioned at the start of a reply.
    pub fn new() -> ReplyReader {
        ReplyReader::default()
    }

    /// Returns the length in bytes of the reply at the start of `buf`, or `None` if it is
    /// incomplete.
    ///
    /// After `None`, the next call's `buf` must start with the same bytes. After a length is
    /// returned, it must start with the bytes that follow that reply.
    pub fn next(&mut self, buf: &[u8]) -> Result<Option<usize>, ReplyError> {
        self.scan(buf, |_| {})
    }

    /// Like [`ReplyReader::next`], and reports the errors, strings and nils at any depth, each
    /// once.
    pub fn scan(
        &mut self,
        buf: &[u8],
        mut visit: impl FnMut(ReplyElement<'_>),
    ) -> Result<Option<usize>, ReplyError> {
        while self.remaining > 0 {
            let Some((head, after)) = read_head(buf, self.at)? else { return Ok(None) };
            self.at = after;
            self.remaining -= 1;
            match head {
                Head::Line(b'-', text) => visit(ReplyElement::Error(text)),
                Head::Line(b'_', _) | Head::Nil => visit(ReplyElement::Nil),
                Head::Line(..) => {}
                Head::Str(_, length) => {
                    visit(ReplyElement::String(after..after + length));
                    self.at += length + 2;
                }
                Head::Elements(b'%', pairs) => self.remaining += pairs * 2,
                Head::Elements(_, count) => self.remaining += count,
                Head::Attribute(pairs) => self.remaining += pairs * 2 + 1,
            }
        }
        if self.at > buf.len() {
            return Ok(None);
        }
        let length = self.at;
        *self = ReplyReader::new();
        Ok(Some(length))
    }
}

/// Returns the length in bytes of the first reply in `buf`, or `None` if it is incomplete.
pub(crate) fn skip_reply(buf: &[u8]) -> Result<Option<usize>, ReplyError> {
    ReplyReader::new().next(buf)
}

/// A decoded reply.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// A simple string (`+`).
    Simple(String),
    /// An error (`-` or `!`), starting with its error code.
    Error(String),
    /// An integer (`:`).
    Int(i64),
    /// A bulk string (`$`).
    Bulk(Vec<u8>),
    /// A null (`_`, `$-1` or `*-1`).
    Nil,
    /// An array (`*`).
    Array(Vec<Value>),
    /// A map (`%`).
    Map(Vec<(Value, Value)>),
    /// A set (`~`).
    Set(Vec<Value>),
    /// An out-of-band push message (`>`).
    Push(Vec<Value>),
    /// A floating-point number (`,`).
    Double(f64),
    /// A boolean (`#`).
    Bool(bool),
    /// A verbatim string (`=`): its format and its text.
    Verbatim(String, Vec<u8>),
    /// A big number (`(`), as decimal digits.
    Big(String),
}

impl Value {
    /// Decodes the reply at the start of `buf`. Returns it with its length in bytes, or `None` if
    /// it is incomplete. Attributes are skipped.
    pub fn parse(buf: &[u8]) -> Result<Option<(Value, usize)>, ReplyError> {
        let Some(length) = skip_reply(buf)? else { return Ok(None) };
        let mut at = 0;
        let value = parse_at(&buf[..length], &mut at, DEPTH_MAX)?;
        Ok(Some((value, length)))
    }

    /// Returns whether the reply is an error.
    pub fn is_error(&self) -> bool {
        matches!(self, Value::Error(_))
    }

    /// Appends the RESP3 encoding of the value to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut reply = Reply::new(out, true);
        match self {
            Value::Simple(text) => reply.simple(text),
            Value::Error(text) => reply.error(text),
            Value::Int(value) => reply.int(*value),
            Value::Bulk(bytes) => reply.bulk(bytes),
            Value::Nil => reply.nil(),
            Value::Double(value) => reply.double(*value),
            Value::Bool(value) => reply.boolean(*value),
            Value::Verbatim(format, text) => reply.verbatim(format, text),
            Value::Big(digits) => reply.big_number(digits),
            Value::Array(elements) => {
                reply.array(elements.len());
                elements.iter().for_each(|element| element.encode(out));
            }
            Value::Set(elements) => {
                reply.set(elements.len());
                elements.iter().for_each(|element| element.encode(out));
            }
            Value::Push(elements) => {
                reply.push(elements.len());
                elements.iter().for_each(|element| element.encode(out));
            }
            Value::Map(pairs) => {
                reply.map(pairs.len());
                for (key, value) in pairs {
                    key.encode(out);
                    value.encode(out);
                }
            }
        }
    }
}

/// Returns the images that a reply to `CLUSTER BACKUP` lists, or `None` for any other reply.
pub fn backup_images(reply: &Value) -> Option<Vec<ImageHandle>> {
    let Value::Array(images) = reply else { return None };
    let image = |image: &Value| {
        let Value::Array(fields) = image else { return None };
        let [Value::Bulk(token), Value::Int(keys), Value::Int(partition), Value::Int(now)] =
            &fields[..]
        else {
            return None;
        };
        let partition = u32::try_from(*partition).ok()?;
        let now_ms = now.unsigned_abs();
        Some(ImageHandle { partition, token: token.clone(), keys: keys.unsigned_abs(), now_ms })
    };
    images.iter().map(image).collect()
}

fn parse_at(buf: &[u8], at: &mut usize, depth: usize) -> Result<Value, ReplyError> {
    if depth == 0 {
        return Err(ReplyError::Depth);
    }
    let (head, after) = read_head(buf, *at)?.ok_or(ReplyError::Short)?;
    *at = after;
    let element = |at: &mut usize| parse_at(buf, at, depth - 1);
    Ok(match head {
        Head::Nil => Value::Nil,
        Head::Line(kind, text) => parse_line(kind, text)?,
        Head::Str(kind, length) => {
            let bytes = buf.get(*at..*at + length).ok_or(ReplyError::Short)?;
            *at += length + 2;
            match kind {
                b'!' => Value::Error(lossy(bytes)),
                b'=' => match bytes {
                    [a, b, c, b':', text @ ..] => {
                        Value::Verbatim(lossy(&[*a, *b, *c]), text.to_vec())
                    }
                    _ => return Err(ReplyError::Short),
                },
                _ => Value::Bulk(bytes.to_vec()),
            }
        }
        Head::Attribute(pairs) => {
            for _ in 0..pairs * 2 {
                element(at)?;
            }
            element(at)?
        }
        Head::Elements(b'%', pairs) => {
            let mut map = Vec::new();
            for _ in 0..pairs {
                let key = element(at)?;
                map.push((key, element(at)?));
            }
            Value::Map(map)
        }
        Head::Elements(kind, count) => {
            let mut elements = Vec::new();
            for _ in 0..count {
                elements.push(element(at)?);
            }
            match kind {
                b'~' => Value::Set(elements),
                b'>' => Value::Push(elements),
                _ => Value::Array(elements),
            }
        }
    })
}

fn parse_line(kind: u8, text: &[u8]) -> Result<Value, ReplyError> {
    Ok(match kind {
        b'+' => Value::Simple(lossy(text)),
        b'-' => Value::Error(lossy(text)),
        b':' => Value::Int(parse_int(text).ok_or(ReplyError::Number)?),
        b'#' => match text {
            b"t" => Value::Bool(true),
            b"f" => Value::Bool(false),
            _ => return Err(ReplyError::Number),
        },
        b',' => Value::Double(lossy(text).parse().map_err(|_| ReplyError::Number)?),
        b'(' => Value::Big(lossy(text)),
        _ => Value::Nil,
    })
}

fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Appends a request with the arguments `args` to `out`.
pub fn encode_request<W: AsRef<[u8]>>(args: &[W], out: &mut Vec<u8>) {
    let mut request = Reply::new(out, false);
    request.array(args.len());
    for arg in args {
        request.bulk(arg.as_ref());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn values() -> impl Strategy<Value = Value> {
        let text = "[ -~]{0,12}";
        let bytes = || prop::collection::vec(any::<u8>(), 0..20);
        let leaf = prop_oneof![
            text.prop_map(Value::Simple),
            text.prop_map(Value::Error),
            any::<i64>().prop_map(Value::Int),
            bytes().prop_map(Value::Bulk),
            Just(Value::Nil),
            (-1e9..1e9).prop_map(Value::Double),
            any::<bool>().prop_map(Value::Bool),
            bytes().prop_map(|text| Value::Verbatim("txt".into(), text)),
            "-?[1-9][0-9]{0,40}".prop_map(Value::Big),
        ];
        leaf.prop_recursive(4, 64, 5, |inner| {
            let many = || prop::collection::vec(inner.clone(), 0..5);
            prop_oneof![
                many().prop_map(Value::Array),
                many().prop_map(Value::Set),
                many().prop_map(Value::Push),
                prop::collection::vec((inner.clone(), inner.clone()), 0..5).prop_map(Value::Map),
            ]
        })
    }

    proptest! {
        #[test]
        fn values_round_trip_with_any_chunking(
            value in values(),
            cuts in prop::collection::vec(any::<prop::sample::Index>(), 0..6),
        ) {
            let mut encoded = Vec::new();
            value.encode(&mut encoded);
            let length = encoded.len();
            prop_assert_eq!(Value::parse(&encoded), Ok(Some((value, length))));

            encoded.extend_from_slice(b"+next\r\n");
            let mut arrived: Vec<usize> = cuts.iter().map(|cut| cut.index(length)).collect();
            arrived.sort_unstable();
            let mut reader = ReplyReader::new();
            for end in arrived {
                prop_assert_eq!(reader.next(&encoded[..end]), Ok(None));
            }
            prop_assert_eq!(reader.next(&encoded), Ok(Some(length)));
            prop_assert_eq!(reader.next(&encoded[length..]), Ok(Some(7)));
        }

        #[test]
        fn arbitrary_input_does_not_panic(bytes in prop::collection::vec(
            prop::sample::select(b"*$:+-%~|=#_,(0123-\r\n".to_vec()), 0..60)
        ) {
            // Any result is acceptable, as long as parsing terminates without a panic.
            let _ = Value::parse(&bytes);
        }
    }

    #[test]
    fn parses_nils_and_attributes() {
        let whole = |bytes: &[u8]| Value::parse(bytes).unwrap().unwrap().0;
        assert_eq!(whole(b"$-1\r\n"), Value::Nil);
        assert_eq!(whole(b"*-1\r\n"), Value::Nil);
        assert_eq!(whole(b"|1\r\n+ttl\r\n:3\r\n:7\r\n"), Value::Int(7));
        assert_eq!(whole(b"!3\r\nERR\r\n"), Value::Error("ERR".into()));
        assert_eq!(whole(b",inf\r\n"), Value::Double(f64::INFINITY));
    }

    #[test]
    fn malformed_replies_are_rejected() {
        assert_eq!(skip_reply(b"hello\r\n"), Err(ReplyError::Type(b'h')));
        assert_eq!(skip_reply(b"$x\r\n"), Err(ReplyError::Number));
        assert_eq!(skip_reply(b"*-2\r\n"), Err(ReplyError::Number));
        let deep = b"*1\r\n".repeat(1000);
        assert_eq!(Value::parse(&[&deep[..], b":1\r\n"].concat()), Err(ReplyError::Depth));
    }
}
