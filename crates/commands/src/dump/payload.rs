//! The framing of `DUMP` payloads, and their encoding of lengths and strings.
//!
//! ```text
//! | type | value .. | version (2) | CRC-64 of the preceding bytes (8) |
//! ```
//!
//! The first byte of a length selects its size: 6, 14, 32 or 64 bits. For a string, that byte may
//! instead mark an integer or compressed data ([`lzf`](super::lzf)). As in Redis, a string that is
//! the canonical decimal form of a 32-bit integer is written as an integer, and a string longer
//! than 20 bytes is compressed if that saves more than a few bytes.

use super::crc64::crc64;
use super::lzf::Compressor;
use quorate_store::number::parse_int;

/// The RDB version of written payloads, which is that of Redis 7.0.
pub(super) const VERSION: u16 = 10;
/// The RDB version of Redis 7.2, which introduced the active time of consumers. Only streams that
/// need it are written with it.
pub(super) const VERSION_WITH_ACTIVE_TIME: u16 = 11;
/// The RDB version of Redis 7.4, which introduced hash field expiry. Only hashes with expiring
/// fields are written with it.
pub(super) const VERSION_WITH_EXPIRY: u16 = 12;
/// The RDB version of Redis 8.8, which introduced released stream entries. Only streams that
/// need its format are written with it.
pub(super) const VERSION_WITH_RELEASED: u16 = 14;
/// The size in bytes of the version and the checksum.
pub(super) const FOOTER_BYTES: usize = 10;

pub(super) const LENGTH_14: u8 = 0x40;
pub(super) const LENGTH_32: u8 = 0x80;
pub(super) const LENGTH_64: u8 = 0x81;
pub(super) const INTEGER_8: u8 = 0xc0;
pub(super) const INTEGER_16: u8 = 0xc1;
pub(super) const INTEGER_32: u8 = 0xc2;
pub(super) const COMPRESSED: u8 = 0xc3;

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
