//! The descriptor of a data type: everything that shared code needs to know about the type.
//!
//! A small value is one byte string, which a [`PackedForm`] describes. A large value is a copy-on-write
//! structure that implements [`DataType`], and that snapshots write in *pieces*. Together they are the
//! type's descriptor, through which snapshots, undo, defragmentation, `DUMP`, the tools and the console
//! handle it. Nothing here has a default, so the compiler names whatever a new type has left out.

use super::{Value, ValueBuf};
use crate::key::KeyHasher;
use crate::relocation::Relocate;
use quorate_base::error::Damaged;
use std::ops::Range;

/// A callback that hashes a value's elements into a digest, by which replicas are compared.
pub type ElementSink<'a> = &'a mut dyn FnMut(&[u8]);

/// The approximate number of elements that one call of [`DataType::visit_elements`] visits.
pub(super) const VISITED_ELEMENTS: usize = 256;

/// The large form of a data type.
///
/// A clone must be copy-on-write and take constant time. Undo, snapshots and backups all hold a clone
/// while writes continue. [`Relocate`] defragments the value.
pub(super) trait DataType: Clone + Relocate {
    /// The type's names, and the ways in which tools handle it.
    const INFO: TypeInfo;

    /// Creates a value without elements.
    fn empty(hasher: KeyHasher) -> Self;

    /// Returns the number of elements.
    fn elements(&self) -> usize;

    /// Returns the memory usage in bytes. Shared memory counts in full for every clone.
    fn memory(&self) -> usize;

    /// Appends a piece of about `budget` bytes, which starts at the position `at`. The first position is 0.
    /// Returns the next position, or `None` after the last piece.
    fn write_piece(&self, at: u64, budget: usize, out: &mut Vec<u8>) -> Option<u64>;

    /// Adds the next piece to a value that is being rebuilt. After an error, the value must be discarded.
    fn read_piece(&mut self, piece: &[u8]) -> Result<(), Damaged>;

    /// Returns a counter that increases with each piece that is read, so that a restore can detect a
    /// repeated or missing piece. Returns `None` if the pieces may arrive in any order.
    fn progress(&self) -> Option<u64>;

    /// Returns how much `progress` grows when a reader adds `piece`, which `write_piece` has produced for
    /// `positions`.
    fn progress_of(&self, positions: Range<u64>, piece: &[u8]) -> u64;

    /// Frees a bounded part of a discarded value. Returns whether more remains.
    fn free_some(&mut self) -> bool;

    /// Passes some elements to `show`, from the position `at`. Returns the next position, if any.
    ///
    /// The digest ignores the order of the elements. Their bytes must not depend on anything that a snapshot
    /// does not preserve, such as the layout of blocks.
    fn visit_elements(&self, at: u64, show: ElementSink<'_>) -> Option<u64>;
}

/// A small form of a data type: one byte string, which is stored with its key.
pub(super) struct PackedForm {
    /// The reply to `OBJECT ENCODING`.
    pub name: &'static str,
    /// Validates bytes that come from a file or from another node.
    pub check: fn(&[u8]) -> Result<(), Damaged>,
    /// Returns whether valid bytes hold no element, so that their key must be removed.
    pub is_empty: fn(&[u8]) -> bool,
    /// Visits all elements, as [`DataType::visit_elements`] does.
    pub visit_elements: fn(&[u8], ElementSink<'_>),
}

/// The properties of a data type.
#[derive(Debug)]
pub struct TypeInfo {
    /// The reply to `TYPE`, such as `zset`.
    pub name: &'static str,
    /// The ACL category of the type's commands, such as `@sortedset`.
    pub category: &'static str,
    /// Their group in `COMMAND DOCS`, such as `sorted-set`.
    pub group: &'static str,
    /// The reply to `OBJECT ENCODING` for the large form, such as `skiplist`.
    pub large_name: &'static str,
    /// Whether the key still exists after its last element is removed.
    pub may_be_empty: bool,
    /// Whether an edit is undone [member by member](crate::journal) instead of from a clone.
    pub has_journal: bool,
    /// The command that returns the number of elements, such as `ZCARD`.
    pub length_command: Option<&'static str>,
    /// The way in which the console and `admin compare` read a value.
    pub paging: Paging,
    /// A command that adds an element, and creates the key if needed. Tests that cover every type
    /// replace `KEY` by a key and `ELEMENT` by a word.
    pub add_command: &'static str,
    /// The format in `DUMP` payloads and RDB files.
    pub rdb: RdbFormat,
}

/// The commands that read a value one page at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Paging {
    /// `GETRANGE`.
    Bytes,
    /// A command such as `LRANGE key first last`.
    Ranks {
        /// The command's name.
        range: &'static str,
        /// Whether it takes `WITHSCORES`.
        has_scores: bool,
    },
    /// A command such as `HSCAN`.
    Cursor {
        /// The command's name.
        scan: &'static str,
        /// The command that looks up several elements.
        probe: &'static str,
        /// Whether an element has a value and an expiry time.
        has_values: bool,
    },
    /// `XRANGE`, and the commands for consumer groups.
    Entries,
    /// There are no pages. The console shows the reply to this command: `["JSON.GET", "INDENT", " "]` runs
    /// `JSON.GET key INDENT " "`. `admin compare` uses `DUMP`.
    Whole(&'static [&'static str]),
}

/// The format of a type in `DUMP` payloads and RDB files.
#[derive(Debug)]
pub enum RdbFormat {
    /// Redis has type codes for the type. They depend on the server's version, and share listpacks and other
    /// containers, so `quorate_commands::dump` implements them together.
    Core,
    /// Redis implements the type in a module, which writes a sequence of tagged fields.
    Module(ModuleCodec),
}

/// The RDB codec of a type that Redis implements in a module. The type's [name](TypeInfo::name) is the module
/// type's name, which has nine characters.
#[derive(Debug)]
pub struct ModuleCodec {
    /// The module's name in `MODULE LIST`, where client libraries look for it.
    pub module: &'static str,
    /// Whether a module for Valkey reads the same format.
    pub is_in_valkey: bool,
    /// The version of the format that `write` produces.
    pub version: u16,
    /// Writes the fields of a value.
    pub write: fn(Value<'_>, &mut dyn ModuleWriter),
    /// Reads the fields of a value in the given version of the format.
    pub read: fn(u16, &mut dyn ModuleReader, KeyHasher) -> Result<ValueBuf, ModuleError>,
    /// Returns whether two values are the same for an application.
    pub is_equal: fn(Value<'_>, Value<'_>) -> bool,
}

/// The receiver of a module type's fields.
pub trait ModuleWriter {
    /// Writes an unsigned integer.
    fn unsigned(&mut self, number: u64);
    /// Writes a double.
    fn double(&mut self, number: f64);
    /// Writes a byte string.
    fn string(&mut self, bytes: &[u8]);
}

/// The source of a module type's fields. A method fails if the next field has another type.
pub trait ModuleReader {
    /// Reads an unsigned integer.
    fn unsigned(&mut self) -> Result<u64, ModuleError>;
    /// Reads a double.
    fn double(&mut self) -> Result<f64, ModuleError>;
    /// Reads a byte string. One of more than `bytes_max` bytes is unsupported.
    fn string(&mut self, bytes_max: usize) -> Result<Vec<u8>, ModuleError>;
}

/// The reason why a module type's value cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ModuleError {
    /// The fields are corrupt.
    Malformed,
    /// The value may be valid for Redis. The text is appended to the error "a value of module type X",
    /// for example "in version 9".
    Unsupported(String),
}
