//! Mutation tests: each protocol rule is broken in turn, and some schedule must detect the
//! violation.

use super::manual::{interactive, voting};
use super::schedule::run_seeds;
use super::world::WorldKind;
use super::{eventual, manual, steps};
use quorate_base::rules::{Rule, broken};
use quorate_consensus::GroupRule;

/// The test that detects a broken rule. A failed assertion in a core also counts as detection.
enum CaughtBy {
    /// A random schedule with one of these seeds.
    Seeds(WorldKind, std::ops::Range<u64>),
    /// This transaction, with a fault injected at some step.
    FaultAtStep(steps::TxnScenario),
    /// A random schedule of an eventual table, with one of these seeds.
    EventualSeeds(std::ops::Range<u64>),
    /// A hand-written schedule.
    Manual(fn() -> Result<(), String>),
}

/// Returns the test that detects the absence of a rule. Scenarios of the whole cluster detect the
/// other rules.
fn caught_by(rule: Rule) -> Option<CaughtBy> {
    use CaughtBy::{EventualSeeds, FaultAtStep, Manual, Seeds};
    Some(match rule {
        Rule::LostReplicasGetNewIds
        | Rule::TombstonesWaitForTheWatermark
        | Rule::MergesRespectTheWatermark
        | Rule::FlushesChangeTheAddress
        | Rule::AntiEntropyRuns => EventualSeeds(0..100),
        Rule::RetiredWritersAreRejected => Manual(eventual::late_write_arrives_from_lost_replica),
        Rule::ExpiryIsNoDeletion => Manual(eventual::value_is_relayed_by_replica_that_expired_it),
        Rule::LocksAreAuthoritative
        | Rule::WoundThroughCoordinator
        | Rule::DecisionIgnoresWounds
        | Rule::ReadsWaitOnIntents
        | Rule::PrimaryDrives
        | Rule::OldIntentsQueryPrimary => Seeds(WorldKind::Single, 0..100),
        Rule::ExecutedGetsReply | Rule::PipelinesKeepOrder => Seeds(WorldKind::Single, 0..100),
        Rule::CommitNeedsIntent => Seeds(WorldKind::Single, 0..1000),
        Rule::FirstDecisionIsFinal => Manual(manual::decision_is_requested_twice),
        Rule::FirstRecordIsFinal => Manual(voting::a_poll_follows_a_prepare_into_the_log),
        Rule::RefusalIsLoggedBeforeSent => Manual(voting::prepare_arrives_after_poll),
        Rule::RefusalsAnswerThePrepare => Manual(voting::a_former_leader_is_polled),
        Rule::AllPreparedIsCommitted => Manual(voting::wound_arrives_before_last_vote),
        Rule::VotersPrepareLast => Manual(voting::unlogged_participant_never_receives_prepare),
        Rule::OutcomeBeforeNextWrite | Rule::IntentsAreAppliedOnce => {
            Manual(voting::a_write_follows_a_commit_at_once)
        }
        Rule::CommitNeedsAllVotes => Manual(voting::one_of_three_prepares_is_lost),
        Rule::WatermarksStopAtIntents => Manual(voting::later_commits_are_confirmed_first),
        Rule::VotersRemember => Manual(voting::a_primary_polls_after_the_next_transaction),
        Rule::WatermarkClosesAttempts => {
            Manual(voting::prepare_arrives_after_its_refusal_is_forgotten)
        }
        Rule::ExtensionsNeedTheirLocks => Manual(interactive::locks_are_lost_before_extension),
        Rule::FollowerReadsWaitForTheLog => {
            Manual(interactive::follower_read_reaches_lagging_replica)
        }
        Rule::FollowerReadsCarryCommits => {
            Manual(interactive::follower_read_immediately_follows_commit)
        }
        Rule::RejectionsKeepOrder => Manual(manual::pipeline_waits_through_failed_leader_transfer),
        Rule::IncarnationsIncrease => {
            Manual(manual::coordinator_restarts_with_clock_an_hour_behind)
        }
        Rule::UnloggedLocksGoWithCoordinator => FaultAtStep(steps::GATHERED),
        Rule::NewLeadersUseClockReports => Manual(manual::two_of_three_restart_with_wrong_clocks),
        Rule::OutcomesAreRelayed => Manual(manual::commit_is_relayed_by_third_node),
        Rule::OldLocksQueryCoordinator => Manual(manual::lock_request_arrives_after_attempt_ended),
        Rule::LeadersApplyFirst => Seeds(WorldKind::Replicated, 0..400),
        Rule::GrantsWaitForProposed => FaultAtStep(steps::OVERTAKEN),
        Rule::OlderWounds => Manual(manual::older_transaction_wins_deadlock),
        Rule::PrepareCarriesGrant => Manual(manual::prepare_relies_on_locks_of_earlier_term),
        Rule::ReadKeysArePrepared => Manual(manual::a_key_read_changes_before_the_rest_is_written),
        Rule::ReadsAreConfirmed => Manual(manual::read_spans_leader_change),
        Rule::OutcomesAreRemembered => {
            Manual(manual::participant_queries_outcome_after_next_transaction)
        }
        Rule::CommitsAreRemembered => Manual(manual::commit_is_queried_after_next_transaction),
        Rule::UndecidedIsLast => Manual(manual::commit_arrives_after_status_query),
        Rule::NodeLossRestartsQueries => Manual(manual::commit_reaches_one_of_two_participants),
        Rule::LatePreparesAreRefused => Manual(manual::prepare_arrives_after_abort),
        Rule::ReadsNeedLease => Manual(manual::deposed_leader_receives_read),
        Rule::ClockRateIsBounded => Manual(manual::ttl_is_set_by_leader_with_fast_clock),
        Rule::TimestampJumpsAreBounded => Manual(manual::a_clock_jumps_by_a_year),
        Rule::IntentsAgeHere => Manual(manual::intent_is_prepared_by_leader_with_fast_clock),
        Rule::LeadersDecideExpiry => Manual(manual::a_coordinator_is_ahead_of_the_leaders),
        _ => return None,
    })
}

/// Returns the consensus rules whose absence this simulator can also detect, through slow disks and
/// paused machines.
fn group_mutants() -> [(GroupRule, CaughtBy); 3] {
    use CaughtBy::{Manual, Seeds};
    [
        (GroupRule::AcknowledgeAfterSync, Seeds(WorldKind::Replicated, 0..400)),
        (GroupRule::LeaseWatchesBothClocks, Manual(manual::leader_receives_read_after_vm_pause)),
        (GroupRule::StalledLeaderStepsDown, Manual(manual::leader_disk_hangs)),
    ]
}

impl CaughtBy {
    fn run(&self) -> Result<(), String> {
        match self {
            CaughtBy::Seeds(kind, seeds) => run_seeds(seeds.clone(), *kind)
                .map_err(|(seed, violation)| format!("{kind:?}, seed {seed}: {violation}")),
            CaughtBy::FaultAtStep(scenario) => {
                steps::inject_faults_at_every_step(*scenario).map(|_| ())
            }
            CaughtBy::EventualSeeds(seeds) => eventual::run_seeds(seeds.clone()),
            CaughtBy::Manual(schedule) => schedule(),
        }
    }
}

/// Breaks a rule, runs its test, and returns whether a violation was detected. Prints the
/// violation.
fn is_detected<R: std::fmt::Debug + Copy + std::panic::RefUnwindSafe + 'static>(
    rule: R,
    catcher: &CaughtBy,
) -> bool {
    let seen = std::panic::catch_unwind(|| broken(rule, || catcher.run()));
    let seen = seen.unwrap_or_else(|_| Err("an assertion failed".into()));
    if let Err(violation) = &seen {
        println!("{rule:?}: {violation}");
    }
    seen.is_err()
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "a release build cannot break rules")]
fn every_broken_rule_is_detected() {
    let undetected: Vec<Rule> = Rule::ALL
        .into_iter()
        .filter(|rule| caught_by(*rule).is_some_and(|one| !is_detected(*rule, &one)))
        .collect();
    assert!(undetected.is_empty(), "no test detected the disabled rules {undetected:?}");
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "a release build cannot break rules")]
fn broken_consensus_rules_are_detected() {
    let mutants = group_mutants();
    let undetected = mutants.iter().filter(|(rule, catcher)| !is_detected(*rule, catcher));
    let undetected: Vec<GroupRule> = undetected.map(|(rule, _)| *rule).collect();
    assert!(undetected.is_empty(), "no test detected the disabled rules {undetected:?}");
}

#[test]
fn hand_written_schedules_pass_with_all_rules() {
    let of_group = group_mutants().into_iter().map(|(rule, one)| (format!("{rule:?}"), one));
    let all =
        Rule::ALL.into_iter().filter_map(|rule| Some((format!("{rule:?}"), caught_by(rule)?)));
    for (rule, catcher) in all.chain(of_group) {
        if let CaughtBy::Manual(schedule) = catcher
            && let Err(violation) = schedule()
        {
            panic!("{rule}: {violation}");
        }
    }
}
