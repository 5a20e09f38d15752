//! `admin restore --merge`: adds a backup's keys to tables that applications are using.
//!
//! A key is written only if it is absent, and it appears with its whole value and its expiry or not
//! at all. Most values need one conditional command, such as `SET NX`. A value that needs several
//! commands is built under a *staging key* in the same slot, and then renamed:
//!
//! ```text
//! RESTORE-NATIVE quorate-merge:5f3a…:812 piece      for each piece
//! PEXPIREAT      quorate-merge:5f3a…:812 time
//! HLEN           quorate-merge:5f3a…:812            reveals an eviction or a flush between pieces
//! RENAMENX       quorate-merge:5f3a…:812 cart:7
//! ```
//!
//! No epoch revokes a `RENAMENX`. A late one is harmless, because a staging key's name is random,
//! and is never used for another value. Each merge first deletes the staging keys of earlier ones.

use super::retry::RetryingClient;
use super::writer::{Existing, Writer};
use super::{fence, show_key, unexpected_reply};
use crate::output::Failure;
use quorate_base::ids::{Millis, TableIndex, TableSet};
use quorate_base::slots::slot_of;
use quorate_commands::dump::backup::{Commands, commands};
use quorate_resp::Value;
use quorate_store::pages::PagedItem;
use quorate_store::value::Large;
use quorate_store::value::Value as StoredValue;

/// The start of the name of every staging key.
const STAGING_PREFIX: &str = "quorate-merge:";

/// The `COUNT` of each `SCAN` for staging keys.
const SCAN_COUNT: &[u8] = b"4000";

/// The time in ms by which the cluster's clock may be ahead of the tool's.
const CLOCK_MARGIN_MS: u64 = 60_000;

/// The number of keys, and of their bytes, at which a [`Survey`] sends its queries.
const SURVEY_KEYS: usize = 1_024;
const SURVEY_BYTES: usize = 256 << 10;

/// A search for the keys of a backup that exist in the cluster. It changes nothing.
pub(super) struct Survey<'c, 'a> {
    client: &'c mut RetryingClient<'a>,
    /// The keys that have yet to be looked up, and their total size in bytes.
    pending: Vec<(TableIndex, Vec<u8>)>,
    bytes: usize,
    existing: Existing,
}

impl<'c, 'a> Survey<'c, 'a> {
    pub(super) fn new(client: &'c mut RetryingClient<'a>) -> Self {
        Survey { client, pending: Vec::new(), bytes: 0, existing: Existing::default() }
    }

    /// Queues the lookup of an item's key.
    pub(super) fn add(&mut self, item: &PagedItem<'_>) -> Result<(), Failure> {
        self.pending.push((item.table, item.key.to_vec()));
        self.bytes += item.key.len();
        let is_full = self.pending.len() >= SURVEY_KEYS || self.bytes >= SURVEY_BYTES;
        if is_full { self.look_up() } else { Ok(()) }
    }

    /// Returns the keys that exist.
    pub(super) fn finish(mut self) -> Result<Existing, Failure> {
        self.look_up()?;
        Ok(self.existing)
    }

    fn look_up(&mut self) -> Result<(), Failure> {
        self.pending.sort_unstable();
        for keys in self.pending.chunk_by(|one, other| one.0 == other.0) {
            let exists = keys.iter().map(|(_, key)| vec![b"EXISTS".to_vec(), key.clone()]);
            let replies = self.client.replies_in(keys[0].0.index() as u64, exists)?;
            for ((_, key), reply) in keys.iter().zip(replies) {
                match reply {
                    Value::Int(0) => {}
                    Value::Int(_) => self.existing.add(|| show_key(key)),
                    other => return Err(unexpected_reply(&other)),
                }
            }
        }
        self.pending.clear();
        self.bytes = 0;
        Ok(())
    }
}

/// Writes `item` unless its key exists. `writer` must keep existing keys, and have selected the
/// item's table.
pub(super) fn add(
    writer: &mut Writer<'_>,
    client: &mut RetryingClient<'_>,
    item: &PagedItem<'_>,
    piece_bytes: usize,
) -> Result<(), Failure> {
    let Commands::One(mut args) = commands(*item, piece_bytes, false) else {
        return add_in_pieces(writer, client, item, piece_bytes)
            .map_err(|failure| failure.about(format!("key {:?}", show_key(item.key))));
    };
    if args[0] == b"SET" {
        args.push(b"NX".to_vec());
    } else {
        assert_eq!(args.pop().as_deref(), Some(&b"REPLACE"[..]), "a strong value is restored");
    }
    writer.write(&args)
}

fn add_in_pieces(
    writer: &mut Writer<'_>,
    client: &mut RetryingClient<'_>,
    item: &PagedItem<'_>,
    piece_bytes: usize,
) -> Result<(), Failure> {
    const LOST: &str = "its staging key was evicted or deleted";
    if writer.query("EXISTS", item.key)? != Value::Int(0) {
        writer.existing(item.key).add(|| show_key(item.key));
        return Ok(());
    }
    let (staging, table) = (staging_key(item.key)?, item.table.index() as u64);
    let Commands::Sequence(mut writes) =
        commands(PagedItem { key: &staging, ..*item }, piece_bytes, false)
    else {
        unreachable!("the number of commands does not depend on the key");
    };
    writes.try_for_each(|args| writer.write_in_order(&args))?;
    // A type without a length rejects a piece whose predecessors are missing, so its key need only exist.
    let measure = item.value.encoding().value_type().info().length_command;
    let length = match writer.query(measure.unwrap_or("EXISTS"), &staging)? {
        Value::Int(length) => length.unsigned_abs(),
        other => return Err(unexpected_reply(&other)),
    };
    let length_min = measure.map_or(1, |_| length_min(item.value));
    let may_expire = item.expires.is_some() || length_min == 0;
    if length < length_min && !(length == 0 && may_expire) {
        return Err(LOST.into());
    }
    match client.reply_in(table, &[b"RENAMENX", &staging[..], item.key])? {
        Value::Int(1) => {}
        Value::Int(_) => {
            client.call_in(table, &[b"UNLINK", &staging[..]])?;
            writer.existing(item.key).add(|| show_key(item.key));
        }
        // The value has expired, or an attempt whose reply was lost has renamed it.
        Value::Error(error) if error == "ERR no such key" => {
            if writer.query("EXISTS", item.key)? != Value::Int(0) {
                writer.existing(item.key).uncertain += 1;
            } else if !may_expire {
                return Err(LOST.into());
            }
        }
        other => return Err(unexpected_reply(&other)),
    }
    Ok(())
}

/// Returns the smallest length that a complete copy of `value` can have now. The length of a hash
/// falls as its fields expire.
fn length_min(value: StoredValue<'_>) -> u64 {
    let length = match value {
        StoredValue::Encoded(_, string) => string.len(),
        StoredValue::Large(Large::Hash(fields)) => {
            fields.live(Millis(quorate_sys::clock::wall_clock().0 + CLOCK_MARGIN_MS))
        }
        StoredValue::Large(large) => large.len(),
    };
    length as u64
}

/// Returns a new name in the slot of `key`, so that the rename stays within one partition.
///
/// A hash tag cannot name the slot of every key, for example of `a}b`. The name therefore ends in
/// the first number that gives it the right slot, which takes about 16,000 attempts.
fn staging_key(key: &[u8]) -> Result<Vec<u8>, Failure> {
    let random = getrandom::u64().map_err(|error| format!("cannot get random bytes: {error}"))?;
    let mut name = format!("{STAGING_PREFIX}{random:016x}:").into_bytes();
    let (stem, slot) = (name.len(), slot_of(key));
    for number in 0_u64.. {
        name.truncate(stem);
        name.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
        if slot_of(&name) == slot {
            break;
        }
    }
    Ok(name)
}

/// Deletes the staging keys that failed merges have left in `tables`. A concurrent merge that loses
/// one fails, and can be resumed.
pub(super) fn remove_staging_keys(
    client: &mut RetryingClient<'_>,
    tables: TableSet,
) -> Result<(), Failure> {
    let pattern = format!("{STAGING_PREFIX}{}:[0-9]*", "[0-9a-f]".repeat(16));
    for table in tables.iter().map(|table| table.index() as u64) {
        // A late piece would otherwise recreate its staging key.
        fence::end_epoch(client, table)?;
        let mut cursor = b"0".to_vec();
        loop {
            let scan: [&[u8]; 6] =
                [b"SCAN", &cursor, b"MATCH", pattern.as_bytes(), b"COUNT", SCAN_COUNT];
            let reply = client.call_in(table, &scan)?;
            let Value::Array(page) = &reply else { return Err(unexpected_reply(&reply)) };
            let [Value::Bulk(next), Value::Array(keys)] = &page[..] else {
                return Err(unexpected_reply(&reply));
            };
            for key in keys {
                let Value::Bulk(key) = key else { return Err(unexpected_reply(key)) };
                client.call_in(table, &[b"UNLINK", &key[..]])?;
            }
            if next == b"0" {
                break;
            }
            cursor.clone_from(next);
        }
    }
    Ok(())
}
