//! A script that runs at the leader of its keys in many *turns*, between which the Bucket serves
//! other requests.
//!
//! The script works on copies of the keys that it writes, so that it can be stopped at any point. It
//! [locks](crate::locks) each key when it first uses it. At the end, a
//! [`LongCommit`](super::LongCommit) logs and applies its effects.
//!
//! The script's stack outlives each turn, so it cannot borrow the partition. Instead, the Bucket
//! *lends* it the tables and the locks: it swaps them into the [`LongScript`] for one turn, and
//! back afterwards.
//!
//! ```text
//! turn 1   lock the declared keys, choose the timestamp, run ...
//!          other requests run, unless they need the script's keys
//! turn 2   ... run until the key `job:9`, which a transaction has locked
//! turn 3   still waiting
//! turn 4   ... run to the end
//! ```

use super::{Bucket, Outbox};
use crate::Partition;
use crate::budget::MemoryBudget;
use crate::locks::{Locks, script_id};
use quorate_base::ids::{Millis, Now, PartitionId, TableIndex, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::Op;
use quorate_batch::machine::StateMachine;
use quorate_batch::refusal::Refusal;
use quorate_batch::source::KeySource;
use quorate_store::key_state::HeldValue;
use quorate_store::tables::{Access, KeyRef, Tables};
use quorate_txn::lock_requests::merge;
use quorate_txn::protocol::{LockKey, LockRequest, Watched};
use std::marker::PhantomData;

/// How long a new script waits for an earlier request for the whole partition, such as a backup.
const GIVE_WAY_MS: u64 = 500;

/// A long script's view of its partition. It is a [`KeySource`] only during a turn.
#[derive(Debug)]
pub struct LongScript<M> {
    pub(super) partition: PartitionId,
    pub(super) txn: TxnId,
    access: Access,
    /// The partition's tables and locks during a turn, and otherwise empty ones.
    tables: Tables,
    locks: Locks,
    budget: MemoryBudget,
    /// The locks that the script needs before it can continue, and the monotonic time in ms at
    /// which it began to wait for them.
    wanted: Vec<LockRequest>,
    waiting_since: Option<u64>,
    /// The timestamp of all the script's commands, from its first turn on.
    timestamp: Option<Millis>,
    /// The partition's time in the current turn, and in the last turn that locked a key.
    present: Millis,
    last_locked: Millis,
    /// The earliest time after `timestamp` at which one of the script's keys expires.
    first_expiry: Option<Millis>,
    reply: Vec<u8>,
    machine: PhantomData<M>,
}

/// Whether a long script can take a turn.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScriptStatus {
    /// It has the locks that it needs.
    Ready,
    /// It waits for a lock.
    Waiting,
    /// It cannot get a lock, for this reason.
    Refused(Refusal),
    /// It has lost its locks, for example to an older script or with the leadership. It has had no
    /// effect, and may start again.
    Aborted,
}

impl<M: StateMachine> Bucket<M> {
    /// Begins a long script that locks its keys for `access`, starting with the `declared` ones.
    /// Returns `None` unless this Bucket leads the partition. [`Bucket::end_script`] must follow.
    pub fn begin_script(
        &mut self,
        partition: PartitionId,
        access: Access,
        declared: impl Iterator<Item = LockKey>,
    ) -> Option<LongScript<M>> {
        let (locks, local) = self.partitions.touch(partition)?.locks_and_replica()?;
        let txn = script_id(self.node, self.incarnation, self.parking.next_ticket().0);
        let hasher = local.replica.tables().hasher();
        let own_key = Some(locks.add_script(txn, access, hasher));
        let keys =
            declared.chain(own_key.filter(|_| enabled(Rule::PartitionLocksWaitForLongScripts)));
        Some(LongScript {
            partition,
            txn,
            access,
            tables: Tables::new(hasher),
            locks: Locks::new(partition),
            budget: self.memory.budget,
            wanted: merge(keys.map(|key| LockRequest { key, access }).collect()),
            waiting_since: None,
            timestamp: None,
            present: Millis(0),
            last_locked: Millis(0),
            first_expiry: None,
            reply: Vec::new(),
            machine: PhantomData,
        })
    }

    /// Requests the locks that a script waits for. If the result is [`ScriptStatus::Ready`], the
    /// script has been lent the partition, and [`Bucket::end_turn`] must be the next call.
    pub fn begin_turn(
        &mut self,
        script: &mut LongScript<M>,
        now: Now,
        out: &mut Outbox,
    ) -> ScriptStatus {
        let partition = self.partitions.touch(script.partition);
        let Some((locks, local)) = partition.and_then(Partition::locks_and_replica) else {
            return match enabled(Rule::LongScriptsEndWithTheirTerm) {
                true => ScriptStatus::Aborted,
                false => ScriptStatus::Waiting,
            };
        };
        if !enabled(Rule::LongScriptsEndWithTheirTerm) && !locks.has_script(script.txn) {
            locks.add_script(script.txn, script.access, script.tables.hasher());
        }
        if !locks.has_script(script.txn) || local.replica.tables().restrictions.limit_clients() {
            return ScriptStatus::Aborted;
        }
        script.present = local.timestamp(now);
        if !script.wanted.is_empty() {
            let (ticket, since) =
                (self.parking.next_ticket(), *script.waiting_since.get_or_insert(now.mono));
            let is_new = locks.is_new_script(script.txn);
            if is_new && locks.gives_way(now.mono - since < GIVE_WAY_MS) {
                return ScriptStatus::Waiting;
            }
            match locks.request_for_script(script.txn, &script.wanted, ticket, &mut out.effects) {
                Ok(true) => script.wanted.clear(),
                Ok(false) if now.mono - since < self.parking.lock_wait_ms => {
                    return ScriptStatus::Waiting;
                }
                Ok(false) => return ScriptStatus::Refused(Refusal::Locked),
                Err(refusal) => return ScriptStatus::Refused(refusal),
            }
            (script.waiting_since, script.last_locked) = (None, script.present);
        }
        script.timestamp.get_or_insert(script.present);
        script.budget = self.memory.budget;
        self.exchange_with(script);
        ScriptStatus::Ready
    }

    /// Takes the partition back from a script.
    pub fn end_turn(&mut self, script: &mut LongScript<M>) {
        // The script's keys are locked, so none of them may be removed yet.
        script.tables.expiry.forget_expired();
        self.exchange_with(script);
    }

    fn exchange_with(&mut self, script: &mut LongScript<M>) {
        let Some((locks, local)) = self.partitions.listed(script.partition).locks_and_replica()
        else {
            unreachable!("the leadership does not change during a turn")
        };
        std::mem::swap(locks, &mut script.locks);
        std::mem::swap(local.replica.tables_mut(), &mut script.tables);
    }

    /// Makes requests for a script's keys fail with [`Refusal::Busy`] instead of waiting.
    pub fn mark_script_busy(&mut self, script: &LongScript<M>) {
        let partition = self.partitions.get_mut(script.partition);
        if let Some((locks, _)) = partition.and_then(Partition::locks_and_replica) {
            locks.mark_busy(script.txn);
        }
    }

    /// Runs the table reads that have waited for an intent or for a script's commit, and could now
    /// pass the running scripts. Call this in every turn. It may complete parked batches.
    pub fn resume_table_reads(&mut self, script: &LongScript<M>, now: Now, out: &mut Outbox) {
        if let Some(partition) = self.partitions.touch(script.partition)
            && enabled(Rule::TableReadsPassScriptsLater)
        {
            self.parking.resume_reads(partition, now, out);
        }
    }

    /// Releases a script's locks. Its uncommitted staged writes are then discarded: at once without a
    /// log, and otherwise in a later ready cycle.
    pub fn end_script(&mut self, script: &LongScript<M>, out: &mut Outbox) {
        let partition = self.partitions.touch(script.partition);
        let Some((locks, local)) = partition.and_then(Partition::locks_and_replica) else { return };
        locks.release(script.txn, &mut out.effects);
        if !local.kind.has_log() && locks.staging_script().is_none() {
            local.replica.staged.discard();
        }
    }
}

impl<M: StateMachine> LongScript<M> {
    /// Returns whether the last attempt to open a key has failed only for lack of its lock. The
    /// script must then end its turn, and try again in the next.
    pub fn must_wait(&self) -> bool {
        !self.wanted.is_empty()
    }

    /// Returns the milliseconds from the script's timestamp to the start of the current turn.
    pub fn age_ms(&self) -> u64 {
        self.present.0.saturating_sub(self.timestamp().0)
    }

    /// Returns whether the script may have seen its keys at different moments.
    ///
    /// Say that `a` and `b` expire together. The script finds `a`, both expire, and `b` is removed
    /// because it is not locked yet. The script then sees `a` without `b`.
    pub fn is_stale(&self) -> bool {
        self.first_expiry.is_some_and(|expiry| expiry <= self.last_locked)
            && enabled(Rule::LongScriptsSeeOneMoment)
    }

    /// Prepares for another run at a new timestamp. The script keeps its locks.
    pub fn restart(&mut self) {
        (self.timestamp, self.first_expiry) = (None, None);
    }

    /// Returns whether a watched key, which must be locked, is unchanged since its `WATCH`.
    pub fn is_unchanged(&self, Watched { table, key, version }: &Watched) -> bool {
        self.tables.is_unchanged((*table, key), *version, self.timestamp())
    }

    fn timestamp(&self) -> Millis {
        self.timestamp.unwrap_or(self.present)
    }

    fn run_read(&mut self, op: &Op<'_>, reply: &mut Vec<u8>) {
        let timestamp = self.timestamp();
        self.tables.begin(timestamp, Access::Read);
        M::run(op, &mut self.tables, timestamp, reply);
    }
}

impl<M: StateMachine> KeySource for LongScript<M> {
    fn open(&mut self, partition: PartitionId, key: KeyRef<'_>) -> Option<Millis> {
        if partition != self.partition {
            return None;
        }
        let Some(is_new) = self.locks.try_lock(self.txn, key) else {
            let key = LockKey::Key(key.table, key.name.to_vec());
            self.wanted = vec![LockRequest { key, access: self.access }];
            return None;
        };
        if is_new {
            self.last_locked = self.present;
        }
        if self.tables.keyspace.volatile(key.table) > 0
            && let Some(next) = self.tables.expiries(key.table, key.name, self.timestamp()).next
        {
            self.first_expiry = Some(self.first_expiry.map_or(next, |first| first.min(next)));
        }
        self.timestamp
    }

    fn snapshot(&mut self, _: PartitionId, key: KeyRef<'_>) -> Option<HeldValue> {
        self.tables.begin(self.timestamp(), Access::Read);
        self.tables.copy(key)
    }

    fn is_held(&self, _: PartitionId) -> bool {
        self.tables.expiry.is_held()
    }

    fn read(&mut self, op: &Op<'_>, key: KeyRef<'_>, reply: &mut Vec<u8>) -> bool {
        // A `keymiss` event could reveal an uncommitted deletion.
        if self.tables.observers.is_recording_events()
            && self.tables.undo.affects(key.table, key.hash)
        {
            return false;
        }
        self.run_read(op, reply);
        true
    }

    fn memory_refusal(&self, table: TableIndex) -> Option<Refusal> {
        self.budget.refusal(table)
    }

    fn open_whole(&mut self, partition: PartitionId) -> Option<Millis> {
        if partition != self.partition {
            return None;
        }
        if !self.locks.script_has_all(self.txn) {
            self.wanted = vec![LockRequest { key: LockKey::Whole, access: self.access }];
            return None;
        }
        self.timestamp
    }

    fn read_table(&mut self, op: &Op<'_>) -> Option<&[u8]> {
        let mut reply = std::mem::take(&mut self.reply);
        reply.clear();
        self.run_read(op, &mut reply);
        self.reply = reply;
        Some(&self.reply)
    }
}
