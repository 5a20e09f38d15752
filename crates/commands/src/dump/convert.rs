//! Converts a `DUMP` payload for the server that `MIGRATE` sends it to.

use super::code;
use super::input::VALKEY_VERSION;
use super::part::decode;
use super::payload::PayloadWriter;
use super::rdb_error::RdbError;
use super::target::RdbTarget;
use super::write::{dump_with, write_value};
use quorate_base::ids::Millis;
use quorate_store::collection::Thresholds;
use quorate_store::value::Large;
use quorate_store::value::Value;
use std::fmt;

/// The reason why a payload cannot be converted.
#[derive(Debug)]
pub enum ConvertError {
    /// The payload is corrupt.
    Undecodable(RdbError),
    /// The target's version is unknown, and no format suits all servers.
    UnknownTarget,
}

impl fmt::Display for ConvertError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ConvertError::Undecodable(error) => error.fmt(f),
            ConvertError::UnknownTarget => f.write_str(
                "its encoding depends on the target's version, which INFO does not reveal",
            ),
        }
    }
}

/// Returns a payload of this server's `DUMP` in a format that is safe to send to `target`, which is
/// `None` if its version is unknown.
///
/// Only consumers' active times are ever omitted. A hash keeps its field expiry, so a server
/// without that feature rejects the payload.
///
/// # Errors
/// Fails if the target is unknown and the value has no format that suits all servers.
pub fn convert(payload: Vec<u8>, target: Option<RdbTarget>) -> Result<Vec<u8>, ConvertError> {
    let may_differ = match (payload.first().copied(), target) {
        (Some(code::STREAM_3), Some(target)) if !target.has_active_time() => true,
        (Some(code::STREAM_5), _) => true,
        (Some(code::HASH_EXPIRING), Some(target)) => {
            target.is_valkey() && target.has_field_expiry()
        }
        _ => false,
    };
    if !may_differ {
        return Ok(payload);
    }
    let value = decode(&payload).map_err(ConvertError::Undecodable)?;
    // At time 0 no field has expired. The target removes those that have by its own clock.
    let frame = (Thresholds::default(), Millis(0));
    let write = |out: &mut PayloadWriter, target| write_value(out, value.borrow(), frame, target);
    match (value.borrow(), target) {
        (_, None) => Err(ConvertError::UnknownTarget),
        (Value::Large(Large::Stream(_)), Some(target)) => Ok(dump_with(|out| write(out, target))),
        (_, Some(target)) => {
            let mut hash = PayloadWriter::default();
            hash.typed(|out| write(out, target));
            Ok(hash.finish_as(VALKEY_VERSION))
        }
    }
}
