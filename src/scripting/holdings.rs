//! The keys that a transaction holds, as its calls have left them, and those that it lacks.
//!
//! A key that is lacking does not end a run. The run *guesses* that the key is empty and goes on, so that one
//! round finds many keys. Nothing that follows from a guess is kept.

use crate::batch::source::{KeyChange, KeySource, TableChanges};
use crate::batch::{Batch, Op};
use crate::command::workspace::{SCRIPT_KEYS_MAX, Workspace};
use crate::ids::{Millis, PartitionId, TABLES, TableIndex};
use crate::store::key_state::{HeldValue, KeyState};
use crate::store::tables::{Access, KeyHasher, KeyRef};
use crate::txn::coordinator::Showing;
use crate::txn::protocol::{Claim, Granule, Share};
use hashbrown::HashTable;
use std::collections::BTreeMap;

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
    /// Bytes of the keys' names, and how many there may be.
    name_bytes: usize,
    bytes_max: usize,
    /// The keys that the run under way has opened.
    opened: Vec<usize>,
}

#[derive(Clone, Debug)]
struct HeldKey {
    table: TableIndex,
    hash: u64,
    name: Vec<u8>,
    stamp: Millis,
    was_there: bool,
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
            name_bytes: 0,
            bytes_max,
            opened: Vec::new(),
        }
    }

    /// Forgets all: another attempt begins.
    pub(super) fn clear(&mut self) {
        *self = Holdings::new(self.hasher, self.access, self.bytes_max);
    }

    /// Takes what a partition shows of what was lacking.
    pub(super) fn take(&mut self, showing: Showing) {
        let Showing { partition, is_whole, stamp, images, replies } = showing;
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
            let at = self.add(key, stamp);
            self.keys[at].was_there = held.is_some();
            self.keys[at].holds = held.filter(|_| !self.emptied[table.index()]).map(|held| {
                HeldValue { value: held.value.unpacked(self.hasher), expires: held.expires }
            });
        }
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

    fn add(&mut self, key: KeyRef<'_>, stamp: Millis) -> usize {
        let (KeyRef { table, hash, .. }, name, at) = (key, key.name.to_vec(), self.keys.len());
        self.name_bytes += name.len();
        self.keys.push(HeldKey {
            table,
            hash,
            name,
            stamp,
            was_there: false,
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

impl KeySource for Holdings {
    fn open(&mut self, partition: PartitionId, key: KeyRef<'_>) -> Option<Millis> {
        if let Some(at) = self.find(key) {
            return Some(self.keys[at].stamp);
        }
        if self.keys.len() >= SCRIPT_KEYS_MAX || self.name_bytes > self.bytes_max {
            return None;
        }
        self.lack(partition, Granule::Key(key.table, key.name.to_vec()));
        self.add(key, self.latest);
        Some(self.latest)
    }

    fn image(&mut self, _: PartitionId, key: KeyRef<'_>) -> Option<HeldValue> {
        let at = self.find(key)?;
        self.opened.push(at);
        self.keys[at].latest().cloned()
    }

    fn is_guessing(&self) -> bool {
        !self.lacks.is_empty()
    }

    fn open_whole(&mut self, partition: PartitionId) -> Option<Millis> {
        let stamp = self.whole.get(&partition).copied();
        // A guess is no reason to lock a whole table.
        let is_whole =
            |share: &Share| share.claims.iter().all(|claim| claim.granule == Granule::Whole);
        if stamp.is_none() && self.lacks.values().next().is_none_or(is_whole) {
            self.lack(partition, Granule::Whole);
        }
        stamp
    }

    fn glance(&mut self, op: &Op<'_>) -> Option<&[u8]> {
        let told = self.glances.get(&bytes_of(op));
        if told.is_none() {
            self.lacks.entry(op.head.partition).or_default().batch.push_op(op);
        }
        told.map(Vec::as_slice)
    }

    fn changes(&self, table: TableIndex) -> TableChanges {
        let keys = self.keys.iter().filter(|key| key.table == table).map(|key| {
            let live = key.latest().filter(|held| held.expires.is_none_or(|at| at > key.stamp));
            let holds = live.map(|held| held.value.borrow().encoding().value_type());
            (key.name.clone(), KeyChange { was_there: key.was_there, holds })
        });
        TableChanges { is_emptied: self.emptied[table.index()], keys: keys.collect() }
    }
}

fn bytes_of(op: &Op<'_>) -> Vec<u8> {
    let (mut batch, mut bytes) = (Batch::new(), Vec::new());
    batch.push_op(op);
    batch.write_down(&mut bytes);
    bytes
}
