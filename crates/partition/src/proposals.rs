//! The proposal pipeline of a replicated partition. It batches mutations into raft entries and runs
//! each mutation's *completion*, such as sending a reply, when its entry is committed.
//!
//! New mutations collect in the *open entry*. After a burst of messages, the worker thread runs a
//! *ready cycle* for each partition with pending work. The cycle proposes the open entry, drives
//! the raft group and applies committed entries. An entry proposed at index 7 in term 3 has three
//! possible results:
//!
//! - Index 7 commits with term 3: the mutations take effect.
//! - Another term commits an index up to 7: the mutations have had no effect, and are retried.
//! - The leader is deposed, and observes neither before a timeout: the outcome is unknown.
//!
//! Transaction outcomes that the leader has already acted on are logged as *markers*. No client
//! waits for markers, so they are prepended to the next entry. They get their own entry when the
//! partition is idle, before a leadership transfer, and if keyspace events wait for them.

use crate::op::{OpOutcome, OpWaiter, Parked};
use crate::record::{EntryWriter, OutcomeMarker, ProxyRecord};
use crate::replica::Mutation;
use quorate_base::ids::{Millis, Now, PartitionId, TxnId};
use quorate_base::rules::{Rule, enabled, limit};
use quorate_batch::receipt::{ReceiptRelease, RequestId};
use quorate_batch::tag::WindowTag;
use quorate_batch::{Op, Replies};
use quorate_cluster::comparison::Comparison;
use quorate_consensus::{Group, Output, Position, ReadIndexTicket, ReplicaId};
use quorate_store::events::{KeyEvent, MISSED};
use quorate_store::tables::{Savepoint, Tables};
use quorate_txn::protocol::{Decide, Prepare};
use std::collections::{BTreeMap, VecDeque};

/// The time in ms for which a deposed leader waits to learn the fate of its entries. It then reports
/// an unknown outcome.
pub(crate) const UNKNOWN_AFTER_MS: u64 = 3_000;

/// The size in bytes of the undo log above which the open entry is not proposed until the earlier
/// entries commit, or until it has grown to `WAITING_ENTRY_BYTES_MAX`.
///
/// The undo log can keep one copy of a large value per uncommitted entry. With a slow disk, many
/// entries of small commands such as `RENAME` would otherwise fill the memory.
const UNDO_BYTES_MAX: usize = 16 << 20;
const WAITING_ENTRY_BYTES_MAX: usize = 1 << 20;

/// The remaining lease time in ms below which a read triggers a renewal.
const RENEW_BELOW_MS: u64 = 150;

/// The number of raft ticks after which waiting outcome markers get their own entry.
const MARKER_TICKS_MAX: u8 = 2;

/// The action to run after a mutation is committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Completion {
    /// No action. Any message that matters will be retried.
    Nothing,
    /// Releases the replies of this many consecutive operations or scripts, which the leader has
    /// executed.
    Release(OpWaiter, u32),
    /// Delivers the reply of an operation that runs when its entry is applied.
    Reply(OpWaiter),
    /// Answers a query for a request's receipt.
    Receipt(OpWaiter, Box<RequestId>),
    /// Returns the receipts of a proxy's window, whose fence was applied earlier.
    Fenced(OpWaiter, Box<WindowTag>),
    /// Sends the replies of a single-partition transaction that the leader has executed.
    Executed(TxnId, Box<Replies>),
    /// Sends the vote on a prepared transaction part.
    Vote(TxnId),
    /// Marks a mutation that a deferred lock grant waits for. The grant is re-evaluated once the
    /// mutation is applied.
    Grant(TxnId),
    /// Responds to this [`Decide`] message with the final outcome or an acknowledgement.
    Decide(Decide),
    /// Sends the final decision to a participant that requested it.
    SendDecision {
        /// The transaction whose decision a participant requested from this partition, its primary.
        txn: TxnId,
        /// The participant that requested the decision.
        requester: PartitionId,
    },
    /// Answers a poll with the final decision or the logged vote.
    Poll {
        /// The transaction that the poll was about.
        txn: TxnId,
        /// The polling primary, or `None` if the Coordinator is polling.
        requester: Option<PartitionId>,
    },
    /// Sends the final decision to a participant that queries its peers because the primary is
    /// lost.
    SendStatus {
        /// The transaction that the query was about.
        txn: TxnId,
        /// The participant that sent the query.
        requester: PartitionId,
    },
}

/// The completions of one entry, in the order of its mutations.
pub(crate) type Completions = smallvec::SmallVec<Completion, 1>;

impl Completion {
    /// Returns the single operations that wait for the mutation.
    pub(crate) fn waiters(&self) -> impl Iterator<Item = OpWaiter> {
        let run = match *self {
            Completion::Release(first, count) => Some((first, count)),
            Completion::Reply(waiter)
            | Completion::Receipt(waiter, _)
            | Completion::Fenced(waiter, _) => Some((waiter, 1)),
            _ => None,
        };
        run.into_iter().flat_map(|(first, count)| {
            (first.index..first.index + count).map(move |index| OpWaiter { index, ..first })
        })
    }
}

/// A log entry that has been proposed but not yet applied.
#[derive(Debug)]
pub(crate) struct ProposedEntry {
    position: Position,
    pub(crate) completions: Completions,
    pub(crate) markers: Vec<OutcomeMarker>,
    /// The keyspace events of the entry's writes.
    pub(crate) events: Vec<KeyEvent>,
    /// The end of the entry's writes in the undo log, or `None` if the tables do not contain them.
    pub(crate) executed: Option<Savepoint>,
    /// The leader's execution time for the entry, in ns. It estimates the entry's replay time.
    pub(crate) write_ns: u64,
    /// The number of later mutations that were rejected instead of proposed. They count as resolved
    /// together with this entry, because mutations are counted in order.
    rejected: u64,
}

impl ProposedEntry {
    fn new(position: Position, completions: Completions, markers: Vec<OutcomeMarker>) -> Self {
        let (events, executed) = (Vec::new(), None);
        ProposedEntry { position, completions, markers, events, executed, write_ns: 0, rejected: 0 }
    }

    /// Gives the entry's single operations an outcome other than a reply.
    fn fail(self, outcome: OpOutcome, outcomes: &mut Vec<(OpWaiter, OpOutcome)>) {
        for completion in self.completions {
            outcomes.extend(completion.waiters().map(|waiter| (waiter, outcome)));
        }
    }
}

/// The way in which this replica can establish that it is still the leader.
pub(crate) enum ReadMode {
    /// The replica holds a valid lease.
    Lease,
    /// The replica must wait until a quorum confirms this read index request.
    ReadIndex(ReadIndexTicket),
    /// The replica is not the leader, or is not ready to serve yet.
    None,
}

/// The recipient of a deferred leadership transfer.
#[derive(Clone, Copy, Debug)]
struct Transferee {
    id: ReplicaId,
    /// Whether the transfer is cancelled if the recipient would have to apply a slow entry.
    is_optional: bool,
}

/// The raft group of a replicated partition, together with its in-flight proposals.
pub struct ProposalPipeline {
    group: Group,
    writer: EntryWriter,
    /// The completions of the open entry.
    completions: Completions,
    /// The keyspace events of the open entry.
    events: Vec<KeyEvent>,
    /// The start of the open entry's writes in the undo log.
    savepoint: Savepoint,
    /// The time in ns that these writes have taken, up to the last ready cycle.
    write_ns: u64,
    /// Whether the undo log was too large in the last ready cycle. See `UNDO_BYTES_MAX`.
    is_undo_large: bool,
    /// Outcome markers to prepend to the next entry. They are retained until raft accepts an entry:
    /// their keys are already unlocked, so no write to those keys may precede them in the log.
    markers: Vec<OutcomeMarker>,
    /// The number of raft ticks for which `markers` has been waiting.
    marker_ticks: u8,
    in_flight: VecDeque<ProposedEntry>,
    /// The last entry that this replica has proposed, until it is committed or replaced. Unlike
    /// `in_flight`, it has no timeout.
    unresolved: Option<Position>,
    /// The recipient of a leadership transfer that starts once the open entry is proposed.
    transferee: Option<Transferee>,
    proposed: u64,
    resolved: u64,
    /// Whether this node is the leader and is ready to serve: it has applied all entries of earlier
    /// terms and initialised its clock.
    leads: bool,
    /// The monotonic time in ms at which this replica last stopped leading.
    deposed_at: u64,
    /// The latest read index request that a quorum has confirmed.
    confirmed: Option<ReadIndexTicket>,
    /// The batch whose operation has most recently had to wait. Its later operations must wait too,
    /// or they would overtake that operation if it were retried.
    batch: Option<Parked>,
    /// The transactions that an uncommitted mutation may finish, each with the value of `proposed`
    /// after that mutation. The key has attempt 0, so that it covers all attempts.
    finishing: BTreeMap<TxnId, u64>,
    /// The last term in which this replica has proposed its writer id.
    writer_term: u64,
    /// The value of `proposed` after the last [settlement](ProposalPipeline::propose_settlement).
    settling: u64,
    /// Whether the partition is about to continue without a log, so that it must stop proposing.
    pub(crate) is_closing: bool,
    /// The empty entry that the replicas must store before this leader switches the voters.
    pub(crate) switch_probe: Option<Position>,
}

impl std::fmt::Debug for ProposalPipeline {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ProposalPipeline")
            .field("term", &self.group.term())
            .field("leads", &self.leads)
            .field("applied", &self.group.applied_index())
            .field("flights", &self.in_flight)
            .finish_non_exhaustive()
    }
}

impl ProposalPipeline {
    /// Creates an empty pipeline for a raft group.
    pub fn new(group: Group) -> ProposalPipeline {
        ProposalPipeline {
            group,
            writer: EntryWriter::new(),
            completions: Completions::new(),
            events: Vec::new(),
            savepoint: Savepoint::default(),
            write_ns: 0,
            is_undo_large: false,
            markers: Vec::new(),
            marker_ticks: 0,
            in_flight: VecDeque::new(),
            unresolved: None,
            transferee: None,
            proposed: 0,
            resolved: 0,
            leads: false,
            deposed_at: 0,
            confirmed: None,
            batch: None,
            finishing: BTreeMap::new(),
            writer_term: 0,
            settling: 0,
            is_closing: false,
            switch_probe: None,
        }
    }

    /// Returns the raft group.
    pub fn group(&self) -> &Group {
        &self.group
    }

    /// Returns the raft group mutably, to deliver messages, ticks and sync completions.
    pub(crate) fn group_mut(&mut self) -> &mut Group {
        &mut self.group
    }

    /// Returns whether this node is the leader and is ready to serve requests.
    #[inline]
    pub fn leads(&self) -> bool {
        self.leads
    }

    /// Returns the number of mutations proposed since this node last became leader.
    pub(crate) fn proposed(&self) -> u64 {
        self.proposed
    }

    /// Returns the number of proposed mutations that are not applied yet.
    pub(crate) fn backlog(&self) -> u64 {
        self.proposed - self.resolved
    }

    /// Returns whether the first `proposed` mutations have all been applied or dropped.
    pub(crate) fn has_resolved(&self, proposed: u64) -> bool {
        self.resolved >= proposed
    }

    /// Returns whether mutations are waiting in the open entry, which the next ready cycle proposes
    /// to raft.
    pub fn has_open_entry(&self) -> bool {
        !self.writer.is_empty()
    }

    /// Returns whether a ready cycle has an entry to propose or raft output to handle.
    #[inline]
    pub(crate) fn has_ready(&self) -> bool {
        (!self.writer.is_empty() || self.markers_are_due()) && !self.must_wait()
            || self.group.has_output()
    }

    /// Returns whether no entry may be proposed until an earlier one is committed.
    #[inline]
    fn must_wait(&self) -> bool {
        self.is_undo_large
            && !self.in_flight.is_empty()
            && self.writer.bytes() < WAITING_ENTRY_BYTES_MAX
    }

    /// Returns the time in ns that the open entry's writes took before the last ready cycle.
    pub(crate) fn open_write_ns(&self) -> u64 {
        self.write_ns
    }

    /// Returns whether no mutations, markers or entries are pending.
    pub(crate) fn is_idle(&self) -> bool {
        self.writer.is_empty() && self.markers.is_empty() && self.in_flight.is_empty()
    }

    /// Returns whether the next committed entry is one that this replica has proposed as leader.
    pub(crate) fn has_proposed(&self, committed: Position) -> bool {
        self.unresolved.is_some_and(|last| last.term == committed.term)
    }

    /// Returns whether this replica no longer leads, and has yet to learn the fate of its entries.
    pub(crate) fn awaits_successor(&self) -> bool {
        !self.leads && self.unresolved.is_some()
    }

    /// Requires the open entry to be synced, regardless of the durability level of the partition's
    /// table.
    pub fn sync(&mut self) {
        self.writer.sync();
    }

    /// Sets the timestamp of the following mutations. The next ready cycle proposes an entry even
    /// if none follows.
    #[inline]
    pub(crate) fn set_time(&mut self, timestamp: Millis) {
        self.writer.set_time(timestamp);
    }

    /// Adds a write that the leader has executed to the open entry.
    #[inline]
    pub(crate) fn log(&mut self, op: &Op<'_>, timestamp: Millis) {
        self.writer.set_time(timestamp);
        self.writer.run(op);
    }

    /// Adds a single-partition transaction that the leader is about to execute to the open entry.
    /// [`ProposalPipeline::hold`] must follow.
    pub(crate) fn log_transaction(&mut self, prepare: &Prepare, timestamp: Millis) {
        self.writer.set_time(timestamp);
        self.writer.executed(prepare);
        self.finishing.insert(TxnId { attempt: 0, ..prepare.txn }, self.proposed + 1);
    }

    /// Adds replies to a request's receipt in the open entry. `put_replies` writes them.
    pub(crate) fn log_receipt(
        &mut self,
        request: RequestId,
        put_replies: impl FnOnce(&mut Vec<u8>),
    ) {
        self.writer.receipt(request, put_replies);
    }

    /// Adds a change of the proxies' receipts or fences to the open entry.
    pub(crate) fn log_proxy_record(&mut self, record: ProxyRecord<'_>, timestamp: Millis) {
        self.writer.set_time(timestamp);
        self.writer.proxy(record);
    }

    /// Opens an entry, for which all further operations of a batch then wait.
    pub(crate) fn hold_batch(&mut self, parked: Parked, timestamp: Millis) {
        self.writer.set_time(timestamp);
        self.batch = Some(parked);
    }

    /// Adds the removal of receipts to the open entry.
    pub(crate) fn log_release(&mut self, release: &ReceiptRelease) {
        self.writer.release(release);
    }

    /// Returns whether an uncommitted mutation may finish an attempt of this transaction.
    pub(crate) fn may_finish(&self, txn: TxnId) -> bool {
        let last = self.finishing.get(&TxnId { attempt: 0, ..txn });
        last.is_some_and(|proposed| !self.has_resolved(*proposed))
    }

    /// Runs `completion` once all mutations so far are committed. There must be an uncommitted one.
    #[inline]
    pub(crate) fn hold(&mut self, completion: Completion) {
        self.proposed += 1;
        self.latest_entry().0.push(completion);
    }

    /// Holds a reply until all mutations so far are committed. There must be an uncommitted one.
    #[inline]
    pub(crate) fn hold_reply(&mut self, waiter: OpWaiter) {
        self.batch = Some(waiter.parked);
        match self.latest_entry().0.last_mut() {
            Some(Completion::Release(first, count))
                if first.parked == waiter.parked && first.index + *count == waiter.index =>
            {
                *count += 1;
            }
            _ => self.hold(Completion::Release(waiter, 1)),
        }
    }

    /// Returns the keyspace events that are sent once all mutations so far are committed.
    pub(crate) fn held_events(&mut self) -> &mut Vec<KeyEvent> {
        self.latest_entry().1
    }

    /// Returns the completions and the events of the last entry, whether it is open or proposed.
    #[inline]
    fn latest_entry(&mut self) -> (&mut Completions, &mut Vec<KeyEvent>) {
        match self.in_flight.back_mut().filter(|_| self.writer.is_empty()) {
            Some(entry) => (&mut entry.completions, &mut entry.events),
            None => (&mut self.completions, &mut self.events),
        }
    }

    /// Returns whether an entry is open, or proposed and not yet committed.
    #[inline]
    pub(crate) fn has_entries(&self) -> bool {
        !self.writer.is_empty() || !self.in_flight.is_empty()
    }

    /// Returns whether an earlier operation of the waiter's batch is waiting for the log.
    #[inline]
    pub(crate) fn holds_batch_of(&self, waiter: OpWaiter) -> bool {
        self.batch == Some(waiter.parked)
    }

    /// Adds a mutation to the open entry, which the next ready cycle proposes to raft. `completion`
    /// runs once the mutation is applied.
    pub(crate) fn propose(&mut self, mutation: Mutation<'_>, completion: Completion) {
        if let Completion::Reply(waiter) = &completion {
            self.batch = Some(waiter.parked);
        }
        self.proposed += 1;
        match mutation {
            Mutation::Run(op) => self.writer.run(&op),
            Mutation::Expire(table, key) => self.writer.expire(table, key),
            Mutation::Evict { table, key, only_expiring } => {
                self.writer.evict(table, key, only_expiring)
            }
            Mutation::Prepare(prepare, lock_requests) => {
                self.writer.prepare(&prepare, lock_requests)
            }
            Mutation::Decide(txn, decision) => {
                self.finishing.insert(TxnId { attempt: 0, ..txn }, self.proposed);
                self.writer.decide(txn, decision);
            }
            Mutation::Applied(txns, from) => self.writer.applied(&txns, from),
            Mutation::Watermarks(watermarks, from) => self.writer.low_watermarks(&watermarks, from),
            Mutation::Began(node, incarnation) => self.writer.new_incarnation(node, incarnation),
            Mutation::Stage(chunk) => self.writer.stage(&chunk),
            Mutation::ApplyStaged => self.writer.apply_staged(),
            Mutation::DiscardStaged => self.writer.discard_staged(),
        }
        self.completions.push(completion);
    }

    /// Returns whether an outcome marker waits for the next entry.
    pub(crate) fn has_markers(&self) -> bool {
        !self.markers.is_empty()
    }

    /// Queues an outcome marker for the start of the next entry.
    pub(crate) fn queue_marker(&mut self, mark: OutcomeMarker) {
        self.markers.push(mark);
    }

    /// Makes the next ready cycle propose the queued markers, even without a mutation.
    pub(crate) fn hasten_markers(&mut self) {
        self.marker_ticks = MARKER_TICKS_MAX;
    }

    /// Counts one raft tick. Returns whether the queued markers have waited long enough to get
    /// their own entry.
    pub(crate) fn tick_markers(&mut self) -> bool {
        self.marker_ticks = self.marker_ticks.saturating_add(u8::from(!self.markers.is_empty()));
        self.markers_are_due()
    }

    fn markers_are_due(&self) -> bool {
        self.marker_ticks >= MARKER_TICKS_MAX
    }

    /// Proposes an entry that contains only the queued markers.
    fn propose_markers(&mut self, timestamp: Millis) {
        self.marker_ticks = 0;
        if self.markers.is_empty() || !self.leads {
            return;
        }
        let entry = self.writer.markers_only(&self.markers, timestamp);
        if let Some(position) = self.group.propose(entry) {
            let (completions, markers) = (Completions::new(), std::mem::take(&mut self.markers));
            self.in_flight.push_back(ProposedEntry::new(position, completions, markers));
            self.unresolved = Some(position);
        }
    }

    /// Proposes an entry that names the writer id of an eventual table, once per term.
    pub(crate) fn propose_writer(&mut self, writer: ReplicaId) {
        if self.writer_term != self.group.term() {
            let mut entry = EntryWriter::new();
            entry.writer(writer);
            // Other replicas learn the id before the first write, so it must not be lost.
            entry.sync();
            let position = self.group.propose(entry.take(Millis(0)));
            self.writer_term = position.map_or(self.writer_term, |position| position.term);
        }
    }

    /// Proposes a mutation of staged writes that no script of this term commits. Does nothing while
    /// the previous one is unapplied, or if raft would reject it.
    pub(crate) fn propose_settlement(&mut self, mutation: Mutation<'_>) {
        if self.has_resolved(self.settling) && !self.group.is_transferring() {
            self.propose(mutation, Completion::Nothing);
            self.settling = self.proposed;
        }
    }

    /// Proposes an entry with only the new state of the replicas' comparison, and returns its
    /// position. Even a leader that serves nothing may do so.
    pub(crate) fn propose_comparison(&mut self, comparison: &Comparison) -> Option<Position> {
        let mut entry = EntryWriter::new();
        entry.comparison(comparison);
        // A replica deletes itself on such an entry, so a power failure must not remove it.
        if comparison.divergence().is_some() {
            entry.sync();
        }
        self.group.propose(entry.take(Millis(0)))
    }

    /// Starts a leadership transfer and returns whether it began. Queued markers are proposed
    /// first; otherwise the new leader would lock their keys again and have to query the outcomes.
    ///
    /// If an entry is open, the transfer begins once that is proposed. Raft would otherwise reject
    /// the entry, and undo pops whose clients have passed on their turns.
    pub(crate) fn transfer(&mut self, transferee: ReplicaId) -> bool {
        if self.leads && self.has_open_entry() && !self.group.is_transferring() {
            self.transferee = Some(Transferee { id: transferee, is_optional: false });
            return true;
        }
        // No timestamp is needed: a commit runs at the timestamp of its prepare.
        self.propose_markers(Millis(0));
        self.group.transfer(transferee)
    }

    /// Like [`Self::transfer`], but gives up if the open entry turns out to be slow.
    pub(crate) fn transfer_unless_slow(&mut self, transferee: ReplicaId) -> bool {
        let has_begun = self.transfer(transferee);
        self.transferee.iter_mut().for_each(|deferred| deferred.is_optional = true);
        has_begun
    }

    /// Returns whether this replica holds the leader lease. Requests a renewal if the lease is
    /// missing or about to expire.
    #[inline]
    pub(crate) fn has_lease(&mut self, now: Now) -> bool {
        // A read that has to wait checks again in the next ready cycle.
        matches!(self.read_mode(now), ReadMode::Lease)
    }

    /// Returns whether this replica holds the lease, or else which read index request to wait for.
    /// Requests a renewal if the lease is missing or about to expire.
    #[inline]
    pub(crate) fn read_mode(&mut self, now: Now) -> ReadMode {
        let until = self.group.lease_until(now);
        let should_renew = until < now.mono + RENEW_BELOW_MS;
        let ticket = should_renew.then(|| self.group.request_read_index(now)).flatten();
        match self.group.holds_lease(now) || !enabled(Rule::ReadsNeedLease) {
            true => ReadMode::Lease,
            false => ticket.map_or(ReadMode::None, ReadMode::ReadIndex),
        }
    }

    /// Returns whether a quorum has confirmed this leader since the request `ticket` was made.
    pub fn is_confirmed(&self, ticket: ReadIndexTicket) -> bool {
        self.confirmed >= Some(ticket)
    }

    /// Proposes the open entry to raft, with the queued outcome markers first. If there is no open
    /// entry, proposes any overdue markers alone. If raft rejects the entry, undoes its writes in
    /// `tables` and returns its completions.
    pub(crate) fn propose_entry(&mut self, tables: &mut Tables, timestamp: Millis) -> Completions {
        self.is_undo_large = tables.undo.bytes() > limit(UNDO_BYTES_MAX, 1 << 10);
        self.write_ns += tables.timer.take();
        if self.must_wait() {
            return Completions::new();
        }
        if self.writer.is_empty() {
            // Writes that have changed nothing are not logged.
            self.write_ns = 0;
            if self.markers_are_due() {
                self.propose_markers(timestamp);
            }
            return Completions::new();
        }
        let mut markers = Vec::new();
        if enabled(Rule::OutcomeBeforeNextWrite) {
            markers = std::mem::take(&mut self.markers);
            self.marker_ticks = 0;
        }
        let entry = self.writer.take_with_markers(&markers, timestamp);
        let completions = std::mem::take(&mut self.completions);
        let events = std::mem::take(&mut self.events);
        self.batch = None;
        let transferee = self.transferee.take();
        let write_ns = std::mem::take(&mut self.write_ns);
        if enabled(Rule::SlowEntriesAreAppliedInTurns) {
            self.group.expect_apply_time(write_ns / 1_000_000);
        }
        let Some(position) = self.leads.then(|| self.group.propose(entry)).flatten() else {
            self.markers.append(&mut markers);
            if enabled(Rule::RejectedEntriesAreUndone) {
                tables.roll_back(self.savepoint);
            }
            return completions;
        };
        self.savepoint = tables.undo.savepoint();
        let executed = tables.eventual().is_none().then_some(self.savepoint);
        let entry = ProposedEntry::new(position, completions, markers);
        self.in_flight.push_back(ProposedEntry { events, executed, write_ns, ..entry });
        self.unresolved = Some(position);
        if let Some(Transferee { id, is_optional }) = transferee
            && !(is_optional
                && self.group.progress().iter().any(|one| one.id == id && one.has_slow_entries))
        {
            self.group.transfer(id);
        }
        Completions::new()
    }

    /// Undoes the writes of all uncommitted entries, because this replica no longer leads. If an
    /// entry commits after all, it is applied as on any follower, and its held replies are still
    /// correct. That records its keyspace events again, except the misses of unlogged reads.
    pub(crate) fn undo(&mut self, tables: &mut Tables) {
        if enabled(Rule::DeposedLeadersUndo) {
            tables.roll_back(Savepoint::default());
            for entry in &mut self.in_flight {
                entry.executed = None;
                entry.events.retain(|held| held.event == MISSED);
            }
        }
    }

    /// Drives the raft group, and records the read index requests that it has confirmed.
    #[inline]
    pub(crate) fn drive(&mut self, now: Now, output: &mut Output) {
        self.group.drive(now, output);
        self.confirmed = self.confirmed.max(output.confirmed);
    }

    /// Removes the proposed entries up to a committed one. Returns that entry if this node proposed
    /// it; the caller must then call [`ProposalPipeline::resolve`]. The others have been replaced.
    pub(crate) fn take_committed(
        &mut self,
        committed: Position,
        outcomes: &mut Vec<(OpWaiter, OpOutcome)>,
    ) -> Option<ProposedEntry> {
        self.unresolved.take_if(|last| last.index <= committed.index || last.term < committed.term);
        let mut own = None;
        // Terms never decrease along a log, so an entry cannot follow one of a later term.
        let is_decided = |ProposedEntry { position, .. }: &mut ProposedEntry| {
            position.index <= committed.index || position.term < committed.term
        };
        while let Some(entry) = self.in_flight.pop_front_if(is_decided) {
            self.resolved += entry.rejected;
            if entry.position == committed {
                own = Some(entry);
            } else {
                self.resolved += entry.completions.len() as u64;
                let is_retried = enabled(Rule::ReplacedOperationsAreRetried);
                entry.fail(
                    if is_retried { OpOutcome::NotLeader } else { OpOutcome::Unknown },
                    outcomes,
                );
            }
        }
        own
    }

    /// Counts mutations whose completions have run.
    #[inline]
    pub(crate) fn resolve(&mut self, mutations: usize) {
        self.resolved += mutations as u64;
    }

    /// Counts mutations that could not be proposed.
    #[inline]
    pub(crate) fn reject(&mut self, mutations: usize) {
        match self.in_flight.back_mut() {
            Some(entry) => entry.rejected += mutations as u64,
            None => self.resolved += mutations as u64,
        }
    }

    /// Reports an unknown outcome for the entries up to `index`, which an installed snapshot may or
    /// may not include.
    pub(crate) fn skip_to(&mut self, index: u64, outcomes: &mut Vec<(OpWaiter, OpOutcome)>) {
        self.unresolved.take_if(|last| last.index <= index);
        while let Some(entry) = self.in_flight.pop_front_if(|entry| entry.position.index <= index) {
            self.resolved += entry.completions.len() as u64 + entry.rejected;
            entry.fail(OpOutcome::Unknown, outcomes);
        }
    }

    /// Ends a ready cycle. A deposed leader reports an unknown outcome for its entries that have
    /// timed out.
    #[inline]
    pub(crate) fn end_cycle(&mut self, mono: u64, outcomes: &mut Vec<(OpWaiter, OpOutcome)>) {
        // The group may commit nothing for a long time, or may never commit an entry at this index.
        while !self.leads
            && let Some(entry) =
                self.in_flight.pop_front_if(|_| self.deposed_at + UNKNOWN_AFTER_MS <= mono)
        {
            self.resolved += entry.completions.len() as u64 + entry.rejected;
            entry.fail(OpOutcome::Unknown, outcomes);
        }
        if !self.finishing.is_empty() {
            self.finishing.retain(|_, proposed| *proposed > self.resolved);
        }
    }

    /// Starts a term as leader. Every proposal of an earlier term is either applied by now or can
    /// never commit, because entries of this term will replace it.
    pub(crate) fn become_leader(
        &mut self,
        savepoint: Savepoint,
        outcomes: &mut Vec<(OpWaiter, OpOutcome)>,
    ) {
        (self.leads, self.savepoint) = (true, savepoint);
        for entry in self.in_flight.drain(..) {
            entry.fail(OpOutcome::NotLeader, outcomes);
        }
        (self.proposed, self.resolved, self.settling) = (0, 0, 0);
        self.confirmed = None;
        self.finishing.clear();
    }

    /// Discards the open entry after the loss of leadership, and returns its completions.
    pub(crate) fn step_down(&mut self, mono: u64) -> Completions {
        (self.leads, self.deposed_at, self.transferee) = (false, mono, None);
        self.writer = EntryWriter::new();
        self.markers.clear();
        self.events.clear();
        std::mem::take(&mut self.completions)
    }
}
