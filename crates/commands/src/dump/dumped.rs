//! Decodes the value in a payload into its elements.

use super::code;
use super::intset::read_intset;
use super::legacy::{read_ziplist, read_zipmap};
use super::listpack::ListpackEntries;
use super::payload::PayloadReader;
use super::stream::{DumpedStream, StreamLayout, read_stream};
use super::strings::Strings;
use quorate_store::fields::EXPIRY_MAX;

/// A value decoded from a payload. Lists, sets, hashes and sorted sets are never empty.
///
/// Members and fields may contain duplicates, which are detected when the set or hash is built.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Dumped {
    /// A string.
    String(Vec<u8>),
    /// The elements of a list.
    List(Strings),
    /// The members of a set.
    Set(Strings),
    /// The alternating fields and values of a hash.
    Hash(Strings),
    /// The alternating fields and values of a hash, and each field's expiry as a Unix time in
    /// milliseconds (0 for no expiry).
    ExpiringHash(Strings, Vec<u64>),
    /// The members of a sorted set and their scores, which are never NaN.
    SortedSet(Strings, Vec<f64>),
    /// A stream.
    Stream(Box<DumpedStream>),
}

impl Dumped {
    /// Decodes a value of type `code`. Returns `None` if the value is malformed or does not consume
    /// the rest of the payload.
    pub(super) fn read(code: u8, payload: &mut PayloadReader<'_>) -> Option<Dumped> {
        let value = Dumped::read_value(code, payload)?;
        let holds_some = match &value {
            Dumped::String(_) | Dumped::Stream(_) => true,
            Dumped::List(strings) | Dumped::Set(strings) => !strings.is_empty(),
            Dumped::Hash(strings) => !strings.is_empty() && strings.len() % 2 == 0,
            Dumped::ExpiringHash(_, moments) => !moments.is_empty(),
            Dumped::SortedSet(_, scores) => !scores.is_empty(),
        };
        (holds_some && payload.rest().is_empty()).then_some(value)
    }

    fn read_value(code: u8, payload: &mut PayloadReader<'_>) -> Option<Dumped> {
        let mut strings = Strings::default();
        let into = &mut strings;
        Some(match code {
            code::STRING => {
                let mut string = Vec::new();
                payload.append_string(&mut string)?;
                Dumped::String(string)
            }
            code::LIST | code::SET | code::HASH => {
                let each = if code == code::HASH { 2 } else { 1 };
                for _ in 0..payload.count(each)? * each {
                    into.append(|bytes| payload.append_string(bytes))?;
                }
                match code {
                    code::LIST => Dumped::List(strings),
                    code::SET => Dumped::Set(strings),
                    _ => Dumped::Hash(strings),
                }
            }
            code::LIST_ZIPLIST => {
                read_ziplist(&payload.string()?, into)?;
                Dumped::List(strings)
            }
            code::LIST_QUICKLIST => {
                for _ in 0..payload.count(1)? {
                    read_ziplist(&payload.string()?, into)?;
                }
                Dumped::List(strings)
            }
            code::LIST_QUICKLIST_2 => {
                for _ in 0..payload.count(2)? {
                    match payload.length()? {
                        code::PLAIN_NODE => into.append(|bytes| payload.append_string(bytes))?,
                        code::PACKED_NODE => read_listpack(&payload.string()?, into)?,
                        _ => return None,
                    }
                }
                Dumped::List(strings)
            }
            code::SET_INTSET => {
                read_intset(&payload.string()?, into)?;
                Dumped::Set(strings)
            }
            code::SET_LISTPACK => {
                read_listpack(&payload.string()?, into)?;
                Dumped::Set(strings)
            }
            code::HASH_ZIPMAP => {
                read_zipmap(&payload.string()?, into)?;
                Dumped::Hash(strings)
            }
            code::HASH_ZIPLIST => {
                read_ziplist(&payload.string()?, into)?;
                Dumped::Hash(strings)
            }
            code::HASH_LISTPACK => {
                read_listpack(&payload.string()?, into)?;
                Dumped::Hash(strings)
            }
            code::HASH_EXPIRING => read_expiring(payload)?,
            code::HASH_EXPIRING_LISTPACK => {
                // Skip the earliest expiry time, which can be derived from the fields.
                payload.array::<8>()?;
                read_listpack(&payload.string()?, into)?;
                split(&strings, 3, |moment| {
                    let moment = std::str::from_utf8(moment).ok()?.parse().ok()?;
                    (moment <= EXPIRY_MAX.0).then_some(moment)
                })
                .map(|(fields, moments)| Dumped::ExpiringHash(fields, moments))?
            }
            code::SORTED_SET | code::SORTED_SET_2 => {
                let mut scores = Vec::new();
                for _ in 0..payload.count(2)? {
                    into.append(|bytes| payload.append_string(bytes))?;
                    scores.push(match code {
                        code::SORTED_SET => read_text_score(payload)?,
                        _ => number(f64::from_le_bytes(payload.array()?))?,
                    });
                }
                Dumped::SortedSet(strings, scores)
            }
            code::SORTED_SET_ZIPLIST | code::SORTED_SET_LISTPACK => {
                match code {
                    code::SORTED_SET_ZIPLIST => read_ziplist(&payload.string()?, into)?,
                    _ => read_listpack(&payload.string()?, into)?,
                }
                let (members, scores) = split(&strings, 2, parse_score)?;
                Dumped::SortedSet(members, scores)
            }
            code::STREAM => stream(payload, StreamLayout::First)?,
            code::STREAM_2 => stream(payload, StreamLayout::Counted)?,
            code::STREAM_3 => stream(payload, StreamLayout::Active)?,
            _ => return None,
        })
    }
}

/// Returns the total decompressed size in bytes of the strings in a value of type `code`. It reads
/// only their lengths and decompresses nothing. Returns `None` if the value is malformed.
pub(super) fn unpacked_bytes(code: u8, payload: &mut PayloadReader<'_>) -> Option<usize> {
    let groups = match code {
        code::LIST | code::SET | code::HASH | code::SORTED_SET | code::SORTED_SET_2 => {
            payload.length()?
        }
        code::LIST_QUICKLIST | code::LIST_QUICKLIST_2 => payload.length()?,
        code::STREAM | code::STREAM_2 | code::STREAM_3 => payload.length()?,
        code::HASH_EXPIRING => {
            payload.array::<8>()?;
            payload.length()?
        }
        code::HASH_EXPIRING_LISTPACK => {
            payload.array::<8>()?;
            1
        }
        _ => 1,
    };
    let mut bytes = 0usize;
    for _ in 0..groups {
        if matches!(code, code::LIST_QUICKLIST_2 | code::HASH_EXPIRING) {
            payload.length()?;
        }
        bytes = bytes.saturating_add(payload.skip_string()?);
        bytes = bytes.saturating_add(match code {
            code::HASH | code::HASH_EXPIRING => payload.skip_string()?,
            code::STREAM | code::STREAM_2 | code::STREAM_3 => payload.skip_string()?,
            code::SORTED_SET => read_text_score(payload).map(|_| 0)?,
            code::SORTED_SET_2 => payload.array::<8>().map(|_| 0)?,
            _ => 0,
        });
    }
    Some(bytes)
}

fn stream(payload: &mut PayloadReader<'_>, layout: StreamLayout) -> Option<Dumped> {
    read_stream(payload, layout).map(|stream| Dumped::Stream(Box::new(stream)))
}

fn read_listpack(listpack: &[u8], strings: &mut Strings) -> Option<()> {
    let mut entries = ListpackEntries::new(listpack)?;
    while !entries.ended()? {
        entries.entry()?.append_to(strings)?;
    }
    Some(())
}

/// Reads a hash with field expiry, in which each field is preceded by its expiry time.
fn read_expiring(payload: &mut PayloadReader<'_>) -> Option<Dumped> {
    let first = u64::from_le_bytes(payload.array()?);
    let (mut strings, mut moments) = (Strings::default(), Vec::new());
    for _ in 0..payload.count(3)? {
        // The stored number is the offset from the earliest expiry plus 1. Zero means no expiry.
        let moment = match payload.length()? {
            0 => 0,
            after => first.checked_add(after - 1).filter(|moment| *moment <= EXPIRY_MAX.0)?,
        };
        moments.push(moment);
        strings.append(|bytes| payload.append_string(bytes))?;
        strings.append(|bytes| payload.append_string(bytes))?;
    }
    Some(Dumped::ExpiringHash(strings, moments))
}

/// Removes the last string from each run of `group` strings and parses it with `read`. Returns the
/// remaining strings and the parsed values.
fn split<T>(
    strings: &Strings,
    group: usize,
    read: impl Fn(&[u8]) -> Option<T>,
) -> Option<(Strings, Vec<T>)> {
    if !strings.len().is_multiple_of(group) {
        return None;
    }
    let (mut retained, mut taken) = (Strings::default(), Vec::new());
    for (index, string) in strings.iter().enumerate() {
        if index % group == group - 1 {
            taken.push(read(string)?);
        } else {
            retained.push(string)?;
        }
    }
    Some((retained, taken))
}

fn number(score: f64) -> Option<f64> {
    (!score.is_nan()).then_some(score)
}

fn parse_score(text: &[u8]) -> Option<f64> {
    number(std::str::from_utf8(text).ok()?.parse().ok()?)
}

/// Reads a score in length-prefixed text form. The lengths 0xfd, 0xfe and 0xff stand for NaN
/// (rejected), infinity and negative infinity.
fn read_text_score(payload: &mut PayloadReader<'_>) -> Option<f64> {
    match payload.byte()? {
        0xff => Some(f64::NEG_INFINITY),
        0xfe => Some(f64::INFINITY),
        0xfd => None,
        length => parse_score(payload.take(length.into())?),
    }
}
