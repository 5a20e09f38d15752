//! The commit protocol, with its messages delayed or lost in a chosen order.
//!
//! Node `n` leads one partition, which holds the `n`th of the keys `a`, `b` and `c`. The partition
//! of `a` is the primary. A cut that lasts only a few [`MOMENT`]s delays messages, and no node
//! notices it. A reset loses the delayed messages.

use crate::scripted::{Client, Cluster, Condition, IN_MEMORY, Point, Rule, Setup, ms, seconds};
use std::time::Duration;

/// Enough time for any step that waits for no timeout.
const MOMENT: Duration = ms(40);

/// Returns three nodes with replicated partitions.
fn replicated() -> Setup {
    Setup::new().with("partitions: 3")
}

/// Returns four nodes whose partitions have one logged replica, so that a cut delays only the
/// messages of the commit protocol. Transactions commit by votes.
fn by_votes() -> Setup {
    Setup::new().nodes(4).with("partitions: 4").class("{ replicas: 1, durability: sync }")
}

/// Returns four nodes without logs. Transactions commit by a decision of the primary.
fn by_decision() -> Setup {
    Setup::new().nodes(4).with("partitions: 4").class(IN_MEMORY)
}

fn keys(cluster: &Cluster) -> [String; 3] {
    [1, 2, 3].map(|id| cluster.key_on(id, "key"))
}

/// Sends a transaction that increments the keys, so that a second execution would be visible.
fn send_increments(client: &mut Client, keys: &[&String]) {
    assert_eq!(client.call("MULTI"), "OK");
    keys.iter().for_each(|key| assert_eq!(client.call(&format!("INCR {key}")), "QUEUED"));
    client.send("EXEC");
}

/// Returns a client of node 4, whose transactions are younger than the first one of node 3.
fn younger_client(cluster: &Cluster) -> Client {
    let (mut client, [a, b, _]) = (cluster.connect(4), keys(cluster));
    (0..3).for_each(|_| assert_eq!(client.call(&format!("DEL {a} {b}")), "0"));
    client
}

/// The leaders cannot exchange their votes directly, so the keys are still locked at the reply.
#[test]
fn acknowledged_write_is_visible_although_the_link_between_its_leaders_is_cut() {
    let setup = replicated().detects(Rule::LocksAreAuthoritative).detects(Rule::ReadsWaitOnIntents);
    setup.detects(Rule::OutcomesAreRelayed).run(|cluster| {
        let [a, b, _] = keys(cluster);
        cluster.cut(1, 2);
        let since = cluster.now();
        assert_eq!(cluster.call(3, &format!("MSET {a} 1 {b} 1")), "OK");
        assert_eq!(cluster.call(3, &format!("GET {b}")), "\"1\"");
        assert_eq!(cluster.call(3, &format!("GET {a}")), "\"1\"");
        assert!(cluster.now() - since < ms(1_500), "node 3 relays the votes after the suspicion");
    });
}

#[test]
fn leaders_commit_and_unlock_without_the_coordinator() {
    by_votes().run(|cluster| {
        let ([a, b, c], mut client) = (keys(cluster), cluster.connect(4));
        cluster.cut_only(&[(1, 4), (2, 4), (3, 4)]);
        send_increments(&mut client, &[&a, &b, &c]);
        cluster.advance(MOMENT);
        let mut reader = cluster.connect(1);
        reader.send(&format!("MGET {a} {b} {c}"));
        assert_eq!(reader.reply_within(MOMENT).as_deref(), Some(r#"["1" "1" "1"]"#));
        cluster.heal();
        assert_eq!(client.reply(), "[1 1 1]");
    });
}

/// The second write arrives before the commit marker is in the log.
#[test]
fn write_that_follows_a_commit_at_once_is_applied_after_it() {
    let setup = replicated().detects(Rule::OutcomeBeforeNextWrite);
    setup.detects(Rule::IntentsAreAppliedOnce).run(|cluster| {
        let ([a, b, _], mut client) = (keys(cluster), cluster.connect(2));
        for count in [1, 3, 5] {
            send_increments(&mut client, &[&a, &b]);
            assert_eq!(client.reply(), format!("[{count} {count}]"));
            let replies = client.pipeline(&[format!("INCR {a}"), format!("INCR {b}")]);
            assert_eq!(replies, [(count + 1).to_string(), (count + 1).to_string()]);
        }
    });
}

#[test]
fn two_of_three_votes_do_not_commit() {
    by_votes().detects(Rule::CommitNeedsAllVotes).run(|cluster| {
        let ([a, b, c], mut client) = (keys(cluster), cluster.connect(4));
        cluster.cut_only(&[(4, 3)]);
        client.send(&format!("MSET {a} 1 {b} 1 {c} 1"));
        cluster.advance(MOMENT);
        cluster.reset(4, 3);
        cluster.kill(4);
        assert_eq!(cluster.call(1, &format!("MGET {a} {b} {c}")), "[nil nil nil]");
    });
}

/// The primary never receives its prepare, so only a query can free `b`. The age of the intent must
/// not depend on the wall clock, which is 30 s behind the intent's timestamp.
#[test]
fn intent_of_a_dead_coordinator_is_resolved_whatever_the_wall_clock_shows() {
    by_votes().detects(Rule::OldIntentsQueryPrimary).detects(Rule::IntentsAgeHere).run(|cluster| {
        let ([a, b, _], mut client) = (keys(cluster), cluster.connect(4));
        assert_eq!(client.call(&format!("MSET {a} 0 {b} 0")), "OK");
        cluster.shift_clock(2, -30_000);
        cluster.cut_only(&[(4, 1)]);
        client.send(&format!("MSET {a} 1 {b} 1"));
        cluster.advance(MOMENT);
        cluster.reset(4, 1);
        cluster.kill(4);
        let mut reader = cluster.connect(2);
        reader.send(&format!("GET {b}"));
        assert_eq!(reader.reply_within(ms(600)).as_deref(), Some("\"0\""));
    });
}

/// The poll makes node 2 log a refusal behind the prepare that is waiting for its disk.
#[test]
fn poll_does_not_revoke_a_prepare_that_is_being_logged() {
    by_votes().detects(Rule::FirstRecordIsFinal).run(|cluster| {
        let ([a, b, _], mut client) = (keys(cluster), cluster.connect(4));
        cluster.cut_only(&[(1, 2)]);
        cluster.impose(2, Condition::HungDisk);
        client.send(&format!("MSET {a} 1 {b} 1"));
        cluster.advance(MOMENT);
        cluster.reset(1, 2);
        cluster.kill(4);
        cluster.heal();
        cluster.advance(ms(520));
        cluster.lift(2, Condition::HungDisk);
        assert_eq!(cluster.call(1, &format!("MGET {a} {b}")), r#"["1" "1"]"#);
        cluster.kill(2);
        cluster.start_all();
        assert_eq!(cluster.call(1, &format!("MGET {a} {b}")), r#"["1" "1"]"#);
    });
}

/// The Coordinator dies while the prepare for the table without a log is on its way.
#[test]
fn voter_does_not_commit_before_an_unlogged_participant_has_prepared() {
    let setup = by_votes().with("tables: [ { index: 1, replicas: 1, durability: none } ]");
    setup.detects(Rule::VotersPrepareLast).run(|cluster| {
        let ([a, b, _], mut client) = (keys(cluster), cluster.connect(4));
        client.pipeline(&["MULTI", &format!("SET {a} 1"), "SELECT 1", &format!("SET {b} 1")]);
        cluster.cut_only(&[(4, 2), (4, 3)]);
        client.send("EXEC");
        cluster.advance(MOMENT);
        [2, 3].into_iter().for_each(|id| cluster.reset(4, id));
        cluster.kill(4);
        assert_eq!(cluster.connect_to_table(1, 1).call(&format!("GET {b}")), "nil");
        assert_eq!(cluster.call(1, &format!("GET {a}")), "nil");
    });
}

/// Node 2 has both votes and has committed, but its own vote is delayed. An older transaction then
/// needs `a`.
#[test]
fn wound_does_not_abort_an_attempt_that_all_voters_have_prepared() {
    by_votes().detects(Rule::AllPreparedIsCommitted).run(|cluster| {
        let ([a, b, c], mut older) = (keys(cluster), cluster.connect(3));
        let mut younger = younger_client(cluster);
        cluster.cut_only(&[(3, 1), (2, 1), (2, 4)]);
        older.send(&format!("MGET {a} {c}"));
        send_increments(&mut younger, &[&a, &b]);
        cluster.advance(MOMENT);
        cluster.cut_only(&[(2, 1), (2, 4)]);
        cluster.advance(MOMENT);
        cluster.heal();
        assert_eq!(younger.reply(), "[1 1]");
        assert_eq!(older.reply(), r#"["1" nil]"#);
    });
}

/// Runs a transaction on `a` and `b` whose vote from node `from` to node `to` is lost. The same
/// Coordinator's next transactions advance its low watermark at `from`, before `to` asks.
fn lose_a_vote(cluster: &Cluster, (from, to): (u16, u16)) {
    let (keys, mut client) = (keys(cluster), cluster.connect(3));
    let ([a, b, c], committed) = (&keys, &keys[usize::from(from) - 1]);
    cluster.cut_only(&[(from, to)]);
    assert_eq!(client.call(&format!("MSET {a} 1 {b} 1")), "OK");
    for _ in 0..3 {
        assert_eq!(client.call(&format!("MSET {{{committed}}}next 1 {c} 1")), "OK");
    }
    cluster.reset(from, to);
    cluster.heal();
    for _ in 0..4 {
        assert_eq!(client.call(&format!("MSET {{{a}}}next 2 {{{b}}}next 2")), "OK");
    }
    assert_eq!(client.call(&format!("MGET {a} {b}")), r#"["1" "1"]"#);
}

#[test]
fn primary_retains_a_commit_for_a_participant_that_missed_it() {
    let setup = replicated().detects(Rule::OutcomesAreRemembered);
    setup.detects(Rule::WatermarksStopAtIntents).run(|cluster| lose_a_vote(cluster, (1, 2)));
}

#[test]
fn voter_retains_a_commit_for_a_primary_that_missed_it() {
    replicated().detects(Rule::VotersRemember).run(|cluster| lose_a_vote(cluster, (2, 1)));
}

#[test]
fn primary_resends_a_commit_whose_confirmation_was_lost() {
    by_decision().detects(Rule::PrimaryDrives).run(|cluster| {
        let [a, b, _] = keys(cluster);
        cluster.cut_only(&[(2, 1)]);
        assert_eq!(cluster.call(4, &format!("MSET {a} 1 {b} 1")), "OK");
        cluster.advance(ms(150));
        cluster.reset(2, 1);
        cluster.heal();
        cluster.wait_for("the primary discards the commit", seconds(1), || {
            (cluster.metric(1, "unresolved") == 0).then_some(())
        });
    });
}

/// Sends increments of `keys`, and returns once all have prepared. The Coordinator on node 4 lacks
/// only the vote of node `late`, which arrives when the cuts change.
fn prepare(cluster: &Cluster, client: &mut Client, keys: &[&String], late: u16) {
    cluster.cut_one_way(late, 4);
    send_increments(client, keys);
    cluster.advance(MOMENT);
}

#[test]
fn wound_does_not_abort_an_attempt_whose_decision_is_in_flight() {
    by_decision().detects(Rule::DecisionIgnoresWounds).run(|cluster| {
        let ([a, b, c], mut older) = (keys(cluster), cluster.connect(3));
        let mut younger = younger_client(cluster);
        cluster.cut_only(&[(3, 2)]);
        older.send(&format!("MGET {b} {c}"));
        prepare(cluster, &mut younger, &[&a, &b], 2);
        cluster.cut_only(&[(3, 2), (1, 2), (1, 4)]);
        cluster.advance(MOMENT);
        cluster.cut_only(&[(1, 2), (1, 4)]);
        cluster.advance(MOMENT);
        cluster.heal();
        assert_eq!(younger.reply(), "[1 1]");
        assert_eq!(older.reply(), r#"["1" nil]"#);
    });
}

/// The primary suspects the Coordinator and aborts. The request to commit arrives afterwards.
#[test]
fn late_request_to_decide_does_not_commit_an_aborted_attempt() {
    by_decision().detects(Rule::CommitNeedsIntent).ignoring_absences().run(|cluster| {
        let ([a, b, _], mut client) = (keys(cluster), cluster.connect(4));
        prepare(cluster, &mut client, &[&a, &b], 2);
        cluster.cut_only(&[(4, 1)]);
        cluster.advance(MOMENT);
        cluster.pause(4);
        assert_eq!(cluster.call(1, &format!("MGET {a} {b}")), "[nil nil]");
        cluster.heal();
        cluster.resume(4);
        assert_eq!(client.reply(), "[1 1]");
        assert_eq!(cluster.call(1, &format!("MGET {a} {b}")), r#"["1" "1"]"#);
    });
}

/// The primary commits, but its messages are lost. It is asked again when the intent is gone.
///
/// After the reconnection, that request races with the primary's own outcome, and wins about every
/// second time. The story therefore repeats.
#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn repeated_request_to_decide_gets_the_first_decision() {
    by_decision().detects(Rule::FirstDecisionIsFinal).run(|cluster| {
        let [a, b, _] = keys(cluster);
        for round in 1..=10 {
            let mut client = cluster.connect(4);
            prepare(cluster, &mut client, &[&a, &b], 2);
            cluster.cut_only(&[(1, 2), (1, 4)]);
            cluster.advance(ms(400));
            [2, 4].into_iter().for_each(|id| cluster.reset(1, id));
            cluster.kill(4);
            cluster.heal();
            cluster.advance(seconds(1));
            let values = cluster.call(1, &format!("MGET {a} {b}"));
            assert_eq!(values, format!(r#"["{round}" "{round}"]"#));
            cluster.start_all();
            cluster.advance(seconds(10));
        }
    });
}

/// Only node 3 learns of the commit. It must still know the outcome after the Coordinator's next
/// transaction, because the primary and the Coordinator then die.
#[test]
fn participant_without_a_log_retains_a_commit_for_the_others() {
    by_decision().detects(Rule::CommitsAreRemembered).run(|cluster| {
        let ([a, b, c], mut client) = (keys(cluster), cluster.connect(4));
        prepare(cluster, &mut client, &[&a, &b, &c], 1);
        cluster.cut_only(&[(1, 2), (4, 2)]);
        assert_eq!(client.reply(), "[1 1 1]");
        assert_eq!(client.call(&format!("MSET {a} 2 {{{c}}}next 2")), "OK");
        [1, 4].into_iter().for_each(|id| cluster.reset(id, 2));
        cluster.kill_all(&[1, 4]);
        cluster.heal();
        assert_eq!(cluster.call(2, &format!("MGET {b} {c}")), r#"["1" "1"]"#);
    });
}

/// The primary dies, and nodes 2 and 3 query each other. The Coordinator's commit then reaches only
/// node 3, so an earlier answer "undecided" would have made node 2 abort.
#[test]
fn participant_answers_a_query_only_when_no_commit_can_reach_it() {
    by_decision().detects(Rule::UndecidedIsLast).run(|cluster| {
        let ([a, b, c], mut client) = (keys(cluster), cluster.connect(4));
        prepare(cluster, &mut client, &[&a, &b, &c], 1);
        cluster.cut_only(&[(1, 2), (1, 3), (4, 2), (4, 3)]);
        assert_eq!(client.reply(), "[1 1 1]");
        [2, 3].into_iter().for_each(|id| cluster.reset(1, id));
        cluster.kill(1);
        cluster.cut_only(&[(4, 2), (4, 3)]);
        cluster.advance(ms(1_500));
        cluster.cut_only(&[(4, 2)]);
        cluster.advance(MOMENT);
        cluster.reset(4, 2);
        cluster.kill(4);
        cluster.heal();
        assert_eq!(cluster.call(2, &format!("MGET {b} {c}")), r#"["1" "1"]"#);
    });
}

/// The other leaders cannot know that the prepare is logged, so the transaction may end either way.
#[test]
fn transaction_is_atomic_although_a_leader_pauses_after_logging_its_prepare() {
    replicated().run(|cluster| {
        let (mut client, [a, b, c]) = (cluster.connect(1), keys(cluster));
        assert_eq!(client.call("MULTI"), "OK");
        [&a, &b, &c].iter().for_each(|key| drop(client.call(&format!("INCR {key}"))));
        client.send_words(&["EXEC"]);
        cluster.pause_at(2, Point::PrepareLogged);
        let reply = client.reply();
        cluster.resume(2);
        cluster.wait_idle();
        let values = cluster.call(2, &format!("MGET {a} {b} {c}"));
        let is_aborted = reply.starts_with('-') && values == "[nil nil nil]";
        assert!(is_aborted || values == r#"["1" "1" "1"]"#, "{reply}, {values}");
    });
}
