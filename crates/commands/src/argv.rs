//! The arguments of a client request, starting with the command name.

use super::error::{CommandError, CommandResult, NOT_AN_INTEGER};
use quorate_base::ids::TableIndex;
use quorate_store::number::parse_int;

/// The byte range of one argument, relative to the start of the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The offset of the first byte.
    pub start: u32,
    /// The offset just past the last byte.
    pub end: u32,
}

/// The arguments of one request, borrowed from the read buffer.
///
/// Copying an `Argv` copies only two slices. The argument bytes stay in the read buffer until an
/// operation is pushed onto a batch.
#[derive(Clone, Copy, Debug)]
pub struct Argv<'a> {
    bytes: &'a [u8],
    spans: &'a [Span],
}

impl<'a> Argv<'a> {
    /// Creates a view of the arguments at `spans` within `bytes`.
    #[inline]
    pub fn new(bytes: &'a [u8], spans: &'a [Span]) -> Argv<'a> {
        Argv { bytes, spans }
    }

    /// Returns the number of arguments, including the command name (Redis's `argc`).
    #[inline]
    pub fn len(&self) -> usize {
        self.spans.len()
    }

    /// Returns whether there are no arguments. The parser never produces an empty request.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// Returns the argument at `index`, or an empty slice if `index` is out of range. Index 0 is
    /// the command name.
    #[inline(always)]
    pub fn get(&self, index: usize) -> &'a [u8] {
        match self.spans.get(index) {
            Some(span) => &self.bytes[span.start as usize..span.end as usize],
            None => &[],
        }
    }

    /// Returns the command name.
    #[inline]
    pub fn name(&self) -> &'a [u8] {
        self.get(0)
    }

    /// Iterates over the arguments from index `first` onwards. `from(1)` skips the command name.
    #[inline]
    pub fn from(&self, first: usize) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let bytes = self.bytes;
        let spans = self.spans.get(first..).unwrap_or_default();
        spans.iter().map(move |span| &bytes[span.start as usize..span.end as usize])
    }

    /// Returns the arguments from index `first` onwards as a separate request that shares the
    /// buffer.
    pub fn tail(&self, first: usize) -> Argv<'a> {
        Argv { bytes: self.bytes, spans: self.spans.get(first..).unwrap_or_default() }
    }

    /// Returns a range of arguments as a separate request, which is empty if the range is out of
    /// bounds.
    pub fn part(&self, args: std::ops::Range<usize>) -> Argv<'a> {
        Argv { bytes: self.bytes, spans: self.spans.get(args).unwrap_or_default() }
    }

    /// Returns the memory of a stored copy of the request, in bytes.
    pub fn memory(&self) -> usize {
        self.bytes() + self.len() * quorate_base::size::ARGUMENT_BYTES
    }

    /// Returns the total length of all arguments in bytes.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.spans.iter().map(|span| (span.end - span.start) as usize).sum()
    }

    /// Returns the size in bytes of the buffer that holds the arguments. For a parsed request, that
    /// includes its framing.
    #[inline]
    pub fn buffer_len(&self) -> usize {
        self.bytes.len()
    }
}

/// An owned [`Argv`], for callers that build a request instead of parsing one.
#[derive(Clone, Debug, Default)]
pub struct ArgvBuf {
    bytes: Vec<u8>,
    spans: Vec<Span>,
}

impl ArgvBuf {
    /// Removes all arguments and keeps the allocations.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.spans.clear();
    }

    /// Appends an argument.
    pub fn push(&mut self, arg: &[u8]) {
        let start = self.bytes.len() as u32;
        self.bytes.extend_from_slice(arg);
        self.spans.push(Span { start, end: self.bytes.len() as u32 });
    }

    /// Returns a borrowed view of the arguments.
    pub fn argv(&self) -> Argv<'_> {
        Argv::new(&self.bytes, &self.spans)
    }
}

impl From<Argv<'_>> for ArgvBuf {
    fn from(argv: Argv<'_>) -> ArgvBuf {
        let mut copy = ArgvBuf {
            bytes: Vec::with_capacity(argv.bytes()),
            spans: Vec::with_capacity(argv.len()),
        };
        argv.from(0).for_each(|arg| copy.push(arg));
        copy
    }
}

impl<W: AsRef<[u8]>> FromIterator<W> for ArgvBuf {
    fn from_iter<I: IntoIterator<Item = W>>(argv: I) -> ArgvBuf {
        let mut argv_buf = ArgvBuf::default();
        for arg in argv {
            argv_buf.push(arg.as_ref());
        }
        argv_buf
    }
}

/// Parses an integer argument.
#[inline]
pub(super) fn integer(arg: &[u8]) -> CommandResult<i64> {
    parse_int(arg).ok_or(NOT_AN_INTEGER)
}

pub(super) const NO_TABLE: CommandError = CommandError::new(&"ERR DB index is out of range");

/// Parses a table number. As in Redis, a number outside the range of C's `int` has its own error.
pub fn table_index(arg: &[u8]) -> CommandResult<TableIndex> {
    let number = integer(arg)?;
    if i32::try_from(number).is_err() {
        return Err(
            "ERR value is out of range, value must between -2147483648 and 2147483647".into()
        );
    }
    u8::try_from(number).ok().and_then(TableIndex::new).ok_or(NO_TABLE)
}
