//! The native payload formats, which preserve encodings and have no size limit.

use super::payload::PayloadWriter;
use quorate_store::value::Large;
use quorate_store::value::{Encoding, Value};

/// The native payload type for a whole value, followed by the encoding number and the content.
/// Redis does not have this type.
pub(super) const ENCODED: u8 = 0xf0;

/// The native payload type for one piece of a large collection. It is followed by the encoding
/// number, the collection's progress before this piece (8 bytes), and the piece.
pub(super) const PIECE: u8 = 0xf1;

/// The native payload type for one part of a stream from an RDB file. It has the layout of
/// [`PIECE`], with the number of entries in the earlier parts as the progress.
pub(super) const STREAM_PART: u8 = 0xf2;

/// Serialises a value in its internal encoding, as a payload for `RESTORE-NATIVE`. Redis cannot
/// read this payload.
pub(super) fn payload(value: Value<'_>) -> Vec<u8> {
    let mut payload = PayloadWriter::new(ENCODED, value.bytes() + 1);
    payload.raw(&[value.encoding().number()]);
    match value {
        Value::Encoded(_, content) => payload.raw(content),
        Value::Large(large) => large.write_whole(payload.bytes_mut()),
    }
    payload.finish()
}

/// Splits a large collection into payloads of about `bytes` bytes each. Restoring them in order
/// under one key rebuilds the collection. Restoring a piece again has no effect.
pub(super) fn pieces(large: &Large, bytes: usize) -> impl Iterator<Item = Vec<u8>> {
    let mut next = Some((0, 0));
    std::iter::from_fn(move || {
        let ((at, progress), mut piece) = (next?, Vec::new());
        let end = large.piece(at, bytes, &mut piece);
        next = end.map(|end| (end, progress + large.progress_of(at..end, &piece)));
        Some(piece_payload(large.encoding(), progress, &piece))
    })
}

pub(super) fn piece_payload(encoding: Encoding, progress: u64, piece: &[u8]) -> Vec<u8> {
    positioned_payload(PIECE, encoding, progress, piece.len(), |bytes| {
        bytes.extend_from_slice(piece)
    })
}

/// Returns a payload of type [`PIECE`] or [`STREAM_PART`], whose piece of about `capacity` bytes
/// `write` appends.
pub(super) fn positioned_payload(
    code: u8,
    encoding: Encoding,
    progress: u64,
    capacity: usize,
    write: impl FnOnce(&mut Vec<u8>),
) -> Vec<u8> {
    let mut payload = PayloadWriter::new(code, capacity + 9);
    payload.raw(&[encoding.number()]);
    payload.raw(&progress.to_le_bytes());
    write(payload.bytes_mut());
    payload.finish()
}
