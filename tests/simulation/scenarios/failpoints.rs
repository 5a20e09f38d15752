//! A node crashes at each step of the commit protocol, a log write, a snapshot and the formation.
//!
//! Transactions across three and five partitions run through all nodes until the node reaches its
//! [`Point`]. The node coordinates some of them, and leads a participant or the primary of others.
//! After the crash, each scenario checks that:
//!
//! - Acknowledged transactions are present, rejected ones are absent, and unknown ones are all or
//!   nothing.
//! - The surviving nodes can write all keys again within about a second.
//! - After the node restarts, the cluster becomes idle and all replicas have the same data. These
//!   are the final checks of every scenario.

use crate::client::{elements, text};
use crate::connection::Connection;
use crate::plan::CLIENT_PORT;
use crate::scripted::{
    Cluster, FAILOVER, Point, Setup, TIMEOUT, is_failover_error, mget, ms, mset, show,
};
use crate::trace;
use futures::future::{join, join_all};
use quorate_resp::Value;
use quorate_transport::socket::blocking::block_on;
use std::time::Duration;
use tokio::time::sleep;

/// The node that crashes.
const VICTIM: u16 = 2;

/// The leader of each key, for each shape of transaction.
///
/// A Coordinator prefers a primary partition on its own node, and otherwise picks the lowest
/// partition. Some transactions therefore have their primary on node 2 and their Coordinator
/// elsewhere, and others the reverse. Five participants are too many for direct votes.
const SHAPES: [&[u16]; 5] = [&[1, 2, 3], &[2, 2, 3], &[1, 2, 2], &[1, 3, 3], &[1, 2, 2, 3, 3]];

/// The steps that only a transaction with a large reply takes. It commits by a decision
/// at the primary.
const DECISION: [Point; 6] = [
    Point::DecidePending,
    Point::DecideSent,
    Point::DecideReceived,
    Point::DecideLogged,
    Point::DecidedSent,
    Point::DecidedReceived,
];

/// A node, the point at which it crashes, and the number of times that it passes the point before.
type Crash = (u16, Point, u32);

/// Crashes nodes while transactions of the given shapes run, and then checks the recovery.
fn crash_and_check(crashes: &[Crash], shapes: &[&[u16]]) {
    Setup::new().with("partitions: 12").run(|cluster| {
        let has_large_reply = crashes.iter().any(|(_, point, _)| DECISION.contains(point));
        if has_large_reply {
            quorate_base::rules::use_small_limits();
        }
        let tags = [1, 2, 3].map(|id| cluster.keys_on(id, "tag", 4));
        let mut groups = [1, 2, 3].map(|writer| {
            let group = |shape| KeyGroup::new(&tags, writer, shape, has_large_reply);
            shapes.iter().copied().map(group).collect::<Vec<_>>()
        });
        crashes.iter().for_each(|(id, point, passes)| cluster.kill_at(*id, *point, *passes));
        let mut crashed_at = write_until_crashed(cluster, crashes, &mut groups);

        // A majority must be running.
        for (id, ..) in crashes.iter().filter(|(id, ..)| *id != VICTIM) {
            cluster.start(*id);
            crashed_at = cluster.now();
        }
        let recover = |group| KeyGroup::recover(group, crashed_at + FAILOVER);
        block_on(join_all(groups.iter_mut().flatten().map(recover)));

        cluster.start(VICTIM);
        block_on(join_all(groups.iter().flatten().map(async |group| {
            group.check(&mut connect(VICTIM).await).await.expect("the keys are readable");
        })));
    });
}

/// Runs one writer per node until all crashes have occurred, and returns the time of the last one.
fn write_until_crashed(
    cluster: &Cluster,
    crashes: &[Crash],
    groups: &mut [Vec<KeyGroup>],
) -> Duration {
    let have_crashed = || crashes.iter().all(|(id, ..)| !cluster.is_running(*id));
    let writers = (1..).zip(groups).map(async |(node, groups)| {
        let mut connection = connect(node).await;
        for index in (0..groups.len()).cycle().take_while(|_| !have_crashed()) {
            if groups[index].write(&mut connection).await == Outcome::Disconnected {
                assert!(crashes.iter().any(|(id, ..)| *id == node), "node {node} drops a client");
                break;
            }
        }
    });
    let watcher = async {
        let (end, mut operator) = (trace::now() + TIMEOUT, connect(VICTIM).await);
        if matches!(crashes[0].1, Point::SnapshotWritten | Point::SnapshotRenamed) {
            sleep(ms(150)).await;
            // The node may crash before it replies.
            let _ = operator.call("CLUSTER SNAPSHOT").await;
        }
        while !have_crashed() {
            assert!(trace::now() < end, "the nodes do not reach {crashes:?}");
            sleep(ms(1)).await;
        }
        trace::now()
    };
    block_on(join(join_all(writers), watcher)).1
}

async fn connect(node: u16) -> Connection {
    Connection::open(node, CLIENT_PORT).await.unwrap()
}

/// Keys that are written in the same transactions, and the outcomes of those transactions.
struct KeyGroup {
    /// The keys that an even transaction sets to its number, with `MSET`.
    set: Vec<String>,
    /// The keys to which an odd transaction appends its number, with `EXEC`.
    appended: Vec<String>,
    has_large_reply: bool,
    /// The outcomes, indexed by the transaction's number.
    outcomes: Vec<Outcome>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Outcome {
    Done,
    Refused,
    Unknown,
    /// The connection broke, so the outcome is unknown.
    Disconnected,
}

impl KeyGroup {
    /// Returns keys in different partitions. `tags` has a hash tag for each partition of each node.
    fn new(tags: &[Vec<String>], writer: usize, shape: &[u16], has_large_reply: bool) -> KeyGroup {
        let name: String = shape.iter().map(u16::to_string).collect();
        let keys = |kind: &str| {
            let key = |(index, leader): (usize, &u16)| {
                let tags = &tags[usize::from(*leader) - 1];
                format!("{{{}}}{kind}:{writer}:{name}", tags[(writer + index) % tags.len()])
            };
            shape.iter().enumerate().map(key).collect()
        };
        KeyGroup { set: keys("set"), appended: keys("list"), has_large_reply, outcomes: Vec::new() }
    }

    /// Returns the commands of a transaction.
    fn transaction(&self, number: usize) -> Vec<String> {
        if number.is_multiple_of(2) {
            return vec![mset(&self.set, &number.to_string())];
        }
        let mut lines = vec!["MULTI".to_owned()];
        lines.extend(self.appended.iter().map(|key| format!("APPEND {key} {number},")));
        if self.has_large_reply {
            lines.push(format!("SETNX {}:long {}", self.appended[0], "x".repeat(1 << 12)));
            lines.extend(vec![format!("GET {}:long", self.appended[0]); 8]);
        }
        lines.push("EXEC".into());
        lines
    }

    /// Runs the next transaction, and records its outcome.
    async fn write(&mut self, connection: &mut Connection) -> Outcome {
        let lines = self.transaction(self.outcomes.len());
        lines.iter().for_each(|line| connection.queue(&line.split(' ').collect::<Vec<_>>()));
        let mut reply = connection.reply().await;
        for _ in 1..lines.len() {
            reply = connection.reply().await;
        }
        let outcome = match reply {
            Ok(Value::Error(error)) if error.starts_with("UNKNOWN") => Outcome::Unknown,
            Ok(Value::Error(error)) => {
                assert!(is_failover_error(&error) || error.starts_with("EXECABORT"), "{error}");
                Outcome::Refused
            }
            Ok(Value::Array(replies)) => {
                let lengths = &replies[..self.appended.len()];
                assert!(
                    lengths.iter().all(|length| matches!(length, Value::Int(_))),
                    "{lengths:?}"
                );
                Outcome::Done
            }
            Ok(other) => {
                assert_eq!((lines.len(), show(&other).as_str()), (1, "OK"));
                Outcome::Done
            }
            Err(_) => Outcome::Disconnected,
        };
        trace!("writer", "transaction {} of {}: {outcome:?}", self.outcomes.len(), self.set[0]);
        self.outcomes.push(outcome);
        outcome
    }

    /// Asserts that the values agree with the outcomes. Returns `None` if a read fails.
    async fn check(&self, connection: &mut Connection) -> Option<()> {
        let KeyGroup { set, appended, outcomes, .. } = self;
        let is_applied = |number: &usize| outcomes[*number] != Outcome::Refused;
        let done =
            |first| (first..outcomes.len()).step_by(2).filter(|n| outcomes[*n] == Outcome::Done);

        let value = read_numbers(connection, set).await?.pop();
        let is_valid = value >= done(0).next_back() && value.iter().all(is_applied);
        assert!(is_valid, "{set:?} have the value {value:?} after {outcomes:?}");

        let list = read_numbers(connection, appended).await?;
        let is_complete = done(1).all(|number| list.contains(&number));
        let is_valid =
            is_complete && list.iter().all(is_applied) && list.is_sorted_by(|a, b| a < b);
        assert!(is_valid, "{appended:?} have the value {list:?} after {outcomes:?}");
        Some(())
    }

    /// Asserts that both surviving nodes read and write the keys by `deadline`.
    async fn recover(&mut self, deadline: Duration) {
        let name = self.set[0].clone();
        let check_time = || assert!(trace::now() <= deadline, "{name} is unavailable for too long");
        for node in [1, 3] {
            let mut connection = connect(node).await;
            while self.check(&mut connection).await.is_none() {
                check_time();
            }
            for _ in 0..2 {
                while self.write(&mut connection).await != Outcome::Done {
                    check_time();
                }
            }
        }
        check_time();
    }
}

/// Asserts that `keys` have the same value, and returns its numbers. Returns `None` if the read
/// fails.
async fn read_numbers(connection: &mut Connection, keys: &[String]) -> Option<Vec<usize>> {
    let reply =
        Some(connection.call(&mget(keys)).await.unwrap()).filter(|reply| !reply.is_error())?;
    let values = elements(&reply);
    assert!(values.iter().all(|value| *value == values[0]), "{keys:?} are {}", show(&reply));
    let list = if values[0] == Value::Nil { String::new() } else { text(&values[0]) };
    Some(list.split_terminator(',').map(|number| number.parse().unwrap()).collect())
}

/// Defines a constant with the given points, and one scenario for each of them.
macro_rules! scenarios {
    ($points:ident, $run:ident, $($name:ident: $point:ident,)*) => {
        const $points: &[Point] = &[$(Point::$point,)*];

        $(#[test]
        fn $name() {
            $run(Point::$point);
        })*
    };
}

/// Crashes the node once transactions of several shapes are under way.
fn crash_at(point: Point) {
    let passes = match point {
        Point::LogWritten | Point::LogSynced => 40,
        Point::SnapshotWritten | Point::SnapshotRenamed => 1,
        _ => 8,
    };
    crash_and_check(&[(VICTIM, point, passes)], &SHAPES);
}

scenarios! {
    NORMAL_CASE, crash_at,
    before_prepares_are_sent: PreparePending,
    after_a_prepare_is_sent: PrepareSent,
    before_an_intent_is_logged: PrepareReceived,
    after_an_intent_is_logged: PrepareLogged,
    after_a_vote_is_sent: VoteSent,
    before_a_vote_is_counted: VoteReceived,
    before_a_direct_vote_is_sent: DirectVotePending,
    after_a_direct_vote_is_sent: DirectVoteSent,
    before_a_leader_counts_a_vote: DirectVoteReceived,
    after_all_votes: CommitDecided,
    after_the_client_is_answered: CommitReplied,
    before_a_decision_is_requested: DecidePending,
    after_a_decision_is_requested: DecideSent,
    before_a_decision_is_logged: DecideReceived,
    after_a_decision_is_logged: DecideLogged,
    after_a_decision_is_sent: DecidedSent,
    before_a_decision_is_passed_on: DecidedReceived,
    after_an_outcome_is_sent: OutcomeSent,
    before_an_outcome_is_logged: OutcomeReceived,
    after_an_outcome_is_applied: OutcomeApplied,
    after_an_outcome_was_confirmed: AppliedSent,
    before_a_confirmation_is_logged: AppliedReceived,
    between_write_and_sync: LogWritten,
    after_a_sync: LogSynced,
    before_a_snapshot_is_renamed: SnapshotWritten,
    before_the_log_is_compacted: SnapshotRenamed,
}

/// Crashes the Coordinator on node 1 when only it knows that a transaction has committed, and then
/// node 2 during the recovery. Node 2 leads the primary and one other voter.
fn crash_in_recovery_at(point: Point) {
    crash_and_check(&[(1, Point::CommitDecided, 8), (VICTIM, point, 0)], &[&[2, 2, 3, 3, 3]]);
}

scenarios! {
    IN_RECOVERY, crash_in_recovery_at,
    before_the_primary_polls: PollPending,
    after_the_primary_has_polled: PollSent,
    before_a_voter_is_polled: PollReceived,
    before_a_poll_is_answered: PollLogged,
    before_the_primary_sends_the_outcome_for_a_dead_coordinator: OutcomePending,
}

/// The client receives its reply, and then the Coordinator and the leaders of two participants
/// crash.
#[test]
fn with_two_of_three_leaders_gone() {
    let crashes = [(1, Point::CommitReplied, 8), (VICTIM, Point::PollReceived, 0)];
    crash_and_check(&crashes, &[&[1, 2, 3, 3, 3]]);
}

/// One leader crashes before it sends its vote, and another before it counts a received vote.
#[test]
fn with_two_of_three_leaders_gone_amid_direct_votes() {
    let crashes = [(1, Point::DirectVotePending, 8), (VICTIM, Point::DirectVoteReceived, 17)];
    crash_and_check(&crashes, &[&[1, 2, 3]]);
}

/// Crashes the node during the cluster's first start, and kills the other nodes with it. No node
/// may then mistake itself for one that has lost its disk.
fn crash_in_formation_at(point: Point) {
    Setup::new().with("partitions: 12").unstarted().run(|cluster| {
        cluster.kill_at(VICTIM, point, 0);
        (1..=3).for_each(|id| cluster.launch(id));
        cluster.wait_stopped(VICTIM);
        cluster.kill_all(&[1, 3]);
        cluster.start_all();
        for id in 1..=3 {
            assert_eq!(cluster.call(id, "MSET a 1 b 2 c 3"), "OK");
            assert!(!cluster.log(id).contains("rejoining"));
        }
    });
}

scenarios! {
    FORMATION, crash_in_formation_at,
    before_readiness_is_announced: ReadyPersisted,
    after_readiness_is_announced: ReadySent,
    before_the_formation_is_recorded: FormPending,
    after_the_formation_is_recorded: FormPersisted,
}

#[test]
fn every_point_has_a_scenario() {
    let tested = [NORMAL_CASE, IN_RECOVERY, FORMATION, &super::split_faults::POINTS].concat();
    for point in Point::ALL {
        assert!(tested.contains(point), "no scenario crashes at {point:?}");
    }
}
