//! Values that are decoded in parts of bounded size, and the native payloads that carry each part
//! to a node.

use super::build::{build, build_large};
use super::dumped::{DecodeLimits, Dumped, ValueDecoder};
use super::input::PayloadReader;
use super::native::{PIECE, STREAM_PART, payload, pieces, positioned_payload};
use super::rdb_error::{RdbError, RdbProblem};
use super::{code, module};
use quorate_store::tables::{KeyHasher, Tables};
use quorate_store::value::Large;
use quorate_store::value::{ValueBuf, ValueType};

/// The size limit in bytes of a value that [`decode`] returns.
const DECODED_BYTES_MAX: usize = u32::MAX as usize;

/// A value, or a run of its bytes or elements.
#[derive(Debug)]
pub struct ValuePart(Dumped);

/// The end of a value, after its leading parts have gone to a sink.
#[derive(Debug)]
pub enum ValueEnd {
    /// The last part, which is the whole value if no part preceded it.
    Last(ValuePart),
    /// A collection without elements. Old versions of Redis wrote them, and new ones ignore them.
    Empty,
    /// A value that Quorate cannot store, with a description such as "a value of type array". The
    /// parts that preceded it must be discarded.
    Unsupported(String),
}

impl ValuePart {
    /// Returns the type of the value.
    pub fn value_type(&self) -> ValueType {
        match &self.0 {
            Dumped::Module(value) => value.borrow().encoding().value_type(),
            Dumped::String(_) => ValueType::String,
            Dumped::List(_) => ValueType::List,
            Dumped::Set(_) => ValueType::Set,
            Dumped::Hash(_) | Dumped::ExpiringHash(..) => ValueType::Hash,
            Dumped::SortedSet(..) => ValueType::SortedSet,
            Dumped::Stream(_) => ValueType::Stream,
        }
    }

    /// Returns the part's share of the length that `STRLEN`, `LLEN` and similar commands report.
    pub fn length(&self) -> u64 {
        self.0.len() as u64
    }

    /// Returns whether the part belongs to a hash whose fields may expire.
    pub fn has_field_expiry(&self) -> bool {
        matches!(self.0, Dumped::ExpiringHash(..))
    }

    /// Returns the bytes, if the value is a string.
    pub fn string(&self) -> Option<&[u8]> {
        match &self.0 {
            Dumped::String(string) => Some(string),
            _ => None,
        }
    }

    /// Builds the part as a value of its own, with the encoding thresholds of `tables`. Returns
    /// `None` if it repeats a member or a name.
    pub fn into_value(self, tables: &Tables) -> Option<ValueBuf> {
        build(self.0, tables)
    }

    /// Returns the `RESTORE-NATIVE` payload that creates the part as a value of its own. Returns
    /// `None` if it repeats a member or a name.
    pub fn into_payload(self, tables: &Tables) -> Option<Vec<u8>> {
        self.into_value(tables).map(|value| payload(value.borrow()))
    }

    /// Returns the `RESTORE-NATIVE` payloads that create the value in order, if it belongs to a module type and
    /// has more than `bytes` bytes. Such a value is decoded whole, however large it is.
    pub fn module_pieces(&self, bytes: usize) -> Option<impl Iterator<Item = Vec<u8>>> {
        match &self.0 {
            Dumped::Module(ValueBuf::Large(large)) if large.bytes() > bytes => {
                Some(pieces(large, bytes / 2))
            }
            _ => None,
        }
    }

    /// Returns the `RESTORE-NATIVE` payload that adds the part to a collection. `position` is the
    /// total length of the preceding parts. Restoring the payload again has no effect, even after
    /// later parts. Returns `None` for a string, or if the part repeats a member or a name.
    pub fn into_piece(self, position: u64) -> Option<Vec<u8>> {
        let large = build_large(self.0)?;
        let code = if matches!(large, Large::Stream(_)) { STREAM_PART } else { PIECE };
        Some(positioned_payload(code, large.encoding(), position, large.bytes(), |bytes| {
            let mut next = Some(0);
            while let Some(at) = next {
                next = large.piece(at, usize::MAX, bytes);
            }
        }))
    }
}

/// Decodes a `DUMP` payload of any size in parts of about `part_bytes` bytes. Every part except the
/// last goes to `sink`.
///
/// # Errors
/// Fails if the payload is corrupt, or of an unknown version or type.
pub fn decode_parts(
    payload: &[u8],
    part_bytes: usize,
    sink: &mut dyn FnMut(ValuePart),
) -> Result<ValueEnd, RdbError> {
    decode_within(payload, DecodeLimits::parts(part_bytes), sink)
}

/// Decodes a `DUMP` payload, without the size limit of `RESTORE`. Expired fields are retained.
///
/// # Errors
/// Fails if the payload is corrupt, or if Quorate cannot store its value.
pub fn decode(payload: &[u8]) -> Result<ValueBuf, RdbError> {
    let problem = match decode_within(payload, DecodeLimits::whole(DECODED_BYTES_MAX), &mut drop)? {
        ValueEnd::Last(part) => match part.into_value(&Tables::new(KeyHasher::unseeded())) {
            Some(value) => return Ok(value),
            None => RdbProblem::Corrupt,
        },
        ValueEnd::Empty => RdbProblem::Corrupt,
        ValueEnd::Unsupported(description) => RdbProblem::Unsupported(description),
    };
    Err(RdbError { offset: 0, problem })
}

fn decode_within(
    payload: &[u8],
    limits: DecodeLimits,
    sink: &mut dyn FnMut(ValuePart),
) -> Result<ValueEnd, RdbError> {
    let offset = payload.len().saturating_sub(10) as u64;
    let mut input = PayloadReader::open(payload)
        .map_err(|_| RdbError { offset, problem: RdbProblem::Footer })?;
    input.budget = usize::MAX;
    let code = input.byte().ok_or_else(|| RdbError::of(&mut input))?;
    let end = read_parts(code, &mut input, limits, &mut |part, _| sink(part))?;
    if input.rest().is_empty() { Ok(end) } else { Err(RdbError::of(&mut input)) }
}

/// Decodes a value of type `code`. Every part except the last goes to `sink`, with the offset.
pub(super) fn read_parts(
    code: u8,
    input: &mut PayloadReader<'_>,
    limits: DecodeLimits,
    sink: &mut dyn FnMut(ValuePart, u64),
) -> Result<ValueEnd, RdbError> {
    if !code::is_known(code, input.is_valkey()) {
        let offset = input.offset();
        let module =
            (code == code::MODULE_PRE_GA).then(|| module::read_type(input).map(|(name, _)| name));
        let problem = module.flatten().map_or(RdbProblem::Type(code), RdbProblem::OldModule);
        return Err(RdbError { offset, problem });
    }
    let mut sink = |part, offset| sink(ValuePart(part), offset);
    let mut decoder = ValueDecoder::new(input, limits, &mut sink);
    let Some(last) = decoder.read(code) else { return Err(RdbError::of(input)) };
    Ok(match decoder.unsupported {
        Some(description) => ValueEnd::Unsupported(description),
        None if last.is_empty_collection() => ValueEnd::Empty,
        None => ValueEnd::Last(ValuePart(last)),
    })
}
