//! JSON documents.
//!
//! A small document is [packed] into one byte string, which is no longer than its text in most cases. In a
//! large [`Document`], each array or object of more than 4 KiB is a *container* with copy-on-write blocks.
//! Changing one field therefore rewrites one slot of at most 4 KiB, or one long string, however large
//! the document is.
//!
//! A command runs in three steps, here on the document `{"n":1,"o":{"n":2}}`:
//!
//! ```text
//! JSON.NUMINCRBY d $..n 1      select     the path matches n and o.n
//!                              plan       one edit for each match, checked against the limits
//!                              apply      all edits in one pass, which cannot fail
//! ```
//!
//! A command that fails has therefore changed nothing.
//!
//! | Module | Subject |
//! | --- | --- |
//! | [`packed`] | The binary form |
//! | [`document`] | Containers, and their snapshots |
//! | [`node`] | Reading either form |
//! | [`text`] | Parsing and writing JSON text |
//! | [`path`], [`select`] | Parsing and evaluating paths |
//! | [`edit`] | Changing either form |

mod document;
mod edit;
mod limits;
mod node;
mod packed;
mod path;
mod select;
mod text;

pub use document::Document;
pub use edit::{JsonEdit, JsonEdits};
pub use limits::{DEPTH_MAX, DOCUMENT_BYTES_MAX, JsonError, WorkBudget};
pub use node::{JsonChild, JsonContainer, JsonNode, Location};
pub use packed::{JsonNumber, PackedJson};
pub use path::{JsonPath, PathEnd};
pub use text::{FloatFormat, TextLayout};

use super::{Encoding, Large};
use crate::key::KeyHasher;
use crate::memory::VALUE_BYTES_MAX;
use crate::value::descriptor::{
    DataType, ElementSink, ModuleCodec, ModuleError, ModuleReader, ModuleWriter, PackedForm,
    Paging, RdbFormat, TypeInfo,
};
use crate::value::{Value, ValueBuf, WrongType};
use quorate_base::error::Damaged;
use std::ops::Range;

/// A stored document in either form.
#[derive(Clone, Copy)]
pub struct DocumentRef<'a> {
    /// The top-level value.
    pub root: JsonNode<'a>,
    /// The size in bytes that counts towards [`DOCUMENT_BYTES_MAX`]. It is the same on all replicas.
    pub size: usize,
}

impl<'a> DocumentRef<'a> {
    /// Borrows a key's document.
    ///
    /// # Errors
    /// Fails if the value has another type.
    pub fn of(value: Value<'a>) -> Result<DocumentRef<'a>, WrongType> {
        match value {
            Value::Encoded(Encoding::PackedJson, bytes) => {
                Ok(DocumentRef { root: JsonNode::of_packed(bytes), size: bytes.len() })
            }
            Value::Large(Large::Json(document)) => {
                Ok(DocumentRef { root: JsonNode::root_of(document), size: document.size() })
            }
            _ => Err(WrongType),
        }
    }
}

/// Returns the value in which a key stores a new document.
pub fn stored(value: PackedJson, hasher: KeyHasher) -> ValueBuf {
    match Document::of(&value.0, hasher) {
        Some(document) => ValueBuf::Large(Box::new(Large::Json(document))),
        None => ValueBuf::Encoded(Encoding::PackedJson, value.0),
    }
}

pub(super) const PACKED: PackedForm = PackedForm {
    name: "raw",
    check: |content| packed::check(content, DEPTH_MAX),
    is_empty: |_| false,
    visit_elements: |content, show| show(content),
};

impl DataType for Document {
    const INFO: TypeInfo = TypeInfo {
        name: "ReJSON-RL",
        category: "@json",
        group: "json",
        large_name: "raw",
        may_be_empty: false,
        has_journal: false,
        length_command: None,
        paging: Paging::Whole(&["JSON.GET", "INDENT", "  ", "NEWLINE", "\n", "SPACE", " "]),
        add_command: r#"JSON.MERGE KEY $ {"ELEMENT":[1,"ELEMENT"]}"#,
        rdb: RdbFormat::Module(ModuleCodec {
            module: "ReJSON",
            is_in_valkey: true,
            version: 3,
            write: write_rdb,
            read: read_rdb,
            is_equal,
        }),
    };

    fn empty(hasher: KeyHasher) -> Self {
        Document::new(hasher)
    }

    fn elements(&self) -> usize {
        self.containers()
    }

    fn memory(&self) -> usize {
        self.bytes()
    }

    fn write_piece(&self, at: u64, budget: usize, out: &mut Vec<u8>) -> Option<u64> {
        Document::write_piece(self, at, budget, out)
    }

    fn read_piece(&mut self, piece: &[u8]) -> Result<(), Damaged> {
        Document::read_piece(self, piece)
    }

    fn progress(&self) -> Option<u64> {
        Some(self.size() as u64)
    }

    fn progress_of(&self, _: Range<u64>, piece: &[u8]) -> u64 {
        piece.len() as u64
    }

    fn free_some(&mut self) -> bool {
        self.shrink()
    }

    fn visit_elements(&self, at: u64, show: ElementSink<'_>) -> Option<u64> {
        Document::visit_slots(self, at, show)
    }
}

/// Writes the document as one string of text, as Redis and Valkey do.
fn write_rdb(value: Value<'_>, out: &mut dyn ModuleWriter) {
    let Ok(document) = DocumentRef::of(value) else {
        unreachable!("the codec belongs to the value's type")
    };
    let mut text = Vec::new();
    // This fails only if the request exceeds its memory budget. Its reply is then discarded.
    let _ = TextLayout::COMPACT.write(document.root, 0, &mut WorkBudget::unlimited(), &mut text);
    out.string(&text);
}

fn read_rdb(
    version: u16,
    input: &mut dyn ModuleReader,
    hasher: KeyHasher,
) -> Result<ValueBuf, ModuleError> {
    if version != 3 {
        return Err(ModuleError::Unsupported(format!("in version {version}")));
    }
    match PackedJson::parse(&input.string(VALUE_BYTES_MAX)?, None) {
        Ok(value) => Ok(stored(value, hasher)),
        Err(error) => Err(ModuleError::Unsupported(format!("that cannot be parsed ({error})"))),
    }
}

/// Ignores the order of members, because Redis reorders an object when it removes one.
fn is_equal(one: Value<'_>, other: Value<'_>) -> bool {
    let (Ok(one), Ok(other)) = (DocumentRef::of(one), DocumentRef::of(other)) else { return false };
    one.root.equals(other.root, &mut WorkBudget::unlimited()).unwrap_or(false)
}
