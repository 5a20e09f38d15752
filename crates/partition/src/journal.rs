//! How a replicated partition changes: what is proposed goes into one entry of its group's log a turn,
//! and what is to follow each mutation waits for that entry to be applied.
//!
//! A *turn* is what the Bucket gives every partition that has something to do once its mailbox is
//! empty: hand the open entry over, drive the group, apply what was committed. The proposer of a
//! mutation hears of it when the entry comes out of the log under the term it went in. If another
//! leader's entry stands in its place, it was surely not executed. If neither is known for too
//! long, its outcome is unknown.
//!
//! The outcomes of transactions are *marks*. No client waits for them, so they ride at the head of
//! whatever entry comes next, and get one of their own only when the partition is idle.

use super::pending::{PendingWrites, Prospect};
use super::snapshots::ToArchive;
use super::{Partition, PartitionEffect, STALLED_AFTER_MS};
use crate::bucket::Parked;
use crate::record::{EntryWriter, OutcomeMark};
use crate::replica::{Applied, AppliedAnswers, Mutation};
use quorate_base::ids::Term;
use quorate_base::ids::{Millis, NodeId, Now, PartitionId, TxnId};
use quorate_base::rules::{Rule, kept};
use quorate_batch::Part;
use quorate_batch::machine::Machine;
use quorate_consensus::Confirmation;
use quorate_consensus::ReplicaId;
use quorate_consensus::{Envelope, Fetch, Group, Output, Persist, Position, Role, TimeTold};
use quorate_store::key_state::HeldValue;
use quorate_store::tables::KeyRef;
use quorate_txn::protocol::Decide;
use std::collections::VecDeque;

/// How long a deposed leader waits to learn what became of its entries before it says that it
/// cannot tell.
pub(crate) const UNKNOWN_AFTER_MS: u64 = 3_000;

/// Stamps that go on so much later than they ended are worth a line in the log.
const LEAP_TOLD_MS: u64 = 3_600_000;

/// A lease with less left than this is renewed by a read under it.
const RENEW_BELOW_MS: u64 = 150;

/// Marks get an entry of their own at the second beat that finds them waiting.
const MARKS_BEATS_MAX: u8 = 2;

/// One operation of a parked batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpWaiter {
    /// The batch.
    pub parked: Parked,
    /// The operation's place in it.
    pub index: u32,
}

/// What follows a mutation once it is applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Completion {
    /// Nothing: a message that matters is repeated.
    Nothing,
    /// The reply of a single operation.
    Reply(OpWaiter),
    /// The vote on a prepared share.
    Vote(TxnId),
    /// Whether locks are granted: looked at again then.
    Grant(TxnId),
    /// The answer to a decision.
    Decide(Decide),
    /// The decision that stands, for a participant that asked.
    Tell {
        /// The transaction.
        txn: TxnId,
        /// The participant that asked.
        asker: PartitionId,
    },
    /// The same, or the vote that stands, for a poll.
    Poll {
        /// The transaction.
        txn: TxnId,
        /// The primary, or none for the Coordinator.
        asker: Option<PartitionId>,
    },
    /// The same, among participants whose primary is gone.
    Know {
        /// The transaction.
        txn: TxnId,
        /// The participant that asked.
        asker: PartitionId,
    },
}

/// An entry on its way.
#[derive(Debug)]
pub(super) struct ProposedEntry {
    pub(super) position: Position,
    since: u64,
    pub(super) completions: Vec<Completion>,
    marks: Vec<OutcomeMark>,
    /// Mutations behind it that were given back. They are settled with it, for the count is in order.
    given_back: u64,
}

impl ProposedEntry {
    fn new(
        position: Position,
        since: u64,
        completions: Vec<Completion>,
        marks: Vec<OutcomeMark>,
    ) -> Self {
        ProposedEntry { position, since, completions, marks, given_back: 0 }
    }
}

/// What became of an operation that was proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpOutcome {
    /// It ran; its reply is this one of [`Turn::replies`].
    Replied(u32),
    /// It only reads, and was not executed, for there are many replies already.
    Left,
    /// It was not even proposed: it may be asked of the leader.
    NotLeader,
    /// It was proposed, and another leader's entry took its place: it was not executed.
    Deposed,
    /// It was proposed, and what became of it cannot be told.
    Unknown,
}

/// What a turn brought.
#[derive(Debug, Default)]
pub struct Turn {
    /// Messages of the group for other nodes.
    pub messages: Vec<Envelope>,
    /// What the log has to keep, in order.
    pub persists: Vec<Persist>,
    /// What is to be read from the log.
    pub fetches: Vec<Fetch>,
    /// Operations that are answered.
    pub outcomes: Vec<(OpWaiter, OpOutcome)>,
    /// What was applied last, with its replies.
    answers: AppliedAnswers,
    /// Replies of operations, one after the other.
    pub replies: quorate_batch::Replies,
    /// The leader and its term, if that has changed.
    pub leader: Option<(NodeId, Term)>,
    /// Whether this node's office here began or ended.
    pub office: Option<bool>,
    /// What the archive is asked.
    pub orders: Vec<ToArchive>,
    /// The replicas in the group, if that has changed.
    pub members: Vec<ReplicaId>,
    output: Output,
}

/// What makes sure that no other replica leads now.
pub(super) enum Certainty {
    /// A lease.
    Lease,
    /// This confirmation, once it has come.
    Asked(Confirmation),
    /// Nothing: this one does not lead, or does not serve yet.
    None,
}

/// The log side of a replicated partition.
pub struct Journal {
    group: Group,
    writer: EntryWriter,
    /// What follows the mutations in `writer`, in their order.
    completions: Vec<Completion>,
    /// Outcomes for the head of the next entry. They stay until the group takes one: their keys are
    /// free already, and no write of those may get into the log before them.
    marks: Vec<OutcomeMark>,
    /// The beats that they have waited for.
    marks_beats: u8,
    /// Proposed writes that hold no locks and whose outcome may be reported as unknown. Each item has
    /// the number of mutations proposed so far, and the time from which reads must wait for them.
    /// Both values ascend.
    unlocked: VecDeque<(u64, u64)>,
    pub(super) flights: VecDeque<ProposedEntry>,
    proposed: u64,
    settled: u64,
    /// This node leads, and everything of earlier terms is applied.
    leads: bool,
    /// The latest confirmation of its leadership.
    confirmed: Option<Confirmation>,
    /// The batch that proposed last: its later reads have to come after what it proposed.
    batch: Option<Parked>,
    /// What the proposed mutations do to keys, while scripts run here.
    pending: Option<PendingWrites>,
}

impl std::fmt::Debug for Journal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Journal")
            .field("term", &self.group.term())
            .field("leads", &self.leads)
            .field("applied", &self.group.applied_index())
            .field("flights", &self.flights)
            .finish_non_exhaustive()
    }
}

impl Journal {
    /// The journal of a group.
    pub fn new(group: Group) -> Journal {
        Journal {
            group,
            writer: EntryWriter::new(),
            completions: Vec::new(),
            marks: Vec::new(),
            marks_beats: 0,
            unlocked: VecDeque::new(),
            flights: VecDeque::new(),
            proposed: 0,
            settled: 0,
            leads: false,
            confirmed: None,
            batch: None,
            pending: None,
        }
    }

    /// The group.
    pub fn group(&self) -> &Group {
        &self.group
    }

    /// The same, for messages, ticks and syncs.
    pub(crate) fn group_mut(&mut self) -> &mut Group {
        &mut self.group
    }

    /// Whether this node leads and serves.
    #[inline]
    pub fn leads(&self) -> bool {
        self.leads
    }

    /// How many mutations were proposed so far.
    pub(crate) fn proposed(&self) -> u64 {
        self.proposed
    }

    /// How many of them are not applied yet.
    pub(crate) fn backlog(&self) -> u64 {
        self.proposed - self.settled
    }

    /// Whether the first `proposed` of them are.
    pub(crate) fn has_settled(&self, proposed: u64) -> bool {
        self.settled >= proposed
    }

    /// Whether the next turn proposes anything.
    pub fn has_open_entry(&self) -> bool {
        !self.writer.is_empty()
    }

    /// Whether nothing is on its way.
    pub(crate) fn is_calm(&self) -> bool {
        self.writer.is_empty() && self.marks.is_empty() && self.flights.is_empty()
    }

    /// The entry that takes the next mutation is to be synced, whatever the partition's table says.
    pub fn sync(&mut self) {
        self.writer.sync();
    }

    /// Takes a mutation for the next entry.
    pub(crate) fn propose(&mut self, mutation: Mutation<'_>, completion: Completion) {
        if let Completion::Reply(waiter) = &completion {
            self.batch = Some(waiter.parked);
        }
        self.proposed += 1;
        match mutation {
            Mutation::Run(op) => self.writer.run(&op),
            Mutation::Expire(table, key) => self.writer.expire(table, key),
            Mutation::Prepare(prepare, claims) => self.writer.prepare(&prepare, claims),
            Mutation::Decide(txn, verdict) => self.writer.decide(txn, verdict),
            Mutation::Applied(txns, from) => self.writer.applied(&txns, from),
            Mutation::Floors(floors, from) => self.writer.floors(&floors, from),
            Mutation::Began(node, life) => self.writer.began(node, life),
        }
        self.completions.push(completion);
    }

    /// What a key will hold once all that is proposed is applied.
    pub(super) fn prospect(&mut self, key: KeyRef<'_>) -> Prospect<'_> {
        let pending = self.pending.get_or_insert_with(|| PendingWrites::new(self.proposed));
        pending.prospect(key, self.settled)
    }

    /// Notes what the mutations that were proposed last leave in a key.
    pub(super) fn foresee(&mut self, key: KeyRef<'_>, held: Option<HeldValue>) {
        if let Some(pending) = &mut self.pending {
            pending.know(key, held, self.proposed);
        }
    }

    /// Where the keys of other mutations are noted, if they are; and how many were proposed.
    #[inline]
    pub(super) fn pending(&mut self) -> Option<(&mut PendingWrites, u64)> {
        Some((self.pending.as_mut()?, self.proposed))
    }

    /// Regular upkeep of that.
    pub(super) fn tend_pending(&mut self) {
        self.pending.take_if(|pending| !pending.tick(self.settled));
    }

    /// Takes an outcome for the head of the next entry.
    pub(super) fn mark(&mut self, mark: OutcomeMark) {
        self.marks.push(mark);
    }

    /// Counts a beat. Tells whether marks have waited long enough for an entry.
    pub(super) fn age_marks(&mut self) -> bool {
        self.marks_beats = self.marks_beats.saturating_add(u8::from(!self.marks.is_empty()));
        self.marks_are_due()
    }

    fn marks_are_due(&self) -> bool {
        self.marks_beats >= MARKS_BEATS_MAX
    }

    /// Gives the marks an entry of their own.
    fn propose_marks(&mut self, stamp: Millis, mono: u64) {
        self.marks_beats = 0;
        if self.marks.is_empty() || !self.leads {
            return;
        }
        let entry = EntryWriter::new().take_behind(&self.marks, stamp);
        if let Some(position) = self.group.propose(entry) {
            let (completions, marks) = (Vec::new(), std::mem::take(&mut self.marks));
            self.flights.push_back(ProposedEntry::new(position, mono, completions, marks));
        }
    }

    /// Begins to hand the office over, and tells whether it has. The heir gets the marks first: it
    /// would lock their keys again and have to ask.
    pub(super) fn transfer(&mut self, heir: ReplicaId) -> bool {
        // No time is needed: commits run as of their prepares, and no client waits.
        self.propose_marks(Millis(0), 0);
        self.group.transfer(heir)
    }

    /// What was proposed last commits a transaction that holds no locks.
    pub(super) fn note_unlocked(&mut self, mono: u64) {
        self.hold_reads_from(mono + STALLED_AFTER_MS);
    }

    /// Makes reads wait for all mutations proposed so far, if these are not applied by `deadline`.
    pub(super) fn hold_reads_from(&mut self, deadline: u64) {
        while self.unlocked.pop_back_if(|(_, later)| *later >= deadline).is_some() {}
        self.unlocked.push_back((self.proposed, deadline));
    }

    /// Whether an operation may read what is applied: under a lease, and not behind what its own
    /// batch has proposed. Nor behind a commit that is stalled: its client may be told that the outcome
    /// is unknown, and a read has to be conclusive then.
    #[inline]
    pub(crate) fn may_read(&mut self, now: Now, waiter: OpWaiter) -> bool {
        self.batch != Some(waiter.parked)
            && self.unlocked.front().is_none_or(|(_, deadline)| now.mono < *deadline)
            && self.has_lease(now)
    }

    /// Whether no other replica can lead now. Asks for a lease if there is none, or not for long.
    #[inline]
    pub(crate) fn has_lease(&mut self, now: Now) -> bool {
        // A read that waits looks again at the next turn.
        matches!(self.certainty(now), Certainty::Lease)
    }

    /// The same, and what there is to wait for where there is no lease.
    #[inline]
    pub(super) fn certainty(&mut self, now: Now) -> Certainty {
        let until = self.group.lease_until(now);
        let asks = until < now.mono + RENEW_BELOW_MS;
        let asked = asks.then(|| self.group.confirm(now)).flatten();
        match self.group.holds_lease(now) || !kept(Rule::ReadsNeedLease) {
            true => Certainty::Lease,
            false => asked.map_or(Certainty::None, Certainty::Asked),
        }
    }

    /// Whether a majority has confirmed this leader since it asked.
    pub fn is_confirmed(&self, asked: Confirmation) -> bool {
        self.confirmed >= Some(asked)
    }

    /// Hands the open entry to the group. What it does not take comes back.
    fn propose_entry(&mut self, stamp: quorate_base::ids::Millis, mono: u64) -> Vec<Completion> {
        if self.writer.is_empty() {
            if self.marks_are_due() {
                self.propose_marks(stamp, mono);
            }
            return Vec::new();
        }
        let mut marks = Vec::new();
        if kept(Rule::OutcomeBeforeNextWrite) {
            marks = std::mem::take(&mut self.marks);
            self.marks_beats = 0;
        }
        let entry = self.writer.take_behind(&marks, stamp);
        let completions = std::mem::take(&mut self.completions);
        self.batch = None;
        match self.leads.then(|| self.group.propose(entry)).flatten() {
            Some(position) => {
                self.flights.push_back(ProposedEntry::new(position, mono, completions, marks));
                Vec::new()
            }
            None => {
                self.marks.append(&mut marks);
                // What was foreseen of them will not come true.
                self.pending = None;
                completions
            }
        }
    }
}

impl<M: Machine> Partition<M> {
    /// Gives a replicated partition its turn.
    ///
    /// # Errors
    /// In words, when a committed entry cannot be read: the node must stop.
    pub fn turn(
        &mut self,
        now: Now,
        effects: &mut Vec<PartitionEffect>,
        turn: &mut Turn,
    ) -> Result<(), String> {
        let stamp = match self.is_led_here() {
            true => {
                self.tell_leap(now);
                self.stamp(now)
            }
            // Nothing is proposed.
            false => self.replica.stamped(),
        };
        let Some(journal) = &mut self.journal else { return Ok(()) };
        let unproposed = journal.propose_entry(stamp, now.mono);
        self.give_back(unproposed, effects, turn);
        let mut output = std::mem::take(&mut turn.output);
        let result = self.drive(now, &mut output, effects, turn);
        turn.output = output;
        if let Some(Journal { unlocked, settled, .. }) = self.journal.as_deref_mut() {
            while unlocked.pop_front_if(|(proposed, _)| proposed <= settled).is_some() {}
        }
        self.send_votes(effects);
        self.run_deferred(now, effects);
        self.serve_referrals(now, effects);
        result
    }

    /// Says that stamps are about to go on much later than they ended: either there was no leader
    /// for so long, or the wall clock of this node is wrong.
    fn tell_leap(&self, now: Now) {
        let leap = self.stamps.leap(now, self.replica.stamped()).unwrap_or(0);
        if leap >= LEAP_TOLD_MS {
            log::warn!(
                target: "clock",
                "partition {}: by this node's clock nobody led for {} s, keys expire accordingly",
                self.id,
                leap / 1_000
            );
        }
    }

    /// Whether there is more to do than the last turn did.
    pub(crate) fn wants_turn(&self) -> bool {
        self.is_awaited()
            || self.replica().tables().has_news()
            || self.journal.as_ref().is_some_and(|journal| {
                !journal.writer.is_empty() || journal.marks_are_due() || journal.group.has_output()
            })
    }

    /// Whether a turn would come to anything after the group was told something.
    pub(crate) fn is_stirred(&self) -> bool {
        self.wants_turn() || !self.deferred.is_empty()
    }

    fn drive(
        &mut self,
        now: Now,
        output: &mut Output,
        effects: &mut Vec<PartitionEffect>,
        turn: &mut Turn,
    ) -> Result<(), String> {
        let Some(journal) = &mut self.journal else { return Ok(()) };
        journal.group.note_time(self.stamps.known());
        journal.group.drive(now, output);
        turn.messages.append(&mut output.messages);
        journal.confirmed = journal.confirmed.max(output.confirmed);
        if let Some(members) = &output.members {
            // The next change tells of a joint configuration's end.
            if !members.is_joint() {
                let voters: Vec<String> = members.voters.iter().map(ToString::to_string).collect();
                let voters = voters.join(", ");
                log::info!(target: "raft", "partition {}: replicas {voters} vote", self.id);
            }
            turn.members.extend(members.voters.iter().chain(&members.learners));
            // The one on offer has the members of before: a replica that is not among them would
            // refuse it, and the others would not learn of that one. A replica that needs one asks
            // for another; for the log's sake none is due, a restart finds the changes in it.
            journal.group.withdraw_snapshot();
        }
        turn.orders.extend(output.snapshots.drain(..).map(ToArchive::Send));
        if !output.wants_snapshot.is_empty() {
            self.ask_for_snapshot(&mut turn.orders);
        }
        for incoming in output.persist.iter().filter_map(|persist| persist.snapshot.as_ref()) {
            self.install(incoming, turn)?;
        }
        self.drop_arrived();
        turn.persists.append(&mut output.persist);
        turn.fetches.append(&mut output.fetches);
        let committed = std::mem::take(&mut output.committed);
        let stamped = self.replica.stamped();
        for entry in &committed {
            self.apply(entry.index, entry.term, &entry.data, effects, turn)?;
        }
        if let (Some(last), Some(journal)) = (committed.last(), &mut self.journal) {
            journal.group.applied(last.index);
            // A leader has said that this life began: what it stamps since is of this time.
            if !journal.leads && self.replica.life_of(self.node) >= Some(self.life) {
                // An election commits an entry without a stamp, and perhaps old entries. Following
                // those would put this partition's time behind that of the others.
                let is_recent = self.replica.stamped() > stamped
                    && last.term == journal.group.term()
                    && !last.data.is_empty();
                if is_recent || self.stamps.known().is_none() {
                    self.stamps.follow(self.replica.stamped(), now.mono);
                }
            }
        }
        output.committed = committed;
        output.clear();
        self.see_leadership(now, effects, turn);
        self.give_up_old(now.mono, turn);
        Ok(())
    }

    fn apply(
        &mut self,
        index: u64,
        term: u64,
        entry: &[u8],
        effects: &mut Vec<PartitionEffect>,
        turn: &mut Turn,
    ) -> Result<(), String> {
        let Some(journal) = &mut self.journal else { return Ok(()) };
        let (mut own, mut marks) = (None, Vec::new());
        while let Some(flight) = journal.flights.front()
            && flight.position.index <= index
        {
            let Some(flight) = journal.flights.pop_front() else { break };
            journal.settled += flight.given_back;
            if flight.position == (Position { term, index }) {
                (own, marks) = (Some(flight.completions), flight.marks);
            } else {
                journal.settled += flight.completions.len() as u64;
                lose(flight.completions, OpOutcome::Deposed, turn);
            }
        }
        self.snapshots.applied(entry.len());
        // Also for the empty entry that begins a term: reads must already see the new writer id.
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
        for OutcomeMark { txn, confirm_to, .. } in marks {
            confirm_to.into_iter().for_each(|to| self.confirm_commit(txn, to, effects));
        }
        let (mut run, mut others) = (0, answers.applied.drain(..));
        let mut settled = 0;
        for completion in own.into_iter().flatten() {
            settled += 1;
            match completion {
                Completion::Reply(waiter) => {
                    let outcome = match answers.replies.part(run) {
                        Part::Answered(reply) => {
                            turn.replies.push(reply);
                            OpOutcome::Replied(turn.replies.len() as u32 - 1)
                        }
                        Part::Left | Part::NotLeader => OpOutcome::Left,
                    };
                    turn.outcomes.push((waiter, outcome));
                    run += 1;
                }
                completion => {
                    let applied = others.next().unwrap_or(Applied::Refused);
                    self.settle(completion, applied, effects);
                }
            }
        }
        drop(others);
        answers.clear();
        turn.answers = answers;
        if let Some(journal) = &mut self.journal {
            journal.settled += settled;
        }
        Ok(())
    }

    /// Takes or leaves office as the group says.
    fn see_leadership(&mut self, now: Now, effects: &mut Vec<PartitionEffect>, turn: &mut Turn) {
        let Some(journal) = &mut self.journal else { return };
        let term = Term(journal.group.term());
        let may_serve = journal.group.is_serving()
            || !kept(Rule::LeadersApplyFirst) && journal.group.role() == Role::Leader;
        let leads = journal.leads;
        let serves = may_serve && (leads || self.learns_the_time(now));
        let Some(journal) = &mut self.journal else { return };
        let deposed = journal.leads && (!serves || term != self.term);
        if deposed {
            journal.leads = false;
            let unproposed = std::mem::take(&mut journal.completions);
            journal.writer = EntryWriter::new();
            journal.marks.clear();
            journal.unlocked.clear();
            turn.office = Some(false);
            self.leave_office(effects);
            self.give_back(unproposed, effects, turn);
        }
        let Some(journal) = &mut self.journal else { return };
        if serves && !journal.leads {
            journal.leads = true;
            // What an earlier office proposed is applied by now, or is in no log that counts:
            // entries of this term will take its places.
            for flight in journal.flights.drain(..) {
                lose(flight.completions, OpOutcome::Deposed, turn);
            }
            (journal.proposed, journal.settled) = (0, 0);
            journal.confirmed = None;
            journal.pending = None;
            turn.office = Some(true);
            turn.leader = Some((self.node, term));
            self.take_office(term, now);
        } else if !serves
            && let Some(leader) = journal.group.leader()
            && leader.node() != self.node
            && term > self.term
        {
            self.term = term;
            turn.leader = Some((leader.node(), term));
        }
    }

    /// Whether stamps can go on, once this node leads: by what it knows, by what it is told, or
    /// because no voter can tell it.
    fn learns_the_time(&mut self, now: Now) -> bool {
        let Some(journal) = &self.journal else { return true };
        let nothing_stamped = self.replica.stamped() == Millis(0);
        if self.stamps.known().is_some() || nothing_stamped || !kept(Rule::OthersTellTheTime) {
            return true;
        }
        match journal.group.time_told() {
            TimeTold::Time(stamp) => {
                self.stamps.follow(stamp.max(self.replica.stamped()), now.mono);
                true
            }
            TimeTold::Nothing => true,
            TimeTold::Waiting => false,
        }
    }

    /// Turns back what was not proposed.
    fn give_back(
        &mut self,
        completions: Vec<Completion>,
        effects: &mut Vec<PartitionEffect>,
        turn: &mut Turn,
    ) {
        if let Some(journal) = &mut self.journal {
            match journal.flights.back_mut() {
                Some(flight) => flight.given_back += completions.len() as u64,
                None => journal.settled += completions.len() as u64,
            }
        }
        for completion in completions {
            match completion {
                Completion::Reply(waiter) => turn.outcomes.push((waiter, OpOutcome::NotLeader)),
                Completion::Vote(txn) => {
                    self.release(txn, effects);
                    self.refuse(txn, effects);
                }
                // Not again here: what is given back would be so until another node leads.
                Completion::Grant(txn) => {
                    let deferred = self.deferred.len();
                    self.deferred.retain(|deferred| deferred.txn() != txn);
                    if self.deferred.len() < deferred {
                        self.release(txn, effects);
                        self.refuse(txn, effects);
                    }
                }
                Completion::Decide(Decide { txn, deciding: true, .. }) => self.refuse(txn, effects),
                // What waits for these asks again.
                Completion::Decide(_)
                | Completion::Tell { .. }
                | Completion::Poll { .. }
                | Completion::Know { .. }
                | Completion::Nothing => {}
            }
        }
    }

    /// Says of entries of a lost office that their outcome is unknown.
    fn give_up_old(&mut self, mono: u64, turn: &mut Turn) {
        let Some(journal) = &mut self.journal else { return };
        if journal.leads {
            return;
        }
        // The group may commit nothing for long, or never anything at the entry's place.
        while let Some(flight) = journal.flights.front()
            && flight.since.saturating_add(UNKNOWN_AFTER_MS) <= mono
            && let Some(flight) = journal.flights.pop_front()
        {
            journal.settled += flight.completions.len() as u64 + flight.given_back;
            lose(flight.completions, OpOutcome::Unknown, turn);
        }
    }
}

pub(super) fn lose(completions: Vec<Completion>, outcome: OpOutcome, turn: &mut Turn) {
    for completion in completions {
        if let Completion::Reply(waiter) = completion {
            turn.outcomes.push((waiter, outcome));
        }
    }
}
