//! The keys that a script transaction has locked, with the writes of its completed calls applied,
//! and the keys that it still needs.
//!
//! A key that is not locked yet is *missing*. Aborting the run at each one would cost a round of
//! locking per key. Instead, the run normally becomes *speculative*: it assumes that the key does
//! not exist, and continues. A script that reads the undeclared keys `job:1` to `job:100` thus
//! discovers all of them in one round.
//!
//! The assumption may be wrong, so all results of a speculative run are discarded.

use crate::read_ahead::ReadAhead;
use hashbrown::HashTable;
use quorate_base::ids::{Millis, PartitionId, TABLES, TableIndex};
use quorate_batch::source::{KeyChange, KeySource, Swaps, TableChanges};
use quorate_batch::{Batch, Op};
use quorate_commands::ttl::ScriptTtls;
use quorate_commands::workspace::Workspace;
use quorate_store::key_state::{HeldValue, KeyState};
use quorate_store::tables::{Access, KeyHasher, KeyRef};
use quorate_txn::coordinator::LockedRead;
use quorate_txn::protocol::{LockKey, LockRequest, TxnPart};
use std::collections::BTreeMap;

/// The maximum number of keys that one transaction may lock for its scripts.
pub(crate) const KEYS_MAX: usize = 1 << 18;

/// The minimum `COUNT` of a `SCAN`, because each page costs a round trip to its partition.
const SCAN_COUNT_MIN: i64 = 1_000;

/// The window within which a transaction's reads count as one snapshot, unless a key expired
/// between them. If the reads span this long or longer, the keys are read again.
const SNAPSHOT_WINDOW_MS: u64 = 50;

/// A callback that locks and reads keys or tables while the run blocks. It returns `None` if the run must
/// abort.
pub(crate) type KeyFetch<'a> =
    dyn FnMut(BTreeMap<PartitionId, TxnPart>) -> Option<Vec<LockedRead>> + 'a;

/// The behaviour of a run when it needs a key that is not locked yet.
pub(super) enum OnMissingKey<'a, 'f> {
    /// Continue speculatively, as if the key were empty.
    Speculate,
    /// Abort the run.
    Abort,
    /// Block until the key has been locked and read.
    Fetch(&'a mut KeyFetch<'f>),
}

/// The key source for one run, backed by the transaction's locked keys.
pub(super) struct LockedKeySource<'a, 'f>(pub &'a mut LockedKeys, pub OnMissingKey<'a, 'f>);

/// The keys that one attempt of a transaction has locked and read.
#[derive(Clone, Debug)]
pub(super) struct LockedKeys {
    hasher: KeyHasher,
    /// The lock mode, which is the same for all keys.
    access: Access,
    keys: Vec<LockedKey>,
    /// Indices into `keys`, by key hash.
    index: HashTable<usize>,
    /// The indices of keys that have a speculative value.
    guessed: Vec<usize>,
    /// The partitions that are locked as a whole, for commands that read a whole table, with their
    /// timestamps.
    whole: BTreeMap<PartitionId, Millis>,
    /// The replies to whole-table reads, keyed by the encoded operation. The next field holds the
    /// reads most recently sent to each partition.
    table_replies: BTreeMap<Vec<u8>, Vec<u8>>,
    pending_table_reads: BTreeMap<PartitionId, Batch>,
    emptied: [bool; TABLES],
    /// The definitions of search indexes that the completed calls have changed.
    definitions: BTreeMap<TableIndex, Vec<u8>>,
    /// The swaps of tables by the completed calls. The keys keep the names under which they were
    /// locked.
    pub(super) swaps: Swaps,
    missing: BTreeMap<PartitionId, TxnPart>,
    latest: Millis,
    /// The monotonic times at which the first read, the last read and the `latest` timestamp were
    /// received.
    first_received: u64,
    last_received: u64,
    latest_received: u64,
    /// The transaction's timestamp, and how many of the first `keys` have been moved forward to it.
    /// Commands on later keys run at each key's own read timestamp.
    common: (Millis, usize),
    /// False if a key may have expired between two rounds of locking, in which case the keys must
    /// be read again.
    is_consistent: bool,
    /// Whether commands that must share a timestamp may have run at different timestamps. If the
    /// calls also set TTLs, the keys must be read again.
    is_mixed: bool,
    /// Whether one of the partitions has a hold, so that nothing expires.
    is_held: bool,
    /// The total size of the key names. The next field is the limit beyond which no more keys are
    /// locked.
    name_bytes: usize,
    bytes_max: usize,
    /// The indices of the keys that the current run has accessed, from which undeclared keys are
    /// predicted for later calls.
    opened: Vec<usize>,
    read_ahead: ReadAhead,
}

#[derive(Clone, Debug)]
struct LockedKey {
    partition: PartitionId,
    table: TableIndex,
    hash: u64,
    name: Vec<u8>,
    timestamp: Millis,
    was_there: bool,
    /// Whether a completed call may have written the key.
    is_written: bool,
    /// The key's expiry time when it was read.
    old_expiry: Option<Millis>,
    value: Option<HeldValue>,
    /// The value written by speculative runs, if any. `Some(None)` is a deletion.
    guess: Option<Option<HeldValue>>,
}

impl LockedKey {
    fn latest(&self) -> Option<&HeldValue> {
        self.guess.as_ref().unwrap_or(&self.value).as_ref()
    }
}

impl LockedKeys {
    pub(super) fn new(hasher: KeyHasher, access: Access, bytes_max: usize) -> LockedKeys {
        LockedKeys {
            hasher,
            access,
            keys: Vec::new(),
            index: HashTable::new(),
            guessed: Vec::new(),
            whole: BTreeMap::new(),
            table_replies: BTreeMap::new(),
            pending_table_reads: BTreeMap::new(),
            emptied: [false; TABLES],
            definitions: BTreeMap::new(),
            swaps: Swaps::default(),
            missing: BTreeMap::new(),
            latest: Millis(0),
            first_received: u64::MAX,
            last_received: 0,
            latest_received: 0,
            common: (Millis(0), 0),
            is_consistent: true,
            is_mixed: false,
            is_held: false,
            name_bytes: 0,
            bytes_max,
            opened: Vec::new(),
            read_ahead: ReadAhead::default(),
        }
    }

    /// Discards all state, to start a new attempt.
    pub(super) fn clear(&mut self) {
        *self = LockedKeys::new(self.hasher, self.access, self.bytes_max);
    }

    /// Adds the keys read in one round, and moves all keys forward to that round's timestamp.
    /// `has_run` indicates that some commands have already run which must share a timestamp with
    /// later ones.
    pub(super) fn add_round(&mut self, shown: Vec<LockedRead>, has_run: bool) {
        let (before, is_first) = (self.latest, self.first_received == u64::MAX);
        let is_common = shown.is_sorted_by(|one, other| one.timestamp == other.timestamp);
        shown.into_iter().for_each(|locked_read| self.add_read(locked_read));
        let has_advanced = self.latest > before;
        if has_advanced {
            self.latest_received = self.last_received;
        }
        if is_common && self.is_consistent {
            self.common = (self.latest, self.keys.len());
        }
        self.is_mixed |= !is_first && (!is_common || has_advanced && has_run);
    }

    /// Adds one partition's response to a request for missing keys.
    fn add_read(&mut self, locked_read: LockedRead) {
        let LockedRead {
            partition,
            is_whole,
            timestamp,
            received_at,
            is_consistent,
            is_held,
            snapshots,
            replies,
        } = locked_read;
        self.is_consistent &= is_consistent;
        self.is_held |= is_held;
        (self.first_received, self.last_received) =
            (self.first_received.min(received_at), self.last_received.max(received_at));
        self.latest = self.latest.max(timestamp);
        if is_whole {
            self.whole.insert(partition, timestamp);
        }
        let pending = self.pending_table_reads.remove(&partition).unwrap_or_default();
        for (index, op) in pending.iter().enumerate().take(replies.len()) {
            self.table_replies.insert(bytes_of(&op), replies.get(index).to_vec());
        }
        for KeyState { table, key, held, .. } in snapshots {
            let key = KeyRef { table, hash: self.hasher.hash(&key), name: &key };
            if self.find(key).is_some() {
                continue;
            }
            let at = self.add(partition, key, timestamp);
            self.keys[at].old_expiry = held.as_ref().and_then(|held| held.expires);
            self.keys[at].was_there = held.is_some();
            self.keys[at].value = held.filter(|_| !self.emptied[table.index()]).map(|held| {
                HeldValue { value: held.value.unpacked(self.hasher), expires: held.expires }
            });
        }
    }

    /// Returns whether the keys must be read again: the reads spanned `SNAPSHOT_WINDOW_MS`, a key
    /// may have expired between rounds, or the calls set TTLs at mixed timestamps. Always false
    /// after a whole-table read, because time is frozen for a table that is being scanned.
    pub(super) fn is_stale(&self, sets_ttls: bool) -> bool {
        let is_slow = self.last_received >= self.first_received.saturating_add(SNAPSHOT_WINDOW_MS);
        (is_slow || !self.is_consistent || self.is_mixed && sets_ttls)
            && self.table_replies.is_empty()
    }

    /// Appends effects that extend the TTLs that the calls set, so that they count from the
    /// monotonic time `mono` instead of from when the keys were read. Otherwise a slow script would
    /// shorten them.
    pub(super) fn extend_ttls(
        &self,
        ttls: &ScriptTtls,
        mono: u64,
        writes: &mut BTreeMap<PartitionId, Batch>,
    ) {
        let ms = mono.saturating_sub(self.latest_received);
        if !ttls.are_shortened_by(ms) || !self.swaps.is_empty() {
            return;
        }
        for (at, key) in self.keys.iter().enumerate() {
            let Some((held, effects)) = key.value.as_ref().zip(writes.get_mut(&key.partition))
            else {
                continue;
            };
            let name = KeyRef { table: key.table, hash: key.hash, name: &key.name };
            ttls.postpone(
                (key.partition, name, self.timestamp(at)),
                (held, key.old_expiry),
                ms,
                effects,
            );
        }
    }

    /// Returns the timestamp at which commands run on the key at index `at`.
    fn timestamp(&self, at: usize) -> Millis {
        let (common, count) = self.common;
        if at < count { common } else { self.keys[at].timestamp }
    }

    /// Returns the partition of all keys so far, if they are in one.
    pub(super) fn home(&self) -> Option<PartitionId> {
        let keys = self.keys.iter().map(|key| key.partition);
        let mut all = keys.chain(self.whole.keys().chain(self.missing.keys()).copied());
        all.next().filter(|first| all.all(|other| other == *first))
    }

    /// Returns whether the run is speculative, that is, whether it has needed a missing key or
    /// partition.
    pub(super) fn is_guessing(&self) -> bool {
        !self.missing.is_empty()
    }

    /// Moves a run's writes out of the workspace. Speculative writes are stored separately from the
    /// real values.
    pub(super) fn store_writes(&mut self, workspace: &mut Workspace) {
        let (is_guessing, swaps) = (self.is_guessing(), self.swaps);
        if !is_guessing {
            self.swaps.extend(&workspace.swaps());
        }
        for table in workspace.emptied().filter(|_| !is_guessing).map(|table| swaps.table(table)) {
            self.emptied[table.index()] = true;
            self.keys.iter_mut().filter(|key| key.table == table).for_each(|key| key.value = None);
            self.definitions.remove(&table);
        }
        let changed = workspace.definitions().filter(|_| !is_guessing);
        self.definitions
            .extend(changed.map(|(table, definitions)| (swaps.table(table), definitions.to_vec())));
        workspace.take_written(|key, held| {
            let Some(at) = self.find(swaps.key(key)) else { return };
            if !is_guessing {
                (self.keys[at].value, self.keys[at].is_written) = (held, true);
            } else if self.keys[at].guess.replace(held).is_none() {
                self.guessed.push(at);
            }
        });
    }

    /// Returns the keys that runs have accessed since this method was last called, and clears that
    /// list.
    pub(super) fn take_opened(&mut self) -> impl Iterator<Item = (TableIndex, &[u8])> {
        self.opened.drain(..).map(|at| (self.keys[at].table, &self.keys[at].name[..]))
    }

    /// Returns the lock requests for everything that is missing, and discards all speculative
    /// state.
    pub(super) fn take_missing(&mut self) -> BTreeMap<PartitionId, TxnPart> {
        self.guessed.drain(..).for_each(|at| self.keys[at].guess = None);
        self.opened.clear();
        let missing = self.take_request();
        // The placeholders for missing keys are at the end of `keys`.
        let lock_requests = missing.values().flat_map(|part| &part.locks);
        let held = self.keys.len()
            - lock_requests.filter(|lock_request| lock_request.key != LockKey::Whole).count();
        self.name_bytes -= self.keys.drain(held..).map(|key| key.name.len()).sum::<usize>();
        self.index.retain(|at| *at < held);
        missing
    }

    /// Returns the requests for everything that is missing, and remembers their table reads.
    fn take_request(&mut self) -> BTreeMap<PartitionId, TxnPart> {
        let missing = std::mem::take(&mut self.missing);
        let reads = missing.iter().filter(|(_, part)| !part.batch.is_empty());
        self.pending_table_reads =
            reads.map(|(partition, part)| (*partition, part.batch.clone())).collect();
        missing
    }

    /// Blocks until everything that is missing has been read. Returns `None` if the run must abort.
    fn fetch(&mut self, fetch: &mut KeyFetch<'_>) -> Option<()> {
        let shown = fetch(self.take_request())?;
        self.add_round(shown, true);
        Some(())
    }

    /// Requests the keys that follow a missing one in the last `SCAN` page, as far as the limits on
    /// keys allow.
    fn add_following(&mut self, key: KeyRef<'_>) {
        let mut read_ahead = std::mem::take(&mut self.read_ahead);
        let room = KEYS_MAX - self.keys.len() - 1;
        for (partition, key) in read_ahead.after_miss(key).take(room) {
            if self.find(key).is_none() {
                self.add_missing(partition, LockKey::Key(key.table, key.name.to_vec()));
            }
        }
        self.read_ahead = read_ahead;
    }

    fn find(&self, key: KeyRef<'_>) -> Option<usize> {
        let is_it =
            |at: &usize| self.keys[*at].table == key.table && self.keys[*at].name == key.name;
        self.index.find(key.hash, is_it).copied()
    }

    fn add(&mut self, partition: PartitionId, key: KeyRef<'_>, timestamp: Millis) -> usize {
        let (KeyRef { table, hash, .. }, name, at) = (key, key.name.to_vec(), self.keys.len());
        self.name_bytes += name.len();
        self.keys.push(LockedKey {
            partition,
            table,
            hash,
            name,
            timestamp,
            was_there: false,
            is_written: false,
            old_expiry: None,
            value: None,
            guess: None,
        });
        self.index.insert_unique(hash, at, |at| self.keys[*at].hash);
        at
    }

    fn add_missing(&mut self, partition: PartitionId, key: LockKey) {
        self.missing
            .entry(partition)
            .or_default()
            .locks
            .push(LockRequest { key, access: self.access });
    }
}

impl KeySource for LockedKeySource<'_, '_> {
    fn open(&mut self, partition: PartitionId, key: KeyRef<'_>) -> Option<Millis> {
        let LockedKeySource(held, on_missing) = self;
        if let Some(at) = held.find(key) {
            return Some(held.timestamp(at));
        }
        if held.keys.len() >= KEYS_MAX || held.name_bytes > held.bytes_max {
            return None;
        }
        held.add_missing(partition, LockKey::Key(key.table, key.name.to_vec()));
        if let OnMissingKey::Fetch(fetch) = on_missing {
            held.add_following(key);
            held.fetch(fetch)?;
            return held.find(key).map(|at| held.timestamp(at));
        }
        held.add(partition, key, held.latest);
        matches!(on_missing, OnMissingKey::Speculate).then_some(held.latest)
    }

    fn snapshot(&mut self, _: PartitionId, key: KeyRef<'_>) -> Option<HeldValue> {
        let at = self.0.find(key)?;
        self.0.opened.push(at);
        self.0.keys[at].latest().cloned()
    }

    fn is_held(&self, _: PartitionId) -> bool {
        self.0.is_held
    }

    fn is_speculative(&self) -> bool {
        self.0.is_guessing()
    }

    fn open_whole(&mut self, partition: PartitionId) -> Option<Millis> {
        let timestamp = self.0.whole.get(&partition).copied();
        // Do not lock a whole table for a run that is already speculating about a key.
        let is_whole = |part: &TxnPart| {
            part.locks.iter().all(|lock_request| lock_request.key == LockKey::Whole)
        };
        if timestamp.is_none() && self.0.missing.values().next().is_none_or(is_whole) {
            self.0.add_missing(partition, LockKey::Whole);
        }
        timestamp
    }

    fn read_table(&mut self, op: &Op<'_>) -> Option<&[u8]> {
        let (LockedKeySource(held, on_missing), read) = (self, bytes_of(op));
        if !held.table_replies.contains_key(&read) {
            held.missing.entry(op.head.partition).or_default().batch.push_op(op);
            if let OnMissingKey::Fetch(fetch) = on_missing {
                held.fetch(fetch)?;
            }
        }
        held.table_replies.get(&read).map(Vec::as_slice)
    }

    fn scan_count_min(&self) -> i64 {
        SCAN_COUNT_MIN
    }

    fn expect(&mut self, keys: &mut dyn Iterator<Item = (PartitionId, KeyRef<'_>)>) {
        // A speculative run finds the same keys by itself.
        if matches!(self.1, OnMissingKey::Fetch(_)) {
            self.0.read_ahead.list(keys);
        }
    }

    fn changes(&self, table: TableIndex, among: Option<&[KeyRef<'_>]>) -> TableChanges {
        let places: Vec<usize> = match among {
            Some(keys) => keys.iter().filter_map(|key| self.0.find(*key)).collect(),
            None => (0..self.0.keys.len()).collect(),
        };
        let keys = places.into_iter().map(|place| (place, &self.0.keys[place]));
        let keys = keys.filter(|(_, key)| key.table == table);
        let keys = keys.map(|(place, key)| {
            let timestamp = if self.0.is_held { Millis(0) } else { self.0.timestamp(place) };
            let live = key.latest().filter(|held| held.expires.is_none_or(|at| at > timestamp));
            let holds = live.map(|held| held.value.borrow().encoding().value_type());
            (
                key.name.clone(),
                KeyChange { was_there: key.was_there, holds, is_written: key.is_written },
            )
        });
        TableChanges {
            is_emptied: self.0.emptied[table.index()],
            keys: keys.collect(),
            definitions: self.0.definitions.get(&table).cloned(),
        }
    }
}

fn bytes_of(op: &Op<'_>) -> Vec<u8> {
    let (mut batch, mut bytes) = (Batch::new(), Vec::new());
    batch.push_op(op);
    batch.encode(&mut bytes);
    bytes
}
