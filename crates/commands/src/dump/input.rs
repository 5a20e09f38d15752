//! Reads the lengths and strings of a `DUMP` payload or an RDB file, as
//! [`payload`](mod@super::payload) describes them.
//!
//! No length alone causes an allocation. A buffer grows in steps as its bytes arrive, so a corrupt
//! length in a short input cannot exhaust memory.

use super::crc64::{self, crc64};
use super::lzf::{BACK_MAX, decompress};
use super::payload::{
    COMPRESSED, INTEGER_8, INTEGER_16, INTEGER_32, LENGTH_14, LENGTH_32, LENGTH_64,
};
use crate::error::{CommandError, CommandResult};
use std::borrow::Cow;
use std::io::{self, BufRead};

/// The maximum decompressed size of a restored value in bytes, equal to the size limit of an
/// argument. A payload of a few megabytes can expand to many times its size, and every replica
/// builds the value in one uninterrupted step.
pub(super) const RESTORED_BYTES_MAX: usize = 64 << 20;

/// The errors for an invalid payload.
pub(super) const BAD_FOOTER: CommandError =
    CommandError::new(&"ERR DUMP payload version or checksum are wrong");

pub(super) const BAD_DATA: CommandError = CommandError::new(&"ERR Bad data format");

/// The newest RDB version of Redis that can be read, which is that of Redis 8.8.
pub(super) const REDIS_VERSION_MAX: u16 = 14;
/// The RDB version of Valkey 9. Earlier releases of Valkey write version 11.
pub(super) const VALKEY_VERSION: u16 = 80;

/// The maximum number of bytes taken from a source at once.
const BUFFER_BYTES: usize = 64 << 10;
/// The number of compressed bytes that are expanded in one step. They yield at most 352 KiB.
const COMPRESSED_STEP_BYTES: usize = 4 << 10;

/// The number of bytes of a string after which space is reserved for up to 64 MiB more.
const TRUSTED_BYTES: usize = 1 << 20;

/// The header of a string, which precedes its body.
#[derive(Clone, Copy, Debug)]
pub(super) enum StringHead {
    /// An integer, which has no body.
    Integer(i32),
    Plain {
        length: usize,
    },
    Compressed {
        packed: usize,
        length: usize,
    },
}

impl StringHead {
    /// Returns the length of the decoded string in bytes.
    pub(super) fn len(self) -> usize {
        match self {
            StringHead::Integer(integer) => itoa::Buffer::new().format(integer).len(),
            StringHead::Plain { length } | StringHead::Compressed { length, .. } => length,
        }
    }
}

/// A cursor over a payload in memory, or over a source that is read incrementally. Its methods
/// return `None` if the input is malformed, has ended or cannot be read.
pub(super) struct PayloadReader<'a> {
    /// The whole payload, or a copy of the source's buffer.
    buffer: Cow<'a, [u8]>,
    /// The number of bytes of `buffer` that have been read.
    at: usize,
    source: Option<&'a mut dyn BufRead>,
    /// The number of bytes before `buffer`, and their checksum.
    before: u64,
    crc: u64,
    /// The compressed bytes that have been read but not expanded.
    packed: Vec<u8>,
    /// The RDB version of the input.
    pub version: u16,
    /// The number of bytes that compressed strings may still expand to. Reading fails beyond it, so
    /// that a small payload cannot exhaust memory.
    pub budget: usize,
    /// The reason that no more bytes are available. `UnexpectedEof` is the end of the input.
    pub failure: Option<io::Error>,
}

impl<'a> PayloadReader<'a> {
    /// Validates a payload's footer and returns a reader for its body.
    pub(super) fn open(payload: &'a [u8]) -> CommandResult<PayloadReader<'a>> {
        let (summed, crc) = payload.split_last_chunk::<8>().ok_or(BAD_FOOTER)?;
        let reader = PayloadReader::unchecked(payload).ok_or(BAD_FOOTER)?;
        let is_known = matches!(reader.version, 0..=REDIS_VERSION_MAX | VALKEY_VERSION);
        (is_known && u64::from_le_bytes(*crc) == crc64(summed)).then_some(reader).ok_or(BAD_FOOTER)
    }

    /// Returns a reader for a payload's body, without validating the footer.
    pub(super) fn unchecked(payload: &'a [u8]) -> Option<PayloadReader<'a>> {
        let (summed, _) = payload.split_last_chunk::<8>()?;
        let (body, version) = summed.split_last_chunk()?;
        Some(PayloadReader { version: u16::from_le_bytes(*version), ..PayloadReader::new(body) })
    }

    /// Creates a reader over `body`, which has no footer.
    pub(super) fn new(body: &'a [u8]) -> PayloadReader<'a> {
        PayloadReader {
            buffer: Cow::Borrowed(body),
            at: 0,
            source: None,
            before: 0,
            crc: 0,
            packed: Vec::new(),
            version: 0,
            budget: RESTORED_BYTES_MAX,
            failure: None,
        }
    }

    /// Creates a reader over `source`. Call [`PayloadReader::release`] after the last read.
    pub(super) fn streaming(source: &'a mut dyn BufRead) -> PayloadReader<'a> {
        PayloadReader { source: Some(source), budget: usize::MAX, ..PayloadReader::new(&[]) }
    }

    /// Leaves the source positioned at the first unread byte.
    pub(super) fn release(&mut self) {
        if let Some(source) = self.source.take() {
            source.consume(self.at);
        }
    }

    /// Returns whether the type codes are Valkey's, which differ from Redis's from 22 onwards.
    pub(super) fn is_valkey(&self) -> bool {
        self.version == VALKEY_VERSION
    }

    /// Returns the number of bytes read.
    pub(super) fn offset(&self) -> u64 {
        self.before + self.at as u64
    }

    /// Returns the checksum of the bytes read.
    pub(super) fn checksum(&self) -> u64 {
        crc64::extend(self.crc, &self.buffer[..self.at])
    }

    /// Returns the unread bytes of a payload in memory.
    pub(super) fn rest(&self) -> &[u8] {
        &self.buffer[self.at..]
    }

    #[inline]
    pub(super) fn byte(&mut self) -> Option<u8> {
        self.take_some(1).map(|bytes| bytes[0])
    }

    pub(super) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (mut array, mut filled) = ([0; N], 0);
        while filled < N {
            let bytes = self.take_some(N - filled)?;
            array[filled..filled + bytes.len()].copy_from_slice(bytes);
            filled += bytes.len();
        }
        Some(array)
    }

    /// Appends the next `length` bytes to `out`.
    pub(super) fn append_raw(&mut self, mut length: usize, out: &mut Vec<u8>) -> Option<()> {
        while length > 0 {
            let bytes = self.take_some(length)?;
            out.extend_from_slice(bytes);
            length -= bytes.len();
        }
        Some(())
    }

    pub(super) fn skip(&mut self, mut length: usize) -> Option<()> {
        while length > 0 {
            length -= self.take_some(length)?.len();
        }
        Some(())
    }

    pub(super) fn length(&mut self) -> Option<u64> {
        let first = self.byte()?;
        self.length_after(first)
    }

    /// Skips `count` lengths.
    pub(super) fn skip_lengths(&mut self, count: usize) -> Option<()> {
        (0..count).try_for_each(|_| self.length().map(drop))
    }

    /// Reads the header of the next string. The caller must then read or skip its body.
    pub(super) fn string_head(&mut self) -> Option<StringHead> {
        Some(match self.byte()? {
            INTEGER_8 => StringHead::Integer(i8::from_le_bytes(self.array()?).into()),
            INTEGER_16 => StringHead::Integer(i16::from_le_bytes(self.array()?).into()),
            INTEGER_32 => StringHead::Integer(i32::from_le_bytes(self.array()?)),
            COMPRESSED => StringHead::Compressed {
                packed: self.length()?.try_into().ok()?,
                length: self.length()?.try_into().ok()?,
            },
            first => StringHead::Plain { length: self.length_after(first)?.try_into().ok()? },
        })
    }

    /// Decodes the body of a string and appends it to `out`.
    pub(super) fn append_body(&mut self, head: StringHead, out: &mut Vec<u8>) -> Option<()> {
        let start = out.len();
        self.read_body(head, out, &mut |out, _| {
            // Repeated doubling would use twice the memory of a long string.
            let read = out.len() - start;
            if read >= TRUSTED_BYTES {
                out.reserve((head.len() - read).min(RESTORED_BYTES_MAX));
            }
        })
    }

    /// Decodes the body of a string. Passes its leading chunks of `chunk_bytes` bytes to `emit`
    /// with the current offset, and returns the last chunk, which is empty only if the string is.
    pub(super) fn split_body(
        &mut self,
        head: StringHead,
        chunk_bytes: usize,
        emit: &mut dyn FnMut(Vec<u8>, u64),
    ) -> Option<Vec<u8>> {
        let mut drain = |out: &mut Vec<u8>, retained: usize, offset: u64| {
            while out.len().saturating_sub(retained) > chunk_bytes {
                let rest = out.split_off(chunk_bytes);
                emit(std::mem::replace(out, rest), offset);
            }
        };
        let mut out = Vec::new();
        // Compressed data refers to the bytes that precede it.
        self.read_body(head, &mut out, &mut |out, offset| drain(out, BACK_MAX, offset))?;
        drain(&mut out, 0, self.offset());
        Some(out)
    }

    pub(super) fn skip_body(&mut self, head: StringHead) -> Option<()> {
        match head {
            StringHead::Integer(_) => Some(()),
            StringHead::Plain { length } => self.skip(length),
            StringHead::Compressed { packed, .. } => self.skip(packed),
        }
    }

    /// Reads the next string, which must have at most `bytes_max` bytes.
    pub(super) fn string(&mut self, bytes_max: usize) -> Option<Vec<u8>> {
        let head = self.string_head().filter(|head| head.len() <= bytes_max)?;
        let mut string = Vec::new();
        self.append_body(head, &mut string)?;
        Some(string)
    }

    /// Skips the next string and returns its decoded length.
    pub(super) fn skip_string(&mut self) -> Option<usize> {
        let head = self.string_head()?;
        self.skip_body(head)?;
        Some(head.len())
    }

    /// Appends the body of a string to `out` in steps, and calls `stepped` after each. If `out` was
    /// empty, `stepped` may remove all but its last [`BACK_MAX`] bytes.
    fn read_body(
        &mut self,
        head: StringHead,
        out: &mut Vec<u8>,
        stepped: &mut dyn FnMut(&mut Vec<u8>, u64),
    ) -> Option<()> {
        match head {
            StringHead::Integer(integer) => {
                out.extend_from_slice(itoa::Buffer::new().format(integer).as_bytes());
            }
            StringHead::Plain { mut length } => {
                while length > 0 {
                    let step = length.min(BUFFER_BYTES);
                    self.append_raw(step, out)?;
                    length -= step;
                    stepped(out, self.offset());
                }
            }
            StringHead::Compressed { mut packed, mut length } => {
                self.budget = self.budget.checked_sub(length)?;
                let (start, mut pending) = (out.len(), std::mem::take(&mut self.packed));
                while packed > 0 {
                    let (step, before) = (packed.min(COMPRESSED_STEP_BYTES), out.len());
                    self.append_raw(step, &mut pending)?;
                    packed -= step;
                    let used = decompress(&pending, start, out)?;
                    pending.drain(..used);
                    length = length.checked_sub(out.len() - before)?;
                    stepped(out, self.offset());
                }
                (length == 0 && pending.is_empty()).then_some(())?;
                self.packed = pending;
            }
        }
        Some(())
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

    /// Reads between 1 and `most` bytes.
    #[inline]
    fn take_some(&mut self, most: usize) -> Option<&[u8]> {
        if self.at == self.buffer.len() {
            self.failure = self.refill().err();
            self.failure.is_none().then_some(())?;
        }
        let start = self.at;
        self.at += most.min(self.buffer.len() - start);
        Some(&self.buffer[start..self.at])
    }

    /// Replaces the exhausted buffer with at least one new byte.
    #[cold]
    fn refill(&mut self) -> io::Result<()> {
        let source = self.source.as_mut().ok_or(io::ErrorKind::UnexpectedEof)?;
        let buffer = self.buffer.to_mut();
        source.consume(buffer.len());
        self.before += buffer.len() as u64;
        self.crc = crc64::extend(self.crc, buffer);
        self.at = 0;
        buffer.clear();
        while buffer.is_empty() {
            match source.fill_buf() {
                Ok([]) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(bytes) => buffer.extend_from_slice(&bytes[..bytes.len().min(BUFFER_BYTES)]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
