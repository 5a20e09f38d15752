//! This node's replica of a partition, with the log that feeds it and the clock that timestamps its
//! mutations.
//!
//! An in-memory partition normally has no log, and applies each mutation at once. The leader of a
//! replicated partition also executes most writes at once, on its current state. It then adds the
//! write to the *open* entry, the next to be proposed, and *holds* the reply until that entry
//! commits. If the entry is lost instead, the tables undo the write. This is the order of a
//! database with a write-ahead log, and of MemoryDB (SIGMOD 2024).
//!
//! A reply that logs nothing is held too, if it could reveal an uncommitted write or a stale state:
//!
//! ```text
//! SET a 1       +OK    held for entry 7, which is open
//! GET a         "1"    held for entry 7, because it has seen that write
//! SETNX a 2     0      the same, although it is not logged
//! GET b         "x"    sent at once, provided that the leader has a lease
//! ```
//!
//! Without a lease, another node may already lead and have overwritten `b`. The reply then waits
//! for an entry that is proposed after the read, whose commit proves that this node still led. An
//! earlier entry would not prove that, because a new leader can commit it too.
//!
//! Expiries and evictions are executed and logged like writes, so that all replicas stay identical.
//! Two kinds of write are not executed ahead of the log:
//!
//! - A transaction that spans partitions may still abort. Its locks keep other requests off its
//!   keys until the outcome is known.
//! - A write to an eventually consistent table is sent to other replicas once it has run, so it
//!   cannot be undone.

mod kind;
mod leader_only;
mod metering;
mod proxied;

pub(crate) use self::kind::Kind;
pub(crate) use self::metering::TentativeWrite;

use self::metering::Promise;
use crate::budget::MemoryBudget;
use crate::clock::HybridClock;
use crate::tail::{LogEnd, LogPosition, LogTail};
use quorate_store::tables::ClientAccess;

use crate::locks::Locks;
use crate::op::{ExecuteStatus, OpWaiter};
use crate::proposals::{Completion, ProposalPipeline};
use crate::record::Entry;
use crate::replica::{Applied, Mutation, Replica};
use quorate_base::ids::{Incarnation, Millis, NodeId, Now, PartitionId, TableIndex, Term};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::Op;
use quorate_batch::machine::{Scope, StateMachine, is_repeatable, value_bytes};
use quorate_batch::receipt::{RECEIPT_FOLLOWS, RequestId, receipt_of};
use quorate_batch::refusal::Refusal;
use quorate_consensus::{Committed, LoggedEntry, ReportedTime};
use quorate_store::tables::Access;
use quorate_txn::protocol::{Prepare, TxnPart};

/// The smallest forward jump of the partition clock, in ms, that is logged as a warning.
const CLOCK_JUMP_WARN_MS: u64 = 3_600_000;

/// The number of unapplied mutations above which expiry and eviction pause.
const BACKLOG_MAX: u64 = 4096;

/// The state of a partition that every replica has, whether or not it leads.
#[derive(Debug)]
pub(crate) struct LocalReplica<M> {
    pub(crate) id: PartitionId,
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
    /// The latest leader term known to this node.
    pub(crate) term: Term,
    pub(crate) replica: Replica<M>,
    pub(crate) kind: Kind,
    /// The hybrid clock. It is not replicated, but followers track it in case they become leader.
    pub(crate) clock: HybridClock,
    /// The Lamport clock. Incoming requests advance it, and grants and votes report it to the
    /// Coordinator.
    pub(crate) lamport: u64,
    /// The Bucket's budget when a transaction or a granted request last arrived.
    pub(crate) budget: MemoryBudget,
    /// The growth of the admitted writes that have not run yet.
    promises: Vec<Promise>,
    pub(crate) tail: LogTail,
    /// The estimated time in ns to replay all entries that this process has applied.
    pub(crate) replay_ns: u64,
    /// Whether a `CLIENT PAUSE` keeps expired keys in the tables. Reads still hide them.
    pub(crate) keeps_expired: bool,
}

impl<M: StateMachine> LocalReplica<M> {
    pub(crate) fn new(
        id: PartitionId,
        node: NodeId,
        incarnation: Incarnation,
        replica: Replica<M>,
        kind: Kind,
    ) -> LocalReplica<M> {
        LocalReplica {
            id,
            node,
            incarnation,
            // An in-memory partition has one leader for the node's whole incarnation.
            term: Term(incarnation.0),
            replica,
            kind,
            clock: HybridClock::default(),
            lamport: 0,
            budget: MemoryBudget::unlimited(),
            promises: Vec::new(),
            tail: LogTail::default(),
            replay_ns: 0,
            keeps_expired: false,
        }
    }

    /// Changes a replicated partition to a leader-only one if `is_leader_only` is set, and to an
    /// eventual one if it holds an eventual table. Partitions of other kinds stay as they are.
    pub(crate) fn set_kind(&mut self, is_leader_only: bool) {
        self.kind = match std::mem::replace(&mut self.kind, Kind::InMemory) {
            Kind::Replicated(log) if is_leader_only => Kind::LeaderOnly(log),
            Kind::Replicated(log) if self.replica.tables().eventual().is_some() => {
                Kind::Eventual(log)
            }
            kind => kind,
        };
    }

    /// Runs an operation whose keys are not locked.
    ///
    /// `may_overtake` lets an operation that logs nothing reply while other proposals are
    /// uncommitted. Pass false after a lock wait: these proposals may then include earlier
    /// operations of the same batch, which would run out of order if they had to be retried.
    #[inline(always)]
    #[allow(clippy::too_many_arguments)]
    pub(crate) fn run(
        &mut self,
        op: &Op<'_>,
        locks: &Locks,
        now: Now,
        waiter: OpWaiter,
        may_overtake: bool,
        (allowance, budget): (usize, &MemoryBudget),
        reply: &mut Vec<u8>,
    ) -> ExecuteStatus {
        // A transfer rejects the pop that precedes a client's departure, so the turn must not pass on.
        // The same holds once Raft has stepped down, which the partition learns only in the next cycle.
        if M::waits_for_transfer(op)
            && self.kind.pipeline().is_some_and(|log| !log.group().accepts_proposals())
            && enabled(Rule::TransfersFreezeQueues)
        {
            return ExecuteStatus::NotLeader;
        }
        let reads = M::access(op.head.code) == Access::Read;
        let is_measured = !reads && (budget.is_tight || M::is_heavy(op)) && self.may_abort(op);
        let timestamp = self.timestamp(now);
        let is_in_order = |log: &ProposalPipeline| {
            !log.holds_batch_of(waiter) && (may_overtake || log.backlog() == 0)
        };
        let is_in_order = match &self.kind {
            Kind::InMemory => {
                match reads {
                    true => self.replica.engine.read_measured(op, timestamp, allowance, reply),
                    false if is_measured => {
                        self.write_measured_unlogged(op, timestamp, budget, reply)
                    }
                    false => self.replica.run(op, timestamp, reply),
                }
                self.remove_expired(locks, timestamp);
                return ExecuteStatus::Done;
            }
            Kind::Eventual(log) => {
                let may_read = reads && is_in_order(log) && self.has_lease(now);
                return self.run_after_commit(op, timestamp, waiter, (may_read, allowance), reply);
            }
            Kind::Replicated(log) => {
                if self.replica.tables().restrictions.limit_clients()
                    && let Some(status) = self.restrict(op, reply)
                {
                    return status;
                }
                is_in_order(log)
            }
            Kind::LeaderOnly(log) => {
                let is_in_order = is_in_order(log);
                // The undo records of an unlogged write cannot be freed before those of earlier
                // entries.
                let may_skip = !is_measured || self.replica.tables().undo.is_empty();
                if !reads && is_in_order && may_skip && self.may_skip_log(op, now) {
                    match is_measured {
                        true => self.write_measured_unlogged(op, timestamp, budget, reply),
                        false => self.replica.run(op, timestamp, reply),
                    }
                    return ExecuteStatus::Done;
                }
                is_in_order
            }
        };
        let (first_event, start) = (self.event_count(), reply.len());
        let is_logged = match reads {
            true => {
                self.replica.engine.clear_expired();
                self.replica.engine.read_measured(op, timestamp, allowance, reply);
                self.remove_expired(locks, timestamp)
            }
            false if is_measured => self.write_measured(op, timestamp, budget, reply),
            false => self.write(op, timestamp, reply),
        };
        if !is_logged
            && is_in_order
            && (!self.sees_uncommitted(op) || M::is_hint(op, &reply[start..]))
            && self.has_lease(now)
        {
            return ExecuteStatus::Done;
        }
        self.hold_reply(waiter, now);
        self.hold_events(first_event);
        ExecuteStatus::Held
    }

    /// Runs a read of an eventual table if it `may_read`, and otherwise proposes the operation.
    #[inline(never)]
    fn run_after_commit(
        &mut self,
        op: &Op<'_>,
        timestamp: Millis,
        waiter: OpWaiter,
        (may_read, allowance): (bool, usize),
        reply: &mut Vec<u8>,
    ) -> ExecuteStatus {
        if may_read {
            let start = reply.len();
            self.replica.engine.clear_expired();
            self.replica.engine.read_measured(op, timestamp, allowance, reply);
            if self.replica.engine.expired().is_none() {
                return ExecuteStatus::Done;
            }
            // The expiry must be logged before any client observes it.
            reply.truncate(start);
        }
        // The replies of an entry are built together, which is too late to defer a read or to abort
        // a write.
        let reply_bytes =
            if M::returns_values(op) { value_bytes::<M>(self.replica.tables(), op) } else { 0 };
        if reply_bytes > allowance && is_repeatable::<M>(op.head) {
            return ExecuteStatus::Oversized(reply_bytes);
        }
        if M::is_metered(op.head.code) && reply_bytes > quorate_base::meter::grant() {
            M::refuse(&Refusal::Exhausted, reply);
            return ExecuteStatus::Done;
        }
        self.kind.logged().propose(Mutation::Run(*op), Completion::Reply(waiter));
        ExecuteStatus::Proposed
    }

    /// Returns whether the partition rejects requests for keys, because a split or merge has sealed
    /// it. They are then retried as if it had no leader, until their node routes them to its
    /// children.
    #[inline]
    pub(crate) fn is_sealed(&self) -> bool {
        self.replica.tables().restrictions.seal().is_some() && enabled(Rule::SealedPartitionsReject)
    }

    /// Returns whether the replica is compared with others. A sealed partition's keys are compared
    /// in its children.
    pub(crate) fn is_compared(&self) -> bool {
        let Kind::Replicated(pipeline) = &self.kind else { return false };
        let has_others = pipeline.group().members().voters.len() > 1;
        (has_others || self.replica.comparison.divergence().is_some())
            && self.replica.tables().restrictions.seal().is_none()
    }

    /// Returns whether a comparison has found this replica's keys to be wrong. Neither clients nor
    /// other replicas may then receive them.
    #[inline]
    pub(crate) fn is_rejected(&self) -> bool {
        self.replica.comparison.rejects(self.node)
            && self.is_compared()
            && enabled(Rule::RejectedReplicasServeNothing)
    }

    /// Rejects an operation if a seal or the cluster's role forbids it.
    #[cold]
    fn restrict(&self, op: &Op<'_>, reply: &mut Vec<u8>) -> Option<ExecuteStatus> {
        if self.is_sealed() && !M::ignores_seal(op.head.code) {
            return Some(ExecuteStatus::NotLeader);
        }
        M::refuse(
            &self.refusal((!M::is_maintenance(op.head.code)).then(|| M::access(op.head.code))?)?,
            reply,
        );
        Some(ExecuteStatus::Done)
    }

    /// Returns the reason why the cluster's role, such as standby, forbids a client's access.
    /// Sessions check the role too, but it can change while a write is on its way here.
    #[inline]
    pub(crate) fn refusal(&self, access: Access) -> Option<Refusal> {
        let tables = Some(self.replica.tables()).filter(|tables| {
            tables.restrictions.limit_clients() && enabled(Rule::ClosedPartitionsReject)
        })?;
        match (tables.restrictions.client_access(), access) {
            (ClientAccess::Open, _) | (ClientAccess::ReadOnly, Access::Read) => None,
            (_, Access::Write) => Some(Refusal::ReadOnly),
            (ClientAccess::Loading, Access::Read) => Some(Refusal::Loading),
        }
    }

    /// Checks a prepare in a partition that is not open.
    #[cold]
    pub(crate) fn restrict_prepare(&self, part: &TxnPart) -> Option<Refusal> {
        let ops = &part.batch;
        if ops.iter().any(|op| M::replayed_changes(&op) > Some(0)) {
            return self.replay_refusal();
        }
        self.refusal(
            ops.heads()
                .filter(|head| !M::is_maintenance(head.code))
                .map(|head| M::access(head.code))
                .max()?,
        )
    }

    /// Returns the position of the replica, which has just reached this entry.
    #[inline]
    pub(crate) fn position_at(&self, index: u64, term: u64) -> LogPosition {
        LogPosition { index, term, timestamp: self.replica.last_timestamp() }
    }

    /// Describes the committed state for the archive.
    pub(crate) fn log_end(&self) -> LogEnd {
        let applied = self.replica.txns.intents().iter().filter(|(_, intent)| intent.is_applied());
        LogEnd {
            position: self.tail.end(),
            replay_ms: (self.term.0, self.replay_ns / 1_000_000),
            mebibytes: self.replica.tables().keyspace.item_bytes() as u64 >> 20,
            committed: applied.map(|(txn, _)| *txn).collect(),
            is_sealed: self.replica.tables().restrictions.seal().is_some(),
            eventual: self.replica.tables().eventual().map(|copy| (copy.group, copy.rules)),
        }
    }

    /// Returns whether no other node can have become leader.
    #[inline]
    pub(crate) fn has_lease(&mut self, now: Now) -> bool {
        self.kind.pipeline_mut().is_none_or(|pipeline| pipeline.has_lease(now))
    }

    /// Executes a write on unlocked keys, and logs it unless it has changed nothing. Returns
    /// whether it has logged the write.
    #[inline]
    pub(crate) fn write(&mut self, op: &Op<'_>, timestamp: Millis, reply: &mut Vec<u8>) -> bool {
        if !self.kind.has_log() {
            self.replica.run(op, timestamp, reply);
            return false;
        }
        let (before, first_event) = (self.replica.tables().undo.changes(), self.event_count());
        self.tentatively(|replica| replica.engine.run(op, timestamp, reply));
        // A command on the whole partition can have effects outside the keys, such as starting a
        // backup.
        let has_effect =
            self.replica.tables().undo.changes() != before || M::scope(op.head.code) != Scope::Keys;
        if has_effect {
            self.kind.logged().log(op, timestamp);
            self.hold_events(first_event);
        }
        has_effect
    }

    /// Executes and logs a transaction that has no other participant. Its Coordinator gets the
    /// replies after the commit.
    ///
    /// # Errors
    /// Fails, without any effect, if the node lacks the memory.
    pub(crate) fn commit_alone(&mut self, prepare: Box<Prepare>, now: Now) -> Result<(), Refusal> {
        let (txn, timestamp, first_event) = (prepare.txn, self.timestamp(now), self.event_count());
        let replies = self.run_part_measured(&prepare, timestamp)?;
        let pipeline = self.kind.logged();
        if prepare.synced {
            pipeline.sync();
        }
        pipeline.log_transaction(&prepare, timestamp);
        if txn.node != self.node && !replies.is_empty() && enabled(Rule::CommitsHaveReceipts) {
            pipeline.log_receipt(txn.into(), |out| out.extend(receipt_of(&replies)));
        }
        if prepare.part.batch.tag.is_some() {
            self.log_sole_receipts(&prepare, &replies, timestamp);
        }
        self.hold_events(first_event);
        self.kind.logged().hold(Completion::Executed(txn, Box::new(replies)));
        Ok(())
    }

    /// Appends the reply to a query for a request's receipt.
    pub(crate) fn answer_receipt_query(&self, request: RequestId, reply: &mut Vec<u8>) {
        let Some(receipt) = self.replica.receipt(request) else {
            return M::refuse(&Refusal::Unknown(self.id), reply);
        };
        reply.push(RECEIPT_FOLLOWS);
        reply.extend_from_slice(receipt);
    }

    /// Calls `write`, and records how to undo its changes of the tables.
    #[inline]
    fn tentatively<T>(&mut self, write: impl FnOnce(&mut Replica<M>) -> T) -> T {
        self.replica.tables_mut().set_tentative(true);
        let result = write(&mut self.replica);
        self.replica.tables_mut().set_tentative(false);
        result
    }

    /// Returns whether the result of an operation may depend on an uncommitted write.
    #[inline]
    fn sees_uncommitted(&mut self, op: &Op<'_>) -> bool {
        let tables = self.replica.tables_mut();
        if tables.undo.is_empty() {
            return false;
        }

        if M::scope(op.head.code) != Scope::Keys || M::has_dynamic_keys(op) {
            return enabled(Rule::ScansWaitForEarlierWrites);
        }
        let (hasher, mut sees) = (tables.hasher(), None);
        M::keys(op, &mut |table, key| {
            sees = Some(sees == Some(true) || tables.undo.affects(table, hasher.hash(key)))
        });
        match sees {
            Some(sees) => sees && enabled(Rule::RepliesWaitForEarlierWrites),
            None => {
                tables.undo.affects_table(TableIndex::CATALOG)
                    && enabled(Rule::CatalogWaitsForEarlierWrites)
            }
        }
    }

    /// Holds a reply until all writes so far are committed, and this replica has proved that it
    /// still led when it computed the reply.
    #[inline]
    pub(crate) fn hold_reply(&mut self, waiter: OpWaiter, now: Now) {
        let pipeline = self.kind.logged();
        let has_entry =
            pipeline.has_open_entry() || pipeline.has_entries() && pipeline.has_lease(now);
        if !has_entry {
            pipeline.set_time(self.clock.next(now, self.replica.last_timestamp()));
        }
        pipeline.hold_reply(waiter);
    }

    /// Returns the number of unsent keyspace events, or `None` if none are recorded.
    #[inline]
    pub(crate) fn event_count(&mut self) -> Option<usize> {
        self.replica.tables_mut().observers.events_mut().map(|events| events.len())
    }

    /// Holds the keyspace events from index `first` on until all writes so far are committed.
    #[inline]
    pub(crate) fn hold_events(&mut self, first: Option<usize>) {
        if let Some(first) = first.filter(|_| enabled(Rule::EventsWaitForTheCommit))
            && let Some(events) = self.replica.tables_mut().observers.events_mut()
            && let Some(pipeline) = self.kind.pipeline_mut()
        {
            events.hold(first, pipeline.held_events());
        }
    }

    /// Removes the expired keys that reads have found, and returns whether there were any.
    ///
    /// If there were, the reads' replies must wait until `timestamp` is in the log. Otherwise a new
    /// leader whose clock is behind could return a key that a client has already seen expire.
    #[inline(always)]
    pub(crate) fn remove_expired(&mut self, locks: &Locks, timestamp: Millis) -> bool {
        let has_expired = self.replica.tables().expiry.has_expired();
        if has_expired {
            self.submit_expiries(locks, timestamp);
        }
        has_expired
    }

    #[cold]
    fn submit_expiries(&mut self, locks: &Locks, timestamp: Millis) {
        let expired = self.replica.engine.expired().unwrap_or_default();
        self.kind.pipeline_mut().into_iter().for_each(|pipeline| pipeline.set_time(timestamp));
        for (table, key) in expired {
            // The holder of a read lock may still read the key at an earlier timestamp.
            if !locks.protects(table, &key) {
                self.expire(table, &key, timestamp);
            }
        }
    }

    /// Returns the partition's timestamp at `now`. Call this only on the leader.
    #[inline]
    pub(crate) fn timestamp(&mut self, now: Now) -> Millis {
        self.clock.next(now, self.replica.last_timestamp())
    }

    /// Returns the timestamp for a transaction: `pinned` if it is set, otherwise the current
    /// timestamp. A pinned timestamp also raises the partition's clock, so that later operations do
    /// not run before it.
    pub(crate) fn timestamp_for(&mut self, pinned: Option<Millis>, now: Now) -> Millis {
        let present = self.timestamp(now);
        pinned.map_or(present, |pinned| self.clock.raise(pinned))
    }

    /// Proposes a mutation, after which `completion` runs. An in-memory partition applies the
    /// mutation at once, and returns the result and the completion for the caller to run.
    pub(crate) fn propose(
        &mut self,
        mutation: Mutation<'_>,
        completion: Completion,
        now: Now,
    ) -> Option<(Completion, Applied)> {
        let timestamp = self.timestamp(now);
        self.submit(mutation, completion, timestamp)
    }

    fn submit(
        &mut self,
        mutation: Mutation<'_>,
        completion: Completion,
        timestamp: Millis,
    ) -> Option<(Completion, Applied)> {
        let first_event = self.event_count();
        // Followers repeat a removal unconditionally, so the caller has checked the locks and holds.
        match mutation {
            _ if !self.kind.executes_ahead() => {}
            Mutation::Expire(table, key) => {
                self.tentatively(|replica| replica.tables_mut().expire(table, key, timestamp));
            }
            Mutation::Evict { table, key, only_expiring } => self.tentatively(|replica| {
                replica.tables_mut().evict(table, key, only_expiring, timestamp);
            }),
            _ => {}
        }
        let Some(pipeline) = self.kind.pipeline_mut() else {
            return Some((completion, self.replica.apply(mutation, timestamp, &mut Vec::new())));
        };
        // Some transactions must survive a power failure. An unknown one is assumed to.
        let must_sync = match &mutation {
            Mutation::Prepare(prepare, _) => prepare.synced,
            Mutation::Decide(txn, _) => {
                self.replica.txns.intents().get(txn).is_none_or(|intent| intent.synced)
            }
            _ => false,
        };
        if must_sync {
            pipeline.sync();
        }
        // The writes of an eventual table run at the time at which their entry is closed.
        if self.replica.tables().eventual().is_none() {
            pipeline.set_time(timestamp);
        }
        pipeline.propose(mutation, completion);
        self.hold_events(first_event);
        None
    }

    /// Returns whether expired keys may be removed from a table. A `CLIENT PAUSE` forbids that, and
    /// so do [some states of the replica](Replica::allows_removals).
    pub(crate) fn may_expire(&self, table: TableIndex) -> bool {
        !self.keeps_expired && self.replica.allows_removals(table)
    }

    /// Removes an expired key that is not locked, or some of its expired hash fields. Returns false
    /// unless the table's keys [may expire](LocalReplica::may_expire).
    pub(crate) fn expire(&mut self, table: TableIndex, key: &[u8], timestamp: Millis) -> bool {
        let is_allowed = self.may_expire(table);
        if is_allowed {
            self.submit(Mutation::Expire(table, key), Completion::Nothing, timestamp);
        }
        is_allowed
    }

    /// Evicts a key that is not locked, if its table [allows removals](Replica::allows_removals).
    #[inline]
    pub(crate) fn evict(&mut self, table: TableIndex, key: &[u8], only_expiring: bool, now: Now) {
        if !self.replica.allows_removals(table) {
            return;
        }
        let (mutation, timestamp) =
            (Mutation::Evict { table, key, only_expiring }, self.timestamp(now));
        if self.kind.is_leader_only() && self.is_absent_from_log(table, key) {
            self.replica.apply(mutation, timestamp, &mut Vec::new());
        } else {
            self.submit(mutation, Completion::Nothing, timestamp);
        }
    }

    /// Logs a node's new incarnation, so that transactions of its earlier incarnations can no
    /// longer prepare.
    pub(crate) fn record_incarnation(&mut self, node: NodeId, incarnation: Incarnation) {
        let is_follower = self.kind.pipeline().is_some_and(|pipeline| !pipeline.leads());
        if is_follower || self.replica.txns.incarnation_of(node) >= Some(incarnation) {
            return;
        }
        let mutation = Mutation::Began(node, incarnation);
        match self.kind.pipeline_mut() {
            Some(pipeline) => pipeline.propose(mutation, Completion::Nothing),
            None => {
                let timestamp = self.replica.last_timestamp();
                self.replica.apply(mutation, timestamp, &mut Vec::new());
            }
        }
    }

    /// Returns whether the backlog of unapplied proposals is long enough to pause background
    /// removals.
    pub(crate) fn has_long_backlog(&self) -> bool {
        self.kind.pipeline().is_some_and(|pipeline| pipeline.backlog() > BACKLOG_MAX)
    }

    /// Logs a warning if the partition clock is about to jump far ahead. Either the partition had
    /// no leader for that long, or this node's wall clock is wrong.
    pub(crate) fn warn_of_clock_jump(&self, now: Now) {
        let jump_ms = self.clock.initial_jump(now, self.replica.last_timestamp()).unwrap_or(0);
        if jump_ms >= CLOCK_JUMP_WARN_MS {
            log::warn!(
                target: "clock",
                "partition {}: no leader for {} s by this node's clock, advancing expiry time",
                self.id,
                jump_ms / 1_000
            );
        }
    }

    /// Returns whether a new leader can start issuing timestamps. It can if its own clock is
    /// initialised, if a voter has reported the time, or if no voter knows the time.
    pub(crate) fn try_init_clock(&mut self, now: Now) -> bool {
        let Some(pipeline) = self.kind.pipeline() else { return true };
        let nothing_timestamped = self.replica.last_timestamp() == Millis(0);
        if self.clock.known().is_some()
            || nothing_timestamped
            || !enabled(Rule::NewLeadersUseClockReports)
        {
            return true;
        }
        match pipeline.group().reported_time() {
            ReportedTime::Time(timestamp) => {
                self.clock.follow(timestamp.max(self.replica.last_timestamp()), now.mono);
                true
            }
            ReportedTime::Unknown => true,
            ReportedTime::Waiting => false,
        }
    }

    /// Returns whether a leader's writes would carry its own writer id, as they always do in a
    /// strong table. Proposes that id if the log does not name it yet.
    pub(crate) fn try_claim_writer(&mut self) -> bool {
        let Some(copy) = self.replica.tables().eventual() else { return true };
        if let Some(pipeline) = self.kind.pipeline_mut()
            && copy.progress.logged_writer() != Some(copy.own)
        {
            pipeline.propose_writer(copy.own);
        }
        copy.replica == copy.own
    }

    /// Returns whether this replica follows a leader that has logged this node's current
    /// incarnation. That leader's timestamps from then on are recent.
    fn follows_recent_log(&self) -> bool {
        self.kind.pipeline().is_some_and(|pipeline| !pipeline.leads())
            && self.replica.txns.incarnation_of(self.node) >= Some(self.incarnation)
    }

    /// Sets a follower's clock from entries that have just arrived. By the time that an entry is
    /// applied, its timestamp is as old as the slowest disk of the quorum makes it.
    pub(crate) fn received(&mut self, entries: &[LoggedEntry], mono: u64) {
        let Some(pipeline) = self.kind.pipeline().filter(|_| self.follows_recent_log()) else {
            return;
        };
        // A new leader sends entries without a timestamp, and possibly old entries. Following those
        // would put this partition's clock behind the clocks of other partitions.
        let term = pipeline.group().term();
        let proposals = entries.iter().rev().filter_map(|entry| entry.proposal_of(term));
        let mut timestamps = proposals.filter_map(|data| Some(Entry::read(data).ok()?.timestamp()));
        if let Some(timestamp) = timestamps.find(|time| *time > self.replica.last_timestamp()) {
            self.clock.follow(timestamp, mono);
        }
    }

    /// Reports to raft that `entries` are applied, and starts a follower's clock if it has no
    /// reading yet.
    pub(crate) fn applied(&mut self, entries: &[Committed], mono: u64) {
        let (Some(pipeline), Some(last)) = (self.kind.pipeline_mut(), entries.last()) else {
            return;
        };
        pipeline.group_mut().applied(last.index);
        // An entry of an earlier term has waited for an election, so its timestamp is old. Without
        // a reading, this replica requests one if it becomes leader. Some entries, such as those of
        // the comparison, have no timestamp.
        let term = pipeline.group().term();
        let is_recent = |entry: &Committed| {
            entry.term == term
                && Entry::read(&entry.data).is_ok_and(|one| one.timestamp() > Millis(0))
        };
        if self.clock.known().is_none()
            && self.follows_recent_log()
            && entries.iter().any(is_recent)
        {
            self.clock.follow(self.replica.last_timestamp(), mono);
        }
    }
}
