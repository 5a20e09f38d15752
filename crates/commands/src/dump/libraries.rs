//! The `FUNCTION DUMP` payload of Redis 7.0: an opcode and the source text of each library.

use super::input::{BAD_DATA, PayloadReader};
use super::opcode::LIBRARY;
use super::payload::{PayloadWriter, VERSION, sealed};
use crate::error::CommandResult;

/// The minimum size in bytes that a library counts towards the size limit. A valid library has at
/// least a name and one function.
const LIBRARY_BYTES_MIN: usize = 32;

/// Encodes library sources as a payload.
pub fn write_libraries<'a>(mut texts: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let Some(first) = texts.next() else { return sealed(Vec::new(), VERSION) };
    let mut payload = PayloadWriter::new(LIBRARY, first.len());
    payload.string(first);
    for text in texts {
        payload.raw(&[LIBRARY]);
        payload.string(text);
    }
    payload.finish()
}

/// Decodes the library sources in a payload.
///
/// # Errors
///
/// Returns the error message for the client if the payload is corrupt, or if the sources exceed
/// `bytes_max` bytes in total.
pub fn read_libraries(payload: &[u8], mut bytes_max: usize) -> CommandResult<Vec<Vec<u8>>> {
    let (mut payload, mut texts) = (PayloadReader::open(payload)?, Vec::new());
    while let Some(code) = payload.byte() {
        if code != LIBRARY {
            return Err("ERR given type is not a function".into());
        }
        let text = payload.string(usize::MAX).ok_or(BAD_DATA)?;
        let bytes = text.len().max(LIBRARY_BYTES_MIN);
        bytes_max = bytes_max.checked_sub(bytes).ok_or("ERR the libraries are too large")?;
        texts.push(text);
    }
    Ok(texts)
}
