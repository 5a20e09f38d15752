//! The ready cycle of a replicated partition: it proposes the open entry, drives raft, applies the
//! committed entries, and follows changes of leadership.

use super::Partition;
use crate::commit::Leader;
use crate::effect::PartitionEffect;
use crate::local::LocalReplica;
use crate::locks::{Locks, ScriptPhase};
use crate::op::{OpOutcome, OpWaiter};
use crate::proposals::{Completion, Completions, ProposalPipeline, ProposedEntry};
use crate::record::OutcomeMarker;
use crate::replica::{Applied, ApplyResults, Mutation};
use crate::snapshots::ToSnapshotStore;
use quorate_base::error::Damaged;
use quorate_base::ids::{Incarnation, Millis, NodeId, Now, TableIndex, Term};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::OpResult;
use quorate_batch::machine::StateMachine;
use quorate_batch::tag;
use quorate_consensus::{Committed, Envelope, Fetch, Output, Persist, Position, ReplicaId, Role};
use quorate_store::events::{KeyEvent, MISSED};
use quorate_store::waiters::Waiters;
use quorate_txn::protocol::Decide;

/// A conservative bound in ms on the age of writes that a power failure can remove from the log.
/// The log is synced every second.
const UNSYNCED_MS: u64 = 5_000;

/// The time of applied writes, in ns, between two log lines about the progress of a replay.
const REPLAY_REPORT_NS: u64 = 1_000_000_000;

/// The output of one ready cycle of a replicated partition.
#[derive(Debug, Default)]
pub(crate) struct ReadyOutput {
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
    /// The keyspace events of a replica that has stopped recording them during the cycle.
    pub events: Vec<KeyEvent>,
    output: Output,
}

impl<M: StateMachine> Partition<M> {
    /// Runs one ready cycle of a replicated partition: proposes the open entry, drives raft and
    /// applies committed entries.
    ///
    /// # Errors
    /// Returns a description if a committed entry cannot be read. The node must then stop.
    pub(crate) fn handle_ready(
        &mut self,
        now: Now,
        effects: &mut Vec<PartitionEffect>,
        turn: &mut ReadyOutput,
    ) -> Result<(), Damaged> {
        let timestamp = match self.is_led_here() {
            true => {
                self.local.warn_of_clock_jump(now);
                self.local.timestamp(now)
            }
            // A follower proposes nothing, so it needs no new timestamp.
            false => self.local.replica.last_timestamp(),
        };
        let pipeline = self.local.kind.logged();
        let unproposed = pipeline.propose_entry(self.local.replica.tables_mut(), timestamp);
        if !unproposed.is_empty() {
            self.reject_unproposed(unproposed, now, effects, turn);
        }
        let mut output = std::mem::take(&mut turn.output);
        let result = self.drive(now, &mut output, effects, turn);
        turn.output = output;
        if let (Some(leader), mut cx) = self.split(now, effects) {
            leader.resume(&mut cx);
        }
        self.follower_reads.serve(&mut self.local, now, effects);
        result
    }

    /// Returns whether the partition has work for another ready cycle.
    pub(crate) fn has_ready(&self) -> bool {
        self.has_ready_waiters()
            || self.replica().tables().observers.has_events()
            || self.pipeline().is_some_and(ProposalPipeline::has_ready)
    }

    /// Returns whether a ready cycle could make progress after the raft group has received a
    /// message.
    pub(crate) fn can_make_progress(&self) -> bool {
        self.has_ready() || self.leader.as_ref().is_some_and(Leader::has_deferred)
    }

    fn drive(
        &mut self,
        now: Now,
        output: &mut Output,
        effects: &mut Vec<PartitionEffect>,
        turn: &mut ReadyOutput,
    ) -> Result<(), Damaged> {
        let pipeline = self.local.kind.logged();
        pipeline.group_mut().set_clock_reading(self.local.clock.known());
        pipeline.drive(now, output);
        let group = pipeline.group();
        if pipeline.leads()
            && (group.role() != Role::Leader || Term(group.term()) != self.local.term)
        {
            // The entries or the snapshot of another leader may follow.
            pipeline.undo(self.local.replica.tables_mut());
        }
        turn.messages.append(&mut output.messages);
        let is_rejected = self.local.is_rejected();
        let Some(pipeline) = self.local.kind.pipeline_mut() else { return Ok(()) };
        if is_rejected {
            output.wants_snapshot.clear();
            for unsent in output.snapshots.drain(..) {
                pipeline.group_mut().report_snapshot(unsent.to, false);
            }
        }
        if let Some(members) = &output.members {
            // Skip a joint configuration or one with learners: another change follows.
            if !members.is_joint() && members.learners.is_empty() {
                let voters: Vec<String> = members.voters.iter().map(ToString::to_string).collect();
                let voters = voters.join(", ");
                let id = self.local.id;
                log::info!(target: "raft", "partition {id}: replicas {voters} are now voters");
            }
            turn.members.extend(members.voters.iter().chain(&members.learners));
            // Stop offering the current snapshot to followers: it lists the old members, so a new
            // member would reject it, and other replicas would not learn of that member. A new
            // snapshot is taken only when a follower needs one. The old one still serves for a
            // restart, which replays the membership change from the log.
            pipeline.group_mut().withdraw_snapshot();
        }
        turn.snapshot_requests.extend(
            output
                .snapshots
                .drain(..)
                .map(|outgoing| ToSnapshotStore::Send(outgoing, self.snapshots.is_keyless)),
        );
        for &follower in &output.wants_snapshot {
            let requests = &mut turn.snapshot_requests;
            self.snapshots.request_for_follower(&self.local, follower, now.mono, requests);
        }
        for incoming in output.persist.iter().filter_map(|persist| persist.snapshot.as_ref()) {
            self.snapshots.install(&mut self.local, incoming, &mut turn.snapshot_requests)?;
            self.local.kind.logged().skip_to(incoming.meta.index, &mut turn.outcomes);
        }
        self.snapshots.drop_arrived();
        if let Some(persist) = output.persist.last() {
            self.local.received(&persist.entries, now.mono);
        }
        turn.persists.append(&mut output.persist);
        turn.fetches.append(&mut output.fetches);
        let committed = std::mem::take(&mut output.committed);
        let mut reported_ns = self.replay_reported_ns.unwrap_or(self.local.replay_ns);
        for entry in &committed {
            self.commit(entry, now, effects, turn)?;
            if self.local.replay_ns - reported_ns >= REPLAY_REPORT_NS {
                reported_ns = self.local.replay_ns;
                self.report_replay(entry.index);
            }
        }
        // A replica that catches up gets its log in many cycles.
        self.replay_reported_ns =
            self.local.kind.logged().group().is_behind().then_some(reported_ns);
        self.local.applied(&committed, now.mono);
        output.committed = committed;
        output.clear();
        self.update_leadership(now, effects, turn);
        if let Some(leader) = &mut self.leader
            && (!self.local.replica.staged.is_empty() || leader.locks.has_scripts())
        {
            settle_staged(&mut leader.locks, &mut self.local, effects);
        }
        self.local.kind.logged().end_cycle(now.mono, &mut turn.outcomes);
        Ok(())
    }

    /// Logs the progress of a slow replay, unless the entry at `index` has ended it.
    #[cold]
    fn report_replay(&mut self, index: u64) {
        let (id, is_led_here) = (self.local.id, self.is_led_here());
        let group = self.local.kind.logged().group();
        let last = group.commit_index();
        if !is_led_here && (index < last || group.is_behind()) {
            log::info!(target: "log", "replaying partition {id}, at entry {index} of {last}");
        }
    }

    /// Applies a committed entry to the replica. `own` is the proposal, if this node made it and
    /// needs its results.
    ///
    /// # Errors
    /// Returns a description if the entry cannot be read.
    pub(crate) fn apply(
        &mut self,
        Committed { index, term, data }: &Committed,
        own: Option<&ProposedEntry>,
        results: &mut ApplyResults,
    ) -> Result<(), Damaged> {
        let replica = &mut self.local.replica;
        let applied = match own.and_then(|own| own.executed) {
            _ if data.is_empty() => Ok(()),
            Some(savepoint) => {
                replica.tables_mut().commit(savepoint);
                replica.apply_executed_entry(data, results)
            }
            None => {
                // One measurement for the entry is cheaper than one for each of its writes.
                let lap = replica.tables_mut().timer.start();
                let applied = replica.apply_entry(data, own.is_some(), results);
                replica.tables_mut().timer.stop(lap);
                applied
            }
        };
        let executed_ns = own.filter(|own| own.executed.is_some()).map_or(0, |own| own.write_ns);
        let write_ns = executed_ns + replica.tables_mut().timer.take();
        self.snapshots.applied(&mut self.local, data.len(), write_ns);
        self.local.tail.push(self.local.position_at(*index, *term), data);
        applied
            .map_err(|damaged| format!("partition {}, entry {index}: {damaged}", self.local.id))
            .map_err(Damaged::from)
    }

    /// Applies a committed entry, and completes the proposals that it resolves.
    fn commit(
        &mut self,
        entry: &Committed,
        now: Now,
        effects: &mut Vec<PartitionEffect>,
        turn: &mut ReadyOutput,
    ) -> Result<(), Damaged> {
        let ReadyOutput { answers, replies, outcomes, events, .. } = turn;
        let position = Position { term: entry.term, index: entry.index };
        let sends_events = self.events_enabled
            && self.local.kind.logged().has_proposed(position)
            && (self.is_led_here() || enabled(Rule::ProposersSendEvents));
        let mut own = self.local.kind.logged().take_committed(position, outcomes);
        answers.waiting = replies.bytes.len();
        let was_recording = self.record_events(sends_events, events);
        let first_event = self.local.event_count();
        self.apply(entry, own.as_ref(), answers)?;
        if let Some((own, first)) = own.as_mut().zip(first_event) {
            self.release_events(own, first);
        }
        self.record_events(was_recording, events);
        let Some(own) = own else {
            if let Some(previous) = &answers.comparison {
                self.comparer.on_logged(&mut self.local, previous, now.mono);
            }
            answers.clear();
            return Ok(());
        };
        let (mut leader, mut cx) = self.split(now, effects);
        for OutcomeMarker { txn, confirm_to, .. } in own.markers {
            confirm_to.into_iter().for_each(|to| cx.confirm_commit(txn, to));
        }
        let (mut run, mut others) = (0, answers.applied.drain(..));
        let resolved = own.completions.len();
        for completion in own.completions {
            match completion {
                Completion::Release(first, count) => {
                    outcomes.push((first, OpOutcome::Committed(count)))
                }
                Completion::Reply(waiter) => {
                    let outcome = match answers.replies.result(run) {
                        OpResult::Answered(reply) => {
                            replies.push(reply);
                            OpOutcome::Replied(replies.len() as u32 - 1)
                        }
                        OpResult::Deferred | OpResult::NotLeader => OpOutcome::Skipped,
                    };
                    outcomes.push((waiter, outcome));
                    run += 1;
                }
                Completion::Receipt(waiter, request) => {
                    cx.local.answer_receipt_query(*request, &mut replies.bytes);
                    replies.end();
                    outcomes.push((waiter, OpOutcome::Replied(replies.len() as u32 - 1)));
                }
                Completion::Fenced(waiter, window) => {
                    replies.push(&tag::encode(&cx.local.replica.proxied.reply(&window)));
                    outcomes.push((waiter, OpOutcome::Replied(replies.len() as u32 - 1)));
                }
                completion => {
                    let (completion, applied) = match (completion, others.next()) {
                        (Completion::Executed(txn, replies), _) => {
                            (Completion::Vote(txn), Applied::Voted(*replies))
                        }
                        (completion, applied) => (completion, applied.unwrap_or(Applied::Refused)),
                    };
                    if let Some(leader) = &mut leader {
                        leader.complete(&completion, &applied, &mut cx);
                    }
                    cx.report(completion, applied);
                }
            }
        }
        drop(others);
        answers.clear();
        self.local.kind.logged().resolve(resolved);
        Ok(())
    }

    /// Starts or stops recording keyspace events, and returns the previous setting. If recording
    /// stops, the events so far go to `unsent`.
    #[inline]
    fn record_events(&mut self, records: bool, unsent: &mut Vec<KeyEvent>) -> bool {
        let was_recording = self.replica().tables().observers.is_recording_events();
        if records != was_recording {
            self.take_events(unsent);
            self.local.replica.tables_mut().observers.record_events(records);
        }
        was_recording
    }

    /// Releases the events that have waited for an entry. Applying the entry has recorded the events
    /// from index `first` on.
    fn release_events(&mut self, own: &mut ProposedEntry, first: usize) {
        let Some(events) = self.local.replica.tables_mut().observers.events_mut() else { return };
        let mut held = std::mem::take(&mut own.events);
        if own.executed.is_none() && !held.is_empty() {
            // The entry was undone and applied again. All its `keymiss` events are still held.
            let mut repeated = Vec::new();
            events.hold(first, &mut repeated);
            held.extend(repeated.into_iter().filter(|one| one.event != MISSED));
        }
        events.release(held);
    }

    /// Becomes leader or steps down to match the state of the raft group.
    fn update_leadership(
        &mut self,
        now: Now,
        effects: &mut Vec<PartitionEffect>,
        turn: &mut ReadyOutput,
    ) {
        let group = self.local.kind.logged().group();
        let (term, elected) = (Term(group.term()), group.leader());
        let may_serve =
            group.is_serving() || !enabled(Rule::LeadersApplyFirst) && group.role() == Role::Leader;
        let serves = may_serve
            && !self.pipeline().is_some_and(|pipeline| pipeline.is_closing)
            && self.comparer.allows_serving(&self.local, term)
            && self.local.try_claim_writer()
            && (self.is_led_here() || self.local.try_init_clock(now));
        if self.is_led_here() && (!serves || term != self.local.term) {
            self.step_down(now, effects, turn);
        }
        if serves && !self.is_led_here() {
            self.become_leader(term, now, effects, turn);
        } else if !serves
            && let Some(leader) = elected
            && leader.node() != self.local.node
            && term > self.local.term
        {
            self.local.term = term;
            turn.leader = Some((leader.node(), term));
        }
    }

    /// Becomes leader in `term`. Resets the watches and blocked clients, and takes over the logged
    /// intents.
    #[cold]
    pub(super) fn become_leader(
        &mut self,
        term: Term,
        now: Now,
        effects: &mut Vec<PartitionEffect>,
        turn: &mut ReadyOutput,
    ) {
        let local = &mut self.local;
        if let Some(pipeline) = local.kind.pipeline_mut() {
            pipeline.become_leader(local.replica.tables_mut().undo.savepoint(), &mut turn.outcomes);
        }
        (turn.leadership_change, turn.leader) = (Some(true), Some((local.node, term)));
        local.term = term;
        local.clock.take_over(now);
        if local.kind.is_leader_only() {
            local.discard_keys();
        }
        let copy = local.replica.tables_mut().eventual.as_mut();
        if copy.is_some_and(|copy| std::mem::take(&mut copy.may_have_lost_writes)) {
            // Other replicas may have received writes that a power failure removed from this log.
            // Their version numbers derive from timestamps, so skip past those timestamps
            // regardless of the wall clock.
            let timestamped = local.replica.last_timestamp().0;
            local.clock.advance_past(Millis(timestamped.saturating_add(UNSYNCED_MS)));
        }
        local.replica.tables_mut().observers.record_events(self.events_enabled);
        if let Some(events) = local.replica.tables_mut().observers.events_mut() {
            // The previous leader may have left events unsent, so report that any key may have
            // changed.
            events.record_table_change(TableIndex::default());
        }
        // Watch versions from different terms must never be equal.
        local.replica.engine.reset_watches(Incarnation(term.0 << 12));
        *local.replica.waiters_mut() = Waiters::of_new_leader(local.id, term);
        self.leader = Some(Leader::inherit(&mut self.split(now, effects).1));
    }

    /// Discards all leader-only state after this node loses leadership.
    #[cold]
    fn step_down(&mut self, now: Now, effects: &mut Vec<PartitionEffect>, turn: &mut ReadyOutput) {
        let Some(leader) = self.leader.take() else { unreachable!("only a leader steps down") };
        let pipeline = self.local.kind.logged();
        pipeline.undo(self.local.replica.tables_mut());
        let unproposed = pipeline.step_down(now.mono);
        turn.leadership_change = Some(false);
        leader.step_down(&mut self.split(now, effects).1);
        self.record_events(false, &mut turn.events);
        let replica = &mut self.local.replica;
        replica.abandon_backup();
        *replica.waiters_mut() = Waiters::default();
        self.confirmations.clear();
        self.reject_unproposed(unproposed, now, effects, turn);
    }

    /// Fails the completions of mutations that could not be proposed. None has had an effect, so
    /// single operations and Coordinators receive `NotLeader` and may retry.
    #[cold]
    fn reject_unproposed(
        &mut self,
        completions: Completions,
        now: Now,
        effects: &mut Vec<PartitionEffect>,
        turn: &mut ReadyOutput,
    ) {
        self.local.kind.logged().reject(completions.len());
        let (mut leader, mut cx) = self.split(now, effects);
        if let Some(leader) = leader.as_mut().filter(|_| enabled(Rule::RollbacksAbortLongScripts)) {
            leader.locks.abort_scripts(ScriptPhase::Staging, cx.effects);
        }
        for completion in completions {
            turn.outcomes.extend(completion.waiters().map(|waiter| (waiter, OpOutcome::NotLeader)));
            match (completion, &mut leader) {
                (Completion::Vote(txn) | Completion::Executed(txn, _), Some(leader)) => {
                    leader.reject(txn, &mut cx)
                }
                (Completion::Grant(txn), Some(leader)) => leader.reject_deferred(txn, &mut cx),
                (
                    Completion::Vote(txn)
                    | Completion::Executed(txn, _)
                    | Completion::Decide(Decide { txn, deciding: true, .. }),
                    _,
                ) => cx.refuse(txn),
                // The requesters of the other completions retry on their own.
                _ => {}
            }
        }
    }
}

/// Continues with the staged writes that no script of this term commits: applies an earlier leader's
/// committed writes step by step, and discards any others.
#[cold]
fn settle_staged<M: StateMachine>(
    locks: &mut Locks,
    local: &mut LocalReplica<M>,
    effects: &mut Vec<PartitionEffect>,
) {
    let (is_done, log) = (local.replica.staged.is_empty(), local.kind.logged());
    match locks.staging_script() {
        Some((txn, ScriptPhase::Inherited)) if is_done => locks.release(txn, effects),
        Some((_, ScriptPhase::Inherited)) => log.propose_settlement(Mutation::ApplyStaged),
        None if !is_done => log.propose_settlement(Mutation::DiscardStaged),
        _ => {}
    }
}
