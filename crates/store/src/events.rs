//! Key events, which drive Redis keyspace notifications and the invalidation of client-side caches.
//!
//! A partition records events only while some client in the cluster subscribes to notifications or
//! uses `CLIENT TRACKING`. The events of a log entry are published by the replica that proposed the
//! entry, once it is committed. A change of leader therefore neither drops nor repeats them.

use quorate_base::ids::{TableIndex, TxnId};
use std::fmt::{self, Write};

/// An event on a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyEvent {
    /// The key's table.
    pub table: TableIndex,
    /// The key, or `None` if the event applies to the whole table.
    pub key: Option<Box<[u8]>>,
    /// The kind of event.
    pub event: EventCode,
    /// Whether an earlier event already reported a change of this key by the same operation.
    pub repeats: bool,
    /// The operation's transaction, if it may also change keys in other partitions.
    pub txn: Option<(TxnId, TxnStage)>,
}

/// The stage of a transaction in the partition that reports an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxnStage {
    /// The key is locked, and changes if the transaction commits.
    Prepared = 1,
    /// The writes are applied, so all other partitions have prepared.
    Committed = 2,
    /// The transaction changes no key in any partition.
    Aborted = 3,
}

impl KeyEvent {
    /// Returns the event that reports that any key of the table may have changed.
    pub fn table_change(table: TableIndex) -> KeyEvent {
        KeyEvent { table, key: None, event: CHANGED, repeats: false, txn: None }
    }

    /// Returns whether the event reports a change that is neither a repeat nor a key miss. Only
    /// such events invalidate client-side caches.
    pub fn changes(&self) -> bool {
        !self.repeats && self.event != MISSED
    }
}

/// The kind of an event, as an index into [`EVENTS`]. Codes are written to the log, so they must
/// never be reassigned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventCode(pub u8);

/// The name of each event and the letter of its class in `notify-keyspace-events`. The first entry
/// has no name: it stands for a change for which Redis has no event.
pub const EVENTS: &[(&str, u8)] = &[
    ("", b' '),
    ("set", b'$'),
    ("del", b'g'),
    ("expire", b'g'),
    ("expired", b'x'),
    ("evicted", b'e'),
    ("new", b'n'),
    ("keymiss", b'm'),
    ("persist", b'g'),
    ("rename_from", b'g'),
    ("rename_to", b'g'),
    ("move_from", b'g'),
    ("move_to", b'g'),
    ("copy_to", b'g'),
    ("restore", b'g'),
    ("append", b'$'),
    ("incrby", b'$'),
    ("incrbyfloat", b'$'),
    ("setrange", b'$'),
    ("setbit", b'$'),
    ("pfadd", b'$'),
    ("lpush", b'l'),
    ("rpush", b'l'),
    ("lpop", b'l'),
    ("rpop", b'l'),
    ("linsert", b'l'),
    ("lset", b'l'),
    ("lrem", b'l'),
    ("ltrim", b'l'),
    ("sortstore", b'l'),
    ("sadd", b's'),
    ("srem", b's'),
    ("spop", b's'),
    ("sinterstore", b's'),
    ("sunionstore", b's'),
    ("sdiffstore", b's'),
    ("hset", b'h'),
    ("hdel", b'h'),
    ("hincrby", b'h'),
    ("hincrbyfloat", b'h'),
    ("hexpire", b'h'),
    ("hexpired", b'h'),
    ("hpersist", b'h'),
    ("zadd", b'z'),
    ("zincr", b'z'),
    ("zrem", b'z'),
    ("zremrangebyscore", b'z'),
    ("zremrangebyrank", b'z'),
    ("zremrangebylex", b'z'),
    ("zpopmin", b'z'),
    ("zpopmax", b'z'),
    ("zrangestore", b'z'),
    ("zinterstore", b'z'),
    ("zunionstore", b'z'),
    ("zdiffstore", b'z'),
    ("georadiusstore", b'z'),
    ("geosearchstore", b'z'),
    ("xadd", b't'),
    ("xtrim", b't'),
    ("xdel", b't'),
    ("xsetid", b't'),
    ("xgroup-create", b't'),
    ("xgroup-setid", b't'),
    ("xgroup-destroy", b't'),
    ("xgroup-createconsumer", b't'),
    ("xgroup-delconsumer", b't'),
    ("json.set", b'd'),
    ("json.mset", b'd'),
    ("json.merge", b'd'),
    ("json.del", b'd'),
    ("json.clear", b'd'),
    ("json.toggle", b'd'),
    ("json.numincrby", b'd'),
    ("json.nummultby", b'd'),
    ("json.numpowby", b'd'),
    ("json.strappend", b'd'),
    ("json.arrappend", b'd'),
    ("json.arrinsert", b'd'),
    ("json.arrpop", b'd'),
    ("json.arrtrim", b'd'),
];

/// Returns the code of the named event. In a constant, an unknown name is a compile error.
pub const fn event(name: &str) -> EventCode {
    let mut at = 0;
    while at < EVENTS.len() {
        let (known, name) = (EVENTS[at].0.as_bytes(), name.as_bytes());
        let mut same = 0;
        while known.len() == name.len() && same < name.len() && known[same] == name[same] {
            same += 1;
        }
        if known.len() == name.len() && same == name.len() {
            return EventCode(at as u8);
        }
        at += 1;
    }
    assert!(name.is_empty(), "unknown event");
    EventCode(0)
}

/// The event for a change that has no Redis event name.
pub const CHANGED: EventCode = event("");
const EXPIRED: EventCode = event("expired");
const FIELDS_EXPIRED: EventCode = event("hexpired");

/// The part of an item that an expiry has removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expired {
    /// The key itself.
    Key,
    /// Some fields of a hash, which still has others.
    Fields,
    /// The last fields of a hash, and therefore its key.
    LastFields,
}

impl Expired {
    /// Returns whether the key no longer exists.
    pub(crate) fn is_gone(self) -> bool {
        self != Expired::Fields
    }
}
/// The event for a read of a missing key.
pub const MISSED: EventCode = event("keymiss");

impl EventCode {
    /// Returns the event's name and class letter. An unknown code from a newer version has an empty
    /// name.
    pub fn name(self) -> (&'static str, u8) {
        EVENTS.get(usize::from(self.0)).copied().unwrap_or(EVENTS[0])
    }
}

/// The letters of `notify-keyspace-events`: the event classes, and `K` and `E` for the channel
/// types.
const LETTERS: &[u8] = b"g$lshzxetdnKEm";
/// The classes that the letter `A` abbreviates.
const ALL: &[u8] = b"g$lshzxetd";

/// The set of events to publish, as configured by `notify-keyspace-events`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventClasses(u16);

impl EventClasses {
    /// Parses the letters. Returns `None` if a letter is unknown.
    pub fn read(letters: &[u8]) -> Option<EventClasses> {
        let mut classes = EventClasses::default();
        for letter in letters {
            let named = if *letter == b'A' { ALL } else { std::slice::from_ref(letter) };
            for letter in named {
                classes.0 |= 1 << LETTERS.iter().position(|known| known == letter)?;
            }
        }
        Some(classes)
    }

    /// Returns whether `letter` is in the set.
    #[inline]
    pub fn has(self, letter: u8) -> bool {
        let place = LETTERS.iter().position(|known| *known == letter);
        place.is_some_and(|place| self.0 & 1 << place != 0)
    }

    /// Returns whether any event is published, which requires both a class and a channel type.
    pub fn any(self) -> bool {
        let places = EventClasses::read(b"KE").unwrap_or_default();
        self.0 & places.0 != 0 && self.0 & !places.0 != 0
    }
}

/// Formats the letters as Redis reports them.
impl fmt::Display for EventClasses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let has_all = ALL.iter().all(|letter| self.has(*letter));
        if has_all {
            f.write_char('A')?;
        }
        let rest = LETTERS.iter().filter(|letter| self.has(**letter));
        let rest = rest.filter(|letter| !has_all || !ALL.contains(letter));
        rest.copied().try_for_each(|letter| f.write_char(char::from(letter)))
    }
}

/// The pending key events of one partition.
#[derive(Debug, Default)]
pub struct KeyEventLog {
    /// The table and hash of each key that the current operation has changed. A command's own
    /// events, such as `set`, are emitted only for these keys.
    touched: Vec<(TableIndex, u64)>,
    events: Vec<KeyEvent>,
    /// The length of `events` when the current operation began. Only later events are considered
    /// when detecting repeats.
    begun: usize,
    /// Whether reads of missing or expired keys are recorded. This is set only while a client's
    /// operation runs.
    notes_misses: bool,
}

impl KeyEventLog {
    /// Starts an operation. If `notes_misses` is set, reads of missing keys are recorded too.
    pub fn begin(&mut self, notes_misses: bool) {
        self.touched.clear();
        self.begun = self.events.len();
        self.notes_misses = notes_misses;
    }

    /// Ends the current operation.
    pub fn end(&mut self) {
        self.notes_misses = false;
        // Sort for binary search, because one command can name very many keys.
        self.touched.sort_unstable();
    }

    /// Records that the current operation changed a key, for `has_touched`. This does not add an
    /// event.
    pub fn touch(&mut self, table: TableIndex, hash: u64) {
        self.touched.push((table, hash));
    }

    /// Returns whether the last completed operation changed the key.
    pub fn has_touched(&self, table: TableIndex, hash: u64) -> bool {
        self.touched.binary_search(&(table, hash)).is_ok()
    }

    /// Records an event on a key.
    pub fn record(&mut self, table: TableIndex, key: &[u8], event: EventCode) {
        let own = self.events.get(self.begun..).unwrap_or_default();
        let is_same = |last: &KeyEvent| {
            last.table == table && last.event != MISSED && last.key.as_deref() == Some(key)
        };
        let repeats = event != MISSED && own.last().is_some_and(is_same);
        self.events.push(KeyEvent { table, key: Some(key.into()), event, repeats, txn: None });
    }

    /// Records the expiry of a key or of some of its hash fields.
    ///
    /// In an eventual table this records only a change, which invalidates caches but sends no
    /// keyspace notification. The reason is that deleted keys count as expired there and each
    /// replica detects expiry independently.
    pub fn expire(&mut self, table: TableIndex, key: &[u8], expired: Expired, is_eventual: bool) {
        let events: &[EventCode] = match expired {
            _ if is_eventual => &[CHANGED],
            Expired::Key => &[EXPIRED],
            Expired::Fields => &[FIELDS_EXPIRED],
            Expired::LastFields => &[FIELDS_EXPIRED, const { event("del") }],
        };
        events.iter().for_each(|event| self.record(table, key, *event));
    }

    /// Turns the current operation's `expired` events into unnamed changes, as an eventual table
    /// needs.
    pub fn unname_expiries(&mut self) {
        let own = self.events.iter_mut().skip(self.begun);
        own.filter(|one| one.event == EXPIRED).for_each(|one| one.event = CHANGED);
    }

    /// Records a change when a client reads a key that has expired but has not been removed yet, so
    /// that client-side caches are invalidated.
    pub(crate) fn see_expired(&mut self, table: TableIndex, key: &[u8]) {
        if self.notes_misses {
            self.record(table, key, CHANGED);
        }
    }

    /// Records a `keymiss` event for a read of a missing key, if the current operation records
    /// misses.
    pub(crate) fn miss(&mut self, table: TableIndex, key: &[u8]) {
        if self.notes_misses {
            self.record(table, key, MISSED);
        }
    }

    /// Records that any key of the table may have changed.
    pub fn record_table_change(&mut self, table: TableIndex) {
        self.events.push(KeyEvent::table_change(table));
    }

    /// Records that a prepared transaction will change a key, or any key if `key` is `None`.
    pub fn announce(&mut self, txn: TxnId, table: TableIndex, key: Option<&[u8]>) {
        let (key, txn) = (key.map(Box::from), Some((txn, TxnStage::Prepared)));
        self.events.push(KeyEvent { table, key, event: CHANGED, repeats: false, txn });
    }

    /// Records the outcome of a transaction whose writes were announced. The event changes no key.
    pub fn conclude(&mut self, txn: TxnId, stage: TxnStage) {
        let change = KeyEvent::table_change(TableIndex::default());
        self.events.push(KeyEvent { repeats: true, txn: Some((txn, stage)), ..change });
    }

    /// Marks the events from index `first` on as those of a committed multi-partition transaction.
    /// If its writes were announced, they count as repeats. Expiry does not, because it can also
    /// affect a key that the transaction only reads.
    pub fn mark_transaction(&mut self, txn: TxnId, first: usize, is_announced: bool) {
        for one in self.events.iter_mut().skip(first) {
            one.txn = Some((txn, TxnStage::Committed));
            one.repeats |= is_announced && ![EXPIRED, FIELDS_EXPIRED].contains(&one.event);
        }
        if is_announced {
            self.conclude(txn, TxnStage::Committed);
        }
    }

    /// Takes the keyspace notifications from index `first` on, and leaves events that only
    /// invalidate caches in their place. An invalidation may be repeated, but must not wait.
    pub fn take_notifications(&mut self, first: usize) -> Vec<KeyEvent> {
        let mut notifications = Vec::new();
        for one in self.events.iter_mut().skip(first).filter(|one| one.event != CHANGED) {
            notifications.push(KeyEvent { repeats: true, txn: None, ..one.clone() });
            (one.repeats, one.event) = (!one.changes(), CHANGED);
        }
        notifications
    }

    /// Returns the number of pending events.
    #[inline]
    pub fn len(&self) -> usize {
        self.events.len()
    }

    /// Returns whether no events are pending.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    /// Moves the events from index `first` on to `held`, where they wait for their log entry.
    pub fn hold(&mut self, first: usize, held: &mut Vec<KeyEvent>) {
        held.extend(self.events.drain(first.min(self.events.len())..));
    }

    /// Appends held events whose log entry has been committed.
    pub fn release(&mut self, mut held: Vec<KeyEvent>) {
        self.events.append(&mut held);
    }

    /// Takes the pending events, in order.
    pub fn take(&mut self) -> Vec<KeyEvent> {
        self.begun = 0;
        std::mem::take(&mut self.events)
    }
}
