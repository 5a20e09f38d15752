//! Loads the keys of RDB files and `DUMP` payloads into a cluster.
//!
//! The loader decodes each value itself. `RESTORE-NATIVE` is like `RESTORE`, but takes Quorate's
//! encoding:
//!
//! | Value | Commands |
//! | --- | --- |
//! | Short string | `SET` |
//! | Small collection | `RESTORE-NATIVE` |
//! | Long string | `SETRANGE` for each part |
//! | Large collection | `RESTORE-NATIVE` for each part |
//!
//! A large value is written one part at a time, after deleting any key that it replaces. Unless it
//! has expiring hash fields, its length is then checked, which can reveal an eviction or another
//! client's write. Its expiry is set last, because a part would otherwise recreate an expired key.
//!
//! Keys that have expired are written like all others. The cluster's clock decides, not the tool's.

use super::report::Report;
use super::retry::RetryingClient;
use super::selection::Selection;
use super::tables::ClusterTables;
use super::writer::{KEY_EXISTS, PIECE_BYTES, Writer, piece_bytes};
use super::{Cluster, show, show_key, unexpected_reply};
use crate::output::{Failure, Reword};
use quorate_base::ids::{Millis, TableIndex};
use quorate_commands::dump::{
    RdbError, RdbKey, RdbReader, RdbRecord, ValueEnd, ValuePart, decode_parts,
};
use quorate_resp::Value;
use quorate_store::item::Item;
use quorate_store::tables::{KeyHasher, Tables};
use quorate_store::value::ValueType;
use std::collections::BTreeMap;
use std::io::BufRead;
use std::time::Duration;

/// The default of `limits.key`, which applies if there is no cluster to ask.
const KEY_BYTES_MAX: usize = 64 << 10;

/// The average size in bytes of a key's slot in a hash table, including free slots.
const SLOT_BYTES: usize = 12;

/// The maximum number of auxiliary fields that are returned, and the maximum size of each in bytes.
const AUX_FIELDS_MAX: usize = 256;
const AUX_BYTES_MAX: usize = 1 << 10;

/// The number of bytes of a file between two reports of progress.
const PROGRESS_BYTES: u64 = 64 << 10;

/// The beginning of the error for a key that exceeds `limits.key`.
pub(super) const KEY_TOO_LONG: &str = "ERR key is longer";

const DUPLICATES: &str = "the value is corrupt: it repeats a member, a field or a name";

/// The policy for a key that exists in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OnExisting {
    /// The load fails.
    Fail,
    /// The key is overwritten.
    Replace,
}

/// The use that a [`Loader`] makes of its input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Checks that the input can be written, as quickly as possible.
    Verify,
    /// Also estimates the memory needed, and lists every unsupported key.
    DryRun,
    /// Writes the input to the cluster.
    Write(OnExisting),
}

/// A function that decodes a value. It passes every part except the last to its argument.
type ValueSource<'s> = &'s mut dyn FnMut(&mut dyn FnMut(ValuePart)) -> Result<ValueEnd, RdbError>;

/// A loader of keys into a cluster. It must not load more after an error.
pub(super) struct Loader<'a> {
    selection: &'a Selection,
    purpose: Purpose,
    /// `None` in a dry run without a cluster.
    target: Option<Target<'a>>,
    /// The approximate size of a part in bytes, and the maximum size of an argument.
    part_bytes: usize,
    /// Empty tables that supply the default encoding thresholds.
    builder: Tables,
    /// The number of keys still to pass over, because an earlier run has loaded them.
    resumed: u64,
    /// The database of the previous key.
    db: u64,
    /// The time at the start, which serves only to count the expired keys.
    now: Millis,
    report: Report,
}

/// The connections to a cluster, and what is known about it.
struct Target<'a> {
    writer: Writer<'a>,
    /// The client for commands other than writes of keys.
    client: RetryingClient<'a>,
    tables: ClusterTables,
    /// The length in bytes of the longest key that the cluster has accepted.
    key_bytes: usize,
}

/// The totals of the parts of one value that have been processed.
#[derive(Default)]
struct ValueTotals {
    parts: u64,
    length: u64,
    memory: u64,
}

impl<'a> Loader<'a> {
    /// Creates a loader that writes to `cluster`, and fails after `timeout` without progress.
    pub(super) fn new(
        cluster: &'a Cluster,
        selection: &'a Selection,
        existing: OnExisting,
        timeout: Duration,
    ) -> Result<Loader<'a>, Failure> {
        Loader::with_purpose(Some(cluster), selection, Purpose::Write(existing), timeout)
    }

    /// Creates a loader for any purpose. Without a cluster, it assumes the default configuration.
    pub(super) fn with_purpose(
        cluster: Option<&'a Cluster>,
        selection: &'a Selection,
        purpose: Purpose,
        timeout: Duration,
    ) -> Result<Loader<'a>, Failure> {
        let mut target = cluster.map(|cluster| Target {
            writer: Writer::new(cluster, timeout),
            client: RetryingClient::new(cluster, timeout),
            tables: ClusterTables::of(cluster),
            key_bytes: 0,
        });
        let part_bytes = match &mut target {
            Some(target) => piece_bytes(&mut target.client)?,
            None => PIECE_BYTES,
        };
        Ok(Loader {
            selection,
            purpose,
            target,
            part_bytes,
            builder: Tables::new(KeyHasher::unseeded()),
            resumed: 0,
            db: 0,
            now: quorate_sys::clock::wall_clock(),
            report: Report::default(),
        })
    }

    /// Makes the loader pass over the first `keys` keys of its RDB files, selected or not.
    pub(super) fn resume_after(&mut self, keys: u64) {
        self.resumed = keys;
        self.pass(keys);
    }

    /// Returns the number of keys after which a failed load can be resumed.
    pub(super) fn resume_position(&self) -> u64 {
        self.target.as_ref().map_or(0, |target| target.writer.resume_position())
    }

    /// Returns the summary of everything loaded so far.
    pub(super) fn report(&self) -> &Report {
        &self.report
    }

    /// Loads the keys, functions and scripts of an RDB file, and waits until all are acknowledged.
    /// Returns the file's auxiliary fields, and leaves `input` positioned after its checksum.
    /// `progress` receives the number of bytes read.
    pub(super) fn load_rdb(
        &mut self,
        input: &mut dyn BufRead,
        progress: &mut dyn FnMut(u64),
    ) -> Result<BTreeMap<String, String>, Failure> {
        let mut reader = RdbReader::open(input).map_err(|error| error.to_string())?;
        let (mut aux, mut reported) = (BTreeMap::new(), 0);
        loop {
            match reader.record().map_err(|error| error.to_string())? {
                RdbRecord::Key(key) => self.load_next_key(&key, &mut reader, progress)?,
                RdbRecord::Aux(name, script) if name == b"lua" => {
                    let is_loaded = self.load_code("a script", &[b"SCRIPT", b"LOAD", &script])?;
                    self.report.scripts += u64::from(is_loaded);
                }
                RdbRecord::Aux(name, value) => {
                    if aux.len() < AUX_FIELDS_MAX && name.len() + value.len() <= AUX_BYTES_MAX {
                        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
                        aux.insert(text(&name), text(&value));
                    }
                }
                RdbRecord::Library(source) => {
                    // No fence revokes a library, so repeat the greeting, which may stop the load.
                    self.target.iter_mut().for_each(|target| target.client.reconnect());
                    let header = source.split(|byte| *byte == b'\n').next().unwrap_or_default();
                    let name = format!("library {:?}", show_key(header));
                    let is_loaded =
                        self.load_code(&name, &[b"FUNCTION", b"LOAD", b"REPLACE", &source])?;
                    self.report.libraries += u64::from(is_loaded);
                }
                RdbRecord::Unsupported(what) => self.skip(&format!("cannot load {what}"))?,
                RdbRecord::Note(note) => self.report.note(&note),
                RdbRecord::End { has_checksum } => {
                    if !has_checksum {
                        self.report
                            .note("the file has no checksum, so corruption may go unnoticed");
                    }
                    break;
                }
            }
            if reader.offset() - reported >= PROGRESS_BYTES {
                reported = reader.offset();
                progress(reported);
            }
        }
        progress(reader.offset());
        if ["aof-base", "aof-preamble"]
            .iter()
            .any(|name| aux.get(*name).is_some_and(|is| is == "1"))
        {
            self.report.note("this is the base of an append-only file, without the later changes");
        }
        self.flush()?;
        Ok(aux)
    }

    /// Loads one key from a `DUMP` payload. The write is acknowledged by [`Loader::flush`].
    pub(super) fn load_payload(
        &mut self,
        db: u64,
        key: &[u8],
        expires: Option<Millis>,
        payload: &[u8],
    ) -> Result<(), Failure> {
        let (key, bytes) =
            (RdbKey { db, name: key.to_vec(), expires, has_metadata: false }, self.part_bytes);
        self.load_key(&key, &mut |sink| decode_parts(payload, bytes, sink))
    }

    /// Waits until all writes have been acknowledged, and revokes their abandoned attempts.
    pub(super) fn flush(&mut self) -> Result<(), Failure> {
        self.writer().map_or(Ok(()), Writer::fence)
    }

    fn load_next_key(
        &mut self,
        key: &RdbKey,
        reader: &mut RdbReader<'_>,
        progress: &mut dyn FnMut(u64),
    ) -> Result<(), Failure> {
        if self.resumed > 0 {
            self.resumed -= 1;
            // Selecting the table revokes the writes that the earlier run has abandoned there.
            let table = self.selection.table(key.db).ok().flatten();
            let table = table.filter(|_| self.selection.matches(&key.name));
            return self.writer().zip(table).map_or(Ok(()), |(writer, table)| writer.select(table));
        }
        let bytes = self.part_bytes;
        self.load_key(key, &mut |sink| {
            reader.value(bytes, &mut |part, offset| {
                progress(offset);
                sink(part);
            })
        })
        .reword(|problem| match problem.ends_with(DUPLICATES) {
            true => format!("{problem} before byte {}", reader.offset()),
            false => problem,
        })?;
        self.pass(1);
        Ok(())
    }

    /// Loads a key, unless it is not selected or cannot be stored.
    fn load_key(&mut self, key: &RdbKey, value: ValueSource<'_>) -> Result<(), Failure> {
        let named = |problem: &dyn std::fmt::Display| {
            format!("key {:?} in database {}: {problem}", show_key(&key.name), key.db)
        };
        let selected = self.selection.matches(&key.name).then(|| self.selection.table(key.db));
        let table = match selected {
            Some(Ok(Some(table))) => self.check_name(table, &key.name)?.map(|()| table),
            Some(Err(problem)) => Err(problem),
            None | Some(Ok(None)) => {
                self.report.filtered += 1;
                return value(&mut drop).map(drop).map_err(|error| named(&error).into());
            }
        };
        let table = match table {
            Ok(table) => table,
            Err(problem) => {
                value(&mut drop).map_err(|error| named(&error))?;
                return self.skip(&named(&problem));
            }
        };
        // If two databases share a table and a key, the later one must be written last.
        if std::mem::replace(&mut self.db, key.db) != key.db {
            self.flush()?;
        }
        self.writer().map_or(Ok(()), |writer| writer.select(table))?;
        let is_eventual =
            self.target.as_ref().is_some_and(|target| target.tables.is_eventual(table));
        let (mut totals, mut written, mut is_split) = (ValueTotals::default(), Ok(()), false);
        let end = value(&mut |part| {
            is_split = true;
            if written.is_ok() && !is_eventual {
                written = self.put_part(&key.name, part, &mut totals);
            }
        });
        written?;
        let last = match end.map_err(|error| named(&error))? {
            ValueEnd::Last(last) => last,
            ValueEnd::Empty => {
                self.report.note("an empty collection is ignored, as in Redis");
                return Ok(());
            }
            ValueEnd::Unsupported(description) => {
                if let Some(writer) = self.writer().filter(|_| totals.parts > 0) {
                    writer.delete(&key.name)?;
                }
                return self.skip(&named(&format!("cannot store {description}")));
            }
        };
        let (kind, is_split) =
            (last.value_type(), is_split || last.module_pieces(self.part_bytes).is_some());
        if is_eventual && (is_split || kind != ValueType::String) {
            return self.skip(&named(&format!(
                "cannot store this {} in table {table}, which is eventual and takes only short \
                 strings: choose a strong table with --map-db",
                kind.name()
            )));
        }
        let expires = key.expires.map(|at| at.clamp(Millis(1), Millis::LATEST));
        match is_split {
            true => self.finish_parts(&key.name, last, expires, &mut totals)?,
            false => totals.memory = self.put_whole(&key.name, last, expires, is_eventual)?,
        }
        self.report.count(table, kind, totals.memory);
        self.report.expired += u64::from(expires.is_some_and(|at| at <= self.now));
        if key.has_metadata {
            self.report.note("the metadata that a module attached to a key is dropped");
        }
        Ok(())
    }

    /// Processes a value of one part. Returns its memory in bytes in a dry run, and otherwise 0.
    fn put_whole(
        &mut self,
        key: &[u8],
        value: ValuePart,
        expires: Option<Millis>,
        is_eventual: bool,
    ) -> Result<u64, Failure> {
        let (existing, writer) = match (self.purpose, &mut self.target) {
            (Purpose::Write(existing), Some(target)) => (existing, &mut target.writer),
            (Purpose::DryRun, _) => return self.estimate(key, value, expires),
            _ => return Ok(0),
        };
        let mut digits = itoa::Buffer::new();
        let moment = digits.format(expires.map_or(0, |at| at.0)).as_bytes();
        if let Some(string) = value.string() {
            let set: [&[u8]; 6] = [b"SET", key, string, b"PXAT", moment, b"NX"];
            // An eventual table has no conditional writes.
            match (expires, existing == OnExisting::Fail && !is_eventual) {
                (Some(_), true) => writer.write(&set[..])?,
                (Some(_), false) => writer.write(&set[..5])?,
                (None, true) => writer.write(&[b"SET", key, string, b"NX"][..])?,
                (None, false) => writer.write(&set[..3])?,
            }
            return Ok(0);
        }
        let payload = value.into_payload(&self.builder).ok_or_else(|| of_key(key, DUPLICATES))?;
        let mut args = restore_command(key, moment, &payload, self.part_bytes);
        args.extend(expires.map(|_| &b"ABSTTL"[..]));
        args.extend((existing == OnExisting::Replace).then_some(&b"REPLACE"[..]));
        writer.write(&args[..]).map(|()| 0)
    }

    /// Processes one part of a value that has several.
    fn put_part(
        &mut self,
        key: &[u8],
        part: ValuePart,
        totals: &mut ValueTotals,
    ) -> Result<(), Failure> {
        let (is_first, position) = (totals.parts == 0, totals.length);
        totals.parts += 1;
        totals.length += part.length();
        let (existing, writer) = match (self.purpose, &mut self.target) {
            (Purpose::Write(existing), Some(target)) => (existing, &mut target.writer),
            (Purpose::DryRun, _) => {
                return self.estimate(key, part, None).map(|bytes| totals.memory += bytes);
            }
            _ => return Ok(()),
        };
        if is_first && writer.query("EXISTS", key)? != Value::Int(0) {
            match existing {
                OnExisting::Fail => return Err(of_key(key, KEY_EXISTS)),
                OnExisting::Replace => writer.delete(key)?,
            }
        }
        if let Some(bytes) = part.string() {
            let offset = position.to_string();
            return writer.write_in_order(&[b"SETRANGE", key, offset.as_bytes(), bytes][..]);
        }
        let mut write = |payload: Vec<u8>| {
            let mut args = restore_command(key, b"0", &payload, self.part_bytes);
            args.push(b"REPLACE");
            writer.write_in_order(&args[..])
        };
        if let Some(mut pieces) = part.module_pieces(self.part_bytes) {
            return pieces.try_for_each(write);
        }
        write(part.into_piece(position).ok_or_else(|| of_key(key, DUPLICATES))?)
    }

    /// Processes the last of several parts, checks the value's length, and sets its expiry.
    fn finish_parts(
        &mut self,
        key: &[u8],
        last: ValuePart,
        expires: Option<Millis>,
        totals: &mut ValueTotals,
    ) -> Result<(), Failure> {
        // The length of a hash falls as its fields expire.
        let measure = last.value_type().info().length_command.filter(|_| !last.has_field_expiry());
        self.put_part(key, last, totals)?;
        let Some(writer) = self.writer() else { return Ok(()) };
        match measure.map(|name| writer.query(name, key)).transpose()? {
            Some(Value::Int(length)) if length.unsigned_abs() != totals.length => {
                let problem = format!(
                    "its length is {length} instead of {}: it was evicted or changed while it was \
                     loaded, or the source repeats a member",
                    totals.length
                );
                return Err(of_key(key, &problem));
            }
            _ => {}
        }
        let Some(Millis(moment)) = expires else { return Ok(()) };
        writer.write_in_order(&[b"PEXPIREAT", key, moment.to_string().as_bytes()][..])
    }

    /// Returns the memory in bytes that a key with this value needs.
    fn estimate(
        &self,
        key: &[u8],
        value: ValuePart,
        expires: Option<Millis>,
    ) -> Result<u64, Failure> {
        let value = value.into_value(&self.builder).ok_or_else(|| of_key(key, DUPLICATES))?;
        Ok((Item::of(key, value, expires).bytes() + SLOT_BYTES) as u64)
    }

    /// Checks the length of a key. The inner error says that the cluster would reject the key.
    fn check_name(&mut self, table: TableIndex, key: &[u8]) -> Result<Result<(), String>, Failure> {
        let is_accepted = match &mut self.target {
            None => key.len() <= KEY_BYTES_MAX,
            Some(target) if key.len() <= target.key_bytes => true,
            // The nodes do not publish the limit, but every command enforces it.
            Some(target) => {
                match target.client.reply_in(table.index() as u64, &[b"EXISTS", key][..])? {
                    Value::Int(_) => {
                        target.key_bytes = key.len();
                        true
                    }
                    Value::Error(error) if error.starts_with(KEY_TOO_LONG) => false,
                    // Any other error is reported when the key is written.
                    _ => true,
                }
            }
        };
        let problem = || format!("cannot store a key of {} bytes: raise limits.key", key.len());
        Ok(is_accepted.then_some(()).ok_or_else(problem))
    }

    /// Sends a command that loads Lua code. Returns `false` if the code was rejected and skipped.
    fn load_code(&mut self, name: &str, command: &[&[u8]]) -> Result<bool, Failure> {
        let (Purpose::Write(_), Some(target)) = (self.purpose, &mut self.target) else {
            return Ok(true);
        };
        match target.client.reply_in(0, command)? {
            Value::Bulk(_) => Ok(true),
            Value::Error(error) if error.starts_with("ERR") => {
                self.skip(&format!("cannot load {name}: {error}")).map(|()| false)
            }
            other => Err(unexpected_reply(&other).about(name)),
        }
    }

    /// Counts and lists something that cannot be stored, or fails unless skipping is allowed.
    fn skip(&mut self, problem: &str) -> Result<(), Failure> {
        self.report.unsupported += 1;
        match (self.purpose, self.selection.skip_unsupported) {
            (Purpose::DryRun, _) => show(problem),
            (Purpose::Write(_), true) => show(&format!("skipped {problem}")),
            (Purpose::Verify, true) => Ok(()),
            (_, false) => {
                Err(format!("{problem}; to continue without it, use --skip-unsupported").into())
            }
        }
    }

    fn pass(&mut self, keys: u64) {
        if let Some(target) = &mut self.target {
            target.writer.pass(keys);
        }
    }

    /// Returns the writer, unless the loader must not write.
    fn writer(&mut self) -> Option<&mut Writer<'a>> {
        let target = self.target.as_mut().filter(|_| matches!(self.purpose, Purpose::Write(_)))?;
        Some(&mut target.writer)
    }
}

/// Returns a `RESTORE-NATIVE` command without its options. The payload is split into arguments of
/// at most `argument_bytes` bytes.
fn restore_command<'c>(
    key: &'c [u8],
    expires: &'c [u8],
    payload: &'c [u8],
    argument_bytes: usize,
) -> Vec<&'c [u8]> {
    let mut args: Vec<&[u8]> = Vec::with_capacity(6);
    args.extend([b"RESTORE-NATIVE", key, expires]);
    args.extend(payload.chunks(argument_bytes).flat_map(|chunk| [b"MORE", chunk]).skip(1));
    args
}

fn of_key(key: &[u8], problem: &str) -> Failure {
    format!("key {:?}: {problem}", show_key(key)).into()
}
