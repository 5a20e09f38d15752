//! The framing of `DUMP` payloads, and their encoding of lengths and strings.
//!
//! ```text
//! | type | value .. | version (2) | CRC-64 of the preceding bytes (8) |
//! ```
//!
//! The first byte of a length selects its size: 6, 14, 32 or 64 bits. For a string, that byte may
//! instead mark an integer or compressed data ([`lzf`](super::lzf)). As in Redis, a string that
//! parses as a 32-bit integer is written as an integer, and a string longer than 20 bytes is
//! compressed if that saves space.

use super::crc64::crc64;
use super::lzf::{Compressor, decompress};
use super::{BAD_FOOTER, RESTORED_BYTES_MAX};
use quorate_store::number::parse_int;
use std::borrow::Cow;

/// The RDB version of written payloads, which is that of Redis 7.0.
pub(super) const VERSION: u16 = 10;
/// The RDB version of Redis 7.2, which introduced the active time of consumers. Only streams that
/// need it are written with it.
pub(super) const VERSION_WITH_ACTIVE_TIME: u16 = 11;
/// The RDB version of Redis 7.4, which introduced hash field expiry. Only hashes with expiring
/// fields are written with it.
pub(super) const VERSION_WITH_EXPIRY: u16 = 12;
/// The newest RDB version that can be read.
const VERSION_MAX: u16 = VERSION_WITH_EXPIRY;
/// The size in bytes of the version and the checksum.
pub(super) const FOOTER_BYTES: usize = 10;

const LENGTH_14: u8 = 0x40;
const LENGTH_32: u8 = 0x80;
const LENGTH_64: u8 = 0x81;
const INTEGER_8: u8 = 0xc0;
const INTEGER_16: u8 = 0xc1;
const INTEGER_32: u8 = 0xc2;
const COMPRESSED: u8 = 0xc3;

/// The maximum length in bytes of a string that is considered for integer encoding.
const INTEGER_TEXT_MAX: usize = 11;
/// Strings up to this length are never compressed.
const PLAIN_MAX: usize = 20;

/// A builder for a payload, or for a part of an RDB file.
#[derive(Debug, Default)]
pub(super) struct PayloadWriter {
    bytes: Vec<u8>,
    compressor: Compressor,
}

impl PayloadWriter {
    /// Starts a payload of type `code`, reserving space for a value of `capacity` bytes.
    pub(super) fn new(code: u8, capacity: usize) -> PayloadWriter {
        let mut bytes = Vec::with_capacity(capacity + FOOTER_BYTES + 6);
        bytes.push(code);
        PayloadWriter { bytes, compressor: Compressor::default() }
    }

    /// Returns the bytes written so far.
    pub(super) fn bytes_mut(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }

    /// Appends a type code, then whatever `write` appends. `write` returns the code.
    pub(super) fn typed(&mut self, write: impl FnOnce(&mut PayloadWriter) -> u8) -> u8 {
        let at = self.bytes.len();
        self.bytes.push(0);
        let code = write(self);
        self.bytes[at] = code;
        code
    }

    /// Appends bytes without encoding them.
    pub(super) fn raw(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    pub(super) fn length(&mut self, length: u64) {
        match length {
            0..0x40 => self.bytes.push(length as u8),
            0x40..0x4000 => self.raw(&[LENGTH_14 | (length >> 8) as u8, length as u8]),
            _ => match u32::try_from(length) {
                Ok(length) => {
                    self.bytes.push(LENGTH_32);
                    self.raw(&length.to_be_bytes());
                }
                Err(_) => {
                    self.bytes.push(LENGTH_64);
                    self.raw(&length.to_be_bytes());
                }
            },
        }
    }

    /// Appends a string in the encoding that Redis would choose: integer, compressed or plain.
    pub(super) fn string(&mut self, string: &[u8]) {
        let integer = if string.len() <= INTEGER_TEXT_MAX { parse_int(string) } else { None };
        if let Some(integer) = integer.and_then(|integer| i32::try_from(integer).ok()) {
            let (code, width) = match integer {
                -0x80..=0x7f => (INTEGER_8, 1),
                -0x8000..=0x7fff => (INTEGER_16, 2),
                _ => (INTEGER_32, 4),
            };
            self.bytes.push(code);
            return self.raw(&integer.to_le_bytes()[..width]);
        }
        if string.len() > PLAIN_MAX {
            let mut packed = Vec::new();
            if self.compressor.compress(string, &mut packed) {
                self.bytes.push(COMPRESSED);
                self.length(packed.len() as u64);
                self.length(string.len() as u64);
                return self.raw(&packed);
            }
        }
        self.length(string.len() as u64);
        self.raw(string);
    }

    /// Appends the footer and returns the payload.
    pub(super) fn finish(self) -> Vec<u8> {
        self.finish_as(VERSION)
    }

    pub(super) fn finish_as(self, version: u16) -> Vec<u8> {
        sealed(self.bytes, version)
    }
}

/// Appends the footer, which consists of `version` and the checksum, to a payload body.
pub fn sealed(mut bytes: Vec<u8>, version: u16) -> Vec<u8> {
    bytes.extend_from_slice(&version.to_le_bytes());
    let crc = crc64(&bytes);
    bytes.extend_from_slice(&crc.to_le_bytes());
    bytes
}

/// A cursor over the unread part of a payload.
#[derive(Debug)]
pub(super) struct PayloadReader<'a> {
    rest: &'a [u8],
    /// The number of bytes that compressed strings may still expand to. Reading fails beyond it, so
    /// that a small payload cannot exhaust memory.
    budget: usize,
}

impl<'a> PayloadReader<'a> {
    /// Validates a payload's footer and returns a reader for its body.
    pub(super) fn open(payload: &'a [u8]) -> Result<PayloadReader<'a>, &'static str> {
        let (summed, crc) = payload.split_last_chunk::<8>().ok_or(BAD_FOOTER)?;
        let (rest, version) = summed.split_last_chunk::<2>().ok_or(BAD_FOOTER)?;
        let is_valid = u16::from_le_bytes(*version) <= VERSION_MAX
            && u64::from_le_bytes(*crc) == crc64(summed);
        if is_valid { Ok(PayloadReader::new(rest)) } else { Err(BAD_FOOTER) }
    }

    /// Creates a reader over `rest` without validating a footer.
    pub(super) fn new(rest: &'a [u8]) -> PayloadReader<'a> {
        PayloadReader { rest, budget: RESTORED_BYTES_MAX }
    }

    /// Returns the unread bytes.
    pub(super) fn rest(&self) -> &'a [u8] {
        self.rest
    }

    pub(super) fn byte(&mut self) -> Option<u8> {
        let (byte, rest) = self.rest.split_first()?;
        self.rest = rest;
        Some(*byte)
    }

    pub(super) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (bytes, rest) = self.rest.split_first_chunk()?;
        self.rest = rest;
        Some(*bytes)
    }

    pub(super) fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (bytes, rest) = self.rest.split_at_checked(length)?;
        self.rest = rest;
        Some(bytes)
    }

    pub(super) fn length(&mut self) -> Option<u64> {
        let first = self.byte()?;
        self.length_after(first)
    }

    /// Reads an element count, where each element takes at least `least` bytes. Returns `None` if
    /// the rest of the payload is too short for that count, which rejects a forged count early.
    pub(super) fn count(&mut self, least: usize) -> Option<usize> {
        let count = usize::try_from(self.length()?).ok()?;
        (count.checked_mul(least)? <= self.rest.len()).then_some(count)
    }

    fn length_after(&mut self, first: u8) -> Option<u64> {
        match first {
            0..LENGTH_14 => Some(first.into()),
            LENGTH_14..LENGTH_32 => {
                Some(u64::from(first & !LENGTH_14) << 8 | u64::from(self.byte()?))
            }
            LENGTH_32 => Some(u32::from_be_bytes(self.array()?).into()),
            LENGTH_64 => Some(u64::from_be_bytes(self.array()?)),
            _ => None,
        }
    }

    /// Reads the next string. The result borrows from the payload unless the string is
    /// integer-encoded or compressed.
    pub(super) fn string(&mut self) -> Option<Cow<'a, [u8]>> {
        match self.rest.first()? {
            INTEGER_8..=COMPRESSED => {
                let mut string = Vec::new();
                self.append_string(&mut string)?;
                Some(Cow::Owned(string))
            }
            _ => {
                let length = usize::try_from(self.length()?).ok()?;
                self.take(length).map(Cow::Borrowed)
            }
        }
    }

    /// Decodes the next string and appends it to `out`.
    pub(super) fn append_string(&mut self, out: &mut Vec<u8>) -> Option<()> {
        let first = self.byte()?;
        let integer = match first {
            INTEGER_8 => i8::from_le_bytes(self.array()?).into(),
            INTEGER_16 => i16::from_le_bytes(self.array()?).into(),
            INTEGER_32 => i32::from_le_bytes(self.array()?),
            COMPRESSED => {
                let (packed, length) = (self.length()?, self.length()?);
                let packed = self.take(usize::try_from(packed).ok()?)?;
                let length = usize::try_from(length).ok()?;
                self.budget = self.budget.checked_sub(length)?;
                return decompress(packed, length, out);
            }
            _ => {
                let length = usize::try_from(self.length_after(first)?).ok()?;
                out.extend_from_slice(self.take(length)?);
                return Some(());
            }
        };
        out.extend_from_slice(itoa::Buffer::new().format(integer).as_bytes());
        Some(())
    }

    /// Skips the next string and returns its decompressed length. For an integer, returns the
    /// encoded width.
    pub(super) fn skip_string(&mut self) -> Option<usize> {
        let width = match self.byte()? {
            INTEGER_8 => 1,
            INTEGER_16 => 2,
            INTEGER_32 => 4,
            COMPRESSED => {
                let (packed, length) = (self.length()?, self.length()?);
                self.take(usize::try_from(packed).ok()?)?;
                return usize::try_from(length).ok();
            }
            first => usize::try_from(self.length_after(first)?).ok()?,
        };
        self.take(width).map(<[u8]>::len)
    }
}
