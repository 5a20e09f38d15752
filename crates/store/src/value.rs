//! The types of values and their encodings.
//!
//! A value has a **type**, which clients see through `TYPE`, and an **encoding**, which is its
//! representation in memory. One number, the [`Encoding`], identifies both. It is stored with each
//! key, and precedes the value in snapshots, prepared transactions and messages between nodes. A
//! transferred value therefore keeps its `OBJECT ENCODING`.
//!
//! The number is followed by the value's **content**: the bytes of a string, or the [packed](crate::packed) form
//! of a small collection. A [`Large`] collection is stored in separate allocations and is
//! serialised in pieces.
//!
//! Each type has a [`descriptor`], and a row in the registry in [`types`].

pub mod descriptor;
pub mod types;

pub use self::types::{Encoding, Large, ValueType};
use crate::eventual::record::Record;
use crate::key::KeyHasher;
use quorate_base::error::Damaged;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

impl Encoding {
    /// Validates `content` for this encoding. The content of a large collection must be the output
    /// of [`Large::write_whole`].
    ///
    /// # Errors
    /// Returns a description of the defect.
    pub fn check(self, content: &[u8]) -> Result<(), Damaged> {
        match self.packed_form() {
            Some(form) => (form.check)(content),
            None if self.is_string() => Ok(()),
            None if self.is_large() => {
                Large::read_whole(self, KeyHasher::unseeded(), content).map(drop)
            }
            None => Record::read_from(content)
                .map(drop)
                .ok_or("damaged record in an eventual table".into()),
        }
    }
}

/// The error for an operation on a value of the wrong type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrongType;

/// A borrowed value in its stored representation.
#[derive(Clone, Copy, Debug)]
pub enum Value<'a> {
    /// The encoding and content of a string or a packed collection.
    Encoded(Encoding, &'a [u8]),
    /// A large collection.
    Large(&'a Large),
}

impl<'a> Value<'a> {
    /// Returns the value's encoding.
    pub fn encoding(self) -> Encoding {
        match self {
            Value::Encoded(encoding, _) => encoding,
            Value::Large(large) => large.encoding(),
        }
    }

    /// Returns the content of a string or packed collection, or an empty slice for a large
    /// collection.
    pub fn content(self) -> &'a [u8] {
        match self {
            Value::Encoded(_, content) => content,
            Value::Large(_) => &[],
        }
    }

    /// Returns the approximate size in bytes: the content length, or the memory usage of a large
    /// collection.
    pub fn bytes(self) -> usize {
        match self {
            Value::Encoded(_, content) => content.len(),
            Value::Large(large) => large.bytes(),
        }
    }

    /// Appends a canonical description for comparing values. A string contributes its encoding and
    /// bytes. A collection contributes its type and a digest of its elements, so packed and large
    /// forms compare equal.
    pub fn describe(self, hasher: KeyHasher, out: &mut Vec<u8>) {
        let encoding = self.encoding();
        if encoding.value_type() == ValueType::String {
            out.push(encoding.number());
            return out.extend_from_slice(self.content());
        }
        out.extend_from_slice(encoding.value_type().name().as_bytes());
        let (mut digest, mut next) = (0_u64, Some(0));
        while let Some(at) = next {
            next = self.visit_elements(at, &mut |element| {
                digest = digest.wrapping_add(hasher.digest(element))
            });
        }
        out.extend_from_slice(&digest.to_le_bytes());
    }

    /// Passes some elements to `show`, in a byte form that is independent of the collection's
    /// encoding. A string is its own only element.
    ///
    /// The first call has the position 0. Returns the position for the next call, or `None` after
    /// the last element. Only a large collection needs several calls, and must not change between
    /// them.
    pub(crate) fn visit_elements(self, at: u64, show: &mut dyn FnMut(&[u8])) -> Option<u64> {
        match self {
            Value::Large(large) => return large.visit_elements(at, show),
            Value::Encoded(encoding, content) => match encoding.packed_form() {
                Some(form) => (form.visit_elements)(content, show),
                None => show(content),
            },
        }
        None
    }

    /// Returns whether the value is a collection without elements, which no key may hold.
    #[inline]
    pub fn is_empty_collection(self) -> bool {
        match self {
            Value::Encoded(encoding, content) => {
                encoding.packed_form().is_some_and(|form| (form.is_empty)(content))
            }
            Value::Large(large) => {
                large.is_empty() && !large.encoding().value_type().info().may_be_empty
            }
        }
    }

    /// Returns the bytes of a string.
    ///
    /// # Errors
    /// Fails if the value is not a string.
    #[inline]
    pub fn string(self) -> Result<&'a [u8], WrongType> {
        match self {
            Value::Encoded(encoding, content) if encoding.is_string() => Ok(content),
            _ => Err(WrongType),
        }
    }
}

/// Compares the contents by length and 64-bit digest.
impl PartialEq for Large {
    fn eq(&self, other: &Large) -> bool {
        let described = |large| {
            let mut line = Vec::new();
            Value::Large(large).describe(KeyHasher::unseeded(), &mut line);
            line
        };
        self.len() == other.len() && described(self) == described(other)
    }
}

/// An owned value, used to move values between tables and nodes. A large collection shares its
/// blocks with the original, so nothing is copied until it is serialised.
#[derive(Clone, Debug, PartialEq)]
pub enum ValueBuf {
    /// The encoding and content of a string, a packed collection, or a large collection that is
    /// still serialised.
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
    /// Creates a plain string value.
    pub fn string(bytes: impl Into<Vec<u8>>) -> ValueBuf {
        ValueBuf::Encoded(Encoding::Plain, bytes.into())
    }

    /// Validates `content` as [`Encoding::check`] does, and decodes it.
    ///
    /// # Errors
    /// Returns a description of the defect.
    pub fn read(
        encoding: Encoding,
        content: &[u8],
        hasher: KeyHasher,
    ) -> Result<ValueBuf, Damaged> {
        if encoding.is_large() {
            return Ok(ValueBuf::Large(Box::new(Large::read_whole(encoding, hasher, content)?)));
        }
        encoding.check(content)?;
        Ok(ValueBuf::Encoded(encoding, content.to_vec()))
    }

    /// Decodes the value if it is a serialised large collection, and otherwise returns it
    /// unchanged.
    ///
    /// # Panics
    /// Panics if the content is corrupt. External values are validated during deserialisation, so
    /// this indicates a bug.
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

    /// Returns the approximate size in bytes.
    pub fn bytes(&self) -> usize {
        self.borrow().bytes()
    }

    /// Borrows the value.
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
            .ok_or_else(|| de::Error::custom(format!("value has unknown encoding {number}")))?;
        encoding.check(&content).map_err(de::Error::custom)?;
        Ok(ValueBuf::Encoded(encoding, content.into_vec()))
    }
}

#[cfg(test)]
impl ValueBuf {
    /// Returns the content of an encoded value, mutably.
    pub(crate) fn content_mut(&mut self) -> &mut Vec<u8> {
        match self {
            ValueBuf::Encoded(_, content) => content,
            ValueBuf::Large(_) => panic!("a large collection has no contiguous content"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::packed::PackedMut;

    #[test]
    fn encoding_numbers_round_trip() {
        for (number, &encoding) in (0..).zip(Encoding::ALL) {
            assert_eq!(encoding.number(), number);
            assert_eq!(Encoding::from_number(number), Some(encoding));
        }
        assert_eq!(Encoding::from_number(Encoding::ALL.len() as u8), None);
    }

    /// Packed and large collections with the same elements have the same description, because
    /// replicas may store a collection in different forms.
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
                _ => panic!("the other types have no packed elements"),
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
    fn value_serialisation_round_trips() {
        for &encoding in Encoding::ALL.iter().filter(|encoding| encoding.is_string()) {
            let sent = ValueBuf::Encoded(encoding, b"12".to_vec());
            let bytes = rmp_serde::to_vec(&sent).unwrap();
            assert_eq!(rmp_serde::from_slice::<ValueBuf>(&bytes).unwrap(), sent);
        }
        let novel = rmp_serde::to_vec(&(31u8, serde_bytes::Bytes::new(b"12"))).unwrap();
        let refused = rmp_serde::from_slice::<ValueBuf>(&novel).unwrap_err().to_string();
        assert!(refused.contains("unknown encoding 31"), "{refused}");
    }
}
