use super::*;
use crate::dump::crc64::crc64;
use crate::dump::sealed;
use std::io::{BufReader, Read};

/// Records with every opcode of Redis, and with each kind of value that is skipped.
#[rustfmt::skip]
const RECORDS: &[&[u8]] = &[
    b"\xfa\x09redis-ver\x058.8.0",
    b"\xf5\x04code",
    b"\xf6\x03old\x03lua\x01\x01d\x04code",
    b"\xf7\x81\xbd\xe7-\xa2\xbb\x1e\xb4\x00\x02\x01\x03abcd\x04abcdefgh\x00",
    b"\xfe\x03\xfb\x02\x01\xf4\x07\x02\x01",
    b"\xfd\x02\x00\x00\x00\xf8\x40\x99\x00\x01a\xc1\x39\x30",
    b"\xfc\x07\x00\x00\x00\x00\x00\x00\x00\xf9\xc8\xf3\x01kmet\x05\x02xy\x00\x00\x01b\xc3\x09@F\x01xx\xe09\x00\x01xx",
    b"\x07\x01c\x81\xbd\xe7-\xa2\xbb\x1e\xb4\x00\x01\x02\x05\x01a\x00",
    b"\x1c\x01d\x02\x01\x00\x00\x03\x01x\x05\x01\x01\x00\x00\x00\x00\x00\x00\x00",
    b"\x02\x01e\x00",
    b"\x09\x01f\x0d\x02\x01f\x01\x02v..\x017\x00\x00\xff",
];

/// Returns a file with a checksum.
fn file(header: &str, records: &[&[u8]]) -> Vec<u8> {
    let mut bytes = [header.as_bytes(), &records.concat(), &[opcode::END]].concat();
    bytes.extend(crc64(&bytes).to_le_bytes());
    bytes
}

/// Reads a file in parts of 32 bytes, and describes each record.
fn read(source: &mut dyn BufRead) -> Result<Vec<String>, RdbError> {
    let (mut reader, mut lines) = (RdbReader::open(source)?, Vec::new());
    loop {
        let record = reader.record()?;
        lines.push(match &record {
            RdbRecord::Key(RdbKey { db, name, expires, has_metadata }) => {
                let mut lengths = Vec::new();
                let value = match reader.value(32, &mut |part, _| lengths.push(part.length()))? {
                    ValueEnd::Last(last) => {
                        lengths.push(last.length());
                        format!("{} {lengths:?}", last.value_type().name())
                    }
                    ValueEnd::Empty => "empty".to_owned(),
                    ValueEnd::Unsupported(description) => description,
                };
                let expires = expires.map(|at| at.0);
                format!("{db} {} {expires:?} {has_metadata}: {value}", name.escape_ascii())
            }
            RdbRecord::Aux(text, _) | RdbRecord::Library(text) => text.escape_ascii().to_string(),
            RdbRecord::Unsupported(text) | RdbRecord::Note(text) => text.clone(),
            RdbRecord::End { has_checksum } => format!("end {has_checksum}"),
        });
        if matches!(record, RdbRecord::End { .. }) {
            return Ok(lines);
        }
    }
}

fn error(bytes: &[u8]) -> String {
    read(&mut &*bytes).unwrap_err().to_string()
}

#[test]
fn all_records_are_read_and_nothing_after_them() {
    let expected = [
        "redis-ver",
        "code",
        "function \"old\" from a release candidate of Redis 7.0",
        "the global data of module type vectorset is dropped",
        "3 a Some(2000) false: string [5]",
        "3 b Some(7) true: string [32, 32, 6]",
        "3 c None false: a value of module type vectorset",
        "3 d None false: a value of type array",
        "3 e None false: empty",
        "3 f None false: hash [1, 1]",
        "end true",
    ];
    let bytes = [&file("REDIS0014", RECORDS)[..], b"PING"].concat();
    for capacity in [1, 7, 4096] {
        let (mut source, mut rest) =
            (BufReader::with_capacity(capacity, &bytes[..]), String::new());
        assert_eq!(read(&mut source).unwrap(), expected);
        source.read_to_string(&mut rest).unwrap();
        assert_eq!(rest, "PING");
    }
}

#[test]
fn checksum_may_be_absent_or_disabled() {
    for bytes in [&b"REDIS0001\xff"[..], b"REDIS0004\xff", b"REDIS0005\xff\0\0\0\0\0\0\0\0"] {
        assert_eq!(read(&mut &*bytes).unwrap(), ["end false"]);
    }
}

#[test]
fn truncation_and_bit_flips_are_reported_with_an_offset() {
    let bytes = file("REDIS0014", RECORDS);
    for length in 0..bytes.len() {
        assert!(error(&bytes[..length]).starts_with(&format!("unexpected end at byte {length}:")));
    }
    // The header is excluded, because a lower version has no checksum.
    for bit in 9 * 8..bytes.len() * 8 {
        let mut damaged = bytes.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert!(error(&damaged).contains(" byte "), "bit {bit}");
    }
}

#[test]
fn forged_lengths_allocate_nothing() {
    const HUGE: &[u8] = b"\x81\x7f\xff\xff\xff\xff\xff\xff\xff";
    for code in 0..=crate::dump::code::ARRAY {
        for prefix in [&b""[..], b"\x01", b"\xc3\x01"] {
            error(&file("REDIS0014", &[&[code], b"\x01k", prefix, HUGE]));
        }
    }
}

#[test]
fn unknown_formats_are_named() {
    let cases = [
        (file("REDIS0015", &[]), "unknown version \"REDIS0015\""),
        (file("REDIS0080", &[]), "unknown version"),
        (file("VALKEY081", &[]), "unknown version"),
        (file("*1\r\n$4\r\nP", &[]), "append-only file"),
        (file("REDIS0014", &[b"\x63\x01k"]), "unknown type 99 at byte 12"),
        (file("VALKEY080", &[b"\x18\x01k"]), "unknown type 24"),
        (file("REDIS0014", &[b"\xf2"]), "unknown opcode 242 at byte 9"),
        (file("REDIS0008", &[b"\x06\x01k\x81\xbd\xe7-\xa2\xbb\x1e\xb4\x00"]), "type vectorset"),
    ];
    for (bytes, expected) in cases {
        assert!(error(&bytes).contains(expected), "{}", error(&bytes));
    }
}

#[test]
fn keys_of_a_slot_that_valkey_is_importing_are_unsupported() {
    // The slots of `a` and `b` are 15495 and 3300.
    let records: [&[u8]; 3] = [b"\xf3\x03job\x01\x00\x50\x00", b"\0\x01a\x01v", b"\0\x01b\x01v"];
    let lines = read(&mut &file("VALKEY080", &records)[..]).unwrap();
    assert_eq!(lines[0], "0 a None false: string [1]");
    assert_eq!(lines[1], "0 b None false: a copy from an unfinished slot migration");
}

#[test]
fn long_compressed_string_is_split_without_losing_back_references() {
    // The text repeats at a distance close to the longest that LZF can refer back.
    let period =
        (0..8_000u32).map(|at| (at.wrapping_mul(at).wrapping_mul(2_654_435_761) >> 24) as u8);
    let string = period.collect::<Vec<u8>>().repeat(100);
    let mut payload = crate::dump::payload::PayloadWriter::new(crate::dump::code::STRING, 0);
    payload.string(&string);
    let (payload, mut joined) = (payload.finish(), Vec::<u8>::new());
    assert!(payload.len() < string.len() / 2);
    let end = crate::dump::decode_parts(&payload, 1000, &mut |part| {
        joined.extend(part.string().unwrap())
    });
    let Ok(ValueEnd::Last(last)) = end else { panic!("{end:?}") };
    assert!([&joined, last.string().unwrap()].concat() == string);
}

#[test]
fn oversized_element_is_skipped_to_the_end_of_its_value() {
    let length = 33u32 << 20;
    let list =
        [b"\x01\x03\x01a\x80", &length.to_be_bytes()[..], &vec![0; length as usize], b"\x01b"];
    let end = crate::dump::decode_parts(&sealed(list.concat(), 9), 1000, &mut drop);
    assert!(matches!(end, Ok(ValueEnd::Unsupported(text)) if text.contains("32 MiB")));
}

#[test]
fn oversized_key_and_overflowed_counters_are_unsupported_and_skipped() {
    const OVERFLOWED: &[u8] = b"\x81\x80\0\0\0\0\0\0\0";
    const EMPTY_STREAM: &[u8] = b"\x13\x01s\0\0\0\0\0\0\0\0";
    let name = vec![b'k'; TEXT_BYTES_MAX + 1];
    let key = [b"\0\x80", &(name.len() as u32).to_be_bytes()[..], &name, b"\x01v"].concat();
    let added = [EMPTY_STREAM, OVERFLOWED, b"\0"].concat();
    let group = [EMPTY_STREAM, b"\0\x01\x01g\0\0", OVERFLOWED, b"\0\0"].concat();
    let bytes = file("REDIS0010", &[&key, &added, &group]);
    let expected = [
        "a key name of 16777217 bytes in database 0",
        "0 s None false: a stream whose entries-added counter is 2^63 or more",
        "0 s None false: a stream whose entries-read counter is 2^63 or more",
        "end true",
    ];
    assert_eq!(read(&mut &bytes[..]).unwrap(), expected);
}
