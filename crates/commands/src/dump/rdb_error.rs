//! The errors of reading an RDB file.

use super::input::PayloadReader;
use crate::dump::input::{REDIS_VERSION_MAX, VALKEY_VERSION};
use std::{fmt, io};

/// A defect of an RDB file or a `DUMP` payload, or a failure to read it.
#[derive(Debug)]
pub struct RdbError {
    /// The number of bytes that precede the point at which the problem was detected.
    pub offset: u64,
    /// The kind of problem.
    pub problem: RdbProblem,
}

/// The cause of an [`RdbError`].
#[derive(Debug)]
pub enum RdbProblem {
    /// The input starts with these bytes, which are not an RDB header.
    Header([u8; 9]),
    /// The header names an unknown version.
    Version([u8; 9]),
    /// A payload's version or checksum is wrong.
    Footer,
    /// The input ends within a record.
    Truncated,
    /// A record is malformed.
    Corrupt,
    /// The file's checksum differs from that of its contents.
    Checksum,
    /// A value has an unknown type, so its end cannot be found.
    Type(u8),
    /// A record has an unknown opcode.
    Opcode(u8),
    /// A value of this module type has the untagged format, so its end cannot be found.
    OldModule(String),
    /// Quorate cannot store the described value.
    Unsupported(String),
    /// The source returned an error.
    Io(io::Error),
}

impl RdbError {
    /// Returns the reason that a read from `input` has failed.
    pub(super) fn of(input: &mut PayloadReader<'_>) -> RdbError {
        let problem = match input.failure.take() {
            Some(error) if error.kind() == io::ErrorKind::UnexpectedEof => RdbProblem::Truncated,
            Some(error) => RdbProblem::Io(error),
            None => RdbProblem::Corrupt,
        };
        RdbError { offset: input.offset(), problem }
    }
}

impl fmt::Display for RdbError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const UNSKIPPABLE: &str = "cannot be skipped because its length is unknown";
        let offset = self.offset;
        match &self.problem {
            RdbProblem::Header(header) => {
                let remedy = match header {
                    [0x1f, 0x8b, ..] | [0x28, 0xb5, ..] => "; decompress it first",
                    [b'*' | b'#', ..] => "; load an append-only file into Redis, and run SAVE",
                    _ => "",
                };
                write!(f, "not an RDB file: \"{}\" at byte 0{remedy}", header.escape_ascii())
            }
            RdbProblem::Version(header) => write!(
                f,
                "unknown version \"{}\" at byte 0: the newest known versions are \
                 REDIS{REDIS_VERSION_MAX:04} (Redis 8.8) and VALKEY{VALKEY_VERSION:03} (Valkey 9)",
                header.escape_ascii()
            ),
            RdbProblem::Footer => write!(f, "unknown version or wrong checksum at byte {offset}"),
            RdbProblem::Truncated => {
                write!(f, "unexpected end at byte {offset}: the data is truncated or corrupt")
            }
            RdbProblem::Corrupt => write!(f, "corrupt data before byte {offset}"),
            RdbProblem::Checksum => {
                write!(f, "wrong checksum at byte {offset}: the data is corrupt")
            }
            RdbProblem::Type(code) => write!(
                f,
                "unknown type {code} at byte {offset}, which {UNSKIPPABLE}: the data is corrupt or \
                 from another kind of server"
            ),
            RdbProblem::Opcode(opcode) => {
                write!(f, "unknown opcode {opcode} at byte {offset}, which {UNSKIPPABLE}")
            }
            RdbProblem::OldModule(name) => write!(
                f,
                "a value of module type {name} at byte {offset}, which {UNSKIPPABLE}: delete the \
                 key at the source"
            ),
            RdbProblem::Unsupported(description) => write!(f, "cannot store {description}"),
            RdbProblem::Io(error) => write!(f, "cannot read byte {offset}: {error}"),
        }
    }
}

impl std::error::Error for RdbError {}
