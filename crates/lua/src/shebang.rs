//! Parses the first line of a script (`#!lua flags=no-writes`) or a library (`#!lua name=queue`).
//!
//! The returned body includes the line break, so line numbers in errors match the original source.

use super::ScriptFlags;
use super::library::{BAD_NAME, is_name};
use super::stack::before_nul;

/// The maximum length of a shebang line.
const LINE_BYTES_MAX: usize = 1 << 16;

/// Splits a script into its flags and its body.
pub(super) fn parse_script(source: &[u8]) -> Result<(ScriptFlags, &[u8]), Vec<u8>> {
    if !source.starts_with(b"#!") {
        return Ok((ScriptFlags::default(), source));
    }
    let (line, body) = first_line(source).ok_or(b"ERR Invalid script shebang")?;
    let mut words = words(line).ok_or(b"ERR Invalid engine in script shebang")?.into_iter();
    let engine = words.next().unwrap_or_default();
    if engine != b"#!lua" {
        return Err([b"ERR Unexpected engine in script shebang: ", &engine[..]].concat());
    }
    let mut flags = ScriptFlags::DECLARED;
    for word in words {
        let Some(names) = word.strip_prefix(b"flags=") else {
            return Err([b"ERR Unknown lua shebang option: ", &word[..]].concat());
        };
        for name in names.split(|byte| *byte == b',').filter(|_| !names.is_empty()) {
            let unexpected = || [b"ERR Unexpected flag in script shebang: ", name].concat();
            flags = flags.with(name).ok_or_else(unexpected)?;
        }
    }
    Ok((flags, body))
}

/// Splits a library into its name and its body.
pub(super) fn parse_library(source: &[u8]) -> Result<(Vec<u8>, &[u8]), Vec<u8>> {
    const INVALID: &[u8] = b"ERR Invalid library metadata";
    if !source.starts_with(b"#!") {
        return Err(b"ERR Missing library metadata".into());
    }
    let (line, body) = first_line(source).ok_or(INVALID)?;
    let mut words = words(line).ok_or(INVALID)?.into_iter();
    let engine = words.next().unwrap_or_default();
    let mut name = None;
    for word in words {
        let named = word.split_at_checked(5).filter(|(key, _)| key.eq_ignore_ascii_case(b"name="));
        let Some((_, value)) = named else {
            return Err([b"ERR Invalid metadata value given: ", &word[..]].concat());
        };
        if name.replace(value.to_vec()).is_some() {
            return Err(
                b"ERR Invalid metadata value, name argument was given multiple times".into()
            );
        }
    }
    let name = name.ok_or(b"ERR Library name was not given")?;
    if !is_name(&name) {
        return Err(format!("ERR {BAD_NAME}").into());
    }
    if !engine.eq_ignore_ascii_case(b"#!lua") {
        return Err([b"ERR Engine '", engine.get(2..).unwrap_or_default(), b"' not found"].concat());
    }
    Ok((name, body))
}

fn first_line(source: &[u8]) -> Option<(&[u8], &[u8])> {
    let head = before_nul(&source[..source.len().min(LINE_BYTES_MAX)]);
    memchr::memchr(b'\n', head).map(|end| source.split_at(end))
}

/// Splits a line at whitespace. A token may end with a quoted part. Returns `None` if the quoting
/// is malformed.
fn words(mut line: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut words = Vec::new();
    while !line.is_empty() {
        let end = line.iter().position(|byte| byte.is_ascii_whitespace() || b"\"'".contains(byte));
        let mut word = line.split_off(..end.unwrap_or(line.len()))?.to_vec();
        if let [quote @ (b'"' | b'\''), rest @ ..] = line {
            let end = memchr::memchr(*quote, rest)?;
            word.extend_from_slice(&rest[..end]);
            line = &rest[end + 1..];
        }
        if !line.first().is_none_or(u8::is_ascii_whitespace) {
            return None;
        }
        words.push(word);
        line = line.trim_ascii_start();
    }
    Some(words)
}
