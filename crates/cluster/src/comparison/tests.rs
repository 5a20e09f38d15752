//! The decisions of a comparison, one rule at a time.

use super::*;

const HALVES: [SlotRange; 2] =
    [SlotRange { first: 0, last: 99 }, SlotRange { first: 100, last: SLOTS - 1 }];

fn nodes(ids: &[u16]) -> Vec<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

/// A group whose leader makes the decisions.
struct Group {
    state: Comparison,
    leader: NodeId,
}

impl Group {
    fn led_by(leader: u16) -> Group {
        let mut group = Group { state: Comparison::default(), leader: NodeId(leader) };
        group.elect(leader, 1);
        group
    }

    fn elect(&mut self, leader: u16, term: u64) {
        self.leader = NodeId(leader);
        self.state.begin_term(term, self.leader, &nodes(&[1, 2, 3]));
    }

    /// Ends the round with one letter per node. Equal letters are equal digests, a capital has
    /// failed to save, `@` is a copy of `a`, and `-` is absent.
    fn conclude(&mut self, digests: &str) {
        let progress = |letter: u8| match letter {
            b'-' => DigestProgress::Absent,
            b'@' => DigestProgress::Done { digest: b'a'.into(), is_saved: true, may_be_copy: true },
            _ => DigestProgress::Done {
                may_be_copy: false,
                digest: letter.to_ascii_lowercase().into(),
                is_saved: letter.is_ascii_lowercase(),
            },
        };
        assert!(self.state.round().is_some());
        let reports = (1..).map(NodeId).zip(digests.bytes().map(progress)).collect();
        self.state.conclude(self.leader, &reports, Millis(7));
    }

    fn compare(&mut self, slots: SlotRange, digests: &str) {
        self.state.begin_round(slots, RoundPurpose::Routine);
        self.conclude(digests);
    }

    /// Finds a difference, saves the versions, and returns the decision.
    fn diverge(&mut self, digests: &str) -> (RepairStage, Vec<NodeId>) {
        self.compare(HALVES[0], digests);
        self.conclude(digests);
        self.decision()
    }

    fn decision(&self) -> (RepairStage, Vec<NodeId>) {
        self.state.divergence().map(|one| (one.stage, one.rejected.clone())).unwrap()
    }

    /// Continues with voters of these generations, and returns the node that must discard its data.
    fn rebuild(&mut self, generations: [u32; 3], unhealthy: u16) -> Option<u16> {
        let voters = (1..).zip(generations).map(|(id, number)| ReplicaId::new(NodeId(id), number));
        self.state.continue_rebuilding(&Vec::from_iter(voters), |id| id.node().0 != unhealthy);
        Some(self.state.divergence()?.discarded?.node().0)
    }
}

const UNDECIDED: (RepairStage, Vec<NodeId>) = (RepairStage::Undecided, Vec::new());

#[test]
fn only_a_lone_follower_against_all_other_voters_is_rebuilt() {
    assert_eq!(Group::led_by(1).diverge("aab"), (RepairStage::Rebuilding, nodes(&[3])));
    assert_eq!(Group::led_by(1).diverge("abaaa"), (RepairStage::Rebuilding, nodes(&[2])));
    for digests in ["baa", "abc", "ab-", "aab-a", "aabba"] {
        assert_eq!(Group::led_by(1).diverge(digests), UNDECIDED, "{digests}");
    }
}

#[test]
fn follower_is_not_outvoted_if_the_others_differ_in_other_slots() {
    let mut group = Group::led_by(1);
    group.compare(HALVES[0], "aab");
    assert!(group.state.rejects(NodeId(3)));
    group.conclude("abc");
    assert_eq!(group.decision(), UNDECIDED);
}

#[test]
fn replica_that_cannot_save_its_data_is_rejected_but_kept() {
    assert_eq!(Group::led_by(1).diverge("aaB"), (RepairStage::Undecided, nodes(&[3])));
}

#[test]
fn former_leader_is_protected_until_all_slots_have_matched() {
    let after = |rounds: &[(usize, &str)]| {
        let mut group = Group::led_by(1);
        group.elect(2, 2);
        rounds.iter().for_each(|(half, digests)| group.compare(HALVES[*half], digests));
        group.diverge("baa").0
    };
    assert_eq!(after(&[]), RepairStage::Undecided);
    assert_eq!(after(&[(1, "aaa")]), RepairStage::Undecided);
    assert_eq!(after(&[(1, "aaa"), (0, "-aa"), (1, "aaa")]), RepairStage::Undecided);
    assert_eq!(after(&[(1, "aaa"), (0, "aaa")]), RepairStage::Rebuilding);
}

#[test]
fn round_of_a_former_leader_does_not_cover_its_later_writes() {
    let mut group = Group::led_by(1);
    group.state.begin_round(SlotRange::ALL, RoundPurpose::Routine);
    group.elect(2, 2);
    group.conclude("aaa");
    assert_eq!(group.diverge("baa"), UNDECIDED);
}

#[test]
fn any_voter_may_have_led_an_unrecorded_term_or_a_parent() {
    let mut group = Group::led_by(1);
    group.elect(1, 3);
    assert_eq!(group.diverge("aab"), UNDECIDED);
    let mut child = Group { state: Comparison::inherited(), leader: NodeId(1) };
    child.elect(1, 1);
    assert_eq!(child.diverge("aab"), UNDECIDED);
}

#[test]
fn pass_counts_only_if_no_voter_has_missed_a_round() {
    let mut group = Group::led_by(1);
    group.compare(HALVES[0], "aa-");
    group.compare(HALVES[1], "aaa");
    assert_eq!(group.state.findings.matched_at, None);
    HALVES.into_iter().for_each(|slots| group.compare(slots, "aaa"));
    assert_eq!(group.state.findings.matched_at, Some(Millis(7)));
}

#[test]
fn chosen_version_replaces_the_others_one_at_a_time() {
    let mut group = Group::led_by(1);
    group.diverge("abb");
    group.state.choose(NodeId(1));
    group.conclude("abb");
    assert_eq!(group.rebuild([1, 1, 1], 3), None, "nodes 1 and 3 are no healthy quorum");
    assert_eq!(group.rebuild([1, 1, 1], 0), Some(2));
    assert_eq!(group.rebuild([1, 1, 1], 0), Some(2));
    assert_eq!(group.rebuild([1, 2, 1], 0), Some(3));
    assert_eq!(group.rebuild([1, 2, 2], 0), None);
    group.compare(SlotRange::ALL, "aa-");
    assert_eq!(group.decision().0, RepairStage::Confirming);
    group.compare(SlotRange::ALL, "aaa");
    assert_eq!(group.state.divergence(), None);
}

#[test]
fn nothing_is_discarded_if_the_chosen_replica_is_absent() {
    let mut group = Group::led_by(1);
    group.diverge("abc");
    group.state.choose(NodeId(3));
    group.conclude("ab-");
    assert_eq!(group.decision(), UNDECIDED);
}

#[test]
fn replica_that_differs_again_after_its_rebuild_is_left_to_the_operator() {
    let mut group = Group::led_by(1);
    group.diverge("aab");
    group.rebuild([1, 1, 1], 0);
    group.rebuild([1, 1, 2], 0);
    assert_eq!(group.diverge("aab"), UNDECIDED);
}

#[test]
fn copy_does_not_count_as_a_second_opinion() {
    assert_eq!(Group::led_by(1).diverge("a@b"), UNDECIDED);
    assert_eq!(Group::led_by(1).diverge("a@aab"), (RepairStage::Rebuilding, nodes(&[5])));

    let mut group = Group::led_by(1);
    HALVES.into_iter().for_each(|slots| group.compare(slots, "aaa"));
    assert!(group.state.has_matched_after(0) && !group.state.has_matched_after(1));
}

#[test]
fn failed_choice_rejects_nobody() {
    let mut group = Group::led_by(1);
    group.diverge("abb");
    group.state.choose(NodeId(1));
    group.conclude("abB");
    assert_eq!(group.decision(), UNDECIDED);
}

#[test]
fn choice_applies_when_the_losing_replica_returns() {
    let mut group = Group::led_by(1);
    group.diverge("abb");
    group.elect(2, 2);
    group.state.choose(NodeId(2));
    group.conclude("-bb");
    assert_eq!(group.diverge("abb"), (RepairStage::Rebuilding, nodes(&[1])));
}

#[test]
fn choice_fails_if_its_replica_stops_before_it_has_saved() {
    let mut group = Group::led_by(1);
    group.diverge("abb");
    group.state.choose(NodeId(1));
    group.elect(2, 2);
    group.conclude("-bb");
    assert_eq!(group.decision(), UNDECIDED);
}

#[test]
fn choice_outlasts_the_rebuild_of_one_replica_while_another_is_absent() {
    let mut group = Group::led_by(1);
    group.diverge("abb");
    group.state.choose(NodeId(1));
    group.conclude("ab-");
    assert_eq!(nodes(&[1, 2, 3]).iter().filter(|node| group.state.rejects(**node)).count(), 2);
    assert_eq!(group.rebuild([1, 1, 1], 0), Some(2));
    assert_eq!(group.rebuild([1, 2, 1], 0), None);
    assert_eq!(group.diverge("a@b"), (RepairStage::Rebuilding, nodes(&[3])));
    assert_eq!(group.state.divergence().unwrap().chosen, None);
}

#[test]
fn choice_rebuilds_a_replica_only_once() {
    let mut group = Group::led_by(1);
    group.diverge("abb");
    group.state.choose(NodeId(1));
    group.conclude("ab-");
    group.rebuild([1, 1, 1], 0);
    group.rebuild([1, 2, 1], 0);
    assert_eq!(group.diverge("ab-"), UNDECIDED);
}
