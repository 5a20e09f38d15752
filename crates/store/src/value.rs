//! What a key holds: the types of values, and how each is encoded.
//!
//! A value has a **type**, which clients see (`TYPE`), and an **encoding**, the form it has in memory.
//! One number says both ([`Encoding`]). It stands in the header of an item, and before the value
//! wherever one is written down: in a page, in an intent, between nodes. So a value that travels is
//! the same value where it arrives, `OBJECT ENCODING` included.
//!
//! What follows the number is the value's **content**. That of a string is its bytes, that of a small
//! collection its [packed] form. A [`Large`] collection lies outside its item, and travels in pieces.

use crate::eventual::record::Record;
use crate::large::Large;
use crate::packed::intset::{self, IntSet};
use crate::packed::{self, Element, Packed};
use crate::tables::KeyHasher;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// The type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueType {
    /// Bytes.
    String,
    /// Elements in the order in which they were put there.
    List,
    /// Members, each there once.
    Set,
    /// Members by score.
    SortedSet,
    /// Fields with values.
    Hash,
    /// Entries by id, and groups that consume them.
    Stream,
}

impl ValueType {
    /// All of them.
    pub const ALL: [ValueType; 6] = [
        ValueType::String,
        ValueType::List,
        ValueType::Set,
        ValueType::SortedSet,
        ValueType::Hash,
        ValueType::Stream,
    ];

    /// Redis's name for it.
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

/// The type of a value and its encoding, as a number of five bits that is never given another
/// meaning.
///
/// Redis keeps strings in different ways according to how they came to be, and tells which. Here it
/// is kept for the sake of that answer: `Plain`, `Float` and `Raw` are the same bytes in memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Encoding {
    /// A string that was given as a whole: what it looks like is all there is to tell.
    #[default]
    Plain = 0,
    /// A string that was formatted from a float: not looked at for an integer, even if it reads as
    /// one.
    Float = 1,
    /// A string that was changed in place, or made by a command on bits: it has room to grow.
    Raw = 2,
    /// A small hash: [`Packed`] pairs.
    PackedHash = 3,
    /// A large hash.
    Hash = 4,
    /// A small list: packed elements.
    PackedList = 5,
    /// A large list.
    List = 6,
    /// A small set of integers: an [`IntSet`].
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
    /// What an eventual table holds of a key: values that were written at the same time.
    Siblings = 13,
    /// The same, as pieces of one value.
    Pieces = 14,
}

/// Bits of an encoding's number.
pub(crate) const ENCODING_BITS: u32 = 5;

impl Encoding {
    /// All of them, by number.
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

    /// Its number.
    #[inline]
    pub fn number(self) -> u8 {
        self as u8
    }

    /// The encoding with this number, if there is one.
    #[inline]
    pub fn from_number(number: u8) -> Option<Encoding> {
        Encoding::ALL.get(usize::from(number)).copied()
    }

    /// The type of the values that are encoded so.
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

    /// Whether it is a string's.
    #[inline]
    pub fn is_string(self) -> bool {
        self.number() <= Encoding::Raw.number()
    }

    /// Whether the value is a [`Large`] collection, to which its item points.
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

    /// Says whether these bytes are the content of a value that is encoded so; of a large collection,
    /// whether they are what [`Large::write_whole`] writes.
    ///
    /// # Errors
    /// What is wrong with them.
    pub fn check(self, content: &[u8]) -> Result<(), &'static str> {
        match self {
            Encoding::Plain | Encoding::Float | Encoding::Raw => Ok(()),
            Encoding::Siblings | Encoding::Pieces => match Record::read_from(content) {
                Some(_) => Ok(()),
                None => Err("what an eventual table holds of a key is damaged"),
            },
            Encoding::PackedHash => packed::check_pairs(content),
            Encoding::PackedList => packed::check(content),
            Encoding::IntSet => intset::check(content),
            Encoding::PackedSet => packed::check_set(content),
            Encoding::PackedSortedSet => packed::check_scores(content),
            Encoding::Hash
            | Encoding::List
            | Encoding::Set
            | Encoding::SortedSet
            | Encoding::Stream => {
                Large::read_whole(self, KeyHasher::unseeded(), content).map(|_| ())
            }
        }
    }
}

const _: () = assert!(Encoding::ALL.len() <= 1 << ENCODING_BITS);

/// The operation is on a value of another type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrongType;

/// A borrowed value, as it is kept.
#[derive(Clone, Copy, Debug)]
pub enum Value<'a> {
    /// A string or a small collection: its encoding, and its content.
    Encoded(Encoding, &'a [u8]),
    /// A large collection.
    Large(&'a Large),
}

impl<'a> Value<'a> {
    /// Its type and encoding.
    pub fn encoding(self) -> Encoding {
        match self {
            Value::Encoded(encoding, _) => encoding,
            Value::Large(large) => large.encoding(),
        }
    }

    /// The content of a string or a small collection; nothing of a large one.
    pub fn content(self) -> &'a [u8] {
        match self {
            Value::Encoded(_, content) => content,
            Value::Large(_) => &[],
        }
    }

    /// About how many bytes it has.
    pub fn bytes(self) -> usize {
        match self {
            Value::Encoded(_, content) => content.len(),
            Value::Large(large) => large.bytes(),
        }
    }

    /// Appends what equal values have alike, whatever form they are in: the type, a string's encoding and
    /// bytes, and a digest of a collection's elements.
    pub fn describe(self, hasher: KeyHasher, out: &mut Vec<u8>) {
        let encoding = self.encoding();
        if let Value::Encoded(
            encoding @ (Encoding::Plain
            | Encoding::Float
            | Encoding::Raw
            | Encoding::Siblings
            | Encoding::Pieces),
            content,
        ) = self
        {
            out.push(encoding.number());
            return out.extend_from_slice(content);
        }
        out.extend_from_slice(encoding.value_type().name().as_bytes());
        let mut digest: u64 = 0;
        self.show_elements(&mut |element| digest = digest.wrapping_add(hasher.hash(element)));
        out.extend_from_slice(&digest.to_le_bytes());
    }

    /// Shows each element of a collection once, as bytes of its own: the same in every form of it.
    fn show_elements(self, show: &mut dyn FnMut(&[u8])) {
        let pair =
            |one: &[u8], other: &[u8]| [&(one.len() as u32).to_le_bytes(), one, other].concat();
        let placed = |index: usize, element: Element<'_>| {
            [&(index as u64).to_le_bytes(), &*element.text()].concat()
        };
        let scored = |member: &[u8], score: f64| [&score.to_le_bytes(), member].concat();
        match self {
            Value::Large(Large::Hash(fields)) => fields.iter().for_each(|field| {
                let expires = field.expires.map_or(Vec::new(), |at| at.0.to_le_bytes().to_vec());
                show(&[pair(field.name, field.value), expires].concat());
            }),
            Value::Large(Large::List(list)) => {
                list.iter().enumerate().for_each(|(index, element)| show(&placed(index, element)));
            }
            Value::Large(Large::Set(members)) => members.iter().for_each(show),
            Value::Large(Large::SortedSet(set)) => {
                set.iter().for_each(|entry| show(&scored(entry.member, entry.score)));
            }
            Value::Large(Large::Stream(stream)) => stream.describe(show),
            Value::Encoded(Encoding::PackedHash, content) => {
                for (name, value) in Packed::new(content).pairs() {
                    show(&pair(&name.text(), &value.text()));
                }
            }
            Value::Encoded(Encoding::PackedList, content) => {
                let elements = Packed::new(content).iter().enumerate();
                elements.for_each(|(index, element)| show(&placed(index, element)));
            }
            Value::Encoded(Encoding::IntSet, content) => {
                IntSet::new(content)
                    .iter()
                    .for_each(|integer| show(&Element::from_integer(integer).text()));
            }
            Value::Encoded(Encoding::PackedSortedSet, content) => {
                let members = Packed::new(content).scores();
                members.for_each(|(member, score)| show(&scored(&member.text(), score)));
            }
            Value::Encoded(_, content) => {
                Packed::new(content).iter().for_each(|element| show(&element.text()));
            }
        }
    }

    /// A string's bytes.
    ///
    /// # Errors
    /// When it is no string.
    #[inline]
    pub fn string(self) -> Result<&'a [u8], WrongType> {
        match self {
            Value::Encoded(encoding, content) if encoding.is_string() => Ok(content),
            _ => Err(WrongType),
        }
    }
}

/// An owned value on its way. A large collection shares its blocks with the one that it was taken of,
/// so nothing is copied until it is written down.
#[derive(Clone, Debug, PartialEq)]
pub enum ValueBuf {
    /// A string or a small collection: its encoding, and its content. Or a large collection as it was
    /// written down elsewhere.
    Encoded(Encoding, Vec<u8>),
    /// A large collection.
    Large(Box<Large>),
}

impl Eq for ValueBuf {}

impl Default for ValueBuf {
    fn default() -> ValueBuf {
        ValueBuf::string([])
    }
}

impl From<Value<'_>> for ValueBuf {
    fn from(value: Value<'_>) -> ValueBuf {
        match value {
            Value::Encoded(encoding, content) => ValueBuf::Encoded(encoding, content.to_vec()),
            Value::Large(large) => ValueBuf::Large(Box::new(large.clone())),
        }
    }
}

impl ValueBuf {
    /// A string that is given as a whole.
    pub fn string(bytes: impl Into<Vec<u8>>) -> ValueBuf {
        ValueBuf::Encoded(Encoding::Plain, bytes.into())
    }

    /// The same value with a large collection unpacked, if it came written down.
    ///
    /// # Panics
    /// When it is damaged: what comes from elsewhere is checked as it is read.
    pub fn unpacked(self, hasher: KeyHasher) -> ValueBuf {
        match self {
            ValueBuf::Encoded(encoding, content) if encoding.is_large() => {
                let large = Large::read_whole(encoding, hasher, &content);
                assert!(large.is_ok(), "a value is checked as it is read: {large:?}");
                large.map_or_else(|_| ValueBuf::default(), |large| ValueBuf::Large(Box::new(large)))
            }
            value => value,
        }
    }

    /// About how many bytes it has.
    pub fn bytes(&self) -> usize {
        self.borrow().bytes()
    }

    /// The value, borrowed.
    pub fn borrow(&self) -> Value<'_> {
        match self {
            ValueBuf::Encoded(encoding, content) => Value::Encoded(*encoding, content),
            ValueBuf::Large(large) => Value::Large(large),
        }
    }
}

impl Serialize for ValueBuf {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            ValueBuf::Encoded(encoding, content) => {
                (encoding.number(), serde_bytes::Bytes::new(content)).serialize(serializer)
            }
            ValueBuf::Large(large) => {
                let mut content = Vec::new();
                large.write_whole(&mut content);
                (large.encoding().number(), serde_bytes::Bytes::new(&content)).serialize(serializer)
            }
        }
    }
}

impl<'de> Deserialize<'de> for ValueBuf {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (number, content): (u8, serde_bytes::ByteBuf) = Deserialize::deserialize(deserializer)?;
        let encoding = Encoding::from_number(number)
            .ok_or_else(|| de::Error::custom(format!("a value of unknown encoding {number}")))?;
        encoding.check(&content).map_err(de::Error::custom)?;
        Ok(ValueBuf::Encoded(encoding, content.into_vec()))
    }
}

#[cfg(test)]
impl ValueBuf {
    /// The same, to be changed.
    pub(crate) fn content_mut(&mut self) -> &mut Vec<u8> {
        match self {
            ValueBuf::Encoded(_, content) => content,
            ValueBuf::Large(_) => panic!("a large collection has no content in one piece"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::packed::PackedMut;

    #[test]
    fn a_number_stands_for_one_encoding() {
        for (number, encoding) in (0..).zip(Encoding::ALL) {
            assert_eq!(encoding.number(), number);
            assert_eq!(Encoding::from_number(number), Some(encoding));
        }
        assert_eq!(Encoding::from_number(Encoding::ALL.len() as u8), None);
    }

    /// A small collection and a large one of the same elements are described alike: replicas may keep
    /// them in different forms.
    #[test]
    fn a_collection_is_described_by_its_elements() {
        let hasher = KeyHasher::new(5);
        let elements = [&b"a"[..], b"12", b"", b"-0", b"long, with blanks"];
        let described = |value: Value<'_>| {
            let mut line = Vec::new();
            value.describe(hasher, &mut line);
            line
        };
        let small = |encoding, fill: &dyn Fn(&mut PackedMut<'_>, &[u8], f64)| {
            let mut bytes = Vec::new();
            let mut packed = PackedMut::new(&mut bytes);
            let scores = [1.5, 0.0, 3.0, 3.0, f64::INFINITY];
            elements.iter().zip(scores).for_each(|(one, score)| fill(&mut packed, one, score));
            described(Value::Encoded(encoding, &bytes))
        };
        let large = |encoding, fill: &dyn Fn(&mut Large, &[u8], f64)| {
            let mut large = Large::new(encoding, hasher).unwrap();
            let scores = [1.5, 0.0, 3.0, 3.0, f64::INFINITY];
            elements.iter().zip(scores).for_each(|(one, score)| fill(&mut large, one, score));
            described(Value::Large(&large))
        };
        let hash = small(Encoding::PackedHash, &|packed, one, _| {
            assert_eq!(packed.set_pair(one.into(), one.into()), Ok(true));
        });
        let list =
            small(Encoding::PackedList, &|packed, one, _| packed.push_back(one.into()).unwrap());
        let set =
            small(Encoding::PackedSet, &|packed, one, _| packed.push_back(one.into()).unwrap());
        let sorted = small(Encoding::PackedSortedSet, &|packed, one, score| {
            assert_eq!(packed.set_score(one.into(), score), Ok(None));
        });
        let of_large = |encoding| {
            large(encoding, &|large, one, score| match large {
                Large::Hash(fields) => assert!(fields.insert(one, one, None)),
                Large::List(list) => list.push_back(one.into()),
                Large::Set(members) => assert!(members.insert(one)),
                Large::SortedSet(set) => assert_eq!(set.insert(one, score), None),
                Large::Stream(_) => panic!("no stream is small"),
            })
        };
        assert_eq!(hash, of_large(Encoding::Hash));
        assert_eq!(list, of_large(Encoding::List));
        assert_eq!(set, of_large(Encoding::Set));
        assert_eq!(sorted, of_large(Encoding::SortedSet));
        // A client can tell a score of minus zero from zero, so the digest must too.
        let negative = small(Encoding::PackedSortedSet, &|packed, one, score| {
            let score = if score == 0.0 { -0.0 } else { score };
            assert_eq!(packed.set_score(one.into(), score), Ok(None));
        });
        assert_ne!(negative, sorted);
    }

    #[test]
    fn a_value_arrives_as_it_was_sent() {
        for encoding in Encoding::ALL.into_iter().filter(|encoding| encoding.is_string()) {
            let sent = ValueBuf::Encoded(encoding, b"12".to_vec());
            let bytes = rmp_serde::to_vec(&sent).unwrap();
            assert_eq!(rmp_serde::from_slice::<ValueBuf>(&bytes).unwrap(), sent);
        }
        let novel = rmp_serde::to_vec(&(31u8, serde_bytes::Bytes::new(b"12"))).unwrap();
        let refused = rmp_serde::from_slice::<ValueBuf>(&novel).unwrap_err().to_string();
        assert!(refused.contains("unknown encoding 31"), "{refused}");
    }
}
