//! The locks of long scripts, which may use millions of keys.
//!
//! A lock in the table costs about 150 bytes, and hardly any of a script's keys is ever requested
//! by someone else. A script therefore locks a free key *implicitly*, by adding its hash to a set.
//! The lock becomes an ordinary, *explicit* one when another request names that key, as in InnoDB.
//! From then on the lock manager deals with it:
//!
//! ```text
//! script   DEL job:7     the key is free: add its hash to the set
//! client   GET job:7     the hash is in the set: enter the script as the holder, and queue
//! script   ends          release the explicit locks, and drop the set
//! ```
//!
//! Each script also holds an explicit lock on a key that nobody else uses. A request for the whole
//! partition, such as `FLUSHDB`, thus waits for the script without looking at its set. It waits
//! outside the lock manager's queue, so that other keys stay available. New scripts briefly give way
//! to it, or overlapping scripts would delay it for ever.
//!
//! In wound-wait, a script is older than every transaction. It has no Coordinator that could act
//! on a wound, and repeating it costs the most. Among scripts, the one that began first wins.
//! A script that has run to its end needs no more locks, so it is never wounded.

use super::{Locks, WaitingRequest};
use crate::effect::PartitionEffect;
use crate::replica::Replica;
use hashbrown::HashTable;
use quorate_base::ids::{Age, Incarnation, NodeId, TableIndex, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::StateMachine;
use quorate_batch::refusal::Refusal;
use quorate_store::tables::{Access, KeyHasher, KeyRef};
use quorate_txn::lock_table::LockTable;
use quorate_txn::protocol::{LockKey, LockRequest, Ticket};

/// The long scripts of one partition, oldest first.
#[derive(Debug, Default)]
pub(super) struct LongScripts(Vec<ScriptLocks>);

#[derive(Debug)]
struct ScriptLocks {
    txn: TxnId,
    access: Access,
    hasher: KeyHasher,
    implicit: HashTable<u64>,
    explicit: Vec<LockRequest>,
    /// Whether `explicit` includes the whole partition.
    has_all: bool,
    phase: ScriptPhase,
}

/// A script's progress towards its commit. At most one script of a partition is past `Finished`,
/// because the replicas have room for the [staged writes](crate::replica::StagedWrites) of one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ScriptPhase {
    /// The script may need more locks.
    #[default]
    Running,
    /// The script has run to its end, and waits for another one's commit.
    Finished,
    /// The script logs its writes. It can still abort.
    Staging,
    /// The script has proposed its commit, so the tables may contain some of its writes.
    Committing,
    /// An earlier leader has committed the script, and this one applies the remaining writes.
    Inherited,
}

/// The bit that distinguishes a script's id from the ids of a Coordinator's transactions.
const SCRIPT_BIT: u64 = 1 << 63;

/// Returns the id of a script on a node. A later script must have a higher `number`.
pub(crate) fn script_id(node: NodeId, incarnation: Incarnation, number: u64) -> TxnId {
    TxnId { node, incarnation, sequence: SCRIPT_BIT | number, attempt: 1 }
}

/// Returns the member of the implicit set that stands for a key.
fn member(table: TableIndex, hash: u64) -> u64 {
    hash.wrapping_add(table.index() as u64)
}

fn age_of(script: TxnId) -> Age {
    Age { time: 0, node: script.node, tie: script.sequence }
}

impl ScriptLocks {
    fn contains(&self, table: TableIndex, key: &[u8]) -> bool {
        let member = member(table, self.hasher.hash(key));
        self.implicit.find(member, |other| *other == member).is_some()
    }

    fn is_woundable(&self) -> bool {
        self.phase == ScriptPhase::Running || !enabled(Rule::CommittingScriptsKeepTheirLocks)
    }

    fn hold(&mut self, lock_request: LockRequest, table: &mut LockTable) {
        table.hold(&lock_request, self.txn, age_of(self.txn));
        self.has_all |= lock_request.key == LockKey::Whole;
        self.explicit.push(lock_request);
    }
}

impl LongScripts {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the tables may contain a part of a script's writes.
    pub(super) fn is_any_committing(&self) -> bool {
        self.0.iter().any(|script| script.phase >= ScriptPhase::Committing)
    }

    /// Returns the scripts whose implicit locks forbid this access to a key.
    pub(super) fn blocking(
        &self,
        table: TableIndex,
        key: &[u8],
        access: Access,
    ) -> impl Iterator<Item = TxnId> {
        let blocks = move |script: &&ScriptLocks| {
            script.access.max(access) == Access::Write && script.contains(table, key)
        };
        self.0.iter().filter(blocks).map(|script| script.txn)
    }

    /// Like [`LongScripts::blocking`], for a lock request.
    pub(super) fn conflicting(&self, request: &LockRequest) -> impl Iterator<Item = TxnId> {
        let key = match &request.key {
            LockKey::Key(table, key) if !self.is_empty() => Some((*table, key)),
            _ => None,
        };
        key.into_iter().flat_map(|(table, key)| self.blocking(table, key, request.access))
    }

    /// Enters the implicit locks on the requested keys in the lock table. This must precede every
    /// new entry, because the lock manager learns of a key's holders only once.
    #[inline]
    pub(super) fn make_explicit(&mut self, requests: &[LockRequest], locks: &mut LockTable) {
        if self.is_empty() {
            return;
        }
        for request in requests {
            let LockKey::Key(table, key) = &request.key else { continue };
            if locks.holders(*table, key).is_some() {
                continue;
            }
            for script in self.0.iter_mut().filter(|script| script.contains(*table, key)) {
                script.hold(LockRequest { key: request.key.clone(), access: script.access }, locks);
            }
        }
    }

    /// Takes explicit locks for a script. They must be free or granted.
    pub(super) fn hold(&mut self, txn: TxnId, requests: &[LockRequest], locks: &mut LockTable) {
        self.make_explicit(requests, locks);
        let Some(script) = self.0.iter_mut().find(|script| script.txn == txn) else {
            unreachable!("the end of a script cancels its request")
        };
        requests.iter().for_each(|request| script.hold(request.clone(), locks));
    }

    /// Removes a script, and returns its explicit locks.
    #[inline]
    pub(super) fn remove(&mut self, txn: TxnId) -> Option<Vec<LockRequest>> {
        let at = self.0.iter().position(|script| script.txn == txn)?;
        Some(self.0.remove(at).explicit)
    }
}

impl Locks {
    /// Registers a long script, and returns the lock that it must take before any other.
    pub(crate) fn add_script(&mut self, txn: TxnId, access: Access, hasher: KeyHasher) -> LockKey {
        let (implicit, explicit, has_all, phase) = Default::default();
        let script = ScriptLocks { txn, access, hasher, implicit, explicit, has_all, phase };
        self.scripts.0.push(script);
        LockKey::Key(TableIndex::CATALOG, txn.to_string().into_bytes())
    }

    /// Locks the keys of the staged writes that an earlier leader has left unapplied. The keys of its
    /// applied writes need no lock: a client that has seen them waits for the remaining ones.
    #[cold]
    pub(crate) fn inherit_script<M: StateMachine>(&mut self, txn: TxnId, replica: &Replica<M>) {
        let tables = replica.tables();
        let own_key = self.add_script(txn, Access::Write, tables.hasher());
        let are_named = !enabled(Rule::NewLeadersLockStagedKeys)
            || replica.staged.visit_keys::<M>(|table, key| {
                self.try_lock(txn, tables.key(table, key));
            });
        let key = if are_named { own_key } else { LockKey::Whole };
        self.scripts.hold(txn, &[LockRequest { key, access: Access::Write }], &mut self.table);
        self.set_phase(txn, ScriptPhase::Inherited);
    }

    /// Returns whether any long script is registered.
    #[inline]
    pub(crate) fn has_scripts(&self) -> bool {
        !self.scripts.is_empty()
    }

    /// Returns the requests for the whole partition that wait for long scripts. No other request
    /// queues behind them.
    pub(crate) fn behind_scripts(&self) -> impl Iterator<Item = Ticket> {
        self.behind_scripts.keys().copied()
    }

    /// Returns whether a long script is registered. [`Locks::release`] removes it.
    pub(crate) fn has_script(&self, txn: TxnId) -> bool {
        self.scripts.0.iter().any(|script| script.txn == txn)
    }

    /// Returns the script that stages or commits its writes, with its phase.
    pub(crate) fn staging_script(&self) -> Option<(TxnId, ScriptPhase)> {
        let script = self.scripts.0.iter().find(|script| script.phase >= ScriptPhase::Staging)?;
        Some((script.txn, script.phase))
    }

    /// Advances a script that has run to its end. `SCRIPT KILL` can no longer stop it, so requests
    /// for its keys wait instead of failing with [`Refusal::Busy`].
    pub(crate) fn set_phase(&mut self, txn: TxnId, phase: ScriptPhase) {
        let is_own = |(other, _)| other == txn;
        assert!(phase < ScriptPhase::Staging || self.staging_script().is_none_or(is_own));
        self.busy.remove(&txn);
        self.scripts.0.iter_mut().filter(|one| one.txn == txn).for_each(|one| one.phase = phase);
    }

    /// Returns whether a long script has neither taken nor requested a lock yet.
    pub(crate) fn is_new_script(&self, txn: TxnId) -> bool {
        self.scripts.0.iter().any(|script| script.txn == txn && script.explicit.is_empty())
            && self.waiting(txn).is_none()
    }

    /// Returns whether a long script holds the whole partition.
    pub(crate) fn script_has_all(&self, txn: TxnId) -> bool {
        self.scripts.0.iter().any(|script| script.txn == txn && script.has_all)
    }

    /// Locks a key for a long script, if that needs no wait. Returns whether the lock is new, or
    /// `None` if the script must [request](Locks::request_for_script) it.
    #[inline]
    pub(crate) fn try_lock(&mut self, txn: TxnId, key: KeyRef<'_>) -> Option<bool> {
        let at = self.scripts.0.iter().position(|script| script.txn == txn)?;
        let ScriptLocks { access, has_all, .. } = self.scripts.0[at];
        if has_all || !enabled(Rule::LongScriptsLockTheirKeys) {
            return Some(false);
        }
        if let Some(holders) = self.table.holders(key.table, key.name) {
            return holders.iter().any(|holder| holder.txn == txn).then_some(false);
        }
        if self.scripts.0.len() > 1
            && self.scripts.blocking(key.table, key.name, access).any(|other| other != txn)
        {
            return None;
        }
        let (member, set) = (member(key.table, key.hash), &mut self.scripts.0[at].implicit);
        let before = set.len();
        set.entry(member, |other| *other == member, |other| *other).or_insert(member);
        Some(set.len() > before)
    }

    /// Takes explicit locks for a long script, or queues for them with `ticket`. Returns whether the
    /// script has them. If not, it must call again later.
    ///
    /// # Errors
    /// Fails if waiting is futile. See [`Locks::fail_fast_reason`].
    pub(crate) fn request_for_script(
        &mut self,
        txn: TxnId,
        requests: &[LockRequest],
        ticket: Ticket,
        effects: &mut Vec<PartitionEffect>,
    ) -> Result<bool, Refusal> {
        let missing = requests.iter().filter(|request| !self.table.holds(&request.key, txn));
        let missing: Vec<LockRequest> = missing.cloned().collect();
        if let Some(refusal) = self.fail_fast_reason_for(Some(txn), &missing) {
            return Err(refusal);
        }
        // The lock manager may have granted a lock to a younger script since the last call.
        let running = self.scripts.0.iter().filter(|script| script.is_woundable());
        let scripts = running.map(|script| script.txn);
        let is_wounded = |other: &TxnId| *other > txn && self.is_blocked_by(*other, &missing);
        let wounded: Vec<TxnId> = scripts.filter(is_wounded).collect();
        for younger in wounded.into_iter().filter(|_| enabled(Rule::OlderScriptsWound)) {
            self.release(younger, effects);
        }
        if self.waiting(txn).is_some() {
            return Ok(false);
        }
        let is_free = !self.conflict(txn, &missing);
        match is_free {
            true => self.scripts.hold(txn, &missing, &mut self.table),
            false => self.queue(ticket, age_of(txn), missing, WaitingRequest::Script(txn), effects),
        }
        Ok(is_free)
    }

    /// Returns whether a script that has no locks yet should give way to a request for the whole
    /// partition, which it would otherwise overtake or wound. `is_patient` is false once the script
    /// has waited long enough.
    pub(crate) fn gives_way(&mut self, is_patient: bool) -> bool {
        // The expected transaction may have given up.
        self.expects_whole &= is_patient;
        is_patient
            && (self.expects_whole
                || !self.behind_scripts.is_empty()
                || self.table.is_whole_claimed())
    }

    /// Returns whether a request needs the whole partition, and a long script other than its `owner`
    /// blocks it or is about to. Scripts themselves are ordered by wound-wait, which concerns only
    /// the locks that are held.
    pub(super) fn is_whole_behind_script(
        &self,
        owner: Option<TxnId>,
        requests: &[LockRequest],
    ) -> bool {
        let mut others = self.scripts.0.iter().filter(|script| Some(script.txn) != owner);
        let is_script = owner.is_some_and(|owner| self.has_script(owner));
        others.any(|script| {
            let is_next = !is_script && self.waiting(script.txn).is_some();
            let mut whole = requests.iter().filter(|request| request.key == LockKey::Whole);
            whole.any(|request| is_next || self.table.is_blocked_by(script.txn, request))
        }) && enabled(Rule::PartitionLocksWaitApart)
    }

    /// Releases the locks of the long scripts up to the phase `last`. Each notices in its next turn.
    pub(crate) fn abort_scripts(&mut self, last: ScriptPhase, effects: &mut Vec<PartitionEffect>) {
        while let Some(script) = self.scripts.0.iter().find(|script| script.phase <= last) {
            self.release(script.txn, effects);
        }
    }
}
