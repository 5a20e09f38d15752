//! The parser behind `cjson.decode`. By default it also accepts hexadecimal numbers, infinity and
//! NaN.

use super::buffer::Metered;
use super::stack::{Fallible, Stack, Thrown, before_nul};
use crate::settings::{DEPTH_MAX, JsonOptions};

/// The escape sequences, as pairs of the character after the backslash and the decoded byte.
pub(super) const ESCAPES: [(u8, u8); 8] = [
    (b'"', b'"'),
    (b'\\', b'\\'),
    (b'/', b'/'),
    (b'b', 8),
    (b't', 9),
    (b'n', 10),
    (b'f', 12),
    (b'r', 13),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum JsonToken {
    /// One of `{}[]:,`.
    Punctuation(u8),
    /// A string. For this variant and the next three, the decoded value is already on the Lua
    /// stack.
    String,
    Number,
    Boolean,
    Null,
    End,
    Invalid(&'static str),
}

struct JsonReader<'a> {
    text: &'a [u8],
    at: usize,
    token: JsonToken,
    /// The offset of the current token, or of the error within it.
    token_at: usize,
    options: JsonOptions,
}

pub(super) fn decode(lua: &mut Stack<'_>, options: JsonOptions) -> Fallible<i32> {
    lua.require(lua.arguments() == 1, 1, "expected 1 argument")?;
    let text = lua.check_bytes(1)?;
    if matches!(text, [0, _, ..] | [_, 0, ..]) {
        return Err(lua.fail("JSON parser does not support UTF-16 or UTF-32"));
    }
    let mut reader =
        JsonReader { text: before_nul(text), at: 0, token: JsonToken::End, token_at: 0, options };
    reader.advance(lua)?;
    reader.value(lua, 0)?;
    reader.consume(lua, JsonToken::End, "the end").map(|()| 1)
}

impl JsonReader<'_> {
    /// Pushes the value that starts at the current token, and reads the following token.
    fn value(&mut self, lua: &mut Stack<'_>, depth: i32) -> Fallible {
        match self.token {
            JsonToken::Punctuation(b'{') => self.table(lua, b'}', depth + 1)?,
            JsonToken::Punctuation(b'[') => self.table(lua, b']', depth + 1)?,
            JsonToken::String | JsonToken::Number | JsonToken::Boolean | JsonToken::Null => {}
            _ => return Err(self.unexpected(lua, "value")),
        }
        self.advance(lua)
    }

    fn table(&mut self, lua: &mut Stack<'_>, close: u8, depth: i32) -> Fallible {
        if depth > self.options.decode_depth.min(DEPTH_MAX) || !lua.can_recurse() {
            return Err(self.too_deep(lua, depth));
        }
        lua.push_table(0);
        self.advance(lua)?;
        if self.token == JsonToken::Punctuation(close) {
            return Ok(());
        }
        let is_object = close == b'}';
        for index in 1.. {
            if is_object {
                self.consume(lua, JsonToken::String, "object key string")?;
                self.consume(lua, JsonToken::Punctuation(b':'), "colon")?;
            }
            self.value(lua, depth)?;
            let is_last = self.token == JsonToken::Punctuation(close);
            if !is_last && self.token != JsonToken::Punctuation(b',') {
                let wanted = if is_object { "comma or object end" } else { "comma or array end" };
                return Err(self.unexpected(lua, wanted));
            }
            if is_object {
                lua.set(-3)?;
            } else {
                lua.set_element(-2, index);
            }
            if is_last {
                break;
            }
            self.advance(lua)?;
        }
        Ok(())
    }

    fn consume(&mut self, lua: &mut Stack<'_>, token: JsonToken, wanted: &str) -> Fallible {
        if self.token == token { self.advance(lua) } else { Err(self.unexpected(lua, wanted)) }
    }

    fn advance(&mut self, lua: &mut Stack<'_>) -> Fallible {
        lua.spend(40)?;
        while matches!(self.text.get(self.at), Some(b' ' | b'\t' | b'\n' | b'\r')) {
            lua.spend(2)?;
            self.at += 1;
        }
        self.token_at = self.at;
        let (token, length) = match &self.text[self.at..] {
            [] => (JsonToken::End, 0),
            [mark @ (b'{' | b'}' | b'[' | b']' | b':' | b','), ..] => {
                (JsonToken::Punctuation(*mark), 1)
            }
            [b'"', ..] => (self.string(lua)?, 0),
            rest if rest.starts_with(b"true") || rest.starts_with(b"false") => {
                lua.push_bool(rest[0] == b't');
                (JsonToken::Boolean, if rest[0] == b't' { 4 } else { 5 })
            }
            rest if rest.starts_with(b"null") => {
                lua.push_null();
                (JsonToken::Null, 4)
            }
            rest => self.number(lua, rest)?,
        };
        self.token = token;
        self.at += length;
        Ok(())
    }

    fn string(&mut self, lua: &Stack<'_>) -> Fallible<JsonToken> {
        let mut bytes = Vec::new();
        let mut out = Metered::new(lua.budget(), &mut bytes);
        self.at += 1;
        let fault = loop {
            let rest = &self.text[self.at..];
            let (plain, rest) =
                rest.split_at(memchr::memchr2(b'"', b'\\', rest).unwrap_or(rest.len()));
            self.at += plain.len();
            let is_whole = out.written().is_empty() && rest.starts_with(b"\"");
            if !is_whole {
                out.put(lua, plain)?;
            }
            let (character, length) = match rest {
                [] => break "unexpected end of string",
                [b'"', ..] => {
                    self.at += 1;
                    lua.push_bytes(if is_whole { plain } else { out.written() })?;
                    return Ok(JsonToken::String);
                }
                [_, b'u', ..] => match unicode_escape(rest) {
                    Some(character) => (character, 6 * character.len_utf16()),
                    None => break "invalid unicode escape code",
                },
                _ => match ESCAPES.iter().find(|(letter, _)| Some(letter) == rest.get(1)) {
                    Some(&(_, byte)) => (char::from(byte), 2),
                    None => break "invalid escape code",
                },
            };
            out.put(lua, character.encode_utf8(&mut [0; 4]).as_bytes())?;
            self.at += length;
        };
        self.token_at = self.at;
        Ok(JsonToken::Invalid(fault))
    }

    fn number(&self, lua: &mut Stack<'_>, text: &[u8]) -> Fallible<(JsonToken, usize)> {
        let sign = usize::from(matches!(text, [b'+' | b'-', ..]));
        let body = &text[sign..];
        let begins = |word: &&str| {
            body.get(..word.len()).is_some_and(|head| head.eq_ignore_ascii_case(word.as_bytes()))
        };
        let word = ["infinity", "inf", "nan"].into_iter().find(begins);
        let is_extension = text.starts_with(b"+")
            || word.is_some()
            || matches!(body, [b'0', b'x' | b'X' | b'0'..=b'9', ..]);
        let is_refused = is_extension && self.options.decode_invalid == 0;
        if !matches!(text, [b'-' | b'0'..=b'9', ..]) && (is_refused || !is_extension) {
            return Ok((JsonToken::Invalid("invalid token"), 0));
        }
        let hexadecimal =
            || begins(&"0x").then(|| numeral_length(&body[2..], 16, b'p'))?.map(|rest| 2 + rest);
        let length =
            word.map(str::len).or_else(hexadecimal).or_else(|| numeral_length(body, 10, b'e'));
        let Some(length) = length.filter(|_| !is_refused) else {
            return Ok((JsonToken::Invalid("invalid number"), 0));
        };
        let numeral = &text[..sign + length];
        if let Some(value) = str::from_utf8(numeral).ok().and_then(|text| text.parse().ok()) {
            lua.push_number(value);
        } else {
            // Fall back to Lua for hexadecimal numbers, which Rust does not parse.
            lua.push_bytes(numeral)?;
            lua.push_number(lua.number(-1));
            lua.replace(-2);
        }
        lua.spend(4 * length).map(|()| (JsonToken::Number, numeral.len()))
    }

    fn too_deep(&self, lua: &mut Stack<'_>, depth: i32) -> Thrown {
        let at = self.at;
        lua.fail(format!("Found too many nested data structures ({depth}) at character {at}"))
    }

    fn unexpected(&self, lua: &mut Stack<'_>, wanted: &str) -> Thrown {
        let found = match self.token {
            JsonToken::Punctuation(b'{') => "T_OBJ_BEGIN",
            JsonToken::Punctuation(b'}') => "T_OBJ_END",
            JsonToken::Punctuation(b'[') => "T_ARR_BEGIN",
            JsonToken::Punctuation(b']') => "T_ARR_END",
            JsonToken::Punctuation(b':') => "T_COLON",
            JsonToken::Punctuation(_) => "T_COMMA",
            JsonToken::String => "T_STRING",
            JsonToken::Number => "T_NUMBER",
            JsonToken::Boolean => "T_BOOLEAN",
            JsonToken::Null => "T_NULL",
            JsonToken::End => "T_END",
            JsonToken::Invalid(reason) => reason,
        };
        lua.fail(format!("Expected {wanted} but found {found} at character {}", self.token_at + 1))
    }
}

/// Returns the length of the digits, fraction and exponent at the start of `text`, or `None` if
/// there are no digits. `exponent` is the letter that introduces the exponent.
fn numeral_length(text: &[u8], radix: u32, exponent: u8) -> Option<usize> {
    let digits = |from: usize, radix| {
        text[from..].iter().take_while(|byte| char::from(**byte).is_digit(radix)).count()
    };
    let whole = digits(0, radix);
    let point = usize::from(text.get(whole) == Some(&b'.'));
    let mut end = whole + point + digits(whole + point, radix);
    if end == point {
        return None;
    }
    if text.get(end).map(u8::to_ascii_lowercase) == Some(exponent) {
        let from = end + 1 + usize::from(matches!(text.get(end + 1), Some(b'+' | b'-')));
        if let count @ 1.. = digits(from, 10) {
            end = from + count;
        }
    }
    Some(end)
}

/// Decodes one `\u` escape, or two that form a surrogate pair.
fn unicode_escape(text: &[u8]) -> Option<char> {
    let units = text.as_chunks::<6>().0.iter().map_while(|escape| {
        let append =
            |unit: u16, digit: &u8| Some(unit << 4 | char::from(*digit).to_digit(16)? as u16);
        escape.strip_prefix(b"\\u")?.iter().try_fold(0, append)
    });
    char::decode_utf16(units).next()?.ok()
}
