//! Tests of the moves of a program between its paths.

use super::*;
use quorate_base::slots::SlotRanges;
use quorate_cluster::slots::SlotMap;
use quorate_commands::spec;
use quorate_store::tables::KeyHasher;

const HOME: PartitionId = PartitionId(3);

fn refused(refusal: Refusal) -> Unanswered {
    Unanswered::Ended(TxnResult::Refused(refusal))
}

fn locks(count: usize) -> NextAttempt {
    NextAttempt::Locks { count, may_return: true }
}

#[test]
fn long_program_returns_to_its_leader_only_eight_times() {
    let (mut attempts, setbacks) = (Attempts::new(Some(5), Some(HOME)), &mut Setbacks::default());
    for failed in 1..=LONG_ATTEMPTS_MAX {
        assert_eq!(attempts.next(setbacks, |_| false), NextAttempt::Long(HOME));
        assert!(attempts.on_long(LongOutcome::Aborted));
        if failed < LONG_ATTEMPTS_MAX {
            assert_eq!(attempts.next(setbacks, |_| false), locks(5));
            assert!(attempts.on_unanswered(Unanswered::Long(HOME), setbacks, || true).is_none());
        }
    }
    assert_eq!(
        attempts.next(setbacks, |_| false),
        NextAttempt::Locks { count: 1, may_return: false }
    );
}

#[test]
fn program_that_needs_another_partition_stays_under_locks() {
    let (mut attempts, setbacks) = (Attempts::new(None, Some(HOME)), &mut Setbacks::default());
    assert_eq!(attempts.next(setbacks, |_| false), NextAttempt::Long(HOME));
    assert!(attempts.on_long(LongOutcome::NeedsLocks));
    assert_eq!(
        attempts.next(setbacks, |_| false),
        NextAttempt::Locks { count: 1, may_return: false }
    );
    assert!(!attempts.on_long(LongOutcome::Answered(b":1\r\n")));
}

#[test]
fn calls_of_a_refused_group_run_one_by_one() {
    let (mut attempts, setbacks) = (Attempts::new(Some(3), None), &mut Setbacks::default());
    assert_eq!(attempts.next(setbacks, |_| false), locks(3));
    assert!(attempts.on_unanswered(refused(Refusal::Locked), setbacks, || true).is_none());
    assert_eq!(attempts.next(setbacks, |_| false), locks(1));
    let answers = attempts.on_unanswered(refused(Refusal::Locked), setbacks, || true);
    assert_eq!(answers.map(|answers| answers.len()), Some(1));
    for (waiting, count) in [(9, 1), (8, 1), (7, 7)] {
        assert_eq!(Attempts::new(Some(waiting), None).next(setbacks, |_| false), locks(count));
    }
}

#[test]
fn unknown_outcome_is_reported_for_every_call_and_never_retried() {
    let (mut attempts, setbacks) = (Attempts::new(Some(3), None), &mut Setbacks::default());
    attempts.next(setbacks, |_| false);
    let unknown = Unanswered::Ended(TxnResult::Unknown(Refusal::NoLeader(HOME)));
    let answers = attempts.on_unanswered(unknown, setbacks, || true).unwrap();
    assert_eq!(answers.bytes, transaction::UNKNOWN.repeat(3));
}

#[test]
fn later_calls_on_a_leaderless_partition_do_not_wait_again() {
    let (mut attempts, setbacks) = (Attempts::new(Some(1), None), &mut Setbacks::default());
    attempts.next(setbacks, |_| true);
    assert!(attempts.on_unanswered(refused(Refusal::NoLeader(HOME)), setbacks, || true).is_some());
    let mut next = |declared| Attempts::new(Some(1), None).next(setbacks, |id| id == declared);
    assert_eq!(next(HOME), NextAttempt::Leaderless(HOME));
    assert_eq!(next(PartitionId(4)), locks(1));
}

#[test]
fn split_repeats_a_whole_group_while_there_is_time() {
    let (mut attempts, setbacks) = (Attempts::new(Some(3), None), &mut Setbacks::default());
    attempts.next(setbacks, |_| false);
    assert!(attempts.on_unanswered(refused(Refusal::Replaced), setbacks, || true).is_none());
    assert_eq!(attempts.next(setbacks, |_| false), locks(3));
    let mut attempts = Attempts::new(None, None);
    attempts.next(setbacks, |_| false);
    assert!(attempts.on_unanswered(refused(Refusal::Replaced), setbacks, || false).is_some());
}

#[test]
fn command_is_planned_again_for_the_new_partitions() {
    let [before, after] = [2, 12].map(|count| SlotMap::new(SlotRanges::new(count), |_| 0));
    let (table, hasher) = (TableIndex::default(), KeyHasher::new(1));
    let place =
        |slot_map| RoutingContext { slot_map, hasher, table, resp3: false, key_bytes_max: 100 };
    let args: ArgvBuf = "DEL a b c d e f".split(' ').collect();
    let spec = spec::find(args.argv()).unwrap();
    let mut command = KeyedRequest::Command { spec, args, table, resp3: false, layout: None };
    let parts = |step| match step {
        KeyedStep::Submit(work) => work.parts.len(),
        step => panic!("{step:?}"),
    };
    let replaced = || TxnResult::Refused(Refusal::Replaced);
    assert_eq!(parts(command.plan(&place(&before))), 2);
    assert!(parts(command.on_result(replaced(), &place(&after), || true)) > 2);
    let late = command.on_result(replaced(), &place(&after), || false);
    assert!(matches!(late, KeyedStep::Answered(answer) if answer.starts_with(b"-TRYAGAIN")));
}

#[test]
fn fan_out_follows_splits_and_merges() {
    let [one, two, many] = [1, 2, 12].map(|count| SlotMap::new(SlotRanges::new(count), |_| 0));
    let (table, hasher) = (TableIndex::default(), KeyHasher::new(1));
    let place =
        |slot_map| RoutingContext { slot_map, hasher, table, resp3: false, key_bytes_max: 100 };
    let args = ArgvBuf::from_iter(["DBSIZE"]);
    let plan = plan::plan(spec::find(args.argv()).unwrap(), args.argv(), &place(&two));
    let (_, layout) = plan.into_parts(args.argv()).unwrap();
    let command = &mut FanOut { argv: args.argv(), table, resp3: false, share: None, layout };
    let (mut counted, mut rejected) = (Replies::default(), Replies::default());
    counted.push(b":1\r\n");
    Redis::refuse(&Refusal::Replaced, &mut rejected.bytes);
    rejected.end();
    let replies = [counted, rejected];
    assert!(next_parts(command, &replies[..1], &place(&many), || true).is_none());
    assert!(next_parts(command, &replies, &place(&many), || false).is_none());
    for (slot_map, count) in [(&one, 1), (&many, 12)] {
        assert_eq!(next_parts(command, &replies, &place(slot_map), || true).unwrap().len(), count);
        let mut sum = Vec::new();
        command.layout.merge(&vec![replies[0].clone(); count], &mut Reply::new(&mut sum, false));
        assert_eq!(sum, format!(":{count}\r\n").as_bytes());
    }
}
