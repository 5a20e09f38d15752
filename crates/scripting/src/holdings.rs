//! The keys that a transaction holds, as its calls have left them, and those that it lacks.
//!
//! A key that is lacking does not end a run. The run *guesses* that the key is empty and goes on, so that one
//! round finds many keys. Nothing that follows from a guess is kept.

use hashbrown::HashTable;
use quorate_base::ids::{Millis, PartitionId, TABLES, TableIndex};
use quorate_batch::source::{KeyChange, KeySource, TableChanges};
use quorate_batch::{Batch, Op};
use quorate_commands::ttl::ScriptTtls;
use quorate_commands::workspace::{SCRIPT_KEYS_MAX, Workspace};
use quorate_store::key_state::{HeldValue, KeyState};
use quorate_store::tables::{Access, KeyHasher, KeyRef};
use quorate_txn::coordinator::Showing;
use quorate_txn::protocol::{Claim, Granule, Share};
use std::collections::BTreeMap;

/// Keys that were shown within so many milliseconds are of one moment, unless one has expired in between.
const MOMENT_MS: u64 = 50;

/// Has keys locked and shown while a run waits. None if the run is to be given up.
pub(crate) type KeyFetch<'a> = dyn FnMut(BTreeMap<PartitionId, Share>) -> Option<Vec<Showing>> + 'a;

/// What a run does about a key that is lacking.
pub(super) enum OnLack<'a, 'f> {
    /// It goes on as if the key were empty.
    Guess,
    /// It ends.
    End,
    /// It waits for the key.
    Fetch(&'a mut KeyFetch<'f>),
}

/// Holdings as one run uses them.
pub(super) struct HeldSource<'a, 'f>(pub &'a mut Holdings, pub OnLack<'a, 'f>);

/// What one attempt of a transaction was shown.
#[derive(Clone, Debug)]
pub(super) struct Holdings {
    hasher: KeyHasher,
    /// How all keys are locked.
    access: Access,
    keys: Vec<HeldKey>,
    /// Places in `keys`, by hash.
    index: HashTable<usize>,
    /// The keys that have a guess.
    guessed: Vec<usize>,
    /// Partitions that are locked as a whole, with their stamps.
    whole: BTreeMap<PartitionId, Millis>,
    /// Their replies, by the bytes of the operation; and the operations that they were asked last.
    glances: BTreeMap<Vec<u8>, Vec<u8>>,
    asked: BTreeMap<PartitionId, Batch>,
    emptied: [bool; TABLES],
    lacks: BTreeMap<PartitionId, Share>,
    latest: Millis,
    /// The monotonic times of the first read, the last read and `latest`.
    first_heard: u64,
    last_heard: u64,
    latest_heard: u64,
    /// The transaction's timestamp, and how many of the first `keys` have been moved forward to it.
    common: (Millis, usize),
    /// False if a key may have expired between two rounds.
    is_consistent: bool,
    /// Whether commands that must share a timestamp may have run at different ones.
    is_mixed: bool,
    /// Bytes of the keys' names, and how many there may be.
    name_bytes: usize,
    bytes_max: usize,
    /// The keys that the run under way has opened.
    opened: Vec<usize>,
}

#[derive(Clone, Debug)]
struct HeldKey {
    partition: PartitionId,
    table: TableIndex,
    hash: u64,
    name: Vec<u8>,
    stamp: Millis,
    was_there: bool,
    /// Its expiry when it was shown.
    old_expiry: Option<Millis>,
    holds: Option<HeldValue>,
    /// What runs that guess have left in it.
    guess: Option<Option<HeldValue>>,
}

impl HeldKey {
    fn latest(&self) -> Option<&HeldValue> {
        self.guess.as_ref().unwrap_or(&self.holds).as_ref()
    }
}

impl Holdings {
    pub(super) fn new(hasher: KeyHasher, access: Access, bytes_max: usize) -> Holdings {
        Holdings {
            hasher,
            access,
            keys: Vec::new(),
            index: HashTable::new(),
            guessed: Vec::new(),
            whole: BTreeMap::new(),
            glances: BTreeMap::new(),
            asked: BTreeMap::new(),
            emptied: [false; TABLES],
            lacks: BTreeMap::new(),
            latest: Millis(0),
            first_heard: u64::MAX,
            last_heard: 0,
            latest_heard: 0,
            common: (Millis(0), 0),
            is_consistent: true,
            is_mixed: false,
            name_bytes: 0,
            bytes_max,
            opened: Vec::new(),
        }
    }

    /// Forgets all: another attempt begins.
    pub(super) fn clear(&mut self) {
        *self = Holdings::new(self.hasher, self.access, self.bytes_max);
    }

    /// Takes the keys of one round, and moves all keys forward to its timestamp. `has_run` says that
    /// commands which must share a timestamp with later ones have run already.
    pub(super) fn take_round(&mut self, shown: Vec<Showing>, has_run: bool) {
        let (before, is_first) = (self.latest, self.first_heard == u64::MAX);
        let is_common = shown.is_sorted_by(|one, other| one.stamp == other.stamp);
        shown.into_iter().for_each(|showing| self.take(showing));
        let has_advanced = self.latest > before;
        if has_advanced {
            self.latest_heard = self.last_heard;
        }
        if is_common && self.is_consistent {
            self.common = (self.latest, self.keys.len());
        }
        self.is_mixed |= !is_first && (!is_common || has_advanced && has_run);
    }

    /// Takes what a partition shows of what was lacking.
    fn take(&mut self, showing: Showing) {
        let Showing { partition, is_whole, stamp, heard, is_consistent, images, replies } = showing;
        self.is_consistent &= is_consistent;
        (self.first_heard, self.last_heard) =
            (self.first_heard.min(heard), self.last_heard.max(heard));
        self.latest = self.latest.max(stamp);
        if is_whole {
            self.whole.insert(partition, stamp);
        }
        let asked = self.asked.remove(&partition).unwrap_or_default();
        for (index, op) in asked.iter().enumerate().take(replies.len()) {
            self.glances.insert(bytes_of(&op), replies.get(index).to_vec());
        }
        for KeyState { table, key, held, .. } in images {
            let key = KeyRef { table, hash: self.hasher.hash(&key), name: &key };
            if self.find(key).is_some() {
                continue;
            }
            let at = self.add(partition, key, stamp);
            self.keys[at].old_expiry = held.as_ref().and_then(|held| held.expires);
            self.keys[at].was_there = held.is_some();
            self.keys[at].holds = held.filter(|_| !self.emptied[table.index()]).map(|held| {
                HeldValue { value: held.value.unpacked(self.hasher), expires: held.expires }
            });
        }
    }

    /// Whether time has told on the first keys while the last ones were locked. It stands still in a table
    /// that is looked through.
    pub(super) fn is_stale(&self, sets_ttls: bool) -> bool {
        let is_slow = self.last_heard >= self.first_heard.saturating_add(MOMENT_MS);
        (is_slow || !self.is_consistent || self.is_mixed && sets_ttls) && self.glances.is_empty()
    }

    /// Appends the effects that make `ttls` count from `mono`, a time of the monotonic clock.
    pub(super) fn postpone(
        &self,
        ttls: &ScriptTtls,
        mono: u64,
        writes: &mut BTreeMap<PartitionId, Batch>,
    ) {
        let ms = mono.saturating_sub(self.latest_heard);
        if !ttls.are_shortened_by(ms) {
            return;
        }
        for (at, key) in self.keys.iter().enumerate() {
            let Some(held) = &key.holds else { continue };
            let name = KeyRef { table: key.table, hash: key.hash, name: &key.name };
            ttls.postpone(
                (key.partition, name, self.stamp(at)),
                (held, key.old_expiry),
                ms,
                writes,
            );
        }
    }

    /// Returns the timestamp at which commands run on the key at this place.
    fn stamp(&self, at: usize) -> Millis {
        let (common, count) = self.common;
        if at < count { common } else { self.keys[at].stamp }
    }

    /// Whether a run has met something that is lacking.
    pub(super) fn is_guessing(&self) -> bool {
        !self.lacks.is_empty()
    }

    /// Takes over what a run has written.
    pub(super) fn keep(&mut self, workspace: &mut Workspace) {
        let is_guessing = self.is_guessing();
        for table in workspace.emptied().filter(|_| !is_guessing) {
            self.emptied[table.index()] = true;
            self.keys.iter_mut().filter(|key| key.table == table).for_each(|key| key.holds = None);
        }
        workspace.take_written(|key, held| {
            let Some(at) = self.find(key) else { return };
            if !is_guessing {
                self.keys[at].holds = held;
            } else if self.keys[at].guess.replace(held).is_none() {
                self.guessed.push(at);
            }
        });
    }

    /// The keys that were opened since this was last asked.
    pub(super) fn take_opened(&mut self) -> impl Iterator<Item = (TableIndex, &[u8])> {
        self.opened.drain(..).map(|at| (self.keys[at].table, &self.keys[at].name[..]))
    }

    /// What is lacking, to be asked for. All guesses are forgotten.
    pub(super) fn take_lacks(&mut self) -> BTreeMap<PartitionId, Share> {
        self.guessed.drain(..).for_each(|at| self.keys[at].guess = None);
        self.opened.clear();
        let lacks = std::mem::take(&mut self.lacks);
        // Those that are lacking were added last.
        let claims = lacks.values().flat_map(|share| &share.claims);
        let held = self.keys.len() - claims.filter(|claim| claim.granule != Granule::Whole).count();
        self.name_bytes -= self.keys.drain(held..).map(|key| key.name.len()).sum::<usize>();
        self.index.retain(|at| *at < held);
        let asks = lacks.iter().filter(|(_, share)| !share.batch.is_empty());
        self.asked = asks.map(|(partition, share)| (*partition, share.batch.clone())).collect();
        lacks
    }

    fn find(&self, key: KeyRef<'_>) -> Option<usize> {
        let is_it =
            |at: &usize| self.keys[*at].table == key.table && self.keys[*at].name == key.name;
        self.index.find(key.hash, is_it).copied()
    }

    fn add(&mut self, partition: PartitionId, key: KeyRef<'_>, stamp: Millis) -> usize {
        let (KeyRef { table, hash, .. }, name, at) = (key, key.name.to_vec(), self.keys.len());
        self.name_bytes += name.len();
        self.keys.push(HeldKey {
            partition,
            table,
            hash,
            name,
            stamp,
            was_there: false,
            old_expiry: None,
            holds: None,
            guess: None,
        });
        self.index.insert_unique(hash, at, |at| self.keys[*at].hash);
        at
    }

    fn lack(&mut self, partition: PartitionId, granule: Granule) {
        self.lacks
            .entry(partition)
            .or_default()
            .claims
            .push(Claim { granule, access: self.access });
    }
}

impl KeySource for HeldSource<'_, '_> {
    fn open(&mut self, partition: PartitionId, key: KeyRef<'_>) -> Option<Millis> {
        let HeldSource(held, on_lack) = self;
        if let Some(at) = held.find(key) {
            return Some(held.stamp(at));
        }
        if held.keys.len() >= SCRIPT_KEYS_MAX || held.name_bytes > held.bytes_max {
            return None;
        }
        held.lack(partition, Granule::Key(key.table, key.name.to_vec()));
        if let OnLack::Fetch(fetch) = on_lack {
            let shown = fetch(std::mem::take(&mut held.lacks))?;
            held.take_round(shown, true);
            return held.find(key).map(|at| held.stamp(at));
        }
        held.add(partition, key, held.latest);
        matches!(on_lack, OnLack::Guess).then_some(held.latest)
    }

    fn image(&mut self, _: PartitionId, key: KeyRef<'_>) -> Option<HeldValue> {
        let at = self.0.find(key)?;
        self.0.opened.push(at);
        self.0.keys[at].latest().cloned()
    }

    fn is_guessing(&self) -> bool {
        self.0.is_guessing()
    }

    fn open_whole(&mut self, partition: PartitionId) -> Option<Millis> {
        let stamp = self.0.whole.get(&partition).copied();
        // A guess is no reason to lock a whole table.
        let is_whole =
            |share: &Share| share.claims.iter().all(|claim| claim.granule == Granule::Whole);
        if stamp.is_none() && self.0.lacks.values().next().is_none_or(is_whole) {
            self.0.lack(partition, Granule::Whole);
        }
        stamp
    }

    fn glance(&mut self, op: &Op<'_>) -> Option<&[u8]> {
        let told = self.0.glances.get(&bytes_of(op));
        if told.is_none() {
            self.0.lacks.entry(op.head.partition).or_default().batch.push_op(op);
        }
        told.map(Vec::as_slice)
    }

    fn changes(&self, table: TableIndex) -> TableChanges {
        let keys = self.0.keys.iter().enumerate().filter(|(_, key)| key.table == table);
        let keys = keys.map(|(place, key)| {
            let stamp = self.0.stamp(place);
            let live = key.latest().filter(|held| held.expires.is_none_or(|at| at > stamp));
            let holds = live.map(|held| held.value.borrow().encoding().value_type());
            (key.name.clone(), KeyChange { was_there: key.was_there, holds })
        });
        TableChanges { is_emptied: self.0.emptied[table.index()], keys: keys.collect() }
    }
}

fn bytes_of(op: &Op<'_>) -> Vec<u8> {
    let (mut batch, mut bytes) = (Batch::new(), Vec::new());
    batch.push_op(op);
    batch.write_down(&mut bytes);
    bytes
}
