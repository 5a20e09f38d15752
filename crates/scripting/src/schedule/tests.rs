//! Tests of the order and place in which a pipeline's programs run.
//!
//! The table has three partitions, and partition `n` is led through lane `n`. The keys `b`, `c` and
//! `a` are in the partitions 0, 1 and 2.

use super::*;
use crate::batching::PredictedKeys;
use crate::route::PartitionRoute;
use crate::script::Script;
use quorate_base::ids::{Millis, TableIndex};
use quorate_base::slots::SlotRanges;
use quorate_batch::in_flight::Keyed;
use quorate_cluster::slots::SlotMap;
use quorate_commands::argv::ArgvBuf;
use quorate_commands::client::Client;
use quorate_commands::plan::{RoutingContext, route_one};
use quorate_commands::reply::Reply;
use quorate_commands::stats::NodeStats;
use quorate_commands::transaction::Queue;
use quorate_commands::{resolve, spec};
use quorate_lua::{ScriptFlags, Sha};

const LOCKS_LANE: u16 = 3;

/// One round of a client, without a Session.
struct Round {
    slot_map: SlotMap,
    /// Whether this node has a replica of each partition.
    is_here: bool,
    is_logged: bool,
    schedule: Schedule,
    round: InFlight,
    /// The transactions that need the commit protocol.
    across: Vec<Transaction>,
}

fn hasher() -> KeyHasher {
    KeyHasher::new(7)
}

fn request(line: &str) -> (&'static Spec, ArgvBuf) {
    let args: ArgvBuf = line.split(' ').collect();
    (resolve(args.argv(), true, &mut Reply::new(&mut Vec::new(), false)).unwrap(), args)
}

fn script() -> Script {
    let (sha, text) = (Sha([1; 20]), b"return 1"[..].into());
    Script { sha, text, function: None, flags: ScriptFlags::default() }
}

impl Round {
    fn new() -> Round {
        Round {
            slot_map: SlotMap::new(SlotRanges::new(3), |_| 0),
            is_here: true,
            is_logged: true,
            schedule: Schedule::default(),
            round: InFlight::new(usize::from(LOCKS_LANE) + 1, usize::MAX),
            across: Vec::new(),
        }
    }

    /// Adds the commands, and seals the round. `MULTI` is followed by its commands, with commas.
    fn of(mut self, lines: &[&str]) -> Round {
        lines.iter().for_each(|line| self.add(line));
        let (across, hasher) = (&self.across, hasher());
        self.round.seal(&|command, keys| match command {
            Keyed::Op(op) => keys_of(&op, hasher, keys),
            Keyed::Transaction(number) => {
                across[number].calls.ops().iter().all(|call| {
                    op_keys::<Redis>(&ScriptCall::command(&call).unwrap().2, hasher, keys)
                })
            }
        });
        self
    }

    fn add(&mut self, line: &str) {
        let Round { slot_map, is_here, is_logged, schedule, round, across } = self;
        let (table, hasher) = (TableIndex::default(), hasher());
        let place =
            RoutingContext { slot_map, hasher, table, resp3: false, key_bytes_max: usize::MAX };
        let routes = ProgramRoutes {
            place,
            predicted: &PredictedKeys::default(),
            route_of: &|id| PartitionRoute {
                lane: id.0 as u16,
                is_logged: *is_logged,
                is_here: *is_here,
            },
            own_lane: 0,
            locks_lane: LOCKS_LANE,
            needs_receipts: false,
        };
        let Some(queued) = line.strip_prefix("MULTI ") else {
            let (spec, args) = request(line);
            let Some(callee) = spec.callee() else {
                let head = route_one(spec, args.argv(), &place).unwrap();
                return round.op(head.partition.0 as u16, head, args.argv().from(1));
            };
            schedule.calls.push((spec, callee), args.argv(), &script(), &place, (0, 0)).unwrap();
            return schedule.add_script(spec, &routes, round);
        };
        let (mut queue, mut lookups) = (Queue::default(), Vec::new());
        for (spec, args) in queued.split(", ").map(request) {
            queue.push(spec, args.argv(), usize::MAX).unwrap();
            lookups.extend(spec.callee().map(|_| Ok(script())));
        }
        let client = Client::new(1, "client".into(), "server".into(), Millis(0));
        let context = (&client, &NodeStats::default(), &place);
        let steps = transaction::compile(queue, lookups, context, &|| (0, 0), &mut schedule.calls);
        let Ok(steps) = steps else { return };
        let exec = (request("EXEC").0, steps);
        if let Some(transaction) = schedule.add_transaction(exec, Vec::new(), &routes, round) {
            round.push_transaction();
            across.push(transaction);
        }
    }

    /// Runs the round, and describes what is sent together at each step. For example, `0: set exec`
    /// is a batch for partition 0, and `commit` is a request of the commit protocol.
    fn steps(mut self) -> Vec<String> {
        let mut steps = Vec::new();
        while !self.round.is_done() {
            let begun = self.round.start();
            let mut sent: Vec<_> = begun.iter().map(|_| "commit".to_owned()).collect();
            let lanes = 0..self.round.queues();
            let batches: Vec<_> =
                lanes.filter_map(|lane| Some((lane, self.round.send(lane)?))).collect();
            for (lane, (batch, mut replies)) in batches {
                let names: Vec<_> = batch.iter().map(|op| name_of(&op)).collect();
                sent.push(match lane == usize::from(LOCKS_LANE) {
                    true => format!("locks: {}", names.join(" ")),
                    false => format!("{lane}: {}", names.join(" ")),
                });
                names.iter().for_each(|_| replies.push(b"+OK\r\n"));
                self.round.complete_batch(lane, batch, replies);
            }
            begun.into_iter().for_each(|number| self.round.end(number, Vec::new()));
            self.round.collect(|_, _, _| {});
            assert!(!sent.is_empty(), "the round is stuck after {steps:?}");
            steps.push(sent.join(" | "));
        }
        steps
    }
}

fn name_of(op: &Op<'_>) -> &'static str {
    match is_call(op.head) {
        true if is_transaction(op) => "exec",
        true => "eval",
        false => spec::by_code(op.head.code).unwrap().0.name,
    }
}

#[track_caller]
fn check(round: Round, lines: &[&str], expected: &[&str]) {
    assert_eq!(round.of(lines).steps(), expected, "{lines:?}");
}

#[test]
fn programs_of_one_partition_share_a_batch() {
    let (multi, eval) = ("MULTI INCR b, EXPIRE b 60", "EVAL text 1 b");
    check(Round::new(), &[multi, multi, multi], &["0: exec exec exec"]);
    check(Round::new(), &["SET b 1", multi, eval, "GET b"], &["0: set exec eval get"]);
    check(Round::new(), &["MULTI GET b, EVAL text 1 b", "GET b"], &["0: exec get"]);
}

#[test]
fn transaction_waits_only_for_commands_on_its_keys() {
    check(
        Round::new(),
        &["MULTI INCR b", "GET c", "MULTI INCR a"],
        &["0: exec | 1: get | 2: exec"],
    );
    check(
        Round::new(),
        &["MULTI INCR b", "MULTI INCR b, INCR c", "GET c", "GET a"],
        &["0: exec | 2: get", "commit", "1: get"],
    );
}

#[test]
fn script_is_ordered_with_the_commands_of_all_partitions() {
    check(Round::new(), &["GET c", "EVAL text 1 b", "GET a"], &["1: get", "0: eval", "2: get"]);
    check(Round::new(), &["MULTI EVAL text 1 b", "GET a"], &["0: exec", "2: get"]);
}

#[test]
fn programs_with_unknown_keys_in_several_partitions_run_under_locks() {
    check(Round::new(), &["EVAL text 2 b c"], &["locks: eval"]);
    check(Round::new(), &["MULTI GET b, EVAL text 1 c"], &["locks: exec"]);
    check(Round::new(), &["SET a 1", "MULTI SET b 1, KEYS *"], &["2: set", "locks: exec"]);
}

#[test]
fn scripts_that_alternate_between_partitions_share_a_commit_if_their_values_are_here() {
    let scripts = ["EVAL text 1 b", "EVAL text 1 b", "EVAL text 1 c", "EVAL text 1 b"];
    check(Round::new(), &scripts, &["locks: eval eval eval eval"]);
    let remote = Round { is_here: false, ..Round::new() };
    check(remote, &scripts, &["0: eval eval", "1: eval", "0: eval"]);
}

#[test]
fn transaction_uses_the_commit_protocol_if_it_needs_more_than_an_undo_log() {
    let one_partition = Round { slot_map: SlotMap::new(SlotRanges::new(1), |_| 0), ..Round::new() };
    check(one_partition, &["MULTI CLUSTER CHECKPOINT 0 1 1, INCR b"], &["commit"]);
    check(Round { is_logged: false, ..Round::new() }, &["MULTI INCR b"], &["commit"]);
}

#[test]
fn aborted_transaction_leaves_no_command_for_the_next_program() {
    let aborted = "MULTI SET a 1, CLUSTER CHECKPOINT 0 1 1, EVAL text 0";
    check(Round::new(), &[aborted, "MULTI INCR b"], &["0: exec"]);
}

#[test]
fn deposed_leader_declines_only_the_last_transaction_of_a_batch() {
    let lines = ["MULTI INCR b", "EVAL text 1 b", "MULTI INCR b"];
    let (batch, _) = Round::new().of(&lines).round.send(0).unwrap();
    let declined = |answer: &[u8]| [0, 1, 2].map(|index| is_declined(&batch, index, answer));
    assert_eq!(declined(&[NEEDS_LOCKS]), [true; 3]);
    assert_eq!(declined(b"-TRYAGAIN the leader has changed\r\n"), [false, false, true]);
    assert_eq!(declined(b"-UNKNOWN the leader was lost\r\n"), [false; 3]);
}

#[test]
fn only_the_first_call_of_a_script_carries_its_source() {
    let mut round = Round::new().of(&["MULTI EVAL text 1 b", "MULTI INCR b", "EVAL text 1 b"]);
    let sent = with_sources(&round.round.send(0).unwrap().0, round.schedule.sources());
    assert_eq!(ScriptCall::text(&calls_of(&sent.op(0)).unwrap().op(0)), b"return 1");
    assert_eq!(ScriptCall::text(&sent.op(2)), b"");
}

#[test]
fn answer_with_the_wrong_number_of_replies_is_an_unknown_outcome() {
    let reply_to = |replies: &[&[u8]]| {
        let (mut answers, mut answer, mut out) = (Replies::default(), Vec::new(), Vec::new());
        replies.iter().for_each(|reply| answers.push(reply));
        transaction::write_executed(&answers, &mut answer);
        let mut round = Round::new().of(&["MULTI INCR b, UNWATCH, INCR b"]);
        assert!(round.schedule.write_reply(0, &answer, &mut out).is_some_and(Spec::is_exec));
        out
    };
    assert_eq!(reply_to(&[b":1\r\n", b":2\r\n"]), b"*3\r\n:1\r\n+OK\r\n:2\r\n");
    assert_eq!(reply_to(&[b":1\r\n"]), transaction::UNKNOWN);
}
