//! The display of keys and values, which are arbitrary bytes from untrusted clients.
//!
//! The web console never interprets them as HTML, so markup needs no escaping here. This module
//! escapes some characters that could make one key look like another: invalid UTF-8, control
//! characters, and invisible characters such as the marks that reverse the direction of writing.

use serde::Serialize;
use std::fmt::Write;

/// The number of bytes of a key that are displayed.
const NAME_BYTES_MAX: usize = 256;

/// A key's name, for display and for use in a URL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct KeyName {
    /// The beginning of the name, escaped as in a quoted argument of redis-cli.
    pub text: String,
    /// The whole name, percent-encoded.
    pub id: String,
}

impl KeyName {
    /// Returns both forms of a key.
    pub fn new(key: &[u8]) -> KeyName {
        let shown = prefix(key, NAME_BYTES_MAX);
        let ellipsis = if shown.len() < key.len() { "…" } else { "" };
        let mut id = String::with_capacity(key.len());
        for &byte in key {
            match byte.is_ascii_alphanumeric() || b"-_.".contains(&byte) {
                true => id.push(char::from(byte)),
                // Writing to a String cannot fail.
                false => _ = write!(id, "%{byte:02X}"),
            }
        }
        KeyName { text: escape(shown) + ellipsis, id }
    }
}

/// The beginning of a value, for display.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ValueText {
    /// The text, which is escaped only if the value is binary.
    pub text: String,
    /// The length of the whole value.
    pub bytes: usize,
    /// Whether the value is not plain text.
    pub binary: bool,
    /// Whether the text lacks the end of the value.
    pub truncated: bool,
}

impl ValueText {
    /// Returns at most the first `bytes_max` bytes of a value.
    pub fn new(value: &[u8], bytes_max: usize) -> ValueText {
        let shown = prefix(value, bytes_max);
        let is_plain = |c: char| !is_invisible(c) || matches!(c, '\n' | '\r' | '\t');
        let plain = std::str::from_utf8(shown).ok().filter(|text| text.chars().all(is_plain));
        ValueText {
            text: plain.map_or_else(|| escape(shown), str::to_owned),
            bytes: value.len(),
            binary: plain.is_none(),
            truncated: shown.len() < value.len(),
        }
    }
}

/// Returns at most `max` bytes, without splitting a UTF-8 character.
pub fn prefix(bytes: &[u8], max: usize) -> &[u8] {
    let is_boundary = |at: &usize| bytes.get(*at).is_none_or(|byte| byte & 0xc0 != 0x80);
    let end = (max.saturating_sub(3)..=max).rfind(is_boundary).unwrap_or(max);
    &bytes[..end.min(bytes.len())]
}

/// Returns the bytes as text, with `\\` for a backslash and `\xNN` for each byte that is not part
/// of a visible character.
pub fn escape(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    let hex = |text: &mut String, bytes: &[u8]| {
        // Writing to a String cannot fail.
        bytes.iter().for_each(|byte| _ = write!(text, "\\x{byte:02x}"));
    };
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\\' => text.push_str("\\\\"),
                c if is_invisible(c) => hex(&mut text, c.encode_utf8(&mut [0; 4]).as_bytes()),
                c => text.push(c),
            }
        }
        hex(&mut text, chunk.invalid());
    }
    text
}

fn is_invisible(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{ad}' | '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{feff}')
        || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_names_are_unambiguous() {
        let name = KeyName::new(b"a b&\xff\n\\xff\xc3\xa9");
        assert_eq!(name.text, r"a b&\xff\x0a\\xffé");
        assert_eq!(name.id, "a%20b%26%FF%0A%5Cxff%C3%A9");
        assert_eq!(KeyName::new("a\u{202e}b".as_bytes()).text, r"a\xe2\x80\xaeb");
        let long = KeyName::new(&[b'k'; 300]);
        assert_eq!((long.text, long.id.len()), ("k".repeat(256) + "…", 300));
    }

    #[test]
    fn text_is_truncated_between_characters() {
        let value = ValueText::new("a\\\né".as_bytes(), 4);
        assert_eq!((&*value.text, value.bytes), ("a\\\n", 5));
        assert!(value.truncated && !value.binary);
        let value = ValueText::new(b"\x00a", 4);
        assert!(value.text == r"\x00a" && value.binary && !value.truncated);
    }
}
