//! Tests that crash a node at each step of the commit protocol, of a log write and of a snapshot.
//!
//! The simulator crashes the cores at every step (`crates/sim/src/steps.rs`). Here the whole
//! process dies, leaving its mailboxes, sockets and files in their current state.
//! `QUORATE_FAILPOINT` selects one of the points in `src/actors/failpoint.rs`.
//!
//! Transactions across three and five partitions run through all nodes until the node reaches the
//! failpoint. The node coordinates some of them, and leads a participant or the primary of others.
//! After the crash, the test checks that:
//!
//! - Acknowledged transactions are present, rejected ones are absent, and unknown ones are all or
//!   nothing.
//! - The surviving nodes can write all keys again. No lock outlasts the recovery from a lost
//!   Coordinator or leader.
//! - After the node restarts, the cluster becomes idle and all replicas have the same data.

use crate::harness::{
    Client, Cluster, Protocol, StopOnDrop, TIMEOUT, eventually, partition_of, show,
};
use crate::load::TOLERATED_ERRORS;
use quorate::actors::failpoint::Point;
use redis::{RedisResult, Value};
use std::os::unix::process::ExitStatusExt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The node that crashes.
const VICTIM: u16 = 2;

/// The longest time for which a crashed node may block keys.
///
/// Detecting the failure and then electing leaders or querying the status of its intents takes at
/// most three seconds. The rest is margin for a busy machine.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(8);

/// The leader of each key, for each shape of transaction.
///
/// A Coordinator prefers a primary partition on its own node, and otherwise picks the lowest
/// partition. Some transactions therefore have their primary on node 2 and their Coordinator
/// elsewhere, and others the reverse. Five participants are too many for direct votes.
const KEY_LEADERS: [&[u16]; 5] = [&[1, 2, 3], &[2, 2, 3], &[1, 2, 2], &[1, 3, 3], &[1, 2, 2, 3, 3]];

/// A group of keys that are written in the same transactions.
struct KeyGroup {
    /// The keys that `MSET` sets to the transaction's number.
    set: Vec<String>,
    /// The keys to which `EXEC` appends the transaction's number.
    appended: Vec<String>,
    /// Whether each `EXEC` could have a large reply, which forces the transaction to commit by a
    /// decision at the primary.
    has_large_reply: bool,
    attempts: WriteHistory,
}

/// The outcomes of a key group's transactions, by transaction number.
#[derive(Debug, Default)]
struct WriteHistory {
    next: u64,
    done: Vec<u64>,
    unknown: Vec<u64>,
}

enum AttemptResult {
    Done,
    Refused,
    Unknown,
    /// The connection broke, so the outcome is unknown.
    Broken,
}

impl KeyGroup {
    fn new(writer: u16, homes: &[u16], has_large_reply: bool) -> KeyGroup {
        let keys = |prefix: &str| {
            let mut keys: Vec<String> = Vec::new();
            for &home in homes {
                let fits = |key: &String| {
                    let partition = partition_of(key);
                    partition / 4 + 1 == home
                        && keys.iter().all(|other| partition_of(other) != partition)
                };
                let homes: String = homes.iter().map(u16::to_string).collect();
                let mut named = (0..).map(|n| format!("{prefix}:{writer}:{homes}:{n}"));
                keys.push(named.find(fits).expect("every partition has keys"));
            }
            keys
        };
        KeyGroup {
            set: keys("set"),
            appended: keys("appended"),
            has_large_reply,
            attempts: WriteHistory::default(),
        }
    }

    /// Runs the next transaction, alternating between `MSET` and `EXEC`, and records its outcome.
    fn write(&mut self, client: &mut Client) -> AttemptResult {
        let number = self.attempts.next;
        self.attempts.next += 1;
        let reply = match number % 2 {
            0 => client.mset_all(&self.set, &number.to_string()),
            _ => append(client, &self.appended, number, self.has_large_reply),
        };
        let fate = match &reply {
            Ok(()) => AttemptResult::Done,
            Err(error) if error.code().is_none() => AttemptResult::Broken,
            Err(error) if error.code() == Some("UNKNOWN") => AttemptResult::Unknown,
            Err(error) => {
                let code = error.code().unwrap_or_default();
                assert!(
                    TOLERATED_ERRORS.contains(&code) || code == "EXECABORT",
                    "{}",
                    show_unit(&reply)
                );
                AttemptResult::Refused
            }
        };
        match fate {
            AttemptResult::Done => self.attempts.done.push(number),
            AttemptResult::Unknown | AttemptResult::Broken => self.attempts.unknown.push(number),
            AttemptResult::Refused => {}
        }
        fate
    }

    /// Asserts that the keys' values are consistent with the recorded outcomes. Returns an error if
    /// a read fails.
    fn check(&self, client: &mut Client) -> RedisResult<()> {
        let attempts = &self.attempts;
        let set = client.mget(&self.set)?;
        assert!(
            set.windows(2).all(|two| two[0] == two[1]),
            "partially applied: {:?} {set:?}",
            self.set
        );
        let set: Option<u64> = set[0].as_ref().map(|number| number.parse().expect("a number"));
        let last = attempts.done.iter().rev().find(|number| *number % 2 == 0);
        let fits = set == last.copied()
            || set.is_some_and(|set| attempts.unknown.contains(&set) && Some(&set) > last);
        assert!(fits, "{:?} hold {set:?}, and {last:?} was the last of {attempts:?}", self.set);

        let appended = client.mget(&self.appended)?;
        let whole = appended.windows(2).all(|two| two[0] == two[1]);
        assert!(whole, "partially applied: {:?} {appended:?}", self.appended);
        let list = appended[0].as_deref().unwrap_or_default();
        let held: Vec<u64> =
            list.split_terminator(',').map(|number| number.parse().expect("a number")).collect();
        assert!(held.is_sorted_by(|a, b| a < b), "duplicated or out of order: {held:?}");
        let known =
            |number: &u64| attempts.done.contains(number) || attempts.unknown.contains(number);
        let refused: Vec<&u64> = held.iter().filter(|number| !known(number)).collect();
        assert!(refused.is_empty(), "{refused:?} were rejected but applied");
        let done = attempts.done.iter().filter(|number| *number % 2 == 1);
        let lost: Vec<&u64> = done.filter(|number| !held.contains(number)).collect();
        assert!(lost.is_empty(), "{lost:?} were acknowledged but are not in {held:?}");
        Ok(())
    }
}

/// Appends `number` to each key in one `MULTI`/`EXEC` transaction.
fn append(
    client: &mut Client,
    keys: &[String],
    number: u64,
    has_large_reply: bool,
) -> RedisResult<()> {
    let mut appends: Vec<_> = keys.iter().map(|key| format!("APPEND {key} {number},")).collect();
    if has_large_reply {
        // The leader estimates that each read could return all the data that its part of the
        // transaction writes.
        appends.push(format!("SETNX {{{}}}long {}", keys[0], "x".repeat(1 << 17)));
        appends.extend((0..400).map(|_| format!("GET {{{}}}none", keys[0])));
    }
    let lines = std::iter::once("MULTI".to_owned()).chain(appends).chain(["EXEC".to_owned()]);
    let mut replies = client.try_pipeline(&lines.collect::<Vec<_>>())?;
    match replies.pop().expect("a reply of EXEC") {
        Ok(Value::Array(lengths)) => {
            let lengths = &lengths[..keys.len()];
            assert!(lengths.iter().all(|length| matches!(length, Value::Int(_))), "{lengths:?}");
            Ok(())
        }
        Ok(other) => panic!("EXEC answers {other:?}"),
        Err(error) => Err(error),
    }
}

fn show_unit(reply: &RedisResult<()>) -> String {
    show(&reply.clone().map(|()| Value::Okay))
}

/// Writes through one node until `stop` is set. Connections may break only if `is_victim` is true.
fn write(
    port: u16,
    is_victim: bool,
    families: &mut [KeyGroup],
    stop: &AtomicBool,
    done: &AtomicU64,
) {
    let mut client = None;
    for family in (0..families.len()).cycle() {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        if client.is_none() {
            client = Client::connect(port, Protocol::Resp2).ok();
        }
        let Some(connected) = &mut client else {
            assert!(is_victim, "a node without a failpoint is unreachable");
            std::thread::sleep(Duration::from_millis(10));
            continue;
        };
        match families[family].write(connected) {
            AttemptResult::Done => drop(done.fetch_add(1, Ordering::Relaxed)),
            AttemptResult::Refused | AttemptResult::Unknown => {}
            AttemptResult::Broken => {
                assert!(is_victim, "a node without a failpoint closed a connection");
                client = None;
            }
        }
    }
}

/// Crashes each node in `armed` at its failpoint while transactions of the shapes in `homes` run,
/// and then checks the recovery.
#[track_caller]
fn crash_and_check(armed: &[(u16, &str)], homes: &[&[u16]], snapshots: bool) {
    let mut cluster = Cluster::new(3);
    for (node, point) in armed {
        cluster.arm(*node, point);
    }
    cluster.start_all();
    let dies = |node: u16| armed.iter().any(|(dead, _)| *dead == node);
    let decides = armed.iter().any(|(_, point)| point.starts_with("decide"));
    let mut families: Vec<Vec<KeyGroup>> = cluster
        .ids()
        .map(|writer| homes.iter().map(|homes| KeyGroup::new(writer, homes, decides)).collect())
        .collect();

    let (stop, done) = (AtomicBool::new(false), AtomicU64::new(0));
    let mut died = std::thread::scope(|scope| {
        let at_end = StopOnDrop(&stop);
        let mut writers = Vec::new();
        for (node, families) in cluster.ids().zip(&mut families) {
            let (port, is_victim) = (cluster.ports(node).client, dies(node));
            let (stop, done) = (&stop, &done);
            writers.push(scope.spawn(move || write(port, is_victim, families, stop, done)));
        }
        if snapshots {
            let enough = || (done.load(Ordering::Relaxed) >= 50).then_some(());
            eventually("transactions commit", TIMEOUT, enough);
            // The node may crash before it replies.
            let _ = cluster.connect(VICTIM).query(&["CLUSTER", "SNAPSHOT"]);
        }
        for (node, point) in armed {
            let description = format!("node {node} reaches {point}");
            let status = eventually(&description, TIMEOUT, || cluster.process(*node).exit_status());
            assert_eq!(status.signal(), Some(9), "node {node} at {point}: {status}");
        }
        let died = Instant::now();
        drop(at_end);
        writers.into_iter().for_each(|writer| writer.join().expect("a writer"));
        died
    });
    for (node, _) in armed {
        cluster.kill(*node);
    }
    // Restart the other crashed nodes, so that a majority is available.
    for (node, _) in armed.iter().filter(|(node, _)| *node != VICTIM) {
        cluster.spawn(*node);
        cluster.wait_ready(*node);
        died = Instant::now();
    }

    // The surviving nodes can read and write the keys that the crashed node had locked.
    for node in cluster.ids().filter(|node| *node != VICTIM) {
        let mut client = cluster.connect(node);
        for family in families.iter_mut().flatten() {
            let left = || RECOVERY_TIMEOUT.saturating_sub(died.elapsed());
            eventually("the transaction's keys are readable", left(), || {
                family.check(&mut client).ok()
            });
            for _ in 0..2 {
                eventually("the transaction's keys are writable", left(), || {
                    matches!(family.write(&mut client), AttemptResult::Done).then_some(())
                });
            }
        }
    }
    let free = died.elapsed();

    cluster.spawn(VICTIM);
    cluster.wait_ready(VICTIM);
    cluster.wait_for_leaders(VICTIM);
    cluster.wait_idle();
    check_replicas(&cluster, &families);
    let reports = || families.iter().flatten().map(|family| &family.attempts);
    let done: usize = reports().map(|attempts| attempts.done.len()).sum();
    let unknown: usize = reports().map(|attempts| attempts.unknown.len()).sum();
    println!("{armed:?}: {done} done, {unknown} unknown, all free after {free:?}");
}

/// Checks that all replicas have applied the same entries, and that the data is correct with each
/// node as leader.
fn check_replicas(cluster: &Cluster, families: &[Vec<KeyGroup>]) {
    eventually("all replicas have the same applied index", TIMEOUT, || {
        let mut nodes = cluster.ids().map(|node| applied(cluster, node));
        let first = nodes.next()??;
        nodes.all(|other| other.as_ref() == Some(&first)).then_some(())
    });
    let keys =
        || families.iter().flatten().flat_map(|family| family.set.iter().chain(&family.appended));
    let mut partitions: Vec<u16> = keys().map(|key| partition_of(key)).collect();
    partitions.sort_unstable();
    partitions.dedup();
    for leader in cluster.ids() {
        for node in cluster.ids() {
            let mut client = cluster.connect(node);
            for partition in &partitions {
                let order = format!("CLUSTER TRANSFER {partition} {leader}");
                assert!(!client.call(&order).starts_with('-'), "{order}");
            }
        }
        eventually(&format!("node {leader} leads"), TIMEOUT, || {
            keys().all(|key| cluster.current_leader(key, leader) == Some(leader)).then_some(())
        });
        let mut client = cluster.connect(leader);
        for family in families.iter().flatten() {
            eventually("a reply", TIMEOUT, || family.check(&mut client).ok());
        }
    }
}

/// Returns the partition ID, last applied index and item count of each replica on a node.
fn applied(cluster: &Cluster, node: u16) -> Option<Vec<[u64; 3]>> {
    let status = cluster.status(node)?;
    let replicas = status["replicas"].as_array()?;
    let mut rows: Vec<[u64; 3]> = replicas
        .iter()
        .map(|one| ["id", "applied", "items"].map(|figure| one[figure].as_u64().unwrap_or(0)))
        .collect();
    rows.sort_unstable();
    Some(rows)
}

/// Defines one test for each failpoint.
macro_rules! at {
    ($($test:ident: $point:literal,)*) => {
        const CRASH_POINTS: &[&str] = &[$($point,)*];

        $(#[test]
        fn $test() {
            crash_and_check(&[(VICTIM, $point)], &KEY_LEADERS, $point.starts_with("snapshot"));
        })*
    };
}

at! {
    before_prepares_are_sent: "prepare.pending:9",
    after_a_prepare_is_sent: "prepare.sent:9",
    before_an_intent_is_logged: "prepare.received:9",
    after_an_intent_is_logged: "prepare.logged:9",
    after_a_vote_is_sent: "vote.sent:9",
    before_a_vote_is_counted: "vote.received:9",
    before_a_direct_vote_is_sent: "direct_vote.pending:9",
    after_a_direct_vote_is_sent: "direct_vote.sent:9",
    before_a_leader_counts_a_vote: "direct_vote.received:9",
    after_all_votes: "commit.decided:9",
    after_the_client_is_answered: "commit.replied:9",
    before_a_decision_is_requested: "decide.pending:9",
    after_a_decision_is_requested: "decide.sent:9",
    before_a_decision_is_logged: "decide.received:9",
    after_a_decision_is_logged: "decide.logged:9",
    after_a_decision_is_sent: "decided.sent:9",
    before_a_decision_is_passed_on: "decided.received:9",
    after_an_outcome_is_sent: "outcome.sent:9",
    before_an_outcome_is_logged: "outcome.received:9",
    after_an_outcome_is_applied: "outcome.applied:9",
    after_an_outcome_was_confirmed: "applied.sent:9",
    before_a_confirmation_is_logged: "applied.received:9",
    between_write_and_sync: "log.written:200",
    after_a_sync: "log.synced:200",
    before_a_snapshot_is_renamed: "snapshot.written:2",
    before_the_log_is_compacted: "snapshot.renamed:2",
}

/// Defines one test for each step of the recovery from a Coordinator failure.
///
/// The Coordinator, on node 1, crashes first, when only it knows that the transaction has
/// committed. Node 2 leads the primary and one other voter.
macro_rules! in_recovery {
    ($($test:ident: $point:literal,)*) => {
        const RECOVERY: &[&str] = &[$($point,)*];

        $(#[test]
        fn $test() {
            crash_and_check(&[(1, "commit.decided:9"), (VICTIM, $point)], &[&[2, 2, 3, 3, 3]], false);
        })*
    };
}

in_recovery! {
    before_the_primary_polls: "poll.pending",
    after_the_primary_has_polled: "poll.sent",
    before_a_voter_is_polled: "poll.received",
    before_a_poll_is_answered: "poll.logged",
    before_the_primary_sends_the_outcome_for_a_dead_coordinator: "outcome.pending",
}

/// The client receives its reply, and then the Coordinator and the leaders of two participants
/// crash.
#[test]
fn with_two_of_three_leaders_gone() {
    crash_and_check(
        &[(1, "commit.replied:9"), (VICTIM, "poll.received")],
        &[&[1, 2, 3, 3, 3]],
        false,
    );
}

/// One leader crashes before it sends its vote, and another before it counts a received vote.
#[test]
fn with_two_of_three_leaders_gone_amid_direct_votes() {
    crash_and_check(
        &[(1, "direct_vote.pending:9"), (VICTIM, "direct_vote.received:18")],
        &[&[1, 2, 3]],
        false,
    );
}

/// The failpoints in the initial cluster formation.
const FORMATION: [&str; 4] = ["ready.persisted", "ready.sent", "form.pending", "form.persisted"];

/// One node crashes at each step of the initial formation, and the other nodes are killed with it.
#[test]
fn at_every_step_of_the_formation() {
    for point in FORMATION {
        let mut cluster = Cluster::new(3);
        cluster.arm(VICTIM, point);
        cluster.ids().for_each(|id| cluster.spawn(id));
        let description = format!("node {VICTIM} reaches {point}");
        eventually(&description, TIMEOUT, || cluster.process(VICTIM).exit_status());
        cluster.ids().for_each(|id| cluster.kill(id));
        cluster.start_all();
        for id in cluster.ids() {
            assert_eq!(cluster.connect(id).call("MSET a 1 b 2 c 3"), "OK", "{point}");
            let log = cluster.log(id);
            assert!(!log.contains("rejoining"), "{point}, node {id}: {log}");
        }
    }
}

#[test]
fn every_point_has_a_test() {
    let name = |point: &&'static str| point.split(':').next().unwrap_or_default();
    let mut tested: Vec<&str> =
        CRASH_POINTS.iter().chain(RECOVERY).chain(&FORMATION).map(name).collect();
    let mut all: Vec<&str> = Point::ALL.iter().map(|point| point.name()).collect();
    tested.sort_unstable();
    all.sort_unstable();
    assert_eq!(tested, all);
}

#[test]
fn invalid_failpoint_is_rejected() {
    for text in ["nowhere", "log.synced:", "log.synced:0", "log.synced:1:2", ""] {
        let mut cluster = Cluster::new(3);
        cluster.arm(VICTIM, text);
        cluster.spawn(VICTIM);
        let status = cluster.process(VICTIM).wait();
        assert_eq!(status.code(), Some(2), "{text}: {status}");
        let log = cluster.log(VICTIM);
        assert!(log.contains(&format!("unknown failpoint '{text}'")), "{log}");
        assert!(log.contains("prepare.logged"), "the error lists the valid failpoints: {log}");
    }
}
