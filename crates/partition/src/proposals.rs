//! The proposal pipeline of a replicated partition. It batches mutations into raft entries and runs
//! each mutation's completion when its entry is applied.
//!
//! When its mailbox is empty, the Bucket runs a *ready cycle* for each partition with pending work.
//! The cycle proposes the open entry, drives the raft group and applies committed entries. A
//! proposal has three possible results:
//!
//! - Its entry commits in the term that proposed it: the mutation is applied.
//! - Another leader's entry commits at that index: the mutation was definitely not executed.
//! - Neither is observed before a timeout: the outcome is unknown.
//!
//! Transaction outcomes are logged as *markers*. No client waits for markers, so they are prepended
//! to the next entry. They get their own entry only when the partition is idle.

mod evictions;

use self::evictions::ProposedEvictions;
use crate::op::{OpOutcome, OpWaiter, Parked};
use crate::pending::{PendingValue, PendingWrites};
use crate::record::{EntryWriter, OutcomeMarker};
use crate::replica::Mutation;
use quorate_base::ids::{Millis, Now, PartitionId, TABLES, TableIndex, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_consensus::{Group, Output, Position, ReadIndexTicket, ReplicaId};
use quorate_store::key_state::HeldValue;
use quorate_store::tables::{KeyHasher, KeyRef};
use quorate_txn::protocol::Decide;
use std::collections::VecDeque;

/// The time in ms after a proposal at which a deposed leader stops waiting for the entry and
/// reports an unknown outcome.
pub(crate) const UNKNOWN_AFTER_MS: u64 = 3_000;

/// The time in ms after which an unapplied single-participant commit counts as stalled. Later reads
/// must then wait for it.
pub(crate) const STALLED_AFTER_MS: u64 = 1_000;

/// The remaining lease time in ms below which a read triggers a renewal.
const RENEW_BELOW_MS: u64 = 150;

/// The number of raft ticks after which waiting outcome markers get their own entry.
const MARKER_TICKS_MAX: u8 = 2;

/// The action to run after a mutation is applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Completion {
    /// No action. Any message that matters will be retried.
    Nothing,
    /// Delivers the reply of a single operation.
    Reply(OpWaiter),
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

/// A log entry that has been proposed but not yet applied.
#[derive(Debug)]
pub(crate) struct ProposedEntry {
    position: Position,
    since: u64,
    pub(crate) completions: Vec<Completion>,
    pub(crate) markers: Vec<OutcomeMarker>,
    /// The number of later mutations that were rejected instead of proposed. They count as resolved
    /// together with this entry, because mutations are counted in order.
    rejected: u64,
}

impl ProposedEntry {
    fn new(
        position: Position,
        since: u64,
        completions: Vec<Completion>,
        markers: Vec<OutcomeMarker>,
    ) -> Self {
        ProposedEntry { position, since, completions, markers, rejected: 0 }
    }

    /// Gives the entry's single operations an outcome other than a reply.
    fn fail(self, outcome: OpOutcome, outcomes: &mut Vec<(OpWaiter, OpOutcome)>) {
        for completion in self.completions {
            if let Completion::Reply(waiter) = completion {
                outcomes.push((waiter, outcome));
            }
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

/// The raft group of a replicated partition, together with its in-flight proposals.
pub struct ProposalPipeline {
    group: Group,
    writer: EntryWriter,
    /// The completions of the mutations in `writer`, in the same order.
    completions: Vec<Completion>,
    /// Outcome markers to prepend to the next entry. They are retained until raft accepts an entry:
    /// their keys are already unlocked, so no write to those keys may precede them in the log.
    markers: Vec<OutcomeMarker>,
    /// The number of raft ticks for which `markers` has been waiting.
    marker_ticks: u8,
    /// Proposed writes that hold no locks and whose outcome may be reported as unknown. Each item
    /// has the number of mutations proposed so far, and the monotonic time from which reads must
    /// wait for them. Both values ascend.
    unlocked: VecDeque<(u64, u64)>,
    in_flight: VecDeque<ProposedEntry>,
    proposed: u64,
    resolved: u64,
    /// Whether this node is the leader and is ready to serve: it has applied all entries of earlier
    /// terms and initialised its clock.
    leads: bool,
    /// The latest read index request that a quorum has confirmed.
    confirmed: Option<ReadIndexTicket>,
    /// The batch that most recently added an operation to the open entry. Its later reads must go
    /// through the log, so that they see its writes.
    batch: Option<Parked>,
    /// The effects of unapplied proposals on keys. Tracked only while scripts or group commits need
    /// them.
    pending: Option<PendingWrites>,
    evictions: ProposedEvictions,
    /// The last term in which this replica has proposed its writer id.
    writer_term: u64,
    /// Whether the partition is about to continue without a log, so that it must stop proposing.
    pub(crate) is_closing: bool,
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
            completions: Vec::new(),
            markers: Vec::new(),
            marker_ticks: 0,
            unlocked: VecDeque::new(),
            in_flight: VecDeque::new(),
            proposed: 0,
            resolved: 0,
            leads: false,
            confirmed: None,
            batch: None,
            pending: None,
            evictions: ProposedEvictions::default(),
            writer_term: 0,
            is_closing: false,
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
        !self.writer.is_empty() || self.markers_are_due() || self.group.has_output()
    }

    /// Returns whether no mutations, markers or entries are pending.
    pub(crate) fn is_idle(&self) -> bool {
        self.writer.is_empty() && self.markers.is_empty() && self.in_flight.is_empty()
    }

    /// Requires the open entry to be synced, regardless of the durability level of the partition's
    /// table.
    pub fn sync(&mut self) {
        self.writer.sync();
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
            Mutation::Decide(txn, decision) => self.writer.decide(txn, decision),
            Mutation::Applied(txns, from) => self.writer.applied(&txns, from),
            Mutation::Watermarks(watermarks, from) => self.writer.low_watermarks(&watermarks, from),
            Mutation::Began(node, incarnation) => self.writer.new_incarnation(node, incarnation),
        }
        self.completions.push(completion);
    }

    /// Proposes the removal of an expired key.
    pub(crate) fn propose_expiry(&mut self, table: TableIndex, key: &[u8], hasher: KeyHasher) {
        self.propose(Mutation::Expire(table, key), Completion::Nothing);
        if let Some(pending) = &mut self.pending {
            pending.mark_unknown(table, hasher.hash(key), self.proposed);
        }
    }

    /// Records that the latest proposal evicts a key of `bytes` bytes.
    #[inline]
    pub(crate) fn note_eviction(
        &mut self,
        table: TableIndex,
        key: &[u8],
        bytes: usize,
        hasher: KeyHasher,
    ) {
        self.evictions.push(self.proposed, table, bytes);
        if let Some(pending) = &mut self.pending {
            pending.mark_unknown(table, hasher.hash(key), self.proposed);
        }
    }

    /// Returns the bytes that the unapplied evictions will free in each table.
    #[inline]
    pub(crate) fn unapplied_evictions(&mut self) -> &[usize; TABLES] {
        self.evictions.unapplied(self.resolved)
    }

    /// Returns the value that a key will have once all proposals are applied, if that is known. The
    /// first call starts the tracking of pending writes.
    pub(crate) fn pending_value(&mut self, key: KeyRef<'_>) -> PendingValue<'_> {
        let pending = self.pending.get_or_insert_with(|| PendingWrites::new(self.proposed));
        pending.pending_value(key, self.resolved)
    }

    /// Records the value that the most recently proposed mutations will leave in a key, so that a
    /// later script can read it before it is applied. Does nothing if tracking is off.
    pub(crate) fn record_pending_value(&mut self, key: KeyRef<'_>, held: Option<HeldValue>) {
        if let Some(pending) = &mut self.pending {
            pending.record_value(key, held, self.proposed);
        }
    }

    /// Returns the pending write tracker and the number of proposed mutations, or `None` if
    /// tracking is off.
    #[inline]
    pub(crate) fn pending(&mut self) -> Option<(&mut PendingWrites, u64)> {
        Some((self.pending.as_mut()?, self.proposed))
    }

    /// Prunes the pending write tracker, and drops it once it is unused.
    pub(crate) fn prune_pending(&mut self) {
        self.pending.take_if(|pending| !pending.tick(self.resolved));
    }

    /// Queues an outcome marker for the start of the next entry.
    pub(crate) fn queue_marker(&mut self, mark: OutcomeMarker) {
        self.markers.push(mark);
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
    fn propose_markers(&mut self, timestamp: Millis, mono: u64) {
        self.marker_ticks = 0;
        if self.markers.is_empty() || !self.leads {
            return;
        }
        let entry = EntryWriter::new().take_with_markers(&self.markers, timestamp);
        if let Some(position) = self.group.propose(entry) {
            let (completions, markers) = (Vec::new(), std::mem::take(&mut self.markers));
            self.in_flight.push_back(ProposedEntry::new(position, mono, completions, markers));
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

    /// Starts a leadership transfer and returns whether it began. Queued markers are proposed
    /// first; otherwise the new leader would lock their keys again and have to query the outcomes.
    pub(crate) fn transfer(&mut self, transferee: ReplicaId) -> bool {
        // No timestamp is needed: a commit runs at the timestamp of its prepare, and no client is
        // waiting.
        self.propose_markers(Millis(0), 0);
        self.group.transfer(transferee)
    }

    /// Records that the latest proposal commits a transaction that holds no locks. Reads will wait
    /// for it if it stalls.
    pub(crate) fn note_unlocked(&mut self, mono: u64) {
        self.hold_reads_from(mono + STALLED_AFTER_MS);
    }

    /// Makes reads wait for all mutations proposed so far, if these are not applied by `deadline`,
    /// in monotonic ms. Their clients may then be told that the outcome is unknown, and a later
    /// read must be conclusive.
    pub(crate) fn hold_reads_from(&mut self, deadline: u64) {
        while self.unlocked.pop_back_if(|(_, later)| *later >= deadline).is_some() {}
        self.unlocked.push_back((self.proposed, deadline));
    }

    /// Returns whether an operation may read the applied state without going through the log.
    ///
    /// This requires a lease, and the operation's own batch must have no earlier proposal in the
    /// open entry. No commit may be stalled either: its client may be told that the outcome is
    /// unknown, and a later read must then be conclusive.
    #[inline]
    pub(crate) fn may_read(&mut self, now: Now, waiter: OpWaiter) -> bool {
        self.batch != Some(waiter.parked)
            && self.unlocked.front().is_none_or(|(_, deadline)| now.mono < *deadline)
            && self.has_lease(now)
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
    /// entry, proposes any overdue markers alone. Returns the entry's completions if it was
    /// rejected.
    pub(crate) fn propose_entry(&mut self, timestamp: Millis, mono: u64) -> Vec<Completion> {
        if self.writer.is_empty() {
            if self.markers_are_due() {
                self.propose_markers(timestamp, mono);
            }
            return Vec::new();
        }
        let mut markers = Vec::new();
        if enabled(Rule::OutcomeBeforeNextWrite) {
            markers = std::mem::take(&mut self.markers);
            self.marker_ticks = 0;
        }
        let entry = self.writer.take_with_markers(&markers, timestamp);
        let completions = std::mem::take(&mut self.completions);
        self.batch = None;
        match self.leads.then(|| self.group.propose(entry)).flatten() {
            Some(position) => {
                self.in_flight.push_back(ProposedEntry::new(position, mono, completions, markers));
                Vec::new()
            }
            None => {
                self.markers.append(&mut markers);
                // The values predicted for the rejected mutations will never be written.
                self.pending = None;
                completions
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
        let mut own = None;
        while let Some(entry) =
            self.in_flight.pop_front_if(|entry| entry.position.index <= committed.index)
        {
            self.resolved += entry.rejected;
            if entry.position == committed {
                own = Some(entry);
            } else {
                self.resolved += entry.completions.len() as u64;
                entry.fail(OpOutcome::LeadershipLost, outcomes);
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
        while let Some(entry) = self.in_flight.pop_front_if(|entry| entry.position.index <= index) {
            entry.fail(OpOutcome::Unknown, outcomes);
        }
    }

    /// Ends a ready cycle. Reads stop waiting for the mutations that it has resolved. A deposed
    /// leader reports an unknown outcome for its entries that have timed out.
    #[inline]
    pub(crate) fn end_cycle(&mut self, mono: u64, outcomes: &mut Vec<(OpWaiter, OpOutcome)>) {
        // The group may commit nothing for a long time, or may never commit an entry at this index.
        let is_late =
            |entry: &mut ProposedEntry| entry.since.saturating_add(UNKNOWN_AFTER_MS) <= mono;
        while !self.leads
            && let Some(entry) = self.in_flight.pop_front_if(is_late)
        {
            self.resolved += entry.completions.len() as u64 + entry.rejected;
            entry.fail(OpOutcome::Unknown, outcomes);
        }
        while self.unlocked.pop_front_if(|(proposed, _)| *proposed <= self.resolved).is_some() {}
    }

    /// Starts a term as leader. Every proposal of an earlier term is either applied by now or can
    /// never commit, because entries of this term will replace it.
    pub(crate) fn become_leader(&mut self, outcomes: &mut Vec<(OpWaiter, OpOutcome)>) {
        self.leads = true;
        for entry in self.in_flight.drain(..) {
            entry.fail(OpOutcome::LeadershipLost, outcomes);
        }
        (self.proposed, self.resolved) = (0, 0);
        self.confirmed = None;
        self.pending = None;
    }

    /// Discards the open entry after the loss of leadership, and returns its completions.
    pub(crate) fn step_down(&mut self) -> Vec<Completion> {
        self.leads = false;
        self.writer = EntryWriter::new();
        self.markers.clear();
        self.unlocked.clear();
        self.evictions = ProposedEvictions::default();
        std::mem::take(&mut self.completions)
    }
}
