//! The libraries of functions in a backup. They stand in its manifest, under the checksum of that.

use super::asker::Asker;
use super::said;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use quorate_commands::dump::{read_libraries, write_libraries};
use quorate_resp::Value;

/// The cluster's libraries as a manifest has them; none if there are none.
pub(super) fn dump(asker: &mut Asker<'_>) -> Result<Option<String>, String> {
    match asker.ask(&["FUNCTION", "DUMP"])? {
        Value::Bulk(payload) if payload == write_libraries(std::iter::empty()) => Ok(None),
        Value::Bulk(payload) => Ok(Some(BASE64_STANDARD.encode(payload))),
        other => Err(said(&other)),
    }
}

/// Gives the cluster a manifest's libraries, in the place of those with the same names.
///
/// If their payload is longer than `argument_bytes`, the libraries are loaded one by one.
pub(super) fn restore(
    asker: &mut Asker<'_>,
    functions: &str,
    argument_bytes: usize,
) -> Result<(), String> {
    let payload =
        BASE64_STANDARD.decode(functions).map_err(|error| format!("functions: {error}"))?;
    let mut send = |words: [&[u8]; 4]| match asker.ask(&words)? {
        Value::Simple(_) | Value::Bulk(_) => Ok(()),
        other => Err(format!("functions: {}", said(&other))),
    };
    if payload.len() <= argument_bytes {
        return send([b"FUNCTION", b"RESTORE", &payload, b"REPLACE"]);
    }
    let libraries =
        read_libraries(&payload, usize::MAX).map_err(|error| format!("functions: {error}"))?;
    libraries.iter().try_for_each(|library| send([b"FUNCTION", b"LOAD", b"REPLACE", library]))
}
