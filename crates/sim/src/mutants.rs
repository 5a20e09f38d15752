//! The rules that no scenario of the whole-cluster simulator detects. Each is broken in turn, and
//! its schedule must find a violation.

use super::manual::{interactive, voting};
use super::schedule::run_seeds;
use super::world::WorldKind;
use super::{eventual, manual};
use quorate_base::rules::{Rule, broken};

type Schedule = fn() -> Result<(), String>;

const HAND_WRITTEN: &[(Rule, Schedule)] = &[
    (Rule::RefusalIsLoggedBeforeSent, voting::prepare_arrives_after_poll),
    (Rule::RefusalsAnswerThePrepare, voting::a_former_leader_is_polled),
    (Rule::WatermarkClosesAttempts, voting::prepare_arrives_after_its_refusal_is_forgotten),
    (Rule::LatePreparesAreRefused, manual::prepare_arrives_after_abort),
    (Rule::NodeLossRestartsQueries, manual::commit_reaches_one_of_two_participants),
    (Rule::RejectionsKeepOrder, manual::pipeline_waits_through_failed_leader_transfer),
    (Rule::IncarnationsIncrease, manual::coordinator_restarts_with_clock_an_hour_behind),
    (Rule::ExtensionsNeedTheirLocks, interactive::locks_are_lost_before_extension),
    (Rule::RetiredWritersAreRejected, eventual::late_write_arrives_from_lost_replica),
];

/// The tests of `schedule` run these worlds with all rules.
const RANDOM: &[(Rule, Schedule)] = &[
    (Rule::WoundThroughCoordinator, || run_seeds(0..100, WorldKind::Single)),
    (Rule::LeadersApplyFirst, || run_seeds(0..400, WorldKind::Replicated)),
];

#[test]
#[cfg_attr(not(debug_assertions), ignore = "a release build cannot break rules")]
fn every_broken_rule_is_detected() {
    for &(rule, schedule) in HAND_WRITTEN.iter().chain(RANDOM) {
        // A failed assertion in a core also counts as detection.
        match std::panic::catch_unwind(|| broken(rule, schedule)) {
            Ok(Ok(())) => panic!("the schedule misses the broken rule {rule:?}"),
            Ok(Err(violation)) => println!("{rule:?}: {violation}"),
            Err(_) => println!("{rule:?}: an assertion failed"),
        }
    }
}

#[test]
fn hand_written_schedules_pass_with_all_rules() {
    for (rule, schedule) in HAND_WRITTEN {
        schedule().unwrap_or_else(|violation| panic!("{rule:?}: {violation}"));
    }
}
