//! One replica's part in the [comparison](quorate_cluster::comparison) of its partition's replicas.
//!
//! Every replica computes a digest for each logged round, and a follower reports it to the leader.
//! The leader collects the reports, and logs the comparison's next state. It has at most one such
//! entry in flight, so each decision is based on the previous one.

use crate::liveness::Liveness;
use crate::local::LocalReplica;
use crate::snapshots::SavedPiece;
use quorate_base::ids::{NodeId, Now, ReplicaId, Term};
use quorate_base::rules::limit;
use quorate_base::slots::SlotRange;
use quorate_batch::machine::StateMachine;
use quorate_cluster::comparison::{
    Comparison, ComparisonEvent, DigestProgress, DigestReport, RepairStage, Round, RoundPurpose,
};
use quorate_consensus::Group;
use quorate_store::tables::DigestStep;
use std::collections::BTreeMap;

/// The interval in ms at which a follower repeats its report.
const REPORT_EVERY_MS: u64 = 1_000;

/// The time in ms without a report after which a round ends without that follower.
const SILENCE_MAX_MS: u64 = 10_000;

/// The pause in ms between two passes, and between two attempts to confirm a repair. It keeps an
/// idle partition quiescent for most of the time.
fn pass_pause_ms() -> u64 {
    limit(60_000, 4_000) as u64
}

/// The delay in ms before a new leader's first round, and before a failed round is repeated.
fn start_delay_ms() -> u64 {
    limit(5_000, 1_000) as u64
}

/// The size in bytes of the slots that a routine round covers. Writes to these slots keep their old
/// values in memory until the round has hashed them.
pub(crate) fn round_bytes() -> usize {
    limit(4 << 20, 16 << 10)
}

/// A replica's progress in the comparison. None of it is replicated or persisted.
#[derive(Debug, Default)]
pub(crate) struct Comparer {
    own: Option<OwnDigest>,
    /// The monotonic time in ms at which a follower sends its next report.
    reports_at: u64,
    lead: Option<ComparisonLead>,
    /// The last term in which this replica was rejected.
    rejected_term: Option<Term>,
    /// The events for the audit log, each with its action and description.
    pub(crate) events: Vec<(&'static str, String)>,
    /// Whether the replica should take a snapshot. A restart would otherwise replay the log, which
    /// may be how the other versions arose.
    pub(crate) wants_snapshot: bool,
}

/// This replica's digest in one round.
#[derive(Debug)]
struct OwnDigest {
    round: Round,
    progress: DigestProgress,
    /// The file, if the round saves the data and no write has failed.
    file: Option<ImageFile>,
}

#[derive(Debug, Default)]
struct ImageFile {
    is_started: bool,
    /// Whether a piece is being written.
    is_busy: bool,
    /// The result, once the last piece has been sent.
    done: Option<DigestProgress>,
}

/// The state that only the leader has.
#[derive(Debug)]
struct ComparisonLead {
    term: u64,
    /// The index of the last proposed state.
    proposed: u64,
    /// The monotonic time in ms before which no routine round begins, and no round is repeated.
    not_before: u64,
    /// The monotonic time in ms at which the round began, or this term.
    since: u64,
    /// The latest report of each follower, with its monotonic time of arrival in ms.
    reports: BTreeMap<ReplicaId, (DigestReport, u64)>,
    /// The lowest number of a round that answers the latest request for a check.
    requested: u64,
    /// An operator's choice that has not been logged yet.
    chosen: Option<NodeId>,
    /// The size in bytes of the routine round in progress.
    bytes: usize,
}

impl Comparer {
    /// Returns whether the replica needs ticks for a round or a repair.
    pub(crate) fn is_busy<M: StateMachine>(local: &LocalReplica<M>) -> bool {
        let state = &local.replica.comparison;
        local.is_compared() && (state.round().is_some() || state.divergence().is_some())
    }

    /// Acts on a state that the replica has just applied in place of `previous`. A new round's
    /// digest must start now, before the next entry. A round that has begun earlier, for example
    /// before a restart, is missed.
    #[cold]
    pub(crate) fn on_logged<M: StateMachine>(
        &mut self,
        local: &mut LocalReplica<M>,
        previous: &Comparison,
        mono: u64,
    ) {
        let state = &local.replica.comparison;
        if let Some(event) = &state.event {
            let (action, text) = event.describe(&state.findings);
            let text = format!("partition {}: {text}", local.id);
            let level = match event {
                ComparisonEvent::Diverged | ComparisonEvent::Undecided => log::Level::Error,
                _ => log::Level::Warn,
            };
            log::log!(target: "comparison", level, "{text}");
            self.events.extend(leading_group(local).map(|_| (action, text)));
        }
        let round = state.round();
        if round == previous.round() {
            return;
        }
        let tables = local.replica.tables_mut();
        tables.verifier.abandon(&mut tables.keyspace);
        self.own = round.map(|round| {
            let has_begun = local.is_compared() && local.replica.begin_digest(round.slots);
            let progress = if has_begun { DigestProgress::Working } else { DigestProgress::Absent };
            let file = (round.purpose == RoundPurpose::Save).then(ImageFile::default);
            self.wants_snapshot |= file.is_some();
            OwnDigest { round, progress, file }
        });
        self.reports_at = mono + REPORT_EVERY_MS;
        self.lead.iter_mut().for_each(|lead| lead.since = mono);
    }

    /// Returns whether the replica may serve as the leader of `term`.
    ///
    /// A rejected replica stays barred for the whole term, even if an operator then chooses its
    /// version. Watches and lock grants rely on a leader serving each term only once.
    #[inline]
    pub(crate) fn allows_serving<M: StateMachine>(
        &mut self,
        local: &LocalReplica<M>,
        term: Term,
    ) -> bool {
        if local.is_rejected() {
            self.rejected_term = Some(term);
        }
        !self.is_barred(term)
    }

    /// Returns whether the replica must pass on the leadership of `term`.
    pub(crate) fn is_barred(&self, term: Term) -> bool {
        self.rejected_term == Some(term)
    }

    /// Returns the purpose of the round whose digest can advance now.
    pub(crate) fn work(&self) -> Option<RoundPurpose> {
        let own = self.own.as_ref().filter(|own| own.progress == DigestProgress::Working)?;
        own.file.as_ref().is_none_or(|file| !file.is_busy).then_some(own.round.purpose)
    }

    /// Advances the digest by about `budget` bytes. Returns the work in bytes, and the next piece
    /// of the file if the round saves the data.
    pub(crate) fn advance<M: StateMachine>(
        &mut self,
        local: &mut LocalReplica<M>,
        budget: usize,
    ) -> (usize, Option<SavedPiece>) {
        let Some(own) = &mut self.own else { return (0, None) };
        let may_be_copy = local.replica.may_be_copy();
        let (tables, mut bytes, mut work) = (local.replica.tables_mut(), Vec::new(), 0);
        let digest = loop {
            if own.file.is_none() {
                bytes.clear();
            }
            match tables.verifier.step(&mut tables.keyspace, &mut bytes) {
                DigestStep::Advanced(more) => work += more,
                DigestStep::Waiting if bytes.is_empty() => return (work, None),
                DigestStep::Waiting => break None,
                DigestStep::Done(digest) => break Some(digest),
                DigestStep::Lost => {
                    (own.progress, self.reports_at) = (DigestProgress::Absent, 0);
                    return (work, None);
                }
            }
            if work >= budget {
                break None;
            }
        };
        let done = |digest| DigestProgress::Done { digest, is_saved: false, may_be_copy };
        let done = digest.map(done);
        let Some(file) = &mut own.file else {
            if let Some(done) = done {
                own.progress = done;
                self.reports_at = 0;
            }
            return (work, None);
        };
        let (is_first, is_last) = (!file.is_started, digest.is_some());
        *file = ImageFile { is_started: true, is_busy: true, done };
        (work, Some(SavedPiece { round: own.round.number, bytes, is_first, is_last }))
    }

    /// Handles the result of writing a piece. After a failure, the digest continues without a file.
    pub(crate) fn on_saved(&mut self, round: u64, is_written: bool) {
        let Some(own) = self.own.as_mut().filter(|own| own.round.number == round) else { return };
        let Some(file) = &mut own.file else { return };
        file.is_busy = false;
        if let Some(DigestProgress::Done { digest, may_be_copy, .. }) = file.done {
            own.progress = DigestProgress::Done { digest, is_saved: is_written, may_be_copy };
            self.reports_at = 0;
        }
        own.file.take_if(|_| !is_written);
    }

    /// Returns this replica's progress in a round. A replica that has found the round in a snapshot
    /// or during a restart has missed its log position.
    fn progress(&self, round: Round) -> DigestProgress {
        let own = self.own.as_ref().filter(|own| own.round == round);
        own.map_or(DigestProgress::Absent, |own| own.progress)
    }

    /// Returns a follower's report with the leader's node, if one is due. A follower that waits for
    /// its disk sends none, so that a hung disk cannot prolong the round.
    pub(crate) fn report<M: StateMachine>(
        &mut self,
        local: &LocalReplica<M>,
        mono: u64,
    ) -> Option<(NodeId, DigestReport)> {
        let (round, group) = (local.replica.comparison.round()?, local.kind.pipeline()?.group());
        let leader = group.leader().filter(|leader| *leader != group.id())?;
        let progress = self.progress(round);
        if mono < self.reports_at || progress == DigestProgress::Working && self.work().is_none() {
            return None;
        }
        self.reports_at = mono + REPORT_EVERY_MS;
        Some((leader.node(), DigestReport { replica: group.id(), round: round.number, progress }))
    }

    /// Records a follower's report, if this replica leads.
    pub(crate) fn on_report(&mut self, group: &Group, report: DigestReport, mono: u64) {
        if let Some(lead) = self.lead.as_mut().filter(|_| group.members().votes(report.replica)) {
            lead.reports.retain(|replica, _| group.members().votes(*replica));
            lead.reports.insert(report.replica, (report, mono));
        }
    }

    /// Requests a prompt round over all slots. Returns the lowest number that the round can have,
    /// or `None` if this replica does not lead.
    pub(crate) fn request_check<M: StateMachine>(
        &mut self,
        local: &LocalReplica<M>,
        mono: u64,
    ) -> Option<u64> {
        let (group, lead) = ComparisonLead::current(&mut self.lead, local, mono)?;
        // A round in an unapplied entry may precede writes that have been acknowledged since.
        let unapplied = u64::from(lead.proposed > group.applied_index());
        lead.requested = local.replica.comparison.rounds().saturating_add(1 + unapplied);
        Some(lead.requested)
    }

    /// Accepts an operator's choice of the version to keep. Returns false unless this replica
    /// leads, the replicas differ, and the node votes.
    pub(crate) fn choose<M: StateMachine>(
        &mut self,
        local: &LocalReplica<M>,
        node: NodeId,
        mono: u64,
    ) -> bool {
        let Some((group, lead)) = ComparisonLead::current(&mut self.lead, local, mono) else {
            return false;
        };
        let is_valid = local.replica.comparison.divergence().is_some()
            && group.members().voters.iter().any(|voter| voter.node() == node);
        lead.chosen = is_valid.then_some(node).or(lead.chosen);
        is_valid
    }

    /// Returns the size in bytes of the routine round that this replica has begun as leader.
    pub(crate) fn routine_bytes(&self) -> usize {
        self.lead.as_ref().map_or(0, |lead| lead.bytes)
    }

    /// Proposes the comparison's next state, if this replica leads and a change is due. A routine
    /// round begins only if there is `room` for one. Returns whether there is a proposal.
    pub(crate) fn lead<M: StateMachine>(
        &mut self,
        local: &mut LocalReplica<M>,
        liveness: &Liveness,
        has_room: bool,
        now: Now,
    ) -> bool {
        let own = local.replica.comparison.round().map(|round| self.progress(round));
        let Some((group, lead)) = ComparisonLead::current(&mut self.lead, local, now.mono) else {
            return false;
        };
        if lead.proposed > group.applied_index() || group.members().is_joint() {
            return false;
        }
        let view = LeaderView { local, group, liveness, now };
        let mut next = Comparison::clone(&local.replica.comparison);
        next.event = None;
        let unchanged = next.clone();
        lead.decide(&view, own, has_room, &mut next);
        let pipeline = local.kind.pipeline_mut().filter(|_| next != unchanged);
        let Some(position) = pipeline.and_then(|one| one.propose_comparison(&next)) else {
            return false;
        };
        lead.proposed = position.index;
        if next.divergence().is_none_or(|divergence| divergence.chosen == lead.chosen) {
            lead.chosen = None;
        }
        true
    }
}

/// Returns the replica's group, if the replica leads it and has applied all earlier terms.
fn leading_group<M: StateMachine>(local: &LocalReplica<M>) -> Option<&Group> {
    let group = local.kind.pipeline()?.group();
    (group.is_serving() && local.is_compared()).then_some(group)
}

/// The facts on which a leader decides.
struct LeaderView<'a, M> {
    local: &'a LocalReplica<M>,
    group: &'a Group,
    liveness: &'a Liveness,
    now: Now,
}

impl<M> LeaderView<'_, M> {
    fn voters(&self) -> &[ReplicaId] {
        &self.group.members().voters
    }

    fn is_reachable(&self, voter: ReplicaId) -> bool {
        voter == self.group.id()
            || self.liveness.is_available(voter.node())
                && self.liveness.announcements.is_current(self.local.id, voter)
    }

    fn is_healthy(&self, voter: ReplicaId) -> bool {
        voter == self.group.id() || self.is_reachable(voter) && self.group.is_following(voter)
    }
}

impl ComparisonLead {
    /// Returns the state for the current term, and discards that of an earlier one.
    fn current<'a, 'b, M: StateMachine>(
        lead: &'a mut Option<ComparisonLead>,
        local: &'b LocalReplica<M>,
        mono: u64,
    ) -> Option<(&'b Group, &'a mut ComparisonLead)> {
        let group = leading_group(local);
        lead.take_if(|lead| group.is_none_or(|group| group.term() != lead.term));
        let group = group?;
        let new = || ComparisonLead {
            term: group.term(),
            proposed: 0,
            not_before: mono + start_delay_ms(),
            since: mono,
            reports: BTreeMap::new(),
            requested: 0,
            chosen: None,
            bytes: 0,
        };
        Some((group, lead.get_or_insert_with(new)))
    }

    /// Makes the change to `state` that is due, if any. `own` is the leader's progress in the round.
    fn decide<M: StateMachine>(
        &mut self,
        view: &LeaderView<'_, M>,
        own: Option<DigestProgress>,
        has_room: bool,
        state: &mut Comparison,
    ) {
        let (node, mono) = (view.local.node, view.now.mono);
        let (stage, is_due) = (state.divergence().map(|one| one.stage), mono >= self.not_before);
        let answered = state.findings.requested.as_ref().map_or(0, |result| result.round);
        let is_requested = stage.is_none() && answered < self.requested;
        if state.term() != self.term {
            // An election is a bad moment for optional work.
            if !is_due && !is_requested && stage.is_none() && own.is_none() {
                return;
            }
            let voters = Vec::from_iter(view.voters().iter().map(|voter| voter.node()));
            state.begin_term(self.term, node, &voters);
            if state.event.is_some() {
                return;
            }
        }
        if let Some(chosen) = self.chosen.filter(|_| stage.is_some()) {
            return state.choose(chosen);
        }
        let round = state.round();
        if is_requested && round.is_none_or(|round| round.purpose == RoundPurpose::Routine) {
            self.bytes = 0;
            return state.begin_round(SlotRange::ALL, RoundPurpose::Check);
        }
        if let Some((round, own)) = round.zip(own) {
            return self.continue_round(view, round, own, state);
        }
        self.bytes = 0;
        let healthy = view.voters().iter().filter(|voter| view.is_healthy(**voter)).count();
        match stage {
            None if is_due && has_room && healthy > 1 => {
                let keyspace = &view.local.replica.tables().keyspace;
                let (slots, bytes) = keyspace.slots_holding(state.next_slot(), round_bytes());
                self.bytes = bytes;
                state.begin_round(slots, RoundPurpose::Routine);
            }
            Some(RepairStage::Saving) if is_due => {
                state.begin_round(SlotRange::ALL, RoundPurpose::Save)
            }
            Some(RepairStage::Rebuilding) if view.group.has_stable_members() => {
                state.continue_rebuilding(view.voters(), |voter| view.is_healthy(voter));
                self.not_before = mono;
            }
            Some(RepairStage::Confirming) if is_due && healthy == view.voters().len() => {
                state.begin_round(SlotRange::ALL, RoundPurpose::Check)
            }
            _ => {}
        }
    }

    /// Ends the round once every voter has finished, is absent, or has been silent for too long.
    fn continue_round<M: StateMachine>(
        &mut self,
        view: &LeaderView<'_, M>,
        round: Round,
        own: DigestProgress,
        state: &mut Comparison,
    ) {
        let mono = view.now.mono;
        if own == DigestProgress::Absent {
            // The version that clients see must be part of every comparison.
            if mono >= self.since + REPORT_EVERY_MS {
                self.not_before = mono + start_delay_ms();
                state.abandon_round();
            }
            return;
        }
        let progress = |voter: &ReplicaId| {
            let report = self.reports.get(voter).filter(|(one, _)| one.round == round.number);
            let (progress, at) = match report {
                _ if *voter == view.group.id() => return own,
                Some((report, at)) => (report.progress, *at),
                None => (DigestProgress::Working, self.since),
            };
            let is_gone = !view.is_reachable(*voter) || mono >= at + SILENCE_MAX_MS;
            match progress {
                DigestProgress::Working if is_gone => DigestProgress::Absent,
                progress => progress,
            }
        };
        let reports = BTreeMap::from_iter(view.voters().iter().map(|id| (id.node(), progress(id))));
        if reports.values().any(|progress| *progress == DigestProgress::Working) {
            return;
        }
        state.conclude(view.local.node, &reports, view.now.wall);
        let ends_pass =
            round.purpose != RoundPurpose::Save && round.slots.last == SlotRange::ALL.last;
        if ends_pass && state.round().is_none() {
            self.not_before = mono + pass_pause_ms();
        }
    }
}
