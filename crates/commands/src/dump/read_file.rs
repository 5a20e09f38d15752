//! A streaming reader of RDB files, from Redis's version 1 to 14 and Valkey's version 80.
//!
//! ```text
//! | REDIS0014 or VALKEY080 | record | .. | ff | CRC-64 of the preceding bytes (8) |
//!
//! record  | opcode | operands |
//!         | type | key | value |
//! ```
//!
//! A value has the same format as in a `DUMP` payload. Opcodes select a database, set the expiry
//! time of the next key, or carry data that belongs to no key. Versions before 5 have no checksum.

use super::dumped::DecodeLimits;
use super::input::{PayloadReader, REDIS_VERSION_MAX, VALKEY_VERSION};
use super::module;
use super::opcode;
use super::part::{ValueEnd, ValuePart, read_parts};
use super::rdb_error::{RdbError, RdbProblem};
use quorate_base::ids::Millis;
use quorate_base::slots::{SLOTS, slot_of};
use std::io::BufRead;

/// The first version whose files end with a checksum.
const VERSION_WITH_CHECKSUM: u16 = 5;

/// The maximum size in bytes of a key, a library or an auxiliary field.
const TEXT_BYTES_MAX: usize = 16 << 20;

/// A record of an RDB file.
#[derive(Debug, PartialEq, Eq)]
pub enum RdbRecord {
    /// A key. Call [`RdbReader::value`] to read its value.
    Key(RdbKey),
    /// The name and value of an auxiliary field, such as `redis-ver`.
    Aux(Vec<u8>, Vec<u8>),
    /// The source of a function library.
    Library(Vec<u8>),
    /// A description of a function that Quorate cannot load, or of a key too long to read.
    Unsupported(String),
    /// A description of data that the reader has skipped, and that is not part of any value.
    Note(String),
    /// The end of the file. The source is positioned after the checksum.
    End {
        /// Whether the file has a checksum, which the reader has then verified.
        has_checksum: bool,
    },
}

/// A key of an RDB file, without its value.
#[derive(Debug, PartialEq, Eq)]
pub struct RdbKey {
    /// The number of the database.
    pub db: u64,
    /// The key's name.
    pub name: Vec<u8>,
    /// The expiry time, which may have passed.
    pub expires: Option<Millis>,
    /// Whether a module had attached metadata to the key. The reader skips the metadata.
    pub has_metadata: bool,
}

/// A reader of the records of an RDB file. It must not be used after an error or the last record.
pub struct RdbReader<'a> {
    input: PayloadReader<'a>,
    db: u64,
    /// The type of the value that follows, if it has not been read.
    unread: Option<u8>,
    /// Whether the server was importing each slot. It is empty if no slot was being imported.
    importing: Vec<bool>,
    /// Whether the last key belongs to such a slot.
    is_importing: bool,
}

impl<'a> RdbReader<'a> {
    /// Reads the header of a file.
    ///
    /// # Errors
    /// Fails if the source does not start with the header of a known version.
    pub fn open(source: &'a mut dyn BufRead) -> Result<RdbReader<'a>, RdbError> {
        let mut input = PayloadReader::streaming(source);
        let header: [u8; 9] = input.array().ok_or_else(|| RdbError::of(&mut input))?;
        input.version = parse_version(header).map_err(|problem| RdbError { offset: 0, problem })?;
        Ok(RdbReader { input, db: 0, unread: None, importing: Vec::new(), is_importing: false })
    }

    /// Returns the number of bytes read.
    pub fn offset(&self) -> u64 {
        self.input.offset()
    }

    /// Reads the next record. Skips the value of the previous key unless it has been read.
    ///
    /// # Errors
    /// Fails if the file is truncated or corrupt, or cannot be read.
    pub fn record(&mut self) -> Result<RdbRecord, RdbError> {
        /// The size in bytes of the parts of a skipped value.
        const SKIPPED_BYTES: usize = 64 << 10;
        if self.unread.is_some() {
            self.value(SKIPPED_BYTES, &mut |_, _| ())?;
        }
        self.read_record().unwrap_or_else(|| Err(RdbError::of(&mut self.input)))
    }

    /// Decodes the value of the key that [`RdbReader::record`] has just returned, in parts of about
    /// `part_bytes` bytes. Every part except the last goes to `sink`, with the number of bytes
    /// read so far.
    ///
    /// # Errors
    /// Fails if the value is truncated, corrupt or of an unknown type, or cannot be read.
    pub fn value(
        &mut self,
        part_bytes: usize,
        sink: &mut dyn FnMut(ValuePart, u64),
    ) -> Result<ValueEnd, RdbError> {
        let Some(code) = self.unread.take() else { return Ok(ValueEnd::Empty) };
        let limits = DecodeLimits::parts(part_bytes);
        if !self.is_importing {
            return read_parts(code, &mut self.input, limits, sink);
        }
        // Another shard owns the slot, and its file has the current value.
        read_parts(code, &mut self.input, limits, &mut |_, _| ())?;
        Ok(ValueEnd::Unsupported("a copy from an unfinished slot migration".into()))
    }

    /// Reads the next record. Returns `None` if it is malformed or the input has failed.
    fn read_record(&mut self) -> Option<Result<RdbRecord, RdbError>> {
        let (mut expires, mut has_metadata) = (None, false);
        let record = loop {
            let input = &mut self.input;
            let offset = input.offset();
            match input.byte()? {
                opcode::SELECT => self.db = input.length()?,
                opcode::EXPIRY_MILLISECONDS => expires = Some(i64::from_le_bytes(input.array()?)),
                opcode::EXPIRY_SECONDS => {
                    expires = Some(i64::from(i32::from_le_bytes(input.array()?)) * 1000)
                }
                opcode::IDLE_TIME => input.skip_lengths(1)?,
                opcode::FREQUENCY => input.skip(1)?,
                opcode::DATABASE_SIZES => input.skip_lengths(2)?,
                opcode::SLOT_SIZES => input.skip_lengths(3)?,
                opcode::SLOT_IMPORT if input.is_valkey() => self.read_slot_import()?,
                opcode::KEY_METADATA => {
                    for _ in 0..input.length()? {
                        input.skip(4)?;
                        module::skip_fields(input)?;
                    }
                    has_metadata = true;
                }
                opcode::AUX => {
                    break RdbRecord::Aux(
                        input.string(TEXT_BYTES_MAX)?,
                        input.string(TEXT_BYTES_MAX)?,
                    );
                }
                opcode::LIBRARY => break RdbRecord::Library(input.string(TEXT_BYTES_MAX)?),
                opcode::FUNCTION_PRE_GA => break RdbRecord::Unsupported(skip_old_function(input)?),
                opcode::MODULE_AUX => {
                    let (name, _) = module::read_type(input)?;
                    module::skip_fields(input)?;
                    break RdbRecord::Note(format!(
                        "the global data of module type {name} is dropped"
                    ));
                }
                opcode::END => return self.read_checksum(),
                unknown @ opcode::MIN.. => {
                    return Some(Err(RdbError { offset, problem: RdbProblem::Opcode(unknown) }));
                }
                code => {
                    let (head, mut name) = (input.string_head()?, Vec::new());
                    self.unread = Some(code);
                    if head.len() > TEXT_BYTES_MAX {
                        input.skip_body(head)?;
                        break RdbRecord::Unsupported(format!(
                            "a key name of {} bytes in database {}",
                            head.len(),
                            self.db
                        ));
                    }
                    input.append_body(head, &mut name)?;
                    self.is_importing =
                        !self.importing.is_empty() && self.importing[usize::from(slot_of(&name).0)];
                    // Redis reads -1 as no expiry.
                    let expires = expires.filter(|moment| *moment != -1);
                    let expires = expires.map(|moment| Millis(moment.max(0) as u64));
                    break RdbRecord::Key(RdbKey { db: self.db, name, expires, has_metadata });
                }
            }
        };
        Some(Ok(record))
    }

    /// Reads the name of a migration and its ranges of slots.
    fn read_slot_import(&mut self) -> Option<()> {
        self.input.skip_string()?;
        self.importing.resize(SLOTS.into(), false);
        for _ in 0..self.input.length()? {
            let first = usize::try_from(self.input.length()?).ok()?;
            let last = usize::try_from(self.input.length()?).ok()?;
            self.importing.get_mut(first..=last)?.fill(true);
        }
        Some(())
    }

    fn read_checksum(&mut self) -> Option<Result<RdbRecord, RdbError>> {
        let (offset, computed) = (self.input.offset(), self.input.checksum());
        let stored = match self.input.version {
            VERSION_WITH_CHECKSUM.. => u64::from_le_bytes(self.input.array()?),
            _ => 0,
        };
        self.input.release();
        // A server with `rdbchecksum no` writes 0.
        Some(match stored == 0 || stored == computed {
            true => Ok(RdbRecord::End { has_checksum: stored != 0 }),
            false => Err(RdbError { offset, problem: RdbProblem::Checksum }),
        })
    }
}

fn parse_version(header: [u8; 9]) -> Result<u16, RdbProblem> {
    let (digits, known) = match (header.strip_prefix(b"REDIS"), header.strip_prefix(b"VALKEY")) {
        (Some(digits), _) => (digits, 1..=REDIS_VERSION_MAX),
        (_, Some(digits)) => (digits, VALKEY_VERSION..=VALKEY_VERSION),
        _ => return Err(RdbProblem::Header(header)),
    };
    let version = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok());
    version.filter(|version| known.contains(version)).ok_or(RdbProblem::Version(header))
}

/// Skips a function's name, engine, optional description and code, and describes the function.
fn skip_old_function(input: &mut PayloadReader<'_>) -> Option<String> {
    let name = input.string(TEXT_BYTES_MAX)?;
    input.skip_string()?;
    if input.length()? != 0 {
        input.skip_string()?;
    }
    input.skip_string()?;
    Some(format!("function \"{}\" from a release candidate of Redis 7.0", name.escape_ascii()))
}

#[cfg(test)]
mod tests;
