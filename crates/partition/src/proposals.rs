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

use super::pending::{PendingValue, PendingWrites};
use super::snapshots::ToSnapshotStore;
use super::{Partition, PartitionEffect, STALLED_AFTER_MS};
use crate::bucket::Parked;
use crate::record::{EntryWriter, OutcomeMarker};
use crate::replica::{Applied, ApplyResults, Mutation};
use quorate_base::ids::Term;
use quorate_base::ids::{Millis, NodeId, Now, PartitionId, TxnId};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::OpResult;
use quorate_batch::machine::StateMachine;
use quorate_consensus::ReadIndexTicket;
use quorate_consensus::ReplicaId;
use quorate_consensus::{Envelope, Fetch, Group, Output, Persist, Position, ReportedTime, Role};
use quorate_store::key_state::HeldValue;
use quorate_store::tables::KeyRef;
use quorate_txn::protocol::Decide;
use std::collections::VecDeque;

/// The time in ms after a proposal at which a deposed leader stops waiting for the entry and
/// reports an unknown outcome.
pub(crate) const UNKNOWN_AFTER_MS: u64 = 3_000;

/// The smallest forward jump of the partition clock, in ms, that is logged as a warning.
const CLOCK_JUMP_WARN_MS: u64 = 3_600_000;

/// The remaining lease time in ms below which a read triggers a renewal.
const RENEW_BELOW_MS: u64 = 150;

/// The number of raft ticks after which waiting outcome markers get their own entry.
const MARKER_TICKS_MAX: u8 = 2;

/// A reference to one operation of a parked batch, to which a reply is delivered after a wait for
/// the log or a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpWaiter {
    /// The parked batch that contains the operation.
    pub parked: Parked,
    /// The operation's index in the batch.
    pub index: u32,
}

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
pub(super) struct ProposedEntry {
    pub(super) position: Position,
    since: u64,
    pub(super) completions: Vec<Completion>,
    markers: Vec<OutcomeMarker>,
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
}

/// The final result of an operation that was submitted to the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpOutcome {
    /// The operation ran. The value is the index of its reply in [`ReadyOutput::replies`].
    Replied(u32),
    /// The operation is a read and was skipped, because too many reply bytes are already buffered.
    Skipped,
    /// The operation was never proposed and may be retried at the leader.
    NotLeader,
    /// The operation was proposed but not executed, because another leader's entry replaced it.
    LeadershipLost,
    /// The operation was proposed and may or may not have been executed.
    Unknown,
}

/// The output of one ready cycle of a replicated partition.
#[derive(Debug, Default)]
pub struct ReadyOutput {
    /// Raft messages for other nodes.
    pub messages: Vec<Envelope>,
    /// Writes for the WAL, in order.
    pub persists: Vec<Persist>,
    /// Requests to read entries from the WAL.
    pub fetches: Vec<Fetch>,
    /// Operations that have completed, with their results.
    pub outcomes: Vec<(OpWaiter, OpOutcome)>,
    /// A reusable buffer for the results of the entry being applied.
    answers: ApplyResults,
    /// The concatenated replies of the operations.
    pub replies: quorate_batch::Replies,
    /// The new leader and its term, if the leader has changed.
    pub leader: Option<(NodeId, Term)>,
    /// `Some(true)` if this node gained leadership, `Some(false)` if it lost leadership.
    pub leadership_change: Option<bool>,
    /// Requests for the snapshot store.
    pub snapshot_requests: Vec<ToSnapshotStore>,
    /// The replicas in the raft group, if the membership has changed.
    pub members: Vec<ReplicaId>,
    output: Output,
}

/// The way in which this replica can establish that it is still the leader.
pub(super) enum ReadMode {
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
    pub(super) in_flight: VecDeque<ProposedEntry>,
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
}

impl std::fmt::Debug for ProposalPipeline {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Journal")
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

    /// Returns the value that a key will have once all proposals are applied, if that is known. The
    /// first call starts the tracking of pending writes.
    pub(super) fn pending_value(&mut self, key: KeyRef<'_>) -> PendingValue<'_> {
        let pending = self.pending.get_or_insert_with(|| PendingWrites::new(self.proposed));
        pending.pending_value(key, self.resolved)
    }

    /// Records the value that the most recently proposed mutations will leave in a key, so that a
    /// later script can read it before it is applied. Does nothing if tracking is off.
    pub(super) fn record_pending_value(&mut self, key: KeyRef<'_>, held: Option<HeldValue>) {
        if let Some(pending) = &mut self.pending {
            pending.record_value(key, held, self.proposed);
        }
    }

    /// Returns the pending write tracker and the number of proposed mutations, or `None` if
    /// tracking is off.
    #[inline]
    pub(super) fn pending(&mut self) -> Option<(&mut PendingWrites, u64)> {
        Some((self.pending.as_mut()?, self.proposed))
    }

    /// Prunes the pending write tracker, and drops it once it is unused.
    pub(super) fn prune_pending(&mut self) {
        self.pending.take_if(|pending| !pending.tick(self.resolved));
    }

    /// Queues an outcome marker for the start of the next entry.
    pub(super) fn queue_marker(&mut self, mark: OutcomeMarker) {
        self.markers.push(mark);
    }

    /// Counts one raft tick. Returns whether the queued markers have waited long enough to get
    /// their own entry.
    pub(super) fn tick_markers(&mut self) -> bool {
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

    /// Starts a leadership transfer and returns whether it began. Queued markers are proposed
    /// first; otherwise the new leader would lock their keys again and have to query the outcomes.
    pub(super) fn transfer(&mut self, transferee: ReplicaId) -> bool {
        // No timestamp is needed: a commit runs at the timestamp of its prepare, and no client is
        // waiting.
        self.propose_markers(Millis(0), 0);
        self.group.transfer(transferee)
    }

    /// Records that the latest proposal commits a transaction that holds no locks. Reads will wait
    /// for it if it stalls.
    pub(super) fn note_unlocked(&mut self, mono: u64) {
        self.hold_reads_from(mono + STALLED_AFTER_MS);
    }

    /// Makes reads wait for all mutations proposed so far, if these are not applied by `deadline`,
    /// in monotonic ms. Their clients may then be told that the outcome is unknown, and a later
    /// read must be conclusive.
    pub(super) fn hold_reads_from(&mut self, deadline: u64) {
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
    pub(super) fn read_mode(&mut self, now: Now) -> ReadMode {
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
    fn propose_entry(
        &mut self,
        timestamp: quorate_base::ids::Millis,
        mono: u64,
    ) -> Vec<Completion> {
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
}

impl<M: StateMachine> Partition<M> {
    /// Runs one ready cycle of a replicated partition: proposes the open entry, drives raft and
    /// applies committed entries.
    ///
    /// # Errors
    /// Returns a description if a committed entry cannot be read. The node must then stop.
    pub fn handle_ready(
        &mut self,
        now: Now,
        effects: &mut Vec<PartitionEffect>,
        turn: &mut ReadyOutput,
    ) -> Result<(), String> {
        let timestamp = match self.is_led_here() {
            true => {
                self.warn_of_clock_jump(now);
                self.timestamp(now)
            }
            // A follower proposes nothing, so it needs no new timestamp.
            false => self.replica.last_timestamp(),
        };
        let Some(pipeline) = &mut self.pipeline else { return Ok(()) };
        let unproposed = pipeline.propose_entry(timestamp, now.mono);
        self.reject_unproposed(unproposed, effects, turn);
        let mut output = std::mem::take(&mut turn.output);
        let result = self.drive(now, &mut output, effects, turn);
        turn.output = output;
        if let Some(ProposalPipeline { unlocked, resolved, .. }) = self.pipeline.as_deref_mut() {
            while unlocked.pop_front_if(|(proposed, _)| proposed <= resolved).is_some() {}
        }
        self.send_votes(effects);
        self.run_deferred(now, effects);
        self.serve_follower_reads(now, effects);
        result
    }

    /// Logs a warning if the partition clock is about to jump far ahead. Either the partition had
    /// no leader for that long, or this node's wall clock is wrong.
    fn warn_of_clock_jump(&self, now: Now) {
        let jump_ms =
            self.hybrid_clock.initial_jump(now, self.replica.last_timestamp()).unwrap_or(0);
        if jump_ms >= CLOCK_JUMP_WARN_MS {
            log::warn!(
                target: "clock",
                "partition {}: no leader for {} s by this node's clock, advancing expiry time",
                self.id,
                jump_ms / 1_000
            );
        }
    }

    /// Returns whether the partition has work for another ready cycle.
    pub(crate) fn has_ready(&self) -> bool {
        self.has_ready_waiters()
            || self.replica().tables().has_events()
            || self.pipeline.as_ref().is_some_and(|pipeline| {
                !pipeline.writer.is_empty()
                    || pipeline.markers_are_due()
                    || pipeline.group.has_output()
            })
    }

    /// Returns whether a ready cycle could make progress after the raft group has received a
    /// message.
    pub(crate) fn can_make_progress(&self) -> bool {
        self.has_ready() || !self.deferred.is_empty()
    }

    fn drive(
        &mut self,
        now: Now,
        output: &mut Output,
        effects: &mut Vec<PartitionEffect>,
        turn: &mut ReadyOutput,
    ) -> Result<(), String> {
        let Some(pipeline) = &mut self.pipeline else { return Ok(()) };
        pipeline.group.set_clock_reading(self.hybrid_clock.known());
        pipeline.group.drive(now, output);
        turn.messages.append(&mut output.messages);
        pipeline.confirmed = pipeline.confirmed.max(output.confirmed);
        if let Some(members) = &output.members {
            // Skip a joint configuration: another change follows when it ends.
            if !members.is_joint() {
                let voters: Vec<String> = members.voters.iter().map(ToString::to_string).collect();
                let voters = voters.join(", ");
                log::info!(target: "raft", "partition {}: replicas {voters} are now voters", self.id);
            }
            turn.members.extend(members.voters.iter().chain(&members.learners));
            // The offered snapshot has the old membership. A new member would reject it, and other
            // replicas would not learn of that member from it. A replica that needs a snapshot
            // requests a new one. None is needed otherwise, because a restart replays the
            // membership changes from the log.
            pipeline.group.withdraw_snapshot();
        }
        turn.snapshot_requests.extend(output.snapshots.drain(..).map(ToSnapshotStore::Send));
        if !output.wants_snapshot.is_empty() {
            self.request_snapshot(&mut turn.snapshot_requests);
        }
        for incoming in output.persist.iter().filter_map(|persist| persist.snapshot.as_ref()) {
            self.install(incoming, turn)?;
        }
        self.drop_arrived();
        turn.persists.append(&mut output.persist);
        turn.fetches.append(&mut output.fetches);
        let committed = std::mem::take(&mut output.committed);
        let timestamped = self.replica.last_timestamp();
        for entry in &committed {
            self.apply(entry.index, entry.term, &entry.data, effects, turn)?;
        }
        if let (Some(last), Some(pipeline)) = (committed.last(), &mut self.pipeline) {
            pipeline.group.applied(last.index);
            // A leader has logged this node's current incarnation, so its timestamps from then on
            // are recent.
            if !pipeline.leads && self.replica.incarnation_of(self.node) >= Some(self.incarnation) {
                // An election commits an entry without a timestamp, and possibly old entries.
                // Following those would put this partition's clock behind the clocks of other
                // partitions.
                let is_recent = self.replica.last_timestamp() > timestamped
                    && last.term == pipeline.group.term()
                    && !last.data.is_empty();
                if is_recent || self.hybrid_clock.known().is_none() {
                    self.hybrid_clock.follow(self.replica.last_timestamp(), now.mono);
                }
            }
        }
        output.committed = committed;
        output.clear();
        self.update_leadership(now, effects, turn);
        self.time_out_proposals(now.mono, turn);
        Ok(())
    }

    /// Applies a committed entry, and completes the proposals that it resolves.
    pub(super) fn apply(
        &mut self,
        index: u64,
        term: u64,
        entry: &[u8],
        effects: &mut Vec<PartitionEffect>,
        turn: &mut ReadyOutput,
    ) -> Result<(), String> {
        let Some(pipeline) = &mut self.pipeline else { return Ok(()) };
        let (mut own, mut markers) = (None, Vec::new());
        while let Some(proposal) = pipeline.in_flight.front()
            && proposal.position.index <= index
        {
            let Some(proposal) = pipeline.in_flight.pop_front() else { break };
            pipeline.resolved += proposal.rejected;
            if proposal.position == (Position { term, index }) {
                (own, markers) = (Some(proposal.completions), proposal.markers);
            } else {
                pipeline.resolved += proposal.completions.len() as u64;
                fail_completions(proposal.completions, OpOutcome::LeadershipLost, turn);
            }
        }
        self.snapshots.applied(entry.len());
        // Do this even for the empty entry that begins a term, because reads must already see the
        // new writer ID.
        if let Some(copy) = self.replica.tables_mut().eventual_mut() {
            copy.begin_term(term);
        }
        if entry.is_empty() {
            return Ok(());
        }
        let mut answers = std::mem::take(&mut turn.answers);
        answers.waiting = turn.replies.bytes.len();
        let applied = self.replica.apply_entry(entry, own.is_some(), &mut answers);
        if let Err(damaged) = applied {
            return Err(format!("partition {}, entry {index}: {damaged}", self.id));
        }
        for OutcomeMarker { txn, confirm_to, .. } in markers {
            confirm_to.into_iter().for_each(|to| self.confirm_commit(txn, to, effects));
        }
        let (mut run, mut others) = (0, answers.applied.drain(..));
        let mut resolved = 0;
        for completion in own.into_iter().flatten() {
            resolved += 1;
            match completion {
                Completion::Reply(waiter) => {
                    let outcome = match answers.replies.result(run) {
                        OpResult::Answered(reply) => {
                            turn.replies.push(reply);
                            OpOutcome::Replied(turn.replies.len() as u32 - 1)
                        }
                        OpResult::Deferred | OpResult::NotLeader => OpOutcome::Skipped,
                    };
                    turn.outcomes.push((waiter, outcome));
                    run += 1;
                }
                completion => {
                    let applied = others.next().unwrap_or(Applied::Refused);
                    self.run_completion(completion, applied, effects);
                }
            }
        }
        drop(others);
        answers.clear();
        turn.answers = answers;
        if let Some(pipeline) = &mut self.pipeline {
            pipeline.resolved += resolved;
        }
        Ok(())
    }

    /// Becomes leader or steps down to match the state of the raft group.
    fn update_leadership(
        &mut self,
        now: Now,
        effects: &mut Vec<PartitionEffect>,
        turn: &mut ReadyOutput,
    ) {
        let Some(pipeline) = &mut self.pipeline else { return };
        let term = Term(pipeline.group.term());
        let may_serve = pipeline.group.is_serving()
            || !enabled(Rule::LeadersApplyFirst) && pipeline.group.role() == Role::Leader;
        let leads = pipeline.leads;
        let serves = may_serve && (leads || self.try_init_clock(now));
        let Some(pipeline) = &mut self.pipeline else { return };
        let lost_leadership = pipeline.leads && (!serves || term != self.term);
        if lost_leadership {
            pipeline.leads = false;
            let unproposed = std::mem::take(&mut pipeline.completions);
            pipeline.writer = EntryWriter::new();
            pipeline.markers.clear();
            pipeline.unlocked.clear();
            turn.leadership_change = Some(false);
            self.step_down(effects);
            self.reject_unproposed(unproposed, effects, turn);
        }
        let Some(pipeline) = &mut self.pipeline else { return };
        if serves && !pipeline.leads {
            pipeline.leads = true;
            // Every proposal of an earlier term is either applied by now or can never commit,
            // because entries of this term will replace it.
            for proposal in pipeline.in_flight.drain(..) {
                fail_completions(proposal.completions, OpOutcome::LeadershipLost, turn);
            }
            (pipeline.proposed, pipeline.resolved) = (0, 0);
            pipeline.confirmed = None;
            pipeline.pending = None;
            turn.leadership_change = Some(true);
            turn.leader = Some((self.node, term));
            self.become_leader(term, now);
        } else if !serves
            && let Some(leader) = pipeline.group.leader()
            && leader.node() != self.node
            && term > self.term
        {
            self.term = term;
            turn.leader = Some((leader.node(), term));
        }
    }

    /// Returns whether a new leader can start issuing timestamps. It can if its own clock is
    /// initialised, if a voter has reported the time, or if no voter knows the time.
    fn try_init_clock(&mut self, now: Now) -> bool {
        let Some(pipeline) = &self.pipeline else { return true };
        let nothing_timestamped = self.replica.last_timestamp() == Millis(0);
        if self.hybrid_clock.known().is_some()
            || nothing_timestamped
            || !enabled(Rule::NewLeadersUseClockReports)
        {
            return true;
        }
        match pipeline.group.reported_time() {
            ReportedTime::Time(timestamp) => {
                self.hybrid_clock.follow(timestamp.max(self.replica.last_timestamp()), now.mono);
                true
            }
            ReportedTime::Unknown => true,
            ReportedTime::Waiting => false,
        }
    }

    /// Fails the completions of mutations that could not be proposed. None was executed, so single
    /// operations and Coordinators receive `NotLeader` and may retry.
    fn reject_unproposed(
        &mut self,
        completions: Vec<Completion>,
        effects: &mut Vec<PartitionEffect>,
        turn: &mut ReadyOutput,
    ) {
        if let Some(pipeline) = &mut self.pipeline {
            match pipeline.in_flight.back_mut() {
                Some(proposal) => proposal.rejected += completions.len() as u64,
                None => pipeline.resolved += completions.len() as u64,
            }
        }
        for completion in completions {
            match completion {
                Completion::Reply(waiter) => turn.outcomes.push((waiter, OpOutcome::NotLeader)),
                Completion::Vote(txn) => {
                    self.release(txn, effects);
                    self.refuse(txn, effects);
                }
                // Do not retry the grant here: its proposals would keep being rejected until
                // another node leads.
                Completion::Grant(txn) => {
                    let deferred = self.deferred.len();
                    self.deferred.retain(|deferred| deferred.txn() != txn);
                    if self.deferred.len() < deferred {
                        self.release(txn, effects);
                        self.refuse(txn, effects);
                    }
                }
                Completion::Decide(Decide { txn, deciding: true, .. }) => self.refuse(txn, effects),
                // The requesters of these completions retry on their own.
                Completion::Decide(_)
                | Completion::SendDecision { .. }
                | Completion::Poll { .. }
                | Completion::SendStatus { .. }
                | Completion::Nothing => {}
            }
        }
    }

    /// Reports an unknown outcome for entries that this node proposed before losing leadership and
    /// that have timed out.
    fn time_out_proposals(&mut self, mono: u64, turn: &mut ReadyOutput) {
        let Some(pipeline) = &mut self.pipeline else { return };
        if pipeline.leads {
            return;
        }
        // The group may commit nothing for a long time, or may never commit an entry at this index.
        while let Some(proposal) = pipeline.in_flight.front()
            && proposal.since.saturating_add(UNKNOWN_AFTER_MS) <= mono
            && let Some(proposal) = pipeline.in_flight.pop_front()
        {
            pipeline.resolved += proposal.completions.len() as u64 + proposal.rejected;
            fail_completions(proposal.completions, OpOutcome::Unknown, turn);
        }
    }
}

pub(super) fn fail_completions(
    completions: Vec<Completion>,
    outcome: OpOutcome,
    turn: &mut ReadyOutput,
) {
    for completion in completions {
        if let Completion::Reply(waiter) = completion {
            turn.outcomes.push((waiter, outcome));
        }
    }
}
