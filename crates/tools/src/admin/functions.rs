//! Backup and restore of function libraries. They are stored in the manifest and covered by its
//! checksum.

use super::retry::RetryingClient;
use super::unexpected_reply;
use crate::output::Failure;
use quorate_commands::dump::{read_libraries, write_libraries};
use quorate_resp::Value;

/// Returns the cluster's libraries as a `FUNCTION DUMP` payload, or `None` if there
/// are none.
pub(super) fn dump(client: &mut RetryingClient<'_>) -> Result<Option<Vec<u8>>, Failure> {
    match client.call(&["FUNCTION", "DUMP"])? {
        Value::Bulk(payload) if payload == write_libraries(std::iter::empty()) => Ok(None),
        Value::Bulk(payload) => Ok(Some(payload)),
        other => Err(unexpected_reply(&other)),
    }
}

/// Returns the number of libraries in the result of [`dump`]. Fails if the payload is invalid.
pub(super) fn count(payload: &[u8]) -> Result<usize, Failure> {
    Ok(libraries(payload)?.len())
}

/// Loads a manifest's libraries into the cluster, replacing libraries with the same names.
///
/// If the payload is longer than `argument_bytes`, the libraries are loaded one by one.
pub(super) fn restore(
    client: &mut RetryingClient<'_>,
    payload: &[u8],
    argument_bytes: usize,
) -> Result<(), Failure> {
    let mut send = |args: [&[u8]; 4]| match client.call(&args)? {
        Value::Simple(_) | Value::Bulk(_) => Ok(()),
        other => Err(unexpected_reply(&other).about("functions")),
    };
    if payload.len() <= argument_bytes {
        return send([b"FUNCTION", b"RESTORE", payload, b"REPLACE"]);
    }
    let libraries = libraries(payload)?;
    libraries.iter().try_for_each(|library| send([b"FUNCTION", b"LOAD", b"REPLACE", library]))
}

fn libraries(payload: &[u8]) -> Result<Vec<Vec<u8>>, Failure> {
    read_libraries(payload, usize::MAX).map_err(|error| format!("functions: {error}").into())
}
