//! The types of values, and the numbers of their encodings. [`crate::value`] explains both.

/// The type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueType {
    /// A byte string.
    String,
    /// A sequence of elements.
    List,
    /// A set of unique members.
    Set,
    /// Unique members ordered by score.
    SortedSet,
    /// A map from fields to values.
    Hash,
    /// Entries ordered by id, with consumer groups.
    Stream,
}

impl ValueType {
    /// All types.
    pub const ALL: [ValueType; 6] = [
        ValueType::String,
        ValueType::List,
        ValueType::Set,
        ValueType::SortedSet,
        ValueType::Hash,
        ValueType::Stream,
    ];

    /// Returns the name that Redis uses for the type.
    pub fn name(self) -> &'static str {
        match self {
            ValueType::String => "string",
            ValueType::List => "list",
            ValueType::Set => "set",
            ValueType::SortedSet => "zset",
            ValueType::Hash => "hash",
            ValueType::Stream => "stream",
        }
    }
}

/// The type and encoding of a value, as a five-bit number. The numbers are persisted and must never
/// be reassigned.
///
/// Redis encodes a string differently depending on how it was created, and reports this in
/// `OBJECT ENCODING`. `Plain`, `Float` and `Raw` exist only to reproduce that reply. Their bytes in
/// memory are the same.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Encoding {
    /// A string that was set as a whole. The reported encoding depends only on its content.
    #[default]
    Plain = 0,
    /// A string formatted from a float. It is never reported as an integer, even if it parses as
    /// one.
    Float = 1,
    /// A string that was modified in place or created by a bit command. Redis stores these with
    /// spare capacity.
    Raw = 2,
    /// A small hash: packed pairs.
    PackedHash = 3,
    /// A large hash.
    Hash = 4,
    /// A small list: packed elements.
    PackedList = 5,
    /// A large list.
    List = 6,
    /// A small set of integers: an intset.
    IntSet = 7,
    /// A small set: packed members.
    PackedSet = 8,
    /// A large set.
    Set = 9,
    /// A small sorted set: packed members with scores.
    PackedSortedSet = 10,
    /// A large sorted set.
    SortedSet = 11,
    /// A stream of any size.
    Stream = 12,
    /// The record of a key in an eventual table, whose siblings are concurrently written values.
    Siblings = 13,
    /// The record of a key in an eventual table, whose siblings are the pieces of one CRDT value.
    Pieces = 14,
}

/// The width of an encoding number in bits.
pub(crate) const ENCODING_BITS: u32 = 5;

impl Encoding {
    /// All encodings, indexed by number.
    pub const ALL: [Encoding; 15] = [
        Encoding::Plain,
        Encoding::Float,
        Encoding::Raw,
        Encoding::PackedHash,
        Encoding::Hash,
        Encoding::PackedList,
        Encoding::List,
        Encoding::IntSet,
        Encoding::PackedSet,
        Encoding::Set,
        Encoding::PackedSortedSet,
        Encoding::SortedSet,
        Encoding::Stream,
        Encoding::Siblings,
        Encoding::Pieces,
    ];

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

    /// Returns the type of the values that use this encoding.
    pub fn value_type(self) -> ValueType {
        match self {
            Encoding::Plain
            | Encoding::Float
            | Encoding::Raw
            | Encoding::Siblings
            | Encoding::Pieces => ValueType::String,
            Encoding::PackedHash | Encoding::Hash => ValueType::Hash,
            Encoding::PackedList | Encoding::List => ValueType::List,
            Encoding::IntSet | Encoding::PackedSet | Encoding::Set => ValueType::Set,
            Encoding::PackedSortedSet | Encoding::SortedSet => ValueType::SortedSet,
            Encoding::Stream => ValueType::Stream,
        }
    }

    /// Returns whether this is `Plain`, `Float` or `Raw`.
    #[inline]
    pub fn is_string(self) -> bool {
        self.number() <= Encoding::Raw.number()
    }

    /// Returns whether the value is a large collection, which is stored outside its item.
    #[inline]
    pub fn is_large(self) -> bool {
        match self {
            Encoding::Hash
            | Encoding::List
            | Encoding::Set
            | Encoding::SortedSet
            | Encoding::Stream => true,
            Encoding::Plain
            | Encoding::Float
            | Encoding::Raw
            | Encoding::PackedHash
            | Encoding::PackedList
            | Encoding::IntSet
            | Encoding::PackedSet
            | Encoding::PackedSortedSet
            | Encoding::Siblings
            | Encoding::Pieces => false,
        }
    }
}

const _: () = assert!(Encoding::ALL.len() <= 1 << ENCODING_BITS);
