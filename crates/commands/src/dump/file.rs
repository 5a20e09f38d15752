//! Writes an RDB file, and reports the data that the target Redis or Valkey version cannot
//! represent.
//!
//! ```text
//! file  | header | metadata | libraries | table | key | key | table | .. | ff | CRC-64 (8) |
//! table | fe | index |
//! key   | fc | expiry (8) | type | name | value |            the first two are optional
//! ```
//!
//! Sizes are in bytes. A table (a Redis database) may be selected any number of times, so keys can
//! be written in any order.

use super::libraries::read_libraries;
use super::payload::{FOOTER_BYTES, PayloadWriter};
use super::stream::{has_disputed_entry, has_queue_state, needs_active_time};
use super::target::RdbTarget;
use super::write::{needs_field_expiry, write_hash, write_set, write_string, write_value};
use super::{crc64, opcode};
use quorate_base::ids::{Millis, TableIndex};
use quorate_store::collection::Thresholds;
use quorate_store::eventual::crdt::MergedValue;
use quorate_store::eventual::record::{Record, Sibling, SiblingRule};
use quorate_store::pages::PagedItem;
use quorate_store::value::Large;
use quorate_store::value::Value;
use std::collections::BTreeMap;
use std::fmt;

/// The number of example keys in a [`Loss`], and the number of bytes shown of each.
const EXAMPLES_MAX: usize = 10;
const EXAMPLE_BYTES_MAX: usize = 100;

/// A kind of data that a target cannot represent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum LossKind {
    FieldExpiry,
    ActiveTime,
    QueueState,
    Siblings,
    /// A stream entry in a form that Redis 8.8 and Valkey 9.1 cannot read.
    Portability,
    /// The same streams if the reader is unknown. They get a type that older servers reject.
    OlderServers,
    /// A function library that uses Valkey's name for the API.
    ValkeyApi,
    /// A value that only a server with its module can load.
    Module,
    /// The value of a module type whose format Valkey does not share.
    RedisModule,
}

/// The keys or libraries that have one kind of data that the target cannot represent. It is
/// displayed as a sentence that names the first of them and the remedy.
#[derive(Clone, Debug)]
pub struct Loss {
    kind: LossKind,
    keys: u64,
    examples: Vec<String>,
}

/// An encoder that appends keys to a buffer, from which the caller takes the file in parts.
#[derive(Debug)]
pub(super) struct RdbWriter {
    out: PayloadWriter,
    target: RdbTarget,
    /// The time of the current partition. Keys and fields that have expired by then are omitted.
    now: Millis,
    selected: Option<TableIndex>,
    /// The checksum of the bytes that have been taken.
    crc: u64,
    keys: u64,
    losses: BTreeMap<LossKind, Loss>,
}

impl RdbWriter {
    /// Starts a file. `libraries` is a `FUNCTION DUMP` payload, or empty.
    pub(super) fn new(target: RdbTarget, created: Millis, libraries: &[u8]) -> RdbWriter {
        let mut out = PayloadWriter::default();
        out.raw(target.header());
        let seconds = (created.0 / 1000).to_string();
        for (name, value) in [("quorate-ver", env!("CARGO_PKG_VERSION")), ("ctime", &seconds)] {
            out.raw(&[opcode::AUX]);
            out.string(name.as_bytes());
            out.string(value.as_bytes());
        }
        // Apart from its footer, the payload consists of the same records as the file.
        out.raw(&libraries[..libraries.len().saturating_sub(FOOTER_BYTES)]);
        let (now, losses) = (Millis(0), BTreeMap::new());
        let mut writer = RdbWriter { out, target, now, selected: None, crc: 0, keys: 0, losses };
        for source in read_libraries(libraries, usize::MAX).unwrap_or_default() {
            if !target.is_valkey() && uses_valkey_api(&source) {
                let shebang = source.split(|byte| *byte == b'\n').next().unwrap_or_default();
                writer.record(LossKind::ValkeyApi, || quote(shebang));
            }
        }
        writer
    }

    /// Sets the time up to which the following keys and fields have expired.
    pub(super) fn set_time(&mut self, now: Millis) {
        self.now = now;
    }

    /// Appends a key of a strong table, unless it has expired.
    pub(super) fn put(&mut self, item: PagedItem<'_>) {
        let (target, now) = (self.target, self.now);
        if item.expires.is_some_and(|at| at <= now) {
            return;
        }
        match item.value {
            Value::Large(Large::Hash(fields)) if fields.live(now) == 0 => return,
            Value::Large(Large::Hash(fields))
                if !target.has_field_expiry() && needs_field_expiry(fields, now) =>
            {
                self.record_loss(LossKind::FieldExpiry, item);
            }
            Value::Large(Large::Stream(stream)) => {
                let is_disputed = !target.has_short_lengths() && has_disputed_entry(stream);
                if target.is_unknown() && (is_disputed || has_queue_state(stream)) {
                    self.record_loss(LossKind::OlderServers, item);
                } else {
                    if !target.has_active_time() && needs_active_time(stream) {
                        self.record_loss(LossKind::ActiveTime, item);
                    }
                    if !target.has_queue_state() && has_queue_state(stream) {
                        self.record_loss(LossKind::QueueState, item);
                    }
                    if is_disputed {
                        self.record_loss(LossKind::Portability, item);
                    }
                }
            }
            value => match value.encoding().value_type().module() {
                Some(codec) if target.is_valkey() && !codec.is_in_valkey => {
                    return self.record_loss(LossKind::RedisModule, item);
                }
                Some(_) => self.record_loss(LossKind::Module, item),
                None => {}
            },
        }
        self.write_key(item, |out| {
            write_value(out, item.value, (Thresholds::default(), now), target)
        });
    }

    /// Appends a key of an eventual table, with the value that a read would return under `rule`.
    /// If the rule leaves the choice among different values to the client, the latest is written.
    pub(super) fn put_record(&mut self, item: PagedItem<'_>, rule: SiblingRule) {
        let Some(record) = Record::read_from(item.value.content()) else { return };
        let now = self.now;
        if rule == SiblingRule::Merged {
            let Some((value, expires)) = record.merged(now) else { return };
            return self.write_key(PagedItem { expires, ..item }, |out| match &value {
                MergedValue::Text(text) => write_string(out, text),
                MergedValue::Set(all) => write_set(out, all.len(), all.iter().map(Vec::as_slice)),
                MergedValue::Hash(all) => {
                    let strings = all.iter().flat_map(|(name, value)| [&name[..], &value[..]]);
                    write_hash(out, all.len(), strings)
                }
            });
        }
        let is_live = |one: &Sibling| one.is_live(now);
        let winner = record.winner(rule, is_live);
        let has_conflict = winner.is_err();
        let winner = winner.or_else(|_| record.winner(SiblingRule::Latest, is_live));
        let Ok(Some(Sibling { value, expires, .. })) = winner else { return };
        let differs =
            |one: &Sibling| is_live(one) && (&one.value, &one.expires) != (value, expires);
        if has_conflict && record.siblings().iter().any(differs) {
            self.record_loss(LossKind::Siblings, item);
        }
        self.write_key(PagedItem { expires: *expires, ..item }, |out| write_string(out, value));
    }

    /// Returns the number of bytes that have not been taken.
    pub(super) fn buffered(&mut self) -> usize {
        self.out.bytes_mut().len()
    }

    /// Takes the next part of the file.
    pub(super) fn take(&mut self) -> Vec<u8> {
        let bytes = std::mem::take(self.out.bytes_mut());
        self.crc = crc64::extend(self.crc, &bytes);
        bytes
    }

    /// Takes the last part of the file.
    pub(super) fn finish(&mut self) -> Vec<u8> {
        self.out.raw(&[opcode::END]);
        let mut bytes = self.take();
        bytes.extend_from_slice(&self.crc.to_le_bytes());
        bytes
    }

    /// Returns the number of keys written.
    pub(super) fn keys(&self) -> u64 {
        self.keys
    }

    pub(super) fn losses(&self) -> impl Iterator<Item = &Loss> {
        self.losses.values()
    }

    fn write_key(&mut self, item: PagedItem<'_>, value: impl FnOnce(&mut PayloadWriter) -> u8) {
        if self.selected.replace(item.table) != Some(item.table) {
            self.out.raw(&[opcode::SELECT]);
            self.out.length(item.table.index() as u64);
        }
        if let Some(at) = item.expires {
            self.out.raw(&[opcode::EXPIRY_MILLISECONDS]);
            self.out.raw(&at.min(Millis::LATEST).0.to_le_bytes());
        }
        self.out.typed(|out| {
            out.string(item.key);
            value(out)
        });
        self.keys += 1;
    }

    fn record_loss(&mut self, kind: LossKind, item: PagedItem<'_>) {
        self.record(kind, || format!("{} in table {}", quote(item.key), item.table));
    }

    fn record(&mut self, kind: LossKind, example: impl FnOnce() -> String) {
        let loss = self.losses.entry(kind).or_insert(Loss { kind, keys: 0, examples: Vec::new() });
        loss.keys += 1;
        if loss.examples.len() < EXAMPLES_MAX {
            loss.examples.push(example());
        }
    }
}

fn quote(name: &[u8]) -> String {
    format!("\"{}\"", name[..name.len().min(EXAMPLE_BYTES_MAX)].escape_ascii())
}

/// Returns whether Lua source appears to call the API through `server`. A comment can also match.
fn uses_valkey_api(source: &[u8]) -> bool {
    let calls = ["server.register_function", "server.call", "server.pcall"];
    calls.iter().any(|call| memchr::memmem::find(source, call.as_bytes()).is_some())
}

impl Loss {
    /// Returns whether the omission changes an application's data, and so needs the user's consent.
    pub fn needs_consent(&self) -> bool {
        matches!(self.kind, LossKind::FieldExpiry | LossKind::Siblings | LossKind::RedisModule)
    }

    /// Returns whether the file crashes some servers that are newer than its target.
    pub fn crashes_newer_servers(&self) -> bool {
        self.kind == LossKind::Portability
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (data, outcome) = match self.kind {
            LossKind::FieldExpiry => (
                "the expiry times of hash fields",
                "the fields would never expire; redis-7.4 and valkey-9 keep the times",
            ),
            LossKind::ActiveTime => (
                "the times at which stream consumers last received an entry",
                "this only affects the field `inactive` of XINFO CONSUMERS",
            ),
            LossKind::Portability => (
                "stream fields of 16,378, 2,097,146 or 268,435,450 bytes portably",
                "Redis 8.8, Valkey 9.1 and later crash on this file; for them, export with \
                 --target redis-8.8 or valkey-9.1",
            ),
            LossKind::QueueState => (
                "the state of XADD IDMP and XNACK",
                "a producer's retry would add a second entry, and released entries would belong \
                 to a consumer with an empty name; redis-8.8 keeps both",
            ),
            LossKind::OlderServers => (
                "the state of XADD IDMP and XNACK, or stream fields of 16,378, 2,097,146 or \
                 268,435,450 bytes portably",
                "only Redis 8.8 and later load this file; for others, run admin export --target",
            ),
            LossKind::ValkeyApi => (
                "Valkey's name `server` for the Lua API",
                "Redis fails to load or run such code; change the name to `redis`",
            ),
            LossKind::Module => (
                "a module's type without that module",
                "load this file into Redis 8, or into a server with modules for these types",
            ),
            LossKind::RedisModule => (
                "a type that Valkey's module stores differently",
                "the keys would be missing; export them for Redis",
            ),
            LossKind::Siblings => (
                "concurrent values",
                "only the latest would remain; resolve them with V.GET and V.SET",
            ),
        };
        let (keys, examples) = (self.keys, self.examples.join(", "));
        let noun = match (self.kind, keys) {
            (LossKind::ValkeyApi, 1) => "library",
            (LossKind::ValkeyApi, _) => "libraries",
            (_, 1) => "key",
            _ => "keys",
        };
        let more = if keys > self.examples.len() as u64 { ", ..." } else { "" };
        write!(f, "cannot represent {data} in {keys} {noun} ({examples}{more}): {outcome}")
    }
}
