//! The continuous comparison of a partition's replicas, and the decisions that follow a difference.
//!
//! The leader compares the replicas in *rounds*. It logs a range of slots, every replica computes a
//! digest of that range at that log position, and the leader logs the result. The rounds of a
//! *pass* cover all slots. Only the leader decides: each entry has the whole [`Comparison`], which
//! the other replicas store. The next leader can therefore continue, and a restart ends no alarm.
//!
//! Replicas with equal digests have the same *version*. If a round finds several versions, the
//! partition has *diverged*:
//!
//! ```text
//!                      one follower is outvoted,
//!                      or an operator has chosen
//!  digests ──▶ Saving ──────────────────────────▶ Rebuilding ──▶ Confirming ──▶ all match
//!  differ       │  ▲ ▲                                              │
//!     otherwise │  │ └──────────────── digests differ ──────────────┘
//!               ▼  │ an operator chooses a version
//!            Undecided
//! ```
//!
//! # Why a majority is not enough
//!
//! Clients have seen the state of the leader. If both followers differ from it, they have probably
//! replayed a write wrongly, and the minority is right. After a failover, that correct replica is
//! even a lone follower. A replica is therefore *outvoted* only if all other voters agree, and it
//! has not led since its slots last matched.
//!
//! Two replicas also agree if one has copied the other's fault in a snapshot. At least two of the
//! agreeing voters must therefore have loaded no snapshot since the last match.

use quorate_base::ids::{Millis, NodeId, ReplicaId};
use quorate_base::rules::{Rule, enabled};
use quorate_base::slots::{SLOTS, SlotRange};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The number of saved rounds per partition that a node keeps.
pub const SAVED_ROUNDS_MAX: usize = 3;

/// The replicated state of one partition's comparison.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    /// The term of the leader that logged this state.
    term: u64,
    /// The number of rounds that have begun.
    rounds: u64,
    /// The round in progress.
    round: Option<Round>,
    /// The first slot of the next round.
    next_slot: u16,
    /// Whether a voter has missed a round of the current pass.
    is_pass_partial: bool,
    /// The first round of the current pass.
    pass_from: u64,
    /// The first round of the latest pass in which all voters matched.
    matched_from: u64,
    /// The nodes that cannot be outvoted, each with the number of slots that must match first.
    protected: BTreeMap<NodeId, u16>,
    /// Whether a split or merge has supplied the keys, so that any replica may have led them.
    is_inherited: bool,
    /// The results.
    pub findings: ComparisonFindings,
    /// The change that this state brings, if operators must learn of it.
    pub event: Option<ComparisonEvent>,
}

/// The results of a partition's comparison. The field names are the keys of the status's JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ComparisonFindings {
    /// The end of the latest pass in which all voters matched, in ms since the Unix epoch.
    pub matched_at: Option<Millis>,
    /// The start of the latest divergence, even if it has ended, in ms since the Unix epoch.
    pub diverged_at: Option<Millis>,
    /// The latest round that an operator has requested.
    pub requested: Option<RoundResult>,
    /// The current divergence.
    pub divergence: Option<Divergence>,
    /// The latest rounds in which replicas have saved their data, oldest first.
    pub saved: Vec<RoundResult>,
}

/// A comparison of some slots at one log position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Round {
    /// The round's number, starting at 1.
    pub number: u64,
    /// The compared slots.
    pub slots: SlotRange,
    /// The reason for the round.
    pub purpose: RoundPurpose,
    /// The term in which the round began.
    term: u64,
}

/// The reason for a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RoundPurpose {
    /// The continuous comparison. Only such a round is paced, and may cover a part of the slots.
    Routine,
    /// An operator's request, or the confirmation of a repair.
    Check,
    /// A divergence. Each replica also writes its data to a file.
    Save,
}

/// The outcome of a round.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoundResult {
    /// The round's number.
    pub round: u64,
    /// The nodes that have reported a digest, grouped by version.
    pub versions: Vec<Vec<NodeId>>,
    /// The voters that have reported no digest, or have failed to save their data.
    pub missing: Vec<NodeId>,
}

/// A difference between the replicas that has not been repaired yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Divergence {
    /// The progress of the repair.
    pub stage: RepairStage,
    /// The nodes, grouped by version.
    pub versions: Vec<Vec<NodeId>>,
    /// The nodes that may have led since the replicas last matched. Clients may have seen their
    /// versions.
    pub leaders: Vec<NodeId>,
    /// The nodes whose version will be discarded. They vote, but serve nothing.
    pub rejected: Vec<NodeId>,
    /// The node whose version an operator has chosen, until all voters have saved theirs.
    pub chosen: Option<NodeId>,
    /// The replica that must delete itself now, so that the leader rebuilds it.
    pub discarded: Option<ReplicaId>,
}

/// The progress of a divergence's repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RepairStage {
    /// The replicas are saving their data, and comparing all of it.
    Saving,
    /// An operator must choose a version.
    Undecided,
    /// The rejected replicas are being rebuilt, one at a time.
    Rebuilding,
    /// The alarm ends once all voters have matched in a round.
    Confirming,
}

/// A change that goes to the nodes' logs and to the audit log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ComparisonEvent {
    /// A round has found several versions.
    Diverged,
    /// The versions are saved, and an operator must choose one.
    Undecided,
    /// This node has become leader during a divergence.
    FailedOver(NodeId),
    /// This node's replica is being rebuilt.
    Rebuilding(NodeId),
    /// The divergence has ended.
    Matched,
}

/// A replica's progress in a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DigestProgress {
    /// The replica is computing its digest.
    Working,
    /// The replica has its digest.
    Done {
        /// The digest.
        digest: u64,
        /// Whether the replica has written the compared data to a file.
        is_saved: bool,
        /// Whether the replica has loaded a snapshot since the last match.
        may_be_copy: bool,
    },
    /// The replica cannot take part, for example because it has restarted since the round began.
    Absent,
}

/// A follower's message to its leader. The follower repeats it until the round ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DigestReport {
    /// The sender.
    pub replica: ReplicaId,
    /// The round's number.
    pub round: u64,
    /// The sender's progress.
    pub progress: DigestProgress,
}

impl Comparison {
    /// Returns the state of a partition that begins with the keys of a split or merge.
    pub fn inherited() -> Comparison {
        Comparison { is_inherited: true, ..Comparison::default() }
    }

    /// Returns the term of the last leader that has called [`Comparison::begin_term`].
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Returns the round in progress.
    pub fn round(&self) -> Option<Round> {
        self.round
    }

    /// Returns the number of rounds that have begun.
    pub fn rounds(&self) -> u64 {
        self.rounds
    }

    /// Returns whether all voters have matched in a pass that began after this round.
    pub fn has_matched_after(&self, round: u64) -> bool {
        self.matched_from > round
    }

    /// Returns the first slot of the next routine round. It is 0 between two passes.
    pub fn next_slot(&self) -> u16 {
        self.next_slot
    }

    /// Returns the current divergence.
    #[inline]
    pub fn divergence(&self) -> Option<&Divergence> {
        self.findings.divergence.as_ref()
    }

    /// Returns whether a node's replica must serve nothing, because its version is wrong, or is
    /// unknown while an operator's choice is in force.
    #[inline]
    pub fn rejects(&self, node: NodeId) -> bool {
        self.divergence().is_some_and(|divergence| divergence.rejects(node))
    }

    /// Returns whether two nodes have the same version, as far as is known.
    pub fn agree(&self, one: NodeId, other: NodeId) -> bool {
        let has_both = |version: &Vec<NodeId>| version.contains(&one) && version.contains(&other);
        self.divergence().is_none_or(|divergence| divergence.versions.iter().any(has_both))
    }

    /// Records a new leader.
    ///
    /// A leader does not log its term at once, so a term may have passed without a record. Any
    /// voter may then have led, and none can be outvoted until the next match.
    pub fn begin_term(&mut self, term: u64, leader: NodeId, voters: &[NodeId]) {
        if std::mem::take(&mut self.is_inherited) || term > self.term.saturating_add(1) {
            voters.iter().for_each(|node| self.protect(*node));
        }
        self.term = term;
        if !self.rejects(leader) {
            self.protect(leader);
            if let Some(divergence) = &mut self.findings.divergence {
                divergence.leaders = self.protected.keys().copied().collect();
                self.event = Some(ComparisonEvent::FailedOver(leader));
            }
        }
    }

    /// Begins a round, and abandons the one in progress.
    pub fn begin_round(&mut self, slots: SlotRange, purpose: RoundPurpose) {
        self.rounds = self.rounds.saturating_add(1);
        self.round = Some(Round { number: self.rounds, slots, purpose, term: self.term });
    }

    /// Abandons the round in progress.
    pub fn abandon_round(&mut self) {
        self.round = None;
    }

    /// Ends the round in progress. `reports` has the final progress of every voter, and `now` is
    /// the wall-clock time, which is only displayed.
    pub fn conclude(
        &mut self,
        leader: NodeId,
        reports: &BTreeMap<NodeId, DigestProgress>,
        now: Millis,
    ) {
        let Some(round) = self.round.take() else { return };
        let result = RoundResult::of(round.number, reports);
        if round.purpose == RoundPurpose::Check {
            self.findings.requested = Some(result.clone());
        }
        if round.purpose == RoundPurpose::Save {
            let is_saved = |one: &_| matches!(one, DigestProgress::Done { is_saved: true, .. });
            let unsaved = reports.iter().filter(|(_, one)| !is_saved(one)).map(|(node, _)| *node);
            let saved = &mut self.findings.saved;
            saved.drain(..(saved.len() + 1).saturating_sub(SAVED_ROUNDS_MAX));
            saved.push(RoundResult { missing: unsaved.collect(), ..result.clone() });
        }
        let outvoted = self.outvoted(&result, reports);
        let chosen = self.divergence().and_then(|divergence| divergence.chosen);
        match round.purpose {
            RoundPurpose::Save if chosen.is_some_and(|node| result.missing.contains(&node)) => {
                self.leave_undecided(None)
            }
            _ if result.versions.len() <= 1 => self.on_match(round, leader, &result, now),
            RoundPurpose::Save => self.on_saved(result, outvoted),
            RoundPurpose::Routine | RoundPurpose::Check => {
                self.on_difference(result, outvoted, now)
            }
        }
    }

    /// Records an operator's decision to keep the version of `node`. The replicas save their data
    /// again, because they may have changed since the divergence was found. Does nothing without a
    /// divergence.
    pub fn choose(&mut self, node: NodeId) {
        let Some(divergence) = &mut self.findings.divergence else { return };
        divergence.rejected = other_versions(&divergence.versions, node).unwrap_or_default();
        (divergence.chosen, divergence.discarded) = (Some(node), None);
        divergence.stage = RepairStage::Saving;
        self.begin_round(SlotRange::ALL, RoundPurpose::Save);
    }

    /// Takes the next step of the stage `Rebuilding`, if one is due. `voters` must be a stable
    /// configuration.
    ///
    /// A new replica does not vote until it has caught up. A replica is therefore discarded only
    /// while the other healthy voters are a quorum.
    pub fn continue_rebuilding(
        &mut self,
        voters: &[ReplicaId],
        is_healthy: impl Fn(ReplicaId) -> bool,
    ) {
        let Some(divergence) = &mut self.findings.divergence else { return };
        if let Some(replaced) = divergence.discarded.take_if(|old| !voters.contains(old)) {
            divergence.rejected.retain(|node| *node != replaced.node());
            // If the rebuild does not help, another one would not either.
            self.protected.insert(replaced.node(), SLOTS);
        }
        divergence.rejected.retain(|node| voters.iter().any(|voter| voter.node() == *node));
        if divergence.rejected.is_empty() {
            divergence.stage = RepairStage::Confirming;
            return;
        }
        let healthy = Vec::from_iter(voters.iter().filter(|voter| is_healthy(**voter)));
        let next = healthy.iter().find(|voter| divergence.rejected.contains(&voter.node()));
        if let Some(next) = next.filter(|_| divergence.discarded.is_none())
            && healthy.len() - 1 > voters.len() / 2
        {
            divergence.discarded = Some(**next);
            self.event = Some(ComparisonEvent::Rebuilding(next.node()));
        }
    }

    fn protect(&mut self, node: NodeId) {
        self.protected.insert(node, SLOTS);
    }

    fn on_match(&mut self, round: Round, leader: NodeId, result: &RoundResult, now: Millis) {
        let is_complete = result.missing.is_empty();
        if let Some(divergence) = &mut self.findings.divergence {
            if !is_complete {
                // The missing voter may be the one that differs. A choice applies when it returns.
                divergence.stage = RepairStage::Confirming;
                return;
            }
            (self.findings.divergence, self.event) = (None, Some(ComparisonEvent::Matched));
        }
        // An earlier leader may have executed writes after the position of its own round.
        let counts = is_complete && round.term == self.term;
        self.protected.retain(|node, left| {
            let has_matched = counts && *node != leader;
            *left = if has_matched { left.saturating_sub(round.slots.count()) } else { SLOTS };
            *left > 0
        });
        self.is_pass_partial = !is_complete || self.is_pass_partial && round.slots.first > 0;
        self.pass_from = if round.slots.first == 0 { round.number } else { self.pass_from };
        self.next_slot = round.slots.last.saturating_add(1) % SLOTS;
        if self.next_slot == 0 && !self.is_pass_partial {
            (self.findings.matched_at, self.matched_from) = (Some(now), self.pass_from);
        }
    }

    /// Raises the alarm. The round may have covered only some slots, so nothing is decided yet.
    fn on_difference(&mut self, result: RoundResult, outvoted: Option<NodeId>, now: Millis) {
        // An earlier choice covers only the voters that missed it. Otherwise a replica that keeps
        // diverging would be rebuilt without end.
        let missing = self.findings.saved.last().map_or(&[][..], |round| &round.missing);
        let chosen = self.divergence().and_then(|divergence| divergence.chosen).filter(|chosen| {
            let losers = other_versions(&result.versions, *chosen).unwrap_or_default();
            losers.iter().all(|node| missing.contains(node))
        });
        self.findings.divergence = Some(Divergence {
            stage: RepairStage::Saving,
            rejected: rejected(&result.versions, chosen, outvoted),
            versions: result.versions,
            leaders: self.protected.keys().copied().collect(),
            chosen,
            discarded: None,
        });
        if chosen.is_none() {
            (self.findings.diverged_at, self.event) = (Some(now), Some(ComparisonEvent::Diverged));
        }
        self.begin_round(SlotRange::ALL, RoundPurpose::Save);
    }

    /// Decides which versions to discard, after the replicas have saved and compared all slots.
    fn on_saved(&mut self, result: RoundResult, outvoted: Option<NodeId>) {
        let ComparisonFindings { divergence: Some(divergence), saved, .. } = &mut self.findings
        else {
            return;
        };
        divergence.rejected = rejected(&result.versions, divergence.chosen, outvoted);
        let earlier = std::mem::replace(&mut divergence.versions, result.versions);
        // A missing voter that had the chosen version may still serve it.
        let is_chosen =
            |version: &[NodeId]| divergence.chosen.is_some_and(|n| version.contains(&n));
        if let Some(before) = earlier.iter().find(|version| is_chosen(version))
            && let Some(version) = divergence.versions.iter_mut().find(|version| is_chosen(version))
        {
            version.extend(before.iter().filter(|node| result.missing.contains(node)));
        }
        let is_saved = |node| saved.last().is_some_and(|round| !round.missing.contains(node));
        if !divergence.rejected.is_empty() && divergence.rejected.iter().all(is_saved) {
            divergence.stage = RepairStage::Rebuilding;
            // The choice also applies to a missing voter, when that returns.
            divergence.chosen.take_if(|_| result.missing.is_empty());
            return;
        }
        self.leave_undecided(outvoted);
    }

    /// Asks for an operator's decision. A failed choice must not leave a majority that serves
    /// nothing, so only an outvoted replica stays rejected.
    fn leave_undecided(&mut self, outvoted: Option<NodeId>) {
        let Some(divergence) = &mut self.findings.divergence else { return };
        divergence.rejected.retain(|node| Some(*node) == outvoted);
        (divergence.stage, divergence.chosen) = (RepairStage::Undecided, None);
        self.event = Some(ComparisonEvent::Undecided);
    }

    /// Returns the node that differs from all other voters, if it has not led since the last match,
    /// and at least two of the others have reached their common version independently.
    fn outvoted(
        &self,
        result: &RoundResult,
        reports: &BTreeMap<NodeId, DigestProgress>,
    ) -> Option<NodeId> {
        let [one, other] = &result.versions[..] else { return None };
        let (([lone], majority) | (majority, [lone])) = (&one[..], &other[..]) else { return None };
        let has_led = self.protected.contains_key(lone) && enabled(Rule::LeadersAreNotOutvoted);
        let is_copy = |node| {
            matches!(reports[node], DigestProgress::Done { may_be_copy: true, .. })
                && enabled(Rule::CopiesOutvoteNobody)
        };
        let witnesses = majority.iter().filter(|node| !is_copy(*node)).count();
        (result.missing.is_empty() && !has_led && witnesses >= 2).then_some(*lone)
    }
}

/// Returns the nodes whose versions must be discarded. An operator's choice overrides the vote.
fn rejected(
    versions: &[Vec<NodeId>],
    chosen: Option<NodeId>,
    outvoted: Option<NodeId>,
) -> Vec<NodeId> {
    match chosen {
        Some(chosen) => other_versions(versions, chosen).unwrap_or_default(),
        None => Vec::from_iter(outvoted),
    }
}

/// Returns the nodes whose version differs from that of `node`, or `None` if its version is
/// unknown.
fn other_versions(versions: &[Vec<NodeId>], node: NodeId) -> Option<Vec<NodeId>> {
    let own = versions.iter().position(|version| version.contains(&node))?;
    let others = versions.iter().enumerate().filter(|(at, _)| *at != own);
    Some(others.flat_map(|(_, version)| version).copied().collect())
}

impl Divergence {
    fn rejects(&self, node: NodeId) -> bool {
        let is_known = self.versions.iter().any(|version| version.contains(&node));
        self.rejected.contains(&node) || !is_known && self.chosen.is_some_and(|one| one != node)
    }
}

impl RoundResult {
    fn of(round: u64, reports: &BTreeMap<NodeId, DigestProgress>) -> RoundResult {
        let (mut versions, mut missing) = (BTreeMap::<u64, Vec<NodeId>>::new(), Vec::new());
        for (node, progress) in reports {
            match progress {
                DigestProgress::Done { digest, .. } => {
                    versions.entry(*digest).or_default().push(*node)
                }
                DigestProgress::Working | DigestProgress::Absent => missing.push(*node),
            }
        }
        let mut versions = Vec::from_iter(versions.into_values());
        versions.sort_unstable();
        RoundResult { round, versions, missing }
    }
}

/// Formats nodes as in `node 2` or `nodes 1, 3`.
pub fn name_nodes(nodes: &[NodeId]) -> String {
    let plural = if nodes.len() == 1 { "" } else { "s" };
    format!("node{plural} {}", Vec::from_iter(nodes.iter().map(NodeId::to_string)).join(", "))
}

/// Formats versions as in `nodes 1, 3 against node 2`.
pub fn name_versions(versions: &[Vec<NodeId>]) -> String {
    Vec::from_iter(versions.iter().map(|version| name_nodes(version))).join(" against ")
}

impl ComparisonEvent {
    /// Returns the action's name in the audit log, and a description. `findings` must belong to the
    /// same [`Comparison`].
    pub fn describe(&self, findings: &ComparisonFindings) -> (&'static str, String) {
        let versions = findings.divergence.as_ref().map(|one| name_versions(&one.versions));
        let versions = versions.unwrap_or_default();
        match self {
            Self::Diverged => ("divergence|found", format!("replicas differ: {versions}")),
            Self::Undecided => (
                "divergence|undecided",
                format!("{versions}: choose a version with `quorate admin divergence`"),
            ),
            Self::FailedOver(node) => (
                "divergence|failover",
                format!("node {node} has become leader while replicas differ: {versions}"),
            ),
            Self::Rebuilding(node) => {
                ("divergence|rebuild", format!("rebuilding the replica on node {node}"))
            }
            Self::Matched => ("divergence|end", "all replicas match again".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests;
