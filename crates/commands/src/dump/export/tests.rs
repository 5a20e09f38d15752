//! Tests of the export against in-memory partitions.

use super::*;
use crate::dump::crc64::crc64;
use quorate_base::ids::{TableIndex, TableSet};
use quorate_store::fields::Fields;
use quorate_store::number::parse_int;
use quorate_store::pages::PagedItem;
use quorate_store::tables::{Access, Expires, KeyHasher, Tables};
use quorate_store::value::Large;
use quorate_store::value::Value;

const NOW: Millis = Millis(1_000);

fn put(tables: &mut Tables, key: &str, value: &[u8], expires: Expires) {
    let hash = tables.hasher().hash(key.as_bytes());
    tables.begin(Millis(1), Access::Write);
    tables.put(TableIndex::default(), hash, key.as_bytes(), value, expires);
}

/// Returns `length` bytes that do not compress.
fn noise(length: usize) -> Vec<u8> {
    let words = (0..length / 8).map(|n| KeyHasher::new(1).hash(&n.to_le_bytes()));
    words.flat_map(u64::to_le_bytes).collect()
}

fn begin(partitions: &mut [Tables]) -> Export {
    let images = (0..).zip(partitions).map(|(partition, tables)| {
        let begun = tables.begin_backup(1, TableSet::default()).unwrap();
        let token = begun.token.to_string().into_bytes();
        ImageHandle { partition, token, keys: begun.items, now_ms: NOW.0 }
    });
    let source = ExportSource { images: images.collect(), libraries: Vec::new(), created: NOW };
    Export::new(source, RdbTarget::Redis70)
}

/// Executes a request for a chunk. Returns the partition and the chunk.
fn serve(partitions: &mut [Tables], request: &ArgvBuf) -> (usize, Vec<u8>) {
    let [partition, token, position] =
        [2, 3, 4].map(|at| parse_int(request.argv().get(at)).unwrap());
    let Tables { backups, keyspace, .. } = &mut partitions[partition as usize];
    let chunk = backups.piece(keyspace, token as u64, position as u64);
    (partition as usize, chunk.unwrap().to_vec())
}

/// Exports the partitions to a driver that takes `write_ms` for each write. Returns the file, and
/// the longest time for which the last partition was not read.
fn export(partitions: &mut [Tables], write_ms: u64) -> (Vec<u8>, u64) {
    let mut export = begin(partitions);
    let (mut file, mut chunk, mut mono) = (Vec::new(), Vec::new(), 0);
    let (mut last_read, mut longest_gap) = (0, 0);
    loop {
        match export.step(&chunk, mono).unwrap() {
            ExportStep::Read(request) => {
                // Only a refresh may read while output is waiting.
                assert!(
                    write_ms > 0 || export.output.len() + export.writer.buffered() < WRITE_BYTES
                );
                let (partition, bytes) = serve(partitions, &request);
                chunk = bytes;
                if partition == partitions.len() - 1 {
                    (last_read, longest_gap) = (mono, longest_gap.max(mono - last_read));
                }
            }
            ExportStep::Write(bytes) => {
                assert!(bytes.len() <= WRITE_BYTES);
                file.extend(bytes);
                mono += write_ms;
            }
            ExportStep::Done => return (file, longest_gap),
        }
    }
}

#[test]
fn slow_reader_gets_the_same_file_and_keeps_all_images_alive() {
    let mut partitions = [7, 8].map(|seed| Tables::new(KeyHasher::new(seed)));
    put(&mut partitions[0], "long", &noise(8 * WRITE_BYTES), Expires::Never);
    for n in 0..600 {
        put(&mut partitions[n % 2], &format!("key{n}"), &noise(1_000), Expires::Never);
    }
    let (file, _) = export(&mut partitions, 0);
    let (body, crc) = file.split_last_chunk().unwrap();
    assert_eq!(crc64(body), u64::from_le_bytes(*crc));
    let (slow, longest_gap) = export(&mut partitions, REFRESH_MS / 2);
    assert!(slow == file);
    assert_eq!(longest_gap, REFRESH_MS);
}

#[test]
fn expired_keys_are_omitted_and_others_keep_their_expiry() {
    let mut partitions = [Tables::new(KeyHasher::new(7))];
    put(&mut partitions[0], "gone", b"x", Expires::At(NOW));
    put(&mut partitions[0], "k", b"v", Expires::At(Millis(0x1234)));
    let (file, _) = export(&mut partitions, 0);
    assert!(file.starts_with(b"REDIS0010"));
    let keys = b"ctime\xc0\x01\xfe\x00\xfc\x34\x12\0\0\0\0\0\0\x00\x01k\x01v\xff";
    assert!(file[..file.len() - 8].ends_with(keys), "{}", file.escape_ascii());
}

#[test]
fn damaged_or_truncated_image_fails_the_export() {
    let damages: [fn(&mut Vec<u8>); 2] = [|chunk| chunk[20] ^= 1, Vec::clear];
    for damage in damages {
        let mut partitions = [Tables::new(KeyHasher::new(7))];
        put(&mut partitions[0], "key", b"value", Expires::Never);
        let mut export = begin(&mut partitions);
        let Ok(ExportStep::Read(request)) = export.step(&[], 0) else { panic!("no read") };
        let (_, mut chunk) = serve(&mut partitions, &request);
        damage(&mut chunk);
        assert!(export.step(&chunk, 0).unwrap_err().to_string().contains("partition 0 is damaged"));
    }
}

#[test]
fn field_expiry_is_a_loss_only_if_it_is_still_to_come() {
    let write = |target, expiries: &[Option<u64>]| {
        let mut fields = Fields::new(KeyHasher::new(7));
        for (name, expires) in (b'a'..).zip(expiries) {
            fields.insert(&[name], b"v", expires.map(Millis));
        }
        let (hash, table) = (Large::Hash(fields), TableIndex::default());
        let value = Value::Large(&hash);
        let mut writer = RdbWriter::new(target, NOW, &[]);
        writer.set_time(NOW);
        writer.take();
        writer.put(PagedItem { table, key: b"h", value, expires: None, last_access: 0 });
        (writer.take().escape_ascii().to_string(), writer.losses().count())
    };
    let plain = r"\xfe\x00\x04\x01h\x01\x01a\x01v";
    assert_eq!(write(RdbTarget::Redis70, &[None, Some(5)]), (plain.into(), 0));
    assert_eq!(write(RdbTarget::Valkey8, &[Some(2_000), Some(5)]), (plain.into(), 1));
    assert_eq!(write(RdbTarget::Redis74, &[Some(5)]), (String::new(), 0));
    let valkey = r"\xfe\x00\x16\x01h\x01\x01a\x01v\xd0\x07\x00\x00\x00\x00\x00\x00";
    assert_eq!(write(RdbTarget::Valkey9, &[Some(2_000)]), (valkey.into(), 0));
}
