//! The registry of data types, from which [`ValueType`], [`Encoding`] and [`Large`] are generated.
//!
//! A new type needs a module here with its [descriptor](super::descriptor), and a row in `register!`.
//!
//! Most types have two forms. A small value is *packed* into one byte string inside its item. Above a size limit
//! it becomes *large*, and stays large if it shrinks. A large value consists of copy-on-write blocks. A clone
//! shares them, and a change copies only the shared blocks that it touches. Snapshots, backups and transactions
//! can therefore read a point-in-time version while writes continue, one *piece* at a time.

pub mod bloom;
mod classic;
pub mod json;

use super::descriptor::{DataType, ElementSink, ModuleCodec, PackedForm, RdbFormat, TypeInfo};
use crate::fields::{Fields, MemberSet};
use crate::key::KeyHasher;
use crate::long_list::LongList;
use crate::relocation::{Relocate, Walk};
use crate::sorted::SortedSet;
use crate::stream::Stream;
use quorate_base::error::Damaged;
use std::ops::Range;

/// Defines the enums, and the methods that dispatch to a descriptor. A row gives a type's name, the Rust type
/// and encoding number of its large form, and then its packed forms.
macro_rules! register {
    ($($name:ident($large:ty) = $number:literal $(, $packed:ident($form:path) = $packed_number:literal)*;)*) => {
        /// The type of a value, which clients see through `TYPE`.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum ValueType {
            /// A byte string.
            String,
            $(#[doc = concat!("The type of [`Large::", stringify!($name), "`].")] $name,)*
        }

        impl ValueType {
            /// All types.
            pub const ALL: &[ValueType] = &[ValueType::String, $(ValueType::$name),*];

            /// Returns the type's properties.
            #[inline]
            pub const fn info(self) -> &'static TypeInfo {
                match self {
                    ValueType::String => &classic::STRING,
                    $(ValueType::$name => const { &<$large>::INFO },)*
                }
            }
        }

        /// The type and encoding of a value, as a five-bit number. The numbers are persisted and must never be
        /// reassigned.
        ///
        /// Redis encodes a string differently depending on how it was created, and reports this in
        /// `OBJECT ENCODING`. `Plain`, `Float` and `Raw` exist only to reproduce that reply. Their bytes in
        /// memory are the same.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub enum Encoding {
            /// A string that was set as a whole. The reported encoding depends only on its content.
            #[default]
            Plain = 0,
            /// A string formatted from a float. It is never reported as an integer, even if it parses as one.
            Float = 1,
            /// A string that was modified in place or created by a bit command.
            Raw = 2,
            /// The record of a key in an eventual table, whose siblings are concurrently written values.
            Siblings = 13,
            /// The record of a key in an eventual table, whose siblings are the pieces of one CRDT value.
            Pieces = 14,
            $(
                #[doc = concat!("The large form of [`ValueType::", stringify!($name), "`].")] $name = $number,
                $(#[doc = concat!("A packed form of [`ValueType::", stringify!($name), "`].")] $packed = $packed_number,)*
            )*
        }

        impl Encoding {
            /// All encodings, indexed by number.
            pub const ALL: &[Encoding] = &by_number([
                Encoding::Plain, Encoding::Float, Encoding::Raw, Encoding::Siblings, Encoding::Pieces,
                $(Encoding::$name, $(Encoding::$packed,)*)*
            ]);

            /// Returns the type of the values that use this encoding.
            pub fn value_type(self) -> ValueType {
                use Encoding::{Float, Pieces, Plain, Raw, Siblings};
                match self {
                    Plain | Float | Raw | Siblings | Pieces => ValueType::String,
                    $(Encoding::$name $(| Encoding::$packed)* => ValueType::$name,)*
                }
            }

            /// Returns whether the value is large, and thus stored outside its item.
            #[inline]
            pub fn is_large(self) -> bool {
                matches!(self, $(Encoding::$name)|*)
            }

            /// Returns the descriptor of a packed form.
            #[inline]
            pub(super) fn packed_form(self) -> Option<&'static PackedForm> {
                match self {
                    $($(Encoding::$packed => Some(&$form),)*)*
                    _ => None,
                }
            }
        }

        /// A large value of any type, which its item references by pointer.
        #[derive(Clone)]
        pub enum Large {
            $(#[doc = concat!("A [`", stringify!($large), "`].")] $name($large),)*
        }

        impl Large {
            /// Creates an empty value, or returns `None` if `encoding` is not a large encoding.
            pub fn new(encoding: Encoding, hasher: KeyHasher) -> Option<Large> {
                match encoding {
                    $(Encoding::$name => Some(Large::$name(DataType::empty(hasher))),)*
                    _ => None,
                }
            }

            /// Returns the encoding, which also determines the type.
            pub fn encoding(&self) -> Encoding {
                match self { $(Large::$name(_) => Encoding::$name,)* }
            }

            /// Returns the number of elements.
            pub fn len(&self) -> usize {
                match self { $(Large::$name(value) => value.elements(),)* }
            }

            /// Returns the memory usage in bytes.
            #[inline]
            pub fn bytes(&self) -> usize {
                size_of::<Large>() + match self { $(Large::$name(value) => value.memory(),)* }
            }

            /// Appends a piece of about `budget` bytes, starting at cursor `at` (0 for the first piece). Returns
            /// the next cursor, or `None` after the last piece. The value must not change between calls.
            pub fn piece(&self, at: u64, budget: usize, out: &mut Vec<u8>) -> Option<u64> {
                match self { $(Large::$name(value) => value.write_piece(at, budget, out),)* }
            }

            /// Adds the elements of a serialised piece to a value that is being rebuilt.
            ///
            /// # Errors
            /// Fails if `piece` is not valid output of [`Large::piece`], or repeats an element that is present.
            pub fn take(&mut self, piece: &[u8]) -> Result<(), Damaged> {
                match self { $(Large::$name(value) => value.read_piece(piece),)* }
            }

            /// Returns a counter that increases with each piece added, which reveals repeated or missing pieces.
            /// Returns `None` for a type whose pieces may be repeated or arrive in any order.
            pub fn progress(&self) -> Option<u64> {
                match self { $(Large::$name(value) => DataType::progress(value),)* }
            }

            /// Returns the amount by which `piece`, which lies between two cursors, increases [`Large::progress`].
            pub fn progress_of(&self, cursors: Range<u64>, piece: &[u8]) -> u64 {
                match self { $(Large::$name(value) => value.progress_of(cursors, piece),)* }
            }

            /// Frees a bounded part of a discarded value. Returns `false` once nothing is left to free.
            pub fn shrink(&mut self) -> bool {
                match self { $(Large::$name(value) => value.free_some(),)* }
            }

            pub(super) fn visit_elements(&self, at: u64, show: ElementSink<'_>) -> Option<u64> {
                match self { $(Large::$name(value) => value.visit_elements(at, show),)* }
            }
        }

        impl Relocate for Large {
            fn relocate(&mut self, walk: &mut Walk) {
                match self { $(Large::$name(value) => value.relocate(walk),)* }
            }
        }
    };
}

register! {
    List(LongList) = 6, PackedList(classic::PACKED_LIST) = 5;
    Set(MemberSet) = 9, IntSet(classic::INT_SET) = 7, PackedSet(classic::PACKED_SET) = 8;
    SortedSet(Box<SortedSet>) = 11, PackedSortedSet(classic::PACKED_SORTED_SET) = 10;
    Hash(Fields) = 4, PackedHash(classic::PACKED_HASH) = 3;
    Stream(Stream) = 12;
    Json(json::Document) = 16, PackedJson(json::PACKED) = 15;
    Bloom(bloom::BloomFilter) = 17;
}

/// Even a small stream is stored as a `Large`, so the enum must stay compact.
const _: () = assert!(size_of::<Large>() <= 128);

/// The width of an encoding number in bits.
pub(crate) const ENCODING_BITS: u32 = 5;

const _: () = assert!(Encoding::ALL.len() <= 1 << ENCODING_BITS);

/// Sorts the encodings by number. A gap in the numbers is a compile error.
const fn by_number<const N: usize>(all: [Encoding; N]) -> [Encoding; N] {
    let (mut sorted, mut at) = (all, 0);
    while at < N {
        sorted[all[at] as usize] = all[at];
        at += 1;
    }
    sorted
}

impl ValueType {
    /// Returns the name that Redis uses for the type.
    pub fn name(self) -> &'static str {
        self.info().name
    }

    /// Returns the type for which `TYPE` replies `name`.
    pub fn named(name: &str) -> Option<ValueType> {
        ValueType::ALL.iter().copied().find(|kind| kind.name() == name)
    }

    /// Returns the RDB codec, if Redis implements the type in a module.
    pub const fn module(self) -> Option<&'static ModuleCodec> {
        match &self.info().rdb {
            RdbFormat::Core => None,
            RdbFormat::Module(codec) => Some(codec),
        }
    }
}

impl Encoding {
    /// Returns the encoding's number.
    #[inline]
    pub fn number(self) -> u8 {
        self as u8
    }

    /// Returns the encoding with this number, or `None` if the number is unknown.
    #[inline]
    pub fn from_number(number: u8) -> Option<Encoding> {
        Encoding::ALL.get(usize::from(number)).copied()
    }

    /// Returns whether this is `Plain`, `Float` or `Raw`.
    #[inline]
    pub fn is_string(self) -> bool {
        self.number() <= Encoding::Raw.number()
    }

    /// Returns the reply to `OBJECT ENCODING`. For a string, Redis also considers the content.
    pub fn name(self) -> &'static str {
        self.packed_form().map_or(self.value_type().info().large_name, |form| form.name)
    }
}

/// The approximate size in bytes of each piece that [`Large::write_whole`] writes.
const PIECE_BYTES: usize = 64 << 10;

impl Large {
    /// Returns whether the value has no elements.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds the elements of a piece to a hash, set or sorted set that may already contain some of
    /// them.
    ///
    /// # Errors
    /// Fails if `piece` is not valid output of [`Large::piece`], or if the collection has another
    /// type. The collection is then unchanged.
    pub fn merge(&mut self, piece: &[u8], hasher: KeyHasher) -> Result<(), Damaged> {
        let mut part = Large::new(self.encoding(), hasher).ok_or("not a large collection")?;
        part.take(piece)?;
        match (self, &part) {
            (Large::Hash(fields), Large::Hash(part)) => part.iter().for_each(|field| {
                fields.insert(field.name, field.value, field.expires);
            }),
            (Large::Set(members), Large::Set(part)) => part.iter().for_each(|member| {
                members.insert(member);
            }),
            (Large::SortedSet(members), Large::SortedSet(part)) => part.iter().for_each(|entry| {
                members.insert(entry.member, entry.score);
            }),
            _ => return Err("unexpected positioned piece".into()),
        }
        Ok(())
    }

    /// Appends the whole collection as a sequence of pieces, each prefixed with its 4-byte length.
    pub fn write_whole(&self, out: &mut Vec<u8>) {
        let mut at = 0;
        loop {
            let start = out.len();
            out.extend_from_slice(&[0; 4]);
            let next = self.piece(at, PIECE_BYTES, out);
            let bytes = (out.len() - start - 4) as u32;
            out[start..start + 4].copy_from_slice(&bytes.to_le_bytes());
            match next {
                Some(next) => at = next,
                None => return,
            }
        }
    }

    /// Decodes the output of [`Large::write_whole`].
    ///
    /// # Errors
    /// Fails if `content` is malformed.
    pub(crate) fn read_whole(
        encoding: Encoding,
        hasher: KeyHasher,
        mut content: &[u8],
    ) -> Result<Large, Damaged> {
        const CUT: &str = "truncated large collection";
        let mut large = Large::new(encoding, hasher).ok_or("not a large collection")?;
        while !content.is_empty() {
            let (bytes, behind) = content.split_first_chunk().ok_or(CUT)?;
            let bytes = u32::from_le_bytes(*bytes) as usize;
            let (piece, behind) = behind.split_at_checked(bytes).ok_or(CUT)?;
            large.take(piece)?;
            content = behind;
        }
        Ok(large)
    }
}

impl std::fmt::Debug for Large {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} of {}", self.encoding(), self.len())
    }
}
